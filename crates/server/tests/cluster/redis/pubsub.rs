//! Pub/sub, keyspace notifications and client-side caching across nodes.

use std::sync::Arc;

use bytes::Bytes;
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Store;
use firn_testkit::wait::eventually;
use parking_lot::Mutex;

/// A connection to each node that has run `command`, once all nodes are in contact.
async fn on_every_node(cluster: &Store, command: &str) -> Vec<Resp> {
    let mut clients = Vec::new();
    for at in 0..3 {
        let mut client = cluster.resp(at).await;
        eventually("the node is in contact with the others", async || {
            let quorum = client.line("SENTINEL CKQUORUM mymaster").await;
            quorum.text().starts_with("OK 3 ")
        })
        .await;
        client.line(command).await;
        clients.push(client);
    }
    clients
}

async fn next_text(listener: &mut Resp) -> String {
    listener.reply().await.items().last().unwrap().text()
}

async fn dropped_messages(client: &mut Resp) -> u64 {
    let info = client.line("INFO stats").await.text();
    let mut lines = info.lines();
    let count = lines.find_map(|line| line.strip_prefix("pubsub_dropped_messages:"));
    count.unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_burst_reaches_every_node_in_order_and_a_lost_node_is_counted() {
    let cluster = Store::three_nodes().await;
    let mut listeners = on_every_node(&cluster, "SUBSCRIBE news").await;
    let mut client = cluster.resp(1).await;
    let lines: Vec<_> = (0..5_000).map(|n| format!("PUBLISH news {n}")).collect();
    let lines: Vec<_> = lines.iter().map(String::as_str).collect();
    assert_eq!(client.pipeline(&lines).await, vec![Reply::Int(3); 5_000]);
    // Other commands, transactions and scripts keep their place in the order.
    let mixed = [
        "PUBLISH news 5000",
        "SPUBLISH news none",
        "INCR n",
        "EVAL redis.call('publish','news',5001) 0",
        "PUBLISH news 5002",
        "MULTI",
        "PUBLISH news 5003",
        "INCR n",
        "PUBLISH news 5004",
        "EXEC",
    ];
    let replies = client.pipeline(&mixed).await;
    assert_eq!(replies[..3], [3, 0, 1].map(Reply::Int));
    assert_eq!(replies[9].items(), [3, 2, 3].map(Reply::Int));
    let script = br#"["EVAL","redis.call('publish','news',5005)","0"]"#;
    let sent = cluster.send(2, "POST", "/v1/command", &[], script).await;
    assert_eq!(sent.status, 200, "{}", sent.text());
    for listener in &mut listeners {
        for n in 0..=5_005 {
            assert_eq!(next_text(listener).await, n.to_string());
        }
    }
    assert_eq!(dropped_messages(&mut client).await, 0);

    cluster.unplug(2);
    assert_eq!(client.line("PUBLISH news lost").await, Reply::Int(2));
    eventually("the message is counted", async || {
        dropped_messages(&mut client).await == 1
    })
    .await;
    cluster.plug(2);
    eventually("the node is back", async || {
        client.line("PUBSUB NUMSUB news").await.items()[1] == Reply::Int(3)
    })
    .await;
    assert_eq!(client.line("PUBLISH news back").await, Reply::Int(3));
    assert_eq!(next_text(&mut listeners[2]).await, "back");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_messages_of_a_transaction_share_calls() {
    let cluster = Store::three_nodes().await;
    let mut listeners = on_every_node(&cluster, "SUBSCRIBE news").await;
    // This node refuses calls like one without a RESP listener. It counts those that have messages.
    let calls = Arc::new(Mutex::new(0));
    let counted = Arc::clone(&calls);
    cluster
        .node(2)
        .node()
        .set_call_handler(Arc::new(move |call: Bytes| {
            let has_messages = call[0] == 0xfd && call.windows(4).any(|part| part == b"news");
            *counted.lock() += usize::from(has_messages);
            Box::pin(std::future::ready(Some(Bytes::from_static(b"\x01\x03"))))
        }));
    let mut client = on_every_node(&cluster, "PING").await.remove(0);
    let (mut lines, mut expected) = (vec!["MULTI".to_owned()], Vec::new());
    for n in 0..100 {
        lines.extend([
            format!("PUBLISH news {n}"),
            format!("PUBLISH none {n}"),
            "INCR n".into(),
        ]);
        expected.extend([2, 0, n + 1].map(Reply::Int));
    }
    lines.extend(
        [
            "PUBLISH +switch-master mymaster",
            "PUBLISH news 100",
            "EXEC",
        ]
        .map(String::from),
    );
    let lines: Vec<_> = lines.iter().map(String::as_str).collect();
    let replies = client.pipeline(&lines).await.pop().unwrap();
    assert_eq!(replies.items()[..300], expected);
    assert!(replies.items()[300].error().contains("only the server"));
    assert_eq!(replies.items()[301], Reply::Int(2));
    assert_eq!(*calls.lock(), 2);
    client.line("PUBLISH news 101").await;
    for listener in &mut listeners[..2] {
        for n in 0..=101 {
            assert_eq!(next_text(listener).await, n.to_string());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn subscribers_of_all_nodes_are_listed_and_counted() {
    let cluster = Store::three_nodes().await;
    let mut listeners = on_every_node(&cluster, "SUBSCRIBE all").await;
    for (at, listener) in listeners.iter_mut().enumerate() {
        let (own, shard) = (
            format!("SUBSCRIBE own{at}"),
            format!("SSUBSCRIBE s{}", at / 2),
        );
        let pattern = format!("PSUBSCRIBE p{}*", at / 2);
        listener.pipeline(&[&own, &shard, &pattern]).await;
    }
    for mut client in on_every_node(&cluster, "PING").await {
        let counts = client.line("PUBSUB NUMSUB all own2 none").await;
        let counts: Vec<_> = counts.items().chunks(2).map(|pair| pair[1].int()).collect();
        assert_eq!(counts, [3, 1, 0]);
        let channels = client.line("PUBSUB CHANNELS").await;
        assert_eq!(channels.items(), ["all", "own0", "own1", "own2"].map(bulk));
        assert_eq!(
            client.line("PUBSUB CHANNELS *1").await.items(),
            [bulk("own1")]
        );
        let shards = client.line("PUBSUB SHARDCHANNELS").await;
        assert_eq!(shards.items(), ["s0", "s1"].map(bulk));
        let lines = ["MULTI", "PUBSUB NUMPAT", "PUBSUB SHARDNUMSUB s0", "EXEC"];
        let replies = client.pipeline(&lines).await.pop().unwrap();
        assert_eq!(replies.items()[0], Reply::Int(2));
        assert_eq!(replies.items()[1].items()[1], Reply::Int(2));
        let counts = client.pipeline(&["PUBLISH p0x m", "SPUBLISH s1 m"]).await;
        assert_eq!(counts, [2, 1].map(Reply::Int));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_sends_each_keyspace_notification_once() {
    let mut cluster = Store::three_nodes().await;
    let mut listeners = on_every_node(&cluster, "PSUBSCRIBE __keyspace@0__:*").await;
    let mut writers = on_every_node(&cluster, "PING").await;
    let enable = "CONFIG SET notify-keyspace-events KA";
    assert_eq!(writers[1].line(enable).await, ok());
    for writer in &mut writers {
        let lines = [
            "SET a 1",
            "MULTI",
            "INCR a",
            "RPUSH l x",
            "EXEC",
            "EVAL redis.call('del','a') 0",
            "BLPOP l 0",
            "SET short 1 PX 50",
        ];
        writer.pipeline(&lines).await;
        for listener in &mut listeners {
            let mut events = Vec::new();
            while events.len() < 9 {
                events.push(next_text(listener).await);
            }
            // Each node sends `expired` by itself, so on a busy machine it can overtake the others.
            events.sort_by_key(|event| event == "expired");
            let expected = "set incrby rpush del lpop del set expire expired";
            assert_eq!(events.join(" "), expected);
        }
    }
    for at in 0..3 {
        cluster.send(at, "PUT", "/v1/keys/a", &[], b"1").await;
        let command = br#"["INCR", "a"]"#;
        cluster.send(at, "POST", "/v1/command", &[], command).await;
        for _ in 0..2 {
            cluster.send(at, "DELETE", "/v1/keys/a", &[], b"").await;
        }
        for listener in &mut listeners {
            for expected in ["set", "incrby", "del"] {
                assert_eq!(next_text(listener).await, expected);
            }
        }
    }
    writers[0].line("SADD last x").await;
    for listener in &mut listeners {
        assert_eq!(next_text(listener).await, "sadd");
    }
    // A node that restarts gets the setting from the others.
    drop((writers, listeners));
    cluster.stop_node(1).await;
    cluster.try_start(1).await.unwrap();
    let mut client = cluster.resp(1).await;
    eventually("the setting is back", async || {
        client
            .line("CONFIG GET notify-keyspace-events")
            .await
            .items()[1]
            == bulk("AK")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalidation_precedes_every_reply_that_could_show_the_write() {
    let cluster = Store::three_nodes().await;
    let mut writers = on_every_node(&cluster, "PING").await;
    for (at, mut client) in on_every_node(&cluster, "HELLO 3")
        .await
        .into_iter()
        .enumerate()
    {
        assert_eq!(client.line("CLIENT TRACKING on").await, ok());
        for round in 0..18 {
            // The script does not declare its key. It runs on the leader, so this node must have caught up.
            let read = ["GET a", "EVAL return(redis.call('get','a')) 0"][round % 2];
            client.pipeline(&["GET other", read]).await;
            writers[round % 3]
                .line(["SET a 1", "INCR a"][round / 9])
                .await;
            // On another node, only a read waits for the write.
            let next: &[u8] = if round % 3 == at {
                b"PING\r\n"
            } else {
                b"GET other\r\n"
            };
            client.send(next).await;
            let pushed = client.reply().await;
            assert_eq!(pushed.items()[1].items(), [bulk("a")], "{at} {round}");
            assert!(!matches!(client.reply().await, Reply::Push(_)));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_declared_keys_of_a_script_that_fails_are_tracked() {
    let cluster = Store::three_nodes().await;
    let mut writer = cluster.resp(0).await;
    for mut client in on_every_node(&cluster, "HELLO 3").await {
        assert_eq!(client.line("CLIENT TRACKING on").await, ok());
        client
            .line("EVAL redis.call('get',KEYS[1]);error('x') 1 a")
            .await;
        writer.line("INCR a").await;
        client.send(b"GET other\r\n").await;
        assert_eq!(client.reply().await.items()[1].items(), [bulk("a")]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_refused_channel_name_reaches_no_node_and_spares_its_pipeline() {
    let cluster = Store::three_nodes().await;
    let mut listeners = on_every_node(&cluster, "PSUBSCRIBE a*").await;
    let mut costly = cluster.resp(0).await;
    for number in 0..10 {
        let pattern = format!("*{}{number}*", "?".repeat(200));
        costly.run(&["PSUBSCRIBE", &pattern]).await;
    }
    let long = format!("PUBLISH {} 2", "a".repeat(20_000));
    let mut publisher = cluster.resp(0).await;
    let replies = publisher
        .pipeline(&["PUBLISH a 1", &long, "PUBLISH a 3"])
        .await;
    assert!(replies[1].error().contains("not published"));
    assert_eq!([&replies[0], &replies[2]], [&Reply::Int(3); 2]);
    for listener in &mut listeners {
        assert_eq!(next_text(listener).await, "1");
        assert_eq!(next_text(listener).await, "3");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_messages_of_a_transaction_keep_the_order_of_its_commands() {
    let cluster = Store::three_nodes().await;
    let mut listeners = on_every_node(&cluster, "SUBSCRIBE news").await;
    for via in 0..3 {
        let transaction = [
            "MULTI",
            "EVAL redis.call('publish','news',0) 0",
            "PUBLISH news 1",
            "EVAL redis.call('publish','news',2) 0",
            "PUBLISH other 0",
            "PUBLISH news 3",
            "PING",
            "EVAL redis.call('publish','news',4) 0",
            "PUBLISH news 5",
            "EVAL redis.call('publish','news',6) 0",
            "EXEC",
        ];
        let replies = cluster.resp(via).await.pipeline(&transaction).await;
        let results = replies.last().unwrap().items();
        assert_eq!([1, 3, 4, 7].map(|at| results[at].int()), [3, 0, 3, 3]);
        for listener in &mut listeners {
            for number in 0..7 {
                assert_eq!(next_text(listener).await, number.to_string());
            }
        }
    }
}
