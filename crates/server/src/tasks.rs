//! Periodic background tasks of a running server. They end when the server starts draining.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::status::TaskState;
use firn_backup::records;
use firn_common::tasks;
use firn_engine::Stats;
use firn_replica::Node;
use firn_service::Core;
use firn_service::error::{Error, Result};
use firn_service::redis::reclaim::Reclaimer;
use firn_service::redis::search::Upkeep;
use firn_service::store::expiry::EXPIRY_INTERVAL;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::config::Config;
use crate::drain::{Phase, reached};
use crate::http::HttpFrontend;
use crate::retention::{REFRESH_INTERVAL, Retention};
use crate::store_time::{self, SaveSchedule};
use crate::task_health::{Task, TaskHealth};
use crate::telemetry::history::{self, Resources};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::{health, shard_health};

/// The name of the task that removes temporary checkpoints.
pub(crate) const CHECKPOINT_CLEANUP: &str = "checkpoint_cleanup";
/// The name of the task that fails while the disk is slow or has stalled.
const DISK_WATCH: &str = "disk_watch";
const DISK_WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// The time limit of tasks whose runs grow with the amount of data.
const LONG_TIME_LIMIT: Duration = Duration::from_secs(3600);
const SECOND: Duration = Duration::from_secs(1);

/// Spawns all periodic tasks.
pub(crate) fn spawn_all(
    frontend: &Arc<HttpFrontend>,
    config: &Config,
    phase: &watch::Receiver<Phase>,
) {
    let core = &frontend.core;
    let data_dir = &config.data_dir;
    let tasks = &frontend.metrics.tasks;
    let task = tasks
        .register("garbage_collection")
        .time_limit(LONG_TIME_LIMIT);
    let field_task = tasks.register("field_expiry").periodic();
    task.spawn(|task| reclaim(core.clone(), phase.clone(), task, field_task));
    let task = tasks.register("indexing").time_limit(LONG_TIME_LIMIT);
    task.spawn(|task| maintain_indexes(core.clone(), phase.clone(), task));
    let task = tasks.register(CHECKPOINT_CLEANUP).periodic();
    task.spawn(|task| remove_checkpoints(core.clone(), phase.clone(), task));
    let task = tasks.register("history_sampling").periodic();
    task.spawn(|task| record_history(Arc::clone(frontend), phase.clone(), task));
    let task = tasks.register(DISK_WATCH).periodic();
    task.spawn(|task| watch_disk(Arc::clone(frontend), phase.clone(), task));
    let task = tasks.register("migration_watch").periodic();
    task.spawn(|task| watch_origin(Arc::clone(frontend), phase.clone(), task));
    let task = tasks.register("time_watch").periodic();
    task.spawn(|task| watch_time(core.clone(), data_dir.clone(), phase.clone(), task));
    let task = tasks.register("changefeed_retention").periodic();
    let retention = Retention::new(frontend, config);
    task.spawn(|task| limit_changefeed(core.clone(), retention, phase.clone(), task));
    if let Some(cluster) = &frontend.cluster {
        let disconnects = Arc::clone(&frontend.metrics.disconnects);
        let node = cluster.node().clone();
        let mut phase = phase.clone();
        tasks::spawn(async move {
            tokio::select! {
                () = disconnects.watch(&node) => {}
                () = reached(&mut phase, Phase::Draining) => {}
            }
        });
    }
    let tasks = Arc::clone(tasks);
    let mut phase = phase.clone();
    tasks::spawn(async move {
        while pause(&mut phase, SECOND).await {
            tasks.check();
        }
    });
}

/// Registers the tasks that the service and the node run by themselves.
pub(crate) fn observe_lower_crates(
    tasks: &Arc<TaskHealth>,
    core: &Core,
    cluster: Option<&Cluster>,
) {
    for name in Core::TASKS {
        tasks.register(name);
    }
    tasks.observe(core.store().tasks());
    let Some(cluster) = cluster else { return };
    for name in Node::PERIODIC_TASKS {
        let task = tasks.register(name).periodic();
        if name == "peer_repair" {
            let _ = task.time_limit(LONG_TIME_LIMIT);
        }
    }
    for name in Node::OTHER_TASKS {
        tasks.register(name);
    }
    tasks.observe(cluster.node().tasks());
}

