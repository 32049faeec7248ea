//! The batch of the key/value API, for all its protocols.
//!
//! A *plain* batch has only conditions on keys and blind writes, and the service writes it as it is. Any other is a
//! job of the executor (`run`), which gives it latches, validated scans, indexes and shards.

pub mod append;
mod events;
pub mod run;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::wire::{Reader, Wire};
use firn_common::{wire_enum, wire_struct};
use firn_engine::{Condition as EngineCondition, DEFAULT_NAMESPACE, SeqNo, formats};
use firn_io::codec::{put_bytes, put_varint_u64, varint_len};
use firn_store::error::{Error, Result};
use firn_store::expiry::Expiry;
use firn_store::fingerprint::{EntryHash, Fingerprint};
use firn_store::idempotency::RequestHash;
use firn_store::range::Range;
use smallvec::SmallVec;

use crate::batch::append::Append;
use crate::event::notify;
use crate::state::Kv;

/// The bytes to preallocate for the encoded request that is hashed for an idempotency key. Enough for a typical put.
const TYPICAL_DESCRIPTION_BYTES: usize = 128;

/// A precondition of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Exists,
    /// The key has this version.
    Version(u64),
}

impl Condition {
    /// The condition that a request states with these fields.
    ///
    /// # Errors
    /// It has several. Or it has only `exists: false`, which may mean "absent" or no condition.
    pub fn from_fields(
        absent: Option<bool>,
        exists: Option<bool>,
        version: Option<u64>,
    ) -> Result<Option<Self>> {
        match (absent, exists, version) {
            // Treat `absent: false` as no condition. Programs often pass a variable there, or send all fields with
            // their defaults.
            (None, None, None) | (Some(false), None | Some(false), None) => Ok(None),
            (Some(true), None | Some(false), None) => Ok(Some(Self::Absent)),
            (None | Some(false), Some(true), None) => Ok(Some(Self::Exists)),
            (None | Some(false), None | Some(false), Some(version)) => {
                Ok(Some(Self::Version(version)))
            }
            (None, Some(false), None) => Err(Error::invalid(
                "condition: if_exists must be true or omitted; to require a missing key, set if_absent to true",
            )),
            _ => Err(Error::invalid(
                "if_absent, if_exists and if_version exclude each other",
            )),
        }
    }

    /// The same condition for the engine.
    pub fn to_engine(self) -> EngineCondition {
        match self {
            Self::Absent => EngineCondition::Absent,
            Self::Exists => EngineCondition::Exists,
            Self::Version(version) => EngineCondition::VersionEquals(SeqNo(version)),
        }
    }

    /// The error for a failed condition. `version` is the key's current version, or `None` if it is absent.
    pub fn failure(version: Option<u64>) -> Error {
        let detail = match version {
            Some(version) => format!("the key has version {version}"),
            None => "the key does not exist".into(),
        };
        Error {
            version,
            ..Error::new(Code::ConditionFailed, detail)
        }
    }
}

impl Wire for Condition {
    fn put(&self, out: &mut Vec<u8>) {
        self.to_engine().put(out);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        Some(match EngineCondition::get(r)? {
            EngineCondition::Absent => Self::Absent,
            EngineCondition::Exists => Self::Exists,
            EngineCondition::VersionEquals(version) => Self::Version(version.0),
        })
    }
}

