//! Sends calls to shards: finds a node that can serve a call, and retries where that is safe.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::cancellation::{self, Cancellation};
use firn_replica::shard::{Identity, ShardId};
use firn_replica::transport::TransportError;
use firn_store::backoff::Backoff;
use firn_store::error::{Error, Result, client_left};
use firn_store::line::{RemoteClient, refusal_time};
use tokio::time::{Instant, sleep};

use crate::members::list::{ShardMember, unavailable};
use crate::rpc::Rpc;
use crate::rpc::erased::{AnyCall, AnyValue, downcast};
use crate::rpc::message::{Call, Header, WITH_CLIENT, encode_request, kind, split_response};
use crate::rpc::outage::LeaderCall;
use crate::rpc::transport::{ShardPeer, ShardTransport};

/// A call that takes this long begins to check whether its receiver was replaced.
const SLOW_CALL: Duration = Duration::from_millis(100);
/// A shard that serves no call for this long counts as down. A planned leadership transfer takes less.
const MIN_OUTAGE: Duration = Duration::from_millis(250);

/// Whether a call of this kind continues a commit, or changes the catalog.
fn is_protocol_step(call_kind: u8) -> bool {
    matches!(call_kind, kind::STEP | kind::STEP_WITH_ID | kind::SETTLE)
        || kind::CATALOG_KINDS.contains(&call_kind)
}

/// Whether a call may be abandoned before its timeout, because only the running request depends on it. Protocol steps
/// and changes may not. `SETTLE` may, because it only tells the request the outcome of its write.
fn may_give_up_early(call: &dyn AnyCall) -> bool {
    let properties = call.properties();
    let is_needed = is_protocol_step(properties.kind) && properties.kind != kind::SETTLE;
    !is_needed && !properties.is_change
}

/// Why a busy client's request has stopped waiting for a shard.
const OF_BUSY_CLIENT: &str =
    "the request has stopped waiting, because its client needs the connection";

impl Rpc {
    /// Cancels the running request if its client has disconnected, and a shard has been failing for `MIN_OUTAGE` since
    /// the monotonic time `since`. Call it before a retry.
    pub fn cancel_if_client_left(&self, since: Duration) {
        if self.store.clock().monotonic() >= since + MIN_OUTAGE {
            Cancellation::current().cancel_if_client_left();
        }
    }

    /// Checks that the client still waits for the running request. Call it before a write goes to a shard.
    ///
    /// # Errors
    /// The request is cancelled.
    pub async fn require_client(&self) -> Result<()> {
        self.store.backend.wait_thawed().await;
        if cancellation::is_cancelled() {
            return Err(client_left());
        }
        Ok(())
    }

    /// Sends a call to a shard, which may be this node's own.
    ///
    /// # Errors
    /// The call's own error; `no_leader` if no node served it in time; `outcome_unknown` if it may have been served,
    /// and is not repeatable or [is a change](Call::is_change). Any other call that fails may have been served, too.
    pub async fn call_shard<C: Call>(&self, shard: ShardId, call: &C) -> Result<C::Reply> {
        downcast(self.send_to_shard(shard, call).await?.1)
    }

    /// Like [`Rpc::call_shard`], and also returns the node that served the call.
    pub(crate) async fn call_shard_node<C: Call>(
        &self,
        shard: ShardId,
        call: &C,
    ) -> Result<(ShardPeer, C::Reply)> {
        let (peer, reply) = self.send_to_shard(shard, call).await?;
        Ok((peer, downcast(reply)?))
    }

