//! Access control on every protocol: authentication, permissions, and the absence of bypasses.
#![allow(
    clippy::disallowed_methods,
    reason = "the tests act as the operator, who manages secret and user files"
)]

use std::net::SocketAddr;

use bytes::Bytes;
use firn_api::text::base64_encode;
use firn_server::config::Config;
use firn_server::config::listen::{Listener, ListenerApi};
use firn_server::credentials::ADMIN_SECRET;
use firn_server::grpc::proto::{DeleteRequest, GetRequest, RangeRequest};
use firn_testkit::grpc::Rpc;
use firn_testkit::http::{self, raw};
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use firn_testkit::server::Running;
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::{Code, Request};

pub(crate) fn basic(user: &str, password: &str) -> String {
    format!(
        "Basic {}",
        base64_encode(format!("{user}:{password}").as_bytes())
    )
}

/// Starts a server with access control. Returns it with the administrator's `Authorization` header.
pub(crate) async fn start_with_access_control(
    change: impl FnOnce(&mut Config),
) -> (Running, String) {
    let server = Running::start_with(|config| {
        config.access_control = true;
        change(config);
    })
    .await;
    let path = server.dir.path().join("data").join(ADMIN_SECRET);
    let secret = std::fs::read_to_string(path).unwrap();
    let admin = basic("admin", secret.trim());
    (server, admin)
}

async fn send(
    server: &Running,
    authorization: &str,
    method: &str,
    target: &str,
    body: &[u8],
) -> http::Reply {
    server
        .send(method, target, &[("authorization", authorization)], body)
        .await
}

/// Creates a user whose password is the user name.
async fn create_user(server: &Running, admin: &str, name: &str, grants: &[&str]) -> String {
    let body = serde_json::json!({ "password": name, "grants": grants }).to_string();
    let created = send(
        server,
        admin,
        "PUT",
        &format!("/v1/users/{name}"),
        body.as_bytes(),
    )
    .await;
    assert_eq!(created.status, 204, "{}", created.text());
    basic(name, name)
}

async fn resp(server: &Running, name: &str) -> Resp {
    let mut resp = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(resp.run(&["AUTH", name, name]).await, ok());
    resp
}