/// What an operation does.
#[derive(Clone, Debug)]
pub enum Action {
    /// Writes a string.
    Put {
        /// The value.
        value: Bytes,
        /// The expiry, if any.
        expiry: Option<Expiry>,
    },
    /// Writes a JSON document.
    PutDocument {
        /// Its text.
        value: Bytes,
        /// The expiry, if any.
        expiry: Option<Expiry>,
        /// If set, a document is written only if the key already holds one. Otherwise the value is written as a string.
        only_over_document: bool,
    },
    /// Deletes a key.
    Delete,
    /// Deletes every key of a range.
    DeleteRange {
        /// The keys.
        range: Range,
    },
    /// Adds to a decimal integer, and keeps its expiry. A missing key counts as 0.
    Increment {
        /// The amount.
        by: i64,
    },
    /// Changes only the expiry of a key, which must exist.
    SetExpiry {
        /// `None` removes it.
        expiry: Option<Expiry>,
    },
    /// Reads a key, as the earlier operations have left it.
    Get,
    /// Only checks the operation's condition.
    Check,
    /// Requires that a range still has the keys and versions that an earlier scan found. It is checked before the batch
    /// writes.
    CheckRange {
        /// The keys.
        range: Range,
        /// The hash of the keys and versions that the earlier scan found.
        hash: EntryHash,
    },
    /// Writes a string if the key is absent, and otherwise fails as `lock_busy`, upon which its job may wait. It is the
    /// only operation of its batch. A TTL counts from the write.
    PutWhenFree {
        /// The value.
        value: Bytes,
        /// The expiry, if any.
        expiry: Option<Expiry>,
    },
    /// Requires that the key holds this string before the batch writes.
    CheckValue {
        /// The string.
        value: Bytes,
    },
    /// Adds 1 to the operation's key, and writes a new key that ends in the result.
    Append {
        /// The new key and its value.
        entry: Box<Append>,
    },
}
wire_enum!(Action {
    1 => Put { value, expiry },
    2 => PutDocument { value, expiry, only_over_document },
    3 => Delete {},
    4 => DeleteRange { range },
    5 => Increment { by },
    6 => SetExpiry { expiry },
    7 => Get {},
    8 => Check {},
    9 => CheckRange { range, hash },
    10 => PutWhenFree { value, expiry },
    11 => CheckValue { value },
    12 => Append { entry },
});

impl Action {
    /// Whether it changes data.
    pub fn writes(&self) -> bool {
        !matches!(
            self,
            Self::Get | Self::Check | Self::CheckValue { .. } | Self::CheckRange { .. }
        )
    }

    /// Whether it must read stored data. The notifications `new` and `del` depend on whether the key existed.
    pub fn reads(&self, notify_flags: u32) -> bool {
        match self {
            Self::Put { .. } => notify_flags & notify::NEW != 0,
            Self::Delete => notify_flags & notify::GENERIC != 0,
            Self::DeleteRange { .. } | Self::Check => false,
            _ => true,
        }
    }

    /// Whether its reply has a value.
    pub fn returns_value(&self) -> bool {
        matches!(
            self,
            Self::Get | Self::Increment { .. } | Self::Append { .. }
        )
    }

    /// Whether it may take more space.
    pub fn adds_data(&self) -> bool {
        matches!(
            self,
            Self::Put { .. }
                | Self::PutDocument { .. }
                | Self::PutWhenFree { .. }
                | Self::Increment { .. }
                | Self::Append { .. }
        )
    }

    /// The format version from which all nodes know it.
    fn format_version(&self) -> u16 {
        match self {
            Self::PutWhenFree { .. } | Self::CheckValue { .. } | Self::Append { .. } => {
                formats::APPENDS
            }
            _ => formats::RECEIPTS,
        }
    }

    /// The start of the key that an append writes.
    pub fn appended_prefix(&self) -> Option<&[u8]> {
        match self {
            Self::Append { entry } => Some(&entry.prefix),
            _ => None,
        }
    }

    /// Its range, if it has no key.
    pub fn range(&self) -> Option<&Range> {
        match self {
            Self::DeleteRange { range } | Self::CheckRange { range, .. } => Some(range),
            _ => None,
        }
    }

    /// The value that the action writes or compares. Empty if it has none.
    pub fn value(&self) -> &[u8] {
        match self {
            Self::Put { value, .. }
            | Self::PutDocument { value, .. }
            | Self::PutWhenFree { value, .. }
            | Self::CheckValue { value } => value,
            Self::Append { entry } => &entry.value,
            _ => &[],
        }
    }

