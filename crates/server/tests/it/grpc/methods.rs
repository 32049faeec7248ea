//! The gRPC API: every method and error, streams that end early, deadlines, and draining.

use std::time::Duration;

use bytes::Bytes;
use firn_server::grpc::proto::batch_request::{Check, Delete, Op, Put, op, put};
use firn_server::grpc::proto::put_request::Expiry;
use firn_server::grpc::proto::*;
use firn_testkit::grpc::{Raw, Rpc, get_of, put_of};
use firn_testkit::server::Running;
use http::uri::PathAndQuery;
use prost::Message;
use tonic::codegen::tokio_stream;
use tonic::{Code, Request, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_types::StatusExt as _;

fn condition(kind: condition::Kind) -> Option<Condition> {
    Some(Condition { kind: Some(kind) })
}

fn bounds(start: &'static str, end: &'static str) -> Option<KeyRange> {
    Some(KeyRange {
        include_end: false,
        start: Some(start.into()),
        end: Some(end.into()),
        prefix: None,
    })
}

/// Checks the status and error code of a failed call and returns its details.
#[track_caller]
pub(crate) fn refused<T: std::fmt::Debug>(
    outcome: Result<T, Status>,
    code: Code,
    reason: &str,
) -> tonic_types::ErrorDetails {
    let status = outcome.unwrap_err();
    assert_eq!(status.code(), code, "{status:?}");
    assert!(!status.message().is_empty());
    let details = status.get_error_details();
    let info = details.error_info().unwrap_or_else(|| panic!("{status:?}"));
    assert_eq!((&*info.reason, &*info.domain), (reason, "firn"));
    assert_eq!(status.metadata().get("firn-code").unwrap(), reason);
    details
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_and_http_see_the_same_values() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    let key = b"\x00\xff/any \r\n bytes";
    let version = rpc.put(key, b"value\x00\xfe").await;
    let found = rpc.get(key).await.unwrap();
    assert_eq!(
        (&*found.value, found.version),
        (&b"value\x00\xfe"[..], version)
    );
    assert_eq!(found.expires_at_ms, None);
    let over_http = server.client.get(key).await.unwrap().unwrap();
    assert_eq!(
        (&*over_http.value, over_http.version),
        (&found.value[..], version)
    );

    let delete = DeleteRequest {
        key: Bytes::from_static(key),
        durability: Durability::Buffered.into(),
        ..DeleteRequest::default()
    };
    let gone: DeleteResponse = rpc
        .call("/firn.v1.KV/Delete", delete.clone())
        .await
        .unwrap();
    assert!(gone.version > version);
    assert_eq!(gone.durability(), Durability::Buffered);
    refused(rpc.get(key).await, Code::NotFound, "not_found");
    // Deleting a missing key succeeds.
    let _: DeleteResponse = rpc.call("/firn.v1.KV/Delete", delete).await.unwrap();
    // Empty keys and values are valid.
    rpc.put(b"", b"").await;
    assert_eq!(rpc.get(b"").await.unwrap().value, "");

    let page = server.get("/metrics").await;
    let counted = r#"firn_requests_total{proto="grpc",op="get",code="not_found"} 1"#;
    assert!(page.text().contains(counted), "{}", page.text());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_value_round_trips() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    let value: Vec<u8> = (0..20 << 20).map(|i: u32| (i >> 3) as u8).collect();
    rpc.put(b"large", &value).await;
    assert!(rpc.get(b"large").await.unwrap().value == value);
    let (entries, _) = rpc.range(RangeRequest::default()).await.unwrap();
    assert!(entries.len() == 1 && entries[0].value == value);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conditions_and_expiry() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    let put = async |condition, expiry| -> Result<PutResponse, Status> {
        let request = PutRequest {
            condition,
            expiry,
            ..put_of(b"k", b"v")
        };
        rpc.call("/firn.v1.KV/Put", request).await
    };
    let exists = condition(condition::Kind::Exists(true));
    let details = refused(
        put(exists, None).await,
        Code::FailedPrecondition,
        "condition_failed",
    );
    assert!(
        !details
            .error_info()
            .unwrap()
            .metadata
            .contains_key("version")
    );
    let absent = condition(condition::Kind::Absent(true));
    let first = put(absent, None).await.unwrap();
    let details = refused(
        put(absent, None).await,
        Code::FailedPrecondition,
        "condition_failed",
    );
    let now = &details.error_info().unwrap().metadata["version"];
    assert_eq!(*now, first.version.to_string());
    let same = condition(condition::Kind::Version(first.version));
    let second = put(same, Some(Expiry::TtlMs(3_600_000))).await.unwrap();
    assert!(put(same, None).await.is_err());
    let expires = rpc.get(b"k").await.unwrap().expires_at_ms.unwrap();
    assert!(expires > 1_700_000_000_000);
    let at = Some(Expiry::ExpiresAtMs(4_000_000_000_123));
    let same = condition(condition::Kind::Version(second.version));
    put(same, at).await.unwrap();
    let found = rpc.get(b"k").await.unwrap();
    assert_eq!(found.expires_at_ms, Some(4_000_000_000_123));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_are_all_or_nothing() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    let _: CreateNamespaceResponse = rpc
        .call(
            "/firn.v1.Namespaces/Create",
            CreateNamespaceRequest { name: "n".into() },
        )
        .await
        .unwrap();
    let of = |kind| Op {
        kind: Some(kind),
        ..Op::default()
    };
    let put = |key: &'static str| {
        of(op::Kind::Put(Put {
            r#type: String::new(),
            key: key.into(),
            value: "v".into(),
            expiry: None,
        }))
    };
    let batch = async |ops| -> Result<BatchResponse, Status> {
        let request = BatchRequest {
            ops,
            ..BatchRequest::default()
        };
        rpc.call("/firn.v1.KV/Batch", request).await
    };
    let check = Op {
        condition: condition(condition::Kind::Absent(true)),
        ..of(op::Kind::Check(Check { key: "x".into() }))
    };
    let other_namespace = Op {
        namespace: "n".into(),
        ..put("there")
    };
    let delete = of(op::Kind::Delete(Delete { key: "b".into() }));
    let expiring = of(op::Kind::Put(Put {
        r#type: String::new(),
        key: "e".into(),
        value: "v".into(),
        expiry: Some(put::Expiry::TtlMs(60_000)),
    }));
    let ops = vec![
        put("a"),
        put("b"),
        check.clone(),
        other_namespace,
        delete,
        expiring,
    ];
    let done = batch(ops).await.unwrap();
    assert_eq!(done.versions.len(), 6);
    assert_eq!(done.versions[2], 0);
    assert!(done.versions[1] > done.versions[0]);
    assert_eq!(done.durability(), Durability::Sync);
    let keys = MultiGetRequest {
        keys: vec!["a".into(), "b".into(), "e".into(), "there".into()],
        ..MultiGetRequest::default()
    };
    let found: MultiGetResponse = rpc.call("/firn.v1.KV/MultiGet", keys).await.unwrap();
    let exists: Vec<_> = found.found.iter().map(|f| f.entry.is_some()).collect();
    assert_eq!(exists, [true, false, true, false]);
    assert_eq!(found.found[0].entry.as_ref().unwrap().key, "a");
    let in_namespace = GetRequest {
        namespace: "n".into(),
        ..get_of(b"there")
    };
    let _: GetResponse = rpc.call("/firn.v1.KV/Get", in_namespace).await.unwrap();

    // The second operation's condition fails, so the first is not applied either.
    let failing = Op {
        condition: condition(condition::Kind::Version(1 << 60)),
        ..put("a")
    };
    let details = refused(
        batch(vec![put("new"), failing]).await,
        Code::FailedPrecondition,
        "condition_failed",
    );
    assert_eq!(details.error_info().unwrap().metadata["index"], "1");
    refused(rpc.get(b"new").await, Code::NotFound, "not_found");

    let bad: &[(Op, &str)] = &[
        (Op::default(), "kind"),
        (of(op::Kind::Check(Check::default())), "a check needs"),
        (
            of(op::Kind::DeleteRange(KeyRange::default())),
            "is required",
        ),
        (
            Op {
                condition: condition(condition::Kind::Exists(true)),
                ..of(op::Kind::DeleteRange(bounds("a", "b").unwrap()))
            },
            "takes no condition",
        ),
        (
            of(op::Kind::DeleteRange(bounds("b", "a").unwrap())),
            "not before",
        ),
        (
            Op {
                condition: Some(Condition::default()),
                ..put("a")
            },
            "one of absent",
        ),
    ];
    for (op, part) in bad {
        let outcome = batch(vec![put("a"), op.clone()]).await;
        assert!(outcome.as_ref().unwrap_err().message().contains(part));
        let details = refused(outcome, Code::InvalidArgument, "invalid_argument");
        let violation = &details.bad_request().unwrap().field_violations[0];
        assert_eq!(violation.field, "[1]");
    }
    refused(
        batch(vec![]).await,
        Code::InvalidArgument,
        "invalid_argument",
    );
    assert_eq!(batch(vec![check]).await.unwrap().versions, [0]);
    let missing_namespace = Op {
        namespace: "nowhere".into(),
        ..put("a")
    };
    refused(
        batch(vec![missing_namespace]).await,
        Code::NotFound,
        "namespace_not_found",
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_are_paged_and_streamed_in_both_directions() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    for i in 0..100 {
        rpc.put(format!("k{i:02}").as_bytes(), &vec![i; 4_000])
            .await;
    }
    let all = RangeRequest::default();
    let (entries, cursor) = rpc.range(all.clone()).await.unwrap();
    assert_eq!((entries.len(), &*cursor), (100, ""));
    assert!(entries.is_sorted_by(|a, b| a.key < b.key && a.version < b.version));
    assert!(entries.iter().all(|e| e.value.len() == 4_000));

    for reverse in [false, true] {
        let mut request = RangeRequest {
            range: bounds("k10", "k20"),
            reverse,
            keys_only: true,
            limit: Some(4),
            ..all.clone()
        };
        let (mut keys, mut pages) = (Vec::new(), 0);
        loop {
            let (entries, cursor) = rpc.range(request.clone()).await.unwrap();
            assert!(entries.iter().all(|e| e.value.is_empty()));
            keys.extend(
                entries
                    .into_iter()
                    .map(|e| String::from_utf8(e.key.into()).unwrap()),
            );
            pages += 1;
            if cursor.is_empty() {
                break;
            }
            request.cursor = cursor;
        }
        let mut expected: Vec<_> = (10..20).map(|i| format!("k{i}")).collect();
        if reverse {
            expected.reverse();
        }
        assert_eq!((keys, pages), (expected, 3));
    }
    let small_page = RangeRequest {
        max_bytes: Some(10_000),
        ..all.clone()
    };
    let (entries, cursor) = rpc.range(small_page).await.unwrap();
    assert_eq!(entries.len(), 2);
    // A cursor is valid only for the query that returned it.
    let foreign = RangeRequest {
        cursor,
        reverse: true,
        ..all.clone()
    };
    refused(
        rpc.range(foreign).await,
        Code::InvalidArgument,
        "invalid_cursor",
    );
    let none = RangeRequest {
        limit: Some(0),
        ..all.clone()
    };
    refused(
        rpc.range(none).await,
        Code::InvalidArgument,
        "invalid_argument",
    );
    let empty = RangeRequest {
        range: bounds("x", "a"),
        ..all.clone()
    };
    assert_eq!(rpc.range(empty).await.unwrap().0, []);
    let missing_namespace = RangeRequest {
        namespace: "nowhere".into(),
        ..all.clone()
    };
    refused(
        rpc.range(missing_namespace).await,
        Code::NotFound,
        "namespace_not_found",
    );

    let delete = async |range, everything| -> Result<DeleteRangeResponse, Status> {
        let request = DeleteRangeRequest {
            range,
            all: everything,
            ..DeleteRangeRequest::default()
        };
        rpc.call("/firn.v1.KV/DeleteRange", request).await
    };
    for (range, everything) in [
        (None, false),
        (bounds("a", "b"), true),
        (bounds("b", "a"), false),
    ] {
        let outcome = delete(range, everything).await;
        refused(outcome, Code::InvalidArgument, "invalid_argument");
    }
    let prefix = KeyRange {
        prefix: Some("k0".into()),
        ..KeyRange::default()
    };
    assert!(delete(Some(prefix), false).await.unwrap().version > 0);
    assert_eq!(rpc.range(all.clone()).await.unwrap().0.len(), 90);
    delete(None, true).await.unwrap();
    assert_eq!(rpc.range(all).await.unwrap().0, []);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn namespaces_and_administration() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    let create = CreateNamespaceRequest { name: "app".into() };
    let path = "/firn.v1.Namespaces/Create";
    let created: CreateNamespaceResponse = rpc.call(path, create.clone()).await.unwrap();
    let again: CreateNamespaceResponse = rpc.call(path, create).await.unwrap();
    assert_eq!((created.created, again.created), (true, false));
    let nameless: Result<CreateNamespaceResponse, _> =
        rpc.call(path, CreateNamespaceRequest::default()).await;
    refused(nameless, Code::InvalidArgument, "invalid_argument");
    let list: ListNamespacesResponse = rpc
        .call("/firn.v1.Namespaces/List", ListNamespacesRequest {})
        .await
        .unwrap();
    let names: Vec<_> = list.namespaces.into_iter().map(|ns| ns.name).collect();
    assert_eq!(names, ["app", "default"]);
    let request = GetNamespaceRequest { name: "app".into() };
    let path = "/firn.v1.Namespaces/Get";
    let info: Namespace = rpc.call(path, request.clone()).await.unwrap();
    assert_eq!(info.name, "app");
    let drop = DropNamespaceRequest { name: "app".into() };
    let _: DropNamespaceResponse = rpc.call("/firn.v1.Namespaces/Drop", drop).await.unwrap();
    let gone: Result<Namespace, _> = rpc.call(path, request).await;
    refused(gone, Code::NotFound, "namespace_not_found");

    rpc.put(b"a", b"1").await;
    let _: FlushResponse = rpc
        .call("/firn.v1.Admin/Flush", FlushRequest {})
        .await
        .unwrap();
    let path = "/firn.v1.Admin/Compact";
    let _: CompactResponse = rpc.call(path, CompactRequest::default()).await.unwrap();
    let reversed = CompactRequest {
        range: bounds("b", "a"),
        ..CompactRequest::default()
    };
    let outcome: Result<CompactResponse, _> = rpc.call(path, reversed).await;
    refused(outcome, Code::InvalidArgument, "invalid_argument");
    let name = CheckpointRequest { name: "c1".into() };
    let path = "/firn.v1.Admin/Checkpoint";
    let created: CheckpointResponse = rpc.call(path, name.clone()).await.unwrap();
    assert!(created.path.ends_with("/c1"), "{}", created.path);
    let again: Result<CheckpointResponse, _> = rpc.call(path, name).await;
    refused(again, Code::AlreadyExists, "checkpoint_exists");
    let report: VerifyResponse = rpc
        .call("/firn.v1.Admin/Verify", VerifyRequest {})
        .await
        .unwrap();
    assert!(report.clean && report.files > 0 && report.problems.is_empty());
    let stats: StatsResponse = rpc
        .call("/firn.v1.Admin/Stats", StatsRequest {})
        .await
        .unwrap();
    assert_eq!(stats.connections, 1);
    assert!(stats.last_version >= 1 && stats.memory.contains_key("budget"));
    assert!(!stats.levels.is_empty() && stats.counters["flushes"] >= 1);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_and_unknown_requests_are_client_errors() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    // Garbage, a name that is not UTF-8, wrong lengths, and an unterminated group.
    for bytes in [
        &b"\xff\xff\xff\xff"[..],
        b"\x0a\x02\xff\xfe",
        b"\x12\x7fabc",
        b"\x0b",
        b"\x12\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    ] {
        for path in [
            "/firn.v1.KV/Get",
            "/firn.v1.KV/Batch",
            "/firn.v1.Admin/Compact",
        ] {
            let request = Request::new(Bytes::copy_from_slice(bytes));
            let outcome = rpc.raw(path, request).await;
            refused(outcome, Code::InvalidArgument, "invalid_encoding");
        }
        let request = Request::new(Bytes::copy_from_slice(bytes));
        let outcome = rpc.stream("/firn.v1.KV/Range", request).await;
        refused(outcome.map(drop), Code::InvalidArgument, "invalid_encoding");
    }
    for path in ["/firn.v1.KV/Nonsense", "/firn.v2.KV/Get", "/", "/v1/keys/a"] {
        let outcome = rpc.raw(path, Request::new(Bytes::new())).await;
        refused(outcome, Code::Unimplemented, "route_not_found");
    }
    let get = |consistency| GetRequest {
        consistency,
        ..get_of(b"k")
    };
    let path = "/firn.v1.KV/Get";
    let outcome: Result<GetResponse, _> = rpc.call(path, get(9)).await;
    let details = refused(outcome, Code::InvalidArgument, "invalid_argument");
    let violation = &details.bad_request().unwrap().field_violations[0];
    assert_eq!(violation.field, "consistency");
    for consistency in 0..4 {
        let outcome: Result<GetResponse, _> = rpc.call(path, get(consistency)).await;
        refused(outcome, Code::NotFound, "not_found");
    }
    let put = |change: &dyn Fn(&mut PutRequest)| {
        let mut message = put_of(b"k", b"v");
        change(&mut message);
        message
    };
    let false_ = condition(condition::Kind::Absent(false));
    for (message, field) in [
        (put(&|p| p.durability = 7), "durability"),
        (put(&|p| p.durability = -1), "durability"),
        (put(&|p| p.condition = false_), "condition"),
        (put(&|p| p.expiry = Some(Expiry::TtlMs(0))), "ttl_ms"),
        (put(&|p| p.expiry = Some(Expiry::TtlMs(u64::MAX))), "ttl_ms"),
        (
            put(&|p| p.expiry = Some(Expiry::ExpiresAtMs(u64::MAX))),
            "expires_at_ms",
        ),
    ] {
        let outcome: Result<PutResponse, _> = rpc.call("/firn.v1.KV/Put", message).await;
        let details = refused(outcome, Code::InvalidArgument, "invalid_argument");
        let violation = &details.bad_request().unwrap().field_violations[0];
        assert_eq!(violation.field, field);
    }
    let absent = DeleteRequest {
        condition: condition(condition::Kind::Absent(true)),
        ..DeleteRequest::default()
    };
    let outcome: Result<DeleteResponse, _> = rpc.call("/firn.v1.KV/Delete", absent).await;
    refused(outcome, Code::InvalidArgument, "invalid_argument");
    // A compression that the server does not support.
    let mut compressed = Request::new(Bytes::new());
    compressed
        .metadata_mut()
        .insert("grpc-encoding", "gzip".parse().unwrap());
    let outcome = rpc.raw("/firn.v1.KV/Get", compressed).await;
    assert_eq!(outcome.unwrap_err().code(), Code::Unimplemented);
    let mut invalid_deadline = Request::new(Bytes::new());
    invalid_deadline
        .metadata_mut()
        .insert("grpc-timeout", "soon".parse().unwrap());
    let outcome = rpc.raw("/firn.v1.KV/Get", invalid_deadline).await;
    refused(outcome, Code::InvalidArgument, "invalid_argument");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_its_client_leaves_is_freed() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    for i in 0..24_u8 {
        rpc.put(&[i], &vec![i; 1 << 20]).await;
    }
    let mut stream = rpc
        .stream("/firn.v1.KV/Range", Request::new(Bytes::new()))
        .await
        .unwrap();
    assert!(stream.message().await.unwrap().is_some());
    assert_eq!(server.metric("firn_requests_in_flight").await, 2);
    drop(stream);
    let freed = async {
        // The metrics request counts as one in flight.
        while server.metric("firn_requests_in_flight").await > 1 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), freed)
        .await
        .unwrap();
    let page = server.get("/metrics").await;
    let counted = r#"firn_requests_total{proto="grpc",op="range",code="cancelled"} 1"#;
    assert!(page.text().contains(counted), "{}", page.text());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deadlines_apply_before_and_during_a_reply() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    // The request message never arrives.
    let mut grpc = rpc.client();
    let mut request = Request::new(tokio_stream::pending::<Bytes>());
    request
        .metadata_mut()
        .insert("grpc-timeout", "20m".parse().unwrap());
    let path = PathAndQuery::from_static("/firn.v1.KV/Put");
    let outcome = grpc.client_streaming(request, path, Raw).await;
    // The client's own timer may fire first.
    assert!(matches!(
        outcome.unwrap_err().code(),
        Code::DeadlineExceeded | Code::Cancelled
    ));

    // The client stops reading until its deadline has passed.
    for i in 0..24_u8 {
        rpc.put(&[i], &vec![i; 1 << 20]).await;
    }
    // On a busy machine the deadline can pass before the stream opens. Retry with a later one.
    let mut millis = 250;
    let mut stream = loop {
        let mut request = Request::new(Bytes::new());
        let timeout = format!("{millis}m").parse().unwrap();
        request.metadata_mut().insert("grpc-timeout", timeout);
        match rpc.stream("/firn.v1.KV/Range", request).await {
            Ok(stream) => break stream,
            Err(status) => assert!(millis < 30_000, "{status:?}"),
        }
        millis *= 2;
    };
    // The server set its deadline before it responded, so the deadline has passed after this.
    tokio::time::sleep(Duration::from_millis(millis + 10)).await;
    let outcome = loop {
        match stream.message().await {
            Ok(Some(_)) => {}
            other => break other,
        }
    };
    refused(outcome, Code::DeadlineExceeded, "deadline_exceeded");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_loopback_host_names_are_served_without_authentication() {
    let server = Running::start().await;
    let mut rpc = Rpc::to(&server).await;
    rpc.origin = "http://evil.example".parse().unwrap();
    refused(
        rpc.get(b"a").await,
        Code::PermissionDenied,
        "foreign_origin",
    );
    drop(rpc);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn health_is_reported_and_watched_until_the_server_stops() {
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    let check = async |service: &str| -> Result<HealthCheckResponse, Status> {
        let service = service.into();
        rpc.call(
            "/grpc.health.v1.Health/Check",
            HealthCheckRequest { service },
        )
        .await
    };
    for name in ["", "firn.v1.KV", "firn.v1.Admin"] {
        assert_eq!(check(name).await.unwrap().status(), ServingStatus::Serving);
    }
    let unknown = check("nonsense").await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);
    let watch = Request::new(Bytes::new());
    let mut watch = rpc
        .stream("/grpc.health.v1.Health/Watch", watch)
        .await
        .unwrap();
    let read = |bytes: Option<Bytes>| {
        HealthCheckResponse::decode(bytes.unwrap())
            .unwrap()
            .status()
    };
    let first = watch.message().await.unwrap();
    assert_eq!(read(first), ServingStatus::Serving);

    // A range request that is in flight at shutdown completes.
    for i in 0..24_u8 {
        rpc.put(&[i], &vec![i; 1 << 20]).await;
    }
    let range = Request::new(Bytes::new());
    let mut range = rpc.stream("/firn.v1.KV/Range", range).await.unwrap();
    assert!(range.message().await.unwrap().is_some());
    let (server_task, _dir) = server.begin_stop();
    let last = watch.message().await.unwrap();
    assert_eq!(read(last), ServingStatus::NotServing);
    assert!(watch.message().await.unwrap().is_none());
    assert!(!server_task.is_finished());
    let mut messages = 1;
    while range.message().await.unwrap().is_some() {
        messages += 1;
    }
    assert_eq!(messages, 24);
    server_task.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_lists_the_services() {
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};
    let server = Running::start().await;
    let rpc = Rpc::to(&server).await;
    for version in ["v1", "v1alpha"] {
        let request_of = |request| ServerReflectionRequest {
            host: String::new(),
            message_request: Some(request),
        };
        let message = [
            request_of(MessageRequest::ListServices(String::new())),
            request_of(MessageRequest::FileContainingSymbol("firn.v1.KV".into())),
            request_of(MessageRequest::FileContainingSymbol(
                "firn.v1.Nonsense".into(),
            )),
        ];
        let message = message.map(|request| Bytes::from(request.encode_to_vec()));
        let mut grpc = rpc.client();
        let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
        let path = PathAndQuery::try_from(path).unwrap();
        let requests = Request::new(tokio_stream::iter(message));
        let mut replies = grpc
            .streaming(requests, path, Raw)
            .await
            .unwrap()
            .into_inner();
        let mut next = async || {
            let bytes = replies.message().await.unwrap().unwrap();
            let reply = ServerReflectionResponse::decode(bytes).unwrap();
            reply.message_response.unwrap()
        };
        let MessageResponse::ListServicesResponse(list) = next().await else {
            panic!("no list");
        };
        let names: Vec<_> = list.service.iter().map(|s| &*s.name).collect();
        for name in [
            "firn.v1.KV",
            "firn.v1.Namespaces",
            "firn.v1.Admin",
            "grpc.health.v1.Health",
        ] {
            assert!(names.contains(&name), "{names:?}");
        }
        let MessageResponse::FileDescriptorResponse(files) = next().await else {
            panic!("no file");
        };
        assert!(!files.file_descriptor_proto.is_empty());
    }
    server.stop().await;
}

/// Arbitrary bytes sent to any method get a response or an error with a reason, and the server keeps running.
#[test]
fn any_bytes_are_answered() {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, TestRunner};
    const METHODS: &[&str] = &[
        "/firn.v1.KV/Get",
        "/firn.v1.KV/Put",
        "/firn.v1.KV/Delete",
        "/firn.v1.KV/MultiGet",
        "/firn.v1.KV/Batch",
        "/firn.v1.KV/DeleteRange",
        "/firn.v1.Namespaces/Get",
        "/firn.v1.Admin/Compact",
    ];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = runtime.block_on(Running::start());
    let rpc = runtime.block_on(Rpc::to(&server));
    // Generate plausible tags and lengths, so that decoding gets past the first byte.
    let field = (1..9_u8, 0..6_u8, prop::collection::vec(any::<u8>(), 0..6));
    let field = field.prop_map(|(number, kind, bytes)| {
        let head = [number << 3 | kind, bytes.len() as u8];
        [&head[..], &bytes].concat()
    });
    let message = prop_oneof![
        prop::collection::vec(any::<u8>(), 0..40),
        prop::collection::vec(field, 0..6).prop_map(|fields| fields.concat()),
    ];
    let mut runner = TestRunner::new(Config {
        cases: 300,
        failure_persistence: None,
        ..Config::default()
    });
    let outcome = runner.run(&(0..METHODS.len(), message), |(method, message)| {
        let request = Request::new(Bytes::from(message));
        if let Err(status) = runtime.block_on(rpc.raw(METHODS[method], request)) {
            prop_assert!(status.metadata().contains_key("firn-code"), "{:?}", status);
            prop_assert!(!matches!(status.code(), Code::Internal | Code::Unknown));
        }
        Ok(())
    });
    outcome.unwrap();
    runtime.block_on(server.stop());
}
