//! Long runs of the randomized tests, and the tests that are too slow for CI.

use std::env;
use std::process::{Command, Stdio};

use crate::{
    RELEASE_STRIP, Result, cargo_command, copy_arguments_and_variables, isolated, redis, run,
    stdout, take_flag, target, tools,
};

/// [`RELEASE_STRIP`] does not reach this package, which has a setting of its own.
const KEEP_SYMBOLS_OF_FIRN: &str = "profile.release.package.firn.strip=false";

/// Time limit of a long run in seconds, unless `TEST_TIMEOUT_SECS` sets another. See `.cargo/config.toml`.
const TIMEOUT_SECS: &str = "86400";

/// For the tests of `backup_lag`, whose network has every port free.
const SEAWEEDFS_VARIABLES: [(&str, &str); 4] = [
    ("AWS_ENDPOINT_URL", "http://127.0.0.1:8333"),
    ("AWS_REGION", "us-east-1"),
    ("AWS_ACCESS_KEY_ID", "firn"),
    ("AWS_SECRET_ACCESS_KEY", "firn-secret"),
];

/// A planted bug does nothing until it is enabled, so one optimized build serves all runs.
const OPTIMIZED_SIM: &str = "--profile sim --package firn-sim --features planted-bugs";
/// Shares its dependencies with the build of the tests.
const DEBUG_SIM_WITH_BUGS: &str = "--workspace --features firn-sim/planted-bugs";

/// Tests whose length or seed is set by environment variables.
pub(crate) struct LongTest {
    name: &'static str,
    /// The arguments of `cargo test` that select the test binaries.
    binaries: &'static str,
    /// The arguments of the test binaries that select the tests.
    filter: &'static str,
    /// Command-line flag, environment variable, and default value.
    settings: &'static [(&'static str, &'static str, Option<&'static str>)],
}

pub(crate) const CRASH: LongTest = LongTest {
    name: "crash",
    binaries: "--test engine",
    filter: "--include-ignored crash::",
    settings: &[
        ("--points", "FIRN_CRASH_POINTS", Some("100000")),
        ("--seed", "FIRN_CRASH_SEED", None),
    ],
};

pub(crate) const MODEL: LongTest = LongTest {
    name: "model",
    binaries: "--test engine",
    filter: "--include-ignored model::",
    settings: &[
        ("--seeds", "FIRN_MODEL_SEEDS", Some("300")),
        ("--seed", "FIRN_MODEL_SEED", None),
    ],
};

pub(crate) const FAULTS: LongTest = LongTest {
    name: "faults",
    binaries: "--test engine",
    filter: "--include-ignored faults::",
    settings: &[("--points", "FIRN_FAULT_POINTS", Some("100000"))],
};

pub(crate) const KILL: LongTest = LongTest {
    name: "kill",
    binaries: "--test command",
    filter: "--include-ignored kill::",
    settings: &[
        ("--rounds", "FIRN_KILL_ROUNDS", Some("200")),
        ("--seed", "FIRN_KILL_SEED", None),
    ],
};

const CLUSTER: LongTest = LongTest {
    name: "cluster",
    binaries: "--test command",
    // The skipped test has no length to set, and CI gives it the idle machine that it needs.
    filter: "--ignored cluster::failover::faults:: --skip large_values_cause_no_election",
    settings: &[("--seconds", "FIRN_CLUSTER_SECONDS", Some("5"))],
};

const PRIVILEGED_CLUSTER: LongTest = LongTest {
    filter: "--ignored cluster::failover::privileged::",
    ..CLUSTER
};

const SHARDS: LongTest = LongTest {
    name: "shards",
    binaries: "--test command",
    filter: "--ignored shards::failover::privileged::",
    settings: &[
        ("--seconds", "FIRN_SHARDS_SECONDS", Some("1800")),
        ("--seed", "FIRN_SHARDS_SEED", None),
    ],
};

/// Selects every ignored test whose name contains `_redis`.
pub(crate) const REDIS: LongTest = LongTest {
    name: "redis",
    binaries: "--test server --test cluster --test command --test promises",
    filter: "--ignored _redis",
    settings: &[
        ("--commands", "RESP_COMMANDS", Some("200000")),
        ("--seed", "RESP_SEED", None),
        ("--scale", "MIGRATION_SCALE", Some("10")),
    ],
};

