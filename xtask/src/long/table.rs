//! Every check, with its sizes and its needs. `docs/testing.md` says what each one shows.

use super::needs::Need::{self, *};

/// Placeholders in a command line: this program, the release binary, and a first seed that changes each day.
pub(super) const XTASK: &str = "xtask";
pub(super) const BINARY: &str = "FIRN";
pub(super) const SEED: &str = "SEED";

/// Decides what may run beside a check.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Lane {
    /// Keeps the processor busy, and has no real timers. These run one by one at a low priority, beside `Servers`.
    Compute,
    /// Mostly waits for real processes. `--jobs` of these run at once.
    Servers,
    /// Measures, or loads the whole machine. These run last, one by one.
    Alone,
}

pub(super) struct Check {
    pub(super) name: &'static str,
    pub(super) lane: Lane,
    command: &'static str,
    /// The further arguments of a default run, and of one with `--full`.
    short_args: &'static str,
    full_args: &'static str,
    /// Why a default run leaves the check out.
    pub(super) only_in_full: Option<&'static str>,
    pub(super) needs: &'static [Need],
}

const PYTHON: Need = Programs("python3");
const NODE: Need = Programs("node npm");
const REDIS: Need = Programs("redis-server redis-cli");
const CONDA: Need = Programs("micromamba");
const APT: Need = Programs("apt-get");
const REDIS_SUITES: Need = Checkout("redis/source-7.4.1");

const OWN_BUILD: &str = "it needs a long build of its own";
const SHORTER_IN_CI: &str = ".ci/run has its short form";

/// The checks of a lane start in this order, so the longest of `Servers` come first.
#[rustfmt::skip]
pub(super) const CHECKS: &[Check] = &[
    compute("crash", "xtask crash").sizes("--points 10000", ""),
    compute("model", "xtask model").sizes("--seeds 20", ""),
    compute("faults", "xtask faults").sizes("--points 300", ""),
    compute("properties", "xtask properties").only_in_full(SHORTER_IN_CI),
    compute("backup-model", "xtask backup-model").sizes("--seeds 4..16", ""),
    compute("fuzz", "xtask fuzz --seed SEED").sizes("--seconds 60", "--seconds 300"),
    compute("releases", "xtask compat --only releases").sizes("--short", "").needs(&[History]),
    compute("sim", "xtask sim --from SEED").sizes("--debug --seeds 20", "--seeds 1000"),
    compute("sim-shards", "xtask sim --from SEED --shards").sizes("--debug --seeds 10", "--seeds 1000"),
    compute("sim-pipelines", "xtask sim --from SEED --pipelines").sizes("--debug --seeds 20", "--seeds 1000"),
    compute("sim-pipelines-shards", "xtask sim --from SEED --pipelines --shards")
        .sizes("--debug --seeds 20", "--seeds 1000"),
    compute("sim-regressions", "xtask sim --regressions crates/sim/tests/regressions.txt").sizes("--debug", ""),
    compute("planted", "xtask sim --planted").sizes("--debug", ""),
    compute("semver", "xtask compat --only api").needs(&[History]),
    compute("sanitize", "xtask sanitize").only_in_full(OWN_BUILD),
    compute("advisories", "xtask advisories").needs(&[Internet("GitHub")]),
    compute("sim-long", "xtask sim --long").only_in_full(SHORTER_IN_CI),
    compute("shard-model", "xtask shard-model").only_in_full(SHORTER_IN_CI),
    compute("loom", "xtask loom").only_in_full(SHORTER_IN_CI),
    compute("crates", "xtask release crates").only_in_full(OWN_BUILD),

    servers("redis-suites", "xtask redis-suites FIRN").needs(&[Namespace, Programs("tclsh"), CONDA, REDIS_SUITES]),
    servers("kubernetes", "xtask kubernetes FIRN").needs(&[Root, PYTHON, CONDA]),
    servers("programs", "xtask programs FIRN").sizes("--short", "").needs(&[Namespace, PYTHON, NODE]),
    servers("programs-shards", "xtask programs --shards FIRN").sizes("--short", "").needs(&[Namespace, PYTHON, NODE]),
    servers("search-suites", "xtask search-suites FIRN")
        .needs(&[Namespace, NODE, CONDA, Checkout("search-suites/om-node")]),
    servers("clients", "xtask clients FIRN").needs(&[Namespace, PYTHON, NODE]),
    servers("failover", "xtask failover FIRN").sizes("10", "50").needs(&[Namespace, PYTHON, NODE]),
    servers("http-fuzz", "xtask http-fuzz FIRN").sizes("--examples 20", "").needs(&[Namespace, PYTHON]),
    servers("alerts", "xtask alerts FIRN").needs(&[Root, Namespace, PYTHON, APT]),
    servers("packages", "xtask test-packages FIRN").needs(&[Root, APT, CONDA]),
    servers("systemd", "xtask test-packages --systemd FIRN").needs(&[Root, APT]),
    servers("kill", "xtask kill --binary FIRN").sizes("--rounds 30", ""),
    servers("cluster", "xtask cluster --binary FIRN").sizes("--seconds 2", ""),
    servers("partitions", "xtask cluster --privileged --binary FIRN")
        .sizes("--seconds 2", "")
        .needs(&[Root, Namespace]),
    servers("shards", "xtask shards --binary FIRN").sizes("--seconds 60", "").needs(&[Root, Namespace]),
    servers("redis", "xtask redis --binary FIRN").sizes("--commands 20000 --skip migration::", "").needs(&[CONDA]),
    servers("redis-shards", "xtask redis --shards --binary FIRN").sizes("--commands 20000", "").needs(&[CONDA]),
    servers("mistakes", "xtask mistakes --binary FIRN").sizes("--seeds 0..1", ""),
    servers("s3", "tests/backup/s3.sh xtask object-store").needs(&[Namespace, PYTHON]),
    servers("backup-chaos", "tests/backup/s3.sh python3 tests/backup/chaos.py --firn FIRN")
        .sizes("--kills 10", "")
        .needs(&[Namespace, PYTHON]),
    servers("azure", "tests/backup/azure.sh xtask object-store").needs(&[Namespace, NODE]),
    servers("backup-lag", "xtask backup-lag --binary FIRN").sizes("--changes 12", "").needs(&[Namespace, CONDA]),
    servers("compat", "xtask compat --only cluster").sizes("--short", "").needs(&[History]),
    servers("client-examples", "tests/clients/examples.sh FIRN")
        .needs(&[PYTHON, NODE, Programs("go mvn dotnet"), Internet("the registries of Go, Maven and NuGet")]),
    servers("compose", "xtask compose FIRN").needs(&[Root, Namespace, APT]),

    alone("console", "tests/console/run.sh FIRN").needs(&[Namespace, NODE, Programs("chromium")]),
    // With moving ranges, the longest tests exceed the suites' time limit on a busy machine.
    alone("redis-suites-shards", "xtask redis-suites --shards FIRN")
        .sizes("--short", "")
        .needs(&[Namespace, Programs("tclsh"), REDIS_SUITES]),
    alone("balance", "xtask workloads balance FIRN").sizes("256 30", ""),
    alone("busy-machine", "xtask busy-machine").sizes("--beside-build 1 --with-pauses 1", ""),
    alone("growth", "xtask workloads growth FIRN"),
    alone("churn", "xtask workloads churn FIRN server").sizes("5", ""),
    alone("churn-cluster", "xtask workloads churn FIRN cluster").only_in_full("churn is its short form"),
    alone("soak", "xtask workloads soak FIRN").only_in_full("it takes an hour").needs(&[Root]),
    alone("arm", "xtask arm").only_in_full(OWN_BUILD).needs(&[APT, ArmTarget]),
    alone("ci", ".ci/run").only_in_full("it runs before each merge"),
    alone("full-size", "xtask full-size").only_in_full(SHORTER_IN_CI).needs(&[REDIS, PYTHON, NODE]),
];

