//! An index and its documents in a snapshot, with the limits of one search.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::{Db, Namespace, ScanOptions, Snapshot};
use firn_replica::index_marks::{ENTRIES, mark_of};
use firn_replica::shard::Span;
use firn_search::{Content, Corpus, KeyList, Scan};
use firn_store::access::Caller;
use firn_store::backend::find_namespace;
use firn_store::budget::{Account, Usage};
use firn_store::error::{Error, Result};
use firn_store::store::read::CollectionSnapshot;
use firn_store::txn::job::Upkeep;
use firn_store::txn::write_set::WriteSet;

use crate::context::Context;
use crate::error::CommandError;
use crate::search::content::{MEMORY_PER_BYTE, MIN_COUNTED_BYTES};
use crate::search::index::{Index, span_of};
use crate::search::planted::{self, Bug};
use crate::spec::{DataHandler, Table};
use crate::state::Redis;

/// The clock is read after this many steps.
const STEPS_PER_CHECK: usize = 1_024;
/// What a search may collect without counting. It is little, because hundreds of searches can run at once.
const UNCOUNTED_SEARCH_BYTES: usize = 64 << 10;
/// Reading a document counts as this many steps, and one more for each of these many bytes.
const STEPS_PER_READ: usize = 32;
const BYTES_PER_STEP: usize = 16;
/// Progress is in parts of this.
pub(super) const FULLY_BUILT: u32 = 10_000;

/// A reader runs no scripts.
static NO_COMMANDS: LazyLock<Table<DataHandler>> = LazyLock::new(|| Table::new(&[]));

/// The writes of transactions over shards that have committed, but that a snapshot still has as intents.
#[derive(Debug, Default)]
pub struct Unfinished {
    /// The keys to which they write typed values.
    pub keys: BTreeSet<Vec<u8>>,
    /// All their writes.
    pub writes: WriteSet,
}

/// What a search reads.
pub struct Source<'a> {
    /// The database.
    pub db: &'a Db,
    /// Its state.
    pub snapshot: &'a Snapshot,
    /// The namespace of the documents.
    pub namespace: &'a Namespace,
    /// Whether the stored value of a key counts.
    pub is_current: &'a dyn Fn(&[u8]) -> bool,
    /// The values that count instead.
    pub unfinished: Option<Unfinished>,
    /// Receives the key and the deadline of each expiring document that is read, in Unix milliseconds.
    pub on_deadline: &'a dyn Fn(&[u8], u64),
}

impl std::fmt::Debug for Source<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Source").finish_non_exhaustive()
    }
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

/// The error for a document that such a context cannot read.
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

fn failed(error: impl Into<Error>) -> firn_search::Error {
    firn_search::Error::Corpus(Box::new(error.into()))
}

/// The error of the store that has stopped a search, or that of its arguments.
pub(crate) fn error_of(error: firn_search::Error) -> Error {
    match error {
        firn_search::Error::Invalid(text) => Error::invalid(text),
        firn_search::Error::Corpus(cause) => match cause.downcast() {
            Ok(error) => *error,
            Err(_) => Error::new(Code::Internal, "a search has failed"),
        },
    }
}

/// A scan of keys with a common prefix, which it leaves out.
struct Suffixes {
    scan: firn_engine::Scan,
    prefix: Vec<u8>,
}

impl Scan for Suffixes {
    fn next(&mut self) -> firn_search::Result<bool> {
        self.scan.next().map_err(failed)
    }

    fn seek(&mut self, key: &[u8]) -> firn_search::Result<()> {
        self.scan
            .seek(&[&self.prefix, key].concat())
            .map_err(failed)
    }

    fn key(&self) -> &[u8] {
        &self.scan.key()[self.prefix.len()..]
    }

    fn value(&self) -> &[u8] {
        self.scan.value()
    }
}

/// The keys of [`Unfinished`], and a reader of their values.
type UnfinishedReader = (BTreeSet<Vec<u8>>, RefCell<Box<Context>>);

