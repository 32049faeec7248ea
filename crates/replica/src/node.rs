//! A cluster node: combines the log, the state machine and Raft, and runs the background tasks.
//!
//! A node runs on one thread with a current-thread runtime. Raft, the apply loop and the tasks below never run in
//! parallel, and none of them blocks on the disk. The log syncs on its own executor. Flushes, compactions and snapshots
//! run on the engine's. [`Node`] is a handle that any thread may use. [`Node::start_thread`] creates the thread; a
//! simulator instead calls [`Node::start`] for many nodes in one runtime.
//!
//! * *Proposals.* Writes are queued. While the leader may not propose (see `pacing`), new writes are batched into
//!   the next entry, so many clients share one log write, one sync and one message per follower. If more writes are
//!   expected shortly, the leader waits for them and keeps only one entry in flight (see `batching`). A follower
//!   forwards its queue to the leader as one request. A write is forwarded only once, so it cannot loop between two
//!   nodes that each believe the other is the leader.
//! * *Failover.* Followers notice that their leader has failed (see `leader_loss`) and replace it (see `election`). If
//!   the response to a write is lost, the node finds out what became of it (see `settle`).
//! * *Validation.* The leader reads the keys of conditions and checks read sets before it proposes a write, in the
//!   background if that needs the disk (see `validation`).
//! * *Reads.* Reads are queued too. One quorum round serves all reads that arrived before it started. Each read then
//!   waits until the node has applied the read index. A follower of three needs no such round (see `reads`).
//! * *Maintenance.* When the log exceeds its budget, the node takes a snapshot and purges old entries. The leader
//!   completes any membership change that was left in a joint configuration.
//! * *Time.* Expiry uses the timestamps in entries (see `time`). While values can expire, the leader advances that time
//!   with empty entries, one per second while there are reads. After a longer gap, a read waits for such an entry.
//! * *Overload.* While flushes and compactions are behind, writes wait in the leader's queue (see `admission`).
//! * *Slow disks.* A leader whose disk is far slower than those of a quorum hands over (see `disk_health`).
//! * *Agreement.* A node stops if its log (see `history`) or its contents (see `comparison`) differ from the cluster's.
//! * *Large writes.* Above 256 KiB, batching, encoding, logging and applying run in the background, so they do not
//!   delay heartbeats and votes on the node's thread.
//!
//! # Failure
//!
//! An error in the log or the state machine stops Raft on this node permanently. The node then only reports that it has
//! failed, and [`Status::failure`] gives the reason. Nothing is repaired in place. A full disk is not such an error:
//! see `disk_space`. A node also fails in order to start again without its data: see `discard`.
//!
//! # Startup
//!
//! 1. Read `HOME`, which names the directory's node and its current state.
//! 2. Open the engine at the position in its manifest.
//! 3. Open the log, which must reach at least that position. The exception is a state just installed from a snapshot,
//!    in which case the log is emptied and marked as purged up to the snapshot.
//! 4. Start Raft, which applies the entries that the log marks as committed.
//!
//! A node that was a follower when it stopped may have just granted a lease, and does not know when. For one lease
//! duration after startup it neither votes nor campaigns. Votes for a leadership transfer are exempt, because that
//! leader has given up its lease.

