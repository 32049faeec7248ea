//! A request gets the same decision in every protocol.

use firn_resp::command::need;
use firn_resp::docgen::commands;
use firn_server::grpc::proto::{CommandRequest, DeleteRangeRequest};
use firn_service::access::Requirement;
use firn_testkit::checks::protocols::is_refused;
use firn_testkit::grpc::Rpc;
use firn_testkit::resp::{bulk, ok};
use prost::Message;
use serde_json::json;

use super::Secured;

async fn grpc_refuses(s: &Secured, bearer: &str, method: &str, message: impl Message) -> bool {
    let mut request = tonic::Request::new(message.encode_to_vec().into());
    request
        .metadata_mut()
        .insert("authorization", bearer.parse().unwrap());
    let (rpc, path) = (Rpc::to(&s.server).await, format!("/firn.v1.KV/{method}"));
    let outcome = rpc.raw(&path, request).await;
    outcome.is_err_and(|status| status.code() == tonic::Code::PermissionDenied)
}

#[tokio::test(flavor = "multi_thread")]
async fn administrative_commands_need_admin_besides_a_rule() {
    let mut s = Secured::start().await;
    s.ok("ACL SETUSER app on nopass ~app:* +@all").await;
    let mut app = s.log_in("app", "any").await;
    let mut count = 0;
    for command in commands()
        .filter(|command| matches!(need(command), Requirement::Admin | Requirement::Diagnostics))
    {
        let mut words: Vec<_> = command.name.split('|').collect();
        words.resize(words.len().max(command.arity.unsigned_abs() as usize), "1");
        let reply = app.run(&words).await;
        assert!(
            reply.error().contains("needs the permission admin"),
            "{words:?}: {reply:?}"
        );
        let dry_run = [&["ACL", "DRYRUN", "app"], &words[..]].concat();
        assert_ne!(s.admin.run(&dry_run).await, ok(), "{words:?}");
        count += 1;
    }
    assert!(count > 25, "{count}");
    // A role supplies the permission, and the rules still apply.
    s.put("/v1/roles/operator", json!({ "grants": ["admin"] }))
        .await;
    s.put("/v1/users/app", json!({ "roles": ["operator"] }))
        .await;
    s.ok("ACL SETUSER app -config|set").await;
    assert!(!is_refused(&app.line("CONFIG GET maxmemory").await));
    assert!(is_refused(&app.line("CONFIG SET maxmemory 1").await));
    s.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_get_one_decision_in_every_protocol() {
    let mut s = Secured::start().await;
    for (rules, line, is_allowed) in [
        ("~app:* +get", "GET app:1", true),
        ("~app:* +get", "GET other", false),
        ("~app:* +get", "STRLEN app:1", false),
        ("~app:* +@all", "PFSELFTEST", false),
        ("~* +@all -@dangerous", "SET a 1", true),
        ("~* +@all -@dangerous", "FLUSHDB", false),
        ("~* +@all -@dangerous", "FIRN.DELRANGE - +", false),
        ("~* +@all -@dangerous", "FIRN.DELPREFIX a", false),
    ] {
        s.ok(&format!("ACL SETUSER app reset on {rules}")).await;
        let token = s.token("app", "t").await;
        let (bearer, words) = (format!("Bearer {token}"), Vec::from_iter(line.split(' ')));
        let message = CommandRequest {
            words: words.iter().map(|word| word.as_bytes().into()).collect(),
            ..CommandRequest::default()
        };
        let refusals = [
            is_refused(&s.log_in("app", &token).await.line(line).await),
            s.send(&bearer, "POST /v1/command", &json!(words).to_string())
                .await
                .status
                == 403,
            grpc_refuses(&s, &bearer, "Command", message).await,
            s.admin.line(&format!("ACL DRYRUN app {line}")).await != ok(),
        ];
        assert_eq!(refusals, [!is_allowed; 4], "{rules}: {line}");
    }
    s.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_dangerous_commands_no_request_empties_a_database() {
    let mut s = Secured::start().await;
    s.ok("ACL SETUSER app on ~* +@all -@dangerous").await;
    s.put("/v1/ns/db1", json!({})).await;
    s.put("/v1/roles/owner", json!({ "grants": ["admin:db1"] }))
        .await;
    s.put("/v1/users/app", json!({ "roles": ["owner"] })).await;
    let token = s.token("app", "t").await;
    let (bearer, mut app) = (format!("Bearer {token}"), s.log_in("app", &token).await);
    assert_eq!(s.send(&bearer, "PUT /v1/keys/a", "1").await.status, 204);
    for (request, body) in [
        ("DELETE /v1/range?all=true", ""),
        ("DELETE /v1/range?prefix=a", ""),
        (
            "POST /v1/batch",
            r#"{"ops":[{"op":"delete_range","start":"a"}]}"#,
        ),
        ("DELETE /v1/ns/db1", ""),
    ] {
        s.send(&bearer, request, body)
            .await
            .problem(403, "permission_denied");
    }
    let all = DeleteRangeRequest {
        all: true,
        ..DeleteRangeRequest::default()
    };
    assert!(grpc_refuses(&s, &bearer, "DeleteRange", all).await);
    app.run(&["EVAL", "return redis.call('firn.delprefix', 'a')", "0"])
        .await
        .error();
    assert_eq!(app.line("GET a").await, bulk("1"));
    s.ok("ACL SETUSER app +firn.delprefix").await;
    assert_eq!(
        s.send(&bearer, "DELETE /v1/range?start=a", "").await.status,
        403
    );
    assert_eq!(
        s.send(&bearer, "DELETE /v1/range?prefix=a", "")
            .await
            .status,
        204
    );
    s.stop().await;
}
