//! Counts the round trips that reads and writes wait for, in simulated time.
//! Also checks the reads that must not save one.

use std::time::Duration;

use firn_engine::Durability;
use firn_io::rng::Rng;
use firn_replica::message::{Request, Response};
use firn_replica::{MemberChange, Node, NodeId, ReadLevel, Replicator, Timing};
use firn_service::request::kv::{Write, WriteOptions};
use firn_service::{IdempotencyKey, Service};
use firn_sim::cluster::{Cluster, Settings, member, put};
use firn_sim::shards::store::ask;
use tokio::time::{Instant, sleep, timeout};

use crate::scenarios::{booted, booted_with, follower_of, simulate};

const ROUND_TRIP: Duration = Duration::from_millis(100);
const SAMPLES: u32 = 20;

/// A cluster whose round trips take far longer than anything else.
async fn distant(nodes: u64) -> (Cluster, NodeId) {
    let settings = Settings {
        timing: Timing {
            heartbeat: ROUND_TRIP * 5,
            election_min: ROUND_TRIP * 20,
            election_max: ROUND_TRIP * 30,
        },
        memtable_bytes: 1 << 20,
        ..Settings::default()
    };
    let (cluster, leader) = booted_with(1, nodes, settings).await;
    write(cluster.node(leader)).await;
    cluster.net.set_latency(ROUND_TRIP / 2);
    (cluster, leader)
}

async fn write(node: Node) {
    node.propose(put(b"key", b"v", None)).await.unwrap();
}

async fn read(node: Node) {
    node.read_barrier(ReadLevel::Linearizable).await.unwrap();
}

/// Starts about five requests in each round trip, at random moments.
fn keep_busy<F: Future<Output = ()> + Send + 'static>(node: Node, request: fn(Node) -> F) {
    tokio::spawn(async move {
        let mut rng = Rng::new(2);
        loop {
            sleep(ROUND_TRIP.mul_f64(0.4 * rng.unit())).await;
            tokio::spawn(request(node.clone()));
        }
    });
}

/// Checks the mean number of round trips of a request.
async fn assert_round_trips(expected: f64, node: Node, request: impl AsyncFn(Node)) {
    let mut rng = Rng::new(3);
    let mut total = Duration::ZERO;
    for _ in 0..SAMPLES {
        sleep(ROUND_TRIP.mul_f64(1.0 + rng.unit())).await;
        let begin = Instant::now();
        request(node.clone()).await;
        total += begin.elapsed();
    }
    let mean = total.div_duration_f64(ROUND_TRIP * SAMPLES);
    assert!(
        (1.0..1.2).contains(&(mean / expected)),
        "{mean} round trips, not {expected}"
    );
}

#[test]
fn a_write_does_not_wait_for_the_entries_of_others() {
    simulate(async {
        let (cluster, leader) = distant(3).await;
        keep_busy(cluster.node(leader), write);
        assert_round_trips(1.0, cluster.node(leader), write).await;
        assert_round_trips(2.0, cluster.node(follower_of(&cluster, leader)), write).await;
    });
}

#[test]
fn a_put_with_an_idempotency_key_takes_no_further_round_trip() {
    simulate(async {
        let (cluster, leader) = distant(3).await;
        cluster.node(leader).upgrade().await.unwrap();
        for (id, expected) in [(leader, 1.0), (follower_of(&cluster, leader), 2.0)] {
            let put_once = async |_: Node| {
                let unique = format!("{:?}", Instant::now());
                let options = WriteOptions {
                    idempotency_key: Some(IdempotencyKey::parse(unique.as_bytes()).unwrap()),
                    ..WriteOptions::default()
                };
                let write = Write {
                    key: "key".into(),
                    value: Some("v".into()),
                    expiry: None,
                    condition: None,
                    durability: Durability::Sync,
                };
                let put = |service: Service| async move {
                    service.write_with("default", write, options).await
                };
                let endpoint = cluster.endpoints().lock().get(&id).cloned();
                ask(endpoint, put).await.unwrap();
            };
            // The first creates the namespace of results.
            put_once(cluster.node(id)).await;
            assert_round_trips(expected, cluster.node(id), put_once).await;
        }
    });
}

#[test]
fn a_follower_of_three_reads_in_one_round_trip() {
    simulate(async {
        let (cluster, leader) = distant(3).await;
        let follower = cluster.node(follower_of(&cluster, leader));
        assert_round_trips(1.0, follower.clone(), read).await;
        keep_busy(cluster.node(leader), write);
        keep_busy(follower.clone(), read);
        assert_round_trips(1.0, follower, read).await;
    });
}

/// Cuts `reader` and the leader off from the others, and checks that the two cannot read.
async fn assert_no_quorum(cluster: &Cluster, leader: NodeId, reader: NodeId) {
    read(cluster.node(reader)).await;
    cluster.partition(&[leader, reader].into());
    let index = cluster.node(reader).acknowledged_index().await;
    assert!(index.is_err(), "{index:?}");
}

#[test]
fn two_of_four_or_five_voters_cannot_read() {
    for voters in [4, 5] {
        simulate(async {
            let (cluster, leader) = booted(4, voters).await;
            assert_no_quorum(&cluster, leader, follower_of(&cluster, leader)).await;
        });
    }
}

/// Three voters, and node 4 as a learner.
async fn with_learner() -> (Cluster, NodeId) {
    let (mut cluster, leader) = booted(5, 3).await;
    write(cluster.node(leader)).await;
    cluster.add_machine(4);
    cluster.start(4).await.unwrap();
    let change = MemberChange::AddLearner(4, member(4));
    cluster.node(leader).change_members(change).await.unwrap();
    (cluster, leader)
}

#[test]
fn a_learner_and_the_leader_cannot_read() {
    simulate(async {
        let (cluster, leader) = with_learner().await;
        assert_no_quorum(&cluster, leader, 4).await;
    });
}

#[test]
fn two_of_three_voters_cannot_read_while_a_fourth_is_promoted() {
    simulate(async {
        let (cluster, leader) = with_learner().await;
        let follower = follower_of(&cluster, leader);
        // The leader promotes only a learner whose progress it knows.
        sleep(Duration::from_millis(500)).await;
        cluster.net.set_latency(Duration::from_millis(5));
        let node = cluster.node(leader);
        let mut promotion = node.change_members(MemberChange::Promote([4].into()));
        while !node.status().membership.is_voter(4) {
            timeout(Duration::from_millis(1), &mut promotion)
                .await
                .unwrap_err();
        }
        cluster.partition(&[leader, follower].into());
        let index = cluster.node(follower).acknowledged_index().await;
        assert!(index.is_err(), "{index:?}");
    });
}

#[test]
fn only_another_voter_in_the_same_term_vouches_for_the_leader() {
    for (is_other, term_offset) in [(true, 0), (true, 1), (true, -1), (false, 0)] {
        simulate(async {
            let (cluster, leader) = booted(6, 3).await;
            let node = cluster.node(leader);
            write(node.clone()).await;
            cluster.partition(&[leader].into());
            let request = Request::VouchedReadIndex {
                from: if is_other {
                    follower_of(&cluster, leader)
                } else {
                    leader
                },
                term: node.status().term.saturating_add_signed(term_offset),
                is_probe: false,
            };
            let response = Response::decode(&node.handle(request.encode().into()).await);
            let is_answered = matches!(response, Ok(Response::ReadIndex(_)));
            assert_eq!(is_answered, is_other && term_offset == 0, "{request:?}");
        });
    }
}
