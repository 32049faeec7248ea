//! `cargo xtask sim`: runs many seeds or reruns one. `--help` lists the flags.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line tool"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "a command-line tool that uses real threads and the wall clock"
)]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "test code")]

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use firn_replica::planted::Bug;
use firn_sim::history::Counts;
use firn_sim::pipelines::swarm::PipelinePlan;
use firn_sim::runtime::{run_pipeline_plan, run_plan, run_shard_plan};
use firn_sim::shards::swarm::ShardPlan;
use firn_sim::swarm::{Fault, Plan, Report};

const HELP: &str = "\
cargo xtask sim [FLAGS]     Simulate one cluster per seed, inject faults and check invariants

  --seeds N        Number of seeds (default 200)
  --from S         First seed (default 0)
  --seed S         Single seed to run, with its event log
  --nodes N        Cluster size, 1 to 9, or mix: 3 for even seeds, 5 for odd (default mix)
  --shards         Simulate a store of two or three shards, each of 1 or 3 nodes unless --nodes is given
  --pipelines      Send Redis pipelines as bytes, instead of the other workloads
  --minutes M      Time limit, regardless of --seeds
  --jobs J         Number of threads (default 1)
  --only A,B       Faults to inject, excluding all others
  --without A,B    Faults to exclude
  --regressions F  File of seeds to run, one per line: seed, nodes or \"shards\", description
  --keep-going     Continue after a seed fails
  --bug NAME       Planted bug to enable; needs the feature planted-bugs
";

/// A seed that runs this long is reported as hanging. A normal seed takes less than a second.
const HANG_THRESHOLD: Duration = Duration::from_secs(120);

#[derive(Clone, Debug)]
struct Args {
    seeds: u64,
    from: u64,
    one: Option<u64>,
    nodes: Option<u64>,
    minutes: Option<u64>,
    jobs: u64,
    only: Option<BTreeSet<Fault>>,
    without: BTreeSet<Fault>,
    regressions: Option<String>,
    keeps_going: bool,
    is_sharded: bool,
    has_pipelines: bool,
    bug: Option<Bug>,
}

/// What a seed simulates.
#[derive(Clone, Copy, Debug)]
enum Layout {
    /// One cluster of this many nodes.
    Cluster(u64),
    /// A sharded store.
    Shards,
}

fn bug(name: &str) -> Result<Bug, String> {
    if !cfg!(feature = "planted-bugs") {
        return Err("--bug needs a build with the feature planted-bugs".into());
    }
    let all = || Bug::ALL.into_iter().chain(Bug::SHARDED);
    let found = all().find(|bug| format!("{bug:?}").eq_ignore_ascii_case(name));
    found.ok_or_else(|| {
        format!(
            "unknown bug {name}; valid bugs: {:?}",
            Vec::from_iter(all())
        )
    })
}

fn names(faults: &BTreeSet<Fault>) -> String {
    let names: Vec<String> = faults.iter().map(|fault| fault.name()).collect();
    names.join(",")
}

fn faults(text: &str) -> Result<BTreeSet<Fault>, String> {
    let all = || {
        Fault::ALL
            .into_iter()
            .chain(Fault::PARTIAL)
            .chain(Fault::SHARDED)
            .chain(Fault::OF_PIPELINES)
            .chain([Fault::Refuse])
    };
    let find = |name: &str| {
        let known = all().find(|fault| fault.name() == name);
        known.ok_or_else(|| {
            let all: Vec<String> = all().map(Fault::name).collect();
            format!("unknown fault {name}; valid faults: {}", all.join(", "))
        })
    };
    text.split(',').map(find).collect()
}

impl Args {
    fn parse() -> Result<Self, String> {
        let mut parsed = Self {
            seeds: 200,
            from: 0,
            one: None,
            nodes: None,
            minutes: None,
            jobs: 1,
            only: None,
            without: BTreeSet::new(),
            regressions: None,
            keeps_going: false,
            is_sharded: false,
            has_pipelines: false,
            bug: None,
        };
        let mut args = std::env::args().skip(1);
        while let Some(flag) = args.next() {
            let mut value = || args.next().ok_or(format!("{flag} requires a value"));
            let number = |text: String| {
                let number = text.parse::<u64>();
                number.map_err(|_| format!("{flag} requires a number, got {text}"))
            };
            match flag.as_str() {
                "--seeds" => parsed.seeds = number(value()?)?,
                "--from" => parsed.from = number(value()?)?,
                "--seed" => parsed.one = Some(number(value()?)?),
                "--nodes" => {
                    let text = value()?;
                    parsed.nodes = match text.as_str() {
                        "mix" => None,
                        _ => Some(number(text)?),
                    };
                    if parsed.nodes.is_some_and(|n| n == 0 || n > 9) {
                        return Err("--nodes must be 1 to 9, or mix".into());
                    }
                }
                "--minutes" => parsed.minutes = Some(number(value()?)?),
                "--jobs" => parsed.jobs = number(value()?)?.max(1),
                "--only" => parsed.only = Some(faults(&value()?)?),
                "--without" => parsed.without = faults(&value()?)?,
                "--regressions" => parsed.regressions = Some(value()?),
                "--keep-going" => parsed.keeps_going = true,
                "--shards" => parsed.is_sharded = true,
                "--pipelines" => parsed.has_pipelines = true,
                "--bug" => parsed.bug = Some(bug(&value()?)?),
                "--help" | "-h" => return Err(HELP.into()),
                _ => return Err(format!("unknown flag {flag}\n\n{HELP}")),
            }
        }
        Ok(parsed)
    }

