//! An immutable map of a database's trees, indexed by ID and by name.
//!
//! Adding or removing a tree creates a new map. Both indexes are partitioned, and the new map shares all but one
//! partition of each with the old one, so an update is cheap even with many trees.

use std::sync::Arc;

use crate::base::key::NamespaceId;
use crate::table::sstable::key_hash;
use crate::tree::Tree;

/// Number of IDs per partition, and number of partitions of the name index.
const PARTITION_SIZE: usize = 256;
/// Up to this many trees, the name index has a single partition.
const MAX_UNPARTITIONED: usize = 64;

/// A partition of the name index, sorted by name.
type Partition = Arc<[Arc<Tree>]>;

/// The trees of a database, indexed by ID and by name.
#[derive(Clone, Debug, Default)]
pub struct Trees {
    /// Partition `n` holds the IDs from `n * PARTITION_SIZE` on, up to the highest one in use.
    by_id: Vec<Arc<[Option<Arc<Tree>>]>>,
    /// A single partition, or [`PARTITION_SIZE`] partitions selected by the hash of the name.
    by_name: Vec<Partition>,
    count: usize,
}

fn id_position(id: NamespaceId) -> (usize, usize) {
    (
        id.0 as usize / PARTITION_SIZE,
        id.0 as usize % PARTITION_SIZE,
    )
}

impl Trees {
    /// Looks up a tree by ID.
    #[inline]
    pub fn get(&self, id: NamespaceId) -> Option<&Arc<Tree>> {
        let (part, at) = id_position(id);
        self.by_id.get(part)?.get(at)?.as_ref()
    }

    /// Looks up a tree by name.
    pub fn by_name(&self, name: &str) -> Option<&Arc<Tree>> {
        let part = self.by_name.get(self.part_of(name))?;
        let at = part.binary_search_by(|tree| (*tree.name).cmp(name)).ok()?;
        part.get(at)
    }

    /// Iterates over all trees in ID order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Tree>> {
        self.by_id.iter().flat_map(|part| part.iter().flatten())
    }

    /// Number of trees.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there are no trees.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    fn part_of(&self, name: &str) -> usize {
        match self.by_name.len() {
            0 | 1 => 0,
            parts => key_hash(name.as_bytes()) as usize % parts,
        }
    }

    /// Adds a tree.
    pub fn insert(&mut self, tree: Arc<Tree>) {
        self.remove(tree.id);
        let (part, at) = id_position(tree.id);
        if self.by_id.len() <= part {
            self.by_id.resize_with(part + 1, || Arc::new([]));
        }
        let mut slots = self.by_id[part].to_vec();
        slots.resize(slots.len().max(at + 1), None);
        slots[at] = Some(Arc::clone(&tree));
        self.by_id[part] = slots.into();
        self.count += 1;

        if self.by_name.len() == 1 && self.count > MAX_UNPARTITIONED {
            let all = std::mem::take(&mut self.by_name);
            let none = Arc::new([]);
            self.by_name = vec![none; PARTITION_SIZE];
            for tree in all.iter().flat_map(|part| part.iter()) {
                self.add_name(Arc::clone(tree));
            }
        }
        if self.by_name.is_empty() {
            self.by_name.push(Arc::new([]));
        }
        self.add_name(tree);
    }

    fn add_name(&mut self, tree: Arc<Tree>) {
        let part = self.part_of(&tree.name);
        let mut names = self.by_name[part].to_vec();
        let at = names.partition_point(|other| other.name < tree.name);
        names.insert(at, tree);
        self.by_name[part] = names.into();
    }

    /// Removes a tree.
    pub fn remove(&mut self, id: NamespaceId) {
        let Some(tree) = self.get(id).cloned() else {
            return;
        };
        let (part, at) = id_position(id);
        let mut slots = self.by_id[part].to_vec();
        slots[at] = None;
        // IDs are never reused, so trim trailing empty slots to keep dropped namespaces from leaking memory.
        let end = slots.iter().rposition(Option::is_some);
        slots.truncate(end.map_or(0, |last| last + 1));
        self.by_id[part] = slots.into();
        let part = self.part_of(&tree.name);
        let names = self.by_name[part].iter().filter(|other| other.id != id);
        self.by_name[part] = names.cloned().collect();
        self.count -= 1;
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use firn_io::clock::ManualClock;
    use firn_io::exec::Stepper;

    use super::*;
    use crate::table::memtable::ChunkPool;
    use crate::tree::version::Version;

    #[test]
    fn trees_are_found_by_id_and_name_and_snapshots_do_not_change() {
        let exec = Arc::new(Stepper::new(1, Arc::new(ManualClock::new(0))));
        let chunks = ChunkPool::new(0, exec);
        let levels = Arc::new(Version::empty());
        let tree = |id: u32, name: &str| {
            let (levels, chunks) = (Arc::clone(&levels), Arc::clone(&chunks));
            Arc::new(Tree::new(NamespaceId(id), name.into(), levels, chunks))
        };
        let mut trees = Trees::default();
        assert!(trees.by_name("0").is_none() && trees.get(NamespaceId(0)).is_none());
        let numbers = || (0..2000u32).map(|i| i * 7 % 2000);
        for id in numbers() {
            trees.insert(tree(id, &id.to_string()));
        }
        let before = trees.clone();
        for id in (0..2000).step_by(3) {
            trees.remove(NamespaceId(id));
            trees.remove(NamespaceId(id));
        }
        trees.insert(tree(3000, "3"));
        assert_eq!((before.len(), trees.len()), (2000, 1334));
        let ids: Vec<u32> = before.iter().map(|tree| tree.id.0).collect();
        assert!(ids.into_iter().eq(0..2000));
        for id in numbers() {
            let name = id.to_string();
            assert_eq!(before.by_name(&name).unwrap().id.0, id);
            let found = trees.get(NamespaceId(id)).map(|tree| tree.name.to_string());
            assert_eq!(found, (id % 3 > 0).then(|| name.clone()));
            if id != 3 {
                assert_eq!(trees.by_name(&name).is_some(), id % 3 > 0);
            }
        }
        assert_eq!(trees.by_name("3").unwrap().id.0, 3000);
        for tree in trees.clone().iter() {
            trees.remove(tree.id);
        }
        assert!(trees.is_empty() && trees.by_id.iter().all(|part| part.is_empty()));
    }
}
