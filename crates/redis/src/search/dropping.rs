//! The indexes whose documents this server is deleting in steps, before it drops them.
//!
//! The upkeep discards their rows at once, which costs far less than removing each record. No result depends on that:
//! searches read the documents that are left. If the steps stop, the index is built again.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

/// A drop counts as abandoned this long after its last step.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// The IDs of those indexes, each with the monotonic time at which its drop counts as abandoned.
#[derive(Debug, Default)]
pub(crate) struct Dropping(Mutex<BTreeMap<u64, Duration>>);

impl Dropping {
    pub(crate) fn record_step(&self, index_id: u64, now: Duration) {
        let mut all = self.0.lock();
        all.retain(|_, until| now < *until);
        all.insert(index_id, now + MAX_PAUSE);
    }

    pub(super) fn contains(&self, index_id: u64, now: Duration) -> bool {
        self.0
            .lock()
            .get(&index_id)
            .is_some_and(|until| now < *until)
    }
}
