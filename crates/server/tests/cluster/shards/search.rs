//! Secondary indexes over shards: beside transactions, moves, failovers and restricted users.

use std::sync::atomic::{AtomicBool, Ordering};

use firn_io::rng::Rng;
use firn_testkit::resp::{Reply, Resp};
use firn_testkit::server::{Running, Store};
use firn_testkit::size::sized;
use firn_testkit::wait::eventually;

use crate::shards::mover::run;

/// The shards meet at `m`.
const KEYS: [&str; 8] = ["a0", "a1", "a2", "a3", "z0", "z1", "z2", "z3"];
const TAGS: usize = 3;
const CREATE: &str = "FT.CREATE i PREFIX 2 a z SCHEMA g TAG";

async fn search(resp: &mut Resp, query: &str) -> Vec<String> {
    let reply = run(resp, &format!("FT.SEARCH i {query} NOCONTENT")).await;
    let keys: Vec<_> = reply.items()[1..]
        .iter()
        .map(|key| key.text().to_owned())
        .collect();
    assert_eq!(reply.items()[0], Reply::Int(keys.len() as i64));
    keys
}

async fn assert_agrees_with_scan(resp: &mut Resp, when: &str) {
    let mut values = Vec::new();
    for key in KEYS {
        values.push((key, resp.line(&format!("HGET {key} g")).await));
    }
    for tag in (0..TAGS).map(|tag| format!("t{tag}")) {
        let having = values
            .iter()
            .filter(|(_, value)| *value == firn_testkit::resp::bulk(&tag));
        let expected: Vec<_> = having.map(|(key, _)| *key).collect();
        assert_eq!(
            search(resp, &format!("@g:{{{tag}}}")).await,
            expected,
            "{when}"
        );
    }
}

async fn transaction(resp: &mut Resp, lines: &[String]) -> Reply {
    run(resp, "MULTI").await;
    for line in lines {
        run(resp, line).await;
    }
    resp.line("EXEC").await
}

