//! One attempt of a group: runs steps on one write set until all have run or the attempt is full.
//!
//! After each step, the jobs that wait for the keys that it wrote run in the same attempt, longest waiter first. So a
//! push serves a blocked client before the pusher's next command runs, and both share one log entry.

use std::cell::Cell;
use std::collections::VecDeque;
use std::time::Duration;

use firn_io::clock::Clock;
use firn_replica::planted::{
    Bug, {self},
};

use crate::backend::Backend;
use crate::error::{Error, Result};
use crate::line::too_late;
use crate::txn::job::{Awaited, JobStep, Member, Txn};
use crate::txn::waiters::{KeyName, Waiters};

/// An attempt takes no further step once its batch has this many bytes or conditions.
const MAX_BYTES: usize = 1 << 20;
const MAX_CONDITIONS: usize = 4_096;
/// An attempt runs in slices of this length, so that an event loop stays responsive.
const SLICE_TIME: Duration = Duration::from_millis(5);
/// The maximum number of time slices of one attempt on a cluster node. A Raft commit is slow and holds the latches, so
/// it should cover many steps. On a standalone server, an attempt has one slice.
const SLICES_ON_NODE: u32 = 6;
/// An attempt takes no further step once its results have this many bytes.
const MAX_RESULT_BYTES: usize = 8 << 20;
/// An attempt takes no further step once it has written this many bytes of values. That includes values that a step has
/// overwritten, which use memory but never reach the batch.
const MAX_WRITTEN_BYTES: usize = 4 << 20;
/// The clock is read only once in this many steps, to check whether the time slice is used up.
const CLOCK_INTERVAL: usize = 4;

/// Why an attempt has stopped before its end.
pub(super) enum Abort {
    /// It has used up a slice, and must be [resumed](Attempt::resume).
    Paused,
    NeedsPool,
    NeedsDisk,
    Failed(Error),
}

/// The jobs of a group, by their progress in the current attempt.
#[derive(Default)]
pub(super) struct Attempt {
    pub(super) txn: Txn,
    /// Jobs that have not run.
    pub(super) pending: VecDeque<Member>,
    /// How often the newest pending job goes next, as in a [`Lane`](crate::line::Lane).
    pub(super) newest_turns: usize,
    /// Jobs that have a result if the attempt commits.
    pub(super) done: Vec<Member>,
    /// Jobs that found no data and must wait for it. Jobs that this attempt has woken are parked again instead.
    pub(super) blocked: Vec<Member>,
    /// Jobs that go back to their callers without a result.
    pub(super) returned: Vec<Member>,
    /// Keys whose blocked jobs this attempt does not run. A new group will run those jobs.
    pub(super) recheck: Vec<KeyName>,
    /// Whether the attempt ends after one step, so that a failure of the batch hits only the step that causes it.
    pub(super) is_single_step: bool,
    /// The number of steps that have run.
    pub(super) steps: usize,
    /// The slices that may follow the current one.
    slices_left: u32,
    /// Set while the attempt is paused in the middle of a job: that job, and the value of `steps` after its last step.
    paused: Option<(Member, usize)>,
    /// When the slice began, and whether it is used up.
    began: Duration,
    is_late: bool,
}

thread_local! {
    /// An empty `Attempt` left by the last group on this thread, so that the next group can reuse its allocations.
    static SPARE: Cell<Option<Box<Attempt>>> = const { Cell::new(None) };
}

impl Attempt {
    /// An attempt without jobs.
    pub(super) fn new() -> Box<Self> {
        SPARE.take().unwrap_or_default()
    }

    /// Keeps the memory for the next group. All jobs must have left.
    pub(super) fn recycle(mut self: Box<Self>) {
        self.txn.clear();
        self.is_single_step = false;
        SPARE.set(Some(self));
    }

    /// Discards all results. The group's own jobs will run again, and woken jobs wait again.
    pub(super) fn reset(&mut self, waiters: &Waiters) {
        for member in self.done.drain(..).chain(self.blocked.drain(..)).rev() {
            if member.is_woken {
                self.recheck.extend(waiters.park(member))
            } else {
                self.pending.push_front(member)
            }
        }
    }

    /// Prefetches what the pending jobs will read, so that the latches are held for the time of a few disk reads.
    /// Blocks.
    pub(super) fn read_ahead(&self, store: &Backend) {
        store.read_ahead(|stage, plan| {
            for member in &self.pending {
                member.job.plan_reads(stage, plan);
            }
        });
    }

    /// Runs the pending jobs.
    pub(super) fn run(
        &mut self,
        store: &Backend,
        waiters: &Waiters,
        clock: &dyn Clock,
    ) -> Result<(), Abort> {
        self.steps = 0;
        self.slices_left = store.node().map_or(0, |_| SLICES_ON_NODE - 1);
        self.run_slice(store, waiters, clock)
    }

    /// Goes on after [`Abort::Paused`].
    pub(super) fn resume(
        &mut self,
        store: &Backend,
        waiters: &Waiters,
        clock: &dyn Clock,
    ) -> Result<(), Abort> {
        self.slices_left -= 1;
        self.run_slice(store, waiters, clock)
    }

