//! Server startup, accept loop and shutdown.
//!
//! 1. [`Server::start`] checks the listen addresses, opens the database and starts listening.
//! 2. [`Server::run`] accepts connections and runs each in its own task. Beyond `limits.connections`, clients get an
//!    error.
//! 3. On shutdown, `/readyz` fails, the listener and idle connections close, and in-flight requests get `drain_timeout`
//!    to finish before they are aborted. Then the WAL is flushed and the database closed. A second signal exits at
//!    once. Acknowledged writes are safe either way.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use firn_engine::Db;
use firn_engine::Options;
use firn_io::Env;
use firn_io::exec::ThreadPool;
use firn_io::settled::SettledClock;
use firn_peer::Tls;
use firn_replica::log_store::LogStoreOptions;
use firn_replica::{Member, NodeOptions};
use firn_service::{Caller, Core, Parts, durability_name};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};

use crate::backup::Backups;
use crate::blocking::Blocking;
use crate::bound::Bound;
use crate::chores;
use crate::cluster::identity::Identity;
use crate::cluster::lobby::Lobby;
use crate::cluster::whereabouts::{self, Here};
use crate::cluster::{self, Cluster, Wiring};
use crate::config::listen::Speech;
use crate::config::{Config, ConfigError, Pace};
use crate::connection::{Activity, Guarded, Protocol};
use crate::credentials;
use crate::dialect::{Session, Speaker};
use crate::drain::{Phase, reached};
use crate::exposure;
use crate::grpc::{self, GrpcDoor};
use crate::http::cors::Pages;
use crate::http::{Door, Guest, problem};
use crate::logging::{self, LogEvents};
use crate::metrics::Metrics;
use crate::multiplex::{self, AnyBody, Replies};
use crate::net::handshake::{self, Handshake};
use crate::net::listen::{Gate, Place, most_connections};
use crate::resp;

/// Background threads of the engine: one flushes, one compacts.
const BACKGROUND_THREADS: usize = 2;

/// Time for connections to close after they are aborted.
const CUT_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a server failed to start, run or shut down cleanly.
#[derive(Debug)]
#[non_exhaustive]
pub enum ServeError {
    /// The configuration is invalid.
    Config(ConfigError),
    /// The address cannot be listened on.
    Bind {
        /// The setting that names the address.
        setting: &'static str,
        /// The configured address.
        address: String,
        /// The operating system's error.
        cause: io::Error,
    },
    /// The storage engine failed.
    Engine(firn_engine::Error),
    /// The cluster node failed to start or close.
    Replica(firn_replica::Error),
    /// The cluster node failed while running, for the given reason.
    NodeFailed(String),
    /// An I/O error in the runtime or on standard output.
    Io(io::Error),
}

impl fmt::Display for ServeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config(error) => write!(f, "{error}"),
            Self::Bind {
                setting,
                address,
                cause,
            } if cause.kind() == io::ErrorKind::AddrInUse => {
                write!(
                    f,
                    "{setting}: {address} is in use; choose another with --{setting} (port 0 picks a \
                     free one)"
                )
            }
            Self::Bind {
                setting,
                address,
                cause,
            } => {
                write!(
                    f,
                    "{setting}: cannot listen on {address} (see --{setting}): {cause}"
                )
            }
            Self::Engine(error) => write!(f, "{error}"),
            Self::Replica(error) => write!(f, "{error}"),
            Self::NodeFailed(why) => write!(f, "this node has failed, start it again: {why}"),
            Self::Io(error) => write!(f, "{error}"),
        }
    }
}

impl std::error::Error for ServeError {}

impl From<firn_engine::Error> for ServeError {
    fn from(error: firn_engine::Error) -> Self {
        Self::Engine(error)
    }
}

impl From<firn_replica::Error> for ServeError {
    fn from(error: firn_replica::Error) -> Self {
        match error {
            firn_replica::Error::Engine(error) => Self::Engine(error),
            firn_replica::Error::Io(error) => Self::Engine(error.into()),
            error => Self::Replica(error),
        }
    }
}

impl From<io::Error> for ServeError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl ServeError {
    /// Returns the process exit code: 2 for a usage error, 3 if the server cannot serve, 4 if the database cannot be
    /// opened (locked by another process, or a disk error), 5 for corruption, 6 if the cluster node failed while
    /// running.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) => 2,
            Self::Engine(error) if error.is_corruption() => 5,
            Self::Engine(_) | Self::Replica(_) => 4,
            Self::Bind { .. } | Self::Io(_) => 3,
            Self::NodeFailed(_) => 6,
        }
    }
}

/// A server that listens but does not accept yet.
#[derive(Debug)]
pub struct Server {
    config: Config,
    core: Core,
    cluster: Option<Arc<Cluster>>,
    door: Arc<Door>,
    /// The `http` listener, followed by the `dialect` listeners.
    sites: Vec<Site>,
    resp: Option<resp::Door>,
    tls: Option<Arc<Tls>>,
    backups: Option<Arc<Backups>>,
    home: Home,
}

/// Which threads serve HTTP connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Home {
    /// Chosen by the machine's number of CPUs.
    #[default]
    Suited,
    /// The threads of the server's runtime.
    Runtime,
    /// The cluster node's thread, if its runtime can serve sockets.
    Node,
}

/// An HTTP listener. A `speaker` of `None` means the native API.
#[derive(Debug)]
struct Site {
    listener: TcpListener,
    address: SocketAddr,
    speaker: Option<Arc<Speaker>>,
    handshake: Arc<Handshake>,
}

impl Server {
    /// Opens the database and starts listening. Recovery finishes first, so a client that can connect is served at
    /// once.
    ///
    /// # Errors
    /// The configuration is invalid, an address is unavailable, or the database or node cannot be opened.
    pub async fn start(config: Config) -> Result<Self, ServeError> {
        Self::start_in(Env::os(BACKGROUND_THREADS), config).await
    }

