//! Compares the index with a sorted list of its rows.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::Bound;

use firn_io::rng::Rng;

use super::delta::Delta;
use super::*;

const TINY: Limits = Limits {
    min_rows: 8,
    bucket_rows: 4,
    node_children: 4,
    node_bytes: 60,
    change_bytes: 24,
    metadata_delta_bytes: 0,
    node_delta_bytes: 0,
    build_rows: 10,
    split_bytes: 1_000,
};

#[derive(Clone, Debug, Default)]
struct Memory {
    rows: BTreeSet<Vec<u8>>,
    nodes: BTreeMap<u32, Vec<u8>>,
    /// Rows visited and nodes read.
    reads: u64,
    node_reads: usize,
    node_writes: u64,
    written_bytes: usize,
    rebuilds: u64,
}

impl Storage for &mut Memory {
    type Error = Infallible;

    fn node(&mut self, number: u32) -> Result<Option<Vec<u8>>, Infallible> {
        self.reads += 1;
        self.node_reads += 1;
        Ok(self.nodes.get(&number).cloned())
    }

    fn put_node(&mut self, number: u32, bytes: &[u8]) -> Result<(), Infallible> {
        self.node_writes += 1;
        self.written_bytes += bytes.len();
        self.nodes.insert(number, bytes.to_vec());
        Ok(())
    }

    fn delete_node(&mut self, number: u32) -> Result<(), Infallible> {
        self.nodes.remove(&number);
        Ok(())
    }

    fn delete_nodes(&mut self) -> Result<(), Infallible> {
        self.rebuilds += 1;
        self.nodes.clear();
        Ok(())
    }

    fn scan(
        &mut self,
        (start, end): (&[u8], &[u8]),
        reverse: bool,
        _: u64,
        mut visit: impl FnMut(&[u8]) -> bool,
    ) -> Result<(), Infallible> {
        let bounds = (Bound::Included(start), Bound::Excluded(end.max(start)));
        let mut rows = self.rows.range::<[u8], _>(bounds);
        while let Some(row) = if reverse {
            rows.next_back()
        } else {
            rows.next()
        } {
            self.reads += 1;
            if !visit(row) {
                break;
            }
        }
        Ok(())
    }
}

/// A collection, which uses its index as sorted sets and lists do.
struct Model {
    memory: Memory,
    index: Option<RankIndex>,
    limits: Limits,
    added: u64,
    cache: NodeCache,
    stamps: Rng,
}

impl Model {
    /// A collection from before the index.
    fn unindexed(rows: impl Iterator<Item = Vec<u8>>, limits: Limits) -> Self {
        let memory = Memory {
            rows: rows.collect(),
            ..Memory::default()
        };
        Self {
            memory,
            index: None,
            limits,
            added: 0,
            cache: NodeCache::default(),
            stamps: Rng::new(0),
        }
    }

    fn len(&self) -> u64 {
        self.memory.rows.len() as u64
    }

