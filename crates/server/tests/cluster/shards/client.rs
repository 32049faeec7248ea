//! `firn-client` sends requests to the owners of their keys, and to its given address where it cannot.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use firn_client::{Batch, Client, ScanOptions};
use firn_testkit::certificates::{authority, issue};
use firn_testkit::server::{ADMIN, At, Running, Store, basic};
use firn_testkit::wait::{TIMEOUT, eventually};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::monitoring::alerts::sum;

const FIRST: At = (0, 0);
const SECOND: At = (1, 0);
/// The number of requests of [`use_key`].
const REQUESTS: u64 = 21;

fn address(store: &Store, at: At) -> String {
    store.protocols(at).http.to_string()
}

/// Sends every kind of request for a key. None may fail.
async fn use_key(client: &Client, key: &str) {
    for _ in 0..3 {
        let version = client.put(key, "1").await.unwrap().version;
        assert!(client.get(key).await.unwrap().unwrap().version >= version);
        client.batch(Batch::new().put(key, "2")).await.unwrap();
        assert_eq!(client.command(&["INCR", key]).await.unwrap(), 3);
        let found = client.multi_get(&[key]).await.unwrap();
        assert_eq!(found[0].as_ref().unwrap().value, "3");
        let mut scan = client.scan(ScanOptions::prefix(key));
        assert_eq!(scan.next().await.unwrap().unwrap().key, key);
        client.delete(key).await.unwrap();
    }
}

/// The number of requests for data that a node has answered.
async fn served(store: &Store, at: At) -> u64 {
    let page = store.send(at, "GET", "/metrics", &[], b"").await;
    if !page.text().contains("firn_requests_total") {
        return 0;
    }
    let ops = ["put", "get", "batch", "command", "mget", "range", "delete"];
    let count = |op| sum(page.text(), &format!("firn_requests_total op=\"{op}\""));
    ops.map(count).iter().sum::<f64>() as u64
}

