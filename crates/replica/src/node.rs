//! A cluster node: combines the log, the state machine and Raft, and runs the background tasks.
//!
//! A node runs on one thread with a current-thread runtime. Raft, the apply loop and the tasks below never run in
//! parallel, and none of them blocks on the disk. The log syncs on its own executor. Flushes, compactions and snapshots
//! run on the engine's. [`Node`] is a handle that any thread may use. [`Node::start_thread`] creates the thread; a
//! simulator instead calls [`Node::start`] for many nodes in one runtime.
//!
//! * *Proposals.* Writes are queued. While [`ENTRIES_IN_FLIGHT`] entries await a quorum, new writes are batched into
//!   the next entry, so many clients share one log write, one sync and one message per follower. If more writes are
//!   expected shortly, the leader waits for them and keeps only one entry in flight (see `gather`). A follower forwards
//!   its queue to the leader as one request. A write is forwarded only once, so it cannot loop between two nodes that
//!   each believe the other is the leader.
//! * *Reads.* Reads are queued too. One quorum round serves all reads that arrived before it started. Each read then
//!   waits until the node has applied the read index.
//! * *Maintenance.* When the log exceeds its budget, the node takes a snapshot and purges old entries. The leader
//!   completes any membership change that was left in a joint configuration.
//! * *Time.* Expiry uses the timestamps in entries (see `time`). While values can expire, the leader advances that time
//!   with empty entries, one per second while there are reads. After a longer gap, a read waits for such an entry.
//! * *Large writes.* Above 256 KiB, batching, encoding, logging and applying run in the background, so they do not
//!   delay heartbeats and votes on the node's thread.
//!
//! # Failure
//!
//! An error in the log or the state machine stops Raft on this node permanently. The node then only reports that it has
//! failed, and [`Status::failure`] gives the reason. Nothing is repaired in place. A full disk is not such an error:
//! see `room`.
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
use std::fmt;
use std::future::ready;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use firn_engine::{Db, Options};
use firn_io::Env;
use firn_io::exec::{Executor, Priority, ThreadPool};
use openraft::errors::{InitializeError, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::raft::{TransferLeaderError, TransferLeaderRequest};
use openraft::{Raft, ReadPolicy, ServerState};
use openraft_rt::{Instant as _, WatchReceiver};
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime, RuntimeFlavor};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::budget::Budget;
use crate::command::Write;
use crate::error::{Error, Result};
use crate::home::Home;
use crate::lag::Lag;
use crate::log_store::{LogStore, LogStoreOptions};
use crate::machine::{ApplyListener, LogLink, Machine, Snapshot};
use crate::message::{
    Answer, AppendAnswer, AppendRequest, Refusal, Request, TransferAnswer, TransferRequest,
    VoteAnswer, VoteRequest,
};
use crate::node::attention::Attention;
pub use crate::node::calls::ServeCall;
use crate::node::room::Room;
use crate::node::writes::{Proposed, Writes};
use crate::pace::{self, Pace};
use crate::planted::{self, Bug};
use crate::raft::config::{
    self, RaftLogId, Types, config, log_id, membership, raft_log_id, raft_vote, vote,
};
use crate::raft::errors::{
    raft_vote_request, read_error, refusal, refused, vote_answer, write_error,
};
use crate::raft::log::RaftLog;
use crate::raft::machine::{RaftMachine, raft_snapshot};
use crate::raft::net::{RaftNet, Returned, Sending};
use crate::raft::rt::{self, LocalInstant};
use crate::replicator::{MemberChange, ReadLevel, ReadPoint, Replicator, Role, Status, Written};
use crate::time::ClusterTime;
use crate::transfer::{Inbox, TransferOptions};
use crate::transport::{BoxFuture, Class, Peer, Transport};
use crate::types::{Entry, Member, NodeId, Vote};

pub use crate::raft::config::Timing;

mod attention;
mod calls;
mod here;
mod level;
mod members;
mod refill;
mod room;
mod time;
mod writes;

/// Maximum number of write entries that await a quorum at once. With one, a write that just misses an entry waits for
/// two round trips. With many, batches are small.
pub const ENTRIES_IN_FLIGHT: usize = 2;
/// No further writes are added to an entry once it has this many bytes.
pub const ENTRY_BYTES: usize = 1 << 20;
/// No further writes are added to an entry once it has this many.
pub const ENTRY_WRITES: usize = 4096;
/// While values can expire, a read makes the leader propose an empty entry if the state machine's time lags by this
/// much.
pub const TIME_STEP: Duration = Duration::from_secs(1);
/// Maximum number of entries by which a learner may lag to be promoted.
pub const PROMOTION_LAG: u64 = 1000;
/// A leader without a quorum alternates between sending and staying silent for this many rounds each. A round is half
/// the maximum election timeout. The silence is long enough for the followers that it still reaches to let its lease
/// expire and hold an election.
const SILENT_ROUNDS: u32 = 6;
/// Rounds without a quorum after which a leader stops reporting itself as the leader.
const ISOLATED_ROUNDS: u32 = 2;
/// Interval of log maintenance, and of checks for shutdown and loss of leadership.
const UPKEEP: Duration = Duration::from_secs(1);
/// The leader checks for reclaimable space once in this many [`UPKEEP`] intervals.
const SPACE_ROUNDS: u32 = 5;
/// An unused snapshot is kept for this many [`UPKEEP`] intervals, so that an interrupted transfer can resume.
const SNAPSHOT_ROUNDS: u32 = 60;
/// Initial and maximum backoff before retrying a write or read that found no leader. A new leader ends the backoff
/// early.
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// Options for starting a node.
#[derive(Clone)]
pub struct NodeOptions {
    /// The node's ID. No other node of the cluster may ever have used it.
    pub id: NodeId,
    /// The node's data directory.
    pub root: PathBuf,
    /// Engine options. The engine needs at least two background threads.
    pub engine: Options,
    /// Raft log options.
    pub log: LogStoreOptions,
    /// Heartbeat interval and election timeouts.
    pub timing: Timing,
    /// Log size in bytes above which the node takes a snapshot and purges old entries. Default: 256 MiB.
    pub log_bytes: u64,
    /// Number of entries retained behind the snapshot. Fewer are retained if the log exceeds `log_bytes`. Default
    /// (`None`): 10,000.
    pub kept_entries: Option<u64>,
    /// Timeout for a write or read, including retries. Default: 10 s.
    pub request_timeout: Duration,
    /// Maximum bytes of queued writes. Further writes are rejected. Default: 64 MiB.
    pub queue_bytes: usize,
    /// Snapshot transfer options.
    pub transfer: TransferOptions,
    /// Called for every applied entry.
    pub listener: Option<ApplyListener>,
}

