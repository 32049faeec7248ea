//! The write queue. The leader batches queued writes into entries (see [`batching`](crate::batching)), and a follower
//! forwards them to the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_common::cancellation::{Cancellation, MIN_GIVE_UP_TIME};
use firn_engine::Db;
use openraft::errors::ClientWriteError;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};
use tokio::time::timeout;

use crate::batching::Batcher;
use crate::command::{self, CommandBuilder, Write};
use crate::error::{Error, Result};
use crate::message::{Refusal, Request, Response};
use crate::node::admission::Admission;
use crate::node::backlog::Backlog;
use crate::node::holds::Holds;
use crate::node::pacing::{Flight, Pacer};
use crate::node::validation::{Draft, Findings, Validated, Validation};
use crate::node::{Inner, Leader, MAINTENANCE_INTERVAL, MAX_BATCH_BYTES, MAX_BATCH_WRITES, Queue};
use crate::outcome::Outcome;
use crate::planted::{self, Bug};
use crate::raft::config::{CommittedLeaderId, Data, Reply, log_id};
use crate::raft::errors::refused;
use crate::request_id::Slots;
use crate::shard::rows::USERS_NAMESPACE;
use crate::transport::{Class, Peer, TransportError};
use crate::types::LogId;

/// Batches larger than this are encoded in the background.
const INLINE_BYTES: usize = 256 << 10;

/// Maximum bytes of [`Source::Delayed`] writes in flight, so that they leave room for others on the connection.
const DELAYED_BYTES: usize = 4 << 20;

pub(super) type Proposed = Result<(LogId, Vec<Outcome>)>;
type ResponseFuture = BoxFuture<'static, std::result::Result<Bytes, TransportError>>;

/// Where queued writes come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// A client of this node.
    Local,
    /// A client of this node, retrying writes that the leader's write gate refused. They are forwarded in a request of
    /// their own, so that writes of other keys do not wait with them.
    Delayed,
    /// Another node, or a request that another node forwarded. These writes are not forwarded again.
    Forwarded,
}

/// A group of writes that must go into the same entry.
pub(super) struct PendingWrite {
    writes: Vec<Write>,
    bytes: usize,
    source: Source,
    cancellation: Cancellation,
    /// The monotonic time at which they were first queued.
    queued_at: Duration,
    /// Set if the writes were checked in the background.
    pub(super) findings: Option<Findings>,
    pub(super) answer: oneshot::Sender<Proposed>,
}

impl PendingWrite {
    pub(super) fn writes(&self) -> &[Write] {
        &self.writes
    }

    /// Whether there are writes, and each has conditions or a read set.
    pub(super) fn is_conditional(&self) -> bool {
        !self.writes.is_empty() && self.writes.iter().all(Write::is_conditional)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether all of the writes are allowed on a full disk, as deletes are.
    pub(super) fn fits_full_disk(&self, db: &Db) -> bool {
        let users = db.namespace(USERS_NAMESPACE).ok().map(|users| users.id());
        self.writes
            .iter()
            .all(|write| write.fits_full_disk(db, users))
    }
}

/// Limits the bytes of delayed writes in flight.
pub(super) struct DelayedWindow(Semaphore);

impl Default for DelayedWindow {
    fn default() -> Self {
        Self(Semaphore::new(DELAYED_BYTES))
    }
}

impl DelayedWindow {
    /// Waits until `write` may be sent again.
    pub(super) async fn reserve(&self, write: &Write) -> Option<SemaphorePermit<'_>> {
        let bytes = write.as_bytes().len().min(DELAYED_BYTES);
        self.0.acquire_many(bytes as u32).await.ok()
    }
}

/// Queued and in-flight writes.
#[derive(Default)]
pub(super) struct Writes {
    queue: Queue<PendingWrite>,
    pub(super) slots: Slots,
    pub(super) delayed: DelayedWindow,
    pub(super) admission: Admission,
    pub(super) backlog: Backlog,
    pub(super) holds: Holds,
    pub(super) validation: Validation,
    /// Bytes of queued writes.
    bytes: AtomicUsize,
    /// Number of queued writes.
    count: AtomicUsize,
    batcher: Mutex<Batcher>,
    pacer: Mutex<Pacer>,
    /// The `StateMachine::rotation_due` token for which a flush marker was last proposed.
    rotation_proposed: AtomicU64,
    /// Number of entries that await a quorum.
    in_flight: AtomicUsize,
    /// Signalled when an in-flight entry completes.
    slot_freed: Notify,
}

