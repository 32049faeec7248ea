//! Service-layer calls between nodes: requests forwarded to the leader, and broadcasts.
//!
//! The payload is opaque to this crate. A call that was delivered may have been executed even if its response is lost.
//!
//! A transaction that has had a conflict reserves the keys that it read. The leader delays forwarded writes to reserved
//! keys. After 50 ms, or 200 ms if the request has one write, it refuses them as *failed* with the text `delayed`. The
//! follower then sends each write in a request of its own, and restarts its timeout.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use firn_common::{BoxFuture, cancellation};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::command::Write;
use crate::error::{Error, Result};
use crate::message::{Refusal, Request, Response};
use crate::node::{Inner, Leader, MAINTENANCE_INTERVAL, Node};
use crate::transport::{Class, Peer, TransportError};
use crate::types::NodeId;

/// Handler for calls from other nodes. Returns `None` if the outcome is unknown.
pub type CallHandler = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// Decides whether writes that another node forwarded must wait. If so, it returns a future that resolves when they may
/// be proposed.
pub type WriteGate = Arc<dyn Fn(&[Write]) -> Option<BoxFuture<'static, ()>> + Send + Sync>;

/// How long calls to a leader are suspended after one failed to reach it.
const FORWARD_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum time for which the write gate delays a forwarded request that has one write.
const MAX_DELAY: Duration = Duration::from_millis(200);
/// Maximum time for which the write gate delays a request that has several writes. It is shorter, because perhaps only
/// one of them must wait.
const MAX_SHARED_DELAY: Duration = Duration::from_millis(50);
/// The timeout of a slow call while the leader stays the same.
const SLOW_CALL_TIMEOUT: Duration = Duration::from_secs(240);
/// Poll interval while a former leader waits for the requests of other nodes to end.
const FINISH_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of queued broadcasts per peer, and the timeout for each.
const BROADCAST_QUEUE_LEN: usize = 1 << 10;
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of the calls that a node serves and sends.
#[derive(Default)]
pub(super) struct Calls {
    call_handler: Mutex<Option<CallHandler>>,
    /// The number of writes and calls of other nodes that this node is serving.
    forwarded_requests: AtomicUsize,
    /// The check that may delay forwarded writes.
    write_gate: Mutex<Option<WriteGate>>,
    /// Per-peer queues of the calls sent by [`Node::broadcast`].
    broadcast_queues: Mutex<BTreeMap<NodeId, mpsc::Sender<(Peer, Bytes)>>>,
    /// A leader that a forwarded call failed to reach, and the monotonic time until which it is sent no calls.
    forward_backoff: Mutex<Option<(NodeId, Duration)>>,
}

impl Calls {
    pub(super) fn begin_request(&self) -> RunningRequest<'_> {
        self.forwarded_requests.fetch_add(1, Ordering::AcqRel);
        RunningRequest(&self.forwarded_requests)
    }
}

/// Counts a forwarded request as running until it is dropped.
pub(super) struct RunningRequest<'a>(&'a AtomicUsize);

impl Drop for RunningRequest<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Node {
    /// Whether this node is the leader.
    pub fn is_leader(&self) -> bool {
        matches!(self.inner.leader(), Leader::Me)
    }

    /// Whether requests may be waiting for longer than their clients do, because the node has no leader or has just
    /// been frozen. A front end should then cancel the requests of clients that have left.
    pub fn is_interrupted(&self) -> bool {
        let inner = &self.inner;
        let has_leader = match inner.leader() {
            Leader::Me => true,
            Leader::Other(_) => {
                let now = inner.now();
                inner.stall_detector.silence(now) < inner.options.timing.election_max
            }
            Leader::Isolated | Leader::Unknown => false,
        };
        !has_leader || inner.is_thawing()
    }

    /// Whether the process has just resumed from a freeze (see `stall_detector`). Requests should not be forwarded
    /// until this is false again, because their clients may have left.
    pub fn is_thawing(&self) -> bool {
        self.inner.is_thawing()
    }

