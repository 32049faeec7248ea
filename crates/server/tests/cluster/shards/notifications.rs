//! Keyspace notifications for HTTP writes over shards.

use firn_testkit::resp::{Reply, ok};
use firn_testkit::server::Store;
use firn_testkit::wait::eventually;
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn http_writes_are_announced_once_in_every_shard() {
    let store = Store::split_at_m([1, 1]).await;
    let mut resp = store.resp((0, 0)).await;
    let mut subscribers = Vec::new();
    for at in store.all_nodes() {
        let mut subscriber = store.resp(at).await;
        subscriber.line("PSUBSCRIBE __keyevent@0__:*").await;
        subscribers.push(subscriber);
        let mut publisher = store.resp(at).await;
        eventually("the node reaches the other shard", async || {
            publisher.line("PUBSUB NUMPAT").await == Reply::Int(1)
        })
        .await;
    }
    assert_eq!(
        resp.line("CONFIG SET notify-keyspace-events EAn").await,
        ok()
    );
    for at in store.all_nodes() {
        eventually("the node has the setting", async || {
            store.core(at).redis().notify_flags() != 0
        })
        .await;
        store.put(at, "z", "1").await;
        let ops = json!([
            {"op": "put", "key": "a", "value": "1"},
            {"op": "delete", "key": "missing"},
            {"op": "delete", "key": "z"},
        ]);
        let reply = store.post(at, "/v1/batch", json!({ "ops": ops })).await;
        assert_eq!(reply.status, 200, "{}", reply.text());
        store
            .post(at, "/v1/command", json!(["DEL", "a", "z"]))
            .await;
        resp.line("PUBLISH __keyevent@0__:end mark").await;
        for subscriber in &mut subscribers {
            for expected in [
                "new z", "set z", "new a", "set a", "del z", "del a", "end mark",
            ] {
                let push = subscriber.reply().await;
                let event = format!("{} {}", push.items()[2].text(), push.items()[3].text());
                assert_eq!(event, format!("__keyevent@0__:{expected}"));
            }
        }
    }
}
