//! Runs a cluster node inside the server: startup, membership changes and status.
//!
//! [`firn_service`] reads and writes through the node, and the front ends ask it for the leader. [`Cluster`] owns:
//!
//! * the node on its thread ([`firn_replica::NodeThread`]) and the [`Network`] that connects it,
//! * its [`identity`]: the permanent cluster ID and node ID of the data directory,
//! * the *probe*, a task that requests a linearizable read barrier twice a second. The server is ready while that
//!   succeeds, which requires a leader with a quorum and an up-to-date state machine,
//! * the *member monitor*, a task that pings the other members for [`Cluster::health`].
//!
//! # Member lifecycle
//!
//! 1. A directory becomes a node in one of two ways. [`bootstrap()`] makes it the first node of a new cluster, keeping
//!    any standalone data (see [`firn_replica::adopt`]). Or it joins through a member ([`Cluster::admit`]), which
//!    assigns an unused node ID. Until then it waits in [`crate::serve::bootstrap`].
//! 2. An admitted node is a learner. It is promoted to voter once it has caught up, and is not ready before. A
//!    `standby` is never promoted.
//! 3. A member removes it. A node that lost its disk rejoins under a new ID: the old member is removed when the new one
//!    joins from the same address. A removed node that may `rejoin` deletes its data, and joins as a learner.
//!
//! A member's address may change at any time; [`discovery`] announces it to the others. An address says where to try,
//! not who is there: `admission` tests the address of a new node, `belonging` finds copies and second clusters,
//! and `rollback` finds directories that have gone back in time.
//!
//! Node IDs are never reused: a new ID is greater than every existing ID and every log index so far, and the entry that
//! admits the node advances the log.

mod add_shard;
pub(crate) mod address;
mod admission;
pub(crate) mod agreement;
pub(crate) mod beacon;
pub(crate) mod belonging;
mod candidate_time;
pub mod discovery;
pub(crate) mod evidence;
mod facts;
mod format;
mod former_members;
pub mod http_client;
pub mod identity;
pub(crate) mod logins;
mod member_health;
pub mod network;
pub(crate) mod notes;
mod predecessors;
mod progress;
mod recovery;
pub(crate) mod rejoin;
mod replica_check;
mod rollback;
pub(crate) mod salvage;
mod seeds;
pub(crate) mod settings;
mod shard_network;
pub(crate) mod standby;

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::{ClusterReply, MemberReply};
use firn_api::status::{ClusterHealth, ClusterState, MemberState};
use firn_engine::Options;
use firn_io::Env;
use firn_io::clock::Clock;
use firn_io::exec::ThreadPool;
use firn_peer::{Caller, Doorbell, Expiry, ShardHandler, Voting};
use firn_replica::tasks;
use firn_replica::transport::{BoxFuture, Transport};
use firn_replica::{
    Member, MemberChange, Node, NodeEnv, NodeOptions, NodeThread, ReadLevel, Replicator, Role,
    Status,
};
use firn_service::Core;
use firn_service::error::{Error, Result};
use firn_service::shard::transport::{BalanceOptions, ShardOptions, ShardTransport};
use firn_service::standing::{Exclusion, Standing};
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cluster::discovery::OwnAddresses;
use crate::cluster::http_client::NodeClient;
use crate::cluster::identity::Identity;
use crate::cluster::member_health::MemberMonitor;
use crate::cluster::notes::{Note, Notes};
use crate::cluster::shard_network::IncomingCalls;
use crate::config::{ClusterId, Config};
use crate::task_health::{Task, TaskHealth};

pub use self::recovery::{Survivor, recover};
pub use self::salvage::salvaged_data;

// Former paths, for other crates only.
#[doc(hidden)]
pub use super::serve::{bootstrap, join};

/// Returns the TCP network described by `config`.
pub fn network_builder(config: &Config) -> network::TcpNetworkBuilder {
    network::TcpNetworkBuilder::new(config)
}

