//! Runs a workload: threads, scheduling and latency histograms.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use firn_client::blocking::Client;
use firn_engine::{Db, Namespace, ScanOptions, WriteBatch, WriteOptions};
use hdrhistogram::Histogram;

use crate::bench::args::{BenchArgs, Distribution, Mix};
use crate::bench::plan::{self, fills};
use crate::bench::report::{self, Outcome};
use crate::bench::workload::{Chooser, Permutation, Random, Values, write_key, write_missing_key};
use crate::exit::{Exit, Failure, Result};
use crate::flags::Durability;
use crate::output::note;
use crate::signals::{self, TemporaryPath};
use crate::store::{self, Access, Batch, Op, Range, Store};
use crate::{debug_build, host};

/// `firn bench`
pub(crate) fn run(args: &BenchArgs) -> Result<()> {
    const MIN_KEY_BYTES: usize = 8;
    if args.key_size < MIN_KEY_BYTES || args.key_size > firn_engine::options::MAX_KEY_BYTES {
        return Err(Failure::usage(
            "--key-size must be between 8 bytes and the maximum key size",
        ));
    }
    if args.value_size > firn_engine::options::MAX_VALUE_BYTES {
        return Err(Failure::usage(
            "--value-size exceeds the maximum value size",
        ));
    }
    let temporary = match (&args.server, &args.data_dir) {
        (None, None) => Some(host::temp_dir("firn-bench")?),
        _ => None,
    };
    let mut temp_namespace = None;
    let dir = args
        .data_dir
        .as_deref()
        .or(temporary.as_ref().map(TemporaryPath::path));
    let mut target = match (&args.server, dir) {
        (None, Some(dir)) => {
            let db = signals::before_removal(|| store::open_db(dir, args.memory, Access::Create))?;
            let ns =
                db.namespace_or_create(args.ns.as_deref().unwrap_or(store::DEFAULT_NAMESPACE))?;
            Target(Store::Embedded { db, ns })
        }
        (server, _) => {
            let builder = args.tls.builder(&store::server(server.as_ref()))?;
            // Only the number of threads limits the concurrency.
            let builder = builder.idempotency_keys(false).connections(usize::MAX);
            let client = Client::build(builder.direct_routing(!args.no_direct_routing))?;
            let ns = match &args.ns {
                Some(ns) => ns.clone(),
                // With `--no-load`, read the existing data.
                None if args.no_load => store::DEFAULT_NAMESPACE.into(),
                None => TempNamespace::name(),
            };
            let uses_temp_namespace = args.ns.is_none() && !args.no_load;
            if uses_temp_namespace {
                // Use a short deadline for cleanup after a signal, so that an unresponsive server does not delay the
                // exit.
                let cleanup_client = args.tls.builder(&store::server(server.as_ref()))?;
                let cleanup_client =
                    Client::build(cleanup_client.deadline(Duration::from_secs(2)).retries(0))?;
                temp_namespace = Some(TempNamespace::of(client.clone(), cleanup_client, &ns)?);
            }
            if ns != store::DEFAULT_NAMESPACE {
                let created = client.create_namespace(&ns).map_err(Failure::from);
                created.map_err(|failure| {
                    if uses_temp_namespace {
                        failure.advise_if_unset(|| {
                            "without --ns, the benchmark creates a namespace, which requires the \
                             permission admin"
                                .into()
                        })
                    } else {
                        failure
                    }
                })?;
            }
            Target(Store::Remote(Box::new(client.namespace(&ns))))
        }
    };
    let mut embedded_temp_namespace = None;
    if args.ns.is_none() && args.mix.iter().any(|mix| writes(*mix)) && !target.is_empty()? {
        match &mut target.0 {
            Store::Embedded { db, ns } if !args.no_load => {
                *ns = db.namespace_or_create(&TempNamespace::name())?;
                embedded_temp_namespace = Some(ns.name().to_owned());
            }
            _ => {
                return Err(Failure::usage(
                    "this mix would overwrite or delete keys in the default namespace: leave out --no-load to use a \
                     temporary namespace, or name a namespace with --ns",
                ));
            }
        }
    }
    debug_build::warn_about_this_program();
    if let Store::Remote(client) = &target.0 {
        debug_build::warn_about_server(client);
    }
    plan::announce(args);
    let mut outcomes = Vec::new();
    let needs_data = args.mix.first().is_some_and(|mix| !fills(*mix));
    if needs_data && !args.no_load && target.is_empty()? {
        note(format_args!("loading {}", plan::volume(args, args.keys)));
        let loaded = AtomicU64::new(0);
        let done = || loaded.load(Ordering::Relaxed);
        plan::with_progress("loading", Some(args.keys), &done, || {
            target.load(args, &loaded)
        })?;
    }
    let values = Values::new(args.value_size, args.entropy, args.seed);
    for &mix in &args.mix {
        outcomes.push(Run::new(args, mix, &target, &values).execute()?);
        if fills(mix) {
            target.wait_idle(args.compact)?;
        }
    }
    report::print(args, dir, &outcomes)?;
    drop(temp_namespace);
    if let (Some(name), Store::Embedded { db, .. }) = (embedded_temp_namespace, &target.0) {
        db.drop_namespace(&name)?;
    }
    target.0.close()
}

