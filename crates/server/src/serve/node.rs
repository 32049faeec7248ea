//! Checks the data directory, determines the identity of a cluster node and starts the node.

use std::io;
use std::path::Path;
use std::sync::Arc;

use firn_cluster::{Identity, Settings, StateFile};
use firn_common::tasks;
use firn_engine::formats::PAGED;
use firn_engine::{Compression, Db, Options};
use firn_io::Env;
use firn_io::exec::ThreadPool;
use firn_peer::{Tls, Voting};
use firn_replica::log_store::LogStoreOptions;
use firn_replica::shard::ShardState;
use firn_replica::{Member, NodeOptions};
use firn_service::agreement::NodeSettings;

use crate::cluster::discovery::{self, OwnAddresses};
use crate::cluster::guard::original;
use crate::cluster::guard::removal::{self, Membership};
use crate::cluster::http_client::NodeClient;
use crate::cluster::{self, Cluster, NetworkBuilder, Origin, stopped};
use crate::config::{Config, ConfigError, Machine};
use crate::credentials;
use crate::retention::Policy;
use crate::serve::bind::bind_socket;
use crate::serve::bootstrap::Bootstrap;
use crate::serve::early_http::EarlyHttp;
use crate::serve::error::{ServeError, misconfigured};
use crate::serve::new_node;
use crate::task_health::TaskHealth;
use crate::telemetry::logging;

/// Resolves when the cluster node has failed permanently. Never resolves on a standalone server.
pub(super) async fn node_failed(cluster: Option<Arc<Cluster>>) -> String {
    match cluster {
        Some(cluster) => cluster.failed().await,
        None => std::future::pending().await,
    }
}

/// Rejects a cluster node's directory for standalone use: the server would see it as empty or miss its newest writes.
pub(super) fn check_standalone(env: &Env, dir: &Path) -> Result<(), ServeError> {
    let stored = Identity::read(env, dir).map_err(|detail| misconfigured("data_dir", detail))?;
    if let Some(Identity { cluster, node }) = stored {
        let detail = format!(
            "{} is node {node} of cluster {cluster}: start it with --peer-addr (peer_addr), as before; a \
             standalone server would not see all of the node's data",
            dir.display()
        );
        return Err(misconfigured("data_dir", detail));
    }
    new_node::check_data_dir(env, dir)
}

/// If the database in `dir` is one shard of a sharded store, for example after a restore, returns why it must not be
/// served or changed on its own.
///
/// # Errors
/// The shard's state cannot be read.
pub fn shard_data_warning(db: &Db, dir: &Path) -> firn_engine::Result<Option<String>> {
    let state = ShardState::load(db)?.filter(|state| !state.is_disabled);
    Ok(state.map(|state| {
        format!(
            "{} holds shard {} of the sharded store {:016x}, which has only a part of the store's keys: start it as a \
             cluster (firn serve --peer-addr ADDR --init-cluster), connect the shards with `firn shards add`, and \
             use --server",
            dir.display(),
            state.identity.shard,
            state.identity.store
        )
    }))
}

/// Returns the directory's identity, after bootstrapping or joining a cluster if it has none. Meanwhile it listens on
/// the peer address, if there is a `network_builder`.
async fn identify(
    env: &Env,
    config: &Config,
    engine: &Options,
    member: &Member,
    bootstrap: &Bootstrap,
    network_builder: Option<&dyn NetworkBuilder>,
) -> Result<Identity, ServeError> {
    let dir = &config.data_dir;
    let refuse = |detail| misconfigured("data_dir", detail);
    let Some(identity) = Identity::read(env, dir).map_err(refuse)? else {
        let has_database = new_node::check(env, config)?;
        new_node::test_disk(env, config)?;
        let mut doorbell = None;
        if let Some(network_builder) = network_builder {
            let bound = network_builder.doorbell(env).await;
            doorbell = bound.map_err(|detail| misconfigured("peer_addr", detail))?;
        }
        let new = (member, has_database);
        return new_node::identify(env, config, engine, new, bootstrap, doorbell).await;
    };
    check_identity(env, config, identity)?;
    if identity.node == cluster::FIRST_NODE {
        return new_node::found_cluster(env, config, engine, member).await;
    }
    Ok(identity)
}

