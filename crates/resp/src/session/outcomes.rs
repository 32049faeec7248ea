//! Adds the outcomes and the latency of a connection's commands to the metrics.
//!
//! A command that succeeds or fails by the client's mistake is only tallied, by its row. A *fault* is an error for
//! which the server is responsible. It is tallied like the others, noted beside them, and counted under its own code.
//!
//! A write has its reply before it is acknowledged. If it then fails, only the number of replaced replies is known. The
//! totals of each code are exact, but in a pipeline of different commands the label `op` may be that of a neighbour.

use std::time::Duration;

use firn_api::code::Code;

use super::Session;

impl Session {
    /// Notes that the command in `row`, which is tallied as failed, had a fault.
    #[cold]
    pub(super) fn record_fault(&mut self, row: u16, code: Code) {
        self.stats.faults.push((row, code));
    }

    /// Leaves the time since `since` out of the latency, because the client has asked for it or has caused it.
    pub(crate) fn exclude_wait(&mut self, since: Duration) {
        let waited = self.start_clock().saturating_sub(since);
        self.stats.excluded += waited;
    }

    /// Counts the commands that have ended since the last call. `started_at` is when they were received, or `None` if
    /// they got no reply.
    #[inline]
    pub(crate) fn count_commands(&mut self, started_at: Option<Duration>) {
        let excluded = std::mem::take(&mut self.stats.excluded);
        let elapsed = started_at.map(|at| self.stats.clock.saturating_sub(at + excluded));
        if !self.stats.faults.is_empty() || self.has_failed_writes() {
            self.count_faults(elapsed);
        }
        self.shared.count_calls(&mut self.stats.counts, elapsed);
    }

    /// Takes the faults out of the tallies, and counts them.
    #[cold]
    fn count_faults(&mut self, elapsed: Option<Duration>) {
        for (row, code) in std::mem::take(&mut self.stats.faults) {
            let mut counts = self.stats.counts.iter_mut();
            if let Some(calls) = counts.find(|calls| calls.row == row && calls.bad > 0) {
                calls.bad -= 1;
                self.shared.count_failures(row, code.name(), 1, elapsed);
            }
        }
        let failed_writes = self.take_failed_writes();
        let rows = &self.table.rows;
        let counts = &mut self.stats.counts;
        // The writes were tallied as successes, and so were the reads that followed them.
        counts.sort_by_key(|calls| !rows[usize::from(calls.row)].flags.writes);
        for (code, mut left) in failed_writes {
            let label = code.map_or("error", Code::name);
            for calls in counts.iter_mut() {
                let taken = calls.ok.min(left);
                calls.ok -= taken;
                left -= taken;
                self.shared.count_failures(calls.row, label, taken, elapsed);
            }
        }
    }
}