impl Writes {
    /// The number of queued write groups and their total bytes.
    pub(super) fn queued(&self) -> (usize, usize) {
        let groups = self.queue.items.lock().len();
        (groups, self.bytes.load(Ordering::Relaxed))
    }

    /// Whether no entry is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.load(Ordering::Acquire) == 0
    }

    /// Queues an empty proposal, which advances the state machine's time.
    pub(super) fn push_empty(&self) {
        let (answer, _) = oneshot::channel();
        self.queue.push(PendingWrite {
            writes: Vec::new(),
            bytes: 0,
            source: Source::Forwarded,
            cancellation: Cancellation::default(),
            queued_at: Duration::MAX,
            findings: None,
            answer,
        });
    }

    /// Wakes the proposer task so that it notices shutdown or loss of quorum.
    pub(super) fn wake(&self) {
        self.queue.notify.notify_one();
        self.slot_freed.notify_one();
    }

    /// Whether the proposer should stop waiting for the rate limit: the queue is empty, or holds an empty proposal,
    /// which the limit does not apply to.
    pub(super) fn has_no_writes_to_hold(&self) -> bool {
        let queue = self.queue.items.lock();
        queue.is_empty() || queue.iter().any(|pending| pending.writes.is_empty())
    }

    /// Dequeues the groups that `is_taken` selects.
    fn take_if(&self, is_taken: impl Fn(&PendingWrite) -> bool) -> Vec<PendingWrite> {
        let mut queue = self.queue.items.lock();
        if !queue.iter().any(&is_taken) {
            return Vec::new();
        }
        let (taken, left): (Vec<_>, Vec<_>) = queue.drain(..).partition(is_taken);
        queue.extend(left);
        for pending in &taken {
            self.bytes.fetch_sub(pending.bytes, Ordering::AcqRel);
            self.count.fetch_sub(pending.writes.len(), Ordering::AcqRel);
        }
        taken
    }

    /// The number of queued writes.
    pub(super) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }
}

impl Inner {
    /// Queues writes and waits for their outcomes.
    pub(super) async fn submit(&self, mut writes: Vec<Write>, source: Source) -> Proposed {
        if planted::is(Bug::WallClockExpiry) {
            let wall_ms = self.time.wall_ms();
            writes = writes
                .iter()
                .map(|w| w.with_expiry_times(wall_ms))
                .collect();
        }
        if self.is_closed.load(Ordering::Acquire) {
            return Err(Error::Closed);
        }
        if let Some(error) = self.writes.admission.stall_error() {
            return Err(error);
        }
        let is_settlement = matches!(&writes[..], [write] if write.is_settlement());
        if !is_settlement && !writes.is_empty() && self.is_too_far_behind() {
            return Err(Error::Overloaded);
        }
        let bytes = writes.iter().map(|write| write.as_bytes().len() + 64).sum();
        // An empty queue accepts a write of any size.
        let before = self.writes.bytes.fetch_add(bytes, Ordering::AcqRel);
        if before > 0 && before + bytes > self.options.queue_bytes {
            self.writes.bytes.fetch_sub(bytes, Ordering::AcqRel);
            return Err(Error::Overloaded);
        }
        self.writes.count.fetch_add(writes.len(), Ordering::AcqRel);
        let (answer, answered) = oneshot::channel();
        let cancellation = if is_settlement {
            Cancellation::default()
        } else {
            Cancellation::current()
        };
        let pending = PendingWrite {
            writes,
            bytes,
            source,
            cancellation,
            queued_at: self.monotonic(),
            findings: None,
            answer,
        };
        if is_settlement {
            // A settlement goes to the head of the queue, so that it withdraws its attempt if that is still queued. The
            // attempt's client may have left.
            self.writes.queue.items.lock().push_front(pending);
            self.writes.queue.notify.notify_one();
        } else {
            self.writes.queue.push(pending);
        }
        if self.is_closed.load(Ordering::Acquire) {
            // The node may have closed and drained the queue just before the push.
            self.fail_all(&|| Error::Closed);
        }
        let lost = || Err(Error::Unknown("the node was closed".into()));
        answered.await.unwrap_or_else(|_| lost())
    }

    /// Puts groups back at the head of the queue.
    pub(super) fn queue_again(&self, groups: Vec<PendingWrite>) {
        for group in groups.into_iter().rev() {
            self.writes.bytes.fetch_add(group.bytes, Ordering::AcqRel);
            self.writes
                .count
                .fetch_add(group.writes.len(), Ordering::AcqRel);
            self.writes.queue.items.lock().push_front(group);
        }
        self.writes.queue.notify.notify_one();
        if self.is_closed.load(Ordering::Acquire) {
            self.fail_all(&|| Error::Closed);
        }
    }