pub(super) struct StoredIndex<'a> {
    redis: &'a Redis,
    index: &'a Index,
    source: Source<'a>,
    /// `None` if the index has no entries that count.
    entries: Option<Namespace>,
    /// The keys that its build has not passed.
    unbuilt: Vec<Span>,
    stored: RefCell<Box<Context>>,
    unfinished: Option<UnfinishedReader>,
    now_ms: u64,
    timeout: Duration,
    /// On the monotonic clock.
    deadline: Duration,
    steps: Cell<usize>,
    memory: Account,
}

impl<'a> StoredIndex<'a> {
    pub(super) fn open(
        redis: &'a Arc<Redis>,
        index: &'a Index,
        mut source: Source<'a>,
        timeout: Duration,
    ) -> Result<Self> {
        let Source {
            db,
            snapshot,
            namespace,
            ..
        } = source;
        let is_defined = redis
            .definitions_in(db, snapshot)?
            .all
            .iter()
            .any(|it| it.id == index.id);
        let entries = find_namespace(db, ENTRIES)?.filter(|_| is_defined);
        let position = entries
            .as_ref()
            .map(|entries| snapshot.get(entries, &index.build_key()));
        let position = position.transpose()?.flatten();
        let unfinished = source.unfinished.take().map(|Unfinished { keys, writes }| {
            let mut context = reader(redis, db, snapshot, namespace)?;
            context.txn.write_set = Some(Box::new(writes));
            Ok::<_, Error>((keys, RefCell::new(context)))
        });
        Ok(Self {
            redis,
            index,
            entries,
            unbuilt: index.unbuilt_spans(position.as_deref()),
            stored: RefCell::new(reader(redis, db, snapshot, namespace)?),
            unfinished: unfinished.transpose()?,
            source,
            now_ms: redis.store.time_ms(),
            timeout,
            deadline: redis.store.clock().monotonic() + timeout,
            steps: Cell::new(0),
            memory: redis.store.budget().account_from(UNCOUNTED_SEARCH_BYTES),
        })
    }

    fn bytes_in(&self, namespace: &Namespace, span: &Span) -> Result<u64> {
        Ok(self
            .source
            .db
            .approximate_size(namespace, Some(&span.start), span.end.as_deref())?)
    }

    /// About how much of the index is built, in parts of [`FULLY_BUILT`].
    pub(super) fn progress(&self) -> Result<u32> {
        if self.unbuilt.is_empty() {
            return Ok(FULLY_BUILT);
        }
        let bytes_of = |spans: &[Span]| -> Result<u64> {
            spans
                .iter()
                .map(|span| self.bytes_in(self.source.namespace, span))
                .sum()
        };
        let all = bytes_of(&self.index.spans())?;
        let done = all.saturating_sub(bytes_of(&self.unbuilt)?);
        let share = (done * u64::from(FULLY_BUILT))
            .checked_div(all)
            .unwrap_or(0);
        Ok((share as u32).min(FULLY_BUILT - 1))
    }

    fn scan(
        &self,
        namespace: &Namespace,
        prefix: Vec<u8>,
        options: ScanOptions,
    ) -> firn_search::Result<Box<dyn Scan>> {
        let scan = self
            .source
            .snapshot
            .scan(namespace, options)
            .map_err(failed)?;
        Ok(Box::new(Suffixes { scan, prefix }))
    }

    #[cold]
    fn timed_out(&self) -> Error {
        let remedy = if self.unbuilt.is_empty() {
            "narrow the query, or raise TIMEOUT"
        } else {
            "the index is still being built, so try again when FT.INFO shows `indexing` as 0"
        };
        let detail = format!(
            "Timeout limit was reached after {:?}: {remedy}",
            self.timeout
        );
        Error::new(Code::LimitExceeded, detail)
    }
}