async fn write_at_random(resp: &mut Resp, rng: &mut Rng) -> Vec<String> {
    let [key, other] = [(); 2].map(|()| KEYS[rng.index(KEYS.len())]);
    let set = format!("HSET {key} g t{}", rng.index(TAGS));
    let lines = match rng.index(12) {
        0..=2 => vec![set],
        3 | 4 => vec![
            set,
            format!("HSET {other} g t0 large {}", "x".repeat(5_000)),
        ],
        5 => vec![format!("RENAME {key} {other}")],
        6 => vec![format!("COPY {key} {other} REPLACE")],
        7 => vec![format!("DEL {key} {other}")],
        9 => vec![format!(
            "FIRN.DELRANGE [{} ({}",
            key.min(other),
            key.max(other)
        )],
        10 => vec!["FT._REBUILD i".to_owned()],
        8 => vec![format!("SET {key} text")],
        _ => vec![format!("HPEXPIREAT {key} 1 FIELDS 1 g")],
    };
    // A command may fail, for example on a key of another type.
    match &lines[..] {
        [line] => resp.line(line).await,
        _ => transaction(resp, &lines).await,
    };
    lines
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn searches_agree_with_scans_across_builds_moves_and_a_failover() {
    let mut store = Store::split_at_m([3, 1]).await;
    let mut rng = Rng::new(7);
    let mut resp = store.resp((1, 0)).await;
    for round in 0..6 {
        match round {
            0 => drop(run(&mut resp, CREATE).await),
            1 => drop(store.move_range("default", "a1", "a3", 1).await),
            2 => drop(transaction(&mut resp, &["FT.DROPINDEX i".into(), CREATE.into()]).await),
            3 => {
                let leader = store.leader(0).await;
                store.stop_node(leader).await;
                store.start_node(leader).await;
                resp = store.resp(store.follower(0).await).await;
            }
            4 => drop(store.move_range("default", "a", "z2", 0).await),
            _ => drop(store.move_range("default", "a2", "z1", 1).await),
        }
        assert_agrees_with_scan(&mut resp, &format!("round {round}")).await;
        for _ in 0..sized(4, 12) {
            let lines = write_at_random(&mut resp, &mut rng).await;
            assert_agrees_with_scan(&mut resp, &format!("round {round}, after {:.40}", lines[0]))
                .await;
        }
    }
    // Once the background work is done, the entries alone give the same results.
    for shard in 0..2 {
        let db = store
            .core(store.leader(shard).await)
            .store()
            .engine()
            .clone();
        let entries = db.namespace(firn_replica::index_marks::ENTRIES).unwrap();
        let marks = || firn_engine::ScanOptions::prefix(&[firn_replica::index_marks::QUEUE]);
        eventually("the marks are resolved", async || {
            !db.scan(&entries, marks()).unwrap().next().unwrap()
        })
        .await;
    }
    assert_agrees_with_scan(&mut resp, "at the end").await;
    run(&mut resp, "FT.DROPINDEX i DD").await;
    for key in KEYS {
        assert_ne!(run(&mut resp, &format!("TYPE {key}")).await.text(), "hash");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_sees_a_transaction_over_shards_entirely_or_not_at_all() {
    let store = Store::split_at_m([1, 1]).await;
    let mut writer = store.resp((0, 0)).await;
    let mut reader = store.resp((1, 0)).await;
    run(&mut writer, CREATE).await;
    run(&mut writer, "HSET a0 g token").await;
    let is_done = AtomicBool::new(false);
    let write = async {
        for round in 0..60 {
            let (from, to) = if round % 2 == 0 {
                ("a0", "z0")
            } else {
                ("z0", "a0")
            };
            let moved = transaction(
                &mut writer,
                &[format!("HSET {from} g none"), format!("HSET {to} g token")],
            )
            .await;
            assert_eq!(moved.items().len(), 2);
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let read = async {
        while !is_done.load(Ordering::Relaxed) {
            assert_eq!(search(&mut reader, "@g:{token}").await.len(), 1);
        }
    };
    tokio::join!(write, read);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_needs_permissions_on_every_prefix_of_an_index() {
    let mut store = Store::split_at_m([1, 1]).await;
    let mut resp = store.resp((0, 0)).await;
    for line in [
        CREATE,
        "FT.CREATE own PREFIX 1 z SCHEMA g TAG",
        "HSET a0 g t",
        "HSET z0 g t",
        "FT.ALIASADD everything i",
    ] {
        run(&mut resp, line).await;
    }
    store.require_login().await;
    store.create_user("reader", &["read:default/z"]).await;
    let mut resp = store.resp_as((0, 0), "reader").await;
    assert_eq!(run(&mut resp, "FT._LIST").await.items().len(), 1);
    assert_eq!(
        run(&mut resp, "FT.SEARCH own * NOCONTENT").await.items()[1].text(),
        "z0"
    );
    for line in [
        "FT.SEARCH i * LIMIT 0 0",
        "FT.INFO i",
        "FT.DROPINDEX own",
        "FT.CREATE new PREFIX 1 z SCHEMA g TAG",
    ] {
        let reply = resp.line(line).await;
        assert!(
            matches!(&reply, Reply::Error(text) if text.starts_with("NOPERM")),
            "{line}: {reply:?}"
        );
    }
    store.create_user("writer", &["write:default/z"]).await;
    let mut resp = store.resp_as((0, 0), "writer").await;
    run(&mut resp, "FT.CREATE new PREFIX 1 z SCHEMA g TAG").await;
    let hiding = resp
        .line("FT.CREATE everything PREFIX 1 z SCHEMA g TAG")
        .await;
    assert!(
        matches!(&hiding, Reply::Error(text) if text.starts_with("NOPERM")),
        "{hiding:?}"
    );
}

/// A single server gets the same writes. Its replies, with their scores, are those of a scan, as the unit tests show.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn totals_pages_and_scores_are_those_of_a_single_server_while_keys_move_and_expire() {
    const QUERIES: [&str; 6] = [
        "* LIMIT 20 5",
        "* SORTBY n DESC LIMIT 3 30",
        "-@g:{t1} LIMIT 0 0",
        "@n>2 SORTBY n",
        "w1|w2 WITHSCORES LIMIT 12 4",
        "w0 WITHSCORES",
    ];
    let store = Store::split_at_m([1, 1]).await;
    let single = Running::start().await;
    let mut clients = [
        store.resp((1, 0)).await,
        Resp::connect(single.resp.unwrap()).await,
    ];
    let mut compare = async |line: &str| {
        assert_eq!(
            run(&mut clients[0], line).await,
            run(&mut clients[1], line).await,
            "{line}"
        );
    };
    compare("FT.CREATE i SCHEMA g TAG n NUMERIC t TEXT").await;
    let mut rng = Rng::new(1);
    let is_done = AtomicBool::new(false);
    let write = async {
        for step in 0..sized(200, 2_000) {
            let key = format!("{}{}", ["a", "k", "z"][rng.index(3)], rng.index(30));
            let [tag, n, first, second] = [3, 6, 3, 9].map(|end| rng.index(end));
            let line = match rng.index(30) {
                0 => format!("FIRN.DELPREFIX {key}"),
                1 => "FT._REBUILD i".to_owned(),
                2 | 3 => format!("DEL {key} z{n}"),
                4 | 5 => format!("PEXPIRE {key} 1"),
                6 => format!("HSET {key} large {n:05000}"),
                7 | 8 => format!("SET {key} text"),
                _ => format!("HSET {key} g t{tag} n {n} t w{first},w{second}"),
            };
            compare(&line).await;
            if line.starts_with("PEXPIRE") {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
            if step % 2 == 0 {
                compare(&format!(
                    "FT.SEARCH i {} RETURN 2 g t",
                    QUERIES[rng.index(QUERIES.len())]
                ))
                .await;
            }
            if line.starts_with("SET") {
                compare(&format!("DEL {key}")).await;
            }
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let moves = async {
        for (start, end, shard) in [("a2", "k2", 1), ("", "", 0), ("k", "", 1)]
            .into_iter()
            .cycle()
        {
            if is_done.load(Ordering::Relaxed) {
                break;
            }
            store.move_range("default", start, end, shard).await;
        }
    };
    tokio::join!(Box::pin(write), Box::pin(moves));
    for shard in 0..2 {
        let redis = store.core((shard, 0)).redis();
        assert_eq!(firn_service::redis::search::verify(redis).unwrap(), []);
    }
    single.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_large_index_is_dropped_with_its_documents_in_steps() {
    let store = Store::split_at_m([1, 1]).await;
    let mut resp = store.resp((1, 0)).await;
    // Sets count against the limit of one transaction, but cost little.
    let fill = "for n = 1, 10001 do redis.call(n % 500 == 0 and 'HSET' or 'SADD', KEYS[1] .. n, 'g', 'x') end";
    for prefix in ["a", "z"] {
        resp.run(&["EVAL", fill, "1", prefix]).await;
    }
    run(&mut resp, CREATE).await;
    let refused = transaction(&mut resp, &["FT.DROPINDEX i DD".into()]).await;
    assert!(refused.items()[0].error().contains("without MULTI"));
    assert_eq!(run(&mut resp, "FT.DROPINDEX i DD").await.text(), "OK");
    assert_eq!(run(&mut resp, "FT._LIST").await.items(), []);
    assert_eq!(
        run(&mut resp, "EXISTS a500 a9500 z500 z9500").await.int(),
        0
    );
    assert_eq!(run(&mut resp, "EXISTS a1 z9999").await.int(), 2);
}