    /// Dequeues the writes for the next entry. Drops writes whose callers have stopped waiting: they were told that the
    /// outcome is unknown, and the writes should not take effect much later. Refuses those that nobody awaits.
    pub(super) fn take_writes(&self) -> Vec<PendingWrite> {
        self.take_writes_up_to(MAX_BATCH_BYTES)
    }

    /// How long the oldest queued write has waited.
    pub(super) fn longest_queue_time(&self) -> Duration {
        let queue = self.writes.queue.items.lock();
        let queued_at = queue.iter().map(|pending| pending.queued_at).min();
        queued_at.map_or(Duration::ZERO, |at| self.monotonic().saturating_sub(at))
    }

    /// Dequeues the writes that were queued more than `age` ago.
    pub(super) fn take_writes_older_than(&self, age: Duration) -> Vec<PendingWrite> {
        let limit = self.monotonic().saturating_sub(age);
        self.writes.take_if(|pending| pending.queued_at < limit)
    }

    /// Like `take_writes`, for an entry that is full at `max_bytes`. If that is 0, takes only empty proposals.
    pub(super) fn take_writes_up_to(&self, max_bytes: usize) -> Vec<PendingWrite> {
        if max_bytes == 0 {
            return self.writes.take_if(|pending| pending.writes.is_empty());
        }
        let behind_since = self.monotonic().saturating_sub(MIN_GIVE_UP_TIME);
        let mut queue = self.writes.queue.items.lock();
        let mut taken = Vec::with_capacity(queue.len().min(MAX_BATCH_WRITES));
        let (mut bytes, mut count) = (0, 0);
        while let Some(next) = queue.pop_front() {
            self.writes.bytes.fetch_sub(next.bytes, Ordering::AcqRel);
            self.writes
                .count
                .fetch_sub(next.writes.len(), Ordering::AcqRel);
            if next.answer.is_closed() && !next.writes.is_empty() {
                continue;
            }
            if next.queued_at < behind_since && !next.writes.is_empty() {
                next.cancellation.cancel_if_given_up();
                if next.cancellation.is_overdue() {
                    let _ = next.answer.send(Err(Error::Overloaded));
                    continue;
                }
            }
            if next.cancellation.is_cancelled() {
                let _ = next.answer.send(Err(Error::NotLeader { leader: None }));
                continue;
            }
            bytes += next.bytes;
            count += next.writes.len();
            taken.push(next);
            if bytes >= max_bytes || is_batch_full(bytes, count) {
                break;
            }
        }
        taken
    }

    pub(super) fn is_leader(&self) -> bool {
        matches!(self.leader(), Leader::Me) && !self.is_closed.load(Ordering::Acquire)
    }

    /// How long the next entry must wait. `None` means until an entry or a handover has completed.
    fn entry_delay(&self) -> Option<Duration> {
        let writes = &self.writes;
        let pacer = writes.pacer.lock();
        let is_batching =
            pacer.is_closed_loop() && !writes.batcher.lock().allows_pipelining(writes.count());
        if self.handover.is_running() || is_batching && !writes.is_idle() {
            return None;
        }
        pacer.delay(self.monotonic())
    }

    /// Waits until another entry may be in flight, or this node is no longer the leader.
    async fn wait_for_slot(&self) {
        loop {
            // Wake up periodically, because the entries of a partitioned leader never complete.
            let delay = self.entry_delay().unwrap_or(MAINTENANCE_INTERVAL);
            if delay.is_zero() || !self.is_leader() {
                return;
            }
            let _ = timeout(delay, self.writes.slot_freed.notified()).await;
        }
    }

    /// Waits briefly for expected writes, to form a larger batch (see [`Batcher`]).
    async fn wait_for_batch(&self) {
        let writes = &self.writes;
        if !writes.pacer.lock().is_closed_loop() {
            return;
        }
        let idle = writes.pacer.lock().idle_time(self.monotonic());
        let wanted = writes.batcher.lock().batch_target(writes.count(), idle);
        let Some((target_writes, limit)) = wanted else {
            return;
        };
        let is_ready = || {
            let bytes = writes.bytes.load(Ordering::Acquire);
            writes.count() >= target_writes || is_batch_full(bytes, writes.count())
        };
        let all = async {
            while !is_ready() && !self.is_closed.load(Ordering::Acquire) {
                writes.queue.notify.notified().await;
            }
        };
        let _ = timeout(limit, all).await;
        // Check the queue and not the timeout result: the batch may have filled as the timer fired.
        if !is_ready() {
            writes.batcher.lock().on_timeout(writes.count());
        }
    }

