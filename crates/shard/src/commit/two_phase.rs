//! Two-phase commit of a batch whose keys belong to several shards.
//!
//! # The problem
//!
//! Each shard is a Raft group with its own log, so one log entry cannot write to two shards. The batch must still be
//! applied in all of its shards or in none, even if the node that runs the commit crashes halfway.
//!
//! # The technique
//!
//! Two-phase commit with *write intents* and a *transaction record*, as in CockroachDB's design document ("Transaction
//! execution flow"). Unlike there, intents are locks, and the record is written only with the decision.
//!
//! The node that received the batch is the *coordinator*, and its shard is the transaction's *home*. An intent holds
//! one shard's writes, not yet applied, and locks the keys that they write or check. Each *step* below is one Raft log
//! entry:
//!
//! | Step | Shard | Effect | If the coordinator crashes after it |
//! |---|---|---|---|
//! | `Prepare` | each other one | checks conditions, stores an intent | a resolver aborts the intent |
//! | `Commit` | home | checks conditions, writes its part and the record | resolvers finish the intents |
//! | `Finish` | each other one | applies and deletes the intent | the home's leader finishes the rest |
//! | `Forget` | home | deletes the record, usually within a later `Commit` | nothing is left |
//!
//! If a `Prepare` or the `Commit` fails, `Finish` deletes the intents without applying them. The caller retries after a
//! lock conflict. The first two attempts prepare all shards in parallel, and fail on any lock. Later attempts prepare
//! one shard after the other, and wait for locks. A transaction that has scanned [checks its ranges](super::ranges)
//! before `Commit`. In these two cases the home's part is prepared and finished like the others, instead of being
//! written by `Commit`.
//!
//! A *resolver* (module `resolve`) is any node that finds an overdue intent in its own shard. It sends `Abort` to the
//! home. If a record exists, the home answers with its decision. Otherwise the transaction is aborted: a late `Commit`
//! fails on the "aborted" record that the home now writes, or on the transaction's deadline if that has passed. The
//! resolver then finishes the intent according to the answer.
//!
//! # Example
//!
//! A node of shard 0 writes `a` (shard 0) and `b` (shard 1). In the first attempt of a small batch, an intent is
//! overdue after 200 ms, and `Commit` has a deadline of 10 s.
//!
//! ```text
//!   0 ms  shard 1  Prepare: stores an intent, which locks b
//!   2 ms  shard 0  Commit: writes a and the record "committed"
//!   3 ms           the coordinator crashes; its client does not learn the outcome
//!  50 ms  shard 1  a get of b finds the intent, and waits
//! 200 ms  shard 1  the intent is overdue: the get's node sends Abort to shard 0, which answers "committed"
//!         shard 1  Finish: writes b, and the get returns the new value
//!  10 s   shard 0  the deadline has passed: the leader sends Finish to shard 1 (no effect), then proposes Forget
//! ```
//!
//! Had the coordinator crashed at 1 ms, `Abort` would have written the record "aborted", and neither key would change.
//! If no request meets the intent, the leader of shard 1 resolves it after 1.2 s or a little later.
//!
//! # Invariants, and what a crash leaves
//!
//! 1. **`Commit` is the commit point.** It is applied at most once (module `once`), only after every `Prepare` has
//!    succeeded, and never after the deadline. So an "aborted" record can be deleted after the deadline.
//! 2. **`Prepare` is sent once.** A retry of the batch has a new transaction ID.
//! 3. **A committed record outlives its intents.** Until the deadline, only the coordinator deletes it. So if the reply
//!    to `Commit` is lost and `once` cannot recover it, the coordinator learns the decision by sending `Abort`. If that
//!    fails too, or finds no record after the deadline, the client gets `outcome_unknown`.
//! 4. **There is no deadlock.** An attempt waits for locks only if it prepares its shards in the order of their
//!    numbers.
//!
//! A crash leaves only intents and records, which are replicated. Locked keys stay locked while the home is down.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::cancellation::Cancellation;
use firn_common::tasks::{self, join_all};
use firn_engine::Commit;
use firn_replica::Outcome;
use firn_replica::planted::{
    Bug, {self},
};
use firn_replica::shard::intent::TxnInfo;
use firn_replica::shard::{ShardId, Step, TxnId};
use firn_store::backend::commit_of;
use firn_store::error::{Error, Result};

use crate::commit::Committer;
use crate::commit::ranges::ScannedRanges;
use crate::commit::step::StepCall;
use crate::routing::part::{Part, Share};

/// From this attempt on, counted from 0, a transaction prepares its shards in order and waits for locks.
pub(super) const FIRST_ORDERED_TRY: u32 = 2;
/// `DEADLINE_MS` is the time within which a small transaction must commit. `RESOLVE_AFTER_MS` is the age at which
/// others may abort an intent of its first attempt. That age doubles with each retry, at most three times.
const DEADLINE_MS: u64 = 10_000;
const RESOLVE_AFTER_MS: u64 = 200;
/// `DEADLINE_MS` and `RESOLVE_AFTER_MS` are extended by one millisecond for each this many bytes of the batch.
const BYTES_PER_MS: u64 = 4 << 10;

