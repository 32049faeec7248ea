//! Keeps overdue keys from clients.
//!
//! A key is *overdue* if its deadline has come, but the [horizon](crate::backend::expiry) has not passed it: the
//! cluster has written nothing since, or a transaction holds expiry back.
//!
//! # Invariants
//!
//! 1. **A read never judges by its own clock that a key is gone,** because a write may still renew it. It waits until
//!    the horizon has passed, and looks again. A clock only decides whether it waits, so reads stay linearizable.
//! 2. **A read that meets no overdue key does not wait.**
//! 3. **A read waits once.** It has one [`ReadTime`], at which no key is overdue once the horizon has reached it.
//! 4. **No read waits with a latch, or for a hold of its own.** Holds that begin later do not delay it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::{ReadSet, SeqNo};
use firn_replica::cancellation::shielded;
use firn_replica::transport::BoxFuture;
use tokio::time::{sleep, timeout};

use crate::backend::batch::Batch;
use crate::backend::expiry::{EXPIRY_INTERVAL, RETRY_LIMIT};
use crate::backend::{Consistency, read_error};
use crate::backoff::Backoff;
use crate::error::{Error, RETRY_LATER_MS, Result};
use crate::line::Class;
use crate::pool::{LOOKUP_NANOS, spend};
use crate::store::Store;
use crate::store::read::CollectionSnapshot;

/// A limit for [`Store::wait_for_expiry`] that outlasts every hold.
pub const MAX_EXPIRY_WAIT: Duration = RETRY_LIMIT.saturating_add(Duration::from_secs(5));
/// The first pause of a read whose horizon is held. The longest is [`EXPIRY_INTERVAL`].
const MIN_PAUSE: Duration = Duration::from_millis(1);
/// The value of a [`FirstDeadline`] without a deadline.
const NEVER: u64 = u64::MAX;

/// A time between the arrival of a read and its reply, in Unix milliseconds. It returns no key that was due by then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadTime(pub u64);

impl ReadTime {
    /// For a read that accepts overdue keys, cannot meet any, or has waited for them already.
    pub const EXEMPT: Self = Self(0);
    /// On a node that has not learned the time since its start. Any key with a deadline may be overdue.
    pub const UNKNOWN: Self = Self(u64::MAX);

    /// Whether a key that was found with this deadline is overdue.
    #[inline]
    pub fn is_past(self, deadline_ms: Option<u64>) -> bool {
        deadline_ms.is_some_and(|at_ms| at_ms <= self.0 && self != Self::EXEMPT)
    }
}

/// The earliest deadline of the keys that a read has found. One thread uses it at a time.
#[derive(Debug)]
pub struct FirstDeadline(AtomicU64);

impl Default for FirstDeadline {
    fn default() -> Self {
        Self(AtomicU64::new(NEVER))
    }
}

impl FirstDeadline {
    /// Records the deadline of a key, in Unix milliseconds.
    #[inline]
    pub fn record(&self, deadline_ms: Option<u64>) {
        if let Some(at_ms) = deadline_ms
            && at_ms < self.0.load(Ordering::Relaxed)
        {
            self.0.store(at_ms, Ordering::Relaxed);
        }
    }

    /// The earliest deadline so far.
    #[inline]
    pub fn get(&self) -> Option<u64> {
        let at_ms = self.0.load(Ordering::Relaxed);
        (at_ms != NEVER).then_some(at_ms)
    }

    /// Returns the earliest deadline, and forgets it.
    #[inline]
    pub fn take(&mut self) -> Option<u64> {
        std::mem::take(self).get()
    }
}

fn timed_out(limit: Duration) -> Error {
    let detail = format!(
        "the request has waited {limit:?} for a key to expire, because a transaction holds expiry back or the cluster \
         is slow; nothing was written. Try again, or read with consistency=stale"
    );
    Error::overloaded(detail, RETRY_LATER_MS)
}

impl Store {
    /// The present, for a read of this level.
    #[inline]
    pub fn read_time(&self, level: Consistency) -> ReadTime {
        if level == Consistency::Stale || !self.backend.may_lag() {
            return ReadTime::EXEMPT;
        }
        self.known_time_ms().map_or(ReadTime::UNKNOWN, ReadTime)
    }

