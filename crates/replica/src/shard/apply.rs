//! Applies the writes of a log entry: ordinary writes behind the fence, and steps.
//!
//! Everything here is deterministic. A step builds its batch and its next state, and the state is replaced only if the
//! engine writes the batch.

mod recovery;

use std::sync::Arc;

use bytes::Bytes;
use firn_common::SpanMap;
use firn_common::wire::Wire;
use firn_engine::batch::{BatchReader, Operation, Requirement};
use firn_engine::key::NamespaceId;
use firn_engine::state_machine::apply::{Change, EntryWriter};
use firn_engine::{DEFAULT_NAMESPACE, Result, SeqNo, WriteBatch};

use crate::index_marks::{Coverage, ENTRIES};
use crate::observation::{self, Observation};
use crate::outcome::Outcome;
use crate::planted::{self, Bug};
use crate::shard::intent::{Intent, TxnInfo};
use crate::shard::operations::{append, delete_span, deleted_span};
use crate::shard::rows::{self, SelfRow, StepRow};
use crate::shard::state::{Blocker, NamespaceKind, ShardState};
use crate::shard::step::Step;
use crate::shard::types::{
    CATALOG_SHARD, CatalogVersion, Causes, Identity, Piece, PieceState, Record, TxnId,
};

/// Maximum rows of index marks per batch. This many fit in a batch whatever their size.
const MARKS_PER_BATCH: usize = 4_096;

/// A parsed write that holds a step, with the step's causes, conditions and batch.
pub(crate) struct StepWrite<'a> {
    /// The step's tag.
    pub(crate) kind: u8,
    pub(crate) step: Step,
    pub(crate) causes: Causes,
    pub(crate) conditions: Vec<Requirement>,
    pub(crate) batch: BatchReader<'a>,
}

/// The batch of a step, and the state after it.
struct Draft {
    batch: WriteBatch,
    /// The namespace of the shard's rows.
    rows: NamespaceId,
    next: ShardState,
    /// The number of leading operations that only update the shard's state. The outcome reports the versions of the
    /// operations after them.
    prefix: Option<usize>,
    /// Set if the batch would exceed a limit of the engine.
    is_too_large: bool,
}

impl Draft {
    fn put(&mut self, key: &str, value: &impl Wire) {
        let put = self
            .batch
            .put(self.rows, key.as_bytes(), &rows::encode(value));
        self.is_too_large |= put.is_err();
    }

    fn delete(&mut self, key: &str) {
        self.is_too_large |= self.batch.delete(self.rows, key.as_bytes()).is_err();
    }

    /// Appends the write's own operations, whose versions the outcome reports. Nothing may be added to the batch after
    /// them.
    fn append<'a>(&mut self, operations: impl Iterator<Item = Operation<'a>>) {
        self.prefix = Some(self.batch.len());
        for operation in operations {
            self.is_too_large |= append(&mut self.batch, operation, None).is_err();
        }
    }

    fn put_self(&mut self) {
        let row = SelfRow {
            identity: self.next.identity,
            is_retired: self.next.is_retired,
        };
        self.put(rows::SELF, &row);
    }

    fn set_catalog(&mut self, version: CatalogVersion) {
        self.put(rows::CATALOG, &version);
        self.next.catalog = Arc::new(version);
    }

    fn raise_catalog_version(&mut self) {
        self.set_catalog(CatalogVersion {
            number: self.next.catalog.number + 1,
            ..CatalogVersion::default()
        });
    }

    fn change_ranges(&mut self, namespace: NamespaceId, change: impl FnOnce(&mut SpanMap<u64>)) {
        let mut ranges = self.next.stored_ranges(namespace).clone();
        change(&mut ranges);
        ranges.join_adjacent(|a, b| Some(a.max(b)));
        self.put(&rows::ranges(namespace), &ranges);
        Arc::make_mut(&mut self.next.ranges).insert(namespace, ranges);
    }

    fn set_outgoing(&mut self, piece: Option<PieceState>) {
        self.set_piece(rows::OUTGOING, piece.as_ref());
        self.next.outgoing = piece;
    }

    fn set_incoming(&mut self, piece: Option<PieceState>) {
        self.set_piece(rows::INCOMING, piece.as_ref());
        self.next.incoming = piece;
    }

    fn set_piece(&mut self, key: &str, piece: Option<&PieceState>) {
        match piece {
            Some(piece) => self.put(key, piece),
            None => self.delete(key),
        }
    }

    fn delete_keys(&mut self, piece: &Piece) {
        self.is_too_large |= delete_span(&mut self.batch, piece.namespace, &piece.span).is_err();
    }

    fn add_record(&mut self, record: Record) {
        self.put(&rows::record(record.id), &record);
        self.next.records.insert(record.id, Arc::new(record));
    }

    fn forget(&mut self, ids: &[TxnId], may_forget: impl Fn(&Record) -> bool) {
        for id in ids {
            if self.next.records.get(id).is_some_and(|r| may_forget(r)) {
                self.next.records.remove(id);
                self.delete(&rows::record(*id));
            }
        }
    }
}

