//! Format versions (levels) with real processes. The tests in `compat` add the binaries of earlier releases.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use firn_testkit::address::free_address;
use firn_testkit::http::Connection;
use firn_testkit::process::{Cluster, ProcessOutput, Server, TestDir, child, command_of};
use firn_testkit::wait::{TIMEOUT, until};

use crate::upgrade::releases::Release;

fn put_and_get(cluster: &Cluster, key: &str) {
    let path = format!("/v1/keys/{key}");
    for (at, node) in cluster.nodes.iter().enumerate() {
        let mut connection = Connection::open(&node.http).unwrap();
        let started_at = Instant::now();
        // A node that just restarted may not know the leader yet.
        while connection.request("PUT", &path, b"v").unwrap().status != 204 {
            assert!(
                started_at.elapsed() < TIMEOUT,
                "node {at} accepts no writes"
            );
        }
        assert_eq!(connection.request("GET", &path, b"").unwrap().body, b"v");
    }
}

fn upgrade(cluster: &Cluster, at: usize) -> ProcessOutput {
    let server = &cluster.nodes[at].http;
    cluster
        .test_dir
        .run(&["cluster", "upgrade", "--yes", "--server", server])
}

/// Starts a server of another build that must refuse to run, and returns its result.
fn expect_startup_failure(build: &Path, dir: &Path, flags: &[&str]) -> ProcessOutput {
    let mut command = command_of(Some(build));
    command.arg("serve").arg("--data-dir").arg(dir);
    command
        .args(["--http", "127.0.0.1:0", "--resp", "off"])
        .args(flags);
    let pipes = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    match Server::of(pipes.spawn().unwrap()) {
        Err(output) => output,
        Ok(server) => panic!("the server unexpectedly started: {}", server.ready_line),
    }
}

