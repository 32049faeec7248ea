//! What goes on around a command: who looks on, who keeps what it reads, whether it has to wait.

use std::sync::Arc;
use std::time::Duration;

use firn_engine::SeqNo;

use crate::resp::command::Command;
use crate::resp::monitor::redact;
use crate::resp::parse::Args;
use crate::resp::session::{Done, Hold, Session};
use crate::resp::tracking::wish::Wish;

/// How often it is looked at a key that changes all the time.
const TRIES: usize = 4;

impl Session {
    // ---- CLIENT PAUSE ---------------------------------------------------------------------------

    /// Whether a command may change something, here or for those who listen.
    fn changes(&self, command: &Command) -> bool {
        let is_one = |command: &Command| {
            command.flags.writes || matches!(command.name, "publish" | "spublish" | "pfcount")
        };
        match &self.queue {
            Some(queue) if command.name == "exec" => {
                let mut rows = queue.program.rows();
                rows.any(|(row, _)| is_one(&self.table.rows[usize::from(row)]))
            }
            // It is only queued.
            Some(_) => false,
            None => is_one(command),
        }
    }

    /// How long a command that has not begun waits before it is looked again.
    #[cold]
    pub(super) fn pause_before(&self, row: u16, args: Args<'_>) -> Option<Duration> {
        let command = &self.table.rows[usize::from(row)];
        let has_begun = self.waiting.is_some() || self.executed.is_some();
        let is_refused = || !command.takes(args.len()) || !self.may_run(row);
        // Nobody could end it without `CLIENT`.
        if has_begun || command.name == "client" || is_refused() {
            return None;
        }
        let now = self.service().clock().monotonic();
        self.shared.pause.rest(now, || self.changes(command))
    }

    // ---- MONITOR --------------------------------------------------------------------------------

    /// Whether a command is none for those who look on.
    #[cold]
    pub(super) fn uses_data(&self, command: &Command) -> bool {
        command.keys.0 > 0 || command.is("readonly") || self.changes(command)
    }

    /// Shows a command to those who look on. Those about administration are nobody's business.
    #[cold]
    pub(crate) fn show(&self, command: &Command, args: Args<'_>, has_failed: bool) {
        if !command.is("admin") {
            let (now, db, address) = (self.now_ms(), self.db, &self.client.address);
            self.shared
                .monitors
                .show(now, db, address, redact::of_client(args, has_failed));
        }
    }

    // ---- CLIENT TRACKING ------------------------------------------------------------------------

    /// Notes the keys that a command reads, before it does.
    #[cold]
    pub(crate) fn note_reads(&mut self, command: &Command, args: Args<'_>) -> Done {
        let notes = self.tracking.as_ref().is_some_and(Wish::notes_reads);
        if !notes || !(command.is("readonly") || command.group == "scripting") {
            return Ok(());
        }
        let mut keys = command.key_positions(args).peekable();
        if keys.peek().is_some() && !self.on_thread && !self.service().reads_are_cheap() {
            return Err(Hold::Thread.into());
        }
        let (shared, id) = (Arc::clone(&self.shared), self.client.id);
        for key in keys.map(|at| args.get(at)) {
            if !shared.trackers.note(self.db, key, id) {
                continue;
            }
            for tries in 1..=TRIES {
                // Who may not read it is told so by the command.
                let Ok(entry) = self.service().read(&self.ns, key, SeqNo::ZERO) else {
                    break;
                };
                let version = entry.as_ref().map_or(0, |entry| entry.version.0);
                let found = (version, entry.and_then(|entry| entry.expires_at_ms));
                let is_last = tries == TRIES;
                if shared.trackers.refine((self.db, key), id, found, is_last) {
                    break;
                }
            }
        }
        Ok(())
    }

    /// `CLIENT CACHING` is for one command, or one transaction.
    #[cold]
    pub(super) fn end_exception(&mut self, command: &Command) {
        let is_over = self.queue.is_none() && command.container() != Some("client");
        if let Some(wish) = self.tracking.as_mut().filter(|_| is_over) {
            wish.is_exception = false;
        }
    }

    /// The client wants to hear nothing more.
    pub(crate) fn stop_tracking(&mut self) {
        if self.tracking.take().is_some() {
            self.shared.trackers.leave(self.client.id);
            self.client.note_tracking(None);
            self.wrote = None;
        }
    }
}
