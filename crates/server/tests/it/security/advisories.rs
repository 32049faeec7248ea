//! Inputs of the kinds that have harmed Redis. `docs/internals/advisories.md` reviews its advisories. The tests of
//! scripts are in `sandbox`.

use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Running;

use crate::security::access::start_with_access_control;

async fn connect(server: &Running) -> Resp {
    Resp::connect(server.resp.unwrap()).await
}

#[track_caller]
fn assert_error(reply: &Reply, expected: &str) {
    let is_expected = matches!(reply, Reply::Error(text) if text.contains(expected));
    assert!(is_expected, "{reply:?}");
}

/// A pattern that matches [`long_name`], but only after more steps than the limit allows.
fn costly_pattern() -> String {
    format!("*{}b*", "?".repeat(2_000))
}

fn long_name() -> String {
    "a".repeat(6_000) + "b"
}

/// Covers CVE-2022-36021, CVE-2024-31228.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn every_pattern_has_a_step_limit() {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    let pattern = costly_pattern();
    let name = long_name();
    let mut subscriber = connect(&server).await;
    subscriber.run(&["SUBSCRIBE", &name]).await;
    resp.run(&["SET", &name, "1"]).await;
    let library = format!("#!lua name={name}\nredis.register_function('f', function() end)");
    assert_eq!(resp.run(&["FUNCTION", "LOAD", &library]).await, bulk(&name));
    for command in [
        &["KEYS", &pattern][..],
        &["PUBSUB", "CHANNELS", &pattern],
        &["FUNCTION", "LIST", "LIBRARYNAME", &pattern],
    ] {
        assert_error(&resp.run(command).await, "256 steps");
    }
    // These names are short, so it takes a large class.
    let class = format!("*[{}]*", "#".repeat(500_000));
    for command in [
        &["CONFIG", "GET", &class][..],
        &["COMMAND", "LIST", "FILTERBY", "PATTERN", &class],
    ] {
        assert_error(&resp.run(command).await, "256 steps");
    }
    let stars = "*?".repeat(1_001);
    assert_error(&resp.run(&["PSUBSCRIBE", &stars]).await, "1000 stars");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn the_step_limit_loses_no_message_silently() {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    let name = long_name();
    let mut ordinary = connect(&server).await;
    let suffix = format!("*{}", &name[3_000..]);
    ordinary.run(&["PSUBSCRIBE", &suffix]).await;
    assert_eq!(resp.run(&["PUBLISH", &name, "1"]).await, Reply::Int(1));
    assert_eq!(ordinary.reply().await.items()[3], bulk("1"));
    ordinary.line("PUNSUBSCRIBE").await;
    ordinary.line("PSUBSCRIBE __keyspace@0__:*").await;

    // The subscriber that may miss a message is disconnected.
    let mut costly = connect(&server).await;
    costly.run(&["PSUBSCRIBE", &costly_pattern()]).await;
    assert_eq!(resp.run(&["PUBLISH", &name, "2"]).await, Reply::Int(0));
    assert_eq!(costly.next().await, None);

    let mut costly = connect(&server).await;
    costly.run(&["PSUBSCRIBE", &costly_pattern()]).await;
    resp.line("CONFIG SET notify-keyspace-events KA").await;
    assert_eq!(resp.run(&["SET", &name, "1"]).await, ok());
    assert_eq!(costly.next().await, None);
    assert_eq!(ordinary.reply().await.items()[3], bulk("set"));
}

#[tokio::test(flavor = "multi_thread")]
async fn many_patterns_share_the_step_limit() {
    let server = Running::start().await;
    let mut subscriber = connect(&server).await;
    let mut resp = connect(&server).await;
    let name = long_name();
    let patterns: Vec<_> = (0..20)
        .map(|n| format!("*{}{n}*", "?".repeat(100)))
        .collect();
    subscriber.run(&["PSUBSCRIBE", &patterns[0]]).await;
    assert_eq!(resp.run(&["PUBLISH", &name, "1"]).await, Reply::Int(0));
    for pattern in &patterns {
        subscriber.run(&["PSUBSCRIBE", pattern]).await;
    }
    assert_error(&resp.run(&["PUBLISH", &name, "1"]).await, "not published");
    assert_eq!(resp.line("PUBLISH short 1").await, Reply::Int(0));
}

/// A connection of a user with these ACL rules.
async fn connect_with_rules(rules: &[&str]) -> (Running, Resp) {
    let (server, _) = start_with_access_control(|_| {}).await;
    #[allow(clippy::disallowed_methods, reason = "the test acts as the operator")]
    let secret = std::fs::read_to_string(server.dir.path().join("data/admin-secret")).unwrap();
    let mut resp = connect(&server).await;
    assert_eq!(resp.run(&["AUTH", "admin", secret.trim()]).await, ok());
    resp.line("MSET other 1 app:n 1").await;
    resp.line("RPUSH app:list other").await;
    resp.line("GEOADD app:geo 1 1 m").await;
    for selector in ["(", "(+get ~*)", "%~"] {
        assert_error(&resp.run(&["ACL", "SETUSER", "bad", selector]).await, "ERR");
    }
    let set_user = [&["ACL", "SETUSER", "app", "on", ">secret", "+@all"], rules].concat();
    assert_eq!(resp.run(&set_user).await, ok());
    assert_eq!(resp.line("AUTH app secret").await, ok());
    (server, resp)
}

