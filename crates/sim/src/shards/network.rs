//! The simulated network for calls between shards.
//!
//! It gives only the guarantees of [`ShardTransport`]: a call arrives at most once, and only at a node of the right
//! shard. Calls may overtake each other, and may arrive after their sender has timed out or died. A paused node neither
//! sends nor receives, and a killed one never does again. Cuts within a cluster also apply to calls.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_io::rng::Rng;
use firn_replica::NodeId;
use firn_replica::sim_control::SimProcess;
use firn_replica::transport::TransportError;
use firn_service::shard::{Identity, ShardPeer, ShardTransport};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::cluster::{Endpoint, member_of};
use crate::net::Net;

/// The number of a cluster, and the ID of one of its nodes.
pub type Address = (usize, NodeId);

/// Loss and delay of calls and their replies.
#[derive(Clone, Copy, Debug)]
pub struct CallFaults {
    /// Probability that a message is lost.
    pub loss: f64,
    /// The longest ordinary delay, in milliseconds.
    pub max_delay_ms: u64,
    /// Probability that a message takes up to [`MAX_LATE_MS`] instead.
    pub late: f64,
}

impl CallFaults {
    /// A healthy network.
    pub const NONE: Self = Self {
        loss: 0.0,
        max_delay_ms: 2,
        late: 0.0,
    };
}

/// The longest delay of a late message, in milliseconds. It exceeds the timeout of calls.
pub const MAX_LATE_MS: u64 = 4_000;

/// The number of requests that [`ShardNet::sender_of`] searches.
const RECENT_REQUESTS: usize = 32;

struct State {
    rng: Rng,
    /// The running nodes, by the address in their membership record.
    nodes: BTreeMap<String, Endpoint>,
    /// Blocked links, as `(from, to)`.
    cut: BTreeSet<(Address, Address)>,
    faults: CallFaults,
    /// The last requests that arrived, with their senders.
    recent: VecDeque<(Address, Bytes)>,
}

/// The network between all nodes of a store.
pub struct ShardNet {
    state: Mutex<State>,
    /// The network within each cluster.
    clusters: Vec<Arc<Net>>,
}

impl fmt::Debug for ShardNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ShardNet")
    }
}

fn address_of(endpoint: &Endpoint) -> Address {
    (endpoint.cluster, endpoint.node.id())
}

fn name_of(endpoint: &Endpoint) -> String {
    member_of(endpoint.cluster, endpoint.node.id()).address
}

impl ShardNet {
    /// Creates a healthy network between the clusters with these networks.
    pub fn new(seed: u64, clusters: Vec<Arc<Net>>) -> Arc<Self> {
        let state = Mutex::new(State {
            rng: Rng::new(seed),
            nodes: BTreeMap::new(),
            cut: BTreeSet::new(),
            faults: CallFaults::NONE,
            recent: VecDeque::new(),
        });
        Arc::new(Self { state, clusters })
    }

    /// Connects a started node, and returns its transport.
    pub(crate) fn join(self: &Arc<Self>, endpoint: &Endpoint) -> Arc<dyn ShardTransport> {
        let nodes = &mut self.state.lock().nodes;
        nodes.insert(name_of(endpoint), endpoint.clone());
        Arc::new(ShardLink {
            net: Arc::clone(self),
            from: address_of(endpoint),
            process: Arc::clone(&endpoint.process),
        })
    }

    /// Disconnects a killed node.
    pub(crate) fn leave(&self, endpoint: &Endpoint) {
        self.state.lock().nodes.remove(&name_of(endpoint));
    }

    /// Blocks messages from `from` to `to`.
    pub fn cut(&self, from: Address, to: Address) {
        self.state.lock().cut.insert((from, to));
    }

    /// Unblocks all links.
    pub fn unblock_all(&self) {
        self.state.lock().cut.clear();
    }

    /// Changes loss and delay.
    pub fn change_faults(&self, change: impl FnOnce(&mut CallFaults)) {
        change(&mut self.state.lock().faults);
    }

    /// Ends all faults.
    pub fn heal(&self) {
        self.unblock_all();
        self.change_faults(|faults| *faults = CallFaults::NONE);
    }

