//! The JSON documents and secondary indexes in a release's data.

use firn_testkit::wait::until;
use serde_json::{Value, json};

use super::Client;

fn small() -> Value {
    json!({"title": "running rivers", "tag": "blue", "price": 7, "place": "13.36,38.11", "more": [null, true, 1.5]})
}

/// A document that is stored in pieces.
fn large() -> Value {
    let lines: Vec<_> = (0..2_000).map(|n| format!("{n:0100}")).collect();
    json!({"title": "quiet mountains", "tag": "red", "price": 70, "lines": lines})
}

pub(super) fn write(client: &mut Client, prefix: &str) {
    // One index is built from existing keys, and the other by later writes.
    client.line(prefix, "HSET @item:1 title lakes price 3");
    client.line(
        prefix,
        "FT.CREATE @items ON HASH PREFIX 1 @item: SCHEMA title TEXT price NUMERIC SORTABLE",
    );
    let schema =
        "$.title AS title TEXT $.tag AS tag TAG $.price AS price NUMERIC $.place AS place GEO";
    client.line(
        prefix,
        &format!("FT.CREATE @docs ON JSON PREFIX 1 @doc: SCHEMA {schema}"),
    );
    for (name, document) in [("small", small()), ("large", large()), ("deleted", small())] {
        client.command(&[
            "JSON.SET",
            &format!("{prefix}doc:{name}"),
            "$",
            &document.to_string(),
        ]);
    }
    // A plain delete leaves stale entries in the index.
    client.ok("DELETE", &format!("/v1/keys/{prefix}doc:deleted"), b"");
    for line in ["FT.INFO @items", "FT.INFO @docs"] {
        until("the index is not built", || {
            (client.line(prefix, line)["indexing"].as_f64() == Some(0.0)).then_some(())
        });
    }
    check_indexes(client, prefix);
}

pub(super) fn check(client: &mut Client, prefix: &str) {
    for (line, document) in [
        ("JSON.GET @doc:small", small()),
        ("JSON.GET @doc:large", large()),
    ] {
        let text = client.line(prefix, line);
        let found: Value = serde_json::from_str(text.as_str().unwrap()).unwrap();
        assert_eq!(found, document, "{prefix} {line}");
    }
}

pub(super) fn check_indexes(client: &mut Client, prefix: &str) {
    for (index, query, key) in [
        ("items", "lakes @price:[3 3]", "item:1"),
        ("docs", "@title:rivers", "doc:small"),
        ("docs", "@tag:{red}", "doc:large"),
        ("docs", "@price:[10 100]", "doc:large"),
        ("docs", "@place:[13.36 38.11 1 km]", "doc:small"),
    ] {
        let found = client.command(&["FT.SEARCH", &format!("{prefix}{index}"), query, "NOCONTENT"]);
        assert_eq!(found["total_results"], 1, "{query}: {found}");
        assert_eq!(found["results"][0]["id"], format!("{prefix}{key}"));
    }
}

/// A cluster at format version 8 refuses searches and new indexes, but takes writes to indexed keys.
pub(super) fn check_refused_searches(client: &mut Client) {
    for words in [
        &["FT.SEARCH", "logged:items", "lakes"][..],
        &["FT.INFO", "logged:items"],
        &["FT.CREATE", "new", "SCHEMA", "title", "TEXT"],
    ] {
        let reply = client.send("POST", "/v1/command", json!(words).to_string().as_bytes());
        let text = String::from_utf8_lossy(&reply.body);
        assert!(text.contains("`firn cluster upgrade`"), "{words:?}: {text}");
    }
    assert_eq!(client.line("logged:", "HSET @item:2 title seas price 4"), 2);
}

/// The indexes are built without any command, and answer meanwhile.
pub(super) fn wait_until_rebuilt(client: &mut Client) {
    for prefix in ["flushed:", "logged:"] {
        client.line(prefix, "JSON.NUMINCRBY @doc:large $.price 0");
        until("the index is not rebuilt", || {
            let info = client.line(prefix, "FT.INFO @docs");
            assert_eq!(info["num_docs"], 2);
            check_indexes(client, prefix);
            (info["indexing"].as_f64() == Some(0.0)).then_some(())
        });
        check(client, prefix);
    }
}