const fn compute(name: &'static str, command: &'static str) -> Check {
    Check {
        name,
        lane: Lane::Compute,
        command,
        short_args: "",
        full_args: "",
        only_in_full: None,
        needs: &[],
    }
}

const fn servers(name: &'static str, command: &'static str) -> Check {
    Check {
        lane: Lane::Servers,
        ..compute(name, command)
    }
}

const fn alone(name: &'static str, command: &'static str) -> Check {
    Check {
        lane: Lane::Alone,
        ..compute(name, command)
    }
}

impl Check {
    const fn sizes(self, short_args: &'static str, full_args: &'static str) -> Self {
        Self {
            short_args,
            full_args,
            ..self
        }
    }

    const fn only_in_full(self, reason: &'static str) -> Self {
        Self {
            only_in_full: Some(reason),
            ..self
        }
    }

    const fn needs(self, needs: &'static [Need]) -> Self {
        Self { needs, ..self }
    }

    pub(super) fn command_line(&self, is_full: bool) -> String {
        let args = if is_full {
            self.full_args
        } else {
            self.short_args
        };
        format!("{} {args}", self.command).trim_end().to_owned()
    }

    /// The script, or the command of xtask. Neighbours with the same one share files, so they never run at once.
    pub(super) fn task(&self) -> &'static str {
        self.command
            .split(' ')
            .find(|word| *word != XTASK)
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use super::*;
    use crate::{COMMANDS, HELP, root};

    const NOT_CHECKS: [&str; 8] = [
        "bench",
        "docs",
        "fix",
        "licences",
        "long",
        "move-ranges",
        "package",
        "proto",
    ];
    /// `.ci/run` runs these, and `tests/clients/examples.sh` the last.
    const PARTS_OF_CHECKS: [&str; 7] = [
        "check",
        "ci",
        "generated-clients",
        "lint",
        "manual",
        "test",
        "client-examples",
    ];

    #[test]
    fn every_command_that_checks_something_is_in_the_table() {
        let mut covered = BTreeSet::from_iter(NOT_CHECKS.into_iter().chain(PARTS_OF_CHECKS));
        for check in CHECKS {
            covered.extend(
                check
                    .command
                    .split(' ')
                    .skip_while(|word| *word != XTASK)
                    .nth(1),
            );
        }
        let commands = BTreeSet::from_iter(COMMANDS.iter().map(|command| command.0));
        let different = Vec::from_iter(commands.symmetric_difference(&covered));
        assert!(
            different.is_empty(),
            "only one of CHECKS and COMMANDS has {different:?}"
        );
    }

    #[test]
    fn every_check_runs_a_script_or_a_command_of_the_help() {
        for task in CHECKS.iter().map(Check::task) {
            assert!(
                root().join(task).is_file() || HELP.contains(&format!("\n  {task} ")),
                "{task}"
            );
        }
    }

    #[test]
    fn the_manual_lists_each_check_once() {
        let page = fs::read_to_string(root().join("docs/testing.md")).unwrap();
        let section = page
            .split("\n#")
            .find(|text| text.starts_with("## The checks\n"))
            .unwrap();
        let first_cells = section.lines().filter_map(|line| line.split('|').nth(1));
        let mut listed =
            Vec::from_iter(first_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)));
        listed.sort_unstable();
        let names = BTreeSet::from_iter(CHECKS.iter().map(|check| check.name));
        assert_eq!(names.len(), CHECKS.len(), "two checks have one name");
        assert_eq!(listed, Vec::from_iter(names));
    }
}
