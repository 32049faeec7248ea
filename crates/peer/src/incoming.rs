//! Incoming peer connections.
//!
//! 1. A new connection must complete the TLS handshake and send its hello within [`PeerOptions::handshake_timeout`].
//!    Pending handshakes have their own small limit, at which the oldest is closed. So silent clients can neither use
//!    up the connection limit nor keep a node out.
//! 2. The hello must have this cluster's ID, this node as its target, the incarnation recorded for the caller, and a
//!    common protocol version. Otherwise the node sends a refusal and closes the connection.
//! 3. Requests are passed to the [`Handler`] in arrival order: each is polled once before the next one starts.
//!    Responses are sent as they complete.
//!
//! A connection of the class `shard` differs in its hello and its handler: see [`crate::shard_link`].
//!
//! # Flow control
//!
//! The [`Welcome`] reply to the hello sets the *window*: limits on the total size and the number of unanswered
//! requests. The caller may send a request if it stays within both limits, or if no request is in flight, so that a
//! request larger than the window can still be sent. The receiver sends a `Credit` frame whenever the requests answered
//! since the last one add up to a quarter of the window. A caller that exceeds the limits is disconnected.
//!
//! While a frame arrives slowly, the receiver sends credits of 0, because the caller's pings wait behind that frame.
//!
//! # Closing
//!
//! A connection ends when:
//!
//! * the caller closes it;
//! * nothing arrives for four times [`PeerOptions::read_timeout`] (a live caller pings far more often);
//! * the caller does not read its responses for that long;
//! * the same node opens another connection for the same traffic [`Class`], which means that it lost this one;
//! * the caller violates the protocol.
//!
//! Work that a request has already handed to the node continues, but the response is lost.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::io;
use std::mem::discriminant;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_replica::message::{Refusal as MessageRefusal, Request, Response};
use firn_replica::shard::types::{Identity, ShardId};
use firn_replica::transport::Class;
use firn_replica::{Node, NodeId};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout};

use crate::accept::{AcceptBackoff, PendingConnections};
use crate::callers::{self, Callers};
use crate::frame::{Frame, Kind};
use crate::handshake::{
    Hello, MIN_SHARD_VERSION, Reason, Refusal, SHARD_CLASS_CODE, Welcome, check_release, class_code,
};
use crate::incarnations::Incarnations;
use crate::options::{ALPN, ClassLimits, PeerOptions};
use crate::shard_link::{self, HandlerSlot, ShardHandler};
use crate::stats::{Counters, Direction, Registry, add, set};
use crate::versions::PeerVersions;
use crate::wire::{FLUSH_THRESHOLD_BYTES, FramedConnection, Stream, WireError};

/// Maximum number of concurrent handshakes.
pub(crate) const MAX_PENDING_HANDSHAKES: usize = 64;

/// Minimum interval between warnings about refused connections. Other refusals are logged at debug level.
const WARN_INTERVAL: Duration = Duration::from_secs(5);

/// Handles requests from other nodes.
pub trait Handler: Send + Sync + 'static {
    /// Handles a request and returns the response. Code up to the first suspension point runs in the order in which the
    /// requests arrived on the connection.
    fn handle(&self, from: NodeId, class: Class, request: Bytes) -> BoxFuture<'static, Bytes>;
}

impl Handler for Node {
    fn handle(&self, from: NodeId, _class: Class, request: Bytes) -> BoxFuture<'static, Bytes> {
        let node = self.clone();
        Box::pin(async move {
            if Request::claimed_sender(&request).is_some_and(|claimed_id| claimed_id != from) {
                let detail =
                    format!("node {from} sent a request that names another node as its sender");
                return Response::Refused(MessageRefusal::Malformed(detail))
                    .encode()
                    .into();
            }
            Node::handle(&node, request).await
        })
    }
}

/// A bound peer listener that is not accepting connections yet.
#[derive(derive_more::Debug)]
#[debug("Listener({address:?})")]
pub struct Listener {
    pub(crate) listener: TcpListener,
    pub(crate) address: SocketAddr,
    pub(crate) options: Arc<PeerOptions>,
    pub(crate) incarnations: Arc<Incarnations>,
    pub(crate) versions: Arc<PeerVersions>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) shard_handler: Arc<HandlerSlot>,
    pub(crate) callers: Arc<Callers>,
    pub(crate) closed: watch::Receiver<bool>,
}

