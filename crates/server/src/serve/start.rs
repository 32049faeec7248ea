//! Server startup: checks the addresses, opens the database, loads the users and binds the listeners.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::tasks::spawn_blocking;
use firn_engine::Db;
use firn_io::Env;
use firn_io::stable_clock::StableClock;
use firn_peer::Tls;
use firn_service::access::Configured;
use firn_service::redis::databases::{MAX_DATABASES, database_name};
use firn_service::{Caller, Core, Parts};

use crate::backup::Backups;
use crate::blocking::Blocking;
use crate::cluster::guard::logins::LoginFact;
use crate::cluster::guard::watch::Watch;
use crate::cluster::guard::{beacon, original, standby};
use crate::cluster::{self, Cluster, NetworkBuilder, agreement, discovery};
use crate::config::Config;
use crate::config::listen::ListenerApi;
use crate::dialect::DialectHandler;
use crate::http::calls::Calls;
use crate::http::cors::AllowedOrigins;
use crate::http::{HttpFrontend, problem};
use crate::net::bind_policy;
use crate::net::handshake::{self, Handshake};
use crate::net::listen::max_connections;
use crate::net::socket::Socket;
use crate::serve::accept::{ConnectionThreads, HttpListener, connection_runtime};
use crate::serve::bind::bind_socket;
use crate::serve::dir_guard::DirGuard;
use crate::serve::early_http::EarlyHttp;
use crate::serve::error::{ServeError, misconfigured};
use crate::serve::node::{
    certificates, check_standalone, engine_options, fit_to_machine, os_env, settle_standalone,
    shard_data_warning, start_node,
};
use crate::serve::{Server, join, new_node};
use crate::task_health::TaskHealth;
use crate::tasks::{self, record_run};
use crate::telemetry::data_disk::DataDisk;
use crate::telemetry::logging::LogEvents;
use crate::telemetry::metrics::Metrics;
use crate::{credentials, resp};

impl Server {
    /// Opens the database and starts listening. During a long recovery, the HTTP address already answers
    /// health checks.
    ///
    /// # Errors
    /// The configuration is invalid, an address is unavailable, or the database or node cannot be opened.
    pub async fn start(config: Config) -> Result<Self, ServeError> {
        let config = fit_to_machine(config)?;
        let network_builder = cluster::network_builder(&config);
        Self::start_fitted(os_env(&config), config, &network_builder).await
    }

