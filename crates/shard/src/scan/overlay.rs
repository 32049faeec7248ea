//! The writes of committed intents, which a read lays over the snapshot that still has them as intents.

use std::collections::BTreeMap;
use std::ops::Bound;

use firn_common::{Span, SpanMap};
use firn_engine::batch::Operation;
use firn_engine::key::{Kind, NamespaceId};
use firn_kv::view::snapshot_dumper::SnapshotDumper;
use firn_replica::shard::operations::deleted_span;
use firn_replica::shard::{ShardState, TxnId};
use firn_store::access::Caller;
use firn_store::backend::ScopedNamespace;
use firn_store::error::Result;
use firn_store::range::{EntryRef, PendingWrites};
use firn_store::txn::write_set::{PendingWrite, ValueKind, WriteSet};

use crate::scan::Scanner;
use crate::scan::pins::Pin;

/// The effect of some intents on one namespace.
#[derive(Debug, Default)]
pub(super) struct Overlay<'a> {
    /// The last write of each key. `None` if it deletes the key, or has expired.
    keys: BTreeMap<&'a [u8], Option<EntryRef<'a>>>,
    /// The ranges that the intents delete. A write in `keys` takes precedence, because it came later.
    deleted: SpanMap<()>,
}

impl<'a> Overlay<'a> {
    /// Collects the writes of the `committed` transactions that have an intent in `state`.
    pub(super) fn new(
        state: &'a ShardState,
        committed: &[TxnId],
        namespace: NamespaceId,
        now_ms: u64,
    ) -> Self {
        let mut overlay = Self::default();
        // Intents lock their keys, so the order among them does not matter.
        for intent in committed.iter().filter_map(|id| state.intents.get(id)) {
            for operation in intent.operations().filter(|op| op.namespace == namespace) {
                if let Some(span) = deleted_span(&operation) {
                    let keys = overlay
                        .keys
                        .extract_if(operation.key..operation.value, |_, _| true);
                    keys.for_each(drop);
                    overlay.deleted.insert(span, ());
                    continue;
                }
                let entry = entry_of(operation, intent.version.0);
                let entry = entry.filter(|entry| entry.expires_at_ms.is_none_or(|at| at > now_ms));
                overlay.keys.insert(operation.key, entry);
            }
        }
        overlay
    }

    /// What the intents write to a key. `None` if they do not touch it, and `Some(None)` if they delete it.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<EntryRef<'a>>> {
        let written = self.keys.get(key).copied();
        written.or_else(|| self.deleted.get(key).map(|()| None))
    }

    /// The writes of single keys within a span, which must not be empty.
    pub(super) fn writes_in<'s>(&'s self, span: &Span) -> PendingWrites<'s> {
        let end = span
            .end
            .as_deref()
            .map_or(Bound::Unbounded, Bound::Excluded);
        let writes = self
            .keys
            .range::<[u8], _>((Bound::Included(&span.start[..]), end));
        Box::new(writes.map(|(key, entry)| (*key, *entry)))
    }

    /// Adds to `spans` the keys that the intents overwrite or delete.
    pub(super) fn add_replaced(&self, spans: &mut SpanMap<()>) {
        let deleted = self.deleted.spans().iter().map(|(span, ())| span.clone());
        for span in deleted.chain(self.keys.keys().map(|key| Span::of_key(key))) {
            spans.insert(span, ());
        }
    }

    /// Whether a range delete has removed the key, and no later write has put it back.
    #[inline]
    pub(super) fn hides(&self, key: &[u8]) -> bool {
        self.deleted.get(key).is_some() && !self.keys.contains_key(key)
    }

    /// Whether range deletes have removed all stored keys of a span.
    pub(super) fn hides_all(&self, span: &Span) -> bool {
        self.deleted.covers(span)
    }
}

/// The entry that an operation on one key writes, or `None` for a delete.
fn entry_of(operation: Operation<'_>, version: u64) -> Option<EntryRef<'_>> {
    let Operation {
        kind, key, value, ..
    } = operation;
    let (expires_at_ms, value) = match value.split_first_chunk() {
        Some((at_ms, value)) if kind.is_expiring() => (Some(u64::from_le_bytes(*at_ms)), value),
        _ => (None, value),
    };
    (kind != Kind::Delete).then_some(EntryRef {
        key,
        value: Some(value),
        is_typed: kind.is_typed(),
        kind: None,
        version,
        expires_at_ms,
    })
}

/// Reads the collections and segmented strings whose metadata is in an overlay. Their subkeys are partly in the
/// snapshot, and partly in the intents.
pub(super) struct WrittenValues<'a> {
    scanner: &'a Scanner,
    pin: &'a Pin,
    namespace: &'a str,
    committed: &'a [TxnId],
    /// Created on first use.
    dumper: Option<SnapshotDumper>,
}

impl<'a> WrittenValues<'a> {
    pub(super) fn new(
        scanner: &'a Scanner,
        pin: &'a Pin,
        name: &'a str,
        committed: &'a [TxnId],
    ) -> Self {
        Self {
            scanner,
            pin,
            namespace: name,
            committed,
            dumper: None,
        }
    }

    pub(super) fn dumper(&mut self) -> Result<&mut SnapshotDumper> {
        let dumper = match self.dumper.take() {
            Some(dumper) => dumper,
            None => self.open()?,
        };
        Ok(self.dumper.insert(dumper))
    }

    fn keys(&self) -> Result<ScopedNamespace> {
        let namespace = self.pin.namespace(self.namespace)?.clone();
        Ok(self
            .scanner
            .store
            .scope_namespace(&Caller::UNRESTRICTED, namespace))
    }

    fn open(&self) -> Result<SnapshotDumper> {
        let snapshot = self.pin.snapshot_of(self.namespace)?;
        let dumper = SnapshotDumper::new(
            &self.scanner.kv,
            &Caller::UNRESTRICTED,
            &self.keys()?,
            snapshot,
        );
        Ok(dumper.with_writes(self.writes()?))
    }

    /// What the committed intents write to the namespace and its subkeys.
    pub(super) fn writes(&self) -> Result<WriteSet> {
        let keys = self.keys()?;
        let subkeys = self.scanner.store.subkeys_of(&keys)?;
        let mut writes = WriteSet::default();
        let intents = &self.pin.view.state.intents;
        let intents = self.committed.iter().filter_map(|id| intents.get(id));
        for operation in intents.flat_map(|intent| intent.operations()) {
            let mut namespaces = subkeys.iter().chain([&keys]);
            let Some(ns) = namespaces.find(|ns| ns.namespace.id() == operation.namespace) else {
                continue;
            };
            if let Some(span) = deleted_span(&operation) {
                writes.remove_range(ns, span.start, span.end);
                continue;
            }
            // These writes are only read, so it does not matter which of the typed kinds they have.
            let kind = if operation.kind.is_typed() {
                ValueKind::Collection
            } else {
                ValueKind::Plain
            };
            // The overlay has already judged expiry.
            let write = PendingWrite {
                value: entry_of(operation, 0).and_then(|entry| entry.value),
                kind,
                expiry: None,
            };
            writes.insert(ns, operation.key, write);
        }
        Ok(writes)
    }
}
