//! Outgoing peer connections. A *channel* is the send queue and connection for one node and class. It connects on the
//! first request.
//!
//! ```text
//!             a call                     welcome
//!   idle ──────────────► connecting ──────────────► connected
//!    ▲  ◄─ backoff ─ failure │                         │ lost, or idle timeout
//!    └───────────────────────┴─────────────────────────┘
//! ```
//!
//! * A call appends its request to the channel's FIFO queue. While the channel connects, each request waits up to its
//!   own timeout. If connecting fails, the queued requests fail, and so do new calls until the backoff expires. The
//!   backoff doubles and has jitter, so that nodes do not reconnect all at once. It ends early when another channel
//!   reaches the node.
//! * The queue is bounded in bytes and in requests. When it is full, calls fail immediately.
//! * A connection stays within the window that the receiver granted (see [`crate::incoming`]).
//! * When a connection is lost, requests that were sent fail with [`TransportError::Lost`] and may have been executed.
//!   Unsent requests fail with [`TransportError::Unreachable`].
//! * A queued request is dropped if its caller has timed out or cancelled the call.
//!
//! A node has one pool of channels for its own cluster, and one for each shard that it calls.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_io::rng::Entropy;
use firn_replica::NodeId;
use firn_replica::shard::types::{Identity, ShardId};
use firn_replica::transport::{Class, Peer, TransportError};
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout, timeout_at};
use tracing::Level;

use crate::address_book::{AddressBook, PeerAddress};
use crate::frame::{Frame, Kind, MAX_BODY_BYTES};
use crate::handshake::{
    Hello, MAX_VERSION, MIN_SHARD_VERSION, Reason, Refusal, SHARD_CLASS_CODE, Welcome,
    check_release, class_code,
};
use crate::incarnations::Incarnations;
use crate::options::{ALPN, PeerOptions};
use crate::presence::Dialed;
use crate::resolver::{Resolver, look_up};
use crate::shard_link::{self, node_number, store_field};
use crate::stats::{Counters, Direction, Registry, add, set};
use crate::versions::PeerVersions;
use crate::wire::{FLUSH_THRESHOLD_BYTES, FramedConnection, Stream, WireError};

/// Maximum number of requests in one queue.
const MAX_QUEUED_REQUESTS: usize = 8192;
/// Close the connection if a request stays unanswered this long, assuming that the peer has lost the request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);

const QUEUED: u8 = 0;
const SENT: u8 = 1;
const CANCELLED: u8 = 2;

type Reply = oneshot::Sender<Result<Bytes, TransportError>>;

/// A queued request.
struct QueuedRequest {
    body: Bytes,
    /// The connection and the caller's timeout race to change this state from [`QUEUED`]. The winner decides whether
    /// the request is sent.
    state: Arc<AtomicU8>,
    reply: Reply,
}

impl QueuedRequest {
    fn fail(self, error: TransportError) {
        // The caller may have dropped the receiver.
        let _ = self.reply.send(Err(error));
    }
}

enum Phase {
    Idle {
        /// End of the reconnect backoff.
        not_before: Option<Instant>,
        /// Error of the last connection or attempt.
        reason: String,
    },
    Running,
}

struct ChannelState {
    phase: Phase,
    failures: u32,
    /// Consecutive failed connection attempts. Selects the next address to try.
    failed_connects: usize,
    first_contact: FirstContact,
    queue: VecDeque<QueuedRequest>,
    queued_bytes: u64,
    /// Whether a channel with a newer address has replaced this one.
    is_retired: bool,
}

impl ChannelState {
    /// Counts a failed connection attempt, and returns the level at which to log it.
    fn record_failed_connect(&mut self, now: Instant) -> Level {
        self.failed_connects += 1;
        match self.first_contact {
            FirstContact::Untried => {
                self.first_contact = FirstContact::ExpectedBy(now + STARTUP_GRACE);
                Level::INFO
            }
            FirstContact::ExpectedBy(deadline) if now >= deadline => {
                self.first_contact = FirstContact::Over;
                Level::WARN
            }
            FirstContact::Over if self.failures == 0 => Level::WARN,
            _ => Level::DEBUG,
        }
    }
}

/// Time for which a channel that has never connected may fail without a warning. A joining node becomes a member
/// before it accepts connections.
const STARTUP_GRACE: Duration = Duration::from_secs(10);

