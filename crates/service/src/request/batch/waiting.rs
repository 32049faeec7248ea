//! A put that waits until its key is free, which makes the key a fair lock.
//!
//! The put is a job that parks in the executor of the key's leader, as `BLPOP` does. The job that deletes the key runs
//! the longest waiter in its own attempt. So a handover is one commit, and its reply goes straight to the next holder.
//!
//! The node that has the client sends the job in *rounds* of a second. Each names the time at which the client began to
//! wait, which is its place in the queue. So the queue is stored nowhere: after a failover or a move, the next rounds
//! build it again. A client can keep its place over several requests in the same way.
//!
//! # Invariants, and what a crash leaves
//!
//! 1. **Only the put's condition excludes holders.** The queue decides the order alone. So writers that do not wait
//!    still exclude waiters, and are excluded by them.
//! 2. **A round that finds the key taken writes nothing,** not even a result. The put may be sent again with the same
//!    idempotency key.
//! 3. **A waiter that is known to have left does not get the key.** If it leaves during the commit, the key stays until
//!    it expires, as after the crash of any holder.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::cancellation::{run_detached, time_left};
use firn_engine::Durability;
use firn_kv::batch::{Action, Condition, KvBatch, Op};
use firn_redis::context::wait::Unblock;
use firn_redis::request::{Blocking, CommandRequest, CommandResponse};
use firn_store::backoff::Backoff;
use firn_store::dedup::OnCancel;
use firn_store::error::{Error, RETRY_LATER_MS, Result, unacknowledged};
use firn_store::idempotency::IdempotencyKey;
use firn_store::limits;
use tokio::time::{Instant, sleep};

use crate::request::batch::job::unreadable;
use crate::request::batch::written::BatchWritten;
use crate::service::Service;

/// The longest round. If a node is cut off from the leader, its clients can get keys for this long without knowing it.
const ROUND: Duration = Duration::from_secs(1);
/// The first and the longest pause after a round that has ended early, as one does that cannot wait at the key's owner.
const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(100);
/// The largest value of a put that waits. Larger ones would keep the memory of requests from other clients.
const MAX_VALUE_BYTES: u64 = 4 << 10;
/// A waiter holds several copies of its key. So it counts once more towards `limits.waiters` for each such part of it.
const KEY_BYTES_PER_PLACE: usize = 4 << 10;

/// How long a put waits for its key to be free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The longest wait. With zero, the put is tried once, behind those that wait.
    pub limit: Duration,
    /// How long the client has waited in earlier requests, which decides its place in the queue.
    pub earlier: Duration,
}

impl Wait {
    /// The wait that a request states with these fields, if any.
    ///
    /// # Errors
    /// It has only the second.
    pub fn from_fields(wait: Option<Duration>, waited: Option<Duration>) -> Result<Option<Self>> {
        if wait.is_none() && waited.is_some() {
            return Err(Error::invalid(
                "waited: only a put that waits has a place in a queue",
            ));
        }
        let earlier = waited.unwrap_or_default();
        Ok(wait.map(|limit| Self { limit, earlier }))
    }
}

/// Turns the operations of a request into the batch that waits.
fn waiting_batch(namespace: &str, mut ops: Vec<Op>) -> Result<Arc<KvBatch>> {
    if let [op] = &mut ops[..]
        && op.condition == Some(Condition::Absent)
        && let Action::Put { value, expiry } = op.action.clone()
    {
        let name = "the limit on the value of a put that waits";
        limits::within(
            Code::ValueTooLarge,
            name,
            MAX_VALUE_BYTES,
            value.len() as u64,
        )?;
        op.action = Action::PutWhenFree { value, expiry };
        return Ok(KvBatch::new(namespace, ops));
    }
    Err(Error::invalid(
        "wait: only a single put of a string can wait, and it must require that its key is absent",
    ))
}

fn no_room_to_wait(limit: u64) -> Error {
    let detail = format!(
        "the key exists, and the put cannot wait for it, because limits.waiters allows {limit} on this node; nothing \
         was written. Try again later"
    );
    Error {
        limit: Some(limit),
        retry_after_ms: Some(RETRY_LATER_MS),
        ..Error::new(Code::LockBusy, detail)
    }
}