/// Node ID of the first node of a cluster.
pub const FIRST_NODE: u64 = 1;
/// The directory in a node's data directory that has the changes which wait for their backup.
pub(crate) const SPOOL_DIR: &str = "backup-spool";
/// Interval between readiness probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a membership change, after which its outcome is reported as unknown.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between polls while the only node elects itself.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The shortest timeout for a readiness probe, after which the node is not ready.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The network between nodes.
pub trait Network: fmt::Debug + Send + Sync {
    /// Returns the transport for outgoing messages.
    fn transport(&self) -> Arc<dyn Transport>;
    /// Takes the current-thread runtime, with timers, that the node's thread must drive. Returns it only once.
    fn take_runtime(&self) -> Option<Runtime> {
        None
    }
    /// Returns a handle to that runtime, for client sockets that the node's thread should also serve. `None` if the
    /// runtime has no I/O driver.
    fn sockets(&self) -> Option<Handle> {
        None
    }
    /// Starts delivering requests from peers to `node`.
    fn attach(&self, node: Node);
    /// Starts delivering calls from the nodes of a sharded store to `handler`, and returns the transport for outgoing
    /// calls. `None` if this network cannot connect shards.
    fn attach_shards(&self, _handler: Arc<dyn ShardHandler>) -> Option<Arc<dyn ShardTransport>> {
        None
    }
    /// Sets the nodes with which the node exchanges votes, if this network can hold back requests.
    fn set_voting(&self, _voting: Voting) {}
    /// The sender of the last call, accepted or not, if this network can tell.
    fn last_caller(&self) -> Option<Caller> {
        None
    }
    /// Sets the clusters whose nodes are told that this one has replaced them, if this network can tell them.
    fn set_predecessors(&self, _clusters: BTreeSet<firn_peer::ClusterId>) {}
    /// What a peer has said whose cluster has replaced this one.
    fn replacement(&self) -> Option<String> {
        None
    }
    /// Whether another process answers as this node at `address`.
    fn has_twin_at<'a>(&'a self, _address: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(std::future::ready(false))
    }
    /// Stops accepting requests from peers.
    fn detach(&self);
    /// Reloads the peer certificates, if any, for new connections. Blocks.
    ///
    /// # Errors
    /// A message that names the invalid file. The previous certificates stay in use.
    fn reload_tls(&self) -> std::result::Result<(), String> {
        Ok(())
    }
    /// When the peer certificates expire, if there are any.
    fn tls_expiry(&self) -> Option<Expiry> {
        None
    }
    /// Counters for metrics: name, help, value.
    fn counters(&self) -> Vec<(&'static str, &'static str, u64)> {
        Vec::new()
    }
}

/// Builds a [`Network`] in two steps: `bind` fixes the address to advertise, and `connect` follows once the node has an
/// ID.
pub trait NetworkBuilder: fmt::Debug + Send + Sync {
    /// Sets the listen address and returns it, with port 0 replaced by a free port.
    ///
    /// # Errors
    /// The address cannot be bound.
    fn bind(&self, address: &str) -> std::io::Result<String>;
    /// Listens on the address while the node has no ID. `None` if this network cannot.
    ///
    /// # Errors
    /// As [`NetworkBuilder::connect`], which would fail in the same way.
    fn doorbell<'a>(
        &'a self,
        _env: &'a Env,
    ) -> BoxFuture<'a, std::result::Result<Option<Doorbell>, String>> {
        Box::pin(std::future::ready(Ok(None)))
    }
    /// Creates the node's network.
    ///
    /// # Errors
    /// A message that describes the failure.
    fn connect(
        &self,
        env: &Env,
        identity: Identity,
        dir: &Path,
    ) -> std::result::Result<Arc<dyn Network>, String>;
}

/// What a node knows about the standbys of its cluster.
#[derive(Debug, Default)]
struct Standbys {
    /// The learners that the facts list.
    listed: Mutex<BTreeSet<u64>>,
    /// Whether this node has the setting or the note.
    is_wanted: AtomicBool,
    /// This node has every write that was acknowledged before this time, in Unix milliseconds.
    complete_ms: AtomicU64,
}

