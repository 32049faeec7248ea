//! Nodes with the same start script bootstrap a single cluster, in any start order.

use std::collections::BTreeSet;

use firn_testkit::process::{Node, TestDir, wait_until_all_ready};

/// Three nodes with identical flags, so each node's `--join` list includes itself.
fn nodes_with_same_flags(test_dir: &TestDir) -> Vec<Node> {
    let mut nodes: Vec<Node> = (1..4)
        .map(|at| Node::new(test_dir, &format!("n{at}")))
        .collect();
    let all: Vec<String> = nodes.iter().map(|node| node.http.clone()).collect();
    for node in &mut nodes {
        node.flags(&["--init-cluster", "--join", &all.join(",")]);
    }
    nodes
}

fn clusters(nodes: &[Node]) -> BTreeSet<String> {
    let cluster = |node: &Node| node.json("/v1/cluster")["cluster"].to_string();
    nodes.iter().map(cluster).collect()
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn nodes_that_are_started_together_are_one_cluster() {
    let test_dir = TestDir::new();
    let mut nodes = nodes_with_same_flags(&test_dir);
    nodes[0].start();
    nodes[1].start();
    // Bootstrap waits for the third node, which might already be a member of a cluster with data.
    let third = nodes[2].http.clone();
    let page = nodes[0].wait_for_readyz_text(&format!("waiting for: {third}"));
    assert!(!page.contains(&nodes[1].http), "{page}");
    nodes[1].wait_for_readyz_text(&third);
    nodes[0].wait_for_log_text(&third);
    let refused = nodes[0].request("PUT", "/v1/keys/a", b"lost");
    assert_eq!(refused.status, 503);
    assert_eq!(nodes[0].request("GET", "/livez", b"").status, 200);
    nodes[2].start();
    wait_until_all_ready(&nodes, 3);
    assert_eq!(clusters(&nodes).len(), 1);
    nodes[1].put("a", b"kept");

    // A node that lost its disk restarts first. It must not bootstrap a cluster, and rejoins as a new node.
    let before = nodes[0].json("/v1/cluster")["node"].as_u64().unwrap();
    for node in &mut nodes {
        node.kill();
    }
    std::fs::remove_dir_all(&nodes[0].dir).unwrap();
    nodes[0].start();
    nodes[0].wait_for_readyz_text(&third);
    assert_eq!(nodes[0].request("PUT", "/v1/keys/b", b"lost").status, 503);
    nodes[1].start();
    nodes[2].start();
    wait_until_all_ready(&nodes, 3);
    assert_eq!(clusters(&nodes).len(), 1);
    assert!(nodes[0].json("/v1/cluster")["node"].as_u64().unwrap() > before);
    for node in &nodes {
        assert_eq!(node.get("a"), b"kept");
    }
}

#[test]
fn a_node_that_waits_for_others_can_be_stopped() {
    let test_dir = TestDir::new();
    let mut node = Node::new(&test_dir, "n1");
    node.flags(&["--init-cluster", "--join", "127.0.0.1:1"]);
    node.start();
    node.wait_for_readyz_text("waiting for: 127.0.0.1:1");
    assert_eq!(node.stop(), 0);
    // Without `--join`, the node bootstraps immediately.
    node.flags(&["--init-cluster"]);
    node.start();
    node.wait_until_ready();
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_removed_node_reports_its_removal() {
    let test_dir = TestDir::new();
    let mut nodes = firn_testkit::process::start_three_nodes(&test_dir);
    let id = nodes[2].json("/v1/cluster")["node"].to_string();
    nodes[2].kill();
    let remove = [
        "cluster",
        "remove",
        &id,
        "--yes",
        "--server",
        &nodes[0].http,
    ];
    // On a busy machine the leader may not have heard from the other voter recently enough.
    let mut runs = (0..100).map(|_| test_dir.run(&remove));
    runs.find(|output| !output.stderr.contains("no quorum"))
        .unwrap()
        .ok();
    nodes[2].start();
    let page = nodes[2].wait_for_readyz_text("was removed from the cluster");
    assert!(page.contains("firn cluster rejoin"), "{page}");
    nodes[2].wait_for_log_text("ERROR");
    nodes[2].wait_for_log_text("was removed");
    // With a new directory, the node becomes a voter again by itself.
    nodes[2].kill();
    std::fs::remove_dir_all(&nodes[2].dir).unwrap();
    nodes[2].start();
    wait_until_all_ready(&nodes, 3);
    // A running node also learns of its removal.
    let id = nodes[2].json("/v1/cluster")["node"].to_string();
    let remove = [
        "cluster",
        "remove",
        &id,
        "--yes",
        "--server",
        &nodes[0].http,
    ];
    test_dir.run(&remove).ok();
    nodes[2].wait_for_readyz_text("was removed from the cluster");
}

#[test]
fn no_node_of_a_new_cluster_warns_about_its_format() {
    let test_dir = TestDir::new();
    for mut node in firn_testkit::process::start_three_nodes(&test_dir) {
        node.stop();
        let log = node.log_text();
        assert!(!log.contains("format version"), "{log}");
    }
}

#[test]
fn the_removal_of_an_id_names_its_address_before_it_asks() {
    let test_dir = TestDir::new();
    let mut node = Node::new(&test_dir, "node");
    node.flags(&["--init-cluster"]);
    node.start();
    node.wait_until_ready();
    let remove = |id| test_dir.run(&["cluster", "remove", id, "--server", &node.http]);
    let question = format!("this removes node 1 ({}) permanently", node.peer);
    remove("1").says(2, &question);
    remove("4").says(2, "node 4 (not a known member)");
}
