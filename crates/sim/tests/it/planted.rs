//! Planted bugs, each of which must be found within a given number of seeds. Run with `cargo xtask sim --planted`.
#![allow(clippy::print_stdout, reason = "reports which seed found each bug")]

use std::collections::BTreeSet;

use firn_replica::planted::{Bug, plant};
use firn_sim::runtime::{run_plan, run_shard_plan};
use firn_sim::shards::swarm::ShardPlan;
use firn_sim::swarm::{Fault, Plan};

use crate::replication::validation::commits_after_a_forgotten_delete;
use crate::shards::scenarios::{scan_after_a_change_of_leader, set_that_moves_back};

/// The seeds below `max`, beginning with the one that last exposed a bug. A change of the product may shift the bug to
/// another seed, which only makes the search longer.
fn seeds(known: u64, max: u64) -> impl Iterator<Item = u64> {
    assert!(known < max);
    std::iter::once(known).chain((0..max).filter(move |seed| *seed != known))
}

fn print_found(bug: Bug, seed: u64, known: u64, violation: &str) {
    println!(
        "{bug:?}: seed {seed}: {:.150}",
        violation.replace('\n', " ")
    );
    if seed != known {
        println!("{bug:?}: for a quicker search, replace its known seed {known} with {seed}");
    }
}

/// Returns the first seed that exposes the bug, and its first violation.
fn find(bug: Bug, faults: &[Fault], mut seeds: impl Iterator<Item = u64>) -> Option<(u64, String)> {
    plant(Some(bug));
    let found = seeds.find_map(|seed| {
        let mut plan = Plan::new(seed, 3);
        if !faults.is_empty() {
            plan.faults = faults.iter().copied().collect::<BTreeSet<_>>();
            plan.load.leases_in_ten = 6 * u64::from(faults.contains(&Fault::Leases));
        }
        let violations = run_plan(plan).violations;
        Some((seed, violations.into_iter().next()?))
    });
    plant(None);
    found
}

#[test]
fn s42_planted_bugs_are_found() {
    use Fault::*;
    assert_found(&[
        (Bug::EarlyAck, &[], 16, 40),
        (Bug::LostVote, &[], 10, 150),
        (Bug::StaleLease, &[Leases, Partition, Pause], 2, 40),
        (Bug::LocalRead, &[Partition, Delay, OneWay], 21, 40),
        (Bug::WrongTruncate, &[], 7, 60),
        (Bug::DoubleApply, &[], 0, 40),
        (Bug::SkippedMembership, &[Members, Kill, PowerCut], 3, 60),
        (
            Bug::HalfInstall,
            &[DieAtIo, Members, Wipe, Snapshot],
            225,
            300,
        ),
        (Bug::TwiceForwarded, &[], 0, 40),
        (Bug::FlushAhead, &[SlowLog, PowerCut, Snapshot], 5, 100),
        (Bug::EagerPurge, &[], 0, 60),
        (Bug::UnloggedTruncate, &[], 7, 60),
        (Bug::WallClockExpiry, &[WallJump, Kill], 0, 40),
        (Bug::IgnoredLogLoss, &[ShortLog, Kill], 0, 20),
        (Bug::StuckDiskFull, &[FullDisks, Kill], 1, 20),
        (Bug::BlindUpgrade, &[Builds, Transfer], 0, 20),
    ]);
}

#[test]
fn s42_planted_progress_bugs_are_found() {
    use Fault::*;
    assert_found(&[
        (Bug::IgnoredSlowDisk, &[StoppedDisk], 0, 10),
        (Bug::IgnoredSlowDisk, &[SlowDisk], 17, 20),
        (Bug::HandoverWithoutComparing, &[SlowDisks], 5, 20),
        (Bug::NeverThaws, &[Freeze], 0, 10),
    ]);
}

#[test]
fn s42_planted_executor_bugs_are_found() {
    use Fault::*;
    assert_found(&[
        (Bug::DroppedCondition, &[Kill, Delay], 0, 60),
        (Bug::HalfTransaction, &[], 0, 20),
        (Bug::UnrestrictedCaller, &[], 0, 20),
        (Bug::EarlyReply, &[], 0, 20),
        (Bug::KeptWriteSet, &[], 0, 20),
        (Bug::DirtyRead, &[], 0, 40),
        (Bug::UnvalidatedError, &[Partition, Delay, OneWay], 0, 100),
        (Bug::SkippedDedup, &[Kill, Transfer, SlowLog], 19, 200),
    ]);
}

#[test]
fn s42_planted_validation_bugs_are_found() {
    assert_found(&[
        (Bug::RangeLeftOut, &[], 5, 40),
        (Bug::MissedRangeDelete, &[], 59, 100),
        (Bug::IgnoredExpiry, &[], 1, 40),
        (Bug::MissedProposal, &[], 0, 40),
        (Bug::DroppedTombstone, &[], 64, 100),
    ]);
}

/// Random clients rarely have a delete, a compaction and a restart within one transaction.
#[test]
fn s42_a_lost_horizon_is_found() {
    plant(Some(Bug::HorizonLostInRestart));
    let is_found = commits_after_a_forgotten_delete();
    plant(None);
    assert!(is_found);
}

