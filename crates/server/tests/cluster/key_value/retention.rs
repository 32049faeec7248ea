//! A store retains more changes once any node has had a watch.

use std::time::Duration;

use firn_replica::WATCHED_FILE;
use firn_testkit::server::{At, Store};
use firn_testkit::wait::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const UNWATCHED_AGE: Duration = Duration::from_secs(600);
const WATCHED_AGE: Duration = Duration::from_secs(3_600);

async fn until_age_is(store: &Store, at: At, age: Duration) {
    let has_age = async || store.core(at).store().engine().changefeed_limit().age == age;
    eventually(&format!("node {at:?} retains changes for {age:?}"), has_age).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_short_watch_reaches_all_nodes_of_all_shards_and_outlasts_a_restart() {
    let mut store = Store::split_at_m([1, 3]).await;
    for at in store.all_nodes() {
        until_age_is(&store, at, UNWATCHED_AGE).await;
    }
    let mut watch = TcpStream::connect(store.protocols((1, 0)).http)
        .await
        .unwrap();
    watch
        .write_all(b"GET /v1/watch HTTP/1.1\r\nhost: localhost\r\n\r\n")
        .await
        .unwrap();
    let mut status = [0; 12];
    watch.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    drop(watch);
    for at in store.all_nodes() {
        until_age_is(&store, at, WATCHED_AGE).await;
    }

    let metrics = store.send((1, 0), "GET", "/metrics", &[], b"").await;
    let mut lines = metrics.text().lines();
    let line = lines.find(|line| line.starts_with("firn_watch_resumable_seconds"));
    let (_, seconds) = line.unwrap().rsplit_once(' ').unwrap();
    // It must not count from 1970.
    assert!(seconds.parse::<u64>().unwrap() < 1_000_000_000);

    let file = store.config((0, 0)).data_dir.join(WATCHED_FILE);
    eventually("the time of the watch is saved", async || file.exists()).await;
    store.stop_nodes(&store.all_nodes()).await;
    store.start_node((0, 0)).await;
    let is_read = async || store.core((0, 0)).watched().last().anywhere_ms > Some(0);
    eventually("the time of the watch is read", is_read).await;
    until_age_is(&store, (0, 0), WATCHED_AGE).await;
}
