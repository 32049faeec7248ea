//! A change of a user that asks for less never allows more.

use firn_testkit::resp::{bulk, ok};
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
    for rule in ["-@write", "role=writer", "+set", "-@all"] {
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
