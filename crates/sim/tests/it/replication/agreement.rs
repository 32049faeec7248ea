//! Replicas agree: restored disks leave no two histories, and the comparison finds contents that differ.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use firn_engine::WriteBatch;
use firn_engine::key::NamespaceId;
use firn_io::rng::Rng;
use firn_replica::command::CommandBuilder;
use firn_replica::comparison::{Absence, ComparisonState};
use firn_replica::message::{AppendRequest, Request};
use firn_replica::types::{Entry, Payload, Vote};
use firn_replica::{LogId, MemberChange, Node, NodeId, ReadLevel, Replicator, Write};
use firn_sim::clock::EPOCH_MS;
use firn_sim::cluster::{Cluster, Settings, member, put};
use tokio::time::sleep;

use crate::scenarios::{booted, booted_with, change, fill, follower_of, simulate};

const SECOND: Duration = Duration::from_secs(1);

/// Writes new keys through every running node, and returns those that are acknowledged.
async fn write_everywhere(cluster: &Cluster, prefix: &str) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for id in cluster.alive() {
        let key = format!("{prefix} through {id}");
        let write = put(key.as_bytes(), b"v", None);
        if cluster.node(id).propose(write).await.is_ok() {
            acknowledged.push(key);
        }
    }
    acknowledged
}

/// Copies the disks at different moments, restores some, and brings the nodes back. Returns whether one has stopped.
async fn restore_and_check(seed: u64) -> bool {
    let mut rng = Rng::new(seed);
    let (mut cluster, _) = booted(seed, 3).await;
    let mut order = [1, 2, 3];
    rng.shuffle(&mut order);
    let mut copies = BTreeMap::new();
    for id in order {
        write_everywhere(&cluster, &format!("before the copy of {id}")).await;
        if rng.one_in(2) {
            // The restored nodes will use this term again.
            let leader = cluster.wait_for_leader().await.unwrap();
            let to = follower_of(&cluster, leader);
            cluster.node(leader).transfer_leadership(to).await.unwrap();
            write_everywhere(&cluster, &format!("after the transfer to {to}")).await;
        }
        copies.insert(id, cluster.machines[&id].disk.fork());
    }
    write_everywhere(&cluster, "after the copies").await;
    // It keeps running, but reaches no other node until its turn.
    let survivor = rng.one_in(3).then_some(order[2]);
    if let Some(id) = survivor {
        cluster.partition(&[id].into());
        copies.remove(&id);
        sleep(SECOND).await;
    }
    for (id, copy) in copies {
        cluster.kill(id, None);
        if !rng.one_in(4) {
            cluster.machines.get_mut(&id).unwrap().disk = copy;
        }
    }
    if rng.one_in(3) {
        rng.shuffle(&mut order);
    }
    let mut acknowledged = Vec::new();
    for id in order {
        if Some(id) == survivor {
            cluster.net.unblock_all();
        } else {
            cluster.start(id).await.unwrap();
        }
        for round in 0..rng.between(0, 3) {
            let prefix = format!("round {round} after the start of {id}");
            acknowledged.extend(write_everywhere(&cluster, &prefix).await);
        }
    }
    sleep(3 * SECOND).await;
    acknowledged.extend(write_everywhere(&cluster, "last").await);
    sleep(SECOND).await;

    let nodes = order.map(|id| cluster.node(id));
    let (stopped, serving): (Vec<Node>, Vec<Node>) = nodes
        .into_iter()
        .partition(|node| node.divergence().is_some());
    assert!(stopped.len() <= 1, "seed {seed}: the quorum has stopped");
    let mut hashes = BTreeSet::new();
    for node in &serving {
        let db = node.read_barrier(ReadLevel::Linearizable).await.unwrap().db;
        for key in &acknowledged {
            let value = db.get(key.as_bytes()).unwrap();
            assert!(
                value.is_some(),
                "seed {seed}: node {} lacks {key:?}",
                node.id()
            );
        }
        hashes.insert(node.content_hash().unwrap());
    }
    assert_eq!(hashes.len(), 1, "seed {seed}: the nodes that serve differ");
    for node in &stopped {
        assert!(node.read_barrier(ReadLevel::Linearizable).await.is_err());
        let is_unmixed = |key: &String| node.db().get(key.as_bytes()).unwrap().is_none();
        assert!(acknowledged.iter().all(is_unmixed), "seed {seed}");
    }
    !stopped.is_empty()
}