impl NodeOptions {
    /// Creates options with default values.
    pub fn new(id: NodeId, root: impl Into<PathBuf>) -> Self {
        Self {
            id,
            root: root.into(),
            engine: Options::default(),
            log: LogStoreOptions::default(),
            timing: Timing::default(),
            log_bytes: 256 << 20,
            kept_entries: None,
            request_timeout: Duration::from_secs(10),
            queue_bytes: 64 << 20,
            transfer: TransferOptions::default(),
            listener: None,
        }
    }
}

impl fmt::Debug for NodeOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeOptions")
            .field("id", &self.id)
            .field("root", &self.root)
            .finish_non_exhaustive()
    }
}

/// A node's external dependencies.
#[derive(Clone, Debug)]
pub struct World {
    /// The engine's environment.
    pub env: Env,
    /// The log's environment. Uses the same disk but its own executor, so that syncs never queue behind other work.
    pub log_env: Env,
    /// The transport to the other nodes.
    pub transport: Arc<dyn Transport>,
}

struct PendingRead {
    is_forwarded: bool,
    answer: oneshot::Sender<Result<u64>>,
}

struct Queue<T> {
    items: Mutex<VecDeque<T>>,
    came: Notify,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            items: Mutex::default(),
            came: Notify::new(),
        }
    }
}

impl<T> Queue<T> {
    fn push(&self, item: T) {
        self.items.lock().push_back(item);
        self.came.notify_one();
    }

    /// Waits until the queue is not empty. Returns `None` if the node is closed.
    async fn some(&self, is_closed: &AtomicBool) -> Option<()> {
        loop {
            if is_closed.load(Ordering::Acquire) {
                return None;
            }
            if !self.items.lock().is_empty() {
                return Some(());
            }
            self.came.notified().await;
        }
    }
}

/// A node's queue sizes, and its counters since startup.
#[derive(Clone, Debug, Default)]
pub struct Counts {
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
    machine: Machine,
    log: LogStore,
    inbox: Inbox,
    world: World,
    runtime: Handle,
    pace: Option<Arc<Pace>>,
    options: NodeOptions,
    writes: Writes,
    reads: Queue<PendingRead>,
    /// The last term in which this node started a leadership transfer. It has no lease in that term.
    handed_over: Arc<AtomicU64>,
    time: ClusterTime,
    lag: Arc<Lag>,
    serve_call: Mutex<Option<ServeCall>>,
    /// Per-peer queues of [`Node::tell_all`] broadcasts.
    told: Mutex<BTreeMap<NodeId, mpsc::Sender<(Peer, Bytes)>>>,
    /// A leader that a forwarded call failed to reach, and the monotonic time until which it is sent no calls.
    no_calls: Mutex<Option<(NodeId, Duration)>>,
    /// The last term in which this node, as leader, established cluster time.
    time_term: AtomicU64,
    /// Whether this node has proposed a value with a TTL. Cluster time must not jump after that.
    has_lifetimes: AtomicBool,
    /// Monotonic time until which reads do not wait for a time entry, because the last one could not be written.
    time_stuck: Mutex<Duration>,
    /// Until this instant, a leader may hold a lease that this node granted before it restarted.
    promised_until: Option<LocalInstant>,
    is_closed: AtomicBool,
    /// Whether this node is the leader but has lost contact with its quorum.
    is_isolated: AtomicBool,
    attention: Attention,
    room: Room,
    tallies: Counters,
}

/// Handle to a running node. Clones are cheap and share the node, which runs until [`Node::shutdown`].
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.inner.id)
            .finish_non_exhaustive()
    }
}

/// The current leader, from this node's point of view.
enum Leader {
    Me,
    /// This node is the leader but has lost contact with its quorum.
    Alone,
    Other(Peer),
    Nobody,
}

impl Node {
    /// Starts a node in the caller's runtime, which must be a current-thread runtime.
    ///
    /// # Errors
    /// The directory belongs to another node, is corrupt or unreadable, or the log ends before the state machine's
    /// position. Nothing is changed then. Do not start the node with this ID again until the cause is known.
    pub async fn start(options: NodeOptions, world: World) -> Result<Self> {
        Self::start_at(options, world, None).await
    }

    /// Like [`Node::start`], but runs the node's tasks under `pace`. For simulations.
    pub async fn start_paced(options: NodeOptions, world: World, pace: Arc<Pace>) -> Result<Self> {
        let starting = Self::start_at(options, world, Some(Arc::clone(&pace)));
        let started = pace.spawn(starting).await;
        // A join error means that the pace was ended during startup.
        started.unwrap_or(Err(Error::Closed))
    }

