//! Splits a large compaction by key range into *parts* that idle background threads merge at the same time, and decides
//! how many merges the memory holds.
//!
//! The thread that runs the compaction, its *owner*, merges one part after the other. Before each, it submits a
//! *helper* job for every free compaction slot. Helpers take parts from the same queue.
//!
//! # Invariants
//!
//! * Cuts lie between user keys, so one part sees all versions of a key. Range tombstones are clipped to the part. The
//!   outputs of different parts are therefore disjoint, and together they form one sorted run.
//! * Each part writes its own SSTables and its own blob file. The garbage of a blob file is derived from the references
//!   of the live SSTables, so a cut needs no accounting.
//! * Parts change no version. The owner installs all outputs with one manifest edit. A crash before that edit leaves
//!   the inputs intact, and orphans that the next open deletes.
//! * If a part fails, the owner deletes the files of all.
//! * A helper counts as a compaction in `WorkState` from its submission on. So closing waits for it, and it never
//!   raises the number of merges above [`max_merges`], whose buffers fit the memory reserve.
//! * An output in L0 is never split, because each file there is a run.

use std::sync::{Arc, Weak};

use firn_io::exec::Priority;

use crate::base::error::Result;
use crate::base::filenames;
use crate::compaction::bisect::last_key_where;
use crate::compaction::merge::{Compaction, Merged, Part, merge};
use crate::compaction::parts::Parts;
use crate::core::{Core, remove_quietly};
use crate::tree::version::KeyRange;

/// `1 / RESERVE_DIVISOR` of the memory budget is reserved for the buffers of background jobs (see `Settings`).
const RESERVE_DIVISOR: usize = 8;
/// The write buffers of an SSTable and of a blob file.
const WRITE_BUFFER_BYTES: usize = 1 << 20;
/// The index and the filter's hashes of an SSTable under construction take about `1 / BUILD_DIVISOR` of its size.
const BUILD_DIVISOR: u64 = 8;
/// The minimum readahead memory of one merge, in bytes, for all its inputs together.
const READ_BUFFER_BYTES: usize = 512 << 10;
/// Bounds of the readahead for one input.
const MIN_READAHEAD_BYTES: usize = 32 << 10;
const MAX_READAHEAD_BYTES: usize = 256 << 10;
/// The minimum input size of a part, in multiples of the target SSTable size. Each part ends with an undersized
/// SSTable, so smaller parts would leave many small files.
const MIN_PART_TABLES: u64 = 2;
/// A compaction is split into at most this many parts for each compaction slot. With more parts than slots, a thread
/// that becomes idle later still finds a part to take.
const PARTS_PER_SLOT: usize = 2;

/// How many merges may run at once: one for each background thread, less one thread for flushes, but no more than the
/// memory reserve has buffers for. At least 1.
pub(crate) fn max_merges(core: &Core) -> usize {
    let by_memory = reserve_bytes(core) / (output_bytes(core) + READ_BUFFER_BYTES);
    let by_threads = core.env.exec.threads().saturating_sub(1);
    by_threads.min(by_memory).max(1)
}

fn reserve_bytes(core: &Core) -> usize {
    core.settings.given.memory_bytes / RESERVE_DIVISOR
}

/// The bytes of memory that one merge needs to build its output files.
fn output_bytes(core: &Core) -> usize {
    WRITE_BUFFER_BYTES + (core.settings.sstable_bytes / BUILD_DIVISOR) as usize
}

/// The readahead in bytes for each input of a merge. The merge's memory, less that for its outputs, is divided evenly
/// among the inputs.
fn readahead_bytes(core: &Core, job: &Compaction) -> usize {
    let memory = (reserve_bytes(core) / max_merges(core)).saturating_sub(output_bytes(core));
    let inputs = job.plan.inputs.iter();
    let sources: usize = inputs
        .map(|(level, files)| if *level == 0 { files.len() } else { 1 })
        .sum();
    (memory.max(READ_BUFFER_BYTES) / sources.max(1)).clamp(MIN_READAHEAD_BYTES, MAX_READAHEAD_BYTES)
}

