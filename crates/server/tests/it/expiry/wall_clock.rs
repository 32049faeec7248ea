//! One server whose wall clock jumps.

use std::sync::Arc;
use std::time::Duration;

use firn_io::Env;
use firn_io::clock::ManualClock;
use firn_service::access::Caller;
use firn_testkit::checks::absolute_times;
use firn_testkit::checks::protocols::Protocols;
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Running;

const BEGIN_MS: u64 = 1_800_000_000_000;
const HOUR_MS: u64 = 3_600_000;

#[tokio::test(flavor = "multi_thread")]
async fn a_brief_clock_jump_expires_no_keys() {
    let clock = Arc::new(ManualClock::new(BEGIN_MS));
    let env = Env {
        clock: clock.clone(),
        ..Env::os(2)
    };
    let server = Running::start_with_env(env, tempfile::tempdir().unwrap(), |_| {}).await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(client.line("SET lock me NX EX 1800").await, ok());
    clock.set_unix_ms(BEGIN_MS + HOUR_MS);
    assert_eq!(client.line("GET lock").await, bulk("me"));
    assert_eq!(client.line("SET lock you NX EX 1800").await, Reply::Null);
    assert_eq!(client.line("SET new v EX 100").await, ok());
    // Compaction drops expired keys, but must keep `lock`, which has not really expired.
    let db = server.service.store().engine().clone();
    db.flush().unwrap();
    db.compact_range(&db.default_namespace(), None, None)
        .unwrap();
    clock.set_unix_ms(BEGIN_MS);
    assert_eq!(client.line("GET lock").await, bulk("me"));
    assert_eq!(client.line("TTL new").await, Reply::Int(100));
    // A clock jump that persists is accepted as a correction.
    clock.set_unix_ms(BEGIN_MS + HOUR_MS);
    assert_eq!(client.line("GET lock").await, bulk("me"));
    clock.advance(Duration::from_secs(60));
    assert_eq!(client.line("GET lock").await, Reply::Null);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_is_set_back_revives_no_key() {
    let (server, clock) = Running::with_manual_clock().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(client.line("SET lock me EX 2").await, ok());
    assert_eq!(client.line("SET session me EX 300").await, ok());
    clock.advance(Duration::from_secs(4));
    assert_eq!(client.line("GET lock").await, Reply::Null);
    clock.set_unix_ms(BEGIN_MS - 2 * HOUR_MS);
    for left_seconds in [296, 234, 172] {
        assert_eq!(client.line("GET lock").await, Reply::Null);
        assert_eq!(client.line("TTL session").await, Reply::Int(left_seconds));
        clock.advance(Duration::from_secs(64));
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_that_is_set_back_while_the_server_is_stopped_revives_no_key() {
    let (server, clock) = Running::with_manual_clock().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(client.line("SET lock me EX 2").await, ok());
    assert_eq!(client.line("SET session me EX 300").await, ok());
    clock.advance(Duration::from_secs(4));
    let dir = server.stop().await;
    clock.set_unix_ms(BEGIN_MS - 2 * HOUR_MS);
    let env = Env {
        clock,
        ..Env::os(2)
    };
    let server = Running::start_with_env(env, dir, |_| {}).await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(client.line("GET lock").await, Reply::Null);
    assert_eq!(client.line("TTL session").await, Reply::Int(296));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_keeps_the_time_of_a_store_that_is_ahead() {
    let (server, clock) = Running::with_manual_clock().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(client.line("SET lock me EX 2").await, ok());
    clock.advance(Duration::from_secs(4));
    assert_eq!(client.line("SET session me EX 300").await, ok());
    clock.set_unix_ms(BEGIN_MS - 2 * HOUR_MS);
    let service = server.service.serve(Caller::UNRESTRICTED);
    let checkpoint = service.checkpoint(None).await.unwrap();
    drop(service);
    let _dir = server.stop().await;

    let env = Env {
        clock,
        ..Env::os(2)
    };
    let unused_dir = tempfile::tempdir().unwrap();
    let server = Running::start_with_env(env, unused_dir, |config| {
        config.data_dir = checkpoint.into()
    })
    .await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(client.line("GET lock").await, Reply::Null);
    assert_eq!(client.line("TTL session").await, Reply::Int(300));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_the_clock_was_set_back_keys_expire_at_the_given_time() {
    let (server, clock) = Running::with_manual_clock().await;
    let protocols = Protocols {
        http: server.address,
        resp: server.resp.unwrap(),
    };
    let now_ms = BEGIN_MS - 2 * HOUR_MS;
    clock.set_unix_ms(now_ms);
    let (deadline_ms, keys) = absolute_times::check(protocols, "k-", now_ms).await;
    let mut client = Resp::connect(protocols.resp).await;
    let exists = format!("EXISTS {}", keys.join(" "));
    clock.advance(Duration::from_millis(deadline_ms - now_ms - 2));
    assert_eq!(client.line(&exists).await, Reply::Int(keys.len() as i64));
    clock.advance(Duration::from_millis(4));
    assert_eq!(client.line(&exists).await, Reply::Int(0));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_with_an_absolute_expiry_is_recognized_after_the_clock_was_set_back() {
    let (server, clock) = Running::with_manual_clock().await;
    let target = format!("/v1/keys/k?expires_at={}", (BEGIN_MS + HOUR_MS) / 1_000);
    let put = || server.send("PUT", &target, &[("idempotency-key", "once")], b"v");
    let first = put().await;
    clock.set_unix_ms(BEGIN_MS - HOUR_MS);
    let second = put().await;
    assert_eq!(second.status, first.status, "{}", second.text());
    assert_eq!(second.header("etag"), first.header("etag"));
    server.stop().await;
}