    /// Reseeds this thread's random number generator, from which Raft draws election timeouts. Makes a repeated
    /// simulation deterministic.
    pub fn reset_randomness(seed: u64) {
        rt::reset(seed);
    }

    async fn start_at(options: NodeOptions, world: World, pace: Option<Arc<Pace>>) -> Result<Self> {
        let mut settings = config(&options.timing)?;
        if planted::is(Bug::LeaderRestore) {
            settings.enable_leader_restore = Some(true);
        }
        if planted::is(Bug::ForgottenLoss) {
            settings.allow_log_reversion = Some(false);
        }
        let runtime = Handle::current();
        if runtime.runtime_flavor() != RuntimeFlavor::CurrentThread {
            let detail = "a node needs a current-thread runtime";
            return Err(Error::InvalidArgument(detail.into()));
        }
        rt::seed(world.env.entropy.next_u64() ^ options.id);
        let fs = Arc::clone(&world.env.fs);
        let home = Home::open(fs, &options.root, options.id, &*world.env.entropy)?;
        let link = Arc::new(LogLink::default());
        let machine = Machine::open(
            world.env.clone(),
            home,
            options.engine.clone(),
            link,
            options.listener.clone(),
        )?;
        world.transport.require(machine.level());
        // This process holds the directory now, so `begun` is later than any response of the previous one. The wait
        // equals a running follower's lease, so it tolerates the same clock drift.
        let begun = LocalInstant::of(pace.as_ref());
        let log = machine.open_log(world.log_env.clone(), options.id, &options.log)?;
        let followed = log
            .vote()
            .is_some_and(|vote| vote.committed && vote.node != options.id);
        let promised_until = followed.then(|| begun + options.timing.election_max);
        settings.enable_elect = !followed;
        let is_still = Arc::new(AtomicBool::new(false));
        let (handed_over, returned) = (Arc::default(), Arc::new(Returned::default()));
        let sending = Arc::new(Sending::default());
        let net = RaftNet {
            id: options.id,
            transport: Arc::clone(&world.transport),
            log_timeout: options.timing.election_max,
            is_still: Arc::clone(&is_still),
            handed_over: Arc::clone(&handed_over),
            returned: Arc::clone(&returned),
            sending: Arc::clone(&sending),
            machine: machine.clone(),
            env: world.env.clone(),
            transfer: options.transfer,
        };
        let raft = Raft::new(
            options.id,
            Arc::new(settings),
            net,
            RaftLog::new(log.clone(), Arc::clone(&world.env.exec)),
            RaftMachine(machine.clone()),
        );
        let raft = raft
            .await
            .map_err(|error| Error::Failed(error.to_string()))?;
        machine.wait_for_room();
        let (_, incoming) = machine.dirs();
        let time = ClusterTime::new(Arc::clone(&world.env.clock));
        let lag = Arc::new(Lag::open(Arc::clone(&world.env.fs), &options.root));
        let node = Self {
            inner: Arc::new(Inner {
                id: options.id,
                raft,
                machine,
                log,
                inbox: Inbox::new(world.env.clone(), incoming),
                world,
                runtime,
                pace,
                options,
                writes: Writes::default(),
                reads: Queue::default(),
                handed_over,
                time,
                lag,
                serve_call: Mutex::default(),
                told: Mutex::default(),
                no_calls: Mutex::default(),
                time_term: AtomicU64::new(u64::MAX),
                has_lifetimes: AtomicBool::new(false),
                time_stuck: Mutex::default(),
                promised_until,
                is_closed: AtomicBool::new(false),
                is_isolated: AtomicBool::new(false),
                attention: Attention::default(),
                room: Room::default(),
                tallies: Counters::default(),
            }),
        };
        let inner = &node.inner;
        inner.spawn(writes::propose(Arc::clone(inner)));
        inner.spawn(serve_read_indexes(Arc::clone(inner)));
        inner.spawn(run_maintenance(Arc::clone(inner), sending));
        inner.spawn(silence_isolated_leader(Arc::clone(inner), is_still));
        inner.spawn(reset_backoffs(Arc::clone(inner), returned));
        inner.spawn(attention::listen(Arc::clone(inner)));
        inner.spawn(room::look_after_room(Arc::clone(inner)));
        inner.spawn(refill::refill(Arc::clone(inner)));
        inner.spawn(time::keep_time(Arc::clone(inner)));
        Ok(node)
    }

    /// Starts a node on a new thread that drives `runtime`, which must be a current-thread runtime with timers. Other
    /// tasks on that runtime share the thread and reach the node without a cross-thread wakeup.
    pub fn start_thread(
        options: NodeOptions,
        world: World,
        runtime: Runtime,
    ) -> Result<NodeThread> {
        let (tell, told) = std::sync::mpsc::channel();
        let (stop, stopped) = oneshot::channel::<()>();
        let run = move || {
            runtime.block_on(async {
                let started = Self::start(options, world).await;
                let is_running = started.is_ok();
                // The caller blocks on the receiver, so the send cannot fail.
                let _ = tell.send(started);
                if is_running {
                    // Completes when the `NodeThread` is dropped.
                    let _ = stopped.await;
                }
            });
            // Do not wait for blocking tasks such as DNS lookups.
            runtime.shutdown_background();
        };
        let thread = ThreadPool::new(1);
        thread.submit(Priority::High, Box::new(run));
        let started = told.recv();
        let node = started.unwrap_or(Err(Error::Failed("the node's thread exited".into())))?;
        Ok(NodeThread {
            node,
            stop: Some(stop),
            _thread: thread,
        })
    }

