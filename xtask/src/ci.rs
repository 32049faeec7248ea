//! `cargo xtask ci`, which `.ci/run` runs: the checks, and then every test that is not a long run.
//!
//! `cargo test` runs as the README has it. nextest then runs the other tests in one pool, from the same build.
//! `.config/nextest.toml` has its settings.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use serde_json::Value;

use crate::background::Background;
use crate::steps::Steps;
use crate::{
    Result, cargo_command, check, file_error, fuzz, long_tests, root, run, stdout, test_times,
    tools, variable, workspace_command,
};

/// Where nextest reports the time of each test.
const REPORT: &str = "target/nextest/default/junit.xml";

/// Selects every test binary. Without `--test`, cargo leaves out those that have `test = false`.
const ALL_BINARIES: [&str; 4] = ["--lib", "--bins", "--examples", "--test=*"];

const LOOM_PREEMPTIONS: &str = "1";

/// The seed of the simulator's runs that differ from commit to commit.
const COMMIT_SEED: &str = "FIRN_SIM_SEED";

/// Runs all parts, or the one that `args` name. The parts share no build, so they can run on separate machines.
pub(crate) fn run_parts(args: &[&str]) -> Result {
    let mut steps = Steps::default();
    match args {
        [] => run_all_parts(&mut steps)?,
        ["checks"] => check::run_steps(&mut steps),
        ["tests"] => run_tests(&mut steps),
        ["loom"] => return long_tests::loom(&["--preemptions", LOOM_PREEMPTIONS]),
        _ => return Err("ci takes one of checks, tests and loom, or nothing".into()),
    }
    steps.finish()
}

/// loom has its own target directory, so it can use the cores that the other steps leave idle.
fn run_all_parts(steps: &mut Steps) -> Result {
    let loom = Background::start(&["ci", "loom"])?;
    check::run_steps(steps);
    if steps.have_passed() {
        run_tests(steps);
    }
    steps.run("the rest of loom", || loom.finish());
    Ok(())
}

fn run_tests(steps: &mut Steps) {
    if steps.run("build the tests", build) {
        steps.run("cargo test", quick_tests);
        steps.run("other tests", other_tests);
        steps.run("fuzz", || fuzz::fuzz(&["--seconds", "10"]));
        steps.run("generated clients", crate::clients::generated);
        steps.run("slowest tests", print_slowest_tests);
    }
}

fn build() -> Result {
    run(
        "build",
        workspace_command("test --no-run").args(ALL_BINARIES),
    )
}

/// The README's command. It includes tidy and the examples in the documentation.
fn quick_tests() -> Result {
    run_with_temporary_dir("cargo test", &mut cargo_command("test"))
}

/// Runs what `cargo test` leaves out.
fn other_tests() -> Result {
    let metadata = json_of(&mut cargo_command("metadata --no-deps --format-version 1"))?;
    let listing = json_of(nextest("list --message-format json")?.args(ALL_BINARIES))?;
    let filters = filters_of_other_tests(&metadata, &listing);
    let filters = filters.ok_or("cannot read the list of tests that nextest printed")?;
    pool(&Vec::from_iter(filters.iter().map(String::as_str)))
}

/// Arguments that select the ignored tests of the binaries that `cargo test` runs, and all tests of the others. They
/// name each test, because nextest has no filter for ignored ones.
fn filters_of_other_tests(metadata: &Value, listing: &Value) -> Option<Vec<String>> {
    let mut filters = Vec::new();
    for (binary, suite) in listing["rust-suites"].as_object()? {
        if !is_run_by_cargo_test(metadata, suite)? {
            filters.push(format!("--filterset=binary_id(={binary})"));
            continue;
        }
        for (name, test) in suite["testcases"].as_object()? {
            if test["ignored"].as_bool()? {
                filters.push(format!("--filterset=binary_id(={binary}) & test(={name})"));
            }
        }
    }
    Some(filters)
}

fn is_run_by_cargo_test(metadata: &Value, suite: &Value) -> Option<bool> {
    let id = suite.get("package-id")?;
    if !metadata["workspace_default_members"]
        .as_array()?
        .contains(id)
    {
        return Some(false);
    }
    let packages = metadata["packages"].as_array()?;
    let package = packages.iter().find(|package| package["id"] == *id)?;
    let is_of_suite = |target: &&Value| {
        target["name"] == suite["binary-name"] && target["kind"][0] == suite["kind"]
    };
    let target = package["targets"].as_array()?.iter().find(is_of_suite)?;
    target["test"].as_bool()
}

