//! Makes room on the disk, and decides when it is full. The [account](crate::core::space) says how much is left.
//!
//! | Space is | Compactions | Writers |
//! |---|---|---|
//! | ample | run as usual, in steps that fit | run freely |
//! | tight | also collect almost any garbage that no checkpoint has | are slowed, so that they rarely reach the limit |
//! | at the limit | the same; then the memtables are flushed, and the log is no longer kept for watches | wait |
//! | full: at the limit, with nothing left to do | also follow every delete | puts are refused |
//!
//! While the disk is full, a timer measures it, and flushes new deletes. It writes nothing if nothing has changed.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_io::exec::{Lane, Priority};

use crate::base::error::Result;
use crate::base::event::Event;
use crate::base::filenames::{blob_path, sstable_path};
use crate::compaction::scheduler::{DISK_FULL_RETRY, complete_drops, schedule};
use crate::compaction::{idle_log, survey};
use crate::core::space::Balance;
use crate::core::{Core, WorkState};
use crate::tree::Levels;

/// While space is tight, writers would need this long to use up what is left at their present rate.
const SLOWDOWN: Duration = Duration::from_secs(4);

/// Adds `bytes` to the total memory of the memtables, and has the disk measured if that is due.
#[inline]
pub(crate) fn count_memtables(core: &Arc<Core>, bytes: usize) {
    if core.is_measurement_due(bytes) {
        measure_soon(core);
    }
}

#[cold]
fn measure_soon(core: &Arc<Core>) {
    let weak = Arc::downgrade(core);
    let job = move || {
        if let Some(core) = weak.upgrade() {
            core.work.lock().room.exhausted_at = None;
            measure(&core);
        }
    };
    // Use the thread that prepares WAL segments, because the other background threads may be busy with long jobs.
    core.env.exec.submit_to(Lane::WalPrepare, Box::new(job));
}

/// Measures the disk, and starts what follows from that. Blocks briefly.
pub(crate) fn measure(core: &Arc<Core>) -> Balance {
    let was_tight = core.space.is_tight();
    // A running job holds on to files that others have replaced, so the account may look worse than it is.
    let is_idle = !core.work.lock().is_busy();
    let balance = core.measure_space();
    if core.disk_full.load(Ordering::Acquire) {
        core.work_done.notify_all();
    } else if balance.is_overdrawn && is_idle && !is_log_shrinking(core) {
        declare_full(core, "the free space is needed to flush and compact");
    } else if balance.is_at_limit() || balance.room.is_tight && !was_tight {
        request(core, &mut core.work.lock());
    } else if was_tight {
        core.work_done.notify_all();
        schedule(core);
    }
    balance
}

/// Whether the owner of an external log is about to free a part of it. Until it has, the disk is not full. For
/// example, a Raft log of 250 MiB may have grown into the reserve, and its next purge returns nearly all of that.
fn is_log_shrinking(core: &Core) -> bool {
    let external = core.external.as_ref();
    external.is_some_and(|owner| owner.log_space.lock().is_shrinking)
}

/// Whether the next compaction waits for the space of [lent files](crate::core::space). On a full disk it does not,
/// because it then takes nothing from writers.
pub(super) fn awaits_lent_files(core: &Core) -> bool {
    core.space.is_tight()
        && !core.disk_full.load(Ordering::Acquire)
        && core.balance().awaits_lent_files
}

/// Has room made for a writer that waits with a batch of `bytes`.
pub(crate) fn request_for_writer(core: &Arc<Core>, work: &mut WorkState, bytes: u64) {
    core.space.want(bytes);
    work.room.is_wanted = true;
    request(core, work);
}

/// Submits a job that looks for room, unless one is waiting.
pub(crate) fn request(core: &Arc<Core>, work: &mut WorkState) {
    if std::mem::replace(&mut work.room.is_requested, true) {
        return;
    }
    let weak = Arc::downgrade(core);
    let job = move || {
        if let Some(core) = weak.upgrade() {
            core.work.lock().room.is_requested = false;
            look_for_room(&core);
        }
    };
    core.env.exec.submit(Priority::High, Box::new(job));
}