/// A running node, with its network, identity and readiness state.
pub struct Cluster {
    node: Node,
    /// Taken by `close`.
    thread: Mutex<Option<NodeThread>>,
    network: Arc<dyn Network>,
    identity: Identity,
    own_addresses: OwnAddresses,
    client: NodeClient,
    /// Why the node cannot serve reads now.
    unready_reason: Mutex<Option<String>>,
    /// Explanation for the operator, set if the node was removed from the cluster.
    removed: Mutex<Option<String>>,
    /// The IDs of the other nodes that the membership has ever listed.
    known_members: Mutex<BTreeSet<u64>>,
    /// The IDs of the clusters whose place this one has taken.
    predecessors: Mutex<BTreeSet<String>>,
    /// What a node has said over HTTP whose cluster has taken the place of this one.
    replacement: Mutex<Option<String>>,
    standbys: Standbys,
    run: progress::Run,
    /// Explanation for the operator, set while the directory is an older copy that no leader has caught up.
    rolled_back: Mutex<Option<String>>,
    /// The service's record of why the node serves nothing.
    standing: OnceLock<Arc<Standing>>,
    /// Whether the directory became a node in this process.
    is_new: AtomicBool,
    /// Whether this node has bootstrapped the cluster, and no other node or store has asked for it since.
    is_lone_founder: AtomicBool,
    /// Whether the node asks for promotion, and has not been a voter since it started.
    awaits_promotion: AtomicBool,
    /// Why the node has failed permanently.
    failure: watch::Sender<Option<String>>,
    leader_changes: AtomicU64,
    /// The timeout of a readiness probe. An operator who allows slow elections expects slow answers too.
    probe_timeout: Duration,
    member_monitor: MemberMonitor,
    notes: Notes,
    clock: Arc<dyn Clock>,
    /// When the node started, in Unix milliseconds.
    started_ms: u64,
    /// Whether the node compares the replicas by itself while it leads.
    checks_replicas: bool,
    /// Serializes admissions, so that no ID is assigned twice.
    admitting: tokio::sync::Mutex<()>,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

/// Bootstraps a cluster with `dir` as its first node, unless `dir` is a node already. Existing data is kept.
///
/// # Errors
/// The identity file cannot be read or written, or the database cannot be adopted.
pub fn bootstrap(
    env: &Env,
    dir: &Path,
    cluster: Option<ClusterId>,
    member: &Member,
    options: &Options,
) -> std::result::Result<Identity, firn_replica::Error> {
    let failed = firn_replica::Error::Failed;
    let stored = Identity::read(env, dir).map_err(failed)?;
    let identity = stored.unwrap_or_else(|| Identity {
        cluster: cluster.unwrap_or_else(|| ClusterId::random(env)),
        node: FIRST_NODE,
    });
    // After a crash between adopting and writing the identity, the next call completes the bootstrap.
    firn_replica::adopt::adopt(env, dir, identity.node, member.clone(), options)?;
    if stored.is_none() {
        identity.write(env, dir).map_err(failed)?;
    }
    Ok(identity)
}

/// Starts the node of a directory. Blocks.
///
/// # Errors
/// Those of [`Node::start_thread`].
pub fn start(
    env: Env,
    log_env: Env,
    options: NodeOptions,
    (identity, own_addresses, client): (Identity, OwnAddresses, NodeClient),
    network: Arc<dyn Network>,
) -> std::result::Result<Cluster, firn_replica::Error> {
    let notes = Notes::new(&env.fs, &options.root);
    let entropy = Arc::clone(&env.entropy);
    let clock = Arc::clone(&env.clock);
    let checks_replicas = !options.comparison_interval.is_zero();
    let node_env = NodeEnv {
        env,
        log_env,
        compute: Arc::new(ThreadPool::named("firn-raft-cpu", 2)),
        transport: network.transport(),
    };
    let runtime = match network.take_runtime() {
        Some(runtime) => runtime,
        None => tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .map_err(|error| {
                firn_replica::Error::Failed(format!("cannot create the runtime: {error}"))
            })?,
    };
    let member_monitor = MemberMonitor::new(options.timing.election_max);
    let probe_timeout = PROBE_TIMEOUT.max(2 * options.timing.election_max);
    let thread = Node::start_thread(options, node_env, runtime)?;
    let node = thread.node().clone();
    let run = progress::Run::of(&node, &*entropy);
    progress::prepare(&node, &member_monitor, run, &notes).map_err(firn_replica::Error::Failed)?;
    network.attach(node.clone());
    Ok(Cluster {
        node,
        thread: Mutex::new(Some(thread)),
        network,
        identity,
        own_addresses,
        client,
        unready_reason: Mutex::new(Some("the node has just started".into())),
        removed: Mutex::default(),
        known_members: Mutex::default(),
        predecessors: Mutex::default(),
        replacement: Mutex::default(),
        standbys: Standbys::default(),
        run,
        rolled_back: Mutex::default(),
        standing: OnceLock::new(),
        is_new: AtomicBool::new(false),
        is_lone_founder: AtomicBool::new(false),
        awaits_promotion: AtomicBool::new(false),
        failure: watch::Sender::new(None),
        leader_changes: AtomicU64::new(0),
        probe_timeout,
        member_monitor,
        notes,
        started_ms: clock.unix_ms(),
        clock,
        checks_replicas,
        admitting: tokio::sync::Mutex::default(),
    })
}

/// Returns the name of a role as the API reports it.
pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Learner => "learner",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Stopped => "stopped",
    }
}

