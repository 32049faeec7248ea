//! Keeps calling the peer address of a former member (a *seed*) while the setting `join` still lists that member.
//!
//! A node without `join` that starts with an empty directory bootstraps a new cluster, unless a call on its peer
//! address shows that one exists. Raft stops calling a seed once it is removed. So without these calls, a removed seed
//! could start a second cluster, which every member that loses its volume would then join.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Weak;
use std::time::Duration;

use firn_cluster::evidence::FORMER_SEED;
use firn_common::tasks::join_all;
use firn_replica::transport::Peer;
use firn_replica::{Member, NodeId, Replicator};
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, address};

/// The pause between two calls. A node listens for at least twice as long before it bootstraps.
const INTERVAL: Duration = Duration::from_millis(200);
/// The time limit of a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Calls until the node is closed.
pub(super) async fn run(weak: Weak<Cluster>, join: &[String]) {
    let mut known = BTreeMap::new();
    while let Some(cluster) = weak.upgrade().filter(|_| !join.is_empty()) {
        let members = cluster.node.status().membership.nodes;
        let is_member = !members.is_empty() && cluster.exclusion().is_none();
        let transport = cluster.network.transport();
        let mut seeds = cluster.guard.read(|it| it.decision.state.seeds.clone());
        seeds.retain(|listed, _| join.contains(listed));
        if is_member && members != known {
            for listed in join {
                if let Some(member) = member_at(listed, &members).await {
                    seeds.insert(listed.clone(), member.address.clone());
                }
            }
            cluster
                .guard
                .observe(&mut |state, _| state.seeds.clone_from(&seeds));
            known = members;
        }
        drop(cluster);
        let has_left = |peer: &&String| known.values().all(|member| member.address != **peer);
        let call = |peer: &String| {
            let at = Peer {
                id: FORMER_SEED,
                address: peer.clone(),
            };
            timeout(CALL_TIMEOUT, transport.probe(&at))
        };
        if is_member {
            // The result is ignored. The seed refuses every call, but learns from it that this cluster exists.
            join_all(seeds.values().filter(has_left).map(call)).await;
        }
        drop(transport);
        sleep(INTERVAL).await;
    }
}

/// Returns the member whose HTTP address is `listed`, or resolves to the same socket address. `None` unless exactly one
/// matches.
async fn member_at<'a>(listed: &str, members: &'a BTreeMap<NodeId, Member>) -> Option<&'a Member> {
    if let Some(member) = members.values().find(|member| member.http == listed) {
        return Some(member);
    }
    let sockets: BTreeSet<SocketAddr> = address::resolve(listed).await;
    let mut found = Vec::new();
    for member in members.values() {
        if !address::resolve(&member.http).await.is_disjoint(&sockets) {
            found.push(member);
        }
    }
    found.pop().filter(|_| found.is_empty())
}
