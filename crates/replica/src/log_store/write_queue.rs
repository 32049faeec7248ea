//! The log's write queue.
//!
//! Records are submitted in batches ([`RecordBatch`]) and written in submission order. The caller writes a small batch
//! inline if it fits in the current segment. A batch that is large or needs a new segment is written in the background,
//! and later batches queue behind it. The thread that handles heartbeats and votes therefore never blocks on the disk.
//! Entries are readable as soon as they are submitted, and stay in memory until they are written.
//!
//! If the disk is full or file descriptors run out, batches stay queued in order and are retried. None of them has been
//! acknowledged yet. Any other error is permanent. A vote queues behind earlier entries, and Raft blocks on the vote.
//! On a full disk the node therefore accepts only entries that fit in the log's allocated space (see
//! [`LogStore::fits`](super::LogStore::fits)).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_io::exec::Priority;
use firn_io::wal::{self, Lsn, starts_of};
use parking_lot::MutexGuard;

use crate::error::Result;
use crate::log_store::{Inner, RECORD_ENTRY, Shared, SyncCallback};
use crate::types::{ENTRY_HEADER_BYTES, Entry, LogId};

/// Retry interval after running out of disk space or file descriptors.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// An encoded log record.
pub(super) struct Record {
    kind: u8,
    header: Option<[u8; ENTRY_HEADER_BYTES]>,
    body: Bytes,
}

impl Record {
    pub(super) fn new(kind: u8, body: Vec<u8>) -> Self {
        Self {
            kind,
            header: None,
            body: body.into(),
        }
    }

    pub(super) fn of(entry: &Entry) -> Self {
        let (header, body) = entry.encode();
        Self {
            kind: RECORD_ENTRY,
            header: Some(header),
            body,
        }
    }

    fn parts(&self) -> [&[u8]; 2] {
        let header = self.header.as_ref();
        [header.map_or(&[][..], |header| &header[..]), &self.body]
    }

    pub(super) fn len(&self) -> u64 {
        self.parts().iter().map(|part| part.len() as u64).sum()
    }
}

/// The action to take after a batch is written.
pub(super) enum AfterWrite {
    /// No action. The batch does not trigger a sync.
    Nothing,
    /// Run the callback when the batch is durable or has failed.
    Notify(SyncCallback),
    /// When the batch is durable, release the segments before the oldest entry that remains after `upto`.
    ReleaseSegments {
        upto: LogId,
        /// The position of that oldest entry, if it has been written.
        oldest: Option<Lsn>,
    },
}

/// A batch of records that are written in one append.
pub(super) struct RecordBatch {
    pub(super) records: Vec<Record>,
    /// IDs of the entries in the last `entries.len()` records. `None` for an entry that has since been truncated.
    pub(super) entries: Vec<Option<LogId>>,
    pub(super) then: AfterWrite,
}

/// The queue of unwritten batches.
#[derive(Default)]
pub(super) struct WriteQueue {
    batches: VecDeque<RecordBatch>,
    /// Whether a thread has dequeued a batch and is writing it.
    is_writing: bool,
    /// The first index that was truncated during the current write.
    truncated_from: Option<u64>,
    /// Whether a background job is scheduled to drain the queue.
    is_submitted: bool,
    /// Whether the last write failed for lack of disk space.
    is_out_of_space: bool,
    /// The position of the last sync that was reported to callbacks.
    pub(super) durable: Lsn,
    failure: Option<firn_io::Error>,
}

impl WriteQueue {
    /// Creates an empty queue for a log that is durable up to `durable`.
    pub(super) fn new(durable: Lsn) -> Self {
        Self {
            durable,
            ..Self::default()
        }
    }

    /// Whether batches are waiting for disk space.
    pub(super) fn is_out_of_space(&self) -> bool {
        self.is_out_of_space && !self.batches.is_empty()
    }

