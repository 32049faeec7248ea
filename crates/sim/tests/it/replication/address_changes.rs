//! Nodes that restart with new addresses.

use std::time::Duration;

use firn_io::fs::mem::CrashMode;
use firn_replica::message::AddressUpdateResponse;
use firn_replica::{Member, NodeId, Replicator};
use firn_sim::cluster::Cluster;
use tokio::time::{Instant, sleep};

use crate::scenarios::{booted, finish, follower_of, load, simulate};

fn member_at(id: NodeId, round: u64) -> Member {
    Member {
        address: format!("moved:{id}:{round}"),
        http: format!("http:{id}:{round}"),
        ..Member::default()
    }
}

/// Announces the moved nodes' addresses to all other nodes, as servers do, until every membership has them.
async fn announce_to_all(cluster: &Cluster, round: u64, moved: &[NodeId]) {
    let begin = Instant::now();
    let is_known = |id: NodeId| {
        let statuses = cluster.statuses();
        let has_new_addresses = |members: &std::collections::BTreeMap<_, _>| {
            members.get(&id) == Some(&member_at(id, round))
        };
        statuses
            .iter()
            .all(|status| has_new_addresses(&status.membership.nodes))
    };
    while !moved.iter().all(|&id| is_known(id)) {
        for &id in moved {
            for other in cluster.alive().into_iter().filter(|&other| other != id) {
                // Ignore errors, because the leader and its reachability keep changing.
                let _ = cluster
                    .node(id)
                    .announce_address(other, member_at(id, round))
                    .await;
            }
            let node = cluster.node(id);
            if node.status().leader == Some(id) {
                let moved = firn_replica::MemberChange::UpdateAddresses(id, member_at(id, round));
                let _ = node.change_members(moved).await;
            }
        }
        assert!(
            begin.elapsed() < Duration::from_secs(60),
            "{:?}",
            cluster.statuses()
        );
        sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn s47_nodes_move() {
    for seed in 0..5 {
        simulate(async {
            let (mut cluster, leader) = booted(seed, 3).await;
            let load = load(&mut cluster);
            sleep(Duration::from_millis(500)).await;
            // Move one node while the others keep running.
            let one = follower_of(&cluster, leader);
            cluster.kill(one, Some(CrashMode::DropUnsynced));
            cluster.net.relocate(one, &member_at(one, 1).address);
            cluster.start(one).await.unwrap();
            announce_to_all(&cluster, 1, &[one]).await;
            // Move all nodes at once. Each learns the others' addresses as if by discovery over HTTP.
            let ids: Vec<NodeId> = cluster.machines.keys().copied().collect();
            for &id in &ids {
                cluster.kill(id, Some(CrashMode::DropUnsynced));
                cluster.net.relocate(id, &member_at(id, 2).address);
            }
            for &id in &ids {
                cluster.start(id).await.unwrap();
                for &other in ids.iter().filter(|&&other| other != id) {
                    cluster
                        .net
                        .announce_address(id, other, &member_at(other, 2).address);
                }
            }
            announce_to_all(&cluster, 2, &ids).await;
            // An unreachable address is rejected and does not enter the membership.
            let leader = cluster.wait_for_leader().await.unwrap();
            let other = follower_of(&cluster, leader);
            let outcome = cluster
                .node(other)
                .announce_address(leader, member_at(other, 3))
                .await;
            assert!(
                matches!(outcome, Ok(AddressUpdateResponse::Refused(_))),
                "{outcome:?}"
            );
            finish(cluster, load).await;
        });
    }
}
