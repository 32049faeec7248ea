//! Hooks around command execution: `CLIENT PAUSE`, `MONITOR` and `CLIENT TRACKING`.

use std::sync::Arc;
use std::time::Duration;

use firn_service::access::Right;
use firn_service::redis::reply::Proto;

use crate::resp::command::Command;
use crate::resp::monitor::redact;
use crate::resp::parse::Args;
use crate::resp::session::{CommandResult, Session, Wait};
use crate::resp::tracking::options::TrackingOptions;

/// Maximum attempts to read the version of a tracked key that keeps changing.
const MAX_ATTEMPTS: usize = 4;

impl Session {
    // ---- CLIENT PAUSE ---------------------------------------------------------------------------

    /// Whether a command may write data or publish a message.
    fn may_write(&self, command: &Command) -> bool {
        let is_match = |command: &Command| {
            command.flags.writes || matches!(command.name, "publish" | "spublish" | "pfcount")
        };
        match &self.queue {
            Some(queue) if command.name == "exec" => {
                let mut rows = queue.commands.rows();
                rows.any(|(row, _)| is_match(&self.table.rows[usize::from(row)]))
            }
            // Inside `MULTI` the command is only queued.
            Some(_) => false,
            None => is_match(command),
        }
    }

    /// How long `CLIENT PAUSE` delays a command before the next check, or `None` if the command may run.
    #[cold]
    pub(super) fn pause_before(&self, row: u16, args: Args<'_>) -> Option<Duration> {
        let command = &self.table.rows[usize::from(row)];
        let has_begun = self.waiting.is_some() || self.executed.is_some();
        let is_refused = || !command.accepts_arity(args.len()) || !self.may_run(row);
        // `CLIENT` is exempt, so that `CLIENT UNPAUSE` works.
        if has_begun || command.name == "client" || is_refused() {
            return None;
        }
        let now = self.service().clock().monotonic();
        self.shared.pause.delay(now, || self.may_write(command))
    }

    // ---- MONITOR --------------------------------------------------------------------------------

    /// Whether a command accesses the keyspace, which monitors must not do.
    #[cold]
    pub(super) fn uses_data(&self, command: &Command) -> bool {
        command.keys.0 > 0 || command.is("readonly") || self.may_write(command)
    }

    /// Sends a command to the monitors. Administrative commands are omitted.
    #[cold]
    pub(crate) fn feed_monitors(&self, command: &Command, args: Args<'_>, has_failed: bool) {
        if !command.is("admin") {
            let (now, db, address) = (self.now_ms(), self.db, &self.client.address);
            self.shared
                .monitors
                .broadcast(now, db, address, redact::client_args(args, has_failed));
        }
    }

    // ---- CLIENT TRACKING ------------------------------------------------------------------------

    /// Registers the keys that a command will read, for tracking.
    #[cold]
    pub(crate) fn record_reads(&mut self, command: &Command, args: Args<'_>) -> CommandResult {
        let is_tracking = self
            .tracking
            .as_ref()
            .is_some_and(TrackingOptions::tracks_reads);
        if !is_tracking || !(command.is("readonly") || command.group == "scripting") {
            return Ok(());
        }
        let mut keys = command.key_positions(args).peekable();
        if keys.peek().is_some() && !self.may_block && !self.service().reads_are_cheap() {
            return Err(Wait::BlockingPool.into());
        }
        let (shared, id) = (Arc::clone(&self.shared), self.client.id);
        for key in keys.map(|at| args.get(at)) {
            if !shared.trackers.track_read(self.db, key, id) {
                continue;
            }
            for attempt in 1..=MAX_ATTEMPTS {
                // The command itself reports a denied permission.
                let Ok(entry) = self.service().read_metadata(&self.ns, key) else {
                    break;
                };
                let version = entry.as_ref().map_or(0, |entry| entry.version.0);
                let found = (version, entry.and_then(|entry| entry.expires_at_ms));
                let is_last = attempt == MAX_ATTEMPTS;
                if shared
                    .trackers
                    .finish_read((self.db, key), id, found, is_last)
                {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Remembers the keys that a command writes, if their invalidations go to this connection.
    #[cold]
    pub(crate) fn record_writes(&mut self, command: &Command, args: Args<'_>) {
        let gets_own = |opts: &TrackingOptions| opts.redirect.is_none() && !opts.no_loop;
        if command.flags.writes
            && self.out.proto == Proto::V3
            && self.tracking.as_ref().is_some_and(gets_own)
        {
            let written = command
                .uses(args)
                .filter(|(right, _)| *right == Right::Write);
            let db = self.db;
            self.written_keys
                .extend(written.map(|(_, key)| (db, key.to_vec())));
        }
    }

    /// Appends invalidations for the tracked keys that this client has written. Call it after the writes are
    /// acknowledged, between two replies.
    #[inline]
    pub(crate) fn invalidate_written_keys(&mut self) {
        for key in std::mem::take(&mut self.written_keys) {
            if self.out.proto == Proto::V3 && self.shared.trackers.untrack(&key, self.client.id) {
                self.out.push(2);
                self.out.bulk(b"invalidate");
                self.out.array(1);
                self.out.bulk(&key.1);
            }
        }
    }

    /// Resets `CLIENT CACHING`, which applies to one command or one transaction.
    #[cold]
    pub(super) fn reset_caching_override(&mut self, command: &Command) {
        let is_finished = self.queue.is_none() && command.container() != Some("client");
        if let Some(opts) = self.tracking.as_mut().filter(|_| is_finished) {
            opts.has_caching_override = false;
        }
    }

    /// Turns tracking off.
    pub(crate) fn stop_tracking(&mut self) {
        if self.tracking.take().is_some() {
            self.shared.trackers.leave(self.client.id);
            self.client.record_tracking(None);
            self.recent_writes = None;
        }
    }
}