impl From<Blocker> for Outcome {
    fn from(blocker: Blocker) -> Self {
        match blocker {
            Blocker::WrongShard => Self::WrongShard,
            Blocker::Intent(_) | Blocker::Frozen(_) => Self::Locked,
        }
    }
}

/// Applies the writes of one entry.
pub(crate) struct ShardApplier<'e, 'a> {
    pub(crate) entry: &'e mut EntryWriter<'a>,
    /// The state after the writes so far. `None` while the cluster is not a shard.
    pub(crate) state: Option<Arc<ShardState>>,
    /// The observations of the write that is being applied.
    pub(crate) observations: &'e [Observation],
    /// Which writes get index marks, including changes by the earlier writes of this entry.
    pub(crate) coverage: &'e mut Coverage,
}

impl ShardApplier<'_, '_> {
    /// Applies an ordinary write.
    #[inline]
    pub(crate) fn change(&mut self, change: &Change<'_>) -> Result<Outcome> {
        match &self.state {
            Some(state) if !state.is_disabled => self.fenced_change(&Arc::clone(state), change),
            _ => self.apply(change),
        }
    }

    /// Applies a change and writes its index marks. The change must have the conditions of the current write or none,
    /// because `observations` refers to those.
    #[inline]
    fn apply(&mut self, change: &Change<'_>) -> Result<Outcome> {
        if let Change::Write {
            requirements,
            batch,
        } = change
            && let Some(entries) = self.entry.namespace_id(ENTRIES)
        {
            self.write_marks(entries, requirements, batch)?;
            let outcome = observation::apply(self.entry, change, self.observations)?.into();
            if matches!(outcome, Outcome::Written { .. })
                && let Some(coverage) = Coverage::stored_by(batch, entries)
            {
                *self.coverage = coverage;
            }
            return Ok(outcome);
        }
        Ok(observation::apply(self.entry, change, self.observations)?.into())
    }

    /// Writes the index marks of a batch. They do no harm if the batch is then refused.
    fn write_marks(
        &mut self,
        entries: NamespaceId,
        conditions: &[Requirement],
        batch: &BatchReader<'_>,
    ) -> Result<()> {
        let needs_legacy = self
            .coverage
            .needs_legacy_marks(conditions, &|name| self.entry.namespace_id(name));
        let marks = self.coverage.marks_of(batch, needs_legacy);
        if marks.len() == 0 {
            return Ok(());
        }
        for rows in marks
            .into_rows(self.entry.last_seqno(), 0)
            .chunks(MARKS_PER_BATCH)
        {
            let mut marking = WriteBatch::new();
            for (key, value) in rows {
                marking.put(entries, key, value)?;
            }
            if let Ok(batch) = BatchReader::new(marking.seal(SeqNo::ZERO)) {
                self.entry.apply(&Change::Write {
                    requirements: &[],
                    batch,
                })?;
            }
        }
        Ok(())
    }

    fn fenced_change(&mut self, state: &ShardState, change: &Change<'_>) -> Result<Outcome> {
        let changes_catalog = match *change {
            Change::Write {
                requirements,
                ref batch,
            } => {
                if let Some(refusal) = self.pass_fence(state, requirements, batch)? {
                    return Ok(refusal);
                }
                let mut operations = batch.clone().operations().flatten();
                operations.any(|op| state.kind_of(op.namespace) == NamespaceKind::Catalog)
                    && observation::check(self.entry, requirements, self.observations)?.is_none()
            }
            Change::CreateNamespace(name) | Change::DropNamespace(name) => {
                let is_drop = matches!(change, Change::DropNamespace(_));
                let has_effect = self.entry.namespace_id(name).is_some() == is_drop;
                match NamespaceKind::of(name) {
                    NamespaceKind::State | NamespaceKind::Catalog if is_drop => {
                        return Ok(Outcome::Refused);
                    }
                    NamespaceKind::User if !state.is_catalog_shard() => {
                        return Ok(Outcome::WrongShard);
                    }
                    kind => kind == NamespaceKind::User && has_effect,
                }
            }
        };
        // Raise the catalog's version in a batch before the change. A backup that ends between the two batches then
        // cannot hold the change under the old version.
        if changes_catalog && let Some(mut draft) = self.draft(0, &Causes::new()) {
            draft.raise_catalog_version();
            self.write(draft, &[])?;
        }
        self.unfenced_change(change)
    }

