//! Users and the join token with real processes, following the commands in docs/reference/access-control.md.

use firn_testkit::process::{Node, Server, TestDir};
use firn_testkit::wait::until;

fn read(path: &std::path::Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

#[test]
fn the_command_creates_users_and_logs_in() {
    let test_dir = TestDir::new();
    let data = test_dir.path("data");
    let server = Server::start(&data, &["--access-control"]);
    std::fs::write(test_dir.path("ada.txt"), "s\u{e9}cret: 1\r\n").unwrap();
    let secret = data.join("admin-secret");
    let at = ["--server", &server.address];
    let admin = [
        "--user",
        "admin",
        "--password-file",
        secret.to_str().unwrap(),
    ];
    let run = |args: &[&str], login: &[&str]| test_dir.run(&[args, &at, login].concat());
    let refused = run(&["put", "a", "1"], &[]).fails(2);
    assert!(refused.stderr.contains("--user NAME"), "{refused:?}");
    let make = [
        "user",
        "set",
        "ada",
        "--new-password-file",
        "ada.txt",
        "--grant",
        "read",
        "--grant",
        "write",
    ];
    run(&make, &admin).ok();
    let ada = ["--user", "ada", "--password-file", "ada.txt"];
    run(&["put", "a", "1"], &ada).ok();
    assert_eq!(run(&["get", "a"], &ada).ok(), b"1");
    run(&["user", "list"], &ada).fails(2);
    run(
        &["role", "set", "reader", "--grant", "read:default/a"],
        &admin,
    )
    .ok();
    run(&["user", "set", "bob", "--role", "reader"], &admin).ok();
    let token = run(&["user", "token", "bob", "ci"], &admin).ok();
    std::fs::write(test_dir.path("token"), token).unwrap();
    let bob = ["--token-file", "token"];
    assert_eq!(run(&["get", "a"], &bob).ok(), b"1");
    run(&["get", "b"], &bob).fails(2);
    let list = run(&["user", "list"], &admin);
    assert!(
        list.text().contains("ada") && list.text().contains("reader"),
        "{list:?}"
    );
    run(&["user", "set", "ada", "--grant", "none"], &admin).ok();
    run(&["get", "a"], &ada).fails(2);
    run(&["health"], &[]).ok();
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn nodes_join_by_a_token_and_know_the_same_users() {
    let test_dir = TestDir::new();
    std::fs::write(test_dir.path("join"), "a secret that nobody guesses\n").unwrap();
    let token = test_dir.path("join").to_str().unwrap().to_owned();
    let mut one = Node::new(&test_dir, "n1");
    let mut two = Node::new(&test_dir, "n2");
    one.flags(&[
        "--access-control",
        "--init-cluster",
        "--join-token-file",
        &token,
    ]);
    one.start();
    one.wait_until_ready();
    two.flags(&["--access-control", "--join", &one.http]);
    two.start();
    two.wait_for_readyz_text("join_token_file");
    assert_eq!(two.stop(), 0);
    two.flags(&[
        "--access-control",
        "--join",
        &one.http,
        "--join-token-file",
        &token,
    ]);
    two.start();
    two.wait_until_ready();
    let secret = |node: &Node| node.dir.join("admin-secret").to_str().unwrap().to_owned();
    let first_secret = secret(&one);
    let admin = [
        "--server",
        &one.http,
        "--user",
        "admin",
        "--password-file",
        &first_secret,
    ];
    std::fs::write(test_dir.path("pw"), "x").unwrap();
    let make = [
        "user",
        "set",
        "ada",
        "--new-password-file",
        "pw",
        "--grant",
        "read",
        "--grant",
        "write",
    ];
    test_dir.run(&[&make[..], &admin].concat()).ok();
    let ada = ["--user", "ada", "--password-file", "pw"];
    test_dir
        .run(&[&["put", "a", "1", "--server", &one.http][..], &ada].concat())
        .ok();
    until("the other node does not know ada", || {
        let got = test_dir.run(&[&["get", "a", "--server", &two.http][..], &ada].concat());
        (got.stdout == b"1").then_some(())
    });
    test_dir.run(&["get", "a", "--server", &two.http]).fails(2);
    assert!(read(&test_dir.path("n1.log")).contains("admin-secret"));
}
