//! Runs a request on the leader of another shard, exactly once.
//!
//! A request that may write has an ID, and its reply is stored in the batch of its writes ([`firn_store::dedup`]).
//! After an unknown outcome the sender *settles* the attempt at the same shard, even if its keys have moved since. The
//! shard returns the stored reply, or else records that the attempt must never be applied. Only then may the sender
//! retry, with a new ID.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::wire::{Reader, Wire};
use firn_common::wire_struct;
use firn_engine::SeqNo;
use firn_redis::context::wait::Unblock;
use firn_redis::error::{CommandError, Fenced, FencedBy};
use firn_redis::execute::local::Origin;
use firn_redis::request::{AttemptResult, CommandRequest, CommandResponse, Delivery};
use firn_redis::{Watched, wire};
use firn_replica::planted::{
    Bug, {self},
};
use firn_replica::receipts::SETTLE_LIMIT;
use firn_replica::shard::{Blocker, ShardId};
use firn_shard::rpc::message::{Serve, call, kind};
use firn_store::access::Caller;
use firn_store::backoff::Backoff;
use firn_store::dedup::{self, OnCancel, REPLY_LOST};
use firn_store::error::{Error, Result};
use tokio::time::sleep;

use crate::command::forward::is_withdrawal;
use crate::command::router::CommandRouter;

/// A watched key, with its namespace by name.
#[derive(Clone, Debug)]
struct WatchedKey {
    namespace: String,
    key: Vec<u8>,
    version: Option<SeqNo>,
}
wire_struct!(WatchedKey {
    namespace,
    key,
    version
});

/// Runs commands. The request and the reply have the format that followers use to forward them.
#[derive(Clone, Debug)]
pub(crate) struct CommandCall {
    request: Bytes,
    watched: Vec<WatchedKey>,
    only_resolves: bool,
    /// Whether the receiver coordinates a transaction over shards. No reply is stored then, so there is no retry.
    coordinates: bool,
    /// Empty, or [`Watched::absent_at`] for each watched key. It is left out if it is empty, as it is for a shard
    /// before format version 6.
    absent_at: Vec<Option<SeqNo>>,
}

impl Wire for CommandCall {
    fn put(&self, out: &mut Vec<u8>) {
        self.request.put(out);
        self.watched.put(out);
        self.only_resolves.put(out);
        self.coordinates.put(out);
        if !self.absent_at.is_empty() {
            self.absent_at.put(out);
        }
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let mut call = Self {
            request: Wire::get(r)?,
            watched: Wire::get(r)?,
            only_resolves: Wire::get(r)?,
            coordinates: Wire::get(r)?,
            absent_at: Vec::new(),
        };
        if !r.is_empty() {
            call.absent_at = Wire::get(r)?;
        }
        Some(call)
    }
}

call! {
    impl CommandCall,
    kind: kind::COMMAND,
    reply: Vec<u8>,
    is_repeatable: false,
    can_be_settled: |call| !call.coordinates,
    needs_leader: true,
}

impl Serve for CommandCall {
    type Server = CommandRouter;

    async fn serve(self, command_router: &Arc<CommandRouter>) -> Result<Self::Reply> {
        match self.run(command_router).await {
            // Return node failures as errors of the call, not inside the reply, so that the sender tries another node.
            Err(CommandError::Failed(error)) if is_node_failure(&error) => Err(*error),
            answer => Ok(wire::encode_answer(&answer, 0)),
        }
    }
}

fn is_node_failure(error: &Error) -> bool {
    matches!(
        error.code,
        Code::NoLeader | Code::OutcomeUnknown | Code::ShuttingDown
    )
}

impl CommandCall {
    /// The call that asks for the outcome of the attempt `delivery`, and cancels it if it was not applied.
    fn settlement(caller: &Caller, request: &CommandRequest, mut delivery: Delivery) -> Self {
        delivery.is_retry = true;
        Self {
            request: wire::encode_request(caller, request, delivery).into(),
            watched: Vec::new(),
            only_resolves: true,
            coordinates: false,
            absent_at: Vec::new(),
        }
    }

