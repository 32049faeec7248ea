//! The catalog: enabling, adding, removing and checking shards, and namespaces and users on every shard.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::shards::{Candidate, ShardStatus};
use firn_common::Span;
use firn_engine::key::NamespaceId;
use firn_engine::{ScanOptions, SeqNo, WriteBatch};
use firn_replica::shard::rows::CATALOG_NAMESPACE;
use firn_replica::shard::{Causes, Piece, Step};
use firn_replica::{Outcome, Replicator, Write};
use firn_service::access::{Role, User};
use firn_service::error::Error;
use firn_service::{Caller, Consistency};
use firn_testkit::address::free_address;
use firn_testkit::http::raw;
use firn_testkit::resp::{bulk, ok};
use firn_testkit::server::{ADMIN, At, Fate, Running, Store, basic, retry};
use firn_testkit::wait::eventually;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde_json::json;

const USERS: &str = "\u{1}access";
const SCRIPTS: &str = "\u{1}scripts";
/// The second byte of the call with which a shard fetches the catalog.
const FETCH: u8 = 30;

#[track_caller]
fn assert_error(error: Error, code: Code, text: &str) {
    assert!(error.code == code && error.detail.contains(text), "{error}");
}

fn states(status: &ShardStatus) -> Vec<(u16, &str)> {
    let shards = status.shards.iter();
    shards.map(|shard| (shard.shard, &*shard.state)).collect()
}

async fn status(store: &Store, at: At) -> ShardStatus {
    retry("status", async || {
        let admin = &store.core(at).shards().admin;
        admin.shard_status(&Caller::UNRESTRICTED).await
    })
    .await
}

async fn problems(store: &Store, at: At) -> Vec<String> {
    let check = retry("check", async || {
        let admin = &store.core(at).shards().admin;
        admin.check_shards(&Caller::UNRESTRICTED).await
    });
    check.await.problems
}

async fn candidate(store: &Store, at: At) -> Candidate {
    let mut candidate = retry("candidate", async || {
        store.core(at).shards().admin.shard_candidate().await
    })
    .await;
    candidate.cluster = store.node(at).identity().cluster.to_string();
    candidate
}

/// Runs all steps of `add` through these two nodes.
async fn add_through(store: &Store, known: At, new: At) -> ShardStatus {
    let (service, candidate) = (store.service(known), candidate(store, new).await);
    retry("add", async || {
        let admin = &service.shards().admin;
        let invitation = admin
            .invite_shard(service.caller(), candidate.clone())
            .await?;
        let admin = &store.core(new).shards().admin;
        admin.join_store(invitation.clone()).await?;
        let admin = &service.shards().admin;
        admin
            .activate_shard(service.caller(), invitation.shard)
            .await
    })
    .await
}

async fn create(store: &Store, at: At, name: &str) {
    let service = store.service(at);
    retry("create", async || service.create_namespace(name).await).await;
}

/// The status of a request by `user`, or without credentials.
async fn status_as(store: &Store, at: At, user: Option<&str>, method: &str, key: &str) -> u16 {
    let (login, target) = (user.map(basic), format!("/v1/keys/{key}"));
    let headers = Vec::from_iter(login.as_deref().map(|login| ("authorization", login)));
    let body: &[u8] = if method == "PUT" { b"v" } else { b"" };
    let http = store.protocols(at).http;
    (raw::request(http, method, &target, &headers, body).await).status
}

/// Proposes a step behind the service's back.
async fn step(store: &Store, shard: usize, step: Step, batch: &mut WriteBatch) {
    let node = store.node(store.leader(shard).await).node();
    let written = node.propose(Write::step(&step, &Causes::new(), batch));
    let outcome = written.await.unwrap().outcome;
    assert!(matches!(outcome, Outcome::Written { .. }), "{outcome:?}");
}

fn namespace_id(store: &Store, at: At, name: &str) -> NamespaceId {
    store
        .core(at)
        .store()
        .engine()
        .namespace(name)
        .unwrap()
        .id()
}

