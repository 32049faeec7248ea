//! The arguments of `cargo xtask long`.

use std::path::PathBuf;

use super::table::{CHECKS, Check};
use crate::{Result, redis};

/// Checks with servers mostly wait, so this many fit on two cores.
const DEFAULT_JOBS: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Options {
    /// Empty for all checks.
    pub(super) names: Vec<&'static str>,
    skipped: Vec<&'static str>,
    pub(super) binary: Option<PathBuf>,
    pub(super) jobs: usize,
    pub(super) is_full: bool,
    pub(super) has_internet: bool,
    pub(super) repeats_passed: bool,
    pub(super) only_lists: bool,
}

impl Options {
    pub(super) fn parse(args: &[&str]) -> Result<Self> {
        let mut options = Self {
            jobs: DEFAULT_JOBS,
            ..Self::default()
        };
        let mut args = args.iter().copied();
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or(format!("{arg} needs a value"));
            match arg {
                "--full" => options.is_full = true,
                "--internet" => options.has_internet = true,
                "--again" => options.repeats_passed = true,
                "--list" => options.only_lists = true,
                "--binary" => options.binary = Some(redis::binary(value()?)?),
                "--skip" => options.skipped.push(known_name(value()?)?),
                "--jobs" => match value()?.parse() {
                    Ok(jobs @ 1..) => options.jobs = jobs,
                    _ => return Err("--jobs needs a positive number".into()),
                },
                _ if arg.starts_with('-') => {
                    return Err(format!("long has no flag {arg}; see `cargo xtask help`"));
                }
                name => options.names.push(known_name(name)?),
            }
        }
        Ok(options)
    }

    pub(super) fn selected(&self) -> impl Iterator<Item = &'static Check> {
        CHECKS
            .iter()
            .filter(|check| self.names.is_empty() || self.names.contains(&check.name))
    }

    pub(super) fn reason_to_skip(&self, check: &Check) -> Option<String> {
        if self.skipped.contains(&check.name) {
            return Some("left out with --skip".into());
        }
        if self.is_full || self.names.contains(&check.name) {
            return None;
        }
        Some(format!("{}; name it, or pass --full", check.only_in_full?))
    }
}

fn known_name(name: &str) -> Result<&'static str> {
    match CHECKS.iter().find(|check| check.name == name) {
        Some(check) => Ok(check.name),
        None => Err(format!(
            "there is no check {name}; `cargo xtask long --list` names them"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_argument_is_refused() {
        for args in [
            &["crsh"][..],
            &["--skip", "crsh"],
            &["--ful"],
            &["--jobs", "0"],
            &["--binary"],
        ] {
            assert!(Options::parse(args).is_err(), "{args:?}");
        }
    }

    #[test]
    fn a_check_without_a_short_form_runs_by_name_or_at_full_size() {
        let check = CHECKS
            .iter()
            .find(|check| check.name == "full-size")
            .unwrap();
        let runs = |args: &[&str]| {
            Options::parse(args)
                .unwrap()
                .reason_to_skip(check)
                .is_none()
        };
        assert!(!runs(&[]));
        assert!(runs(&["full-size"]));
        assert!(runs(&["--full"]));
        assert!(!runs(&["--full", "--skip", "full-size"]));
    }
}
