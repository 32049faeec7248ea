//! Server startup, accept loop and shutdown.
//!
//! 1. [`Server::start`] checks the listen addresses, opens the database and starts listening.
//! 2. [`Server::run`] accepts connections and runs each in its own task. Beyond `limits.connections`, clients get an
//!    error.
//! 3. On shutdown, `/readyz` fails, the listener and idle connections close, and in-flight requests get `drain_timeout`
//!    to finish before they are aborted. Then the WAL is flushed and the database closed. A second signal exits at
//!    once. Acknowledged writes are safe either way.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_cluster::Identity;
use firn_peer::Tls;
use firn_service::{Core, durability_name};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::backup::Backups;
use crate::cluster::Cluster;
use crate::cluster::guard;
use crate::cluster::guard::removal::{self, Membership};
use crate::config::Config;
use crate::drain::Phase;
use crate::http::HttpFrontend;
pub use crate::serve::accept::ConnectionThreads;
use crate::serve::accept::{HttpListener, accept_http, connection_runtime};
pub use crate::serve::check::{check, check_addresses};
use crate::serve::dir_guard::DirGuard;
pub use crate::serve::error::ServeError;
pub use crate::serve::new_node::{check_bootstrap, check_new_database};
pub use crate::serve::node::{check_rejoin, prepare_node, shard_data_warning};
use crate::serve::node::{node_failed, prepare_rejoin};
use crate::serve::reload::{Reloader, Targets};
pub use crate::serve::signals::termination;
use crate::telemetry::logging;
use crate::{resp, tasks};

mod accept;
mod beyond_limit;
mod bind;
pub mod bootstrap;
mod check;
mod dir_guard;
mod early_http;
mod error;
mod first_request;
mod http1_memory;
mod http2_memory;
mod inline_service;
pub mod join;
mod new_node;
mod node;
mod raft_first;
mod reload;
mod signals;
mod start;
mod trim;

/// A tokio worker polls the runtime's global queue once in this many tasks. The value is low because that queue has the
/// tasks woken by acknowledged writes, and, with thousands of busy connections, the overflow of the workers' local
/// queues.
const GLOBAL_QUEUE_INTERVAL: u32 = 2;

/// Time for connections to close after they are aborted.
const ABORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Longest time for the upload of the remaining backup log at shutdown. With the default `drain_timeout`, the server
/// then stops within the minute that the systemd unit allows.
const FINAL_UPLOAD_TIMEOUT: Duration = Duration::from_secs(40);

/// Options for one start of the server that are not part of its configuration.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct StartOptions {
    /// Whether a node that was removed from its cluster deletes its data, and joins again as a new node.
    pub may_rejoin: bool,
}

/// A server that listens but does not accept yet.
#[derive(Debug)]
pub struct Server {
    config: Config,
    core: Core,
    cluster: Option<Arc<Cluster>>,
    frontend: Arc<HttpFrontend>,
    /// The `http` listener, followed by the `dialect` listeners.
    listeners: Vec<HttpListener>,
    resp: Option<resp::RespFrontend>,
    sentinel: Option<resp::RespFrontend>,
    tls: Option<Arc<Tls>>,
    backups: Option<Arc<Backups>>,
    dir_guard: Arc<DirGuard>,
    connection_threads: ConnectionThreads,
}

impl Server {
    /// Overrides which threads serve connections. Not exposed as a setting, because the default suits the machine.
    #[must_use]
    pub fn with_connection_threads(mut self, connection_threads: ConnectionThreads) -> Self {
        self.connection_threads = connection_threads;
        self
    }

    /// Returns the HTTP listen address, with the actual port.
    pub fn http_addr(&self) -> SocketAddr {
        self.listeners[0].address
    }

    /// Returns the addresses of the `dialect` listeners, in configuration order.
    pub fn dialect_addrs(&self) -> Vec<SocketAddr> {
        self.listeners[1..]
            .iter()
            .map(|listener| listener.address)
            .collect()
    }