    /// Like [`Server::start`], in a custom environment such as a test's clock and disk.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub async fn start_in(env: Env, config: Config) -> Result<Self, ServeError> {
        let wiring = cluster::wiring(&config);
        Self::start_wired(env, config, &wiring).await
    }

    /// Like [`Server::start_in`], with a custom network between nodes.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub async fn start_wired(
        env: Env,
        config: Config,
        wiring: &dyn Wiring,
    ) -> Result<Self, ServeError> {
        config.validate().map_err(ServeError::Config)?;
        let mut config = config;
        config.connections = most_connections(config.connections, env.fs.most_open_files());
        let mut http_socket = prepare("http", &config.http, &config).await?;
        let mut sockets = Vec::new();
        for listen in &config.dialect {
            let socket = prepare("dialect", &listen.address, &config).await?;
            let (speech, address) = (listen.speech.clone(), listen.address.clone());
            sockets.push(("dialect", socket, speech, address));
        }
        let resp_socket = match &config.resp {
            Some(address) => Some(prepare("resp", address, &config).await?),
            None => None,
        };
        let mut bound = vec![http_socket.address()?];
        bound.extend(resp_socket.as_ref().map(Bound::address).transpose()?);
        for (_, socket, ..) in &sockets {
            bound.push(socket.address()?);
        }
        let is_exposed = bound.iter().any(|address| !address.ip().is_loopback());
        let needs_credentials = exposure::needs_credentials(&config, is_exposed);
        let tls = certificates(&env, &config)?;
        let options = engine_options(&config);
        let mut env = env;
        if config.peer_addr.is_none() {
            // Standalone only: cluster nodes agree on their own clock.
            env.clock = Arc::new(SettledClock::new(env.clock));
        }
        let parts = Parts {
            clock: Arc::clone(&env.clock),
            fs: Arc::clone(&env.fs),
            exec: Arc::new(Blocking),
            limits: config.limits.clone(),
            durability: config.durability,
            write_delay: config.write_delay,
            // Absolute, because the client that gets the path may have another working directory.
            checkpoint_dir: std::path::absolute(config.checkpoint_dir())?,
            access: credentials::settings(&config, needs_credentials)
                .map_err(ServeError::Config)?,
            entropy: Arc::clone(&env.entropy),
        };
        let (core, cluster) = if let Some(peer_addr) = &config.peer_addr {
            let bound = |socket: &Bound| socket.address().map(|addr| addr.to_string());
            let http = bound(&http_socket)?;
            let resp = resp_socket.as_ref().map(bound).transpose()?;
            let member = |peer: &str| config.member(peer, &http, resp.as_deref());
            let wiring = (peer_addr, wiring);
            let door = (http_socket, tls.clone());
            let starting = start_node(&env, &config, options, wiring, member, door);
            let (cluster, socket) = starting.await?;
            http_socket = socket;
            let cluster = Arc::new(cluster);
            let node = Arc::new(cluster.node().clone());
            let core = Core::on_node(node, parts);
            core.serve_calls();
            (core, Some(cluster))
        } else {
            let (env_of_db, dir) = (env.clone(), config.data_dir.clone());
            check_standalone(&env, &dir)?;
            let open = move || Db::open_with(env_of_db, dir, options);
            let opening = tokio::task::spawn_blocking(open);
            let db = opening.await.map_err(io::Error::other)??;
            (Core::new(db, parts), None)
        };
        if config.no_scripts {
            core.scripts().disable();
        }
        let backups = Backups::new(&env, &config, &core, cluster.as_ref());
        let backups = backups.map_err(ServeError::Config)?;
        let metrics = Metrics::new(core.clone(), cluster.clone(), backups.clone());
        let events = LogEvents(Arc::clone(&metrics.pulse));
        core.engine().set_listener(Arc::new(events));
        if core.figures().disk_full {
            tracing::warn!(
                "the disk is full: puts are refused until space is freed, but deletes still work"
            );
        }
        if let Some(cluster) = &cluster {
            cluster.watch_over();
            let weak = Arc::downgrade(cluster);
            tokio::spawn(whereabouts::keep_known(weak, config.join.clone()));
            if !config.join.is_empty() {
                let (weak, join) = (Arc::downgrade(cluster), config.join.clone());
                tokio::spawn(cluster::join::become_voter(weak, join));
            }
        }
        let keeper = core.clone();
        let forget = move || keeper.forget_copies(true);
        if let Err(error) = core.blocking(forget).await {
            tracing::debug!(%error, "cannot remove old checkpoint copies");
        }
        load_users(&core, &config.data_dir).await?;
        let door = Arc::new(Door {
            core: core.clone(),
            cluster: cluster.clone(),
            metrics,
            body_timeout: config.body_pace(),
            slow_request: config.slow_request,
            local: exposure::is_local(&config),
            pages: Pages::of(&config.cors_origins),
            has_open_metrics: config.metrics_open,
            is_encrypted: tls.is_some(),
            started: env.clock.monotonic(),
        });
        let (speech, address) = (config.http_dialect.clone(), config.http.clone());
        sockets.insert(0, ("http", http_socket, speech, address));
        let mut sites = Vec::with_capacity(sockets.len());
        for (setting, socket, speech, address) in sockets {
            let speaker = speaker(&config, &door, speech).await?;
            let bind_failed = |cause| ServeError::Bind {
                setting,
                address: address.clone(),
                cause,
            };
            let listener = socket.listen().map_err(bind_failed)?;
            let address = listener.local_addr().map_err(bind_failed)?;
            let alpn = match &speaker {
                Some(_) => handshake::HTTP1,
                None => handshake::HTTP,
            };
            let plain = problem::plain_to_tls();
            sites.push(Site {
                listener,
                address,
                speaker,
                handshake: Handshake::new(tls.clone(), alpn, plain, &config),
            });
        }
        let resp = match resp_socket {
            Some(socket) => {
                let listener = socket.listen().map_err(|cause| ServeError::Bind {
                    setting: "resp",
                    address: config.resp.clone().unwrap_or_default(),
                    cause,
                })?;
                let (metrics, entropy) = (Arc::clone(&door.metrics), Arc::clone(&env.entropy));
                let behind = (core.clone(), cluster.clone());
                let tls = tls.clone();
                Some(resp::Door::new(
                    listener, tls, behind, metrics, entropy, &config,
                ))
            }
            None => None,
        };
        Ok(Self {
            config,
            core,
            cluster,
            door,
            sites,
            resp,
            tls,
            backups,
            home: Home::default(),
        })
    }

    /// Overrides which threads serve connections. Not exposed as a setting, because the default suits the machine.
    #[must_use]
    pub fn at_home(mut self, home: Home) -> Self {
        self.home = home;
        self
    }

    /// Returns the HTTP listen address, with the actual port.
    pub fn http_addr(&self) -> SocketAddr {
        self.sites[0].address
    }

    /// Returns the addresses of the `dialect` listeners, in configuration order.
    pub fn dialect_addrs(&self) -> Vec<SocketAddr> {
        self.sites[1..].iter().map(|site| site.address).collect()
    }

    /// Returns the RESP listen address, if RESP is enabled.
    pub fn resp_addr(&self) -> Option<SocketAddr> {
        self.resp.as_ref()?.address().ok()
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
    /// If the log cannot be flushed at the end.
    pub async fn run(self, shutdown: impl Future<Output = ()> + Send) -> Result<(), ServeError> {
        let (stop, stopping) = watch::channel(Phase::Serving);
        // Every connection holds a sender, so `recv` returns when the last connection ends.
        let (alive, mut all_gone) = mpsc::channel::<()>(1);
        if let Some(resp) = self.resp {
            tokio::spawn(resp.serve(stopping.clone(), alive.clone()));
        }
        chores::begin(&self.door, &stopping);
        if let Some(backups) = &self.backups {
            backups.begin(&stopping);
        }
        let pace = self.config.pace();
        let mut builder = http1::Builder::new();
        builder
            .half_close(true)
            .header_read_timeout(None)
            .max_header_size(usize::try_from(self.config.header_bytes).unwrap_or(usize::MAX))
            .max_buf_size(usize::try_from(self.config.header_bytes).unwrap_or(usize::MAX));
        let builders = Builders {
            http1: builder,
            config: Arc::new(self.config.clone()),
            grpc: Arc::new(GrpcDoor::new()),
        };
        let home = connection_runtime(self.cluster.as_deref(), self.home);
        let mut gate = Gate::new(
            &self.door.metrics,
            self.config.connections,
            &too_many(&self.config),
        );
        let (core, delay) = (self.core.clone(), self.config.drain_delay);
        let shutdown = async move {
            shutdown.await;
            if !delay.is_zero() {
                tracing::info!("reporting not ready; waiting for drain_delay before draining");
                core.leave();
                tokio::time::sleep(delay).await;
            }
        };
        tokio::pin!(shutdown);
        let failed = node_failed(self.cluster.clone());
        tokio::pin!(failed);
        let mut failure = None;
        let mut turn = 0;
        loop {
            turn += 1;
            let (accepted, site) = tokio::select! {
                biased;
                () = &mut shutdown => break,
                why = &mut failed => {
                    // Exit, because only a restart by the supervisor can recover the node.
                    tracing::error!("this node has failed and is shutting down: {why}");
                    failure = Some(why);
                    break;
                }
                accepted = accept(&self.sites, turn) => accepted,
            };
            let admitted = gate.admit(accepted, &site.handshake).await;
            let Some((stream, peer, place)) = admitted else {
                continue;
            };
            let stream = match move_to(&home, stream) {
                Ok(stream) => stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot serve a connection");
                    continue;
                }
            };
            let door = Arc::clone(&self.door);
            home.spawn(serve_connection(
                builders.clone(),
                (stream, peer, place),
                (door, site.speaker.clone(), Arc::clone(&site.handshake)),
                pace,
                stopping.clone(),
                alive.clone(),
            ));
        }
        let Self {
            config,
            core,
            cluster,
            sites,
            backups,
            ..
        } = self;
        tracing::info!("draining");
        core.begin_drain();
        if let Some(cluster) = &cluster
            && cluster.leads()
        {
            if let Some(backups) = &backups {
                Arc::clone(backups).finish(Duration::from_secs(3)).await;
            }
            // Requests continue during the transfer and are forwarded to the new leader.
            match cluster.transfer(None).await {
                Ok(node) => tracing::info!(node, "transferred leadership"),
                Err(error) => tracing::warn!(%error, "cannot transfer leadership"),
            }
        }
        drop(sites);
        let _ = stop.send(Phase::Draining);
        drop((alive, stopping));
        let draining = tokio::time::Instant::now();
        // A stuck thread finishes no request, so waiting for it would only use up the time to close the database.
        let timeout = match core.is_stuck() {
            true => config.drain_timeout / 4,
            false => config.drain_timeout,
        };
        if tokio::time::timeout(timeout, all_gone.recv())
            .await
            .is_err()
        {
            tracing::warn!("aborting requests that are still running after drain_timeout");
            core.scripts().disable();
            let _ = stop.send(Phase::Cut);
            if tokio::time::timeout(CUT_TIMEOUT, all_gone.recv())
                .await
                .is_err()
            {
                tracing::error!("a thread that serves connections is stuck; stopping without it");
            }
        }
        if let Some(backups) = backups {
            backups.finish(Duration::from_secs(10)).await;
        }
        // Data that is not flushed in time is recovered from the log.
        let most = config.drain_timeout.saturating_sub(draining.elapsed());
        if let Some(cluster) = cluster {
            let closed = cluster.close(most).await;
            if let Some(why) = failure {
                return Err(ServeError::NodeFailed(why));
            }
            closed?;
        } else {
            let closing = tokio::task::spawn_blocking(move || {
                let synced = core.engine().sync();
                core.engine().close_within(most).and(synced)
            });
            closing.await.map_err(io::Error::other)??;
        }
        tracing::info!("stopped");
        Ok(())
    }
}

