//! Connections between the shards of a store: who may connect, and how nodes are named in the handshake.
//!
//! A shard is a cluster of its own, so the cluster ID and the node IDs do not identify a node within a store. The
//! handshake of the class `shard` therefore has the store ID in place of the cluster ID, and the shard number in the
//! upper 16 bits of each node number. Everything else is as within a cluster: port, certificates, frames, flow control.
//!
//! * A call is delivered only to the named node of the named shard, and only while that node belongs to the caller's
//!   store. A node gets its identity at run time, so the [`ShardHandler`] is asked at each handshake and each call.
//! * These connections carry no Raft messages. So no incarnation is recorded, and no state is stored.
//! * They have their own connection limit, and cannot displace the connections within a cluster.
//! * An empty response means that the receiver does not know the outcome of the call.

use std::sync::Arc;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_replica::NodeId;
use firn_replica::shard::types::{Identity, ShardId, StoreId};
use parking_lot::Mutex;

use crate::handshake::{ClusterId, Hello, Reason, Refusal, Welcome};

/// The bits of a node number that hold the node ID. Higher bits of a node ID are not compared.
const NODE_BITS: u32 = 48;

/// Handles calls from the nodes of a sharded store.
pub trait ShardHandler: Send + Sync + 'static {
    /// The store and shard that this node belongs to now, if any.
    fn identity(&self) -> Option<Identity>;

    /// Handles a call and returns the response, which must not be empty, or `None` if the outcome is unknown. The
    /// future is dropped if the connection is lost, so work that must finish belongs in a task of its own.
    fn handle(&self, request: Bytes) -> BoxFuture<'static, Option<Bytes>>;
}

/// The node's handler. It is set after the listener has started, and removed when the transport closes.
pub(crate) type HandlerSlot = Mutex<Option<Arc<dyn ShardHandler>>>;

/// The value of the handshake's field `cluster` for a store.
pub(crate) fn store_field(store: StoreId) -> ClusterId {
    // The most significant byte comes first, so that the field prints as the store ID does.
    ClusterId(u128::from(store).swap_bytes().to_le_bytes())
}

/// The number of a node within its store.
pub(crate) fn node_number(shard: ShardId, node: NodeId) -> u64 {
    u64::from(shard) << NODE_BITS | node & ((1 << NODE_BITS) - 1)
}

/// The shard and the node ID in a node number.
pub(crate) fn split(number: u64) -> (ShardId, NodeId) {
    (
        (number >> NODE_BITS) as ShardId,
        number & ((1 << NODE_BITS) - 1),
    )
}

fn name(number: u64) -> String {
    let (shard, node) = split(number);
    format!("node {node} of shard {shard}")
}

/// Checks that a hello is meant for `node`, which has `identity`.
pub(crate) fn check_hello(
    hello: &Hello,
    node: NodeId,
    identity: Option<Identity>,
) -> Result<Identity, Refusal> {
    let Some(identity) = identity else {
        let text = format!(
            "this node is not part of store {}: it belongs to no sharded store, or has not caught up with its \
             cluster yet",
            hello.cluster
        );
        return Err(Refusal::new(Reason::Cluster, text));
    };
    let (store, number) = (
        store_field(identity.store),
        node_number(identity.shard, node),
    );
    if hello.cluster != store {
        let text = format!(
            "{} belongs to store {}, this is {} of store {store}",
            name(hello.from),
            hello.cluster,
            name(number)
        );
        return Err(Refusal::new(Reason::Cluster, text));
    }
    if hello.to != number {
        let text = format!("this is {}, not {}", name(number), name(hello.to));
        return Err(Refusal::new(Reason::Node, text));
    }
    Ok(identity)
}

/// Checks that a welcome comes from the node that `hello` was meant for.
pub(crate) fn check_welcome(hello: &Hello, welcome: &Welcome) -> Result<(), String> {
    if (welcome.cluster, welcome.node) != (hello.cluster, hello.to) {
        return Err(format!(
            "the address belongs to {} of store {}, not {} of store {}",
            name(welcome.node),
            welcome.cluster,
            name(hello.to),
            hello.cluster
        ));
    }
    if !(hello.min..=hello.max).contains(&welcome.version) {
        return Err(format!(
            "the peer uses protocol version {}, but this node supports {} to {} between shards",
            welcome.version, hello.min, hello.max
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use firn_replica::transport::Class;

    use super::*;

    #[test]
    fn golden_bytes() {
        let hello = Hello {
            min: 5,
            max: 5,
            class: Class::Call,
            cluster: store_field(0x0102),
            from: node_number(3, 7),
            incarnation: 9,
            to: node_number(0, u64::MAX),
        };
        let want = [
            b"FIRNPEER\x05\0\x05\0\x05".as_slice(),
            &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2],
            &[7, 0, 0, 0, 0, 0, 3, 0],
            &[9, 0, 0, 0, 0, 0, 0, 0],
            &[255, 255, 255, 255, 255, 255, 0, 0],
        ]
        .concat();
        assert_eq!(hello.encode_for_shard(), want);
        assert_eq!(Hello::decode_for_shard(&want), Some(hello));
        assert_eq!(Hello::decode(&want), None);
        assert_eq!(Hello::decode_for_shard(&hello.encode()), None);
    }
}
