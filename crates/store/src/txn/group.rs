//! The life of a group: attempt, validate, commit, and retry on a conflict. This is the only retry loop.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::cancellation::Cancellation;
use firn_engine::{Durability, ExpiryHold};
use firn_replica::planted::{self, Bug};
use tokio::time::{sleep, timeout};

use crate::backend::cold::ColdRetries;
use crate::backend::expiry::RETRY_LIMIT;
use crate::backend::write::{INLINE_WRITE_BYTES, Receipt, WriteMode};
use crate::error::{Error, RETRY_LATER_MS, Result};
use crate::line::Class;
use crate::pool::WorkKind;
use crate::txn::attempt::{Abort, Attempt};
use crate::txn::executor::{Executor, Latched};
use crate::txn::job::{Member, Upkeep};

/// The longest wait of a finished attempt for other groups' reservations. After it, the attempt is run again.
const RESERVATION_POLL: Duration = Duration::from_millis(500);
/// How often an attempt is repeated after the shard has rejected its batch because a key is locked or has moved. In the
/// repeat, commands see the shard's newer state, so only the step that uses that key fails.
const MAX_REFUSALS: u32 = 2;
/// A group backs off only after this many conflicts, because reservations normally end conflicts sooner. Each further
/// conflict lengthens the delay by [`CONFLICT_PAUSE`], so that the group does not spin until its deadline.
const CONFLICTS_WITHOUT_PAUSE: u32 = 32;
const CONFLICT_PAUSE: Duration = Duration::from_millis(1);

/// Jobs that run together, until each has a result or is blocked.
pub(super) struct JobGroup {
    executor: Arc<Executor>,
    attempt: Box<Attempt>,
    /// `None` for a slow job, which takes no latches.
    latched: Option<Latched>,
    is_slow: bool,
    /// How often a shard's fence has refused the current jobs.
    refusals: u32,
    upkeep: Upkeep,
    /// The result of the first attempt, if [`JobGroup::run_inline`] has made it.
    first: Option<Result<(), Abort>>,
}

/// Whether an error may be caused by a single step of the batch, so that the other steps could succeed without it.
pub fn is_caused_by_content(error: &Error) -> bool {
    error.code == Code::DiskFull || error.is_fenced() || !error.is_server_error()
}

/// Whether the store rejected the batch without writing anything, for a reason that would not stop a read.
fn is_refusal(error: &Error) -> bool {
    error.code == Code::Overloaded || is_caused_by_content(error)
}

impl Executor {
    fn run_attempt(&self, attempt: &mut Attempt) -> Result<(), Abort> {
        attempt.run(&self.store, &self.waiters, &*self.clock)
    }

    fn resume_attempt(&self, attempt: &mut Attempt) -> Result<(), Abort> {
        attempt.resume(&self.store, &self.waiters, &*self.clock)
    }
}

/// The error of a group that has reached its deadline.
fn gave_up(conflicts: u32) -> Error {
    let detail = format!(
        "the transaction could not commit within {RETRY_LIMIT:?}, because other transactions used its keys, or keys \
         that it read changed or expired ({conflicts} times); nothing was written. Try again, or read fewer keys"
    );
    Error::overloaded(detail, RETRY_LATER_MS)
}

impl JobGroup {
    pub(super) fn new(
        executor: Arc<Executor>,
        members: impl IntoIterator<Item = Member>,
        latched: Option<Latched>,
    ) -> Self {
        let mut attempt = Attempt::new();
        attempt.pending.extend(members);
        attempt.newest_turns = latched.as_ref().map_or(0, |latched| latched.newest_turns);
        Self {
            executor,
            attempt,
            is_slow: latched.is_none(),
            latched,
            refusals: 0,
            upkeep: Upkeep::Allowed,
            first: None,
        }
    }

