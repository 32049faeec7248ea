//! Seeded runs: determinism, regression seeds, and a sample of other seeds.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use firn_sim::history::Counts;
use firn_sim::runtime::run_plan;
use firn_sim::swarm::{Fault, Plan, Report};

fn sound(plan: Plan) -> Report {
    let (seed, nodes) = (plan.seed, plan.nodes);
    let faults: Vec<String> = plan.faults.iter().map(|fault| fault.name()).collect();
    let report = run_plan(plan);
    assert!(
        report.violations.is_empty(),
        "seed {seed}, {nodes} nodes, faults {}: {:#?}\n\
         again: cargo xtask sim --seed {seed} --nodes {nodes}",
        faults.join(","),
        report.violations,
    );
    report
}

/// Runs seeds with only these faults and returns the number of faults injected.
fn only(faults: &[Fault], seeds: std::ops::Range<u64>) -> u64 {
    let mut happened = 0;
    for seed in seeds {
        let mut plan = Plan::new(seed, [3, 5][seed as usize % 2]);
        plan.faults = faults.iter().copied().collect::<BTreeSet<_>>();
        plan.load.leases_in_ten = 5 * u64::from(faults.contains(&Fault::Leases));
        happened += sound(plan).happened.values().sum::<u64>();
    }
    happened
}

#[test]
fn what_was_found_once_is_not_found_again() {
    let list = include_str!("../regressions.txt");
    let lines = list.lines().filter(|line| !line.starts_with('#'));
    for line in lines.filter(|line| !line.trim().is_empty()) {
        let mut words = line.split_whitespace();
        let mut number = || words.next().and_then(|word| word.parse::<u64>().ok());
        let (seed, nodes) = (number().expect("a seed"), number().expect("nodes"));
        sound(Plan::new(seed, nodes));
    }
}

/// Runs seeds, alternating between 3 and 5 nodes.
fn some(seeds: std::ops::Range<u64>) {
    let (mut counts, mut undecided) = (Counts::default(), 0);
    for seed in seeds {
        let report = sound(Plan::new(seed, [3, 5][seed as usize % 2]));
        counts += report.counts;
        undecided += report.undecided;
    }
    assert!(counts.writes.min(counts.hot_commands) > 500, "{counts:?}");
    assert!(counts.blocking_pops > 100, "{counts:?}");
    assert!(undecided <= 1, "{undecided} histories too hard to decide");
}

// Split into three tests so that they run in parallel.

#[test]
fn some_seeds_are_sound() {
    some(1000..1080);
}

#[test]
fn other_seeds_are_sound() {
    some(1080..1160);
}

#[test]
fn further_seeds_are_sound() {
    some(1160..1240);
}

#[test]
fn a_seed_decides_everything() {
    for seed in [5, 6, 7, 8] {
        let plan = || Plan::new(seed, 3);
        assert_eq!(run_plan(plan()), run_plan(plan()), "seed {seed}");
    }
    let trace = |seed| run_plan(Plan::new(seed, 3)).trace;
    assert_ne!(trace(5), trace(6));
}

/// Another process has different memory addresses and hash seeds.
#[test]
fn a_seed_decides_everything_in_another_process() {
    let trace = |seed: u64| {
        let binary = env!("CARGO_BIN_EXE_firn-sim");
        let mut command = Command::new(binary);
        let output = command
            .args(["--seed", &seed.to_string(), "--nodes", "5"])
            .output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        let trace = text
            .lines()
            .find_map(|line| line.trim().strip_prefix("trace: "));
        trace.expect("a trace").trim_end_matches(',').to_owned()
    };
    for seed in [5, 9] {
        let here = run_plan(Plan::new(seed, 5)).trace.to_string();
        assert_eq!(here, trace(seed));
    }
}

#[test]
fn s02_leader_powerloss_fast_restart() {
    assert!(only(&[Fault::LeaderBlink, Fault::SlowLog], 0..4) > 10);
}

#[test]
fn s03_cluster_powerloss() {
    assert!(only(&[Fault::Blackout], 0..4) > 2);
}

#[test]
fn s19_flapping() {
    for seed in 0..2 {
        let mut plan = Plan::new(seed, 5);
        plan.faults = [Fault::Flap].into();
        let report = sound(plan);
        assert!(report.terms < 40, "{} terms", report.terms);
    }
}

/// Enough concurrent clients that the leader delays entries to batch their writes, under random faults.
#[test]
fn crowds_of_clients_among_faults() {
    let mut writes = 0;
    for seed in 0..6 {
        let mut plan = Plan::new(seed, [3, 5][seed as usize % 2]);
        plan.load.clients = 10;
        plan.load.think_ms = 3;
        // Keep the calls per key few, or the histories become too hard to check.
        plan.load.epoch_ms = 200;
        plan.load.registers = 16;
        plan.length = Duration::from_secs(3);
        writes += sound(plan).counts.writes;
    }
    assert!(writes > 1500, "{writes} writes");
}

#[test]
fn s20_duplicate_reorder_delay() {
    assert!(
        only(
            &[Fault::Repeat, Fault::Delay, Fault::Loss, Fault::Kill],
            0..4
        ) > 10
    );
}

#[test]
fn s23_s24_s25_leases_and_leaders() {
    let faults = [
        Fault::Leases,
        Fault::ClockRate,
        Fault::Transfer,
        Fault::Partition,
        Fault::Pause,
    ];
    assert!(only(&faults, 0..6) > 10);
}
