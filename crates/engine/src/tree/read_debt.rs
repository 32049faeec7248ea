//! Read debt: the extra cost that reads of a tree pay for searching several sorted runs instead of one.
//!
//! The debt is measured in bytes that compaction could have rewritten in the same time. It accumulates until a
//! compaction removes a run; `compaction::pick` weighs it against the cost of that compaction.

use std::sync::atomic::{AtomicU64, Ordering};

/// Minimum debt, in bytes, that triggers a compaction check.
const MIN_DEBT_BYTES: u64 = 32 << 10;

/// The read debt of one tree. Updated concurrently by readers.
#[derive(Debug)]
pub struct ReadDebt {
    bytes: AtomicU64,
    /// Debt at which the next compaction check is triggered.
    due: AtomicU64,
}

impl Default for ReadDebt {
    fn default() -> Self {
        Self {
            bytes: AtomicU64::new(0),
            due: AtomicU64::new(MIN_DEBT_BYTES),
        }
    }
}

impl ReadDebt {
    /// The current debt, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Adds `bytes` to the debt. Returns `true` if a compaction check is due, which happens each time the debt has
    /// grown by half.
    pub fn add(&self, bytes: u64) -> bool {
        let debt = self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let due = self.due.load(Ordering::Relaxed);
        let next = debt + debt / 2;
        let set = |due| {
            let order = Ordering::Relaxed;
            self.due.compare_exchange(due, next, order, order).is_ok()
        };
        debt >= due && set(due)
    }

    /// Reduces the debt to `left(debt)`. Called when a compaction is about to remove a sorted run.
    pub fn settle(&self, left: impl FnOnce(u64) -> u64) {
        let left = left(self.bytes());
        self.bytes.store(left, Ordering::Relaxed);
        self.due
            .store(MIN_DEBT_BYTES.max(left + left / 2), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_is_due_when_the_debt_has_grown_by_half() {
        let debt = ReadDebt::default();
        for _ in 0..2 {
            assert!(!debt.add(MIN_DEBT_BYTES - 1));
            assert!(debt.add(1));
            assert!(!debt.add(MIN_DEBT_BYTES / 2 - 1));
            assert!(debt.add(1));
            assert!(!debt.add(1));
            assert_eq!(debt.bytes(), MIN_DEBT_BYTES + MIN_DEBT_BYTES / 2 + 1);
            debt.settle(|_| 0);
            assert_eq!(debt.bytes(), 0);
        }
        debt.add(4 * MIN_DEBT_BYTES);
        debt.settle(|debt| debt / 2);
        assert!(!debt.add(MIN_DEBT_BYTES - 1));
        assert!(debt.add(1));
    }
}
