//! `SCRIPT LOAD` of a script that all shards have needs no other shard.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::{Fate, Store};
use firn_testkit::wait::eventually;

/// The second bytes of the calls with which a shard fetches the catalog, and is told to.
const FETCH: u8 = 30;
const COPY: u8 = 31;
/// The second byte of the call that asks for receipts.
const RECEIPTS: u8 = 25;

const SOURCE: &str = "return 1";
const SHA: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";

async fn start() -> Store {
    let timeout = Duration::from_secs(2);
    Store::configured(&[1, 1], |_, config| config.request_timeout = timeout).await
}

async fn load(resp: &mut Resp, source: &str) -> Reply {
    resp.run(&["SCRIPT", "LOAD", source]).await
}

/// Whether a load succeeds, over HTTP: an unknown outcome closes a RESP connection.
async fn try_load(store: &Store, shard: usize, source: &str) -> bool {
    let command = serde_json::json!(["SCRIPT", "LOAD", source]);
    store.post((shard, 0), "/v1/command", command).await.status == 200
}

async fn has_script(store: &Store, shard: usize) -> bool {
    let mut resp = store.resp((shard, 0)).await;
    let reply = resp.run(&["SCRIPT", "EXISTS", SHA]).await;
    reply.items() == [Reply::Int(1)]
}

/// Loads a script until both shards can load it alone. On a busy machine, the first load may time out.
async fn load_everywhere(store: &Store, source: &str) {
    eventually("each shard loads the script alone", async || {
        store.heal();
        try_load(store, 1, source).await;
        store.filter_calls(|_, _, _| Fate::Refuse);
        try_load(store, 0, source).await && try_load(store, 1, source).await
    })
    .await;
    store.heal();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_known_script_is_loaded_without_other_shards() {
    let mut store = start().await;
    load_everywhere(&store, SOURCE).await;
    store.stop_shard(1).await;
    // The second attempt finds the script in shard 0, but shard 1 still lacks it.
    for _ in 0..2 {
        assert!(!try_load(&store, 0, "return 2").await);
    }
    // Neither that change of the catalog nor a restart makes shard 0 forget.
    store.stop_shard(0).await;
    store.start_shard(0).await;
    let mut resp = store.resp((0, 0)).await;
    assert_eq!(load(&mut resp, SOURCE).await, bulk(SHA));
    resp.line("MULTI").await;
    load(&mut resp, SOURCE).await;
    assert_eq!(resp.line("EXEC").await.items(), [bulk(SHA)]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_copy_that_has_missed_a_flush_does_not_answer_a_load() {
    let store = start().await;
    load_everywhere(&store, SOURCE).await;
    store.filter_calls(|_, _, request| match request[1] {
        FETCH | COPY => Fate::Refuse,
        _ => Fate::Deliver,
    });
    let flush = serde_json::json!(["SCRIPT", "FLUSH"]);
    assert_ne!(store.post((0, 0), "/v1/command", flush).await.status, 200);
    assert!(has_script(&store, 1).await);
    assert!(!try_load(&store, 1, SOURCE).await);
    store.heal();
    eventually("the load succeeds", async || {
        try_load(&store, 1, SOURCE).await
    })
    .await;
    for shard in 0..2 {
        assert!(has_script(&store, shard).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flush_before_the_receipt_leaves_none() {
    let store = Store::start(&[1, 1]).await;
    let has_asked = Arc::new(AtomicBool::new(false));
    let asked = Arc::clone(&has_asked);
    store.filter_calls(move |_, _, request| {
        if request[1] != RECEIPTS {
            return Fate::Deliver;
        }
        asked.store(true, Ordering::Relaxed);
        Fate::Refuse
    });
    let flush = async {
        eventually("the receipt is asked for", async || {
            has_asked.load(Ordering::Relaxed)
        })
        .await;
        assert_eq!(store.resp((0, 0)).await.line("SCRIPT FLUSH").await, ok());
        store.heal();
    };
    let (is_loaded, ()) = tokio::join!(try_load(&store, 1, SOURCE), flush);
    assert!(is_loaded);
    for shard in 0..2 {
        assert!(!has_script(&store, shard).await);
    }
    assert!(try_load(&store, 1, SOURCE).await);
    for shard in 0..2 {
        assert!(has_script(&store, shard).await);
    }
}
