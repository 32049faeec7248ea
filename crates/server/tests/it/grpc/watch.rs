//! The changefeed over gRPC: order, filters, progress, errors, and termination.

use std::time::Duration;

use firn_client::Batch;
use firn_server::grpc::proto::watch_event::{Change, Delete, DeleteRange, DropNamespace, Put};
use firn_server::grpc::proto::{KeyRange, WatchEvent, WatchRequest, WatchResponse};
use firn_testkit::grpc::Rpc;
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;
use prost::Message as _;
use tonic::{Code, Request, Status, Streaming};

use crate::grpc::methods::refused;
use crate::http::watch::{check_stalled_watches_give_way, server_with_a_huge_change};

const PATH: &str = "/firn.v1.KV/Watch";

struct Watch {
    stream: Streaming<bytes::Bytes>,
    progress: u64,
}

impl Watch {
    async fn open(rpc: &Rpc, message: WatchRequest) -> Result<Self, Status> {
        let request = Request::new(message.encode_to_vec().into());
        let stream = rpc.stream(PATH, request).await?;
        let mut watch = Self {
            stream,
            progress: 0,
        };
        let first = watch.message().await?.unwrap();
        assert_eq!(
            first.events,
            [],
            "the first message must carry the start version"
        );
        Ok(watch)
    }

    /// Returns the next message and checks that versions only increase.
    async fn message(&mut self) -> Result<Option<WatchResponse>, Status> {
        let next_message = tokio::time::timeout(Duration::from_secs(30), self.stream.message());
        let Some(message) = next_message.await.expect("timed out")? else {
            return Ok(None);
        };
        let message = WatchResponse::decode(message).unwrap();
        assert!(message.progress >= self.progress);
        for event in &message.events {
            assert!(event.version > self.progress && event.version <= message.progress);
        }
        self.progress = message.progress;
        Ok(Some(message))
    }

    async fn events(&mut self, count: usize) -> Vec<WatchEvent> {
        let mut events = Vec::new();
        while events.len() < count {
            events.extend(self.message().await.unwrap().unwrap().events);
        }
        assert_eq!(events.len(), count);
        events
    }
}

fn from(version: u64) -> WatchRequest {
    WatchRequest {
        from_version: Some(version),
        ..WatchRequest::default()
    }
}

fn prefix(prefix: &'static str) -> Option<KeyRange> {
    Some(KeyRange {
        prefix: Some(prefix.into()),
        ..KeyRange::default()
    })
}

fn event(version: u64, commit: u64, namespace: &str, change: Change) -> WatchEvent {
    WatchEvent {
        version,
        commit,
        more: version < commit,
        namespace: namespace.into(),
        change: Some(change),
        ..WatchEvent::default()
    }
}

