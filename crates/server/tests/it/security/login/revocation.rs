//! Revoking a credential ends the connections and streams that were opened with it.

use bytes::Bytes;
use firn_server::grpc::proto::WatchRequest;
use firn_service::access::secret::Digest;
use firn_testkit::certificates::authority;
use firn_testkit::grpc::Rpc;
use firn_testkit::http::raw::read_rest;
use firn_testkit::resp::{Reply, Resp, bulk, ok};
use prost::Message as _;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{Secured, admin_secret, assert_closed, eventually};
use crate::security::access::basic;
use crate::security::tls;

/// One connection in each long-lived state, with the command that put it there.
async fn open_all(s: &Secured, user: &str, password: &str) -> Vec<(&'static str, Resp)> {
    let mut all = Vec::new();
    for state in [
        "PING",
        "SUBSCRIBE news",
        "PSUBSCRIBE *",
        "SSUBSCRIBE news",
        "CLIENT TRACKING ON BCAST",
        "MULTI",
        "BLPOP jobs 0",
        "WAIT 1 0",
        "MONITOR",
    ] {
        let mut resp = s.log_in(user, password).await;
        match state {
            "BLPOP jobs 0" | "WAIT 1 0" => resp.send(format!("{state}\r\n").as_bytes()).await,
            _ => assert!(
                !matches!(resp.line(state).await, Reply::Error(_)),
                "{state}"
            ),
        }
        all.push((state, resp));
    }
    eventually("BLPOP blocks", async || {
        s.server.service.redis().waiting_clients() == 1
    })
    .await;
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_end_even_if_the_same_credential_returns() {
    let mut s = Secured::start().await;
    // A SHA-256 has no salt, so the record of the user is the same each time.
    let create = format!("ACL SETUSER bob on #{} ~* &* +@all", Digest::of(b"pw"));
    for revoke in [
        "ACL DELUSER bob",
        "ACL SETUSER bob off",
        "ACL SETUSER bob resetpass",
    ] {
        s.ok(&create).await;
        let mut connections = open_all(&s, "bob", "pw").await;
        let lines = [
            revoke,
            &create,
            "PUBLISH news secret",
            "SPUBLISH news secret",
            "RPUSH jobs secret",
        ];
        s.admin.pipeline(&lines).await;
        let (_, mut monitor) = connections.pop().unwrap();
        while let Some(line) = monitor.next().await {
            assert!(!line.text().contains("secret"), "{revoke}: {line:?}");
        }
        for (state, resp) in &mut connections {
            assert_closed(resp, &format!("{state} after {revoke}")).await;
        }
        assert_eq!(s.admin.line("LPOP jobs").await, bulk("secret"), "{revoke}");
    }
    s.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unrelated_changes_keep_logins_valid() {
    let mut s = Secured::start().await;
    s.ok("ACL SETUSER bob on >one ~a* &news +@all").await;
    let (kept, revoked) = (
        s.token("bob", "kept").await,
        s.token("bob", "revoked").await,
    );
    let mut staying = [s.log_in("bob", "one").await, s.log_in("bob", &kept).await];
    let mut listener = s.log_in("bob", "one").await;
    listener.line("SUBSCRIBE news").await;
    s.ok("ACL SETUSER bob >two ~b*").await;
    let mut leaving = [
        s.log_in("bob", "two").await,
        s.log_in("bob", &revoked).await,
    ];
    s.ok("ACL SETUSER bob <two").await;
    // Provisioning tools set the same password again and again.
    s.ok("ACL SETUSER bob resetpass >one").await;
    s.put(
        "/v1/users/bob",
        json!({ "password": "one", "delete_token": "revoked" }),
    )
    .await;
    for resp in &mut staying {
        assert_eq!(resp.line("SET b 1").await, ok());
    }
    s.admin.line("PUBLISH news hello").await;
    assert_eq!(listener.reply().await.items()[2], bulk("hello"));
    for resp in &mut leaving {
        assert_closed(resp, "a removed secret").await;
    }
    s.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_user_needs_a_login_once_it_has_a_password() {
    let mut s = Secured::start().await;
    s.ok("ACL SETUSER default on nopass ~* &* +@all").await;
    let (mut idle, mut listener) = (s.connect().await, s.connect().await);
    assert_eq!(idle.line("SET a 1").await, ok());
    listener.line("SUBSCRIBE news").await;
    s.ok("ACL SETUSER default >pw").await;
    assert!(idle.line("GET a").await.error().starts_with("NOAUTH"));
    assert_eq!(idle.line("AUTH pw").await, ok());
    assert_eq!(idle.line("GET a").await, bulk("1"));
    assert_closed(&mut listener, "an anonymous subscriber").await;
    s.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscription_is_not_handed_to_a_user_who_may_not_have_it() {
    let mut s = Secured::start().await;
    s.ok("ACL SETUSER all on nopass ~* &* +@all").await;
    s.ok("ACL SETUSER none on nopass +@all").await;
    let mut resp = s.log_in("all", "any").await;
    resp.pipeline(&["HELLO 3", "SUBSCRIBE news"]).await;
    resp.send(b"AUTH none any\r\n").await;
    assert_closed(&mut resp, "a subscriber that changed its user").await;
    s.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connection_of_a_certificate_ends_with_its_user() {
    let (ca, dir) = (authority(1), tempfile::tempdir().unwrap());
    let (client_tls, files) = tls::client_tls(dir.path(), &ca, "ada");
    let server = tls::start(&ca, |config| {
        config.access_control = true;
        config.tls_client_ca = Some(files.ca);
    })
    .await;
    let address = tls::tunnel(server.resp.unwrap(), &client_tls, &[]).await;
    let mut admin = Resp::connect(address).await;
    assert_eq!(
        admin.run(&["AUTH", "admin", &admin_secret(&server)]).await,
        ok()
    );
    assert_eq!(admin.line("ACL SETUSER ada on +@all").await, ok());
    let mut ada = Resp::connect(address).await;
    assert_eq!(admin.line("ACL SETUSER ada >unrelated").await, ok());
    assert_eq!(ada.line("ACL WHOAMI").await, bulk("ada"));
    admin
        .pipeline(&["ACL DELUSER ada", "ACL SETUSER ada on ~* +@all"])
        .await;
    assert_closed(&mut ada, "a certificate").await;
    server.stop().await;
}

/// Sends the head of a request, and reads the first bytes of the answer.
async fn begin(s: &Secured, request: &str, headers: &str, status: &str) -> TcpStream {
    let mut stream = s.server.connect().await;
    let head = format!("{request} HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut first = [0; 12];
    stream.read_exact(&mut first).await.unwrap();
    assert_eq!(first, format!("HTTP/1.1 {status}").as_bytes());
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_streams_and_uploads_end_with_their_token() {
    let s = Secured::start().await;
    s.put(
        "/v1/users/ci",
        json!({ "grants": ["read", "write", "admin"] }),
    )
    .await;
    let bearer = format!("Bearer {}", s.token("ci", "t").await);
    // More than the socket buffers hold, so that the stream is still in progress.
    let value = "v".repeat(1 << 20);
    for n in 0..24 {
        assert_eq!(
            s.send(&bearer, &format!("PUT /v1/keys/k{n:02}"), &value)
                .await
                .status,
            204
        );
    }
    let login = format!("authorization: {bearer}");
    let headers = format!("{login}\r\nconnection: close\r\naccept: application/x-ndjson");
    let mut watch = begin(&s, "GET /v1/watch?heartbeat=5m", &headers, "200").await;
    let mut range = begin(&s, "GET /v1/range", &headers, "200").await;
    let body = r#"{"nopass":true,"grants":["admin"]}"#;
    let headers = format!(
        "{headers}\r\nexpect: 100-continue\r\ncontent-length: {}",
        body.len()
    );
    let mut upload = begin(&s, "PUT /v1/users/backdoor", &headers, "100").await;
    let mut kept_alive = begin(&s, "GET /v1/ns", &login, "200").await;
    let message = WatchRequest {
        heartbeat_ms: Some(300_000),
        ..WatchRequest::default()
    };
    let mut request = tonic::Request::new(Bytes::from(message.encode_to_vec()));
    request
        .metadata_mut()
        .insert("authorization", bearer.parse().unwrap());
    let rpc = Rpc::to(&s.server).await;
    let mut grpc_watch = rpc.stream("/firn.v1.KV/Watch", request).await.unwrap();
    grpc_watch.message().await.unwrap();

    s.put("/v1/users/ci", json!({ "delete_token": "t" })).await;

    upload.write_all(body.as_bytes()).await.unwrap();
    let next =
        format!("GET /v1/ns HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{login}\r\n\r\n");
    kept_alive.write_all(next.as_bytes()).await.unwrap();
    for stream in [&mut watch, &mut range, &mut upload, &mut kept_alive] {
        let rest = read_rest(stream).await;
        assert!(rest.contains("unauthenticated") && !rest.contains("k23"));
    }
    let ended =
        tokio::time::timeout(std::time::Duration::from_secs(20), grpc_watch.message()).await;
    assert_eq!(
        ended.unwrap().unwrap_err().code(),
        tonic::Code::Unauthenticated
    );
    assert_eq!(
        s.send(&basic("backdoor", "any"), "GET /v1/ns", "")
            .await
            .status,
        401
    );
    drop((grpc_watch, rpc));
    s.stop().await;
}
