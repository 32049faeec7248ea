//! State machine commands. A command is the payload of a log entry: a batch of client writes with one timestamp.
//!
//! ```text
//! command      version u8 (1) | time u64 (Unix milliseconds) | n varint, n times: write (bytes)
//! write        kind u8 | body (the rest)
//!              1  requirements, then a batch in the format of `firn_engine::batch`
//!              2  create a namespace: its name      3  drop a namespace: its name
//!             12  upgrade the format version: varint (2 or later); must be the command's only write
//!             13  a step of a shard: its causes, the step (see `shard::step`), then the body of kind 1
//!             14  n varint, n times: observation (see `observation`), then a write with n conditions; only in the log
//!             15  a read set (bytes), then a write of kind 1; only on its way to the leader
//!             16  the ID of this attempt, then a write of any kind above but 12 (see `receipts`)
//!             17  the ID of an attempt to settle, then an empty write of kind 1
//! ID           process u64 | slot u32 | number u64
//! read set     expiry: optional varint | n varint, n times: namespace varint | start bytes | end: optional bytes
//!              | version varint
//! requirements n varint, n times: namespace varint | key bytes | condition
//! condition    0  absent      1  exists      2 version varint  the key has this version
//! outcome      kind u8 | numbers as varints (see `Outcome`); part of message version 1
//! ```
//!
//! The base sequence number of a batch is 0, because the numbers are assigned when it is applied.
//!
//! A command with time 0 and no writes is a *flush marker*: every node rotates its memtables after it, so all
//! nodes flush the same data. Builds that predate flush markers treat it as a no-op. A command with time 1 and no
//! writes is a *comparison marker*: every node pins its contents after it, to hash them. Earlier builds ignore it.
//!
//! The leader proposes an upgrade of the format version (see [`firn_engine::formats`]) only if every member supports
//! the new version. A build that does not support it halts at that entry.
//!
//! A write is encoded once, by the node that received it from the client. The leader validates a forwarded write once,
//! and after that it is only copied. The writes of an entry are evaluated and applied in order. Each sees the earlier
//! ones and succeeds or fails on its own.
//!
//! A value with a TTL ([`WriteBatch::put_living`]) carries a relative [`Ttl`] until the leader converts it to an
//! absolute expiry time, using the command's timestamp.
//!
//! **Stored on disk and sent between nodes: never change or reuse a kind.**

use bytes::{Buf as _, Bytes};
use firn_common::wire::Wire;
use firn_engine::batch::{BatchReader, Condition, Requirement, Ttl};
use firn_engine::key::{Kind, NamespaceId};
use firn_engine::options::{MAX_BATCH_BYTES, MAX_KEY_BYTES, MAX_NAMESPACE_BYTES, MAX_VALUE_BYTES};
use firn_engine::state_machine::apply::Change;
use firn_engine::{Db, ReadSet, SeqNo, WriteBatch};
use firn_io::codec::{Reader, put_bytes, put_u8, put_u64, put_varint_u32, put_varint_u64};

use crate::codec::{DecodeError, decode_all};
use crate::full_disk;
use crate::observation::Observation;
use crate::receipts::Label;
use crate::request_id::RequestId;
use crate::shard::apply::StepWrite;
use crate::shard::rows;
use crate::shard::{Causes, Step};

/// Maximum size, in bytes, of a write that stores values and is still accepted on a full disk (see
/// `Write::fits_full_disk`).
const MAX_FULL_DISK_BYTES: usize = 256 << 10;

/// The command format version that this build reads and writes.
pub const COMMAND_VERSION: u8 = 1;
/// Maximum number of conditions in one write.
pub const MAX_REQUIREMENTS: usize = 1 << 16;
/// Maximum encoded size of a write, in bytes.
pub const MAX_WRITE_BYTES: usize = MAX_BATCH_BYTES + (64 << 20);

/// The largest size of an encoded condition, without its key.
const MAX_CONDITION_BYTES: usize = 20;

/// The time of a comparison marker.
const COMPARISON_MARKER_MS: u64 = 1;

const KIND_BATCH: u8 = 1;
const KIND_CREATE: u8 = 2;
const KIND_DROP: u8 = 3;
const KIND_UPGRADE: u8 = 12;
const KIND_STEP: u8 = 13;
const KIND_OBSERVED: u8 = 14;
const KIND_READ_SET: u8 = 15;
const KIND_ATTEMPT: u8 = 16;
const KIND_SETTLE: u8 = 17;

/// One encoded client write, which is applied atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    bytes: Bytes,
    /// Relative TTLs, ordered by their offset in `bytes`.
    ttls: Vec<Ttl>,
    /// The ID that links the write to a receipt, if any. It is encoded before `bytes` in a message and in the log.
    label: Option<Label>,
    /// Whether its sender knows that a full disk may accept it, which its operations need not show. This is not logged.
    pub(crate) is_removal: bool,
}

/// Sets the expiry fields of an encoded write to `time_ms` plus their TTLs.
fn set_expiry_times(bytes: &mut [u8], ttl_list: &[Ttl], time_ms: u64) {
    for ttl in ttl_list {
        let expires_at_ms = time_ms.saturating_add(ttl.ms).to_le_bytes();
        if let Some(expiry_field) = bytes.get_mut(ttl.position..ttl.position + 8) {
            expiry_field.copy_from_slice(&expires_at_ms);
        }
    }
}

