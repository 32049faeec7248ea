//! Log uploads during leader changes, and the boundary between two chains.

use std::sync::atomic::Ordering;

use firn_backup::catalog;
use firn_backup::failover::{BackupRole, HANDOVER_PERIOD};
use firn_backup::shipper::Store as _;

use crate::harness::{Harness, state};
use crate::maintenance::{put, send};

const NEW_LEADER: BackupRole = BackupRole::Uploader { is_new: true };

fn backed_up() -> Harness {
    let harness = Harness::new(1, None);
    put(&harness, "a");
    send(&harness);
    harness
}

/// A node whose own log starts long after the end of the uploaded log.
fn node_with_log_gap() -> Harness {
    let harness = backed_up();
    *harness.store.role.lock() = BackupRole::Idle;
    harness.shipper.send_log(true).unwrap();
    for at in 0..3_000 {
        put(&harness, &format!("key{at}"));
    }
    harness.db().flush().unwrap();
    harness
}

/// Uploads the log in the given role. Returns the resulting number of chains.
fn chains_after(harness: &Harness, role: BackupRole) -> usize {
    *harness.store.role.lock() = role;
    harness.shipper.send_log(true).unwrap();
    catalog::chains(&harness.repository(None)).unwrap().len()
}

/// Makes the destination unreachable for longer than the handover period.
fn outage(harness: &Harness, role: BackupRole) {
    *harness.store.role.lock() = role;
    harness
        .storage
        .failure_percent
        .store(100, Ordering::Relaxed);
    assert!(harness.shipper.send_log(true).is_err());
    harness.clock.advance(4 * HANDOVER_PERIOD);
    harness.storage.failure_percent.store(0, Ordering::Relaxed);
}

fn restore_matches_database(harness: &Harness) -> bool {
    let (found, _) = harness
        .restored_at(&harness.repository(None), harness.now_ms())
        .unwrap();
    found == state(&harness.db(), harness.now_ms())
}

#[test]
fn repeated_elections_do_not_stop_backups() {
    let harness = node_with_log_gap();
    for role in [
        NEW_LEADER,
        BackupRole::Helper,
        NEW_LEADER,
        BackupRole::Helper,
    ] {
        assert_eq!(chains_after(&harness, role), 1);
        harness.clock.advance(HANDOVER_PERIOD / 3);
    }
    assert_eq!(harness.shipper.status().broken_chains, 0);
    assert_eq!(chains_after(&harness, NEW_LEADER), 2);
    assert_eq!(harness.shipper.status().broken_chains, 1);
}

#[test]
fn a_new_leader_waits_for_the_others_after_an_outage() {
    let harness = node_with_log_gap();
    assert_eq!(chains_after(&harness, NEW_LEADER), 1);
    outage(&harness, NEW_LEADER);
    let leader = BackupRole::Uploader { is_new: false };
    for _ in 0..3 {
        assert_eq!(chains_after(&harness, leader), 1);
        harness.clock.advance(HANDOVER_PERIOD / 3);
    }
    assert_eq!(chains_after(&harness, leader), 2);
}

#[test]
fn a_follower_uploads_until_it_has_reached_the_storage() {
    let harness = backed_up();
    put(&harness, "b");
    outage(&harness, BackupRole::Helper);
    assert_eq!(chains_after(&harness, BackupRole::Idle), 1);
    assert!(restore_matches_database(&harness));
    put(&harness, "c");
    assert_eq!(chains_after(&harness, BackupRole::Idle), 1);
    assert!(
        !restore_matches_database(&harness),
        "only the leader uploads later writes"
    );
}

#[test]
fn a_late_helper_does_not_extend_an_abandoned_chain() {
    let harness = backed_up();
    put(&harness, "b");
    let earlier_state = state(&harness.db(), harness.now_ms());
    outage(&harness, BackupRole::Helper);
    harness
        .store
        .set_chain_marker(b"there\nchains/another")
        .unwrap();
    put(&harness, "c");
    assert_eq!(chains_after(&harness, BackupRole::Idle), 1);
    assert_eq!(
        harness
            .restored_at(&harness.repository(None), harness.now_ms())
            .unwrap()
            .0,
        earlier_state
    );
    // The leader that started the other chain uploaded nothing, so the next leader does not wait.
    assert_eq!(chains_after(&harness, NEW_LEADER), 2);
}

#[test]
fn the_log_is_uploaded_before_the_next_base() {
    let harness = backed_up();
    put(&harness, "b");
    let (at_ms, earlier_state) = (
        harness.now_ms() - 500,
        state(&harness.db(), harness.now_ms()),
    );
    put(&harness, "c");
    harness.shipper.send_base(true).unwrap();
    // The store is lost here.
    assert_eq!(
        harness
            .restored_at(&harness.repository(None), at_ms)
            .unwrap()
            .0,
        earlier_state
    );
}

#[test]
fn a_restore_point_before_the_first_base_of_a_new_chain_does_not_use_the_old_chain() {
    let harness = backed_up();
    // The store forgets its chain after its whole log is uploaded, so the next chain starts without a gap.
    harness.store.set_chain_marker(b"").unwrap();
    harness.shipper.send_log(true).unwrap();
    chains_after(&harness, BackupRole::Idle);
    let (idle_ms, idle) = (
        harness.now_ms() + 500,
        state(&harness.db(), harness.now_ms()),
    );
    harness.clock.advance(HANDOVER_PERIOD);
    assert_eq!(chains_after(&harness, NEW_LEADER), 2);
    put(&harness, "b");
    let at_ms = harness.now_ms() - 500;
    put(&harness, "c");
    send(&harness);
    let error = harness
        .restored_at(&harness.repository(None), at_ms)
        .unwrap_err()
        .to_string();
    assert!(error.contains("have a gap between"), "{error}");
    assert_eq!(
        harness
            .restored_at(&harness.repository(None), idle_ms)
            .unwrap()
            .0,
        idle
    );
}