/// Records the result of a run. A shutdown, a change of leader and a namespace that was just dropped are not failures.
pub(crate) fn record_run<T>(task: &Task, core: &Core, result: &Result<T>) {
    match result.as_ref().map_err(|error| error.code) {
        Err(Code::ShuttingDown | Code::NoLeader | Code::NotLeader | Code::NamespaceNotFound) => {
            task.skip()
        }
        Err(Code::OutcomeUnknown) if core.store().is_node() => task.skip(),
        _ => task.record(result),
    }
}

/// Sleeps for `duration`. Returns false as soon as the server drains.
pub(crate) async fn pause(phase: &mut watch::Receiver<Phase>, duration: Duration) -> bool {
    tokio::select! {
        () = reached(phase, Phase::Draining) => false,
        () = tokio::time::sleep(duration) => true,
    }
}

/// Refreshes two cached facts every second, so that requests can use them without reading the disk: which migrations
/// are unfinished, and whether the store is a clone.
async fn watch_origin(frontend: Arc<HttpFrontend>, mut phase: watch::Receiver<Phase>, task: Task) {
    loop {
        let migrations = frontend.metrics.migrations.refresh().await;
        let clone = refresh_is_clone(&frontend).await;
        record_run(&task, &frontend.core, &migrations.and(clone));
        if !pause(&mut phase, SECOND).await {
            return;
        }
    }
}

/// Reads whether the store is a clone of another. That can change while the server runs: a new node gets the record
/// from its leader, and a takeover removes the record.
async fn refresh_is_clone(frontend: &HttpFrontend) -> Result<()> {
    let store = frontend.core.store();
    if store.system_namespace(records::NAMESPACE)?.is_none() {
        return Ok(());
    }
    let core = frontend.core.clone();
    let read = move || {
        records::originals(&core.store().engine())
            .map_err(|error| Error::new(Code::Internal, error.to_string()))
    };
    let originals = store.blocking(read).await?;
    let is_clone = !originals.is_empty();
    frontend.is_clone.store(is_clone, Ordering::Relaxed);
    Ok(())
}

/// Reports a lead of the store's time, and saves the time of a standalone server.
async fn watch_time(core: Core, data_dir: PathBuf, mut phase: watch::Receiver<Phase>, task: Task) {
    let store = core.store();
    let mut schedule = SaveSchedule::default();
    let mut before_ms = 0;
    loop {
        let lead_ms = store.lead().ms();
        store_time::report_lead(before_ms, lead_ms);
        before_ms = lead_ms;
        let now = store.clock().monotonic();
        if !store.is_node() && schedule.is_due(store.engine().last_seqno(), now) {
            let task_core = core.clone();
            let dir = data_dir.clone();
            let save = move || Ok(store_time::save(&task_core, &dir)?);
            record_run(&task, &core, &store.blocking(save).await);
        } else {
            task.skip();
        }
        if !pause(&mut phase, SECOND).await {
            return;
        }
    }
}

/// Decides how many changes are retained: every second, and soon after a watch has opened. Also tells the other nodes
/// of this node's watches.
async fn limit_changefeed(
    core: Core,
    retention: Retention,
    mut phase: watch::Receiver<Phase>,
    task: Task,
) {
    const MIN_PAUSE: Duration = Duration::from_millis(100);
    let policy = retention.policy;
    let retention = Arc::new(Mutex::new(retention));
    let mut announce_at = Instant::now();
    loop {
        let retention = Arc::clone(&retention);
        let decided = core.store().blocking(move || retention.lock().decide());
        record_run(&task, &core, &decided.await);
        if let Some(ago) = policy.recent(&core, core.watched().last().here_ms)
            && Instant::now() >= announce_at
        {
            announce_at = Instant::now() + REFRESH_INTERVAL;
            let core = core.clone();
            tasks::spawn(async move { core.announce_watch(ago).await });
        }
        let news = async {
            tokio::time::sleep(MIN_PAUSE).await;
            core.watched().news().await;
        };
        tokio::select! {
            () = news => {}
            goes_on = pause(&mut phase, SECOND) => if !goes_on {
                return;
            },
        }
    }
}

