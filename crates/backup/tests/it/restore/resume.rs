//! Restores that are interrupted and run again, into new and into empty directories.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use firn_backup::Error;
use firn_backup::choice::choose;
use firn_io::fs::Fs as _;
use firn_io::fs::mem::MemFs;
use parking_lot::Mutex;

use crate::destination::maintenance::{put, send};
use crate::harness::{Harness, latest};

fn backed_up() -> Harness {
    let harness = Harness::new(1, None);
    for at in 0..60 {
        put(&harness, &format!("key{at}"));
        match at {
            50 => send(&harness),
            _ => harness.shipper.send_log(true).unwrap(),
        }
    }
    harness
}

#[test]
fn a_retry_downloads_nothing_twice() {
    let harness = backed_up();
    let (repository, disk) = (harness.repository(None), MemFs::new());
    let plan = choose(&repository, &latest()).unwrap();
    // Each attempt gets one new object.
    let state = Arc::new(Mutex::new((BTreeSet::new(), false)));
    let shared = Arc::clone(&state);
    *harness.storage.rule.lock() = Some(Arc::new(move |_, name| {
        let (fetched, has_fetched) = &mut *shared.lock();
        if name.contains("/base/") {
            *has_fetched = false;
        } else if std::mem::replace(has_fetched, true) {
            return Err(Error::Storage("the connection broke".into()));
        } else {
            assert!(fetched.insert(name.to_owned()), "{name} is fetched again");
        }
        Ok(())
    }));
    while let Err(error) = harness.restore_onto(&disk, &repository, &plan) {
        assert!(matches!(error, Error::Storage(_)), "{error}");
    }
    assert!(state.lock().0.len() > 10);
    assert!(harness.state_on(&disk) == harness.state());
    assert_eq!(
        disk.list(Path::new("/")).unwrap().len(),
        1,
        "the scratch directory is removed"
    );
}

#[test]
fn an_empty_directory_is_a_valid_target() {
    let harness = backed_up();
    let (repository, disk) = (harness.repository(None), MemFs::new());
    let plan = choose(&repository, &latest()).unwrap();
    disk.create_dir_durable(Path::new("/db/lost+found"))
        .unwrap();
    let assert_refused = |name: &str| {
        disk.write_file(name, b"mine").unwrap();
        let error = harness.restore_onto(&disk, &repository, &plan).unwrap_err();
        assert!(error.to_string().contains("not empty"), "{error}");
        assert_eq!(disk.read_file(name).unwrap(), b"mine");
        disk.remove_file(Path::new(name)).unwrap();
    };
    assert_refused("/db/notes");

    // The state after a crash between the moves of two files.
    *harness.storage.rule.lock() = Some(Arc::new(|_, _| Err(Error::Cancelled)));
    assert!(harness.restore_onto(&disk, &repository, &plan).is_err());
    *harness.storage.rule.lock() = None;
    disk.write_file(
        Path::new("/db/.restoring").join("work").join("MOVING"),
        b"000999.sst\nCURRENT",
    )
    .unwrap();
    disk.write_file("/db/000999.sst", b"moved").unwrap();
    assert_refused("/db/000998.sst");

    // An attempt that removes the leftover and then fails gives up its claim to the name.
    *harness.storage.rule.lock() = Some(Arc::new(|_, _| Err(Error::Cancelled)));
    assert!(harness.restore_onto(&disk, &repository, &plan).is_err());
    *harness.storage.rule.lock() = None;
    assert_refused("/db/000999.sst");

    harness.restore_onto(&disk, &repository, &plan).unwrap();
    for (name, exists) in [
        ("/db/lost+found", true),
        ("/db/.restoring", false),
        ("/db/000999.sst", false),
    ] {
        assert_eq!(disk.exists(Path::new(name)).unwrap(), exists, "{name}");
    }
    assert!(harness.state_on(&disk) == harness.state());
    assert!(harness.restore_onto(&disk, &repository, &plan).is_err());
}
