//! `firn cluster` names members by address, and resizes a store on numbered hosts.

use firn_testkit::address::free_address;
use firn_testkit::http::Connection;
use firn_testkit::process::{
    Node, ProcessOutput, TestDir, start_three_nodes, wait_until_all_ready,
};
use firn_testkit::wait::until;

#[track_caller]
fn assert_says(output: ProcessOutput, code: i32, part: &str) {
    let output = output.fails(code);
    assert!(output.stderr.contains(part), "{output:?}");
}

fn run(test_dir: &TestDir, line: &str) -> ProcessOutput {
    test_dir.run(&line.split(' ').collect::<Vec<_>>())
}

/// Hosts with the loopback addresses `127.1.SHARD.1NODE`, and one HTTP port.
struct Hosts {
    port: String,
}

impl Hosts {
    fn new() -> Self {
        let address = free_address();
        let port = address.rsplit_once(':').unwrap().1.to_owned();
        Self { port }
    }

    fn address(&self, shard: usize, node: usize) -> String {
        format!("127.1.{shard}.1{node}:{}", self.port)
    }

    fn start(&self, test_dir: &TestDir, shard: usize, number: usize) -> Node {
        self.start_with(test_dir, shard, number, &[])
    }

    fn start_with(&self, test_dir: &TestDir, shard: usize, number: usize, flags: &[&str]) -> Node {
        let mut node = Node::new(test_dir, &format!("{shard}-{number}"));
        node.http = self.address(shard, number);
        if number == 0 {
            node.flags(&[flags, &["--init-cluster"]].concat());
        } else {
            node.flags(&[flags, &["--join", &self.address(shard, 0)]].concat());
        }
        node.start();
        node
    }

    fn resize(&self, test_dir: &TestDir, flags: &str) -> ProcessOutput {
        let hosts = format!("127.1.{{shard}}.1{{node}}:{}", self.port);
        run(
            test_dir,
            &format!("cluster resize --yes --hosts {hosts} {flags}"),
        )
    }
}

