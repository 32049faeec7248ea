//! What clients leave in memory between their requests stays within the budget.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use firn_engine::Durability;
use firn_engine::ScanOptions;
use firn_io::Env;
use firn_io::clock::ManualClock;
use firn_replica::index_marks::{ENTRIES, QUEUE};
use firn_server::config::Config;
use firn_service::budget::{Table, Tables};
use firn_testkit::resp::{Reply, Resp, encode, ok};
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;

const LIMIT_BYTES: usize = 16 << 20;
/// This many of [`name`] do not fit into a table.
const NAMES: usize = 240;

fn configure(config: &mut Config) {
    config.limits.value_bytes = 1 << 20;
    config.limits.body_bytes = 1 << 20;
    config.limits.inflight_bytes = LIMIT_BYTES as u64;
    config.durability = Durability::Buffered;
}

fn name(n: usize) -> String {
    format!("{n:04}").repeat(8_000)
}

fn tables(server: &Running) -> &Tables {
    server.service.store().budget().tables()
}

async fn connect(server: &Running) -> Resp {
    Resp::connect(server.resp.unwrap()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_tracked_key_is_invalidated_once_although_some_are_evicted() {
    let server = Running::start_with(configure).await;
    let mut client = connect(&server).await;
    client.pipeline(&["HELLO 3", "CLIENT TRACKING ON"]).await;
    let mut invalidated = BTreeSet::new();
    let reads = (0..NAMES).map(|n| format!("GET {}", name(n)));
    let writes = (0..NAMES).map(|n| format!("SET {} v", name(n)));
    for line in reads.chain(writes).chain(["PING".to_owned()]) {
        let mut reply = client.line(&line).await;
        while let Reply::Push(push) = reply {
            assert!(
                push[1]
                    .items()
                    .iter()
                    .all(|key| invalidated.insert(key.text()))
            );
            reply = client.reply().await;
        }
        assert!(tables(&server).bytes(Table::Tracking) < LIMIT_BYTES / 2);
    }
    assert_eq!(invalidated.len(), NAMES);
    assert!(
        server
            .metric(r#"firn_client_table_overflows_total{table="tracking"}"#)
            .await
            > 0
    );
    assert_eq!(
        server
            .metric(r#"firn_client_table_bytes{table="tracking"}"#)
            .await,
        0
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deadlines_that_do_not_fit_get_their_events_and_invalidations() {
    let clock = Arc::new(ManualClock::new(1_800_000_000_000));
    let env = Env {
        clock: clock.clone(),
        ..Env::os(2)
    };
    let server = Running::start_with_env(env, tempfile::tempdir().unwrap(), configure).await;
    let mut client = connect(&server).await;
    let mut subscriber = connect(&server).await;
    subscriber.line("SUBSCRIBE __keyevent@0__:expired").await;
    for n in 0..NAMES {
        // A scan finds the keys before this one, and the changefeed the others.
        if n == NAMES / 2 {
            client.line("CONFIG SET notify-keyspace-events Ex").await;
        }
        assert_eq!(
            client.line(&format!("SET {} v EX 100", name(n))).await,
            ok()
        );
    }
    let last = NAMES - 1;
    client.line(&format!("PERSIST {}", name(last))).await;
    let track = format!("CLIENT TRACKING ON BCAST PREFIX {:04}", last - 1);
    client
        .pipeline(&["SET probe v PX 1", "HELLO 3", &track])
        .await;
    clock.advance(Duration::from_secs(1));
    assert_eq!(subscriber.reply().await.items()[2].text(), "probe");
    let tables = tables(&server);
    assert!(tables.overflows(Table::Expiries) > 0);
    assert!(tables.bytes(Table::Expiries) < LIMIT_BYTES / 2);
    clock.advance(Duration::from_secs(100));
    let mut expected: BTreeSet<_> = (0..last).map(name).collect();
    while !expected.is_empty() {
        assert!(expected.remove(&subscriber.reply().await.items()[2].text()));
    }
    assert!(client.reply().await.items()[1].items()[0].text() == name(last - 1));
    assert_eq!(tables.bytes(Table::Expiries), 0);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_command_waits_in_its_socket_while_others_have_the_memory() {
    let server = Running::start_with(|config| {
        configure(config);
        config.write_timeout = Duration::from_secs(2);
    })
    .await;
    let budget = server.service.store().budget();
    let allowances = budget.free_allowances();
    let command = encode(&[b"SET", b"key", name(0).as_bytes()]);
    let mut held = Vec::new();
    while let Ok(allowance) = budget.allowance().await {
        held.push(allowance);
    }
    let mut refused = connect(&server).await;
    refused.send(&command).await;
    assert!(
        refused
            .reply()
            .await
            .error()
            .contains("limits.inflight_bytes")
    );
    let mut client = connect(&server).await;
    assert_eq!(client.line("GET key").await, Reply::Null);
    client.send(&command.repeat(3)).await;
    held.swap_remove(0);
    for _ in 0..3 {
        assert_eq!(client.reply().await, ok());
    }
    drop(held);
    eventually("an idle client has no allowance", async || {
        budget.free_allowances() == allowances
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_stall_or_block_give_their_allowances_back() {
    let server = Running::start_with(configure).await;
    let count = 2 * server.service.store().budget().free_allowances();
    let set = encode(&[b"SET", b"key", name(0).as_bytes()]);
    let mut workers = Vec::new();
    let mut stalled = Vec::new();
    for _ in 0..count {
        let mut client = connect(&server).await;
        client.send(&set[..set.len() / 2]).await;
        stalled.push(client);
        let mut worker = connect(&server).await;
        worker.send(&[&set[..], b"BLPOP jobs 0\r\n"].concat()).await;
        assert_eq!(worker.reply().await, ok());
        workers.push(worker);
    }
    for client in &mut stalled {
        client.send(&set[set.len() / 2..]).await;
        assert_eq!(client.reply().await, ok());
        assert!(client.run(&["LPUSH", "jobs", &name(1)]).await.int() > 0);
    }
    for worker in &mut workers {
        assert!(worker.reply().await.items()[1].text() == name(1));
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_and_watched_keys_are_refused_and_released() {
    let server = Running::start_with(configure).await;
    for (command, undo, table) in [
        ("SUBSCRIBE", "UNSUBSCRIBE", Table::Subscriptions),
        ("PSUBSCRIBE", "RESET", Table::Subscriptions),
        (
            "CLIENT TRACKING ON BCAST PREFIX",
            "CLIENT TRACKING OFF",
            Table::Subscriptions,
        ),
        ("WATCH", "UNWATCH", Table::WatchedKeys),
        ("WATCH", "RESET", Table::WatchedKeys),
    ] {
        let mut client = connect(&server).await;
        let mut last = ok();
        for n in 0..=LIMIT_BYTES / name(0).len() {
            last = client.line(&format!("{command} {}", name(n))).await;
            if matches!(last, Reply::Error(_)) {
                break;
            }
        }
        assert!(last.error().contains("limits.inflight_bytes"));
        let modest = connect(&server).await.line(&format!("{command} a")).await;
        assert!(!matches!(modest, Reply::Error(_)));
        drop(client);
        eventually("the client has left", async || {
            tables(&server).bytes(table) == 0
        })
        .await;
        let mut client = connect(&server).await;
        client.line(&format!("{command} {}", name(0))).await;
        assert!(tables(&server).bytes(table) > 0);
        client.line(undo).await;
        eventually(undo, async || tables(&server).bytes(table) == 0).await;
    }
    let pop = format!("BLPOP {}1", "k ".repeat(20_000));
    let refused = connect(&server).await.line(&pop).await;
    assert!(refused.error().contains("limits.inflight_bytes"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_and_cursors_are_evicted() {
    let server = Running::start_with(configure).await;
    let mut client = connect(&server).await;
    client.line(&format!("MSET {} v z v", name(0))).await;
    let mut ids = Vec::new();
    for n in 0..NAMES {
        let source = format!("return {n} -- {}", name(n));
        ids.push(client.run(&["SCRIPT", "LOAD", &source]).await.text());
        let cursor = client.line("SCAN 0 COUNT 1").await.items()[0].text();
        let page = client.run(&["SCAN", &cursor]).await;
        assert_eq!(page.items()[1].items()[0].text(), "z");
    }
    // A loaded script is also in the store.
    for (n, id) in (0..).zip(ids) {
        assert_eq!(client.run(&["EVALSHA", &id, "0"]).await.int(), n);
    }
    let tables = tables(&server);
    assert!(tables.overflows(Table::Scripts) > 0 && tables.overflows(Table::Cursors) > 0);
    assert!(tables.total_bytes() <= LIMIT_BYTES / 4 * 3);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_counts_its_hits() {
    let server = Running::start_with(configure).await;
    let mut client = connect(&server).await;
    client.line("FT.CREATE i SCHEMA n NUMERIC").await;
    for n in 0..200 {
        client.line(&format!("HSET {n:01000} n {n}")).await;
    }
    let budget = server.service.store().budget();
    let db = server.service.store().engine().clone();
    eventually("the upkeep has finished", async || {
        let is_built = client.line("FT.INFO i").await.items()[41].int() == 0;
        let marks = ScanOptions::prefix(&[QUEUE]);
        is_built
            && !db
                .scan(&db.namespace(ENTRIES).unwrap(), marks)
                .unwrap()
                .next()
                .unwrap()
            && budget.used_bytes() == 0
    })
    .await;
    let other_command = budget.account();
    other_command.add(LIMIT_BYTES).unwrap();
    let search = |range| ["FT.SEARCH", "i", range, "NOCONTENT", "LIMIT", "0", "200"];
    assert!(
        client
            .run(&search("@n:[0 199]"))
            .await
            .error()
            .contains("try again later")
    );
    assert_eq!(client.run(&search("@n:[0 9]")).await.items()[0].int(), 10);
    drop(other_command);
    assert_eq!(
        client.run(&search("@n:[0 199]")).await.items()[0].int(),
        200
    );
    eventually("the reply is released", async || budget.used_bytes() == 0).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_smallest_budget_holds_100_000_subscriptions() {
    let server = Running::start_with(configure).await;
    let mut client = connect(&server).await;
    for part in 0..100 {
        let names: Vec<_> = (0..1_000).map(|n| format!("{part:018}{n:018}")).collect();
        let mut reply = client.line(&format!("SUBSCRIBE {}", names.join(" "))).await;
        assert_eq!(reply.items()[1].text(), names[0]);
        for _ in 1..names.len() {
            reply = client.reply().await;
        }
        assert_eq!(reply.items()[2].int(), (part + 1) * 1_000);
    }
    server.stop().await;
}
