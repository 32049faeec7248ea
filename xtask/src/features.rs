//! Checks that `cargo test` can reuse what `cargo build` has compiled.
//!
//! A dev-dependency can enable another feature of a crate that the product uses. Cargo then compiles that crate again
//! for the tests, and every crate above it.

use std::collections::BTreeSet;

use crate::{Result, cargo_command, stdout};

pub(crate) fn check() -> Result {
    let build = packages("normal,build")?;
    let test = packages("normal,build,dev")?;
    let changed = changed_packages(&build, &test);
    if changed.is_empty() {
        return Ok(());
    }
    Err(format!(
        "a dev-dependency changes the features of these crates, so `cargo test` would compile them again; \
         `cargo tree -e features -i CRATE` shows which:\n{}",
        changed.join("\n")
    ))
}

/// The packages that the default members need through these kinds of edges, a line each, with their features.
fn packages(edges: &str) -> Result<String> {
    let mut tree = cargo_command("tree --prefix none --no-dedupe --edges");
    stdout(tree.args([edges, "--format", "{p} with {f}"]))
}

fn changed_packages<'a>(build: &'a str, test: &str) -> Vec<&'a str> {
    let test: BTreeSet<&str> = test.lines().collect();
    let build: BTreeSet<&str> = build.lines().collect();
    build
        .into_iter()
        .filter(|line| !test.contains(line))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_feature_is_a_change_and_a_new_package_is_not() {
        let build = "bytes v1 with std\ntokio v1 with rt\ntokio v1 with rt";
        let test = "bytes v1 with std\nproptest v1 with std\ntokio v1 with rt,test-util";
        assert_eq!(changed_packages(build, test), ["tokio v1 with rt"]);
    }
}
