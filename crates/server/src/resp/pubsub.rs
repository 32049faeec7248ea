//! Pub/sub commands, such as `SUBSCRIBE`, `PSUBSCRIBE` and `PUBLISH`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use firn_service::message::Message;
use firn_service::redis::glob;
use parking_lot::RwLock;

use crate::resp::auth::may_use;
use crate::resp::broker::{Broker, Names, Subscriptions, remove};
use crate::resp::clients::ClientMessage;
use crate::resp::parse::Args;
use crate::resp::session::{
    CommandError, Session, bad_subcommand, command_error, command_error_with,
};
use crate::resp::shared::Shared;

type CommandResult = Result<(), CommandError>;

/// Maximum number of subscriptions of each kind per connection.
const MAX_SUBSCRIPTIONS: usize = 100_000;

/// The kind of a subscription.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Channels,
    Patterns,
    Shards,
}

impl Kind {
    /// The names of the subscribe and unsubscribe confirmations.
    fn confirmation_names(self) -> (&'static str, &'static str) {
        match self {
            Self::Channels => ("subscribe", "unsubscribe"),
            Self::Patterns => ("psubscribe", "punsubscribe"),
            Self::Shards => ("ssubscribe", "sunsubscribe"),
        }
    }

    fn client_names(self, subscriptions: &mut Subscriptions) -> &mut BTreeSet<Vec<u8>> {
        match self {
            Self::Channels => &mut subscriptions.channels,
            Self::Patterns => &mut subscriptions.patterns,
            Self::Shards => &mut subscriptions.shards,
        }
    }

    fn broker_names(self, broker: &Broker) -> &RwLock<Names> {
        match self {
            Self::Channels => &broker.channels,
            Self::Patterns => &broker.patterns,
            Self::Shards => &broker.shards,
        }
    }
}

/// Writes the confirmation of one subscribe or unsubscribe.
fn confirm(s: &mut Session, kind: Kind, confirmation: &str, name: Option<&[u8]>) {
    let subscribed = &s.subscriptions;
    let (channels, patterns) = (subscribed.channels.len(), subscribed.patterns.len());
    let shards = subscribed.shards.len();
    s.client.record_subscriptions(channels, patterns, shards);
    s.is_pushed = true;
    s.out.push(3);
    s.out.bulk(confirmation.as_bytes());
    s.out.bulk_or_null(name);
    s.out.count(match kind {
        Kind::Shards => shards,
        Kind::Channels | Kind::Patterns => channels + patterns,
    });
}

fn add_subscriptions(s: &mut Session, args: Args<'_>, kind: Kind) -> CommandResult {
    let names = args.from(1);
    if kind.client_names(&mut s.subscriptions).len() + names.len() > MAX_SUBSCRIPTIONS {
        return Err(command_error_with(format!(
            "ERR a connection can subscribe to at most {MAX_SUBSCRIPTIONS} channels and as many patterns"
        )));
    }
    for name in names.iter() {
        if kind
            .client_names(&mut s.subscriptions)
            .insert(name.to_vec())
        {
            let mut all = kind.broker_names(&s.shared.broker).write();
            let listeners = all.entry(name.to_vec()).or_default();
            listeners.insert(s.client.id, Arc::clone(&s.client));
        }
        confirm(s, kind, kind.confirmation_names().0, Some(name));
    }
    Ok(())
}

fn remove_subscriptions(s: &mut Session, args: Args<'_>, kind: Kind) -> CommandResult {
    let confirmation = kind.confirmation_names().1;
    let names: Vec<Vec<u8>> = if args.len() > 1 {
        args.from(1).iter().map(<[u8]>::to_vec).collect()
    } else {
        kind.client_names(&mut s.subscriptions)
            .iter()
            .cloned()
            .collect()
    };
    if names.is_empty() {
        confirm(s, kind, confirmation, None);
    }
    for name in names {
        if kind.client_names(&mut s.subscriptions).remove(&name) {
            let mut all = kind.broker_names(&s.shared.broker).write();
            remove(&mut all, &name, s.client.id);
        }
        confirm(s, kind, confirmation, Some(&name));
    }
    Ok(())
}

pub(crate) fn subscribe(s: &mut Session, args: Args<'_>) -> CommandResult {
    add_subscriptions(s, args, Kind::Channels)
}

