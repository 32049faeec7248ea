//! Write batches: the unit of atomicity, encoded once as the log record that carries them.
//!
//! ```text
//! batch     := base_seqno u56 | count u8 [ | count u32 if that is 255 ] | operation * count
//!                                                                       (little-endian)
//! operation := kind u8 | namespace varint | key_len varint | key
//!              [ value_len varint | value ]          unless kind is Delete
//! ```
//!
//! The value's encoding depends on the [`Kind`]: `PutExpiring` starts with the expiry, and `RangeDelete` holds the end
//! of the range. Operation `i` has sequence number `base_seqno + i`. The commit path fills in the base just before it
//! appends the record.
//!
//! Conditions and the read set are not logged. They are evaluated before the append.

use std::sync::Arc;

use crate::base::error::{Error, Result};
use crate::base::key::{Kind, NamespaceId, SeqNo};
use crate::base::options::{MAX_BATCH_BYTES, MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crate::base::read_set::ReadSet;
use crate::base::target::Target;
use firn_io::codec;

/// Bytes reserved at the start of the buffer for the long form of the header. The short form uses the last 8 of them,
/// so that the operations follow either form directly.
const HEADER_BYTES: usize = 12;
/// Size of the extended count, which batches with fewer than [`MIN_EXTENDED_COUNT`] operations omit.
const EXTENDED_COUNT_BYTES: usize = 4;
/// Batches with at least this many operations store their count in a separate `u32`.
const MIN_EXTENDED_COUNT: u32 = 255;

/// The first word of a header: the base sequence number, and the count if it fits.
fn header_word(base: SeqNo, count: u32) -> u64 {
    base.0 | u64::from(count.min(MIN_EXTENDED_COUNT)) << 56
}

/// The number of reserved header bytes that a batch of `count` operations leaves unused.
fn unused_header_bytes(count: u32) -> usize {
    if count < MIN_EXTENDED_COUNT {
        EXTENDED_COUNT_BYTES
    } else {
        0
    }
}

/// The sequence numbers of a written batch: operation `i` has version `first + i`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The sequence number of the first operation.
    pub first: SeqNo,
    /// The sequence number of the last operation.
    pub last: SeqNo,
}

/// What must be true of a key for a batch to be written.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let db = firn_engine::Db::open(dir.path().join("db"), firn_engine::Options::default())?;
/// use firn_engine::{Condition, Error, WriteBatch, WriteOptions};
///
/// let stock = db.namespace_or_create("stock")?;
/// let mut batch = WriteBatch::new();
/// batch.require(&stock, b"apples", Condition::Absent)?;
/// batch.put(&stock, b"apples", &[10])?;
/// db.write(batch, &WriteOptions::sync())?;
///
/// // Decrement the count without overwriting a concurrent update.
/// while let Some(apples) = db.get_entry(&stock, b"apples")? {
///     let mut batch = WriteBatch::new();
///     batch.require(&stock, b"apples", Condition::VersionEquals(apples.version))?;
///     batch.put(&stock, b"apples", &[apples.value[0] - 1])?;
///     match db.write(batch, &WriteOptions::sync()) {
///         Err(Error::ConditionFailed { .. }) => continue,
///         written => written?,
///     };
///     break;
/// }
/// assert_eq!(db.get_in(&stock, b"apples")?.unwrap(), [9]);
/// # Ok::<(), firn_engine::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists, with any version.
    Exists,
    /// The key exists and was last written by the operation with this sequence number.
    VersionEquals(SeqNo),
}

impl Condition {
    /// Evaluates the condition against a key's newest version, which is `None` if the key does not exist.
    pub fn holds(self, version: Option<SeqNo>) -> bool {
        match self {
            Self::Absent => version.is_none(),
            Self::Exists => version.is_some(),
            Self::VersionEquals(wanted) => version == Some(wanted),
        }
    }
}

/// A condition on a key.
#[derive(Clone, Debug)]
pub struct Requirement {
    /// The key's namespace.
    pub namespace: NamespaceId,
    /// The key.
    pub key: Vec<u8>,
    /// The condition that must hold.
    pub condition: Condition,
}

/// The time to live of a batch entry. See [`WriteBatch::put_living`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ttl {
    /// Offset of the entry's expiry time (u64, little-endian) in the log record.
    pub position: usize,
    /// The time to live in milliseconds.
    pub ms: u64,
}