    /// After a transfer, waits until the other nodes have stopped sending requests to this one, and have their
    /// responses. A node that stopped at once would leave their outcomes unknown.
    pub fn finish_forwarded_requests(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let inner = &self.inner;
            let heartbeat = inner.options.timing.heartbeat;
            // The others learn of the new leader with its first heartbeat.
            sleep(heartbeat * 2).await;
            while inner.calls.forwarded_requests.load(Ordering::Acquire) > 0 {
                sleep(FINISH_POLL_INTERVAL).await;
            }
            // Allow time for the last response to be sent.
            sleep(FINISH_POLL_INTERVAL).await;
        })
    }

    /// The timeout for a request to the cluster.
    pub fn request_timeout(&self) -> Duration {
        self.inner.options.request_timeout
    }

    /// Whether the leader is another node that this one can call.
    pub fn can_forward(&self) -> bool {
        self.inner.forward_target().is_some()
    }

    /// Forwards a call to the leader. Returns `None` if it was not executed because it was undeliverable or refused.
    ///
    /// A call that `may_be_slow` may exceed the request timeout, for as long as this node sees the same leader.
    ///
    /// # Errors
    /// The outcome of the call is unknown.
    pub fn forward(&self, call: Bytes, may_be_slow: bool) -> BoxFuture<'_, Result<Option<Bytes>>> {
        Box::pin(async move {
            self.inner.wait_thawed().await;
            if cancellation::is_cancelled() {
                return Ok(None);
            }
            let Some(leader) = self.inner.forward_target() else {
                return Ok(None);
            };
            let request = Request::Forward(call);
            let limit = self.request_timeout();
            let send = |limit| self.inner.call_peer(&leader, Class::Call, &request, limit);
            let answer = if may_be_slow {
                tokio::select! {
                    biased;
                    answer = send(limit.max(SLOW_CALL_TIMEOUT)) => answer,
                    () = self.inner.leader_lost_after(&leader, limit) => Err(TransportError::Timeout),
                }
            } else {
                send(limit).await
            };
            match answer {
                Ok(Response::Forward(answer)) => Ok(Some(answer)),
                Ok(Response::Refused(Refusal::NotLeader(_))) => Ok(None),
                Ok(other) => Err(Error::Unknown(format!(
                    "unexpected response from the leader: {other:?}"
                ))),
                Err(TransportError::Unreachable(_)) => {
                    // Suspend calls for a while, so that requests run on this node without trying the leader first.
                    let now = self.inner.node_env.env.clock.monotonic();
                    *self.inner.calls.forward_backoff.lock() =
                        Some((leader.id, now + FORWARD_BACKOFF));
                    Ok(None)
                }
                Err(error) => Err(Error::Unknown(format!(
                    "request to the leader failed: {error}"
                ))),
            }
        })
    }

    /// Like [`Node::forward`], but stops waiting once the leader has fallen silent and been replaced. A slow leadership
    /// transfer looks the same, so the caller should be able to repeat the call or look up its outcome.
    ///
    /// # Errors
    /// The outcome of the call is unknown.
    pub fn forward_until_failover(
        &self,
        call: Bytes,
        may_be_slow: bool,
    ) -> BoxFuture<'_, Result<Option<Bytes>>> {
        Box::pin(async move {
            self.inner.wait_thawed().await;
            let (term, _) = self.inner.term_and_leader();
            tokio::select! {
                biased;
                answer = self.forward(call, may_be_slow) => answer,
                () = self.inner.failed_over(term) => Err(Error::Unknown("the leader was replaced".into())),
            }
        })
    }

    /// Sends a call once to another member. Without an answer, it may or may not have been executed.
    pub fn call_member(&self, id: NodeId, call: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let address = self.inner.status().membership.nodes.remove(&id)?.address;
            let peer = Peer { id, address };
            let request = Request::Forward(call);
            let limit = self.request_timeout();
            match self
                .inner
                .call_peer(&peer, Class::Call, &request, limit)
                .await
            {
                Ok(Response::Forward(answer)) => Some(answer),
                _ => None,
            }
        })
    }

    /// Broadcasts a call to all other members, in call order. Best effort: unreachable or slow nodes miss it.
    pub fn broadcast(&self, call: &Bytes) {
        let inner = &self.inner;
        let membership = inner.status().membership;
        let mut queues = inner.calls.broadcast_queues.lock();
        queues.retain(|id, _| membership.nodes.contains_key(id));
        for (&id, member) in membership.nodes.iter().filter(|(id, _)| **id != inner.id) {
            let peer = Peer {
                id,
                address: member.address.clone(),
            };
            let queue = queues.entry(id).or_insert_with(|| {
                let (queue, receiver) = mpsc::channel(BROADCAST_QUEUE_LEN);
                let _task = inner.spawn(Arc::clone(inner).send_broadcasts(receiver));
                queue
            });
            let _ = queue.try_send((peer, call.clone()));
        }
    }

    /// Installs the handler for calls from other nodes.
    pub fn set_call_handler(&self, handler: CallHandler) {
        *self.inner.calls.call_handler.lock() = Some(handler);
    }

    /// Installs the check for writes that other nodes forward.
    pub fn set_write_gate(&self, gate: WriteGate) {
        *self.inner.calls.write_gate.lock() = Some(gate);
    }
}