impl Write {
    /// Encodes a batch with its conditions and its read set. If the data of the read set has changed, the outcome is a
    /// failed condition whose index is one past the batch's last condition.
    pub fn batch(batch: &mut WriteBatch) -> Self {
        let conditions = batch.requirements().iter();
        let condition_bytes: usize = conditions
            .map(|it| it.key.len() + MAX_CONDITION_BYTES)
            .sum();
        let mut header =
            Vec::with_capacity(MAX_HEADER_BYTES + condition_bytes + batch.encoded_len());
        if let Some(reads) = batch.read_set() {
            let mut encoded = Vec::new();
            reads.put(&mut encoded);
            header.push(KIND_READ_SET);
            put_bytes(&mut header, &encoded);
        }
        header.push(KIND_BATCH);
        Self::with_header(header, batch)
    }

    /// Encodes a step of a shard, with its batch and conditions. Requires format version
    /// [`SHARDED`](firn_engine::formats::SHARDED).
    pub fn step(step: &Step, causes: &Causes, batch: &mut WriteBatch) -> Self {
        let mut out = vec![KIND_STEP];
        causes.put(&mut out);
        step.put(&mut out);
        Self::with_header(out, batch)
    }

    fn with_header(mut out: Vec<u8>, batch: &mut WriteBatch) -> Self {
        put_varint_u64(&mut out, batch.requirements().len() as u64);
        for requirement in batch.requirements() {
            put_varint_u32(&mut out, requirement.namespace.0);
            put_bytes(&mut out, &requirement.key);
            requirement.condition.put(&mut out);
        }
        let before = out.len();
        let ttl_list = batch.lifetimes().map(|ttl| Ttl {
            position: before + ttl.position,
            ..ttl
        });
        let ttl_list = ttl_list.collect();
        out.extend_from_slice(batch.seal(SeqNo::ZERO));
        Self {
            bytes: out.into(),
            ttls: ttl_list,
            label: None,
            is_removal: batch.fits_full_disk(),
        }
    }

    fn plain(bytes: impl Into<Bytes>) -> Self {
        Self {
            bytes: bytes.into(),
            ttls: Vec::new(),
            label: None,
            is_removal: false,
        }
    }

    /// Gives this write the ID of an attempt, so that the sender can [settle](Write::settle) it after an unknown
    /// outcome. Requires format version [`RECEIPTS`](firn_engine::formats::RECEIPTS).
    #[must_use]
    pub fn with_id(mut self, id: Option<RequestId>) -> Self {
        self.label = id.map(Label::Attempt);
        self
    }

    /// An empty write that returns the final outcome of the attempt `id` (see [`crate::receipts`]).
    pub fn settle(id: RequestId) -> Self {
        Self {
            label: Some(Label::Settle(id)),
            ..Self::batch(&mut WriteBatch::new())
        }
    }

    /// The same write, with or without its sender's word that it only removes data.
    pub(crate) fn marked_as_removal(self, is_removal: bool) -> Self {
        Self { is_removal, ..self }
    }

    pub(crate) fn is_settlement(&self) -> bool {
        matches!(self.label, Some(Label::Settle(_)))
    }

    pub(crate) fn has_id(&self) -> bool {
        self.label.is_some()
    }

    /// Appends the write as a byte string: its label, then the encoded `observations`, then its body.
    pub fn put(&self, out: &mut Vec<u8>, observations: &[u8]) {
        let label_bytes = self.label.map_or(0, |_| 1 + RequestId::BYTES);
        put_varint_u64(
            out,
            (label_bytes + observations.len() + self.bytes.len()) as u64,
        );
        if let Some(label) = self.label {
            let (kind, id) = match label {
                Label::Attempt(id) => (KIND_ATTEMPT, id),
                Label::Settle(id) => (KIND_SETTLE, id),
            };
            out.push(kind);
            id.encode(out);
        }
        out.extend_from_slice(observations);
        out.extend_from_slice(&self.bytes);
    }

    /// A write that creates a namespace.
    pub fn create_namespace(name: &str) -> Self {
        Self::plain([&[KIND_CREATE], name.as_bytes()].concat())
    }

    /// A write that drops a namespace and all its data.
    pub fn drop_namespace(name: &str) -> Self {
        Self::plain([&[KIND_DROP], name.as_bytes()].concat())
    }

