//! Sends a call to every other node of the store: those of this cluster, and those of the other shards.

use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_common::tasks::join_all;
use firn_common::wire::Wire;
use tokio::time::timeout;

use crate::service::Core;
use crate::tagged::Tagged;
use crate::watched::WatchedCall;

const CALL_TIMEOUT: Duration = Duration::from_secs(1);

impl Core {
    /// Returns one item for each other node: its reply, or `None` if it has not answered in time.
    pub(crate) async fn call_other_nodes<C: Tagged>(&self, call: &C) -> Vec<Option<C::Reply>> {
        let Some(node) = self.store().backend.node() else {
            return Vec::new();
        };
        let mut message = vec![C::TAG];
        call.put(&mut message);
        let message = &Bytes::from(message);
        let peers = self.publisher().nodes_of_other_shards();
        let mut calls = Vec::<BoxFuture<'_, Option<C::Reply>>>::new();
        for id in node.status().membership.nodes.into_keys() {
            if id != node.id() {
                calls.push(Box::pin(async move {
                    let answer = node.call_member(id, message.clone()).await?;
                    Wire::from_bytes(answer.strip_prefix(&[C::TAG])?)
                }));
            }
        }
        for peer in peers.iter() {
            calls.push(Box::pin(async move {
                self.shards().rpc.call_node(peer, call).await.ok()
            }));
        }
        let timed: Vec<_> = calls
            .into_iter()
            .map(|call| timeout(CALL_TIMEOUT, call))
            .collect();
        let replies = join_all(timed).await.into_iter();
        replies.map(|reply| reply.ok().flatten()).collect()
    }

    /// Tells all other nodes that this one had a watch so long ago.
    pub async fn announce_watch(&self, ago: Duration) {
        let ago_ms = ago.as_millis() as u64;
        self.call_other_nodes(&WatchedCall { ago_ms }).await;
    }
}
