//! The position of a watch over shards. Clients get it as a *token*: this layout in base64url without padding.
//!
//! ```text
//! version u8 | the encoding of `Token` | the low 4 bytes of the XXH3 hash of all that, little-endian
//! ```
//!
//! Version 2 is used only while `Token::included` is not empty. Version 1 lacks that last field. Version 3 has
//! a [`PartialToken`].
//!
//! A `Token` is the store ID; the highest shard number; a map from shard to (next version, catalog version); a list of
//! drops that are not reported yet (namespace, version, catalog version); an optional (shard, last version) of a partly
//! delivered batch; and a list of the (shard, transaction) that its snapshot includes. The byte 3 and a hash of the
//! range begin a token that lists only the owners of that range.
//!
//! The checksum guards against mistakes. A forged token gives no access, because the watch's filter is checked.

use std::collections::BTreeMap;

use firn_api::code::Code;
use firn_api::text::{base64url_decode, base64url_encode};
use firn_common::wire::Wire;
use firn_common::{Span, wire_struct};
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{ShardId, StoreId, TxnId};
use firn_store::error::{Error, Result};
use xxhash_rust::xxh3::xxh3_64;

use crate::members::list::Phase;
use crate::scan::snapshot::{RangeSnapshot, SnapshotPosition};

const VERSION: u8 = 1;
const VERSION_WITH_INCLUDED: u8 = 2;
const VERSION_PARTIAL: u8 = 3;
/// The encoding of an empty list.
const EMPTY_LIST: u8 = 0;
/// The token of a snapshot whose position is not known.
const UNAVAILABLE: &str = "unavailable";
/// The most shards, and the most pending drops, that a client's token may list.
const MAX_ENTRIES: usize = 1_024;

/// A position in one shard's changefeed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    /// The next version to deliver. 0 stands for the first after the shard has joined the store.
    pub(super) next: u64,
    /// The shard's version of the catalog at that point, or less if no drop depends on it.
    pub(super) catalog: u64,
}
wire_struct!(Position { next, catalog });

/// A namespace that shard 0 has dropped, and that other shards may still have at their positions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PendingDrop {
    pub(super) namespace: String,
    /// The version of the drop in shard 0.
    pub(super) version: u64,
    /// The first version of the catalog without the namespace.
    pub(super) catalog: u64,
}
wire_struct!(PendingDrop {
    namespace,
    version,
    catalog
});

/// Where a watch continues. **Clients store it.**
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The store whose watch it resumes.
    pub store: StoreId,
    /// The highest shard number that the watch knows. Shards up to it that are not listed have no further changes.
    pub(super) highest: ShardId,
    pub(super) shards: BTreeMap<ShardId, Position>,
    pub(super) drops: Vec<PendingDrop>,
    /// The shard and the last version of a batch that is partly delivered. Its other changes come first.
    pub(super) batch: Option<(ShardId, u64)>,
    /// The parts of transactions that the watch must skip, because the snapshot from which it continues already showed
    /// their writes.
    pub(super) included: Vec<(ShardId, TxnId)>,
}
wire_struct!(Token {
    store,
    highest,
    shards,
    drops,
    batch,
    included
});

fn checksum(bytes: &[u8]) -> [u8; 4] {
    (xxh3_64(bytes) as u32).to_le_bytes()
}

fn to_text(mut body: Vec<u8>) -> String {
    body.extend(checksum(&body));
    base64url_encode(&body)
}

fn from_text(text: &str) -> Option<Vec<u8>> {
    let bytes = base64url_decode(text).ok()?;
    let (body, sum) = bytes.split_last_chunk::<4>()?;
    (checksum(body) == *sum).then(|| body.to_vec())
}

/// The position of a snapshot in the shards that owned its keys. A watch of the same keys completes it.
#[derive(Debug)]
pub struct PartialToken {
    pub(super) range_hash: u64,
    pub(super) owners: Token,
}
wire_struct!(PartialToken { range_hash, owners });

pub(super) fn range_hash(namespace: &str, span: &Span) -> u64 {
    let mut bytes = span.to_bytes();
    bytes.extend(namespace.as_bytes());
    xxh3_64(&bytes)
}

impl PartialToken {
    fn encode(&self) -> String {
        let mut bytes = vec![VERSION_PARTIAL];
        self.put(&mut bytes);
        to_text(bytes)
    }

    /// Parses the text form. Returns `None` for any other token.
    pub fn decode(text: &str) -> Option<Self> {
        Self::from_bytes(from_text(text)?.strip_prefix(&[VERSION_PARTIAL])?)
    }
}