    /// Validates a write that another node encoded, including all size limits. `ttl_list` must be ordered by position.
    pub fn from_bytes(mut bytes: Bytes, ttl_list: Vec<Ttl>) -> Result<Self, DecodeError> {
        let error = |detail| DecodeError {
            what: "write",
            detail,
        };
        let (label, rest) = split_label(&bytes);
        let label_bytes = bytes.len() - rest.len();
        bytes.advance(label_bytes);
        if bytes.len() > MAX_WRITE_BYTES {
            return Err(error("the write is too large"));
        }
        if bytes.first() == Some(&KIND_OBSERVED) {
            return Err(error("only a leader adds observations"));
        }
        let (encoded_reads, inner) = split_read_set(&bytes);
        if encoded_reads.is_some_and(|encoded| {
            ReadSet::from_bytes(encoded).is_none() || inner.first() != Some(&KIND_BATCH)
        }) {
            return Err(error("read set"));
        }
        let parsed = Parsed::read(inner)?;
        let mut unmatched_ttls = ttl_list.iter().peekable();
        if let Some((requirements, batch)) = parsed.into_batch() {
            if requirements.iter().any(|r| r.key.len() > MAX_KEY_BYTES) {
                return Err(error("the key of a condition is too long"));
            }
            let (begin, mut size) = (bytes.as_ptr() as usize, 0);
            for operation in batch.operations() {
                let operation = operation.map_err(error)?;
                if operation.kind.is_expiring() {
                    let position = operation.value.as_ptr() as usize - begin;
                    unmatched_ttls.next_if(|ttl| ttl.position == position);
                }
                let is_range = operation.kind == Kind::RangeDelete;
                let max = match operation.kind {
                    Kind::RangeDelete => MAX_KEY_BYTES,
                    Kind::PutExpiring => MAX_VALUE_BYTES + 8,
                    _ => MAX_VALUE_BYTES,
                };
                if operation.key.len() > MAX_KEY_BYTES || operation.value.len() > max {
                    return Err(error("a key or value is too long"));
                }
                if is_range && operation.key >= operation.value {
                    return Err(error("the start of a range is not before its end"));
                }
                size += operation.key.len() + operation.value.len();
            }
            if size > MAX_BATCH_BYTES {
                return Err(error("the batch is too large"));
            }
        }
        if unmatched_ttls.next().is_some() {
            return Err(error("a TTL refers to no expiring operation"));
        }
        Ok(Self {
            bytes,
            ttls: ttl_list,
            label,
            is_removal: false,
        })
    }

    /// The encoded write, without its ID.
    pub fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The TTLs that the leader will convert to expiry times, ordered by their offset in the encoded write.
    pub fn ttls(&self) -> &[Ttl] {
        &self.ttls
    }

    /// Returns a copy whose TTLs are converted to expiry times, counted from `time_ms`.
    pub fn with_expiry_times(&self, time_ms: u64) -> Self {
        if self.ttls.is_empty() {
            return self.clone();
        }
        let mut bytes = self.bytes.to_vec();
        set_expiry_times(&mut bytes, &self.ttls, time_ms);
        Self {
            label: self.label,
            ..Self::plain(bytes)
        }
    }

    /// A reader of the write's operations, if it is a batch.
    pub fn batch_reader(&self) -> Option<BatchReader<'_>> {
        if let [KIND_BATCH, body @ ..] = &self.bytes[..] {
            let mut r = Reader::new(body);
            for _ in 0..r.varint_u64()? {
                get_requirement(&mut r)?;
            }
            return BatchReader::new(r.rest()).ok();
        }
        let (_, batch) = self.parse()?.into_batch()?;
        Some(batch)
    }

    /// Parses the write. Its operations are not checked again, because they were validated when it was created.
    pub(crate) fn parse(&self) -> Option<Parsed<'_>> {
        Parsed::read_header(split_read_set(&self.bytes).1).ok()
    }

    /// Whether the write is an ordinary batch, and not a shard's step or a change of namespaces.
    pub(crate) fn is_plain_batch(&self) -> bool {
        matches!(self.bytes.first(), Some(&(KIND_BATCH | KIND_READ_SET)))
    }

    /// Whether the write has conditions or a read set.
    pub(crate) fn is_conditional(&self) -> bool {
        match self.bytes[..] {
            [KIND_BATCH, count, ..] => count != 0,
            [KIND_READ_SET, ..] => true,
            _ => !self.conditions().is_empty(),
        }
    }

    pub(crate) fn conditions(&self) -> Vec<Requirement> {
        let parts = self.parse().and_then(Parsed::into_batch);
        parts.map(|(conditions, _)| conditions).unwrap_or_default()
    }

    pub(crate) fn has_read_set(&self) -> bool {
        self.bytes.first() == Some(&KIND_READ_SET)
    }

    pub(crate) fn read_set(&self) -> Option<ReadSet> {
        ReadSet::from_bytes(split_read_set(&self.bytes).0?)
    }

    /// The same write without its read set. Copies no data.
    pub(crate) fn without_read_set(&self) -> Self {
        let skipped = self.bytes.len() - split_read_set(&self.bytes).1.len();
        let shift = |ttl: &Ttl| Ttl {
            position: ttl.position - skipped,
            ..*ttl
        };
        Self {
            bytes: self.bytes.slice(skipped..),
            ttls: self.ttls.iter().map(shift).collect(),
            ..*self
        }
    }

    /// Whether the write is accepted on a full disk. Deletes are. So is a small write to the namespace `users`, which
    /// may revoke access, and a small copy of the catalog, which may also drop a namespace or an index.
    pub(crate) fn fits_full_disk(&self, db: &Db, users: Option<NamespaceId>) -> bool {
        self.is_removal || self.visibly_fits_full_disk(db, users)
    }

    /// Like [`Write::fits_full_disk`], but goes only by the operations.
    pub(crate) fn visibly_fits_full_disk(&self, db: &Db, users: Option<NamespaceId>) -> bool {
        if self.only_deletes(db) {
            return true;
        }
        if self.bytes.len() > MAX_FULL_DISK_BYTES {
            return false;
        }
        match self.parse() {
            Some(Parsed::Step(write)) if matches!(write.step, Step::CopyCatalog { .. }) => true,
            Some(parsed) => parsed.into_batch().is_some_and(|(_, batch)| {
                let mut operations = batch.operations().flatten();
                operations.all(|operation| Some(operation.namespace) == users)
            }),
            None => false,
        }
    }

    /// Whether the write only deletes, apart from the [small results](full_disk) that make it safe to repeat, or
    /// creates a system namespace. Removals need some of those, and their number is bounded.
    fn only_deletes(&self, db: &Db) -> bool {
        let parsed = match self.parse() {
            Some(Parsed::Drop(_)) => return true,
            Some(Parsed::Create(name)) => return rows::is_system(name),
            Some(parsed) => parsed,
            None => return false,
        };
        parsed
            .into_batch()
            .is_some_and(|(_, batch)| full_disk::accepts(db, batch))
    }
}

