//! Through a follower too, large results are written in chunks and large replies stream.

#[path = "../it/memory/checks.rs"]
mod checks;

use crate::nodes::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn large_copies_are_complete_through_a_follower() {
    let cluster = Cluster::configured(checks::set_limits, |_| {}).await;
    let mut client = cluster.resp((cluster.leader().await + 1) % 3).await;
    checks::check_copies_are_complete(&mut client).await;
}
