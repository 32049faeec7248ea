//! What programs that were written for Redis rely on, in scripts, caches and monitoring.

use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Running;

async fn connect(server: &Running) -> Resp {
    Resp::connect(server.resp.unwrap()).await
}

/// Creates a user, and returns a RESP3 connection of it.
async fn log_in(server: &Running, name: &str, rules: &str) -> Resp {
    let mut client = connect(server).await;
    client
        .line("ACL SETUSER default on nopass ~* &* +@all")
        .await;
    let created = client
        .line(&format!("ACL SETUSER {name} reset on nopass {rules}"))
        .await;
    assert_eq!(created, ok());
    client.line(&format!("HELLO 3 AUTH {name} any")).await;
    client
}

/// The keys that were invalidated before the reply to a `PING`.
async fn invalidated(client: &mut Resp) -> Vec<String> {
    let mut keys = Vec::new();
    let mut reply = client.line("PING").await;
    while let Reply::Push(message) = reply {
        keys.extend(message[1].items().iter().map(Reply::text));
        reply = client.reply().await;
    }
    keys
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_convert_numbers_and_errors_like_redis() {
    let server = Running::start().await;
    let mut client = connect(&server).await;
    for (expression, expected) in [
        ("redis.call('ECHO', 19.99)", "19.99"),
        ("redis.call('ECHO', -tonumber('0'))", "0"),
        ("redis.call('ECHO', 0.1 + 0.2)", "0.30000000000000004"),
        ("redis.call('ECHO', 1e17)", "100000000000000000"),
        ("redis.call('ECHO', 1e-7)", "1e-7"),
        (
            "select(2, pcall(redis.call, 'NOPE')):sub(1, 11)",
            "ERR Unknown",
        ),
        ("type(select(2, pcall(error, {})))", "table"),
        (
            "select(2, xpcall(function() redis.call('NOPE') end, type))",
            "table",
        ),
    ] {
        let reply = client
            .run(&["EVAL", &format!("return {expression}"), "0"])
            .await;
        assert_eq!(reply, bulk(expected), "{expression}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn noloop_tracks_a_key_that_a_transaction_writes_and_then_reads() {
    let server = Running::start().await;
    let mut other = connect(&server).await;
    let script = "EVAL redis.call('SET','k',1)return(redis.call('GET','k')) 0";
    for lines in [&["MULTI", "SET k 1", "GET k", "EXEC"][..], &[script]] {
        let mut cache = connect(&server).await;
        cache
            .pipeline(&["HELLO 3", "CLIENT TRACKING ON NOLOOP", "GET k"])
            .await;
        cache.pipeline(lines).await;
        assert!(invalidated(&mut cache).await.is_empty(), "{lines:?}");
        other.line("SET k 2").await;
        assert_eq!(invalidated(&mut cache).await, ["k"], "{lines:?}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broadcast_needs_only_its_prefixes_and_reveals_no_other_database() {
    let server = Running::start().await;
    let mut cache = log_in(&server, "app", "grant=read:default/app: +@all").await;
    for refused in [
        "CLIENT TRACKING ON BCAST",
        "CLIENT TRACKING ON BCAST PREFIX ap",
    ] {
        assert!(cache.line(refused).await.error().starts_with("NOPERM"));
    }
    assert_eq!(
        cache.line("CLIENT TRACKING ON BCAST PREFIX app:").await,
        ok()
    );
    let mut writer = connect(&server).await;
    writer
        .pipeline(&["SET app:shown 1", "SELECT 1", "SET app:hidden 1"])
        .await;
    assert_eq!(invalidated(&mut cache).await, ["app:shown"]);
    writer.line("ACL SETUSER app resetkeys").await;
    assert_eq!(cache.next().await, None);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn diagnostics_need_a_rule_that_names_them() {
    let server = Running::start().await;
    let reads = [
        "CONFIG GET maxmemory",
        "CLIENT LIST",
        "SLOWLOG GET",
        "LATENCY LATEST",
    ];
    let changes = [
        "CONFIG SET slowlog-max-len 5",
        "SLOWLOG RESET",
        "ACL LIST",
        "MONITOR",
    ];
    for (rules, may_read) in [
        ("+@diagnostics", true),
        ("+config +client|list +slowlog +latency", true),
        ("~app:* +@all", false),
        ("+@diagnostics -@admin", false),
    ] {
        let mut client = log_in(&server, "monitor", rules).await;
        for line in reads.iter().chain(&changes) {
            let is_allowed = !matches!(client.line(line).await, Reply::Error(_));
            assert_eq!(
                is_allowed,
                may_read && reads.contains(line),
                "{rules}: {line}"
            );
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_shows_a_collection_as_null() {
    let server = Running::start().await;
    let mut client = connect(&server).await;
    client
        .pipeline(&["HSET user/1 name Ada", "SET user/2 Grace"])
        .await;
    let page = client.line("FIRN.PREFIX user/").await;
    let expected = [bulk("user/1"), Reply::Null, bulk("user/2"), bulk("Grace")];
    assert_eq!(page.items()[1].items(), expected);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn costly_patterns_harm_only_their_user() {
    let server = Running::start().await;
    let mut shop = log_in(&server, "shop", "&* +@all").await;
    let mut guest = log_in(&server, "guest", "&* +@all").await;
    shop.line("PSUBSCRIBE orders:*[0-9a-f][0-9a-f]:paid*").await;
    for number in 0..55 {
        let costly = format!("*[{}]{number}*", "z".repeat(240));
        guest.run(&["PSUBSCRIBE", &costly]).await;
    }
    let channel = format!("orders:{}:paid", "a".repeat(1_000));
    let published = connect(&server)
        .await
        .run(&["PUBLISH", &channel, "order"])
        .await;
    assert_eq!(published, Reply::Int(1));
    assert_eq!(shop.reply().await.items()[3], bulk("order"));
    assert_eq!(guest.next().await, None);
    server.stop().await;
}