/// Checks that the node in the data directory may start with this configuration.
pub(super) fn check_identity(
    env: &Env,
    config: &Config,
    identity: Identity,
) -> Result<(), ServeError> {
    let dir = &config.data_dir;
    let refuse = |detail| misconfigured("data_dir", detail);
    let file = StateFile::open(&env.fs, dir, Some(identity)).map_err(refuse)?;
    if let Some(fence) = file.state().refusal() {
        return Err(refuse(fence.to_string()));
    }
    if let Some(wanted) = config.cluster_id
        && !wanted.accepts(identity.cluster)
    {
        let detail = format!(
            "{} belongs to cluster {}. If it is the right directory, as after a recovery, set that ID",
            dir.display(),
            identity.cluster
        );
        return Err(misconfigured("cluster_id", detail));
    }
    if config.node_id != 0 && config.node_id != identity.node {
        let detail = format!("{} is node {}", dir.display(), identity.node);
        return Err(misconfigured("node_id", detail));
    }
    Ok(())
}

/// Gives a value to each setting that is `auto`, logs those values with their source, and validates the result.
pub(super) fn fit_to_machine(mut config: Config) -> Result<Config, ServeError> {
    let machine = Machine::detect();
    let derived = config.fit(&machine);
    config.validate().map_err(ServeError::Config)?;
    if !derived.is_empty() {
        let limit = match &machine.memory {
            Some(limit) => format!(
                "{}MiB of memory ({})",
                limit.bytes >> 20,
                limit.source.display()
            ),
            None => "an unknown amount of memory".to_owned(),
        };
        tracing::info!(
            "defaults for {} CPUs and {limit}: {}",
            machine.cpus,
            derived.join(" ")
        );
    }
    for note in &config.notes {
        tracing::warn!("{note}");
    }
    Ok(config)
}

/// If the node has spare threads, it applies log entries up to this size inline. A larger entry takes longer to apply
/// than to hand to another thread.
const INLINE_APPLY_BYTES_WITH_THREADS: usize = 4 << 10;

fn background_threads(config: &Config) -> usize {
    usize::try_from(config.background_threads).unwrap_or(usize::MAX)
}

/// The real disk and clock, with the configured background threads.
pub(super) fn os_env(config: &Config) -> Env {
    Env::os(background_threads(config))
}

pub(super) fn engine_options(config: &Config) -> Options {
    Options {
        memory_bytes: usize::try_from(config.memory_bytes).unwrap_or(usize::MAX),
        background_threads: background_threads(config),
        bottom_compression: Some(config.compression),
        // `auto` is the highest number. The task of `retention` lowers it.
        changefeed_bytes: match (&config.backup.to, &config.peer_addr) {
            // Log records that were not backed up before the last shutdown must survive recovery.
            (Some(_), None) => config.changefeed_bytes.max(config.backup.log_bytes),
            _ => config.changefeed_bytes,
        },
        changefeed_age: Policy::of(config).longest_age(),
        ..Options::default()
    }
}

/// Loads the client-facing TLS certificates, if configured.
pub(super) fn certificates(env: &Env, config: &Config) -> Result<Option<Arc<Tls>>, ServeError> {
    let files = config.client_tls();
    let loaded = files.map(|files| Tls::load_for_listeners(env, files));
    let loaded = loaded.transpose();
    loaded.map_err(|error| misconfigured("tls_cert", error.to_string()))
}

/// Makes the data directory a cluster node, as a server with this configuration would, without starting it. Blocks.
///
/// # Errors
/// As for [`Server::start`](super::Server::start), or an advertised address has port 0.
pub fn prepare_node(config: &Config) -> Result<Identity, ServeError> {
    // Start logging first: joining may wait for other nodes, and logs why.
    logging::start(config)?;
    let config = &fit_to_machine(config.clone())?;
    let Some(peer) = &config.peer_addr else {
        return Err(misconfigured(
            "peer_addr",
            "this setting is required for a cluster node".into(),
        ));
    };
    let member = config.member(peer, &config.http, config.resp.as_deref());
    let member = discovery::complete(member);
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
    let env = os_env(config);
    new_node::check_overridden_data_dir(&env, config).map_err(ServeError::Config)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let engine = engine_options(config);
    let tls = certificates(&env, config)?;
    let bootstrap = Bootstrap::new(&env, config, &member.address, tls);
    let identified = async {
        // Respond to other bootstrapping nodes, unless a server already has the address.
        let listener = if config.join.is_empty() {
            None
        } else {
            bind_socket("http", &config.http, config).await.ok()
        };
        let listener = listener.and_then(|socket| socket.listen().ok());
        let identified = Box::pin(identify(&env, config, &engine, &member, &bootstrap, None));
        bootstrap.serve_during(listener.as_ref(), identified).await
    };
    runtime.block_on(identified)
}

