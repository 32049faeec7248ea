//! One simulation run. The seed selects the faults, their frequency and the workload. After the fault phase everything
//! is healed, the cluster must recover, and the client history is checked.
//!
//! Each seed enables a random subset of the faults (Groce et al., *Swarm testing*, 2012), because the most disruptive
//! faults would dominate a run with all of them.
//!
//! Faults stay within what a cluster must survive without data loss. Any number of nodes may crash, but only a minority
//! may lose disk contents. A corrupted or wiped machine counts as lost until a machine with a new id has replaced it.
//! Until then the lost machines remain a minority, and membership changes for no other reason.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_io::fs::fault::{Fault as DiskFault, OpKind, Rule};
use firn_io::fs::mem::CrashMode;
use firn_io::rng::Rng;
use firn_replica::{MemberChange, Node, NodeId, Replicator, Role, Status, Timing, formats};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::builds::Builds;
use crate::client::{Load, LoadSettings};
use crate::cluster::{Cluster, Settings, is_corruption, member_of, put};
use crate::corruption::{self, Target};
use crate::history::Counts;
use crate::net::{HEALTHY, NetworkFaults};
use crate::progress::{self, Ailment};
use crate::recovery_checks;

/// The kinds of fault that a run can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process is killed. Data in the page cache survives.
    Kill,
    /// A machine loses power.
    PowerCut,
    /// A machine loses power during one of its next disk operations.
    DieAtIo,
    /// All machines lose power at once.
    Blackout,
    /// The leader loses power and restarts before an election timeout.
    LeaderBlink,
    /// The network splits into two partitions.
    Partition,
    /// One direction between two nodes is cut.
    OneWay,
    /// One node can reach only one other node, which can reach all nodes.
    Bridge,
    /// A link goes down and up repeatedly.
    Flap,
    /// Messages are lost.
    Loss,
    /// Messages arrive twice, the second time perhaps much later.
    Repeat,
    /// Messages are delayed.
    Delay,
    /// WAL fsyncs are slow.
    SlowLog,
    /// Flushes, compactions and snapshots are slow.
    SlowWork,
    /// A file is corrupted at rest.
    Rot,
    /// A read fails once.
    ReadError,
    /// A sync fails, and the unsynced data is lost.
    SyncError,
    /// A write fails after writing part of its data.
    WriteError,
    /// A disk is temporarily full.
    FullDisk,
    /// Clocks run at different rates.
    ClockRate,
    /// A wall clock jumps.
    WallJump,
    /// A process is paused temporarily.
    Pause,
    /// Members are added and removed.
    Members,
    /// A machine is lost permanently, with its disk.
    Wipe,
    /// Leadership is transferred.
    Transfer,
    /// A snapshot is triggered manually.
    Snapshot,
    /// Some reads rely on the leader's lease.
    Leases,
    /// All disks are temporarily almost full. The fault is injected again after healing, to check the cluster's
    /// reaction.
    FullDisks,
    /// After healing, a follower loses the end of its log while it is down.
    ShortLog,
    /// Nodes switch between builds, and an operator tries to raise the format version.
    Builds,
    /// A disk stops temporarily. After healing, a disk stops again for the liveness check.
    StoppedDisk,
    /// After healing, one disk becomes very slow for the liveness check.
    SlowDisk,
    /// After healing, all disks become slow for the liveness check.
    SlowDisks,
    /// After healing, a process is frozen for the liveness check.
    Freeze,
    /// Links between shards are cut.
    ShardPartition,
    /// Calls between shards are lost.
    ShardLoss,
    /// Calls between shards are delayed, and overtake each other.
    ShardDelay,
    /// A few calls between shards arrive seconds late.
    LateCall,
    /// Right after a step of a move or a transaction, one of its nodes is killed, paused or cut off.
    AfterStep,
    /// At the end of the fault phase, a coordinator is paused until its transaction's deadline has passed.
    LongPause,
    /// The connections to the leader break, and their calls get no response.
    Reset,
    /// The connections of a running leader are reset and refused, for one follower or for all.
    Refuse,
    /// A majority is killed. In a sharded store, that shard is down.
    LostQuorum,
    /// The clients exceed a rate limit.
    RateLimit,
}

impl Fault {
    /// The faults that only runs of pipelines choose.
    pub const OF_PIPELINES: [Self; 3] = [Self::Reset, Self::LostQuorum, Self::RateLimit];

    /// The faults that need several shards.
    pub const SHARDED: [Self; 6] = [
        Self::ShardPartition,
        Self::ShardLoss,
        Self::ShardDelay,
        Self::LateCall,
        Self::AfterStep,
        Self::LongPause,
    ];

    /// The partial failures under which liveness is checked.
    pub const PARTIAL: [Self; 4] = [
        Self::StoppedDisk,
        Self::SlowDisk,
        Self::SlowDisks,
        Self::Freeze,
    ];