/// The label at the beginning of a write, if there is one, and the rest.
fn split_label(bytes: &[u8]) -> (Option<Label>, &[u8]) {
    let mut r = Reader::new(bytes);
    let label = match r.u8() {
        Some(KIND_ATTEMPT) => RequestId::decode(&mut r).map(Label::Attempt),
        Some(KIND_SETTLE) => RequestId::decode(&mut r).map(Label::Settle),
        _ => None,
    };
    (label, if label.is_some() { r.rest() } else { bytes })
}

/// The encoded read set at the beginning of a write, if there is one, and the rest.
fn split_read_set(bytes: &[u8]) -> (Option<&[u8]>, &[u8]) {
    let mut r = Reader::new(bytes);
    if r.u8() == Some(KIND_READ_SET)
        && let Some(encoded) = r.bytes()
    {
        return (Some(encoded), r.rest());
    }
    (None, bytes)
}

/// A write of a log entry.
pub(crate) struct Logged<'a> {
    pub(crate) label: Option<Label>,
    pub(crate) parsed: Parsed<'a>,
    /// The leader's observation for each condition, or empty if it has made none.
    pub(crate) observations: Vec<Observation>,
}

impl<'a> Logged<'a> {
    fn read(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let (label, rest) = split_label(bytes);
        let (observations, rest) = split_observations(rest)?;
        let parsed = Parsed::read(rest)?;
        if !observations.is_empty() && observations.len() != parsed.conditions().len() {
            return Err(MALFORMED_OBSERVATIONS);
        }
        Ok(Self {
            label,
            parsed,
            observations,
        })
    }
}

const MALFORMED_OBSERVATIONS: DecodeError = DecodeError {
    what: "write",
    detail: "observations",
};

/// The observations at the beginning of a write, and the rest.
fn split_observations(bytes: &[u8]) -> Result<(Vec<Observation>, &[u8]), DecodeError> {
    let mut r = Reader::new(bytes);
    if r.u8() != Some(KIND_OBSERVED) {
        return Ok((Vec::new(), bytes));
    }
    let observations = Wire::get(&mut r).ok_or(MALFORMED_OBSERVATIONS)?;
    Ok((observations, r.rest()))
}

/// A parsed write.
pub(crate) enum Parsed<'a> {
    Batch {
        requirements: Vec<Requirement>,
        batch: BatchReader<'a>,
    },
    Create(&'a str),
    Drop(&'a str),
    Step(Box<StepWrite<'a>>),
}

impl<'a> Parsed<'a> {
    fn read(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let parsed = Self::read_header(bytes)?;
        let batch = match &parsed {
            Self::Batch { batch, .. } => batch,
            Self::Step(step) => &step.batch,
            Self::Create(_) | Self::Drop(_) => return Ok(parsed),
        };
        // Reject the whole batch if its operation count does not match its contents.
        if batch
            .clone()
            .operations()
            .any(|operation| operation.is_err())
        {
            return Err(DecodeError {
                what: "write",
                detail: "invalid operation in the batch",
            });
        }
        Ok(parsed)
    }

    /// Like [`Parsed::read`], without checking the operations.
    fn read_header(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let error = |detail| DecodeError {
            what: "write",
            detail,
        };
        let mut r = Reader::new(bytes);
        let kind = r.u8().ok_or(error("empty input"))?;
        let read_batch = |r: &mut Reader<'a>| {
            let requirements = get_requirements(r).ok_or(error("conditions"))?;
            let batch = BatchReader::new(r.rest()).map_err(error)?;
            Ok((requirements, batch))
        };
        if kind == KIND_BATCH {
            let (requirements, batch) = read_batch(&mut r)?;
            return Ok(Self::Batch {
                requirements,
                batch,
            });
        }
        if kind == KIND_STEP {
            let causes: Causes = Wire::get(&mut r).ok_or(error("causes"))?;
            let kind = r.rest().first().copied().unwrap_or_default();
            let step = Step::get(&mut r).ok_or(error("its step is not supported by this build"))?;
            let (conditions, batch) = read_batch(&mut r)?;
            return Ok(Self::Step(Box::new(StepWrite {
                kind,
                step,
                causes,
                conditions,
                batch,
            })));
        }
        let name = str::from_utf8(r.rest()).map_err(|_| error("the name is not valid UTF-8"))?;
        if name.is_empty() || name.len() > MAX_NAMESPACE_BYTES {
            return Err(error("a namespace name must be 1 to 255 bytes long"));
        }
        match kind {
            KIND_CREATE => Ok(Self::Create(name)),
            KIND_DROP => Ok(Self::Drop(name)),
            _ => Err(error("its kind is not supported by this build")),
        }
    }

    fn conditions(&self) -> &[Requirement] {
        match self {
            Self::Batch { requirements, .. } => requirements,
            Self::Step(step) => &step.conditions,
            Self::Create(_) | Self::Drop(_) => &[],
        }
    }

    fn into_batch(self) -> Option<(Vec<Requirement>, BatchReader<'a>)> {
        match self {
            Self::Batch {
                requirements,
                batch,
            } => Some((requirements, batch)),
            Self::Step(step) => Some((step.conditions, step.batch)),
            Self::Create(_) | Self::Drop(_) => None,
        }
    }

    /// Converts the write to a change that the engine applies. Returns `Err` with the step if the write is a shard's
    /// step.
    #[inline]
    pub(crate) fn change(&self) -> Result<Change<'_>, &StepWrite<'a>> {
        Ok(match self {
            Self::Batch {
                requirements,
                batch,
            } => Change::Write {
                requirements,
                batch: batch.clone(),
            },
            Self::Create(name) => Change::CreateNamespace(name),
            Self::Drop(name) => Change::DropNamespace(name),
            Self::Step(step) => return Err(step),
        })
    }
}

fn get_requirement<'a>(r: &mut Reader<'a>) -> Option<(NamespaceId, &'a [u8], Condition)> {
    Some((NamespaceId(r.varint_u32()?), r.bytes()?, Condition::get(r)?))
}

