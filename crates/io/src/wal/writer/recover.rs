//! Makes a replayed log ready for appends.
//!
//! Recovery *seals* the last segment: it zeroes the discarded frames of a torn tail, so that they cannot reappear after
//! a later crash. It also covers ranges that the log was allowed to lose with filler frames, and syncs all replayed
//! data. [`crate::wal`] lists the steps, and what a crash during each one leaves.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::env::Env;
use crate::error::Result;
use crate::exec::Priority;
use crate::fs::OpenMode;
use crate::wal::reader::{self, ReplayState, ScanReport};
use crate::wal::record::{FRAME_HEADER_BYTES, FrameHeader, FrameKey, KIND_FILLER, Lsn, Synced};
use crate::wal::segment::{
    END_RESERVE_BYTES, FIRST_SEGMENT_BYTES, FileName, Pool, SEGMENT_HEADER_BYTES, Segment,
    SegmentFile, SpareLimits, Workload,
};
use crate::wal::writer::gather::Gathered;
use crate::wal::writer::next::{AfterNext, EarlySwitch, Next, Request};
use crate::wal::writer::sync::IDLE;
use crate::wal::writer::upkeep::STEP_BYTES;
use crate::wal::writer::{Inner, Log, Replayed, Shared, invalid};

impl Log {
    pub(super) fn recover(replayed: Replayed) -> Result<(Self, ScanReport)> {
        let Replayed {
            env,
            dir,
            options,
            mut replay_state,
            mut rewrites,
        } = replayed;
        let dir = &*dir;
        let mut pool = Pool::new(
            Arc::clone(&env.fs),
            Arc::clone(&env.entropy),
            dir,
            options.segment_bytes,
            options.mapped,
            SpareLimits {
                rarely_synced: options.spare_segments,
                frequently_synced: options.spare_segments_synced,
            },
            &replay_state.listing,
        )?;
        let mut report = std::mem::take(&mut replay_state.report);
        // Segments before `whole_from` may have holes, so they are retired.
        let first = options.whole_from.map_or(0, |from| from.segment());
        let (current, position) = match replay_state.chain.last() {
            Some(tail) => {
                for segment in replay_state.listing.segments.iter().map(SegmentFile::found) {
                    if segment.number > tail.header.number || segment.number < first {
                        pool.retire(segment, true)?;
                    }
                }
                fill_hole(&env, dir, &replay_state, first)?;
                let path = FileName::Segment(tail.header.number).path(dir);
                let file = env.fs.open(&path, OpenMode::ReadWrite)?;
                let segment = Segment::new(tail.header, file, options.mapped, false)?;
                let position = seal(&segment, tail.end, replay_state.stale_end, options.from)?;
                for chain_segment in &replay_state.chain {
                    let number = chain_segment.header.number;
                    let is_tail = number == tail.header.number;
                    let end = if is_tail { position } else { chain_segment.end };
                    rewrites.sync(number, end, report.stated)?;
                }
                (segment, position)
            }
            None => {
                if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                    env.fs.sync_dir(parent)?;
                }
                let bytes = FIRST_SEGMENT_BYTES.min(options.segment_bytes);
                pool.set_usage(Workload::UNKNOWN);
                let first = pool
                    .prepare(0, bytes, bytes, true, &|_| true)
                    .map_err(|failed| failed.error)?;
                (first, SEGMENT_HEADER_BYTES)
            }
        };
        let number = current.header.number;
        let older: VecDeque<_> = replay_state
            .listing
            .segments
            .iter()
            .map(SegmentFile::found)
            .filter(|file| (first..number).contains(&file.number))
            .collect();
        let oldest = older.front().map_or(number, |file| file.number);
        let end = Lsn::new(number, position as u32);
        report.end = end;
        let began_at = env.clock.monotonic();
        let shared = Arc::new_cyclic(|me| Shared {
            me: Weak::clone(me),
            env,
            dir: dir.to_path_buf(),
            options,
            spares: pool.spares(),
            is_scarce: false.into(),
            pool: Mutex::new(pool),
            sync: std::sync::Mutex::default(),
            sync_done: std::sync::Condvar::new(),
            inner: Mutex::new(Inner {
                current,
                position,
                next: Next::None,
                after_next: AfterNext::None,
                fills_fast: false,
                late_until: Duration::ZERO,
                request: Request::None,
                is_next_awaited: false,
                max_prepare_secs_per_byte: 0.0,
                segment_began_at: began_at,
                unsynced: VecDeque::new(),
                older,
                large_appends: false,
                early_switch: EarlySwitch::No,
                poison: None,
                closed: false,
                is_marked: true,
                marker_armed: false,
                appended_bytes: 0,
                segment_began: (0, 0),
                current_synced_bytes: 0,
                upkeep_due_bytes: STEP_BYTES,
                scratch: Vec::new(),
                gathered: Gathered::default(),
            }),
            write_order: Mutex::default(),
            defers_jobs: AtomicBool::new(false),
            deferred_jobs: AtomicU8::new(0),
            prepared: Condvar::new(),
            appended: AtomicU64::new(end.0),
            synced: AtomicU64::new(end.0),
            oldest: AtomicU32::new(oldest),
            synced_bytes: AtomicU64::new(0),
            poisoned: AtomicBool::new(false),
            background: AtomicU8::new(IDLE),
            listener: Mutex::new(None),
            syncs: AtomicU64::new(0),
            sync_micros: AtomicU64::new(0),
            sync_max_micros: AtomicU64::new(0),
            stall_watch: Mutex::default(),
            last_stats: Mutex::default(),
            last_segments: Mutex::default(),
        });
        shared.submit(Priority::Low, |shared| {
            let mut pool = shared.pool.lock();
            if !shared.inner.lock().closed {
                // The log works without a reserve, and the next segment preparation tries again.
                let _ = pool.ensure_reserve(&shared.keep_filling());
            }
        });
        Ok((Self { shared }, report))
    }
}

