//! Presents an index and its documents in one snapshot to `firn_search`, within the time and memory limits of one
//! search.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use firn_api::code::Code;
use firn_common::wire::Reader;
use firn_common::{Span, SpanMap};
use firn_engine::{Db, Namespace, ScanOptions, Snapshot};
use firn_replica::index_marks::{ENTRIES, Mark, QUEUE};
use firn_search::stored::{RECORD, State};
use firn_search::{Content, Corpus, KeyList, Rows, Scan};
use firn_store::access::Caller;
use firn_store::backend::find_namespace;
use firn_store::budget::Usage;
use firn_store::error::{Error, Result};
use firn_store::store::read::CollectionSnapshot;
use firn_store::txn::job::Upkeep;
use firn_store::txn::write_set::WriteSet;

use crate::context::Context;
use crate::error::CommandError;
use crate::search::generation::{self, Generation};
use crate::search::index::{Index, span_of};
use crate::search::rows::{Allowance, StoredRows, Within, error_of, failed, scan_after};
use crate::spec::{DataHandler, Table};
use crate::state::Redis;

/// A search that finds more than this many marked keys wakes the background indexer.
const FEW_MARKS: usize = 64;
/// The memory of a marked key, besides its bytes.
const KEY_OVERHEAD_BYTES: usize = 64;
/// Reading a document is charged as `STEPS_PER_READ` steps, plus one step for every `BYTES_PER_STEP` bytes.
const STEPS_PER_READ: usize = 32;
const BYTES_PER_STEP: usize = 16;
/// The progress of a finished build. Progress is measured from 0 to this value.
pub(super) const FULLY_BUILT: u32 = 10_000;

/// An empty command table for the contexts that read documents. Only scripts use that table, and they run none.
static NO_COMMANDS: LazyLock<Table<DataHandler>> = LazyLock::new(|| Table::new(&[]));

/// The writes of cross-shard transactions that have committed, but whose intents are still unresolved in the snapshot.
#[derive(Debug, Default)]
pub struct Unfinished {
    /// The keys to which these transactions write typed values, which may be documents.
    pub keys: BTreeSet<Vec<u8>>,
    /// All writes of these transactions.
    pub writes: WriteSet,
}

/// The data that a search reads: one namespace of a snapshot, corrected for unresolved transactions.
#[derive(derive_more::Debug)]
#[debug("Source")]
pub struct Source<'a> {
    /// The database.
    pub db: &'a Db,
    /// The snapshot of `db` to read.
    pub snapshot: &'a Snapshot,
    /// The namespace of the documents.
    pub namespace: &'a Namespace,
    /// The keys whose values in the snapshot must be ignored.
    pub excluded: SpanMap<()>,
    /// The committed writes to read in place of the ignored values.
    pub unfinished: Option<Unfinished>,
    /// Receives the key and the deadline of each expiring document that is read, in Unix milliseconds.
    pub on_deadline: &'a dyn Fn(&[u8], u64),
}

/// A context that reads one namespace of a snapshot, with all permissions.
pub(crate) fn reader(
    redis: &Arc<Redis>,
    db: &Db,
    snapshot: &Snapshot,
    namespace: &Namespace,
) -> Result<Box<Context>> {
    let caller = Caller::UNRESTRICTED;
    let ns = redis.store.scope_namespace(&caller, namespace.clone());
    let mut context = Box::new(Context::new(Arc::clone(redis), caller, &NO_COMMANDS));
    context.ns = ns;
    context.snapshot = Some(CollectionSnapshot::new(
        db,
        snapshot.clone(),
        namespace.clone(),
    )?);
    context.may_block = true;
    context.expired_fields.upkeep = Upkeep::Skipped;
    Ok(context)
}

/// Converts the failure of a `reader` context to read `key` into an error for the client.
pub(crate) fn unreadable(key: &[u8], failure: CommandError) -> Error {
    match failure {
        CommandError::Failed(error) => *error,
        _ => {
            let detail = format!(
                "the key \"{}\" cannot be read: verify the store",
                key.escape_ascii()
            );
            Error::new(Code::Corruption, detail)
        }
    }
}

