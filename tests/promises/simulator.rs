//! A few seeds of the simulator, which runs whole clusters under faults in simulated time. CI runs many more.

use firn_sim::runtime::{run_plan, run_shard_plan};
use firn_sim::shards::swarm::ShardPlan;
use firn_sim::swarm::{Plan, Report};

const NODES: u64 = 3;

/// `flags` repeat the run.
#[track_caller]
fn check(report: &Report, flags: &str) {
    let violations = &report.violations;
    assert!(
        violations.is_empty(),
        "{violations:#?}\nagain: cargo xtask sim {flags}"
    );
    let faults: u64 = report.happened.values().sum();
    assert!(
        faults > 0 && report.counts.writes > 0,
        "nothing happened in {flags}"
    );
}

#[test]
fn a_cluster_stays_linearizable_under_faults() {
    for seed in 0..3 {
        let report = run_plan(Plan::new(seed, NODES));
        check(&report, &format!("--seed {seed} --nodes {NODES}"));
    }
}

#[test]
fn shards_stay_consistent_under_faults() {
    check(&run_shard_plan(ShardPlan::new(0)), "--seed 0 --shards");
}
