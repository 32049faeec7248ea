//! Starts jobs, and wakes blocked ones when a write that did not pass this executor changes their keys.

use std::any::Any;
use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::iter::once;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Waker};
use std::time::Duration;

use firn_api::code::Code;
use firn_common::cancellation::{self, Cancellation, shielded};
use firn_common::task_report::TaskEvent;
use firn_engine::watch::Step as WatchStep;
use firn_engine::{Change, Durability, Watch, WatchOptions};
use firn_io::clock::Clock;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::backend::Backend;
use crate::backend::batch::Batch;
use crate::backend::write::{INLINE_WRITE_BYTES, PendingCommit, Receipt, WriteMode};
use crate::backpressure::{Backpressure, is_overload};
use crate::error::{Error, RETRY_LATER_MS, Result, client_left, unacknowledged};
use crate::line::is_behind;
use crate::pool::{Pool, WorkKind};
use crate::txn::group::JobGroup;
pub use crate::txn::group::is_caused_by_content;
use crate::txn::job::{Finished, Job, JobOptions, JobStep, Member, QueuePosition, Txn};
use crate::txn::latch::Latches;
use crate::txn::reservation::Reservations;
use crate::txn::waiters::{KeyName, Waiters};

/// The name of the task that wakes blocked jobs.
pub const WAKEUP_TASK: &str = "blocked_client_wakeup";
/// How long the changefeed is still followed after the last blocked job has left.
const LINGER: Duration = Duration::from_secs(10);
/// Delay before the changefeed is reopened after a failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The transaction executor of a server.
#[derive(derive_more::Debug)]
#[debug("Executor")]
pub struct Executor {
    pub(super) store: Backend,
    pub(super) pool: Pool,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) waiters: Waiters,
    /// The keys on which transactions have priority.
    pub reservations: Reservations,
    latches: Mutex<Latches<Member>>,
    /// Seed of the key hashes, so that clients cannot choose keys that collide.
    seed: u64,
    is_following: AtomicBool,
    /// The writers that the engine has told to wait.
    pub backpressure: Backpressure,
}

/// The latches that a group holds. Dropping this value releases them, and starts the queued jobs as the next group.
pub(super) struct Latched {
    executor: Arc<Executor>,
    keys: Vec<u64>,
    is_started: bool,
    /// How often the newest job goes first. One group passes this on to the next, as if they shared a lane.
    pub(super) newest_turns: usize,
}

impl Drop for Latched {
    fn drop(&mut self) {
        let mut keys = std::mem::take(&mut self.keys);
        loop {
            let next = self.executor.latches.lock().release(&keys);
            let Some((next_keys, members)) = next else {
                return;
            };
            // If this group was dropped before it started, its runtime has shut down. Do not spawn the next group then:
            // it would be dropped too, and the drops could recurse without limit.
            let runtime = members
                .iter()
                .find(|member| !member.is_abandoned())
                .filter(|_| self.is_started);
            let Some(runtime) = runtime.and_then(|member| member.runtime.clone()) else {
                keys = next_keys;
                continue;
            };
            let executor = Arc::clone(&self.executor);
            let mut latched = self.executor.latched(next_keys);
            latched.newest_turns = self.newest_turns.min(members.len());
            // Spawn on the runtime of a caller that is still waiting, because that runtime cannot have shut down.
            runtime.spawn(async move {
                JobGroup::new(executor, members, Some(latched.start()))
                    .run()
                    .await
            });
            return;
        }
    }
}

impl Latched {
    fn start(mut self) -> Self {
        self.is_started = true;
        self
    }
}

/// The caller's handle to a job. Dropping it cancels the job, unless the job's writes have already been submitted.
#[derive(derive_more::Debug)]
#[debug("Running")]
pub struct Running<'a, J> {
    executor: &'a Arc<Executor>,
    result: oneshot::Receiver<Finished>,
    position: Option<QueuePosition>,
    job: PhantomData<fn() -> J>,
}

impl<J: Job> Running<'_, J> {
    /// Waits until the job leaves the executor. If the receipt is `None`, the job has no result and has written
    /// nothing. Safe to cancel.
    pub async fn finished(&mut self) -> Result<(Box<J>, Option<Receipt>)> {
        let lost = || match self.executor.pool.lost_job() {
            // The job's thread may have stopped after submitting the writes, so their outcome is unknown.
            error if error.code == Code::ShuttingDown => unacknowledged(None),
            _ if cancellation::is_cancelled() => self.executor.client_left(),
            error => error,
        };
        let (job, receipt) = (&mut self.result).await.map_err(|_| lost())??;
        let job: Box<dyn Any> = job;
        Ok((job.downcast().map_err(|_| lost())?, receipt))
    }

    /// Ends the wait of a blocked job. It may still find data before [`Running::finished`] returns.
    pub fn cancel(&self) {
        if let Some(position) = self.position {
            self.executor.waiters.cancel(position);
        }
    }
}

