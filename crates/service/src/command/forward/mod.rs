//! Sends a [`CommandRequest`] to the executor that should run it: the leader's, or else this server's.
//!
//! The leader has the newest data, and its latches put all requests for a key into one queue. A follower therefore
//! forwards the whole request, with its caller. A request that the leader did not accept was not applied, and runs on
//! this node, which is just as safe. An attempt without an answer may have been applied. So it is
//! [settled](firn_store::dedup) before the request is retried or refused: the sender either gets the stored reply, or
//! makes sure that the attempt is never applied.
//!
//! A blocking command waits at the leader, so that the clients of all nodes are served in one order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::cancellation::{Cancellation, MIN_GIVE_UP_TIME, shielded};
use firn_redis::context::wait::Unblock;
use firn_redis::error::CommandError;
use firn_redis::execute::local::Origin;
use firn_redis::request::{AttemptResult, CommandRequest, CommandResponse, Delivery, Form};
use firn_redis::{Redis, wire};
use firn_replica::receipts::SETTLE_LIMIT;
use firn_store::Store;
use firn_store::access::Caller;
use firn_store::backend::Node;
use firn_store::backoff::Backoff;
use firn_store::dedup::{self, OnCancel, RequestId, Slots};
use firn_store::error::Error;
use firn_store::line::{RemoteClient, notice_departure};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// The first and the longest backoff delay while asking for the outcome of an unanswered attempt.
const MIN_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(100);
/// A request is refused after this many unanswered attempts, because the request itself may be causing the failures.
const MAX_LOST_ATTEMPTS: u32 = 8;

/// Maximum requests of one node that wait at the leader or in another shard. Each takes one of the 4,096 requests that
/// a node may have in flight to another. Further clients wait on their own node.
const MAX_REMOTE_WAITS: usize = 1_024;

/// The first byte of a forwarded request that is prefixed with a `RemoteClient`, its user and deadline.
pub(crate) const WITH_CLIENT: [u8; 1] = [0xf4];

/// The outcome of one attempt to run a request.
#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the usual one, and a box would cost an allocation"
)]
enum Tried {
    Ended(AttemptResult),
    /// No answer arrived. The attempt may have been applied, and may still be until it is settled.
    Lost(Error),
}

impl From<AttemptResult> for Tried {
    fn from(answer: AttemptResult) -> Self {
        match answer {
            Err(CommandError::Failed(error)) if error.code == Code::OutcomeUnknown => {
                Self::Lost(*error)
            }
            answer => Self::Ended(answer),
        }
    }
}

/// Runs commands in this cluster: on its leader if possible, and otherwise on this server.
#[derive(Debug)]
pub(crate) struct Forwarder {
    store: Arc<Store>,
    redis: Arc<Redis>,
    pub(crate) slots: Slots,
    pub(crate) remote_waits: Semaphore,
    /// The requests of other nodes that are running here.
    pub(crate) waiting: Mutex<BTreeMap<RequestId, (Arc<Unblock>, Cancellation)>>,
}

