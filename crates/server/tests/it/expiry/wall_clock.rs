//! One server whose wall clock jumps.

use std::sync::Arc;
use std::time::Duration;

use firn_io::Env;
use firn_io::clock::ManualClock;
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
