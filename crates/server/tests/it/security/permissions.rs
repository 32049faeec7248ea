//! Checks that the server enforces the permissions listed in each protocol's table.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use firn_resp::command::need;
use firn_resp::docgen::commands;
use firn_server::grpc::docgen as methods;
use firn_server::grpc::proto::BatchRequest;
use firn_server::http::openapi;
use firn_service::access::Requirement;
use firn_testkit::checks::protocols::{
    KEY, OTHER, Protocols, User, UserSelection, deletes, is_refused,
};
use firn_testkit::grpc::Rpc;
use firn_testkit::http::raw::request;
use firn_testkit::resp::{Reply, bulk, ok};
use firn_testkit::server::Running;
use tonic::Code;

use crate::security::access::start_with_access_control;

/// Requests open to every authenticated user. The explicit list makes each addition a deliberate decision.
const FOR_ALL_USERS: &str = "
    GET /livez, GET /readyz, GET /metrics, GET /openapi.json, GET /ui, GET /v1/ns, GET /v1/ns/{ns}, GET /v1/status,
    GET /v1/admin/compact, GET /v1/admin/top, GET /v1/shards/map,
    POST /v1/command, POST /v1/ns/{ns}/command, /firn.v1.KV/Command, /firn.v1.Namespaces/List, /firn.v1.Namespaces/Get,
    POST /v1/group, POST /v1/ns/{ns}/group, /firn.v1.KV/Group,
    DELETE /v1/snapshots/{snapshot}, /firn.v1.KV/ReleaseSnapshot,
    /grpc.health.v1.Health/Check, /grpc.health.v1.Health/Watch,
    /grpc.reflection.v1.ServerReflection/ServerReflectionInfo,
    /grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo, multi, exec, discard, unwatch, select, ping,
    echo, quit, reset, hello, auth, client|id, client|getname, client|setname, client|setinfo, client|info,
    client|reply, client|no-touch, client|tracking, client|caching, client|trackinginfo, client|getredir,
    memory|purge, memory|stats, command|getkeysandflags, command, command|count, command|list, command|info,
    command|docs, command|getkeys, info, time, lolwut, role, wait, waitaof, lastsave, acl|whoami, acl|cat,
    acl|genpass, readonly, readwrite, cluster|info, cluster|myid, cluster|keyslot, cluster|slots, cluster|shards,
    cluster|nodes, unsubscribe, punsubscribe, sunsubscribe, pubsub|shardchannels, pubsub|channels, pubsub|numpat,
    sentinel|get-master-addr-by-name, sentinel|master, sentinel|masters, sentinel|replicas, sentinel|slaves,
    sentinel|sentinels, sentinel|myid, sentinel|ckquorum,
    firn.durability, firn.import, module|list, ft._list,
    script|load, script|exists, script|debug, function|list, function|dump, function|stats";

#[test]
fn operations_without_a_permission_are_listed() {
    let routes = openapi::permissions()
        .map(|(method, path, need)| (format!("{} {path}", method.to_uppercase()), need));
    let methods = methods::permissions().map(|(path, need)| (path.to_owned(), need));
    let commands = commands().map(|command| (command.name.to_owned(), need(command)));
    let needs_no_permission = |need: &Requirement| {
        matches!(
            need,
            Requirement::Open | Requirement::Metrics | Requirement::Authenticated
        )
    };
    let rows = routes.chain(methods).chain(commands);
    let unrestricted: BTreeSet<_> = rows
        .filter(|(_, need)| needs_no_permission(need))
        .map(|(name, _)| name)
        .collect();
    let listed: BTreeSet<_> = FOR_ALL_USERS
        .split(',')
        .map(|name| name.trim().to_owned())
        .collect();
    assert_eq!(unrestricted, listed);
}

/// Starts a server with access control and a second database.
async fn start_with_two_databases() -> (Running, String, Protocols) {
    let (server, admin) = start_with_access_control(|_| {}).await;
    let protocols = Protocols {
        http: server.address,
        resp: server.resp.unwrap(),
    };
    let path = format!("/v1/ns/{}", OTHER.0);
    assert_eq!(send(protocols.http, &admin, "PUT", &path, b"").await, 201);
    (server, admin, protocols)
}

