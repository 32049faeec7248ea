//! JSON documents outside of the Redis protocol.

use firn_testkit::grpc::Rpc;
use firn_testkit::resp::{Resp, bulk};
use firn_testkit::server::Running;
use serde_json::json;

use crate::http::watch::Lines;

#[tokio::test(flavor = "multi_thread")]
async fn every_protocol_gives_the_text_of_a_document() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    let mut changes = Lines::open(&server, "/v1/watch", "").await;
    // One document is stored whole, and one in pieces.
    for (key, items) in [("small", 3), ("vast", 20_000)] {
        let document = json!({ "items": Vec::from_iter(0..items) });
        let text = document.to_string();
        let target = format!("/v1/keys/{key}");
        let spaced = format!("{document:#}");
        let put = server
            .put(&format!("{target}?type=json"), spaced.as_bytes())
            .await;
        assert_eq!(put.status, 204, "{}", put.text());

        let got = server.get(&target).await;
        assert_eq!(got.header("content-type"), Some("application/json"));
        assert!(got.text() == text, "{key}");
        let found = rpc.get(key.as_bytes()).await.unwrap();
        assert!(found.value == text.as_bytes(), "{key}");
        let range = server.get(&format!("/v1/range?prefix={key}")).await.json();
        for entry in [&range["entries"][0], &changes.change().await] {
            assert_eq!(entry["type"], "ReJSON-RL");
            assert!(entry["value"] == text.as_str(), "{key}");
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_stores_a_document_only_if_it_asks_for_one_and_has_one() {
    let server = Running::start().await;
    let mut resp = Resp::connect(server.resp.unwrap()).await;
    let as_json = [("content-type", "application/json")];
    server.send("PUT", "/v1/keys/k", &as_json, b"[1, 2]").await;
    assert_eq!(resp.line("GET k").await, bulk("[1, 2]"));

    let invalid = server.put("/v1/keys/k?type=json", b"[1,\n2,]").await;
    assert_eq!(invalid.status, 400);
    assert!(
        invalid.text().contains("line 2 column 3"),
        "{}",
        invalid.text()
    );
    let if_missing = [("if-none-match", "*")];
    let refused = server
        .send("PUT", "/v1/keys/k?type=json", &if_missing, b"[]")
        .await;
    assert_eq!(refused.status, 412);
    assert_eq!(resp.line("GET k").await, bulk("[1, 2]"));

    server.put("/v1/keys/k?type=json", b"[1, 2]").await;
    assert_eq!(resp.line("JSON.GET k $[1]").await, bulk("[2]"));
    server.stop().await;
}
