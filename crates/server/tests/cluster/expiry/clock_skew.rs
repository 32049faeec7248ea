//! TTLs through every protocol, on nodes with skewed wall clocks.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_testkit::resp::{Reply, ok};
use firn_testkit::server::{Skewed, Store};

/// TTL of the test keys, in seconds. The clock skew is larger.
const TTL: i64 = 1000;

async fn check_ttl(cluster: &Store, reader: usize, key: &str) {
    let left = cluster.resp(reader).await.run(&["TTL", key]).await.int();
    assert!((TTL - 300..=TTL).contains(&left), "{key}: {left} s");
}

#[tokio::test(flavor = "multi_thread")]
async fn ttls_do_not_depend_on_the_clocks_of_nodes() {
    let mut cluster = Store::three_stopped_nodes(|_| {});
    let clocks: [Arc<Skewed>; 3] = Default::default();
    for (node, clock) in cluster.shards[0].iter_mut().zip(&clocks) {
        node.env.clock = Arc::clone(clock) as _;
    }
    cluster.start_shard(0).await;
    let leader = cluster.leader_index().await;
    let (skewed_node, reader) = ((leader + 1) % 3, (leader + 2) % 3);
    for hours in [-1, 1] {
        let ahead = hours * 3_600_000;
        clocks[skewed_node].ahead_ms.store(ahead, Ordering::Relaxed);
        let mut client = cluster.resp(skewed_node).await;
        for (key, command) in [
            ("set", "SET set v EX 1000"),
            ("px", "SET px v PX 1000000"),
            ("nx", "SET nx v NX EX 1000"),
            ("get", "SET get v GET EX 1000"),
            ("setex", "SETEX setex 1000 v"),
            ("psetex", "PSETEX psetex 1000000 v"),
            ("msetex", "MSETEX 1 msetex v EX 1000"),
            ("cas", "FIRN.CAS cas 0 v EX 1000"),
        ] {
            client.line(&format!("DEL {key}")).await;
            let reply = client.line(command).await;
            assert!(!matches!(reply, Reply::Error(_)), "{command}: {reply:?}");
            check_ttl(&cluster, reader, key).await;
            check_ttl(&cluster, skewed_node, key).await;
        }
        // The lock has not expired, so a second attempt to take it fails.
        let again = client.line("SET nx w NX EX 1000").await;
        assert_eq!(again, Reply::Null, "{hours}");
        for command in [
            "EXPIRE key 1000",
            "PEXPIRE key 1000000",
            "GETEX key EX 1000",
        ] {
            assert_eq!(client.line("SET key v").await, ok());
            client.line(command).await;
            check_ttl(&cluster, reader, "key").await;
        }
        // A transaction also sees the correct TTL on its own writes.
        for line in ["MULTI", "SET n 1 EX 1000", "INCR n", "TTL n", "GET n"] {
            client.line(line).await;
        }
        let replies = client.line("EXEC").await;
        let left = replies.items()[2].int();
        assert!((TTL - 300..=TTL).contains(&left), "{hours}: {left} s");
        assert_eq!(replies.items()[3].text(), "2", "{hours}");
        check_ttl(&cluster, reader, "n").await;
        client.line("INCR n").await;
        check_ttl(&cluster, reader, "n").await;
        let dumped = client.run(&["DUMP", "n"]).await;
        let Reply::Bulk(dumped) = dumped else {
            panic!("{dumped:?}");
        };
        let restore: [&[u8]; 5] = [b"RESTORE", b"n", b"1000000", &dumped, b"REPLACE"];
        assert_eq!(client.run_bytes(&restore).await, ok());
        check_ttl(&cluster, reader, "n").await;
        let put = cluster
            .send(skewed_node, "PUT", "/v1/keys/http?ttl=1000s", &[], b"v")
            .await;
        assert_eq!(put.status, 204, "{}", put.text());
        check_ttl(&cluster, reader, "http").await;
        let batch = br#"{"ops":[{"op":"put","key":"batch","value":"v","ttl":"1000s"}]}"#;
        let done = cluster
            .send(skewed_node, "POST", "/v1/batch", &[], batch)
            .await;
        assert_eq!(done.status, 200, "{}", done.text());
        check_ttl(&cluster, reader, "batch").await;
    }
}
