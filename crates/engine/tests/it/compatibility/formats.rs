//! The format version is raised on demand and permanently, and checkpoints and repair preserve it.

use std::path::Path;
use std::sync::Arc;

use firn_engine::version::edit::Applied;
use firn_engine::{Compression, Db, Error, Event, EventListener, ExternalLog, formats, repair_dir};
use firn_io::fs::fault::{FaultFs, Verdict};
use firn_io::fs::mem::{CrashMode, MemFs};
use parking_lot::Mutex;

use crate::fixture::{DIR, Fixture, tiny};

const LATER: u16 = formats::NEWEST + 1;

fn format_version_of(disk: &MemFs, dir: &str) -> u16 {
    let fixture = Fixture::on(disk.clone(), 1);
    let db = Db::open_with(fixture.env.clone(), dir, tiny()).unwrap();
    let level = db.format_level();
    db.close().unwrap();
    level
}

#[test]
fn the_format_version_is_raised_on_first_use_and_kept_by_copies() {
    let disk = MemFs::new();
    let fixture = Fixture::on(disk.clone(), 1);
    let db = fixture.open(tiny()).unwrap();
    db.put(b"k", b"v").unwrap();
    db.need_format_level(formats::OLDEST).unwrap();
    assert_eq!(db.format_level(), formats::OLDEST);
    let error = db.need_format_level(LATER).unwrap_err().to_string();
    assert!(error.contains("use a newer build"), "{error}");
    db.need_format_level(2).unwrap();
    assert_eq!(db.format_level(), 2);
    let after = disk.crash(1, CrashMode::DropUnsynced);
    assert_eq!(format_version_of(&after, DIR), 2);
    // The version survives the manifest rewrite of each open.
    assert_eq!(format_version_of(&after, DIR), 2);
    db.checkpoint(Path::new("/copy")).unwrap();
    assert_eq!(format_version_of(&disk, "/copy"), 2);
    db.close().unwrap();
    let current = Path::new(DIR).join("CURRENT");
    fixture.env.fs.remove_file(&current).unwrap();
    let report = repair_dir(&fixture.env, Path::new(DIR), &tiny(), &mut |_| {}).unwrap();
    assert!(report.changed);
    assert_eq!(format_version_of(&disk, DIR), 2);
}

/// After a power loss at any disk operation, the database has the old or the new format version and all its data.
#[test]
fn raising_the_format_version_is_atomic() {
    let disk = MemFs::new();
    let images = Arc::new(Mutex::new(Vec::new()));
    let fault = FaultFs::new(Arc::new(disk.clone()), 1);
    let fixture = Fixture::with_fs(disk.clone(), Arc::new(fault.clone()), 1);
    let db = fixture.open(tiny()).unwrap();
    db.put(b"k", b"v").unwrap();
    let (base_disk, seen) = (disk.clone(), Arc::clone(&images));
    fault.set_hook(Box::new(move |_, _| {
        let mut seen = seen.lock();
        for mode in [CrashMode::DropUnsynced, CrashMode::KeepAll, CrashMode::Torn] {
            let seed = seen.len() as u64;
            seen.push(base_disk.crash(seed, mode));
        }
        Verdict::Proceed
    }));
    db.need_format_level(2).unwrap();
    images.lock().push(disk.crash(0, CrashMode::DropUnsynced));
    let mut found = Vec::new();
    for image in images.lock().iter() {
        let db = Fixture::on(image.clone(), 1).open(tiny()).unwrap();
        assert_eq!(db.get(b"k").unwrap().as_deref(), Some(&b"v"[..]));
        found.push(db.format_level());
        db.need_format_level(2).unwrap();
        assert_eq!(db.format_level(), 2);
    }
    assert!(found.contains(&1) && found.last() == Some(&2), "{found:?}");
}

#[derive(Debug)]
struct NoLog;

impl ExternalLog for NoLog {
    fn sync_to(&self, _: u64) -> firn_io::Result<()> {
        Ok(())
    }

    fn flushed(&self, _: Applied) {}
}

/// In a cluster only the replicated log raises the format version. A caller that needs a newer one gets an error that
/// says how to upgrade.
#[test]
fn a_replica_raises_its_format_version_through_the_log() {
    let disk = MemFs::new();
    let fixture = Fixture::on(disk.clone(), 1);
    let open =
        |dir: &str| Db::open_external(fixture.env.clone(), dir, tiny(), Arc::new(NoLog)).unwrap();
    let (db, applier) = open(DIR);
    let error = db.need_format_level(2).unwrap_err();
    assert!(
        matches!(error, Error::FormatLevel { needs: 2, has: 1 }),
        "{error}"
    );
    assert!(
        error.to_string().contains("firn cluster upgrade"),
        "{error}"
    );
    applier.raise_format_level(2).unwrap();
    applier.raise_format_level(2).unwrap();
    db.need_format_level(2).unwrap();
    db.checkpoint(Path::new("/copy")).unwrap();
    assert_eq!(open("/copy").0.format_level(), 2);
}

#[derive(Default)]
struct Raises(Mutex<Vec<(u16, u16)>>);

impl EventListener for Raises {
    fn on_event(&self, event: &Event) {
        if let Event::FormatRaised { from, to } = *event {
            self.0.lock().push((from, to));
        }
    }
}

#[test]
fn each_raise_is_reported_once_even_before_there_is_a_listener() {
    let fixture = Fixture::on(MemFs::new(), 1);
    let mut options = tiny();
    options.compression = Compression::Zstd;
    let db = fixture.open(options).unwrap();
    db.need_format_level(2).unwrap();
    let raises = Arc::new(Raises::default());
    db.set_listener(raises.clone());
    db.need_format_level(2).unwrap();
    db.put(b"k", b"v").unwrap();
    db.flush().unwrap();
    assert_eq!(*raises.0.lock(), [(1, 2), (2, formats::PAGED)]);
}
