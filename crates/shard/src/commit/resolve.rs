//! Waits for locks, and ends the transactions that their coordinators have abandoned.
//!
//! A request that meets an intent waits until the intent is gone or overdue. A resolver then sends `Abort` to the home,
//! which answers with the decision, and finishes the intent accordingly. A missing record is never taken for an abort:
//! only `Abort` keeps a slow coordinator from committing later.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::tasks::{self, join_all};
use firn_replica::Outcome;
use firn_replica::planted::{
    Bug, {self},
};
use firn_replica::shard::{Blocker, Intent, Record, ShardId, Step, TxnId};
use firn_store::error::{Error, Result};
use tokio::time::timeout;

use crate::commit::Committer;
use crate::members::list::Phase;

/// How often a request that waits for a lock checks it again, if no change of the shard's state wakes it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// If no request meets an overdue intent, the background task resolves it after this many further milliseconds.
const UNNOTICED_MS: u64 = 1_000;

impl Committer {
    /// Waits until a lock is gone from this node's state. Resolves an overdue intent.
    ///
    /// # Errors
    /// `wrong_shard` at once for `Blocker::WrongShard`; `key_locked` at the monotonic time `deadline`.
    pub fn wait_for_unlock<'a>(
        self: &'a Arc<Self>,
        lock: &'a Blocker,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let fence = self.members.shard_node()?.fence();
            let began = self.store.clock().monotonic();
            loop {
                let changed = fence.changed();
                let state = self.members.shard_state()?;
                let holder = match lock {
                    Blocker::WrongShard => return Err(Error::wrong_shard()),
                    Blocker::Intent(intent) if state.intents.contains_key(&intent.txn.id) => {
                        self.resolve_if_due(intent, 0);
                        (
                            "a write over several shards, which waits for",
                            intent.txn.home,
                        )
                    }
                    Blocker::Frozen(id) => match state.frozen().filter(|piece| piece.id == *id) {
                        Some(piece) => ("a move to", piece.peer),
                        None => return Ok(()),
                    },
                    Blocker::Intent(_) => return Ok(()),
                };
                let (what, shard) = holder;
                if self.rpc.has_failed_lately(shard) {
                    self.rpc.cancel_if_client_left(began);
                    self.rpc.require_client().await?;
                }
                if self.store.clock().monotonic() >= deadline || self.store.is_draining() {
                    let detail =
                        format!("a key is locked by {what} shard {shard}; nothing was written");
                    return Err(Error {
                        detail,
                        ..Error::key_locked()
                    });
                }
                let _ = timeout(POLL_INTERVAL, changed).await;
            }
        })
    }

    /// Resolves an intent in the background if it is overdue by `grace_ms`, unless a task already does.
    pub(crate) fn resolve_if_due(self: &Arc<Self>, intent: &Arc<Intent>, grace_ms: u64) {
        let due_ms = intent
            .since_ms
            .saturating_add(intent.txn.resolve_after_ms + grace_ms);
        if self.store.time_ms() >= due_ms && self.resolving.lock().insert(intent.txn.id) {
            let committer = Arc::clone(self);
            let intent = Arc::clone(intent);
            tasks::spawn(async move {
                if let Err(error) = committer.resolve(&intent).await {
                    tracing::debug!(%error, txn = %intent.txn.id, "an intent stays unresolved");
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                committer.resolving.lock().remove(&intent.txn.id);
            });
        }
    }

    async fn resolve(&self, intent: &Intent) -> Result<()> {
        let id = intent.txn.id;
        let deadline_ms = intent.txn.deadline_ms;
        if self.members.is_lost(intent.txn.home)? {
            let detail = "its home is lost; `firn shards check --repair` aborts it";
            return Err(Error::new(Code::KeyLocked, detail));
        }
        // A removed home cannot be asked. A shard retires only when it has no records, and commits nothing afterwards,
        // so the transaction has not committed.
        let decision = if self.is_removed(intent.txn.home)? {
            Outcome::Expired
        } else {
            self.step(intent.txn.home, Step::Abort { id, deadline_ms })
                .await?
        };
        let is_committed = match decision {
            Outcome::Committed => true,
            Outcome::Aborted | Outcome::Expired => false,
            other => return Err(unexpected(&other)),
        };
        let own = self.members.shard_state()?.identity.shard;
        self.step(own, Step::Finish { id, is_committed }).await?;
        Ok(())
    }

    fn is_removed(&self, shard: ShardId) -> Result<bool> {
        let info = self.members.shard_info(shard)?;
        Ok(info.is_some_and(|info| info.phase == Phase::Removed))
    }

    /// Removes what transactions have left behind. Runs periodically on every node.
    ///
    /// # Errors
    /// This shard cannot be written.
    pub(crate) async fn clean_up_transactions(self: &Arc<Self>) -> Result<()> {
        let state = self.members.shard_state()?;
        let mut expired = Vec::new();
        if self.store.backend.is_leader() {
            for intent in state.intents.values() {
                self.resolve_if_due(intent, UNNOTICED_MS);
            }
            let now_ms = self.store.time_ms();
            let due = state.records.values().filter(|r| now_ms > r.deadline_ms);
            let finished = join_all(due.map(|record| self.finish_everywhere(record))).await;
            expired.extend(finished.into_iter().flatten());
        }
        let finished = std::mem::take(&mut *self.finished.lock());
        if !finished.is_empty() || !expired.is_empty() {
            let step = Step::Forget { finished, expired };
            self.step(state.identity.shard, step).await?;
        }
        Ok(())
    }

    /// Sends `Finish` to each participant of a record. Returns the transaction's ID if all succeeded, so that the
    /// record can be deleted.
    async fn finish_everywhere(&self, record: &Record) -> Option<TxnId> {
        let id = record.id;
        let is_committed = record.is_committed;
        for &shard in &record.participants {
            if !self.is_removed(shard).ok()? && !planted::is(Bug::ForgetEarly) {
                let finished = self.step(shard, Step::Finish { id, is_committed });
                finished.await.ok()?;
            }
        }
        Some(id)
    }
}

/// The error for an outcome that a step cannot have.
pub(crate) fn unexpected(outcome: &Outcome) -> Error {
    let detail = format!("unexpected outcome of a shard's step: {outcome:?}");
    Error::new(Code::Internal, detail)
}
