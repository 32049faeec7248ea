//! Grouped calls through races, lost replies, failovers, moves and dead shards.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use firn_api::code::Code;
use firn_client::error::Result;
use firn_client::{Client, Condition, PutOptions, Written};
use firn_testkit::process::{Cluster, Node, TestDir};
use firn_testkit::wait::{TIMEOUT, eventually, until};
use tokio::task::JoinSet;

use super::{HOUR, Setup, block_on, connect, count_groups};

const CALLERS: usize = 100;

fn client_of(address: &str) -> Client {
    Client::connect(address).unwrap().deadline(TIMEOUT)
}

/// Puts each key if it is absent, all at once. Such a put fails if it is applied twice.
async fn create_all(client: &Client, keys: impl Iterator<Item = String>) -> Vec<Result<Written>> {
    let mut calls = JoinSet::new();
    for key in keys {
        let client = client.clone();
        let if_absent = PutOptions::default().with_condition(Condition::Absent);
        calls.spawn(async move { client.put_with(key, "1", &if_absent.with_ttl(HOUR)).await });
    }
    calls.join_all().await
}

/// Starts calls that the proxy never answers, so that all further calls of the client travel in groups.
async fn make_busy(client: &Client, setup: &Setup) -> JoinSet<()> {
    const FEW_REQUESTS: usize = 4;
    let mut stalled = JoinSet::new();
    // The proxy holds them for longer than the test runs.
    let delay = format!("delay {},", HOUR.as_millis());
    setup.proxy.script(&delay.repeat(FEW_REQUESTS));
    for _ in 0..FEW_REQUESTS {
        let client = client.clone();
        // It has no idempotency key, so it is never given up and repeated.
        stalled.spawn(async move { drop(client.drop_namespace("missing").await) });
    }
    let mut missing = FEW_REQUESTS;
    eventually("the calls are sent", async || {
        missing -= setup.proxy.script(&delay.repeat(FEW_REQUESTS)).len();
        missing == 0
    })
    .await;
    setup.proxy.script("");
    stalled
}

#[test]
fn one_of_many_conditional_puts_of_a_key_wins() {
    let setup = Setup::with_keys("");
    let keys = std::iter::repeat_n("a".to_owned(), CALLERS);
    let outcomes = block_on(async {
        let client = client_of(&setup.proxy.address);
        let _stalled = make_busy(&client, &setup).await;
        create_all(&client, keys).await
    });
    let version = setup.db.get("a").unwrap().unwrap().version;
    let errors = Vec::from_iter(outcomes.into_iter().filter_map(Result::err));
    assert_eq!(errors.len(), CALLERS - 1);
    for error in errors {
        assert_eq!(error.code(), Some(Code::ConditionFailed));
        assert_eq!(error.problem().unwrap().version, Some(version));
    }
    assert!(count_groups(&setup.proxy.script("")) > 0);
}

#[test]
fn each_write_of_a_group_is_applied_once() {
    let setup = Setup::with_keys("");
    let scripts = [
        "lose",
        "lose,lose,refuse overloaded",
        "cut \"index\":50",
        // The repeats reach a proxy that lacks the route, and go alone.
        "lose,refuse route_not_found",
    ];
    for script in scripts {
        let keys = || (0..CALLERS).map(|number| format!("{script}/{number}"));
        let outcomes = block_on(async {
            let client = client_of(&setup.proxy.address);
            let _stalled = make_busy(&client, &setup).await;
            setup.proxy.script(script);
            create_all(&client, keys()).await
        });
        assert!(count_groups(&setup.proxy.script("")) > 1, "{script}");
        let reported = BTreeSet::from_iter(outcomes.into_iter().map(|it| it.unwrap().version));
        let entries = setup.db.multi_get(&Vec::from_iter(keys())).unwrap();
        let stored = BTreeSet::from_iter(entries.into_iter().map(|it| it.unwrap().version));
        assert_eq!(reported, stored, "{script}");
    }
}

#[test]
fn the_threads_of_a_blocking_client_share_groups() {
    let setup = Setup::with_keys("");
    let client = connect(&[&setup.proxy.address]).deadline(TIMEOUT);
    let use_key = |key: String| {
        let version = client.put(&key, key.clone()).unwrap().version;
        let entry = client.get(&key).unwrap().unwrap();
        assert_eq!(entry.version, version);
        assert_eq!(entry.value, key);
    };
    until("each call has a request of its own", || {
        std::thread::scope(|threads| {
            for number in 0..CALLERS {
                threads.spawn(move || use_key(number.to_string()));
            }
        });
        (setup.proxy.script("").len() < 2 * CALLERS).then_some(())
    });
}

