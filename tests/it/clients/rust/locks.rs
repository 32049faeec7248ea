//! The order in which waiters get a lock.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use firn_api::code::Code;
use firn_client::{Client, Condition, ErrorKind, Lock, PutOptions, ScanOptions};
use firn_testkit::process::{Cluster, Server, TestDir};
use firn_testkit::wait::{TIMEOUT, eventually, until};
use tokio::task::{JoinHandle, JoinSet};

use super::{HOUR, Setup, block_on};
use crate::backup::commands::metric;
use crate::cluster::failover::run_alone;

const LOCK: &str = "lock";
const WORKERS: usize = 20;
const TURNS: usize = 10 * WORKERS;

fn connect(address: &str) -> Client {
    Client::builder(address).deadline(TIMEOUT).build().unwrap()
}

async fn hold(client: &Client) -> Lock {
    client.lock(LOCK, HOUR, TIMEOUT).await.unwrap()
}

/// Takes the lock and releases it, in a task. Returns the token.
fn spawn_waiter(client: Client) -> JoinHandle<u64> {
    tokio::spawn(async move {
        let lock = hold(&client).await;
        lock.release().await.unwrap();
        lock.token()
    })
}

/// Waits until so many requests wait at a node.
async fn wait_for_waiters(address: &str, count: usize) {
    let has_count = async || metric(address, "firn_waiting_puts") == Some(count as f64);
    eventually("so many puts wait", has_count).await;
}

async fn tokens_of(waiters: Vec<JoinHandle<u64>>) -> Vec<u64> {
    let mut tokens = Vec::new();
    for waiter in waiters {
        tokens.push(waiter.await.unwrap());
    }
    tokens
}

/// What the holders have done, in order.
#[derive(Default)]
struct History {
    /// The worker and the token of each turn.
    turns: Vec<(usize, u64)>,
    is_held: bool,
}

impl History {
    fn begin_turn(&mut self, worker: usize, token: u64) {
        assert!(!self.is_held, "two workers hold the lock");
        assert!(self.turns.last().is_none_or(|(_, last)| *last < token));
        self.is_held = true;
        self.turns.push((worker, token));
    }
}

/// [`WORKERS`] tasks that take the lock in a loop.
struct Workers {
    history: Arc<Mutex<History>>,
    tasks: JoinSet<()>,
}

impl Workers {
    /// Holds the lock until each of the clients waits, so that no worker has a head start.
    async fn start(addresses: &str, clients: usize) -> Self {
        let db = connect(addresses);
        let gate = hold(&db).await;
        let history = Arc::<Mutex<History>>::default();
        let mut tasks = JoinSet::new();
        let clients = Vec::from_iter((0..clients).map(|_| connect(addresses)));
        for (worker, client) in clients.iter().cycle().take(WORKERS).enumerate() {
            tasks.spawn(work(worker, client.clone(), Arc::clone(&history)));
        }
        let first_address = addresses.split(',').next().unwrap();
        wait_for_waiters(first_address, clients.len()).await;
        gate.release().await.unwrap();
        Self { history, tasks }
    }

    fn turns(&self) -> usize {
        self.history.lock().unwrap().turns.len()
    }

    async fn assert_fair(self) {
        self.tasks.join_all().await;
        let mut counts = [0; WORKERS];
        for (worker, _) in &self.history.lock().unwrap().turns[..TURNS] {
            counts[*worker] += 1;
        }
        println!("turns of each worker: {counts:?}");
        let fewest = counts.iter().min().unwrap();
        assert!(counts.iter().all(|count| *count <= 2 * fewest));
    }
}

async fn work(worker: usize, client: Client, history: Arc<Mutex<History>>) {
    while history.lock().unwrap().turns.len() < TURNS {
        let lock = hold(&client).await;
        history.lock().unwrap().begin_turn(worker, lock.token());
        client.get("work").await.unwrap();
        history.lock().unwrap().is_held = false;
        lock.release().await.unwrap();
    }
}