    /// Proposes a memtable rotation, once each time the leader's memtables are nearly full. If it fails or comes too
    /// late, each node rotates its memtables on its own.
    async fn propose_rotation(&self) {
        let Some(due) = self.machine.rotation_due() else {
            return;
        };
        if self.writes.rotation_proposed.swap(due, Ordering::Relaxed) != due {
            let _ = self
                .raft
                .client_write_ff(Data(command::flush_marker()), None)
                .await;
        }
    }

    /// Proposes a memtable rotation if that would free space. Without further writes, deleted and expired data would
    /// otherwise stay on disk indefinitely.
    pub(super) async fn reclaim_space(&self) {
        if matches!(self.leader(), Leader::Me) && self.machine.wants_rotation() {
            // If this fails, the next check proposes the rotation again.
            let _ = self
                .raft
                .client_write_ff(Data(command::flush_marker()), None)
                .await;
        }
    }

    /// Adds the writes to a command, in the background if they are large. Returns `None` if the node is closing.
    async fn build_command(
        self: &Arc<Self>,
        mut builder: CommandBuilder,
        writes: Vec<Validated>,
    ) -> Option<CommandBuilder> {
        if writes.iter().any(|it| !it.write.ttls().is_empty()) {
            self.timestamps.record_ttl();
        }
        let bytes: usize = writes.iter().map(|it| it.write.as_bytes().len()).sum();
        let build = move || {
            for validated in &writes {
                builder.add_observed(&validated.write, &validated.observations);
            }
            builder
        };
        if bytes <= INLINE_BYTES {
            return Some(build());
        }
        self.compute(build).await
    }

    /// Proposes validated writes as one entry.
    async fn propose_entry(self: &Arc<Self>, draft: Draft) {
        let Draft {
            term,
            number,
            time_ms,
            now_ms,
            groups: pending,
            mut writes,
        } = draft;
        let count = writes.len();
        let decided = writes.iter_mut().enumerate();
        let decided: Vec<(usize, Outcome)> = decided
            .filter_map(|(at, it)| Some((at, it.outcome.take()?)))
            .collect();
        let builder = CommandBuilder::new(time_ms).with_ttls_from(now_ms);
        let builder = self.build_command(builder, writes).await;
        self.counters
            .writes
            .fetch_add(count as u64, Ordering::Relaxed);
        self.counters.entries.fetch_add(1, Ordering::Relaxed);
        let Some(builder) = builder else {
            for pending in pending {
                // The caller may have dropped the receiver.
                let _ = pending.answer.send(Err(Error::Closed));
            }
            return;
        };
        let data = Data(builder.finish());
        let flight = Flight {
            writes: count,
            bytes: data.0.len(),
            proposed_at: self.monotonic(),
        };
        self.charge_admission(data.0.len());
        let reservation = self.reserve_log_bytes(data.0.len() as u64);
        let (sender, outcome) = oneshot::channel();
        let reply = Reply(Box::new(move |result| {
            // The task below holds the receiver unless the node has stopped.
            let _ = sender.send(result);
        }));
        let request = self.raft.write(data).responder(reply);
        if let Err(error) = request.with_leader(CommittedLeaderId::new(term)).await {
            for pending in pending {
                let _ = pending.answer.send(Err(Error::Failed(error.to_string())));
            }
            return;
        }
        let sent = self.writes.batcher.lock().proposed(count);
        let arrivals = pending.iter().map(|group| group.queued_at);
        let unanswered = self.writes.backlog.add(term, arrivals.clone());
        self.writes.pacer.lock().proposed(flight, arrivals);
        self.writes.in_flight.fetch_add(1, Ordering::AcqRel);
        let inner = Arc::clone(self);
        self.spawn(async move {
            let result = outcome.await;
            drop(reservation);
            drop(unanswered);
            let writes = &inner.writes;
            writes.batcher.lock().done(sent, writes.count());
            writes.pacer.lock().completed(flight, inner.monotonic());
            inner.writes.in_flight.fetch_sub(1, Ordering::AcqRel);
            inner.writes.slot_freed.notify_one();
            inner.writes.holds.entry_completed();
            match result {
                Ok(Ok(mut response)) => {
                    writes.validation.proposals.lock().set_applied(number);
                    for (at, outcome) in decided {
                        response.data[at] = outcome;
                    }
                    let id = log_id(&response.log_id);
                    let mut outcomes = response.data.into_iter();
                    for pending in pending {
                        let group_outcomes = outcomes.by_ref().take(pending.writes.len()).collect();
                        // The caller may have dropped the receiver.
                        let _ = pending.answer.send(Ok((id, group_outcomes)));
                    }
                }
                Ok(Err(error)) => {
                    // Only `ForwardToLeader` guarantees that nothing was written.
                    let leader = match &error {
                        ClientWriteError::ForwardToLeader(forward) => Some(forward.leader_id),
                        _ => None,
                    };
                    if leader.is_some() {
                        writes.validation.proposals.lock().withdraw(number);
                    }
                    for pending in pending {
                        let outcome = match leader {
                            Some(leader) => Error::NotLeader { leader },
                            None => Error::Unknown(error.to_string()),
                        };
                        let _ = pending.answer.send(Err(outcome));
                    }
                }
                Err(_) => {
                    for pending in pending {
                        let lost = Error::Unknown("the node stopped".into());
                        let _ = pending.answer.send(Err(lost));
                    }
                }
            }
        });
    }

