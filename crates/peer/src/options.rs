//! Node identity, timeouts and connection limits.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use firn_replica::transport::Class;
use firn_replica::{NodeId, Timing};

use crate::handshake::ClusterId;
use crate::tls::Tls;

/// ALPN protocol name. Prevents a TLS connection for another service from being taken for a peer connection.
pub(crate) const ALPN: &[&[u8]] = &[b"firn-peer"];

/// Flow-control limits of one connection. The receiver grants the window; the caller enforces the queue limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClassLimits {
    /// Maximum bytes of unanswered requests. A larger request is allowed if it is the only one in flight.
    pub window_bytes: u64,
    /// Maximum number of unanswered requests.
    pub requests: u32,
    /// Maximum bytes in the caller's send queue. Further calls fail immediately. A larger request is allowed if the
    /// queue is empty.
    pub queue_bytes: u64,
}

/// Options for a node's peer connections.
#[derive(Clone, Debug)]
pub struct PeerOptions {
    /// This node's cluster ID.
    pub cluster: ClusterId,
    /// This node's ID.
    pub node: NodeId,
    /// This node's incarnation (see [`firn_replica::data_dir`]).
    pub incarnation: u64,
    /// TLS configuration. Without it, only loopback connections are allowed unless `insecure` is set.
    pub tls: Option<Arc<Tls>>,
    /// Allows plaintext on non-loopback addresses when `tls` is `None`.
    pub insecure: bool,
    /// Timeout for an outgoing connection, including handshakes. Default: 2 s.
    pub connect_timeout: Duration,
    /// Timeout for the handshakes of an incoming connection. Default: 3 s.
    pub handshake_timeout: Duration,
    /// Interval between pings. Default: 200 ms.
    pub ping_interval: Duration,
    /// The caller closes a connection after this long without traffic from the peer. The receiver waits four times as
    /// long. Default: 1.2 s.
    pub read_timeout: Duration,
    /// The caller closes a connection after this long without requests. Default: 60 s.
    pub idle_timeout: Duration,
    /// Initial and maximum reconnect backoff. Default: 25 ms and 100 ms. The maximum is short because reconnecting is
    /// the only way to notice that a node is back.
    pub reconnect_backoff: (Duration, Duration),
    /// Maximum number of incoming connections from the nodes of this cluster. Default: 256.
    pub max_connections: usize,
    /// Maximum number of incoming connections of the class `shard`, one for each node of a sharded store. Default: 512.
    pub max_shard_connections: usize,
    /// Limits for urgent requests: votes, heartbeats and read indexes.
    pub urgent: ClassLimits,
    /// Limits for log replication and forwarded writes.
    pub log: ClassLimits,
    /// Limits for snapshot transfers.
    pub bulk: ClassLimits,
    /// Limits for requests that the service layer forwards, within the cluster or to another shard.
    pub call: ClassLimits,
}

impl PeerOptions {
    /// Creates options with default values.
    pub fn new(cluster: ClusterId, node: NodeId, incarnation: u64) -> Self {
        let limits = |window_bytes, requests, queue_bytes| ClassLimits {
            window_bytes,
            requests,
            queue_bytes,
        };
        Self {
            cluster,
            node,
            incarnation,
            tls: None,
            insecure: false,
            connect_timeout: Duration::from_secs(2),
            handshake_timeout: Duration::from_secs(3),
            ping_interval: Duration::from_millis(200),
            read_timeout: Duration::from_millis(1200),
            idle_timeout: Duration::from_secs(60),
            reconnect_backoff: (Duration::from_millis(25), Duration::from_millis(100)),
            max_connections: 256,
            max_shard_connections: 512,
            urgent: limits(1 << 20, 1024, 1 << 20),
            // Raft has up to 32 requests of about 2 MiB in flight to one node.
            log: limits(16 << 20, 1024, 96 << 20),
            bulk: limits(16 << 20, 64, 64 << 20),
            call: limits(16 << 20, 4096, 96 << 20),
        }
    }

    /// Derives the ping interval and read timeout from the election timeout, so that a dead connection is detected at
    /// about the time an election would start.
    #[must_use]
    pub fn with_timing(mut self, timing: &Timing) -> Self {
        self.ping_interval = timing.election_max / 4;
        self.read_timeout = timing.election_max * 3 / 2;
        self
    }

    /// Lowers the limit of each send queue to `bytes`.
    #[must_use]
    pub fn with_max_queue_bytes(mut self, bytes: u64) -> Self {
        for limits in [&mut self.log, &mut self.bulk, &mut self.call] {
            limits.queue_bytes = limits.queue_bytes.min(bytes);
        }
        self
    }

    pub(crate) fn limits(&self, class: Class) -> ClassLimits {
        match class {
            Class::Urgent => self.urgent,
            Class::Log => self.log,
            Class::Bulk => self.bulk,
            Class::Call => self.call,
        }
    }

    /// Whether plaintext traffic to or from `address` is allowed.
    pub(crate) fn allows_plaintext(&self, address: SocketAddr) -> bool {
        self.insecure || address.ip().is_loopback()
    }
}

/// An error from setting up the peer transport.
#[derive(Debug, derive_more::Display, derive_more::From)]
#[non_exhaustive]
pub enum PeerError {
    /// The options are inconsistent.
    #[display("{_0}")]
    Options(String),
    /// Cannot listen on the address.
    #[display("cannot listen on {address}: {cause}")]
    Bind {
        /// The listen address.
        address: String,
        /// The underlying error.
        cause: io::Error,
    },
    /// An I/O error in the node's directory.
    #[display("{_0}")]
    #[from]
    Io(firn_io::Error),
}

impl std::error::Error for PeerError {}
