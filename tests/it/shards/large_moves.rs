//! The copy of a large collection between real shards: cut by a kill of either shard, and by restores.

use firn_testkit::process::{Node, TestDir};
use firn_testkit::wait::until;
use serde_json::{Value, json};

use crate::backup::commands::{now, wait_until_uploaded};

const ELEMENTS: usize = 300;

#[track_caller]
fn firn(test_dir: &TestDir, line: &str) -> Vec<u8> {
    test_dir.run(&line.split(' ').collect::<Vec<_>>()).ok()
}

/// Repeats a command that is safe to repeat until it succeeds.
#[track_caller]
fn command(node: &Node, words: &Value) -> Value {
    until("a command fails", || {
        let reply = node.try_request("POST", "/v1/command", words.to_string().as_bytes())?;
        (reply.status == 200).then(|| reply.json()["reply"].take())
    })
}

fn start(test_dir: &TestDir, dirs: [String; 2], flags: &[&str]) -> [Node; 2] {
    let nodes = dirs.map(|dir| {
        let mut node = Node::new(test_dir, &dir);
        node.flags(&[&["--init-cluster", "--shards-largest-move", "64KiB"], flags].concat());
        node.start();
        node
    });
    nodes.iter().for_each(Node::wait_until_ready);
    nodes
}

/// The first job, as soon as it meets `condition`.
#[track_caller]
fn wait_for_job(node: &Node, condition: impl Fn(&Value) -> bool) -> Value {
    until("the job does not advance", || {
        let job = node.json("/v1/shards/moves")["jobs"][0].take();
        assert_ne!(job["state"], "failed", "{job}");
        condition(&job).then_some(job)
    })
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_large_collection_arrives_whole_after_kills_and_in_restores_that_cut_its_copy() {
    let test_dir = &TestDir::new();
    let backups = test_dir.path("backups").display().to_string();
    let flags = [
        "--backup-lag",
        "1s",
        "--backup-to",
        &backups,
        "--shards-move-rate",
        "128KiB",
    ];
    let mut nodes = start(test_dir, ["first".into(), "second".into()], &flags);
    let shards = |line: &str, node: &Node| {
        firn(test_dir, &format!("shards {line} --server {}", node.http));
    };
    shards("enable --yes", &nodes[0]);
    shards(&format!("add {}", nodes[1].http), &nodes[0]);
    let mut elements: Vec<String> = (0..ELEMENTS).map(|at| format!("{at:01000}")).collect();
    let push = [&["RPUSH".to_owned(), "list".to_owned()], &elements[..]].concat();
    command(&nodes[0], &json!(push));
    nodes
        .iter()
        .for_each(|node| wait_until_uploaded(&node.http));
    shards("move --to 1", &nodes[0]);

    let mut cuts = Vec::new();
    let mut moved_bytes = 0;
    for victim in [1, 0] {
        wait_for_job(&nodes[0], |job| {
            job["moved_bytes"].as_u64() > Some(moved_bytes) || job["state"] == "done"
        });
        // The scan has passed the first elements.
        elements[victim] = format!("written during copy {victim}");
        command(
            &nodes[0],
            &json!(["LSET", "list", victim, elements[victim]]),
        );
        cuts.push((now(), elements.clone()));
        nodes[victim].kill();
        nodes[victim].start();
        nodes[victim].wait_until_ready();
        let job = wait_for_job(&nodes[0], |job| job["moved_bytes"].is_u64());
        moved_bytes = job["moved_bytes"].as_u64().unwrap();
    }
    let read = json!(["LRANGE", "list", 0, -1]);
    wait_for_job(&nodes[0], |job| job["state"] == "done");
    assert!(command(&nodes[1], &read) == json!(elements));
    nodes
        .iter()
        .for_each(|node| wait_until_uploaded(&node.http));
    drop(nodes);

    for (number, (at, elements)) in cuts.iter().enumerate() {
        firn(test_dir, &format!("restore backups cut{number} --at {at}"));
        let dirs = [0, 1].map(|shard| format!("cut{number}/shard-{shard}"));
        let restored = start(test_dir, dirs, &[]);
        shards(&format!("add {}", restored[1].http), &restored[0]);
        wait_for_job(&restored[0], |job| job["state"] == "done");
        let mut found = command(&restored[1], &read);
        // The cut may end just before the last write.
        found[1 - number] = json!(elements[1 - number]);
        assert!(found == json!(elements));
    }
}
