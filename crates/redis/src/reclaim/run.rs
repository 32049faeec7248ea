//! Runs the reclaimer's visits: reads their rows on the blocking pool, and writes their batches.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::{BoxFuture, Span};
use firn_engine::Durability;
use firn_kv::storage::view::is_written;
use firn_store::backend::expiry::EXPIRY_INTERVAL;
use firn_store::error::{Error, Result};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::context::purge::PURGE;
use crate::reclaim::findings::Findings;
use crate::reclaim::schedule::Schedule;
use crate::reclaim::table::Tables;
use crate::reclaim::visit::{Source, Visit};
use crate::state::Redis;

/// Writers are slowed once a row of an expiry queue has been overdue for this long.
const MAX_BACKLOG_AGE: Duration = Duration::from_secs(5);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
const HASHES_PER_TRANSACTION: usize = 200;

/// Runs commands as a client would, with their notifications.
pub trait RunCommands: Send + Sync {
    /// Runs `commands` in `namespace` as one transaction, with all permissions.
    fn run<'a>(
        &'a self,
        namespace: &'a str,
        commands: &'a [Vec<Vec<u8>>],
    ) -> BoxFuture<'a, Result<()>>;
}

/// The result of [`Reclaimer::round`].
#[derive(Debug)]
pub struct Round {
    /// The time until the next round.
    pub pause: Duration,
    /// The result of deleting expired hash fields.
    pub fields: Result<()>,
    /// The result of deleting all other garbage.
    pub garbage: Result<()>,
}

/// The reclaimer of one server. It may be dropped at any time.
#[derive(Debug)]
pub struct Reclaimer {
    redis: Arc<Redis>,
    /// Shared only with the blocking pool, while a round waits for it.
    pub(super) schedule: Arc<Mutex<Schedule>>,
}

impl Reclaimer {
    /// Creates a reclaimer, which continues from the stored progress.
    pub fn new(redis: Arc<Redis>) -> Self {
        let schedule = Arc::new(Mutex::new(Schedule::new()));
        Self { redis, schedule }
    }

    /// Runs one step for each expiry queue that has due rows. Also runs a step for the changefeed and the audit, unless
    /// they are pausing to limit their CPU use.
    pub fn round<'a>(&'a mut self, commands: &'a dyn RunCommands) -> BoxFuture<'a, Round> {
        Box::pin(async move {
            let mut round = Round {
                pause: EXPIRY_INTERVAL,
                fields: Ok(()),
                garbage: Ok(()),
            };
            let redis = &self.redis;
            if !redis.store.backend.is_leader() {
                *self.schedule.lock() = Schedule::new();
                redis.kv.backlog.set_due_since(None);
                redis.kv.backlog.set_indexes_due_since(None);
                redis.kv.backlog.set_braking(false);
                return round;
            }
            if self.schedule.lock().is_idle(redis) {
                return round;
            }
            let is_gaining = self
                .run_plan(commands, &mut round)
                .await
                .unwrap_or_else(|error| {
                    round.garbage = Err(error);
                    false
                });
            // Slow writers only while the reclaimer makes progress. Otherwise they would wait in vain.
            let is_behind = redis.kv.backlog.age_of_queues(redis.store.time_ms()) > MAX_BACKLOG_AGE;
            redis.kv.backlog.set_braking(is_gaining && is_behind);
            let schedule = self.schedule.lock();
            round.pause = if is_gaining && (is_behind || schedule.due_since_ms().is_some()) {
                Duration::ZERO
            } else if round.fields.is_err() || round.garbage.is_err() {
                PAUSE_AFTER_FAILURE
            } else {
                schedule.pause()
            };
            round
        })
    }

    /// Plans and runs the steps of one round. Returns whether an expiry queue has made progress.
    async fn run_plan(&self, commands: &dyn RunCommands, round: &mut Round) -> Result<bool> {
        let store = &self.redis.store;
        let redis = Arc::clone(&self.redis);
        let schedule = Arc::clone(&self.schedule);
        let plan = store
            .blocking(move || Ok(schedule.lock().plan(&redis)))
            .await?;
        self.redis
            .kv
            .backlog
            .set_due_since(self.schedule.lock().due_since_ms());
        round.garbage = plan.error.map_or(Ok(()), Err);
        if let Some(awaited_ms) = plan.awaited_ms {
            store.backend.expire_up_to(awaited_ms).await;
        }
        let mut is_gaining = false;
        for visit in plan.visits {
            let result = if visit.expires_fields() {
                &mut round.fields
            } else {
                &mut round.garbage
            };
            match self.step(visit, commands, &mut is_gaining).await {
                Err(error) if !error.is_fenced() => *result = Err(error),
                _ => {}
            }
        }
        for name in &plan.orphans {
            store.backend.drop_namespace(store.pool(), name).await?;
        }
        Ok(is_gaining)
    }

