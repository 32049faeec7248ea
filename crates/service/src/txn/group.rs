//! The life of a group: attempt, validate, commit, and retry on a conflict. This is the only retry loop.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::Durability;
use firn_replica::planted::{self, Bug};
use tokio::time::timeout;

use crate::error::{Error, Result};
use crate::store::batch::Batch;
use crate::store::write::{INLINE_WRITE_BYTES, Receipt, WriteMode};
use crate::txn::attempt::{Abort, Attempt};
use crate::txn::executor::{Executor, Latched};
use crate::txn::job::{Member, Txn};

/// Initial capacity of an attempt's batch, in bytes.
const BATCH_BYTES: usize = 1 << 10;
/// How long a finished attempt waits for the reservations of others before it is repeated.
const RESERVATION_POLL: Duration = Duration::from_millis(500);

/// Jobs that run together.
struct Group {
    executor: Arc<Executor>,
    attempt: Attempt,
    is_slow: bool,
}

/// Runs jobs until each has a result or is blocked. A slow job has no latches.
pub(super) async fn run(
    executor: Arc<Executor>,
    members: Vec<Member>,
    mut latched: Option<Latched>,
) {
    let mut group = Group {
        executor,
        attempt: Attempt::default(),
        is_slow: latched.is_none(),
    };
    group.attempt.pending = members.into();
    loop {
        let outcome = group.commit().await;
        let finished = group.settle(&outcome);
        let is_over = group.attempt.pending.is_empty();
        if is_over {
            // The next group starts before any client can send its next command.
            drop(latched.take());
        }
        group
            .executor
            .recheck(std::mem::take(&mut group.attempt.recheck));
        for member in finished {
            member.complete(outcome.clone().map(Some));
        }
        if is_over {
            return;
        }
        tokio::task::yield_now().await;
    }
}

/// Whether an error is caused by what a batch contains, and so may not apply to each of its steps.
pub(crate) fn is_caused_by_content(error: &Error) -> bool {
    error.code == Code::DiskFull || error.code.http_status() < 500
}

impl Group {
    /// Runs attempts until one commits or fails.
    async fn commit(&mut self) -> Result<Receipt> {
        let executor = Arc::clone(&self.executor);
        let (mut reservation, mut conflicts) = (None, 0);
        loop {
            self.attempt(conflicts).await?;
            let Attempt {
                txn,
                done,
                pending,
                blocked,
                ..
            } = &mut self.attempt;
            // A commit proves that the read set is current. Anything else needs a read barrier.
            let needs_barrier = (txn.batch.is_empty() || txn.needs_fresh_state)
                && done.iter().any(|member| !member.options.is_fresh);
            if needs_barrier {
                executor.store.read_barrier(false, None).await?;
                for member in done.iter_mut().chain(&mut *pending).chain(blocked) {
                    member.options.is_fresh = true;
                }
                if txn.needs_fresh_state {
                    continue;
                }
            }
            let is_sync = done
                .iter()
                .any(|member| member.options.durability == Durability::Sync);
            let mode = WriteMode {
                durability: if is_sync {
                    Durability::Sync
                } else {
                    Durability::Buffered
                },
                is_optimistic: true,
                may_block: txn.may_block || txn.batch.encoded_len() > INLINE_WRITE_BYTES,
            };
            let (reservations, own) = (&executor.reservations, reservation.as_ref());
            if reservations.any() && reservations.blocks(txn.batch.reader(), own) {
                // Meanwhile clients leave and deadlines pass, which only a new attempt notices.
                let admitted =
                    timeout(RESERVATION_POLL, reservations.admit(&mut txn.batch, own)).await;
                if admitted.is_err() || done.iter().any(|member| member.turn.is_some()) {
                    continue;
                }
            }
            let may_abandon = !txn.batch.is_empty() && pending.is_empty();
            if may_abandon && planted::is(Bug::EarlyReply) {
                done.drain(..).for_each(Member::complete_unvalidated);
            }
            let mut batch = Some(std::mem::take(&mut txn.batch));
            let written = tokio::select! {
                biased;
                written = executor.write(&mut batch, mode) => written,
                () = abandoned(done), if may_abandon => return Err(Error::new(Code::OutcomeUnknown, "no caller waits")),
            };
            match written {
                Err(error) if error.code == Code::ConditionFailed => {
                    let reservation =
                        reservation.get_or_insert_with(|| executor.reservations.begin());
                    reservation.extend(batch.as_ref().map_or(&[], Batch::conditions));
                    conflicts += 1;
                    if conflicts > 1 {
                        tokio::task::yield_now().await;
                    }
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
        let (is_latched, mut may_block) = (!self.is_slow, self.is_slow);
        loop {
            self.attempt.reset(&self.executor.waiters);
            let mut txn = Txn {
                batch: Batch::with_capacity(BATCH_BYTES),
                may_block,
                is_latched,
                conflicts,
                ..Txn::default()
            };
            if conflicts > 0 && planted::is(Bug::KeptWriteSet) {
                txn.writes = std::mem::take(&mut self.attempt.txn.writes);
            }
            let ran = match may_block {
                true => self.attempt_on_pool(txn).await?,
                false => self
                    .attempt
                    .run(txn, &self.executor.waiters, &*self.executor.clock),
            };
            self.attempt
                .returned
                .drain(..)
                .for_each(|member| member.complete(Ok(None)));
            if self.executor.waiters.any() {
                self.executor.follow_changefeed();
            }
            match ran {
                Ok(()) => return Ok(()),
                Err(Abort::NeedsPool) if !may_block => may_block = true,
                Err(Abort::NeedsPool) => {
                    return Err(Error::new(
                        Code::Internal,
                        "a job refused the blocking pool",
                    ));
                }
                Err(Abort::Failed(error)) => return Err(error),
            }
        }
    }

    async fn attempt_on_pool(&mut self, txn: Txn) -> Result<Result<(), Abort>> {
        let (executor, mut attempt) = (
            Arc::clone(&self.executor),
            std::mem::take(&mut self.attempt),
        );
        // A slow job may never end. When its caller gives up, the group ends without it and writes nothing.
        let slow = attempt.pending.front_mut().filter(|_| self.is_slow);
        let mut reply = slow.and_then(|member| member.reply.take());
        let run = self.executor.pool.run(move || {
            let ran = attempt.run(txn, &executor.waiters, &*executor.clock);
            (attempt, ran)
        });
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
        } = &mut self.attempt;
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

    /// Parks the jobs that stay blocked, and returns those that get `outcome`.
    fn settle(&mut self, outcome: &Result<Receipt>) -> Vec<Member> {
        let (attempt, waiters) = (&mut self.attempt, &self.executor.waiters);
        let mut finished = std::mem::take(&mut attempt.done);
        match outcome {
            Ok(_) => {
                for member in attempt.blocked.drain(..) {
                    attempt.recheck.extend(waiters.park(member));
                }
            }
            Err(error) => {
                if finished.iter().any(|member| member.is_woken) {
                    // The data that a woken job took may still be there for the next waiter.
                    attempt.recheck.extend(waiters.select(|_, _| true));
                }
                // These jobs have written nothing, whatever became of the batch.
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
        finished
    }
}

/// Resolves when no caller waits for any of these jobs, for example because their clients have disconnected.
async fn abandoned(members: &mut [Member]) {
    poll_fn(|cx| {
        let mut replies = members
            .iter_mut()
            .filter_map(|member| member.reply.as_mut());
        match replies.all(|reply| reply.poll_closed(cx).is_ready()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    })
    .await;
}
