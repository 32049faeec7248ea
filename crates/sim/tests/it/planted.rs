//! Planted bugs, each of which must be found within a given number of seeds. Run with `cargo xtask sim --planted`.

use std::collections::BTreeSet;

use firn_replica::planted::{Bug, plant};
use firn_sim::runtime::run_plan;
use firn_sim::swarm::{Fault, Plan};

/// Returns the number of seeds needed to expose the bug and the first violation, or `None` if `max` seeds do not.
fn seeds_until(bug: Bug, faults: &[Fault], max: u64) -> Option<(u64, String)> {
    plant(Some(bug));
    let found = (0..max).find_map(|seed| {
        let mut plan = Plan::new(seed, 3);
        if !faults.is_empty() {
            plan.faults = faults.iter().copied().collect::<BTreeSet<_>>();
            plan.load.leases_in_ten = 6 * u64::from(faults.contains(&Fault::Leases));
        }
        let violations = run_plan(plan).violations;
        let first = violations.into_iter().next()?;
        Some((seed + 1, first.chars().take(150).collect()))
    });
    plant(None);
    found
}

#[test]
fn s42_planted_bugs_are_found() {
    use Fault::*;
    assert_found(&[
        (Bug::EarlyAck, &[], 40),
        (Bug::LostVote, &[], 150),
        (Bug::StaleLease, &[Leases, Partition, Pause], 40),
        (Bug::LocalRead, &[Partition, Delay, OneWay], 40),
        (Bug::WrongTruncate, &[], 60),
        (Bug::DoubleApply, &[], 40),
        (Bug::SkippedMembership, &[Members, Kill, PowerCut], 60),
        (Bug::LeaderRestore, &[LeaderBlink, SlowLog, Kill], 60),
        (Bug::HalfInstall, &[DieAtIo, Members, Wipe, Snapshot], 300),
        (Bug::TwiceForwarded, &[], 40),
        (Bug::FlushAhead, &[SlowLog, PowerCut, Snapshot], 100),
        (Bug::EagerPurge, &[], 60),
        (Bug::UnloggedTruncate, &[], 60),
        (Bug::WallClockExpiry, &[WallJump, Kill], 40),
        (Bug::IgnoredLogLoss, &[ShortLog, Kill], 20),
        (Bug::StuckDiskFull, &[FullDisks, Kill], 20),
        (Bug::BlindUpgrade, &[Builds, Transfer], 20),
    ]);
}

#[test]
fn s42_planted_executor_bugs_are_found() {
    use Fault::*;
    assert_found(&[
        (Bug::DroppedCondition, &[Kill, Delay], 60),
        (Bug::HalfTransaction, &[], 20),
        (Bug::UnrestrictedCaller, &[], 20),
        (Bug::EarlyReply, &[], 20),
        (Bug::KeptWriteSet, &[], 20),
        (Bug::DirtyRead, &[], 40),
        (Bug::UnvalidatedError, &[Partition, Delay, OneWay], 100),
        (Bug::SkippedDedup, &[Kill, Transfer, SlowLog], 200),
    ]);
}

/// Each row is a bug, the faults that expose it, and the maximum number of seeds.
fn assert_found(rows: &[(Bug, &[Fault], u64)]) {
    let mut missed = Vec::new();
    for &(bug, faults, max) in rows {
        match seeds_until(bug, faults, max) {
            Some((seeds, violation)) => println!("{bug:?}: after {seeds} seeds: {violation}"),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}
