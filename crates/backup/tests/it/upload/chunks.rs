//! Which chunks a backup uploads.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_backup::base::FileId;
use firn_backup::names::{self, BaseName};
use firn_backup::prune::{Retention, Scope, prune};
use firn_backup::upload::{Files, upload_base};
use firn_backup::verify::verify;
use firn_backup::{Error, Repository, Result};
use firn_engine::SeqNo;
use firn_io::clock::Clock as _;
use firn_io::fs::mem::MemFs;

use crate::destination::maintenance::{names as objects, put, send};
use crate::harness::{Harness, env, latest, limiter, settings};

pub(crate) const FILE_BYTES: usize = 10_000;

/// Five files, each filled with its number, which is also its modification time.
struct FiveFiles {
    unreadable: Option<u64>,
    /// Makes the names differ from those of other days' backups with the same contents.
    prefix: u64,
}

impl Files for FiveFiles {
    fn list(&self) -> Result<Vec<FileId>> {
        let file = |number| FileId {
            name: format!("{}{number}.sst", self.prefix),
            len: FILE_BYTES as u64,
            modified_ns: number,
        };
        Ok((1..=5).map(file).collect())
    }

    fn read(&self, file: &FileId, _: u64, len: usize, into: &mut Vec<u8>) -> Result<()> {
        if self.unreadable == Some(file.modified_ns) {
            return Err(Error::Storage("the connection broke".into()));
        }
        into.resize(into.len() + len, file.modified_ns as u8);
        Ok(())
    }
}

/// Backs up the five files in a new chain, as `firn backup` does. Returns how many were uploaded.
pub(crate) fn back_up(
    harness: &Harness,
    repository: &Repository,
    unreadable: Option<u64>,
) -> Result<u64> {
    harness.clock.advance(Duration::from_secs(1));
    let name = BaseName {
        chain: names::chain(harness.now_ms(), 1),
        version: SeqNo(1),
        time_ms: harness.now_ms(),
        log_from: SeqNo(1),
    };
    let (env, limiter) = (
        env(&harness.disk, &harness.clock, 1),
        limiter(&harness.clock),
    );
    let (files, sent) = (
        FiveFiles {
            unreadable,
            prefix: harness.now_ms() / 86_400_000,
        },
        Cell::new(0),
    );
    upload_base(repository, &env, &files, (&name, 1), &limiter, &|now| {
        sent.set(now.sent);
    })?;
    Ok(sent.get() / FILE_BYTES as u64)
}

#[test]
fn a_failed_backup_resumes() {
    let harness = Harness::new(1, None);
    let repository = harness.shipper.repository().unwrap();
    assert!(back_up(&harness, &repository, Some(4)).is_err());
    assert_eq!(back_up(&harness, &repository, None).unwrap(), 2);
}

#[test]
fn a_chunk_missing_from_the_storage_is_uploaded_again() {
    let harness = Harness::new(2, None);
    let repository = harness.shipper.repository().unwrap();
    assert_eq!(back_up(&harness, &repository, None).unwrap(), 5);
    assert_eq!(back_up(&harness, &repository, None).unwrap(), 0);
    let lost = names::chunk(repository.chunk_id(&[3; FILE_BYTES]));
    repository.storage().remove(&[lost]).unwrap();
    let check = || verify(&repository, &limiter(&harness.clock), &|_| {}).unwrap();
    assert!(!check().problems.is_empty());
    assert_eq!(back_up(&harness, &repository, None).unwrap(), 1);
    // The upload repairs the older backups too.
    assert_eq!(check().problems, Vec::<String>::new());
}

#[test]
fn a_foreign_object_with_the_name_of_a_chunk_is_not_replaced() {
    let harness = Harness::new(3, None);
    let repository = harness.shipper.repository().unwrap();
    // Another content-addressed store with the same file could use the same object name.
    let (name, content) = (
        names::chunk(repository.chunk_id(&[3; FILE_BYTES])),
        vec![3; FILE_BYTES],
    );
    repository.storage().put(&name, content.clone()).unwrap();
    let error = back_up(&harness, &repository, None)
        .unwrap_err()
        .to_string();
    assert!(error.contains(&name), "{error}");
    assert_eq!(repository.storage().get(&name).unwrap(), Some(content));
    // A chunk left by an interrupted backup is replaced.
    repository.put(&name, b"").unwrap();
    assert_eq!(back_up(&harness, &repository, None).unwrap(), 3);
}

