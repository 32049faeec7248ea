//! Redis commands in a sharded store. Unless a test moves them, shard 1 owns the keys from `m` on.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use firn_service::redis::{database_name, import};
use firn_testkit::resp::{Reply, Resp, bulk, encode, ok};
use firn_testkit::server::{Fate, Store};
use firn_testkit::wait::eventually;
use serde_json::json;

use crate::redis::scripts::check_shards;

/// The kind of the call between shards that runs commands.
const COMMAND_CALL: u8 = 20;

pub(super) fn texts(reply: &Reply) -> Vec<String> {
    reply.items().iter().map(Reply::text).collect()
}

#[track_caller]
pub(super) fn assert_error(reply: &Reply, fragment: &str) {
    assert!(reply.error().contains(fragment), "{reply:?}");
}

/// Runs commands as a transaction, and returns the reply of `EXEC`.
pub(super) async fn multi(resp: &mut Resp, lines: &[&str]) -> Reply {
    let lines = [&["MULTI"], lines, &["EXEC"]].concat();
    resp.pipeline(&lines).await.pop().unwrap()
}

async fn send(resp: &mut Resp, line: &str) {
    let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
    resp.send(&encode(&words)).await;
}

/// The scripts have every data command, with the replies of a store without shards. Shard 0 has none of their keys.
async fn check_every_command(multi: bool) {
    let store = Store::start(&[1, 1, 1]).await;
    let mut resp = store.resp((0, 0)).await;
    for db in 0..16 {
        assert_eq!(resp.line(&format!("SELECT {db}")).await, ok());
        store.move_range(&database_name(db), "", "~", 1).await;
    }
    let nodes = [(2, 0), (0, 0)].map(|at| store.protocols(at).resp);
    check_shards(nodes.into(), multi).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn every_command_replies_through_another_shard_as_without_shards() {
    check_every_command(false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn every_command_replies_in_a_transaction_over_shards_as_without_shards() {
    check_every_command(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_on_keys_and_ranges_work_over_shards() {
    let store = Store::split_at_m([1, 1]).await;
    for at in store.all_nodes() {
        let mut resp = store.resp(at).await;
        assert_eq!(resp.line("RANDOMKEY").await, Reply::Null);
        // The second `MSET` joins a pipeline for the executor.
        let lines = [
            "MSET a 1 z 2",
            "INCR b",
            "MSET c 3 y 4",
            "INCR x",
            "INCR b",
            "GET y",
        ];
        let replies: Vec<_> = resp.pipeline(&lines).await;
        let expected = [
            ok(),
            Reply::Int(1),
            ok(),
            Reply::Int(1),
            Reply::Int(2),
            bulk("4"),
        ];
        assert_eq!(replies, expected);
        assert_eq!(resp.line("HSET hash f v").await, Reply::Int(1));
        assert_eq!(resp.line("RPUSH queue 1 2").await, Reply::Int(2));
        let values = vec![bulk("2"), Reply::Null, Reply::Null, bulk("1"), bulk("2")];
        assert_eq!(resp.line("MGET z queue no a z").await, Reply::Array(values));
        assert_eq!(resp.line("EXISTS a a queue no").await, Reply::Int(3));
        assert_eq!(resp.line("DBSIZE").await, Reply::Int(8));
        eventually("INFO counts both shards", async || {
            resp.line("INFO keyspace")
                .await
                .text()
                .contains("db0:keys=8,")
        })
        .await;
        let all = ["a", "b", "c", "hash", "queue", "x", "y", "z"];
        assert_eq!(texts(&resp.line("KEYS *").await), all);
        assert_eq!(texts(&resp.line("KEYS [az]").await), ["a", "z"]);
        let (mut cursor, mut scanned) = ("0".to_owned(), Vec::new());
        while scanned.is_empty() || cursor != "0" {
            let page = resp.line(&format!("SCAN {cursor} COUNT 3")).await;
            cursor = page.items()[0].text();
            scanned.extend(texts(&page.items()[1]));
        }
        assert_eq!(scanned, all);
        assert_eq!(
            texts(&resp.line("SCAN 0 TYPE list").await.items()[1]),
            ["queue"]
        );
        let page = resp.line("FIRN.RANGE (b + REV LIMIT 5 KEYSONLY").await;
        assert_eq!(page.items()[0], bulk("(hash"));
        assert_eq!(texts(&page.items()[1]), ["z", "y", "x", "queue", "hash"]);
        let mut sides = BTreeSet::new();
        eventually("RANDOMKEY has chosen both shards", async || {
            sides.insert(resp.line("RANDOMKEY").await.text().as_str() < "m");
            sides.len() == 2
        })
        .await;
        assert_eq!(resp.line("DEL a a queue no z").await, Reply::Int(3));
        assert_eq!(resp.line("UNLINK a z").await, Reply::Int(0));
        assert_eq!(resp.line("FIRN.DELRANGE [c (y").await, ok());
        assert_eq!(texts(&resp.line("KEYS *").await), ["b", "y"]);
        let reply = store
            .post(at, "/v1/command", json!(["MSET", "d", "5", "w", "6"]))
            .await;
        assert_eq!(reply.status, 200, "{}", reply.text());
        assert_eq!(texts(&resp.line("MGET d w").await), ["5", "6"]);
        assert_eq!(resp.line(["FLUSHDB", "FLUSHALL"][at.0]).await, ok());
        assert_eq!(resp.line("DBSIZE").await, Reply::Int(0));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_connection_reads_its_own_writes_on_a_follower() {
    let store = Store::split_at_m([3, 1]).await;
    let mut resp = store.resp(store.follower(0).await).await;
    for mode in ["READWRITE", "READONLY"] {
        assert_eq!(resp.line(mode).await, ok());
        for round in 0..20 {
            let (set, mset) = (
                format!("SET a {round}"),
                format!("MSET b {round} z {round}"),
            );
            let lines = [
                "GET a", &set, "GET a", &mset, "GET b", "GET z", "DEL a z", "EXISTS a",
            ];
            let replies = resp.pipeline(&lines).await;
            for at in [2, 4, 5] {
                assert_eq!(replies[at], bulk(&round.to_string()), "{mode}");
            }
            assert_eq!(replies[6..], [Reply::Int(2), Reply::Int(0)], "{mode}");
        }
    }
}

/// Counts, appends and runs a transaction until `stop` is set. Returns the number of rounds.
async fn work(mut resp: Resp, name: String, stop: Arc<AtomicBool>, done: Arc<AtomicUsize>) -> i64 {
    let mut round = 0;
    while !stop.load(Ordering::Relaxed) {
        round += 1;
        let (incr, push) = (
            format!("INCR {name}:count"),
            format!("RPUSH {name}:list {round:0200}"),
        );
        let replies = resp
            .pipeline(&[&incr, &push, &format!("LLEN {name}:list")])
            .await;
        assert_eq!(replies, vec![Reply::Int(round); 3]);
        let fields = ["a", "b"].map(|field| format!("HINCRBY {name}:hash {field} 1"));
        let replies = multi(&mut resp, &[&fields[0], &fields[1]]).await;
        assert_eq!(replies, Reply::Array(vec![Reply::Int(round); 2]));
        assert!(resp.line("INCR shared").await.int() >= round);
        assert_eq!(
            resp.line(&format!("GET {name}:count")).await.text(),
            round.to_string()
        );
        done.fetch_add(1, Ordering::Relaxed);
    }
    round
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn commands_run_exactly_once_while_keys_move_and_a_leader_stops() {
    let mut store = Store::split_at_m([3, 3]).await;
    let (stop, done) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
    let nodes = [
        store.leader(0).await,
        store.follower(0).await,
        store.follower(1).await,
    ];
    let mut workers = Vec::new();
    for (index, at) in nodes.into_iter().enumerate() {
        let (resp, name) = (store.resp(at).await, format!("worker{index}"));
        workers.push(tokio::spawn(work(resp, name, stop.clone(), done.clone())));
    }
    let progress = async || {
        let from = done.load(Ordering::Relaxed);
        eventually("the workers go on", async || {
            done.load(Ordering::Relaxed) >= from + 15 || workers.iter().any(|w| w.is_finished())
        })
        .await;
    };
    let mut resp = store.resp(nodes[0]).await;
    eventually("all keys exist", async || {
        resp.line("DBSIZE").await == Reply::Int(10)
    })
    .await;
    for to in [0, 1, 0, 1] {
        progress().await;
        let moved = AtomicBool::new(false);
        let moving = async {
            store.move_range("default", "m", "", to).await;
            moved.store(true, Ordering::Relaxed);
        };
        let counting = async {
            while !moved.load(Ordering::Relaxed) {
                assert_eq!(resp.line("DBSIZE").await, Reply::Int(10));
            }
        };
        tokio::join!(moving, counting);
    }
    let leader = store.leader(1).await;
    assert!(!nodes.contains(&leader));
    store.stop_node(leader).await;
    progress().await;
    stop.store(true, Ordering::Relaxed);
    let mut rounds = 0;
    for worker in workers {
        rounds += worker.await.unwrap();
    }
    assert_eq!(resp.line("GET shared").await.text(), rounds.to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_with_a_lost_message_is_resolved_at_the_old_owner() {
    let store = Store::start(&[1, 1, 1]).await;
    store.move_range("default", "m", "", 1).await;
    let mut resp = store.resp((0, 0)).await;
    let rounds = [(Fate::LoseReply, 2), (Fate::LoseRequest, 1)];
    for (count, (fate, to)) in (1..).zip(rounds) {
        assert_eq!(resp.line("EXISTS no").await, Reply::Int(0));
        // The first call is lost, and its retries are refused until the key has moved.
        let calls = Arc::new(AtomicUsize::new(0));
        let seen = Arc::clone(&calls);
        store.filter_calls(move |_, _, request| match request[1] {
            COMMAND_CALL if seen.fetch_add(1, Ordering::Relaxed) == 0 => fate,
            COMMAND_CALL => Fate::Refuse,
            _ => Fate::Deliver,
        });
        send(&mut resp, "INCR z").await;
        eventually("the command is retried", async || {
            calls.load(Ordering::Relaxed) > 1
        })
        .await;
        store.move_range("default", "m", "", to).await;
        store.heal();
        assert_eq!(resp.reply().await, Reply::Int(count));
        assert_eq!(resp.line("GET z").await.text(), count.to_string());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_notes_the_version_at_the_owner() {
    let store = Store::split_at_m([1, 1]).await;
    let (mut resp, mut other) = (store.resp((0, 0)).await, store.resp((1, 0)).await);
    assert_eq!(resp.line("SET z 1").await, ok());
    assert_eq!(resp.line("WATCH z y").await, ok());
    assert_eq!(multi(&mut resp, &["INCR z"]).await.items(), [Reply::Int(2)]);
    for change in ["INCR z", "SET y 1"] {
        assert_eq!(resp.line("WATCH z y").await, ok());
        other.line(change).await;
        assert_eq!(multi(&mut resp, &["INCR z"]).await, Reply::NullArray);
    }
    assert_eq!(resp.line("WATCH z").await, ok());
    store.move_range("default", "m", "", 0).await;
    assert_eq!(multi(&mut resp, &["INCR z"]).await.items(), [Reply::Int(4)]);
    assert_eq!(resp.line("GET z").await, bulk("4"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn scripts_and_functions_run_in_every_shard() {
    let mut store = Store::split_at_m([1, 1]).await;
    let (mut first, mut second) = (store.resp((0, 0)).await, store.resp((1, 0)).await);
    let source = "return redis.call('INCR', KEYS[1])";
    let sha = second.run(&["SCRIPT", "LOAD", source]).await.text();
    assert_eq!(first.run(&["EVALSHA", &sha, "1", "z"]).await, Reply::Int(1));
    assert_eq!(first.line("SCRIPT FLUSH").await, ok());
    for resp in [&mut first, &mut second] {
        for key in ["a", "z"] {
            assert_error(&resp.run(&["EVALSHA", &sha, "1", key]).await, "NOSCRIPT");
        }
    }
    // Only shard 0 has seen the script.
    assert_eq!(first.run(&["EVAL", source, "1", "a"]).await, Reply::Int(1));
    assert_eq!(first.run(&["EVALSHA", &sha, "1", "z"]).await, Reply::Int(2));
    let library = "#!lua name=lib\nredis.register_function('up', function(k) return redis.call('INCR', k[1]) end)";
    assert_eq!(
        second.run(&["FUNCTION", "LOAD", library]).await,
        bulk("lib")
    );
    assert_eq!(first.line("FCALL up 1 z").await, Reply::Int(3));
    assert_eq!(second.line("FCALL up 1 a").await, Reply::Int(2));

    let mut killer = store.resp((0, 0)).await;
    first
        .send(&encode(&[b"EVAL", b"while true do end", b"1", b"z"]))
        .await;
    tokio::select! {
        reply = first.reply() => assert_error(&reply, "SCRIPT KILL"),
        () = eventually("the script is killed", async || killer.line("SCRIPT KILL").await == Reply::Null) => {}
    }

    store.stop_shard(0).await;
    let script = "return redis.call('INCRBY', KEYS[1], 10)";
    assert_eq!(
        second.run(&["EVAL", script, "1", "z"]).await,
        Reply::Int(13)
    );
    let replies = second.pipeline(&["FCALL up 1 z", "INCR a", "INCR z"]).await;
    assert_error(&replies[1], "shard 0");
    assert!(replies[1].error().matches("node 1 at").count() <= 1);
    assert_eq!([replies[0].int(), replies[2].int()], [14, 15]);
    assert!(
        second
            .line("INFO keyspace")
            .await
            .text()
            .contains("shards_not_counted:1")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn permissions_and_command_rules_hold_in_another_shard() {
    let mut store = Store::split_at_m([1, 1]).await;
    store.require_login().await;
    let mut admin = store.resp((0, 0)).await;
    let rules = "ACL SETUSER app on >app ~app:* ~web:* +@all -hset";
    assert_eq!(admin.line(rules).await, ok());
    assert_eq!(admin.line("MSET secret 1 zone 2").await, ok());
    let mut resp = store.resp_as((0, 0), "app").await;
    assert_eq!(resp.line("INCR web:n").await, Reply::Int(1));
    assert_eq!(resp.line("MSET app:a 1 web:a 2").await, ok());
    assert_eq!(texts(&resp.line("MGET app:a web:a").await), ["1", "2"]);
    assert_eq!(texts(&resp.line("KEYS web:*").await), ["web:a", "web:n"]);
    for line in [
        "GET secret",
        "INCR secret",
        "HSET web:h f v",
        "MGET app:a secret",
        "EXISTS app:a secret",
        "DEL app:a secret",
        "WATCH secret",
        "KEYS *",
        "SCAN 0",
        "FIRN.PREFIX s",
        "DBSIZE",
        "RANDOMKEY",
        "FLUSHDB",
        "FIRN.DELPREFIX s",
        "SCRIPT KILL",
        "FUNCTION FLUSH",
    ] {
        assert_error(&resp.line(line).await, "NOPERM");
    }
    let run = |script| ["EVAL", script, "1", "web:h"];
    assert_error(
        &resp.run(&run("return redis.call('GET', 'secret')")).await,
        "NOPERM",
    );
    let denied = resp
        .run(&run("return redis.call('HSET', KEYS[1], 'f', 'v')"))
        .await;
    assert_error(&denied, "no permissions to run the 'hset' command");
    assert_eq!(admin.line("DBSIZE").await, Reply::Int(5));
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_reach_the_subscribers_of_all_shards_in_order() {
    let store = Store::split_at_m([1, 3]).await;
    let mut subscribers = Vec::new();
    for at in store.all_nodes() {
        let mut subscriber = store.resp(at).await;
        subscriber.line("SUBSCRIBE news").await;
        subscribers.push(subscriber);
    }
    let mut resp = store.resp((0, 0)).await;
    resp.pipeline(&["PUBLISH news 1", "PUBLISH news 2"]).await;
    multi(&mut resp, &["PUBLISH news 3"]).await;
    resp.run(&["EVAL", "redis.call('PUBLISH', 'news', 4)", "1", "z"])
        .await;
    let script = json!(["EVAL", "redis.call('PUBLISH', 'news', 5)", "0"]);
    assert_eq!(store.post((0, 0), "/v1/command", script).await.status, 200);
    for subscriber in &mut subscribers {
        for number in 1..=5 {
            assert_eq!(texts(&subscriber.reply().await)[2], number.to_string());
        }
    }
}

/// Sends a batch of commands as the follower `owner`. Its state is its sequence number.
async fn apply_import(resp: &mut Resp, owner: &str, sequence: u64, lines: &[&str]) -> Reply {
    let mut batch = import::batch::HEADER.to_vec();
    for line in lines {
        import::batch::put_command(&mut batch, &Vec::from_iter(line.split(' ')));
    }
    let sequence = sequence.to_string().into_bytes();
    let words: [&[u8]; 6] = [
        b"FIRN.IMPORT",
        b"APPLY",
        &batch,
        owner.as_bytes(),
        &sequence,
        &sequence,
    ];
    resp.send(&encode(&words)).await;
    resp.reply().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_of_a_follower_is_applied_once_through_any_shard() {
    let store = Store::split_at_m([3, 1]).await;
    let mut near = store.resp(store.follower(0).await).await;
    let mut far = store.resp((1, 0)).await;
    assert_eq!(far.line("FIRN.IMPORT CLAIM me").await, bulk(""));
    let both = ["INCR z", "INCR a"];
    assert_eq!(apply_import(&mut far, "me", 1, &both).await, ok());
    assert_eq!(apply_import(&mut near, "me", 1, &both).await, ok());
    assert_eq!(apply_import(&mut near, "me", 2, &["INCR z"]).await, ok());
    store.move_range("default", "", "m", 1).await;
    assert_eq!(apply_import(&mut far, "me", 2, &["INCR z"]).await, ok());
    assert_error(
        &apply_import(&mut far, "me", 1, &both).await,
        import::OUT_OF_SEQUENCE,
    );
    let failing = ["INCR a", "LPUSH z x"];
    assert_error(
        &apply_import(&mut far, "me", 3, &failing).await,
        "WRONGTYPE",
    );
    assert_eq!(near.line("FIRN.IMPORT CLAIM other").await, bulk("2"));
    assert_error(
        &apply_import(&mut far, "me", 3, &both).await,
        import::FENCED,
    );
    assert_eq!(texts(&far.line("MGET a z").await), ["1", "2"]);
    let foreign = far.run(&["FIRN.IMPORT", "FOREIGN", "default", ""]).await;
    assert_error(&foreign, import::UNKNOWN_WRITER);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_over_releases_the_keys_and_fields_of_all_shards() {
    const FIELDS: usize = 1_200;
    const AT_MS: u64 = 4_000_000_000_000;
    let store = Store::split_at_m([1, 1]).await;
    let mut resp = store.resp((1, 0)).await;
    let held = import::held::hold(AT_MS).unwrap();
    let names = Vec::from_iter((0..FIELDS).map(|n| format!("f{n}"))).join(" ");
    let pairs = names.replace(' ', " 1 ") + " 1";
    for line in [
        format!("SET a 1 PXAT {held}"),
        format!("SET z 1 PXAT {held}"),
        format!("HSETEX b PXAT {held} FIELDS 1 f 1"),
        format!("HSETEX y PXAT {held} FIELDS {FIELDS} {pairs}"),
        "SADD set 1".into(),
    ] {
        assert!(!matches!(resp.line(&line).await, Reply::Error(_)));
    }
    let mut cursor = Vec::new();
    let mut found = 0;
    loop {
        resp.send(&encode(&[b"FIRN.IMPORT", b"RELEASE", b"default", &cursor]))
            .await;
        let Reply::Bulk(reply) = resp.reply().await else {
            panic!("RELEASE failed");
        };
        let page = import::Page::decode(&reply).unwrap();
        found += page.found as usize;
        cursor = page.cursor;
        if cursor.is_empty() {
            break;
        }
    }
    assert_eq!(found, FIELDS + 3);
    let real = Reply::Int(AT_MS as i64);
    assert_eq!(resp.line("PEXPIRETIME a").await, real);
    assert_eq!(resp.line("PEXPIRETIME z").await, real);
    for line in [
        "HPEXPIRETIME b FIELDS 1 f".into(),
        format!("HPEXPIRETIME y FIELDS {FIELDS} {names}"),
    ] {
        assert!(resp.line(&line).await.items().iter().all(|at| *at == real));
    }
}
