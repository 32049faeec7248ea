//! What a server makes of the backups in its destination: its restore point, and a store that was lost before it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use firn_backup::restorable::{self, Restorable};
use firn_backup::{Repository, catalog, storage};
use firn_io::Env;
use firn_io::clock::ManualClock;
use firn_server::config::ClusterId;
use firn_server::config::backup::{OnPredecessor, Restore};
use firn_testkit::server::{At, Running, Store};
use firn_testkit::wait::eventually;

use crate::monitoring::alerts::sum;

const NODE: At = (0, 0);

fn stores(destination: &Path) -> Vec<Restorable> {
    let storage = storage::open(&Env::os(1), destination.to_str().unwrap(), &[]).unwrap();
    let survey = Repository::open(storage, None, false).and_then(|it| catalog::survey(&it));
    restorable::stores(&survey.unwrap_or_default())
}

async fn wait_for_backup(store: &Store, at: At) {
    eventually("the store has a backup", async || {
        let page = store.send(at, "GET", "/metrics", &[], b"").await;
        let mut lines = page.text().lines();
        lines.any(|line| line.starts_with("firn_backup_age_seconds ") && !line.contains('-'))
    })
    .await;
    let fact = format!("members/{}", store.node(at).identity().cluster);
    eventually("the cluster has recorded its members", async || {
        store
            .core(at)
            .store()
            .system_entry("\u{1}facts", fact.as_bytes())
            .unwrap()
            .is_some()
    })
    .await;
}

/// Waits until a node has made a backup, and then loses its volume. Returns the ID of its store.
async fn lose_volume(store: &mut Store, at: At) -> String {
    wait_for_backup(store, at).await;
    store.stop_node(at).await;
    std::fs::remove_dir_all(&store.config(at).data_dir).unwrap();
    let all = stores(&store.path("backups"));
    all.last().unwrap().store.to_string()
}

/// Clusters of one node that have the same destination. The first is running, and has the key `a`.
async fn with_backups(clusters: usize) -> Store {
    let mut store = Store::stopped(&vec![1; clusters], |_, _| {});
    let destination = store.path("backups").display().to_string();
    for at in store.all_nodes() {
        store.config(at).backup.to = Some(destination.clone());
        store.config(at).backup.predecessor = OnPredecessor::Refuse;
    }
    store.start_node(NODE).await;
    store.put(NODE, "a", "1").await;
    store
}

async fn assert_no_uploads(store: &Store, clone: At) {
    eventually("the clone says why it has no backups", async || {
        store
            .send(clone, "GET", "/v1/status", &[], b"")
            .await
            .text()
            .contains("is a clone of store")
    })
    .await;
    assert_eq!(stores(&store.path("backups")).len(), 1);
}

