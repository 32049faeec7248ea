//! `SENTINEL`: every server also answers as a Redis Sentinel that monitors its own cluster, on its listener for data
//! and on its Sentinel listener.
//!
//! The sentinels are the nodes, the master is the one that [`View::master`] chooses, and the others are its replicas. A
//! standalone server is its own master.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::{BoxFuture, tasks};
use firn_service::message::{FAILOVER_CHANNEL, Message};
use firn_service::redis::reply::ReplyBuffer;

use crate::parse::Args;
use crate::relay::wire::{self, Item};
use crate::session::{CommandResult, Session, command_error, command_error_with};
use crate::shared::Shared;
use crate::view::{Instance, View};
use crate::wait::{SessionResult, Stop};

/// The interval between checks whether the master has changed. A new leader is noticed at once.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a query waits for the other nodes to show that they are alive. Clients give a Sentinel little time.
const PING_TIMEOUT: Duration = Duration::from_millis(50);

/// The view of the cluster, after first asking the other nodes for their addresses. The question reveals a node whose
/// process has just died, so that clients are not sent to it.
fn current_view(s: &mut Session) -> Result<View, Stop> {
    let answers = s.answers_to(Item::sentinel_address, Some(PING_TIMEOUT))?;
    record_peers(&s.shared, &answers);
    Ok(View::of(&s.shared, Some(&s.client)))
}

/// Records the addresses of the other nodes' Sentinel listeners, if this listener is one.
fn record_peers(shared: &Shared, answers: &[Bytes]) {
    let Some(sentinel) = shared.sentinel() else {
        return;
    };
    for answer in answers {
        if let Some((node, address)) = wire::decode_sentinel_address(answer) {
            sentinel.peers.lock().insert(node, address.to_owned());
        }
    }
}

fn check_name(s: &Session, args: Args<'_>) -> CommandResult {
    if args.get(2) == s.shared.sentinel_name.as_bytes() {
        Ok(())
    } else {
        Err(command_error_with(format!(
            "ERR No such master with that name. The setting sentinel_name is '{}'",
            s.shared.sentinel_name
        )))
    }
}

/// Writes the description of a node. As in Redis, all values are strings.
fn describe(
    out: &mut ReplyBuffer,
    node: &Instance,
    (name, flags): (&str, &str),
    more: &[(&str, String)],
) {
    let down = if node.is_up { "" } else { "s_down," };
    let fields = [
        ("name", name.to_owned()),
        ("ip", node.host.clone()),
        ("port", node.port.to_string()),
        ("runid", node.id.clone()),
        ("flags", format!("{down}{flags}")),
    ];
    out.map(fields.len() + more.len());
    for (field, value) in fields.iter().chain(more) {
        out.bulk(field.as_bytes());
        out.bulk(value.as_bytes());
    }
}

fn describe_master(s: &mut Session, view: &View) {
    let (node, flags) = match view.master() {
        Some(master) => (master, "master"),
        None => (&view.own, "s_down,o_down,master"),
    };
    let more = [
        ("role-reported", "master".to_owned()),
        ("config-epoch", view.term.to_string()),
        ("num-slaves", view.others.len().to_string()),
        (
            "num-other-sentinels",
            view.other_sentinels.len().to_string(),
        ),
        ("quorum", view.quorum.to_string()),
    ];
    let name = s.shared.sentinel_name.clone();
    describe(&mut s.out, node, (&name, flags), &more);
}

pub(crate) fn master_address(s: &mut Session, args: Args<'_>) -> SessionResult {
    let view = current_view(s)?;
    match view.master().filter(|_| check_name(s, args).is_ok()) {
        Some(master) => {
            s.out.array(2);
            s.out.bulk(master.host.as_bytes());
            s.out.bulk(master.port.to_string().as_bytes());
        }
        None => s.out.null_array(),
    }
    Ok(())
}

pub(crate) fn master(s: &mut Session, args: Args<'_>) -> SessionResult {
    check_name(s, args)?;
    let view = current_view(s)?;
    describe_master(s, &view);
    Ok(())
}

pub(crate) fn masters(s: &mut Session, _: Args<'_>) -> SessionResult {
    let view = current_view(s)?;
    s.out.array(1);
    describe_master(s, &view);
    Ok(())
}