/// The progress of a channel toward its first connection.
#[derive(Clone, Copy)]
enum FirstContact {
    Untried,
    ExpectedBy(Instant),
    /// The channel has connected, or has warned that it cannot.
    Over,
}

/// The send queue and connection for one node and class.
struct Channel {
    peer: Peer,
    /// Insertion number of the channel's address in [`AddressBook`].
    order: u64,
    class: Class,
    state: Mutex<ChannelState>,
    wakeup: AtomicWaker,
    counters: Arc<Counters>,
}

/// The outgoing channels to the nodes of one cluster.
#[derive(derive_more::Debug)]
#[debug("ChannelPool")]
pub(crate) struct ChannelPool {
    /// For the class `shard`: this node's identity, and the shard that it calls.
    shards: Option<(Identity, ShardId)>,
    options: Arc<PeerOptions>,
    incarnations: Arc<Incarnations>,
    versions: Arc<PeerVersions>,
    entropy: Arc<dyn Entropy>,
    runtime: Handle,
    registry: Arc<Registry>,
    channels: Mutex<BTreeMap<(NodeId, Class), Arc<Channel>>>,
    address_book: AddressBook,
    resolver: Arc<Resolver>,
    /// Set if a peer has refused a connection because its cluster has replaced this one. Holds the message for the
    /// operator.
    pub(crate) replacement: Mutex<Option<String>>,
    closed: watch::Receiver<bool>,
}

fn unreachable<T>(detail: impl Into<String>) -> Result<T, TransportError> {
    Err(TransportError::Unreachable(detail.into()))
}

fn unresolved(target: &PeerAddress, error: impl fmt::Display) -> String {
    format!("cannot resolve {}: {error}", target.address)
}

impl ChannelPool {
    pub(crate) fn new(
        options: Arc<PeerOptions>,
        (incarnations, versions): (Arc<Incarnations>, Arc<PeerVersions>),
        entropy: Arc<dyn Entropy>,
        registry: Arc<Registry>,
        (runtime, closed): (Handle, watch::Receiver<bool>),
    ) -> Self {
        Self {
            shards: None,
            options,
            incarnations,
            versions,
            entropy,
            runtime,
            registry,
            channels: Mutex::default(),
            address_book: AddressBook::default(),
            resolver: Resolver::new(),
            replacement: Mutex::default(),
            closed,
        }
    }

    /// Creates the pool for calls to the nodes of shard `to`. It has its own addresses, versions and counters, because
    /// node IDs are unique only within a cluster.
    pub(crate) fn for_shard(&self, from: Identity, to: ShardId) -> Self {
        let pool = Self::new(
            Arc::clone(&self.options),
            (Arc::clone(&self.incarnations), Arc::default()),
            Arc::clone(&self.entropy),
            Arc::default(),
            (self.runtime.clone(), self.closed.clone()),
        );
        Self {
            shards: Some((from, to)),
            resolver: Arc::clone(&self.resolver),
            ..pool
        }
    }

    fn channel(&self, to: &Peer, class: Class) -> Arc<Channel> {
        let mut channels = self.channels.lock();
        let existing = channels.get(&(to.id, class));
        if let Some(channel) = existing.filter(|channel| channel.peer.address == to.address) {
            return Arc::clone(channel);
        }
        let order = self.address_book.add_from_membership(to.id, &to.address);
        if let Some(channel) = existing {
            // This caller may still have an older address. Keep the channel with the newer one.
            if order < channel.order {
                return Arc::clone(channel);
            }
            channel.retire();
        }
        let channel = Arc::new(Channel {
            peer: to.clone(),
            order,
            class,
            state: Mutex::new(ChannelState {
                phase: Phase::Idle {
                    not_before: None,
                    reason: String::new(),
                },
                failures: 0,
                failed_connects: 0,
                first_contact: FirstContact::Untried,
                queue: VecDeque::new(),
                queued_bytes: 0,
                is_retired: false,
            }),
            wakeup: AtomicWaker::new(),
            counters: self.registry.link(to.id, class, Direction::Outgoing),
        });
        channels.insert((to.id, class), Arc::clone(&channel));
        channel
    }

