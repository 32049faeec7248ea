//! Keyspace notifications for the writes of HTTP, gRPC and the dialects.

use firn_client::{Condition, PutOptions};
use firn_server::config::listen::{Listener, ListenerApi};
use firn_service::Caller;
use firn_service::request::kv::Write;
use firn_testkit::grpc::Rpc;
use firn_testkit::http::raw;
use firn_testkit::resp::{Resp, ok};
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;
use futures_util::FutureExt;
use futures_util::future::join_all;
use serde_json::{Value, json};

/// A subscriber to all key events, and a connection for commands.
struct Events {
    subscriber: Resp,
    resp: Resp,
}

impl Events {
    async fn enable(server: &Running, flags: &str) -> Self {
        let mut subscriber = Resp::connect(server.resp.unwrap()).await;
        let mut resp = Resp::connect(server.resp.unwrap()).await;
        subscriber.line("PSUBSCRIBE __key* end").await;
        subscriber.reply().await;
        let enable = ["CONFIG", "SET", "notify-keyspace-events", flags];
        assert_eq!(resp.run(&enable).await, ok());
        Self { subscriber, resp }
    }

    /// The next event, such as `0:set key`.
    async fn next(&mut self) -> String {
        let push = self.subscriber.reply().await;
        let channel = push.items()[2].text();
        let channel = channel.replace("__keyevent@", "").replace("__", "");
        format!("{channel} {}", push.items()[3].text())
    }

    /// All events of the requests that have been answered.
    async fn take(&mut self) -> Vec<String> {
        self.resp.line("PUBLISH end mark").await;
        let mut events = Vec::new();
        loop {
            match self.next().await {
                event if event == "end mark" => return events,
                event => events.push(event),
            }
        }
    }
}

async fn post(server: &Running, target: &str, body: Value) -> Value {
    let body = body.to_string();
    let reply = server.send("POST", target, &[], body.as_bytes()).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    reply.json()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_protocol_announces_its_writes_once() {
    let server = Running::start_with(|config| {
        config.dialect = vec![Listener {
            api: ListenerApi::parse("v1-raw").unwrap(),
            address: "127.0.0.1:0".into(),
        }];
    })
    .await;
    let mut events = Events::enable(&server, "EA").await;
    server.put("/v1/keys/http?ttl=1h", b"1").await;
    Rpc::to(&server).await.put(b"grpc", b"1").await;
    raw::request(server.dialects[0], "PUT", "/v1/dialect", &[], b"1").await;
    post(&server, "/v1/command", json!(["HSET", "hash", "f", "v"])).await;
    let script = "redis.call('incr', 'script') redis.call('publish', '__keyown', 'text')";
    post(&server, "/v1/command", json!(["EVAL", script, "0"])).await;
    for key in ["hash", "hash", "missing"] {
        server.client.delete(key).await.unwrap();
    }
    let expected = [
        "0:set http",
        "0:expire http",
        "0:set grpc",
        "0:set dialect",
        "0:hset hash",
        "0:incrby script",
        "keyown text",
        "0:del hash",
    ];
    assert_eq!(events.take().await, expected);

    // A write that fails, and one outside of the numbered databases, cause no event.
    let if_absent = PutOptions {
        condition: Some(Condition::Absent),
        ..PutOptions::default()
    };
    let failed = server.client.put_with("http", "2", &if_absent).await;
    assert_eq!(failed.unwrap_err().problem().unwrap().index, None);
    for name in ["other", "db3"] {
        server.client.create_namespace(name).await.unwrap();
        let client = server.client.namespace(name);
        client.put("a", "1").await.unwrap();
        post(
            &server,
            &format!("/v1/ns/{name}/command"),
            json!(["DEL", "a"]),
        )
        .await;
    }
    assert_eq!(events.take().await, ["3:set a", "3:del a"]);

    let mut events = Events::enable(&server, "Kg").await;
    server.client.put("a", "1").await.unwrap();
    server.client.delete("a").await.unwrap();
    assert_eq!(events.take().await, ["keyspace@0:a del"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_events_of_a_batch_follow_its_operations() {
    let server = Running::start().await;
    for key in ["old", "range", "guarded"] {
        server.client.put(key, "1").await.unwrap();
    }
    let mut events = Events::enable(&server, "EAn").await;
    let ops = json!([
        {"op": "put", "key": "old", "value": "2"},
        {"op": "put", "key": "fresh", "value": "1"},
        {"op": "delete", "key": "fresh"},
        {"op": "delete", "key": "fresh"},
        {"op": "delete", "key": "missing"},
        {"op": "delete_range", "start": "r", "end": "s"},
        {"op": "put", "key": "range", "value": "2"},
        {"op": "delete", "key": "guarded", "if_exists": true},
    ]);
    let reply = post(&server, "/v1/batch", json!({ "ops": ops })).await;
    assert_eq!(reply["versions"].as_array().unwrap().len(), 8);
    let expected = [
        "0:set old",
        "0:new fresh",
        "0:set fresh",
        "0:del fresh",
        "0:new range",
        "0:set range",
        "0:del guarded",
    ];
    assert_eq!(events.take().await, expected);

    let ops = json!([
        {"op": "delete", "key": "old"},
        {"op": "check", "key": "missing", "if_exists": true},
    ]);
    let body = json!({ "ops": ops }).to_string();
    let reply = server.send("POST", "/v1/batch", &[], body.as_bytes()).await;
    assert_eq!(reply.json()["index"], 1);
    assert_eq!(events.take().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn of_concurrent_writes_one_creates_the_key_and_one_deletes_it() {
    let server = Running::start().await;
    let mut events = Events::enable(&server, "Egn").await;
    for _ in 0..10 {
        let puts = join_all((0..8).map(|_| server.client.put("k", "1"))).await;
        assert!(puts.iter().all(Result::is_ok));
        let deletes = join_all((0..8).map(|_| server.client.delete("k"))).await;
        assert!(deletes.iter().all(Result::is_ok));
        assert_eq!(events.take().await, ["0:new k", "0:del k"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_request_still_announces_its_write() {
    let server = Running::start().await;
    let mut events = Events::enable(&server, "EA").await;
    let service = server.service.serve(Caller::UNRESTRICTED);
    let write = Write {
        key: "k".into(),
        value: Some("1".into()),
        expiry: None,
        condition: None,
        durability: firn_engine::Durability::Sync,
    };
    // Each request is polled only once, and dropped when it has started.
    let mut request = Box::pin(service.write("default", write));
    request.as_mut().now_or_never();
    eventually("the put", async || {
        server.get("/v1/keys/k").await.text() == "1"
    })
    .await;
    drop(request);
    assert_eq!(events.next().await, "0:set k");
    let commands = [vec![b"incr".to_vec(), b"k".to_vec()]];
    let mut request = Box::pin(service.command("default", &commands));
    request.as_mut().now_or_never();
    eventually("the command", async || {
        server.get("/v1/keys/k").await.text() == "2"
    })
    .await;
    drop(request);
    assert_eq!(events.next().await, "0:incrby k");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_a_document_is_announced_in_the_class_of_modules() {
    let server = Running::start().await;
    let mut events = Events::enable(&server, "Ed").await;
    server.put("/v1/keys/doc?type=json", br#"{"n":1}"#).await;
    for line in [
        "JSON.NUMINCRBY doc $.n 1",
        "JSON.NUMINCRBY doc $.missing 1",
        "JSON.DEL doc",
    ] {
        events.resp.line(line).await;
    }
    let expected = ["0:json.set doc", "0:json.numincrby doc", "0:json.del doc"];
    assert_eq!(events.take().await, expected);
    server.stop().await;
}
