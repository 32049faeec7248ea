//! Clusters that are, or can become, the shards of one store.
//!
//! The clusters of a [`Store`] are added in order, so that cluster `n` becomes shard `n`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use firn_io::Env;
use firn_replica::Replicator;
use firn_server::cluster::Cluster;
use firn_server::config::Config;
use firn_server::serve::{ConnectionThreads, ServeError, Server};
use firn_service::access::{Grant, Right};
use firn_service::{Caller, Core, Service};
use futures_util::future::join_all;

use super::data_dir::DataDir;
use super::network::{Faults, Faulty};
use super::task::ServerTask;
use crate::address::free_address;
use crate::checks::protocols::Protocols;
use crate::timers;
use crate::wait::eventually;

/// The election timeout of a cluster of several nodes. With the default, a busy machine delays heartbeats enough to
/// cause elections that no test expects.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// A node: its shard, and its index within the shard.
pub type At = (usize, usize);

/// Names a node: by [`At`], or in the first cluster by its index alone.
pub trait Position: Copy + Send {
    fn at(self) -> At;
}

impl Position for At {
    fn at(self) -> At {
        self
    }
}

impl Position for usize {
    fn at(self) -> At {
        (0, self)
    }
}

/// A node, running or not.
#[derive(Debug)]
pub struct TestNode {
    /// The configuration and the environment of the next start.
    pub config: Config,
    pub env: Env,
    pub running: Option<ServerTask>,
}

/// Clusters that are, or can become, the shards of one store.
#[derive(Debug)]
pub struct Store {
    pub shards: Vec<Vec<TestNode>>,
    pub(super) faults: Arc<Faults>,
    /// The runtime that serves HTTP connections, from each node's next start on.
    pub connection_threads: ConnectionThreads,
    /// The user as whom requests are sent.
    pub(super) user: Option<&'static str>,
    dir: DataDir,
}

impl Store {
    /// Prepares clusters with the given numbers of nodes, and starts nothing. `configure` changes the configuration of
    /// each node.
    pub fn stopped(layout: &[usize], configure: impl Fn(At, &mut Config)) -> Self {
        let dir = DataDir::from(tempfile::tempdir().unwrap());
        let token = dir.path().join("join-token");
        std::fs::write(&token, "the join token of the test").unwrap();
        let mut shards = Vec::new();
        for (shard, &nodes) in layout.iter().enumerate() {
            let http: Vec<String> = (0..nodes).map(|_| free_address()).collect();
            let node = |index: usize| {
                let mut config = Config {
                    data_dir: dir.path().join(format!("s{shard}n{index}")),
                    http: http[index].clone(),
                    resp: Some(free_address()),
                    peer_addr: Some(free_address()),
                    init_cluster: index == 0,
                    join: http[..index.min(1)].to_vec(),
                    join_token_file: Some(token.clone()),
                    memory_bytes: 32 << 20,
                    move_rate: 0,
                    ..timers::config_with(&timers::SERVER)
                };
                if nodes > 1 {
                    config.election_timeout = ELECTION_TIMEOUT;
                }
                configure((shard, index), &mut config);
                TestNode {
                    config,
                    env: Env::os(2),
                    running: None,
                }
            };
            shards.push((0..nodes).map(node).collect());
        }
        Self {
            shards,
            faults: Arc::default(),
            connection_threads: ConnectionThreads::Runtime,
            user: None,
            dir,
        }
    }

    /// Starts separate clusters, none of which is a shard yet.
    pub async fn clusters(layout: &[usize], configure: impl Fn(At, &mut Config)) -> Self {
        let mut store = Self::stopped(layout, configure);
        store.start_nodes(&store.all_nodes()).await;
        store
    }

    /// Starts one cluster of three nodes.
    pub async fn three_nodes() -> Self {
        Self::three_nodes_with(|_| {}).await
    }

    /// Like [`Store::three_nodes`], with a changed configuration.
    pub async fn three_nodes_with(configure: impl Fn(&mut Config)) -> Self {
        let mut store = Self::three_stopped_nodes(configure);
        store.start_shard(0).await;
        store
    }

    /// Like [`Store::three_nodes_with`], but starts nothing.
    pub fn three_stopped_nodes(configure: impl Fn(&mut Config)) -> Self {
        Self::stopped(&[3], |_, config| {
            config.memory_bytes = 64 << 20;
            config.join_token_file = None;
            configure(config);
        })
    }

