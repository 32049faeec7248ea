//! Logins and blocked clients on a follower.

use firn_service::access::secret::Digest;
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Store;
use firn_testkit::wait::eventually;

/// A cluster with users, the index of a follower, and an administrator's connection to the leader.
async fn secured() -> (Store, usize, Resp) {
    let cluster = Store::three_nodes().await;
    let leader = cluster.leader_index().await;
    let upgraded = cluster
        .send(leader, "POST", "/v1/cluster/upgrade", &[], b"")
        .await;
    assert_eq!(upgraded.status, 200, "{}", upgraded.text());
    let mut admin = cluster.resp(leader).await;
    assert_eq!(
        admin.line("ACL SETUSER boss on nopass ~* &* +@all").await,
        ok()
    );
    assert_eq!(admin.line("AUTH boss any").await, ok());
    (cluster, (leader + 1) % 3, admin)
}

/// Logs in as soon as the node knows the user.
async fn log_in(cluster: &Store, node: usize, user: &str) -> Resp {
    let mut resp = cluster.resp(node).await;
    eventually("the node knows the user", async || {
        resp.run(&["AUTH", user, "pw"]).await == ok()
    })
    .await;
    resp
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_notices_a_revocation_that_was_undone_before_its_next_poll() {
    let (cluster, follower, mut admin) = secured().await;
    let create = |name: &str| format!("ACL SETUSER {name} on #{} ~* +@all", Digest::of(b"pw"));
    let changes = [
        ("deleted", "ACL DELUSER deleted"),
        ("disabled", "ACL SETUSER disabled off"),
        ("reset", "ACL SETUSER reset resetpass"),
        ("kept", "ACL SETUSER kept >second &news"),
    ];
    let mut connections = Vec::new();
    for (name, _) in changes {
        assert_eq!(admin.line(&create(name)).await, ok());
        connections.push(log_in(&cluster, follower, name).await);
    }
    let mut kept = connections.pop().unwrap();
    for (name, change) in changes.iter().rev() {
        admin.pipeline(&[change, &create(name)]).await;
    }
    for resp in &mut connections {
        assert_eq!(resp.next().await, None);
    }
    assert_eq!(kept.line("ACL WHOAMI").await, bulk("kept"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_may_use_the_same_channels_on_every_node() {
    let (cluster, follower, _admin) = secured().await;
    let boss = format!("Basic {}", firn_api::text::base64_encode(b"boss:any"));
    let user = br#"{"password":"pw","grants":["read","write"],"channels":["news"]}"#;
    let leader = cluster.leader_index().await;
    let head = [("authorization", boss.as_str())];
    assert_eq!(
        cluster
            .send(leader, "PUT", "/v1/users/app", &head, user)
            .await
            .status,
        204
    );
    for node in [leader, follower] {
        let mut app = log_in(&cluster, node, "app").await;
        let script = "return redis.call('publish', ARGV[1], 'x')";
        assert_eq!(app.run(&["EVAL", script, "0", "news"]).await, Reply::Int(0));
        assert!(
            app.run(&["EVAL", script, "0", "other"])
                .await
                .error()
                .contains("NOPERM")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disconnected_blocked_client_of_a_follower_consumes_nothing() {
    let cluster = Store::three_nodes().await;
    let follower = (cluster.leader_index().await + 1) % 3;
    let (mut producer, mut worker) = (cluster.resp(follower).await, cluster.resp(follower).await);
    worker.send(b"BLPOP jobs 0\r\n").await;
    eventually("the worker is blocked", async || {
        producer
            .line("CLIENT LIST")
            .await
            .text()
            .contains("flags=b")
    })
    .await;
    worker.send(b"PING\r\n").await;
    drop(worker);
    eventually("only the producer is connected", async || {
        producer.line("CLIENT LIST").await.text().lines().count() == 1
    })
    .await;
    producer.line("RPUSH jobs x").await;
    assert_eq!(producer.line("LLEN jobs").await, Reply::Int(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_returns_runs_no_command_of_a_deleted_user() {
    let mut store = Store::three_nodes().await;
    store.require_login().await;
    store.create_user("leaver", &["read", "write"]).await;
    let leader = store.leader(0).await;
    let follower = store.follower(0).await;
    store.stop_node(follower).await;
    let deleted = store
        .send(leader, "DELETE", "/v1/users/leaver", &[], b"")
        .await;
    assert_eq!(deleted.status, 204);
    // Without the other nodes, the follower cannot learn of that.
    let others = store.running_nodes();
    store.stop_nodes(&others).await;
    store.try_start(follower).await.unwrap();
    let mut writer = store.resp_as(follower, "leaver").await;
    let mut stale_reader = store.resp_as(follower, "leaver").await;
    assert_eq!(stale_reader.line("READONLY").await, ok());
    assert_eq!(stale_reader.line("EXISTS key").await, Reply::Int(0));

    writer.send(b"SET key value\r\n").await;
    store.start_nodes(&others).await;
    assert_ne!(writer.next().await, Some(ok()));
    store.ready(follower).await;
    assert_eq!(
        store.resp(follower).await.line("EXISTS key").await,
        Reply::Int(0)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_is_stored_is_shown_although_a_shard_is_down() {
    let mut store = Store::split_at_m([1, 1]).await;
    store.require_login().await;
    store.stop_shard(1).await;
    let body = br#"{"grants":["read"],"new_token":"label"}"#;
    let created = store.send((0, 0), "PUT", "/v1/users/app", &[], body).await;
    assert_eq!(created.status, 200, "{}", created.text());
    let created = created.json();
    assert!(created["warning"].as_str().unwrap().contains("shard 1"));
    let bearer = format!("Bearer {}", created["token"].as_str().unwrap());
    let read = store
        .send(
            (0, 0),
            "GET",
            "/v1/keys/a",
            &[("authorization", &bearer)],
            b"",
        )
        .await;
    assert_eq!(read.status, 404);
}
