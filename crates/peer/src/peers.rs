//! A node's peer transport: outgoing connections and the listener.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_io::Env;
use firn_replica::NodeId;
use firn_replica::message::Request;
use firn_replica::shard::types::{Identity, ShardId, StoreId};
use firn_replica::transport::{Class, Peer, Transport, TransportError};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::callers::{Caller, Callers};
use crate::handshake::ClusterId;
use crate::incarnations::Incarnations;
use crate::incoming::{self, Handler, Listener};
use crate::options::{PeerError, PeerOptions};
use crate::outgoing::ChannelPool;
use crate::shard_link::{HandlerSlot, ShardHandler};
use crate::stats::{Direction, LinkStats, Registry};
use crate::versions::PeerVersions;
use crate::votes::{ABSTAINS, GatedHandler, Voting};

/// The pools of channels to other shards, keyed by this node's store, this node's shard, and the target shard.
type ShardPools = BTreeMap<(StoreId, ShardId, ShardId), Arc<ChannelPool>>;

/// A node's connections to its peers. Implements [`Transport`].
#[derive(derive_more::Debug)]
#[debug("Peers({:?})", options.node)]
pub struct Peers {
    options: Arc<PeerOptions>,
    incarnations: Arc<Incarnations>,
    versions: Arc<PeerVersions>,
    registry: Arc<Registry>,
    channels: Arc<ChannelPool>,
    shard_pools: Mutex<ShardPools>,
    shard_handler: Arc<HandlerSlot>,
    callers: Arc<Callers>,
    voting: Arc<Mutex<Voting>>,
    close: watch::Sender<bool>,
}

impl Peers {
    /// Creates the transport. Connections are opened on demand.
    ///
    /// `root` is the node's directory, where peer incarnations are recorded. `runtime` drives the connections and must
    /// have timers and I/O enabled. Prefer the node's own runtime, which avoids a thread wakeup per message.
    ///
    /// # Errors
    /// The file of peer incarnations is corrupt or unreadable.
    pub fn new(
        options: PeerOptions,
        env: &Env,
        root: &Path,
        runtime: Handle,
    ) -> Result<Arc<Self>, PeerError> {
        let options = Arc::new(options);
        let incarnations = Arc::new(Incarnations::open(Arc::clone(&env.fs), root.to_path_buf())?);
        let versions = Arc::<PeerVersions>::default();
        let registry = Arc::<Registry>::default();
        let (close, closed) = watch::channel(false);
        let channels = ChannelPool::new(
            Arc::clone(&options),
            (Arc::clone(&incarnations), Arc::clone(&versions)),
            Arc::clone(&env.entropy),
            Arc::clone(&registry),
            (runtime, closed),
        );
        Ok(Arc::new(Self {
            options,
            incarnations,
            versions,
            registry,
            channels: Arc::new(channels),
            shard_pools: Mutex::default(),
            shard_handler: Arc::default(),
            callers: Arc::default(),
            voting: Arc::new(Mutex::new(Voting::ALL)),
            close,
        }))
    }

    /// Binds the peer listener. Connections are not accepted until [`Listener::serve`] runs.
    ///
    /// # Errors
    /// The address is in use or not local, or it is not a loopback address and neither TLS nor `insecure` is set.
    pub async fn listen(&self, address: &str) -> Result<Listener, PeerError> {
        let bound = async {
            let listener = incoming::bind(address, &self.options).await?;
            let local = listener.local_addr()?;
            Ok((listener, local))
        };
        let bound = bound.await.map_err(|cause| PeerError::Bind {
            address: address.to_owned(),
            cause,
        });
        let (listener, address) = bound?;
        Ok(Listener {
            listener,
            address,
            options: Arc::clone(&self.options),
            incarnations: Arc::clone(&self.incarnations),
            versions: Arc::clone(&self.versions),
            registry: Arc::clone(&self.registry),
            shard_handler: Arc::clone(&self.shard_handler),
            callers: Arc::clone(&self.callers),
            closed: self.close.subscribe(),
        })
    }

    /// Sets the nodes with which this node exchanges votes. Initially that is all nodes. The filter applies to outgoing
    /// requests, and to incoming ones that pass through [`Peers::gate`].
    pub fn set_voting(&self, voting: Voting) {
        *self.voting.lock() = voting;
    }

    /// Sets the members that run an outdated release, each with the text of its refusal. Their connections are refused,
    /// and all calls to them fail except pings.
    pub fn set_outdated(&self, nodes: BTreeMap<NodeId, String>) {
        self.versions.set_outdated(nodes);
    }