/// Identifies the caller of a connection. Each caller has at most one connection at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Caller {
    /// A node of this cluster, for one class.
    Member(NodeId, Class),
    /// A node of a sharded store. The hello carries only 48 bits of its node ID, so the incarnation distinguishes nodes
    /// whose IDs share those bits.
    Shard {
        shard: ShardId,
        node: NodeId,
        incarnation: u64,
    },
}

/// The current connection of each caller, with the signal that closes it.
type ConnectionTable = Mutex<BTreeMap<Caller, Arc<Notify>>>;

/// Serves the requests of a connection.
enum Receiver {
    Member(Arc<dyn Handler>),
    /// The handler for calls between shards, and this node's store and shard at the time of the handshake.
    Shard(Arc<dyn ShardHandler>, Identity),
}

struct Acceptor {
    options: Arc<PeerOptions>,
    incarnations: Arc<Incarnations>,
    versions: Arc<PeerVersions>,
    registry: Arc<Registry>,
    handler: Arc<dyn Handler>,
    shard_handler: Arc<HandlerSlot>,
    callers: Arc<Callers>,
    connection_table: ConnectionTable,
    /// When the last refusal was logged as a warning.
    last_refusal_warning: Mutex<Option<Instant>>,
    closed: watch::Receiver<bool>,
}

/// A connection's entry in [`ConnectionTable`]. Dropping it removes the entry, unless a newer connection has replaced
/// it.
struct ConnectionSlot {
    acceptor: Arc<Acceptor>,
    key: Caller,
    close_signal: Arc<Notify>,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut connection_table = self.acceptor.connection_table.lock();
        let is_ours = connection_table
            .get(&self.key)
            .is_some_and(|close_signal| Arc::ptr_eq(close_signal, &self.close_signal));
        if is_ours {
            connection_table.remove(&self.key);
        }
        if let Caller::Member(node, _) = self.key {
            self.acceptor.callers.presence.disconnected(node);
        }
    }
}

impl Listener {
    /// The bound address, including the port if the OS chose it.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Accepts connections and passes their requests to `handler` until the node's [`crate::Peers`] is closed.
    pub async fn serve(self, handler: Arc<dyn Handler>) {
        let acceptor = Arc::new(Acceptor {
            options: self.options,
            incarnations: self.incarnations,
            versions: self.versions,
            registry: self.registry,
            handler,
            shard_handler: self.shard_handler,
            callers: self.callers,
            connection_table: ConnectionTable::default(),
            last_refusal_warning: Mutex::default(),
            closed: self.closed.clone(),
        });
        let mut handshakes = PendingConnections::new(MAX_PENDING_HANDSHAKES);
        let mut backoff = AcceptBackoff::default();
        let mut closed = self.closed;
        let mut last_warning: Option<Instant> = None;
        loop {
            let accepted = tokio::select! {
                accepted = self.listener.accept() => accepted,
                _ = closed.wait_for(|closed| *closed) => return,
            };
            let (stream, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    if last_warning.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
                        last_warning = Some(Instant::now());
                        tracing::warn!(%error, "cannot accept peer connections; retrying");
                    }
                    backoff.after(&error).await;
                    continue;
                }
            };
            let time_limit = acceptor.options.handshake_timeout;
            let handshake = {
                let acceptor = Arc::clone(&acceptor);
                async move { timeout(time_limit, acceptor.handshake(stream, from)).await }
            };
            let handshake = handshakes.admit(handshake);
            let acceptor = Arc::clone(&acceptor);
            tokio::spawn(async move {
                let Some(handshake) = handshake.await else {
                    let why =
                        format!("too many pending handshakes (limit {MAX_PENDING_HANDSHAKES})");
                    return acceptor.log_refusal(from, &why);
                };
                let timed_out = |_| Err(format!("no hello within {} ms", time_limit.as_millis()));
                match handshake.unwrap_or_else(timed_out) {
                    Ok(connection) => acceptor.serve_connection(connection, from).await,
                    Err(error) => acceptor.log_refusal(from, &error),
                }
            });
        }
    }
}