impl Cluster {
    /// Returns the Raft node.
    #[inline]
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the cluster ID and node ID.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the node's network.
    pub fn network(&self) -> &dyn Network {
        &*self.network
    }

    /// Returns the client for the HTTP API of other nodes.
    pub(crate) fn client(&self) -> &NodeClient {
        &self.client
    }

    /// Initializes a first node with an empty log as a single-node cluster. Does nothing on any other node.
    ///
    /// # Errors
    /// The log cannot be written.
    pub async fn init_single_node(
        &self,
        member: Member,
    ) -> std::result::Result<(), firn_replica::Error> {
        let status = self.node.status();
        let is_new = status.last_index.is_none() && status.membership.nodes.is_empty();
        if is_new && self.identity.node == FIRST_NODE {
            let members = [(self.identity.node, member)].into();
            match self.node.initialize(members).await {
                // Already initialized: the node had not loaded its log yet when `status` was read.
                Err(firn_replica::Error::InvalidArgument(_)) => {}
                result => return result,
            }
        }
        Ok(())
    }

    /// Connects `core` to the other shards. Its tasks run on the current runtime, and are idle until the cluster is
    /// part of a sharded store.
    pub(crate) fn start_shards(&self, core: &Core, config: &Config, connection_runtime: Handle) {
        let incoming = IncomingCalls {
            core: core.clone(),
            runtime: Handle::current(),
            connection_runtime,
        };
        let options = ShardOptions {
            move_rate: config.move_rate,
            largest_move: config.largest_move,
            balance: BalanceOptions {
                min_difference: config.balance_difference,
                ..BalanceOptions::default()
            },
            ..ShardOptions::default()
        };
        core.shards()
            .catalog
            .set_cluster_id(self.identity.cluster.to_string());
        core.redis()
            .set_instance_id(self.identity.cluster.to_string());
        if let Some(transport) = self.network.attach_shards(Arc::new(incoming)) {
            core.shards().start_shards(transport, options);
        }
    }

    /// Sets what needs attention on this node, for all members to report.
    pub(crate) fn set_problems(&self, problems: Vec<String>) {
        *self.member_monitor.problems.lock() = problems;
    }

    /// Sets the state of this node's disk, for all members to report.
    pub(crate) fn set_disk(&self, disk: Option<firn_api::status::DiskSpace>) {
        self.member_monitor.set_disk(disk);
    }

    /// Spawns the readiness probe and the member monitor, which end when the cluster is dropped.
    pub fn spawn_probes(self: &Arc<Self>, tasks: &TaskHealth) {
        let task = tasks.register("readiness_probe").periodic();
        task.spawn(|task| probe(Arc::downgrade(self), task));
        let task = tasks.register("member_monitor").periodic();
        task.spawn(|task| monitor_members(Arc::downgrade(self), task));
    }

