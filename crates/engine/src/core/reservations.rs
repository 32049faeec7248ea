//! Reservations let a transaction that keeps conflicting finish: writers of what it has read wait for it.
//!
//! A reservation belongs to a thread, and has a place in one queue. Invariants:
//!
//! * A write waits only for reservations that were made before it arrived, and before any of its own thread. So waits
//!   form no cycle, the oldest reservation waits for nobody, and no writer is overtaken for ever.
//! * A write waits before the commit lock, and for a limited time. Then it goes ahead. Only progress depends on
//!   reservations, never isolation.
//! * Once a write has waited that long, no other waits for the same attempt. So the waits of queued writes do not
//!   add up.
//!
//! A transaction that reads other keys in each attempt, such as the head of a queue, reserves everything. It then runs
//! *alone*.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::base::batch::WriteBatch;
use crate::base::read_set::ReadSet;

/// The longest time that one write waits for reservations.
const MAX_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Reserved {
    number: u64,
    thread: ThreadId,
    reads: ReadSet,
    /// Whether every write must wait.
    is_alone: bool,
    /// A write has given up waiting for the running attempt.
    is_overdue: bool,
}

impl Reserved {
    fn is_ahead_of(&self, place: u64) -> bool {
        self.number < place && !self.is_overdue
    }

    /// Whether a write of `batch` with this place in the queue must wait.
    fn blocks(&self, batch: &WriteBatch, place: u64) -> bool {
        self.is_ahead_of(place) && (self.is_alone || batch.touches(&self.reads))
    }
}

#[derive(Debug, Default)]
struct Queue {
    /// Oldest first.
    reserved: Vec<Reserved>,
    next_number: u64,
}

/// The reservations of a database.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    /// Whether the queue has entries.
    has_any: AtomicBool,
    queue: Mutex<Queue>,
    released: Condvar,
}

/// A place in the queue. Dropping it lets the waiting writers go.
#[derive(Debug)]
pub(crate) struct Reservation<'a> {
    all: &'a Reservations,
    number: u64,
}

impl Reservations {
    /// Takes a place for this thread, with nothing reserved yet.
    pub(crate) fn enter(&self) -> Reservation<'_> {
        let mut queue = self.queue.lock();
        let number = queue.next_number;
        queue.next_number += 1;
        queue.reserved.push(Reserved {
            number,
            thread: thread::current().id(),
            reads: ReadSet::new(),
            is_alone: false,
            is_overdue: false,
        });
        self.has_any.store(true, Ordering::Relaxed);
        Reservation { all: self, number }
    }

    #[inline]
    pub(crate) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    /// Whether a write must step back, because the transaction of another thread runs alone. `writer` returns the
    /// write's thread, or `None` if the write may not wait. The caller holds the commit lock.
    #[inline]
    pub(crate) fn must_yield(&self, writer: impl FnOnce() -> Option<ThreadId>) -> bool {
        self.has_any() && writer().is_some_and(|thread| self.is_another_alone(thread))
    }

    /// Whether the oldest reservation runs alone, and does not belong to `thread`.
    #[cold]
    fn is_another_alone(&self, thread: ThreadId) -> bool {
        let queue = self.queue.lock();
        let first = queue.reserved.iter().find(|first| !first.is_overdue);
        first.is_some_and(|first| first.is_alone && first.thread != thread)
    }

    /// Waits while `batch` touches an earlier reservation, but no longer than `max_delay`. Returns whether its turn has
    /// come.
    #[cold]
    pub(crate) fn wait_for_turn(&self, batch: &WriteBatch, max_delay: Option<Duration>) -> bool {
        let limit = max_delay.map_or(MAX_WAIT, |delay| delay.min(MAX_WAIT));
        if limit.is_zero() {
            return false;
        }
        let thread = thread::current().id();
        let mut queue = self.queue.lock();
        let own = queue.reserved.iter().find(|own| own.thread == thread);
        let place = own.map_or(queue.next_number, |own| own.number);
        let must_wait = |queue: &mut Queue| {
            let mut reserved = queue.reserved.iter();
            reserved.any(|other| other.blocks(batch, place))
        };
        let wait = self.released.wait_while_for(&mut queue, must_wait, limit);
        if wait.timed_out() && limit == MAX_WAIT {
            for other in &mut queue.reserved {
                other.is_overdue |= other.blocks(batch, place);
            }
        }
        !wait.timed_out()
    }
}

impl Reservation<'_> {
    /// Reserves `reads` too, for the next attempt.
    pub(crate) fn extend(&self, reads: ReadSet) {
        let mut queue = self.all.queue.lock();
        let mut reserved = queue.reserved.iter_mut();
        if let Some(own) = reserved.find(|own| own.number == self.number) {
            own.reads.extend(reads);
            own.is_overdue = false;
        }
    }

    /// Reserves everything for the next attempt, and waits until the earlier reservations have ended or are overdue.
    pub(crate) fn go_alone(&self) {
        let thread = thread::current().id();
        let is_ahead = |other: &Reserved| other.is_ahead_of(self.number) && other.thread != thread;
        let mut queue = self.all.queue.lock();
        for own in &mut queue.reserved {
            own.is_alone |= own.number == self.number;
        }
        while queue.reserved.iter().any(is_ahead) {
            if self.all.released.wait_for(&mut queue, MAX_WAIT).timed_out()
                && let Some(first) = queue.reserved.iter_mut().find(|other| is_ahead(other))
            {
                first.is_overdue = true;
                self.all.released.notify_all();
            }
        }
        // Writes that have waited behind the whole queue have not waited for this attempt.
        for own in &mut queue.reserved {
            own.is_overdue &= own.number != self.number;
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut queue = self.all.queue.lock();
        queue.reserved.retain(|other| other.number != self.number);
        let has_any = !queue.reserved.is_empty();
        self.all.has_any.store(has_any, Ordering::Relaxed);
        self.all.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::{NamespaceId, SeqNo};

    #[test]
    fn only_one_write_waits_in_full_for_an_attempt() {
        let all = Reservations::default();
        let mut reads = ReadSet::new();
        reads.add_key(NamespaceId(0), b"key", SeqNo::ZERO);
        let reservation = all.enter();
        reservation.extend(reads.clone());
        let mut batch = WriteBatch::new();
        batch.put(NamespaceId(0), b"key", b"").unwrap();
        let blocks_after_waiting = |max_delay| {
            thread::scope(|scope| {
                scope.spawn(|| all.wait_for_turn(&batch, max_delay));
            });
            all.queue.lock().reserved[0].blocks(&batch, u64::MAX)
        };
        let briefly = Some(Duration::from_millis(1));
        assert!(blocks_after_waiting(briefly));
        assert!(!blocks_after_waiting(None));
        reservation.extend(reads);
        assert!(blocks_after_waiting(briefly));
    }
}
