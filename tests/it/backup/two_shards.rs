//! Continuous backups of two real shards: restores of a store with transfers and moves, and starting what they give.

use std::time::Duration;

use firn_testkit::process::{Node, ProcessOutput, TestDir};
use firn_testkit::wait::until;
use serde_json::{Value, json};

use crate::backup::commands::{now, wait_until_uploaded};

const ACCOUNTS: [&str; 6] = ["a", "e", "k", "p", "t", "y"];
const TOTAL: u64 = 600;

fn run(test_dir: &TestDir, line: &str) -> ProcessOutput {
    test_dir.run(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn shards(test_dir: &TestDir, node: &Node, line: &str) -> String {
    let output = run(test_dir, &format!("shards {line} --server {}", node.http));
    String::from_utf8(output.ok()).unwrap()
}

#[track_caller]
fn command(node: &Node, line: &str) -> String {
    let body = serde_json::to_vec(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let reply = node.request("POST", "/v1/command", &body);
    assert_eq!(reply.status, 200, "{line}: {reply:?}");
    String::from_utf8(reply.body).unwrap()
}

/// Starts a cluster of one node in each directory.
fn start(test_dir: &TestDir, dirs: [&str; 2], backups: &str) -> [Node; 2] {
    let backups = test_dir.path(backups);
    let nodes = dirs.map(|dir| {
        let mut node = Node::new(test_dir, dir);
        let to = backups.to_str().unwrap();
        node.flags(&["--init-cluster", "--backup-lag", "1s", "--backup-to", to]);
        node.start();
        node
    });
    nodes.iter().for_each(Node::wait_until_ready);
    nodes
}

fn upload(nodes: &[Node]) {
    for node in nodes {
        wait_until_uploaded(&node.http);
    }
}

/// A time for `--at` that has all earlier writes, and no later one.
fn time_before_next_write() -> String {
    /// How precisely a backup knows the time of a write.
    const PRECISION: Duration = Duration::from_millis(100);
    std::thread::sleep(PRECISION);
    let time = now();
    std::thread::sleep(PRECISION);
    time
}

/// Sets all accounts in one batch. Each round distributes the total differently.
#[track_caller]
fn distribute(node: &Node, round: u64) {
    let amounts = (0..).map(|at| [100 + round % 100, 100 - round % 100][at / 3]);
    let put = |(name, amount): (&&str, u64)| json!({"op": "put", "key": format!("{name}/account"), "value": amount.to_string()});
    let ops: Vec<_> = ACCOUNTS.iter().zip(amounts).map(put).collect();
    let body = json!({ "ops": ops }).to_string();
    until("the batch is not written", || {
        (node.request("POST", "/v1/batch", body.as_bytes()).status == 200).then_some(())
    });
}

fn amounts(get: impl Fn(&str) -> Vec<u8>) -> [u64; 6] {
    ACCOUNTS.map(|name| {
        let value = String::from_utf8(get(&format!("{name}/account"))).unwrap();
        value.trim().parse().unwrap()
    })
}

/// Restores into the new unsharded directory `dir`, checks that each key is written once, and returns the accounts.
#[track_caller]
fn restore_into_one(test_dir: &TestDir, dir: &str, flags: &str) -> [u64; 6] {
    let output = run(
        test_dir,
        &format!("restore backups --data-dir {dir} {flags}"),
    );
    assert_eq!(output.code, 0, "{output:?}");
    let lines = output.stderr.lines();
    let counts = lines.filter_map(|line| line.split_once("exported ")?.1.split(' ').next());
    let written: u64 = counts.map(|count| count.parse::<u64>().unwrap()).sum();
    assert_eq!(written, 9, "{output:?}");
    let found = amounts(|key| run(test_dir, &format!("get {key} --data-dir {dir}")).ok());
    assert_eq!(found.iter().sum::<u64>(), TOTAL, "{flags}: {found:?}");
    found
}

/// Restores into `dir`, starts and connects the shards, checks them, and returns their nodes.
#[track_caller]
fn restore_and_start(test_dir: &TestDir, dir: &str, flags: &str) -> [Node; 2] {
    let output = run(test_dir, &format!("restore backups {dir} {flags}")).ok();
    let output = String::from_utf8(output).unwrap();
    for part in ["shard-0: as of ", "shard-1: as of ", "firn shards add"] {
        assert!(output.contains(part), "{output}");
    }
    let dirs = [0, 1].map(|shard| format!("{dir}/shard-{shard}"));
    let nodes = start(test_dir, [&dirs[0], &dirs[1]], &format!("{dir}.backups"));
    let add = format!("add {}", nodes[1].http);
    assert_eq!(shards(test_dir, &nodes[0], &add), "1\n");
    let check = format!("shards check --server {}", nodes[0].http);
    until("the restored store does not pass its check", || {
        (run(test_dir, &check).code == 0).then_some(())
    });
    for node in &nodes {
        let found = amounts(|key| node.get(key));
        assert_eq!(found.iter().sum::<u64>(), TOTAL, "{flags}: {found:?}");
    }
    let at_owner = |line: &str| {
        let key = line.split(' ').nth(1).unwrap();
        let owner = shards(test_dir, &nodes[0], &format!("status --key {key}"));
        command(&nodes[owner.trim().parse::<usize>().unwrap()], line)
    };
    assert!(at_owner("HGET q/hash second").contains("two"));
    assert!(at_owner("LINDEX f/list 2").contains("three"));
    let ttl = at_owner("TTL r/string").replace(|c: char| !c.is_ascii_digit(), "");
    assert!((80_000..=90_000).contains(&ttl.parse().unwrap()), "{ttl}");
    nodes
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn restores_of_a_sharded_store_keep_transfers_whole() {
    let test_dir = &TestDir::new();
    let nodes = start(test_dir, ["first", "second"], "backups");
    distribute(&nodes[0], 0);
    command(&nodes[0], "HSET q/hash first one second two");
    command(&nodes[0], "RPUSH f/list one two three");
    command(&nodes[0], "SET r/string text EX 90000");
    upload(&nodes);
    let unsharded = time_before_next_write();
    shards(test_dir, &nodes[0], "enable --yes");
    shards(test_dir, &nodes[0], &format!("add {}", nodes[1].http));

    let mut times = Vec::new();
    std::thread::scope(|scope| {
        let mover = scope.spawn(|| {
            for range in ["--start m --to 1", "--end g --to 1", "--prefix q --to 0"] {
                shards(test_dir, &nodes[0], &format!("move {range} --wait"));
            }
        });
        for round in (1..).take_while(|&round| round < 20 || !mover.is_finished()) {
            let before = chrono::Utc::now();
            distribute(&nodes[round as usize % 2], round);
            times.push((before + (chrono::Utc::now() - before) / 2).to_rfc3339());
        }
    });
    upload(&nodes);

    let output = run(test_dir, &format!("restore backups whole --at {unsharded}")).ok();
    assert!(!String::from_utf8(output).unwrap().contains("shard"));
    assert_eq!(
        run(test_dir, "get y/account --data-dir whole")
            .text()
            .trim(),
        "100"
    );
    for (at, time) in times.iter().step_by(times.len().div_ceil(6)).enumerate() {
        restore_into_one(test_dir, &format!("one{at}"), &format!("--at {time}"));
    }
    // The original store keeps running, and the restored one does not touch it.
    let live = amounts(|key| nodes[0].get(key));
    let middle = format!("--at {}", times[times.len() / 2]);
    let restored = restore_and_start(test_dir, "middle", &middle);
    distribute(&restored[1], 0);
    shards(test_dir, &restored[1], "move --prefix k --to 1 --wait");
    assert_eq!(amounts(|key| nodes[1].get(key)), live);
    drop(restored);

    // Shard 1 stops uploading, and later transfers reach only the backups of shard 0.
    let [first, mut second] = nodes;
    assert_eq!(second.stop(), 0);
    second.flags(&[]);
    second.start();
    second.wait_until_ready();
    distribute(&first, if live[0] == 150 { 51 } else { 50 });
    wait_until_uploaded(&first.http);
    let restored = restore_and_start(test_dir, "latest", "--allow-older");
    assert_eq!(amounts(|key| restored[0].get(key)), live);

    run(test_dir, "backup verify backups").ok();
    let list = run(test_dir, "backup list backups --format json").ok();
    let list: Vec<Value> = serde_json::from_slice(&list).unwrap();
    let lost = list.iter().find(|row| row["shard"] == 1).unwrap();
    assert_eq!(list.len(), 2, "each cluster has continued its chain");
    let chain = format!("backups/chains/{}", lost["chain"].as_str().unwrap());
    std::fs::remove_dir_all(test_dir.path(&chain)).unwrap();
    let refused = run(test_dir, "restore backups partial").fails(2);
    assert!(
        refused.stderr.contains("no backup of shard 1"),
        "{refused:?}"
    );
    assert!(!test_dir.path("partial").exists());
    let report = run(test_dir, "backup verify backups").fails(5);
    assert!(report.text().contains("\nshard 1 of "), "{report:?}");
    drop(first);
    std::fs::remove_dir_all(test_dir.path("backups/chains")).unwrap();
    let report = run(test_dir, "backup verify backups").fails(2);
    assert!(report.stderr.contains("no complete backup"), "{report:?}");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn every_time_around_disable_is_restored_in_its_own_form() {
    let test_dir = &TestDir::new();
    let nodes = start(test_dir, ["first", "second"], "backups");
    let (add, mut times) = (format!("add {}", nodes[1].http), Vec::new());
    distribute(&nodes[0], 0);
    upload(&nodes);
    let phases: [&[&str]; 3] = [
        &["enable --yes", &add, "move --start m --to 1 --wait"],
        &["drain 1 --wait", "remove 1 --yes", "disable"],
        &["enable --yes"],
    ];
    for (round, lines) in (1..).zip(phases) {
        for line in lines {
            shards(test_dir, &nodes[0], line);
        }
        distribute(&nodes[0], round);
        upload(&nodes);
        times.push(time_before_next_write());
        if round == 2 {
            run(test_dir, &format!("backup copy --server {}", nodes[0].http)).ok();
        }
    }
    distribute(&nodes[0], 4);
    upload(&nodes[..1]);
    let get = |key: &str, dir: &str| run(test_dir, &format!("get {key} --data-dir {dir}"));
    for (at, (dir, amount)) in [("0/shard-1", "99"), ("1", "98"), ("2/shard-0", "97")]
        .into_iter()
        .enumerate()
    {
        run(
            test_dir,
            &format!("restore backups {at} --at {}", times[at]),
        )
        .ok();
        let read = get("y/account", dir);
        assert_eq!(read.text().trim(), amount, "{read:?}");
        assert_eq!(read.stderr.contains("only a part"), at != 1, "{read:?}");
    }
    run(test_dir, "restore copy 3").ok();
    for dir in ["1", "3"] {
        run(test_dir, &format!("put k v --data-dir {dir}")).ok();
    }
    run(test_dir, "backup verify backups").ok();
}
