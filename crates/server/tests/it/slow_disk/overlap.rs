//! Cold reads are under way together.

use std::sync::Arc;
use std::time::Duration;

use firn_io::Env;
use firn_io::clock::{Clock, ManualClock};
use firn_io::fs::slow::DiskWait;
use firn_testkit::checks::atomicity::is_error;
use firn_testkit::resp::{Resp, encode};
use firn_testkit::wait::eventually;

use super::{SlowServer, noise};

/// The keys of one request.
const KEYS: usize = 100;
/// Values of this size are not in blob files, and few share a block.
const VALUE_BYTES: usize = 3_000;
/// Only one of this many keys is read, so that no two share a block.
const STRIDE: usize = 4;

/// The names that a request reads, each formatted by `each`.
fn names(each: impl Fn(String) -> String) -> Vec<String> {
    (0..KEYS)
        .map(|n| each(format!("k{:04}", n * STRIDE)))
        .collect()
}

/// Writes strings, or the fields of `hash`, to new files.
async fn load(slow: &SlowServer, client: &mut Resp, command: &[&str], value_bytes: usize) {
    // A periodic task reads the start of the log, and its waits must not count.
    slow.disk().keep_warm("wal");
    let value = noise(0, value_bytes);
    let keys: Vec<_> = (0..KEYS * STRIDE).map(|n| format!("k{n:04}")).collect();
    let mut words = command.to_vec();
    words.extend(keys.iter().flat_map(|key| [key.as_str(), value.as_str()]));
    assert!(!is_error(&client.run(&words).await));
    slow.cool().await;
}

/// Checks that `request` takes as long as a few reads of the disk.
async fn assert_overlaps(slow: &SlowServer, what: &str, request: impl Future<Output = ()>) {
    let before = slow.disk().read_waits();
    request.await;
    let waits = slow.disk().read_waits() - before;
    assert!(
        (1..KEYS as u64 / 4).contains(&waits),
        "{what}: {waits} waits for {KEYS} keys"
    );
    slow.assert_never_blocked(what);
}

#[tokio::test]
async fn the_reads_of_one_request_overlap() {
    let all = names(|name| name).join(" ");
    let each = |command: &str| names(|name| format!("{command} {name}"));
    let one = |command: &str| vec![format!("{command} {all}")];
    let multi = |lines| [vec!["MULTI".to_owned()], lines, vec!["EXEC".to_owned()]].concat();
    let source = "for _, key in ipairs(KEYS) do redis.call('get', key) end";
    let script = format!("EVAL {} {KEYS}", source.replace(' ', "\t"));
    let strings: &[&str] = &["MSET"];
    let hash: &[&str] = &["HSET", "hash"];
    for (fill, value_bytes, lines) in [
        (strings, VALUE_BYTES, one("MGET")),
        (strings, VALUE_BYTES, one("EXISTS")),
        (strings, VALUE_BYTES, one("DEL")),
        (strings, VALUE_BYTES, one("WATCH")),
        (strings, VALUE_BYTES, one(&script)),
        (strings, VALUE_BYTES, each("GET")),
        (strings, VALUE_BYTES, each("STRLEN")),
        (strings, VALUE_BYTES, each("GETDEL")),
        (strings, VALUE_BYTES, multi(each("GET"))),
        (hash, VALUE_BYTES, one("HMGET hash")),
        (hash, VALUE_BYTES, one("HDEL hash")),
        (hash, VALUE_BYTES, each("HGET hash")),
        (strings, 3 * VALUE_BYTES, one("MGET")),
    ] {
        let slow = SlowServer::start(|_| {}).await;
        let mut client = slow.resp().await;
        load(&slow, &mut client, fill, value_bytes).await;
        let lines: Vec<_> = lines.iter().map(String::as_str).collect();
        let request = async {
            let replies = client.pipeline(&lines).await;
            assert!(!replies.iter().any(is_error), "{replies:?}");
        };
        let what = format!("{:.20}, {value_bytes} bytes", lines[0]);
        assert_overlaps(&slow, &what, request).await;
    }
}

