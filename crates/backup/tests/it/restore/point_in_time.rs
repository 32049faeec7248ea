//! Any point in time can be restored, despite server crashes and destination failures.

use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_backup::Error;
use firn_engine::{Db, SeqNo, WriteBatch, WriteOptions};
use firn_io::fs::mem::CrashMode;
use firn_io::rng::Rng;
use firn_testkit::size::sized;

use crate::harness::{Harness, SECRET, State, latest, state, version};

const NAMESPACES: [&str; 4] = ["default", "shop", "logs", "\u{1}rows/2"];

/// Writes a random batch, or creates or drops a namespace.
fn write(db: &Db, rng: &mut Rng, now_ms: u64) {
    match rng.below(40) {
        0 => {
            let name = NAMESPACES[1 + rng.index(3)];
            let _ = db.drop_namespace(name);
            return;
        }
        1 => {
            let _ = db.create_namespace(NAMESPACES[1 + rng.index(3)]);
            return;
        }
        _ => {}
    }
    let mut batch = WriteBatch::new();
    for _ in 0..rng.between(1, 6) {
        let namespace = db.namespace_or_create(NAMESPACES[rng.index(4)]).unwrap();
        let key = format!("key{:03}", rng.below(300)).into_bytes();
        let len = if rng.below(12) == 0 {
            3_000
        } else {
            rng.below(60)
        };
        let value: Vec<u8> = (0..len).map(|_| rng.next_u64() as u8).collect();
        let expires_at_ms = now_ms + rng.between(1, 60_000);
        match rng.below(10) {
            0 => batch.delete(&namespace, &key),
            1 => {
                let end = format!("key{:03}", rng.below(300)).into_bytes();
                if key >= end {
                    continue;
                }
                batch.delete_range(&namespace, &key, &end)
            }
            2 | 3 => batch.put_expiring(&namespace, &key, &value, expires_at_ms),
            4 => {
                db.need_format_level(3).unwrap();
                let expiry = (rng.below(2) == 0).then_some((None, expires_at_ms));
                batch.put_typed(&namespace, &key, &value, expiry)
            }
            _ => batch.put(&namespace, &key, &value),
        }
        .unwrap();
    }
    let options = match rng.below(3) {
        0 => WriteOptions::sync(),
        _ => WriteOptions::buffered(),
    };
    db.write(batch, &options).unwrap();
}

/// Returns the number of recorded states, and how many were restored. The others precede the first base.
fn check(seed: u64) -> (usize, usize) {
    let secret = seed.is_multiple_of(2).then_some(SECRET);
    let mut harness = Harness::new(seed, secret);
    let mut rng = Rng::new(seed);
    let mut points: Vec<(u64, SeqNo, State)> = Vec::new();
    harness
        .storage
        .failure_percent
        .store(seed % 3 * 10, Ordering::Relaxed);
    for step in 0..600 {
        let db = harness.db();
        harness.shipper.capture().unwrap();
        write(&db, &mut rng, harness.now_ms());
        harness.shipper.capture().unwrap();
        if rng.below(12) == 0 {
            points.push((harness.now_ms(), version(&db), state(&db, harness.now_ms())));
        }
        harness
            .clock
            .advance(Duration::from_millis(rng.between(1, 400)));
        if rng.below(4) == 0 {
            // Failures are temporary: the next call resumes.
            let _ = harness.shipper.send_log(false);
        }
        if rng.below(60) == 0 {
            let mut attempts = 0..20;
            attempts.any(|_| matches!(harness.shipper.send_base(true), Ok(true)));
        }
        drop(db);
        if step > 100 && rng.below(80) == 0 {
            let mode = match rng.below(2) {
                0 => CrashMode::KeepAll,
                _ => CrashMode::DropUnsynced,
            };
            harness.clock.advance(Duration::from_millis(150));
            if mode == CrashMode::DropUnsynced {
                // A power loss may lose the writes that were not backed up, or their timestamps.
                let safe_ms = harness.shipper.status().safe_ms;
                points.retain(|point| point.0 < safe_ms);
                // Advance the clock for the reboot, which takes longer than a process restart.
                let later = harness.now_ms() + 100_000;
                harness.clock.set_unix_ms(later);
            }
            harness = harness.crash(mode, secret);
            harness
                .storage
                .failure_percent
                .store(seed % 3 * 10, Ordering::Relaxed);
            harness.clock.advance(Duration::from_millis(150));
            harness.shipper.capture().unwrap();
        }
    }
    harness.storage.failure_percent.store(0, Ordering::Relaxed);
    harness.db().sync().unwrap();
    harness.shipper.send_log(true).unwrap();
    harness.shipper.send_base(true).unwrap();
    let repository = harness.repository(secret.map(|secret| secret as _));
    let mut restored = 0;
    for (at_ms, version, state) in &points {
        let (found, point) = match harness.restored_at(&repository, *at_ms) {
            // This state precedes the first base.
            Err(Error::Usage(why)) if why.contains("no backup is that old") => continue,
            done => done.unwrap(),
        };
        restored += 1;
        let context = format!("seed {seed}, version {}, {point:?}", version.0);
        for (key, entry) in state {
            // An empty namespace is recorded only with the next log segment.
            if key.1.is_empty() && !found.contains_key(key) {
                continue;
            }
            assert_eq!(found.get(key), Some(entry), "{context}: {key:?}");
        }
        let more = found.keys().find(|key| !state.contains_key(key));
        assert_eq!(more, None, "{context}");
    }
    // Restore the latest state too.
    let (found, point) = harness.restored(&repository, latest()).unwrap();
    assert_eq!(point.version, version(&harness.db()));
    assert!(!found.is_empty());
    (points.len(), restored)
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn every_restore_point_has_the_data_of_its_time() {
    let (mut all, mut restored) = (0, 0);
    std::thread::scope(|scope| {
        let runs: Vec<_> = (0..sized(3, 9))
            .map(|seed| scope.spawn(move || check(seed)))
            .collect();
        for run in runs {
            let found = run.join().unwrap();
            (all, restored) = (all + found.0, restored + found.1);
        }
    });
    assert!(
        restored > sized(33, 100) && restored * 2 > all,
        "{restored} of {all}"
    );
}