    /// The time to wait for, if a key that has just been read is overdue. Without a deadline, it reads no clock.
    #[inline]
    pub fn overdue_at(&self, deadline_ms: Option<u64>, level: Consistency) -> Option<ReadTime> {
        deadline_ms?;
        let time = self.read_time(level);
        time.is_past(deadline_ms).then_some(time)
    }

    /// Moves this node's horizon to `time`, and waits for the transactions that hold it back. A cluster whose disk is
    /// full keeps its horizon, and still serves reads.
    ///
    /// # Errors
    /// `no_leader` without a quorum; `overloaded` if the cluster takes no writes, or after `limit`.
    pub fn wait_for_expiry(&self, time: ReadTime, limit: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // Boxed, because the future of every read would otherwise have room for the timers.
            match Box::pin(timeout(limit, self.reach(time))).await {
                Ok(Err(error)) if error.code == Code::DiskFull => Ok(()),
                Ok(reached) => reached,
                Err(_) => Err(timed_out(limit)),
            }
        })
    }

    /// Whether [`Store::time_ms`] is only that of the last log entry, as after a start. That may be days ago, so a
    /// command that computes a deadline must first [wait](Store::wait_for_expiry) for [`ReadTime::UNKNOWN`].
    #[inline]
    pub fn lacks_time(&self) -> bool {
        self.is_node() && self.known_time_ms().is_none()
    }

    async fn reach(&self, time: ReadTime) -> Result<()> {
        let backend = &self.backend;
        let mut target_ms = time.0;
        let mut backoff = Backoff::new(MIN_PAUSE, EXPIRY_INTERVAL);
        loop {
            let now_ms = self.known_time_ms();
            // The clock may have been set back.
            target_ms = target_ms.min(now_ms.unwrap_or(NEVER));
            // A follower does not know of holds, so it has to try.
            if now_ms.is_none() || backend.is_overdue(target_ms) {
                match backend.advance_horizon().await {
                    Ok(()) if now_ms.is_none() => return Ok(()),
                    // An empty write may be repeated.
                    Err(error) if error.code == Code::OutcomeUnknown => {}
                    advanced => advanced?,
                }
            }
            if backend.expiry_horizon_ms() >= target_ms {
                return Ok(());
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Keeps the conditions of a plain write from being judged by a held time, as far as this node has their keys.
    ///
    /// # Errors
    /// As [`Store::wait_for_expiry`].
    pub fn expire_keys_of_conditions<'a>(&'a self, batch: &'a Batch) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // Every hold comes with a reservation, which only the leader knows.
            if self.backend.is_leader() && !self.executor().reservations.any() {
                return Ok(());
            }
            let db = self.engine().clone();
            let conditions = batch.conditions().to_vec();
            let read = move || {
                spend(conditions.len() * LOOKUP_NANOS)?;
                let namespaces = db.namespaces();
                let deadlines = conditions.iter().filter_map(|required| {
                    let namespace = namespaces.iter().find(|it| it.id() == required.namespace)?;
                    // The write reports a key that cannot be read.
                    let found = db.get_part(namespace, &required.key, SeqNo::ZERO, &|_| 0..0);
                    found.ok()??.entry.expires_at_ms
                });
                Ok(deadlines.min())
            };
            let deadline_ms = shielded(self.pool().read(Class::named("conditions"), read)).await?;
            match self.overdue_at(deadline_ms, Consistency::Linearizable) {
                Some(time) => self.wait_for_expiry(time, MAX_EXPIRY_WAIT).await,
                None => Ok(()),
            }
        })
    }

    /// Whether a key that a snapshot has with this deadline has expired since, without having been written. A read that
    /// cannot start again may then leave it out. Blocks.
    ///
    /// # Errors
    /// Corruption, I/O.
    pub fn has_lapsed(
        &self,
        snapshot: &CollectionSnapshot,
        key: &[u8],
        deadline_ms: Option<u64>,
    ) -> Result<bool> {
        if !ReadTime(self.backend.expiry_horizon_ms()).is_past(deadline_ms) {
            return Ok(false);
        }
        let namespace = snapshot.namespace.id();
        // A transaction over shards may be about to renew it.
        let shard = self.backend.node().and_then(|node| node.fence().state());
        if shard.is_some_and(|shard| shard.check_read(namespace, key).is_err()) {
            return Ok(false);
        }
        let mut reads = ReadSet::new();
        reads.add_key(namespace, key, snapshot.snapshot.seqno());
        self.engine().is_unchanged(&reads).map_err(read_error)
    }
}