    /// The other faults of one cluster.
    pub const ALL: [Self; 30] = [
        Self::Kill,
        Self::PowerCut,
        Self::DieAtIo,
        Self::Blackout,
        Self::LeaderBlink,
        Self::Partition,
        Self::OneWay,
        Self::Bridge,
        Self::Flap,
        Self::Loss,
        Self::Repeat,
        Self::Delay,
        Self::SlowLog,
        Self::SlowWork,
        Self::Rot,
        Self::ReadError,
        Self::SyncError,
        Self::WriteError,
        Self::FullDisk,
        Self::ClockRate,
        Self::WallJump,
        Self::Pause,
        Self::Members,
        Self::Wipe,
        Self::Transfer,
        Self::Snapshot,
        Self::Leases,
        Self::FullDisks,
        Self::ShortLog,
        Self::Builds,
    ];

    /// The fault's name on the command line.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The parameters of a run, derived from its seed.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// Initial number of nodes.
    pub nodes: u64,
    /// Duration of the fault phase.
    pub length: Duration,
    /// The enabled faults.
    pub faults: BTreeSet<Fault>,
    /// Maximum interval between two faults, in milliseconds.
    pub pause_ms: u64,
    /// Configuration of the nodes.
    pub settings: Settings,
    /// Workload parameters.
    pub load: LoadSettings,
    /// A minority of the nodes stays down after healing.
    pub leaves_minority: bool,
}

impl Plan {
    /// The plan of a seed.
    pub fn new(seed: u64, nodes: u64) -> Self {
        let rng = &mut Rng::new(seed ^ 0x5eed);
        // A run with fewer fault kinds explores each more deeply.
        let probability = [0.15, 0.3, 0.5][rng.index(3)];
        let chosen = Fault::ALL.into_iter().filter(|_| rng.chance(probability));
        let mut faults: BTreeSet<Fault> = chosen.collect();
        if faults.contains(&Fault::Builds) {
            // A cluster with full disks refuses the upgrade.
            faults.remove(&Fault::FullDisks);
        } else {
            // Uses a separate generator, so that the other parameters of existing seeds do not change.
            let rng = &mut Rng::new(seed ^ 0x51c4);
            faults.extend(Fault::PARTIAL.into_iter().filter(|_| rng.one_in(8)));
        }
        if Rng::new(seed ^ 0x90e).one_in(2) {
            faults.insert(Fault::Refuse);
        }
        faults.insert([Fault::Kill, Fault::PowerCut][rng.index(2)]);
        let settings = Settings {
            memtable_bytes: [8, 16, 64][rng.index(3)] << 10,
            segment_bytes: [8, 16, 64][rng.index(3)] << 10,
            log_bytes: [24, 48, 400][rng.index(3)] << 10,
            kept_entries: [5, 30, 300][rng.index(3)],
            log_cache_bytes: [0, 8, 256][rng.index(3)] << 10,
            spare_segments: [2, 4, 12][rng.index(3)],
            mapped: rng.one_in(2),
            compare_every: [16, 50, 100][rng.index(3)],
            comparison_interval: Duration::from_secs([0, 1][Rng::new(seed ^ 0xd1ff).index(2)]),
            timing: Timing {
                heartbeat: Duration::from_millis(50),
                election_min: Duration::from_millis(150),
                election_max: Duration::from_millis([300, 450][rng.index(2)]),
            },
            ..Settings::default()
        };
        let mut load = LoadSettings {
            clients: rng.between(2, 5),
            think_ms: [20, 40, 80][rng.index(3)],
            epoch_ms: rng.between(500, 2000),
            registers: rng.between(1, 4),
            maps: rng.between(0, 2),
            reads_in_ten: rng.between(2, 6),
            leases_in_ten: [0, rng.between(2, 10)][usize::from(faults.contains(&Fault::Leases))],
            lock_clients: [0, 3][rng.index(2)],
            // Uses a separate generator, so that the other parameters of existing seeds do not change.
            counter_clients: [0, 3][Rng::new(seed ^ 0xca11).index(2)],
            // Collection clients raise the format version, which the operator who swaps builds would not know about.
            collection_clients: if faults.contains(&Fault::Builds) {
                0
            } else {
                [0, 3][Rng::new(seed ^ 0xc011).index(2)]
            },
            ..LoadSettings::default()
        };
        (load.has_hot_keys, load.has_queues) =
            (load.counter_clients > 0, load.collection_clients > 0);
        // These workloads raise the format version too.
        if !faults.contains(&Fault::Builds) {
            load.has_phantoms = Rng::new(seed ^ 0x5ea7).one_in(2);
            load.has_read_sets = Rng::new(seed ^ 0x5ca2).one_in(2);
            // Field expiry needs a hidden namespace for its index, which the collection clients create.
            load.has_leases = load.collection_clients > 0 && Rng::new(seed ^ 0x1ea5).one_in(3);
        }
        Self {
            seed,
            nodes,
            length: Duration::from_secs(rng.between(6, 12)),
            faults,
            pause_ms: [60, 200, 600][rng.index(3)],
            settings,
            load,
            leaves_minority: rng.one_in(2),
        }
    }
}

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The violations found.
    pub violations: Vec<String>,
    /// Number of objects whose linearizability check was undecided.
    pub undecided: u64,
    /// A hash of the run's events, for checking determinism.
    pub trace: u64,
    /// Request counts.
    pub counts: Counts,
    /// How often each fault happened.
    pub happened: BTreeMap<Fault, u64>,
    /// Snapshots that were sent.
    pub snapshots: u64,
    /// How often the contents of nodes were compared.
    pub compared: u64,
    /// The highest term in which a leader was seen.
    pub terms: u64,
    /// Simulated duration of the run.
    pub simulated: Duration,
    /// Event counts by name: the steps that shards applied, the checks that were made, and the ways in which pipelines
    /// ended.
    pub events: BTreeMap<&'static str, u64>,
}