    /// Applies a change, and updates the state if it creates or drops a namespace.
    fn unfenced_change(&mut self, change: &Change<'_>) -> Result<Outcome> {
        let dropped = match change {
            Change::DropNamespace(name) => self.entry.namespace_id(name),
            Change::Write { .. } | Change::CreateNamespace(_) => None,
        };
        let outcome = self.apply(change)?;
        match (&outcome, change, &mut self.state) {
            (Outcome::Created(id), Change::CreateNamespace(name), Some(state)) => {
                Arc::make_mut(state).add_namespace(*id, name);
            }
            (Outcome::Dropped, ..) => {
                if let Some(mut draft) = self.draft(0, &Causes::new()) {
                    for key in draft.next.forget_namespaces(|id| Some(id) == dropped) {
                        draft.delete(&key);
                    }
                    self.write(draft, &[])?;
                }
            }
            _ => {}
        }
        Ok(outcome)
    }

    /// Checks that the shard owns the keys of a write and that none is locked. Returns `None` if so, and otherwise the
    /// outcome that refuses the write.
    fn pass_fence(
        &mut self,
        state: &ShardState,
        conditions: &[Requirement],
        batch: &BatchReader<'_>,
    ) -> Result<Option<Outcome>> {
        if planted::is(Bug::FenceAfterConditions)
            && let Some(failed) = self.entry.check(conditions)?
        {
            return Ok(Some(failed.into()));
        }
        let checked = state.check_write(conditions, batch.clone().operations().flatten());
        Ok(checked.err().map(Into::into))
    }

    /// Begins a step's batch. Returns `None` if the cluster is not a shard.
    fn draft(&self, kind: u8, causes: &Causes) -> Option<Draft> {
        self.draft_from(ShardState::clone(self.state.as_ref()?), kind, causes)
    }

    fn draft_from(&self, next: ShardState, kind: u8, causes: &Causes) -> Option<Draft> {
        let mut draft = Draft {
            batch: WriteBatch::new(),
            rows: self.entry.namespace_id(rows::NAMESPACE)?,
            next,
            prefix: None,
            is_too_large: false,
        };
        let (kind, causes) = (u16::from(kind), causes.clone());
        draft.put(rows::STEP, &StepRow { kind, causes });
        Some(draft)
    }

    /// Writes a step's batch and adopts its state, if the conditions hold.
    fn write(&mut self, mut draft: Draft, conditions: &[Requirement]) -> Result<Outcome> {
        let prefix = draft.prefix.unwrap_or(draft.batch.len()) as u64;
        let batch = BatchReader::new(draft.batch.seal(SeqNo::ZERO)).ok();
        let Some(batch) = batch.filter(|_| !draft.is_too_large) else {
            return Ok(Outcome::Refused);
        };
        let change = Change::Write {
            requirements: conditions,
            batch,
        };
        Ok(match self.apply(&change)? {
            Outcome::Written { first, last } => {
                self.state = Some(Arc::new(draft.next));
                let first = SeqNo(first.0 + prefix).min(last);
                Outcome::Written { first, last }
            }
            other => other,
        })
    }