fn member_count(node: &Node) -> usize {
    node.json("/v1/cluster")["members"]
        .as_array()
        .unwrap()
        .len()
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn members_are_named_by_address_or_host() {
    let test_dir = TestDir::new();
    let mut nodes = start_three_nodes(&test_dir);
    let server = nodes[0].http.clone();
    let mut named = Node::new(&test_dir, "named");
    named.http = named.http.replace("127.0.0.1", "127.1.0.4");
    named.flags(&["--join", &server]);
    named.start();
    nodes.push(named);
    wait_until_all_ready(&nodes, 4);
    let cluster = |line: &str| run(&test_dir, &format!("cluster {line} --server {server}"));
    // A change is refused during an election.
    let change = |line: &str, part: &str| {
        let output = until(line, || {
            Some(cluster(line)).filter(|output| output.code == 0)
        });
        assert_says(output, 0, part);
    };

    assert_says(
        cluster("remove 127.0.0.1 --yes"),
        2,
        "names several members",
    );
    for unknown in ["db", "127.1", "127.1.0.4:1"] {
        assert_says(
            cluster(&format!("remove {unknown} --yes")),
            2,
            "no member is at",
        );
    }
    let fourth = format!(
        "node {} ({})",
        nodes[3].json("/v1/cluster")["node"],
        nodes[3].peer
    );
    for name in ["127.1.0.4", &nodes[3].http, &nodes[3].peer] {
        assert_says(
            cluster(&format!("remove {name}")),
            2,
            &format!("removes {fourth}"),
        );
    }
    change("remove 127.1.0.4 --yes", &format!("removed {fourth}"));
    assert_says(cluster("demote 99"), 2, "node 99 is not a member");
    let second = &nodes[1];
    change(&format!("demote {}", second.peer), "is now a learner");
    change(
        &format!("promote http://{}/", second.http),
        "is now a voter",
    );
    let leader = format!(
        "node {} is now the leader",
        second.json("/v1/cluster")["node"]
    );
    change(&format!("transfer {}", second.http), &leader);
    assert_eq!(member_count(second), 3);
}

#[test]
fn resize_refuses_unusable_patterns() {
    let test_dir = TestDir::new();
    for (flags, part) in [
        ("127.1.0.1:1 --yes", "write {node}"),
        ("127.1.0.1{node} --yes", "write host:port"),
        ("127.1.{zone}.1{node}:1 --yes", "no other placeholders"),
        ("127.1.0.{shard}{node}:1 --yes", "separator"),
        ("127.1.{shard}.1{node}:1 --yes", "pass --shards"),
        ("127.1.0.1{node}:1 --shards 2 --yes", "need {shard}"),
        ("127.1.0.1{node}:1", "pass --yes"),
    ] {
        let line = format!("cluster resize --nodes 3 --hosts {flags}");
        assert_says(run(&test_dir, &line), 2, part);
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn resize_removes_members_only_while_the_others_are_live() {
    let test_dir = TestDir::new();
    let hosts = Hosts::new();
    let mut nodes: Vec<Node> = (0..4).map(|at| hosts.start(&test_dir, 0, at)).collect();
    let mut outsider = Node::new(&test_dir, "outsider");
    outsider.flags(&["--join", &nodes[0].http]);
    outsider.start();
    hosts.resize(&test_dir, "--shards 1 --nodes 4").ok();
    nodes.push(outsider);
    wait_until_all_ready(&nodes, 5);
    nodes[0].put("key", b"value");

    let second = nodes[1].json("/v1/cluster")["node"].clone();
    nodes[1].kill();
    let transfer = format!("cluster transfer {0} --server {0}", nodes[3].http);
    until("the last host leads, and has missed the second", || {
        run(&test_dir, &transfer);
        let leads = nodes[3].json("/v1/cluster")["role"] == "leader";
        // The transfer alone may make the cluster degraded for a moment.
        let status = nodes[3].json("/v1/status");
        let mut members = status["cluster"]["members"].as_array()?.iter();
        (leads && members.any(|it| it["node"] == second && it["state"] != "live")).then_some(())
    });
    until("the command names the node that is down", || {
        let output = hosts
            .resize(&test_dir, "--shards 1 --nodes 2 --timeout 1s")
            .fails(3);
        output
            .stderr
            .contains("the smaller cluster needs it")
            .then_some(())
    });
    assert_eq!(member_count(&nodes[0]), 5);

    nodes[2].kill();
    let output = hosts.resize(&test_dir, "--shards 1 --nodes 1 --shrink-only");
    assert_says(output, 0, "removed node");
    assert_eq!(member_count(&nodes[0]), 2, "the outsider stays");
    assert_eq!(nodes[4].get("key"), b"value");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn resize_adds_shards_and_drains_them() {
    let test_dir = TestDir::new();
    let hosts = Hosts::new();
    let first = hosts.start(&test_dir, 0, 0);
    let mut second = hosts.start(&test_dir, 1, 0);
    first.put("zebra", b"stripes");
    let shards = |line: &str| run(&test_dir, &format!("shards {line} --server {}", first.http));

    hosts
        .resize(&test_dir, "--nodes 1 --shards 2 --shrink-only")
        .ok();
    assert_says(shards("status"), 2, "not sharded");
    assert_says(
        hosts.resize(&test_dir, "--nodes 1 --shards 2"),
        0,
        "as shard 1",
    );
    hosts.resize(&test_dir, "--nodes 1 --shards 2").ok();
    shards("move --start m --to 1 --wait").ok();

    assert_says(
        hosts.resize(&test_dir, "--nodes 1 --shards 1"),
        0,
        "removed shard 1",
    );
    second.lose_volume();
    assert_eq!(first.get("zebra"), b"stripes");

    // The same hosts become a shard with a new number.
    second.start();
    assert_says(
        hosts.resize(&test_dir, "--nodes 1 --shards 2"),
        0,
        "as shard 2",
    );
    shards("check").ok();
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn resize_fails_for_a_surplus_shard_that_has_a_node_elsewhere() {
    let test_dir = TestDir::new();
    let hosts = Hosts::new();
    let first = hosts.start(&test_dir, 0, 0);
    let second = hosts.start(&test_dir, 1, 0);
    hosts.resize(&test_dir, "--nodes 1 --shards 2").ok();
    let mut outsider = Node::new(&test_dir, "outsider");
    outsider.flags(&["--join", &second.http]);
    outsider.start();
    outsider.wait_until_ready();
    until("the store does not list the new node", || {
        let status = first.json("/v1/shards").to_string();
        status.contains(&outsider.http).then_some(())
    });

    let output = hosts.resize(&test_dir, "--nodes 1 --shards 1 --shrink-only");
    assert_says(output, 4, "nodes outside of that group");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn the_secret_of_one_node_resizes_and_checks_all_shards() {
    let test_dir = TestDir::new();
    let hosts = Hosts::new();
    let token = test_dir.path("token");
    let secret = "a-token-of-16-bytes-or-more";
    std::fs::write(&token, secret).unwrap();
    let flags = [
        "--access-control",
        "--join-token-file",
        token.to_str().unwrap(),
    ];
    let nodes = [(0, 0), (0, 1), (1, 0), (1, 1)]
        .map(|(shard, node)| hosts.start_with(&test_dir, shard, node, &flags));
    for node in &nodes {
        node.wait_until_ready();
    }
    let login = |node: &str| format!("--user admin --password-file {node}/admin-secret");
    let resize =
        |flags: &str, node| hosts.resize(&test_dir, &format!("--shards 2 {flags} {}", login(node)));
    // A cluster that is no shard yet must not pass for the store.
    resize("--nodes 1 --timeout 1ms", "1-0").fails(3);
    resize("--nodes 2", "0-1").says(0, "as shard 1");

    let cluster = |line: &str| {
        run(
            &test_dir,
            &format!("cluster {line} --server {} {}", nodes[3].http, login("1-1")),
        )
    };
    let checked = cluster("check").fails(0);
    assert_eq!(checked.text().matches(": equal").count(), 2, "{checked:?}");
    let get = |target: &str, secret: &str| {
        let mut connection = Connection::open(&nodes[0].http).unwrap();
        let header = format!("authorization: Bearer {}\r\n", secret.trim());
        connection
            .request_with("GET", target, &header, b"")
            .unwrap()
            .status
    };
    assert_eq!(get("/v1/cluster", secret), 200);
    assert_eq!(get("/v1/cluster?shard=1", secret), 403);
    assert_eq!(get("/v1/cluster?shard=x", secret), 400);

    let shrunk = resize("--nodes 1", "1-0").fails(0);
    assert_eq!(
        shrunk.stderr.matches("removed node").count(),
        2,
        "{shrunk:?}"
    );
}
