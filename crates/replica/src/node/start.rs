//! Node startup, and the thread that a node runs on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use firn_common::BoxFuture;
use firn_common::task_report::TaskReporter;
use firn_io::exec::{Executor, Priority, ThreadPool};
use openraft::Raft;
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime, RuntimeFlavor};
use tokio::sync::oneshot;

use crate::clock_offset::ClockOffset;
use crate::data_dir::DataDir;
use crate::error::{Error, Result};
use crate::machine::{LogLink, StateMachine};
use crate::node::comparison::{Comparison, compare_replicas};
use crate::node::contact::Contact;
use crate::node::disk_health::{DiskMonitor, monitor_disk_health};
use crate::node::disk_space::{self, DiskSpace};
use crate::node::election::{Election, replace_lost_leaders};
use crate::node::forward::Calls;
use crate::node::handover::Handover;
use crate::node::history::{History, compare_with_voters};
use crate::node::leader_loss::{LeaderWatch, watch_leaders};
use crate::node::maintenance::{reset_backoffs, run_maintenance, silence_isolated_leader};
use crate::node::monitoring::{
    CONSENSUS, DISK_SPACE, MAINTENANCE, PEER_REPAIR, SNAPSHOT_SEND, TIME_SYNC,
};
use crate::node::options::{NodeEnv, NodeOptions};
use crate::node::reads::{Reads, serve_read_indexes};
use crate::node::smaller_snapshot::shrink_snapshots;
use crate::node::stall_detector::{self, StallDetector};
use crate::node::time::Timestamps;
use crate::node::writes::{self, Writes};
use crate::node::{Counters, Inner, NO_TERM, Node, peer_repair, time};
use crate::planted::{self, Bug};
use crate::raft::config::config;
use crate::raft::election_backoff::ElectionBackoff;
use crate::raft::learners::Learners;
use crate::raft::lease::LeaseDemand;
use crate::raft::log::RaftLog;
use crate::raft::machine::RaftMachine;
use crate::raft::net::{RaftNet, RecoveredPeers};
use crate::raft::rt::{self, LocalInstant};
use crate::raft::snapshot_transfers::SnapshotTransfers;
use crate::sim_control::SimProcess;
use crate::time::ClusterTime;
use crate::transfer::SnapshotReceiver;

