//! The simulated machines, and the operations that start, crash and inspect them.
//!
//! A machine has an in-memory disk, clocks, and at most one running node. The disk survives power cuts and kills, but
//! not a wipe. All nodes share one runtime, whose time jumps to the next timer when it is idle. Each node is paused or
//! terminated through its [`SimProcess`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_api::limits::Limits;
use firn_engine::batch::Condition;
use firn_engine::key::NamespaceId;
use firn_engine::{Durability, Options, WriteBatch, verify_dir};
use firn_io::Env;
use firn_io::exec::Stepper;
use firn_io::fs::Fs;
use firn_io::fs::fault::FaultFs;
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_io::rng::{Rng, SeededEntropy};
use firn_replica::data_dir::DataDir;
use firn_replica::log_store::LogStoreOptions;
use firn_replica::machine::ApplyListener;
use firn_replica::sim_control::SimProcess;
use firn_replica::transfer::TransferOptions;
use firn_replica::{
    Error, Member, Node, NodeEnv, NodeId, NodeOptions, Replicator, Result, Role, Status, Timing,
    Write, formats,
};
use firn_service::{Core, Parts, access};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::clock::{SimClock, WallOffset};
use crate::exec::{StoppedUntil, Workers};
use crate::invariants::{InvariantChecker, NodeCell};
use crate::net::{Link, Net};

/// The data directory of a node on its disk.
pub const ROOT: &str = "/node";

/// Time limit for the cluster to accept a write after all faults are healed.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for the slowest node to catch up.
pub const CONVERGE_TIMEOUT: Duration = Duration::from_secs(40);

/// A running node.
struct Running {
    node: Node,
    fault: FaultFs,
    process: Arc<SimProcess>,
    cell: NodeCell,
}

/// A simulated machine: a disk, clocks and possibly a running node.
pub struct Machine {
    /// The in-memory disk.
    pub disk: MemFs,
    /// Maximum delay of a background job of the Raft log, in milliseconds.
    pub log_ms: Arc<AtomicU64>,
    /// Maximum delay of a background job of the engine, in milliseconds.
    pub work_ms: Arc<AtomicU64>,
    stopped_until: StoppedUntil,
    /// The skew of the wall clock.
    pub wall: WallOffset,
    /// The rate of the monotonic clock, in parts per million of real time.
    pub rate_ppm: u64,
    starts: u64,
    running: Option<Running>,
}

/// Configuration of the simulated nodes.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Heartbeat interval and election timeouts.
    pub timing: Timing,
    /// Memtable size in bytes.
    pub memtable_bytes: usize,
    /// Log segment size in bytes.
    pub segment_bytes: u64,
    /// Log size in bytes that triggers a snapshot.
    pub log_bytes: u64,
    /// Entries retained behind the snapshot. With 0, a node decides as a server does.
    pub kept_entries: u64,
    /// Size in bytes of the in-memory cache of recent entries.
    pub log_cache_bytes: usize,
    /// Number of released log segments that are kept for reuse.
    pub spare_segments: usize,
    /// Whether the log is written through a mapping.
    pub mapped: bool,
    /// Timeout of a read or write.
    pub request_timeout: Duration,
    /// Maximum bytes of queued writes.
    pub queue_bytes: usize,
    /// Number of entries between two comparisons of the nodes' contents.
    pub compare_every: u64,
    /// Size in bytes of each node's changefeed.
    pub changefeed_bytes: u64,
    /// Pause between two comparisons that the nodes run themselves. Zero means none.
    pub comparison_interval: Duration,
    /// Bytes per second that such a comparison reads.
    pub comparison_rate: u64,
    /// Bytes per second at which a snapshot is sent.
    pub transfer_rate: u64,
    /// The limits on requests.
    pub limits: Limits,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            timing: Timing {
                heartbeat: Duration::from_millis(50),
                election_min: Duration::from_millis(150),
                election_max: Duration::from_millis(300),
            },
            memtable_bytes: 16 << 10,
            segment_bytes: 16 << 10,
            log_bytes: 48 << 10,
            kept_entries: 30,
            log_cache_bytes: 8 << 10,
            spare_segments: 4,
            mapped: true,
            request_timeout: Duration::from_millis(1500),
            queue_bytes: 64 << 20,
            compare_every: 50,
            changefeed_bytes: 0,
            comparison_interval: Duration::ZERO,
            comparison_rate: 32 << 10,
            transfer_rate: TransferOptions::default().bytes_per_second,
            limits: Limits::default(),
        }
    }
}

