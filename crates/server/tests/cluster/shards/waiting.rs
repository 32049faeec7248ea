//! Redis clients that wait for something in a sharded store: blocking commands, client-side caching and pub/sub. Unless
//! a test moves them, shard 1 owns the keys from `m` on.

use std::collections::BTreeSet;
use std::time::Duration;

use firn_server::config::Config;
use firn_testkit::resp::{Reply, Resp, bulk, encode, ok};
use firn_testkit::server::{At, Fate, Store};
use firn_testkit::size::sized;
use firn_testkit::wait::eventually;

use crate::redis::stream_groups::check_lost_streams;

/// The texts and numbers of a reply, with nested lists flattened.
fn flat(reply: &Reply) -> String {
    match reply {
        Reply::Int(number) => number.to_string(),
        Reply::Null | Reply::NullArray => "null".into(),
        Reply::Array(items) | Reply::Map(items) | Reply::Push(items) => {
            items.iter().map(flat).collect::<Vec<_>>().join(" ")
        }
        text => text.text(),
    }
}

/// Sends a command on a new connection, and waits until the client counts as blocked.
async fn block(store: &Store, at: At, line: &str) -> Resp {
    let (mut resp, before) = (
        store.resp(at).await,
        store.core(at).redis().waiting_clients(),
    );
    let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
    resp.send(&encode(&words)).await;
    let is_blocked = async || store.core(at).redis().waiting_clients() > before;
    eventually("the client is blocked", is_blocked).await;
    resp
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_wait_for_keys_of_any_shard_in_order_and_across_moves() {
    let store = Store::split_at_m([1, 1]).await;
    let (mut near, mut far) = (store.resp((0, 0)).await, store.resp((1, 0)).await);
    assert_eq!(near.line("BLPOP queue 0.01").await, Reply::NullArray);
    near.pipeline(&["XADD stream 1-1 f old", "XGROUP CREATE stream g $"])
        .await;
    let mut pops = Vec::new();
    for line in [
        "BLPOP queue 0",
        "BRPOP queue 0",
        "BLMPOP 0 1 queue LEFT",
        "BLPOP queue 0",
    ] {
        pops.push(block(&store, (0, 0), line).await);
    }
    let mut readers = [
        block(&store, (0, 0), "XREAD BLOCK 0 STREAMS stream $").await,
        block(&store, (1, 0), "XREAD BLOCK 0 STREAMS stream $").await,
        block(
            &store,
            (0, 0),
            "XREADGROUP GROUP g c BLOCK 0 STREAMS stream >",
        )
        .await,
    ];
    let mut scores = block(&store, (0, 0), "BZPOPMIN scores 0").await;
    for (to, pop) in [0, 1].into_iter().zip(&mut pops) {
        store.move_range("default", "q", "t", to).await;
        far.line(&format!("RPUSH queue {to}")).await;
        assert_eq!(flat(&pop.reply().await), format!("queue {to}"));
    }
    // A writer on the waiters' node sees what they have taken, even within a pipeline.
    let replies = near.pipeline(&["RPUSH queue 2 3 4", "LPOP queue"]).await;
    assert_eq!(replies, [Reply::Int(3), bulk("4")]);
    for (element, pop) in pops.iter_mut().enumerate().skip(2) {
        assert_eq!(flat(&pop.reply().await), format!("queue {element}"));
    }
    far.pipeline(&["XADD stream 2-1 f new", "ZADD scores 7 member"])
        .await;
    for reader in &mut readers {
        assert_eq!(flat(&reader.reply().await), "stream 2-1 f new");
    }
    assert_eq!(flat(&scores.reply().await), "scores member 7");

    let mut first = block(&store, (0, 0), "BLMOVE one two LEFT LEFT 0").await;
    let mut second = block(&store, (0, 0), "BRPOPLPUSH two three 0").await;
    near.line("RPUSH one x").await;
    assert_eq!(flat(&near.line("LRANGE three 0 -1").await), "x");
    assert_eq!(
        [first.reply().await, second.reply().await],
        [bulk("x"), bulk("x")]
    );

    // Keys in several shards.
    let mut either = block(&store, (1, 0), "BLPOP a x 0").await;
    let mut mover = block(&store, (0, 0), "BLMOVE y a LEFT LEFT 0").await;
    let mut both = block(&store, (0, 0), "XREAD BLOCK 0 STREAMS journal stream $ $").await;
    far.pipeline(&["RPUSH y moved", "XADD journal 1-1 f v"])
        .await;
    assert_eq!(mover.reply().await, bulk("moved"));
    assert_eq!(flat(&either.reply().await), "a moved");
    assert_eq!(flat(&both.reply().await), "journal 1-1 f v");
    assert_eq!(far.line("BZPOPMAX b w 0.01").await, Reply::NullArray);

    // Clients that have only just arrived keep their order when one transaction fills all their keys.
    for _ in 0..5 {
        let mut pops = Vec::new();
        for _ in 0..4 {
            pops.push(block(&store, (0, 0), "BLPOP b w 0").await);
        }
        near.pipeline(&["MULTI", "RPUSH b 0 1", "RPUSH w 2 3", "EXEC"])
            .await;
        for (pop, expected) in pops.iter_mut().zip(["b 0", "b 1", "w 2", "w 3"]) {
            assert_eq!(flat(&pop.reply().await), expected);
        }
    }

    // A client that has left takes nothing, and one whose stream is deleted learns that.
    drop(block(&store, (0, 0), "BLPOP queue 0").await);
    let has_left = async || store.core((0, 0)).waiting_commands() == 0;
    eventually("the client has left", has_left).await;
    assert_eq!(
        flat(&near.pipeline(&["RPUSH queue 5", "LLEN queue"]).await[1]),
        "1"
    );
    let mut reader = block(
        &store,
        (0, 0),
        "XREADGROUP GROUP g c BLOCK 0 STREAMS stream >",
    )
    .await;
    far.line("DEL stream").await;
    assert!(reader.reply().await.error().starts_with("NOGROUP"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_learns_that_its_stream_in_another_shard_is_gone() {
    let store = Store::split_at_m([1, 1]).await;
    let mut writer = store.resp((1, 0)).await;
    check_lost_streams(&mut writer, async || store.resp((0, 0)).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_needs_a_shard_that_is_down_does_not_hold_up_the_others() {
    let impatient = |_, config: &mut Config| config.request_timeout = Duration::from_secs(3);
    let mut store = Store::configured(&[1, 1], impatient).await;
    store.move_range("default", "m", "", 1).await;
    let mut both = block(&store, (0, 0), "BLPOP a z 0").await;
    // This one waits for the first try of the other.
    let mut writer = store.resp((0, 0)).await;
    assert_eq!(writer.line("BLPOP a 0.01").await, Reply::NullArray);
    store.stop_shard(1).await;
    // The other is woken first, and fails.
    writer.line("RPUSH a x").await;
    assert_eq!(flat(&writer.line("BLPOP a 0").await), "a x");
    for _ in 0..3 {
        let mut healthy = block(&store, (0, 0), "BLPOP a 0").await;
        assert_eq!(
            writer.pipeline(&["RPUSH a x", "LLEN a"]).await[1],
            Reply::Int(0)
        );
        assert_eq!(flat(&healthy.reply().await), "a x");
    }
    store.start_shard(1).await;
    store.resp((1, 0)).await.line("RPUSH z y").await;
    assert_eq!(flat(&both.reply().await), "z y");
}

/// The owner's changefeed may wake the first move before the writer has its own answer.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_writer_sees_the_end_of_the_linked_moves_that_it_causes() {
    let store = Store::split_at_m([1, 1]).await;
    let mut writer = store.resp((0, 0)).await;
    for round in 0..sized(40, 200) {
        let mut first = block(
            &store,
            (0, 0),
            &format!("BLMOVE x{round} y{round} LEFT LEFT 0"),
        )
        .await;
        let mut second = block(
            &store,
            (0, 0),
            &format!("BLMOVE y{round} a{round} LEFT LEFT 0"),
        )
        .await;
        // Waits for the first tries, which find nothing.
        writer.line(&format!("DEL x{round} y{round}")).await;
        // The answer of a transaction over shards comes after its last `Finish`.
        let push = format!("RPUSH x{round} element");
        writer.pipeline(&["MULTI", "SET b 1", &push, "EXEC"]).await;
        assert_eq!(writer.line(&format!("LLEN a{round}")).await, Reply::Int(1));
        assert_eq!(first.reply().await, second.reply().await);
    }
}

async fn tracking(store: &Store, at: At, options: &str) -> Resp {
    let mut resp = store.resp(at).await;
    resp.line("HELLO 3").await;
    assert_eq!(
        resp.line(format!("CLIENT TRACKING ON {options}").trim())
            .await,
        ok()
    );
    resp
}

/// The invalidations that precede the reply to a read.
async fn invalidations(resp: &mut Resp) -> Vec<String> {
    let (mut reply, mut all) = (resp.line("DBSIZE").await, Vec::new());
    while let Reply::Push(push) = reply {
        let text = flat(&push[1]);
        all.push(Vec::from_iter(BTreeSet::from_iter(text.split(' '))).join(" "));
        reply = resp.reply().await;
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn caches_are_invalidated_by_writes_of_any_shard_and_not_by_moves() {
    let store = Store::clusters(&[1, 1], |_, _| {}).await;
    let mut cache = tracking(&store, (0, 0), "NOLOOP").await;
    store.enable().await;
    assert_eq!(flat(&cache.reply().await), "invalidate null");
    store.add(1).await;
    store.move_range("default", "m", "", 1).await;
    let (mut near, mut far) = (store.resp((0, 0)).await, store.resp((1, 0)).await);
    far.line("MSET a 1 y 1 z 1").await;
    invalidations(&mut cache).await;
    let mut all = tracking(&store, (1, 0), "BCAST").await;
    assert_eq!(flat(&cache.line("MGET a y z missing").await), "1 1 1 null");
    for to in [0, 1] {
        store.move_range("default", "m", "", to).await;
    }
    assert_eq!(invalidations(&mut cache).await, [""; 0]);
    assert_eq!(invalidations(&mut all).await, [""; 0]);

    far.line("MSET a 2 z 2").await;
    assert_eq!(invalidations(&mut cache).await, ["a z"]);
    assert_eq!(invalidations(&mut all).await, ["a z"]);
    // When a writer on the same node has its reply, the invalidation has been sent.
    near.line("SET missing 1").await;
    assert_eq!(flat(&cache.line("PING").await), "invalidate missing");
    assert_eq!(flat(&cache.reply().await), "PONG");
    assert_eq!(cache.line("SET y own").await, ok());
    assert_eq!(invalidations(&mut cache).await, [""; 0]);

    let script = ["EVAL", "return redis.call('GET', 'z')", "0"];
    assert_eq!(cache.run(&script).await, bulk("2"));
    far.line("PEXPIRE z 1500").await;
    assert_eq!(invalidations(&mut cache).await, ["z"]);
    if cache.line("GET z").await != Reply::Null {
        assert_eq!(flat(&cache.reply().await), "invalidate z");
    }
    far.line("FLUSHDB").await;
    assert_eq!(invalidations(&mut cache).await, ["null"]);

    // Changes in a shard that the node cannot reach would go unnoticed.
    store.filter_calls(|_, _, _| Fate::Refuse);
    assert_eq!(flat(&cache.reply().await), "invalidate null");
    assert_eq!(near.line("SET a 3").await, ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn subscribers_and_topology_span_the_nodes_of_all_shards() {
    let store = Store::split_at_m([1, 2]).await;
    let (mut resp, mut subscribers) = (store.resp((0, 0)).await, Vec::new());
    for at in store.all_nodes() {
        let mut subscriber = store.resp(at).await;
        let own = format!("SUBSCRIBE node{}{}", at.0, at.1);
        let lines = [&own, "SSUBSCRIBE part", "PSUBSCRIBE __keyevent@0__:*"];
        subscriber.pipeline(&lines).await;
        subscribers.push(subscriber);
    }
    for (line, expected) in [
        ("PUBSUB CHANNELS", "node00 node10 node11"),
        ("PUBSUB SHARDNUMSUB part", "part 3"),
        ("PUBSUB NUMPAT", "1"),
        ("SPUBLISH part hello", "3"),
        ("CONFIG SET notify-keyspace-events Elgx", "OK"),
    ] {
        assert_eq!(flat(&resp.line(line).await), expected);
    }
    // The setting holds in shard 1, and a key that moves causes no event of its own.
    let mut other = store.resp((1, 1)).await;
    other.line("RPUSH z 1").await;
    store.move_range("default", "z", "", 0).await;
    other.line("PEXPIRE z 1000").await;
    store.move_range("default", "z", "", 1).await;
    for subscriber in &mut subscribers {
        assert_eq!(flat(&subscriber.reply().await), "smessage part hello");
        for event in ["rpush", "expire", "expired"] {
            let message = flat(&subscriber.reply().await);
            assert!(message.ends_with(&format!(":{event} z")), "{message}");
        }
    }
    assert_eq!(resp.line("SPUBLISH part last").await, Reply::Int(3));
    for subscriber in &mut subscribers {
        assert_eq!(flat(&subscriber.reply().await), "smessage part last");
    }

    // Each node serves all slots. Its replicas and its Sentinel's master are those of its own shard.
    let mut ids = BTreeSet::new();
    for at in store.all_nodes() {
        let (mut resp, nodes) = (store.resp(at).await, store.nodes_of(at.0).len());
        let port_of = |at| store.protocols(at).resp.port();
        let (id, port) = (flat(&resp.line("CLUSTER MYID").await), port_of(at));
        let slots = resp.line("CLUSTER SLOTS").await;
        assert!(flat(&slots).starts_with(&format!("0 16383 127.0.0.1 {port} {id}")));
        assert_eq!(slots.items()[0].items().len(), 2 + nodes);
        assert!(flat(&resp.line("CLUSTER SHARDS").await).contains(&id));
        assert_eq!(
            flat(&resp.line("CLUSTER NODES").await).lines().count(),
            nodes
        );
        assert!(ids.insert(id));
        let name = resp.line("SENTINEL MASTERS").await.items()[0].items()[1].text();
        let master = resp
            .run(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", &name])
            .await;
        let leader = store.leader(at.0).await;
        assert_eq!(flat(&master), format!("127.0.0.1 {}", port_of(leader)));
        assert_eq!(resp.line("MSET a 1 z 2").await, ok());
    }
}