pub(crate) fn psubscribe(s: &mut Session, args: Args<'_>) -> CommandResult {
    add_subscriptions(s, args, Kind::Patterns)
}

pub(crate) fn ssubscribe(s: &mut Session, args: Args<'_>) -> CommandResult {
    if s.is_in_exec {
        return Err(command_error(
            "ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client",
        ));
    }
    add_subscriptions(s, args, Kind::Shards)
}

pub(crate) fn unsubscribe(s: &mut Session, args: Args<'_>) -> CommandResult {
    remove_subscriptions(s, args, Kind::Channels)
}

pub(crate) fn punsubscribe(s: &mut Session, args: Args<'_>) -> CommandResult {
    remove_subscriptions(s, args, Kind::Patterns)
}

pub(crate) fn sunsubscribe(s: &mut Session, args: Args<'_>) -> CommandResult {
    remove_subscriptions(s, args, Kind::Shards)
}

/// Removes all subscriptions of the connection.
pub(crate) fn leave_all(s: &mut Session) {
    s.shared.broker.leave(&s.client, &s.subscriptions);
    s.subscriptions = Subscriptions::default();
    s.client.record_subscriptions(0, 0, 0);
}

fn publish_as(s: &mut Session, args: Args<'_>, is_sharded: bool) -> CommandResult {
    let message = Message {
        channel: args.get(1),
        text: args.get(2),
        is_sharded,
    };
    let receivers = s.shared.broker.publish(message);
    s.service().broadcast_message(message);
    s.out.count(receivers);
    Ok(())
}

pub(crate) fn publish(s: &mut Session, args: Args<'_>) -> CommandResult {
    publish_as(s, args, false)
}

pub(crate) fn spublish(s: &mut Session, args: Args<'_>) -> CommandResult {
    publish_as(s, args, true)
}

fn list_channels(s: &mut Session, args: Args<'_>, kind: Kind) -> CommandResult {
    if args.len() > 3 {
        return Err(bad_subcommand("PUBSUB", args));
    }
    let pattern = (args.len() > 2).then(|| args.get(2));
    let shared = Arc::clone(&s.shared);
    let (channels, caller) = (
        kind.broker_names(&shared.broker).read(),
        s.service().caller().clone(),
    );
    let matching = || {
        let names = channels.keys();
        let matches_pattern = move |name: &&Vec<u8>| pattern.is_none_or(|p| glob::matches(p, name));
        names
            .filter(matches_pattern)
            .filter(|name| may_use(&caller, name, false))
    };
    s.out.array(matching().count());
    for name in matching() {
        s.out.bulk(name);
    }
    Ok(())
}

pub(crate) fn channels(s: &mut Session, args: Args<'_>) -> CommandResult {
    list_channels(s, args, Kind::Channels)
}

pub(crate) fn shardchannels(s: &mut Session, args: Args<'_>) -> CommandResult {
    list_channels(s, args, Kind::Shards)
}

fn count_subscribers(s: &mut Session, args: Args<'_>, kind: Kind) {
    let shared = Arc::clone(&s.shared);
    let channels = kind.broker_names(&shared.broker).read();
    let names = args.from(2);
    s.out.array(2 * names.len());
    for name in names.iter() {
        s.out.bulk(name);
        s.out.count(channels.get(name).map_or(0, BTreeMap::len));
    }
}

pub(crate) fn numsub(s: &mut Session, args: Args<'_>) -> CommandResult {
    count_subscribers(s, args, Kind::Channels);
    Ok(())
}

pub(crate) fn shardnumsub(s: &mut Session, args: Args<'_>) -> CommandResult {
    count_subscribers(s, args, Kind::Shards);
    Ok(())
}

pub(crate) fn numpat(s: &mut Session, _: Args<'_>) -> CommandResult {
    let count = s.shared.broker.patterns.read().len();
    s.out.count(count);
    Ok(())
}

/// Wakes every connection after users have changed. A connection closes if its credential was revoked, or if it
/// subscribes to something that its user may no longer see.
pub(crate) fn recheck_logins(shared: &Shared) {
    for client in shared.clients.lock().values() {
        client.send(ClientMessage::CheckLogin);
    }
}
