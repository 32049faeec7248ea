//! Receipts: the outcomes of recent writes, for senders whose leader or connection failed before the response.
//!
//! From format version 9, each try of a write has an [ID](crate::request_id). A sender that gets no response *settles*
//! the try, with an empty write that names the ID. The log orders the two. If the try comes first, the settlement has
//! its outcome. Otherwise the try is [withdrawn](Outcome::Withdrawn), and the sender may try again with a new ID.
//!
//! # Invariants
//!
//! 1. **A try that follows its settlement, or a later use of its slot, has no effect.** So settling can be repeated.
//! 2. **Receipts are a part of the replicated state.** They change only when an entry is applied. Each flush stores
//!    them in the manifest with its log position, so a restart and a snapshot yield the same ones. They are no keys:
//!    they take no versions and no disk reads, and a full disk does not keep a write from being settled.
//! 3. **A receipt outlives [`SETTLE_LIMIT`].** Its age is counted in sweeps, so a jump of the time counts only as one.
//! 4. **Their number is limited.** A write that finds no room is applied without a receipt. For as long as that would
//!    have been kept, a missing receipt [proves nothing](Outcome::Forgotten).
//!
//! ```text
//! receipts   time of the last sweep | sweeps until complete | n, n times: process | slot | receipt
//! receipt    number | outcome | is settled | sweeps left
//! ```
//!
//! The fields have the [encoding](crate::wire) of their types.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use crate::outcome::Outcome;
use crate::request_id::RequestId;
use crate::wire_struct;

/// A sender may rely on [`Outcome::Withdrawn`] only for this long after it has sent the try.
pub const SETTLE_LIMIT: Duration = Duration::from_secs(300);

// Every node must use the same values, so a change of these needs a new format version.
const SWEEP_INTERVAL_MS: u64 = 60_000;
const KEPT_SWEEPS: u16 = 11;
const MAX_RECEIPTS: usize = 1 << 16;

/// What a write has to do with receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Label {
    /// It is the try with this ID.
    Try(RequestId),
    /// It settles that try.
    Settle(RequestId),
}

/// The last use of a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Receipt {
    number: u64,
    outcome: Outcome,
    is_settled: bool,
    sweeps_left: u16,
}
wire_struct!(Receipt {
    number,
    outcome,
    is_settled,
    sweeps_left
});

impl Receipt {
    fn new(id: RequestId, outcome: Outcome) -> Self {
        Self {
            number: id.number,
            outcome,
            is_settled: false,
            sweeps_left: KEPT_SWEEPS,
        }
    }

    /// Whether the try may still be applied. A shard proposes one again after its keys were locked.
    fn admits(&self, id: RequestId) -> bool {
        self.number < id.number || self.number == id.number && !self.is_settled
    }
}

/// The receipts as of one log entry.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Receipts {
    /// The log time of the last sweep, in Unix milliseconds.
    swept_at_ms: u64,
    /// Above 0 while a recent write may lack its receipt.
    sweeps_until_complete: u16,
    by_slot: BTreeMap<(u64, u32), Receipt>,
}
wire_struct!(Receipts {
    swept_at_ms,
    sweeps_until_complete,
    by_slot
});

impl Receipts {
    /// Whether no write has ever had an ID.
    pub(crate) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Ages the receipts, if that is due at the log time `time_ms`.
    pub(crate) fn sweep(&mut self, time_ms: u64) {
        if time_ms.saturating_sub(self.swept_at_ms) < SWEEP_INTERVAL_MS || self.is_unused() {
            return;
        }
        self.swept_at_ms = time_ms;
        self.sweeps_until_complete = self.sweeps_until_complete.saturating_sub(1);
        self.by_slot.retain(|_, receipt| {
            receipt.sweeps_left = receipt.sweeps_left.saturating_sub(1);
            receipt.sweeps_left > 0
        });
    }

    /// Applies a try by calling `write`, unless it is withdrawn, and records its outcome.
    pub(crate) fn apply<E>(
        &mut self,
        id: RequestId,
        write: impl FnOnce() -> Result<Outcome, E>,
    ) -> Result<Outcome, E> {
        let is_full = self.by_slot.len() >= MAX_RECEIPTS;
        match self.by_slot.entry((id.process_id, id.slot)) {
            Entry::Occupied(slot) if !slot.get().admits(id) => Ok(Outcome::Withdrawn),
            Entry::Vacant(_) if is_full => {
                self.sweeps_until_complete = KEPT_SWEEPS;
                write()
            }
            slot => {
                let outcome = write()?;
                slot.insert_entry(Receipt::new(id, outcome.clone()));
                Ok(outcome)
            }
        }
    }

