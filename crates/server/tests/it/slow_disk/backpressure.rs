//! Writers wait in order while the disk does not keep up, and are refused only after `limits.write_delay`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_engine::Durability;
use firn_io::Env;
use firn_io::fs::slow::DiskWait;
use firn_testkit::checks::atomicity::is_error;
use firn_testkit::http::raw;
use firn_testkit::resp::{Reply, bulk, ok};
use firn_testkit::wait::eventually;

use super::{SlowServer, noise};

/// A writer that has waited for this many microseconds waits for the stopped disk, and not for a background thread.
const STUCK_MICROS: u64 = 300_000;

/// Starts a server, and stops its syncs.
async fn start(write_delay: Duration) -> SlowServer {
    let slow = SlowServer::start_with_env(Env::os(2), |config| {
        config.memory_bytes = 8 << 20;
        config.write_delay = write_delay;
    });
    let slow = slow.await;
    slow.disk().stop(DiskWait::Sync);
    slow
}

#[tokio::test]
async fn throttled_writers_of_all_protocols_are_admitted_in_order() {
    let slow = start(Duration::from_secs(600)).await;
    let stalls = || slow.server.service.store().stalls();
    let mut filler = slow.resp().await;
    let is_full = Arc::new(AtomicBool::new(false));
    let must_end = Arc::clone(&is_full);
    let filling = tokio::spawn(async move {
        let value = noise(0, 32_000);
        while !must_end.load(Ordering::Relaxed) {
            assert_eq!(filler.run(&["SET", "0", &value]).await, ok());
        }
    });
    // The stopped disk counts as one stall too, which must not be taken for a writer below.
    eventually("the server has noticed the stopped disk", async || {
        !slow.server.service.store().backend.stalled_for().is_zero()
    })
    .await;
    let mut last = stalls();
    eventually("a writer is stuck", async || {
        let now = stalls();
        if now.0 != last.0 {
            last = now;
        }
        now.1 > last.1 + STUCK_MICROS
    })
    .await;
    is_full.store(true, Ordering::Relaxed);

    let mut writers = vec![filling];
    for n in 1..=12 {
        let key = n.to_string();
        // Small writes would still fit where large ones wait.
        let value = noise(n, [200_000, 32_000, 10, 10][n % 4]);
        let address = slow.server.address;
        let mut client = slow.resp().await;
        let before = stalls().0;
        let writer = tokio::spawn(async move {
            match n % 3 {
                0 => assert_eq!(client.run(&["SET", &key, &value]).await, ok()),
                1 => assert_eq!(client.run(&["SETNX", &key, &value]).await.int(), 1),
                _ => {
                    let target = format!("/v1/keys/{key}");
                    let reply = raw::request(address, "PUT", &target, &[], value.as_bytes());
                    assert!(reply.await.status < 300);
                }
            }
        });
        eventually("the writer has queued", async || {
            stalls().0 > before || writer.is_finished()
        })
        .await;
        writers.push(writer);
    }
    let mut reader = slow.resp().await;
    let replies = reader
        .pipeline(&["ECHO alive", "MULTI", "GET absent", "EXEC"])
        .await;
    assert_eq!(replies[0], bulk("alive"));
    assert_eq!(replies[3], Reply::Array(vec![Reply::Null]));

    slow.disk().resume();
    let count = writers.len();
    for writer in writers {
        writer.await.unwrap();
    }
    let mut versions = Vec::new();
    for n in 0..count {
        versions.push(reader.line(&format!("FIRN.GETV {n}")).await.items()[0].int());
    }
    assert!(versions.is_sorted(), "{versions:?}");
    slow.assert_never_blocked("throttled writes");
}

#[tokio::test]
async fn a_refusal_names_the_limit_and_ends_with_the_overload() {
    let slow = start(Duration::from_millis(50)).await;
    let mut client = slow.resp().await;
    let value = noise(0, 32_000);
    let mut written = 0;
    let refusal = loop {
        let reply = client.run(&["SET", &written.to_string(), &value]).await;
        if is_error(&reply) {
            break reply;
        }
        written += 1;
    };
    assert!(
        refusal.error().contains("limits.write_delay, 50ms"),
        "{refusal:?}"
    );
    assert_eq!(client.line(&format!("EXISTS {written}")).await.int(), 0);
    slow.disk().resume();
    eventually("a write passes", async || {
        client.run(&["SET", "k", &value]).await == ok()
    })
    .await;
    slow.assert_never_blocked("a refused write");
}

#[tokio::test]
async fn a_write_is_refused_if_the_disk_is_further_behind_than_its_timeout() {
    let slow = SlowServer::start_with_env(Env::os(2), |config| {
        config.durability = Durability::Sync;
    });
    let slow = slow.await;
    let address = slow.server.address;
    slow.disk().stop(DiskWait::Sync);
    let first = tokio::spawn(raw::request(address, "PUT", "/v1/keys/first", &[], b"1"));
    let engine = slow.server.service.store().engine();
    eventually("the disk is behind", async || {
        engine.longest_sync_wait() > Duration::from_millis(500)
    })
    .await;
    let hasty = [("kv-timeout", "500")];
    let refused = raw::request(address, "PUT", "/v1/keys/hasty", &hasty, b"1").await;
    assert_eq!(refused.json()["code"], "overloaded");

    slow.disk().resume();
    assert!(first.await.unwrap().status < 300);
    let missing = raw::request(address, "GET", "/v1/keys/hasty", &[], b"").await;
    assert_eq!(missing.status, 404);
}