    /// See [`firn_replica::transport::Transport::call`].
    pub(crate) fn call(
        self: &Arc<Self>,
        to: &Peer,
        class: Class,
        body: Bytes,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let deadline = Instant::now() + time_limit;
        let channel = self.channel(to, class);
        let counters = Arc::clone(&channel.counters);
        let queued = self.queue(&channel, body);
        Box::pin(async move {
            let answered = match queued {
                Err(error) => Err(error),
                Ok((state, mut receiver)) => match timeout_at(deadline, &mut receiver).await {
                    Ok(Ok(answer)) => answer,
                    Ok(Err(_)) => Err(TransportError::Lost("this node is shutting down".into())),
                    Err(_) => {
                        let cancelled = state.compare_exchange(
                            QUEUED,
                            CANCELLED,
                            Ordering::AcqRel,
                            Ordering::Acquire,
                        );
                        match cancelled {
                            Ok(_) => unreachable(format!(
                                "node {} at {}: the request could not be sent in time",
                                channel.peer.id, channel.peer.address
                            )),
                            Err(_) => Err(TransportError::Timeout),
                        }
                    }
                },
            };
            if answered.is_err() {
                add(&counters.failures, 1);
            }
            answered
        })
    }

    #[allow(clippy::type_complexity, reason = "the type is used only here")]
    fn queue(
        self: &Arc<Self>,
        channel: &Arc<Channel>,
        body: Bytes,
    ) -> Result<
        (
            Arc<AtomicU8>,
            oneshot::Receiver<Result<Bytes, TransportError>>,
        ),
        TransportError,
    > {
        let (id, address) = (channel.peer.id, &channel.peer.address);
        add(&channel.counters.requests, 1);
        if body.len() > MAX_BODY_BYTES {
            return unreachable(format!(
                "a request of {} bytes exceeds the limit of {MAX_BODY_BYTES}",
                body.len()
            ));
        }
        if *self.closed.borrow() {
            return unreachable("this node is shutting down");
        }
        let limits = self.options.limits(channel.class);
        let state = &mut *channel.state.lock();
        if let Phase::Idle { not_before, reason } = &state.phase {
            if not_before.is_some_and(|not_before| Instant::now() < not_before) {
                return unreachable(format!("node {id} at {address}: {reason}"));
            }
            state.phase = Phase::Running;
            self.runtime
                .spawn(Arc::clone(self).run(Arc::clone(channel)));
        }
        let bytes = body.len() as u64;
        let is_full = !state.queue.is_empty() && state.queued_bytes + bytes > limits.queue_bytes;
        if is_full || state.queue.len() >= MAX_QUEUED_REQUESTS {
            return unreachable(format!(
                "node {id} at {address}: the send queue is full with {} requests ({} bytes); the \
                 limit is {} bytes",
                state.queue.len(),
                state.queued_bytes,
                limits.queue_bytes
            ));
        }
        let (reply, receiver) = oneshot::channel();
        let request_state = Arc::new(AtomicU8::new(QUEUED));
        state.queue.push_back(QueuedRequest {
            body,
            state: Arc::clone(&request_state),
            reply,
        });
        state.queued_bytes += bytes;
        set(&channel.counters.waiting_bytes, state.queued_bytes);
        channel.wakeup.wake();
        Ok((request_state, receiver))
    }