fn put(key: &'static str, value: &'static str) -> Change {
    Change::Put(Put {
        key: key.into(),
        value: value.into(),
        expires_at_ms: None,
        r#type: String::new(),
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_come_in_order_filtered_and_from_any_version() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    server.client.create_namespace("x").await.unwrap();
    let everything = WatchRequest {
        all_namespaces: true,
        ..WatchRequest::default()
    };
    let mut all = Watch::open(&rpc, everything).await.unwrap();
    let batch = Batch::new()
        .put("a", "1")
        .delete("b")
        .delete_prefix("c")
        .put("d", "2");
    server.client.batch(batch).await.unwrap();
    server
        .put("/v1/ns/x/keys/a?expires_at=4000000000", b"\xff")
        .await;
    server.client.drop_namespace("x").await.unwrap();
    let expiring = Change::Put(Put {
        key: "a".into(),
        value: b"\xff"[..].into(),
        expires_at_ms: Some(4_000_000_000_000),
        r#type: String::new(),
    });
    let expected = [
        event(1, 4, "default", put("a", "1")),
        event(2, 4, "default", Change::Delete(Delete { key: "b".into() })),
        event(
            3,
            4,
            "default",
            Change::DeleteRange(DeleteRange {
                start: "c".into(),
                end: "d".into(),
            }),
        ),
        event(4, 4, "default", put("d", "2")),
        event(5, 5, "x", expiring),
        event(6, 6, "x", Change::DropNamespace(DropNamespace {})),
    ];
    assert_eq!(all.events(6).await, expected);
    assert_eq!(all.progress, 6);

    // Start in the middle of the batch, with one prefix and without values.
    let one = WatchRequest {
        range: prefix("d"),
        keys_only: true,
        ..from(2)
    };
    let mut one = Watch::open(&rpc, one).await.unwrap();
    assert_eq!(one.events(1).await, [event(4, 4, "default", put("d", ""))]);
    drop((all, one, rpc));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn filtered_changes_are_reported_as_progress() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    let request = WatchRequest {
        range: prefix("quiet"),
        heartbeat_ms: Some(100),
        ..from(1)
    };
    let mut watch = Watch::open(&rpc, request.clone()).await.unwrap();
    let busy = async {
        for key in 0..u64::MAX {
            server.client.put(key.to_string(), "").await.unwrap();
        }
    };
    // The watch receives progress messages even while other keys are written continuously.
    let received = async {
        while watch.progress < 10 {
            assert_eq!(watch.message().await.unwrap().unwrap().events, []);
        }
    };
    tokio::select! {
        () = busy => unreachable!(),
        () = received => {}
    }
    let request = WatchRequest {
        from_version: Some(watch.progress + 1),
        ..request
    };
    let mut later = Watch::open(&rpc, request).await.unwrap();
    server.client.put("quiet", "1").await.unwrap();
    for watch in [&mut watch, &mut later] {
        while watch.message().await.unwrap().unwrap().events.is_empty() {}
    }
    drop((watch, later, rpc));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_watch_frees_its_place_without_a_heartbeat() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    let request = WatchRequest {
        heartbeat_ms: Some(300_000),
        token: "1".into(),
        ..WatchRequest::default()
    };
    let watch = Watch::open(&rpc, request).await.unwrap();
    assert_eq!(server.metric("firn_watches").await, 1);
    drop(watch);
    eventually("the watch has ended", async || {
        server.metric("firn_watches").await == 0
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_watches_are_refused() {
    let server = Running::start_with(|config| {
        config.memory_bytes = 8 << 20;
        config.changefeed_bytes = 0;
        config.limits.watches = 1;
    })
    .await;
    let rpc = Rpc::to(&server).await;
    let wrong = Code::InvalidArgument;
    for (request, field) in [
        (from(9), ""),
        (
            WatchRequest {
                all_namespaces: true,
                namespace: "default".into(),
                ..from(1)
            },
            "all_namespaces",
        ),
        (
            WatchRequest {
                heartbeat_ms: Some(99),
                ..from(1)
            },
            "heartbeat_ms",
        ),
        (
            WatchRequest {
                heartbeat_ms: Some(u64::MAX),
                ..from(1)
            },
            "heartbeat_ms",
        ),
        (
            WatchRequest {
                range: Some(KeyRange {
                    include_end: false,
                    start: Some("b".into()),
                    end: Some("b".into()),
                    prefix: None,
                }),
                ..from(1)
            },
            "range",
        ),
    ] {
        let outcome = Watch::open(&rpc, request).await.map(|_| ());
        let details = refused(outcome, wrong, "invalid_argument");
        assert_eq!(
            details.bad_request().unwrap().field_violations[0].field,
            field
        );
    }
    let large = WatchRequest {
        range: Some(KeyRange {
            start: Some(vec![1; 70_000].into()),
            ..KeyRange::default()
        }),
        ..from(1)
    };
    refused(
        Watch::open(&rpc, large).await.map(|_| ()),
        wrong,
        "key_too_large",
    );
    let missing_namespace = WatchRequest {
        namespace: "nowhere".into(),
        ..from(1)
    };
    let outcome = Watch::open(&rpc, missing_namespace).await.map(|_| ());
    refused(outcome, Code::NotFound, "namespace_not_found");
    let broken = rpc.stream(PATH, Request::new(b"\x0a\xff"[..].into())).await;
    refused(broken.map(drop), wrong, "invalid_encoding");

    for _ in 0..4 {
        server.put("/v1/keys/large", &vec![b'x'; 900 << 10]).await;
        server.client.flush().await.unwrap();
    }
    let outcome = Watch::open(&rpc, from(1)).await.map(|_| ());
    let details = refused(outcome, Code::OutOfRange, "version_too_old");
    let oldest = &details.error_info().unwrap().metadata["oldest_version"];
    let open = Watch::open(&rpc, from(oldest.parse().unwrap()))
        .await
        .unwrap();

    let outcome = Watch::open(&rpc, from(5)).await.map(|_| ());
    let details = refused(outcome, Code::ResourceExhausted, "overloaded");
    assert_eq!(details.error_info().unwrap().metadata["limit"], "1");
    // Closing a watch frees its slot.
    drop(open);
    while server.metric("firn_watches").await > 0 {
        tokio::task::yield_now().await;
    }
    let page = server.get("/metrics").await;
    let counted = r#"firn_requests_total{proto="grpc",op="watch",code="ok"} 1"#;
    assert!(page.text().contains(counted), "{}", page.text());
    drop(rpc);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_server_reports_its_progress() {
    let server =
        Running::start_with(|config| config.drain_timeout = Duration::from_secs(600)).await;
    let rpc = Rpc::to(&server).await;
    let mut watch = Watch::open(&rpc, from(1)).await.unwrap();
    server.client.put("a", "1").await.unwrap();
    assert_eq!(
        watch.events(1).await,
        [event(1, 1, "default", put("a", "1"))]
    );
    let (server_task, _dir) = server.begin_stop();
    let last = watch.message().await.unwrap().unwrap();
    assert_eq!((last.progress, last.events.len()), (1, 0));
    let outcome = watch.message().await;
    refused(outcome, Code::Unavailable, "shutting_down");
    server_task.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn deadlines_end_a_watch() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    let mut request = Request::new(from(1).encode_to_vec().into());
    let timeout = "200m".parse().unwrap();
    request.metadata_mut().insert("grpc-timeout", timeout);
    let mut stream = rpc.stream(PATH, request).await.unwrap();
    assert!(stream.message().await.unwrap().is_some());
    // The client's own timer may fire first.
    let code = stream.message().await.unwrap_err().code();
    assert!(
        matches!(code, Code::DeadlineExceeded | Code::Cancelled),
        "{code}"
    );
    drop((stream, rpc));
    // The deadline is the client's choice, and no fault of the server.
    firn_testkit::wait::eventually("the watch is counted", async || {
        let page = server.get("/metrics").await;
        page.text().contains(r#"op="watch",code="ok""#)
    })
    .await;
    server.stop().await;
}

/// The server ends the watch of a client that does not read, instead of waiting for it.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_does_not_read_is_disconnected() {
    let server =
        Running::start_with(|config| config.write_timeout = Duration::from_millis(300)).await;
    let rpc = Rpc::to(&server).await;
    let value = vec![b'x'; 1 << 20];
    let slow = rpc.stream(PATH, Request::new(from(1).encode_to_vec().into()));
    let slow = slow.await.unwrap();
    for key in 0..16 {
        server.put(&format!("/v1/keys/{key}"), &value).await;
    }
    let watch_closed = async {
        while server.metric("firn_watches").await > 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), watch_closed)
        .await
        .unwrap();
    // A new watch resumes from the requested version.
    let mut watch = Watch::open(&rpc, from(2)).await.unwrap();
    assert_eq!(watch.events(15).await.len(), 15);
    drop((slow, watch, rpc));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_change_counts_against_the_budget_until_it_is_read() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    for _ in 0..8 {
        server.client.put("k", vec![7; 2 << 20]).await.unwrap();
    }
    let budget = server.service.store().budget();
    let mut watch = Watch::open(&rpc, from(1)).await.unwrap();
    eventually("a change counts", async || budget.used_bytes() >= 4 << 20).await;
    watch.events(8).await;
    eventually("the memory is released", async || budget.used_bytes() == 0).await;
    drop((watch, rpc));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn stalled_watches_are_reset_when_another_needs_their_memory() {
    let server = server_with_a_huge_change().await;
    let mut stalled = Vec::new();
    for _ in 0..2 {
        let rpc = Rpc::to(&server).await;
        let request = Request::new(from(1).encode_to_vec().into());
        stalled.push(rpc.stream(PATH, request).await.unwrap());
    }
    check_stalled_watches_give_way(&server).await;
    drop(stalled);
    server.stop().await;
}
