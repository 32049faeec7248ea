//! Calls between the RESP front ends of different shards, for pub/sub. The front end keeps the queues.

use std::sync::Arc;

use bytes::Bytes;
use firn_common::tasks::join_all;
use firn_redis::Redis;
use firn_redis::pubsub::event::{Event, RedisEvent};
use firn_redis::pubsub::message::Message;
use firn_redis::wire::{self, decode_published, encode_published};
use firn_shard::Shards;
use firn_shard::members::Members;
use firn_shard::members::list::serving;
use firn_shard::rpc::Rpc;
use firn_shard::rpc::message::{Serve, call, kind};
use firn_shard::rpc::transport::ShardPeer;
use firn_store::Store;
use firn_store::error::Result;
use parking_lot::Mutex;

use crate::reserved_bytes::ReservedBytes;

call! {
    /// Passes a call of a front end, or one published message, to the receiver's front end.
    pub(crate) struct PublishCall {
        body: Bytes,
    }
    kind: kind::PUBLISH,
    // `None` if the node does not serve RESP.
    reply: Option<Vec<u8>>,
    is_repeatable: false,
    is_served_while_stopping: true,
}

impl Serve for PublishCall {
    type Server = Publisher;

    async fn serve(self, publisher: &Arc<Publisher>) -> Result<Self::Reply> {
        let answer = publisher.redis.subscribers.get().and_then(|subscribers| {
            match decode_published(&self.body) {
                Some(message) => subscribers.deliver(message),
                None => return subscribers.answer(&self.body),
            }
            None
        });
        Ok(answer)
    }
}

/// Carries pub/sub messages to the other nodes of the store.
#[derive(Debug)]
pub struct Publisher {
    store: Arc<Store>,
    redis: Arc<Redis>,
    members: Arc<Members>,
    rpc: Arc<Rpc>,
    /// The nodes of the other shards, as of a version of the catalog.
    audience: Mutex<(u64, Arc<[ShardPeer]>)>,
}

impl Publisher {
    pub(crate) fn new(redis: &Arc<Redis>, shards: &Shards) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&shards.store),
            redis: Arc::clone(redis),
            members: Arc::clone(&shards.members),
            rpc: Arc::clone(&shards.rpc),
            audience: Mutex::default(),
        })
    }

    /// The nodes of the other shards, as far as this node's catalog lists them.
    pub fn nodes_of_other_shards(&self) -> Arc<[ShardPeer]> {
        let state = self.members.shard_state().ok();
        let Some(state) = state.filter(|state| self.store.is_sharded() && !state.is_retired) else {
            return Arc::default();
        };
        let mut audience = self.audience.lock();
        if audience.0 != state.catalog.number
            && let Ok(shards) = self.members.shard_list()
        {
            let others = serving(&shards).filter(|shard| *shard != state.identity.shard);
            let nodes = others.flat_map(|shard| self.rpc.members_of(shard).unwrap_or_default());
            *audience = (state.catalog.number, nodes.collect());
        }
        Arc::clone(&audience.1)
    }

    /// Sends a call once to the front end of one of those nodes. The answer is `None` if it has no front end.
    ///
    /// # Errors
    /// The node does not answer.
    pub async fn call_front_end(&self, peer: &ShardPeer, body: Bytes) -> Result<Option<Vec<u8>>> {
        self.rpc.call_node(peer, &PublishCall { body }).await
    }

    /// Sends messages to the other shards for a node that has no front end. A node that is down misses them.
    pub(crate) async fn publish_to_other_shards(&self, messages: &[Message<'_>]) {
        let nodes = self.nodes_of_other_shards();
        let mut calls = Vec::new();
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
        let _ = tokio::time::timeout(self.members.request_timeout() / 4, join_all(calls)).await;
    }

    /// Publishes keyspace notifications and the messages of scripts to the subscribers on all nodes.
    pub(crate) async fn publish_events(&self, events: &[Event]) {
        let flags = self.redis.notify_flags();
        let mut wrapped = Vec::new();
        for event in events {
            event.for_each_message(flags, |message| wrapped.push(Event::of_message(message)));
        }
        let messages: Vec<_> = wrapped.iter().filter_map(Event::message).collect();
        self.publish(&messages).await;
    }

    /// Publishes messages to the subscribers on all nodes.
    async fn publish(&self, messages: &[Message<'_>]) {
        match (self.redis.subscribers.get(), self.store.backend.node()) {
            _ if messages.is_empty() => {}
            (Some(subscribers), _) => subscribers.publish(messages).await,
            (None, Some(node)) => {
                for &message in messages {
                    let call = wire::encode_published(message);
                    // A broadcast is best effort, and may wait for a slow node.
                    let reserved = self.store.budget().reserve_counted_buffer(call.len());
                    match reserved {
                        Ok(reserved) => {
                            node.broadcast(&ReservedBytes::wrap(call.into(), Some(reserved)))
                        }
                        Err(error) => tracing::warn!(%error, "a published message was not relayed"),
                    }
                }
                self.publish_to_other_shards(messages).await;
            }
            (None, None) => {}
        }
    }
}