    /// The action in a form that is the same for every retry, for hashing. The value is left out, and a TTL does not
    /// include the time at which it was received.
    fn outline(&self) -> Self {
        let value = Bytes::new();
        let as_sent = |expiry: Option<Expiry>| match expiry?.ttl_ms {
            Some(ttl_ms) => Some(Expiry::after(ttl_ms, 0)),
            None => expiry,
        };
        match *self {
            Self::Put { expiry, .. } | Self::PutWhenFree { expiry, .. } => Self::Put {
                value,
                expiry: as_sent(expiry),
            },
            Self::PutDocument {
                expiry,
                only_over_document,
                ..
            } => Self::PutDocument {
                value,
                expiry: as_sent(expiry),
                only_over_document,
            },
            Self::SetExpiry { expiry } => Self::SetExpiry {
                expiry: as_sent(expiry),
            },
            Self::CheckValue { .. } => Self::CheckValue { value },
            Self::Append { ref entry } => Self::Append {
                entry: Box::new(Append {
                    prefix: entry.prefix.clone(),
                    value,
                    expiry: as_sent(entry.expiry),
                    ..**entry
                }),
            },
            _ => self.clone(),
        }
    }
}

/// An operation of a batch.
#[derive(Clone, Debug)]
pub struct Op {
    /// The namespace, or `None` for that of the batch.
    pub namespace: Option<String>,
    /// The key. Unused if the action has a range.
    pub key: Bytes,
    /// The action to perform.
    pub action: Action,
    /// A condition on the key's state before the batch.
    pub condition: Option<Condition>,
}
wire_struct!(Op {
    namespace,
    key,
    action,
    condition
});

impl Op {
    /// The condition that the range of a fingerprint is unchanged. `namespace` is the one that the request names.
    ///
    /// # Errors
    /// The token is invalid, or belongs to another namespace.
    pub fn check_range(
        token: &str,
        namespace: Option<&str>,
        condition: Option<Condition>,
    ) -> Result<Self> {
        let Fingerprint {
            namespace: scanned,
            range,
            hash,
        } = Fingerprint::from_token(token)?;
        if namespace.is_some_and(|name| name != scanned) {
            return Err(Error::invalid(format!(
                "the fingerprint belongs to the namespace {scanned:?}"
            )));
        }
        Ok(Self {
            namespace: Some(scanned),
            key: Bytes::new(),
            action: Action::CheckRange { range, hash },
            condition,
        })
    }

    /// Its key, or the start of its range.
    pub fn first_key(&self) -> &[u8] {
        match self.action.range() {
            Some(range) => range.start.as_deref().unwrap_or_default(),
            None => &self.key,
        }
    }

    /// Its [first key](Op::first_key), and the prefix of an append.
    pub fn positions(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(self.first_key()).chain(self.action.appended_prefix())
    }
}

/// Operations that take effect at one instant, or not at all.
#[derive(Clone, Debug)]
pub struct KvBatch {
    /// The namespace of the operations that name none.
    pub namespace: Cow<'static, str>,
    /// The operations, in order. A single one needs no allocation.
    pub ops: SmallVec<Op, 1>,
}

impl Wire for KvBatch {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self.namespace.as_bytes());
        put_varint_u64(out, self.ops.len() as u64);
        self.ops.iter().for_each(|op| op.put(out));
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            namespace: <String as Wire>::get(r)?.into(),
            ops: <Vec<Op> as Wire>::get(r)?.into(),
        })
    }
}

impl KvBatch {
    /// A batch whose operations are in this namespace, unless they name another.
    #[inline]
    pub fn new(namespace: &str, ops: impl Into<SmallVec<Op, 1>>) -> Arc<Self> {
        let namespace = if namespace == DEFAULT_NAMESPACE {
            Cow::Borrowed(DEFAULT_NAMESPACE)
        } else {
            Cow::Owned(namespace.to_owned())
        };
        Arc::new(Self {
            namespace,
            ops: ops.into(),
        })
    }

