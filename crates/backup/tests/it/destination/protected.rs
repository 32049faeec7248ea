//! Buckets that archive objects, or forbid replacing or deleting them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_backup::names;
use firn_backup::prune::{Pruned, Retention, Scope, prune};
use firn_backup::storage::Storage as _;
use firn_backup::verify::{Report, verify};
use firn_backup::{Error, Repository, Result};
use firn_io::fs::mem::MemFs;

use crate::destination::maintenance::{names as objects, put, send};
use crate::harness::{Harness, SECRET, at, latest, limiter, settings};
use crate::upload::chunks::{FILE_BYTES, back_up};

const DAY: Duration = Duration::from_secs(86_400);

/// Archives the objects whose names contain `part`.
fn archive(harness: &Harness, repository: &Repository, part: &str) {
    let mut names = objects(repository, "");
    names.retain(|name| name.contains(part));
    assert!(!names.is_empty(), "{part}");
    harness.storage.archived.lock().extend(names);
}

/// Refuses to replace objects, and runs `before` ahead of each call.
fn forbid_replacing(
    harness: &Harness,
    before: impl Fn(&str, &str) -> Result<()> + Send + Sync + 'static,
) {
    let other = harness.beside(MemFs::new(), 99, settings()).storage;
    *harness.storage.rule.lock() = Some(Arc::new(move |kind, name| {
        before(kind, name)?;
        if kind == "put" && other.get(name)?.is_some() {
            return Err(Error::Usage("the object is immutable".into()));
        }
        Ok(())
    }));
}

fn check(harness: &Harness, repository: &Repository) -> Result<Report> {
    verify(repository, &limiter(&harness.clock), &|_| {})
}

fn prune_to(harness: &Harness, repository: &Repository, count: usize) -> Result<Pruned> {
    let keep = Retention {
        age: Some(DAY),
        count,
    };
    prune(repository, &harness.env(), &keep, Scope::All, false)
}

#[test]
fn a_new_backup_replaces_archived_chunks() {
    let harness = Harness::new(1, Some(SECRET));
    let repository = harness.shipper.repository().unwrap();
    back_up(&harness, &repository, None).unwrap();
    archive(&harness, &repository, "data/");
    let error = check(&harness, &repository).unwrap_err().to_string();
    assert!(
        error.contains("no damage was found, but archived objects were not verified, 5 in all"),
        "{error}"
    );
    assert_eq!(back_up(&harness, &repository, None).unwrap(), 5);
    let report = check(&harness, &repository).unwrap();
    assert_eq!(
        (report.bases, report.chunks, report.problems.len()),
        (2, 5, 0)
    );
    assert_eq!(objects(&repository, "data").len(), 5);
}

#[test]
fn archived_chunks_that_cannot_be_replaced_get_copies() {
    let harness = Harness::new(2, None);
    let repository = harness.shipper.repository().unwrap();
    forbid_replacing(&harness, |_, _| Ok(()));
    back_up(&harness, &repository, None).unwrap();
    for number in 1..=3 {
        archive(&harness, &repository, "data/");
        assert_eq!(back_up(&harness, &repository, None).unwrap(), 5);
        assert_eq!(back_up(&harness, &repository, None).unwrap(), 0);
        assert_eq!(check(&harness, &repository).unwrap().chunks, 5);
        // Each copy takes the place of the one before it.
        let stored = objects(&repository, "data");
        assert_eq!(stored.len(), 10);
        assert_eq!(stored[1], format!("{}-000000000{number}", stored[0]));
    }
    harness.clock.advance(2 * DAY);
    assert_eq!(prune_to(&harness, &repository, 1).unwrap().chunks, 0);
    assert_eq!(check(&harness, &repository).unwrap().chunks, 5);
    prune_to(&harness, &repository, 0).unwrap();
    assert_eq!(objects(&repository, ""), ["firn-backups"]);
}

#[test]
fn an_archived_object_that_no_file_list_references_is_left_alone() {
    let harness = Harness::new(3, None);
    let repository = harness.shipper.repository().unwrap();
    let name = names::chunk(repository.chunk_id(&[3; FILE_BYTES]));
    let content = vec![3; FILE_BYTES];
    repository.storage().put(&name, content.clone()).unwrap();
    archive(&harness, &repository, "data/");
    harness.clock.advance(2 * DAY);
    assert_eq!(prune_to(&harness, &repository, 0).unwrap().chunks, 0);
    assert_eq!(back_up(&harness, &repository, None).unwrap(), 5);
    assert_eq!(check(&harness, &repository).unwrap().chunks, 5);
    harness.storage.archived.lock().clear();
    assert_eq!(repository.storage().get(&name).unwrap(), Some(content));
}

#[test]
fn an_archived_file_list_stops_pruning_but_not_backups() {
    let harness = Harness::new(4, None);
    let repository = harness.shipper.repository().unwrap();
    back_up(&harness, &repository, None).unwrap();
    repository
        .put(&names::chunk(repository.chunk_id(b"orphan")), b"orphan")
        .unwrap();
    harness.clock.advance(2 * DAY);
    archive(&harness, &repository, "/base/");
    let before = objects(&repository, "");
    let pruned = prune_to(&harness, &repository, 1);
    assert!(matches!(pruned, Err(Error::Archived(_))), "{pruned:?}");
    assert_eq!(objects(&repository, ""), before);
    assert_eq!(back_up(&harness, &repository, None).unwrap(), 5);
}

