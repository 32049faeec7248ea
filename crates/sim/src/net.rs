//! A simulated network with delays, message loss, duplication and partitions, all determined by the seed.
//!
//! It provides only the guarantees of [`Transport`]: messages of one class between two nodes arrive in order, messages
//! from a node's earlier incarnation are dropped, and any message may be lost or delayed. It is harsher in one respect:
//! consensus messages may arrive a second time, much later.
//!
//! Snapshot transfers use ordinary messages and can be interrupted at any point.
//!
//! Each node's build has a newest format version. Otherwise all builds behave alike. Sending a build a log entry that
//! it cannot apply is a violation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_io::checksum::xxh3_64_seeded;
use firn_io::rng::Rng;
use firn_replica::command::Command;
use firn_replica::message::Request;
use firn_replica::transport::{Class, Peer, Transport, TransportError};
use firn_replica::types::{Entry, Payload};
use firn_replica::{LogId, Node, NodeId, formats};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::invariants::InvariantChecker;

/// Message loss, duplication and delay.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NetworkFaults {
    /// Probability that a message is lost.
    pub loss: f64,
    /// Probability that a message is delivered twice.
    pub repeat: f64,
    /// The longest delay, in milliseconds.
    pub max_delay_ms: u64,
    /// Maximum delay of a duplicate after the original, in milliseconds.
    pub repeat_ms: u64,
}

/// A healthy network.
pub const HEALTHY: NetworkFaults = NetworkFaults {
    loss: 0.0,
    repeat: 0.0,
    max_delay_ms: 2,
    repeat_ms: 0,
};

struct State {
    rng: Rng,
    /// The running nodes by id, each with its incarnation number.
    nodes: BTreeMap<NodeId, (u64, Node)>,
    /// Blocked links, as `(from, to)`.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// The nodes whose process was killed while their machine stays up, so that connections to them are refused.
    dead: BTreeSet<NodeId>,
    /// Pairs `(observer, node)` where the observer's connections are refused, so that it believes a running node to be
    /// dead.
    refused: BTreeSet<(NodeId, NodeId)>,
    /// Signalled when `dead` or `refused` grows.
    refusal: Arc<Notify>,
    /// The protocol version of each node's build. Nodes without an entry have the newest.
    versions: BTreeMap<NodeId, u16>,
    /// The minimum protocol version that each node accepts from peers.
    min_version: BTreeMap<NodeId, u16>,
    /// The version negotiated in the last handshake between two nodes. Cleared when the first node restarts.
    negotiated: BTreeMap<(NodeId, NodeId), u16>,
    /// The current addresses of nodes that have moved.
    moved: BTreeMap<NodeId, String>,
    /// Addresses learned outside the membership, as `(observer, node, address)`.
    discovered: BTreeSet<(NodeId, NodeId, String)>,
    network_faults: NetworkFaults,
    /// The tasks that cut and restore a link again and again.
    flaps: Vec<AbortHandle>,
    /// For each node, the signal that fails all unanswered calls to it when its connections are reset.
    resets: BTreeMap<NodeId, Arc<Notify>>,
    /// The time that every message takes, before any random delay.
    latency: Duration,
    /// The arrival time of the last message per link and class, used to keep messages in order.
    last: BTreeMap<(NodeId, NodeId, Class), Instant>,
    /// A running hash of every message and its arrival time.
    trace: u64,
    delivered: u64,
    origin: Instant,
}

impl State {
    fn version(&self, id: NodeId) -> u16 {
        self.versions.get(&id).copied().unwrap_or(formats::NEWEST)
    }

    /// Negotiates the protocol version between two nodes. Returns `None` if they are incompatible.
    fn negotiate(&self, a: NodeId, b: NodeId) -> Option<u16> {
        let min_version = |id| self.min_version.get(&id).copied().unwrap_or(0);
        let version = self.version(a).min(self.version(b));
        let needed = min_version(a).max(min_version(b));
        (version >= needed).then_some(version)
    }
}

/// The simulated network between all nodes.
pub struct Net(Mutex<State>);

impl fmt::Debug for Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Net")
    }
}

