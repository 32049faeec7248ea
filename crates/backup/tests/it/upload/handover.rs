//! Log uploads during leader changes, and the boundary between two chains.

use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_backup::catalog;
use firn_backup::failover::{BackupRole, HANDOVER_PERIOD};
use firn_backup::names;
use firn_backup::records::RecordStore as _;
use firn_backup::shipper::Notice;
use firn_io::fs::mem::CrashMode;

use crate::destination::maintenance::{put, send};
use crate::harness::{Harness, at, latest, settings};

const LEADER: BackupRole = BackupRole::Uploader { has_peers: true };

fn follower(term: u64) -> BackupRole {
    BackupRole::Follower {
        term,
        has_leader: true,
    }
}

fn backed_up() -> Harness {
    let harness = Harness::new(1, None);
    put(&harness, "a");
    send(&harness);
    harness
}

/// A node whose own log starts long after the end of the uploaded log.
fn node_with_log_gap() -> Harness {
    let harness = backed_up();
    chains_after(&harness, follower(1));
    for at in 0..3_000 {
        put(&harness, &format!("key{at}"));
    }
    harness.db().flush().unwrap();
    harness
}

/// Checks for log uploads once in the given role. Returns the resulting number of chains.
fn chains_after(harness: &Harness, role: BackupRole) -> usize {
    *harness.store.role.lock() = role;
    harness.shipper.send_log(false).unwrap();
    catalog::chains(&harness.repository(None)).unwrap().len()
}

/// Makes the destination unreachable for longer than the handover period.
fn outage(harness: &Harness, role: BackupRole) {
    *harness.store.role.lock() = role;
    harness
        .storage
        .failure_percent
        .store(100, Ordering::Relaxed);
    assert!(harness.shipper.send_log(false).is_err());
    harness.clock.advance(4 * HANDOVER_PERIOD);
    harness.storage.failure_percent.store(0, Ordering::Relaxed);
}

fn restore_matches_database(harness: &Harness) -> bool {
    harness
        .restored(&harness.repository(None), latest())
        .unwrap()
        .0
        == harness.state()
}

#[test]
fn repeated_elections_do_not_stop_backups() {
    let harness = node_with_log_gap();
    for role in [
        LEADER,
        follower(3),
        LEADER,
        follower(5),
        LEADER,
        follower(7),
    ] {
        assert_eq!(chains_after(&harness, role), 1);
        harness.clock.advance(HANDOVER_PERIOD / 6);
    }
    assert_eq!(harness.shipper.take_notices(), []);
    assert_eq!(chains_after(&harness, LEADER), 2);
    assert_eq!(harness.shipper.take_notices(), [Notice::Gap]);
}

#[test]
fn a_new_leader_waits_for_the_others_after_an_outage() {
    let harness = node_with_log_gap();
    assert_eq!(chains_after(&harness, LEADER), 1);
    outage(&harness, LEADER);
    for _ in 0..2 {
        assert_eq!(chains_after(&harness, LEADER), 1);
        harness.clock.advance(HANDOVER_PERIOD / 3);
    }
    assert_eq!(chains_after(&harness, LEADER), 2);
}

#[test]
fn a_follower_uploads_only_when_the_leader_may_not() {
    let harness = backed_up();
    put(&harness, "b");
    outage(&harness, follower(2));
    assert_eq!(chains_after(&harness, follower(2)), 1);
    assert!(
        restore_matches_database(&harness),
        "after an election, until it has reached the destination"
    );
    put(&harness, "c");
    chains_after(&harness, follower(2));
    assert!(
        !restore_matches_database(&harness),
        "only the leader uploads later writes"
    );
    chains_after(
        &harness,
        BackupRole::Follower {
            term: 2,
            has_leader: false,
        },
    );
    assert!(restore_matches_database(&harness), "without a leader");
    put(&harness, "d");
    harness
        .store
        .write_record(b"wanted", &1_u64.to_le_bytes(), false)
        .unwrap();
    chains_after(&harness, follower(2));
    assert!(
        restore_matches_database(&harness),
        "at the leader's request"
    );
}