/// A point in a [`WriteBatch`] that [`WriteBatch::rollback_to`] can return to.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Savepoint {
    encoded: usize,
    count: u32,
    namespaces: usize,
    only_deletes: bool,
    ttls: usize,
}

/// Why a batch refers to a namespace: an operation writes to it, or a condition checks one of its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Operation,
    Condition,
}

/// Operations that are applied atomically, also across namespaces. If several operations affect one key, the last one
/// wins.
///
/// Limits are checked as operations are added: [`MAX_KEY_BYTES`] per key, [`MAX_VALUE_BYTES`] per value and
/// [`MAX_BATCH_BYTES`] in total. A rejected operation leaves the batch unchanged.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let db = firn_engine::Db::open(dir.path().join("db"), firn_engine::Options::default())?;
/// use firn_engine::{WriteBatch, WriteOptions};
///
/// let users = db.namespace_or_create("users")?;
/// let by_name = db.namespace_or_create("users by name")?;
/// let mut batch = WriteBatch::new();
/// batch.put(&users, b"1", b"Ada")?;
/// batch.put(&by_name, b"Ada", b"1")?;
/// batch.delete_range(&users, b"2", b"9")?;
/// db.write(batch, &WriteOptions::sync())?;
/// # Ok::<(), firn_engine::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct WriteBatch {
    encoded: Vec<u8>,
    count: u32,
    requirements: Vec<Requirement>,
    /// The reads that must be unchanged for the batch to commit. `None` instead of an empty set.
    read_set: Option<Arc<ReadSet>>,
    /// The distinct namespaces of the operations, and those of the conditions.
    namespaces: Vec<(Target, Role)>,
    only_deletes: bool,
    is_allowed_on_full_disk: bool,
    /// The entries that have a time to live. Each `position` is an offset into `encoded`.
    ttls: Vec<Ttl>,
}

impl Default for WriteBatch {
    fn default() -> Self {
        Self::new()
    }
}

