//! Schedules flushes and compactions, and handles their failures.
//!
//! [`schedule`] is called whenever work may have become due: a memtable was rotated, a job ended or a retry timer
//! fired. It submits at most one flush per tree, and as many compactions as there are spare threads. Jobs never call
//! each other. Each one calls the scheduler when it ends.
//!
//! A failed job leaves the database unchanged, is reported to the listener, and is retried with exponential backoff of
//! up to 30 s. Flushes and compactions back off independently. If a compaction cannot read a file, only that file backs
//! off (see `set_aside`). A failure does not block writes directly: writers stall only when memtables cannot be
//! flushed. A lack of disk space is the subject of `room`.
//!
//! **Low priority never starves the work that writers wait for.** Normally, flushes and compactions yield the CPU, and
//! compactions run at a low OS priority. Buffered writers do not yield. So a flush stops yielding once a second
//! memtable waits. Once compactions fall behind, they stop yielding too, and new ones start at normal priority.

pub(crate) mod room;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_io::exec::Priority;

pub(crate) use self::room::count_memtables;
pub(crate) use self::room::disk_full;
use crate::base::error::{Error, Result};
use crate::base::event::Event;
use crate::base::key::{FileId, SeqNo};
use crate::compaction::flush;
use crate::compaction::reclaim;
use crate::compaction::run::{self, Job};
use crate::compaction::set_aside;
use crate::compaction::split;
use crate::core::{Core, RetryState, WorkState};
use crate::state_machine::flush::flush_oldest;
use crate::state_machine::state::External;
use crate::tree::Tree;

/// Initial backoff before a failed job is retried.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum backoff.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Interval between polls of a full disk, and the retry delay of a job that ran out of space or file descriptors.
const DISK_FULL_RETRY: Duration = Duration::from_millis(500);

/// Submits the flushes and compactions that are due, and updates the write pacer.
pub(crate) fn schedule(core: &Arc<Core>) {
    let mut work = core.work.lock();
    if core.closed.load(Ordering::Acquire) {
        return;
    }
    // During a backoff, the retry timer calls the scheduler again.
    if !work.flush.must_rest() {
        match &core.external {
            Some(external) => submit_cut(core, &mut work, external),
            None => {
                let mut due = core.overview.take_due();
                due.retain(|tree| !submit_flush(core, &mut work, tree));
                core.overview.give_back_due(due);
            }
        }
    }
    update_pacing(core);
    let is_behind = core.urgency.is_set();
    while work.compactions < max_compactions(core, is_behind, &work)
        && work.compaction_paused == 0
        && !work.compaction.must_rest()
        && !room::awaits_lent_files(core)
    {
        let Some(job) = run::pick(core, work.flushes > 0) else {
            break;
        };
        work.compactions += 1;
        let core = Arc::clone(core);
        let exec = Arc::clone(&core.env.exec);
        let priority = if job.spares_reads() || is_behind {
            Priority::Medium
        } else {
            Priority::Low
        };
        work.prompt_compactions += usize::from(priority == Priority::Medium);
        exec.submit(
            priority,
            Box::new(move || run_compaction(&core, job, priority)),
        );
    }
    if !core.set_aside.is_empty() {
        forget_settled_files(core, &work);
    }
    core.note_jobs(&work);
    core.pacer.limit_for_space(room::write_rate(core, &work));
    drop(work);
    reclaim::set_alarm(core);
}

/// Forgets the read failures of files that no longer exist, or that no compaction needs to read any more.
fn forget_settled_files(core: &Core, work: &WorkState) {
    let may_compact = work.compaction_paused == 0 && !work.compaction.must_rest();
    let is_idle = may_compact && work.compactions == 0;
    let trees = core.trees.load();
    core.set_aside.forget_settled(is_idle, |tree, file| {
        let tree = trees.get(tree).filter(|tree| !tree.is_dropped());
        tree.is_some_and(|tree| set_aside::has_file(&tree.state().levels, file))
    });
}

/// How many compactions may run at once. A low-priority thread cannot regain normal priority, and other programs can
/// starve it. So while background work is behind and only low-priority compactions run, one more may start.
fn max_compactions(core: &Core, is_behind: bool, work: &WorkState) -> usize {
    let extra = is_behind && core.env.exec.threads() > 1 && work.prompt_compactions == 0;
    split::max_merges(core) + usize::from(extra)
}