/// Receives the events of a cluster's nodes. Used when the cluster is one of several in a sharded store.
pub trait NodeObserver: Send + Sync {
    /// A node has started.
    fn started(&self, endpoint: &Endpoint);
    /// A node has applied an entry. Called while the node holds the lock on its status.
    fn applied(&self, node: &Node);
    /// A node was killed.
    fn stopped(&self, endpoint: &Endpoint);
}

/// A simulated cluster: machines, network and invariant checker.
pub struct Cluster {
    /// The network.
    pub net: Arc<Net>,
    /// The invariant checker that observes all nodes.
    pub invariant_checker: Arc<InvariantChecker>,
    /// All machines, whether a node runs there or not.
    pub machines: BTreeMap<NodeId, Machine>,
    /// The seeded random number generator.
    pub rng: Rng,
    /// Configuration of the nodes.
    pub settings: Settings,
    /// The cluster's number among the clusters of a simulation. Set it before the first node starts.
    pub number: usize,
    /// Receives the events of nodes that start after it is set.
    pub observer: Option<Arc<dyn NodeObserver>>,
    endpoints: Arc<Mutex<Endpoints>>,
}

/// A node that clients can call.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The [number](Cluster::number) of the node's cluster.
    pub cluster: usize,
    /// The handle that spawns, pauses and terminates the node's tasks.
    pub process: Arc<SimProcess>,
    /// The node.
    pub node: Node,
    /// The service layer on top of the node.
    pub core: Core,
}

/// The nodes that clients can call.
pub type Endpoints = BTreeMap<NodeId, Endpoint>;

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").finish_non_exhaustive()
    }
}

/// The membership record of a node.
pub fn member(id: NodeId) -> Member {
    Member {
        address: format!("sim:{id}"),
        ..Member::default()
    }
}

/// The membership record of a node of the cluster with this [number](Cluster::number).
pub fn member_of(cluster: usize, id: NodeId) -> Member {
    let mut member = member(id);
    if cluster > 0 {
        member.address = format!("sim{cluster}:{id}");
    }
    member
}

/// A write of one key.
pub fn put(key: &[u8], value: &[u8], condition: Option<Condition>) -> Write {
    let mut batch = WriteBatch::new();
    batch.put(NamespaceId(0), key, value).expect("small");
    if let Some(condition) = condition {
        batch
            .require(NamespaceId(0), key, condition)
            .expect("small");
    }
    Write::batch(&mut batch)
}

/// A write that deletes all keys from `start` (inclusive) to `end` (exclusive).
pub fn delete_range(start: &[u8], end: &[u8]) -> Write {
    let mut batch = WriteBatch::new();
    let range = batch.delete_range(NamespaceId(0), start, end);
    range.expect("a range");
    Write::batch(&mut batch)
}

impl std::fmt::Debug for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Machine").finish_non_exhaustive()
    }
}

impl Cluster {
    /// Creates machines 1 to `nodes`, without starting them.
    pub fn new(seed: u64, nodes: u64, settings: Settings) -> Self {
        let mut rng = Rng::new(seed);
        Node::reset_randomness(rng.next_u64());
        let mut cluster = Self {
            net: Net::new(rng.next_u64()),
            invariant_checker: InvariantChecker::new(settings.compare_every),
            machines: BTreeMap::new(),
            rng,
            settings,
            number: 0,
            observer: None,
            endpoints: Arc::default(),
        };
        for id in 1..=nodes {
            cluster.add_machine(id);
        }
        cluster
    }

    /// Adds a machine with an empty disk.
    pub fn add_machine(&mut self, id: NodeId) {
        let machine = Machine {
            disk: MemFs::new(),
            log_ms: Arc::new(AtomicU64::new(1)),
            work_ms: Arc::new(AtomicU64::new(3)),
            stopped_until: StoppedUntil::default(),
            wall: WallOffset::default(),
            rate_ppm: 1_000_000,
            starts: 0,
            running: None,
        };
        self.machines.insert(id, machine);
    }

    /// Starts all nodes and bootstraps the cluster.
    pub async fn bootstrap(&mut self) {
        let ids: Vec<NodeId> = self.machines.keys().copied().collect();
        for &id in &ids {
            self.start(id).await.expect("the disk is empty");
        }
        let members = ids.iter().map(|&id| (id, member_of(self.number, id)));
        let initialized = self.node(1).initialize(members.collect()).await;
        initialized.expect("all nodes are empty");
    }