/// A temporary namespace on a server, dropped when the benchmark finishes, fails or is interrupted.
struct TempNamespace {
    client: Client,
    name: String,
}

impl TempNamespace {
    fn name() -> String {
        format!(
            "firn-bench-{:08x}",
            firn_io::Env::os(1).entropy.next_u64() as u32
        )
    }

    /// `cleanup_client` is a client with a short deadline, used to drop the namespace after a signal.
    fn of(client: Client, cleanup_client: Client, name: &str) -> Result<Self> {
        // Long enough for a responsive server to receive the request, and too short for a user to notice.
        const GRACE_PERIOD: Duration = Duration::from_millis(100);
        let (name, dropped, leftover_name) = (name.to_owned(), name.to_owned(), name.to_owned());
        let drop = move || report_drop_failure(&dropped, cleanup_client.drop_namespace(&dropped));
        let warn_leftover = move || {
            host::wait_until(host::now() + GRACE_PERIOD);
            note(format_args!(
                "the namespace {leftover_name} may still exist; remove it with: firn ns drop {leftover_name}"
            ));
        };
        signals::on_second_signal(warn_leftover)?;
        signals::on_signal(drop)?;
        Ok(Self { client, name })
    }
}

impl Drop for TempNamespace {
    fn drop(&mut self) {
        report_drop_failure(&self.name, self.client.drop_namespace(&self.name));
    }
}

fn report_drop_failure(name: &str, dropped: std::result::Result<(), firn_client::Error>) {
    match dropped {
        Ok(()) => {}
        // The namespace was never created.
        Err(error)
            if error
                .problem()
                .is_some_and(|problem| matches!(problem.status, 403 | 404)) => {}
        Err(error) => note(format_args!("failed to drop the namespace {name}: {error}")),
    }
}

/// Whether the mix writes or deletes keys.
fn writes(mix: Mix) -> bool {
    use Mix::{Readmissing, Readrandom, Readreverse, Readseq, Seek, YcsbC};
    !matches!(
        mix,
        Readrandom | Readmissing | Readseq | Readreverse | Seek | YcsbC
    )
}

/// The store under test.
struct Target(Store);

impl Target {
    fn is_empty(&self) -> Result<bool> {
        let mut empty = true;
        let first = Range {
            keys_only: true,
            limit: Some(1),
            ..Range::default()
        };
        self.0.scan(&first, &mut |_| {
            empty = false;
            Ok(false)
        })?;
        Ok(empty)
    }