impl Token {
    /// The position of a watch that knows only shard 0.
    pub fn of_version(store: StoreId, next: u64) -> Self {
        let next = next.max(1);
        let catalog = 0;
        Self {
            store,
            highest: CATALOG_SHARD,
            shards: [(CATALOG_SHARD, Position { next, catalog })].into(),
            drops: Vec::new(),
            batch: None,
            included: Vec::new(),
        }
    }

    /// The text form.
    pub fn encode(&self) -> String {
        let mut bytes = vec![VERSION_WITH_INCLUDED];
        self.put(&mut bytes);
        if self.included.is_empty() {
            bytes[0] = VERSION;
            bytes.pop();
        }
        to_text(bytes)
    }

    /// Parses the text form, or fails with an error for the client.
    pub fn decode(text: &str) -> Result<Self> {
        if text == UNAVAILABLE {
            let detail = "a shard was down when the range was read, or the request declined a watch token, so no \
                          watch can continue it; read the range again when all shards are up";
            return Err(Error::new(Code::VersionTooOld, detail));
        }
        let decode = || {
            let body = from_text(text)?;
            let token = match body.split_first()? {
                (&VERSION, fields) => Self::from_bytes(&[fields, &[EMPTY_LIST]].concat()),
                (&VERSION_WITH_INCLUDED, fields) => Self::from_bytes(fields),
                _ => None,
            };
            token.filter(Self::is_valid)
        };
        decode().ok_or_else(|| {
            Error::invalid(
                "the watch token is damaged or from a later release; pass it exactly as the server sent it, or read \
                 the current state and watch without a token",
            )
        })
    }

    fn is_valid(&self) -> bool {
        self.shards
            .get(&CATALOG_SHARD)
            .is_some_and(|at| at.next > 0)
            && self.shards.keys().all(|shard| *shard <= self.highest)
            && self.shards.len().max(self.drops.len()) <= MAX_ENTRIES
    }
}

impl RangeSnapshot {
    /// The token from which a watch of the same range delivers exactly the later changes. Without shards, it is the
    /// next version in decimal.
    pub fn watch_token(&self) -> String {
        let (store, pins) = match &self.position {
            SnapshotPosition::Version(version) => return (version.0 + 1).to_string(),
            SnapshotPosition::Shards(store, pins) | SnapshotPosition::Owners(store, pins) => {
                (*store, pins)
            }
            SnapshotPosition::Unknown => return UNAVAILABLE.to_owned(),
        };
        let mut token = Token::of_version(store, 1);
        for info in pins.values().flat_map(|pin| &pin.shards) {
            token.highest = info.shard;
            if info.phase == Phase::Joining {
                token.shards.insert(info.shard, Position::default());
            }
        }
        for (&shard, pin) in pins {
            let position = Position {
                next: pin.version.0 + 1,
                catalog: pin.catalog,
            };
            token.shards.insert(shard, position);
            token
                .included
                .extend(pin.included.iter().map(|id| (shard, *id)));
        }
        if matches!(self.position, SnapshotPosition::Owners(..)) {
            token.shards.retain(|shard, _| pins.contains_key(shard));
            let partial = PartialToken {
                range_hash: range_hash(&self.namespace, &self.span),
                owners: token,
            };
            return partial.encode();
        }
        token.encode()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_token_with_an_included_transaction() {
        let mut token = Token::of_version(7, 3);
        token.included.push((0, TxnId { high: 8, low: 9 }));
        let text = token.encode();
        let body = [2, 7, 0, 1, 0, 3, 0, 0, 0, 1, 0, 8, 9];
        assert_eq!(base64url_decode(&text).unwrap()[..body.len()], body);
        assert_eq!(Token::decode(&text), Ok(token));
    }

    #[test]
    fn golden_token() {
        let mut token = Token::of_version(7, 300);
        token.highest = 2;
        token.shards.insert(2, Position::default());
        token.drops.push(PendingDrop {
            namespace: "x".into(),
            version: 5,
            catalog: 4,
        });
        let text = token.encode();
        let body = [1, 7, 2, 2, 0, 0xac, 2, 0, 2, 0, 0, 1, 1, b'x', 5, 4, 0];
        assert_eq!(base64url_decode(&text).unwrap()[..body.len()], body);
        assert_eq!(Token::decode(&text), Ok(token));
        for length in 0..text.len() {
            assert!(Token::decode(&text[..length]).is_err());
        }
        assert!(Token::decode(&text.replacen("AQc", "AQg", 1)).is_err());
    }
}