#[test]
fn a_server_restores_and_prunes_after_its_chunks_and_log_were_archived() {
    let harness = Harness::new(5, None);
    let repository = harness.shipper.repository().unwrap();
    for key in ["a", "b", "c"] {
        put(&harness, key);
        send(&harness);
    }
    archive(&harness, &repository, "data/");
    archive(&harness, &repository, "/log/");
    harness.assert_refused(latest(), "is archived");
    for key in ["d", "e"] {
        harness.clock.advance(2 * DAY);
        put(&harness, key);
        send(&harness);
        harness.assert_restores(latest(), &harness.state());
    }
    harness.clock.advance(2 * DAY);
    put(&harness, "f");
    send(&harness);
    prune_to(&harness, &repository, 1).unwrap();
    assert_eq!(*harness.storage.archived.lock(), [].into());
    harness.assert_restores(latest(), &harness.state());
}

/// Runs a prune at each call of an upload that cannot keep `part` up to date, and finds its chunks in the bucket.
#[test]
fn a_prune_beside_an_upload_leaves_a_whole_backup_in_a_write_once_bucket() {
    for point in 0.. {
        let harness = Harness::new(6, None);
        let repository = harness.shipper.repository().unwrap();
        back_up(&harness, &repository, None).unwrap();
        harness.clock.advance(2 * DAY);
        let pruner = harness.beside(MemFs::new(), 7, settings());
        let other = pruner.repository(None);
        let calls = Arc::new(AtomicU64::new(0));
        let shared_calls = Arc::clone(&calls);
        forbid_replacing(&harness, move |_, _| {
            if shared_calls.fetch_add(1, Ordering::Relaxed) == point {
                prune_to(&pruner, &other, 0)?;
            }
            Ok(())
        });
        back_up(&harness, &repository, None).unwrap();
        *harness.storage.rule.lock() = None;
        if calls.load(Ordering::Relaxed) <= point {
            assert!(point > 5, "{point}");
            break;
        }
        let report = check(&harness, &repository).unwrap();
        assert_eq!((report.chunks, report.problems), (5, Vec::new()), "{point}");
    }
}

#[test]
fn pruning_works_under_a_retention_period() {
    let harness = Harness::new(8, None);
    let repository = harness.shipper.repository().unwrap();
    // Only partial file lists and leases are younger than the period when a prune comes to them.
    let other = harness.beside(MemFs::new(), 9, settings()).storage;
    let is_locked = Arc::new(AtomicBool::new(true));
    let shared = Arc::clone(&is_locked);
    forbid_replacing(&harness, move |kind, name| {
        let is_young = name.ends_with("/part") || name.starts_with("prune/");
        if kind == "remove"
            && is_young
            && shared.load(Ordering::Relaxed)
            && other.get(name)?.is_some()
        {
            return Err(Error::Usage("the object is immutable".into()));
        }
        Ok(())
    });
    for _ in 0..2 {
        back_up(&harness, &repository, None).unwrap();
        harness.clock.advance(2 * DAY);
        assert_eq!(prune_to(&harness, &repository, 0).unwrap().chunks, 5);
    }
    is_locked.store(false, Ordering::Relaxed);
    back_up(&harness, &repository, None).unwrap();
    harness.clock.advance(2 * DAY);
    prune_to(&harness, &repository, 0).unwrap();
    assert_eq!(objects(&repository, ""), ["firn-backups"]);
}

/// Keeps the objects whose names contain `part` from being removed.
fn lock(harness: &Harness, part: &'static str) {
    let other = harness.beside(MemFs::new(), 98, settings()).storage;
    *harness.storage.rule.lock() = Some(Arc::new(move |kind, name| {
        if kind == "remove" && name.contains(part) && other.get(name)?.is_some() {
            return Err(Error::Locked("the object is locked".into()));
        }
        Ok(())
    }));
}

#[test]
fn a_locked_object_holds_up_only_what_it_needs() {
    for (part, locked, chunks_left) in [("/base/", 1, 5), ("data/", 5, 5), ("prune/", 0, 0)] {
        let harness = Harness::new(10, None);
        let repository = harness.shipper.repository().unwrap();
        back_up(&harness, &repository, None).unwrap();
        let orphan = names::chunk(repository.chunk_id(b"orphan"));
        if part != "data/" {
            repository.put(&orphan, b"orphan").unwrap();
        }
        harness.clock.advance(2 * DAY);
        lock(&harness, part);
        assert_eq!(prune_to(&harness, &repository, 0).unwrap().locked, locked);
        assert_eq!(objects(&repository, "data").len(), chunks_left, "{part}");

        // An upload would wait for an hour beside a lease that has not ended.
        let before_ms = harness.now_ms();
        back_up(&harness, &repository, None).unwrap();
        assert_eq!(harness.now_ms() - before_ms, 1_000, "{part}");
        assert_eq!(check(&harness, &repository).unwrap().problems, [""; 0]);

        *harness.storage.rule.lock() = None;
        harness.clock.advance(2 * DAY);
        prune_to(&harness, &repository, 0).unwrap();
        assert_eq!(objects(&repository, ""), ["firn-backups"], "{part}");
    }
}

#[test]
fn an_idle_store_shows_its_time_in_a_write_once_bucket() {
    let harness = Harness::new(11, None);
    forbid_replacing(&harness, |_, _| Ok(()));
    put(&harness, "a");
    send(&harness);
    harness.run_for(Duration::from_secs(3_000));
    harness.assert_restores(at(harness.now_ms() - 300_000), &harness.state());
}
