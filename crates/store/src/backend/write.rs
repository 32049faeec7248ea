//! Writing a batch, in two steps: `Backend::begin_write` takes CPU time and may read from disk, and
//! `Backend::finish_write` waits for the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_common::Span;
use firn_engine::{Commit, Db, Durability, SeqNo, WriteOptions};
use firn_io::nowait::{self, NoWait};
use firn_replica::command::MAX_REQUIREMENTS;
use firn_replica::index_marks::Coverage;
use firn_replica::shard::Blocker;
use firn_replica::{DiskHealth, Write, full_disk};
use parking_lot::{RwLock, RwLockReadGuard};

use super::batch::Batch;
use super::cold::{Depth, ReadPlan};
use super::ticket::{Ticket, WriteOutcome};
use super::{Backend, Node, commit_of, read_error};
use crate::dedup::RequestId;
use crate::error::{Error, Result};
use crate::limits;

/// Batches up to this many bytes are encoded on the event loop.
pub const INLINE_WRITE_BYTES: usize = 128 << 10;
/// The retry delay, in milliseconds, for a write that meets a change of the keys that search indexes cover.
const COVERAGE_RETRY_MS: u64 = 1;

/// How a batch is written.
#[derive(Clone, Copy, Debug)]
pub struct WriteMode {
    /// The durability to reach before the acknowledgement.
    pub durability: Durability,
    /// The batch is an attempt of a transaction. Its caller retries on a conflict, and the next transaction must see
    /// the result. Without writes, its conditions are checked against the local state.
    pub is_optimistic: bool,
    /// Whether `Backend::begin_write` must run on the blocking pool.
    pub may_block: bool,
    /// A version from `Backend::version` at which all conditions of an optimistic batch are known to hold, and cannot
    /// be invalidated by expiry. It can let the engine skip checking them.
    pub holds_at: Option<SeqNo>,
    /// If this node is not the leader, the write fails as [`Code::NoLeader`] and is not forwarded.
    pub is_leader_only: bool,
    /// Set for a write that another shard has sent. If the response is lost, the sender asks for the outcome by this
    /// ID.
    pub id: Option<RequestId>,
}

impl WriteMode {
    /// The mode of a batch that is not part of a transaction.
    pub fn plain(durability: Durability, may_block: bool) -> Self {
        Self {
            durability,
            is_optimistic: false,
            may_block,
            holds_at: None,
            is_leader_only: false,
            id: None,
        }
    }
}

/// A write after `begin_write` and before `finish_write`.
pub(crate) enum PendingCommit {
    Done(Receipt),
    Proposal(Arc<dyn Node>, Write),
}

/// A batch whose conditions held.
#[derive(Clone, Debug)]
pub struct Receipt {
    /// The versions of its writes.
    pub commit: Commit,
    /// Its Raft log index.
    pub index: Option<u64>,
    /// If set, the batch may not be durable yet. Wait for this ticket before revealing any result to a client.
    pub ack: Option<firn_engine::Ticket>,
}

impl Backend {
    /// Rejects a `sync` batch while the disk of a standalone server is stalled. A batch with only conditions is
    /// rejected too, because its outcome may depend on a write that is not durable yet.
    #[inline]
    fn check_disk(&self, batch: &Batch, durability: Durability) -> Result<()> {
        let disk = DiskHealth::waiting_for(self.stalled_for());
        if !disk.is_stalled() || durability != Durability::Sync {
            return Ok(());
        }
        if batch.is_empty() && batch.conditions().is_empty() {
            return Ok(());
        }
        let problem = disk.problem().unwrap_or_default();
        let detail = format!("the server's disk {problem}; nothing was written");
        // The error has no `retry_after_ms`, so the backpressure queue does not retry the write.
        Err(Error::new(Code::Overloaded, detail))
    }

    /// Submits a batch without waiting for its outcome.
    pub fn submit(&self, batch: &mut Batch, durability: Durability) -> Result<Ticket> {
        self.check_disk(batch, durability)?;
        let node = match self {
            Self::Local {
                db,
                last_sync,
                marking,
                ..
            } => {
                return submit_marked(
                    db,
                    last_sync,
                    marking,
                    batch,
                    WriteMode::plain(durability, true),
                )
                .map(Ticket::Local);
            }
            Self::Node(node) => Arc::clone(node),
        };
        let write = encode(batch)?;
        Ok(Ticket::spawn(async move {
            let written = node.propose(write).await?;
            Ok(WriteOutcome {
                index: written.id.index,
                commit: commit_of(written.outcome),
            })
        }))
    }