    fn call_leader(&self, leader: &Peer, writes: Vec<Write>) -> ResponseFuture {
        self.send_to_leader(leader, Request::Propose(writes).encode().into())
    }

    fn send_to_leader(&self, leader: &Peer, request: Bytes) -> ResponseFuture {
        let (transport, timeout) = (&self.node_env.transport, self.options.request_timeout);
        if planted::is(Bug::TwiceForwarded) {
            drop(transport.call(leader, Class::Log, request.clone(), timeout));
        }
        transport.call(leader, Class::Log, request, timeout)
    }

    /// Like `call_leader`, but encodes the request in the background. For large writes.
    fn forward_large(self: &Arc<Self>, leader: &Peer, writes: Vec<Write>) -> ResponseFuture {
        let (inner, leader) = (Arc::clone(self), leader.clone());
        Box::pin(async move {
            let encode = move || Bytes::from(Request::Propose(writes).encode());
            let Some(request) = inner.compute(encode).await else {
                let closing = "this node is shutting down".into();
                return Err(TransportError::Unreachable(closing));
            };
            inner.send_to_leader(&leader, request).await
        })
    }

    /// Whether a full disk accepts all of these writes, but the leader cannot tell that from their operations.
    fn needs_marks(&self, pending: &[PendingWrite]) -> bool {
        let db = self.machine.db();
        let users = db.namespace(USERS_NAMESPACE).ok().map(|users| users.id());
        let mut writes = pending.iter().flat_map(|pending| &pending.writes);
        pending.iter().all(|pending| pending.fits_full_disk(&db))
            && !writes.all(|write| write.visibly_fits_full_disk(&db, users))
    }

