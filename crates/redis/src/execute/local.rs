//! Runs a [`CommandRequest`] in this server's executor.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_store::access::Caller;
use firn_store::backend::expiry::EXPIRY_INTERVAL;
use firn_store::backend::write::Receipt;
use firn_store::dedup;
use firn_store::error::{Error, Result};
use firn_store::store::overdue::{MAX_EXPIRY_WAIT, ReadTime};
use firn_store::txn::job::JobOptions;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use crate::context::purge::PURGE;
use crate::context::supervisor::Supervisor;
use crate::context::wait::Unblock;
use crate::error::CommandError;
use crate::execute::job::CommandJob;
use crate::execute::stored_result::ResultRow;
use crate::request::{AttemptResult, CommandRequest, Delivery};
use crate::state::Redis;

/// How often a blocked client checks whether another node has become the leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Where a request comes from, and the limits that follow from that.
#[derive(Clone, Copy, Debug, Default)]
pub struct Origin {
    /// Set if the request was forwarded, by another node or earlier by this one.
    pub delivery: Option<Delivery>,
    /// How long the request may wait for latches or for data, so that its sender does not time out.
    pub max_wait: Option<Duration>,
    /// Whether to forward the request instead, once another node is the leader.
    pub prefers_leader: bool,
    /// Whether another node sent the request to this one as the leader.
    pub is_from_other_node: bool,
    /// Whether a node of another shard sent the request.
    pub is_from_other_shard: bool,
    /// Whether the request is a retry that must not run its commands. It only returns the result of the earlier
    /// attempt, or prevents that attempt from taking effect later.
    pub only_resolves: bool,
}

type Returned = (Box<CommandJob>, Option<Receipt>);

/// Resolves if the job has not started after `wait`, and claims the job so that it never runs. Otherwise never
/// resolves.
async fn withdraw_after(wait: Option<Duration>, is_claimed: &AtomicBool) {
    if let Some(wait) = wait {
        sleep(wait).await;
        if !is_claimed.swap(true, Ordering::AcqRel) {
            return;
        }
    }
    pending().await
}

/// Whether a request is subject to the reclaimer's backpressure: it writes, and is not the reclaimer's own command.
#[cold]
fn waits_for_reclaimer(request: &CommandRequest) -> bool {
    let first = request.commands().commands().next();
    request.writes() && first.is_none_or(|(_, args)| args.iter().next() != Some(PURGE))
}

impl Redis {
    /// Whether a request may write an indexed key. Compares its declared keys with the indexes of all namespaces. A
    /// write without declared keys counts as indexed.
    #[inline(never)]
    pub(crate) fn may_write_indexed_keys(&self, request: &CommandRequest) -> bool {
        let definitions = Arc::clone(&self.indexes.lock());
        let is_covered = |key| definitions.all.iter().any(|index| index.schema.covers(key));
        waits_for_reclaimer(request)
            && (request.keys().next().is_none() || request.keys().any(is_covered))
    }

