//! Decides which request gets the next connection.
//!
//! A client must bound its connections, so requests wait. With one queue, slow requests would take all connections and
//! stop every other call (head-of-line blocking). So this is fair queuing with a guaranteed minimum. There is a queue
//! for each [`Kind`] of request, and in a sharded store for each node to which requests are routed.
//!
//! 1. While fewer than `connections` requests are in flight, any request may begin.
//! 2. Connections that become free go to the waiting queues round robin.
//! 3. A queue that has no request in flight may always send one.
//!
//! For example, 60 slow scans hold all connections, and 1,000 more wait. A get still begins at once, by rule 3. Further
//! gets follow it, and also get every second connection that a scan frees, by rule 2.
//!
//! By rule 3, a client can exceed `connections` by one for each queue. Probes, watches, mirrors and waits for locks do
//! not queue: they have connections of their own. The clients in all languages have these queues.
//!
//! A shard that is down delays the calls for other shards only briefly:
//!
//! | A call for that shard | Holds a connection |
//! |---|---|
//! | in a group | No. It is refused at once, and retried later. |
//! | sent alone | Yes, so such calls can fill their queue. After 2 s, the server refuses all but eight of them. |
//! | a batch that writes in several shards | Yes, for up to `cluster.request_timeout`. |

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

use crate::task::locked;

/// While fewer requests than this are in flight, calls are not grouped: grouping would cost more than it saves.
const FEW_REQUESTS: usize = 4;

/// The kinds of requests, each of which has its own queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Gets of one key.
    Get,
    /// Puts and deletes of one key.
    Write,
    /// Continues a snapshot or a transaction, or retries a write whose outcome is unknown. If these requests queued
    /// behind a burst of new calls, many snapshots would stay open, and the write could become too old to retry.
    FollowUp,
    /// Renews a lock.
    Renewal,
    Other,
}

/// Names a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct QueueId {
    pub(super) kind: Kind,
    /// The node to which the requests are routed. `None` for the given addresses.
    pub(super) node: Option<Arc<str>>,
}

#[derive(Debug)]
struct Queue {
    id: QueueId,
    requests_out: usize,
    waiters: VecDeque<oneshot::Sender<Permit>>,
}

impl Queue {
    /// Forgets the waiters at the front that were cancelled.
    fn drop_cancelled(&mut self) {
        while self.waiters.front().is_some_and(oneshot::Sender::is_closed) {
            self.waiters.pop_front();
        }
    }
}

/// The state of all queues. Invariant: a queue has waiters only while `may_send` is false for it.
#[derive(Debug)]
struct State {
    connections: usize,
    requests_out: usize,
    /// Queues are never removed, so an index stays valid.
    queues: Vec<Queue>,
    /// The index of the queue that is offered the next free connection.
    next_queue: usize,
}

impl State {
    fn index_of(&mut self, id: &QueueId) -> usize {
        if let Some(index) = self.queues.iter().position(|queue| queue.id == *id) {
            return index;
        }
        self.queues.push(Queue {
            id: id.clone(),
            requests_out: 0,
            waiters: VecDeque::new(),
        });
        self.queues.len() - 1
    }

    fn may_send(&self, index: usize) -> bool {
        self.requests_out < self.connections || self.queues[index].requests_out == 0
    }

    fn may_begin_at_once(&self, index: usize) -> bool {
        self.may_send(index) && self.queues[index].waiters.is_empty()
    }

    fn begin_request(&mut self, index: usize) {
        self.requests_out += 1;
        self.queues[index].requests_out += 1;
    }

    fn end_request(&mut self, index: Option<usize>) {
        self.requests_out -= 1;
        if let Some(index) = index {
            self.queues[index].requests_out -= 1;
        }
    }

    /// Begins the request of the next waiter that may send. Returns that waiter and the index of its queue.
    fn admit_next(&mut self) -> Option<(oneshot::Sender<Permit>, usize)> {
        let count = self.queues.len();
        for step in 0..count {
            let index = (self.next_queue + step) % count;
            if !self.may_send(index) {
                continue;
            }
            self.queues[index].drop_cancelled();
            let Some(waiter) = self.queues[index].waiters.pop_front() else {
                continue;
            };
            // Advance the round robin only for a request within the limit. One that uses its queue's guaranteed extra
            // connection takes nothing from the other queues.
            if self.requests_out < self.connections {
                self.next_queue = index + 1;
            }
            self.begin_request(index);
            return Some((waiter, index));
        }
        None
    }
}

/// The queues of a client and its clones.
#[derive(Clone, Debug)]
pub(super) struct Dispatcher(Arc<Mutex<State>>);

impl Dispatcher {
    pub(super) fn new(connections: usize) -> Self {
        Self(Arc::new(Mutex::new(State {
            connections,
            requests_out: 0,
            queues: Vec::new(),
            next_queue: 0,
        })))
    }

    /// Returns a permit if few requests are in flight and a connection is free. The request is not charged to any
    /// queue. It may hang on a dead shard, and would then block the one request that its queue may always send.
    pub(super) fn admit_if_quiet(&self) -> Option<Permit> {
        let mut state = locked(&self.0);
        if state.requests_out >= FEW_REQUESTS.min(state.connections) {
            return None;
        }
        state.requests_out += 1;
        Some(self.permit(None))
    }

