//! Rate limiters and locks, as Redis programs write them, keep their limits with many clients.
//!
//! Each judge uses the times that the scripts report, so a slow machine only makes a run shorter.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use firn_testkit::resp::{Reply, Resp, encode};
use firn_testkit::server::{Running, Store};
use firn_testkit::wait::eventually;
use tokio::task::JoinHandle;

const CLIENTS: u64 = 32;
const LIMIT: usize = 5;
const WINDOW_MICROS: i64 = 100_000;
/// Each phase of a test lasts for this many rounds of all clients together.
const ROUNDS: u64 = 150;

/// Each script also writes `KEYS[2]`, which is in another shard if there is one.
const PRELUDE: &str =
    "redis.call('SET', KEYS[2], '') local t = redis.call('TIME') local now = t[1] * 1e6 + t[2] ";
/// Returns the time if the request may pass.
const SLIDING_WINDOW: &str = "
    redis.call('ZREMRANGEBYSCORE', KEYS[1], 0, now - 100000)
    if redis.call('ZCARD', KEYS[1]) >= 5 then return false end
    redis.call('ZADD', KEYS[1], now, now)
    return now";
/// Takes the lock or renews it. Returns the time, and the number of the lock's life.
const LOCK: &str = "
    local holder = redis.call('GET', KEYS[1])
    if holder == ARGV[1] then redis.call('PEXPIRE', KEYS[1], 100) return {now, tonumber(redis.call('GET', 'lives'))} end
    if holder then return false end
    redis.call('SET', KEYS[1], ARGV[1], 'PX', 100)
    return {now, redis.call('INCR', 'lives')}";
const FIXED_WINDOW: [&str; 6] = [
    "MULTI",
    "SET fixed 0 PX 100 NX",
    "INCR fixed",
    "PTTL fixed",
    "SET other-shard-fixed 1",
    "EXEC",
];

/// What the clients were granted.
#[derive(Debug, Default)]
struct Grants {
    /// The counter and its TTL.
    fixed: Vec<(i64, i64)>,
    sliding: Vec<i64>,
    /// The time and the life of the lock.
    lock: Vec<(i64, i64)>,
}

/// The last reply to some commands. `None` if the outcome is unknown.
async fn ask(client: &mut Resp, commands: &[Vec<&str>]) -> Option<Reply> {
    let words = commands
        .iter()
        .map(|words| Vec::from_iter(words.iter().map(|it| it.as_bytes())));
    let bytes: Vec<u8> = words.flat_map(|words| encode(&words)).collect();
    client.send(&bytes).await;
    let mut last = None;
    for _ in commands {
        last = Some(client.next().await?);
    }
    last
}

impl Grants {
    async fn round(&mut self, client: &mut Resp, token: &str) -> Option<()> {
        let fixed = FIXED_WINDOW.map(|line| line.split(' ').collect());
        if let Reply::Array(replies) = ask(client, &fixed).await? {
            self.fixed.push((replies[1].int(), replies[2].int()));
        }
        let script = format!("{PRELUDE}{SLIDING_WINDOW}");
        let sliding = vec!["EVAL", &script, "2", "a-window", "other-shard-window"];
        if let Reply::Int(micros) = ask(client, &[sliding]).await? {
            self.sliding.push(micros);
        }
        let script = format!("{PRELUDE}{LOCK}");
        let lock = vec!["EVAL", &script, "2", "lock", "other-shard-lock", token];
        if let Reply::Array(replies) = ask(client, &[lock]).await? {
            self.lock.push((replies[0].int(), replies[1].int()));
        }
        Some(())
    }

    /// `skew_micros` is the most by which two clocks of the store differ.
    fn check(mut self, skew_micros: i64) {
        assert!(
            self.fixed.iter().all(|(_, ttl)| *ttl >= 0),
            "a counter has lost its TTL"
        );
        assert!(self.fixed.iter().filter(|(count, _)| *count == 1).count() > 1);
        self.sliding.sort_unstable();
        assert!(self.sliding.len() > LIMIT);
        for times in self.sliding.windows(LIMIT + 1) {
            assert!(times[LIMIT] - times[0] >= WINDOW_MICROS, "{times:?}");
        }
        let mut lives = BTreeMap::<i64, Vec<i64>>::new();
        for (micros, life) in self.lock {
            lives.entry(life).or_default().push(micros);
        }
        assert!(lives.len() > 1);
        for (earlier, later) in lives.values().zip(lives.values().skip(1)) {
            let gap = later.iter().min().unwrap() - earlier.iter().max().unwrap();
            assert!(gap >= WINDOW_MICROS - skew_micros, "{earlier:?} {later:?}");
        }
    }
}