pub(crate) const SHARDED_REDIS: LongTest = LongTest {
    name: "redis --shards",
    binaries: "--test command",
    filter: "--ignored differential::two_shards",
    settings: &[
        ("--commands", "RESP_COMMANDS", Some("200000")),
        ("--seed", "RESP_SEED", None),
    ],
};

pub(crate) const MISTAKES: LongTest = LongTest {
    name: "mistakes",
    binaries: "--test command",
    filter: "--include-ignored mistakes::",
    settings: &[("--seeds", "MISTAKE_SEEDS", Some("0..3"))],
};

pub(crate) const BACKUP_MODEL: LongTest = LongTest {
    name: "backup-model",
    binaries: "--test backup",
    filter: "--include-ignored model::",
    settings: &[("--seeds", "BACKUP_SEEDS", Some("0..100"))],
};

pub(crate) const PROPERTIES: LongTest = LongTest {
    name: "properties",
    binaries: "--package firn-engine --features zstd --lib",
    filter: "--include-ignored",
    settings: &[("--cases", "PROPTEST_CASES", Some("3000"))],
};

pub(crate) const OBJECT_STORE: LongTest = LongTest {
    name: "object-store",
    binaries: "--lib",
    filter: "--ignored cloud::tests::server::",
    settings: &[],
};

pub(crate) const SHARD_MODEL: LongTest = LongTest {
    name: "shard-model",
    binaries: "--package firn-model",
    filter: "--ignored long::",
    settings: &[],
};

const BACKUP_LAG: LongTest = LongTest {
    name: "backup-lag",
    binaries: "--test command",
    filter: "--ignored a_restore_lacks_at_most_the_lag",
    settings: &[("--changes", "LEADER_CHANGES", Some("100"))],
};

impl LongTest {
    pub(crate) fn run(&self, args: &[&str]) -> Result {
        run_tests(self.name, &mut self.command(args)?)
    }

    pub(crate) fn command(&self, args: &[&str]) -> Result<Command> {
        let (release, args) = take_flag(args, "--release");
        let mut command = long_command(&format!("test {}", self.binaries));
        if release {
            command.args(["--release", "--config", KEEP_SYMBOLS_OF_FIRN]);
        }
        command
            .args(["--", "--nocapture"])
            .args(self.filter.split(' '));
        for (_, variable, default) in self.settings {
            command.envs(default.map(|value| (variable, value)));
        }
        for pair in args.chunks(2) {
            match *pair {
                ["--binary", path] => command.env("TESTED_BINARY", redis::binary(path)?),
                ["--skip", _] => command.args(pair),
                [flag, value] => command.env(self.variable(flag, value)?, value),
                _ => return Err(format!("{} needs a value; see `cargo xtask help`", pair[0])),
            };
        }
        Ok(command)
    }

    /// The variable that `flag` sets, if `value` has the form of its default.
    fn variable(&self, flag: &str, value: &str) -> Result<&'static str> {
        let Some((_, variable, default)) = self.settings.iter().find(|row| row.0 == flag) else {
            return Err(format!(
                "{} has no flag {flag}; see `cargo xtask help`",
                self.name
            ));
        };
        let example = default.unwrap_or("1");
        let has_numbers = value.split("..").all(|text| text.parse::<u64>().is_ok());
        if !has_numbers || value.contains("..") != example.contains("..") {
            return Err(format!("{flag} needs a value such as {example}"));
        }
        Ok(variable)
    }
}

/// A cargo command whose tests may run for longer than those of `cargo test`.
fn long_command(args: &str) -> Command {
    let mut command = cargo_command(args);
    set_variables(&mut command);
    command
}

/// Gives tests their full size, proptest's better generator, and time.
pub(crate) fn set_variables(command: &mut Command) {
    command.env("FULL_SIZE_TESTS", "1");
    command.env("FIRN_RECLAIM_SEEDS", "60");
    command.env(RELEASE_STRIP, "false");
    command.env("PROPTEST_RNG_ALGORITHM", "cc");
    allow_time(command);
}

/// Lets tests run for longer than those of `cargo test`.
pub(crate) fn allow_time(command: &mut Command) {
    if env::var_os("TEST_TIMEOUT_SECS").is_none() {
        command.env("TEST_TIMEOUT_SECS", TIMEOUT_SECS);
    }
}

/// Runs a `cargo test` command as one step. Unlike cargo, it fails if the filter selects no test.
pub(crate) fn run_tests(step_name: &str, command: &mut Command) -> Result {
    build_and_require_tests(step_name, command)?;
    run(step_name, command)
}

