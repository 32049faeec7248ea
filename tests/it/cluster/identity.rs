//! Lost volumes, copied directories and wrong addresses end in the right cluster, or in a refusal that names the cause.

use std::net::TcpListener;
use std::process::Command;

use firn_testkit::address::free_address;
use firn_testkit::process::{Node, TestDir, child, start_three_nodes, wait_until_all_ready};
use firn_testkit::wait::until;
use serde_json::Value;

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{text}");
}

fn members(node: &Node) -> Vec<Value> {
    node.json("/v1/cluster")["members"]
        .as_array()
        .unwrap()
        .clone()
}

fn start_alone(test_dir: &TestDir, name: &str, flags: &[&str]) -> Node {
    let mut node = Node::new(test_dir, name);
    node.flags(&[&["--init-cluster"], flags].concat());
    node.start();
    node.wait_until_ready();
    node
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_seed_that_has_lost_its_volume_rejoins_and_is_ready_only_as_a_voter() {
    let test_dir = TestDir::new();
    let mut nodes = start_three_nodes(&test_dir);
    nodes[1].put("a", b"kept");
    let seed = nodes[0].http.clone();
    // It listens for two election timeouts, and so cannot miss the others on a busy machine.
    let patient = [
        "--init-cluster",
        "--join",
        &seed,
        "--cluster-election-timeout",
        "10s",
    ];
    nodes[0].flags(&patient);
    nodes[0].lose_volume();
    nodes[0].start();
    nodes[0].wait_until_ready();
    let all = members(&nodes[0]);
    let voters = all.iter().filter(|member| member["role"] != "learner");
    assert_eq!(voters.count(), 3, "{all:?}");
    assert_eq!(nodes[0].get("a"), b"kept");

    let check = [
        "config",
        "check",
        "--peer-addr",
        &nodes[0].peer,
        "--http",
        &seed,
    ];
    let checked = test_dir.run(&[&check[..], &patient].concat()).fails(2);
    assert_contains(&checked.stderr, "starts a second, empty cluster");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_seed_that_starts_before_the_others_stops_serving_when_they_call() {
    let test_dir = TestDir::new();
    let mut nodes = start_three_nodes(&test_dir);
    nodes[1].put("a", b"kept");
    for node in &mut nodes {
        node.kill();
    }
    nodes[0].lose_volume();
    nodes[0].start();
    nodes[0].wait_until_ready();
    // A restart does not make its cluster the right one.
    nodes[0].kill();
    nodes[0].start();
    nodes[1].start();
    nodes[2].start();
    let cause = "expects its node 1 at this node's peer address";
    nodes[0].wait_for_readyz_text(cause);
    assert_eq!(nodes[0].request("PUT", "/v1/keys/b", b"lost").status, 503);
    // It remembers that while nobody calls.
    until("the finding is not saved", || {
        nodes[0].saved_state()["fence"].as_object().map(drop)
    });
    nodes[0].kill();
    let peer = std::mem::replace(&mut nodes[0].peer, free_address());
    nodes[0].start();
    assert_eq!(nodes[0].request("PUT", "/v1/keys/b", b"lost").status, 503);
    assert_contains(&nodes[0].readiness(), cause);

    nodes[0].lose_volume();
    nodes[0].peer = peer;
    let member = nodes[1].http.clone();
    nodes[0].flags(&["--init-cluster", "--join", &member]);
    nodes[0].start();
    wait_until_all_ready(&nodes, 3);
    assert_eq!(nodes[0].get("a"), b"kept");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_removed_seed_bootstraps_no_cluster_while_a_member_has_it_in_join() {
    let test_dir = TestDir::new();
    let mut nodes = [Node::new(&test_dir, "n1"), Node::new(&test_dir, "n2")];
    let seed = nodes[0].http.replace("127.0.0.1", "localhost");
    nodes[0].flags(&["--init-cluster"]);
    nodes[1].flags(&["--join", &seed]);
    nodes.iter_mut().for_each(Node::start);
    wait_until_all_ready(&nodes, 2);
    until("the seed is not saved", || {
        nodes[1].saved_state()["seeds"].get(&seed).map(drop)
    });
    until("the seed is not removed", || {
        let server = &nodes[1].http;
        test_dir.run(&["cluster", "remove", "1", "--yes", "--server", server]);
        (members(&nodes[1]).len() == 1).then_some(())
    });
    wait_until_all_ready(&nodes[1..], 1);
    nodes[0].lose_volume();
    nodes[1].stop();
    nodes[1].start();
    nodes[1].wait_until_ready();
    // It listens for as long as it can, and so does not miss the member on a busy machine.
    nodes[0].flags(&["--init-cluster", "--cluster-election-timeout", "2s"]);
    assert_contains(&nodes[0].start_refused(), "still lists that node in join");
    nodes[0].lose_volume();
    nodes[0].flags(&["--init-cluster", "--cluster-id", "aaaaaaaaaaaaaaaa"]);
    nodes[0].start();
    nodes[0].wait_until_ready();
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_node_that_has_heard_of_a_cluster_bootstraps_none_after_a_restart() {
    let test_dir = TestDir::new();
    let first = start_alone(&test_dir, "n1", &[]);
    // The leader calls this learner's peer address, and nobody knows its HTTP address.
    let mut node = Node::new(&test_dir, "n2");
    let learner = format!(r#"{{"peer":"{}"}}"#, node.peer);
    let mut connection = firn_testkit::http::Connection::open(&first.http).unwrap();
    let newest = "firn-level: 10\r\n";
    let admitted =
        connection.request_with("POST", "/v1/cluster/members", newest, learner.as_bytes());
    assert_eq!(admitted.unwrap().status, 201);
    let own = node.http.clone();
    node.flags(&[
        "--init-cluster",
        "--join",
        &own,
        "--cluster-election-timeout",
        "10s",
    ]);
    node.start();
    node.wait_for_readyz_text("does not bootstrap one, because the cluster");
    until("the evidence is not saved", || {
        node.saved_state()["fence"].as_object().map(drop)
    });
    node.kill();
    drop(first);
    node.flags(&["--init-cluster"]);
    assert_contains(&node.start_refused(), "no cluster is bootstrapped");
    test_dir
        .run(&["cluster", "resume", "--data-dir", "n2"])
        .ok();
    node.start();
    node.wait_until_ready();
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_node_is_admitted_only_after_all_its_checks() {
    let test_dir = TestDir::new();
    let ours = start_alone(&test_dir, "ours", &["--cluster-id", "aaaaaaaaaaaaaaaa"]);
    let other = start_alone(&test_dir, "other", &[]);
    let both = format!("{},{}", other.http, ours.http);
    let mut new = Node::new(&test_dir, "new");

    new.flags(&["--join", &other.http, "--cluster-id", "aaaaaaaaaaaaaaaa"]);
    assert_contains(&new.start_refused(), "but cluster_id is aaaaaaaaaaaaaaaa");
    new.flags(&["--join", &both]);
    new.start();
    new.wait_for_readyz_text("correct join, or set cluster_id");
    new.kill();

    new.flags(&["--join", &ours.http]);
    let taken = TcpListener::bind(&new.peer).unwrap();
    assert_contains(&new.start_refused(), "cannot listen");
    drop(taken);
    // Not even root can write a file in place of a directory.
    let obstacle = new.dir.join("FIRN-DISK-TEST.tmp");
    std::fs::create_dir(&obstacle).unwrap();
    assert_contains(&new.start_refused(), "data_dir");
    std::fs::remove_dir(obstacle).unwrap();

    // Nothing answers at the first address, and another node at the second.
    for wrong in [free_address(), other.peer.clone()] {
        new.flags(&["--join", &ours.http, "--advertise-peer", &wrong]);
        new.start();
        new.wait_for_readyz_text("the leader does not reach the new node");
        new.kill();
    }
    assert_eq!((members(&ours).len(), members(&other).len()), (1, 1));

    let wildcard = new.peer.replace("127.0.0.1", "0.0.0.0");
    let id = "aaaaaaaaaaaaaaaa";
    new.flags(&[
        "--join",
        &both,
        "--cluster-id",
        id,
        "--advertise-peer",
        &wildcard,
    ]);
    new.start();
    new.wait_until_ready();
    assert_eq!(members(&ours)[1]["peer"], *new.peer);
    other.put("a", b"still served");
}

#[test]
fn a_lone_node_that_keeps_a_wildcard_address_warns() {
    let test_dir = TestDir::new();
    let mut node = Node::new(&test_dir, "n1");
    let wildcard = node.peer.replace("127.0.0.1", "0.0.0.0");
    node.flags(&["--init-cluster", "--advertise-peer", &wildcard]);
    node.start_listening(&[]);
    let warning = format!("lists this node at {wildcard}, where no other machine reaches it");
    node.wait_for_log_text(&warning);
}

#[test]
fn the_first_node_replaces_its_wildcard_address_when_a_node_joins() {
    let test_dir = TestDir::new();
    let mut nodes = [Node::new(&test_dir, "n1"), Node::new(&test_dir, "n2")];
    let [peer, http] =
        [&nodes[0].peer, &nodes[0].http].map(|it| it.replace("127.0.0.1", "0.0.0.0"));
    nodes[0].flags(&[
        "--init-cluster",
        "--advertise-peer",
        &peer,
        "--advertise-http",
        &http,
    ]);
    let first = nodes[0].http.clone();
    nodes[1].flags(&["--join", &first]);
    for node in &mut nodes {
        node.start();
    }
    wait_until_all_ready(&nodes, 2);
    let listed = &members(&nodes[1])[0];
    assert_eq!(listed["peer"], *nodes[0].peer);
    assert_eq!(listed["http"], *nodes[0].http);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_copy_stops_when_a_late_answer_leads_to_its_original() {
    let test_dir = TestDir::new();
    let mut nodes = start_three_nodes(&test_dir);
    let mut copy = Node::new(&test_dir, "copy");
    nodes[2].stop();
    child::succeed(
        Command::new("cp")
            .arg("-r")
            .args([&nodes[2].dir, &copy.dir]),
    );
    // The original moves, so only the other members know where it is.
    let old_address = std::mem::replace(&mut nodes[2].peer, free_address());
    // Nothing listens there, so no leader can accept the copy's address before a member has answered it.
    copy.flags(&["--advertise-peer", &old_address]);
    nodes[2].start();
    for witness in &nodes[..2] {
        until("the original has not moved", || {
            members(witness)
                .iter()
                .any(|member| member["peer"] == *nodes[2].peer)
                .then_some(())
        });
    }
    // A member renews its answer before it saves what it has seen.
    nodes[2].put("a", b"moved");
    let status = nodes[2].json("/v1/cluster");
    let id = status["node"].to_string();
    nodes[2].put("a", b"later");
    for witness in &nodes[..2] {
        until("the progress of the original is not saved", || {
            let seen = witness.saved_state()["members"][&id]["index"].as_u64();
            (seen > status["applied_index"].as_u64()).then_some(())
        });
    }
    for witness in &nodes[..2] {
        witness.signal("STOP");
    }
    copy.start_listening(&[]);
    for witness in &nodes[..2] {
        witness.signal("CONT");
    }
    assert_eq!(copy.wait_for_exit(), Some(6), "{}", copy.log_text());
    assert_contains(&copy.log_text(), "is already running at");
    wait_until_all_ready(&nodes, 3);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_copy_of_a_running_node_never_starts() {
    let test_dir = TestDir::new();
    let mut original = start_alone(&test_dir, "original", &[]);
    original.stop();
    let mut copy = Node::new(&test_dir, "copy");
    child::succeed(
        Command::new("cp")
            .arg("-r")
            .args([&original.dir, &copy.dir]),
    );
    // Its old address leads to the node itself, which is no copy.
    let alias = original.peer.replace("127.0.0.1", "localhost");
    original.flags(&["--advertise-peer", &alias]);
    original.start();
    original.put("a", b"new");
    assert_contains(&copy.start_refused(), "is already running at");
    original.kill();
    assert_contains(&copy.start_refused(), "firn cluster recover");
    let dir = copy.dir.to_str().unwrap();
    test_dir
        .run(&["cluster", "recover", "--data-dir", dir, "--yes"])
        .ok();
    copy.start();
    copy.wait_until_ready();
}

/// The index that `witness` has saved of each other member.
fn seen_by(witness: &Node) -> Vec<u64> {
    let state = witness.saved_state();
    let members = state["members"].as_object().into_iter().flatten();
    members
        .filter_map(|(_, seen)| seen["index"].as_u64())
        .collect()
}

/// Waits until `witness` has saved that both other members have all that it has.
fn wait_until_both_seen(witness: &Node) {
    let applied = witness.json("/v1/cluster")["applied_index"]
        .as_u64()
        .unwrap();
    until("the progress of the members is not saved", || {
        let seen = seen_by(witness);
        (seen.len() == 2 && seen.iter().all(|index| *index >= applied)).then_some(())
    });
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_node_keeps_its_writes_from_a_quorum_that_was_restored() {
    let test_dir = TestDir::new();
    let mut nodes = start_three_nodes(&test_dir);
    nodes.iter_mut().for_each(Node::kill);
    let copies = [1, 2].map(|at| {
        let copy = test_dir.path(&format!("copy{at}"));
        child::succeed(Command::new("cp").arg("-r").args([&nodes[at].dir, &copy]));
        copy
    });
    nodes.iter_mut().for_each(Node::start);
    nodes[0].put("a", b"kept");
    wait_until_both_seen(&nodes[0]);
    nodes.iter_mut().for_each(Node::kill);
    for (node, copy) in nodes[1..].iter_mut().zip(copies) {
        node.lose_volume();
        std::fs::rename(copy, &node.dir).unwrap();
        node.start();
    }
    nodes[1].put("b", b"of another history");
    let applied = nodes[1].json("/v1/cluster")["applied_index"]
        .as_u64()
        .unwrap();
    until("the restored nodes report no progress", || {
        let has_reported = |node| seen_by(node).iter().any(|index| *index >= applied);
        nodes[1..].iter().all(has_reported).then_some(())
    });
    nodes[0].start();
    assert_ne!(nodes[0].wait_for_exit(), Some(0));
    nodes[1..].iter_mut().for_each(Node::kill);
    // Either the members' progress or their logs show it first, in different words.
    let refusal = nodes[0].start_refused();
    assert_contains(&refusal, "older copies");
    assert_contains(&refusal, "may have the only copy of acknowledged writes");
    let dir = nodes[0].dir.to_str().unwrap();
    test_dir
        .run(&["cluster", "recover", "--data-dir", dir, "--yes"])
        .ok();
    nodes[0].start();
    assert_eq!(nodes[0].get("a"), b"kept");
}

#[test]
fn no_database_is_created_in_the_target_of_a_restore() {
    let test_dir = TestDir::new();
    test_dir
        .run(&["put", "a", "1", "--data-dir", "sharded/shard-0"])
        .ok();
    std::fs::create_dir_all(test_dir.path("unfinished/.restoring")).unwrap();
    for (name, cause) in [
        ("sharded", "holds the shards"),
        ("unfinished", "has not finished"),
    ] {
        let mut node = Node::new(&test_dir, name);
        for flags in [&["--init-cluster"][..], &["--join", &free_address()]] {
            node.flags(flags);
            assert_contains(&node.start_refused(), cause);
        }
        let standalone = [
            "serve",
            "--data-dir",
            name,
            "--http",
            &node.http,
            "--resp",
            "off",
        ];
        for args in [&standalone[..], &["put", "b", "2", "--data-dir", name]] {
            assert_contains(&test_dir.run(args).fails(2).stderr, cause);
        }
        assert_eq!(std::fs::read_dir(&node.dir).unwrap().count(), 1);
    }
}
