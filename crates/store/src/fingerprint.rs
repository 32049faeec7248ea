//! Range fingerprints: a key range together with a hash of its keys and their versions. A scan returns one, and a later
//! batch can require that the range still matches it.
//!
//! The server keeps no state in between, so any node can check a fingerprint, at the cost of scanning the keys again. A
//! key that was added and removed meanwhile does not count as a change.

use firn_api::text::{base64url_decode, base64url_encode};
use firn_common::wire::Wire;
use firn_common::wire_struct;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::error::{Error, Result};
use crate::range::Range;

/// The first field of a token.
const TOKEN_VERSION: u16 = 1;

/// A hash of a set of keys and their versions, in any order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryHash {
    high: u64,
    low: u64,
}
wire_struct!(EntryHash { high, low });

impl EntryHash {
    /// Adds an entry.
    pub fn add(&mut self, key: &[u8], version: u64) {
        let entry = [xxh3_128(key), u128::from(version)].map(u128::to_le_bytes);
        let hash = xxh3_128(entry.as_flattened());
        self.high = self.high.wrapping_add((hash >> u64::BITS) as u64);
        self.low = self.low.wrapping_add(hash as u64);
    }
}

/// What a scan has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    /// The name of the namespace.
    pub namespace: String,
    /// The part of the requested range that the scan has covered.
    pub range: Range,
    /// The hash of all entries in `range`.
    pub hash: EntryHash,
}
wire_struct!(Range { start, end });
wire_struct!(Fingerprint {
    namespace,
    range,
    hash
});

impl Fingerprint {
    /// The opaque text that clients get: a version, the fields and a checksum, in base64url.
    pub fn to_token(&self) -> String {
        let mut bytes = TOKEN_VERSION.to_bytes();
        self.put(&mut bytes);
        let checksum = xxh3_64(&bytes);
        bytes.extend(checksum.to_le_bytes());
        base64url_encode(&bytes)
    }

    /// Decodes [`Fingerprint::to_token`].
    ///
    /// # Errors
    /// The text is not a token.
    pub fn from_token(token: &str) -> Result<Self> {
        let invalid = || {
            Error::invalid(
                "this is not a fingerprint: read the range with fingerprint=true, and pass that member unchanged",
            )
        };
        let bytes = base64url_decode(token).map_err(|_| invalid())?;
        let (fields, checksum) = bytes.split_last_chunk().ok_or_else(invalid)?;
        if xxh3_64(fields) != u64::from_le_bytes(*checksum) {
            return Err(invalid());
        }
        match <(u16, Self)>::from_bytes(fields) {
            Some((TOKEN_VERSION, fingerprint)) => Ok(fingerprint),
            _ => Err(invalid()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash_of(entries: &[(&str, u64)]) -> EntryHash {
        let mut hash = EntryHash::default();
        for (key, version) in entries {
            hash.add(key.as_bytes(), *version);
        }
        hash
    }

    #[test]
    fn the_hash_depends_on_keys_and_versions_but_not_on_their_order() {
        let hash = hash_of(&[("a", 1), ("b", 2)]);
        assert_eq!(hash, hash_of(&[("b", 2), ("a", 1)]));
        assert_ne!(hash, hash_of(&[("a", 2), ("b", 1)]));
        assert_ne!(hash, hash_of(&[("a", 1), ("c", 2)]));
        assert_ne!(hash, hash_of(&[("a", 1)]));
    }

    #[test]
    fn only_a_whole_token_is_accepted() {
        let fingerprint = Fingerprint {
            namespace: "shop".into(),
            range: Range::new(None, None, Some(b"a/".to_vec())),
            hash: hash_of(&[("a/1", 7)]),
        };
        let token = fingerprint.to_token();
        assert_eq!(Fingerprint::from_token(&token), Ok(fingerprint));
        for length in 0..token.len() {
            assert!(Fingerprint::from_token(&token[..length]).is_err());
        }
    }
}