    /// The name of an operation's namespace.
    pub fn namespace_of<'a>(&'a self, op: &'a Op) -> &'a str {
        op.namespace.as_deref().unwrap_or(&self.namespace)
    }

    /// The namespace of all operations, unless they have several.
    pub fn only_namespace(&self) -> Option<&str> {
        let mut names = self.ops.iter().map(|op| self.namespace_of(op));
        let first = names.next()?;
        names.all(|name| name == first).then_some(first)
    }

    /// The operations on single keys.
    pub fn key_ops(&self) -> impl Iterator<Item = &Op> {
        self.ops.iter().filter(|op| op.action.range().is_none())
    }

    /// The operations that read their key when the batch runs in the executor.
    pub fn ops_that_read(&self, notify_flags: u32) -> impl Iterator<Item = &Op> {
        self.key_ops()
            .filter(move |op| op.condition.is_some() || op.action.reads(notify_flags))
    }

    /// The namespace and the key, if the batch is a put that waits for its key to be free.
    #[inline]
    pub fn awaited_key(&self) -> Option<(&str, &[u8])> {
        match &self.ops[..] {
            [op] if matches!(op.action, Action::PutWhenFree { .. }) => {
                Some((self.namespace_of(op), &op.key))
            }
            _ => None,
        }
    }

    /// The format version from which all nodes can run the batch.
    pub fn format_version(&self) -> u16 {
        let versions = self.ops.iter().map(|op| op.action.format_version());
        versions.fold(formats::RECEIPTS, u16::max)
    }

    /// The first operation that changes data.
    pub fn first_write(&self) -> Option<&Op> {
        self.ops.iter().find(|op| op.action.writes())
    }

    /// The namespace and the key next to which the batch's idempotency result is stored. `None` if the batch writes
    /// nothing.
    ///
    /// Normally that is its first written key. But a namespace that is dropped and created again may be in other
    /// shards, which lack its results. So a batch that writes to several namespaces, some of which could outlive the
    /// first, uses the default namespace, which cannot be dropped.
    pub fn result_anchor(&self) -> Option<(&str, &[u8])> {
        let mut writes = self.ops.iter().filter(|op| op.action.writes());
        let first = writes.next()?;
        let namespace = self.namespace_of(first);
        if writes.all(|op| self.namespace_of(op) == namespace) {
            Some((namespace, first.first_key()))
        } else {
            Some((DEFAULT_NAMESPACE, first.first_key()))
        }
    }

    /// Refuses a batch that adds data to a full store.
    ///
    /// # Errors
    /// As [`Kv::require_room`].
    pub fn require_room(&self, kv: &Kv) -> Result<()> {
        if self.ops.iter().any(|op| op.action.adds_data()) {
            kv.require_room()?;
        }
        Ok(())
    }

    /// Whether the batch can be written without the executor: it writes, and neither its operations nor their
    /// notifications need a read.
    pub fn is_plain(&self, notify_flags: u32) -> bool {
        self.first_write().is_some() && !self.ops.iter().any(|op| op.action.reads(notify_flags))
    }

    /// Whether it requires anything of keys or ranges.
    pub fn has_conditions(&self) -> bool {
        let is_check = |op: &Op| {
            matches!(
                op.action,
                Action::CheckValue { .. } | Action::CheckRange { .. }
            )
        };
        self.ops
            .iter()
            .any(|op| op.condition.is_some() || is_check(op))
    }

    /// Whether it checks a range.
    pub fn scans(&self) -> bool {
        let mut ops = self.ops.iter();
        ops.any(|op| matches!(op.action, Action::CheckRange { .. }))
    }

