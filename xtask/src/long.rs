//! `cargo xtask long`: runs every check of [`table`] that this machine can run.
//!
//! * Each selected check is reported: as passed, as failed, or as skipped with the reason.
//! * A pass counts only for the source, the binary and the size that it ran with. See [`record`].
//! * An interruption loses only the checks that were running.

mod needs;
mod options;
mod process;
mod record;
mod table;

use std::path::PathBuf;
use std::sync::{Mutex, OnceLock};
use std::time::Instant;
use std::{env, thread};

use self::options::Options;
use self::record::{Record, hash_of_files, hash_of_source};
use self::table::{BINARY, Check, Lane};
use crate::{Result, cargo_command, run, target};

enum Verdict {
    Passed { seconds: u64 },
    PassedEarlier { seconds: u64 },
    Skipped(String),
    Failed(String),
}

struct Outcome {
    name: &'static str,
    verdict: Verdict,
    /// The parts that the check left out, with its reasons.
    skipped_parts: Vec<String>,
}

impl Outcome {
    fn new(check: &Check, verdict: Verdict) -> Self {
        let skipped_parts = match verdict {
            Verdict::Skipped(_) => Vec::new(),
            _ => record_of(check).skipped_parts(),
        };
        Self {
            name: check.name,
            verdict,
            skipped_parts,
        }
    }

    fn print(&self) {
        let name = self.name;
        match &self.verdict {
            Verdict::Passed { seconds } => println!("passed   {name}: {seconds} s"),
            Verdict::PassedEarlier { seconds } => {
                println!("passed   {name}: {seconds} s, in an earlier run")
            }
            Verdict::Skipped(reason) => println!("skipped  {name}: {reason}"),
            Verdict::Failed(reason) => println!("FAILED   {name}: {reason}"),
        }
        for part in &self.skipped_parts {
            println!("skipped  a part of {name}: {part}");
        }
    }
}

struct Run {
    options: Options,
    /// Read at the start, because cargo may replace the file.
    xtask: PathBuf,
    source_hash: u64,
    /// `None` if the binary is built from the source.
    binary_hash: Option<u64>,
    binary: OnceLock<Result<PathBuf>>,
}

pub(crate) fn run_all(args: &[&str]) -> Result {
    let run = Run::new(Options::parse(args)?)?;
    let mut outcomes = Vec::new();
    let mut pending = Vec::new();
    for check in run.options.selected() {
        match run.verdict_without_running(check) {
            Some(verdict) => outcomes.push(Outcome::new(check, verdict)),
            None => pending.push(check),
        }
    }
    if run.options.only_lists {
        for check in pending {
            println!("to run   {}: {}", check.name, run.command_line(check));
        }
        outcomes.iter().for_each(Outcome::print);
        return Ok(());
    }
    outcomes.extend(run.run_lanes(&pending));
    summarize(outcomes, &run.options)
}

impl Run {
    fn new(options: Options) -> Result<Self> {
        Ok(Self {
            xtask: env::current_exe().map_err(|error| format!("xtask: {error}"))?,
            source_hash: hash_of_source()?,
            binary_hash: hash_of_binary(&options)?,
            binary: OnceLock::new(),
            options,
        })
    }

    fn command_line(&self, check: &Check) -> String {
        check.command_line(self.options.is_full)
    }

    /// Everything that a pass of this check counts for.
    fn inputs(&self, check: &Check) -> String {
        let line = self.command_line(check);
        let source = self.source_hash;
        match self.binary_hash {
            Some(binary) if line.contains(BINARY) => {
                format!("{line}; source {source:x}; binary {binary:x}")
            }
            _ => format!("{line}; source {source:x}"),
        }
    }

    fn verdict_without_running(&self, check: &Check) -> Option<Verdict> {
        let options = &self.options;
        if !options.repeats_passed
            && let Some(seconds) = record_of(check).seconds_of_pass(&self.inputs(check))
        {
            return Some(Verdict::PassedEarlier { seconds });
        }
        if let Some(reason) = options.reason_to_skip(check) {
            return Some(Verdict::Skipped(reason));
        }
        let lack = check
            .needs
            .iter()
            .find_map(|need| need.lack(options.has_internet))?;
        Some(Verdict::Skipped(format!("needs {lack}")))
    }