struct Clients {
    tasks: Vec<JoinHandle<Grants>>,
    rounds: Arc<AtomicU64>,
    is_over: Arc<AtomicBool>,
}

impl Clients {
    fn start(address: SocketAddr) -> Self {
        let rounds = Arc::new(AtomicU64::new(0));
        let is_over = Arc::new(AtomicBool::new(false));
        let start = |number| {
            let rounds = Arc::clone(&rounds);
            let is_over = Arc::clone(&is_over);
            tokio::spawn(async move {
                let mut grants = Grants::default();
                let mut client = Resp::connect(address).await;
                for round in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    // A holder renews the lock once, and then lets it expire.
                    let token = format!("{number}/{}", round / 2);
                    if grants.round(&mut client, &token).await.is_none() {
                        client = Resp::connect(address).await;
                    }
                    rounds.fetch_add(1, Ordering::Relaxed);
                }
                grants
            })
        };
        let tasks = (0..CLIENTS).map(start).collect();
        Self {
            tasks,
            rounds,
            is_over,
        }
    }

    /// Lets them work until the lock has had three more lives.
    async fn work(&self, observer: &mut Resp) {
        let target = self.rounds.load(Ordering::Relaxed) + ROUNDS;
        let lives = observer.line("INCRBY lives 0").await.int();
        eventually("the clients have worked", async || {
            self.rounds.load(Ordering::Relaxed) >= target
                && observer
                    .line("GET lives")
                    .await
                    .text()
                    .parse::<i64>()
                    .unwrap()
                    >= lives + 3
        })
        .await;
    }

    async fn stop(self) -> Grants {
        self.is_over.store(true, Ordering::Relaxed);
        let mut all = Grants::default();
        for task in self.tasks {
            let grants = task.await.unwrap();
            all.fixed.extend(grants.fixed);
            all.sliding.extend(grants.sliding);
            all.lock.extend(grants.lock);
        }
        all
    }
}

/// A deadline is a whole millisecond.
const ROUNDING_MICROS: i64 = 1_000;
/// Between two leaders, or two shards.
const SKEW_MICROS: i64 = 30_000;

#[tokio::test(flavor = "multi_thread")]
async fn limits_hold_on_a_server() {
    let server = Running::start().await;
    let address = server.resp.unwrap();
    let clients = Clients::start(address);
    clients.work(&mut Resp::connect(address).await).await;
    clients.stop().await.check(ROUNDING_MICROS);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn limits_hold_through_a_follower_and_across_a_failover() {
    let mut cluster = Store::three_nodes().await;
    cluster.upgrade(0).await;
    let leader = cluster.leader(0).await;
    let follower = cluster.follower(0).await;
    let address = cluster
        .config(follower)
        .resp
        .as_ref()
        .unwrap()
        .parse()
        .unwrap();
    let mut observer = cluster.resp(follower).await;
    let clients = Clients::start(address);
    clients.work(&mut observer).await;
    cluster.stop_node(leader).await;
    cluster.leader(0).await;
    clients.work(&mut observer).await;
    clients.stop().await.check(SKEW_MICROS);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn limits_hold_over_shards() {
    let mut store = Store::split_at_m([1, 1]).await;
    let address = store.config((1, 0)).resp.as_ref().unwrap().parse().unwrap();
    let clients = Clients::start(address);
    clients.work(&mut store.resp((0, 0)).await).await;
    clients.stop().await.check(SKEW_MICROS);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_of_a_key_that_has_expired_in_an_idle_cluster_does_not_abort() {
    let cluster = Store::clusters(&[1], |_, _| {}).await;
    let mut client = cluster.resp(0).await;
    client.line("SET key v PX 1").await;
    eventually("the key is due", async || {
        client.line("PTTL key").await.int() <= 1
    })
    .await;
    // The last millisecond of its life.
    tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    let lines = ["WATCH key", "GET key", "MULTI", "SET key new", "EXEC"];
    let replies = client.pipeline(&lines).await;
    assert_eq!(replies[1], Reply::Null);
    assert_eq!(replies[4].items().len(), 1);
}
