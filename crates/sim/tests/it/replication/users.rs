//! A node that has missed changes of users acts neither for a revoked one, nor against a new one.

use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::Durability;
use firn_replica::{NodeId, Replicator};
use firn_service::access::rate_limit::Client;
use firn_service::access::secret::Digest;
use firn_service::access::{Credentials, Grant, Right, User};
use firn_service::error::Result;
use firn_service::range::Range;
use firn_service::request::kv::Write;
use firn_service::{Caller, Consistency, Core, Service};
use firn_sim::cluster::{self, Cluster};
use tokio::time::sleep;

use crate::scenarios::{booted, follower_of, simulate};

pub(crate) fn core_of(cluster: &Cluster, id: NodeId) -> Core {
    cluster.endpoints().lock()[&id].core.clone()
}

/// Logs in with a token that equals the user's name.
pub(crate) async fn log_in(core: &Core, name: &str) -> Result<Service> {
    let from = Client::Identity(name.into());
    let caller = core.login(&from, &Credentials::Token(name.into())).await?;
    Ok(core.serve(caller))
}

pub(crate) async fn create_user(admin: &Service, name: &str) {
    let user = User {
        tokens: [("label".into(), Digest::of(name.as_bytes()).to_string())].into(),
        grants: Right::ALL.map(Grant::everywhere).into(),
        ..User::default()
    };
    admin
        .change_user(name, move |_| Ok(Some(user.clone())))
        .await
        .unwrap();
}

pub(crate) async fn put(service: &Service) -> Result<()> {
    let write = Write {
        key: Bytes::from_static(b"key"),
        value: Some(Bytes::from_static(b"value")),
        expiry: None,
        condition: None,
        durability: Durability::Sync,
    };
    service.write("default", write).await.map(drop)
}

async fn get(service: &Service, consistency: Consistency) -> Result<()> {
    let key = Bytes::from_static(b"key");
    service.get("default", key, consistency).await.map(drop)
}

/// A cluster whose follower is cut off, and has missed that `leaver` was deleted and `newcomer` created. Also returns
/// that follower, and the login of `leaver` there.
pub(crate) async fn with_outdated_follower() -> (Cluster, Core, Service) {
    let (cluster, leader) = booted(1, 3).await;
    cluster.node(leader).upgrade().await.unwrap();
    let follower = follower_of(&cluster, leader);
    create_user(
        &core_of(&cluster, leader).serve(Caller::UNRESTRICTED),
        "admin-user",
    )
    .await;
    let admin = log_in(&core_of(&cluster, leader), "admin-user")
        .await
        .unwrap();
    create_user(&admin, "leaver").await;
    sleep(Duration::from_secs(1)).await;
    let core = core_of(&cluster, follower);
    let leaver = log_in(&core, "leaver").await.unwrap();
    put(&leaver).await.unwrap();

    cluster.partition(&[follower].into());
    admin.delete_users(&["leaver"]).await.unwrap();
    create_user(&admin, "newcomer").await;
    sleep(Duration::from_secs(5)).await;
    (cluster, core, leaver)
}

#[test]
fn a_node_that_returns_refuses_a_deleted_user() {
    type Request =
        for<'a> fn(&'a Service) -> std::pin::Pin<Box<dyn Future<Output = Result<()>> + 'a>>;
    let requests: [Request; 8] = [
        |service| Box::pin(async { service.create_temp_checkpoint().await.map(drop) }),
        |service| Box::pin(async { service.checkpoint(None).await.map(drop) }),
        |service| service.flush(),
        |service| service.compact("default", Range::default()),
        |service| Box::pin(put(service)),
        |service| Box::pin(get(service, Consistency::Linearizable)),
        |service| Box::pin(async { service.create_namespace("new").await.map(drop) }),
        |service| Box::pin(async { service.users().await.map(drop) }),
    ];
    for request in requests {
        simulate(async {
            let (cluster, _, leaver) = with_outdated_follower().await;
            cluster.heal();
            assert_eq!(
                request(&leaver).await.unwrap_err().code,
                Code::Unauthenticated
            );
        });
    }
}

#[test]
fn a_node_that_returns_admits_a_new_user() {
    simulate(async {
        let (cluster, core, _) = with_outdated_follower().await;
        cluster.heal();
        put(&log_in(&core, "newcomer").await.unwrap())
            .await
            .unwrap();
        let refused = log_in(&core, "nobody").await.err().unwrap();
        assert_eq!(refused.code, Code::Unauthenticated);
    });
}

#[test]
fn a_node_that_is_cut_off_serves_stale_reads_and_gives_no_final_refusal() {
    simulate(async {
        let (_cluster, core, leaver) = with_outdated_follower().await;
        get(&leaver, Consistency::Stale).await.unwrap();
        assert!(put(&leaver).await.unwrap_err().code.is_transient());
        let refused = log_in(&core, "newcomer").await.err().unwrap();
        assert_eq!(refused.code, Code::NoLeader);
    });
}

#[test]
fn a_node_without_a_quorum_serves_its_administrator_until_it_learns_of_the_deletion() {
    simulate(async {
        let (cluster, core, leaver) = with_outdated_follower().await;
        leaver.stats().await.unwrap();
        let copy = leaver.create_temp_checkpoint().await.unwrap();
        let read = || leaver.temp_checkpoint_file(&copy.copy, &copy.files[0].name, (0, 0));
        read().await.unwrap();
        cluster.heal();
        core.store().metadata_barrier().await.unwrap();
        assert_eq!(read().await.unwrap_err().code, Code::Unauthenticated);
    });
}

#[test]
fn a_follower_with_a_full_disk_keeps_its_lease_until_the_users_change() {
    simulate(async {
        let (cluster, leader) = booted(1, 3).await;
        cluster.node(leader).upgrade().await.unwrap();
        let admin = core_of(&cluster, leader).serve(Caller::UNRESTRICTED);
        create_user(&admin, "admin-user").await;
        sleep(Duration::from_secs(1)).await;
        let follower = follower_of(&cluster, leader);
        let core = core_of(&cluster, follower);
        log_in(&core, "admin-user").await.unwrap();

        let disk = &cluster.machines[&follower].disk;
        disk.set_capacity(disk.used_bytes());
        for n in 0..=u8::MAX {
            let write = cluster::put(&[b'k', n], &[n; 900], None);
            cluster.node(leader).propose(write).await.unwrap();
        }
        let store = core.store();
        store.confirm_users().await.unwrap_err();
        store.renew_users_lease().await;
        assert!(store.has_recent_users());

        let admin = log_in(&core_of(&cluster, leader), "admin-user").await;
        create_user(&admin.unwrap(), "newcomer").await;
        sleep(Duration::from_secs(2)).await;
        store.renew_users_lease().await;
        assert!(!store.has_recent_users());
    });
}
