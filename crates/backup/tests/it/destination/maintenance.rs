//! Retention, verification, encryption, and the conditions that start a new chain.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_backup::failover::BackupRole;
use firn_backup::prune::{Retention, Scope, prune};
use firn_backup::storage::{ObjectInfo, Storage as _};
use firn_backup::verify::verify;
use firn_backup::{Error, Repository, catalog};
use firn_io::fs::Fs as _;
use firn_io::fs::mem::CrashMode;

use crate::harness::{Harness, SECRET, STANDALONE, at, latest, limiter, state};

const HOUR: Duration = Duration::from_secs(3_600);

pub(crate) fn put(harness: &Harness, key: &str) {
    harness.shipper.capture().unwrap();
    harness.db().put(key.as_bytes(), &[7; 900]).unwrap();
    harness.shipper.capture().unwrap();
    harness.clock.advance(Duration::from_secs(1));
}

/// Uploads the log, then a base.
pub(crate) fn send(harness: &Harness) {
    harness.shipper.send_log(true).unwrap();
    // A real server samples the time continuously.
    harness.shipper.capture().unwrap();
    harness.shipper.send_base(true).unwrap();
}

pub(crate) fn names(repository: &Repository, folder: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut each = |listed: ObjectInfo| {
        names.push(listed.name);
        Ok(true)
    };
    repository.storage().list(folder, None, &mut each).unwrap();
    names
}

#[test]
fn pruning_keeps_the_oldest_restore_point_of_the_retention_period() {
    let harness = Harness::new(1, None);
    let mut states = Vec::new();
    for hour in 0..96 {
        put(&harness, &format!("key{hour}"));
        harness.shipper.send_log(true).unwrap();
        if hour % 12 == 0 {
            assert!(harness.shipper.send_base(false).unwrap());
            harness
                .db()
                .compact_range(&harness.db().default_namespace(), None, None)
                .unwrap();
        }
        states.push((harness.now_ms(), state(&harness.db(), harness.now_ms())));
        harness.run_for(HOUR);
    }
    let repository = harness.repository(None);
    let keep = Retention {
        age: Some(30 * HOUR),
        count: 1,
    };
    let now_ms = harness.now_ms();
    let dry_run = prune(&repository, &harness.env(), &keep, Scope::All, true).unwrap();
    let before = names(&repository, "chains").len();
    assert!(
        dry_run.bases == 5 && dry_run.logs > 50 && dry_run.chunks > 3,
        "{dry_run:?}"
    );
    assert_eq!(
        prune(&repository, &harness.env(), &keep, Scope::All, false).unwrap(),
        dry_run
    );
    assert_eq!(
        names(&repository, "chains").len() as u64,
        before as u64 - dry_run.bases - dry_run.logs
    );
    assert_eq!(
        prune(&repository, &harness.env(), &keep, Scope::All, false).unwrap(),
        Default::default()
    );
    let report = verify(&repository, &limiter(&harness.clock), &|_| {}).unwrap();
    assert_eq!(report.problems, Vec::<String>::new());
    for (at_ms, state) in states
        .iter()
        .filter(|(at_ms, _)| at_ms + 30 * 3_600_000 > now_ms)
    {
        assert_eq!(harness.restored_at(&repository, *at_ms).unwrap().0, *state);
    }
    let error = harness
        .restored_at(&repository, states[0].0)
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("no backup is that old: the oldest is from 2027-"),
        "{error}"
    );
    // The server continues the same chain.
    put(&harness, "last");
    harness.shipper.send_log(true).unwrap();
    assert_eq!(catalog::chains(&repository).unwrap().len(), 1);
}

#[test]
fn a_second_base_uploads_only_new_chunks() {
    let harness = Harness::new(2, None);
    for at in 0..400 {
        put(&harness, &format!("key{at}"));
    }
    harness.db().flush().unwrap();
    harness.shipper.send_log(true).unwrap();
    harness.shipper.send_base(true).unwrap();
    let first = harness.shipper.status().sent_bytes;
    put(&harness, "one more");
    harness.shipper.send_log(true).unwrap();
    let before = harness.shipper.status().sent_bytes;
    harness.shipper.send_base(true).unwrap();
    let second = harness.shipper.status().sent_bytes - before;
    assert!(first > 20_000 && second < first / 4, "{first} {second}");
}