/// Submits a flush of the tree's oldest immutable memtable. Returns `false` if a checkpoint holds it back.
fn submit_flush(core: &Arc<Core>, work: &mut WorkState, tree: &Arc<Tree>) -> bool {
    let state = tree.state();
    let Some(oldest) = state.immutables.last() else {
        return true;
    };
    if work
        .flush_only_up_to
        .is_some_and(|max_seqno| oldest.last_seqno > max_seqno)
    {
        return false;
    }
    if tree.flushing.swap(true, Ordering::AcqRel) {
        // The running flush schedules the next one when it ends.
        return true;
    }
    work.flushes += 1;
    let (core, tree) = (Arc::clone(core), Arc::clone(tree));
    let exec = Arc::clone(&core.env.exec);
    exec.submit(Priority::High, Box::new(move || run_flush(&core, &tree)));
    true
}

fn run_flush(core: &Arc<Core>, tree: &Arc<Tree>) {
    let result = if core.closed.load(Ordering::Acquire) {
        // Skip the flush during close: the data is safe in the WAL.
        Ok(())
    } else {
        // The ballast may hold space that the flush needs.
        core.measure_space();
        core.run_job(|| core.flush_urgency.run(|| flush::flush_oldest(core, tree)))
    };
    core.trim_after_job();
    room::review(core);
    let mut work = core.work.lock();
    work.flushes -= 1;
    tree.flushing.store(false, Ordering::Release);
    core.overview.note_retired(tree);
    finish(core, work, Task::Flush, result);
}

/// Submits a flush of the oldest cut of the replicated log, if there is one.
fn submit_cut(core: &Arc<Core>, work: &mut WorkState, external: &External) {
    if !external.begin_flush() {
        return;
    }
    work.flushes += 1;
    let core = Arc::clone(core);
    let exec = Arc::clone(&core.env.exec);
    exec.submit(Priority::High, Box::new(move || run_cut(&core)));
}

fn run_cut(core: &Arc<Core>) {
    core.measure_space();
    let result = core.run_job(|| flush_oldest(core));
    core.trim_after_job();
    room::review(core);
    let mut work = core.work.lock();
    work.flushes -= 1;
    if let Some(external) = &core.external {
        external.end_flush();
    }
    finish(core, work, Task::Flush, result);
}

fn run_compaction(core: &Arc<Core>, job: Job, priority: Priority) {
    let result = match core.run_job(|| run::run(core, &job)) {
        // The namespace was dropped concurrently.
        Err(_) if job.is_obsolete() => Ok(()),
        Err(error) => match job.unreadable_file(&error) {
            Some((tree, file)) => {
                set_file_aside(core, &tree, file, &error);
                Ok(())
            }
            None => Err(error),
        },
        Ok(()) => Ok(()),
    };
    core.trim_after_job();
    let work = core.work.lock();
    // Release the inputs under the lock. Otherwise the picker could read the old levels, then see the inputs as free.
    job.release();
    core.overview.look_at(job.tree_id());
    drop(job);
    drop(work);
    room::review(core);
    let mut work = core.work.lock();
    work.prompt_compactions -= usize::from(priority == Priority::Medium);
    work.compactions -= 1;
    finish(core, work, Task::Compaction, result);
    // Dropping the job released its input tables, so rebalance the table and block caches.
    core.shrink_tables();
}

/// Reports a file that a compaction could not read, and keeps compactions from reading it until its backoff ends.
fn set_file_aside(core: &Arc<Core>, tree: &Tree, file: FileId, error: &Error) {
    let delay = core.set_aside.add(tree.id, file, error);
    core.reshaped(tree);
    report_failure(core, Task::Compaction, error, delay);
    let (weak, tree_id) = (Arc::downgrade(core), tree.id);
    let end_backoff = move || {
        let Some(core) = weak.upgrade() else { return };
        core.set_aside.end_backoff(file);
        core.overview.look_at(tree_id);
        schedule(&core);
    };
    let exec = &core.env.exec;
    exec.submit_after(delay, Priority::High, Box::new(end_backoff));
}

/// Counts a failed job and notifies the listener. The job is retried after `delay`.
fn report_failure(core: &Core, task: Task, error: &Error, delay: Duration) {
    core.observer.counters.background_failures.add(1);
    core.note_error(error);
    core.observer.emit(Event::BackgroundError {
        task: task.name(),
        error: error.to_string(),
        retry_ms: delay.as_millis() as u64,
    });
}

/// The type of a background job.
#[derive(Clone, Copy)]
enum Task {
    Flush,
    Compaction,
}

