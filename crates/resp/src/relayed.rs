//! The receiving side of the relay, and the service's access to this server's subscribers.

use std::sync::Weak;

use firn_common::BoxFuture;
use firn_replica::Replicator as _;
use firn_service::message::{Message, Subscribers};
use firn_service::redis::event::{Event, RedisEvent};

use crate::relay::wire::{self, Query};
use crate::sentinel;
use crate::shared::Shared;

/// The front end as the service sees it. The reference is weak, because the front end owns the service.
pub(super) struct Receiver(pub(super) Weak<Shared>);

/// Sends another node's message to this node's subscribers, and returns their number.
fn deliver(shared: &Shared, message: Message<'_>) -> usize {
    // Drop a fake failover announcement here too. The sender may not have refused it, because it has another
    // `sentinel_name`.
    if shared.is_reserved(message) {
        0
    } else {
        shared.broker.publish(message)
    }
}

fn answer_item(shared: &Shared, body: &[u8]) -> Vec<u8> {
    let broker = &shared.broker;
    match Query::decode(body) {
        None => Vec::new(),
        Some(Query::Publish(messages)) => {
            wire::encode_counts(messages.into_iter().map(|message| deliver(shared, message)))
        }
        Some(Query::Count(kind, names)) => {
            wire::encode_counts(names.into_iter().map(|name| broker.subscribers(kind, name)))
        }
        Some(Query::List(kind, pattern)) => {
            let names = broker.list(kind, pattern);
            wire::encode_names(Vec::new(), names.iter().map(Vec::as_slice))
        }
        Some(Query::FailOver) => {
            wire::encode_counts(std::iter::once(sentinel::hand_over(shared).into()))
        }
        Some(Query::SentinelAddress) => {
            let node = shared
                .cluster
                .as_ref()
                .map_or(0, |it| it.node().status().node);
            let address = shared.sentinel_address.get().map_or("", String::as_str);
            wire::encode_sentinel_address(node, address)
        }
        Some(Query::Standby) => {
            let cluster = shared.cluster.as_ref();
            let is_standby = cluster.is_some_and(|it| it.is_standby(it.node().status().node));
            Vec::from_iter(is_standby.then_some(wire::STANDBY))
        }
        Some(Query::Cursor(cursor)) => {
            let after = shared.core.redis().cursors().get(cursor);
            wire::encode_names(Vec::new(), after.as_deref().into_iter())
        }
    }
}

impl Subscribers for Receiver {
    fn is_reserved(&self, message: Message<'_>) -> bool {
        self.0
            .upgrade()
            .is_some_and(|shared| shared.is_reserved(message))
    }

    fn count(&self, message: Message<'_>) -> usize {
        let shared = self.0.upgrade();
        shared.map_or(0, |shared| shared.broker.count(message))
    }

    fn deliver(&self, message: Message<'_>) {
        if let Some(shared) = self.0.upgrade() {
            shared.core.store().record_relay_call();
            deliver(&shared, message);
        }
    }

    fn publish(&self, messages: &[Message<'_>]) -> BoxFuture<'static, ()> {
        let events: Vec<_> = messages.iter().copied().map(Event::of_message).collect();
        let answers = self
            .0
            .upgrade()
            .and_then(|shared| shared.publish_events(&events));
        Box::pin(async move {
            answers.unwrap_or_default().collect(None).await;
        })
    }

    fn answer(&self, call: &[u8]) -> Option<Vec<u8>> {
        let shared = self.0.upgrade()?;
        let (setting, items) = wire::decode(call)?;
        shared.core.store().record_relay_call();
        shared.notifications.adopt(setting);
        let answers: Vec<_> = items
            .iter()
            .map(|item| answer_item(&shared, item))
            .collect();
        let setting = shared.notifications.setting();
        Some(wire::encode(setting, answers.iter().map(Vec::as_slice)))
    }
}