impl WriteBatch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::with_capacity(0)
    }

    /// An empty batch with room for `bytes` of operations.
    pub fn with_capacity(bytes: usize) -> Self {
        let mut encoded = Vec::with_capacity(HEADER_BYTES + bytes);
        encoded.resize(HEADER_BYTES, 0);
        Self {
            encoded,
            count: 0,
            requirements: Vec::new(),
            read_set: None,
            namespaces: Vec::new(),
            only_deletes: true,
            is_allowed_on_full_disk: false,
            ttls: Vec::new(),
        }
    }

    /// Sets a key. Errors: a limit is exceeded.
    pub fn put(
        &mut self,
        namespace: impl Into<NamespaceId>,
        key: &[u8],
        value: &[u8],
    ) -> Result<&mut Self> {
        self.add(Target::of(namespace), Kind::Put, key, [value, &[]])
    }

    /// Sets a key that expires at `expires_at_ms` (Unix milliseconds). Errors: a limit is exceeded.
    ///
    /// ```
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let db = firn_engine::Db::open(dir.path().join("db"), firn_engine::Options::default())?;
    /// use std::time::{Duration, SystemTime, UNIX_EPOCH};
    /// use firn_engine::{WriteBatch, WriteOptions};
    ///
    /// let in_an_hour = SystemTime::now() + Duration::from_secs(3600);
    /// let expires_at_ms = in_an_hour.duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    /// let mut batch = WriteBatch::new();
    /// batch.put_expiring(&db.default_namespace(), b"session", b"Ada", expires_at_ms)?;
    /// db.write(batch, &WriteOptions::sync())?;
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn put_expiring(
        &mut self,
        namespace: impl Into<NamespaceId>,
        key: &[u8],
        value: &[u8],
        expires_at_ms: u64,
    ) -> Result<&mut Self> {
        let expiry = expires_at_ms.to_le_bytes();
        self.add(
            Target::of(namespace),
            Kind::PutExpiring,
            key,
            [&expiry, value],
        )
    }

    /// Sets a key with a time to live of `ms` milliseconds. `expires_at_ms` is the resulting expiry time by the
    /// caller's clock, which a standalone database uses unchanged. A cluster instead recomputes the expiry time by its
    /// own clock, from [`WriteBatch::lifetimes`]. Errors: a limit is exceeded.
    #[doc(hidden)]
    pub fn put_living(
        &mut self,
        namespace: impl Into<NamespaceId>,
        key: &[u8],
        value: &[u8],
        (ms, expires_at_ms): (u64, u64),
    ) -> Result<&mut Self> {
        self.put_expiring(namespace, key, value, expires_at_ms)?;
        let position = self.encoded.len() - value.len() - 8;
        self.ttls.push(Ttl { position, ms });
        Ok(self)
    }

    /// Sets a key to a typed value, see [`Value::is_typed`](crate::Value::is_typed). If the key expires, `expiry` is a
    /// pair: its time to live in milliseconds (`None` if the caller gave an absolute time), and its expiry time in Unix
    /// milliseconds. Requires format version [`TYPED`](crate::base::formats::TYPED). Errors: a limit is exceeded.
    #[doc(hidden)]
    pub fn put_typed(
        &mut self,
        namespace: impl Into<NamespaceId>,
        key: &[u8],
        value: &[u8],
        expiry: Option<(Option<u64>, u64)>,
    ) -> Result<&mut Self> {
        let Some((ms, expires_at_ms)) = expiry else {
            return self.add(Target::of(namespace), Kind::PutTyped, key, [value, &[]]);
        };
        let at = expires_at_ms.to_le_bytes();
        self.add(
            Target::of(namespace),
            Kind::PutTypedExpiring,
            key,
            [&at, value],
        )?;
        if let Some(ms) = ms {
            let position = self.encoded.len() - value.len() - 8;
            self.ttls.push(Ttl { position, ms });
        }
        Ok(self)
    }

    /// The batch's entries that have a time to live. Call this after adding all operations: each position is then an
    /// offset into the record that [`WriteBatch::seal`] returns.
    #[doc(hidden)]
    pub fn lifetimes(&self) -> impl Iterator<Item = Ttl> {
        let header_offset = self.header_offset();
        self.ttls.iter().map(move |lifetime| Ttl {
            position: lifetime.position - header_offset,
            ms: lifetime.ms,
        })
    }

    /// Removes a key, whether it exists or not. Errors: the key is too long.
    pub fn delete(&mut self, namespace: impl Into<NamespaceId>, key: &[u8]) -> Result<&mut Self> {
        self.add(Target::of(namespace), Kind::Delete, key, [&[], &[]])
    }

    /// Removes every key from `start` (inclusive) to `end` (exclusive). Costs the same however many
    /// there are. Errors: a bound is too long, or `start` is not before `end`.
    pub fn delete_range(
        &mut self,
        namespace: impl Into<NamespaceId>,
        start: &[u8],
        end: &[u8],
    ) -> Result<&mut Self> {
        if start >= end {
            return Err(Error::InvalidArgument(
                "the start of a range delete must be before its end".into(),
            ));
        }
        check("key_bytes", MAX_KEY_BYTES, end.len())?;
        self.add(Target::of(namespace), Kind::RangeDelete, start, [end, &[]])
    }

    /// Makes the whole batch conditional on the state of a key just before the batch. Errors: the key is too long.
    pub fn require(
        &mut self,
        namespace: impl Into<NamespaceId>,
        key: &[u8],
        condition: Condition,
    ) -> Result<&mut Self> {
        check("key_bytes", MAX_KEY_BYTES, key.len())?;
        let namespace = Target::of(namespace);
        self.record_namespace(namespace, Role::Condition);
        self.requirements.push(Requirement {
            namespace: namespace.id,
            key: key.to_vec(),
            condition,
        });
        Ok(self)
    }

    /// Makes the whole batch conditional on `reads`. The write fails with [`Error::Conflict`] if a key or range in
    /// `reads` has been written since it was read (see [`Db::is_unchanged`](crate::Db::is_unchanged)), or if an entry
    /// that was read has expired. A second call adds its reads to those of the first.
    pub fn require_unchanged(&mut self, reads: ReadSet) -> &mut Self {
        match &mut self.read_set {
            Some(earlier) => Arc::make_mut(earlier).extend(reads),
            None if reads.is_empty() => {}
            None => self.read_set = Some(Arc::new(reads)),
        }
        self
    }

    /// The reads that [`WriteBatch::require_unchanged`] has added, or `None` if there are none.
    pub fn read_set(&self) -> Option<&ReadSet> {
        self.read_set.as_deref()
    }

    #[inline]
    pub(crate) fn shared_read_set(&self) -> Option<&Arc<ReadSet>> {
        self.read_set.as_ref()
    }

    /// Whether an operation writes something that is in `reads`.
    pub(crate) fn touches(&self, reads: &ReadSet) -> bool {
        let mut operations = self.operations().map_while(|operation| operation.ok());
        operations.any(|operation| {
            let Operation { namespace, key, .. } = operation;
            if operation.kind == Kind::RangeDelete {
                return reads.touches_range(namespace, key, Some(operation.value));
            }
            reads.touches_key(namespace, key)
        })
    }

    /// The reserved header and the encoded operations. Adding an operation does not move the earlier ones.
    pub(crate) fn buffer(&self) -> &[u8] {
        &self.encoded
    }

    /// Whether the batch has conditions or a read set, so that other writes can make it fail.
    pub(crate) fn is_conditional(&self) -> bool {
        !self.requirements.is_empty() || self.read_set.is_some()
    }

    #[inline]
    fn record_namespace(&mut self, namespace: Target, role: Role) {
        if !self.namespaces.contains(&(namespace, role)) {
            self.namespaces.push((namespace, role));
        }
    }

    fn add(
        &mut self,
        namespace: Target,
        kind: Kind,
        key: &[u8],
        value: [&[u8]; 2],
    ) -> Result<&mut Self> {
        check("key_bytes", MAX_KEY_BYTES, key.len())?;
        let value_len = value[0].len() + value[1].len();
        let user_len = if kind.is_expiring() {
            value[1].len()
        } else {
            value_len
        };
        check("value_bytes", MAX_VALUE_BYTES, user_len)?;
        let max_len = 1 + 5 + 5 + key.len() + 5 + value_len;
        check("batch_bytes", MAX_BATCH_BYTES, self.encoded.len() + max_len)?;
        check(
            "batch_operations",
            u32::MAX as usize - 1,
            self.count as usize + 1,
        )?;
        self.encoded.reserve(max_len);
        self.encoded.push(kind as u8);
        codec::put_varint_u32(&mut self.encoded, namespace.id.0);
        codec::put_varint_u32(&mut self.encoded, key.len() as u32);
        self.encoded.extend_from_slice(key);
        if kind != Kind::Delete {
            codec::put_varint_u32(&mut self.encoded, value_len as u32);
            self.encoded.extend_from_slice(value[0]);
            self.encoded.extend_from_slice(value[1]);
        }
        self.count += 1;
        self.record_namespace(namespace, Role::Operation);
        self.only_deletes &= matches!(kind, Kind::Delete | Kind::RangeDelete);
        Ok(self)
    }

    /// The number of operations.
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether there is no operation.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Bytes of the log record.
    pub fn encoded_len(&self) -> usize {
        self.encoded.len() - self.header_offset()
    }

    /// The number of reserved header bytes that are unused.
    fn header_offset(&self) -> usize {
        unused_header_bytes(self.count)
    }

    /// Empties the batch, keeping its memory.
    pub fn clear(&mut self) {
        self.encoded.truncate(HEADER_BYTES);
        self.count = 0;
        self.requirements.clear();
        self.read_set = None;
        self.namespaces.clear();
        self.only_deletes = true;
        self.is_allowed_on_full_disk = false;
        self.ttls.clear();
    }

    /// Marks the end of the operations added so far. [`WriteBatch::clear`] invalidates the savepoint.
    #[doc(hidden)]
    #[inline]
    pub fn savepoint(&self) -> Savepoint {
        Savepoint {
            encoded: self.encoded.len(),
            count: self.count,
            namespaces: self.namespaces.len(),
            only_deletes: self.only_deletes,
            ttls: self.ttls.len(),
        }
    }

    /// Removes the operations added since a savepoint of this batch. Conditions and the read set are kept, because the
    /// decision to roll back may itself depend on what the caller read.
    #[doc(hidden)]
    pub fn rollback_to(&mut self, savepoint: Savepoint) {
        if savepoint.count >= self.count {
            return;
        }
        self.encoded.truncate(savepoint.encoded);
        self.count = savepoint.count;
        let mut position = 0;
        self.namespaces.retain(|(_, role)| {
            position += 1;
            position <= savepoint.namespaces || *role == Role::Condition
        });
        self.only_deletes = savepoint.only_deletes;
        self.ttls.truncate(savepoint.ttls);
    }

    /// Lets this batch be written on a full disk, using the space that is reserved for deletes. Has no effect on a
    /// batch larger than 256 KiB. Meant for a rare write that cannot wait, such as the revocation of a login.
    #[doc(hidden)]
    pub fn allow_on_full_disk(&mut self) {
        self.is_allowed_on_full_disk = true;
    }

    /// Like [`WriteBatch::put`], for a small bookkeeping entry that accompanies deletes. A full disk accepts batches
    /// that only delete, and this put does not count against that rule.
    #[doc(hidden)]
    pub fn put_beside_deletes(
        &mut self,
        namespace: NamespaceId,
        key: &[u8],
        value: &[u8],
    ) -> Result<()> {
        let only_deletes = self.only_deletes;
        self.put(namespace, key, value)?;
        self.only_deletes = only_deletes;
        Ok(())
    }

    /// Treats the batch so far as if it only deleted, so that a full disk accepts it. The caller guarantees that its
    /// puts only replace values with ones that are no larger, or are small bookkeeping entries.
    #[doc(hidden)]
    pub fn count_as_deletes(&mut self) {
        self.only_deletes = true;
    }

    /// Whether a full disk accepts the batch. Deletes need no space beyond their log record.
    #[doc(hidden)]
    pub fn fits_full_disk(&self) -> bool {
        const MAX_ALLOWED_BYTES: usize = 256 << 10;
        self.only_deletes || self.is_allowed_on_full_disk && self.encoded_len() <= MAX_ALLOWED_BYTES
    }

    /// The namespaces of the operations and the conditions.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = Target> {
        self.namespaces.iter().map(|(namespace, _)| *namespace)
    }

    /// The conditions that must hold for the batch to be written.
    #[doc(hidden)]
    pub fn requirements(&self) -> &[Requirement] {
        &self.requirements
    }

    /// Appends an operation of another batch.
    pub(crate) fn add_copy(&mut self, operation: &Operation<'_>) -> Result<&mut Self> {
        let expiry_bytes = size_of::<u64>() * usize::from(operation.kind.is_expiring());
        let value = operation.value;
        let (expiry, rest) = value.split_at(expiry_bytes.min(value.len()));
        let namespace = Target::of(operation.namespace);
        self.add(namespace, operation.kind, operation.key, [expiry, rest])
    }

    /// Gives the first operation its sequence number and returns the log record.
    #[doc(hidden)]
    pub fn seal(&mut self, base: SeqNo) -> &[u8] {
        let start = self.header_offset();
        let word = header_word(base, self.count);
        self.encoded[start..start + 8].copy_from_slice(&word.to_le_bytes());
        if self.count >= MIN_EXTENDED_COUNT {
            self.encoded[8..12].copy_from_slice(&self.count.to_le_bytes());
        }
        &self.encoded[start..]
    }

    /// The operations, in order.
    #[doc(hidden)]
    #[inline]
    pub fn operations(&self) -> Operations<'_> {
        Operations {
            rest: codec::Reader::new(&self.encoded[HEADER_BYTES..]),
            left: self.count,
        }
    }
}

