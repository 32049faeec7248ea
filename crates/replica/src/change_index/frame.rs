//! A frame: the changefeed records of some consecutive log entries, without the bytes that those entries have.
//!
//! ```text
//! body := item*                                                   numbers are varints
//! item := 1 | term | index | time_ms                              the entry of the following records
//!       | 2 | n | n * (namespace | name bytes)                    the namespaces of the following records
//!       | 3 | versions | kind u8 | prefix bytes | write | suffix  a record
//!       | 4 | versions                                            a batch that only copies keys from another shard
//! ```
//!
//! The payload of a record is its `prefix`, and then the last `suffix` bytes of the entry's write number `write`. A
//! write ends with its batch, so the prefix is usually the 8 bytes that have the batch's version.

use std::sync::Arc;

use firn_common::wire_struct;
use firn_engine::SeqNo;
use firn_engine::feed::Committed;
use firn_engine::key::NamespaceId;
use firn_io::codec::{Reader, put_bytes, put_u8, put_varint_u32, put_varint_u64};
use firn_io::wal::Lsn;

use crate::types::LogId;

const ENTRY: u8 = 1;
const NAMES: u8 = 2;
const RECORD: u8 = 3;
const COPY: u8 = 4;

/// The bytes at the start of a batch that change when it is applied.
const VERSION_BYTES: usize = 8;

type Names = Vec<(NamespaceId, Arc<str>)>;

/// What a frame covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    /// The first version, and the one after the last.
    pub(super) first: u64,
    pub(super) next: u64,
    /// The log index of the first entry.
    pub(super) first_index: u64,
    /// The time of the last entry, in Unix milliseconds.
    pub(super) time_ms: u64,
    /// The bytes that the frame counts toward the limit `changefeed_bytes`.
    pub(super) change_bytes: u64,
}
wire_struct!(Summary {
    first,
    next,
    first_index,
    time_ms,
    change_bytes
});

/// Encodes a frame.
#[derive(Debug, Default)]
pub(super) struct FrameBuilder {
    pub(super) summary: Summary,
    pub(super) body: Vec<u8>,
    names: Names,
}

/// The length of the common suffix of `payload` and `write`, in bytes.
fn common_suffix(payload: &[u8], write: &[u8]) -> usize {
    if let Some(operations) = payload.get(VERSION_BYTES..)
        && write.ends_with(operations)
    {
        return operations.len();
    }
    let pairs = payload.iter().rev().zip(write.iter().rev());
    pairs.take_while(|(a, b)| a == b).count()
}

impl FrameBuilder {
    /// An empty frame, whose first record will have the version `first`.
    pub(super) fn new(first: u64) -> Self {
        let mut builder = Self::default();
        builder.summary.first = first;
        builder.summary.next = first;
        builder
    }

    pub(super) fn begin_entry(&mut self, id: LogId, time_ms: u64) {
        if self.body.is_empty() {
            self.summary.first_index = id.index;
        }
        self.summary.time_ms = time_ms;
        put_u8(&mut self.body, ENTRY);
        put_varint_u64(&mut self.body, id.term);
        put_varint_u64(&mut self.body, id.index);
        put_varint_u64(&mut self.body, time_ms);
    }

    /// Adds a changefeed record. `write` is the write that caused it, and `number` is that write's index in its log
    /// entry.
    pub(super) fn add_record(&mut self, record: &Committed, number: usize, write: &[u8]) {
        if self.names != record.names {
            self.names.clone_from(&record.names);
            put_u8(&mut self.body, NAMES);
            put_varint_u64(&mut self.body, self.names.len() as u64);
            for (id, name) in &self.names {
                put_varint_u32(&mut self.body, id.0);
                put_bytes(&mut self.body, name.as_bytes());
            }
        }
        let payload = &record.payload;
        let suffix = common_suffix(payload, write);
        self.add_versions(RECORD, record);
        put_u8(&mut self.body, record.kind);
        put_bytes(&mut self.body, &payload[..payload.len() - suffix]);
        put_varint_u64(&mut self.body, number as u64);
        put_varint_u64(&mut self.body, suffix as u64);
        self.summary.change_bytes += payload.len() as u64;
    }