    /// The channel's task: connects and sends requests until the channel becomes idle or fails.
    async fn run(self: Arc<Self>, channel: Arc<Channel>) {
        loop {
            let connecting = timeout(self.options.connect_timeout, self.connect(&channel));
            let mut closed = self.closed.clone();
            let connected = tokio::select! {
                connected = connecting => connected.unwrap_or_else(|_| {
                    let time_limit = self.options.connect_timeout.as_millis();
                    Err(format!("no connection within {time_limit} ms"))
                }),
                _ = closed.wait_for(|closed| *closed) => Err("this node is shutting down".into()),
            };
            let (id, address, class) = (channel.peer.id, &channel.peer.address, channel.class);
            let shard = self.shards.map(|(_, to)| to);
            let reason = match connected {
                Err(reason) => {
                    add(&channel.counters.connect_failures, 1);
                    let level = channel.state.lock().record_failed_connect(Instant::now());
                    match level {
                        Level::WARN => {
                            tracing::warn!(shard, node = id, %address, ?class, "cannot connect: {reason}")
                        }
                        Level::INFO => {
                            tracing::info!(shard, node = id, %address, ?class, "no connection yet: {reason}")
                        }
                        _ => {
                            tracing::debug!(shard, node = id, %address, ?class, "cannot connect: {reason}")
                        }
                    }
                    reason
                }
                Ok((wire, welcome)) => {
                    add(&channel.counters.connects, 1);
                    set(&channel.counters.connected, 1);
                    {
                        let state = &mut *channel.state.lock();
                        state.failures = 0;
                        state.failed_connects = 0;
                        state.first_contact = FirstContact::Over;
                    }
                    self.reset_backoff(id);
                    tracing::debug!(shard, node = id, %address, ?class, "connected");
                    let mut connection = Connection::new(&self, &channel, wire, &welcome);
                    let result = tokio::select! {
                        result = poll_fn(|cx| connection.poll(cx)) => result,
                        _ = closed.wait_for(|closed| *closed) => {
                            Err(WireError::Protocol("this node is shutting down".into()))
                        }
                    };
                    set(&channel.counters.connected, 0);
                    match result {
                        Ok(()) => {
                            if channel.try_set_idle() {
                                return;
                            } else {
                                continue;
                            }
                        }
                        Err(error) => {
                            add(&channel.counters.losses, 1);
                            let reason = format!("peer connection closed: {error}");
                            tracing::info!(shard, node = id, %address, ?class, "{reason}");
                            connection.fail_in_flight(&reason);
                            reason
                        }
                    }
                }
            };
            channel.fail(&reason, &self.options, &*self.entropy);
            return;
        }
    }

    /// Cancels the backoff of all channels to `node`, which is probably reachable now.
    fn reset_backoff(&self, node: NodeId) {
        for channel in self.channels.lock().values() {
            if channel.peer.id == node
                && let Phase::Idle { not_before, .. } = &mut channel.state.lock().phase
            {
                *not_before = None;
            }
        }
    }

    /// Adds a candidate address for a node.
    pub(crate) fn add_address(&self, node: NodeId, address: &str) {
        self.address_book.add_discovered(node, address);
        self.reset_backoff(node);
    }

