//! Runs the steps of a group, and collects their outcomes.
//!
//! **The problem.** A *lone* call shares no work with others, so it costs as much as a request of its own: kilobytes of
//! memory, and tens of microseconds. A small request can have 256 of them. If all started at once, 240 such requests
//! would take half a gigabyte, and keep their event loop from other clients for seconds.
//!
//! # Invariants
//!
//! 1. **A group counts as one request, and may always run one lone call.** Each further one that runs at the same time
//!    reserves its memory. So a group is slower when memory is short, but never stuck.
//! 2. **In one turn of an event loop, all groups together start about as many lone calls as one group has.** Each
//!    starts its share, at least one, and then yields. So a single group starts all at once, and they share a log
//!    entry.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use firn_common::BoxFuture;
use firn_shard::scan::quick::MAX_FOUND_BYTES;
use firn_store::budget::Budget;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Notify, OwnedSemaphorePermit};

use crate::request::group::step::{LoneCall, MAX_CALLS, Outcome, Progress};

/// The memory of a lone call while it runs: its future, and its job in the executor.
const LONE_CALL_BYTES: usize = 8 << 10;

/// The running calls of a group. Dropping this value cancels them, like a client's disconnect.
#[derive(derive_more::Debug)]
#[debug("Outcomes")]
pub struct Outcomes {
    finished: Vec<Outcome>,
    /// The size of the values in `finished`.
    found_bytes: usize,
    /// Whether `finished` has an outcome that must not wait for further lone calls to start.
    is_urgent: bool,
    steps: FuturesUnordered<BoxFuture<'static, Progress>>,
    waiting: VecDeque<LoneCall>,
    running: FuturesUnordered<BoxFuture<'static, Outcome>>,
    /// The memory of each running lone call but one.
    reservations: Vec<OwnedSemaphorePermit>,
    budget: Budget,
    /// The server has one strong reference to this, and so has each group from its first lone call on.
    busy_groups: Weak<()>,
    own_reference: Option<Arc<()>>,
    demand: Arc<Notify>,
}

impl Outcomes {
    pub(super) fn new(
        progress: Progress,
        budget: Budget,
        busy_groups: &Arc<()>,
        demand: Arc<Notify>,
    ) -> Self {
        let mut outcomes = Self {
            finished: Vec::new(),
            found_bytes: 0,
            is_urgent: false,
            steps: FuturesUnordered::new(),
            waiting: VecDeque::new(),
            running: FuturesUnordered::new(),
            reservations: Vec::new(),
            budget,
            busy_groups: Arc::downgrade(busy_groups),
            own_reference: None,
            demand,
        };
        outcomes.add(progress);
        outcomes
    }

    /// The signal for flow control. Call `notify_one` on it whenever all outcomes so far have been sent to the client.
    /// After gets have returned many bytes, further gets wait for that signal, so that replies do not pile up in
    /// memory.
    pub fn demand(&self) -> Arc<Notify> {
        Arc::clone(&self.demand)
    }

    /// Whether all outcomes have been taken.
    pub fn is_done(&self) -> bool {
        self.finished.is_empty()
            && self.steps.is_empty()
            && self.waiting.is_empty()
            && self.running.is_empty()
    }

    /// Waits for an outcome, and returns those that are known by then. The result is empty only after the last.
    ///
    /// It returns early once they hold many bytes, so that the caller can count that memory before more is read.
    pub async fn next(&mut self) -> Vec<Outcome> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Vec<Outcome>> {
        while self.has_room()
            && let Poll::Ready(Some(progress)) = self.steps.poll_next_unpin(cx)
        {
            self.add(progress);
        }
        let is_starting = self.start_share() && !self.waiting.is_empty();
        while self.has_room()
            && let Poll::Ready(Some(outcome)) = self.running.poll_next_unpin(cx)
        {
            self.found_bytes += outcome.found_bytes();
            self.finished.push(outcome);
        }
        self.reservations
            .truncate(self.running.len().saturating_sub(1));
        // Lone calls that finish at once are answered together, because each piece of a reply costs a system call.
        if is_starting && !self.is_urgent && self.has_room() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if self.finished.is_empty() && !self.is_done() {
            return Poll::Pending;
        }
        self.found_bytes = 0;
        self.is_urgent = false;
        Poll::Ready(std::mem::take(&mut self.finished))
    }

    fn has_room(&self) -> bool {
        self.found_bytes < MAX_FOUND_BYTES
    }