impl Net {
    /// Creates a healthy network without nodes.
    pub fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State {
            rng: Rng::new(seed),
            nodes: BTreeMap::new(),
            cut: BTreeSet::new(),
            dead: BTreeSet::new(),
            refused: BTreeSet::new(),
            refusal: Arc::default(),
            versions: BTreeMap::new(),
            min_version: BTreeMap::new(),
            negotiated: BTreeMap::new(),
            moved: BTreeMap::new(),
            discovered: BTreeSet::new(),
            network_faults: HEALTHY,
            flaps: Vec::new(),
            resets: BTreeMap::new(),
            latency: Duration::ZERO,
            last: BTreeMap::new(),
            trace: 0,
            delivered: 0,
            origin: Instant::now(),
        })))
    }

    /// When the simulation began.
    pub fn origin(&self) -> Instant {
        self.0.lock().origin
    }

    /// A hash of all events so far. Identical runs have the same hash.
    pub fn trace(&self) -> u64 {
        self.0.lock().trace
    }

    /// The number of messages delivered.
    pub fn delivered(&self) -> u64 {
        self.0.lock().delivered
    }

    /// Connects a started node to the network.
    pub fn join(&self, id: NodeId, incarnation: u64, node: Node) {
        let state = &mut *self.0.lock();
        state.negotiated.retain(|(from, _), _| *from != id);
        state.dead.remove(&id);
        state.nodes.insert(id, (incarnation, node));
    }

    /// Disconnects a node from the network.
    pub fn leave(&self, id: NodeId) {
        self.0.lock().nodes.remove(&id);
    }

    /// Makes the machine of a killed node refuse connections, until the node starts again.
    pub fn close_port(&self, id: NodeId) {
        let state = &mut *self.0.lock();
        state.dead.insert(id);
        state.refusal.notify_waiters();
    }

    /// Resets the connections to the running node `id`, and refuses new ones from `observer`, which then believes that
    /// the node's process is dead. Messages still arrive unless the link is also [cut](Self::cut), as if the refusals
    /// were intermittent.
    pub fn refuse(&self, observer: NodeId, id: NodeId) {
        self.reset(id);
        let state = &mut *self.0.lock();
        state.refused.insert((observer, id));
        state.refusal.notify_waiters();
    }

    fn is_refused(&self, observer: NodeId, id: NodeId) -> bool {
        let state = self.0.lock();
        let is_cut = state.cut.contains(&(observer, id)) || state.cut.contains(&(id, observer));
        state.refused.contains(&(observer, id)) || state.dead.contains(&id) && !is_cut
    }

    /// Blocks messages from `from` to `to`.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.0.lock().cut.insert((from, to));
    }

    /// Unblocks messages from `from` to `to`.
    pub fn unblock(&self, from: NodeId, to: NodeId) {
        self.0.lock().cut.remove(&(from, to));
    }

    /// Blocks and unblocks messages from `from` to `to` so many times, in the background.
    pub fn flap(self: &Arc<Self>, from: NodeId, to: NodeId, times: u64, mut rng: Rng) {
        let net = Arc::clone(self);
        let task = tokio::spawn(async move {
            for _ in 0..times {
                net.cut(from, to);
                sleep(Duration::from_millis(rng.between(20, 300))).await;
                net.unblock(from, to);
                sleep(Duration::from_millis(rng.between(20, 300))).await;
            }
        });
        self.0.lock().flaps.push(task.abort_handle());
    }

    /// Ends all faults of the network.
    pub fn heal(&self) {
        for flap in self.0.lock().flaps.drain(..) {
            flap.abort();
        }
        self.unblock_all();
        self.set_network_faults(HEALTHY);
    }

    /// Breaks the connections to a node. Their unanswered calls fail, whether or not the node gets them.
    pub fn reset(&self, id: NodeId) {
        if let Some(reset) = self.0.lock().resets.get(&id) {
            reset.notify_waiters();
        }
    }

    /// Waits for the response of a call to a node, or for the next [reset](Self::reset).
    pub(crate) fn unless_reset(
        &self,
        to: NodeId,
        response: impl Future<Output = Result<Bytes, TransportError>> + Send + 'static,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let reset = Arc::clone(self.0.lock().resets.entry(to).or_default()).notified_owned();
        Box::pin(async move {
            tokio::select! {
                biased;
                () = reset => Err(TransportError::Lost("the connection was reset".into())),
                response = response => response,
            }
        })
    }

    /// Unblocks all links.
    pub fn unblock_all(&self) {
        let state = &mut *self.0.lock();
        state.cut.clear();
        state.refused.clear();
    }

    /// The blocked links, as `(from, to)`.
    pub fn cuts(&self) -> Vec<(NodeId, NodeId)> {
        self.0.lock().cut.iter().copied().collect()
    }

    /// Sets the protocol version of a node's build. Call it while the node is stopped.
    pub fn set_version(&self, id: NodeId, version: u16) {
        self.0.lock().versions.insert(id, version);
    }

    /// Resets a starting node's minimum peer version, which its previous incarnation may have raised.
    pub fn reset_min_version(&self, id: NodeId) {
        self.0.lock().min_version.remove(&id);
    }

    /// Moves a node to a new address. Its old address stops working.
    pub fn relocate(&self, id: NodeId, address: &str) {
        self.0.lock().moved.insert(id, address.to_owned());
    }

    /// Tells node `observer` that node `id` may be at `address`.
    pub fn announce_address(&self, observer: NodeId, id: NodeId, address: &str) {
        self.0
            .lock()
            .discovered
            .insert((observer, id, address.to_owned()));
    }

    /// Whether a node is at this address.
    fn is_at(&self, at: &Peer) -> bool {
        let state = self.0.lock();
        let moved = state.moved.get(&at.id);
        moved.is_none_or(|address| *address == at.address)
    }

    /// Whether `from` can reach `to`, at the given address or at one that it has learned.
    fn can_reach(&self, from: NodeId, to: &Peer) -> bool {
        let state = self.0.lock();
        let Some(address) = state.moved.get(&to.id) else {
            return true;
        };
        *address == to.address || state.discovered.contains(&(from, to.id, address.clone()))
    }

    /// Which version of the protocol the build of a node speaks.
    pub fn version(&self, id: NodeId) -> u16 {
        self.0.lock().version(id)
    }

    /// Performs the handshake between two nodes and returns the negotiated version.
    fn handshake(&self, a: NodeId, b: NodeId) -> Option<u16> {
        let state = &mut *self.0.lock();
        let version = state.negotiate(a, b)?;
        state
            .negotiated
            .extend([((a, b), version), ((b, a), version)]);
        Some(version)
    }

    /// Sets message loss, duplication and delay.
    pub fn set_network_faults(&self, network_faults: NetworkFaults) {
        self.0.lock().network_faults = network_faults;
    }

    /// Makes every message take this much longer.
    pub fn set_latency(&self, latency: Duration) {
        self.0.lock().latency = latency;
    }

    fn longest_round_trip(&self) -> Duration {
        let state = self.0.lock();
        (state.latency + Duration::from_millis(state.network_faults.max_delay_ms)) * 2
    }

    /// Mixes an event into the trace hash.
    pub fn record_event(&self, what: &[u8], by: u64) {
        let state = &mut *self.0.lock();
        let at = Instant::now().duration_since(state.origin).as_micros() as u64;
        state.trace = xxh3_64_seeded(state.trace ^ by ^ (at << 16), what);
    }

    /// Returns the arrival times of a message and its duplicate, in order. Empty if the message is lost.
    fn send(&self, from: NodeId, to: NodeId, (class, bytes): (Class, &Bytes)) -> Vec<Instant> {
        let state = &mut *self.0.lock();
        let network_faults = state.network_faults;
        let mut arrivals = Vec::new();
        if !state.rng.chance(network_faults.loss) {
            let delay = state.rng.between(0, network_faults.max_delay_ms * 1000);
            let last = state.last.entry((from, to, class));
            let last = last.or_insert_with(Instant::now);
            *last = (*last).max(Instant::now() + state.latency + Duration::from_micros(delay));
            arrivals.push(*last);
        }
        if network_faults.repeat > 0.0
            && state.rng.chance(network_faults.repeat)
            // Never duplicate forwarded requests: a real connection delivers them once, and only a sender that knows
            // their outcome resends them.
            && !matches!(
                Request::decode(bytes),
                Ok(Request::Propose(_) | Request::Forward(_))
            )
        {
            let first = arrivals.first().copied().unwrap_or_else(Instant::now);
            let later = state.rng.between(0, network_faults.repeat_ms * 1000);
            arrivals.push(first + Duration::from_micros(later));
        }
        arrivals
    }

    /// Returns the destination node and its incarnation, if it is running and the link is open.
    fn reach(&self, from: NodeId, to: NodeId) -> Option<(u64, Node)> {
        let state = self.0.lock();
        if state.cut.contains(&(from, to)) {
            return None;
        }
        state.nodes.get(&to).cloned()
    }

    /// Whether messages from this incarnation of the node may still be delivered.
    fn is_current(&self, from: NodeId, incarnation: u64) -> bool {
        let state = self.0.lock();
        let node = state.nodes.get(&from);
        node.is_none_or(|(current, _)| *current == incarnation)
    }

    fn record_message(&self, bytes: &[u8], from: NodeId, to: NodeId) {
        self.record_event(bytes, from << 8 | to);
        self.0.lock().delivered += 1;
    }
}

