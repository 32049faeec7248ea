//! Model-checks writers, failing fsyncs, readers and callbacks, up to a bound on preemptions. The WAL is a model. The
//! durable position is tracked in variables that the model checker does not see.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::sync::Arc;
use std::sync::Mutex as StdMutex;
use std::sync::atomic::{AtomicU64 as StdAtomicU64, Ordering::SeqCst};

use super::*;

const OPS: u64 = 2;

#[derive(Default)]
struct Commit {
    batches: u64,
    queue: Queue,
}

#[derive(Clone, Copy)]
struct Enqueued {
    last: SeqNo,
    lsn: Lsn,
    acked: bool,
}

/// A model of `commit` with batches of two operations. Batch `n` ends at WAL position `n`.
struct Harness {
    commit: Mutex<Commit>,
    published: Published,
    acks: Acks,
    /// The memtable contents, indexed by sequence number.
    memtable: [AtomicU64; 7],
    /// Held during an fsync; true once the WAL has failed.
    sync: Mutex<bool>,
    appended: AtomicU64,
    synced: AtomicU64,
    /// Which sync fails, counted from 1.
    fails: Option<u64>,
    syncs: StdAtomicU64,
    durable: StdAtomicU64,
    /// For each batch, the WAL position that must be durable before the batch is visible.
    needs: StdMutex<Vec<u64>>,
    results: StdMutex<Vec<(u64, bool)>>,
}

impl Harness {
    fn new(fails: Option<u64>) -> Arc<Self> {
        Arc::new(Self {
            commit: Mutex::new(Commit::default()),
            published: Published::default(),
            acks: Acks::default(),
            memtable: std::array::from_fn(|_| AtomicU64::new(0)),
            sync: Mutex::new(false),
            appended: AtomicU64::new(0),
            synced: AtomicU64::new(0),
            fails,
            syncs: StdAtomicU64::new(0),
            durable: StdAtomicU64::new(0),
            needs: StdMutex::default(),
            results: StdMutex::default(),
        })
    }

    fn enqueue(&self, sync: bool) -> Enqueued {
        let mut commit = self.commit.lock();
        commit.batches += 1;
        let batch = commit.batches;
        let (last, lsn) = (SeqNo(batch * OPS), Lsn(batch));
        self.appended.store(batch, Ordering::Release);
        for seqno in last.0 + 1 - OPS..=last.0 {
            self.memtable[seqno as usize].store(seqno, Ordering::Relaxed);
        }
        {
            let mut needs = self.needs.lock().unwrap();
            let before = needs.last().copied().unwrap_or(0);
            needs.push(if sync { batch } else { before });
        }
        let acked = commit.queue.place(&self.published, last, lsn, sync);
        Enqueued { last, lsn, acked }
    }

    /// Syncs everything appended so far and publishes it, as the WAL's sync listener does.
    fn sync_to(&self, lsn: Lsn) -> Result<()> {
        if self.synced.load(Ordering::Acquire) >= lsn.0 {
            return Ok(());
        }
        let mut failed = self.sync.lock();
        if self.synced.load(Ordering::Acquire) >= lsn.0 {
            return Ok(());
        }
        let target = self.appended.load(Ordering::Acquire);
        if *failed || self.fails == Some(self.syncs.fetch_add(1, SeqCst) + 1) {
            *failed = true;
            self.acks.fail(&self.published, &error());
            return Err(error());
        }
        self.durable.store(target, SeqCst);
        self.publish_synced(Lsn(target));
        self.synced.store(target, Ordering::Release);
        Ok(())
    }

    fn publish_synced(&self, synced: Lsn) {
        self.commit.lock().queue.advance(&self.published, synced);
        self.acks.run(&self.published);
    }

    fn sync_log(&self, lsn: Lsn) -> Result<()> {
        self.make_durable(lsn)?;
        self.publish_synced(Lsn(self.synced.load(Ordering::Acquire)));
        Ok(())
    }

    /// A thread that only waited for an fsync publishes nothing: the syncing thread already has.
    fn make_durable(&self, lsn: Lsn) -> Result<()> {
        self.sync_to(lsn)
            .inspect_err(|error| self.acks.fail(&self.published, error))
    }

    fn write(&self, sync: bool) {
        let placed = self.enqueue(sync);
        let is_acked = placed.acked
            || self.published.get() >= placed.last
            || self.make_durable(placed.lsn).is_ok();
        if is_acked {
            assert!(
                self.read() >= placed.last,
                "an acknowledged write is not visible"
            );
        }
    }