/// A pending membership change.
#[derive(Clone, Copy, Debug)]
struct PendingChange {
    add: Option<NodeId>,
    remove: Option<NodeId>,
    /// The node to remove has lost data.
    is_loss: bool,
}

type Step = JoinHandle<Result<bool, firn_replica::Error>>;

/// A cluster and the faults that it currently has.
pub(crate) struct Run {
    plan: Plan,
    pub(crate) cluster: Cluster,
    rng: Rng,
    /// Machines that may have lost data.
    lost: BTreeSet<NodeId>,
    /// The lost machines that were wiped and never restart.
    wiped: BTreeSet<NodeId>,
    pending_changes: VecDeque<PendingChange>,
    step: Option<Step>,
    next_id: NodeId,
    /// When each paused node resumes.
    paused: BTreeMap<NodeId, Instant>,
    /// The operation number at which each dying node's disk starts to fail.
    crash_at_op: BTreeMap<NodeId, u64>,
    /// When each full disk gets its space back.
    full: BTreeMap<NodeId, Instant>,
    /// The machine whose wall clock has jumped. Only one may be wrong, or the cluster could not tell the right time.
    skewed_node: Option<NodeId>,
    /// Until then no wall clock may jump, because a leader may still hold a reading of the last wrong one.
    no_jump_until: Instant,
    builds: Builds,
    /// The nodes that stay down after healing.
    unavailable: BTreeSet<NodeId>,
    pub(crate) happened: BTreeMap<Fault, u64>,
}

const MAX_ROUNDS_WITHOUT_LEADER: u32 = 30;
const MODES: [CrashMode; 3] = [CrashMode::DropUnsynced, CrashMode::KeepAll, CrashMode::Torn];

/// Runs a plan, in a runtime whose time is paused.
pub async fn run(plan: Plan) -> Report {
    let begin = Instant::now();
    let mut cluster = Cluster::new(plan.seed, plan.nodes, plan.settings.clone());
    let mut rng = Rng::new(plan.seed ^ 0xfa17);
    for machine in cluster.machines.values_mut() {
        machine.wall.store(rng.below(500) as i64, Ordering::Relaxed);
        if plan.faults.contains(&Fault::ClockRate) {
            machine.rate_ppm = rng.between(950_000, 1_050_000);
        }
    }
    if plan.faults.contains(&Fault::Builds) {
        Builds::begin(&cluster, &mut rng);
    }
    cluster.bootstrap().await;
    let mut run = Run::new(plan, cluster, rng);
    let mut load = Load::start(&mut run.cluster, run.plan.load);
    let result = run.phases(&mut load).await;
    if let Err(error) = result {
        run.cluster.invariant_checker.violation(error);
    }
    let mut history = load.end().await;
    let mut report = Report::default();
    // Skip the history check if the run has already failed.
    if run.cluster.invariant_checker.violations().is_empty()
        && let Some(leader) = run.cluster.leader()
    {
        let db = run.cluster.node(leader).db();
        let namespace = db.default_namespace();
        let (violations, undecided) = history.finish(|key| {
            let entry = db.get_entry(&namespace, key);
            let entry = entry.map_err(|error| error.to_string())?;
            Ok(entry.map(|entry| (entry.value.to_vec(), entry.version)))
        });
        report.undecided = undecided;
        for violation in violations {
            run.cluster.invariant_checker.violation(violation);
        }
    }
    report.violations = run.cluster.invariant_checker.violations();
    report.trace = run.cluster.net.trace();
    report.counts = history.counts;
    report.happened = run.happened;
    report.snapshots = run.cluster.invariant_checker.snapshots();
    report.compared = run.cluster.invariant_checker.compared();
    report.terms = run.cluster.invariant_checker.greatest_term();
    report.simulated = begin.elapsed();
    report
}

impl Run {
    /// Takes charge of a cluster that has the plan's number of nodes.
    pub(crate) fn new(plan: Plan, cluster: Cluster, rng: Rng) -> Self {
        Self {
            rng,
            cluster,
            lost: BTreeSet::new(),
            wiped: BTreeSet::new(),
            pending_changes: VecDeque::new(),
            step: None,
            next_id: plan.nodes + 1,
            paused: BTreeMap::new(),
            crash_at_op: BTreeMap::new(),
            full: BTreeMap::new(),
            skewed_node: None,
            no_jump_until: Instant::now(),
            builds: Builds::default(),
            unavailable: BTreeSet::new(),
            happened: BTreeMap::new(),
            plan,
        }
    }

    async fn phases(&mut self, load: &mut Load) -> Result<(), String> {
        self.cluster.wait_for_leader().await?;
        self.fault_phase().await?;
        self.recovery_phase(load).await
    }

