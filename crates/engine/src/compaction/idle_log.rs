//! Shortens the WAL of a database that gets few writes.
//!
//! The WAL is trimmed after flushes, and flushes follow writes. So after a burst, its segments would stay for ever:
//! those that the memtables need, those that are retained for watches, and spare ones. A timer therefore acts once the
//! WAL has stayed in one segment for the changefeed's age. For example, with the default of ten minutes:
//!
//! ```text
//! 12:00:00  the WAL enters segment 9. The memtable began in segment 5, and 1 to 4 are retained for watches.
//! 12:10:00  all records before segment 9 are too old for watches. The memtable is flushed, and 1 to 8 are retired.
//! 12:10:10  the spare files among them are deleted. Only segment 9 and the prepared segment 10 are left.
//! ```
//!
//! # Invariants
//!
//! * Recovery and holds keep their segments, and nothing is done while an open watch still reads the older ones.
//! * The timer is set only while the WAL has more than one segment, and once after the open.
//! * All state is in memory. After a restart, the age counts from the open.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_io::exec::Priority;
use firn_io::wal::Lsn;

use crate::base::error::Result;
use crate::base::key::SeqNo;
use crate::core::{Core, SegmentStart};
use crate::tree::version::edit::VersionEdit;

/// The WAL counts as idle once it has stayed in one segment for the changefeed's age, clamped to these bounds.
/// `MIN_IDLE_TIME` is also the interval between the steps that shorten it.
const MIN_IDLE_TIME: Duration = Duration::from_secs(10);
const MAX_IDLE_TIME: Duration = Duration::from_secs(600);

/// How long a log must get few writes before it is shortened, if it retains changes for `changefeed_age`.
pub fn idle_time(changefeed_age: Duration) -> Duration {
    changefeed_age.clamp(MIN_IDLE_TIME, MAX_IDLE_TIME)
}

/// Records that the WAL has entered a new segment, and sets the idle timer. Also call this when the database opens.
pub(crate) fn after_new_segment(core: &Arc<Core>, last_seqno: SeqNo) {
    *core.idle_log.segment_start.lock() = SegmentStart {
        at: core.env.clock.monotonic(),
        last_seqno,
    };
    arm(core, idle_time(core.settings.given.changefeed_age));
}

fn arm(core: &Arc<Core>, delay: Duration) {
    if core.idle_log.is_armed.swap(true, Ordering::AcqRel) {
        return;
    }
    let weak = Arc::downgrade(core);
    let on_timer = move || {
        if let Some(core) = weak.upgrade() {
            run(&core);
        }
    };
    let exec = &core.env.exec;
    exec.submit_after(delay, Priority::Low, Box::new(on_timer));
}

fn run(core: &Arc<Core>) {
    core.idle_log.is_armed.store(false, Ordering::Release);
    let (Ok(()), Ok(log), Some(schedule)) = (core.check_open(), core.log(), core.schedule) else {
        return;
    };
    if log.poison().is_some() {
        return;
    }
    let (segment, start) = {
        let _no_write = core.commit_lock();
        let start = *core.idle_log.segment_start.lock();
        (log.appended().segment(), start)
    };
    let elapsed = core.env.clock.monotonic().saturating_sub(start.at);
    let idle_time = idle_time(core.settings.given.changefeed_age);
    if elapsed < idle_time {
        return arm(core, idle_time - elapsed);
    }
    let (_, slowest_watch) = core.feed.watches();
    if slowest_watch.is_some_and(|next| next <= start.last_seqno) {
        return arm(core, MIN_IDLE_TIME);
    }
    // Ignore errors: the old segments remain, so the timer is set again below.
    let _ = core.run_as_job(|| shorten(core, segment, start.at));
    let has_older_segments = log.segments().len() > 1;
    schedule(core);
    if has_older_segments {
        arm(core, MIN_IDLE_TIME);
    }
}

/// Takes one step towards deleting all WAL segments before `segment`: rotates the memtables that need them, or advances
/// the start of recovery, and then trims the WAL. `began_at` is the monotonic time at which the WAL entered `segment`.
fn shorten(core: &Core, segment: u32, began_at: Duration) -> Result<()> {
    let log = core.log()?;
    let older = log.segments().into_iter().map(|(number, _)| number);
    core.feed
        .record_filled(older.filter(|&number| number < segment), began_at);

    let needed_from = core.log_needed_from(None)?;
    let start = core.versions.log_start();
    if needed_from.segment() < segment {
        let commit = core.commit_lock();
        for tree in core.trees.load().iter() {
            let needs = tree.needs_log_from();
            if needs.iter().any(|lsn| lsn.segment() < segment) {
                core.rotate(&commit, tree)?;
            }
        }
    } else if start.map_or(log.segments().len() > 1, |start| start.segment() < segment) {
        // No memtable needs the older segments, but the manifest still starts recovery there. Their records belonged to
        // a dropped namespace, so no flush has advanced that position. Advance it with an edit of its own.
        start_recovery_at(core, needed_from)?;
    }
    core.trim_log()?;
    log.release_spares()?;
    core.measure_space();
    Ok(())
}

/// Records in the manifest that recovery starts at `needed_from`, the oldest WAL position that any memtable needs.
pub(super) fn start_recovery_at(core: &Core, needed_from: Lsn) -> Result<()> {
    core.log()?.sync_to(needed_from)?;
    let mut edit = VersionEdit::of(Vec::new());
    edit.log_start = Some(needed_from.0);
    edit.last_seqno = Some(core.snapshots.published());
    core.versions.apply(edit)?;
    Ok(())
}
