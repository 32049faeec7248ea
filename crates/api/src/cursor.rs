//! The opaque pagination token that says where a page of a range scan lies.
//!
//! A token is this layout in base64url without padding:
//!
//! ```text
//!  0         1            5            9
//!  +---------+------------+------------+-----------------+
//!  |  side   |  checksum  |   query    |       key       |
//!  | 1 to 4  | crc32c of  | crc32c of  |                 |
//!  |         | the rest   | the bounds |                 |
//!  +---------+------------+------------+-----------------+
//! ```
//!
//! `query` binds the token to the namespace, bounds and direction of its scan, so that it cannot silently resume
//! another range. This guards against mistakes, not forgery. But a token whose key is outside the bounds is refused, so
//! a web API may hand tokens to visitors: a forged one shows nothing beyond the range.
//!
//! The checksums are not masked. The first begins at `side` minus 1. A server refuses a cursor with an unknown `side`,
//! and the client must restart the scan.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// Where a page lies beside the key of its cursor, in the order of the scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// It begins after the key.
    After = 1,
    /// It ends with the key.
    UpTo = 2,
    /// It ends before the key.
    Before = 3,
    /// It begins with the key.
    From = 4,
}

impl Side {
    const ALL: [Self; 4] = [Self::After, Self::UpTo, Self::Before, Self::From];

    fn checksum(self, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self as u32 - Self::After as u32, bytes)
    }
}

/// The scan parameters that a cursor is bound to.
#[derive(Clone, Copy, Debug)]
pub struct Query<'a> {
    /// The namespace.
    pub namespace: &'a str,
    /// The inclusive start, after `prefix` was applied.
    pub start: Option<&'a [u8]>,
    /// The exclusive end, after `prefix` was applied.
    pub end: Option<&'a [u8]>,
    /// Whether the scan is in descending order.
    pub reverse: bool,
}

impl Query<'_> {
    fn contains(&self, key: &[u8]) -> bool {
        self.start.is_none_or(|start| start <= key) && self.end.is_none_or(|end| key < end)
    }

    fn fingerprint(&self) -> u32 {
        let mut sum = crc32c::crc32c(&[u8::from(self.reverse)]);
        for part in [Some(self.namespace.as_bytes()), self.start, self.end] {
            let len = part.map_or(u64::MAX, |p| p.len() as u64);
            sum = crc32c::crc32c_append(sum, &len.to_le_bytes());
            sum = crc32c::crc32c_append(sum, part.unwrap_or_default());
        }
        sum
    }
}

/// Encodes the token of the page of `query` that lies on this side of `key`.
pub fn encode(query: &Query<'_>, side: Side, key: &[u8]) -> String {
    let mut bytes = Vec::with_capacity(9 + key.len());
    bytes.push(side as u8);
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&query.fingerprint().to_le_bytes());
    bytes.extend_from_slice(key);
    let sum = side.checksum(&bytes[5..]);
    bytes[1..5].copy_from_slice(&sum.to_le_bytes());
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Decodes `token` into its side and its key.
///
/// # Errors
/// The token is malformed or belongs to another query.
pub fn decode(query: &Query<'_>, token: &str) -> Result<(Side, Vec<u8>), &'static str> {
    let mut bytes = URL_SAFE_NO_PAD
        .decode(token)
        .map_err(|_| "the cursor is not base64url")?;
    let mut sides = Side::ALL.into_iter();
    let Some(side) = sides.find(|side| bytes.first() == Some(&(*side as u8))) else {
        return Err("the cursor has an unsupported version");
    };
    let rest = &bytes[1..];
    let (Some((sum, tail)), Some((_, after))) =
        (rest.split_first_chunk::<4>(), rest.split_at_checked(4))
    else {
        return Err("the cursor is truncated");
    };
    if u32::from_le_bytes(*sum) != side.checksum(after) {
        return Err("the cursor is damaged");
    }
    let Some((query_checksum, _)) = tail.split_first_chunk::<4>() else {
        return Err("the cursor is truncated");
    };
    if u32::from_le_bytes(*query_checksum) != query.fingerprint() {
        return Err("the cursor was created for a different range, direction or namespace");
    }
    bytes.drain(..9);
    if !query.contains(&bytes) {
        return Err("the cursor points outside its range");
    }
    Ok((side, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const QUERY: Query<'_> = Query {
        namespace: "default",
        start: Some(b"a"),
        end: None,
        reverse: false,
    };

    #[test]
    fn golden_token() {
        // Clients may hold a token while the server is replaced by a newer one.
        let bytes = URL_SAFE_NO_PAD
            .decode(encode(&QUERY, Side::After, b"key"))
            .unwrap();
        let bounds = [
            &[0][..],
            &7_u64.to_le_bytes(),
            b"default",
            &1_u64.to_le_bytes(),
            b"a",
            &u64::MAX.to_le_bytes(),
        ];
        let bounds = crc32c::crc32c(&bounds.concat()).to_le_bytes();
        let rest = [&bounds[..], b"key"].concat();
        let sum = crc32c::crc32c(&rest).to_le_bytes();
        assert_eq!(bytes, [&[1], &sum[..], &rest].concat());
    }

    #[test]
    fn refuses_other_queries() {
        let token = encode(&QUERY, Side::After, b"key");
        assert_eq!(decode(&QUERY, &token), Ok((Side::After, b"key".to_vec())));
        for other in [
            Query {
                reverse: true,
                ..QUERY
            },
            Query {
                start: Some(b"b"),
                ..QUERY
            },
            Query {
                start: None,
                end: Some(b"a"),
                ..QUERY
            },
            Query {
                namespace: "other",
                ..QUERY
            },
        ] {
            assert!(decode(&other, &token).is_err());
        }
        for broken in ["", "!", "AQ", "AQAAAAAA", "AgAAAAAAAAAA", &token[1..]] {
            assert!(decode(&QUERY, broken).is_err(), "{broken}");
        }
    }

    #[test]
    fn a_forged_cursor_cannot_leave_its_range() {
        let query = Query {
            end: Some(b"c"),
            ..QUERY
        };
        for side in Side::ALL {
            let decoded = |key| decode(&query, &encode(&query, side, key));
            assert_eq!(decoded(b"a"), Ok((side, b"a".to_vec())));
            assert_eq!(decoded(b"A"), Err("the cursor points outside its range"));
            assert_eq!(decoded(b"c"), Err("the cursor points outside its range"));
        }
    }

    proptest! {
        #[test]
        fn cursors_round_trip_and_corruption_is_detected(
            key in proptest::collection::vec(any::<u8>(), 0..100),
            side in prop::sample::select(&Side::ALL[..]),
            at in any::<prop::sample::Index>(),
            with in "[A-Za-z0-9_-]",
        ) {
            let key = [b"a", &key[..]].concat();
            let token = encode(&QUERY, side, &key);
            prop_assert_eq!(decode(&QUERY, &token), Ok((side, key)));
            let at = at.index(token.len());
            let mut damaged = token.clone();
            damaged.replace_range(at..=at, &with);
            prop_assert!(damaged == token || decode(&QUERY, &damaged).is_err());
        }

        #[test]
        fn arbitrary_text_does_not_panic(token in ".{0,60}") {
            let _ = decode(&QUERY, &token);
        }
    }
}
