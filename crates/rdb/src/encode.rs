//! Encodes values. Strings are never compressed.

use std::collections::BTreeMap;

use crate::format::{Encoding, Version, kind};
use crate::object::{ExpiringField, GroupObject, Object, StreamId, StreamObject};
use crate::packed::{ListpackWriter, is_boundary};

const ENTRIES_PER_LISTPACK: usize = 100;

pub(crate) fn put_number(out: &mut Vec<u8>, number: u64) {
    let bytes = number.swap_bytes().to_le_bytes();
    let (marker, rest) = match number {
        0..64 => (bytes[7], &bytes[8..]),
        64..16_384 => (0x40 | bytes[6], &bytes[7..]),
        16_384..0x1_0000_0000 => (0x80, &bytes[4..]),
        _ => (0x81, &bytes[..]),
    };
    out.push(marker);
    out.extend_from_slice(rest);
}

fn put_length(out: &mut Vec<u8>, len: usize) {
    put_number(out, len as u64);
}

pub(crate) fn put_string(out: &mut Vec<u8>, value: &[u8]) {
    put_length(out, value.len());
    out.extend_from_slice(value);
}

fn put_id(out: &mut Vec<u8>, id: StreamId) {
    put_number(out, id.0);
    put_number(out, id.1);
}

fn put_raw_id(out: &mut Vec<u8>, id: StreamId) {
    out.extend_from_slice(&id.0.swap_bytes().to_le_bytes());
    out.extend_from_slice(&id.1.swap_bytes().to_le_bytes());
}

impl Object {
    /// Appends the type byte and the value, without whatever the version cannot hold.
    pub fn encode(&self, encoding: impl Into<Encoding>, out: &mut Vec<u8>) {
        let encoding = encoding.into();
        match self {
            Self::String(value) => {
                out.push(kind::STRING);
                put_string(out, value);
            }
            Self::List(all) | Self::Set(all) => {
                let is_list = matches!(self, Self::List(_));
                out.push(if is_list { kind::LIST } else { kind::SET });
                put_length(out, all.len());
                all.iter().for_each(|one| put_string(out, one));
            }
            Self::Hash(all) => {
                out.push(kind::HASH);
                put_length(out, all.len());
                for (field, value) in all {
                    put_string(out, field);
                    put_string(out, value);
                }
            }
            Self::HashWithExpiry(all) => put_expiring_hash(out, all, encoding.version),
            Self::SortedSet(all) => {
                out.push(kind::ZSET);
                put_length(out, all.len());
                for (member, score) in all {
                    put_string(out, member);
                    out.extend_from_slice(&score.to_le_bytes());
                }
            }
            Self::Stream(stream) => put_stream(out, stream, encoding),
        }
    }
}

impl StreamObject {
    /// Whether [`Encoding::has_old_listpacks`] changes the encoding of this stream.
    pub fn depends_on_listpack_form(&self) -> bool {
        // A long element has a header of five bytes.
        let mut fields = self.entries.iter().flat_map(|(_, fields)| fields);
        fields.any(|field| is_boundary(field.len() + 5))
    }
}

fn put_expiring_hash(out: &mut Vec<u8>, all: &[ExpiringField], version: Version) {
    let earliest = all.iter().filter_map(|(_, _, at)| *at).min();
    let kind = match earliest {
        Some(_) if version.is_valkey() => kind::HASH_EXPIRY_VALKEY,
        Some(_) if version >= Version::REDIS_7_4 => kind::HASH_EXPIRY,
        _ => kind::HASH,
    };
    let earliest = earliest.unwrap_or(0);
    out.push(kind);
    if kind == kind::HASH_EXPIRY {
        out.extend_from_slice(&earliest.to_le_bytes());
    }
    put_length(out, all.len());
    for (field, value, at) in all {
        if kind == kind::HASH_EXPIRY {
            put_number(out, at.map_or(0, |at| (at - earliest).saturating_add(1)));
        }
        put_string(out, field);
        put_string(out, value);
        if kind == kind::HASH_EXPIRY_VALKEY {
            out.extend_from_slice(
                &at.map_or(-1, |at| at.min(i64::MAX as u64) as i64)
                    .to_le_bytes(),
            );
        }
    }
}

fn put_stream(out: &mut Vec<u8>, stream: &StreamObject, encoding: Encoding) {
    let version = encoding.version;
    let kind = match version {
        _ if version >= Version::REDIS_7_2 => kind::STREAM_3,
        Version::REDIS_7_0 => kind::STREAM_2,
        _ => kind::STREAM_1,
    };
    out.push(kind);
    put_length(out, stream.entries.len().div_ceil(ENTRIES_PER_LISTPACK));
    for entries in stream.entries.chunks(ENTRIES_PER_LISTPACK) {
        let base = entries[0].0;
        put_length(out, 16);
        put_raw_id(out, base);
        let mut pack = ListpackWriter::new(encoding.has_old_listpacks);
        // Live entries, deleted entries, shared field names, terminator.
        for number in [entries.len() as u64, 0, 0, 0] {
            pack.integer(number);
        }
        for (id, fields) in entries {
            let (ms, sequence) = (id.0.wrapping_sub(base.0), id.1.wrapping_sub(base.1));
            for number in [0, ms, sequence, fields.len() as u64 / 2] {
                pack.integer(number);
            }
            fields.iter().for_each(|field| pack.text(field));
            pack.integer(fields.len() as u64 + 4);
        }
        put_string(out, &pack.finish());
    }
    put_length(out, stream.entries.len());
    put_id(out, stream.last);
    if kind >= kind::STREAM_2 {
        put_id(out, stream.entries.first().map_or((0, 0), |(id, _)| *id));
        put_id(out, stream.max_deleted);
        put_number(out, stream.added);
    }
    put_length(out, stream.groups.len());
    for group in &stream.groups {
        put_group(out, group, kind);
    }
}

fn put_group(out: &mut Vec<u8>, group: &GroupObject, kind: u8) {
    put_string(out, &group.name);
    put_id(out, group.last);
    if kind >= kind::STREAM_2 {
        put_number(out, group.read.unwrap_or(u64::MAX));
    }
    let mut owned = BTreeMap::<&[u8], Vec<StreamId>>::new();
    put_length(out, group.pending.len());
    for pending in &group.pending {
        put_raw_id(out, pending.id);
        out.extend_from_slice(&pending.delivered_ms.to_le_bytes());
        put_number(out, pending.delivery_count);
        owned.entry(&pending.consumer).or_default().push(pending.id);
    }
    put_length(out, group.consumers.len());
    for (name, seen_ms, active_ms) in &group.consumers {
        put_string(out, name);
        out.extend_from_slice(&seen_ms.to_le_bytes());
        if kind >= kind::STREAM_3 {
            out.extend_from_slice(&active_ms.unwrap_or(u64::MAX).to_le_bytes());
        }
        let ids = owned.remove(&name[..]).unwrap_or_default();
        put_length(out, ids.len());
        ids.into_iter().for_each(|id| put_raw_id(out, id));
    }
}