use std::collections::{BTreeMap, VecDeque};
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use firn_common::task_report::TaskReporter;
use firn_common::{BoxFuture, cancellation, tasks};
use firn_engine::Db;
use firn_io::exec::Priority;
use openraft::errors::{InitializeError, RaftError};
use openraft::{Raft, ServerState};
use openraft_rt::{Instant as _, WatchReceiver};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::command::Write;
use crate::error::{Error, Result};
use crate::log_store::LogStore;
use crate::machine::StateMachine;
use crate::message::{Refusal, Response};
use crate::node::comparison::Comparison;
use crate::node::disk_health::DiskMonitor;
use crate::node::disk_space::DiskSpace;
use crate::node::election::Election;
use crate::node::forward::Calls;
use crate::node::handover::Handover;
use crate::node::history::History;
use crate::node::leader_loss::LeaderWatch;
use crate::node::reads::Reads;
use crate::node::stall_detector::StallDetector;
use crate::node::time::Timestamps;
use crate::node::writes::{Source, Writes};
use crate::outcome::Outcome;
use crate::raft::config::{Types, log_id, membership};
use crate::raft::machine::RaftMachine;
use crate::raft::rt::LocalInstant;
use crate::replicator::{MemberChange, ReadLevel, ReadPoint, Replicator, Role, Status, Written};
use crate::shard::{Fence, ShardView};
use crate::sim_control::{self, SimProcess};
use crate::snapshot::Snapshot;
use crate::time::ClusterTime;
use crate::transfer::SnapshotReceiver;
use crate::transport::Peer;
use crate::types::{LogId, Member, NodeId, Vote};

mod address_update;
mod admission;
mod backlog;
mod comparison;
mod contact;
mod discard;
mod disk_health;
mod disk_space;
mod election;
mod format_version;
mod forward;
mod handover;
mod history;
mod holds;
mod leader_loss;
mod maintenance;
mod members;
mod monitoring;
mod next_voters;
mod options;
mod pacing;
mod peer_repair;
mod proposals;
mod reads;
mod requests;
mod settle;
mod smaller_snapshot;
mod stall_detector;
mod start;
mod time;
mod validation;
mod writes;

pub use crate::node::disk_health::{DiskHealth, STALL_TIME};
pub use crate::node::forward::{CallHandler, WriteGate};
pub use crate::node::holds::{HoldCost, WriteHold};
pub use crate::node::leader_loss::Leadership;
pub use crate::node::options::{NodeEnv, NodeOptions};
pub use crate::node::start::NodeThread;
pub use crate::raft::config::Timing;
pub use crate::raft::lease::LEASE_DEMAND_PERIOD;

/// Maximum number of write entries that await a quorum at once. Each takes up to two requests in a follower's pipeline:
/// one carries the entry, and one announces its commit.
pub const ENTRIES_IN_FLIGHT: usize = 12;

/// No further writes are added to an entry once it has this many bytes.
pub const MAX_BATCH_BYTES: usize = 1 << 20;

/// No further writes are added to an entry once it has this many writes.
pub const MAX_BATCH_WRITES: usize = 4096;

/// While values can expire, a read makes the leader propose an empty entry if the state machine's time lags by this
/// much.
pub const TIME_STEP: Duration = Duration::from_secs(1);

/// Maximum number of entries by which a learner may lag to be promoted.
pub const PROMOTION_LAG: u64 = 1000;

/// Interval of log maintenance, and of checks for shutdown and loss of leadership.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// Initial and maximum backoff before retrying a write or read that found no leader. A new leader ends the backoff
/// early.
const MIN_BACKOFF: Duration = Duration::from_millis(10);

const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// A term that no node reaches.
const NO_TERM: u64 = u64::MAX;

struct Queue<T> {
    items: Mutex<VecDeque<T>>,
    notify: Notify,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            items: Mutex::default(),
            notify: Notify::new(),
        }
    }
}

impl<T> Queue<T> {
    fn push(&self, item: T) {
        self.items.lock().push_back(item);
        self.notify.notify_one();
    }

    /// Waits until the queue is not empty. Returns `None` if the node is closed.
    async fn wait_non_empty(&self, is_closed: &AtomicBool) -> Option<()> {
        loop {
            if is_closed.load(Ordering::Acquire) {
                return None;
            }
            if !self.items.lock().is_empty() {
                return Some(());
            }
            self.notify.notified().await;
        }
    }
}