/// The versions that each shard has written, where they are known.
pub(super) type Commits = BTreeMap<ShardId, Commit>;

/// The parameters of one attempt to commit.
#[derive(Debug)]
pub struct CommitTry {
    /// The number of earlier attempts.
    pub number: u32,
    /// The [ticket](crate::commit::tickets) for which the keys are reserved.
    pub ticket: Option<u64>,
    /// Conditions and writes on the catalog. They are applied in the home together with `Commit`, because they need no
    /// lock and an intent could not hold them.
    pub at_commit: Part,
    /// Ranges that must be unchanged once all parts are prepared.
    pub ranges: ScannedRanges,
    /// One handle for each client that waits for this commit. The attempt is aborted if a client disconnects or cancels
    /// before the decision.
    pub clients: Vec<Weak<Cancellation>>,
}

/// Whether this entry of [`CommitTry::clients`] belongs to a client that has disconnected or cancelled.
pub fn has_left(client: &Weak<Cancellation>) -> bool {
    client.upgrade().is_none_or(|client| client.is_cancelled())
}

/// The error of an attempt that wrote nothing and can be retried.
fn aborted(cause: &str) -> Error {
    Error {
        detail: format!("the write over several shards was aborted: {cause}; nothing was written"),
        ..Error::key_locked()
    }
}

/// The result of a `Prepare` or `Commit`.
fn result_of(outcome: Outcome, share: Option<&Share>) -> Result<Commit> {
    match outcome {
        Outcome::Aborted | Outcome::Expired => Err(aborted("it took too long")),
        Outcome::Refused => Err(Error::new(
            Code::LimitExceeded,
            "one shard's part of the batch is too large to prepare; split the batch",
        )),
        outcome => commit_of(outcome).map_err(|error| match share {
            Some(share) => share.explain(error),
            None => error,
        }),
    }
}

/// Chooses which of two errors of one attempt the client sees. A failed condition comes first, because it is final.
/// `wrong_shard` and `key_locked` come last, because they only cause a retry.
fn most_telling(a: Error, b: Error) -> Error {
    let rank = |error: &Error| match error.code {
        Code::ConditionFailed => (0, error.index),
        Code::WrongShard => (2, None),
        Code::KeyLocked => (3, None),
        _ => (1, None),
    };
    std::cmp::min_by_key(a, b, rank)
}

