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
//!    standby is promoted only by an operator.
//! 3. A member removes it. A node that lost its disk rejoins under a new ID: the old member is removed when the new one
//!    joins from the same address. A removed node that may rejoin deletes its data, and joins as a learner.
//!
//! A member's address may change at any time; [`discovery`] announces it to the others. An address says where to try,
//! not who is there: `admission` tests the address of a new node, and `guard` has [`firn_cluster`] decide what this
//! one may do. [`stopped`] has the operator's commands on a directory.
//!
//! Node IDs are never reused: a new ID is greater than every existing ID and every log index so far, and the entry that
//! admits the node advances the log.

mod add_shard;
pub(crate) mod address;
mod admin;
mod admission;
pub(crate) mod agreement;
mod candidate_time;
pub(crate) mod description;
pub mod discovery;
pub(crate) mod facts;
mod format;
pub(crate) mod guard;
pub(crate) mod headers;
pub mod http_client;
mod member_health;
pub mod network;
mod replica_check;
pub(crate) mod settings;
mod shard_network;
pub mod stopped;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::{ClusterReply, MemberReply};
use firn_api::status::{ClusterHealth, ClusterState, MemberState};
use firn_cluster::{Identity, Settings, StateFile, Verdict, Wait};
use firn_common::tasks;
use firn_engine::Options;
use firn_io::Env;
use firn_io::clock::Clock;
use firn_io::exec::ThreadPool;
use firn_replica::transport::Peer;
use firn_replica::{
    Member, MemberChange, Node, NodeEnv, NodeOptions, NodeThread, Replicator, Role, Status,
};
use firn_service::Core;
use firn_service::error::{Error, Result};
use firn_service::shard::transport::{BalanceOptions, ShardOptions};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cluster::description::Description;
use crate::cluster::discovery::OwnAddresses;
use crate::cluster::guard::Guard;
use crate::cluster::http_client::NodeClient;
use crate::cluster::member_health::MemberMonitor;
use crate::cluster::shard_network::IncomingCalls;
use crate::config::{ClusterId, Config};
use crate::task_health::{Task, TaskHealth};

pub(crate) use self::admin::AdminCall;
pub use self::network::{Network, NetworkBuilder};
pub use firn_cluster::{FIRST_NODE, identity};

/// Returns the TCP network described by `config`.
pub fn network_builder(config: &Config) -> network::TcpNetworkBuilder {
    network::TcpNetworkBuilder::new(config)
}

/// The subdirectory of a node's data directory that holds the changes which are not backed up yet.
pub(crate) const SPOOL_DIR: &str = "backup-spool";
/// Interval between readiness probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a membership change, after which its outcome is reported as unknown.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between polls while the only node elects itself.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The shortest timeout for a readiness probe, after which the node is not ready.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a node knows about the standbys of its cluster.
#[derive(Debug)]
struct Standbys {
    /// The IDs of the learners that the cluster's replicated records mark as standbys.
    listed: Mutex<BTreeSet<u64>>,
    /// This node has every write that was acknowledged before this time, in Unix milliseconds.
    complete_ms: AtomicU64,
}

/// A running node, with its network, identity and readiness state.
#[derive(derive_more::Debug)]
#[debug("Cluster({identity:?})")]
pub struct Cluster {
    node: Node,
    /// Taken by `close`.
    thread: Mutex<Option<NodeThread>>,
    network: Arc<dyn Network>,
    identity: Identity,
    own_addresses: OwnAddresses,
    client: NodeClient,
    pub(crate) guard: Guard,
    standbys: Standbys,
    /// Why the node has failed permanently.
    failure: watch::Sender<Option<String>>,
    leader_changes: AtomicU64,
    /// The timeout of a readiness probe. An operator who allows slow elections expects slow answers too.
    probe_timeout: Duration,
    member_monitor: MemberMonitor,
    clock: Arc<dyn Clock>,
    /// When the node started, in Unix milliseconds.
    started_ms: u64,
    /// Whether the node compares the replicas by itself while it leads.
    checks_replicas: bool,
    /// Serializes admissions, so that no ID is assigned twice.
    admitting: tokio::sync::Mutex<()>,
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
        cluster: ClusterId::of_new_cluster(cluster, ClusterId::random(env)),
        node: FIRST_NODE,
    });
    // After a crash between adopting and writing the identity, the next call completes the bootstrap.
    firn_replica::adopt::adopt(env, dir, identity.node, member.clone(), options)?;
    if stored.is_none() {
        identity.write(env, dir).map_err(failed)?;
    }
    Ok(identity)
}

/// The identity, the stored state and the addresses with which a node starts.
pub(crate) struct Origin {
    pub(crate) settings: Settings,
    pub(crate) file: StateFile,
    /// Whether the directory has just become a node.
    pub(crate) is_new: bool,
    pub(crate) own_addresses: OwnAddresses,
    pub(crate) client: NodeClient,
}

