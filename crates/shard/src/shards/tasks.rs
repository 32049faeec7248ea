//! Starts the background tasks of a shard's node, and reports its metrics.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::task_report::TaskEvent;
use firn_common::{BoxFuture, tasks};
use firn_replica::shard::types::CATALOG_SHARD;
use firn_store::error::Result;
use tokio::time::{sleep, timeout};

use crate::balancer::state::Activity;
use crate::options::ShardOptions;
use crate::routing::owners::owned_spans;
use crate::rpc::transport::ShardTransport;
use crate::shards::Shards;
use crate::stats::ShardMetrics;

/// A task that runs on every node of a sharded store, with a pause between its runs.
struct Task {
    name: &'static str,
    pause: Duration,
    run: for<'a> fn(&'a Shards) -> BoxFuture<'a, Result<()>>,
}

/// The name of the task that expires pins. It keeps running after sharding is disabled, as long as earlier scans have
/// pins.
const PINS: &str = "shard_pins";

const TASKS: &[Task] = &[
    Task {
        name: "shard_routes",
        pause: Duration::from_secs(1),
        run: |shards| {
            shards.router.refresh_routes();
            Box::pin(std::future::ready(Ok(())))
        },
    },
    Task {
        name: "shard_transactions",
        pause: Duration::from_secs(1),
        run: |shards| Box::pin(shards.committer.clean_up_transactions()),
    },
    // Scans.
    Task {
        name: PINS,
        pause: Duration::from_secs(1),
        run: |shards| {
            shards.scanner.expire_pins();
            Box::pin(std::future::ready(Ok(())))
        },
    },
    // The catalog.
    Task {
        name: "shard_catalog",
        pause: Duration::from_millis(250),
        run: |shards| Box::pin(shards.catalog.follow()),
    },
    Task {
        name: "shard_users",
        pause: Duration::from_millis(5),
        run: |shards| Box::pin(shards.catalog.follow_users()),
    },
    Task {
        name: "shard_members",
        pause: Duration::from_secs(1),
        run: |shards| Box::pin(shards.catalog.maintain_members()),
    },
    // Moves.
    Task {
        name: "shard_move_jobs",
        pause: Duration::ZERO,
        run: |shards| Box::pin(shards.mover.schedule_jobs()),
    },
    Task {
        name: "shard_outgoing_piece",
        pause: Duration::from_millis(100),
        run: |shards| Box::pin(shards.mover.recover_outgoing()),
    },
    Task {
        name: "shard_incoming_piece",
        pause: Duration::from_millis(200),
        run: |shards| Box::pin(shards.mover.recover_incoming()),
    },
    Task {
        name: "shard_balancer",
        pause: Duration::ZERO,
        run: |shards| Box::pin(shards.balancer.balance()),
    },
];

const TASK_NAMES: [&str; TASKS.len()] = {
    let mut names = [""; TASKS.len()];
    let mut at = 0;
    while at < TASKS.len() {
        names[at] = TASKS[at].name;
        at += 1;
    }
    names
};

impl Shards {
    /// The names of the background tasks of shards. They report only once the store is sharded.
    pub const SHARD_TASKS: &[&str] = &TASK_NAMES;

    /// Prepares a cluster node for being part of a sharded store, now or later. Its tasks run on the current runtime
    /// until the server shuts down. Only the first call has an effect.
    pub fn start_shards(
        self: &Arc<Self>,
        transport: Arc<dyn ShardTransport>,
        options: ShardOptions,
    ) {
        if !self.store.is_node() || self.mover.options.set(options).is_err() {
            return;
        }
        self.rpc.transport.get_or_init(|| transport);
        for task in TASKS {
            let shards = Arc::clone(self);
            tasks::spawn(self.store.tasks().supervise(task.name, async move {
                tokio::select! {
                    biased;
                    () = shards.store.draining() => {}
                    _ = shards.repeat(task) => {}
                }
            }));
        }
    }

