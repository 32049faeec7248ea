//! The health of members in `/v1/status` and in metrics, as every node reports it. `alerts.rs` explains the lines
//! "Alerts:".

use firn_replica::Replicator as _;
use firn_testkit::server::Store;
use firn_testkit::wait::eventually;
use serde_json::Value;

use crate::monitoring::alerts::{corrupt_tables, sum};

async fn metric(cluster: &Store, at: usize, series: &str) -> f64 {
    sum(
        cluster.send(at, "GET", "/metrics", &[], b"").await.text(),
        series,
    )
}

/// Waits until the given nodes report this state, this tolerance and these states of the members.
async fn expect(cluster: &Store, nodes: &[usize], state: &str, tolerated: u64, members: [&str; 3]) {
    for &at in nodes {
        let what = format!("node at {at} reports {state}, {tolerated} and {members:?}");
        eventually(&what, async || {
            let status = cluster.send(at, "GET", "/v1/status", &[], b"").await.json();
            let health = &status["cluster"];
            let is_expected = |(member, states): (&Value, &str)| {
                states.contains(member["state"].as_str().unwrap())
            };
            let found = health["members"].as_array().unwrap();
            health["state"] == state
                && health["failures_tolerated"] == tolerated
                && found.len() == 3
                && found.iter().zip(members).all(is_expected)
        })
        .await;
    }
}

/// The member is suspect or dead.
const DOWN: &str = "suspect dead";

/// Moves leadership to the node at `to`.
async fn lead(cluster: &Store, to: usize) {
    eventually("the leadership is transferred", async || {
        let leader = cluster.node(cluster.leader_index().await);
        leader
            .transfer(Some(cluster.node(to).identity().node))
            .await
            .is_ok()
    })
    .await;
}