    /// Checks that the node completes a handshake at the given address.
    pub(crate) async fn probe(&self, at: &Peer) -> Result<(), TransportError> {
        let channel = Channel::for_probe(at);
        let target = PeerAddress {
            address: at.address.clone(),
            in_membership: false,
            order: 0,
        };
        let time_limit = self.options.connect_timeout;
        let connecting = async {
            // Bypass the resolver's cache, because a probe must also test that the name resolves.
            let found = look_up(target.address.clone()).await;
            let found = found.map_err(|error| unresolved(&target, error))?;
            self.connect_to(&channel, &target, found).await
        };
        match timeout(time_limit, connecting).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(reason)) => unreachable(reason),
            Err(_) => unreachable(format!(
                "no connection within {} ms",
                time_limit.as_millis()
            )),
        }
    }

    /// Makes one attempt to connect to a member, regardless of any backoff.
    pub(crate) async fn dial(&self, peer: &Peer) -> Dialed {
        let target = PeerAddress {
            address: peer.address.clone(),
            in_membership: true,
            order: 0,
        };
        let dialing = async {
            let found = self.resolver.resolve(&target.address).await;
            let mut result = Dialed::Failed;
            for socket in found.unwrap_or_default() {
                if self.options.tls.is_none() && !self.options.allows_plaintext(socket) {
                    continue;
                }
                match TcpStream::connect(socket).await {
                    Ok(stream) => {
                        let channel = Channel::for_probe(peer);
                        let answer = self.handshake(&channel, &target, stream).await;
                        return answer.map_or(Dialed::Failed, |_| Dialed::Answered);
                    }
                    Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                        result = Dialed::Refused;
                    }
                    Err(_) => {}
                }
            }
            result
        };
        let dialed = timeout(self.options.connect_timeout, dialing).await;
        dialed.unwrap_or(Dialed::Failed)
    }

    async fn connect(&self, channel: &Channel) -> Result<(FramedConnection, Welcome), String> {
        let failed_connects = channel.state.lock().failed_connects;
        let target = self.address_book.pick(channel.peer.id, failed_connects);
        let target = target.ok_or("no known address")?;
        let found = self.resolver.resolve(&target.address).await;
        let found = found.map_err(|error| unresolved(&target, error))?;
        let connected = self.connect_to(channel, &target, found).await?;
        self.address_book
            .move_to_front(channel.peer.id, &target.address);
        Ok(connected)
    }

    async fn connect_to(
        &self,
        channel: &Channel,
        target: &PeerAddress,
        found: Vec<SocketAddr>,
    ) -> Result<(FramedConnection, Welcome), String> {
        let mut problem = format!("{} resolves to no IP address", target.address);
        for socket in found {
            if self.options.tls.is_none() && !self.options.allows_plaintext(socket) {
                problem = format!(
                    "{socket} is on another machine and TLS is not configured: configure \
                     certificates, or explicitly allow plain text"
                );
                continue;
            }
            match TcpStream::connect(socket).await {
                Ok(stream) => return self.handshake(channel, target, stream).await,
                Err(error) => problem = format!("{socket}: {error}"),
            }
        }
        Err(problem)
    }

    /// Runs the TLS and protocol handshakes.
    async fn handshake(
        &self,
        channel: &Channel,
        target: &PeerAddress,
        stream: TcpStream,
    ) -> Result<(FramedConnection, Welcome), String> {
        // Disable Nagle's algorithm, which would delay small requests.
        let _ = stream.set_nodelay(true);
        let stream: Box<dyn Stream> = match &self.options.tls {
            None => Box::new(stream),
            Some(tls) => {
                let encrypted = tls.connect(&target.address, ALPN, stream).await;
                Box::new(encrypted.map_err(|error| format!("TLS: {error}"))?)
            }
        };
        let mut wire = FramedConnection::new(stream, 0, Arc::clone(&channel.counters));
        let options = &self.options;
        let mut hello = Hello {
            min: self.versions.min_version(),
            max: MAX_VERSION,
            class: channel.class,
            cluster: options.cluster,
            from: options.node,
            incarnation: options.incarnation,
            to: channel.peer.id,
        };
        let (body, stream) = match self.shards {
            None => (hello.encode(), class_code(channel.class)),
            Some((from, to)) => {
                hello.min = MIN_SHARD_VERSION;
                hello.cluster = store_field(from.store);
                hello.from = node_number(from.shard, options.node);
                hello.to = node_number(to, channel.peer.id);
                (hello.encode_for_shard(), SHARD_CLASS_CODE)
            }
        };
        wire.push(Kind::Hello, 0, body.into());
        let failed = |error: WireError| format!("the handshake failed: {error}");
        wire.flush().await.map_err(failed)?;
        let frame = wire.frame().await.map_err(failed)?;
        let welcomed = self.check_welcome(&hello, target, &frame).await;
        wire.finish_handshake(u32::from(stream), Arc::clone(&channel.counters));
        match welcomed {
            Ok(welcome) => Ok((wire, welcome)),
            Err(reason) => {
                if frame.kind == Kind::Welcome {
                    let refusal = Refusal::new(Reason::BadWelcome, &*reason);
                    wire.push(Kind::Refusal, 0, refusal.encode().into());
                    // Best effort, so that the peer logs the reason too. It is logged locally in any case.
                    let _ = wire.flush().await;
                }
                Err(reason)
            }
        }
    }

    async fn check_welcome(
        &self,
        hello: &Hello,
        target: &PeerAddress,
        frame: &Frame,
    ) -> Result<Welcome, String> {
        match frame.kind {
            Kind::Refusal => Err(match Refusal::decode(&frame.body) {
                Some(refusal) if refusal.reason == Reason::Version => format!(
                    "the peer refused the connection: {refusal}; upgrade the older of the two \
                     nodes"
                ),
                Some(refusal) if refusal.reason == Reason::Replaced => {
                    let finding = format!("the node at {} says that {refusal}", target.address);
                    *self.replacement.lock() = Some(finding.clone());
                    finding
                }
                Some(refusal) => format!("the peer refused the connection: {refusal}"),
                None => "the peer refused the connection for an unknown reason".into(),
            }),
            Kind::Welcome => {
                let welcome = Welcome::decode(&frame.body).ok_or("malformed welcome frame")?;
                check_release(&format!("the node at {}", target.address), welcome.version)?;
                // Pings use the urgent class. They go on, to find out when the node has been upgraded.
                if hello.class != Class::Urgent
                    && let Some(refusal) = self.versions.refusal_of(welcome.node)
                {
                    return Err(refusal);
                }
                if self.shards.is_some() {
                    return shard_link::check_welcome(hello, &welcome).map(|()| welcome);
                }
                let options = &self.options;
                if welcome.cluster != options.cluster {
                    return Err(format!(
                        "the peer belongs to cluster {}, this node to cluster {}",
                        welcome.cluster, options.cluster
                    ));
                }
                if welcome.node != hello.to {
                    return Err(format!(
                        "the address belongs to node {}, not node {}",
                        welcome.node, hello.to
                    ));
                }
                let min_version = self.versions.min_version();
                if !(min_version..=MAX_VERSION).contains(&welcome.version) {
                    return Err(format!(
                        "the peer uses protocol version {}, but this node supports {min_version} to \
                         {MAX_VERSION}",
                        welcome.version
                    ));
                }
                if welcome.node == options.node {
                    // The node has called itself or a copy of itself. There is nothing to record.
                    let is_same = welcome.incarnation == options.incarnation;
                    let other = || "the peer has this node's ID, but other data".to_owned();
                    return is_same.then_some(welcome).ok_or_else(other);
                }
                let recorded = self.incarnations.incarnation(welcome.node);
                if recorded.is_none() && !target.in_membership && options.tls.is_none() {
                    return Err(format!(
                        "cannot verify node {} without a certificate: it has never connected, and \
                         the membership lists another address for it",
                        welcome.node
                    ));
                }
                if recorded != Some(welcome.incarnation) {
                    let (incarnations, node) = (Arc::clone(&self.incarnations), welcome.node);
                    let check = move || incarnations.check(node, welcome.incarnation);
                    let checked = tokio::task::spawn_blocking(check).await;
                    checked.map_err(|error| error.to_string())??;
                }
                self.versions.record(welcome.node, welcome.version);
                Ok(welcome)
            }
            other => Err(format!("unexpected {other:?} frame in response to a hello")),
        }
    }
}

