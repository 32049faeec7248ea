//! Compares the collections of a single server with those of Redis.

mod random;

use crate::support::Running;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs redis-server: cargo xtask redis"]
async fn collections_match_redis() {
    let server = Running::start_with(|config| {
        config.durability = firn_engine::Durability::Buffered;
    })
    .await;
    random::compare(server.resp.unwrap(), 1).await;
    server.stop().await;
}
