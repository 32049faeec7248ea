//! A pipeline has the replies of its commands one by one, waits once, and is told the truth when it is refused.

use std::time::Duration;

use firn_io::rng::split_mix;
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::{Fate, Store};
use firn_testkit::wait::eventually;

/// `#` stands for a key, and `;` separates commands.
const STEPS: [&str; 24] = [
    "SET # 1",
    "SET # 2 EX 900",
    "SET # 3 NX",
    "SET # 4 BAD",
    "MSET # 5 # 6",
    "GET #",
    "GET #;GET #;GET #;GET #;GET #;GET #",
    "MGET # #",
    "INCR #",
    "DEL # #",
    "RPUSH # x",
    "LRANGE # 0 -1",
    "RENAME # #",
    "EVAL return(redis.call('append',KEYS[1],7)) 1 #",
    "PING",
    "NOSUCH",
    "GET",
    "PUBLISH news 1",
    "MULTI;INCR #;GET #;EXEC",
    "MULTI;EXEC",
    "MULTI;SET # 8;NOSUCH;EXEC",
    "MULTI;SET # 9;DISCARD",
    "MULTI;INCR #;PING;EXEC",
    "WATCH #;SET # 10;MULTI;INCR #;EXEC",
];
const KEYS: [&str; 6] = ["a", "b", "c", "x", "y", "z"];

fn random_lines(mut seed: u64) -> Vec<String> {
    let mut text = format!("DEL {}", KEYS.join(" "));
    for _ in 0..30 {
        text.push(';');
        for letter in STEPS[split_mix(&mut seed) as usize % STEPS.len()].chars() {
            if letter == '#' {
                text.push_str(KEYS[split_mix(&mut seed) as usize % KEYS.len()]);
            } else {
                text.push(letter);
            }
        }
    }
    text.split(';').map(str::to_owned).collect()
}

