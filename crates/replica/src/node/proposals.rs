//! Tracks the writes that this leader has proposed, but that a read of its database may not see yet. `validation` uses
//! them to tell whether a key that it has read is about to change.
//!
//! # Invariants
//!
//! 1. **Every write in the log after the last applied entry is tracked.** The proposer task adds each entry before Raft
//!    gets it, and a leader proposes only after it has applied all entries of earlier terms.
//! 2. **An entry that was not applied when a [`Mark`] was taken is kept** for as long as the mark exists.
//! 3. **A wrong answer is always "written", never "not written".** A write counts even if its conditions will fail.

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Weak};

use firn_common::Span;
use firn_engine::ReadSet;
use firn_engine::batch::{BatchReader, Operation};
use firn_engine::key::{Kind, NamespaceId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command::{Parsed, Write};
use crate::planted::{self, Bug};
use crate::shard::{Intent, ShardState, Step};

/// A batch with more operations is not indexed by key, because that would block the node's thread. It counts as a write
/// to every key.
const MAX_INDEXED_OPERATIONS: u32 = 16_384;

/// How far the leader had applied its proposals just before a read. The read sees those entries, and may miss later
/// ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mark {
    term: u64,
    /// The number of the last entry that was applied.
    applied: u64,
}

/// What a write may change.
enum Effect {
    /// The write changes the keys of its batch.
    Batch(Write),
    /// The write finishes this intent, and so changes the intent's keys.
    Intent(Arc<Intent>),
    Anything,
}

impl Effect {
    fn of(write: &Write, state: Option<&ShardState>) -> Self {
        if write.is_plain_batch() {
            return Self::Batch(write.clone());
        }
        let step = match write.parse() {
            Some(Parsed::Step(write)) => write.step,
            Some(Parsed::Batch { .. } | Parsed::Create(_)) => return Self::Batch(write.clone()),
            Some(Parsed::Drop(_)) | None => return Self::Anything,
        };
        match step {
            Step::Finish { id, .. } => {
                let intent = state.and_then(|state| state.intents.get(&id));
                intent.cloned().map_or(Self::Anything, Self::Intent)
            }
            // The operations of `Prepare` count as written, because they lock their keys.
            Step::Prepare { .. }
            | Step::Commit { .. }
            | Step::Abort { .. }
            | Step::Forget { .. }
            | Step::WriteCatalog
            | Step::Freeze { .. }
            | Step::Thaw { .. }
            | Step::Open { .. }
            | Step::Copy { .. }
            | Step::Accept { .. }
            | Step::Close { .. } => Self::Batch(write.clone()),
            _ => Self::Anything,
        }
    }

    fn touches(&self, reads: &ReadSet) -> bool {
        let touches = |operation: Operation<'_>| {
            if operation.kind == Kind::RangeDelete {
                !planted::is(Bug::MissedRangeDelete)
                    && reads.touches_range(
                        operation.namespace,
                        operation.key,
                        Some(operation.value),
                    )
            } else {
                reads.touches_key(operation.namespace, operation.key)
            }
        };
        match self {
            Self::Batch(write) => operations(write.batch_reader()).any(touches),
            Self::Intent(intent) => intent.operations().any(touches),
            Self::Anything => true,
        }
    }
}

fn operations(batch: Option<BatchReader<'_>>) -> impl Iterator<Item = Operation<'_>> {
    batch
        .into_iter()
        .flat_map(BatchReader::operations)
        .flatten()
}

fn hash_of(namespace: NamespaceId, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, u64::from(namespace.0))
}

/// The keys that one proposed entry writes, for lookups by key.
#[derive(Default)]
struct Index {
    /// How many of the entry's effects have been indexed so far.
    effects: usize,
    key_hashes: HashSet<u64>,
    deleted: Vec<(NamespaceId, Span)>,
    has_every_key: bool,
}