impl<J> Drop for Running<'_, J> {
    fn drop(&mut self) {
        if let Some(position) = self.position {
            let passed_on = self.executor.waiters.remove(position);
            self.executor.recheck(passed_on);
        }
    }
}

impl Executor {
    pub(crate) fn new(
        store: Backend,
        pool: Pool,
        clock: Arc<dyn Clock>,
        write_delay: Duration,
    ) -> Self {
        Self {
            store,
            pool,
            backpressure: Backpressure::new(Arc::clone(&clock), write_delay),
            clock,
            waiters: Waiters::default(),
            reservations: Reservations::default(),
            latches: Mutex::default(),
            seed: RandomState::new().hash_one(0),
            is_following: AtomicBool::new(false),
        }
    }

    /// The latches for these keys.
    pub fn latches_of<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> Vec<u64> {
        /// Room for the keys of a usual pipeline.
        const USUAL_KEYS: usize = 32;
        let mut latches = Vec::with_capacity(USUAL_KEYS);
        // Unlike `collect`, this turns nested iterators into plain loops.
        keys.for_each(|key| latches.push(xxh3_64_with_seed(key, self.seed)));
        latches.dedup();
        latches
    }

    /// Starts a job that is expected to use the keys of `latches`. It may use others.
    pub fn start<'a, J: Job>(
        self: &'a Arc<Self>,
        job: Box<J>,
        latches: Vec<u64>,
        mut options: JobOptions,
    ) -> Running<'a, J> {
        options.is_fresh |= !self.store.needs_read_barrier();
        let (reply, result) = oneshot::channel();
        let position = options
            .waits_since_ms
            .map(|since_ms| self.waiters.add(since_ms));
        let member = Member {
            job,
            options,
            reply: Some(reply),
            cancellation: Cancellation::current(),
            runtime: None,
            position,
            is_woken: false,
        };
        // Run the group on this task as far as it gets without waiting, which on a single server is usually to its end.
        if let Some(group) = self.admit(member, latches).and_then(JobGroup::run_inline) {
            let mut group = Box::pin(shielded(group.run()));
            if group
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
                .is_pending()
            {
                tokio::spawn(group);
            }
        }
        Running {
            executor: self,
            result,
            position,
            job: PhantomData,
        }
    }

    /// Returns a new group for a job whose latches are free, or queues the job.
    fn admit(self: &Arc<Self>, mut member: Member, keys: Vec<u64>) -> Option<JobGroup> {
        let mut latched = None;
        if !member.options.is_slow {
            let mut latches = self.latches.lock();
            if !latches.try_acquire(&keys) {
                member.runtime = Some(Handle::current());
                latches.enqueue(keys, member);
                return None;
            }
            latched = Some(self.latched(keys).start());
        }
        Some(JobGroup::new(Arc::clone(self), [member], latched))
    }

    fn latched(self: &Arc<Self>, keys: Vec<u64>) -> Latched {
        Latched {
            executor: Arc::clone(self),
            keys,
            is_started: false,
            newest_turns: 0,
        }
    }

    /// The refusal of a cancelled request. A single server has no leader to wait for, so it was too busy.
    fn client_left(&self) -> Error {
        match self.store.node() {
            Some(_) => client_left(),
            None => Error::new(Code::Overloaded, client_left().detail),
        }
    }

    /// On a single server, refuses a `sync` write if the disk is further behind than the write's timeout, or than
    /// `limits.write_delay`.
    #[inline]
    pub(crate) fn check_backlog(&self, durability: Durability) -> Result<()> {
        let Backend::Local { db, .. } = &self.store else {
            return Ok(());
        };
        // `stalled_for` costs nothing to read, and does not take a pause of the process for a slow disk.
        let max_delay = self.backpressure.max_delay;
        let limit = is_behind(self.store.stalled_for(), max_delay).then_some(max_delay);
        let timeout = cancellation::time_left().into_iter().chain(limit).min();
        let Some(timeout) = timeout.filter(|_| durability == Durability::Sync) else {
            return Ok(());
        };
        let waited = db.longest_sync_wait();
        if !is_behind(waited, timeout) {
            return Ok(());
        }
        let detail = format!(
            "the server's disk is {} ms behind, which is more than the request's timeout or limits.write_delay, \
             {max_delay:?}; nothing was written. Try again later",
            waited.as_millis()
        );
        Err(Error::overloaded(detail, RETRY_LATER_MS))
    }

    /// Writes a batch, and waits in the backpressure queue if the engine is overloaded. `batch` is `None` afterwards
    /// only if the blocking pool lost the job that held it.
    pub async fn write(&self, batch: &mut Option<Batch>, mode: WriteMode) -> Result<Receipt> {
        let mut writer = self.backpressure.writer();
        if self.store.node().is_none() && batch.as_ref().is_some_and(|batch| !batch.is_empty()) {
            self.check_backlog(mode.durability)?;
            if self.backpressure.is_on() {
                Box::pin(writer.join()).await;
            }
        }
        loop {
            if cancellation::is_cancelled() {
                return Err(self.client_left());
            }
            let pending = match self.begin_write(batch, mode).await {
                Err(error) if is_overload(&error) => {
                    Box::pin(writer.wait_in_queue(error)).await?;
                    continue;
                }
                pending => pending?,
            };
            writer.leave();
            match Backend::finish_write(pending, mode).await {
                // The cluster has already waited out backpressure, so retry only a transaction. The client of a plain
                // write decides for itself whether to retry.
                Err(error) if mode.is_optimistic && is_overload(&error) => {
                    Box::pin(writer.wait(error)).await?;
                }
                outcome => return outcome,
            }
        }
    }

    async fn begin_write(
        &self,
        batch: &mut Option<Batch>,
        mode: WriteMode,
    ) -> Result<PendingCommit> {
        if !mode.may_block
            && let Some(batch) = batch
            && let Some(pending) = self.store.try_begin_write(batch, mode)
        {
            return pending;
        }
        let mut own = batch.take().ok_or_else(|| self.pool.lost_job())?;
        let store = self.store.clone();
        let kind = if own.encoded_len() > INLINE_WRITE_BYTES {
            WorkKind::Write
        } else {
            WorkKind::Small
        };
        let (pending, own) = self
            .pool
            .queue(kind, move || {
                (store.begin_write_blocking(&mut own, mode), own)
            })
            .await?;
        *batch = Some(own);
        pending
    }

    /// The number of jobs that wait for data.
    pub fn blocked_jobs(&self) -> usize {
        self.waiters.len()
    }

    /// Whether a job waits for this key.
    #[inline]
    pub fn is_awaited(&self, namespace: &str, key: &[u8]) -> bool {
        self.waiters.any() && !self.waiters.filter(once((namespace, key))).is_empty()
    }

    /// Runs the jobs that wait for a key, before any job that starts later and declares it.
    pub fn wake(self: &Arc<Self>, namespace: &str, key: &[u8]) {
        if self.waiters.any() {
            self.recheck(self.waiters.filter(once((namespace, key))));
        }
    }

    /// Runs the jobs that wait for these keys, each key in a group that holds its latch.
    pub(super) fn recheck(self: &Arc<Self>, keys: Vec<KeyName>) {
        // A job's handle may be dropped after its runtime has shut down.
        if Handle::try_current().is_err() {
            return;
        }
        for key in BTreeSet::from_iter(keys) {
            let latches = self.latches_of(once(&key.1[..]));
            let member = Member {
                job: Box::new(Recheck(key)),
                options: JobOptions {
                    durability: Durability::Buffered,
                    is_fresh: true,
                    is_slow: false,
                    waits_since_ms: None,
                    is_forwarded: false,
                },
                reply: None,
                cancellation: Cancellation::default(),
                runtime: None,
                position: None,
                is_woken: false,
            };
            if let Some(group) = self.admit(member, latches) {
                tokio::spawn(group.run());
            }
        }
    }

    /// Starts following the changefeed, unless a task already does.
    pub(super) fn follow_changefeed(self: &Arc<Self>) {
        if !self.is_following.load(Ordering::SeqCst)
            && !self.is_following.swap(true, Ordering::SeqCst)
        {
            let task = follow(Arc::downgrade(self));
            tokio::spawn(self.pool.tasks.supervise(WAKEUP_TASK, task));
        }
    }

    /// Reads the changefeed to its end, and returns the awaited keys that have changed.
    fn read_changes(&self, watch: &mut Watch) -> Result<Vec<KeyName>> {
        let mut keys = Vec::new();
        loop {
            let batch = match watch.step()? {
                WatchStep::Batch(batch) => batch,
                WatchStep::Passed => continue,
                WatchStep::CaughtUp => return Ok(keys),
            };
            for event in batch.events().filter(|_| self.waiters.any()) {
                keys.extend(match event.change {
                    Change::Put { key, .. } | Change::Delete { key } => {
                        self.waiters.filter(once((event.namespace, key)))
                    }
                    Change::DeleteRange { start, end } => self.waiters.select(|namespace, key| {
                        namespace == event.namespace && start <= key && key < end
                    }),
                    Change::DropNamespace => self
                        .waiters
                        .select(|namespace, _| namespace == event.namespace),
                });
            }
        }
    }
}

