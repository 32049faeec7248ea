//! The task that runs one server.

use std::net::SocketAddr;
use std::sync::Arc;

use firn_server::cluster::Cluster;
use firn_server::serve::{ServeError, Server};
use firn_service::Core;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// The task that runs a single server, or a node of a cluster or of a shard. Dropping it starts the shutdown.
#[derive(Debug)]
pub struct ServerTask {
    pub cluster: Option<Arc<Cluster>>,
    pub core: Core,
    /// Addresses of the dialect listeners.
    pub dialects: Vec<SocketAddr>,
    /// Address of the Sentinel listener.
    pub sentinel: Option<SocketAddr>,
    stop: oneshot::Sender<()>,
    handle: JoinHandle<Result<(), ServeError>>,
}

impl ServerTask {
    /// Runs a started server on the current runtime.
    pub fn spawn(server: Server) -> Self {
        let (stop, stopped) = oneshot::channel();
        Self {
            cluster: server.cluster().cloned(),
            core: server.core().clone(),
            dialects: server.dialect_addrs(),
            sentinel: server.sentinel_addr(),
            stop,
            handle: tokio::spawn(server.run(async {
                let _ = stopped.await;
            })),
        }
    }

    /// Stops the server, which must shut down without an error.
    pub async fn stop(self) {
        self.begin_stop().await.unwrap().unwrap();
    }

    /// Starts the shutdown without waiting for it to finish.
    pub fn begin_stop(self) -> JoinHandle<Result<(), ServeError>> {
        drop(self.cluster);
        drop(self.core);
        self.stop.send(()).unwrap();
        self.handle
    }

    /// Waits until the server stops by itself.
    pub async fn wait_for_exit(self) -> Result<(), ServeError> {
        self.handle.await.unwrap()
    }
}