    /// Returns the health of the cluster as this node sees it.
    pub fn health(&self) -> ClusterHealth {
        let status = self.node.status();
        let unready_reason = self.lag_reason();
        *self.member_monitor.standby_lag_ms.lock() = self.standby_lag_ms();
        let mut health = self
            .member_monitor
            .assess(&status, unready_reason.as_deref());
        for member in &mut health.members {
            member.standby |= self.is_standby(member.node);
            if member.standby && member.state == MemberState::Dead {
                // After a restart of either node, there may be no report. The silence is then the least lag.
                let uptime_ms = self.clock.unix_ms().saturating_sub(self.started_ms);
                member
                    .standby_lag_ms
                    .get_or_insert(member.silent_ms.unwrap_or(uptime_ms));
            }
        }
        let replicas = self.replica_check();
        if !replicas.differing.is_empty() && health.state == ClusterState::Healthy {
            health.state = ClusterState::Degraded;
        }
        if !replicas.differing.is_empty() {
            health.summary = format!("{} {}", replicas.summary, health.summary);
        }
        health.replicas = Some(replicas);
        if let Some(reason) = self.exclusion() {
            // The membership that this node has says nothing about the store.
            health = ClusterHealth::default();
            health.state = ClusterState::NotMember;
            health.summary = reason;
        }
        health
    }

    /// Records how the node has started. `is_new` tells whether its directory has just become a node.
    pub(crate) fn set_origin(&self, config: &Config, is_new: bool) {
        let is_founder = is_new && self.identity.node == FIRST_NODE;
        self.is_new.store(is_new, Ordering::Relaxed);
        self.is_lone_founder.store(is_founder, Ordering::SeqCst);
        // Whoever has removed the node may be about to stop it, so only an operator makes it a voter again.
        let was_removed = matches!(self.notes.read(Note::Rejoined), Ok(Some(_)));
        let is_standby = self.load_standby(config.standby);
        let asks_for_promotion = !config.join.is_empty() && !was_removed && !is_standby;
        self.awaits_promotion
            .store(asks_for_promotion, Ordering::Relaxed);
    }

    /// Returns why the node is not ready, or `None` if it is ready.
    ///
    /// A node that asks for promotion is ready only as a voter, because a rolling update stops the next node then.
    pub fn unready_reason(&self) -> Option<String> {
        let unconfirmed = || self.standing.get()?.reason(Exclusion::Unconfirmed);
        let reason = self
            .exclusion()
            .or_else(|| self.rolled_back.lock().clone())
            .or_else(unconfirmed)
            .or_else(|| self.lag_reason());
        reason.or_else(|| {
            self.awaits_promotion().then(|| {
                "this node has caught up, but is not a voter yet; `firn cluster promote` tells why if that lasts".into()
            })
        })
    }

    /// Whether the node asks for promotion, and the other voters could not do without one of theirs yet.
    pub(crate) fn awaits_promotion(&self) -> bool {
        if !self.awaits_promotion.load(Ordering::Relaxed) {
            return false;
        }
        let status = self.node.status();
        // In a joint configuration, a quorum of the earlier voters is needed too.
        let is_voter =
            status.membership.is_voter(status.node) && status.membership.voters.len() == 1;
        if is_voter {
            self.awaits_promotion.store(false, Ordering::Relaxed);
        }
        !is_voter
    }

    /// Returns why the node cannot serve reads now, or should not be relied on to.
    fn lag_reason(&self) -> Option<String> {
        let slow_disk = self.node.disk_health().problem();
        let slow_disk = slow_disk.map(|problem| format!("{}{problem}", member_health::SLOW_DISK));
        let unready_reason = slow_disk.or_else(|| self.unready_reason.lock().clone())?;
        let removed = self.removed.lock().clone();
        let cause = removed.or_else(|| self.rolled_back.lock().clone());
        Some(cause.unwrap_or(unready_reason))
    }

    /// Returns why the node does not belong to its store, if that is known.
    fn exclusion(&self) -> Option<String> {
        let Some(standing) = self.standing.get() else {
            return self.removed.lock().clone();
        };
        let (cause, reason) = standing.exclusion()?;
        (cause != Exclusion::Unconfirmed).then_some(reason)
    }

    pub(crate) fn is_unready(&self) -> bool {
        self.unready_reason.lock().is_some()
    }

    fn set_removed(&self, reason: Option<String>) {
        self.removed.lock().clone_from(&reason);
        if let Some(standing) = self.standing.get() {
            standing.set(Exclusion::Removed, reason);
        }
    }

    /// Returns the addresses that this node advertises.
    pub(crate) fn advertised(&self) -> Member {
        let status = self.node.status();
        self.own_addresses
            .to_advertise(status.membership.nodes.get(&status.node))
    }

