//! Seeded runs of Redis pipelines.

use firn_sim::history::Counts;
use firn_sim::pipelines::swarm::PipelinePlan;
use firn_sim::runtime::run_pipeline_plan;
use firn_sim::swarm::Report;
use firn_testkit::size::sized;

fn run_checked(plan: PipelinePlan) -> Report {
    let seed = plan.store.seed;
    let layout = match plan.store.nodes[..] {
        [nodes] => format!("--nodes {nodes}"),
        _ => "--shards".into(),
    };
    let report = run_pipeline_plan(plan);
    assert!(
        report.violations.is_empty() && report.undecided == 0,
        "{report:#?}\nagain: cargo xtask sim --pipelines --seed {seed} {layout}"
    );
    report
}

/// Also checks that the runs reach every kind of outcome.
fn run_all(plans: impl Iterator<Item = PipelinePlan>) {
    let mut counts = Counts::default();
    let mut events = [
        ("brief outages", 0),
        ("departures before the start", 0),
        ("departures after the start", 0),
    ];
    for report in plans.map(run_checked) {
        counts += report.counts;
        for (name, count) in &mut events {
            *count += report.events.get(name).unwrap_or(&0);
        }
    }
    let reached = [counts.writes, counts.reads, counts.refused, counts.unknown];
    assert!(!reached.contains(&0), "{reached:?}");
    assert!(events.iter().all(|(_, count)| *count > 0), "{events:?}");
}

#[test]
fn a_seed_repeats_exactly() {
    let plan = PipelinePlan::sharded(0);
    assert_eq!(run_checked(plan.clone()), run_checked(plan));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn the_replies_of_a_cluster_are_true() {
    run_all((0..sized(4, 12)).map(|seed| PipelinePlan::new(seed, [3, 5][seed as usize % 2])));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn the_replies_of_shards_are_true() {
    run_all((0..sized(4, 12)).map(PipelinePlan::sharded));
}

/// In this seed, a second wall clock is to jump while a restarted leader reads the clocks.
#[test]
#[ignore = "slow: cargo xtask test"]
fn a_leader_never_reads_two_wrong_clocks() {
    run_checked(PipelinePlan::sharded(20_270_104_434));
}

/// In this seed, a node still counts its disk as slow when the faults have ended.
#[test]
#[ignore = "slow: cargo xtask test"]
fn clients_disconnect_only_after_a_slow_disk_has_recovered() {
    run_checked(PipelinePlan::new(20_270_105_007, 5));
}

/// In this seed, a link begins to flap just before the faults end.
#[test]
#[ignore = "slow: cargo xtask test"]
fn clients_disconnect_only_after_links_have_stopped_flapping() {
    run_checked(PipelinePlan::new(160_185, 5));
}
