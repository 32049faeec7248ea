//! Behaviour that browsers, caches and proxies depend on.

use firn_server::config::Config;
use firn_testkit::server::Running;

#[tokio::test(flavor = "multi_thread")]
async fn caches_must_revalidate() {
    let server = Running::start().await;
    server.put("/v1/keys/k", b"1").await;
    let all = [
        "/v1/keys/k",
        "/v1/keys/none",
        "/v1/range",
        "/v1/ns",
        "/readyz",
    ];
    for target in all {
        let reply = server.get(target).await;
        assert_eq!(reply.header("cache-control"), Some("no-cache"), "{target}");
    }
    let tag = server
        .get("/v1/keys/k")
        .await
        .header("etag")
        .unwrap()
        .to_owned();
    let same = [("if-none-match", tag.as_str())];
    let same = server.send("GET", "/v1/keys/k", &same, b"").await;
    assert_eq!(
        (same.status, same.header("cache-control")),
        (304, Some("no-cache"))
    );
    // Responses that depend on `Accept` declare it in `Vary`.
    for target in ["/v1/range", "/metrics"] {
        assert_eq!(
            server.get(target).await.header("vary"),
            Some("accept"),
            "{target}"
        );
    }
    let refused = [("accept", "application/x-ndjson;q=0")];
    let page = server.send("GET", "/v1/range", &refused, b"").await;
    assert_eq!(page.header("content-type"), Some("application/json"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn http_1_1_requires_a_host_header() {
    let server = Running::start().await;
    let reply = server
        .raw(b"GET /v1/ns HTTP/1.1\r\nconnection: close\r\n\r\n")
        .await;
    reply.problem(400, "invalid_argument");
    // Simple health probes send no `Host` header.
    let probe = b"GET /readyz HTTP/1.1\r\nconnection: close\r\n\r\n";
    assert_eq!(server.raw(probe).await.status, 200);
    let reply = server.raw(b"GET /v1/ns HTTP/1.0\r\n\r\n").await;
    assert_eq!(reply.status, 200);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_named_origins_may_use_the_api() {
    const PAGE: &str = "https://app.example";
    let set = |config: &mut Config| config.cors_origins = vec![PAGE.into()];
    let server = Running::start_with(set).await;
    let preflight = |origin, method| {
        [
            ("origin", origin),
            ("access-control-request-method", method),
            ("access-control-request-headers", "authorization, if-match"),
        ]
    };
    let response = server
        .send("OPTIONS", "/v1/keys/k", &preflight(PAGE, "PUT"), b"")
        .await;
    assert_eq!(response.status, 204);
    assert_eq!(response.header("access-control-allow-origin"), Some(PAGE));
    let methods = response.header("access-control-allow-methods").unwrap();
    assert!(
        methods.contains("PUT") && methods.contains("DELETE"),
        "{methods}"
    );
    let headers = response.header("access-control-allow-headers");
    assert_eq!(headers, Some("authorization, if-match"));

    let put = server
        .send("PUT", "/v1/keys/k", &[("origin", PAGE)], b"1")
        .await;
    assert_eq!(put.status, 204);
    assert_eq!(put.header("access-control-allow-origin"), Some(PAGE));
    assert_eq!(put.header("access-control-expose-headers"), Some("*"));
    // Error responses carry the CORS headers too.
    let none = server
        .send("GET", "/v1/keys/none", &[("origin", PAGE)], b"")
        .await;
    assert_eq!(none.header("access-control-allow-origin"), Some(PAGE));

    let other = "https://other.example";
    let refused = server
        .send("GET", "/v1/keys/k", &[("origin", other)], b"")
        .await;
    assert_eq!(refused.header("access-control-allow-origin"), None);
    refused.problem(403, "foreign_origin");
    let refused = server
        .send("OPTIONS", "/v1/keys/k", &preflight(other, "PUT"), b"")
        .await;
    refused.problem(403, "foreign_origin");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_origin_is_checked_before_credentials() {
    let set = |config: &mut Config| {
        config.cors_origins = vec!["*".into()];
        config.access_control = true;
    };
    let server = Running::start_with(set).await;
    let page = ("origin", "http://localhost:3000");
    let preflight = [page, ("access-control-request-method", "GET")];
    let response = server.send("OPTIONS", "/v1/keys/k", &preflight, b"").await;
    assert_eq!(response.status, 204);
    let refused = server.send("GET", "/v1/keys/k", &[page], b"").await;
    assert!(refused.header("access-control-allow-origin").is_some());
    refused.problem(401, "unauthenticated");
    server.stop().await;
}