#[tokio::test]
async fn the_reads_of_one_http_request_overlap() {
    let keys = names(|name| format!("{name:?}")).join(",");
    let put = |name| format!(r#"{{"op":"put","key":{name:?},"value":"","if_exists":true}}"#);
    for (target, body) in [
        ("/v1/mget", format!(r#"{{"keys":[{keys}]}}"#)),
        (
            "/v1/batch",
            format!(r#"{{"ops":[{}]}}"#, names(put).join(",")),
        ),
    ] {
        let slow = SlowServer::start(|_| {}).await;
        load(&slow, &mut slow.resp().await, &["MSET"], VALUE_BYTES).await;
        let request = async {
            let reply = slow.server.send("POST", target, &[], body.as_bytes()).await;
            assert_eq!(reply.status, 200, "{}", reply.text());
        };
        assert_overlaps(&slow, target, request).await;
    }
}

#[tokio::test]
async fn the_reads_of_a_multi_get_at_a_snapshot_overlap() {
    let slow = SlowServer::start(|_| {}).await;
    load(&slow, &mut slow.resp().await, &["MSET"], VALUE_BYTES).await;
    let snapshot = slow.server.send("POST", "/v1/snapshots", &[], b"").await;
    let target = format!(
        "/v1/mget?at={}",
        snapshot.json()["snapshot"].as_str().unwrap()
    );
    let keys = names(|name| format!("{name:?}")).join(",");
    let body = format!(r#"{{"keys":[{keys}]}}"#);
    let request = async {
        let reply = slow
            .server
            .send("POST", &target, &[], body.as_bytes())
            .await;
        assert_eq!(reply.text().matches(r#""value":"#).count(), KEYS);
    };
    assert_overlaps(&slow, &target, request).await;
}

#[tokio::test]
async fn the_cold_gets_of_a_group_wait_on_one_thread() {
    let slow = SlowServer::start(|_| {}).await;
    load(&slow, &mut slow.resp().await, &["MSET"], VALUE_BYTES).await;
    let gets = names(|name| format!(r#"{{"op":"get","key":{name:?}}}"#));
    let body = format!(r#"{{"ops":[{}]}}"#, gets.join(","));
    slow.disk().stop(DiskWait::Read);
    let release = async {
        eventually("a thread waits", async || slow.disk().stopped_threads() > 0).await;
        assert_eq!(
            slow.server.send("GET", "/livez", &[], b"").await.status,
            200
        );
        assert_eq!(slow.disk().stopped_threads(), 1);
        slow.disk().resume();
    };
    let request = async {
        let group = slow.server.send("POST", "/v1/group", &[], body.as_bytes());
        let (reply, ()) = tokio::join!(group, release);
        assert_eq!(reply.text().matches(r#""value":"#).count(), KEYS);
    };
    assert_overlaps(&slow, "a group", request).await;
}

#[tokio::test]
async fn a_cold_range_asks_for_its_blocks_together() {
    for parameter in ["reverse=false", "reverse=true", "snapshot=true"] {
        let slow = SlowServer::start(|_| {}).await;
        load(&slow, &mut slow.resp().await, &["MSET"], VALUE_BYTES).await;
        // This opens the table.
        slow.server.send("GET", "/v1/keys/k0200", &[], b"").await;
        let before = slow.disk().read_waits();
        let target = format!("/v1/range?limit={KEYS}&{parameter}");
        let reply = slow.server.send("GET", &target, &[], b"").await;
        assert_eq!(reply.text().matches(r#""value":"#).count(), KEYS);
        assert_eq!(slow.disk().read_waits() - before, 1, "{parameter}");
    }
}

#[tokio::test]
async fn a_low_limit_on_bytes_limits_the_read_ahead() {
    let slow = SlowServer::start(|_| {}).await;
    load(&slow, &mut slow.resp().await, &["MSET"], VALUE_BYTES).await;
    let target = "/v1/range?limit=1000&max_bytes=1000";
    assert_eq!(slow.server.send("GET", target, &[], b"").await.status, 200);
    let before = slow.disk().read_waits();
    slow.server.send("GET", "/v1/keys/k0100", &[], b"").await;
    assert_eq!(slow.disk().read_waits() - before, 1);
}

/// Time passes whenever it is read, so every event loop appears to be busy.
#[derive(Debug)]
struct BusyClock(ManualClock);

impl Clock for BusyClock {
    fn unix_ms(&self) -> u64 {
        self.0.unix_ms()
    }

    fn monotonic(&self) -> Duration {
        self.0.advance(Duration::from_micros(200));
        self.0.monotonic()
    }

    fn sleep(&self, duration: Duration) {
        self.0.sleep(duration);
    }
}

/// This disk starts no transfer for a refused read, so every retry fails.
#[tokio::test]
async fn a_command_that_is_retried_on_a_busy_event_loop_takes_effect_once() {
    let env = Env {
        clock: Arc::new(BusyClock(ManualClock::new(1_800_000_000_000))),
        ..Env::os(2)
    };
    let slow = SlowServer::start_with_env(env, |_| {}).await;
    let mut client = slow.resp().await;
    load(&slow, &mut client, &["MSET"], VALUE_BYTES).await;
    let value = noise(0, VALUE_BYTES);
    let waits = slow.disk().read_waits();
    assert_eq!(client.line("GET k0100").await.text(), value);
    assert!(slow.disk().read_waits() > waits);
    let stats = client.line("INFO stats commandstats").await.text();
    assert!(stats.contains("keyspace_hits:1\r"), "{stats}");
    assert!(stats.contains("cmdstat_get:calls=1,"), "{stats}");
    let waits = slow.disk().read_waits();
    client.line("APPEND k0200 x").await;
    assert!(slow.disk().read_waits() > waits);
    assert_eq!(client.line("GET k0200").await.text(), value + "x");
    slow.assert_never_blocked("a busy event loop");
}

#[tokio::test]
async fn the_reads_of_different_clients_overlap_and_delay_no_other() {
    const CLIENTS: usize = 64;
    let slow = SlowServer::start(|_| {}).await;
    let mut hot = slow.resp().await;
    load(&slow, &mut hot, &["MSET"], VALUE_BYTES).await;
    // Opens the table, and reads its index.
    hot.line("GET k0399").await;
    slow.disk().stop(DiskWait::Read);
    let mut clients = Vec::new();
    for (n, key) in names(|name| name).iter().take(CLIENTS).enumerate() {
        let script = b"return redis.call('get', KEYS[1])";
        let commands: [&[&[u8]]; 3] = [
            &[b"GET", key.as_bytes()],
            &[b"GETDEL", key.as_bytes()],
            &[b"EVAL", script, b"1", key.as_bytes()],
        ];
        let mut client = slow.resp().await;
        client.send(&encode(commands[n % commands.len()])).await;
        clients.push(client);
    }
    eventually("all reads are under way", async || {
        slow.disk().stopped_threads() >= CLIENTS
    })
    .await;
    let replies = hot.pipeline(&["INCR hot", "GET hot", "GET k0399"]).await;
    assert_eq!(replies[1].text(), "1");
    slow.disk().resume();
    for mut client in clients {
        assert_eq!(client.reply().await.text(), noise(0, VALUE_BYTES));
    }
    slow.assert_never_blocked("64 clients");
}