/// Uses a key until all its requests reach the leader of `shard`, and the store does not forward them.
async fn until_direct(store: &Store, client: &Client, key: &str, shard: usize) {
    eventually(&format!("{key} is sent to shard {shard}"), async || {
        let leader = store.leader(shard).await;
        let before = (served(store, leader).await, store.data_calls());
        use_key(client, key).await;
        store.data_calls() == before.1 && served(store, leader).await - before.0 == REQUESTS
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn requests_follow_moves_leaders_and_dead_nodes() {
    let mut store = Store::split_at_m([1, 3]).await;
    let client = Client::connect(&address(&store, FIRST)).unwrap();
    until_direct(&store, &client, "z", 1).await;
    until_direct(&store, &client, "a", 0).await;

    let builder = Client::builder(&address(&store, FIRST)).direct_routing(false);
    let plain = builder.build().unwrap();
    let before = store.data_calls();
    use_key(&plain, "z").await;
    assert!(store.data_calls() - before >= REQUESTS);

    store.move_range("default", "a", "b", 1).await;
    until_direct(&store, &client, "a", 1).await;

    assert!(client.create_namespace("a/b").await.unwrap());
    store.move_range("a/b", "k", "", 1).await;
    until_direct(&store, &client.namespace("a/b"), "k %", 1).await;

    let leader = store.leader(1).await;
    store.node(leader).transfer(None).await.unwrap();
    until_direct(&store, &client, "z", 1).await;

    // The second client also loses the node that it was given.
    let leader = store.leader(1).await;
    let orphan = Client::connect(&address(&store, leader)).unwrap();
    until_direct(&store, &orphan, "c", 0).await;
    store.stop_node(leader).await;
    until_direct(&store, &client, "z", 1).await;
    eventually("the next leader is found", async || {
        orphan.get("z").await.is_ok()
    })
    .await;
    until_direct(&store, &orphan, "z", 1).await;
}

/// What a client finds at an advertised address.
#[derive(Default)]
struct Relay {
    /// The server that gets the next bytes. With `None` they get no answer.
    target: Mutex<Option<SocketAddr>>,
    received: Mutex<String>,
}

impl Relay {
    async fn start() -> (Arc<Self>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let relay = Arc::new(Self::default());
        let shared = Arc::clone(&relay);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&shared).serve(client));
            }
        });
        (relay, address)
    }

    async fn serve(self: Arc<Self>, client: TcpStream) -> std::io::Result<()> {
        client.set_nodelay(true)?;
        let (mut requests, replies) = client.into_split();
        let replies = Arc::new(tokio::sync::Mutex::new(replies));
        let (mut buffer, mut connected, mut upstream) = (vec![0; 1 << 16], None, None);
        while let len @ 1.. = requests.read(&mut buffer).await? {
            let text = String::from_utf8_lossy(&buffer[..len]).into_owned();
            self.received.lock().push_str(&text);
            let Some(target) = *self.target.lock() else {
                continue;
            };
            if connected.replace(target) != Some(target) {
                let (mut from, to) = TcpStream::connect(target).await?.into_split();
                let replies = Arc::clone(&replies);
                upstream = Some(to);
                tokio::spawn(async move {
                    tokio::io::copy(&mut from, &mut *replies.lock().await).await
                });
            }
            upstream.as_mut().unwrap().write_all(&buffer[..len]).await?;
        }
        Ok(())
    }

    fn lead_to(&self, target: Option<SocketAddr>) {
        *self.target.lock() = target;
        self.received.lock().clear();
    }

    fn count(&self, text: &str) -> usize {
        self.received.lock().matches(text).count()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn an_advertised_address_that_leads_elsewhere_fails_no_request() {
    let ((relay, advertised), stranger) = (Relay::start().await, Running::start().await);
    let mut store = Store::configured(&[1, 1], |at, config| {
        config.advertise_http = (at == SECOND).then(|| advertised.clone());
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    store.require_login().await;
    let (given, owner) = (address(&store, FIRST), store.protocols(SECOND).http);
    let connect = || Client::builder(&given).user(ADMIN, ADMIN).build().unwrap();

    for target in [None, Some(stranger.address)] {
        let client = connect();
        relay.lead_to(target);
        eventually("the address is probed twice", async || {
            use_key(&client, "z").await;
            relay.count("GET /readyz") >= 2
        })
        .await;
        assert_eq!((relay.count("/v1/"), relay.count("authorization")), (0, 0));
    }

    // The address passes its probe, and then falls silent or leads to another server.
    for target in [None, Some(stranger.address)] {
        let client = connect();
        relay.lead_to(Some(owner));
        until_direct(&store, &client, "z", 1).await;
        relay.lead_to(target);
        match target {
            None => assert_eq!(client.get("z").await.unwrap(), None),
            Some(_) => drop(client.put("y", "kept").await.unwrap()),
        }
        use_key(&client, "z").await;
        assert_eq!(relay.count("/v1/"), 1);
    }
    assert_eq!(store.get(FIRST, "y").await.unwrap(), "kept");
    assert_eq!(stranger.client.get("y").await.unwrap(), None);

    // A store without shards is never asked for a map.
    use_key(&stranger.client, "z").await;
    let page = stranger.get("/metrics").await;
    assert_eq!(page.header("kv-store"), None);
    assert!(!page.text().contains("op=\"shards\""));
    stranger.stop().await;

    check_visible_ranges(&store).await;
}

/// The boundaries of ranges are keys, so a user sees only those that it may read.
async fn check_visible_ranges(store: &Store) {
    store.move_range("default", "app:5", "in:5", 1).await;
    let created = store.send(FIRST, "PUT", "/v1/ns/hidden", &[], b"").await;
    assert_eq!(created.status, 201);
    let grants = ["read:default/app:", "write:default/in:", "write:default/x"];
    store.create_user("ada", &grants).await;
    let login = basic("ada");
    let get = async |route: &str| {
        let headers = [("authorization", &*login), ("kv-route", route)];
        (store.send(FIRST, "GET", "/v1/shards/map", &headers, b"")).await
    };
    let expected: Value = json!({ "default": [
        { "start": "app%3A", "end": "app%3A5", "shard": 0 },
        { "start": "app%3A5", "end": "app%3B", "shard": 1 },
        { "start": "x", "end": "y", "shard": 1 },
    ] });
    eventually("the map has the move", async || {
        get("").await.json()["namespaces"] == expected
    })
    .await;
    for (route, is_misrouted) in [
        ("default/app:4", false),
        ("default/app:5", true),
        ("default/z", false),
        ("%/%", false),
    ] {
        let reply = get(route).await;
        let hint = reply.header("kv-misrouted");
        assert_eq!((reply.status, hint.is_some()), (200, is_misrouted));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_is_used_only_with_a_valid_certificate() {
    let (ca, dirs) = (authority(1), [(); 3].map(|()| tempfile::tempdir().unwrap()));
    let store = Store::configured(&[1, 1, 1], |at, config| {
        let host = ["127.0.0.1", "127.0.0.1", "other.invalid"][at.0];
        let files = issue(dirs[at.0].path(), &ca, &[&ca], host);
        (config.tls_cert, config.tls_key) = (Some(files.cert), Some(files.key));
        config.tls_ca = Some(files.ca);
    })
    .await;
    store.move_range("default", "m", "t", 1).await;
    store.move_range("default", "t", "", 2).await;
    let builder = Client::builder(&format!("https://{}", address(&store, FIRST)));
    let client = builder.ca(ca.pem()).build().unwrap();
    let forwarded_for = async |key| {
        let before = store.data_calls();
        use_key(&client, key).await;
        store.data_calls() - before
    };
    eventually("shard 1 is asked directly", async || {
        forwarded_for("n").await == 0
    })
    .await;
    assert!(forwarded_for("z").await >= REQUESTS);
}

/// A slow transaction competes with the loops of two other clients, which use another node.
async fn check_that_no_writer_starves(store: &Store, slow_at: At, fast_at: At) {
    let connect = |at| {
        Client::builder(&address(store, at))
            .direct_routing(false)
            .deadline(TIMEOUT)
            .build()
            .unwrap()
    };
    let write = async |client: &Client, time| {
        let run = |tx: firn_client::Transaction| async move {
            tx.get("a").await?;
            tx.range(ScanOptions::prefix("z")).await?;
            tokio::time::sleep(time).await;
            tx.put("z1", "");
            Ok::<_, firn_client::Error>(())
        };
        Box::pin(client.transact(run)).await.unwrap();
    };
    let hurry = async |client: Client| {
        loop {
            write(&client, Duration::ZERO).await;
        }
    };
    let slow = connect(slow_at);
    tokio::select! {
        () = write(&slow, Duration::from_millis(500)) => {}
        () = hurry(connect(fast_at)) => {}
        () = hurry(connect(fast_at)) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn the_clients_of_other_nodes_starve_no_writer() {
    let store = Store::three_nodes().await;
    check_that_no_writer_starves(&store, store.follower(0).await, store.leader(0).await).await;
    check_that_no_writer_starves(&Store::split_at_m([1, 1]).await, FIRST, SECOND).await;
}
