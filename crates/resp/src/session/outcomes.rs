//! Adds the outcomes and the latency of a connection's commands to the metrics.
//!
//! Each command is first counted in the session, as a success or a failure of its row in the command table. A *fault*
//! is an error for which the server, not the client, is responsible. A fault is counted as a failure too, and is also
//! recorded with its error code, so that the metrics can show it under that code.

use std::time::Duration;

use firn_api::code::Code;
use firn_service::redis::context::CallStats;
use firn_service::traffic::load::Load;

use super::{Session, calls_of, runs_in_multi};
use crate::commands::slowlog;
use crate::parse::Args;

impl Session {
    /// Records one call for `INFO`, the slow log and client-side caching, and for monitors if it `is_monitored`.
    pub(super) fn account(
        &mut self,
        call: CallStats,
        args: Args<'_>,
        elapsed: Duration,
        is_monitored: bool,
    ) {
        let command = &self.table.rows[usize::from(call.row)];
        let has_run = call.refused == 0;
        let has_failed = call.ok == 0;
        let lookups = &mut self.context.lookups;
        let mut counters = self.stats.counters.lock();
        let is_tracked = has_run && self.shared.stats.tracks_latency();
        counters.record(call, is_tracked.then_some(elapsed));
        if has_run && !is_tracked {
            counters.add_time(call.row, elapsed);
        }
        counters.hits += std::mem::take(&mut lookups.hits);
        counters.misses += std::mem::take(&mut lookups.misses);
        drop(counters);
        // Do not show a malformed or forbidden command to monitors or in the slow log. It may have secrets in positions
        // where redaction does not expect them.
        let is_shown = || {
            let is_queued = self.multi.queue.is_some() && !runs_in_multi(command);
            command.accepts_arity(args.len()) && (has_run || !is_queued) && self.may_run(call.row)
        };
        if self.shared.monitors.any() && is_monitored && is_shown() {
            self.feed_monitors(command, args, has_failed);
        }
        if elapsed.as_micros() >= u128::from(self.shared.slow_log().threshold()) && is_shown() {
            slowlog::add(self, call.row, args, has_failed, elapsed);
        }
        if command.flags.writes && !has_failed {
            self.record_writes(command, args);
        }
        if self.caching.tracking.is_some() {
            self.caching.reads.registered.clear();
            self.reset_caching_override(command);
        }
    }

    /// Counts the last reply, which begins at `start`, if it is an error. Returns whether it is.
    #[inline]
    pub(super) fn count_error_reply(&self, start: usize) -> bool {
        let is_error = self.out.bytes.get(start) == Some(&b'-');
        if is_error {
            self.stats
                .counters
                .lock()
                .record_error_reply(&self.out.bytes[start..]);
        }
        is_error
    }

    /// Counts a command that `EXEC` has run, given its reply. Its time counts for `EXEC`.
    pub(crate) fn count_queued(&self, row: u16, reply: &[u8]) {
        let failed = reply.starts_with(b"-");
        let mut counters = self.stats.counters.lock();
        counters.record(calls_of(row, true, failed), None);
        if failed {
            counters.record_error_reply(reply);
        }
    }

    /// Counts calls for the metrics.
    #[inline]
    pub(super) fn tally(&mut self, new: CallStats) {
        match self
            .stats
            .counts
            .iter_mut()
            .find(|calls| calls.row == new.row)
        {
            Some(calls) => {
                calls.ok += new.ok;
                calls.bad += new.bad;
            }
            None => self.stats.counts.push(new),
        }
    }

    /// Records that a failure of the command in `row` was a fault, with the error `code`.
    #[cold]
    pub(super) fn record_fault(&mut self, row: u16, code: Code) {
        self.stats.faults.push((row, code));
    }

    /// Excludes the time since `since` from the latency metrics, because the client has requested or caused that wait.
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
        let counts = self.stats.counts.iter();
        let commands = counts.map(|calls| u64::from(calls.ok + calls.bad)).sum();
        if commands > 0 {
            let load = Load::new(commands, elapsed.unwrap_or_default());
            let user = self.context.caller().name();
            let loads = &self.shared.core.store().traffic.loads;
            loads.add(user, self.context.ns.name(), load, self.stats.clock);
        }
        if !self.stats.faults.is_empty() {
            self.count_faults(elapsed);
        }
        self.shared.count_calls(&mut self.stats.counts, elapsed);
    }

    /// Removes the faults from the session's failure counts, and adds them to the metrics under their error codes.
    #[cold]
    fn count_faults(&mut self, elapsed: Option<Duration>) {
        for (row, code) in std::mem::take(&mut self.stats.faults) {
            let mut counts = self.stats.counts.iter_mut();
            if let Some(calls) = counts.find(|calls| calls.row == row && calls.bad > 0) {
                calls.bad -= 1;
                self.shared.count_failures(row, code.name(), 1, elapsed);
            }
        }
    }

    /// After a failed sync: counts the writes whose replies were not sent as faults.
    #[cold]
    pub(super) fn count_writes_as_unknown(&mut self) {
        for calls in &mut self.stats.counts {
            let command = &self.table.rows[usize::from(calls.row)];
            if command.flags.writes || command.name == "exec" {
                let count = std::mem::take(&mut calls.ok);
                self.shared
                    .count_failures(calls.row, Code::OutcomeUnknown.name(), count, None);
            }
        }
    }
}
