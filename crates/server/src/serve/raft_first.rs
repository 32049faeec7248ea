//! Keeps client connections from starving Raft on a thread that runs both.
//!
//! Tokio runs its tasks in the order in which they woke. So each step of a heartbeat would wait for all connections
//! that have a request. Here, all connections together run for one time slice ([`SLICE`]). The rest then wait in a FIFO
//! queue until the thread has run its other tasks and has polled its sockets and timers.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use firn_common::{BoxFuture, tasks};
use parking_lot::Mutex;
use tokio::time::Instant;

const SLICE: Duration = Duration::from_millis(5);
/// How many waiting connections are woken at a time.
const WOKEN_AT_ONCE: usize = 128;

#[derive(Debug, Default)]
struct State {
    /// The time that connections have used in the current time slice.
    used: Duration,
    /// The wakers of the waiting connections, by their position in the queue.
    waiting: BTreeMap<u64, Waker>,
    last_position: u64,
    /// Whether a task runs [`RaftFirst::begin_slices`].
    has_task: bool,
}

/// The queue of the client connections that wait for a time slice on Raft's thread.
#[derive(Debug, Default)]
pub(super) struct RaftFirst(Mutex<State>);

impl RaftFirst {
    /// Runs a connection.
    pub(super) fn serve(
        self: Arc<Self>,
        mut connection: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let mut position = None;
        Box::pin(poll_fn(move |cx| {
            if !self.admit(&mut position, cx) {
                return Poll::Pending;
            }
            let began = Instant::now();
            let polled = connection.as_mut().poll(cx);
            self.0.lock().used += began.elapsed();
            polled
        }))
    }

    /// Returns whether a connection may run now. If not, queues it, at its earlier `position` if it has one.
    fn admit(self: &Arc<Self>, position: &mut Option<u64>, cx: &Context<'_>) -> bool {
        let mut state = self.0.lock();
        let first = state.waiting.keys().next();
        let is_first = first.is_none_or(|first| position.is_some_and(|own| own < *first));
        if is_first && state.used < SLICE {
            *position = None;
            return true;
        }
        state.last_position += 1;
        let own = *position.get_or_insert(state.last_position);
        state.waiting.insert(own, cx.waker().clone());
        if !std::mem::replace(&mut state.has_task, true) {
            tasks::spawn(Arc::clone(self).begin_slices());
        }
        false
    }

    async fn begin_slices(self: Arc<Self>) {
        loop {
            tokio::task::yield_now().await;
            let mut state = self.0.lock();
            state.used = Duration::ZERO;
            let first = std::iter::from_fn(|| state.waiting.pop_first());
            first
                .take(WOKEN_AT_ONCE)
                .for_each(|(_, waker)| waker.wake());
            if state.waiting.is_empty() {
                state.has_task = false;
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn another_task_runs_between_connections_that_use_up_a_slice() {
        const CONNECTIONS: usize = 20;
        let line = Arc::new(RaftFirst::default());
        let served = Arc::new(Mutex::new(Vec::new()));
        for number in 0..CONNECTIONS {
            let own_line = Arc::clone(&line);
            let served = Arc::clone(&served);
            tasks::spawn(Arc::clone(&line).serve(Box::pin(async move {
                own_line.0.lock().used += SLICE;
                served.lock().push(number);
            })));
        }
        let mut seen = 0;
        while seen < CONNECTIONS {
            tokio::task::yield_now().await;
            let now = served.lock().len();
            assert!(now <= seen + 1, "{now} after {seen}");
            seen = now;
        }
        assert!(served.lock().is_sorted());
    }
}
