//! What the server provides to a shard: connections to the nodes of the store.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_replica::NodeId;
use firn_replica::shard::{Identity, ShardId};
use firn_replica::transport::TransportError;

/// A node of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardPeer {
    /// Its shard.
    pub shard: ShardId,
    /// Its ID within that shard.
    pub node: NodeId,
    /// Its peer address.
    pub address: String,
}

/// Sends calls to the nodes of a sharded store. The receiver passes them to
/// `Rpc::handle_shard_call`.
pub trait ShardTransport: fmt::Debug + Send + Sync {
    /// Delivers a request at most once, and only to that node of the store of `from`. The target may belong to this
    /// node's own shard, but is never this node. Only [`TransportError::Unreachable`] means that the request was not
    /// delivered.
    fn call(
        &self,
        from: Identity,
        to: &ShardPeer,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>>;
}