    /// Bootstraps a cluster in which all `members` are voters. Call this once, on one member, while all of them are
    /// empty. The membership is durable on return.
    pub async fn initialize(&self, members: BTreeMap<NodeId, Member>) -> Result<()> {
        let inner = Arc::clone(&self.inner);
        self.on_runtime(async move {
            let result = inner.raft.initialize(members).await;
            result.map_err(|error| match error {
                RaftError::APIError(InitializeError::NotAllowed(_)) => {
                    Error::InvalidArgument("the node already belongs to a cluster".into())
                }
                RaftError::APIError(InitializeError::NotInMembers(_)) => {
                    Error::InvalidArgument("the node is not among the members".into())
                }
                RaftError::Fatal(error) => Error::Failed(error.to_string()),
            })?;
            // openraft may return before the membership entry is synced.
            let synced = inner.machine_job(|inner| Ok(inner.log.sync()?));
            synced.await
        })
        .await
    }

    /// Handles an encoded request from another node and returns the encoded response. Callable from any thread.
    pub async fn handle(&self, request: Bytes) -> Bytes {
        let inner = Arc::clone(&self.inner);
        let answer = self.on_runtime(async move { Ok(inner.answer(&request).await) });
        // The node's thread ended during the request, which may still have taken effect.
        let ended = |_| Answer::Refused(Refusal::Unknown("the node was closed".into()));
        let answer = answer.await.unwrap_or_else(ended);
        answer.encode().into()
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

    /// Whether this node has applied the entry at `index`.
    pub fn is_applied(&self, index: u64) -> bool {
        self.inner.machine.watch().is_applied(index)
    }

    /// Waits until this node has applied the entry at `index`. After that, a local read sees the entry's writes.
    pub async fn wait_applied(&self, index: u64) -> Result<()> {
        match self.inner.machine.watch().wait(index) {
            Some(applied) => {
                let most = self.inner.options.request_timeout;
                let waited = timeout(most, applied).await;
                waited
                    .map_err(|_| Error::NoQuorum)?
                    .map_err(|_| Error::Closed)
            }
            None => Ok(()),
        }
    }

    /// This node's estimate of cluster time, which governs expiry, in Unix milliseconds.
    pub fn time_ms(&self) -> u64 {
        self.inner.time_ms()
    }

    /// Blocks until this node's whole log is durable.
    pub fn sync_log(&self) -> Result<()> {
        Ok(self.inner.log.sync()?)
    }

    /// Returns counters for metrics.
    pub fn counts(&self) -> Counts {
        let inner = &self.inner;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (groups, bytes) = inner.writes.queued();
        Counts {
            queued_writes: groups as u64,
            queued_bytes: bytes as u64,
            entries: read(&inner.tallies.entries),
            writes: read(&inner.tallies.writes),
            forwarded: read(&inner.tallies.forwarded),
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
    pub async fn shutdown(&self) -> Result<()> {
        self.shutdown_within(Duration::MAX).await
    }

    /// Like [`Node::shutdown`], but flushes for at most `most`. Unflushed data is recovered from the log.
    pub async fn shutdown_within(&self, most: Duration) -> Result<()> {
        self.stop().await;
        let inner = Arc::clone(&self.inner);
        inner
            .machine_job(move |inner| {
                let machine = inner.machine.close(most);
                machine.and(inner.log.close())
            })
            .await
    }

    /// Stops Raft and fails pending requests, without flushing or closing files.
    async fn stop(&self) {
        let inner = Arc::clone(&self.inner);
        inner.is_closed.store(true, Ordering::Release);
        inner.log.give_up_waiting();
        inner.writes.wake();
        inner.reads.came.notify_one();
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

    /// Queues writes and waits for their outcomes.
    async fn submit(&self, writes: Vec<Write>, is_forwarded: bool) -> Proposed {
        self.inner.submit(writes, is_forwarded).await
    }

    /// Makes one attempt to get the read index. Also returns the term if the index came from the lease.
    async fn read_index(&self, level: ReadLevel) -> Result<(u64, Option<u64>)> {
        // Without a valid lease, for example on a follower, fall back to a quorum read.
        if level == ReadLevel::Lease
            && self.inner.is_in_time()
            && let Ok((index, term)) = self.inner.lease_index()
        {
            return Ok((index, Some(term)));
        }
        let (answer, answered) = oneshot::channel();
        self.inner.reads.push(PendingRead {
            is_forwarded: false,
            answer,
        });
        let index = answered.await.unwrap_or(Err(Error::Closed))?;
        Ok((index, None))
    }

    /// Retries `attempt` until it succeeds, fails permanently or times out. Never retries after an error that leaves
    /// the outcome of a write unknown. Returns `late` if the timeout interrupts an attempt.
    async fn retry<T, F: Future<Output = Result<T>>>(
        &self,
        mut attempt: impl FnMut() -> F,
        late: Error,
    ) -> Result<T> {
        // The last attempt's error. Set only during the backoff.
        let refused = Mutex::new(None);
        let tries = async {
            let mut pause = MIN_BACKOFF;
            loop {
                *refused.lock() = None;
                let before = self.inner.term_and_leader();
                match attempt().await {
                    Err(error @ (Error::NotLeader { .. } | Error::NoQuorum))
                        if !self.inner.is_closed.load(Ordering::Acquire) =>
                    {
                        if self.inner.is_isolated.load(Ordering::Relaxed) {
                            // This node is partitioned, and the other side may already have a leader. Fail fast.
                            return Err(error);
                        }
                        *refused.lock() = Some(error);
                        // A new leader ends the backoff early.
                        let _ = timeout(pause, self.inner.new_leader(before)).await;
                        pause = (pause * 2).min(MAX_BACKOFF);
                    }
                    result => return result,
                }
            }
        };
        let result = timeout(self.inner.options.request_timeout, tries).await;
        result.unwrap_or_else(|_| Err(refused.into_inner().unwrap_or(late)))
    }
}

/// A node on its own thread. Dropping this stops the thread.
#[derive(Debug)]
pub struct NodeThread {
    node: Node,
    stop: Option<oneshot::Sender<()>>,
    /// Declared last because dropping it joins the thread.
    _thread: ThreadPool,
}

impl NodeThread {
    /// The node's handle.
    pub fn node(&self) -> &Node {
        &self.node
    }
}

impl Drop for NodeThread {
    fn drop(&mut self) {
        if let Some(stop) = self.stop.take() {
            // The thread may already have ended.
            let _ = stop.send(());
        }
    }
}

impl Inner {
    /// Runs a task on the node's thread.
    fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        pace::spawn(&self.runtime, self.pace.as_ref(), task)
    }

    fn leader(&self) -> Leader {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        match metrics.current_leader {
            Some(id) if id == self.id && self.is_isolated.load(Ordering::Relaxed) => Leader::Alone,
            Some(id) if id == self.id => Leader::Me,
            Some(id) => match metrics.membership_config.get_node(&id) {
                Some(member) => Leader::Other(Peer {
                    id,
                    address: member.address.clone(),
                }),
                None => Leader::Nobody,
            },
            None => Leader::Nobody,
        }
    }

    /// The error for a request that needs a leader when none is available.
    fn nobody(&self) -> Error {
        match self.leader() {
            Leader::Alone => Error::NoQuorum,
            _ => Error::NotLeader { leader: None },
        }
    }

    fn term_and_leader(&self) -> (u64, Option<NodeId>) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.current_term, metrics.current_leader)
    }

    /// Waits until there is a leader and the term or the leader differs from `before`.
    async fn new_leader(&self, before: (u64, Option<NodeId>)) {
        let mut metrics = self.raft.metrics();
        loop {
            {
                let now = metrics.borrow_watched();
                let leader = now.current_leader;
                if leader.is_some() && (now.current_term, leader) != before {
                    return;
                }
            }
            if metrics.changed().await.is_err() {
                // Raft has stopped. The next attempt reports that.
                return std::future::pending().await;
            }
        }
    }

    /// Runs blocking file I/O on the engine's executor and waits for the result.
    async fn machine_job<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (tell, told) = oneshot::channel();
        let inner = Arc::clone(self);
        let job = move || {
            // The caller may have dropped the receiver.
            let _ = tell.send(work(&inner));
        };
        // High priority, because closing the engine waits for compactions, which need the low-priority threads.
        self.world.env.exec.submit(Priority::High, Box::new(job));
        told.await.unwrap_or(Err(Error::Closed))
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
        for pending in self.reads.items.lock().drain(..) {
            let _ = pending.answer.send(Err(error()));
        }
    }