#[test]
fn restored_disks_leave_one_history_with_every_later_write() {
    let seeds = std::env::var("RESTORE_SEEDS").map_or(16, |count| count.parse().unwrap());
    let forks = (0..seeds).filter(|seed| simulate(restore_and_check(*seed)));
    assert!(forks.count() >= 3, "too few seeds lead to two histories");
}

#[test]
fn a_node_with_another_history_is_not_overwritten_by_a_snapshot() {
    simulate(async {
        let (mut cluster, leader) = booted(1, 3).await;
        let others = [1, 2, 3].into_iter().filter(|id| *id != leader);
        let copies: Vec<_> = others
            .map(|id| (id, cluster.machines[&id].disk.fork()))
            .collect();
        write_everywhere(&cluster, "lost").await;
        for id in 1..=3 {
            cluster.kill(id, None);
        }
        for (id, copy) in copies {
            cluster.machines.get_mut(&id).unwrap().disk = copy;
            cluster.start(id).await.unwrap();
        }
        let next_leader = cluster.wait_for_leader().await.unwrap();
        fill(&cluster, next_leader, 600).await;
        sleep(5 * SECOND).await;
        assert!(cluster.node(next_leader).status().purged.unwrap().index > 20);
        cluster.start(leader).await.unwrap();
        sleep(5 * SECOND).await;
        let returned = cluster.node(leader);
        assert!(returned.divergence().is_some());
        assert!(returned.db().get(b"lost through 1").unwrap().is_some());
    });
}

/// Restores a quorum of the voters up to `old_voters`, from before the other nodes voted, and lets it go on alone.
async fn restore_former_quorum(seed: u64, old_voters: u64, nodes: u64) {
    let mut rng = Rng::new(seed);
    let (mut cluster, _) = booted(seed, old_voters).await;
    let later = BTreeSet::from_iter(old_voters + 1..=nodes);
    let leader = cluster.node(cluster.leader().unwrap());
    let restored = BTreeSet::from_iter(1..=old_voters / 2 + 1);
    let copy_disks = |cluster: &Cluster| {
        let copy = |&id| (id, cluster.machines[&id].disk.fork());
        Vec::from_iter(restored.iter().map(copy))
    };
    let mut copies = copy_disks(&cluster);
    for &id in &later {
        cluster.add_machine(id);
        cluster.start(id).await.unwrap();
        change(&leader, MemberChange::AddLearner(id, member(id))).await;
    }
    sleep(SECOND).await;
    if !rng.one_in(3) {
        copies = copy_disks(&cluster);
    }
    change(&leader, MemberChange::Promote(later)).await;
    drop(leader);
    let acknowledged = write_everywhere(&cluster, "real").await;
    cluster.partition(&restored);
    for (id, copy) in copies {
        cluster.kill(id, None);
        cluster.machines.get_mut(&id).unwrap().disk = copy;
    }
    // Each start raises the term, so either side may have the higher one.
    for _ in 0..rng.between(1, 4) {
        for &id in &restored {
            cluster.kill(id, None);
            cluster.start(id).await.unwrap();
        }
        sleep(3 * SECOND).await;
    }
    cluster
        .node(1)
        .propose(put(b"fork", b"v", None))
        .await
        .unwrap();
    let healthy = Vec::from_iter((1..=nodes).filter(|id| !restored.contains(id)));
    if rng.one_in(2) {
        for &id in &healthy {
            cluster.kill(id, None);
            cluster.start(id).await.unwrap();
        }
    }
    if rng.one_in(2) {
        // At first, only the messages of the restored nodes arrive.
        for &from in &restored {
            for &to in &healthy {
                cluster.net.unblock(from, to);
            }
        }
        sleep(5 * SECOND).await;
    }
    cluster.net.unblock_all();
    sleep(10 * SECOND).await;

    for id in healthy {
        let node = cluster.node(id);
        assert_eq!(node.divergence(), None, "seed {seed}, node {id}");
        node.propose(put(b"later", b"v", None)).await.unwrap();
        let db = node.read_barrier(ReadLevel::Linearizable).await.unwrap().db;
        assert!(db.get(b"fork").unwrap().is_none(), "seed {seed}");
        let is_kept = |key: &String| db.get(key.as_bytes()).unwrap().is_some();
        assert!(acknowledged.iter().all(is_kept), "seed {seed}");
    }
    for id in restored {
        let node = cluster.node(id);
        assert!(node.divergence().is_some(), "seed {seed}, node {id}");
    }
    assert!(cluster.node(1).db().get(b"fork").unwrap().is_some());
}

