//! Batching of writes into log entries.

use std::sync::Arc;
use std::time::Duration;

use firn_common::BoxFuture;
use firn_io::rng::Rng;
use firn_replica::node::ENTRIES_IN_FLIGHT;
use firn_replica::{Error, Replicator};
use firn_sim::cluster::put;
use firn_testkit::size::sized;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::scenarios::{booted, follower_of, simulate};

/// Runs `count` closed-loop clients with a random think time in `millis`. Returns the average number of writes per
/// entry and the highest latency.
fn clients(count: u64, millis: std::ops::Range<u64>) -> (f64, Duration) {
    let rounds: u64 = sized(50, 200);
    simulate(async {
        let (cluster, leader) = booted(count, 3).await;
        let node = cluster.node(leader);
        node.propose(put(b"first", b"v", None)).await.unwrap();
        let before = node.stats();
        let mut writers = Vec::new();
        for id in 0..count {
            let (node, millis) = (Arc::new(node.clone()), millis.clone());
            writers.push(tokio::spawn(async move {
                let mut rng = Rng::new(id);
                let mut longest = Duration::ZERO;
                for n in 0..rounds {
                    let micros = rng.between(millis.start * 1000, millis.end * 1000 - 1);
                    sleep(Duration::from_micros(micros)).await;
                    let started = Instant::now();
                    let key = format!("{id} {n}").into_bytes();
                    node.propose(put(&key, b"v", None)).await.unwrap();
                    longest = longest.max(started.elapsed());
                }
                longest
            }));
        }
        let mut longest = Duration::ZERO;
        for writer in writers {
            longest = longest.max(writer.await.unwrap());
        }
        let after = node.stats();
        assert_eq!(after.writes - before.writes, count * rounds);
        let entries = (after.entries - before.entries) as f64;
        ((count * rounds) as f64 / entries, longest)
    })
}

#[test]
fn closed_loop_clients_are_batched() {
    let (writes, longest) = clients(32, 0..1);
    assert!(writes > 24.0, "{writes} writes per entry, {longest:?}");
}

#[test]
fn clients_with_think_time_are_not_delayed() {
    // Baseline: the latency of a single client.
    let (_, single_client) = clients(1, 0..1);
    let (writes, longest) = clients(32, 0..100);
    assert!(
        writes < 8.0 && longest < single_client * 4,
        "{writes} writes per entry, {longest:?} and {single_client:?}"
    );
}

/// Writes queued at a partitioned leader go to the new leader rather than into the old leader's log.
#[test]
fn an_isolated_leader_does_not_propose_queued_writes() {
    simulate(async {
        let (mut cluster, old) = booted(7, 3).await;
        let node = cluster.node(old);
        node.propose(put(b"first", b"v", None)).await.unwrap();
        cluster.partition(&[old].into());
        let entries = node.stats().entries;
        let mut waiting = Vec::new();
        for n in 0..64_u8 {
            let node = node.clone();
            let write = async move { node.propose(put(&[n], b"v", None)).await };
            waiting.push(tokio::spawn(write));
            sleep(Duration::from_millis(1)).await;
        }
        let other = cluster.node(follower_of(&cluster, old));
        let new_leader_is_elected = async {
            while other.status().leader.is_none_or(|leader| leader == old) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(10), new_leader_is_elected)
            .await
            .unwrap();
        cluster.heal();
        for result in waiting {
            match result.await.unwrap() {
                Ok(_) | Err(Error::Unknown(_) | Error::NotLeader { .. } | Error::NoQuorum) => {}
                Err(error) => panic!("{error}"),
            }
        }
        let proposed = node.stats().entries - entries;
        assert!(proposed <= ENTRIES_IN_FLIGHT as u64, "{proposed} entries");
        cluster.settle().await.unwrap();
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

/// A write that timed out with an unknown outcome is not applied much later.
#[test]
fn abandoned_writes_are_not_proposed() {
    simulate(async {
        let (mut cluster, old) = booted(8, 3).await;
        let node = cluster.node(old);
        node.propose(put(b"first", b"v", None)).await.unwrap();
        cluster.partition(&[old].into());
        let mut waiting = Vec::new();
        for n in 0..16_u8 {
            let node = node.clone();
            let write = async move { node.propose(put(&[n], b"old", None)).await };
            waiting.push(tokio::spawn(write));
            sleep(Duration::from_millis(1)).await;
        }
        for result in waiting {
            let outcome = result.await.unwrap();
            assert!(outcome.is_err(), "{outcome:?}");
        }
        let other = cluster.node(follower_of(&cluster, old));
        for n in 0..16_u8 {
            other.propose(put(&[n], b"new", None)).await.unwrap();
        }
        cluster.heal();
        // The node rejects writes immediately while it knows no leader.
        while node.propose(put(b"last", b"v", None)).await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
        cluster.settle().await.unwrap();
        for n in 0..16_u8 {
            let value = other.db().get(&[n]).unwrap();
            assert_eq!(value.as_deref(), Some(&b"new"[..]), "{n}");
        }
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

/// How long a transaction keeps its priority in the tests below: several request timeouts.
const HELD: Duration = Duration::from_secs(45);

#[test]
fn a_forwarded_write_waits_for_the_write_gate_and_delays_no_other_write() {
    simulate(async {
        let (cluster, leader) = booted(9, 3).await;
        let (held, until) = (put(b"held", b"v", None), Instant::now() + HELD);
        let bytes = held.as_bytes().to_vec();
        cluster.node(leader).set_write_gate(Arc::new(move |writes| {
            let is_held = writes.iter().any(|write| write.as_bytes()[..] == bytes[..]);
            is_held.then(|| Box::pin(sleep_until(until)) as BoxFuture<'static, ()>)
        }));
        let node = cluster.node(follower_of(&cluster, leader));
        let write = async |write| {
            node.propose(write).await.unwrap();
            Instant::now()
        };
        // Both writes are queued before the node's next turn, so they share a request.
        let (late, early) = tokio::join!(write(held), write(put(b"other", b"v", None)));
        assert!(late >= until && early + HELD / 2 < until);
    });
}

#[test]
fn a_slow_call_waits_for_its_leader_but_not_for_a_lost_one() {
    simulate(async {
        let (cluster, leader) = booted(10, 3).await;
        cluster.node(leader).set_call_handler(Arc::new(|call| {
            Box::pin(async move {
                sleep(HELD).await;
                Some(call)
            })
        }));
        let node = cluster.node(follower_of(&cluster, leader));
        node.propose(put(b"first", b"v", None)).await.unwrap();
        assert_eq!(node.forward("a".into(), true).await.unwrap().unwrap(), "a");
        let timed_out = node.forward("b".into(), false).await;
        assert!(matches!(timed_out, Err(Error::Unknown(_))), "{timed_out:?}");
        let cut_off = async {
            sleep(Duration::from_secs(1)).await;
            cluster.partition(&[leader].into());
        };
        let (lost, ()) = tokio::join!(timeout(HELD / 2, node.forward("c".into(), true)), cut_off);
        assert!(matches!(lost, Ok(Err(Error::Unknown(_)))), "{lost:?}");
    });
}
