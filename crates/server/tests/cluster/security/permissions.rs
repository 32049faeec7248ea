//! Permissions on a follower: forwarded requests are checked on the node that executes them.

use firn_api::text::base64_encode;
use firn_testkit::checks::protocols::{OTHER, User, UserSelection};
use firn_testkit::server::Store;
use firn_testkit::wait::eventually;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_follower_enforces_the_same_permissions_as_the_leader() {
    let cluster = Store::three_nodes().await;
    let leader = cluster.leader_index().await;
    let follower = (leader + 1) % 3;
    let raised = cluster
        .send(leader, "POST", "/v1/cluster/upgrade", &[], b"")
        .await;
    assert_eq!(raised.status, 200, "{}", raised.text());
    let boss = br#"{"password":"boss","grants":["read","write","admin"]}"#;
    let created = cluster
        .send(leader, "PUT", "/v1/users/boss", &[], boss)
        .await;
    assert_eq!(created.status, 204, "{}", created.text());
    let admin = format!("Basic {}", base64_encode(b"boss:boss"));
    let head = [("authorization", admin.as_str())];
    let path = format!("/v1/ns/{}", OTHER.0);
    assert_eq!(
        cluster.send(leader, "PUT", &path, &head, b"").await.status,
        201
    );
    let http = cluster.protocols(leader).http;
    let split = ["read:default", "write:default", "write:db7"];
    let split = User::make(http, &admin, "split", &split, &[]).await;
    let mut users = Vec::new();
    for grants in [
        &[][..],
        &["read", "write"],
        &["read", "admin"],
        &["write", "admin"],
    ] {
        let name = format!("may-{}", grants.join("-"));
        users.push(User::make(http, &admin, &name, grants, &[]).await);
    }
    // The follower admits every client until it learns of the users, which takes at most a second.
    let protocols = cluster.protocols(follower);
    let has_users = async || {
        let anonymous = cluster.send(follower, "GET", "/v1/ns", &[], b"").await;
        anonymous.status == 401 && users[3].send(protocols.http, "GET", "/v1/ns").await == 200
    };
    eventually("the follower has the users", has_users).await;
    protocols.check(&users, UserSelection::Refused).await;
    protocols.check_transactions(&users).await;
    protocols.check_rewritten(&split).await;
    assert_eq!(cluster.leader_index().await, leader);
}