    /// The latest version, which can let the engine skip the condition checks of an optimistic batch. `None` on a
    /// cluster node.
    #[inline]
    pub(crate) fn version(&self) -> Option<SeqNo> {
        match self {
            Self::Local { db, .. } => Some(db.last_seqno()),
            Self::Node(_) => None,
        }
    }

    /// Writes a batch to a standalone server without waiting. Returns `None`, with nothing written, on a cluster node
    /// or if the write could block.
    #[inline]
    pub fn write_now(&self, batch: &mut Batch, mode: WriteMode) -> Option<Result<Receipt>> {
        match self {
            Self::Local {
                db,
                last_sync,
                marking,
                ..
            } if !mode.may_block => try_write(|| {
                self.check_disk(batch, mode.durability)?;
                append(db, last_sync, marking, batch, mode)
            }),
            _ => None,
        }
    }

    /// Appends a batch to the local WAL, or encodes it for the cluster. Never waits for backpressure: it fails as
    /// overloaded, with a delay after which to retry.
    pub(crate) fn begin_write(&self, batch: &mut Batch, mode: WriteMode) -> Result<PendingCommit> {
        self.check_disk(batch, mode.durability)?;
        let receipt = match self {
            Self::Local {
                db,
                last_sync,
                marking,
                ..
            } => append(db, last_sync, marking, batch, mode)?,
            Self::Node(node) if mode.is_optimistic && batch.is_empty() => Receipt {
                commit: validate(&**node, batch)?,
                index: None,
                ack: None,
            },
            Self::Node(node) => {
                return Ok(PendingCommit::Proposal(Arc::clone(node), encode(batch)?));
            }
        };
        Ok(PendingCommit::Done(receipt))
    }

    /// Like [`Backend::begin_write`]. `None` if a condition needs the disk; nothing was written then.
    pub(crate) fn try_begin_write(
        &self,
        batch: &mut Batch,
        mode: WriteMode,
    ) -> Option<Result<PendingCommit>> {
        try_write(|| self.begin_write(batch, mode))
    }

    /// Like [`Backend::begin_write`], with overlapping disk reads for the conditions. Blocks.
    pub(crate) fn begin_write_blocking(
        &self,
        batch: &mut Batch,
        mode: WriteMode,
    ) -> Result<PendingCommit> {
        if batch.conditions().len() > 1 {
            if let Some(pending) = self.try_begin_write(batch, mode) {
                return pending;
            }
            let namespaces = self.db().namespaces();
            let mut plan = ReadPlan::default();
            for required in batch.conditions() {
                if let Some(namespace) = namespaces.iter().find(|ns| ns.id() == required.namespace)
                {
                    plan.add(namespace, Depth::Metadata, required.key.clone());
                }
            }
            plan.load(self);
        }
        self.begin_write(batch, mode)
    }

    /// Waits for the outcome of a write. A proposal that is still queued is abandoned if this future is dropped.
    pub(crate) async fn finish_write(pending: PendingCommit, mode: WriteMode) -> Result<Receipt> {
        let (node, write) = match pending {
            PendingCommit::Done(receipt) => return Ok(receipt),
            PendingCommit::Proposal(node, write) => (node, write.with_id(mode.id)),
        };
        let written = if mode.is_leader_only {
            node.propose_as_leader(write).await?
        } else {
            node.propose(write).await?
        };
        let index = written.id.index;
        let commit = commit_of(written.outcome);
        // Catch up, so that the next attempt sees this write, the conflicting one, the dropped namespace, or the state
        // of the shard that refused it.
        let is_outdated = commit
            .as_ref()
            .is_err_and(|error| error.code == Code::NamespaceNotFound || error.is_fenced());
        if (mode.is_optimistic || is_outdated) && !node.is_applied(index) {
            let applied = node.wait_applied(index).await;
            // Ignore a failed wait if the write committed: an error would make the client repeat its request.
            if commit.is_err() {
                applied?;
            }
        }
        Ok(Receipt {
            commit: commit?,
            index: Some(index),
            ack: None,
        })
    }