    async fn step(
        &self,
        visit: Visit,
        commands: &dyn RunCommands,
        is_gaining: &mut bool,
    ) -> Result<()> {
        let began = Instant::now();
        let mut findings = match self.redis.examine(&visit).await {
            // End the visit at the damage, so that the other tables are still visited.
            Err(error) if error.code == Code::Corruption => Findings {
                damage: Some(error),
                ..Findings::default()
            },
            findings => findings?,
        };
        let work = began.elapsed();
        let has_writes = !findings.batch.is_empty();
        let is_written = self.purge(&mut findings, commands).await?
            && self.redis.write_findings(&mut findings).await?;
        // After a conflict, the step is retried at once with fewer rows, unless it had only one.
        let goes_on = is_written || findings.rows > 1;
        *is_gaining |= has_writes && goes_on && matches!(visit.source, Source::Due(_));
        self.schedule
            .lock()
            .record(visit, &mut findings, is_written, work);
        self.redis.kv.backlog.record_reclaimed(findings.garbage);
        findings.damage.map_or(Ok(()), Err)
    }

    /// Runs the command that deletes the expired fields in `findings`. Returns `false` if that has failed, so that
    /// their rows must stay in the expiry queue.
    async fn purge(&self, findings: &mut Findings, runner: &dyn RunCommands) -> Result<bool> {
        let expired = std::mem::take(&mut findings.expired);
        let mut commands = Vec::new();
        for (key, mut fields) in expired.hashes {
            let mut words = vec![PURGE.to_vec(), key];
            words.append(&mut fields);
            commands.push(words);
        }
        for commands in commands.chunks(HASHES_PER_TRANSACTION) {
            match runner.run(&expired.namespace, commands).await {
                // A key has moved to another shard since the snapshot.
                Err(error) if error.is_fenced() => return Ok(false),
                // The retries use ever smaller steps, until the damaged hash is alone in its step.
                Err(error) if error.code == Code::Corruption => {
                    findings.damage = Some(error);
                    return Ok(false);
                }
                Err(error) if error.is_server_error() => return Err(error),
                // Ignore other errors, such as that of a key that holds another type by now.
                _ => {}
            }
            // If another node ran the commands as leader, the fields may not have expired by its clock. Keep their
            // rows.
            if !self.redis.store.backend.is_leader() {
                return Err(Error::new(
                    Code::NotLeader,
                    "another node has become the leader",
                ));
            }
        }
        Ok(true)
    }
}

impl Redis {
    async fn examine(self: &Arc<Self>, visit: &Visit) -> Result<Findings> {
        let redis = Arc::clone(self);
        let visit = visit.clone();
        self.store.blocking(move || visit.examine(&redis)).await
    }

    /// Writes the batch of a step. Returns `false` after a conflict.
    async fn write_findings(&self, findings: &mut Findings) -> Result<bool> {
        let mut batch = std::mem::take(&mut findings.batch);
        if batch.is_empty() {
            return Ok(true);
        }
        let store = Arc::clone(&self.store);
        let submit = move || store.submit(&mut batch, Durability::Buffered);
        is_written(async { self.store.blocking(submit).await?.acked().await }.await)
    }

    /// Audits all rows at once, beside the reclaimer. Returns the number of collections that it has deleted.
    ///
    /// # Errors
    /// The store cannot read or write.
    pub fn collect_garbage(self: &Arc<Self>) -> BoxFuture<'_, Result<usize>> {
        Box::pin(async move {
            let store = &self.store;
            if !store.backend.is_leader() {
                return Ok(0);
            }
            let tables = Tables::list(&store.engine());
            for name in &tables.orphans {
                match store.backend.drop_namespace(store.pool(), name).await {
                    Err(error) if error.code == Code::NamespaceNotFound => {}
                    dropped => dropped?,
                }
            }
            let mut collections = 0;
            for &id in tables.by_id.keys() {
                let mut visit = Visit::new(Source::Audit, id, vec![Span::ALL]);
                let mut has_more = true;
                while has_more {
                    let mut findings = self.examine(&visit).await?;
                    let is_written = self.write_findings(&mut findings).await?;
                    has_more = visit.advance(&mut findings, is_written);
                    collections += findings.collections;
                    findings.damage.map_or(Ok(()), Err)?;
                }
            }
            Ok(collections)
        })
    }
}
