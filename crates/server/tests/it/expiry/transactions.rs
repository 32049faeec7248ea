//! Time in transactions, and what clients learn about expiry. The clock moves only when a test moves it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_io::Env;
use firn_io::clock::{Clock, SystemClock};
use firn_io::fs::fault::{Fault, FaultFs, OpKind, Rule};
use firn_testkit::resp::{Reply, Resp, bulk, encode, ok};
use firn_testkit::server::Running;

const START_MS: u64 = 1_800_000_000_000;

/// A wall clock that gains `step_ms` whenever it is read.
#[derive(Debug, Default)]
struct Hurried {
    passed_ms: AtomicU64,
    step_ms: AtomicU64,
    system: SystemClock,
}

impl Hurried {
    fn advance(&self, ms: u64) {
        self.passed_ms.fetch_add(ms, Ordering::SeqCst);
    }
}

impl Clock for Hurried {
    fn unix_ms(&self) -> u64 {
        let step_ms = self.step_ms.load(Ordering::SeqCst);
        START_MS + self.passed_ms.fetch_add(step_ms, Ordering::SeqCst)
    }

    fn monotonic(&self) -> Duration {
        self.system.monotonic()
    }

    fn since_boot(&self) -> Duration {
        Duration::from_millis(self.passed_ms.load(Ordering::SeqCst))
    }

    fn sleep(&self, duration: Duration) {
        self.system.sleep(duration);
    }
}

async fn start() -> (Running, Arc<Hurried>, Resp) {
    start_in(Env::os(2)).await
}

async fn start_in(env: Env) -> (Running, Arc<Hurried>, Resp) {
    let clock = Arc::new(Hurried::default());
    let env = Env {
        clock: clock.clone(),
        ..env
    };
    let server = Running::start_with_env(env, tempfile::tempdir().unwrap(), |config| {
        config.notify_keyspace_events = "Exhg".into();
    })
    .await;
    let client = connect(&server).await;
    (server, clock, client)
}

async fn connect(server: &Running) -> Resp {
    Resp::connect(server.resp.unwrap()).await
}

async fn subscribe(server: &Running, pattern: &str) -> Resp {
    let mut subscriber = connect(server).await;
    subscriber.run(&["PSUBSCRIBE", pattern]).await;
    subscriber
}

/// The name and key of the next event.
async fn next_event(subscriber: &mut Resp) -> String {
    let message = subscriber.reply().await;
    let name = message.items()[2].text().replace("__keyevent@0__:", "");
    format!("{name} {}", message.items()[3].text())
}

