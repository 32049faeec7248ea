//! Decides when the leader may propose an entry while others are in flight.
//!
//! A write should be in the next sync that starts, so it should not wait for earlier entries. But an entry costs far
//! more processor time than a write within it, so a cluster that is short of that time needs large entries.
//!
//! * [`UNPACED_ENTRIES`] may be in flight at any time.
//! * A further entry keeps a distance from the previous one: the processor time that the writes in flight are
//!   estimated to need. If they take longer, the cluster waits for disks or the network, and has time to spare.
//! * The distance is also long enough to spread [`ENTRIES_IN_FLIGHT`] entries over the latency of one. Otherwise a
//!   burst would use them all, and the next write would wait for a whole entry.
//! * [Batching](crate::batching) holds writes back to gather clients that write again right after their reply. It is
//!   not attempted while most writes arrive at other times.
//!
//! This module has no clock or task of its own. All times are monotonic.

use std::time::Duration;

use crate::batching::MAX_DELAY;
use crate::node::{ENTRIES_IN_FLIGHT, MAX_BATCH_BYTES};

/// The number of entries in flight below which the next one keeps no distance.
const UNPACED_ENTRIES: usize = 2;
/// Generous estimates of the processor time for an entry, a write and a byte, in nanoseconds.
const ENTRY_NANOS: usize = 250_000;
const WRITE_NANOS: usize = 25_000;
const BYTE_NANOS: usize = 20;
/// A write that arrives this soon after an entry has completed may come from one of that entry's clients.
const RETURN_TIME: Duration = MAX_DELAY.saturating_mul(2);
/// The limit of [`Pacer::lateness`] in both directions. So many writes reverse the verdict on the load.
const MAX_LATENESS: isize = 16;

/// An entry in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Flight {
    pub(super) writes: usize,
    pub(super) bytes: usize,
    pub(super) proposed_at: Duration,
}

/// The entries in flight, and the timing of recent ones.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    entries: usize,
    writes: usize,
    bytes: usize,
    last_proposed_at: Duration,
    /// How long the last completed entry was in flight.
    latency: Duration,
    /// When the last two entries completed, newest first. A queued write seldom outlasts more.
    completed_at: [Duration; 2],
    /// Recent writes that did not arrive within [`RETURN_TIME`], minus those that did.
    lateness: isize,
}

impl Pacer {
    /// How long the next entry must wait. `None` means until another has completed.
    pub(super) fn delay(&self, now: Duration) -> Option<Duration> {
        if self.entries < UNPACED_ENTRIES {
            return Some(Duration::ZERO);
        }
        if self.entries >= ENTRIES_IN_FLIGHT || self.bytes >= MAX_BATCH_BYTES {
            return None;
        }
        let work_nanos = ENTRY_NANOS + self.writes * WRITE_NANOS + self.bytes * BYTE_NANOS;
        let even_share = self.latency / ENTRIES_IN_FLIGHT as u32;
        let distance = Duration::from_nanos(work_nanos as u64).max(even_share);
        Some((self.last_proposed_at + distance).saturating_sub(now))
    }

    /// Whether most recent writes came right after a reply, so that batching may succeed.
    pub(super) fn is_closed_loop(&self) -> bool {
        self.lateness <= 0
    }

    /// The time since the last entry completed.
    pub(super) fn idle_time(&self, now: Duration) -> Duration {
        now.saturating_sub(self.completed_at[0])
    }

    /// Records a new entry. `arrivals` are the times at which its groups of writes were queued.
    pub(super) fn proposed(&mut self, flight: Flight, arrivals: impl Iterator<Item = Duration>) {
        self.entries += 1;
        self.writes += flight.writes;
        self.bytes += flight.bytes;
        self.last_proposed_at = flight.proposed_at;
        let windows = self.completed_at.map(|at| at..=at + RETURN_TIME);
        for arrival in arrivals {
            let is_prompt = windows.iter().any(|window| window.contains(&arrival));
            self.lateness += if is_prompt { -1 } else { 1 };
        }
        self.lateness = self.lateness.clamp(-MAX_LATENESS, MAX_LATENESS);
    }

    /// Records that an entry was applied, or has failed.
    pub(super) fn completed(&mut self, flight: Flight, now: Duration) {
        self.entries -= 1;
        self.writes -= flight.writes;
        self.bytes -= flight.bytes;
        self.latency = now.saturating_sub(flight.proposed_at);
        self.completed_at = [now, self.completed_at[0]];
    }
}
