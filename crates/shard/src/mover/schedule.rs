//! Runs the move jobs, on the leader of the catalog shard.
//!
//! A running job has exclusive use of its target and of one source at a time. Shards are assigned in the order of the
//! jobs' numbers. A paused job releases its shards between attempts, so that it does not block a job that would end its
//! pause. What is left to move follows from the ranges that the shards own, so a new leader needs only the jobs' rows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use firn_common::tasks;
use firn_replica::shard::ShardId;
use firn_store::error::Result;
use tokio::time::{sleep, timeout};

use crate::catalog::jobs::{Job, JobState, MoveProgress, NamespaceRef, Order, Reason};
use crate::members::list::Phase;
use crate::mover::Mover;
use crate::mover::send::SendCall;
use crate::mover::state::{Scheduled, SourceStatus};
use crate::routing::owners::owned_spans;
use crate::routing::routes::OwnedSpans;
use crate::rpc::message::{Serve, call, kind};

/// Why a job of the balancer was cancelled.
pub(super) const GAVE_WAY: &str = "an operator's command goes first";
/// How often the scheduler looks at the jobs while nothing wakes it.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often a job's progress is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// The wait before the next attempt of an interrupted job, and of a paused one.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const PAUSED_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A job counts as paused once all its attempts have been interrupted for this long.
const INTERRUPTION_LIMIT: Duration = Duration::from_secs(2);

call! {
    /// Reads linearizably which ranges a shard owns, in one namespace or in all.
    pub(crate) struct OwnedCall {
        pub(super) namespace: Option<NamespaceRef>,
    }
    kind: kind::MOVE_OWNED,
    reply: OwnedSpans,
    is_repeatable: true,
}

impl Serve for OwnedCall {
    type Server = Mover;

    async fn serve(self, mover: &Arc<Mover>) -> Result<Self::Reply> {
        mover.store.backend.read_barrier(false, None).await?;
        Ok(match self.namespace {
            Some(namespace) => {
                let (view, namespace) = namespace.find(&mover.members)?;
                owned_spans(&view.state, &[namespace])
            }
            None => {
                let view = mover.members.shard_view()?;
                owned_spans(&view.state, &view.db.namespaces())
            }
        })
    }
}

/// A job that has exclusive use of its source and its target. Dropping it releases both.
struct RunningJob {
    mover: Arc<Mover>,
    id: u64,
    order: Order,
    /// The shard that sends keys. Equals the target if no other owner of the range is known.
    source: ShardId,
}

impl Drop for RunningJob {
    fn drop(&mut self) {
        self.state(|scheduled| scheduled.shards = None);
        self.mover.jobs_changed.notify_one();
    }
}

impl Mover {
    /// Starts the jobs that can run, and then waits until a job changes or `POLL_INTERVAL` has passed. Runs on every
    /// node.
    pub(crate) async fn schedule_jobs(self: &Arc<Self>) -> Result<()> {
        let started =
            if self.members.shard_state()?.is_catalog_shard() && self.store.backend.is_leader() {
                self.start_runnable_jobs().await
            } else {
                Ok(())
            };
        let changed = self.jobs_changed.notified();
        let _ = timeout(POLL_INTERVAL, changed).await;
        started
    }