    /// Like [`Backend::submit`], for a batch whose first operation stores `coverage`, the keys that search indexes
    /// cover. Later writes use the new coverage. Blocks.
    pub fn submit_coverage(&self, batch: &mut Batch, coverage: Coverage) -> Result<Ticket> {
        let Self::Local { db, marking, .. } = self else {
            return self.submit(batch, Durability::Buffered);
        };
        let mut current = marking.write();
        let ticket = db.submit_optimistic(&mut batch.0, &options(Durability::Buffered), None)?;
        *current = coverage;
        Ok(Ticket::Local(ticket))
    }

    /// Blocks until all writes on this server are synced to its disk.
    pub fn sync(&self) -> Result<()> {
        match self {
            Self::Local { db, .. } => Ok(db.sync()?),
            Self::Node(node) => Ok(node.sync_log()?),
        }
    }
}

/// Runs `write` without waiting for the disk. Returns `None` if it has failed for that reason.
#[inline]
fn try_write<T>(write: impl FnOnce() -> Result<T>) -> Option<Result<T>> {
    let guard = NoWait::enter();
    match write() {
        Err(error) if guard.was_refused() && error.code == Code::Internal => None,
        outcome => Some(outcome),
    }
}

/// Submits a batch, together with the marks that tell search indexes which keys have changed. The marks are not left in
/// `batch` or counted in the ticket. In a cluster, the state machine adds them instead.
#[inline(always)]
fn submit_marked(
    db: &Db,
    last_sync: &AtomicU64,
    marking: &RwLock<Coverage>,
    batch: &mut Batch,
    mode: WriteMode,
) -> Result<firn_engine::Ticket> {
    let is_synced = mode.durability == Durability::Sync && !batch.is_empty();
    let coverage = match marking.try_read() {
        Some(coverage) => coverage,
        None => wait_for_coverage(marking)?,
    };
    let ticket = match submit_covered(db, &coverage, batch, &mode) {
        Ok(ticket) => ticket,
        Err(error) => retry_in_reserve(db, &coverage, batch, &mode, error)?,
    };
    drop(coverage);
    if is_synced {
        last_sync.fetch_max(ticket.commit().last.0, Ordering::Release);
    }
    Ok(ticket)
}

/// Waits for a change of the coverage to end. An event loop is refused instead, because the change waits for all writes
/// in progress, and one of them may be waiting for the disk.
#[cold]
fn wait_for_coverage(marking: &RwLock<Coverage>) -> Result<RwLockReadGuard<'_, Coverage>> {
    if nowait::is_active() {
        let detail = "the search indexes are being changed";
        return Err(Error::overloaded(detail, COVERAGE_RETRY_MS));
    }
    Ok(marking.read())
}

#[inline(always)]
fn submit_covered(
    db: &Db,
    coverage: &Coverage,
    batch: &mut Batch,
    mode: &WriteMode,
) -> firn_engine::Result<firn_engine::Ticket> {
    if coverage.ignores(db, &batch.0, mode.is_optimistic) {
        submit_as_it_is(db, batch, mode)
    } else {
        submit_with_marks(db, coverage, batch, mode)
    }
}

/// A full disk accepts deletes, but the engine rejects a batch that also has [small bookkeeping entries](full_disk).
/// Submits such a batch again, counted as pure deletes. In any other case, returns `error`.
#[cold]
fn retry_in_reserve(
    db: &Db,
    coverage: &Coverage,
    batch: &mut Batch,
    mode: &WriteMode,
    error: firn_engine::Error,
) -> firn_engine::Result<firn_engine::Ticket> {
    let is_full = matches!(error, firn_engine::Error::DiskFull(_));
    if !is_full
        || !batch
            .reader()
            .is_some_and(|reader| full_disk::accepts(db, reader))
    {
        return Err(error);
    }
    batch.0.count_as_deletes();
    submit_covered(db, coverage, batch, mode)
}

#[inline]
fn submit_as_it_is(
    db: &Db,
    batch: &mut Batch,
    mode: &WriteMode,
) -> firn_engine::Result<firn_engine::Ticket> {
    let options = options(mode.durability);
    if mode.is_optimistic {
        db.submit_optimistic(&mut batch.0, &options, mode.holds_at)
    } else {
        db.submit_reusing(&mut batch.0, &options)
    }
}