/// Resolves when the cluster node has failed permanently. Never resolves on a standalone server.
async fn node_failed(cluster: Option<Arc<Cluster>>) -> String {
    match cluster {
        Some(cluster) => cluster.failed().await,
        None => std::future::pending().await,
    }
}

fn misconfigured(setting: &str, detail: String) -> ServeError {
    ServeError::Config(ConfigError {
        origin: setting.into(),
        detail,
    })
}

/// Rejects a cluster node's directory for standalone use: the server would see it as empty or miss its newest writes.
fn check_standalone(env: &Env, dir: &Path) -> Result<(), ServeError> {
    let known = Identity::read(env, dir).map_err(|detail| misconfigured("data_dir", detail))?;
    if let Some(Identity { cluster, node }) = known {
        let detail = format!(
            "{} is node {node} of cluster {cluster}: start it with --peer-addr (peer_addr), as before; a \
             standalone server would not see all of the node's data",
            dir.display()
        );
        return Err(misconfigured("data_dir", detail));
    }
    warn_if_above_database(env, dir)
}

/// Warns if a new database would be created directly above an existing one, which suggests an incomplete path.
fn warn_if_above_database(env: &Env, dir: &Path) -> Result<(), ServeError> {
    if let Some(inner) = firn_engine::directory::below(&*env.fs, dir)? {
        let (dir, inner) = (dir.display(), inner.display());
        tracing::warn!("{dir} holds no database, so a new one is created; there is one in {inner}");
    }
    Ok(())
}

