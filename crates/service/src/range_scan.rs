//! Range scans: pages, cursors and streams.
//!
//! A [`RangeScan`] is a scan in progress. It runs on the blocking pool one chunk at a time, and holds no thread while
//! the front end sends the chunk. Dropping it frees the engine's scan. Entries go to the front end's [`Sink`], which
//! encodes them without an intermediate copy.
//!
//! Each page reads its own snapshot. A stream reads one snapshot throughout. On a sharded store, the entries may come
//! from other nodes. They are then fetched asynchronously, between the runs on the blocking pool.
//!
//! A scan pauses in the same way at its first [overdue](firn_store::store::overdue) key. It cannot start again, so it
//! then leaves out the overdue keys that have lapsed, and keeps those that were written since its snapshot.

use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use firn_api::code::Code;
use firn_api::cursor;
use firn_api::limits::{DEFAULT_PAGE_BYTES, DEFAULT_PAGE_ENTRIES};
use firn_engine::ScanOptions;
use firn_redis::Redis;
use firn_redis::kv_view::collections::{Detail, TypedValues};
use firn_redis::object::part::NextPart;
use firn_redis::wire::chunk::Chunk;
use firn_shard::Shards;
use firn_shard::scan::Scanner;
use firn_shard::scan::range::{ChunkSource, ScanReader, ShardedEntries, ShardedScan};
use firn_store::access::{Caller, Right};
use firn_store::backend::{Consistency, ScopedNamespace};
use firn_store::error::{Error, Result};
use firn_store::permit::Permit;
use firn_store::range::{EntryRef, Range, RangeIter, span_of};
use firn_store::store::overdue::{MAX_EXPIRY_WAIT, ReadTime};
use firn_store::store::read::CollectionSnapshot;
use firn_store::{Store, limits};
use tokio::sync::OwnedSemaphorePermit;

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
    /// Whether a keys-only scan must look up [`EntryRef::kind`], which costs a read for each collection.
    fn needs_types(&self) -> bool {
        false
    }
    /// Whether a large collection may come as several entries, one for each of its parts. Only for streams.
    fn takes_parts(&self) -> bool {
        false
    }
}

/// A collection whose last part has not gone to the sink yet.
struct Unfinished {
    next: NextPart,
    kind: Option<&'static str>,
    version: u64,
    expires_at_ms: Option<u64>,
}

impl Unfinished {
    fn after(entry: &EntryRef<'_>) -> Option<Self> {
        NextPart::after(entry).map(|next| Self {
            next,
            kind: entry.kind,
            version: entry.version,
            expires_at_ms: entry.expires_at_ms,
        })
    }

    fn entry<'a>(&'a self, value: &'a [u8]) -> EntryRef<'a> {
        EntryRef {
            key: &self.next.key,
            value: Some(value),
            is_typed: true,
            kind: self.kind,
            version: self.version,
            expires_at_ms: self.expires_at_ms,
        }
    }
}

/// The remaining entries of a scan.
#[allow(
    clippy::large_enum_variant,
    reason = "a scan has one, and it is mostly the large variant"
)]
enum Source {
    Local(RangeIter<'static>, TypedValues, CollectionSnapshot),
    Fetched {
        chunks: VecDeque<Chunk>,
        /// The position in the first chunk.
        offset: usize,
        /// `None` once everything is fetched.
        more: Option<Box<dyn ChunkSource>>,
    },
    Done,
}

/// Whether a local scan has waited for its overdue keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExpiryWait {
    NotNeeded,
    Needed,
    Over,
}