/// Callers that each count, by creating a key for each number and reading it.
///
/// A put that is applied twice fails its condition. A stale get misses the caller's last put.
struct Counters {
    callers: JoinSet<()>,
    steps: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
}

impl Counters {
    fn start(client: &Client) -> Self {
        let mut counters = Self {
            callers: JoinSet::new(),
            steps: Arc::default(),
            is_stopped: Arc::default(),
        };
        for number in 0..CALLERS {
            let client = client.clone();
            let steps = Arc::clone(&counters.steps);
            let is_stopped = Arc::clone(&counters.is_stopped);
            counters.callers.spawn(async move {
                let mut count = 0;
                while !is_stopped.load(Ordering::Relaxed) {
                    count += 1;
                    count_to(&client, number, count).await;
                    steps.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        counters
    }

    async fn must_progress(&mut self) {
        let goal = self.steps.load(Ordering::Relaxed) + 5 * CALLERS as u64;
        eventually("the callers progress", async || {
            assert!(
                self.callers.try_join_next().is_none(),
                "a caller has failed"
            );
            self.steps.load(Ordering::Relaxed) >= goal
        })
        .await;
    }

    async fn stop(self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.callers.join_all().await;
    }
}

/// Creates the key of a step, and reads it. The keys of all callers spread over the alphabet.
async fn count_to(client: &Client, caller: usize, count: u64) {
    let letter = char::from(b'a' + (caller % 26) as u8);
    let key = format!("{letter}/{caller}/{count}");
    let if_absent = PutOptions::default().with_condition(Condition::Absent);
    client
        .put_with(&key, key.clone(), &if_absent)
        .await
        .unwrap();
    assert_eq!(client.get(&key).await.unwrap().unwrap().value, key);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn grouped_calls_outlast_the_death_of_the_leader() {
    let mut cluster = Cluster::on_loopback();
    cluster.start_all();
    cluster.wait_until_all_ready();
    let leader = cluster.leader();
    let mut addresses = cluster.http_addresses();
    addresses.swap(0, leader);
    block_on(async {
        let mut counters = Counters::start(&client_of(&addresses.join(",")));
        counters.must_progress().await;
        cluster.kill(leader);
        counters.must_progress().await;
        counters.stop().await;
    });
}

/// Starts two shards of one node each. The first owns all keys.
fn start_two_shards(test_dir: &TestDir) -> [Node; 2] {
    let nodes = ["first", "second"].map(|name| {
        let mut node = Node::new(test_dir, name);
        node.start_listening(&["--init-cluster"]);
        node.wait_until_ready();
        node
    });
    let admin = connect(&[&nodes[0].http]);
    until("sharding is not enabled", || admin.enable_shards().ok());
    until("the shard is not added", || {
        admin.add_shard(&nodes[1].http).ok()
    });
    admin.set_balancing(false).unwrap();
    nodes
}

/// Moves the keys from `m` on.
async fn move_upper_half(client: &Client, shard: u16) {
    client.start_move(b"m", None, shard).await.unwrap();
    eventually("the move is done", async || {
        let jobs = client.move_jobs().await.unwrap();
        jobs.iter().all(|job| job.state == "done")
    })
    .await;
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn grouped_calls_follow_moves() {
    let test_dir = TestDir::new();
    let nodes = start_two_shards(&test_dir);
    block_on(async {
        let client = client_of(&nodes[0].http);
        let mut counters = Counters::start(&client);
        for shard in [1, 0] {
            counters.must_progress().await;
            move_upper_half(&client, shard).await;
        }
        counters.must_progress().await;
        counters.stop().await;
    });
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_dead_shard_delays_only_the_calls_for_its_keys() {
    let test_dir = TestDir::new();
    let [healthy, mut doomed] = start_two_shards(&test_dir);
    block_on(async {
        let client = client_of(&healthy.http);
        move_upper_half(&client, 1).await;
        doomed.kill();
        let mut stuck = JoinSet::new();
        for _ in 0..CALLERS {
            let patient = client.deadline(HOUR);
            stuck.spawn(async move { patient.get("z").await });
            // Each healthy call begins while more calls wait for the dead shard.
            client.put("a", "1").await.unwrap();
            assert!(client.get("a").await.unwrap().is_some());
        }
        assert!(stuck.try_join_next().is_none());
        doomed.start_listening(&[]);
        for outcome in stuck.join_all().await {
            assert_eq!(outcome.unwrap(), None);
        }
    });
}
