//! Few files may depend on each other in a circle. Cycles that share a file count as one.

use std::collections::{BTreeMap, BTreeSet};

use crate::imports::{self, Graph};
use crate::tree::assert_no_problems;

/// Crates whose import cycles are limited in size.
const CYCLE_LIMITED_CRATES: &[&str] = &[
    "crates/store",
    "crates/kv",
    "crates/redis",
    "crates/shard",
    "crates/service",
    "crates/resp",
    "crates/server",
];
/// Maximum number of files in an import cycle.
const MAX_CYCLE_FILES: usize = 3;

/// The modules that `start` uses, directly or through others.
fn reachable<'a>(graph: &'a Graph, start: &'a str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut next = vec![start];
    while let Some(module) = next.pop() {
        let used = graph[module].uses.keys().map(String::as_str);
        next.extend(used.filter(|other| found.insert(*other)));
    }
    found
}

/// The cycles above the limit, each as a set of modules.
fn large_cycles(graph: &Graph) -> BTreeSet<BTreeSet<&str>> {
    let reached: BTreeMap<_, _> = graph
        .keys()
        .map(|module| (module.as_str(), reachable(graph, module)))
        .collect();
    let mut cycles = BTreeSet::new();
    for (module, others) in &reached {
        let mut cycle = others.clone();
        cycle.retain(|other| reached[other].contains(module));
        if cycle.len() > MAX_CYCLE_FILES {
            cycles.insert(cycle);
        }
    }
    cycles
}

#[test]
fn import_cycles_are_small() {
    let mut problems = Vec::new();
    for dir in CYCLE_LIMITED_CRATES {
        let graph = imports::of_crate(dir);
        for cycle in large_cycles(graph) {
            let count = cycle.len();
            problems.push(format!(
                "{dir}/src: {count} files form an import cycle (limit {MAX_CYCLE_FILES}):"
            ));
            for file in cycle.iter().map(|module| &graph[*module]) {
                for (other, line) in &file.uses {
                    if cycle.contains(other.as_str()) {
                        problems.push(format!(
                            "  {dir}/src/{}:{line}: uses {}",
                            file.name, graph[other].name
                        ));
                    }
                }
            }
        }
    }
    assert_no_problems(&problems);
}

fn cycle_sizes(graph: &Graph) -> Vec<usize> {
    large_cycles(graph).iter().map(BTreeSet::len).collect()
}

/// A crate in which each file uses the next, and the last uses the first.
fn ring(files: usize) -> Graph {
    let ways = [
        "use super::NEXT::T as U;",
        "#[cfg(test)]\nmod tests;\nuse crate::NEXT::*;",
        "m!(super::NEXT::T);",
        "type U = crate::T_NEXT;",
    ];
    let mut lib = Vec::new();
    let mut sources = Vec::new();
    for i in 0..files {
        let code = ways[i % ways.len()].replace("NEXT", &format!("m{}", (i + 1) % files));
        sources.push((format!("m{i}.rs"), format!("{code} pub struct T;")));
        lib.push(format!("mod m{i}; pub use m{i}::T as T_m{i};"));
    }
    sources.push(("lib.rs".to_owned(), lib.concat()));
    imports::of_sources(&sources)
}

#[test]
fn a_cycle_of_twelve_files_is_detected() {
    assert_eq!(cycle_sizes(&ring(12)), [12]);
}

#[test]
fn the_limit_is_exact() {
    assert!(cycle_sizes(&ring(MAX_CYCLE_FILES)).is_empty());
    assert_eq!(
        cycle_sizes(&ring(MAX_CYCLE_FILES + 1)),
        [MAX_CYCLE_FILES + 1]
    );
}

#[test]
fn a_parent_and_its_children_can_form_a_cycle() {
    let with_parent = |code: &str| {
        let parent = format!("mod a; mod b; mod c; {code}");
        let child = "pub struct T; impl super::Parent {}";
        let sources = [
            ("lib.rs", "mod p;"),
            ("p.rs", &parent),
            ("p/a.rs", child),
            ("p/b.rs", child),
            ("p/c.rs", child),
        ];
        cycle_sizes(&imports::of_sources(&sources))
    };
    assert_eq!(with_parent("struct Parent(a::T, b::T, c::T);"), [4]);
    assert!(with_parent("struct Parent; pub use {a::T as A, b::T as B, c::T as C};").is_empty());
}