    async fn start_runnable_jobs(self: &Arc<Self>) -> Result<()> {
        let stored = self.catalog.stored_jobs()?;
        let mut jobs = Vec::new();
        let has_orders = stored.iter().any(Job::is_ordered);
        for mut job in stored {
            if !job.is_finished() && self.finish_if_obsolete(&mut job, has_orders).await? {
                jobs.push(job);
            }
        }
        let now = self.store.clock().monotonic();
        let mut runnable = Vec::new();
        let mut all = self.scheduled.lock();
        let is_unfinished = |id: &u64| jobs.binary_search_by_key(id, |job| job.id).is_ok();
        all.retain(|id, scheduled| scheduled.shards.is_some() || is_unfinished(id));
        let mut busy: BTreeSet<ShardId> = all.values().filter_map(|s| s.shards).flatten().collect();
        for (at, Job { id, order, .. }) in jobs.iter().enumerate() {
            let is_waiting = |s: &Scheduled| s.shards.is_some() || now < s.not_before;
            if busy.contains(&order.to) || all.get(id).is_some_and(is_waiting) {
                continue;
            }
            let source = self.next_source(order).unwrap_or(order.to);
            if busy.contains(&source) || jobs[..at].iter().any(|job| job.order.overlaps(order)) {
                continue;
            }
            busy.extend([source, order.to]);
            all.entry(*id).or_default().shards = Some([source, order.to]);
            runnable.push((*id, order.clone(), source));
        }
        drop(all);
        for (id, order, source) in runnable {
            let running = RunningJob {
                mover: Arc::clone(self),
                id,
                order,
                source,
            };
            tasks::spawn(async move {
                if let Err(error) = running.run().await {
                    tracing::debug!(job = id, %error, "a move job waits for the catalog shard");
                    sleep(POLL_INTERVAL).await;
                }
            });
        }
        Ok(())
    }

    /// Finishes a job whose namespace or shards are gone, or a balancer's job that must give way. Returns whether the
    /// job goes on.
    async fn finish_if_obsolete(&self, job: &mut Job, has_orders: bool) -> Result<bool> {
        if job.reason != Reason::Operator && (has_orders || self.catalog.balance_row()?.0.is_off) {
            job.set_state(JobState::Cancelled, Some(GAVE_WAY.to_owned()));
        }
        if let Some(from) = job.order.from.filter(|from| self.members.has_left(*from)) {
            job.set_state(
                JobState::Cancelled,
                Some(format!("shard {from} was removed")),
            );
        }
        job.cancel_if_dropped(&self.store.engine())?;
        let to = job.order.to;
        if self
            .members
            .shard_info(to)?
            .is_none_or(|info| info.phase != Phase::Active)
        {
            let detail = format!("shard {to} is being removed");
            job.set_state(JobState::Failed, Some(detail));
        }
        if job.is_finished() {
            let finish = |stored: &mut Job| stored.set_state(job.state, job.detail.clone());
            self.catalog.update_job(job.id, finish).await?;
        }
        Ok(!job.is_finished())
    }

    /// The presumed owner of the first key that has yet to move.
    fn next_source(&self, order: &Order) -> Option<ShardId> {
        order.from.or_else(|| {
            let (view, namespace) = order.namespace.find(&self.members).ok()?;
            let owners = self
                .router
                .owners_of(&view.state, &namespace, &order.span)
                .ok()?;
            let mut owners = owners.spans().iter().map(|(_, shard)| *shard);
            owners.find(|shard| *shard != order.to)
        })
    }
}

impl RunningJob {
    fn state<T>(&self, with: impl FnOnce(&mut Scheduled) -> T) -> T {
        let mut all = self.mover.scheduled.lock();
        with(all.entry(self.id).or_default())
    }

    /// Runs the job until this source has nothing left to send, or the job is interrupted, paused, changed or finished.
    async fn run(&self) -> Result<()> {
        let mover = &self.mover;
        mover.store.backend.read_barrier(false, None).await?;
        while mover.store.backend.is_leader() && !mover.store.is_draining() {
            let stored = mover.catalog.stored_job(self.id)?.map(|(job, _)| job);
            let Some(job) = stored.filter(|job| !job.is_finished()) else {
                return self.stop().await;
            };
            if job.order != self.order {
                // The job was redirected to another target. The scheduler starts it again with that target.
                return Ok(());
            }
            let (status, has_moved) = self.advance().await;
            let now = mover.store.clock().monotonic();
            let (reason, is_paused) = match status {
                SourceStatus::Running => {
                    if has_moved {
                        self.save(&job, JobState::Running, None).await?;
                    }
                    continue;
                }
                SourceStatus::Finished => return self.save(&job, JobState::Done, None).await,
                SourceStatus::Failed { reason } => {
                    return self.save(&job, JobState::Failed, Some(reason)).await;
                }
                SourceStatus::Paused { reason } => (reason, true),
                SourceStatus::Interrupted { reason } => {
                    let since = self.state(|s| *s.interrupted_since.get_or_insert(now));
                    (reason, now - since >= INTERRUPTION_LIMIT)
                }
            };
            if is_paused {
                self.state(|scheduled| scheduled.not_before = now + PAUSED_RETRY_PAUSE);
                return self.save(&job, JobState::Paused, Some(reason)).await;
            }
            tracing::debug!(job = self.id, reason, "a move job was interrupted");
            mover.router.refresh_routes();
            sleep(RETRY_PAUSE).await;
            break;
        }
        Ok(())
    }