    /// Confirms leadership with a quorum and returns the read index.
    async fn quorum_index(&self) -> Result<u64> {
        if planted::is(Bug::LocalRead) {
            return Ok(self.machine.applied().map_or(0, |id| id.index));
        }
        let read = self.raft.get_read_log_id(ReadPolicy::ReadIndex).await;
        read.map(|(id, _)| id.index()).map_err(read_error)
    }

    /// Returns the read index and the term, based on the leader lease alone. Sends no messages and does not wait for
    /// the Raft task.
    ///
    /// While the lease holds there is no other leader. Once an entry of this term is committed, this node learns of
    /// every commit before any other node does.
    fn lease_index(&self) -> Result<(u64, u64)> {
        let (term, spoke) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let (term, leader) = (metrics.current_term, metrics.current_leader);
            let leads = leader == Some(self.id) && metrics.state == ServerState::Leader;
            if !leads || metrics.membership_config.get_node(&self.id).is_none() {
                return Err(Error::NotLeader { leader });
            }
            (term, metrics.last_quorum_acked)
        };
        let committed = self.log.committed_in(term).ok_or(Error::NoQuorum)?;
        if planted::is(Bug::StaleLease) {
            return Ok((committed, term));
        }
        // The target of a leadership transfer does not wait for the lease to expire.
        if self.handed_over.load(Ordering::Acquire) >= term {
            return Err(Error::NoQuorum);
        }
        // Followers wait for a full `election_max`, counted from when they received the leader's message, which is
        // after it was sent. The remaining fifth is the margin for clock drift.
        let lease = self.options.timing.election_max * 4 / 5;
        let now = LocalInstant::of(self.pace.as_ref());
        match spoke {
            Some(spoke) if now - *spoke < lease => Ok((committed, term)),
            _ => Err(Error::NoQuorum),
        }
    }

    async fn request_read_index(&self, leader: &Peer) -> Result<u64> {
        let request = Request::ReadIndex.encode().into();
        let timeout = self.options.timing.election_max * 2;
        let call = self
            .world
            .transport
            .call(leader, Class::Urgent, request, timeout);
        let bytes = call.await.map_err(|_| Error::NoQuorum)?;
        match Answer::decode(&bytes)? {
            Answer::ReadIndex(index) => Ok(index),
            Answer::Refused(refusal) => Err(refused(refusal)),
            other => Err(Error::Protocol(format!("{other:?}"))),
        }
    }

    async fn trigger_snapshot(&self) -> Result<()> {
        let triggered = self.raft.trigger().snapshot().await;
        triggered.map_err(|error| Error::Failed(error.to_string()))
    }

    async fn answer(self: &Arc<Self>, request: &Bytes) -> Answer {
        let request = match Request::decode(request) {
            Ok(request) => request,
            Err(error) => return Answer::Refused(Refusal::Malformed(error.to_string())),
        };
        let failed = |detail: String| Answer::Refused(Refusal::Failed(detail));
        if let Request::Vote(asked) | Request::PreVote(asked) = &request
            && !asked.transfer
            && let Some(refused) = self.refused_vote()
        {
            return refused;
        }
        match request {
            Request::Append(request) => match self.append(request).await {
                Ok(answer) => Answer::Append(answer),
                Err(error) => failed(error.to_string()),
            },
            Request::Vote(request) => match self.raft.vote(raft_vote_request(&request)).await {
                Ok(answer) => vote_answer(&answer),
                Err(error) => failed(error.to_string()),
            },
            Request::PreVote(request) => {
                match self.raft.pre_vote(raft_vote_request(&request)).await {
                    Ok(answer) => vote_answer(&answer),
                    Err(error) => failed(error.to_string()),
                }
            }
            Request::Transfer(request) => self.begin_transfer(request).await,
            Request::ReadIndex => {
                let (answer, answered) = oneshot::channel();
                self.reads.push(PendingRead {
                    is_forwarded: true,
                    answer,
                });
                match answered.await.unwrap_or(Err(Error::Closed)) {
                    Ok(index) => Answer::ReadIndex(index),
                    Err(error) => Answer::Refused(refusal(error)),
                }
            }
            Request::Propose(writes) => match self.submit(writes, true).await {
                Ok((id, outcomes)) => Answer::Propose(id, outcomes),
                Err(error) => Answer::Refused(refusal(error)),
            },
            Request::SnapshotOffer { vote, meta, files } => {
                if let Some(other) = self.higher_vote(vote) {
                    return Answer::Installed(other);
                }
                let (own, _) = self.machine.dirs();
                let offered = self.inbox.offer((vote, meta, files), &own).await;
                offered.unwrap_or_else(Answer::Refused)
            }
            Request::SnapshotChunk(chunk) => {
                let taken = self.inbox.chunk(chunk).await;
                taken.unwrap_or_else(Answer::Refused)
            }
            Request::SnapshotInstall { vote, last } => {
                let install = |snapshot| self.install(vote, snapshot);
                let installed = self.inbox.install(vote, last, install).await;
                installed.unwrap_or_else(Answer::Refused)
            }
            Request::View(asked) => self.answer_view(asked).await,
            Request::Here(node, member) => Answer::Here(self.take_here(node, member).await),
            Request::Time(told) => self.answer_time(told).await,
            Request::Room(cluster) => self.answer_room(cluster),
            Request::Call(call) => self.answer_call(call).await,
        }
    }

    /// The end of a lease that this node may have granted before it restarted. `None` once that has passed.
    fn promise(&self) -> Option<LocalInstant> {
        let now = LocalInstant::of(self.pace.as_ref());
        self.promised_until.filter(|until| now < *until)
    }

    /// Returns a vote rejection if a lease from before the restart may still hold, or if heartbeats may be unread after
    /// a stall. Raft sends the same rejection while it has a live leader.
    fn refused_vote(&self) -> Option<Answer> {
        if self.promise().is_none() && self.listens() {
            return None;
        }
        Some(Answer::Vote(VoteAnswer {
            vote: self.log.vote()?,
            granted: false,
            last: self.log.bounds().1,
        }))
    }

    /// Whether missing heartbeats can be taken as leader failure. After a long silence this is true despite stalls, so
    /// that a permanently overloaded node does not wait forever.
    fn listens(&self) -> bool {
        let silence = || self.attention.silence(LocalInstant::of(self.pace.as_ref()));
        self.attention.listens() || silence() > self.options.timing.election_max * 4
    }

    /// Returns this node's vote if it is higher than `offered`.
    fn higher_vote(&self, offered: Vote) -> Option<Vote> {
        let current = self.raft.metrics().borrow_watched().vote;
        (current > raft_vote(offered)).then(|| vote(&current))
    }

    /// Steps down after a failed leadership transfer. A leader stops sending heartbeats once it starts a transfer. If
    /// the target is down or lacks an entry, no node takes over, and this one must become a follower before it can
    /// campaign again.
    async fn step_down_after_transfer(&self) {
        let status = self.status();
        let has_handed_over = self.handed_over.load(Ordering::Acquire) >= status.term;
        let other = status.voters().into_iter().find(|id| *id != self.id);
        let (Role::Leader, true, Some(other)) = (status.role, has_handed_over, other) else {
            return;
        };
        let request = VoteRequest {
            // Simulate a vote request from another voter in the next term.
            vote: Vote {
                term: status.term + 1,
                node: other,
                committed: false,
            },
            last: self.log.bounds().1,
            transfer: true,
        };
        // If Raft has stopped, other requests report that.
        let _ = self.raft.vote(raft_vote_request(&request)).await;
    }

    /// Verifies a snapshot and installs it. Returns this node's resulting vote.
    async fn install(&self, from: Vote, snapshot: Snapshot) -> Result<Vote> {
        self.machine.check_snapshot(snapshot.clone()).await?;
        let failed = |error: std::io::Error| Error::Failed(error.to_string());
        let meta = snapshot.meta.clone();
        let snapshot = raft_snapshot(&meta, Some(snapshot)).map_err(failed)?;
        let installed = self.raft.install_full_snapshot(raft_vote(from), snapshot);
        let response = installed.await;
        let response = response.map_err(|error| Error::Failed(error.to_string()))?;
        Ok(vote(&response.vote))
    }

    async fn append(&self, request: AppendRequest) -> Result<AppendAnswer> {
        let is_heartbeat = request.entries.is_empty();
        // A new leader resends entries that are already in the log. When disk space is tight, do not count those.
        let is_tight = self.is_tight();
        let is_new = |entry: &&Entry| !is_tight || !self.log.has_entry(entry.id);
        let new = request.entries.iter().filter(is_new);
        let bytes = new.map(Entry::log_bytes).sum();
        let is_full = || self.machine.is_short_of_room() && self.machine.is_overfull();
        if !is_heartbeat && (self.has_room_in_log(bytes) != Some(true) || is_full()) {
            // The node keeps following and voting. The leader will retry.
            return Err(Error::Overloaded);
        }
        let _entering = self.entering(bytes);
        let entries = request.entries.into_iter().map(config::raft_entry);
        let rpc = AppendEntriesRequest {
            vote: raft_vote(request.vote),
            prev_log_id: request.previous.map(raft_log_id),
            leader_commit: request.committed.map(raft_log_id),
            entries: entries.collect::<Result<_>>()?,
        };
        let answer = self.raft.append_entries(rpc).await;
        let answer = answer.map_err(|error| Error::Failed(error.to_string()))?;
        if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
            self.attention
                .note_leader(LocalInstant::of(self.pace.as_ref()));
        }
        Ok(match answer {
            AppendEntriesResponse::Success => AppendAnswer::Taken,
            AppendEntriesResponse::PartialSuccess(id) => {
                AppendAnswer::TakenUpTo(id.as_ref().map(log_id))
            }
            AppendEntriesResponse::Conflict => AppendAnswer::Conflict,
            AppendEntriesResponse::HigherVote(higher) => AppendAnswer::HigherVote(vote(&higher)),
        })
    }

    async fn begin_transfer(&self, request: TransferRequest) -> Answer {
        let last = request.last.map(raft_log_id);
        let rpc = TransferLeaderRequest::new(raft_vote(request.from), request.to, last);
        match self.raft.handle_transfer_leader(rpc).await {
            Ok(Ok(())) => Answer::Transfer(TransferAnswer::Begun),
            Ok(Err(TransferLeaderError::VoteChanged { actual, .. })) => {
                Answer::Transfer(TransferAnswer::VoteChanged(vote(&actual)))
            }
            Ok(Err(TransferLeaderError::LogNotFlushed { actual, .. })) => {
                let actual: Option<RaftLogId> = actual;
                Answer::Transfer(TransferAnswer::LogTooShort(actual.as_ref().map(log_id)))
            }
            Err(error) => Answer::Refused(Refusal::Failed(error.to_string())),
        }
    }

    fn status(&self) -> Status {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let running = metrics.running_state.as_ref();
        let told = || running.err().map(ToString::to_string);
        let failure = self.machine.failure().or_else(told);
        let role = match metrics.state {
            _ if failure.is_some() => Role::Stopped,
            ServerState::Learner => Role::Learner,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Leader => Role::Leader,
            ServerState::Shutdown => Role::Stopped,
        };
        let progress = metrics.replication.iter().flatten();
        let heard = metrics.heartbeat.iter().flatten();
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
            heard: heard
                .map(|(id, at)| (*id, at.as_ref().map(|at| at.elapsed())))
                .collect(),
        }
    }
}

