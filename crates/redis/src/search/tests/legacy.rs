//! A store that has indexes of format version 8.

use std::sync::Arc;

use firn_engine::{ScanOptions, formats};
use firn_replica::index_marks::{ENTRIES, LEGACY_ROWS, MARK};

use super::settle;
use crate::search::verify;
use crate::state::Redis;
use crate::testing::{redis, run};

/// A store with an index, one of its rows, and three hashes that have legacy marks.
async fn old_store() -> Arc<Redis> {
    let redis = redis();
    redis
        .store
        .require_format_version(formats::DOCUMENTS)
        .unwrap();
    redis.create_legacy_index("default", "i SCHEMA g TAG");
    let row = [&[LEGACY_ROWS][..], b"12345678b"].concat();
    redis
        .store
        .write_system_entry(ENTRIES, (&row, &[1]), false)
        .unwrap();
    for key in ["a", "b", "c"] {
        run(&redis, &format!("HSET {key} g {key}")).await;
    }
    assert_eq!(legacy_counts(&redis), [3, 1]);
    redis
}

/// The numbers of legacy marks and of legacy rows.
fn legacy_counts(redis: &Redis) -> [usize; 2] {
    let db = redis.store.engine();
    let entries = db.namespace(ENTRIES).unwrap();
    [MARK, LEGACY_ROWS].map(|kind| {
        let mut scan = db.scan(&entries, ScanOptions::prefix(&[kind])).unwrap();
        std::iter::from_fn(|| scan.next().unwrap().then_some(())).count()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_server_rebuilds_its_index_and_deletes_the_old_rows() {
    let redis = old_store().await;
    for indexing in ["+indexing :1", "+indexing :0"] {
        assert!(run(&redis, "FT.INFO i").await.contains(indexing));
        assert_eq!(run(&redis, "FT.SEARCH i @g:{b} NOCONTENT").await, ":1 b");
        assert_eq!(verify(&redis).unwrap(), []);
        settle(&redis);
    }
    assert_eq!(redis.store.engine().format_level(), formats::GENERATIONS);
    run(&redis, "HSET d g d").await;
    assert_eq!(legacy_counts(&redis), [0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn below_format_version_9_many_marks_are_deleted_together_with_the_rows() {
    let redis = old_store().await;
    assert_eq!(run(&redis, "FT.DROPINDEX i").await, "+OK");
    settle(&redis);
    assert_eq!(legacy_counts(&redis), [3, 1]);
    for key in 0..8 {
        run(&redis, &format!("HSET {key} g x")).await;
    }
    settle(&redis);
    assert_eq!(legacy_counts(&redis), [0, 0]);
    assert_eq!(redis.store.engine().format_level(), formats::DOCUMENTS);
}
