//! Reads a store's changes with their wall times: from the WAL of a standalone server, or from the
//! [spool](crate::spool) and the memory of a cluster node.

use std::collections::VecDeque;
use std::sync::Arc;

use firn_engine::feed::Committed;
use firn_engine::{Db, Error as EngineError, SeqNo, Watch, WatchBatch, WatchOptions};
use firn_io::Env;

use crate::error::Result;
use crate::spool::{Position, Spool};
use crate::time_index::TimeIndex;

/// Where a store keeps its changes and their times.
#[derive(Debug)]
pub(crate) enum ChangeLog {
    Wal(TimeIndex),
    Spool(Arc<Spool>),
}

impl ChangeLog {
    /// The oldest version that may be readable.
    pub(crate) fn oldest(&self, db: &Db) -> Result<SeqNo> {
        let oldest = db.oldest_watchable()?;
        Ok(match self {
            Self::Wal(_) => oldest,
            Self::Spool(spool) => spool.oldest().map_or(oldest, |spooled| spooled.min(oldest)),
        })
    }
}

#[derive(Debug)]
enum Source {
    Watch(WatchBatch),
    Spool(Committed),
}

/// A record of the changefeed, and when it was written, in Unix milliseconds of the wall clock.
#[derive(Debug)]
pub(crate) struct Change {
    source: Source,
    /// The change was not written before this time. 0 if that is unknown.
    pub(crate) earliest_ms: u64,
    /// The change was not written after this time.
    pub(crate) latest_ms: u64,
}

impl Change {
    pub(crate) fn record(&self) -> &Committed {
        match &self.source {
            Source::Watch(batch) => batch.record(),
            Source::Spool(record) => record,
        }
    }
}

/// The result of [`ChangeReader::read`].
#[derive(Debug)]
pub(crate) enum Read {
    Change(Change),
    /// There is no further durable change yet.
    CaughtUp,
    /// This server does not have the next change.
    Missing,
}

/// Reads consecutive changes.
#[derive(Debug)]
pub(crate) struct ChangeReader {
    next: SeqNo,
    watch: Option<Watch>,
    /// Records that were read from the spool and not returned yet.
    spooled: VecDeque<Committed>,
    position: Position,
}

impl ChangeReader {
    pub(crate) fn new(from: SeqNo) -> Self {
        Self {
            next: from,
            watch: None,
            spooled: VecDeque::new(),
            position: Position::default(),
        }
    }

    /// The first version that has not been read.
    pub(crate) fn next_version(&self) -> SeqNo {
        self.next
    }

    pub(crate) fn read(&mut self, log: &ChangeLog, db: &Db, env: &Env) -> Result<Read> {
        // Prefer the spool: its times were converted when the changes were made.
        if let (ChangeLog::Spool(spool), None, true) = (log, &self.watch, self.spooled.is_empty()) {
            self.spooled = spool.read(self.next, &mut self.position)?;
        }
        if let Some(record) = self.spooled.pop_front() {
            self.next = SeqNo(record.last.0 + 1);
            return Ok(Read::Change(Change {
                earliest_ms: record.time_ms,
                latest_ms: record.time_ms,
                source: Source::Spool(record),
            }));
        }
        let step = self.step(db);
        if let (ChangeLog::Spool(_), Ok(None)) | (_, Err(_)) = (log, &step) {
            self.watch = None;
        }
        let batch = match step {
            Ok(Some(batch)) => batch,
            Ok(None) => return Ok(Read::CaughtUp),
            Err(EngineError::WatchTooOld { .. } | EngineError::InvalidArgument(_)) => {
                return Ok(Read::Missing);
            }
            Err(error) => return Err(error.into()),
        };
        let record = batch.record();
        let (earliest_ms, latest_ms) = match log {
            ChangeLog::Spool(spool) => [spool.wall_ms(record.time_ms); 2].into(),
            ChangeLog::Wal(times) => times.written_between(record.last).unwrap_or_else(|| {
                times.record(db.snapshot().seqno().max(record.last), env.clock.unix_ms());
                times.written_between(record.last).unwrap_or_default()
            }),
        };
        Ok(Read::Change(Change {
            source: Source::Watch(batch),
            earliest_ms,
            latest_ms,
        }))
    }

    /// Returns the next batch of the watch, or `None` if it has caught up.
    fn step(&mut self, db: &Db) -> Result<Option<WatchBatch>, EngineError> {
        let watch = match &mut self.watch {
            Some(watch) => watch,
            none => none.insert(db.watch(WatchOptions::from(self.next))?.internal()),
        };
        let batch = watch.step_record()?;
        self.next = watch.next_version();
        if batch.is_none() {
            watch.rest();
        }
        Ok(batch)
    }
}
