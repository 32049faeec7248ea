//! Reads the versions, times and causes in a shard's log, one segment at a time, to choose a cut.

use std::vec;

use firn_engine::SeqNo;
use firn_replica::shard::cut::LogRecord;

use crate::catalog::log_after;
use crate::error::{Error, Result};
use crate::log::{Segment, gap};
use crate::names::BaseName;
use crate::repository::Repository;
use crate::storage::ObjectInfo;

/// The records of a chain after some version. It ends early where the log is damaged.
pub(crate) struct LogScan<'a> {
    repository: &'a Repository,
    segments: vec::IntoIter<ObjectInfo>,
    records: vec::IntoIter<LogRecord>,
    /// The last version that was read, or the one before the first record.
    pub(crate) version: SeqNo,
    /// A time at which the store had that version, in Unix milliseconds.
    pub(crate) time_ms: u64,
    /// Why the scan has ended early.
    pub(crate) damage: Option<String>,
}

/// The version before a segment and the time of its first record, or `None` if the segment is damaged.
fn start_of(repository: &Repository, segment: &ObjectInfo) -> Result<Option<(SeqNo, u64)>> {
    let body = repository.get_authentic(&segment.name)?.unwrap_or_default();
    Ok(Segment::decode(&body).ok().and_then(|segment| {
        let before = SeqNo(segment.first.0.checked_sub(1)?);
        Some((before, segment.records.first()?.time_ms))
    }))
}

impl<'a> LogScan<'a> {
    /// Starts after `base`, and skips the segments that have only records from before `from_ms`.
    pub(crate) fn open(repository: &'a Repository, base: &BaseName, from_ms: u64) -> Result<Self> {
        let mut segments = log_after(repository, base)?;
        let (mut version, mut time_ms) = (base.version, base.time_ms);
        let (mut low, mut high) = (0, segments.len());
        while low + 1 < high && base.time_ms < from_ms {
            let middle = low.midpoint(high);
            match start_of(repository, &segments[middle])? {
                Some((before, first_ms)) if first_ms <= from_ms => {
                    (low, version, time_ms) = (middle, version.max(before), time_ms.max(first_ms));
                }
                _ => high = middle,
            }
        }
        Ok(Self {
            repository,
            segments: segments.split_off(low).into_iter(),
            records: vec::IntoIter::default(),
            version,
            time_ms,
            damage: None,
        })
    }

    fn read(&self, name: &str) -> Result<Vec<LogRecord>> {
        let body = self.repository.get_required(name)?;
        let segment = Segment::read_object(name, &body)?;
        if segment.first.0 > self.version.0 + 1 {
            return Err(gap(self.version, segment.first));
        }
        let records = segment.with_causes();
        let mut records = records
            .ok_or_else(|| Error::Damaged(format!("{name}: a step has an unsupported format")))?;
        records.retain(|record| record.version > self.version);
        Ok(records)
    }
}

impl Iterator for LogScan<'_> {
    type Item = Result<LogRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.damage.is_none() {
            if let Some(record) = self.records.next() {
                (self.version, self.time_ms) = (record.version, self.time_ms.max(record.time_ms));
                return Some(Ok(record));
            }
            let segment = self.segments.next()?;
            match self.read(&segment.name) {
                Ok(records) => self.records = records.into_iter(),
                Err(Error::Damaged(detail)) => self.damage = Some(detail),
                Err(error) => return Some(Err(error)),
            }
        }
        None
    }
}
