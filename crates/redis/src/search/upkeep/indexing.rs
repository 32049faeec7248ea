//! Updates all generations for the keys that have changed. A round has three stages, each with its own budget of time
//! and memory: expired keys, outdated spans, and marked keys.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use firn_common::Span;
use firn_common::wire::Reader;
use firn_engine::key::NamespaceId;
use firn_engine::{Condition, Durability, Namespace, Scan, ScanOptions, SeqNo};
use firn_kv::storage::view::is_written;
use firn_replica::index_marks::{Mark, QUEUE, version_of_row};
use firn_search::stored::{State, Stored, Writer};
use firn_search::{Error as SearchError, Schema};
use firn_store::backend::batch::Batch;
use firn_store::error::Result;

use crate::context::Context;
use crate::search::corpus::reader;
use crate::search::generation::{Generation, Generations};
use crate::search::index::Index;
use crate::search::pace::{MAX_MARKS, MAX_ROUNDS_LEFT};
use crate::search::rows::{Allowance, StoredRows, error_of};
use crate::search::upkeep::lag::Work;
use crate::search::upkeep::round::Round;

/// A stage takes no further key after `STAGE_TIME`, or after `KEYS_PER_STAGE` keys.
const STAGE_TIME: Duration = Duration::from_millis(40);
const KEYS_PER_STAGE: usize = if cfg!(test) { 4 } else { 1 << 16 };
/// Segment merges, and the list of expired keys, may each use `1 / SMALL_SHARE` of a stage's memory.
const SMALL_SHARE: usize = 8;
/// A key that many indexes cover can need much memory. Once a round uses this many times the memory budget of one
/// stage, the rest of the key's work is left to later rounds.
const MAX_STAGES_OF_MEMORY: usize = 4;
/// No marks are taken from the queue while a generation has more than this many outdated spans.
const MAX_SPANS: usize = 1_024;
/// A single server on which reads may be waiting for a key to expire deletes the expired key this many milliseconds
/// late, because those reads would mistake the delete for a renewal. Until then, every search checks the key.
const GRACE_MS: u64 = 1_000;
const DELETES_PER_BATCH: usize = if cfg!(test) { 3 } else { 32 };
/// The memory needed to remember a key that this round has seen, besides the key's bytes.
const KEY_OVERHEAD_BYTES: usize = 64;

/// The result of one round of indexing.
pub(super) struct Report {
    pub(super) has_more: bool,
    pub(super) work: Work,
    /// If the round had no work: when the next indexed document expires, in Unix milliseconds.
    pub(super) idle_until_ms: Option<u64>,
}

/// How many marks a round has taken from the queue, and what remains there. The fields are those of [`Work`].
#[derive(Default)]
struct Dequeued {
    taken: usize,
    first_mark_left: Option<SeqNo>,
    documents_left: usize,
}

/// Counts how many of the next `max_marks` marks (roughly) belong to documents. Starts at byte `offset` of the row at
/// which `queue` is positioned.
fn count_documents(queue: &mut Scan, mut offset: usize, max_marks: usize) -> Result<usize> {
    let mut marks = 0;
    let mut documents = 0;
    loop {
        let mut row = Reader::new(&queue.value()[offset..]);
        while let Some((_, mark)) = Mark::read(&mut row) {
            marks += 1;
            documents += usize::from(matches!(mark, Mark::Typed(_)));
        }
        if marks >= max_marks || !queue.next()? {
            return Ok(documents);
        }
        offset = 0;
    }
}

/// A generation to update, with the definition, schema and rows that are needed to read it.
struct Subject<'a> {
    index: &'a Index,
    namespace: &'a Namespace,
    generation: &'a Generation,
    schema: Arc<Schema>,
    rows: StoredRows<'a>,
}

/// The changes to one generation.
struct Draft<'a> {
    subject: &'a Subject<'a>,
    next: Generation,
    /// `None` once the generation's rows have turned out to be damaged. The generation is then deleted, which makes a
    /// later round build it again.
    writer: Option<Writer<'a>>,
}