#[test]
fn s42_planted_expiry_bugs_are_found() {
    for (bug, violation) in [
        (Bug::HiddenField, "came back"),
        (Bug::TtlFromHeldTime, "expires before"),
        (Bug::NoExpiryHold, "never ends"),
    ] {
        plant(Some(bug));
        let plans = (0..).map(|seed| Plan::new(seed, 3));
        let mut plans = plans.filter(|plan| plan.load.has_leases).take(40);
        let is_found = plans.any(|plan| run_plan(plan).violations.concat().contains(violation));
        plant(None);
        assert!(is_found, "not found: {bug:?}");
    }
}

/// Each row is a bug, the faults that expose it, its known seed, and the maximum number of seeds.
fn assert_found(rows: &[(Bug, &[Fault], u64, u64)]) {
    let mut missed = Vec::new();
    for &(bug, faults, known, max) in rows {
        match find(bug, faults, seeds(known, max)) {
            Some((seed, violation)) => print_found(bug, seed, known, &violation),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}

/// How a search changes the plans of its seeds.
#[derive(Clone, Copy)]
enum Search {
    Unchanged,
    /// Only these faults.
    Only(&'static [Fault]),
    /// Only these faults, in shards of three nodes.
    Replicated(&'static [Fault]),
    /// A scenario, for a bug whose window is too short for random clients.
    Scenario(fn(u64) -> Option<String>),
}

impl Search {
    /// Runs a seed, and returns its first violation.
    fn violation(self, seed: u64) -> Option<String> {
        let mut plan = ShardPlan::new(seed);
        match self {
            Self::Unchanged => {}
            Self::Only(faults) | Self::Replicated(faults) => {
                plan.store.faults = faults.iter().copied().collect();
            }
            Self::Scenario(run) => return run(seed),
        }
        if matches!(self, Self::Replicated(_)) {
            plan.store.nodes.fill(3);
        }
        run_shard_plan(plan).violations.into_iter().next()
    }
}

const MAX_SHARDED_SEEDS: u64 = 200;

#[test]
fn s42_planted_shard_bugs_are_found() {
    use Fault::*;
    use Search::*;
    let rows = [
        (Bug::FenceAfterConditions, Unchanged, 0),
        (Bug::FenceNotRebuilt, Replicated(&[Kill, Snapshot]), 11),
        (Bug::WriteIgnoresIntent, Unchanged, 0),
        (Bug::ConditionNotLocked, Unchanged, 6),
        (Bug::AbortWithoutRecord, Only(&[LateCall]), 6),
        (Bug::CommitAfterDeadline, Replicated(&[LongPause]), 18),
        (Bug::ForgetEarly, Only(&[LateCall]), 2),
        (Bug::PrepareTwice, Unchanged, 4),
        (Bug::ReaderIgnoresIntent, Only(&[LateCall]), 50),
        (Bug::OwnerCheckedEarly, Replicated(&[Partition, Delay]), 4),
        (Bug::ScanWithoutHold, Only(&[ShardDelay]), 24),
        (
            Bug::ScanWithoutConfirm,
            Scenario(scan_after_a_change_of_leader),
            0,
        ),
        (Bug::ScanAsksNow, Unchanged, 14),
        (Bug::ScanReturnsIncoming, Unchanged, 3),
        (Bug::WriteToFrozenPiece, Unchanged, 0),
        (Bug::CopyBeforeResolve, Only(&[ShardDelay]), 17),
        (Bug::AcceptBeforeRelease, Unchanged, 0),
        (Bug::ThawAfterRelease, Unchanged, 2),
        (Bug::DiscardOnTimeout, Unchanged, 11),
        (Bug::LateCopy, Only(&[LateCall]), 5),
        (Bug::VersionNotRaised, Unchanged, 0),
        (Bug::RowsByKeyRange, Unchanged, 47),
        (Bug::RowsBeforeHead, Only(&[LateCall]), 13),
        (Bug::RowsUnderOldId, Scenario(set_that_moves_back), 0),
        (Bug::RetryAtNewOwner, Unchanged, 4),
        (Bug::UnvalidatedShardReads, Unchanged, 14),
        (Bug::OvertakingWrite, Unchanged, 0),
        (Bug::RestoreIgnoresCauses, Unchanged, 0),
        (Bug::RangeIgnoresIntent, Unchanged, 4),
        (Bug::WatchReportsRelease, Unchanged, 0),
        (Bug::WatchSkipsAccept, Unchanged, 1),
    ];
    assert_eq!(rows.map(|row| row.0), Bug::SHARDED);
    let mut missed = Vec::new();
    for (bug, search, known) in rows {
        let violation = |seed| search.violation(seed);
        plant(Some(bug));
        let found = seeds(known, MAX_SHARDED_SEEDS).find_map(|seed| Some((seed, violation(seed)?)));
        plant(None);
        let Some((seed, text)) = found else {
            missed.push(bug);
            continue;
        };
        assert_eq!(violation(seed), None, "seed {seed} fails without {bug:?}");
        print_found(bug, seed, known, &text);
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}
