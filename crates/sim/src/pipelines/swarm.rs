//! One run of pipelines, on one cluster or on shards. It has four phases, and every reply must be correct in all of
//! them.
//!
//! 1. *No faults.* No connection may be closed, and only a rate limit may refuse a valid command.
//! 2. *Brief outages,* one at a time. If all nodes have a quorum again within half of the request timeout, no surviving
//!    node may close a connection.
//! 3. *The faults of the seed,* which may last and overlap. Then the store is healed, and every key is read.
//! 4. *Client disconnects,* while no node fails.

use std::sync::Arc;
use std::time::Duration;

use firn_io::rng::Rng;
use firn_replica::{ReadLevel, Replicator};
use firn_service::Service;
use firn_service::range::Range;
use firn_service::shard::ShardOptions;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, WRITE_TIMEOUT};
use crate::pipelines::clients::{Clients, SECOND_DATABASE};
use crate::pipelines::disconnects;
use crate::pipelines::model::MIDDLE_KEY;
use crate::progress::wait_until_well;
use crate::shards::operator::start_move;
use crate::shards::store::{Store, StorePlan, ask};
use crate::shards::swarm::{ShardPlan, fault_phase, run_store};
use crate::swarm::{Fault, Report, Run};

/// The nodes' request timeout. It is long enough for several elections.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Nodes poll their disks, so they refuse puts for a moment after space has come back.
const TIME_TO_NOTICE_SPACE: Duration = Duration::from_secs(2);
/// The faults that are used for brief outages.
const BRIEF_FAULTS: [Fault; 4] = [
    Fault::Reset,
    Fault::Kill,
    Fault::Transfer,
    Fault::LostQuorum,
];
const BRIEF_OUTAGES: usize = 2;
/// The maximum think time of a client around a brief outage. It is short, so that requests are in flight when the
/// outage begins.
const HURRIED_THINK_MS: u64 = 5;
/// The maximum think time of a client in the other phases.
const THINK_MS: u64 = 250;

/// The parameters of a run, derived from its seed.
#[derive(Clone, Debug)]
pub struct PipelinePlan {
    /// The clusters and the faults. A single cluster does not become a shard.
    pub store: StorePlan,
    /// Duration of the last phase, apart from a lost quorum.
    pub length: Duration,
    /// Maximum interval between two faults, in milliseconds.
    pub pause_ms: u64,
}

impl PipelinePlan {
    /// The plan of a seed for two shards.
    pub fn sharded(seed: u64) -> Self {
        let rng = &mut Rng::new(seed ^ 0x919e);
        let ShardPlan {
            mut store, length, ..
        } = ShardPlan::new(seed);
        store.nodes.truncate(2);
        store.options = ShardOptions::default();
        store.sweep_interval = Duration::from_secs(5);
        store.settings.request_timeout = REQUEST_TIMEOUT;
        store.settings.comparison_interval = Duration::ZERO;
        // Keep the clock skew small. The run begins with a range move, and moves pause while the shards' clocks differ.
        store.skew_ms = 40;
        store.faults.remove(&Fault::ClockRate);
        store
            .faults
            .extend(Fault::OF_PIPELINES.into_iter().filter(|fault| match fault {
                Fault::RateLimit => rng.one_in(5),
                _ => rng.one_in(2),
            }));
        let pause_ms = [100, 400][rng.index(2)];
        // Enable these two faults more often: full disks cause most refusals, and membership changes alter the quorum.
        let favoured = [Fault::FullDisks, Fault::Members];
        store
            .faults
            .extend(favoured.into_iter().filter(|_| rng.one_in(3)));
        Self {
            store,
            length,
            pause_ms,
        }
    }

    /// The plan of a seed for one cluster.
    pub fn new(seed: u64, nodes: u64) -> Self {
        let mut plan = Self::sharded(seed);
        plan.store.nodes = vec![nodes];
        plan.store
            .faults
            .retain(|fault| !Fault::SHARDED.contains(fault));
        plan
    }

    fn has(&self, fault: Fault) -> bool {
        self.store.faults.contains(&fault)
    }

    fn is_sharded(&self) -> bool {
        self.store.nodes.len() > 1
    }
}

/// Runs a plan, in a runtime whose time is paused.
pub async fn run(mut plan: PipelinePlan) -> Report {
    if plan.has(Fault::RateLimit) {
        plan.store.settings.limits.rate = 100;
        plan.store.settings.limits.rate_burst = 12;
    }
    run_store(&plan.store, async |store, report| {
        prepare(&plan, store).await?;
        let clients = Clients::new(Arc::clone(&store.access), store.rng.next_u64());
        without_faults(&plan, store, &clients).await?;
        with_brief_outages(&plan, store, &clients).await?;
        with_all_faults(&plan, store, &clients, report).await?;
        if !plan.has(Fault::RateLimit) && store.violations().is_empty() {
            if plan.has(Fault::FullDisk) || plan.has(Fault::FullDisks) {
                store.wait_healed(TIME_TO_NOTICE_SPACE).await?;
            }
            // A node whose disk was slow may refuse requests until its measurement of that has faded.
            for run in &store.runs {
                wait_until_well(&run.cluster).await?;
            }
            let rng = Rng::new(store.rng.next_u64());
            store.supervise(disconnects::run(&clients, rng)).await??;
        }
        report.events.append(&mut clients.events.lock());
        let judge = clients.judge.lock();
        report.counts = judge.counts;
        // Skip the history check after a violation: the client that found it has not recorded its last pipeline, so the
        // history is incomplete.
        if store.violations().is_empty() {
            report.undecided = judge.check()?;
        }
        Ok(())
    })
    .await
}