    /// Returns the node on machine `id`. Panics if it is not running.
    pub fn node(&self, id: NodeId) -> Node {
        self.try_node(id).expect("the node is running")
    }

    /// Returns the node on machine `id`, if it is running.
    pub fn try_node(&self, id: NodeId) -> Option<Node> {
        let running = self.machines.get(&id)?.running.as_ref();
        running.map(|running| running.node.clone())
    }

    /// Returns the fault injector of a running node's disk.
    pub fn faults(&self, id: NodeId) -> Option<FaultFs> {
        let running = self.machines.get(&id)?.running.as_ref();
        running.map(|running| running.fault.clone())
    }

    /// Returns the handle that pauses and resumes a running node.
    pub fn process(&self, id: NodeId) -> Option<Arc<SimProcess>> {
        let running = self.machines.get(&id)?.running.as_ref();
        running.map(|running| Arc::clone(&running.process))
    }

    /// The nodes that clients can call.
    pub fn endpoints(&self) -> Arc<Mutex<Endpoints>> {
        Arc::clone(&self.endpoints)
    }

    /// Returns the ids of the running nodes.
    pub fn alive(&self) -> Vec<NodeId> {
        let machines = self.machines.iter();
        let running = machines.filter(|(_, machine)| machine.running.is_some());
        running.map(|(id, _)| *id).collect()
    }

    /// Returns how often a node was started on machine `id`.
    pub fn starts(&self, id: NodeId) -> u64 {
        self.machines.get(&id).map_or(0, |machine| machine.starts)
    }

    fn options(&self, id: NodeId, incarnation: u64, cell: &NodeCell) -> NodeOptions {
        let settings = &self.settings;
        NodeOptions {
            engine: Options {
                memory_bytes: 8 << 20,
                memtable_bytes: Some(settings.memtable_bytes),
                cache_bytes: Some(256 << 10),
                min_blob_bytes: 400,
                // Enough for the in-flight writes when all disks fill up at once.
                ballast_bytes: 3 * (settings.memtable_bytes as u64 + settings.segment_bytes),
                background_sync: None,
                changefeed_bytes: settings.changefeed_bytes,
                ..Options::default()
            },
            log: LogStoreOptions {
                segment_bytes: settings.segment_bytes,
                mapped: settings.mapped,
                cache_bytes: settings.log_cache_bytes,
                spare_segments: settings.spare_segments,
            },
            timing: settings.timing,
            log_bytes: settings.log_bytes,
            kept_entries: Some(settings.kept_entries).filter(|&entries| entries > 0),
            request_timeout: settings.request_timeout,
            queue_bytes: settings.queue_bytes,
            comparison_interval: settings.comparison_interval,
            comparison_rate: settings.comparison_rate,
            transfer: TransferOptions {
                chunk_bytes: 4 << 10,
                bytes_per_second: settings.transfer_rate,
                timeout: Duration::from_millis(300),
                ..TransferOptions::default()
            },
            listener: Some(self.listener(id, incarnation, Arc::clone(cell))),
            ..NodeOptions::new(id, ROOT)
        }
    }

    fn listener(&self, id: NodeId, incarnation: u64, cell: NodeCell) -> ApplyListener {
        let check = (self.invariant_checker).listener(id, incarnation, Arc::clone(&cell));
        let Some(observer) = self.observer.clone() else {
            return check;
        };
        Arc::new(move |entry, outcomes| {
            check(entry, outcomes);
            let node = cell.lock().clone();
            node.inspect(|node| observer.applied(node));
        })
    }

    /// Emulates an old build: fails if the directory's format version is too new for the machine's build.
    fn check_build(&self, id: NodeId) -> Result<()> {
        let disk = self.machines[&id].disk.fork();
        let (version, home_file) = (self.net.version(id), Path::new(ROOT).join("HOME"));
        if version >= formats::NEWEST || !disk.exists(&home_file)? {
            return Ok(());
        }
        let data_dir = DataDir::open(Arc::new(disk), Path::new(ROOT), id, &SeededEntropy::new(id))?;
        if data_dir.format_version() > version {
            Err(Error::InvalidArgument(
                "HOME: its format is not known to this build".into(),
            ))
        } else {
            Ok(())
        }
    }

