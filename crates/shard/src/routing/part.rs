//! One shard's part of a batch, with namespaces by name, and the splitting of a batch into parts.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::wire::{Reader, Wire};
use firn_common::wire_struct;
use firn_engine::batch::{BatchReader, Operation};
use firn_engine::key::{Kind, NamespaceId};
use firn_engine::{Condition, Namespace, SeqNo, WriteBatch};
use firn_io::codec::get_u64;
use firn_replica::shard::operations::{append, deleted_span};
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{NamespaceKind, ShardId, results};
use firn_store::backend::batch::{Batch, OPERATION_BYTES};
use firn_store::backend::write::check_condition_count;
use firn_store::error::{Error, Result};
use firn_store::idempotency::{StoredResult, WrittenVersions};
use firn_store::store::system::subkey_namespace_name;

use crate::routing::Router;

/// A [`Part`] names the subkeys of a namespace by this prefix and the namespace's name, which all shards share.
const SUBKEYS_OF: &str = "\u{1}subkeys/";

/// The length of the expiry time with which the value of an expiring write begins.
const EXPIRY_BYTES: usize = size_of::<u64>();

/// The name of a namespace's subkeys in a [`Part`].
pub fn subkeys_name(namespace: &str) -> String {
    format!("{SUBKEYS_OF}{namespace}")
}

/// An operation of a [`Part`].
#[derive(Clone, Debug)]
pub(crate) struct PartOperation {
    /// An index into [`Part::namespaces`].
    namespace: u32,
    /// The stored number of its [`Kind`].
    kind: u16,
    key: Bytes,
    /// As in the engine's batch: it begins with the expiry time, if there is one.
    value: Bytes,
    /// Set if the expiry was given as a time to live, which counts from the owner's clock.
    ttl_ms: Option<u64>,
}
wire_struct!(PartOperation {
    namespace,
    kind,
    key,
    value,
    ttl_ms
});

impl PartOperation {
    fn kind(&self) -> Option<Kind> {
        u8::try_from(self.kind).ok().and_then(Kind::from_u8)
    }

    /// The expiry, unless the owner computes it from a time to live.
    fn absolute_expiry_ms(&self) -> Option<u64> {
        let is_absolute = self.kind()?.is_expiring() && self.ttl_ms.is_none();
        get_u64(&self.value, 0).filter(|_| is_absolute)
    }
}

#[derive(Clone, Debug)]
struct PartCondition {
    namespace: u32,
    key: Bytes,
    condition: Condition,
}
wire_struct!(PartCondition {
    namespace,
    key,
    condition
});

/// Conditions and writes that any shard can turn into a batch. Their permissions have been checked.
#[derive(Clone, Debug, Default)]
pub struct Part {
    namespaces: Vec<String>,
    conditions: Vec<PartCondition>,
    operations: Vec<PartOperation>,
    /// Whether a full disk accepts the part although it has puts, such as the new length of a list after a pop.
    pub(crate) is_removal: bool,
}

/// A removal is marked by one more namespace at the end, which no condition or operation uses. It repeats the first
/// name, so a receiver that does not know the mark ignores it.
impl Wire for Part {
    fn put(&self, out: &mut Vec<u8>) {
        match self.namespaces.first() {
            Some(first) if self.is_removal => {
                let mut marked = self.namespaces.clone();
                marked.push(first.clone());
                marked.put(out);
            }
            _ => self.namespaces.put(out),
        }
        self.conditions.put(out);
        self.operations.put(out);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let mut namespaces: Vec<String> = Wire::get(r)?;
        let conditions: Vec<PartCondition> = Wire::get(r)?;
        let operations: Vec<PartOperation> = Wire::get(r)?;
        let required = conditions.iter().map(|it| it.namespace);
        let written = operations.iter().map(|it| it.namespace);
        let last_used = required.chain(written).max();
        let is_removal = last_used.is_some_and(|last| last as usize + 1 < namespaces.len());
        if is_removal {
            namespaces.pop();
        }
        Some(Self {
            namespaces,
            conditions,
            operations,
            is_removal,
        })
    }
}

