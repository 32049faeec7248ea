//! Where the service sends a request in a store of two shards, and what it replies.

use firn_api::code::Code;
use firn_engine::Durability;
use firn_service::Service;
use firn_service::error::Result;
use firn_service::range::Range;
use firn_service::redis::value::Reply;
use firn_service::request::batch::{Action, Op};
use firn_service::store::batch::Batch;
use firn_sim::cluster::Endpoint;
use firn_sim::shards::operator::start_move;
use firn_sim::shards::store::{Store, StorePlan, ask};

use crate::scenarios::simulate;

/// Two shards of one node each. Shard 0 owns all keys.
async fn two_shards() -> Store {
    let mut store = Store::start(&StorePlan::new(0, &[1, 1])).await.unwrap();
    store.grow_to(2).await.unwrap();
    store
}

/// Gives shard 1 the keys of `namespace` from `start` on.
async fn move_from(store: &mut Store, namespace: &str, start: &str) {
    let range = Range::new(Some(start.into()), None, None);
    let started = start_move(&store.access, &mut store.rng, (namespace, range), 1);
    started.await.unwrap();
    store.come_to_rest().await.unwrap();
}

async fn split_at_m() -> Store {
    let mut store = two_shards().await;
    move_from(&mut store, "default", "m").await;
    store
}

fn node(store: &mut Store, shard: usize) -> Option<Endpoint> {
    store.access.node_of(shard, &mut store.rng)
}

/// Runs a Redis command, whose words are separated by spaces.
async fn run(node: Option<Endpoint>, line: &str) -> Reply {
    let words = line.split(' ').map(Vec::from).collect();
    let command = |service: Service| async move { service.command("default", &[words]).await };
    ask(node, command).await.unwrap().remove(0)
}

/// The cursor and the keys of a page.
fn page(reply: Reply) -> (Reply, Vec<Reply>) {
    let Reply::List(parts) = reply else {
        panic!("{reply:?}");
    };
    match &parts[..] {
        [cursor, Reply::List(keys)] => (cursor.clone(), keys.clone()),
        _ => panic!("{parts:?}"),
    }
}

#[test]
fn pages_continue_after_a_key_of_the_greatest_length() {
    simulate(async {
        let mut store = split_at_m().await;
        let first = node(&mut store, 0);
        let run = async |line: &str| run(first.clone(), line).await;
        let long = "a".repeat(64 << 10);
        let only_z = [Reply::Bytes("z".into())];
        run("FLUSHDB").await;
        run(&format!("MSET {long} 1 z 2")).await;
        let (Reply::Bytes(cursor), _) = page(run("SCAN 0 COUNT 1").await) else {
            panic!("the cursor is no string");
        };
        let cursor = String::from_utf8(cursor).unwrap();
        assert_eq!(page(run(&format!("SCAN {cursor}")).await).1, only_z);
        let after = run(&format!("FIRN.RANGE ({long} + KEYSONLY")).await;
        assert_eq!(page(after).1, only_z);
        let up_to = run(&format!("FIRN.RANGE - [{long} KEYSONLY")).await;
        assert!(page(up_to).1 == [Reply::Bytes(long.into())]);
    });
}

/// A large collection is written in chunks. A chunk is submitted again after backpressure, and then awaited by its log
/// index. Garbage collection relies on the fence.
#[test]
fn an_internal_batch_stays_in_its_shard_and_can_be_submitted_again() {
    simulate(async {
        let mut store = split_at_m().await;
        for (key, refusal) in [("a", None), ("z", Some(Code::WrongShard))] {
            let submit = |service: Service| async move {
                let mut batch = Batch::default();
                let namespace = service.store().default_namespace(service.caller());
                batch.put(&namespace, key.as_bytes(), b"1", None)?;
                let ticket = service.store().submit(&mut batch, Durability::Sync)?;
                let outcome = ticket.acked().await?;
                assert_eq!(batch.len(), 1);
                Ok(outcome)
            };
            let outcome = ask(node(&mut store, 0), submit).await.unwrap();
            assert_ne!(outcome.index, 0);
            assert_eq!(outcome.commit.err().map(|error| error.code), refusal);
        }
    });
}

#[test]
fn concurrent_deletes_over_shards_count_each_key_once() {
    simulate(async {
        let mut store = split_at_m().await;
        for _ in 0..20 {
            run(node(&mut store, 0), "MSET a 1 b 1 z 1").await;
            let one = run(node(&mut store, 0), "DEL a z");
            let other = run(node(&mut store, 1), "DEL b z a");
            match tokio::join!(one, other) {
                (Reply::Integer(one), Reply::Integer(other)) => assert_eq!(one + other, 3),
                replies => panic!("{replies:?}"),
            }
        }
    });
}

const SHOP: &str = "shop";

async fn create_shop(store: &mut Store, shard: usize) {
    let create = |service: Service| async move { service.create_namespace(SHOP).await };
    ask(node(store, shard), create).await.unwrap();
}

async fn drop_shop(store: &mut Store, shard: usize) -> Result<()> {
    let remove = |service: Service| async move { service.drop_namespace(SHOP).await };
    ask(node(store, shard), remove).await.map(drop)
}

/// Writes `count` keys through the node of `shard`, and returns the version of the last, which is always the same key.
async fn put(store: &mut Store, shard: usize, count: usize) -> u64 {
    let put = |number| Op {
        namespace: None,
        key: format!("k{number}").into(),
        action: Action::Put {
            value: "v".into(),
            expiry: None,
        },
        condition: None,
    };
    let ops = (0..count).rev().map(put).collect();
    let write = |service: Service| async move { service.batch(SHOP, ops, Durability::Sync).await };
    let written = ask(node(store, shard), write).await.unwrap();
    written.versions[count - 1].unwrap()
}

/// Moves the namespace to shard 1, and gives the key a version that shard 0 is far from.
async fn put_far_ahead(store: &mut Store) -> u64 {
    move_from(store, SHOP, "a").await;
    put(store, 1, 500).await
}

#[test]
fn a_namespace_that_is_created_again_uses_no_version_twice() {
    simulate(async {
        let mut store = two_shards().await;
        create_shop(&mut store, 0).await;
        for shard in [0, 1] {
            let old = put_far_ahead(&mut store).await;
            drop_shop(&mut store, shard).await.unwrap();
            create_shop(&mut store, shard).await;
            let new = put(&mut store, 0, 1).await;
            assert!(new > old, "version {new} after {old}, through {shard}");
        }

        // The shard misses the drop, and shard 0 has not seen its last versions.
        let old = put_far_ahead(&mut store).await;
        store.cluster(1).kill(1, None);
        let dropped = drop_shop(&mut store, 0).await;
        assert_eq!(dropped.unwrap_err().code, Code::OutcomeUnknown);
        store.heal().await.unwrap();
        store.come_to_rest().await.unwrap();
        create_shop(&mut store, 0).await;
        let new = put(&mut store, 0, 1).await;
        assert!(new > old, "version {new} after {old}");
        store.come_to_rest().await.unwrap();
        assert_eq!(store.violations(), Vec::<String>::new());
    });
}