impl Service {
    /// Applies `ops`, which must be one put on the condition that its key is absent, as soon as the key is free.
    ///
    /// # Errors
    /// `lock_busy` if the wait ends first. Otherwise as [`Service::apply`].
    pub fn apply_when_free<'a>(
        &'a self,
        namespace: &'a str,
        ops: Vec<Op>,
        durability: Durability,
        key: Option<IdempotencyKey>,
        wait: Wait,
    ) -> BoxFuture<'a, Result<BatchWritten>> {
        Box::pin(async move {
            if key.is_some_and(|key| key.first_attempt.is_some()) {
                return Err(Error::invalid(
                    "first_attempt: a put that waits is never part of a group",
                ));
            }
            let batch = waiting_batch(namespace, ops)?;
            let durability = self.store().effective_durability(durability);
            if wait.limit.is_zero() {
                return self.run_rounds(&batch, durability, key, wait).await;
            }
            let key_bytes = batch.awaited_key().map_or(0, |(_, key)| key.len());
            let places = 1 + key_bytes / KEY_BYTES_PER_PLACE;
            if let Ok(_permit) = self.inner.waiting_puts.try_acquire_many(places as u32) {
                return self.run_rounds(&batch, durability, key, wait).await;
            }
            let limit = Duration::ZERO;
            match self
                .run_rounds(&batch, durability, key, Wait { limit, ..wait })
                .await
            {
                Err(error) if error.code == Code::LockBusy => {
                    Err(no_room_to_wait(self.store().limits().waiters))
                }
                done => done,
            }
        })
    }

    async fn run_rounds(
        &self,
        batch: &Arc<KvBatch>,
        durability: Durability,
        key: Option<IdempotencyKey>,
        wait: Wait,
    ) -> Result<BatchWritten> {
        let store = self.store();
        let arrived_at = Instant::now();
        let limit = wait.limit.min(time_left().unwrap_or(Duration::MAX));
        let earlier_ms = u64::try_from(wait.earlier.as_millis()).unwrap_or(u64::MAX);
        let since_ms = Some(store.time_ms().saturating_sub(earlier_ms));
        let mut is_new = wait.earlier.is_zero();
        let mut service = self.clone();
        let mut pauses = Backoff::new(MIN_PAUSE, MAX_PAUSE);
        loop {
            let began = arrived_at.elapsed();
            let blocking = Blocking {
                since_ms,
                limit: ROUND.min(limit.saturating_sub(began)),
            };
            let response = service.run_round(batch, durability, key, blocking).await?;
            let Some(blocked) = response.blocked else {
                let mut done =
                    BatchWritten::of_job(batch, response, durability).ok_or_else(unreadable)?;
                done.waited_ms = done.waited_ms.map(|ms| ms + began.as_millis() as u64);
                return Ok(done);
            };
            let has_seen_holder = blocked.timeout != Duration::MAX;
            if let Some((namespace, key)) = batch.awaited_key()
                && std::mem::take(&mut is_new)
            {
                store.record_conflict(namespace, key);
            }
            if has_seen_holder && arrived_at.elapsed() >= limit {
                return Err(Error::new(
                    Code::LockBusy,
                    "the key still exists; nothing was written",
                ));
            }
            if store.is_draining() {
                return Err(Error::shutting_down());
            }
            if blocking.limit.is_zero() || arrived_at.elapsed() < began + blocking.limit {
                sleep(pauses.next_delay()).await;
            }
            if let Some(caller) = store.access().renewed(service.caller())? {
                service = self.serve(caller);
            }
        }
    }

    async fn run_round(
        &self,
        batch: &Arc<KvBatch>,
        durability: Durability,
        key: Option<IdempotencyKey>,
        blocking: Blocking,
    ) -> Result<CommandResponse> {
        self.validate(batch).await?;
        let mut slot = None;
        if let Some(key) = key
            && let Some((namespace, first_key)) = batch.result_anchor()
        {
            let row_key = key.row_key(self.caller(), namespace, first_key);
            slot = Some(self.new_result(batch, row_key).await?.slot);
        } else {
            batch.require_room(self.kv())?;
        }
        let request = Arc::new(CommandRequest {
            blocking: Some(blocking),
            ..self.job_request(batch, slot, durability)
        });
        // The round has a task of its own, which outlives a client that leaves, and takes the job out of the queue.
        let unblock = Arc::new(Unblock::default());
        let _on_leaving = OnCancel::new(|| unblock.set());
        let service = self.clone();
        let signal = Arc::clone(&unblock);
        let round = run_detached(async move { service.call_then_publish(request, &signal).await });
        let stop_at_shutdown = async {
            self.store().draining().await;
            unblock.set();
            std::future::pending().await
        };
        let response = tokio::select! {
            biased;
            response = round => response,
            never = stop_at_shutdown => never,
        };
        response.ok_or_else(|| unacknowledged(None))?
    }

    /// Whether a batch deletes a key for which a job waits on this node.
    #[inline]
    pub(super) fn frees_awaited_key(&self, batch: &KvBatch) -> bool {
        let executor = self.store().executor();
        let is_freed = |op: &Op| {
            matches!(op.action, Action::Delete)
                && executor.is_awaited(batch.namespace_of(op), &op.key)
        };
        executor.blocked_jobs() > 0 && batch.ops.iter().any(is_freed)
    }
}
