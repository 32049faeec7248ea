//! The real peer network on loopback, with faults that a test controls.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use firn_io::Env;
use firn_peer::ShardHandler;
use firn_replica::Node;
use firn_replica::shard::types::{Identity, ShardId};
use firn_replica::transport::{BoxFuture, Transport, TransportError};
use firn_server::cluster::network::TcpNetworkBuilder;
use firn_server::cluster::{Network, NetworkBuilder, identity};
use firn_server::config::Config;
use firn_service::shard::transport::{ShardPeer, ShardTransport};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime};

type Call = BoxFuture<'static, Result<Bytes, TransportError>>;

/// The kinds of calls that read or write keys for a client: gets, writes, scans, multi-gets and commands.
const DATA_CALLS: [u8; 6] = [2, 3, 14, 15, 16, 20];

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
    pub(super) filter: Mutex<Option<CallFilter>>,
    /// The number of calls of the kinds in [`DATA_CALLS`].
    pub(super) data_calls: AtomicU64,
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
            faults: Arc::clone(faults),
        }
    }
}

impl<T> Faulty<T> {
    fn wrap<U>(&self, inner: U) -> Arc<Faulty<U>> {
        Arc::new(Faulty {
            inner,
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
        self.inner.transport()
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

impl ShardTransport for Faulty<Arc<dyn ShardTransport>> {
    fn call(&self, from: Identity, to: &ShardPeer, request: Bytes, timeout: Duration) -> Call {
        if DATA_CALLS.contains(&request[1]) {
            self.faults.data_calls.fetch_add(1, Ordering::Relaxed);
        }
        let filter = self.faults.filter.lock().clone();
        let fate = filter.map_or(Fate::Deliver, |filter| {
            filter(from.shard, to.shard, &request)
        });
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
