//! The Rust client against the server.

use std::time::Duration;

use firn_api::code::Code;
use firn_client::{
    Batch, Client, Condition, DeleteOptions, Durability, ErrorKind, PutOptions, ScanOptions,
    WatchOptions,
};
use firn_testkit::address::free_address;
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

#[tokio::test(flavor = "multi_thread")]
async fn every_client_method_works() {
    let server = Running::start().await;
    let client = &server.client;
    assert_eq!(client.get("a").await.unwrap(), None);
    let options = PutOptions {
        ttl: Some(Duration::from_secs(3600)),
        condition: Some(Condition::Absent),
        durability: Some(Durability::Buffered),
        ..PutOptions::default()
    };
    let written = client.put_with("a", "1", &options).await.unwrap();
    assert_eq!(written.durability, Durability::Buffered);
    let entry = client.get("a").await.unwrap().unwrap();
    assert_eq!(
        (&entry.value[..], entry.version),
        (&b"1"[..], written.version)
    );
    assert!(entry.expires_at_ms.unwrap() > 1_700_000_000_000);
    let error = client.put_with("a", "2", &options).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::ConditionFailed));
    assert_eq!(error.problem().unwrap().version, Some(written.version));
    assert_eq!(error.exit_code(), 1);
    let delete = DeleteOptions {
        condition: Some(Condition::Version(written.version)),
        durability: None,
    };
    client.delete_with("a", &delete).await.unwrap();
    assert_eq!(
        client.delete_with("a", &delete).await.unwrap_err().code(),
        Some(Code::ConditionFailed)
    );

    let exact = PutOptions {
        expires_at_ms: Some(4_000_000_000_123),
        ..PutOptions::default()
    };
    client.put_with("t", "x", &exact).await.unwrap();
    assert_eq!(
        client.get("t").await.unwrap().unwrap().expires_at_ms,
        Some(4_000_000_000_123)
    );

    assert!(client.create_namespace("app").await.unwrap());
    assert!(!client.create_namespace("app").await.unwrap());
    let app = client.namespace("app");
    let reply = app
        .batch(
            Batch::new()
                .put("k", "v")
                .put("t2", "x")
                .in_namespace("default"),
        )
        .await
        .unwrap();
    assert_eq!(reply.versions.len(), 2);
    assert_eq!(&app.get("k").await.unwrap().unwrap().value[..], b"v");
    let many = app.multi_get(&["k", "none"]).await.unwrap();
    assert!(many[0].is_some() && many[1].is_none());
    app.delete_range("a", "z").await.unwrap();
    let refused = app.delete_prefix("").await.unwrap_err();
    assert!(refused.to_string().contains("not empty"), "{refused}");
    app.batch(firn_client::Batch::new().delete_all())
        .await
        .unwrap();
    assert_eq!(app.scan(ScanOptions::default()).next().await.unwrap(), None);
    assert_eq!(client.namespaces().await.unwrap().len(), 2);
    client.drop_namespace("app").await.unwrap();
    assert_eq!(
        app.get("k").await.unwrap_err().code(),
        Some(Code::NamespaceNotFound)
    );
    client.flush().await.unwrap();
    client.compact(Some(b"a"), None).await.unwrap();
    assert!(client.verify().await.unwrap().clean);
    assert!(client.checkpoint(Some("c")).await.unwrap().ends_with("/c"));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_do_not_fit_in_a_path_work() {
    let server = Running::start().await;
    let client = &server.client;
    let long = vec![0xfe; 65_536];
    for key in [&long[..], b".", b"..", b"a/../b"] {
        client.put(key, "v").await.unwrap();
        assert_eq!(&client.get(key).await.unwrap().unwrap().value[..], b"v");
    }
    // Keys that proxies would reject or normalize in a URL path.
    for key in [&b"a\0"[..], b"a//b", b"/a", b"a/"] {
        let (ttl, condition) = (Duration::from_secs(60), Some(Condition::Absent));
        let options = PutOptions {
            ttl: Some(ttl),
            condition,
            ..PutOptions::default()
        };
        client.put_with(key, "v", &options).await.unwrap();
        let many = client.multi_get(&[key]).await.unwrap();
        assert_eq!(client.get(key).await.unwrap(), many[0]);
        client.delete(key).await.unwrap();
        assert_eq!(client.get(key).await.unwrap(), None);
    }
    // The cursor after the long key exceeds the length limit of a query string.
    client.put(b"\xff", "v").await.unwrap();
    let mut scan = client.scan(ScanOptions {
        page: Some(1),
        ..ScanOptions::default()
    });
    let mut count = 0;
    while scan.next().await.unwrap().is_some() {
        count += 1;
    }
    assert_eq!(count, 5);
    client.delete(&long).await.unwrap();
    assert_eq!(client.get(&long).await.unwrap(), None);
    server.stop().await;
}