/// Finds a log entry in a request that would permanently halt a build with this protocol version.
fn unsupported_entry(request: &Bytes, version: u16) -> Option<LogId> {
    if version >= formats::NEWEST {
        return None;
    }
    let Ok(Request::Append(request)) = Request::decode(request) else {
        return None;
    };
    let raises = |entry: &&Entry| match &entry.payload {
        Payload::Command(bytes) => {
            Command::decode(bytes).is_ok_and(|c| c.upgrade_target() > Some(version))
        }
        _ => false,
    };
    request.entries.iter().find(raises).map(|entry| entry.id)
}

/// The network endpoint of one incarnation of a node.
#[derive(Debug)]
pub struct Link {
    /// The network.
    pub net: Arc<Net>,
    /// The id of the node.
    pub from: NodeId,
    /// The incarnation number of the node.
    pub incarnation: u64,
    /// The invariant checker, which is notified of snapshots.
    pub invariant_checker: Arc<InvariantChecker>,
}

/// Delivers one request and its response.
async fn deliver(
    net: Arc<Net>,
    (from, incarnation): (NodeId, u64),
    (to, class): (NodeId, Class),
    (arrives, request): (Instant, Bytes),
    reply_sender: Option<oneshot::Sender<Bytes>>,
    invariant_checker: Arc<InvariantChecker>,
) {
    let version = net.version(to);
    sleep_until(arrives).await;
    if net.version(to) != version {
        // The destination has restarted with another build since the request was sent.
        return;
    }
    if !net.is_current(from, incarnation) {
        return;
    }
    let Some((_, node)) = net.reach(from, to) else {
        return;
    };
    if net.handshake(from, to).is_none() {
        return;
    }
    if let Some(entry) = unsupported_entry(&request, version) {
        let text = format!("node {to} was sent entry {entry}, which its build does not support");
        invariant_checker.violation(text);
    }
    net.record_message(&request, from, to);
    let answer = node.handle(request).await;
    drop(node);
    let Some(&arrives) = net.send(to, from, (class, &answer)).first() else {
        return;
    };
    sleep_until(arrives).await;
    if net
        .reach(to, from)
        .is_some_and(|(now, _)| now == incarnation)
        && let Some(reply_sender) = reply_sender
    {
        net.record_message(&answer, to, from);
        // The caller may have timed out.
        let _ = reply_sender.send(answer);
    }
}

