//! Removed nodes that join again with `--cluster-rejoin`.

use firn_testkit::process::{Node, TestDir, start_three_nodes, wait_until_all_ready};
use firn_testkit::wait::until;

fn id_of(node: &Node) -> u64 {
    until("the node has no ID", || {
        node.json("/v1/cluster")["node"].as_u64()
    })
}

/// Leaves the directory as release 0.1.2 does when it has begun to delete the data.
fn begin_erasing(node: &Node, note: &str) {
    std::fs::remove_file(node.dir.join("FIRN-STATE")).unwrap();
    std::fs::write(node.dir.join("FIRN-ERASING"), note).unwrap();
}

/// Starts three nodes with a key, which may all rejoin at their next start.
fn start_cluster(test_dir: &TestDir) -> Vec<Node> {
    let mut nodes = start_three_nodes(test_dir);
    let all: Vec<&str> = nodes.iter().map(|node| node.http.as_str()).collect();
    let all = all.join(",");
    for node in &mut nodes {
        node.flags(&["--init-cluster", "--join", &all, "--cluster-rejoin"]);
    }
    nodes[0].put("a", b"kept");
    nodes
}

fn remove(test_dir: &TestDir, id: u64, through: &Node) {
    let id = id.to_string();
    let command = ["cluster", "remove", &id, "--yes", "--server", &through.http];
    until("the node is not removed", || {
        let members = through.json("/v1/cluster")["members"].clone();
        let mut ids = members.as_array()?.iter().map(|it| it["node"].to_string());
        let is_gone = ids.all(|member| member != id);
        (is_gone || test_dir.run(&command).code == 0).then_some(())
    });
}

