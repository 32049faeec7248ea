//! Log uploads during leader changes, and the boundary between two chains.

use std::sync::atomic::Ordering;

use firn_backup::catalog;
use firn_backup::duty::{Duty, HANDOVER};
use firn_backup::sender::Store as _;

use crate::upkeep::{put, send};
use crate::world::{World, state};

const NEW_LEADER: Duty = Duty::Sends { is_new: true };

fn backed_up() -> World {
    let world = World::new(1, None);
    put(&world, "a");
    send(&world);
    world
}

/// A node whose own log starts long after the end of the uploaded log.
fn lacking() -> World {
    let world = backed_up();
    *world.store.duty.lock() = Duty::Rests;
    world.sender.send_log(true).unwrap();
    for at in 0..3_000 {
        put(&world, &format!("key{at}"));
    }
    world.db().flush().unwrap();
    world
}

/// Uploads the log with this duty. Returns the resulting number of chains.
fn chains_after(world: &World, duty: Duty) -> usize {
    *world.store.duty.lock() = duty;
    world.sender.send_log(true).unwrap();
    catalog::chains(&world.vault(None)).unwrap().len()
}

/// Makes the destination unreachable for longer than the handover period.
fn outage(world: &World, duty: Duty) {
    *world.store.duty.lock() = duty;
    world.place.failures.store(100, Ordering::Relaxed);
    assert!(world.sender.send_log(true).is_err());
    world.clock.advance(4 * HANDOVER);
    world.place.failures.store(0, Ordering::Relaxed);
}

fn is_restored_as_it_is(world: &World) -> bool {
    let (found, _) = world.at(&world.vault(None), world.now_ms()).unwrap();
    found == state(&world.db(), world.now_ms())
}

#[test]
fn one_election_after_another_does_not_stop_backups() {
    let world = lacking();
    for duty in [NEW_LEADER, Duty::Helps, NEW_LEADER, Duty::Helps] {
        assert_eq!(chains_after(&world, duty), 1);
        world.clock.advance(HANDOVER / 3);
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
    let leader = Duty::Sends { is_new: false };
    for _ in 0..3 {
        assert_eq!(chains_after(&world, leader), 1);
        world.clock.advance(HANDOVER / 3);
    }
    assert_eq!(chains_after(&world, leader), 2);
}

#[test]
fn a_follower_helps_until_it_has_reached_the_place() {
    let world = backed_up();
    put(&world, "b");
    outage(&world, Duty::Helps);
    assert_eq!(chains_after(&world, Duty::Rests), 1);
    assert!(is_restored_as_it_is(&world));
    put(&world, "c");
    assert_eq!(chains_after(&world, Duty::Rests), 1);
    assert!(
        !is_restored_as_it_is(&world),
        "only the leader uploads later writes"
    );
}

#[test]
fn a_late_helper_leaves_a_chain_that_was_given_up() {
    let world = backed_up();
    put(&world, "b");
    let then = state(&world.db(), world.now_ms());
    outage(&world, Duty::Helps);
    world.store.set_note(b"there\nchains/another").unwrap();
    put(&world, "c");
    assert_eq!(chains_after(&world, Duty::Rests), 1);
    assert_eq!(
        world.at(&world.vault(None), world.now_ms()).unwrap().0,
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
    assert_eq!(world.at(&world.vault(None), at_ms).unwrap().0, then);
}

#[test]
fn a_moment_before_the_first_base_of_a_new_chain_is_not_taken_from_the_old_one() {
    let world = backed_up();
    // The store forgets its chain after its whole log is uploaded, so the next chain starts without a gap.
    world.store.set_note(b"").unwrap();
    world.sender.send_log(true).unwrap();
    chains_after(&world, Duty::Rests);
    let (idle_ms, idle) = (world.now_ms() + 500, state(&world.db(), world.now_ms()));
    world.clock.advance(HANDOVER);
    assert_eq!(chains_after(&world, NEW_LEADER), 2);
    put(&world, "b");
    let at_ms = world.now_ms() - 500;
    put(&world, "c");
    send(&world);
    let error = world.at(&world.vault(None), at_ms).unwrap_err().to_string();
    assert!(error.contains("have a gap between"), "{error}");
    assert_eq!(world.at(&world.vault(None), idle_ms).unwrap().0, idle);
}
