//! Restores of times that the backups do not reach, and wrong clocks.

use std::time::Duration;

use firn_backup::choice::Request;
use firn_backup::prune::Retention;
use firn_backup::shipper::{Notice, Settings};
use firn_backup::storage::Storage as _;
use firn_backup::verify::verify;
use firn_io::fs::Fs as _;
use firn_io::fs::mem::{CrashMode, MemFs};

use crate::destination::maintenance::{names, put, send};
use crate::harness::{Harness, State, at, latest, limiter, settings};

const HOUR: Duration = Duration::from_secs(3_600);
const YEAR_MS: i64 = 365 * 86_400_000;

fn older(request: Request<'_>) -> Request<'_> {
    Request {
        allow_older: true,
        ..request
    }
}

/// Writes a key and uploads it. Returns a time and the state at that time.
fn point(harness: &Harness, key: &str) -> (u64, State) {
    put(harness, key);
    harness.shipper.send_log(true).unwrap();
    (harness.now_ms() - 500, harness.state())
}

fn backed_up() -> Harness {
    let harness = Harness::new(1, None);
    send(&harness);
    harness
}

fn shift_clock(harness: &Harness, by_ms: i64) {
    harness
        .clock
        .set_unix_ms(harness.now_ms().saturating_add_signed(by_ms));
}

#[test]
fn an_idle_store_is_told_from_one_whose_backups_have_stopped() {
    let harness = backed_up();
    let (_, state) = point(&harness, "a");
    harness.run_for(HOUR);
    harness.assert_restores(at(harness.now_ms() - 1_000), &state);
    put(&harness, "unsent");
    harness.clock.advance(HOUR);
    harness.assert_refused(at(harness.now_ms()), "the backups end at");
    harness.assert_restores(older(at(harness.now_ms())), &state);
}

#[test]
fn keys_that_expired_while_the_store_was_idle_stay_expired() {
    let harness = backed_up();
    let (db, mut batch) = (harness.db(), firn_engine::WriteBatch::new());
    batch
        .put_expiring(
            &db.default_namespace(),
            b"session",
            b"x",
            harness.now_ms() + 60_000,
        )
        .unwrap();
    db.write(batch, &firn_engine::WriteOptions::sync()).unwrap();
    harness.shipper.capture().unwrap();
    harness.run_for(HOUR);
    harness.assert_restores(latest(), &harness.state());
}

#[test]
fn a_lost_end_of_the_log_is_noticed() {
    let harness = backed_up();
    let (at_ms, state) = point(&harness, "a");
    point(&harness, "b");
    point(&harness, "c");
    let repository = harness.repository(None);
    let mut log = names(&repository, "chains");
    log.retain(|name| name.contains("/log/"));
    // First from the middle, then from the end.
    for lost in &log[log.len() - 2..] {
        harness.storage.remove(std::slice::from_ref(lost)).unwrap();
        harness.assert_refused(latest(), "--allow-older");
        let (found, point) = harness.restored(&repository, older(latest())).unwrap();
        assert!(found == state && point.warnings.len() == 1, "{point:?}");
        assert_eq!(
            verify(&repository, &limiter(&harness.clock), &|_| {})
                .unwrap()
                .problems
                .len(),
            1
        );
        // The lost writes may precede this time too.
        harness.assert_refused(at(at_ms), "intact only until");
    }
}

#[test]
fn newer_writes_without_a_base_are_not_left_out_silently() {
    let harness = backed_up();
    let (_, state) = point(&harness, "a");
    let disk = harness
        .restored_disk(&harness.repository(None), latest())
        .unwrap();
    let successor = harness.beside(disk, 20, settings());
    successor.shipper.send_log(true).unwrap();
    let (at_ms, _) = point(&successor, "b");
    for request in [latest(), at(at_ms)] {
        harness.assert_refused(request, "no complete base backup");
        harness.assert_restores(older(request), &state);
    }
}

#[test]
fn writes_without_times_are_neither_included_nor_left_out_silently() {
    let harness = backed_up();
    let (before_ms, before) = point(&harness, "a");
    harness.shipper.send_log(true).unwrap();
    // The server runs without backups, and removes its index of times.
    harness.clock.advance(HOUR);
    harness.db().put(b"untimed", b"1").unwrap();
    harness.disk.remove_file("/db.times".as_ref()).unwrap();
    harness.clock.advance(HOUR);
    let harness = harness.crash(CrashMode::KeepAll, None);
    let (after_ms, after) = point(&harness, "b");
    harness.assert_refused(at(after_ms - 60_000), "no exact times");
    let mut intervals = names(&harness.repository(None), "chains");
    intervals.retain(|name| name.contains("/time/"));
    harness.storage.remove(&intervals).unwrap();
    harness.assert_refused(at(after_ms - 60_000), "no exact times");
    harness.assert_restores(older(at(after_ms - 60_000)), &before);
    harness.assert_restores(at(before_ms), &before);
    harness.assert_restores(at(after_ms), &after);
}

#[test]
fn a_time_that_the_clock_was_set_over_is_refused() {
    let harness = backed_up();
    let (before_ms, before) = point(&harness, "a");
    harness.shipper.capture().unwrap();
    shift_clock(&harness, 600_000);
    let (after_ms, after) = point(&harness, "b");
    point(&harness, "c");
    harness.assert_refused(older(at(after_ms - 60_000)), "set forward");
    harness.assert_restores(at(before_ms), &before);
    harness.assert_restores(at(after_ms), &after);
}

#[test]
fn one_start_with_a_wrong_clock_destroys_no_history() {
    for error_ms in [YEAR_MS, -YEAR_MS] {
        let keep = Retention {
            age: Some(24 * HOUR),
            count: 1,
        };
        let mut harness =
            Harness::new(1, None).beside(MemFs::new(), 2, Settings { keep, ..settings() });
        let (mut points, mut wrong_ms) = (Vec::new(), 0);
        for run in 0..5 {
            let error_ms = if run == 2 { error_ms } else { 0 };
            harness.clock.advance(HOUR);
            shift_clock(&harness, error_ms);
            harness = harness.crash(CrashMode::KeepAll, None);
            for at in 0..2 {
                send(&harness);
                harness.shipper.prune().unwrap();
                let point = point(&harness, &format!("key{run}-{at}"));
                match error_ms {
                    0 => points.push(point),
                    _ => wrong_ms = point.0.saturating_add_signed(-error_ms),
                }
                harness.run_for(HOUR / 6);
            }
            let was_set_back =
                run == 2 && error_ms < 0 || run == 3 && wrong_ms != 0 && points.len() == 6;
            let notices = harness.shipper.take_notices();
            assert!(
                notices.is_empty() || was_set_back && notices == [Notice::ClockSetBack],
                "{notices:?}"
            );
            shift_clock(&harness, -error_ms);
        }
        for (at_ms, state) in &points {
            harness.assert_restores(at(*at_ms), state);
        }
        harness.assert_restores(latest(), &harness.state());
        harness.assert_refused(at(wrong_ms), "clock");
        harness.assert_refused(at(points[0].0 - 3_600_000), "");
    }
}

#[test]
fn a_time_that_the_clock_showed_twice_needs_a_choice() {
    let harness = backed_up();
    let (twice_ms, first) = point(&harness, "a");
    let first_chain = harness.shipper.chain().unwrap();
    harness.run_for(HOUR);
    shift_clock(&harness, -3_700_000);
    point(&harness, "b");
    send(&harness);
    harness.run_for(HOUR);
    harness.assert_refused(at(twice_ms), "clock was set back");
    harness.assert_restores(
        Request {
            chain: Some(&first_chain),
            ..at(twice_ms)
        },
        &first,
    );
    harness.assert_restores(latest(), &harness.state());
}

#[test]
fn keys_keep_their_ttl_if_the_clock_was_ahead() {
    let harness = backed_up();
    let (db, mut batch) = (harness.db(), firn_engine::WriteBatch::new());
    for (key, ttl_ms) in [(b"alive", 60_000), (b"ended", 100)] {
        batch
            .put_expiring(
                &db.default_namespace(),
                key,
                b"x",
                harness.now_ms() + ttl_ms,
            )
            .unwrap();
    }
    db.write(batch, &firn_engine::WriteOptions::sync()).unwrap();
    let (_, state) = point(&harness, "a");
    shift_clock(&harness, -YEAR_MS);
    harness.assert_restores(latest(), &state);
}

#[test]
fn a_base_that_disappears_is_uploaded_again() {
    let harness = backed_up();
    point(&harness, "a");
    let repository = harness.repository(None);
    harness
        .storage
        .remove(&[names(&repository, "chains"), names(&repository, "data")].concat())
        .unwrap();
    harness.run_for(HOUR / 60);
    assert_eq!(harness.shipper.take_notices(), [Notice::BaseMissing]);
    assert!(harness.shipper.send_base(false).unwrap());
    harness.assert_restores(latest(), &harness.state());
}

#[test]
fn a_jump_into_the_future_is_refused_before_the_server_has_corrected_it() {
    let harness = backed_up();
    let (before_ms, _) = point(&harness, "a");
    shift_clock(&harness, YEAR_MS);
    let harness = harness.crash(CrashMode::KeepAll, None);
    point(&harness, "b");
    let request = Request {
        now_ms: Some(before_ms + 600_000),
        ..at(before_ms + 300_000)
    };
    harness.assert_refused(request, "clock jumped");
}
