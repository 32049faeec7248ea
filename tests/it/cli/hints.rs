//! What the server and the command tell a new user who takes a wrong turn.

use firn_testkit::http::Connection;
use firn_testkit::process::{Node, Server, TestDir, wait_until_all_ready};
use firn_testkit::redis_cli;

fn redis(server: &Server, words: &[&str]) -> String {
    let mut listeners = server.ready_line.split_whitespace();
    let address = listeners.find_map(|word| word.strip_prefix("resp="));
    redis_cli::run(address.unwrap(), words)
}

#[test]
fn the_root_path_points_to_the_console() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("data"), &[]);
    let mut connection = Connection::open(&server.address).unwrap();
    let reply = connection.request("GET", "/", b"").unwrap();
    reply.problem(404, "route_not_found");
    assert!(
        reply.text().contains("console is at /ui"),
        "{}",
        reply.text()
    );
    assert_eq!(connection.request("GET", "/ui", b"").unwrap().status, 200);
}

#[test]
fn a_get_of_a_hash_names_the_command_that_reads_it() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("data"), &[]);
    assert_eq!(redis(&server, &["HSET", "h", "a", "1"]), "(integer) 1");
    let remote = test_dir.run(&["get", "h", "--server", &server.address]);
    server.kill();
    let local = test_dir.run(&["get", "h", "--data-dir", "data"]);
    for output in [remote, local] {
        let stderr = output.fails(1).stderr;
        assert!(stderr.contains("holds a hash"), "{stderr}");
        assert!(stderr.contains("HGETALL KEY (hash)"), "{stderr}");
    }
}

#[test]
fn debug_suggests_no_setting() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("data"), &[]);
    assert_eq!(
        redis(&server, &["DEBUG", "SLEEP", "0"]),
        "(error) ERR DEBUG command not allowed. FirnDB has no DEBUG subcommands: use INFO or `firn inspect`."
    );
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_normal_join_logs_no_warning() {
    // A busy machine must cause neither an election nor a report of a slow request.
    const PATIENT: [&str; 4] = [
        "--cluster-election-timeout",
        "5s",
        "--log-slow-request",
        "5m",
    ];
    let test_dir = TestDir::new();
    let mut nodes: Vec<Node> = Vec::new();
    for name in ["n1", "n2", "n3"] {
        let mut flags = PATIENT.to_vec();
        match nodes.first() {
            Some(first) => flags.extend(["--join", &first.http]),
            None => flags.push("--init-cluster"),
        }
        let mut node = Node::new(&test_dir, name);
        node.flags(&flags);
        node.start();
        nodes.push(node);
        wait_until_all_ready(&nodes, nodes.len());
    }
    for node in &nodes {
        let log = node.log_text();
        assert!(log.contains(" INFO "), "{log}");
        assert!(!log.contains(" WARN ") && !log.contains(" ERROR "), "{log}");
    }
}
