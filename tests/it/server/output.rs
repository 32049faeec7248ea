//! Server output when the destination is closed, full or not being read.

use std::io::{BufRead, BufReader};

use firn_testkit::http::Connection;
use firn_testkit::process::{Server, TestDir, spawn};

/// The number of dropped log lines, from the server's metrics.
fn dropped_log_lines(http: &mut Connection) -> u64 {
    let page = http.request("GET", "/metrics", b"").unwrap().body;
    let page = String::from_utf8(page).unwrap();
    let mut lines = page.lines();
    let count = lines.find_map(|line| line.strip_prefix("firn_log_lines_lost_total "));
    count.unwrap().parse().unwrap()
}

/// Overflows the pipe and the server's log buffer, and checks that requests still succeed.
fn overflow_log(server: &Server) {
    let mut http = Connection::open(&server.address).unwrap();
    let long = format!("/v1/keys/{}", "x".repeat(50_000));
    for _ in 0..30 {
        assert_eq!(http.request("GET", &long, b"").unwrap().status, 404);
    }
    assert_eq!(http.request("PUT", "/v1/keys/a", b"1").unwrap().status, 204);
    let flushed = http.request("POST", "/v1/admin/flush", b"");
    assert_eq!(flushed.unwrap().status, 204);
    assert_eq!(http.request("GET", "/readyz", b"").unwrap().status, 200);
    // The logger may not have counted the dropped lines yet.
    while dropped_log_lines(&mut http) == 0 {
        std::thread::yield_now();
    }
}

#[test]
fn an_unwritable_log_does_not_affect_requests() {
    let test_dir = TestDir::new();
    let args = ["--log-level", "debug"];
    // The log's reader has closed the pipe.
    let mut child = spawn(&test_dir.path("d"), &args);
    drop(child.stderr.take());
    let mut server = Server::of(child).unwrap();
    overflow_log(&server);
    server.signal("TERM");
    assert_eq!(server.wait(), 0);
}

/// macOS has no `/dev/full`.
#[cfg(target_os = "linux")]
#[test]
fn a_log_on_a_full_disk_does_not_affect_requests() {
    use std::fs::OpenOptions;
    use std::process::Stdio;

    use firn_testkit::process::command;

    let test_dir = TestDir::new();
    let args = ["--log-level", "debug"];
    let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
    let child = command()
        .args(["serve", "--http", "127.0.0.1:0", "--resp", "off"])
        .arg("--data-dir")
        .arg(test_dir.path("d"))
        .args(args)
        .stdout(Stdio::piped())
        .stderr(full)
        .spawn();
    let mut server = Server::of(child.unwrap()).unwrap();
    overflow_log(&server);
    server.signal("TERM");
    assert_eq!(server.wait(), 0);
}

#[test]
fn an_unread_log_blocks_no_requests() {
    let test_dir = TestDir::new();
    let args = ["--log-level", "debug"];
    let start = || {
        let mut child = spawn(&test_dir.path("d"), &args);
        let log = child.stderr.take().unwrap();
        (Server::of(child).unwrap(), log)
    };
    let (mut server, log) = start();
    overflow_log(&server);
    server.signal("TERM");
    assert_eq!(server.wait(), 0);
    drop(log);
    // A reader that resumes gets a warning about the dropped lines.
    let (server, log) = start();
    overflow_log(&server);
    let mut lines = BufReader::new(log).lines().map(Result::unwrap);
    let notice = lines.find(|line| line.contains("log lines are missing here"));
    assert!(notice.is_some_and(|line| line.contains("WARN")));
}

#[test]
fn a_closed_stdout_does_not_prevent_the_start() {
    let test_dir = TestDir::new();
    let mut child = spawn(&test_dir.path("d"), &[]);
    drop(child.stdout.take());
    let mut log = BufReader::new(child.stderr.take().unwrap()).lines();
    let notice = log.find(|line| {
        line.as_ref()
            .unwrap()
            .contains("\"ready\" cannot be written")
    });
    assert!(notice.is_some());
    let mut server = Server {
        child,
        ready_line: String::new(),
        address: String::new(),
    };
    server.signal("TERM");
    assert_eq!(server.wait(), 0);
}
