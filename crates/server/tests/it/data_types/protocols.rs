//! Non-string values, over every protocol and across a restart.

use std::time::Duration;

use firn_engine::{Durability, ScanOptions};
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;

async fn run(server: &Running, body: &str) -> serde_json::Value {
    let reply = server
        .send("POST", "/v1/command", &[], body.as_bytes())
        .await;
    assert_eq!(reply.status, 200, "{body}: {}", reply.text());
    reply.json()
}

#[tokio::test(flavor = "multi_thread")]
async fn http_reports_the_type_of_a_key() {
    let server = Running::start().await;
    assert_eq!(run(&server, r#"["HSET","h","a",1]"#).await["reply"], 1);
    let hash = run(&server, r#"["HGETALL","h"]"#).await;
    assert_eq!(hash, serde_json::json!({ "reply": { "a": "1" } }));
    // The commands run as one transaction, in which a failed command yields an error reply.
    let several = r#"[["RPUSH","l","x",{"b64":"/w=="}],["GET","h"],["LRANGE","l",0,-1]]"#;
    let several = run(&server, several).await;
    assert_eq!(several["replies"][0], 2);
    assert!(
        several["replies"][1]["error"]
            .as_str()
            .unwrap()
            .starts_with("WRONGTYPE")
    );
    assert_eq!(
        several["replies"][2],
        serde_json::json!(["x", { "b64": "/w==" }])
    );

    let read = server.get("/v1/keys/h").await;
    let problem = read.problem(409, "wrong_type");
    assert_eq!(problem["detail"], "the key holds a hash");
    let many = server
        .send("POST", "/v1/mget", &[], br#"{"keys":["n","l"]}"#)
        .await;
    assert_eq!(many.problem(409, "wrong_type")["index"], 1);
    let range = server.get("/v1/range").await.json();
    assert_eq!(
        (&range["entries"][0]["type"], &range["entries"][1]["type"]),
        (&"hash".into(), &"list".into())
    );

    for (body, part) in [
        (r#"["NOSUCH"]"#, "not a data command"),
        (r#"["HGET","h"]"#, "key field"),
        (r#"["SELECT","1"]"#, "not a data command"),
        ("{}", "an array of arguments"),
        ("[]", "not a data command"),
    ] {
        let refused = server
            .send("POST", "/v1/command", &[], body.as_bytes())
            .await;
        assert_eq!(refused.status, 400, "{body}");
        assert!(refused.text().contains(part), "{body}: {}", refused.text());
    }
    // A `PUT` replaces a value of any type, as `SET` does.
    assert_eq!(server.put("/v1/keys/h", b"text").await.status, 204);
    assert_eq!(server.get("/v1/keys/h").await.text(), "text");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn collections_of_any_size_survive_a_restart() {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    for start in (0..2_000).step_by(500) {
        let numbers: Vec<String> = (start..start + 500).map(|n| n.to_string()).collect();
        let with = |head: &[&str], each: &dyn Fn(&String) -> Vec<String>| {
            let head = head.iter().map(|word| (*word).to_owned());
            head.chain(numbers.iter().flat_map(each))
                .collect::<Vec<_>>()
        };
        for words in [
            with(&["RPUSH", "list"], &|n| vec![n.clone()]),
            with(&["HSET", "hash"], &|n| vec![n.clone(), format!("v{n}")]),
            with(&["ZADD", "zset"], &|n| vec![n.clone(), format!("m{n}")]),
            with(&["SADD", "set"], &|n| vec![n.clone()]),
        ] {
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            assert!(matches!(client.run(&words).await, Reply::Int(_)));
        }
    }
    client.line("SET text x").await;
    client.line("DEL set").await;
    let dir = server.stop().await;
    let server = Running::start_in(dir, |_| {}).await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(client.line("DBSIZE").await, Reply::Int(4));
    assert_eq!(client.line("LLEN list").await, Reply::Int(2_000));
    assert_eq!(client.line("LINDEX list 1500").await, bulk("1500"));
    assert_eq!(client.line("HGET hash 1999").await, bulk("v1999"));
    assert_eq!(
        client.line("ZRANGE zset 1000 1000").await.items(),
        [bulk("m1000")]
    );
    assert_eq!(client.line("ZCOUNT zset 500 599").await, Reply::Int(100));
    assert_eq!(client.line("SCARD set").await, Reply::Int(0));
    // A new set with the same name has none of the old members.
    assert_eq!(client.line("SADD set 7").await, Reply::Int(1));
    assert_eq!(client.line("SMEMBERS set").await.items(), [bulk("7")]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_clients_are_served_by_writes_over_any_protocol() {
    let server = Running::start_with(|config| config.durability = Durability::Buffered).await;
    let mut first = Resp::connect(server.resp.unwrap()).await;
    let mut second = Resp::connect(server.resp.unwrap()).await;
    const BLOCK: &[u8] = b"*3\r\n$5\r\nBLPOP\r\n$1\r\nq\r\n$1\r\n0\r\n";
    let blocked = async |count: usize| {
        eventually("the clients are blocked", async || {
            server.service.redis().waiting_clients() == count
        })
        .await;
    };
    first.send(BLOCK).await;
    blocked(1).await;
    second.send(BLOCK).await;
    blocked(2).await;
    run(&server, r#"["RPUSH","q","a","b"]"#).await;
    // Blocked clients are served in arrival order.
    assert_eq!(first.reply().await.items(), [bulk("q"), bulk("a")]);
    assert_eq!(second.reply().await.items(), [bulk("q"), bulk("b")]);
    // A blocked client that disconnects consumes no element.
    blocked(0).await;
    first.send(BLOCK).await;
    blocked(1).await;
    drop(first);
    blocked(0).await;
    run(&server, r#"["RPUSH","q","c"]"#).await;
    assert_eq!(second.line("LRANGE q 0 -1").await.items(), [bulk("c")]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_keys_cause_notifications() {
    let (server, clock) = Running::with_manual_clock().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let mut listener = Resp::connect(server.resp.unwrap()).await;
    client.line("SET before x PX 900").await;
    assert_eq!(
        client.line("CONFIG SET notify-keyspace-events Ex").await,
        ok()
    );
    listener.line("SUBSCRIBE __keyevent@0__:expired").await;
    client.line("SET kept x PX 300").await;
    client.line("PERSIST kept").await;
    client.line("RPUSH later x").await;
    client.line("PEXPIRE later 1500").await;
    // The event for this key shows that the server has seen all of the keys above.
    client.line("SET first x PX 1").await;
    for (millis, key) in [(2, "first"), (1000, "before"), (1000, "later")] {
        clock.advance(Duration::from_millis(millis));
        assert_eq!(listener.reply().await.items()[2], bulk(key));
    }
    server.stop().await;
}

/// Expired fields no longer count towards the hash's length, and the hash is deleted with its last field.
#[tokio::test(flavor = "multi_thread")]
async fn fields_that_expire_are_deleted() {
    let (server, clock) = Running::with_manual_clock().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    client.line("HSET small a 1 b 2").await;
    let many: Vec<String> = (0..200).map(|n| format!("f{n} {n}")).collect();
    client.line(&format!("HSET large {}", many.join(" "))).await;
    for line in [
        "HPEXPIRE small 1 FIELDS 2 a b",
        "HPEXPIRE large 1 FIELDS 2 f1 f2",
        // A field whose TTL is extended in time is kept.
        "HEXPIRE large 1000 FIELDS 1 f2",
    ] {
        client.line(line).await;
    }
    client.line("HPEXPIRE large 1 FIELDS 1 f3").await;
    client.line("COPY large copy").await;
    client.line("RENAME large other").await;
    clock.advance(Duration::from_secs(3));
    for (line, expected) in [("EXISTS small", 0), ("HLEN other", 198), ("HLEN copy", 198)] {
        eventually(&format!("{line} is {expected}"), async || {
            client.line(line).await.int() == expected
        })
        .await;
    }
    let left = client.line("HMGET other f1 f2 f3 f4").await;
    assert_eq!(
        left.items(),
        [Reply::Null, bulk("2"), Reply::Null, bulk("4")]
    );
    server.stop().await;
}

/// A field has only one TTL index entry, however often it was written.
#[tokio::test(flavor = "multi_thread")]
async fn replaced_field_ttls_leave_no_index_entries() {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let index_entries = || {
        let db = server.service.store().engine();
        let all = db.namespaces().into_iter();
        let all = all.filter(|ns| ns.name().starts_with("\u{1}rows/"));
        let mut count = 0;
        for namespace in all {
            let mut scan = db.scan(&namespace, ScanOptions::all()).unwrap();
            while scan.next().unwrap() {
                count += 1;
            }
        }
        count
    };
    for seconds in 1_000..1_005 {
        client.line("HSET h f v").await;
        let expire = format!("HEXPIRE h {seconds} FIELDS 1 f");
        client.line(&expire).await;
        assert_eq!(index_entries(), 1);
    }
    for line in [
        "HPERSIST h FIELDS 1 f",
        "HGETEX h PERSIST FIELDS 1 f",
        "HDEL h f",
    ] {
        client.line("HSETEX h EX 1000 FIELDS 1 f v").await;
        assert_eq!(index_entries(), 1, "before {line}");
        client.line(line).await;
        assert_eq!(index_entries(), 0, "{line}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_stays_in_a_namespace_that_is_not_a_numbered_database() {
    let server = Running::start().await;
    assert!(server.put("/v1/ns/shop", b"").await.status < 300);
    server.put("/v1/ns/shop/keys/a", b"1").await;
    let copied = server
        .send("POST", "/v1/ns/shop/command", &[], br#"["COPY","a","b"]"#)
        .await;
    assert_eq!(copied.status, 200, "{}", copied.text());
    assert_eq!(server.get("/v1/ns/shop/keys/b").await.text(), "1");
    assert_eq!(server.get("/v1/keys/b").await.status, 404);
}