    /// Injects faults until the fault phase ends or a violation is found.
    async fn fault_phase(&mut self) -> Result<(), String> {
        let end = Instant::now() + self.plan.length;
        let faults: Vec<Fault> = self.plan.faults.iter().copied().collect();
        while Instant::now() < end && self.cluster.invariant_checker.violations().is_empty() {
            let fault = faults[self.rng.index(faults.len())];
            if self.inject(fault).await? {
                *self.happened.entry(fault).or_default() += 1;
            }
            let pause = self.rng.between(1, self.plan.pause_ms);
            sleep(Duration::from_millis(pause)).await;
            self.maintain().await?;
        }
        Ok(())
    }

    /// What happens between two faults: some faults end, and a membership change goes on.
    pub(crate) async fn maintain(&mut self) -> Result<(), String> {
        self.recover().await?;
        self.advance().await?;
        self.cluster.check_invariants();
        Ok(())
    }

    fn ids(&self) -> Vec<NodeId> {
        self.cluster.machines.keys().copied().collect()
    }

    fn any(&mut self) -> NodeId {
        let ids = self.ids();
        ids[self.rng.index(ids.len())]
    }

    fn any_mode(&mut self) -> CrashMode {
        MODES[self.rng.index(3)]
    }

    /// Whether one more machine may be lost: no voluntary membership change or step is pending, and a quorum of the
    /// voters stays healthy without the machine.
    fn may_lose(&self, id: NodeId) -> bool {
        let Some(leader) = self.cluster.leader() else {
            return false;
        };
        let Some(node) = self.cluster.try_node(leader) else {
            return false;
        };
        let status = node.status();
        let [voters] = &status.membership.voters[..] else {
            return false;
        };
        // Before the first commit only the bootstrap node may know of the cluster, so losing it would be unrecoverable.
        if status.committed.is_none() {
            return false;
        }
        let mut lost = self.lost.clone();
        lost.insert(id);
        let are_all_lost_known = lost.iter().all(|id| voters.contains(id));
        self.step.is_none()
            && self
                .pending_changes
                .iter()
                .all(|pending_change| pending_change.is_loss)
            && are_all_lost_known
            && lost.len() <= (voters.len() - 1) / 2
    }

    /// Marks a machine as lost and schedules its replacement.
    fn lose(&mut self, id: NodeId) {
        if self.lost.insert(id) {
            self.pending_changes.push_back(PendingChange {
                add: Some(self.next_id),
                remove: Some(id),
                is_loss: true,
            });
            self.next_id += 1;
        }
    }