async fn compare_with_single_commands(mut client: Resp) {
    for seed in 0..12 {
        let lines = random_lines(seed);
        let lines: Vec<_> = lines.iter().map(String::as_str).collect();
        let replies = client.pipeline(&lines).await;
        client.line(lines[0]).await;
        for (at, line) in lines.iter().enumerate().skip(1) {
            assert_eq!(
                replies[at],
                client.line(line).await,
                "seed {seed}: {:?}",
                &lines[..=at]
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelines_through_a_follower_reply_like_single_commands() {
    let store = Store::three_nodes().await;
    compare_with_single_commands(store.resp(store.follower(0).await).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelines_over_shards_reply_like_single_commands() {
    let store = Store::split_at_m([1, 1]).await;
    compare_with_single_commands(store.resp(0).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mixed_pipeline_shares_its_log_entries() {
    let store = Store::three_nodes().await;
    store.upgrade(0).await;
    let leader = store.leader(0).await;
    let mut client = store.resp(store.follower(0).await).await;
    client.line("HSET h f v").await;
    let last_index = || store.node(leader).describe().last_index.unwrap();
    let rounds: [&[&str]; 4] = [
        &["SET k v", "GET k"],
        &["SET k v", "PUBLISH news 1", "PING"],
        &["MULTI", "INCR n", "EXEC"],
        &["HINCRBY h n 1", "HGETALL h"],
    ];
    for round in rounds {
        let before = last_index();
        let replies = client.pipeline(&round.repeat(20)).await;
        assert!(
            !replies.iter().any(|reply| matches!(reply, Reply::Error(_))),
            "{replies:?}"
        );
        // One, unless the machine is so busy that an attempt runs out of time.
        let entries = last_index() - before;
        assert!(entries <= 10, "{round:?} took {entries} entries");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sets_or_gets_that_alternate_between_shards_share_their_calls() {
    let store = Store::split_at_m([1, 1]).await;
    let mut client = store.resp(0).await;
    for round in [["SET a 50", "SET z 50"], ["GET a", "GET z"]] {
        let before = store.data_calls();
        client.pipeline(&round.repeat(50)).await;
        let calls = store.data_calls() - before;
        assert!(calls < 25, "{round:?} took {calls} calls");
    }
    assert_eq!(
        client.line("MGET a z").await.items(),
        [bulk("50"), bulk("50")]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_beyond_the_memory_budget_streams_from_the_middle_of_a_pipeline() {
    const ELEMENTS: usize = 60;
    let store = Store::three_nodes_with(|config| {
        config.limits.value_bytes = 1 << 20;
        config.limits.body_bytes = 2 << 20;
        config.limits.inflight_bytes = 4 << 20;
    })
    .await;
    let mut client = store.resp(store.follower(0).await).await;
    for _ in 0..ELEMENTS {
        client.run(&["RPUSH", "list", &"x".repeat(100_000)]).await;
    }
    let lines = [
        "RPUSH list last",
        "LRANGE list 0 -1",
        "PING",
        "PUBLISH news 1",
        "RPOP list",
    ];
    let replies = client.pipeline(&lines).await;
    assert_eq!(replies[1].items().len(), ELEMENTS + 1);
    assert_eq!(replies[2].text(), "PONG");
    assert_eq!(replies[3..], [Reply::Int(0), bulk("last")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_reply_beside_a_shard_that_is_down_is_true() {
    let mut store = Store::configured(&[1, 1], |_, config| {
        config.request_timeout = Duration::from_secs(3)
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    store.stop_shard(1).await;
    let mut client = store.resp(0).await;
    let lines = [
        "INCR a", "INCR z", "PING", "MULTI", "INCR a", "EXEC", "MULTI", "INCR a", "INCR z", "EXEC",
        "GET a",
    ];
    let replies = client.pipeline(&lines).await;
    assert!(replies[1].error().starts_with("CLUSTERDOWN"), "{replies:?}");
    assert_eq!(replies[2].text(), "PONG");
    assert!(replies[9].error().starts_with("CLUSTERDOWN"), "{replies:?}");
    assert_eq!(replies[10], bulk("2"));

    let mut keys: Vec<_> = (0..300).map(|number| format!("k{number}")).collect();
    keys[70] = "z".to_owned();
    let lines: Vec<_> = keys
        .iter()
        .map(|key| format!("SET {key} {}", "v".repeat(1_000)))
        .collect();
    let replies = client
        .pipeline(&Vec::from_iter(lines.iter().map(String::as_str)))
        .await;
    assert_ne!(replies[70], ok());
    for (key, reply) in keys.iter().zip(replies).filter(|(key, _)| *key != "z") {
        let exists = client.run(&["EXISTS", key]).await.int() == 1;
        assert_eq!(exists, reply == ok(), "{key}: {reply:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_key_that_expires_during_a_transaction_over_shards_costs_no_reply() {
    let store = Store::split_at_m([1, 1]).await;
    let mut client = store.resp(0).await;
    for round in 1..=120 {
        client.line(&format!("SET a v PX {}", 1 + round / 4)).await;
        client.pipeline(&["MULTI", "GET a", "INCR z", "PING"]).await;
        assert_eq!(client.line("EXEC").await.items()[1].int(), round);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_writes_to_a_healthy_shard_while_it_waits_for_another() {
    let store = Store::split_at_m([1, 1]).await;
    let mut reader = store.resp(0).await;
    for (pipeline, value) in [
        ("INCR a\r\nINCR z\r\nINCR b\r\nINCR y\r\nINCR c\r\n", "1"),
        ("SET a 2\r\nSET z 2\r\nSET b 2\r\n", "2"),
    ] {
        store.filter_calls(|_, _, _| Fate::Refuse);
        let mut client = store.resp(0).await;
        client.send(pipeline.as_bytes()).await;
        eventually("the first command is applied", async || {
            reader.line("GET a").await == bulk(value)
        })
        .await;
        assert_ne!(reader.line("GET b").await, bulk(value));
        store.heal();
        for line in pipeline.lines() {
            assert!(!matches!(client.reply().await, Reply::Error(_)), "{line}");
        }
        assert_eq!(reader.line("GET b").await, bulk(value));
    }
}
