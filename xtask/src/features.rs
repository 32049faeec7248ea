//! Checks the features that cargo resolves:
//!
//! * The tests of the whole workspace reuse the build of `cargo run`. If a test or a tool enabled one more feature of
//!   a crate, cargo would compile that crate again, and every crate above it.
//! * tokio's `test-util` does not reach the binary of `-p firn`, which is the one for real use.

use std::collections::BTreeSet;

use crate::{Result, cargo_command, stdout};

pub(crate) fn check() -> Result {
    if can_pause_time(&packages("--edges normal,build --package firn")?) {
        return Err("`firn` enables tokio's `test-util`; move it to [dev-dependencies]".into());
    }
    let product = packages("--edges normal,build")?;
    let tests = packages("--edges normal,build,dev")?;
    let workspace = packages("--edges normal,build,dev --workspace")?;
    let mut changed = changed_packages(&product, &tests);
    changed.extend(changed_packages(&tests, &workspace));
    if changed.is_empty() {
        return Ok(());
    }
    Err(format!(
        "these crates have more features in the tests than in `cargo run`, so cargo would compile them twice; find \
         the features with `cargo tree --workspace -e features -i CRATE`, and enable them in \
         tests/features/Cargo.toml:\n{}",
        changed.join("\n")
    ))
}

/// The packages that `cargo tree` lists with these arguments, a line each, with their features.
fn packages(args: &str) -> Result<String> {
    let mut tree = cargo_command(&format!("tree --prefix none {args}"));
    let text = stdout(tree.args(["--format", "{p} with {f}"]))?;
    Ok(text.replace(" (*)", ""))
}

fn can_pause_time(packages: &str) -> bool {
    let mut lines = packages.lines();
    lines.any(|line| line.starts_with("tokio ") && line.contains("test-util"))
}

fn changed_packages<'a>(default: &'a str, workspace: &str) -> Vec<&'a str> {
    let workspace: BTreeSet<&str> = workspace.lines().collect();
    let default: BTreeSet<&str> = default.lines().collect();
    default
        .into_iter()
        .filter(|line| !workspace.contains(line))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE: &str = "bytes v1 with std\ntokio v1 with rt\ntokio v1 with rt";
    const AFTER: &str = "bytes v1 with std\nproptest v1 with std\ntokio v1 with rt,test-util";

    #[test]
    fn a_new_feature_is_a_change_and_a_new_package_is_not() {
        assert_eq!(changed_packages(BEFORE, AFTER), ["tokio v1 with rt"]);
    }

    #[test]
    fn the_test_feature_of_tokio_is_found() {
        assert!(!can_pause_time(BEFORE));
        assert!(can_pause_time(AFTER));
    }
}