/// Runs a prune at each call that an upload makes to the destination. The upload reuses the chunks of an expired base.
#[test]
fn a_prune_at_any_point_of_an_upload_leaves_a_whole_backup() {
    let mut removed_chunks = 0;
    for point in 0.. {
        let harness = Harness::new(4, None);
        let repository = harness.shipper.repository().unwrap();
        back_up(&harness, &repository, None).unwrap();
        harness.clock.advance(Duration::from_secs(2 * 86_400));
        let pruner = harness.beside(MemFs::new(), 5, settings());
        let (other, env) = (pruner.repository(None), pruner.env());
        let state = Arc::new(parking_lot::Mutex::new((0, None)));
        let shared = Arc::clone(&state);
        *harness.storage.rule.lock() = Some(Arc::new(move |_, _| {
            let (calls, pruned) = &mut *shared.lock();
            if *calls == point {
                let keep = Retention {
                    age: Some(Duration::from_secs(86_400)),
                    count: 0,
                };
                *pruned = Some(prune(&other, &env, &keep, Scope::All, false)?);
            }
            *calls += 1;
            Ok(())
        }));
        back_up(&harness, &repository, None).unwrap();
        *harness.storage.rule.lock() = None;
        let Some(pruned) = state.lock().1 else {
            break;
        };
        removed_chunks += pruned.chunks;
        let report = verify(&repository, &limiter(&harness.clock), &|_| {}).unwrap();
        assert_eq!(
            (report.bases, report.chunks, &report.problems[..]),
            (1, 5, &[][..]),
            "{point}"
        );
    }
    assert!(removed_chunks > 10, "{removed_chunks}");
}

#[test]
fn an_upload_waits_for_the_lease_of_a_prune_until_it_expires() {
    let harness = Harness::new(5, None);
    let repository = harness.shipper.repository().unwrap();
    repository.put(&names::lease(7), b"").unwrap();
    let before = harness.clock.monotonic();
    back_up(&harness, &repository, None).unwrap();
    assert!(
        harness.clock.monotonic() - before >= Duration::from_secs(120),
        "on the simulated clock"
    );
}

#[test]
fn backups_work_in_a_bucket_that_forbids_deleting_and_replacing() {
    let harness = Harness::new(6, None);
    let other = harness.beside(MemFs::new(), 7, settings()).storage;
    *harness.storage.rule.lock() = Some(Arc::new(move |kind, name| {
        use firn_backup::storage::Storage as _;
        let is_mutable =
            name.ends_with("/head") || name.ends_with("/part") || name.starts_with("data/");
        if kind == "remove" || kind == "put" && is_mutable && other.get(name)?.is_some() {
            Err(Error::Usage("access denied".into()))
        } else {
            Ok(())
        }
    }));
    for key in ["a", "b", "c"] {
        put(&harness, key);
        send(&harness);
        harness.shipper.prune().unwrap();
    }
    assert!(!harness.shipper.send_base(false).unwrap());
    assert_eq!(harness.shipper.status().failures, 0);
    harness.assert_restores(latest(), &harness.state());
}

#[test]
fn a_full_destination_is_pruned() {
    let keep = Retention {
        age: Some(Duration::from_secs(1)),
        count: 1,
    };
    let harness = Harness::new(7, None).beside(
        MemFs::new(),
        8,
        firn_backup::shipper::Settings { keep, ..settings() },
    );
    for key in ["a", "b", "c"] {
        put(&harness, key);
        harness
            .db()
            .compact_range(&harness.db().default_namespace(), None, None)
            .unwrap();
        send(&harness);
    }
    let before = objects(&harness.repository(None), "data").len();
    let is_full = Arc::new(AtomicBool::new(true));
    let shared = Arc::clone(&is_full);
    *harness.storage.rule.lock() = Some(Arc::new(move |kind, _| {
        if kind == "put" && shared.load(Ordering::Relaxed) {
            Err(Error::Storage("quota exceeded".into()))
        } else {
            Ok(())
        }
    }));
    put(&harness, "d");
    assert!(harness.shipper.send_log(true).is_err());
    harness.clock.advance(Duration::from_secs(10));
    assert_eq!(harness.shipper.prune().unwrap().unwrap().bases, 2);
    assert!(
        objects(&harness.repository(None), "data").len() < before,
        "chunks of today are removed too"
    );
    is_full.store(false, Ordering::Relaxed);
    harness.shipper.send_log(true).unwrap();
    harness.assert_restores(latest(), &harness.state());
}
