//! Calls between the RESP front ends of a cluster's nodes: published messages, keyspace notifications, and questions
//! about subscribers. In a sharded store they reach the nodes of all shards.
//!
//! Each other node has a *link*: a queue of items, and a task that sends them in batches, one call at a time. Items
//! therefore arrive in order. Nothing is stored and nothing is sent twice, so an item arrives at most once.
//!
//! * While a link is **up**, the client that caused an item gets its reply only after the node has answered. That is
//!   the backpressure: the queue needs no limit, and no message is dropped.
//! * A link is **down** after a call has failed or stalled. All its waiting clients continue at once, and later ones do
//!   not wait for it. Its queue then has a limit. Messages beyond that, and those of failed calls, are counted as
//!   dropped. The link is up again after a call that is answered in time.
//!
//! No publisher waits for a standby, which may be far away. The queue of its link always has the limit.
//!
//! An idle link sends heartbeats, so its state also tells whether the node is alive.
//!
//! | Module | Owns |
//! |---|---|
//! | [`wire`] | the format of calls and answers |
//! | `link` | the queue and the task for one node |
//! | `other_shard` | the transport to a node of another shard |
//!
//! `relayed` is the receiving side.

#[doc(hidden)]
pub mod fuzz;
mod link;
mod other_shard;
pub mod wire;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::tasks;
use firn_replica::transport::Transport;
use firn_replica::{NodeId, Replicator};
use firn_service::Core;
use firn_service::shard::ShardPeer;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

use crate::host::Cluster;
use crate::notifications::Notifications;
use link::Link;
use other_shard::OtherShard;
use wire::Item;

/// The pending answers of the other nodes to one item.
#[derive(Debug, Default)]
pub struct Answers(Vec<oneshot::Receiver<Bytes>>);

impl Answers {
    /// Waits until each node has answered or its link is down, but no longer than `limit`.
    pub async fn collect(self, limit: Option<Duration>) -> Vec<Bytes> {
        let deadline = limit.map(|limit| Instant::now() + limit);
        let mut all = Vec::new();
        for answer in self.0 {
            all.extend(match deadline {
                Some(deadline) => timeout_at(deadline, answer).await.ok().and_then(Result::ok),
                None => answer.await.ok(),
            });
        }
        all
    }
}

/// A link and its task, which ends when this is dropped.
#[derive(Debug)]
struct Running {
    link: Arc<Link>,
    task: AbortHandle,
    has_resp: bool,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The links to all other members.
#[derive(Debug)]
pub struct Relay {
    cluster: Arc<dyn Cluster>,
    transport: Arc<dyn Transport>,
    notifications: Arc<Notifications>,
    dropped: Counter,
    links: Mutex<BTreeMap<NodeId, Running>>,
    core: Core,
    /// The links to the nodes of other shards.
    distant: Mutex<Vec<(ShardPeer, Running)>>,
    runtime: Handle,
}

impl Relay {
    /// The links will run on the current runtime.
    pub(crate) fn new(
        (core, cluster): (Core, Arc<dyn Cluster>),
        notifications: Arc<Notifications>,
        dropped: Counter,
    ) -> Self {
        Self {
            transport: cluster.transport(),
            cluster,
            notifications,
            dropped,
            links: Mutex::default(),
            core,
            distant: Mutex::default(),
            runtime: Handle::current(),
        }
    }

    fn start(&self, node: (NodeId, String), transport: Arc<dyn Transport>) -> Running {
        let budget = self.core.store().budget().clone();
        let link = Arc::new(Link::new(node, transport, self.dropped.clone(), budget));
        let run = Arc::clone(&link).run(Arc::clone(&self.notifications));
        Running {
            link,
            task: tasks::spawn_on(&self.runtime, run).abort_handle(),
            has_resp: false,
        }
    }

    /// The links to other shards, after they have been adjusted to the catalog.
    fn distant(&self) -> MutexGuard<'_, Vec<(ShardPeer, Running)>> {
        let mut links = self.distant.lock();
        let nodes = self.core.publisher().nodes_of_other_shards();
        if !links.iter().map(|(node, _)| node).eq(nodes.iter()) {
            let mut old = std::mem::take(&mut *links);
            for node in nodes.iter() {
                let known = old.iter().position(|(other, _)| other == node);
                links.push(known.map(|at| old.swap_remove(at)).unwrap_or_else(|| {
                    let core = self.core.clone();
                    let name = (node.node, node.address.clone());
                    let transport = Arc::new(OtherShard {
                        core,
                        node: node.clone(),
                    });
                    (node.clone(), self.start(name, transport))
                }));
            }
        }
        links
    }

    /// The links, after they have been adjusted to the current membership.
    fn links(&self) -> MutexGuard<'_, BTreeMap<NodeId, Running>> {
        let mut links = self.links.lock();
        let status = self.cluster.node().status();
        let members = status.membership.nodes;
        links.retain(|id, _| members.contains_key(id));
        for (id, member) in members.into_iter().filter(|(id, _)| *id != status.node) {
            let start = || self.start((id, member.address.clone()), Arc::clone(&self.transport));
            let running = links.entry(id).or_insert_with(start);
            running.has_resp = !member.resp.is_empty();
            running.link.set_address(member.address);
        }
        links
    }

    /// Queues an item for every other node that serves RESP.
    pub(crate) fn send(&self, item: Item) -> Answers {
        let links = self.links();
        let distant = self.distant();
        let distant = distant.iter().filter(|_| !item.is_for_own_cluster);
        let own = links.values().filter(|running| running.has_resp);
        let receivers = own.chain(distant.map(|(_, running)| running));
        let answers = receivers.filter_map(|running| running.link.push(item.clone()));
        Answers(answers.collect())
    }

    /// The other members that answer.
    pub(crate) fn live_nodes(&self) -> Vec<NodeId> {
        // Also update the links to other shards. Even an idle node needs them, because their heartbeats carry
        // `notify-keyspace-events`.
        drop(self.distant());
        let links = self.links();
        let live = links.iter().filter(|(_, running)| running.link.is_up());
        live.map(|(id, _)| *id).collect()
    }
}