impl Committer {
    /// Makes one attempt to write the parts atomically. Run it in a task of its own: if it is cancelled, its intents
    /// stay until a resolver aborts them.
    ///
    /// # Errors
    /// Nothing was written, unless the code is `outcome_unknown`.
    pub fn commit_shares<'a>(
        self: &'a Arc<Self>,
        shares: &'a BTreeMap<ShardId, Share>,
        this_try: CommitTry,
    ) -> BoxFuture<'a, Result<Commits>> {
        Box::pin(async move {
            let try_number = this_try.number;
            let ticket = this_try.ticket;
            let stats = &self.stats;
            let bytes: usize = shares.values().map(|share| share.part.bytes()).sum();
            let extra_ms = bytes as u64 / BYTES_PER_MS;
            let high = self.store.random();
            let low = self.store.random();
            let txn = TxnInfo {
                id: TxnId { high, low },
                home: self.members.shard_state()?.identity.shard,
                deadline_ms: self.store.time_ms() + DEADLINE_MS + extra_ms,
                resolve_after_ms: (RESOLVE_AFTER_MS << try_number.min(3)) + extra_ms,
            };
            let is_ordered = try_number >= FIRST_ORDERED_TRY;
            let own = shares
                .get(&txn.home)
                .filter(|_| !is_ordered && this_try.ranges.is_empty());
            let mut participants: Vec<ShardId> = shares.keys().copied().collect();
            participants.retain(|shard| *shard != txn.home || own.is_none());
            let mut prepared = Vec::new();
            let decided = async {
                let parts = participants.iter().map(|shard| (*shard, &shares[shard]));
                let clients: Vec<_> = this_try.clients.iter().filter_map(Weak::upgrade).collect();
                let cancellation = Cancellation::any_of(clients.iter().map(Arc::as_ref));
                drop(clients);
                let preparing = self.prepare_all((txn, ticket), parts, is_ordered, &mut prepared);
                cancellation.scope(preparing).await?;
                self.check_ranges(&this_try.ranges, Some(txn.id)).await?;
                self.store.backend.wait_thawed().await;
                if this_try.clients.iter().any(has_left) {
                    return Err(aborted("its client has left"));
                }
                self.decide(txn, ticket, own, this_try.at_commit, &participants)
                    .await
            };
            let own_commit = match decided.await {
                Ok(commit) => commit.filter(|_| own.is_some()),
                Err(error) if error.code == Code::OutcomeUnknown => {
                    stats.unknown_commits.add(1);
                    return Err(error);
                }
                Err(error) => {
                    stats.aborts.add(1);
                    self.finish_all(txn.id, ticket, &prepared, false).await;
                    return Err(error);
                }
            };
            stats.commits.add(1);
            if planted::is(Bug::ForgetEarly) {
                self.finished.lock().push(txn.id);
            }
            let finished = self.finish_all(txn.id, ticket, &participants, true).await;
            if finished.iter().all(Result::is_ok) {
                self.finished.lock().push(txn.id);
            }
            let others = participants.into_iter().zip(finished);
            let others =
                others.filter_map(|(shard, outcome)| Some((shard, commit_of(outcome.ok()?).ok()?)));
            Ok(others
                .chain(own_commit.map(|commit| (txn.home, commit)))
                .collect())
        })
    }

    /// Prepares the parts, and adds the shards that have an intent to `prepared`.
    async fn prepare_all<'a>(
        self: &Arc<Self>,
        txn: (TxnInfo, Option<u64>),
        parts: impl Iterator<Item = (ShardId, &'a Share)>,
        is_ordered: bool,
        prepared: &mut Vec<ShardId>,
    ) -> Result<()> {
        let mut calls = Vec::new();
        for (shard, share) in parts {
            calls.push(async move {
                self.prepare(txn, shard, share, is_ordered)
                    .await
                    .map(|()| shard)
            });
        }
        if is_ordered {
            for call in calls {
                prepared.push(call.await?);
            }
            return Ok(());
        }
        let results = join_all(calls).await;
        prepared.extend(results.iter().flatten());
        let errors = results.into_iter().filter_map(Result::err);
        errors.reduce(most_telling).map_or(Ok(()), Err)
    }

    async fn prepare(
        self: &Arc<Self>,
        (txn, ticket): (TxnInfo, Option<u64>),
        shard: ShardId,
        share: &Share,
        waits_for_locks: bool,
    ) -> Result<()> {
        let call = StepCall {
            step: Step::Prepare { txn },
            causes: self.causes(),
            part: share.part.clone(),
            waits_for_locks,
            ticket,
        };
        if planted::is(Bug::PrepareTwice) {
            let committer = Arc::clone(self);
            let call = call.clone();
            let delay = std::time::Duration::from_millis(20 + self.store.random() % 100);
            tasks::spawn(async move {
                tokio::time::sleep(delay).await;
                committer.rpc.call_shard(shard, &call).await
            });
        }
        match self.rpc.call_shard(shard, &call).await {
            Ok(outcome) => result_of(outcome, Some(share)).map(drop),
            Err(error) if error.code == Code::OutcomeUnknown => {
                // The shard may have stored the intent. Abort it in the background, because the shard has just failed
                // to answer. If that fails too, a resolver aborts the intent.
                let committer = Arc::clone(self);
                tasks::spawn(
                    async move { committer.finish_all(txn.id, ticket, &[shard], false).await },
                );
                Err(aborted(&error.detail))
            }
            Err(error) => Err(error),
        }
    }

    /// Commits at the home. Returns the versions of the home's part, if they are known.
    async fn decide(
        &self,
        txn: TxnInfo,
        ticket: Option<u64>,
        own: Option<&Share>,
        at_commit: Part,
        participants: &[ShardId],
    ) -> Result<Option<Commit>> {
        let id = txn.id;
        let deadline_ms = txn.deadline_ms;
        let finished = std::mem::take(&mut *self.finished.lock());
        let step = Step::Commit {
            id,
            deadline_ms,
            participants: participants.to_vec(),
            finished: finished.clone(),
        };
        let mut part = own.map_or_else(Part::default, |share| share.part.clone());
        part.append(at_commit);
        let outcome = self.step_for(ticket, txn.home, step, part).await;
        let error = match outcome.and_then(|outcome| result_of(outcome, own)) {
            Ok(commit) => return Ok(Some(commit)),
            Err(error) => error,
        };
        self.finished.lock().extend(finished);
        if error.code != Code::OutcomeUnknown {
            return Err(error);
        }
        match self.step(txn.home, Step::Abort { id, deadline_ms }).await {
            Ok(Outcome::Committed) => Ok(None),
            Ok(Outcome::Aborted) => Err(aborted(&error.detail)),
            // The outcome stays unknown. Even `Expired` proves no abort: after the deadline, a committed record may
            // already have been deleted.
            _ => Err(error),
        }
    }

    async fn finish_all(
        &self,
        id: TxnId,
        ticket: Option<u64>,
        shards: &[ShardId],
        is_committed: bool,
    ) -> Vec<Result<Outcome>> {
        let mut calls = Vec::with_capacity(shards.len());
        for &shard in shards {
            let step = Step::Finish { id, is_committed };
            calls.push(self.step_for(ticket, shard, step, Part::default()));
        }
        join_all(calls).await
    }
}
