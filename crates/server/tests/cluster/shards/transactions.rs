//! Transactions, scripts and commands whose keys are in several shards. Shard 1 owns the keys from `m` on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_replica::Replicator as _;
use firn_service::Caller;
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::{Fate, Store};
use firn_testkit::wait::eventually;
use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::shards::redis::{assert_error, multi, texts};

/// The kind of the call between shards that proposes a step.
const STEP_CALLS: [u8; 2] = [4, 6];
/// The kinds of the calls that read a range.
const SCAN_CALLS: [u8; 2] = [14, 15];
/// The kind of the call that fetches keys.
const ENTRIES_CALL: u8 = 100;

/// Adds elements to a collection, 1,000 to a command. `element` formats the arguments of one.
async fn fill(resp: &mut Resp, head: &str, count: usize, element: impl Fn(usize) -> String) {
    for first in (0..count).step_by(1_000) {
        let elements: Vec<_> = (first..count.min(first + 1_000)).map(&element).collect();
        let reply = resp.line(&format!("{head} {}", elements.join(" "))).await;
        assert!(matches!(reply, Reply::Int(_)), "{reply:?}");
    }
}

async fn assert_no_problems(store: &Store) {
    let admin = &store.core((0, 0)).shards().admin;
    let check = admin.check_shards(&Caller::UNRESTRICTED).await.unwrap();
    assert!(check.problems.is_empty(), "{check:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_transactions_and_scripts_use_keys_of_several_shards() {
    let store = Store::split_at_m([1, 1]).await;
    for at in store.all_nodes() {
        let mut resp = store.resp(at).await;
        for (line, expected) in [
            ("FLUSHALL", ok()),
            ("SADD a 1 2", Reply::Int(2)),
            ("SADD z 2 3", Reply::Int(2)),
            ("RPUSH list 1 2", Reply::Int(2)),
            ("MSETNX weight1 9 weight2 5 b 0", Reply::Int(1)),
            ("MSETNX c 1 weight1 1", Reply::Int(0)),
            ("SUNIONSTORE y a z", Reply::Int(3)),
            ("SMOVE a z 1", Reply::Int(1)),
            ("RENAME y c", ok()),
            ("SCARD c", Reply::Int(3)),
            ("COPY z d", Reply::Int(1)),
            ("SORT list BY weight* STORE sorted", Reply::Int(2)),
            ("LMOVE sorted list LEFT RIGHT", bulk("2")),
            ("BLMOVE sorted list LEFT RIGHT 0", bulk("1")),
            // Shard 0 owns all of database 1.
            ("MOVE z 1", Reply::Int(1)),
        ] {
            assert_eq!(resp.line(line).await, expected, "{line}");
        }
        assert_error(&resp.line("RENAME y e").await, "no such key");
        let list = resp.line("LRANGE list 0 -1").await;
        assert_eq!(texts(&list), ["1", "2", "2", "1"]);

        let lines = ["INCR b", "INCR y", "LPOP y", "DEL c", "DBSIZE", "KEYS *"];
        let replies = multi(&mut resp, &lines).await;
        assert_eq!(replies.items()[..2], [Reply::Int(1), Reply::Int(1)]);
        assert_error(&replies.items()[2], "WRONGTYPE");
        assert_eq!(replies.items()[4], Reply::Int(7));
        let keys = ["a", "b", "d", "list", "weight1", "weight2", "y"];
        assert_eq!(texts(&replies.items()[5]), keys);

        // A cursor stays valid, whichever shard has the keys of the next transaction.
        let cursor = resp.line("SCAN 0 COUNT 6").await.items()[0].text();
        for first in ["GET b", "GET y"] {
            let replies = multi(&mut resp, &[first, &format!("SCAN {cursor} MATCH y*")]).await;
            assert_eq!(texts(&replies.items()[1].items()[1]), ["y"]);
        }

        // A script that fails writes nothing, and one that succeeds may use undeclared keys.
        let script =
            "redis.call('INCR', 'b') redis.call('INCR', 'y') return redis.call(ARGV[1], 'a')";
        assert_error(&resp.run(&["EVAL", script, "0", "GET"]).await, "WRONGTYPE");
        assert_eq!(resp.run(&["EVAL", script, "0", "SCARD"]).await.int(), 1);
        assert_eq!(texts(&resp.line("MGET b y").await), ["2", "2"]);

        let mut other = store.resp((1 - at.0, 0)).await;
        for (is_changed, expected) in [(true, "2"), (false, "3")] {
            assert_eq!(resp.line("WATCH b no").await, ok());
            if is_changed {
                assert_eq!(other.line("SET b 5").await, ok());
            }
            multi(&mut resp, &["INCR y"]).await;
            assert_eq!(resp.line("GET y").await, bulk(expected));
        }

        // A change of the catalog is atomic with the keys, and reaches every shard.
        let library = format!(
            "#!lua name=l{0}\nredis.register_function('f{0}', function() \
             return redis.call('GET', 'b') + redis.call('GET', 'y') end)",
            at.0
        );
        assert_eq!(resp.line("MULTI").await, ok());
        resp.run(&["FUNCTION", "LOAD", &library]).await;
        resp.line("INCR y").await;
        assert_eq!(resp.line("EXEC").await.items()[1], Reply::Int(4));
        for resp in [&mut resp, &mut other] {
            assert_eq!(resp.line(&format!("FCALL f{} 0", at.0)).await.int(), 9);
        }

        let reply = (store.post(at, "/v1/command", json!(["RENAME", "a", "x"]))).await;
        assert_eq!(reply.status, 200, "{}", reply.text());
        let replies = multi(&mut resp, &["FLUSHDB", "SET y 1", "KEYS *"]).await;
        assert_eq!(texts(&replies.items()[2]), ["y"]);
        assert_eq!(texts(&resp.line("KEYS *").await), ["y"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn large_collections_and_many_keys_cross_shards() {
    let store = Store::split_at_m([1, 1]).await;
    let mut resp = store.resp((0, 0)).await;
    // Large enough to be copied in chunks.
    fill(&mut resp, "ZADD scores", 4_000, |n| format!("{n} {n:0100}")).await;
    fill(&mut resp, "HSET hash", 600, |n| format!("f{n} {n:0100}")).await;
    fill(&mut resp, "RPUSH list", 3_000, |n| format!("{n:020}")).await;
    assert_eq!(resp.line("SETRANGE big 300000 x").await.int(), 300_001);
    assert_eq!(resp.line("APPEND big y").await.int(), 300_002);
    for (from, to) in [("scores", "b"), ("hash", "y"), ("list", "z"), ("big", "x")] {
        let dump = resp.line(&format!("DUMP {from}")).await;
        assert_eq!(resp.line(&format!("RENAME {from} {to}")).await, ok());
        assert!(resp.line(&format!("DUMP {to}")).await == dump, "{from}");
        assert_eq!(resp.line(&format!("EXISTS {from}")).await.int(), 0);
    }
    // Later commands read what earlier ones have written ahead, and rename it to the other shard again.
    let lines = [
        "ZUNIONSTORE u 2 b b",
        "ZREM u 1",
        "RENAME u c",
        "ZREVRANGE c 1 1 WITHSCORES",
        "ZRANK c 0",
        "RPOPLPUSH z d",
        "LINDEX z -1",
    ];
    let replies = multi(&mut resp, &lines).await;
    assert_eq!(replies.items()[0], Reply::Int(4_000));
    assert_eq!(texts(&replies.items()[3])[1], "7996");
    assert_eq!(replies.items()[6], bulk(&format!("{:020}", 2_998)));
    assert_eq!(resp.line("ZINTERCARD 2 b c").await.int(), 4_000);

    // The new owner deletes an expired field.
    resp.line("HPEXPIRE y 200 FIELDS 1 f7").await;
    assert_eq!(resp.line("RENAME y hash").await, ok());
    eventually("the field is deleted", async || {
        resp.line("HLEN hash").await.int() == 599
    })
    .await;

    let create =
        "for n = 1, 700 do redis.call('SET', 'k' .. n, n) redis.call('SET', 'q' .. n, n) end";
    assert_eq!(resp.run(&["EVAL", create, "0"]).await, Reply::Null);
    let sum = "local sum = 0 for _, key in ipairs(redis.call('KEYS', '[kq]*')) do \
               sum = sum + redis.call('GETDEL', key) end return sum";
    assert_eq!(resp.run(&["EVAL", sum, "0"]).await.int(), 700 * 701);
    assert_eq!(resp.line("DBSIZE").await.int(), 6);
    assert_no_problems(&store).await;
}

/// Clients on all nodes transfer between two keys, while others write them alone and the keys move.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn contended_transactions_all_commit_and_reads_see_no_half() {
    // On a busy machine, the queue for the keys can be longer than the default timeout.
    let store = Store::configured(&[3, 1], |_, config| {
        config.request_timeout = Duration::from_secs(60);
        // As on a large machine.
        config.cluster_threads = 3;
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    let mut resp = store.resp((0, 0)).await;
    assert_eq!(resp.line("MSET a 0 z 0 token 1").await, ok());
    let (nodes, is_over) = (store.all_nodes(), AtomicBool::new(false));
    let transfers = join_all(nodes.iter().cycle().take(8).map(async |at| {
        let mut resp = store.resp(*at).await;
        for _ in 0..5 {
            let replies = multi(&mut resp, &["DECR a", "INCR z", "INCR zz"]).await;
            assert_eq!(replies.items()[0].int(), -replies.items()[1].int());
        }
    }));
    let others = async {
        let (mut increments, mut names) = (0, ["token", "coin"]);
        while !is_over.load(Ordering::Relaxed) {
            resp.line("INCR zz").await.int();
            increments += 1;
            let rename = format!("RENAME {} {}", names[0], names[1]);
            assert_eq!(resp.line(&rename).await, ok());
            names.reverse();
        }
        increments
    };
    let reads = async {
        let mut resp = store.resp((1, 0)).await;
        while !is_over.load(Ordering::Relaxed) {
            let replies = multi(&mut resp, &["GET a", "GET z", "EXISTS token coin"]).await;
            let number = |at: usize| replies.items()[at].text().parse::<i64>().unwrap();
            assert_eq!((number(0) + number(1), replies.items()[2].int()), (0, 1));
        }
    };
    let moves = async {
        store.move_range("default", "a", "b", 1).await;
        store.move_range("default", "z", "", 0).await;
    };
    let work = async {
        tokio::join!(transfers, moves);
        is_over.store(true, Ordering::Relaxed);
    };
    let ((), increments, ()) = tokio::join!(work, others, reads);
    let expected = ["-40".into(), "40".into(), (40 + increments).to_string()];
    assert_eq!(texts(&resp.line("MGET a z zz").await), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_read_the_collections_of_a_committed_intent() {
    let store = Store::split_at_m([1, 1]).await;
    let mut resp = store.resp((0, 0)).await;
    fill(&mut resp, "RPUSH queue", 300, |n| format!("{n:050}")).await;
    assert_eq!(resp.line("SETRANGE text 100000 x").await.int(), 100_001);
    // Deliver `Prepare`, and no `Finish`. Shard 1 cannot ask for the decision either.
    let steps = Arc::new(AtomicUsize::new(0));
    store.filter_calls(move |_, _, call| {
        if STEP_CALLS.contains(&call[1]) && steps.fetch_add(1, Ordering::Relaxed) > 0 {
            Fate::Refuse
        } else {
            Fate::Deliver
        }
    });
    let lines = [
        "SET a 1",
        "LPOP queue",
        "RPUSH queue x",
        "APPEND text y",
        "SADD set 1",
    ];
    let transaction = tokio::spawn(async move { multi(&mut resp, &lines).await });
    eventually("the home has committed", async || {
        store.get((0, 0), "a").await.is_some()
    })
    .await;
    let scan = async || {
        let reply = store.send((0, 0), "GET", "/v1/range", &[], b"").await;
        let page: Value = serde_json::from_str(reply.text()).unwrap();
        let entries = page["entries"].as_array().expect("a page").iter();
        Vec::from_iter(entries.map(|entry| [entry["key"].clone(), entry["value"].clone()]))
    };
    let with_intent = scan().await;
    let mut resp = store.resp((0, 0)).await;
    assert_eq!(
        texts(&resp.line("SCAN 0 TYPE set").await.items()[1]),
        ["set"]
    );
    assert!(texts(&resp.line("MGET a text").await)[1].ends_with("xy"));
    assert_eq!(
        store
            .node((1, 0))
            .node()
            .fence()
            .state()
            .unwrap()
            .intents
            .len(),
        1
    );
    store.heal();
    assert_eq!(transaction.await.unwrap().items()[2], Reply::Int(300));
    assert_eq!(resp.line("LINDEX queue -1").await, bulk("x"));
    assert_eq!(with_intent.len(), 4);
    assert!(with_intent == scan().await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_transaction_writes_nothing_without_permission_or_without_a_shard() {
    let mut store = Store::split_at_m([1, 1]).await;
    let mut resp = store.resp((0, 0)).await;
    assert_eq!(resp.line("MSET a 1 y 1 z 1").await, ok());
    store.require_login().await;
    let grants = ["write:default/a", "read:default/a", "read:default/y"];
    store.create_user("limited", &grants).await;
    let mut resp = store.resp_as((0, 0), "limited").await;
    let script = "redis.call('INCR', 'a') redis.call('GET', 'y') return redis.call(unpack(ARGV))";
    for command in [["GET", "z"], ["INCR", "y"], ["KEYS", "*"]] {
        let reply = resp
            .run(&[&["EVAL", script, "0"], &command[..]].concat())
            .await;
        assert!(matches!(reply, Reply::Error(_)), "{reply:?}");
    }
    assert_eq!(
        resp.run(&["EVAL", script, "0", "GET", "a"]).await,
        bulk("2")
    );
    store.stop_shard(1).await;
    let reply = multi(&mut resp, &["INCR a", "GET y"]).await;
    assert_error(&reply, Code::NoLeader.resp_prefix());
    assert_error(&reply, "shard 1");
    assert_eq!(resp.line("GET a").await, bulk("2"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn waits_for_undeclared_keys_do_not_use_up_the_time_limit_of_a_script() {
    let store = Store::split_at_m([1, 1]).await;
    let mut resp = store.resp((0, 0)).await;
    // Together the fetches take longer than a script may run.
    store.filter_calls(|_, _, call| {
        if call[1] == ENTRIES_CALL {
            std::thread::sleep(Duration::from_millis(100));
        }
        Fate::Deliver
    });
    let script =
        "redis.call('INCR', 'a') for n = 1, 110 do redis.call('INCR', 'z' .. n) end return 1";
    assert_eq!(resp.run(&["EVAL", script, "0"]).await, Reply::Int(1));
    assert_eq!(texts(&resp.line("MGET a z1 z110").await), ["1", "1", "1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_loop_in_a_script_fetches_each_large_page_once() {
    let store = Store::split_at_m([1, 1]).await;
    let mut resp = store.resp((0, 0)).await;
    let pairs: Vec<_> = (0..3_000).map(|n| format!("z{n} 1")).collect();
    assert_eq!(resp.line(&format!("MSET {}", pairs.join(" "))).await, ok());
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    store.filter_calls(move |_, _, call| {
        counted.fetch_add(
            usize::from(SCAN_CALLS.contains(&call[1])),
            Ordering::Relaxed,
        );
        Fate::Deliver
    });
    let script = "local keys, cursor = 0, '0' repeat local page = redis.call('SCAN', cursor, 'COUNT', ARGV[1]) \
                  keys, cursor = keys + #page[2], page[1] until cursor == '0' return keys";
    // The first fetch of a scan covers a small page, but not a large one.
    assert_eq!(resp.run(&["EVAL", script, "0", "150"]).await.int(), 3_000);
    let small = calls.swap(0, Ordering::Relaxed);
    assert_eq!(resp.run(&["EVAL", script, "0", "300"]).await.int(), 3_000);
    let large = calls.load(Ordering::Relaxed);
    assert!(4 * large < 3 * small, "{large} and {small} calls");
}

/// The usual "store an object, and add its ID to an index". Each transaction reads another part of the collection.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn transactions_that_add_to_a_large_collection_share_their_commits() {
    const CLIENTS: usize = 100;
    const ROUNDS: usize = 3;
    const ELEMENTS: usize = 10_000;
    let store = Store::configured(&[1, 1], |_, config| {
        config.request_timeout = Duration::from_secs(240);
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    let mut clients = join_all((0..CLIENTS).map(|_| store.resp((0, 0)))).await;
    let log_entries = || -> u64 {
        let last_index = |at| store.node(at).node().status().last_index.unwrap();
        store.all_nodes().into_iter().map(last_index).sum()
    };
    let scattered = |n: usize| (n as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    // The objects of all clients together can exceed the batch of one group.
    for (add, count, words, object_bytes) in [
        ("SADD set", "SCARD set", 1, 1),
        ("HSET hash", "HLEN hash", 2, 1),
        ("ZADD zset", "ZCOUNT zset -inf +inf", 2, 1),
        ("SADD large", "SCARD large", 1, 16 << 10),
    ] {
        let element = |n: usize| vec![scattered(n).to_string(); words].join(" ");
        fill(&mut clients[0], add, ELEMENTS, element).await;
        let entries_before = log_entries();
        for round in 0..ROUNDS {
            let store_object = async |(client, resp): (usize, &mut Resp)| {
                let n = ELEMENTS + round * CLIENTS + client;
                let object = format!("SET a/{n} {}", "v".repeat(object_bytes));
                let other_object = format!("SET z/{n} v");
                let index = format!("{add} {}", element(n));
                let executed = multi(resp, &[&object, &other_object, &index]).await;
                assert_eq!(executed, Reply::Array(vec![ok(), ok(), Reply::Int(1)]));
            };
            join_all(clients.iter_mut().enumerate().map(store_object)).await;
        }
        // A transaction that commits alone takes at least three.
        let entries = log_entries() - entries_before;
        assert!(entries < (CLIENTS * ROUNDS) as u64, "{add}: {entries}");
        let total = (ELEMENTS + CLIENTS * ROUNDS) as i64;
        assert_eq!(clients[0].line(count).await, Reply::Int(total));
    }
    assert_no_problems(&store).await;
}
