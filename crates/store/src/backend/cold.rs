//! Reads of data that may not be in memory.
//!
//! An event loop only [tries](try_read) a read. If the read would wait for the disk, the work moves to the blocking
//! pool. There the reads of all its keys are started together, and the work then finds them in memory. Small work
//! on a busy event loop is first [tried again](ColdRetries) there.
//!
//! Prefetching is advice. It returns no data and no error: the work reads each key again, and reports what fails.

use std::sync::Arc;
use std::time::Duration;

use firn_engine::{Db, Namespace};
use firn_io::clock::Clock;
use firn_io::nowait::{self, NoWait};

use super::Backend;

/// A larger value is not prefetched. Its transfer takes longer than the disk's latency, and it may never be used.
const MAX_PREFETCHED_VALUE_BYTES: usize = 1 << 20;
/// The maximum number of retries on the event loop. Reading one element of a collection can miss the cache four times:
/// an index page and a data block, each for the metadata and for the subkey.
const MAX_COLD_RETRIES: u32 = 4;
/// Hardly any disk completes a read faster than this, so retrying on the event loop sooner is pointless.
const MIN_DISK_LATENCY: Duration = Duration::from_micros(100);

/// Runs `read` with disk waits forbidden. Returns `None` if it needed the disk, even if `read` itself ignored that
/// error.
#[inline]
pub fn try_read<T>(read: impl FnOnce() -> T) -> Option<T> {
    let guard = NoWait::enter();
    let result = read();
    if guard.was_refused() {
        return None;
    }
    Some(result)
}

/// Decides whether work that [`try_read`] has stopped is tried again on its event loop.
///
/// A refused read has usually started the transfer. By the time that a busy event loop has served its other
/// connections, the data is there. That saves the two thread switches of the blocking pool, which cost more CPU time
/// than the read. Work with many reads should not use this, because only the pool starts them together.
#[derive(Debug, Default)]
pub struct ColdRetries {
    count: u32,
    /// Its place among the [`ColdReaders`], whose reference count is their number.
    _reader: Option<Arc<()>>,
}

/// The reads that wait for the disk at the moment.
#[derive(Debug, Default)]
pub struct ColdReaders(Arc<()>);

impl ColdReaders {
    /// Counts a read until its retries are dropped. The only one gets none: its event loop is probably idle, and a
    /// yield in vain would add a tenth to its cost.
    pub fn join(&self) -> ColdRetries {
        let is_alone = Arc::strong_count(&self.0) == 1;
        ColdRetries {
            count: if is_alone { MAX_COLD_RETRIES } else { 0 },
            _reader: Some(Arc::clone(&self.0)),
        }
    }
}

impl ColdRetries {
    /// Yields to the other tasks of the event loop. Returns true if the work should be retried here, and false if it
    /// should move to the blocking pool: the retries are used up, or the yield was too short for a disk read.
    pub async fn wait_for_turn(&mut self, clock: &dyn Clock) -> bool {
        if self.count == MAX_COLD_RETRIES {
            return false;
        }
        self.count += 1;
        let began = clock.monotonic();
        tokio::task::yield_now().await;
        clock.monotonic().saturating_sub(began) >= MIN_DISK_LATENCY
    }
}

/// How much of an entry a read needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Existence, type, version and expiry, and the metadata of a collection.
    Metadata,
    /// Also the bytes of a string.
    Value,
}

impl Depth {
    fn max_value_bytes(self) -> usize {
        match self {
            Self::Metadata => 0,
            Self::Value => MAX_PREFETCHED_VALUE_BYTES,
        }
    }
}

/// Brings `keys` into memory, with all disk reads under way at once. Larger values than `max_value_bytes` stay on
/// disk. Blocks.
pub fn prefetch(db: &Db, namespace: &Namespace, keys: &[impl AsRef<[u8]>], max_value_bytes: usize) {
    let keys: Vec<&[u8]> = keys.iter().map(AsRef::as_ref).collect();
    let select = |len| if len <= max_value_bytes { 0..len } else { 0..0 };
    let _ = db.prefetch_parts(namespace, &keys, &select);
}