    fn ranks(&mut self) -> Ranks<'_, &mut Memory> {
        Ranks {
            len: self.len(),
            storage: &mut self.memory,
            index: self.index.as_ref(),
            limits: self.limits,
        }
    }

    fn set(&mut self, row: &[u8], exists: bool) {
        let is_changed = if exists {
            self.memory.rows.insert(row.to_vec())
        } else {
            self.memory.rows.remove(row)
        };
        self.added += u64::from(is_changed && exists);
        if let Some(index) = self.index.as_mut().filter(|_| is_changed) {
            index.record(row, if exists { 1 } else { -1 });
        }
    }

    fn remove_ranks(&mut self, ranks: Range<u64>) {
        self.index = self.ranks().without(ranks.clone()).unwrap();
        let mut rank = 0..;
        self.memory
            .rows
            .retain(|_| !ranks.contains(&rank.next().unwrap()));
    }

    fn end_command(&mut self) {
        let len = self.len();
        let added = std::mem::take(&mut self.added);
        let limits = &self.limits;
        let storage = &mut &mut self.memory;
        if self.index.is_none() && RankIndex::is_useful(len, limits) {
            self.index = Some(RankIndex::unbuilt(storage, len, limits).unwrap());
        }
        if let Some(index) = self.index.take_if(|index| index.is_due(limits)) {
            let mut cached = self.cache.take(&index);
            let updated = index.update(storage, &mut cached, (len, added), limits);
            self.index = updated.unwrap();
            if let Some(index) = &mut self.index {
                self.cache.keep(index, cached, self.stamps.next_u64());
            }
        }
    }

    /// Checks the counts and sizes in a subtree, given the deltas that wait above it. Returns its number of nodes.
    fn check_node(&self, number: u32, start: &[u8], end: &[u8], above: &[Delta]) -> usize {
        let index = self.index.as_ref().unwrap();
        let node = Node::decode(self.memory.nodes[&number].clone()).unwrap();
        let level = node.level();
        let children = node.children(start);
        let has_deltas = self.limits.node_delta_bytes > 0;
        let mut nodes = 1;
        assert!(children.len() <= self.limits.node_children);
        assert!(has_deltas || above.is_empty());
        for (at, child) in children.iter().enumerate() {
            let end = children.get(at + 1).map_or(end, |next| &next.start);
            let range = child.start.clone()..end.to_vec();
            let changes = index.changes().unwrap().into_iter();
            let changes = changes.filter(|(key, _)| range.contains(&key.to_vec()));
            let mut deltas = above.to_vec();
            deltas.retain(|delta| delta.position(level) == at);
            let pending = changes.map(|(_, rows)| rows).sum::<i64>() + delta::sum(&deltas);
            let rows = self.memory.rows.range(range).count() as i64;
            assert_eq!(child.count as i64 + pending, rows);
            assert!(has_deltas || child.count > 0, "an empty child was kept");
            deltas.extend(&child.deltas);
            // The deltas of a neighbour are added to its buckets when two nodes merge.
            let max_rows = self.limits.bucket_rows * if has_deltas { 2 } else { 1 };
            match level {
                0 if index.is_building && end == END => {}
                0 => assert!(child.count <= max_rows),
                _ => nodes += self.check_node(child.number, &child.start, end, &deltas),
            }
        }
        nodes
    }

    fn check_tree(&self) {
        let reachable = self.index.as_ref().map_or(0, |index| {
            let level = self.memory.nodes[&ROOT][0];
            let deltas: Vec<_> = delta::decode(&index.deltas, level).collect();
            self.check_node(ROOT, &[], END, &deltas)
        });
        assert_eq!(reachable, self.memory.nodes.len(), "a node has leaked");
    }

    /// The highest level of a node that has deltas.
    fn highest_buffer(&self) -> Option<u8> {
        let nodes = self.memory.nodes.values().cloned().filter_map(Node::decode);
        let buffers = nodes.filter(|node| node.deltas().next().is_some());
        buffers.map(|node| node.level()).max()
    }

    fn check_lookups(&mut self, rng: &mut Rng) {
        let rows: Vec<Vec<u8>> = self.memory.rows.iter().cloned().collect();
        let mut key = || match rng.below(8) {
            0 => Vec::new(),
            1 => END.to_vec(),
            _ => row(rng.below(KEYS)),
        };
        let a = key();
        let b = key();
        let before = |key: &Vec<u8>| rows.partition_point(|row| row < key);
        let mut ranks = self.ranks();
        let count = before(&b).saturating_sub(before(&a)) as u64;
        assert_eq!(ranks.count(&a, &b), Ok(count));
        let at = rng.index(rows.len() + 1);
        assert_eq!(ranks.row_at(at as u64), Ok(rows.get(at).cloned()));
        if let Some(row) = rows.get(at) {
            assert_eq!(ranks.rank(row, false), Ok(at as u64));
            assert_eq!(ranks.rank(row, true), Ok((rows.len() - 1 - at) as u64));
        }
        let (edge, skip) = ranks.skip(&a, false, at as u64).unwrap();
        let first = |edge, skip| rows.get(before(edge) + skip);
        assert_eq!(first(&edge, skip as usize), first(&a, at));
        let (edge, skip) = ranks.skip(&a, true, at as u64).unwrap();
        let last = |edge, skip: usize| before(edge).checked_sub(skip + 1);
        assert_eq!(last(&edge, skip as usize), last(&a, at));
    }
}

const KEYS: u64 = 400;

/// Rows in the order of `n`. Some are prefixes of others, and some share long prefixes.
fn row(n: u64) -> Vec<u8> {
    let mut row = format!("s{:06}", n / 4).into_bytes();
    row.resize(row.len() + [0, 1, 40, 41][n as usize % 4], 0);
    row
}