/// Creates the second database, and gives all right keys to the second shard.
async fn prepare(plan: &PipelinePlan, store: &mut Store) -> Result<(), String> {
    let create = |service: Service| async move { service.create_namespace(SECOND_DATABASE).await };
    let created = ask(store.access.any_node(&mut store.rng), create).await;
    created.map_err(|error| format!("a healthy store creates no namespace: {error}"))?;
    if plan.is_sharded() {
        store.grow_to(2).await?;
        for namespace in ["default", SECOND_DATABASE] {
            let range = Range::new(Some(MIDDLE_KEY.into()), None, None);
            let to = store.access.shard_of(1).expect("it was added");
            let started = start_move(&store.access, &mut store.rng, (namespace, range), to).await;
            started.map_err(|error| format!("a healthy store refuses a move: {error}"))?;
        }
        store.come_to_rest().await?;
    }
    Ok(())
}

async fn without_faults(
    plan: &PipelinePlan,
    store: &mut Store,
    clients: &Arc<Clients>,
) -> Result<(), String> {
    clients.start(HURRIED_THINK_MS, &mut store.rng);
    sleep(Duration::from_millis(50)).await;
    clients.stop().await;
    let mut problems = std::mem::take(&mut *clients.closures.lock());
    if !plan.has(Fault::RateLimit) {
        problems.extend(clients.judge.lock().first_refusal.take());
    }
    match problems.first() {
        Some(problem) => Err(format!("without a fault: {problem}")),
        None => Ok(()),
    }
}

async fn with_brief_outages(
    plan: &PipelinePlan,
    store: &mut Store,
    clients: &Arc<Clients>,
) -> Result<(), String> {
    let mut faults: Vec<Fault> = BRIEF_FAULTS
        .into_iter()
        .filter(|fault| plan.has(*fault))
        .collect();
    let rng = &mut store.rng;
    rng.shuffle(&mut faults);
    for fault in faults.into_iter().take(BRIEF_OUTAGES) {
        let number = rng.index(store.runs.len());
        let run = &mut store.runs[number];
        clients.start(HURRIED_THINK_MS, rng);
        sleep(Duration::from_millis(rng.between(5, 40))).await;
        let begin = Instant::now();
        inject_briefly(run, fault).await?;
        // Some pipelines begin during the outage.
        sleep(Duration::from_millis(20)).await;
        clients.wind_down();
        sleep(Duration::from_millis(rng.below(500))).await;
        run.start_all().await?;
        wait_for_quorum(&run.cluster).await?;
        let outage = begin.elapsed();
        clients.stop().await;
        let closures = std::mem::take(&mut *clients.closures.lock());
        if outage > REQUEST_TIMEOUT / 2 {
            clients.count("outages too long to judge");
            continue;
        }
        clients.count("brief outages");
        if let Some(closure) = closures.first() {
            return Err(format!(
                "{fault:?} in cluster {number} was over within {outage:?}, but: {closure}"
            ));
        }
    }
    Ok(())
}

async fn inject_briefly(run: &mut Run, fault: Fault) -> Result<(), String> {
    match fault {
        Fault::Kill => {
            let leader = run.cluster.wait_for_leader().await?;
            run.crash(leader, None)
        }
        _ => run.inject(fault).await.map(drop),
    }
}

/// Waits until every node can read.
async fn wait_for_quorum(cluster: &Cluster) -> Result<(), String> {
    let deadline = Instant::now() + WRITE_TIMEOUT;
    for id in cluster.alive() {
        while let Err(error) = cluster.node(id).read_barrier(ReadLevel::Linearizable).await {
            if Instant::now() > deadline {
                return Err(format!(
                    "node {id} cannot read after a brief outage: {error}"
                ));
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
    Ok(())
}

async fn with_all_faults(
    plan: &PipelinePlan,
    store: &mut Store,
    clients: &Arc<Clients>,
    report: &mut Report,
) -> Result<(), String> {
    if plan.has(Fault::Members) {
        // Start a membership change now, while there is surely a leader. Its later steps run between the other faults.
        let number = store.rng.index(store.runs.len());
        let has_begun = store.runs[number].inject(Fault::Members).await?;
        report.happened.insert(Fault::Members, has_begun.into());
    }
    if plan.has(Fault::LostQuorum) {
        // Lose the quorum here, for about one request timeout. The fault phase restarts nodes too soon for requests to
        // time out.
        let number = store.rng.index(store.runs.len());
        store.runs[number].inject(Fault::LostQuorum).await?;
        // Start the clients after a random delay. Writes end with an unknown outcome until the survivors notice the
        // lost quorum, and are refused afterwards.
        sleep(Duration::from_millis(store.rng.below(1_500))).await;
        clients.start(THINK_MS, &mut store.rng);
        sleep(REQUEST_TIMEOUT.mul_f64(0.8 + 0.4 * store.rng.unit())).await;
        store.runs[number].start_all().await?;
        clients.count("long outages");
    } else {
        clients.start(THINK_MS, &mut store.rng);
    }
    fault_phase(
        &plan.store.faults,
        plan.length,
        plan.pause_ms,
        store,
        report,
    )
    .await?;
    store.heal().await?;
    store.supervise(clients.stop()).await?;
    if !store.violations().is_empty() {
        return Ok(());
    }
    if plan.is_sharded() {
        store.come_to_rest().await?;
    } else {
        store.cluster(0).converge().await?;
    }
    let rng = Rng::new(store.rng.next_u64());
    store.supervise(clients.read_all(rng)).await?
}