impl Corpus for StoredIndex<'_> {
    fn entries(&self, prefix: &[u8]) -> firn_search::Result<Box<dyn Scan>> {
        let Some(entries) = &self.entries else {
            return Ok(Box::<KeyList>::default());
        };
        let prefix = self.index.key([prefix, &[]]);
        let options = ScanOptions::prefix(&prefix);
        self.scan(entries, prefix, options)
    }

    fn estimate_bytes(&self, prefix: &[u8], before: Option<&[u8]>) -> firn_search::Result<u64> {
        let mut span = span_of(&self.index.key([prefix, &[]]));
        if let Some(before) = before {
            span.end = Some(self.index.key([prefix, before]));
        }
        let bytes = self
            .entries
            .as_ref()
            .map(|entries| self.bytes_in(entries, &span));
        bytes.unwrap_or(Ok(0)).map_err(failed)
    }

    fn unindexed(&self) -> firn_search::Result<Vec<Box<dyn Scan>>> {
        let namespace = self.source.namespace;
        let mut scans = Vec::new();
        for span in &self.unbuilt {
            let options = ScanOptions {
                keys_only: true,
                ..span.scan_options()
            };
            scans.push(self.scan(namespace, Vec::new(), options)?);
        }
        if let Some(entries) = &self.entries {
            for prefix in self.index.schema.distinct_prefixes() {
                let options = ScanOptions::prefix(&mark_of(namespace.id(), prefix));
                scans.push(self.scan(entries, mark_of(namespace.id(), &[]), options)?);
            }
        }
        if let Some((keys, _)) = &self.unfinished {
            scans.push(Box::new(KeyList::new(
                keys.iter().map(|key| key[..].into()).collect(),
            )));
        }
        Ok(scans)
    }

    fn read(&self, key: &[u8], fields: Option<&[&[u8]]>) -> firn_search::Result<Option<Content>> {
        let schema = &self.index.schema;
        let mut context = match &self.unfinished {
            _ if !schema.covers(key) => return Ok(None),
            Some((keys, written)) if keys.contains(key) => written.borrow_mut(),
            _ if (self.source.is_current)(key) => self.stored.borrow_mut(),
            _ => return Ok(None),
        };
        context.meter.release(Usage::Intermediate);
        let now_ms = if planted::is(Bug::ExpiredField, &self.index.name) {
            0
        } else {
            self.now_ms
        };
        let read = context.read_content(schema, key, fields, now_ms);
        if let Some(at_ms) = context.first_deadline.take() {
            (self.source.on_deadline)(key, at_ms);
        }
        let content = read
            .map_err(|failure| failed(unreadable(key, failure)))?
            .map(|(content, _)| content);
        let bytes = content.as_ref().map_or(0, Content::bytes);
        if bytes >= MIN_COUNTED_BYTES {
            // A document that could be stored can be searched, if little else is in flight.
            let most =
                usize::try_from(self.redis.store.limits().inflight_bytes / 2).unwrap_or(usize::MAX);
            context
                .memory()
                .raise(Usage::Intermediate, most.min(MEMORY_PER_BYTE * bytes))
                .map_err(failed)?;
        }
        self.spend(STEPS_PER_READ + bytes / BYTES_PER_STEP)?;
        Ok(content)
    }

    fn spend(&self, steps: usize) -> firn_search::Result<()> {
        self.steps.set(self.steps.get().saturating_add(steps));
        if self.steps.get() < STEPS_PER_CHECK {
            return Ok(());
        }
        self.steps.set(0);
        if self.redis.store.clock().monotonic() >= self.deadline {
            return Err(failed(self.timed_out()));
        }
        Ok(())
    }

    fn allocate(&self, bytes: usize) -> firn_search::Result<()> {
        self.memory.add(bytes).map_err(failed)
    }

    fn release(&self, bytes: usize) {
        self.memory.subtract(bytes);
    }

    fn memory_bytes(&self) -> usize {
        usize::try_from(self.redis.store.limits().inflight_bytes).unwrap_or(usize::MAX)
    }
}