    /// Makes the first attempt, and commits it if nothing has to be waited for, which is the usual case on a single
    /// server. Otherwise returns the group, to be [`run`](JobGroup::run).
    pub(super) fn run_inline(mut self) -> Option<Self> {
        if self.is_slow {
            return Some(self);
        }
        self.begin_attempt(0, false);
        let ran = self.executor.run_attempt(&mut self.attempt);
        let executor = &self.executor;
        let mode = self.write_mode();
        let must_wait = self.needs_barrier()
            || executor.reservations.any()
            || executor.backpressure.is_on()
            || executor.check_backlog(mode.durability).is_err();
        let written = (ran.is_ok() && !must_wait)
            .then(|| executor.store.write_now(&mut self.attempt.txn.batch, mode));
        match written.flatten() {
            // The batch was not written, so the retry loop can submit it again and handle the error.
            Some(Err(error)) if is_refusal(&error) => {}
            Some(outcome) => {
                self.end_attempt();
                return self.complete(&outcome);
            }
            None => {}
        }
        self.first = Some(ran);
        Some(self)
    }

    pub(super) async fn run(mut self) {
        loop {
            let outcome = self.commit().await;
            let Some(rest) = self.complete(&outcome) else {
                return;
            };
            self = rest;
            tokio::task::yield_now().await;
        }
    }

    /// Gives the jobs of the last attempt their outcome. Returns the group if other jobs are left.
    fn complete(mut self, outcome: &Result<Receipt>) -> Option<Self> {
        debug_assert!(
            outcome.is_err()
                || self.attempt.txn.writes.is_between_steps()
                || planted::is(Bug::HalfTransaction),
            "a committed attempt has left a write out of its batch"
        );
        debug_assert!(
            self.is_slow || self.latched.is_some(),
            "a group holds its latches until it ends"
        );
        self.settle(outcome);
        self.refusals = 0;
        self.upkeep = Upkeep::Allowed;
        // A reply that comes too late counts as a drop. Otherwise every job could begin just before its client leaves,
        // and end just after.
        let is_too_late = |member: &&Member| member.is_overdue() || member.has_waited_in_vain();
        self.attempt.newest_turns += self.attempt.done.iter().filter(is_too_late).count();
        let is_over = self.attempt.pending.is_empty();
        // Release the latches before replying, so that the queued jobs start before these clients' next commands.
        if let Some(mut latched) = self.latched.take_if(|_| is_over) {
            latched.newest_turns = self.attempt.newest_turns;
        }
        if !self.attempt.recheck.is_empty() {
            self.executor
                .recheck(std::mem::take(&mut self.attempt.recheck));
        }
        for member in self.attempt.done.drain(..) {
            member.complete(outcome.clone().map(Some));
        }
        if !is_over {
            return Some(self);
        }
        self.attempt.recycle();
        None
    }

    /// Whether the attempt's results need a read barrier (ReadIndex) before they are returned. A committed write proves
    /// that the read set was current. An attempt without writes, or one that depends on more than its read set, has no
    /// such proof.
    fn needs_barrier(&self) -> bool {
        let Attempt { txn, done, .. } = &*self.attempt;
        (txn.batch.is_empty() || txn.needs_fresh_state)
            && done.iter().any(|member| !member.options.is_fresh)
    }

    fn write_mode(&self) -> WriteMode {
        let Attempt { txn, done, .. } = &*self.attempt;
        let is_sync = done
            .iter()
            .any(|member| member.options.durability == Durability::Sync);
        WriteMode {
            durability: if is_sync {
                Durability::Sync
            } else {
                Durability::Buffered
            },
            is_optimistic: true,
            may_block: txn.may_block || txn.batch.encoded_len() > INLINE_WRITE_BYTES,
            holds_at: txn.holds_at(),
            is_leader_only: done.iter().any(|member| member.options.is_forwarded),
            id: None,
        }
    }

