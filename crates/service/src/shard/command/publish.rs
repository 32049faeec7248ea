//! Calls between the RESP front ends of different shards, for pub/sub. The front end keeps the queues.

use std::sync::Arc;

use bytes::Bytes;
use firn_replica::transport::BoxFuture;
use firn_replica::wire_struct;
use futures_util::future::join_all;

use crate::error::Result;
use crate::message::Message;
use crate::redis::wire::{decode_published, encode_published};
use crate::service::Core;
use crate::shard::catalog::publish::serving;
use crate::shard::message::{Call, kind};
use crate::shard::transport::ShardPeer;

/// Passes a call of a front end, or one published message, to the receiver's front end.
#[derive(Clone, Debug)]
pub(crate) struct PublishCall {
    body: Bytes,
}
wire_struct!(PublishCall { body });

impl Call for PublishCall {
    const KIND: u8 = kind::PUBLISH;
    /// `None` if the node does not serve RESP.
    type Reply = Option<Vec<u8>>;

    fn is_repeatable(&self) -> bool {
        false
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<Self::Reply>> {
        let answer = core.inner.subscribers.get().and_then(|subscribers| {
            match decode_published(&self.body) {
                Some(message) => subscribers.deliver(message),
                None => return subscribers.answer(&self.body),
            }
            None
        });
        Box::pin(std::future::ready(Ok(answer)))
    }
}

impl Core {
    /// The nodes of the other shards, as far as this node's catalog lists them.
    pub fn nodes_of_other_shards(&self) -> Arc<[ShardPeer]> {
        let state = self.shard_state().ok();
        let Some(state) = state.filter(|state| self.is_sharded() && !state.is_retired) else {
            return Arc::default();
        };
        let mut audience = self.inner.shards.audience.lock();
        if audience.0 != state.catalog.number
            && let Ok(shards) = self.shard_list()
        {
            let others = serving(&shards).filter(|shard| *shard != state.identity.shard);
            let nodes = others.flat_map(|shard| self.members_of(shard).unwrap_or_default());
            *audience = (state.catalog.number, nodes.collect());
        }
        Arc::clone(&audience.1)
    }

    /// Sends a call once to the front end of one of those nodes. The answer is `None` if it has no front end.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn call_front_end(&self, peer: &ShardPeer, body: Bytes) -> Result<Option<Vec<u8>>> {
        self.call_node(peer, &PublishCall { body }).await
    }

    /// Sends messages to the other shards for a node that has no front end. A node that is down misses them.
    pub(crate) async fn publish_to_other_shards(&self, messages: &[Message<'_>]) {
        let (nodes, mut calls) = (self.nodes_of_other_shards(), Vec::new());
        for peer in nodes.iter() {
            calls.push(async move {
                for &message in messages {
                    let body = encode_published(message).into();
                    if self.call_front_end(peer, body).await.is_err() {
                        return;
                    }
                }
            });
        }
        let _ = tokio::time::timeout(self.shard_timeout() / 4, join_all(calls)).await;
    }
}
