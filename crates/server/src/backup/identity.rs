//! Keeps the identity of a store right for manual backups and checkpoints, also on a server without `backup.to`.

use std::sync::Arc;

use firn_backup::records::{self, Home};
use firn_io::Env;
use firn_service::Core;

use crate::backup::store::ServerStore;
use crate::cluster::Cluster;
use crate::config::Config;

/// Where this server's store is.
pub(super) fn home(config: &Config, cluster: Option<&Cluster>) -> Home {
    let directory = Home::directory(&config.data_dir);
    match cluster {
        // The directory may have been converted from a standalone store.
        Some(cluster) => directory.converted_to_cluster(cluster.identity().cluster),
        None => directory,
    }
}

/// Makes each checkpoint give the store an identity first, so that the backups of all its checkpoints count as one
/// store. Without continuous backups, which do that themselves, also gives a copy of a store its own identity.
pub(super) fn install(env: &Env, config: &Config, core: &Core, home: Home) {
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
        let store = store_of(core);
        let separated = if has_shipper { Ok(()) } else { records::separate_copy(&store, &env, &home) };
        match separated.and_then(|()| records::ensure_identity(&store, &env, &home)) {
            Ok((identity, _)) => Some((records::IDENTITY_FILE, identity.encode())),
            // A store that rejects writes can still be backed up.
            Err(error) => {
                tracing::warn!(%error, "cannot give the store an ID; the checkpoint is made without one");
                None
            }
        }
    }));
}