    /// Like [`Server::start`], in a custom environment such as a test's clock and disk.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub async fn start_in(env: Env, config: Config) -> Result<Self, ServeError> {
        let network_builder = cluster::network_builder(&config);
        Self::start_with_network(env, config, &network_builder).await
    }

    /// Like [`Server::start_in`], with a custom network between nodes.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub async fn start_with_network(
        env: Env,
        config: Config,
        network_builder: &dyn NetworkBuilder,
    ) -> Result<Self, ServeError> {
        Self::start_fitted(env, fit_to_machine(config)?, network_builder).await
    }

    /// Starts with a valid configuration in which no setting is `auto`.
    async fn start_fitted(
        env: Env,
        mut config: Config,
        network_builder: &dyn NetworkBuilder,
    ) -> Result<Self, ServeError> {
        new_node::check_overridden_data_dir(&env, &config).map_err(ServeError::Config)?;
        config.connections = max_connections(config.connections, env.fs.most_open_files());
        let http_socket = bind_socket("http", &config.http, &config).await?;
        let mut sockets = Vec::new();
        for listen in &config.dialect {
            let socket = bind_socket("dialect", &listen.address, &config).await?;
            let listener_api = listen.api.clone();
            let address = listen.address.clone();
            sockets.push(("dialect", socket, listener_api, address));
        }
        let resp_socket = match &config.resp {
            Some(address) => Some(bind_socket("resp", address, &config).await?),
            None => None,
        };
        let sentinel_socket = match &config.sentinel_addr {
            Some(address) => Some(bind_socket("sentinel_addr", address, &config).await?),
            None => None,
        };
        let mut bound = vec![http_socket.address()?];
        bound.extend(sentinel_socket.as_ref().map(Socket::address).transpose()?);
        bound.extend(resp_socket.as_ref().map(Socket::address).transpose()?);
        for (_, socket, ..) in &sockets {
            bound.push(socket.address()?);
        }
        let is_exposed = bound.iter().any(|address| !address.ip().is_loopback());
        let needs_credentials = bind_policy::needs_credentials(&config, is_exposed);
        let tls = certificates(&env, &config)?;
        let resp_address = resp_socket.as_ref().map(Socket::address).transpose()?;
        let early_http = EarlyHttp::new(&config, tls.clone());
        let entropy = Arc::clone(&env.entropy);
        let clients = Clients {
            http: http_socket.address()?,
            resp: resp_address,
            tls: tls.clone(),
            needs_credentials,
            early_http: &early_http,
        };
        let opening = Box::pin(open_store(env, &config, network_builder, clients));
        let served = early_http.serve_during(http_socket, opening).await;
        let (opened, http_socket) = served.map_err(|cause| ServeError::Bind {
            setting: "http",
            address: config.http.clone(),
            cause,
        })?;
        let (frontend, dir_guard) = opened?;
        let core = frontend.core.clone();
        let cluster = frontend.cluster.clone();
        let backups = frontend.metrics.backups.clone();
        let listener_api = config.http_dialect.clone();
        let address = config.http.clone();
        sockets.insert(0, ("http", http_socket, listener_api, address));
        let mut listeners = Vec::with_capacity(sockets.len());
        for (setting, socket, listener_api, address) in sockets {
            let dialect_handler = dialect_handler(&config, &frontend, listener_api).await?;
            let bind_failed = |cause| ServeError::Bind {
                setting,
                address: address.clone(),
                cause,
            };
            let listener = socket.listen().map_err(bind_failed)?;
            let address = listener.local_addr().map_err(bind_failed)?;
            let alpn = match &dialect_handler {
                Some(_) => handshake::HTTP1,
                None => handshake::HTTP,
            };
            let plain = problem::plain_to_tls();
            listeners.push(HttpListener {
                listener,
                address,
                dialect_handler,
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
                let metrics = Arc::clone(&frontend.metrics);
                let backend = (core.clone(), cluster.clone());
                let tls = tls.clone();
                Some(resp::RespFrontend::new(
                    listener, tls, backend, metrics, entropy, &config,
                ))
            }
            None => None,
        };
        let sentinel = match (sentinel_socket, &resp) {
            (Some(socket), Some(resp)) => {
                let bind_failed = |cause| ServeError::Bind {
                    setting: "sentinel_addr",
                    address: config.sentinel_addr.clone().unwrap_or_default(),
                    cause,
                };
                let listener = socket.listen().map_err(bind_failed)?;
                Some(resp.sentinel(listener, &config).map_err(bind_failed)?)
            }
            _ => None,
        };
        Ok(Self {
            config,
            core,
            cluster,
            frontend,
            listeners,
            resp,
            sentinel,
            tls,
            backups,
            dir_guard,
            connection_threads: ConnectionThreads::default(),
        })
    }
}

/// How clients reach a server that is starting.
struct Clients<'a> {
    http: SocketAddr,
    resp: Option<SocketAddr>,
    tls: Option<Arc<Tls>>,
    needs_credentials: bool,
    early_http: &'a EarlyHttp,
}