impl Part {
    /// The subkeys that get a value.
    pub(crate) fn put_subkeys(&self) -> Vec<&[u8]> {
        let mut subkeys = Vec::new();
        for operation in &self.operations {
            let namespace = self.namespaces.get(operation.namespace as usize);
            if namespace.is_some_and(|name| name.starts_with(SUBKEYS_OF))
                && operation.kind() != Some(Kind::Delete)
            {
                subkeys.push(&operation.key[..]);
            }
        }
        subkeys
    }

    /// The namespaces and the keys that get a typed value.
    pub(crate) fn typed_keys(&self) -> impl Iterator<Item = (&str, &[u8])> {
        let typed = self
            .operations
            .iter()
            .filter(|operation| operation.kind().is_some_and(Kind::is_typed));
        typed.filter_map(|operation| {
            let namespace = self.namespaces.get(operation.namespace as usize)?;
            Some((namespace.as_str(), &operation.key[..]))
        })
    }

    fn index_of(&mut self, namespace: &str) -> u32 {
        let known = self.namespaces.iter().rposition(|name| name == namespace);
        known.unwrap_or_else(|| {
            self.namespaces.push(namespace.to_owned());
            self.namespaces.len() - 1
        }) as u32
    }

    /// Adds a condition.
    pub(crate) fn require(&mut self, namespace: &str, key: &[u8], condition: Condition) {
        let namespace = self.index_of(namespace);
        let key = Bytes::copy_from_slice(key);
        self.conditions.push(PartCondition {
            namespace,
            key,
            condition,
        });
    }

    /// Adds an operation. `value` has the encoding that `kind` has in the engine's batch.
    pub(crate) fn push(
        &mut self,
        namespace: &str,
        kind: Kind,
        (key, value): (&[u8], &[u8]),
        ttl_ms: Option<u64>,
    ) {
        let namespace = self.index_of(namespace);
        self.operations.push(PartOperation {
            namespace,
            kind: kind as u16,
            key: Bytes::copy_from_slice(key),
            value: Bytes::copy_from_slice(value),
            ttl_ms,
        });
    }

    /// Adds the conditions and operations of another part.
    pub(crate) fn append(&mut self, other: Self) {
        let adds_no_data = |part: &Self| part.is_removal || part.operations.is_empty();
        self.is_removal = adds_no_data(self) && adds_no_data(&other);
        let first = self.namespaces.len() as u32;
        self.namespaces.extend(other.namespaces);
        for mut condition in other.conditions {
            condition.namespace += first;
            self.conditions.push(condition);
        }
        for mut operation in other.operations {
            operation.namespace += first;
            self.operations.push(operation);
        }
    }

    /// The metadata of the collections that are written.
    pub fn typed_values(&self) -> impl Iterator<Item = &[u8]> {
        self.operations.iter().filter_map(|operation| {
            let kind = operation.kind().filter(|kind| kind.is_typed())?;
            let start = if kind.is_expiring() { EXPIRY_BYTES } else { 0 };
            operation.value.get(start..)
        })
    }

    /// Whether a write expires at a given time, rather than after a time to live.
    pub fn has_absolute_expiry(&self) -> bool {
        let mut operations = self.operations.iter();
        operations.any(|operation| operation.absolute_expiry_ms().is_some())
    }

    /// Adds `by_ms` to each absolute expiry time. A time to live is left unchanged.
    pub fn shift_expiries(&mut self, by_ms: i64) {
        self.convert_expiries(&|at_ms| at_ms.saturating_add_signed(by_ms));
    }

    /// Replaces each absolute expiry time.
    pub(crate) fn convert_expiries(&mut self, convert: &dyn Fn(u64) -> u64) {
        for operation in &mut self.operations {
            if let Some(at_ms) = operation.absolute_expiry_ms()
                && convert(at_ms) != at_ms
            {
                let shifted = convert(at_ms).to_le_bytes();
                operation.value = [&shifted, &operation.value[EXPIRY_BYTES..]].concat().into();
            }
        }
    }

    /// The approximate size in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let size = |op: &PartOperation| op.key.len() + op.value.len() + OPERATION_BYTES;
        self.operations.iter().map(size).sum()
    }
}

