//! The interface between Raft and the network.
//!
//! The sender encodes a request, passes it to a [`Transport`] and waits for the encoded response. The receiver
//! processes it in [`Node::handle`](crate::node::Node::handle). The transport is responsible for connections, framing,
//! checksums, encryption, authentication and backpressure. The simulator's transport only delays, drops and duplicates
//! messages.
//!
//! # Requirements for implementations
//!
//! * Requests and responses may be lost or delayed. A request is delivered at most once, because a forwarded write that
//!   arrives twice is applied twice. A transport therefore never resends on a new connection. A request is never
//!   altered or delivered to the wrong node or cluster.
//! * Requests of one [`Class`] to one node are delivered in call order, if at all. Classes do not block each other.
//! * A call that has no response after `timeout` fails.
//! * The send queue is bounded. When it is full, calls fail immediately.
//!
//! # Mixed versions
//!
//! Nodes of neighbouring releases interoperate. [`Transport::negotiated_version`] returns the protocol version last
//! negotiated with a peer. A node refuses a request that it does not know as malformed, without executing it.
//!
//! Protocol versions equal format versions (see [`firn_engine::formats`]). An upgraded cluster refuses older versions
//! through [`Transport::raise_min_version`].

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;

use crate::types::NodeId;

/// A request class. Requests of different classes do not block each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    /// Votes, heartbeats and read indexes. These are small, and availability depends on them.
    Urgent,
    /// Log replication, and writes forwarded to the leader.
    Log,
    /// Snapshots (see [`crate::transfer`]).
    Bulk,
    /// Requests of the service layer, which may run for as long as a client waits.
    Call,
}

/// A call that produced no response.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum TransportError {
    /// The node is currently unreachable. The request was not delivered.
    #[display("unreachable: {_0}")]
    Unreachable(String),
    /// The call timed out. The request may have been delivered.
    #[display("timed out")]
    Timeout,
    /// The connection was lost before the response arrived. The request may have been delivered.
    #[display("no response: {_0}")]
    Lost(String),
}

impl std::error::Error for TransportError {}

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The node's ID.
    pub id: NodeId,
    /// The node's peer address, according to the membership.
    pub address: String,
}

/// Sends requests to other nodes. The [module documentation](self) lists the delivery requirements.
pub trait Transport: fmt::Debug + Send + Sync + 'static {
    /// Sends a request and returns a future for the response. The request's order within its class is fixed when this
    /// method returns, not when the future is polled.
    fn call(
        &self,
        to: &Peer,
        class: Class,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>>;

    /// The protocol version negotiated in the latest handshake with the node. `None` if there has been none since this
    /// node started, or if the transport does not negotiate versions.
    fn negotiated_version(&self, _node: NodeId) -> Option<u16> {
        None
    }

    /// Adds a candidate address for a node. The transport must verify the identity of the node that it reaches there.
    fn add_address(&self, _node: NodeId, _address: &str) {}

    /// Checks that the node is reachable at the given address.
    fn probe(&self, _at: &Peer) -> BoxFuture<'static, Result<(), TransportError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Resolves when the node's process appears to have ended: its connections have closed, and its address refuses a
    /// new one. A firewall can cause the same, so no guarantee may depend on this.
    fn gone(&self, _node: &Peer) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    /// Raises the minimum protocol version; never lowers it. Peers that support only older versions are refused with an
    /// explanation.
    fn raise_min_version(&self, _version: u16) {}

    /// Sets the minimum protocol version, even to a lower value. Used when the upgrade entry that required a newer
    /// version did not take effect.
    fn set_min_version(&self, _version: u16) {}
}
