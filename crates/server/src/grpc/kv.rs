//! Point reads and writes, and range deletes over gRPC.

use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::DOCUMENT_TYPE;
use firn_engine::Durability as EngineDurability;
use firn_service::error::{Error, Result};
use firn_service::expiry::{Expiry as ServiceExpiry, checked_expiry};
use firn_service::range::Range;
use firn_service::request::batch::Wait;
use firn_service::request::kv::{Condition, Content, ValueType, Write, WriteOptions};
use firn_service::{Consistency, IdempotencyKey, Service};

use crate::grpc::proto::condition::Kind as ConditionKind;
use crate::grpc::proto::multi_get_response::Found;
use crate::grpc::proto::put_request::Expiry;
use crate::grpc::proto::{
    Condition as ProtoCondition, Consistency as ProtoConsistency, DeleteRangeRequest,
    DeleteRangeResponse, DeleteRequest, DeleteResponse, Durability, Entry, GetRequest, GetResponse,
    KeyRange, MultiGetRequest, MultiGetResponse, PutRequest, PutResponse,
};
use crate::grpc::subject::{namespace, range};
use crate::http::RequestHandler;
use crate::http::request::Request;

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

pub(super) fn durability(service: &Service, number: i32) -> Result<EngineDurability> {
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

pub(super) fn durability_to_proto(level: EngineDurability) -> i32 {
    let named = match level {
        EngineDurability::Sync => Durability::Sync,
        EngineDurability::Buffered => Durability::Buffered,
    };
    named.into()
}

pub(super) fn condition(requested: Option<ProtoCondition>) -> Result<Option<Condition>> {
    let Some(requested) = requested else {
        return Ok(None);
    };
    match requested.kind {
        Some(ConditionKind::Absent(false) | ConditionKind::Exists(false)) => Err(Error::invalid(
            "condition: absent and exists must be true; for the opposite of one, set the other",
        )),
        Some(ConditionKind::Absent(true)) => Ok(Some(Condition::Absent)),
        Some(ConditionKind::Exists(true)) => Ok(Some(Condition::Exists)),
        Some(ConditionKind::Version(version)) => Ok(Some(Condition::Version(version))),
        None => Err(Error::invalid(
            "condition: one of absent, exists and version is required",
        )),
    }
}

pub(super) fn value_type(name: &str) -> Result<ValueType> {
    if name.is_empty() {
        return Ok(ValueType::String);
    }
    ValueType::parse(name)
}

/// The `type` of a string or a document in a response.
pub(super) fn type_name(is_document: bool) -> String {
    if is_document {
        DOCUMENT_TYPE.to_owned()
    } else {
        String::new()
    }
}

pub(super) fn expiry(
    service: &Service,
    requested: Option<Expiry>,
) -> Result<Option<ServiceExpiry>> {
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
pub(super) fn is_bounded(range: &KeyRange) -> bool {
    let bounds = [&range.start, &range.end, &range.prefix];
    bounds
        .iter()
        .any(|bound| bound.as_ref().is_some_and(|bytes| !bytes.is_empty()))
}

pub(crate) async fn get(frontend: &RequestHandler, request: GetRequest) -> Result<GetResponse> {
    let level = consistency(request.consistency)?;
    let found = frontend
        .service
        .get_content(namespace(&request.namespace), request.key, level);
    let Some(Content { entry, is_document }) = found.await? else {
        return Err(Error::new(Code::NotFound, "the key does not exist"));
    };
    Ok(GetResponse {
        r#type: type_name(is_document),
        version: entry.version.0,
        expires_at_ms: entry.expires_at_ms,
        value: Bytes::from_owner(entry.value),
    })
}

pub(crate) async fn put(
    frontend: &RequestHandler,
    request: PutRequest,
    key: Result<Option<IdempotencyKey>>,
    running: &Request,
) -> Result<PutResponse> {
    let service = &frontend.service;
    let wait = Wait::from_fields(
        request.wait_ms.map(Duration::from_millis),
        request.waited_ms.map(Duration::from_millis),
    )?;
    running.set_wait(wait);
    let write = Write {
        key: request.key,
        value: Some(request.value),
        expiry: expiry(service, request.expiry)?,
        condition: condition(request.condition)?,
        durability: durability(service, request.durability)?,
    };
    let options = WriteOptions {
        value_type: value_type(&request.r#type)?,
        idempotency_key: key?,
        wait,
    };
    let done = service
        .write_with(namespace(&request.namespace), write, options)
        .await?;
    Ok(PutResponse {
        waited_ms: done.waited_ms,
        version: done.version,
        durability: durability_to_proto(done.durability),
    })
}

pub(crate) async fn delete(
    frontend: &RequestHandler,
    request: DeleteRequest,
    key: Result<Option<IdempotencyKey>>,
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
    let options = WriteOptions {
        idempotency_key: key?,
        ..WriteOptions::default()
    };
    let done = frontend
        .service
        .write_with(namespace(&request.namespace), write, options)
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
    let entries = frontend
        .service
        .multi_get(namespace(&request.namespace), &request.keys, level)
        .await?;
    let found = request
        .keys
        .into_iter()
        .zip(entries)
        .map(|(key, entry)| Found {
            entry: entry.map(|Content { entry, is_document }| Entry {
                key,
                version: entry.version.0,
                expires_at_ms: entry.expires_at_ms,
                value: Bytes::from_owner(entry.value),
                r#type: type_name(is_document),
            }),
        });
    Ok(MultiGetResponse {
        found: found.collect(),
    })
}

pub(crate) async fn delete_range(
    frontend: &RequestHandler,
    request: DeleteRangeRequest,
    key: Result<Option<IdempotencyKey>>,
) -> Result<DeleteRangeResponse> {
    let durability = durability(&frontend.service, request.durability)?;
    if request.range.as_ref().is_some_and(is_bounded) == request.all {
        let detail =
            "range: give start, end or prefix, or all to delete every key of the namespace";
        return Err(Error::invalid(detail));
    }
    let range = range(request.range);
    let done = frontend
        .service
        .delete_range(namespace(&request.namespace), range, durability, key?)
        .await?;
    Ok(DeleteRangeResponse {
        version: done.versions.first().copied().flatten().unwrap_or_default(),
        durability: durability_to_proto(done.durability),
    })
}
