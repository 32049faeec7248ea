//! The promises of a single server. `firn demo` measures their speed; these tests check its causes, and the data.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use firn_client::{Batch, ScanOptions};
use firn_io::rng::Rng;
use firn_testkit::http::Connection;
use firn_testkit::resp::{Reply, encode, ok};
use firn_testkit::wait::until;

use crate::ledger::Ledger;
use crate::single::Single;

/// The exit code for damaged data.
const CORRUPTION: i32 = 5;

fn key(number: u64) -> String {
    format!("key/{number:06}")
}

/// Bytes that do not compress.
fn value(number: u64, len: usize) -> Vec<u8> {
    let mut value = vec![0; len];
    Rng::new(number).fill_bytes(&mut value);
    value
}

#[test]
fn low_latency_a_put_needs_one_sync_and_a_hot_get_no_disk() {
    const REQUESTS: u64 = 100;
    /// For a new segment of the log, and for tasks in the background.
    const EXTRA: u64 = 10;
    let server = Single::start(&[]);
    let syncs_before = server.counter("log_syncs");
    for number in 0..REQUESTS {
        server.node.put(&key(number), b"v");
    }
    let syncs = server.counter("log_syncs") - syncs_before;
    assert!(
        (REQUESTS..REQUESTS + EXTRA).contains(&syncs),
        "{syncs} syncs"
    );

    server.client().flush().unwrap();
    let reads_before = server.counter("block_reads");
    let hits_before = server.counter("cache_hits");
    for number in 0..REQUESTS {
        assert_eq!(server.node.get(&key(number)), b"v");
    }
    let reads = server.counter("block_reads") - reads_before;
    let hits = server.counter("cache_hits") - hits_before;
    assert!(
        reads < EXTRA && reads + hits >= REQUESTS,
        "{reads} reads, {hits} hits"
    );
}

#[tokio::test]
async fn high_throughput_many_writes_share_a_sync() {
    const WRITES: u64 = 1_000;
    let server = Single::start(&[]);
    let mut redis = server.redis().await;
    let syncs_before = server.counter("log_syncs");
    let lines = Vec::from_iter((0..WRITES).map(|number| format!("SET {} v", key(number))));
    let replies = redis
        .pipeline(&Vec::from_iter(lines.iter().map(String::as_str)))
        .await;
    assert!(replies.iter().all(|reply| *reply == ok()), "{replies:?}");
    let syncs = server.counter("log_syncs") - syncs_before;
    assert!((1..WRITES / 10).contains(&syncs), "{syncs} syncs");
    assert_eq!(redis.line("DBSIZE").await.int() as u64, WRITES);
}

#[tokio::test]
async fn data_of_eight_times_the_memory_is_read_back_within_the_budget() {
    const MEMORY_BYTES: u64 = 8 << 20;
    const VALUE_BYTES: usize = 16 << 10;
    const KEYS: u64 = 8 * MEMORY_BYTES / VALUE_BYTES as u64;
    const PIPELINE: u64 = 32;
    let server = Single::start(&["--memory", &MEMORY_BYTES.to_string()]);
    let mut redis = server.redis().await;
    for first in (0..KEYS).step_by(PIPELINE as usize) {
        for number in first..first + PIPELINE {
            let value = value(number, VALUE_BYTES);
            redis
                .send(&encode(&[b"SET", key(number).as_bytes(), &value]))
                .await;
        }
        for _ in 0..PIPELINE {
            assert_eq!(redis.reply().await, ok());
        }
    }
    for number in 0..KEYS {
        let reply = redis.run(&["GET", &key(number)]).await;
        assert!(
            reply == Reply::Bulk(value(number, VALUE_BYTES)),
            "key {number}"
        );
    }
    let memory = server.node.json("/v1/admin/stats")["memory"].take();
    let parts = ["memtables", "block_cache", "tables"].map(|part| memory[part].as_u64().unwrap());
    let used: u64 = parts.iter().sum();
    assert!(used <= MEMORY_BYTES, "{memory:?}");
}

