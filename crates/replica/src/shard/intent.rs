//! An intent: one shard's prepared part of a write over several shards. It locks the keys that it writes or checks.

use bytes::Bytes;
use firn_common::wire::{Reader, Wire};
use firn_common::{Span, wire_struct};
use firn_engine::SeqNo;
use firn_engine::batch::{BatchReader, Operation};
use firn_engine::key::NamespaceId;

use crate::shard::operations::deleted_span;
use crate::shard::types::{ShardId, TxnId};

/// The facts about a transaction that its coordinator stores with each intent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnInfo {
    /// The transaction.
    pub id: TxnId,
    /// The home shard, which stores the decision to commit or abort.
    pub home: ShardId,
    /// The last time at which the transaction can commit, in the home shard's cluster time (Unix milliseconds).
    pub deadline_ms: u64,
    /// How long other requests wait for the transaction's intents before they try to abort it, in milliseconds.
    pub resolve_after_ms: u64,
}
wire_struct!(TxnInfo {
    id,
    home,
    deadline_ms,
    resolve_after_ms
});

/// A prepared part of a transaction.
#[derive(Debug, PartialEq, Eq)]
pub struct Intent {
    /// The transaction.
    pub txn: TxnInfo,
    /// When the part was prepared, in this shard's cluster time.
    pub since_ms: u64,
    /// The shard's version when the part was prepared. It is above that of every key that the intent locks.
    pub version: SeqNo,
    /// The keys of the part's conditions.
    checked: Vec<(NamespaceId, Bytes)>,
    /// The part's encoded batch.
    batch: Bytes,
    /// The locked keys, sorted, and the locked spans.
    keys: Vec<(NamespaceId, Bytes)>,
    spans: Vec<(NamespaceId, Span)>,
}

impl Intent {
    /// Returns `None` if `batch` is malformed.
    pub(crate) fn new(
        txn: TxnInfo,
        (since_ms, version): (u64, SeqNo),
        checked: Vec<(NamespaceId, Bytes)>,
        batch: Bytes,
    ) -> Option<Self> {
        let (mut keys, mut spans) = (checked.clone(), Vec::new());
        for operation in BatchReader::new(&batch).ok()?.operations() {
            let operation = operation.ok()?;
            match deleted_span(&operation) {
                Some(span) => spans.push((operation.namespace, span)),
                None => keys.push((operation.namespace, batch.slice_ref(operation.key))),
            }
        }
        keys.sort_unstable();
        Some(Self {
            txn,
            since_ms,
            version,
            checked,
            batch,
            keys,
            spans,
        })
    }

    /// The writes that take effect if the transaction commits, in order.
    pub fn operations(&self) -> impl Iterator<Item = Operation<'_>> {
        let batch = BatchReader::new(&self.batch).into_iter();
        batch.flat_map(BatchReader::operations).flatten()
    }

    /// The first locked key of `namespace` that does not precede `key`.
    fn key_from(&self, namespace: NamespaceId, key: &[u8]) -> Option<&[u8]> {
        let keys = &self.keys;
        let at = keys.partition_point(|(id, other)| (*id, &other[..]) < (namespace, key));
        let (id, found) = keys.get(at)?;
        (*id == namespace).then_some(found)
    }

    /// The locked keys of a namespace.
    pub(super) fn keys_in(&self, namespace: NamespaceId) -> impl Iterator<Item = &[u8]> {
        let start = self.keys.partition_point(|(id, _)| *id < namespace);
        let end = self.keys.partition_point(|(id, _)| *id <= namespace);
        self.keys[start..end].iter().map(|(_, key)| &key[..])
    }

    fn spans_in(&self, namespace: NamespaceId) -> impl Iterator<Item = &Span> {
        let spans = self.spans.iter();
        spans.filter_map(move |(id, span)| (*id == namespace).then_some(span))
    }

    /// Whether the intent locks `key`.
    pub fn locks(&self, namespace: NamespaceId, key: &[u8]) -> bool {
        self.key_from(namespace, key) == Some(key)
            || self.spans_in(namespace).any(|span| span.contains(key))
    }

    /// Whether the intent locks any key of `span`.
    pub fn locks_any(&self, namespace: NamespaceId, span: &Span) -> bool {
        let first = self.key_from(namespace, &span.start);
        first.is_some_and(|key| span.ends_after(key))
            || self.spans_in(namespace).any(|other| other.overlaps(span))
    }
}

impl Wire for Intent {
    fn put(&self, out: &mut Vec<u8>) {
        (self.txn, (self.since_ms, self.version)).put(out);
        self.checked.put(out);
        self.batch.put(out);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        Self::new(Wire::get(r)?, Wire::get(r)?, Wire::get(r)?, Wire::get(r)?)
    }
}
