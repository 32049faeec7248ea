//! The comparison of replicas, and the facts of a store: its logins and its format version.

use std::path::Path;

use firn_api::status::{ClusterState, ReplicaState};
use firn_engine::{Db, Options, WriteBatch, formats};
use firn_io::Env;
use firn_replica::command::CommandBuilder;
use firn_replica::message::{AppendRequest, Request};
use firn_replica::types::{Entry, Payload, Vote};
use firn_replica::{LogId, Member, Replicator, Write};
use firn_server::cluster;
use firn_server::cluster::stopped::{self, NodeDir};
use firn_server::config::Config;
use firn_testkit::resp::ok;
use firn_testkit::server::{At, Store, basic};
use firn_testkit::wait::eventually;
use serde_json::json;

use crate::monitoring::alerts::sum;
use crate::replication::standby::recover;

async fn metric(store: &Store, at: At, name: &str) -> f64 {
    sum(
        store.send(at, "GET", "/metrics", &[], b"").await.text(),
        name,
    )
}

/// Runs a comparison, and waits until the leader knows its result.
async fn compare(store: &Store, leader: At) -> ReplicaState {
    let started = store.post(leader, "/v1/cluster/check", json!({})).await;
    assert_eq!(started.status, 202, "{}", started.text());
    let id = started.json()["id"].as_u64();
    let replicas = || store.node(leader).health().replicas.unwrap();
    eventually("the comparison ends", async || {
        replicas().last.map(|last| last.id) == id
    })
    .await;
    replicas().state
}

/// Makes `victim` store another value for the key `k` than the other nodes, as a fault in its memory would.
async fn write_differently(store: &Store, leader: At, victim: At) {
    let put = |value: &[u8]| {
        let mut batch = WriteBatch::new();
        let namespace = store.node(leader).node().db().default_namespace().id();
        batch.put(namespace, b"k", value).unwrap();
        Write::batch(&mut batch)
    };
    let leader = store.node(leader).node();
    let victim = store.node(victim).node();
    let last = leader.last_log_id().unwrap();
    victim.wait_applied(last.index).await.unwrap();
    let mut command = CommandBuilder::new(leader.time_ms());
    command.add(&put(b"wrong"));
    let id = LogId {
        index: last.index + 1,
        ..last
    };
    let append = Request::Append(AppendRequest {
        vote: Vote {
            term: last.term,
            node: leader.id(),
            committed: true,
        },
        previous: Some(last),
        committed: None,
        entries: vec![Entry {
            id,
            payload: Payload::Command(command.finish()),
        }],
        waives_lease: false,
    });
    victim.handle(append.encode().into()).await;
    assert_eq!(leader.propose(put(b"right")).await.unwrap().id, id);
}

/// Alerts: FirnReplicasDiffer, FirnReplicasUnchecked
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_differs_is_reported_and_stops_with_its_data_readable() {
    let mut store = Store::three_nodes().await;
    let leader = store.leader(0).await;
    let victim = store.follower(0).await;
    eventually("the age of the result grows", async || {
        metric(&store, leader, "firn_replica_check_age_seconds").await > 0.0
    })
    .await;
    assert_eq!(compare(&store, leader).await, ReplicaState::Equal);
    assert_eq!(metric(&store, leader, "firn_replicas_differing").await, 0.0);

    write_differently(&store, leader, victim).await;
    assert_eq!(compare(&store, leader).await, ReplicaState::Different);
    assert_eq!(metric(&store, leader, "firn_replicas_differing").await, 1.0);
    assert_eq!(store.node(leader).health().state, ClusterState::Degraded);
    let running = store.shards[0][victim.1].running.take().unwrap();
    let failure = running.wait_for_exit().await.unwrap_err().to_string();
    assert!(
        failure.contains("differ from those of the majority"),
        "{failure}"
    );
    let refusal = store.try_start(victim).await.unwrap_err().to_string();
    assert!(refusal.contains("firn cluster rejoin"), "{refusal}");

    let dir = store.config(victim).data_dir.clone();
    stopped::resume(&Env::os(1), &dir, false).unwrap_err();
    let kept = stopped::rejoin(&Env::os(2), &dir, &Options::default(), true);
    let Ok(Some(stopped::Kept::Database(kept))) = kept else {
        panic!("{kept:?}");
    };
    let db = Db::open(kept, Options::default()).unwrap();
    assert_eq!(db.get(b"k").unwrap().unwrap(), b"wrong");
    db.close().unwrap();

    let member = store.config(leader).http.clone();
    store.config(victim).join = vec![member];
    store.config(victim).init_cluster = false;
    store.start_node(victim).await;
    assert_eq!(store.get(victim, "k").await.unwrap(), "right");
    assert_eq!(metric(&store, leader, "firn_replicas_differing").await, 0.0);
}

