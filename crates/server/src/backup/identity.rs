//! Keeps the identity of a store right for manual backups and checkpoints, also on a server without `backup.to`.

use std::sync::Arc;

use firn_backup::records::{self, Home, Identity, Provenance};
use firn_io::Env;
use firn_replica::data_dir::DataDir;
use firn_service::Core;
use firn_service::data_time::CheckpointOrigin;
use tokio::runtime::Handle;

use crate::backup::store::ServerStore;
use crate::cluster::{Cluster, facts};
use crate::config::Config;

/// Where this server's store is.
pub(super) fn home(env: &Env, config: &Config, cluster: Option<&Cluster>) -> Home {
    let directory = Home::directory(&config.data_dir);
    let Some(cluster) = cluster else {
        return directory;
    };
    // Without an incarnation, the store's ID is random.
    let data_dir =
        DataDir::open_read_only(Arc::clone(&env.fs), &config.data_dir).unwrap_or_default();
    let incarnation = data_dir.map_or(0, |it| it.incarnation());
    // The directory may have been converted from a standalone store.
    directory.converted_to_cluster(cluster.identity().cluster.0, incarnation)
}

/// Makes each checkpoint give the store an identity first, so that the backups of all its checkpoints count as one
/// store. Without continuous backups, which do that themselves, also gives a copy of a store its own identity.
pub(super) fn install(
    env: &Env,
    config: &Config,
    core: &Core,
    cluster: Option<&Arc<Cluster>>,
    home: Home,
) {
    let cluster = cluster.map(Arc::downgrade).unwrap_or_default();
    let env = env.clone();
    let has_shipper = config.backup.to.is_some();
    let store_of = |core: &Core| ServerStore {
        core: core.clone(),
        cluster: None,
    };
    // A node cannot write before it has a leader, so it is checked at its first checkpoint.
    if !has_shipper
        && !core.store().is_node()
        && let Err(error) = records::separate_copy(&*core.store().engine(), &env, &home)
    {
        tracing::warn!(%error, "cannot give this copy of a store its own ID");
    }
    core.set_checkpoint_hook(Arc::new(move |core| {
        if let Some(cluster) = cluster.upgrade()
            && !catch_up(&cluster, core)
        {
            return stale_origin(&cluster, core, &home);
        }
        let store = store_of(core);
        let separated = if has_shipper {
            Ok(())
        } else {
            records::separate_copy(&store, &env, &home)
        };
        let identity = separated.and_then(|()| records::ensure_identity(&store, &env, &home));
        // A store that rejects writes can still be backed up.
        if let Err(error) = &identity {
            tracing::warn!(%error, "cannot give the store an ID; the checkpoint has none");
        }
        // A follower may not have applied these writes yet.
        is_current(core);
        let file = provenance_file(core, identity.ok().map(|(identity, _)| identity), None);
        CheckpointOrigin {
            time_ms: env.clock.unix_ms(),
            file,
        }
    }));
}

/// The origin of a checkpoint of a node that is cut off, and so can write nothing. Blocks.
fn stale_origin(cluster: &Cluster, core: &Core, home: &Home) -> CheckpointOrigin {
    let time_ms = cluster.data_time_ms();
    let identity = records::identity(&core.store().engine(), home).unwrap_or_default();
    CheckpointOrigin {
        time_ms,
        file: provenance_file(core, identity, Some(time_ms)),
    }
}

/// The file that tells `firn backup` whose data a checkpoint has, if anything is known. Blocks.
fn provenance_file(
    core: &Core,
    identity: Option<Identity>,
    stale_since_ms: Option<u64>,
) -> Option<(&'static str, Vec<u8>)> {
    let provenance = Provenance {
        identity,
        stale_since_ms,
        originals: records::originals(&core.store().engine()).unwrap_or_default(),
    };
    (provenance != Provenance::default()).then(|| (records::IDENTITY_FILE, provenance.encode()))
}

/// Waits until this server has all acknowledged writes. Returns whether it has. Blocks.
fn is_current(core: &Core) -> bool {
    !core.store().is_node()
        || Handle::current()
            .block_on(core.store().metadata_barrier())
            .is_ok()
}

/// Like [`is_current`], and also records whom a restore must ask.
fn catch_up(cluster: &Cluster, core: &Core) -> bool {
    if !is_current(core) {
        return false;
    }
    if let Ok(Some((key, text))) = cluster.roster_update(core)
        && let Err(error) = facts::write(core, &key, &text)
    {
        tracing::warn!(
            error,
            "cannot record the cluster's members in the checkpoint"
        );
    }
    true
}
