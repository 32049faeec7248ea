//! The leader evaluates conditions and read sets before it proposes a write, so that applying the write needs no disk
//! read.
//!
//! The leader orders all writes. So the state that a write will be applied to is the leader's database, plus the
//! [proposals](super::proposals) that it has not applied yet.
//!
//! * **A condition** gets an [observation](crate::observation), the current version of its key, if no unapplied
//!   proposal writes that key. Otherwise each node reads the key when it applies the write, and finds it in a memtable.
//!   Before format version 6 there are no observations.
//! * **A read set** never enters the log. If its data has changed, or a proposal may change it, the write is replaced
//!   by an empty one. The client gets a failed condition once the empty write is applied.
//! * **A key that is not in memory,** and any read set, is checked in the background. Later writes go ahead meanwhile.
//!
//! # Invariants
//!
//! 1. **An entry is appended in the term in which it was validated,** or not at all. So only the leader's own proposals
//!    lie between its database and the entry, and the same holds on every node that has the entry.
//! 2. **Expiry is judged by the entry's time,** as it is when the entry is applied.
//! 3. **Only writes with conditions can be overtaken by later writes.** Their clients wait for their outcomes.
//!
//! This module stores nothing. After a crash, an entry is in the log with its observations or not at all.

use std::sync::Arc;

use firn_common::Span;
use firn_engine::batch::Requirement;
use firn_engine::{Db, ReadSet, WriteBatch, formats};
use parking_lot::Mutex;

use crate::command::Write;
use crate::condition_keys::{self, KeyRead};
use crate::node::Inner;
use crate::node::proposals::{Mark, Proposals};
use crate::node::writes::PendingWrite;
use crate::observation::Observation;
use crate::outcome::Outcome;
use crate::planted::{self, Bug};
use crate::shard::{NamespaceKind, ShardState};

/// The keys of more conditions than this are read in the background, even if they are in memory.
const MAX_INLINE_CONDITIONS: usize = 4_096;

/// The leader's state for validation.
#[derive(Default)]
pub(super) struct Validation {
    pub(super) proposals: Mutex<Proposals>,
    background: Mutex<Background>,
}

/// The groups that wait for a check in the background.
#[derive(Default)]
struct Background {
    waiting: Vec<PendingWrite>,
    is_running: bool,
}

/// The results of a background check for a group of writes.
pub(super) struct Findings {
    mark: Arc<Mark>,
    writes: Vec<WriteFindings>,
}

struct WriteFindings {
    /// The result of reading each condition's key.
    keys: Vec<KeyRead>,
    /// The read set, if there is one, and whether the database has left it unchanged.
    reads: Option<(ReadSet, bool)>,
}

/// A write as it enters the log.
pub(super) struct Validated {
    pub(super) write: Write,
    /// The leader's observation for each condition, or empty if it has made none.
    pub(super) observations: Vec<Observation>,
    /// If set, the client gets this outcome instead of the result of applying `write`.
    pub(super) outcome: Option<Outcome>,
}

impl Validated {
    fn unchecked(write: Write) -> Self {
        Self {
            write,
            observations: Vec::new(),
            outcome: None,
        }
    }

    /// An empty write that replaces a write whose read set has changed. It is reported as a failed condition whose
    /// index is one past the write's `conditions`.
    fn conflict(conditions: usize) -> Self {
        Self {
            outcome: Some(Outcome::ConditionFailed {
                index: conditions as u32,
                actual: None,
            }),
            ..Self::unchecked(Write::batch(&mut WriteBatch::new()))
        }
    }
}

/// A validated entry that is about to be proposed.
pub(super) struct Draft {
    pub(super) term: u64,
    /// The entry's number in [`Proposals`].
    pub(super) number: u64,
    /// The entry's timestamp, which decides what has expired, in Unix milliseconds.
    pub(super) time_ms: u64,
    /// The cluster time, from which its TTLs count.
    pub(super) now_ms: u64,
    pub(super) groups: Vec<PendingWrite>,
    /// The writes of all groups.
    pub(super) writes: Vec<Validated>,
}

/// Validates the writes of one entry, in order.
struct Validator<'a> {
    proposals: &'a mut Proposals,
    db: Db,
    state: Option<Arc<ShardState>>,
    time_ms: u64,
    may_observe: bool,
}

