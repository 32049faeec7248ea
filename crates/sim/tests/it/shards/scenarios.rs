//! Sharded stores: seeded runs, and scenarios that stop a move or a transaction at each step.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::Durability;
use firn_replica::{MemberChange, NodeId, Replicator};
use firn_service::error::Result;
use firn_service::range::Range;
use firn_service::request::batch::{Action, Op};
use firn_service::{Consistency, Service};
use firn_sim::cluster::{Endpoint, member};
use firn_sim::corruption::{Target, files};
use firn_sim::runtime::run_shard_plan;
use firn_sim::shards::operator::start_move;
use firn_sim::shards::store::{EAGER_BALANCER, Store, StorePlan, ask};
use firn_sim::shards::swarm::ShardPlan;
use firn_sim::shards::workload::Extra;
use firn_sim::swarm::Report;
use firn_testkit::size::sized;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::scenarios::simulate;

pub(crate) fn run_checked(plan: ShardPlan) -> Report {
    let seed = plan.store.seed;
    let report = run_shard_plan(plan);
    assert!(
        report.violations.is_empty(),
        "seed {seed}: {:#?}\nagain: cargo xtask sim --shards --seed {seed}",
        report.violations,
    );
    report
}

/// Runs plans, and checks that they reach each of these steps and checks at least this often.
fn run_plans(plans: impl Iterator<Item = ShardPlan>, least: &[(&str, u64)]) {
    let (mut events, mut undecided) = (BTreeMap::<_, u64>::new(), 0);
    for report in plans.map(run_checked) {
        undecided += report.undecided;
        for (event, count) in report.events {
            *events.entry(event).or_default() += count;
        }
    }
    let is_reached = |(event, least): &(&str, u64)| events.get(event) >= Some(least);
    assert!(least.iter().all(is_reached), "{events:?}");
    assert!(undecided <= 1, "{undecided} histories too hard to decide");
}

mod long {
    use super::*;

    const UNDER_FAULTS: [(&str, u64); 12] = [
        ("watched changes", 3_000),
        ("jobs by size", 10),
        ("disable", 2),
        ("commit", 300),
        ("abort", 5),
        ("accept", 300),
        ("copy", 30),
        ("thaw", 5),
        ("discard", 2),
        ("retire", 1),
        ("intents in cuts", 30),
        ("pieces in cuts", 30),
    ];

    #[test]
    #[ignore = "many seeds: cargo xtask sim --long"]
    fn sharded_seeds_1000_to_1060_pass() {
        run_plans((1000..1060).map(ShardPlan::new), &UNDER_FAULTS);
    }

    #[test]
    #[ignore = "many seeds: cargo xtask sim --long"]
    fn repeats_have_one_effect_with_more_seeds() {
        let plans = (3..63).map(ShardPlan::new).map(with_repeats);
        run_plans(plans, &[("accept", 300), ("commit", 300), ("abort", 5)]);
    }

    #[test]
    #[ignore = "many seeds: cargo xtask sim --long"]
    fn more_sharded_seeds_are_deterministic() {
        check_determinism(0..6);
    }

    #[test]
    #[ignore = "many seeds: cargo xtask sim --long"]
    fn s30_with_more_seeds() {
        run_plans(
            (0..12).map(without_faults),
            &[("accept", 200), ("commit", 200)],
        );
    }
}

/// Runs each seed twice, and requires different seeds to differ.
fn check_determinism(seeds: std::ops::Range<u64>) {
    let run = |seed| run_shard_plan(ShardPlan::new(seed));
    let mut traces = BTreeSet::new();
    for seed in seeds {
        let report = run(seed);
        assert_eq!(report, run(seed), "seed {seed}");
        assert!(traces.insert(report.trace), "seed {seed}");
    }
}

#[test]
fn a_sharded_seed_is_deterministic() {
    check_determinism(0..sized(1, 2));
}

/// A run without faults counts a failed request as a violation.
fn without_faults(seed: u64) -> ShardPlan {
    let mut plan = ShardPlan::new(seed);
    plan.store.faults.clear();
    plan.store.leaves_minority = false;
    plan.store.options.largest_move = firn_service::shard::ShardOptions::default().largest_move;
    plan
}

#[test]
fn s30_without_faults_no_request_fails_during_moves() {
    run_plans(
        (0..sized(1, 3)).map(without_faults),
        &[("accept", sized(10, 30)), ("commit", sized(10, 30))],
    );
}

