//! `INFO`, `MEMORY STATS` and `LATENCY HISTOGRAM` report what the server has measured.

use std::time::Duration;

use firn_testkit::resp::{Reply, Resp, bulk, encode, ok};
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;

fn field(info: &str, name: &str) -> Option<String> {
    let value = |line: &str| Some(line.strip_prefix(name)?.strip_prefix(':')?.to_owned());
    info.lines().find_map(value)
}

#[track_caller]
fn number(info: &str, name: &str) -> f64 {
    let value = field(info, name).unwrap_or_else(|| panic!("no {name} in {info}"));
    value.parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_are_counted_as_redis_counts_them() {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let lines = [
        "SET a 1",
        "GET a",
        "GET",
        "LPUSH a x",
        "MULTI",
        "INCR a",
        "DISCARD",
        "MULTI",
        "INCR a",
        "LPUSH a x",
        "PING",
        "EXEC",
        "INFO all",
    ];
    let info = client.pipeline(&lines).await.pop().unwrap().text();
    for (name, calls, rejected, failed) in [
        ("get", 1, 1, 0),
        ("lpush", 2, 0, 2),
        ("incr", 1, 0, 0),
        ("ping", 1, 0, 0),
        ("exec", 1, 0, 0),
    ] {
        let stats = field(&info, &format!("cmdstat_{name}")).unwrap();
        assert!(stats.starts_with(&format!("calls={calls},")), "{info}");
        let end = format!("rejected_calls={rejected},failed_calls={failed}");
        assert!(stats.ends_with(&end), "{info}");
    }
    assert_eq!(field(&info, "errorstat_WRONGTYPE").unwrap(), "count=2");
    assert_eq!(number(&info, "total_error_replies"), 3.0);
    assert_eq!(number(&info, "total_commands_processed"), 10.0);
    let percentiles = field(&info, "latency_percentiles_usec_get").unwrap();
    let (p50, _) = percentiles[4..].split_once(",p99=").unwrap();
    assert!(p50.parse::<f64>().unwrap() > 0.0, "{percentiles}");
    let histogram = client.line("LATENCY HISTOGRAM get nosuch").await;
    let [name, details] = histogram.items() else {
        panic!("{histogram:?}")
    };
    assert_eq!((name, &details.items()[1]), (&bulk("get"), &Reply::Int(1)));
    assert_eq!(details.items()[3].items()[1], Reply::Int(1));

    let lines = ["GET a", "CONFIG RESETSTAT", "INFO all"];
    let info = client.pipeline(&lines).await.pop().unwrap().text();
    for gone in ["cmdstat_get", "errorstat_", "latency_percentiles_usec_get"] {
        assert!(!info.contains(gone), "{info}");
    }
    assert_eq!(number(&info, "total_commands_processed"), 1.0);
    assert_eq!(number(&info, "keyspace_hits"), 0.0);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hits_and_misses_count_each_key_that_a_client_reads_once() {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let members: Vec<_> = (0..500).map(|n| n.to_string()).collect();
    let large = format!("SADD set {}", members.join(" "));
    client.pipeline(&["SET a 1", &large, "XADD x * f v"]).await;
    for (lines, hits, misses) in [
        (&["INCR a", "SADD set more"][..], 0.0, 0.0),
        (&["GET a", "GET none", "GET a", "GET a", "GET a"], 4.0, 1.0),
        (&["MGET a none a", "EXISTS a none"], 3.0, 2.0),
        (&["SMEMBERS set", "SISMEMBER set none", "XLEN x"], 3.0, 0.0),
        (&["SUNION set none", "HGET none f"], 1.0, 2.0),
        (&["MULTI", "GET a", "GET none", "EXEC"], 1.0, 1.0),
        (&["EVAL return(redis.call('get',KEYS[1])) 1 a"], 1.0, 0.0),
    ] {
        assert_eq!(client.line("CONFIG RESETSTAT").await, ok());
        client.pipeline(lines).await;
        let info = client.line("INFO stats").await.text();
        let found = ["keyspace_hits", "keyspace_misses"].map(|name| number(&info, name));
        assert_eq!(found, [hits, misses], "{lines:?}");
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_are_counted_and_rates_fall_when_the_load_ends() {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    client.pipeline(&["PING"; 5_000]).await;
    let info = client.line("INFO stats").await.text();
    let sent = 5_000 * encode(&[b"PING"]).len() + encode(&[b"INFO", b"stats"]).len();
    assert_eq!(number(&info, "total_net_input_bytes"), sent as f64);
    assert_eq!(number(&info, "total_net_output_bytes"), 35_000.0);
    let rates = ["ops_per_sec", "input_kbps", "output_kbps"].map(|r| format!("instantaneous_{r}"));
    eventually("the load shows", async || {
        client.pipeline(&["PING"; 5_000]).await;
        let info = client.line("INFO stats").await.text();
        rates.iter().all(|name| number(&info, name) > 10.0)
    })
    .await;
    // The average since the start would stay above this for minutes.
    eventually("the rate has fallen", async || {
        tokio::time::sleep(Duration::from_millis(200)).await;
        number(&client.line("INFO stats").await.text(), &rates[0]) < 10.0
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_keyspace_has_exact_counts_and_times_to_live() {
    let (server, clock) = Running::with_manual_clock().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let lines = [
        "SET a 1",
        "SET a 2",
        "SET b 1 EX 10",
        "SADD c x",
        "EXPIRE c 30",
    ];
    client.pipeline(&lines).await;
    let shows = async |client: &mut Resp, expected: Option<&str>| {
        eventually("the keyspace is counted", async || {
            field(&client.line("INFO keyspace").await.text(), "db0").as_deref() == expected
        })
        .await;
    };
    shows(&mut client, Some("keys=3,expires=2,avg_ttl=20000")).await;
    clock.advance(Duration::from_secs(20));
    shows(&mut client, Some("keys=2,expires=1,avg_ttl=10000")).await;
    let pairs: Vec<_> = (0..5_000).map(|n| format!("k{n} v")).collect();
    client.line(&format!("MSET {}", pairs.join(" "))).await;
    shows(&mut client, Some("keys=5002,expires=1,avg_ttl=10000")).await;
    // A large database is not counted again for every request.
    let scans = || server.service.engine_stats().counters.scan_entries;
    client.line("DEL k1").await;
    let before = scans();
    shows(&mut client, Some("keys=5002,expires=1,avg_ttl=10000")).await;
    assert_eq!(scans(), before);
    clock.advance(Duration::from_secs(1));
    shows(&mut client, Some("keys=5001,expires=1,avg_ttl=9000")).await;
    client.line("FLUSHALL").await;
    clock.advance(Duration::from_secs(1));
    shows(&mut client, None).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_peak_of_memory_outlasts_a_flush() {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let value = "v".repeat(1_000);
    let pairs: Vec<_> = (0..2_000).map(|n| format!("k{n} {value}")).collect();
    client.line(&format!("MSET {}", pairs.join(" "))).await;
    let used = number(&client.line("INFO memory").await.text(), "used_memory");
    client.pipeline(&["FLUSHALL", "SAVE"]).await;
    eventually("the memtable is freed", async || {
        number(&client.line("INFO memory").await.text(), "used_memory") < used
    })
    .await;
    let info = client.line("INFO memory").await.text();
    assert!(number(&info, "used_memory_peak") >= used, "{info}");
    let ratio = number(&info, "used_memory_rss") / number(&info, "used_memory");
    assert!(ratio > 1.0, "{info}");
    assert!((number(&info, "mem_fragmentation_ratio") - ratio).abs() < 0.01);
    let stats = client.line("MEMORY STATS").await;
    assert_eq!(stats.items()[0], bulk("peak.allocated"));
    assert!(stats.items()[1].int() >= used as i64);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parameters_choose_which_latencies_are_reported() {
    let server = Running::start().await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    let name = "latency-tracking-info-percentiles";
    assert_eq!(client.run(&["CONFIG", "SET", name, "0.0 100"]).await, ok());
    // A refused value leaves the other parameters of its command unchanged.
    let words = ["CONFIG", "SET", "latency-tracking", "no", name, "101"];
    assert!(client.run(&words).await.error().contains(name));
    assert_eq!(
        client.run(&["CONFIG", "GET", name]).await.items()[1],
        bulk("0 100")
    );
    let lines = [
        "GET a",
        "CONFIG SET latency-tracking no",
        "ECHO a",
        "CONFIG SET latency-tracking yes",
        "INFO all",
    ];
    let info = client.pipeline(&lines).await.pop().unwrap().text();
    let reported = field(&info, "latency_percentiles_usec_get").unwrap();
    assert!(
        reported.starts_with("p0=") && reported.contains(",p100="),
        "{info}"
    );
    assert_eq!(field(&info, "latency_percentiles_usec_echo"), None);
    assert!(
        field(&info, "cmdstat_echo")
            .unwrap()
            .starts_with("calls=1,")
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_idle_timeout_and_watched_keys_are_reported() {
    let server = Running::start_with(|config| {
        config.resp_idle_timeout = Duration::from_secs(3_600);
    })
    .await;
    let mut client = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(
        client.line("CONFIG GET timeout").await.items()[1],
        bulk("3600")
    );
    let refused = client.line("CONFIG SET timeout 0").await;
    assert!(refused.error().contains("immutable"), "{refused:?}");
    for (line, clients, keys) in [("WATCH a b", 1.0, 2), ("UNWATCH", 0.0, 0)] {
        let replies = client
            .pipeline(&[line, "INFO clients", "CLIENT INFO"])
            .await;
        assert_eq!(number(&replies[1].text(), "watching_clients"), clients);
        assert!(replies[2].text().contains(&format!(" watch={keys} ")));
    }
    server.stop().await;
}
