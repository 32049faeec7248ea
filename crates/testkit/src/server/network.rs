//! The real peer network on loopback, with faults that a test controls.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_io::Env;
use firn_peer::ShardHandler;
use firn_replica::shard::types::{Identity, ShardId};
use firn_replica::transport::{Class, Peer, Transport, TransportError};
use firn_replica::{Node, NodeId};
use firn_server::cluster::network::TcpNetworkBuilder;
use firn_server::cluster::{Network, NetworkBuilder, identity};
use firn_server::config::Config;
use firn_service::line::RemoteClient;
use firn_service::shard::transport::{ShardPeer, ShardTransport};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;

type Call = BoxFuture<'static, Result<Bytes, TransportError>>;

/// The kinds of calls that read or write keys for a client: gets, writes, scans, multi-gets and commands.
const DATA_CALLS: [u8; 8] = [2, 3, 5, 14, 15, 16, 19, 20];

/// The first bytes of a call that is wrapped with its client's identity. Filters see the call without this wrapper.
const WITH_CLIENT: [u8; 2] = [1, 190];

/// What happens to a call between shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Deliver,
    /// The call is not delivered, and the caller knows that.
    Refuse,
    /// The call is not delivered, and the caller does not know its outcome.
    LoseRequest,
    /// The call is executed, and the caller does not know its outcome.
    LoseReply,
}

/// Decides on a call by the sending shard, the receiving shard and the request.
pub(super) type CallFilter = Arc<dyn Fn(ShardId, ShardId, &[u8]) -> Fate + Send + Sync>;

/// The nodes, by peer address, whose calls within their cluster fail.
#[derive(Debug, Default)]
pub(super) struct Cuts {
    /// These neither send nor receive calls.
    pub(super) unplugged: BTreeSet<String>,
    /// These can call the others, but get no calls.
    pub(super) deaf: BTreeSet<String>,
}

impl Cuts {
    fn separate(&self, from: &str, to: &str) -> bool {
        self.unplugged.contains(from) || self.unplugged.contains(to) || self.deaf.contains(to)
    }
}

/// The faults of a store's network.
#[derive(Default)]
pub(super) struct Faults {
    pub(super) filter: Mutex<Option<CallFilter>>,
    /// The number of calls of the kinds in [`DATA_CALLS`].
    pub(super) data_calls: AtomicU64,
    pub(super) cuts: watch::Sender<Cuts>,
    /// Hides that the nodes have connected, so that none forwards commands.
    pub(super) appear_as_old_builds: AtomicBool,
}

impl fmt::Debug for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Faults")
    }
}

/// One node's network builder, network or transport, with the store's faults applied.
#[derive(Debug)]
pub(super) struct Faulty<T> {
    inner: T,
    /// The peer address of the node.
    address: String,
    faults: Arc<Faults>,
}

impl Faulty<TcpNetworkBuilder> {
    pub(super) fn new(config: &Config, faults: &Arc<Faults>) -> Self {
        // The transport derives its read timeout from the election timeout. Make it long, so that a busy machine does
        // not look like a lost connection.
        let patient = Config {
            election_timeout: Duration::from_secs(20),
            ..config.clone()
        };
        Self {
            inner: TcpNetworkBuilder::new(&patient),
            address: config.peer_addr.clone().unwrap_or_default(),
            faults: Arc::clone(faults),
        }
    }
}

impl<T> Faulty<T> {
    fn wrap<U>(&self, inner: U) -> Arc<Faulty<U>> {
        Arc::new(Faulty {
            inner,
            address: self.address.clone(),
            faults: Arc::clone(&self.faults),
        })
    }
}

impl NetworkBuilder for Faulty<TcpNetworkBuilder> {
    fn bind(&self, address: &str) -> std::io::Result<String> {
        self.inner.bind(address)
    }

    fn connect(
        &self,
        env: &Env,
        identity: identity::Identity,
        dir: &Path,
    ) -> Result<Arc<dyn Network>, String> {
        Ok(self.wrap(self.inner.connect(env, identity, dir)?))
    }
}

impl Network for Faulty<Arc<dyn Network>> {
    fn transport(&self) -> Arc<dyn Transport> {
        self.wrap(self.inner.transport())
    }

    fn take_runtime(&self) -> Option<Runtime> {
        self.inner.take_runtime()
    }

    fn sockets(&self) -> Option<Handle> {
        self.inner.sockets()
    }

    fn attach(&self, node: Node) {
        self.inner.attach(node);
    }

    fn attach_shards(&self, handler: Arc<dyn ShardHandler>) -> Option<Arc<dyn ShardTransport>> {
        Some(self.wrap(self.inner.attach_shards(handler)?))
    }

    fn has_twin_at<'a>(&'a self, address: &'a str) -> BoxFuture<'a, bool> {
        self.inner.has_twin_at(address)
    }

    fn detach(&self) {
        self.inner.detach();
    }
}

impl Transport for Faulty<Arc<dyn Transport>> {
    fn call(&self, to: &Peer, class: Class, request: Bytes, timeout: Duration) -> Call {
        let mut cuts = self.faults.cuts.subscribe();
        let from = self.address.clone();
        let address = to.address.clone();
        if cuts.borrow().separate(&from, &address) {
            return Box::pin(std::future::ready(Err(TransportError::Unreachable(
                address,
            ))));
        }
        let call = self.inner.call(to, class, request, timeout);
        Box::pin(async move {
            tokio::select! {
                biased;
                // The request may have been delivered, so a cut connection must not look like `Unreachable`.
                Ok(_) = cuts.wait_for(|cuts| cuts.separate(&from, &address)) => {}
                answer = call => return answer,
            }
            Err(TransportError::Lost(address))
        })
    }

    fn negotiated_version(&self, node: NodeId) -> Option<u16> {
        if self.faults.appear_as_old_builds.load(Ordering::Relaxed) {
            return None;
        }
        self.inner.negotiated_version(node)
    }

    fn add_address(&self, node: NodeId, address: &str) {
        self.inner.add_address(node, address);
    }

    fn probe(&self, at: &Peer) -> BoxFuture<'static, Result<(), TransportError>> {
        self.inner.probe(at)
    }

    fn gone(&self, node: &Peer) -> BoxFuture<'static, ()> {
        self.inner.gone(node)
    }

    fn raise_min_version(&self, version: u16) {
        self.inner.raise_min_version(version);
    }

    fn set_min_version(&self, version: u16) {
        self.inner.set_min_version(version);
    }
}

impl ShardTransport for Faulty<Arc<dyn ShardTransport>> {
    fn call(&self, from: Identity, to: &ShardPeer, request: Bytes, timeout: Duration) -> Call {
        let (_, call) = RemoteClient::unwrap(&WITH_CLIENT, &request);
        if DATA_CALLS.contains(&call[1]) {
            self.faults.data_calls.fetch_add(1, Ordering::Relaxed);
        }
        let filter = self.faults.filter.lock().clone();
        let fate = filter.map_or(Fate::Deliver, |filter| filter(from.shard, to.shard, call));
        let lost = Err(TransportError::Lost(format!("{} was cut off", to.address)));
        match fate {
            Fate::Deliver => self.inner.call(from, to, request, timeout),
            Fate::Refuse => {
                let error = TransportError::Unreachable(format!("{} is cut off", to.address));
                Box::pin(std::future::ready(Err(error)))
            }
            Fate::LoseRequest => Box::pin(std::future::ready(lost)),
            Fate::LoseReply => Box::pin(self.inner.call(from, to, request, timeout).map(|_| lost)),
        }
    }
}
