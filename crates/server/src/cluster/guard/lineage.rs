//! Maintains two replicated records (*facts*) that later members and restores need: the list of this cluster's members,
//! and its *predecessors*, which are the clusters that it has replaced.

use std::collections::BTreeSet;

use firn_backup::records;
use firn_cluster::{ClusterId, Roster};
use firn_common::tasks;
use firn_replica::Replicator;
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

/// Reads the member list of `cluster` that is recorded in the data. Blocks.
pub(crate) fn roster_of(core: &Core, cluster: ClusterId) -> Result<Roster, String> {
    let text = facts::read(core, &members_key(cluster))?.unwrap_or_default();
    Ok(serde_json::from_str(&text).unwrap_or_default())
}

impl Cluster {
    /// Merges the predecessors in this node's state file with those in the replicated record, adds the predecessors of
    /// the former, and writes the union back to both. Blocks.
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

    /// If this cluster was restored as a clone and has since replaced its original, records that it is no clone any
    /// more. It may then use the original's backups. Blocks.
    pub(crate) fn end_clone(&self, core: &Core) -> Result<(), String> {
        let replacement = self.guard.read(|it| it.decision.state.replacement.clone());
        // A replacement with a `position` is a recovery. Recovering a clone replaces only that clone, not its original.
        if self.is_unready() || replacement.is_none_or(|it| it.position.is_some()) {
            return Ok(());
        }
        let record = records::end_of_clone(&core.store().engine());
        if let Some((key, value)) = record.map_err(|error| error.to_string())? {
            let core = core.clone();
            // The result is ignored: if the write fails, the next call repeats it.
            tasks::spawn_blocking(move || {
                core.store()
                    .write_system_entry(records::NAMESPACE, (key, &value), false)
            });
        }
        Ok(())
    }

    /// Returns the key and the new text of the replicated member list, if the stored list is out of date. A restore
    /// uses the list to check whether the old members still run. Blocks.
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