    /// Waits until the node has failed permanently and returns the reason. Only a restart recovers it.
    pub async fn failed(&self) -> String {
        let mut failure = self.failure.subscribe();
        loop {
            let reason = failure.borrow_and_update().clone();
            if let Some(reason) = reason {
                return reason;
            }
            // Cannot fail: `self` owns the sender.
            let _ = failure.changed().await;
        }
    }

    /// Returns the number of leader changes that this node has observed.
    pub fn leader_changes(&self) -> u64 {
        self.leader_changes.load(Ordering::Relaxed)
    }

    /// Returns the leader's HTTP address, if the leader is another node and the address is known.
    pub fn leader_http(&self) -> Option<String> {
        let status = self.node.status();
        let leader = status.leader.filter(|&id| id != status.node)?;
        let member = status.membership.nodes.get(&leader)?;
        (!member.http.is_empty()).then(|| member.http.clone())
    }

    /// The cluster as this node sees it.
    pub fn describe(&self) -> ClusterReply {
        let status = self.node.status();
        let members = status
            .membership
            .nodes
            .iter()
            .map(|(&id, member)| {
                let is_self = id == status.node;
                // The membership may not have this node's current addresses yet.
                let own_addresses = is_self.then(|| self.own_addresses.to_advertise(Some(member)));
                let member = own_addresses.as_ref().unwrap_or(member);
                let matched_index = if is_self {
                    status.last_index
                } else {
                    status.progress.get(&id).copied().flatten()
                };
                let lag = status.last_index.zip(matched_index);
                let contact = status.last_contact.get(&id).copied().flatten();
                let is_leader = status.role == Role::Leader;
                MemberReply {
                    node: id,
                    role: if status.leader == Some(id) {
                        "leader"
                    } else if status.membership.is_voter(id) {
                        "voter"
                    } else {
                        "learner"
                    }
                    .into(),
                    peer: member.address.clone(),
                    http: member.http.clone(),
                    resp: member.resp.clone(),
                    lag: lag
                        .filter(|_| is_leader)
                        .map(|(last, matched_index)| last.saturating_sub(matched_index)),
                    heard_ms: contact
                        .filter(|_| is_leader && !is_self)
                        .map(|ago| u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)),
                    knows_level: self.node.supported_version(id),
                }
            })
            .collect();
        ClusterReply {
            cluster: self.identity.cluster.to_string(),
            node: status.node,
            role: role_name(status.role).into(),
            leader: status.leader,
            term: status.term,
            last_index: status.last_index,
            committed_index: status.committed.map(|id| id.index),
            applied_index: status.applied.map(|id| id.index),
            trouble: status.failure.or_else(|| self.unready_reason()),
            level: self.node.format_version(),
            members,
        }
    }

    /// Returns the status if this node is the leader, and an error otherwise.
    fn require_leader(&self) -> Result<Status> {
        let status = self.node.status();
        if status.leader == Some(status.node) && status.role == Role::Leader {
            return Ok(status);
        }
        Err(self.not_leader(status.leader))
    }

    fn not_leader(&self, leader: Option<u64>) -> Error {
        let detail = match leader {
            Some(id) if id != self.identity.node => format!("the leader is node {id}"),
            _ => "no leader is known".into(),
        };
        Error {
            retry_after_ms: Some(1_000),
            ..Error::new(Code::NotLeader, detail)
        }
    }

    async fn change(&self, change: MemberChange) -> Result<()> {
        let work = async {
            loop {
                match self.node.change_members(change.clone()).await {
                    // Another membership change is in progress.
                    Err(firn_replica::Error::Overloaded) => {
                        tokio::time::sleep(PROBE_INTERVAL / 5).await;
                    }
                    changed => return changed,
                }
            }
        };
        let changed = timeout(CHANGE_TIMEOUT, work).await;
        let timed_out = || firn_replica::Error::Unknown("the membership change timed out".into());
        let changed = changed.unwrap_or_else(|_| Err(timed_out()));
        changed.map_err(|error| match error {
            firn_replica::Error::NotLeader { leader } => self.not_leader(leader),
            error => error.into(),
        })
    }

    /// Adds a node as a learner and returns its ID.
    ///
    /// # Errors
    /// This node is not the leader, the ID or address belongs to a member, or an address is malformed.
    pub async fn admit(&self, member: Member, requested_id: Option<u64>) -> Result<u64> {
        let _one_at_a_time = self.admitting.lock().await;
        let status = self.require_leader()?;
        for (name, address) in [
            ("peer", &member.address),
            ("http", &member.http),
            ("resp", &member.resp),
        ] {
            let max_bytes = firn_replica::types::MAX_ADDRESS_BYTES;
            if address.len() > max_bytes {
                let detail = format!("{name} has {} bytes, more than {max_bytes}", address.len());
                return Err(Error::invalid(detail));
            }
            let is_host_and_port = |(host, port): (&str, &str)| {
                !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
            };
            let is_needed = name == "peer";
            if (is_needed || !address.is_empty())
                && !address.rsplit_once(':').is_some_and(is_host_and_port)
            {
                let detail = format!("{name}: {address:?} is not an address: write host:port");
                return Err(Error::invalid(detail));
            }
        }
        if requested_id.is_some_and(|id| id <= FIRST_NODE) {
            return Err(Error::invalid(
                "the node_id of a joining node must be greater than 1; if this node has lost its disk, omit node_id",
            ));
        }
        self.is_lone_founder.store(false, Ordering::SeqCst);
        let nodes = &status.membership.nodes;
        let same_address = nodes.iter().find(|(_, m)| m.address == member.address);
        if let Some((&id, existing)) = same_address {
            if requested_id == Some(id) {
                let detail = "this node had that ID before its disk was lost, and IDs cannot be reused: omit \
                    node_id";
                return Err(Error::invalid(format!("node_id {id}: {detail}")));
            }
            if let Some(taken) = requested_id.filter(|id| nodes.contains_key(id)) {
                return Err(Error::invalid(format!("node {taken} is already a member")));
            }
            self.remove_replaced(id, existing).await?;
        }
        let successor = |last: Option<u64>| last.map_or(1, |last| last + 1);
        let next_id =
            successor(status.last_index).max(successor(nodes.keys().next_back().copied()));
        let id = requested_id.unwrap_or(next_id);
        self.change(MemberChange::AddLearner(id, member)).await?;
        Ok(id)
    }

    /// Removes member `id`, whose peer address a joining node now uses, if the member has lost its data.
    async fn remove_replaced(&self, id: u64, existing: &Member) -> Result<()> {
        let is_gone = id != self.identity.node && self.has_lost_its_data(existing).await;
        if !is_gone {
            let detail = format!(
                "node {id} is at {} already; if its disk was lost, remove it first, and it will rejoin under a \
                 new ID",
                existing.address
            );
            return Err(Error::invalid(detail));
        }
        tracing::warn!(
            node = id,
            peer = existing.address,
            "the node's data directory is empty: removing it so that it can rejoin under a new ID"
        );
        self.remove(id, false).await.map_err(|error| Error {
            // Retryable: the quorum may just not be back yet.
            retry_after_ms: Some(1_000),
            ..Error::new(Code::NoLeader, error.detail)
        })
    }

    /// Promotes a learner that has caught up to voter.
    ///
    /// # Errors
    /// This node is not the leader, or the member does not exist, is a standby or has not caught up.
    pub async fn promote(&self, id: u64) -> Result<()> {
        let status = self.require_leader()?;
        if status.membership.is_voter(id) && status.membership.voters.len() == 1 {
            return Ok(());
        }
        if self.is_standby(id) || self.member_monitor.reports_as_standby(id) {
            return Err(Error::invalid(format!(
                "node {id} is a standby, which never votes. To have a voter there, remove it, and let it join with an \
                 empty data_dir and without the setting standby"
            )));
        }
        self.change(MemberChange::Promote(BTreeSet::from([id])))
            .await
    }

    /// Demotes a voter to learner.
    ///
    /// # Errors
    /// This node is not the leader, the member does not exist, or the remaining voters would have no quorum.
    pub async fn demote(&self, id: u64) -> Result<()> {
        self.require_leader()?;
        self.change(MemberChange::Demote(BTreeSet::from([id])))
            .await
    }

    /// Removes a node.
    ///
    /// # Errors
    /// This node is not the leader, the member does not exist, or (without `force`) the remaining voters would have no
    /// reachable quorum.
    pub async fn remove(&self, id: u64, force: bool) -> Result<()> {
        self.require_leader()?;
        let ids = BTreeSet::from([id]);
        self.change(if force {
            MemberChange::ForceRemove(ids)
        } else {
            MemberChange::Remove(ids)
        })
        .await
    }

    /// Transfers leadership to `to`, or else to the best [successor](Node::successor). Returns the new leader.
    ///
    /// # Errors
    /// This node is not the leader, no other voter is available, or the target did not become leader.
    pub async fn transfer(&self, to: Option<u64>) -> Result<u64> {
        self.require_leader()?;
        let to = to.or_else(|| self.node.successor());
        let to =
            to.ok_or_else(|| Error::invalid("no other voter can be reached and has a sound disk"))?;
        let transferred = self.node.transfer_leadership(to).await;
        transferred.map_err(|error| match error {
            firn_replica::Error::NotLeader { leader } => self.not_leader(leader),
            error => error.into(),
        })?;
        Ok(to)
    }

    /// Returns whether this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.node.status().role == Role::Leader
    }

    /// Stops the node, flushes its data and closes it.
    ///
    /// # Errors
    /// The log or the engine could not be closed cleanly. Acknowledged writes are still safe.
    pub async fn close(
        &self,
        time_limit: Duration,
    ) -> std::result::Result<(), firn_replica::Error> {
        self.network.detach();
        if let Some(finding) = self.node.divergence() {
            // The server may be stopping for another reason, before the probe has noticed.
            salvage::record_divergence(&self.notes, &finding).await;
        }
        let closed = self.node.shutdown_within(time_limit).await;
        // Dropping the handle joins the node's thread.
        let thread = self.thread.lock().take();
        let dropped = tasks::spawn_blocking(move || drop(thread)).await;
        closed.and(dropped.map_err(|error| firn_replica::Error::Failed(error.to_string())))
    }
}