/// Another node with the same log has uploaded many small segments, which the leader finds one upload later.
#[test]
fn a_leader_catches_up_with_the_segments_of_another_node_at_once() {
    let leader = backed_up();
    let other = leader.beside(leader.disk.crash(1, CrashMode::KeepAll), 2, settings());
    for at in 0..30 {
        for node in [&leader, &other] {
            node.db()
                .put(format!("key{at}").as_bytes(), b"same")
                .unwrap();
            node.shipper.capture().unwrap();
        }
        other.shipper.send_log(true).unwrap();
    }
    put(&leader, "last");
    for _ in 0..2 {
        chains_after(&leader, LEADER);
        leader.clock.advance(Duration::from_secs(5));
    }
    assert!(restore_matches_database(&leader));
    assert_eq!(chains_after(&leader, LEADER), 1);
}

/// A node that has yet to apply the write of `b`, which another node has uploaded.
fn node_behind_the_destination() -> Harness {
    let node = backed_up();
    chains_after(&node, follower(1));
    let other = node.beside(node.disk.crash(1, CrashMode::KeepAll), 2, settings());
    other.db().put(b"b", b"same").unwrap();
    other.shipper.send_log(true).unwrap();
    node
}

#[test]
fn a_replaced_leader_does_not_take_its_store_for_an_older_copy() {
    let node = node_behind_the_destination();
    node.store.is_replaced.store(true, Ordering::Relaxed);
    assert_eq!(chains_after(&node, LEADER), 1);
    assert_eq!(node.shipper.take_notices(), []);
}

#[test]
fn a_leader_that_applies_later_than_a_follower_continues_the_chain() {
    let node = node_behind_the_destination();
    node.store.unapplied.lock().push("b");
    assert_eq!(chains_after(&node, LEADER), 1);
    put(&node, "c");
    assert_eq!(chains_after(&node, LEADER), 1);
    assert_eq!(node.shipper.take_notices(), []);
    assert!(restore_matches_database(&node));
}

#[test]
fn a_late_helper_does_not_extend_an_abandoned_chain() {
    let harness = backed_up();
    let earlier_state = harness.state();
    put(&harness, "b");
    outage(&harness, follower(2));
    let marker = format!("there\n{}", names::chain(harness.now_ms(), 7));
    harness
        .store
        .write_record(b"note", marker.as_bytes(), false)
        .unwrap();
    put(&harness, "c");
    assert_eq!(chains_after(&harness, follower(2)), 1);
    harness.assert_restores(latest(), &earlier_state);
    // The leader that started the other chain uploaded nothing, so the next leader does not wait.
    assert_eq!(chains_after(&harness, LEADER), 2);
}

#[test]
fn the_log_is_uploaded_before_the_next_base() {
    let harness = backed_up();
    put(&harness, "b");
    let (at_ms, earlier_state) = (harness.now_ms() - 500, harness.state());
    put(&harness, "c");
    harness.shipper.send_base(true).unwrap();
    // The store is lost here.
    harness.assert_restores(at(at_ms), &earlier_state);
}

#[test]
fn a_restore_point_before_the_first_base_of_a_new_chain_does_not_use_the_old_chain() {
    let harness = backed_up();
    // The store forgets its chain after its whole log is uploaded, so the next chain starts without a gap.
    harness.store.write_record(b"note", b"", false).unwrap();
    harness.shipper.send_log(true).unwrap();
    chains_after(&harness, follower(2));
    let (idle_ms, idle) = (harness.now_ms() + 30_000, harness.state());
    harness.clock.advance(Duration::from_secs(60));
    assert_eq!(chains_after(&harness, LEADER), 2);
    put(&harness, "b");
    let at_ms = harness.now_ms() - 500;
    put(&harness, "c");
    send(&harness);
    harness.assert_refused(at(at_ms), "have a gap between");
    harness.assert_restores(at(idle_ms), &idle);
}
