//! The definitions of indexes, and their keys. **Stored.**
//!
//! ```text
//! in DEFINITIONS   "stamp"                  -> random u64
//!                  "list"                   -> 1 u8 | stamp | (ID | namespace | name | arguments of FT.CREATE)*
//! in ENTRIES       1 u8 | ID u64 | 'b'      -> 0 u8 | the next key to index, or 1 u8 once the index is built
//!                  1 u8 | ID u64 | ...         the records and entries of firn-search
//! ```
//!
//! The list has the [encoding](firn_replica::wire) of its types.

use std::sync::Arc;

use firn_engine::key::prefix_end;
use firn_replica::shard::Span;
use firn_replica::wire::{Reader, Wire};
use firn_replica::{index_marks, wire_struct};
use firn_search::Schema;
use firn_search::entries::{DEADLINE, RECORD};

/// The key of all definitions.
pub(super) const LIST: &[u8] = b"list";
const LIST_VERSION: u8 = 1;
/// The first byte of the keys of every index.
pub(super) const INDEX: u8 = 1;
const BUILD: u8 = b'b';
const BUILDING: u8 = 0;
const BUILT: u8 = 1;

const _: () = assert!(index_marks::MAX_KEY_BYTES == firn_search::MAX_KEY_BYTES);

/// The definition of an index.
#[derive(Clone, Debug)]
pub(crate) struct Index {
    pub(crate) id: u64,
    /// The name of the namespace with its documents.
    pub(crate) namespace: String,
    pub(crate) name: Vec<u8>,
    pub(crate) arguments: Vec<Vec<u8>>,
    pub(crate) schema: Arc<Schema>,
}

pub(crate) fn slices(words: &[Vec<u8>]) -> Vec<&[u8]> {
    words.iter().map(Vec::as_slice).collect()
}

impl Wire for Index {
    fn put(&self, out: &mut Vec<u8>) {
        self.id.put(out);
        self.namespace.put(out);
        self.name.put(out);
        self.arguments.put(out);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let id = Wire::get(r)?;
        let namespace = Wire::get(r)?;
        let name = Wire::get(r)?;
        let arguments: Vec<Vec<u8>> = Wire::get(r)?;
        let schema = Arc::new(Schema::parse(&slices(&arguments)).ok()?);
        Some(Self {
            id,
            namespace,
            name,
            arguments,
            schema,
        })
    }
}

/// The keys that begin with `prefix`.
pub(crate) fn span_of(prefix: &[u8]) -> Span {
    Span::new(prefix, prefix_end(prefix).as_deref())
}

impl Index {
    /// The length of the prefix of an index's keys.
    pub(crate) const PREFIX_BYTES: usize = 1 + size_of::<u64>();

    /// A key of this index.
    pub(crate) fn key(&self, [first, second]: [&[u8]; 2]) -> Vec<u8> {
        [&[INDEX][..], &self.id.to_le_bytes(), first, second].concat()
    }

    pub(crate) fn record_key(&self, key: &[u8]) -> Vec<u8> {
        self.key([&[RECORD], key])
    }

    /// The prefix of the entries that list documents by their deadlines.
    pub(crate) fn deadline_prefix(&self) -> Vec<u8> {
        self.key([&[DEADLINE], &[]])
    }

    pub(super) fn build_key(&self) -> Vec<u8> {
        self.key([&[BUILD], &[]])
    }

    pub(crate) fn covers(&self, namespace: &str, key: &[u8]) -> bool {
        self.schema.covers(key) && self.namespace == namespace
    }

    /// The keys that the index covers, in order.
    pub(crate) fn spans(&self) -> Vec<Span> {
        self.schema
            .distinct_prefixes()
            .into_iter()
            .map(span_of)
            .collect()
    }

    /// Those of them that a build with this stored position has not passed.
    pub(super) fn unbuilt_spans(&self, position: Option<&[u8]>) -> Vec<Span> {
        let rest = match position {
            Some([BUILT]) => return Vec::new(),
            Some([BUILDING, next @ ..]) => Span::new(next, None),
            _ => Span::ALL,
        };
        self.spans()
            .iter()
            .filter_map(|span| span.intersect(&rest))
            .collect()
    }
}

/// The stored position of a build. `None` if it has ended.
pub(super) fn encode_position(next: Option<&[u8]>) -> Vec<u8> {
    next.map_or(vec![BUILT], |next| [&[BUILDING], next].concat())
}

/// The indexes of all namespaces.
#[derive(Debug, Default)]
pub(crate) struct Definitions {
    pub(super) stamp: Vec<u8>,
    pub(crate) all: Vec<Index>,
}
wire_struct!(Definitions { stamp, all });

impl Definitions {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![LIST_VERSION];
        self.put(&mut out);
        out
    }

    pub(super) fn decode(list: &[u8]) -> Option<Self> {
        Self::from_bytes(list.strip_prefix(&[LIST_VERSION])?)
    }

    pub(crate) fn find(&self, namespace: &str, name: &[u8]) -> Option<&Index> {
        self.all
            .iter()
            .find(|it| it.name == name && it.namespace == namespace)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let golden = b"\x01\x02st\x01\x82\x01\x02ns\x01i\x03\x06SCHEMA\x01a\x03TAG";
        let definitions = Definitions::decode(golden).unwrap();
        assert_eq!(definitions.encode(), golden);
        let index = definitions.find("ns", b"i").unwrap();
        assert_eq!(index.record_key(b"k"), b"\x01\x82\0\0\0\0\0\0\0rk");
        assert_eq!(index.build_key(), b"\x01\x82\0\0\0\0\0\0\0b");
        assert_eq!(
            [Some(&b"k"[..]), None].map(encode_position),
            [&b"\0k"[..], b"\x01"]
        );
        let mark = index_marks::mark_of(firn_engine::key::NamespaceId(2), b"k");
        assert_eq!(mark, b"\0\0\0\0\x02k");
    }
}
