//! Makes a survivor or a restore the replacement of its cluster, by the rules of [`firn_cluster::replacement`].
//!
//! A crash during a recovery leaves a node that is fenced as `unfinished`, and is recovered again. A crash at the end
//! of a restore leaves a directory without a record, which replaces nothing.

use std::path::Path;

use firn_backup::records;
use firn_cluster::replacement::{Answers, Outcome};
use firn_cluster::{ClusterId, Identity, Intent, NEVER, Replacement, Roster, StateFile};
use firn_engine::{Db, Options};
use firn_io::Env;
use firn_replica::adopt::{self, Recovered};
use firn_replica::{Error, Result};

use crate::cluster::guard::{lineage, original};
use crate::cluster::stopped::copy::{briefly, failed};
use crate::cluster::stopped::dir::{NodeDir, lock, open_to_leave, store};
use crate::config::{Config, Machine};
use crate::offline::core_of;

const STANDBY_OF_SHARD: &str = "this is a standby of one shard of a sharded store. The standbys of the shards have \
    reached different times, so a store made of them could hold halves of transactions and moves. Nothing was changed. \
    Restore the store from its backups instead: see docs/guides/lost-volumes.md. `firn export --data-dir` reads the \
    standby's keys";
const STANDBY_WITHOUT_DATA: &str = "this standby has never caught up with its cluster, and may lack any write. Nothing \
    was changed. Restore the store from its backups instead: see docs/guides/lost-volumes.md";

fn ask(env: &Env, config: &Config, replacement: &Replacement) -> Result<Answers> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(failed)?;
    let answers = runtime.block_on(original::ask(env, config, replacement));
    // The lookup of a name may still be running.
    runtime.shutdown_background();
    answers.map_err(Error::InvalidArgument)
}

/// Turns the stopped node in `dir` into a single-node cluster with a new ID, which replaces the old one. See
/// [`adopt::recover`] for what can be lost. The old members are asked with the credentials in `config`.
///
/// # Errors
/// The directory is not a node, is in use, or cannot be read or written. It is a standby that cannot take over. The old
/// cluster has a quorum.
pub fn recover(
    env: &Env,
    dir: &Path,
    config: &Config,
    intent: Intent,
) -> Result<(Identity, Recovered)> {
    let options = Machine::detect().engine_options();
    let (old, mut file) = open_to_leave(env, dir)?;
    // The engine takes the lock itself, but only after files of a running node would have been removed.
    drop(lock(env, dir)?);
    let found = adopt::inspect(env, dir, old.node, &options)?;
    let mut state = file.state().clone();
    match state.standby_ms {
        Some(_) if found.is_shard => return Err(Error::InvalidArgument(STANDBY_OF_SHARD.into())),
        Some(NEVER) => return Err(Error::InvalidArgument(STANDBY_WITHOUT_DATA.into())),
        _ => {}
    }
    let position = found.last.map_or(0, |id| id.index);
    let replacement = state.plan_recovery(old.cluster, Roster::of(&found.before), position, intent);
    let locked = lock(env, dir)?;
    let answers = ask(env, config, &replacement)?;
    state
        .begin_recovery(replacement, &answers)
        .map_err(Error::InvalidArgument)?;
    store(&mut file, &state)?;
    drop(locked);
    let identity = Identity {
        cluster: ClusterId::random(env),
        ..old
    };
    identity.write(env, dir).map_err(failed)?;
    let recovered = adopt::recover(env, env, dir, identity.node, &options)?;
    state.finish_recovery();
    store(&mut file, &state)?;
    Ok((identity, recovered))
}

/// The replacement that a restored database would be. `None` if its original was no cluster.
fn plan_restore(env: &Env, dir: &Path, intent: Intent) -> Result<Option<Replacement>> {
    let options = Options {
        read_only: true,
        ..briefly(&Machine::detect().engine_options())
    };
    let db = Db::open_with(env.clone(), dir, options)?;
    let original = records::original_cluster(&db).map_err(failed)?;
    let mut replacement = None;
    if let Some(cluster) = original.and_then(|id| ClusterId::parse(&id)) {
        let members = lineage::roster_of(&core_of(&db), cluster).map_err(failed)?;
        replacement = Some(Replacement {
            cluster,
            position: None,
            members,
            intent,
            is_confirmed: false,
        });
    }
    db.close()?;
    Ok(replacement)
}

/// Makes the directories of one restored store a clone or a replacement. Returns `None` if its original was no cluster.
/// If one shard becomes a clone, all do. If one is refused, all are fenced.
///
/// # Errors
/// A directory cannot be read or written.
pub fn settle_restore(
    env: &Env,
    dirs: &[&Path],
    config: &Config,
    intent: Intent,
) -> Result<Option<Outcome>> {
    let mut plans = Vec::new();
    let mut outcomes = Vec::new();
    for dir in dirs {
        match plan_restore(env, dir, intent)? {
            Some(replacement) => {
                outcomes.push(replacement.outcome(&ask(env, config, &replacement)?, None));
                plans.push((dir, replacement));
            }
            None if intent == Intent::Clone => mark_as_clone(env, dir)?,
            None => {}
        }
    }
    let Some(outcome) = Outcome::of_store(outcomes) else {
        return Ok(None);
    };
    for (dir, replacement) in plans {
        settle(env, dir, &replacement, &outcome)?;
    }
    Ok(Some(outcome))
}

/// Asks the original of a restored database again, with the node's credentials, just before it becomes a node. After
/// that, only Raft may write to it, and it can no longer become a clone.
pub(crate) fn settle_before_bootstrap(env: &Env, config: &Config) -> Result<()> {
    let dir = &config.data_dir;
    let NodeDir { identity, file } = NodeDir::read(env, dir).map_err(failed)?;
    let Some(replacement) = file
        .state()
        .pending_replacement()
        .filter(|_| identity.is_none())
    else {
        return Ok(());
    };
    let outcome = replacement.outcome(&ask(env, config, replacement)?, config.cluster_id);
    if let Some(warning) = outcome.warning() {
        tracing::warn!("{warning}");
    }
    settle(env, dir, replacement, &outcome)
}

fn settle(env: &Env, dir: &Path, replacement: &Replacement, outcome: &Outcome) -> Result<()> {
    if matches!(outcome, Outcome::Clone(_)) {
        mark_as_clone(env, dir)?;
    }
    let mut file = StateFile::open(&env.fs, dir, None).map_err(failed)?;
    file.update(&mut |state| state.settle(replacement.clone(), outcome))
        .map_err(failed)
}

fn mark_as_clone(env: &Env, dir: &Path) -> Result<()> {
    let db = Db::open_with(
        env.clone(),
        dir,
        briefly(&Machine::detect().engine_options()),
    )?;
    records::mark_as_clone(&db).map_err(failed)?;
    Ok(db.close()?)
}
