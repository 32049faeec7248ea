//! Makes a new directory a cluster node, by joining a cluster or by bootstrapping one.
//!
//! **Whatever can be checked is checked before the cluster is asked,** because admission may remove the member that had
//! this node's address, and leaves a learner behind. That covers the directory, its disk, the peer address with its
//! certificates, `cluster_id` and `node_id`.
//!
//! A node is admitted only if:
//!
//! * It can write to its directory, load its peer certificates and listen on its peer address.
//! * The cluster has the ID in `cluster_id`, or was bootstrapped with that value. `--join` must lead to only one such
//!   cluster with a leader, and no other one may expect a node at its peer address. It listens there for half a second
//!   first.
//! * The leader reaches it at its advertised peer address.
//! * It has the settings that protect the cluster (see `docs/cluster.md`).
//!
//! A crash after admission and before the identity is written leaves a learner that never connects. The next start
//! replaces it, because it has the same addresses.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_cluster::{Fence, Identity, Reason, StateFile};
use firn_common::tasks;
use firn_engine::Options;
use firn_engine::filenames::CURRENT;
use firn_io::Env;
use firn_io::fs::Fs;
use firn_io::fs::scratch::ScratchDir;
use firn_peer::Doorbell;
use firn_replica::Member;
use firn_replica::data_dir::DataDir;
use tokio::time::sleep;

use crate::backup::new_cluster::NewCluster;
use crate::cluster::{self, FIRST_NODE, stopped};
use crate::config::{Config, ConfigError};
use crate::serve::bootstrap::Bootstrap;
use crate::serve::error::{ServeError, misconfigured};
use crate::serve::join;

/// The directory of an unfinished restore in its target.
const RESTORE_SCRATCH: &str = ".restoring";
/// The file in which a node lists the peers that it has met.
const PEERS: &str = "PEERS";
/// The file that tests a new node's disk, and its size.
const DISK_TEST: &str = "FIRN-DISK-TEST";
const DISK_TEST_BYTES: usize = 64 << 10;
/// How often a node that waits to join checks whether it has heard of an existing cluster, in order to save that fact.
const EVIDENCE_INTERVAL: Duration = Duration::from_millis(250);

/// Whether `dir` holds a standalone database or the data of a node.
fn is_database(fs: &dyn Fs, dir: &Path) -> Result<bool, String> {
    if firn_engine::directory::is_node(fs, dir).map_err(|error| error.to_string())? {
        return Ok(true);
    }
    fs.exists(&dir.join(CURRENT))
        .map_err(|error| error.to_string())
}

/// Refuses to create a database in a directory that holds an unfinished restore, or the restored shards of a store. The
/// new database would be empty, and would take the writes meant for the restored store.
fn check_restore_target(fs: &dyn Fs, dir: &Path) -> Result<(), String> {
    let failed = |error: firn_io::Error| error.to_string();
    if !fs.exists(dir).map_err(failed)? || is_database(fs, dir)? {
        return Ok(());
    }
    let shown = dir.display();
    let entries = fs.list(dir).map_err(failed)?;
    if entries.iter().any(|entry| entry.name == RESTORE_SCRATCH) {
        return Err(format!(
            "{shown} is the target of a restore that has not finished: run `firn restore` again, or name another \
             directory"
        ));
    }
    for entry in entries.iter().filter(|entry| entry.is_dir) {
        let number = entry.name.strip_prefix("shard-");
        if number.is_some_and(|number| number.parse::<u16>().is_ok())
            && is_database(fs, &dir.join(&entry.name))?
        {
            return Err(format!(
                "{shown} holds the shards of a sharded store, such as {}, and no database of its own: start each \
                 shard's directory as a cluster (firn serve --data-dir {shown}/shard-0 --peer-addr ADDR \
                 --init-cluster), and connect them with `firn shards add`",
                entry.name
            ));
        }
    }
    Ok(())
}

/// Checks a directory in which a database may be created. Returns a warning if a subdirectory already has a database,
/// which suggests that the path is incomplete.
///
/// # Errors
/// The directory cannot be read, or is the target of a restore. The message says what to do.
pub fn check_new_database(fs: &dyn Fs, dir: &Path) -> Result<Option<String>, String> {
    check_restore_target(fs, dir)?;
    let inner = firn_engine::directory::below(fs, dir).map_err(|error| error.to_string())?;
    Ok(inner.map(|inner| {
        format!(
            "{} holds no database, so a new one is created; an existing database is in {}",
            dir.display(),
            inner.display()
        )
    }))
}