#[tokio::test(flavor = "multi_thread")]
async fn every_protocol_requires_authentication() {
    let (server, admin) = start_with_access_control(|_| {}).await;
    for target in [
        "/v1/keys/a",
        "/v1/ns",
        "/metrics",
        "/openapi.json",
        "/v1/admin/stats",
    ] {
        let refused = server.get(target).await;
        refused.problem(401, "unauthenticated");
        assert!(
            refused
                .head
                .to_lowercase()
                .contains("www-authenticate: basic"),
            "{target}"
        );
        let wrong = send(&server, &basic("admin", "x"), "GET", target, b"").await;
        wrong.problem(401, "unauthenticated");
    }
    for target in ["/livez", "/readyz"] {
        assert_eq!(server.get(target).await.status, 200);
    }
    assert_eq!(
        send(&server, &admin, "PUT", "/v1/keys/a", b"1")
            .await
            .status,
        204
    );
    assert_eq!(
        send(&server, &admin, "GET", "/v1/keys/a", b"").await.text(),
        "1"
    );
    let mut resp = Resp::connect(server.resp.unwrap()).await;
    assert!(resp.line("GET a").await.error().starts_with("NOAUTH"));
    assert!(resp.line("HELLO 3").await.error().starts_with("NOAUTH"));
    assert!(
        resp.line("AUTH admin x")
            .await
            .error()
            .starts_with("WRONGPASS")
    );
    assert!(resp.line("MULTI").await.error().starts_with("NOAUTH"));
    let rpc = Rpc::to(&server).await;
    let request = || Request::new(Bytes::new());
    let refused = rpc.raw("/firn.v1.KV/Get", request()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    assert!(
        rpc.raw("/grpc.health.v1.Health/Check", request())
            .await
            .is_ok()
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn authentication_starts_with_the_first_user() {
    let server = Running::start().await;
    let mut before = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(before.line("SET a 1").await, ok());
    assert!(!server.dir.path().join("data").join(ADMIN_SECRET).exists());
    let all = ["read", "write", "admin"];
    let body = serde_json::json!({ "password": "ada", "grants": all }).to_string();
    let created = server.put("/v1/users/ada", body.as_bytes()).await;
    assert_eq!(created.status, 204, "{}", created.text());
    server
        .get("/v1/keys/a")
        .await
        .problem(401, "unauthenticated");
    assert!(before.line("GET a").await.error().starts_with("NOAUTH"));
    assert_eq!(before.line("AUTH ada ada").await, ok());
    assert_eq!(before.line("GET a").await, bulk("1"));
    // Users and data survive a restart.
    let dir = server.stop().await;
    let server = Running::start_in(dir, |_| {}).await;
    server
        .get("/v1/keys/a")
        .await
        .problem(401, "unauthenticated");
    let got = send(&server, &basic("ada", "ada"), "GET", "/v1/keys/a", b"").await;
    assert_eq!(got.text(), "1");
    // User records cannot be read as ordinary keys.
    let ada = basic("ada", "ada");
    let list = send(&server, &ada, "GET", "/v1/ns", b"").await;
    assert!(!list.text().contains("access"), "{}", list.text());
    for target in [
        "/v1/ns/%01access/range",
        "/v1/ns/%01access/keys/user/ada",
        "/v1/ns/%01access/watch",
    ] {
        let hidden = send(&server, &ada, "GET", target, b"").await;
        hidden.problem(404, "namespace_not_found");
    }
    let dropped = send(&server, &ada, "DELETE", "/v1/ns/%01access", b"").await;
    dropped.problem(404, "namespace_not_found");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn permissions_hold_for_keys_ranges_and_batches() {
    let (server, admin) = start_with_access_control(|_| {}).await;
    for name in ["other", "shop"] {
        let created = send(&server, &admin, "PUT", &format!("/v1/ns/{name}"), b"").await;
        assert_eq!(created.status, 201);
    }
    let app = create_user(
        &server,
        &admin,
        "app",
        &["read:default/app:", "write:default/app:", "read:shop"],
    )
    .await;
    let status = async |method: &str, target: &str, body: &str| {
        send(&server, &app, method, target, body.as_bytes())
            .await
            .status
    };
    assert_eq!(status("PUT", "/v1/keys/app:1", "x").await, 204);
    assert_eq!(status("GET", "/v1/keys/app:1", "").await, 200);
    for (method, target, body) in [
        ("PUT", "/v1/keys/ap", "x"),
        ("GET", "/v1/keys/other", ""),
        ("DELETE", "/v1/keys/other", ""),
        ("PUT", "/v1/ns/shop/keys/a", "x"),
        ("GET", "/v1/ns/other/keys/a", ""),
        ("GET", "/v1/range", ""),
        ("GET", "/v1/range?prefix=ap", ""),
        ("GET", "/v1/range?start=app:&end=app;a", ""),
        ("DELETE", "/v1/range?prefix=a", ""),
        ("DELETE", "/v1/ns/shop/range?prefix=a", ""),
        ("GET", "/v1/watch", ""),
        ("GET", "/v1/ns/default/watch?prefix=ap", ""),
        ("POST", "/v1/mget", "{\"keys\":[\"app:1\",\"b\"]}"),
        (
            "POST",
            "/v1/batch",
            "{\"ops\":[{\"op\":\"put\",\"key\":\"app:2\",\"value\":\"\"},{\"op\":\"put\",\"ns\":\"shop\",\"key\":\"a\",\"value\":\"\"}]}",
        ),
        (
            "POST",
            "/v1/batch",
            "{\"ops\":[{\"op\":\"put\",\"key\":\"app:2\",\"value\":\"\"},{\"op\":\"check\",\"key\":\"b\",\"if_absent\":true}]}",
        ),
        (
            "POST",
            "/v1/batch",
            "{\"ops\":[{\"op\":\"delete_range\",\"prefix\":\"a\"}]}",
        ),
        ("PUT", "/v1/ns/new", ""),
        ("DELETE", "/v1/ns/shop", ""),
        ("POST", "/v1/admin/flush", ""),
        ("POST", "/v1/admin/compact", ""),
        ("GET", "/v1/users", ""),
        ("PUT", "/v1/users/app", "{\"grants\":[\"admin\"]}"),
    ] {
        let refused = send(&server, &app, method, target, body.as_bytes()).await;
        refused.problem(403, "permission_denied");
    }
    assert_eq!(status("GET", "/v1/range?prefix=app:", "").await, 200);
    assert_eq!(status("GET", "/v1/ns/shop/range", "").await, 200);
    assert_eq!(status("DELETE", "/v1/range?prefix=app:", "").await, 204);
    let list = send(&server, &app, "GET", "/v1/ns", b"").await;
    assert!(list.text().contains("shop") && !list.text().contains("other"));
    let none = send(&server, &admin, "GET", "/v1/keys/app:2", b"").await;
    assert_eq!(none.status, 404, "a refused batch must write nothing");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acl_commands_show_and_remove_grants_and_roles() {
    let (server, admin) = start_with_access_control(|_| {}).await;
    let role = br#"{"grants":["read"]}"#;
    let created = send(&server, &admin, "PUT", "/v1/roles/reader", role).await;
    assert_eq!(created.status, 204);
    create_user(&server, &admin, "root", &["admin"]).await;
    let login = create_user(&server, &admin, "app", &["write:default/a%20"]).await;
    let roles = br#"{"roles":["reader"]}"#;
    let changed = send(&server, &admin, "PUT", "/v1/users/app", roles).await;
    assert_eq!(changed.status, 204);
    let statuses = async || {
        let put = send(&server, &login, "PUT", "/v1/keys/a%201", b"1").await;
        let get = send(&server, &login, "GET", "/v1/keys/a%201", b"").await;
        (put.status, get.status)
    };
    assert_eq!(statuses().await, (204, 200));

    let mut root = resp(&server, "root").await;
    let keys = "grant=write:default/a%20 role=reader";
    let rules = format!("app on resetkeys {keys} resetchannels +@all");
    for (command, shown) in [
        ("ACL LIST", &*format!("user {rules}")),
        ("ACL GETUSER app", keys),
    ] {
        let reply = root.line(command).await;
        let is_shown = matches!(&reply, Reply::Array(items) if items.contains(&bulk(shown)));
        assert!(is_shown, "{command}: {reply:?}");
    }
    assert_eq!(root.line("ACL SETUSER app resetkeys").await, ok());
    assert_eq!(statuses().await, (403, 403));
    for bad in ["grant=all", "role=missing"] {
        let command = format!("ACL SETUSER app grant=read {bad}");
        assert_ne!(root.line(&command).await, ok());
    }
    assert_eq!(statuses().await, (403, 403));
    // The grant `admin` stays.
    assert_eq!(root.line("ACL SETUSER root resetkeys").await, ok());
    assert_eq!(root.line("ACL DELUSER app").await, Reply::Int(1));
    assert_eq!(root.line(&format!("ACL SETUSER {rules} >app")).await, ok());
    assert_eq!(statuses().await, (204, 200));
    assert_eq!(resp(&server, "app").await.line("GET b").await, Reply::Null);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_rule_that_removes_a_command_keeps_the_others() {
    let (server, admin) = start_with_access_control(|_| {}).await;
    create_user(&server, &admin, "root", &["admin"]).await;
    let mut root = resp(&server, "root").await;
    for (name, rules, may_get) in [
        ("a", "-del", true),
        ("b", "-del +set", false),
        ("c", "-@all", false),
    ] {
        create_user(&server, &admin, name, &["read", "write"]).await;
        assert_eq!(
            root.line(&format!("ACL SETUSER {name} {rules}")).await,
            ok()
        );
        let mut user = resp(&server, name).await;
        assert_eq!(user.line("GET k").await == Reply::Null, may_get, "{rules}");
        assert!(matches!(user.line("DEL k").await, Reply::Error(_)));
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resetkeys_keeps_a_role_without_access_to_keys() {
    let (server, admin) = start_with_access_control(|_| {}).await;
    let role = br#"{"grants":["admin"]}"#;
    let created = send(&server, &admin, "PUT", "/v1/roles/ops", role).await;
    assert_eq!(created.status, 204);
    create_user(&server, &admin, "root", &["admin"]).await;
    let login = create_user(&server, &admin, "ada", &["read"]).await;
    let mut root = resp(&server, "root").await;
    assert_eq!(root.line("ACL SETUSER ada role=ops RESETKEYS").await, ok());
    for (path, status) in [("/v1/users", 200), ("/v1/keys/a", 403)] {
        assert_eq!(send(&server, &login, "GET", path, b"").await.status, status);
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn permissions_hold_over_resp_and_grpc() {
    let (server, admin) = start_with_access_control(|_| {}).await;
    create_user(
        &server,
        &admin,
        "app",
        &["read:default/app:", "write:default/app:"],
    )
    .await;
    let mut app = resp(&server, "app").await;
    for (line, expected) in [
        ("SET app:1 x", ok()),
        ("INCR app:n", Reply::Int(1)),
        ("GET app:1", bulk("x")),
        (
            "MGET app:1 app:2",
            Reply::Array(vec![bulk("x"), Reply::Null]),
        ),
        (
            "SCAN 0 MATCH app:* COUNT 100",
            Reply::Array(vec![
                bulk("0"),
                Reply::Array(vec![bulk("app:1"), bulk("app:n")]),
            ]),
        ),
        ("ACL WHOAMI", bulk("app")),
    ] {
        assert_eq!(app.line(line).await, expected, "{line}");
    }
    for line in [
        "SET ap x",
        "GET b",
        "MGET app:1 b",
        "MSET app:1 x b y",
        "DEL b",
        "INCR b",
        "RENAME app:1 b",
        "COPY b app:3",
        "EXISTS b",
        "KEYS *",
        "SCAN 0",
        "DBSIZE",
        "RANDOMKEY",
        "FLUSHDB",
        "FLUSHALL",
        "FIRN.RANGE - +",
        "FIRN.DELPREFIX ap",
        "WATCH b",
        "SUBSCRIBE news",
        "PUBLISH news x",
        "CONFIG GET *",
        "CLIENT LIST",
        "ACL LIST",
        "ACL SETUSER app +@all",
        "SAVE",
        "SELECT 3",
        // These were meant for database 3.
        "SET app:1 y",
        "GET app:1",
    ] {
        let refused = app.line(line).await;
        assert!(refused.error().starts_with("NOPERM"), "{line}: {refused:?}");
    }
    assert_eq!(app.line("SELECT 0").await, ok());
    // A command that is denied when queued aborts the transaction, as in Redis.
    let replies = app
        .pipeline(&["MULTI", "SET app:1 y", "SET b y", "EXEC"])
        .await;
    assert!(replies[2].error().starts_with("NOPERM"), "{replies:?}");
    assert!(replies[3].error().starts_with("EXECABORT"), "{replies:?}");
    assert_eq!(app.line("GET app:1").await, bulk("x"));
    let rpc = Rpc::to(&server).await;
    let call = async |path: &str, message: Vec<u8>| {
        let mut request = Request::new(Bytes::from(message));
        let header = basic("app", "app").parse().unwrap();
        request.metadata_mut().insert("authorization", header);
        rpc.raw(path, request).await.map_err(|status| status.code())
    };
    let get = |key: &'static str| {
        GetRequest {
            key: key.into(),
            ..GetRequest::default()
        }
        .encode_to_vec()
    };
    assert!(call("/firn.v1.KV/Get", get("app:1")).await.is_ok());
    assert_eq!(
        call("/firn.v1.KV/Get", get("b")).await,
        Err(Code::PermissionDenied)
    );
    let delete = DeleteRequest {
        key: "b".into(),
        ..DeleteRequest::default()
    };
    let deleted = call("/firn.v1.KV/Delete", delete.encode_to_vec()).await;
    assert_eq!(deleted, Err(Code::PermissionDenied));
    let range = call("/firn.v1.KV/Range", RangeRequest::default().encode_to_vec()).await;
    assert_eq!(range, Err(Code::PermissionDenied));
    let flush = call("/firn.v1.Admin/Flush", Vec::new()).await;
    assert_eq!(flush, Err(Code::PermissionDenied));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acl_commands_manage_users() {
    let (server, admin) = start_with_access_control(|_| {}).await;
    let mut admin_conn = Resp::connect(server.resp.unwrap()).await;
    let secret =
        std::fs::read_to_string(server.dir.path().join("data").join(ADMIN_SECRET)).unwrap();
    assert_eq!(
        admin_conn.run(&["AUTH", "admin", secret.trim()]).await,
        ok()
    );
    let created = admin_conn
        .line("ACL SETUSER bob on >pw ~bob:* &news +@all -@dangerous")
        .await;
    assert_eq!(created, ok());
    assert_eq!(
        admin_conn.line("ACL USERS").await,
        Reply::Array(vec![bulk("bob")])
    );
    let line = admin_conn.line("ACL LIST").await.items()[0].text();
    assert!(
        line.starts_with("user bob on ~bob:* &news +@all -@dangerous"),
        "{line}"
    );
    assert!(!line.contains("argon2"), "{line}");
    let mut bob = Resp::connect(server.resp.unwrap()).await;
    let hello = bob.line("HELLO 3 AUTH bob pw").await;
    assert!(matches!(hello, Reply::Map(_)), "{hello:?}");
    assert_eq!(bob.line("SET bob:1 x").await, ok());
    assert!(
        bob.line("FLUSHDB")
            .await
            .error()
            .starts_with("NOPERM User bob")
    );
    assert!(matches!(bob.line("SUBSCRIBE news").await, Reply::Push(_)));
    let slow = admin_conn.line("SLOWLOG GET 100").await;
    assert!(
        !format!("{slow:?}").contains(&format!("{:?}", b"pw".to_vec())),
        "{slow:?}"
    );
    // The user also exists on the other protocols.
    let bob_auth = basic("bob", "pw");
    assert_eq!(
        send(&server, &bob_auth, "GET", "/v1/keys/bob:1", b"")
            .await
            .text(),
        "x"
    );
    assert_eq!(
        send(&server, &bob_auth, "GET", "/v1/keys/a", b"")
            .await
            .status,
        403
    );
    // A deleted user loses access at once. That includes a `MONITOR` client, although it sends no more commands.
    let eve = ["ACL", "SETUSER", "eve", "on", ">secret", "~*", "+@all"];
    assert_eq!(admin_conn.run(&eve).await, ok());
    let mut monitor = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(monitor.line("AUTH eve secret").await, ok());
    assert_eq!(monitor.line("MONITOR").await, ok());
    assert_eq!(admin_conn.line("ACL DELUSER eve").await, Reply::Int(1));
    while monitor.next().await.is_some() {}
    assert_eq!(admin_conn.line("ACL DELUSER bob").await, Reply::Int(1));
    assert_eq!(bob.next().await, None);
    assert_eq!(
        send(&server, &bob_auth, "GET", "/v1/keys/bob:1", b"")
            .await
            .status,
        401
    );
    let refused = admin_conn.line("ACL SETUSER bob ~b[ou]b*").await;
    assert!(refused.error().contains("PREFIX*"), "{refused:?}");
    assert_eq!(admin_conn.line("ACL USERS").await, Reply::Array(vec![]));
    drop(admin);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_are_shown_once_and_can_be_revoked() {
    let (server, admin) = start_with_access_control(|_| {}).await;
    let body = b"{\"grants\":[\"read\"],\"new_token\":\"ci\"}";
    let created = send(&server, &admin, "PUT", "/v1/users/robot", body).await;
    let token = created.json()["token"].as_str().unwrap().to_owned();
    let bearer = format!("Bearer {token}");
    assert_eq!(
        send(&server, &bearer, "GET", "/v1/keys/a", b"")
            .await
            .status,
        404
    );
    assert_eq!(
        send(&server, &bearer, "PUT", "/v1/keys/a", b"x")
            .await
            .status,
        403
    );
    let shown = send(&server, &admin, "GET", "/v1/users/robot", b"").await;
    assert_eq!(shown.json()["tokens"][0], "ci");
    assert!(!shown.text().contains(&token[5..]));
    let mut resp = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(resp.run(&["AUTH", "robot", &token]).await, ok());
    let revoked = send(
        &server,
        &admin,
        "PUT",
        "/v1/users/robot",
        b"{\"delete_token\":\"ci\"}",
    )
    .await;
    assert_eq!(revoked.status, 204);
    assert_eq!(
        send(&server, &bearer, "GET", "/v1/keys/a", b"")
            .await
            .status,
        401
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dialect_has_a_user_for_clients_without_credentials() {
    let listen = Listener {
        api: ListenerApi::parse("kv-json").unwrap(),
        address: "127.0.0.1:0".into(),
    };
    let (server, admin) = start_with_access_control(|config| {
        config.dialect = vec![listen];
        config.dialect_user = Some("old".into());
    })
    .await;
    let to: SocketAddr = server.dialects[0];
    let put = async || {
        raw::request(to, "POST", "/kv/old:1", &[], b"{\"value\":\"x\"}")
            .await
            .status
    };
    assert_eq!(put().await, 401, "there is no such user yet");
    create_user(&server, &admin, "old", &["write:default/old:"]).await;
    assert_eq!(put().await / 100, 2);
    let read = raw::request(to, "GET", "/kv/old:1", &[], b"").await;
    assert_eq!(read.status, 403);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn allowed_origins_can_read_authentication_errors() {
    let listen = Listener {
        api: ListenerApi::parse("v1-raw").unwrap(),
        address: "127.0.0.1:0".into(),
    };
    let (server, _) = start_with_access_control(|config| config.dialect = vec![listen]).await;
    let page = [("origin", "https://app.example")];
    let reply = raw::request(server.dialects[0], "GET", "/v1/k", &page, b"").await;
    assert_eq!(reply.status, 401);
    assert_eq!(reply.header("access-control-allow-origin"), Some("*"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn users_may_come_from_a_file() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("users.toml");
    let hash = firn_service::access::secret::hash(b"pw").unwrap();
    let text = format!(
        "[role.reader]\ngrants = [\"read\"]\n[user.ada]\npasswords = [\"{hash}\"]\nroles = [\"reader\"]\n"
    );
    std::fs::write(&path, text).unwrap();
    let server = Running::start_with(|config| config.users_file = Some(path)).await;
    server
        .get("/v1/keys/a")
        .await
        .problem(401, "unauthenticated");
    let ada = basic("ada", "pw");
    assert_eq!(
        send(&server, &ada, "GET", "/v1/keys/a", b"").await.status,
        404
    );
    assert_eq!(
        send(&server, &ada, "PUT", "/v1/keys/a", b"").await.status,
        403
    );
    let secret =
        std::fs::read_to_string(server.dir.path().join("data").join(ADMIN_SECRET)).unwrap();
    let admin = basic("admin", secret.trim());
    let refused = send(&server, &admin, "PUT", "/v1/users/bob", b"{}").await;
    refused.problem(409, "unsupported");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn open_connections_end_when_their_user_is_deleted() {
    let (server, admin) = start_with_access_control(|_| {}).await;
    let ada = create_user(&server, &admin, "ada", &["read", "write"]).await;
    let body = b"{\"channels\":[\"news\"]}";
    let created = send(&server, &admin, "PUT", "/v1/users/ada", body).await;
    assert_eq!(created.status, 204);
    let mut listener = resp(&server, "ada").await;
    assert!(matches!(
        listener.line("SUBSCRIBE news").await,
        Reply::Array(_)
    ));
    let mut reader = resp(&server, "ada").await;
    for n in 0..8 {
        assert_eq!(reader.line(&format!("SET k{n} x")).await, ok());
    }
    let mut watch = server.connect().await;
    let head = format!(
        "GET /v1/watch?heartbeat=100ms HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
         accept: application/x-ndjson\r\nauthorization: {ada}\r\n\r\n"
    );
    watch.write_all(head.as_bytes()).await.unwrap();
    let mut first = [0; 12];
    watch.read_exact(&mut first).await.unwrap();
    assert_eq!(&first, b"HTTP/1.1 200");
    let narrowed = b"{\"grants\":[\"read:default/a\"],\"channels\":[]}";
    assert_eq!(
        send(&server, &admin, "PUT", "/v1/users/ada", narrowed)
            .await
            .status,
        204
    );
    // Pipelined reads are looked up together, before the first of them runs.
    let gets: Vec<_> = (0..8).map(|n| format!("GET k{n}")).collect();
    let gets: Vec<_> = gets.iter().map(String::as_str).collect();
    for reply in reader.pipeline(&gets).await {
        assert!(reply.error().starts_with("NOPERM"), "{reply:?}");
    }
    assert_eq!(
        send(&server, &admin, "PUT", "/v1/keys/k0", b"secret")
            .await
            .status,
        204
    );
    let rest = raw::read_rest(&mut watch).await;
    assert!(rest.contains("permission_denied"), "{rest}");
    assert!(!rest.contains("secret"), "{rest}");
    assert_eq!(
        listener.next().await,
        None,
        "the subscription must end with the permission"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn creating_the_first_user_causes_no_lockout() {
    let server = Running::start().await;
    for body in [
        &b"{\"password\":\"x\",\"grants\":[\"read\"]}"[..],
        b"{\"grants\":[\"admin\"]}",
        b"{\"password\":\"x\",\"grants\":[\"admin\"],\"enabled\":false}",
    ] {
        let refused = server.put("/v1/users/app", body).await;
        let problem = refused.problem(400, "invalid_argument");
        let detail = problem["detail"].as_str().unwrap();
        assert!(detail.contains("--access-control"), "{problem}");
    }
    assert_eq!(server.get("/v1/keys/a").await.status, 404);
    let boss = b"{\"password\":\"x\",\"grants\":[\"admin\"]}";
    assert_eq!(server.put("/v1/users/boss", boss).await.status, 204);
    // If the password is lost, the next start writes an admin secret for recovery.
    let dir = server.stop().await;
    let path = dir.path().join("data").join(ADMIN_SECRET);
    assert!(!path.exists());
    let server = Running::start_in(dir, |_| {}).await;
    let admin = basic("admin", std::fs::read_to_string(&path).unwrap().trim());
    assert_eq!(
        send(&server, &admin, "GET", "/v1/users", b"").await.status,
        200
    );
    let long = "x".repeat(10_000);
    let mut resp = Resp::connect(server.resp.unwrap()).await;
    let refused = resp.run(&["AUTH", &long, "x"]).await;
    assert!(refused.error().starts_with("WRONGPASS"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_only_users_learn_no_values() {
    let (server, admin) = start_with_access_control(|_| {}).await;
    create_user(&server, &admin, "writer", &["write"]).await;
    let mut writer = resp(&server, "writer").await;
    assert_eq!(writer.line("SET a 1").await, ok());
    assert_eq!(writer.line("SET a 2 NX").await, Reply::Null);
    assert_eq!(writer.line("DEL b").await, Reply::Int(0));
    for line in [
        "GET a",
        "SET a 2 GET",
        "SET a 2 IFEQ 1",
        "GETDEL a",
        "INCR a",
        "DELIFEQ a 1",
        "APPEND a",
    ] {
        let refused = writer.line(line).await;
        assert!(
            !matches!(refused, Reply::Int(_) | Reply::Bulk(_)),
            "{line}: {refused:?}"
        );
    }
    server.stop().await;
}

/// When two administrators remove each other concurrently, one of them remains.
#[tokio::test(flavor = "multi_thread")]
async fn the_last_administrator_cannot_be_removed() {
    let server = Running::start().await;
    let ada = create_user(&server, "", "ada", &["admin"]).await;
    let refused = send(
        &server,
        &ada,
        "PUT",
        "/v1/users/ada",
        br#"{"grants":["read"]}"#,
    )
    .await;
    refused.problem(400, "invalid_argument");
    for _ in 0..5 {
        let eve = create_user(&server, &ada, "eve", &["admin"]).await;
        let (one, other) = tokio::join!(
            send(&server, &ada, "DELETE", "/v1/users/eve", b""),
            send(&server, &eve, "DELETE", "/v1/users/ada", b""),
        );
        let statuses = [one.status, other.status];
        assert_eq!(
            statuses.iter().filter(|status| **status == 204).count(),
            1,
            "{statuses:?}"
        );
        if other.status == 204 {
            create_user(&server, &eve, "ada", &["admin"]).await;
        }
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_must_exist_when_granted_and_can_be_deleted() {
    let (server, admin) = start_with_access_control(|_| {}).await;
    let to_ada = async |body: &[u8]| send(&server, &admin, "PUT", "/v1/users/ada", body).await;
    let unknown = to_ada(br#"{"password":"ada","roles":["reader"]}"#).await;
    unknown.problem(400, "invalid_argument");
    let role = br#"{"grants":["read"]}"#;
    let created = send(&server, &admin, "PUT", "/v1/roles/reader", role).await;
    assert_eq!(created.status, 204);
    assert_eq!(
        to_ada(br#"{"password":"ada","roles":["reader"]}"#)
            .await
            .status,
        204
    );
    let gone = send(&server, &admin, "DELETE", "/v1/roles/reader", b"").await;
    assert_eq!(gone.status, 204);
    // A user who still has the deleted role can be disabled.
    assert_eq!(to_ada(br#"{"enabled":false}"#).await.status, 204);
    let refused = send(&server, &basic("ada", "ada"), "GET", "/v1/ns", b"").await;
    refused.problem(401, "unauthenticated");
    server.stop().await;
}
