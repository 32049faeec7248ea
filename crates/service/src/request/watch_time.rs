//! Schedules the reports of the store's time in a watch.
//!
//! The time is read first. The watch then catches up with all acknowledged writes, and only then reports that time. So
//! a client that drops keys that have expired by the reported time has already seen every write that extended a TTL,
//! however far the watch was behind.
//!
//! Clients get times of the wall clock. When that clock is set back, the [lead](firn_io::lead) of the store changes,
//! and the expiry times that a client has kept no longer fit the reports. The watch then tells it to read again.

use std::time::Duration;

use firn_api::code::Code;
use firn_io::lead::Lead;
use firn_store::Store;
use firn_store::error::{Error, Result};
use tokio::time::{Instant, sleep_until};

/// The reports of one watch.
pub(super) struct TimeReports {
    interval: Duration,
    /// `None` if the client wants no reports.
    due_at: Option<Instant>,
    /// The time of the report that has begun, in Unix milliseconds.
    pending_ms: Option<u64>,
    /// The store's lead at the last check.
    lead: Lead,
}

impl TimeReports {
    pub(super) fn new(store: &Store, is_wanted: bool, interval: Duration) -> Self {
        Self {
            interval,
            due_at: is_wanted.then(Instant::now),
            pending_ms: None,
            lead: store.lead(),
        }
    }

    /// Begins a report if one is due. If it returns true, the watch must catch up and then call `finish`.
    pub(super) fn begin(&mut self, store: &Store) -> bool {
        if self.pending_ms.is_some() || self.due_at.is_none_or(|at| Instant::now() < at) {
            return false;
        }
        self.due_at = Some(Instant::now() + self.interval);
        let lead = self.lead;
        self.pending_ms = store.known_time_ms().map(|now_ms| lead.to_wall(now_ms));
        self.pending_ms.is_some()
    }

    /// Fails if the client wants reports, and the wall clock was set since the last call.
    pub(super) fn check_clock(&mut self, store: &Store) -> Result<()> {
        if self.due_at.is_none() {
            return Ok(());
        }
        let earlier = std::mem::replace(&mut self.lead, store.lead());
        if self.lead.has_jumped_since(earlier) {
            let detail = "the clock was set, which has shifted all expiry times; read the current state, and start a \
                          new watch";
            return Err(Error::new(Code::VersionTooOld, detail));
        }
        Ok(())
    }

    /// Ends the report that has begun, if any, and returns its time.
    pub(super) fn finish(&mut self) -> Option<u64> {
        self.pending_ms.take()
    }

    /// Gives up the report that has begun, and waits a whole interval before the next.
    pub(super) fn postpone(&mut self) {
        self.pending_ms = None;
        self.due_at = Some(Instant::now() + self.interval);
    }

    /// Resolves when the next report should begin.
    pub(super) async fn due(&self) {
        match self.due_at {
            Some(at) if self.pending_ms.is_none() => sleep_until(at).await,
            _ => std::future::pending().await,
        }
    }
}
