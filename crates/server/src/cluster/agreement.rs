//! Compares this node's [settings](crate::cluster::settings) with those of the other nodes of its store.

use std::sync::{Arc, Weak};
use std::time::Duration;

use firn_common::tasks;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_service::Core;
use firn_service::agreement::{BACKUP_TO, NodeSettings};
use firn_service::error::{Error, Result};
use tokio::time::{Instant, sleep};

use crate::cluster::guard::logins::LoginFact;
use crate::cluster::{Cluster, facts};
use crate::task_health::Task;

/// The pause between two comparisons within the cluster, whose members report their settings in any case.
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two comparisons with the other shards, whose nodes must be asked.
const SHARD_INTERVAL: Duration = Duration::from_secs(10);

impl Cluster {
    /// Refuses a joining node if it lacks a setting with which this node protects the data.
    pub(crate) fn check_joiner_settings(&self, core: &Core, joiner: &NodeSettings) -> Result<()> {
        // Only the leader decides.
        self.require_leader()?;
        let own = core.store().node_settings();
        let losses = own.losses(joiner);
        if losses.is_empty() {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "the new node lacks settings that protect the cluster's data: give it {} as on the other nodes",
            losses.join(" and ")
        )))
    }

    /// Refuses to make this cluster a shard of another store if one of its nodes lacks a setting that protects that
    /// store's data. `store` has the settings of that store.
    pub(crate) fn check_store_settings(&self, core: &Core, store: &NodeSettings) -> Result<()> {
        let mut nodes = self.member_monitor.reported_settings();
        nodes.insert(self.identity.node, core.store().node_settings());
        for (node, mut settings) in nodes {
            // The store's users replace those of this cluster.
            settings.forget_stored_users();
            let losses = store.losses_of_shard(&settings);
            if !losses.is_empty() {
                return Err(Error::invalid(format!(
                    "its node {node} would not protect the store's data: give all its nodes {} as in the store",
                    losses.join(" and ")
                )));
            }
        }
        Ok(())
    }
}

/// Publishes this node's settings to the members, and marks `task` as failing while another node's settings differ. The
/// leader of shard 0 also compares the other shards. Also updates the replicated records of login settings, replaced
/// clusters and members.
pub(crate) async fn run(weak: Weak<Cluster>, core: Core, logins: LoginFact, task: Task) {
    let mut between_shards = Vec::new();
    let mut next_survey = Instant::now();
    while let Some(cluster) = weak.upgrade().filter(|_| !core.store().is_draining()) {
        let own = core.store().node_settings();
        let own_name = format!("node {}", cluster.identity.node);
        let mut differences = Vec::new();
        for (node, other) in cluster.member_monitor.reported_settings() {
            differences.extend(own.differences(&own_name, &other, &format!("node {node}")));
        }
        *cluster.member_monitor.settings.lock() = own;
        let recorded = logins.update(&cluster, &core).await;
        let (updater, reader) = (Arc::clone(&cluster), core.clone());
        let updated = tasks::spawn_blocking(move || update_lineage(&updater, &reader));
        let updated = updated.await.unwrap_or_else(|error| Err(error.to_string()));
        let is_first = core
            .shards()
            .members
            .shard_identity()
            .is_some_and(|it| it.shard == CATALOG_SHARD);
        let surveys = is_first && cluster.is_leader();
        drop(cluster);
        if !surveys {
            between_shards.clear();
        } else if Instant::now() >= next_survey {
            // Ignore an unreadable shard catalog here, because other tasks report it.
            between_shards = core
                .shards()
                .agreement
                .shard_setting_differences()
                .await
                .unwrap_or_default();
            next_survey = Instant::now() + SHARD_INTERVAL;
        }
        if differences.is_empty() {
            differences.clone_from(&between_shards);
        }
        if let Err(error) = recorded {
            task.fail(format!(
                "cannot record whether the node requires a login: {error}"
            ));
        } else if let Err(error) = updated {
            task.fail(format!("cannot read the cluster's facts: {error}"));
        } else if differences.is_empty() {
            task.skip();
        } else {
            task.fail(format!(
                "the nodes must have the same settings: {}",
                differences.join("; ")
            ));
        }
        tokio::select! {
            () = sleep(INTERVAL) => {}
            () = core.store().draining() => {}
        }
    }
}

/// Updates the replicated records of the cluster's members, its status as a clone, and the clusters that it replaced.
/// Blocks.
fn update_lineage(cluster: &Cluster, core: &Core) -> std::result::Result<(), String> {
    let is_uploader = cluster.is_leader() && core.store().node_settings().has(BACKUP_TO);
    if is_uploader
        && !cluster.is_unready()
        && let Some((key, text)) = cluster.roster_update(core)?
    {
        facts::start_write(core, key, text);
    }
    cluster.end_clone(core)?;
    cluster.update_predecessors(core)
}
