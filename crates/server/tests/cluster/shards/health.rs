//! What `/v1/status`, `/v1/shards` and the metrics of Redis commands show while a shard is up, and while it is down.

use std::time::Duration;

use firn_testkit::server::{At, Store};
use firn_testkit::wait::eventually;
use serde_json::{Value, json};

use crate::monitoring::alerts::sum;

const FIRST: At = (0, 0);

async fn json_at(store: &Store, at: At, target: &str) -> Value {
    store.send(at, "GET", target, &[], b"").await.json()
}

async fn metric(store: &Store, series: &str) -> f64 {
    let page = store.send(FIRST, "GET", "/metrics", &[], b"").await;
    sum(page.text(), series)
}

async fn until_all_nodes_report(store: &Store, state: &str, shards_down: Value) {
    for at in store.running_nodes() {
        eventually(state, async || {
            let status = json_at(store, at, "/v1/status").await;
            status["cluster"]["state"] == state && status["shards_down"] == shards_down
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn every_shard_reports_its_disk_its_backups_and_its_tolerance() {
    let backups = tempfile::tempdir().unwrap();
    let store = Store::configured(&[1, 3], |_, config| {
        config.backup.to = Some(backups.path().display().to_string());
    })
    .await;
    eventually("both shards report", async || {
        let status = json_at(&store, FIRST, "/v1/shards").await;
        [0, 1].into_iter().all(|shard| {
            let health = &status["shards"][shard]["health"];
            let bytes = |name: &str| health["fullest_disk"][name].as_u64().unwrap_or(0);
            health["failures_tolerated"] == shard
                && health["backup"]["sends"] == true
                && bytes("used_bytes") > 0
                && (1..=bytes("capacity_bytes")).contains(&bytes("free_bytes"))
        })
    })
    .await;
}

/// Alerts: FirnShardDown
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_shard_that_is_down_shows_in_the_status_and_in_the_codes_of_commands() {
    let mut store = Store::configured(&[2, 1], |_, config| {
        config.request_timeout = Duration::from_secs(3);
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    until_all_nodes_report(&store, "healthy", Value::Null).await;
    store.stop_shard(1).await;
    until_all_nodes_report(&store, "degraded", json!([1])).await;
    let status = json_at(&store, FIRST, "/v1/status").await;
    let summary = status["cluster"]["summary"].as_str().unwrap();
    assert!(summary.starts_with("Shard 1 is down"), "{summary}");
    assert_eq!(metric(&store, "firn_shard_reachable").await, 0.0);

    let faults = r#"firn_requests_total code="no_leader""#;
    let fail = async |op: &str, lines: &[&str]| {
        let replies = store.resp(FIRST).await.pipeline(lines).await;
        let error = replies.last().unwrap().error();
        assert!(error.starts_with("CLUSTERDOWN"), "{op}: {error}");
        assert!(!error.contains("[firn:"), "{op}: {error}");
        let series = format!(r#"firn_requests_total op="{op}",code="no_leader""#);
        assert_eq!(metric(&store, &series).await, 1.0, "{op}");
    };
    tokio::join!(
        fail("get", &["GET z"]),
        fail("set", &["SET z v"]),
        fail("hset", &["INCR a", "HSET z f v"]),
        fail("exec", &["MULTI", "INCR z", "EXEC"]),
        fail("eval", &["EVAL return(redis.call('incr',KEYS[1])) 1 z"]),
        fail("mget", &["MGET a z"]),
    );
    assert_eq!(metric(&store, faults).await, 6.0);
    let mistake = store.resp(FIRST).await.line("LPUSH a v").await;
    assert!(mistake.error().starts_with("WRONGTYPE"));
    assert_eq!(metric(&store, faults).await, 6.0);
    let mistakes = r#"firn_requests_total code="error""#;
    assert_eq!(metric(&store, mistakes).await, 1.0);
    let sets = r#"firn_requests_total op="set",code="ok""#;
    assert_eq!(metric(&store, sets).await, 0.0);

    store.start_shard(1).await;
    until_all_nodes_report(&store, "healthy", Value::Null).await;
}
