//! Starts, cancels and lists move jobs. Any node takes these requests, and passes them to the catalog shard's leader.

use std::time::Duration;

use firn_api::code::Code;
use firn_api::shards::MoveJob;
use firn_common::{BoxFuture, Span, SpanMap};
use firn_engine::options::MAX_KEY_BYTES;
use firn_engine::{Condition, SeqNo};
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{ShardId, rows};
use firn_store::access::{Caller, Right};
use firn_store::backend::batch::Batch;
use firn_store::backend::find_namespace;
use firn_store::error::{Error, Result};
use firn_store::limits;
use firn_store::range::Range;
use tokio::time::sleep;

use crate::catalog::balance::BALANCE;
use crate::catalog::jobs::{Job, JobState, JobsCall, NamespaceRef, Order, Reason};
use crate::catalog::members::no_such_shard;
use crate::members::list::{Phase, ShardInfo, not_sharded};
use crate::mover::Mover;
use crate::mover::schedule::{GAVE_WAY, OwnedCall};
use crate::mover::targets::{Assigner, Sizes};
use crate::routing::routes::OwnedSpans;

/// How many finished jobs stay in the catalog when a job is added: those of operators, and those of the balancer.
const KEPT_JOBS: usize = 50;
const KEPT_BALANCER_JOBS: usize = 10;
/// No move is started while this many jobs are unfinished. A drain adds as many as it needs.
const MAX_UNFINISHED_JOBS: usize = 1_000;
/// How often a cancellation checks whether the job has stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Mover {
    /// Starts a job that moves a range of a namespace to a shard, from whichever shards own it.
    ///
    /// # Errors
    /// The caller is no administrator; the store is not sharded; the namespace does not exist; the range is empty; the
    /// shard is not active; the catalog shard is unavailable.
    pub fn start_move<'a>(
        &'a self,
        caller: &'a Caller,
        namespace: &'a str,
        range: Range,
        to: ShardId,
    ) -> BoxFuture<'a, Result<MoveJob>> {
        Box::pin(async move {
            caller.require_global(Right::Admin)?;
            self.store.check_name(namespace)?;
            for bound in [&range.start, &range.end].into_iter().flatten() {
                let max = MAX_KEY_BYTES as u64;
                let len = bound.len() as u64;
                limits::within(Code::KeyTooLarge, "key_bytes", max, len)?;
            }
            if range.is_empty() {
                let detail = "the range to move is empty: its start must be before its end";
                return Err(Error::invalid(detail));
            }
            let call = JobsCall::Move {
                namespace: namespace.to_owned(),
                span: Span {
                    start: range.start.unwrap_or_default(),
                    end: range.end,
                },
                to,
            };
            only(self.call_jobs(caller, call).await?)
        })
    }

    /// Starts jobs that move all ranges of a shard to the other active shards. Returns the unfinished jobs that drain
    /// the shard, including those of earlier calls.
    ///
    /// # Errors
    /// The caller is no administrator; the store is not sharded; the shard is unknown, unavailable, the only active one
    /// or the target of a job; the catalog shard is unavailable.
    pub fn drain_shard<'a>(
        &'a self,
        caller: &'a Caller,
        shard: ShardId,
    ) -> BoxFuture<'a, Result<Vec<MoveJob>>> {
        Box::pin(async move { self.call_jobs(caller, JobsCall::Drain { shard }).await })
    }

    /// Stops a job after its current piece. What it has moved stays moved. A finished job is left as it is.
    ///
    /// # Errors
    /// The caller is no administrator; the store is not sharded; there is no such job; the catalog shard is
    /// unavailable.
    pub fn cancel_move<'a>(
        &'a self,
        caller: &'a Caller,
        job: u64,
    ) -> BoxFuture<'a, Result<MoveJob>> {
        Box::pin(async move { only(self.call_jobs(caller, JobsCall::Cancel { id: job }).await?) })
    }

    /// The unfinished jobs and the most recent finished ones, oldest first.
    ///
    /// # Errors
    /// The caller is no administrator; the store is not sharded; the catalog shard is unavailable.
    pub fn move_jobs<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<Vec<MoveJob>>> {
        Box::pin(async move { self.call_jobs(caller, JobsCall::List).await })
    }

    async fn call_jobs(&self, caller: &Caller, call: JobsCall) -> Result<Vec<MoveJob>> {
        caller.require_global(Right::Admin)?;
        if !self.store.is_sharded() {
            self.store.backend.read_barrier(false, None).await?;
            self.members.shard_identity().ok_or_else(not_sharded)?;
        }
        let jobs = self.rpc.call_shard(CATALOG_SHARD, &call).await?;
        Ok(jobs.into_iter().map(Job::describe).collect())
    }
}