    /// Marks queued entries from index `first` on as truncated. Their positions must not be recorded, because new
    /// entries may reuse the indexes.
    pub(super) fn truncate_from(&mut self, first: u64) {
        let entries = self.batches.iter_mut().flat_map(|batch| &mut batch.entries);
        for entry in entries {
            *entry = entry.filter(|id| id.index < first);
        }
        self.truncated_from = Some(
            self.truncated_from
                .map_or(first, |before| before.min(first)),
        );
    }

    /// Whether a queued batch is being written, which may take a long time.
    pub(super) fn is_writing(&self) -> bool {
        self.is_writing
    }
}

impl Inner {
    /// Records the entry positions of a batch that was written up to `end`. Returns its callback if the batch is
    /// already durable, for the caller to run.
    fn record_written(
        &mut self,
        shared: &Arc<Shared>,
        batch: RecordBatch,
        end: Lsn,
    ) -> Option<SyncCallback> {
        let first = batch.records.len() - batch.entries.len();
        let lens = batch.records[first..].iter().map(Record::len);
        let starts = starts_of(end, lens);
        let found = batch.entries.into_iter().zip(starts);
        self.index
            .written(found.filter_map(|(id, start)| Some((id?, start))));
        let flushed = match batch.then {
            AfterWrite::Nothing => return None,
            AfterWrite::Notify(flushed) => flushed,
            AfterWrite::ReleaseSegments {
                oldest: Some(oldest),
                ..
            } => shared.release_segments_before(oldest),
            AfterWrite::ReleaseSegments { upto, .. } if self.index.purged == Some(upto) => {
                // Entries that are not written yet will lie after `end`.
                let first = self.index.slots.front().map(|slot| slot.lsn);
                shared.release_segments_before(first.filter(|lsn| *lsn != Lsn::ZERO).unwrap_or(end))
            }
            // A later purge will release the segments.
            AfterWrite::ReleaseSegments { .. } => return None,
        };
        if end <= self.write_queue.durable {
            return Some(flushed);
        }
        self.waiting.push_back((end, flushed));
        None
    }

    /// Marks the log as permanently failed and returns all pending callbacks.
    pub(super) fn fail(&mut self, error: &firn_io::Error) -> Vec<SyncCallback> {
        self.write_queue
            .failure
            .get_or_insert_with(|| error.duplicate());
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        let batches = std::mem::take(&mut self.write_queue.batches).into_iter();
        let queued = batches.filter_map(|batch| match batch.then {
            AfterWrite::Notify(flushed) => Some(flushed),
            AfterWrite::Nothing | AfterWrite::ReleaseSegments { .. } => None,
        });
        waiting.map(|(_, flushed)| flushed).chain(queued).collect()
    }
}

/// Runs each callback with `error`.
pub(super) fn fail_callbacks(waiting: Vec<SyncCallback>, error: &firn_io::Error) {
    for flushed in waiting {
        flushed(Err(std::io::Error::other(error.to_string())));
    }
}