    /// Runs a request here, even if another node is the leader.
    pub async fn execute_here(
        self: &Arc<Self>,
        caller: &Caller,
        request: &Arc<CommandRequest>,
        origin: Origin,
        unblock: &Unblock,
    ) -> AttemptResult {
        let mut job = Box::new(CommandJob::new(self, caller, request));
        job.prefers_leader = origin.prefers_leader;
        job.is_from_other_shard = origin.is_from_other_shard;
        job.only_resolves = origin.only_resolves;
        job.start_by = origin
            .max_wait
            .map(|wait| self.store.clock().monotonic() + wait);
        let mut options = JobOptions {
            durability: request.durability.unwrap_or(job.context.durability),
            is_fresh: request.is_fresh || request.is_stale,
            is_slow: false,
            waits_since_ms: job.since_ms,
            is_forwarded: origin.is_from_other_node,
        };
        if self.kv.backlog.has_debt() && !origin.only_resolves && waits_for_reclaimer(request) {
            Box::pin(self.kv.backlog.wait(origin.max_wait)).await;
        }
        let is_paced = self.index_pace.is_on()
            && !origin.only_resolves
            && self.may_write_indexed_keys(request);
        let _admission = if is_paced {
            let keys = self.store.executor().latches_of(request.keys());
            let admission =
                self.index_pace
                    .admit(request.size(), &keys, origin.max_wait, &self.kv.backlog);
            Some(Box::pin(admission).await)
        } else {
            None
        };
        // Pass the read barrier first if the request scans. Otherwise the scan would run twice, before and after the
        // barrier.
        let needs_barrier = !options.is_fresh && self.store.needs_read_barrier() && request.scans();
        if needs_barrier
            || request
                .at_least
                .is_some_and(|index| !self.store.has_applied(index))
        {
            Box::pin(self.store.read_barrier(!needs_barrier, request.at_least)).await?;
            options.is_fresh |= needs_barrier;
        }
        if let Some(delivery) = origin.delivery.filter(|delivery| delivery.id.is_some()) {
            let replies = self
                .store
                .ensure_system_namespace(dedup::REPLY_NAMESPACE)
                .await?;
            job.dedup = Some((delivery, replies));
        }
        if let Some(slot) = &request.result_slot {
            job.result_row = Some(ResultRow::new(self, slot).await?);
        }
        let mut max_wait = origin.max_wait;
        if self.store.lacks_time() && request.writes() && !origin.only_resolves {
            if !self.wait_for_time(ReadTime::UNKNOWN, job.start_by).await? {
                return Ok(None);
            }
            max_wait = self.time_left(job.start_by);
        }
        loop {
            let watched = request.watched.iter().map(|watched| &watched.key[..]);
            let executor = self.store.executor();
            // A retry that only cancels an earlier attempt takes no latches, so that it does not queue behind that
            // attempt.
            let latches = if origin.only_resolves {
                Vec::new()
            } else {
                executor.latches_of(request.keys().chain(watched))
            };
            if let Some((namespace, key)) = request.awaited_key() {
                // The key may be free without its waiters knowing it yet. They go first.
                executor.wake(namespace, key);
            }
            let mut receipt = None;
            if !job.is_too_slow {
                (job, receipt) = if max_wait.is_none() && !request.may_wait() {
                    executor.start(job, latches, options).finished().await?
                } else {
                    // Boxed, because the future of every request would otherwise have room for its timers.
                    let waiting = self.run_with_timers(job, latches, options, max_wait, unblock);
                    let Some(returned) = Box::pin(waiting).await? else {
                        return Ok(None);
                    };
                    returned
                };
            }
            if job.is_too_slow {
                let script = Box::pin(self.run_slow_script(caller, job, options, unblock));
                (job, receipt) = script.await?;
            }
            let Some(time) = job.awaited_time() else {
                return job.into_answer(receipt, None).await;
            };
            job.permit = None;
            if !self.wait_for_time(time, job.start_by).await? {
                return Ok(None);
            }
            max_wait = self.time_left(job.start_by);
            job.read_time = Some(ReadTime::EXEMPT);
        }
    }

    fn time_left(&self, start_by: Option<Duration>) -> Option<Duration> {
        start_by.map(|at| at.saturating_sub(self.store.clock().monotonic()))
    }

    /// Waits until the log's time has reached `time`. Returns `false` if `start_by` comes first, so that the sender
    /// retries.
    async fn wait_for_time(&self, time: ReadTime, start_by: Option<Duration>) -> Result<bool> {
        let limit = self.time_left(start_by).unwrap_or(MAX_EXPIRY_WAIT);
        match self.store.wait_for_expiry(time, limit).await {
            Err(_) if self.time_left(start_by) == Some(Duration::ZERO) => Ok(false),
            waited => waited.map(|()| true),
        }
    }

    /// Runs a job that may wait for data, or that is withdrawn if it has not started after `max_wait`.
    async fn run_with_timers(
        &self,
        mut job: Box<CommandJob>,
        latches: Vec<u64>,
        options: JobOptions,
        max_wait: Option<Duration>,
        unblock: &Unblock,
    ) -> Result<Option<Returned>> {
        let is_claimed = Arc::clone(job.is_claimed.insert(Arc::default()));
        let blocking = job.request.blocking.filter(|_| job.request.may_wait());
        let returned = async {
            let Some(blocking) = blocking else {
                return self
                    .store
                    .executor()
                    .start(job, latches, options)
                    .finished()
                    .await;
            };
            let limit = blocking.limit.min(max_wait.unwrap_or(Duration::MAX));
            self.wait_for_data(job, latches, options, limit, unblock)
                .await
        };
        tokio::select! {
            biased;
            returned = returned => returned.map(Some),
            () = withdraw_after(max_wait, &is_claimed) => Ok(None),
        }
    }

