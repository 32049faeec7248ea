//! Adds to the [`Traffic`](crate::traffic::Traffic) of this node.

use crate::budget::Table;
use crate::store::Store;
use crate::traffic::slow_log::SlowRequest;

impl Store {
    /// Adds a request that has just ended to the slow log.
    #[cold]
    pub fn record_slow(&self, request: SlowRequest) {
        let memory = self.budget().charge(Table::SlowLog);
        self.traffic
            .slow_log
            .add(request, self.clock().unix_ms(), memory);
    }

    /// Counts a condition that has failed on a key.
    #[cold]
    pub fn record_conflict(&self, namespace: &str, key: &[u8]) {
        self.traffic
            .conflicts
            .add(namespace, key, self.clock().monotonic());
    }
}