    /// Writes every key once, in random order and in large batches, and syncs the last batch.
    fn load(&self, args: &BenchArgs, loaded: &AtomicU64) -> Result<()> {
        const BATCH: u64 = 200;
        let values = Values::new(args.value_size, args.entropy, args.seed);
        let permutation = Permutation::new(args.keys, args.seed);
        let mut random = Random::new(args.seed);
        let mut key = vec![0; args.key_size];
        for first in (0..args.keys).step_by(BATCH as usize) {
            let mut batch = Batch::default();
            for i in first..args.keys.min(first + BATCH) {
                write_key(&mut key, permutation.at(i));
                let value = values.next(&mut random).to_vec();
                batch.ops.push(Op::Put {
                    key: key.clone(),
                    value,
                    expiry: None,
                });
            }
            loaded.store(first + BATCH, Ordering::Relaxed);
            let last = first + BATCH >= args.keys;
            self.0.write(
                batch,
                if last {
                    Durability::Sync
                } else {
                    Durability::Buffered
                },
            )?;
        }
        self.wait_idle(args.compact)
    }

    /// Waits for background work to finish, so that it does not affect the next workload.
    fn wait_idle(&self, compact: bool) -> Result<()> {
        if let Store::Embedded { db, ns } = &self.0 {
            if compact {
                db.flush()?;
                db.compact_range(ns, None, None)?;
            }
            db.wait_idle()?;
        }
        Ok(())
    }
}

/// The state of a running workload, shared by its threads.
struct Run<'a> {
    args: &'a BenchArgs,
    mix: Mix,
    target: &'a Target,
    values: &'a Values,
    chooser: Chooser,
    permutation: Permutation,
    /// Index of the next unclaimed operation.
    issued: AtomicU64,
    /// Number of existing keys. Inserts increase it.
    keys: AtomicU64,
    ops: u64,
    /// The keys of all operations. The last batch may be short.
    touched: u64,
    started: Instant,
}

/// Per-thread statistics.
struct ThreadStats {
    latency: Histogram<u64>,
    ops: u64,
    found: u64,
    refused: u64,
    bytes: u64,
    finished_at: Instant,
}

impl<'a> Run<'a> {
    fn new(args: &'a BenchArgs, mix: Mix, target: &'a Target, values: &'a Values) -> Self {
        let preset = match mix {
            Mix::YcsbA | Mix::YcsbB | Mix::YcsbC | Mix::YcsbE | Mix::YcsbF => Distribution::Zipf,
            Mix::YcsbD => Distribution::Latest,
            _ => Distribution::Uniform,
        };
        let touched = plan::keys_touched(args, mix).unwrap_or(u64::MAX);
        Self {
            args,
            mix,
            target,
            values,
            chooser: Chooser::new(args.distribution.unwrap_or(preset), args.keys),
            permutation: Permutation::new(args.keys, args.seed),
            issued: AtomicU64::new(0),
            keys: AtomicU64::new(args.keys),
            ops: touched.div_ceil(plan::keys_per_operation(args, mix)),
            touched,
            started: host::now(),
        }
    }

    fn execute(mut self) -> Result<Outcome> {
        let before = self.counters();
        self.started = host::now();
        let this = &self;
        let run_threads = || {
            std::thread::scope(|scope| {
                let threads: Vec<_> = (0..this.args.threads)
                    .map(|thread| scope.spawn(move || this.thread(thread)))
                    .collect();
                threads
                    .into_iter()
                    .map(|thread| match thread.join() {
                        Ok(stats) => stats,
                        Err(panic) => std::panic::resume_unwind(panic),
                    })
                    .collect()
            })
        };
        let total = plan::keys_touched(self.args, self.mix);
        let done =
            || this.issued.load(Ordering::Relaxed) * plan::keys_per_operation(this.args, this.mix);
        let thread_stats: Vec<_> =
            plan::with_progress(&report::name(self.mix), total, &done, run_threads);
        let after = self.counters();
        let mut outcome = Outcome::new(self.mix, histogram()?);
        for stats in thread_stats {
            let stats = stats?;
            outcome
                .latency
                .add(&stats.latency)
                .map_err(|e| Failure::new(Exit::Refused, e.to_string()))?;
            outcome.ops += stats.ops;
            outcome.found += stats.found;
            outcome.refused += stats.refused;
            outcome.bytes += stats.bytes;
            outcome.elapsed = outcome.elapsed.max(stats.finished_at - self.started);
        }
        outcome.stalled = Duration::from_micros(after.0 - before.0);
        outcome.written_bytes = after.1 - before.1;
        Ok(outcome)
    }