async fn predecessors(store: &Store, at: At) -> usize {
    let cluster = store.send(at, "GET", "/v1/cluster", &[], b"").await.json();
    cluster["predecessors"].as_array().unwrap().len()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_new_cluster_restores_refuses_or_reports_the_store_that_was_lost() {
    let mut store = with_backups(1).await;
    let first = lose_volume(&mut store, NODE).await;

    // An hour later, it is clear that the store is not running.
    let env = store.shards[0][0].env.clone();
    store.shards[0][0].env.clock = Arc::new(ManualClock::new(env.clock.unix_ms() + 3_600_000));
    let refusal = store.try_start(NODE).await.unwrap_err().to_string();
    let advice = format!("set restore.store to {first}");
    assert!(refusal.contains(&advice), "{refusal}");
    store.shards[0][0].env = env;

    store.config(NODE).restore.store = Some(first);
    store.config(NODE).restore.allow_older = true;
    store.start_node(NODE).await;
    assert_eq!(store.get(NODE, "a").await.unwrap(), "1");
    store.put(NODE, "a", "2").await;
    store.stop_node(NODE).await;
    store.start_node(NODE).await;
    assert_eq!(store.get(NODE, "a").await.unwrap(), "2");
    let fact = format!("predecessors/{}", store.node(NODE).identity().cluster);
    eventually("the cluster has recorded its predecessor", async || {
        let backend = store.core(NODE).store();
        let entry = backend.system_entry("\u{1}facts", fact.as_bytes());
        entry.unwrap().is_some()
    })
    .await;
    let second = lose_volume(&mut store, NODE).await;

    // The settings were left behind, and would lose the second write.
    let refusal = store.try_start(NODE).await.unwrap_err().to_string();
    let advice = format!("set restore.store to {second}");
    assert!(refusal.contains(&advice), "{refusal}");
    store.config(NODE).restore.store = Some(second);
    store.start_node(NODE).await;
    assert_eq!(predecessors(&store, NODE).await, 2);
    let third = lose_volume(&mut store, NODE).await;

    store.config(NODE).restore = Restore::default();
    store.config(NODE).backup.predecessor = OnPredecessor::Warn;
    store.start_node(NODE).await;
    eventually("the empty store is not healthy", async || {
        let status = store.send(NODE, "GET", "/v1/status", &[], b"").await;
        status.json()["cluster"]["state"] == "degraded"
            && status
                .text()
                .contains(&format!("lacks the data of store {third}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_drill_neither_replaces_the_original_nor_blocks_its_restore() {
    const DRILL: At = (1, 0);
    let mut store = with_backups(2).await;
    let destination = store.path("backups");
    wait_for_backup(&store, NODE).await;
    // A stop uploads the rest.
    store.stop_node(NODE).await;
    store.start_node(NODE).await;
    let original = stores(&destination)[0].store.to_string();
    store.config(DRILL).restore.store = Some(original.clone());
    store.start_node(DRILL).await;
    assert_no_uploads(&store, DRILL).await;
    store.stop_node(DRILL).await;
    std::fs::remove_dir_all(&store.config(DRILL).data_dir).unwrap();

    // While the original is silent, this may be a disaster, and so has backups.
    store.stop_node(NODE).await;
    store.config(DRILL).cluster_id = ClusterId::parse("0123456789abcdef");
    store.start_node(DRILL).await;
    assert_eq!(predecessors(&store, DRILL).await, 0);
    lose_volume(&mut store, DRILL).await;

    store.start_node(NODE).await;
    store.put(NODE, "a", "2").await;
    lose_volume(&mut store, NODE).await;
    store.config(NODE).restore.store = Some(original);
    store.start_node(NODE).await;
    assert_eq!(store.get(NODE, "a").await.unwrap(), "2");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_clone_with_the_settings_of_its_original_shares_neither_its_id_nor_its_backups() {
    const CLONE: At = (1, 0);
    let mut store = with_backups(2).await;
    let id = store.node(NODE).identity().cluster;
    let original = lose_volume(&mut store, NODE).await;
    let config = store.config(CLONE);
    config.restore.store = Some(original);
    config.restore.is_clone = true;
    config.cluster_id = Some(id);
    store.start_node(CLONE).await;
    store.stop_node(CLONE).await;
    store.start_node(CLONE).await;
    assert_ne!(store.node(CLONE).identity().cluster, id);
    assert_eq!(predecessors(&store, CLONE).await, 0);
    assert_no_uploads(&store, CLONE).await;
}

/// Alerts: FirnRestorePointOld
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn the_restore_point_comes_from_the_destination() {
    const START_MS: u64 = 1_800_000_000_000;
    let scratch = tempfile::tempdir().unwrap();
    let destination = scratch.path().join("backups");
    let clock = Arc::new(ManualClock::new(START_MS));
    let env = Env {
        clock: clock.clone(),
        ..Env::os(2)
    };
    let server = Running::start_with_env(env, tempfile::tempdir().unwrap(), |config| {
        config.backup.to = Some(destination.display().to_string());
    })
    .await;
    let name = "firn_backup_restorable_until_timestamp_seconds";
    let metric = async |name| sum(server.get("/metrics").await.text(), name);
    eventually("the store is restorable", async || {
        server.get("/metrics").await.text().contains(name) && metric(name).await > 0.0
    })
    .await;
    let until_ms = stores(&destination)[0].until_ms();
    assert_eq!(metric(name).await, until_ms as f64 / 1e3);
    let history = server.get("/v1/admin/history").await.json();
    assert_eq!(history["restore_point"]["restorable_until_ms"], until_ms);
    assert_eq!(metric("firn_backup_restore_point_late").await, 0.0);

    std::fs::rename(&destination, scratch.path().join("away")).unwrap();
    clock.advance(Duration::from_secs(600));
    assert_eq!(metric("firn_backup_restore_point_late").await, 1.0);
}