fn look_for_room(core: &Arc<Core>) {
    // Run as a job, because this deletes files, which it may not do after a close.
    let reviewed = core.run_as_job(|| {
        review(core);
        Ok(())
    });
    if reviewed.is_ok() {
        schedule(core);
        settle(core);
    }
}

/// Brings the account up to date at the end of a job. If space is tight, prepares the picker. Blocks.
pub(crate) fn review(core: &Arc<Core>) {
    let mut balance = core.measure_space();
    if balance.limits_compactions || balance.room.is_tight {
        core.removals.finish();
        balance = core.measure_space();
    }
    let room = balance.room;
    let may_share_files = &core.space.may_share_files;
    let spares_files = room.spares_shared_files && may_share_files.swap(false, Ordering::Relaxed);
    if !room.is_tight && !spares_files {
        return;
    }
    for tree in core.trees.load().iter() {
        if room.is_tight {
            survey::estimate_garbage(core, tree);
        }
        mark_shared_files(core, &tree.state().levels.clone());
        core.overview.look_at(tree.id);
    }
}

/// Finds the files that checkpoints have too. Blocks.
pub(crate) fn mark_shared_files(core: &Core, levels: &Levels) {
    let mark = |is_shared: &AtomicBool, path: PathBuf| {
        // A file that is missing has just been replaced.
        let has_links = core.env.fs.has_other_links(&path).unwrap_or(false);
        is_shared.store(has_links, Ordering::Relaxed);
        if has_links {
            core.space.may_share_files.store(true, Ordering::Relaxed);
        }
    };
    for (_, table) in levels.all_files() {
        mark(&table.is_shared, sstable_path(&core.dir, table.meta.id));
    }
    for blob in levels.blobs() {
        mark(
            &blob.file.is_shared,
            blob_path(&core.dir, blob.file.meta.id),
        );
    }
}

/// Draws the conclusion once no more jobs can be started: frees the log, or enters or leaves the full state.
pub(super) fn settle(core: &Arc<Core>) {
    let balance = core.balance();
    if core.disk_full.load(Ordering::Acquire) && !balance.is_at_limit() {
        resume(core);
    }
    let mut work = core.work.lock();
    if !balance.is_at_limit() && !work.room.is_wanted {
        work.room.flushed_at = None;
        return;
    }
    if work.is_busy() {
        // The last job calls this again.
        return;
    }
    // Writers may have filled the memtables again while the jobs ran.
    let written_bytes = core.written_bytes();
    let flushed_at = work.room.flushed_at.replace(written_bytes);
    let has_flushed = flushed_at.is_some_and(|at| written_bytes < at + balance.margin_bytes);
    drop(work);
    if !has_flushed && rotate_memtables(core) {
        schedule(core);
        if core.work.lock().is_busy() {
            return;
        }
    }
    // A failure here recurs and is reported after the next flush.
    let _ = core.run_as_job(|| {
        core.removals.finish();
        if core.could_log_make_room()? && core.space.retains_log.swap(false, Ordering::Relaxed) {
            core.trim_log()?;
        }
        free_oversized_segment(core)
    });
    let balance = core.measure_space();
    let mut work = core.work.lock();
    work.room.is_wanted = false;
    core.space.forget_wants();
    work.room.flushed_at = None;
    work.room.exhausted_at = Some(core.written_bytes());
    drop(work);
    if balance.is_at_limit() && !balance.awaits_lent_files && !is_log_shrinking(core) {
        declare_full(core, "no more space can be freed");
    }
    core.work_done.notify_all();
}

/// Frees the WAL's current segment if it was made for one large batch. A flush frees only the segments before it.
fn free_oversized_segment(core: &Core) -> Result<()> {
    if !core.log()?.end_oversized_segment()? {
        return Ok(());
    }
    idle_log::start_recovery_at(core, core.log_needed_from(None)?)?;
    core.trim_log()
}