    pub(super) fn add_copy(&mut self, record: &Committed) {
        self.add_versions(COPY, record);
    }

    fn add_versions(&mut self, tag: u8, record: &Committed) {
        self.summary.next = record.last.0 + 1;
        put_u8(&mut self.body, tag);
        put_varint_u64(&mut self.body, self.summary.next - record.first.0);
    }
}

/// A changefeed record as it is stored in a frame, without the bytes that are in the log entry.
#[derive(Debug)]
pub(super) struct Indexed<'a> {
    pub(super) entry: LogId,
    pub(super) last: SeqNo,
    first: SeqNo,
    time_ms: u64,
    names: Arc<Names>,
    /// `None` for a batch that only copies keys from another shard.
    content: Option<Content<'a>>,
}

#[derive(Debug)]
struct Content<'a> {
    kind: u8,
    prefix: &'a [u8],
    write: usize,
    suffix: usize,
}

impl Indexed<'_> {
    pub(super) fn is_copy(&self) -> bool {
        self.content.is_none()
    }

    /// Rebuilds the whole record from the `writes` of its log entry. A batch that only copies keys yields just its
    /// range of versions. Returns `None` if `writes` do not match the record.
    pub(super) fn complete(&self, writes: &[&[u8]]) -> Option<Committed> {
        let Some(content) = &self.content else {
            return Some(Committed::span(self.first, self.last));
        };
        let write = writes.get(content.write)?;
        let suffix = &write[write.len().checked_sub(content.suffix)?..];
        Some(Committed {
            first: self.first,
            last: self.last,
            end: Lsn::ZERO,
            kind: content.kind,
            payload: [content.prefix, suffix].concat().into(),
            names: self.names.to_vec(),
            time_ms: self.time_ms,
        })
    }
}

fn decode_names(r: &mut Reader<'_>) -> Option<Names> {
    let mut names = Vec::new();
    for _ in 0..r.varint_u64()? {
        let id = NamespaceId(r.varint_u32()?);
        names.push((id, str::from_utf8(r.bytes()?).ok()?.into()));
    }
    Some(names)
}

fn decode_content<'a>(r: &mut Reader<'a>) -> Option<Content<'a>> {
    Some(Content {
        kind: r.u8()?,
        prefix: r.bytes()?,
        write: r.varint_u32()? as usize,
        suffix: r.varint_u32()? as usize,
    })
}

/// The records of a frame. `None` if it is malformed.
pub(super) fn decode<'a>(summary: &Summary, body: &'a [u8]) -> Option<Vec<Indexed<'a>>> {
    let mut r = Reader::new(body);
    let mut records = Vec::new();
    let mut next = summary.first;
    let mut entry = LogId::default();
    let mut time_ms = 0;
    let mut names = Arc::default();
    while let Some(tag) = r.u8() {
        match tag {
            ENTRY => {
                entry.term = r.varint_u64()?;
                entry.index = r.varint_u64()?;
                time_ms = r.varint_u64()?;
            }
            NAMES => names = Arc::new(decode_names(&mut r)?),
            RECORD | COPY => {
                let first = SeqNo(next);
                next = next.checked_add(r.varint_u64().filter(|count| *count > 0)?)?;
                let content = match tag {
                    RECORD => Some(decode_content(&mut r)?),
                    _ => None,
                };
                records.push(Indexed {
                    entry,
                    first,
                    last: SeqNo(next - 1),
                    time_ms,
                    names: Arc::clone(&names),
                    content,
                });
            }
            _ => return None,
        }
    }
    (next == summary.next).then_some(records)
}