/// Runs the TLS handshake of a new connection, and reads its first frame.
pub(crate) async fn first_frame(
    options: &PeerOptions,
    stream: TcpStream,
    from: SocketAddr,
) -> Result<(FramedConnection, Frame), String> {
    // Disable Nagle's algorithm, which would delay small responses.
    let _ = stream.set_nodelay(true);
    let stream: Box<dyn Stream> = match &options.tls {
        None if !options.allows_plaintext(from) => {
            return Err("plain text connections from other machines are not allowed".into());
        }
        None => Box::new(stream),
        Some(tls) => {
            let encrypted = tls.accept(ALPN, stream).await;
            Box::new(encrypted.map_err(|(error, _)| format!("TLS: {error}"))?)
        }
    };
    let mut wire = FramedConnection::new(stream, 0, Arc::default());
    let frame = wire.frame().await.map_err(|error| error.to_string())?;
    Ok((wire, frame))
}

/// A connection that has completed the handshake.
struct Accepted {
    wire: FramedConnection,
    admitted: Admitted,
}

/// The result of accepting a hello: the reply, and what is needed to serve the connection.
struct Admitted {
    welcome: Welcome,
    slot: ConnectionSlot,
    receiver: Receiver,
    counters: Arc<Counters>,
}

impl Acceptor {
    /// Logs a refusal. Warnings are rate-limited so that a remote party cannot flood the log.
    fn log_refusal(&self, from: SocketAddr, why: &str) {
        let mut last_refusal_warning = self.last_refusal_warning.lock();
        let is_new = last_refusal_warning.is_none_or(|at| at.elapsed() >= WARN_INTERVAL);
        if is_new {
            *last_refusal_warning = Some(Instant::now());
            tracing::warn!(%from, "a peer connection was refused: {why}");
        } else {
            tracing::debug!(%from, "a peer connection was refused: {why}");
        }
    }