/// Seals the last segment at `end` and returns the offset of the next append. Zeroes stale frames up to `stale_end`,
/// and pads with filler frames up to `from` if that is beyond `end`. The caller syncs.
fn seal(segment: &Segment, end: u64, stale_end: u64, from: Option<Lsn>) -> Result<u64> {
    let capacity = segment.header.capacity;
    let file = &*segment.file;
    let mut target = end;
    if let Some(from) = from
        && from.segment() == segment.header.number
        && u64::from(from.offset()) > end
    {
        target = u64::from(from.offset())
            .next_multiple_of(8)
            .max(end + FRAME_HEADER_BYTES as u64);
        if u64::from(from.offset()) > capacity - END_RESERVE_BYTES {
            let detail = format!("invalid replay start position {from}");
            return Err(invalid("open", file.path(), detail));
        }
    }
    let wiped_end = stale_end.min(capacity).max(target);
    wipe(file, end, wiped_end)?;
    if target > end {
        // The zeros must be durable before filler headers make them part of the log.
        file.sync_data()?;
        fill(file, segment.key, end, target)?;
    }
    Ok(target)
}

/// In segment `first`, covers a hole before the replay start with filler frames. `LogOptions::whole_from` allows such a
/// hole. Once it is filled, no later recovery can mistake it for corruption, however far the log is synced.
fn fill_hole(env: &Env, dir: &Path, replay_state: &ReplayState, first: u32) -> Result<()> {
    let Some(segment) = replay_state.chain.first() else {
        return Ok(());
    };
    let number = segment.header.number;
    if number != first || replay_state.start_offset <= SEGMENT_HEADER_BYTES {
        return Ok(());
    }
    let Some(gap) = reader::gap_before(&*env.fs, dir, number, replay_state.start_offset)? else {
        return Ok(());
    };
    let path = FileName::Segment(number).path(dir);
    let file = env.fs.open(&path, OpenMode::ReadWrite)?;
    // A crash before the sync below can leave the hole, and the caller passes the same `whole_from` again.
    wipe(&*file, gap, replay_state.start_offset)?;
    fill(&*file, segment.header.key(), gap, replay_state.start_offset)?;
    file.sync_data()
}

/// Overwrites the range from `at` to `end` with zeros.
fn wipe(file: &dyn crate::fs::File, mut at: u64, end: u64) -> Result<()> {
    const ZEROS: &[u8] = &[0; 64 << 10];
    while at < end {
        let len = (end - at).min(ZEROS.len() as u64);
        file.write_at(&ZEROS[..len as usize], at)?;
        at += len;
    }
    Ok(())
}

/// Turns the zeroed range from `at` to `end` into filler frames. The range must be at least one frame header long.
fn fill(file: &dyn crate::fs::File, key: FrameKey, mut at: u64, end: u64) -> Result<()> {
    /// Maximum size of a filler frame, because readers load a whole frame into memory.
    const FILLER_BYTES: u64 = 1 << 20;
    let zeros = vec![0; (end - at).min(FILLER_BYTES) as usize];
    while at < end {
        let mut total = (end - at).min(FILLER_BYTES);
        if end - at - total < FRAME_HEADER_BYTES as u64 && end - at > total {
            // The remainder must be large enough for another frame header.
            total -= FRAME_HEADER_BYTES as u64;
        }
        let Some(len) = (total as usize).checked_sub(FRAME_HEADER_BYTES) else {
            // Unreachable: the range starts and ends at frame boundaries.
            break;
        };
        let header = FrameHeader {
            len: len as u32,
            kind: KIND_FILLER,
            synced: Synced::Unknown,
        };
        file.write_at(&key.encode(at as u32, header, &[&zeros[..len]]), at)?;
        at += total;
    }
    Ok(())
}