impl Channel {
    /// A channel for one handshake. Uses the bulk class, which is the least used.
    fn for_probe(at: &Peer) -> Self {
        Self {
            peer: at.clone(),
            order: 0,
            class: Class::Bulk,
            state: Mutex::new(ChannelState {
                phase: Phase::Running,
                failures: 0,
                failed_connects: 0,
                first_contact: FirstContact::Untried,
                queue: VecDeque::new(),
                queued_bytes: 0,
                is_retired: true,
            }),
            wakeup: AtomicWaker::new(),
            counters: Arc::default(),
        }
    }

    /// Closes the connection once all queued requests have been sent and answered.
    fn retire(&self) {
        self.state.lock().is_retired = true;
        self.wakeup.wake();
    }

    /// Called after a clean close. If the queue is empty, marks the channel idle and returns true.
    fn try_set_idle(&self) -> bool {
        let state = &mut *self.state.lock();
        if state.queue.is_empty() {
            state.phase = Phase::Idle {
                not_before: None,
                reason: String::new(),
            };
        }
        state.queue.is_empty()
    }

    /// Fails all queued requests and starts the backoff.
    fn fail(&self, reason: &str, options: &PeerOptions, entropy: &dyn Entropy) {
        let state = &mut *self.state.lock();
        let (first, max_backoff) = options.reconnect_backoff;
        let pause = max_backoff.min(first.saturating_mul(1 << state.failures.min(16)));
        state.failures = state.failures.saturating_add(1);
        // Jitter: between 50% and 100% of the backoff.
        let half = pause / 2;
        let part = entropy.next_u64() % (half.as_micros() as u64).max(1);
        let pause = half + Duration::from_micros(part);
        state.phase = Phase::Idle {
            not_before: Some(Instant::now() + pause),
            reason: reason.to_owned(),
        };
        state.queued_bytes = 0;
        set(&self.counters.waiting_bytes, 0);
        let (id, address) = (self.peer.id, &self.peer.address);
        for call in state.queue.drain(..) {
            let error = TransportError::Unreachable(format!("node {id} at {address}: {reason}"));
            call.fail(error);
        }
    }

