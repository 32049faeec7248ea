//! Continuous backups of three real nodes: outages, restarts, elections and the loss of all nodes.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use firn_testkit::address::free_address;
use firn_testkit::http::Connection;
use firn_testkit::process::{Node, TestDir, wait_until_all_ready};
use firn_testkit::wait::until;

use crate::backup::commands::{metric, wait_until_uploaded};

fn start_cluster(test_dir: &TestDir, name: &str, flags: &[&str]) -> Vec<Node> {
    let mut nodes: Vec<_> = (1..4)
        .map(|at| Node::new(test_dir, &format!("{name}{at}")))
        .collect();
    let first = nodes[0].http.clone();
    for (at, node) in nodes.iter_mut().enumerate() {
        let role = if at == 0 {
            &["--init-cluster"][..]
        } else {
            &["--join", &first]
        };
        node.flags(&[role, flags].concat());
        node.start();
    }
    wait_until_all_ready(&nodes, 3);
    until("there is no base backup", || {
        nodes
            .iter()
            .find(|node| metric(&node.http, "firn_backup_age_seconds") >= Some(0.0))
    });
    nodes
}

fn uploader(nodes: &[Node]) -> usize {
    until("no node uploads", || {
        nodes
            .iter()
            .position(|node| metric(&node.http, "firn_backup_sends") == Some(1.0))
    })
}

/// Restores the latest state and returns its keys.
fn restored_keys(test_dir: &TestDir, destination: &str) -> BTreeSet<String> {
    test_dir.run(&["restore", destination, "restored"]).ok();
    let keys = test_dir.run(&["scan", "--keys", "--data-dir", "restored"]);
    std::fs::remove_dir_all(test_dir.path("restored")).unwrap();
    keys.text().lines().map(str::to_owned).collect()
}