    fn add(&mut self, mut progress: Progress) {
        self.found_bytes += progress
            .finished
            .iter()
            .map(Outcome::found_bytes)
            .sum::<usize>();
        self.is_urgent |= !progress.finished.is_empty();
        self.finished.append(&mut progress.finished);
        self.steps.extend(progress.next);
        self.waiting.extend(progress.lone_calls);
    }

    /// Starts this group's share of the lone calls of one turn. Returns whether it has started any.
    fn start_share(&mut self) -> bool {
        if self.waiting.is_empty() {
            return false;
        }
        if self.own_reference.is_none() {
            self.own_reference = self.busy_groups.upgrade();
        }
        let group_count = self.busy_groups.strong_count().saturating_sub(1);
        let share = MAX_CALLS.div_ceil(group_count.max(1));
        let mut started = 0;
        while started < share && self.start_lone_call() {
            started += 1;
        }
        started > 0
    }

    /// Returns `false` if no call waits, or if there is no memory for it.
    fn start_lone_call(&mut self) -> bool {
        if self.waiting.is_empty() {
            return false;
        }
        if !self.running.is_empty() {
            let Some(reservation) = self.budget.try_reserve_for_speed(LONE_CALL_BYTES) else {
                return false;
            };
            self.reservations.push(reservation);
        }
        self.running
            .extend(self.waiting.pop_front().map(|start| start()));
        true
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Waker;

    use firn_api::limits::Limits;
    use tokio::sync::Semaphore;

    use super::*;
    use crate::request::group::step::Answer;

    const CALLS: usize = 100;

    /// What the groups of a server share. Each call counts its start, and then waits for a permit of `gate`.
    struct Server {
        budget: Budget,
        busy_groups: Arc<()>,
        started: Arc<AtomicUsize>,
        gate: Arc<Semaphore>,
    }

    impl Server {
        fn new() -> Self {
            Self {
                budget: Budget::new(&Limits::default()),
                busy_groups: Arc::default(),
                started: Arc::default(),
                gate: Arc::new(Semaphore::new(0)),
            }
        }

        fn group(&self) -> Outcomes {
            let mut progress = Progress::default();
            for index in 0..CALLS {
                let started = Arc::clone(&self.started);
                let gate = Arc::clone(&self.gate);
                progress.then_alone(move || async move {
                    started.fetch_add(1, Ordering::Relaxed);
                    gate.acquire().await.unwrap().forget();
                    let result = Ok(Answer::default());
                    Outcome {
                        index,
                        name: "put",
                        result,
                    }
                });
            }
            Outcomes::new(
                progress,
                self.budget.clone(),
                &self.busy_groups,
                Arc::default(),
            )
        }

        fn started(&self) -> usize {
            self.started.load(Ordering::Relaxed)
        }
    }

    fn poll(outcomes: &mut Outcomes) -> Vec<Outcome> {
        match outcomes.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(finished) => finished,
            Poll::Pending => Vec::new(),
        }
    }

    #[test]
    fn a_single_group_starts_all_its_calls_and_reserves_their_memory() {
        let server = Server::new();
        let mut outcomes = server.group();
        assert!(poll(&mut outcomes).is_empty());
        assert_eq!(server.started(), CALLS);
        assert_eq!(server.budget.buffer_bytes(), (CALLS - 1) * LONE_CALL_BYTES);
        server.gate.add_permits(CALLS);
        assert_eq!(poll(&mut outcomes).len(), CALLS);
        assert_eq!(server.budget.buffer_bytes(), 0);
        assert!(outcomes.is_done());
    }

    #[test]
    fn without_memory_a_group_runs_one_call_after_the_other() {
        let server = Server::new();
        let reserve = || server.budget.try_reserve_for_speed(LONE_CALL_BYTES);
        let _others = Vec::from_iter(std::iter::from_fn(reserve));
        let mut outcomes = server.group();
        for turn in 1..=CALLS {
            assert!(poll(&mut outcomes).is_empty());
            assert!(poll(&mut outcomes).is_empty());
            assert_eq!(server.started(), turn);
            server.gate.add_permits(1);
            assert_eq!(poll(&mut outcomes).len(), 1);
        }
        assert!(outcomes.is_done());
    }

    #[test]
    fn among_many_groups_one_starts_a_call_in_each_turn_and_answers_them_together() {
        let server = Server::new();
        let _other_groups = vec![Arc::clone(&server.busy_groups); MAX_CALLS];
        server.gate.add_permits(CALLS);
        let mut outcomes = server.group();
        for turn in 1..CALLS {
            assert!(poll(&mut outcomes).is_empty());
            assert_eq!(server.started(), turn);
        }
        assert_eq!(poll(&mut outcomes).len(), CALLS);
    }
}
