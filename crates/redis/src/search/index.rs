//! The definitions of indexes. **Stored.**
//!
//! ```text
//! in DEFINITIONS   "stamp"                  -> random u64
//!                  "list"                   -> 1 u8 | stamp | (ID | namespace | name | arguments of FT.CREATE)*
//!                                           or 2 u8 | the same | for each index: rebuilds | is altered | aliases
//! ```
//!
//! The list has the [encoding](firn_common::wire) of its types. It has version 2 only if that says more, and only
//! from format version 9. Every change replaces the stamp.

use std::sync::Arc;

use firn_common::wire::{Reader, Wire};
use firn_common::{Span, wire_struct};
use firn_engine::key::prefix_end;
use firn_replica::index_marks;
use firn_search::Schema;

/// The key of all definitions.
pub(super) const LIST: &[u8] = b"list";
const PLAIN_LIST: u8 = 1;
const AMENDED_LIST: u8 = 2;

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
    pub(crate) amendments: Amendments,
}

/// The changes to an index since `FT.CREATE`. They are not part of the definition that a search sends to other shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Amendments {
    /// How many rebuilds of the index have been requested.
    pub(crate) rebuilds: u64,
    /// Whether `FT.ALTER` has added fields.
    pub(crate) is_altered: bool,
    pub(crate) aliases: Vec<Vec<u8>>,
}
wire_struct!(Amendments {
    rebuilds,
    is_altered,
    aliases
});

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
        Self::new(id, namespace, name, Wire::get(r)?).ok()
    }
}

/// The keys that begin with `prefix`.
pub(crate) fn span_of(prefix: &[u8]) -> Span {
    Span::new(prefix, prefix_end(prefix).as_deref())
}

impl Index {
    pub(crate) fn new(
        id: u64,
        namespace: String,
        name: Vec<u8>,
        arguments: Vec<Vec<u8>>,
    ) -> firn_search::Result<Self> {
        let schema = Arc::new(Schema::parse(&slices(&arguments))?);
        Ok(Self {
            id,
            namespace,
            name,
            arguments,
            schema,
            amendments: Amendments::default(),
        })
    }

    /// The schema that the index had when its definition consisted of only the first `arguments` arguments.
    pub(super) fn schema_with(&self, arguments: u64) -> Option<Arc<Schema>> {
        let earlier = self.arguments.get(..arguments as usize)?;
        if earlier.len() == self.arguments.len() {
            return Some(Arc::clone(&self.schema));
        }
        Schema::parse(&slices(earlier)).ok().map(Arc::new)
    }

    pub(crate) fn has_alias(&self, alias: &[u8]) -> bool {
        self.amendments.aliases.iter().any(|own| own == alias)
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
        let is_plain = self
            .all
            .iter()
            .all(|index| index.amendments == Amendments::default());
        let mut out = vec![if is_plain { PLAIN_LIST } else { AMENDED_LIST }];
        self.put(&mut out);
        if !is_plain {
            self.all
                .iter()
                .for_each(|index| index.amendments.put(&mut out));
        }
        out
    }

    pub(super) fn decode(list: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(list);
        let version = reader.u8()?;
        let mut definitions = Self::get(&mut reader)?;
        match version {
            PLAIN_LIST => {}
            AMENDED_LIST => {
                for index in &mut definitions.all {
                    index.amendments = Wire::get(&mut reader)?;
                }
            }
            _ => return None,
        }
        reader.is_empty().then_some(definitions)
    }

    pub(super) fn by_id(&self, id: u64) -> Option<&Index> {
        self.all.iter().find(|index| index.id == id)
    }

    pub(crate) fn by_alias(&self, namespace: &str, alias: &[u8]) -> Option<&Index> {
        self.all
            .iter()
            .find(|it| it.has_alias(alias) && it.namespace == namespace)
    }

    /// The index with this name, or else with this alias.
    pub(crate) fn resolve(&self, namespace: &str, name: &[u8]) -> Option<&Index> {
        self.find(namespace, name)
            .or_else(|| self.by_alias(namespace, name))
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
        assert_eq!(definitions.find("ns", b"i").unwrap().id, 0x82);
        let amended = [b"\x02", &golden[1..], b"\x03\x01\x01\x01a"].concat();
        let definitions = Definitions::decode(&amended).unwrap();
        assert_eq!(definitions.encode(), amended);
        assert_eq!(
            definitions.resolve("ns", b"a").unwrap().amendments.rebuilds,
            3
        );
        let mark = index_marks::mark_of(firn_engine::key::NamespaceId(2), b"k");
        assert_eq!(mark, b"\0\0\0\0\x02k");
    }
}
