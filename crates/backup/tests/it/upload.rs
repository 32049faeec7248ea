//! Which chunks a backup uploads.

use std::cell::Cell;

use firn_backup::base::FileId;
use firn_backup::names::{self, BaseName};
use firn_backup::upload::{Files, upload_base};
use firn_backup::verify::verify;
use firn_backup::{Error, Repository, Result};
use firn_engine::SeqNo;

use crate::harness::{Harness, env, limiter};

const FILE_BYTES: usize = 10_000;

/// Five files, each filled with its number, which is also its modification time.
struct FiveFiles {
    unreadable: Option<u64>,
}

impl Files for FiveFiles {
    fn list(&self) -> Result<Vec<FileId>> {
        let file = |number| FileId {
            name: format!("{number}.sst"),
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
fn back_up(harness: &Harness, repository: &Repository, unreadable: Option<u64>) -> Result<u64> {
    harness.clock.advance(std::time::Duration::from_secs(1));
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
    let (files, sent) = (FiveFiles { unreadable }, Cell::new(0));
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