/// The longest time until a caller learns that a message was lost. A real transport pings its connections.
const LOSS_DETECTION: Duration = Duration::from_secs(10);

impl Transport for Link {
    fn call(
        &self,
        to: &Peer,
        class: Class,
        request: Bytes,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        if let (Class::Bulk, Ok(Request::SnapshotInstall { last, .. })) =
            (class, Request::decode(&request))
            && let Some(last) = last
        {
            self.invariant_checker.snapshot_sent(to.id, last.index);
        }
        if !self.net.can_reach(self.from, to) {
            let no_listener = format!("no node is listening at {}", to.address);
            return Box::pin(std::future::ready(Err(TransportError::Unreachable(
                no_listener,
            ))));
        }
        let (reply_sender, outcome) = oneshot::channel();
        let mut reply_sender = Some(reply_sender);
        for arrives in self.net.send(self.from, to.id, (class, &request)) {
            tokio::spawn(deliver(
                Arc::clone(&self.net),
                (self.from, self.incarnation),
                (to.id, class),
                (arrives, request.clone()),
                reply_sender.take(),
                Arc::clone(&self.invariant_checker),
            ));
        }
        self.net.unless_reset(to.id, async move {
            match timeout(time_limit, outcome).await {
                Ok(Ok(answer)) => Ok(answer),
                Ok(Err(_)) => {
                    // The message was lost. The caller finds out only by timing out, or by missing pings.
                    sleep(time_limit.min(LOSS_DETECTION)).await;
                    Err(TransportError::Timeout)
                }
                Err(_) => Err(TransportError::Timeout),
            }
        })
    }

    fn negotiated_version(&self, node: NodeId) -> Option<u16> {
        self.net
            .0
            .lock()
            .negotiated
            .get(&(self.from, node))
            .copied()
    }

    fn add_address(&self, node: NodeId, address: &str) {
        self.net.announce_address(self.from, node, address);
    }

    fn probe(&self, at: &Peer) -> BoxFuture<'static, Result<(), TransportError>> {
        let found = if self.net.is_at(at) {
            Ok(())
        } else {
            Err(TransportError::Unreachable(format!(
                "no node is listening at {}",
                at.address
            )))
        };
        Box::pin(std::future::ready(found))
    }

    fn gone(&self, node: &Peer) -> BoxFuture<'static, ()> {
        let net = Arc::clone(&self.net);
        let from = self.from;
        let id = node.id;
        Box::pin(async move {
            let refusal = Arc::clone(&net.0.lock().refusal);
            while !net.is_refused(from, id) {
                refusal.notified().await;
            }
            sleep(net.longest_round_trip()).await;
        })
    }

    fn raise_min_version(&self, version: u16) {
        let min_version = &mut self.net.0.lock().min_version;
        let before = min_version.entry(self.from).or_default();
        *before = version.max(*before);
    }

    fn set_min_version(&self, version: u16) {
        self.net.0.lock().min_version.insert(self.from, version);
    }
}