fn only(mut jobs: Vec<MoveJob>) -> Result<MoveJob> {
    let missing = || Error::new(Code::Internal, "the catalog shard returned no job");
    jobs.pop().ok_or_else(missing)
}

impl Mover {
    /// The stored jobs, updated with the progress and state that the scheduler has not saved yet.
    pub(crate) fn current_jobs(&self) -> Result<Vec<Job>> {
        let mut jobs = self.catalog.stored_jobs()?;
        let all = self.scheduled.lock();
        for job in &mut jobs {
            job.cancel_if_dropped(&self.store.engine())?;
            if let Some(scheduled) = all.get(&job.id) {
                job.moved.add(scheduled.unsaved);
                if job.state == JobState::Queued && scheduled.shards.is_some() {
                    job.state = JobState::Running;
                }
            }
        }
        Ok(jobs)
    }

    /// Makes `batch` conditional on the shard being active.
    fn require_active(&self, batch: &mut Batch, shard: ShardId) -> Result<()> {
        let catalog = self.catalog.job_namespace()?;
        let key = ShardInfo::key(shard);
        let entry = self
            .store
            .backend
            .get(&catalog, key.as_bytes(), SeqNo::ZERO)?;
        let entry = entry.ok_or_else(|| no_such_shard(shard))?;
        let problem = match rows::decode(&entry.value).map(|info: ShardInfo| info.phase) {
            Some(Phase::Active) => {
                let unchanged = Condition::VersionEquals(entry.version);
                batch.0.require(&catalog, key.as_bytes(), unchanged)?;
                return Ok(());
            }
            Some(Phase::Joining) => "has not finished joining; run `firn shards add` again",
            Some(Phase::Removing) => "is being removed; choose another shard",
            Some(Phase::Removed) | None => return Err(no_such_shard(shard)),
        };
        Err(Error::invalid(format!("shard {shard} {problem}")))
    }

    /// Adds an operator's jobs after the `stored` ones. Their targets no longer count as drained. Returns `None` if the
    /// catalog has changed meanwhile.
    async fn add_orders(&self, stored: &[Job], orders: Vec<Order>) -> Result<Option<Vec<Job>>> {
        let added = self
            .add_jobs(stored, orders, Reason::Operator, Batch::default())
            .await?;
        let is_target = |shard: &ShardId| added.iter().flatten().any(|job| job.order.to == *shard);
        let unmarked = self
            .catalog
            .update_balance_row(|row| row.drained.retain(|shard| !is_target(shard)));
        // The jobs were already added, so the error must not tell the client that nothing happened.
        unmarked
            .await
            .map_err(|error| Error::new(Code::OutcomeUnknown, error.detail))?;
        Ok(added)
    }

    /// Adds a job of the balancer, if `last_job` is still the newest job and the balancer's catalog row meets the
    /// condition `unchanged`. Returns the new job's number.
    pub(crate) async fn add_balancer_job(
        &self,
        (namespace, span): (&str, &Span),
        [from, to]: [ShardId; 2],
        reason: Reason,
        last_job: Option<u64>,
        unchanged: Condition,
    ) -> Result<Option<u64>> {
        let stored = self.catalog.stored_jobs()?;
        let mut batch = Batch::default();
        let is_current = stored.last().map(|job| job.id) == last_job
            && self
                .members
                .shard_info(to)?
                .is_some_and(|info| info.phase == Phase::Active);
        let Some(namespace) =
            find_namespace(&self.store.engine(), namespace)?.filter(|_| is_current)
        else {
            return Ok(None);
        };
        batch.0.require(
            &self.catalog.job_namespace()?,
            BALANCE.as_bytes(),
            unchanged,
        )?;
        let order = Order {
            namespace: NamespaceRef::of(&namespace),
            span: span.clone(),
            to,
            from: Some(from),
        };
        let added = self.add_jobs(&stored, vec![order], reason, batch).await?;
        Ok(added.and_then(|jobs| Some(jobs.first()?.id)))
    }

