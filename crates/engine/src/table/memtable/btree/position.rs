//! Searches ahead of an insert, so that the writer need not descend while it holds its locks.
//!
//! A [`Position`] names a leaf and a rank. It is found without a lock, and may be out of date when it is used.
//!
//! Invariant: only a full leaf is split or replaced, and it then stays full until it is recycled. So a leaf that has
//! the position's generation and is not full is still in the tree, and covers the same keys as when it was found. If
//! its order word is unchanged too, so is the rank. A full leaf may have lost a part of its range, but has all its keys
//! unless it is marked as replaced. In any other case the position is ignored.
#![allow(unsafe_code, reason = "follows links to the nodes in the tree's arena")]

use std::ptr;
use std::sync::atomic::AtomicU64;

use crate::base::sync::Ordering;
use crate::table::memtable::arena::Entry;
use crate::table::memtable::btree::batch::Descent;
use crate::table::memtable::btree::{LeafPosition, Link, Tree, order_len, order_slot};

/// The most keys that [`Tree::locate`] takes at once.
pub(crate) const LOCATE_KEYS: usize = 16;

/// Where a key was, or would have been inserted, in one memtable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    /// The ID of the tree that `leaf` belongs to.
    tree: u64,
    leaf: Link,
    order: u64,
    rank: u8,
    is_found: bool,
}

// SAFETY: `leaf` is dereferenced only by the tree that has the position's ID, and trees are shared between threads.
unsafe impl Send for Position {}
// SAFETY: as for `Send`. A position is never changed through a shared reference.
unsafe impl Sync for Position {}

impl Position {
    /// A position that every memtable ignores.
    pub(crate) const UNKNOWN: Self = Self {
        tree: 0,
        leaf: ptr::null_mut(),
        order: 0,
        rank: 0,
        is_found: false,
    };
}

/// An ID that no other tree of this process has had. It is not 0.
pub(super) fn new_tree_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// The current place of a key in the tree.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) leaf: Link,
    /// The leaf's order word, which `at` refers to.
    pub(super) order: u64,
    pub(super) at: LeafPosition<'a>,
}

impl<const L: usize, const I: usize> Tree<L, I> {
    /// Calls `found` with the index and the position of each of at most [`LOCATE_KEYS`] keys, unless the tree is empty
    /// or the search lost a race. Loads what an insert will read into the CPU cache.
    pub(in crate::table::memtable) fn locate(
        &self,
        keys: &[&[u8]],
        mut found: impl FnMut(usize, Position),
    ) {
        let mut descents = [Descent::RESTART; LOCATE_KEYS];
        let descents = &mut descents[..keys.len()];
        self.descend_all(keys, descents);
        for (index, (descent, key)) in descents.iter().zip(keys).enumerate() {
            if let Some(position) = self.position_in(descent.link, key) {
                found(index, position);
            }
        }
    }

    #[inline]
    fn position_in(&self, link: Link, key: &[u8]) -> Option<Position> {
        if link.is_null() {
            return None;
        }
        let leaf = self.leaf(link);
        let order = leaf.order.load(Ordering::Acquire);
        let at = leaf.find(order, key)?;
        if order_len(order) >= L && at.found.is_none() {
            // The insert will split the leaf, which reads all its keys.
            let entries = (0..L).filter_map(|slot| leaf.entry(slot));
            entries.for_each(Entry::touch_header);
        }
        self.leaf_unchanged(link).then_some(Position {
            tree: self.id,
            leaf: link,
            order,
            rank: at.rank as u8,
            is_found: at.found.is_some(),
        })
    }

    /// The current place of `key`, if `position` still leads to it. REQUIRES: the position was found for this key.
    #[inline]
    pub(super) fn resolve(&self, position: &Position, key: &[u8]) -> Option<Place<'_>> {
        if position.tree != self.id {
            return None;
        }
        let leaf = self.leaf(position.leaf);
        let order = leaf.order.load(Ordering::Acquire);
        if order_len(order) >= L && (!position.is_found || leaf.is_replaced()) {
            return None;
        }
        let rank = usize::from(position.rank);
        let at = if order != position.order {
            leaf.find(order, key)?
        } else if position.is_found {
            let slot = order_slot(order, rank);
            let found = Some((slot, leaf.entry(slot)?));
            LeafPosition { rank, found }
        } else {
            LeafPosition { rank, found: None }
        };
        self.leaf_unchanged(position.leaf).then_some(Place {
            leaf: position.leaf,
            order,
            at,
        })
    }

    /// [`Tree::head`], without a descent if `position` is up to date. REQUIRES: it was found for this key.
    #[inline]
    pub(in crate::table::memtable) fn head_at(
        &self,
        position: &Position,
        key: &[u8],
    ) -> Option<Entry<'_>> {
        match self.resolve(position, key) {
            Some(place) => Some(place.at.found?.1),
            None => self.head(key),
        }
    }
}
