//! One run of a sharded store. The seed selects the clusters, the workloads and a subset of the faults.
//!
//! The first cluster gets data before sharding is enabled. Then clients, the operator and the faults run together.
//! Each cluster gets the [faults of a single cluster](crate::swarm), within the same limits. After healing, the store
//! must come to rest, and the histories and the cuts of restores are checked.

use std::collections::BTreeSet;
use std::time::Duration;

use firn_common::wire::Wire;
use firn_io::fs::mem::CrashMode;
use firn_io::rng::Rng;
use firn_replica::{NodeId, Timing};
use firn_service::Service;
use firn_service::range::Range;
use firn_service::shard::{BalanceOptions, ShardOptions};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Settings;
use crate::recovery_checks::shorten_a_log;
use crate::shards::cuts;
use crate::shards::network::{Address, CallFaults};
use crate::shards::operator::{Operator, OperatorPlan, start_move};
use crate::shards::store::{EAGER_BALANCER, Store, StorePlan, ask};
use crate::shards::transactions::Goods;
use crate::shards::watches::Watcher;
use crate::shards::workload::{Extra, Workload, WorkloadPlan};
use crate::swarm::{Fault, Plan, Report, judge_progress};

/// The steps after which [`Fault::AfterStep`] strikes.
const TRAPPED_STEPS: [&str; 9] = [
    "prepare", "prepare", "commit", "commit", "freeze", "open", "copy", "release", "accept",
];
/// How long a fault waits for its step.
const TRAP_TIMEOUT: Duration = Duration::from_millis(400);
/// Long enough for a transaction's deadline to pass and for its record to be removed.
const LONG_PAUSE: Duration = Duration::from_millis(12_500);
/// The number of cuts that a run checks.
const CUTS: u64 = 20;

/// The parameters of a run, derived from its seed.
#[derive(Clone, Debug)]
pub struct ShardPlan {
    /// The clusters and the faults.
    pub store: StorePlan,
    /// The clients.
    pub workload: WorkloadPlan,
    /// The operator.
    pub operator: OperatorPlan,
    /// The number of shards when the faults begin. With 0, sharding is not enabled yet.
    pub initial_shards: usize,
    /// Duration of the fault phase.
    pub length: Duration,
    /// Maximum interval between two faults, in milliseconds.
    pub pause_ms: u64,
}

/// The `largest_move` setting for a seed. For even seeds it is so low that every external collection counts as large,
/// and is copied while clients still write to it.
fn largest_move(seed: u64) -> u64 {
    if seed.is_multiple_of(2) {
        2 << 10
    } else {
        ShardOptions::default().largest_move
    }
}

