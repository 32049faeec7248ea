//! `cargo xtask ci`: the checks that `.ci/run` runs after `cargo test`. None of them changes the source.
//!
//! Steps select `--workspace`, which has the same features as `cargo test` and reuses its build. `--package` would
//! compile the dependencies again with other features. So would `firn-model`, which enables more features of serde: it
//! is excluded from builds of the workspace, and tested on its own.

use std::process::Command;

use crate::{Result, cargo_command, fuzz, long, run, tools};

/// Crates with their own dependencies, some of which (RocksDB) take longer to compile than all of FirnDB.
const SEPARATE_CRATES: [&str; 4] = [
    "bench/compare",
    "bench/http",
    "bench/micro",
    "tests/clients/rust",
];

pub(crate) fn run_all() -> Result {
    rustfmt(&["--check"])?;
    crate::javascript::check()?;
    crate::lint::check()?;
    crate::package::build_site()?;
    c_sources()?;
    dependencies()?;
    let mut clippy = cargo_command("clippy --workspace --all-targets -- -D warnings");
    run("clippy", &mut clippy)?;
    let mut rustdoc = cargo_command("doc --workspace --no-deps");
    run("rustdoc", rustdoc.env("RUSTDOCFLAGS", "-D warnings"))?;
    long::REDIS.run(&["--commands", "4000", "--scale", "1"])?;
    long::cluster(&["--seconds", "1"])?;
    let mut xtask = cargo_command("test --workspace --exclude firn-model --bin xtask");
    run("xtask", &mut xtask)?;
    let mut model = cargo_command("test --package firn-model");
    run("shard model", &mut model)?;
    simulator()?;
    fuzz::fuzz(&["--seconds", "10"])?;
    long::loom(&["--preemptions", "1"])?;
    println!("== all checks passed");
    Ok(())
}

pub(crate) fn rustfmt(args: &[&str]) -> Result {
    run("rustfmt", cargo_command("fmt --all --").args(args))?;
    for dir in SEPARATE_CRATES {
        let mut format = cargo_command(&format!("fmt --manifest-path {dir}/Cargo.toml --"));
        run(&format!("rustfmt {dir}"), format.args(args))?;
    }
    Ok(())
}

/// Checks the C source with the compiler and with cppcheck.
fn c_sources() -> Result {
    const SOURCE: &str = "bench/workloads/src/outgrow/slow_disk.c";
    let mut compiler = Command::new("cc");
    compiler.args(["-fsyntax-only", "-Wall", "-Wextra", "-Werror", SOURCE]);
    run("cc", &mut compiler)?;
    let mut cppcheck = Command::new("cppcheck");
    cppcheck.args([
        "--quiet",
        "--enable=warning,portability",
        "--error-exitcode=1",
    ]);
    run("cppcheck", cppcheck.arg(SOURCE))
}

/// Checks deny.toml. Leaves out security advisories, because their database needs access to GitHub.
fn dependencies() -> Result {
    let mut deny = Command::new(tools::CARGO_DENY.find_or_install()?);
    deny.args(["check", "--hide-inclusion-graph"]);
    run("cargo-deny", deny.args(["bans", "licenses", "sources"]))
}

/// Uses `--package` and the optimized `sim` profile, unlike the other steps: an unoptimized seed takes seconds, and the
/// tests run about 300 seeds.
fn simulator() -> Result {
    let mut test = cargo_command("test --profile sim --package firn-sim");
    run("simulator", &mut test)
}