    /// Called after a conflict. If a key that the attempt read has expired since, stops the expiry horizon, so that the
    /// next attempt does not fail in the same way.
    async fn hold_expiry_if_lost(&mut self) -> Option<ExpiryHold> {
        let store = &self.executor.store;
        let first_ms = self.attempt.txn.first_expiry_ms()?;
        if store.expiry_horizon_ms() < first_ms {
            return None;
        }
        let hold = store.hold_expiry();
        // The commit will check expiry against the held time. For a slow job, first advance the horizon to that time,
        // so that the job reads what the commit will see. That costs a log entry, more than repeating a fast job.
        if self.is_slow {
            store.expire_up_to(hold.time_ms()).await;
        }
        Some(hold)
    }

    /// Runs attempts until one commits or fails, or the deadline passes.
    async fn commit(&mut self) -> Result<Receipt> {
        let executor = Arc::clone(&self.executor);
        let mut reservation = None;
        let mut expiry_hold = None;
        let mut conflicts = 0;
        // The deadline is set at the first conflict, or when a wait for reservations first times out.
        let mut deadline = None;
        let mut is_past_deadline = || {
            let now = executor.clock.monotonic();
            now >= *deadline.get_or_insert(now + RETRY_LIMIT)
        };
        // If this node loses leadership, do not forward the batch as it is. Make a new attempt, which leaves out the
        // jobs whose callers have stopped waiting.
        let mut began_as_leader = executor.store.node().is_some_and(|node| node.is_leader());
        loop {
            self.attempt(conflicts).await?;
            if executor.store.is_thawing() {
                executor.store.wait_thawed().await;
                continue;
            }
            let needs_barrier = self.needs_barrier();
            let mut mode = self.write_mode();
            mode.is_leader_only |= began_as_leader;
            let Attempt {
                txn,
                done,
                pending,
                blocked,
                ..
            } = &mut *self.attempt;
            if needs_barrier {
                executor.store.read_barrier(false, None).await?;
                for member in done.iter_mut().chain(&mut *pending).chain(blocked) {
                    member.options.is_fresh = true;
                }
                if txn.needs_fresh_state {
                    continue;
                }
            }
            let reservations = &executor.reservations;
            let own = reservation.as_ref();
            if reservations.any() && reservations.blocks(txn.batch.reader(), own) {
                // Limit the wait: clients may disconnect and deadlines may pass, which only a new attempt notices.
                let admitted =
                    timeout(RESERVATION_POLL, reservations.admit(&mut txn.batch, own)).await;
                if admitted.is_err() && is_past_deadline() {
                    return Err(gave_up(conflicts));
                }
                if admitted.is_err()
                    || done
                        .iter()
                        .any(|member| member.position.is_some() || member.is_abandoned())
                {
                    self.upkeep = Upkeep::Allowed;
                    continue;
                }
            }
            let may_abandon = !txn.batch.is_empty() && pending.is_empty();
            if may_abandon && planted::is(Bug::EarlyReply) {
                done.drain(..).for_each(Member::complete_unvalidated);
            }
            let mut batch = Some(std::mem::take(&mut txn.batch));
            let cancellation = Cancellation::any_of(done.iter().map(|member| &member.cancellation));
            let written = tokio::select! {
                biased;
                written = cancellation.clone().scope(executor.write(&mut batch, mode)) => written,
                () = abandoned(done), if may_abandon => return Err(Error::new(Code::OutcomeUnknown, "no caller waits")),
            };
            match written {
                Err(error) if error.code == Code::ConditionFailed => {
                    let reservation =
                        reservation.get_or_insert_with(|| executor.reservations.begin());
                    if let Some(batch) = &batch {
                        reservation.extend(batch);
                    }
                    conflicts += 1;
                    self.upkeep = Upkeep::Allowed;
                    if is_past_deadline() {
                        return Err(gave_up(conflicts));
                    }
                    if expiry_hold.is_none() {
                        expiry_hold = self.hold_expiry_if_lost().await;
                    }
                    if conflicts > CONFLICTS_WITHOUT_PAUSE {
                        sleep(CONFLICT_PAUSE * (conflicts - CONFLICTS_WITHOUT_PAUSE)).await;
                    } else if conflicts > 1 {
                        tokio::task::yield_now().await;
                    }
                }
                // The next attempt leaves out the jobs that are cancelled.
                Err(error)
                    if matches!(error.code, Code::NoLeader | Code::Overloaded)
                        && cancellation.is_cancelled() =>
                {
                    if is_past_deadline() {
                        return Err(error);
                    }
                }
                Err(error) if error.code == Code::NoLeader && mode.is_leader_only => {
                    began_as_leader = false;
                    conflicts += 1;
                    let done = &mut self.attempt.done;
                    if done.iter().all(|member| member.options.is_forwarded) {
                        return Err(error);
                    }
                    for member in done.extract_if(.., |member| member.options.is_forwarded) {
                        member.complete(Err(error.clone()));
                    }
                }
                Err(error) if error.is_fenced() && self.refusals < MAX_REFUSALS => {
                    self.refusals += 1;
                }
                Err(error) if self.attempt.txn.has_upkeep && is_refusal(&error) => {
                    self.upkeep = Upkeep::Refused;
                }
                Err(error)
                    if is_caused_by_content(&error)
                        && self.attempt.steps > 1
                        && !self.attempt.is_single_step =>
                {
                    self.attempt.is_single_step = true;
                }
                written => return written,
            }
        }
    }

