//! No node with other settings, and no full disk, opens a store or leaves it without backups.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_io::fs::mem::MemFs;
use firn_server::config::Config;
use firn_service::Caller;
use firn_testkit::server::{At, Fate, Store, basic, retry};
use firn_testkit::wait::eventually;
use serde_json::json;

use crate::shards::redis::assert_error;

const FIRST: At = (0, 0);
const SECOND: At = (1, 0);

/// Gives a node a users file, backups and a key for them.
fn protect(store: &mut Store, at: At) {
    let users = store.path("users.toml");
    std::fs::write(
        &users,
        "[user.default]\nnopass = true\ngrants = [\"admin\", \"read\", \"write\"]\n",
    )
    .unwrap();
    let backups = store.path("backups").display().to_string();
    let config = store.config(at);
    config.users_file = Some(users);
    config.backup.to = Some(backups);
    config.backup.key_file.clone_from(&config.join_token_file);
}

type Configure = fn(&mut Config);

/// The changes that take a protection away, each with the setting that its refusal names.
const LOSSES: [(&str, Configure); 3] = [
    ("users_file", |config| config.users_file = None),
    ("backup.to", |config| config.backup.to = None),
    ("backup.key_file", |config| config.backup.key_file = None),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_node_or_a_shard_that_lacks_a_protection_is_refused() {
    let mut store = Store::stopped(&[2, 1], |_, _| {});
    protect(&mut store, FIRST);
    store.start_node(FIRST).await;
    store.enable().await;
    let add = json!({ "address": store.config(SECOND).http });
    for (setting, lose) in LOSSES {
        for at in [(0, 1), SECOND] {
            protect(&mut store, at);
            lose(store.config(at));
        }
        let refusal = store.try_start((0, 1)).await.unwrap_err().to_string();
        assert!(
            refusal.contains("lacks settings") && refusal.contains(setting),
            "{refusal}"
        );
        // Its own backups would be those of another store.
        let elsewhere = store.path(setting).display().to_string();
        let backup = &mut store.config(SECOND).backup;
        backup.to = backup.to.take().map(|_| elsewhere);
        store.start_node(SECOND).await;
        let refused = store.post(FIRST, "/v1/shards/add", add.clone()).await;
        assert!(
            refused.status == 400 && refused.text().contains(setting),
            "{}",
            refused.text()
        );
        store.stop_node(SECOND).await;
        std::fs::remove_dir_all(&store.config(SECOND).data_dir).unwrap();
    }
    for at in [(0, 1), SECOND] {
        protect(&mut store, at);
        store.start_node(at).await;
    }
    eventually("the shard is added", async || {
        store
            .post(FIRST, "/v1/shards/add", add.clone())
            .await
            .status
            == 200
    })
    .await;
    let service = store.service(FIRST);
    assert_eq!(
        retry("check", async || service
            .shards()
            .admin
            .check_shards(service.caller())
            .await)
        .await
        .problems,
        [""; 0]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_restarts_without_backups_is_reported_and_gets_no_keys() {
    let mut store = Store::stopped(&[1, 1], |_, _| {});
    protect(&mut store, FIRST);
    store.start_nodes(&[FIRST, SECOND]).await;
    store.enable().await;
    // The service does not compare settings, and so adds the shard as an earlier release did.
    store.add(1).await;
    store.stop_node(SECOND).await;
    store.config(SECOND).no_scripts = true;
    store.config(SECOND).limits.batch_ops = 7;
    store.start_node(SECOND).await;
    let service = store.service(FIRST);
    let mut problems = Vec::new();
    eventually("the check reaches the shard", async || {
        problems = retry("check", async || {
            service.shards().admin.check_shards(service.caller()).await
        })
        .await
        .problems;
        problems
            .iter()
            .any(|problem| problem.contains("node 1 of shard 1"))
    })
    .await;
    let named: Vec<&str> = problems
        .iter()
        .filter_map(|problem| problem.split(' ').next())
        .collect();
    assert_eq!(
        named,
        [
            "access_control",
            "backup.to",
            "limits.batch_ops",
            "no_scripts",
            "users_file"
        ]
    );
    let job = store.start_move("default", "m", "", 1).await;
    store
        .wait_for_job(job.id, |job| {
            format!("{job:?}").contains("it has no backup.to")
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn members_with_other_limits_make_their_cluster_degraded() {
    let store = Store::clusters(&[2], |at, config| config.limits.key_bytes = 1024 << at.1).await;
    eventually("the difference is reported", async || {
        let status = store.send(FIRST, "GET", "/v1/status", &[], b"").await;
        status
            .text()
            .contains("limits.key_bytes is 1KiB on node 1, but 2KiB on node")
    })
    .await;
    eventually("the cluster is degraded", async || {
        store
            .node(FIRST)
            .health()
            .summary
            .contains("settings_check")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_reaches_a_shard_whose_disk_is_full() {
    let mut store = Store::stopped(&[1, 1], |_, config| config.cluster_log_bytes = 16 << 20);
    let disk = MemFs::new();
    store.shards[1][0].env.fs = Arc::new(disk.clone());
    store.start_nodes(&[FIRST, SECOND]).await;
    store.enable().await;
    store.add(1).await;
    store.move_range("default", "m", "", 1).await;
    store.require_login().await;
    store.create_user("ada", &["read"]).await;
    // A node with a full disk deletes its ballast, and would recover with that space. So take it away each time.
    let fill_disk = || disk.set_capacity(disk.used_bytes() + (64 << 10));
    let is_full = async || {
        let put = store.send(SECOND, "PUT", "/v1/keys/z", &[], b"v").await;
        put.status == 507
    };
    eventually("the disk is full", async || {
        fill_disk();
        is_full().await
    })
    .await;
    fill_disk();
    let ada = basic("ada");
    let read = async || {
        store
            .send(SECOND, "GET", "/v1/keys/a", &[("authorization", &ada)], b"")
            .await
    };
    assert_eq!(read().await.status, 404);
    // The shard cannot confirm the rest of the catalog.
    store.send(FIRST, "DELETE", "/v1/users/ada", &[], b"").await;
    eventually("the user is locked out", async || {
        read().await.status == 401
    })
    .await;
    eventually("the disk is still full", is_full).await;

    disk.set_capacity(u64::MAX / 2);
    let service = store.service(FIRST);
    eventually("the shard has the whole catalog", async || {
        let admin = &service.shards().admin;
        admin
            .check_shards(service.caller())
            .await
            .is_ok_and(|check| check.problems.is_empty())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_store_whose_disk_is_full_takes_a_revocation() {
    for kind in ["standalone", "cluster", "shard 0"] {
        let mut store = Store::stopped(&[1], |_, config| {
            config.cluster_log_bytes = 16 << 20;
            if kind == "standalone" {
                config.init_cluster = false;
                config.peer_addr = None;
                config.join_token_file = None;
            }
        });
        let disk = MemFs::new();
        store.shards[0][0].env.fs = Arc::new(disk.clone());
        store.start_node(FIRST).await;
        if kind == "shard 0" {
            store.enable().await;
        }
        store.require_login().await;
        store.create_user("ada", &["read"]).await;
        disk.set_capacity(disk.used_bytes() + (64 << 10));
        let value = vec![7; 256 << 10];
        eventually("the disk is full", async || {
            store.send(FIRST, "PUT", "/v1/keys/z", &[], &value).await;
            store
                .send(FIRST, "PUT", "/v1/keys/z", &[], b"v")
                .await
                .status
                == 507
        })
        .await;
        let deleted = store.send(FIRST, "DELETE", "/v1/users/ada", &[], b"").await;
        assert_eq!(deleted.status, 204, "{kind}: {}", deleted.text());
        let as_ada = [("authorization", &*basic("ada"))];
        let read = store.send(FIRST, "GET", "/v1/keys/a", &as_ada, b"").await;
        assert_eq!(read.status, 401, "{kind}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_node_that_restarts_without_its_login_serves_nothing_until_all_have() {
    for (layout, other) in [(&[2][..], (0, 1)), (&[1, 1], SECOND)] {
        let mut store = Store::stopped(layout, |_, _| {});
        protect(&mut store, FIRST);
        protect(&mut store, other);
        store.start_nodes(&[FIRST, other]).await;
        if other == SECOND {
            store.enable().await;
            store.add(1).await;
        }
        store.put(FIRST, "secret", "v").await;
        let restart_open = async |store: &mut Store, at| {
            store.stop_node(at).await;
            store.config(at).users_file = None;
            store.try_start(at).await.unwrap();
        };
        restart_open(&mut store, other).await;
        eventually("the node knows the other's settings", async || {
            let status = store
                .send(other, "GET", "/v1/keys/secret?consistency=stale", &[], b"")
                .await;
            assert_eq!(status.status, 503, "{}", status.text());
            assert!(status.text().contains("has required a login before"));
            let first = store.send(FIRST, "GET", "/v1/status", &[], b"").await;
            first.text().contains("settings_check") || other == SECOND
        })
        .await;
        assert_error(
            &store.resp(other).await.line("GET secret").await,
            "has required a login before",
        );

        restart_open(&mut store, FIRST).await;
        for at in [FIRST, other] {
            store.ready(at).await;
        }
        assert_eq!(store.get(other, "secret").await.as_deref(), Some("v"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operators_change_whose_replies_are_lost_has_an_unknown_outcome() {
    const BALANCER_CALL: u8 = 141;
    let store = Store::configured(&[1, 1], |_, config| {
        config.request_timeout = Duration::from_secs(2)
    })
    .await;
    store.filter_calls(|_, _, request| {
        if request[1] == BALANCER_CALL {
            Fate::LoseReply
        } else {
            Fate::Deliver
        }
    });
    let balancer = &store.core(SECOND).shards().balancer;
    let failed = balancer
        .set_balancing(&Caller::UNRESTRICTED, false)
        .await
        .unwrap_err();
    assert_eq!(failed.code, Code::OutcomeUnknown, "{failed}");
}
