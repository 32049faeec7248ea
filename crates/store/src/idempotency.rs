//! Idempotency keys: a client may send a write any number of times, to any node, and it is applied once.
//!
//! The request's result is a row that is written in the request's own batch, on the condition that it is absent. A
//! repeat finds the row, and returns that result. The row expires after [`IDEMPOTENCY_WINDOW_MS`].
//!
//! ```text
//! position := first key, up to 512 bytes | 0 u8 | XXH3-128 of the idempotency key | user | its length u16
//! value    := hash of the request, 16 bytes | versions | reply bytes
//! versions := 1 u8 | list of distances varint  or  2 u8 | list of versions varint        0 stands for none
//! ```
//!
//! The [position](firn_replica::shard::results) lies just behind the request's first key, so that both nearly always
//! have one owner. A move can still cut between the many results of a busy key.
//!
//! # Invariants
//!
//! 1. **A crash leaves a write together with its result, or neither.**
//! 2. **A failure that depends on the data is a result too.** Otherwise a delayed copy of the request could succeed
//!    after its client was told of the failure. A refusal, such as an overload, is not stored.
//! 3. **No hash separates users:** the position has the whole name.
//! 4. **[`WrittenVersions::Before`] holds only in the batch that it was computed for.** Whoever splits that batch or
//!    copies the row rewrites it.

use firn_api::code::Code;
use firn_api::limits::{IDEMPOTENCY_WINDOW_MS, MAX_IDEMPOTENCY_KEY_BYTES};
use firn_common::wire::{Reader, Wire};
use firn_common::{wire_enum, wire_struct};
use firn_replica::shard::results;
use xxhash_rust::xxh3::xxh3_128;

use crate::access::Caller;
use crate::error::{Error, Result};
use crate::expiry::Expiry;

/// The largest reply that is stored. A request with a larger one is refused.
pub const MAX_RESULT_BYTES: usize = 1 << 20;
/// At most this many bytes of the request's first key go into the key of its stored result.
const MAX_FIRST_KEY_BYTES: usize = 512;
/// Room for the result of a put.
const TYPICAL_VALUE_BYTES: usize = 32;

/// The hash of the text that a client has chosen for one write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct IdempotencyKey {
    hash: [u8; 16],
    /// Set if the write may be listed in the result of a group, which must then be looked up first.
    pub first_attempt: Option<FirstAttempt>,
}

/// The hash of the text that a client has chosen for one group. Its writes share one result, which the service
/// describes in `group_result.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupId([u8; 16]);

/// A call of a group that has an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FirstAttempt {
    /// The group.
    pub group: GroupId,
    /// The position of the call in it.
    pub index: u8,
}

impl GroupId {
    /// Reads an ID.
    ///
    /// # Errors
    /// It is empty, too long, or not printable ASCII.
    pub fn parse(text: &[u8]) -> Result<Self> {
        hash_of_text(text, "a group_id").map(Self)
    }

    /// The key of the call at `index`.
    pub fn key_of_call(self, index: u8) -> IdempotencyKey {
        IdempotencyKey {
            first_attempt: Some(FirstAttempt { group: self, index }),
            ..self.derive_key(&[index])
        }
    }

    /// Where the result of the group's writes in one namespace is stored.
    pub fn slot(self, caller: &Caller, namespace: &str) -> ResultSlot {
        ResultSlot {
            row_key: self.derive_key(&[]).row_key(caller, namespace, &[]),
            request: RequestHash::of(b"group"),
        }
    }

    /// The hashed bytes begin with a zero, which no key of a user has.
    fn derive_key(self, suffix: &[u8]) -> IdempotencyKey {
        let bytes = [&[0], &self.0[..], suffix].concat();
        IdempotencyKey::of_hash(xxh3_128(&bytes).to_le_bytes())
    }
}

fn hash_of_text(text: &[u8], name: &str) -> Result<[u8; 16]> {
    let is_printable = text.iter().all(|byte| (b' '..=b'~').contains(byte));
    if !is_printable || text.is_empty() || text.len() > MAX_IDEMPOTENCY_KEY_BYTES {
        return Err(Error::invalid(format!(
            "{name} has 1 to {MAX_IDEMPOTENCY_KEY_BYTES} printable ASCII characters; use a random UUID"
        )));
    }
    Ok(xxh3_128(text).to_le_bytes())
}

