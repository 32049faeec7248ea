//! A change of users or roles that is already running must not outlast its caller's revocation.
//!
//! Each test keeps a [`Service`] from before the revocation, as a running request does.

use firn_api::code::Code;
use firn_service::access::{Role, User};
use firn_service::{Caller, Service};
use firn_testkit::resp::{Reply, Resp, ok};
use firn_testkit::server::Running;

/// Starts a server whose only users are the administrators ada and eve. Returns it with a connection of ada.
async fn start_with_two_admins() -> (Running, Resp) {
    let server = Running::start().await;
    let mut ada = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(ada.line("ACL SETUSER ada on >ada ~* +@all").await, ok());
    assert_eq!(ada.line("AUTH ada ada").await, ok());
    assert_eq!(ada.line("ACL SETUSER eve on >eve ~* +@all").await, ok());
    (server, ada)
}

fn running_request_of(server: &Running, user: &str) -> Service {
    let caller = server.service.store().access().log_in_by_name(user);
    server.service.serve(caller.unwrap())
}

/// Tries to delete ada, to give eve the record `eve`, and to create a role. Asserts that each fails with `code`, and
/// changes nothing.
async fn assert_changes_nothing(server: &Running, request: &Service, eve: User, code: Code) {
    let version = || server.service.store().stored_users().unwrap().0.version;
    let before = version();
    let restore = move |_| Ok(Some(eve.clone()));
    let create = |_| Ok(Some(Role::default()));
    let outcomes = [
        request.change_user("ada", |_| Ok(None)).await,
        request.change_user("eve", restore).await,
        request.change_role("new", create).await,
    ];
    let codes = outcomes.map(|outcome| outcome.map_err(|error| error.code));
    assert_eq!(codes, [Err(code); 3]);
    assert_eq!(version(), before);
    assert!(server.service.store().access().is_on());
}

fn record_of(server: &Running, user: &str) -> User {
    let directory = server.service.store().access().directory();
    directory.user_set.user[user].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_administrator_changes_nothing() {
    for (revocation, code) in [
        ("ACL DELUSER eve", Code::Unauthenticated),
        ("ACL SETUSER eve off", Code::Unauthenticated),
        ("ACL SETUSER eve resetkeys ~a*", Code::PermissionDenied),
    ] {
        let (server, mut ada) = start_with_two_admins().await;
        let request = running_request_of(&server, "eve");
        let eve = record_of(&server, "eve");
        let reply = ada.line(revocation).await;
        assert!(reply == ok() || reply == Reply::Int(1), "{reply:?}");
        assert_changes_nothing(&server, &request, eve, code).await;
        server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_from_before_the_first_user_changes_nothing() {
    let (server, _) = start_with_two_admins().await;
    let request = server.service.serve(Caller::UNRESTRICTED);
    let eve = record_of(&server, "eve");
    assert_changes_nothing(&server, &request, eve, Code::Unauthenticated).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unrelated_change_does_not_stop_an_administrator() {
    let (server, mut ada) = start_with_two_admins().await;
    let request = running_request_of(&server, "eve");
    assert_eq!(ada.line("ACL SETUSER eve >second").await, ok());
    assert!(request.change_user("ada", |_| Ok(None)).await.unwrap());
    server.stop().await;
}

fn user_names(server: &Running) -> Vec<String> {
    let (_, user_set, _) = server.service.store().stored_users().unwrap();
    user_set.user.into_keys().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_deletes_its_own_user_and_others() {
    let (server, mut ada) = start_with_two_admins().await;
    assert_eq!(ada.line("ACL SETUSER bob on >bob").await, ok());
    let deleted = ada.line("ACL DELUSER ada bob ada nobody").await;
    assert_eq!(deleted, Reply::Int(2));
    assert_eq!(user_names(&server), ["eve"]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_command_deletes_none_of_its_users() {
    let (server, mut ada) = start_with_two_admins().await;
    assert_eq!(ada.line("ACL SETUSER bob on >bob").await, ok());
    for (names, cause) in [
        ("eve ada", "no user who can manage users"),
        ("eve ada bob", "no user who can manage users"),
        ("bob admin", "is reserved"),
    ] {
        let refused = ada.line(&format!("ACL DELUSER {names}")).await;
        assert!(refused.error().contains(cause), "{names}: {refused:?}");
        assert_eq!(user_names(&server), ["ada", "bob", "eve"], "{names}");
    }
    assert_eq!(ada.line("ACL DELUSER bob eve ada").await, Reply::Int(3));
    assert!(!server.service.store().access().is_on());
    server.stop().await;
}