impl Forwarder {
    pub(crate) fn new(redis: &Arc<Redis>) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&redis.store),
            redis: Arc::clone(redis),
            slots: Slots::default(),
            remote_waits: Semaphore::new(MAX_REMOTE_WAITS),
            waiting: Mutex::default(),
        })
    }

    /// Runs commands on this server or its cluster.
    pub(crate) async fn execute_in_cluster(
        &self,
        caller: &Caller,
        request: &Arc<CommandRequest>,
        unblock: &Unblock,
    ) -> Result<CommandResponse, CommandError> {
        let is_node = self.store.needs_read_barrier();
        let mut prefers_leader = is_node && self.prefers_leader(request);
        // A scan starts on this node, but may move to the leader after a conflict. Only the leader can hold back
        // writers and expiry for it.
        let is_scan = request.blocking.is_none() && request.commands().scripts().next().is_none();
        let origin = Origin {
            prefers_leader: prefers_leader || is_node && is_scan,
            ..Origin::default()
        };
        let mut lost_attempts = 0;
        while lost_attempts < MAX_LOST_ATTEMPTS {
            let answer = if prefers_leader && let Some(node) = self.store.backend.follower() {
                self.forward(caller, &**node, request, unblock, &mut lost_attempts)
                    .await
            } else {
                self.redis
                    .execute_here(caller, request, origin, unblock)
                    .await
            };
            if let Some(response) = answer? {
                return Ok(response);
            }
            prefers_leader = origin.prefers_leader;
        }
        let detail = format!(
            "the leader or the connection to it failed {MAX_LOST_ATTEMPTS} times; nothing was written"
        );
        Err(Error::new(Code::NoLeader, detail).into())
    }

    /// Whether the leader should run a request. Scans and blocking reads run here, to take load off the leader. If
    /// scripts are disabled on this node, they stay here too and are refused, whatever the leader's setting.
    fn prefers_leader(&self, request: &CommandRequest) -> bool {
        let commands = request.commands();
        if commands.scripts().next().is_some() {
            return self.redis.scripts().require_enabled().is_ok();
        }
        let only_waits = request.blocking.is_some() && !request.writes();
        !only_waits && (request.keys().next().is_some() || !request.watched.is_empty())
    }

    /// Makes one attempt. If its answer is lost, finds out whether it was applied. `None` means that the attempt has
    /// had no effect, and never will.
    fn forward<'a>(
        &'a self,
        caller: &'a Caller,
        node: &'a dyn Node,
        request: &'a Arc<CommandRequest>,
        unblock: &'a Unblock,
        lost_attempts: &'a mut u32,
    ) -> BoxFuture<'a, AttemptResult> {
        Box::pin(async move {
            // A blocked command is sent again and again, and may outlast an outage in which its user was revoked.
            self.store.confirm_credential(caller).await?;
            let slot = self.slots.take();
            let can_dedup = node.db().format_level() >= dedup::FORMAT_VERSION;
            let delivery = Delivery {
                id: can_dedup.then(|| slot.request_id(|| self.store.random())),
                ..Delivery::default()
            };
            let has_script = request.commands().scripts().next().is_some();
            let script_term = has_script.then(|| node.status().term);
            let sent_at = self.store.clock().monotonic();
            let tried = if let Some(tried) = self
                .try_leader(caller, node, request, delivery, unblock)
                .await
            {
                tried
            } else {
                // The leader may have dropped the request because its client gave up.
                Cancellation::current().cancel_if_given_up();
                self.try_here(caller, request, delivery, unblock).await
            };
            let answer = match (tried, delivery.id) {
                (Tried::Ended(answer), _) => answer,
                (Tried::Lost(unknown), None) => Err(unknown.into()),
                (Tried::Lost(unknown), Some(id)) => {
                    let response =
                        shielded(Box::pin(self.settle(caller, node, request, id, unblock))).await?;
                    if is_withdrawal(&response) {
                        let may_have_expired =
                            self.store.clock().monotonic() >= sent_at + SETTLE_LIMIT;
                        if may_have_expired || has_script && unblock.is_set() {
                            return Err(unknown.into());
                        }
                        if script_term.is_some_and(|term| term != node.status().term) {
                            self.require_safe_retry(request)?;
                        }
                        *lost_attempts += 1;
                        // The front end repeats a blocking command, with the rest of its timeout.
                        return Ok(request.may_wait().then_some(response));
                    }
                    Ok(Some(response))
                }
            };
            if let Ok(Some(response)) = &answer
                && !response.is_aborted
                && response.db != request.db
            {
                // Catch up, because this node may not know the selected database yet. Ignore errors: the request is
                // applied, and an error would make the client repeat it.
                let _ = self.store.read_barrier(false, response.index).await;
            }
            answer
        })
    }

    /// Has the leader run a request. `None` if no leader has accepted it.
    async fn try_leader(
        &self,
        caller: &Caller,
        node: &dyn Node,
        request: &Arc<CommandRequest>,
        delivery: Delivery,
        unblock: &Unblock,
    ) -> Option<Tried> {
        let _permit = match delivery.id {
            _ if !request.may_wait() => None,
            Some(_) => Some(self.remote_waits.try_acquire().ok()?),
            None => return None,
        };
        let guard = OnCancel::new(|| self.withdraw(caller, request, delivery));
        let called = call_leader(caller, node, request, delivery, unblock).await;
        guard.disarm();
        let bytes = match called {
            Ok(bytes) => bytes?,
            Err(error) => return Some(Tried::Lost(error.into())),
        };
        match wire::decode_answer_to(request, &bytes) {
            // The receiver is not the leader, or cannot decode the request. It has applied nothing.
            Some(Err(CommandError::Failed(error))) if error.code == Code::NoLeader => None,
            Some(answer) if !matches!(&answer, Ok(Some(response)) if !response.is_for(request)) => {
                self.record_completed_scripts(request, &answer);
                Some(answer.into())
            }
            _ => {
                let unreadable =
                    Error::new(Code::OutcomeUnknown, "cannot decode the leader's reply");
                Some(Tried::Ended(Err(unreadable.into())))
            }
        }
    }

    /// Keeps the leader from applying an attempt whose request was dropped, as when a client resets its HTTP/2 stream.
    fn withdraw(&self, caller: &Caller, request: &Arc<CommandRequest>, delivery: Delivery) {
        if let Some(id) = delivery.id
            && request.writes()
        {
            let redis = Arc::clone(&self.redis);
            let caller = caller.clone();
            let request = Arc::clone(request);
            dedup::withdraw(async move {
                redis
                    .execute_here(&caller, &request, settlement_of(id), &Unblock::default())
                    .await
            });
        }
    }

    /// Runs a request on this node, which forwards only its writes.
    async fn try_here(
        &self,
        caller: &Caller,
        request: &Arc<CommandRequest>,
        delivery: Delivery,
        unblock: &Unblock,
    ) -> Tried {
        // The replication layer normally resolves the outcome of a lost write itself. Store the reply where that is not
        // enough: a blocked client waits for longer than it tries, and a shard may have a format version without
        // receipts.
        let stores_reply = request.blocking.is_some() || self.store.is_sharded();
        let origin = Origin {
            delivery: stores_reply.then_some(delivery),
            prefers_leader: true,
            ..Origin::default()
        };
        let answer = self
            .redis
            .execute_here(caller, request, origin, unblock)
            .await;
        if stores_reply {
            answer.into()
        } else {
            Tried::Ended(answer)
        }
    }

    /// Resolves an unanswered attempt. Returns its stored answer, or else [withdraws](is_withdrawal) it, so that it is
    /// never applied.
    async fn settle(
        &self,
        caller: &Caller,
        node: &dyn Node,
        request: &Arc<CommandRequest>,
        id: RequestId,
        unblock: &Unblock,
    ) -> Result<CommandResponse, CommandError> {
        let origin = settlement_of(id);
        let began = self.store.clock().monotonic();
        let never_set = Unblock::default();
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            // If this call fails, the outcome of the original attempt is still unknown, so ask again.
            match self
                .redis
                .execute_here(caller, request, origin, &never_set)
                .await
            {
                Ok(Some(response)) => return Ok(response),
                Err(reply) if reply.is_result() => return Err(reply),
                Err(CommandError::Failed(error)) if error.detail == dedup::REPLY_LOST => {
                    return Err(CommandError::Failed(error));
                }
                Ok(None) | Err(_) => {}
            }
            // A blocked client keeps waiting through an outage.
            let limit = match request.blocking {
                Some(blocking) if !unblock.is_set() => blocking.limit.min(SETTLE_LIMIT),
                _ => Duration::ZERO,
            };
            if self.store.clock().monotonic() >= began + limit.max(node.request_timeout())
                || self.store.is_draining()
            {
                let detail = "the leader failed while it had this command, and no other took over";
                return Err(Error::new(Code::OutcomeUnknown, detail).into());
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    pub(crate) fn record_completed_scripts(
        &self,
        request: &CommandRequest,
        answer: &AttemptResult,
    ) {
        let ran = match answer {
            Ok(Some(response)) if request.form == Form::Pipeline => response.ends.len(),
            Ok(Some(_)) => request.commands().len(),
            Err(error) if error.is_result() && request.form == Form::Pipeline => 1,
            Err(error) if error.is_result() => request.commands().len(),
            _ => 0,
        };
        request
            .commands()
            .scripts_among(ran)
            .for_each(|script| self.redis.scripts().record_completed(script));
    }

    /// Refuses to retry a script that was running when its leader failed, unless it completed before. The script may
    /// have caused the failure, and retries would then stop one node after the other.
    pub(crate) fn require_safe_retry(&self, request: &CommandRequest) -> Result<(), Error> {
        let mut scripts = request.commands().scripts();
        if scripts.all(|script| self.redis.scripts().has_completed(script)) {
            return Ok(());
        }
        let detail = "the leader failed during the first run of a script in this command or its pipeline; the command \
                      was not retried and wrote nothing. Check the log of that node before you send the script again";
        tracing::warn!("{detail}");
        Err(Error::new(Code::NoLeader, detail))
    }
}

/// The `Origin` with which a request is not run, but only resolves the outcome of its earlier attempt `id`.
fn settlement_of(id: RequestId) -> Origin {
    Origin {
        delivery: Some(Delivery {
            id: Some(id),
            is_retry: true,
        }),
        only_resolves: true,
        ..Origin::default()
    }
}

/// Whether this response to a settlement says that the attempt was not applied, and never will be.
pub(crate) fn is_withdrawal(response: &CommandResponse) -> bool {
    response.blocked.is_some() && response.reply.is_empty()
}

/// Sends a request to the leader once. `None` means that it was not delivered.
async fn call_leader(
    caller: &Caller,
    node: &dyn Node,
    request: &CommandRequest,
    delivery: Delivery,
    unblock: &Unblock,
) -> firn_replica::Result<Option<Bytes>> {
    // A script or a large command can take any time, and so can a request that shares an attempt with one. Only a
    // blocking command has a bound, because the leader limits its wait.
    let may_be_slow = !request.may_wait();
    let mut message = wire::encode_request(caller, request, delivery);
    if let Some(client) = RemoteClient::current() {
        message = client.wrap(&WITH_CLIENT, &message);
    }
    let mut call = node.forward(message.into(), may_be_slow);
    let Some(id) = delivery.id else {
        return call.await;
    };
    let may_be_ended = request.may_wait() || request.commands().scripts().next().is_some();
    tokio::select! {
        biased;
        called = &mut call => return called,
        () = until_given_up(), if !request.may_wait() => {}
        () = unblock.wait(), if may_be_ended => {}
    }
    // A disconnect unblocks a script before the next look at its client.
    let message = if !request.may_wait() && notice_departure() {
        wire::encode_cancel(id)
    } else {
        wire::encode_unblock(id)
    };
    // If the message is lost, the leader ends a wait by itself.
    let ending = shielded(node.forward(message.into(), false));
    tokio::join!(biased; call, ending).0
}

/// Resolves once the client has given up. The leader cannot see that, so it would run the request for nobody.
async fn until_given_up() {
    loop {
        tokio::time::sleep(MIN_GIVE_UP_TIME).await;
        if notice_departure() {
            return;
        }
    }
}

#[cfg(test)]
mod follower;
#[cfg(test)]
mod tests;