async fn exec(client: &mut Resp, lines: &[&str]) -> Reply {
    let lines = [&["MULTI"], lines, &["EXEC"]].concat();
    client.pipeline(&lines).await.pop().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn time_stands_still_in_a_transaction() {
    let (server, clock, mut client) = start().await;
    clock.step_ms.store(1, Ordering::SeqCst);
    let time = "EVAL return(redis.call('TIME')) 0";
    let lines = [
        "SET key 0 PX 1 NX",
        "HSETEX hash FNX PX 1 FIELDS 1 f 0",
        "TIME",
        time,
        "INCR key",
        "HINCRBY hash f 1",
        "PTTL key",
        "HPTTL hash FIELDS 1 f",
        time,
        "TIME",
    ];
    let replies = exec(&mut client, &lines).await;
    let replies = replies.items();
    assert_eq!(replies[6], Reply::Int(1));
    assert_eq!(replies[7].items(), [Reply::Int(1)]);
    assert!([3, 8, 9].iter().all(|at| replies[*at] == replies[2]));
    let past = exec(&mut client, &["SET key v", "SET key v PXAT 1", "GET key"]).await;
    assert_eq!(past.items()[2], Reply::Null);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_get_unique_times_and_random_numbers() {
    let (server, _, mut client) = start().await;
    let times = ["EVAL return(redis.call('TIME')) 0"; 50];
    let random = ["EVAL return(math.random(1e15)) 0"; 50];
    let times = client.pipeline(&times).await;
    let random = exec(&mut client, &random).await;
    for replies in [&times[..], random.items()] {
        let distinct: BTreeSet<_> = replies.iter().map(|reply| format!("{reply:?}")).collect();
        assert_eq!(distinct.len(), 50);
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_over_keys_that_keep_expiring_ends_and_sees_one_instant() {
    let (server, clock, mut client) = start().await;
    let fill = "for n = 1, 3000 do redis.call('SET', 'cache:' .. n, 'page', 'PX', 100 * n) end";
    client.run(&["EVAL", fill, "0"]).await;
    clock.step_ms.store(1, Ordering::SeqCst);
    let clear = "local keys = redis.call('KEYS', 'cache:*')
        for _, key in ipairs(keys) do assert(redis.call('DEL', key) == 1) end
        return #keys";
    assert!(client.run(&["EVAL", clear, "0"]).await.int() > 2_000);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_an_expired_field_deletes_it_for_everybody() {
    let (server, clock, mut client) = start().await;
    let reads = [
        "HGET h f",
        "HGETALL h",
        "HSCAN h 0 COUNT 999",
        "HRANDFIELD h 999",
        "DUMP h",
    ];
    let fill = "for n = 1, ARGV[1] do redis.call('HSET', 'h', n, n) end";
    let mut events = subscribe(&server, "__keyevent@0__:[hd]e[xl][p]*").await;
    for (others, read) in ["0", "300"]
        .into_iter()
        .flat_map(|n| reads.map(|read| (n, read)))
    {
        client.line("DEL h").await;
        client.run(&["EVAL", fill, "0", others]).await;
        client.line("HSETEX h PX 10 FIELDS 1 f v").await;
        assert_eq!(next_event(&mut events).await, "hexpire h");
        client.line("WATCH h").await;
        clock.advance(10);
        let mut reader = connect(&server).await;
        reader.line(read).await;
        assert_eq!(exec(&mut client, &[]).await, Reply::NullArray, "{read}");
        let is_kept = i64::from(others != "0");
        assert_eq!(client.line("EXISTS h").await.int(), is_kept, "{read}");
        assert_eq!(client.line("HLEN h").await.int(), is_kept * 300, "{read}");
        assert_eq!(next_event(&mut events).await, "hexpired h");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_who_may_only_read_meets_an_expired_field() {
    let (server, clock, mut client) = start().await;
    client
        .line("ACL SETUSER default on nopass ~* &* +@all")
        .await;
    client
        .line("ACL SETUSER reader on nopass %R~h* +@read")
        .await;
    let mut reader = connect(&server).await;
    assert_eq!(reader.line("AUTH reader any").await, ok());
    client.line("HSETEX h PX 10 FIELDS 1 f v").await;
    clock.advance(10);
    assert_eq!(reader.line("HGET h f").await, Reply::Null);
    assert_eq!(client.line("SET h free NX").await, ok());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_has_one_expired_event_for_each_life() {
    let (server, clock, mut client) = start().await;
    let mut events = subscribe(&server, "__keyevent@0__:expired").await;
    client.line("SET first v PX 1").await;
    clock.advance(1);
    assert_eq!(next_event(&mut events).await, "expired first");
    client.line("SET renewed v PX 10").await;
    for _ in 0..20 {
        assert_eq!(client.line("SET batch v PX 9 NX").await, ok());
        clock.advance(9);
        assert_eq!(client.line("PEXPIRE renewed 10").await.int(), 1);
    }
    client.line("SET last v PX 1").await;
    clock.advance(1);
    for _ in 0..20 {
        assert_eq!(next_event(&mut events).await, "expired batch");
    }
    assert_eq!(next_event(&mut events).await, "expired last");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_consumer_learns_that_its_stream_has_expired() {
    let (server, clock, mut client) = start().await;
    client.line("XGROUP CREATE s g $ MKSTREAM").await;
    let mut consumer = connect(&server).await;
    let read = "XREADGROUP GROUP g c BLOCK 0 STREAMS s >".split(' ');
    let read: Vec<&[u8]> = read.map(str::as_bytes).collect();
    consumer.send(&encode(&read)).await;
    while !client
        .line("INFO clients")
        .await
        .text()
        .contains("blocked_clients:1")
    {}
    client.line("PEXPIRE s 10").await;
    clock.advance(10);
    assert!(consumer.reply().await.error().starts_with("NOGROUP"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_of_a_stream_ignores_only_its_consumers() {
    let (server, _, mut client) = start().await;
    let mut other = connect(&server).await;
    let create = "for n = 1, ARGV[1] do redis.call('XADD', 's', n .. '-1', 'f', ARGV[2]) end
        redis.call('XGROUP', 'CREATE', 's', 'g', 0)";
    for entries in ["3", "300"] {
        other.line("DEL s").await;
        other.run(&["EVAL", create, "0", entries, "old"]).await;
        client.line("WATCH s").await;
        other.line("XREADGROUP GROUP g c COUNT 2 STREAMS s >").await;
        other.line("XACK s g 1-1").await;
        assert_eq!(exec(&mut client, &["SET done 1"]).await.items(), [ok()]);
        client.line("WATCH s").await;
        other.line("DEL s").await;
        other.run(&["EVAL", create, "0", entries, "new"]).await;
        assert_eq!(exec(&mut client, &[]).await, Reply::NullArray);
        for change in [
            &["XADD s * f v"][..],
            &["XDEL s 2-1"],
            &["EXPIRE s 100", "PERSIST s"],
            &["RENAME s t", "RENAME t s"],
            &["COPY s t", "DEL s", "RENAME t s"],
        ] {
            client.line("WATCH s").await;
            other.pipeline(change).await;
            assert_eq!(exec(&mut client, &[]).await, Reply::NullArray, "{change:?}");
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_script_whose_client_has_left_is_not_repeated() {
    let (server, _, mut client) = start().await;
    // The first run lasts until the key changes. A second one would never end.
    let script = "if redis.call('GET', 'key') then while true do end end
        local began = os.clock() while os.clock() < began + 2.5 do end
        redis.call('SET', 'done', 1)";
    let mut leaving = connect(&server).await;
    leaving
        .send(&encode(&[b"EVAL", script.as_bytes(), b"0"]))
        .await;
    // Nothing shows that the script has reached its last tier, so leave room on both sides.
    tokio::time::sleep(Duration::from_secs(1)).await;
    client.line("SET key changed").await;
    leaving.close_sending_side().await;
    // A second run could have been committing, so no error would be true. The time limit would have given one.
    assert_eq!(leaving.next().await, None);
    assert_eq!(client.line("SET key again").await, ok());
    assert_eq!(client.line("GET key").await, bulk("again"));
    assert_eq!(client.line("EXISTS done").await.int(), 0);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_a_transaction_agree_on_expired_fields() {
    let (server, clock, mut client) = start().await;
    let fill = "for n = 1, 1500 do redis.call('HSETEX', 'large', 'PX', 10, 'FIELDS', 1, n, n) end";
    client.run(&["EVAL", fill, "0"]).await;
    client.line("HSET large stays 1").await;
    client.line("HSETEX small PX 10 FIELDS 1 f v").await;
    clock.advance(10);
    let lines = [
        "EXISTS small",
        "HLEN large",
        "HLEN small",
        "HKEYS large",
        "EXISTS small",
        "HLEN large",
    ];
    let replies = exec(&mut client, &lines).await;
    let replies = replies.items();
    assert_eq!(replies[0], Reply::Int(0));
    assert_eq!(replies[3].items(), [bulk("stays")]);
    assert_eq!(replies[..2], replies[4..]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_with_noloop_is_told_of_an_expiry_that_its_own_read_has_found() {
    let (server, clock, mut client) = start().await;
    client
        .pipeline(&["HSET h b 1", "HSETEX h PX 10 FIELDS 1 a 1"])
        .await;
    client
        .pipeline(&["HELLO 3", "CLIENT TRACKING ON NOLOOP", "HGETALL h"])
        .await;
    clock.advance(10);
    let replies = [client.line("HGET h b").await, client.reply().await];
    assert!(replies.iter().any(|reply| matches!(reply, Reply::Push(_))));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fields_of_a_reserved_hash_wait_and_so_do_their_readers() {
    let (server, clock, mut client) = start().await;
    client.line("HSETEX h PX 10 FIELDS 1 f v").await;
    let store = server.service.store();
    let mut reserved = firn_engine::ReadSet::new();
    reserved.add_key(
        store.engine().default_namespace().id(),
        b"h",
        firn_engine::SeqNo::ZERO,
    );
    let reservations = &store.executor().reservations;
    reservations.extend_ticket(1, reserved);
    client.line("HSETEX other PX 10 FIELDS 1 f v").await;
    let mut events = subscribe(&server, "__keyevent@0__:hexpired").await;
    clock.advance(10);
    client.send(&encode(&[b"HGET", b"h", b"f"])).await;
    assert_eq!(next_event(&mut events).await, "hexpired other");
    reservations.release(1);
    assert_eq!(client.reply().await, Reply::Null);
    server.stop().await;
}

/// A read deletes an expired field, which also stores the rest of its hash.
#[tokio::test(flavor = "multi_thread")]
async fn a_field_expires_on_a_full_disk() {
    let mut env = Env::os(2);
    let disk = FaultFs::new(env.fs, 1);
    env.fs = Arc::new(disk.clone());
    let (server, clock, mut client) = start_in(env).await;
    client.line("HSET h lasting v").await;
    client.line("HSETEX h PX 10 FIELDS 1 f v").await;
    disk.add_rule(Rule::new(Fault::NoSpace).on(OpKind::Create));
    let db = server.service.store().engine().clone();
    assert!(db.flush().is_err());
    firn_testkit::wait::eventually("a full disk", async || db.stats().disk_full).await;
    clock.advance(10);
    assert_eq!(client.line("HGET h f").await, Reply::Null);
    assert_eq!(client.line("HGETALL h").await.items().len(), 2);
    disk.clear_rules();
    drop(db);
    server.stop().await;
}
