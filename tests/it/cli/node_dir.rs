//! Commands that are given a cluster node's directory as if it were a standalone database.

use firn_testkit::process::{Node, TestDir, start_three_nodes, wait_until_all_ready};

/// Every command that opens a data directory.
fn commands(dir: &str) -> Vec<Vec<&str>> {
    vec![
        vec!["get", "a", "--data-dir", dir],
        vec!["put", "a", "2", "--data-dir", dir],
        vec!["del", "a", "--data-dir", dir],
        vec!["del", "--prefix", "a", "--yes", "--data-dir", dir],
        vec!["scan", "--data-dir", dir],
        vec!["batch", "--data-dir", dir],
        vec!["ns", "list", "--data-dir", dir],
        vec!["ns", "create", "x", "--data-dir", dir],
        vec!["export", "--data-dir", dir],
        vec!["import", "--format", "ndjson", "--data-dir", dir],
        vec!["inspect", "--data-dir", dir],
        vec!["checkpoint", "copy", "--data-dir", dir],
        vec!["repair", "--yes", "--data-dir", dir],
        vec![
            "serve",
            "--http",
            "127.0.0.1:0",
            "--resp",
            "off",
            "--data-dir",
            dir,
        ],
    ]
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn only_the_node_changes_its_directory() {
    let test_dir = TestDir::new();
    // The first node starts from a standalone database, whose files stay in place.
    test_dir.run(&["put", "old", "1", "--data-dir", "n1"]).ok();
    let mut nodes = start_three_nodes(&test_dir);
    nodes[0].put("a", b"1");
    nodes[1].get("a");
    test_dir
        .run(&["export", "--data-dir", "n2"])
        .says(4, "in use");
    let copy = test_dir.path("monday").to_str().unwrap().to_owned();
    let checkpoint = ["checkpoint", "monday", "--server", &nodes[0].http];
    let created = String::from_utf8(test_dir.run(&checkpoint).ok()).unwrap();
    std::fs::rename(created.trim(), &copy).unwrap();
    let clean = test_dir.run(&["verify", "--server", &nodes[0].http]);
    assert!(clean.text().starts_with("clean"), "{clean:?}");
    let running = test_dir.run(&["verify", "--data-dir", "n1"]).fails(4);
    assert!(running.stderr.contains("open"), "{running:?}");
    nodes.iter_mut().for_each(Node::kill);

    for dir in ["n1", "n2"] {
        for command in commands(dir) {
            let output = test_dir.run(&command);
            if ["get", "scan", "export", "checkpoint"].contains(&command[0]) || command[1] == "list"
            {
                output.says(0, "has the data of a node as of");
                continue;
            }
            assert_eq!(output.code, 2, "{command:?}: {output:?}");
            let names_cause = output.stderr.contains("node") && output.stderr.contains("cluster");
            assert!(names_cause, "{command:?}: {output:?}");
        }
        for source in [dir, "copy"] {
            assert_eq!(test_dir.run(&["get", "a", "--data-dir", source]).ok(), b"1");
        }
        std::fs::remove_dir_all(test_dir.path("copy")).unwrap();
        assert!(!test_dir.path(dir).join(".firn-export").exists());
        let clean = test_dir.run(&["verify", "--data-dir", dir]);
        assert!(clean.text().starts_with("clean"), "{dir}: {clean:?}");
    }
    // A node's state subdirectory is not a standalone database either.
    let state = std::fs::read_dir(&nodes[1].dir).unwrap();
    let state = state.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let state = state
        .filter(|name| name.starts_with("state-"))
        .max()
        .unwrap();
    let state = format!("n2/{state}");
    for command in commands(&state)
        .iter()
        .filter(|command| command[0] != "verify")
    {
        let output = test_dir.run(command).fails(2);
        assert!(output.stderr.contains("a node of a cluster"), "{output:?}");
    }
    // A database in the nodes' parent directory is allowed, with a warning because it may be a mistake.
    let output = test_dir.run(&["put", "a", "2", "--data-dir", "."]);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stderr.contains("an existing database is in"),
        "{output:?}"
    );
    // A checkpoint is a standalone database.
    for (key, value) in [("old", "1"), ("a", "1")] {
        let got = test_dir.run(&["get", key, "--data-dir", &copy]).ok();
        assert_eq!(got, value.as_bytes(), "{key}");
    }
    test_dir.run(&["put", "a", "2", "--data-dir", &copy]).ok();
    let clean = test_dir.run(&["verify", "--data-dir", &copy]);
    assert!(clean.text().starts_with("clean"), "{clean:?}");

    // None of these commands damaged the nodes.
    nodes.iter_mut().for_each(Node::start);
    wait_until_all_ready(&nodes, 3);
    for node in &nodes {
        assert_eq!(
            (node.get("old"), node.get("a")),
            (b"1".to_vec(), b"1".to_vec())
        );
    }
}

#[test]
fn damage_in_the_log_of_a_node_is_found() {
    let test_dir = TestDir::new();
    let mut node = Node::new(&test_dir, "n1");
    node.flags(&["--init-cluster"]);
    node.start();
    node.wait_until_ready();
    for number in 0..20 {
        node.put(&format!("k{number}"), &[7; 4000]);
    }
    node.kill();
    let log = std::fs::read_dir(node.dir.join("raft")).unwrap();
    let log = log.map(|entry| entry.unwrap().path());
    let segment = log
        .filter(|path| path.extension().is_some_and(|e| e == "wal"))
        .min()
        .unwrap();
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = bytes
        .windows(100)
        .position(|part| part == [7; 100])
        .unwrap();
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    let found = test_dir.run(&["verify", "--data-dir", "n1"]).fails(5);
    assert!(found.text().starts_with("DAMAGED"), "{found:?}");
    test_dir
        .run(&["export", "--data-dir", "n1"])
        .says(5, "n1/raft/");
}
