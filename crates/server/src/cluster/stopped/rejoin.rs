//! Turns a node's directory into one that joins a cluster as a new node.
//!
//! # Invariants
//!
//! 1. **An erased directory never bootstraps a cluster,** and a partly erased one never starts as a node.
//! 2. Only the node's own files are deleted, and only after the copy of its data, if one is kept, is durable.
//!
//! | A crash after | Leaves | The next start |
//! |---|---|---|
//! | keeping the data | the node as it was | is that node's |
//! | moving some files of a node without HOME | its log | fails as before, until the command is repeated |
//! | storing `erasing` | the identity, and some or all data | deletes the rest |
//! | deleting the identity | a new directory | clears `erasing`, and joins |

use std::path::{Path, PathBuf};

use firn_cluster::{Identity, Reason, identity};
use firn_engine::directory::has_own_magic;
use firn_engine::{Options, filenames};
use firn_io::Env;
use firn_io::lead::Lead;
use firn_replica::data_dir::DataDir;
use firn_replica::{Error, LAG_FILE, Result};
use firn_service::data_time;

use crate::cluster::SPOOL_DIR;
use crate::cluster::stopped::copy::{NodeCopy, failed};
use crate::cluster::stopped::dir::{NodeDir, in_use, lock, open_to_leave};
use crate::offline::core_of;

/// A node's files and directories, apart from its state directories and tables. The Raft log is moved last: a directory
/// with a log but no `HOME` file refuses to start, so an interrupted move is noticed.
const NODE_FILES: [&str; 10] = [
    filenames::CURRENT,
    filenames::BALLAST,
    filenames::LOCK,
    "HOME",
    "PEERS",
    LAG_FILE,
    "snapshots",
    "incoming",
    "change-index",
    "raft",
];

/// The directory in which a node's data was set aside.
#[derive(Debug)]
pub enum Kept {
    /// A standalone database.
    Database(PathBuf),
    /// The node's raw files. Without a readable `HOME` file it is unknown which of them are current, so all are kept.
    Files(PathBuf),
}

/// Lets a stopped node join as a new one. Its data is deleted unless it `keeps_data`.
///
/// # Errors
/// The node is running; its data cannot be read; the directory cannot be changed.
pub fn rejoin(env: &Env, dir: &Path, options: &Options, keeps_data: bool) -> Result<Option<Kept>> {
    let (identity, file) = open_to_leave(env, dir)?;
    let kept = match DataDir::check(&env.fs, dir) {
        _ if file.state().is_erasing(identity) => None,
        Err(Error::Io(error)) if error.is_corruption() => {
            Some(Kept::Files(keep_files(env, dir, identity)?))
        }
        _ if keeps_data => keep_data(env, dir, identity, options)?.map(Kept::Database),
        _ => None,
    };
    erase(env, dir, file.state().is_fenced_as(Reason::Removed))?;
    Ok(kept)
}

fn keep_files(env: &Env, dir: &Path, identity: Identity) -> Result<PathBuf> {
    let fs = &*env.fs;
    let mut names = Vec::new();
    let mut states = vec![dir.to_owned()];
    for entry in fs.list(dir)? {
        if entry.is_dir && entry.name.starts_with("state-") {
            states.push(dir.join(&entry.name));
            names.push(entry.name);
        } else if !entry.is_dir && has_own_magic(fs, dir, &entry.name)? {
            names.push(entry.name);
        }
    }
    let mut locks = Vec::new();
    for path in states.iter().map(|state| state.join(filenames::LOCK)) {
        if fs.exists(&path)? {
            locks.push(fs.lock(&path).map_err(|error| in_use(dir, error))?);
        }
    }
    // The name has no timestamp, so that a repeated command continues in the same directory.
    let kept = dir.join(format!("kept-{}-{}", identity.node, identity.cluster));
    fs.create_private_dir_durable(&kept)?;
    for name in names.iter().map(String::as_str).chain(NODE_FILES) {
        if fs.exists(&dir.join(name))? {
            fs.rename(&dir.join(name), &kept.join(name))?;
            fs.sync_dir(&kept)?;
            fs.sync_dir(dir)?;
        }
    }
    Ok(kept)
}

fn keep_data(
    env: &Env,
    dir: &Path,
    identity: Identity,
    options: &Options,
) -> Result<Option<PathBuf>> {
    let Some(copy) = NodeCopy::of(env, dir, options)? else {
        return Ok(None);
    };
    let db = copy.open(env, options)?;
    // If someone starts the copy of a shard, it must not call the other shards.
    let core = core_of(&db);
    let members = &core.shards().members;
    let listed = members.listed_shards().map_err(failed)?;
    if !listed.serving.is_empty() {
        members
            .detach_restored_shard(&listed.serving)
            .map_err(failed)?;
    }
    let kept = dir.join(format!("kept-{}-{}", identity.node, env.clock.unix_ms()));
    data_time::checkpoint(&*env.fs, &db, &kept, copy.time_ms, Lead::of(db.clock()))?;
    db.close()?;
    Ok(Some(kept))
}

/// Deletes the data of a stopped node.
pub(crate) fn erase(env: &Env, dir: &Path, was_removed: bool) -> Result<()> {
    let _lock = lock(env, dir)?;
    let (identity, mut file) = open_to_leave(env, dir)?;
    file.update(&mut |state| state.begin_erasing(identity, was_removed))
        .map_err(failed)?;
    finish_erasing(env, dir).map_err(failed)
}

/// Completes [`erase`], if that has begun.
pub(crate) fn finish_erasing(env: &Env, dir: &Path) -> std::result::Result<(), String> {
    let NodeDir { identity, mut file } = NodeDir::read(env, dir)?;
    if file.state().erasing.is_none() {
        return Ok(());
    }
    if let Some(identity) = identity
        && file.state().is_erasing(identity)
    {
        DataDir::erase(&env.fs, dir).map_err(|error| error.to_string())?;
        firn_backup::spool::remove(&env.fs, &dir.join(SPOOL_DIR))
            .map_err(|error| error.to_string())?;
        file.update(&mut |state| state.forget_cluster(identity))?;
        let remove_identity = || {
            env.fs.remove_file(&dir.join(identity::FILE))?;
            env.fs.sync_dir(dir)
        };
        remove_identity().map_err(|error| error.to_string())?;
    }
    file.update(&mut |state| state.erasing = None)
}