/// The other clients stay few, so that the repeats meet most moves.
fn with_repeats(mut plan: ShardPlan) -> ShardPlan {
    plan.workload.extras = vec![Extra::Repeats];
    plan.workload.maps.clear();
    plan.workload.account_clients = 0;
    plan
}

#[test]
fn repeats_with_one_idempotency_key_have_one_effect() {
    let with_faults = (1..=sized(2, 200)).map(ShardPlan::new);
    run_plans(
        with_faults.chain([without_faults(0)]).map(with_repeats),
        &[("accept", 20), ("commit", 20)],
    );
}

fn with_grouped_calls(mut plan: ShardPlan) -> ShardPlan {
    plan.workload.extras = vec![Extra::GroupedCalls];
    plan
}

#[test]
fn grouped_calls_are_linearizable_through_faults_and_moves() {
    let plans = (0..sized(3, 200)).map(ShardPlan::new);
    run_plans(
        plans.map(with_grouped_calls),
        &[("accept", 20), ("commit", 20)],
    );
}

/// The shards of a scenario. The first holds the catalog, and is the home of transactions.
const FIRST: usize = 0;
const SOURCE: usize = 1;
const TARGET: usize = 2;
/// One key of each shard.
const KEYS: [&str; 3] = ["a", "b", "c"];
/// A value that a piece of one batch cannot hold twice.
const LARGE: usize = 600;

fn prefix(prefix: &str) -> (&'static str, Range) {
    ("default", Range::new(None, None, Some(prefix.into())))
}

fn puts(keys: &[&str], value: &str) -> Vec<Op> {
    let put = |key: &&str| Op {
        namespace: None,
        key: key.to_string().into(),
        action: Action::Put {
            value: value.to_owned().into(),
            expiry: None,
        },
        condition: None,
    };
    keys.iter().map(put).collect()
}

async fn write(node: Option<Endpoint>, keys: &[&str], value: &str) -> Result<()> {
    let ops = puts(keys, value);
    let write =
        |service: Service| async move { service.batch("default", ops, Durability::Sync).await };
    ask(node, write).await.map(drop)
}

async fn read(store: &mut Store, via: usize, key: &'static str) -> Result<String> {
    let get = |service: Service| async move {
        service
            .get("default", key.into(), Consistency::Linearizable)
            .await
    };
    let entry = ask(store.access.node_of(via, &mut store.rng), get).await?;
    Ok(String::from_utf8(entry.expect("the key exists").value.to_vec()).unwrap())
}

/// Sends a Redis command, and returns the debug form of its reply.
async fn command(store: &mut Store, words: &[&str]) -> String {
    let words = words.iter().map(|word| word.as_bytes().to_vec()).collect();
    let run = |service: Service| async move { service.command("default", &[words]).await };
    let replies = ask(store.access.any_node(&mut store.rng), run).await;
    format!("{:?}", replies.unwrap())
}

/// Three shards of three nodes, which own the keys with the prefixes [`KEYS`]. Those keys hold `old`.
async fn three_shards(seed: u64) -> Store {
    let mut store = Store::start(&StorePlan::new(seed, &[3, 3, 3]))
        .await
        .unwrap();
    write(store.access.any_node(&mut store.rng), &KEYS, "old")
        .await
        .unwrap();
    store.grow_to(3).await.unwrap();
    for to in [SOURCE, TARGET] {
        let started = start_move(&store.access, &mut store.rng, prefix(KEYS[to]), to as u16);
        started.await.unwrap();
    }
    store.come_to_rest().await.unwrap();
    store
}

/// Checks that the store comes to rest without a violation.
async fn finish(store: &mut Store) {
    store.come_to_rest().await.unwrap();
    assert_eq!(store.violations(), Vec::<String>::new());
}

/// Starts to move a large list and a string from [`SOURCE`] to [`TARGET`], and returns right after `step`. Returns the
/// elements of the list.
async fn move_until(store: &mut Store, step: &'static str) -> String {
    let element = "x".repeat(LARGE);
    for _ in 0..10 {
        command(store, &["rpush", "b.list", &element]).await;
    }
    let elements = command(store, &["lrange", "b.list", "0", "-1"]).await;
    let (access, mut rng) = (Arc::clone(&store.access), store.rng.clone());
    let reached = access.committed.next_step(step);
    tokio::spawn(async move { start_move(&access, &mut rng, prefix("b"), TARGET as u16).await });
    timeout(Duration::from_secs(5), reached)
        .await
        .expect(step)
        .unwrap();
    elements
}

