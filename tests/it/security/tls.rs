//! The `firn` client against a server with TLS.

use std::path::Path;

use firn_testkit::address::free_address;
use firn_testkit::certificates::{authority, issue};
use firn_testkit::process::{Server, TestDir, child, command};
use firn_testkit::wait::until;

/// A server whose certificate is in `dir`.
fn start(dir: &Path, extra: &[&str]) -> Server {
    let file = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    let (cert, key) = (file("node.crt"), file("node.key"));
    let flags = ["--tls-cert", &cert, "--tls-key", &key];
    Server::start(&dir.join("data"), &[&flags[..], extra].concat())
}

#[test]
fn the_command_verifies_the_server_certificate() {
    let test_dir = TestDir::new();
    let (ours, other) = (authority(1), authority(2));
    issue(test_dir.dir.path(), &ours, &[&ours], "127.0.0.1");
    std::fs::write(test_dir.path("other.crt"), other.pem()).unwrap();
    let server = start(test_dir.dir.path(), &[]);
    let at = format!("https://{}", server.address);
    let trusted = ["--server", &at, "--ca", "ca.crt"];
    let run = |args: &[&str]| test_dir.run(&[args, &trusted].concat());
    run(&["put", "a", "1"]).ok();
    assert_eq!(run(&["get", "a"]).ok(), b"1");
    run(&["health"]).ok();

    let wrong = test_dir.run(&["get", "a", "--server", &at, "--ca", "other.crt"]);
    assert!(wrong.stderr.contains("--ca FILE"), "{wrong:?}");
    wrong.fails(2);
    let plain = test_dir.run(&["get", "a", "--server", &server.address]);
    assert!(plain.stderr.contains("https://"), "{plain:?}");

    let keyless = test_dir.run(&[
        "get", "a", "--server", &at, "--ca", "ca.crt", "--cert", "node.crt",
    ]);
    assert!(keyless.stderr.contains("--cert-key"), "{keyless:?}");
    keyless.fails(2);

    // Pass the CA in `FIRN_CA`, which the server's configuration ignores.
    let ca = test_dir.path("ca.crt");
    let mut get = command();
    get.args(["get", "a", "--server", &at]).env("FIRN_CA", &ca);
    assert_eq!(child::succeed(&mut get), b"1");
    child::succeed(command().args(["config", "check"]).env("FIRN_CA", &ca));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn nodes_join_each_other_under_tls() {
    let test_dir = TestDir::new();
    let ca = authority(1);
    let dirs = ["a", "b"].map(|name| test_dir.path(name));
    for dir in &dirs {
        std::fs::create_dir_all(dir).unwrap();
        issue(dir, &ca, &[&ca], "127.0.0.1");
    }
    let authorities = dirs.clone().map(|dir| dir.join("ca.crt"));
    let [first_ca, second_ca] = authorities.each_ref().map(|path| path.to_str().unwrap());
    let (first_peer, second_peer) = (free_address(), free_address());
    let first = ["--peer-addr", &first_peer, "--tls-ca", first_ca];
    let first = start(&dirs[0], &[&first[..], &["--init-cluster"]].concat());
    let second = ["--peer-addr", &second_peer, "--tls-ca", second_ca];
    let second = start(
        &dirs[1],
        &[&second[..], &["--join", &first.address]].concat(),
    );

    let at = |server: &Server| format!("https://{}", server.address);
    let (first_at, second_at) = (at(&first), at(&second));
    test_dir
        .run(&["put", "a", "1", "--server", &first_at, "--ca", first_ca])
        .ok();
    let got = test_dir.run(&["get", "a", "--server", &second_at, "--ca", first_ca]);
    assert_eq!(got.ok(), b"1");
    // The second node refers the command to the leader.
    let promote = ["cluster", "promote", &second_peer, "--server", &second_at];
    test_dir
        .run(&[&promote[..], &["--ca", first_ca]].concat())
        .ok();
}

#[test]
fn the_health_check_of_a_container_passes_with_a_certificate_for_another_name() {
    let test_dir = TestDir::new();
    let ca = authority(1);
    let files = issue(test_dir.dir.path(), &ca, &[&ca], "db.example.net");
    let server = start(test_dir.dir.path(), &[]);
    let mut health = command();
    health.arg("health").env("FIRN_HTTP", &server.address);
    health
        .env("FIRN_TLS_CERT", files.cert)
        .env("FIRN_TLS_KEY", files.key);
    child::succeed(&mut health);

    // A server that is named is verified.
    let at = format!("https://{}", server.address);
    test_dir
        .run(&["health", "--server", &at, "--ca", "ca.crt"])
        .fails(2);
    server.kill();
    assert_eq!(child::output(&mut health).status.code(), Some(3));
}

#[test]
fn a_secret_that_is_renewed_by_a_symbolic_link_is_loaded_without_a_signal() {
    let test_dir = TestDir::new();
    let renew = |version: u8, user: &str| {
        let dir = test_dir.path(&format!("v{version}"));
        std::fs::create_dir(&dir).unwrap();
        let ca = authority(version);
        issue(&dir, &ca, &[&ca], "127.0.0.1");
        let hash = test_dir
            .run_with(&["user", "hash"], b"a-long-password")
            .ok();
        let hash = String::from_utf8(hash).unwrap();
        let users = format!(
            "[user.{user}]\npasswords = ['{}']\ngrants = ['write']",
            hash.trim()
        );
        std::fs::write(dir.join("users.toml"), users).unwrap();
        std::os::unix::fs::symlink(&dir, test_dir.path("next")).unwrap();
        std::fs::rename(test_dir.path("next"), test_dir.path("current")).unwrap();
    };
    renew(1, "old");
    std::fs::write(test_dir.path("password"), "a-long-password").unwrap();
    let current = test_dir.path("current");
    let file = |name: &str| current.join(name).to_str().unwrap().to_owned();
    let flags = [
        "--tls-cert",
        &file("node.crt"),
        "--tls-key",
        &file("node.key"),
        "--users-file",
        &file("users.toml"),
    ];
    let server = Server::start(&test_dir.path("data"), &flags);
    let at = format!("https://{}", server.address);
    let put = |user: &str, ca: &str| {
        let line =
            format!("put a 1 --server {at} --ca {ca} --user {user} --password-file password");
        test_dir.run(&line.split(' ').collect::<Vec<_>>())
    };
    put("old", "v1/ca.crt").ok();

    renew(2, "new");
    until("the renewed files are not in use", || {
        (put("new", "v2/ca.crt").code == 0).then_some(())
    });
    assert_ne!(put("old", "v2/ca.crt").code, 0);
}