    /// Runs the TLS and protocol handshakes.
    async fn handshake(
        self: &Arc<Self>,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Result<Accepted, String> {
        let (mut wire, frame) = first_frame(&self.options, stream, from).await?;
        if let Some(caller) = callers::Caller::of(&frame) {
            *self.callers.last.lock() = Some(caller);
        }
        match self.admit(&frame).await {
            Ok(admitted) => {
                wire.push(Kind::Welcome, 0, admitted.welcome.encode().into());
                wire.flush().await.map_err(|error| error.to_string())?;
                let stream = match admitted.slot.key {
                    Caller::Member(_, class) => class_code(class),
                    Caller::Shard { .. } => SHARD_CLASS_CODE,
                };
                wire.finish_handshake(u32::from(stream), Arc::clone(&admitted.counters));
                Ok(Accepted { wire, admitted })
            }
            Err(refusal) => {
                wire.push(Kind::Refusal, 0, refusal.encode().into());
                // The caller may have disconnected. The reason is logged locally too.
                let _ = wire.flush().await;
                Err(refusal.to_string())
            }
        }
    }

    /// Validates the hello and registers the connection.
    async fn admit(self: &Arc<Self>, frame: &Frame) -> Result<Admitted, Refusal> {
        if frame.kind == Kind::Hello {
            if let Some(hello) = Hello::decode(&frame.body) {
                return self.admit_member(hello).await;
            }
            if let Some(hello) = Hello::decode_for_shard(&frame.body) {
                return self.admit_shard(hello);
            }
        }
        let text = "the connection did not start with a hello";
        Err(Refusal::new(Reason::Malformed, text))
    }

    fn admit_shard(self: &Arc<Self>, hello: Hello) -> Result<Admitted, Refusal> {
        let (shard, node) = shard_link::split(hello.from);
        check_release(&format!("node {node} of shard {shard}"), hello.max)
            .map_err(|text| Refusal::new(Reason::Version, text))?;
        let version = hello.negotiate_version(MIN_SHARD_VERSION)?;
        let Some(handler) = self.shard_handler.lock().clone() else {
            let text = "this node is starting or stopping, and takes no calls from shards";
            return Err(Refusal::new(Reason::Busy, text));
        };
        let identity = shard_link::check_hello(&hello, self.options.node, handler.identity())?;
        let caller = Caller::Shard {
            shard,
            node,
            incarnation: hello.incarnation,
        };
        Ok(Admitted {
            welcome: self.welcome(&hello, version),
            slot: self.register(caller, self.options.max_shard_connections)?,
            receiver: Receiver::Shard(handler, identity),
            counters: Arc::default(),
        })
    }

    async fn admit_member(self: &Arc<Self>, hello: Hello) -> Result<Admitted, Refusal> {
        let options = &self.options;
        if self.callers.predecessors.lock().contains(&hello.cluster) {
            let text = format!(
                "the cluster {} has taken the place of the cluster {}",
                options.cluster, hello.cluster
            );
            return Err(Refusal::new(Reason::Replaced, text));
        }
        hello.negotiate_version(self.versions.min_version())?;
        if hello.cluster != options.cluster {
            let text = format!(
                "node {} belongs to cluster {}, this is node {} of cluster {}",
                hello.from, hello.cluster, options.node, options.cluster
            );
            return Err(Refusal::new(Reason::Cluster, text));
        }
        if hello.to != options.node {
            let text = format!("this is node {}, not node {}", options.node, hello.to);
            return Err(Refusal::new(Reason::Node, text));
        }
        if let Some(text) = self.versions.refusal_of(hello.from) {
            return Err(Refusal::new(Reason::Version, text));
        }
        if hello.from == options.node && hello.incarnation != options.incarnation {
            let text = format!(
                "this is node {} itself: two nodes have the same ID",
                options.node
            );
            return Err(Refusal::new(Reason::Incarnation, text));
        }
        if hello.from == options.node {
            self.callers.count_own();
        } else if self.incarnations.incarnation(hello.from) != Some(hello.incarnation) {
            let incarnations = Arc::clone(&self.incarnations);
            let check = move || incarnations.check(hello.from, hello.incarnation);
            let checked = tokio::task::spawn_blocking(check).await;
            let checked = checked.unwrap_or_else(|error| Err(error.to_string()));
            checked.map_err(|text| Refusal::new(Reason::Incarnation, text))?;
        }
        let (node, class) = (hello.from, hello.class);
        let slot = self.register(Caller::Member(node, class), options.max_connections)?;
        // Negotiate again: the minimum version may have risen while the incarnation was being recorded.
        let version = hello.negotiate_version(self.versions.min_version())?;
        let mut counters = Arc::default();
        if node != options.node {
            self.versions.record(node, version);
            counters = self.registry.link(node, class, Direction::Incoming);
        }
        Ok(Admitted {
            welcome: self.welcome(&hello, version),
            slot,
            receiver: Receiver::Member(Arc::clone(&self.handler)),
            counters,
        })
    }

    /// The reply to a hello that names this node correctly.
    fn welcome(&self, hello: &Hello, version: u16) -> Welcome {
        let limits = self.options.limits(hello.class);
        Welcome {
            version,
            cluster: hello.cluster,
            node: hello.to,
            incarnation: self.options.incarnation,
            window: limits.window_bytes,
            requests: limits.requests,
        }
    }

    /// Registers a connection and closes any older one of the caller. `limit` applies to callers of the same kind.
    fn register(self: &Arc<Self>, key: Caller, limit: usize) -> Result<ConnectionSlot, Refusal> {
        let close_signal = Arc::new(Notify::new());
        let mut connection_table = self.connection_table.lock();
        let is_rival =
            |other: &&Caller| **other != key && discriminant(*other) == discriminant(&key);
        if connection_table.keys().filter(is_rival).count() >= limit {
            let text = format!("too many peer connections (limit {limit})");
            return Err(Refusal::new(Reason::Busy, text));
        }
        if let Some(before) = connection_table.insert(key, Arc::clone(&close_signal)) {
            before.notify_one();
        }
        if let Caller::Member(node, _) = key {
            self.callers.presence.connected(node);
        }
        Ok(ConnectionSlot {
            acceptor: Arc::clone(self),
            key,
            close_signal,
        })
    }

    /// Serves requests until the connection ends.
    async fn serve_connection(self: Arc<Self>, connection: Accepted, from: SocketAddr) {
        let (slot, counters) = (connection.admitted.slot, connection.admitted.counters);
        let (shard, node, class) = match slot.key {
            Caller::Member(node, class) => (None, node, class),
            Caller::Shard { shard, node, .. } => (Some(shard), node, Class::Call),
        };
        add(&counters.connects, 1);
        set(&counters.connected, 1);
        tracing::debug!(shard, node, %from, ?class, "peer connected");
        let mut serving = IncomingConnection {
            from: node,
            class,
            limits: self.options.limits(class),
            receiver: connection.admitted.receiver,
            wire: connection.wire,
            running: FuturesUnordered::new(),
            in_flight_bytes: 0,
            in_flight: 0,
            pending_credit: 0,
            counters: Arc::clone(&counters),
            inactivity_timeout: self.options.read_timeout * 4,
            tick: ticks(self.options.read_timeout / TICKS_PER_TIMEOUT),
        };
        let mut closed = self.closed.clone();
        let close_reason = tokio::select! {
            close_reason = poll_fn(|cx| serving.poll(cx)) => close_reason,
            () = slot.close_signal.notified() => {
                WireError::Protocol("replaced by a newer connection from the same node".into())
            }
            () = self.versions.wait_until_outdated(node), if shard.is_none() => {
                WireError::Protocol("the node runs an outdated release".into())
            }
            _ = closed.wait_for(|closed| *closed) => {
                WireError::Protocol("this node is shutting down".into())
            }
        };
        set(&counters.waiting_bytes, 0);
        // The counter is shared with the node's next connection. If that connection has replaced this one, the map no
        // longer holds this connection and the link is still connected.
        set(
            &counters.connected,
            u64::from(Arc::strong_count(&slot.close_signal) == 1),
        );
        match close_reason {
            WireError::Closed => tracing::debug!(shard, node, %from, ?class, "peer disconnected"),
            error => {
                add(&counters.losses, 1);
                tracing::info!(shard, node, %from, ?class, "peer connection closed: {error}");
            }
        }
    }
}

/// How often a connection is checked in each [`PeerOptions::read_timeout`].
const TICKS_PER_TIMEOUT: u32 = 4;

fn ticks(period: Duration) -> Interval {
    let mut tick = interval(period.max(Duration::from_millis(1)));
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    tick
}

/// A request that is being handled.
struct InFlightRequest {
    id: u64,
    bytes: u64,
    answer: BoxFuture<'static, Bytes>,
}

impl Future for InFlightRequest {
    type Output = (u64, u64, Bytes);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let (id, bytes) = (self.id, self.bytes);
        let answer = self.answer.as_mut().poll(cx);
        answer.map(|answer| (id, bytes, answer))
    }
}

