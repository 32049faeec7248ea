//! A module uses only the modules that precede it in the "Module order" of its crate.

use std::collections::BTreeSet;
use std::fs;

use crate::imports::{self, Graph};
use crate::tree::{assert_no_problems, root};

/// Crates whose `lib.rs` has a "Module order" comment. A module may use only the modules listed before it.
const ORDERED: &[&str] = &[
    "crates/json",
    "crates/search",
    "crates/rdb",
    "crates/backup",
    "crates/import",
    "crates/io",
    "crates/engine",
    "crates/replica",
    "crates/peer",
    "crates/store",
    "crates/cluster",
    "crates/shard",
    "crates/service",
    "crates/server",
    "crates/sim",
    "crates/model",
];

/// Folders whose modules need not be adjacent in the module order, because their policy and state come before the code
/// that uses them.
const SCATTERED_FOLDERS: &[&str] = &[
    "crates/engine/src/compaction",
    "crates/engine/src/state_machine",
];

/// The documented order of a crate's modules, bottom first: `error`, `compaction::pick`...
struct Order(Vec<String>);

impl Order {
    fn read(lib: &str) -> Option<Self> {
        let comment = |line| str::strip_prefix(line, "//!").or(str::strip_prefix(line, "//"));
        let docs: Vec<&str> = lib
            .lines()
            .map(|line| comment(line).unwrap_or_default())
            .collect();
        let docs = docs.join("\n");
        let list = docs.split("Module order").nth(1)?.split("\n\n").next()?;
        Some(Self(
            list.split('`')
                .skip(1)
                .step_by(2)
                .map(str::to_owned)
                .collect(),
        ))
    }

    /// The position of the longest listed prefix of `path`. A module of which only submodules are listed has the
    /// position of its last submodule.
    fn rank(&self, path: &str) -> Option<usize> {
        let mut head = path;
        loop {
            if let Some(at) = self.0.iter().position(|listed| listed == head) {
                return Some(at);
            }
            match head.rsplit_once("::") {
                Some((shorter, _)) => head = shorter,
                None => break,
            }
        }
        let parts = format!("{head}::");
        self.0.iter().rposition(|listed| listed.starts_with(&parts))
    }

    /// The position of a module. If its folder is listed by submodule, the module itself must be listed.
    fn position(&self, module: &str) -> Option<usize> {
        let parts = format!("{module}::");
        let is_listed = |listed: &String| {
            let below = module.strip_prefix(listed.as_str());
            below.is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
                || listed.starts_with(&parts)
        };
        self.0.iter().any(is_listed).then(|| self.rank(module))?
    }

    /// Folders whose modules are not adjacent in the order, except those that `is_exempt` allows.
    fn scattered(&self, is_exempt: impl Fn(&str) -> bool) -> Vec<&str> {
        let folders = self.0.iter().filter_map(|path| path.split("::").next());
        let mut folders: Vec<&str> = folders.filter(|folder| !is_exempt(folder)).collect();
        folders.dedup();
        let mut seen = BTreeSet::new();
        folders.retain(|folder| !seen.insert(*folder));
        folders
    }
}

/// The files that `order` lacks, and those that use or re-export a later module. `lib.rs` comes last.
fn violations(order: &Order, graph: &Graph) -> Vec<String> {
    let mut problems = Vec::new();
    for (module, file) in graph.iter().filter(|(module, _)| !module.is_empty()) {
        let name = &file.name;
        let Some(position) = order.position(module) else {
            problems.push(format!(
                "{name}: {module} is not in the module order of lib.rs"
            ));
            continue;
        };
        for (other, line) in file.uses.iter().chain(&file.reexports) {
            if order.rank(other).is_none_or(|rank| rank > position) {
                problems.push(format!(
                    "{name}:{line}: {module} may not use {}",
                    graph[other].name
                ));
            }
        }
    }
    problems
}

#[test]
fn modules_follow_the_module_order() {
    let mut problems = Vec::new();
    for dir in ORDERED {
        let src = root().join(dir).join("src");
        let lib = fs::read_to_string(src.join("lib.rs")).unwrap();
        let Some(order) = Order::read(&lib) else {
            problems.push(format!("{dir}/src/lib.rs: documents no \"Module order\""));
            continue;
        };
        let found = violations(&order, imports::of_crate(dir));
        problems.extend(found.iter().map(|problem| format!("{dir}/src/{problem}")));
        let gone = order.0.iter().filter(|listed| {
            let file = src.join(listed.replace("::", "/"));
            !file.is_dir() && !file.with_extension("rs").exists()
        });
        problems.extend(gone.map(|listed| format!("{dir}/src/lib.rs: there is no {listed}")));
        let is_exempt =
            |folder: &str| SCATTERED_FOLDERS.contains(&format!("{dir}/src/{folder}").as_str());
        let scattered = order.scattered(is_exempt).into_iter();
        problems.extend(scattered.map(|folder| {
            format!(
                "{dir}/src/lib.rs: the modules of {folder} must be adjacent in the module order"
            )
        }));
    }
    assert_no_problems(&problems);
}

#[test]
fn the_order_is_read_from_a_comment() {
    let docs = "//! Module order (why): `a`, `c::x`,\n//! `b`, `c::y`.\n//!\n//! `d`";
    let order = Order::read(docs).unwrap();
    assert_eq!(order.0, ["a", "c::x", "b", "c::y"]);
    let comment = "//! `z`\n\n// Module order: `a`,\n// `b`.\n\nmod a;\n// `c`";
    assert_eq!(Order::read(comment).unwrap().0, ["a", "b"]);
    let ranks = ["a::T", "c::x::T", "c", "c::z", "d", "T"].map(|path| order.rank(path));
    assert_eq!(ranks, [Some(0), Some(1), Some(3), Some(3), None, None]);
    let positions = ["a::b", "c::x::y", "c", "c::z", "ab"].map(|module| order.position(module));
    assert_eq!(positions, [Some(0), Some(1), Some(3), None, None]);
    assert_eq!(order.scattered(|_| false), ["c"]);
    assert!(order.scattered(|folder| folder == "c").is_empty());
}

#[test]
fn a_use_of_a_later_module_is_detected() {
    let lib = "//! Module order: `a`, `b`.\nmod a; mod b; mod c; struct Top;";
    let graph = imports::of_sources(&[
        ("lib.rs", lib),
        (
            "a.rs",
            "pub struct A(crate::Top);\n#[cfg(test)]\nmod tests;\npub use super::b::B;",
        ),
        ("b.rs", "pub struct B(super::a::A);"),
        ("c.rs", ""),
    ]);
    let expected = [
        "a.rs:1: a may not use lib.rs",
        "a.rs:4: a may not use b.rs",
        "c.rs: c is not in the module order of lib.rs",
    ];
    assert_eq!(violations(&Order::read(lib).unwrap(), &graph), expected);
}