    /// Starts a node on a stopped machine.
    pub async fn start(&mut self, id: NodeId) -> Result<()> {
        self.check_build(id)?;
        self.net.reset_min_version(id);
        let seed = self.rng.next_u64();
        let origin = self.net.origin();
        let machine = self.machines.get_mut(&id).expect("a machine");
        machine.starts += 1;
        let incarnation = machine.starts;
        let fault = FaultFs::new(Arc::new(machine.disk.clone()), seed);
        let disk = machine.disk.clone();
        // Capture this incarnation's disk, because a restart replaces it.
        fault.set_lose_unsynced(Box::new(move |path| {
            // The file exists, because it is being synced.
            let _ = disk.lose_unsynced(path);
        }));
        let clock = SimClock::new(origin, machine.rate_ppm, Arc::clone(&machine.wall));
        let clock = Arc::new(clock);
        let process = SimProcess::new(machine.rate_ppm);
        let workers = |salt: u64, max: &Arc<AtomicU64>, stopped_until: &StoppedUntil| {
            let exec = Workers::new(seed ^ salt, clock.clone(), Arc::clone(max));
            process.spawn(Arc::clone(&exec).work(seed ^ salt, Arc::clone(stopped_until)));
            exec
        };
        let env = |salt: u64, max: &Arc<AtomicU64>| {
            let exec = workers(salt, max, &machine.stopped_until);
            Env {
                fs: Arc::new(fault.clone()),
                clock: clock.clone(),
                entropy: Arc::new(SeededEntropy::new(seed ^ salt)),
                exec,
            }
        };
        let node_env = NodeEnv {
            env: env(1, &machine.work_ms),
            log_env: env(2, &machine.log_ms),
            compute: workers(4, &Arc::default(), &StoppedUntil::default()),
            transport: Arc::new(Link {
                net: Arc::clone(&self.net),
                from: id,
                incarnation,
                invariant_checker: Arc::clone(&self.invariant_checker),
            }),
        };
        let parts = Parts {
            clock: clock.clone(),
            fs: Arc::new(fault.clone()),
            exec: Arc::clone(&node_env.env.exec),
            limits: self.settings.limits.clone(),
            durability: Durability::Sync,
            write_delay: Duration::from_secs(1),
            checkpoint_dir: "/checkpoints".into(),
            access: access::Settings::default(),
            entropy: Arc::new(SeededEntropy::new(seed ^ 3)),
        };
        let cell = NodeCell::default();
        let options = self.options(id, incarnation, &cell);
        let node = match Node::start_simulated(options, node_env, Arc::clone(&process)).await {
            Ok(node) => node,
            Err(error) => {
                process.kill();
                let machine = self.machines.get_mut(&id).expect("a machine");
                machine.disk = machine.disk.fork();
                return Err(error);
            }
        };
        *cell.lock() = Some(node.clone());
        self.net.join(id, incarnation, node.clone());
        let core = Core::on_node(Arc::new(node.clone()), parts);
        core.serve_forwarded();
        let endpoint = Endpoint {
            cluster: self.number,
            process: Arc::clone(&process),
            node: node.clone(),
            core,
        };
        if let Some(observer) = &self.observer {
            observer.started(&endpoint);
        }
        self.endpoints.lock().insert(id, endpoint);
        let running = Running {
            node,
            fault,
            process,
            cell,
        };
        self.machines.get_mut(&id).expect("a machine").running = Some(running);
        Ok(())
    }

    /// Kills a node. With `power_loss`, the machine also loses power in that crash mode.
    pub fn kill(&mut self, id: NodeId, power_loss: Option<CrashMode>) {
        let seed = self.rng.next_u64();
        let machine = self.machines.get_mut(&id).expect("a machine");
        let Some(running) = machine.running.take() else {
            return;
        };
        machine.disk = match power_loss {
            Some(mode) => machine.disk.crash(seed, mode),
            None => machine.disk.fork(),
        };
        self.terminate(id, &running);
        if power_loss.is_none() {
            self.net.close_port(id);
        }
    }

    /// Cuts a killed node's remaining tasks off from disk and network.
    fn terminate(&self, id: NodeId, running: &Running) {
        running.fault.fail_from(0);
        running.process.kill();
        *running.cell.lock() = None;
        self.net.leave(id);
        let endpoint = self.endpoints.lock().remove(&id);
        if let (Some(observer), Some(endpoint)) = (&self.observer, endpoint) {
            observer.stopped(&endpoint);
        }
    }

    /// Removes a machine and its disk permanently.
    pub fn destroy(&mut self, id: NodeId) {
        self.kill(id, None);
        self.machines.remove(&id);
    }