fn random_command(model: &mut Model, rng: &mut Rng, share_of_adds: f64) {
    let from = rng.below(KEYS);
    let len = model.len();
    match rng.below(30) {
        0 => {
            let start = rng.below(KEYS);
            let exists = rng.chance(share_of_adds);
            (start..start + rng.below(150)).for_each(|n| model.set(&row(n), exists));
        }
        1 if !rng.chance(share_of_adds) => {
            model.remove_ranks(rng.below(len + 1)..len);
            model.remove_ranks(0..rng.below(model.len() + 1));
        }
        _ => {
            let spread = [3, KEYS][rng.index(2)];
            for _ in 0..rng.between(1, 3) {
                model.set(&row(from + rng.below(spread)), rng.chance(share_of_adds));
            }
        }
    }
    model.end_command();
}

#[test]
fn the_index_agrees_with_the_rows_after_every_command() {
    let mut highest = 0;
    let mut highest_buffer = None;
    for seed in 0..24 {
        let mut rng = Rng::new(seed);
        let limits = Limits {
            bucket_rows: rng.between(4, 9),
            node_children: 4 + rng.index(6),
            node_bytes: [60, 4_000][rng.index(2)],
            ..TINY
        };
        let mut model = Model::unindexed((0..rng.below(KEYS)).map(row), limits);
        for step in 0..300 {
            // Two in three collections get deltas, as if their store had been upgraded.
            if step == 20 && seed % 3 > 0 {
                model.limits.metadata_delta_bytes = rng.index(30);
                model.limits.node_delta_bytes = 1 + rng.index(80);
            }
            random_command(&mut model, &mut rng, [0.9, 0.1, 0.5][step / 50 % 3]);
            model.check_tree();
            model.check_lookups(&mut rng);
            highest_buffer = highest_buffer.max(model.highest_buffer());
            highest = highest.max(model.memory.nodes.get(&ROOT).map_or(0, |root| root[0]));
        }
        assert_eq!(model.memory.rebuilds, 0, "seed {seed}");
    }
    assert!(highest >= 3);
    assert!(highest_buffer >= Some(3));
}

#[test]
fn cached_nodes_are_not_used_after_a_rollback_or_an_update_by_another_server() {
    let limits = Limits {
        metadata_delta_bytes: 20,
        node_delta_bytes: 40,
        ..TINY
    };
    for seed in 0..8 {
        let mut rng = Rng::new(seed);
        let mut model = Model::unindexed((0..KEYS / 2).map(row), limits);
        let mut other_cache = NodeCache::default();
        let mut saved = (model.memory.clone(), model.index.clone());
        for _ in 0..300 {
            match rng.below(12) {
                0 => saved = (model.memory.clone(), model.index.clone()),
                1 => (model.memory, model.index) = saved.clone(),
                2 => std::mem::swap(&mut model.cache, &mut other_cache),
                _ => {}
            }
            random_command(&mut model, &mut rng, 0.6);
            model.check_tree();
            assert_eq!(model.memory.rebuilds, 0, "seed {seed}");
        }
    }
}

#[test]
fn a_missing_node_is_bypassed_and_the_index_is_rebuilt() {
    for seed in 0..8 {
        let mut rng = Rng::new(seed);
        let limits = Limits {
            metadata_delta_bytes: [0, 12][seed as usize % 2],
            node_delta_bytes: [0, 24][seed as usize % 2],
            ..TINY
        };
        let mut model = Model::unindexed(std::iter::empty(), limits);
        (0..KEYS / 2).for_each(|n| model.set(&row(2 * n), true));
        model.end_command();
        let lost = rng.index(model.memory.nodes.len()) as u32;
        model.memory.nodes.remove(&lost).unwrap();
        for n in 0..KEYS / 2 {
            model.check_lookups(&mut rng);
            model.set(&row(2 * n + 1), true);
            model.end_command();
        }
        assert_eq!(model.memory.rebuilds, 1);
        model.check_tree();
    }
}

#[test]
fn building_writes_and_lookups_do_bounded_work() {
    let limits = Limits::DEFAULT;
    let mut rng = Rng::new(1);
    let mut model = Model::unindexed((0..20_000).map(|n| row(8 * n)), limits);
    while model.index.as_ref().is_none_or(|index| index.is_building) {
        model.memory.reads = 0;
        model.end_command();
        assert!(model.memory.reads <= limits.build_rows + 10);
    }
    model.memory.node_writes = 0;
    for _ in 0..1_000 {
        model.set(&row(4 * rng.below(40_000)), true);
        model.end_command();
    }
    assert!(model.memory.node_writes < 200);
    for _ in 0..100 {
        let rank = rng.below(model.len());
        model.memory.reads = 0;
        let row = model.ranks().row_at(rank).unwrap().unwrap();
        assert_eq!(model.ranks().rank(&row, false), Ok(rank));
        assert!(model.memory.reads <= 2 * limits.bucket_rows);
    }
}

