//! Operating a sharded store: its routes, its metrics, and requests through every protocol.

use crate::shards::Store;

#[tokio::test(flavor = "multi_thread")]
async fn clusters_are_separate_until_they_become_shards() {
    let mut store = Store::clusters(&[3, 1], |_, _| {}).await;
    store.put((0, 2), "k", "v").await;
    assert_eq!(store.get((1, 0), "k").await, None);
    store.stop_shard(0).await;
    store.start_shard(0).await;
    store.require_login().await;
    assert_eq!(store.get((0, 1), "k").await.unwrap(), "v");
    // Nothing shows that a node could be sharded.
    for target in ["/metrics", "/v1/status"] {
        let page = store.send((0, 0), "GET", target, &[], b"").await;
        assert!(!page.text().contains("shard"), "{}", page.text());
    }
}