#[test]
fn the_blocking_client_works() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = runtime.block_on(Running::start());
    let client = firn_client::blocking::Client::connect(&server.address.to_string()).unwrap();
    for i in 0..10 {
        client.put(format!("k{i}"), format!("{i}")).unwrap();
    }
    assert_eq!(&client.get("k3").unwrap().unwrap().value[..], b"3");
    let keys: Vec<_> = client
        .scan(ScanOptions::default().reverse().limit(2))
        .map(|e| e.unwrap().key)
        .collect();
    assert_eq!(keys, ["k9", "k8"]);
    assert!(client.namespace("none").get("k").is_err());
    drop(client);
    runtime.block_on(server.stop());
}

/// Starts a mock server that sends one of `replies` on each connection, in order. Returns its address.
async fn scripted(replies: &'static [&'static str]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        for reply in replies {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = [0; 4096];
            let _ = stream.read(&mut head).await.unwrap();
            stream.write_all(reply.as_bytes()).await.unwrap();
        }
    });
    address
}

/// A client of a mock server, whose writes have no idempotency keys.
async fn keyless(replies: &'static [&'static str]) -> Client {
    let builder = Client::builder(&scripted(replies).await);
    builder.idempotency_keys(false).build().unwrap()
}

const BUSY: &str = concat!(
    "HTTP/1.1 503 Busy\r\nconnection: close\r\nretry-after: 0\r\n\r\n",
    r#"{"type":"","title":"","status":503,"detail":"busy","code":"overloaded"}"#
);
/// A 503 from a proxy, which may have forwarded the request.
const PROXY_503: &str =
    "HTTP/1.1 503 Busy\r\nconnection: close\r\nretry-after: 0\r\ncontent-length: 0\r\n\r\n";
const VALUE: &str =
    "HTTP/1.1 200 OK\r\nconnection: close\r\netag: \"7\"\r\ncontent-length: 1\r\n\r\nx";
const DONE: &str =
    "HTTP/1.1 204 OK\r\nconnection: close\r\nkv-version: 8\r\nkv-durability: sync\r\n\r\n";

const REFUSED: &str = concat!(
    "HTTP/1.1 503 Error\r\nconnection: close\r\n\r\n",
    r#"{"type":"","title":"","status":503,"detail":"no","code":"log_poisoned"}"#
);
const OUTCOME_UNKNOWN: &str = concat!(
    "HTTP/1.1 500 Error\r\nconnection: close\r\n\r\n",
    r#"{"type":"","title":"","status":500,"detail":"perhaps","code":"outcome_unknown"}"#
);

/// Polls `call` once, and then lets its connection run. Returns its result if it has ended.
async fn step<T>(call: impl Future<Output = T>) -> Option<T> {
    let result = tokio::select! {
        biased;
        result = call => Some(result),
        () = std::future::ready(()) => None,
    };
    tokio::time::sleep(Duration::from_millis(5)).await;
    result
}

