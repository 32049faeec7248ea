//! Keeps account of the bytes that collections of blob garbage owe (see `compaction::pick::garbage`).
//!
//! # Invariants
//!
//! * Only flushed blob bytes raise the debt far enough to slow writers. The garbage of a large delete, or that which a
//!   store has when it opens, does not.
//! * After each change of its levels, a tree owes no more than collections can pay.
//! * The total is the sum of the trees' positive balances.

use std::sync::atomic::Ordering;

use crate::compaction::pacing::MAX_COLLECTION_DEBT;
use crate::compaction::pick::garbage::{self, MAX_MOVED_TABLES};
use crate::core::Core;
use crate::tree::{Levels, Tree};

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

fn debt_of(balance: i64) -> u64 {
    balance.max(0).unsigned_abs()
}

impl Tree {
    /// The bytes that collections of this tree are behind.
    pub(crate) fn collection_debt(&self) -> u64 {
        debt_of(*self.collection_balance.lock())
    }
}

impl Core {
    /// The collection debt of all trees.
    pub(crate) fn collection_debt(&self) -> u64 {
        self.collection_debt_bytes.load(Ordering::Relaxed)
    }

    /// Adds the debt for a flush.
    pub(crate) fn add_collection_debt(&self, tree: &Tree, table_bytes: u64, blob_bytes: u64) {
        if tree.is_reserved.load(Ordering::Acquire) {
            // A manual compaction keeps collections away, so slowing writers would not help them.
            return;
        }
        let ratio = self.settings.given.blob_garbage_ratio;
        let effort = garbage::effort(&tree.state().levels, ratio);
        let max_debt = (self.settings.memtable_bytes as f64 * MAX_COLLECTION_DEBT) as i64;
        self.change_balance(tree, |mut balance| {
            if balance <= 0 {
                // Small values and deletes only give the next collection its turn.
                balance = (balance + (table_bytes as f64 * effort) as i64).min(1);
            }
            (balance + (blob_bytes as f64 * effort) as i64).min(max_debt)
        });
    }

    /// Subtracts bytes that a collection has written. A tree can be ahead by one collection for each thread.
    pub(crate) fn pay_collection_debt(&self, tree: &Tree, bytes: u64) {
        let tables = MAX_MOVED_TABLES * self.env.exec.threads() as u64;
        let max_credit = signed(self.settings.sstable_bytes.saturating_mul(tables));
        self.change_balance(tree, |balance| {
            balance.saturating_sub(signed(bytes)).max(-max_credit)
        });
    }

    /// Cancels the debt that collections cannot pay.
    pub(crate) fn limit_collection_debt(&self, tree: &Tree, levels: &Levels) {
        let mut payable = garbage::payable_bytes(levels, self.settings.given.blob_garbage_ratio);
        if !self.set_aside.files_of(tree.id).is_empty() {
            // Collections go on around a damaged file, but slowing writers may not help them.
            payable = payable.min(1);
        }
        self.change_balance(tree, |balance| balance.min(signed(payable)));
    }

    /// Cancels the debt of a dropped tree.
    pub(crate) fn forget_collection_debt(&self, tree: &Tree) {
        self.change_balance(tree, |_| 0);
    }

    fn change_balance(&self, tree: &Tree, change: impl FnOnce(i64) -> i64) {
        let mut balance = tree.collection_balance.lock();
        let before = *balance;
        *balance = if tree.is_dropped() { 0 } else { change(before) };
        let difference = debt_of(*balance).wrapping_sub(debt_of(before));
        self.collection_debt_bytes
            .fetch_add(difference, Ordering::Relaxed);
    }
}