async fn assert_moved(store: &mut Store, elements: &str, what: &str) {
    finish(store).await;
    for key in ["b", "b.list"] {
        let owner = |service: Service| async move {
            let admin = &service.shards().admin;
            admin
                .key_owner(service.caller(), "default", key.as_bytes())
                .await
        };
        let owner = ask(store.access.any_node(&mut store.rng), owner).await;
        assert_eq!(owner, Ok(TARGET as u16), "{what}");
    }
    assert_eq!(read(store, FIRST, "b").await.unwrap(), "old", "{what}");
    assert!(
        command(store, &["lrange", "b.list", "0", "-1"]).await == elements,
        "{what}"
    );
}

fn leader(store: &mut Store, cluster: usize) -> NodeId {
    store.cluster(cluster).leader().expect("a leader")
}

/// Kills the leader of a cluster and another node.
fn take_majority(store: &mut Store, cluster: usize) {
    let leader = leader(store, cluster);
    for id in [leader, leader % 3 + 1] {
        store.cluster(cluster).kill(id, None);
    }
}

#[test]
fn s31_a_move_continues_after_a_leader_dies_at_any_step() {
    let steps = ["freeze", "open", "copy", "release", "accept", "close"];
    for (seed, step) in steps.into_iter().enumerate() {
        let shards = vec![FIRST, SOURCE, TARGET];
        for victim in sized(vec![shards[(seed + 1) % shards.len()]], shards) {
            simulate(async {
                let mut store = three_shards(seed as u64).await;
                let elements = move_until(&mut store, step).await;
                let id = leader(&mut store, victim);
                store.cluster(victim).kill(id, None);
                assert_moved(
                    &mut store,
                    &elements,
                    &format!("shard {victim} after {step}"),
                )
                .await;
            });
        }
    }
}

#[test]
fn s32_a_move_waits_for_a_shard_without_a_majority_while_the_others_serve() {
    for (seed, step) in ["open", "release"].into_iter().enumerate() {
        for victim in [FIRST, SOURCE, TARGET] {
            simulate(async {
                let what = format!("shard {victim} after {step}");
                let mut store = three_shards(seed as u64).await;
                // It stays in the source.
                let started = start_move(&store.access, &mut store.rng, prefix("d"), SOURCE as u16);
                started.await.unwrap();
                finish(&mut store).await;
                let elements = move_until(&mut store, step).await;
                take_majority(&mut store, victim);
                sleep(Duration::from_secs(3)).await;
                for (shard, key) in ["a", "d", "c"].into_iter().enumerate() {
                    let via = store.access.node_of((victim + 1) % 3, &mut store.rng);
                    match write(via, &[key], "new").await {
                        Ok(()) => assert_ne!(shard, victim, "{what}"),
                        // The remaining node may forward the write to its dead leader.
                        Err(error) if error.code == Code::OutcomeUnknown => {
                            assert_eq!(shard, victim, "{what}: {error}");
                        }
                        Err(error) => {
                            assert_eq!(
                                (shard, error.code),
                                (victim, Code::NoLeader),
                                "{what}: {error}"
                            );
                            assert!(error.detail.contains(&format!("shard {victim}")), "{error}");
                        }
                    }
                }
                store.heal().await.unwrap();
                assert_moved(&mut store, &elements, &what).await;
            });
        }
    }
}

/// Cuts a leader off from its followers, writes through its successor, and scans at once through a node of another
/// shard, which still asks the old leader. Returns a violation if the scan misses the write.
pub(crate) fn scan_after_a_change_of_leader(seed: u64) -> Option<String> {
    simulate(async {
        let mut store = three_shards(seed).await;
        let via = store.access.node_of(TARGET, &mut store.rng);
        let keys = async || {
            let words = [vec![b"keys".to_vec(), b"*".to_vec()]];
            let run = |service: Service| async move { service.command("default", &words).await };
            ask(via.clone(), run).await.map(|keys| format!("{keys:?}"))
        };
        let (before, old) = (keys().await.unwrap(), leader(&mut store, SOURCE));
        let cluster = store.cluster(SOURCE);
        cluster.partition(&[old].into());
        let new = loop {
            sleep(Duration::from_millis(1)).await;
            if let Some(new) = cluster.leader().filter(|id| *id != old) {
                break cluster.endpoints().lock().get(&new).cloned();
            }
        };
        write(new, &["b.new"], "new").await.ok()?;
        let after = keys().await.ok()?;
        (after == before).then(|| "a scan misses an acknowledged write".to_owned())
    })
}