/// Alerts: FirnMemberDown, FirnOneMoreFailureStops, FirnNodeNotReady, FirnNodeBehind, FirnNoLeader
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn every_node_reports_the_loss_of_members() {
    // A member counts as dead after twenty election timeouts.
    let timeout = std::time::Duration::from_millis(500);
    let cluster = Store::three_nodes_with(|config| config.election_timeout = timeout).await;
    expect(&cluster, &[0, 1, 2], "healthy", 1, ["live"; 3]).await;
    let status = cluster.send(1, "GET", "/v1/status", &[], b"").await.json();
    assert_eq!(
        status["cluster"]["members"][2]["version"],
        env!("CARGO_PKG_VERSION")
    );
    let tasks = status["tasks"].as_array().unwrap();
    assert!(tasks.iter().any(|task| task["name"] == "peer_repair"));
    assert!(tasks.iter().all(|task| task["failures"] == 0), "{status}");
    lead(&cluster, 0).await;
    let written = cluster.send(0, "PUT", "/v1/keys/k", &[], b"v").await;
    assert_eq!(written.status, 204);
    eventually("all is well", async || {
        metric(&cluster, 0, "firn_raft_failures_tolerated").await == 1.0
            && metric(&cluster, 2, "firn_raft_ready").await == 1.0
    })
    .await;

    cluster.unplug(2);
    for _ in 0..5 {
        cluster.send(0, "PUT", "/v1/keys/k", &[], b"v").await;
    }
    assert!(metric(&cluster, 0, "firn_raft_lag_entries").await >= 4.0);
    expect(&cluster, &[0], "degraded", 0, ["live", "live", "suspect"]).await;
    expect(&cluster, &[0, 1], "degraded", 0, ["live", "live", "dead"]).await;
    expect(&cluster, &[2], "no_quorum", 0, ["dead", "dead", "live"]).await;
    assert_eq!(metric(&cluster, 2, "firn_raft_ready").await, 0.0);
    for at in [0, 1] {
        assert_eq!(
            metric(&cluster, at, "firn_raft_failures_tolerated").await,
            0.0
        );
        assert!(metric(&cluster, at, "firn_raft_voters_down").await >= 1.0);
        assert_eq!(
            metric(&cluster, at, r#"firn_raft_member_state state="dead""#).await,
            1.0
        );
    }
    lead(&cluster, 0).await;
    assert_eq!(metric(&cluster, 0, "firn_raft_is_leader").await, 1.0);

    cluster.unplug(1);
    expect(&cluster, &[0], "no_quorum", 0, ["live", DOWN, "dead"]).await;
    for at in 0..3 {
        eventually("no node leads", async || {
            metric(&cluster, at, "firn_raft_is_leader").await == 0.0
        })
        .await;
    }

    cluster.plug(1);
    cluster.plug(2);
    expect(&cluster, &[0, 1, 2], "healthy", 1, ["live"; 3]).await;
    for at in 0..3 {
        let failures = metric(&cluster, at, "firn_task_failures_total").await;
        assert_eq!(
            failures, 0.0,
            "the loss of a quorum is not the failure of a task"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_learner_does_not_count_toward_the_quorum() {
    let cluster = Store::three_nodes().await;
    lead(&cluster, 0).await;
    let learner = cluster.node(2).identity().node;
    eventually("the node is demoted", async || {
        // The node asks for promotion until it has seen itself as a voter.
        let leader = cluster.node(cluster.leader_index().await);
        let is_demoted = leader.demote(learner).await.is_ok();
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        is_demoted && !leader.node().status().membership.is_voter(learner)
    })
    .await;
    expect(&cluster, &[0, 1, 2], "healthy", 0, ["live"; 3]).await;
    cluster.unplug(2);
    expect(&cluster, &[0, 1], "degraded", 0, ["live", "live", DOWN]).await;
    assert_eq!(metric(&cluster, 0, "firn_raft_voters_down").await, 0.0);
    cluster.plug(2);
    cluster.unplug(1);
    expect(&cluster, &[0, 2], "no_quorum", 0, ["live", DOWN, "live"]).await;
}

/// Alerts: FirnLeaderChangesOften
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn leader_changes_are_counted() {
    let cluster = Store::three_nodes().await;
    let changes = async || metric(&cluster, 0, "firn_raft_leader_changes_total").await;
    for _ in 0..6 {
        let before = changes().await;
        let leader = cluster.leader_index().await;
        lead(&cluster, (leader + 1) % 3).await;
        eventually("the change is counted", async || changes().await > before).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn failed_snapshots_and_engine_errors_after_a_snapshot_are_reported() {
    let mut cluster = Store::three_nodes_with(|config| config.cluster_log_bytes = 1 << 20).await;
    lead(&cluster, 0).await;
    cluster.unplug(2);
    let dir = cluster.config(2).data_dir.clone();
    let last_index = cluster.node(2).node().status().last_index;
    eventually("the log is purged", async || {
        cluster
            .send(0, "PUT", "/v1/keys/k", &[], &[7; 100_000])
            .await;
        let purged = |at| cluster.node(at).node().status().purged.map(|id| id.index);
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        purged(0).min(purged(1)) > last_index.map(|index| index + 10)
    })
    .await;
    // A file in the place of the directory that receives snapshots.
    std::fs::write(dir.join("incoming"), "").unwrap();
    cluster.plug(2);
    let failing = r#"firn_task_failing_seconds task="snapshot_send""#;
    eventually("the transfer fails", async || {
        metric(&cluster, cluster.leader_index().await, failing).await > 0.0
    })
    .await;
    expect(
        &cluster,
        &[0, 1, 2],
        "degraded",
        0,
        ["live", "live", "suspect"],
    )
    .await;
    std::fs::remove_file(dir.join("incoming")).unwrap();
    expect(&cluster, &[0, 1, 2], "healthy", 1, ["live"; 3]).await;
    eventually("the task recovers", async || {
        metric(&cluster, cluster.leader_index().await, failing).await == 0.0
    })
    .await;

    corrupt_tables(&dir);
    cluster.send(2, "POST", "/v1/admin/verify", &[], b"").await;
    eventually("the corruption is an event", async || {
        let history = cluster.send(2, "GET", "/v1/admin/history", &[], b"").await;
        history.text().contains(r#""severity":"error""#)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_leader_that_nobody_can_call_hands_over() {
    let timeout = std::time::Duration::from_millis(500);
    let cluster = Store::three_nodes_with(|config| config.election_timeout = timeout).await;
    expect(&cluster, &[0, 1, 2], "healthy", 1, ["live"; 3]).await;
    lead(&cluster, 0).await;
    cluster.deafen(0);
    expect(&cluster, &[1, 2], "degraded", 0, [DOWN, "live", "live"]).await;
    for at in [1, 2] {
        eventually("a healthy node takes a write", async || {
            let written = cluster.send(at, "PUT", "/v1/keys/k", &[], b"v").await;
            written.status == 204
        })
        .await;
    }
    eventually("the old leader names the cause", async || {
        let status = cluster.send(0, "GET", "/v1/status", &[], b"").await;
        status.text().contains("no other node can call it")
    })
    .await;
    cluster.plug(0);
    expect(&cluster, &[0, 1, 2], "healthy", 1, ["live"; 3]).await;
}