impl ShardPlan {
    /// The plan of a seed.
    pub fn new(seed: u64) -> Self {
        let rng = &mut Rng::new(seed ^ 0x54a2d);
        let single = Plan::new(seed, 3);
        let mut faults: BTreeSet<Fault> = single.faults;
        // Only the newest build can be part of a sharded store.
        faults.remove(&Fault::Builds);
        // With drifting clocks, most moves pause because the shards' times differ. So drop this fault from half of the
        // seeds that have it.
        faults.retain(|fault| *fault != Fault::ClockRate || rng.one_in(2));
        faults.extend(Fault::SHARDED.into_iter().filter(|fault| match fault {
            Fault::LongPause => rng.one_in(12),
            _ => rng.one_in(2),
        }));
        let count = rng.between(2, 3) as usize;
        let nodes = (0..count).map(|_| [1, 3][rng.index(2)]).collect();
        // A short run whose clients hardly pause finds the races that last only milliseconds.
        let is_hurried = rng.one_in(4);
        let length = Duration::from_millis(if is_hurried {
            rng.between(800, 1_500)
        } else {
            rng.between(2_000, 4_000)
        });
        let mut extras = vec![
            [
                Extra::RenamedSortedSet,
                Extra::RenamedList,
                Extra::RenamedCounter,
            ][rng.index(3)],
            [Extra::Collections, Extra::ExternalCollections][rng.index(2)],
            Extra::Counters,
            Extra::Locks,
            [Extra::HotKeys, Extra::Queues][rng.index(2)],
        ];
        let mut chances = [0.6, 0.25, 0.2, 0.2, 0.15].into_iter();
        extras.retain(|_| chances.next().is_some_and(|chance| rng.chance(chance)));
        // This workload goes first in the list, because only then are its keys spread over the shards from the start.
        if Rng::new(seed ^ 0x5ea7).one_in(2) {
            extras.insert(0, Extra::Phantoms);
        }
        if Rng::new(seed ^ 0x1ea5).one_in(6) {
            extras.push(Extra::Leases);
        }
        let balance = match seed % 4 {
            0 => BalanceOptions::default(),
            size => BalanceOptions {
                min_difference: 16 << (2 * size),
                ..EAGER_BALANCER
            },
        };
        Self {
            workload: WorkloadPlan {
                namespace: ["default", "other"][rng.index(2)],
                maps: vec![rng.between(4, 6) as u8],
                map_clients: rng.between(2, 4),
                account_clients: rng.between(1, 2),
                goods: Goods::ALL[rng.index(4)],
                think_ms: if is_hurried {
                    8
                } else {
                    [40, 80][rng.index(2)]
                },
                has_leases: faults.contains(&Fault::Leases),
                extras,
            },
            store: StorePlan {
                seed,
                nodes,
                faults,
                settings: Settings {
                    // Slow heartbeats save much of a run's real time. The log is small, because so few entries would
                    // otherwise seldom cause a snapshot.
                    timing: Timing {
                        heartbeat: Duration::from_millis(80),
                        election_min: Duration::from_millis(240),
                        election_max: Duration::from_millis(400),
                    },
                    log_bytes: [8, 24, 400][rng.index(3)] << 10,
                    kept_entries: [2, 10][rng.index(2)],
                    compare_every: 200,
                    ..single.settings
                },
                options: ShardOptions {
                    max_piece_bytes: [1, 2, 64][rng.index(3)] << 10,
                    largest_move: largest_move(seed),
                    balance,
                    ..ShardOptions::default()
                },
                sweep_interval: Duration::from_millis([30, 300, 5_000][rng.index(3)]),
                skew_ms: if rng.one_in(10) { 300 } else { 60 },
                leaves_minority: single.leaves_minority,
            },
            operator: OperatorPlan {
                disables: !seed.is_multiple_of(3),
                pause_ms: [60, 150, 400][rng.index(3)],
                removes_after: rng
                    .one_in(if count == 3 { 3 } else { 10 })
                    .then_some(length / 3),
            },
            initial_shards: [0, 2, 2, count, count][rng.index(5)],
            length,
            pause_ms: [150, 400, 800][rng.index(3)],
        }
    }
}

/// Runs a plan, in a runtime whose time is paused.
pub async fn run(plan: ShardPlan) -> Report {
    run_store(&plan.store, async |store, report| {
        phases(&plan, store, report).await
    })
    .await
}

/// Starts a store, runs `phases` on it, and completes their report.
pub(crate) async fn run_store(
    plan: &StorePlan,
    phases: impl AsyncFnOnce(&mut Store, &mut Report) -> Result<(), String>,
) -> Report {
    let (begin, mut report) = (Instant::now(), Report::default());
    let mut store = match Store::start(plan).await {
        Ok(store) => store,
        Err(violation) => {
            report.violations.push(violation);
            return report;
        }
    };
    let result = phases(&mut store, &mut report).await;
    report.violations = store.violations();
    report.violations.extend(result.err());
    report.events.extend(store.access.committed.step_counts());
    for run in &store.runs {
        let checker = &run.cluster.invariant_checker;
        report.trace = report.trace.rotate_left(1) ^ run.cluster.net.trace();
        report.snapshots += checker.snapshots();
        report.compared += checker.compared();
        report.terms = report.terms.max(checker.greatest_term());
    }
    report.simulated = begin.elapsed();
    report
}

