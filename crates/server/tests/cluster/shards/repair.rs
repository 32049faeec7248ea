//! Repairs after a shard has really lost entries: its only node goes back to an earlier copy of its directory.

use std::fs;
use std::path::Path;
use std::time::Duration;

use firn_common::Span;
use firn_engine::{SeqNo, WriteBatch};
use firn_replica::shard::intent::TxnInfo;
use firn_replica::shard::{Causes, Piece, ShardId, Step, TxnId};
use firn_replica::{Outcome, Replicator, Write};
use firn_server::config::Config;
use firn_testkit::resp::bulk;
use firn_testkit::server::{At, Fate, Store, retry};
use firn_testkit::wait::eventually;
use tokio::time::sleep;

/// The kind of the call with which a shard copies the catalog.
const FETCH_CATALOG: u8 = 30;

fn impatient(_: At, config: &mut Config) {
    config.request_timeout = Duration::from_secs(3);
}

pub(super) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Keeps what a follower would have that stops now.
async fn keep_survivor(store: &mut Store, shard: usize) {
    store.stop_shard(shard).await;
    copy_dir(
        &store.config((shard, 0)).data_dir.clone(),
        &store.path("survivor"),
    );
    store.start_shard(shard).await;
}

/// Replaces a stopped shard by its recovered survivor.
async fn recover(store: &mut Store, shard: usize) {
    let dir = store.config((shard, 0)).data_dir.clone();
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(store.path("survivor"), &dir).unwrap();
    let recovered = crate::replication::standby::recover(store.config((shard, 0)));
    assert!(recovered.unwrap().is_shard);
    store.start_shard(shard).await;
    let readiness = store.send((shard, 0), "GET", "/readyz", &[], b"").await;
    assert_eq!(readiness.status, 503, "a suspended shard is ready");
}

/// Applies a step that puts these keys.
async fn step(store: &Store, shard: usize, step: Step, keys: &[&str]) {
    let (node, mut batch) = (store.node((shard, 0)).node(), WriteBatch::new());
    for key in keys {
        (batch.put(&node.db().default_namespace(), key.as_bytes(), b"by a step")).unwrap();
    }
    let written = node.propose(Write::step(&step, &Causes::new(), &mut batch));
    let outcome = written.await.unwrap().outcome;
    assert!(matches!(outcome, Outcome::Written { .. }), "{outcome:?}");
}

fn prepare(home: ShardId) -> Step {
    let txn = TxnInfo {
        id: TxnId {
            high: 1,
            low: home.into(),
        },
        home,
        deadline_ms: 0,
        resolve_after_ms: 0,
    };
    Step::Prepare { txn }
}