    /// Dequeues the next request that has not been cancelled, if `fits` accepts its length.
    fn take(&self, fits: impl Fn(u64) -> bool) -> Option<QueuedRequest> {
        let state = &mut *self.state.lock();
        loop {
            let bytes = state.queue.front()?.body.len() as u64;
            if !fits(bytes) {
                return None;
            }
            let call = state.queue.pop_front()?;
            state.queued_bytes -= bytes;
            set(&self.counters.waiting_bytes, state.queued_bytes);
            let is_claimed =
                call.state
                    .compare_exchange(QUEUED, SENT, Ordering::AcqRel, Ordering::Acquire);
            if is_claimed.is_ok() && !call.reply.is_closed() {
                return Some(call);
            }
        }
    }

    fn has_work(&self) -> bool {
        !self.state.lock().queue.is_empty()
    }
}

/// An in-flight request.
struct Pending {
    reply: Reply,
    since: Instant,
}

/// State of an established outgoing connection.
struct Connection<'a> {
    channel: &'a Channel,
    wire: FramedConnection,
    pending: BTreeMap<u64, Pending>,
    next_id: u64,
    /// Request bytes sent and not yet returned as credit.
    uncredited_bytes: u64,
    window: u64,
    requests: usize,
    /// The negotiated protocol version, which must stay at or above the minimum in `versions`.
    version: u16,
    versions: &'a PeerVersions,
    tick: Interval,
    ping_interval: Duration,
    read_timeout: Duration,
    idle_timeout: Duration,
    /// ID and send time of the outstanding ping.
    ping: Option<(u64, Instant)>,
    pinged_at: Instant,
    used_at: Instant,
}

impl<'a> Connection<'a> {
    fn new(
        channels: &'a ChannelPool,
        channel: &'a Channel,
        wire: FramedConnection,
        welcome: &Welcome,
    ) -> Self {
        let options = &channels.options;
        let period = options.ping_interval.max(Duration::from_millis(2)) / 2;
        let mut tick = interval(period);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let now = Instant::now();
        Self {
            channel,
            wire,
            pending: BTreeMap::new(),
            next_id: 0,
            uncredited_bytes: 0,
            window: welcome.window,
            requests: (welcome.requests as usize).max(1),
            version: welcome.version,
            versions: &channels.versions,
            tick,
            ping_interval: options.ping_interval,
            read_timeout: options.read_timeout,
            idle_timeout: options.idle_timeout,
            ping: None,
            pinged_at: now,
            used_at: now,
        }
    }