    /// Returns the outcome of a try, and makes it final.
    pub(crate) fn settle(&mut self, id: RequestId) -> Outcome {
        let slot = (id.process_id, id.slot);
        let is_full = self.by_slot.len() >= MAX_RECEIPTS;
        let outcome = match self.by_slot.get(&slot) {
            Some(receipt) if receipt.number == id.number => receipt.outcome.clone(),
            Some(receipt) if receipt.number > id.number => return Outcome::Forgotten,
            None if is_full => return Outcome::Forgotten,
            _ if self.sweeps_until_complete > 0 => Outcome::Forgotten,
            _ => Outcome::Withdrawn,
        };
        let mut receipt = Receipt::new(id, outcome.clone());
        receipt.is_settled = true;
        debug_assert!(!receipt.admits(id), "a settled try can still be applied");
        self.by_slot.insert(slot, receipt);
        debug_assert!(self.by_slot.len() <= MAX_RECEIPTS);
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Wire;

    fn id(slot: u32, number: u64) -> RequestId {
        RequestId {
            process_id: 7,
            slot,
            number,
        }
    }

    /// Whether the try takes effect. Its outcome is then `Dropped`.
    fn applies(receipts: &mut Receipts, id: RequestId) -> bool {
        let mut has_run = false;
        let write = || {
            has_run = true;
            Ok::<_, ()>(Outcome::Dropped)
        };
        receipts.apply(id, write).unwrap();
        has_run
    }

    #[test]
    fn a_settlement_finds_the_outcome_or_withdraws_the_try() {
        let mut receipts = Receipts::default();
        assert!(applies(&mut receipts, id(0, 1)));
        for (number, outcome) in [(1, Outcome::Dropped), (2, Outcome::Withdrawn)] {
            assert_eq!(receipts.settle(id(0, number)), outcome);
            assert!(!applies(&mut receipts, id(0, number)));
            assert_eq!(receipts.settle(id(0, number)), outcome);
        }
        assert!(applies(&mut receipts, id(0, 3)));
        assert!(!applies(&mut receipts, id(0, 2)));
        assert_eq!(receipts.settle(id(0, 2)), Outcome::Forgotten);
        assert_eq!(receipts.settle(id(0, 3)), Outcome::Dropped);
    }

    #[test]
    fn receipts_expire_but_not_by_a_jump_of_the_time() {
        let mut receipts = Receipts::default();
        receipts.sweep(SWEEP_INTERVAL_MS);
        assert!(receipts.is_unused());
        applies(&mut receipts, id(0, 1));
        for day in 1..=u64::from(KEPT_SWEEPS) {
            assert_eq!(receipts.by_slot.len(), 1);
            receipts.sweep(day * 86_400_000);
            receipts.sweep(day * 86_400_000 + 1);
        }
        assert!(receipts.by_slot.is_empty());
    }

    #[test]
    fn a_write_without_room_for_its_receipt_is_never_called_withdrawn() {
        let mut receipts = Receipts::default();
        for slot in 1..=MAX_RECEIPTS as u32 {
            applies(&mut receipts, id(slot, 1));
        }
        receipts.sweep(SWEEP_INTERVAL_MS);
        assert!(applies(&mut receipts, id(0, 1)));
        assert_eq!(receipts.by_slot.len(), MAX_RECEIPTS);
        for sweep in 2..=u64::from(KEPT_SWEEPS) {
            receipts.sweep(sweep * SWEEP_INTERVAL_MS);
            assert_eq!(receipts.settle(id(0, 1)), Outcome::Forgotten);
        }
        assert_eq!(receipts.by_slot.len(), 1);
    }

    #[test]
    fn golden_bytes() {
        let mut receipts = Receipts::default();
        applies(&mut receipts, id(0, 3));
        receipts.sweep(SWEEP_INTERVAL_MS);
        receipts.settle(id(1, 4));
        let bytes = [0xe0, 0xd4, 3, 0, 2, 7, 0, 3, 6, 0, 10, 7, 1, 4, 13, 1, 11];
        assert_eq!(receipts.to_bytes(), bytes);
        assert_eq!(Receipts::from_bytes(&bytes), Some(receipts));
    }
}
