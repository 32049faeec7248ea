//! Keeps writes out of the attempt of a transaction that runs alone. Both commit paths use this step.
//!
//! A writer waits for [reservations](crate::core::reservations) before it takes the commit lock. That check can be out
//! of date when the writer has the lock (a time-of-check to time-of-use race):
//!
//! ```text
//! writer:       finds no reservation ── waits for the lock, or for its group ──► has the lock
//! transaction:                reserves everything ── takes its snapshot ── runs ─────────────► commits
//! ```
//!
//! So each write is checked again under the commit lock. If it would interrupt such an attempt, nothing is written. The
//! writer waits without the lock, and tries again. The transaction takes the commit lock once before its snapshot, so
//! every write is either in that snapshot, or is checked after the reservation.

use std::thread::{self, ThreadId};
use std::time::Duration;

use crate::base::batch::WriteBatch;
use crate::core::reservations::{Reservation, Reservations};

/// How often a write steps back for a transaction that has begun to run alone.
const MAX_YIELDS: u32 = 8;

/// What one write has to remember between its attempts to pass the check.
#[derive(Debug)]
pub(super) struct Admission<'a> {
    reservations: &'a Reservations,
    yields_left: u32,
    /// Holds back later transactions. Otherwise one after the other could run alone, and this write would starve.
    position: Option<Reservation<'a>>,
}

impl<'a> Admission<'a> {
    pub(super) fn new(reservations: &'a Reservations) -> Self {
        Self {
            reservations,
            yields_left: MAX_YIELDS,
            position: None,
        }
    }

    /// The writer's thread, for [`Reservations::must_yield`]. `None` once the write has waited as long as it may.
    pub(super) fn yielding_thread(&self) -> Option<ThreadId> {
        if self.yields_left == 0 {
            return None;
        }
        Some(thread::current().id())
    }

    /// Waits for the transactions that are ahead of this write. The caller does not hold the commit lock.
    #[cold]
    pub(super) fn wait(&mut self, batch: &WriteBatch, max_delay: Option<Duration>) {
        if self.position.is_none() {
            self.position = Some(self.reservations.enter());
        }
        if self.reservations.wait_for_turn(batch, max_delay) {
            self.yields_left -= 1;
        } else {
            self.yields_left = 0;
        }
    }
}
