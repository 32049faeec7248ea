//! Rotation of peer certificates and users on running nodes.

use firn_testkit::certificates::{Authority, authority, issue};
use firn_testkit::process::{Node, TestDir, wait_until_all_ready};
use firn_testkit::wait::until;

/// Starts a node whose certificates are in the directory `name`.
fn start(test_dir: &TestDir, name: &str, extra_args: &[&str]) -> Node {
    let mut node = Node::new(test_dir, &format!("{name}-data"));
    for (flag, file) in [("ca", "ca.crt"), ("cert", "node.crt"), ("key", "node.key")] {
        let path = test_dir.path(name).join(file);
        node.flags.push(format!("--peer-{flag}={}", path.display()));
    }
    node.start_listening(extra_args);
    node
}

/// Sends SIGHUP to reload the certificates, and returns the log line with the result.
fn reload_certificates(node: &Node) -> String {
    let earlier = node.log_text().len();
    node.signal("HUP");
    until("the node logs no reload", || {
        let log = node.log_text();
        let mut lines = log[earlier..].split_inclusive('\n');
        let is_result = |line: &&str| {
            line.contains("reload") && line.contains("certificates") && line.ends_with('\n')
        };
        lines.find(is_result).map(str::to_owned)
    })
}

/// Alerts: FirnCertificateExpiring, FirnCertificateNearlyExpired
#[test]
#[ignore = "slow: cargo xtask test"]
fn certificates_change_without_a_restart() {
    let test_dir = TestDir::new();
    let dirs = ["a", "b", "c"].map(|name| test_dir.path(name));
    let (old, new) = (authority(1), authority(2));
    let issue = |at: usize, by: &Authority, trusted: &[&Authority]| {
        std::fs::create_dir_all(&dirs[at]).unwrap();
        issue(&dirs[at], by, trusted, "127.0.0.1");
    };
    issue(0, &old, &[&old]);
    issue(1, &old, &[&old]);
    let first = start(&test_dir, "a", &["--init-cluster"]);
    let join = ["--join", &first.http];
    let mut second = start(&test_dir, "b", &join);
    wait_until_all_ready([&first], 2);
    let metrics = first.request("GET", "/metrics", b"").body;
    let metrics = String::from_utf8(metrics).unwrap();
    for certificate in ["peer", "peer_ca"] {
        // The test's certificates expire on 1 January 4096.
        let line = format!(
            "firn_certificate_expiry_timestamp_seconds{{certificate=\"{certificate}\"}} 67090118400\n"
        );
        assert!(metrics.contains(&line), "{metrics}");
    }

    // After a failed reload the node keeps its old certificate, which a restarting peer needs to connect.
    std::fs::write(dirs[0].join("node.key"), "nonsense").unwrap();
    let line = reload_certificates(&first);
    assert!(
        line.contains("ERROR") && line.contains("node.key"),
        "{line}"
    );
    second.kill();
    second.start_listening(&join);
    wait_until_all_ready([&second], 2);

    // Rotate to a new CA. The third node trusts only the new CA, and the existing nodes trust both.
    for (at, node) in [(0, &first), (1, &second)] {
        issue(at, &new, &[&old, &new]);
        let line = reload_certificates(node);
        assert!(line.contains("reloaded certificates"), "{line}");
    }
    issue(2, &new, &[&new]);
    let third = start(&test_dir, "c", &join);
    wait_until_all_ready([&third], 3);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn an_emptied_users_file_locks_nobody_out() {
    let test_dir = TestDir::new();
    let hash = test_dir
        .run_with(&["user", "hash"], b"a-long-password")
        .ok();
    let hash = String::from_utf8(hash).unwrap();
    let users = test_dir.path("users.toml");
    let text = format!(
        "[user.app]\npasswords = ['{}']\ngrants = ['write']",
        hash.trim()
    );
    std::fs::write(&users, text).unwrap();
    let mut node = Node::new(&test_dir, "node");
    node.flags(&["--init-cluster", "--users-file", users.to_str().unwrap()]);
    node.start();
    node.wait_until_ready();

    // A shell's redirection empties the file long before it is written.
    std::fs::write(&users, "").unwrap();
    until("the file is not refused", || {
        node.log_text().contains("has no user").then_some(())
    });
    let put = [
        "put",
        "a",
        "1",
        "--server",
        &node.http,
        "--user",
        "app",
        "--password-file",
        "-",
    ];
    test_dir.run_with(&put, b"a-long-password").ok();
}