fn check(limit: &'static str, max: usize, actual: usize) -> Result<()> {
    if actual > max {
        return Err(Error::LimitExceeded {
            limit,
            max: max as u64,
            actual: actual as u64,
        });
    }
    Ok(())
}

/// One operation of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation<'a> {
    /// The type of operation.
    pub kind: Kind,
    /// The target namespace.
    pub namespace: NamespaceId,
    /// The key, or the start of a range delete.
    pub key: &'a [u8],
    /// The value, encoded according to `kind`.
    pub value: &'a [u8],
}

/// A decoded log record.
#[derive(Clone, Debug)]
pub struct BatchReader<'a> {
    /// Sequence number of the first operation.
    pub base: SeqNo,
    /// How many operations follow.
    pub count: u32,
    operations: Operations<'a>,
}

impl<'a> BatchReader<'a> {
    /// Decodes the header of a log record. The error describes the corruption.
    pub fn new(record: &'a [u8]) -> std::result::Result<Self, &'static str> {
        let mut reader = codec::Reader::new(record);
        const SHORT: &str = "the batch is shorter than its header";
        let word = reader.u64().ok_or(SHORT)?;
        let base = word & SeqNo::MAX.0;
        let count = match (word >> 56) as u32 {
            MIN_EXTENDED_COUNT => reader.u32().ok_or(SHORT)?,
            few => few,
        };
        if count < MIN_EXTENDED_COUNT && word >> 56 == u64::from(MIN_EXTENDED_COUNT) {
            return Err("the batch uses the extended count for too few operations");
        }
        let last = base
            .checked_add(u64::from(count))
            .ok_or("the sequence number overflows")?;
        if last > SeqNo::MAX.0 {
            return Err("the sequence number is out of range");
        }
        let operations = Operations {
            rest: reader,
            left: count,
        };
        Ok(Self {
            base: SeqNo(base),
            count,
            operations,
        })
    }

    /// Re-encodes the batch with `base` as its first sequence number.
    pub fn encode_at(&self, base: SeqNo) -> Vec<u8> {
        let operations = self.operations.rest.rest();
        let header = HEADER_BYTES - unused_header_bytes(self.count);
        let mut out = Vec::with_capacity(header + operations.len());
        codec::put_u64(&mut out, header_word(base, self.count));
        if self.count >= MIN_EXTENDED_COUNT {
            codec::put_u32(&mut out, self.count);
        }
        out.extend_from_slice(operations);
        out
    }

    /// The operations, in order. After an error there is no further item.
    pub fn operations(self) -> Operations<'a> {
        self.operations
    }
}