fn get_requirements(r: &mut Reader<'_>) -> Option<Vec<Requirement>> {
    let mut requirements = Vec::new();
    for _ in 0..r.varint_u64().filter(|&n| n <= MAX_REQUIREMENTS as u64)? {
        let (namespace, key, condition) = get_requirement(r)?;
        requirements.push(Requirement {
            namespace,
            key: key.to_vec(),
            condition,
        });
    }
    Some(requirements)
}

/// Space reserved for the command header, which is written last because it holds the number of writes.
const MAX_HEADER_BYTES: usize = 1 + 8 + 10;

/// Builds a command from writes.
#[derive(Debug)]
pub struct CommandBuilder {
    time_ms: u64,
    /// The time from which TTLs count.
    ttl_start_ms: u64,
    /// Empty, or [`MAX_HEADER_BYTES`] of reserved space followed by the writes.
    bytes: Vec<u8>,
    count: u64,
}

impl CommandBuilder {
    /// Starts a command with the timestamp `time_ms`, in Unix milliseconds.
    pub fn new(time_ms: u64) -> Self {
        Self {
            time_ms,
            ttl_start_ms: time_ms,
            bytes: Vec::new(),
            count: 0,
        }
    }

    /// Counts TTLs from `now_ms`, if that is later than the timestamp.
    pub(crate) fn with_ttls_from(mut self, now_ms: u64) -> Self {
        if !crate::planted::is(crate::planted::Bug::TtlFromHeldTime) {
            self.ttl_start_ms = self.time_ms.max(now_ms);
        }
        self
    }

    /// Adds a write and converts its TTLs to expiry times.
    pub fn add(&mut self, write: &Write) {
        self.add_observed(write, &[]);
    }

    /// Like [`CommandBuilder::add`], and stores the leader's `observations` with the write. They must be empty, or one
    /// for each condition.
    pub(crate) fn add_observed(&mut self, write: &Write, observations: &[Observation]) {
        let mut prefix = Vec::new();
        if !observations.is_empty() {
            prefix.push(KIND_OBSERVED);
            put_varint_u64(&mut prefix, observations.len() as u64);
            observations
                .iter()
                .for_each(|observation| observation.put(&mut prefix));
        }
        self.bytes.resize(self.bytes.len().max(MAX_HEADER_BYTES), 0);
        write.put(&mut self.bytes, &prefix);
        let begin = self.bytes.len() - write.bytes.len();
        set_expiry_times(&mut self.bytes[begin..], &write.ttls, self.ttl_start_ms);
        self.count += 1;
    }

    /// Encoded size of the writes added so far, in bytes.
    pub fn len(&self) -> usize {
        self.bytes.len().saturating_sub(MAX_HEADER_BYTES)
    }

    /// Whether no write has been added.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the encoded command without copying the writes.
    pub fn finish(self) -> Bytes {
        let mut head = Vec::with_capacity(MAX_HEADER_BYTES);
        put_u8(&mut head, COMMAND_VERSION);
        put_u64(&mut head, self.time_ms);
        put_varint_u64(&mut head, self.count);
        let mut bytes = self.bytes;
        bytes.resize(bytes.len().max(MAX_HEADER_BYTES), 0);
        let start = MAX_HEADER_BYTES - head.len();
        bytes[start..MAX_HEADER_BYTES].copy_from_slice(&head);
        Bytes::from(bytes).slice(start..)
    }
}

/// Returns a flush marker: the command after which all nodes rotate their memtables.
pub fn flush_marker() -> Bytes {
    CommandBuilder::new(0).finish()
}

/// Returns a comparison marker: the command as of which all nodes hash their contents.
pub fn comparison_marker() -> Bytes {
    CommandBuilder::new(COMPARISON_MARKER_MS).finish()
}

/// Whether an encoded command is a [`comparison_marker`].
pub(crate) fn is_comparison_marker(command: &[u8]) -> bool {
    let no_writes = [0];
    command.split_first().is_some_and(|(_, rest)| {
        rest.strip_prefix(&COMPARISON_MARKER_MS.to_le_bytes()) == Some(&no_writes)
    })
}