/// A part of a split batch, with the indexes that its conditions and operations have in the batch.
#[derive(Debug, Default)]
pub struct Share {
    /// The conditions and writes to send.
    pub part: Part,
    conditions: Vec<u32>,
    pub(crate) operations: Vec<usize>,
    /// The stored results of idempotent requests in this part that still lack the versions that other shards assign.
    pub(crate) incomplete_results: Vec<IncompleteResult>,
}

/// The result of an idempotent request over several shards.
#[derive(Debug)]
pub(crate) struct IncompleteResult {
    pub(crate) row_key: Bytes,
    pub(crate) result: StoredResult,
    /// The indexes in the whole batch of the writes whose versions it reports.
    pub(crate) reported: Vec<Option<u64>>,
}

impl Share {
    /// The operation that was added last is the stored result of an idempotent request. It refers to the writes by
    /// their positions in the whole batch. This converts them to positions within this part.
    fn rebase_last_result(&mut self) -> Result<()> {
        let (Some(row), Some((&row_index, earlier))) = (
            self.part.operations.last_mut(),
            self.operations.split_last(),
        ) else {
            return Ok(());
        };
        let (expiry, value) = row.value.split_at_checked(EXPIRY_BYTES).unwrap_or_default();
        let mut result = StoredResult::decode(value)?;
        if matches!(result.versions, WrittenVersions::Exactly { .. }) {
            return Ok(());
        }
        let reported = result.versions.resolve(row_index as u64);
        let index_in_part = |index: &Option<u64>| {
            let index = (*index)? as usize;
            let first = earlier.partition_point(|&other| other < index);
            (earlier.get(first) == Some(&index)).then_some(first)
        };
        let in_part: Vec<_> = reported.iter().map(index_in_part).collect();
        result.versions = WrittenVersions::before(earlier.len(), &in_part);
        row.value = [expiry, &result.encode()].concat().into();
        if reported.iter().any(Option::is_some) {
            self.incomplete_results.push(IncompleteResult {
                row_key: row.key.clone(),
                result,
                reported,
            });
        }
        Ok(())
    }

    /// Converts the index of a failed condition from this part to the whole batch.
    pub(crate) fn explain(&self, error: Error) -> Error {
        let in_batch = |index: u32| self.conditions.get(index as usize).copied();
        match error.code {
            Code::ConditionFailed => Error {
                index: error.index.and_then(in_batch),
                ..error
            },
            _ => error,
        }
    }
}

/// A reader of a batch's operations.
pub fn reader(batch: &mut Batch) -> Result<BatchReader<'_>> {
    let reader = BatchReader::new(batch.0.seal(SeqNo::ZERO));
    reader.map_err(|detail| Error::new(Code::Internal, detail))
}

impl Router {
    /// Splits a batch by the presumed owners of its keys. A range delete is cut where the owner changes.
    ///
    /// # Errors
    /// `wrong_shard` if a key has no known owner; a namespace was dropped.
    pub(crate) fn split(&self, batch: &mut Batch) -> Result<BTreeMap<ShardId, Share>> {
        let state = self.members.shard_state()?;
        self.split_by(batch, |namespace, key, _| {
            let shard = match state.kind_of(namespace.id()) {
                NamespaceKind::User | NamespaceKind::Results => {
                    self.owner_of(&state, namespace, key)?
                }
                NamespaceKind::Catalog => CATALOG_SHARD,
                NamespaceKind::Local | NamespaceKind::State => state.identity.shard,
            };
            Ok(Some((shard, namespace.name().into())))
        })
    }

