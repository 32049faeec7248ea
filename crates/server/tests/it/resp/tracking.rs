//! Client-side caching, `MONITOR`, sharded pub/sub, `CLIENT PAUSE` and `maxmemory`.

use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;

async fn start() -> (Running, Resp, Resp) {
    let server = Running::start().await;
    let address = server.resp.unwrap();
    let (one, other) = (Resp::connect(address).await, Resp::connect(address).await);
    (server, one, other)
}

/// Returns the keys of the next invalidation message.
async fn next_invalidation(client: &mut Resp) -> Reply {
    let pushed = client.reply().await;
    assert_eq!(pushed.items()[0], bulk("invalidate"), "{pushed:?}");
    pushed.items()[1].clone()
}

fn keys(names: &[&str]) -> Reply {
    Reply::Array(names.iter().map(|name| bulk(name)).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tracked_key_is_invalidated_by_writes_over_any_protocol() {
    let (server, clock) = Running::with_manual_clock().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let mut other = Resp::connect(server.resp.unwrap()).await;
    client.line("HELLO 3").await;
    assert_eq!(client.line("CLIENT TRACKING on").await, ok());
    other.line("SET a 1").await;
    assert_eq!(client.line("GET a").await, bulk("1"));
    assert_eq!(client.line("GET none").await, Reply::Null);
    other.line("SET b 1").await;
    other.line("SET a 2").await;
    assert_eq!(next_invalidation(&mut client).await, keys(&["a"]));
    // A key is invalidated only once until the client reads it again.
    other.line("SET a 3").await;
    client.line("GET a").await;
    server.put("/v1/keys/a", b"4").await;
    assert_eq!(next_invalidation(&mut client).await, keys(&["a"]));
    // Invalidations also cover newly created keys, large collections, and expired keys.
    other.line("HSET none f v").await;
    assert_eq!(next_invalidation(&mut client).await, keys(&["none"]));
    let refused = client.line("CLIENT TRACKING off nonsense").await;
    assert!(refused.error().contains("syntax"), "{refused:?}");
    client.line("HGETALL none").await;
    other.line("HSET none f w").await;
    assert_eq!(next_invalidation(&mut client).await, keys(&["none"]));
    other.line("SET short 1 PX 400").await;
    assert_eq!(client.line("GET short").await, bulk("1"));
    clock.advance(std::time::Duration::from_secs(1));
    assert_eq!(next_invalidation(&mut client).await, keys(&["short"]));
    // Reads in transactions and scripts are tracked too.
    client.line("MULTI").await;
    client.line("GET a").await;
    client.line("EXEC").await;
    client
        .run(&["EVAL", "return redis.call('get', KEYS[1])", "1", "b"])
        .await;
    other.line("MSET a 5 b 5").await;
    let mut invalidated = Vec::new();
    while invalidated.len() < 2 {
        invalidated.extend(next_invalidation(&mut client).await.items().to_vec());
    }
    invalidated.sort_by_key(Reply::text);
    assert_eq!(invalidated, [bulk("a"), bulk("b")]);
    client.line("GET a").await;
    other.line("FLUSHALL").await;
    assert_eq!(next_invalidation(&mut client).await, Reply::Null);
    let line = client.line("CLIENT INFO").await.text();
    assert!(
        line.contains("flags=t") && line.contains("redir=0"),
        "{line}"
    );
    client.line("GET a").await;
    assert_eq!(client.line("CLIENT TRACKING off").await, ok());
    other.line("SET a 6").await;
    assert_eq!(client.line("CLIENT GETREDIR").await, Reply::Int(-1));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tracking_options_select_the_invalidations() {
    let (server, mut client, mut other) = start().await;
    client.line("HELLO 3").await;
    let refused = client.line("CLIENT CACHING yes").await;
    assert!(refused.error().contains("OPTIN"), "{refused:?}");
    client.line("CLIENT TRACKING on OPTIN").await;
    client.line("GET a").await;
    client.line("CLIENT CACHING yes").await;
    client.pipeline(&["GET b", "GET c"]).await;
    other.line("MSET a 1 c 1 b 1").await;
    assert_eq!(next_invalidation(&mut client).await, keys(&["b"]));
    let refused = client.line("CLIENT TRACKING on BCAST").await;
    assert!(refused.error().contains("switch BCAST"), "{refused:?}");
    client.line("CLIENT TRACKING off").await;
    // `BCAST` invalidates by prefix, whether or not the key was read. `NOLOOP` omits the client's own writes.
    let line = "CLIENT TRACKING on BCAST PREFIX user: PREFIX job: NOLOOP";
    assert_eq!(client.line(line).await, ok());
    let refused = client.line("CLIENT TRACKING on BCAST PREFIX us").await;
    assert!(refused.error().contains("overlaps"), "{refused:?}");
    client.pipeline(&["SET user:1 x", "INCR user:2"]).await;
    other.line("SET a 1").await;
    other.line("SET job:7 1").await;
    assert_eq!(next_invalidation(&mut client).await, keys(&["job:7"]));
    let info = client.line("CLIENT TRACKINGINFO").await;
    let flags = ["on", "bcast", "noloop"].map(bulk);
    assert_eq!(info.items()[1], Reply::Set(flags.to_vec()));
    assert_eq!(info.items()[5], keys(&["user:", "job:"]));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalidations_are_redirected_to_a_resp2_connection() {
    let (server, mut client, mut listener) = start().await;
    let mut other = Resp::connect(server.resp.unwrap()).await;
    let id = listener.line("CLIENT ID").await.int();
    listener.line("SUBSCRIBE __redis__:invalidate").await;
    let line = format!("CLIENT TRACKING on REDIRECT {id}");
    assert_eq!(client.line(&line).await, ok());
    assert_eq!(client.line("CLIENT GETREDIR").await, Reply::Int(id));
    client.line("GET a").await;
    other.line("SET a 1").await;
    assert_eq!(
        listener.reply().await.items(),
        [bulk("message"), bulk("__redis__:invalidate"), keys(&["a"])]
    );
    // The redirect target disconnects.
    client.line("HELLO 3").await;
    listener.line("QUIT").await;
    while !client.line("CLIENT TRACKINGINFO").await.items()[1]
        .items()
        .contains(&bulk("broken_redirect"))
    {}
    client.line("GET a").await;
    other.line("SET a 2").await;
    let pushed = client.reply().await;
    assert_eq!(
        pushed.items(),
        [bulk("tracking-redir-broken"), Reply::Int(id)]
    );
    let refused = client.line("CLIENT TRACKING on REDIRECT 999999").await;
    assert!(refused.error().contains("does not exist"), "{refused:?}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn monitors_see_a_blocking_command_once_and_while_it_waits() {
    let (server, mut client, mut monitor) = start().await;
    assert_eq!(monitor.line("MONITOR").await, ok());
    let mut expect = async |command: &str| {
        let line = monitor.reply().await.text();
        assert!(line.contains(&format!("] \"{command}\"")), "{line}");
    };
    client.send(b"INCR n\r\nBLPOP l 0\r\nECHO end\r\n").await;
    expect("INCR").await;
    expect("BLPOP").await;
    let mut pusher = Resp::connect(server.resp.unwrap()).await;
    pusher.line("RPUSH l a").await;
    let mut later = [monitor.reply().await.text(), monitor.reply().await.text()];
    later.sort_by_key(|line| line.contains("ECHO"));
    assert!(
        later[0].contains("RPUSH") && later[1].contains("ECHO"),
        "{later:?}"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn monitors_see_executed_commands() {
    let (server, mut client, mut monitor) = start().await;
    assert_eq!(monitor.line("MONITOR").await, ok());
    client.line("SET a 1").await;
    client.line("CONFIG GET dir").await;
    client.pipeline(&["MULTI", "GET a", "EXEC"]).await;
    client
        .run(&["EVAL", "return redis.call('incr', KEYS[1])", "1", "a"])
        .await;
    client.line("AUTH ann secret").await;
    let mut seen = Vec::new();
    while seen.len() < 7 {
        let line = monitor.reply().await.text();
        seen.push(line.split_once("] ").unwrap().1.to_owned());
        let is_lua = line.contains(" [0 lua] ");
        assert_eq!(is_lua, seen.len() == 6, "{line}");
    }
    assert_eq!(
        seen,
        [
            r#""SET" "a" "1""#,
            r#""MULTI""#,
            r#""GET" "a""#,
            r#""EXEC""#,
            r#""EVAL" "return redis.call('incr', KEYS[1])" "1" "a""#,
            r#""incr" "a""#,
            r#""AUTH" "(redacted)""#,
        ]
    );
    assert_eq!(monitor.line("RESET").await, Reply::Simple("RESET".into()));
    client.line("SET a 2").await;
    assert_eq!(monitor.line("GET a").await, bulk("2"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sharded_messages_have_channels_of_their_own() {
    let (server, mut client, mut listener) = start().await;
    let joined = listener.line("SSUBSCRIBE news").await;
    assert_eq!(
        joined.items(),
        [bulk("ssubscribe"), bulk("news"), Reply::Int(1)]
    );
    assert_eq!(client.line("PUBLISH news no").await, Reply::Int(0));
    assert_eq!(client.line("SPUBLISH news hi").await, Reply::Int(1));
    assert_eq!(
        listener.reply().await.items(),
        [bulk("smessage"), bulk("news"), bulk("hi")]
    );
    assert_eq!(client.line("PUBSUB SHARDCHANNELS").await, keys(&["news"]));
    assert_eq!(client.line("PUBSUB CHANNELS").await, keys(&[]));
    let counts = client.line("PUBSUB SHARDNUMSUB news").await;
    assert_eq!(counts.items()[1], Reply::Int(1));
    client
        .run(&["EVAL", "return redis.call('spublish', 'news', 'lua')", "0"])
        .await;
    assert_eq!(listener.reply().await.items()[2], bulk("lua"));
    let left = listener.line("SUNSUBSCRIBE").await;
    assert_eq!(left.items()[2], Reply::Int(0));
    assert_eq!(client.line("SPUBLISH news hi").await, Reply::Int(0));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_pause_delays_writes_or_all_commands() {
    let (server, mut client, mut other) = start().await;
    assert_eq!(other.line("CLIENT PAUSE 60000 WRITE").await, ok());
    assert_eq!(client.line("GET a").await, Reply::Null);
    let incr = firn_testkit::resp::encode(&[b"INCR", b"a"]);
    client.send(&incr).await;
    while !other.line("CLIENT LIST").await.text().contains("flags=b") {}
    assert_eq!(other.line("GET a").await, Reply::Null);
    // `CLIENT UNBLOCK` does not affect a paused client, and invalid commands fail at once despite the pause.
    let id = other.line("CLIENT ID").await.int();
    for id in [id - 1, id + 1] {
        let unblocked = other.line(&format!("CLIENT UNBLOCK {id}")).await;
        assert_eq!(unblocked, Reply::Int(0));
    }
    assert!(other.line("SET a").await.error().contains("wrong number"));
    assert_eq!(other.line("CLIENT UNPAUSE").await, ok());
    assert_eq!(client.reply().await, Reply::Int(1));
    // A pause also ends when its timeout expires.
    assert_eq!(other.line("CLIENT PAUSE 60000").await, ok());
    client
        .send(&firn_testkit::resp::encode(&[b"GET", b"a"]))
        .await;
    while !other.line("CLIENT LIST").await.text().contains("flags=b") {}
    other.line("CLIENT UNPAUSE").await;
    assert_eq!(client.reply().await, bulk("1"));
    assert_eq!(other.line("CLIENT PAUSE 20").await, ok());
    assert_eq!(client.line("GET a").await, bulk("1"));
    for (line, reason) in [
        ("CLIENT PAUSE x", "timeout is not an integer"),
        ("CLIENT PAUSE 1 SOME", "must be WRITE or ALL"),
    ] {
        let refused = other.line(line).await;
        assert!(refused.error().contains(reason), "{refused:?}");
    }
    server.stop().await;
}

/// Writes data that takes more than 1 KiB even when compressed.
async fn fill(server: &Running) {
    let next = |last: &u32| Some(last.wrapping_mul(1_664_525).wrapping_add(1_013_904_223));
    let noise = std::iter::successors(Some(1), next).map(|number| (number >> 24) as u8);
    let noise: Vec<u8> = noise.take(10_000).collect();
    server.put("/v1/keys/noise", &noise).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_at_maxmemory_refuses_writes() {
    let (server, mut client, _) = start().await;
    fill(&server).await;
    client.line("SET a 1").await;
    let before = client.line("CONFIG GET maxmemory").await;
    assert_eq!(client.line("CONFIG SET maxmemory 1kb").await, ok());
    let now = client.line("CONFIG GET maxmemory").await;
    assert_eq!(now.items()[1], bulk("1024"));
    for line in ["SET b 1", "LPUSH l 1"] {
        let refused = client.line(line).await;
        assert!(refused.error().starts_with("OOM "), "{refused:?}");
    }
    let script = ["EVAL", "return redis.call('set', 'b', 1)", "0"];
    let refused = client.run(&script).await;
    assert!(refused.error().starts_with("OOM "), "{refused:?}");
    assert_eq!(client.line("DEL a").await, Reply::Int(1));
    client.line("MULTI").await;
    assert!(client.line("SET b 1").await.error().starts_with("OOM "));
    assert!(client.line("EXEC").await.error().starts_with("EXECABORT"));
    // Restoring the initial value removes the limit.
    let first = format!("CONFIG SET maxmemory {}", before.items()[1].text());
    assert_eq!(client.line(&first).await, ok());
    assert_eq!(client.line("SET b 1").await, ok());
    let refused = client.line("CONFIG SET maxmemory much").await;
    assert!(refused.error().contains("memory value"), "{refused:?}");
    server.stop().await;
}

/// A client in a blocking command whose wake-up is delayed or rejected keeps its queue position and delays no others.
#[tokio::test(flavor = "multi_thread")]
async fn a_paused_blocked_client_keeps_its_turn() {
    let (server, mut client, mut other) = start().await;
    let pop = firn_testkit::resp::encode(&[b"BLPOP", b"jobs", b"0"]);
    client.send(&pop).await;
    while !other.line("CLIENT LIST").await.text().contains("flags=b") {}
    other.line("CLIENT PAUSE 60000 WRITE").await;
    let push = r#"["RPUSH","jobs","one"]"#;
    let pushed = server
        .send("POST", "/v1/command", &[], push.as_bytes())
        .await;
    assert_eq!(pushed.status, 200, "{}", pushed.text());
    other.line("CLIENT UNPAUSE").await;
    assert_eq!(client.reply().await.items()[1], bulk("one"));
    // A blocked command that is rejected when it wakes up.
    fill(&server).await;
    let blmove = firn_testkit::resp::encode(&[b"BLMOVE", b"jobs", b"done", b"LEFT", b"LEFT", b"0"]);
    client.send(&blmove).await;
    while !other.line("CLIENT LIST").await.text().contains("flags=b") {}
    other.line("CONFIG SET maxmemory 1kb").await;
    server
        .send("POST", "/v1/command", &[], push.as_bytes())
        .await;
    assert!(client.reply().await.error().starts_with("OOM "));
    assert_eq!(other.line("BLPOP jobs 0").await.items()[1], bulk("one"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_own_write_is_invalidated_before_the_next_reply() {
    let (_server, mut client, mut other) = start().await;
    // The changefeed delivers a buffered write only after the next fsync.
    client
        .pipeline(&["HELLO 3", "FIRN.DURABILITY buffered", "CLIENT TRACKING on"])
        .await;
    for write in [
        &["SET a 1"][..],
        &["APPEND a 2"],
        &["MULTI", "COPY b c", "INCR a", "EXEC"],
    ] {
        client.pipeline(&["GET a", "GET b"]).await;
        client.pipeline(write).await;
        client.send(b"PING\r\n").await;
        assert_eq!(
            next_invalidation(&mut client).await,
            keys(&["a"]),
            "{write:?}"
        );
        assert_eq!(client.reply().await.text(), "PONG");
    }
    assert!(
        other
            .line("INFO clients")
            .await
            .text()
            .contains("tracking_clients:1\r\n")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn key_specifications_locate_counted_keys() {
    let (_server, mut client, _) = start().await;
    let info = client.line("COMMAND INFO lmpop").await;
    let fields = info.items()[0].items();
    assert_eq!(fields[3..6], [Reply::Int(0), Reply::Int(0), Reply::Int(0)]);
    let find_keys = fields[8].items()[0].items()[5].items();
    assert_eq!(find_keys[1], bulk("keynum"));
    assert_eq!(find_keys[3].items()[4..], [bulk("keystep"), Reply::Int(1)]);
    assert_eq!(client.line("ACL DRYRUN default SET k v").await, ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn invalidations_precede_the_reply_to_the_write_and_all_later_replies() {
    let (server, mut client, mut other) = start().await;
    client.pipeline(&["HELLO 3", "CLIENT TRACKING on"]).await;
    let script = "EVAL return(redis.call('set','a',1)) 0";
    for durability in ["sync", "buffered"] {
        other.line(&format!("FIRN.DURABILITY {durability}")).await;
        for write in ["SET a 1", "INCR a", script, "DEL a"].repeat(10) {
            client.line("GET a").await;
            other.line(write).await;
            client.send(b"PING\r\n").await;
            let invalidated = next_invalidation(&mut client).await;
            assert_eq!(invalidated, keys(&["a"]), "{durability} {write}");
            assert_eq!(client.reply().await.text(), "PONG");
        }
    }
    for _ in 0..20 {
        client.line("GET a").await;
        server.put("/v1/keys/a", b"1").await;
        client.send(b"PING\r\n").await;
        assert_eq!(next_invalidation(&mut client).await, keys(&["a"]));
        assert_eq!(client.reply().await.text(), "PONG");
    }
    // The order also holds within the client's own pipeline.
    client.send(b"GET a\r\nSET a 2\r\nGET a\r\n").await;
    assert_eq!(
        [client.reply().await, client.reply().await],
        [bulk("1"), ok()]
    );
    assert_eq!(next_invalidation(&mut client).await, keys(&["a"]));
    assert_eq!(client.reply().await, bulk("2"));
    other.line("FLUSHALL").await;
    client.send(b"PING\r\n").await;
    assert_eq!(next_invalidation(&mut client).await, Reply::Null);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_buffered_write_is_synced_only_if_its_key_is_cached() {
    let (server, mut client, mut other) = start().await;
    client
        .pipeline(&["HELLO 3", "CLIENT TRACKING on", "GET a"])
        .await;
    other.line("FIRN.DURABILITY buffered").await;
    let syncs = || server.service.engine_stats().counters.log_syncs;
    let before = syncs();
    for _ in 0..200 {
        other.line("SET b 1").await;
    }
    assert!(syncs() - before < 100);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_a_script_reads_without_declaring_them_are_tracked() {
    let (server, mut client, mut other) = start().await;
    other.line("MSET pointer target target 1").await;
    client.pipeline(&["HELLO 3", "CLIENT TRACKING on"]).await;
    let follow = "EVAL_RO return(redis.call('get',redis.call('get',KEYS[1]))) 1 pointer";
    assert_eq!(client.line(follow).await, bulk("1"));
    other.line("SET target 2").await;
    assert_eq!(next_invalidation(&mut client).await, keys(&["target"]));
    // The key has changed before it could be registered.
    let swap = "local old = redis.call('get', 'target') redis.call('set', 'target', 3) return old";
    assert_eq!(client.run(&["EVAL", swap, "0"]).await, bulk("2"));
    assert_eq!(next_invalidation(&mut client).await, keys(&["target"]));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broadcast_without_a_prefix_widens_an_earlier_one() {
    let (server, mut client, mut other) = start().await;
    let track = "CLIENT TRACKING on BCAST PREFIX a";
    client.pipeline(&["HELLO 3", track]).await;
    assert_eq!(client.line("CLIENT TRACKING on BCAST").await, ok());
    other.line("MSET a 1 b 1").await;
    assert_eq!(next_invalidation(&mut client).await, keys(&["a", "b"]));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_broadcast_prefix_has_its_own_message() {
    let (server, mut client, mut other) = start().await;
    let track = "CLIENT TRACKING on BCAST PREFIX a: PREFIX b:";
    client.pipeline(&["HELLO 3", track]).await;
    other.line("MSET a:1 1 b:1 1 a:2 1 a:1 2").await;
    assert_eq!(next_invalidation(&mut client).await, keys(&["a:1", "a:2"]));
    assert_eq!(next_invalidation(&mut client).await, keys(&["b:1"]));
    // The write, and then the expiry, even of a key that expires right after tracking began.
    other.line("SET b:2 1 PX 1").await;
    for _ in 0..2 {
        assert_eq!(next_invalidation(&mut client).await, keys(&["b:2"]));
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_follows_the_writes_that_were_pipelined_before_it() {
    let (server, mut client, mut listener) = start().await;
    client.line("CONFIG SET notify-keyspace-events E$").await;
    listener.line("SUBSCRIBE __keyevent@0__:set").await;
    listener.line("SUBSCRIBE done").await;
    let script = "EVAL return(redis.call('publish','done','2')) 0";
    let replies = client
        .pipeline(&["SET a 1", "PUBLISH done 1", script])
        .await;
    assert_eq!(replies, [ok(), Reply::Int(1), Reply::Int(1)]);
    for text in ["a", "1", "2"] {
        assert_eq!(listener.reply().await.items()[2], bulk(text));
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_client_gets_invalidations_while_it_waits_and_before_its_reply() {
    let (server, mut client, mut other) = start().await;
    client
        .pipeline(&["HELLO 3", "CLIENT TRACKING on", "MGET a b"])
        .await;
    client.send(b"BLPOP jobs 0\r\n").await;
    while !other.line("CLIENT LIST").await.text().contains("flags=b") {}
    other.line("SET a 1").await;
    assert_eq!(next_invalidation(&mut client).await, keys(&["a"]));
    other.pipeline(&["SET b 1", "LPUSH jobs one"]).await;
    assert_eq!(next_invalidation(&mut client).await, keys(&["b"]));
    assert_eq!(client.reply().await, keys(&["jobs", "one"]));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_pause_holds_subcommands_that_write_and_no_script_that_cannot() {
    let (server, mut client, mut other) = start().await;
    assert_eq!(other.line("CLIENT PAUSE 3600000 WRITE").await, ok());
    let script = "#!lua flags=no-writes\nreturn 7";
    assert_eq!(client.run(&["EVAL", script, "0"]).await, Reply::Int(7));
    let sha = client.run(&["SCRIPT", "LOAD", script]).await.text();
    let by_hash = format!("EVALSHA {sha} 0");
    let replies = client.pipeline(&["MULTI", &by_hash, "EXEC"]).await;
    assert_eq!(replies[2].items(), [Reply::Int(7)]);

    client.send(b"XGROUP CREATE s g $ MKSTREAM\r\n").await;
    eventually("the paused client counts as blocked", async || {
        let info = other.line("INFO clients").await.text();
        info.contains("blocked_clients:1")
    })
    .await;
    assert_eq!(other.line("EXISTS s").await, Reply::Int(0));
    other.line("CLIENT UNPAUSE").await;
    assert_eq!(client.reply().await, ok());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tracking_table_keeps_to_its_limit() {
    let (server, mut client, mut other) = start().await;
    client.line("HELLO 3").await;
    client.line("CLIENT TRACKING on").await;
    client.pipeline(&["GET a", "GET b", "GET c"]).await;
    assert_eq!(
        other.line("CONFIG SET tracking-table-max-keys 1").await,
        ok()
    );
    for _ in 0..2 {
        assert_eq!(next_invalidation(&mut client).await.items().len(), 1);
    }
    client.line("GET d").await;
    let info = other.line("INFO stats").await.text();
    assert!(info.contains("tracking_total_keys:1\r"), "{info}");
    other.pipeline(&["CLIENT TRACKING on", "GET d"]).await;
    let info = other.line("INFO stats").await.text();
    assert!(info.contains("tracking_total_items:2\r"), "{info}");
    other.line("SET d 1").await;
    eventually("no key has a reader", async || {
        let info = other.line("INFO stats").await.text();
        info.contains("tracking_total_items:0\r")
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flush_before_tracking_begins_again_invalidates_nothing() {
    let server = Running::start_with(|config| {
        config.durability = firn_engine::Durability::Buffered;
    })
    .await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let mut other = Resp::connect(server.resp.unwrap()).await;
    client.line("HELLO 3").await;
    for _ in 0..3 {
        let lines = [
            "CLIENT TRACKING off",
            "FLUSHALL",
            "CLIENT TRACKING on",
            "GET a",
        ];
        client.pipeline(&lines).await;
        other.line("SET a 1").await;
        assert_eq!(next_invalidation(&mut client).await, keys(&["a"]));
    }
    server.stop().await;
}
