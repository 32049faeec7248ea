//! Where the service sends a request in a store of two shards, and what it replies.

use std::time::Duration;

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
use tokio::task::JoinHandle;
use tokio::time::Instant;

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

/// Starts a transaction.
fn start_transaction(node: Option<Endpoint>, lines: &[&str]) -> JoinHandle<Result<Vec<Reply>>> {
    let words = |line: &&str| line.split(' ').map(Vec::from).collect();
    let commands: Vec<Vec<Vec<u8>>> = lines.iter().map(words).collect();
    let send = |service: Service| async move { service.command("default", &commands).await };
    tokio::spawn(ask(node, send))
}

/// Sends transactions to one node at once. Returns their replies, and the number of two-phase commits.
async fn run_together(node: Option<Endpoint>, all: &[&[&str]]) -> (Vec<Vec<Reply>>, u64) {
    let commits = async || {
        let metrics = |service: Service| async move { Ok(service.shards().shard_metrics()) };
        let metrics = ask(node.clone(), metrics).await.unwrap().unwrap();
        metrics.cross_shard_writes[0].1
    };
    let before = commits().await;
    let tasks = Vec::from_iter(
        all.iter()
            .map(|lines| start_transaction(node.clone(), lines)),
    );
    let mut replies = Vec::new();
    for task in tasks {
        replies.push(task.await.unwrap().unwrap());
    }
    (replies, commits().await - before)
}

#[test]
fn transactions_on_the_same_keys_share_a_commit() {
    simulate(async {
        let mut store = split_at_m().await;
        let first = node(&mut store, 0);
        let mut all: Vec<&[&str]> = vec![&["INCR a", "DECR z"]; 40];
        all[20] = &["LPUSH a x", "GET z"];
        let (mut replies, commits) = run_together(first.clone(), &all).await;
        assert!(commits <= 3, "{commits}");
        assert!(!matches!(replies.remove(20)[0], Reply::Integer(_)));
        for number in 1..40 {
            let expected = vec![Reply::Integer(number), Reply::Integer(-number)];
            assert!(replies.contains(&expected), "{number}: {replies:?}");
        }
        assert_eq!(run(first, "GET a").await, Reply::Bytes("39".into()));
    });
}

#[test]
fn transactions_that_cannot_share_a_commit_run_alone() {
    simulate(async {
        let mut store = split_at_m().await;
        let first = node(&mut store, 0);
        let members: String = (0..300).map(|number| format!(" m{number}")).collect();
        let fill = format!("SADD b{members}");
        // In one batch, the subkeys of the new set would belong to both shards.
        let all: [&[&str]; 4] = [
            &["INCR a", "INCR z"],
            &["INCR a", "INCR z", &fill],
            &["INCR a", "INCR z", "RENAME b y"],
            &["INCR a", "INCR z"],
        ];
        run_together(first.clone(), &all).await;
        let run = async |line: &str| run(first.clone(), line).await;
        assert_eq!(run("GET a").await, Reply::Bytes("4".into()));
        assert_eq!(run("GET z").await, Reply::Bytes("4".into()));
        let Reply::List(found) = run("SUNION b y").await else {
            panic!("the union is no list");
        };
        assert_eq!(found.len(), 300);
    });
}

#[test]
fn a_script_that_needs_a_shard_that_is_down_holds_up_no_other_transaction() {
    simulate(async {
        let mut store = Store::start(&StorePlan::new(0, &[1, 1, 1])).await.unwrap();
        store.grow_to(3).await.unwrap();
        move_from(&mut store, "default", "m").await;
        let range = Range::new(Some("y".into()), None, None);
        let started = start_move(&store.access, &mut store.rng, ("default", range), 2);
        started.await.unwrap();
        store.come_to_rest().await.unwrap();
        let first = node(&mut store, 0);
        let scripts = ["return(redis.call('get','z'))", "redis.call('set','z',1)"];
        let scripts = scripts.map(|script| format!("EVAL {script} 2 a m"));
        for script in &scripts {
            run(first.clone(), script).await;
        }
        let last = store.cluster(2);
        last.kill(last.leader().unwrap(), None);

        let transfer: &[&str] = &["INCR a", "DECR m"];
        for script in &scripts {
            // The script has the turn, or waits in a group.
            for earlier in [0, 1] {
                let mut tasks = Vec::new();
                for at in 0..4 {
                    let lines = if at == earlier {
                        &[&script[..]]
                    } else {
                        transfer
                    };
                    tasks.push(start_transaction(first.clone(), lines));
                }
                let script = tasks.remove(earlier);
                let began = Instant::now();
                for task in tasks {
                    task.await.unwrap().unwrap();
                }
                // The time is simulated.
                assert!(began.elapsed() < Duration::from_millis(500));
                assert!(script.await.unwrap().is_err());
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