    /// Runs jobs for one time slice. Time is frozen meanwhile, so all reads of the slice agree on what has expired.
    fn run_slice(
        &mut self,
        store: &Backend,
        waiters: &Waiters,
        clock: &dyn Clock,
    ) -> Result<(), Abort> {
        let db = store.db();
        let _frozen = (!self.txn.may_block).then(|| db.freeze_time());
        let _pinned = self.txn.may_block.then(|| db.freeze_and_pin_time());
        self.began = clock.monotonic();
        self.is_late = false;
        if let Some((member, own_end)) = self.paused.take() {
            self.run_steps(member, Some(own_end), waiters, clock)?;
            self.wake(waiters, clock)?;
        }
        while !self.is_full() && !self.pending.is_empty() {
            if self.is_late {
                return Err(Abort::Paused);
            }
            let Some(member) = self.take_next() else {
                break;
            };
            if let Some(later) = self.run_job(member, waiters, clock)? {
                self.pending.push_front(later);
                break;
            }
            self.wake(waiters, clock)?;
        }
        self.txn.require_scans();
        self.txn.mark_removal();
        Ok(())
    }

    /// Takes the next pending job that somebody awaits, and drops others on the way.
    fn take_next(&mut self) -> Option<Member> {
        loop {
            let member = if self.newest_turns > 0 && !self.is_single_step {
                let newest = self.pending.pop_back()?;
                self.newest_turns -= 1;
                newest
            } else {
                self.pending.pop_front()?
            };
            if member.is_overdue() {
                member.complete(Err(too_late()));
            } else if !member.has_waited_in_vain() {
                return Some(member);
            }
            self.newest_turns += 1;
        }
    }

    fn is_full(&self) -> bool {
        let batch = &self.txn.batch;
        let is_large = batch.encoded_len() >= MAX_BYTES
            || batch.conditions().len() >= MAX_CONDITIONS
            || self.txn.writes.value_bytes() >= MAX_WRITTEN_BYTES;
        self.steps > 0
            && (self.is_single_step
                || self.is_late && self.slices_left == 0
                || is_large
                || self.txn.result_bytes >= MAX_RESULT_BYTES)
    }

    /// Runs the steps of one job, and adds the job to `done`, `blocked` or `returned`. Returns the job instead if it
    /// must wait for the next attempt.
    fn run_job(
        &mut self,
        member: Member,
        waiters: &Waiters,
        clock: &dyn Clock,
    ) -> Result<Option<Member>, Abort> {
        if member.is_abandoned() {
            return Ok(None);
        }
        self.run_steps(member, None, waiters, clock)
    }

    /// Like [`Attempt::run_job`], but can also continue a paused job. `own_end` is then the value of `self.steps` after
    /// the job's last step. It shows whether woken jobs have run since that step.
    fn run_steps(
        &mut self,
        mut member: Member,
        mut own_end: Option<usize>,
        waiters: &Waiters,
        clock: &dyn Clock,
    ) -> Result<Option<Member>, Abort> {
        let earlier_writes = self.txn.batch.len();
        let outcome = loop {
            self.txn.writes.begin_step(own_end == Some(self.steps));
            let step = member.job.step(&mut self.txn, own_end.is_none());
            self.steps += 1;
            let step_end = self.steps;
            own_end = Some(step_end);
            if self.steps.is_multiple_of(CLOCK_INTERVAL) {
                self.is_late = clock.monotonic().saturating_sub(self.began) >= SLICE_TIME;
            }
            match step {
                JobStep::More => match self.wake(waiters, clock) {
                    Ok(()) if self.is_full() => {
                        break member.job.finish(&mut self.txn).map_err(Abort::Failed);
                    }
                    Ok(()) if self.is_late => {
                        self.paused = Some((member, step_end));
                        return Err(Abort::Paused);
                    }
                    Ok(()) => continue,
                    aborted => break aborted,
                },
                JobStep::Done => break member.job.finish(&mut self.txn).map_err(Abort::Failed),
                JobStep::NeedsPool => break Err(Abort::NeedsPool),
                JobStep::NeedsDisk => break Err(Abort::NeedsDisk),
                JobStep::Later => return Ok(Some(member)),
                JobStep::Return => self.returned.push(member),
                JobStep::Blocked if member.is_woken => self.recheck.extend(waiters.park(member)),
                JobStep::Blocked => {
                    if let Some((position, keys)) = member.position.zip(member.job.wait_keys()) {
                        waiters.enqueue(position, keys);
                    }
                    self.blocked.push(member);
                }
            }
            return Ok(None);
        };
        let only_reads = earlier_writes > 0 && earlier_writes == self.txn.batch.len();
        if planted::is(Bug::DirtyRead) && only_reads && outcome.is_ok() {
            member.complete_unvalidated();
            return Ok(None);
        }
        self.done.push(member);
        outcome.map(|()| None)
    }

