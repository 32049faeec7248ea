//! The TCP network between nodes. On a small machine [`firn_peer`] runs on the node's own thread, so a message wakes
//! one thread on its way into the log instead of three. With `threads.cluster` above 1 it has threads of its own.
//! Heartbeats do not queue behind client work, except for the clients that the node's thread serves on a machine with
//! one or two CPUs (see `crate::serve`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

use firn_cluster::Identity;
use firn_common::{BoxFuture, tasks};
use firn_io::Env;
use firn_peer::{
    Caller, Direction, Doorbell, Expiry, LinkStats, Listener, NO_NODE, PeerOptions, Peers,
    ShardHandler, Tls, TlsFiles, Voting,
};
use firn_replica::data_dir::DataDir;
use firn_replica::transport::Transport;
use firn_replica::{Node, Timing};
use firn_service::shard::transport::ShardTransport;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::cluster::shard_network::OutgoingCalls;
use crate::config::Config;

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
    /// Sets the members that are refused for their release, each with the reason, if this network can refuse them.
    fn set_outdated(&self, _nodes: BTreeMap<u64, String>) {}
    /// Returns who last called this node, whether or not the call was accepted. `None` if this network does not track
    /// that.
    fn last_caller(&self) -> Option<Caller> {
        None
    }
    /// Sets the clusters that this one has replaced. If the network supports it, it notifies their nodes of that on
    /// contact.
    fn set_predecessors(&self, _clusters: BTreeSet<firn_peer::ClusterId>) {}
    /// Returns the message of a peer that claims that its cluster has replaced this one, if there was one.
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
    fn reload_tls(&self) -> Result<(), String> {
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
    fn doorbell<'a>(&'a self, _env: &'a Env) -> BoxFuture<'a, Result<Option<Doorbell>, String>> {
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
    ) -> Result<Arc<dyn Network>, String>;
}

/// Settings for a node's peer sockets.
#[derive(Debug)]
pub struct TcpNetworkBuilder {
    tls: Option<TlsFiles>,
    insecure: bool,
    timing: Timing,
    /// The number of threads dedicated to the peer sockets. With 0, the node's own thread drives them.
    threads: usize,
    max_queue_bytes: u64,
    address: Mutex<String>,
}

impl TcpNetworkBuilder {
    /// Takes the settings from `config`.
    pub fn new(config: &Config) -> Self {
        Self {
            tls: config.peer_tls(),
            insecure: config.insecure,
            timing: config.timing(),
            threads: config.peer_threads(),
            max_queue_bytes: config.max_queue_bytes(),
            address: Mutex::default(),
        }
    }

    /// Loads the certificates, and returns the options of a node with these IDs.
    fn options(
        &self,
        env: &Env,
        cluster: [u8; 16],
        node: u64,
        incarnation: u64,
    ) -> Result<PeerOptions, String> {
        let tls = self.tls.clone().map(|files| Tls::load(env, files));
        let options = PeerOptions {
            tls: tls.transpose().map_err(|error| error.to_string())?,
            insecure: self.insecure,
            ..PeerOptions::new(firn_peer::ClusterId(cluster), node, incarnation)
        };
        Ok(options
            .with_timing(&self.timing)
            .with_max_queue_bytes(self.max_queue_bytes))
    }
}

impl NetworkBuilder for TcpNetworkBuilder {
    fn bind(&self, address: &str) -> std::io::Result<String> {
        let mut bound = address.to_owned();
        if let Some(host) = address.strip_suffix(":0") {
            // The port must be advertised before the node has an ID, but the real listener is bound only afterwards.
            let port = TcpListener::bind(address)?.local_addr()?.port();
            bound = format!("{host}:{port}");
        }
        *self.address.lock() = bound.clone();
        Ok(bound)
    }

    fn doorbell<'a>(&'a self, env: &'a Env) -> BoxFuture<'a, Result<Option<Doorbell>, String>> {
        Box::pin(async move {
            let options = self.options(env, [0; 16], NO_NODE, 0)?;
            let address = self.address.lock().clone();
            let bound = Doorbell::bind(&address, options).await;
            bound.map(Some).map_err(|error| error.to_string())
        })
    }

    fn connect(
        &self,
        env: &Env,
        identity: Identity,
        dir: &Path,
    ) -> Result<Arc<dyn Network>, String> {
        let data_dir = DataDir::open(Arc::clone(&env.fs), dir, identity.node, &*env.entropy);
        let data_dir = data_dir.map_err(|error| error.to_string())?;
        let cluster = identity.cluster.to_bytes();
        let options = self.options(env, cluster, identity.node, data_dir.incarnation())?;
        let tls = options.tls.clone();
        let runtimes = Runtimes::start(self.threads).map_err(|error| error.to_string())?;
        let address = self.address.lock().clone();
        let sockets = runtimes.sockets_handle.clone();
        let peers = Peers::new(options, env, dir, sockets).map_err(|error| error.to_string())?;
        let listening = || runtimes.block_on(peers.listen(&address));
        let listener = tokio::task::block_in_place(listening).map_err(|error| error.to_string())?;
        Ok(Arc::new(TcpNetwork {
            peers,
            listener: Mutex::new(Some(listener)),
            runtimes,
            tls,
        }))
    }
}