pub(crate) fn replicas(s: &mut Session, args: Args<'_>) -> SessionResult {
    check_name(s, args)?;
    let view = current_view(s)?;
    let master = view.master().unwrap_or(&view.own);
    s.out.array(view.others.len());
    for node in view.all().filter(|node| node.id != master.id) {
        let link = if node.is_up && view.has_quorum {
            "ok"
        } else {
            "err"
        };
        let more = [
            ("role-reported", "slave".to_owned()),
            ("master-link-status", link.to_owned()),
            ("master-host", master.host.clone()),
            ("master-port", master.port.to_string()),
        ];
        let name = format!("{}:{}", node.host, node.port);
        describe(&mut s.out, node, (&name, "slave"), &more);
    }
    Ok(())
}

pub(crate) fn sentinels(s: &mut Session, args: Args<'_>) -> SessionResult {
    check_name(s, args)?;
    let view = current_view(s)?;
    s.out.array(view.other_sentinels.len());
    for node in &view.other_sentinels {
        describe(&mut s.out, node, (&node.id, "sentinel"), &[]);
    }
    Ok(())
}

pub(crate) fn ckquorum(s: &mut Session, args: Args<'_>) -> SessionResult {
    check_name(s, args)?;
    let view = current_view(s)?;
    let others = view.other_sentinels.iter();
    let usable = 1 + others.filter(|node| node.is_up).count();
    if !view.has_quorum {
        return Err(command_error_with(format!(
            "NOQUORUM {usable} usable Sentinels. A quorum is {} voters",
            view.quorum
        ))
        .into());
    }
    s.out.simple(&format!(
        "OK {usable} usable Sentinels. Quorum and failover authorization can be reached"
    ));
    Ok(())
}

/// Starts to transfer leadership, if this node is the leader and another one is alive. Returns whether it did.
pub(crate) fn hand_over(shared: &Shared) -> bool {
    let has_others = shared
        .relay
        .as_ref()
        .is_some_and(|relay| !relay.live_nodes().is_empty());
    let Some(cluster) = shared
        .cluster
        .clone()
        .filter(|_| has_others && shared.core.store().backend.is_leader())
    else {
        return false;
    };
    tasks::spawn(async move {
        match cluster.transfer_leadership().await {
            Ok(node) => tracing::info!(node, "SENTINEL FAILOVER transferred leadership"),
            Err(error) => tracing::warn!(%error, "SENTINEL FAILOVER failed"),
        }
    });
    true
}

pub(crate) fn failover(s: &mut Session, args: Args<'_>) -> SessionResult {
    check_name(s, args)?;
    let mut started = [0];
    match s.take_answers() {
        Some(answers) => wire::add_counts(&mut started, &answers),
        None if hand_over(s.shared.data()) => started = [1],
        None => return Err(s.ask_nodes(Item::fail_over(), None)),
    }
    if started == [0] {
        return Err(command_error(
            "NOGOODSLAVE No other node can take over, or the leader cannot be asked. See 'firn cluster status'",
        ).into());
    }
    s.out.ok();
    Ok(())
}

/// The background task that announces each change of the master to this node's subscribers. It also keeps the relay's
/// links in step with the membership while nothing is published.
pub(crate) async fn announce(shared: Arc<Shared>) {
    let mut last = None;
    while let Some(relay) = &shared.data().relay {
        let next_leader: BoxFuture<'_, ()> = match shared.core.store().backend.node() {
            Some(node) => node.next_leader(),
            None => Box::pin(std::future::pending()),
        };
        if shared.sentinel().is_some() {
            let answers = relay.send(Item::sentinel_address());
            record_peers(&shared, &answers.collect(Some(PING_TIMEOUT)).await);
        }
        if let Some(master) = View::of(&shared, None).master() {
            let new = format!("{} {}", master.host, master.port);
            if let Some(old) = last.replace(new.clone()).filter(|old| *old != new) {
                shared.broker.publish(Message {
                    channel: FAILOVER_CHANNEL,
                    text: format!("{} {old} {new}", shared.sentinel_name).as_bytes(),
                    is_sharded: false,
                });
            }
        }
        let _ = tokio::time::timeout(CHECK_INTERVAL, next_leader).await;
    }
}