#[tokio::test]
async fn only_a_write_that_was_sent_has_an_unknown_outcome() {
    for steps_before_close in 1..6 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let client = Client::builder(&address).retries(0).build().unwrap();
        let mut put = std::pin::pin!(client.put("a", "x"));
        for _ in 0..steps_before_close {
            assert!(step(&mut put).await.is_none());
        }
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.shutdown().await.unwrap();
        tokio::time::sleep(Duration::from_millis(5)).await;
        let error = put.await.unwrap_err();
        if stream.read_to_end(&mut Vec::new()).await.unwrap() == 0 {
            assert!(matches!(error.kind, ErrorKind::Unreachable), "{error}");
        } else {
            assert!(matches!(error.kind, ErrorKind::Unknown), "{error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_safe_requests_are_retried() {
    // The server rejects the request with `Retry-After`: even writes are retried.
    let client = Client::connect(&scripted(&[BUSY, BUSY, DONE]).await).unwrap();
    assert_eq!(client.put("a", "x").await.unwrap().version, 8);
    // A proxy's 503 leaves the outcome of a write unknown; reads are retried.
    let client = keyless(&[PROXY_503, DONE]).await;
    let error = client.put("a", "x").await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Unknown), "{error}");
    let client = Client::connect(&scripted(&[PROXY_503, VALUE]).await).unwrap();
    assert_eq!(client.get("a").await.unwrap().unwrap().version, 7);
    // After a broken connection, reads are retried.
    let client = Client::connect(&scripted(&["", "HTTP/1.1 200", VALUE]).await).unwrap();
    assert_eq!(client.get("a").await.unwrap().unwrap().version, 7);
    // Writes without a key are not retried, because their outcome is unknown.
    let client = keyless(&["", DONE]).await;
    let error = client.put("a", "x").await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Unknown), "{error}");
    // `repeat_writes` retries a write, unless it has a condition that the first attempt may have invalidated.
    let client = async |replies| {
        let builder = Client::builder(&scripted(replies).await).repeat_writes(true);
        builder.idempotency_keys(false).build().unwrap()
    };
    let twice = client(&["", DONE]).await;
    assert_eq!(twice.put("a", "x").await.unwrap().version, 8);
    // If the retry is rejected, the first attempt may still have been applied.
    let twice = client(&["", REFUSED]).await;
    let error = twice.put("a", "x").await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Unknown), "{error}");
    assert!(error.to_string().contains("log_poisoned"), "{error}");
    let twice = client(&[OUTCOME_UNKNOWN, REFUSED]).await;
    let error = twice.put("a", "x").await.unwrap_err();
    assert_eq!(error.code(), Some(Code::OutcomeUnknown), "{error}");
    let error = client(&[REFUSED]).await.put("a", "x").await.unwrap_err();
    assert_eq!(error.code(), Some(Code::LogPoisoned), "{error}");
    let once = client(&["", DONE]).await;
    let options = PutOptions {
        condition: Some(Condition::Absent),
        ..PutOptions::default()
    };
    let error = once.put_with("a", "x", &options).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Unknown), "{error}");
    let checked = Batch::new().check("a", Condition::Exists).put("b", "");
    let once = client(&["", DONE]).await;
    let error = once.batch(checked).await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Unknown), "{error}");
    // No server is listening.
    let address = free_address();
    let client = Client::builder(&address).retries(1).build().unwrap();
    let error = client.put("a", "x").await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Unreachable), "{error}");
    assert_eq!(error.exit_code(), 3);
    // A server that never responds.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let client = Client::builder(&address)
        .deadline(Duration::from_millis(100))
        .build()
        .unwrap();
    assert!(matches!(
        client.get("a").await.unwrap_err().kind,
        ErrorKind::Deadline
    ));
    let client = Client::connect(&address).unwrap();
    let short_deadline = client.deadline(Duration::from_millis(100));
    assert!(matches!(
        short_deadline.get("a").await.unwrap_err().kind,
        ErrorKind::Deadline
    ));
    // Invalid addresses, then a server that does not speak HTTP.
    assert!(Client::connect("redis://x").is_err());
    assert!(Client::connect("a b").is_err());
    let client = Client::connect(&scripted(&["-ERR unknown command\r\n"]).await).unwrap();
    let error = client.put("a", "x").await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Protocol), "{error}");
    // Addresses with parts that the client would otherwise ignore.
    for address in ["https://host/path", "host:80?x=1", "http://ada:secret@host"] {
        let error = Client::connect(address).unwrap_err();
        assert!(matches!(error.kind, ErrorKind::Usage), "{error}");
        assert!(!error.to_string().contains("secret"), "{error}");
    }
    assert!(Client::connect("http://host:80/").is_ok());
}

const PROXY_502: &str = "HTTP/1.1 502 Bad Gateway\r\nserver: proxy/1\r\ncontent-type: text/html\r\n\
                    connection: close\r\ncontent-length: 15\r\n\r\n<html>no</html>";