/// Task that serves read-index requests. One quorum round, or one request to the leader, serves all queued reads.
async fn serve_read_indexes(inner: Arc<Inner>) {
    while inner.reads.some(&inner.is_closed).await.is_some() {
        let waiting: Vec<PendingRead> = inner.reads.items.lock().drain(..).collect();
        let (result, passed_on) = match inner.leader() {
            Leader::Me => match inner.quorum_index().await {
                Ok(index) => (Ok(inner.in_time(index).await), false),
                refused => (refused, false),
            },
            Leader::Other(peer) if waiting.iter().any(|read| !read.is_forwarded) => {
                (inner.request_read_index(&peer).await, true)
            }
            Leader::Other(peer) => {
                let leader = Some(peer.id);
                (Err(Error::NotLeader { leader }), false)
            }
            Leader::Nobody | Leader::Alone => (Err(inner.nobody()), false),
        };
        for read in waiting {
            let told = match &result {
                // The sender mistook this node for the leader. It must ask the leader itself.
                _ if passed_on && read.is_forwarded => Err(Error::NotLeader { leader: None }),
                Ok(index) => Ok(*index),
                Err(Error::NotLeader { leader }) => Err(Error::NotLeader { leader: *leader }),
                Err(Error::Failed(detail)) => Err(Error::Failed(detail.clone())),
                Err(_) => Err(Error::NoQuorum),
            };
            // The caller may have dropped the receiver.
            let _ = read.answer.send(told);
        }
    }
}