#[test]
fn moving_a_random_row_writes_few_bytes_and_reads_few_nodes() {
    const MOVES: usize = 8_000;
    let mut rng = Rng::new(1);
    // As in a sorted set with many equal scores, which make the keys of the nodes long.
    let mut random_row = |member: usize| {
        let score = 1e5 + rng.below(100_000) as f64;
        let member = format!("m:{member:012}");
        let score = crate::storage::ordered(score.to_bits());
        [b"s", &score[..], member.as_bytes()].concat()
    };
    let mut rows: Vec<Vec<u8>> = (0..100_000).map(&mut random_row).collect();
    let mut model = Model::unindexed(rows.iter().cloned(), Limits::DEFAULT);
    model.added = model.len();
    model.end_command();
    model.memory.written_bytes = 0;
    let mut metadata = Vec::new();
    for (member, row) in rows.iter_mut().enumerate().take(MOVES) {
        model.set(row, false);
        *row = random_row(member);
        model.set(row, true);
        model.end_command();
        model.index.as_ref().unwrap().encode(&mut metadata);
    }
    let bytes = (model.memory.written_bytes + metadata.len()) / MOVES;
    assert!(bytes <= 350, "{bytes} bytes");
    let reads = model.memory.node_reads;
    assert!(reads < MOVES / 4, "{reads} reads");
    model.check_tree();
}

#[test]
fn golden_bytes_with_deltas() {
    let delta = |path, rows| Delta { path, rows };
    let child = |start: &[u8], number, deltas| Child {
        number,
        deltas,
        ..Child::bucket(start.to_vec(), 9)
    };
    let children = [
        child(b"s", 2, vec![delta(3, -1), delta(4, 2)]),
        child(b"sb", 1, vec![delta(0, 1)]),
    ];
    let bytes = b"\x01\x02\0\x01\x01\x01\0\x02\x09\x09\x02\x01sb\0\x03\xff\0\x04\x02\x01\0\x01";
    assert_eq!(Node::encode(1, &children), bytes);
    let node = Node::decode(bytes.to_vec()).unwrap();
    assert_eq!(node.children(b"s"), children);
    assert!(Node::decode(bytes[..bytes.len() - 1].to_vec()).is_none());

    let bytes = b"\x03\0\0\0\x06\x01\x07\x7f\x01\x07\x03";
    let index = RankIndex::decode(&mut Reader::new(bytes)).unwrap();
    let mut deltas: Vec<_> = delta::decode(&index.deltas, 1).collect();
    delta::combine(&mut deltas);
    assert_eq!(deltas, [delta(0x0107, 130)]);
    let mut encoded = Vec::new();
    delta::encode(&deltas, 1, &mut encoded);
    assert_eq!(encoded, index.deltas);
    encoded.clear();
    index.encode(&mut encoded);
    assert_eq!(encoded, bytes);
}

#[test]
fn golden_bytes() {
    let child = |start: &[u8], count, number| Child {
        start: start.to_vec(),
        count,
        number,
        deltas: Vec::new(),
    };
    for (level, children, bytes) in [
        (
            0,
            [child(b"s", 96, 0), child(b"sab", 7, 0)],
            &b"\0\x02\0\x01\x01\0\0\x03\x60\x07sab"[..],
        ),
        (
            1,
            [child(b"s", 300, 2), child(b"sb", 5, 1)],
            b"\x01\x02\0\x01\x02\x01\0\x02\x2c\x01\x05\0\x02\x01sb",
        ),
    ] {
        assert_eq!(Node::encode(level, &children), bytes);
        let node = Node::decode(bytes.to_vec()).unwrap();
        assert_eq!(node.level(), level);
        assert_eq!(node.children(b"s"), children);
        for cut in 0..bytes.len() {
            assert!(Node::decode(bytes[..cut].to_vec()).is_none());
        }
    }
    let mut index = RankIndex::unbuilt(&mut &mut Memory::default(), 9, &TINY).unwrap();
    index.record(b"sa", 1);
    index.record(b"", -65);
    let mut bytes = Vec::new();
    index.encode(&mut bytes);
    assert_eq!(bytes, b"\x01\x01\x07\x02\x02sa\x81\x01\0\0");
    assert_eq!(index.changes(), Some(vec![(&b"sa"[..], 1), (b"", -65)]));
    assert_eq!(RankIndex::decode(&mut Reader::new(&bytes)), Some(index));
}
