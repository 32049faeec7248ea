//! Replication, failover and shards. A pause can cause an election, so no test expects a certain node to lead.

use firn_testkit::process::{Cluster, Node, TestDir, wait_until_all_ready};
use firn_testkit::timers;
use firn_testkit::wait::until;

use crate::ledger::Ledger;
use crate::single::client_of;

const BATCHES_AFTER_FAULT: u64 = 10;

fn start_cluster(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::on_loopback();
    for node in &mut cluster.nodes {
        node.variables.extend(timers::CLUSTER);
        node.flags(flags);
    }
    cluster.start_all();
    cluster
}

fn others(cluster: &Cluster, node: usize) -> Vec<usize> {
    let mut others = cluster.running();
    others.retain(|other| *other != node);
    others
}

#[test]
fn a_killed_leader_is_replaced_and_no_acknowledged_write_is_lost() {
    let mut cluster = start_cluster(&[]);
    let leader = cluster.leader();
    let follower = cluster.nodes[others(&cluster, leader)[0]].http.clone();
    let ledger = Ledger::write_during(&follower, |ledger| {
        cluster.kill(leader);
        ledger.wait_for_batches(BATCHES_AFTER_FAULT);
    });
    cluster.start(leader, &[]);
    cluster.wait_until_all_ready();
    for node in &cluster.nodes {
        ledger.check(&client_of(&node.http));
    }
}

#[test]
fn a_silent_leader_is_replaced_and_later_serves_no_stale_read() {
    let cluster = start_cluster(&["--cluster-election-timeout=1s"]);
    let leader = cluster.leader();
    let others = others(&cluster, leader);
    cluster.nodes[leader].put("a", b"old");
    let successor = until("no other node leads", || {
        // In each round, because `cargo xtask busy-machine` continues processes.
        cluster.nodes[leader].signal("STOP");
        others.iter().find(|&&other| {
            let status = cluster.cluster_status(other).unwrap_or_default();
            status["role"] == "leader"
        })
    });
    cluster.nodes[*successor].put("a", b"new");
    cluster.nodes[leader].signal("CONT");
    assert_eq!(cluster.nodes[leader].get("a"), b"new");
}

#[test]
fn a_second_shard_takes_over_a_range_and_batches_span_both() {
    let test_dir = TestDir::new();
    let shards = ["first", "second"].map(|name| {
        let mut node = Node::new(&test_dir, name);
        node.variables.extend(timers::CLUSTER);
        node.start_listening(&["--init-cluster"]);
        wait_until_all_ready([&node], 1);
        node
    });
    let first = client_of(&shards[0].http);
    until("shards are not enabled", || first.enable_shards().ok());
    until("the shard is not added", || {
        first.add_shard(&shards[1].http).ok()
    });
    // The boundary is among the keys of each batch of the first writer.
    let command = format!(
        "shards move --ns default --start 0/2 --to 1 --wait --server {}",
        shards[0].http
    );
    let ledger = Ledger::write_during(&shards[0].http, |ledger| {
        test_dir.run(&Vec::from_iter(command.split(' '))).ok();
        ledger.wait_for_batches(BATCHES_AFTER_FAULT);
    });
    for (key, shard) in [("0/1/0", 0), ("0/2/0", 1)] {
        let owner = shards[0].json(&format!("/v1/shards/owner?key={key}"));
        assert_eq!(owner["shard"], shard, "{owner}");
    }
    for shard in &shards {
        ledger.check(&client_of(&shard.http));
    }
}
