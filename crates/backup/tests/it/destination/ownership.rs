//! Which objects of a destination are FirnDB's, and what happens when its header is lost.

use std::path::Path;
use std::time::Duration;

use firn_backup::names::{self, BaseName};
use firn_backup::prune::{Retention, Scope, prune};
use firn_backup::repository::HEADER;
use firn_backup::storage::Storage as _;
use firn_backup::verify::verify;
use firn_backup::{Error, Repository, catalog};
use firn_engine::SeqNo;
use firn_io::fs::Fs as _;
use firn_io::fs::mem::CrashMode;

use crate::destination::maintenance::{put, send};
use crate::harness::{Harness, SECRET, latest, limiter, state};

const DAY: Duration = Duration::from_secs(86_400);
const FOREIGN: &[u8] = &[b'x'; 100];

#[track_caller]
fn assert_restores(harness: &Harness, repository: &Repository) {
    let (found, _) = harness.restored(repository, latest()).unwrap();
    assert_eq!(found, state(&harness.db(), harness.now_ms()));
}

#[test]
fn a_lost_header_stops_neither_restores_nor_the_server() {
    for secret in [None, Some(SECRET)] {
        let mut harness = Harness::new(1, secret);
        put(&harness, "a");
        send(&harness);
        let header = harness.storage.get(HEADER).unwrap();
        for restart in [false, true] {
            harness.storage.remove(&[HEADER.into()]).unwrap();
            assert_restores(&harness, &harness.repository(secret));
            let wrong = Repository::open(
                harness.storage.clone(),
                Some(b"another secret that is long"),
                true,
            );
            assert!(matches!(wrong, Err(Error::Usage(_))), "{wrong:?}");
            assert_eq!(harness.storage.get(HEADER).unwrap(), None);
            if restart {
                harness = harness.crash(CrashMode::KeepAll, secret);
            }
            put(&harness, "b");
            send(&harness);
            assert_eq!(harness.storage.get(HEADER).unwrap(), header);
        }
        let repository = harness.repository(secret);
        assert_eq!(catalog::chains(&repository).unwrap().len(), 1);
        assert_restores(&harness, &repository);
    }
}

#[test]
fn a_damaged_header_is_reported_and_not_replaced() {
    let harness = Harness::new(2, Some(SECRET));
    put(&harness, "a");
    send(&harness);
    harness.storage.put(HEADER, FOREIGN.into()).unwrap();
    let harness = harness.crash(CrashMode::KeepAll, Some(SECRET));
    put(&harness, "b");
    send(&harness);
    let repository = harness.repository(Some(SECRET));
    assert_restores(&harness, &repository);
    let report = verify(&repository, &limiter(&harness.clock), &|_| {}).unwrap();
    assert!(
        matches!(&report.problems[..], [one] if one.starts_with(HEADER)),
        "{report:?}"
    );
    assert_eq!(harness.storage.get(HEADER).unwrap().unwrap(), FOREIGN);
}

#[test]
fn golden_header_of_an_encrypted_object() {
    let harness = Harness::new(3, Some(SECRET));
    let repository = harness.shipper.repository().unwrap();
    let header = harness.storage.get(HEADER).unwrap().unwrap();
    let head = || {
        repository.put("object", b"body").unwrap();
        harness.storage.get("object").unwrap().unwrap()[..40].to_vec()
    };
    let (first, second) = (head(), head());
    assert_eq!(
        first[..28],
        [b"FIRNOBJ\0\x01\0\x03\0", &header[13..29]].concat()
    );
    assert_ne!(first[28..], second[28..], "the nonce");
}

#[test]
fn an_interrupted_first_attempt_does_not_block_the_destination() {
    let harness = Harness::new(4, None);
    let disk = &harness.repository_disk;
    disk.create_dir_all(Path::new("/backups/tmp")).unwrap();
    disk.write_file("/backups/tmp/00000000000000aa", b"FIRN")
        .unwrap();
    put(&harness, "a");
    send(&harness);
    assert_restores(&harness, &harness.repository(None));
}

#[test]
fn prune_removes_leftovers_and_no_lookalikes() {
    for secret in [None, Some(SECRET)] {
        let harness = Harness::new(5, secret);
        put(&harness, "a");
        send(&harness);
        let repository = harness.repository(secret);
        // Leftovers of crashes: an unreferenced chunk, and the log of a chain whose file lists are gone.
        let orphan = names::chunk(repository.chunk_id(b"orphan"));
        let old_log = names::log(&names::chain(1, 1), SeqNo(1));
        for name in [&orphan, &old_log] {
            repository.put(name, b"orphan").unwrap();
        }
        let foreign_base = BaseName {
            chain: names::chain(2, 2),
            version: SeqNo(1),
            // If it counted as the newest backup, pruning would remove the real one.
            time_ms: harness.now_ms() + 1_000_000,
            log_from: SeqNo(1),
        };
        let lookalikes = [
            (
                names::log(&harness.shipper.chain().unwrap(), SeqNo(0)),
                FOREIGN.to_vec(),
            ),
            (foreign_base.object(), FOREIGN.to_vec()),
            // FirnDB's header, but the checksum or tag belongs to another name.
            (
                names::log(&foreign_base.chain, SeqNo(1)),
                harness.storage.get(&old_log).unwrap().unwrap(),
            ),
        ];
        for (name, bytes) in &lookalikes {
            harness.storage.put(name, bytes.clone()).unwrap();
        }
        harness.clock.advance(2 * DAY);
        let keep = Retention {
            age: Some(DAY),
            count: 1,
        };
        let pruned = prune(&repository, &harness.env(), &keep, Scope::All, false).unwrap();
        assert_eq!((pruned.bases, pruned.logs, pruned.chunks), (0, 1, 1));
        for name in [&orphan, &old_log] {
            assert_eq!(harness.storage.get(name).unwrap(), None);
        }
        for (name, bytes) in lookalikes {
            assert_eq!(harness.storage.get(&name).unwrap(), Some(bytes), "{name}");
        }
    }
}