async fn send(to: SocketAddr, authorization: &str, method: &str, target: &str, body: &[u8]) -> u16 {
    let head = [("authorization", authorization)];
    request(to, method, target, &head, body).await.status
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn refusals_match_the_permission_tables() {
    let (server, admin, protocols) = start_with_two_databases().await;
    let mut users = User::for_all_permissions(protocols.http, &admin).await;
    // This prefix covers neither the requested ranges nor the requested keys.
    let part = [
        "read:default/77",
        "write:default/77",
        "read:db7/77",
        "write:db7/77",
    ];
    users.push(User::make(protocols.http, &admin, "part", &part, &[]).await);
    protocols.check(&users, UserSelection::All).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn transactions_have_the_permissions_of_their_commands() {
    let (server, admin, protocols) = start_with_two_databases().await;
    let users = User::for_all_permissions(protocols.http, &admin).await;
    protocols.check_transactions(&users).await;
    let grants = ["read:default", "write:default", "write:db7"];
    let split = User::make(protocols.http, &admin, "split", &grants, &[]).await;
    assert_eq!(
        send(
            protocols.http,
            &admin,
            "PUT",
            "/v1/ns/db7/keys/7",
            b"secret"
        )
        .await,
        204
    );
    protocols.check_rewritten(&split).await;
    // Write permission on the destination database is enough to copy into it.
    let mut resp = protocols.resp(&split).await;
    assert_eq!(resp.line("SET a x").await, ok());
    assert_eq!(resp.line("COPY a b DB 7").await, Reply::Int(1));
    let replies = resp
        .pipeline(&["MULTI", "COPY a c DB 7", "COPY a d DB 8", "EXEC"])
        .await;
    assert_eq!(replies[3].items()[0], Reply::Int(1), "{replies:?}");
    assert!(
        replies[3].items()[1].error().starts_with("NOPERM"),
        "{replies:?}"
    );
    server.stop().await;
}

/// The permissions of a queued command are checked again at `EXEC`.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_ends_with_the_permissions_of_its_user() {
    let (server, admin, protocols) = start_with_two_databases().await;
    let boss = User::make(protocols.http, &admin, "boss", &["read", "admin"], &[]).await;
    let mut resp = protocols.resp(&boss).await;
    resp.pipeline(&["MULTI", "GET a", "CONFIG GET *"]).await;
    let narrowed = b"{\"grants\":[\"read\"]}";
    assert_eq!(
        send(protocols.http, &admin, "PUT", "/v1/users/boss", narrowed).await,
        204
    );
    let done = resp.line("EXEC").await;
    assert!(done.error().starts_with("NOPERM"), "{done:?}");
    assert!(resp.line("EXEC").await.error().contains("without MULTI"));
    assert_eq!(resp.line("GET a").await, Reply::Null);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_is_refused_for_one_namespace() {
    let (server, admin, protocols) = start_with_two_databases().await;
    let app = User::make(
        protocols.http,
        &admin,
        "app",
        &["write:default", "read:default"],
        &[],
    )
    .await;
    assert_eq!(
        send(protocols.http, &admin, "PUT", "/v1/keys/7", b"x").await,
        204
    );
    let ops = vec![deletes(KEY.into(), ""), deletes(KEY.into(), OTHER.0)];
    let batch = BatchRequest {
        ops,
        ..Default::default()
    };
    let rpc = Rpc::to(&server).await;
    assert_eq!(
        app.call(&rpc, "/firn.v1.KV/Batch", batch).await,
        Code::PermissionDenied
    );
    assert_eq!(protocols.resp(&app).await.line("GET 7").await, bulk("x"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn names_are_listed_only_for_permitted_users() {
    let (server, admin, protocols) = start_with_two_databases().await;
    let all = User::make(protocols.http, &admin, "all", &["read", "write"], &["*"]).await;
    let some = User::make(
        protocols.http,
        &admin,
        "some",
        &["write:default"],
        &["news"],
    )
    .await;
    let mut listener = protocols.resp(&all).await;
    listener.line("SET a 1").await;
    listener.pipeline(&["SELECT 7", "SET a 1"]).await;
    listener.line("SUBSCRIBE news").await;
    listener.line("SUBSCRIBE secret").await;
    let mut resp = protocols.resp(&some).await;
    let channels = resp.line("PUBSUB CHANNELS").await;
    assert_eq!(channels, Reply::Array(vec![bulk("news")]));
    let keyspace = resp.line("INFO keyspace").await.text();
    assert!(
        keyspace.contains("db0:") && !keyspace.contains("db7:"),
        "{keyspace}"
    );
    // A user without permissions in a namespace cannot find out whether it exists.
    for ns in [OTHER.0, "missing"] {
        for (method, rest) in [
            ("GET", "keys/a"),
            ("PUT", "keys/a"),
            ("GET", "range"),
            ("GET", "watch"),
        ] {
            let status = some
                .send(protocols.http, method, &format!("/v1/ns/{ns}/{rest}"))
                .await;
            assert_eq!(status, 403, "{method} {ns} {rest}");
        }
        let compact = format!("/v1/admin/compact?ns={ns}");
        assert_eq!(
            some.send(protocols.http, "POST", &compact).await,
            403,
            "{ns}"
        );
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_matches_the_real_decision() {
    let (server, admin, protocols) = start_with_two_databases().await;
    let boss = User::make(protocols.http, &admin, "boss", &["admin"], &[]).await;
    let pen = ["write", "read:default/r"];
    let pen = User::make(protocols.http, &admin, "pen", &pen, &[]).await;
    let (mut resp, mut pen) = (protocols.resp(&boss).await, protocols.resp(&pen).await);
    for (line, is_allowed) in [
        ("SET a 1", true),
        ("SET a 1 GET", false),
        ("GETDEL a", false),
        ("GETDEL r", true),
        ("RENAME r a", true),
        ("RENAME a r", false),
        ("RENAMENX r a", true),
        ("COPY r a", true),
        ("COPY a r", false),
    ] {
        let dry_run = resp.line(&format!("ACL DRYRUN pen {line}")).await;
        assert_eq!(dry_run == ok(), is_allowed, "{line}: {dry_run:?}");
        let done = pen.line(line).await;
        assert_eq!(!is_refused(&done), is_allowed, "{line}: {done:?}");
    }
    server.stop().await;
}
