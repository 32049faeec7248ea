//! The executor across nodes: shared log entries, serializable errors, progress, and the order of blocked clients.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_engine::watch::Step;
use firn_engine::{Change, WatchOptions};
use firn_service::Caller;
use firn_service::redis::{CommandList, CommandRequest, Form};
use firn_testkit::resp::{Reply, Resp, bulk, encode, ok};
use firn_testkit::server::Store;
use firn_testkit::wait::eventually;
use tokio::task::{JoinHandle, JoinSet};

fn request(form: Form, commands: &[&[&str]]) -> Arc<CommandRequest> {
    let mut list = CommandList::default();
    commands.iter().for_each(|words| list.add(words).unwrap());
    Arc::new(CommandRequest {
        form,
        ..CommandRequest::of(list)
    })
}

/// Repeats a command, which must succeed, until `stop` is set.
fn repeat(
    mut client: Resp,
    words: &'static [&'static str],
    stop: &Arc<AtomicBool>,
) -> JoinHandle<()> {
    let stop = Arc::clone(stop);
    tokio::spawn(async move {
        while !stop.load(Ordering::Relaxed) {
            let reply = client.run(words).await;
            assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_of_a_hot_key_share_entries_and_keep_their_own_changes() {
    let cluster = Store::three_nodes().await;
    let leader = cluster.leader_index().await;
    let mut watch = cluster
        .core(leader)
        .store()
        .engine()
        .watch(WatchOptions::default())
        .unwrap();
    let mut calls = JoinSet::new();
    for at in 0..120 {
        let service = cluster.core(at % 3).serve(Caller::UNRESTRICTED);
        calls.spawn(async move {
            service
                .call(request(Form::Single, &[&["incr", "n"]]))
                .await
                .unwrap()
        });
    }
    let responses = calls.join_all().await;
    let replies: BTreeSet<_> = responses
        .iter()
        .map(|response| response.reply.clone())
        .collect();
    assert_eq!(
        replies,
        (1..=120)
            .map(|n| format!(":{n}\r\n").into_bytes())
            .collect()
    );
    let entries: BTreeSet<_> = responses
        .iter()
        .map(|response| response.index.unwrap())
        .collect();
    assert!(entries.len() < 120, "each write had an entry of its own");
    cluster
        .core(leader)
        .store()
        .read_barrier(false, None)
        .await
        .unwrap();
    let mut values = Vec::new();
    while let step @ (Step::Batch(_) | Step::Passed) = watch.step().unwrap() {
        let Step::Batch(batch) = step else { continue };
        for event in batch.events() {
            if let Change::Put {
                key: b"n", value, ..
            } = event.change
            {
                values.push(String::from_utf8_lossy(value).into_owned());
            }
        }
    }
    assert_eq!(values, (1..=120).map(|n| n.to_string()).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_keeps_its_order_its_errors_and_its_versions() {
    let cluster = Store::three_nodes().await;
    let mut client = cluster.resp((cluster.leader_index().await + 1) % 3).await;
    let lines = [
        "INCR n",
        "LPUSH n x",
        "GET n",
        "NOSUCH",
        "INCR n",
        "FIRN.GETV n",
        "SET n 7",
        "INCR n",
        "INCR",
    ];
    let replies = client.pipeline(&lines).await;
    assert_eq!(
        (replies[0].int(), &replies[2], replies[4].int()),
        (1, &bulk("1"), 2)
    );
    assert!(
        replies[1].error().starts_with("WRONGTYPE")
            && replies[3].error().starts_with("ERR unknown")
    );
    assert!(
        replies[5].items()[0].int() > 0,
        "an uncommitted write has no version yet"
    );
    assert_eq!((&replies[6], replies[7].int()), (&ok(), 8));
    assert!(replies[8].error().contains("wrong number"));
    let replies = client.pipeline(&["INCR many"; 3_000]).await;
    assert!(replies.iter().map(Reply::int).eq(1..=3_000));
    let scan = "EVAL return#redis.call('keys','m*') 0";
    assert_eq!(
        client.pipeline(&["FIRN.DELPREFIX m", scan]).await,
        [ok(), Reply::Int(0)]
    );
    // A protocol error ends the connection after the commands before it.
    client.send(b"INCR n\r\n*1\r\n$x\r\nINCR n\r\n").await;
    assert_eq!(client.reply().await, Reply::Int(9));
    assert!(client.reply().await.error().contains("Protocol error"));
    assert_eq!(client.next().await, None);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_slow_script_sees_one_state_and_finishes_beside_writers_on_all_nodes() {
    const TRANSFER: &[&str] = &[
        "EVAL",
        "redis.call('DECR', 'a') return redis.call('INCR', 'b')",
        "0",
    ];
    const AUDIT: &str = "redis.call('GET', 'plain') local a = redis.call('GET', 'a') for i = 1, 3e6 do end \
                         assert(a + redis.call('GET', 'b') == 100, 'torn') return redis.call('INCR', 'audits')";
    let cluster = Store::three_nodes().await;
    let follower = (cluster.leader_index().await + 1) % 3;
    let mut client = cluster.resp(follower).await;
    assert_eq!(client.line("MSET a 100 b 0").await, ok());
    let (stop, mut writers) = (Arc::new(AtomicBool::new(false)), Vec::new());
    for at in 0..3 {
        writers.push(repeat(cluster.resp(at).await, TRANSFER, &stop));
        writers.push(repeat(
            cluster.resp(at).await,
            &["SET", "plain", "v"],
            &stop,
        ));
    }
    for audits in 1..=3 {
        assert_eq!(client.run(&["EVAL", AUDIT, "0"]).await, Reply::Int(audits));
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_push_serves_blocked_clients_in_order_before_the_next_command() {
    let cluster = Store::three_nodes().await;
    let leader = cluster.leader_index().await;
    let mut pusher = cluster.resp((leader + 1) % 3).await;
    assert_eq!(pusher.line("RPUSH first-collection x").await, Reply::Int(1));
    let mut waiters = Vec::new();
    for (count, at) in (1..).zip([leader + 2, leader, leader + 1]) {
        let mut waiter = cluster.resp(at % 3).await;
        waiter.send(&encode(&[b"BLPOP", b"k", b"0"])).await;
        eventually("the client waits", async || {
            cluster.core(leader).waiting_commands() == count
        })
        .await;
        waiters.push(waiter);
    }
    let replies = pusher
        .pipeline(&["RPUSH k 0 1", "RPUSH k 2 3", "LPOP k", "DEL k"])
        .await;
    assert_eq!(
        replies,
        [Reply::Int(2), Reply::Int(2), bulk("3"), Reply::Int(0)]
    );
    for (at, waiter) in waiters.iter_mut().enumerate() {
        assert_eq!(
            waiter.reply().await.items(),
            [bulk("k"), bulk(&at.to_string())]
        );
    }
    // A client of a follower that times out or disconnects leaves the leader's queue.
    assert_eq!(pusher.line("BLPOP k 0.05").await, Reply::NullArray);
    waiters[0].send(&encode(&[b"BLPOP", b"k", b"0"])).await;
    eventually("the client waits", async || {
        cluster.core(leader).waiting_commands() == 1
    })
    .await;
    drop(waiters);
    eventually("the client has left", async || {
        cluster.core(leader).waiting_commands() == 0
    })
    .await;
    assert_eq!(
        pusher.pipeline(&["RPUSH k x", "LLEN k"]).await,
        [Reply::Int(1), Reply::Int(1)]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_client_of_a_follower_outlives_the_leader() {
    let mut cluster = Store::three_nodes().await;
    let leader = cluster.leader_index().await;
    let mut waiter = cluster.resp((leader + 1) % 3).await;
    assert_eq!(waiter.line("RPUSH first-collection x").await, Reply::Int(1));
    waiter.send(&encode(&[b"BLPOP", b"k", b"0"])).await;
    eventually("the client waits", async || {
        cluster.core(leader).waiting_commands() == 1
    })
    .await;
    cluster.stop_node(leader).await;
    cluster
        .all_ready(&[(leader + 1) % 3, (leader + 2) % 3])
        .await;
    let mut pusher = cluster.resp((leader + 2) % 3).await;
    assert_eq!(pusher.line("RPUSH k x").await, Reply::Int(1));
    assert_eq!(waiter.reply().await.items(), [bulk("k"), bulk("x")]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_leader_that_stops_answers_the_longest_script_of_a_follower() {
    // Leaves a busy machine this long beyond the script's limit.
    const HEAD_START: Duration = Duration::from_secs(3);
    // By default, a follower would give up just before a script that never ends is stopped.
    let mut store = Store::three_nodes_with(|config| config.request_timeout *= 2).await;
    let leader = store.leader(0).await;
    let mut client = store.resp(store.follower(0).await).await;
    let endless = async move { client.run(&["EVAL", "while true do end", "0"]).await };
    let reply = tokio::spawn(endless);
    eventually("the leader runs the script", async || {
        store.core(leader).redis().scripts().running() > 0
    })
    .await;
    tokio::time::sleep(HEAD_START).await;
    store.stop_node(leader).await;
    let reply = format!("{:?}", reply.await.unwrap());
    assert!(reply.contains("ran for more than 10 seconds"), "{reply}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_transaction_that_reads_too_many_keys_is_refused_and_harms_no_node() {
    let cluster = Store::three_nodes().await;
    let mut client = cluster.resp(cluster.leader_index().await).await;
    assert_eq!(client.line("SET 0 v").await, ok());
    let keys: Vec<String> = (0..70_000).map(|n| n.to_string()).collect();
    let words: Vec<&str> = ["DEL"]
        .into_iter()
        .chain(keys.iter().map(String::as_str))
        .collect();
    assert!(client.run(&words).await.error().contains("name fewer keys"));
    assert_eq!(client.line("APPEND 0 w").await, Reply::Int(2));
}