/// Starts the cluster node. `advertised_member` builds the advertised addresses from the peer address that
/// `network_builder` binds. While a new node waits to join, `http` reports that state.
pub(super) async fn start_node(
    env: &Env,
    config: &Config,
    engine: Options,
    (peer_addr, network_builder): (&String, &dyn NetworkBuilder),
    advertised_member: impl Fn(&str) -> Member,
    (http, tls, settings): (&EarlyHttp, Option<Arc<Tls>>, &NodeSettings),
    tasks: &TaskHealth,
) -> Result<Cluster, ServeError> {
    finish_erasing(env, config).await?;
    let bound = network_builder
        .bind(peer_addr)
        .map_err(|cause| ServeError::Bind {
            setting: "peer-addr",
            address: peer_addr.clone(),
            cause,
        })?;
    let member = advertised_member(&bound);
    let stored = Identity::read(env, &config.data_dir);
    let stored = stored.map_err(|detail| misconfigured("data_dir", detail))?;
    let bootstrap = Bootstrap::new(env, config, &member.address, tls);
    bootstrap.set_settings(settings);
    let is_new = stored.is_none();
    let starting = identify_and_start(
        env,
        config,
        engine,
        network_builder,
        member,
        (&bootstrap, is_new),
        tasks,
    );
    let starting = Box::pin(starting);
    if stored.is_some() || config.join.is_empty() {
        return starting.await;
    }
    http.while_joining(&bootstrap, starting).await
}

/// Deletes the rest of a removed node's data, if a crash has interrupted that.
async fn finish_erasing(env: &Env, config: &Config) -> Result<(), ServeError> {
    let env = env.clone();
    let dir = config.data_dir.clone();
    let erasing = tasks::spawn_blocking(move || {
        if let Err(error) = stopped::remove_abandoned_copy(&env, &dir) {
            tracing::warn!(%error, "cannot remove the files of an interrupted export");
        }
        stopped::finish_erasing(&env, &dir)
    });
    let erased = erasing.await.map_err(io::Error::other)?;
    erased.map_err(|detail| misconfigured("data_dir", detail))
}

/// Prepares a single server's database, if that is a checkpoint or a restore.
pub(super) async fn settle_standalone(
    env: &Env,
    config: &Config,
    db: &Db,
) -> Result<(), ServeError> {
    let env = env.clone();
    let config = config.clone();
    let db = db.clone();
    let settling = tasks::spawn_blocking(move || stopped::settle_standalone(&env, &config, &db));
    Ok(settling.await.map_err(io::Error::other)??)
}

/// Reads the node's state file. If the node is to replace another cluster and has not run yet, checks again that the
/// old cluster is gone. A new node skips that check, which it has just made.
async fn open_state(
    env: &Env,
    config: &Config,
    identity: Identity,
    is_new: bool,
) -> Result<StateFile, String> {
    let mut file = StateFile::open(&env.fs, &config.data_dir, Some(identity))?;
    if !is_new && let Some(replacement) = file.state().pending_replacement() {
        let answers = original::ask(env, config, replacement).await?;
        file.update(&mut |state| state.check_original(&answers))?;
    }
    if let Some(fence) = file.state().refusal() {
        return Err(fence.to_string());
    }
    if let Some(replacement) = file.state().pending_replacement() {
        tracing::warn!(
            "this cluster replaces the cluster {}, and stops its nodes on contact, even if they were only cut off",
            replacement.cluster
        );
    }
    Ok(file)
}