impl IdempotencyKey {
    /// Reads a key, which may stand in double quotes as in a structured header.
    ///
    /// # Errors
    /// It is empty, too long, or not printable ASCII.
    pub fn parse(text: &[u8]) -> Result<Self> {
        let text = match text {
            [b'"', inner @ .., b'"'] => inner,
            _ => text,
        };
        hash_of_text(text, "an idempotency key").map(Self::of_hash)
    }

    /// Reads the name of a first attempt: the ID of its group, a hyphen, and its index there.
    ///
    /// # Errors
    /// It has another form.
    pub fn parse_first_attempt(text: &[u8]) -> Result<Self> {
        let parts = str::from_utf8(text).ok().and_then(|it| it.rsplit_once('-'));
        match parts.map(|(group, index)| (group, index.parse())) {
            Some((group, Ok(index))) => Ok(GroupId::parse(group.as_bytes())?.key_of_call(index)),
            _ => Err(Error::invalid(
                "first_attempt is a group_id, a hyphen, and the index of an operation from 0 to 255",
            )),
        }
    }

    fn of_hash(hash: [u8; 16]) -> Self {
        Self {
            hash,
            first_attempt: None,
        }
    }

    /// The key of the row for a request of `caller` that begins with this namespace and key.
    pub fn row_key(self, caller: &Caller, namespace: &str, first_key: &[u8]) -> Vec<u8> {
        let first_key = first_key.get(..MAX_FIRST_KEY_BYTES).unwrap_or(first_key);
        let user = caller.name().as_bytes();
        let user_length = (user.len() as u16).to_le_bytes();
        results::row_key(
            namespace,
            &[first_key, &[0], &self.hash, user, &user_length],
        )
    }
}

/// A hash of a request's content. It distinguishes a retry from a different request with the same idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestHash([u8; 16]);

impl RequestHash {
    /// The hash of an encoded request, or of a part of it.
    pub fn of(bytes: &[u8]) -> Self {
        Self(xxh3_128(bytes).to_le_bytes())
    }
}

impl Wire for RequestHash {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let halves = [r.u64()?, r.u64()?].map(u64::to_le_bytes);
        halves.as_flattened().try_into().ok().map(Self)
    }
}

/// Where the result of a request is stored, and the hash of that request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResultSlot {
    /// The key in [`results::NAMESPACE`].
    pub row_key: Vec<u8>,
    /// The hash of the request.
    pub request: RequestHash,
}
wire_struct!(ResultSlot { row_key, request });

/// The versions that a request reports, as a row stores them. 0 stands for none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WrittenVersions {
    /// The versions are not known until the commit, so each is stored as its distance from the result row's own
    /// version.
    Before {
        /// By how many operations each write precedes the row in their batch.
        distances: Vec<u64>,
    },
    /// The versions were known when the row was written.
    Exactly {
        /// The versions.
        versions: Vec<u64>,
    },
}
wire_enum!(WrittenVersions { 1 => Before { distances }, 2 => Exactly { versions } });

impl WrittenVersions {
    /// Encodes the operations at `indexes` of a batch by their distance from the result row, which is at `row_index`.
    pub fn before(row_index: usize, indexes: &[Option<usize>]) -> Self {
        let distance = |index: &Option<usize>| index.map_or(0, |index| (row_index - index) as u64);
        Self::Before {
            distances: indexes.iter().map(distance).collect(),
        }
    }

    /// Encodes versions that are already known.
    pub fn exactly(versions: &[Option<u64>]) -> Self {
        Self::Exactly {
            versions: versions.iter().map(|it| it.unwrap_or(0)).collect(),
        }
    }

    /// Returns the absolute versions, where `row` is the version of the result row. For [`Self::Before`], passing the
    /// row's index in its batch returns the indexes of the operations instead.
    pub fn resolve(&self, row: u64) -> Vec<Option<u64>> {
        let (Self::Before { distances: numbers } | Self::Exactly { versions: numbers }) = self;
        let resolve = |&number: &u64| match self {
            _ if number == 0 => None,
            Self::Before { .. } => row.checked_sub(number),
            Self::Exactly { .. } => Some(number),
        };
        numbers.iter().map(resolve).collect()
    }
}