    /// Runs one attempt, on the blocking pool if a job asks for it.
    async fn attempt(&mut self, conflicts: u32) -> Result<()> {
        let mut may_block = self.is_slow;
        let mut is_cold = false;
        let mut cold_retries = ColdRetries::default();
        loop {
            let mut ran = match self.first.take() {
                Some(ran) => ran,
                None => {
                    self.begin_attempt(conflicts, may_block);
                    if may_block {
                        self.attempt_on_pool(is_cold).await?
                    } else {
                        self.executor.run_attempt(&mut self.attempt)
                    }
                }
            };
            while matches!(ran, Err(Abort::Paused)) {
                tokio::task::yield_now().await;
                ran = self.executor.resume_attempt(&mut self.attempt);
            }
            self.end_attempt();
            match ran {
                Ok(()) => return Ok(()),
                Err(Abort::NeedsPool) if !may_block => may_block = true,
                Err(Abort::NeedsDisk) if !may_block => {
                    let is_small = self.attempt.steps == 1 && self.attempt.pending.is_empty();
                    if is_small && cold_retries.wait_for_turn(&*self.executor.clock).await {
                        continue;
                    }
                    may_block = true;
                    is_cold = true;
                }
                Err(Abort::NeedsPool | Abort::NeedsDisk | Abort::Paused) => {
                    return Err(Error::new(
                        Code::Internal,
                        "a job refused the blocking pool",
                    ));
                }
                Err(Abort::Failed(error)) => return Err(error),
            }
        }
    }

    fn begin_attempt(&mut self, conflicts: u32, may_block: bool) {
        self.attempt.reset(&self.executor.waiters);
        let txn = &mut self.attempt.txn;
        let kept = (conflicts > 0 && planted::is(Bug::KeptWriteSet))
            .then(|| std::mem::take(&mut txn.writes));
        txn.clear();
        if let Some(kept) = kept {
            txn.writes = kept;
        }
        debug_assert!(
            txn.batch.is_empty() && txn.batch.conditions().is_empty(),
            "nothing outlives an attempt"
        );
        txn.may_block = may_block;
        txn.is_latched = !self.is_slow;
        txn.conflicts = conflicts;
        txn.was_refused = self.refusals > 0;
        txn.upkeep = self.upkeep;
        txn.version = self.executor.store.version();
    }

