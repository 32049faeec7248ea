//! Slow calls, slow callers and long outages.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::thread::{sleep, spawn};
use std::time::Duration;

use firn_client::ScanOptions;
use firn_testkit::process::{Node, TestDir};
use firn_testkit::wait::{TIMEOUT, until};

use super::{HOUR, Setup, connect, keys};

/// Starts a server that lists the first attempt in each probe, and answers it only after four seconds of probes.
fn start_slow_server() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    spawn(move || {
        let mut requests = listener
            .incoming()
            .flatten()
            .inspect(|mut stream| drop(stream.read(&mut [0; 4096])));
        let mut first = requests.next().unwrap();
        for mut probe in requests.take(16) {
            let _ = probe.write_all(b"HTTP/1.1 200 OK\r\nkv-calls: 0\r\ncontent-length: 0\r\n\r\n");
        }
        let _ = first.write_all(b"HTTP/1.1 200 OK\r\netag: \"7\"\r\ncontent-length: 0\r\n\r\n");
    });
    address
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn an_attempt_that_its_node_lists_is_not_given_up() {
    // A busy machine may delay the probes, and then giving up is right.
    let entry = until("each slow attempt is given up", || {
        connect(&[&start_slow_server()]).get("a").ok()
    });
    assert_eq!(entry.unwrap().version, 7);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_call_that_is_held_up_before_a_live_node_is_repeated_once() {
    let Setup { proxy, .. } = &Setup::with_keys("a");
    let client = connect(&[&*proxy.address; 3]).deadline(TIMEOUT);
    until("the call is always repeated more often", || {
        proxy.script(&"delay 4000,".repeat(3));
        assert_eq!(client.count(ScanOptions::default()).unwrap(), 1);
        (proxy.script("").len() == 2).then_some(())
    });
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn one_address_outlasts_a_restart() {
    let test_dir = TestDir::new();
    let mut node = Node::standalone(&test_dir, "d");
    node.start();
    let client = connect(&[&node.http]).deadline(HOUR);
    client.put("a", "1").unwrap();
    node.kill();
    let get = spawn(move || client.get("a"));
    sleep(Duration::from_secs(5));
    node.start();
    assert_eq!(get.join().unwrap().unwrap().unwrap().value, "1");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_slow_loop_renews_its_snapshot() {
    let Setup { proxy, .. } = &Setup::with_keys("abc");
    let options = ScanOptions {
        page: Some(2),
        ..ScanOptions::default()
    };
    let mut range = connect(&[&proxy.address]).range(options);
    range.next().unwrap().unwrap();
    until("nothing renews it during one entry", || {
        proxy
            .script("")
            .into_iter()
            .find(|line| line.contains("count_only"))
    });
    range.next().unwrap().unwrap();
    assert!(proxy.script("")[0].contains("count_only=true&limit=1&snapshot=true"));
    assert_eq!(keys(range.map(Result::unwrap)), "c");
}