impl Index {
    fn add(&mut self, effect: &Effect) {
        self.effects += 1;
        match effect {
            Effect::Batch(write) => match write.batch_reader() {
                Some(batch) if batch.count > MAX_INDEXED_OPERATIONS => self.has_every_key = true,
                batch => operations(batch).for_each(|operation| self.add_operation(&operation)),
            },
            Effect::Intent(intent) => intent
                .operations()
                .for_each(|operation| self.add_operation(&operation)),
            Effect::Anything => self.has_every_key = true,
        }
    }

    fn add_operation(&mut self, operation: &Operation<'_>) {
        if operation.kind == Kind::RangeDelete {
            let span = Span::new(operation.key, Some(operation.value));
            self.deleted.push((operation.namespace, span));
        } else {
            self.key_hashes
                .insert(hash_of(operation.namespace, operation.key));
        }
    }

    fn has(&self, namespace: NamespaceId, key: &[u8], hash: u64) -> bool {
        let covers = |(id, span): &(NamespaceId, Span)| *id == namespace && span.contains(key);
        self.has_every_key || self.key_hashes.contains(&hash) || self.deleted.iter().any(covers)
    }
}

/// The effects of one proposed entry.
struct Proposal {
    number: u64,
    effects: Vec<Effect>,
    /// Built on the first lookup, so that a load without conditional writes pays nothing for it.
    index: Index,
}

/// The proposals of the current term, oldest first. The last is the one that is being built.
#[derive(Default)]
pub(super) struct Proposals {
    term: u64,
    entries: VecDeque<Proposal>,
    last_number: u64,
    /// The entries up to this number have been applied.
    applied: u64,
    marks: Vec<Weak<Mark>>,
    /// The latest time of an entry, in Unix milliseconds.
    time_ms: u64,
}

impl Proposals {
    /// Begins an entry, and returns its number. All entries of terms before `term` must be applied.
    pub(super) fn begin_entry(&mut self, term: u64) -> u64 {
        debug_assert!(term >= self.term, "the term has gone back");
        if term != self.term {
            self.term = term;
            self.applied = self.last_number;
            self.marks.clear();
            self.time_ms = 0;
        }
        self.forget_old_entries();
        self.last_number += 1;
        self.entries.push_back(Proposal {
            number: self.last_number,
            effects: Vec::new(),
            index: Index::default(),
        });
        self.last_number
    }

    /// Returns the timestamp for the entry that is being built: `now_ms`, or the previous entry's timestamp if that is
    /// later.
    pub(super) fn entry_time_ms(&mut self, now_ms: u64) -> u64 {
        self.time_ms = self.time_ms.max(now_ms);
        self.time_ms
    }

    /// Adds a write to the entry that is being built. `state` is the shard's current state.
    pub(super) fn add(&mut self, write: &Write, state: Option<&ShardState>) {
        if let Some(entry) = self.entries.back_mut() {
            entry.effects.push(Effect::of(write, state));
        }
    }

    /// Records that an entry, and so each one before it, has been applied.
    pub(super) fn set_applied(&mut self, number: u64) {
        debug_assert!(
            number <= self.last_number,
            "entry {number} was never proposed"
        );
        self.applied = self.applied.max(number);
        self.forget_old_entries();
    }

    /// Removes an entry that is known not to be in the log.
    pub(super) fn withdraw(&mut self, number: u64) {
        self.entries.retain(|entry| entry.number != number);
    }

    fn forget_old_entries(&mut self) {
        self.marks.retain(|mark| mark.strong_count() > 0);
        let marks = self.marks.iter().filter_map(Weak::upgrade);
        let seen_by_all = marks.map(|mark| mark.applied).fold(self.applied, u64::min);
        while self
            .entries
            .front()
            .is_some_and(|entry| entry.number <= seen_by_all)
        {
            self.entries.pop_front();
        }
    }

    /// A mark for a read whose result is used before these proposals change again. It keeps no entries from being
    /// dropped.
    pub(super) fn now(&self) -> Mark {
        Mark {
            term: self.term,
            applied: self.applied,
        }
    }