fn rows(store: &Store, at: At, name: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
    let db = store.core(at).store().engine();
    let mut rows = Vec::new();
    let namespace = db.namespace(name).unwrap();
    let mut scan = db.scan(&namespace, ScanOptions::all()).unwrap();
    while scan.next().unwrap() {
        rows.push((scan.key().to_vec(), scan.value().to_vec()));
    }
    rows
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn followers_enable_and_add_and_every_step_can_be_repeated() {
    let store = Store::clusters(&[3, 3], |_, _| {}).await;
    store.put((0, 0), "k", "v").await;
    let (first, new) = (store.follower(0).await, store.follower(1).await);
    let service = store.service(first);
    let admin = &service.shards().admin;
    let error = admin.shard_status(service.caller()).await.unwrap_err();
    assert_error(error, Code::Unsupported, "firn shards enable");

    let enabled = retry("enable", async || {
        service.shards().admin.enable_shards(service.caller()).await
    })
    .await;
    assert_eq!(states(&enabled), [(0, "active")]);
    assert_eq!(
        service
            .shards()
            .admin
            .enable_shards(service.caller())
            .await
            .unwrap()
            .store,
        enabled.store
    );

    for _ in 0..2 {
        let added = add_through(&store, first, new).await;
        assert_eq!(states(&added), [(0, "active"), (1, "active")]);
    }
    for at in store.all_nodes() {
        assert_eq!(store.get(at, "k").await.unwrap(), "v");
        assert_eq!(
            store
                .service(at)
                .shards()
                .admin
                .key_owner(&Caller::UNRESTRICTED, "default", b"k")
                .await,
            Ok(0)
        );
    }
    let status = status(&store, new).await;
    let ranges = status.shards.iter().map(|shard| shard.ranges.len());
    assert_eq!(Vec::from_iter(ranges), [1, 0]);
    assert!(status.shards.iter().all(|shard| shard.members.len() == 3));
    assert_eq!(problems(&store, new).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_empty_cluster_of_no_other_store_is_added() {
    let store = Store::clusters(&[1, 1, 1], |_, _| {}).await;
    store.enable().await;
    let (service, new) = (store.service((0, 0)), store.core((1, 0)));
    let refusal = async |at| {
        let admin = &service.shards().admin;
        let invited = admin
            .invite_shard(service.caller(), candidate(&store, at).await)
            .await;
        invited.unwrap_err()
    };
    assert_error(refusal((0, 0)).await, Code::InvalidArgument, "shard 0");
    let admin = &store.core((2, 0)).shards().admin;
    admin.enable_shards(&Caller::UNRESTRICTED).await.unwrap();
    assert_error(
        refusal((2, 0)).await,
        Code::InvalidArgument,
        "another store",
    );

    // The cluster takes a write after it was invited.
    let invited = service
        .shards()
        .admin
        .invite_shard(service.caller(), candidate(&store, (1, 0)).await)
        .await;
    let invitation = invited.unwrap();
    store.put((1, 0), "mine", "v").await;
    let admin = &new.shards().admin;
    let error = admin.join_store(invitation.clone()).await.unwrap_err();
    assert_error(error, Code::InvalidArgument, "has keys");
    let error = new.shards().admin.shard_candidate().await.unwrap_err();
    assert_error(error, Code::InvalidArgument, "has keys");
    assert_eq!(store.get((1, 0), "mine").await.unwrap(), "v");
    let admin = &store.core((2, 0)).shards().admin;
    let joined = admin.join_store(invitation).await;
    assert_error(joined.unwrap_err(), Code::InvalidArgument, "another store");

    // The reservation is given up, and its number is not used again.
    let removed = service
        .shards()
        .admin
        .remove_shard(service.caller(), 1)
        .await
        .unwrap();
    assert_eq!(states(&removed), [(0, "active")]);
    let path = "/v1/keys/mine";
    assert_eq!(
        store.send((1, 0), "DELETE", path, &[], b"").await.status,
        204
    );
    let added = add_through(&store, (0, 0), (1, 0)).await;
    assert_eq!(states(&added), [(0, "active"), (2, "active")]);

    let server = Running::start().await;
    let alone = server.service.serve(Caller::UNRESTRICTED);
    let admin = &alone.shards().admin;
    let error = admin.enable_shards(alone.caller()).await.unwrap_err();
    assert_error(error, Code::Unsupported, "standalone");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_joining_shard_serves_nobody_and_ends_with_the_users_of_the_store() {
    let mut store = Store::clusters(&[1, 1, 1], |_, _| {}).await;
    store.put((0, 0), "secret", "v").await;
    store.require_login().await;
    store.enable().await;
    // One new cluster is open to everybody, and the other has a user of its own.
    store.upgrade(2).await;
    let body = json!({ "password": "own", "grants": ["read", "admin"] }).to_string();
    let http = store.protocols((2, 0)).http;
    let created = raw::request(http, "PUT", "/v1/users/own", &[], body.as_bytes()).await;
    assert_eq!(created.status, 204, "{}", created.text());

    store.filter_calls(|_, _, request| match request[1] {
        FETCH => Fate::Refuse,
        _ => Fate::Deliver,
    });
    for (at, user) in [((1, 0), None), ((2, 0), Some("own"))] {
        let (service, candidate) = (store.service((0, 0)), candidate(&store, at).await);
        let admin = &service.shards().admin;
        let invitation = admin
            .invite_shard(service.caller(), candidate)
            .await
            .unwrap();
        let admin = &store.core(at).shards().admin;
        admin.join_store(invitation).await.unwrap();
        eventually("the new shard has the routes", async || {
            let metrics = store.core(at).shards().shard_metrics().unwrap();
            metrics.reachable.contains(&(0, true))
        })
        .await;
        for method in ["GET", "PUT"] {
            let status = status_as(&store, at, user, method, "secret").await;
            assert!(matches!(status, 403 | 503), "{method}: {status}");
        }
        let new = store.service(at);
        let changed = new.change_role("r", |_| Ok(Some(Role::default()))).await;
        assert_error(changed.unwrap_err(), Code::NoLeader, "joining");
        let removed = new.shards().admin.remove_shard(new.caller(), 1).await;
        assert_error(removed.unwrap_err(), Code::NoLeader, "joining");
    }

    // Nobody sends the last step of `add`. Shard 0's leader continues it.
    store.heal();
    for at in [(1, 0), (2, 0)] {
        eventually("the shard is active", async || {
            status_as(&store, at, Some(ADMIN), "GET", "secret").await == 200
        })
        .await;
        for user in [None, Some("own")] {
            assert_eq!(status_as(&store, at, user, "GET", "secret").await, 401);
        }
        assert_eq!(rows(&store, at, USERS), rows(&store, (0, 0), USERS));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn namespaces_change_through_every_node_and_their_sizes_add_up() {
    let store = Store::start(&[2, 2]).await;
    for (index, at) in store.all_nodes().into_iter().enumerate() {
        let (service, name) = (store.service(at), format!("ns{index}"));
        assert_eq!(service.create_namespace(&name).await, Ok(true));
        assert_eq!(service.create_namespace(&name).await, Ok(false));
        let mut resp = store.resp(at).await;
        assert_eq!(resp.line(&format!("SELECT {}", index + 1)).await, ok());
        assert_eq!(resp.line("SET k v").await, ok());
        for other in store.all_nodes() {
            let listed = retry("list", async || store.service(other).namespaces().await).await;
            assert_eq!(listed.len(), index + 3, "{listed:?}");
        }
        service.drop_namespace(&name).await.unwrap();
        for other in store.all_nodes() {
            let info = store.service(other).namespace_info(&name).await;
            assert_eq!(info.unwrap_err().code, Code::NamespaceNotFound);
        }
        let error = service.drop_namespace(&name).await.unwrap_err();
        assert_eq!(error.code, Code::NamespaceNotFound);
        let error = service.drop_namespace("default").await.unwrap_err();
        assert_eq!(error.code, Code::InvalidArgument);
    }

    store.move_range("default", "m", "", 1).await;
    for key in ["a", "b", "x", "y", "z"] {
        store.put((1, 0), key, "v").await;
    }
    for at in store.all_nodes() {
        eventually("both shards have counted their keys", async || {
            let info = store.service(at).namespace_info("default").await.unwrap();
            info.approximate_keys == 5
        })
        .await;
        assert_eq!(
            store
                .service(at)
                .shards()
                .admin
                .key_owner(&Caller::UNRESTRICTED, "default", b"x")
                .await,
            Ok(1)
        );
    }
    eventually("the dropped names are forgotten", async || {
        let rows = rows(&store, (1, 0), CATALOG_NAMESPACE);
        !rows.iter().any(|(key, _)| key.starts_with(b"dropped/"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_dropped_name_stays_unused_while_a_shard_is_down() {
    let mut store = Store::start(&[1, 1]).await;
    create(&store, (1, 0), "old").await;
    store.move_range("old", "m", "", 1).await;
    let put = store.send((0, 0), "PUT", "/v1/ns/old/keys/x", &[], b"v");
    assert_eq!(put.await.status, 204);
    store.stop_shard(1).await;

    let service = store.service((0, 0));
    let (dropped, created) = tokio::join!(
        service.drop_namespace("old"),
        service.create_namespace("new")
    );
    assert_error(dropped.unwrap_err(), Code::OutcomeUnknown, "shard 1");
    assert_error(created.unwrap_err(), Code::OutcomeUnknown, "shard 1");
    let (again, check) = tokio::join!(
        service.create_namespace("old"),
        service.shards().admin.check_shards(service.caller())
    );
    assert_error(again.unwrap_err(), Code::NoLeader, "was dropped");
    let found = check.unwrap().problems;
    assert!(
        found.len() == 1 && found[0].contains("shard 1"),
        "{found:?}"
    );
    let listed = service.namespaces().await.unwrap();
    assert_eq!(
        Vec::from_iter(listed.iter().map(|ns| &ns.name)),
        ["default", "new"]
    );

    // The shard catches up without being told to.
    store.start_shard(1).await;
    eventually("shard 1 has both changes", async || {
        let db = store.core((1, 0)).store().engine();
        db.namespace("new").is_ok() && db.namespace("old").is_err()
    })
    .await;
    create(&store, (1, 0), "old").await;
    let reader = store.service((1, 0));
    let read = async || {
        reader
            .get("old", "x".into(), Consistency::Linearizable)
            .await
    };
    assert!(retry("get", read).await.is_none());
    assert_eq!(problems(&store, (1, 0)).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn permissions_and_revocations_hold_on_every_shard() {
    let mut store = Store::split_at_m([2, 2]).await;
    store.require_login().await;
    let grants = ["read", "write:default/x"];
    store.create_user("ada", &grants).await;
    let mut connections = Vec::new();
    for at in store.all_nodes() {
        let ask = async |user, method, key| status_as(&store, at, user, method, key).await;
        assert_eq!(ask(Some("ada"), "PUT", "x1").await, 204);
        assert_eq!(ask(Some("ada"), "PUT", "y").await, 403);
        assert_eq!(ask(Some("ada"), "PUT", "a").await, 403);
        assert_eq!(ask(None, "GET", "x1").await, 401);
        let ada = store
            .core(at)
            .store()
            .access()
            .log_in_by_name("ada")
            .unwrap();
        let ada = store.core(at).serve(ada);
        let errors = [
            ada.shards().admin.enable_shards(ada.caller()).await.err(),
            ada.shards().admin.shard_status(ada.caller()).await.err(),
            ada.shards()
                .admin
                .invite_shard(ada.caller(), Candidate::default())
                .await
                .err(),
            ada.shards()
                .admin
                .activate_shard(ada.caller(), 1)
                .await
                .err(),
            ada.shards().admin.remove_shard(ada.caller(), 1).await.err(),
            ada.shards().admin.check_shards(ada.caller()).await.err(),
            ada.shards()
                .admin
                .key_owner(ada.caller(), "default", b"a")
                .await
                .err(),
            ada.create_namespace("hers").await.err(),
            ada.change_user("eve", |_| Ok(None)).await.err(),
        ];
        let codes = errors.map(|error| error.map(|error| error.code));
        assert_eq!(codes, [Some(Code::PermissionDenied); 9]);
        connections.push(store.resp_as(at, "ada").await);
    }

    // Changes through all nodes at once lose no update, and end no login.
    let add_channel = async |(index, at)| {
        let change = move |user: Option<User>| {
            let mut user = user.unwrap();
            user.channels.push(format!("c{index}"));
            Ok(Some(user))
        };
        store.service(at).change_user("ada", change).await.unwrap();
    };
    join_all(store.all_nodes().into_iter().enumerate().map(add_channel)).await;
    for at in store.all_nodes() {
        let users = store.service(at).users().await.unwrap();
        assert_eq!(users.user["ada"].channels.len(), 4);
    }
    for resp in &mut connections {
        assert_eq!(resp.line("PING hello").await, bulk("hello"));
    }

    let mut admin = store.resp(store.follower(1).await).await;
    assert_eq!(admin.line("ACL SETUSER ada off").await, ok());
    for (at, resp) in store.all_nodes().into_iter().zip(&mut connections) {
        eventually("the login is refused", async || {
            status_as(&store, at, Some("ada"), "GET", "x1").await == 401
        })
        .await;
        resp.send(b"GET x1\r\n").await;
        assert_ne!(resp.next().await, Some(bulk("v")));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_revocation_that_a_shard_has_missed_still_ends_its_logins() {
    let mut store = Store::start(&[1, 1]).await;
    store.require_login().await;
    store.create_user("ada", &["read"]).await;
    let service = store.service((0, 0));
    let access = store.core((1, 0)).store().access();
    let [ada, boss] = ["ada", ADMIN].map(|name| access.log_in_by_name(name).unwrap());
    store.filter_calls(|_, _, _| Fate::Refuse);
    for enabled in [false, true] {
        let change = move |user: Option<User>| Ok(user.map(|user| User { enabled, ..user }));
        let error = service.change_user("ada", change).await.unwrap_err();
        assert_error(error, Code::OutcomeUnknown, "shard 1");
    }
    store.heal();
    eventually("the login ends", async || {
        access.current_caller(&ada).is_none()
    })
    .await;
    assert!(access.log_in_by_name("ada").is_some() && access.current_caller(&boss).is_some());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_deleted_administrator_changes_no_user_through_any_node() {
    let mut store = Store::start(&[3, 1]).await;
    store.require_login().await;
    for at in store.all_nodes() {
        store.create_user("eve", &["admin"]).await;
        let eve = store.core(at).store().access().log_in_by_name("eve");
        let running_request = store.core(at).serve(eve.unwrap());
        retry("list the users", async || running_request.users().await).await;
        let service = store.service((0, 0));
        service.change_user("eve", |_| Ok(None)).await.unwrap();
        let refused = running_request.change_user(ADMIN, |_| Ok(None)).await;
        assert_error(refused.unwrap_err(), Code::Unauthenticated, "has ended");
        for at in store.all_nodes() {
            eventually("eve is gone", async || {
                !store.core(at).store().access().has_user("eve")
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_restarted_shard_serves_and_authenticates_while_shard_0_is_down() {
    let mut store = Store::split_at_m([1, 1]).await;
    store.require_login().await;
    store.create_user("ada", &["read"]).await;
    store.put((0, 0), "x", "v").await;
    store.stop_nodes(&store.all_nodes()).await;
    store.start_shard(1).await;
    let at = (1, 0);
    eventually("the shard serves", async || {
        status_as(&store, at, Some("ada"), "GET", "x").await == 200
    })
    .await;
    assert_eq!(status_as(&store, at, Some("ada"), "PUT", "x").await, 403);
    assert_eq!(status_as(&store, at, None, "GET", "x").await, 401);
    store.put(at, "y", "v").await;
    let service = store.service(at);
    assert_eq!(service.namespaces().await.unwrap().len(), 1);
    assert_eq!(service.users().await.unwrap().user.len(), 2);
    let (created, deleted, status) = tokio::join!(
        service.create_namespace("new"),
        service.change_user("ada", |_| Ok(None)),
        service.shards().admin.shard_status(service.caller())
    );
    assert_error(created.unwrap_err(), Code::NoLeader, "shard 0");
    assert_error(deleted.unwrap_err(), Code::NoLeader, "shard 0");
    let shards = status.unwrap().shards;
    assert!(shards[0].error.is_some() && shards[1].error.is_none());
    assert_eq!(shards[1].ranges[0].start, "m");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_follower_gets_the_catalog_with_a_snapshot() {
    let mut store =
        Store::configured(&[1, 3], |_, config| config.cluster_log_bytes = 1 << 20).await;
    store.move_range("default", "m", "", 1).await;
    store.require_login().await;
    store.create_user("ada", &["read"]).await;
    let late = store.follower(1).await;
    let last_index = store.node(late).node().status().last_index;
    store.stop_node(late).await;
    create(&store, (0, 0), "new").await;
    store.create_user("bob", &["read"]).await;
    let service = store.service((0, 0));
    retry("delete", async || {
        service.change_user("ada", |_| Ok(None)).await
    })
    .await;
    let value = "v".repeat(100_000);
    eventually("the log is purged", async || {
        store.put((0, 0), "x", &value).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        let purged = |at| store.node(at).node().status().purged.map(|id| id.index);
        let mut others = store.running_nodes().into_iter().filter(|at| at.0 == 1);
        others.all(|at| purged(at) > last_index.map(|index| index + 10))
    })
    .await;

    store.start_node(late).await;
    eventually("the follower has the users", async || {
        status_as(&store, late, Some("bob"), "GET", "x").await == 200
    })
    .await;
    assert_eq!(status_as(&store, late, Some("ada"), "GET", "x").await, 401);
    store.service(late).namespace_info("new").await.unwrap();
    // As the leader, it keeps the copy up to date.
    eventually("the follower leads", async || {
        let leader = store.node(store.leader(1).await);
        let _ = leader.transfer(Some(store.node(late).node().id())).await;
        store.node(late).is_leader()
    })
    .await;
    create(&store, late, "newer").await;
    assert_eq!(problems(&store, late).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_large_catalog_is_copied_once() {
    let mut store = Store::clusters(&[1, 1], |_, _| {}).await;
    store.require_login().await;
    store.enable().await;
    let first = store.core((0, 0));
    let node = store.node((0, 0)).node();
    node.propose(Write::create_namespace(SCRIPTS))
        .await
        .unwrap();
    let [users, scripts] = [USERS, SCRIPTS].map(|name| namespace_id(&store, (0, 0), name));
    let (mut batch, (_, user)) = (
        WriteBatch::new(),
        rows(&store, (0, 0), USERS).pop().unwrap(),
    );
    for index in 0..10_000 {
        let name = format!("user/u{index}");
        batch.put(users, name.as_bytes(), &user).unwrap();
        let (id, source) = (format!("{index:040x}"), format!("return {index:1000}"));
        batch
            .put(scripts, id.as_bytes(), source.as_bytes())
            .unwrap();
    }
    step(&store, 0, Step::WriteCatalog, &mut batch).await;
    store.add(1).await;
    for name in [USERS, SCRIPTS] {
        assert!(rows(&store, (1, 0), name) == rows(&store, (0, 0), name));
    }
    assert!(
        store
            .core((1, 0))
            .store()
            .access()
            .log_in_by_name("u9999")
            .is_some()
    );

    let fetches = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&fetches);
    store.filter_calls(move |_, _, request| {
        seen.lock()
            .extend((request[1] == FETCH).then(|| request.to_vec()));
        Fate::Deliver
    });
    let version = || store.core((1, 0)).store().engine().last_seqno().0;
    let (before, service) = (version(), store.service((1, 0)));
    retry("delete", async || {
        service.change_user("u7", |_| Ok(None)).await
    })
    .await;
    assert!(
        store
            .core((1, 0))
            .store()
            .access()
            .log_in_by_name("u7")
            .is_none()
    );
    assert!(version() - before < 50, "{} writes", version() - before);
    let fetch = fetches.lock().remove(0);
    let rpc = &first.shards().rpc;
    let reply = rpc.handle_shard_call(fetch.clone().into()).await.unwrap();
    assert!(fetch.len() + reply.len() < 100_000, "{} bytes", reply.len());

    let mut batch = WriteBatch::new();
    batch.delete_range(scripts, b"", b"z").unwrap();
    step(&store, 0, Step::WriteCatalog, &mut batch).await;
    retry("publish", async || first.shards().catalog.publish().await).await;
    assert!(rows(&store, (1, 0), SCRIPTS).is_empty());
}

/// Restarts the only node of each of these shards at a new address.
async fn readdress(store: &mut Store, shards: &[usize]) {
    let nodes = Vec::from_iter(shards.iter().map(|shard| (*shard, 0)));
    store.stop_nodes(&nodes).await;
    for &at in &nodes {
        store.config(at).peer_addr = Some(free_address());
    }
    store.start_nodes(&nodes).await;
    for at in nodes {
        let address = store.config(at).peer_addr.clone().unwrap();
        eventually("the cluster has the address", async || {
            candidate(store, at).await.members[0].address == address
        })
        .await;
    }
}

async fn assert_connected(store: &Store) {
    for (at, key) in [((0, 0), "x"), ((1, 0), "a")] {
        let service = store.service(at);
        let read = async || {
            service
                .get("default", key.into(), Consistency::Linearizable)
                .await
        };
        assert!(retry("get", read).await.is_some());
    }
    assert_eq!(problems(store, (1, 0)).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn shards_find_each_other_at_new_addresses() {
    let mut store = Store::split_at_m([1, 1]).await;
    for key in ["a", "x"] {
        store.put((0, 0), key, "v").await;
    }
    // A shard that reaches shard 0 reports its addresses. Otherwise `add` exchanges them, from either side.
    readdress(&mut store, &[1]).await;
    assert_connected(&store).await;
    for (known, new) in [((0, 0), (1, 0)), ((1, 0), (0, 0))] {
        readdress(&mut store, &[0, 1]).await;
        add_through(&store, known, new).await;
        assert_connected(&store).await;
    }

    // After a restore, the catalogs have no addresses.
    store.filter_calls(|_, _, _| Fate::Refuse);
    for shard in [0, 1] {
        let catalog = namespace_id(&store, (shard, 0), CATALOG_NAMESPACE);
        let mut batch = WriteBatch::new();
        for row in [0, 1] {
            let (key, active) = (format!("shard/{row:05}"), [1, row, 2, 0, 0, 0]);
            batch.put(catalog, key.as_bytes(), &active).unwrap();
        }
        step(&store, shard, Step::WriteCatalog, &mut batch).await;
    }
    readdress(&mut store, &[0, 1]).await;
    store.heal();
    let error = status(&store, (0, 0)).await.shards.remove(1).error.unwrap();
    assert!(error.contains("firn shards add"), "{error}");
    add_through(&store, (0, 0), (1, 0)).await;
    assert_connected(&store).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn only_a_drained_shard_is_removed_and_then_serves_nothing() {
    let mut store = Store::start(&[1, 1, 1]).await;
    store.move_range("default", "m", "", 1).await;
    let service = store.service((1, 0));
    for (shard, code, text) in [
        (0, Code::InvalidArgument, "holds the catalog"),
        (1, Code::InvalidArgument, "firn shards drain 1"),
        (7, Code::NotFound, "no shard 7"),
    ] {
        assert_error(
            service
                .shards()
                .admin
                .remove_shard(service.caller(), shard)
                .await
                .unwrap_err(),
            code,
            text,
        );
    }
    assert_eq!(status(&store, (0, 0)).await.shards[1].state, "active");
    // The shard is the home of a transaction, and is removed through its own node.
    let mut resp = store.resp((1, 0)).await;
    assert_eq!(resp.line("MSET a 1 x 2").await, ok());
    store.move_range("default", "m", "", 0).await;
    let removed = retry("remove", async || {
        let admin = &service.shards().admin;
        admin.remove_shard(service.caller(), 1).await
    })
    .await;
    assert_eq!(states(&removed), [(0, "active"), (2, "active")]);
    // The node has not waited for shards that refuse its calls. It would close its connections before that ends.
    for shard in &removed.shards {
        let error = shard.error.as_deref().unwrap();
        assert!(error.starts_with("not asked"), "{error}");
    }
    for method in ["GET", "PUT"] {
        let reply = store.send((1, 0), method, "/v1/keys/x", &[], b"").await;
        reply.problem(409, "unsupported");
        assert!(reply.text().contains("was removed"), "{}", reply.text());
    }
    let ready = store.send((1, 0), "GET", "/readyz", &[], b"").await;
    assert_eq!(ready.status, 503);
    assert!(ready.text().contains("was removed"), "{}", ready.text());
    let admin = &store.core((1, 0)).shards().admin;
    let error = admin.shard_candidate().await.unwrap_err();
    assert_error(error, Code::InvalidArgument, "was removed");
    drop((service, resp));
    store.stop_shard(1).await;

    // A removal that fails halfway is continued, and the removed shard admits no user of the store.
    store.require_login().await;
    assert_eq!(store.get((2, 0), "x").await.unwrap(), "2");
    store.filter_calls(|_, _, _| Fate::Refuse);
    let admin = &store.core((0, 0)).shards().admin;
    let error = admin
        .remove_shard(&Caller::UNRESTRICTED, 2)
        .await
        .unwrap_err();
    assert_error(error, Code::DeadlineExceeded, "shard 2 is unavailable");
    store.stop_shard(0).await;
    store.heal();
    store.start_shard(0).await;
    eventually("the shard is removed", async || {
        states(&status(&store, (0, 0)).await) == [(0, "active")]
    })
    .await;
    eventually("its users are gone", async || {
        status_as(&store, (2, 0), Some(ADMIN), "GET", "x").await == 401
    })
    .await;
    assert_eq!(status_as(&store, (2, 0), None, "GET", "x").await, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_is_not_removed_while_a_job_moves_keys_to_it() {
    let store = Store::start(&[1, 1]).await;
    store.filter_calls(|_, _, _| Fate::Refuse);
    let job = store.start_move("default", "m", "", 1).await;
    let admin = &store.core((0, 0)).shards().admin;
    let error = admin
        .remove_shard(&Caller::UNRESTRICTED, 1)
        .await
        .unwrap_err();
    assert_error(error, Code::InvalidArgument, "firn shards cancel");
    store.heal();
    store.wait_for_job(job.id, |job| job.state == "done").await;
    assert_eq!(status(&store, (1, 0)).await.jobs[0].state, "done");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn check_is_quiet_while_keys_move() {
    let store = Store::configured(&[1, 1], |_, config| config.move_rate = 2 << 20).await;
    let value = "v".repeat(50_000);
    for index in 0..40 {
        store.put((0, 0), &format!("k{index:02}"), &value).await;
    }
    let moves = async {
        for to in [1, 0, 1] {
            store.move_range("default", "k", "", to).await;
        }
    };
    let mut checks = 0;
    let checking = async {
        loop {
            store
                .put((1, 0), &format!("k{:02}x", checks % 40), "v")
                .await;
            assert_eq!(problems(&store, (checks % 2, 0)).await, [""; 0]);
            checks += 1;
        }
    };
    tokio::select! {
        () = Box::pin(moves) => {}
        _ = Box::pin(checking) => {}
    }
    assert!(checks > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn check_finds_stray_keys_overlaps_gaps_and_changed_copies() {
    let store = Store::clusters(&[1, 1], |_, _| {}).await;
    store.enable().await;
    store.upgrade(1).await;
    let (service, new) = (store.service((0, 0)), store.node((1, 0)).node());
    let admin = &service.shards().admin;
    let invited = admin
        .invite_shard(service.caller(), candidate(&store, (1, 0)).await)
        .await;
    // The cluster joins with a key.
    store.put((1, 0), "stray", "v").await;
    let create = new.propose(Write::create_namespace(CATALOG_NAMESPACE));
    create.await.unwrap();
    let (catalog, mut batch) = (
        namespace_id(&store, (1, 0), CATALOG_NAMESPACE),
        WriteBatch::new(),
    );
    for (key, value) in rows(&store, (0, 0), CATALOG_NAMESPACE) {
        batch.put(catalog, &key, &value).unwrap();
    }
    let mut identity = service.shards().members.shard_identity().unwrap();
    identity.shard = invited.unwrap().shard;
    let at_version = new.db().last_seqno();
    let join = Step::Join {
        identity,
        at_version,
    };
    step(&store, 1, join, &mut batch).await;
    retry("activate", async || {
        admin.activate_shard(service.caller(), 1).await
    })
    .await;

    // No mover may undo these steps before the last one is applied.
    store.filter_calls(|_, _, _| Fate::Refuse);
    let piece = |id, start: &[u8], end: &[u8], peer| Piece {
        id,
        namespace: namespace_id(&store, (0, 0), "default"),
        span: Span::new(start, Some(end)),
        peer,
        epoch: 1,
    };
    let open = Step::Open {
        piece: piece(1, b"a", b"b", 0),
        least_version: SeqNo(1),
    };
    for next in [open, Step::Accept { id: 1 }] {
        step(&store, 1, next, &mut WriteBatch::new()).await;
    }
    let freeze = Step::Freeze {
        piece: piece(2, b"c", b"d", 1),
        closes: None,
    };
    let first = store.node((0, 0)).node();
    eventually("the piece is lost", async || {
        for next in [&freeze, &Step::Release { id: 2 }, &Step::Close { id: 2 }] {
            let write = Write::step(next, &Causes::new(), &mut WriteBatch::new());
            first.propose(write).await.unwrap();
        }
        let state = first.fence().state().unwrap();
        !state.owns(first.db().default_namespace().id(), b"c")
    })
    .await;
    let mut batch = WriteBatch::new();
    batch.put(catalog, b"extra", b"").unwrap();
    step(&store, 1, Step::WriteCatalog, &mut batch).await;
    store.heal();

    assert_eq!(
        problems(&store, (0, 0)).await,
        [
            r#"shard 1 stores keys that it does not own in the namespace "default", from "stray""#,
            r#"shards 0 and 1 both own the keys from "a" to "b" in the namespace "default""#,
            r#"no shard owns the keys from "c" to "d" in the namespace "default""#,
            "the catalog of shard 1 differs from that of shard 0",
        ]
    );
    let repairer = &service.shards().repairer;
    let repaired = repairer.repair_shards(service.caller()).await.unwrap();
    assert_eq!((repaired.repairs.len(), repaired.problems), (3, Vec::new()));
    assert!(repaired.repairs[2].contains("outside of its ranges"));
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoints_are_refused_once_the_store_is_sharded() {
    let store = Store::clusters(&[2], |_, _| {}).await;
    let at = store.follower(0).await;
    store.enable().await;
    for (method, target, advice) in [
        ("POST", "/v1/admin/checkpoint", "backup.to"),
        ("POST", "/v1/admin/copies", "firn export"),
    ] {
        let reply = store.send(at, method, target, &[], b"").await;
        reply.problem(409, "unsupported");
        assert!(reply.text().contains(advice), "{}", reply.text());
    }
    store.service(at).verify().await.unwrap();
}
