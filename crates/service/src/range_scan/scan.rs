//! A scan in progress.
//!
//! A [`RangeScan`] runs in the work queue one chunk at a time, and holds no thread while the front end sends the
//! chunk. Dropping it frees the engine's scan. Entries go to the front end's [`Sink`], which encodes them in place.
//!
//! The entries of other shards and of kept snapshots are fetched asynchronously, between those runs.
//!
//! A scan pauses in the same way at its first [overdue](firn_store::store::overdue) key. It cannot start again, so it
//! then leaves out the overdue keys that have lapsed, and keeps those that were written since its snapshot.

use std::collections::VecDeque;
use std::sync::Arc;

use firn_api::code::Code;
use firn_io::lead::Lead;
use firn_kv::chunk::EntryChunk;
use firn_kv::object::part::NextPart;
use firn_kv::view::collections::{Detail, TypedValues};
use firn_shard::scan::range::ChunkSource;
use firn_store::Store;
use firn_store::budget::UNCOUNTED_BUFFER_BYTES;
use firn_store::cost;
use firn_store::error::Result;
use firn_store::fingerprint::{EntryHash, Fingerprint};
use firn_store::line::Class;
use firn_store::permit::Permit;
use firn_store::pool::{SMALL_WORK_NANOS, WorkKind, spend};
use firn_store::range::{Bounds, EntryRef, Range, RangeIter, end_after, span_of};
use firn_store::store::overdue::{MAX_EXPIRY_WAIT, ReadTime};
use firn_store::store::read::CollectionSnapshot;
use tokio::sync::OwnedSemaphorePermit;

use crate::range_scan::memory::ScanMemory;
use crate::range_scan::query::RangeQuery;
use crate::range_scan::snapshots::OpenSnapshot;