    /// Applies a step.
    pub(crate) fn step(&mut self, write: &StepWrite<'_>) -> Result<Outcome> {
        let Some(mut draft) = self.draft(write.kind, &write.causes) else {
            return match write.step {
                Step::Enable { store } => {
                    let shard = CATALOG_SHARD;
                    self.become_shard(Identity { store, shard }, write)
                }
                Step::Join {
                    identity,
                    at_version,
                } if identity.shard != CATALOG_SHARD && at_version == self.entry.last_seqno() => {
                    self.become_shard(identity, write)
                }
                _ => Ok(Outcome::Refused),
            };
        };
        match &write.step {
            _ if draft.next.is_disabled => self.step_while_disabled(draft, write),
            // Refuse these steps while the shard is suspended: it may have lost the earlier steps that they depend on.
            Step::Finish {
                is_committed: false,
                ..
            }
            | Step::Release { .. }
            | Step::Open { .. }
            | Step::Copy { .. }
            | Step::Accept { .. }
            | Step::Discard { .. }
                if draft.next.suspended.is_some() =>
            {
                Ok(Outcome::Locked)
            }
            Step::Disable { catalog_version } => self.disable(draft, *catalog_version),
            Step::Suspend
            | Step::Resume { .. }
            | Step::Evict
            | Step::Own { .. }
            | Step::Disown { .. }
            | Step::Purge { .. }
            | Step::Abandon { .. }
            | Step::Rebase { .. } => self.repair(draft, &write.step),
            Step::Retire if draft.next.is_unused() => {
                draft.next.is_retired = true;
                draft.put_self();
                self.write(draft, &[])
            }
            Step::Enable { .. } | Step::Join { .. } | Step::Retire => Ok(Outcome::Refused),
            Step::WriteCatalog => {
                if draft.next.is_catalog_shard() {
                    draft.raise_catalog_version();
                }
                self.write_catalog(draft, write)
            }
            Step::CopyCatalog { base, version } => self.copy_catalog(draft, *base, version, write),
            Step::Prepare { txn } => self.prepare(draft, *txn, write),
            Step::Commit { .. } | Step::Abort { .. } => self.decide(draft, write),
            Step::Finish { id, is_committed } => self.finish(draft, *id, *is_committed),
            Step::Forget { finished, expired } => {
                let now_ms = self.entry.time_ms();
                draft.forget(finished, |record| record.is_committed);
                draft.forget(expired, |record| now_ms > record.deadline_ms);
                self.write(draft, &[])
            }
            Step::Freeze { .. } | Step::Thaw { .. } | Step::Release { .. } | Step::Close { .. } => {
                self.send_piece(draft, &write.step)
            }
            Step::Open { .. } | Step::Copy { .. } | Step::Accept { .. } | Step::Discard { .. } => {
                self.receive_piece(draft, write)
            }
        }
    }

    fn become_shard(&mut self, identity: Identity, write: &StepWrite<'_>) -> Result<Outcome> {
        let create = Change::CreateNamespace(rows::NAMESPACE);
        self.entry.apply(&create)?;
        let all = self.entry.namespaces();
        let state = ShardState::new(identity, all.iter().map(|(id, name)| (*id, &**name)));
        let Some(mut draft) = self.draft_from(state, write.kind, &write.causes) else {
            return Ok(Outcome::Refused);
        };
        draft.put_self();
        if draft.next.is_catalog_shard() {
            draft.raise_catalog_version();
        }
        self.write_catalog(draft, write)
    }

    /// Writes a step whose batch may change only the catalog.
    fn write_catalog(&mut self, mut draft: Draft, write: &StepWrite<'_>) -> Result<Outcome> {
        let operations = write.batch.clone().operations().flatten();
        let mut kinds = operations
            .clone()
            .map(|op| draft.next.kind_of(op.namespace));
        if kinds.any(|kind| kind != NamespaceKind::Catalog) {
            return Ok(Outcome::Refused);
        }
        draft.append(operations);
        self.write(draft, &write.conditions)
    }

    fn copy_catalog(
        &mut self,
        draft: Draft,
        base: u64,
        version: &CatalogVersion,
        write: &StepWrite<'_>,
    ) -> Result<Outcome> {
        let old = Arc::clone(&draft.next.catalog);
        if draft.next.is_catalog_shard() || old.number != base {
            return Ok(Outcome::Refused);
        }
        // First write a batch with only the step's causes, so that no backup can hold the following changes without
        // them.
        self.write(draft, &[])?;
        for (_, name) in self.entry.namespaces() {
            let wanted = version.namespaces.get(&*name);
            let is_outdated = wanted.is_none() || wanted != old.namespaces.get(&*name);
            let is_droppable =
                NamespaceKind::of(&name) == NamespaceKind::User && *name != *DEFAULT_NAMESPACE;
            if is_outdated && is_droppable {
                self.unfenced_change(&Change::DropNamespace(&name))?;
            }
        }
        for name in version.namespaces.keys() {
            self.unfenced_change(&Change::CreateNamespace(name))?;
        }
        let Some(mut draft) = self.draft(write.kind, &write.causes) else {
            return Ok(Outcome::Refused);
        };
        draft.set_catalog(version.clone());
        self.write_catalog(draft, write)
    }