/// A node's queue sizes, and its counters since startup.
#[derive(Clone, Debug, Default)]
pub struct NodeStats {
    /// Queued proposals.
    pub queued_writes: u64,
    /// Bytes of queued proposals.
    pub queued_bytes: u64,
    /// Write entries that this node proposed.
    pub entries: u64,
    /// Writes in the entries that this node proposed.
    pub writes: u64,
    /// Writes forwarded to the leader.
    pub forwarded: u64,
    /// Number of write stalls: times that writes had to wait for a flush, a rate limit or a slow log.
    pub stalls: u64,
    /// Total duration of those waits, in microseconds.
    pub stall_micros: u64,
    /// Raft log statistics.
    pub log: firn_io::wal::LogStats,
}

#[derive(Debug, Default)]
struct Counters {
    entries: AtomicU64,
    writes: AtomicU64,
    forwarded: AtomicU64,
}

struct Inner {
    id: NodeId,
    raft: Raft<Types, RaftMachine>,
    machine: StateMachine,
    log: LogStore,
    snapshot_receiver: SnapshotReceiver,
    node_env: NodeEnv,
    runtime: Handle,
    process: Option<Arc<SimProcess>>,
    options: NodeOptions,
    writes: Writes,
    reads: Reads,
    time: ClusterTime,
    timestamps: Timestamps,
    calls: Calls,
    is_closed: AtomicBool,
    /// The term in which this node leads but has lost contact with its quorum, or else [`NO_TERM`]. Storing the term,
    /// and not a flag, ends the isolation as soon as a new term begins, although the field is updated only
    /// periodically.
    isolated_term: AtomicU64,
    stall_detector: StallDetector,
    leader_watch: LeaderWatch,
    election: Election,
    disk_space: DiskSpace,
    disk_monitor: DiskMonitor,
    handover: Handover,
    contact: contact::Contact,
    history: History,
    comparison: Comparison,
    counters: Counters,
    tasks: TaskReporter,
    ping_reply: Mutex<Bytes>,
}

/// Handle to a running node. Clones are cheap and share the node, which runs until [`Node::shutdown`].
#[derive(Clone, derive_more::Debug)]
#[debug("Node({:?})", inner.id)]
pub struct Node {
    inner: Arc<Inner>,
}

/// The current leader, from this node's point of view.
enum Leader {
    Me,
    /// This node is the leader but has lost contact with its quorum.
    Isolated,
    Other(Peer),
    Unknown,
}

