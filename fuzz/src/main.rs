//! Runs the targets on the stable toolchain.
//!
//! ```text
//! firn-fuzz [TARGET...] [--seconds S | --runs N] [--seed SEED]
//! firn-fuzz TARGET FILE        run one input, for example a finding
//! firn-fuzz list               list the targets
//! firn-fuzz seeds              regenerate the seed corpus
//! ```
//!
//! Each target runs its seeds unchanged, then mutations of them: `--runs` per target, or for `--seconds` in total. The
//! same seed gives the same inputs in the same order. An input that panics or takes longer than ten seconds is saved in
//! `artifacts/TARGET/`. Mutations are unguided. Given more time, coverage-guided libFuzzer finds more.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a tool for a person at a terminal"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "a development tool, which may use the real file system and clock"
)]

use std::panic::catch_unwind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, fs, io};

use firn_fuzz::{TARGETS, Target, mutate, seeds};
use firn_io::checksum::xxh3_64;
use firn_io::rng::Rng;

/// An input that takes longer is a finding.
const TOO_SLOW: Duration = Duration::from_secs(10);
/// The default for `--seed`.
const SEED: u64 = 1;

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match words[..] {
        ["list"] => {
            TARGETS.iter().for_each(|(name, _)| println!("{name}"));
            Ok(())
        }
        ["seeds"] => write_seeds().map_err(|error| error.to_string()),
        [name, file] if target(name).is_some() && Path::new(file).is_file() => run_file(name, file),
        _ => Plan::parse(&words).and_then(|plan| plan.run()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("firn-fuzz: {message}");
            ExitCode::FAILURE
        }
    }
}

fn target(name: &str) -> Option<Target> {
    TARGETS.iter().find(|row| row.0 == name).map(|row| row.1)
}

fn fuzz_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn run_file(name: &str, file: &str) -> Result<(), String> {
    let bytes = fs::read(file).map_err(|error| format!("{file}: {error}"))?;
    if let Some(target) = target(name) {
        target(&bytes);
    }
    Ok(())
}

fn write_seeds() -> io::Result<()> {
    for (target, seeds) in seeds::all() {
        let dir = fuzz_dir().join("corpus").join(target);
        fs::create_dir_all(&dir)?;
        for (name, bytes) in seeds {
            fs::write(dir.join(name), bytes)?;
        }
    }
    Ok(())
}

fn corpus(name: &str) -> Result<Vec<(PathBuf, Vec<u8>)>, String> {
    let dir = fuzz_dir().join("corpus").join(name);
    let describe_error = |error: io::Error| format!("{}: {error}", dir.display());
    let mut paths = Vec::new();
    for entry in fs::read_dir(&dir).map_err(describe_error)? {
        paths.push(entry.map_err(describe_error)?.path());
    }
    paths.sort();
    let read = |path: PathBuf| Ok((path.clone(), fs::read(path)?));
    paths
        .into_iter()
        .map(read)
        .collect::<io::Result<_>>()
        .map_err(describe_error)
}

struct Plan {
    targets: Vec<(&'static str, Target)>,
    /// Mutations per target. If `None`, the run is limited by `time`.
    runs: Option<u64>,
    time: Duration,
    seed: u64,
}

impl Plan {
    fn parse(words: &[&str]) -> Result<Self, String> {
        let mut plan = Self {
            targets: Vec::new(),
            runs: None,
            time: Duration::from_secs(10),
            seed: SEED,
        };
        let mut words = words.iter();
        while let Some(&word) = words.next() {
            let mut number = || {
                let number = words.next().and_then(|text| text.parse().ok());
                number.ok_or_else(|| format!("{word} requires a number"))
            };
            match word {
                "--runs" => plan.runs = Some(number()?),
                "--seconds" => plan.time = Duration::from_secs(number()?),
                "--seed" => plan.seed = number()?,
                _ => match TARGETS.iter().find(|row| row.0 == word) {
                    Some(&row) => plan.targets.push(row),
                    None => return Err(format!("unknown target {word}; `list` shows all targets")),
                },
            }
        }
        if plan.targets.is_empty() {
            plan.targets = TARGETS.to_vec();
        }
        Ok(plan)
    }

    fn run(&self) -> Result<(), String> {
        println!("seed {}", self.seed);
        let time_per_target = self.time / self.targets.len() as u32;
        let mut found = 0;
        for &(name, target) in &self.targets {
            let mut inputs = corpus(name)?;
            let mut session = Session::new(name, target);
            for (_, bytes) in &inputs {
                session.try_input(bytes);
            }
            if inputs.is_empty() {
                inputs.push((PathBuf::new(), Vec::new()));
            }
            let mut rng = Rng::new(self.seed ^ xxh3_64(name.as_bytes()));
            let started = Instant::now();
            let should_continue = |done: u64| match self.runs {
                Some(runs) => done < runs,
                None => started.elapsed() < time_per_target,
            };
            let mut done = 0;
            while session.findings < 5 && should_continue(done) {
                let mut bytes = inputs[rng.index(inputs.len())].1.clone();
                let other = rng.index(inputs.len());
                mutate::mutate(&mut rng, &mut bytes, &inputs[other].1);
                session.try_input(&bytes);
                done += 1;
            }
            println!(
                "{name}: {} seeds, {done} mutations, slowest {:.1} ms",
                inputs.len(),
                session.slowest.as_secs_f64() * 1e3
            );
            found += session.findings;
        }
        match found {
            0 => Ok(()),
            _ => Err(format!("{found} findings, in fuzz/artifacts/")),
        }
    }
}

struct Session {
    name: &'static str,
    target: Target,
    slowest: Duration,
    findings: u64,
}

impl Session {
    fn new(name: &'static str, target: Target) -> Self {
        Self {
            name,
            target,
            slowest: Duration::ZERO,
            findings: 0,
        }
    }

    fn try_input(&mut self, bytes: &[u8]) {
        let target = self.target;
        // Each input starts from fresh state, so catching a panic is safe. A busy machine can slow any one run, so an
        // input counts as slow only if all three runs are.
        let mut took = Duration::MAX;
        let mut result = Ok(());
        for _ in 0..3 {
            let started = Instant::now();
            result = catch_unwind(|| target(bytes));
            took = took.min(started.elapsed());
            if result.is_err() || took < TOO_SLOW {
                break;
            }
        }
        self.slowest = self.slowest.max(took);
        if result.is_ok() && took < TOO_SLOW {
            return;
        }
        self.findings += 1;
        let kind = if result.is_ok() { "slow" } else { "crash" };
        let dir = fuzz_dir().join("artifacts").join(self.name);
        let path = dir.join(format!("{kind}-{:016x}", xxh3_64(bytes)));
        let written = fs::create_dir_all(&dir).and_then(|()| fs::write(&path, bytes));
        if let Err(error) = written {
            eprintln!("{}: {error}", path.display());
        }
        eprintln!("{kind}: cargo xtask fuzz {} {}", self.name, path.display());
    }
}