    /// The size of its keys and values.
    pub fn bytes(&self) -> usize {
        let size = |op: &Op| {
            let prefix = op.action.appended_prefix().unwrap_or_default();
            op.key.len() + prefix.len() + op.action.value().len()
        };
        self.ops.iter().map(size).sum()
    }

    /// A hash that is the same for each repeat of the request, in any protocol and with any settings.
    pub fn hash(&self) -> RequestHash {
        self.hash_of(0..self.ops.len())
    }

    /// The [hash](KvBatch::hash) of a batch with only some of these operations.
    pub fn hash_of(&self, indexes: std::ops::Range<usize>) -> RequestHash {
        let mut description = Vec::with_capacity(TYPICAL_DESCRIPTION_BYTES);
        description.extend_from_slice(b"batch");
        for op in &self.ops[indexes] {
            let namespace = self.namespace_of(op);
            (namespace.len() as u64).put(&mut description);
            description.extend_from_slice(namespace.as_bytes());
            op.key.put(&mut description);
            op.condition.put(&mut description);
            op.action.outline().put(&mut description);
            RequestHash::of(op.action.value()).put(&mut description);
        }
        RequestHash::of(&description)
    }
}

/// What a get, an increment or an append returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The index of the operation in its batch. A get of a missing key has no `Found`.
    pub index: u32,
    /// The value, the text of a document, or the number of an append.
    pub value: Bytes,
    /// Whether it is a JSON document.
    pub is_document: bool,
    /// Its version. The job reports 0 for a value that the batch itself has written.
    pub version: u64,
    /// The expiry time, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}
wire_struct!(Found {
    index,
    value,
    is_document,
    version,
    expires_at_ms
});

impl Found {
    /// The length of its wire form, which the limits on stored and forwarded replies count.
    pub fn encoded_len(&self) -> usize {
        let without_value = Self {
            value: Bytes::new(),
            ..*self
        };
        let value_bytes = self.value.len();
        without_value.to_bytes().len() - varint_len(0)
            + varint_len(value_bytes as u64)
            + value_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(key: &'static str, action: Action) -> KvBatch {
        let op = Op {
            namespace: None,
            key: key.into(),
            action,
            condition: Some(Condition::Version(7)),
        };
        KvBatch {
            namespace: "n".into(),
            ops: [op].into(),
        }
    }

    #[test]
    fn golden_bytes() {
        let golden = b"\x01n\x01\0\x01k\x05\x03\x01\x02\x07";
        assert_eq!(batch("k", Action::Increment { by: -2 }).to_bytes(), golden);
        let decoded = KvBatch::from_bytes(golden).unwrap();
        assert!(matches!(
            decoded.ops[0].action,
            Action::Increment { by: -2 }
        ));
    }

    #[test]
    fn the_encoded_length_of_a_result_is_exact() {
        for value_bytes in [0, 127, 128, 70_000] {
            let found = Found {
                index: 300,
                value: vec![7; value_bytes].into(),
                is_document: false,
                version: 1 << 40,
                expires_at_ms: Some(5),
            };
            assert_eq!(found.encoded_len(), found.to_bytes().len());
        }
    }

    #[test]
    fn the_hash_ignores_only_the_time_at_which_a_ttl_arrives() {
        let hash = |key, value: &'static str, expiry| {
            let value = value.into();
            batch(key, Action::Put { value, expiry }).hash()
        };
        let ttl = Some(Expiry::after(5, 100));
        let first = hash("k", "v", ttl);
        assert_eq!(first, hash("k", "v", Some(Expiry::after(5, 200))));
        assert_ne!(first, hash("k", "v", Some(Expiry::after(6, 100))));
        assert_ne!(first, hash("k", "v", Some(Expiry::at(5))));
        assert_ne!(first, hash("k", "v", None));
        assert_ne!(first, hash("k", "w", ttl));
        assert_ne!(first, hash("l", "v", ttl));
    }
}
