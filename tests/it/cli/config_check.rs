//! `firn config check` refuses what `firn serve` refuses.

use firn_testkit::address::free_address;
use firn_testkit::certificates::{authority, issue};
use firn_testkit::process::{Node, Server, TestDir};

/// The mistakes, as flags, and a part of the message of each. `PORT` stands for a free address.
const MISTAKES: [(&str, &str); 19] = [
    ("--tls-cert missing.crt --tls-key node.key", "missing.crt"),
    ("--tls-cert node.crt --tls-key other/node.key", "node.key"),
    (
        "--tls-cert node.crt --tls-key node.key --tls-client-ca junk",
        "junk",
    ),
    ("--users-file junk", "line 1"),
    ("--users-file missing.toml", "missing.toml"),
    ("--join-token-file junk", "too short"),
    (
        "--backup-to backups --backup-key-file missing.key",
        "missing.key",
    ),
    ("--backup-to ftp://host/path", "backup.to"),
    ("--data-dir junk", "junk"),
    ("--data-dir junk/data", "junk"),
    ("--data-dir unmounted", "leads nowhere"),
    (
        "--peer-addr PORT --init-cluster --cluster-rejoin",
        "set join",
    ),
    ("--data-dir node", "--peer-addr"),
    ("--data-dir node --peer-addr PORT --node-id 7", "is node 1"),
    ("--peer-addr PORT", "--init-cluster"),
    ("--peer-addr 0.0.0.0:0 --init-cluster", "other machines"),
    (
        "--peer-addr PORT --init-cluster --peer-cert node.crt --peer-key junk --peer-ca ca.crt",
        "junk",
    ),
    (
        "--data-dir standalone --peer-addr PORT --join PORT",
        "would discard",
    ),
    ("--http PORT --resp PORT", "resp"),
];

#[test]
#[ignore = "slow: cargo xtask test"]
fn the_check_finds_what_stops_the_server() {
    let test_dir = TestDir::new();
    let ca = authority(1);
    std::fs::create_dir(test_dir.path("other")).unwrap();
    issue(test_dir.dir.path(), &ca, &[&ca], "127.0.0.1");
    issue(&test_dir.path("other"), &ca, &[&ca], "127.0.0.1");
    std::fs::write(test_dir.path("junk"), "junk").unwrap();
    std::os::unix::fs::symlink("volume/data", test_dir.path("unmounted")).unwrap();
    test_dir
        .run(&["put", "a", "1", "--data-dir", "standalone"])
        .ok();
    let mut node = Node::new(&test_dir, "node");
    node.flags(&["--init-cluster"]);
    node.start();
    node.wait_until_ready();
    node.kill();

    for (at, (flags, part)) in MISTAKES.into_iter().enumerate() {
        let config = format!("http = '127.0.0.1:0'\nresp = 'off'\ndata_dir = 'data-{at}'");
        std::fs::write(test_dir.path("firn.toml"), config).unwrap();
        let flags = flags.replace("PORT", &free_address());
        let run = |command: &str| {
            let line = format!("{command} --config firn.toml {flags}");
            test_dir.run(&line.split(' ').collect::<Vec<_>>())
        };
        let checked = run("config check");
        assert_eq!(checked.code, 2, "{flags}: {checked:?}");
        assert!(checked.stderr.contains(part), "{flags}: {checked:?}");
        assert!(!test_dir.path(&format!("data-{at}")).exists(), "{flags}");
        let served = run("serve");
        assert!(served.code >= 2, "{flags}: {served:?}");
    }
}

#[test]
fn the_check_passes_beside_the_running_server() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("data"), &[]);
    let command = [
        "config",
        "check",
        "--data-dir",
        "data",
        "--http",
        &server.address,
    ];
    let checked = test_dir.run(&command);
    assert!(checked.stderr.contains("in use"), "{checked:?}");
    checked.ok();
}