    /// Wraps `handler`, so that it gets only the requests for votes that [`Peers::set_voting`] allows.
    pub fn gate(&self, handler: Arc<dyn Handler>) -> Arc<dyn Handler> {
        Arc::new(GatedHandler {
            voting: Arc::clone(&self.voting),
            handler,
        })
    }

    /// Passes calls from the nodes of a sharded store to `handler`, until [`Peers::close`]. Without a handler, their
    /// connections are refused.
    pub fn serve_shards(&self, handler: Arc<dyn ShardHandler>) {
        *self.shard_handler.lock() = Some(handler);
    }

    /// Calls node `to` of shard `shard`, which may be this node's own. `from` is this node's store and shard. The
    /// guarantees are those of [`Transport::call`]: only [`TransportError::Unreachable`] means that the call was not
    /// delivered.
    pub fn call_shard(
        &self,
        from: Identity,
        shard: ShardId,
        to: &Peer,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let pool = Arc::clone(
            (self.shard_pools.lock())
                .entry((from.store, from.shard, shard))
                .or_insert_with(|| Arc::new(self.channels.for_shard(from, shard))),
        );
        let response = pool.call(to, Class::Call, request, timeout);
        Box::pin(async move {
            let unknown = || TransportError::Lost("the node does not know the outcome".into());
            let response = Some(response.await?).filter(|response| !response.is_empty());
            response.ok_or_else(unknown)
        })
    }

    /// The sender of the last hello that this node has received, whether or not it was accepted.
    pub fn last_caller(&self) -> Option<Caller> {
        *self.callers.last.lock()
    }

    /// Sets the clusters that this one has replaced. Their nodes are told so when they call.
    pub fn set_predecessors(&self, clusters: BTreeSet<ClusterId>) {
        *self.callers.predecessors.lock() = clusters;
    }

    /// If a peer has refused a connection because its cluster has replaced this one, the message for the operator.
    pub fn replacement(&self) -> Option<String> {
        self.channels.replacement.lock().clone()
    }

    /// Whether another process answers at `address` with this node's cluster ID, node ID and incarnation. One of the
    /// two then runs on a copy of the other's directory. An address that leads to this process does not count.
    pub async fn has_twin_at(&self, address: &str) -> bool {
        let at = Peer {
            id: self.options.node,
            address: address.to_owned(),
        };
        let own_calls = self.callers.own();
        self.channels.probe(&at).await.is_ok() && self.callers.own() == own_calls
    }

    /// Statistics of the connections within the cluster, by node, class and direction.
    pub fn stats(&self) -> Vec<(NodeId, Class, Direction, LinkStats)> {
        self.registry.read()
    }

    /// Closes all connections and stops accepting new ones. In-flight requests fail.
    pub fn close(&self) {
        self.close.send_replace(true);
        // Drop the handler, which usually owns this transport, to break the reference cycle. Do so only after the lock
        // is released.
        let handler = self.shard_handler.lock().take();
        drop(handler);
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        self.close();
    }
}

impl Transport for Peers {
    fn call(
        &self,
        to: &Peer,
        class: Class,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        if !self.voting.lock().passes(to.id, class, &request) {
            let error = TransportError::Unreachable(ABSTAINS.into());
            return Box::pin(std::future::ready(Err(error)));
        }
        if let Some(refusal) = self.versions.refusal_of(to.id)
            && request != Request::Ping.encode()
        {
            let error = TransportError::Unreachable(refusal);
            return Box::pin(std::future::ready(Err(error)));
        }
        self.channels.call(to, class, request, timeout)
    }

    fn negotiated_version(&self, node: NodeId) -> Option<u16> {
        self.versions.negotiated(node)
    }

    fn add_address(&self, node: NodeId, address: &str) {
        self.channels.add_address(node, address);
    }

    fn probe(&self, at: &Peer) -> BoxFuture<'static, Result<(), TransportError>> {
        let (channels, at) = (Arc::clone(&self.channels), at.clone());
        Box::pin(async move { channels.probe(&at).await })
    }

    fn gone(&self, peer: &Peer) -> BoxFuture<'static, ()> {
        let channels = Arc::clone(&self.channels);
        let callers = Arc::clone(&self.callers);
        let peer = peer.clone();
        Box::pin(async move {
            callers
                .presence
                .gone(peer.id, || channels.dial(&peer))
                .await
        })
    }

    fn raise_min_version(&self, version: u16) {
        self.versions.raise_min_version(version);
    }

    fn set_min_version(&self, version: u16) {
        self.versions.set_min_version(version);
    }
}