impl Node {
    /// Starts a node in the caller's runtime, which must be a current-thread runtime.
    ///
    /// # Errors
    /// The directory belongs to another node, is corrupt or unreadable, or the log ends before the state machine's
    /// position. Nothing is changed then. Do not start the node with this ID again until the cause is known.
    pub fn start(options: NodeOptions, node_env: NodeEnv) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move { Self::start_at(options, node_env, None).await })
    }

    /// Like [`Node::start`], but runs the node's tasks under `process`. For simulations.
    pub fn start_simulated(
        options: NodeOptions,
        node_env: NodeEnv,
        process: Arc<SimProcess>,
    ) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let starting = Self::start_at(options, node_env, Some(Arc::clone(&process)));
            let started = process.spawn(starting).await;
            // A join error means that the process was killed during startup.
            started.unwrap_or(Err(Error::Closed))
        })
    }

    /// Reseeds this thread's random number generator, from which Raft draws election timeouts. Makes a repeated
    /// simulation deterministic.
    pub fn reset_randomness(seed: u64) {
        rt::reset(seed);
    }

    async fn start_at(
        options: NodeOptions,
        node_env: NodeEnv,
        process: Option<Arc<SimProcess>>,
    ) -> Result<Self> {
        let mut settings = config(&options.timing)?;
        if planted::is(Bug::IgnoredLogLoss) {
            settings.allow_log_reversion = Some(false);
        }
        let runtime = Handle::current();
        if runtime.runtime_flavor() != RuntimeFlavor::CurrentThread {
            let detail = "a node needs a current-thread runtime";
            return Err(Error::InvalidArgument(detail.into()));
        }
        rt::seed(node_env.env.entropy.next_u64() ^ options.id);
        let fs = Arc::clone(&node_env.env.fs);
        let data_dir = DataDir::open(fs, &options.root, options.id, &*node_env.env.entropy)?;
        let link = Arc::new(LogLink::default());
        let machine = StateMachine::open(
            node_env.env.clone(),
            data_dir,
            options.engine.clone(),
            link,
            options.listener.clone(),
        )?;
        node_env
            .transport
            .raise_min_version(machine.format_version());
        // This process holds the directory now, so `started` is later than any response by which the previous process
        // granted a lease. The wait before voting equals a running follower's lease, so it tolerates the same clock
        // drift.
        let started = LocalInstant::of(process.as_ref());
        let log = machine.open_log(node_env.log_env.clone(), options.id, &options.log)?;
        machine.open_change_index(&log);
        let had_leader = log
            .vote()
            .is_some_and(|vote| vote.committed && vote.node != options.id);
        let lease_until = had_leader.then(|| started + options.timing.election_max);
        let floor = machine.floor();
        settings.enable_elect = !had_leader && floor.is_none();
        let silenced_term = Arc::new(AtomicU64::new(NO_TERM));
        let (transfer_term, recovered_peers) =
            (Arc::default(), Arc::new(RecoveredPeers::default()));
        let snapshot_transfers = Arc::new(SnapshotTransfers::default());
        let learners = Arc::new(Learners::default());
        let lease_demand = Arc::new(LeaseDemand::new(process.clone()));
        let net = RaftNet {
            id: options.id,
            transport: Arc::clone(&node_env.transport),
            log_timeout: options.timing.election_max,
            pipeline_bytes: options.log.cache_bytes,
            silenced_term: Arc::clone(&silenced_term),
            transfer_term: Arc::clone(&transfer_term),
            recovered_peers: Arc::clone(&recovered_peers),
            snapshot_transfers: Arc::clone(&snapshot_transfers),
            learners: Arc::clone(&learners),
            lease_demand: Arc::clone(&lease_demand),
            machine: machine.clone(),
            env: node_env.env.clone(),
            compute: Arc::clone(&node_env.compute),
            transfer: options.transfer,
        };
        let election_backoff =
            ElectionBackoff::new(node_env.env.clone(), options.timing.election_max);
        let election_backoff = Arc::new(election_backoff);
        let raft_log = RaftLog::new(
            log.clone(),
            Arc::clone(&node_env.env.exec),
            Arc::clone(&election_backoff),
        );
        let raft = Raft::new(
            options.id,
            Arc::new(settings),
            net,
            raft_log.clone(),
            RaftMachine {
                log: raft_log,
                machine: machine.clone(),
                compute: Arc::clone(&node_env.compute),
                inline_bytes: options.inline_apply_bytes,
            },
        );
        let raft = raft
            .await
            .map_err(|error| Error::Failed(error.to_string()))?;
        machine.enable_disk_full_retry();
        let (_, incoming) = machine.dirs();
        let time = ClusterTime::new(Arc::clone(&node_env.env.clock));
        let clock_offset = ClockOffset::open(Arc::clone(&node_env.env.fs), &options.root);
        let history = History::new(log.bounds().1.is_none());
        let snapshot_receiver =
            SnapshotReceiver::new(node_env.env.clone(), incoming, log.segment_bytes());
        let node = Self {
            inner: Arc::new(Inner {
                id: options.id,
                raft,
                machine,
                log,
                snapshot_receiver,
                node_env,
                runtime,
                process,
                options,
                writes: Writes::default(),
                reads: Reads::new(lease_demand),
                timestamps: Timestamps::new(clock_offset),
                calls: Calls::default(),
                time,
                is_closed: AtomicBool::new(false),
                isolated_term: AtomicU64::new(NO_TERM),
                stall_detector: StallDetector::default(),
                leader_watch: LeaderWatch::default(),
                election: Election::new(started, lease_until, floor, election_backoff),
                disk_space: DiskSpace::default(),
                disk_monitor: DiskMonitor::default(),
                handover: Handover::new(transfer_term),
                contact: Contact::default(),
                history,
                comparison: Comparison::default(),
                counters: Counters::default(),
                tasks: TaskReporter::default(),
                ping_reply: Mutex::default(),
            }),
        };
        let inner = &node.inner;
        inner.spawn_task(CONSENSUS, writes::propose(Arc::clone(inner)));
        inner.spawn_task(CONSENSUS, serve_read_indexes(Arc::clone(inner)));
        inner.spawn_task(
            SNAPSHOT_SEND,
            shrink_snapshots(Arc::clone(inner), Arc::clone(&snapshot_transfers)),
        );
        inner.spawn_task(
            MAINTENANCE,
            run_maintenance(Arc::clone(inner), Arc::clone(&snapshot_transfers), learners),
        );
        inner.spawn_task(
            CONSENSUS,
            silence_isolated_leader(Arc::clone(inner), silenced_term),
        );
        inner.spawn_task(
            CONSENSUS,
            reset_backoffs(Arc::clone(inner), recovered_peers),
        );
        inner.spawn_task(CONSENSUS, stall_detector::detect_stalls(Arc::clone(inner)));
        inner.spawn_task(CONSENSUS, watch_leaders(Arc::clone(inner)));
        inner.spawn_task(CONSENSUS, replace_lost_leaders(Arc::clone(inner)));
        inner.spawn_task(CONSENSUS, monitor_disk_health(Arc::clone(inner)));
        inner.spawn_task(
            DISK_SPACE,
            disk_space::monitor_disk_space(Arc::clone(inner), snapshot_transfers),
        );
        inner.spawn_task(CONSENSUS, compare_with_voters(Arc::clone(inner)));
        inner.spawn_task(MAINTENANCE, compare_replicas(Arc::clone(inner)));
        inner.spawn_task(PEER_REPAIR, peer_repair::repair_tables(Arc::clone(inner)));
        inner.spawn_task(TIME_SYNC, time::sync_time(Arc::clone(inner)));
        Ok(node)
    }

    /// Starts a node on a new thread that drives `runtime`, which must be a current-thread runtime with timers. Other
    /// tasks on that runtime share the thread and reach the node without a cross-thread wakeup.
    pub fn start_thread(
        options: NodeOptions,
        node_env: NodeEnv,
        runtime: Runtime,
    ) -> Result<NodeThread> {
        let (sender, receiver) = std::sync::mpsc::channel();
        let (stop, stopped) = oneshot::channel::<()>();
        let run = move || {
            runtime.block_on(async {
                let started = Self::start(options, node_env).await;
                let is_running = started.is_ok();
                // The caller blocks on the receiver, so the send cannot fail.
                let _ = sender.send(started);
                if is_running {
                    // Completes when the `NodeThread` is dropped.
                    let _ = stopped.await;
                }
            });
            // Do not wait for blocking tasks such as DNS lookups.
            runtime.shutdown_background();
        };
        let thread = ThreadPool::named("firn-raft", 1);
        thread.submit(Priority::High, Box::new(run));
        let started = receiver.recv();
        let node = started.unwrap_or(Err(Error::Failed("the node's thread exited".into())))?;
        Ok(NodeThread {
            node,
            stop: Some(stop),
            _thread: thread,
        })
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
