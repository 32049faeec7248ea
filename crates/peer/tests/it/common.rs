//! Test fixture: a node without storage, whose request handler the test supplies.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_io::Env;
use firn_peer::{ClusterId, Handler, PeerOptions, Peers};
use firn_replica::NodeId;
use firn_replica::transport::{Class, Peer, Transport, TransportError};
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

pub(crate) const CLUSTER: ClusterId = ClusterId([5; 16]);
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(20);

/// A [`Handler`] that wraps a closure.
pub(crate) struct FnHandler<F>(pub(crate) F);

impl<F> Handler for FnHandler<F>
where
    F: Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync + 'static,
{
    fn handle(&self, _: NodeId, _: Class, request: Bytes) -> BoxFuture<'static, Bytes> {
        (self.0)(request)
    }
}

/// A handler that echoes every request.
pub(crate) fn echo() -> Arc<dyn Handler> {
    Arc::new(FnHandler(|request: Bytes| -> BoxFuture<'static, Bytes> {
        Box::pin(async move { request })
    }))
}

pub(crate) fn options(node: NodeId) -> PeerOptions {
    let mut options = PeerOptions::new(CLUSTER, node, 100 + node);
    // Allow for slow test machines.
    options.read_timeout = Duration::from_secs(5);
    options
}

/// One node's transport and its temporary directory.
pub(crate) struct TestPeer {
    pub(crate) peers: Arc<Peers>,
    dir: TempDir,
}

impl TestPeer {
    pub(crate) fn new(options: PeerOptions) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let peers = Peers::new(options, &Env::os(1), dir.path(), Handle::current()).unwrap();
        Self { peers, dir }
    }

    pub(crate) fn root(&self) -> &Path {
        self.dir.path()
    }

    /// Serves `handler` on `address`. Returns the bound address and the listener task.
    pub(crate) async fn serve(
        &self,
        address: &str,
        handler: Arc<dyn Handler>,
    ) -> (String, JoinHandle<()>) {
        let listener = self.peers.listen(address).await.unwrap();
        let address = listener.address().to_string();
        (address, tokio::spawn(listener.serve(handler)))
    }

    pub(crate) async fn call_peer(
        &self,
        to: &Peer,
        class: Class,
        request: &'static [u8],
    ) -> Result<Bytes, TransportError> {
        let request = Bytes::from_static(request);
        self.peers.call(to, class, request, LONG_TIMEOUT).await
    }

    /// Retries a request until it succeeds, for a listener that is restarting.
    pub(crate) async fn call_until_answered(&self, to: &Peer) -> Bytes {
        let begin = tokio::time::Instant::now();
        loop {
            match self.call_peer(to, Class::Urgent, b"again").await {
                Ok(answer) => return answer,
                Err(error) => assert!(begin.elapsed() < LONG_TIMEOUT, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

pub(crate) fn peer(id: NodeId, address: &str) -> Peer {
    Peer {
        id,
        address: address.to_owned(),
    }
}

/// Returns the message of an `Unreachable` error. Panics on any other result.
pub(crate) fn unreachable_reason(result: Result<Bytes, TransportError>) -> String {
    match result {
        Err(TransportError::Unreachable(unreachable_reason)) => unreachable_reason,
        other => panic!("{other:?}"),
    }
}
