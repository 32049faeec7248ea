//! A three-node cluster in one process. Clients connect over real sockets.

use std::sync::Arc;
use std::time::Duration;

use firn_replica::Replicator;
use firn_server::config::Config;
use firn_server::serve::ConnectionThreads;
use firn_testkit::resp::{Reply, bulk, ok};
use firn_testkit::server::Store;
use firn_testkit::wait::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

#[tokio::test(flavor = "multi_thread")]
async fn writes_reach_all_nodes() {
    check_writes_reach_all_nodes(ConnectionThreads::Runtime).await;
}

/// The node's thread serves the clients, as on a machine with one or two CPUs.
#[tokio::test(flavor = "multi_thread")]
async fn writes_reach_all_nodes_when_the_raft_thread_serves_clients() {
    check_writes_reach_all_nodes(ConnectionThreads::Node).await;
}

async fn check_writes_reach_all_nodes(connection_threads: ConnectionThreads) {
    let mut cluster = Store::three_stopped_nodes(|_| {});
    cluster.connection_threads = connection_threads;
    cluster.start_shard(0).await;
    for at in 0..3 {
        let key = format!("/v1/keys/k{at}");
        let put = cluster.send(at, "PUT", &key, &[], b"v").await;
        assert_eq!(put.status, 204, "{}", put.text());
        assert_eq!(put.header("kv-durability"), Some("sync"));
        for other in 0..3 {
            let got = cluster.send(other, "GET", &key, &[], b"").await;
            assert_eq!((got.status, &*got.body), (200, &b"v"[..]));
            let tag = got.header("etag").unwrap().to_owned();
            let stale = [("if-match", "\"999999\"")];
            let refused = cluster.send(other, "PUT", &key, &stale, b"w").await;
            assert_eq!(refused.status, 412);
            let same = [("if-match", tag.as_str())];
            let put = cluster.send(other, "PUT", &key, &same, b"v").await;
            assert_eq!(put.status, 204, "{}", put.text());
        }
        for level in ["lease", "stale", "linearizable"] {
            let target = format!("{key}?consistency={level}");
            let got = cluster.send(at, "GET", &target, &[], b"").await;
            assert_eq!(got.header("kv-consistency"), Some(level));
        }
    }
    // Namespaces, batches, ranges.
    assert_eq!(
        cluster.send(1, "PUT", "/v1/ns/shop", &[], b"").await.status,
        201
    );
    assert_eq!(
        cluster.send(2, "PUT", "/v1/ns/shop", &[], b"").await.status,
        204
    );
    let batch =
        br#"{"ops":[{"op":"put","key":"a","value":"1"},{"op":"put","key":"b","value":"2"}]}"#;
    let done = cluster
        .send(2, "POST", "/v1/ns/shop/batch", &[], batch)
        .await;
    assert_eq!(done.status, 200, "{}", done.text());
    for at in 0..3 {
        let page = cluster
            .send(at, "GET", "/v1/ns/shop/range?limit=1", &[], b"")
            .await;
        let cursor = page.json()["next_cursor"].as_str().unwrap().to_owned();
        // A range cursor is valid on another node.
        let target = format!("/v1/ns/shop/range?cursor={cursor}");
        let rest = cluster.send((at + 1) % 3, "GET", &target, &[], b"").await;
        assert_eq!(rest.json()["entries"][0]["key"], "b", "{}", rest.text());
        let mget = br#"{"keys":["a","c"]}"#;
        let found = cluster
            .send(at, "POST", "/v1/ns/shop/mget", &[], mget)
            .await;
        assert_eq!(found.json()["entries"][0]["value"], "1");
    }
    assert_eq!(
        cluster
            .send(0, "DELETE", "/v1/ns/shop", &[], b"")
            .await
            .status,
        204
    );
    for at in 0..3 {
        let gone = cluster
            .send(at, "GET", "/v1/ns/shop/keys/a", &[], b"")
            .await;
        assert_eq!(gone.json()["code"], "namespace_not_found");
    }
    let future_watch = "/v1/watch?from=1000000";
    let refused = cluster.send(0, "GET", future_watch, &[], b"").await;
    assert_eq!(refused.status, 400);
    let ready = cluster.send(2, "GET", "/readyz", &[], b"").await;
    assert_eq!(ready.status, 200, "{}", ready.text());
    // With `redirect=1`, a follower redirects the client to the leader.
    let leader = cluster.leader_index().await;
    let other = (leader + 1) % 3;
    let sent = cluster
        .send(other, "PUT", "/v1/keys/x?redirect=1", &[], b"1")
        .await;
    assert_eq!(sent.status, 307);
    let leader_url = format!(
        "http://{}/v1/keys/x?redirect=1",
        cluster.protocols(leader).http
    );
    assert_eq!(sent.header("location"), Some(leader_url.as_str()));
    let put = cluster
        .send(leader, "PUT", "/v1/keys/x?redirect=1", &[], b"1")
        .await;
    assert_eq!(put.status, 204);
    let metrics = cluster.send(leader, "GET", "/metrics", &[], b"").await;
    assert!(
        metrics.text().contains("firn_raft_is_leader 1"),
        "{}",
        metrics.text()
    );
    let status = cluster.node(other).node().status();
    let peer = &status.membership.nodes[&status.node].address;
    let lag = format!(
        "firn_raft_lag_entries{{node=\"{}\",peer=\"{peer}\"}}",
        status.node
    );
    assert!(metrics.text().contains(&lag), "{lag}: {}", metrics.text());
    // Each connection is a task, so the task count shows which runtime serves it. Unrelated tasks add some noise.
    let sockets = cluster.node(0).network().sockets();
    let tasks = sockets.unwrap().metrics();
    let before = tasks.num_alive_tasks();
    let mut connections = Vec::new();
    for _ in 0..100 {
        let mut client = TcpStream::connect(cluster.protocols(0).http).await.unwrap();
        let request = b"GET /v1/keys/k0 HTTP/1.1\r\nhost: here\r\n\r\n";
        client.write_all(request).await.unwrap();
        // The first bytes of the response prove that the connection's task is running.
        assert!(client.read(&mut [0; 16]).await.unwrap() > 0);
        connections.push(client);
    }
    let new_tasks = tasks.num_alive_tasks().saturating_sub(before);
    match connection_threads {
        ConnectionThreads::Node => assert!(new_tasks >= 90, "{new_tasks} tasks"),
        _ => assert!(new_tasks < 50, "{new_tasks} tasks"),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn concurrent_redis_commands_are_correct_on_all_nodes() {
    let cluster = Store::three_nodes().await;
    let mut tasks = Vec::new();
    const WRITES_PER_CLIENT: i64 = 40;
    for at in 0..3 {
        for client in 0..2 {
            let mut connection = cluster.resp(at).await;
            tasks.push(tokio::spawn(async move {
                for n in 0..WRITES_PER_CLIENT {
                    assert!(matches!(
                        connection.run(&["INCR", "count"]).await,
                        Reply::Int(_)
                    ));
                    let own_key = format!("own{at}{client}");
                    // A pipeline reads its own writes.
                    let value = n.to_string();
                    let lines = [
                        format!("SET {own_key} {value}"),
                        format!("GET {own_key}"),
                        format!("APPEND {own_key} x"),
                        format!("STRLEN {own_key}"),
                    ];
                    let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
                    let replies = connection.pipeline(&lines).await;
                    let len = value.len() as i64 + 1;
                    let want = [ok(), bulk(&value), Reply::Int(len), Reply::Int(len)];
                    assert_eq!(replies, want);
                }
            }));
        }
    }
    for task in tasks {
        task.await.unwrap();
    }
    let mut one = cluster.resp(0).await;
    assert_eq!(
        one.run(&["GET", "count"]).await,
        bulk(&(6 * WRITES_PER_CLIENT).to_string())
    );
    // WATCH on one node, a write on another, EXEC on the first.
    let mut two = cluster.resp(1).await;
    assert_eq!(one.run(&["WATCH", "w"]).await, ok());
    assert_eq!(two.run(&["SET", "w", "1"]).await, ok());
    assert_eq!(one.run(&["MULTI"]).await, ok());
    one.run(&["SET", "w", "2"]).await;
    assert_eq!(one.run(&["EXEC"]).await, Reply::NullArray);
    assert_eq!(one.run(&["MULTI"]).await, ok());
    one.run(&["INCR", "w"]).await;
    one.run(&["GET", "w"]).await;
    one.run(&["INCR", "nothing"]).await;
    let done = one.run(&["EXEC"]).await;
    assert_eq!(done.items(), [Reply::Int(2), bulk("2"), Reply::Int(1)]);
    assert_eq!(two.run(&["GET", "w"]).await, bulk("2"));
    assert_eq!(two.run(&["SET", "w", "3", "NX"]).await, Reply::Null);
    assert_eq!(two.run(&["SETNX", "fresh", "1"]).await, Reply::Int(1));
    assert_eq!(one.run(&["SETNX", "fresh", "1"]).await, Reply::Int(0));
    assert!(
        two.run(&["NOSUCH", "x", "y"])
            .await
            .error()
            .starts_with("ERR unknown")
    );
    assert_eq!(two.run(&["SET", "text", "abc"]).await, ok());
    assert!(
        one.run(&["INCR", "text"])
            .await
            .error()
            .contains("not an integer")
    );
    assert_eq!(
        two.run(&["MGET", "w", "none"]).await.items(),
        [bulk("2"), Reply::Null]
    );
    // A database created through one node is visible on another.
    assert_eq!(two.run(&["SELECT", "3"]).await, ok());
    assert_eq!(two.run(&["SET", "in3", "1"]).await, ok());
    assert_eq!(one.run(&["SELECT", "3"]).await, ok());
    assert_eq!(one.run(&["GET", "in3"]).await, bulk("1"));
    assert_eq!(one.run(&["DBSIZE"]).await, Reply::Int(1));
    assert_eq!(two.run(&["FLUSHDB"]).await, ok());
    assert_eq!(one.run(&["DBSIZE"]).await, Reply::Int(0));
    // `ROLE`, `WAIT` and `INFO` report the cluster's state.
    let leader = cluster.leader_index().await;
    let mut at_leader = cluster.resp(leader).await;
    let mut at_other = cluster.resp((leader + 1) % 3).await;
    assert_eq!(at_leader.run(&["ROLE"]).await.items()[0], bulk("master"));
    // Every node accepts writes, so a follower also reports itself as master.
    assert_eq!(at_other.run(&["ROLE"]).await.items()[0], bulk("master"));
    at_leader.run(&["SET", "waited", "for"]).await;
    assert!(at_leader.run(&["WAIT", "1", "1000"]).await.int() >= 1);
    assert_eq!(at_leader.run(&["WAIT", "9", "1"]).await.int().signum(), 1);
    let info = at_other.run(&["INFO", "replication"]).await.text();
    assert!(
        info.contains("role:master") && info.contains("raft_role:follower"),
        "{info}"
    );
    let shards = at_other.run(&["CLUSTER", "SHARDS"]).await;
    let nodes = &shards.items()[0].items()[3];
    assert_eq!(nodes.items().len(), 3);
    let slots = at_other.run(&["CLUSTER", "SLOTS"]).await;
    assert_eq!(slots.items()[0].items().len(), 5, "{slots:?}");
    let page = at_other.run(&["CLUSTER", "NODES"]).await.text();
    assert_eq!(page.lines().count(), 3, "{page}");
    assert_eq!(at_other.run(&["READONLY"]).await, ok());
    at_other.run(&["GET", "waited"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_leader_serves_no_requests_and_loses_no_writes() {
    let mut cluster = Store::three_nodes().await;
    assert_eq!(
        cluster.send(0, "PUT", "/v1/keys/a", &[], b"1").await.status,
        204
    );
    let old = cluster.leader_index().await;
    cluster.unplug(old);
    let (one, two) = ((old + 1) % 3, (old + 2) % 3);
    // The other nodes elect a new leader. A write sent in the meantime succeeds.
    let put = cluster.send(one, "PUT", "/v1/keys/a", &[], b"2").await;
    assert_eq!(put.status, 204, "{}", put.text());
    let got = cluster.send(two, "GET", "/v1/keys/a", &[], b"").await;
    assert_eq!(&*got.body, b"2");
    // The partitioned node serves stale reads on request, and reports that it is not ready.
    let stale = cluster
        .send(old, "GET", "/v1/keys/a?consistency=stale", &[], b"")
        .await;
    assert_eq!(&*stale.body, b"1");
    let old_leader = Arc::clone(cluster.node(old));
    eventually("the old leader is not ready", async || {
        old_leader.unready_reason().is_some()
    })
    .await;
    let ready = cluster.send(old, "GET", "/readyz?verbose", &[], b"").await;
    assert_eq!(ready.status, 503);
    assert!(
        ready.text().contains("[-]cluster failed"),
        "{}",
        ready.text()
    );
    // A transaction on the partitioned node cannot scan its stale data either.
    let mut client = cluster.resp(old).await;
    client.pipeline(&["MULTI", "KEYS *"]).await;
    let executed = client.line("EXEC").await;
    assert!(matches!(executed, Reply::Error(_)), "{executed:?}");
    cluster.plug(old);
    cluster.all_ready(&[0, 1, 2]).await;
    let got = cluster.send(old, "GET", "/v1/keys/a", &[], b"").await;
    assert_eq!(&*got.body, b"2");
    drop(old_leader);
    // A leader transfers leadership before a graceful stop. Afterwards all nodes restart.
    for _ in 0..2 {
        let leader = cluster.leader_index().await;
        cluster.stop_node(leader).await;
        let other = (leader + 1) % 3;
        let put = cluster.send(other, "PUT", "/v1/keys/b", &[], b"3").await;
        assert_eq!(put.status, 204, "{}", put.text());
        cluster.try_start(leader).await.unwrap();
        cluster.all_ready(&[0, 1, 2]).await;
    }
    for at in 0..3 {
        cluster.stop_node(at).await;
    }
    for at in 0..3 {
        cluster.try_start(at).await.unwrap();
    }
    cluster.all_ready(&[0, 1, 2]).await;
    let got = cluster.send(2, "GET", "/v1/keys/b", &[], b"").await;
    assert_eq!(&*got.body, b"3");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_standalone_server_becomes_a_cluster_that_grows_and_shrinks() {
    let mut cluster = Store::three_stopped_nodes(|_| {});
    // Start as a standalone server.
    let first = cluster.config(0).clone();
    let standalone = Config {
        peer_addr: None,
        init_cluster: false,
        ..first.clone()
    };
    *cluster.config(0) = standalone.clone();
    cluster.start_node(0).await;
    let put = cluster.send(0, "PUT", "/v1/keys/old", &[], b"kept").await;
    assert_eq!(put.status, 204);
    let none = cluster.send(0, "GET", "/v1/cluster", &[], b"").await;
    assert_eq!(none.json()["code"], "unsupported");
    cluster.stop_node(0).await;
    // Converting the server to a cluster requires `--init-cluster`.
    cluster.config(0).peer_addr.clone_from(&first.peer_addr);
    let error = cluster.try_start(0).await.unwrap_err();
    assert!(error.to_string().contains("--init-cluster"), "{error}");
    *cluster.config(0) = first;
    cluster.start_node(0).await;
    // The server is now a cluster node that others can join.
    cluster.try_start(1).await.unwrap();
    cluster.all_ready(&[0, 1]).await;
    cluster.try_start(2).await.unwrap();
    cluster.all_ready(&[0, 1, 2]).await;
    for at in 0..3 {
        let got = cluster.send(at, "GET", "/v1/keys/old", &[], b"").await;
        assert_eq!(&*got.body, b"kept");
    }
    let status = cluster.send(1, "GET", "/v1/cluster", &[], b"").await.json();
    assert_eq!(status["members"].as_array().unwrap().len(), 3);
    assert_eq!(status["node"], cluster.node(1).identity().node);
    // A follower sends a new node to the leader, and passes other changes on.
    let leader = cluster.leader_index().await;
    let other = (leader + 1) % 3;
    let refused = cluster
        .send(
            other,
            "POST",
            "/v1/cluster/members",
            &[("firn-level", "10")],
            br#"{"peer":"127.0.0.1:1"}"#,
        )
        .await;
    assert_eq!(
        refused.json()["leader"],
        cluster.protocols(leader).http.to_string()
    );
    let moved = cluster
        .send(other, "POST", "/v1/cluster/transfer", &[], b"{}")
        .await;
    assert_eq!(moved.status, 200, "{}", moved.text());
    eventually("the leader steps down", async || {
        !cluster.node(leader).is_leader()
    })
    .await;
    // A node loses its disk. It cannot rejoin under its old ID, but joins as a new node that replaces the old one.
    let leader = cluster.leader_index().await;
    let lost = (leader + 1) % 3;
    let lost_node = cluster.node(lost).identity().node;
    cluster.stop_node(lost).await;
    let join = vec![cluster.config(leader).http.clone()];
    let config = cluster.config(lost);
    std::fs::remove_dir_all(&config.data_dir).unwrap();
    config.init_cluster = false;
    config.join = join;
    // A join request that merely claims the node's address does not replace the node.
    let body = format!("{{\"peer\":\"{}\"}}", cluster.peer_address(lost));
    let level = [("firn-level", "10")];
    let refused = cluster
        .send(
            leader,
            "POST",
            "/v1/cluster/members",
            &level,
            body.as_bytes(),
        )
        .await;
    assert_eq!(refused.status, 400, "{}", refused.text());
    assert!(
        refused.text().contains("remove it first"),
        "{}",
        refused.text()
    );
    cluster.try_start(lost).await.unwrap();
    cluster.all_ready(&[0, 1, 2]).await;
    let new_node = cluster.node(lost).identity().node;
    assert!(new_node > lost_node && new_node > 3, "{new_node}");
    let status = cluster
        .send(leader, "GET", "/v1/cluster", &[], b"")
        .await
        .json();
    assert_eq!(status["members"].as_array().unwrap().len(), 3);
    // Invalid requests.
    let taken = format!("{{\"peer\":\"{}\"}}", cluster.peer_address(0));
    for (path, body, part) in [
        ("promote", "{\"node\":99}", "not a member"),
        ("promote", "{}", "a node ID is required"),
        ("remove", "{\"node\":99}", "not a member"),
        ("members", "{\"peer\":\"nonsense\"}", "is not an address"),
        ("members", taken.as_str(), "already"),
        (
            "members",
            "{\"peer\":\"127.0.0.1:77\",\"node\":1}",
            "greater than 1",
        ),
        ("transfer", "{\"node\":99}", "not a voter"),
    ] {
        let leader = cluster.leader_index().await;
        let target = format!("/v1/cluster/{path}");
        let refused = cluster
            .send(leader, "POST", &target, &level, body.as_bytes())
            .await;
        assert_eq!(refused.status, 400, "{path} {body}: {}", refused.text());
        assert!(
            refused.text().contains(part),
            "{path} {body}: {}",
            refused.text()
        );
    }
    // A membership change that would lose the quorum is refused.
    let leader = cluster.leader_index().await;
    let (one, two) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.stop_node(one).await;
    let other_node = cluster.node(two).identity().node;
    let body = format!("{{\"node\":{other_node}}}");
    let leader = cluster.leader_index().await;
    let refused = cluster
        .send(leader, "POST", "/v1/cluster/remove", &[], body.as_bytes())
        .await;
    assert_eq!(refused.status, 400, "{}", refused.text());
    assert!(refused.text().contains("no quorum"), "{}", refused.text());
    // The directory now belongs to a cluster node, so a standalone server refuses it.
    cluster.stop_shard(0).await;
    *cluster.config(0) = standalone;
    let error = cluster.try_start(0).await.unwrap_err();
    assert!(error.to_string().contains("--peer-addr"), "{error}");
    assert_eq!(error.exit_code(), 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_committed_change_of_a_namespace_is_not_reported_as_not_written() {
    let configure = |config: &mut Config| {
        config.election_timeout = Duration::from_secs(5);
        config.request_timeout = Duration::from_secs(5);
    };
    let cluster = Store::three_nodes_with(configure).await;
    let leader = cluster.leader_index().await;
    let follower = (leader + 1) % 3;
    let send = async |at, method, target| cluster.send(at, method, target, &[], b"").await;
    assert_eq!(send(follower, "PUT", "/v1/ns/old").await.status, 201);

    cluster.deafen(follower);
    let (dropped, created) = tokio::join!(
        send(follower, "DELETE", "/v1/ns/old"),
        send(follower, "PUT", "/v1/ns/new")
    );
    cluster.plug(follower);
    dropped.problem(500, "outcome_unknown");
    created.problem(500, "outcome_unknown");
    assert!(!dropped.text().contains("nothing was written"));
    assert_eq!(send(leader, "GET", "/v1/ns/old").await.status, 404);
    assert_eq!(send(leader, "GET", "/v1/ns/new").await.status, 200);
}
