//! What a server answers before it has opened its store.

use std::process::{Command, Stdio};

use firn_testkit::address::free_address;
use firn_testkit::http::Connection;
use firn_testkit::process::child::ChildExt;
use firn_testkit::process::{Node, TestDir, child, command};
use firn_testkit::wait::until;

fn text(body: Vec<u8>) -> String {
    String::from_utf8(body).unwrap()
}

fn has_line(page: &str, wanted: &str) -> bool {
    page.lines().any(|line| line == wanted)
}

/// Alerts: FirnNodeStarting
#[test]
fn a_server_in_a_long_recovery_is_live_but_not_ready() {
    let test_dir = TestDir::new();
    test_dir.run(&["put", "a", "1", "--data-dir", "data"]).ok();
    // Opening a pipe blocks, like a disk that does not answer.
    let current = test_dir.path("data/CURRENT");
    std::fs::remove_file(&current).unwrap();
    child::succeed(Command::new("mkfifo").arg(&current));
    let http = free_address();
    let mut serve = command();
    serve.args(["serve", "--http", &http, "--resp", "off", "--data-dir"]);
    serve.arg(test_dir.path("data")).stderr(Stdio::null());
    let mut server = serve.spawn().unwrap();
    let request = |method, target| {
        until("the server does not answer", || {
            let mut connection = Connection::open(&http).ok()?;
            connection.request(method, target, b"").ok()
        })
    };
    let live = request("GET", "/livez");
    let ready = request("GET", "/readyz");
    let metrics = request("GET", "/metrics");
    let write = request("PUT", "/v1/keys/a");
    let health = test_dir.run(&["health", "--server", &http]);
    server.kill().unwrap();
    server.wait_or_kill();

    assert_eq!(live.status, 200);
    assert_eq!(ready.status, 503);
    assert_eq!(write.status, 503);
    assert!(text(write.body).contains("recovering"));
    let metrics = text(metrics.body);
    assert!(has_line(&metrics, "firn_starting 1"), "{metrics}");
    assert!(metrics.contains("process_start_time_seconds"), "{metrics}");
    assert!(health.stderr.contains("recovering"), "{health:?}");
    assert_ne!(health.code, 0);
}

#[test]
fn a_node_that_waits_to_join_has_metrics() {
    let test_dir = TestDir::new();
    let mut first = Node::new(&test_dir, "first");
    let mut second = Node::new(&test_dir, "second");
    second.flags(&["--join", &first.http]);
    second.start();
    second.wait_for_readyz_text("belongs to no cluster yet");
    assert_eq!(second.request("GET", "/livez", b"").status, 200);
    let metrics = || text(second.request("GET", "/metrics", b"").body);
    assert!(has_line(&metrics(), "firn_starting 1"));

    first.flags(&["--init-cluster"]);
    first.start();
    second.wait_until_ready();
    assert!(has_line(&metrics(), "firn_starting 0"));
}