fn json_of(command: &mut Command) -> Result<Value> {
    serde_json::from_str(&stdout(command)?).map_err(|error| format!("{command:?}: {error}"))
}

fn nextest(args: &str) -> Result<Command> {
    let mut nextest = Command::new(tools::CARGO_NEXTEST.find_or_install()?);
    nextest.args(workspace_command(&format!("nextest {args} --run-ignored all")).get_args());
    crate::remove_package_variables(&mut nextest);
    Ok(nextest)
}

/// `cargo xtask test`. `args` go to nextest, and may select tests.
pub(crate) fn pool(args: &[&str]) -> Result {
    run_pool(nextest("run")?, args)
}

/// `cargo xtask full-size`: the pool, with the full form of the tests that have a short one.
pub(crate) fn full_size_pool(args: &[&str]) -> Result {
    let mut nextest = nextest("run --profile full-size")?;
    long_tests::set_variables(&mut nextest);
    run_pool(nextest, args)
}

fn run_pool(mut nextest: Command, args: &[&str]) -> Result {
    if let Some(seed) = variable(COMMIT_SEED).or_else(seed_of_commit) {
        println!("{COMMIT_SEED}={seed}");
        nextest.env(COMMIT_SEED, seed);
    }
    if !args.iter().any(|arg| selects_binaries(arg)) {
        nextest.args(ALL_BINARIES);
    }
    run_with_temporary_dir("tests", nextest.args(args))
}

fn selects_binaries(arg: &str) -> bool {
    let flag = arg.split('=').next().unwrap_or(arg);
    ["--lib", "--bin", "--bins", "--test", "--tests"].contains(&flag)
}

/// A test that is killed cannot delete its files, and a full disk would fail later steps and later runs.
pub(crate) fn run_with_temporary_dir(step_name: &str, command: &mut Command) -> Result {
    let temporary = create_temporary_dir()?;
    let outcome = run(step_name, command.env("TMPDIR", &temporary));
    if let Err(error) = fs::remove_dir_all(&temporary) {
        eprintln!("cannot delete {}: {error}", temporary.display());
    }
    outcome
}

/// Creates a directory that did not exist before, so that everything in it may be deleted.
pub(crate) fn create_temporary_dir() -> Result<PathBuf> {
    let mut number = 0;
    loop {
        let path = env::temp_dir().join(format!("firn-tests-{number}"));
        match fs::create_dir(&path) {
            Ok(()) => return Ok(path),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(file_error(&path)(error)),
        }
    }
}

/// The first digits of the commit's hash. `None` outside a git repository.
fn seed_of_commit() -> Option<String> {
    let hash = stdout(Command::new("git").args(["rev-parse", "HEAD"])).ok()?;
    let seed = u32::from_str_radix(hash.get(..8)?, 16).ok()?;
    Some(seed.to_string())
}

fn print_slowest_tests() -> Result {
    let path = root().join(REPORT);
    let report = fs::read_to_string(&path).map_err(file_error(&path))?;
    print!("{}", test_times::summary(&report));
    println!("{REPORT} has the time of each test");
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_pool_gets_exactly_the_tests_that_cargo_test_leaves_out() {
        let targets = json!([
            {"name": "it", "kind": ["test"], "test": true},
            {"name": "racing", "kind": ["test"], "test": false},
        ]);
        let metadata = json!({
            "workspace_default_members": ["product"],
            "packages": [{"id": "product", "targets": targets}],
        });
        let suite = |package: &str, name: &str| {
            let tests = json!({"quick": {"ignored": false}, "slow": {"ignored": true}});
            json!({"package-id": package, "binary-name": name, "kind": "test", "testcases": tests})
        };
        let listing = json!({"rust-suites": {
            "product::it": suite("product", "it"),
            "product::racing": suite("product", "racing"),
            "tool": suite("tool", "tool"),
        }});
        let expected = [
            "--filterset=binary_id(=product::it) & test(=slow)",
            "--filterset=binary_id(=product::racing)",
            "--filterset=binary_id(=tool)",
        ];
        assert_eq!(
            filters_of_other_tests(&metadata, &listing).unwrap(),
            expected
        );
        assert_eq!(filters_of_other_tests(&metadata, &json!({})), None);
    }
}
