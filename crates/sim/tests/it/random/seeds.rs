//! Seeded runs: determinism, regression seeds, and a sample of other seeds.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use firn_sim::history::Counts;
use firn_sim::runtime::run_plan;
use firn_sim::shards::swarm::ShardPlan;
use firn_sim::swarm::{Fault, Plan, Report};
use firn_testkit::size::sized;

fn run_checked(plan: Plan) -> Report {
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
fn run_with_faults(faults: &[Fault], seeds: std::ops::Range<u64>) -> u64 {
    let mut happened = 0;
    for seed in seeds {
        let mut plan = Plan::new(seed, [3, 5][seed as usize % 2]);
        plan.faults = faults.iter().copied().collect::<BTreeSet<_>>();
        plan.load.leases_in_ten = 5 * u64::from(faults.contains(&Fault::Leases));
        happened += run_checked(plan).happened.values().sum::<u64>();
    }
    happened
}

/// CI takes `FIRN_SIM_SEED` from the commit's hash, so that each commit tries other histories.
fn seed_of_commit() -> u64 {
    std::env::var("FIRN_SIM_SEED").map_or(0, |text| text.parse().expect("a seed"))
}

/// Runs the lines of `regressions.txt` whose second word is `nodes`. The short form runs one, which the commit chooses.
fn run_regression_seeds(nodes: &str) {
    let list = include_str!("../../regressions.txt");
    let lines = list.lines().filter(|line| !line.starts_with('#'));
    let mut seeds = Vec::new();
    for line in lines.filter(|line| !line.trim().is_empty()) {
        let words: Vec<&str> = line.split_whitespace().collect();
        assert!(
            ["3", "5", "shards"].contains(&words[1]),
            "no test runs {line}"
        );
        if words[1] == nodes {
            seeds.push(words[0].parse().expect("a seed"));
        }
    }
    let chosen = seeds[seed_of_commit() as usize % seeds.len()];
    for seed in sized(vec![chosen], seeds) {
        match nodes {
            "shards" => crate::shards::scenarios::run_checked(ShardPlan::new(seed)),
            nodes => run_checked(Plan::new(seed, nodes.parse().expect("nodes"))),
        };
    }
}

#[test]
fn regression_seeds_of_three_nodes_pass() {
    run_regression_seeds("3");
}

#[test]
fn regression_seeds_of_five_nodes_pass() {
    run_regression_seeds("5");
}

#[test]
fn regression_seeds_of_shards_pass() {
    run_regression_seeds("shards");
}

#[test]
fn the_seeds_of_this_commit_pass() {
    let first = seed_of_commit();
    run_checked(Plan::new(first, 3));
    run_checked(Plan::new(first + 1, 5));
    crate::shards::scenarios::run_checked(ShardPlan::new(first));
    crate::shards::scenarios::run_checked(ShardPlan::new(first + 1));
}

mod long {
    use super::*;

    /// Runs seeds, alternating between 3 and 5 nodes.
    fn run_seeds(seeds: std::ops::Range<u64>) {
        let (mut counts, mut undecided) = (Counts::default(), 0);
        for seed in seeds {
            let report = run_checked(Plan::new(seed, [3, 5][seed as usize % 2]));
            counts += report.counts;
            undecided += report.undecided;
        }
        assert!(counts.writes.min(counts.hot_commands) > 500, "{counts:?}");
        assert!(counts.blocking_pops > 100, "{counts:?}");
        assert!(
            counts.scanning_scripts.min(counts.read_sets) > 100,
            "{counts:?}"
        );
        assert!(undecided <= 1, "{undecided} histories too hard to decide");
    }

    // Split into three tests so that they run in parallel.

    #[test]
    #[ignore = "many seeds: cargo xtask sim --long"]
    fn seeds_1000_to_1080_pass() {
        run_seeds(1000..1080);
    }

    #[test]
    #[ignore = "many seeds: cargo xtask sim --long"]
    fn seeds_1080_to_1160_pass() {
        run_seeds(1080..1160);
    }

    #[test]
    #[ignore = "many seeds: cargo xtask sim --long"]
    fn seeds_1160_to_1240_pass() {
        run_seeds(1160..1240);
    }

    #[test]
    #[ignore = "many seeds: cargo xtask sim --long"]
    fn more_seeds_are_deterministic() {
        check_determinism(5..9);
    }

    #[test]
    #[ignore = "many seeds: cargo xtask sim --long"]
    fn many_clients_with_more_seeds() {
        run_many_clients(6);
    }
}

/// Runs each seed twice, and requires different seeds to differ.
fn check_determinism(seeds: std::ops::Range<u64>) {
    let run = |seed| {
        let mut plan = Plan::new(seed, 3);
        plan.length = sized(Duration::from_secs(2), plan.length);
        run_plan(plan)
    };
    let mut traces = BTreeSet::new();
    for seed in seeds {
        let report = run(seed);
        assert_eq!(report, run(seed), "seed {seed}");
        assert!(traces.insert(report.trace), "seed {seed}");
    }
}

#[test]
fn a_seed_is_deterministic() {
    check_determinism(5..7);
}

/// Runs `firn-sim` and returns its stdout. Kills it and fails the test if it does not finish in time.
#[allow(clippy::disallowed_methods, reason = "waits for a real process")]
fn run_simulator(args: &[&str]) -> String {
    const TIMEOUT: Duration = Duration::from_secs(120);
    let mut command = Command::new(env!("CARGO_BIN_EXE_firn-sim"));
    let mut child = command.args(args).stdout(Stdio::piped()).spawn().unwrap();
    let stdout = child.stdout.take().unwrap();
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(std::io::read_to_string(stdout)));
    let text = receiver.recv_timeout(TIMEOUT);
    // The process has either closed its output or timed out.
    let _ = child.kill();
    child.wait().unwrap();
    text.expect("firn-sim did not finish in time").unwrap()
}