/// Returns the directory's identity, after bootstrapping or joining a cluster if it has none. Also returns whether it
/// is the cluster's first node.
async fn identify(
    env: &Env,
    config: &Config,
    engine: &Options,
    member: &Member,
    lobby: &Lobby,
) -> Result<(Identity, bool), ServeError> {
    let dir = &config.data_dir;
    let known = Identity::read(env, dir).map_err(|detail| misconfigured("data_dir", detail))?;
    let mut is_first = known.is_some_and(|known| known.node == cluster::FIRST_NODE);
    let found = || {
        let (env, dir, engine) = (env.clone(), dir.clone(), engine.clone());
        let (name, member) = (config.cluster_id, member.clone());
        tokio::task::spawn_blocking(move || cluster::found(&env, &dir, name, &member, &engine))
    };
    let identity = match known {
        // Complete a bootstrap that a crash may have interrupted.
        Some(_) if is_first => found().await.map_err(io::Error::other)??,
        Some(known) => known,
        None => {
            warn_if_above_database(env, dir)?;
            Identity::check_claim(env, dir).map_err(|detail| misconfigured("data_dir", detail))?;
            let joined = if config.join.is_empty() {
                None
            } else {
                if firn_replica::adopt::is_adoptable(env, dir)? {
                    let detail = "there is a database in data_dir, which joining a cluster would discard: use \
                        an empty directory";
                    return Err(misconfigured("join", detail.into()));
                }
                let requested_id = (config.node_id != 0).then_some(config.node_id);
                let joined = cluster::join::join(&config.join, member, requested_id, lobby).await;
                joined.map_err(|detail| misconfigured("join", detail))?
            };
            match joined {
                Some(joined) => {
                    let written = joined.write(env, dir);
                    written.map_err(|detail| misconfigured("data_dir", detail))?;
                    joined
                }
                None if config.init_cluster => {
                    is_first = true;
                    found().await.map_err(io::Error::other)??
                }
                None => {
                    let detail = format!(
                        "{} is not a cluster node yet: pass --init-cluster to bootstrap a new cluster, or \
                         --join with the address of a member",
                        dir.display()
                    );
                    return Err(misconfigured("peer_addr", detail));
                }
            }
        }
    };
    if let Some(wanted) = config.cluster_id
        && wanted != identity.cluster
    {
        let detail = format!("{} belongs to cluster {}", dir.display(), identity.cluster);
        return Err(misconfigured("cluster_id", detail));
    }
    if config.node_id != 0 && config.node_id != identity.node {
        let detail = format!("{} is node {}", dir.display(), identity.node);
        return Err(misconfigured("node_id", detail));
    }
    Ok((identity, is_first))
}

fn engine_options(config: &Config) -> Options {
    Options {
        memory_bytes: usize::try_from(config.memory_bytes).unwrap_or(usize::MAX),
        background_threads: BACKGROUND_THREADS,
        changefeed_bytes: match (&config.backup.to, &config.peer_addr) {
            // Log records that were not backed up before the last shutdown must survive recovery.
            (Some(_), None) => config.changefeed_bytes.max(config.backup.log_bytes),
            _ => config.changefeed_bytes,
        },
        changefeed_age: config.changefeed_age,
        ..Options::default()
    }
}

/// Loads the client-facing TLS certificates, if configured.
fn certificates(env: &Env, config: &Config) -> Result<Option<Arc<Tls>>, ServeError> {
    let files = config.door_tls();
    let loaded = files.map(|files| Tls::load_for_doors(env, files));
    let loaded = loaded.transpose();
    loaded.map_err(|error| misconfigured("tls_cert", error.to_string()))
}

