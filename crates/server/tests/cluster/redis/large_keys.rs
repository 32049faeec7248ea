//! Replies that transcripts cannot check: they need large keys, a manual clock, or commands of the front end.

use std::time::Duration;

use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Running;

/// `template` for each number below `count`, with the number in place of `#`.
fn repeated(template: &str, count: usize) -> String {
    let parts: Vec<_> = (0..count)
        .map(|n| template.replace('#', &n.to_string()))
        .collect();
    parts.join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_fields_of_a_large_hash_are_gone() {
    let (server, clock) = Running::with_manual_clock().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    for key in ["ended", "absent", "alive"] {
        let set = format!("HSETEX {key} PX 50 FIELDS 1000 {}", repeated("# v", 1_000));
        assert_eq!(client.line(&set).await, Reply::Int(1));
    }
    client
        .pipeline(&["EXPIRE ended 60", "EXPIRE alive 60", "HSET alive keep v"])
        .await;
    // The background deletion starts only a second after the expiry.
    clock.advance(Duration::from_millis(100));
    let keep = |count| Reply::Array(vec![bulk("keep"); count]);
    for (command, reply) in [
        ("HRANDFIELD alive", bulk("keep")),
        ("HRANDFIELD alive 5", keep(1)),
        ("HRANDFIELD alive -3", keep(3)),
        ("HRANDFIELD ended", Reply::Null),
        ("HRANDFIELD ended -3", keep(0)),
        ("HSET alive 1 v keep v", Reply::Int(1)),
        ("HDEL alive 1 2", Reply::Int(1)),
        ("TTL alive", Reply::Int(60)),
        ("HINCRBY ended 1 5", Reply::Int(5)),
        ("TTL ended", Reply::Int(-1)),
        ("HLEN ended", Reply::Int(1)),
        ("HSETEX absent XX FIELDS 1 a v", Reply::Int(0)),
        ("HSETEX absent NX FIELDS 1 a v", Reply::Int(1)),
    ] {
        assert_eq!(client.line(command).await, reply, "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_usage_includes_the_elements() {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let name = format!("#{}", "x".repeat(1_000));
    for (command, element) in [("RPUSH", ""), ("SADD", ""), ("HSET", "# "), ("ZADD", "1 ")] {
        let elements = repeated(&format!("{element}{name}"), 200);
        client
            .line(&format!("{command} {command} {elements}"))
            .await;
    }
    let add = format!("XADD XADD * f {name}");
    client.pipeline(&[add.as_str(); 200]).await;
    for key in ["RPUSH", "SADD", "HSET", "ZADD", "XADD"] {
        for option in ["", " SAMPLES 0", " SAMPLES 1"] {
            let bytes = client
                .line(&format!("MEMORY USAGE {key}{option}"))
                .await
                .int();
            assert!(
                (200_000..450_000).contains(&bytes),
                "{key}{option}: {bytes}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dbsize_follows_writes_and_expiry() {
    let (server, clock) = Running::with_manual_clock().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(
        client.line(&format!("MSET {}", repeated("# v", 500))).await,
        ok()
    );
    client.pipeline(&["PEXPIRE 1 300", "PEXPIRE 2 100"]).await;
    for (ms, command, keys) in [
        (0, "PING", 500),
        (99, "PING", 500),
        (2, "PING", 499),
        (200, "PING", 498),
        (0, "DEL 3", 497),
        (0, "SET new v", 498),
        (0, "SELECT 1", 0),
        (0, "SELECT 0", 498),
        (0, "FLUSHDB", 0),
    ] {
        clock.advance(Duration::from_millis(ms));
        let replies = client.pipeline(&[command, "DBSIZE", "DBSIZE"]).await;
        assert_eq!(
            replies[1..],
            [Reply::Int(keys), Reply::Int(keys)],
            "{command}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn introspection_names_stored_keys_and_the_default_user() {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    for (command, words) in [
        ("COMMAND GETKEYS GEORADIUS g 13 38 1 km STORE out", "g out"),
        ("COMMAND GETKEYS GEORADIUSBYMEMBER g store 1 km", "g"),
        (
            "COMMAND GETKEYS GEORADIUSBYMEMBER g m 1 km STOREDIST out",
            "g out",
        ),
        (
            "COMMAND GETKEYS SORT store BY store GET store ALPHA",
            "store",
        ),
        ("COMMAND GETKEYS SORT l STORE store ALPHA", "l store"),
        ("ACL USERS", "default"),
    ] {
        let words = Reply::Array(words.split(' ').map(bulk).collect());
        assert_eq!(client.line(command).await, words, "{command}");
    }
    let line = bulk("user default on nopass ~* &* +@all");
    assert_eq!(client.line("ACL LIST").await, Reply::Array(vec![line]));
}