    /// Injects a fault if possible, and returns whether it did.
    pub(crate) async fn inject(&mut self, fault: Fault) -> Result<bool, String> {
        let any = self.any();
        match fault {
            Fault::Kill => self.crash(any, None)?,
            Fault::PowerCut => {
                let mode = self.any_mode();
                self.crash(any, Some(mode))?;
            }
            Fault::DieAtIo => {
                let Some(disk) = self.cluster.faults(any) else {
                    return Ok(false);
                };
                let last = disk.op_count() + self.rng.below(150);
                // Keep an earlier failure point, so that a disk that has failed does not start working again.
                let before = self.crash_at_op.get(&any);
                let last = before.map_or(last, |&before| before.min(last));
                disk.fail_from(last);
                self.crash_at_op.insert(any, last);
            }
            Fault::Blackout => {
                if !self.rng.one_in(4) {
                    return Ok(false);
                }
                for id in self.ids() {
                    let mode = self.any_mode();
                    self.crash(id, Some(mode))?;
                }
            }
            Fault::LeaderBlink => {
                let Some(leader) = self.cluster.leader() else {
                    return Ok(false);
                };
                let slow = self.rng.between(20, 200);
                let log_ms = Arc::clone(&self.cluster.machines[&leader].log_ms);
                log_ms.store(slow, Ordering::Relaxed);
                sleep(Duration::from_millis(self.rng.between(1, 200))).await;
                let mode = [CrashMode::DropUnsynced, CrashMode::Torn][self.rng.index(2)];
                self.crash(leader, Some(mode))?;
                log_ms.store(1, Ordering::Relaxed);
                sleep(Duration::from_millis(self.rng.between(1, 40))).await;
                self.start(leader).await?;
            }
            Fault::Partition => {
                let mut side = self.ids();
                self.rng.shuffle(&mut side);
                side.truncate(self.rng.between(1, self.plan.nodes) as usize);
                self.cluster.partition(&side.into_iter().collect());
            }
            Fault::OneWay => {
                let other = self.any();
                self.cluster.net.cut(any, other);
            }
            Fault::Bridge => {
                let ids = self.ids();
                let bridge = self.cluster.leader().unwrap_or(any);
                let far_node = ids[self.rng.index(ids.len())];
                for &id in &ids {
                    if id != bridge && id != far_node {
                        self.cluster.net.cut(far_node, id);
                        self.cluster.net.cut(id, far_node);
                    }
                }
            }
            Fault::Flap => {
                let other = self.any();
                let times = self.rng.between(2, 8);
                let rng = Rng::new(self.rng.next_u64());
                self.cluster.net.flap(any, other, times, rng);
            }
            Fault::Loss | Fault::Repeat | Fault::Delay => {
                let network_faults = self.network_faults();
                self.cluster.net.set_network_faults(network_faults);
            }
            Fault::SlowLog => {
                let slow = if self.rng.one_in(5) {
                    self.rng.between(200, 2000)
                } else {
                    self.rng.between(1, 80)
                };
                let machine = &self.cluster.machines[&any];
                machine.log_ms.store(slow, Ordering::Relaxed);
            }
            Fault::SlowWork => {
                let slow = self.rng.between(1, 200);
                let machine = &self.cluster.machines[&any];
                machine.work_ms.store(slow, Ordering::Relaxed);
            }
            Fault::Reset => self.cluster.net.reset(self.cluster.leader().unwrap_or(any)),
            Fault::Refuse => return Ok(self.refuse_leader()),
            Fault::LostQuorum => self.kill_majority()?,
            Fault::Rot => return Ok(self.flip_random_bit(any)),
            Fault::ReadError | Fault::SyncError | Fault::WriteError => {
                return Ok(self.disk_error(fault, any));
            }
            Fault::FullDisk => self.fill(any),
            Fault::FullDisks => self.ids().into_iter().for_each(|id| self.fill(id)),
            // These are configured at the start or when a machine is added, or are injected after healing.
            Fault::ClockRate
            | Fault::Leases
            | Fault::RateLimit
            | Fault::ShortLog
            | Fault::SlowDisk
            | Fault::SlowDisks
            | Fault::Freeze => return Ok(false),
            Fault::StoppedDisk => {
                let chosen = self.cluster.leader().filter(|_| self.rng.one_in(2));
                let time = Duration::from_millis(self.rng.between(100, 3000));
                self.cluster.stop_disk(chosen.unwrap_or(any), time);
            }
            Fault::WallJump => self.jump_wall_clock(any),
            Fault::Pause => {
                let chosen = self.cluster.leader().filter(|_| self.rng.one_in(2));
                let id = chosen.unwrap_or(any);
                if self.cluster.try_node(id).is_none() {
                    return Ok(false);
                }
                let length = Duration::from_millis(self.rng.between(10, 1500));
                self.pause(id, length);
            }
            // These concern several clusters.
            Fault::ShardPartition
            | Fault::ShardLoss
            | Fault::ShardDelay
            | Fault::LateCall
            | Fault::AfterStep
            | Fault::LongPause => return Ok(false),
            Fault::Members => return Ok(self.change_members()),
            Fault::Builds if self.rng.one_in(3) => {
                return Ok(self.builds.raise(&self.cluster).await);
            }
            Fault::Builds => {
                self.crash(any, None)?;
                self.builds.change(&self.cluster, any, &mut self.rng).await;
            }
            Fault::Wipe => {
                if !self.may_lose(any) {
                    return Ok(false);
                }
                self.lose(any);
                self.wiped.insert(any);
                self.cluster.kill(any, None);
            }
            Fault::Transfer => {
                let Some(leader) = self.cluster.leader() else {
                    return Ok(false);
                };
                let node = self.cluster.node(leader);
                tokio::spawn(async move { node.transfer_leadership(any).await });
            }
            Fault::Snapshot => {
                let Some(node) = self.cluster.try_node(any) else {
                    return Ok(false);
                };
                tokio::spawn(async move { node.snapshot().await });
            }
        }
        Ok(true)
    }

    /// The minimum number of voters during the run: the initial number, but at most three.
    pub(crate) fn min_voters(&self) -> u64 {
        self.plan.nodes.min(3)
    }

    /// Pauses a node for at least this long.
    pub(crate) fn pause(&mut self, id: NodeId, length: Duration) {
        if let Some(process) = self.cluster.process(id) {
            process.pause();
            self.paused.insert(id, Instant::now() + length);
        }
    }

    /// Sets the wall clock of a node up to an hour forward or back. If another node's is wrong, corrects that instead.
    ///
    /// A leader reads the clocks one after the other. If one became wrong just as another was corrected, it could get
    /// both wrong readings, which are a majority.
    fn jump_wall_clock(&mut self, id: NodeId) {
        const HOUR_MS: u64 = 3_600_000;
        let jump_ms = self.rng.below(2 * HOUR_MS) as i64 - HOUR_MS as i64;
        let machines = &self.cluster.machines;
        if let Some(other) = self.skewed_node.take_if(|skewed| *skewed != id) {
            if let Some(machine) = machines.get(&other) {
                machine.wall.store(0, Ordering::Relaxed);
            }
            let longest_sampling = 2 * self.plan.settings.timing.election_max;
            self.no_jump_until = Instant::now() + longest_sampling;
        }
        if Instant::now() >= self.no_jump_until {
            machines[&id].wall.store(jump_ms, Ordering::Relaxed);
            self.skewed_node = Some(id);
        }
    }

    /// Makes followers believe that the leader's process is dead, while it goes on serving clients.
    fn refuse_leader(&mut self) -> bool {
        let Some(leader) = self.cluster.leader() else {
            return false;
        };
        let mut followers = self.ids();
        followers.retain(|id| *id != leader);
        if self.rng.one_in(3) {
            self.rng.shuffle(&mut followers);
            followers.truncate(1);
        }
        let is_cut = !self.rng.one_in(4);
        for &follower in &followers {
            self.cluster.net.refuse(follower, leader);
            if is_cut {
                self.cluster.net.cut(follower, leader);
                self.cluster.net.cut(leader, follower);
            }
        }
        !followers.is_empty()
    }