    fn end_attempt(&mut self) {
        self.attempt
            .returned
            .drain(..)
            .for_each(|member| member.complete(Ok(None)));
        if self.executor.waiters.any() {
            self.executor.follow_changefeed();
        }
    }

    async fn attempt_on_pool(&mut self, is_cold: bool) -> Result<Result<(), Abort>> {
        let executor = Arc::clone(&self.executor);
        let mut attempt = std::mem::take(&mut self.attempt);
        // The pool charges the attempt's CPU time to the user of the first job.
        let client = attempt
            .pending
            .front()
            .map(|member| member.cancellation.clone());
        // A slow job may never end. When its caller gives up, the group ends without it and writes nothing.
        let slow = attempt.pending.front_mut().filter(|_| self.is_slow);
        let mut reply = slow.and_then(|member| member.reply.take());
        let kind = if self.is_slow {
            WorkKind::Other(Class::named("script"))
        } else if is_cold {
            WorkKind::Small
        } else {
            WorkKind::Write
        };
        let run = self.executor.pool.queue(kind, move || {
            if is_cold {
                attempt.read_ahead(&executor.store);
            }
            let mut ran = executor.run_attempt(&mut attempt);
            while matches!(ran, Err(Abort::Paused)) {
                ran = executor.resume_attempt(&mut attempt);
            }
            (attempt, ran)
        });
        let run = client.unwrap_or_default().scope(run);
        let (attempt, ran) = match &mut reply {
            None => run.await?,
            Some(reply) => tokio::select! {
                biased;
                () = reply.closed() => return Err(self.executor.pool.lost_job()),
                done = run => done?,
            },
        };
        self.attempt = attempt;
        let Attempt {
            done,
            pending,
            returned,
            ..
        } = &mut *self.attempt;
        if let Some(slow) = done
            .iter_mut()
            .chain(pending)
            .chain(returned)
            .find(|member| member.options.is_slow)
        {
            slow.reply = reply;
        }
        Ok(ran)
    }

    /// Handles the jobs that do not share the batch's `outcome`: parks blocked jobs, or returns them after an error.
    /// Afterwards `done` holds only the jobs that get `outcome`.
    fn settle(&mut self, outcome: &Result<Receipt>) {
        let attempt = &mut *self.attempt;
        let waiters = &self.executor.waiters;
        let finished = &mut attempt.done;
        match outcome {
            Ok(_) => {
                for member in attempt.blocked.drain(..) {
                    attempt.recheck.extend(waiters.park(member));
                }
            }
            Err(error) => {
                if finished.iter().any(|member| member.is_woken) {
                    // The commit failed, so the data that a woken job consumed may still exist. Check all blocked jobs
                    // again.
                    attempt.recheck.extend(waiters.select(|_, _| true));
                }
                // Pending jobs have no writes in the batch, so their outcome is known even if that of the batch is not.
                let unaffected = Error::new(Code::NoLeader, &*error.detail);
                let unaffected = if error.code == Code::OutcomeUnknown {
                    &unaffected
                } else {
                    error
                };
                if !is_caused_by_content(error) {
                    attempt
                        .pending
                        .drain(..)
                        .for_each(|member| member.complete(Err(unaffected.clone())));
                }
                attempt
                    .blocked
                    .drain(..)
                    .for_each(|member| member.complete(Ok(None)));
                if error.code != Code::OutcomeUnknown {
                    // The caller of a woken job runs it again, and gets the error only if it persists.
                    let woken = finished.extract_if(.., |member| member.is_woken);
                    woken.for_each(|member| member.complete(Ok(None)));
                }
            }
        }
    }
}

/// Resolves when no caller waits for any of these jobs, for example because their clients have disconnected.
async fn abandoned(members: &mut [Member]) {
    poll_fn(|cx| {
        let mut replies = members
            .iter_mut()
            .filter_map(|member| member.reply.as_mut());
        if replies.all(|reply| reply.poll_closed(cx).is_ready()) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}
