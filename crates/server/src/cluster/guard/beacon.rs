//! Notifies a new node that waits at one of this cluster's addresses that the cluster exists, and where to join it.
//!
//! Each member calls the addresses in its setting `join`, and the HTTP addresses of members that are down. It stops
//! calling an address once a ready server has answered there, until a member goes down or leaves. So a healthy cluster
//! whose `join` is current sends nothing.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use firn_api::status::MemberState;
use firn_common::tasks::join_all;
use firn_replica::Replicator;
use tokio::net::lookup_host;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::cluster::guard::seeds;
use crate::cluster::headers::MEMBER_HEADER;
use crate::cluster::http_client::NodeClient;
use crate::task_health::Task;

/// The pause between two rounds, and the time limit of a lookup and of a call. A node with `join` waits for several
/// rounds before it bootstraps.
const INTERVAL: Duration = Duration::from_secs(1);
/// A node that has left or failed may still answer as ready for this long. So for this time after the live members
/// change, a ready answer does not stop the calls.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// Calls the HTTP addresses, and the peer addresses of [former seeds](seeds), until this node is closed.
pub(crate) async fn run(weak: Weak<Cluster>, join: Vec<String>, task: Task) {
    let seeds = seeds::run(Weak::clone(&weak), &join);
    tokio::join!(call_http_addresses(weak, &join, task), seeds);
}

async fn call_http_addresses(weak: Weak<Cluster>, join: &[String], task: Task) {
    let mut answered = BTreeSet::new();
    let mut live_before = BTreeSet::new();
    let mut changed_at = Instant::now();
    loop {
        task.skip();
        sleep(INTERVAL).await;
        let Some(cluster) = weak.upgrade() else {
            return;
        };
        // A node that is excluded from its cluster must not invite others to join it.
        if cluster.exclusion().is_some() {
            continue;
        }
        let members = cluster.health().members.into_iter();
        let live = members.filter(|member| member.state == MemberState::Live);
        let live: BTreeSet<u64> = live.map(|member| member.node).collect();
        if live != live_before {
            answered.clear();
            changed_at = Instant::now();
        }
        let mut addresses: BTreeSet<String> = join.iter().cloned().collect();
        let nodes = cluster.node.status().membership.nodes;
        for (id, member) in &nodes {
            if !live.contains(id) && !member.http.is_empty() {
                addresses.insert(member.http.clone());
            }
        }
        for (_, member) in nodes.iter().filter(|(id, _)| live.contains(id)) {
            addresses.remove(&member.http);
        }
        addresses.retain(|address| !answered.contains(address));
        live_before = live;
        let own = format!("{} {}", cluster.identity.cluster, cluster.advertised().http);
        let client = cluster.client().with_header(MEMBER_HEADER, &own);
        drop(cluster);
        let is_settled = changed_at.elapsed() >= SETTLING_TIME;
        let results = join_all(addresses.iter().map(|address| call(&client, address))).await;
        for (address, is_ready) in addresses.into_iter().zip(results) {
            if is_ready && is_settled {
                answered.insert(address);
            }
        }
    }
}

/// Calls every IP address of a name. Returns whether ready servers answered at all of them.
async fn call(client: &NodeClient, address: &str) -> bool {
    let Ok(Ok(sockets)) = timeout(INTERVAL, lookup_host(address)).await else {
        return false;
    };
    let calls = sockets.map(|socket| client.fetch(socket, address, "/readyz", INTERVAL));
    let replies = join_all(calls).await;
    let is_ready = |reply: &Result<(http::StatusCode, _), _>| {
        reply.as_ref().is_ok_and(|(status, _)| status.is_success())
    };
    replies.iter().all(is_ready)
}
