//! A generation: one build of an index in one store or shard. **Stored.**
//!
//! ```text
//! in ENTRIES   4 u8 | index ID u64      -> the generations of the index, oldest first
//!              5 u8 | number u64 | ...  the rows of one generation, in the format of firn-search
//!              6 u8                     -> nothing; every batch of the background indexer rewrites it
//! ```
//!
//! A generation has the [encoding](firn_common::wire) of its fields.

use std::collections::BTreeMap;
use std::sync::Arc;

use firn_common::wire::Wire;
use firn_common::{Span, SpanMap, wire_struct};
use firn_engine::key::NamespaceId;
use firn_engine::{Namespace, ScanOptions, Snapshot};
use firn_kv::storage::view::View;
use firn_search::Schema;
use firn_search::stored::State;
use firn_store::error::Result;

use crate::search::index::Index;
use crate::search::rows::error_of;

const GENERATIONS: u8 = 4;
pub(super) const ROWS: u8 = 5;
/// The length of the prefix of a generation's rows.
pub(super) const PREFIX_BYTES: usize = 1 + size_of::<u64>();
pub(super) const LAST_BATCH: &[u8] = &[6];
/// The version of the row format, the tokenizer and the stemmers. A generation with another version is built again.
const FORMAT: u16 = 1;

/// The generations of all indexes, by their IDs.
pub(super) type Generations = BTreeMap<u64, Vec<Generation>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Generation {
    format: u16,
    /// A random number that identifies the generation, and is part of the prefix of its rows.
    number: u64,
    /// The index's rebuild count, argument count and namespace when this generation was created. If one of them
    /// changes, the index needs a new generation.
    pub(super) rebuilds: u64,
    pub(super) arguments: u64,
    pub(super) namespace: Option<NamespaceId>,
    /// Whether the first build has finished, which means that `outdated` has been empty at some time.
    pub(super) is_built: bool,
    /// The key ranges in which records may be missing or stale.
    pub(super) outdated: SpanMap<()>,
    /// An encoded [`State`].
    pub(super) state: Vec<u8>,
}
wire_struct!(Generation {
    format,
    number,
    rebuilds,
    arguments,
    namespace,
    is_built,
    outdated,
    state
});

pub(super) fn key_of(index_id: u64) -> Vec<u8> {
    [&[GENERATIONS][..], &index_id.to_le_bytes()].concat()
}

/// Decodes the generations of an index. A damaged row yields none, so the index is rebuilt from its documents.
fn decode(value: &[u8]) -> Vec<Generation> {
    Wire::from_bytes(value).unwrap_or_default()
}

pub(super) fn read(
    snapshot: &Snapshot,
    entries: &Namespace,
    index_id: u64,
) -> Result<Vec<Generation>> {
    Ok(snapshot
        .get(entries, &key_of(index_id))?
        .map_or_else(Vec::new, |value| decode(&value)))
}

pub(super) fn read_all(snapshot: &Snapshot, entries: &Namespace) -> Result<Generations> {
    let mut all = Generations::new();
    let mut scan = snapshot.scan(entries, ScanOptions::prefix(&[GENERATIONS]))?;
    while scan.next()? {
        if let Some(id) = scan.key().last_chunk() {
            all.insert(u64::from_le_bytes(*id), decode(scan.value()));
        }
    }
    Ok(all)
}

/// Whether `spans` together contain at least `count` keys.
pub(super) fn has_keys(
    snapshot: &Snapshot,
    namespace: &Namespace,
    spans: &SpanMap<()>,
    mut count: usize,
) -> Result<bool> {
    for (span, ()) in spans.spans() {
        let mut scan = snapshot.scan(namespace, span.scan_options().keys_only())?;
        while count > 0 && scan.next()? {
            count -= 1;
        }
    }
    Ok(count == 0)
}

impl Generation {
    /// Creates an empty generation. `namespace` is `None` if the namespace of the index does not exist yet.
    pub(super) fn new(index: &Index, namespace: Option<NamespaceId>, number: u64) -> Self {
        let mut generation = Self {
            format: FORMAT,
            number,
            rebuilds: index.amendments.rebuilds,
            arguments: index.arguments.len() as u64,
            namespace,
            is_built: namespace.is_none(),
            outdated: SpanMap::default(),
            state: State::new(number).encode(),
        };
        if namespace.is_some() {
            generation.outdate(index, &Span::ALL);
        }
        generation
    }

    /// The prefix of its rows.
    pub(super) fn prefix(&self) -> Vec<u8> {
        [&[ROWS][..], &self.number.to_le_bytes()].concat()
    }

    /// The schema from which its rows are built.
    pub(super) fn schema(&self, index: &Index) -> Result<Arc<Schema>> {
        index
            .schema_with(self.arguments)
            .ok_or_else(|| error_of(firn_search::Error::Damaged))
    }

    pub(super) fn outdate(&mut self, index: &Index, span: &Span) {
        for own in index.spans().iter().filter_map(|own| own.intersect(span)) {
            if !self.outdated.covers(&own) {
                self.outdated.insert(own, ());
            }
        }
    }

    /// The outdated spans that can be indexed now, which excludes a range that is still being moved to this shard.
    pub(super) fn ready_spans(&self, view: &View) -> SpanMap<()> {
        let mut spans = self.outdated.clone();
        if let Some(arriving) = self.namespace.and_then(|id| view.arriving(id)) {
            spans.remove(arriving);
        }
        spans
    }

    pub(super) fn is_all_outdated(&self, index: &Index) -> bool {
        !self.outdated.is_empty() && index.spans().iter().all(|span| self.outdated.covers(span))
    }

    /// Whether this release can read the generation's format, and the generation belongs to `namespace` rather than to
    /// a dropped namespace of the same name.
    pub(super) fn is_usable(&self, namespace: Option<NamespaceId>) -> bool {
        self.format == FORMAT && self.namespace == namespace
    }

    /// Whether the generation matches the definition: no rebuild was requested and no field was added since its
    /// creation.
    pub(super) fn is_current(&self, index: &Index) -> bool {
        self.rebuilds == index.amendments.rebuilds && self.arguments == index.arguments.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let arguments = ["PREFIX", "1", "a", "SCHEMA", "g", "TAG"].map(Vec::from);
        let index = Index::new(2, "ns".into(), "i".into(), arguments.into()).unwrap();
        let mut generation = Generation::new(&index, Some(NamespaceId(3)), 7);
        generation.state = "s".into();
        assert_eq!(key_of(index.id), b"\x04\x02\0\0\0\0\0\0\0");
        assert_eq!(generation.prefix(), b"\x05\x07\0\0\0\0\0\0\0");
        assert_eq!(
            vec![generation].to_bytes(),
            b"\x01\x01\x07\0\x06\x01\x03\0\x01\x01a\x01\x01b\x01s"
        );
    }
}