    /// Returns an embedded store's write stall time in microseconds and its bytes written to disk.
    fn counters(&self) -> (u64, u64) {
        let Store::Embedded { db, .. } = &self.target.0 else {
            return (0, 0);
        };
        let c = db.stats().counters;
        (
            c.write_stall_micros,
            c.log_bytes + c.flush_bytes + c.compaction_write_bytes,
        )
    }

    fn thread(&self, thread: u64) -> Result<ThreadStats> {
        let mut worker = Worker {
            run: self,
            random: Random::new(self.args.seed.wrapping_mul(1_000_003).wrapping_add(thread)),
            key: vec![0; self.args.key_size],
            options: self.args.durability.durability.options(),
        };
        let mut stats = ThreadStats {
            latency: histogram()?,
            ops: 0,
            found: 0,
            refused: 0,
            bytes: 0,
            finished_at: self.started,
        };
        if matches!(self.mix, Mix::Readseq | Mix::Readreverse) {
            self.scan_share(&worker, thread, &mut stats)?;
            return Ok(stats);
        }
        // Readers claim operations in chunks to reduce contention on the counter. Writers claim one at a time, so that
        // a sequential fill stays sequential.
        let reads = matches!(
            self.mix,
            Mix::Readrandom | Mix::Readmissing | Mix::Seek | Mix::YcsbC
        );
        let chunk = if reads && self.args.rate.is_none() {
            32
        } else {
            1
        };
        let deadline = self.args.duration.map(|duration| self.started + duration);
        let mut last = host::now();
        'work: loop {
            let first = self.issued.fetch_add(chunk, Ordering::Relaxed);
            for index in first..first.saturating_add(chunk) {
                if index >= self.ops || deadline.is_some_and(|deadline| last >= deadline) {
                    break 'work;
                }
                if let Some(rate) = self.args.rate {
                    let due = Duration::from_secs_f64(index as f64 / rate as f64);
                    last = self.started + due;
                    if deadline.is_some_and(|deadline| last >= deadline) {
                        break 'work;
                    }
                    host::wait_until(last);
                }
                match worker.operation(index, &mut stats) {
                    Ok(()) => stats.ops += 1,
                    Err(failure) if failure.is_refusal() => stats.refused += 1,
                    Err(failure) => return Err(failure),
                }
                let now = host::now();
                stats
                    .latency
                    .saturating_record((now - last).as_nanos() as u64);
                last = now;
            }
        }
        stats.finished_at = host::now();
        Ok(stats)
    }

    /// Scans this thread's share of the keys. Reading an entry is faster than reading the clock, so the recorded
    /// latency is the mean over a group of entries.
    fn scan_share(
        &self,
        worker: &Worker<'_, '_>,
        thread: u64,
        stats: &mut ThreadStats,
    ) -> Result<()> {
        const RUN: u64 = 256;
        let share = |part: u64| self.args.keys * part / self.args.threads;
        let (mut start, mut end) = (worker.key.clone(), worker.key.clone());
        write_key(&mut start, share(thread));
        write_key(&mut end, share(thread + 1));
        let mut left = self.ops.div_ceil(self.args.threads);
        let deadline = self.args.duration.map(|duration| self.started + duration);
        let mut last = host::now();
        let range = Range {
            start,
            end: Some(end),
            reverse: self.mix == Mix::Readreverse,
            ..Range::default()
        };
        let mut measured = 0;
        loop {
            let before = stats.ops;
            let mut more = true;
            self.target.0.scan(&range, &mut |entry| {
                stats.ops += 1;
                stats.bytes += (entry.key.len() + entry.value.len()) as u64;
                left -= 1;
                if stats.ops - measured == RUN {
                    let now = host::now();
                    let mean = (now - last).as_nanos() as u64 / RUN;
                    stats.latency.saturating_record_n(mean, RUN);
                    self.issued.fetch_add(RUN, Ordering::Relaxed);
                    (last, measured) = (now, stats.ops);
                    more = deadline.is_none_or(|deadline| now < deadline);
                }
                more &= left > 0;
                Ok(more)
            })?;
            // With `--duration`, repeat the scan until the deadline.
            if !more || deadline.is_none() || stats.ops == before {
                break;
            }
        }
        stats.found = stats.ops;
        stats.finished_at = host::now();
        // Record the last, partial group.
        let unmeasured = stats.ops - measured;
        if let Some(mean) = ((stats.finished_at - last).as_nanos() as u64).checked_div(unmeasured) {
            stats.latency.saturating_record_n(mean, unmeasured);
        }
        Ok(())
    }
}

