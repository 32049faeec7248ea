//! A change of a user that asks for less never allows more.

use firn_testkit::resp::{Reply, bulk, ok};
use serde_json::json;

use super::Secured;

/// Creates `app` with these grants, and returns its token.
async fn create_app(s: &Secured, grants: &[&str]) -> String {
    s.put("/v1/users/app", json!({ "grants": grants })).await;
    s.token("app", "label").await
}

#[tokio::test(flavor = "multi_thread")]
async fn new_grants_lift_no_ban_and_end_the_diagnostics() {
    let mut s = Secured::start().await;
    let token = create_app(&s, &["read", "write"]).await;
    s.ok("ACL SETUSER app +@all -@scripting +@diagnostics")
        .await;
    let mut app = s.log_in("app", &token).await;
    assert_eq!(app.line("SLOWLOG GET 0").await.items(), []);
    let grants = json!({ "grants": ["read:default", "write:default"] });
    s.put("/v1/users/app", grants).await;
    assert_eq!(app.line("SET a 1").await, ok());
    assert!(
        app.run(&["EVAL", "return 1", "0"])
            .await
            .error()
            .contains("NOPERM")
    );
    assert!(app.line("SLOWLOG GET 0").await.error().contains("NOPERM"));
    s.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ban_of_all_writes_holds_in_every_protocol() {
    let mut s = Secured::start().await;
    s.put("/v1/roles/writer", json!({ "grants": ["write"] }))
        .await;
    let token = create_app(&s, &["read", "write"]).await;
    let bearer = format!("Bearer {token}");
    let mut app = s.log_in("app", &token).await;
    assert_eq!(app.line("SET a 1").await, ok());
    for rule in ["-@write", "role=writer", "+set"] {
        s.ok(&format!("ACL SETUSER app {rule}")).await;
        assert_eq!(
            s.send(&bearer, "PUT /v1/keys/a", "2").await.status,
            403,
            "{rule}"
        );
        assert_eq!(
            s.send(&bearer, "GET /v1/keys/a", "").await.status,
            200,
            "{rule}"
        );
    }
    s.ok("ACL SETUSER app +set +get").await;
    assert_eq!(app.line("SET a 3").await, ok());
    assert_eq!(app.line("GET a").await, bulk("3"));
    s.ok("ACL SETUSER app +@write -@read").await;
    assert_eq!(s.send(&bearer, "PUT /v1/keys/a", "4").await.status, 204);
    assert_eq!(s.send(&bearer, "GET /v1/keys/a", "").await.status, 403);
    s.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ban_of_all_commands_holds_in_every_protocol() {
    let mut s = Secured::start().await;
    let all = ["read", "write", "admin"];
    s.put("/v1/roles/all", json!({ "grants": all })).await;
    let token = create_app(&s, &[]).await;
    let bearer = format!("Bearer {token}");
    let statuses = async |s: &Secured| {
        let write = s.send(&bearer, "PUT /v1/keys/a", "1").await;
        let read = s.send(&bearer, "GET /v1/keys/a", "").await;
        let administer = s.send(&bearer, "GET /v1/users", "").await;
        [write.status, read.status, administer.status]
    };
    for permissions in [
        json!({ "grants": all }),
        json!({ "grants": [], "roles": ["all"] }),
    ] {
        s.put("/v1/users/app", permissions).await;
        s.ok("ACL SETUSER app +@all").await;
        assert_eq!(statuses(&s).await, [204, 200, 200]);
        s.ok("ACL SETUSER app -@all").await;
        assert_eq!(statuses(&s).await, [403, 403, 403]);
        s.ok("ACL SETUSER app -@all +get +set").await;
        assert_eq!(statuses(&s).await, [403, 403, 403]);
        let mut app = s.log_in("app", &token).await;
        assert_eq!(app.line("SET a 2").await, ok());
        assert_eq!(app.line("GET a").await, bulk("2"));
        s.ok("ACL SETUSER app +@read +@admin").await;
        assert_eq!(statuses(&s).await, [403, 200, 200]);
    }
    s.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resetchannels_restricts_a_user_with_every_permission() {
    let mut s = Secured::start().await;
    let token = create_app(&s, &["read", "write", "admin"]).await;
    let mut app = s.log_in("app", &token).await;
    let mut may_publish = async |channel: &str| {
        let script = format!("return redis.call('PUBLISH', '{channel}', 'text')");
        let is_allowed = app.run(&["PUBLISH", channel, "text"]).await == Reply::Int(0);
        let in_script = app.run(&["EVAL", &script, "0"]).await;
        assert_eq!(in_script == Reply::Int(0), is_allowed);
        is_allowed
    };
    assert!(may_publish("news").await);
    let listed = s.admin.line("ACL GETUSER app").await;
    assert!(listed.items().contains(&bulk("&*")), "{listed:?}");

    s.ok("ACL SETUSER app resetchannels").await;
    assert!(!may_publish("news").await);
    s.ok("ACL SETUSER app &news").await;
    assert!(may_publish("news").await);
    assert!(!may_publish("sport").await);
    let listed = s.admin.line("ACL GETUSER app").await;
    assert!(listed.items().contains(&bulk("&news")), "{listed:?}");

    s.put("/v1/users/app", json!({ "channels": [] })).await;
    assert!(!may_publish("news").await);
    s.ok("ACL SETUSER app allchannels").await;
    assert!(may_publish("sport").await);
    s.put("/v1/users/app", json!({ "channels": [] })).await;
    assert!(!may_publish("sport").await);
    s.stop().await;
}