const TOO_LARGE: &str = "HTTP/1.1 413 Too Large\r\nserver: proxy/1\r\nconnection: close\r\n\
                         content-length: 4\r\n\r\nmuch";

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_that_lost_the_server_is_a_broken_connection() {
    let client = Client::connect(&scripted(&[PROXY_502, VALUE]).await).unwrap();
    assert_eq!(client.get("a").await.unwrap().unwrap().version, 7);
    let client = keyless(&[PROXY_502, DONE]).await;
    let error = client.put("a", "x").await.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Unknown), "{error}");
    assert!(
        error
            .to_string()
            .ends_with("502 Bad Gateway (server: proxy/1)")
    );
    // A watch reconnects.
    const FEED: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n\
                        {\"op\":\"delete\",\"version\":5,\"commit\":5,\"ns\":\"default\",\"key\":\"b\"}\n";
    let client = Client::connect(&scripted(&[PROXY_502, FEED]).await).unwrap();
    let event = client.watch(WatchOptions::from(5)).next().await.unwrap();
    assert_eq!(event.version, 5);
    // A proxy's rejection is reported as a definite failure.
    let client = Client::connect(&scripted(&[TOO_LARGE]).await).unwrap();
    let error = client.put("a", "x").await.unwrap_err();
    assert_eq!((error.code(), error.exit_code()), (None, 4));
    assert!(
        error.to_string().ends_with("(server: proxy/1): much"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_and_watches_are_streams() {
    use tonic::codegen::tokio_stream::StreamExt as _;
    let server = Running::start().await;
    for key in 0..25 {
        server.client.put(format!("{key:02}"), "").await.unwrap();
    }
    let scan = server.client.scan(ScanOptions {
        page: Some(10),
        ..ScanOptions::default()
    });
    let mut stream = scan.into_stream();
    let mut count = 0;
    while let Some(entry) = stream.next().await {
        assert_eq!(entry.unwrap().key, format!("{count:02}"));
        count += 1;
    }
    assert_eq!(count, 25);
    assert!(
        stream.next().await.is_none(),
        "a finished stream must stay finished"
    );
    let changes = server.client.watch(WatchOptions::from(1)).into_stream();
    let versions: Vec<_> = changes.take(25).map(|c| c.unwrap().version).collect().await;
    assert_eq!(versions, (1..=25).collect::<Vec<_>>());
    let mut missing = server
        .client
        .namespace("none")
        .scan(ScanOptions::default())
        .into_stream();
    for _ in 0..2 {
        let error = missing.next().await.unwrap().unwrap_err();
        assert_eq!(error.exit_code(), 1);
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_says_its_type_and_whether_it_has_a_value() {
    let server = Running::start().await;
    let mut resp = firn_testkit::resp::Resp::connect(server.resp.unwrap()).await;
    resp.run(&["SET", "k", &"x".repeat(20_000)]).await;
    resp.line("APPEND k a").await;
    resp.run(&["SET", "k", ""]).await;
    resp.pipeline(&["DEL k", "HSET k f v"]).await;
    // The segmented string is gone after this.
    server.send("POST", "/v1/admin/flush", &[], b"").await;
    let types = ["string", "string", "string", "none", "hash"];
    for (keys_only, values) in [
        (false, [true, false, true, false, false]),
        (true, [false; 5]),
    ] {
        let mut watch = server.client.watch(WatchOptions {
            keys_only,
            ..WatchOptions::from(1)
        });
        for expected in types.into_iter().zip(values) {
            let typed = watch.next_typed().await.unwrap();
            let data_type = typed.data_type.as_deref().unwrap_or("none");
            assert_eq!((data_type, typed.has_value), expected);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_probe_lists_the_running_requests_of_its_client() {
    let server = Running::start().await;
    let calls_of = async |client| {
        let reply = server
            .send("GET", "/livez", &[("kv-probe", client)], b"")
            .await;
        assert!(reply.header("kv-node").is_some());
        reply.header("kv-calls").unwrap().to_owned()
    };
    let mut upload = tokio::net::TcpStream::connect(server.address)
        .await
        .unwrap();
    let head =
        b"PUT /v1/keys/a HTTP/1.1\r\nhost: localhost\r\nkv-call: ab-7\r\ncontent-length: 1\r\n\r\n";
    upload.write_all(head).await.unwrap();
    eventually("the put is listed", async || calls_of("ab").await == "7").await;
    assert_eq!(calls_of("ac").await, "");
    drop(upload);
    eventually("the put has ended", async || {
        calls_of("ab").await.is_empty()
    })
    .await;
    server.stop().await;
}
