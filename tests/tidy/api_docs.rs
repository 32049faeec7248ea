//! Rules for the documentation of libraries.

use std::fs;

use crate::tree::{assert_no_problems, files, root, shown};

/// Libraries of which every public item is documented.
const DOCUMENTED: &[&str] = &[
    "crates/json",
    "crates/search",
    "crates/rdb",
    "crates/backup",
    "crates/import",
    "crates/io",
    "crates/engine",
    "crates/replica",
    "crates/peer",
    "crates/api",
    "crates/store",
    "crates/kv",
    "crates/redis",
    "crates/cluster",
    "crates/shard",
    "crates/service",
    "crates/resp",
    "crates/server",
    "crates/client",
    "crates/connect",
    "crates/sim",
    "crates/model",
];

#[test]
fn public_items_are_documented() {
    let undocumented = DOCUMENTED.iter().filter(|dir| {
        let lib = fs::read_to_string(root().join(dir).join("src/lib.rs")).unwrap();
        !lib.contains("#![deny(missing_docs)]")
    });
    let problems: Vec<String> = undocumented
        .map(|dir| format!("{dir}/src/lib.rs: lacks #![deny(missing_docs)]"))
        .collect();
    assert_no_problems(&problems);
}

/// The public methods of `owner` that rustdoc shows, each with whether it has an example that runs and calls it.
fn methods_with_examples<'a>(text: &'a str, owner: &str) -> Vec<(&'a str, bool)> {
    let mut methods = Vec::new();
    for block in text.split(&format!("\nimpl {owner} {{\n")).skip(1) {
        let mut docs = String::new();
        for line in block.lines().take_while(|line| *line != "}").map(str::trim) {
            if line.starts_with("///") || line.starts_with("#[") {
                docs.push_str(line);
                docs.push('\n');
                continue;
            }
            let head = line.split(['(', '<']).next().unwrap_or_default();
            // The blocking client declares most of its methods as rows of a macro.
            let is_row = !docs.is_empty() && line.contains(") -> ") && line.ends_with(';');
            let is_public = head.starts_with("pub ") && head.contains(" fn ");
            if (is_public || is_row) && !docs.contains("#[doc(hidden)]") {
                let name = head.rsplit(' ').next().unwrap_or_default();
                let mut examples = docs.split("```").skip(1).step_by(2);
                // A word after the fence, such as `no_run`, keeps an example from running with the others.
                let calls =
                    |code: &str| code.starts_with('\n') && code.contains(&format!("{name}("));
                methods.push((name, examples.any(calls)));
            }
            docs.clear();
        }
    }
    methods
}

#[test]
fn methods_of_the_database_and_the_clients_have_examples() {
    let mut problems = Vec::new();
    for (dir, owner) in [("crates/engine/src", "Db"), ("crates/client/src", "Client")] {
        let mut found = 0;
        for path in files(&root().join(dir), ".rs") {
            let text = fs::read_to_string(&path).unwrap();
            for (name, has_example) in methods_with_examples(&text, owner) {
                found += 1;
                if !has_example {
                    problems.push(format!(
                        "{}: {owner}::{name} has no example that runs",
                        shown(&path)
                    ));
                }
            }
        }
        assert!(found > 0, "{dir}: no methods of {owner}");
    }
    assert_no_problems(&problems);
}

#[test]
fn a_missing_example_is_detected() {
    let text = "\nimpl A {\n/// ```\n/// a.one()\n/// ```\npub fn one() {}\n\
        /// ```no_run\n/// a.two()\n/// ```\npub async fn two<T>() {}\n\
        /// A row.\nthree() -> u8;\n#[doc(hidden)]\npub fn four() {}\npub(crate) fn five() {}\n}";
    let expected = [("one", true), ("two", false), ("three", false)];
    assert_eq!(methods_with_examples(text, "A"), expected);
}