    fn send_to_shard<'a>(
        &'a self,
        shard: ShardId,
        call: &'a dyn AnyCall,
    ) -> BoxFuture<'a, Result<(ShardPeer, AnyValue)>> {
        Box::pin(async move {
            if !is_protocol_step(call.properties().kind) {
                self.members.require_membership()?;
            }
            if self.is_for_busy_client(shard) && may_give_up_early(call) {
                return Box::pin(self.call_for_busy_client(shard, call)).await;
            }
            if self.outage_of(shard).is_none() {
                return self.call_until_served(shard, call).await;
            }
            Box::pin(self.call_during_outage(shard, call)).await
        })
    }

    async fn call_for_busy_client(
        &self,
        shard: ShardId,
        call: &dyn AnyCall,
    ) -> Result<(ShardPeer, AnyValue)> {
        let silent = || unavailable(shard, &format!("it does not answer; {OF_BUSY_CLIENT}"));
        if self.is_silent_for_busy_client(shard) {
            return Err(silent());
        }
        tokio::select! {
            biased;
            served = self.call_until_served(shard, call) => served,
            () = self.wait_for_silence(shard) => {
                if call.properties().is_repeatable {
                    return Err(silent());
                }
                Err(silent().after_commit())
            }
        }
    }

    async fn call_during_outage(
        &self,
        shard: ShardId,
        call: &dyn AnyCall,
    ) -> Result<(ShardPeer, AnyValue)> {
        let properties = call.properties();
        if !properties.is_repeatable || properties.is_change {
            self.require_shard_up(shard).await?;
            return self.call_until_served(shard, call).await;
        }
        // Send the call while probing the shard: even a node without a leader can serve some calls, such as a stale
        // read.
        tokio::select! {
            biased;
            served = self.call_until_served(shard, call) => served,
            Err(error) = self.require_shard_up(shard) => Err(error),
        }
    }

    async fn call_until_served(
        &self,
        shard: ShardId,
        call: &dyn AnyCall,
    ) -> Result<(ShardPeer, AnyValue)> {
        let properties = call.properties();
        let began = self.store.clock().monotonic();
        let deadline = began + self.members.request_timeout();
        let refusal_time = refusal_time().filter(|_| may_give_up_early(call));
        let mut backoff = Backoff::for_failover();
        let mut may_have_changed = false;
        loop {
            if !properties.is_repeatable {
                self.require_client().await?;
            }
            let error = match self.send_once(shard, call).await {
                Ok(served) => return Ok(served),
                Err(error) => error,
            };
            may_have_changed |= error.code == Code::OutcomeUnknown && properties.is_change;
            let may_retry = match error.code {
                Code::NoLeader => true,
                Code::OutcomeUnknown => properties.is_repeatable,
                _ => false,
            };
            if !may_retry {
                return Err(error);
            }
            let delay = backoff.next_delay();
            let is_late = self.store.clock().monotonic() + delay >= deadline;
            let reason = if refusal_time.is_some_and(|time| Instant::now() + delay >= time) {
                Some("the request has stopped waiting, because its deadline is near")
            } else if self.must_make_way(shard) {
                Some("the request has stopped waiting, because other requests need its memory")
            } else if self.is_for_busy_client(shard)
                && may_give_up_early(call)
                && self.is_down_for_busy_client(shard)
            {
                Some(OF_BUSY_CLIENT)
            } else {
                None
            };
            if is_late || self.store.is_draining() || reason.is_some() {
                let cause = match reason {
                    Some(reason) => format!("{}; {reason}", error.detail),
                    None => error.detail,
                };
                let error = unavailable(shard, &cause);
                return Err(if may_have_changed {
                    error.after_commit()
                } else {
                    error
                });
            }
            sleep(delay).await;
            self.cancel_if_client_left(began);
        }
    }

    /// Sends a call once, to the node of a shard that is most likely to serve it.
    pub async fn try_shard<C: Call>(
        &self,
        shard: ShardId,
        call: &C,
    ) -> Result<(ShardPeer, C::Reply)> {
        let (peer, reply) = self.send_once(shard, call).await?;
        Ok((peer, downcast(reply)?))
    }

    async fn send_once(&self, shard: ShardId, call: &dyn AnyCall) -> Result<(ShardPeer, AnyValue)> {
        let properties = call.properties();
        let peer = self.choose_node(shard, properties.needs_leader)?;
        let may_give_up = properties.is_repeatable || properties.can_be_settled;
        let reply = self.send_to_node(&peer, call, may_give_up).await?;
        Ok((peer, reply))
    }

    fn choose_node(&self, shard: ShardId, needs_leader: bool) -> Result<ShardPeer> {
        let node = self.members.shard_node()?;
        let is_own = self.members.shard_state()?.identity.shard == shard;
        if is_own && (!needs_leader || node.is_leader()) {
            let node = node.id();
            let address = String::new();
            return Ok(ShardPeer {
                shard,
                node,
                address,
            });
        }
        let (target, failures) = self.link(shard, |link| (link.target.clone(), link.failures));
        let leader = is_own.then(|| node.leader_id());
        if let Some(target) = target.filter(|peer| leader.is_none_or(|id| id == Some(peer.node))) {
            return Ok(target);
        }
        let members = self.members_of(shard)?;
        let chosen = match leader {
            Some(leader) => members.into_iter().find(|peer| Some(peer.node) == leader),
            None => members.get(failures % members.len().max(1)).cloned(),
        };
        let cause = if is_own {
            "no leader is known"
        } else {
            "the catalog has no address of it; `firn shards add` with one of its nodes reattaches it"
        };
        let chosen = chosen.ok_or_else(|| Error::new(Code::NoLeader, cause))?;
        self.link(shard, |link| link.target = Some(chosen.clone()));
        Ok(chosen)
    }

    /// The nodes of a shard, as far as this node knows them.
    pub fn members_of(&self, shard: ShardId) -> Result<Vec<ShardPeer>> {
        let members = if self.members.shard_state()?.identity.shard == shard {
            ShardMember::all_of(self.members.shard_node()?.status().membership)
        } else {
            self.members
                .shard_info(shard)?
                .map_or_else(Vec::new, |info| info.members)
        };
        let peer = |member: ShardMember| ShardPeer {
            shard,
            node: member.node,
            address: member.address,
        };
        Ok(members.into_iter().map(peer).collect())
    }

    /// Sends a call once to one node, which may be this one.
    ///
    /// # Errors
    /// The call's own error; `no_leader` if it was not served; `outcome_unknown` if it may have been.
    pub async fn call_node<C: Call>(&self, peer: &ShardPeer, call: &C) -> Result<C::Reply> {
        downcast(self.send_to_node(peer, call, false).await?)
    }

    /// Sends a call once to one node. With `may_give_up`, the call ends with an unknown outcome once that node is
    /// silent and another one is the leader.
    fn send_to_node<'a>(
        &'a self,
        peer: &'a ShardPeer,
        call: &'a dyn AnyCall,
        may_give_up: bool,
    ) -> BoxFuture<'a, Result<AnyValue>> {
        Box::pin(async move {
            let properties = call.properties();
            self.check_restrictions_for(properties.kind)?;
            let identity = self.members.shard_state()?.identity;
            if peer.shard == identity.shard && peer.node == self.members.shard_node()?.id() {
                return self.serve_call(properties, call.to_value()).await;
            }
            let not_served = |cause: String| Error::new(Code::NoLeader, cause);
            let Some(transport) = self.transport.get() else {
                return Err(not_served("this node is still starting".into()));
            };
            self.store.backend.wait_thawed().await;
            let now = self.store.clock().monotonic();
            self.link(peer.shard, |link| *link.unanswered_since.get_or_insert(now));
            let mut request = call.encode(identity.shard);
            if let Some(client) = RemoteClient::current() {
                request = client.wrap(&WITH_CLIENT, &request);
            }
            // Wait longer than the receiver, whose own timeout yields a more exact error.
            let timeout = self.members.request_timeout() * 3 / 2;
            let unknown = |cause: &dyn std::fmt::Display| {
                let shard = peer.shard;
                let node = peer.node;
                let detail = format!("the request to node {node} of shard {shard} failed: {cause}");
                Error::new(Code::OutcomeUnknown, detail)
            };
            let replaced = async {
                let sent_at = Instant::now();
                sleep(SLOW_CALL).await;
                Box::pin(self.switch_to_successor(transport, identity, peer, sent_at)).await;
            };
            let response = tokio::select! {
                biased;
                response = transport.call(identity, peer, request.into(), timeout) => response,
                () = replaced, if may_give_up => Err(TransportError::Timeout),
            };
            let (header, result) = match response {
                Ok(response) => match decode_response(call, &response) {
                    Some((header, result)) => (Some(header), result),
                    None => (None, Err(unknown(&"its response cannot be decoded"))),
                },
                Err(TransportError::Unreachable(cause)) => {
                    // Some errors of the transport already start with the node's name. Do not repeat it.
                    let node = format!("node {} at {}: ", peer.node, peer.address);
                    let cause = cause.trim_prefix(&node);
                    (None, Err(not_served(format!("{node}{cause}"))))
                }
                Err(error) => (None, Err(unknown(&error))),
            };
            let result = result.map_err(|error| match error.code {
                Code::ShuttingDown => not_served(format!("node {} is shutting down", peer.node)),
                _ => error,
            });
            let code = result.as_ref().err().map(|error| error.code);
            let has_failed = matches!(code, Some(Code::NoLeader | Code::OutcomeUnknown));
            match code {
                _ if has_failed => self.stats.forwarded_failed.add(1),
                Some(Code::WrongShard) => self.stats.forwarded_refused.add(1),
                _ => self.stats.forwarded_ok.add(1),
            }
            self.update_link(peer, header, has_failed);
            result
        })
    }

    /// Waits until `peer` is silent and another node leads its shard. Makes that leader the target of the next call.
    async fn switch_to_successor(
        &self,
        transport: &Arc<dyn ShardTransport>,
        identity: Identity,
        peer: &ShardPeer,
        since: Instant,
    ) {
        // These checks bypass `send_to_node`: a follower's refusal must not count as a failed call, or change the
        // link's target.
        let leads = |member: &ShardPeer| -> BoxFuture<'static, bool> {
            if let Some(node) = self.store.backend.node()
                && member.shard == identity.shard
                && member.node == node.id()
            {
                return Box::pin(ready(node.is_leader()));
            }
            let request = encode_request(identity.shard, &LeaderCall {}).into();
            let response =
                transport.call(identity, member, request, self.members.request_timeout());
            Box::pin(async move {
                let response = response.await.unwrap_or_default();
                matches!(decode_response(&LeaderCall {}, &response), Some((_, Ok(_))))
            })
        };
        let members = self.members_of(peer.shard).unwrap_or_default();
        let detector = self.link(peer.shard, |link| {
            Arc::clone(link.detectors.entry(peer.node).or_default())
        });
        let successor = detector.successor(peer, &members, since, &leads).await;
        self.link(peer.shard, |link| link.target = Some(successor));
    }

    /// Records a shard's version, and chooses the node for the next call: the leader, or else another node.
    fn update_link(&self, peer: &ShardPeer, header: Option<Header>, has_failed: bool) {
        let leader = header.as_ref().and_then(|header| header.leader);
        let version = header.as_ref().map(|header| header.version);
        let address = header.and_then(|header| header.leader_address);
        let other_leader = leader.zip(address).map(|(node, address)| ShardPeer {
            shard: peer.shard,
            node,
            address,
        });
        self.link(peer.shard, |link| {
            link.has_last_call_failed = has_failed;
            if !has_failed {
                link.unanswered_since = None;
            }
            link.seen = link.seen.max(version.unwrap_or_default());
            if link.target.as_ref().is_some_and(|target| target != peer) {
                return;
            }
            if other_leader.is_some() {
                link.target = other_leader;
            } else if has_failed || leader.is_none() {
                link.target = None;
                link.failures += 1;
            }
        });
    }
}

fn decode_response(call: &dyn AnyCall, response: &[u8]) -> Option<(Header, Result<AnyValue>)> {
    let (header, result) = split_response(response)?;
    Some((header, call.decode_result(result)?))
}