/// Makes the data directory a cluster node, as a server with this configuration would, without starting it. Blocks.
///
/// # Errors
/// As for [`Server::start`], or an advertised address has port 0.
pub fn prepare_node(config: &Config) -> Result<Identity, ServeError> {
    // Start logging first: joining may wait for other nodes, and logs why.
    logging::start(config)?;
    config.validate().map_err(ServeError::Config)?;
    let Some(peer) = &config.peer_addr else {
        return Err(misconfigured(
            "peer_addr",
            "this setting is required for a cluster node".into(),
        ));
    };
    let member = config.member(peer, &config.http, config.resp.as_deref());
    for (setting, address) in [
        ("peer_addr", &member.address),
        ("http", &member.http),
        ("resp", &member.resp),
    ] {
        if address.ends_with(":0") {
            let detail =
                "port 0 is not allowed here, because the port must be advertised to other nodes";
            return Err(misconfigured(setting, detail.into()));
        }
    }
    let env = Env::os(BACKGROUND_THREADS);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let engine = engine_options(config);
    let tls = certificates(&env, config)?;
    let lobby = Lobby::new(&env, config, &member.address, tls);
    let identified = async {
        // Respond to other bootstrapping nodes, unless a server already has the address.
        let listener = match config.join.is_empty() {
            true => None,
            false => prepare("http", &config.http, config).await.ok(),
        };
        let listener = listener.and_then(|socket| socket.listen().ok());
        let identified = Box::pin(identify(&env, config, &engine, &member, &lobby));
        lobby.beside(listener.as_ref(), identified).await
    };
    let (identity, _) = runtime.block_on(identified)?;
    Ok(identity)
}

/// Starts the cluster node. `told` builds the advertised addresses from the peer address that `wiring` binds. While a
/// new node waits to join, the HTTP socket already listens and reports that state.
async fn start_node(
    env: &Env,
    config: &Config,
    engine: Options,
    (peer_addr, wiring): (&String, &dyn Wiring),
    told: impl Fn(&str) -> Member,
    (http, tls): (Bound, Option<Arc<Tls>>),
) -> Result<(Cluster, Bound), ServeError> {
    let bound = wiring.bind(peer_addr).map_err(|cause| ServeError::Bind {
        setting: "peer-addr",
        address: peer_addr.clone(),
        cause,
    })?;
    let member = told(&bound);
    let known = Identity::read(env, &config.data_dir);
    let known = known.map_err(|detail| misconfigured("data_dir", detail))?;
    let lobby = Lobby::new(env, config, &member.address, tls);
    let is_new = known.is_none();
    let starting = start_as(env, config, engine, wiring, member, (&lobby, is_new));
    let starting = Box::pin(starting);
    if known.is_some() || config.join.is_empty() {
        return Ok((starting.await?, http));
    }
    let listener = http.listen().map_err(|cause| ServeError::Bind {
        setting: "http",
        address: config.http.clone(),
        cause,
    })?;
    let cluster = lobby.beside(Some(&listener), starting).await?;
    Ok((cluster, Bound::Listens(listener)))
}

/// Upgrades a new cluster to the newest format version once it has three members. It has no data from older builds, and
/// upgrading on first need might happen years later, when a node is down. A cluster bootstrapped by an older build is
/// upgraded only on the operator's request or when required.
async fn upgrade_when_complete(node: firn_replica::Node) {
    use firn_replica::Replicator as _;
    const COMPLETE: usize = 3;
    while node.level() < firn_replica::formats::NEWEST {
        tokio::time::sleep(Duration::from_secs(1)).await;
        if node.leads() && node.status().membership.nodes.len() >= COMPLETE {
            // Fails while any member runs an older build.
            let _ = node.upgrade().await;
        }
    }
}