/// Starts the node, and starts it again like a supervisor if it learns of its removal too late.
fn start_until_ready(node: &mut Node) {
    node.start();
    until("the node does not rejoin", || {
        if node.log_text().contains("start it again") {
            assert_eq!(node.wait_for_exit(), Some(6));
            node.start();
        }
        let reply = node.try_request("GET", "/readyz", b"")?;
        (reply.status == 200).then_some(())
    });
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_removed_node_rejoins_at_its_next_start_and_a_member_keeps_its_data() {
    let test_dir = TestDir::new();
    let mut nodes = start_cluster(&test_dir);
    let old = id_of(&nodes[0]);
    nodes[0].stop();
    start_until_ready(&mut nodes[0]);
    assert_eq!(id_of(&nodes[0]), old);

    remove(&test_dir, old, &nodes[1]);
    nodes[0].wait_for_readyz_text("was removed");
    nodes[1].put("b", b"missed");
    let foreign = nodes[0].dir.join("notes.txt");
    std::fs::write(&foreign, "mine").unwrap();
    nodes[0].stop();
    start_until_ready(&mut nodes[0]);
    assert_eq!(nodes[0].json("/v1/cluster")["role"], "learner");
    let id = id_of(&nodes[0]).to_string();
    until("the node is not promoted", || {
        let promoted = test_dir.run(&["cluster", "promote", &id, "--server", &nodes[1].http]);
        (promoted.code == 0).then_some(())
    });
    wait_until_all_ready(&nodes, 3);
    assert!(id_of(&nodes[0]) > old);
    assert_eq!(nodes[0].get("a"), b"kept");
    assert_eq!(nodes[0].get("b"), b"missed");
    assert_eq!(std::fs::read(&foreign).unwrap(), b"mine");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn nothing_is_deleted_until_a_leader_confirms_the_removal() {
    let test_dir = TestDir::new();
    let mut nodes = start_cluster(&test_dir);
    let old = id_of(&nodes[2]);
    nodes[2].stop();
    remove(&test_dir, old, &nodes[0]);
    nodes[0].put("b", b"missed");
    nodes[1].kill();
    nodes[0].kill();
    nodes[2].start();
    assert_eq!(id_of(&nodes[2]), old);

    nodes[0].start();
    nodes[1].start();
    assert_eq!(nodes[2].wait_for_exit(), Some(6), "{}", nodes[2].log_text());
    start_until_ready(&mut nodes[2]);
    assert_eq!(nodes[2].get("b"), b"missed");
    // Its end must not cost the quorum, also after another restart.
    nodes[2].stop();
    start_until_ready(&mut nodes[2]);
    assert_eq!(nodes[2].json("/v1/cluster")["role"], "learner");
}

#[test]
fn a_start_without_the_flag_completes_an_interrupted_deletion_and_bootstraps_nothing() {
    let test_dir = TestDir::new();
    // An adopted database has its files in the node's directory itself.
    test_dir.run(&["put", "a", "1", "--data-dir", "n1"]).ok();
    let mut node = Node::new(&test_dir, "n1");
    node.flags(&["--init-cluster"]);
    node.start();
    node.wait_until_ready();
    let status = node.json("/v1/cluster");
    node.kill();
    let cluster = status["cluster"].as_str().unwrap();
    let note = format!("this directory was node 1 of the cluster {cluster}, which has removed it");
    begin_erasing(&node, &note);
    std::fs::remove_dir_all(node.dir.join("raft")).unwrap();

    let log = node.start_refused();
    assert!(log.contains("no cluster is bootstrapped"), "{log}");
    let entries = std::fs::read_dir(&node.dir).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["FIRN-STATE"]);
    let state = node.saved_state();
    assert_eq!(state["fence"]["reason"], "second_cluster");
    assert_eq!(state["stays_learner"], true);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_leader_that_has_never_known_the_node_does_not_make_it_delete_its_data() {
    let test_dir = TestDir::new();
    let mut nodes: Vec<Node> = ["a", "b"].map(|name| Node::new(&test_dir, name)).into();
    let first = nodes[0].http.clone();
    nodes[0].flags(&["--init-cluster"]);
    nodes[1].flags(&["--join", &first, "--cluster-rejoin"]);
    for node in &mut nodes {
        node.start();
    }
    wait_until_all_ready(&nodes, 2);
    nodes[0].put("a", b"kept");
    let old = id_of(&nodes[1]);
    nodes[1].kill();
    // Release 0.1.2 gives an empty cluster the ID in `cluster_id`.
    let path = nodes[0].dir.join("CLUSTER");
    let identity = std::fs::read(&path).unwrap();
    nodes[0].lose_volume();
    nodes[0].start();
    nodes[0].wait_until_ready();
    nodes[0].stop();
    std::fs::write(path, identity).unwrap();
    nodes[0].start();
    nodes[0].wait_until_ready();

    nodes[1].start();
    assert_eq!(id_of(&nodes[1]), old, "{}", nodes[1].log_text());
    assert!(!nodes[1].log_text().contains("deleting its data"));
}

fn erasing_note(first: &Node) -> String {
    let view = first.json("/v1/cluster");
    let cluster = view["cluster"].as_str().unwrap();
    format!("this directory was node 1 of the cluster {cluster}, which has removed it")
}

#[test]
fn the_deletion_of_an_adopted_database_keeps_a_foreign_table() {
    let test_dir = TestDir::new();
    let mut server = Node::standalone(&test_dir, "n1");
    server.start_listening(&[]);
    server.put("k", b"v");
    server.stop();
    let mut node = Node::new(&test_dir, "n1");
    node.flags(&["--init-cluster"]);
    node.start();
    node.wait_until_ready();
    let note = erasing_note(&node);
    node.stop();
    let dir = node.dir.clone();
    let tables = || {
        let paths = std::fs::read_dir(&dir).unwrap();
        let paths = paths.map(|entry| entry.unwrap().path());
        Vec::from_iter(paths.filter(|path| path.extension() == Some("sst".as_ref())))
    };
    assert!(!tables().is_empty());
    let foreign = dir.join("000999.sst");
    std::fs::write(&foreign, "a table of another program").unwrap();
    begin_erasing(&node, &note);

    node.start_refused();
    assert_eq!(tables(), [foreign]);
}

#[test]
fn a_deletion_keeps_foreign_files_whatever_their_names() {
    let test_dir = TestDir::new();
    let mut node = Node::new(&test_dir, "n1");
    node.flags(&["--init-cluster"]);
    node.start();
    node.wait_until_ready();
    let note = erasing_note(&node);
    node.kill();
    let incoming = node.dir.join("incoming");
    std::fs::create_dir_all(&incoming).unwrap();
    std::fs::write(incoming.join("0123456789abcdef-4"), "part").unwrap();
    std::fs::write(incoming.join("orders.csv"), "mine").unwrap();
    let foreign = [
        "raft/notes.txt",
        "state-000001/notes.txt",
        "LAG",
        "000007.sst",
    ];
    for name in foreign {
        std::fs::write(node.dir.join(name), "mine").unwrap();
    }
    begin_erasing(&node, &note);

    let log = node.start_refused();
    assert!(log.contains("empty directory"), "{log}");
    for name in foreign {
        assert_eq!(
            std::fs::read(node.dir.join(name)).unwrap(),
            b"mine",
            "{name}"
        );
    }
    assert!(!node.dir.join("state-000001/CURRENT").exists());
    assert_eq!(std::fs::read(incoming.join("orders.csv")).unwrap(), b"mine");
    assert!(!incoming.join("0123456789abcdef-4").exists());
}
