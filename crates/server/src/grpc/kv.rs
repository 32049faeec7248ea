//! Point reads and writes, batches, range deletes over gRPC.

use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::Durability as EngineDurability;
use firn_service::error::{Error, Result};
use firn_service::expiry::{Expiry as ServiceExpiry, checked_expiry};
use firn_service::range::Range;
use firn_service::request::batch::{Action, Op};
use firn_service::request::kv::{Condition, Write};
use firn_service::{Consistency, DEFAULT_NAMESPACE, Service};

use crate::grpc::proto::batch_request::op::Kind as OpKind;
use crate::grpc::proto::batch_request::{Op as ProtoOp, put};
use crate::grpc::proto::condition::Kind as ConditionKind;
use crate::grpc::proto::multi_get_response::Found;
use crate::grpc::proto::put_request::Expiry;
use crate::grpc::proto::{
    BatchRequest, BatchResponse, Condition as ProtoCondition, Consistency as ProtoConsistency,
    DeleteRangeRequest, DeleteRangeResponse, DeleteRequest, DeleteResponse, Durability, Entry,
    GetRequest, GetResponse, KeyRange, MultiGetRequest, MultiGetResponse, PutRequest, PutResponse,
};
use crate::http::RequestHandler;

/// Maps an empty name to the default namespace.
pub(crate) fn namespace(name: &str) -> &str {
    if name.is_empty() {
        DEFAULT_NAMESPACE
    } else {
        name
    }
}

/// Converts the protobuf enum value to a consistency level.
pub(crate) fn consistency(number: i32) -> Result<Consistency> {
    Ok(match ProtoConsistency::try_from(number) {
        Ok(ProtoConsistency::Unspecified) => Consistency::default(),
        Ok(ProtoConsistency::Linearizable) => Consistency::Linearizable,
        Ok(ProtoConsistency::Lease) => Consistency::Lease,
        Ok(ProtoConsistency::Stale) => Consistency::Stale,
        Err(_) => {
            return Err(Error::invalid(format!(
                "consistency: {number} is not one of linearizable (1), lease (2), stale (3)"
            )));
        }
    })
}

fn durability(service: &Service, number: i32) -> Result<EngineDurability> {
    Ok(match Durability::try_from(number) {
        Ok(Durability::Unspecified) => service.store().default_durability(),
        Ok(Durability::Sync) => EngineDurability::Sync,
        Ok(Durability::Buffered) => EngineDurability::Buffered,
        Err(_) => {
            return Err(Error::invalid(format!(
                "durability: {number} is neither sync (1) nor buffered (2)"
            )));
        }
    })
}

fn durability_to_proto(level: EngineDurability) -> i32 {
    let named = match level {
        EngineDurability::Sync => Durability::Sync,
        EngineDurability::Buffered => Durability::Buffered,
    };
    named.into()
}

fn condition(requested: Option<ProtoCondition>) -> Result<Option<Condition>> {
    let Some(requested) = requested else {
        return Ok(None);
    };
    Ok(Some(match requested.kind {
        Some(ConditionKind::Absent(true)) => Condition::Absent,
        Some(ConditionKind::Exists(true)) => Condition::Exists,
        Some(ConditionKind::Version(version)) => Condition::Version(version),
        Some(ConditionKind::Absent(false) | ConditionKind::Exists(false)) => {
            let detail = "condition: absent and exists must be true or omitted";
            return Err(Error::invalid(detail));
        }
        None => {
            let detail = "condition: one of absent, exists and version is required";
            return Err(Error::invalid(detail));
        }
    }))
}

fn expiry(service: &Service, requested: Option<Expiry>) -> Result<Option<ServiceExpiry>> {
    Ok(match requested {
        None => None,
        Some(Expiry::TtlMs(ms)) => Some(
            service
                .store()
                .expiry_of(Duration::from_millis(ms))
                .map_err(|e| e.about("ttl_ms"))?,
        ),
        Some(Expiry::ExpiresAtMs(ms)) => {
            Some(checked_expiry(ms).map_err(|e| e.about("expires_at_ms"))?)
        }
    })
}

/// Converts a `KeyRange`. Absent fields leave the range unbounded.
pub(crate) fn range(requested: Option<KeyRange>) -> Range {
    let KeyRange { start, end, prefix } = requested.unwrap_or_default();
    let owned = |bytes: Option<Bytes>| bytes.map(Vec::from);
    Range::new(owned(start), owned(end), owned(prefix))
}

/// Converts a `KeyRange` and rejects an empty range.
pub(crate) fn non_empty_range(requested: Option<KeyRange>) -> Result<Range> {
    let range = range(requested);
    if range.is_empty() {
        let detail = "range: the start is not before the end";
        return Err(Error::invalid(detail));
    }
    Ok(range)
}

/// Returns whether the range has a non-empty bound. Empty bounds do not count, so that an unset variable in the caller
/// cannot delete every key.
fn is_bounded(KeyRange { start, end, prefix }: &KeyRange) -> bool {
    let bounds = [start, end, prefix];
    bounds
        .iter()
        .any(|bound| bound.as_ref().is_some_and(|bytes| !bytes.is_empty()))
}