    /// Waits until a request in the queue `id` may be sent. Dropping the future leaves the queue.
    pub(super) async fn admit(&self, id: &QueueId) -> Permit {
        loop {
            let admitted = {
                let mut state = locked(&self.0);
                let index = state.index_of(id);
                state.queues[index].drop_cancelled();
                if state.may_begin_at_once(index) {
                    state.begin_request(index);
                    return self.permit(Some(index));
                }
                let (waiter, admitted) = oneshot::channel();
                state.queues[index].waiters.push_back(waiter);
                admitted
            };
            // Only cancelled waiters are dropped without a permit, so the loop runs once.
            if let Ok(permit) = admitted.await {
                return permit;
            }
        }
    }

    fn permit(&self, queue: Option<usize>) -> Permit {
        Permit {
            dispatcher: self.clone(),
            queue,
        }
    }
}

/// The right to have one request in flight. Dropping the permit admits the next waiting request.
pub(super) struct Permit {
    dispatcher: Dispatcher,
    queue: Option<usize>,
}

impl std::fmt::Debug for Permit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Permit")
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = locked(&self.dispatcher.0);
        state.end_request(self.queue);
        let admitted = Vec::from_iter(std::iter::from_fn(|| state.admit_next()));
        // Unlock before sending. If a waiter has just been cancelled, its permit is dropped here, which locks the state
        // again.
        drop(state);
        for (waiter, queue) in admitted {
            drop(waiter.send(self.dispatcher.permit(Some(queue))));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    type Waiter = Pin<Box<dyn Future<Output = Permit>>>;

    fn queue(kind: Kind) -> QueueId {
        QueueId { kind, node: None }
    }

    fn poll(waiter: &mut Waiter) -> Option<Permit> {
        match waiter
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
        {
            Poll::Ready(permit) => Some(permit),
            Poll::Pending => None,
        }
    }

    fn ask(dispatcher: &Dispatcher, id: QueueId) -> Waiter {
        let dispatcher = dispatcher.clone();
        Box::pin(async move { dispatcher.admit(&id).await })
    }

    fn admitted(dispatcher: &Dispatcher, kind: Kind) -> Permit {
        poll(&mut ask(dispatcher, queue(kind))).unwrap()
    }

    fn waiting(dispatcher: &Dispatcher, kind: Kind) -> Waiter {
        let mut waiter = ask(dispatcher, queue(kind));
        assert!(poll(&mut waiter).is_none());
        waiter
    }

    #[test]
    fn a_queue_without_a_request_out_may_always_send_one() {
        let dispatcher = Dispatcher::new(2);
        let _scans = [(); 2].map(|()| admitted(&dispatcher, Kind::Other));
        let mut scan = waiting(&dispatcher, Kind::Other);
        for kind in [Kind::Get, Kind::Write, Kind::FollowUp, Kind::Renewal] {
            let first = admitted(&dispatcher, kind);
            let mut second = waiting(&dispatcher, kind);
            drop(first);
            assert!(poll(&mut second).is_some());
        }
        assert!(poll(&mut scan).is_none());
        let at_other_node = QueueId {
            kind: Kind::Other,
            node: Some("db2:8080".into()),
        };
        assert!(poll(&mut ask(&dispatcher, at_other_node)).is_some());
    }

    #[test]
    fn a_free_connection_goes_to_the_queues_in_turn() {
        let dispatcher = Dispatcher::new(3);
        let _slow = [Kind::Other, Kind::FollowUp].map(|kind| admitted(&dispatcher, kind));
        let mut running = admitted(&dispatcher, Kind::Other);
        let mut others = [(); 2].map(|()| waiting(&dispatcher, Kind::Other));
        let mut follow_ups = [(); 2].map(|()| waiting(&dispatcher, Kind::FollowUp));
        for (other, follow_up) in others.iter_mut().zip(&mut follow_ups) {
            drop(running);
            assert!(poll(follow_up).is_none());
            drop(poll(other).unwrap());
            running = poll(follow_up).unwrap();
        }
    }

    #[test]
    fn a_cancelled_waiter_passes_its_connection_on() {
        let dispatcher = Dispatcher::new(1);
        let running = admitted(&dispatcher, Kind::Get);
        let cancelled_in_queue = waiting(&dispatcher, Kind::Get);
        let cancelled_after_admission = waiting(&dispatcher, Kind::Get);
        let mut last = waiting(&dispatcher, Kind::Get);
        drop(cancelled_in_queue);
        drop(running);
        assert!(poll(&mut last).is_none());
        drop(cancelled_after_admission);
        assert!(poll(&mut last).is_some());
    }

    #[test]
    fn a_call_of_a_quiet_client_leaves_its_queue_free_to_send() {
        let dispatcher = Dispatcher::new(1);
        let _alone = dispatcher.admit_if_quiet().unwrap();
        assert!(dispatcher.admit_if_quiet().is_none());
        let _group = admitted(&dispatcher, Kind::Get);
        drop(waiting(&dispatcher, Kind::Get));
    }

    #[test]
    fn a_client_is_quiet_below_four_requests() {
        let dispatcher = Dispatcher::new(60);
        let admit = || dispatcher.admit_if_quiet();
        let mut permits = Vec::from_iter(std::iter::from_fn(admit));
        assert_eq!(permits.len(), 4);
        permits.pop();
        assert!(admit().is_some());
    }
}