impl Task {
    const fn name(self) -> &'static str {
        match self {
            Self::Flush => "flush",
            Self::Compaction => "compaction",
        }
    }

    const fn retry_state(self, work: &mut WorkState) -> &mut RetryState {
        match self {
            Self::Flush => &mut work.flush,
            Self::Compaction => &mut work.compaction,
        }
    }

    const fn running(self, work: &WorkState) -> usize {
        match self {
            Self::Flush => work.flushes,
            Self::Compaction => work.compactions,
        }
    }
}

/// Records a job's result, wakes waiters, and schedules the next job or a retry.
fn finish(
    core: &Arc<Core>,
    mut work: parking_lot::MutexGuard<'_, WorkState>,
    task: Task,
    result: Result<()>,
) {
    match result {
        Ok(()) => {
            let retry_state = task.retry_state(&mut work);
            retry_state.failures = 0;
            retry_state.last_error = None;
            work.room.exhausted_at = None;
            core.work_done.notify_all();
            drop(work);
            schedule(core);
            room::settle(core);
        }
        Err(_) if core.closed.load(Ordering::Acquire) => {
            core.work_done.notify_all();
        }
        Err(error) => {
            let full = error.is_out_of_space();
            let is_transient = full || error.is_out_of_files();
            core.note_jobs(&work);
            let retry_state = task.retry_state(&mut work);
            let delay = if is_transient {
                DISK_FULL_RETRY
            } else {
                let doubled = INITIAL_BACKOFF * 2u32.saturating_pow(retry_state.failures.min(16));
                doubled.min(MAX_BACKOFF)
            };
            retry_state.failures = retry_state.failures.saturating_add(1);
            retry_state.last_error = Some(error.duplicate());
            let armed = std::mem::replace(&mut retry_state.retry_armed, true);
            core.work_done.notify_all();
            drop(work);
            report_failure(core, task, &error, delay);
            if full {
                core.note_lack_of_space();
                disk_full(core, &error.to_string());
            }
            if error.is_out_of_files() {
                core.close_files();
            }
            if !armed {
                retry_after(core, task, delay);
            }
        }
    }
}

fn retry_after(core: &Arc<Core>, task: Task, delay: Duration) {
    let weak = Arc::downgrade(core);
    core.env.exec.submit_after(
        delay,
        Priority::High,
        Box::new(move || {
            let Some(core) = weak.upgrade() else { return };
            if matches!(task, Task::Flush) && !core.may_flush_fit() && core.check_open().is_ok() {
                return retry_after(&core, task, delay);
            }
            task.retry_state(&mut core.work.lock()).retry_armed = false;
            schedule(&core);
            let mut work = core.work.lock();
            if task.running(&work) == 0 {
                // The failed work is no longer due, for example because its namespace was dropped.
                *task.retry_state(&mut work) = RetryState::default();
                core.work_done.notify_all();
            }
        }),
    );
}

/// Completes namespace drops that are in the WAL but whose manifest edit ran out of space. Returns `false` if any
/// remain.
fn complete_drops(core: &Arc<Core>) -> bool {
    if core.leaving.lock().is_empty() || core.poisoned.lock().is_some() {
        return true;
    }
    // The holder of this lock may be dropping one of these namespaces.
    let Some(_no_change) = core.namespace_change.try_lock() else {
        return false;
    };
    if core.closed.load(Ordering::Acquire) {
        return true;
    }
    let Some(_no_compaction) = CompactionPause::now(core) else {
        return false;
    };
    let last = core.commit_lock().last_seqno;
    let dropping = core.leaving.lock().clone();
    let is_unfinished = |tree: &Arc<Tree>| {
        let is_unfinished = tree.flushing.load(Ordering::Acquire)
            || core.versions.drop_namespace(tree.id, last).is_err();
        if !is_unfinished {
            core.overview.forget_needs(tree, &tree.needs_log_from());
        }
        is_unfinished
    };
    let left: Vec<_> = dropping.into_iter().filter(is_unfinished).collect();
    let is_done = left.is_empty();
    *core.leaving.lock() = left;
    is_done
}

