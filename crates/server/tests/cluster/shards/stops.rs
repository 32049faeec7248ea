//! What the clients of other nodes see when a node stops, and when a shard stays down.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use firn_api::code::Code;
use firn_client::{Client, ScanOptions};
use firn_testkit::grpc::Rpc;
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::{At, Fate, Store};
use firn_testkit::wait::eventually;
use tokio::task::JoinHandle;

/// The pause between a client's rounds, which leaves the nodes time for their heartbeats.
const PAUSE: Duration = Duration::from_millis(10);

/// Clients of one node, which panic at their first failed request.
#[derive(Default)]
struct Load {
    is_stopped: Arc<AtomicBool>,
    clients: Vec<(Arc<AtomicU64>, JoinHandle<()>)>,
}

impl Load {
    /// Adds a client whose rounds are numbered from 1. A round returns the connection for the next.
    fn add<C: Send + 'static, F: Future<Output = C> + Send>(
        &mut self,
        mut connection: C,
        round: impl Fn(C, u64) -> F + Send + 'static,
    ) {
        let is_stopped = Arc::clone(&self.is_stopped);
        let rounds = Arc::new(AtomicU64::new(0));
        let finished = Arc::clone(&rounds);
        let task = tokio::spawn(async move {
            while !is_stopped.load(Ordering::Relaxed) {
                connection = round(connection, finished.load(Ordering::Relaxed) + 1).await;
                finished.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(PAUSE).await;
            }
        });
        self.clients.push((rounds, task));
    }

    async fn must_progress(&self) {
        for (rounds, task) in &self.clients {
            let before = rounds.load(Ordering::Relaxed);
            let has_progressed =
                async || task.is_finished() || rounds.load(Ordering::Relaxed) > before + 1;
            eventually("a client has progressed", has_progressed).await;
        }
    }

    async fn finish(self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        for (_, task) in self.clients {
            task.await.unwrap();
        }
    }
}

/// Starts clients of `door` that use the keys of both shards. The counters show a write that is applied twice.
async fn start_load(store: &Store, door: At) -> Load {
    let mut load = Load::default();
    let address = format!("http://{}", store.shards[door.0][door.1].config.http);
    let client = Client::builder(&address).retries(0).direct_routing(false);
    load.add(client.build().unwrap(), async |client, round| {
        for key in ["a-http", "z-http"] {
            client.put(key, round.to_string()).await.unwrap();
            assert!(client.get(key).await.unwrap().is_some());
            let mut scan = client.scan(ScanOptions::prefix(key));
            assert_eq!(scan.next().await.unwrap().unwrap().key, key);
        }
        client
    });
    load.add(Rpc::at(&address).await, async |rpc, round| {
        for key in [b"a-grpc", b"z-grpc"] {
            rpc.put(key, round.to_string().as_bytes()).await;
            rpc.get(key).await.unwrap();
        }
        rpc
    });
    load.add(store.resp(door).await, async |mut resp: Resp, round| {
        for key in ["a-count", "z-count"] {
            assert_eq!(resp.run(&["INCR", key]).await, Reply::Int(round as i64));
        }
        resp
    });
    load.add(store.resp(door).await, async |mut resp: Resp, round| {
        let lines = ["MULTI", "INCR a-multi", "INCR z-multi", "EXEC"];
        let replies = resp.pipeline(&lines).await;
        let count = Reply::Int(round as i64);
        assert_eq!(replies[3], Reply::Array(vec![count.clone(), count]));
        resp
    });
    load.add(store.resp(door).await, async |mut resp: Resp, round| {
        let both = format!("MSET a-both {round} z-both {round}");
        assert_eq!(resp.line(&both).await, ok());
        resp
    });
    load.add(store.resp(door).await, async |mut resp: Resp, _| {
        // Reads of keys that are being written need a common instant, which a busy machine may not find in time.
        let both = resp.line("MGET a-fixed z-fixed").await;
        assert_eq!(both.items(), [bulk("1"), bulk("2")]);
        resp
    });
    load
}

/// Restarts the leader of the shard that has three nodes, and then a follower.
async fn restart_under_load(layout: [usize; 2], shard: usize) {
    // No leader may be lost for lack of CPU time: that would fail requests too.
    let mut store = Store::configured(&layout, |_, config| {
        config.election_timeout = Duration::from_secs(3);
        config.request_timeout = Duration::from_secs(30);
    })
    .await;
    store.move_range("default", "m", "", 1).await;
    store.put((0, 0), "a-fixed", "1").await;
    store.put((0, 0), "z-fixed", "2").await;
    let load = start_load(&store, (1 - shard, 0)).await;
    for is_leader in [true, false] {
        load.must_progress().await;
        let node = if is_leader {
            store.leader(shard).await
        } else {
            store.follower(shard).await
        };
        store.stop_node(node).await;
        load.must_progress().await;
        store.start_node(node).await;
    }
    load.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_node_that_stops_fails_no_request_through_another_shard() {
    restart_under_load([1, 3], 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_node_of_the_catalog_shard_that_stops_fails_no_request_through_another_shard() {
    restart_under_load([3, 1], 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn requests_for_a_shard_that_stays_down_fail_unsent_and_work_again_when_it_returns() {
    const WRITE: u8 = 5;
    const COMMAND: u8 = 20;
    let timeout = Duration::from_secs(3);
    let store = Store::configured(&[1, 1], |_, config| config.request_timeout = timeout).await;
    store.move_range("default", "m", "", 1).await;
    let mut resp = store.resp((0, 0)).await;
    assert_eq!(resp.line("MSET a 1 z 2").await, ok());
    let kinds = Arc::new(Mutex::new(Vec::new()));
    let sent = Arc::clone(&kinds);
    store.filter_calls(move |_, _, request| {
        sent.lock().unwrap().push(request[1]);
        Fate::Refuse
    });
    let is_explained =
        |text: &str| text.contains("shard 1 is unavailable") && text.contains("has been down for");
    eventually("the outage is known", async || {
        is_explained(resp.line("GET z").await.error())
    })
    .await;

    kinds.lock().unwrap().clear();
    for line in ["SET z 3", "INCR z", "MSET a 3 z 3", "MGET a z", "KEYS *"] {
        let reply = resp.line(line).await;
        assert!(is_explained(reply.error()), "{line}: {reply:?}");
    }
    let service = store.service((0, 0));
    let admin = &service.shards().admin;
    let refused = admin
        .key_owner(service.caller(), "default", b"z")
        .await
        .unwrap_err();
    assert_eq!(refused.code, Code::NoLeader);
    assert!(is_explained(&refused.detail), "{refused}");
    let has_sent = |kind| kinds.lock().unwrap().contains(&kind);
    assert!(!has_sent(WRITE) && !has_sent(COMMAND));
    assert_eq!(resp.line("GET a").await.text(), "1");

    store.heal();
    eventually("the shard serves again", async || {
        resp.line("INCR z").await == Reply::Int(3)
    })
    .await;
}