    /// Partitions the network between `side` and all other nodes.
    pub fn partition(&self, side: &BTreeSet<NodeId>) {
        for &a in self.machines.keys() {
            for &b in self.machines.keys() {
                if side.contains(&a) != side.contains(&b) {
                    self.net.cut(a, b);
                }
            }
        }
    }

    /// Keeps the disk of a machine from running any job for `time`.
    pub fn stop_disk(&self, id: NodeId, time: Duration) {
        *self.machines[&id].stopped_until.lock() = Some(Instant::now() + time);
    }

    /// Heals the network, restores disk speed and capacity, clears the fault rules and resumes paused nodes.
    pub fn heal(&self) {
        self.net.heal();
        for machine in self.machines.values() {
            machine.log_ms.store(1, Ordering::Relaxed);
            machine.work_ms.store(3, Ordering::Relaxed);
            *machine.stopped_until.lock() = None;
            machine.disk.set_capacity(u64::MAX);
            if let Some(running) = &machine.running {
                running.fault.clear_rules();
                running.process.resume();
            }
        }
    }

    /// Returns the status of every running node that is not paused.
    pub fn statuses(&self) -> Vec<Status> {
        let running = self.machines.values().filter_map(|m| m.running.as_ref());
        let unpaused = running.filter(|running| !running.process.is_paused());
        unpaused.map(|running| running.node.status()).collect()
    }

    /// Returns the leader with the highest term.
    pub fn leader(&self) -> Option<NodeId> {
        let statuses = self.statuses();
        let leaders = statuses.iter().filter(|s| s.role == Role::Leader);
        let newest = leaders.max_by_key(|status| status.term);
        newest.map(|status| status.node)
    }

    /// Waits up to 10 s for a leader.
    pub async fn wait_for_leader(&self) -> std::result::Result<NodeId, String> {
        for _ in 0..2000 {
            if let Some(id) = self.leader() {
                return Ok(id);
            }
            sleep(Duration::from_millis(5)).await;
        }
        let statuses = self.statuses();
        Err(format!("no leader within 10 s: {statuses:?}"))
    }

    /// Checks the invariants on the status of all nodes.
    pub fn check_invariants(&self) {
        for status in self.statuses() {
            self.invariant_checker.check_status(&status);
            let node = self.node(status.node);
            let differences = node.comparison().differences;
            if node.divergence().is_some() || !differences.is_empty() {
                self.invariant_checker.violation(format!(
                    "node {} says that replicas differ: {:?}, {differences:?}",
                    status.node,
                    node.divergence()
                ));
            }
        }
    }

    /// Verifies the files of a stopped machine and returns the first problem.
    pub fn verify(&self, id: NodeId) -> std::result::Result<(), String> {
        let machine = self.machines.get(&id).expect("a machine");
        let disk = machine.disk.fork();
        disk.set_capacity(u64::MAX);
        let describe = |what: &str, error: String| format!("node {id}: {what}: {error}");
        if !disk.exists(Path::new(ROOT)).unwrap_or(false) {
            return Ok(());
        }
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        let entropy = SeededEntropy::new(id);
        let data_dir = DataDir::open(Arc::clone(&fs), Path::new(ROOT), id, &entropy);
        let data_dir = data_dir.map_err(|error| describe("HOME", error.to_string()))?;
        let wall = WallOffset::default();
        let clock = Arc::new(SimClock::new(self.net.origin(), 1_000_000, wall));
        let env = Env {
            fs,
            clock: clock.clone(),
            entropy: Arc::new(SeededEntropy::new(id)),
            exec: Arc::new(Stepper::new(id, clock)),
        };
        if env.fs.exists(&data_dir.log_dir()).unwrap_or(false) {
            let nothing = |_: firn_io::wal::Record<'_>| Ok::<(), firn_io::Error>(());
            let report = firn_io::wal::reader::verify(&*env.fs, &data_dir.log_dir(), None, nothing);
            let report = report.map_err(|error| describe("log", error.to_string()))?;
            if let Some(problem) = report.problems.first() {
                return Err(describe("log", problem.to_string()));
            }
        }
        if disk
            .exists(&data_dir.state_dir().join("CURRENT"))
            .unwrap_or(false)
        {
            let report = verify_dir(&env, &data_dir.state_dir(), &mut |_| ());
            let report = report.map_err(|error| describe("state", error.to_string()))?;
            if let Some(problem) = report.problems.first() {
                return Err(describe("state", problem.to_string()));
            }
        }
        Ok(())
    }

