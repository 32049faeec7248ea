//! `firn shards` with real processes: a store gains a shard and loses it again.

use firn_testkit::process::{Node, ProcessOutput, Server, TestDir};
use firn_testkit::wait::until;
use serde_json::Value;

#[track_caller]
fn text(output: ProcessOutput) -> String {
    String::from_utf8(output.ok()).unwrap()
}

#[track_caller]
fn assert_fails(output: ProcessOutput, code: i32, part: &str) {
    let output = output.fails(code);
    assert!(output.stderr.contains(part), "{output:?}");
}

#[test]
fn a_store_grows_and_shrinks_by_commands() {
    let test_dir = TestDir::new();
    let mut nodes = ["first", "second"].map(|name| Node::new(&test_dir, name));
    for node in &mut nodes {
        node.flags(&["--init-cluster", "--cluster-request-timeout", "3s"]);
        node.start();
    }
    nodes.iter().for_each(Node::wait_until_ready);
    let servers = [0, 1].map(|at| nodes[at].http.clone());
    let shards = |at: usize, line: &str| {
        let line = format!("shards {line} --server {}", servers[at]);
        test_dir.run(&line.split(' ').collect::<Vec<_>>())
    };
    for key in ["apple", "zebra"] {
        nodes[0].put(key, key.as_bytes());
    }

    assert_fails(shards(0, "enable"), 2, "pass --yes");
    assert_fails(shards(0, "enable"), 2, "firn import --follow");
    assert_fails(shards(0, "status"), 2, "not sharded");
    assert_fails(shards(0, "enable --yes"), 0, "guarantees change");
    assert_eq!(
        text(shards(0, &format!("add http://{}", servers[1]))),
        "1\n"
    );
    assert_fails(
        shards(1, "move --start m --to 1 --wait"),
        0,
        "is done (1 keys",
    );
    assert_eq!(text(shards(0, "status --key zebra")), "1\n");
    assert_eq!(text(shards(1, "status --key 61 --key-encoding hex")), "0\n");
    assert_eq!(nodes[0].get("zebra"), b"zebra");
    assert_eq!(nodes[1].get("apple"), b"apple");
    let table = text(shards(1, "status"));
    let words = table.split_whitespace().collect::<Vec<_>>().join(" ");
    for row in [r#"default (first) "m" 0"#, r#"default "m" (last) 1"#] {
        assert!(words.contains(row), "{table}");
    }
    assert!(text(shards(0, "check")).contains("problems: 0"));

    // An import has collections of both shards in one batch.
    let dump = "BAEBZgF2CQB9ABKa5QBtTQ==";
    let line = |key| format!(r#"{{"key":"{key}","type":"hash","value_b64":"{dump}"}}"#);
    let lines = format!("{}\n{}\n", line("hash"), line("table"));
    std::fs::write(test_dir.path("hashes.ndjson"), lines).unwrap();
    let import = ["import", "hashes.ndjson", "--server", servers[0].as_str()];
    test_dir.run(&import).ok();
    let exported = text(test_dir.run(&["export", "--server", servers[1].as_str()]));
    assert_eq!(exported.matches(dump).count(), 2, "{exported}");

    // A job for a shard that is down waits until it is cancelled.
    nodes[1].kill();
    let job = text(shards(0, "move --prefix a --to 1"));
    shards(0, &format!("cancel {}", job.trim())).ok();
    let status = shards(0, "status").fails(3);
    assert!(
        status.text().contains("shard 1 is unreachable"),
        "{status:?}"
    );
    assert!(status.text().matches("node 1 at").count() < 2, "{status:?}");
    assert!(shards(0, "check").fails(1).text().contains("shard 1"));
    nodes[1].start();
    nodes[1].wait_until_ready();

    assert_ne!(shards(0, "remove 1 --yes").code, 0);
    until("the cancelled job has ended", || {
        let status = shards(0, "status --format json");
        let status: Value = serde_json::from_slice(&status.stdout).ok()?;
        (status["jobs"][1]["state"] == "cancelled").then_some(())
    });
    shards(0, "drain 1 --wait").ok();
    assert_fails(shards(0, "remove 1"), 2, "pass --yes");
    shards(0, "remove 1 --yes").ok();
    nodes[1].kill();
    let status: Value = serde_json::from_slice(&shards(0, "status --format json").ok()).unwrap();
    assert_eq!(status["shards"].as_array().unwrap().len(), 1, "{status}");
    assert_eq!(nodes[0].get("zebra"), b"zebra");
    shards(0, "check").ok();
    for line in [
        "remove 7 --yes",
        "move --to 7",
        "drain 7",
        "remove 7 --force --yes",
    ] {
        assert_fails(shards(0, line), 1, "no shard 7");
    }
    assert_fails(shards(0, "balance off"), 0, "the balancer is off");
    assert!(text(shards(0, "status")).contains("the balancer is off"));
    assert_fails(shards(0, "disable"), 0, "ordinary cluster");
    assert_fails(shards(0, "status"), 2, "not sharded");
    assert_eq!(nodes[0].get("zebra"), b"zebra");
}

#[test]
fn a_watch_resumes_by_token_through_another_shard_and_across_a_kill() {
    let test_dir = TestDir::new();
    let mut nodes = ["first", "second"].map(|name| Node::new(&test_dir, name));
    for node in &mut nodes {
        node.flags(&["--init-cluster"]);
        node.start();
    }
    nodes.iter().for_each(Node::wait_until_ready);
    let servers = [0, 1].map(|at| nodes[at].http.clone());
    let firn = |at: usize, line: &str| {
        let line = format!("{line} --server {}", servers[at]);
        test_dir.run(&line.split(' ').collect::<Vec<_>>())
    };
    firn(0, "shards enable --yes").ok();
    nodes[0].put("zebra", b"1");
    let first = firn(0, "watch --from 1 --limit 1");
    let (_, token) = first.stderr.trim().split_once("resume with ").unwrap();
    firn(0, &format!("shards add {}", servers[1])).ok();
    firn(0, "shards move --start m --to 1 --wait").ok();
    assert_fails(firn(0, "watch --from 1"), 2, "resume with the token");
    assert_fails(firn(0, "watch --token AAAA"), 2, "damaged");
    nodes[0].put("zebra", b"2");
    let line = text(firn(1, &format!("watch {token} --limit 1 --format ndjson")));
    let line: Value = serde_json::from_str(&line).unwrap();
    assert!(line["value"] == "2" && line["shard"] == 1, "{line}");

    let resume = format!(
        "watch --token {} --limit 1",
        line["token"].as_str().unwrap()
    );
    let printed = std::thread::scope(|scope| {
        let watch = scope.spawn(|| text(firn(0, &resume)));
        nodes[1].kill();
        nodes[1].start();
        nodes[1].wait_until_ready();
        nodes[1].put("zebra", b"3");
        watch.join().unwrap()
    });
    assert!(printed.ends_with("\tput\tdefault\tzebra\t3\n"), "{printed}");
}

#[test]
fn the_data_of_a_shard_is_not_served_or_changed_on_its_own() {
    let test_dir = TestDir::new();
    let mut node = Node::new(&test_dir, "node");
    let backups = test_dir.path("backups");
    node.flags(&["--init-cluster", "--backup-to", backups.to_str().unwrap()]);
    node.start();
    node.put("k", b"v");
    let enable = ["shards", "enable", "--yes", "--server"];
    test_dir.run(&[&enable[..], &[&node.http]].concat()).ok();
    until("there is a backup", || {
        let metrics = String::from_utf8(node.request("GET", "/metrics", b"").body).unwrap();
        let mut lines = metrics.lines();
        lines.find(|line| line.starts_with("firn_backup_age_seconds") && !line.contains(" -1"))?;
        Some(())
    });
    // The node uploads the rest of its log before it stops.
    assert_eq!(node.stop(), 0);
    test_dir.run(&["restore", "backups", "restored"]).ok();
    let copy = test_dir.path("copy");
    std::fs::rename(test_dir.path("restored/shard-0"), &copy).unwrap();

    let refused = Server::try_start(&copy, &[]).err().unwrap();
    assert_fails(refused, 2, "--init-cluster");
    for line in ["put k new", "del k", "ns create other"] {
        let line = format!("{line} --data-dir copy");
        let output = test_dir.run(&line.split(' ').collect::<Vec<_>>());
        assert_fails(output, 2, "holds shard 0 of the sharded store");
    }
    let read = test_dir.run(&["get", "k", "--data-dir", "copy"]);
    assert!(
        read.text().starts_with('v') && read.stderr.contains("only a part"),
        "{read:?}"
    );
}

#[test]
fn an_export_with_collections_is_imported_into_several_shards() {
    let test_dir = TestDir::new();
    let mut nodes = ["first", "second"].map(|name| Node::new(&test_dir, name));
    for node in &mut nodes {
        node.flags(&["--init-cluster"]);
        node.start();
    }
    nodes.iter().for_each(Node::wait_until_ready);
    let firn = |line: &str| {
        let line = format!("{line} --server {}", nodes[0].http);
        text(test_dir.run(&line.split(' ').collect::<Vec<_>>()))
    };
    for key in ["a", "b", "c", "x", "y"] {
        let push = format!(r#"["RPUSH", "{key}", "one", "two"]"#);
        let reply = nodes[0].request("POST", "/v1/command", push.as_bytes());
        assert_eq!(reply.status, 200);
    }
    nodes[0].put("z", b"plain");
    firn("shards enable --yes");
    firn(&format!("shards add {}", nodes[1].http));
    // An import gives the keys new versions.
    let export = |namespace: &str| -> Vec<serde_json::Value> {
        let text = firn(&format!("export --ns {namespace}"));
        let entries = text.lines().map(|line| serde_json::from_str(line).unwrap());
        let without_version = |mut entry: serde_json::Value| {
            entry["version"].take();
            entry
        };
        let entries = entries.filter(|line: &serde_json::Value| line["key"].is_string());
        entries.map(without_version).collect()
    };
    let exported = export("default");
    assert_eq!(exported.len(), 6);
    for format in ["ndjson", "rdb"] {
        firn(&format!("export --format {format} -o all.{format}"));
        firn(&format!("ns create {format}"));
        firn(&format!(
            "shards move --ns {format} --start m --to 1 --wait"
        ));
        firn(&format!("import all.{format} --ns {format}"));
        assert_eq!(export(format), exported);
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn only_add_gives_a_shard_to_a_cluster_with_another_id() {
    let test_dir = TestDir::new();
    let [first, mut lost] = ["first", "second"].map(|name| {
        let mut node = Node::new(&test_dir, name);
        node.flags(&["--init-cluster", "--cluster-request-timeout", "3s"]);
        node.start();
        node.wait_until_ready();
        node
    });
    let shards = |line: &str| {
        let line = format!("shards {line} --server {}", first.http);
        text(test_dir.run(&line.split(' ').collect::<Vec<_>>()))
    };
    shards("enable --yes");
    shards(&format!("add {}", lost.http));
    shards("move --start m --to 1 --wait");
    first.put("zebra", b"kept");
    lost.kill();

    let recover = ["cluster", "recover", "--data-dir", "second", "--yes"];
    assert_fails(test_dir.run(&recover), 0, "`firn shards check --repair`");
    let mut recovered = Node::new(&test_dir, "second");
    recovered.start();
    until("the node does not report that it must be added", || {
        let status = recovered.try_request("GET", "/v1/status", b"")?;
        let status = String::from_utf8(status.body).unwrap();
        status.contains("run `firn shards add`").then_some(())
    });
    assert_eq!(shards(&format!("add {}", recovered.http)), "1\n");
    let direct = recovered.request("GET", "/v1/keys/zebra", b"");
    assert_eq!(direct.status, 503, "{direct:?}");
    assert!(shards("status").contains("suspended"));
    let repaired = shards("check --repair");
    assert!(
        repaired.contains("repair: shard 1 serves again"),
        "{repaired}"
    );
    assert_eq!(first.get("zebra"), b"kept");

    recovered.kill();
    let remove = ["shards", "remove", "1", "--force", "--server", &first.http];
    let lost = r#"from "m" to the end in the namespace "default": their data is lost"#;
    assert_fails(test_dir.run(&remove), 2, lost);
    let removed = shards("remove 1 --force --yes");
    assert!(
        removed.contains(lost) && removed.contains("problems: 0"),
        "{removed}"
    );
    first.put("zebra", b"new");
}