pub(crate) async fn get(frontend: &RequestHandler, request: GetRequest) -> Result<GetResponse> {
    let level = consistency(request.consistency)?;
    let found = frontend
        .service
        .get(namespace(&request.namespace), request.key, level);
    let Some(entry) = found.await? else {
        return Err(Error::new(Code::NotFound, "the key does not exist"));
    };
    Ok(GetResponse {
        version: entry.version.0,
        expires_at_ms: entry.expires_at_ms,
        value: Bytes::from_owner(entry.value),
    })
}

pub(crate) async fn put(frontend: &RequestHandler, request: PutRequest) -> Result<PutResponse> {
    let service = &frontend.service;
    let write = Write {
        key: request.key,
        value: Some(request.value),
        expiry: expiry(service, request.expiry)?,
        condition: condition(request.condition)?,
        durability: durability(service, request.durability)?,
    };
    let done = service.write(namespace(&request.namespace), write).await?;
    Ok(PutResponse {
        version: done.version,
        durability: durability_to_proto(done.durability),
    })
}

pub(crate) async fn delete(
    frontend: &RequestHandler,
    request: DeleteRequest,
) -> Result<DeleteResponse> {
    let condition = condition(request.condition)?;
    if condition == Some(Condition::Absent) {
        let detail = "condition: absent cannot be used with a delete";
        return Err(Error::invalid(detail));
    }
    let write = Write {
        key: request.key,
        value: None,
        expiry: None,
        condition,
        durability: durability(&frontend.service, request.durability)?,
    };
    let done = frontend
        .service
        .write(namespace(&request.namespace), write)
        .await?;
    Ok(DeleteResponse {
        version: done.version,
        durability: durability_to_proto(done.durability),
    })
}

pub(crate) async fn multi_get(
    frontend: &RequestHandler,
    request: MultiGetRequest,
) -> Result<MultiGetResponse> {
    let level = consistency(request.consistency)?;
    let keys = request.keys.into_iter().map(Vec::from).collect();
    let entries = frontend
        .service
        .multi_get(namespace(&request.namespace), keys, level)
        .await?;
    let found = entries.into_iter().map(|(key, entry)| Found {
        entry: entry.map(|entry| Entry {
            key: key.into(),
            version: entry.version.0,
            expires_at_ms: entry.expires_at_ms,
            value: Bytes::from_owner(entry.value),
            r#type: String::new(),
        }),
    });
    Ok(MultiGetResponse {
        found: found.collect(),
    })
}

pub(crate) async fn batch(
    frontend: &RequestHandler,
    request: BatchRequest,
) -> Result<BatchResponse> {
    let service = &frontend.service;
    let durability = durability(service, request.durability)?;
    let max_ops = service.store().limits().batch_ops;
    let name = "limits.batch_ops";
    firn_service::limits::within(Code::LimitExceeded, name, max_ops, request.ops.len() as u64)?;
    let mut ops = Vec::with_capacity(request.ops.len());
    for (index, op) in request.ops.into_iter().enumerate() {
        ops.push(operation(service, op).map_err(|e| e.at(index))?);
    }
    let done = service
        .batch(namespace(&request.namespace), ops, durability)
        .await?;
    let versions = done.versions.into_iter().map(Option::unwrap_or_default);
    Ok(BatchResponse {
        versions: versions.collect(),
        durability: durability_to_proto(done.durability),
    })
}

fn operation(service: &Service, op: ProtoOp) -> Result<Op> {
    let condition = condition(op.condition)?;
    let (key, action) = match op.kind {
        Some(OpKind::Put(it)) => {
            let requested = it.expiry.map(|requested| match requested {
                put::Expiry::TtlMs(ms) => Expiry::TtlMs(ms),
                put::Expiry::ExpiresAtMs(ms) => Expiry::ExpiresAtMs(ms),
            });
            let expiry = expiry(service, requested)?;
            let value = it.value;
            let action = Action::Put { value, expiry };
            (it.key, action)
        }
        Some(OpKind::Delete(it)) => (it.key, Action::Delete),
        Some(OpKind::Check(it)) => {
            if condition.is_none() {
                return Err(Error::invalid("condition: required for a check"));
            }
            (it.key, Action::Check)
        }
        Some(OpKind::DeleteRange(range)) => {
            if condition.is_some() {
                return Err(Error::invalid("condition: not allowed for delete_range"));
            }
            if !is_bounded(&range) {
                let detail = "delete_range: start, end or prefix is required";
                return Err(Error::invalid(detail));
            }
            (
                Bytes::new(),
                Action::DeleteRange(non_empty_range(Some(range))?),
            )
        }
        None => {
            let detail = "kind: one of put, delete, delete_range and check is required";
            return Err(Error::invalid(detail));
        }
    };
    Ok(Op {
        namespace: (!op.namespace.is_empty()).then_some(op.namespace),
        key,
        action,
        condition,
    })
}

pub(crate) async fn delete_range(
    frontend: &RequestHandler,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse> {
    let durability = durability(&frontend.service, request.durability)?;
    if request.range.as_ref().is_some_and(is_bounded) == request.all {
        let detail =
            "range: give start, end or prefix, or all to delete every key of the namespace";
        return Err(Error::invalid(detail));
    }
    let range = non_empty_range(request.range)?;
    let done = frontend
        .service
        .delete_range(namespace(&request.namespace), range, durability)
        .await?;
    Ok(DeleteRangeResponse {
        version: done.versions.first().copied().flatten().unwrap_or_default(),
        durability: durability_to_proto(done.durability),
    })
}
