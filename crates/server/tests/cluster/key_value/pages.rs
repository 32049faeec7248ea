//! Pages that lead both ways.

use firn_api::cursor::{self, Query, Side};
use firn_testkit::server::Store;
use serde_json::{Value, json};

use crate::key_value::batches::{Node, single_server};

async fn page(node: Node<'_>, query: &str, cursor: &Value) -> Value {
    let cursor = cursor.as_str().map(|cursor| format!("&cursor={cursor}"));
    let target = format!(
        "/v1/range?both_ways&start=i&end=q&{query}{}",
        cursor.unwrap_or_default()
    );
    let reply = node.send("GET", &target, &[], "").await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    reply.json()
}

fn keys(page: &Value) -> String {
    let entries = page["entries"].as_array().unwrap().iter();
    entries
        .map(|entry| entry["key"].as_str().unwrap())
        .collect()
}

/// Goes to the last page, back to the first, and one forwards again.
async fn walk(node: Node<'_>, query: &str) -> String {
    let mut current = page(node, query, &Value::Null).await;
    let mut seen = vec![keys(&current)];
    for direction in ["next_cursor", "previous_cursor"] {
        while current[direction].is_string() {
            current = page(node, query, &current[direction]).await;
            seen.push(keys(&current));
        }
    }
    seen.push(keys(&page(node, query, &current["next_cursor"]).await));
    seen.join(" ")
}

async fn check_pages(node: Node<'_>) {
    let puts = ('g'..='s').map(|key| json!({ "op": "put", "key": key, "value": "123456789" }));
    node.apply(puts.collect()).await;
    assert_eq!(walk(node, "limit=3").await, "ijk lmn op lmn ijk lmn");
    assert_eq!(
        walk(node, "limit=3&reverse").await,
        "pon mlk ji mlk pon mlk"
    );
    assert_eq!(walk(node, "max_bytes=20").await, "ij kl mn op mn kl ij kl");

    let first = page(node, "limit=3", &Value::Null).await;
    let second = page(node, "limit=3", &first["next_cursor"]).await;
    let back = &second["previous_cursor"];
    node.apply(json!([{ "op": "delete", "key": "k" }])).await;
    assert_eq!(keys(&page(node, "limit=3", back).await), "ij");
    node.apply(json!([{ "op": "delete_range", "start": "i", "end": "l" }]))
        .await;
    let restarted = page(node, "limit=3", back).await;
    assert_eq!(keys(&restarted), "lmn");
    assert!(restarted["previous_cursor"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_a_server_lead_both_ways() {
    check_pages(Node(&single_server().await, (0, 0))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_lead_both_ways_over_shards() {
    check_pages(Node(&Store::split_at_m([1, 1]).await, (0, 0))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_cursor_shows_no_key_outside_the_range() {
    let store = single_server().await;
    store.put((0, 0), "b", "of another tenant").await;
    let query = Query {
        namespace: "default",
        start: Some(b"i"),
        end: Some(b"q"),
        reverse: false,
    };
    let target = format!(
        "/v1/range?start=i&end=q&cursor={}",
        cursor::encode(&query, Side::After, b"a")
    );
    let reply = Node(&store, (0, 0)).send("GET", &target, &[], "").await;
    reply.problem(400, "invalid_cursor");
}
