//! Adds the operations of one batch to another.

use firn_common::Span;
use firn_engine::batch::Operation;
use firn_engine::key::{Kind, NamespaceId};
use firn_engine::options::MAX_KEY_BYTES;
use firn_engine::{Error, Result, WriteBatch};

/// Appends `operation`. With `ttl_ms`, the leader that proposes the batch recomputes the expiry time.
pub fn append(batch: &mut WriteBatch, operation: Operation<'_>, ttl_ms: Option<u64>) -> Result<()> {
    let Operation {
        kind,
        namespace,
        key,
        value,
    } = operation;
    let invalid = || Error::InvalidArgument(format!("invalid operation of kind {kind:?}"));
    let (expiry, value) = if kind.is_expiring() {
        let (at_ms, value) = value.split_first_chunk::<8>().ok_or_else(invalid)?;
        (Some((ttl_ms, u64::from_le_bytes(*at_ms))), value)
    } else {
        (None, value)
    };
    match (kind, expiry) {
        (Kind::Delete, _) => batch.delete(namespace, key),
        (Kind::RangeDelete, _) => batch.delete_range(namespace, key, value),
        _ if kind.is_blob() => return Err(invalid()),
        _ if kind.is_typed() => batch.put_typed(namespace, key, value, expiry),
        (_, Some((Some(ms), at_ms))) => batch.put_living(namespace, key, value, (ms, at_ms)),
        (_, Some((None, at_ms))) => batch.put_expiring(namespace, key, value, at_ms),
        (_, None) => batch.put(namespace, key, value),
    }
    .map(drop)
}

/// Appends operations that delete every key of `span`.
pub fn delete_span(batch: &mut WriteBatch, namespace: NamespaceId, span: &Span) -> Result<()> {
    if let Some(end) = &span.end {
        return batch.delete_range(namespace, &span.start, end).map(drop);
    }
    // The engine requires an upper bound. Use the greatest possible key, and delete that key separately.
    let last = vec![0xff; MAX_KEY_BYTES];
    if span.start < last {
        batch.delete_range(namespace, &span.start, &last)?;
    }
    batch.delete(namespace, &last).map(drop)
}

/// The keys of a range delete, or `None` for an operation on one key.
pub fn deleted_span(operation: &Operation<'_>) -> Option<Span> {
    (operation.kind == Kind::RangeDelete).then(|| Span::new(operation.key, Some(operation.value)))
}
