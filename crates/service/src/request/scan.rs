//! Range scans: pages, cursors and streams.
//!
//! A [`RangeScan`] is a scan in progress. It runs on the blocking pool one chunk at a time, and holds no thread while
//! the front end sends the chunk. Dropping it frees the engine's scan. Entries go to the front end's [`Sink`], which
//! encodes them without an intermediate copy.
//!
//! Each page reads its own snapshot. A stream reads one snapshot throughout.

use std::ops::Bound;

use firn_api::cursor;
use firn_api::limits::{DEFAULT_PAGE_BYTES, DEFAULT_PAGE_ENTRIES};
use firn_engine::ScanOptions;

use crate::error::{Error, Result};
use crate::limits;
use crate::range::{EntryRef, Range, RangeIter};
use crate::redis::objects::SnapshotDumper;
use crate::request::permit::Permit;
use crate::service::{Consistency, Core, Service};
use crate::store::ScopedNamespace;

/// The parameters of a scan.
#[derive(Clone, Debug, Default)]
pub struct RangeQuery {
    /// The namespace.
    pub namespace: String,
    /// The key range.
    pub range: Range,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Whether to omit values.
    pub keys_only: bool,
    /// Maximum number of entries.
    pub limit: Option<u64>,
    /// Maximum total bytes of keys and values. The first entry is always returned.
    pub max_bytes: Option<u64>,
    /// The cursor of the previous page.
    pub cursor: Option<String>,
    /// The consistency level of the read.
    pub consistency: Consistency,
}

/// Receives the entries of a scan.
pub trait Sink: Send + 'static {
    /// Receives one entry.
    ///
    /// # Errors
    /// An error ends the scan.
    fn entry(&mut self, entry: EntryRef<'_>) -> Result<()>;
    /// The number of bytes buffered in the sink.
    fn waiting_bytes(&self) -> usize;
}

/// A scan in progress.
pub struct RangeScan<S> {
    /// The receiver of the entries.
    pub sink: S,
    query: RangeQuery,
    iter: Option<RangeIter<'static>>,
    /// Reads collections and segmented strings. `None` for a keys-only scan.
    dumper: Option<SnapshotDumper>,
    entries_left: u64,
    bytes_left: u64,
    count: u64,
    last_key: Vec<u8>,
    next_cursor: Option<String>,
    /// Set if a logged-in user streams the range. The user's permission is checked before each chunk.
    permit: Option<(Core, Permit)>,
}

impl<S> std::fmt::Debug for RangeScan<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RangeScan")
            .field("query", &self.query)
            .field("count", &self.count)
            .finish_non_exhaustive()
    }
}

impl<S: Sink> RangeScan<S> {
    /// How many entries went to the sink so far.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Whether the scan has finished.
    pub fn is_done(&self) -> bool {
        self.iter.is_none()
    }

    /// The cursor of the next page, if a limit ended the scan.
    pub fn next_cursor(&self) -> Option<&str> {
        self.next_cursor.as_deref()
    }

    /// Scans until the sink holds `chunk_bytes` or the scan ends. Blocks.
    ///
    /// # Errors
    /// Any error of the engine or of the sink.
    pub fn fill(&mut self, chunk_bytes: usize) -> Result<()> {
        let Some(iter) = &mut self.iter else {
            return Ok(());
        };
        if let Some((core, permit)) = &mut self.permit {
            permit.renew(core.access())?;
        }
        while self.sink.waiting_bytes() < chunk_bytes {
            let Some(mut entry) = iter.next()? else {
                self.iter = None;
                return Ok(());
            };
            let dumped;
            if entry.is_typed
                && let Some(dumper) = &mut self.dumper
            {
                (entry.kind, dumped) = dumper.dump(entry.key)?;
                entry.is_typed = entry.kind.is_some();
                entry.value = Some(&dumped);
            }
            let bytes = (entry.key.len() + entry.value.map_or(0, <[u8]>::len)) as u64;
            if self.entries_left == 0 || bytes > self.bytes_left && self.count > 0 {
                let query = &self.query;
                self.next_cursor = Some(cursor::encode(&query.fingerprint(), &self.last_key));
                self.iter = None;
                return Ok(());
            }
            self.sink.entry(entry)?;
            self.entries_left -= 1;
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            self.count += 1;
            self.last_key.clear();
            self.last_key.extend_from_slice(entry.key);
        }
        Ok(())
    }
}