    /// Like `Router::split`. `target` gets a namespace, a key and its value, and returns their shard and the name of
    /// the namespace there. It returns `None` to leave out an operation, or a condition on a key that no shard has.
    pub fn split_by(
        &self,
        batch: &mut Batch,
        target: impl for<'n> Fn(&'n Namespace, &[u8], &[u8]) -> Result<Option<(ShardId, Cow<'n, str>)>>,
    ) -> Result<BTreeMap<ShardId, Share>> {
        let state = self.members.shard_state()?;
        let all = self.store.engine().namespaces();
        let namespace_of = |id: NamespaceId| {
            let found = all.iter().find(|namespace| namespace.id() == id);
            found.ok_or_else(|| Error::new(Code::NamespaceNotFound, "the namespace was dropped"))
        };
        let mut shares = BTreeMap::<ShardId, Share>::new();
        for (index, required) in (0..).zip(batch.conditions()) {
            let namespace = namespace_of(required.namespace)?;
            let key = &required.key;
            if let Some((shard, name)) = target(namespace, key, &[])? {
                let share = shares.entry(shard).or_default();
                share.part.require(&name, key, required.condition);
                share.conditions.push(index);
            }
        }
        let mut ttls = batch
            .0
            .lifetimes()
            .collect::<Vec<_>>()
            .into_iter()
            .peekable();
        let begin = batch.0.seal(SeqNo::ZERO).as_ptr().addr();
        for (index, operation) in reader(batch)?.operations().flatten().enumerate() {
            let namespace = namespace_of(operation.namespace)?;
            let position = operation.value.as_ptr().addr().wrapping_sub(begin);
            let ttl = ttls.next_if(|ttl| operation.kind.is_expiring() && ttl.position == position);
            let mut add = |shard, name: &str, entry: (&[u8], &[u8])| {
                let share: &mut Share = shares.entry(shard).or_default();
                let ttl_ms = ttl.map(|ttl| ttl.ms);
                share.part.push(name, operation.kind, entry, ttl_ms);
                share.operations.push(index);
                if name == results::NAMESPACE && operation.kind != Kind::Delete {
                    return share.rebase_last_result();
                }
                Ok(())
            };
            match deleted_span(&operation) {
                Some(span) if state.kind_of(namespace.id()) == NamespaceKind::User => {
                    for (part, shard) in self.owners_of(&state, namespace, &span)?.spans() {
                        let end = part.end.as_deref().unwrap_or(operation.value);
                        add(*shard, namespace.name(), (&part.start, end))?;
                    }
                }
                _ => {
                    let key = operation.key;
                    let value = operation.value;
                    if let Some((shard, name)) = target(namespace, key, value)? {
                        add(shard, &name, (key, value))?;
                    }
                }
            }
        }
        for share in shares.values_mut() {
            share.part.is_removal = batch.0.fits_full_disk();
        }
        Ok(shares)
    }

    /// Turns a part into a batch of this shard.
    ///
    /// # Errors
    /// A namespace does not exist here; the part is malformed or exceeds a limit.
    pub(crate) async fn batch_of(&self, part: &Part) -> Result<Batch> {
        let mut ids = Vec::with_capacity(part.namespaces.len());
        for name in &part.namespaces {
            if name == results::NAMESPACE {
                self.store.ensure_system_namespace(name).await?;
            }
            let users = name.strip_prefix(SUBKEYS_OF);
            let mut namespace = self
                .store
                .backend
                .namespace_to_write(users.unwrap_or(name))
                .await?;
            if users.is_some() {
                let subkeys = subkey_namespace_name(namespace.id().0);
                namespace = self
                    .store
                    .ensure_system_namespace(&subkeys)
                    .await?
                    .namespace;
            }
            ids.push(namespace.id());
        }
        let malformed = || Error::invalid("another shard sent a malformed batch");
        let id_of = |index: u32| ids.get(index as usize).copied().ok_or_else(malformed);
        let mut batch = WriteBatch::with_capacity(part.bytes());
        for required in &part.conditions {
            batch.require(
                id_of(required.namespace)?,
                &required.key,
                required.condition,
            )?;
        }
        for operation in &part.operations {
            let local = Operation {
                kind: operation.kind().ok_or_else(malformed)?,
                namespace: id_of(operation.namespace)?,
                key: &operation.key,
                value: &operation.value,
            };
            append(&mut batch, local, operation.ttl_ms)?;
        }
        if part.is_removal {
            batch.count_as_deletes();
        }
        let batch = Batch(batch);
        check_condition_count(&batch)?;
        Ok(batch)
    }
}