/// The keys of [`Unfinished`], and a reader of their values.
type UnfinishedReader = (BTreeSet<Vec<u8>>, RefCell<Box<Context>>);

/// The generations that an index has in a snapshot.
pub(super) struct Builds {
    /// The generation that matches the current definition. It may have no rows yet.
    pub(super) current: Generation,
    /// While `current` is still being built: the complete generation that it will replace.
    pub(super) previous: Option<Generation>,
}

impl Builds {
    pub(super) fn of(redis: &Redis, index: &Index, source: &Source<'_>) -> Result<Self> {
        let Source { db, snapshot, .. } = *source;
        let namespace = Some(source.namespace.id());
        let definitions = redis.definitions_in(db, snapshot)?;
        // The caller's `index` may be newer or older than the snapshot's definition. Use the latter only if they match.
        let defined = definitions
            .by_id(index.id)
            .filter(|it| it.arguments.len() == index.arguments.len());
        let mut all = match find_namespace(db, ENTRIES)? {
            Some(entries) => generation::read(snapshot, &entries, index.id)?,
            None => Vec::new(),
        };
        all.retain(|it| it.is_usable(namespace) && it.arguments <= index.arguments.len() as u64);
        let current = all.pop_if(|last| last.is_current(defined.unwrap_or(index)));
        let current = current.unwrap_or_else(|| Generation::new(index, namespace, 0));
        let previous = if current.is_built {
            None
        } else {
            all.into_iter().rfind(|it| it.is_built)
        };
        Ok(Self { current, previous })
    }
}

impl Generation {
    /// The key ranges that the first build has not indexed yet.
    fn unbuilt(&self) -> Vec<Span> {
        if self.is_built {
            return Vec::new();
        }
        let spans = self.outdated.spans().iter();
        spans.map(|(span, ())| span.clone()).collect()
    }

    /// If a first build still has many keys to index, makes `FT.INFO` count only the keys that are indexed. Clients
    /// poll `FT.INFO` during a build, and each call would otherwise read all documents.
    pub(super) fn leave_out_long_build(&mut self, source: &Source<'_>) -> Result<()> {
        const MAX_READ_KEYS: usize = 20_000;
        if !self.is_built
            && generation::has_keys(
                source.snapshot,
                source.namespace,
                &self.outdated,
                MAX_READ_KEYS,
            )?
        {
            self.outdated = SpanMap::default();
        }
        Ok(())
    }

    /// Estimates how much of this generation is built, from 0 to [`FULLY_BUILT`].
    pub(super) fn progress(&self, index: &Index, source: &Source<'_>) -> Result<u32> {
        let unbuilt = self.unbuilt();
        if unbuilt.is_empty() {
            return Ok(FULLY_BUILT);
        }
        let bytes_in = |span: &Span| {
            source
                .db
                .approximate_size(source.namespace, Some(&span.start), span.end.as_deref())
        };
        let bytes_of =
            |spans: &[Span]| spans.iter().map(bytes_in).sum::<firn_engine::Result<u64>>();
        let all = bytes_of(&index.spans())?;
        let done = all.saturating_sub(bytes_of(&unbuilt)?);
        let share = (done * u64::from(FULLY_BUILT))
            .checked_div(all)
            .unwrap_or(0);
        Ok((share as u32).min(FULLY_BUILT - 1))
    }
}

pub(super) struct StoredIndex<'a> {
    index: &'a Index,
    source: Source<'a>,
    /// The ranges that have marks are added to its outdated spans.
    generation: Generation,
    rows: StoredRows<'a>,
    marked: BTreeSet<Box<[u8]>>,
    stored: RefCell<Box<Context>>,
    unfinished: Option<UnfinishedReader>,
    /// Hash fields with a deadline up to this time count as expired. In Unix milliseconds.
    pub(super) now_ms: u64,
}