impl RangeQuery {
    fn fingerprint(&self) -> cursor::Query<'_> {
        cursor::Query {
            namespace: &self.namespace,
            start: self.range.start.as_deref(),
            end: self.range.end.as_deref(),
            reverse: self.reverse,
        }
    }
}

impl Service {
    /// Reads one page into `sink`. The returned scan is finished and holds the next cursor.
    ///
    /// # Errors
    /// Limits, a bad cursor, namespace not found, corruption, I/O.
    pub async fn page<S: Sink>(&self, mut query: RangeQuery, sink: S) -> Result<RangeScan<S>> {
        let limit = query
            .limit
            .unwrap_or(DEFAULT_PAGE_ENTRIES.min(self.limits().page_entries));
        let bytes = query
            .max_bytes
            .unwrap_or(DEFAULT_PAGE_BYTES.min(self.limits().page_bytes));
        let code = firn_api::code::Code::InvalidArgument;
        limits::within(
            code,
            "limits.page_entries",
            self.limits().page_entries,
            limit,
        )?;
        limits::within(code, "limits.page_bytes", self.limits().page_bytes, bytes)?;
        (query.limit, query.max_bytes) = (Some(limit), Some(bytes));
        self.inner.store.scan_barrier(query.consistency).await?;
        let service = self.clone();
        self.blocking(move || {
            let mut scan = service.open_scan(query, sink)?;
            while !scan.is_done() {
                scan.fill(usize::MAX)?;
            }
            Ok(scan)
        })
        .await
    }

    /// Starts a streaming scan. Only the query's own limits apply.
    ///
    /// # Errors
    /// As [`Service::page`].
    pub async fn stream<S: Sink>(&self, query: RangeQuery, sink: S) -> Result<RangeScan<S>> {
        self.inner.store.scan_barrier(query.consistency).await?;
        let permit = self.caller().login().map(|_| {
            let permit = Permit {
                caller: self.caller().clone(),
                namespace: Some(query.namespace.clone()),
                range: query.range.clone(),
            };
            (Core::clone(self), permit)
        });
        let service = self.clone();
        let scan = self
            .blocking(move || service.open_scan(query, sink))
            .await?;
        Ok(RangeScan { permit, ..scan })
    }

    fn open_scan<S: Sink>(&self, query: RangeQuery, sink: S) -> Result<RangeScan<S>> {
        let scope = self.scope_of(&query.namespace)?;
        let namespace = self.inner.store.namespace(&query.namespace)?;
        let scoped = ScopedNamespace { namespace, scope };
        for bound in [&query.range.start, &query.range.end].into_iter().flatten() {
            limits::key(self.limits(), bound)?;
        }
        if query.limit == Some(0) {
            return Err(Error::invalid("limit must be at least 1"));
        }
        let (mut start, mut end) = query.range.bounds();
        if let Some(token) = &query.cursor {
            let last = cursor::decode(&query.fingerprint(), token)
                .map_err(|e| Error::new(firn_api::code::Code::InvalidCursor, e))?;
            match query.reverse {
                true => end = Bound::Excluded(last),
                false => start = Bound::Excluded(last),
            }
        }
        let options = ScanOptions {
            start,
            end,
            reverse: query.reverse,
            keys_only: query.keys_only,
        };
        let (iter, dumper) = match query.keys_only {
            true => (self.iter_range(&scoped, options, None)?, None),
            false => {
                let snapshot = self.snapshot_of(&scoped)?;
                let iter = self.iter_snapshot(&scoped, options, &snapshot)?;
                (iter, Some(SnapshotDumper::new(self, &scoped, snapshot)))
            }
        };
        Ok(RangeScan {
            sink,
            iter: Some(iter),
            dumper,
            entries_left: query.limit.unwrap_or(u64::MAX),
            bytes_left: query.max_bytes.unwrap_or(u64::MAX),
            count: 0,
            last_key: Vec::new(),
            next_cursor: None,
            permit: None,
            query,
        })
    }
}
