//! Runs the command line of a check as a process with a time limit.

use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;

use super::table::{BINARY, Lane, SEED, XTASK};
use crate::{Result, remove_package_variables, root, tools};

/// The time limits of one check with its builds, as arguments of `timeout`.
const LIMIT: &str = "2h";
const FULL_SIZE_LIMIT: &str = "24h";
const TIMED_OUT: i32 = 124;

/// `timeout` ends a process group of its own, so the trap passes Ctrl-C on. `times` logs the processor time.
const WITH_LIMIT: &str =
    r#"timeout -k 30 "$@" & trap "kill $!" INT TERM HUP; wait $!; code=$?; times; exit $code"#;

/// With one of these, a check would test less, or something else, than its record says.
const NARROWING_VARIABLES: [&str; 9] = [
    "CONSOLE_KEYS",
    "CONSOLE_SOURCE",
    "CONSOLE_TESTS",
    "FIRN_MODEL_SEED",
    "JOBS",
    "PROGRAMS",
    "SERVERS",
    "TESTED_BINARY",
    "UPDATE",
];

const SEEDS_PER_DAY: u64 = 1_000;
const SECONDS_PER_DAY: u64 = 86_400;

/// Splits a command line of the table, and replaces its placeholders.
pub(super) fn expand(
    line: &str,
    xtask: &Path,
    binary: &dyn Fn() -> Result<PathBuf>,
) -> Result<Vec<OsString>> {
    let mut words = Vec::new();
    for word in line.split(' ') {
        words.push(match word {
            XTASK => xtask.into(),
            BINARY => binary()?.into(),
            SEED => first_seed_of_today().to_string().into(),
            _ => word.into(),
        });
    }
    Ok(words)
}

fn first_seed_of_today() -> u64 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    now.as_secs() / SECONDS_PER_DAY * SEEDS_PER_DAY
}

pub(super) fn run(words: &[OsString], lane: Lane, is_full: bool, log: File) -> Result {
    let mut command = Command::new("env");
    // macOS has no `timeout`.
    if tools::is_on_path("timeout") {
        let limit = if is_full { FULL_SIZE_LIMIT } else { LIMIT };
        command.args(["sh", "-c", WITH_LIMIT, "sh", limit]);
    }
    if lane == Lane::Compute {
        command.arg("nice");
    }
    command.args(words).current_dir(root());
    remove_package_variables(&mut command);
    for name in NARROWING_VARIABLES {
        command.env_remove(name);
    }
    let errors = log.try_clone().map_err(|error| error.to_string())?;
    command.stdin(Stdio::null()).stdout(log).stderr(errors);
    let status = command.status().map_err(|error| error.to_string())?;
    match status.code() {
        Some(0) => Ok(()),
        Some(TIMED_OUT) => Err("timed out".into()),
        _ => Err(status.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_status_of_the_check_decides() {
        let run_line = |line| {
            let words = expand(line, Path::new("test"), &|| Ok("a path with spaces".into()))?;
            run(
                &words,
                Lane::Servers,
                false,
                File::create("/dev/null").unwrap(),
            )
        };
        assert_eq!(run_line("xtask -n FIRN"), Ok(()));
        assert_eq!(run_line("xtask -z FIRN"), Err("exit status: 1".into()));
        assert!(run_line("no-such-program").is_err());
    }
}