impl<'a> StoredIndex<'a> {
    /// Opens only the documents, for reading keys that are already known.
    ///
    /// REQUIRES: the time of the database is frozen.
    pub(super) fn without_rows(
        redis: &Arc<Redis>,
        index: &'a Index,
        mut source: Source<'a>,
        allowance: &'a Allowance<'a>,
    ) -> Result<Self> {
        let Source {
            db,
            snapshot,
            namespace,
            ..
        } = source;
        let unfinished = source.unfinished.take().map(|Unfinished { keys, writes }| {
            let mut context = reader(redis, db, snapshot, namespace)?;
            context.txn.use_write_set(writes);
            Ok::<_, Error>((keys, RefCell::new(context)))
        });
        Ok(Self {
            index,
            source,
            generation: Generation::new(index, None, 0),
            rows: StoredRows {
                snapshot,
                entries: None,
                prefix: Vec::new(),
                allowance,
            },
            marked: BTreeSet::new(),
            stored: RefCell::new(reader(redis, db, snapshot, namespace)?),
            unfinished: unfinished.transpose()?,
            now_ms: redis.store.time_ms().max(db.expiry_horizon_ms()),
        })
    }

    /// REQUIRES: the time of the database is frozen.
    pub(super) fn open(
        redis: &Arc<Redis>,
        index: &'a Index,
        source: Source<'a>,
        generation: Generation,
        allowance: &'a Allowance<'a>,
    ) -> Result<Self> {
        allowance.is_building.set(!generation.unbuilt().is_empty());
        let mut opened = Self::without_rows(redis, index, source, allowance)?;
        opened.rows.entries = find_namespace(opened.source.db, ENTRIES)?;
        opened.rows.prefix = generation.prefix();
        opened.generation = generation;
        opened.read_marks().map_err(error_of)?;
        if opened.marked.len() > FEW_MARKS || allowance.is_building.get() {
            redis.index_pace.hurry();
        }
        if redis.store.lacks_time()
            && let Some(at_ms) = State::decode(opened.state())
                .map_err(error_of)?
                .first_deadline_ms()
        {
            // Report the deadline without a key, because any document could be the overdue one.
            (opened.source.on_deadline)(&[], at_ms);
        }
        Ok(opened)
    }

    fn read_marks(&mut self) -> firn_search::Result<()> {
        let Some(entries) = &self.rows.entries else {
            return Ok(());
        };
        let generation = &mut self.generation;
        let mut scan = scan_after(
            self.source.snapshot,
            entries,
            Vec::new(),
            ScanOptions::prefix(&[QUEUE]),
        )?;
        while scan.next()? {
            let mut row = Reader::new(scan.value());
            while !row.is_empty() {
                self.rows.spend(1)?;
                let (namespace, mark) = Mark::read(&mut row).ok_or(firn_search::Error::Damaged)?;
                match mark {
                    _ if namespace != self.source.namespace.id() => {}
                    Mark::Range(start, end) => {
                        self.rows.allocate(2 * (start.len() + KEY_OVERHEAD_BYTES))?;
                        generation.outdate(self.index, &Span::new(start, end));
                    }
                    Mark::Plain(key) | Mark::Typed(key)
                        if !self.index.schema.covers(key) || self.marked.contains(key) => {}
                    Mark::Plain(key) if self.rows.row(&[&[RECORD], key].concat())?.is_none() => {}
                    Mark::Plain(key) | Mark::Typed(key) => {
                        // Charge twice the key's size, because the scan over the marked keys copies them.
                        self.rows.allocate(2 * key.len() + KEY_OVERHEAD_BYTES)?;
                        self.marked.insert(key.into());
                    }
                }
            }
        }
        if generation.is_all_outdated(self.index) {
            // Every key is outdated, so treat the index as empty. That saves subtracting each record from the totals.
            generation.state = State::new(0).encode();
            self.rows.entries = None;
        }
        Ok(())
    }

