//! Connects the service to the other nodes of a sharded store, in both directions.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::{BoxFuture, tasks};
use firn_peer::{Peers, ShardHandler};
use firn_replica::shard::types::Identity;
use firn_replica::transport::{Peer, TransportError};
use firn_service::shard::transport::{ShardPeer, ShardTransport};
use firn_service::{Core, INLINE_WRITE_BYTES};
use tokio::runtime::Handle;

/// Sends calls over the peer protocol.
#[derive(Debug)]
pub(crate) struct OutgoingCalls(pub(crate) Arc<Peers>);

impl ShardTransport for OutgoingCalls {
    fn call(
        &self,
        from: Identity,
        to: &ShardPeer,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let node = Peer {
            id: to.node,
            address: to.address.clone(),
        };
        self.0.call_shard(from, to.shard, &node, request, timeout)
    }
}

/// Passes incoming calls to the service.
pub(crate) struct IncomingCalls {
    pub(crate) core: Core,
    /// The service's runtime.
    pub(crate) runtime: Handle,
    /// The runtime of client connections. It may be the node's own thread, which saves two thread wakeups per call.
    pub(crate) connection_runtime: Handle,
}

impl ShardHandler for IncomingCalls {
    fn identity(&self) -> Option<Identity> {
        self.core.shards().members.shard_peer_identity()
    }

    fn handle(&self, request: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        // Handle only small calls on the connection runtime, which may be the node's own thread. Decoding a large call
        // there would delay Raft's heartbeats.
        let runtime = if request.len() <= INLINE_WRITE_BYTES {
            &self.connection_runtime
        } else {
            &self.runtime
        };
        let core = self.core.clone();
        // A task of its own, so that a lost connection does not cancel the call between two of its steps.
        let call = async move { core.shards().rpc.handle_shard_call(request).await };
        let call = tasks::spawn_on(runtime, call);
        Box::pin(async move { call.await.ok().flatten() })
    }
}
