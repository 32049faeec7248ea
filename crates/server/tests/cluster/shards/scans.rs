//! Scans and multi-gets over shards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_client::{Client, ScanOptions};
use firn_engine::Durability;
use firn_io::rng::Rng;
use firn_replica::Replicator;
use firn_server::config::Config;
use firn_server::config::listen::{Listener, ListenerApi};
use firn_server::grpc::proto::{RangeRequest, RangeResponse};
use firn_service::error::Result;
use firn_service::expiry::Expiry;
use firn_service::range::{EntryRef, Range};
use firn_service::request::batch::{Action, Op};
use firn_service::request::kv::Condition;
use firn_service::request::scan::{RangeQuery, RangeScan, Sink};
use firn_service::{Consistency, Service};
use firn_testkit::grpc::Rpc;
use firn_testkit::http::raw;
use firn_testkit::server::{At, Fate, Store, basic, retry};
use firn_testkit::wait::eventually;
use futures_util::future::join_all;
use prost::Message as _;
use serde_json::{Value, json};

/// The first bytes of calls between shards: the version, the kind, and the tag of a step.
const STEP: &[u8] = &[1, 4];
const STEP_WITH_ID: &[u8] = &[1, 6];
const PREPARE: &[u8] = &[1, 4, 10];
const READ: &[u8] = &[1, 14];

type Pairs = Vec<(String, String)>;

/// Collects entries.
#[derive(Clone, Default)]
struct Collected {
    pairs: Pairs,
    kinds: Vec<Option<&'static str>>,
    waiting_bytes: usize,
}