impl Shared {
    /// Writes a batch inline if that is quick, and queues it otherwise. After an error the log is unusable.
    pub(super) fn write(
        self: &Arc<Self>,
        mut inner: MutexGuard<'_, Inner>,
        batch: RecordBatch,
    ) -> Result<()> {
        if let Some(error) = &inner.write_queue.failure {
            return Err(error.duplicate().into());
        }
        let is_next = inner.write_queue.batches.is_empty() && !inner.write_queue.is_writing;
        let bytes: u64 = batch.records.iter().map(Record::len).sum();
        let fits_inline = bytes <= self.inline_bytes
            && is_next
            && self.log.has_room(batch.records.iter().map(Record::len));
        if fits_inline {
            match self.append_batch(&batch) {
                Ok(end) => {
                    let needs_sync = !matches!(batch.then, AfterWrite::Nothing);
                    let callbacks = inner.record_written(self, batch, end);
                    drop(inner);
                    if let Some(flushed) = callbacks {
                        flushed(Ok(()));
                    }
                    if needs_sync {
                        self.log.request_sync();
                    }
                    return Ok(());
                }
                Err(error) if self.is_transient(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
        inner.write_queue.batches.push_back(batch);
        let is_submitted = std::mem::replace(&mut inner.write_queue.is_submitted, true);
        drop(inner);
        if !is_submitted {
            self.schedule_drain(Duration::ZERO);
        }
        Ok(())
    }

    /// Whether `error` is transient and the failed append left the log intact.
    fn is_transient(&self, error: &firn_io::Error) -> bool {
        let is_temporary = error.is_out_of_space() || error.is_out_of_files();
        is_temporary && self.log.poison().is_none()
    }

    fn append_batch(&self, batch: &RecordBatch) -> firn_io::Result<Lsn> {
        if batch.records.is_empty() {
            return Ok(self.log.appended());
        }
        let parts: Vec<_> = batch.records.iter().map(Record::parts).collect();
        let records = batch.records.iter().zip(&parts);
        let records: Vec<_> = records
            .map(|(record, parts)| wal::Entry {
                kind: record.kind,
                parts,
            })
            .collect();
        // Allow use of the reserve: a full disk rejects new proposals, but accepted ones must be written.
        self.log.append_many(&records, true)
    }

    /// Writes all queued batches. May block for a long time.
    ///
    /// # Errors
    /// Disk space or file descriptors ran out, in which case the remaining batches stay queued, or the log has failed.
    pub(super) fn drain(self: &Arc<Self>) -> firn_io::Result<()> {
        let _exclusive = self.writing.lock();
        loop {
            let mut batch = {
                let write_queue = &mut self.inner.lock().write_queue;
                if let Some(error) = &write_queue.failure {
                    return Err(error.duplicate());
                }
                let Some(batch) = write_queue.batches.pop_front() else {
                    return Ok(());
                };
                write_queue.is_writing = true;
                write_queue.truncated_from = None;
                batch
            };
            let appended = self.append_batch(&batch);
            let needs_sync = !matches!(batch.then, AfterWrite::Nothing);
            let mut inner = self.inner.lock();
            inner.write_queue.is_writing = false;
            if let Some(first) = inner.write_queue.truncated_from.take() {
                let entries = batch.entries.iter_mut();
                entries.for_each(|entry| *entry = entry.filter(|id| id.index < first));
            }
            match appended {
                Ok(end) => {
                    inner.write_queue.is_out_of_space = false;
                    let callbacks = inner.record_written(self, batch, end);
                    drop(inner);
                    if let Some(flushed) = callbacks {
                        flushed(Ok(()));
                    }
                    if needs_sync {
                        self.log.request_sync();
                    }
                }
                Err(error) if self.is_transient(&error) => {
                    inner.write_queue.is_out_of_space = error.is_out_of_space();
                    inner.write_queue.batches.push_front(batch);
                    return Err(error);
                }
                Err(error) => {
                    inner.write_queue.batches.push_front(batch);
                    let waiting = inner.fail(&error);
                    drop(inner);
                    fail_callbacks(waiting, &error);
                    return Err(error);
                }
            }
        }
    }

    /// Schedules a background job to drain the queue. The caller must have set `is_submitted`.
    fn schedule_drain(self: &Arc<Self>, delay: Duration) {
        let weak = Arc::downgrade(self);
        let job = Box::new(move || {
            let Some(shared) = weak.upgrade() else { return };
            shared.inner.lock().write_queue.is_submitted = false;
            let should_retry = shared
                .drain()
                .is_err_and(|error| shared.is_transient(&error));
            if should_retry
                && !std::mem::replace(&mut shared.inner.lock().write_queue.is_submitted, true)
            {
                shared.schedule_drain(RETRY_INTERVAL);
            }
        });
        if delay.is_zero() {
            self.env.exec.submit(Priority::High, job)
        } else {
            self.env.exec.submit_after(delay, Priority::High, job)
        }
    }
}
