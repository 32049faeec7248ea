//! A command that takes access away does so, or says that it has not.

use firn_testkit::process::{Node, ProcessOutput, Server, TestDir};

/// A server with a key, and with the user `app`, who has a token but no permission.
struct Setup {
    test_dir: TestDir,
    server: Server,
}

impl Setup {
    fn new() -> Self {
        let test_dir = TestDir::new();
        let server = Server::start(&test_dir.path("data"), &["--access-control"]);
        let setup = Self { test_dir, server };
        setup.as_admin("put key value").ok();
        let token = setup
            .as_admin("user token app label")
            .says(0, "new user app")
            .ok();
        std::fs::write(setup.test_dir.path("token"), token).unwrap();
        setup
    }

    /// Runs a command line whose words are separated by spaces.
    fn run(&self, line: &str) -> ProcessOutput {
        let mut args = Vec::from_iter(line.split(' '));
        args.extend(["--server", &self.server.address]);
        self.test_dir.run(&args)
    }

    fn as_admin(&self, line: &str) -> ProcessOutput {
        self.run(&format!("{line} --token-file data/admin-secret"))
    }

    fn as_app(&self, line: &str) -> ProcessOutput {
        self.run(&format!("{line} --token-file token"))
    }
}

#[test]
fn a_revocation_that_hits_nobody_fails() {
    let setup = Setup::new();
    setup
        .as_admin("user delete App")
        .says(1, "there is no user \"App\"");
    setup
        .as_admin("user set App --enabled false")
        .says(1, "there is no user");
    setup
        .as_admin("role delete nobody")
        .says(1, "there is no role");
    assert!(!setup.as_admin("user list").text().contains("App"));
    for flags in [
        "--grant none",
        "--role none",
        "--enabled false --grant none",
    ] {
        setup
            .as_admin(&format!("user set App {flags}"))
            .says(1, "there is no user");
    }
    setup
        .as_admin("user set App")
        .says(0, "created the new user App");
    setup
        .as_admin("user set app --grant none")
        .says(0, "saved user app");
}

#[test]
fn none_removes_the_last_role() {
    let setup = Setup::new();
    setup.as_admin("role set reader --grant read").ok();
    for flag in ["--grant", "--role"] {
        setup.as_admin("user set app --role reader").ok();
        setup.as_app("get key").ok();
        setup.as_admin(&format!("user set app {flag} none")).ok();
        setup.as_app("get key").says(2, "no permissions");
    }
}

#[test]
fn a_grant_takes_a_key_as_it_is_printed() {
    let setup = Setup::new();
    let get = r#"get ("acme",9) --key-encoding tuple"#;
    setup
        .as_admin(r#"put ("acme",9) value --key-encoding tuple"#)
        .ok();
    for (prefix, encoding) in [(r#"("acme",)"#, "tuple"), (r"\x02acme\x00", "escaped")] {
        setup.as_admin("user set app --grant none").ok();
        let grant = format!("user set app --grant read:default/{prefix}");
        setup.as_admin(&grant).says(2, "read:default/%02acme%00");
        setup.as_app(get).fails(2);
        setup
            .as_admin(&format!("{grant} --key-encoding {encoding}"))
            .ok();
        assert_eq!(setup.as_app(get).ok(), b"value");
    }
}

#[test]
fn a_repeated_deletion_names_the_shard_that_lacks_it() {
    let test_dir = TestDir::new();
    let mut nodes = ["first", "second"].map(|name| Node::new(&test_dir, name));
    for node in &mut nodes {
        node.flags(&["--init-cluster", "--cluster-request-timeout", "3s"]);
        node.start();
    }
    nodes.iter().for_each(Node::wait_until_ready);
    let server = nodes[0].http.clone();
    let run = |line: &str| {
        let line = format!("{line} --server {server}");
        test_dir.run(&Vec::from_iter(line.split(' ')))
    };
    run("shards enable --yes").ok();
    run(&format!("shards add http://{}", nodes[1].http)).ok();
    std::fs::write(test_dir.path("password"), "secret").unwrap();
    run("user set root --grant admin --new-password-file password").ok();
    let as_root = |line: &str| run(&format!("{line} --user root --password-file password"));
    as_root("user set app --grant read").ok();

    nodes[1].kill();
    for _ in 0..2 {
        let output = as_root("user delete app");
        assert!(output.code != 0 && output.code != 1, "{output:?}");
        assert!(output.stderr.contains("shard 1"), "{output:?}");
    }
}