    /// Scans the stored keys of a span.
    pub(super) fn keys_in(&self, span: &Span) -> firn_search::Result<Box<dyn Scan>> {
        scan_after(
            self.source.snapshot,
            self.source.namespace,
            Vec::new(),
            span.scan_options().keys_only(),
        )
    }
}

impl Rows for StoredIndex<'_> {
    fn entries(&self, prefix: &[u8]) -> firn_search::Result<Box<dyn Scan>> {
        self.rows.entries(prefix)
    }

    fn reversed(&self, prefix: &[u8]) -> firn_search::Result<Box<dyn Scan>> {
        self.rows.reversed(prefix)
    }

    fn row(&self, key: &[u8]) -> firn_search::Result<Option<Vec<u8>>> {
        self.rows.row(key)
    }

    fn spend(&self, steps: usize) -> firn_search::Result<()> {
        self.rows.spend(steps)
    }

    fn allocate(&self, bytes: usize) -> firn_search::Result<()> {
        self.rows.allocate(bytes)
    }

    fn release(&self, bytes: usize) {
        self.rows.release(bytes);
    }

    fn memory_bytes(&self) -> usize {
        self.rows.memory_bytes()
    }
}

impl Corpus for StoredIndex<'_> {
    fn estimate_bytes(&self, prefix: &[u8], before: Option<&[u8]>) -> firn_search::Result<u64> {
        let Some(entries) = &self.rows.entries else {
            return Ok(0);
        };
        let mut span = span_of(&[&self.rows.prefix, prefix].concat());
        if let Some(before) = before {
            span.end = Some([&span.start, before].concat());
        }
        self.source
            .db
            .approximate_size(entries, Some(&span.start), span.end.as_deref())
            .map_err(failed)
    }

    fn unindexed(&self) -> firn_search::Result<Vec<Box<dyn Scan>>> {
        let mut unread = self.generation.outdated.clone();
        for (span, ()) in self.source.excluded.spans() {
            unread.remove(span);
        }
        let mut scans = Vec::from_iter(Within::open(&unread, &|span| self.keys_in(span))?);
        scans.push(Box::new(KeyList::new(
            self.marked.iter().cloned().collect(),
        )));
        if let Some((keys, _)) = &self.unfinished {
            scans.push(Box::new(KeyList::new(
                keys.iter().map(|key| key[..].into()).collect(),
            )));
        }
        Ok(scans)
    }

    fn stale_records(&self) -> firn_search::Result<Vec<Box<dyn Scan>>> {
        let mut scans = Vec::new();
        for spans in [&self.generation.outdated, &self.source.excluded] {
            scans.extend(Within::open(spans, &|span| self.rows.records_in(span))?);
        }
        Ok(scans)
    }

    fn read(&self, key: &[u8], fields: Option<&[&[u8]]>) -> firn_search::Result<Option<Content>> {
        let schema = &self.index.schema;
        let mut context = match &self.unfinished {
            _ if !schema.covers(key) => return Ok(None),
            Some((keys, written)) if keys.contains(key) => written.borrow_mut(),
            _ if self.source.excluded.get(key).is_none() => self.stored.borrow_mut(),
            _ => return Ok(None),
        };
        context.meter.release(Usage::Intermediate);
        let read = context.read_content(schema, key, fields, self.now_ms);
        if let Some(at_ms) = context.first_deadline.take() {
            (self.source.on_deadline)(key, at_ms);
        }
        let content = read
            .map_err(|failure| failed(unreadable(key, failure)))?
            .map(|(content, _)| content);
        if let Some(content) = &content {
            context.charge_content(content).map_err(failed)?;
        }
        self.spend(STEPS_PER_READ + content.as_ref().map_or(0, Content::bytes) / BYTES_PER_STEP)?;
        Ok(content)
    }

    fn state(&self) -> &[u8] {
        &self.generation.state
    }

    fn now_ms(&self) -> u64 {
        self.now_ms
    }

    fn expired_until_ms(&self) -> u64 {
        self.source.db.read_time_ms().min(self.now_ms)
    }
}