/// Runs `read`, which looks up `keys` one by one. If some are not in memory, prefetches all of them in parallel and
/// runs `read` again, so it must have no side effects. Blocks.
pub fn read_overlapped<T>(
    db: &Db,
    namespace: &Namespace,
    keys: &[impl AsRef<[u8]>],
    depth: Depth,
    read: impl Fn() -> T,
) -> T {
    if keys.len() > 1 && !nowait::is_active() {
        if let Some(result) = try_read(&read) {
            return result;
        }
        prefetch(db, namespace, keys, depth.max_value_bytes());
    }
    read()
}

/// Keys to prefetch together.
#[derive(Debug, Default)]
pub struct ReadPlan {
    groups: Vec<KeyGroup>,
}

#[derive(Debug)]
struct KeyGroup {
    namespace: Namespace,
    depth: Depth,
    keys: Vec<Vec<u8>>,
}

impl ReadPlan {
    /// Adds a key to read.
    pub fn add(&mut self, namespace: &Namespace, depth: Depth, key: Vec<u8>) {
        let mut groups = self.groups.iter_mut();
        match groups.find(|group| group.namespace.id() == namespace.id() && group.depth == depth) {
            Some(group) => group.keys.push(key),
            None => self.groups.push(KeyGroup {
                namespace: namespace.clone(),
                depth,
                keys: vec![key],
            }),
        }
    }

    /// Prefetches the keys. Blocks.
    pub(crate) fn load(self, store: &Backend) {
        for mut group in self.groups {
            group.keys.sort_unstable();
            group.keys.dedup();
            if group.keys.len() > 1
                && let Ok((db, namespace)) = store.resolve_namespace(&group.namespace)
            {
                prefetch(&db, &namespace, &group.keys, group.depth.max_value_bytes());
            }
        }
    }
}

/// The keys that commands read are found in two stages, because the metadata of a collection locates its subkeys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The top-level keys.
    Keys,
    /// The subkeys, which can be named only once the metadata is read.
    Subkeys,
}

impl Backend {
    /// Prefetches what `plan` adds in each stage. Blocks.
    pub fn read_ahead(&self, plan: impl Fn(Stage, &mut ReadPlan)) {
        for stage in [Stage::Keys, Stage::Subkeys] {
            let mut reads = ReadPlan::default();
            plan(stage, &mut reads);
            reads.load(self);
        }
    }
}

#[cfg(test)]
mod tests {
    use firn_io::clock::ManualClock;

    use super::*;

    #[tokio::test]
    async fn only_a_busy_event_loop_retries_and_only_a_few_times() {
        let clock = ManualClock::new(0);
        assert!(!ColdRetries::default().wait_for_turn(&clock).await);

        let mut retries = ColdRetries::default();
        for turn in 0..=MAX_COLD_RETRIES {
            let other_work = async { clock.advance(MIN_DISK_LATENCY) };
            let (is_retried, ()) = tokio::join!(retries.wait_for_turn(&clock), other_work);
            assert_eq!(is_retried, turn < MAX_COLD_RETRIES);
        }
    }

    #[tokio::test]
    async fn a_read_is_retried_only_beside_another() {
        let clock = ManualClock::new(0);
        let is_retried = async |retries: &mut ColdRetries| {
            let other_work = async { clock.advance(MIN_DISK_LATENCY) };
            tokio::join!(retries.wait_for_turn(&clock), other_work).0
        };
        let readers = ColdReaders::default();
        let mut first = readers.join();
        assert!(!is_retried(&mut first).await);
        assert!(is_retried(&mut readers.join()).await);
        drop(first);
        assert!(!is_retried(&mut readers.join()).await);
    }
}