#[test]
fn a_restored_quorum_of_fewer_voters_does_not_stop_the_voters_of_today() {
    let seeds = std::env::var("RESTORE_SEEDS").map_or(6, |count| count.parse().unwrap());
    for seed in 0..seeds {
        simulate(restore_former_quorum(seed, 1, 3));
        simulate(restore_former_quorum(seed, 3, 5));
    }
}

#[test]
fn a_copy_of_a_removed_voter_does_not_stop_the_cluster() {
    // The copy's log is the shorter or the longer one.
    for writes_of_copy in [1, 100] {
        simulate(async move {
            let (mut cluster, _) = booted(1, 1).await;
            let later = BTreeSet::from([2, 3, 4]);
            for &id in &later {
                cluster.add_machine(id);
                cluster.start(id).await.unwrap();
                cluster.node(id).remember_members(&[1].into());
                change(&cluster.node(1), MemberChange::AddLearner(id, member(id))).await;
            }
            sleep(SECOND).await;
            let copy = cluster.machines[&1].disk.fork();
            change(&cluster.node(1), MemberChange::Promote(later.clone())).await;
            cluster.kill(1, None);
            sleep(3 * SECOND).await;
            let leader = cluster.node(cluster.wait_for_leader().await.unwrap());
            change(&leader, MemberChange::Remove([1].into())).await;
            cluster.machines.get_mut(&1).unwrap().disk = copy;
            cluster.partition(&later);
            cluster.start(1).await.unwrap();
            sleep(3 * SECOND).await;
            for _ in 0..writes_of_copy {
                cluster
                    .node(1)
                    .propose(put(b"fork", b"v", None))
                    .await
                    .unwrap();
            }
            cluster.net.unblock_all();
            sleep(15 * SECOND).await;
            for id in later {
                let node = cluster.node(id);
                assert_eq!(node.divergence(), None);
                assert_eq!(node.refused_leader(), Some(1));
                node.propose(put(b"later", b"v", None)).await.unwrap();
                assert!(node.db().get(b"fork").unwrap().is_none());
            }
        });
    }
}

/// A copy of a node's directory leads on another machine, while the original follows at the node's address.
#[test]
fn a_leader_that_its_own_address_does_not_confirm_changes_no_log() {
    simulate(async {
        let (cluster, leader) = booted(1, 3).await;
        let victim = follower_of(&cluster, leader);
        let original = (1..=3).find(|id| ![leader, victim].contains(id)).unwrap();
        sleep(SECOND).await;
        let last = cluster.node(victim).last_log_id().unwrap();
        let id = LogId {
            term: last.term + 1,
            index: last.index + 1,
        };
        let append = Request::Append(AppendRequest {
            vote: Vote {
                term: id.term,
                node: original,
                committed: true,
            },
            previous: Some(last),
            committed: Some(id),
            entries: vec![Entry {
                id,
                payload: Payload::Blank,
            }],
            waives_lease: false,
        });
        cluster.node(victim).handle(append.encode().into()).await;
        assert_eq!(cluster.node(victim).last_log_id(), Some(last));

        let write = put(b"later", b"v", None);
        cluster.node(victim).propose(write).await.unwrap();
        sleep(10 * SECOND).await;
        for id in 1..=3 {
            assert_eq!(cluster.node(id).divergence(), None, "node {id}");
        }
    });
}