    /// Runs the waiters of the keys that have changed, and of the keys that those waiters change.
    fn wake(&mut self, waiters: &Waiters, clock: &dyn Clock) -> Result<(), Abort> {
        let mut keys = VecDeque::from(std::mem::take(&mut self.txn.recheck));
        loop {
            let changed = self.txn.writes.take_changed();
            if !waiters.any() {
                return Ok(());
            }
            keys.extend(waiters.filter(changed));
            let Some(key) = keys.pop_front() else {
                return Ok(());
            };
            self.wake_key(key, waiters, clock)?;
        }
    }

    /// Runs the waiters of one key, longest waiter first.
    fn wake_key(
        &mut self,
        key: KeyName,
        waiters: &Waiters,
        clock: &dyn Clock,
    ) -> Result<(), Abort> {
        let mut after = None;
        let mut is_taken = false;
        loop {
            let is_absent = self.txn.writes.is_known_absent(&key.0, &key.1);
            let may_end = |awaited| match awaited {
                Awaited::Data => !is_absent,
                Awaited::Change => true,
                Awaited::Absence => !is_taken,
            };
            let Some((position, awaited)) = waiters.next(&key, after, may_end) else {
                return Ok(());
            };
            let is_behind = after.replace(position).is_some();
            let is_large = self.txn.batch.encoded_len() >= MAX_BYTES
                || self.txn.result_bytes >= MAX_RESULT_BYTES;
            // If the attempt is full, leave the other waiters to another group. The longest waiter is always served,
            // even after a large push.
            if is_large && is_behind {
                self.recheck.push(key);
                return Ok(());
            }
            let is_it = |member: &Member| member.position == Some(position);
            let member = match self.blocked.iter().position(is_it) {
                Some(at) => Some(self.blocked.remove(at)),
                None if self.done.iter().chain(&self.pending).any(is_it) => None,
                None => waiters.claim(position).map(|member| Member {
                    is_woken: true,
                    ..member
                }),
            };
            let Some(member) = member else { continue };
            if awaited == Awaited::Absence {
                // A key that is created for nobody would keep all other waiters out until it expires.
                member.cancellation.cancel_if_client_left();
            }
            if member.is_abandoned() {
                continue;
            }
            let ended_jobs = self.done.len() + self.returned.len();
            // A blocked job has one step, so this does not recurse.
            if let Some(later) = self.run_steps(member, None, waiters, clock)? {
                self.returned.push(later);
            }
            let is_still_blocked = ended_jobs == self.done.len() + self.returned.len();
            is_taken |= is_still_blocked && awaited == Awaited::Absence;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use firn_engine::Durability;

    use super::*;
    use crate::access::Caller;
    use crate::store::Store;
    use crate::txn::job::{Job, JobOptions};

    /// Writes a key in each step. A slice has time for [`CLOCK_INTERVAL`] of them.
    struct Slow {
        store: Arc<Store>,
        steps: usize,
        done: usize,
    }

    impl Job for Slow {
        fn step(&mut self, txn: &mut Txn, is_first: bool) -> JobStep {
            assert_eq!(is_first, self.done == 0);
            self.store.clock().sleep(SLICE_TIME / CLOCK_INTERVAL as u32);
            let namespace = self.store.default_namespace(&Caller::UNRESTRICTED);
            txn.batch.put(&namespace, b"key", b"", None).unwrap();
            self.done += 1;
            if self.done < self.steps {
                JobStep::More
            } else {
                JobStep::Done
            }
        }
    }

    /// Runs jobs with these numbers of steps. Returns the size of the batch after each slice, and the jobs left.
    fn run_slices(slices: u32, jobs: &[usize]) -> (Vec<usize>, usize) {
        let store = crate::testing::store().unwrap();
        let member = |&steps: &usize| Member {
            job: Box::new(Slow {
                store: Arc::clone(&store),
                steps,
                done: 0,
            }),
            options: JobOptions {
                durability: Durability::Sync,
                is_fresh: false,
                is_slow: false,
                waits_since_ms: None,
                is_forwarded: false,
            },
            reply: None,
            cancellation: Default::default(),
            runtime: None,
            position: None,
            is_woken: false,
        };
        let mut attempt = Attempt {
            pending: jobs.iter().map(member).collect(),
            slices_left: slices,
            ..Attempt::default()
        };
        let mut sizes = Vec::new();
        loop {
            let ran = attempt.resume(&store.backend, &Waiters::default(), store.clock());
            sizes.push(attempt.txn.batch.len());
            if !matches!(ran, Err(Abort::Paused)) {
                assert!(ran.is_ok());
                assert_eq!(attempt.done.len() + attempt.pending.len(), jobs.len());
                return (sizes, attempt.pending.len());
            }
        }
    }

    #[test]
    fn an_attempt_pauses_within_and_between_jobs_and_keeps_its_batch() {
        assert_eq!(run_slices(6, &[6, 2, 3]), (vec![4, 8, 11], 0));
        assert_eq!(run_slices(2, &[100, 1]), (vec![4, 8], 1));
        assert_eq!(run_slices(1, &[100, 1]), (vec![4], 1));
    }
}
