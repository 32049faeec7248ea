//! `SCAN` cursors: maps the integers that clients send to the keys at which their scans resume.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use firn_store::budget::{Budget, Charge, Table};
use parking_lot::Mutex;

/// Maximum number of cursors. The oldest is evicted first.
const MAX_CURSORS: usize = 65_536;
/// The memory of a cursor, besides the bytes of its key.
const CURSOR_BYTES: usize = 96;

/// The cursors of all scans.
#[derive(Debug)]
pub struct Cursors(Mutex<State>);

#[derive(Debug)]
struct State {
    keys: BTreeMap<u64, Arc<[u8]>>,
    order: VecDeque<u64>,
    memory: Charge,
}

impl Cursors {
    pub(crate) fn new(budget: &Budget) -> Self {
        Self(Mutex::new(State {
            keys: BTreeMap::new(),
            order: VecDeque::new(),
            memory: budget.charge(Table::Cursors),
        }))
    }

    /// Stores the key after which a scan resumes. Returns a nonzero cursor derived from `random`.
    pub fn insert(&self, after: Vec<u8>, random: u64) -> u64 {
        let id = (random >> 1).max(1);
        self.adopt(id, &after);
        id
    }

    /// Stores a cursor under a given number, such as one that another node has issued.
    pub fn adopt(&self, id: u64, after: &[u8]) {
        let mut state = self.0.lock();
        if state.keys.contains_key(&id) {
            return;
        }
        while state.order.len() >= MAX_CURSORS || !state.memory.try_add(CURSOR_BYTES + after.len())
        {
            let Some(oldest) = state.order.pop_front() else {
                return;
            };
            if let Some(key) = state.keys.remove(&oldest) {
                state.memory.release(CURSOR_BYTES + key.len());
            }
        }
        state.order.push_back(id);
        state.keys.insert(id, Arc::from(after));
    }

    /// The key after which the scan with cursor `id` resumes.
    pub fn get(&self, id: u64) -> Option<Arc<[u8]>> {
        self.0.lock().keys.get(&id).cloned()
    }
}