#[test]
fn damage_is_found_and_never_restored() {
    let harness = Harness::new(3, None);
    for at in 0..50 {
        put(&harness, &format!("key{at}"));
    }
    harness.shipper.send_log(true).unwrap();
    harness.shipper.send_base(true).unwrap();
    put(&harness, "log");
    harness.shipper.send_log(true).unwrap();
    let repository = harness.repository(None);
    let base = &catalog::chains(&repository).unwrap()[0].bases[0];
    let later_segments = catalog::log_after(&repository, base).unwrap();
    let later_segments: Vec<_> = later_segments
        .into_iter()
        .map(|listed| listed.name)
        .collect();
    for folder in ["data", "chains"] {
        for name in names(&repository, folder) {
            // Segments older than the first base serve only to identify the chain's owner.
            if name.contains("/log/") && !later_segments.contains(&name) {
                continue;
            }
            let path = format!("/backups/{name}");
            let original = harness.repository_disk.read_file(&path).unwrap();
            let check = |bytes: Option<Vec<u8>>| {
                match bytes {
                    Some(bytes) => harness.repository_disk.write_file(&path, &bytes).unwrap(),
                    None => repository
                        .storage()
                        .remove(std::slice::from_ref(&name))
                        .unwrap(),
                }
                let report = verify(&repository, &limiter(&harness.clock), &|_| {}).unwrap();
                assert!(
                    report.problems.iter().any(|detail| detail.contains(&name)),
                    "{name}: {report:?}"
                );
                let restored = harness.restored(&repository, latest());
                // Each of these two can stand in for the other.
                let is_redundant = name.ends_with("/info") || name.ends_with("/head");
                assert!(
                    matches!(
                        (&restored, is_redundant),
                        (Err(Error::Damaged(_)), false) | (Ok(_), true)
                    ),
                    "{name}: {restored:?}"
                );
            };
            let mut flipped = original.clone();
            let middle = flipped.len() / 2;
            flipped[middle] ^= 1;
            check(Some(flipped));
            check(Some(original[..middle].to_vec()));
            if folder == "data" {
                check(None);
            }
            harness.storage.put(&name, original).unwrap();
        }
    }
    assert!(harness.restored(&repository, latest()).is_ok());
}