    /// Restarts failed nodes, which may only now have noticed an earlier fault. A second failure of a node is an error.
    async fn revive_failed(
        &mut self,
        revived: &mut BTreeSet<NodeId>,
    ) -> std::result::Result<(), String> {
        for status in self.statuses() {
            let (id, Some(failure)) = (status.node, status.failure) else {
                continue;
            };
            if !revived.insert(id) {
                return Err(format!(
                    "node {id} failed after all faults were removed: {failure}"
                ));
            }
            let started = self.revive(id).await;
            started.map_err(|error| format!("node {id} failed to restart: {error}"))?;
        }
        Ok(())
    }

    /// Checks that the cluster accepts a write and that all running nodes converge on the same contents. Returns the
    /// hash of those contents. The caller must first heal all faults and start the nodes.
    pub async fn converge(&mut self) -> std::result::Result<u64, String> {
        let begin = Instant::now();
        let mut revived = BTreeSet::new();
        let last = loop {
            self.revive_failed(&mut revived).await?;
            let result = match self.leader() {
                Some(leader) => {
                    let write = put(b"settled", b"yes", None);
                    self.node(leader).propose(write).await
                }
                None => Err(Error::NotLeader { leader: None }),
            };
            if let Ok(written) = result {
                break written.id.index;
            }
            if begin.elapsed() > WRITE_TIMEOUT {
                let statuses = self.statuses();
                return Err(format!(
                    "no write within {WRITE_TIMEOUT:?}: {result:?}, {statuses:?}"
                ));
            }
            sleep(Duration::from_millis(10)).await;
        };
        loop {
            let mut hashes = BTreeMap::new();
            for id in self.alive() {
                let node = loop {
                    self.revive_failed(&mut revived).await?;
                    let node = self.node(id);
                    let status = node.status();
                    if status.applied.is_some_and(|applied| applied.index >= last) {
                        break node;
                    }
                    if begin.elapsed() > CONVERGE_TIMEOUT {
                        return Err(format!("node {id} did not catch up: {status:?}"));
                    }
                    sleep(Duration::from_millis(10)).await;
                };
                let hash = node.content_hash();
                let hash = hash.map_err(|error| format!("node {id} cannot be read: {error}"))?;
                if let Some(applied) = node.status().applied {
                    self.invariant_checker.contents(id, applied.index, hash);
                }
                hashes.insert(id, hash);
            }
            let mut different: Vec<u64> = hashes.values().copied().collect();
            different.dedup();
            match different[..] {
                [hash] => return Ok(hash),
                // The hashes can differ because a key expired between them, so retry. The invariant checker separately
                // compares contents at equal log indexes.
                _ if begin.elapsed() <= CONVERGE_TIMEOUT => sleep(Duration::from_millis(10)).await,
                _ => return Err(format!("the nodes' contents differ at the end: {hashes:?}")),
            }
        }
    }

    /// Heals all faults, starts all nodes and calls [`Cluster::converge`].
    pub async fn settle(&mut self) -> std::result::Result<u64, String> {
        self.heal();
        for id in self.machines.keys().copied().collect::<Vec<_>>() {
            self.revive(id)
                .await
                .map_err(|e| format!("node {id} failed to start: {e}"))?;
        }
        self.converge().await
    }

    /// Starts a node that is stopped or has failed.
    pub async fn revive(&mut self, id: NodeId) -> Result<()> {
        if let Some(node) = self.try_node(id)
            && node.status().role == Role::Stopped
        {
            if node.must_discard_data() {
                // If faults keep the shutdown from ending, the node is killed somewhere in it.
                let _ = timeout(WRITE_TIMEOUT, node.shutdown()).await;
            }
            self.kill(id, None);
        }
        match self.try_node(id) {
            Some(_) => Ok(()),
            None => self.start(id).await,
        }
    }
}

impl Drop for Cluster {
    /// Terminates the nodes to break their reference cycles with the network and the checker, which would leak memory.
    fn drop(&mut self) {
        for (&id, machine) in &self.machines {
            if let Some(running) = &machine.running {
                self.terminate(id, running);
            }
        }
    }
}

/// Whether a startup error reports corruption.
pub fn is_corruption(error: &Error) -> bool {
    match error {
        Error::Io(error) => error.is_corruption(),
        Error::Engine(firn_engine::Error::Io(error)) => error.is_corruption(),
        Error::Engine(error) => error.is_corruption(),
        _ => false,
    }
}