/// One thread of a run.
struct Worker<'r, 'a> {
    run: &'r Run<'a>,
    random: Random,
    key: Vec<u8>,
    options: WriteOptions,
}

/// The operation chosen for one step of a workload.
enum Step {
    Get,
    Put,
    Insert,
    Scan(u64),
    Modify,
}

impl Worker<'_, '_> {
    fn operation(&mut self, index: u64, stats: &mut ThreadStats) -> Result<()> {
        let (args, mix) = (self.run.args, self.run.mix);
        let choose = |random: &mut Random, percent, common, rare| {
            if random.below(100) < percent {
                common
            } else {
                rare
            }
        };
        let operation = match mix {
            Mix::Fillseq | Mix::Fillrandom => return self.fill(index, stats),
            Mix::Readmissing => return self.miss(stats),
            Mix::Deleterandom => return self.delete(),
            Mix::Overwrite => Step::Put,
            Mix::Readrandom | Mix::YcsbC | Mix::Readseq | Mix::Readreverse => Step::Get,
            Mix::Seek => Step::Scan(args.scan_length),
            Mix::Mixed | Mix::YcsbA => choose(&mut self.random, 50, Step::Get, Step::Put),
            Mix::YcsbB => choose(&mut self.random, 95, Step::Get, Step::Put),
            Mix::YcsbD => choose(&mut self.random, 95, Step::Get, Step::Insert),
            Mix::YcsbE => {
                let entries = 1 + self.random.below(100);
                choose(&mut self.random, 95, Step::Scan(entries), Step::Insert)
            }
            Mix::YcsbF => choose(&mut self.random, 50, Step::Get, Step::Modify),
        };
        let key_number = match operation {
            Step::Insert => self.run.keys.fetch_add(1, Ordering::Relaxed),
            _ => {
                let keys = self.run.keys.load(Ordering::Relaxed);
                self.run.chooser.next(&mut self.random, keys)
            }
        };
        write_key(&mut self.key, key_number);
        match operation {
            Step::Get => self.get(stats),
            Step::Put | Step::Insert => self.put(stats),
            Step::Scan(entries) => self.scan(entries, stats),
            Step::Modify => {
                self.get(stats)?;
                self.put(stats)
            }
        }
    }

    fn get(&mut self, stats: &mut ThreadStats) -> Result<()> {
        let bytes = match &self.run.target.0 {
            Store::Embedded { db, ns } => db.get_in(ns, &self.key)?.map(|value| value.len()),
            Store::Remote(client) => client.get(&self.key)?.map(|entry| entry.value.len()),
        };
        if let Some(bytes) = bytes {
            stats.found += 1;
            stats.bytes += (self.key.len() + bytes) as u64;
        }
        Ok(())
    }

    fn miss(&mut self, stats: &mut ThreadStats) -> Result<()> {
        let number = self.random.below(self.run.args.keys);
        write_missing_key(&mut self.key, self.run.args.key_size, number);
        self.get(stats)
    }

