//! What a writer works out about its batch before it takes the commit lock: the decoded operations, grouped by
//! namespace, and their positions in the active memtables.
//!
//! Positions are only hints, which the memtable checks. The operations are inserted in the order of the batch, also
//! across namespaces: a read of the newest versions that sees one operation must see all earlier ones.

use std::cell::Cell;

use crate::base::batch::{Operation, WriteBatch};
use crate::base::key::{Kind, NamespaceId};
use crate::core::Trees;
use crate::table::memtable::{LOCATE_KEYS, Memtable, Position};

/// Larger batches get no plan: most positions would be outdated by the batch's own inserts, or leave the CPU cache.
const MAX_OPERATIONS: usize = 1024;
/// Batches over more namespaces get no plan.
const MAX_NAMESPACES: usize = 8;

thread_local! {
    /// The memory of this thread's last plan, so that a write allocates nothing.
    static SPARE: Cell<Vec<NamespacePlan>> = const { Cell::new(Vec::new()) };
}

/// The plan of one batch.
#[derive(Debug)]
pub(super) struct Plan {
    /// Elements from `len` on are left from earlier plans.
    namespaces: Vec<NamespacePlan>,
    len: usize,
}

/// The operations on one namespace.
#[derive(Debug)]
struct NamespacePlan {
    id: NamespaceId,
    operations: Vec<Planned>,
}

/// An operation of the batch.
#[derive(Debug)]
pub(super) struct Planned {
    /// Its index in the batch.
    pub(super) index: u32,
    pub(super) kind: Kind,
    pub(super) key: Span,
    pub(super) value: Span,
    pub(super) position: Position,
}

/// A part of [`WriteBatch::buffer`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    start: usize,
    end: usize,
}

impl Span {
    /// REQUIRES: `part` is empty or a slice of `buffer`.
    fn new(buffer: &[u8], part: &[u8]) -> Self {
        if part.is_empty() {
            return Self { start: 0, end: 0 };
        }
        let start = part.as_ptr().addr() - buffer.as_ptr().addr();
        let end = start + part.len();
        Self { start, end }
    }

    #[inline]
    pub(super) fn of(self, buffer: &[u8]) -> &[u8] {
        &buffer[self.start..self.end]
    }
}

impl Plan {
    /// Returns `None` if the batch is too large for a plan.
    pub(super) fn new(trees: &Trees, batch: &WriteBatch) -> Option<Self> {
        if batch.len() > MAX_OPERATIONS {
            return None;
        }
        let mut plan = Self {
            // The variable is gone if this write comes from the destructor of another one.
            namespaces: SPARE.try_with(Cell::take).unwrap_or_default(),
            len: 0,
        };
        let buffer = batch.buffer();
        for (index, operation) in (0..).zip(batch.operations()) {
            let Operation {
                kind,
                namespace,
                key,
                value,
            } = operation.ok()?;
            plan.operations_of(namespace)?.push(Planned {
                index,
                kind,
                key: Span::new(buffer, key),
                value: Span::new(buffer, value),
                position: Position::UNKNOWN,
            });
        }
        for namespace in &mut plan.namespaces[..plan.len] {
            if let Some(tree) = trees.get(namespace.id) {
                namespace.locate(&tree.state().active, buffer);
            }
        }
        Some(plan)
    }

    /// The operations in the order of the batch, as runs that have one namespace.
    pub(super) fn runs(&self) -> impl Iterator<Item = (NamespaceId, &[Planned])> {
        let mut taken = [0; MAX_NAMESPACES];
        let mut next_index = 0;
        std::iter::from_fn(move || {
            for (namespace, taken) in self.namespaces().iter().zip(&mut taken) {
                let rest = &namespace.operations[*taken..];
                let run = rest.iter().zip(next_index..);
                let len = run.take_while(|(it, index)| it.index == *index).count();
                if len > 0 {
                    *taken += len;
                    next_index += len as u32;
                    return Some((namespace.id, &rest[..len]));
                }
            }
            None
        })
    }

    fn namespaces(&self) -> &[NamespacePlan] {
        &self.namespaces[..self.len]
    }

    /// Returns `None` if the namespace would be one too many.
    #[inline]
    fn operations_of(&mut self, id: NamespaceId) -> Option<&mut Vec<Planned>> {
        if let Some(index) = self.namespaces().iter().position(|known| known.id == id) {
            return Some(&mut self.namespaces[index].operations);
        }
        if self.len == MAX_NAMESPACES {
            return None;
        }
        if self.len == self.namespaces.len() {
            let operations = Vec::new();
            self.namespaces.push(NamespacePlan { id, operations });
        }
        let added = &mut self.namespaces[self.len];
        self.len += 1;
        added.id = id;
        added.operations.clear();
        Some(&mut added.operations)
    }
}

impl NamespacePlan {
    fn locate(&mut self, memtable: &Memtable, buffer: &[u8]) {
        if memtable.has_local_inserts() {
            return;
        }
        for operations in self.operations.chunks_mut(LOCATE_KEYS) {
            let mut keys: [&[u8]; LOCATE_KEYS] = [&[]; LOCATE_KEYS];
            for (key, operation) in keys.iter_mut().zip(&*operations) {
                *key = operation.key.of(buffer);
            }
            memtable.locate(&keys[..operations.len()], |index, position| {
                operations[index].position = position;
            });
        }
    }
}

impl Drop for Plan {
    fn drop(&mut self) {
        let namespaces = std::mem::take(&mut self.namespaces);
        // If the thread is ending, the memory is freed instead.
        let _ = SPARE.try_with(|spare| spare.set(namespaces));
    }
}