    async fn run(self, command_router: &CommandRouter) -> AttemptResult {
        let Some((mut caller, Some(mut request), delivery)) =
            wire::decode_request(&command_router.store, &self.request)
        else {
            let detail = "the shard that owns the key runs a build that does not know this command; upgrade all shards";
            return Err(Error::new(Code::Unsupported, detail).into());
        };
        if planted::is(Bug::UnrestrictedCaller) {
            caller = Caller::UNRESTRICTED;
        }
        let caller = &caller;
        let mut absent_at = self.absent_at.into_iter();
        for watched in self.watched {
            let ns = match command_router
                .store
                .scoped_namespace(caller, &watched.namespace)
            {
                Err(error) if error.code == Code::NamespaceNotFound && !delivery.is_retry => {
                    return Ok(Some(CommandResponse::aborted()));
                }
                found => found?,
            };
            request.watched.push(Watched {
                absent_at: absent_at.next().flatten(),
                ..Watched::new(ns, watched.key, watched.version)
            });
        }
        if self.coordinates {
            return Box::pin(command_router.coordinator.run_over_shards(
                caller,
                &Arc::new(request),
                &Unblock::default(),
            ))
            .await
            .map(Some);
        }
        let max_wait = command_router.members.request_timeout() / 2;
        let origin = Origin {
            delivery: Some(delivery),
            max_wait: Some(max_wait),
            prefers_leader: true,
            is_from_other_node: true,
            is_from_other_shard: true,
            only_resolves: self.only_resolves,
        };
        let request = Arc::new(request);
        let unblock = Unblock::default();
        let answer = command_router
            .redis
            .execute_here(caller, &request, origin, &unblock)
            .await;
        if let Err(CommandError::Fenced(fenced)) = &answer {
            // The sender cannot see the lock, so wait for it here. The sender reports a timeout.
            let deadline = command_router.store.clock().monotonic() + max_wait;
            let _ = command_router.wait_for_keys(fenced, deadline).await;
        }
        answer
    }
}

/// What became of a request to a shard.
#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the usual one, and a box would cost an allocation"
)]
pub(super) enum Sent {
    Answered(Result<CommandResponse, CommandError>),
    /// No node served it, for this reason. It has had no effect.
    Unserved(Error),
}

impl CommandRouter {
    /// Waits until the lock that stopped a command is released. Returns `false` if this node knows no such lock.
    pub(super) async fn wait_for_keys(&self, fenced: &Fenced, deadline: Duration) -> Result<bool> {
        let (Ok(namespace), FencedBy::Lock) =
            (self.store.backend.namespace(&fenced.namespace), fenced.by)
        else {
            return Ok(false);
        };
        let state = self.members.shard_state()?;
        let id = namespace.id();
        let intent = state.intents_in(id, &fenced.span).next().cloned();
        let frozen = state
            .frozen()
            .filter(|piece| piece.namespace == id && piece.span.overlaps(&fenced.span));
        let lock = intent
            .map(Blocker::Intent)
            .or(frozen.map(|piece| Blocker::Frozen(piece.id)));
        match lock {
            Some(lock) => self
                .committer
                .wait_for_unlock(&lock, deadline)
                .await
                .map(|()| true),
            None => Ok(false),
        }
    }

    /// Runs a request in another shard, or has that shard coordinate it.
    pub(super) async fn execute_in_shard(
        &self,
        caller: &Caller,
        shard: ShardId,
        request: &CommandRequest,
        coordinates: bool,
    ) -> Sent {
        if let Err(error) = self.rpc.require_shard_up(shard).await {
            return Sent::Answered(Err(error.into()));
        }
        let mut request = CommandRequest {
            at_least: None,
            is_stale: false,
            ..request.clone()
        };
        let permit = request
            .awaited_key()
            .and_then(|_| self.forwarder.remote_waits.try_acquire().ok());
        if let Some(blocking) = &mut request.blocking
            && permit.is_none()
        {
            blocking.limit = Duration::ZERO;
        }
        let mut absent_at = Vec::new();
        if coordinates {
            // Check the absent watched keys here, because the call to a coordinating shard does not carry
            // their versions.
            match self.coordinator.check_absences(&request.watched).await {
                Ok(Some(_)) => {}
                Ok(None) => return Sent::Answered(Ok(CommandResponse::aborted())),
                Err(error) => return Sent::Answered(Err(error.into())),
            }
        } else if request.watched.iter().any(|it| it.absent_at.is_some()) {
            absent_at.extend(request.watched.iter().map(|it| it.absent_at));
        }
        let mut watched = Vec::with_capacity(request.watched.len());
        for Watched {
            ns, key, version, ..
        } in std::mem::take(&mut request.watched)
        {
            if self.store.replaced(caller, &ns).is_some() {
                return Sent::Answered(Ok(CommandResponse::aborted()));
            }
            watched.push(WatchedKey {
                namespace: ns.name().to_owned(),
                key,
                version,
            });
        }
        let slot = self.forwarder.slots.take();
        let delivery = Delivery {
            id: request
                .writes()
                .then(|| slot.request_id(|| self.store.random())),
            ..Delivery::default()
        };
        let call = CommandCall {
            request: Bytes::new(),
            watched,
            only_resolves: false,
            coordinates,
            absent_at,
        };
        let mut sent = self.deliver(caller, shard, &request, call, delivery).await;
        drop(slot);
        if let Sent::Answered(Ok(response)) = &mut sent {
            response.index = None;
            if !response.is_aborted && response.db != request.db {
                // Catch up, because the request may have created the selected database. Ignore errors: the request is
                // already applied.
                let _ = self.store.read_barrier(false, None).await;
            }
        }
        sent
    }

