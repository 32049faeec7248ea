//! Fuzz target for the rank index of sorted sets and lists.

use std::collections::BTreeMap;

use firn_io::codec::Reader;
use firn_kv::storage::rank_index::{CachedNodes, Limits, Node, RankIndex, Ranks, Storage};

use crate::Input;

const LIMITS: Limits = Limits {
    bucket_rows: 4,
    node_children: 4,
    change_bytes: 0,
    min_rows: 8,
    metadata_delta_bytes: 8,
    node_delta_bytes: 8,
    ..Limits::DEFAULT
};
/// The rows are the single bytes below this.
const ROWS: u8 = 40;

struct Nodes(BTreeMap<u32, Vec<u8>>);

impl Storage for &mut Nodes {
    type Error = ();

    fn node(&mut self, number: u32) -> Result<Option<Vec<u8>>, ()> {
        Ok(self.0.get(&number).cloned())
    }

    fn put_node(&mut self, number: u32, bytes: &[u8]) -> Result<(), ()> {
        assert!(Node::decode(bytes.to_vec()).is_some());
        self.0.insert(number, bytes.to_vec());
        Ok(())
    }

    fn delete_node(&mut self, number: u32) -> Result<(), ()> {
        self.0.remove(&number);
        Ok(())
    }

    fn delete_nodes(&mut self) -> Result<(), ()> {
        self.0.clear();
        Ok(())
    }

    fn scan(
        &mut self,
        (start, end): (&[u8], &[u8]),
        reverse: bool,
        _: u64,
        mut visit: impl FnMut(&[u8]) -> bool,
    ) -> Result<(), ()> {
        let rows = (0..ROWS).map(|n| [if reverse { ROWS - 1 - n } else { n }]);
        rows.filter(|row| (start..end).contains(&&row[..]))
            .all(|row| visit(&row));
        Ok(())
    }
}

/// Decodes the part of an index that is stored in the metadata, then its nodes, each with a length prefix. Looks up
/// every row and applies the changes. This must terminate for any input, and write only valid nodes.
pub fn rank_index(data: &[u8]) {
    let mut input = Input(data);
    let Some(index) = RankIndex::decode(&mut Reader::new(input.bytes())) else {
        return;
    };
    let mut nodes = Nodes(BTreeMap::new());
    while !input.is_empty() {
        nodes.0.insert(nodes.0.len() as u32, input.bytes().to_vec());
    }
    let len = ROWS.into();
    let mut ranks = Ranks {
        storage: &mut nodes,
        index: Some(&index),
        len,
        limits: LIMITS,
    };
    for n in 0..ROWS {
        let reverse = n % 2 == 0;
        ranks.row_at(n.into()).expect("no storage error");
        ranks.rank(&[n], reverse).expect("no storage error");
        ranks.count(&[n / 2], &[n]).expect("no storage error");
        ranks.skip(&[n], reverse, 5).expect("no storage error");
    }
    ranks.without(3..30).expect("no storage error");
    let updated = index.update(
        &mut &mut nodes,
        &mut CachedNodes::default(),
        (len, 0),
        &LIMITS,
    );
    updated.expect("no storage error");
}

/// An index over all rows, with changes that cancel each other.
pub(crate) fn seed() -> Vec<u8> {
    let (mut nodes, len) = (Nodes(BTreeMap::new()), ROWS.into());
    let storage = &mut &mut nodes;
    let index = RankIndex::unbuilt(storage, len, &LIMITS).expect("no storage error");
    let index = index.update(storage, &mut CachedNodes::default(), (len, len), &LIMITS);
    let mut index = index.expect("no storage error").expect("an index");
    index.record(&[7], -1);
    index.record(&[7], 1);
    let (mut head, mut out) = (Vec::new(), Vec::new());
    index.encode(&mut head);
    for part in std::iter::once(&head).chain(nodes.0.values()) {
        crate::put_bytes(&mut out, part);
    }
    out
}