    /// Runs a blocking command, and waits for data until its timeout, `limit` or `unblock`.
    async fn wait_for_data(
        &self,
        mut job: Box<CommandJob>,
        latches: Vec<u64>,
        options: JobOptions,
        limit: Duration,
        unblock: &Unblock,
    ) -> Result<Returned> {
        let (on_blocked, blocked) = oneshot::channel();
        job.on_blocked = Some(on_blocked);
        let (sender, ends_at_ms) = watch::channel(None);
        job.wait_ends_at_ms = Some(sender);
        let may_move = job.prefers_leader && self.store.needs_read_barrier();
        let request = Arc::clone(&job.request);
        let awaited_key = request.awaited_key();
        let mut running = self.store.executor().start(job, latches, options);
        let timed_out = async {
            match blocked.await.map(|timeout| limit.min(timeout)) {
                Ok(timeout) if timeout < Duration::MAX => sleep(timeout).await,
                _ => pending().await,
            }
        };
        let leader_moved = async {
            sleep(LEADER_CHECK_INTERVAL).await;
            while self.store.backend.follower().is_none() {
                sleep(LEADER_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            returned = running.finished() => return returned,
            () = unblock.wait() => {}
            () = timed_out => {}
            // The front end sends the command again, which then finds that the key has expired.
            () = self.until_due(ends_at_ms, awaited_key) => {}
            () = leader_moved, if may_move => {}
            // In a sharded store, a command waits on its client's node. A put has one key, and waits at its owner.
            () = self.store.became_sharded(), if awaited_key.is_none() => {}
        }
        running.cancel();
        running.finished().await
    }

    /// How long a blocked command sleeps before it checks whether a key with this deadline has expired.
    pub fn time_until_expiry(&self, deadline_ms: u64) -> Duration {
        let left = Duration::from_millis(deadline_ms.saturating_sub(self.store.time_ms()));
        left.max(EXPIRY_INTERVAL)
    }

    /// Resolves when the latest deadline in the channel has come. A put that waits for `awaited_key` stays in its queue
    /// instead, and wakes the first waiter.
    async fn until_due(
        &self,
        mut deadlines: watch::Receiver<Option<u64>>,
        awaited_key: Option<(&str, &[u8])>,
    ) {
        loop {
            let deadline_ms = *deadlines.borrow_and_update();
            let due = async {
                let Some(deadline_ms) = deadline_ms else {
                    return pending().await;
                };
                sleep(self.time_until_expiry(deadline_ms)).await;
                if let Some((namespace, key)) = awaited_key
                    && self
                        .store
                        .wait_for_expiry(ReadTime(deadline_ms), MAX_EXPIRY_WAIT)
                        .await
                        .is_ok()
                {
                    self.store.executor().wake(namespace, key);
                    pending::<()>().await;
                }
            };
            tokio::select! {
                biased;
                Ok(()) = deadlines.changed() => {}
                () = due => return,
            }
        }
    }

    /// Runs a job whose first step is a slow script. Gives up if the script is stuck, or if it must run again after a
    /// conflict and its client has disconnected.
    async fn run_slow_script(
        &self,
        caller: &Caller,
        mut job: Box<CommandJob>,
        options: JobOptions,
        client_has_left: &Unblock,
    ) -> Result<Returned, CommandError> {
        let supervisor = Arc::new(Supervisor::default());
        job.context.scripts.supervisor = Some(Arc::clone(&supervisor));
        job.start_by = None;
        // The job holds the permit, because a script that is stuck keeps its thread.
        job.permit = Some(self.scripts().blocking_permit().await?);
        let is_slow = true;
        let mut running =
            self.store
                .executor()
                .start(job, Vec::new(), JobOptions { is_slow, ..options });
        let abandoned = async {
            client_has_left.wait().await;
            supervisor.stop_retry().await;
        };
        tokio::select! {
            biased;
            returned = running.finished() => Ok(returned?),
            () = abandoned => {
                let detail = "the script was stopped after a conflict, because its client has closed the connection";
                Err(Error::new(Code::OutcomeUnknown, detail).into())
            }
            reply = supervisor.until_stuck() => {
                let user = caller.name();
                tracing::error!(user, "a script cannot be stopped and keeps a CPU busy; restart the server to end it");
                Err(reply)
            }
        }
    }
}
