//! The health of the shards of a store, for `/v1/status` and `/v1/shards`.
//!
//! Every node of a cluster summarizes its cluster as a [`ShardHealth`] with each sample of the history. Other shards
//! get the leader's summary, in JSON. Different releases exchange it: new fields need a default.

use firn_api::shards::{ShardHealth, ShardSummary};
use firn_api::status::{ClusterHealth, ClusterState, DiskSpace};
use firn_common::tasks::join_all;
use firn_service::Core;

use crate::backup::Backups;

/// Sets what this node tells other shards about its cluster.
pub(crate) fn publish(core: &Core, cluster: ClusterHealth, backups: Option<&Backups>) {
    let disks = cluster.members.iter().filter_map(|member| member.disk);
    let mut health = ShardHealth::default();
    health.fullest_disk = disks.min_by_key(|disk: &DiskSpace| disk.free_bytes);
    health.state = cluster.state;
    health.summary = cluster.summary;
    health.failures_tolerated = cluster.failures_tolerated;
    health.backup = backups.map(|backups| backups.status().body());
    health.restore_point = backups.and_then(Backups::restore_point);
    // Serializing a plain struct cannot fail.
    core.shards()
        .admin
        .set_health_report(serde_json::to_vec(&health).unwrap_or_default().into());
}

/// Asks the shards that are reachable for their health.
pub(crate) async fn add_to(core: &Core, shards: &mut [ShardSummary]) {
    let reachable = shards.iter_mut().filter(|shard| shard.error.is_none());
    let asked = reachable.map(|shard| async move {
        let report = core.shards().admin.health_report(shard.shard).await;
        shard.health = report.and_then(|report| serde_json::from_slice(&report).ok());
    });
    join_all(asked).await;
}

/// Keeps a cluster from looking healthy while shards of its store are down.
pub(crate) fn include_shards_down(cluster: &mut ClusterHealth, down: &[u16]) {
    let shards = match down {
        [] => return,
        [shard] => format!("Shard {shard} is down or out of reach: requests for its keys fail."),
        [others @ .., last] => {
            let others: Vec<String> = others.iter().map(u16::to_string).collect();
            let others = others.join(", ");
            format!(
                "Shards {others} and {last} are down or out of reach: requests for their keys fail."
            )
        }
    };
    if cluster.state == ClusterState::Healthy {
        cluster.state = ClusterState::Degraded;
    }
    cluster.summary = format!("{shards} In this node's shard: {}", cluster.summary);
}