/// Recovers the database or starts the node, and loads the users. May take long.
async fn open_store(
    mut env: Env,
    config: &Config,
    network_builder: &dyn NetworkBuilder,
    clients: Clients<'_>,
) -> Result<(Arc<HttpFrontend>, Arc<DirGuard>), ServeError> {
    let tls = clients.tls;
    let needs_credentials = clients.needs_credentials;
    let configured_access = credentials::configured(config).map_err(ServeError::Config)?;
    let options = engine_options(config);
    let dir_guard = DirGuard::new(env.fs, &config.data_dir);
    env.fs = Arc::clone(&dir_guard.fs) as _;
    let tasks = TaskHealth::new(Arc::clone(&env.clock));
    let parts = Parts {
        clock: Arc::clone(&env.clock),
        fs: Arc::clone(&env.fs),
        exec: Arc::new(Blocking),
        limits: config.limits.clone(),
        durability: config.durability,
        write_delay: config.write_delay,
        // Made absolute, because this path is returned to clients, which may have another working directory.
        checkpoint_dir: std::path::absolute(config.checkpoint_dir())?,
        access: credentials::settings(config, needs_credentials).map_err(ServeError::Config)?,
        entropy: Arc::clone(&env.entropy),
    };
    let (core, cluster) = if let Some(peer_addr) = &config.peer_addr {
        let http = clients.http.to_string();
        let resp = clients.resp.map(|address| address.to_string());
        let member = |peer: &str| config.member(peer, &http, resp.as_deref());
        let network = (peer_addr, network_builder);
        let settings = cluster::settings::of(config, needs_credentials);
        let frontend = (clients.early_http, tls.clone(), &settings);
        let starting = start_node(&env, config, options, network, member, frontend, &tasks);
        let cluster = Arc::new(starting.await?);
        let node = Arc::new(cluster.node().clone());
        let core = Core::on_node(node, parts);
        configure(&core, config, configured_access);
        core.store().set_node_settings(settings);
        core.serve_forwarded();
        (core, Some(cluster))
    } else {
        // A cluster's nodes agree on their own time instead.
        let clock = StableClock::resume(Arc::clone(&env.clock), &*env.fs, &config.data_dir);
        let env_of_db = Env {
            clock: Arc::new(clock),
            ..env.clone()
        };
        let dir = config.data_dir.clone();
        check_standalone(&env, &dir)?;
        let open = move || Db::open_with(env_of_db, dir, options);
        let opening = spawn_blocking(open);
        let db = opening.await.map_err(io::Error::other)??;
        if let Some(detail) = shard_data_warning(&db, &config.data_dir)? {
            return Err(misconfigured("data_dir", detail));
        }
        settle_standalone(&env, config, &db).await?;
        let core = Core::new(db, parts);
        configure(&core, config, configured_access);
        (core, None)
    };
    dir_guard.fs.arm();
    let backups = Backups::new(&env, config, &core, cluster.as_ref());
    let backups = backups.map_err(ServeError::Config)?;
    let disk = DataDisk::new(Arc::clone(&env.fs), config.data_dir.clone());
    let metrics = Metrics::new(
        core.clone(),
        cluster.clone(),
        backups.clone(),
        Arc::clone(&tasks),
        disk,
        tls.clone(),
    );
    let events = Arc::new(LogEvents(Arc::clone(&metrics.history)));
    match &cluster {
        Some(cluster) => cluster.node().set_engine_listener(events),
        None => core.store().engine().set_listener(events),
    }
    tasks::observe_lower_crates(&tasks, &core, cluster.as_deref());
    if core.engine_stats().disk_full {
        tracing::warn!(
            "the disk is full: puts are refused until space is freed, but deletes still work"
        );
    }
    let task_core = core.clone();
    let remove = move || task_core.remove_abandoned_checkpoints();
    let removed = core.store().blocking(remove).await;
    tasks.register(tasks::CHECKPOINT_CLEANUP).record(&removed);
    load_users(&core, config, &tasks).await?;
    if let Some(cluster) = &cluster {
        if let Some(backups) = backups.as_ref().map(Arc::downgrade) {
            // Pause range moves while the backup lags: the moved keys would push changes that are not uploaded yet out
            // of the changefeed.
            let allowed = config.backup.lag.max(Duration::from_secs(5));
            core.shards().mover.set_move_gate(move || {
                let status = backups.upgrade()?.status();
                let reason = "its backup is behind by more than backup.lag; check backup.to";
                (status.sends && status.lag > allowed).then(|| reason.to_owned())
            });
        }
        start_node_tasks(&env, config, cluster, &core, &tasks).await?;
    }
    let frontend = Arc::new(HttpFrontend {
        calls: Calls::new(&core),
        core: core.clone(),
        cluster: cluster.clone(),
        metrics,
        body_timeout: config.effective_body_timeout(),
        slow_request: config.slow_request,
        local: bind_policy::is_local(config),
        allowed_origins: AllowedOrigins::of(&config.cors_origins).with_hosts_of(config),
        has_open_metrics: config.metrics_open,
        is_encrypted: tls.is_some(),
        is_clone: AtomicBool::new(false),
        started: env.clock.monotonic(),
    });
    Ok((frontend, dir_guard))
}