    fn layout_of(&self, seed: u64) -> Layout {
        if self.is_sharded {
            Layout::Shards
        } else {
            Layout::Cluster(self.nodes.unwrap_or([3, 5][(seed % 2) as usize]))
        }
    }

    /// Applies `--only` and `--without`, and returns the names of the remaining faults.
    fn select_faults(&self, faults: &mut BTreeSet<Fault>) -> String {
        if let Some(only) = &self.only {
            faults.clone_from(only);
        }
        faults.retain(|fault| !self.without.contains(fault));
        if faults.is_empty() {
            faults.insert(Fault::Kill);
        }
        names(faults)
    }

    /// Runs a seed. Returns a description of its plan, and its report.
    fn run_seed(&self, seed: u64, layout: Layout) -> (String, Report) {
        #[cfg(feature = "planted-bugs")]
        firn_replica::planted::plant(self.bug);
        if self.has_pipelines {
            return self.run_pipelines(seed, layout);
        }
        match layout {
            Layout::Cluster(nodes) => {
                let mut plan = Plan::new(seed, nodes);
                let faults = self.select_faults(&mut plan.faults);
                (format!("{nodes} nodes, faults {faults}"), run_plan(plan))
            }
            Layout::Shards => {
                let mut plan = ShardPlan::new(seed);
                if let Some(nodes) = self.nodes {
                    plan.store.nodes.fill(nodes);
                }
                let faults = self.select_faults(&mut plan.store.faults);
                let description =
                    format!("shards of {:?} nodes, faults {faults}", plan.store.nodes);
                (description, run_shard_plan(plan))
            }
        }
    }

    fn run_pipelines(&self, seed: u64, layout: Layout) -> (String, Report) {
        let mut plan = match layout {
            Layout::Cluster(nodes) => PipelinePlan::new(seed, nodes),
            Layout::Shards => PipelinePlan::sharded(seed),
        };
        if let Some(nodes) = self.nodes {
            plan.store.nodes.fill(nodes);
        }
        let faults = self.select_faults(&mut plan.store.faults);
        let description = format!("pipelines on {:?} nodes, faults {faults}", plan.store.nodes);
        (description, run_pipeline_plan(plan))
    }

    /// Returns the seeds to run.
    fn work(&self) -> Result<Vec<(u64, Layout)>, String> {
        if let Some(path) = &self.regressions {
            let text = std::fs::read_to_string(path).map_err(|e| format!("{path}: {e}"))?;
            let lines = text.lines().map(str::trim);
            let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
            let parse = |line: &str| {
                let mut words = line.split_whitespace();
                match (words.next()?.parse().ok()?, words.next()?) {
                    (seed, "shards") => Some((seed, Layout::Shards)),
                    (seed, nodes) => Some((seed, Layout::Cluster(nodes.parse().ok()?))),
                }
            };
            return lines
                .map(|line| parse(line).ok_or_else(|| format!("{path}: invalid line {line:?}")))
                .collect();
        }
        let seeds = match self.one {
            Some(seed) => seed..seed + 1,
            None => self.from..self.from.saturating_add(self.seeds),
        };
        Ok(seeds.map(|seed| (seed, self.layout_of(seed))).collect())
    }

    /// Returns the command line that reproduces a run.
    fn repro_command(&self, seed: u64, layout: Layout) -> String {
        let mut command = format!("cargo xtask sim --seed {seed}");
        command += &match (layout, self.nodes) {
            (Layout::Cluster(nodes), _) => format!(" --nodes {nodes}"),
            (Layout::Shards, Some(nodes)) => format!(" --shards --nodes {nodes}"),
            (Layout::Shards, None) => " --shards".into(),
        };
        if self.has_pipelines {
            command += " --pipelines";
        }
        if let Some(bug) = self.bug {
            command += &format!(" --bug {bug:?}");
        }
        if let Some(only) = &self.only {
            command += &format!(" --only {}", names(only));
        }
        if !self.without.is_empty() {
            command += &format!(" --without {}", names(&self.without));
        }
        command
    }
}

