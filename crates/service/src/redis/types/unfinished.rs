//! The collections whose chunks this process has written and whose transactions have not ended.
//!
//! Garbage collection skips these collections, so that their commands can finish. Safety does not depend on this.

use std::collections::BTreeSet;

use parking_lot::Mutex;

/// Collection ids. They are random, so all servers of a process can share the set.
static IDS: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());

/// Marks a collection as unfinished until it is dropped.
#[derive(Debug)]
pub(crate) struct Registration(u64);

impl Registration {
    pub(crate) fn new(id: u64) -> Self {
        IDS.lock().insert(id);
        Self(id)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        IDS.lock().remove(&self.0);
    }
}

/// Whether the collection with this id is registered.
pub(crate) fn contains(id: u64) -> bool {
    IDS.lock().contains(&id)
}
