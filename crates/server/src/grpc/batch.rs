//! Batches over gRPC. Only their messages are checked here; the service has the rules.

use bytes::Bytes;
use firn_service::error::{Error, Result};
use firn_service::expiry::Expiry as ServiceExpiry;
use firn_service::range::Range;
use firn_service::request::batch::{Action, Append, Encoding, KvBatch, Op};
use firn_service::request::kv::ValueType;
use firn_service::{IdempotencyKey, Service};

use crate::grpc::proto::batch_request::op::Kind;
use crate::grpc::proto::batch_request::{Op as ProtoOp, Put, expire, put};
use crate::grpc::proto::multi_get_response::Found;
use crate::grpc::proto::put_request::Expiry;
use crate::grpc::proto::{BatchRequest, BatchResponse, Entry};
use crate::grpc::{kv, subject};
use crate::http::RequestHandler;

pub(crate) async fn batch(
    frontend: &RequestHandler,
    request: BatchRequest,
    key: Result<Option<IdempotencyKey>>,
) -> Result<BatchResponse> {
    let service = &frontend.service;
    let durability = kv::durability(service, request.durability)?;
    let mut ops = Vec::with_capacity(request.ops.len());
    for (index, op) in request.ops.into_iter().enumerate() {
        ops.push(operation(service, op).map_err(|e| e.at(index))?);
    }
    let namespace = subject::namespace(&request.namespace);
    let done = service
        .apply(KvBatch::new(namespace, ops), durability, key?)
        .await?;
    let results = done.results.into_iter().map(|result| Found {
        entry: result.map(|(key, found)| Entry {
            key,
            value: found.value,
            version: found.version,
            expires_at_ms: found.expires_at_ms,
            r#type: kv::type_name(found.is_document),
        }),
    });
    Ok(BatchResponse {
        versions: done
            .versions
            .into_iter()
            .map(Option::unwrap_or_default)
            .collect(),
        durability: kv::durability_to_proto(done.durability),
        results: results.collect(),
    })
}

fn expiry_of(service: &Service, put: &Put) -> Result<Option<ServiceExpiry>> {
    let requested = put.expiry.map(|requested| match requested {
        put::Expiry::TtlMs(ms) => Expiry::TtlMs(ms),
        put::Expiry::ExpiresAtMs(ms) => Expiry::ExpiresAtMs(ms),
    });
    kv::expiry(service, requested)
}

pub(super) fn operation(service: &Service, op: ProtoOp) -> Result<Op> {
    let condition = kv::condition(op.condition)?;
    let namespace = (!op.namespace.is_empty()).then_some(op.namespace);
    let Some(kind) = op.kind else {
        return Err(Error::invalid(
            "kind: one of the operations that this server knows is required",
        ));
    };
    let (key, action) = match kind {
        Kind::Put(it) => {
            let expiry = expiry_of(service, &it)?;
            (it.key, kv::value_type(&it.r#type)?.put(it.value, expiry))
        }
        Kind::Append(it) => {
            let put = it
                .put
                .ok_or_else(|| Error::invalid("append: put is required"))?;
            let encoding = match it.encoding.as_str() {
                "" => Encoding::default(),
                name => Encoding::parse(name)?,
            };
            let entry = Box::new(Append {
                encoding,
                expiry: expiry_of(service, &put)?,
                is_document: kv::value_type(&put.r#type)? == ValueType::Document,
                prefix: put.key,
                value: put.value,
            });
            (it.key, Action::Append { entry })
        }
        Kind::Expire(it) => {
            let requested = match it.expiry {
                Some(expire::Expiry::TtlMs(ms)) => Expiry::TtlMs(ms),
                Some(expire::Expiry::ExpiresAtMs(ms)) => Expiry::ExpiresAtMs(ms),
                None => {
                    return Err(Error::invalid(
                        "expire: ttl_ms or expires_at_ms is required",
                    ));
                }
            };
            let expiry = kv::expiry(service, Some(requested))?;
            (it.key, Action::SetExpiry { expiry })
        }
        Kind::Persist(it) => (it.key, Action::SetExpiry { expiry: None }),
        Kind::Increment(it) => {
            let by = it.by.unwrap_or(1);
            (it.key, Action::Increment { by })
        }
        Kind::Delete(it) => (it.key, Action::Delete),
        Kind::Get(it) => (it.key, Action::Get),
        Kind::Check(it) => (it.key, Action::Check),
        Kind::CheckValue(it) => (it.key, Action::CheckValue { value: it.value }),
        Kind::CheckRange(it) => {
            return Op::check_range(&it.fingerprint, namespace.as_deref(), condition);
        }
        Kind::DeleteRange(range) => {
            if !kv::is_bounded(&range) {
                return Err(Error::invalid(
                    "delete_range: start, end or prefix is required; or use delete_all",
                ));
            }
            let range = subject::range(Some(range));
            (Bytes::new(), Action::DeleteRange { range })
        }
        Kind::DeleteAll(_) => {
            let range = Range::default();
            (Bytes::new(), Action::DeleteRange { range })
        }
    };
    Ok(Op {
        namespace,
        key,
        action,
        condition,
    })
}
