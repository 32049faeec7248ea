//! The versions of a key grow, also when its namespace is dropped and created again.

use firn_api::code::Code;
use firn_testkit::server::{At, Store, retry};
use serde_json::{Value, json};

const KEY: &str = "/v1/ns/shop/keys/k";

async fn create(store: &Store, at: At) {
    let service = store.service(at);
    retry("create", async || service.create_namespace("shop").await).await;
}

/// Writes the key through the node of `shard`, and returns its version.
async fn put(store: &Store, shard: usize) -> u64 {
    let put = store.send((shard, 0), "PUT", KEY, &[], b"v").await;
    assert_eq!(put.status, 204, "{}", put.text());
    put.header("kv-version").unwrap().parse().unwrap()
}

/// Moves the namespace to shard 1, and gives the key a version that shard 0 is far from.
async fn put_far_ahead(store: &Store) -> u64 {
    store.move_range("shop", "a", "", 1).await;
    let operation = |number| json!({"op": "put", "key": format!("f{number}"), "value": ""});
    let operations: Vec<Value> = (0..500).map(operation).collect();
    let batch = json!({"ops": operations});
    let written = store.post((1, 0), "/v1/ns/shop/batch", batch).await;
    assert_eq!(written.status, 200, "{}", written.text());
    put(store, 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_that_is_created_again_uses_no_version_twice() {
    let mut store = Store::start(&[1, 1]).await;
    create(&store, (0, 0)).await;
    for at in [(0, 0), (1, 0)] {
        let old = put_far_ahead(&store).await;
        store.service(at).drop_namespace("shop").await.unwrap();
        create(&store, at).await;
        let new = put(&store, 0).await;
        assert!(new > old, "version {new} after {old}, through {at:?}");
    }

    // The shard misses the drop, and shard 0 has not seen its last versions.
    let old = put_far_ahead(&store).await;
    store.stop_shard(1).await;
    let dropped = store.service((0, 0)).drop_namespace("shop").await;
    assert_eq!(dropped.unwrap_err().code, Code::OutcomeUnknown);
    store.start_shard(1).await;
    create(&store, (0, 0)).await;
    let new = put(&store, 0).await;
    assert!(new > old, "version {new} after {old}");
    let check = store.service((0, 0)).check_shards().await.unwrap();
    assert_eq!(check.problems, [""; 0]);
}
