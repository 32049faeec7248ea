//! Starting `firn` the way that one starts `redis-server`.

use firn_testkit::process::{Node, TestDir, command};
use firn_testkit::wait::until;

#[test]
fn options_of_redis_server_get_their_equivalents() {
    let dir = TestDir::new();
    std::fs::write(dir.path("redis.conf"), "requirepass hunter2\nport 7000\n").unwrap();
    std::fs::write(dir.path("firn.toml"), "maxmemory = \"1gb\"\n").unwrap();
    std::fs::write(dir.path("password.toml"), "password = \"hunter2\"\n").unwrap();
    for (line, hints) in [
        (
            "serve --port 7000 --requirepass hunter2 --appendonly yes",
            &[
                "--resp HOST:PORT",
                "FIRN_REQUIREPASS",
                "--appendonly: none is needed",
            ][..],
        ),
        ("--requirepass=hunter2", &["--password-file"]),
        ("redis-server --appendonly yes", &["none is needed"]),
        ("serve --config password.toml", &["--password-file"]),
        ("serve --save 60 1", &["--save: none is needed"]),
        (
            "serve redis.conf",
            &["firn config check --config redis.conf"],
        ),
        (
            "config check --config redis.conf",
            &["requirepass: put", "port: use"],
        ),
        ("serve --config firn.toml", &["--limits-store-bytes"]),
        ("get a --port 1", &["unexpected argument"]),
    ] {
        let args: Vec<_> = line.split(' ').collect();
        let stderr = dir.run(&args).fails(2).stderr;
        assert!(
            hints.iter().all(|hint| stderr.contains(hint)),
            "{line}: {stderr}"
        );
        assert!(!stderr.contains("hunter2"), "{line}: {stderr}");
    }
}

#[test]
fn a_password_that_would_protect_nothing_is_refused() {
    let dir = TestDir::new();
    std::fs::write(dir.path("empty"), "\n").unwrap();
    for (file, reason) in [("empty", "the password is empty"), ("absent", "absent")] {
        let checked = dir.run(&["config", "check", "--password-file", file]);
        assert!(checked.fails(2).stderr.contains(reason), "{file}");
    }
    let print = |password: &str| {
        let mut print = command();
        print.args(["config", "print", "--effective"]);
        print.env("FIRN_REQUIREPASS", password).output().unwrap()
    };
    assert_eq!(print("").status.code(), Some(2));
    let printed = print("hunter2");
    assert!(printed.status.success());
    assert!(!String::from_utf8_lossy(&printed.stdout).contains("hunter2"));
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn one_password_secures_a_cluster() {
    let dir = TestDir::new();
    for name in ["right", "wrong"] {
        std::fs::write(dir.path(name), name).unwrap();
    }
    let right = dir.path("right").display().to_string();
    let wrong = dir.path("wrong").display().to_string();
    let [mut first, mut second, mut stranger] =
        ["n1", "n2", "n3"].map(|name| Node::new(&dir, name));
    first.flags(&["--init-cluster", "--password-file", &right]);
    second.flags(&["--join", &first.http, "--password-file", &right]);
    stranger.flags(&["--join", &first.http, "--password-file", &wrong]);
    first.start();
    second.start();
    second.wait_until_ready();
    let put = ["put", "a", "1", "--server", &second.http];
    until("the second node accepts the password", || {
        let with_password = [&put[..], &["--password-file", "right"]].concat();
        (dir.run(&with_password).code == 0).then_some(())
    });
    for node in [&first, &second] {
        assert_eq!(node.request("GET", "/v1/keys/a", b"").status, 401);
    }
    stranger.start();
    until("the node with another password is refused", || {
        stranger
            .log_text()
            .contains("the same password_file")
            .then_some(())
    });
}
