//! Compares the collections of a cluster, reached through a follower, with those of Redis.

#[path = "../it/resp_types/random.rs"]
mod random;

use crate::nodes::Cluster;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs redis-server: cargo xtask redis"]
async fn collections_through_a_follower_match_redis() {
    let cluster = Cluster::three_nodes().await;
    let follower = (cluster.leader().await + 1) % 3;
    // Each write waits for the logs to be synced, so a run is shorter than on a single server.
    random::compare(cluster.resp[follower], 4).await;
}
