//! `cargo xtask check`: the checks that build no binary of the product. None of them changes the source.

use std::path::Path;
use std::process::Command;

use crate::steps::Steps;
use crate::{
    Result, cargo_command, features, javascript, lint, package, run, stdout, tools,
    workspace_command,
};

/// Crates with their own dependencies, some of which (RocksDB) take longer to compile than all of FirnDB.
const SEPARATE_CRATES: [&str; 2] = ["bench/compare", "tests/clients/rust"];

const DENY_WARNINGS: &str = "-Dwarnings";

pub(crate) fn run_all() -> Result {
    let mut steps = Steps::default();
    steps.run("tidy", tidy);
    run_steps(&mut steps);
    steps.finish()
}

/// All checks but tidy, which `cargo test` runs in CI. The quickest come first.
pub(crate) fn run_steps(steps: &mut Steps) {
    steps.run("rustfmt", || rustfmt(&["--check"]));
    steps.run("features", features::check);
    steps.run("JavaScript", javascript::check);
    steps.run("scripts, chart and workflows", lint::check);
    steps.run("manual", package::build_site);
    steps.run("C", c_sources);
    steps.run("dependencies", || deny(&["bans", "licenses", "sources"]));
    steps.run("clippy", clippy);
    steps.run("rustdoc", rustdoc);
    steps.run("planted bugs", planted_bugs);
}

fn tidy() -> Result {
    run(
        "tidy",
        &mut cargo_command("test --quiet --package firn-tidy"),
    )
}

fn clippy() -> Result {
    clippy_with(&["--keep-going", "--", DENY_WARNINGS])
}

/// `--all-targets` leaves out the test binaries that have `test = false`, and overrides `--test`. So this runs twice.
pub(crate) fn clippy_with(args: &[&str]) -> Result {
    for targets in ["--all-targets", "--test=*"] {
        run(
            "clippy",
            workspace_command(&format!("clippy {targets}")).args(args),
        )?;
    }
    Ok(())
}

/// No test of CI enables the planted bugs, so nothing else compiles them.
fn planted_bugs() -> Result {
    let mut clippy =
        cargo_command("clippy --package firn-sim --all-targets --features planted-bugs");
    run("planted bugs", clippy.args(["--", DENY_WARNINGS]))
}

/// rustdoc needs every crate checked. With the variables that `cargo clippy` sets, cargo reuses what that has checked.
fn rustdoc() -> Result {
    let sysroot = stdout(Command::new("rustc").args(["--print", "sysroot"]))?;
    let driver = Path::new(sysroot.trim()).join("bin/clippy-driver");
    let mut rustdoc = workspace_command("doc --no-deps --keep-going");
    rustdoc.env("RUSTC_WORKSPACE_WRAPPER", driver);
    rustdoc.env("CLIPPY_ARGS", format!("{DENY_WARNINGS}__CLIPPY_HACKERY__"));
    run("rustdoc", rustdoc.env("RUSTDOCFLAGS", DENY_WARNINGS))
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
    const SOURCE: &str = "bench/workloads/src/slow_disk.c";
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

/// Runs these checks of deny.toml. That of `advisories` needs access to GitHub, so CI leaves it out.
pub(crate) fn deny(checks: &[&str]) -> Result {
    let mut deny = Command::new(tools::CARGO_DENY.find_or_install()?);
    deny.args(["check", "--hide-inclusion-graph"]);
    run("cargo-deny", deny.args(checks))
}