/// Another process has different memory addresses and hash seeds.
#[test]
fn a_seed_is_deterministic_across_processes() {
    let trace = |seed: u64| {
        let text = run_simulator(&["--seed", &seed.to_string(), "--nodes", "5"]);
        let trace = text
            .lines()
            .find_map(|line| line.trim().strip_prefix("trace: "));
        trace.expect("a trace").trim_end_matches(',').to_owned()
    };
    for seed in sized(vec![5], vec![5, 9]) {
        let in_process = run_plan(Plan::new(seed, 5)).trace.to_string();
        assert_eq!(in_process, trace(seed));
    }
}

#[test]
fn s02_leader_powerloss_fast_restart() {
    assert!(run_with_faults(&[Fault::LeaderBlink, Fault::SlowLog], 0..sized(2, 4)) > sized(5, 10));
}

#[test]
fn s03_cluster_powerloss() {
    assert!(run_with_faults(&[Fault::Blackout], 0..sized(2, 4)) > sized(1, 2));
}

#[test]
fn s19_flapping() {
    for seed in 0..sized(1, 2) {
        let mut plan = Plan::new(seed, 5);
        plan.faults = [Fault::Flap].into();
        let report = run_checked(plan);
        assert!(report.terms < 40, "{} terms", report.terms);
    }
}

/// Enough concurrent clients that the leader delays entries to batch their writes, under random faults.
fn run_many_clients(seeds: u64) {
    let mut writes = 0;
    for seed in 0..seeds {
        let mut plan = Plan::new(seed, [3, 5][seed as usize % 2]);
        plan.load.clients = 10;
        plan.load.think_ms = 3;
        // Keep the calls per key few, or the histories become too hard to check.
        plan.load.epoch_ms = 200;
        plan.load.registers = 16;
        plan.length = Duration::from_secs(3);
        writes += run_checked(plan).counts.writes;
    }
    assert!(writes > 250 * seeds, "{writes} writes");
}

#[test]
fn many_clients_under_faults() {
    run_many_clients(1);
}

#[test]
fn s20_duplicate_reorder_delay() {
    assert!(
        run_with_faults(
            &[Fault::Repeat, Fault::Delay, Fault::Loss, Fault::Kill],
            0..sized(2, 4)
        ) > sized(5, 10)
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
    assert!(run_with_faults(&faults, 0..sized(2, 6)) > sized(3, 10));
}