    /// Cancels the balancer's job, and waits for its current piece.
    pub(crate) async fn stop_balancer_jobs(&self, cause: &str) -> Result<()> {
        for job in self.catalog.stored_jobs()? {
            if job.reason != Reason::Operator {
                self.cancel_job(job.id, Some(cause)).await?;
            }
        }
        Ok(())
    }

    /// Adds jobs after the `stored` ones, together with `batch`. Returns `None` if the catalog has changed meanwhile.
    async fn add_jobs(
        &self,
        stored: &[Job],
        orders: Vec<Order>,
        reason: Reason,
        mut batch: Batch,
    ) -> Result<Option<Vec<Job>>> {
        let catalog = self.catalog.job_namespace()?;
        let first = stored.last().map_or(1, |job| job.id + 1);
        batch
            .0
            .require(&catalog, &Job::key(first), Condition::Absent)?;
        if first > 1 {
            // Also require the previous job's row. Otherwise the number `first` could be reused: its row may be absent
            // because that job was added and deleted after `stored` was read.
            batch
                .0
                .require(&catalog, &Job::key(first - 1), Condition::Exists)?;
        }
        let mut targets: Vec<ShardId> = orders.iter().map(|order| order.to).collect();
        targets.sort_unstable();
        targets.dedup();
        for target in targets {
            self.require_active(&mut batch, target)?;
        }
        let finished = stored.iter().rev().filter(|job| job.is_finished());
        let (ordered, planned): (Vec<_>, Vec<_>) =
            finished.partition(|job| job.reason == Reason::Operator);
        for job in ordered
            .iter()
            .skip(KEPT_JOBS)
            .chain(planned.iter().skip(KEPT_BALANCER_JOBS))
        {
            batch.0.delete(&catalog, &Job::key(job.id))?;
        }
        let mut jobs = Vec::new();
        for (id, order) in (first..).zip(orders) {
            let job = Job {
                id,
                order,
                reason,
                state: JobState::Queued,
                detail: None,
                moved: Default::default(),
            };
            batch.0.put(&catalog, &Job::key(id), &rows::encode(&job))?;
            jobs.push(job);
        }
        let is_added = self.catalog.write_jobs(batch).await?;
        self.jobs_changed.notify_one();
        Ok(is_added.then_some(jobs))
    }

    pub(crate) async fn add_move(
        &self,
        namespace: &str,
        span: &Span,
        to: ShardId,
    ) -> Result<Vec<Job>> {
        loop {
            let stored = self.catalog.stored_jobs()?;
            if stored.iter().filter(|job| !job.is_finished()).count() >= MAX_UNFINISHED_JOBS {
                let detail = format!(
                    "{MAX_UNFINISHED_JOBS} move jobs are unfinished; wait for them, or cancel some"
                );
                return Err(Error::new(Code::LimitExceeded, detail));
            }
            let order = Order {
                namespace: NamespaceRef::of(&self.store.backend.namespace(namespace)?),
                span: span.clone(),
                to,
                from: None,
            };
            if let Some(added) = self.add_orders(&stored, vec![order]).await? {
                return Ok(added);
            }
        }
    }