    /// Sends one `SendCall` to the source. Returns the status of the whole job, and whether a piece has moved.
    async fn advance(&self) -> (SourceStatus, bool) {
        let interrupted = |reason| SourceStatus::Interrupted { reason };
        let sent = if self.source == self.order.to {
            Ok((SourceStatus::Finished, false))
        } else {
            self.call_source(false).await
        };
        let (status, has_moved) = sent.unwrap_or_else(|error| (interrupted(error.detail), false));
        if status != SourceStatus::Finished || self.order.from.is_some() {
            return (status, has_moved);
        }
        let namespace = Some(self.order.namespace.clone());
        let call = OwnedCall { namespace };
        let status = match self.mover.rpc.call_shard(self.order.to, &call).await {
            Ok(owned) => {
                // The target joins adjacent ranges, so the job is done only if a single range covers all of its span.
                let mut parts = owned
                    .values()
                    .flatten()
                    .filter_map(|span| span.intersect(&self.order.span));
                if parts.any(|part| part == self.order.span) {
                    status
                } else {
                    interrupted("the owner of a part of the range does not answer".into())
                }
            }
            Err(error) => interrupted(error.detail),
        };
        (status, has_moved)
    }

    async fn call_source(&self, stops: bool) -> Result<(SourceStatus, bool)> {
        let job = self.id;
        let order = self.order.clone();
        let call = SendCall { job, order, stops };
        let (status, moved) = self.mover.rpc.call_shard(self.source, &call).await?;
        if moved.pieces > 0 {
            self.state(|scheduled| {
                scheduled.unsaved.add(moved);
                scheduled.interrupted_since = None;
            });
        }
        Ok((status, moved.pieces > 0))
    }

    /// Stops a job that was finished by someone else, such as a cancellation: waits for its current piece, and saves
    /// the last progress.
    async fn stop(&self) -> Result<()> {
        if self.source != self.order.to {
            while let Ok((SourceStatus::Running, _)) = self.call_source(true).await {}
        }
        self.write(JobState::Cancelled, None).await
    }

    /// Saves the job's state and progress, if the state has changed or the last save is older than `SAVE_INTERVAL`.
    async fn save(&self, job: &Job, state: JobState, detail: Option<String>) -> Result<()> {
        let age = self.mover.store.clock().monotonic() - self.state(|scheduled| scheduled.saved_at);
        if job.state != state || age >= SAVE_INTERVAL {
            self.write(state, detail).await
        } else {
            Ok(())
        }
    }

    async fn write(&self, state: JobState, detail: Option<String>) -> Result<()> {
        let now = self.mover.store.clock().monotonic();
        let unsaved: MoveProgress = self.state(|scheduled| {
            scheduled.saved_at = now;
            std::mem::take(&mut scheduled.unsaved)
        });
        let change = |job: &mut Job| {
            job.moved.add(unsaved);
            if job.order == self.order {
                job.set_state(state, detail.clone());
            }
        };
        self.mover
            .catalog
            .update_job(self.id, change)
            .await
            .map(drop)
    }
}
