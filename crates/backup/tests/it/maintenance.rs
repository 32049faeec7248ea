//! Retention, verification, encryption, and the conditions that start a new chain.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_backup::failover::BackupRole;
use firn_backup::prune::{Retention, prune};
use firn_backup::storage::{ObjectInfo, Storage as _};
use firn_backup::verify::verify;
use firn_backup::{Error, Repository, catalog};
use firn_io::fs::Fs as _;
use firn_io::fs::mem::CrashMode;

use crate::harness::{Harness, SECRET, limiter, state};

const HOUR: Duration = Duration::from_secs(3_600);

pub(crate) fn put(world: &Harness, key: &str) {
    world.db().put(key.as_bytes(), &[7; 900]).unwrap();
    world.sender.sample_time();
    world.clock.advance(Duration::from_secs(1));
}

/// Uploads the log, then a base.
pub(crate) fn send(world: &Harness) {
    world.sender.send_log(true).unwrap();
    // A real server samples the time continuously.
    world.sender.sample_time();
    world.sender.send_base(true).unwrap();
}

fn names(repository: &Repository, folder: &str) -> Vec<String> {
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
    let world = Harness::new(1, None);
    let mut states = Vec::new();
    for hour in 0..96 {
        put(&world, &format!("key{hour}"));
        world.sender.send_log(true).unwrap();
        if hour % 12 == 0 {
            assert!(world.sender.send_base(false).unwrap());
            world
                .db()
                .compact_range(&world.db().default_namespace(), None, None)
                .unwrap();
        }
        states.push((world.now_ms(), state(&world.db(), world.now_ms())));
        world.clock.advance(HOUR);
    }
    let repository = world.repository(None);
    let keep = Retention {
        age: Some(30 * HOUR),
        count: 1,
    };
    let now_ms = world.now_ms();
    let would = prune(&repository, &keep, now_ms, true).unwrap();
    let before = names(&repository, "chains").len();
    assert!(
        would.bases == 5 && would.logs > 50 && would.chunks > 3,
        "{would:?}"
    );
    assert_eq!(prune(&repository, &keep, now_ms, false).unwrap(), would);
    assert_eq!(
        names(&repository, "chains").len() as u64,
        before as u64 - would.bases - would.logs
    );
    assert_eq!(
        prune(&repository, &keep, now_ms, false).unwrap(),
        Default::default()
    );
    let report = verify(&repository, &limiter(&world.clock), &|_| {}).unwrap();
    assert_eq!(report.problems, Vec::<String>::new());
    for (at_ms, state) in states
        .iter()
        .filter(|(at_ms, _)| at_ms + 30 * 3_600_000 > now_ms)
    {
        assert_eq!(world.at(&repository, *at_ms).unwrap().0, *state);
    }
    let error = world.at(&repository, states[0].0).unwrap_err().to_string();
    assert!(
        error.contains("no backup is that old: the oldest is from 2027-"),
        "{error}"
    );
    // The server continues the same chain.
    put(&world, "last");
    world.sender.send_log(true).unwrap();
    assert_eq!(catalog::chains(&repository).unwrap().len(), 1);
}

#[test]
fn a_second_base_sends_only_what_is_new() {
    let world = Harness::new(2, None);
    for at in 0..400 {
        put(&world, &format!("key{at}"));
    }
    world.db().flush().unwrap();
    world.sender.send_log(true).unwrap();
    world.sender.send_base(true).unwrap();
    let first = world.sender.status().sent_bytes;
    put(&world, "one more");
    world.sender.send_log(true).unwrap();
    let before = world.sender.status().sent_bytes;
    world.sender.send_base(true).unwrap();
    let second = world.sender.status().sent_bytes - before;
    assert!(first > 20_000 && second < first / 4, "{first} {second}");
}

#[test]
fn damage_is_found_and_never_restored() {
    let world = Harness::new(3, None);
    for at in 0..50 {
        put(&world, &format!("key{at}"));
    }
    world.sender.send_log(true).unwrap();
    world.sender.send_base(true).unwrap();
    put(&world, "log");
    world.sender.send_log(true).unwrap();
    let repository = world.repository(None);
    let base = catalog::choose(&repository, None, None).unwrap();
    let behind = catalog::log_after(&repository, &base[0]).unwrap();
    let behind: Vec<_> = behind.into_iter().map(|listed| listed.name).collect();
    for folder in ["data", "chains"] {
        for name in names(&repository, folder) {
            // Segments older than the first base serve only to identify the chain's owner.
            if name.contains("/log/") && !behind.contains(&name) {
                continue;
            }
            let path = format!("/backups/{name}");
            let whole = world.repository_disk.read_file(&path).unwrap();
            let check = |bytes: Option<Vec<u8>>| {
                match bytes {
                    Some(bytes) => world.repository_disk.write_file(&path, &bytes).unwrap(),
                    None => repository
                        .storage()
                        .remove(std::slice::from_ref(&name))
                        .unwrap(),
                }
                let report = verify(&repository, &limiter(&world.clock), &|_| {}).unwrap();
                assert!(
                    report.problems.iter().any(|what| what.contains(&name)),
                    "{name}: {report:?}"
                );
                let restored = world.restored(&repository, &base, None);
                assert!(
                    matches!(restored, Err(Error::Damaged(_))),
                    "{name}: {restored:?}"
                );
            };
            let mut flipped = whole.clone();
            let middle = flipped.len() / 2;
            flipped[middle] ^= 1;
            check(Some(flipped));
            check(Some(whole[..middle].to_vec()));
            if folder == "data" {
                check(None);
            }
            world.storage.put(&name, whole).unwrap();
        }
    }
    assert!(world.restored(&repository, &base, None).is_ok());
}

