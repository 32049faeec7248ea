//! Recycles the arena chunks of flushed memtables.
//!
//! Getting a chunk from the OS costs zeroing its pages, and returning one takes the lock that every page fault of the
//! process needs. A [`ChunkPool`] passes a flushed memtable's chunks to the active memtable instead. It holds at most
//! one memtable's worth, which the process was already using. (Large values that get their own chunks bypass the pool,
//! so pooled chunks then add to memory use.) Every [`TRIM_INTERVAL`], chunks that were not needed since the previous
//! trim return to the OS, until the pool is empty.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use firn_io::exec::{Executor, Priority, give_way};
use firn_io::pages::Pages;
use parking_lot::Mutex;

/// Size of pooled chunks, in bytes. Chunks of other sizes are rare and are not pooled.
pub(super) const POOLED_BYTES: usize = 1 << 20;
/// Interval between trims of unused chunks.
const TRIM_INTERVAL: Duration = Duration::from_millis(500);

/// Memory for the memtables of one database, shared by all of them.
pub struct ChunkPool {
    exec: Arc<dyn Executor>,
    /// Maximum number of pooled chunks.
    max_chunks: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    chunks: Vec<Pages>,
    /// Minimum size of the pool since the last trim, which is the number of idle chunks.
    idle: usize,
    /// A trim is queued.
    armed: bool,
}

impl fmt::Debug for ChunkPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChunkPool")
            .field("chunks", &self.state.lock().chunks.len())
            .field("max_chunks", &self.max_chunks)
            .finish_non_exhaustive()
    }
}

impl ChunkPool {
    /// Creates an empty pool that holds at most `bytes`.
    pub fn new(bytes: usize, exec: Arc<dyn Executor>) -> Arc<Self> {
        Arc::new(Self {
            exec,
            max_chunks: bytes / POOLED_BYTES,
            state: Mutex::default(),
        })
    }

    /// Takes a chunk from the pool, if there is one. Its content is arbitrary.
    pub(super) fn take(&self) -> Option<Pages> {
        let mut state = self.state.lock();
        let chunk = state.chunks.pop();
        state.idle = state.idle.min(state.chunks.len());
        chunk
    }

    /// Adds chunks up to the pool's limit and frees the rest.
    pub(super) fn release(self: &Arc<Self>, mut chunks: Vec<Pages>) {
        let arm = {
            let mut state = self.state.lock();
            let free_slots = self.max_chunks.saturating_sub(state.chunks.len());
            let kept = chunks.len().min(free_slots);
            let surplus = chunks.split_off(kept);
            state.chunks.append(&mut chunks);
            chunks = surplus;
            !state.chunks.is_empty() && !std::mem::replace(&mut state.armed, true)
        };
        free_chunks(chunks);
        if arm {
            self.arm();
        }
    }

    fn arm(self: &Arc<Self>) {
        let pool = Arc::downgrade(self);
        let job = move || Self::trim(&pool);
        self.exec
            .submit_after(TRIM_INTERVAL, Priority::Low, Box::new(job));
    }

    /// Frees the chunks that were not needed since the last trim.
    fn trim(pool: &Weak<Self>) {
        let Some(pool) = pool.upgrade() else { return };
        let (idle, arm) = {
            let mut state = pool.state.lock();
            let retained = state.chunks.len() - state.idle;
            let idle = state.chunks.split_off(retained);
            state.idle = retained;
            state.armed = retained > 0;
            (idle, state.armed)
        };
        free_chunks(idle);
        if arm {
            pool.arm();
        }
    }
}

/// Frees chunks one by one, yielding in between, because each takes the OS about 0.1 ms. Call without the lock.
fn free_chunks(chunks: Vec<Pages>) {
    for chunk in chunks {
        drop(chunk);
        give_way();
    }
}

#[cfg(test)]
mod tests {
    use firn_io::clock::ManualClock;
    use firn_io::exec::Stepper;

    use super::*;

    fn chunks(count: usize) -> Vec<Pages> {
        (0..count)
            .map(|_| Pages::new(POOLED_BYTES).unwrap())
            .collect()
    }

    #[test]
    fn the_pool_is_bounded_and_frees_unused_chunks() {
        let clock = Arc::new(ManualClock::new(0));
        let exec = Arc::new(Stepper::new(1, clock.clone()));
        let pool = ChunkPool::new(4 * POOLED_BYTES, exec.clone());
        assert!(pool.take().is_none());
        pool.release(chunks(6));
        let held = |pool: &ChunkPool| pool.state.lock().chunks.len();
        assert_eq!(held(&pool), 4);
        let taken = pool.take().unwrap();
        assert_eq!(held(&pool), 3);
        let run_trim = || {
            clock.advance(TRIM_INTERVAL);
            while exec.run_one() {}
        };
        // Chunks added since the last trim are kept.
        run_trim();
        assert_eq!(held(&pool), 3);
        // One of the three was needed.
        let other = pool.take().unwrap();
        pool.release(vec![other]);
        run_trim();
        assert_eq!(held(&pool), 1);
        run_trim();
        assert_eq!(held(&pool), 0);
        // An empty pool stops its timer, and `release` restarts it.
        assert!(!pool.state.lock().armed);
        pool.release(vec![taken]);
        run_trim();
        run_trim();
        assert_eq!(held(&pool), 0);
    }
}
