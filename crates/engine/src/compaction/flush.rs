//! Flush: writes an immutable memtable to one L0 SSTable, plus a blob file for its large values.
//!
//! 1. Wait until the WAL is durable up to the memtable's last record. If an SSTable were ahead of the WAL, a crash
//!    could lose half of a batch that spans two trees, or lose a write in one tree but keep a later one in another.
//!    Neither can happen if no other tree needs the WAL up to that point. The flush then skips the wait, and WAL data
//!    that is discarded before its fsync never has to reach the disk.
//! 2. Write the blob file and the SSTable, omitting obsolete versions. Sync both files and the directory.
//! 3. Write and sync one manifest edit that adds the files and records that this tree is flushed up to sequence number
//!    N.
//! 4. Install the new tree state, without the memtable and with the new levels.
//! 5. Delete WAL segments that no tree needs any more.
//!
//! A crash before step 3 leaves orphan files; the next open deletes them and replays the WAL. After step 3 recovery
//! skips operations up to N, so nothing is replayed twice. If power is lost after step 3 and the WAL ends before N, the
//! WAL resumes at the recovery start position in the edit. The edit also records that the WAL may have holes before
//! that position (`log_whole_from`), and the next open fills them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::error::Result;
use crate::base::event::Event;
use crate::base::key::{Kind, Trailer};
use crate::compaction::drop::{Decision, DropFilter, surviving_range_tombstones};
use crate::compaction::output::{OutputOptions, Outputs, Written};
use crate::compaction::paced_file::Pacing;
use crate::compaction::{reclaim, survey};
use crate::core::Core;
use crate::table::iterator::InternalIterator;
use crate::tree::version::edit::{Op, VersionEdit};
use crate::tree::{Immutable, Tree};

/// Flushes the oldest immutable memtable of a tree, if it has one.
pub(crate) fn flush_oldest(core: &Arc<Core>, tree: &Arc<Tree>) -> Result<()> {
    let Some(oldest) = tree.state().immutables.last().cloned() else {
        return Ok(());
    };
    if tree.is_dropped() {
        return Ok(());
    }
    let started = core.env.clock.monotonic();
    let memtable_bytes = oldest.memtable.memory_bytes() as u64;
    core.observer.emit(Event::FlushBegin {
        namespace: tree.id,
        memtable_bytes,
    });

    let log = core.log()?;
    let is_ahead = log.synced() < oldest.end_lsn && core.may_be_ahead_of_log(tree, &oldest)?;
    if !is_ahead {
        core.sync_log(log, oldest.end_lsn)?;
    }
    let written = write(core, tree, &oldest)?;
    let bytes = written.bytes;

    let namespace = tree.id;
    let mut ops = Vec::new();
    ops.extend(
        written
            .blobs
            .into_iter()
            .map(|meta| Op::AddBlob { namespace, meta }),
    );
    ops.extend(written.tables.into_iter().map(|meta| Op::AddFile {
        namespace,
        level: 0,
        meta,
    }));
    ops.push(Op::Flushed {
        namespace,
        seqno: oldest.last_seqno,
    });
    let mut edit = VersionEdit::of(ops);
    edit.last_seqno = Some(oldest.last_seqno);
    let wal_pin = (oldest.first_lsn, tree.id);
    edit.log_start = Some(core.log_needed_from(Some(wal_pin))?.0);
    edit.log_whole_from = edit.log_start.filter(|_| is_ahead);
    core.versions.apply(edit)?;
    // The newest L0 file is the one just written. Ignore errors in opening it: readers will report them.
    let written = core.versions.current(tree.id).files(0).first().cloned();
    let _ = core.open_ahead(&written);
    if let Some(written) = written.filter(|_| oldest.memtable.has_range_tombstones()) {
        reclaim::note_covered(core, &tree.state().levels, &oldest.memtable, &written);
    }
    let freed_bytes = core.install_flush(tree, &oldest);
    core.uncount_memtables(freed_bytes);
    core.overview.end_need(wal_pin.0, wal_pin.1);
    core.reshaped(tree);
    survey::after_flush(core, tree);

    core.observer.counters.flushes.add(1);
    core.observer.counters.flush_bytes.add(bytes);
    let micros = core
        .env
        .clock
        .monotonic()
        .saturating_sub(started)
        .as_micros() as u64;
    core.observer.emit(Event::FlushEnd {
        namespace: tree.id,
        bytes,
        micros,
    });
    // Segments that cannot be deleted now are deleted after the next flush.
    core.trim_log()?;
    Ok(())
}

/// Writes the entries of a memtable that readers may still need.
pub(crate) fn write(core: &Arc<Core>, tree: &Tree, immutable: &Immutable) -> Result<Written> {
    let memtable = &immutable.memtable;
    let visible_at = core.snapshots.visible_at();
    let tombstones = memtable.range_tombstones_at(visible_at.numbers());
    let now_ms = core.droppable_ms();
    let mut filter = DropFilter::new(&visible_at, &tombstones, now_ms, |_| false);
    let options = OutputOptions {
        table: core.settings.table_options(false),
        table_bytes: u64::MAX,
        min_blob_bytes: core.settings.given.min_blob_bytes,
        namespace: tree.id,
        namespace_name: Arc::clone(&tree.name),
    };
    let surviving = surviving_range_tombstones(&tombstones, &visible_at, |_, _| false);
    let mut outputs = Outputs::of(core, options, surviving)?;
    outputs.set_pacing(Pacing::Flush(core));
    if core.external.is_some() {
        outputs.share_blob_file();
    }
    let mut entries = memtable.iter();
    entries.seek_to_first()?;
    let mut count = 0u32;
    while entries.valid() {
        count = count.wrapping_add(1);
        if count.is_multiple_of(4096) && core.closed.load(Ordering::Relaxed) {
            return Err(crate::core::closing());
        }
        let (key, trailer, value) = (entries.key(), entries.trailer(), entries.value());
        match filter.decide(key, trailer, value)? {
            Decision::Keep => outputs.add(key, trailer, value)?,
            Decision::KeepAsDelete => {
                outputs.add(key, Trailer::new(trailer.seqno(), Kind::Delete), &[])?;
            }
            Decision::Drop(_) => {}
        }
        // Every reader sees this version or a newer one, so skip the key's older versions. Visiting each would cost a
        // CPU cache miss.
        if trailer.seqno() <= visible_at.oldest() {
            entries.next_key()?;
        } else {
            entries.next()?;
        }
    }
    let written = outputs.finish()?;
    let blob_bytes: u64 = written.blobs.iter().map(|blob| blob.file_bytes).sum();
    core.add_collection_debt(tree, written.bytes - blob_bytes, blob_bytes);
    core.observer
        .counters
        .blob_bytes_written
        .add(written.blob_value_bytes);
    Ok(written)
}