/// Ascending keys that cut the inputs into parts of about equal size. Empty if the compaction is not split.
fn cuts(core: &Core, job: &Compaction) -> Result<Vec<Vec<u8>>> {
    let plan = &job.plan;
    if !plan.cuts.is_empty() {
        return Ok(plan.cuts.clone());
    }
    let slots = max_merges(core);
    let bytes: u64 = plan.files().map(|file| file.meta.file_bytes).sum();
    let parts = bytes / core.settings.sstable_bytes.saturating_mul(MIN_PART_TABLES);
    let parts = parts.min((slots * PARTS_PER_SLOT) as u64);
    if slots < 2 || parts < 2 || plan.output_level == 0 {
        return Ok(Vec::new());
    }
    let hull = KeyRange::hull(plan.files().map(|file| &file.meta));
    let Some(KeyRange {
        start,
        end: Some(end),
        ..
    }) = hull
    else {
        return Ok(Vec::new());
    };
    // To estimate the input bytes before a key, use the index of each L0 file, since the merge opens those anyway.
    // Deeper files are not opened: one that spans the key counts with half its size.
    let mut inputs = Vec::new();
    for (level, file) in plan.files_with_levels() {
        let table = if level == 0 {
            Some(core.table(file)?)
        } else {
            None
        };
        inputs.push((&file.meta, table));
    }
    let bytes_before = |key: &[u8]| {
        let in_files = inputs.iter().map(|(meta, table)| match table {
            _ if *key <= *meta.smallest => 0,
            _ if meta.ends_before(key) => meta.file_bytes,
            Some(table) => table.approximate_offset_of(key),
            None => meta.file_bytes / 2,
        });
        in_files.sum::<u64>()
    };
    let cut = |part| {
        last_key_where(&start, &end, |key| {
            bytes_before(key) <= bytes / parts * part
        })
    };
    let mut cuts: Vec<_> = (1..parts).map(cut).filter(|cut| *cut > start).collect();
    cuts.sort_unstable();
    cuts.dedup();
    Ok(cuts)
}

/// Merges the inputs of a compaction, in parts if it is large. Leaves no file behind if it fails.
pub(super) fn merge_all(core: &Arc<Core>, job: &Arc<Compaction>) -> Result<Merged> {
    let cuts = cuts(core, job)?;
    let job = Arc::clone(job);
    let parts = Parts::new(cuts.len() + 1, move |core, number, is_cancelled| {
        core.check_open()?;
        let part = Part {
            start: number.checked_sub(1).map(|before| &cuts[before][..]),
            end: cuts.get(number).map(Vec::as_slice),
            readahead_bytes: readahead_bytes(core, &job),
            is_cancelled,
        };
        merge(core, &job, &part)
    });
    while let Some(running) = parts.take() {
        submit_helpers(core, &parts);
        running.run(core);
    }
    let (results, error) = parts.finish();
    let mut all = Merged::default();
    for merged in results {
        all.written.tables.extend(merged.written.tables);
        all.written.blobs.extend(merged.written.blobs);
        all.written.bytes += merged.written.bytes;
        all.written.blob_value_bytes += merged.written.blob_value_bytes;
        all.dropped += merged.dropped;
        all.expired += merged.expired;
    }
    let Some(error) = error else { return Ok(all) };
    for table in &all.written.tables {
        remove_quietly(&core.env, &filenames::sstable_path(&core.dir, table.id));
    }
    for blob in &all.written.blobs {
        remove_quietly(&core.env, &filenames::blob_path(&core.dir, blob.id));
    }
    Err(error)
}

/// Submits a helper for each waiting part, as far as compaction slots are free.
fn submit_helpers(core: &Arc<Core>, parts: &Arc<Parts<Merged>>) {
    let waiting = parts.waiting();
    if waiting == 0 {
        return;
    }
    let mut work = core.work.lock();
    let helpers = waiting.min(max_merges(core).saturating_sub(work.compactions));
    work.compactions += helpers;
    core.note_jobs(&work);
    drop(work);
    let priority = if core.urgency.is_set() {
        Priority::Medium
    } else {
        Priority::Low
    };
    for _ in 0..helpers {
        let helper = Helper {
            core: Arc::clone(core),
            // A weak reference, so that a helper that is still queued when the compaction ends does not keep the input
            // files from being deleted.
            parts: Arc::downgrade(parts),
        };
        core.env
            .exec
            .submit(priority, Box::new(move || helper.run()));
    }
}

struct Helper {
    core: Arc<Core>,
    parts: Weak<Parts<Merged>>,
}

impl Helper {
    fn run(self) {
        let core = &self.core;
        if let Some(parts) = self.parts.upgrade() {
            parts.run_waiting(core);
        }
        let mut work = core.work.lock();
        work.compactions -= 1;
        core.note_jobs(&work);
        drop(work);
        core.work_done.notify_all();
        if let Some(schedule) = core.schedule {
            schedule(core);
        }
    }
}