/// Makes `victim` apply `forged` in place of `write`, as a fault in its memory would.
async fn write_differently(cluster: &Cluster, victim: NodeId, write: Write, forged: &Write) {
    sleep(SECOND).await;
    let leader = cluster.node(cluster.leader().unwrap());
    let last = leader.last_log_id().unwrap();
    let mut command = CommandBuilder::new(leader.time_ms());
    command.add(forged);
    let id = LogId {
        index: last.index + 1,
        ..last
    };
    let append = Request::Append(AppendRequest {
        vote: Vote {
            term: last.term,
            node: leader.id(),
            committed: true,
        },
        previous: Some(last),
        committed: None,
        entries: vec![Entry {
            id,
            payload: Payload::Command(command.finish()),
        }],
        waives_lease: false,
    });
    cluster.node(victim).handle(append.encode().into()).await;
    assert_eq!(leader.propose(write).await.unwrap().id, id);
}

/// Runs a comparison, and returns the state that `witness` has at its end.
async fn compare(cluster: &Cluster, witness: NodeId) -> ComparisonState {
    let leader = cluster.wait_for_leader().await.unwrap();
    let started_ms = cluster.node(leader).start_comparison().unwrap();
    for _ in 0..600 {
        sleep(SECOND / 10).await;
        let state = cluster.node(witness).comparison();
        if state.last.as_ref().map(|round| round.started_ms) == Some(started_ms) {
            return state;
        }
    }
    panic!("the comparison does not end");
}

