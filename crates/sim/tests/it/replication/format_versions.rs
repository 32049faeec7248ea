//! Format version upgrades: their preconditions, which builds may join afterwards, and their atomicity.

use std::time::Duration;

use firn_io::fs::Fs;
use firn_io::fs::mem::CrashMode;
use firn_replica::{MemberChange, Node, NodeId, Replicator, formats};
use firn_sim::cluster::{Cluster, member};
use tokio::time::{sleep, timeout};

use crate::scenarios::{booted, change, fill, finish, follower_of, load, promote, simulate};

async fn make_leader(cluster: &Cluster, id: NodeId) -> Node {
    while cluster.wait_for_leader().await.unwrap() != id {
        let leader = cluster.wait_for_leader().await.unwrap();
        // The node may have lost leadership meanwhile.
        let _ = cluster.node(leader).transfer_leadership(id).await;
    }
    cluster.node(id)
}

fn format_versions(cluster: &Cluster) -> Vec<u16> {
    let alive = cluster.alive().into_iter();
    alive.map(|id| cluster.node(id).format_version()).collect()
}

/// Restarts a node with a build that supports format version `format_version`.
async fn change_build(
    cluster: &mut Cluster,
    id: NodeId,
    format_version: u16,
) -> firn_replica::Result<()> {
    cluster.kill(id, None);
    cluster.net.set_version(id, format_version);
    cluster.start(id).await
}

/// A node must persist the new format version before any data that needs it.
#[test]
fn full_disks_do_not_stop_upgraded_nodes() {
    simulate(async {
        let (mut cluster, leader) = booted(53, 3).await;
        let follower = follower_of(&cluster, leader);
        let disk = &cluster.machines[&follower].disk;
        let ballast = disk.files().into_iter();
        for path in ballast.filter(|path| path.ends_with("BALLAST")) {
            disk.remove_file(&path).unwrap();
        }
        disk.set_capacity(disk.used_bytes());
        let node = cluster.node(leader);
        assert_eq!(node.upgrade().await.unwrap(), formats::NEWEST);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(
            cluster.node(follower).format_version(),
            1,
            "the node's disk is full"
        );
        cluster.heal();
        while format_versions(&cluster) != [formats::NEWEST; 3] {
            sleep(Duration::from_millis(10)).await;
        }
        cluster.settle().await.unwrap();
    });
}

#[test]
fn s50_the_format_version_is_raised_when_every_member_supports_it() {
    simulate(async {
        let (mut cluster, _) = booted(50, 3).await;
        change_build(&mut cluster, 3, 1).await.unwrap();
        let load = load(&mut cluster);
        let refused = async |cluster: &Cluster, reason: &str| {
            let node = make_leader(cluster, 1).await;
            let error = node.upgrade().await.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
            assert_eq!(node.format_version(), 1);
        };
        refused(
            &cluster,
            "node 3 at sim:3 runs a build that supports only format version 1",
        )
        .await;
        let error = cluster.node(2).upgrade().await.unwrap_err().to_string();
        assert!(error.contains("node 1 is the leader"), "{error}");
        cluster.kill(3, None);
        refused(&cluster, "node 3 at sim:3 cannot be reached").await;
        cluster.net.set_version(3, formats::NEWEST);
        cluster.start(3).await.unwrap();
        // Replicate entries from a leader with the old build, then switch back.
        change_build(&mut cluster, 2, 1).await.unwrap();
        make_leader(&cluster, 2).await;
        sleep(Duration::from_secs(1)).await;
        change_build(&mut cluster, 2, formats::NEWEST)
            .await
            .unwrap();
        let node = make_leader(&cluster, 1).await;
        assert_eq!(node.upgrade().await.unwrap(), formats::NEWEST);
        assert_eq!(
            node.upgrade().await.unwrap(),
            formats::NEWEST,
            "a repeated upgrade changes nothing"
        );
        while format_versions(&cluster) != [formats::NEWEST; 3] {
            sleep(Duration::from_millis(10)).await;
        }

        // A node that joins by snapshot gets the format version too, and every node keeps it across a restart.
        fill(&cluster, 1, 400).await;
        cluster.node(1).snapshot().await.unwrap();
        sleep(Duration::from_secs(4)).await;
        assert!(cluster.node(1).status().purged.is_some());
        cluster.add_machine(4);
        cluster.start(4).await.unwrap();
        assert_eq!(cluster.node(4).format_version(), 1);
        let leader = cluster.node(cluster.wait_for_leader().await.unwrap());
        change(&leader, MemberChange::AddLearner(4, member(4))).await;
        promote(&leader, 4).await;
        assert_eq!(cluster.node(4).format_version(), formats::NEWEST);
        for id in 1..=4 {
            cluster.kill(id, Some(CrashMode::DropUnsynced));
        }
        for id in 1..=4 {
            cluster.start(id).await.unwrap();
        }
        assert_eq!(format_versions(&cluster), [formats::NEWEST; 4]);

        // The old build rejects the upgraded directory. With an empty disk it starts, but its peers reject it.
        let error = change_build(&mut cluster, 4, 1)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("HOME"), "{error}");
        cluster.net.set_version(4, formats::NEWEST);
        cluster.start(4).await.unwrap();
        cluster.add_machine(5);
        cluster.net.set_version(5, 1);
        cluster.start(5).await.unwrap();
        let leader = cluster.node(cluster.wait_for_leader().await.unwrap());
        change(&leader, MemberChange::AddLearner(5, member(5))).await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!(cluster.node(5).status().last_index, None);
        assert_eq!(
            (leader.supported_version(5), leader.supported_version(4)),
            (None, Some(formats::NEWEST))
        );
        change(&leader, MemberChange::Remove([5].into())).await;
        cluster.destroy(5);
        finish(cluster, load).await;
    });
}

/// All disks fail at the same operation of an upgrade, then lose power. Afterwards all nodes have the same format
/// version, old or new, and the upgrade can be repeated.
#[test]
fn s51_power_is_lost_at_every_step_of_an_upgrade() {
    let (mut old, mut new) = (0, 0);
    for step in 0..40 {
        simulate(async {
            let (mut cluster, leader) = booted(100 + step, 3).await;
            fill(&cluster, leader, 5).await;
            for id in 1..=3 {
                let disk = cluster.faults(id).unwrap();
                disk.fail_from(disk.op_count() + step);
            }
            let node = cluster.node(leader);
            let raised = timeout(Duration::from_secs(1), node.upgrade()).await;
            for id in 1..=3 {
                let modes = [CrashMode::DropUnsynced, CrashMode::KeepAll, CrashMode::Torn];
                cluster.kill(id, Some(modes[(step + id) as usize % 3]));
            }
            cluster.settle().await.unwrap();
            let found = format_versions(&cluster);
            assert!(
                found == [1; 3] || found == [formats::NEWEST; 3],
                "step {step}: {found:?}"
            );
            assert!(
                !matches!(raised, Ok(Ok(_))) || found == [formats::NEWEST; 3],
                "step {step}: the upgrade was acknowledged"
            );
            match found[0] {
                1 => old += 1,
                _ => new += 1,
            }
            let leader = cluster.wait_for_leader().await.unwrap();
            assert_eq!(
                cluster.node(leader).upgrade().await.unwrap(),
                formats::NEWEST
            );
            cluster.converge().await.unwrap();
            assert_eq!(format_versions(&cluster), [formats::NEWEST; 3]);
            assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
        });
    }
    assert!(old > 0 && new > 0, "{old} {new}");
}