    fn run_lanes(&self, checks: &[&'static Check]) -> Vec<Outcome> {
        let run_lane = |lane: Lane, workers: usize| {
            let checks = Vec::from_iter(checks.iter().copied().filter(|check| check.lane == lane));
            let groups =
                Vec::from_iter(checks.chunk_by(|first, second| first.task() == second.task()));
            in_parallel(&groups, workers, |group| {
                group
                    .iter()
                    .map(|check| self.run_and_print(check))
                    .collect()
            })
        };
        let lanes = [(Lane::Compute, 1), (Lane::Servers, self.options.jobs)];
        let mut outcomes = in_parallel(&lanes, lanes.len(), |&(lane, workers)| {
            run_lane(lane, workers)
        });
        outcomes.extend(run_lane(Lane::Alone, 1));
        outcomes
    }

    fn run_and_print(&self, check: &Check) -> Outcome {
        let outcome = Outcome::new(check, self.run_check(check).unwrap_or_else(Verdict::Failed));
        outcome.print();
        outcome
    }

    fn run_check(&self, check: &Check) -> Result<Verdict> {
        let line = self.command_line(check);
        let words = process::expand(&line, &self.xtask, &|| self.binary())?;
        let record = record_of(check);
        let log = record.begin()?;
        println!("started  {}: {line}", check.name);
        let started = Instant::now();
        let result = process::run(&words, check.lane, self.options.is_full, log);
        let seconds = started.elapsed().as_secs();
        result
            .map_err(|error| format!("{error} after {seconds} s; see {}", record.log.display()))?;
        if hash_of_source()? != self.source_hash
            || hash_of_binary(&self.options)? != self.binary_hash
        {
            return Err(format!(
                "passed in {seconds} s, but the source or the binary has changed; run it again"
            ));
        }
        record.save_pass(&self.inputs(check), seconds)?;
        Ok(Verdict::Passed { seconds })
    }

    /// The binary of all checks. The first one that needs it builds it.
    fn binary(&self) -> Result<PathBuf> {
        if let Some(given) = &self.options.binary {
            return Ok(given.clone());
        }
        let build = || {
            run(
                "release build",
                &mut cargo_command("build --quiet --release --locked --package firn"),
            )?;
            Ok(target("release/firn"))
        };
        self.binary.get_or_init(build).clone()
    }
}

fn record_of(check: &Check) -> Record {
    Record::new(&target("long"), check.name)
}

fn hash_of_binary(options: &Options) -> Result<Option<u64>> {
    options
        .binary
        .as_ref()
        .map(|path| hash_of_files([path.clone()]))
        .transpose()
}

/// Gives the items to `workers` threads, in order.
fn in_parallel<T: Sync>(
    items: &[T],
    workers: usize,
    work: impl Fn(&T) -> Vec<Outcome> + Sync,
) -> Vec<Outcome> {
    let queue = Mutex::new(items.iter());
    let next = || queue.lock().ok()?.next();
    let drain = || Vec::from_iter(std::iter::from_fn(next).flat_map(&work));
    thread::scope(|scope| {
        let threads = Vec::from_iter((0..workers).map(|_| scope.spawn(drain)));
        let mut outcomes = Vec::new();
        for thread in threads {
            outcomes.extend(
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            );
        }
        outcomes
    })
}

/// Fails if a check has failed, or if one that the user named was skipped.
fn summarize(mut outcomes: Vec<Outcome>, options: &Options) -> Result {
    outcomes.sort_by_key(|outcome| outcome.name);
    println!("== summary");
    let mut failed = Vec::new();
    for outcome in outcomes {
        outcome.print();
        match outcome.verdict {
            Verdict::Failed(_) => failed.push(outcome.name),
            Verdict::Skipped(_) if options.names.contains(&outcome.name) => {
                failed.push(outcome.name)
            }
            _ => {}
        }
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(format!("not passed: {}", failed.join(" ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(name: &'static str, verdict: Verdict) -> Outcome {
        Outcome {
            name,
            verdict,
            skipped_parts: Vec::new(),
        }
    }

    #[test]
    fn a_failure_fails_the_run_and_a_skip_only_if_the_check_was_named() {
        let passes = |args: &[&str], verdict| {
            let outcomes = vec![
                outcome("crash", verdict),
                outcome("kill", Verdict::Passed { seconds: 1 }),
            ];
            summarize(outcomes, &Options::parse(args).unwrap()).is_ok()
        };
        assert!(!passes(&[], Verdict::Failed(String::new())));
        assert!(passes(&[], Verdict::Skipped(String::new())));
        assert!(!passes(&["crash", "kill"], Verdict::Skipped(String::new())));
    }

    #[test]
    fn the_source_the_size_and_a_binary_that_is_used_are_inputs() {
        let inputs = |args: &[&str], source_hash, binary_hash| {
            let options = Options::parse(args).unwrap();
            let check = options.selected().next().unwrap();
            let run = Run {
                options,
                xtask: PathBuf::new(),
                source_hash,
                binary_hash,
                binary: OnceLock::new(),
            };
            run.inputs(check)
        };
        let kill = inputs(&["kill"], 1, Some(1));
        assert_ne!(kill, inputs(&["kill"], 2, Some(1)));
        assert_ne!(kill, inputs(&["kill"], 1, Some(2)));
        assert_ne!(kill, inputs(&["kill"], 1, None));
        assert_ne!(kill, inputs(&["kill", "--full"], 1, Some(1)));
        assert_eq!(inputs(&["crash"], 1, Some(1)), inputs(&["crash"], 1, None));
    }

    #[test]
    fn workers_run_each_item_once() {
        let names = ["a", "b", "c", "d", "e"];
        let outcomes = in_parallel(&names, 3, |name| {
            vec![outcome(name, Verdict::Passed { seconds: 0 })]
        });
        let mut ran = Vec::from_iter(outcomes.iter().map(|outcome| outcome.name));
        ran.sort_unstable();
        assert_eq!(ran, names);
    }
}