    /// Forwards writes to the leader as one request. Rejects writes that were already forwarded once.
    fn forward_writes(self: &Arc<Self>, leader: &Peer, pending: Vec<PendingWrite>) {
        let (local, forwarded): (Vec<_>, Vec<_>) = pending
            .into_iter()
            .partition(|pending| pending.source != Source::Forwarded);
        for pending in forwarded {
            let outcome = Error::NotLeader {
                leader: Some(leader.id),
            };
            // The caller may have dropped the receiver.
            let _ = pending.answer.send(Err(outcome));
        }
        if local.is_empty() {
            return;
        }
        let bytes: usize = local.iter().map(|pending| pending.bytes).sum();
        // A leader of 0.1.5 refuses marked removals, so mark only those that it would refuse anyway.
        let marks_removals = self.disk_space.is_too_large(bytes) && self.needs_marks(&local);
        let writes: Vec<Write> = local
            .iter()
            .flat_map(|pending| &pending.writes)
            .cloned()
            .map(|write| write.marked_as_removal(marks_removals))
            .collect();
        let count = writes.len();
        let can_settle = writes.iter().all(Write::has_id);
        let (term, _) = self.term_and_leader();
        self.counters
            .forwarded
            .fetch_add(count as u64, Ordering::Relaxed);
        let call = if bytes <= INLINE_BYTES {
            // Call the transport synchronously, which fixes the request's order.
            self.call_leader(leader, writes)
        } else {
            self.forward_large(leader, writes)
        };
        let arrivals = local.iter().map(|pending| pending.queued_at);
        let unanswered = self.writes.backlog.add(term, arrivals);
        let inner = Arc::clone(self);
        self.spawn(async move {
            let response = tokio::select! {
                biased;
                response = call => response,
                () = inner.leader_replaced(term), if can_settle => Err(TransportError::Timeout),
            };
            drop(unanswered);
            let answer = match response {
                Ok(bytes) => match Response::decode(&bytes) {
                    Ok(Response::Propose(id, outcomes)) if outcomes.len() == count => {
                        Ok((id, outcomes))
                    }
                    Ok(Response::Refused(refusal)) => Err(refusal),
                    // The leader may still have written the entry.
                    other => Err(Refusal::Unknown(format!(
                        "unexpected response from the leader: {other:?}"
                    ))),
                },
                Err(TransportError::Unreachable(_)) => Err(Refusal::NotLeader(None)),
                Err(error) => Err(Refusal::Unknown(format!(
                    "request to the leader failed: {error}"
                ))),
            };
            match answer {
                Ok((id, outcomes)) => {
                    let mut outcomes = outcomes.into_iter();
                    for pending in local {
                        let group_outcomes = outcomes.by_ref().take(pending.writes.len()).collect();
                        // The caller may have dropped the receiver.
                        let _ = pending.answer.send(Ok((id, group_outcomes)));
                    }
                }
                Err(refusal) => {
                    for pending in local {
                        // The leader reports full disks as `Overloaded`.
                        let is_disk_full = match refusal {
                            Refusal::Overloaded => inner.lacks_space_for(&pending),
                            Refusal::Malformed(_) => marks_removals,
                            _ => false,
                        };
                        let outcome = if is_disk_full {
                            Error::DiskFull
                        } else {
                            refused(refusal.clone())
                        };
                        let _ = pending.answer.send(Err(outcome));
                    }
                }
            }
        });
    }
}

/// Whether an entry of this size is full.
fn is_batch_full(bytes: usize, writes: usize) -> bool {
    bytes >= MAX_BATCH_BYTES || writes >= MAX_BATCH_WRITES
}

/// The proposer task: proposes queued writes, or forwards them to the leader.
pub(super) async fn propose(inner: Arc<Inner>) {
    while inner
        .writes
        .queue
        .wait_non_empty(&inner.is_closed)
        .await
        .is_some()
    {
        match inner.leader() {
            Leader::Me => {
                inner.wait_for_slot().await;
                if inner.is_leader() {
                    inner.wait_for_batch().await;
                    // The batch may have grown too large to be sent alongside another entry.
                    inner.wait_for_slot().await;
                }
                if !inner.establish_time().await {
                    continue;
                }
                let max_bytes = inner.wait_for_admission().await;
                inner.wait_for_write_budget().await;
                let _permit = inner.wait_for_holds().await;
                if !inner.is_leader() || inner.handover.is_running() {
                    continue;
                }
                inner.propose_rotation().await;
                let pending = inner.admit_to_disks(inner.take_writes_up_to(max_bytes));
                if let Some(draft) = inner.validate(pending) {
                    inner.propose_entry(draft).await;
                }
            }
            Leader::Other(_) if inner.is_thawing() => inner.wait_thawed().await,
            Leader::Other(peer) => {
                let mut pending = inner.take_writes();
                for delayed in pending.extract_if(.., |pending| pending.source == Source::Delayed) {
                    inner.forward_writes(&peer, vec![delayed]);
                }
                // The leader accepts or rejects a request as a whole. When space is low, send deletes separately,
                // because they must not be rejected for a full disk.
                let is_space_low = inner.disk_space.is_too_large(inner.options.queue_bytes);
                let (deletes, others): (Vec<_>, Vec<_>) =
                    pending.into_iter().partition(|pending| {
                        is_space_low && pending.fits_full_disk(&inner.machine.db())
                    });
                inner.forward_writes(&peer, deletes);
                // Send conditional writes separately. The leader may delay their request to read keys from disk, and
                // unconditional writes must keep their order.
                let (conditional, plain) =
                    others.into_iter().partition(PendingWrite::is_conditional);
                inner.forward_writes(&peer, plain);
                inner.forward_writes(&peer, conditional);
            }
            Leader::Unknown | Leader::Isolated => {
                for pending in inner.take_writes() {
                    // The caller may have dropped the receiver.
                    let _ = pending.answer.send(Err(inner.no_leader_error()));
                }
            }
        }
    }
}