/// Applies the settings that must be in effect before the first request, which may come from another node.
fn configure(core: &Core, config: &Config, access: Configured) {
    core.store().access().configure(access);
    core.kv().set_database_count(config.databases as usize);
    core.kv().maxmemory().configure(config.store_bytes);
    if config.no_scripts {
        core.redis().scripts().disable();
    }
    let is_hidden = |index: &usize| {
        core.store()
            .engine()
            .namespace(&database_name(*index))
            .is_ok()
    };
    if let Some(last) = (core.kv().database_count()..MAX_DATABASES).rfind(is_hidden) {
        tracing::warn!(
            "Redis clients cannot select the namespace db{last}: to let them, set databases to at least {}",
            last + 1
        );
    }
}

/// Checks that this node is not an outdated or duplicate copy of a member, and then starts its cluster tasks.
async fn start_node_tasks(
    env: &Env,
    config: &Config,
    cluster: &Arc<Cluster>,
    core: &Core,
    tasks: &TaskHealth,
) -> Result<(), ServeError> {
    let refuse = |detail| misconfigured("data_dir", detail);
    let mut watch = Watch::new(cluster, core);
    cluster.update_predecessors(core).map_err(refuse)?;
    let logins = LoginFact::load(cluster, core).map_err(refuse)?;
    cluster.serve_admin_calls(core);
    let runtime = connection_runtime(Some(cluster), ConnectionThreads::default());
    cluster.start_shards(core, config, runtime);
    if let Err(refusal) = Box::pin(watch.confirm(cluster)).await {
        core.store().begin_drain();
        if let Err(error) = cluster.close(config.drain_timeout).await {
            tracing::warn!(%error, "cannot close the node");
        }
        return Err(refuse(refusal));
    }
    let task = tasks.register("identity_check").periodic();
    task.spawn(|task| Box::pin(watch.run(task)));
    // An error is ignored here: the task `settings_check` repeats the update, and reports its failure.
    let _ = Box::pin(logins.update(cluster, core)).await;
    let task = tasks.register("settings_check").periodic();
    task.spawn(|task| {
        Box::pin(agreement::run(
            Arc::downgrade(cluster),
            core.clone(),
            logins,
            task,
        ))
    });
    cluster.spawn_probes(tasks);
    let task = tasks.register("standby").periodic();
    task.spawn(|task| standby::run(Arc::downgrade(cluster), core.clone(), task));
    let task = tasks.register("peer_discovery").periodic();
    task.spawn(|task| discovery::run(Arc::downgrade(cluster), config.join.clone(), task));
    let task = tasks.register("member_beacon").periodic();
    task.spawn(|task| {
        Box::pin(beacon::run(
            Arc::downgrade(cluster),
            config.join.clone(),
            task,
        ))
    });
    let replacement = cluster
        .guard
        .read(|it| it.decision.state.replacement.clone());
    if let Some(replacement) = replacement.filter(|it| it.is_stated()) {
        let weak = Arc::downgrade(cluster);
        let config = Arc::new(config.clone());
        let task = tasks.register("fence_original");
        task.spawn(|task| {
            Box::pin(original::fence(
                weak,
                env.clone(),
                config,
                replacement,
                task,
            ))
        });
    }
    if !config.join.is_empty() {
        let task = tasks.register("voter_promotion");
        task.spawn(|task| join::become_voter(Arc::downgrade(cluster), config.join.clone(), task));
    }
    Ok(())
}

