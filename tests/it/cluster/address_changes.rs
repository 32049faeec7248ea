//! Nodes that restart with different addresses.

use std::process::Command;

use firn_io::checksum;
use firn_testkit::address::free_address;
use firn_testkit::process::{Node, TestDir, child, start_three_nodes, wait_until_all_ready};
use firn_testkit::wait::until;

/// Waits until the membership on `observer` has the current addresses of all nodes.
#[track_caller]
fn wait_for_addresses(observer: &Node, nodes: &[Node]) {
    for node in nodes {
        until("the membership has an old address", || {
            let status = observer.json("/v1/cluster");
            let mut members = status["members"].as_array()?.iter();
            let is_listed = |member: &&serde_json::Value| {
                member["peer"] == node.peer.as_str() && member["http"] == node.http.as_str()
            };
            members.find(is_listed).map(drop)
        });
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_node_that_moved_is_found_again() {
    let test_dir = TestDir::new();
    let mut nodes = start_three_nodes(&test_dir);
    // Change the peer address first, then only the client address.
    for peer in [true, false] {
        nodes[2].kill();
        nodes[0].put("a", &[u8::from(peer)]);
        if peer {
            nodes[2].peer = free_address();
        } else {
            nodes[2].http = free_address();
        }
        nodes[2].start();
        nodes[2].wait_until_ready();
        assert_eq!(nodes[2].get("a"), [u8::from(peer)]);
        wait_for_addresses(&nodes[0], &nodes);
        wait_for_addresses(&nodes[1], &nodes);
    }
    // Change all addresses at once. The first node can discover its peers only when they contact it.
    for node in &mut nodes {
        node.kill();
        (node.peer, node.http) = (free_address(), free_address());
    }
    let first = nodes[0].http.clone();
    nodes[1].flags(&["--join", &first]);
    nodes[2].flags(&["--join", &first]);
    for node in &mut nodes {
        node.start();
    }
    wait_until_all_ready(&nodes, 3);
    nodes[1].put("b", b"new");
    for node in &nodes {
        assert_eq!((node.get("a"), node.get("b")), (vec![0], b"new".to_vec()));
        wait_for_addresses(node, &nodes);
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn another_node_cannot_take_over_a_node_id() {
    let test_dir = TestDir::new();
    let mut nodes = start_three_nodes(&test_dir);
    nodes[2].kill();
    // An impostor with the node's cluster ID, node ID and data, but a different incarnation.
    let mut other = Node::new(&test_dir, "other");
    child::succeed(
        Command::new("cp")
            .arg("-r")
            .args([&nodes[2].dir, &other.dir]),
    );
    let home_file = other.dir.join("HOME");
    let mut bytes = std::fs::read(&home_file).unwrap();
    // Change the incarnation, which follows the magic, version and node ID. Then fix the trailing checksum.
    bytes[20] ^= 1;
    let end = bytes.len() - 4;
    let crc = checksum::mask(checksum::crc32c(&bytes[..end]));
    bytes[end..].copy_from_slice(&crc.to_le_bytes());
    std::fs::write(&home_file, bytes).unwrap();
    let first = nodes[0].http.clone();
    other.flags(&["--join", &first]);
    other.start();
    until("the impostor is not refused", || {
        let refused = nodes
            .iter()
            .take(2)
            .any(|node| node.log_text().contains("wiped or"));
        refused.then_some(())
    });
    nodes[0].put("a", b"1");
    assert_ne!(other.request("GET", "/readyz", b"").status, 200);
    for node in &nodes[..2] {
        let status = node.json("/v1/cluster").to_string();
        assert!(
            status.contains(&nodes[2].peer) && !status.contains(&other.peer),
            "{status}"
        );
    }
    other.kill();
    nodes[2].start();
    wait_until_all_ready(&nodes, 3);
    assert_eq!(nodes[2].get("a"), b"1");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_mistyped_advertised_address_can_be_corrected() {
    let test_dir = TestDir::new();
    let mut nodes: Vec<Node> = ["a", "b"].map(|name| Node::new(&test_dir, name)).into();
    let first = nodes[0].http.clone();
    let wrong = || {
        [
            "--advertise-peer".to_owned(),
            free_address(),
            "--advertise-http".to_owned(),
            free_address(),
        ]
    };

    // The first node records its wrong addresses, because nobody can test them.
    nodes[0].flags(&["--init-cluster"]);
    nodes[0].flags.extend(wrong());
    nodes[0].start();
    nodes[0].wait_until_ready();
    nodes[0].stop();
    nodes[0].flags(&[]);
    nodes[0].start();
    wait_for_addresses(&nodes[0], &nodes[..1]);

    // A new node waits, and says why.
    nodes[1].flags(&["--join", &first]);
    nodes[1].flags.extend(wrong());
    nodes[1].start();
    nodes[1].wait_for_readyz_text("advertise_peer");
    nodes[1].stop();

    // `firn cluster join` starts no node, so the leader admits it without a test.
    let join = [
        "cluster",
        "join",
        "--data-dir",
        "b",
        "--resp",
        "off",
        "--peer-addr",
        &nodes[1].peer,
    ];
    let mut join: Vec<String> = join.map(str::to_owned).into();
    join.extend(nodes[1].flags.clone());
    test_dir.run(&join).ok();
    nodes[1].flags(&["--join", &first]);
    nodes[1].start();
    wait_until_all_ready(&nodes, 2);
    wait_for_addresses(&nodes[0], &nodes);
}