    /// Sends other nodes elsewhere, and lets their calls, scans and watches on this node finish, for at most
    /// `time_limit`. Call it after the node has handed over its leadership, and before its connections close.
    pub fn finish_shard_calls(&self, time_limit: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let calls = async {
                self.rpc.finish_calls().await;
                self.scanner.let_readers_finish().await;
            };
            let watches = self.watcher.let_shard_watches_finish();
            let (finished, ()) = tokio::join!(biased; timeout(time_limit, calls), watches);
            if finished.is_err() {
                tracing::warn!("aborting requests of other shards that are still running");
            }
        })
    }

    async fn repeat(&self, task: &Task) -> Result<()> {
        let fence = self.members.shard_node()?.fence();
        loop {
            let changed = fence.changed();
            let has_pins = || task.name == PINS && !self.scanner.pins.slots.lock().is_empty();
            if !fence.is_sharded() && !has_pins() {
                changed.await;
                continue;
            }
            self.store.tasks().report(task.name, TaskEvent::Started);
            match (task.run)(self).await {
                // A missing leader is not a failure of the task. Other metrics report it.
                Err(error) if matches!(error.code, Code::NoLeader | Code::OutcomeUnknown) => {
                    tracing::debug!(task = task.name, %error, "a shard's task waits for a leader");
                }
                Err(_) if !fence.is_sharded() => {
                    self.store.tasks().report(task.name, TaskEvent::Succeeded)
                }
                result => self.store.tasks().record(task.name, &result),
            }
            sleep(task.pause).await;
        }
    }

    /// The metrics of sharding. `None` if the store is not sharded.
    pub fn shard_metrics(&self) -> Option<ShardMetrics> {
        let view = self
            .members
            .shard_view()
            .ok()
            .filter(|_| self.store.is_sharded())?;
        let state = &view.state;
        let stats = &self.stats;
        let owned = owned_spans(state, &view.db.namespaces());
        let is_reachable = |shard| (shard, self.rpc.link(shard, |link| link.is_reachable));
        let others = self.members.other_shards().unwrap_or_default();
        let oldest_ms = state.intents.values().map(|intent| intent.since_ms).min();
        let age_ms = oldest_ms.map_or(0, |since_ms| self.store.time_ms().saturating_sub(since_ms));
        let newest_catalog = self.rpc.link(CATALOG_SHARD, |link| link.catalog_version);
        let (bytes, is_balancer_blocked) = {
            let balancing = self.balancer.balancing.lock();
            let mut verdicts = balancing.verdict.iter();
            let is_blocked = verdicts.any(|(_, verdict)| verdict.activity == Activity::Blocked);
            (balancing.own_bytes, is_blocked)
        };
        Some(ShardMetrics {
            shard: state.identity.shard,
            ranges: owned.values().map(|spans| spans.len() as u64).sum(),
            reachable: others.into_iter().map(is_reachable).collect(),
            forwarded: [
                ("ok", stats.forwarded_ok.get()),
                ("wrong_shard", stats.forwarded_refused.get()),
                ("failed", stats.forwarded_failed.get()),
            ],
            cross_shard_writes: [
                ("committed", stats.commits.get()),
                ("aborted", stats.aborts.get()),
                ("unknown", stats.unknown_commits.get()),
            ],
            intent_oldest_seconds: age_ms as f64 / 1e3,
            marks: stats.marks.get(),
            mark_hold_seconds: stats.mark_hold_micros.get() as f64 / 1e6,
            move_bytes: stats.move_bytes.get(),
            moved_pieces: stats.moved_pieces.get(),
            move_frozen_seconds: stats.move_frozen_micros.get() as f64 / 1e6,
            unfinished_jobs: self.catalog.unfinished_jobs(),
            bytes: if self.store.backend.is_leader() {
                bytes
            } else {
                0
            },
            is_balancer_blocked,
            catalog_lag_versions: newest_catalog.saturating_sub(state.catalog.number),
        })
    }
}