/// Task that resets the replication backoff of followers that are reachable again.
async fn reset_backoffs(inner: Arc<Inner>, returned: Arc<Returned>) {
    while !inner.is_closed.load(Ordering::Acquire) {
        // Wake up periodically to notice shutdown.
        let Ok(nodes) = timeout(UPKEEP, returned.some()).await else {
            continue;
        };
        if inner.raft.trigger().reset_backoff(nodes).await.is_err() {
            return;
        }
    }
}

/// Task that periodically silences a leader that has lost its quorum. Followers that still hear the leader would
/// otherwise never elect a new one. openraft pauses only heartbeats, but replicated entries suppress elections too.
async fn silence_isolated_leader(inner: Arc<Inner>, is_still: Arc<AtomicBool>) {
    let mut unheard = 0_u32;
    while !inner.is_closed.load(Ordering::Acquire) {
        sleep(inner.options.timing.election_max / 2).await;
        unheard = match inner.leads_nobody() {
            true => unheard.saturating_add(1),
            false => 0,
        };
        // Allow a few rounds, since a new leader may not have any responses yet.
        let is_isolated = unheard >= ISOLATED_ROUNDS;
        if inner.is_isolated.swap(is_isolated, Ordering::Relaxed) != is_isolated {
            // Wake queued writes and reads so that they see the change.
            inner.writes.wake();
            inner.reads.came.notify_one();
        }
        if is_isolated {
            inner.step_down_after_transfer().await;
        }
        let phase = unheard / SILENT_ROUNDS;
        is_still.store(phase % 2 == 1, Ordering::Relaxed);
    }
}

