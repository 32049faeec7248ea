//! Commands whose cost must not grow with the size of a collection or with earlier writes.

use firn_testkit::resp::{Reply, Resp};
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;

async fn start(script: &str) -> (Running, Resp) {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    client.line("FIRN.DURABILITY buffered").await;
    assert_eq!(client.run(&["EVAL", script, "0"]).await, Reply::Null);
    (server, client)
}

/// Runs a command, and returns its reply and the number of entries that its scans returned or skipped.
async fn scanned(server: &Running, client: &mut Resp, line: &str) -> (Reply, u64) {
    let count = || {
        let counters = server.service.store().engine().stats().counters;
        counters.scan_entries + counters.scan_skipped
    };
    let before = count();
    let reply = client.line(line).await;
    (reply, count() - before)
}

#[tokio::test(flavor = "multi_thread")]
async fn lpos_with_a_negative_rank_starts_at_the_tail() {
    let (server, mut client) =
        start("for i = 1, 2000 do redis.call('RPUSH', 'l', i % 10) end").await;
    let (reply, entries) = scanned(&server, &mut client, "LPOS l 7 RANK -2 COUNT 2").await;
    assert_eq!(reply.items(), [Reply::Int(1_986), Reply::Int(1_976)]);
    assert!(entries < 50, "{entries}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reverse_ranges_skip_popped_members() {
    let (server, mut client) = start("for i = 1, 4000 do redis.call('ZADD', 'z', i, i) end").await;
    assert_eq!(client.line("ZPOPMAX z 1000").await.items().len(), 2_000);
    let (reply, entries) = scanned(&server, &mut client, "ZREVRANGE z 0 0").await;
    assert_eq!(reply.items()[0].text(), "3000");
    assert!(entries < 50, "{entries}");
    // A member beyond the stored bound is found.
    client.line("ZADD z 5000 top").await;
    assert_eq!(client.line("ZPOPMAX z").await.items()[0].text(), "top");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_difference_with_many_small_sets_is_merged() {
    let fill = "for i = 1, 600 do redis.call('SADD', 'all', i) end \
                for i = 1, 40 do redis.call('SADD', 's' .. i, i, 1000 + i) end";
    let (_server, mut client) = start(fill).await;
    let others: String = (1..=40).map(|i| format!(" s{i}")).collect();
    let reply = client.line(&format!("SDIFF all{others}")).await;
    let mut members: Vec<u32> = reply
        .items()
        .iter()
        .map(|m| m.text().parse().unwrap())
        .collect();
    members.sort_unstable();
    assert_eq!(members, (41..=600).collect::<Vec<_>>());
    assert_eq!(
        client.line(&format!("SDIFF all{others} all")).await.items(),
        []
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn dbsize_scans_only_near_changed_keys() {
    let (server, mut client) = start("for i = 1, 3000 do redis.call('SET', i, i) end").await;
    assert_eq!(client.line("DBSIZE").await.int(), 3_000);
    client
        .pipeline(&["SET new 1", "DEL 7 8", "HSET h f v", "SET 9 again"])
        .await;
    let (reply, entries) = scanned(&server, &mut client, "DBSIZE").await;
    assert_eq!(reply.int(), 3_000);
    assert!(entries < 400, "{entries}");
}

#[tokio::test(flavor = "multi_thread")]
async fn namespaces_report_keys_and_not_versions() {
    let (server, mut client) = start("for i = 1, 6000 do redis.call('SET', i, i) end").await;
    let listed = async || {
        let body = server.get("/v1/ns/default").await.json();
        body["approximate_keys"].as_u64().unwrap()
    };
    client.line("SAVE").await;
    let again = "for i = 1, 5000 do redis.call('SET', i, 0) end";
    assert_eq!(client.run(&["EVAL", again, "0"]).await, Reply::Null);
    eventually("the count", async || listed().await == 6_000).await;
    client.line("FLUSHALL").await;
    assert_eq!(listed().await, 0);
    assert!(!client.line("INFO keyspace").await.text().contains("db0"));
    client.line("MSET a 1 a 2 b 3").await;
    assert_eq!(listed().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_pipeline_shares_its_commits() {
    const WRITES: u64 = 2_000;
    let server = Running::start().await;
    let store = server.service.store();
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let value = "v".repeat(1_000);
    for command in ["SET string:", "HSET hash field:"] {
        let lines: Vec<_> = (0..WRITES)
            .map(|n| format!("{command}{n} {value}"))
            .collect();
        let lines: Vec<_> = lines.iter().map(String::as_str).collect();
        let syncs = || store.engine().stats().counters.log_syncs;
        let before = syncs();
        let replies = client.pipeline(&lines).await;
        let used = syncs() - before;
        assert!(used < WRITES / 40, "{command}: {used} syncs");
        assert_eq!(replies.len() as u64, WRITES);
        assert!(replies.iter().all(|reply| *reply == replies[0]));
        eventually("the buffer is released", async || {
            store.budget().used_bytes() == 0
        })
        .await;
    }
    assert_eq!(client.line("HLEN hash").await.int() as u64, WRITES);
    assert_eq!(client.line("DBSIZE").await.int() as u64, WRITES + 1);
    assert_eq!(client.line("GET string:1999").await.text(), value);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_of_large_values_shares_its_commits() {
    const WRITES: u64 = 100;
    let server = Running::start().await;
    let store = server.service.store();
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let value = "v".repeat(100_000);
    let lines: Vec<_> = (0..WRITES).map(|n| format!("SET {n} {value}")).collect();
    let lines: Vec<_> = lines.iter().map(String::as_str).collect();
    let syncs = || store.engine().stats().counters.log_syncs;
    let before = syncs();
    client.pipeline(&lines).await;
    let used = syncs() - before;
    assert!(used < WRITES / 2, "{used} syncs");
    assert_eq!(client.line("DBSIZE").await.int() as u64, WRITES);
    assert_eq!(client.line("GET 99").await.text(), value);
}