    /// Adds jobs for the ranges of a shard that have none, and keeps the balancer from giving it keys. The targets are
    /// chosen by `sizes` among the other active shards, drained ones only if there is no other.
    pub(crate) async fn add_drain(&self, shard: ShardId, sizes: &Sizes) -> Result<Vec<Job>> {
        loop {
            let mut targets = self.members.shard_list()?;
            if !targets
                .iter()
                .any(|info| info.shard == shard && info.phase != Phase::Removed)
            {
                return Err(no_such_shard(shard));
            }
            targets.retain(|info| info.shard != shard && info.phase == Phase::Active);
            if targets.is_empty() {
                return Err(Error::invalid(format!(
                    "no other shard can take the keys of shard {shard}; `firn shards add` adds one"
                )));
            }
            let drained = self.catalog.balance_row()?.0.drained;
            if targets.iter().any(|info| !drained.contains(&info.shard)) {
                targets.retain(|info| !drained.contains(&info.shard));
            }
            let stored = self.catalog.stored_jobs()?;
            let unfinished = stored.iter().filter(|job| job.is_ordered());
            if let Some(Job { id, .. }) = unfinished.clone().find(|job| job.order.to == shard) {
                return Err(Error::invalid(format!(
                    "job {id} moves keys to shard {shard}; wait for it, or run `firn shards cancel {id}`"
                )));
            }
            // Check that the shard answers before marking it as drained.
            self.ranges_to_drain(shard).await?;
            self.catalog
                .update_balance_row(|row| {
                    row.drained
                        .retain(|other| *other != shard && !self.members.has_left(*other));
                    row.drained.push(shard);
                })
                .await?;
            self.stop_balancer_jobs(GAVE_WAY).await?;
            let draining = unfinished.filter(|job| job.order.from == Some(shard));
            let mut jobs: Vec<Job> = draining.cloned().collect();
            let mut orders = Vec::new();
            let targets: Vec<ShardId> = targets.iter().map(|info| info.shard).collect();
            let mut assigner = Assigner::new(&targets, sizes);
            for (name, spans) in self.ranges_to_drain(shard).await? {
                let Some(namespace) = find_namespace(&self.store.engine(), &name)? else {
                    continue;
                };
                let namespace = NamespaceRef::of(&namespace);
                let mut left = SpanMap::default();
                spans.into_iter().for_each(|span| left.insert(span, ()));
                let planned = jobs.iter().filter(|job| job.order.namespace == namespace);
                planned.for_each(|job| left.remove(&job.order.span));
                let assigned = left.spans().iter();
                for (span, to) in assigned.flat_map(|(span, ())| assigner.assign(&name, span)) {
                    orders.push(Order {
                        namespace: namespace.clone(),
                        span,
                        to,
                        from: Some(shard),
                    });
                }
            }
            if orders.is_empty() {
                return Ok(jobs);
            }
            if let Some(added) = self.add_orders(&stored, orders).await? {
                jobs.extend(added);
                return Ok(jobs);
            }
        }
    }

    async fn ranges_to_drain(&self, shard: ShardId) -> Result<OwnedSpans> {
        let owned = self
            .rpc
            .call_shard(shard, &OwnedCall { namespace: None })
            .await;
        // Replace `no_leader`: the sender of this call would take it to mean that shard 0 has no leader.
        owned.map_err(|error| match error.code {
            Code::NoLeader => {
                let detail = format!(
                    "{}. No keys were moved; drain it again when it answers",
                    error.detail
                );
                Error::new(Code::DeadlineExceeded, detail)
            }
            _ => error,
        })
    }

    pub(crate) async fn cancel_job(&self, id: u64, cause: Option<&str>) -> Result<Vec<Job>> {
        let cancel = |job: &mut Job| job.set_state(JobState::Cancelled, cause.map(str::to_owned));
        let Some(cancelled) = self.catalog.update_job(id, cancel).await? else {
            let detail = format!("there is no move job {id}; `firn shards status` lists the jobs");
            return Err(Error::new(Code::NotFound, detail));
        };
        let moves = &self;
        moves.jobs_changed.notify_one();
        let deadline = self.members.receiver_deadline();
        let is_running = || {
            moves
                .scheduled
                .lock()
                .get(&id)
                .is_some_and(|s| s.shards.is_some())
        };
        while is_running() && self.store.clock().monotonic() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        Ok(vec![
            self.catalog
                .stored_job(id)?
                .map_or(cancelled, |(job, _)| job),
        ])
    }
}
