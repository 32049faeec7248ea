//! A move is no write: `EXEC` aborts only if a client has changed a watched key.

use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::{Fate, Store};
use firn_testkit::wait::eventually;

use crate::shards::redis::multi;

/// The kind of the call between shards that follows watched keys.
const TRACE_KEYS_CALL: u8 = 109;

/// What happens to a watched key, which `KEY` stands for.
#[derive(Debug)]
struct Story {
    before_watch: &'static [&'static str],
    /// The commands that another client sends in one of the shards that get to own the key.
    after_watch: &'static [&'static str],
    is_aborted: bool,
}

const fn story(
    before_watch: &'static [&'static str],
    after_watch: &'static [&'static str],
    is_aborted: bool,
) -> Story {
    Story {
        before_watch,
        after_watch,
        is_aborted,
    }
}

const STORIES: [Story; 9] = [
    story(&[], &[], false),
    story(&[], &["DEL KEY", "SET KEY/neighbour v"], false),
    story(&["SET KEY v"], &["GET KEY"], false),
    story(&["HSET KEY f v", "EXPIRE KEY 9000"], &[], false),
    story(&[], &["SET KEY v"], true),
    story(&[], &["SET KEY v", "DEL KEY"], true),
    story(
        &[],
        &["MULTI", "SET KEY v", "SET z v", "EXEC", "DEL KEY"],
        true,
    ),
    story(&["SET KEY v"], &["SET KEY v"], true),
    story(&["SET KEY v"], &["DEL KEY"], true),
];

/// A connection that watches a key.
struct Watcher {
    resp: Resp,
    key: String,
    story: &'static Story,
    /// After how many moves the other client acts.
    stage: usize,
    /// What its transaction writes.
    result: String,
}

async fn run_lines(resp: &mut Resp, lines: &[&str], key: &str) {
    for line in lines {
        let reply = resp.line(&line.replace("KEY", key)).await;
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
}

/// Watches keys from `k` up to `l` through each shard, and moves them from shard 0 to each of `targets` in turn.
async fn check_stories(store: &Store, targets: &[usize]) {
    let mut other = store.resp((0, 0)).await;
    let mut watchers = Vec::new();
    for stage in 0..=targets.len() {
        for story in &STORIES {
            // The result is in the shard of the watched key, or in shard 0.
            for (shard, prefix) in [(0, "k"), (1, "a")] {
                let key = format!("k{}", watchers.len());
                run_lines(&mut other, story.before_watch, &key).await;
                let mut resp = store.resp((shard, 0)).await;
                run_lines(&mut resp, &["WATCH KEY"], &key).await;
                watchers.push(Watcher {
                    resp,
                    result: format!("{prefix}/{key}"),
                    key,
                    story,
                    stage,
                });
            }
        }
    }
    for stage in 0..=targets.len() {
        for watcher in watchers.iter().filter(|it| it.stage == stage) {
            run_lines(&mut other, watcher.story.after_watch, &watcher.key).await;
        }
        if let Some(&target) = targets.get(stage) {
            store.move_range("default", "k", "l", target).await;
        }
    }
    for mut watcher in watchers {
        let increment = format!("INCR {}", watcher.result);
        let executed = multi(&mut watcher.resp, &[&increment]).await;
        let stored = other.run(&["GET", &watcher.result]).await;
        let has_run = executed == Reply::Array(vec![Reply::Int(1)]);
        let context = (watcher.story, watcher.stage, &executed);
        assert_eq!(has_run, !watcher.story.is_aborted, "{context:?}");
        assert_eq!(stored == bulk("1"), has_run, "{context:?}");
        assert!(!matches!(executed, Reply::Error(_)), "{context:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_aborts_no_watch_and_hides_no_write() {
    let store = Store::start(&[1, 1]).await;
    check_stories(&store, &[1]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_watch_follows_its_key_through_several_shards_and_back() {
    let store = Store::start(&[1, 1, 1]).await;
    check_stories(&store, &[1, 2, 0]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_transaction_in_one_shard_notices_what_happened_while_its_key_was_away() {
    let store = Store::start(&[1, 1]).await;
    let mut other = store.resp((0, 0)).await;
    let mut written = store.resp((0, 0)).await;
    let mut unwritten = store.resp((1, 0)).await;
    assert_eq!(written.line("WATCH k1").await, ok());
    assert_eq!(unwritten.line("WATCH k2").await, ok());
    store.move_range("default", "k", "l", 1).await;
    run_lines(&mut other, &["SET KEY v", "DEL KEY"], "k1").await;
    store.move_range("default", "k", "l", 0).await;
    let has_run = Reply::Array(vec![ok()]);
    assert_ne!(multi(&mut written, &["SET k1 v"]).await, has_run);
    assert_eq!(multi(&mut unwritten, &["SET k2 v"]).await, has_run);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_moved_key_that_is_flushed_or_has_expired_aborts() {
    let store = Store::start(&[1, 1]).await;
    let mut other = store.resp((0, 0)).await;
    let mut flushed = store.resp((0, 0)).await;
    let mut absent = store.resp((0, 0)).await;
    let mut expired = store.resp((0, 0)).await;
    run_lines(&mut flushed, &["SET KEY v", "WATCH KEY"], "k1").await;
    run_lines(&mut absent, &["WATCH KEY"], "k2").await;
    eventually("a key is watched before it expires", async || {
        let lines = ["UNWATCH", "SET KEY v PX 1000", "WATCH KEY"];
        run_lines(&mut expired, &lines, "k3").await;
        expired.line("EXISTS k3").await == Reply::Int(1)
    })
    .await;
    store.move_range("default", "k", "l", 1).await;
    eventually("the key expires", async || {
        other.line("EXISTS k3").await == Reply::Int(0)
    })
    .await;
    let has_run = Reply::Array(vec![ok()]);
    assert_ne!(multi(&mut expired, &["SET k v"]).await, has_run);
    assert_eq!(other.line("FLUSHDB").await, ok());
    assert_ne!(multi(&mut flushed, &["SET k v"]).await, has_run);
    assert_eq!(multi(&mut absent, &["SET k v"]).await, has_run);
}

/// An abort would claim that the key was written.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_former_owner_that_does_not_answer_causes_an_error() {
    let store = Store::start(&[1, 1]).await;
    let mut watcher = store.resp((1, 0)).await;
    assert_eq!(watcher.line("WATCH k").await, ok());
    store.move_range("default", "k", "l", 1).await;
    store.filter_calls(|_, _, call| match call[1] {
        TRACE_KEYS_CALL => Fate::Refuse,
        _ => Fate::Deliver,
    });
    let executed = multi(&mut watcher, &["SET k v"]).await;
    assert!(matches!(executed, Reply::Error(_)), "{executed:?}");
    assert_eq!(watcher.line("EXISTS k").await, Reply::Int(0));
}
