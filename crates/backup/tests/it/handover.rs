//! Log uploads during leader changes, and the boundary between two chains.

use std::sync::atomic::Ordering;

use firn_backup::catalog;
use firn_backup::failover::{BackupRole, HANDOVER_PERIOD};
use firn_backup::shipper::Store as _;

use crate::harness::{Harness, state};
use crate::maintenance::{put, send};

const NEW_LEADER: BackupRole = BackupRole::Uploader { is_new: true };

fn backed_up() -> Harness {
    let world = Harness::new(1, None);
    put(&world, "a");
    send(&world);
    world
}

/// A node whose own log starts long after the end of the uploaded log.
fn lacking() -> Harness {
    let world = backed_up();
    *world.store.role.lock() = BackupRole::Idle;
    world.sender.send_log(true).unwrap();
    for at in 0..3_000 {
        put(&world, &format!("key{at}"));
    }
    world.db().flush().unwrap();
    world
}

/// Uploads the log with this duty. Returns the resulting number of chains.
fn chains_after(world: &Harness, role: BackupRole) -> usize {
    *world.store.role.lock() = role;
    world.sender.send_log(true).unwrap();
    catalog::chains(&world.repository(None)).unwrap().len()
}

/// Makes the destination unreachable for longer than the handover period.
fn outage(world: &Harness, role: BackupRole) {
    *world.store.role.lock() = role;
    world.storage.failures.store(100, Ordering::Relaxed);
    assert!(world.sender.send_log(true).is_err());
    world.clock.advance(4 * HANDOVER_PERIOD);
    world.storage.failures.store(0, Ordering::Relaxed);
}

fn is_restored_as_it_is(world: &Harness) -> bool {
    let (found, _) = world.at(&world.repository(None), world.now_ms()).unwrap();
    found == state(&world.db(), world.now_ms())
}

#[test]
fn one_election_after_another_does_not_stop_backups() {
    let world = lacking();
    for role in [
        NEW_LEADER,
        BackupRole::Helper,
        NEW_LEADER,
        BackupRole::Helper,
    ] {
        assert_eq!(chains_after(&world, role), 1);
        world.clock.advance(HANDOVER_PERIOD / 3);
    }
    assert_eq!(world.sender.status().broken_chains, 0);
    assert_eq!(chains_after(&world, NEW_LEADER), 2);
    assert_eq!(world.sender.status().broken_chains, 1);
}

#[test]
fn a_new_leader_waits_for_the_others_after_an_outage() {
    let world = lacking();
    assert_eq!(chains_after(&world, NEW_LEADER), 1);
    outage(&world, NEW_LEADER);
    let leader = BackupRole::Uploader { is_new: false };
    for _ in 0..3 {
        assert_eq!(chains_after(&world, leader), 1);
        world.clock.advance(HANDOVER_PERIOD / 3);
    }
    assert_eq!(chains_after(&world, leader), 2);
}

#[test]
fn a_follower_uploads_until_it_has_reached_the_storage() {
    let world = backed_up();
    put(&world, "b");
    outage(&world, BackupRole::Helper);
    assert_eq!(chains_after(&world, BackupRole::Idle), 1);
    assert!(is_restored_as_it_is(&world));
    put(&world, "c");
    assert_eq!(chains_after(&world, BackupRole::Idle), 1);
    assert!(
        !is_restored_as_it_is(&world),
        "only the leader uploads later writes"
    );
}

#[test]
fn a_late_helper_does_not_extend_an_abandoned_chain() {
    let world = backed_up();
    put(&world, "b");
    let then = state(&world.db(), world.now_ms());
    outage(&world, BackupRole::Helper);
    world
        .store
        .set_chain_marker(b"there\nchains/another")
        .unwrap();
    put(&world, "c");
    assert_eq!(chains_after(&world, BackupRole::Idle), 1);
    assert_eq!(
        world.at(&world.repository(None), world.now_ms()).unwrap().0,
        then
    );
    // The leader that started the other chain uploaded nothing, so the next leader does not wait.
    assert_eq!(chains_after(&world, NEW_LEADER), 2);
}

#[test]
fn the_log_is_there_before_the_base_that_follows_it() {
    let world = backed_up();
    put(&world, "b");
    let (at_ms, then) = (world.now_ms() - 500, state(&world.db(), world.now_ms()));
    put(&world, "c");
    world.sender.send_base(true).unwrap();
    // The store is lost here.
    assert_eq!(world.at(&world.repository(None), at_ms).unwrap().0, then);
}

#[test]
fn a_restore_point_before_the_first_base_of_a_new_chain_does_not_use_the_old_chain() {
    let world = backed_up();
    // The store forgets its chain after its whole log is uploaded, so the next chain starts without a gap.
    world.store.set_chain_marker(b"").unwrap();
    world.sender.send_log(true).unwrap();
    chains_after(&world, BackupRole::Idle);
    let (idle_ms, idle) = (world.now_ms() + 500, state(&world.db(), world.now_ms()));
    world.clock.advance(HANDOVER_PERIOD);
    assert_eq!(chains_after(&world, NEW_LEADER), 2);
    put(&world, "b");
    let at_ms = world.now_ms() - 500;
    put(&world, "c");
    send(&world);
    let error = world
        .at(&world.repository(None), at_ms)
        .unwrap_err()
        .to_string();
    assert!(error.contains("have a gap between"), "{error}");
    assert_eq!(world.at(&world.repository(None), idle_ms).unwrap().0, idle);
}