/// Returns the command that upgrades the cluster to format version `format_version`.
pub fn upgrade(format_version: u16) -> Bytes {
    let mut write = vec![KIND_UPGRADE];
    put_varint_u64(&mut write, u64::from(format_version));
    let mut builder = CommandBuilder::new(0);
    builder.add(&Write::plain(write));
    builder.finish()
}

/// Returns the target format version if `command` is an upgrade. Skips decoding commands that are too long to be one.
pub(crate) fn upgrade_target(command: &[u8]) -> Option<u16> {
    // Command version, time, write count, and one write: length, kind and format version.
    const LONGEST: usize = 1 + 8 + 1 + 1 + 1 + 3;
    let short = (command.len() <= LONGEST).then_some(command)?;
    Command::decode(short).ok()?.upgrade_target()
}

/// A decoded command.
#[derive(Debug)]
pub struct Command<'a> {
    /// Cluster time when the leader built the command, in Unix milliseconds.
    pub time_ms: u64,
    writes: Vec<&'a [u8]>,
}

impl<'a> Command<'a> {
    /// Decodes the header and splits the writes. [`Command::with_changes`] parses the writes themselves.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        if bytes
            .first()
            .is_some_and(|&version| version != COMMAND_VERSION)
        {
            return Err(DecodeError {
                what: "command",
                detail: "its version is not supported by this build",
            });
        }
        decode_all("command", bytes, |r| {
            r.u8()?;
            let time_ms = r.u64()?;
            let mut writes = Vec::new();
            for _ in 0..r.varint_u64()? {
                writes.push(r.bytes()?);
            }
            Some(Self { time_ms, writes })
        })
    }

    /// The number of writes.
    pub fn len(&self) -> usize {
        self.writes.len()
    }

    /// Whether the command has no writes.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Whether the command is a [`flush_marker`].
    pub fn is_flush_marker(&self) -> bool {
        self.time_ms == 0 && self.is_empty()
    }

    /// Returns the target format version if the command is an upgrade (see [`upgrade`]). An upgrade has no other
    /// writes.
    pub fn upgrade_target(&self) -> Option<u16> {
        let [[KIND_UPGRADE, format_version @ ..]] = self.writes[..] else {
            return None;
        };
        let mut r = Reader::new(format_version);
        let format_version = r.varint_u64().filter(|_| r.is_empty())?;
        u16::try_from(format_version).ok()
    }

    /// The encoded writes.
    pub(crate) fn writes(&self) -> &[&'a [u8]] {
        &self.writes
    }

    /// Parses the writes.
    pub(crate) fn parse(&self) -> Result<Vec<Logged<'a>>, DecodeError> {
        let mut parsed = Vec::with_capacity(self.writes.len());
        for write in &self.writes {
            parsed.push(Logged::read(write)?);
        }
        Ok(parsed)
    }

    /// The conditions whose keys a node reads when it applies the command. Leaves out malformed writes.
    pub(crate) fn unobserved_conditions(&self) -> Vec<Requirement> {
        let mut unobserved = Vec::new();
        for write in &self.writes {
            let (_, write) = split_label(write);
            if let [KIND_BATCH, 0, ..] = write {
                continue;
            }
            let Ok((observations, rest)) = split_observations(write) else {
                continue;
            };
            if !observations.is_empty() && !observations.contains(&Observation::Unknown) {
                continue;
            }
            let parts = Parsed::read_header(rest).ok().and_then(Parsed::into_batch);
            for (index, required) in parts
                .into_iter()
                .flat_map(|(conditions, _)| conditions)
                .enumerate()
            {
                if observations
                    .get(index)
                    .is_none_or(|it| *it == Observation::Unknown)
                {
                    unobserved.push(required);
                }
            }
        }
        unobserved
    }

    /// Parses the writes, and passes those that are not steps to `f` as engine changes.
    pub fn with_changes<T>(&self, f: impl FnOnce(&[Change<'_>]) -> T) -> Result<T, DecodeError> {
        let parsed = self.parse()?;
        let changes: Vec<_> = parsed
            .iter()
            .filter_map(|write| write.parsed.change().ok())
            .collect();
        Ok(f(&changes))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::outcome::Outcome;

    #[test]
    fn a_flush_marker_is_a_command_without_writes() {
        let bytes = flush_marker();
        let command = Command::decode(&bytes).unwrap();
        assert!(command.is_flush_marker() && command.is_empty());
        let later = CommandBuilder::new(1).finish();
        assert!(!Command::decode(&later).unwrap().is_flush_marker());
        let mut builder = CommandBuilder::new(0);
        builder.add(&Write::create_namespace("n"));
        assert!(
            !Command::decode(&builder.finish())
                .unwrap()
                .is_flush_marker()
        );
    }

    #[test]
    fn a_format_upgrade_is_a_separate_command() {
        let bytes = upgrade(2);
        assert_eq!(bytes[..], [1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 12, 2]);
        let command = Command::decode(&bytes).unwrap();
        assert_eq!(
            (command.upgrade_target(), command.is_flush_marker()),
            (Some(2), false)
        );
        assert_eq!(
            Command::decode(&upgrade(300)).unwrap().upgrade_target(),
            Some(300)
        );
        assert_eq!(upgrade_target(&upgrade(u16::MAX)), Some(u16::MAX));
        assert_eq!(
            (upgrade_target(&flush_marker()), upgrade_target(b"")),
            (None, None)
        );
        assert_eq!(
            Command::decode(&flush_marker()).unwrap().upgrade_target(),
            None
        );
        // An upgrade cannot be forwarded as a write, because only the leader knows whether it is safe.
        let write = Bytes::copy_from_slice(&bytes[11..]);
        assert!(Write::from_bytes(write.clone(), Vec::new()).is_err());
        let mut builder = CommandBuilder::new(1);
        builder.add(&Write::plain(write));
        builder.add(&Write::create_namespace("n"));
        let both = builder.finish();
        let both = Command::decode(&both).unwrap();
        assert_eq!(both.upgrade_target(), None);
        assert!(both.with_changes(|_| ()).is_err());
    }

    pub(crate) fn any_write() -> impl Strategy<Value = Write> {
        let bytes = || vec(any::<u8>(), 0..12);
        let operation = (0..5_u8, 0..3_u32, bytes(), bytes(), any::<u64>());
        let condition = (0..3_u8, bytes(), 0..1000_u64);
        let batch = (vec(operation, 0..5), vec(condition, 0..3)).prop_map(|(ops, conditions)| {
            let mut batch = WriteBatch::new();
            for (kind, namespace, key, value, time) in ops {
                let namespace = NamespaceId(namespace);
                match kind {
                    0 => batch.put(namespace, &key, &value).map(drop),
                    1 => batch.put_expiring(namespace, &key, &value, time).map(drop),
                    2 => batch
                        .put_living(namespace, &key, &value, (time, 7))
                        .map(drop),
                    3 => batch.delete(namespace, &key).map(drop),
                    _ => {
                        let end = [&key[..], &[0]].concat();
                        batch.delete_range(namespace, &key, &end).map(drop)
                    }
                }
                .expect("within the limits");
            }
            for (kind, key, version) in conditions {
                let condition = match kind {
                    0 => Condition::Absent,
                    1 => Condition::Exists,
                    _ => Condition::VersionEquals(SeqNo(version)),
                };
                batch
                    .require(NamespaceId(1), &key, condition)
                    .expect("short");
            }
            Write::batch(&mut batch).marked_as_removal(false)
        });
        prop_oneof![
            4 => batch,
            1 => "[a-z]{1,9}".prop_map(|name| Write::create_namespace(&name)),
            1 => "[a-z]{1,9}".prop_map(|name| Write::drop_namespace(&name)),
        ]
    }

    pub(crate) fn any_outcome() -> impl Strategy<Value = Outcome> {
        prop_oneof![
            (any::<u64>(), any::<u64>()).prop_map(|(first, last)| Outcome::Written {
                first: SeqNo(first),
                last: SeqNo(last)
            }),
            (any::<u32>(), any::<Option<u64>>()).prop_map(|(index, actual)| {
                let actual = actual.map(SeqNo);
                Outcome::ConditionFailed { index, actual }
            }),
            any::<u32>().prop_map(|id| Outcome::NamespaceExists(NamespaceId(id))),
            any::<u32>().prop_map(|id| Outcome::Created(NamespaceId(id))),
            Just(Outcome::NamespaceNotFound),
            Just(Outcome::Dropped),
            Just(Outcome::Refused),
        ]
    }

    #[test]
    fn golden_bytes() {
        let mut batch = WriteBatch::new();
        batch.put(NamespaceId(2), b"k", b"v").unwrap();
        let version = Condition::VersionEquals(SeqNo(300));
        batch.require(NamespaceId(2), b"k", version).unwrap();
        let mut command = CommandBuilder::new(1000);
        assert!(command.is_empty());
        command.add(&Write::batch(&mut batch));
        command.add(&Write::create_namespace("n"));
        #[rustfmt::skip]
        let want: &[&[u8]] = &[
            &[1], &[0xe8, 3, 0, 0, 0, 0, 0, 0], &[2],
            &[22, 1, 1, 2, 1], b"k", &[2, 0xac, 2],
            &[0, 0, 0, 0, 0, 0, 0, 1], &[1, 2, 1], b"k", &[1], b"v",
            &[2, 2], b"n",
        ];
        assert_eq!(command.finish(), want.concat());
    }

    #[test]
    fn golden_bytes_of_a_read_set_and_of_observations() {
        let mut batch = WriteBatch::new();
        batch.put(NamespaceId(2), b"k", b"v").unwrap();
        batch
            .require(NamespaceId(2), b"k", Condition::Absent)
            .unwrap();
        let mut reads = ReadSet::new();
        reads.add_range(NamespaceId(2), b"a", Some(b"c"), SeqNo(300));
        reads.note_expiry(5);
        batch.require_unchanged(reads);
        #[rustfmt::skip]
        let plain: &[&[u8]] = &[
            &[1, 1, 2, 1], b"k", &[0],
            &[0, 0, 0, 0, 0, 0, 0, 1], &[1, 2, 1], b"k", &[1], b"v",
        ];
        let plain = plain.concat();

        let forwarded = Write::batch(&mut batch);
        #[rustfmt::skip]
        let want: &[&[u8]] = &[
            &[15, 11], &[1, 5], &[1], &[2, 1], b"a", &[1, 1], b"c", &[0xac, 2],
            &plain,
        ];
        assert_eq!(forwarded.as_bytes(), &want.concat());

        let mut command = CommandBuilder::new(1000);
        command.add_observed(&forwarded.without_read_set(), &[Observation::Found(None)]);
        #[rustfmt::skip]
        let want: &[&[u8]] = &[
            &[1], &[0xe8, 3, 0, 0, 0, 0, 0, 0], &[1],
            &[23], &[14, 1, 1],
            &plain,
        ];
        assert_eq!(command.finish(), want.concat());
    }

    #[test]
    fn golden_bytes_of_a_try_and_its_settlement() {
        let id = RequestId {
            process_id: 7,
            slot: 2,
            number: 3,
        };
        let mut command = CommandBuilder::new(1000);
        command.add(&Write::create_namespace("n").with_id(Some(id)));
        command.add(&Write::settle(id));
        let id = [7, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0];
        #[rustfmt::skip]
        let want: &[&[u8]] = &[
            &[1], &[0xe8, 3, 0, 0, 0, 0, 0, 0], &[2],
            &[23, 16], &id, &[2], b"n",
            &[31, 17], &id, &[1, 0], &[0; 8],
        ];
        assert_eq!(command.finish(), want.concat());
    }

    /// Returns the expiry times in a command that holds one batch.
    fn expiry_times(command: &[u8]) -> Vec<u64> {
        let read = |changes: &[Change<'_>]| {
            let [Change::Write { batch, .. }] = changes else {
                panic!("one write");
            };
            let operations = batch.clone().operations().map(|operation| {
                let value = operation.unwrap().value;
                u64::from_le_bytes(*value.first_chunk().unwrap())
            });
            operations.collect()
        };
        Command::decode(command)
            .unwrap()
            .with_changes(read)
            .unwrap()
    }

    #[test]
    fn ttls_count_from_the_time_of_the_command() {
        let mut batch = WriteBatch::new();
        let ns = NamespaceId(1);
        batch.require(ns, b"a", Condition::Absent).unwrap();
        batch.put_living(ns, b"a", b"1", (50, 9)).unwrap();
        batch.put_expiring(ns, b"b", b"2", 7_000).unwrap();
        batch.put_living(ns, b"c", b"", (u64::MAX, 9)).unwrap();
        let write = Write::batch(&mut batch);
        let command = |write: &Write| {
            let mut command = CommandBuilder::new(1000);
            command.add(write);
            command.finish()
        };
        assert_eq!(expiry_times(&command(&write)), [1050, 7_000, u64::MAX]);
        let older = write.with_expiry_times(400);
        assert!(older.ttls().is_empty());
        assert_eq!(expiry_times(&command(&older)), [450, 7_000, u64::MAX]);
        // A TTL must point at an expiry field, so it cannot overwrite other bytes.
        let ttl_list = write.ttls().to_vec();
        for wrong in [
            vec![Ttl {
                position: ttl_list[0].position + 1,
                ms: 1,
            }],
            vec![ttl_list[0], ttl_list[0]],
            vec![ttl_list[1], ttl_list[0]],
        ] {
            assert!(Write::from_bytes(write.bytes.clone(), wrong).is_err());
        }
        let name = Write::create_namespace("a name of a good length").bytes;
        assert!(Write::from_bytes(name, ttl_list).is_err());
    }

    #[test]
    fn limits_apply_to_writes_encoded_by_peers() {
        let with_value = |len: usize| {
            let mut out = vec![KIND_BATCH, 0];
            out.extend([0; 7]);
            out.extend([1, Kind::Put as u8, 0]);
            put_bytes(&mut out, &vec![b'k'; len]);
            put_bytes(&mut out, b"v");
            Write::from_bytes(out.into(), Vec::new())
        };
        assert!(with_value(MAX_KEY_BYTES).is_ok());
        assert!(with_value(MAX_KEY_BYTES + 1).is_err());
        let long = "n".repeat(MAX_NAMESPACE_BYTES + 1);
        let refused = [
            Write::create_namespace(&long).bytes,
            Write::create_namespace("").bytes,
            Bytes::from_static(&[9, b'n']),
            Bytes::new(),
        ];
        for bytes in refused {
            assert!(Write::from_bytes(bytes, Vec::new()).is_err());
        }
    }

    proptest! {
        #[test]
        fn writes_pass_the_check(write in any_write()) {
            let ttl_list = write.ttls.clone();
            prop_assert_eq!(Write::from_bytes(write.bytes.clone(), ttl_list), Ok(write));
        }

        #[test]
        fn commands_are_decoded_as_encoded(writes in vec(any_write(), 0..6), time_ms: u64) {
            let mut builder = CommandBuilder::new(time_ms);
            writes.iter().for_each(|write| builder.add(write));
            let bytes = builder.finish();
            let command = Command::decode(&bytes).unwrap();
            prop_assert_eq!(command.time_ms, time_ms);
            prop_assert_eq!(command.len(), writes.len());
            prop_assert_eq!(command.with_changes(|changes| changes.len()), Ok(writes.len()));
        }

        #[test]
        fn outcomes_are_decoded_as_encoded(outcome in any_outcome()) {
            let mut out = Vec::new();
            outcome.put(&mut out);
            prop_assert_eq!(decode_all("outcome", &out, Outcome::get), Ok(outcome));
        }

        #[test]
        fn arbitrary_bytes_never_panic(mut bytes in vec(any::<u8>(), 0..80), kind in 0..4_u8) {
            for first in [kind, COMMAND_VERSION] {
                if let Some(byte) = bytes.first_mut() {
                    *byte = first;
                }
                let _ = Write::from_bytes(bytes.clone().into(), Vec::new());
                if let Ok(command) = Command::decode(&bytes) {
                    let _ = command.with_changes(|_| ());
                }
            }
        }
    }
}