/// Raises the format version through a follower, and waits until every node has it.
fn raise(cluster: &Cluster) {
    let raised = upgrade(cluster, (cluster.leader() + 1) % 3);
    assert!(raised.stderr.contains("format version 10"), "{raised:?}");
    raised.ok();
    upgrade(cluster, 0).ok();
    for at in 0..3 {
        let started_at = Instant::now();
        while cluster.cluster_status(at).unwrap()["level"] != 10 {
            assert!(
                started_at.elapsed() < TIMEOUT,
                "node {at} keeps the old format version"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// A cluster of format version 1. It is recovered from a standalone database, because a new one has the newest version.
fn cluster_at_format_version_1() -> Cluster {
    let mut cluster = Cluster::on_loopback();
    let dir = cluster.dir(0).display().to_string();
    let peer = cluster.nodes[0].peer.clone();
    for command in [
        &["put", "used", "yes"][..],
        &["cluster", "init", "--peer-addr", &peer],
        &["cluster", "recover", "--yes"],
    ] {
        cluster
            .test_dir
            .run(&[command, &["--data-dir", &dir]].concat())
            .ok();
    }
    cluster.start(0, &[]);
    let first = cluster.nodes[0].http.clone();
    for at in 1..3 {
        cluster.start(at, &["--join", &first]);
    }
    cluster.wait_until_all_ready();
    cluster
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_cluster_is_raised_when_all_nodes_support_the_next_version() {
    let mut cluster = cluster_at_format_version_1();
    put_and_get(&cluster, "a");
    cluster.transfer_lead_to(1);
    assert_eq!(cluster.cluster_status(1).unwrap()["level"], 1);
    std::fs::write(cluster.test_dir.path("pw"), "x").unwrap();
    let server = &cluster.nodes[1].http;
    let add_user = [
        "user",
        "set",
        "ada",
        "--new-password-file",
        "pw",
        "--server",
        server,
    ];
    let early = cluster.test_dir.run(&add_user);
    assert!(early.stderr.contains("firn cluster upgrade"), "{early:?}");
    raise(&cluster);
    cluster.stop(2);
    cluster.start(2, &[]);
    assert_eq!(cluster.cluster_status(2).unwrap()["level"], 10);
    put_and_get(&cluster, "b");
}

/// The previous release supports format version 3, and can still run on such a cluster.
#[test]
#[ignore = "slow: cargo xtask test"]
fn collections_and_large_strings_raise_a_cluster_only_to_version_3() {
    let cluster = cluster_at_format_version_1();
    let leader = cluster.leader();
    let mut connection = Connection::open(&cluster.nodes[leader].http).unwrap();
    let fill = r#"["EVAL", "for i = 1, 300 do redis.call('ZADD', 'z', i, i) end", 0]"#;
    for command in [
        fill,
        r#"["SETBIT", "b", 1000000, 1]"#,
        r#"["EXPIRE", "b", 1000]"#,
    ] {
        until("the command is refused", || {
            let reply = connection.request("POST", "/v1/command", command.as_bytes());
            (reply.unwrap().status == 200).then_some(())
        });
    }
    assert_eq!(cluster.cluster_status(leader).unwrap()["level"], 3);
    let bitmap = connection.request("GET", "/v1/keys/b", b"").unwrap();
    assert_eq!(bitmap.body.len(), 125_001);
}

/// An existing cluster keeps its format version, so that it can be rolled back to an older build.
#[test]
#[ignore = "slow: cargo xtask test"]
fn only_a_new_cluster_is_raised_automatically() {
    let existing = cluster_at_format_version_1();
    existing.transfer_lead_to(0);
    let mut new = Cluster::on_loopback();
    new.start(0, &["--init-cluster"]);
    assert_eq!(new.cluster_status(0).unwrap()["level"], 10);
    assert_eq!(existing.cluster_status(0).unwrap()["level"], 1);
}

fn with_database(dir: &Path, change: impl FnOnce(&firn_engine::Db)) {
    let db = firn_engine::Db::open(dir, firn_engine::Options::default()).unwrap();
    change(&db);
    db.close().unwrap();
}

/// No earlier release has run that cluster either, and nodes may join it at any time.
#[test]
fn a_database_that_becomes_a_cluster_gets_the_newest_format_version() {
    let test_dir = TestDir::new();
    let dir = test_dir.path("data");
    with_database(&dir, |db| {
        db.put(b"k", b"v").unwrap();
        db.need_format_level(2).unwrap();
    });
    let server = Server::start(&dir, &["--peer-addr", &free_address(), "--init-cluster"]);
    let mut connection = Connection::open(&server.address).unwrap();
    let status = connection.request("GET", "/v1/cluster", b"").unwrap();
    let status: serde_json::Value = serde_json::from_slice(&status.body).unwrap();
    assert_eq!(status["level"], 10, "{status}");
    assert_eq!(
        connection.request("GET", "/v1/keys/k", b"").unwrap().body,
        b"v"
    );
}

mod compat {
    use firn_testkit::process::Node;

    use super::*;

    /// A running cluster of `release` that has the key `old`.
    fn cluster_of(release: Release) -> Cluster {
        let mut cluster = Cluster::on_loopback();
        cluster.set_builds(std::array::from_fn(|_| Some(release.binary())));
        cluster.start_all();
        put_and_get(&cluster, "old");
        cluster
    }

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn a_stopped_cluster_of_each_older_release_starts_and_is_raised() {
        for (release, format_version) in [
            (Release::First, 1),
            (Release::Second, 3),
            (Release::Third, 5),
            (Release::Fourth, 7),
            (Release::Fifth, 8),
            (Release::Sixth, 9),
            (Release::Seventh, 9),
            (Release::Previous, 9),
        ] {
            let mut cluster = cluster_of(release);
            let before = cluster.cluster_status(0).unwrap()["level"]
                .as_u64()
                .unwrap_or(1);
            assert!(before <= format_version, "{release:?}");
            cluster.change_all_builds(None);
            put_and_get(&cluster, "before");
            assert_eq!(cluster.cluster_status(0).unwrap()["level"], before);
            raise(&cluster);
            put_and_get(&cluster, "after");
            for node in &cluster.nodes {
                assert_eq!(node.get("old"), b"v", "{release:?}");
            }
        }
    }

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn the_first_release_refuses_a_node_that_was_raised_and_leaves_it_unchanged() {
        let mut cluster = cluster_of(Release::First);
        cluster.change_all_builds(None);
        raise(&cluster);
        cluster.stop(2);
        let home = cluster.dir(2).join("HOME");
        let before = std::fs::read(&home).unwrap();
        let flags = ["--peer-addr", &cluster.nodes[2].peer];
        let output = expect_startup_failure(&Release::First.binary(), &cluster.dir(2), &flags);
        let reason = "HOME at offset 0: its format is not known to this build";
        assert!(output.stderr.contains(reason), "{output:?}");
        assert_eq!(std::fs::read(&home).unwrap(), before);
    }

    const STEP: &str = "upgrade every node to 0.1.5 first";

    /// Restarts one node of a cluster of `release` with this build. Both sides must log the refusal.
    fn refuses_members_of(release: Release, name: &str) {
        let mut cluster = Cluster::on_loopback();
        for node in &mut cluster.nodes {
            node.build = Some(release.binary());
            // An old node logs the refusal at this level.
            node.flags(&["--log-level=info"]);
        }
        cluster.start_all();
        cluster.stop(2);
        cluster.nodes[2].build = None;
        cluster.start(2, &[]);
        for node in &cluster.nodes {
            node.wait_for_log_text(&format!("runs release {name}"));
            node.wait_for_log_text(STEP);
        }
        until("the new node stays ready", || {
            let reply = cluster.nodes[2].try_request("GET", "/readyz", b"")?;
            (reply.status != 200).then_some(())
        });
        // The old nodes still have a quorum, and the advice works.
        cluster.nodes[0].put("refused", b"v");
        cluster.change_all_builds(None);
        assert_eq!(cluster.nodes[2].get("refused"), b"v");
    }

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn members_of_the_fifth_release_are_refused() {
        refuses_members_of(Release::Fifth, "0.1.2");
    }

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn members_of_the_seventh_release_are_refused() {
        refuses_members_of(Release::Seventh, "0.1.4");
    }

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn a_new_node_of_the_seventh_release_gets_no_vote() {
        let test_dir = TestDir::new();
        let mut first = Node::new(&test_dir, "first");
        first.start_listening(&["--init-cluster"]);
        first.wait_until_ready();
        let mut old = Node::new(&test_dir, "old");
        old.build = Some(Release::Seventh.binary());
        old.flags(&["--join", &first.http]);
        old.start();
        first.wait_for_log_text("runs release 0.1.4");
        old.wait_for_log_text(STEP);
        old.kill();
        first.put("alone", b"v");
    }

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn a_node_of_the_first_release_cannot_join() {
        let mut cluster = Cluster::on_loopback();
        cluster.start_all();
        let flags = [
            "--peer-addr",
            &free_address(),
            "--join",
            &cluster.nodes[0].http,
        ];
        let dir = cluster.test_dir.path("new");
        let output = expect_startup_failure(&Release::First.binary(), &dir, &flags);
        assert!(output.stderr.contains(STEP), "{output:?}");
    }

    /// Restarts node 1 with Zstandard, and makes it compact a value that compresses.
    fn compact_with_zstd(cluster: &mut Cluster, key: &str) {
        cluster.stop(1);
        cluster.start(1, &["--compression", "zstd"]);
        put_and_get(cluster, "ready");
        let mut connection = Connection::open(&cluster.nodes[1].http).unwrap();
        let path = format!("/v1/keys/{key}");
        assert_eq!(
            connection
                .request("PUT", &path, &[b'z'; 2000])
                .unwrap()
                .status,
            204
        );
        assert_eq!(connection.request("GET", &path, b"").unwrap().status, 200);
        let compacted = connection
            .request("POST", "/v1/admin/compact", b"")
            .unwrap();
        assert!(compacted.status < 300, "{compacted:?}");
    }

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn the_third_release_reads_a_nodes_tables_until_the_cluster_is_upgraded() {
        let old = Release::Third.binary();
        let mut cluster = cluster_of(Release::Third);
        cluster.change_all_builds(None);
        compact_with_zstd(&mut cluster, "before");
        cluster.change_all_builds(Some(old.clone()));
        put_and_get(&cluster, "rolled-back");
        let mut connection = Connection::open(&cluster.nodes[1].http).unwrap();
        let read = connection.request("GET", "/v1/keys/before", b"").unwrap();
        assert_eq!(read.body, [b'z'; 2000]);

        cluster.change_all_builds(None);
        put_and_get(&cluster, "upgraded");
        raise(&cluster);
        compact_with_zstd(&mut cluster, "after");
        cluster.stop(1);
        let peer = cluster.nodes[1].peer.clone();
        let output = expect_startup_failure(&old, &cluster.dir(1), &["--peer-addr", &peer]);
        assert!(output.stderr.contains("format version 10"), "{output:?}");
    }

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn the_first_release_opens_a_database_until_its_format_version_is_raised() {
        let old = Release::First.binary();
        let test_dir = TestDir::new();
        let dir = test_dir.path("data");
        with_database(&dir, |db| {
            db.put(b"k", b"v").unwrap();
        });
        let mut get = command_of(Some(&old));
        let value = child::succeed(get.args(["get", "k", "--data-dir"]).arg(&dir));
        assert_eq!(value.trim_ascii(), b"v");
        with_database(&dir, |db| db.need_format_level(2).unwrap());
        let output = expect_startup_failure(&old, &dir, &[]);
        assert!(output.stderr.contains("unsupported format"), "{output:?}");
    }
}

#[test]
fn a_local_command_says_that_it_has_raised_the_format_version() {
    let test_dir = TestDir::new();
    let import = |kind| {
        let args = [
            "import",
            "--format",
            "lines",
            "--data-dir",
            "d",
            "--type",
            kind,
        ];
        test_dir.run_with(&args, b"k\t1").stderr
    };
    assert!(!import("string").contains("format version"));
    assert!(import("json").contains("the format version was raised from 1 to 8"));
    assert!(!import("json").contains("format version"));
}
