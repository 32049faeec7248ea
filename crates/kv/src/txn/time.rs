//! The time and the random numbers of one command or transaction.
//!
//! The time is fixed when it is first read. New TTLs count from this time, and hash fields are checked for expiry
//! against it. Keys are checked against the [expiry horizon](firn_store::backend::expiry), which is fixed for the whole
//! attempt.

use std::sync::atomic::Ordering;

use firn_io::lead::Lead;
use firn_io::rng::split_mix;
use firn_store::expiry::Expiry;

use super::Transaction;
use super::instant::{Instant, UNREAD};

impl Transaction {
    /// The time of the running command or transaction, in Unix milliseconds.
    #[inline]
    pub fn time_ms(&self) -> u64 {
        let time_ms = &self.instant.time_ms;
        if time_ms.load(Ordering::Relaxed) == UNREAD {
            time_ms.store(self.kv.store.time_ms(), Ordering::Relaxed);
        }
        time_ms.load(Ordering::Relaxed)
    }

    /// The transaction's time by the wall clock, in Unix microseconds. It differs from that of every other transaction
    /// on this node. A script or a transaction calls this before `time_ms`, so that the two agree.
    pub fn unique_time_micros(&mut self) -> u64 {
        let instant = &mut self.instant;
        if let Some(micros) = instant.unique_micros {
            return micros;
        }
        let now = self.kv.unique_time();
        instant.unique_micros = Some(now.wall_micros);
        if *instant.time_ms.get_mut() == UNREAD {
            *instant.time_ms.get_mut() = now.store_ms;
        }
        now.wall_micros
    }

    /// How far [`Transaction::time_ms`] is ahead of the wall clock. It converts the times that clients give and get.
    #[inline]
    pub fn lead(&self) -> Lead {
        self.kv.store.lead_at(self.time_ms())
    }

    /// Sets the transaction's time, in Unix milliseconds, for reading a snapshot that was taken earlier.
    pub(crate) fn set_time_ms(&mut self, time_ms: u64) {
        *self.instant.time_ms.get_mut() = time_ms;
    }

    /// Whether an expiry names a time that has passed.
    pub(crate) fn has_passed(&self, expiry: Option<Expiry>) -> bool {
        expiry.is_some_and(|expiry| expiry.ttl_ms.is_none() && expiry.at_ms <= self.time_ms())
    }

    /// The next random number.
    pub fn random(&mut self) -> u64 {
        let Instant { seed, stream, .. } = &mut self.instant;
        let seed = *seed.get_or_insert_with(|| self.kv.store.random());
        split_mix(stream.get_or_insert(seed))
    }
}
