//! Keeps clients from reading keys whose expiry time has passed.
//!
//! A key is *overdue* if its expiry time has passed on the clock, but the [expiry horizon](crate::backend::expiry) has
//! not reached it. That happens if the cluster has written nothing since, or if a transaction holds the horizon back.
//!
//! # Invariants
//!
//! 1. **A read never treats a key as expired by its own clock,** because a write may still extend the key's TTL. It
//!    waits until the horizon has passed the expiry time, and reads again. The clock only decides whether to wait, so
//!    reads stay linearizable.
//! 2. **A read that finds no overdue key does not wait.**
//! 3. **A read waits at most once.** It fixes one [`ReadTime`]. Once the horizon has reached that time, no key is
//!    overdue for this read.
//! 4. **No read waits while it holds a latch or holds the horizon back.** Holds that begin later do not delay it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::cancellation::shielded;
use firn_engine::{ReadSet, SeqNo};
use tokio::time::{sleep, timeout};

use crate::backend::batch::Batch;
use crate::backend::expiry::{EXPIRY_INTERVAL, RETRY_LIMIT};
use crate::backend::{Consistency, read_error};
use crate::backoff::Backoff;
use crate::cost;
use crate::error::{Error, RETRY_LATER_MS, Result};
use crate::line::Class;
use crate::pool::spend;
use crate::store::Store;
use crate::store::read::CollectionSnapshot;

/// A timeout for [`Store::wait_for_expiry`] that is longer than any transaction can hold the horizon back.
pub const MAX_EXPIRY_WAIT: Duration = RETRY_LIMIT.saturating_add(Duration::from_secs(5));
/// The first backoff delay of a read that waits for the horizon. The delays double up to [`EXPIRY_INTERVAL`].
const MIN_PAUSE: Duration = Duration::from_millis(1);
/// The value of a [`FirstDeadline`] without a deadline.
const NEVER: u64 = u64::MAX;

/// The time at which a read checks expiry, in Unix milliseconds. It lies between the read's arrival and its reply. The
/// read must not return a key whose expiry time is at or before it.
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
    /// The current time, as the `ReadTime` of a read with this consistency level.
    #[inline]
    pub fn read_time(&self, level: Consistency) -> ReadTime {
        if level == Consistency::Stale || !self.backend.may_lag() {
            return ReadTime::EXEMPT;
        }
        self.known_time_ms().map_or(ReadTime::UNKNOWN, ReadTime)
    }

    /// If a key with this expiry time is overdue, returns the time that the horizon must reach before the read is
    /// repeated. Does not read the clock if the key has no expiry.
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

    /// Whether this node has not learned the cluster time since it started. [`Store::time_ms`] then returns the time of
    /// the last log entry, which may be days old. So a command that computes an expiry time must first
    /// [wait](Store::wait_for_expiry) for [`ReadTime::UNKNOWN`].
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
            // Propose an empty write even if the leader may be holding the horizon back, because a follower cannot know
            // that.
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

    /// If a condition of a plain write names an overdue key, waits until that key has expired. Otherwise the condition
    /// would be checked against a horizon that a transaction holds back. Only keys on this node are considered.
    ///
    /// # Errors
    /// As [`Store::wait_for_expiry`].
    pub fn expire_keys_of_conditions<'a>(&'a self, batch: &'a Batch) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // A transaction that holds the horizon back always has a reservation. So a leader without reservations need
            // not wait. A follower cannot tell.
            if self.backend.is_leader() && !self.executor().reservations.any() {
                return Ok(());
            }
            let db = self.engine().clone();
            let conditions = batch.conditions().to_vec();
            let read = move || {
                spend(conditions.len() * cost::LOOKUP)?;
                let namespaces = db.namespaces();
                let deadlines = conditions.iter().filter_map(|required| {
                    let namespace = namespaces.iter().find(|it| it.id() == required.namespace)?;
                    // Ignore a read error here. The write will meet the same error and report it.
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

    /// Whether a key that `snapshot` shows with this expiry time has expired since, and was not written meanwhile. A
    /// read that cannot be restarted may then omit the key. Blocks.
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
        // If the key is locked, a cross-shard transaction may be about to extend its TTL.
        let shard = self.backend.node().and_then(|node| node.fence().state());
        if shard.is_some_and(|shard| shard.check_read(namespace, key).is_err()) {
            return Ok(false);
        }
        let mut reads = ReadSet::new();
        reads.add_key(namespace, key, snapshot.snapshot.seqno());
        self.engine().is_unchanged(&reads).map_err(read_error)
    }
}
