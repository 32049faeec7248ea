//! Two-phase commit of a batch over several shards. The node that received the batch coordinates, and its shard is the
//! transaction's *home*.
//!
//! | Step | Shard | Effect | After a crash of the coordinator |
//! |---|---|---|---|
//! | `Prepare` | each other one | checks conditions, stores an intent | a resolver aborts the intent |
//! | `Commit` | home | checks conditions, writes its part and the record | resolvers finish the intents |
//! | `Finish` | each other one | writes the intent's part | the home's leader finishes the rest |
//! | `Forget` | home | deletes the record, usually within a later `Commit` | nothing is left |
//!
//! A transaction that has scanned prepares its home too, and [checks its ranges](super::ranges) before
//! `Commit`.
//!
//! # Invariants
//!
//! 1. `Commit` is the commit point. It is applied once (see `once`), and only after every `Prepare` has succeeded.
//! 2. `Prepare` is sent once. Another try of the batch has another transaction ID.
//! 3. A committed record outlives its intents. Until its deadline, only its coordinator deletes it. So after an unknown
//!    outcome of `Commit`, the answer to `Abort` tells the coordinator what happened.
//! 4. A transaction waits for locks only if it prepares its shards one by one, in the order of their numbers. So no
//!    transactions wait for each other in a cycle.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use firn_api::code::Code;
use firn_engine::Commit;
use firn_replica::Outcome;
use firn_replica::cancellation::Cancellation;
use firn_replica::planted::{
    Bug, {self},
};
use firn_replica::shard::intent::TxnInfo;
use firn_replica::shard::{ShardId, Step, TxnId};
use firn_replica::tasks::{self, join_all};
use firn_replica::transport::BoxFuture;
use firn_store::backend::commit_of;
use firn_store::error::{Error, Result};

use crate::commit::Committer;
use crate::commit::ranges::ScannedRanges;
use crate::commit::step::StepCall;
use crate::routing::part::{Part, Share};

/// From this try on, counted from 0, a transaction prepares its shards in order and waits for locks.
pub(super) const FIRST_ORDERED_TRY: u32 = 2;
/// The time within which a small transaction must commit, and how long others wait for it in its first try.
const DEADLINE_MS: u64 = 10_000;
const RESOLVE_AFTER_MS: u64 = 200;
/// Both grow by a millisecond for this many bytes.
const BYTES_PER_MS: u64 = 4 << 10;

/// The versions that each shard has written, where they are known.
pub(super) type Commits = BTreeMap<ShardId, Commit>;

/// One try to commit.
#[derive(Debug)]
pub struct CommitTry {
    /// The number of earlier tries.
    pub number: u32,
    /// The [ticket](crate::commit::tickets) for which the keys are reserved.
    pub ticket: Option<u64>,
    /// Conditions and writes in the home that need no lock, and that an intent could not hold: those of the catalog.
    pub at_commit: Part,
    /// Ranges that must be unchanged once all parts are prepared.
    pub ranges: ScannedRanges,
    /// Each lives for as long as its client waits. The try is aborted if one leaves before the decision.
    pub clients: Vec<Weak<Cancellation>>,
}

/// Whether one of [`CommitTry::clients`] has left.
pub fn has_left(client: &Weak<Cancellation>) -> bool {
    client.upgrade().is_none_or(|client| client.is_cancelled())
}

/// The error of a try that wrote nothing and is worth repeating.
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

/// Of two errors of one try, the one that its client should see. A failed condition is final, and a conflict is not.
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
    /// Makes one try to write the parts atomically. Run it in a task of its own: if it is cancelled, its intents stay
    /// until a resolver aborts them.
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
                // Do not wait for a shard that has just failed. If its intent outlives this, a resolver aborts it.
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
            // After the deadline, the record may have existed and been forgotten.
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