    /// Returns the RESP listen address, if RESP is enabled.
    pub fn resp_addr(&self) -> Option<SocketAddr> {
        self.resp.as_ref()?.address().ok()
    }

    /// Returns the listen address of the Sentinel, if it is enabled.
    pub fn sentinel_addr(&self) -> Option<SocketAddr> {
        self.sentinel.as_ref()?.address().ok()
    }

    /// Returns the client-facing TLS certificates, if any.
    pub fn tls(&self) -> Option<&Arc<Tls>> {
        self.tls.as_ref()
    }

    /// Returns the node, if the server is part of a cluster.
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.as_ref()
    }

    /// Returns the service that all front ends share.
    pub fn core(&self) -> &Core {
        &self.core
    }

    /// Serves until `shutdown` resolves, then drains and closes the database.
    ///
    /// # Errors
    /// If no thread can be started to accept connections, or the log cannot be flushed at the end.
    pub async fn run(
        mut self,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), ServeError> {
        let (stop, stopping) = watch::channel(Phase::Serving);
        // Every connection holds a sender, so `recv` returns when the last connection ends.
        let (alive, mut all_closed) = mpsc::channel::<()>(1);
        for resp in [self.resp, self.sentinel].into_iter().flatten() {
            firn_common::tasks::spawn(resp.serve(stopping.clone(), alive.clone()));
        }
        tasks::spawn_all(&self.frontend, &self.config, &stopping);
        if let Some(backups) = &self.backups {
            backups.start(&self.frontend.metrics.tasks, &stopping);
        }
        let acceptor = accept_http(
            std::mem::take(&mut self.listeners),
            &self.frontend,
            &self.config,
            connection_runtime(self.cluster.as_deref(), self.connection_threads),
            &stopping,
            &alive,
        )?;
        let core = self.core.clone();
        let delay = self.config.drain_delay;
        let shutdown = async move {
            shutdown.await;
            if !delay.is_zero() {
                tracing::info!("reporting not ready; waiting for drain_delay before draining");
                core.leave();
                tokio::time::sleep(delay).await;
            }
        };
        let mut failure = None;
        tokio::select! {
            biased;
            () = shutdown => {}
            reason = node_failed(self.cluster.clone()) => {
                // Only a new start can recover the node.
                tracing::error!("this node is shutting down: {reason}");
                failure = Some(reason);
            }
            reason = Arc::clone(&self.dir_guard).replaced() => tracing::error!("shutting down: {reason}"),
        }
        let Self {
            config,
            core,
            cluster,
            backups,
            dir_guard,
            ..
        } = self;
        tracing::info!("draining");
        core.store().begin_drain();
        let mut drain_timeout = config.drain_timeout;
        if let Some(cluster) = &cluster
            && cluster.is_leader()
        {
            if let Some(backups) = &backups {
                Arc::clone(backups).finish(Duration::from_secs(3)).await;
            }
            // Requests continue during the transfer and are forwarded to the new leader.
            match cluster.transfer(None).await {
                Ok(node) => {
                    tracing::info!(node, "transferred leadership");
                    let finished = cluster.node().finish_forwarded_requests();
                    // Let the requests that other nodes have forwarded here finish. With the default settings, even a
                    // script ends within this limit. After the limit, their senders ask the new leader.
                    let began = tokio::time::Instant::now();
                    let _ = tokio::time::timeout(drain_timeout / 2, finished).await;
                    drain_timeout = drain_timeout.saturating_sub(began.elapsed());
                }
                Err(error) => tracing::warn!(%error, "cannot transfer leadership"),
            }
        }
        drop(acceptor);
        let _ = stop.send(Phase::Draining);
        drop((alive, stopping));
        let draining = tokio::time::Instant::now();
        // A stuck thread never finishes its requests, so shorten the wait and leave time to close the database.
        let timeout = if core.is_stuck() {
            drain_timeout / 4
        } else {
            drain_timeout
        };
        if tokio::time::timeout(timeout, all_closed.recv())
            .await
            .is_err()
        {
            tracing::warn!("aborting requests that are still running after drain_timeout");
            core.redis().scripts().disable();
            let _ = stop.send(Phase::Aborting);
            if tokio::time::timeout(ABORT_TIMEOUT, all_closed.recv())
                .await
                .is_err()
            {
                tracing::error!("a thread that serves connections is stuck; stopping without it");
            }
        }
        core.shards()
            .finish_shard_calls(config.drain_timeout / 2)
            .await;
        if let Some(backups) = &backups {
            Arc::clone(backups).finish(FINAL_UPLOAD_TIMEOUT).await;
        }
        let task_core = core.clone();
        let removal =
            firn_common::tasks::spawn_blocking(move || task_core.remove_temp_checkpoints());
        if let Ok(Err(error)) = removal.await {
            tracing::warn!(%error, "cannot remove temporary checkpoints; the next start will retry");
        }
        // Data that is not flushed in time is recovered from the log.
        let remaining = drain_timeout.saturating_sub(draining.elapsed());
        let closed = if let Some(cluster) = cluster {
            guard::watch::record_positions(&cluster, &core);
            cluster.close(remaining).await.map_err(ServeError::from)
        } else {
            let closing = firn_common::tasks::spawn_blocking(move || {
                let synced = core.store().engine().sync();
                if let Err(error) = crate::store_time::save(&core, &config.data_dir) {
                    tracing::warn!(%error, "cannot save the server's time");
                }
                core.store().engine().close_within(remaining).and(synced)
            });
            closing
                .await
                .map_err(io::Error::other)?
                .map_err(ServeError::from)
        };
        if let Some(backups) = backups {
            backups.close();
        }
        if let Some(reason) = dir_guard.failure() {
            return Err(ServeError::DirectoryReplaced(reason));
        }
        if let Some(reason) = failure {
            if let Err(error) = closed {
                tracing::warn!(%error, "cannot close the node");
            }
            return Err(ServeError::NodeFailed(reason));
        }
        closed?;
        tracing::info!("stopped");
        Ok(())
    }
}