impl Inner {
    /// Waits until the gate admits forwarded writes. Refuses them after a short time, because waiting requests occupy
    /// the connection's flow-control window. The sender then retries each write in a separate request.
    pub(super) async fn pass_write_gate(&self, writes: &[Write]) -> Result<()> {
        let gate = self.calls.write_gate.lock().clone();
        let Some(admitted) = gate.and_then(|gate| gate(writes)) else {
            return Ok(());
        };
        let limit = match writes {
            [_] => MAX_DELAY.min(self.options.request_timeout / 4),
            _ => MAX_SHARED_DELAY,
        };
        timeout(limit, admitted).await.map_err(|_| Error::Delayed)
    }

    /// Resolves when `delay` has passed and this node no longer sees `leader` as the leader.
    async fn leader_lost_after(&self, leader: &Peer, delay: Duration) {
        sleep(delay).await;
        while matches!(self.leader(), Leader::Other(peer) if peer.id == leader.id) {
            sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    async fn send_broadcasts(self: Arc<Self>, mut receiver: mpsc::Receiver<(Peer, Bytes)>) {
        while let Some((peer, call)) = receiver.recv().await {
            let request = Request::Forward(call);
            let sent = self.call_peer(&peer, Class::Call, &request, BROADCAST_TIMEOUT);
            let _ = sent.await;
        }
    }

    /// The leader, if it is another node that this one can call.
    fn forward_target(&self) -> Option<Peer> {
        match self.leader() {
            Leader::Other(peer) => {
                let has_connected = self.member_version(peer.id).is_some();
                let now = self.node_env.env.clock.monotonic();
                let backoff = *self.calls.forward_backoff.lock();
                let is_available = backoff.is_none_or(|(id, until)| id != peer.id || now >= until);
                (has_connected && is_available).then_some(peer)
            }
            _ => None,
        }
    }

    /// Handles a call from another node.
    pub(super) async fn handle_forwarded_call(&self, call: Bytes) -> Response {
        let handler = self.calls.call_handler.lock().clone();
        let Some(handler) = handler else {
            return Response::Refused(Refusal::NotLeader(None));
        };
        let _running = self.calls.begin_request();
        match handler(call).await {
            Some(answer) => Response::Forward(answer),
            None => Response::Refused(Refusal::Unknown(
                "the forwarded request did not complete".into(),
            )),
        }
    }
}