#[inline(never)]
fn submit_with_marks(
    db: &Db,
    coverage: &Coverage,
    batch: &mut Batch,
    mode: &WriteMode,
) -> firn_engine::Result<firn_engine::Ticket> {
    let unmarked = batch.savepoint();
    let marks = coverage.mark(db, &mut batch.0, mode.is_optimistic);
    let ticket = marks.and_then(|marks| Ok(submit_as_it_is(db, batch, mode)?.without_last(marks)));
    batch.rollback_to(unmarked);
    ticket
}

fn append(
    db: &Db,
    last_sync: &AtomicU64,
    marking: &RwLock<Coverage>,
    batch: &mut Batch,
    mode: WriteMode,
) -> Result<Receipt> {
    let ticket = submit_marked(db, last_sync, marking, batch, mode)?;
    Ok(Receipt {
        commit: ticket.commit(),
        index: None,
        ack: Some(ticket),
    })
}

fn options(durability: Durability) -> WriteOptions {
    WriteOptions {
        durability,
        max_delay: Some(Duration::ZERO),
    }
}

/// Encodes a batch for the Raft log.
fn encode(batch: &mut Batch) -> Result<Write> {
    check_condition_count(batch)?;
    Ok(Write::batch(&mut batch.0))
}

/// Refuses a batch with more conditions than a log entry may have.
pub fn check_condition_count(batch: &Batch) -> Result<()> {
    let max = MAX_REQUIREMENTS as u64;
    let count = batch.conditions().len() as u64;
    limits::within(
        Code::LimitExceeded,
        "keys read by one transaction in a cluster",
        max,
        count,
    )
    .map_err(|error| Error {
        detail: format!("{}; name fewer keys at a time", error.detail),
        ..error
    })
}

/// Validates a read-only transaction: all its conditions and its read set must hold in one snapshot. In a sharded
/// store, this shard must also own the keys, and no two-phase commit may have locked them.
fn validate(node: &dyn Node, batch: &Batch) -> Result<Commit> {
    let db = node.db();
    let snapshot = db.snapshot();
    let (db, snapshot, state) = match node.fence().is_sharded().then(|| node.shard_view()) {
        Some(Some(view)) => (view.db, view.snapshot, Some(view.state)),
        _ => (db, snapshot, None),
    };
    let namespaces = db.namespaces();
    for required in batch.conditions() {
        let namespace = namespaces
            .iter()
            .find(|namespace| namespace.id() == required.namespace);
        let dropped = || Error::new(Code::NamespaceNotFound, "the namespace was dropped");
        let entry = snapshot.get_entry(namespace.ok_or_else(dropped)?, &required.key);
        match state
            .as_ref()
            .map(|state| state.check_read(required.namespace, &required.key))
        {
            Some(Err(Blocker::WrongShard)) => return Err(Error::wrong_shard()),
            Some(Err(_)) => return Err(Error::key_locked()),
            _ => {}
        }
        let version = entry.map_err(read_error)?.map(|entry| entry.version);
        if !required.condition.holds(version) {
            return Err(Error::new(Code::ConditionFailed, "a condition failed"));
        }
    }
    if let Some(reads) = batch.0.read_set() {
        let is_settled = |range| {
            let span = Span::of_read(&range);
            state
                .as_ref()
                .is_none_or(|state| state.check_read_span(range.namespace, &span).is_ok())
        };
        let has_expired = reads
            .expires_at_ms()
            .is_some_and(|at_ms| at_ms <= node.applied_time_ms());
        if has_expired
            || !reads.ranges().all(is_settled)
            || !db.is_unchanged(reads).map_err(read_error)?
        {
            return Err(Error::new(
                Code::ConditionFailed,
                "a scanned range has changed",
            ));
        }
    }
    let first = snapshot.seqno();
    let last = snapshot.seqno();
    Ok(Commit { first, last })
}

/// The name of a durability level in all protocols.
pub fn durability_name(durability: Durability) -> &'static str {
    match durability {
        Durability::Sync => "sync",
        Durability::Buffered => "buffered",
    }
}
