//! Keeps a node that restarts without its login settings from opening the store.
//!
//! A node whose settings require a login leaves a [note](crate::cluster::notes). If it starts with that note and
//! without those settings, it serves no client. It still votes and replicates. The note is removed, and the node serves
//! again, once the store has users of its own, or once every other node says that it requires no login either.
//!
//! A node that has never required a login keeps serving, so that logins can be introduced node by node.

use firn_replica::Replicator;
use firn_service::Core;
use firn_service::standing::Exclusion;

use crate::cluster::Cluster;
use crate::cluster::notes::{Note, Notes};

const NOTE_TEXT: &str =
    "This node has required a login. Delete this file only if anyone may use the store.";

/// The state of the guard on one node.
#[derive(Debug)]
pub(crate) struct LoginGuard {
    notes: Notes,
    /// Whether the note exists.
    is_noted: bool,
}

impl LoginGuard {
    /// Excludes the node if it has lost its login settings. Call it before the node serves clients. Blocks.
    pub(crate) fn load(core: &Core, notes: Notes) -> Result<Self, String> {
        let is_noted = notes.read(Note::Login)?.is_some();
        if is_noted && !core.store().node_settings().configures_login() {
            let reason = format!(
                "this node has required a login before and now has no setting for one, so it serves nothing: restart \
                 it with password_file, users_file or access_control as before. To let anyone use the \
                 store, restart all its nodes without those settings, or stop this one and delete {}",
                notes.path(Note::Login).display()
            );
            core.store()
                .standing()
                .set(Exclusion::LoginLost, Some(reason));
        }
        Ok(Self { notes, is_noted })
    }

    /// Writes or removes the note, and ends the exclusion when that is safe.
    pub(crate) async fn update(&mut self, cluster: &Cluster, core: &Core) -> Result<(), String> {
        let own = core.store().node_settings();
        if own.configures_login() {
            if !self.is_noted {
                self.notes.save(Note::Login, Some(NOTE_TEXT.into())).await?;
                self.is_noted = true;
            }
        } else if self.is_noted && (own.has_stored_users() || are_others_open(cluster, core).await)
        {
            core.store().standing().set(Exclusion::LoginLost, None);
            self.notes.save(Note::Login, None).await?;
            self.is_noted = false;
        }
        Ok(())
    }
}

/// Whether every other node of the store has said that it admits anyone.
async fn are_others_open(cluster: &Cluster, core: &Core) -> bool {
    // Until then the node may not know that it is a shard.
    if core
        .store()
        .standing()
        .reason(Exclusion::Unconfirmed)
        .is_some()
    {
        return false;
    }
    if core.store().is_sharded() {
        return core.shards().agreement.are_all_shards_open().await;
    }
    let members = cluster.node.status().membership.nodes;
    let mut reported = cluster.member_monitor.reported_settings();
    reported.insert(cluster.identity.node, core.store().node_settings());
    let is_open = |node| {
        reported
            .get(node)
            .is_some_and(|settings| settings.is_open())
    };
    !members.is_empty() && members.keys().all(is_open)
}