/// [`check_new_database`] for a server, which logs the warning.
pub(super) fn check_data_dir(env: &Env, dir: &Path) -> Result<(), ServeError> {
    let checked = check_new_database(&*env.fs, dir);
    if let Some(warning) = checked.map_err(|detail| misconfigured("data_dir", detail))? {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Refuses to create a store in `FIRN_DATA_DIR` while the configuration file names another directory.
///
/// The image and the systemd unit set that variable, so the operator may not know of it. The data would then miss the
/// volume that the file names, and the next container would start empty. A store that exists already keeps opening.
pub(super) fn check_overridden_data_dir(env: &Env, config: &Config) -> Result<(), ConfigError> {
    let Some(of_file) = &config.overridden_data_dir else {
        return Ok(());
    };
    let dir = &config.data_dir;
    // If the directory cannot be read, pass: the code that opens it next reports the reason.
    let has_identity = !matches!(Identity::read(env, dir), Ok(None));
    if has_identity || is_database(&*env.fs, dir).unwrap_or(true) {
        return Ok(());
    }
    let of_file = of_file.display();
    let dir = dir.display();
    Err(ConfigError {
        origin: "data_dir".into(),
        detail: format!(
            "the configuration file says {of_file}, but FIRN_DATA_DIR overrides that with {dir}, which holds no store. \
             Nothing was created. The container image and the systemd unit set that variable. To use {of_file}, set \
             FIRN_DATA_DIR to it, and FIRN_CHECKPOINT_DIR to a directory on the same volume. To use {dir}, remove \
             data_dir from the file"
        ),
    })
}

/// Rejects `init_cluster` on a node that has peers but lists no other node in `join`. If that node lost its volume
/// while the others were down, it would start a second cluster.
///
/// # Errors
/// The settings have that combination.
pub fn check_bootstrap(fs: &dyn Fs, config: &Config) -> Result<(), ConfigError> {
    let is_own = |address: &String| {
        *address == config.http || config.advertise_http.as_ref() == Some(address)
    };
    let has_peers =
        || !config.join.is_empty() || fs.exists(&config.data_dir.join(PEERS)).unwrap_or(false);
    if config.init_cluster && config.join.iter().all(is_own) && has_peers() {
        return Err(ConfigError {
            origin: "join".into(),
            detail: "with init_cluster and no other node in join, this node starts a second, empty cluster if it loses \
                     its data while the other members are down: list all nodes in join, or remove init_cluster once \
                     the cluster exists"
                .into(),
        });
    }
    Ok(())
}

/// Bootstraps a cluster in the data directory, or completes a bootstrap that a crash has interrupted.
pub(super) async fn found_cluster(
    env: &Env,
    config: &Config,
    engine: &Options,
    member: &Member,
) -> Result<Identity, ServeError> {
    let env = env.clone();
    let config = config.clone();
    let engine = engine.clone();
    let member = member.clone();
    let found = move || {
        stopped::settle_before_bootstrap(&env, &config, &engine)?;
        cluster::bootstrap(&env, &config.data_dir, config.cluster_id, &member, &engine)
    };
    Ok(tasks::spawn_blocking(found)
        .await
        .map_err(io::Error::other)??)
}

/// Whether the directory has the downloads of an interrupted restore, which the setting `restore.store` will resume.
fn resumes_restore(env: &Env, config: &Config) -> bool {
    let scratch = config.data_dir.join(RESTORE_SCRATCH);
    config.restore.store.is_some() && env.fs.exists(&scratch).unwrap_or(false)
}

/// Sets a flag when it is dropped.
struct SetOnDrop(Arc<AtomicBool>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Before a cluster is bootstrapped in a directory without a database, restores the store if `restore.store` is set.
/// Otherwise checks that the existing backups allow an empty store.
async fn consult_backups(
    env: &Env,
    config: &Config,
    started_ms: u64,
    bootstrap: &Bootstrap,
) -> Result<(), ServeError> {
    if config.restore.store.is_some() {
        bootstrap.set_wait_reason("it is restoring the store from its backups".into());
    }
    // A signal aborts the start by dropping this future. The flag then stops the blocking restore too.
    let stopped = SetOnDrop(Arc::default());
    let new_cluster = NewCluster {
        env: env.clone(),
        config: config.clone(),
        started_ms,
        stopped: Arc::clone(&stopped.0),
    };
    let prepared = tasks::spawn_blocking(move || new_cluster.prepare()).await;
    prepared
        .map_err(io::Error::other)?
        .map_err(ServeError::Config)
}

/// Checks that the settings and the directory, which has no identity, can yield a node. Returns whether the directory
/// has a database. Writes nothing.
pub(super) fn check(env: &Env, config: &Config) -> Result<bool, ServeError> {
    let dir = &config.data_dir;
    let refuse = |detail| misconfigured("data_dir", detail);
    if !resumes_restore(env, config) {
        check_data_dir(env, dir)?;
    }
    Identity::check_claim(env, dir).map_err(refuse)?;
    if let Some(fence) = StateFile::open(&env.fs, dir, None)
        .map_err(refuse)?
        .state()
        .refusal()
    {
        return Err(refuse(fence.to_string()));
    }
    let has_database = firn_replica::adopt::is_adoptable(env, dir)?;
    if config.join.is_empty() && !config.init_cluster {
        let detail = format!(
            "{} is not a cluster node yet: pass --init-cluster to bootstrap a new cluster, or --join with the address \
             of a member",
            dir.display()
        );
        return Err(misconfigured("peer_addr", detail));
    }
    if config.join.is_empty() && config.node_id > FIRST_NODE {
        let detail = format!(
            "the node that bootstraps a cluster is node {FIRST_NODE}: omit node_id, or pass --join"
        );
        return Err(misconfigured("node_id", detail));
    }
    if has_database && !config.join.is_empty() {
        let detail = "there is a database in data_dir, which joining a cluster would discard: use an empty directory";
        return Err(misconfigured("join", detail.into()));
    }
    if let Some(old) = DataDir::open_read_only(env.fs.clone(), dir)?
        && (old.node() != FIRST_NODE || !config.join.is_empty())
    {
        return Err(refuse(format!(
            "{} has the files of node {}, but not its file {}: join with a new directory. `firn export --data-dir` \
             reads this one",
            dir.display(),
            old.node(),
            cluster::identity::FILE
        )));
    }
    Ok(has_database)
}

/// Checks that a node which is going to join can write to its directory.
pub(super) fn test_disk(env: &Env, config: &Config) -> Result<(), ServeError> {
    if config.join.is_empty() {
        return Ok(());
    }
    let path = config.data_dir.join(DISK_TEST);
    let test = || {
        env.fs.create_private_dir_durable(&config.data_dir)?;
        env.fs.write_whole(&path, &vec![b' '; DISK_TEST_BYTES])?;
        env.fs.remove_file(&path)
    };
    test().map_err(|error| misconfigured("data_dir", error.to_string()))
}

/// Gives a directory that has passed [`check`] its cluster ID and node ID, by joining or bootstrapping a cluster.
/// Meanwhile `doorbell` listens on the peer address for calls from an existing cluster.
pub(super) async fn identify(
    env: &Env,
    config: &Config,
    engine: &Options,
    (member, has_database): (&Member, bool),
    bootstrap: &Bootstrap,
    doorbell: Option<Doorbell>,
) -> Result<Identity, ServeError> {
    let refuse = |detail| misconfigured("data_dir", detail);
    let mut file = StateFile::open(&env.fs, &config.data_dir, None).map_err(refuse)?;
    let started_ms = env.clock.unix_ms();
    let found_new_cluster = async {
        if !has_database {
            consult_backups(env, config, started_ms, bootstrap).await?;
        }
        found_cluster(env, config, engine, member).await
    };
    if let Some(fence) = &file.state().fence {
        bootstrap.add_evidence(format!("{}, as `firn cluster state` shows", fence.finding));
    }
    if let Some(replacement) = file
        .state()
        .replacement
        .as_ref()
        .filter(|it| it.is_stated())
    {
        bootstrap.set_replaced(replacement.cluster);
    }
    if config.join.is_empty() {
        if doorbell.is_some() && bootstrap.has_known_port() {
            bootstrap
                .listen_during(doorbell, sleep(bootstrap.quiet_time()))
                .await;
        }
        let Some(found) = bootstrap.evidence() else {
            return found_new_cluster.await;
        };
        // Save the finding only for an empty directory. If there is a database, someone put it here on purpose, and it
        // may bootstrap a cluster once the old one is gone.
        if !has_database {
            save_evidence(&mut file, &found);
        }
        let detail = format!(
            "no cluster is bootstrapped, because {found}. If this node has lost its data, put the HTTP address of a \
             member in join. To have a separate cluster here, give it a cluster_id of its own or stop the other one, \
             run `firn cluster resume`, and start again"
        );
        return Err(misconfigured("init_cluster", detail));
    }
    let requested_id = (config.node_id != 0).then_some(config.node_id);
    let joining = join::join(&config.join, member, requested_id, bootstrap);
    let joined = tokio::select! {
        joined = bootstrap.listen_during(doorbell, Box::pin(joining)) => joined,
        never = keep_evidence(&mut file, bootstrap) => match never {},
    };
    let Some(identity) = joined.map_err(|detail| misconfigured("join", detail))? else {
        return found_new_cluster.await;
    };
    identity.write(env, &config.data_dir).map_err(refuse)?;
    file.update(&mut |state| state.fence = None)
        .map_err(refuse)?;
    if resumes_restore(env, config) {
        // This node has joined a cluster that another node has restored, so its own partial downloads are not needed.
        let removed = ScratchDir::remove_abandoned(&env.fs, &config.data_dir);
        removed.map_err(|error| refuse(error.to_string()))?;
    }
    Ok(identity)
}

/// Once this node hears of an existing cluster, saves that in its state file, so that it does not bootstrap a second
/// one even after a restart. Never returns.
async fn keep_evidence(file: &mut StateFile, bootstrap: &Bootstrap) -> Infallible {
    while bootstrap.claim().is_some() {
        sleep(EVIDENCE_INTERVAL).await;
        if let Some(found) = bootstrap.evidence() {
            save_evidence(file, &found);
            break;
        }
    }
    std::future::pending().await
}

fn save_evidence(file: &mut StateFile, found: &str) {
    let fence = Fence::new(Reason::SecondCluster, found);
    if file.state().fence.is_none()
        && let Err(error) = file.update(&mut |state| state.fence = Some(fence.clone()))
    {
        tracing::warn!("cannot record that a cluster exists: {error}");
    }
}