impl<'a> Draft<'a> {
    fn with_writer<T: Default>(
        &mut self,
        work: impl FnOnce(&mut Writer<'a>) -> firn_search::Result<T>,
    ) -> Result<T> {
        match self.writer.as_mut().map(work) {
            None | Some(Err(SearchError::Damaged)) => {
                self.writer = None;
                Ok(T::default())
            }
            Some(done) => done.map_err(error_of),
        }
    }
}

struct Indexer<'a> {
    round: &'a Round<'a>,
    allowance: &'a Allowance<'a>,
    now_ms: u64,
    /// Zero, or [`GRACE_MS`].
    grace_ms: u64,
    batch: Batch,
    /// Expired keys to delete from the store before `batch` is written.
    expired: Vec<(NamespaceId, Vec<u8>)>,
    /// A cached context for reading documents, in the namespace of the last key that was read.
    reader: Option<Box<Context>>,
    /// The limits of the current stage.
    keys_left: usize,
    max_bytes: usize,
    max_elapsed: Duration,
    has_more: bool,
}

impl Indexer<'_> {
    fn begin_stage(&mut self) {
        self.keys_left = KEYS_PER_STAGE;
        self.max_bytes = self.allowance.bytes() + self.allowance.planned_bytes;
        self.max_elapsed = self.allowance.elapsed() + STAGE_TIME;
    }

    /// Counts one key against the stage's limits, and returns `false` if the stage is full. The first key always fits.
    fn takes_key(&mut self) -> bool {
        let is_full =
            self.allowance.bytes() > self.max_bytes || self.allowance.elapsed() > self.max_elapsed;
        if self.keys_left == 0 || is_full && self.keys_left < KEYS_PER_STAGE {
            self.has_more = true;
            return false;
        }
        self.keys_left -= 1;
        true
    }

    fn update(&mut self, draft: &mut Draft<'_>, key: &[u8]) -> Result<()> {
        let Subject {
            index,
            namespace,
            ref schema,
            ..
        } = *draft.subject;
        let Round { redis, view, .. } = *self.round;
        if let Some(arriving) = view
            .arriving(namespace.id())
            .filter(|span| span.contains(key))
        {
            if draft.next.outdated.get(key).is_none() {
                draft.next.outdate(index, arriving);
            }
            return draft.with_writer(|writer| writer.update(key, None));
        }
        let context = match self
            .reader
            .take()
            .filter(|it| it.ns.namespace.id() == namespace.id())
        {
            Some(context) => context,
            None => reader(redis, &view.db, &view.snapshot, namespace)?,
        };
        let mut stored = self.reader.insert(context).read_to_index(schema, key)?;
        if stored.is_none() && !redis.store.is_node() {
            stored = self.settle_if_expired(namespace, key)?;
        }
        draft.with_writer(|writer| writer.update(key, stored.as_ref()))
    }

    /// Schedules the delete of `key` if it has expired. A single server's clock can be set back, which would otherwise
    /// revive a document that has no record any more. During the grace period this returns a placeholder document
    /// instead, which makes searches check the key.
    fn settle_if_expired(&mut self, namespace: &Namespace, key: &[u8]) -> Result<Option<Stored>> {
        let view = self.round.view;
        let found = {
            let _expired = view.db.show_expired();
            view.snapshot.get_part(namespace, key, &|_| 0..0)?
        };
        let deadline_ms = found
            .filter(|it| it.entry.value.is_typed())
            .and_then(|it| it.entry.expires_at_ms);
        match deadline_ms.and_then(|at_ms| self.now_ms.checked_sub(at_ms)) {
            None => return Ok(None),
            Some(age_ms) if age_ms < self.grace_ms => {
                return Ok(Some(Stored {
                    deadline_ms,
                    ..Stored::default()
                }));
            }
            Some(_) => {}
        }
        self.expired.push((namespace.id(), key.to_vec()));
        if self.expired.len() == DELETES_PER_BATCH {
            self.delete_expired(&self.expired)?;
            self.expired.clear();
        }
        Ok(None)
    }

    /// Deletes expired keys in a batch of their own, on the condition that they are still absent. A key that was
    /// written again in the meantime has a mark, and so gets indexed anyway.
    fn delete_expired(&self, keys: &[(NamespaceId, Vec<u8>)]) -> Result<()> {
        let mut batch = Batch::default();
        for (namespace, key) in keys {
            batch.0.require(*namespace, key, Condition::Absent)?;
            batch.0.delete(*namespace, key)?;
        }
        if !keys.is_empty()
            && let Err(error) = self
                .round
                .redis
                .store
                .submit(&mut batch, Durability::Buffered)
        {
            is_written(Err(error))?;
            if keys.len() > 1 {
                keys.chunks(1)
                    .try_for_each(|one| self.delete_expired(one))?;
            }
        }
        Ok(())
    }

    /// Removes expired documents from the generations. Returns whether none is left.
    fn remove_expired(&mut self, drafts: &mut [Draft<'_>], now_ms: u64) -> Result<bool> {
        self.begin_stage();
        let max_bytes = self.allowance.planned_bytes / SMALL_SHARE;
        for draft in drafts {
            let keys = draft.with_writer(|writer| writer.expired_keys(now_ms, max_bytes))?;
            self.has_more |= draft
                .writer
                .as_ref()
                .is_some_and(|writer| writer.memory_bytes() >= max_bytes);
            for key in keys {
                if !self.takes_key() {
                    return Ok(false);
                }
                self.update(draft, &key)?;
            }
        }
        Ok(!self.has_more)
    }

    /// Indexes each key in `span` that has a record or a typed value. Returns the key at which to continue, or `None`
    /// if the span is finished.
    fn index_span(&mut self, draft: &mut Draft<'_>, span: &Span) -> Result<Option<Vec<u8>>> {
        let subject = draft.subject;
        let mut records = subject.rows.records_in(span).map_err(error_of)?;
        let mut keys = self
            .round
            .view
            .snapshot
            .scan(subject.namespace, span.scan_options().keys_only())?;
        let mut has_record = records.next().map_err(error_of)?;
        let mut has_key = keys.next()?;
        while has_record || has_key {
            let is_recorded = has_record && (!has_key || records.key() <= keys.key());
            let key = if is_recorded {
                records.key()
            } else {
                keys.key()
            };
            if !self.takes_key() {
                return Ok(Some(key.to_vec()));
            }
            if is_recorded || keys.is_typed() && subject.schema.covers(key) {
                self.update(draft, key)?;
            }
            if has_key && key == keys.key() {
                has_key = keys.next()?;
            }
            if is_recorded {
                has_record = records.next().map_err(error_of)?;
            }
        }
        Ok(None)
    }

    fn index_outdated(&mut self, drafts: &mut [Draft<'_>]) -> Result<()> {
        self.begin_stage();
        for draft in drafts {
            for (span, ()) in draft.next.ready_spans(self.round.view).spans() {
                let Some(next) = self.index_span(draft, span)? else {
                    draft.next.outdated.remove(span);
                    continue;
                };
                if next > span.start {
                    draft
                        .next
                        .outdated
                        .remove(&Span::new(&span.start, Some(&next)));
                }
                return Ok(());
            }
            if !draft.next.is_built && draft.next.outdated.is_empty() {
                draft.next.is_built = true;
                self.has_more = true;
            }
        }
        Ok(())
    }

    fn apply_mark(&mut self, draft: &mut Draft<'_>, mark: Mark<'_>) -> Result<()> {
        let span = match mark {
            Mark::Plain(key) | Mark::Typed(key) if !draft.subject.schema.covers(key) => {
                return Ok(());
            }
            Mark::Plain(key) if !draft.with_writer(|writer| writer.has_record(key))? => {
                return Ok(());
            }
            Mark::Plain(key) | Mark::Typed(key) => {
                if self.allowance.bytes() < MAX_STAGES_OF_MEMORY * self.allowance.planned_bytes {
                    return self.update(draft, key);
                }
                Span::of_key(key)
            }
            Mark::Range(start, end) => Span::new(start, end),
        };
        draft.next.outdate(draft.subject.index, &span);
        if draft.next.outdated.spans().len() > MAX_SPANS {
            self.keys_left = 0;
        }
        self.has_more = true;
        Ok(())
    }

    fn index_marked(&mut self, drafts: &mut [Draft<'_>]) -> Result<Dequeued> {
        self.begin_stage();
        let entries = &self.round.entries;
        let mut seen = HashSet::<(NamespaceId, Vec<u8>)>::new();
        let mut taken = 0;
        let mut scan = self
            .round
            .view
            .snapshot
            .scan(&entries.namespace, ScanOptions::prefix(&[QUEUE]))?;
        while scan.next()? {
            let mut row = Reader::new(scan.value());
            while !row.is_empty() {
                if !self.takes_key() {
                    let offset = scan.value().len() - row.remaining();
                    self.batch.put(entries, scan.key(), row.rest(), None)?;
                    let max_marks = MAX_MARKS.max((MAX_ROUNDS_LEFT + 1) * taken);
                    return Ok(Dequeued {
                        taken,
                        first_mark_left: Some(version_of_row(scan.key())),
                        documents_left: count_documents(&mut scan, offset, max_marks)?,
                    });
                }
                let Some((namespace, mark)) = Mark::read(&mut row) else {
                    drafts.iter_mut().for_each(|draft| draft.writer = None);
                    break;
                };
                taken += 1;
                if let Mark::Typed(key) = mark {
                    if !seen.insert((namespace, key.to_vec())) {
                        continue;
                    }
                    self.allowance.allocate(key.len() + KEY_OVERHEAD_BYTES)?;
                }
                for draft in drafts
                    .iter_mut()
                    .filter(|it| it.next.namespace == Some(namespace))
                {
                    self.apply_mark(draft, mark)?;
                }
            }
            self.allowance.allocate(KEY_OVERHEAD_BYTES)?;
            self.batch.delete(entries, scan.key())?;
        }
        Ok(Dequeued {
            taken,
            ..Dequeued::default()
        })
    }

    /// Adds the changes of a generation to the batch and to `all`. Returns the earliest deadline of its documents, in
    /// Unix milliseconds.
    fn finish(&mut self, mut draft: Draft<'_>, all: &mut Generations) -> Result<Option<u64>> {
        let own = all.entry(draft.subject.index.id).or_default();
        let prefix = draft.next.prefix();
        let merge_bytes = self.max_bytes.saturating_sub(self.allowance.bytes()) / SMALL_SHARE;
        let (changes, state) = match draft.writer.map(|writer| writer.finish(merge_bytes)) {
            None | Some(Err(SearchError::Damaged)) => {
                own.retain(|it| it.prefix() != prefix);
                self.has_more = true;
                return self
                    .round
                    .delete_prefix(&mut self.batch, &prefix)
                    .map(|()| None);
            }
            Some(finished) => finished.map_err(error_of)?,
        };
        for (key, value) in changes.rows {
            let key = [&prefix[..], &key].concat();
            match value {
                Some(value) => self.batch.put(&self.round.entries, &key, &value, None)?,
                None => self.batch.delete(&self.round.entries, &key)?,
            }
        }
        for deleted in changes.deleted {
            self.round
                .delete_prefix(&mut self.batch, &[&prefix[..], &deleted].concat())?;
        }
        self.has_more |= state.is_merging();
        draft.next.state = state.encode();
        if let Some(stored) = own.iter_mut().find(|it| it.prefix() == prefix) {
            *stored = draft.next;
        }
        Ok(state.first_deadline_ms())
    }
}

impl Round<'_> {
    fn subjects<'a>(&'a self, allowance: &'a Allowance<'a>) -> Vec<Subject<'a>> {
        let mut subjects = Vec::new();
        for (index, namespace) in self
            .inputs
            .definitions
            .all
            .iter()
            .zip(&self.inputs.namespaces)
        {
            for generation in self.generations.get(&index.id).into_iter().flatten() {
                if generation.is_all_outdated(index) && self.is_dropping(index) {
                    continue;
                }
                if let Some((namespace, schema)) = namespace
                    .as_ref()
                    .zip(index.schema_with(generation.arguments))
                {
                    let rows = StoredRows {
                        snapshot: &self.view.snapshot,
                        entries: Some(self.entries.namespace.clone()),
                        prefix: generation.prefix(),
                        allowance,
                    };
                    subjects.push(Subject {
                        index,
                        namespace,
                        generation,
                        schema,
                        rows,
                    });
                }
            }
        }
        // Start at a random generation, so that one long build does not starve the others.
        let first = self.redis.store.random() as usize % subjects.len().max(1);
        subjects.rotate_left(first);
        subjects
    }

    /// Runs the three stages and writes their batch.
    ///
    /// REQUIRES: the generations match the definitions, and the time of the database is frozen at `now_ms`.
    pub(super) fn index(&self, now_ms: u64) -> Result<Report> {
        let allowance = &Allowance::for_upkeep(&self.redis.store);
        let subjects = self.subjects(allowance);
        let mut drafts = Vec::new();
        for subject in &subjects {
            let state = State::decode(&subject.generation.state).ok();
            let writer = state.map(|state| Writer::new(&subject.rows, &subject.schema, state));
            drafts.push(Draft {
                subject,
                next: subject.generation.clone(),
                writer,
            });
        }
        let store = &self.redis.store;
        let reads_may_wait = !store.is_node() && store.backend.may_lag();
        let grace_ms = if reads_may_wait { GRACE_MS } else { 0 };
        let mut indexer = Indexer {
            grace_ms,
            round: self,
            now_ms,
            allowance,
            batch: Batch::default(),
            expired: Vec::new(),
            reader: None,
            keys_left: 0,
            max_bytes: 0,
            max_elapsed: Duration::ZERO,
            has_more: false,
        };
        let has_removed_all =
            indexer.remove_expired(&mut drafts, now_ms.saturating_sub(grace_ms))?;
        let removed = KEYS_PER_STAGE - indexer.keys_left;
        indexer.index_outdated(&mut drafts)?;
        let passed = KEYS_PER_STAGE - indexer.keys_left;
        let has_spans_left = drafts
            .iter()
            .any(|it| it.next.is_built && !it.next.ready_spans(self.view).is_empty());
        let Dequeued {
            taken,
            first_mark_left,
            documents_left,
        } = indexer.index_marked(&mut drafts)?;
        indexer.delete_expired(&indexer.expired)?;
        indexer.reader = None;
        indexer.begin_stage();
        let mut next = self.generations.clone();
        let mut first_ms = u64::MAX;
        for draft in drafts {
            first_ms = first_ms.min(indexer.finish(draft, &mut next)?.unwrap_or(u64::MAX));
        }
        let mut report = Report {
            has_more: indexer.has_more,
            work: Work {
                removed,
                passed,
                taken,
                expired_since_ms: (!has_removed_all).then_some(first_ms),
                has_spans_left,
                first_mark_left,
                documents_left,
            },
            idle_until_ms: None,
        };
        let has_written = self.commit(indexer.batch, &next, None)?;
        if !has_written && next.values().flatten().all(|it| it.outdated.is_empty()) {
            report.idle_until_ms = Some(first_ms.saturating_add(grace_ms));
        }
        Ok(report)
    }
}