async fn start_as(
    env: &Env,
    config: &Config,
    engine: Options,
    wiring: &dyn Wiring,
    member: Member,
    (lobby, is_new): (&Lobby, bool),
) -> Result<Cluster, ServeError> {
    let dir = &config.data_dir;
    let (identity, is_first) = identify(env, config, &engine, &member, lobby).await?;
    let network = wiring.connect(env, identity, dir);
    let network = network.map_err(|detail| misconfigured("peer_addr", detail))?;
    let cache = usize::try_from(config.memory_bytes / 8).unwrap_or(usize::MAX);
    let options = NodeOptions {
        engine,
        timing: config.timing(),
        log_bytes: config.cluster_log_bytes,
        request_timeout: config.request_timeout,
        log: LogStoreOptions {
            segment_bytes: (config.cluster_log_bytes / 4).clamp(1 << 20, 64 << 20),
            cache_bytes: cache.min(64 << 20),
            ..LogStoreOptions::default()
        },
        ..NodeOptions::new(identity.node, dir)
    };
    let log_env = Env {
        // One thread fsyncs while the other prepares the next segment.
        exec: Arc::new(ThreadPool::new(2)),
        ..env.clone()
    };
    let env = env.clone();
    let who = (
        identity,
        Here::new(config, member.clone()),
        lobby.ask().clone(),
    );
    let starting =
        tokio::task::spawn_blocking(move || cluster::start(env, log_env, options, who, network));
    let cluster = starting.await.map_err(io::Error::other)??;
    if is_first {
        cluster.begin_alone(member).await?;
    }
    // An existing cluster may have been bootstrapped by an older build, and the operator may want to roll back.
    if is_first && is_new {
        tokio::spawn(upgrade_when_complete(cluster.node().clone()));
    }
    Ok(cluster)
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
    // Register for SIGHUP before opening the database, so that a signal during startup is handled afterwards. With
    // nothing to reload, SIGHUP keeps its default action and ends the process.
    let hangups = match (config.peer_tls(), config.door_tls(), &config.users_file) {
        (None, None, None) => None,
        _ => Some(signal(SignalKind::hangup())?),
    };
    tokio::pin!(shutdown);
    // Startup must be interruptible, because a node may wait a long time for its peers.
    let server = tokio::select! {
        biased;
        () = &mut shutdown => return Ok(()),
        server = Box::pin(Server::start(config)) => server?,
    };
    let config = &server.config;
    let auth = if !server.core.access().is_known() {
        "pending (waiting for the cluster's users)"
    } else if server.core.access().is_on() {
        "on"
    } else if config.insecure || config.no_access_control {
        "off"
    } else {
        "off (loopback only)"
    };
    for note in &config.notes {
        tracing::warn!("{note}");
    }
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
        auth,
        "listening on {scheme}://{}",
        server.http_addr()
    );
    if let Some(cluster) = &server.cluster {
        let Identity { cluster, node } = cluster.identity();
        tracing::info!(node, %cluster, "running as a cluster node");
    }
    if let Some(hangups) = hangups {
        let doors = server.tls.as_ref().map(Arc::downgrade);
        let nodes = server.cluster.as_ref().map(Arc::downgrade);
        let nodes = nodes.filter(|_| config.peer_tls().is_some());
        let users = config
            .users_file
            .clone()
            .map(|path| (path, server.core.clone()));
        tokio::spawn(reload_on_sighup(hangups, doors, nodes, users));
    }
    let mut line = format!("ready http={}", server.http_addr());
    for (site, listen) in server.sites[1..].iter().zip(&config.dialect) {
        let (name, address) = (&listen.speech, site.address);
        tracing::info!("listening on {scheme}://{address} with dialect {name}");
        line.push_str(&format!(" {name}={address}"));
    }
    if let Some(address) = server.resp_addr() {
        line.push_str(&format!(" resp={address}"));
    }
    line.push_str(&format!(" data_dir={}\n", config.data_dir.display()));
    logging::announce(line)?;
    server.run(shutdown).await
}

/// Reloads the users file and the client and peer certificates on each SIGHUP.
async fn reload_on_sighup(
    mut hangups: Signal,
    doors: Option<Weak<Tls>>,
    nodes: Option<Weak<Cluster>>,
    users: Option<(PathBuf, Core)>,
) {
    while hangups.recv().await.is_some() {
        if let Some((path, core)) = &users {
            match credentials::book(path) {
                Ok(book) => {
                    core.access().set(book);
                    tracing::info!("reloaded users from {}", path.display());
                }
                Err(error) => {
                    tracing::error!("cannot reload users, keeping the previous ones: {error}")
                }
            }
        }
        if let Some(doors) = doors.as_ref().and_then(Weak::upgrade) {
            let renew = move || doors.reload().map_err(|error| error.to_string());
            renewed("clients", renew).await;
        }
        if let Some(nodes) = nodes.as_ref().and_then(Weak::upgrade) {
            renewed("other nodes", move || nodes.network().renew()).await;
        }
    }
}

/// Reloads the certificates for connections with `whom`, and logs the result.
async fn renewed(whom: &str, renew: impl FnOnce() -> Result<(), String> + Send + 'static) {
    let renewing = tokio::task::spawn_blocking(renew).await;
    match renewing.unwrap_or_else(|error| Err(error.to_string())) {
        Ok(()) => tracing::info!("reloaded certificates for new connections with {whom}"),
        Err(error) => tracing::error!(
            "cannot reload certificates for {whom}, keeping the previous ones: {error}"
        ),
    }
}

/// Entry point for the binary: starts logging and a runtime, and serves until SIGTERM or SIGINT. Blocks.
///
/// # Errors
/// As [`run`].
pub fn main(config: Config) -> Result<(), ServeError> {
    logging::start(&config)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .thread_name("firn-http")
        .enable_all()
        .build()?;
    let ended = runtime.block_on(run(config, termination()));
    // Tasks that are still running have already had `drain_timeout`.
    runtime.shutdown_timeout(CUT_TIMEOUT);
    logging::flush();
    ended
}

/// Resolves on the first SIGTERM or SIGINT. A second signal then exits the process at once, with the exit code 128 plus
/// the signal number.
pub async fn termination() {
    let kinds = [SignalKind::terminate(), SignalKind::interrupt()];
    let (Ok(mut terminate), Ok(mut interrupt)) = (signal(kinds[0]), signal(kinds[1])) else {
        // Without handlers, the signals keep their default action.
        return std::future::pending().await;
    };
    // Reuse the streams for both signals, so that a second one right after the first is not lost.
    let mut next = async move || {
        tokio::select! {
            _ = terminate.recv() => kinds[0].as_raw_value(),
            _ = interrupt.recv() => kinds[1].as_raw_value(),
        }
    };
    let first = next().await;
    tracing::info!(
        signal = first,
        "shutting down; send the signal again to exit immediately"
    );
    tokio::spawn(async move {
        let second = next().await;
        tracing::warn!("exiting immediately");
        logging::flush();
        std::process::exit(128 + second);
    });
}