    /// A path in the store's temporary directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn nodes_of(&self, shard: usize) -> Vec<At> {
        let indexes = 0..self.shards[shard].len();
        indexes.map(|index| (shard, index)).collect()
    }

    pub fn all_nodes(&self) -> Vec<At> {
        let shards = 0..self.shards.len();
        shards.flat_map(|shard| self.nodes_of(shard)).collect()
    }

    pub fn running_nodes(&self) -> Vec<At> {
        let is_running = |at: &At| self.shards[at.0][at.1].running.is_some();
        self.all_nodes().into_iter().filter(is_running).collect()
    }

    /// The configuration of a node. A change takes effect at the node's next start.
    pub fn config(&mut self, at: impl Position) -> &mut Config {
        let at = at.at();
        &mut self.shards[at.0][at.1].config
    }

    /// Starts a node without waiting until it is ready.
    pub async fn try_start(&mut self, at: impl Position) -> Result<(), ServeError> {
        let at = at.at();
        let node = &mut self.shards[at.0][at.1];
        let network = Faulty::new(&node.config, &self.faults);
        let starting = Server::start_with_network(node.env.clone(), node.config.clone(), &network);
        let server = Box::pin(starting).await?;
        let server = server.with_connection_threads(self.connection_threads);
        node.running = Some(ServerTask::spawn(server));
        Ok(())
    }

    /// Starts nodes, and waits until they are ready voters.
    pub async fn start_nodes(&mut self, nodes: &[impl Position]) {
        for &at in nodes {
            self.try_start(at).await.unwrap();
        }
        self.all_ready(nodes).await;
    }

    pub async fn start_node(&mut self, at: impl Position) {
        self.start_nodes(&[at]).await;
    }

    pub async fn start_shard(&mut self, shard: usize) {
        self.start_nodes(&self.nodes_of(shard)).await;
    }

    /// Stops those of `nodes` that run, all at once.
    pub async fn stop_nodes(&mut self, nodes: &[At]) {
        let running = nodes
            .iter()
            .filter_map(|at| self.shards[at.0][at.1].running.take());
        for stopped in join_all(running.map(ServerTask::begin_stop)).await {
            stopped.unwrap().unwrap();
        }
    }

    pub async fn stop_node(&mut self, at: impl Position) {
        self.stop_nodes(&[at.at()]).await;
    }

    pub async fn stop_shard(&mut self, shard: usize) {
        self.stop_nodes(&self.nodes_of(shard)).await;
    }

    pub fn peer_address(&self, at: impl Position) -> String {
        let at = at.at();
        self.shards[at.0][at.1].config.peer_addr.clone().unwrap()
    }

    pub fn running(&self, at: impl Position) -> &ServerTask {
        let at = at.at();
        let running = self.shards[at.0][at.1].running.as_ref();
        running.unwrap_or_else(|| panic!("node {at:?} is stopped"))
    }

    pub fn node(&self, at: impl Position) -> &Arc<Cluster> {
        self.running(at).cluster.as_ref().unwrap()
    }

    pub fn core(&self, at: impl Position) -> &Core {
        &self.running(at).core
    }

    /// A node's service, with all permissions. After [`Store::require_login`] its caller has a name, because an
    /// anonymous caller may then not change users.
    pub fn service(&self, at: impl Position) -> Service {
        let caller = match self.user {
            Some(user) => {
                let grants = Right::ALL.map(Grant::everywhere);
                Caller::of(user, Arc::default(), grants.to_vec())
            }
            None => Caller::UNRESTRICTED,
        };
        self.core(at).serve(caller)
    }

    /// Waits until a node is a ready voter, or returns at once if it is a standalone server.
    pub async fn ready(&self, at: impl Position) {
        let at = at.at();
        let Some(cluster) = &self.running(at).cluster else {
            return;
        };
        eventually(&format!("node {at:?} is ready"), async || {
            let status = cluster.node().status();
            let is_settled = status.membership.voters.len() == 1;
            is_settled
                && status.membership.is_voter(status.node)
                && (cluster.unready_reason().is_none() || cluster.verdict().name() == "suspended")
        })
        .await;
    }

    /// Waits until each of `nodes` is a ready voter.
    pub async fn all_ready(&self, nodes: &[impl Position]) {
        for &at in nodes {
            self.ready(at).await;
        }
    }

    /// Waits until the first cluster has a leader, and returns its index.
    pub async fn leader_index(&self) -> usize {
        self.leader(0).await.1
    }

    /// Waits until a shard has a leader, and returns it.
    pub async fn leader(&self, shard: usize) -> At {
        let is_leader = |&at: &At| at.0 == shard && self.node(at).is_leader();
        let mut leader = None;
        eventually(&format!("shard {shard} has a leader"), async || {
            leader = self.running_nodes().into_iter().find(is_leader);
            leader.is_some()
        })
        .await;
        leader.unwrap()
    }

    /// A running node of a shard that is not its leader.
    pub async fn follower(&self, shard: usize) -> At {
        let (leader, nodes) = (self.leader(shard).await, self.running_nodes());
        let follower = nodes.into_iter().find(|&at| at.0 == shard && at != leader);
        follower.expect("the shard has no follower")
    }

    pub fn protocols(&self, at: impl Position) -> Protocols {
        let at = at.at();
        let config = &self.shards[at.0][at.1].config;
        Protocols {
            http: config.http.parse().unwrap(),
            resp: config.resp.as_ref().unwrap().parse().unwrap(),
        }
    }

    /// The addresses of a node's `dialect` listeners.
    pub fn dialects(&self, at: impl Position) -> &[SocketAddr] {
        &self.running(at).dialects
    }
}