    /// The node that sent the last request with these bytes in it, if that was recently.
    pub fn sender_of(&self, part: &[u8]) -> Option<Address> {
        let state = self.state.lock();
        let has_part = |request: &Bytes| request.windows(part.len()).any(|found| found == part);
        let found = state.recent.iter().find(|(_, request)| has_part(request));
        found.map(|(from, _)| *from)
    }

    fn remember(&self, from: Address, request: &Bytes) {
        let recent = &mut self.state.lock().recent;
        recent.truncate(RECENT_REQUESTS);
        recent.push_front((from, request.clone()));
    }

    fn is_cut(&self, from: Address, to: Address) -> bool {
        self.state.lock().cut.contains(&(from, to))
            || from.0 == to.0 && self.clusters[from.0].cuts().contains(&(from.1, to.1))
    }

    /// The node that would accept a connection.
    fn connect(&self, from: Address, store: Identity, to: &ShardPeer) -> Option<Endpoint> {
        let target = self.state.lock().nodes.get(&to.address)?.clone();
        let identity = target.core.shards().members.shard_peer_identity()?;
        let is_meant = (identity.store, identity.shard) == (store.store, to.shard)
            && target.node.id() == to.node;
        // A connection over a cut link usually fails at once. One time in four it does not, as if the sender had not
        // noticed yet.
        let is_down = self.is_cut(from, address_of(&target)) && !self.state.lock().rng.one_in(4);
        (is_meant && !is_down).then_some(target)
    }

    /// Waits while a message travels. Returns whether it arrives.
    async fn carry(&self, from: Address, to: Address, message: &[u8]) -> bool {
        let (delay, is_lost) = {
            let State { rng, faults, .. } = &mut *self.state.lock();
            let max_ms = if rng.chance(faults.late) {
                MAX_LATE_MS
            } else {
                faults.max_delay_ms
            };
            (rng.between(0, max_ms * 1000), rng.chance(faults.loss))
        };
        sleep(Duration::from_micros(delay)).await;
        self.clusters[to.0].record_event(message, to.1);
        !is_lost && !self.is_cut(from, to)
    }

    /// Delivers a request and its reply. `None` means that the sender hears nothing.
    async fn deliver(
        self: Arc<Self>,
        from: Address,
        target: Endpoint,
        request: Bytes,
    ) -> Option<Result<Bytes, TransportError>> {
        let to = address_of(&target);
        let mut reply = None;
        if self.carry(from, to, &request).await {
            self.remember(from, &request);
            let core = target.core;
            let serve = async move { core.shards().rpc.handle_shard_call(request).await };
            reply = target.process.spawn(serve).await.ok().flatten();
        } else if self.state.lock().rng.one_in(2) {
            return None;
        }
        let arrives = self.carry(to, from, reply.as_deref().unwrap_or(&[])).await;
        if !arrives && self.state.lock().rng.one_in(2) {
            return None;
        }
        let reset = || TransportError::Lost("the connection was reset".into());
        Some(reply.filter(|_| arrives).ok_or_else(reset))
    }
}

/// The transport of one incarnation of a node.
#[derive(Debug)]
struct ShardLink {
    net: Arc<ShardNet>,
    from: Address,
    process: Arc<SimProcess>,
}

impl ShardTransport for ShardLink {
    fn call(
        &self,
        identity: Identity,
        to: &ShardPeer,
        request: Bytes,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let (net, from, to) = (Arc::clone(&self.net), self.from, to.clone());
        // Run the call in the node's process, so that it pauses and dies with the node. The caller may be a task
        // outside that process.
        let call = self.process.spawn(async move {
            let Some(target) = net.connect(from, identity, &to) else {
                sleep(Duration::from_millis(1)).await;
                return Err(TransportError::Unreachable("connection refused".into()));
            };
            let target_net = Arc::clone(&net.clusters[target.cluster]);
            let delivery = tokio::spawn(net.deliver(from, target, request));
            let reply = timeout(time_limit, async {
                match delivery.await {
                    Ok(Some(reply)) => reply,
                    _ => pending().await,
                }
            });
            let reply = async { reply.await.unwrap_or(Err(TransportError::Timeout)) };
            target_net.unless_reset(to.node, reply).await
        });
        Box::pin(async move {
            match call.await {
                Ok(result) => result,
                Err(_) => pending().await,
            }
        })
    }
}
