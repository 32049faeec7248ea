//! The `Job` trait that the executor runs, and the transaction state (`Txn`) that a job's steps work on.

use std::any::Any;

use firn_common::cancellation::Cancellation;
use firn_engine::{Commit, Durability, SeqNo};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::backend::batch::Batch;
use crate::backend::cold::{ReadPlan, Stage};
use crate::backend::write::Receipt;
use crate::error::Result;
use crate::txn::scans::Scans;
use crate::txn::write_set::WriteSet;

/// Whether a step may make writes for which no client has asked, such as deleting what has expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Upkeep {
    /// The step may make such writes.
    #[default]
    Allowed,
    /// The step is a read that accepts stale data, and makes no writes at all.
    Skipped,
    /// The store has just rejected such writes, for example because its disk is full. The step must do without them.
    Refused,
}

/// The state of one attempt of a group.
#[derive(Debug, Default)]
pub struct Txn {
    /// The writes of finished steps, and the read set as conditions.
    pub batch: Batch,
    /// The writes so far, which later steps see.
    pub writes: Box<WriteSet>,
    /// The ranges scanned so far.
    pub scans: Scans,
    /// Whether the attempt runs on the blocking pool.
    pub may_block: bool,
    /// Whether the group holds latches, so that other jobs may be waiting for it.
    pub is_latched: bool,
    /// How many earlier attempts had a conflict.
    pub conflicts: u32,
    /// Whether the shard rejected an earlier attempt because a key was locked or had moved. Steps must then not even
    /// read keys that are frozen for a move.
    pub was_refused: bool,
    /// Set by a step whose result depends on more than the read set, such as a scan or a missing namespace. Such a
    /// result counts only if the attempt began after a read barrier.
    pub needs_fresh_state: bool,
    /// Set by a step that has made a write for which no client has asked.
    pub has_upkeep: bool,
    /// How many writes of the batch come from commands that only remove data. Such a command may put too: a pop stores
    /// the new length of its list. A full disk accepts the batch if it has no other writes.
    pub removals: usize,
    /// Whether steps may make writes for which no client has asked, such as deleting expired data.
    pub upkeep: Upkeep,
    /// The size of the results that the steps hold, in bytes.
    pub result_bytes: usize,
    /// Keys whose waiters a step wants to wake, each with the name of its namespace.
    pub(crate) recheck: Vec<(String, Vec<u8>)>,
    /// The store's version before the first read.
    pub(super) version: Option<SeqNo>,
}

impl Txn {
    /// Separates the steps of one job from those of the next, in an attempt outside the executor.
    pub fn begin_job(&mut self) {
        self.writes.begin_step(false);
    }

    /// Lets a full disk accept the batch if all its writes are removals. Call it once all steps have run.
    pub fn mark_removal(&mut self) {
        if self.removals == self.batch.len() {
            self.batch.0.count_as_deletes();
        }
    }

    /// Discards the state of an attempt. Keeps its memory if it ran on an event loop, where it cannot have grown large.
    pub(super) fn clear(&mut self) {
        if self.may_block {
            *self = Self::default();
        }
        self.batch.clear();
        self.writes.clear();
        self.scans = Scans::default();
        self.recheck.clear();
        self.needs_fresh_state = false;
        self.has_upkeep = false;
        self.removals = 0;
        self.result_bytes = 0;
    }

    /// Makes the batch conditional on the scans, once all steps have run.
    pub(super) fn require_scans(&mut self) {
        if self.scans.is_empty() {
            return;
        }
        let reads = self.scans.read_set();
        // If the attempt consists of a single scan, that scan is a consistent snapshot by itself, and needs no
        // validation. In all other cases, the scanned ranges must be unchanged at the commit.
        let is_alone = self.batch.is_empty()
            && self.batch.conditions().is_empty()
            && self.scans.is_one_instant();
        if !is_alone {
            self.batch.0.require_unchanged(reads);
        }
    }

    /// The earliest expiry of what the attempt has read, in Unix milliseconds.
    pub(super) fn first_expiry_ms(&self) -> Option<u64> {
        let expiries = [self.writes.first_expiry_ms, self.scans.expires_at_ms()];
        expiries.into_iter().flatten().min()
    }

    /// A store version at which all conditions of the batch are known to hold, so that the engine may skip checking
    /// them. `None` unless every condition comes from a read of a key that is absent or has no expiry.
    pub(super) fn holds_at(&self) -> Option<SeqNo> {
        self.version
            .filter(|_| self.writes.lasting_reads == self.batch.conditions().len())
    }
}

/// The result of a step. Only `More` and `Done` may leave writes.
#[derive(Debug)]
pub enum JobStep {
    /// The job has another step. The attempt may end before it.
    More,
    /// The job has no further step in this attempt.
    Done,
    /// The job found no data. It runs again when one of its keys changes.
    Blocked,
    /// The attempt must run on the blocking pool.
    NeedsPool,
    /// Like `NeedsPool`, but the reason is that data is not in memory. The pool prefetches the reads of all jobs before
    /// it runs the attempt.
    NeedsDisk,
    /// The job's first step cannot follow the attempt's uncommitted writes, and waits for the next attempt.
    Later,
    /// The job's first step will not run. The job goes back to its caller without a result.
    Return,
}

