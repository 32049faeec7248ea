//! `cargo xtask compat`: checks this build against earlier releases.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::{Result, cargo_command, file_error, lock, long_tests, run, take_flag, target, tools};

const PREVIOUS_RELEASE: &str = "6e2f328a";

/// Each release's flag, its variable in `tests/it/upgrade/releases.rs`, and its commit.
const RELEASES: [(&str, &str, &str); 8] = [
    ("--old", "FIRN_PREVIOUS_RELEASE", PREVIOUS_RELEASE),
    ("--seventh", "FIRN_SEVENTH_RELEASE", "d9f3b6d7"),
    ("--sixth", "FIRN_SIXTH_RELEASE", "6a604d8a"),
    ("--fifth", "FIRN_FIFTH_RELEASE", "4d1be250"),
    ("--fourth", "FIRN_FOURTH_RELEASE", "9cb12102"),
    ("--third", "FIRN_THIRD_RELEASE", "ca96fc6"),
    ("--second", "FIRN_SECOND_RELEASE", "85ffdcf"),
    ("--first", "FIRN_FIRST_RELEASE", "f80d08f"),
];

/// Replaces the profiles of the releases, so that all share their dependencies. It optimizes only what the tests
/// would wait for.
const PROFILE: &str = r#"
[profile.dev]
debug = false
incremental = false

[profile.dev.package]
argon2.opt-level = 2
blake2.opt-level = 2
crc32c.opt-level = 2
lz4_flex.opt-level = 2
xxhash-rust.opt-level = 2
"#;

/// The crates whose public API must stay compatible.
const PUBLIC_CRATES: [&str; 4] = ["firn-engine", "firn-client", "firn-io", "firn-api"];

pub(crate) fn check(args: &[&str]) -> Result {
    let (is_short, args) = take_flag(args, "--short");
    let mut given = BTreeMap::new();
    let mut only = None;
    for pair in args.chunks(2) {
        match *pair {
            ["--only", part @ ("releases" | "cluster" | "api")] => only = Some(part),
            [flag, file] if RELEASES.iter().any(|release| release.0 == flag) => {
                given.insert(flag, file);
            }
            _ => {
                return Err(format!(
                    "compat does not take {}; see `cargo xtask help`",
                    pair.join(" ")
                ));
            }
        }
    }
    if only == Some("api") {
        return public_api();
    }
    let mut tests = cargo_command("test --test command -- --ignored --nocapture");
    tests.arg(if is_short {
        "_the_previous_release"
    } else {
        "compat::"
    });
    for (flag, variable, commit) in RELEASES {
        if is_short && commit != PREVIOUS_RELEASE {
            println!("skipped  nodes of the release {commit}: only the full size builds it");
            continue;
        }
        tests.env(variable, binary(commit, given.get(flag).copied())?);
    }
    if only != Some("releases") {
        long_tests::allow_time(&mut tests);
        long_tests::run_tests("mixed versions", tests.env("RUST_TEST_THREADS", "1"))?;
    }
    if only.is_none() {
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
    for name in PUBLIC_CRATES {
        check.args(["--package", name]);
    }
    run("public API", &mut check)
}

/// The absolute path of the `given` binary, or of one built from the commit.
fn binary(commit: &str, given: Option<&str>) -> Result<PathBuf> {
    if let Some(file) = given {
        return fs::canonicalize(file).map_err(file_error(file.as_ref()));
    }
    let binary = target("compat").join(format!("firn-{commit}"));
    let _lock = lock("compat")?;
    if !binary.exists() {
        let manifest = checkout(commit)?.join("Cargo.toml");
        let text = fs::read_to_string(&manifest).map_err(file_error(&manifest))?;
        fs::write(&manifest, without_profiles(&text) + PROFILE).map_err(file_error(&manifest))?;
        let shared = target("compat").join("target");
        let mut build = cargo_command("build --locked --bin firn --manifest-path");
        build.arg(manifest).arg("--target-dir").arg(&shared);
        run(
            &format!("build {commit}"),
            build.env("CARGO_INCREMENTAL", "0"),
        )?;
        fs::rename(shared.join("debug/firn"), &binary).map_err(file_error(&binary))?;
    }
    Ok(binary)
}

fn without_profiles(manifest: &str) -> String {
    let tables = manifest
        .split("\n[")
        .filter(|table| !table.starts_with("profile."));
    Vec::from_iter(tables).join("\n[")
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
    // The files get the current time. Otherwise cargo would take the built crates of another release for these.
    tar.arg("-xmf").arg(&archive).arg("-C").arg(&dir);
    run(&format!("extract {commit}"), &mut tar)?;
    fs::remove_file(&archive).map_err(file_error(&archive))?;
    Ok(dir)
}