async fn phases(plan: &ShardPlan, store: &mut Store, report: &mut Report) -> Result<(), String> {
    let (access, seed) = (store.access.clone(), plan.store.seed);
    let mut workload = Workload::start(&access, &plan.workload, seed).await?;
    let watcher = Watcher::start(&access, plan.workload.namespace, seed);
    if plan.initial_shards > 0 {
        store.grow_to(plan.initial_shards).await?;
        spread(store, &plan.workload).await?;
    }
    let moved = (&plan.workload, workload.started);
    let operator = Operator::start(&access, plan.operator, moved, seed);
    fault_phase(
        &plan.store.faults,
        plan.length,
        plan.pause_ms,
        store,
        report,
    )
    .await?;
    operator.wind_down();
    if plan.store.faults.contains(&Fault::LongPause) && long_pause(store, &workload).await? {
        *report.happened.entry(Fault::LongPause).or_default() += 1;
    }
    if !store.violations().is_empty() {
        return Ok(());
    }
    store.heal().await?;
    store.wait_healed(Duration::from_millis(200)).await?;
    workload.wind_down();
    operator.stop().await;
    // Finish any `shards add` that failed halfway, as an operator would.
    let last = (0..access.cluster_count()).rfind(|cluster| access.shard_of(*cluster).is_some());
    store.grow_to(last.unwrap_or(0) + 1).await?;
    store.supervise(workload.stop()).await?;
    store.come_to_rest().await?;
    let checked = store.supervise(workload.check()).await??;
    (report.counts, report.undecided) = (checked.counts, checked.undecided);
    if plan.store.faults.is_empty() && !checked.failures.is_empty() {
        return Err(format!(
            "requests failed without a fault: {:?}",
            checked.failures
        ));
    }
    let cuts = cuts::check(
        &access.committed,
        plan.workload.namespace,
        CUTS,
        &mut store.rng,
    )?;
    report.events.extend(cuts);
    let list =
        |service: Service| async move { service.shards().mover.move_jobs(service.caller()).await };
    for job in (ask(access.any_node(&mut store.rng), list).await).unwrap_or_default() {
        let event = match &*job.reason {
            "size" => "jobs by size",
            "load" => "jobs by load",
            _ => continue,
        };
        *report.events.entry(event).or_default() += 1;
    }
    report.events.extend(watcher.check().await?);
    if Fault::PARTIAL
        .iter()
        .any(|it| plan.store.faults.contains(it))
    {
        let chosen = store.rng.index(store.runs.len());
        let cluster = &mut store.runs[chosen].cluster;
        for fault in judge_progress(cluster, &plan.store.faults, &mut store.rng).await? {
            *report.happened.entry(fault).or_default() += 1;
        }
    }
    if plan.store.faults.contains(&Fault::ShortLog) {
        let chosen = store.rng.index(store.runs.len());
        let cluster = &mut store.runs[chosen].cluster;
        if shorten_a_log(cluster, &mut store.rng).await? {
            cluster.converge().await?;
            *report.happened.entry(Fault::ShortLog).or_default() += 1;
        }
    }
    Ok(())
}

/// Starts moves that spread the keys of the maps, accounts, transactions and phantom workloads over all shards.
async fn spread(store: &mut Store, workload: &WorkloadPlan) -> Result<(), String> {
    let (access, shards) = (&store.access, store.access.serving().len());
    let has_seats = workload.extras.first() == Some(&Extra::Phantoms);
    let count = workload.maps.len() + 2 + usize::from(has_seats);
    for bounds in workload.bounds(0).iter().take(count) {
        let bound = |shard: usize| bounds.keys.get(shard * bounds.keys.len() / shards).cloned();
        let end = [bounds.keys.last().expect("keys"), &b"~"[..]].concat();
        for cluster in 1..shards {
            let range = Range::new(
                bound(cluster),
                bound(cluster + 1).or(Some(end.clone())),
                None,
            );
            let to = access.shard_of(cluster).expect("it was added");
            let started = start_move(access, &mut store.rng, (bounds.namespace, range), to).await;
            started.map_err(|error| format!("a healthy store refuses a move: {error}"))?;
        }
    }
    Ok(())
}

/// Injects faults until the fault phase ends or a violation is found.
pub(crate) async fn fault_phase(
    faults: &BTreeSet<Fault>,
    length: Duration,
    pause_ms: u64,
    store: &mut Store,
    report: &mut Report,
) -> Result<(), String> {
    let end = Instant::now() + length;
    let faults = faults.iter().copied();
    let (between, within): (Vec<_>, Vec<_>) = faults.partition(|f| Fault::SHARDED.contains(f));
    while Instant::now() < end && store.violations().is_empty() {
        let is_between = within.is_empty() || store.rng.chance(0.1 * between.len() as f64);
        let faults = if is_between { &between } else { &within };
        if let Some(&fault) = faults.get(store.rng.index(faults.len()))
            && inject(store, fault).await?
        {
            *report.happened.entry(fault).or_default() += 1;
        }
        sleep(Duration::from_millis(store.rng.between(1, pause_ms))).await;
        if store.rng.one_in(3) {
            store.access.net.unblock_all();
        }
        if store.rng.one_in(6) {
            store
                .access
                .net
                .change_faults(|faults| *faults = CallFaults::NONE);
        }
        for run in &mut store.runs {
            run.maintain().await?;
        }
    }
    Ok(())
}