impl Node {
    /// Bootstraps a cluster in which all `members` are voters. Call this once, on one member, while all of them are
    /// empty. The membership is durable on return.
    pub fn initialize(&self, members: BTreeMap<NodeId, Member>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let inner = Arc::clone(&self.inner);
            self.on_runtime(async move {
                if inner.election.floor().is_some() {
                    return Err(already_a_member());
                }
                let result = inner.raft.initialize(members).await;
                result.map_err(|error| match error {
                    RaftError::APIError(InitializeError::NotAllowed(_)) => already_a_member(),
                    RaftError::APIError(InitializeError::NotInMembers(_)) => {
                        Error::InvalidArgument("the node is not among the members".into())
                    }
                    RaftError::APIError(InitializeError::InvalidMembership(error)) => {
                        Error::InvalidArgument(error.to_string())
                    }
                    RaftError::Fatal(error) => Error::Failed(error.to_string()),
                })?;
                // openraft may return before the membership entry is synced.
                let synced = inner.run_blocking(|inner| Ok(inner.log.sync()?));
                synced.await
            })
            .await
        })
    }

    /// Handles an encoded request from another node and returns the encoded response. Callable from any thread.
    pub fn handle(&self, request: Bytes) -> BoxFuture<'_, Bytes> {
        Box::pin(async move {
            let inner = Arc::clone(&self.inner);
            let answer = self.on_runtime(async move { Ok(inner.handle_request(&request).await) });
            // The node's thread ended during the request, which may still have taken effect.
            let closed = |_| Response::Refused(Refusal::Unknown("the node was closed".into()));
            let answer = answer.await.unwrap_or_else(closed);
            answer.encode().into()
        })
    }

    /// Installs a snapshot that did not arrive through [`Node::handle`]. Returns this node's resulting vote.
    pub async fn install_snapshot(&self, from: Vote, snapshot: Snapshot) -> Result<Vote> {
        let inner = Arc::clone(&self.inner);
        self.on_runtime(async move { inner.install(from, snapshot).await })
            .await
    }

    /// The local database. Reads from it may be stale.
    pub fn db(&self) -> Db {
        self.inner.machine.db()
    }

    /// The state of the shard, if this node's cluster is one.
    #[inline]
    pub fn fence(&self) -> &Fence {
        self.inner.machine.fence()
    }

    /// The local data and the state of the shard, as of one entry. `None` if the cluster never was a shard.
    pub fn shard_view(&self) -> Option<ShardView> {
        self.inner.machine.shard_view()
    }

    /// This node's ID.
    pub fn id(&self) -> NodeId {
        self.inner.id
    }

    /// The current leader, if it is known and has contact with its quorum.
    pub fn leader_id(&self) -> Option<NodeId> {
        let (term, leader) = self.inner.term_and_leader();
        let has_resigned = leader == Some(self.inner.id) && self.inner.has_resigned(term);
        leader.filter(|_| !self.inner.is_isolated_in(term) && !has_resigned)
    }

    /// Whether this node has applied the entry at `index`.
    pub fn is_applied(&self, index: u64) -> bool {
        self.inner.machine.watch().is_applied(index)
    }

    /// Waits until this node has applied the entry at `index`. After that, a local read sees the entry's writes.
    pub async fn wait_applied(&self, index: u64) -> Result<()> {
        match self.inner.machine.watch().wait(index) {
            Some(applied) => {
                let time_limit = self.inner.options.request_timeout;
                let applied = async { applied.await.map_err(|_| Error::Closed) };
                let waited = timeout(time_limit, self.inner.unless_sick(applied)).await;
                waited.unwrap_or_else(|_| Err(self.inner.disk_error().unwrap_or(Error::NoQuorum)))
            }
            None => Ok(()),
        }
    }

    /// This node's estimate of cluster time, which governs expiry, in Unix milliseconds.
    pub fn time_ms(&self) -> u64 {
        self.inner.time_ms()
    }

    /// Like [`time_ms`](Self::time_ms), but `None` until the node has learned the cluster's time after its start.
    pub fn known_time_ms(&self) -> Option<u64> {
        let now_ms = self.inner.time.now_ms()?;
        Some(now_ms.max(self.inner.machine.time_ms()))
    }

    /// Blocks until this node's whole log is durable.
    pub fn sync_log(&self) -> Result<()> {
        Ok(self.inner.log.sync()?)
    }

    /// Returns counters for metrics.
    pub fn stats(&self) -> NodeStats {
        let inner = &self.inner;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (groups, bytes) = inner.writes.queued();
        let (stalls, stall_micros) = inner.machine.stalls();
        NodeStats {
            stalls,
            stall_micros,
            queued_writes: groups as u64,
            queued_bytes: bytes as u64,
            entries: read(&inner.counters.entries),
            writes: read(&inner.counters.writes),
            forwarded: read(&inner.counters.forwarded),
            log: inner.log.stats(),
        }
    }

    /// Hashes the database's contents. Nodes that applied the same entries must have the same hash. Reads the whole
    /// database.
    pub fn content_hash(&self) -> Result<u64> {
        self.inner.machine.content_hash()
    }

    /// Triggers a snapshot, after which entries can be purged.
    pub async fn snapshot(&self) -> Result<()> {
        let inner = Arc::clone(&self.inner);
        self.on_runtime(async move { inner.trigger_snapshot().await })
            .await
    }

    /// Stops Raft, flushes the memtables, and closes the engine and the log.
    pub fn shutdown(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.shutdown_within(Duration::MAX).await })
    }

    /// Like [`Node::shutdown`], but flushes for at most `time_limit`. Unflushed data is recovered from the log.
    pub fn shutdown_within(&self, time_limit: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.stop().await;
            let inner = Arc::clone(&self.inner);
            inner
                .run_blocking(move |inner| {
                    let machine = inner.machine.close(time_limit);
                    let log = inner.log.close();
                    inner.discard_if_planned()?;
                    machine.and(log)
                })
                .await
        })
    }

    /// Stops Raft and fails pending requests, without flushing or closing files.
    async fn stop(&self) {
        let inner = Arc::clone(&self.inner);
        inner.is_closed.store(true, Ordering::Release);
        inner.log.abort_blocked_writes();
        inner.writes.wake();
        inner.reads.wake();
        // An error means that the runtime, and with it the node, is already gone.
        let _ = self
            .on_runtime(async move {
                // A shutdown error leaves nothing more to do.
                let _ = inner.raft.shutdown().await;
                inner.fail_all(&|| Error::Closed);
                Ok(())
            })
            .await;
    }

    /// Runs `work` on the node's thread and waits for the result.
    async fn on_runtime<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        match self.inner.spawn(work).await {
            Ok(result) => result,
            Err(_) => Err(Error::Closed),
        }
    }

    /// Retries `attempt` until it succeeds, fails permanently or times out. Never retries after an error that leaves
    /// the outcome of a write unknown. Returns `timeout_error` if the timeout interrupts an attempt.
    async fn retry<T, F: Future<Output = Result<T>>>(
        &self,
        mut attempt: impl FnMut() -> F,
        timeout_error: Error,
    ) -> Result<T> {
        // The last attempt's error. Set only during the backoff.
        let last_error = Mutex::new(None);
        let attempts = async {
            let mut pause = MIN_BACKOFF;
            loop {
                *last_error.lock() = None;
                self.inner.check_can_serve()?;
                let before = self.inner.term_and_leader();
                match attempt().await {
                    Err(error @ (Error::NotLeader { .. } | Error::NoQuorum))
                        if !self.inner.is_closed.load(Ordering::Acquire)
                            && !cancellation::is_cancelled() =>
                    {
                        let (term, _) = self.inner.term_and_leader();
                        if self.inner.is_isolated_in(term) {
                            // This node is partitioned, and the other side may already have a leader. Fail fast.
                            return Err(self.inner.disk_error().unwrap_or(error));
                        }
                        *last_error.lock() = Some(error);
                        // A new leader ends the backoff early.
                        let _ = timeout(pause, self.inner.new_leader(before)).await;
                        pause = (pause * 2).min(MAX_BACKOFF);
                    }
                    result => return result,
                }
            }
        };
        let result = timeout(self.inner.options.request_timeout, attempts).await;
        result.unwrap_or_else(|_| {
            let error = last_error.into_inner().unwrap_or(timeout_error);
            Err(match (error, self.inner.disk_error()) {
                (Error::Unknown(_), Some(Error::SlowDisk(reason))) => Error::Unknown(reason),
                (_, Some(disk_error)) => disk_error,
                (error, None) => error,
            })
        })
    }

    /// Like [`Replicator::propose`], for a write that another node has forwarded to this one as the leader. The write
    /// is never forwarded again, because the sender may have given up by then and reported a failure to its client.
    pub async fn propose_as_leader(&self, write: Write) -> Result<Written> {
        let proposed = self.inner.try_write(write, Source::Forwarded);
        let proposed = timeout(self.inner.options.request_timeout, proposed).await;
        written(proposed.unwrap_or_else(|_| Err(Error::Unknown("timed out".into())))?)
    }
}