#[test]
fn a_scan_does_not_trust_a_deposed_leader() {
    for seed in 0..4 {
        assert_eq!(scan_after_a_change_of_leader(seed), None, "seed {seed}");
    }
}

#[test]
fn a_key_that_expires_while_it_moves_stays_gone_in_a_shard_whose_time_is_behind() {
    const FILL: &str = "for n, key in ipairs(KEYS) do redis.call('set', key, '', 'px', 2 * n) end";
    let keys = Vec::from_iter((0..60).map(|number| format!("b{number}")));
    let keys = Vec::from_iter(keys.iter().map(String::as_str));
    for seed in 0..8 {
        simulate(async {
            let mut plan = StorePlan::new(seed, &[1, 1]);
            plan.skew_ms = 70;
            plan.options.max_piece_bytes = 64 << 10;
            let mut store = Store::start(&plan).await.unwrap();
            store.grow_to(2).await.unwrap();
            let exists = [&["exists"], &keys[..]].concat();
            let none = command(&mut store, &exists).await;
            for to in [SOURCE, FIRST] {
                command(&mut store, &[&["eval", FILL, "60"], &keys[..]].concat()).await;
                let started = start_move(&store.access, &mut store.rng, prefix("b"), to as u16);
                started.await.unwrap();
                let mut counts = Vec::new();
                while counts.last() != Some(&none) {
                    counts.push(command(&mut store, &exists).await);
                    sleep(Duration::from_millis(1)).await;
                }
                let is_falling = counts
                    .iter()
                    .rev()
                    .is_sorted_by_key(|text| (text.len(), text));
                assert!(is_falling, "seed {seed}: {counts:?}");
                finish(&mut store).await;
            }
        });
    }
}

/// A large set moves away, loses a member, and moves back before its old subkeys are swept. Returns the violation.
pub(crate) fn set_that_moves_back(seed: u64) -> Option<String> {
    simulate(async {
        let mut plan = StorePlan::new(seed, &[1, 1]);
        plan.sweep_interval = Duration::from_secs(600);
        let mut store = Store::start(&plan).await.unwrap();
        store.grow_to(2).await.unwrap();
        let members = Vec::from_iter((0..20).map(|number| format!("{number:0LARGE$}")));
        for member in &members {
            command(&mut store, &["sadd", "b.set", member]).await;
        }
        for (to, member) in [SOURCE, FIRST].into_iter().zip(&members) {
            command(&mut store, &["srem", "b.set", member]).await;
            let before = command(&mut store, &["smembers", "b.set"]).await;
            let started = start_move(&store.access, &mut store.rng, prefix("b"), to as u16);
            started.await.unwrap();
            finish(&mut store).await;
            if command(&mut store, &["smembers", "b.set"]).await != before {
                return Some(format!(
                    "the move to shard {to} changes the members of a set"
                ));
            }
        }
        None
    })
}

#[test]
fn a_set_that_moves_back_does_not_regain_a_member() {
    assert_eq!(set_that_moves_back(0), None);
}

/// Only the leader of the first shard serves the catalog, which is where the others learn of that leader.
#[test]
fn a_shard_finds_a_leader_that_its_catalog_lacks() {
    simulate(async {
        let mut store = three_shards(3).await;
        for (from, to) in (1..=4).flat_map(|from| (1..=4).map(move |to| (from, to))) {
            store.access.net.cut((SOURCE, from), (FIRST, to));
        }
        let id = leader(&mut store, FIRST);
        let (cluster, new) = (store.cluster(FIRST), 4);
        cluster.add_machine(new);
        cluster.start(new).await.unwrap();
        let (node, add) = (cluster.node(id), MemberChange::AddLearner(new, member(new)));
        node.change_members(add).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let promote = MemberChange::Promote([new].into());
        node.change_members(promote).await.unwrap();
        node.transfer_leadership(new).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(leader(&mut store, FIRST), new);
        store.access.net.heal();
        finish(&mut store).await;
        let list = |service: Service| async move {
            service.shards().mover.move_jobs(service.caller()).await
        };
        let via = store.access.node_of(SOURCE, &mut store.rng);
        assert_eq!(ask(via, list).await.unwrap().len(), 2);
    });
}