/// The addresses of a cluster's machines.
fn addresses(store: &Store, cluster: usize) -> Vec<Address> {
    let machines = store.runs[cluster].cluster.machines.keys();
    machines.map(|id| (cluster, *id)).collect()
}

/// Cuts machines of one cluster off from all other clusters: their outgoing links, their incoming links or both.
fn cut_off(store: &mut Store, cluster: usize, only: Option<NodeId>) {
    let (directions, net) = (store.rng.below(4), &store.access.net);
    let others = (0..store.runs.len()).filter(|other| *other != cluster);
    for other in others.flat_map(|other| addresses(store, other)) {
        let own = addresses(store, cluster).into_iter();
        for own in own.filter(|(_, id)| only.is_none_or(|only| only == *id)) {
            if directions != 0 {
                net.cut(own, other);
            }
            if directions != 1 {
                net.cut(other, own);
            }
        }
    }
}

/// Injects a fault if possible, and returns whether it did.
async fn inject(store: &mut Store, fault: Fault) -> Result<bool, String> {
    let (net, rng) = (&store.access.net, &mut store.rng);
    let cluster = rng.index(store.runs.len());
    match fault {
        Fault::ShardLoss => net.change_faults(|faults| faults.loss = rng.unit() * 0.1),
        Fault::ShardDelay => net.change_faults(|faults| faults.max_delay_ms = rng.between(2, 80)),
        Fault::LateCall => net.change_faults(|faults| faults.late = rng.unit() * 0.05),
        Fault::ShardPartition => {
            let leader = store.runs[cluster]
                .cluster
                .leader()
                .filter(|_| rng.one_in(2));
            cut_off(store, cluster, leader);
        }
        Fault::AfterStep => return strike_after_step(store).await,
        // A cluster keeps the right time only if a majority of its voters' wall clocks does.
        Fault::WallJump if store.runs[cluster].min_voters() < 3 => return Ok(false),
        _ => return store.runs[cluster].inject(fault).await,
    }
    Ok(true)
}

/// Waits for a random step, and then stops its coordinator or the leader of a shard.
async fn strike_after_step(store: &mut Store) -> Result<bool, String> {
    let step = TRAPPED_STEPS[store.rng.index(TRAPPED_STEPS.len())];
    let Ok(Ok(mut cluster)) = timeout(TRAP_TIMEOUT, store.access.committed.next_step(step)).await
    else {
        return Ok(false);
    };
    let coordinator = coordinator(store, cluster).filter(|_| step == "prepare");
    let rng = &mut store.rng;
    if rng.one_in(2) {
        cluster = rng.index(store.runs.len());
    }
    let leader = store.runs[cluster].cluster.leader().map(|id| (cluster, id));
    let Some((cluster, id)) = coordinator.filter(|_| !rng.one_in(3)).or(leader) else {
        return Ok(false);
    };
    let run = &mut store.runs[cluster];
    match rng.below(6) {
        0 => run.crash(id, None)?,
        1 => run.crash(id, Some(CrashMode::DropUnsynced))?,
        2 | 3 => run.pause(id, Duration::from_millis(rng.between(100, 2_500))),
        4 => run.cluster.partition(&[id].into()),
        _ => cut_off(store, cluster, None),
    }
    Ok(true)
}

/// The node that coordinates the newest intent of a cluster.
fn coordinator(store: &Store, participant: usize) -> Option<Address> {
    let state = store.access.committed.logs()[participant].state.clone()?;
    let newest = state.intents.values().max_by_key(|intent| intent.version)?;
    store.access.net.sender_of(&newest.txn.id.to_bytes())
}

/// Heals the store, and pauses a coordinator right after its transaction is prepared.
async fn long_pause(store: &mut Store, workload: &Workload) -> Result<bool, String> {
    store.heal().await?;
    let prepared = store.access.committed.next_step("prepare");
    let Ok(Ok(participant)) = timeout(3 * TRAP_TIMEOUT, prepared).await else {
        return Ok(false);
    };
    let coordinator = coordinator(store, participant);
    let Some(process) = coordinator.and_then(|(home, id)| store.cluster(home).process(id)) else {
        return Ok(false);
    };
    process.pause();
    if coordinator.is_some_and(|(home, _)| store.cluster(home).machines.len() > 1) {
        workload.allow_for_pause(LONG_PAUSE);
    }
    workload.wind_down();
    sleep(LONG_PAUSE).await;
    Ok(true)
}