/// Like [`run_tests`], but only the build has a network.
fn run_isolated_tests(step_name: &str, command: &Command) -> Result {
    build_and_require_tests(step_name, command)?;
    run(step_name, &mut isolated(command))
}

fn build_and_require_tests(step_name: &str, command: &Command) -> Result {
    let mut list = Command::new(command.get_program());
    copy_arguments_and_variables(command, &mut list);
    if !command.get_args().any(|arg| arg == "--") {
        list.arg("--");
    }
    let names = stdout(list.arg("--list").stderr(Stdio::inherit()))?;
    if !names.lines().any(|line| line.ends_with(": test")) {
        let args = Vec::from_iter(command.get_args());
        return Err(format!(
            "{step_name}: {args:?} selects no test; correct the filter in xtask"
        ));
    }
    Ok(())
}

pub(crate) fn cluster(args: &[&str]) -> Result {
    match take_flag(args, "--privileged") {
        (true, args) => run_isolated_tests(CLUSTER.name, &PRIVILEGED_CLUSTER.command(&args)?),
        (false, args) => CLUSTER.run(&args),
    }
}

pub(crate) fn shards(args: &[&str]) -> Result {
    run_isolated_tests(SHARDS.name, &SHARDS.command(args)?)
}

pub(crate) fn backup_lag(args: &[&str]) -> Result {
    let mut test = BACKUP_LAG.command(args)?;
    test.env(
        "WEED_BINARY",
        tools::program_of_conda_forge("weed", "seaweedfs")?,
    );
    run_isolated_tests(BACKUP_LAG.name, test.envs(SEAWEEDFS_VARIABLES))
}

/// Uses the optimized `sim` profile, which pays off for hundreds of seeds, unless `args` have `--debug`.
pub(crate) fn sim(args: &[&str]) -> Result {
    let (is_debug, args) = take_flag(args, "--debug");
    let build = if is_debug {
        DEBUG_SIM_WITH_BUGS
    } else {
        OPTIMIZED_SIM
    };
    let tests = |filter| long_command(&format!("test {build} --test sim -- --nocapture {filter}"));
    match args[..] {
        ["--planted"] => run_tests("planted bugs", &mut tests("planted")),
        ["--long"] => run_tests("many seeds", &mut tests("--ignored long::")),
        _ if is_debug => {
            // Naming the test gives the binary the features, and so the build, of `--planted`.
            let both = format!("build {build} --test sim --bin firn-sim");
            run("build", &mut cargo_command(&both))?;
            run("sim", Command::new(target("debug/firn-sim")).args(args))
        }
        _ => run(
            "sim",
            cargo_command(&format!("run --quiet {build} --")).args(args),
        ),
    }
}

/// Has its own target directory, because `--cfg loom` changes how every crate is compiled.
pub(crate) fn loom(args: &[&str]) -> Result {
    let preemptions = match *args {
        [] => "2",
        ["--preemptions", number] if number.parse::<u8>().is_ok() => number,
        _ => return Err("loom takes --preemptions N".into()),
    };
    run_tests(
        "loom",
        long_command("test --package firn-engine --lib loom_tests")
            // The time goes to loom itself, so optimizing the engine would only lengthen the build.
            .args(["--config", "profile.dev.package.firn-engine.opt-level=0"])
            .env("RUSTFLAGS", "--cfg loom")
            .env("CARGO_TARGET_DIR", target("loom"))
            .env("LOOM_MAX_PREEMPTIONS", preemptions),
    )
}

pub(crate) fn sanitize(args: &[&str]) -> Result {
    let host = format!("{}-unknown-linux-gnu", env::consts::ARCH);
    run(
        "sanitize",
        long_command("test --lib --package firn-io --package firn-engine")
            .args(["--target", &host])
            .args(args)
            .env(crate::ALLOW_UNSTABLE_FLAGS, "1")
            .env("RUSTFLAGS", "-Zsanitizer=address")
            .env("CARGO_TARGET_DIR", target("sanitize")),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_that_selects_no_test_fails() {
        let run_with = |listing: &str| {
            let mut cargo = Command::new("sh");
            cargo.args(["-c", "echo \"$LISTING\""]);
            run_tests("step", cargo.env("LISTING", listing))
        };
        run_with("crash::power_loss: test").unwrap();
        let message = run_with("0 tests, 0 benchmarks").unwrap_err();
        assert!(message.contains("selects no test"), "{message}");
    }
}