/// Iterates over the operations of a batch.
#[derive(Clone, Debug)]
pub struct Operations<'a> {
    rest: codec::Reader<'a>,
    left: u32,
}

impl<'a> Operations<'a> {
    /// The numbers of bytes and of operations that remain to be decoded.
    pub(crate) fn left(&self) -> (usize, u32) {
        (self.rest.remaining(), self.left)
    }

    /// Resumes iterating over `record` at a position returned by [`Operations::left`].
    pub(crate) fn resume(record: &'a [u8], (bytes, left): (usize, u32)) -> Self {
        let skip = record.len().saturating_sub(bytes);
        let rest = codec::Reader::new(record.get(skip..).unwrap_or_default());
        Self { rest, left }
    }

    fn decode(&mut self) -> std::result::Result<Operation<'a>, &'static str> {
        let rest = &mut self.rest;
        let kind = rest.u8().ok_or("an operation is missing")?;
        let kind = Kind::from_u8(kind).ok_or("an operation has an unknown kind")?;
        if kind.is_blob() {
            return Err("a blob pointer in a batch");
        }
        let namespace = NamespaceId(rest.varint_u32().ok_or("a namespace is cut short")?);
        let key = rest.bytes().ok_or("a key is cut short")?;
        let value = match kind {
            Kind::Delete => &[],
            _ => rest.bytes().ok_or("a value is cut short")?,
        };
        if kind.is_expiring() && value.len() < 8 {
            return Err("an expiry is cut short");
        }
        Ok(Operation {
            kind,
            namespace,
            key,
            value,
        })
    }
}