    fn put(&mut self, stats: &mut ThreadStats) -> Result<()> {
        let value = self.run.values.next(&mut self.random);
        stats.bytes += (self.key.len() + value.len()) as u64;
        match &self.run.target.0 {
            Store::Embedded { db, ns } => put_one(db, ns, &self.key, value, &self.options),
            store => {
                let (key, value) = (self.key.clone(), value.to_vec());
                let ops = vec![Op::Put {
                    key,
                    value,
                    expiry: None,
                }];
                let batch = Batch {
                    requires: Vec::new(),
                    ops,
                };
                store
                    .write(batch, self.run.args.durability.durability)
                    .map(drop)
            }
        }
    }

    /// Writes one batch of `--batch` puts.
    fn fill(&mut self, index: u64, stats: &mut ThreadStats) -> Result<()> {
        let args = self.run.args;
        let mut encoded = WriteBatch::new();
        let mut batch = Batch::default();
        for i in index * args.batch..self.run.touched.min((index + 1) * args.batch) {
            let number = match self.run.mix {
                Mix::Fillseq => i % args.keys,
                _ => self.run.permutation.at(i % args.keys),
            };
            write_key(&mut self.key, number);
            let value = self.run.values.next(&mut self.random);
            stats.bytes += (self.key.len() + value.len()) as u64;
            match &self.run.target.0 {
                Store::Embedded { ns, .. } => {
                    encoded.put(ns, &self.key, value)?;
                }
                Store::Remote(_) => {
                    let (key, value) = (self.key.clone(), value.to_vec());
                    batch.ops.push(Op::Put {
                        key,
                        value,
                        expiry: None,
                    });
                }
            }
        }
        match &self.run.target.0 {
            Store::Embedded { db, .. } => db.write(encoded, &self.options).map(drop)?,
            store => drop(store.write(batch, args.durability.durability)?),
        }
        Ok(())
    }

    fn delete(&mut self) -> Result<()> {
        write_key(
            &mut self.key,
            self.run.chooser.next(&mut self.random, self.run.args.keys),
        );
        match &self.run.target.0 {
            Store::Embedded { db, ns } => {
                let mut batch = WriteBatch::new();
                batch.delete(ns, &self.key)?;
                db.write(batch, &self.options)?;
            }
            store => {
                let ops = vec![Op::Delete {
                    key: self.key.clone(),
                }];
                let batch = Batch {
                    requires: Vec::new(),
                    ops,
                };
                store.write(batch, self.run.args.durability.durability)?;
            }
        }
        Ok(())
    }

    fn scan(&mut self, entries: u64, stats: &mut ThreadStats) -> Result<()> {
        match &self.run.target.0 {
            Store::Embedded { db, ns } => {
                let start = std::ops::Bound::Included(self.key.clone());
                let mut scan = db.scan(
                    ns,
                    ScanOptions {
                        start,
                        ..ScanOptions::all()
                    },
                )?;
                let mut left = entries;
                while left > 0 && scan.next()? {
                    stats.bytes += (scan.key().len() + scan.value().len()) as u64;
                    left -= 1;
                }
                stats.found += u64::from(left < entries);
                Ok(())
            }
            store => {
                let start = self.key.clone();
                let range = Range {
                    start,
                    limit: Some(entries),
                    ..Range::default()
                };
                let mut any = false;
                store.scan(&range, &mut |entry| {
                    any = true;
                    stats.bytes += (entry.key.len() + entry.value.len()) as u64;
                    Ok(true)
                })?;
                stats.found += u64::from(any);
                Ok(())
            }
        }
    }
}

fn put_one(
    db: &Db,
    ns: &Namespace,
    key: &[u8],
    value: &[u8],
    options: &WriteOptions,
) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.put(ns, key, value)?;
    db.write(batch, options)?;
    Ok(())
}

/// A histogram from 1 ns to one minute, with three significant digits.
fn histogram() -> Result<Histogram<u64>> {
    const MAX_NANOS: u64 = 60_000_000_000;
    Histogram::new_with_bounds(1, MAX_NANOS, 3)
        .map_err(|error| Failure::new(Exit::Refused, error.to_string()))
}