/// State of an established incoming connection.
struct IncomingConnection {
    from: NodeId,
    class: Class,
    limits: ClassLimits,
    receiver: Receiver,
    wire: FramedConnection,
    running: FuturesUnordered<InFlightRequest>,
    /// Bytes of unanswered requests.
    in_flight_bytes: u64,
    /// Number of unanswered requests.
    in_flight: u32,
    /// Bytes of answered requests that have not been returned as credit yet.
    pending_credit: u64,
    counters: Arc<Counters>,
    inactivity_timeout: Duration,
    tick: Interval,
}

impl IncomingConnection {
    /// Drives the connection. Ready with the reason when the connection ends.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<WireError> {
        match self.step(cx) {
            Ok(()) => Poll::Pending,
            Err(error) => Poll::Ready(error),
        }
    }

    fn step(&mut self, cx: &mut Context<'_>) -> Result<(), WireError> {
        loop {
            let mut made_progress = false;
            while let Poll::Ready(frame) = self.wire.poll_frame(cx) {
                self.receive(frame?)?;
                made_progress = true;
            }
            while let Poll::Ready(Some((id, bytes, answer))) = self.running.poll_next_unpin(cx) {
                self.answer(id, bytes, answer);
                made_progress = true;
                if self.wire.backlog() >= FLUSH_THRESHOLD_BYTES {
                    break;
                }
            }
            while self.tick.poll_tick(cx).is_ready() {
                let now = Instant::now();
                let silent = now.duration_since(self.wire.last_activity);
                if silent >= self.inactivity_timeout {
                    return Err(WireError::ReadTimeout(silent));
                }
                let write_stalled_for = now.duration_since(self.wire.last_write_progress);
                if self.wire.backlog() > 0 && write_stalled_for >= self.inactivity_timeout {
                    let ms = write_stalled_for.as_millis();
                    let detail = format!("the peer read no responses for {ms} ms");
                    return Err(WireError::Protocol(detail));
                }
                if self.wire.is_amid_frame() && self.wire.backlog() == 0 {
                    // Send an empty credit as a keepalive. On a slow link, the caller's pings are stuck behind its
                    // large request, and it would otherwise time out.
                    let nothing = 0_u64.to_le_bytes().to_vec();
                    self.wire.push(Kind::Credit, 0, nothing.into());
                }
                made_progress = true;
            }
            let is_flushed = self.wire.poll_flush(cx)?.is_ready();
            if !made_progress || (!is_flushed && self.wire.backlog() >= FLUSH_THRESHOLD_BYTES) {
                return Ok(());
            }
        }
    }

    fn receive(&mut self, frame: Frame) -> Result<(), WireError> {
        match frame.kind {
            Kind::Request => {}
            Kind::Ping if frame.body.is_empty() => {
                self.wire.push(Kind::Pong, frame.id, Bytes::new());
                return Ok(());
            }
            Kind::Refusal => {
                let why = match Refusal::decode(&frame.body) {
                    Some(refusal) => refusal.to_string(),
                    None => "unknown reason".into(),
                };
                return Err(WireError::Protocol(format!(
                    "the peer refused the connection: {why}"
                )));
            }
            other => return Err(WireError::Protocol(format!("unexpected {other:?} frame"))),
        }
        let bytes = frame.body.len() as u64;
        let is_within = self.in_flight < self.limits.requests.max(1)
            && self.in_flight_bytes + bytes <= self.limits.window_bytes;
        if self.in_flight > 0 && !is_within {
            return Err(WireError::Protocol(format!(
                "flow control violation: a request of {bytes} bytes arrived with {} requests ({} \
                 bytes) in flight; the window is {} requests and {} bytes",
                self.in_flight,
                self.in_flight_bytes,
                self.limits.requests,
                self.limits.window_bytes
            )));
        }
        self.in_flight += 1;
        self.in_flight_bytes += bytes;
        add(&self.counters.requests, 1);
        set(&self.counters.waiting_bytes, self.in_flight_bytes);
        let answer = match &self.receiver {
            Receiver::Member(handler) => handler.handle(self.from, self.class, frame.body),
            Receiver::Shard(handler, identity) if handler.identity() == Some(*identity) => {
                let answer = handler.handle(frame.body);
                Box::pin(async move { answer.await.unwrap_or_default() })
            }
            Receiver::Shard(..) => {
                return Err(WireError::Protocol("this node has left the store".into()));
            }
        };
        let mut running = InFlightRequest {
            id: frame.id,
            bytes,
            answer,
        };
        // Poll once now so that requests start in order. `FuturesUnordered` polls the request again with a real waker.
        let mut noop_context = Context::from_waker(Waker::noop());
        match Pin::new(&mut running).poll(&mut noop_context) {
            Poll::Ready((id, bytes, answer)) => self.answer(id, bytes, answer),
            Poll::Pending => self.running.push(running),
        }
        Ok(())
    }

    fn answer(&mut self, id: u64, bytes: u64, answer: Bytes) {
        self.in_flight -= 1;
        self.in_flight_bytes -= bytes;
        self.pending_credit += bytes;
        set(&self.counters.waiting_bytes, self.in_flight_bytes);
        self.wire.push(Kind::Response, id, answer);
        if self.pending_credit >= self.limits.window_bytes / 4 && self.pending_credit > 0 {
            let credit = self.pending_credit.to_le_bytes().to_vec();
            self.wire.push(Kind::Credit, 0, credit.into());
            self.pending_credit = 0;
        }
    }
}

pub(crate) async fn bind(address: &str, options: &PeerOptions) -> Result<TcpListener, io::Error> {
    let found: Vec<SocketAddr> = tokio::net::lookup_host(address).await?.collect();
    let plain = |socket: &SocketAddr| !options.allows_plaintext(*socket);
    if options.tls.is_none()
        && let Some(non_loopback) = found.iter().find(|socket| plain(socket))
    {
        return Err(io::Error::other(format!(
            "{non_loopback} is reachable from other machines and TLS is not configured: configure \
             certificates, listen on a loopback address, or explicitly allow plain text"
        )));
    }
    TcpListener::bind(&found[..]).await
}