/// Measures the disk of a standalone server, and reports a disk that is slow or has stalled.
async fn watch_disk(frontend: Arc<HttpFrontend>, mut phase: watch::Receiver<Phase>, task: Task) {
    while pause(&mut phase, DISK_WATCH_INTERVAL).await {
        frontend.core.store().measure_stall(DISK_WATCH_INTERVAL);
        let problem = health::disk(&frontend.core, frontend.cluster.as_deref()).problem();
        match problem {
            Some(problem) => task.fail(format!("the disk {problem}")),
            None => task.skip(),
        }
    }
}

/// Lists this node's problems that need an operator. The texts are safe to show to any user.
fn problems(metrics: &Metrics, cluster: &Cluster, stats: &Stats) -> Vec<String> {
    let is_late = metrics
        .backups
        .as_ref()
        .is_some_and(|backups| backups.status().is_late);
    let restore_point = metrics.backups.as_ref().and_then(|it| it.restore_point());
    let shard_behind = restore_point.and_then(|point| point.shard_behind.filter(|_| point.late));
    let shard_behind =
        shard_behind.map(|shard| format!("the store's restore point waits for shard {shard}"));
    let failing = metrics
        .tasks
        .check()
        .into_iter()
        .filter(|task| task.state != TaskState::Ok && task.name != DISK_WATCH);
    let failing = failing.map(|task| format!("task {} is {}", task.name, task.state));
    let slow_disk = cluster.node().disk_health().problem();
    slow_disk
        .map(|problem| format!("the disk {problem}"))
        .into_iter()
        .chain(stats.disk_full.then(|| "the disk is full".to_owned()))
        .chain(is_late.then(|| "backups are late".to_owned()))
        .chain(shard_behind)
        .chain(failing)
        .collect()
}

/// Samples metrics for the console, and records changes of leader or membership as events.
async fn record_history(
    frontend: Arc<HttpFrontend>,
    mut phase: watch::Receiver<Phase>,
    task: Task,
) {
    let history = &frontend.metrics.history;
    let mut previous = None;
    while pause(&mut phase, history::SAMPLE_INTERVAL).await {
        let sampled = Arc::clone(&frontend);
        let sample = move || {
            let mut stats = sampled.core.engine_stats();
            if let Some(cluster) = &sampled.cluster {
                cluster.set_problems(problems(&sampled.metrics, cluster, &stats));
                // A cluster node has no WAL in its engine, so report the Raft log's figures instead.
                let log = cluster.node().stats().log;
                stats.log.disk_bytes = log.disk_bytes;
                stats.counters.log_syncs = log.syncs;
                stats.counters.log_sync_micros = log.sync_micros;
                let metrics = &sampled.metrics;
                cluster.set_disk(metrics.disk.usage(stats.disk_bytes + log.disk_bytes));
                shard_health::publish(&sampled.core, cluster.health(), metrics.backups.as_deref());
            }
            let writable_bytes = sampled.core.store().engine().writable_bytes();
            *sampled.metrics.writable_bytes.lock() = writable_bytes;
            let queue_delay = sampled.core.store().pool().queue_stats().delay;
            let resources = Resources {
                queue_delay_us: queue_delay.as_micros() as u64,
                resident_bytes: firn_io::system::process_stats().map(|usage| usage.resident_bytes),
                disk_free_bytes: sampled.metrics.disk.free_bytes(),
            };
            let cache = sampled.core.store().engine().cache_stats();
            sampled.metrics.history.sample(&stats, cache, resources);
            Ok(())
        };
        record_run(
            &task,
            &frontend.core,
            &frontend.core.store().blocking(sample).await,
        );
        let Some(cluster) = &frontend.cluster else {
            continue;
        };
        let status = cluster.describe();
        let voters = status
            .members
            .iter()
            .filter(|member| member.role != "learner");
        let current = (status.leader, voters.count(), status.members.len());
        if previous.is_some_and(|previous| previous != current)
            || previous.is_none() && current.0.is_some()
        {
            let (leader, voters, members) = current;
            let member = status
                .members
                .iter()
                .find(|member| Some(member.node) == leader);
            let leader_text = match (leader, member) {
                (Some(node), Some(member)) => {
                    format!("the leader is node {node} at {}", member.peer)
                }
                (Some(node), None) => format!("the leader is node {node}"),
                (None, _) => "no leader".to_owned(),
            };
            let severity = if leader.is_some() { "info" } else { "warning" };
            let text = format!(
                "{leader_text}, term {}; {members} members, {voters} voters",
                status.term
            );
            history.record_event(severity, text);
        }
        previous = Some(current);
    }
}