impl<'a> Iterator for Operations<'a> {
    type Item = std::result::Result<Operation<'a>, &'static str>;

    // Always inlined, because a function call would cost more than decoding a small operation.
    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 && self.rest.is_empty() {
            return None;
        }
        if self.left > 0
            && let Some((operation, rest)) = split_small(self.rest.rest())
        {
            self.left -= 1;
            self.rest = codec::Reader::new(rest);
            return Some(Ok(operation));
        }
        self.next_of_any_size()
    }
}

/// Fast path: decodes a put or delete whose namespace ID is below 128, whose key is shorter than 128 bytes and whose
/// value is shorter than 16 KiB. Returns the operation and the bytes after it, or `None` for anything else.
#[inline(always)]
fn split_small(bytes: &[u8]) -> Option<(Operation<'_>, &[u8])> {
    /// The continuation bit of a varint: set in every byte but the last.
    const MORE: u8 = 0x80;
    let [kind, namespace @ ..MORE, key_len @ ..MORE, rest @ ..] = bytes else {
        return None;
    };
    let kind = Kind::from_u8(*kind)?;
    let (key, rest) = rest.split_at_checked(usize::from(*key_len))?;
    let (value_len, rest) = match rest {
        _ if kind == Kind::Delete => (0, rest),
        [len @ ..MORE, rest @ ..] => (usize::from(*len), rest),
        [low, high @ 1..MORE, rest @ ..] => {
            (usize::from(low & !MORE) | usize::from(*high) << 7, rest)
        }
        _ => return None,
    };
    match kind {
        Kind::Put | Kind::PutTyped | Kind::Delete => {}
        Kind::PutExpiring | Kind::PutTypedExpiring if value_len >= size_of::<u64>() => {}
        _ => return None,
    }
    let (value, rest) = rest.split_at_checked(value_len)?;
    let namespace = NamespaceId((*namespace).into());
    Some((
        Operation {
            kind,
            namespace,
            key,
            value,
        },
        rest,
    ))
}