    /// Leaves a disk almost no free space for a while.
    fn fill(&mut self, id: NodeId) {
        let free_bytes = self.rng.below(64 << 10);
        let disk = &self.cluster.machines[&id].disk;
        disk.set_capacity(disk.used_bytes() + free_bytes);
        let until = Duration::from_millis(self.rng.between(50, 2000));
        self.full.insert(id, Instant::now() + until);
    }

    fn network_faults(&mut self) -> NetworkFaults {
        let has = |fault| self.plan.faults.contains(&fault);
        let (loss, repeat) = (has(Fault::Loss), has(Fault::Repeat));
        let long = has(Fault::Delay);
        NetworkFaults {
            loss: if loss { self.rng.unit() * 0.2 } else { 0.0 },
            repeat: if repeat { self.rng.unit() * 0.2 } else { 0.0 },
            max_delay_ms: if long { self.rng.between(2, 200) } else { 2 },
            repeat_ms: [0, 100, 5000][self.rng.index(3)],
        }
    }

    /// Kills a node, and occasionally verifies its files.
    pub(crate) fn crash(&mut self, id: NodeId, power: Option<CrashMode>) -> Result<(), String> {
        if self.cluster.try_node(id).is_none() {
            return Ok(());
        }
        self.cluster.kill(id, power);
        self.paused.remove(&id);
        self.crash_at_op.remove(&id);
        let is_healthy = !self.lost.contains(&id) && !self.full.contains_key(&id);
        if is_healthy && self.rng.one_in(12) {
            self.cluster.verify(id)?;
        }
        Ok(())
    }

    fn kill_majority(&mut self) -> Result<(), String> {
        let mut ids = self.ids();
        self.rng.shuffle(&mut ids);
        ids.truncate(ids.len() / 2 + 1);
        ids.into_iter().try_for_each(|id| self.crash(id, None))
    }

    /// Starts the nodes that are down.
    pub(crate) async fn start_all(&mut self) -> Result<(), String> {
        for id in self.ids() {
            self.start(id).await?;
        }
        Ok(())
    }

    fn flip_random_bit(&mut self, id: NodeId) -> bool {
        if !self.lost.contains(&id) && !self.may_lose(id) {
            return false;
        }
        let targets = [Target::Log, Target::Tables, Target::Metadata];
        let target = targets[self.rng.index(3)];
        let disk = self.cluster.machines[&id].disk.clone();
        let is_done = corruption::flip_random_bit(&disk, target, &mut self.rng).is_some();
        if is_done {
            self.lose(id);
        }
        is_done
    }

    fn disk_error(&mut self, fault: Fault, id: NodeId) -> bool {
        let Some(disk) = self.cluster.faults(id) else {
            return false;
        };
        let files = [".wal", ".sst", ".blob", "MANIFEST", "HOME.tmp"];
        let file = files[self.rng.index(files.len())];
        let rule = match fault {
            Fault::ReadError => Rule::new(DiskFault::Io).on(OpKind::Read),
            Fault::SyncError => Rule::new(DiskFault::LostSync).on(OpKind::Sync),
            _ => Rule::new(DiskFault::TornWrite).on(OpKind::Write),
        };
        let rule = rule.path_contains(file).skip(self.rng.below(4));
        disk.add_rule(rule.times(self.rng.between(1, 2)));
        true
    }

    fn change_members(&mut self) -> bool {
        if !self.pending_changes.is_empty() || !self.lost.is_empty() {
            return false;
        }
        let Some(leader) = self.cluster.leader() else {
            return false;
        };
        let voters = self.cluster.node(leader).status().voters();
        let add = (voters.len() < 6).then_some(self.next_id);
        let others = voters.iter().copied().filter(|&id| id != leader);
        let others: Vec<NodeId> = others.collect();
        let remove = (voters.len() > 3 || self.rng.one_in(2))
            .then(|| others.get(self.rng.index(others.len())).copied())
            .flatten();
        if voters.len() <= 3 && add.is_none() || add.is_none() && remove.is_none() {
            return false;
        }
        let remove = remove.filter(|_| voters.len() > 3 || add.is_some());
        self.next_id += u64::from(add.is_some());
        self.pending_changes.push_back(PendingChange {
            add,
            remove,
            is_loss: false,
        });
        true
    }

