//! The queue in which transactions over shards wait for keys after a conflict, on the leader of the keys' shard.
//!
//! A transaction's *ticket* is the time of its first conflict, so all shards queue it in the same order. It waits only
//! for older tickets, which rules out a deadlock. The first ticket for a key holds a
//! [reservation](firn_store::txn::reservation) of it. Like every reservation, it provides progress and no safety: a
//! restart, a change of leader or the end of its lease may remove it at any time.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use firn_common::Span;
use firn_engine::key::NamespaceId;
use firn_engine::{ExpiryHold, ReadSet};
use firn_store::Store;
use firn_store::txn::reservation::{FIRST_TICKET, Reservations};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The number of random low bits in a ticket. They distinguish tickets from the same millisecond.
const RANDOM_BITS: u32 = 20;

/// A new ticket.
pub fn ticket(now_ms: u64, random: u64) -> u64 {
    FIRST_TICKET | now_ms << RANDOM_BITS | random >> (u64::BITS - RANDOM_BITS)
}

fn overlap(a: &ReadSet, b: &ReadSet) -> bool {
    a.ranges().any(|range| {
        if range.is_key() {
            return b.touches_key(range.namespace, range.start);
        }
        let span = Span::of_read(&range);
        b.touches_range(range.namespace, &span.start, span.end.as_deref())
    })
}

#[derive(Debug, Default)]
struct Waiter {
    /// The keys and ranges that the ticket wants. The versions in this set are unused.
    wanted: ReadSet,
    /// The monotonic time at which its lease ends.
    until: Duration,
    /// Holds back expiry once the ticket has reserved keys. Otherwise a key that expires during each attempt could make
    /// the transaction conflict forever.
    expiry_hold: Option<ExpiryHold>,
}

/// The tickets that wait for keys of this node's shard, or hold them.
#[derive(Debug, Default)]
pub(crate) struct Tickets {
    waiters: Mutex<BTreeMap<u64, Waiter>>,
    /// Notified when a ticket leaves.
    pub(crate) left: Notify,
}

impl Tickets {
    /// Queues a ticket for more keys, and renews its lease. Returns whether the ticket is new.
    pub(crate) fn enqueue(&self, ticket: u64, wanted: ReadSet, until: Duration) -> bool {
        let mut waiters = self.waiters.lock();
        let is_new = !waiters.contains_key(&ticket);
        let waiter = waiters.entry(ticket).or_default();
        waiter.wanted.extend(wanted);
        waiter.until = waiter.until.max(until);
        is_new
    }

    /// Whether no older ticket wants one of this ticket's keys.
    pub(crate) fn is_first(&self, ticket: u64) -> bool {
        let waiters = self.waiters.lock();
        let mut older = waiters.range(..ticket).map(|(_, waiter)| &waiter.wanted);
        waiters
            .get(&ticket)
            .is_none_or(|own| !older.any(|wanted| overlap(wanted, &own.wanted)))
    }

    /// Whether a ticket wants one of these keys.
    pub(crate) fn wants_any(&self, namespace: NamespaceId, keys: &[Bytes]) -> bool {
        let wants = |waiter: &Waiter, key: &Bytes| waiter.wanted.touches_key(namespace, key);
        let waiters = self.waiters.lock();
        waiters
            .values()
            .any(|waiter| keys.iter().any(|key| wants(waiter, key)))
    }

    /// Reserves keys for a ticket, unless the ticket has been removed from the queue.
    pub(crate) fn reserve(&self, ticket: u64, wanted: ReadSet, store: &Store) {
        if let Some(waiter) = self.waiters.lock().get_mut(&ticket) {
            store.executor().reservations.extend_ticket(ticket, wanted);
            let hold = || store.backend.hold_expiry();
            waiter.expiry_hold.get_or_insert_with(hold);
        }
    }

    /// The earliest time at which a ticket holds expiry, in Unix milliseconds.
    pub(crate) fn first_held_ms(&self) -> Option<u64> {
        let waiters = self.waiters.lock();
        let holds = waiters
            .values()
            .filter_map(|waiter| waiter.expiry_hold.as_ref());
        holds.map(ExpiryHold::time_ms).min()
    }

    /// The monotonic time at which a ticket's lease ends. `None` if the ticket is not queued.
    pub(crate) fn lease_of(&self, ticket: u64) -> Option<Duration> {
        self.waiters.lock().get(&ticket).map(|waiter| waiter.until)
    }

    /// Removes a ticket and its reservation.
    pub(crate) fn remove(&self, ticket: u64, all: &Reservations) {
        let mut waiters = self.waiters.lock();
        if waiters.remove(&ticket).is_some() {
            all.release(ticket);
            self.left.notify_waiters();
        }
    }
}