/// The value of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredResult {
    /// The hash of the request.
    pub request: RequestHash,
    /// What it has written.
    pub versions: WrittenVersions,
    /// The rest of its answer. Empty for a success that has only versions.
    pub reply: Vec<u8>,
}
wire_struct!(StoredResult {
    request,
    versions,
    reply
});

impl StoredResult {
    /// The expiry of a result that is written now.
    pub fn expiry(now_ms: u64) -> Expiry {
        Expiry::after(IDEMPOTENCY_WINDOW_MS, now_ms)
    }

    /// The value of the row.
    pub fn encode(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(TYPICAL_VALUE_BYTES + self.reply.len());
        self.put(&mut value);
        value
    }

    /// Reads the value of a row.
    ///
    /// # Errors
    /// It is malformed.
    pub fn decode(value: &[u8]) -> Result<Self> {
        let detail = "the stored result of an idempotent request cannot be decoded";
        Self::from_bytes(value).ok_or_else(|| Error::new(Code::Corruption, detail))
    }
}

/// Converts `disk_full` to `unsupported`, for a request that has an idempotency key and adds no data.
///
/// A full disk accepts deletes with a [small stored result](firn_replica::full_disk). It rejects a large result, a
/// result without deletes, and possibly the store's first result. On `unsupported`, clients resend the request without
/// the key, which can succeed.
pub fn explain_full_disk(error: Error) -> Error {
    if error.code != Code::DiskFull {
        return error;
    }
    let detail = "the disk is full, so the result for this idempotency key cannot be stored; nothing was written. \
                  If the request only deletes keys, send it without one";
    Error::new(Code::Unsupported, detail)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn golden_bytes() {
        let key = IdempotencyKey::of_hash(*b"0123456789abcdef");
        let row_key = key.row_key(&Caller::UNRESTRICTED, "shop", b"k");
        assert_eq!(row_key, b"\x04shopk\x000123456789abcdefdefault\x07\0");
        let mut result = StoredResult {
            request: RequestHash(*b"0123456789abcdef"),
            versions: WrittenVersions::before(3, &[Some(0), None, Some(2)]),
            reply: b"r".to_vec(),
        };
        assert_eq!(result.encode(), b"0123456789abcdef\x01\x03\x03\0\x01\x01r");
        let versions = result.versions.resolve(10);
        assert_eq!(versions, [Some(7), None, Some(9)]);
        result.versions = WrittenVersions::exactly(&versions);
        assert_eq!(result.versions.resolve(500), versions);
        assert_eq!(result.encode(), b"0123456789abcdef\x02\x03\x07\0\x09\x01r");
        assert_eq!(StoredResult::decode(&result.encode()), Ok(result));
    }

    #[test]
    fn a_first_attempt_names_a_call_of_a_group() {
        let group = GroupId::parse(b"a-b").unwrap();
        let parse = IdempotencyKey::parse_first_attempt;
        assert_eq!(parse(b"a-b-255"), Ok(group.key_of_call(255)));
        for bad in [&b"a"[..], b"-1", b"a-", b"a-256", b"a-b"] {
            assert!(parse(bad).is_err(), "{bad:?}");
        }
        let caller = &Caller::UNRESTRICTED;
        let row_of = |key: IdempotencyKey| key.row_key(caller, "n", b"");
        let rows = BTreeSet::from([
            group.slot(caller, "n").row_key,
            row_of(group.key_of_call(0)),
            row_of(group.key_of_call(1)),
            row_of(IdempotencyKey::parse(b"a-b").unwrap()),
            row_of(IdempotencyKey::parse(b"a-b-0").unwrap()),
        ]);
        assert_eq!(rows.len(), 5);
    }

    #[test]
    fn a_key_is_short_printable_text_with_optional_quotes() {
        assert_eq!(
            IdempotencyKey::parse(b"\"a b\""),
            IdempotencyKey::parse(b"a b")
        );
        assert!(IdempotencyKey::parse(&[b'a'; 255]).is_ok());
        for bad in [&b""[..], b"\"\"", b"a\n", b"\xc3\xa4", &[b'a'; 256]] {
            assert!(IdempotencyKey::parse(bad).is_err(), "{bad:?}");
        }
    }
}
