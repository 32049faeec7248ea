//! Drills and disasters at random.

use firn_sim::drills::{Counts, run};

fn run_seeds(seeds: u64) {
    let mut counts = Counts::new();
    let failures = Vec::from_iter((0..seeds).filter_map(|seed| run(seed, &mut counts).err()));
    assert!(
        failures.is_empty(),
        "{} seeds fail: {:#?}",
        failures.len(),
        &failures[..failures.len().min(5)]
    );
    let commands = "clone,restore,recover,refused recovery,remove,revive,repair,resume,rejoin";
    let states = "copy,replaced,removed,original_serves,second_cluster,behind,suspended";
    for name in commands.split(',').chain(states.split(',')) {
        assert!(counts.contains_key(name), "no {name} in {counts:?}");
    }
}

#[test]
fn only_a_replacement_stops_a_store() {
    run_seeds(200);
}

mod long {
    #[test]
    #[ignore = "many seeds: cargo xtask sim --long"]
    fn a_thousand_seeds_of_drills() {
        super::run_seeds(1_000);
    }
}
