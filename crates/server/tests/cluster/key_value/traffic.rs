//! The slow log, and the counts of conflicts and of load.

use std::time::Duration;

use firn_testkit::server::{Store, basic};
use firn_testkit::wait::eventually;
use serde_json::{Value, json};

use crate::key_value::batches::Node;

/// The values of some members of each row of a list.
fn columns(rows: &Value, names: &[&str]) -> Vec<String> {
    let row = |row: &Value| {
        let cells: Vec<_> = names
            .iter()
            .map(|name| row[name].to_string().replace('"', ""))
            .collect();
        cells.join(" ")
    };
    rows.as_array().unwrap().iter().map(row).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn top_adds_up_all_nodes_and_shows_a_user_only_its_part() {
    let mut store = Store::split_at_m([3, 1]).await;
    store.require_login().await;
    store
        .create_user("ada", &["read:default/ada/", "write"])
        .await;
    let login = basic("ada");
    let ada = [("authorization", login.as_str())];
    for (at, key) in [
        ((0, 0), "ada/k"),
        ((0, 1), "secret"),
        ((0, 2), "secret"),
        ((1, 0), "secret"),
    ] {
        let ops = json!([{ "op": "put", "key": key, "value": "", "if_exists": true }]);
        Node(&store, at)
            .batch(&ada, ops)
            .await
            .problem(412, "condition_failed");
    }
    store.put((1, 0), "of-the-administrator", "").await;

    let top = async |headers| {
        Node(&store, (0, 1))
            .send("GET", "/v1/admin/top", headers, "")
            .await
            .json()
    };
    // A request is counted once its reply has been sent.
    let is_counted = async || {
        columns(&top(&ada).await["load"], &["user", "namespace", "requests"]) == ["ada default 4"]
    };
    eventually("ada sees only her own load", is_counted).await;
    assert_eq!(
        columns(&top(&ada).await["conflicts"], &["key", "conflicts"]),
        ["ada/k 1"]
    );
    eventually("an administrator sees both users", async || {
        columns(&top(&[]).await["load"], &["user"]).len() == 2
    })
    .await;
    let all = top(&[]).await;
    assert_eq!(
        columns(&all["conflicts"], &["key", "conflicts"]),
        ["secret 3", "ada/k 1"]
    );
    assert_eq!(all["missing_nodes"], 0);
    Node(&store, (0, 1))
        .send("GET", "/v1/admin/top?limit=0", &[], "")
        .await
        .problem(400, "invalid_argument");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_slow_log_has_all_protocols_with_their_users_and_keys() {
    let mut store = Store::clusters(&[1], |_, config| config.slow_request = Duration::ZERO).await;
    store.require_login().await;
    store.create_user("ada", &["read", "write"]).await;
    let node = Node(&store, (0, 0));
    let login = basic("ada");
    let ada = [("authorization", login.as_str())];
    let mut admin = store.resp((0, 0)).await;
    admin.line("CONFIG SET slowlog-log-slower-than 0").await;
    node.send("GET", "/v1/range?prefix=invoices/", &ada, "")
        .await;
    node.batch(
        &ada,
        json!([{ "op": "get", "key": "a\n" }, { "op": "get", "key": "b" }]),
    )
    .await;
    store.resp_as((0, 0), "ada").await.line("GET c").await;

    let expected = [
        "http ada range namespace=default start=invoices/ end=invoices0",
        r"http ada batch namespace=default key=a\\n count=2",
        "resp ada GET c",
    ];
    let has_all = async || {
        let history = node.send("GET", "/v1/admin/history", &[], "").await.json();
        let rows = columns(&history["slow"], &["proto", "user", "request"]);
        assert!(
            columns(&history["slow"], &["address"])
                .iter()
                .all(|address| address.starts_with("127."))
        );
        expected
            .iter()
            .all(|line| rows.iter().any(|row| row == line))
    };
    eventually("the slow log has the three requests", has_all).await;
    store.create_user("operator", &["admin"]).await;
    let login = basic("operator");
    let operator = [("authorization", login.as_str())];
    let history = node.send("GET", "/v1/admin/history", &operator, "").await;
    let rows = columns(&history.json()["slow"], &["user", "request"]);
    assert!(rows.contains(&"ada range".to_owned()), "{rows:?}");
    assert!(!rows.concat().contains("invoices"), "{rows:?}");

    let shown = admin.line("SLOWLOG GET -1").await;
    let is_range =
        |entry: &&firn_testkit::resp::Reply| entry.items()[3].items()[0].text() == "range";
    assert_eq!(
        shown.items().iter().find(is_range).unwrap().items()[5].text(),
        "http:ada"
    );
}