    fn prepare(
        &mut self,
        mut draft: Draft,
        txn: TxnInfo,
        write: &StepWrite<'_>,
    ) -> Result<Outcome> {
        if let Some(refusal) = self.pass_fence(&draft.next, &write.conditions, &write.batch)? {
            return Ok(refusal);
        }
        for operation in write.batch.clone().operations().flatten() {
            if !self.entry.has_namespace(operation.namespace) {
                return Ok(Outcome::NamespaceNotFound);
            }
            if draft.next.kind_of(operation.namespace) == NamespaceKind::Catalog {
                return Ok(Outcome::Refused);
            }
        }
        let conditions = write.conditions.iter();
        let checked = conditions
            .filter(|_| !planted::is(Bug::ConditionNotLocked))
            .map(|condition| (condition.namespace, Bytes::copy_from_slice(&condition.key)));
        let at = (self.entry.time_ms(), SeqNo(self.entry.last_seqno().0 + 1));
        let batch = write.batch.encode_at(SeqNo::ZERO).into();
        let Some(intent) = Intent::new(txn, at, checked.collect(), batch) else {
            return Ok(Outcome::Refused);
        };
        draft.put(&rows::intent(txn.id), &intent);
        draft.next.intents.insert(txn.id, Arc::new(intent));
        self.write(draft, &write.conditions)
    }

    /// Applies [`Step::Commit`] or [`Step::Abort`].
    fn decide(&mut self, mut draft: Draft, write: &StepWrite<'_>) -> Result<Outcome> {
        let (Step::Commit {
            id, deadline_ms, ..
        }
        | Step::Abort { id, deadline_ms }) = write.step
        else {
            return Ok(Outcome::Refused);
        };
        let is_commit = matches!(write.step, Step::Commit { .. });
        let is_late = self.entry.time_ms() > deadline_ms
            && !(is_commit && planted::is(Bug::CommitAfterDeadline));
        match draft.next.records.get(&id) {
            Some(record) if record.is_committed => return Ok(Outcome::Committed),
            Some(_) => return Ok(Outcome::Aborted),
            // On a suspended shard, a missing record proves nothing: it may have been among the lost entries.
            None if draft.next.suspended.is_some() => return Ok(Outcome::Locked),
            None if is_late || draft.next.is_retired => return Ok(Outcome::Expired),
            None => {}
        }
        let mut record = Record {
            id,
            is_committed: is_commit,
            deadline_ms,
            participants: Vec::new(),
        };
        let Step::Commit {
            participants,
            finished,
            ..
        } = &write.step
        else {
            if !planted::is(Bug::AbortWithoutRecord) {
                draft.add_record(record);
                self.write(draft, &[])?;
            }
            return Ok(Outcome::Aborted);
        };
        if let Some(refusal) = self.pass_fence(&draft.next, &write.conditions, &write.batch)? {
            return Ok(refusal);
        }
        record.participants.clone_from(participants);
        draft.add_record(record);
        draft.forget(finished, |record| record.is_committed);
        let operations = write.batch.clone().operations().flatten();
        if (operations.clone()).any(|op| draft.next.kind_of(op.namespace) == NamespaceKind::Catalog)
        {
            draft.raise_catalog_version();
        }
        draft.append(operations);
        self.write(draft, &write.conditions)
    }

    fn finish(&mut self, mut draft: Draft, id: TxnId, is_committed: bool) -> Result<Outcome> {
        let Some(intent) = draft.next.intents.remove(&id) else {
            return Ok(Outcome::Refused);
        };
        draft.delete(&rows::intent(id));
        let mut is_complete = true;
        if is_committed {
            draft.append(intent.operations().filter(|operation| {
                let exists = self.entry.has_namespace(operation.namespace);
                is_complete &= exists;
                exists
            }));
        }
        Ok(match self.write(draft, &[])? {
            Outcome::Written { .. } if !is_complete => Outcome::NamespaceNotFound,
            outcome => outcome,
        })
    }