/// The keys are too small to matter for the sizes, so only the writes make them move.
#[test]
fn the_balancer_spreads_hot_keys_and_then_rests() {
    simulate(async {
        let mut plan = StorePlan::new(4, &[1, 3]);
        plan.options.balance = EAGER_BALANCER;
        plan.options.balance.min_difference = 1 << 20;
        let mut store = Store::start(&plan).await.unwrap();
        store.grow_to(2).await.unwrap();
        let keys: Vec<String> = (0..16).map(|number| format!("hot{number:02}")).collect();
        let mut statuses = Vec::new();
        for _ in 0..2 {
            let end = tokio::time::Instant::now() + Duration::from_secs(8);
            while tokio::time::Instant::now() < end {
                let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
                let node = store.access.any_node(&mut store.rng);
                write(node, &keys, "value").await.unwrap();
                sleep(Duration::from_millis(50)).await;
            }
            let status = |service: Service| async move {
                service.shards().admin.shard_status(service.caller()).await
            };
            statuses.push(
                ask(store.access.any_node(&mut store.rng), status)
                    .await
                    .unwrap(),
            );
        }
        let last = &statuses[1];
        assert!(last.jobs.iter().all(|job| job.reason == "load"), "{last:?}");
        assert_eq!(statuses[0].jobs, last.jobs);
        for shard in &last.shards {
            assert!((6..=10).contains(&shard.approximate_keys), "{last:?}");
            assert!(shard.writes_per_second > 50, "{last:?}");
        }
        finish(&mut store).await;
    });
}

/// The first shard still reaches the other, which must learn from that where the catalog is now.
#[test]
fn a_shard_finds_a_first_shard_that_has_replaced_all_its_nodes() {
    simulate(async {
        let mut store = Store::start(&StorePlan::new(5, &[1, 1])).await.unwrap();
        store.grow_to(2).await.unwrap();
        for id in [1, 2] {
            store.access.net.cut((SOURCE, 1), (FIRST, id));
        }
        let (cluster, new) = (store.cluster(FIRST), 2);
        cluster.add_machine(new);
        cluster.start(new).await.unwrap();
        let (old, add) = (cluster.node(1), MemberChange::AddLearner(new, member(new)));
        old.change_members(add).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let promote = MemberChange::Promote([new].into());
        old.change_members(promote).await.unwrap();
        old.transfer_leadership(new).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let remove = MemberChange::Remove([1].into());
        cluster.node(new).change_members(remove).await.unwrap();
        cluster.destroy(1);
        store.access.net.heal();
        finish(&mut store).await;
        let via = store.access.node_of(SOURCE, &mut store.rng);
        write(via, &["a"], "new").await.unwrap();
    });
}

/// A cluster that has restarted learns its time with its first write, which an idle shard would never get.
#[test]
fn keys_move_to_a_shard_that_has_been_idle_since_its_restart() {
    simulate(async {
        let mut store = Store::start(&StorePlan::new(7, &[1, 1])).await.unwrap();
        write(store.access.any_node(&mut store.rng), &["b"], "old")
            .await
            .unwrap();
        store.grow_to(2).await.unwrap();
        finish(&mut store).await;
        store.cluster(1).kill(1, None);
        store.cluster(1).start(1).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        let started = start_move(&store.access, &mut store.rng, prefix("b"), 1);
        started.await.unwrap();
        finish(&mut store).await;
        let owner = |service: Service| async move {
            let admin = &service.shards().admin;
            admin.key_owner(service.caller(), "default", b"b").await
        };
        let owner = ask(store.access.any_node(&mut store.rng), owner).await;
        assert_eq!(owner, Ok(1));
    });
}