/// What a blocked job waits for, which decides when it runs again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// Data in a key. The job runs only while the key may exist.
    Data,
    /// Any change of a key.
    Change,
    /// That a key is absent, to create it. Such jobs run in their order, until one of them finds the key.
    Absence,
}

impl Awaited {
    pub(super) const ALL: [Self; 3] = [Self::Data, Self::Change, Self::Absence];
}

/// The keys that a blocked job waits for.
#[derive(Clone, Debug)]
pub struct WaitKeys {
    /// The name of the namespace.
    pub namespace: String,
    /// A write of any of these wakes the job.
    pub keys: Vec<Vec<u8>>,
    /// What the job needs of them.
    pub awaited: Awaited,
}

/// Work for the executor. A job may run any number of times, and only its last run counts.
pub trait Job: Any + Send {
    /// Runs the next step. With `is_first` it starts over, and discards the results of earlier runs.
    fn step(&mut self, txn: &mut Txn, is_first: bool) -> JobStep;

    /// Called after the job's last step in an attempt. An error fails the attempt.
    fn finish(&mut self, _txn: &mut Txn) -> Result<()> {
        Ok(())
    }

    /// Adds the keys that the job is expected to read. Called on the blocking pool, after [`JobStep::NeedsDisk`].
    fn plan_reads(&self, _stage: Stage, _plan: &mut ReadPlan) {}

    /// The keys that the job waits for. Called after its first [`JobStep::Blocked`].
    fn wait_keys(&mut self) -> Option<WaitKeys> {
        None
    }
}

/// How a job is run.
#[derive(Clone, Copy, Debug)]
pub struct JobOptions {
    /// The durability to reach before the acknowledgement.
    pub durability: Durability,
    /// Whether the local state is new enough for the job, so that a result without writes needs no read barrier.
    pub is_fresh: bool,
    /// Whether the job may take long. It then runs alone on the blocking pool and takes no latches, so it delays other
    /// jobs only through its reservation after a conflict.
    pub is_slow: bool,
    /// Set if the job may block: when its client began to wait, in Unix milliseconds.
    pub waits_since_ms: Option<u64>,
    /// Whether a follower has forwarded the job to this node, the leader. The job then fails if this node loses
    /// leadership, because the follower may already have told the client that nothing was written.
    pub is_forwarded: bool,
}

/// A job's position in the queue of blocked jobs: when its wait began, in Unix milliseconds, and a tie-breaker.
pub(super) type QueuePosition = (u64, u64);

/// What the caller gets back: its job, and the receipt of the commit. If the receipt is `None`, the job has no result
/// and has written nothing.
pub(super) type Finished = Result<(Box<dyn Job>, Option<Receipt>)>;

/// A job inside the executor.
pub(super) struct Member {
    pub(super) job: Box<dyn Job>,
    pub(super) options: JobOptions,
    /// `None` if nothing waits for the result.
    pub(super) reply: Option<oneshot::Sender<Finished>>,
    pub(super) cancellation: Cancellation,
    /// The runtime of the caller, if the job had to wait for latches.
    pub(super) runtime: Option<Handle>,
    /// Set if the job may block.
    pub(super) position: Option<QueuePosition>,
    /// Whether the group took the job from the waiters, and holds no latches for it.
    pub(super) is_woken: bool,
}

impl Member {
    /// Whether the caller has stopped waiting or its client has left, so that the job must not take effect.
    pub(super) fn is_abandoned(&self) -> bool {
        self.reply.as_ref().is_some_and(oneshot::Sender::is_closed)
            || self.cancellation.is_cancelled()
    }

    /// Whether the job has waited for its latches, and its client has given up. The job is then abandoned.
    pub(super) fn has_waited_in_vain(&self) -> bool {
        if self.runtime.is_none() {
            return false;
        }
        self.cancellation.cancel_if_given_up();
        self.cancellation.is_cancelled()
    }

    /// Whether the job has waited for its latches until after its deadline. A job that may block has its own timeout.
    pub(super) fn is_overdue(&self) -> bool {
        self.runtime.is_some() && self.position.is_none() && self.cancellation.is_overdue()
    }

    /// Gives the job its result with a made-up receipt. Only planted bugs do this.
    pub(super) fn complete_unvalidated(self) {
        let first = SeqNo(1);
        let last = SeqNo(1);
        let index = None;
        let ack = None;
        let commit = Commit { first, last };
        self.complete(Ok(Some(Receipt { commit, index, ack })));
    }

    /// Gives the job back to its caller.
    pub(super) fn complete(self, outcome: Result<Option<Receipt>>) {
        if let Some(reply) = self.reply {
            // The caller may have stopped waiting.
            let _ = reply.send(outcome.map(|receipt| (self.job, receipt)));
        }
    }
}