    /// Applies a step of the source of a move.
    fn send_piece(&mut self, mut draft: Draft, step: &Step) -> Result<Outcome> {
        let outgoing = draft.next.outgoing.clone();
        let status = outgoing.as_ref().map(|out| (out.piece.id, out.is_released));
        match (step, outgoing) {
            (Step::Freeze { piece, closes }, _)
                if status.is_none() || status == closes.map(|id| (id, true)) =>
            {
                if !self.entry.has_namespace(piece.namespace) {
                    return Ok(Outcome::NamespaceNotFound);
                }
                let is_owned = draft.next.kind_of(piece.namespace) == NamespaceKind::User
                    && draft.next.ranges(piece.namespace).covers(&piece.span);
                if !is_owned || piece.span.is_empty() {
                    return Ok(Outcome::WrongShard);
                }
                draft.set_outgoing(Some(self.piece_state(piece)));
            }
            (Step::Thaw { id }, _) if status == Some((*id, false)) => draft.set_outgoing(None),
            (Step::Thaw { id }, Some(PieceState { piece, .. }))
                if piece.id == *id && planted::is(Bug::ThawAfterRelease) =>
            {
                draft.change_ranges(piece.namespace, |ranges| ranges.insert(piece.span, 0));
                draft.set_outgoing(None);
            }
            (Step::Release { id }, Some(mut out)) if status == Some((*id, false)) => {
                let Piece {
                    namespace, span, ..
                } = &out.piece;
                if draft.next.intents_in(*namespace, span).next().is_some() {
                    return Ok(Outcome::Locked);
                }
                draft.change_ranges(*namespace, |ranges| ranges.remove(span));
                draft.delete_keys(&out.piece);
                out.is_released = true;
                draft.set_outgoing(Some(out));
            }
            (Step::Close { id }, _) if status == Some((*id, true)) => draft.set_outgoing(None),
            _ => return Ok(Outcome::Refused),
        }
        self.write(draft, &[])
    }

    /// Applies a step of the target of a move.
    fn receive_piece(&mut self, mut draft: Draft, write: &StepWrite<'_>) -> Result<Outcome> {
        let incoming = draft.next.incoming.clone().map(|state| state.piece);
        let operations = write.batch.clone().operations().flatten();
        match (&write.step, incoming) {
            (
                Step::Open {
                    piece,
                    least_version,
                },
                None,
            ) => {
                let next = &draft.next;
                if !self.entry.has_namespace(piece.namespace) {
                    return Ok(Outcome::NamespaceNotFound);
                }
                let is_acceptable = !next.is_retired
                    && !piece.span.is_empty()
                    && next.kind_of(piece.namespace) == NamespaceKind::User
                    && (next.ranges(piece.namespace).within(&piece.span).count() == 0
                        || planted::is(Bug::LateCopy))
                    && operations.clone().all(|op| belongs_to(piece, next, &op));
                if !is_acceptable {
                    return Ok(Outcome::Refused);
                }
                if !planted::is(Bug::VersionNotRaised) {
                    self.entry.skip_versions_to(*least_version);
                }
                draft.set_incoming(Some(self.piece_state(piece)));
                draft.append(operations);
            }
            (Step::Copy { id }, Some(piece)) if piece.id == *id => {
                let mut checked = operations.clone();
                if !checked.all(|operation| belongs_to(&piece, &draft.next, &operation)) {
                    return Ok(Outcome::Refused);
                }
                draft.append(operations);
            }
            (Step::Copy { .. }, _) if planted::is(Bug::LateCopy) => draft.append(operations),
            (Step::Accept { id }, Some(piece)) if piece.id == *id => {
                draft.put(rows::ACCEPTED, &piece);
                let (span, epoch) = (piece.span, piece.epoch);
                draft.change_ranges(piece.namespace, |ranges| ranges.insert(span, epoch));
                draft.set_incoming(None);
            }
            (Step::Discard { id }, Some(piece)) if piece.id == *id => {
                // Delete only keys that the shard does not own. A repair may have given it a part of the piece
                // meanwhile.
                draft.delete_unowned(piece.namespace, SpanMap::of(piece.span, ()));
                draft.set_incoming(None);
            }
            _ => return Ok(Outcome::Refused),
        }
        let outcome = self.write(draft, &[])?;
        if let (Step::Open { .. } | Step::Copy { .. }, Outcome::Written { .. }) =
            (&write.step, &outcome)
        {
            self.entry.mark_as_copy();
        }
        Ok(outcome)
    }

    fn piece_state(&self, piece: &Piece) -> PieceState {
        PieceState {
            piece: piece.clone(),
            since_ms: self.entry.time_ms(),
            is_released: false,
        }
    }
}

/// Whether `operation` is allowed in a batch that copies `piece`: it writes a key of the piece, a subkey or a stored
/// result.
fn belongs_to(piece: &Piece, state: &ShardState, operation: &Operation<'_>) -> bool {
    match state.kind_of(operation.namespace) {
        NamespaceKind::Local | NamespaceKind::Results => true,
        _ => {
            operation.namespace == piece.namespace
                && piece.span.contains(operation.key)
                && deleted_span(operation).is_none()
        }
    }
}