fn already_a_member() -> Error {
    Error::InvalidArgument("the node already belongs to a cluster".into())
}

/// The result of a single write.
fn written((id, outcomes): (LogId, Vec<Outcome>)) -> Result<Written> {
    let outcome = outcomes.into_iter().next();
    let outcome = outcome.ok_or(Error::Protocol("the write returned no outcome".into()))?;
    Ok(Written { id, outcome })
}

impl Inner {
    /// The time on Raft's clock.
    fn now(&self) -> LocalInstant {
        LocalInstant::of(self.process.as_ref())
    }

    fn monotonic(&self) -> Duration {
        self.node_env.env.clock.monotonic()
    }

    /// Awaits `work`, but gives up with an error if this node's disk turns out to be too slow or stalled. `work` must
    /// write nothing, because it may be dropped midway.
    async fn unless_sick<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut work = std::pin::pin!(work);
        loop {
            if let Ok(result) = timeout(self.options.timing.election_max, &mut work).await {
                return result;
            }
            self.check_can_serve()?;
            // Give up on a stalled disk too. If another node is also stalled, this node does not count as sick, but
            // waiting is just as useless.
            if self.disk_monitor.health().is_stalled()
                && !self.is_leader()
                && let Some(error) = self.disk_error()
            {
                return Err(error);
            }
        }
    }

    /// Runs a task on the node's thread.
    fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        sim_control::spawn(&self.runtime, self.process.as_ref(), task)
    }

    fn is_isolated_in(&self, term: u64) -> bool {
        self.isolated_term.load(Ordering::Relaxed) == term
    }

    /// Whether Raft considers this node the leader, even if it is isolated or has begun a transfer.
    fn is_raft_leader(&self) -> bool {
        self.raft.metrics().borrow_watched().state == ServerState::Leader
    }

    fn leader(&self) -> Leader {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        match metrics.current_leader {
            Some(id) if id == self.id && self.is_isolated_in(metrics.current_term) => {
                Leader::Isolated
            }
            // This node has transferred leadership. Raft still names it as the leader if its disk cannot save the new
            // leader's vote.
            Some(id) if id == self.id && self.has_resigned(metrics.current_term) => Leader::Unknown,
            Some(id) if id == self.id => Leader::Me,
            Some(id) if self.confirmed_leader().is_none_or(|it| it.node != id) => Leader::Unknown,
            Some(id) => match metrics.membership_config.get_node(&id) {
                Some(member) => Leader::Other(Peer {
                    id,
                    address: member.address.clone(),
                }),
                None => Leader::Unknown,
            },
            None => Leader::Unknown,
        }
    }

    /// The error for a request that needs a leader when none is available.
    fn no_leader_error(&self) -> Error {
        match self.leader() {
            Leader::Isolated => Error::NoQuorum,
            _ => Error::NotLeader { leader: None },
        }
    }

    fn term_and_leader(&self) -> (u64, Option<NodeId>) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.current_term, metrics.current_leader)
    }

    /// Runs blocking file I/O on the engine's executor and waits for the result.
    async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let inner = Arc::clone(self);
        // High priority, because closing the engine waits for compactions, which need the low-priority threads.
        let result = tasks::submit(&*self.node_env.env.exec, Priority::High, move || {
            work(&inner)
        });
        result.await.unwrap_or(Err(Error::Closed))
    }

    /// Runs work that needs no disk in the background. Returns `None` if the node is closing.
    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        tasks::submit(&*self.node_env.compute, Priority::High, work).await
    }

    fn fail_all(&self, error: &dyn Fn() -> Error) {
        loop {
            let taken = self.take_writes();
            if taken.is_empty() {
                break;
            }
            for pending in taken {
                // The caller may have dropped the receiver.
                let _ = pending.answer.send(Err(error()));
            }
        }
        for pending in self.reads.take_all() {
            let _ = pending.answer.send(Err(error()));
        }
    }

    async fn trigger_snapshot(&self) -> Result<()> {
        let triggered = self.raft.trigger().snapshot().await;
        triggered.map_err(|error| Error::Failed(error.to_string()))
    }

    fn status(&self) -> Status {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let running = metrics.running_state.as_ref();
        let raft_failure = || running.err().map(ToString::to_string);
        let divergence = self.history.divergence().cloned();
        let failure = divergence
            .or_else(|| self.machine.failure())
            .or_else(raft_failure);
        let role = match metrics.state {
            _ if failure.is_some() => Role::Stopped,
            ServerState::Learner => Role::Learner,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Leader => Role::Leader,
            ServerState::Shutdown => Role::Stopped,
        };
        let progress = metrics.replication.iter().flatten();
        let heartbeats = metrics.heartbeat.iter().flatten();
        Status {
            node: self.id,
            role,
            failure,
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_index: metrics.last_log_index,
            committed: metrics.local_committed.as_ref().map(log_id),
            applied: self.machine.applied(),
            purged: metrics.purged.as_ref().map(log_id),
            membership: membership(metrics.membership_config.membership()),
            progress: progress
                .map(|(id, matched)| (*id, matched.as_ref().map(|id| id.index)))
                .collect(),
            last_contact: heartbeats
                .map(|(id, at)| (*id, at.as_ref().map(|at| at.elapsed())))
                .collect(),
        }
    }
}