async fn monitor_members(weak: Weak<Cluster>, task: Task) {
    let mut round = 0;
    while let Some(cluster) = weak.upgrade() {
        round += 1;
        let monitor = &cluster.member_monitor;
        let unready_reason = cluster.lag_reason();
        *monitor.standby_lag_ms.lock() = cluster.standby_lag_ms();
        monitor
            .run_round(&cluster.node, round, unready_reason)
            .await;
        // A member that is down is not a failure of this task.
        task.skip();
        let interval = monitor.interval;
        drop(cluster);
        tokio::time::sleep(interval).await;
    }
}

async fn probe(weak: Weak<Cluster>, task: Task) {
    let mut leader = None;
    loop {
        // A node that is not ready is not a failure of this task.
        task.skip();
        let Some(cluster) = weak.upgrade() else {
            return;
        };
        let status = cluster.node.status();
        if let Some(finding) = cluster.node.divergence() {
            let refusal = salvage::record_divergence(&cluster.notes, &finding).await;
            cluster.failure.send_replace(Some(refusal));
            *cluster.unready_reason.lock() = Some(finding);
            return;
        }
        if status.failure.is_some() {
            cluster.failure.send_replace(status.failure.clone());
        }
        if status.leader.is_some() && status.leader != leader {
            cluster.leader_changes.fetch_add(1, Ordering::Relaxed);
            leader = status.leader;
            let member = leader.and_then(|id| status.membership.nodes.get(&id));
            let peer = member.map(|member| member.address.as_str());
            tracing::info!(leader, peer, term = status.term, "the cluster has a leader");
        }
        let probe = timeout(
            cluster.probe_timeout,
            cluster.node.read_barrier(ReadLevel::Linearizable),
        );
        let unready_reason = match (probe.await, status.failure) {
            (_, Some(failure)) => Some(failure),
            (Ok(Ok(_)), None) => None,
            (Ok(Err(error)), None) => Some(error.to_string()),
            (Err(_), None) => Some(match cluster.node.status().leader {
                None => "no leader is known".into(),
                Some(_) => "the leader does not answer, or this node is behind".into(),
            }),
        };
        let before = std::mem::replace(&mut *cluster.unready_reason.lock(), unready_reason.clone());
        match (&before, &unready_reason) {
            (Some(_), None) => tracing::info!("ready"),
            (None, Some(detail)) => tracing::warn!(detail, "not ready"),
            _ => {}
        }
        drop(cluster);
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}