#[derive(Default)]
struct Summary {
    seeds: u64,
    failed: u64,
    undecided: u64,
    snapshots: u64,
    compared: u64,
    counts: Counts,
    simulated: Duration,
    happened: BTreeMap<Fault, u64>,
    events: BTreeMap<&'static str, u64>,
}

impl Summary {
    fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.failed += u64::from(!report.violations.is_empty());
        self.undecided += report.undecided;
        self.snapshots += report.snapshots;
        self.compared += report.compared;
        self.counts += report.counts;
        self.simulated += report.simulated;
        for (fault, count) in &report.happened {
            *self.happened.entry(*fault).or_default() += count;
        }
        for (event, count) in &report.events {
            *self.events.entry(event).or_default() += count;
        }
    }

    fn print(&self, took: Duration) {
        let rate = self.seeds as f64 / took.as_secs_f64();
        let times = self.simulated.as_secs_f64() / took.as_secs_f64();
        println!(
            "{} seeds in {took:.1?} ({rate:.1} per second, {times:.0}x real time): {} failed, {} \
             histories undecided",
            self.seeds, self.failed, self.undecided
        );
        println!(
            "{} writes acknowledged, {} with unknown outcome, {} reads, {} requests rejected, {} \
             snapshots sent, {} content comparisons",
            self.counts.writes,
            self.counts.unknown,
            self.counts.reads,
            self.counts.refused,
            self.snapshots,
            self.compared
        );
        println!(
            "{} commands for hot keys, {} blocking pops, {} scripts that scan, {} on leases, {} with a read set",
            self.counts.hot_commands,
            self.counts.blocking_pops,
            self.counts.scanning_scripts,
            self.counts.lease_scripts,
            self.counts.read_sets
        );
        let faults: Vec<String> = self
            .happened
            .iter()
            .map(|(fault, count)| format!("{} {count}", fault.name()))
            .collect();
        println!("faults: {}", faults.join(", "));
        if !self.events.is_empty() {
            let events = self
                .events
                .iter()
                .map(|(event, count)| format!("{event} {count}"));
            println!("events: {}", Vec::from_iter(events).join(", "));
        }
    }
}

fn main() -> ExitCode {
    match Args::parse().and_then(|args| Ok((args.work()?, args))) {
        Ok((work, args)) => run(&Arc::new(args), work),
        Err(message) => {
            eprintln!("{message}");
            ExitCode::from(2)
        }
    }
}

fn run(args: &Arc<Args>, work: Vec<(u64, Layout)>) -> ExitCode {
    let begin = Instant::now();
    let end = args.minutes.map(|m| begin + Duration::from_secs(60 * m));
    let is_alone = work.len() == 1;
    let (work, next) = (Arc::new(work), Arc::new(AtomicU64::new(0)));
    let (summary, is_over) = (
        Arc::new(Mutex::new(Summary::default())),
        Arc::new(AtomicBool::new(false)),
    );
    let running: Arc<Mutex<BTreeMap<u64, (String, Instant)>>> = Arc::default();
    let threads: Vec<_> = (0..args.jobs)
        .map(|job| {
            let running = Arc::clone(&running);
            let (args, work, next) = (Arc::clone(args), Arc::clone(&work), Arc::clone(&next));
            let (summary, is_over) = (Arc::clone(&summary), Arc::clone(&is_over));
            std::thread::spawn(move || {
                while !is_over.load(Ordering::Relaxed) && end.is_none_or(|end| Instant::now() < end)
                {
                    let at = next.fetch_add(1, Ordering::Relaxed) as usize;
                    let Some(&(seed, layout)) = work.get(at) else {
                        return;
                    };
                    let started = (args.repro_command(seed, layout), Instant::now());
                    running.lock().unwrap().insert(job, started);
                    let (description, report) = args.run_seed(seed, layout);
                    running.lock().unwrap().remove(&job);
                    let mut summary = summary.lock().unwrap();
                    summary.add(&report);
                    if is_alone {
                        println!("{report:#?}");
                    }
                    if !report.violations.is_empty() {
                        println!("seed {seed}, {description}:");
                        for violation in &report.violations {
                            println!("  {violation}");
                        }
                        println!("again: {}", args.repro_command(seed, layout));
                        is_over.fetch_or(!args.keeps_going, Ordering::Relaxed);
                    }
                }
            })
        })
        .collect();
    while threads.iter().any(|thread| !thread.is_finished()) {
        std::thread::sleep(Duration::from_millis(50));
        for (repro, started) in running.lock().unwrap().values_mut() {
            if started.elapsed() > HANG_THRESHOLD {
                eprintln!("still running after {HANG_THRESHOLD:?}: {repro}");
                *started = Instant::now();
            }
        }
    }
    for thread in threads {
        thread.join().unwrap();
    }
    let summary = summary.lock().unwrap();
    summary.print(begin.elapsed());
    ExitCode::from(u8::from(summary.failed > 0))
}