#[test]
fn a_job_pauses_while_the_leader_of_its_source_has_a_damaged_file() {
    simulate(async {
        let mut store = Store::start(&StorePlan::new(6, &[3, 1])).await.unwrap();
        store.grow_to(2).await.unwrap();
        for number in 0..200 {
            let (node, key) = (
                store.access.any_node(&mut store.rng),
                format!("b{number:03}"),
            );
            write(node, &[&key], &"v".repeat(300)).await.unwrap();
        }
        let healthy = leader(&mut store, FIRST);
        let (cluster, damaged) = (store.cluster(FIRST), healthy % 3 + 1);
        cluster.settle().await.unwrap();
        cluster.kill(damaged, None);
        let disk = cluster.machines[&damaged].disk.clone();
        let bytes = |file: &PathBuf| disk.read_file(file).unwrap().len() as u64;
        let table = files(&disk, Target::Tables).into_iter().max_by_key(bytes);
        let table = table.unwrap();
        disk.flip_bit(&table, bytes(&table) / 2, 1).unwrap();
        cluster.start(damaged).await.unwrap();
        sleep(Duration::from_millis(500)).await;
        let transfer = cluster.node(healthy).transfer_leadership(damaged).await;
        transfer.unwrap();
        let started = start_move(&store.access, &mut store.rng, prefix("b"), 1);
        started.await.unwrap();
        let job = loop {
            sleep(Duration::from_millis(20)).await;
            let list = |service: Service| async move {
                service.shards().mover.move_jobs(service.caller()).await
            };
            let jobs = ask(store.access.any_node(&mut store.rng), list).await;
            let job = jobs.unwrap().remove(0);
            if job.state == "paused" || job.is_finished() {
                break job;
            }
        };
        assert_eq!(job.state, "paused", "{job:?}");
        assert!(job.detail.unwrap().contains("corruption"));
        // The node repairs its table from the others.
        finish(&mut store).await;
    });
}

/// Makes the leader of [`FIRST`] coordinate a write of all [`KEYS`], and returns right after `step`.
async fn write_until(store: &mut Store, step: &'static str) -> JoinHandle<Result<()>> {
    let id = leader(store, FIRST);
    let coordinator = store.cluster(FIRST).endpoints().lock().get(&id).cloned();
    let reached = store.access.committed.next_step(step);
    let written = tokio::spawn(write(coordinator, &KEYS, "new"));
    timeout(Duration::from_secs(5), reached)
        .await
        .expect(step)
        .unwrap();
    written
}

#[test]
fn s33_a_transaction_is_decided_after_its_coordinator_dies_at_any_step() {
    for (step, expected) in [("prepare", "old"), ("commit", "new"), ("finish", "new")] {
        simulate(async {
            let mut store = three_shards(1).await;
            let written = write_until(&mut store, step).await;
            let id = leader(&mut store, FIRST);
            store.cluster(FIRST).kill(id, None);
            assert_eq!(
                written.await.unwrap().unwrap_err().code,
                Code::OutcomeUnknown
            );
            finish(&mut store).await;
            for key in KEYS {
                assert_eq!(
                    read(&mut store, SOURCE, key).await.unwrap(),
                    expected,
                    "{key} after {step}"
                );
            }
        });
    }
}

#[test]
fn a_transaction_is_aborted_if_its_client_leaves_before_the_decision() {
    simulate(async {
        let mut store = three_shards(1).await;
        let prepared = store.access.committed.next_step("prepare");
        let write_and_leave = |service: Service| async move {
            tokio::select! {
                _ = prepared => Ok(()),
                _ = service.batch("default", puts(&KEYS, "new"), Durability::Sync) => unreachable!(),
            }
        };
        let node = store.access.node_of(FIRST, &mut store.rng);
        ask(node, write_and_leave).await.unwrap();
        finish(&mut store).await;
        for key in KEYS {
            assert_eq!(read(&mut store, SOURCE, key).await.unwrap(), "old", "{key}");
        }
    });
}

#[test]
fn s34_a_home_without_a_majority_blocks_only_the_keys_of_its_intents() {
    simulate(async {
        let mut store = three_shards(2).await;
        write_until(&mut store, "prepare").await;
        take_majority(&mut store, FIRST);
        // Longer than the transaction's deadline.
        sleep(Duration::from_secs(12)).await;
        for (via, key) in [(SOURCE, "b"), (TARGET, "c")] {
            let error = read(&mut store, via, key).await.unwrap_err();
            assert!(
                error.code.is_transient() && error.detail.contains("shard 0"),
                "{error}"
            );
        }
        let via = store.access.node_of(SOURCE, &mut store.rng);
        write(via, &["b.other", "c.other"], "new").await.unwrap();
        store.heal().await.unwrap();
        finish(&mut store).await;
        for key in KEYS {
            assert_eq!(read(&mut store, TARGET, key).await.unwrap(), "old");
        }
    });
}