impl Replicator for Node {
    fn propose(&self, write: Write) -> BoxFuture<'_, Result<Written>> {
        Box::pin(async move {
            let mut source = Source::Local;
            let proposed = loop {
                let _permit = match source {
                    Source::Delayed => self.inner.writes.delayed.reserve(&write).await,
                    _ => None,
                };
                let attempt = || self.inner.try_write(write.clone(), source);
                let timeout_error = Error::Unknown("timed out".into());
                match self.retry(attempt, timeout_error).await {
                    // The leader's write gate delayed the write. The leader is alive, so retry with a new timeout.
                    Err(Error::Delayed) => source = Source::Delayed,
                    outcome => break outcome?,
                }
            };
            written(proposed)
        })
    }

    fn read_barrier(&self, level: ReadLevel) -> BoxFuture<'_, Result<ReadPoint>> {
        Box::pin(async move {
            if level == ReadLevel::Stale {
                self.record_stale_read();
                return Ok(ReadPoint {
                    db: self.db(),
                    index: None,
                    lease_term: None,
                });
            }
            let read = || async {
                let (index, lease_term) = self.read_index(level).await?;
                if let Some(applied) = self.inner.machine.watch().wait(index) {
                    let applied = async { applied.await.map_err(|_| Error::Closed) };
                    self.inner.unless_sick(applied).await?;
                }
                Ok(ReadPoint {
                    db: self.db(),
                    index: Some(index),
                    lease_term,
                })
            };
            self.retry(read, Error::NoQuorum).await
        })
    }

    fn confirm_lease(&self, point: &ReadPoint) -> BoxFuture<'_, Result<()>> {
        let confirmed = match point.lease_term {
            None => Ok(()),
            Some(term) => match self.inner.lease_index(ReadLevel::Lease) {
                Ok((_, now)) if now == term => Ok(()),
                Ok(_) => Err(Error::NotLeader { leader: None }),
                Err(error) => Err(error),
            },
        };
        Box::pin(ready(confirmed))
    }

    fn change_members(&self, change: MemberChange) -> BoxFuture<'_, Result<()>> {
        let inner = Arc::clone(&self.inner);
        Box::pin(self.on_runtime(async move { inner.change(change).await }))
    }

    fn transfer_leadership(&self, to: NodeId) -> BoxFuture<'_, Result<()>> {
        let inner = Arc::clone(&self.inner);
        Box::pin(self.on_runtime(async move { inner.transfer(to).await }))
    }

    fn status(&self) -> Status {
        let mut status = self.inner.status();
        if status.role == Role::Leader && self.inner.has_resigned(status.term) {
            (status.role, status.leader) = (Role::Follower, None);
        } else if status.role == Role::Leader && self.inner.is_isolated_in(status.term) {
            (status.role, status.leader) = (Role::Candidate, None);
        }
        status
    }
}