/// A job whose only effect is to wake the jobs that wait for a key.
struct Recheck(KeyName);

impl Job for Recheck {
    fn step(&mut self, txn: &mut Txn, _: bool) -> JobStep {
        txn.recheck.push(self.0.clone());
        JobStep::Done
    }
}

/// Follows the changefeed while jobs are blocked.
async fn follow(weak: Weak<Executor>) -> Option<()> {
    let mut open: Option<Watch> = None;
    loop {
        let executor = weak.upgrade()?;
        let reader = Arc::clone(&executor);
        executor.pool.tasks.report(WAKEUP_TASK, TaskEvent::Started);
        let read = executor.pool.run(move || match open {
            Some(mut watch) => reader.read_changes(&mut watch).map(|keys| (watch, keys)),
            None => {
                let watch = reader.store.db().watch(WatchOptions::default())?;
                // Any key may have changed before the watch began.
                Ok((watch, reader.waiters.select(|_, _| true)))
            }
        });
        let read = read.await.and_then(|read| read);
        // Two errors are expected: the database was replaced, or the watch fell behind the changefeed. Neither counts
        // as a failure of the task. The watch is reopened, and all blocked jobs are checked again.
        let is_routine = |code| matches!(code, Code::ShuttingDown | Code::VersionTooOld);
        let event = match &read {
            Err(error) if !is_routine(error.code) => TaskEvent::Failed(error.to_string()),
            _ => TaskEvent::Succeeded,
        };
        executor.pool.tasks.report(WAKEUP_TASK, event);
        let Ok((watch, keys)) = read else {
            if executor.pool.is_draining() {
                return None;
            }
            // The changefeed is briefly unavailable while a Raft snapshot replaces the database.
            drop(executor);
            tokio::time::sleep(RETRY_INTERVAL).await;
            open = None;
            continue;
        };
        executor.recheck(keys);
        drop(executor);
        let (sender, ready) = oneshot::channel();
        watch.on_ready(Box::new(move || {
            let _ = sender.send(());
        }));
        open = Some(watch);
        if tokio::time::timeout(LINGER, ready).await.is_err() {
            let executor = weak.upgrade()?;
            if !executor.waiters.any() {
                executor.is_following.store(false, Ordering::SeqCst);
                // Check again: a job that has just blocked may have seen `is_following` still set, and started no new
                // task.
                if !executor.waiters.any() || executor.is_following.swap(true, Ordering::SeqCst) {
                    return None;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Adds its name to a list.
    struct Named(char, Arc<Mutex<String>>);

    impl Job for Named {
        fn step(&mut self, _: &mut Txn, _: bool) -> JobStep {
            self.1.lock().push(self.0);
            JobStep::Done
        }
    }

    #[tokio::test]
    async fn a_drop_in_one_group_gives_the_newest_job_of_the_next_group_a_turn() {
        const KEY: u64 = 1;
        let store = crate::testing::store().unwrap();
        let executor = store.executor();
        let order = Arc::default();
        let options = JobOptions {
            durability: Durability::Buffered,
            is_fresh: true,
            is_slow: false,
            waits_since_ms: None,
            is_forwarded: false,
        };
        let start = |name| {
            let job = Box::new(Named(name, Arc::clone(&order)));
            executor.start(job, vec![KEY], options)
        };
        assert!(executor.latches.lock().try_acquire(&[KEY]));
        let holder = executor.latched(vec![KEY]).start();
        let hasty = Cancellation::default().with_deadline(Some(Instant::now()));
        let mut overdue = hasty.scope(async { start('a') }).await;
        drop(holder);
        let next_group = ['b', 'c', 'd'].map(start);

        assert!(overdue.finished().await.is_err());
        for mut running in next_group {
            assert!(running.finished().await.is_ok());
        }
        assert_eq!(*order.lock(), "dbc");
    }
}
