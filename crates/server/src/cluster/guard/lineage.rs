//! The facts that later members and later restores need: a cluster's predecessors, and its members.

use std::collections::BTreeSet;

use firn_backup::records;
use firn_cluster::{ClusterId, Roster};
use firn_replica::{Replicator, tasks};
use firn_service::Core;

use crate::cluster::{Cluster, facts};

fn predecessors_key(cluster: ClusterId) -> String {
    format!("predecessors/{cluster}")
}

fn members_key(cluster: ClusterId) -> String {
    format!("members/{cluster}")
}

fn predecessors_of(core: &Core, cluster: ClusterId) -> Result<BTreeSet<ClusterId>, String> {
    let text = facts::read(core, &predecessors_key(cluster))?.unwrap_or_default();
    Ok(text
        .split_whitespace()
        .filter_map(ClusterId::parse)
        .collect())
}

/// The members of `cluster`, as a copy of its data names them. Blocks.
pub(crate) fn roster_of(core: &Core, cluster: ClusterId) -> Result<Roster, String> {
    let text = facts::read(core, &members_key(cluster))?.unwrap_or_default();
    Ok(serde_json::from_str(&text).unwrap_or_default())
}

impl Cluster {
    /// Gives the node's state and the fact the predecessors that either has, and theirs. Blocks.
    pub(crate) fn update_predecessors(&self, core: &Core) -> Result<(), String> {
        let own = self.identity.cluster;
        let fact = predecessors_of(core, own)?;
        let stored = self.guard.read(|it| it.decision.state.predecessors.clone());
        let mut all = &fact | &stored;
        for id in &stored {
            all.extend(predecessors_of(core, *id)?);
        }
        all.remove(&own);
        if all != fact && !self.is_unready() {
            let text = Vec::from_iter(all.iter().map(ClusterId::to_string)).join(" ");
            facts::start_write(core, predecessors_key(own), text);
        }
        if all != stored {
            self.guard
                .observe(&mut |state, _| state.predecessors.clone_from(&all));
        }
        Ok(())
    }

    /// Lets a restore that was a clone use the backups of its original, once it has replaced that. Blocks.
    pub(crate) fn end_clone(&self, core: &Core) -> Result<(), String> {
        let replacement = self.guard.read(|it| it.decision.state.replacement.clone());
        // The recovery of a clone replaces only that clone.
        if self.is_unready() || replacement.is_none_or(|it| it.position.is_some()) {
            return Ok(());
        }
        let record = records::end_of_clone(&core.store().engine());
        if let Some((key, value)) = record.map_err(|error| error.to_string())? {
            let core = core.clone();
            // The next call finds out whether this has succeeded.
            tasks::spawn_blocking(move || {
                core.store()
                    .write_system_entry(records::NAMESPACE, (key, &value), false)
            });
        }
        Ok(())
    }

    /// The key and the text of the fact from which a restore learns whom to ask, if that is out of date. Blocks.
    pub(crate) fn roster_update(&self, core: &Core) -> Result<Option<(String, String)>, String> {
        let own = self.identity.cluster;
        let roster = Roster::of(&self.node.status().membership);
        if roster == roster_of(core, own)? {
            return Ok(None);
        }
        let text = serde_json::to_string(&roster).map_err(|error| error.to_string())?;
        Ok(Some((members_key(own), text)))
    }
}
