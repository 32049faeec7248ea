//! Hooks around command execution: `CLIENT PAUSE` and `MONITOR`.

use std::time::Duration;

use crate::command::Command;
use crate::monitor::redact;
use crate::parse::Args;
use crate::session::Session;

/// Whether a command may write data or publish a message.
fn is_write(command: &Command) -> bool {
    command.flags.writes || matches!(command.name, "publish" | "spublish" | "pfcount")
}

impl Session {
    // ---- CLIENT PAUSE ---------------------------------------------------------------------------

    /// Whether `CLIENT PAUSE WRITE` holds a command. As in Redis, it does not hold `SCRIPT`, `FUNCTION KILL`, or a
    /// script that declares `no-writes`.
    fn is_paused_write(&self, command: &Command, args: Args<'_>) -> bool {
        is_write(command)
            && command.container() != Some("script")
            && command.name != "function|kill"
            && !self.is_no_writes_script(args)
    }

    /// Whether `is_match` holds for a command that would run now: the command itself, or for `EXEC` a queued one.
    pub(super) fn runs_any(
        &self,
        command: &Command,
        args: Args<'_>,
        is_match: impl Fn(&Command, Args<'_>) -> bool,
    ) -> bool {
        match &self.multi.queue {
            Some(queue) if command.name == "exec" => {
                let mut rows = queue.commands.rows();
                rows.any(|(row, args)| is_match(&self.table.rows[usize::from(row)], args))
            }
            // Inside `MULTI` the command is only queued.
            Some(_) => false,
            None => is_match(command, args),
        }
    }

    /// How long `CLIENT PAUSE` delays a command before the next check, or `None` if the command may run.
    #[cold]
    pub(super) fn pause_before(&self, row: u16, args: Args<'_>) -> Option<Duration> {
        let name = self.table.rows[usize::from(row)].name;
        // A container such as `XGROUP` does not say whether its subcommand writes.
        let row = self.table.find_sub(name, args.get(1)).unwrap_or(row);
        let command = &self.table.rows[usize::from(row)];
        let has_begun = self.current.waiting.is_some() || self.multi.executed.is_some();
        let is_refused = || !command.accepts_arity(args.len()) || !self.may_run(row);
        // `CLIENT` is exempt, so that `CLIENT UNPAUSE` works.
        if has_begun || name == "client" || is_refused() {
            return None;
        }
        let now = self.service().store().clock().monotonic();
        let is_held = |command: &Command, args: Args<'_>| self.is_paused_write(command, args);
        self.shared
            .pause
            .delay(now, || self.runs_any(command, args, is_held))
    }

    // ---- MONITOR --------------------------------------------------------------------------------

    /// Whether a command accesses the keyspace, which monitors must not do.
    #[cold]
    pub(super) fn uses_data(&self, command: &Command, args: Args<'_>) -> bool {
        command.keys.0 > 0
            || command.is("readonly")
            || self.runs_any(command, args, |command, _| is_write(command))
    }

    /// Sends a command to the monitors. Administrative commands are omitted.
    #[cold]
    pub(crate) fn feed_monitors(&self, command: &Command, args: Args<'_>, has_failed: bool) {
        if !command.is("admin") {
            let now = self.now_ms();
            let db = self.db;
            let address = &self.client.address;
            self.shared
                .monitors
                .broadcast(now, db, address, redact::client_args(args, has_failed));
        }
    }
}
