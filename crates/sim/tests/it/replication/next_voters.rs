//! A change of the voters or of the leader is refused if it would make writes depend on a node that cannot store them.

use std::time::Duration;

use firn_replica::{MemberChange, NodeId, Replicator};
use firn_sim::cluster::{Cluster, member, put};
use tokio::time::sleep;

use crate::scenarios::{booted, change, simulate};

type Fault = fn(&mut Cluster, NodeId);

/// Each fault, and how a refusal describes it.
const FAULTS: [(Fault, &str); 3] = [
    (|cluster, id| cluster.kill(id, None), "is down"),
    (
        |cluster, id| cluster.stop_disk(id, Duration::from_secs(3600)),
        "takes no writes",
    ),
    (fill_disk, "has a full disk"),
];

fn fill_disk(cluster: &mut Cluster, id: NodeId) {
    let disk = &cluster.machines[&id].disk;
    // Less than is used, so that the node cannot make room by releasing its reserve.
    disk.set_capacity(disk.used_bytes() / 2);
}

fn followers(leader: NodeId) -> [NodeId; 2] {
    [leader % 3 + 1, (leader + 1) % 3 + 1]
}

async fn assert_refused(cluster: &Cluster, leader: NodeId, change: MemberChange, cause: &str) {
    let node = cluster.node(leader);
    let before = node.status().voters();
    let refusal = node
        .change_members(change)
        .await
        .expect_err(cause)
        .to_string();
    assert!(refusal.contains(cause), "{refusal}");
    assert_eq!(node.status().voters(), before);
    node.propose(put(b"key", b"value", None)).await.unwrap();
}

#[test]
fn a_learner_that_cannot_append_is_not_promoted() {
    for (fault, cause) in FAULTS {
        simulate(async {
            let (mut cluster, leader) = booted(1, 3).await;
            cluster.add_machine(4);
            cluster.start(4).await.unwrap();
            change(
                &cluster.node(leader),
                MemberChange::AddLearner(4, member(4)),
            )
            .await;
            sleep(Duration::from_secs(1)).await;
            fault(&mut cluster, 4);
            sleep(Duration::from_secs(1)).await;
            assert_refused(&cluster, leader, MemberChange::Promote([4].into()), cause).await;
        });
    }
}

#[test]
fn a_healthy_voter_stays_while_another_cannot_append() {
    for (fault, cause) in FAULTS {
        simulate(async {
            let (mut cluster, leader) = booted(2, 3).await;
            let [healthy, faulty] = followers(leader);
            fault(&mut cluster, faulty);
            sleep(Duration::from_secs(1)).await;
            assert_refused(
                &cluster,
                leader,
                MemberChange::Remove([healthy].into()),
                cause,
            )
            .await;
            assert_refused(
                &cluster,
                leader,
                MemberChange::Demote([healthy].into()),
                cause,
            )
            .await;
            let repair = MemberChange::Remove([faulty].into());
            cluster.node(leader).change_members(repair).await.unwrap();
        });
    }
}

#[test]
fn a_voter_that_cannot_append_does_not_get_the_lead() {
    for (fault, cause) in FAULTS {
        simulate(async {
            let (mut cluster, leader) = booted(3, 3).await;
            let [healthy, faulty] = followers(leader);
            let node = cluster.node(leader);
            fault(&mut cluster, faulty);
            sleep(Duration::from_secs(1)).await;
            let before = node.leadership();
            let refused = node.transfer_leadership(faulty).await;
            let refusal = refused.expect_err(cause).to_string();
            assert!(refusal.contains(cause), "{refusal}");
            assert_eq!(node.leadership(), before);
            node.transfer_leadership(healthy).await.unwrap();
        });
    }
}

#[test]
fn a_voter_with_a_full_disk_is_not_the_successor() {
    for at in 0..2 {
        simulate(async {
            let (mut cluster, leader) = booted(4, 3).await;
            let full = followers(leader)[at];
            fill_disk(&mut cluster, full);
            sleep(Duration::from_secs(2)).await;
            let healthy = followers(leader)[1 - at];
            assert_eq!(cluster.node(leader).successor(), Some(healthy));
        });
    }
}

#[test]
fn a_leader_whose_own_disk_has_just_stopped_transfers_the_lead() {
    simulate(async {
        let (cluster, leader) = booted(5, 3).await;
        let [successor, _] = followers(leader);
        cluster.stop_disk(leader, Duration::from_secs(3600));
        let node = cluster.node(leader);
        // The old leader cannot save the new one's vote, so its result says nothing.
        let transfer = tokio::spawn(async move { node.transfer_leadership(successor).await });
        sleep(Duration::from_millis(200)).await;
        assert!(cluster.node(successor).is_leader());
        transfer.abort();
    });
}
