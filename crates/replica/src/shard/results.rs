//! Where the results of idempotent requests are stored. `firn_store::idempotency` defines their contents.
//!
//! Each result has a *position*, which is a key in a user's namespace. The shard that owns that key owns the result. So
//! the fence checks a result as it would check the key, and the result moves to another shard together with the key.
//!
//! ```text
//! row key := length of the name u8 | name of the user's namespace | position
//! ```
//!
//! A move does not delete the results from the source shard, nor does an abandoned move delete them from the target.
//! Such leftovers are harmless: they stay true until they expire, and only the owner reads a result.

use firn_common::Span;

/// The system namespace of the results. A cluster has it only from format version 9.
pub const NAMESPACE: &str = "\u{1}results";

/// The key of the row at a position.
pub fn row_key(namespace: &str, position: &[&[u8]]) -> Vec<u8> {
    let position_bytes: usize = position.iter().map(|part| part.len()).sum();
    let mut key = Vec::with_capacity(1 + namespace.len() + position_bytes);
    key.push(namespace.len() as u8);
    key.extend_from_slice(namespace.as_bytes());
    for part in position {
        key.extend_from_slice(part);
    }
    key
}

/// The namespace and the position of a row. `None` if the key is malformed.
pub fn position_of(row_key: &[u8]) -> Option<(&str, &[u8])> {
    let (&length, rest) = row_key.split_first()?;
    let (name, position) = rest.split_at_checked(usize::from(length))?;
    Some((str::from_utf8(name).ok()?, position))
}

/// The keys of the rows whose positions are in `span`.
pub fn rows_within(namespace: &str, span: &Span) -> Span {
    let end = match &span.end {
        Some(end) => Some(row_key(namespace, &[end])),
        None => firn_engine::key::prefix_end(&row_key(namespace, &[])),
    };
    Span {
        start: row_key(namespace, &[&span.start]),
        end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_has_only_the_rows_of_its_namespace_and_positions() {
        let row = row_key("ab", &[b"k", b"1"]);
        assert_eq!(row, b"\x02abk1");
        assert_eq!(position_of(&row), Some(("ab", &b"k1"[..])));
        assert_eq!(position_of(b"\x02a"), None);
        assert!(rows_within("ab", &Span::ALL).contains(&row));
        assert!(rows_within("ab", &Span::new(b"k", Some(b"k2"))).contains(&row));
        assert!(!rows_within("ab", &Span::new(b"k", Some(b"k1"))).contains(&row));
        assert!(!rows_within("a", &Span::ALL).contains(&row));
        assert!(!rows_within("aa", &Span::ALL).contains(&row));
    }
}