impl Validator<'_> {
    /// Validates a group and adds it to the entry. Returns `false`, and adds nothing, if the group must be checked in
    /// the background first.
    fn add_group(&mut self, group: &mut PendingWrite, entry: &mut Vec<Validated>) -> bool {
        let findings = group.findings.take();
        let findings = findings.filter(|findings| self.proposals.knows_since(&findings.mark));
        if let Some(Findings { mark, writes }) = findings {
            for (write, found) in group.writes().iter().zip(writes) {
                let validated = self.decide(write, &write.conditions(), &mark, found);
                self.add(validated, entry);
            }
            return true;
        }
        let may_wait = group.is_conditional();
        let mut read = Vec::new();
        for write in group.writes() {
            let found = self.try_read(write);
            if found.is_none() && (may_wait || write.has_read_set()) {
                return false;
            }
            read.push(found);
        }
        let mark = self.proposals.now();
        for (write, found) in group.writes().iter().zip(read) {
            let validated = match found {
                Some((conditions, keys)) => self.decide(
                    write,
                    &conditions,
                    &mark,
                    WriteFindings { keys, reads: None },
                ),
                None => Validated::unchecked(write.clone()),
            };
            self.add(validated, entry);
        }
        true
    }

    fn add(&mut self, validated: Validated, entry: &mut Vec<Validated>) {
        self.proposals.add(&validated.write, self.state.as_deref());
        entry.push(validated);
    }

    /// Reads the keys of a write's conditions without blocking, and returns both. Returns `None` if the write must be
    /// checked in the background.
    fn try_read(&self, write: &Write) -> Option<(Vec<Requirement>, Vec<KeyRead>)> {
        if write.has_read_set() {
            return None;
        }
        if !self.may_observe || !write.is_conditional() {
            return Some((Vec::new(), Vec::new()));
        }
        let conditions = write.conditions();
        if conditions.len() > MAX_INLINE_CONDITIONS {
            return None;
        }
        let reads = conditions
            .iter()
            .map(|required| condition_keys::try_read(&self.db, required));
        let keys = reads.collect::<Option<_>>()?;
        Some((conditions, keys))
    }

    /// Validates a write. `found` is what the database held when it was read after `mark`. Proposals since `mark` may
    /// have made that outdated.
    fn decide(
        &mut self,
        write: &Write,
        conditions: &[Requirement],
        mark: &Mark,
        found: WriteFindings,
    ) -> Validated {
        if let Some((reads, was_unchanged)) = &found.reads
            && !(*was_unchanged && self.stays_unchanged(reads, mark))
        {
            return Validated::conflict(conditions.len());
        }
        let mut validated = Validated::unchecked(write.without_read_set());
        if self.may_observe {
            for (required, key) in conditions.iter().zip(found.keys) {
                validated
                    .observations
                    .push(self.observe(required, key, mark));
            }
        }
        if validated
            .observations
            .iter()
            .all(|it| *it == Observation::Unknown)
        {
            validated.observations.clear();
        }
        validated
    }

    fn observe(&mut self, required: &Requirement, key: KeyRead, mark: &Mark) -> Observation {
        // Never observe the rows of the shard's state. Steps change those rows without listing them in their batch, so
        // `writes_key` would miss the change.
        let is_shard_row = self
            .state
            .as_ref()
            .is_some_and(|state| state.kind_of(required.namespace) == NamespaceKind::State);
        let is_outdated = self
            .proposals
            .writes_key(mark, required.namespace, &required.key)
            && !planted::is(Bug::MissedProposal);
        match key {
            _ if is_shard_row || is_outdated => Observation::Unknown,
            KeyRead::Found(found) if !self.has_passed(found.expires_at_ms) => {
                Observation::Found(Some(found.version))
            }
            KeyRead::Found(_) | KeyRead::Absent => Observation::Found(None),
            KeyRead::Failed => Observation::Unknown,
        }
    }

    fn has_passed(&self, expires_at_ms: Option<u64>) -> bool {
        expires_at_ms.is_some_and(|at_ms| at_ms <= self.time_ms) && !planted::is(Bug::IgnoredExpiry)
    }

    fn stays_unchanged(&self, reads: &ReadSet, mark: &Mark) -> bool {
        // A range that an intent locks counts as changed, because the intent's transaction may already have committed.
        let is_settled = |state: &Arc<ShardState>| {
            state.is_disabled
                || reads.ranges().all(|range| {
                    state
                        .check_read_span(range.namespace, &Span::of_read(&range))
                        .is_ok()
                })
        };
        !self.has_passed(reads.expires_at_ms())
            && !self.proposals.touches(mark, reads)
            && self.state.as_ref().is_none_or(is_settled)
    }
}