/// A scan in progress.
pub struct RangeScan<S> {
    /// The receiver of the entries.
    pub sink: S,
    store: Arc<Store>,
    query: RangeQuery,
    source: Source,
    time: ReadTime,
    expiry_wait: ExpiryWait,
    entries_left: u64,
    bytes_left: u64,
    count: u64,
    /// The last key that is complete.
    last_key: Option<Vec<u8>>,
    unfinished: Option<Unfinished>,
    next_cursor: Option<String>,
    /// Set if a logged-in user streams the range. The user's permission is checked before each chunk.
    permit: Option<Permit>,
    /// Memory for the last chunk of a stream, if a large value has made it exceed its size.
    reservation: Option<OwnedSemaphorePermit>,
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
        matches!(self.source, Source::Done)
    }

    /// The cursor of the next page, if a limit ended the scan, or if it has lost a shard after its first entry.
    pub fn next_cursor(&self) -> Option<&str> {
        self.next_cursor.as_deref()
    }

    /// Whether the scan must wait for other nodes, or for keys to expire. Only [`RangeScan::fill_async`] does that.
    pub fn must_wait(&self) -> bool {
        matches!(self.source, Source::Fetched { more: Some(_), .. })
            || self.expiry_wait == ExpiryWait::Needed
    }

    /// Scans until the sink holds `chunk_bytes`, or the scan ends or must wait. Blocks.
    ///
    /// # Errors
    /// Any error of the engine or of the sink; or the scan [must wait](RangeScan::must_wait).
    pub fn fill(&mut self, chunk_bytes: usize) -> Result<()> {
        if self.must_wait() {
            let detail = "a scan that must wait cannot be read by a blocking call";
            return Err(Error::new(Code::Internal, detail));
        }
        let gate = self.store.read_gate().clone();
        gate.scope(|| self.fill_from_source(chunk_bytes))
    }

    /// Takes the memory that the last chunk has reserved for a large value. Keep it until the chunk is sent.
    pub fn take_reservation(&mut self) -> Option<OwnedSemaphorePermit> {
        self.reservation.take()
    }

    /// Like [`RangeScan::fill`], for any scan and without blocking. Returns the scan and the result.
    ///
    /// # Errors
    /// The scan is lost, because the server is shutting down.
    pub async fn fill_async(
        mut self: Box<Self>,
        chunk_bytes: usize,
    ) -> Result<(Box<Self>, Result<()>)> {
        let store = Arc::clone(&self.store);
        loop {
            let mut outcome = self.fetch().await;
            if outcome.is_ok() {
                let fill = move || {
                    let outcome = self.fill_from_source(chunk_bytes);
                    Ok((self, outcome))
                };
                (self, outcome) = store.blocking(fill).await?;
            }
            if outcome.is_err() || self.is_done() || self.sink.waiting_bytes() >= chunk_bytes {
                return Ok((self, outcome));
            }
        }
    }

    /// Waits for overdue keys, or fetches more entries if all that were fetched have gone to the sink.
    async fn fetch(&mut self) -> Result<()> {
        if self.expiry_wait == ExpiryWait::Needed {
            let waited = self.store.wait_for_expiry(self.time, MAX_EXPIRY_WAIT).await;
            waited.inspect_err(|_| self.next_cursor = self.cursor())?;
            self.expiry_wait = ExpiryWait::Over;
        }
        if let Source::Fetched { chunks, more, .. } = &mut self.source
            && let Some(source) = more.as_mut().filter(|_| chunks.is_empty())
        {
            match source.next().await {
                Ok(Some(chunk)) => chunks.push_back(chunk),
                Ok(None) => *more = None,
                Err(error) => {
                    self.next_cursor = self.cursor();
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    fn cursor(&self) -> Option<String> {
        let last_key = self.last_key.as_ref()?;
        Some(cursor::encode(&self.query.fingerprint(), last_key))
    }

    /// Scans until the sink holds `chunk_bytes`, the scan ends, or more entries must be fetched.
    fn fill_from_source(&mut self, chunk_bytes: usize) -> Result<()> {
        if let Some(permit) = &mut self.permit
            && !matches!(self.source, Source::Done)
        {
            permit.renew(self.store.access())?;
        }
        while self.sink.waiting_bytes() < chunk_bytes {
            let mut dumped = Vec::new();
            let entry = match &mut self.source {
                Source::Local(iter, typed, snapshot) => {
                    if let Some(open) = &self.unfinished {
                        typed.resolve(open.entry(&[]), Some(&open.next), &mut dumped)?
                    } else if let Some(entry) = iter.next()? {
                        let is_overdue = self.time.is_past(entry.expires_at_ms);
                        if is_overdue && self.expiry_wait != ExpiryWait::Over {
                            iter.put_back();
                            self.expiry_wait = ExpiryWait::Needed;
                            return Ok(());
                        }
                        if is_overdue
                            && self
                                .store
                                .has_lapsed(snapshot, entry.key, entry.expires_at_ms)?
                        {
                            continue;
                        }
                        let _kept = is_overdue.then(|| self.store.engine().show_expired());
                        match typed.resolve(entry, None, &mut dumped)? {
                            None => continue,
                            entry => entry,
                        }
                    } else {
                        None
                    }
                }
                Source::Fetched {
                    chunks,
                    offset,
                    more,
                } => match chunks.front().map(|chunk| chunk.read(offset)).transpose()? {
                    Some(Some(entry)) => Some(entry),
                    Some(None) => {
                        chunks.pop_front();
                        *offset = 0;
                        continue;
                    }
                    None if more.is_some() => return Ok(()),
                    None => None,
                },
                Source::Done => None,
            };
            // The rest of a collection is missing if its key has expired since the last part.
            if let Some(open) = &self.unfinished
                && entry.is_none_or(|entry| entry.key != open.next.key)
            {
                self.sink.entry(open.entry(&open.next.withdrawal()))?;
                self.count += 1;
                if entry.is_none() {
                    self.unfinished = None;
                    continue;
                }
            }
            let Some(entry) = entry else {
                self.source = Source::Done;
                return Ok(());
            };
            let bytes = entry.bytes();
            if self.entries_left == 0 || bytes > self.bytes_left && self.count > 0 {
                self.next_cursor = self.cursor();
                self.source = Source::Done;
                return Ok(());
            }
            if bytes > chunk_bytes as u64 {
                // This entry ends the chunk. Free an earlier reservation that the caller has not taken.
                self.reservation = None;
                match self.store.budget().reserve_chunk(bytes) {
                    Ok(reservation) => self.reservation = Some(reservation),
                    Err(error) => {
                        self.next_cursor = self.cursor();
                        return Err(error);
                    }
                }
            }
            self.sink.entry(entry)?;
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            self.count += 1;
            let unfinished = Unfinished::after(&entry);
            if unfinished.is_none() {
                self.entries_left -= 1;
                entry.key.clone_into(self.last_key.get_or_insert_default());
            }
            self.unfinished = unfinished;
        }
        Ok(())
    }

    fn detail(&self) -> Detail {
        match (self.query.keys_only, self.sink.needs_types()) {
            (false, _) if self.sink.takes_parts() => Detail::Parts,
            (false, _) => Detail::Values,
            (true, true) => Detail::Types,
            (true, false) => Detail::Keys,
        }
    }

    /// Sends the entries of a page to the sink, until it ends or must wait. Blocks.
    fn finish_page(mut self, is_page: bool) -> Result<Self> {
        while is_page && !self.is_done() && !self.must_wait() {
            self.fill(usize::MAX)?;
        }
        Ok(self)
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

/// Opens scans, of this server's data or over shards.
#[derive(Debug)]
pub(crate) struct RangeReader {
    store: Arc<Store>,
    redis: Arc<Redis>,
    scanner: Arc<Scanner>,
}

impl RangeReader {
    pub(crate) fn new(shards: &Shards) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&shards.store),
            redis: Arc::clone(&shards.redis),
            scanner: Arc::clone(&shards.scanner),
        })
    }

    /// Reads one page into `sink`. The returned scan is finished and holds the next cursor.
    ///
    /// # Errors
    /// Limits, a bad cursor, namespace not found, corruption, I/O.
    pub(crate) async fn page<S: Sink>(
        self: &Arc<Self>,
        caller: &Caller,
        mut query: RangeQuery,
        sink: S,
    ) -> Result<RangeScan<S>> {
        let limit = query
            .limit
            .unwrap_or(DEFAULT_PAGE_ENTRIES.min(self.store.limits().page_entries));
        let bytes = query
            .max_bytes
            .unwrap_or(DEFAULT_PAGE_BYTES.min(self.store.limits().page_bytes));
        let code = Code::InvalidArgument;
        limits::within(
            code,
            "limits.page_entries",
            self.store.limits().page_entries,
            limit,
        )?;
        limits::within(
            code,
            "limits.page_bytes",
            self.store.limits().page_bytes,
            bytes,
        )?;
        query.limit = Some(limit);
        query.max_bytes = Some(bytes);
        let scan = self.start_scan(caller, query, sink, true).await?;
        if scan.is_done() {
            return Ok(scan);
        }
        let (scan, filled) = Box::pin(Box::new(scan).fill_async(usize::MAX)).await?;
        filled.map(|()| *scan)
    }

    /// Starts a streaming scan. Only the query's own limits apply.
    ///
    /// # Errors
    /// As [`RangeReader::page`].
    pub(crate) async fn stream<S: Sink>(
        self: &Arc<Self>,
        caller: &Caller,
        query: RangeQuery,
        sink: S,
    ) -> Result<RangeScan<S>> {
        let permit = caller.login().map(|_| Permit {
            caller: caller.clone(),
            namespace: Some(query.namespace.clone()),
            range: query.range.clone(),
        });
        let scan = self.start_scan(caller, query, sink, false).await?;
        Ok(RangeScan { permit, ..scan })
    }

    /// Opens a scan. A page is also read.
    async fn start_scan<S: Sink>(
        self: &Arc<Self>,
        caller: &Caller,
        query: RangeQuery,
        sink: S,
        is_page: bool,
    ) -> Result<RangeScan<S>> {
        let mut scan = RangeScan {
            sink,
            store: Arc::clone(&self.store),
            source: Source::Done,
            time: self.store.read_time(query.consistency),
            expiry_wait: ExpiryWait::NotNeeded,
            entries_left: query.limit.unwrap_or(u64::MAX),
            bytes_left: query.max_bytes.unwrap_or(u64::MAX),
            count: 0,
            last_key: None,
            unfinished: None,
            next_cursor: None,
            permit: None,
            reservation: None,
            query,
        };
        if !self.store.is_sharded() {
            self.store
                .backend
                .scan_barrier(scan.query.consistency)
                .await?;
            let range_reader = Arc::clone(self);
            let caller = caller.clone();
            let read = self.store.blocking(move || {
                let (scoped, options) = range_reader.scan_options(&caller, &scan.query)?;
                let snapshot = range_reader.store.snapshot_of(&scoped)?;
                if range_reader.store.is_sharded() {
                    return Ok(ControlFlow::Continue(scan));
                }
                scan.source = range_reader.local_source(
                    &caller,
                    &scoped,
                    options,
                    snapshot,
                    scan.detail(),
                )?;
                scan.finish_page(is_page).map(ControlFlow::Break)
            });
            scan = match read.await? {
                ControlFlow::Break(scan) => return Ok(scan),
                ControlFlow::Continue(scan) => scan,
            };
        }
        Box::pin(self.start_sharded_scan(caller, scan, is_page)).await
    }

    async fn start_sharded_scan<S: Sink>(
        self: &Arc<Self>,
        caller: &Caller,
        mut scan: RangeScan<S>,
        is_page: bool,
    ) -> Result<RangeScan<S>> {
        let detail = scan.detail();
        let query = &scan.query;
        self.store.scope_of(caller, &query.namespace)?;
        self.store
            .catch_up_with_namespace(&query.namespace, query.consistency)
            .await?;
        let (scoped, options) = self.scan_options(caller, query)?;
        let span = span_of(&(options.start.clone(), options.end.clone()));
        if span.is_empty() {
            return Ok(scan);
        }
        scoped
            .scope
            .need_range(Right::Read, &span.start, span.end.as_deref())?;
        let request = ShardedScan {
            namespace: query.namespace.clone(),
            span,
            reverse: query.reverse,
            detail,
            limit: query.limit,
            max_bytes: query.max_bytes,
            consistency: query.consistency,
            is_page,
            reader: ScanReader::Client,
        };
        let range_reader = Arc::clone(self);
        let entries = self.scanner.scan_shards(&request).await?;
        let fetched = |chunks, more| Source::Fetched {
            chunks,
            offset: 0,
            more,
        };
        let caller = caller.clone();
        self.store
            .blocking(move || {
                scan.source = match entries {
                    ShardedEntries::Local(snapshot) => {
                        range_reader.local_source(&caller, &scoped, options, snapshot, detail)?
                    }
                    ShardedEntries::Complete(chunks) => fetched(chunks, None),
                    ShardedEntries::Streamed(more) => fetched(VecDeque::new(), Some(more)),
                };
                scan.finish_page(is_page)
            })
            .await
    }

    fn local_source(
        &self,
        caller: &Caller,
        scoped: &ScopedNamespace,
        options: ScanOptions,
        snapshot: CollectionSnapshot,
        detail: Detail,
    ) -> Result<Source> {
        let iter = self.store.iter_snapshot(scoped, options, &snapshot)?;
        let typed = TypedValues::new(&self.redis, caller, scoped, snapshot.clone(), detail);
        Ok(Source::Local(iter, typed, snapshot))
    }

    /// Checks a query, and applies its cursor.
    fn scan_options(
        &self,
        caller: &Caller,
        query: &RangeQuery,
    ) -> Result<(ScopedNamespace, ScanOptions)> {
        let scope = self.store.scope_of(caller, &query.namespace)?;
        let namespace = self.store.backend.namespace(&query.namespace)?;
        let scoped = ScopedNamespace { namespace, scope };
        for bound in [&query.range.start, &query.range.end].into_iter().flatten() {
            // Over shards, Redis commands exclude a start key or include an end key by naming its successor.
            let key = match bound.split_last() {
                Some((&0, key)) if self.store.is_sharded() => key,
                _ => bound.as_slice(),
            };
            limits::key(self.store.limits(), key)?;
        }
        if query.limit == Some(0) {
            return Err(Error::invalid("limit must be at least 1"));
        }
        let (mut start, mut end) = query.range.bounds();
        if let Some(token) = &query.cursor {
            let last = cursor::decode(&query.fingerprint(), token)
                .map_err(|e| Error::new(Code::InvalidCursor, e))?;
            if query.reverse {
                end = Bound::Excluded(last);
            } else {
                start = Bound::Excluded(last);
            }
        }
        let options = ScanOptions {
            start,
            end,
            reverse: query.reverse,
            keys_only: query.keys_only,
        };
        Ok((scoped, options))
    }
}