/// Receives the entries of a scan. A scan that starts again does so with a clone of its empty sink.
pub trait Sink: Clone + Send + 'static {
    /// Receives one entry.
    ///
    /// # Errors
    /// An error ends the scan.
    fn entry(&mut self, entry: EntryRef<'_>) -> Result<()>;
    /// Announces entries of about this many bytes, so that the buffer need not grow in steps.
    fn expect_bytes(&mut self, _bytes: usize) {}
    /// The number of bytes buffered in the sink.
    fn waiting_bytes(&self) -> usize;
    /// Whether a keys-only scan must look up [`EntryRef::kind`], which costs a read for each collection.
    fn needs_types(&self) -> bool {
        false
    }
    /// Whether the scan serves a client, so that its entries count against the memory budget. The server's own tasks
    /// are exempt, because they must not fail when clients use up the budget.
    fn is_for_client(&self) -> bool {
        true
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

/// A scan of this server's data.
pub(super) struct LocalSource {
    pub(super) iter: RangeIter<'static>,
    pub(super) typed: TypedValues,
    pub(super) snapshot: CollectionSnapshot,
}

/// The remaining entries of a scan.
pub(super) enum Source {
    Local(Box<LocalSource>),
    Fetched {
        chunks: VecDeque<EntryChunk>,
        /// The position in the first chunk.
        offset: usize,
        /// `None` once everything is fetched.
        more: Option<Box<dyn ChunkSource>>,
    },
    Done,
}

impl Source {
    pub(super) fn fetched(
        chunks: VecDeque<EntryChunk>,
        more: Option<Box<dyn ChunkSource>>,
    ) -> Self {
        Self::Fetched {
            chunks,
            offset: 0,
            more,
        }
    }
}

/// Whether a local scan has waited for its overdue keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExpiryWait {
    NotNeeded,
    Needed,
    Over,
}

/// A scan in progress.
#[derive(derive_more::Debug)]
#[debug("RangeScan({query:?}, {count:?})")]
pub struct RangeScan<S> {
    /// The receiver of the entries.
    pub sink: S,
    pub(super) store: Arc<Store>,
    pub(super) query: RangeQuery,
    /// The range, without the part before the cursor.
    pub(super) bounds: Bounds,
    pub(super) source: Source,
    pub(super) snapshot: Option<Arc<OpenSnapshot>>,
    /// The hash of the entries that were delivered completely, if the query asks for a fingerprint.
    hash: Option<EntryHash>,
    /// Whether a limit has ended the scan before the end of its range.
    pub(super) has_more: bool,
    pub(super) time: ReadTime,
    lead: Lead,
    expiry_wait: ExpiryWait,
    entries_left: u64,
    bytes_left: u64,
    count: u64,
    /// The last key that was delivered completely. A large collection may be delivered in several parts.
    pub(super) last_key: Option<Vec<u8>>,
    unfinished: Option<Unfinished>,
    next_cursor: Option<String>,
    pub(super) previous_cursor: Option<String>,
    /// Set if a logged-in user streams the range. The user's permission is checked before each chunk.
    pub(super) permit: Option<Permit>,
    memory: ScanMemory,
}

impl<S: Sink> RangeScan<S> {
    /// A scan that has no source yet.
    pub(super) fn new(store: &Arc<Store>, query: RangeQuery, bounds: Bounds, sink: S) -> Self {
        Self {
            memory: ScanMemory::new(sink.is_for_client()),
            sink,
            store: Arc::clone(store),
            bounds,
            source: Source::Done,
            snapshot: None,
            hash: query.fingerprint.then(EntryHash::default),
            has_more: false,
            time: store.read_time(query.consistency),
            lead: store.lead(),
            expiry_wait: ExpiryWait::NotNeeded,
            entries_left: query.limit.unwrap_or(u64::MAX),
            bytes_left: query.max_bytes.unwrap_or(u64::MAX),
            count: 0,
            last_key: None,
            unfinished: None,
            next_cursor: None,
            previous_cursor: None,
            permit: None,
            query,
        }
    }

    /// The parameters of the scan.
    pub fn query(&self) -> &RangeQuery {
        &self.query
    }

    /// The ID of the snapshot that is kept for the next page.
    pub fn snapshot_id(&self) -> Option<String> {
        self.next_cursor.as_ref()?;
        Some(self.snapshot.as_ref()?.id.to_string())
    }

    /// The token of a watch that continues the snapshot, if the query asks for one snapshot.
    pub fn watch_token(&self) -> Option<&str> {
        Some(&self.snapshot.as_ref()?.watch_token)
    }

    /// The fingerprint of what a finished scan has covered, if the query asks for it. Pages leave no gaps.
    pub fn fingerprint(&self) -> Option<String> {
        let hash = self.hash?;
        let span = span_of(&self.bounds);
        let mut range = Range::new(Some(span.start), span.end, None);
        if self.has_more
            && let Some(last_key) = &self.last_key
        {
            if self.query.reverse {
                range.start = Some(last_key.clone());
            } else {
                range.end = end_after(last_key);
            }
        }
        let namespace = self.query.namespace.clone();
        let fingerprint = Fingerprint {
            namespace,
            range,
            hash,
        };
        Some(fingerprint.to_token())
    }

    /// How many entries were found so far.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Whether the scan has finished. A short scan is already finished when it is opened, with its entries in the sink.
    pub fn is_done(&self) -> bool {
        matches!(self.source, Source::Done)
    }

    /// The cursor of the next page, if a limit ended the scan, or if it has lost a shard after its first entry.
    pub fn next_cursor(&self) -> Option<&str> {
        self.next_cursor.as_deref()
    }

    /// The cursor of the page before this one, if the query asks for it and this is not the first.
    pub fn previous_cursor(&self) -> Option<&str> {
        self.previous_cursor.as_deref()
    }

    /// Whether the scan must wait for other nodes, expiry or memory. Only [`RangeScan::fill_async`] does that.
    fn must_wait(&self) -> bool {
        matches!(self.source, Source::Fetched { more: Some(_), .. })
            || self.expiry_wait == ExpiryWait::Needed
            || self.memory.must_wait()
    }

    /// Whether the next step only encodes a few entries that are in memory.
    fn is_next_step_small(&self) -> bool {
        match &self.source {
            Source::Local(..) => false,
            Source::Fetched { chunks, .. } => {
                let nanos: usize = chunks.iter().map(EntryChunk::nanos_to_encode).sum();
                nanos <= SMALL_WORK_NANOS
            }
            Source::Done => true,
        }
    }

    /// Like [`RangeScan::fill_async`], if that needs neither a wait nor much work.
    pub fn try_fill(&mut self, chunk_bytes: usize) -> Option<Result<()>> {
        if self.must_wait() || !self.is_next_step_small() {
            return None;
        }
        let outcome = self.fill_from_source(chunk_bytes);
        (outcome.is_err() || !self.must_wait()).then_some(outcome)
    }

    /// Takes the memory that the last chunk has reserved. Keep it until the chunk is sent.
    pub fn take_reservation(&mut self) -> Option<OwnedSemaphorePermit> {
        self.memory.take_for_chunk(self.is_done())
    }

    /// Scans until the sink holds `chunk_bytes`, or the scan ends. Returns the scan and the result.
    ///
    /// # Errors
    /// The scan is lost, because the server is overloaded or shutting down, or its client has left.
    pub async fn fill_async(
        mut self: Box<Self>,
        chunk_bytes: usize,
    ) -> Result<(Box<Self>, Result<()>)> {
        let store = Arc::clone(&self.store);
        loop {
            let mut outcome = self.fetch().await;
            let is_for_client = self.sink.is_for_client();
            if outcome.is_ok() && is_for_client && self.is_next_step_small() {
                outcome = self.fill_from_source(chunk_bytes);
            } else if outcome.is_ok() {
                let kind = self.work_kind();
                let fill = move || {
                    let outcome = self.fill_from_source(chunk_bytes);
                    Ok((self, outcome))
                };
                (self, outcome) = store.queue(kind, fill).await?;
            }
            if outcome.is_err() || self.is_done() || self.sink.waiting_bytes() >= chunk_bytes {
                return Ok((self, outcome));
            }
        }
    }

    /// Waits for memory and overdue keys, or fetches more entries if all that were fetched have gone to the sink.
    async fn fetch(&mut self) -> Result<()> {
        let waited = self.memory.wait_for_room(&self.store).await;
        waited.inspect_err(|_| self.next_cursor = self.cursor())?;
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
                Err(error) if error.code == Code::SnapshotExpired => return Err(error),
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
        let snapshot = self.snapshot.as_ref();
        // If the first page fails, its snapshot is not kept, so there is no cursor to continue from.
        if !self.has_more && snapshot.is_some_and(|snapshot| snapshot.is_first_page()) {
            return None;
        }
        Some(
            self.query
                .cursor_after(last_key, snapshot.map(|snapshot| snapshot.id)),
        )
    }

    /// Ends the scan, and prepares the next page if there is one.
    fn end(&mut self) -> Result<()> {
        self.source = Source::Done;
        if self.query.count_only {
            return Ok(());
        }
        let is_satisfied = self.query.is_last_page && self.entries_left == 0;
        let has_next_page = self.has_more && !is_satisfied;
        match &self.snapshot {
            Some(snapshot) if has_next_page => snapshot.keep()?,
            Some(snapshot) => snapshot.finish(),
            None => {}
        }
        if has_next_page {
            self.next_cursor = self.cursor();
        }
        Ok(())
    }

    /// Scans until the sink holds `chunk_bytes`, the scan ends, or it must wait.
    fn fill_from_source(&mut self, chunk_bytes: usize) -> Result<()> {
        if let Some(permit) = &mut self.permit
            && !matches!(self.source, Source::Done)
        {
            permit.renew(self.store.access())?;
        }
        if let Source::Fetched { chunks, .. } = &self.source
            && let Some(chunk) = chunks.front()
        {
            self.sink
                .expect_bytes(chunk.encoded_bytes().min(UNCOUNTED_BUFFER_BYTES));
        }
        while self.sink.waiting_bytes() < chunk_bytes && !self.memory.must_wait() {
            self.copy_strings(chunk_bytes)?;
            if self.sink.waiting_bytes() >= chunk_bytes {
                break;
            }
            let mut dumped = Vec::new();
            // Fetched entries were converted by the store that has them.
            let lead = match self.source {
                Source::Local(_) => self.lead,
                _ => Lead::default(),
            };
            let entry = match &mut self.source {
                Source::Local(local) => {
                    let LocalSource {
                        iter,
                        typed,
                        snapshot,
                    } = &mut **local;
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
                Source::Done => return Ok(()),
            };
            // The rest of a collection is missing if its key has expired since the last part.
            if let Some(open) = &self.unfinished
                && entry.is_none_or(|entry| entry.key != open.next.key)
            {
                let withdrawal = open.next.withdrawal();
                self.sink.entry(open.entry(&withdrawal).shown_with(lead))?;
                self.count += 1;
                if entry.is_none() {
                    self.unfinished = None;
                    continue;
                }
            }
            let Some(entry) = entry else {
                return self.end();
            };
            let bytes = entry.bytes();
            if self.entries_left == 0 || bytes > self.bytes_left && self.count > 0 {
                self.has_more = true;
                return self.end();
            }
            if entry.is_typed {
                spend(cost::bytes(bytes as usize))?;
            }
            if !self.query.count_only {
                let held_bytes = self.sink.waiting_bytes();
                let budget = self.store.budget();
                if let Err(error) =
                    self.memory
                        .reserve(budget, held_bytes, bytes as usize, chunk_bytes)
                {
                    self.next_cursor = self.cursor();
                    return Err(error);
                }
                self.sink.entry(entry.shown_with(lead))?;
            }
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            self.count += 1;
            let unfinished = Unfinished::after(&entry);
            if unfinished.is_none() {
                self.entries_left -= 1;
                if let Some(hash) = &mut self.hash {
                    hash.add(entry.key, entry.version);
                }
                entry.key.clone_into(self.last_key.get_or_insert_default());
            }
            self.unfinished = unfinished;
        }
        Ok(())
    }

    /// The fast path of [`RangeScan::fill_from_source`], for plain strings. It stops before any entry that is typed, is
    /// overdue, or would exceed a limit or the reserved memory.
    fn copy_strings(&mut self, chunk_bytes: usize) -> Result<()> {
        let (Source::Local(local), None) = (&mut self.source, &self.unfinished) else {
            return Ok(());
        };
        let room = self.memory.covered_bytes().min(chunk_bytes);
        local.iter.take_stored(|entry| {
            let bytes = entry.bytes();
            let fits = self.entries_left > 0
                && bytes <= self.bytes_left
                && self.sink.waiting_bytes() + (bytes as usize) < room;
            if !fits || entry.is_typed || self.time.is_past(entry.expires_at_ms) {
                return Ok(false);
            }
            if !self.query.count_only {
                self.sink.entry(entry.shown_with(self.lead))?;
            }
            self.bytes_left -= bytes;
            self.entries_left -= 1;
            self.count += 1;
            if let Some(hash) = &mut self.hash {
                hash.add(entry.key, entry.version);
            }
            let last_key = self.last_key.get_or_insert_default();
            last_key.clear();
            last_key.extend_from_slice(entry.key);
            Ok(true)
        })
    }

    /// Reads all entries of `source` under the caller's budget. Returns whether the scan has reached its end.
    pub(super) fn read_whole(&mut self, source: Source) -> Result<bool> {
        self.source = source;
        self.sink.expect_bytes(UNCOUNTED_BUFFER_BYTES);
        self.fill_from_source(usize::MAX)?;
        Ok(self.is_done())
    }

    /// Forgets what has been read.
    pub(super) fn rewind(&mut self, empty_sink: S) {
        let query = std::mem::take(&mut self.query);
        *self = Self {
            time: self.time,
            snapshot: self.snapshot.take(),
            ..Self::new(&self.store, query, self.bounds.clone(), empty_sink)
        };
    }

    /// The scan's class in the admission queue. Scans whose limits are within the same power of two share one.
    fn class(&self) -> Class {
        let name = if self.query.count_only {
            "count"
        } else {
            "range"
        };
        Class::sized(name, self.query.limit.unwrap_or(u64::MAX))
    }

    /// How the next chunk is queued. Only a client's scan that has sent nothing yet may be refused under overload.
    pub(super) fn work_kind(&self) -> WorkKind {
        /// After this many bytes, a stream loses its priority and is queued separately, so that it cannot keep new
        /// streams from beginning.
        const LONG_STREAM_BYTES: u64 = 8 << 20;
        let sent_bytes = self.query.max_bytes.unwrap_or(u64::MAX) - self.bytes_left;
        let has_sent_entries =
            self.count > 0 && self.sink.waiting_bytes() == 0 && !self.query.count_only;
        if self.sink.is_for_client() && !has_sent_entries {
            WorkKind::Read(self.class())
        } else if has_sent_entries && sent_bytes < LONG_STREAM_BYTES {
            WorkKind::Continue(self.class())
        } else {
            WorkKind::Other(Class::named("long scan"))
        }
    }

    pub(super) fn detail(&self) -> Detail {
        match (self.query.keys_only, self.sink.needs_types()) {
            (false, _) if self.sink.takes_parts() => Detail::Parts,
            (false, _) => Detail::Values,
            (true, true) => Detail::Types,
            (true, false) => Detail::Keys,
        }
    }

    /// Sends the entries of a page to the sink, until it ends or must wait. Blocks.
    pub(super) fn finish_page(mut self, is_page: bool) -> Result<Self> {
        while is_page && !self.is_done() && !self.must_wait() {
            self.fill_from_source(usize::MAX)?;
        }
        Ok(self)
    }
}