/// Rotates the memtables, whose flush frees their part of the log and brings their deletes to compactions. Returns
/// whether any had entries.
fn rotate_memtables(core: &Core) -> bool {
    let commit = core.commit_lock();
    let mut has_entries = false;
    for tree in core.trees.load().iter() {
        if !tree.state().active.is_empty() {
            // Rotation fails only without a WAL, when nothing was written. The next call retries.
            has_entries |= core.rotate(&commit, tree).unwrap_or(false);
        }
    }
    has_entries
}

/// The rate in bytes per second to which writers are slowed while room is being made.
pub(super) fn write_rate(core: &Core, work: &WorkState) -> Option<f64> {
    // The owner of an external log makes room too, by shortening that log.
    let is_making_room = work.is_busy() || core.external.is_some();
    if !core.space.is_tight() || !is_making_room || core.disk_full.load(Ordering::Relaxed) {
        return None;
    }
    let balance = core.balance();
    Some(balance.writable_bytes.max(balance.margin_bytes) as f64 / SLOWDOWN.as_secs_f64())
}

fn declare_full(core: &Arc<Core>, detail: &str) {
    // Run as a job, because this deletes files, which it may not do after a close.
    let _ = core.run_as_job(|| {
        disk_full(core, detail);
        Ok(())
    });
    schedule(core);
}

/// Enters the disk-full state, in which puts are rejected. Releases the ballast, so that deletes can be logged and
/// memtables flushed, and starts polling for free space.
pub(crate) fn disk_full(core: &Arc<Core>, detail: &str) {
    if core.disk_full.swap(true, Ordering::AcqRel) {
        return;
    }
    core.observer.emit(Event::DiskFull {
        detail: detail.to_string(),
    });
    // On a full disk, compaction picks work that it would otherwise skip.
    for tree in core.trees.load().iter() {
        core.overview.look_at(tree.id);
    }
    // Also drop WAL segments that are kept only for watches. A failure here recurs and is reported after the next
    // flush.
    let _ = core.trim_log();
    // Release the ballast only after `trim_log`, which has switched the WAL to small segments. One segment of the
    // normal size could use up all the space that a small ballast frees.
    core.release_ballast();
    core.work_done.notify_all();
    schedule_poll(core);
}

/// Leaves the disk-full state, unless the ballast cannot be created.
fn resume(core: &Arc<Core>) {
    if !core.restore_ballast() || !core.disk_full.swap(false, Ordering::AcqRel) {
        return;
    }
    let mut work = core.work.lock();
    work.flush.last_error = None;
    work.compaction.last_error = None;
    work.room.exhausted_at = None;
    drop(work);
    core.observer.emit(Event::DiskRecovered);
    schedule(core);
}

/// Starts the timer that polls for free space, unless it is already running.
fn schedule_poll(core: &Arc<Core>) {
    if std::mem::replace(&mut core.work.lock().room.is_polling, true) {
        return;
    }
    let weak = Arc::downgrade(core);
    let job = move || {
        if let Some(core) = weak.upgrade() {
            core.work.lock().room.is_polling = false;
            poll(&core);
        }
    };
    let exec = &core.env.exec;
    exec.submit_after(DISK_FULL_RETRY, Priority::High, Box::new(job));
}

fn poll(core: &Arc<Core>) {
    if core.closed.load(Ordering::Acquire) {
        return;
    }
    let has_drops = !complete_drops(core);
    look_for_room(core);
    let is_full = core.disk_full.load(Ordering::Acquire);
    let work = core.work.lock();
    let may_flush = work.flush.last_error.is_none() && work.flushes == 0;
    drop(work);
    // The memtables hold mostly deletes, and without puts they would never fill up.
    if is_full && may_flush && rotate_memtables(core) {
        schedule(core);
    }
    if is_full || has_drops {
        schedule_poll(core);
    }
}