/// The runtimes of a node and of its sockets, which may be the same.
#[derive(Debug)]
struct Runtimes {
    /// Held until the node's thread takes it.
    node: Mutex<Option<Runtime>>,
    node_handle: Handle,
    /// `None` if the node's runtime drives the sockets.
    sockets: Mutex<Option<Runtime>>,
    sockets_handle: Handle,
}

impl Runtimes {
    fn start(socket_threads: usize) -> std::io::Result<Self> {
        let node = Builder::new_current_thread().enable_all().build()?;
        let mut runtimes = Self {
            node_handle: node.handle().clone(),
            sockets_handle: node.handle().clone(),
            node: Mutex::new(Some(node)),
            sockets: Mutex::default(),
        };
        if socket_threads > 0 {
            let sockets = Builder::new_multi_thread()
                .worker_threads(socket_threads)
                .thread_name("firn-peer")
                .enable_all()
                .build()?;
            runtimes.sockets_handle = sockets.handle().clone();
            *runtimes.sockets.get_mut() = Some(sockets);
        }
        Ok(runtimes)
    }

    /// Runs `work` in the runtime of the sockets, before the node has started.
    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        match (&*self.sockets.lock(), &*self.node.lock()) {
            (None, Some(node)) => node.block_on(work),
            _ => self.sockets_handle.block_on(work),
        }
    }
}

impl Drop for Runtimes {
    fn drop(&mut self) {
        for runtime in [self.sockets.get_mut().take(), self.node.get_mut().take()] {
            // Dropping a runtime blocks, which is not allowed in a task.
            runtime.into_iter().for_each(Runtime::shutdown_background);
        }
    }
}

/// A node's sockets.
#[derive(Debug)]
struct TcpNetwork {
    peers: Arc<Peers>,
    /// Held until a node is attached.
    listener: Mutex<Option<Listener>>,
    runtimes: Runtimes,
    tls: Option<Arc<Tls>>,
}

impl Network for TcpNetwork {
    fn transport(&self) -> Arc<dyn Transport> {
        Arc::clone(&self.peers) as Arc<dyn Transport>
    }

    fn take_runtime(&self) -> Option<Runtime> {
        self.runtimes.node.lock().take()
    }

    fn sockets(&self) -> Option<Handle> {
        Some(self.runtimes.node_handle.clone())
    }

    fn attach(&self, node: Node) {
        if let Some(listener) = self.listener.lock().take() {
            let handler = self.peers.gate(Arc::new(node));
            tasks::spawn_on(&self.runtimes.sockets_handle, listener.serve(handler));
        }
    }

    fn set_voting(&self, voting: Voting) {
        self.peers.set_voting(voting);
    }

    fn set_outdated(&self, nodes: BTreeMap<u64, String>) {
        self.peers.set_outdated(nodes);
    }

    fn attach_shards(&self, handler: Arc<dyn ShardHandler>) -> Option<Arc<dyn ShardTransport>> {
        self.peers.serve_shards(handler);
        Some(Arc::new(OutgoingCalls(Arc::clone(&self.peers))))
    }

    fn last_caller(&self) -> Option<Caller> {
        self.peers.last_caller()
    }

    fn set_predecessors(&self, clusters: BTreeSet<firn_peer::ClusterId>) {
        self.peers.set_predecessors(clusters);
    }

    fn replacement(&self) -> Option<String> {
        self.peers.replacement()
    }

    fn has_twin_at<'a>(&'a self, address: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(self.peers.has_twin_at(address))
    }

    fn detach(&self) {
        self.peers.close();
        if let Some(runtime) = self.take_runtime() {
            runtime.shutdown_background();
        }
    }

    fn reload_tls(&self) -> Result<(), String> {
        match &self.tls {
            Some(tls) => tls.reload().map_err(|error| error.to_string()),
            None => Ok(()),
        }
    }

    fn tls_expiry(&self) -> Option<Expiry> {
        self.tls.as_deref().map(Tls::expiry)
    }

    fn counters(&self) -> Vec<(&'static str, &'static str, u64)> {
        let links = self.peers.stats();
        let sum = |of: fn(&LinkStats) -> u64| links.iter().map(|link| of(&link.3)).sum();
        let out = |of: fn(&LinkStats) -> u64| {
            let outgoing = links.iter().filter(|link| link.2 == Direction::Outgoing);
            outgoing.map(|link| of(&link.3)).sum()
        };
        vec![
            (
                "raft_connects",
                "Connections made to other nodes",
                out(|l| l.connects),
            ),
            (
                "raft_connect_failures",
                "Failed attempts to connect to another node",
                out(|l| l.connect_failures),
            ),
            (
                "raft_connection_losses",
                "Connections between nodes that were lost",
                sum(|l| l.losses),
            ),
            (
                "raft_messages_sent",
                "Requests sent to other nodes",
                out(|l| l.requests),
            ),
            (
                "raft_message_failures",
                "Failed requests to other nodes",
                out(|l| l.failures),
            ),
            (
                "raft_sent_bytes",
                "Bytes sent to other nodes",
                sum(|l| l.bytes_sent),
            ),
            (
                "raft_received_bytes",
                "Bytes received from other nodes",
                sum(|l| l.bytes_received),
            ),
        ]
    }
}

impl Drop for TcpNetwork {
    fn drop(&mut self) {
        self.detach();
    }
}