#[test]
fn encrypted_backups_require_their_key() {
    let harness = Harness::new(4, Some(SECRET));
    put(&harness, "key");
    harness.shipper.send_log(true).unwrap();
    harness.shipper.send_base(true).unwrap();
    let open = |secret: Option<&[u8]>| {
        let opened = Repository::open(harness.storage.clone(), secret, true);
        opened.map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(open(Some(SECRET)), Ok(()));
    assert!(open(None).unwrap_err().contains("a key file is required"));
    assert!(
        open(Some(b"another secret that is long"))
            .unwrap_err()
            .contains("wrong key")
    );
    assert!(open(Some(b"short")).unwrap_err().contains("needs 16"));
    // No plaintext is visible.
    let repository = harness.repository(Some(SECRET));
    for name in names(&repository, "data")
        .into_iter()
        .chain(names(&repository, "chains"))
    {
        let bytes = harness
            .repository_disk
            .read_file(format!("/backups/{name}"))
            .unwrap();
        assert!(
            !bytes
                .windows(7)
                .any(|part| part == [7; 7] || part == b"default"),
            "{name}"
        );
    }
}

#[test]
fn a_restarted_server_continues_its_chain() {
    let mut harness = Harness::new(7, None);
    put(&harness, "a");
    harness.shipper.send_log(true).unwrap();
    harness.shipper.send_base(true).unwrap();
    for key in ["b", "c", "d"] {
        put(&harness, key);
        harness.shipper.send_log(true).unwrap();
        put(&harness, &format!("{key} unsent"));
        harness = harness.crash(CrashMode::KeepAll, None);
        harness.shipper.send_log(true).unwrap();
        assert!(
            !harness.shipper.send_base(false).unwrap(),
            "a recent base exists"
        );
    }
    let repository = harness.repository(None);
    assert_eq!(catalog::chains(&repository).unwrap().len(), 1);
    // A follower uploads nothing, and a new leader resumes the chain.
    *harness.store.role.lock() = BackupRole::Follower {
        term: 1,
        has_leader: true,
    };
    harness.shipper.send_log(false).unwrap();
    put(&harness, "e");
    let logs = names(&repository, "chains").len();
    harness.run_for(HOUR);
    assert!(!harness.shipper.send_base(true).unwrap());
    assert_eq!(names(&repository, "chains").len(), logs);
    *harness.store.role.lock() = STANDALONE;
    harness.shipper.send_log(true).unwrap();
    let (found, _) = harness.restored(&repository, latest()).unwrap();
    assert_eq!(found, state(&harness.db(), harness.now_ms()));
}

#[test]
fn log_is_kept_until_it_is_sent_or_too_long() {
    let harness = Harness::new(8, None);
    put(&harness, "a");
    harness.shipper.send_log(true).unwrap();
    harness.shipper.send_base(true).unwrap();
    let repository = harness.repository(None);
    let write = |many: usize| {
        harness
            .storage
            .failure_percent
            .store(100, Ordering::Relaxed);
        for at in 0..many {
            put(&harness, &format!("key{at}"));
            harness.clock.advance(HOUR);
            if at % 50 == 0 {
                harness.db().flush().unwrap();
            }
        }
        assert!(harness.shipper.send_log(true).is_err());
        let status = harness.shipper.status();
        assert!(status.error.unwrap().contains("the connection broke"));
        assert!(status.safe_ms + (many as u64) * 3_600_000 < harness.now_ms() + 5_000);
        harness.storage.failure_percent.store(0, Ordering::Relaxed);
        harness.shipper.send_log(true).unwrap();
        harness.shipper.send_log(true).unwrap();
        let is_new = harness.shipper.send_base(false).unwrap();
        (is_new, catalog::chains(&repository).unwrap().len())
    };
    assert_eq!(write(400), (true, 1), "log of 400 KB was kept for weeks");
    assert_eq!(write(4_000), (true, 2), "the log exceeded its limit");
}

#[test]
fn a_gap_between_two_chains_is_reported() {
    let harness = Harness::new(11, None);
    put(&harness, "a");
    send(&harness);
    put(&harness, "b");
    harness.shipper.send_log(true).unwrap();
    let repository = harness.repository(None);
    harness
        .storage
        .failure_percent
        .store(100, Ordering::Relaxed);
    for at in 0..3_000 {
        put(&harness, &format!("key{at}"));
        if at % 100 == 0 {
            harness.db().flush().unwrap();
        }
    }
    let lost_ms = harness.now_ms() - 1_000_000;
    harness.storage.failure_percent.store(0, Ordering::Relaxed);
    for _ in 0..3 {
        harness.shipper.send_log(true).unwrap();
    }
    harness.shipper.send_base(false).unwrap();
    put(&harness, "c");
    harness.shipper.send_log(true).unwrap();
    harness.assert_refused(at(lost_ms), "have a gap between");
    assert!(harness.restored(&repository, latest()).is_ok());
}

#[test]
fn an_unmounted_destination_is_not_initialized_again() {
    let mut harness = Harness::new(13, None);
    put(&harness, "a");
    send(&harness);
    let repository = harness.repository(None);
    let (mounted, unmounted) = (Path::new("/backups"), Path::new("/away"));
    harness.repository_disk.rename(mounted, unmounted).unwrap();
    for _ in 0..2 {
        put(&harness, "b");
        let error = harness.shipper.send_log(true).unwrap_err().to_string();
        assert!(error.contains("is it mounted?"), "{error}");
        assert!(harness.shipper.send_base(true).map_or(true, |sent| !sent));
        harness = harness.crash(CrashMode::KeepAll, None);
    }
    harness.repository_disk.rename(unmounted, mounted).unwrap();
    harness.shipper.send_log(true).unwrap();
    assert_eq!(catalog::chains(&repository).unwrap().len(), 1);
    harness.assert_restores(latest(), &harness.state());
}

#[test]
fn the_periodic_survey_finds_the_end_of_each_log_without_listing_it() {
    let harness = Harness::new(1, None);
    let neighbour = harness.beside(
        firn_io::fs::mem::MemFs::new(),
        2,
        crate::harness::settings(),
    );
    send(&harness);
    send(&neighbour);
    let listings = || harness.storage.log_listings.load(Ordering::Relaxed);
    for round in 0..40 {
        for store in [&harness, &neighbour] {
            put(store, &format!("key{round}"));
            store.shipper.send_log(false).unwrap();
        }
        let before = listings();
        let followed = harness.shipper.survey().unwrap();
        assert_eq!(listings(), before);
        assert_eq!(followed.len(), 2);
        assert_eq!(
            followed,
            catalog::survey(&harness.repository(None)).unwrap()
        );
        assert!(listings() > before);
    }
}
