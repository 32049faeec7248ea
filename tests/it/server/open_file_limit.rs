//! The server under low soft and hard limits on open files.

use std::net::TcpStream;
use std::process::Command;

use firn_testkit::http::Connection;
use firn_testkit::process::{Server, TestDir, remove_settings, spawn_through, this_build};

/// Starts a server under these limits of `ulimit`.
fn start_with_limits(limits: &str, test_dir: &TestDir) -> Server {
    let mut shell = Command::new("sh");
    remove_settings(&mut shell);
    let script = format!("{limits}; exec \"$0\" \"$@\"");
    shell.args(["-c", &script]).arg(this_build());
    Server::of(spawn_through(shell, &test_dir.path("d"), &[])).unwrap()
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_server_runs_with_a_low_file_limit() {
    const TABLES: usize = 150;
    let test_dir = TestDir::new();
    let mut server = Server::start(&test_dir.path("d"), &[]);
    let mut http = Connection::open(&server.address).unwrap();
    for i in 0..TABLES {
        assert_eq!(
            http.request("PUT", &format!("/v1/ns/n{i}"), b"")
                .unwrap()
                .status,
            201
        );
        let target = format!("/v1/ns/n{i}/keys/k?durability=buffered");
        assert_eq!(
            http.request("PUT", &target, &[b'v'; 5000]).unwrap().status,
            204
        );
    }
    server.signal("TERM");
    assert_eq!(server.wait(), 0);

    // The server raises a low soft limit, and stays within a hard limit.
    for limits in ["ulimit -Sn 64", "ulimit -n 128"] {
        let mut server = start_with_limits(limits, &test_dir);
        // Idle clients use up all available connections.
        let idle: Vec<TcpStream> = (0..200)
            .filter_map(|_| TcpStream::connect(&server.address).ok())
            .collect();
        drop(idle);
        let mut http = loop {
            // The server rejects new connections until it notices that the idle ones are closed.
            let mut http = Connection::open(&server.address).unwrap();
            if http
                .request("GET", "/v1/ns/default", b"")
                .is_ok_and(|reply| reply.status == 200)
            {
                break http;
            }
        };
        let busy: Vec<_> = (0..30)
            .map(|_| TcpStream::connect(&server.address))
            .collect();
        for i in 0..TABLES {
            let reply = http
                .request("GET", &format!("/v1/ns/n{i}/keys/k"), b"")
                .unwrap();
            assert_eq!(
                (reply.status, reply.body.len()),
                (200, 5000),
                "{limits}: n{i}"
            );
            let reply = http.request(
                "PUT",
                &format!("/v1/ns/n{i}/keys/{limits}").replace(' ', "+"),
                &[b'w'; 9000],
            );
            assert_eq!(reply.unwrap().status, 204, "{limits}: n{i}");
        }
        assert_eq!(
            http.request("POST", "/v1/admin/flush", b"").unwrap().status,
            204
        );
        drop(busy);
        server.signal("TERM");
        assert_eq!(server.wait(), 0);
    }
}
