//! Calls that any node of the store may get.
//!
//! Between shards, such a call has its own kind. Within a cluster, the call and its answer begin with a tag. A node of
//! release 0.1.5 knows neither, and counts as one that does not answer.

use std::sync::Arc;

use firn_common::wire::Wire as _;
use firn_shard::rpc::message::Serve;

/// A call that any node may get.
pub(crate) trait Tagged: Serve {
    /// The first byte of the call and of its answer within a cluster.
    const TAG: u8;
}

/// Serves what follows the tag in a message from another node of the cluster.
pub(crate) async fn answer<C: Tagged>(call: &[u8], server: &Arc<C::Server>) -> Option<Vec<u8>> {
    let reply = C::from_bytes(call)?.serve(server).await.ok()?;
    let mut answer = vec![C::TAG];
    reply.put(&mut answer);
    Some(answer)
}