/// Maintenance task: keeps the log within its budget and completes interrupted membership changes.
async fn run_maintenance(inner: Arc<Inner>, sending: Arc<Sending>) {
    let (mut half_way, mut unsent) = (None, 0_u32);
    let mut rounds = 0_u32;
    let options = &inner.options;
    let mut budget = Budget::new(options.log_bytes, options.kept_entries);
    while !inner.is_closed.load(Ordering::Acquire) {
        sleep(UPKEEP).await;
        if inner.machine.failure().is_some() {
            // A node whose state machine has failed must not take part in Raft. Shutdown errors are irrelevant.
            let _ = inner.raft.shutdown().await;
        }
        half_way = inner.end_change(half_way).await;
        // An unapplied entry may be an upgrade, so lower the minimum protocol version only if the whole log is applied.
        // An upgrade entry that was truncated then no longer counts.
        let (applied, transport) = (inner.machine.applied(), &inner.world.transport);
        match applied == inner.log.bounds().1 {
            true => transport.allow(inner.machine.level()),
            false => transport.require(inner.machine.level()),
        }
        inner.inbox.tidy().await;
        rounds = rounds.wrapping_add(1);
        if rounds.is_multiple_of(SPACE_ROUNDS) {
            inner.give_space_back().await;
        }
        let applied = inner.machine.applied().map_or(0, |id| id.index);
        let snapshot = inner.machine.mark();
        let snapshot = snapshot.and_then(|mark| mark.last).map_or(0, |id| id.index);
        let has_grown = applied.saturating_sub(snapshot) > 1;
        let log = inner.log.stats();
        let is_full = inner.machine.is_short_of_room();
        // Release an unused snapshot eventually, because it pins deleted files.
        unsent = if sending.all().is_empty() {
            unsent + 1
        } else {
            0
        };
        if unsent > SNAPSHOT_ROUNDS || is_full && unsent > 0 {
            inner.machine.forget_snapshot();
        }
        // These triggers fail only if Raft has stopped, which is reported elsewhere.
        if has_grown && (budget.is_exceeded(&log) || is_full) {
            let _ = inner.trigger_snapshot().await;
        }
        let purged = inner.log.bounds().0.map_or(0, |id| id.index);
        let progress = inner.status().progress;
        let needed_after = budget.needed_after(&progress, &sending.all(), purged);
        let last_beyond = |bytes, after| inner.log.last_beyond(bytes, after);
        let upto = match is_full {
            true => snapshot.min(needed_after),
            false => budget.purge_upto(&log, snapshot, needed_after, last_beyond),
        };
        if upto > purged {
            let _ = inner.raft.trigger().purge_log(upto).await;
        }
    }
}

impl Replicator for Node {
    fn propose(&self, write: Write) -> BoxFuture<'_, Result<Written>> {
        Box::pin(async move {
            let attempt = || self.submit(vec![write.clone()], false);
            let late = Error::Unknown("timed out".into());
            let (id, outcomes) = self.retry(attempt, late).await?;
            let outcome = outcomes.into_iter().next();
            let outcome = outcome.ok_or(Error::Protocol("the write returned no outcome".into()))?;
            Ok(Written { id, outcome })
        })
    }

    fn read_barrier(&self, level: ReadLevel) -> BoxFuture<'_, Result<ReadPoint>> {
        Box::pin(async move {
            if level == ReadLevel::Stale {
                return Ok(ReadPoint {
                    db: self.db(),
                    index: None,
                    lease_term: None,
                });
            }
            let read = || async {
                let (index, lease_term) = self.read_index(level).await?;
                if let Some(applied) = self.inner.machine.watch().wait(index) {
                    applied.await.map_err(|_| Error::Closed)?;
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
            Some(term) => match self.inner.lease_index() {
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

    fn transfer(&self, to: NodeId) -> BoxFuture<'_, Result<()>> {
        let inner = Arc::clone(&self.inner);
        let work = async move {
            let status = inner.status();
            if status.leader != Some(inner.id) {
                return Err(Error::NotLeader {
                    leader: status.leader,
                });
            }
            if !status.membership.is_voter(to) {
                return Err(Error::InvalidArgument(format!("node {to} is not a voter")));
            }
            if to == inner.id {
                return Ok(());
            }
            let asked = inner.raft.trigger().transfer_leader(to).await;
            asked.map_err(|error| Error::Failed(error.to_string()))?;
            let mut metrics = inner.raft.metrics();
            let leads = async {
                while metrics.borrow_watched().current_leader != Some(to) {
                    if metrics.changed().await.is_err() {
                        return Err(Error::Closed);
                    }
                }
                Ok(())
            };
            let most = inner.options.timing.election_max * 3;
            timeout(most, leads).await.unwrap_or(Err(Error::NoQuorum))
        };
        Box::pin(self.on_runtime(work))
    }

    fn status(&self) -> Status {
        let mut status = self.inner.status();
        if status.role == Role::Leader && self.inner.is_isolated.load(Ordering::Relaxed) {
            (status.role, status.leader) = (Role::Candidate, None);
        }
        status
    }
}
