//! The pub/sub broker, for published messages and keyspace notifications.
//!
//! A message is encoded once per protocol version and queued in each subscriber's mailbox. Nothing is stored. As in
//! Redis, a subscriber that reads too slowly is disconnected ([`Client::push`]), which is better than silently dropping
//! messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::RwLock;

use firn_service::message::Message;
use firn_service::redis::glob;
use firn_service::redis::reply::{Proto, ReplyBuffer};

use crate::resp::clients::{Client, ClientMessage};

pub(super) type Subscribers = BTreeMap<u64, Arc<Client>>;
pub(super) type Names = BTreeMap<Vec<u8>, Subscribers>;

/// The subscribers of each channel and pattern.
#[derive(Debug, Default)]
pub struct Broker {
    pub(super) channels: RwLock<Names>,
    pub(super) patterns: RwLock<Names>,
    /// The channels of `SPUBLISH`.
    pub(super) shards: RwLock<Names>,
}

/// The subscriptions of one connection.
#[derive(Debug, Default)]
pub struct Subscriptions {
    pub(super) channels: BTreeSet<Vec<u8>>,
    pub(super) patterns: BTreeSet<Vec<u8>>,
    pub(super) shards: BTreeSet<Vec<u8>>,
}

impl Subscriptions {
    /// Whether there is at least one subscription.
    #[inline]
    pub fn any(&self) -> bool {
        !self.channels.is_empty() || !self.patterns.is_empty() || !self.shards.is_empty()
    }
}

impl Broker {
    /// Sends a message and returns the number of receivers.
    pub fn publish(&self, message: Message<'_>) -> usize {
        let Message { channel, text, .. } = message;
        let names = match message.is_sharded {
            true => &self.shards,
            false => &self.channels,
        };
        let mut receivers = 0;
        if let Some(listeners) = names.read().get(channel) {
            let encoded = Encoded::of(&[message.kind().as_bytes(), channel, text]);
            receivers += encoded.send(listeners);
        }
        if message.is_sharded {
            return receivers;
        }
        for (pattern, listeners) in &*self.patterns.read() {
            if glob::matches(pattern, channel) {
                let encoded = Encoded::of(&[b"pmessage", pattern, channel, text]);
                receivers += encoded.send(listeners);
            }
        }
        receivers
    }

    /// The numbers of channels and of patterns that have subscribers.
    pub fn len(&self) -> (usize, usize) {
        (self.channels.read().len(), self.patterns.read().len())
    }

    /// Whether no channel or pattern has a subscriber. Shard channels are not counted.
    pub fn is_empty(&self) -> bool {
        self.len() == (0, 0)
    }

    /// Removes all subscriptions of a connection.
    pub fn leave(&self, client: &Client, subscriptions: &Subscriptions) {
        for (names, subscribed) in [
            (&self.channels, &subscriptions.channels),
            (&self.patterns, &subscriptions.patterns),
            (&self.shards, &subscriptions.shards),
        ] {
            let mut names = names.write();
            for name in subscribed {
                remove(&mut names, name, client.id);
            }
        }
    }
}

pub(super) fn remove(names: &mut Names, name: &[u8], id: u64) {
    if let Some(listeners) = names.get_mut(name) {
        listeners.remove(&id);
        if listeners.is_empty() {
            names.remove(name);
        }
    }
}

/// A message encoded in RESP2 and in RESP3.
struct Encoded([bytes::Bytes; 2]);

impl Encoded {
    fn of(parts: &[&[u8]]) -> Self {
        Self([Proto::V2, Proto::V3].map(|proto| {
            let mut out = ReplyBuffer::new();
            out.proto = proto;
            out.push(parts.len());
            for part in parts {
                out.bulk(part);
            }
            out.bytes.into()
        }))
    }

    /// Queues the message for each subscriber, and returns their number.
    fn send(&self, listeners: &Subscribers) -> usize {
        for client in listeners.values() {
            let encoded = &self.0[usize::from(client.is_v3())];
            client.push(ClientMessage::Message(encoded.clone()), encoded.len());
        }
        listeners.len()
    }
}
