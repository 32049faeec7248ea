//! What the clients of 0.1.5 leave in a store: results for their retries, tuple keys, and a lock with its queue.
//!
//! `released_data/6e2f328a-clients.tar.gz` has the directories `single` and `node`, which [`write`] filled through
//! 0.1.5. A result lasts ten minutes, so only the test with newly written data can repeat the writes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use firn_client::tuple::pack;
use firn_client::{AsKey, ErrorKind, ScanOptions};
use firn_testkit::process::{Server, TestDir, child};
use serde_json::{Value, json};

use super::{Client, EXPIRY, start, unpack};
use crate::upgrade::releases::Release;

const STORES: [(&str, &[&str]); 2] = [("single", &[]), ("node", &["--init-cluster"])];
/// The tuples `("order", -1)`, `("order", 7)` and `("order", 256)`, as they are in a path.
const TUPLE_KEYS: [&str; 3] = [
    "%02order%00%13%fe",
    "%02order%00%15%07",
    "%02order%00%16%01%00",
];
const QUEUE_KEY: &str = "lock\0\x02firn-waiters\0";
const QUEUE: &str = r#"[[5,1799000000000,"waiter"]]"#;

fn archive() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/released_data/6e2f328a-clients.tar.gz")
}

/// Sends a put, a batch, a group and a command, each with an idempotency key. Returns the results.
fn write_once(client: &mut Client) -> Vec<Value> {
    let increment = json!({"ops": [{"op": "increment", "key": "count", "by": 1}]});
    let group =
        json!({"ops": [{"op": "put", "key": "grouped", "value": "v", "idempotency_key": "group"}]});
    let requests = [
        ("PUT", "/v1/keys/alone?idempotency_key=put", json!(1)),
        ("POST", "/v1/batch?idempotency_key=batch", increment),
        ("POST", "/v1/group", group),
        (
            "POST",
            "/v1/command?idempotency_key=command",
            json!(["INCR", "count"]),
        ),
    ];
    let mut results = Vec::new();
    for (method, target, body) in requests {
        let reply = client.ok(method, target, body.to_string().as_bytes());
        let first_value = serde_json::Deserializer::from_slice(&reply).into_iter();
        results.extend(first_value.take(1).map(Result::<Value, _>::unwrap));
    }
    let all = client.ok("GET", "/v1/range?start=a&end=h", b"");
    results.push(serde_json::from_slice::<Value>(&all).unwrap()["entries"].take());
    results
}

fn write(client: &mut Client) -> Vec<Value> {
    for key in TUPLE_KEYS {
        client.ok("PUT", &format!("/v1/keys/{key}"), b"");
    }
    for (key, value) in [("lock", "holder"), (QUEUE_KEY, QUEUE)] {
        client.command(&["SET", key, value, "EXAT", &EXPIRY.to_string()]);
    }
    write_once(client)
}

fn check(server: &Server) {
    let db = firn_client::blocking::Client::connect(&server.address).unwrap();
    assert_eq!(db.get("count").unwrap().unwrap().value, "2");

    let orders = db
        .read_range(ScanOptions::prefix(pack(("order",))))
        .unwrap()
        .entries;
    let keys = Vec::from_iter(orders.iter().map(|entry| entry.key.to_vec()));
    let tuples = [-1, 7, 256].map(|number| pack(("order", number)).as_key().to_vec());
    assert_eq!(keys, tuples);

    // The old holder excludes a new client. The queue's waiters are gone, and delay nobody.
    let lock = || db.lock("lock", Duration::from_secs(600), Duration::ZERO);
    assert!(matches!(lock().unwrap_err().kind, ErrorKind::LockBusy));
    db.delete("lock").unwrap();
    lock().unwrap().release().unwrap();
    assert_eq!(db.get(QUEUE_KEY).unwrap().unwrap().value, QUEUE);
}

/// Starts this build, and raises a node to the newest format version.
fn upgrade(test_dir: &TestDir, name: &str) -> (Server, Client) {
    let server = start(None, &test_dir.path(name), &[]);
    let mut client = Client::new(&server, None);
    // This write waits until the node leads.
    client.ok("PUT", "/v1/keys/new", b"");
    if name == "node" {
        let upgrade = ["cluster", "upgrade", "--yes", "--server", &server.address];
        test_dir.run(&upgrade).ok();
    }
    (server, client)
}

#[test]
fn tuple_keys_and_locks_of_the_last_clients_work() {
    let test_dir = unpack(&archive());
    for (name, _) in STORES {
        let (server, _) = upgrade(&test_dir, name);
        check(&server);
        server.kill();
        test_dir.run(&["verify", "--data-dir", name]).ok();
    }
}

mod compat {
    use super::*;

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn retries_get_the_results_of_the_previous_release() {
        let test_dir = TestDir::new();
        let binary = Release::Previous.binary();
        let results = STORES.map(|(name, flags)| {
            let server = start(Some(&binary), &test_dir.path(name), flags);
            let results = write(&mut Client::new(&server, None));
            server.kill();
            results
        });
        if std::env::var_os("UPDATE").is_some() {
            let mut tar = Command::new("tar");
            tar.arg("-czf").arg(archive()).arg("--exclude=BALLAST");
            tar.args(STORES.map(|(name, _)| name));
            child::succeed(tar.current_dir(test_dir.dir.path()));
        }
        for ((name, _), results) in STORES.into_iter().zip(results) {
            let (server, mut client) = upgrade(&test_dir, name);
            assert_eq!(write_once(&mut client), results, "{name}");
            check(&server);
        }
    }
}
