//! Atomic write batches.

use std::time::Duration;

use bytes::Bytes;
use firn_api::http::{BatchOp, EntryBody, Ttl, bytes_member};
use firn_api::text;
use serde::{Deserialize, Serialize};

use crate::client::{Condition, Entry, PutOptions, encode, entries_of, member};
use crate::error::{Error, ErrorKind, Result};
use crate::key::AsKey;
use crate::routes::RouteKey;

/// A group of operations applied atomically. Conditions are evaluated against the state before the batch, and reads
/// see its earlier operations.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    ops: Vec<Op>,
}

/// An operation, with the members that [`BatchOp`] lacks.
#[derive(Clone, Debug, Default, Serialize)]
struct Op {
    #[serde(flatten)]
    base: BatchOp,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    data_type: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    by: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fingerprint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    if_value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    if_value_b64: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    all: bool,
}

/// What a batch has written and read. Each list has one item for each operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchResults {
    /// The new version, for a write.
    pub versions: Vec<Option<u64>>,
    /// The entry, for an increment and for a get of a key that exists. That of an append has the number as its value.
    pub results: Vec<Option<Entry>>,
    /// The key of that entry. For an append, it is the new key.
    pub keys: Vec<Option<Bytes>>,
}

impl BatchResults {
    pub(crate) fn decode(body: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct Reply {
            versions: Vec<Option<u64>>,
            #[serde(default)]
            results: Vec<Option<EntryBody>>,
        }
        let mut reply: Reply =
            serde_json::from_slice(body).map_err(|e| Error::new(ErrorKind::Protocol, e))?;
        reply.results.resize(reply.versions.len(), None);
        let key_of = |body: &mut Option<EntryBody>| match body {
            Some(body) => member("key", body.key.take(), body.key_b64.take()),
            None => Ok(None),
        };
        let keys = reply.results.iter_mut().map(key_of);
        Ok(Self {
            keys: keys.collect::<Result<_>>()?,
            versions: reply.versions,
            results: entries_of(reply.results)?,
        })
    }

    pub(crate) fn without_first(self, count: usize) -> Self {
        Self {
            versions: self.versions.into_iter().skip(count).collect(),
            results: self.results.into_iter().skip(count).collect(),
            keys: self.keys.into_iter().skip(count).collect(),
        }
    }
}

impl Batch {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of operations.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Returns whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Writes a key.
    #[must_use]
    pub fn put(self, key: impl AsKey, value: impl AsRef<[u8]>) -> Self {
        self.put_with(key, value, &PutOptions::default())
    }

    /// Writes a key with a TTL or a condition. `options.durability` is ignored: the batch has one durability.
    #[must_use]
    pub fn put_with(self, key: impl AsKey, value: impl AsRef<[u8]>, options: &PutOptions) -> Self {
        let (value, value_b64) = split(value.as_ref());
        let ttl = options
            .ttl
            .map(|ttl| Ttl::Text(firn_api::duration::print(ttl)));
        let op = BatchOp {
            value,
            value_b64,
            ttl,
            expires_at_ms: options.expires_at_ms,
            ..keyed("put", key)
        };
        self.with(conditional(op, options.condition))
    }

    /// Writes a JSON document, given as its text. Takes `options` like [`Batch::put_with`].
    #[must_use]
    pub fn put_json(self, key: impl AsKey, json: impl AsRef<[u8]>, options: &PutOptions) -> Self {
        self.put_with(key, json, options)
            .amend(|op| op.data_type = Some("json"))
    }

    /// Reads a key. [`Client::batch_results`](crate::Client::batch_results) returns its entry.
    #[must_use]
    pub fn get(self, key: impl AsKey) -> Self {
        self.with(keyed("get", key))
    }

    /// Adds to a decimal 64-bit integer, and keeps its TTL. A missing key counts as 0.
    #[must_use]
    pub fn increment(self, key: impl AsKey, by: i64) -> Self {
        self.with(keyed("increment", key))
            .amend(|op| op.by = Some(by))
    }

    /// Adds 1 to `counter`, and writes a key that is `prefix` and the new number. So the numbers follow the order of
    /// commits. The number is one more element if `prefix` is a [tuple](crate::tuple), and otherwise twenty digits.
    /// [`BatchResults::keys`] has the new key.
    #[must_use]
    pub fn append(
        self,
        counter: impl AsKey,
        prefix: impl AsKey,
        value: impl AsRef<[u8]>,
        ttl: Option<Duration>,
    ) -> Self {
        let encoding = if prefix.is_tuple() {
            "tuple"
        } else {
            "decimal"
        };
        let options = PutOptions {
            ttl,
            ..PutOptions::default()
        };
        self.put_with(counter, value, &options).amend(|op| {
            op.base.op = "append".into();
            (op.base.prefix, op.base.prefix_b64) = split(prefix.as_key());
            op.encoding = Some(encoding);
        })
    }

    /// Sets the time to live of a key, which must exist.
    #[must_use]
    pub fn expire(self, key: impl AsKey, ttl: Duration) -> Self {
        self.with(BatchOp {
            ttl: Some(Ttl::Text(firn_api::duration::print(ttl))),
            ..keyed("expire", key)
        })
    }

    /// Removes the time to live of a key, which must exist.
    #[must_use]
    pub fn persist(self, key: impl AsKey) -> Self {
        self.with(keyed("persist", key))
    }

    /// Deletes a key.
    #[must_use]
    pub fn delete(self, key: impl AsKey) -> Self {
        self.delete_with(key, None)
    }