    fn submit(self: &Arc<Self>, sync: bool) {
        let placed = self.enqueue(sync);
        let (harness, last) = (Arc::downgrade(self), placed.last);
        let done = Box::new(move |result: Result<()>| {
            let harness = harness.upgrade().unwrap();
            if result.is_ok() {
                assert!(
                    harness.read() >= last,
                    "an acknowledged write is not visible"
                );
            }
            harness
                .results
                .lock()
                .unwrap()
                .push((last.0, result.is_ok()));
        });
        if self.acks.add(&self.published, last, done) {
            // The background sync.
            let _ = self.sync_log(placed.lsn);
        }
    }

    /// Checks that every published operation is in the memtable, and durable if required.
    fn read(&self) -> SeqNo {
        let published = self.published.get();
        assert_eq!(published.0 % OPS, 0, "a batch is partly visible");
        for seqno in 1..=published.0 {
            let found = self.memtable[seqno as usize].load(Ordering::Relaxed);
            assert_eq!(found, seqno, "a published write is missing");
        }
        if published.0 > 0 {
            let needs = self.needs.lock().unwrap()[(published.0 / OPS - 1) as usize];
            let durable = self.durable.load(SeqCst);
            assert!(durable >= needs, "a write is visible before it is durable");
        }
        published
    }

    fn read_twice(&self) {
        let first = self.read();
        assert!(
            self.read() >= first,
            "the published sequence number decreased"
        );
    }

    /// After all threads: every callback ran once, with the right result.
    fn end(&self, submitted: usize) {
        self.acks.fail(&self.published, &error());
        let mut results = self.results.lock().unwrap().clone();
        results.sort_unstable();
        assert_eq!(results.len(), submitted, "{results:?}");
        assert!(results.windows(2).all(|pair| pair[0].0 < pair[1].0));
        let published = self.published.get().0;
        for (last, is_ok) in results {
            assert_eq!(is_ok, last <= published, "batch up to {last}");
        }
        if self.fails.is_none() {
            assert!(self.commit.lock().queue.is_empty());
        }
    }
}

fn error() -> Error {
    Error::Poisoned("the log failed".into())
}

/// Runs `first` and `second` on two threads while this thread reads, then checks the final state.
fn two(fails: Option<u64>, submitted: usize, first: fn(&Arc<Harness>), second: fn(&Arc<Harness>)) {
    let mut builder = loom::model::Builder::new();
    builder.max_branches = 10_000;
    builder.preemption_bound = builder.preemption_bound.or(Some(2));
    builder.check(move || {
        let harness = Harness::new(fails);
        let threads = [first, second].map(|work| {
            let harness = Arc::clone(&harness);
            loom::thread::spawn(move || work(&harness))
        });
        harness.read_twice();
        for thread in threads {
            thread.join().unwrap();
        }
        harness.read();
        harness.end(submitted);
    });
}

#[test]
fn two_durable_writes() {
    two(
        None,
        0,
        |harness| harness.write(true),
        |harness| harness.write(true),
    );
}

#[test]
fn concurrent_buffered_and_durable_writes() {
    two(
        None,
        0,
        |harness| harness.write(true),
        |harness| harness.write(false),
    );
}

#[test]
fn a_buffered_write_after_a_durable_one_on_the_same_thread() {
    two(
        None,
        2,
        |harness| {
            harness.submit(true);
            harness.submit(false);
        },
        |harness| harness.write(false),
    );
}

#[test]
fn callbacks_during_a_durable_write() {
    two(
        None,
        1,
        |harness| harness.submit(true),
        |harness| harness.write(true),
    );
    two(
        None,
        1,
        |harness| harness.submit(false),
        |harness| harness.write(true),
    );
}

#[test]
fn callbacks_when_the_first_sync_fails() {
    two(
        Some(1),
        1,
        |harness| harness.submit(true),
        |harness| harness.write(true),
    );
    two(
        Some(1),
        2,
        |harness| harness.submit(true),
        |harness| harness.submit(false),
    );
}

#[test]
fn callbacks_when_the_second_sync_fails() {
    two(
        Some(2),
        1,
        |harness| harness.submit(true),
        |harness| harness.write(true),
    );
    two(
        Some(2),
        2,
        |harness| harness.submit(true),
        |harness| harness.submit(true),
    );
    two(
        Some(2),
        2,
        |harness| harness.submit(true),
        |harness| harness.submit(false),
    );
}
