//! Which ranges a flood refuses.

use std::pin::pin;
use std::time::Duration;

use firn_service::pool::{Pool, WorkKind};
use firn_testkit::server::{At, Store, basic, jam_queue};
use tokio::time::timeout;

const KEYS: usize = 1_000;
const LONG_RANGE: &str = "/v1/range?prefix=k";
/// A request without a reply after this time is taken to wait in the queue.
const PATIENCE: Duration = Duration::from_millis(500);
/// Enough to start a flood, or to renew it.
const DEPARTURES_PER_CPU: usize = 250;
const INTERVAL: Duration = Duration::from_millis(50);

/// Lets one read wait in a jammed queue, and keeps abandoning others.
async fn flood(pool: &Pool) {
    let cpus = std::thread::available_parallelism().unwrap().get();
    let mut waiting = pin!(pool.queue(WorkKind::Read, || ()));
    loop {
        for _ in 0..DEPARTURES_PER_CPU * cpus {
            pool.shed_abandoned_read();
        }
        if timeout(INTERVAL, &mut waiting).await.is_ok() {
            return;
        }
    }
}

async fn check_prompt_replies(store: &Store, at: At) {
    let mut refused = vec![LONG_RANGE.to_owned()];
    if !store.core(at).store().is_sharded() {
        refused.push(format!("{LONG_RANGE}&snapshot=true"));
    }
    for path in refused {
        // A request that arrives before the flood gets no reply.
        let reply = loop {
            if let Ok(reply) = timeout(PATIENCE, store.send(at, "GET", &path, &[], b"")).await {
                break reply;
            }
        };
        assert_eq!(reply.json()["code"], "overloaded", "{path}");

        let login = [("authorization", &*basic("blind"))];
        assert_eq!(store.send(at, "GET", &path, &login, b"").await.status, 403);
    }
    for (query, count) in [("prefix=k00", 10), ("prefix=k&limit=200", 200)] {
        let path = format!("/v1/range?{query}");
        let page = store.send(at, "GET", &path, &[], b"").await.json();
        assert_eq!(page["count"], count, "{query}");
    }
}

async fn check_flood(mut store: Store, at: At) {
    store.require_login().await;
    store.create_user("blind", &["write"]).await;
    let mut resp = store.resp(at).await;
    let pairs: Vec<_> = (0..KEYS).map(|number| format!("k{number:03} v")).collect();
    resp.line(&format!("MSET {}", pairs.join(" "))).await;
    let get = async |path: &str| store.send(at, "GET", path, &[], b"").await.json();
    let first_page = get(&format!("{LONG_RANGE}&limit=1")).await;
    let cursor = first_page["next_cursor"].as_str().unwrap();
    let later_page = format!("{LONG_RANGE}&cursor={cursor}");
    let mut never_refused = Box::pin(async {
        tokio::join!(
            get(&later_page),
            get("/kv/read-range?start=k&end=l"),
            resp.line("KEYS k*"),
        )
    });

    let pool = store.core(at).store().pool();
    let jam = jam_queue(pool).await;
    let requests = async {
        check_prompt_replies(&store, at).await;
        assert!(timeout(PATIENCE, &mut never_refused).await.is_err());
    };
    tokio::select! {
        () = flood(pool) => panic!("a read has left the jammed queue"),
        () = requests => {}
    }
    drop(jam);
    let (page, legacy, keys) = never_refused.await;
    assert_eq!(page["count"], KEYS - 1);
    assert_eq!(legacy["data"].as_array().unwrap().len(), KEYS);
    assert_eq!(keys.items().len(), KEYS);
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_server() {
    let store = Store::clusters(&[1], |_, config| {
        config.legacy_apis = true;
        config.peer_addr = None;
        config.join_token_file = None;
        config.init_cluster = false;
    });
    check_flood(store.await, (0, 0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn through_a_follower() {
    let store = Store::three_nodes_with(|config| config.legacy_apis = true).await;
    let follower = store.follower(0).await;
    check_flood(store, follower).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_shard() {
    let store = Store::configured(&[1], |_, config| config.legacy_apis = true).await;
    check_flood(store, (0, 0)).await;
}