    /// Drives the connection. Ready when the connection ends, with `Ok` if it was idle or retired.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), WireError>> {
        self.channel.wakeup.register(cx.waker());
        loop {
            let mut made_progress = false;
            while let Poll::Ready(frame) = self.wire.poll_frame(cx) {
                self.receive(frame?)?;
                made_progress = true;
            }
            while self.tick.poll_tick(cx).is_ready() {
                if self.on_tick()? {
                    return Poll::Ready(Ok(()));
                }
                made_progress = true;
            }
            self.check_version()?;
            made_progress |= self.send();
            let is_flushed = self.wire.poll_flush(cx)?.is_ready();
            // If the flush made room in a full buffer, loop to send more.
            if !made_progress || (!is_flushed && self.wire.backlog() >= FLUSH_THRESHOLD_BYTES) {
                return Poll::Pending;
            }
        }
    }

    /// Fails if the cluster was upgraded past this connection's version. The peer may run an older build, which would
    /// halt on the newer formats.
    fn check_version(&self) -> Result<(), WireError> {
        let (version, min_version) = (self.version, self.versions.min_version());
        if version >= min_version {
            return Ok(());
        }
        Err(WireError::Protocol(format!(
            "the peer uses protocol version {version}, but the cluster was upgraded to format \
             version {min_version}: start that node with a build that supports it"
        )))
    }

    /// Moves requests from the queue to the output buffer until the buffer or the window is full. Returns whether it
    /// moved any.
    fn send(&mut self) -> bool {
        let mut has_sent = false;
        while self.wire.backlog() < FLUSH_THRESHOLD_BYTES && self.pending.len() < self.requests {
            let (uncredited_bytes, window) = (self.uncredited_bytes, self.window);
            let is_alone = self.pending.is_empty();
            let fits = |bytes| is_alone || uncredited_bytes + bytes <= window;
            let Some(call) = self.channel.take(fits) else {
                break;
            };
            let id = self.next_id;
            self.next_id += 1;
            self.uncredited_bytes += call.body.len() as u64;
            self.wire.push(Kind::Request, id, call.body);
            let since = Instant::now();
            self.used_at = since;
            let reply = call.reply;
            self.pending.insert(id, Pending { reply, since });
            has_sent = true;
        }
        has_sent
    }

    fn receive(&mut self, frame: Frame) -> Result<(), WireError> {
        let wrong = |detail: &str| Err(WireError::Protocol(detail.into()));
        match frame.kind {
            Kind::Response => {
                let Some(pending) = self.pending.remove(&frame.id) else {
                    return wrong("response to an unknown request");
                };
                // The caller may have dropped the receiver.
                let _ = pending.reply.send(Ok(frame.body));
                Ok(())
            }
            Kind::Credit => {
                let bytes = firn_io::codec::get_u64(&frame.body, 0);
                let left = bytes
                    .filter(|_| frame.body.len() == 8)
                    .and_then(|bytes| self.uncredited_bytes.checked_sub(bytes));
                let Some(left) = left else {
                    return wrong("flow control credit exceeds the bytes sent");
                };
                self.uncredited_bytes = left;
                Ok(())
            }
            Kind::Pong => {
                let Some((_, since)) = self.ping.take_if(|(id, _)| *id == frame.id) else {
                    return wrong("unsolicited pong");
                };
                let ns = since.elapsed().as_nanos().max(1);
                let counter = &self.channel.counters.round_trip_ns;
                set(counter, u64::try_from(ns).unwrap_or(u64::MAX));
                Ok(())
            }
            other => Err(WireError::Protocol(format!("unexpected {other:?} frame"))),
        }
    }

    /// Periodic check: enforces timeouts and sends a ping if one is due. Returns true if the connection is idle or
    /// retired and should be closed.
    fn on_tick(&mut self) -> Result<bool, WireError> {
        let now = Instant::now();
        let silent = now.duration_since(self.wire.last_activity);
        if silent >= self.read_timeout {
            return Err(WireError::ReadTimeout(silent));
        }
        let oldest = self.pending.values().next();
        if oldest.is_some_and(|oldest| now.duration_since(oldest.since) >= RESPONSE_TIMEOUT) {
            let detail = format!(
                "a request got no response for {} s",
                RESPONSE_TIMEOUT.as_secs()
            );
            return Err(WireError::Protocol(detail));
        }
        if self.pending.is_empty() && self.wire.backlog() == 0 && !self.channel.has_work() {
            let is_retired = self.channel.state.lock().is_retired;
            if is_retired || now.duration_since(self.used_at) >= self.idle_timeout {
                return Ok(true);
            }
        }
        if self.ping.is_none() && now.duration_since(self.pinged_at) >= self.ping_interval {
            let id = self.next_id;
            self.next_id += 1;
            self.wire.push(Kind::Ping, id, Bytes::new());
            self.ping = Some((id, now));
            self.pinged_at = now;
        }
        Ok(false)
    }

    /// Fails all in-flight requests with [`TransportError::Lost`].
    fn fail_in_flight(self, reason: &str) {
        for pending in self.pending.into_values() {
            // The caller may have dropped the receiver.
            let _ = pending
                .reply
                .send(Err(TransportError::Lost(reason.to_owned())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_state(first_contact: FirstContact) -> ChannelState {
        ChannelState {
            phase: Phase::Running,
            failures: 0,
            failed_connects: 0,
            first_contact,
            queue: VecDeque::new(),
            queued_bytes: 0,
            is_retired: false,
        }
    }

    #[test]
    fn a_peer_that_never_answers_gets_one_warning_after_its_time_to_start() {
        let mut state = new_state(FirstContact::Untried);
        let start = Instant::now();
        let levels = [0, 1, 2, 3].map(|step| {
            let level = state.record_failed_connect(start + STARTUP_GRACE * step / 2);
            state.failures += 1;
            level
        });
        assert_eq!(
            levels,
            [Level::INFO, Level::DEBUG, Level::WARN, Level::DEBUG]
        );
    }

    #[test]
    fn a_peer_that_has_answered_gets_no_time_to_start() {
        let mut state = new_state(FirstContact::Over);
        assert_eq!(state.record_failed_connect(Instant::now()), Level::WARN);
    }
}