fn chains(test_dir: &TestDir) -> usize {
    std::fs::read_dir(test_dir.path("backups/chains"))
        .unwrap()
        .count()
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn an_outage_with_restarts_of_all_nodes_leaves_no_gap() {
    let test_dir = TestDir::new();
    let (backups, away) = (test_dir.path("backups"), test_dir.path("away"));
    let flags = [
        "--backup-to",
        backups.to_str().unwrap(),
        "--backup-lag",
        "1s",
        "--backup-log-bytes",
        "16MiB",
    ];
    let mut nodes = start_cluster(&test_dir, "n", &flags);
    std::fs::rename(&backups, &away).unwrap();
    let mut written = BTreeSet::new();
    for is_killed in [true, false] {
        // More than a node keeps in memory, and flushed, so that no restart replays it.
        for at in 0..40 {
            let key = format!("{is_killed}-{at}");
            nodes[at % 3].put(&key, &[at as u8; 100_000]);
            written.insert(key);
        }
        for node in &nodes {
            assert!(node.request("POST", "/v1/admin/flush", b"").status < 300);
        }
        for node in &mut nodes {
            if is_killed {
                node.kill()
            } else {
                assert_eq!(node.stop(), 0)
            }
        }
        nodes.iter_mut().for_each(Node::start);
        wait_until_all_ready(&nodes, 3);
    }
    let follower = &nodes[(uploader(&nodes) + 1) % 3];
    until("a follower does not report the late backups", || {
        follower.json("/v1/status")["cluster"]["summary"]
            .as_str()?
            .contains("backups are late")
            .then_some(())
    });
    std::fs::rename(&away, &backups).unwrap();
    let leader = uploader(&nodes);
    wait_until_uploaded(&nodes[leader].http);
    assert_eq!(
        (restored_keys(&test_dir, "backups"), chains(&test_dir)),
        (written, 1)
    );
    // The next upload lets every node drop its spool, except for the newest files.
    nodes[0].put("last", b"1");
    for node in &nodes {
        until("a spool stays large", || {
            let files = std::fs::read_dir(node.dir.join("backup-spool/work"))
                .unwrap()
                .flatten();
            let bytes: u64 = files
                .filter_map(|file| Some(file.metadata().ok()?.len()))
                .sum();
            (bytes < 5 << 20).then_some(())
        });
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn other_nodes_upload_what_the_leader_lacks_or_cannot_send() {
    let test_dir = TestDir::new();
    let (backups, away) = (test_dir.path("backups"), test_dir.path("away"));
    let mut nodes = start_cluster(
        &test_dir,
        "n",
        &[
            "--backup-to",
            backups.to_str().unwrap(),
            "--backup-lag",
            "1h",
        ],
    );
    std::fs::rename(&backups, &away).unwrap();
    nodes[0].put("first", b"1");
    // The node that will lead loses its spool.
    let next = (uploader(&nodes) + 1) % 3;
    nodes[next].get("first");
    assert!(nodes[next].request("POST", "/v1/admin/flush", b"").status < 300);
    nodes[next].stop();
    std::fs::remove_dir_all(nodes[next].dir.join("backup-spool")).unwrap();
    nodes[next].start();
    wait_until_all_ready(&nodes, 3);
    let id = nodes[next].json("/v1/cluster")["node"].to_string();
    until("the leadership does not move", || {
        test_dir.run(&["cluster", "transfer", &id, "--server", &nodes[next].http]);
        (uploader(&nodes) == next).then_some(())
    });
    std::fs::rename(&away, &backups).unwrap();
    until("the write is not uploaded", || {
        restored_keys(&test_dir, "backups")
            .contains("first")
            .then_some(())
    });

    // No upload is due for a long time, and the survivor cannot become the leader.
    until("the leader does not resume", || {
        (metric(&nodes[next].http, "firn_backup_age_seconds") >= Some(0.0)).then_some(())
    });
    nodes[next].put("second", b"2");
    nodes[(next + 1) % 3].get("second");
    nodes[next].kill();
    nodes[(next + 2) % 3].kill();
    until("the survivor does not upload", || {
        restored_keys(&test_dir, "backups")
            .contains("second")
            .then_some(())
    });
    assert_eq!(chains(&test_dir), 1);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_base_completes_while_the_spool_is_trimmed() {
    let test_dir = TestDir::new();
    let to = test_dir.path("backups");
    let mut node = Node::new(&test_dir, "node");
    // Only the thread that makes the bases uploads the log.
    let flags = [
        "--backup-lag",
        "1h",
        "--backup-every",
        "1s",
        "--backup-log-bytes",
        "1MiB",
    ];
    node.flags(
        &[
            &["--init-cluster", "--backup-to", to.to_str().unwrap()][..],
            &flags,
        ]
        .concat(),
    );
    node.start();
    node.wait_until_ready();
    until("there are no bases", || {
        node.put("key", &[7; 30_000]);
        (node.log_text().matches("backup complete").count() >= 4).then_some(())
    });
    assert_eq!(
        metric(&node.http, "firn_backup_failures_total"),
        Some(0.0),
        "{}",
        node.log_text()
    );
}

/// Keys, each with the time when its write was acknowledged.
type Acknowledged = Vec<(String, Instant)>;

/// Writes numbered keys through any node that answers. Returns the flag that stops it, and the acknowledged keys.
fn write_continuously(nodes: &[Node]) -> (Arc<AtomicBool>, Arc<Mutex<Acknowledged>>) {
    let (stop, acknowledged) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(Mutex::new(Vec::new())),
    );
    for (writer, address) in nodes.iter().map(|node| node.http.clone()).enumerate() {
        let (stop, acknowledged) = (Arc::clone(&stop), Arc::clone(&acknowledged));
        std::thread::spawn(move || {
            for number in (0_u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                let key = format!("{writer}-{number}");
                let put = |mut connection: Connection| {
                    connection.request("PUT", &format!("/v1/keys/{key}"), &[7; 500])
                };
                if Connection::open(&address)
                    .and_then(put)
                    .is_ok_and(|reply| reply.status < 300)
                {
                    acknowledged.lock().unwrap().push((key, Instant::now()));
                }
                std::thread::sleep(Duration::from_millis(30));
            }
        });
    }
    (stop, acknowledged)
}

/// Ends a process when it is dropped.
struct Running(std::process::Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts SeaweedFS on loopback with the bucket `firn`.
fn start_seaweedfs(test_dir: &TestDir, endpoint: &str) -> Running {
    let mut command = Command::new(
        std::env::var_os("WEED_BINARY").expect("set WEED_BINARY to SeaweedFS's `weed`"),
    );
    command.args([
        "server",
        "-s3",
        "-ip=127.0.0.1",
        "-ip.bind=127.0.0.1",
        "-master.telemetry=false",
    ]);
    command.args(["-master.volumeSizeLimitMB=256", "-s3.port.iceberg=0"]);
    command.arg(format!("-dir={}", test_dir.dir.path().display()));
    let port = |address: &str| address.rsplit(':').next().unwrap().to_owned();
    command.arg(format!("-s3.port={}", port(endpoint)));
    for name in ["master.port", "volume.port", "filer.port"] {
        command.arg(format!("-{name}={}", port(&free_address())));
    }
    for name in ["master", "volume", "filer", "s3"] {
        command.arg(format!("-{name}.port.grpc={}", port(&free_address())));
    }
    // The server takes its credentials from the same variables as the nodes.
    let running = Running(
        command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    let credentials =
        ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| std::env::var(name).expect(name));
    until("SeaweedFS does not start", || {
        let mut curl = Command::new("curl");
        curl.args([
            "-sf",
            "-X",
            "PUT",
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "-u",
            &credentials.join(":"),
        ]);
        curl.args([
            "-H",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
            &format!("http://{endpoint}/firn"),
        ]);
        firn_testkit::process::child::output(&mut curl)
            .status
            .success()
            .then_some(())
    });
    running
}

/// The recovery point objective on a real S3 server.
#[test]
#[ignore = "needs SeaweedFS: cargo xtask backup-lag"]
fn a_restore_lacks_at_most_the_lag_whenever_all_nodes_are_lost() {
    const LAG: Duration = Duration::from_secs(10);
    let endpoint = std::env::var("AWS_ENDPOINT_URL").expect("set AWS_ENDPOINT_URL");
    let endpoint = endpoint
        .strip_prefix("http://")
        .filter(|rest| rest.starts_with("127.0.0.1:"))
        .expect("not on loopback");
    let test_dir = TestDir::new();
    let _server = start_seaweedfs(&test_dir, endpoint);
    let destination = "s3://firn/shop";
    let mut nodes = start_cluster(
        &test_dir,
        "n",
        &[
            "--backup-to",
            destination,
            "--backup-every",
            "1m",
            "--backup-keep",
            "3m",
        ],
    );
    let (stop, acknowledged) = write_continuously(&nodes);
    let (mut rng, mut worst, mut checks) = (firn_io::rng::Rng::new(1), Duration::ZERO, 0);
    let changes = std::env::var("LEADER_CHANGES").map_or(100, |text| text.parse().unwrap());
    for change in 1..=changes {
        let leader = uploader(&nodes);
        match change % 3 {
            0 => drop(test_dir.run(&["cluster", "transfer", "--server", &nodes[leader].http])),
            1 => nodes[leader].kill(),
            _ => assert_eq!(nodes[leader].stop(), 0),
        }
        std::thread::sleep(Duration::from_millis(rng.below(if change % 10 == 0 {
            25_000
        } else {
            7_000
        })));
        let mut restart = Vec::from_iter((change % 3 != 0).then_some(leader));
        if change % 4 == 0 {
            // The restore sees only the destination, so killing all nodes is as good as destroying them.
            let lost_at = Instant::now();
            nodes.iter_mut().for_each(Node::kill);
            let (keys, acknowledged) = (
                restored_keys(&test_dir, destination),
                acknowledged.lock().unwrap(),
            );
            let lost = acknowledged.iter().find(|(key, _)| !keys.contains(key));
            let age = lost.map_or(Duration::ZERO, |(_, at)| {
                lost_at.saturating_duration_since(*at)
            });
            println!(
                "change {change}: {} of {} writes, lacks {age:.1?}",
                keys.len(),
                acknowledged.len()
            );
            (worst, checks, restart) = (worst.max(age), checks + 1, vec![0, 1, 2]);
        }
        restart.into_iter().for_each(|at| nodes[at].start());
        wait_until_all_ready(&nodes, 3);
    }
    stop.store(true, Ordering::Relaxed);
    println!("{checks} restores lacked at most {worst:.1?}");
    print!("{}", test_dir.run(&["backup", "list", destination]).text());
    test_dir.run(&["backup", "verify", destination]).ok();
    assert!(checks > 0, "too few changes for a restore");
    assert!(worst <= LAG);
}
