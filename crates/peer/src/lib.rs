//! Transport between cluster nodes: framed TCP with TLS and credit-based flow control.
//!
//! [`Peers`] is a node's [`Transport`](firn_replica::transport::Transport). Each request class has its own connection
//! in each direction, so snapshots do not delay log entries and log entries do not delay heartbeats.
//! `docs/peer-protocol.md` specifies the wire format.
//!
//! ```text
//!  firn_replica::Transport::call                     firn_replica::Node::handle
//!            │                                                   ▲
//!        outgoing ── one channel for each node and class      incoming
//!            └──────── wire (frames, batched flushes) ───────────┘
//!                        │
//!               tls, or plaintext on loopback
//! ```
//!
//! # Guarantees
//!
//! * Requests of one class to one node are delivered in call order and at most once. Classes do not block each other.
//! * A request is delivered only if it is intact (each frame has a CRC-32C) and the receiver has the expected cluster
//!   ID, node ID and incarnation ([`handshake`], [`incarnations`](Peers::new)).
//! * A call fails at its timeout, or earlier if the node is unreachable. The error tells whether the request may have
//!   been executed ([`TransportError`](firn_replica::transport::TransportError)).
//! * A call to another shard of a sharded store ([`Peers::call_shard`]) is delivered only if the receiver has the
//!   expected store ID, shard number and node ID.
//! * Every resource that a remote party can consume is bounded ([`PeerOptions`]).
//!
//! # Failure detection
//!
//! The caller pings each connection and closes it after [`PeerOptions::read_timeout`] without traffic. This detects a
//! peer that went away without closing its socket, for example after a power failure. A peer whose process has ended is
//! detected at once (see `presence`).
//!
//! Module order, bottom first (a module uses only modules before it in this list): `accept`, `frame`, `handshake`,
//! `shard_link`, `presence`, `callers`, `stats`, `incarnations`, `address_book`, `resolver`, `versions`, `tls`,
//! `options`, `wire`, `outgoing`, `incoming`, `votes`, `doorbell`, `peers`.

#![deny(missing_docs)]

mod accept;
mod address_book;
mod callers;
mod doorbell;
pub mod frame;
pub mod handshake;
mod incarnations;
mod incoming;
mod options;
mod outgoing;
mod peers;
mod presence;
mod resolver;
mod shard_link;
mod stats;
mod tls;
mod versions;
mod votes;
mod wire;

pub use crate::accept::{AcceptBackoff, PendingConnections};
pub use crate::callers::{Caller, NO_NODE};
pub use crate::doorbell::Doorbell;
pub use crate::handshake::ClusterId;
pub use crate::incarnations::MAX_INCARNATIONS;
pub use crate::incoming::{Handler, Listener};
pub use crate::options::{ClassLimits, PeerError, PeerOptions};
pub use crate::peers::Peers;
pub use crate::shard_link::ShardHandler;
pub use crate::stats::{Direction, LinkStats};
pub use crate::tls::{Expiry, ListenerTlsFiles, Tls, TlsError, TlsFiles, client_cert_name};
pub use crate::votes::Voting;