/// Checks the writes of several groups against the database. Blocks.
fn find(db: &Db, groups: &[Vec<Write>], reads_keys: bool) -> Vec<Vec<WriteFindings>> {
    let conditions_of = |write: &Write| {
        if reads_keys {
            write.conditions()
        } else {
            Vec::new()
        }
    };
    let conditions: Vec<Vec<Requirement>> = groups.iter().flatten().map(conditions_of).collect();
    condition_keys::prefetch(db, conditions.iter().flatten());
    let mut conditions = conditions.into_iter();
    let mut find_write = |write: &Write| {
        let conditions = conditions.next().unwrap_or_default();
        let keys = conditions
            .iter()
            .map(|required| condition_keys::read(db, required));
        // Treat a read error as a conflict. The transaction then runs again, and its own read reports the error.
        let check = |reads: ReadSet| {
            let is_unchanged = db.is_unchanged(&reads).unwrap_or(false);
            (reads, is_unchanged)
        };
        WriteFindings {
            keys: keys.collect(),
            reads: write.read_set().map(check),
        }
    };
    groups
        .iter()
        .map(|writes| writes.iter().map(&mut find_write).collect())
        .collect()
}

impl Inner {
    /// Builds the next entry from the groups that can be validated at once, and starts a background check for the
    /// others. Cluster time must have been established. Returns `None` if no group is left for the entry.
    pub(super) fn validate(self: &Arc<Self>, groups: Vec<PendingWrite>) -> Option<Draft> {
        let mut proposals = self.writes.validation.proposals.lock();
        let term = self.timestamps.term();
        let now_ms = self.time_ms();
        let mut draft = Draft {
            term,
            number: proposals.begin_entry(term),
            time_ms: proposals.entry_time_ms(self.entry_time_ms(now_ms)),
            now_ms,
            groups: Vec::with_capacity(groups.len()),
            writes: Vec::with_capacity(groups.len()),
        };
        let mut validator = Validator {
            proposals: &mut proposals,
            db: self.machine.db(),
            state: self.machine.fence().last_state(),
            time_ms: draft.time_ms,
            may_observe: self.may_observe(),
        };
        let mut deferred = Vec::new();
        for mut group in groups {
            if validator.add_group(&mut group, &mut draft.writes) {
                draft.groups.push(group);
            } else {
                deferred.push(group);
            }
        }
        if draft.groups.is_empty() {
            proposals.withdraw(draft.number);
        }
        drop(proposals);
        if !deferred.is_empty() {
            self.check_in_background(deferred);
        }
        (!draft.groups.is_empty()).then_some(draft)
    }

    fn may_observe(&self) -> bool {
        self.machine.format_version() >= formats::OBSERVED
    }

    fn check_in_background(self: &Arc<Self>, groups: Vec<PendingWrite>) {
        let mut background = self.writes.validation.background.lock();
        background.waiting.extend(groups);
        if !std::mem::replace(&mut background.is_running, true) {
            self.spawn(Arc::clone(self).run_background_checks());
        }
    }

    /// Checks all waiting groups together, so that their disk reads overlap, and queues them again.
    async fn run_background_checks(self: Arc<Self>) {
        loop {
            let mut groups = {
                let mut background = self.writes.validation.background.lock();
                background.is_running = !background.waiting.is_empty();
                std::mem::take(&mut background.waiting)
            };
            if groups.is_empty() {
                return;
            }
            let mark = self.writes.validation.proposals.lock().lasting_mark();
            let writes: Vec<Vec<Write>> =
                groups.iter().map(|group| group.writes().to_vec()).collect();
            let check =
                move |inner: &Self| Ok(find(&inner.machine.db(), &writes, inner.may_observe()));
            // The check fails only if the node is closing.
            let found = self.run_blocking(check).await.unwrap_or_default();
            for (group, writes) in groups.iter_mut().zip(found) {
                let mark = Arc::clone(&mark);
                group.findings = Some(Findings { mark, writes });
            }
            self.queue_again(groups);
        }
    }
}