/// Loads the users and, on a cluster node, polls for changes.
async fn load_users(core: &Core, config: &Config, tasks: &TaskHealth) -> Result<(), ServeError> {
    /// Polling interval, which bounds the delay before a change made on another node applies here. It is half of the
    /// lease on the users, so that requests need not renew that.
    const POLL_INTERVAL: Duration = Duration::from_millis(500);
    async fn refresh_users(core: &Core) -> firn_service::error::Result<bool> {
        let users = core.clone();
        core.store()
            .blocking(move || users.store().refresh_access())
            .await
    }
    let mut needs_administrator = config.needs_admin_secret();
    // A restarted node has its stored users for the requests that need no leader. A new node has none yet.
    if core.store().has_state()
        && let Err(error) = refresh_users(core).await
        && !core.store().is_node()
    {
        tracing::error!("the users cannot be read, so only the administrator can log in: {error}");
        core.store().access().fail_closed();
        needs_administrator = true;
    }
    let access = core.store().access();
    if needs_administrator && access.is_loaded() && access.is_on() && !access.has_administrator() {
        let secret = credentials::administrator(&config.data_dir);
        let secret = secret.map_err(|detail| misconfigured("data_dir", detail))?;
        core.store().access().set_administrator(secret);
    }
    if !core.store().is_node() {
        return Ok(());
    }
    let core = core.clone();
    let task = tasks.register("user_refresh").periodic();
    task.spawn(|task| async move {
        while !core.store().is_draining() {
            if !core.store().access().is_loaded()
                && core.store().read_barrier(false, None).await.is_err()
            {
                task.skip();
                tokio::time::sleep(POLL_INTERVAL / 10).await;
                continue;
            }
            record_run(&task, &core, &refresh_users(&core).await);
            let renew_lease = async {
                if core.store().has_replicated_users() {
                    core.store().renew_users_lease().await;
                }
            };
            tokio::join!(renew_lease, tokio::time::sleep(POLL_INTERVAL));
        }
    });
    Ok(())
}

/// Returns the dialect handler for a listener, or `None` for the native API. Creates the dialect's namespace if it does
/// not exist.
async fn dialect_handler(
    config: &Config,
    frontend: &Arc<HttpFrontend>,
    listener_api: ListenerApi,
) -> Result<Option<Arc<DialectHandler>>, ServeError> {
    let Some(dialect) = listener_api.dialect else {
        return Ok(None);
    };
    let service = frontend.core.serve(Caller::UNRESTRICTED);
    let namespace = listener_api.namespace;
    if service.store().is_node() {
        // Creating the namespace requires a leader, so retry in the background.
        let name = namespace.clone();
        let task = frontend.metrics.tasks.register("dialect_namespace");
        task.spawn(|task| async move {
            while let Err(error) = service.create_namespace(&name).await {
                if !error.code.is_transient() && error.code != Code::OutcomeUnknown {
                    let detail = error.detail;
                    return task.fail(format!(
                        "cannot create the dialect's namespace {name:?}: {detail}"
                    ));
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    } else {
        let created = service.create_namespace(&namespace).await;
        created.map_err(|error| {
            let detail = format!("namespace {namespace:?}: {}", error.detail);
            misconfigured("dialect", detail)
        })?;
    }
    let dialect_limits = config.dialects.clone();
    let dialect_handler = DialectHandler::new(
        dialect,
        namespace,
        dialect_limits,
        config.dialect_user.as_deref(),
    );
    Ok(Some(Arc::new(dialect_handler)))
}