/// Updates the write pacer with the current flush and compaction backlog.
pub(crate) fn update_pacing(core: &Core) {
    let load = run::load(core);
    let is_collection_behind = core.pacer.record_collection_debt(core.collection_debt());
    let is_behind = is_collection_behind || core.pacer.is_behind(&load) || core.space.is_tight();
    core.urgency.set(is_behind);
    // Stop flushes from yielding before writers are throttled. Writers never yield the CPU, so a flush that yields
    // may get too little CPU time to catch up.
    let is_flush_behind = load.waiting_memtable_bytes > core.settings.memtable_bytes as u64;
    core.flush_urgency.set(is_behind || is_flush_behind);
    let written_bytes = core.observer.counters.write_bytes.get();
    core.pacer.update_after(written_bytes, load);
}

/// Waits until no flush is due or running, and fails if a flush fails. Earlier errors are cleared first, so the result
/// reflects the current state, not a disk that was full a moment ago.
pub(crate) fn wait_for_flushes(core: &Arc<Core>) -> Result<()> {
    wait_for_flushes_until(core, None)
}

/// Like [`wait_for_flushes`], but returns `Ok` once the monotonic clock reaches `until`.
pub(crate) fn wait_for_flushes_until(core: &Arc<Core>, until: Option<Duration>) -> Result<()> {
    wait_for_flushes_of(core, SeqNo::MAX, until)
}

/// Like [`wait_for_flushes_until`], but does not wait for memtables that end after `last`.
pub(crate) fn wait_for_flushes_of(
    core: &Arc<Core>,
    last: SeqNo,
    until: Option<Duration>,
) -> Result<()> {
    core.work.lock().flush.last_error = None;
    schedule(core);
    core.wait_for(|work| {
        if let Some(error) = &work.flush.last_error {
            return Some(Err(error.duplicate()));
        }
        if until.is_some_and(|until| core.env.clock.monotonic() >= until) {
            return Some(Ok(()));
        }
        if !is_flush_due(core, work, last) {
            // The memtables up to `last` are flushed. Also wait for the flush job to end, so that it has trimmed the
            // WAL. Skip that if later memtables are due, since flushes might then never pause.
            let is_done = work.flushes == 0 || is_flush_due(core, work, SeqNo::MAX);
            return is_done.then_some(Ok(()));
        }
        let is_stopped = work.flushes == 0 && core.closed.load(Ordering::Acquire);
        is_stopped.then(|| Err(crate::core::closing()))
    })
}

/// Whether an immutable memtable that ends at or before `last` is being flushed or is ready for its flush. One that a
/// checkpoint holds back does not count.
fn is_flush_due(core: &Core, work: &WorkState, last: SeqNo) -> bool {
    if let Some(external) = &core.external {
        return external.has_due_up_to(last);
    }
    let last = last.min(work.flush_only_up_to.unwrap_or(SeqNo::MAX));
    core.overview.any_retired(|tree| {
        let state = tree.state();
        let oldest = state.immutables.last();
        oldest.is_some_and(|oldest| oldest.last_seqno <= last)
    })
}

/// Waits until no job is due or running and all obsolete files are removed. Fails if a job fails, or if a file
/// is set aside.
pub(crate) fn wait_idle(core: &Arc<Core>) -> Result<()> {
    loop {
        wait_for_flushes(core)?;
        core.wait_for(|work| {
            if let Some(error) = &work.compaction.last_error {
                return Some(Err(error.duplicate()));
            }
            (work.compactions == 0 && work.flushes == 0).then_some(Ok(()))
        })?;
        core.removals.finish();
        schedule(core);
        let work = core.work.lock();
        if work.compactions == 0 && work.flushes == 0 {
            return core.set_aside.error().map_or(Ok(()), Err);
        }
    }
}

/// Waits for running jobs during close. No new job starts once `closed` is set.
pub(crate) fn wait_stopped(core: &Core) {
    core.wait_for(|work| (work.compactions == 0 && work.flushes == 0).then_some(()));
    core.wait_for_ballast();
}

/// A guard that keeps background compactions from starting.
#[derive(Debug)]
pub(crate) struct CompactionPause {
    core: Arc<Core>,
}

impl CompactionPause {
    /// Pauses without blocking. Returns `None` if a compaction is running or another pause is held.
    pub(crate) fn now(core: &Arc<Core>) -> Option<Self> {
        let mut work = core.work.lock();
        if work.compactions > 0 || work.compaction_paused > 0 {
            return None;
        }
        work.compaction_paused += 1;
        Some(Self {
            core: Arc::clone(core),
        })
    }
}

impl Drop for CompactionPause {
    fn drop(&mut self) {
        self.core.work.lock().compaction_paused -= 1;
        self.core.work_done.notify_all();
        schedule(&self.core);
    }
}
