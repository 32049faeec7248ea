//! Striped key latches for read-modify-write commands.
//!
//! Latches only make conflicts rare. Correctness comes from the conditions of the write ([`crate::txn`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OwnedMutexGuard;

/// Number of stripes. A set of stripes is a 64-bit mask.
pub const STRIPES: usize = 64;
/// Number of commits for which a stripe stays hot after a conflict.
const HOT_COMMITS: u8 = 64;

/// The latches of a server.
#[derive(Debug)]
pub(crate) struct Latches {
    stripes: [Mutex<()>; STRIPES],
    /// Async latches of hot stripes, held until the write commits.
    rounds: [Arc<tokio::sync::Mutex<()>>; STRIPES],
    /// For each stripe, the number of commits that are still to be serialized.
    heat: [AtomicU8; STRIPES],
}

impl Default for Latches {
    fn default() -> Self {
        Self {
            stripes: std::array::from_fn(|_| Mutex::new(())),
            rounds: std::array::from_fn(|_| Arc::default()),
            heat: std::array::from_fn(|_| AtomicU8::new(0)),
        }
    }
}

/// Guard of locked stripes. Dropping it unlocks them.
#[derive(Debug)]
pub struct LatchGuard<'a> {
    _one: Option<MutexGuard<'a, ()>>,
    _many: Vec<MutexGuard<'a, ()>>,
}

/// Guard of the async latches of hot stripes. Dropping it releases them.
#[derive(Debug)]
pub struct HotLatchGuard {
    /// Mask of the held stripes.
    pub stripes: u64,
    _guards: Vec<OwnedMutexGuard<()>>,
}

/// The bit of the stripe that a key belongs to.
#[inline]
pub fn stripe_of(key: &[u8]) -> u64 {
    1 << (xxhash_rust::xxh3::xxh3_64(key) as usize % STRIPES)
}

fn bits(stripes: u64) -> impl Iterator<Item = usize> {
    (0..STRIPES).filter(move |i| stripes >> i & 1 == 1)
}

impl Latches {
    /// Locks stripes in ascending order, which prevents deadlocks.
    pub(crate) fn lock(&self, stripes: u64) -> LatchGuard<'_> {
        if stripes.count_ones() == 1 {
            let one = bits(stripes).next().map(|i| self.stripes[i].lock());
            return LatchGuard {
                _one: one,
                _many: Vec::new(),
            };
        }
        LatchGuard {
            _one: None,
            _many: bits(stripes).map(|i| self.stripes[i].lock()).collect(),
        }
    }

    /// Whether any of the stripes had a recent conflict, so that its commits should be serialized.
    pub(crate) fn is_hot(&self, stripes: u64) -> bool {
        bits(stripes).any(|i| self.heat[i].load(Ordering::Relaxed) > 0)
    }

    /// Records whether a commit on these stripes had a conflict.
    pub(crate) fn record_commit(&self, stripes: u64, has_conflict: bool) {
        for i in bits(stripes) {
            let heat = &self.heat[i];
            let before = heat.load(Ordering::Relaxed);
            let after = if has_conflict {
                HOT_COMMITS
            } else {
                before.saturating_sub(1)
            };
            if after != before {
                heat.store(after, Ordering::Relaxed);
            }
        }
    }

    /// Acquires the async latches of the stripes, in ascending order.
    pub(crate) async fn hold(&self, stripes: u64) -> HotLatchGuard {
        let mut guards = Vec::new();
        for i in bits(stripes) {
            guards.push(Arc::clone(&self.rounds[i]).lock_owned().await);
        }
        HotLatchGuard {
            stripes,
            _guards: guards,
        }
    }
}