#[test]
fn backups_are_read_only_with_their_key() {
    let world = Harness::new(4, Some(SECRET));
    put(&world, "key");
    world.sender.send_log(true).unwrap();
    world.sender.send_base(true).unwrap();
    let open = |secret: Option<&[u8]>| {
        let opened = Repository::open(world.storage.clone(), secret, true);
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
    let repository = world.repository(Some(SECRET));
    for name in names(&repository, "data")
        .into_iter()
        .chain(names(&repository, "chains"))
    {
        let bytes = world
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
fn another_store_starts_its_own_chain() {
    let world = Harness::new(5, None);
    for key in ["a", "b", "c"] {
        put(&world, key);
    }
    world.sender.send_log(true).unwrap();
    world.sender.send_base(true).unwrap();
    put(&world, "d");
    world.sender.send_log(true).unwrap();
    let repository = world.repository(None);
    // A second store with a similar number of writes but different data.
    let other = Harness::on(
        firn_io::fs::mem::MemFs::new(),
        world.repository_disk.clone(),
        world.clock.clone(),
        6,
        None,
    );
    for key in ["x", "y", "z", "v", "w"] {
        put(&other, key);
    }
    other.sender.send_log(true).unwrap();
    other.sender.send_base(true).unwrap();
    assert_eq!(catalog::chains(&repository).unwrap().len(), 2);
    // While both stores keep writing, a restore time is ambiguous.
    world.clock.advance(HOUR);
    for (one, key) in [(&world, "e"), (&other, "u")] {
        put(one, key);
        one.sender.send_log(true).unwrap();
    }
    let error = catalog::choose(&repository, Some(world.now_ms()), None).unwrap_err();
    assert!(
        error
            .to_string()
            .contains("two stores wrote to this destination"),
        "{error}"
    );
    let first = catalog::chains(&repository).unwrap()[0].name.clone();
    let base = catalog::choose(&repository, Some(world.now_ms()), Some(&first)).unwrap();
    let (found, _) = world.restored(&repository, &base, None).unwrap();
    assert_eq!(found, state(&world.db(), world.now_ms()));
}

#[test]
fn a_restarted_server_continues_its_chain() {
    let mut world = Harness::new(7, None);
    put(&world, "a");
    world.sender.send_log(true).unwrap();
    world.sender.send_base(true).unwrap();
    for key in ["b", "c", "d"] {
        put(&world, key);
        world.sender.send_log(true).unwrap();
        put(&world, &format!("{key} unsent"));
        world = world.crash(CrashMode::KeepAll, None);
        world.sender.send_log(true).unwrap();
        assert!(
            !world.sender.send_base(false).unwrap(),
            "a recent base exists"
        );
    }
    let repository = world.repository(None);
    assert_eq!(catalog::chains(&repository).unwrap().len(), 1);
    // A follower uploads nothing, and a new leader resumes the chain.
    *world.store.role.lock() = BackupRole::Idle;
    put(&world, "e");
    let logs = names(&repository, "chains").len();
    world.sender.send_log(true).unwrap();
    assert!(!world.sender.send_base(true).unwrap());
    assert_eq!(names(&repository, "chains").len(), logs);
    *world.store.role.lock() = BackupRole::Uploader { is_new: false };
    world.sender.send_log(true).unwrap();
    let base = catalog::choose(&repository, None, None).unwrap();
    let (found, _) = world.restored(&repository, &base, None).unwrap();
    assert_eq!(found, state(&world.db(), world.now_ms()));
}

#[test]
fn log_is_kept_until_it_is_sent_or_too_long() {
    let world = Harness::new(8, None);
    put(&world, "a");
    world.sender.send_log(true).unwrap();
    world.sender.send_base(true).unwrap();
    let repository = world.repository(None);
    let write = |many: usize| {
        world.storage.failures.store(100, Ordering::Relaxed);
        for at in 0..many {
            put(&world, &format!("key{at}"));
            world.clock.advance(HOUR);
            if at % 50 == 0 {
                world.db().flush().unwrap();
                let _ = world.sender.send_log(true);
            }
        }
        assert!(world.sender.send_log(true).is_err());
        let status = world.sender.status();
        assert!(status.error.unwrap().contains("the connection broke"));
        assert!(status.safe_ms + (many as u64) * 3_600_000 < world.now_ms() + 5_000);
        world.storage.failures.store(0, Ordering::Relaxed);
        world.sender.send_log(true).unwrap();
        world.sender.send_log(true).unwrap();
        let is_new = world.sender.send_base(false).unwrap();
        (is_new, catalog::chains(&repository).unwrap().len())
    };
    assert_eq!(write(400), (true, 1), "log of 400 KB was kept for weeks");
    assert_eq!(write(4_000), (true, 2), "the log exceeded its limit");
}

/// A store is restored to before a mistake, then makes as many writes as the original, ending with the same one.
#[test]
fn a_restored_store_does_not_continue_the_old_log() {
    let world = Harness::new(9, None);
    put(&world, "good");
    send(&world);
    let before_ms = world.now_ms();
    world.clock.advance(HOUR);
    put(&world, "mistake");
    put(&world, "same");
    world.sender.send_log(true).unwrap();
    let repository = world.repository(None);
    let bases = catalog::choose(&repository, Some(before_ms), None).unwrap();
    let disk = world
        .restored_disk(&repository, &bases, Some(before_ms))
        .unwrap();
    let again = Harness::on(
        disk,
        world.repository_disk.clone(),
        world.clock.clone(),
        10,
        None,
    );
    for key in ["other", "same"] {
        put(&again, key);
    }
    send(&again);
    let (found, _) = again
        .restored(
            &repository,
            &catalog::choose(&repository, None, None).unwrap(),
            None,
        )
        .unwrap();
    assert_eq!(found, state(&again.db(), again.now_ms()));
    assert!(!found.contains_key(&("default".into(), b"mistake".to_vec())));
}

#[test]
fn a_gap_between_two_chains_is_reported() {
    let world = Harness::new(11, None);
    put(&world, "a");
    send(&world);
    put(&world, "b");
    world.sender.send_log(true).unwrap();
    let repository = world.repository(None);
    world.storage.failures.store(100, Ordering::Relaxed);
    for at in 0..3_000 {
        put(&world, &format!("key{at}"));
        if at % 100 == 0 {
            world.db().flush().unwrap();
        }
    }
    let lost_ms = world.now_ms() - 1_000_000;
    world.storage.failures.store(0, Ordering::Relaxed);
    for _ in 0..3 {
        world.sender.send_log(true).unwrap();
    }
    world.sender.send_base(false).unwrap();
    put(&world, "c");
    world.sender.send_log(true).unwrap();
    let error = catalog::choose(&repository, Some(lost_ms), None)
        .unwrap_err()
        .to_string();
    assert!(error.contains("have a gap between"), "{error}");
    assert!(catalog::choose(&repository, None, None).is_ok());
}

#[test]
fn a_clock_that_was_ahead_does_not_stop_backups() {
    let world = Harness::new(12, None);
    let year = 365 * 24 * HOUR;
    world
        .clock
        .set_unix_ms(world.now_ms() + year.as_millis() as u64);
    put(&world, "a");
    send(&world);
    world
        .clock
        .set_unix_ms(world.now_ms() - year.as_millis() as u64);
    put(&world, "b");
    world.sender.send_log(true).unwrap();
    assert!(world.sender.send_base(false).unwrap(), "a base is due");
    put(&world, "c");
    world.sender.send_log(true).unwrap();
    let repository = world.repository(None);
    let (found, _) = world.at(&repository, world.now_ms()).unwrap();
    assert_eq!(found, state(&world.db(), world.now_ms()));
}

#[test]
fn an_unmounted_destination_is_not_initialized_again() {
    let mut world = Harness::new(13, None);
    put(&world, "a");
    send(&world);
    let repository = world.repository(None);
    let (mounted, away) = (Path::new("/backups"), Path::new("/away"));
    world.repository_disk.rename(mounted, away).unwrap();
    for _ in 0..2 {
        put(&world, "b");
        let error = world.sender.send_log(true).unwrap_err().to_string();
        assert!(error.contains("is it mounted?"), "{error}");
        assert!(world.sender.send_base(true).map_or(true, |sent| !sent));
        world = world.crash(CrashMode::KeepAll, None);
    }
    world.repository_disk.rename(away, mounted).unwrap();
    world.sender.send_log(true).unwrap();
    assert_eq!(catalog::chains(&repository).unwrap().len(), 1);
    let (found, _) = world
        .restored(
            &repository,
            &catalog::choose(&repository, None, None).unwrap(),
            None,
        )
        .unwrap();
    assert_eq!(found, state(&world.db(), world.now_ms()));
}