/// Opens the database, binds, prints one line that begins with `ready` on the standard output,
/// serves until `shutdown` resolves, drains, flushes, closes. Runs inside a Tokio runtime.
///
/// # Errors
/// The error that prevented startup or a clean shutdown.
pub async fn run(
    config: Config,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    run_with(config, StartOptions::default(), shutdown).await
}

async fn run_with(
    config: Config,
    options: StartOptions,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    tokio::pin!(shutdown);
    let mut is_stopped = false;
    loop {
        let noted_shutdown = async {
            shutdown.as_mut().await;
            is_stopped = true;
        };
        let ended = run_once(config.clone(), options, noted_shutdown).await?;
        if is_stopped || ended == Ended::ForGood {
            return Ok(());
        }
        tracing::warn!("starting again without data, to receive a snapshot from the leader");
    }
}

/// Why one run of the server has ended.
#[derive(PartialEq, Eq)]
enum Ended {
    ForGood,
    /// The node has discarded its data to make room for a snapshot, and must start again.
    WithoutData,
}

async fn run_once(
    mut config: Config,
    options: StartOptions,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<Ended, ServeError> {
    let reloader = Reloader::new(&config)?;
    let starting = async {
        let mut membership = Membership::Member;
        if options.may_rejoin {
            membership = prepare_rejoin(&mut config).await?;
        }
        let server = Server::start(config).await?;
        let is_open = matches!(membership, Membership::Unknown | Membership::Forgotten);
        if is_open && let Some(cluster) = &server.cluster {
            let join = server.config.join.clone();
            let task = server.frontend.metrics.tasks.register("rejoin_check");
            task.spawn(|task| removal::keep_asking(Arc::downgrade(cluster), join, task));
        }
        Ok::<_, ServeError>(server)
    };
    tokio::pin!(shutdown);
    // Startup must be interruptible, because a node may wait a long time for its peers.
    let server = tokio::select! {
        biased;
        () = &mut shutdown => return Ok(Ended::ForGood),
        server = Box::pin(starting) => server?,
    };
    let config = &server.config;
    // Dropping the set ends the task.
    let mut trimming = JoinSet::new();
    trimming.spawn(trim::keep_trimming(config.memory_bytes));
    let auth = if !server.core.store().access().is_loaded() {
        "pending (waiting for the cluster's users)"
    } else if server.core.store().access().is_on() {
        "on"
    } else if config.insecure || config.no_access_control {
        "off"
    } else {
        "off (loopback only)"
    };
    let scheme = if server.tls.is_some() {
        "https"
    } else {
        "http"
    };
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        data_dir = %config.data_dir.display(),
        durability = durability_name(config.durability),
        memory = firn_api::size::print(config.memory_bytes),
        background_threads = config.background_threads,
        resp_threads = config.resp_threads,
        auth,
        "listening on {scheme}://{}",
        server.http_addr()
    );
    if cfg!(debug_assertions) {
        tracing::info!(
            "this is a debug build, and many times slower: for real use or measuring, build with `--release -p firn`"
        );
    }
    if let Some(cluster) = &server.cluster {
        let Identity { cluster, node } = cluster.identity();
        tracing::info!(node, %cluster, "running as a cluster node");
    }
    if let Some(reloader) = reloader {
        let targets = Targets {
            core: server.core.clone(),
            client_tls: server.tls.as_ref().map(Arc::downgrade).unwrap_or_default(),
            cluster: server
                .cluster
                .as_ref()
                .map(Arc::downgrade)
                .unwrap_or_default(),
        };
        let task = server.frontend.metrics.tasks.register("sighup_reload");
        task.spawn(|task| reloader.run(targets, task));
    }
    let mut line = format!("ready http={}", server.http_addr());
    for (listener, listen) in server.listeners[1..].iter().zip(&config.dialect) {
        let name = &listen.api;
        let address = listener.address;
        tracing::info!("listening on {scheme}://{address} with dialect {name}");
        line.push_str(&format!(" {name}={address}"));
    }
    if let Some(address) = server.resp_addr() {
        line.push_str(&format!(" resp={address}"));
    }
    if let Some(address) = server.sentinel_addr() {
        line.push_str(&format!(" sentinel={address}"));
    }
    line.push_str(&format!(" data_dir={}\n", config.data_dir.display()));
    logging::print_stdout(line)?;
    let node = server.cluster.as_ref().map(|it| it.node().clone());
    match server.run(shutdown).await {
        Err(ServeError::NodeFailed(_)) if node.is_some_and(|it| it.must_discard_data()) => {
            Ok(Ended::WithoutData)
        }
        ran => ran.map(|()| Ended::ForGood),
    }
}

