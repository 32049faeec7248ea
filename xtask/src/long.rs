//! Long runs of the randomized tests, and the tests that are too slow for CI.

use std::env;
use std::process::{Command, Stdio};
use std::time::SystemTime;

use crate::steps::Steps;
use crate::{
    RELEASE_STRIP, Result, cargo_command, ci, fuzz, redis, run, stdout, take_flag, target,
};

/// [`RELEASE_STRIP`] does not reach this package, which has a setting of its own.
const KEEP_SYMBOLS_OF_FIRN: &str = "profile.release.package.firn.strip=false";

/// Time limit of a long run in seconds, unless `TEST_TIMEOUT_SECS` sets another. See `.cargo/config.toml`.
const TIMEOUT_SECS: &str = "86400";

/// The seeds that `cargo xtask long` runs in the simulator, with and without shards.
const SIM_SEEDS: u64 = 1_000;
const SECONDS_PER_DAY: u64 = 86_400;

/// The only flag whose value is not a number.
const BINARY: &str = "--binary";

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
    filter: "--ignored cluster::failover::faults::",
    settings: &[("--seconds", "FIRN_CLUSTER_SECONDS", Some("5"))],
};

const PRIVILEGED_CLUSTER: LongTest = LongTest {
    filter: "--ignored cluster::failover::privileged::",
    ..CLUSTER
};

pub(crate) const SHARDS: LongTest = LongTest {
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
    binaries: "--test server --test cluster --test command",
    filter: "--ignored _redis",
    settings: &[
        ("--commands", "RESP_COMMANDS", Some("200000")),
        ("--seed", "RESP_SEED", None),
        ("--scale", "MIGRATION_SCALE", Some("10")),
        (BINARY, "RESP_BINARY", None),
    ],
};

pub(crate) const SHARDED_REDIS: LongTest = LongTest {
    name: "redis --shards",
    binaries: "--test command",
    filter: "--ignored differential::two_shards",
    settings: &[
        ("--commands", "RESP_COMMANDS", Some("200000")),
        ("--seed", "RESP_SEED", None),
        (BINARY, "RESP_BINARY", None),
    ],
};

const MISTAKES: LongTest = LongTest {
    name: "operator mistakes",
    binaries: "--test command",
    filter: "--include-ignored mistakes::",
    settings: &[("--seeds", "MISTAKE_SEEDS", Some("0..3"))],
};

const BACKUPS: LongTest = LongTest {
    name: "backups",
    binaries: "--test backup",
    filter: "--include-ignored model::",
    settings: &[("--seeds", "BACKUP_SEEDS", Some("0..100"))],
};

const PROPERTIES: LongTest = LongTest {
    name: "properties of the engine",
    binaries: "--package firn-engine --features zstd --lib",
    filter: "--include-ignored",
    settings: &[("--cases", "PROPTEST_CASES", Some("3000"))],
};

impl LongTest {
    pub(crate) fn run(&self, args: &[&str]) -> Result {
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
            let flag = pair[0];
            let Some((_, variable, _)) = self.settings.iter().find(|row| row.0 == flag) else {
                return Err(format!(
                    "{} has no flag {flag}; see `cargo xtask help`",
                    self.name
                ));
            };
            if flag == BINARY {
                let path = pair.get(1).ok_or(format!("{flag} needs a file"))?;
                command.env(variable, redis::binary(path)?);
                continue;
            }
            let number = pair.get(1).filter(|text| text.parse::<u64>().is_ok());
            command.env(variable, number.ok_or(format!("{flag} needs a number"))?);
        }
        run_tests(self.name, &mut command)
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
    if env::var_os("TEST_TIMEOUT_SECS").is_none() {
        command.env("TEST_TIMEOUT_SECS", TIMEOUT_SECS);
    }
}

/// Runs a `cargo test` command as one step. Unlike cargo, it fails if the filter selects no test.
pub(crate) fn run_tests(step_name: &str, command: &mut Command) -> Result {
    let mut list = Command::new(command.get_program());
    list.args(command.get_args());
    if !command.get_args().any(|arg| arg == "--") {
        list.arg("--");
    }
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => list.env(name, value),
            None => list.env_remove(name),
        };
    }
    let names = stdout(list.arg("--list").stderr(Stdio::inherit()))?;
    if !names.lines().any(|line| line.ends_with(": test")) {
        let args = Vec::from_iter(command.get_args());
        return Err(format!(
            "{step_name}: {args:?} selects no test; correct the filter in xtask"
        ));
    }
    run(step_name, command)
}

/// `cargo xtask long`.
pub(crate) fn run_all(args: &[&str]) -> Result {
    if !matches!(args, [] | ["--release"]) {
        return Err("long takes only --release".into());
    }
    let mut steps = Steps::default();
    for test in [
        CRASH,
        MODEL,
        FAULTS,
        KILL,
        CLUSTER,
        REDIS,
        SHARDED_REDIS,
        MISTAKES,
        BACKUPS,
        PROPERTIES,
    ] {
        steps.run(test.name, || test.run(args));
    }
    steps.run("full size", || ci::full_size_pool(args));
    steps.run("shard model", || long_tests_of("--package firn-model"));
    steps.run("simulator's long tests", || {
        long_tests_of("--profile sim --package firn-sim")
    });
    let from = first_seed_of_today().to_string();
    let seeds = SIM_SEEDS.to_string();
    steps.run("sim", || {
        sim(&["--from", &from, "--seeds", &seeds, "--nodes", "mix"])
    });
    steps.run("sim --shards", || {
        sim(&["--from", &from, "--seeds", &seeds, "--shards"])
    });
    steps.run("sim --pipelines", || {
        sim(&["--from", &from, "--seeds", &seeds, "--pipelines"])
    });
    steps.run("sim --pipelines --shards", || {
        sim(&[
            "--from",
            &from,
            "--seeds",
            &seeds,
            "--pipelines",
            "--shards",
        ])
    });
    steps.run("sim --planted", || sim(&["--planted"]));
    steps.run("loom", || loom(&[]));
    steps.run("fuzz", || {
        fuzz::fuzz(&[args, &["--seconds", "300"]].concat())
    });
    steps.finish()
}

/// Each day has seeds of its own, so that nightly runs do not repeat each other.
fn first_seed_of_today() -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    now.as_secs() / SECONDS_PER_DAY * SIM_SEEDS
}

/// Runs the tests in modules named `long` of a package that `cargo test` leaves out.
fn long_tests_of(package: &str) -> Result {
    let mut test = long_command(&format!("test {package} -- --ignored --nocapture long::"));
    run_tests(package, &mut test)
}

pub(crate) fn cluster(args: &[&str]) -> Result {
    match take_flag(args, "--privileged") {
        (true, args) => PRIVILEGED_CLUSTER.run(&args),
        (false, args) => CLUSTER.run(&args),
    }
}

/// Uses the optimized `sim` profile, because a useful run has thousands of seeds.
pub(crate) fn sim(args: &[&str]) -> Result {
    if args.contains(&"--planted") {
        let mut test =
            long_command("test --profile sim --package firn-sim --features planted-bugs");
        test.args(["--test", "sim", "--", "--nocapture", "planted"]);
        return run_tests("planted bugs", &mut test);
    }
    let mut simulator = cargo_command("run --quiet --profile sim --package firn-sim");
    if args.contains(&"--bug") {
        simulator.args(["--features", "planted-bugs"]);
    }
    simulator.arg("--");
    run("sim", simulator.args(args))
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
        long_command("+nightly test --lib --package firn-io --package firn-engine")
            .args(["--target", &host])
            .args(args)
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
