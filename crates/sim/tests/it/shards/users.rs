//! Revocations that a node or a whole shard has missed.

use std::time::Duration;

use firn_api::code::Code;
use firn_replica::NodeId;
use firn_service::access::User;
use firn_service::error::{Error, Result};
use firn_service::{Caller, Core, Service};
use firn_sim::shards::store::{Store, StorePlan};
use tokio::time::sleep;

use crate::replication::revocations::{Seen, Server, run, watch};
use crate::replication::users::{core_of, create_user, log_in, put};
use crate::scenarios::{follower_of, simulate};

/// For how long a node trusts the users that it has confirmed.
const USERS_LEASE: Duration = Duration::from_secs(1);

fn first_core(store: &mut Store, shard: usize) -> Core {
    let cluster = store.cluster(shard);
    core_of(cluster, cluster.alive()[0])
}

/// Two shards with the user `leaver`, and an administrator at shard 0, which owns all keys.
async fn two_shards(nodes: [u64; 2]) -> (Store, Service) {
    let mut store = Store::start(&StorePlan::new(1, &nodes)).await.unwrap();
    store.grow_to(2).await.unwrap();
    let core = first_core(&mut store, 0);
    create_user(&core.serve(Caller::UNRESTRICTED), "admin-user").await;
    let admin = log_in(&core, "admin-user").await.unwrap();
    create_user(&admin, "leaver").await;
    (store, admin)
}

fn kill_shard(store: &mut Store, shard: usize) -> Vec<NodeId> {
    let cluster = store.cluster(shard);
    let ids = cluster.alive();
    for id in &ids {
        cluster.kill(*id, None);
    }
    ids
}

/// Starts the only node of shard 1, and has it check `leaver` as for a write.
async fn restart_and_check(store: &mut Store, id: NodeId) -> Result<()> {
    store.cluster(1).start(id).await.unwrap();
    let core = first_core(store, 1);
    core.store().refresh_access().unwrap();
    let leaver = loop {
        match log_in(&core, "leaver").await {
            Err(error) if error.code.is_transient() => {}
            logged_in => break logged_in?,
        }
    };
    core.store().confirm_login(leaver.caller()).await
}

#[test]
fn a_shard_that_returns_refuses_a_deleted_user() {
    simulate(async {
        let (mut store, admin) = two_shards([1, 1]).await;
        let ids = kill_shard(&mut store, 1);
        let deleted = admin.delete_users(&["leaver"]).await;
        assert_eq!(deleted.unwrap_err().code, Code::OutcomeUnknown);
        let refused = restart_and_check(&mut store, ids[0]).await.unwrap_err();
        assert_eq!(refused.code, Code::Unauthenticated);
    });
}

#[test]
fn a_shard_that_returns_serves_its_users_while_shard_0_is_down() {
    simulate(async {
        let (mut store, _) = two_shards([1, 1]).await;
        kill_shard(&mut store, 0);
        let ids = kill_shard(&mut store, 1);
        restart_and_check(&mut store, ids[0]).await.unwrap();
    });
}

#[test]
fn a_missing_token_is_reported_only_if_no_shard_accepts_it() {
    simulate(async {
        let (mut store, admin) = two_shards([1, 1]).await;
        let revoke = |user: Option<User>| {
            let mut user = user.unwrap();
            match user.tokens.remove("label") {
                Some(_) => Ok(Some(user)),
                None => Err(Error::new(Code::NotFound, "there is no token")),
            }
        };
        let ids = kill_shard(&mut store, 1);
        for _ in 0..2 {
            let revoked = admin.change_user("leaver", revoke).await;
            assert_eq!(revoked.unwrap_err().code, Code::OutcomeUnknown);
        }
        store.cluster(1).start(ids[0]).await.unwrap();
        sleep(Duration::from_secs(5)).await;
        let revoked = admin.change_user("leaver", revoke).await;
        assert_eq!(revoked.unwrap_err().code, Code::NotFound);
    });
}

#[test]
fn a_node_that_reaches_only_other_shards_passes_no_data_to_a_deleted_user() {
    simulate(async {
        let (mut store, admin) = two_shards([1, 3]).await;
        let cluster = store.cluster(1);
        let follower = follower_of(cluster, cluster.leader().unwrap());
        let server = Server::start(core_of(cluster, follower));
        sleep(Duration::from_secs(1)).await;
        let mut events = watch(&server.core).await;
        put(&admin).await.unwrap();
        assert_eq!(events.recv().await, Some(Seen::Put));
        let mut client = server.connect().await;
        client.send("BLPOP list 0").await;
        run(&admin, "RPUSH list first").await;
        assert!(client.receive().await.contains("first"));
        while events.try_recv().is_ok() {}
        client.send("BLPOP list 0").await;
        sleep(Duration::from_millis(100)).await;

        cluster.partition(&[follower].into());
        sleep(USERS_LEASE).await;
        admin.delete_users(&["leaver"]).await.unwrap();
        put(&admin).await.unwrap();
        run(&admin, "RPUSH list element").await;
        sleep(USERS_LEASE).await;
        cluster.heal();
        let output = client.receive().await;
        let seen = events.recv().await;
        assert!(
            !output.contains("element") && matches!(seen, Some(Seen::Failure(_))),
            "{output} {seen:?}"
        );
    });
}