/// Entry point for the binary: starts logging and a runtime, and serves until SIGTERM or SIGINT. Blocks.
///
/// # Errors
/// As [`run`].
pub fn main(config: Config) -> Result<(), ServeError> {
    main_with(config, StartOptions::default())
}

/// Like [`main`], with options for this start.
///
/// # Errors
/// As [`run`].
pub fn main_with(config: Config, options: StartOptions) -> Result<(), ServeError> {
    logging::start(&config)?;
    // A runtime starts its workers while it is built. All later threads belong to its blocking pool.
    let is_built = Arc::new(AtomicBool::new(false));
    let has_workers = Arc::clone(&is_built);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .thread_name_fn(move || {
            if has_workers.load(Ordering::Relaxed) {
                "firn-blocking".into()
            } else {
                "firn-http".into()
            }
        })
        .max_blocking_threads(firn_service::pool::THREADS)
        .global_queue_interval(GLOBAL_QUEUE_INTERVAL)
        .enable_all()
        .build()?;
    is_built.store(true, Ordering::Relaxed);
    let result = runtime.block_on(run_with(config, options, termination()));
    // Wait only briefly: tasks that still run have already had `drain_timeout` to finish.
    runtime.shutdown_timeout(ABORT_TIMEOUT);
    logging::flush();
    result
}
