//! The real peer network on loopback, with faults that a test controls.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_io::Env;
use firn_peer::ShardHandler;
use firn_replica::shard::types::{Identity, ShardId};
use firn_replica::transport::{BoxFuture, Class, Peer, Transport, TransportError};
use firn_replica::{Node, NodeId};
use firn_server::cluster::network::TcpNetworkBuilder;
use firn_server::cluster::{Network, NetworkBuilder, identity};
use firn_server::config::Config;
use firn_service::shard::transport::{ShardPeer, ShardTransport};
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime};

type Call = BoxFuture<'static, Result<Bytes, TransportError>>;

/// What happens to a call between shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Deliver,
    /// The call is not delivered, and the caller knows that.
    Refuse,
    /// The call is not delivered, and the caller does not know its outcome.
    LoseRequest,
    /// The call is executed, and the caller does not know its outcome.
    LoseReply,
}

/// Decides on a call by the sending shard, the receiving shard and the request.
pub(crate) type CallFilter = Arc<dyn Fn(ShardId, ShardId, &[u8]) -> Fate + Send + Sync>;

/// The faults of a store's network.
#[derive(Default)]
pub(crate) struct Faults {
    /// Peer addresses of the nodes that neither send nor receive.
    pub(super) unplugged: Mutex<BTreeSet<String>>,
    pub(super) filter: Mutex<Option<CallFilter>>,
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
    address: String,
    faults: Arc<Faults>,
}

impl Faulty<TcpNetworkBuilder> {
    pub(super) fn new(config: &Config, faults: &Arc<Faults>) -> Self {
        // The read timeout of connections follows from this. A busy machine must not look like a lost connection.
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

    fn send(&self, to: &str, fate: Fate, send: impl FnOnce() -> Call) -> Call {
        let (faults, ends) = (
            Arc::clone(&self.faults),
            [self.address.clone(), to.to_owned()],
        );
        let is_cut = move || ends.iter().any(|end| faults.unplugged.lock().contains(end));
        if fate == Fate::Refuse || is_cut() {
            let error = TransportError::Unreachable(format!("{to} is cut off"));
            return Box::pin(std::future::ready(Err(error)));
        }
        let lost = Err(TransportError::Lost(format!("{to} was cut off")));
        if fate == Fate::LoseRequest {
            return Box::pin(std::future::ready(lost));
        }
        let call = send();
        Box::pin(async move {
            let reply = call.await;
            match fate == Fate::LoseReply || is_cut() {
                true => lost,
                false => reply,
            }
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

    fn detach(&self) {
        self.inner.detach();
    }
}

impl Transport for Faulty<Arc<dyn Transport>> {
    fn call(&self, to: &Peer, class: Class, request: Bytes, timeout: Duration) -> Call {
        let send = || self.inner.call(to, class, request, timeout);
        self.send(&to.address, Fate::Deliver, send)
    }

    fn negotiated_version(&self, node: NodeId) -> Option<u16> {
        self.inner.negotiated_version(node)
    }

    fn add_address(&self, node: NodeId, address: &str) {
        self.inner.add_address(node, address);
    }

    fn probe(&self, at: &Peer) -> BoxFuture<'static, Result<(), TransportError>> {
        self.inner.probe(at)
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
        let filter = self.faults.filter.lock().clone();
        let fate = filter.map_or(Fate::Deliver, |filter| {
            filter(from.shard, to.shard, &request)
        });
        let send = || self.inner.call(from, to, request, timeout);
        self.send(&to.address, fate, send)
    }
}