    /// Sends the request to `shard`. If the answer is lost, finds out whether the request was applied.
    async fn deliver(
        &self,
        caller: &Caller,
        shard: ShardId,
        request: &CommandRequest,
        mut call: CommandCall,
        delivery: Delivery,
    ) -> Sent {
        call.request = wire::encode_request(caller, request, delivery).into();
        let (error, sent_at) = loop {
            if let Err(error) = self.rpc.require_client().await {
                return Sent::Answered(Err(error.into()));
            }
            let sent_at = self.store.clock().monotonic();
            let guard = OnCancel::new(|| {
                if delivery.id.is_some() && !call.coordinates {
                    let rpc = Arc::clone(&self.rpc);
                    let call = CommandCall::settlement(caller, request, delivery);
                    dedup::withdraw(async move { rpc.try_shard(shard, &call).await });
                }
            });
            let answer = self.send(shard, request, &call).await;
            guard.disarm();
            self.forwarder.record_completed_scripts(request, &answer);
            match answer {
                Ok(Some(response)) => return Sent::Answered(Ok(response)),
                // The keys were busy, or the receiver is no longer the leader.
                Ok(None) => {}
                Err(CommandError::Failed(error)) if is_node_failure(&error) => {
                    break (*error, sent_at);
                }
                Err(error) => return Sent::Answered(Err(error)),
            }
        };
        if error.code != Code::OutcomeUnknown {
            return Sent::Unserved(error);
        }
        if call.coordinates {
            return Sent::Answered(Err(error.into()));
        }
        if delivery.id.is_some() && !planted::is(Bug::RetryAtNewOwner) {
            let call = CommandCall::settlement(caller, request, delivery);
            match self.settle(shard, request, &call).await {
                Ok(response) if is_withdrawal(&response) => {}
                answer => return Sent::Answered(answer),
            }
            if self.store.clock().monotonic() >= sent_at + SETTLE_LIMIT {
                return Sent::Answered(Err(error.into()));
            }
        }
        match self.forwarder.require_safe_retry(request) {
            Ok(()) => Sent::Unserved(Error::new(Code::NoLeader, "its leader failed")),
            Err(refusal) => Sent::Answered(Err(refusal.into())),
        }
    }

    /// Asks `shard` for the outcome of an unanswered attempt, and retries until it answers or the request timeout
    /// passes.
    async fn settle(
        &self,
        shard: ShardId,
        request: &CommandRequest,
        call: &CommandCall,
    ) -> Result<CommandResponse, CommandError> {
        let deadline = self.store.clock().monotonic() + self.members.request_timeout();
        let mut backoff = Backoff::for_failover();
        loop {
            // If this call fails, the outcome of the original attempt is still unknown, so ask again.
            let cause = match self.send(shard, request, call).await {
                Ok(Some(response)) => return Ok(response),
                Err(reply) if reply.is_result() => return Err(reply),
                Err(CommandError::Failed(error)) => error.detail,
                Ok(None) | Err(_) => "its leader is busy".to_owned(),
            };
            if cause == REPLY_LOST
                || self.store.clock().monotonic() >= deadline
                || self.store.is_draining()
            {
                let cause = cause.trim_end_matches("; nothing was written");
                let detail = format!("shard {shard} may have run the command: {cause}");
                return Err(Error::new(Code::OutcomeUnknown, detail).into());
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn send(
        &self,
        shard: ShardId,
        request: &CommandRequest,
        call: &CommandCall,
    ) -> AttemptResult {
        let (_, bytes) = self.rpc.try_shard(shard, call).await?;
        decode(&bytes, request, call.only_resolves)
    }
}

fn decode(bytes: &[u8], request: &CommandRequest, only_resolves: bool) -> AttemptResult {
    let unreadable = || Error::new(Code::OutcomeUnknown, "cannot decode the shard's reply");
    match wire::decode_answer_to(request, bytes).ok_or_else(unreadable)? {
        Ok(Some(response)) if only_resolves && response.blocked.is_some() => Ok(Some(response)),
        Ok(Some(response)) if !response.is_for(request) => Err(unreadable().into()),
        answer => answer,
    }
}