impl Operations<'_> {
    #[inline(never)]
    fn next_of_any_size(&mut self) -> Option<<Self as Iterator>::Item> {
        if self.left == 0 {
            if self.rest.is_empty() {
                return None;
            }
            self.rest = codec::Reader::new(&[]);
            return Some(Err("bytes follow the last operation"));
        }
        self.left -= 1;
        let item = self.decode();
        if item.is_err() {
            self.left = 0;
            self.rest = codec::Reader::new(&[]);
        }
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const NS: NamespaceId = NamespaceId(3);

    #[test]
    fn a_rollback_removes_operations_and_keeps_conditions() {
        let mut batch = WriteBatch::new();
        batch.delete(NS, b"kept").unwrap();
        let (mut expected, savepoint) = (batch.clone(), batch.savepoint());
        batch.require(NS, b"read", Condition::Absent).unwrap();
        // Enough operations for the longer header.
        for _ in 0..MIN_EXTENDED_COUNT {
            batch
                .put_living(NamespaceId(4), b"k", b"v", (1, 2))
                .unwrap();
        }
        batch.rollback_to(savepoint);
        assert_eq!(batch.seal(SeqNo(9)), expected.seal(SeqNo(9)));
        assert!(batch.namespaces().all(|namespace| namespace.id == NS));
        assert!(batch.fits_full_disk() && batch.lifetimes().next().is_none());
        assert_eq!(batch.requirements().len(), 1);
    }

    #[test]
    fn golden_bytes() {
        let mut batch = WriteBatch::new();
        batch.put(NS, b"k", b"v").unwrap();
        batch
            .put_expiring(NamespaceId(300), b"", b"", 0x0102)
            .unwrap();
        batch.delete(NS, b"d").unwrap();
        batch.delete_range(NS, b"a", b"b").unwrap();
        batch.put_typed(NS, b"t", b"\x01", None).unwrap();
        batch
            .put_typed(NS, b"t", b"\x01", Some((None, 0x0304)))
            .unwrap();
        let bytes = batch.seal(SeqNo(9)).to_vec();
        let expected = [
            &[9, 0, 0, 0, 0, 0, 0, 6][..],
            &[1, 3, 1, b'k', 1, b'v'],
            &[2, 0xac, 0x02, 0, 8, 2, 1, 0, 0, 0, 0, 0, 0],
            &[0, 3, 1, b'd'],
            &[5, 3, 1, b'a', 1, b'b'],
            &[6, 3, 1, b't', 1, 1],
            &[7, 3, 1, b't', 9, 4, 3, 0, 0, 0, 0, 0, 0, 1],
        ]
        .concat();
        assert_eq!(bytes, expected);
    }

    #[test]
    fn large_batches_use_an_extended_count() {
        for count in [1, 254, 255, 256, 1000] {
            let mut batch = WriteBatch::new();
            for i in 0..count {
                batch.delete(NS, &[i as u8]).unwrap();
            }
            let base = SeqNo(SeqNo::MAX.0 - 1000);
            let record = batch.seal(base).to_vec();
            assert_eq!(record.len(), batch.encoded_len());
            assert_eq!(record.len(), if count < 255 { 8 } else { 12 } + 4 * count);
            let elsewhere = batch.seal(SeqNo::ZERO).to_vec();
            let elsewhere = BatchReader::new(&elsewhere).unwrap();
            assert_eq!(elsewhere.encode_at(base), record);
            let reader = BatchReader::new(&record).unwrap();
            assert_eq!((reader.base, reader.count as usize), (base, count));
            assert_eq!(reader.operations().filter(|o| o.is_ok()).count(), count);
        }
        let few = [[0; 7].as_slice(), &[255, 254, 0, 0, 0]].concat();
        assert!(BatchReader::new(&few).is_err());
    }

    #[test]
    fn ttls_are_located_in_the_record() {
        for others in [0, 253, 254, 300] {
            let mut batch = WriteBatch::new();
            batch.put_living(NS, b"a", b"value", (5, 77)).unwrap();
            for _ in 0..others {
                batch.put_expiring(NS, b"b", b"", 9).unwrap();
            }
            batch.put_living(NS, b"c", b"", (6, 78)).unwrap();
            let lifetimes: Vec<Ttl> = batch.lifetimes().collect();
            let record = batch.seal(SeqNo(1)).to_vec();
            let found = lifetimes.iter().map(|lifetime| {
                let (expiry_bytes, _) = record[lifetime.position..].split_first_chunk().unwrap();
                (lifetime.ms, u64::from_le_bytes(*expiry_bytes))
            });
            assert_eq!(found.collect::<Vec<_>>(), [(5, 77), (6, 78)]);
            batch.clear();
            assert_eq!(batch.lifetimes().count(), 0);
        }
    }

    #[test]
    fn limit_errors_name_the_limit_and_leave_the_batch_unchanged() {
        let mut batch = WriteBatch::new();
        let long = vec![0; MAX_KEY_BYTES + 1];
        for error in [
            batch.put(NS, &long, b"").unwrap_err(),
            batch.delete(NS, &long).unwrap_err(),
            batch.delete_range(NS, b"", &long).unwrap_err(),
            batch.require(NS, &long, Condition::Absent).unwrap_err(),
        ] {
            assert_eq!(
                error.to_string(),
                "limit key_bytes exceeded: at most 65536, got 65537"
            );
        }
        assert!(batch.delete_range(NS, b"b", b"b").is_err());
        assert!(batch.is_empty());
        assert_eq!(batch.encoded_len(), 8);
        batch.put(NS, &long[1..], b"").unwrap();
        assert_eq!(batch.len(), 1);
    }

    #[test]
    fn small_operations_are_decoded_like_all_others() {
        for value_len in [0, 7, 8, 127, 128, 16_383, 16_384] {
            let mut batch = WriteBatch::new();
            batch
                .put(NamespaceId(1), b"k", &vec![1; value_len])
                .unwrap();
            for (at, byte) in (0..6).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                let mut bytes = [&batch.encoded[HEADER_BYTES..], &[0]].concat();
                bytes[at] = byte;
                let mut quick = Operations::resume(&bytes, (bytes.len(), 1));
                let mut general = quick.clone();
                for _ in 0..3 {
                    assert_eq!(quick.next(), general.next_of_any_size());
                    assert_eq!(quick.left(), general.left());
                }
            }
        }
    }

    proptest! {
        #[test]
        fn any_bytes_decode_or_fail(bytes: Vec<u8>) {
            if let Ok(reader) = BatchReader::new(&bytes) {
                for operation in reader.operations().take(1000) {
                    let _ = operation;
                }
            }
        }

        #[test]
        #[ignore = "slow: cargo xtask test"]
        fn round_trip(ops: Vec<(u8, u32, Vec<u8>, Vec<u8>)>) {
            let mut batch = WriteBatch::new();
            let mut expected = Vec::new();
            for (kind, ns, key, value) in &ops {
                let ns = NamespaceId(*ns);
                match kind % 3 {
                    0 => batch.delete(ns, key).unwrap(),
                    1 => batch.put(ns, key, value).unwrap(),
                    _ => batch.put_expiring(ns, key, value, 7).unwrap(),
                };
                expected.push((ns, key.clone()));
            }
            let record = batch.seal(SeqNo(1)).to_vec();
            let reader = BatchReader::new(&record).unwrap();
            prop_assert_eq!(reader.count as usize, ops.len());
            let read: Vec<_> =
                reader.operations().map(|o| o.map(|o| (o.namespace, o.key.to_vec())).unwrap()).collect();
            prop_assert_eq!(read, expected);
            for cut in 8..record.len() {
                let reader = BatchReader::new(&record[..cut]).unwrap();
                prop_assert!(reader.operations().any(|o| o.is_err()));
            }
        }
    }
}
