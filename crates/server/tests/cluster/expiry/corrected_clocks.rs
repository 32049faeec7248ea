//! Stores whose clocks were ahead, and have been corrected.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_io::clock::{Clock, SystemClock};
use firn_testkit::checks::absolute_times;
use firn_testkit::resp::{Reply, bulk};
use firn_testkit::server::{At, Skewed, Store};
use firn_testkit::wait::eventually;

use crate::watch_lines::Lines;

const SKEW_MS: i64 = 7_200_000;
/// Far less than the skew, and more than a slow machine adds.
const TOLERANCE_MS: u64 = 90_000;

/// Gives the nodes of a stopped shard one clock that is ahead.
fn fast_clock(store: &mut Store, shard: usize) -> Arc<Skewed> {
    let clock = Arc::<Skewed>::default();
    clock.ahead_ms.store(SKEW_MS, Ordering::Relaxed);
    for node in &mut store.shards[shard] {
        node.env.clock = Arc::clone(&clock) as _;
    }
    clock
}

async fn correct(store: &Store, shard: usize, clock: &Skewed) {
    clock.ahead_ms.store(0, Ordering::Relaxed);
    for at in store.nodes_of(shard) {
        let has_lead = async || store.core(at).store().lead().ms() > SKEW_MS.unsigned_abs() / 2;
        eventually("the node knows its lead", has_lead).await;
    }
}

/// Checks the times of new keys with `prefix`, also in a watch.
async fn check_times(store: &Store, at: At, prefix: &str) {
    let mut watch = Lines::open(store, at, &format!("prefix={prefix}"), "").await;
    watch.line().await;
    let now_ms = SystemClock::new().unix_ms();
    let (deadline_ms, _) = absolute_times::check(store.protocols(at), prefix, now_ms).await;
    let watched_ms = watch.change().await["expires_at_ms"].as_u64().unwrap();
    assert!(watched_ms.abs_diff(deadline_ms) < TOLERANCE_MS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_was_ahead_takes_absolute_times_through_every_node() {
    let mut cluster = Store::three_stopped_nodes(|_| {});
    let clock = fast_clock(&mut cluster, 0);
    cluster.start_shard(0).await;
    cluster.put(0, "first", "write").await;
    correct(&cluster, 0, &clock).await;
    for at in cluster.all_nodes() {
        check_times(&cluster, at, &format!("node{}-", at.1)).await;
    }
    cluster.stop_shard(0).await;
    cluster.start_shard(0).await;
    check_times(&cluster, (0, 1), "restarted-").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_was_ahead_shifts_no_time_of_another() {
    let mut store = Store::stopped(&[1, 1], |_, _| {});
    let clock = fast_clock(&mut store, 1);
    store.start_nodes(&[(0, 0), (1, 0)]).await;
    store.enable().await;
    store.add(1).await;
    correct(&store, 1, &clock).await;
    store.move_range("default", "m", "", 1).await;
    for shard in [0, 1] {
        check_times(&store, (shard, 0), &format!("a{shard}-")).await;
        check_times(&store, (shard, 0), &format!("z{shard}-")).await;
    }
    // The owner checks that no key of a scanned range has expired, so a transaction needs the stored times.
    let script = "redis.call('SET','a-count',#redis.call('KEYS','z0-set'))";
    let mut resp = store.resp((0, 0)).await;
    assert_eq!(
        resp.run(&["EVAL", script, "1", "a-count"]).await,
        Reply::Null
    );
    assert_eq!(resp.line("GET a-count").await, bulk("1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_that_reports_the_time_starts_over_when_the_clocks_are_set_back() {
    let mut cluster = Store::stopped(&[1], |_, _| {});
    let clock = fast_clock(&mut cluster, 0);
    cluster.start_shard(0).await;
    cluster.put(0, "first", "write").await;
    let open = |headers| Lines::open(&cluster, (0, 0), "heartbeat=100ms", headers);
    let mut timed = open("prefer: time\r\n").await;
    let mut plain = open("").await;
    while timed.line().await.get("time_ms").is_none() {}
    correct(&cluster, 0, &clock).await;
    assert_eq!(timed.change().await["error"]["code"], "version_too_old");
    cluster.put(0, "second", "write").await;
    assert_eq!(plain.changes(1).await, ["put second write"]);

    let mut timed = open("prefer: time\r\n").await;
    let time_ms = loop {
        if let Some(time_ms) = timed.line().await["time_ms"].as_u64() {
            break time_ms;
        }
    };
    assert!(time_ms.abs_diff(clock.unix_ms()) < TOLERANCE_MS);
}