/// Starts the node of a directory. Blocks.
///
/// # Errors
/// Those of [`Node::start_thread`].
pub(crate) fn start(
    env: Env,
    log_env: Env,
    options: NodeOptions,
    origin: Origin,
    network: Arc<dyn Network>,
) -> std::result::Result<Cluster, firn_replica::Error> {
    let run = env.entropy.next_u64();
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
    let member_monitor = MemberMonitor::new(options.id, options.timing.election_max);
    let probe_timeout = PROBE_TIMEOUT.max(2 * options.timing.election_max);
    let thread = Node::start_thread(options, node_env, runtime)?;
    let node = thread.node().clone();
    let standbys = Standbys {
        listed: Mutex::default(),
        complete_ms: origin.file.state().standby_ms.unwrap_or_default().into(),
    };
    let guard = Guard::new(
        origin.settings,
        origin.file,
        origin.is_new,
        run,
        &node,
        &network,
    );
    member_monitor.set_progress(&node, guard.progress());
    network.attach(node.clone());
    Ok(Cluster {
        node,
        thread: Mutex::new(Some(thread)),
        network,
        identity: origin.settings.identity,
        own_addresses: origin.own_addresses,
        client: origin.client,
        guard,
        standbys,
        failure: watch::Sender::new(None),
        leader_changes: AtomicU64::new(0),
        probe_timeout,
        member_monitor,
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
                // A dead standby may not have reported its lag since this node started. It lags by at least the time
                // for which it has been silent.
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
            // This node is excluded from its store, so its view of the members is meaningless. Report only the
            // exclusion.
            health = ClusterHealth::default();
            health.state = ClusterState::NotMember;
            health.summary = reason;
        }
        health
    }

    /// Returns the node's state.
    pub fn verdict(&self) -> Verdict {
        self.guard.read(|it| it.decision.verdict.clone())
    }

    /// Returns why the node is not ready, or `None` if it is ready.
    pub fn unready_reason(&self) -> Option<String> {
        match self.verdict() {
            Verdict::Serving => self.slow_disk(),
            Verdict::Waiting(Wait::NoLeader | Wait::Joining, reason) => {
                self.slow_disk().or(Some(reason))
            }
            other => other.explanation(),
        }
    }

    /// Whether the node still asks to be promoted: it has `join`, is meant to be a voter, and has never been one.
    pub(crate) fn awaits_promotion(&self) -> bool {
        self.guard.read(|it| it.decision.asks_for_promotion)
    }

    fn slow_disk(&self) -> Option<String> {
        let problem = self.node.disk_health().problem()?;
        Some(format!("{}{problem}", member_health::SLOW_DISK))
    }

    /// Returns why the node cannot serve reads now, or is unreliable because its disk is slow. `None` if it is fine.
    fn lag_reason(&self) -> Option<String> {
        let lag = self
            .slow_disk()
            .or_else(|| self.guard.read(|it| it.evidence.lag.clone()))?;
        match self.verdict() {
            cause @ (Verdict::Fenced(_) | Verdict::Waiting(Wait::Behind, _)) => cause.explanation(),
            _ => Some(lag),
        }
    }

    /// Returns why the node does not belong to its store, if that is known.
    fn exclusion(&self) -> Option<String> {
        Some(self.verdict())
            .filter(Verdict::is_outcast)?
            .explanation()
    }

    pub(crate) fn is_unready(&self) -> bool {
        self.guard.read(|it| it.evidence.lag.is_some())
    }

    /// Records that a node wants to join this cluster, or a store wants to add it. From then on, unknown callers are
    /// expected, and are no sign of a rival cluster at this address.
    fn expect_callers(&self) {
        self.guard.observe(&mut |state, _| state.founded_at = None);
    }

    /// The time up to which this node is known to have all writes, even if it is cut off, in Unix milliseconds.
    pub(crate) fn data_time_ms(&self) -> u64 {
        let complete_ms = self.standbys.complete_ms.load(Ordering::Relaxed);
        self.node.applied_time_ms().max(complete_ms)
    }

    /// The reply to `GET /v1/cluster`.
    pub(crate) fn description(&self) -> Description {
        // Read the known nodes before the membership, so that a node admitted in between is not reported as a former
        // member.
        let decision = self.guard.read(|it| it.decision.clone());
        let cluster = self.describe();
        let mut former_members = decision.state.known;
        for member in &cluster.members {
            former_members.remove(&member.node);
        }
        // A node that is not ready may have an outdated membership, so it reports no former members.
        if cluster.trouble.is_some() {
            former_members.clear();
        }
        Description {
            cluster,
            state: decision.verdict.name().into(),
            former_members,
            predecessors: decision.replaces,
            replacement: decision.state.replacement,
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
        self.expect_callers();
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

    /// Promotes a learner or a standby that has caught up to voter.
    ///
    /// # Errors
    /// This node is not the leader, or the member does not exist or has not caught up.
    pub async fn promote(&self, id: u64) -> Result<()> {
        let status = self.require_leader()?;
        if status.membership.is_voter(id) && status.membership.voters.len() == 1 {
            return Ok(());
        }
        // A new node may not have been pinged yet. As a voter that is refused, it could cost the quorum.
        if let Some(member) = status.membership.nodes.get(&id) {
            let address = member.address.clone();
            let peer = Peer { id, address };
            if let Ok(reply) = self.node.ping(&peer, self.member_monitor.interval).await
                && let Some(refusal) = member_health::refusal_for(id, &reply)
            {
                return Err(Error::invalid(refusal));
            }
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
        // Decide once more before the state is saved. The server may be stopping before it has noticed that the node
        // must be fenced.
        self.guard.observe(&mut |_, _| ());
        if let Ok(Err(error)) = timeout(time_limit.max(PROBE_TIMEOUT), self.guard.save()).await {
            tracing::warn!("{error}");
        }
        let closed = self.node.shutdown_within(time_limit).await;
        // Dropping the handle joins the node's thread.
        let thread = self.thread.lock().take();
        let dropped = tasks::spawn_blocking(move || drop(thread)).await;
        closed.and(dropped.map_err(|error| firn_replica::Error::Failed(error.to_string())))
    }
}

/// Refuses the members that run an outdated release. `refused` holds those of the last round.
async fn refuse_outdated(cluster: &Cluster, refused: &mut BTreeSet<u64>) {
    let outdated = cluster.member_monitor.outdated();
    let before = std::mem::replace(refused, outdated.keys().copied().collect());
    cluster.network.set_outdated(outdated);
    for &id in refused.difference(&before) {
        if let Some(member) = cluster.node.status().membership.nodes.remove(&id) {
            // This handshake ends with a refusal, whose text the old node logs.
            let address = member.address;
            let _ = cluster
                .network
                .transport()
                .probe(&Peer { id, address })
                .await;
        }
    }
}

async fn monitor_members(weak: Weak<Cluster>, task: Task) {
    let mut round = 0;
    let mut refused = BTreeSet::new();
    while let Some(cluster) = weak.upgrade() {
        round += 1;
        let monitor = &cluster.member_monitor;
        let unready_reason = cluster.lag_reason();
        *monitor.standby_lag_ms.lock() = cluster.standby_lag_ms();
        monitor
            .run_round(&cluster.node, round, unready_reason)
            .await;
        refuse_outdated(&cluster, &mut refused).await;
        if monitor.is_cut_off_from_callers(&cluster.node.status())
            && let Some(successor) = cluster.node.successor()
        {
            tracing::warn!(
                "the other voters cannot call this node, so it gives up the lead; check its firewall and \
                 advertise_peer"
            );
            // The result is ignored, because the new leader cannot call this node to confirm the transfer. If the
            // transfer has failed, the next round repeats it.
            let _ = cluster.transfer(Some(successor)).await;
        }
        // A member that is down is not a failure of this task.
        task.skip();
        let interval = monitor.interval;
        drop(cluster);
        tokio::time::sleep(interval).await;
    }
}

async fn probe(weak: Weak<Cluster>, task: Task) {
    let mut leader = None;
    let mut last_refused = None;
    loop {
        // A node that is not ready is not a failure of this task.
        task.skip();
        let Some(cluster) = weak.upgrade() else {
            return;
        };
        let status = cluster.node.status();
        if let Some(finding) = cluster.node.divergence() {
            // The node's log has diverged from the cluster's. Record that, and the guard shuts the node down.
            cluster
                .guard
                .observe(&mut |_, evidence| evidence.lag = Some(finding.clone()));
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
        let probe = timeout(cluster.probe_timeout, cluster.node.probe_reads());
        let mut unready_reason = match (probe.await, status.failure) {
            (_, Some(failure)) => Some(failure),
            (Ok(Ok(_)), None) => None,
            (Ok(Err(error)), None) => Some(error.to_string()),
            (Err(_), None) => Some(match cluster.node.status().leader {
                None => "no leader is known".into(),
                Some(_) => "the leader does not answer, or this node is behind".into(),
            }),
        };
        let refused = cluster.node.refused_leader();
        if let Some(id) = refused {
            let finding = format!(
                "node {id} leads with another history, as from an old copy of its directory, and this node refuses \
                 it: stop that copy, and see docs/guides/volume-snapshots.md"
            );
            if refused != last_refused {
                tracing::warn!("{finding}");
            }
            unready_reason = unready_reason.and(Some(finding));
        }
        last_refused = refused;
        let before = cluster.guard.read(|it| it.evidence.lag.clone());
        cluster
            .guard
            .observe(&mut |_, evidence| evidence.lag.clone_from(&unready_reason));
        match (&before, &unready_reason) {
            (Some(_), None) => tracing::info!("ready"),
            (None, Some(detail)) => tracing::warn!(detail, "not ready"),
            _ => {}
        }
        drop(cluster);
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}
