//! Replies and results that are larger than the memory budget stream, are written in chunks, or are refused.

use firn_engine::Durability;
use firn_testkit::checks::memory::{self, ELEMENTS, element, fill};
use firn_testkit::resp::{Reply, Resp, ok};
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;

async fn start() -> (Running, Resp) {
    let server = Running::start_with(|config| {
        memory::set_limits(config);
        config.durability = Durability::Buffered;
    });
    let server = server.await;
    let client = Resp::connect(server.resp.unwrap()).await;
    (server, client)
}

async fn collect_garbage(server: &Running) -> usize {
    server.service.redis().collect_garbage().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn large_replies_stream_between_other_replies() {
    let (server, mut client) = start().await;
    fill(&mut client, "HSET hash {n} {e}").await;
    fill(&mut client, "XADD stream {n}-1 f {e}").await;
    fill(&mut client, "SET k{e} v").await;
    let lines = [
        "INCR n",
        "HGETALL hash",
        "XRANGE stream - +",
        "INCR n",
        "KEYS k*",
    ];
    let replies = client.pipeline(&lines).await;
    assert!(replies[0] == Reply::Int(1) && replies[3] == Reply::Int(2));
    assert_eq!(replies[1].items().len(), 2 * ELEMENTS);
    for pair in replies[1].items().chunks(2) {
        assert!(pair[1].text() == element(pair[0].text().parse::<usize>().unwrap() - 1));
    }
    assert_eq!(replies[2].items().len(), ELEMENTS);
    assert_eq!(replies[4].items().len(), ELEMENTS);
    let muted = b"HVALS hash\r\nCLIENT REPLY OFF\r\nHVALS hash\r\nCLIENT REPLY ON\r\n";
    client.send(muted).await;
    assert_eq!(client.reply().await.items().len(), ELEMENTS);
    assert!(client.reply().await == ok());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_buffered_replies_name_the_limit() {
    let (server, mut client) = start().await;
    fill(&mut client, "RPUSH list {e}").await;
    let mut replies = client.pipeline(&["SORT list ALPHA", "DUMP list"]).await;
    let multi = client
        .pipeline(&["MULTI", "LRANGE list 0 -1", "EXEC"])
        .await;
    replies.push(multi[2].items()[0].clone());
    let script = "return #redis.call('LRANGE', 'list', 0, -1)";
    replies.push(client.run(&["EVAL", script, "0"]).await);
    let script = "local t = {} for i = 1, 1e3 do t[i] = ('x'):rep(1e5) .. i end";
    replies.push(client.run(&["EVAL", script, "0"]).await);
    for reply in replies {
        assert!(reply.error().contains("limits.inflight_bytes"));
    }
    let body = br#"["LRANGE", "list", 0, -1]"#;
    let reply = server.send("POST", "/v1/command", &[], body).await;
    reply.problem(400, "invalid_argument");
    assert_eq!(server.service.store().budget().used_bytes(), 0);
    server.stop().await;
}

/// Starts a server whose memory budget fits one reply with the value of the key `large`. A second such reply is still
/// allowed, because one request at a time may exceed the budget.
async fn start_with_large_value() -> (Running, Resp) {
    let server = Running::start_with(|config| {
        config.limits.value_bytes = 24 << 20;
        config.limits.body_bytes = 24 << 20;
        config.limits.inflight_bytes = 32 << 20;
    });
    let server = server.await;
    let client = Resp::connect(server.resp.unwrap()).await;
    server
        .service
        .store()
        .engine()
        .put(b"large", &vec![b'x'; 20_000_001])
        .unwrap();
    (server, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_that_clients_do_not_read_count_against_the_budget() {
    let (server, mut client) = start_with_large_value().await;
    let used = || server.service.store().budget().used_bytes();
    let mut stalled = Vec::new();
    for bytes in [16 << 20, 22 << 20] {
        let mut reader = Resp::connect(server.resp.unwrap()).await;
        reader.send(b"GET large\r\n").await;
        eventually("the reply is counted", async || used() > bytes).await;
        stalled.push(reader);
    }
    for line in ["GET large", "GETEX large PERSIST"] {
        assert!(
            client
                .line(line)
                .await
                .error()
                .contains("limits.inflight_bytes")
        );
    }
    assert!(client.line("SET small v").await == ok());
    for mut reader in stalled {
        assert_eq!(reader.reply().await.text().len(), 20_000_001);
    }
    eventually("the replies are released", async || used() == 0).await;
    assert_eq!(client.line("GET large").await.text().len(), 20_000_001);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_copies_are_complete() {
    let (server, mut client) = start().await;
    memory::check_copies_are_complete(&mut client).await;
    // A slow script is restarted on the blocking pool, and leaves the chunks of its first run behind. Garbage
    // collection must not delete the chunks of its final run.
    let before = client.line("LRANGE script 0 -1").await;
    collect_garbage(&server).await;
    assert!(!before.items().is_empty() && client.line("LRANGE script 0 -1").await == before);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_results_merge_inline_and_external_inputs() {
    let (server, mut client) = start().await;
    let members: String = (0..3_000).map(|n| format!(" {n} {n:0200}")).collect();
    let (first, second) = members.split_at(members.find(" 1500 ").unwrap());
    client.line(&format!("ZADD a{first}")).await;
    client.line(&format!("ZADD b{second} 5 {:0200}", 7)).await;
    client.line(&format!("SADD small {:0200} other", 7)).await;
    for (line, len) in [
        ("ZUNIONSTORE a 3 a b small WEIGHTS 1 10 100", 3_001),
        ("ZINTERSTORE both 2 a b", 1_501),
        ("ZDIFFSTORE rest 2 a b", 1_500),
        ("ZRANGESTORE top a 0 1999 REV", 2_000),
        ("SORT a ALPHA STORE sorted", 3_001),
    ] {
        assert_eq!(client.line(line).await, Reply::Int(len), "{line}");
        let key = line.split(' ').nth(1).unwrap();
        let all = client.line(&format!("ZRANGE {key} 0 -1")).await;
        assert_eq!(all.items().len() as i64, len, "{line}");
    }
    assert_eq!(
        client.line(&format!("ZSCORE a {:0200}", 7)).await.text(),
        "157"
    );
    assert_eq!(client.line("LINDEX sorted -1").await.text(), "other");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_chunks_of_a_failed_script_are_collected() {
    let (server, mut client) = start().await;
    fill(&mut client, "RPUSH list {e}").await;
    client.line("SET copy old").await;
    let script = "redis.call('COPY', 'list', 'copy', 'REPLACE') error('on purpose')";
    assert!(
        client
            .run(&["EVAL", script, "0"])
            .await
            .error()
            .contains("on purpose")
    );
    let server = Running::start_in(server.stop().await, memory::set_limits).await;
    assert!(collect_garbage(&server).await > 0);
    assert_eq!(collect_garbage(&server).await, 0);
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(client.line("GET copy").await.text(), "old");
    assert_eq!(
        client.line("LRANGE list 0 -1").await.items().len(),
        ELEMENTS
    );
    server.stop().await;
}