async fn restart_with_users(store: &mut Store, at: At, users_file: Option<&Path>) {
    store.stop_node(at).await;
    store.config(at).users_file = users_file.map(Path::to_owned);
    store.try_start(at).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_node_without_the_users_file_neither_serves_nor_leads_nor_administers() {
    let mut store = Store::three_nodes().await;
    store.put((0, 0), "k", "secret").await;
    let created = store
        .resp((0, 0))
        .await
        .line("ACL SETUSER old on nopass ~* &* +@all")
        .await;
    assert_eq!(created, ok());
    let users = store.path("users.toml");
    std::fs::write(
        &users,
        "[user.new]\nnopass = true\ngrants = [\"admin\", \"read\"]\n",
    )
    .unwrap();
    for at in store.all_nodes() {
        restart_with_users(&mut store, at, Some(&users)).await;
        store.ready(at).await;
    }
    let lax = (0, 2);
    eventually("the fact is replicated", async || {
        let key = format!("logins/{}", store.node(lax).identity().cluster);
        let fact = store
            .core(lax)
            .store()
            .system_entry("\u{1}facts", key.as_bytes());
        fact.unwrap().is_some()
    })
    .await;
    store.stop_node(lax).await;
    // As if the node came from a release that left no note.
    let mut dir = NodeDir::read(&Env::os(1), &store.config(lax).data_dir).unwrap();
    dir.file
        .update(&mut |state| assert!(state.logins.take().is_some()))
        .unwrap();
    restart_with_users(&mut store, lax, None).await;

    let old = basic("old");
    let old = [("authorization", old.as_str())];
    let remove = br#"{"node":1}"#;
    for (method, target, body) in [
        ("GET", "/v1/keys/k?consistency=stale", &b""[..]),
        ("POST", "/v1/cluster/remove", remove),
    ] {
        let refused = store.send(lax, method, target, &old, body).await;
        assert!(refused.text().contains("users_file"), "{}", refused.text());
    }
    let lax_id = store.node(lax).identity().node;
    let leader = store.node(store.leader(0).await);
    eventually("the leader knows that the node may not lead", async || {
        let refusal = leader.transfer(Some(lax_id)).await.unwrap_err();
        refusal.detail.contains("may not lead")
    })
    .await;

    // The fact changes once no node has the setting.
    for at in [(0, 0), (0, 1)] {
        restart_with_users(&mut store, at, None).await;
    }
    store.all_ready(&store.all_nodes()).await;
    assert_eq!(
        store.send(lax, "GET", "/v1/keys/k", &old, b"").await.text(),
        "secret"
    );
}

/// Leaves a cluster of one node with the oldest format version in the data directory.
fn found_old_cluster(config: &Config) {
    let env = Env::os(2);
    let options = Options::default();
    let db = Db::open(&config.data_dir, options.clone()).unwrap();
    db.delete(b"used").unwrap();
    db.close().unwrap();
    drop(db);
    let member = Member {
        address: config.peer_addr.clone().unwrap(),
        ..Member::default()
    };
    cluster::bootstrap(&env, &config.data_dir, None, &member, &options).unwrap();
    // A recovered cluster is not a new one, and so keeps its version.
    recover(config).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn all_shards_have_one_format_version() {
    let first = (0, 0);
    let old = (1, 0);
    let new = (2, 0);
    let mut store = Store::stopped(&[1, 1, 1], |_, _| {});
    found_old_cluster(store.config(first));
    found_old_cluster(store.config(old));
    store.start_nodes(&store.all_nodes()).await;
    let version = |at| store.node(at).node().format_version();
    assert_eq!(
        [first, new].map(version),
        [formats::OLDEST, formats::NEWEST]
    );
    assert!(metric(&store, first, "firn_format_version_lag").await > 0.0);
    let welcomes_group_ids = |at| store.service(at).welcomes_group_ids();
    assert_eq!([first, new].map(welcomes_group_ids), [false, true]);
    let add = async |at| {
        let address = store.protocols(at).http.to_string();
        store
            .post(first, "/v1/shards/add", json!({ "address": address }))
            .await
    };
    assert!(
        store
            .post(first, "/v1/shards/enable", json!({}))
            .await
            .status
            < 300
    );
    let refused = add(new).await;
    assert!(
        refused.text().contains("firn cluster upgrade"),
        "{}",
        refused.text()
    );
    assert!(add(old).await.status < 300);

    // An earlier release could raise one shard alone.
    store.move_range("default", "m", "", 1).await;
    store.node(old).upgrade().await.unwrap();
    let job = store.start_move("default", "m", "", 0).await;
    let is_held_up = |job: &firn_api::shards::MoveJob| {
        job.detail
            .as_ref()
            .is_some_and(|it| it.contains("format version"))
    };
    store.wait_for_job(job.id, is_held_up).await;

    assert_eq!(
        store
            .post(old, "/v1/cluster/upgrade", json!({}))
            .await
            .status,
        200
    );
    assert_eq!(version(first), formats::NEWEST);
    assert_eq!(metric(&store, first, "firn_format_version_lag").await, 0.0);
    store.move_range("default", "m", "", 0).await;
    assert!(add(new).await.status < 300);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_accepts_its_own_name_and_no_other() {
    let store = Store::clusters(&[1], |_, config| {
        config.advertise_http = Some("db0.test:8080".into());
    })
    .await;
    for (host, status) in [("db0.test:8080", 200), ("other.test:8080", 403)] {
        let request =
            format!("GET /v1/cluster HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        let mut stream = tokio::net::TcpStream::connect(store.protocols((0, 0)).http)
            .await
            .unwrap();
        tokio::io::AsyncWriteExt::write_all(&mut stream, request.as_bytes())
            .await
            .unwrap();
        let mut reply = String::new();
        tokio::io::AsyncReadExt::read_to_string(&mut stream, &mut reply)
            .await
            .unwrap();
        assert!(reply.starts_with(&format!("HTTP/1.1 {status}")), "{reply}");
    }
}