impl Sink for Collected {
    fn entry(&mut self, entry: EntryRef<'_>) -> Result<()> {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        let value = entry.value.unwrap_or_default();
        self.pairs.push((text(entry.key), text(value)));
        self.kinds.push(entry.kind);
        self.waiting_bytes += entry.key.len() + value.len();
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    fn needs_types(&self) -> bool {
        true
    }
}

/// An empty bound is unbounded.
fn range(start: &str, end: &str) -> Range {
    let bound = |key: &str| (!key.is_empty()).then(|| key.as_bytes().to_vec());
    Range::new(bound(start), bound(end), None)
}

fn query(start: &str, end: &str) -> RangeQuery {
    RangeQuery {
        namespace: "default".into(),
        range: range(start, end),
        ..RangeQuery::default()
    }
}

fn op(key: &str, action: Action) -> Op {
    Op {
        namespace: None,
        key: key.to_owned().into(),
        action,
        condition: None,
    }
}

fn put(key: &str, value: &str) -> Op {
    let (value, expiry) = (value.to_owned().into(), None);
    op(key, Action::Put { value, expiry })
}

fn pairs(all: &[(&str, &str)]) -> Pairs {
    let all = all.iter();
    all.map(|&(key, value)| (key.into(), value.into()))
        .collect()
}

async fn load(service: &Service, entries: &[(String, String)]) {
    for part in entries.chunks(5_000) {
        retry("load", async || {
            let ops = part.iter().map(|(key, value)| put(key, value)).collect();
            service.batch("default", ops, Durability::Sync).await
        })
        .await;
    }
}

async fn page(service: &Service, query: RangeQuery) -> RangeScan<Collected> {
    let read = async || service.page(query.clone(), Collected::default()).await;
    retry("read a page", read).await
}

/// Reads one chunk of a stream.
async fn advance(scan: &mut Option<Box<RangeScan<Collected>>>) -> Result<bool> {
    let mut running = scan.take().unwrap();
    running.sink.waiting_bytes = 0;
    let (running, outcome) = running.fill_async(64 << 10).await?;
    let is_done = scan.insert(running).is_done();
    outcome.map(|()| is_done)
}

async fn stream(service: &Service, query: RangeQuery) -> RangeScan<Collected> {
    retry("read a stream", async || {
        let scan = service.stream(query.clone(), Collected::default()).await?;
        let mut scan = Some(Box::new(scan));
        while !advance(&mut scan).await? {}
        Ok(*scan.unwrap())
    })
    .await
}

async fn multi_get(service: &Service, keys: &[String]) -> Vec<Option<String>> {
    let keys: Vec<_> = keys.iter().map(|key| key.clone().into()).collect();
    let read = async || (service.multi_get("default", &keys, Consistency::default())).await;
    let found = retry("multi-get", read).await.into_iter();
    found
        .map(|entry| Some(String::from_utf8(entry?.entry.value.into_vec()).unwrap()))
        .collect()
}

fn patient(_: At, config: &mut Config) {
    config.request_timeout = Duration::from_secs(60);
}

fn marks(store: &Store) -> u64 {
    let nodes = store.running_nodes().into_iter();
    nodes
        .map(|at| store.core(at).shards().shard_metrics().unwrap().marks)
        .sum()
}

/// Waits until a node knows who owns all keys.
async fn learn_routes(store: &Store, at: At) {
    page(&store.service(at), query("", "")).await;
}

/// The entries that one page or stream returns from `all`, and whether it has a cursor.
fn limited<'a>(all: &'a [(String, String)], query: &RangeQuery) -> (&'a [(String, String)], bool) {
    let (mut bytes, limit) = (0, query.limit.unwrap_or(u64::MAX) as usize);
    let fits = |(at, (key, value)): &(usize, &(String, String))| {
        bytes += (key.len() + value.len()) as u64;
        *at == 0 || bytes <= query.max_bytes.unwrap_or(u64::MAX)
    };
    let count = all.iter().enumerate().take(limit).take_while(fits).count();
    (&all[..count], count < all.len())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn reads_equal_a_model_over_interleaved_ranges() {
    let store = Store::start(&[1, 1, 1]).await;
    let key = |number: u64| format!("k{number:03}");
    for (start, end, to) in [
        (10, 30, 1),
        (30, 31, 2),
        (45, 60, 2),
        (60, 70, 1),
        (90, 95, 2),
    ] {
        (store.move_range("default", &key(start), &key(end), to)).await;
    }
    let (mut rng, mut model) = (Rng::new(46), BTreeMap::new());
    for number in (0..110).filter(|number| !(55..65).contains(number)) {
        if !rng.one_in(4) {
            model.insert(key(number), "v".repeat(rng.index(40)));
        }
    }
    load(&store.service((0, 0)), &Vec::from_iter(model.clone())).await;
    for _ in 0..80 {
        let service = store.service((rng.index(3), 0));
        let mut bound = || {
            if rng.one_in(3) {
                String::new()
            } else {
                key(rng.below(110))
            }
        };
        let (start, end) = (bound(), bound());
        let mut query = RangeQuery {
            reverse: rng.one_in(2),
            keys_only: rng.one_in(4),
            limit: rng.one_in(2).then(|| rng.between(3, 40)),
            max_bytes: rng.one_in(3).then(|| rng.between(20, 600)),
            consistency: [Consistency::Stale, Consistency::Linearizable][rng.index(4).min(1)],
            ..query(&start, &end)
        };
        let mut all = Vec::from_iter(model.clone());
        all.retain(|(key, _)| *key >= start && (end.is_empty() || *key < end));
        if query.reverse {
            all.reverse();
        }
        if query.keys_only {
            all.iter_mut().for_each(|(_, value)| value.clear());
        }
        let mut rest = &all[..];
        loop {
            let scan = if rng.one_in(2) {
                page(&service, query.clone()).await
            } else {
                stream(&service, query.clone()).await
            };
            let (expected, has_cursor) = limited(rest, &query);
            assert_eq!(scan.sink.pairs, expected, "{query:?}");
            assert_eq!(scan.next_cursor().is_some(), has_cursor, "{query:?}");
            rest = &rest[expected.len()..];
            query.cursor = scan.next_cursor().map(str::to_owned);
            if !has_cursor {
                break;
            }
        }
        let keys: Vec<_> = (0..rng.below(8)).map(|_| key(rng.below(110))).collect();
        let expected: Vec<_> = keys.iter().map(|key| model.get(key).cloned()).collect();
        assert_eq!(multi_get(&service, &keys).await, expected, "{keys:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn totals_are_constant_during_transfers_and_moves() {
    let store = Store::configured(&[3, 1, 1], patient).await;
    store.move_range("default", "account4", "", 1).await;
    let accounts: Vec<_> = (0..8).map(|number| format!("account{number}")).collect();
    let funds: Pairs = accounts.iter().map(|a| (a.clone(), "100".into())).collect();
    load(&store.service((0, 0)), &funds).await;
    let (nodes, is_over) = (store.all_nodes(), AtomicBool::new(false));
    let (transfers, reads) = (AtomicU64::new(0), AtomicU64::new(0));
    let transfer = async |seed| {
        let mut rng = Rng::new(seed);
        while !is_over.load(Ordering::Relaxed) {
            let service = store.service(nodes[rng.index(nodes.len())]);
            let mut ops = Vec::new();
            for (at, amount) in [(rng.index(4), -3), (4 + rng.index(4), 3)] {
                let key = Bytes::from(accounts[at].clone());
                let get =
                    async || (service.get("default", key.clone(), Consistency::default())).await;
                let entry = retry("get", get).await.unwrap();
                let balance: i64 = str::from_utf8(&entry.value).unwrap().parse().unwrap();
                ops.push(Op {
                    condition: Some(Condition::Version(entry.version.0)),
                    ..put(&accounts[at], &(balance + amount).to_string())
                });
            }
            let done = service.batch("default", ops, Durability::Sync).await;
            transfers.fetch_add(done.is_ok().into(), Ordering::Relaxed);
        }
    };
    let audit = async |seed| {
        let mut rng = Rng::new(seed);
        while !is_over.load(Ordering::Relaxed) {
            let service = store.service(nodes[rng.index(nodes.len())]);
            let values =
                |scan: RangeScan<Collected>| scan.sink.pairs.into_iter().map(|pair| pair.1);
            let balances: Vec<String> = match rng.index(3) {
                0 => values(page(&service, query("", "")).await).collect(),
                1 => values(stream(&service, query("", "")).await).collect(),
                _ => Vec::from_iter(multi_get(&service, &accounts).await.into_iter().flatten()),
            };
            let total: i64 = balances.iter().map(|b| b.parse::<i64>().unwrap()).sum();
            assert_eq!((balances.len(), total), (8, 800), "{balances:?}");
            reads.fetch_add(1, Ordering::Relaxed);
        }
    };
    let moves = async {
        for (round, (start, end, to)) in [(2, 4, 2), (4, 6, 0), (0, 3, 1), (5, 8, 2)]
            .iter()
            .enumerate()
        {
            let (start, end) = (format!("account{start}"), format!("account{end}"));
            store.move_range("default", &start, &end, *to).await;
            let has_grown =
                |count: &AtomicU64| count.load(Ordering::Relaxed) > 6 * (round as u64 + 1);
            eventually("transfers and reads go on", async || {
                has_grown(&transfers) && has_grown(&reads)
            })
            .await;
        }
        is_over.store(true, Ordering::Relaxed);
    };
    let (writers, readers) = (
        join_all([1, 2].map(&transfer)),
        join_all([3, 4].map(&audit)),
    );
    tokio::join!(writers, readers, moves);
    assert!(marks(&store) > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_intent_is_judged_by_its_home() {
    // Shard 2 coordinates, and owns none of the keys.
    let store = Store::configured(&[1, 1, 1], patient).await;
    store.move_range("default", "m", "", 1).await;
    let before = pairs(&[
        ("a", "1"),
        ("b", "1"),
        ("c", "1"),
        ("n", "1"),
        ("o", "1"),
        ("z", "1"),
    ]);
    let after = pairs(&[("a", "2"), ("c", "2"), ("o", "1"), ("p", "2")]);
    load(&store.service((0, 0)), &before).await;
    let expiring = |key, at_ms| {
        let (value, expiry) = ("2".into(), Some(Expiry::at(at_ms)));
        op(key, Action::Put { value, expiry })
    };
    let ops = vec![
        put("a", "2"),
        put("bb", "2"),
        op(
            "",
            Action::DeleteRange {
                range: range("b", "o"),
            },
        ),
        put("c", "2"),
        expiring("p", store.core((0, 0)).store().time_ms() + 3_600_000),
        expiring("q", 1_000),
        op("z", Action::Delete),
    ];
    let has_intent = |shard| {
        let state = store.node((shard, 0)).node().fence().state().unwrap();
        !state.intents.is_empty()
    };
    let check = async |expected: &Pairs| {
        let keys = ["a", "b", "bb", "c", "n", "o", "p", "q", "z"].map(String::from);
        let model = BTreeMap::from_iter(expected.clone());
        for service in store.all_nodes().into_iter().map(|at| store.service(at)) {
            for (start, end, reverse) in [
                ("", "", false),
                ("", "", true),
                ("", "m", false),
                ("m", "", true),
            ] {
                let mut expected = expected.clone();
                expected.retain(|(key, _)| &**key >= start && (end.is_empty() || &**key < end));
                if reverse {
                    expected.reverse();
                }
                let query = RangeQuery {
                    reverse,
                    ..query(start, end)
                };
                assert_eq!(page(&service, query.clone()).await.sink.pairs, expected);
                assert_eq!(stream(&service, query).await.sink.pairs, expected);
            }
            for keys in [&keys[..], &keys[..2]] {
                let expected: Vec<_> = keys.iter().map(|key| model.get(key).cloned()).collect();
                assert_eq!(multi_get(&service, keys).await, expected);
            }
        }
        assert!(has_intent(0) && has_intent(1));
    };
    learn_routes(&store, (2, 0)).await;
    for (prepare, expected) in [(Fate::LoseReply, &before), (Fate::Deliver, &after)] {
        // No other step crosses the network, so the intents stay.
        store.filter_calls(move |_, _, call| match call {
            _ if call.starts_with(PREPARE) => prepare,
            _ if call.starts_with(STEP) || call.starts_with(STEP_WITH_ID) => Fate::Refuse,
            _ => Fate::Deliver,
        });
        let (home, ops) = (store.service((2, 0)), ops.clone());
        let write = tokio::spawn(async move { home.batch("default", ops, Durability::Sync).await });
        eventually("the write is prepared or committed", async || {
            let home = store.node((2, 0)).node().fence().state().unwrap();
            let is_committed = home.records.values().any(|record| record.is_committed);
            has_intent(0) && has_intent(1) && (is_committed || prepare != Fate::Deliver)
        })
        .await;
        // Without this, the batch would be tried again.
        write.abort();
        check(expected).await;
        let stale = RangeQuery {
            consistency: Consistency::Stale,
            ..query("", "")
        };
        assert_eq!(page(&store.service((1, 0)), stale).await.sink.pairs, before);
        store.filter_calls(|_, _, call| {
            if call.starts_with(PREPARE) {
                Fate::LoseReply
            } else {
                Fate::Deliver
            }
        });
        eventually("the intents are resolved", async || {
            !has_intent(0) && !has_intent(1)
        })
        .await;
        let resolved = page(&store.service((0, 0)), query("", "")).await;
        assert_eq!(&resolved.sink.pairs, expected);
    }
}

/// Entries of 200 bytes whose keys begin with `a` and `n`.
fn many_entries(count: usize) -> Pairs {
    let entry = |at: usize| {
        (
            format!("{}{at:07}", ["a", "n"][2 * at / count]),
            format!("{at:0192}"),
        )
    };
    (0..count).map(entry).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn ranges_that_wait_for_their_turn_at_a_shard_are_whole() {
    let store = Store::split_at_m([1, 1]).await;
    let service = store.service((0, 0));
    let all = many_entries(800);
    load(&service, &all).await;
    for (start, expected) in [("n", &all[400..]), ("", &all[..])] {
        for snapshot in [false, true] {
            let query = RangeQuery {
                snapshot,
                ..query(start, "")
            };
            let pages = join_all((0..24).map(|_| page(&service, query.clone())));
            let streams = join_all((0..24).map(|_| stream(&service, query.clone())));
            let (pages, streams) = tokio::join!(pages, streams);
            assert!(
                pages
                    .iter()
                    .chain(&streams)
                    .all(|scan| scan.sink.pairs == expected)
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_large_stream_keeps_its_instant_and_a_cursor_survives_a_move() {
    let store = Store::split_at_m([1, 1]).await;
    let (service, all) = (store.service((0, 0)), many_entries(100_000));
    load(&service, &all).await;
    let open = async || service.stream(query("", ""), Collected::default()).await;
    let mut scan = Some(Box::new(retry("open a stream", open).await));
    assert!(!advance(&mut scan).await.unwrap());
    let mut query = RangeQuery {
        limit: Some(10_000),
        max_bytes: Some(16 << 20),
        ..query("a0045000", "")
    };
    let first = page(&service, query.clone()).await;
    assert!(first.sink.pairs == all[45_000..55_000]);

    store.move_range("default", "n0054000", "n0056000", 0).await;
    store.put((1, 0), "n0099999", "changed").await;
    query.cursor = first.next_cursor().map(str::to_owned);
    assert!(page(&store.service((1, 0)), query).await.sink.pairs == all[55_000..65_000]);
    while !advance(&mut scan).await.unwrap() {}
    assert!(scan.unwrap().sink.pairs == all);

    let (keys, values): (Vec<_>, Vec<_>) = all
        .into_iter()
        .step_by(10)
        .map(|(k, v)| (k, Some(v)))
        .unzip();
    assert!(multi_get(&service, &keys).await == values);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_stream_that_loses_its_leader_fails_with_a_cursor_and_a_page_starts_again() {
    let mut store = Store::configured(&[1, 3], patient).await;
    store.move_range("default", "m", "", 1).await;
    let (service, all) = (store.service((0, 0)), many_entries(30_000));
    load(&service, &all).await;
    let (mut scan, leader) = loop {
        let leader = store.leader(1).await;
        let term = store.node(leader).node().status().term;
        let open = async || service.stream(query("", ""), Collected::default()).await;
        let scan = retry("open a stream", open).await;
        // After an election, the pin might be on another node.
        if store.node(leader).node().status().term == term && store.leader(1).await == leader {
            break (Some(Box::new(scan)), leader);
        }
    };
    while scan.as_ref().unwrap().count() <= 15_000 {
        assert!(!advance(&mut scan).await.unwrap());
    }
    store.stop_node(leader).await;
    let error = loop {
        match advance(&mut scan).await {
            Ok(is_done) => assert!(!is_done, "the stream ended without an error"),
            Err(error) => break error,
        }
    };
    assert!(
        error.code == Code::NoLeader && error.detail.contains("shard 1"),
        "{error:?}"
    );
    let scan = scan.unwrap();
    let rest = RangeQuery {
        cursor: Some(scan.next_cursor().unwrap().to_owned()),
        ..query("", "")
    };
    assert!([scan.sink.pairs, stream(&service, rest).await.sink.pairs].concat() == all);

    let refusals = Arc::new(AtomicU64::new(0));
    let left = Arc::clone(&refusals);
    store.filter_calls(move |_, _, call| {
        let take_one =
            || left.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
        if call.starts_with(READ) && take_one().is_ok() {
            Fate::Refuse
        } else {
            Fate::Deliver
        }
    });
    refusals.store(1, Ordering::Relaxed);
    let page = service.page(query("a0014900", ""), Collected::default());
    assert!(page.await.unwrap().sink.pairs == all[14_900..15_900]);
    assert_eq!(refusals.swap(3, Ordering::Relaxed), 0);

    let ndjson = [("accept", "application/x-ndjson")];
    let reply = (store.send((0, 0), "GET", "/v1/range?start=a0014998", &ndjson, b"")).await;
    let lines: Vec<Value> = reply
        .text()
        .lines()
        .map(|l| serde_json::from_str(l).unwrap())
        .collect();
    assert_eq!(
        (lines.len(), &lines[2]["error"]["code"]),
        (3, &json!("no_leader"))
    );
    let cursor = lines[2]["next_cursor"].as_str().unwrap();

    let rpc = Rpc::at(&format!("http://{}", store.protocols((0, 0)).http)).await;
    let request = RangeRequest::default().encode_to_vec();
    let messages = rpc.stream("/firn.v1.KV/Range", tonic::Request::new(request.into()));
    let (mut messages, mut last) = (messages.await.unwrap(), RangeResponse::default());
    let status = loop {
        match messages.message().await {
            Ok(message) => last = RangeResponse::decode(message.expect("no error")).unwrap(),
            Err(status) => break status,
        }
    };
    assert_eq!(status.code(), tonic::Code::Unavailable);
    assert!(!last.next_cursor.is_empty());

    let client = Client::connect(&store.protocols((0, 0)).http.to_string()).unwrap();
    let mut export = client.scan(ScanOptions::range("a0014999", "z")).snapshot();
    assert!(export.next().await.unwrap().is_some());
    assert_eq!(
        export.next().await.unwrap_err().code(),
        Some(Code::NoLeader)
    );

    let target = format!("/v1/range?start=a0014998&limit=1&cursor={cursor}");
    let next = store.send((0, 0), "GET", &target, &[], b"").await;
    assert_eq!(next.json()["entries"][0]["key"], "n0015000");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_shard_that_is_down_fails_only_the_reads_that_need_it() {
    let short = |at: At, config: &mut Config| {
        if at == (0, 0) {
            config.request_timeout = Duration::from_secs(3);
        }
    };
    let mut store = Store::configured(&[1, 1, 2], short).await;
    store.move_range("default", "h", "p", 1).await;
    store.move_range("default", "p", "", 2).await;
    let all = pairs(&[("a", "1"), ("b", "2"), ("i", "3"), ("j", "4"), ("x", "5")]);
    let service = store.service((0, 0));
    load(&service, &all).await;
    for at in store.all_nodes() {
        learn_routes(&store, at).await;
    }
    let survivor = store.follower(2).await;
    page(&store.service(survivor), query("p", "")).await;
    store.stop_node(store.leader(2).await).await;

    let held = marks(&store);
    let one = |start| RangeQuery {
        limit: Some(1),
        ..query(start, "")
    };
    for (query, expected) in [
        (query("", "h"), &all[..2]),
        (query("h", "p"), &all[2..4]),
        (one(""), &all[..1]),
        (one("i"), &all[2..3]),
    ] {
        assert_eq!(page(&service, query.clone()).await.sink.pairs, expected);
        assert_eq!(stream(&service, query).await.sink.pairs, expected);
    }
    let found = multi_get(&service, &["a".into(), "j".into()]).await;
    assert_eq!(found, [Some("1".into()), Some("4".into())]);
    let stale = RangeQuery {
        consistency: Consistency::Stale,
        ..query("", "")
    };
    assert_eq!(page(&service, stale).await.sink.pairs, all);
    assert_eq!(marks(&store), held, "none of these reads holds writes");
    assert_eq!(page(&service, query("", "p")).await.sink.pairs, all[..4]);
    assert!(marks(&store) > held);

    let keys = ["a".into(), "x".into()];
    let (scanned, got) = tokio::join!(
        service.page(query("", ""), Collected::default()),
        service.multi_get("default", &keys, Consistency::default()),
    );
    for error in [scanned.unwrap_err(), got.unwrap_err()] {
        assert!(
            error.code == Code::NoLeader && error.detail.contains("shard 2"),
            "{error:?}"
        );
    }
    store.put((1, 0), "i", "the holds have ended").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_scans_share_a_round() {
    let store = Store::split_at_m([1, 1]).await;
    let (service, all) = (store.service((0, 0)), pairs(&[("a", "1"), ("z", "2")]));
    load(&service, &all).await;
    learn_routes(&store, (0, 0)).await;
    let before = marks(&store);
    for scan in join_all((0..100).map(|_| stream(&service, query("", "")))).await {
        assert_eq!(scan.sink.pairs, all);
    }
    let marks = marks(&store) - before;
    assert!((2..100).contains(&marks), "{marks} marks");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn pins_are_limited_and_released_with_their_streams() {
    let store = Store::split_at_m([1, 1]).await;
    learn_routes(&store, (0, 0)).await;
    // Stale streams share no pins.
    let stale = RangeQuery {
        consistency: Consistency::Stale,
        ..query("", "")
    };
    let (service, mut streams) = (store.service((0, 0)), Vec::new());
    let open = || service.stream(stale.clone(), Collected::default());
    let error = loop {
        let (opened, refused): (Vec<_>, Vec<_>) = join_all((0..128).map(|_| open()))
            .await
            .into_iter()
            .partition(Result::is_ok);
        streams.extend(opened);
        assert!(streams.len() <= 4_096);
        if let Some(Err(error)) = refused.into_iter().next() {
            break error;
        }
    };
    assert_eq!(error.code, Code::Overloaded, "{error:?}");
    drop(streams);
    eventually("the pins are released", async || {
        let opened = join_all((0..128).map(|_| open())).await;
        opened.iter().all(Result::is_ok)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_delays_writes_and_lapses() {
    let store = Store::clusters(&[1], |_, _| {}).await;
    let node = store.node((0, 0)).node();
    store.put((0, 0), "a", "1").await;
    let (hold, begin) = (
        node.hold_writes().await.unwrap(),
        tokio::time::Instant::now(),
    );
    node.confirm_applied().await.unwrap();
    // The hold is never released, and others keep overlapping it.
    let overlap = async {
        let mut last = None;
        loop {
            last.replace(node.hold_writes().await.unwrap());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        _ = store.put((0, 0), "a", "2") => {}
        () = overlap => {}
    }
    assert!(
        begin.elapsed() >= Duration::from_millis(50),
        "the write did not wait"
    );
    assert!(hold.release().has_delayed_writes);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_protocol_reads_collections_and_large_strings_of_other_shards() {
    let auto = |_, config: &mut Config| {
        let (api, address) = (ListenerApi::parse("auto").unwrap(), "127.0.0.1:0".into());
        config.dialect = vec![Listener { api, address }];
    };
    let store = Store::configured(&[1, 1], auto).await;
    store.move_range("default", "m", "", 1).await;
    let (mut resp, large) = (store.resp((1, 0)).await, "x".repeat(2 << 20));
    let fields: Vec<String> = (0..600).map(|number| format!("f{number}")).collect();
    let mut hset = vec!["HSET", "ohash"];
    hset.extend(fields.iter().map(String::as_str));
    assert_eq!(resp.run(&hset).await.int(), 300);
    assert_eq!(resp.line("RPUSH plist 1 2").await.int(), 2);
    store.put((1, 0), "qlarge", &large).await;
    assert_eq!(resp.line("APPEND qlarge y").await.int(), (2 << 20) + 1);
    let (at, service) = ((0, 0), store.service((0, 0)));
    load(&service, &pairs(&[("a", "1"), ("n", "2")])).await;

    let get = async |at, target| store.send(at, "GET", target, &[], b"").await;
    let own = get((1, 0), "/v1/range?start=m&max_bytes=8MiB").await.json();
    let remote = get(at, "/v1/range?max_bytes=8MiB").await.json();
    let (own, remote) = (
        own["entries"].as_array().unwrap(),
        remote["entries"].as_array().unwrap(),
    );
    assert!(own[..] == remote[1..]);
    assert_eq!([&own[1]["type"], &own[2]["type"]], ["hash", "list"]);
    assert!(own[3]["value"] == large.clone() + "y");

    let keys_only = RangeQuery {
        keys_only: true,
        ..query("", "")
    };
    let kinds = [None, None, Some("hash"), Some("list"), None];
    assert_eq!(page(&service, keys_only).await.sink.kinds, kinds);
    let keys = ["a", "ohash", "qlarge", "zz"].map(Bytes::from).to_vec();
    let found =
        service
            .shards()
            .scanner
            .read_keys_over_shards("default", keys, Consistency::default());
    let found = found.await.unwrap().into_iter();
    let found: Vec<_> = found.map(|e| e.map(|e| (e.kind, e.value.len()))).collect();
    let hash = Some((Some("hash".into()), 0));
    assert_eq!(
        found,
        [Some((None, 1)), hash, Some((None, (2 << 20) + 1)), None]
    );
    let refused = store
        .post(at, "/v1/mget", json!({ "keys": ["a", "ohash"] }))
        .await;
    assert_eq!(
        (&refused.json()["code"], &refused.json()["index"]),
        (&json!("wrong_type"), &json!(1))
    );

    let rpc = Rpc::at(&format!("http://{}", store.protocols(at).http)).await;
    let request = RangeRequest::default().encode_to_vec();
    let messages = rpc.stream("/firn.v1.KV/Range", tonic::Request::new(request.into()));
    let (mut messages, mut keys) = (messages.await.unwrap(), Vec::new());
    while let Some(message) = messages.message().await.unwrap() {
        keys.extend(
            RangeResponse::decode(message)
                .unwrap()
                .entries
                .into_iter()
                .map(|e| e.key),
        );
    }
    assert_eq!(keys, ["a", "n", "ohash", "plist", "qlarge"]);

    let get = async |target| raw::request(store.dialects(at)[0], "GET", target, &[], b"").await;
    let data = json!([{ "key": "a", "value": "1" }, { "key": "n", "value": "2" }]);
    for (target, expected) in [
        ("/kv/?start=a&end=q", json!({ "a": "1", "n": "2" })),
        ("/kv/read-range?start=a&end=q", json!({ "data": data })),
        (
            "/readrange?start=a&end=n",
            json!({ "a": "MQ==", "n": "Mg==" }),
        ),
        ("/range?start=a&end=q", json!(["1", "2"])),
    ] {
        assert_eq!(get(target).await.json(), expected, "{target}");
    }
    let streamed = get("/range?start=a&end=z").await.json();
    assert!(streamed == json!(["1", "2", large + "y"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restricted_user_reads_only_its_prefix() {
    let mut store = Store::start(&[1, 1]).await;
    store.move_range("default", "app:m", "", 1).await;
    let all = pairs(&[("a", "0"), ("app:a", "1"), ("app:z", "2"), ("z", "3")]);
    load(&store.service((0, 0)), &all).await;
    store.require_login().await;
    store.create_user("app", &["read:default/app:"]).await;
    let login = basic("app");
    for at in store.all_nodes() {
        for accept in ["application/json", "application/x-ndjson"] {
            let headers = [("authorization", &*login), ("accept", accept)];
            let get = async |target| store.send(at, "GET", target, &headers, b"").await;
            let allowed = get("/v1/range?prefix=app:").await;
            assert_eq!(
                allowed.text().matches("\"key\":\"app:").count(),
                2,
                "{}",
                allowed.text()
            );
            for target in [
                "/v1/range",
                "/v1/range?start=app:&limit=1",
                "/v1/range?prefix=z",
            ] {
                get(target).await.problem(403, "permission_denied");
            }
        }
        for (body, status) in [
            (r#"{"keys":["app:a","app:z"]}"#, 200),
            (r#"{"keys":["app:a","z"]}"#, 403),
        ] {
            let headers = [("authorization", &*login)];
            let reply = store.send(at, "POST", "/v1/mget", &headers, body.as_bytes());
            assert_eq!(reply.await.status, status);
        }
    }

    // A stream ends when its user loses the permission.
    let core = store.core((0, 0));
    let user = core.serve(core.store().access().log_in_by_name("app").unwrap());
    let open = async || {
        user.stream(query("app:", "app;"), Collected::default())
            .await
    };
    let mut scan = Some(Box::new(retry("open a stream", open).await));
    store.create_user("app", &["read:default/other:"]).await;
    assert!(advance(&mut scan).await.is_err());
    assert_eq!(scan.unwrap().count(), 0);
}