async fn identify_and_start(
    env: &Env,
    config: &Config,
    engine: Options,
    network_builder: &dyn NetworkBuilder,
    member: Member,
    (bootstrap, is_new): (&Bootstrap, bool),
    tasks: &TaskHealth,
) -> Result<Cluster, ServeError> {
    let dir = &config.data_dir;
    let own_addresses = OwnAddresses::new(config, member);
    let member = own_addresses.to_advertise(None);
    let identified = identify(
        env,
        config,
        &engine,
        &member,
        bootstrap,
        Some(network_builder),
    );
    let identity = Box::pin(identified).await?;
    let file = open_state(env, config, identity, is_new).await;
    let file = file.map_err(|detail| misconfigured("data_dir", detail))?;
    let is_first = identity.node == cluster::FIRST_NODE;
    let network = network_builder.connect(env, identity, dir);
    let network = network.map_err(|detail| misconfigured("peer_addr", detail))?;
    if !is_new {
        // A restarted node does not vote until the members' answers show whether its directory, or theirs, is an old
        // copy.
        network.set_voting(Voting::Suspended);
    }
    let cache = usize::try_from(config.memory_bytes / 8).unwrap_or(usize::MAX);
    // Keep the segments small, because a start reads the last ones completely.
    let segment_bytes = (config.cluster_log_bytes / 4).clamp(1 << 20, 16 << 20);
    let defaults = NodeOptions::new(identity.node, dir);
    let options = NodeOptions {
        engine,
        inline_apply_bytes: if config.peer_threads() > 0 {
            INLINE_APPLY_BYTES_WITH_THREADS
        } else {
            defaults.inline_apply_bytes
        },
        timing: config.timing(),
        log_bytes: config.cluster_log_bytes,
        request_timeout: config.request_timeout,
        queue_bytes: config.max_queue_bytes().min(defaults.queue_bytes as u64) as usize,
        write_delay: config.write_delay,
        comparison_interval: config.cluster_check_interval,
        comparison_rate: config.cluster_check_rate,
        log: LogStoreOptions {
            segment_bytes,
            // Keep several spare segments: a purge of the log frees many at once, and a reused segment needs no
            // zero-filling.
            spare_segments: (config.cluster_log_bytes / segment_bytes).clamp(4, 12) as usize,
            cache_bytes: cache.min(64 << 20),
            ..LogStoreOptions::default()
        },
        ..defaults
    };
    let log_env = Env {
        // One thread writes and fsyncs while the other prepares the next segment.
        exec: Arc::new(ThreadPool::named("firn-raft-log", 2)),
        ..env.clone()
    };
    let fs = Arc::clone(&env.fs);
    let env = env.clone();
    let settings = Settings {
        identity,
        cluster_id: config.cluster_id,
        has_join: !config.join.is_empty(),
        is_standby: config.standby,
    };
    let origin = Origin {
        settings,
        file,
        is_new,
        own_addresses,
        client: bootstrap.client().clone(),
    };
    let starting =
        tasks::spawn_blocking(move || cluster::start(env, log_env, options, origin, network));
    let cluster = starting.await.map_err(io::Error::other)??;
    if let Err(warning) = new_node::check_bootstrap(&*fs, config) {
        tracing::warn!("{warning}");
    }
    if is_first && !cluster.node().has_discarded_data() {
        cluster.init_single_node(member).await?;
        let upgraded = cluster.upgrade_if_new().await;
        tasks.register("format_upgrade").record(&upgraded);
        cluster.replace_wildcard_address().await;
    }
    let version = cluster.node().format_version();
    if config.compression == Compression::Zstd && version < PAGED {
        tracing::warn!(
            "compression is zstd, which needs format version {PAGED}, but this node has version {version} and \
             writes LZ4 until the cluster is upgraded: run `firn cluster upgrade` once all nodes run this release"
        );
    }
    Ok(cluster)
}

/// Checks that a node with this configuration can join its cluster again after a removal.
///
/// # Errors
/// It has no address to join, or a fixed ID.
pub fn check_rejoin(config: &Config) -> Result<(), ConfigError> {
    if config.join.is_empty() || config.node_id != 0 {
        return Err(ConfigError {
            origin: "--cluster-rejoin".into(),
            detail: "a removed node joins under a new ID: set join, and omit node_id".into(),
        });
    }
    Ok(())
}

/// Deletes the data of a node that its cluster has removed, so that it starts as a new node of that cluster. Returns
/// what the cluster has said; a directory that is no node yet counts as a member.
pub(super) async fn prepare_rejoin(config: &mut Config) -> Result<Membership, ServeError> {
    check_rejoin(config).map_err(ServeError::Config)?;
    let env = Env::os(1);
    let dir = config.data_dir.clone();
    let refuse = |detail| misconfigured("data_dir", detail);
    let Some(identity) = Identity::read(&env, &dir).map_err(refuse)? else {
        return Ok(Membership::Member);
    };
    check_identity(&env, config, identity)?;
    let token = credentials::join_token(config).map_err(ServeError::Config)?;
    let client = NodeClient::new(certificates(&env, config)?, token.as_deref());
    let membership = removal::ask(&client, &config.join, identity).await;
    if membership == Membership::Removed {
        tracing::warn!(
            node = identity.node,
            "this node was removed from the cluster: deleting its data, to join as a new node"
        );
        let erasing = tasks::spawn_blocking(move || stopped::erase(&env, &dir, true));
        erasing
            .await
            .map_err(io::Error::other)?
            .map_err(|error| refuse(error.to_string()))?;
        config.cluster_id = Some(identity.cluster);
    }
    Ok(membership)
}