    /// Ends the faults whose time is up, and randomly heals others.
    async fn recover(&mut self) -> Result<(), String> {
        let now = Instant::now();
        let due: Vec<NodeId> = self
            .paused
            .iter()
            .filter(|(_, at)| **at <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in due {
            self.paused.remove(&id);
            if let Some(process) = self.cluster.process(id) {
                process.resume();
            }
        }
        let due: Vec<NodeId> = self
            .full
            .iter()
            .filter(|(_, at)| **at <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in due {
            self.full.remove(&id);
            if let Some(machine) = self.cluster.machines.get(&id) {
                machine.disk.set_capacity(u64::MAX);
            }
        }
        let crash_at_op: Vec<(NodeId, u64)> =
            self.crash_at_op.iter().map(|(id, at)| (*id, *at)).collect();
        for (id, at) in crash_at_op {
            let count = self
                .cluster
                .faults(id)
                .map_or(u64::MAX, |disk| disk.op_count());
            if count > at || self.rng.one_in(20) {
                let mode = self.any_mode();
                self.crash(id, Some(mode))?;
            }
        }
        if self.rng.one_in(4) {
            self.cluster.net.unblock_all();
        }
        if self.rng.one_in(6) {
            self.cluster.net.set_network_faults(HEALTHY);
        }
        for id in self.ids() {
            if self.rng.one_in(8) {
                self.cluster.machines[&id]
                    .log_ms
                    .store(1, Ordering::Relaxed);
                self.cluster.machines[&id]
                    .work_ms
                    .store(3, Ordering::Relaxed);
            }
            let has_failed = self.has_failed(id);
            if has_failed && self.rng.one_in(3) {
                let power = [None, Some(CrashMode::DropUnsynced)][self.rng.index(2)];
                self.crash(id, power)?;
            }
            if self.rng.one_in(2) {
                self.start(id).await?;
            }
        }
        Ok(())
    }

    fn has_failed(&self, id: NodeId) -> bool {
        let statuses = self.cluster.statuses();
        let status = statuses.iter().find(|status| status.node == id);
        status.is_some_and(|status| status.role == Role::Stopped)
    }

    /// Starts a stopped node. A node with a lost or full disk is allowed to fail.
    async fn start(&mut self, id: NodeId) -> Result<(), String> {
        if self.cluster.try_node(id).is_some() || !self.cluster.machines.contains_key(&id) {
            return Ok(());
        }
        if self.wiped.contains(&id) {
            return Ok(());
        }
        match self.cluster.start(id).await {
            Ok(()) => Ok(()),
            Err(error) if self.lost.contains(&id) && is_corruption(&error) => Ok(()),
            Err(_) if self.lost.contains(&id) || self.full.contains_key(&id) => Ok(()),
            Err(error) => Err(format!("node {id} failed to start: {error}")),
        }
    }

    /// Advances the pending membership change by one step.
    async fn advance(&mut self) -> Result<(), String> {
        if let Some(step) = &mut self.step {
            if !step.is_finished() {
                return Ok(());
            }
            let result = step.await;
            self.step = None;
            if let (Ok(Ok(true)), Some(pending_change)) =
                (result, self.pending_changes.front().copied())
            {
                self.pending_changes.pop_front();
                if let Some(removed) = pending_change.remove {
                    self.lost.remove(&removed);
                    self.wiped.remove(&removed);
                    self.full.remove(&removed);
                    self.paused.remove(&removed);
                    self.crash_at_op.remove(&removed);
                    self.cluster.destroy(removed);
                }
            }
            return Ok(());
        }
        let Some(pending_change) = self.pending_changes.front().copied() else {
            return Ok(());
        };
        if let Some(new) = pending_change.add
            && !self.cluster.machines.contains_key(&new)
        {
            self.cluster.add_machine(new);
            if self.plan.faults.contains(&Fault::ClockRate) {
                let rate = self.rng.between(950_000, 1_050_000);
                self.cluster.machines.get_mut(&new).expect("added").rate_ppm = rate;
            }
            self.start(new).await?;
        }
        if let Some(new) = pending_change.add
            && Builds::is_outdated(&self.cluster, new)
        {
            self.crash(new, None)?;
            self.cluster.net.set_version(new, formats::NEWEST);
            self.start(new).await?;
        }
        if let Some(leader) = self.cluster.leader() {
            let node = self.cluster.node(leader);
            let (is_first, number) = (self.rng.one_in(2), self.cluster.number);
            self.step = Some(tokio::spawn(async move {
                let step = next_step(node, number, pending_change, is_first);
                let late = Err(firn_replica::Error::NoQuorum);
                timeout(Duration::from_secs(5), step).await.unwrap_or(late)
            }));
        }
        Ok(())
    }

    /// Heals all faults and checks that the cluster recovers.
    async fn recovery_phase(&mut self, load: &mut Load) -> Result<(), String> {
        self.heal().await?;
        // Let the clients run briefly on the healed cluster. An earlier disk error stops a node only at its next write,
        // which may be its vote for the first leader.
        for _ in 0..MAX_ROUNDS_WITHOUT_LEADER {
            let had_leader = self.cluster.leader().is_some();
            sleep(Duration::from_millis(300)).await;
            self.restart_failed().await?;
            if had_leader {
                break;
            }
        }
        load.stop().await;
        self.cluster.converge().await?;
        self.run_recovery_checks().await
    }

    /// Ends all faults and completes the membership changes. A minority may stay down.
    pub(crate) async fn heal(&mut self) -> Result<(), String> {
        self.paused.clear();
        self.full.clear();
        let crash_at_op: Vec<NodeId> = self.crash_at_op.keys().copied().collect();
        for id in crash_at_op {
            self.crash(id, Some(CrashMode::DropUnsynced))?;
        }
        self.cluster.heal();
        let mut unavailable = BTreeSet::new();
        if self.plan.leaves_minority && self.lost.is_empty() && self.pending_changes.is_empty() {
            let ids = self.ids();
            for _ in 0..(ids.len() - 1) / 2 {
                unavailable.insert(ids[self.rng.index(ids.len())]);
            }
            // The bootstrap node may have been partitioned before any other node learned of the cluster. Keep at least
            // one node that knows the membership.
            let reachable = self.cluster.statuses();
            let mut reachable = reachable
                .iter()
                .filter(|status| !status.membership.voters.is_empty());
            if !reachable.any(|status| !unavailable.contains(&status.node)) {
                unavailable.clear();
            }
            for &id in &unavailable {
                self.cluster.kill(id, None);
            }
        }
        self.unavailable = unavailable;
        let begin = Instant::now();
        loop {
            self.cluster.heal();
            for id in self.ids() {
                if self.unavailable.contains(&id) {
                    continue;
                }
                if self.has_failed(id) {
                    self.cluster.kill(id, None);
                }
                self.start(id).await?;
            }
            self.advance().await?;
            self.cluster.check_invariants();
            if self.pending_changes.is_empty() && self.step.is_none() {
                break;
            }
            if begin.elapsed() > Duration::from_secs(30) {
                let statuses = self.cluster.statuses();
                return Err(format!(
                    "the membership change did not finish within 30 s: {:?}, lost {:?}, \
                     {statuses:?}",
                    self.pending_changes, self.lost
                ));
            }
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Restarts the nodes that have failed since the healing, as a late effect of an earlier disk error.
    pub(crate) async fn restart_failed(&mut self) -> Result<(), String> {
        for id in self.ids() {
            if !self.unavailable.contains(&id) && self.has_failed(id) {
                self.cluster.kill(id, None);
                self.start(id).await?;
            }
        }
        Ok(())
    }

    /// Runs the recovery checks that need a cluster without other faults.
    async fn run_recovery_checks(&mut self) -> Result<(), String> {
        let (cluster, rng) = (&mut self.cluster, &mut self.rng);
        let mut tried = judge_progress(cluster, &self.plan.faults, rng).await?;
        if self.plan.faults.contains(&Fault::ShortLog)
            && recovery_checks::shorten_a_log(cluster, rng).await?
        {
            tried.push(Fault::ShortLog);
        }
        if self.plan.faults.contains(&Fault::FullDisks) {
            recovery_checks::fill_all_disks(cluster, rng).await?;
            tried.push(Fault::FullDisks);
        }
        if !tried.is_empty() {
            self.cluster.converge().await?;
        }
        for fault in tried {
            *self.happened.entry(fault).or_default() += 1;
        }
        Ok(())
    }
}

/// Runs the liveness check for each of the [partial](Fault::PARTIAL) faults in `faults`. Returns those that it could
/// inject.
pub(crate) async fn judge_progress(
    cluster: &mut Cluster,
    faults: &BTreeSet<Fault>,
    rng: &mut Rng,
) -> Result<Vec<Fault>, String> {
    let mut tried = Vec::new();
    for fault in Fault::PARTIAL.into_iter().filter(|it| faults.contains(it)) {
        progress::wait_until_well(cluster).await?;
        let ailment = match fault {
            Fault::StoppedDisk => Some(Ailment::StoppedDisk),
            Fault::SlowDisk => Some(Ailment::SlowDisk),
            Fault::Freeze => Some(Ailment::Frozen),
            _ => None,
        };
        let was_injected = match ailment {
            Some(ailment) => progress::with_one_ill(cluster, ailment, rng).await?,
            None => progress::with_all_slow(cluster).await.map(|()| true)?,
        };
        if was_injected {
            cluster.converge().await?;
            tried.push(fault);
        }
    }
    Ok(tried)
}

/// Performs the next step of a membership change. Returns `true` once the change is complete and committed.
async fn next_step(
    node: Node,
    cluster: usize,
    pending_change: PendingChange,
    removes_first: bool,
) -> Result<bool, firn_replica::Error> {
    let status: Status = node.status();
    let members = &status.membership;
    let remove = pending_change
        .remove
        .filter(|id| members.nodes.contains_key(id));
    let add = pending_change.add.filter(|&id| !members.is_voter(id));
    if let (Some(old), true) = (remove, removes_first || add.is_none()) {
        if old == node.status().node {
            let other = status.voters().into_iter().find(|&id| id != old);
            if let Some(other) = other {
                node.transfer_leadership(other).await?;
            }
            return Ok(false);
        }
        node.change_members(MemberChange::Remove([old].into()))
            .await?;
        return Ok(false);
    }
    if let Some(new) = add {
        if members.nodes.contains_key(&new) {
            node.change_members(MemberChange::Promote([new].into()))
                .await?;
        } else {
            let change = MemberChange::AddLearner(new, member_of(cluster, new));
            node.change_members(change).await?;
        }
        return Ok(false);
    }
    // Committing this write also commits all earlier entries, including the membership.
    node.propose(put(b"members", b"changed", None)).await?;
    Ok(members.voters.len() == 1 && node.status().leader == Some(node.status().node))
}