#[test]
fn a_crash_loses_no_acknowledged_batch_and_leaves_no_part_of_one() {
    let mut server = Single::start(&[]);
    let address = server.node.http.clone();
    let ledger = Ledger::write_during(&address, |_| server.node.kill());
    server.node.start_listening(&[]);
    ledger.check(&server.client());
}

#[test]
fn in_overload_a_light_client_is_served_and_every_reply_is_true() {
    const FLOODERS: u64 = 16;
    const VALUE_BYTES: usize = 200 << 10;
    const LIGHT_ROUNDS: u64 = 10;
    // There is room for two of the large values at a time.
    let server = Single::start(&[
        "--limits-inflight-bytes=512KiB",
        "--limits-value-bytes=256KiB",
        "--limits-body-bytes=256KiB",
    ]);
    let client = server.client();
    let refusals = AtomicU64::new(0);
    let put_large_value = |key: &str| {
        let value = value(0, VALUE_BYTES);
        let mut connection = Connection::open(&server.node.http).unwrap();
        // After a refusal, the server may close the connection before the value is sent.
        let reply = connection.request("PUT", &format!("/v1/keys/{key}"), &value);
        let is_stored = client.count(ScanOptions::prefix(key.to_owned())).unwrap() == 1;
        match reply {
            Ok(reply) if reply.status == 204 => assert!(is_stored),
            Ok(reply) => {
                reply.problem(503, "overloaded");
                assert!(!is_stored);
                refusals.fetch_add(1, Ordering::SeqCst);
            }
            Err(_) => assert!(!is_stored),
        }
    };
    let use_lightly = || {
        until("the flood causes no refusal", || {
            (refusals.load(Ordering::SeqCst) > 0).then_some(())
        });
        let client = server.client();
        for round in 0..LIGHT_ROUNDS {
            client.put("light", round.to_string()).unwrap();
            let entry = client.get("light").unwrap().unwrap();
            assert_eq!(entry.value, round.to_string());
        }
    };
    thread::scope(|scope| {
        let light = Arc::new(scope.spawn(use_lightly));
        for flooder in 0..FLOODERS {
            let light = Arc::clone(&light);
            scope.spawn(move || {
                let mut round = 0;
                while !light.is_finished() {
                    put_large_value(&format!("{flooder}/{round}/"));
                    round += 1;
                }
            });
        }
    });
}

#[test]
fn a_range_sees_each_batch_whole_or_not_at_all() {
    const KEYS: u64 = 50;
    const BATCHES: u64 = 50;
    let server = Single::start(&[]);
    let writer = server.client();
    let overwrite_all = move |round: u64| {
        let mut batch = Batch::new();
        for number in 0..KEYS {
            batch = batch.put(key(number), round.to_string());
        }
        writer.batch(batch).unwrap();
    };
    overwrite_all(0);
    let writing = thread::spawn(move || (1..BATCHES).for_each(overwrite_all));
    let reader = server.client();
    loop {
        let entries = Vec::from_iter(reader.range(ScanOptions::default()).map(Result::unwrap));
        assert_eq!(entries.len() as u64, KEYS);
        assert!(
            entries.iter().all(|entry| entry.value == entries[0].value),
            "{entries:?}"
        );
        if writing.is_finished() {
            break;
        }
    }
    writing.join().unwrap();
}

#[test]
fn a_flipped_bit_on_disk_is_reported_and_never_served() {
    const VALUE_BYTES: usize = 100;
    let mut server = Single::start(&[]);
    let stored = value(1, VALUE_BYTES);
    server.node.put("a", &stored);
    server.client().flush().unwrap();
    assert_eq!(server.node.stop(), 0);
    let verify = ["verify", "--data-dir", "data"];
    server.test_dir.run(&verify).ok();

    let mut flipped = 0;
    for entry in fs::read_dir(&server.node.dir).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "sst") {
            continue;
        }
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes
            .windows(VALUE_BYTES)
            .position(|window| window == stored)
        {
            bytes[at] ^= 1;
            fs::write(&path, bytes).unwrap();
            flipped += 1;
        }
    }
    assert_eq!(flipped, 1);
    server.test_dir.run(&verify).fails(CORRUPTION);
    server
        .test_dir
        .run(&["get", "a", "--data-dir", "data"])
        .fails(CORRUPTION);
}
