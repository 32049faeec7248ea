//! The opaque pagination token that resumes a range scan after the previous page.
//!
//! A token is this layout in base64url without padding:
//!
//! ```text
//!  0         1            5            9
//!  +---------+------------+------------+-----------------+
//!  | version |  checksum  |   query    |    last key     |
//!  |    1    | crc32c of  | crc32c of  | of the page     |
//!  |         | the rest   | the bounds |                 |
//!  +---------+------------+------------+-----------------+
//! ```
//!
//! `query` binds the token to the namespace, bounds and direction of its scan, so that it cannot silently resume
//! another range. This guards against mistakes, not forgery: a forged token gives no more access than a `start`
//! parameter.
//!
//! The checksums are not masked. A server refuses a cursor with an unknown version, and the client must restart the
//! scan.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

const VERSION: u8 = 1;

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

/// Encodes a token that resumes `query` after `last_key`.
pub fn encode(query: &Query<'_>, last_key: &[u8]) -> String {
    let mut bytes = Vec::with_capacity(9 + last_key.len());
    bytes.push(VERSION);
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&query.fingerprint().to_le_bytes());
    bytes.extend_from_slice(last_key);
    let sum = crc32c::crc32c(&bytes[5..]);
    bytes[1..5].copy_from_slice(&sum.to_le_bytes());
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Decodes `token` and returns the last key of the previous page.
///
/// # Errors
/// The token is malformed or belongs to another query.
pub fn decode(query: &Query<'_>, token: &str) -> Result<Vec<u8>, &'static str> {
    let mut bytes = URL_SAFE_NO_PAD
        .decode(token)
        .map_err(|_| "the cursor is not base64url")?;
    let Some((&VERSION, rest)) = bytes.split_first() else {
        return Err("the cursor has an unsupported version");
    };
    let (Some((sum, tail)), Some((_, after))) =
        (rest.split_first_chunk::<4>(), rest.split_at_checked(4))
    else {
        return Err("the cursor is truncated");
    };
    if u32::from_le_bytes(*sum) != crc32c::crc32c(after) {
        return Err("the cursor is damaged");
    }
    let Some((query_checksum, _)) = tail.split_first_chunk::<4>() else {
        return Err("the cursor is truncated");
    };
    if u32::from_le_bytes(*query_checksum) != query.fingerprint() {
        return Err("the cursor was created for a different range, direction or namespace");
    }
    bytes.drain(..9);
    Ok(bytes)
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
        let bytes = URL_SAFE_NO_PAD.decode(encode(&QUERY, b"key")).unwrap();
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
        let token = encode(&QUERY, b"key");
        assert_eq!(decode(&QUERY, &token), Ok(b"key".to_vec()));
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

    proptest! {
        #[test]
        fn cursors_round_trip_and_corruption_is_detected(
            key in proptest::collection::vec(any::<u8>(), 0..100),
            at in any::<prop::sample::Index>(),
            with in "[A-Za-z0-9_-]",
        ) {
            let token = encode(&QUERY, &key);
            prop_assert_eq!(decode(&QUERY, &token), Ok(key));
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