/// Covers CVE-2023-41053, CVE-2023-36824, CVE-2024-31227, CVE-2024-51741; fixes without a number for `SORT`,
/// `GEORADIUS`, `XREAD` and `MSETEX`; a fix without a number for `EVAL`.
#[tokio::test(flavor = "multi_thread")]
async fn permissions_cover_the_keys_and_channels_that_a_command_uses() {
    let channels = format!("&{}", costly_pattern());
    let (_server, mut resp) = connect_with_rules(&["~app:*", &channels]).await;
    for line in [
        "SORT app:list BY nosort STORE app:x STORE other",
        "SORT_RO app:list BY nosort GET *",
        "GEORADIUS app:geo 1 1 1 km STORE app:x STORE other",
        "GEORADIUSBYMEMBER app:geo m 1 km STORE app:x STOREDIST other",
        "XREAD COUNT 1 STREAMS app:x other 0 0",
        "XREADGROUP GROUP streams app:x STREAMS other 0",
        "MSETEX 2 app:x 1 other 2",
    ] {
        let reply = resp.line(line).await;
        let is_denied = matches!(&reply, Reply::Error(text) if text.starts_with("NOPERM"));
        assert!(is_denied, "{line}: {reply:?}");
    }
    assert_error(&resp.run(&["PUBLISH", &long_name(), "1"]).await, "NOPERM");
    for line in ["EVAL", "EVAL x", "EVAL x 9 app:x", "COMMAND GETKEYS EVAL x"] {
        assert_error(&resp.line(line).await, "ERR");
    }
}

/// Covers CVE-2022-35977, CVE-2021-32761, CVE-2023-22458, CVE-2023-25155, CVE-2022-31144, CVE-2022-35951,
/// CVE-2025-62507, CVE-2023-28425, CVE-2023-28856, CVE-2018-12453, CVE-2019-10192, CVE-2019-10193, CVE-2025-32023; a
/// fix without a number for `HGETEX`.
#[tokio::test(flavor = "multi_thread")]
async fn extreme_arguments_get_a_reply() {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    let setup = [
        "SET string x",
        "SADD set a",
        "HSET hash f 1",
        "ZADD zset 1 a",
        "RPUSH list 1",
        "XADD stream 1-1 f v",
        "XGROUP CREATE stream g 0",
    ];
    resp.pipeline(&setup).await;
    let max = i64::MAX;
    for line in [
        format!("SETRANGE string {max} x"),
        format!("BITFIELD string SET u8 {max} 1"),
        format!("SRANDMEMBER set {}", i64::MIN),
        format!("HRANDFIELD hash -{max} WITHVALUES"),
        format!("ZRANDMEMBER zset -{max} WITHSCORES"),
        format!("XAUTOCLAIM stream g c 0 0 COUNT {max}"),
        format!("HGETEX hash FIELDS {max} f"),
        "HINCRBYFLOAT hash new inf".to_owned(),
        "XGROUP CREATE string g 0".to_owned(),
    ] {
        let reply = resp.line(&line).await;
        assert!(matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
    assert_eq!(resp.line("HLEN hash").await, Reply::Int(1));
    assert_eq!(resp.line("MSETNX twice 1 twice 2").await, Reply::Int(1));
    let sorted = resp.line(&format!("SORT list LIMIT {max} {max}")).await;
    assert_eq!(sorted.items(), []);
    let ids = "1-1 ".repeat(100);
    let line = format!("XACKDEL stream g IDS 100 {}", ids.trim());
    assert_eq!(resp.line(&line).await.items().len(), 100);

    // A sparse HyperLogLog whose runs cover far more registers than it has.
    let mut sketch = b"HYLL\x01\0\0\0\0\0\0\0\0\0\0\x80".to_vec();
    sketch.extend([0x7f, 0xff].repeat(140_000));
    sketch.push(0x80);
    resp.run_bytes(&[b"SET", b"sketch", &sketch]).await;
    for line in ["PFCOUNT sketch", "PFMERGE merged sketch"] {
        assert_error(&resp.line(line).await, "INVALIDOBJ");
    }
}

/// Covers CVE-2025-67733.
#[tokio::test(flavor = "multi_thread")]
async fn line_breaks_cannot_forge_a_reply() {
    let server = Running::start().await;
    let mut resp = connect(&server).await;
    for script in [
        r"return redis.error_reply('x\r\n:1')",
        r"return redis.status_reply('x\r\n:1')",
        r"error('x\r\n:1')",
        r"error({err = 'x\r\n:1'})",
        r"return redis.call('x\r\n:1')",
    ] {
        resp.run(&["EVAL", script, "0"]).await;
        assert_eq!(resp.line("ECHO next").await, bulk("next"), "{script}");
    }
}
