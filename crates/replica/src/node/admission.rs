//! Slows writers down evenly while flushes and compactions are behind.
//!
//! Writes wait in the leader's queue, before they become entries. An entry that waited to be applied would hold up
//! every linearizable read too, because those wait for the commit index.
//!
//! * Each node's engine computes the rate that it can sustain. The leader proposes no faster than its own engine and
//!   those of a quorum allow, in entries that are small enough to keep the flow even.
//! * It also slows down for a single voter that is making room on its disk. Otherwise the log would take the space that
//!   this node needs to compact, and it would fall behind until it needed a snapshot.
//! * While the leader's memtables are full, it proposes only empty entries, which advance the time for reads.
//! * A write that has been queued for longer than [`NodeOptions::write_delay`](super::NodeOptions::write_delay) is
//!   refused. It has not been written.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use crate::error::Error;
use crate::message::DiskReport;
use crate::node::disk_health::majority_bound;
use crate::node::{Inner, MAX_BATCH_BYTES};
use crate::replicator::Status;
use crate::types::NodeId;

/// Under a rate limit, an entry holds at most the bytes that the rate allows in this time, but at least one group of
/// writes.
const ENTRY_TIME: Duration = Duration::from_millis(50);
/// Upper limit on the delay that one entry imposes on the next under a rate limit.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Poll interval while the leader waits to propose.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Debug, Default)]
struct State {
    /// The rate that a quorum can sustain, in bytes per second. `None` if there is no limit.
    quorum_rate: Option<u64>,
    /// The monotonic time at which the rate limit allows the next entry. Each entry advances it by its size divided by
    /// the rate.
    paid_at: Duration,
    /// Why no quorum can take writes, if stalled disks are the cause.
    stall: Option<String>,
}

/// The leader's limit on writes.
#[derive(Debug, Default)]
pub(super) struct Admission(Mutex<State>);

impl Admission {
    /// Forgets the limit when the node has lost the lead.
    pub(super) fn reset(&self) {
        *self.0.lock() = State::default();
    }

    /// The error for new writes, if stalled disks leave no quorum.
    pub(super) fn stall_error(&self) -> Option<Error> {
        self.0.lock().stall.clone().map(Error::SlowDisk)
    }
}

impl Inner {
    /// Recomputes the limit on the leader, and refuses the writes that have waited too long. Returns whether writes are
    /// paced.
    pub(super) fn update_admission(
        &self,
        status: &Status,
        reports: &BTreeMap<NodeId, DiskReport>,
    ) -> bool {
        let voters = status.voters();
        let reported = voters.iter().filter_map(|id| reports.get(id));
        let rates = reported.map(|report| Reverse(report.sustainable_rate.unwrap_or(u64::MAX)));
        let quorum_rate = majority_bound(voters.len(), rates).map(|Reverse(rate)| rate);
        let quorum_rate = quorum_rate
            .into_iter()
            .chain(self.rate_for_room(reports))
            .min();
        let stall = self.stalled_quorum(status);
        let max_wait = if stall.is_some() {
            Duration::ZERO
        } else {
            self.max_queue_time()
        };
        {
            let mut state = self.writes.admission.0.lock();
            state.quorum_rate = quorum_rate.filter(|rate| *rate < u64::MAX);
            state.stall = stall;
        }
        for pending in self.take_writes_older_than(max_wait) {
            let error = self.writes.admission.stall_error();
            // The caller may have dropped the receiver.
            let _ = pending.answer.send(Err(error.unwrap_or(Error::Overloaded)));
        }
        self.write_rate().is_some()
    }

    /// How long a write may wait in the queue before it is refused. At least half of the request timeout is left for
    /// committing it.
    fn max_queue_time(&self) -> Duration {
        let options = &self.options;
        // Allow at least an election timeout, because writes are briefly queued even without overload.
        let wanted = options.write_delay.max(options.timing.election_max);
        wanted.min(options.request_timeout / 2)
    }

    /// Whether a queued write has used up half of its time. The leader then stops waiting for single nodes.
    pub(super) fn is_refusal_near(&self) -> bool {
        self.longest_queue_time() > self.max_queue_time() / 2
    }

    /// The lowest rate of the voters that are making room on their disks.
    fn rate_for_room(&self, reports: &BTreeMap<NodeId, DiskReport>) -> Option<u64> {
        let is_making_room = |(id, report): &(&NodeId, &DiskReport)| {
            self.disk_space.was_reported_making_room(**id) && !report.is_sick && !report.is_stalled
        };
        let short = reports.iter().filter(is_making_room);
        let rate = short
            .filter_map(|(_, report)| report.sustainable_rate)
            .min();
        rate.filter(|_| !self.is_refusal_near())
    }

    /// The limit on writes, in bytes per second.
    fn write_rate(&self) -> Option<u64> {
        let own = self.machine.sustainable_rate();
        let quorum = self.writes.admission.0.lock().quorum_rate;
        let rate = own.into_iter().chain(quorum).min()?;
        // Deletes must get through on a full disk, where flushes fail.
        (!self.machine.is_disk_full()).then_some(rate)
    }

    /// Waits until the rate limit allows the next entry. Returns the size limit of that entry in bytes, or 0 if only an
    /// empty entry may be proposed.
    pub(super) async fn wait_for_admission(&self) -> usize {
        let mut is_new_stall = true;
        loop {
            let rate = self.write_rate();
            let began = self.monotonic();
            let pause = if self.machine.is_waiting_for_flush() {
                POLL_INTERVAL
            } else if rate.is_some() {
                let paid_at = self.writes.admission.0.lock().paid_at;
                paid_at.saturating_sub(began)
            } else {
                Duration::ZERO
            };
            if pause.is_zero() || !self.is_leader() {
                let paced_bytes = rate.map(|rate| rate as f64 * ENTRY_TIME.as_secs_f64());
                let bytes = paced_bytes.map_or(MAX_BATCH_BYTES, |bytes| bytes as usize);
                return bytes.clamp(1, MAX_BATCH_BYTES);
            }
            if self.writes.has_no_writes_to_hold() {
                return 0;
            }
            sleep(pause.min(POLL_INTERVAL)).await;
            let waited = self.monotonic().saturating_sub(began);
            self.machine.record_stall(is_new_stall, waited);
            is_new_stall = false;
        }
    }

    /// Charges an entry of `bytes` to the rate limit, which delays the next entry.
    pub(super) fn charge_admission(&self, bytes: usize) {
        let Some(rate) = self.write_rate() else {
            return;
        };
        let cost = Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64).min(MAX_PAUSE);
        // Allow a credit of up to `ENTRY_TIME`, to make up for timers that fire late.
        let earliest = self.monotonic().saturating_sub(ENTRY_TIME);
        let mut state = self.writes.admission.0.lock();
        state.paid_at = state.paid_at.max(earliest) + cost;
    }
}
