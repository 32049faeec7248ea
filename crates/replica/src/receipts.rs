//! Receipts: the outcomes of recent writes, so that a node can learn the outcome of a write whose response was lost.
//!
//! # The problem
//!
//! A node sends a write to the leader, and the leader or the connection fails before the response. The write may have
//! been applied, may be applied later, or may be lost. A blind retry could apply it twice, and without a retry every
//! failover leaves clients with unknown outcomes.
//!
//! # The technique
//!
//! This is a variant of Raft's client sessions (Ongaro's dissertation, "Consensus: Bridging Theory and Practice",
//! section "Implementing linearizable semantics"), in which the state machine remembers each client's last response.
//! Here the sender does not resend the write. It asks for the outcome through the log.
//!
//! Each attempt of a write has an [ID](crate::request_id): the sender's process, a *slot* that the sender uses for one
//! attempt at a time, and a sequence number. Applying the attempt stores its outcome as the slot's *receipt*. A sender
//! that gets no response *settles* the attempt, with an empty write that names the ID. The log orders the two. If the
//! attempt comes first, the settlement returns its outcome. Otherwise the attempt is [withdrawn](Outcome::Withdrawn),
//! and the sender may retry with a new ID.
//!
//! This needs version 9 of the store's data format. Before that, attempts have no IDs and are not settled.
//!
//! # Example
//!
//! ```text
//! A follower sends a put with slot 3, number 8. It gets no response, and sends a settlement.
//!
//!  The put is first                                  The settlement is first
//!  entry 100  put (3, 8): written at version 57      entry 100  settle (3, 8): withdrawn
//!  entry 101  settle (3, 8): written at version 57   entry 101  put (3, 8) arrives late: no effect
//!                                                    entry 102  the retry, put (3, 9): written
//! ```
//!
//! # Invariants
//!
//! 1. **An attempt has no effect once it was settled, or once a later attempt has used its slot.** That holds as long
//!    as the slot has a receipt (see 3 and 4). Settling can be repeated.
//! 2. **Receipts are part of the replicated state.** They change only when an entry is applied. Each flush stores them
//!    in the manifest with its log position, so replaying the log after a crash, or installing a snapshot, yields the
//!    same receipts. They are not keys: they take no versions and no disk reads, and a write can be settled on a full
//!    disk.
//! 3. **A sender trusts "withdrawn" only for [`SETTLE_LIMIT`] (5 minutes) after it sent the attempt, and receipts last
//!    longer.** The limit is needed because a deleted receipt looks like an attempt that never arrived. A *sweep* runs
//!    at most once per minute, by the timestamps of the log entries. A receipt is deleted by the 11th sweep after it
//!    was stored. So a jump of the time ages receipts by only one sweep.
//! 4. **There are at most 65,536 receipts.** Beyond that, a write in a new slot is applied without a receipt. For the
//!    next 11 sweeps (counted down in `sweeps until complete`), a missing receipt [proves nothing](Outcome::Forgotten),
//!    and the outcome stays unknown.
//!
//! # Format
//!
//! ```text
//! receipts   time of the last sweep | sweeps until complete | n, n times: process | slot | receipt
//! receipt    number | outcome | is settled | sweeps left
//! ```
//!
//! The fields have the [encoding](firn_common::wire) of their types.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use firn_common::wire_struct;

use crate::outcome::Outcome;
use crate::request_id::RequestId;

/// A sender may rely on [`Outcome::Withdrawn`] only for this long after it sent the attempt. Later, the attempt's
/// receipt may have been deleted.
pub const SETTLE_LIMIT: Duration = Duration::from_secs(300);

// The interval between sweeps, the sweeps that a receipt lasts, and the maximum number of receipts. Every node must use
// the same values, so changing one needs a new format version.
const SWEEP_INTERVAL_MS: u64 = 60_000;
const KEPT_SWEEPS: u16 = 11;
const MAX_RECEIPTS: usize = 1 << 16;

/// A prefix of a write that links it to a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Label {
    /// The write is the attempt with this ID.
    Attempt(RequestId),
    /// The write settles the attempt with this ID.
    Settle(RequestId),
}

/// The outcome of the last attempt that used a slot.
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

    /// Whether the attempt `id` may still be applied. An ID may be repeated until it is settled, because a shard
    /// proposes the same attempt again if its keys were locked.
    fn admits(&self, id: RequestId) -> bool {
        self.number < id.number || self.number == id.number && !self.is_settled
    }
}

/// The receipts as of one log entry.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Receipts {
    /// The log time of the last sweep, in Unix milliseconds.
    swept_at_ms: u64,
    /// The number of sweeps for which a missing receipt proves nothing, because a write was applied without one while
    /// the table was full.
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

    /// Applies the attempt `id` by calling `write`, unless it is withdrawn, and records its outcome.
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

    /// Returns the outcome of the attempt `id`, and prevents that attempt from being applied later.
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
    use firn_common::wire::Wire;

    fn id(slot: u32, number: u64) -> RequestId {
        RequestId {
            process_id: 7,
            slot,
            number,
        }
    }

    /// Whether the attempt takes effect. Its outcome is then `Dropped`.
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