#[track_caller]
fn assert_lists(lines: &[String], parts: &[&str]) {
    let is_listed = |(line, part): (&String, &&str)| line.contains(part);
    assert!(
        lines.len() == parts.len() && lines.iter().zip(parts).all(is_listed),
        "{lines:#?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovered_shard_serves_nothing_until_its_lost_moves_are_repaired() {
    let mut store = Store::configured(&[1, 1], impatient).await;
    store.move_range("default", "m", "", 1).await;
    for key in ["c", "n", "x"] {
        store.put((0, 0), key, "old").await;
    }
    let field = "f".repeat(20_000);
    let mut resp = store.resp((0, 0)).await;
    assert_eq!(resp.run(&["HSET", "yh", "f", &field]).await.int(), 1);
    store.filter_calls(|_, _, _| Fate::Refuse);
    step(&store, 1, prepare(0), &["y"]).await;
    keep_survivor(&mut store, 1).await;
    store.heal();
    store.move_range("default", "n", "o", 0).await;
    store.move_range("default", "c", "d", 1).await;
    store.put((0, 0), "n", "new").await;
    let lost_version = store.put((0, 0), "x", "lost").await;
    let range = store
        .send(
            (0, 0),
            "GET",
            "/v1/range?start=x&end=xx&snapshot=true",
            &[],
            b"",
        )
        .await;
    let lost_watch = format!(
        "/v1/watch?token={}",
        range.json()["watch_token"].as_str().unwrap()
    );
    store.stop_shard(1).await;
    step(&store, 0, prepare(1), &["a"]).await;
    recover(&mut store, 1).await;

    for (method, key) in [("GET", "n"), ("GET", "x?consistency=stale"), ("PUT", "x")] {
        let reply = store
            .send((1, 0), method, &format!("/v1/keys/{key}"), &[], b"")
            .await;
        assert!(
            reply.status == 503 && reply.text().contains("--repair"),
            "{}",
            reply.text()
        );
    }
    let refused = store.resp((1, 0)).await.line("GET x").await;
    assert!(refused.error().contains("--repair"), "{refused:?}");
    store.core((1, 0)).redis().collect_garbage().await.unwrap();
    // Neither shard decides an intent by itself.
    let service = store.service((1, 0));
    let problems = retry("check", async || {
        service.shards().admin.check_shards(service.caller()).await
    })
    .await
    .problems;
    assert_lists(
        &problems,
        &["shard 1 was recovered", "no shard owns", "both own"],
    );
    sleep(Duration::from_secs(1)).await;

    let repaired = service
        .shards()
        .repairer
        .repair_shards(service.caller())
        .await
        .unwrap();
    let changes = [
        r#"It would have written "a" in "default""#,
        r#"It would have written "y" in "default""#,
        r#"shard 1 leaves the keys from "n" to "o" in the namespace "default" to shard 0"#,
        r#"shard 1 takes over the keys from "c" to "d" in the namespace "default": their data is lost"#,
        "shard 1 serves again",
    ];
    assert_lists(&repaired.repairs, &changes);
    assert_eq!(repaired.problems, [""; 0]);
    for (key, value) in [
        ("a", None),
        ("c", None),
        ("n", Some("new")),
        ("x", Some("old")),
    ] {
        for at in store.all_nodes() {
            assert_eq!(store.get(at, key).await.as_deref(), value, "{key}");
        }
    }
    assert_eq!(resp.line("HGET yh f").await, bulk(&field));
    assert!(store.put((0, 0), "x", "again").await > lost_version);
    let resumed = store.send((0, 0), "GET", &lost_watch, &[], b"").await;
    assert!(resumed.text().contains("version_too_old"), "{resumed:?}");
    assert_eq!(
        service
            .shards()
            .repairer
            .repair_shards(service.caller())
            .await
            .unwrap()
            .repairs,
        [""; 0]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovered_shard_0_takes_the_newest_catalog_and_no_namespace_is_dropped() {
    let mut store = Store::clusters(&[1, 1, 1], impatient).await;
    store.enable().await;
    store.add(1).await;
    keep_survivor(&mut store, 0).await;
    store.add(2).await;
    let service = store.service((1, 0));
    for name in ["zoo", "late"] {
        retry("create", async || service.create_namespace(name).await).await;
    }
    store.move_range("late", "m", "", 2).await;
    let target = "/v1/ns/late/keys/x";
    assert_eq!(
        store.send((1, 0), "PUT", target, &[], b"kept").await.status,
        204
    );
    store.stop_shard(0).await;
    recover(&mut store, 0).await;

    let refused = service.create_namespace("early").await.unwrap_err();
    assert!(refused.detail.contains("--repair"), "{refused}");
    let repairer = &service.shards().repairer;
    let repaired = repairer.repair_shards(service.caller()).await.unwrap();
    let changes = [
        "the newer catalog of shard",
        "to shard 2",
        "shard 0 serves again",
    ];
    assert_lists(&repaired.repairs, &changes);
    assert_eq!((repaired.shards, repaired.problems), (3, Vec::new()));
    retry("create", async || service.create_namespace("next").await).await;
    for at in store.all_nodes() {
        assert_eq!(store.send(at, "GET", target, &[], b"").await.text(), "kept");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovered_shard_0_finds_the_only_other_shard_again() {
    let mut store = Store::clusters(&[1, 1], impatient).await;
    store.enable().await;
    keep_survivor(&mut store, 0).await;
    store.add(1).await;
    store.move_range("default", "m", "", 1).await;
    store.put((1, 0), "z", "kept").await;
    store.stop_shard(0).await;
    recover(&mut store, 0).await;

    let service = store.service((0, 0));
    eventually("shard 0 lists shard 1", async || {
        let status = service.shards().admin.shard_status(service.caller()).await;
        status.is_ok_and(|status| status.shards.len() == 2)
    })
    .await;
    let admin = &service.shards().admin;
    let balancer = admin.shard_status(service.caller()).await.unwrap().balancer;
    assert!(balancer.detail.contains("--repair"), "{balancer:?}");
    let repairer = &service.shards().repairer;
    let repaired = repairer.repair_shards(service.caller()).await.unwrap();
    let changes = ["the newer catalog", "to shard 1", "shard 0 serves again"];
    assert_lists(&repaired.repairs, &changes);
    assert_eq!((repaired.shards, repaired.problems), (2, Vec::new()));
    assert_eq!(store.get((0, 0), "z").await.unwrap(), "kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_intact_shard_keeps_its_keys_of_a_namespace_that_was_created_again() {
    let mut store = Store::configured(&[1, 1], impatient).await;
    let service = store.service((1, 0));
    retry("create", async || service.create_namespace("twice").await).await;
    // The survivor's range gets a higher epoch than any of the second namespace.
    for shard in [1, 0] {
        store.move_range("twice", "", "", shard).await;
    }
    keep_survivor(&mut store, 0).await;
    retry("drop", async || service.drop_namespace("twice").await).await;
    retry("create", async || service.create_namespace("twice").await).await;
    store.move_range("twice", "", "", 1).await;
    let target = "/v1/ns/twice/keys/k";
    let put = store.send((1, 0), "PUT", target, &[], b"kept").await;
    assert_eq!(put.status, 204, "{}", put.text());
    store.stop_shard(0).await;
    recover(&mut store, 0).await;

    let repaired = retry("repair", async || {
        let repairer = &service.shards().repairer;
        repairer.repair_shards(service.caller()).await
    })
    .await;
    let changes = ["the newer catalog", "to shard 1", "shard 0 serves again"];
    assert_lists(&repaired.repairs, &changes);
    assert_eq!(repaired.problems, [""; 0]);
    for at in store.all_nodes() {
        assert_eq!(store.send(at, "GET", target, &[], b"").await.text(), "kept");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_shard_is_given_up_and_cannot_interfere_when_it_returns() {
    let mut store = Store::configured(&[1, 1], impatient).await;
    store.move_range("default", "m", "", 1).await;
    store.put((0, 0), "x", "lost").await;
    let service = store.service((0, 0));
    for (shard, text) in [(0, "holds the catalog"), (1, "answers")] {
        let repairer = &service.shards().repairer;
        let refused = repairer
            .force_remove_shard(service.caller(), shard, false)
            .await
            .unwrap_err();
        assert!(refused.detail.contains(text), "{refused}");
    }
    // Shard 0 sees none of these versions.
    store.filter_calls(|_, _, _| Fate::Refuse);
    let mut lost_version = 0;
    for _ in 0..100 {
        lost_version = store.put((1, 0), "x", "lost").await;
    }
    store.stop_shard(1).await;
    store.heal();
    let piece = Piece {
        id: 7,
        namespace: store.core((0, 0)).store().engine().default_namespace().id(),
        span: Span::new(b"m", Some(b"p")),
        peer: 1,
        epoch: 2,
    };
    let least_version = SeqNo::ZERO;
    step(
        &store,
        0,
        Step::Open {
            piece,
            least_version,
        },
        &["n"],
    )
    .await;
    step(&store, 0, prepare(1), &["a"]).await;

    let removed = service
        .shards()
        .repairer
        .force_remove_shard(service.caller(), 1, false)
        .await
        .unwrap();
    let changes = [
        r#"It would have written "a""#,
        r#""m" to "p" in the namespace "default": it has 1 key of them"#,
        r#""p" to the end in the namespace "default": their data is lost"#,
        "from the lost shard 1",
    ];
    assert_lists(&removed.repairs, &changes);
    assert_eq!(removed.problems, [""; 0]);
    assert_eq!(store.get((0, 0), "n").await.unwrap(), "by a step");
    assert!(store.put((0, 0), "x", "new").await > lost_version);
    let admin = &service.shards().admin;
    admin.disable_shards(service.caller()).await.unwrap();

    // Before it has copied its removal, the store tells it, and refuses its writes.
    store.filter_calls(|_, _, request| match request[1] {
        FETCH_CATALOG => Fate::Refuse,
        _ => Fate::Deliver,
    });
    store.try_start((1, 0)).await.unwrap();
    for (method, key) in [("PUT", "a"), ("GET", "x")] {
        eventually("the request is refused", async || {
            let target = format!("/v1/keys/{key}");
            let reply = store.send((1, 0), method, &target, &[], b"").await;
            reply.text().contains("shard 1 was removed")
        })
        .await;
    }
    store.heal();
    eventually("it stops serving its old keys", async || {
        store
            .send((1, 0), "GET", "/v1/keys/x", &[], b"")
            .await
            .status
            == 409
    })
    .await;
    assert_eq!(store.get((0, 0), "a").await, None);
    assert_eq!(store.get((0, 0), "x").await.unwrap(), "new");
}