/// What an entry holds: nothing, or a value with an optional expiry time.
type Content = Option<(&'static [u8], Option<u64>)>;

fn write_of(namespace: NamespaceId, is_typed: bool, content: Content) -> Write {
    let mut batch = WriteBatch::new();
    let key = b"key00050 and more";
    match content {
        None => batch.delete(namespace, key),
        Some((value, at)) if is_typed => {
            batch.put_typed(namespace, key, value, at.map(|at| (None, at)))
        }
        Some((value, Some(at))) => batch.put_expiring(namespace, key, value, at),
        Some((value, None)) => batch.put(namespace, key, value),
    }
    .unwrap();
    Write::batch(&mut batch)
}

#[test]
fn every_kind_of_difference_stops_the_node_that_has_it() {
    const LATER: u64 = EPOCH_MS + 3_600_000;
    let differences: [(Content, Content); 5] = [
        (Some((b"a", None)), Some((b"b", None))),
        (Some((b"a", None)), None),
        (None, Some((b"a", None))),
        (Some((b"a", Some(LATER))), Some((b"a", Some(LATER + 1)))),
        (Some((b"a", None)), Some((b"a", Some(LATER)))),
    ];
    // A string, the metadata of a collection, and one of its elements.
    let places = [
        ("default", false),
        ("default", true),
        ("\u{1}rows/0", false),
    ];
    let cases = differences
        .iter()
        .flat_map(|it| places.map(|place| (*it, place)));
    for (seed, ((right, wrong), (name, is_typed))) in (0..).zip(cases) {
        simulate(async {
            let (cluster, leader) = booted(seed, 3).await;
            let node = cluster.node(leader);
            node.upgrade().await.unwrap();
            node.propose(Write::create_namespace(name)).await.unwrap();
            fill(&cluster, leader, 60).await;
            let namespace = node.db().namespace(name).unwrap().id();
            let victim = follower_of(&cluster, leader);
            let write = write_of(namespace, is_typed, right);
            write_differently(
                &cluster,
                victim,
                write,
                &write_of(namespace, is_typed, wrong),
            )
            .await;
            if seed % 2 == 0 {
                // Otherwise the others would notice the entry itself, and not follow.
                fill(&cluster, leader, 10).await;
                node.transfer_leadership(victim).await.unwrap();
            }

            let state = compare(&cluster, leader).await;
            assert_eq!(
                Vec::from_iter(state.differences.into_keys()),
                [victim],
                "case {seed}"
            );
            sleep(SECOND).await;
            for id in 1..=3 {
                assert_eq!(
                    cluster.node(id).divergence().is_some(),
                    id == victim,
                    "case {seed}"
                );
            }
            node.propose(put(b"still", b"writable", None))
                .await
                .unwrap();
        });
    }
}

#[test]
fn a_new_leader_with_a_faulty_entry_does_not_stop_the_others() {
    simulate(async {
        let (cluster, leader) = booted(1, 3).await;
        let victim = follower_of(&cluster, leader);
        write_differently(
            &cluster,
            victim,
            put(b"k", b"a", None),
            &put(b"k", b"b", None),
        )
        .await;
        // The others refuse the new leader, so the result does not matter.
        let _ = cluster.node(leader).transfer_leadership(victim).await;
        sleep(20 * SECOND).await;
        for id in 1..=3 {
            assert_eq!(
                cluster.node(id).divergence().is_some(),
                id == victim,
                "node {id}"
            );
        }
    });
}

#[test]
fn without_a_majority_there_is_only_the_alarm() {
    simulate(async {
        let (mut cluster, leader) = booted(1, 3).await;
        let victim = follower_of(&cluster, leader);
        let third = (1..=3).find(|id| ![leader, victim].contains(id)).unwrap();
        write_differently(
            &cluster,
            victim,
            put(b"k", b"a", None),
            &put(b"k", b"b", None),
        )
        .await;
        cluster.kill(third, None);
        let state = compare(&cluster, victim).await;
        assert_eq!(
            BTreeSet::from_iter(state.differences.into_keys()),
            [leader, victim].into()
        );
        assert_eq!(
            state.last.unwrap().absent,
            [(third, Absence::Unavailable)].into()
        );
        assert!(cluster.statuses().iter().all(|it| it.failure.is_none()));

        cluster.start(third).await.unwrap();
        sleep(3 * SECOND).await;
        let state = compare(&cluster, leader).await;
        assert_eq!(Vec::from_iter(state.differences.into_keys()), [victim]);
    });
}

#[test]
fn the_comparison_runs_by_itself_at_its_rate() {
    simulate(async {
        let settings = Settings {
            comparison_interval: 20 * SECOND,
            ..Settings::default()
        };
        let rate = settings.comparison_rate;
        let (cluster, leader) = booted_with(1, 3, settings).await;
        fill(&cluster, leader, 300).await;
        sleep(30 * SECOND).await;
        let state = cluster.node(leader).comparison();
        let round = state.last.unwrap();
        assert!(state.differences.is_empty());
        assert_eq!(round.entries, 300);
        assert!(round.absent.is_empty());
        // The clock is the simulator's. No pause follows the last step.
        let simulated_ms = round.finished_ms - round.started_ms;
        assert!(simulated_ms + 500 >= round.bytes * 1000 / rate);
    });
}

#[test]
fn a_node_that_may_not_lead_hands_over_and_does_not_campaign() {
    simulate(async {
        let (mut cluster, first) = booted(1, 3).await;
        cluster.node(first).set_may_lead(false);
        sleep(2 * SECOND).await;
        let second = cluster.wait_for_leader().await.unwrap();
        assert_ne!(second, first);
        assert!(
            cluster
                .node(second)
                .transfer_leadership(first)
                .await
                .is_err()
        );
        cluster.kill(second, None);
        sleep(3 * SECOND).await;
        let third = cluster.wait_for_leader().await.unwrap();
        assert!(![first, second].contains(&third));
    });
}
