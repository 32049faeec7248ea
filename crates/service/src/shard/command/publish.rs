//! Sends published messages to the subscribers of the other shards, in order and at most once.
//!
//! Each shard has a queue, of which one call is in flight at a time. The node that gets the call relays the messages
//! within its shard. The publisher does not wait, so a shard that is down delays nobody, and misses the messages.

use firn_replica::shard::ShardId;
use firn_replica::transport::BoxFuture;
use firn_replica::wire_struct;

use crate::error::Result;
use crate::message::Message;
use crate::redis::wire::{decode_published, encode_published};
use crate::service::Core;
use crate::shard::message::{Call, kind};

/// Messages are dropped while this many bytes wait for a shard.
const MAX_QUEUED_BYTES: usize = 32 << 20;

/// Publishes messages in the receiver's shard.
#[derive(Clone, Debug)]
pub(crate) struct PublishCall {
    messages: Vec<Vec<u8>>,
}
wire_struct!(PublishCall { messages });

impl Call for PublishCall {
    const KIND: u8 = kind::PUBLISH;
    type Reply = ();

    fn is_repeatable(&self) -> bool {
        false
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let messages = self.messages.iter().map(Vec::as_slice);
            let messages: Vec<_> = messages.filter_map(decode_published).collect();
            core.publish(&messages).await;
            Ok(())
        })
    }
}

impl Core {
    /// Queues messages for the subscribers of the other shards, if the store has any.
    #[inline]
    pub fn publish_to_other_shards<'m>(&self, messages: impl IntoIterator<Item = Message<'m>>) {
        if self.is_sharded() {
            for message in messages {
                self.queue_message(&encode_published(message));
            }
        }
    }

    fn queue_message(&self, message: &[u8]) {
        let shards = &self.inner.shards;
        let version = self.shard_state().map_or(0, |state| state.catalog.number);
        let mut audience = shards.audience.lock();
        if audience.0 != version
            && let Ok(others) = self.other_shards()
        {
            *audience = (version, others);
        }
        let mut outboxes = shards.outboxes.lock();
        for &shard in &audience.1 {
            let outbox = outboxes.entry(shard).or_default();
            if outbox.bytes >= MAX_QUEUED_BYTES {
                continue;
            }
            outbox.bytes += message.len() + size_of::<Vec<u8>>();
            outbox.messages.push(message.to_vec());
            if !std::mem::replace(&mut outbox.is_sending, true) {
                let core = self.clone();
                tokio::spawn(async move { core.send_messages(shard).await });
            }
        }
    }

    async fn send_messages(&self, shard: ShardId) {
        loop {
            let messages = {
                let mut outboxes = self.inner.shards.outboxes.lock();
                let outbox = outboxes.entry(shard).or_default();
                let messages = std::mem::take(outbox).messages;
                outbox.is_sending = !messages.is_empty();
                messages
            };
            if messages.is_empty() {
                return;
            }
            if let Err(error) = self.call_shard(shard, &PublishCall { messages }).await {
                tracing::debug!(%error, shard, "a shard has missed published messages");
            }
        }
    }
}