/// Runs the reclaimer, which reports the expiry of hash fields as a task of its own.
async fn reclaim(core: Core, mut phase: watch::Receiver<Phase>, task: Task, field_task: Task) {
    let mut reclaimer = Reclaimer::new(Arc::clone(core.redis()));
    let mut delay = EXPIRY_INTERVAL;
    while pause(&mut phase, delay).await {
        task.start();
        let round = reclaimer.round(&core).await;
        record_run(&task, &core, &round.garbage);
        record_run(&field_task, &core, &round.fields);
        delay = round.pause;
    }
}

/// Builds secondary indexes, indexes marked keys, and deletes dropped indexes.
async fn maintain_indexes(core: Core, mut phase: watch::Receiver<Phase>, task: Task) {
    const MIN_PAUSE: Duration = Duration::from_millis(100);
    /// After an idle step while no index is maintained, pause this many times as long as the step took. That keeps such
    /// steps below 2 % of one CPU.
    const IDLE_FACTOR: u32 = 50;
    let mut delay = MIN_PAUSE;
    let mut kept = None;
    let pace = &core.redis().index_pace;
    pace.attach_task();
    loop {
        tokio::select! {
            biased;
            goes_on = pause(&mut phase, delay) => if !goes_on {
                return pace.turn_off();
            },
            () = pace.wanted(), if pace.is_on() => {}
        }
        delay = MIN_PAUSE;
        if !core.store().backend.is_leader() || !core.redis().has_had_indexes() {
            pace.turn_off();
            kept = None;
            task.skip();
            continue;
        }
        let redis = Arc::clone(core.redis());
        let mut upkeep: Upkeep = kept.take().unwrap_or_default();
        let began = Instant::now();
        let step = move || Ok((upkeep.step(&redis)?, upkeep));
        task.start();
        let stepped = core.store().blocking(step).await;
        record_run(&task, &core, &stepped);
        let Ok((has_more, upkeep)) = stepped else {
            delay = SECOND;
            continue;
        };
        kept = Some(upkeep);
        delay = if has_more {
            Duration::ZERO
        } else if pace.is_on() {
            MIN_PAUSE
        } else {
            (began.elapsed() * IDLE_FACTOR).clamp(MIN_PAUSE, SECOND)
        };
    }
}

/// Removes idle temporary checkpoints. A checkpoint whose removal fails counts as abandoned, so after a failure the
/// task also removes abandoned checkpoints.
async fn remove_checkpoints(core: Core, mut phase: watch::Receiver<Phase>, task: Task) {
    while pause(&mut phase, SECOND).await {
        let task_core = core.clone();
        let has_failed = task.state() != TaskState::Ok;
        let remove = move || {
            task_core.remove_idle_checkpoints()?;
            if has_failed {
                task_core.remove_abandoned_checkpoints()
            } else {
                Ok(())
            }
        };
        record_run(&task, &core, &core.store().blocking(remove).await);
    }
}