    /// Deletes a key under a condition.
    #[must_use]
    pub fn delete_with(self, key: impl AsKey, condition: Option<Condition>) -> Self {
        self.with(conditional(keyed("delete", key), condition))
    }

    /// Deletes every key from `start` (inclusive) to `end` (exclusive).
    #[must_use]
    pub fn delete_range(self, start: impl AsKey, end: impl AsKey) -> Self {
        let (start, start_b64) = split(start.as_key());
        let (end, end_b64) = split(end.as_key());
        self.with(BatchOp {
            start,
            start_b64,
            end,
            end_b64,
            ..named("delete_range")
        })
    }

    /// Deletes every key from `first` to `last`, both inclusive.
    #[must_use]
    pub fn delete_range_inclusive(self, first: impl AsKey, last: impl AsKey) -> Self {
        self.delete_range(first, [last.as_key(), &[0]].concat())
    }

    /// Deletes every key of the namespace.
    #[must_use]
    pub fn delete_all(self) -> Self {
        self.with(named("delete_range")).amend(|op| op.all = true)
    }

    /// Deletes every key with a prefix. The server refuses an empty prefix: use [`Batch::delete_all`].
    #[must_use]
    pub fn delete_prefix(self, prefix: impl AsKey) -> Self {
        if let Some(end) = prefix.prefix_end() {
            return self.delete_range(prefix, end);
        }
        let (prefix, prefix_b64) = split(prefix.as_key());
        self.with(BatchOp {
            prefix,
            prefix_b64,
            ..named("delete_range")
        })
    }

    /// Adds a condition on a key without writing the key.
    #[must_use]
    pub fn check(self, key: impl AsKey, condition: Condition) -> Self {
        self.with(conditional(keyed("check", key), Some(condition)))
    }

    /// Requires that a key holds this string.
    #[must_use]
    pub fn check_value(self, key: impl AsKey, value: impl AsRef<[u8]>) -> Self {
        self.with(keyed("check", key))
            .amend(|op| (op.if_value, op.if_value_b64) = split(value.as_ref()))
    }

    /// Requires that a range is unchanged since it was read with [`Scan::fingerprints`](crate::Scan::fingerprints).
    #[must_use]
    pub fn check_range(self, fingerprint: impl Into<String>) -> Self {
        self.with(named("check_range"))
            .amend(|op| op.fingerprint = Some(fingerprint.into()))
    }

    /// Moves the most recently added operation from the client's namespace to the namespace `name`.
    #[must_use]
    pub fn in_namespace(self, name: &str) -> Self {
        self.amend(|op| op.base.ns = Some(name.into()))
    }

    /// Changes the most recently added operation.
    fn amend(mut self, change: impl FnOnce(&mut Op)) -> Self {
        if let Some(op) = self.ops.last_mut() {
            change(op);
        }
        self
    }

    pub(crate) fn followed_by(mut self, mut later: Self) -> Self {
        self.ops.append(&mut later.ops);
        self
    }

    /// Adds the only operation of `one`, at the end or in place of the operation `replaced`. Returns its index.
    pub(crate) fn insert(&mut self, mut one: Self, replaced: Option<usize>) -> usize {
        self.ops.append(&mut one.ops);
        if let Some(index) = replaced {
            self.ops.swap_remove(index);
        }
        replaced.unwrap_or(self.ops.len() - 1)
    }

    fn with(mut self, base: BatchOp) -> Self {
        self.ops.push(Op {
            base,
            ..Op::default()
        });
        self
    }

    pub(crate) fn is_read_only(&self) -> bool {
        let is_read = |op: &Op| matches!(op.base.op.as_str(), "get" | "check" | "check_range");
        self.ops.iter().all(is_read)
    }

    /// Whether neither the effect nor the reply depends on the state before the batch.
    pub(crate) fn only_overwrites(&self) -> bool {
        self.ops.iter().all(|Op { base, .. }| {
            let has_condition = base.if_absent || base.if_exists || base.if_version.is_some();
            !has_condition && matches!(base.op.as_str(), "put" | "delete" | "delete_range")
        })
    }

    /// The first key of the first operation, for a client of `namespace`.
    pub(crate) fn route(&self, namespace: &str) -> Option<RouteKey> {
        let op = &self.ops.first()?.base;
        let forms = [
            (&op.key, &op.key_b64),
            (&op.start, &op.start_b64),
            (&op.prefix, &op.prefix_b64),
        ];
        let key = (forms.into_iter())
            .find_map(|(text, b64)| bytes_member("key", text.as_deref(), b64.as_deref()).ok()?)?;
        Some(RouteKey::new(op.ns.as_deref().unwrap_or(namespace), &key))
    }

    pub(crate) fn encode(&self) -> Result<Bytes> {
        #[derive(Serialize)]
        struct Body<'a> {
            ops: &'a [Op],
        }
        encode(&Body { ops: &self.ops })
    }
}

fn named(op: &str) -> BatchOp {
    BatchOp {
        op: op.into(),
        ..BatchOp::default()
    }
}

fn keyed(op: &str, key: impl AsKey) -> BatchOp {
    let mut op = named(op);
    (op.key, op.key_b64) = split(key.as_key());
    op
}

fn conditional(mut op: BatchOp, condition: Option<Condition>) -> BatchOp {
    match condition {
        None => {}
        Some(Condition::Absent) => op.if_absent = true,
        Some(Condition::Exists) => op.if_exists = true,
        Some(Condition::Version(version)) => op.if_version = Some(version),
    }
    op
}

/// Returns `(text, None)` for valid UTF-8 and `(None, base64)` otherwise.
fn split(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.into()), None),
        Err(_) => (None, Some(text::base64_encode(bytes))),
    }
}