/// Loads the users and, on a cluster node, polls for changes.
async fn load_users(core: &Core, dir: &Path) -> Result<(), ServeError> {
    /// Polling interval, which bounds the delay before a change made on another node applies here.
    const POLL_INTERVAL: Duration = Duration::from_millis(500);
    async fn look(core: &Core) -> firn_service::error::Result<bool> {
        let users = core.clone();
        core.blocking(move || users.refresh_access()).await
    }
    // A restarted node uses its stored users until it has caught up. A new node has none yet.
    if core.has_state()
        && let Err(error) = look(core).await
        && !core.is_node()
    {
        tracing::error!("the users cannot be read, so only the administrator can log in: {error}");
        core.access().close();
    }
    if core.access().is_known() && core.access().is_on() && !core.access().has_administrator() {
        let secret = credentials::administrator(dir);
        let secret = secret.map_err(|what| misconfigured("data_dir", what))?;
        core.access().set_administrator(secret);
    }
    if !core.is_node() {
        return Ok(());
    }
    let core = core.clone();
    tokio::spawn(async move {
        while !core.is_draining() {
            if !core.access().is_known() && core.read_point(false, None).await.is_err() {
                tokio::time::sleep(POLL_INTERVAL / 10).await;
                continue;
            }
            if let Err(error) = look(&core).await {
                tracing::debug!(%error, "cannot refresh users");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    Ok(())
}

/// Returns the dialect handler for a listener, or `None` for the native API. Creates the dialect's namespace if it does
/// not exist.
async fn speaker(
    config: &Config,
    door: &Arc<Door>,
    speech: Speech,
) -> Result<Option<Arc<Speaker>>, ServeError> {
    let Some(dialect) = speech.dialect else {
        return Ok(None);
    };
    let (service, namespace) = (door.core.serve(Caller::ANYBODY), speech.namespace);
    if service.is_node() {
        // Creating the namespace requires a leader, so retry in the background.
        let name = namespace.clone();
        tokio::spawn(async move {
            while let Err(error) = service.create_namespace(&name).await {
                if !error.code.is_transient() {
                    let detail = error.detail;
                    tracing::error!(detail, "cannot create the dialect's namespace {name:?}");
                    return;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    } else {
        let made = service.create_namespace(&namespace).await;
        made.map_err(|error| {
            let detail = format!("namespace {namespace:?}: {}", error.detail);
            misconfigured("dialect", detail)
        })?;
    }
    let numbers = config.dialects.clone();
    let speaker = Speaker::new(dialect, namespace, numbers, config.dialect_user.as_deref());
    Ok(Some(Arc::new(speaker)))
}

/// Accepts the next connection from any listener. The polling order rotates with `turn`, so that a flood on one
/// listener does not starve the others.
async fn accept(sites: &[Site], turn: usize) -> (io::Result<(TcpStream, SocketAddr)>, &Site) {
    std::future::poll_fn(|cx| {
        let (later, first) = sites.split_at(turn % sites.len());
        for site in first.iter().chain(later) {
            if let Poll::Ready(accepted) = site.listener.poll_accept(cx) {
                return Poll::Ready((accepted, site));
            }
        }
        Poll::Pending
    })
    .await
}

/// With at most this many CPUs, the cluster node's thread also serves client connections.
const FEW_PROCESSORS: usize = 2;

/// Returns the runtime that serves connections: the current one, or the node's.
///
/// Nearly every request on a cluster node involves the node's thread. With spare CPUs, other threads work in parallel
/// with it. Without them, a handoff gains nothing and costs two thread wakeups: a fifth of the cost of a read on two
/// CPUs.
fn connection_runtime(cluster: Option<&Cluster>, home: Home) -> Handle {
    let processors = std::thread::available_parallelism().map_or(usize::MAX, NonZero::get);
    let at_node = match home {
        Home::Suited => processors <= FEW_PROCESSORS,
        Home::Runtime => false,
        Home::Node => true,
    };
    let sockets = cluster.map(|cluster| cluster.network().sockets());
    let node = sockets.flatten().filter(|_| at_node);
    node.unwrap_or_else(Handle::current)
}

/// Moves a socket to the runtime `home`.
fn move_to(home: &Handle, stream: TcpStream) -> io::Result<TcpStream> {
    if home.id() == Handle::current().id() {
        return Ok(stream);
    }
    let stream = stream.into_std()?;
    let _there = home.enter();
    TcpStream::from_std(stream)
}

/// Checks the listen addresses against the bind policy, without binding them. Returns a note for each host that does
/// not resolve here, because it may resolve on the machine that will run the server.
///
/// # Errors
/// An address is reachable from other machines without the required protection.
pub fn check_addresses(config: &Config) -> Result<Vec<String>, ConfigError> {
    let mut notes = Vec::new();
    let listeners = config
        .dialect
        .iter()
        .map(|listen| ("dialect", &listen.address));
    let resp = config.resp.iter().map(|address| ("resp", address));
    for (setting, wanted) in [("http", &config.http)]
        .into_iter()
        .chain(listeners)
        .chain(resp)
    {
        match std::net::ToSocketAddrs::to_socket_addrs(wanted.as_str()) {
            Err(error) => notes.push(format!(
                "{setting}: cannot resolve {wanted} on this machine: {error}"
            )),
            Ok(found) => {
                for address in found.take(1) {
                    exposure::check((setting, wanted), address, config)?;
                }
            }
        }
    }
    Ok(notes)
}

/// Binds a socket to `wanted`, if the bind policy allows the address.
async fn prepare(
    setting: &'static str,
    wanted: &str,
    config: &Config,
) -> Result<Bound, ServeError> {
    let failed = |cause| ServeError::Bind {
        setting,
        address: wanted.to_owned(),
        cause,
    };
    let mut addresses = tokio::net::lookup_host(wanted).await.map_err(failed)?;
    let Some(address) = addresses.next() else {
        return Err(failed(io::Error::new(
            io::ErrorKind::NotFound,
            "the host has no address",
        )));
    };
    exposure::check((setting, wanted), address, config).map_err(ServeError::Config)?;
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    };
    let socket = socket.map_err(failed)?;
    socket.set_reuseaddr(true).map_err(failed)?;
    socket.bind(address).map_err(failed)?;
    Ok(Bound::Silent(socket))
}

/// What a connection needs to serve each protocol.
#[derive(Clone)]
struct Builders {
    http1: http1::Builder,
    config: Arc<Config>,
    grpc: Arc<GrpcDoor>,
}

async fn serve_connection(
    builders: Builders,
    (stream, peer, _place): (TcpStream, SocketAddr, Place),
    (door, speaker, handshake): (Arc<Door>, Option<Arc<Speaker>>, Arc<Handshake>),
    pace: Pace,
    mut phase: watch::Receiver<Phase>,
    alive: mpsc::Sender<()>,
) {
    let begun = tokio::select! {
        biased;
        begun = handshake.begin(stream) => begun,
        () = reached(&mut phase, Phase::Draining) => return,
    };
    let stream = match begun {
        Ok(stream) => stream,
        Err(error) => return door.metrics.handshake_failed(&error),
    };
    let user = speaker.as_ref().and_then(|speaker| speaker.user.clone());
    let guest = Arc::new(Guest::stranger(&door, stream.certified(), user));
    let activity = Arc::new(Activity::of(peer.ip(), stream.certified()));
    let mut io = Guarded::new(stream, Arc::clone(&activity), pace, door.core.clone());
    let protocol = match &speaker {
        // Dialects support only HTTP/1.
        Some(_) => Ok(Protocol::Http1),
        None => tokio::select! {
            protocol = io.protocol() => protocol,
            () = reached(&mut phase, Phase::Draining) => return,
        },
    };
    let ended = match protocol {
        Err(error) => {
            tracing::debug!(%error, "connection ended");
            return;
        }
        Ok(Protocol::Http1) => {
            let (guest, activity) = (Arc::clone(&guest), Arc::clone(&activity));
            let session = Arc::new(Session::default());
            let service = service_fn(move |request| {
                let (guest, activity) = (Arc::clone(&guest), Arc::clone(&activity));
                let (speaker, session) = (speaker.clone(), Arc::clone(&session));
                async move {
                    let reply = match speaker {
                        None => guest.handle(request, activity).await,
                        Some(speaker) => speaker.handle(&guest, request, activity, &session).await,
                    };
                    Ok::<_, std::convert::Infallible>(reply)
                }
            });
            let connection = builders.http1.serve_connection(TokioIo::new(io), service);
            tokio::pin!(connection);
            tokio::select! {
                ended = connection.as_mut() => ended,
                () = reached(&mut phase, Phase::Draining) => {
                    connection.as_mut().graceful_shutdown();
                    tokio::select! {
                        ended = connection.as_mut() => ended,
                        () = reached(&mut phase, Phase::Cut) => Ok(()),
                    }
                }
            }
        }
        Ok(Protocol::Http2) => serve_http2(builders, io, guest, activity, pace, &mut phase).await,
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "connection ended");
    }
    drop(alive);
}

/// Serves an HTTP/2 connection, which multiplexes HTTP and gRPC requests.
async fn serve_http2(
    builders: Builders,
    io: Guarded,
    guest: Arc<Guest>,
    activity: Arc<Activity>,
    pace: Pace,
    phase: &mut watch::Receiver<Phase>,
) -> hyper::Result<()> {
    let replies = Arc::new(Replies::default());
    let (of_requests, grpc) = (Arc::clone(&replies), builders.grpc);
    let seen = Arc::clone(&activity);
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let (guest, grpc) = (Arc::clone(&guest), Arc::clone(&grpc));
        let (activity, replies) = (Arc::clone(&seen), Arc::clone(&of_requests));
        async move {
            let method = request.method().clone();
            let reply = if grpc::is_grpc(&request) {
                grpc.handle(&guest, request, activity)
                    .await
                    .map(AnyBody::Grpc)
            } else {
                guest.handle(request, activity).await.map(AnyBody::Http)
            };
            Ok::<_, std::convert::Infallible>(replies.adopt(&method, reply))
        }
    });
    let mut streams = multiplex::Running::default();
    let builder = multiplex::builder(&builders.config, streams.begun());
    let connection = builder.serve_connection(TokioIo::new(io), service);
    tokio::pin!(connection);
    let mut look = tokio::time::interval(pace.write.max(Duration::from_millis(1)));
    look.reset();
    let rest = tokio::time::sleep(pace.idle);
    tokio::pin!(rest);
    let mut rested = activity.rest();
    let (mut awaited, mut leaving) = (Phase::Draining, false);
    loop {
        tokio::select! {
            ended = streams.beside(connection.as_mut()) => return ended,
            () = reached(phase, awaited) => {
                if awaited == Phase::Cut {
                    return Ok(());
                }
                awaited = Phase::Cut;
                leaving = true;
                connection.as_mut().graceful_shutdown();
            }
            _ = look.tick() => {
                let stalled = replies.drop_stalled();
                if stalled > 0 {
                    tracing::debug!(stalled, "dropped replies that the client did not read in time");
                }
            }
            () = rest.as_mut() => {
                let now = activity.rest();
                let idle = now.is_some() && now == rested;
                rested = now;
                let mut next = pace.idle;
                if idle && leaving {
                    // The client got a GOAWAY and did not close in time.
                    return Ok(());
                } else if idle {
                    leaving = true;
                    connection.as_mut().graceful_shutdown();
                    next = pace.header;
                }
                rest.as_mut().reset(tokio::time::Instant::now() + next);
            }
        }
    }
}

/// Returns the response for a client that exceeds `limits.connections`.
fn too_many(config: &Config) -> String {
    let code = firn_api::code::Code::TooManyConnections;
    let detail = "too many connections (limits.connections); try again later";
    problem::raw(&firn_api::http::Problem {
        limit: Some(config.connections),
        retry_after_ms: Some(1_000),
        ..firn_api::http::Problem::new(code, detail)
    })
}
