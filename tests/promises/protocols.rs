//! The five operations over gRPC and the Redis protocol. `manual::readme` has them over HTTP.

use firn_server::grpc::proto::batch_request::{Op, Put, op};
use firn_server::grpc::proto::{
    BatchRequest, BatchResponse, DeleteRequest, DeleteResponse, KeyRange, RangeRequest,
};
use firn_testkit::grpc::Rpc;
use firn_testkit::resp::{Reply, bulk, ok};

use crate::single::Single;

fn put_op(key: &'static str, value: &'static str) -> Op {
    let put = Put {
        key: key.into(),
        value: value.into(),
        ..Put::default()
    };
    Op {
        kind: Some(op::Kind::Put(put)),
        ..Op::default()
    }
}

#[tokio::test]
async fn grpc_has_the_five_operations() {
    let server = Single::start(&[]);
    let rpc = Rpc::at(&format!("http://{}", server.node.http)).await;
    rpc.put(b"a", b"1").await;
    assert_eq!(rpc.get(b"a").await.unwrap().value, "1");

    let batch = BatchRequest {
        ops: vec![put_op("c", "3"), put_op("b", "2")],
        ..BatchRequest::default()
    };
    rpc.call::<BatchResponse>("/firn.v1.KV/Batch", batch)
        .await
        .unwrap();
    let bounds = KeyRange {
        start: Some("a".into()),
        end: Some("c".into()),
        ..KeyRange::default()
    };
    let range = RangeRequest {
        range: Some(bounds),
        ..RangeRequest::default()
    };
    let (entries, _) = rpc.range(range).await.unwrap();
    assert_eq!(
        Vec::from_iter(entries.iter().map(|entry| &entry.key)),
        ["a", "b"]
    );

    let delete = DeleteRequest {
        key: "a".into(),
        ..DeleteRequest::default()
    };
    rpc.call::<DeleteResponse>("/firn.v1.KV/Delete", delete)
        .await
        .unwrap();
    assert_eq!(server.http("GET", "/v1/keys/a", "").status, 404);
    assert_eq!(server.http("GET", "/v1/keys/c", "").text(), "3");
}

#[tokio::test]
async fn the_redis_protocol_has_the_five_operations_in_both_versions() {
    for version in ["2", "3"] {
        let server = Single::start(&[]);
        let mut redis = server.redis().await;
        let hello = redis.run(&["HELLO", version]).await;
        assert_eq!(matches!(hello, Reply::Map(_)), version == "3", "{hello:?}");
        assert_eq!(redis.line("SET a 1").await, ok());
        assert_eq!(redis.line("GET a").await, bulk("1"));

        let replies = redis
            .pipeline(&["MULTI", "SET c 3", "SET b 2", "EXEC"])
            .await;
        assert_eq!(replies[3].items(), [ok(), ok()]);
        assert_eq!(
            redis.line("KEYS [a-b]").await.items(),
            [bulk("a"), bulk("b")]
        );

        assert_eq!(redis.line("DEL a").await, Reply::Int(1));
        assert_eq!(redis.line("GET a").await, Reply::Null);
        assert_eq!(server.http("GET", "/v1/keys/c", "").text(), "3");
    }
}

#[test]
fn the_console_is_served() {
    let page = Single::start(&[]).http("GET", "/ui", "");
    assert_eq!(page.status, 200);
    assert!(page.text().contains("<title>"), "{}", page.text());
}