#[test]
fn twenty_workers_take_turns_whether_or_not_they_share_clients() {
    let Setup { db, server, .. } = &Setup::with_keys("");
    for clients in [WORKERS, 3, 1] {
        block_on(async {
            let workers = Workers::start(&server.address, clients).await;
            workers.assert_fair().await;
        });
        assert_eq!(db.count(ScanOptions::default()).unwrap(), 0);
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn twenty_workers_take_turns_through_a_failover() {
    let _alone = run_alone();
    let mut cluster = Cluster::on_loopback();
    cluster.start_all();
    let mut addresses = cluster.http_addresses();
    // A write is retried after a lost reply only in a store that has idempotency keys.
    until("the cluster has the newest format", || {
        super::connect(&[&addresses[0]]).upgrade().ok()
    });
    let leader = cluster.leader();
    // The clients talk to the node that is killed.
    addresses.swap(0, leader);
    block_on(async {
        let workers = Workers::start(&addresses.join(","), WORKERS).await;
        eventually("a third of the turns", async || {
            workers.turns() >= TURNS / 3
        })
        .await;
        cluster.kill(leader);
        workers.assert_fair().await;
    });
}

#[test]
fn waiters_get_the_lock_in_the_order_of_their_arrival() {
    let Setup { server, .. } = &Setup::with_keys("");
    let keeps_order = async || {
        let db = connect(&server.address);
        let first = hold(&db).await;
        let mut waiters = Vec::new();
        for count in 1..=6 {
            waiters.push(spawn_waiter(connect(&server.address)));
            wait_for_waiters(&server.address, count).await;
        }
        first.release().await.unwrap();
        waiters.push(spawn_waiter(db));
        tokens_of(waiters).await.is_sorted()
    };
    // A waiter is passed over if the lock is released just between two of its requests.
    assert!((0..10).any(|_| block_on(keeps_order())));
}

#[test]
fn the_callers_of_one_client_keep_their_order_and_share_a_request() {
    let Setup { server, .. } = &Setup::with_keys("");
    block_on(async {
        let builder = Client::builder(&server.address).connections(1);
        let db = builder.deadline(TIMEOUT).build().unwrap();
        let first = hold(&db).await;
        let waiters = Vec::from_iter((0..30).map(|_| spawn_waiter(db.clone())));
        wait_for_waiters(&server.address, 1).await;
        first.release().await.unwrap();
        assert!(tokens_of(waiters).await.is_sorted());
    });
}

#[test]
fn taking_and_releasing_a_free_lock_are_one_request_each() {
    let Setup { proxy, .. } = &Setup::with_keys("");
    let client = super::connect(&[&proxy.address]);
    for wait in [Duration::ZERO, HOUR] {
        let lock = client.lock(LOCK, HOUR, wait).unwrap();
        lock.release().unwrap();
        let requests = proxy.script("");
        assert_eq!(requests.len(), 2, "{requests:?}");
    }
}

#[test]
fn a_caller_whose_reply_is_lost_gets_its_lock() {
    let Setup { db, proxy, .. } = &Setup::with_keys("");
    proxy.script("lose");
    let client = super::connect(&[&proxy.address]);
    let lock = client.lock(LOCK, HOUR, Duration::ZERO).unwrap();
    assert!(lock.is_held());
    assert!(db.get(LOCK).unwrap().unwrap().version > lock.token());
    // The lock is certainly busy, although the first attempt has had no reply.
    proxy.script("lose");
    let busy = client.lock(LOCK, HOUR, Duration::ZERO).unwrap_err();
    assert!(matches!(busy.kind, ErrorKind::LockBusy), "{busy}");
}

#[test]
fn a_waiter_that_is_cancelled_or_gives_up_gets_no_lock() {
    let Setup { server, .. } = &Setup::with_keys("");
    block_on(async {
        let db = connect(&server.address);
        let first = hold(&db).await;
        let cancelled = spawn_waiter(db.clone());
        wait_for_waiters(&server.address, 1).await;
        // One waits behind a caller of its own client, and one in the server.
        for client in [db.clone(), connect(&server.address)] {
            let busy = client.lock(LOCK, HOUR, Duration::from_millis(300)).await;
            assert!(matches!(busy.unwrap_err().kind, ErrorKind::LockBusy));
        }
        wait_for_waiters(&server.address, 1).await;
        cancelled.abort();
        assert!(cancelled.await.unwrap_err().is_cancelled());
        wait_for_waiters(&server.address, 0).await;
        first.release().await.unwrap();
        assert!(db.get(LOCK).await.unwrap().is_none());
    });
}

/// The clients of earlier releases take a lock with such a put.
#[test]
fn plain_conditional_puts_and_waiters_exclude_each_other() {
    let Setup { server, .. } = &Setup::with_keys("");
    block_on(async {
        let db = connect(&server.address);
        let options = PutOptions::default().with_condition(Condition::Absent);
        let old = db.put_with(LOCK, "old", &options).await.unwrap();
        let client = db.clone();
        let waiter = tokio::spawn(async move { hold(&client).await });
        wait_for_waiters(&server.address, 1).await;
        assert!(!waiter.is_finished());
        db.delete(LOCK).await.unwrap();
        let new = waiter.await.unwrap();
        assert!(new.token() > old.version);
        assert_eq!(db.get(LOCK).await.unwrap().unwrap().version, new.token());
        assert!(db.put_with(LOCK, "old", &options).await.is_err());
        new.release().await.unwrap();
        assert!(db.put_with(LOCK, "old", &options).await.unwrap().version > new.token());
    });
}

#[test]
fn a_waiter_for_which_the_server_has_no_room_tries_again() {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("d"), &["--limits-waiters", "1"]);
    block_on(async {
        let first = hold(&connect(&server.address)).await;
        let waiter = spawn_waiter(connect(&server.address));
        wait_for_waiters(&server.address, 1).await;
        let refused = spawn_waiter(connect(&server.address));
        let client = connect(&server.address);
        let busy = client.lock(LOCK, HOUR, Duration::from_millis(300)).await;
        assert!(matches!(busy.unwrap_err().kind, ErrorKind::LockBusy));
        first.release().await.unwrap();
        assert_eq!(tokens_of(vec![waiter, refused]).await.len(), 2);
    });
}

#[test]
fn an_error_of_the_lock_itself_is_returned() {
    let Setup { db, .. } = &Setup::with_keys("");
    let error = db.namespace("none").lock(LOCK, HOUR, Duration::MAX);
    assert_eq!(error.unwrap_err().code(), Some(Code::NamespaceNotFound));
}