    /// A mark for a background read. The entries after it are kept until it is dropped.
    pub(super) fn lasting_mark(&mut self) -> Arc<Mark> {
        let mark = Arc::new(self.now());
        self.marks.push(Arc::downgrade(&mark));
        mark
    }

    /// Whether all writes since `mark` are tracked. That is false after a change of term, because another leader may
    /// have written.
    pub(super) fn knows_since(&self, mark: &Mark) -> bool {
        mark.term == self.term
    }

    /// Whether a read of this key after the mark may have missed a write.
    pub(super) fn writes_key(&mut self, mark: &Mark, namespace: NamespaceId, key: &[u8]) -> bool {
        let hash = hash_of(namespace, key);
        let newest_first = self.entries.iter_mut().rev();
        let mut missed = newest_first.take_while(|entry| entry.number > mark.applied);
        missed.any(|entry| {
            while let Some(effect) = entry.effects.get(entry.index.effects) {
                entry.index.add(effect);
            }
            entry.index.has(namespace, key, hash)
        })
    }

    /// Whether a check of this read set after the mark may have missed a write.
    pub(super) fn touches(&self, mark: &Mark, reads: &ReadSet) -> bool {
        let newest_first = self.entries.iter().rev();
        let missed = newest_first.take_while(|entry| entry.number > mark.applied);
        missed
            .flat_map(|entry| &entry.effects)
            .any(|effect| effect.touches(reads))
    }
}

#[cfg(test)]
mod tests {
    use firn_engine::{SeqNo, WriteBatch};

    use super::*;

    const NS: NamespaceId = NamespaceId(3);

    fn put(key: &[u8]) -> Write {
        let mut batch = WriteBatch::new();
        batch.put(NS, key, b"v").unwrap();
        Write::batch(&mut batch)
    }

    fn range(start: &[u8], end: &[u8]) -> ReadSet {
        let mut reads = ReadSet::new();
        reads.add_range(NS, start, Some(end), SeqNo(1));
        reads
    }

    #[test]
    fn a_mark_keeps_the_entries_that_its_read_may_have_missed() {
        let mut proposals = Proposals::default();
        let first = proposals.begin_entry(1);
        proposals.add(&put(b"a"), None);
        let mark = proposals.lasting_mark();
        proposals.set_applied(first);
        proposals.begin_entry(1);
        let now = proposals.now();
        assert!(
            proposals.writes_key(&mark, NS, b"a") && proposals.touches(&mark, &range(b"a", b"b"))
        );
        assert!(
            !proposals.writes_key(&now, NS, b"a") && !proposals.touches(&now, &range(b"a", b"b"))
        );
        assert!(!proposals.writes_key(&mark, NamespaceId(4), b"a"));

        // The index follows the entry that is being built.
        assert!(!proposals.writes_key(&now, NS, b"b"));
        proposals.add(&put(b"b"), None);
        assert!(proposals.writes_key(&now, NS, b"b"));

        assert!(proposals.knows_since(&mark));
        proposals.begin_entry(3);
        assert!(!proposals.knows_since(&mark));
        assert_eq!(proposals.entries.len(), 1);
    }

    #[test]
    fn range_deletes_and_dropped_namespaces_count() {
        let mut proposals = Proposals::default();
        proposals.begin_entry(1);
        let now = proposals.now();
        let mut batch = WriteBatch::new();
        batch.delete_range(NS, b"c", b"f").unwrap();
        proposals.add(&Write::batch(&mut batch), None);
        assert!(proposals.writes_key(&now, NS, b"e") && !proposals.writes_key(&now, NS, b"f"));
        assert!(
            proposals.touches(&now, &range(b"e", b"z"))
                && !proposals.touches(&now, &range(b"a", b"c"))
        );

        let dropping = proposals.begin_entry(1);
        proposals.add(&Write::drop_namespace("any"), None);
        assert!(
            proposals.writes_key(&now, NS, b"f") && proposals.touches(&now, &range(b"a", b"c"))
        );
        proposals.withdraw(dropping);
        assert!(!proposals.writes_key(&now, NS, b"f"));
    }
}
