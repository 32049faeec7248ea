//! `cargo xtask compat`: checks this build against earlier releases.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::{Result, cargo_command, file_error, root, run, stdout, target, tools};

/// The commits of the releases. `tests/it/upgrade/releases.rs` names the same six.
const FIRST_RELEASE: &str = "f80d08f";
const SECOND_RELEASE: &str = "85ffdcf";
const THIRD_RELEASE: &str = "ca96fc6";
const FOURTH_RELEASE: &str = "9cb12102";
const FIFTH_RELEASE: &str = "4d1be250";
const PREVIOUS_RELEASE: &str = "6a604d8a";

/// The crates whose public API must stay compatible.
const PUBLIC_CRATES: [&str; 4] = ["firn-engine", "firn-client", "firn-io", "firn-api"];

pub(crate) fn check(args: &[&str]) -> Result {
    let mut previous = None;
    let mut fifth = None;
    let mut fourth = None;
    let mut third = None;
    let mut second = None;
    let mut first = None;
    let mut only = None;
    for pair in args.chunks(2) {
        match *pair {
            ["--old", file] => previous = Some(file),
            ["--fifth", file] => fifth = Some(file),
            ["--fourth", file] => fourth = Some(file),
            ["--third", file] => third = Some(file),
            ["--second", file] => second = Some(file),
            ["--first", file] => first = Some(file),
            ["--only", part @ ("cluster" | "api")] => only = Some(part),
            _ => {
                let usage = "compat takes --old, --fifth, --fourth, --third, --second and --first FILE, and \
                             --only cluster|api";
                return Err(usage.into());
            }
        }
    }
    if only != Some("api") {
        let mut tests = cargo_command("test --test command -- --ignored --nocapture compat::");
        tests.env("FIRN_PREVIOUS_RELEASE", binary(PREVIOUS_RELEASE, previous)?);
        tests.env("FIRN_FIFTH_RELEASE", binary(FIFTH_RELEASE, fifth)?);
        tests.env("FIRN_FOURTH_RELEASE", binary(FOURTH_RELEASE, fourth)?);
        tests.env("FIRN_THIRD_RELEASE", binary(THIRD_RELEASE, third)?);
        tests.env("FIRN_SECOND_RELEASE", binary(SECOND_RELEASE, second)?);
        tests.env("FIRN_FIRST_RELEASE", binary(FIRST_RELEASE, first)?);
        crate::long::run_tests("mixed versions", tests.env("RUST_TEST_THREADS", "1"))?;
    }
    if only != Some("cluster") {
        public_api()?;
    }
    Ok(())
}

fn public_api() -> Result {
    let mut check = Command::new(tools::CARGO_SEMVER_CHECKS.find_or_install()?);
    // A minor release may add to the API and must not break it, whatever the version numbers are.
    check.args([
        "semver-checks",
        "--release-type",
        "minor",
        "--default-features",
    ]);
    check
        .arg("--baseline-root")
        .arg(checkout(PREVIOUS_RELEASE)?);
    check
        .arg("--manifest-path")
        .arg(unhidden_copy()?.join("Cargo.toml"));
    for name in PUBLIC_CRATES {
        check.args(["--package", name]);
    }
    run("public API", &mut check)
}

/// Copies the working tree below the target directory, without its `#[doc(hidden)]` attributes.
///
/// Renamed items keep their old paths as hidden re-exports. `cargo-semver-checks` would report each of those as a
/// break, and would not compare its fields and methods.
fn unhidden_copy() -> Result<PathBuf> {
    let dir = target("compat").join("current");
    let files = stdout(Command::new("git").args([
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
    ]))?;
    for name in files.split('\0') {
        let (from, to) = (root().join(name), dir.join(name));
        if !from.is_file() {
            continue;
        }
        let parent = to.parent().unwrap_or(&dir);
        fs::create_dir_all(parent).map_err(file_error(parent))?;
        if name.ends_with(".rs") {
            let text = fs::read_to_string(&from).map_err(file_error(&from))?;
            fs::write(&to, text.replace("#[doc(hidden)]", "")).map_err(file_error(&to))?;
        } else {
            fs::copy(&from, &to).map_err(file_error(&to))?;
        }
    }
    Ok(dir)
}

/// The absolute path of the `given` binary, or of one built from the commit.
fn binary(commit: &str, given: Option<&str>) -> Result<PathBuf> {
    if let Some(file) = given {
        return fs::canonicalize(file).map_err(file_error(file.as_ref()));
    }
    let binary = target("compat").join(format!("firn-{commit}"));
    if !binary.exists() {
        // Each release has its own target directory: cargo would take the crates of one for those of the other.
        let source = checkout(commit)?;
        let mut build = cargo_command("build --locked --bin firn --manifest-path");
        build.arg(source.join("Cargo.toml"));
        build.arg("--target-dir").arg(source.join("target"));
        build.env("CARGO_PROFILE_DEV_OPT_LEVEL", "0");
        build.env("CARGO_PROFILE_DEV_DEBUG", "false");
        run(
            &format!("build {commit}"),
            build.env("CARGO_INCREMENTAL", "0"),
        )?;
        fs::rename(source.join("target/debug/firn"), &binary).map_err(file_error(&binary))?;
    }
    Ok(binary)
}

/// Extracts the source of a commit below the target directory.
fn checkout(commit: &str) -> Result<PathBuf> {
    let dir = target("compat").join(commit);
    let archive = dir.with_extension("tar");
    fs::create_dir_all(&dir).map_err(file_error(&dir))?;
    let mut git = Command::new("git");
    git.args(["archive", commit, "--output"]).arg(&archive);
    run(&format!("export {commit}"), &mut git)
        .map_err(|error| format!("{error}; in a shallow clone, run `git fetch --unshallow`"))?;
    let mut tar = Command::new("tar");
    tar.arg("-xf").arg(&archive).arg("-C").arg(&dir);
    run(&format!("extract {commit}"), &mut tar)?;
    fs::remove_file(&archive).map_err(file_error(&archive))?;
    Ok(dir)
}
