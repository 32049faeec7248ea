//! Caches the exact number of keys of namespaces, so that `DBSIZE` scans a namespace only after it may have changed.

use std::collections::BTreeMap;

use firn_engine::SeqNo;
use parking_lot::Mutex;

/// The result of counting a namespace's keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyCount {
    pub(crate) keys: u64,
    /// The version of the store that was counted.
    pub(crate) version: SeqNo,
    /// The earliest expiry time of the counted keys, in Unix milliseconds.
    pub(crate) first_expiry_ms: Option<u64>,
}

/// The latest count of each namespace, by its id.
#[derive(Debug, Default)]
pub(crate) struct KeyCounts(Mutex<BTreeMap<u32, KeyCount>>);

impl KeyCounts {
    /// The number of keys at `version` and `now_ms`, if it is known.
    pub(crate) fn get(&self, namespace: u32, version: SeqNo, now_ms: u64) -> Option<u64> {
        let count = *self.0.lock().get(&namespace)?;
        let is_current =
            count.version == version && count.first_expiry_ms.is_none_or(|at| now_ms < at);
        is_current.then_some(count.keys)
    }

    /// Stores a count, and drops those of earlier versions.
    pub(crate) fn insert(&self, namespace: u32, count: KeyCount) {
        let mut counts = self.0.lock();
        counts.retain(|_, other| other.version >= count.version);
        counts.insert(namespace, count);
    }
}
