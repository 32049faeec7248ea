//! Execution context of commands: a [`Transaction`], and the state of its Redis client.
//!
//! A command runs in one of two kinds of context.
//!
//! * **A connection's own context** runs reads, which see the client's earlier writes, acknowledged or not. It also
//!   collects consecutive plain writes (`SET` without conditions, `MSET`) in one batch (`pending`).
//! * **The context of a job** runs everything that reads and then writes, inside an attempt of the executor
//!   (`attempt`). A command may run several times there, and only its last run counts.
//!
//! **A command that fails** leaves no writes, events or reply bytes: [`Context::run`] rolls back to a savepoint.
//!
//! **On an event loop no command waits for the disk.** It is rolled back in the same way, with `Wait::Disk`.

mod attempt;
mod connection;
pub mod multi_get;
mod pending;
mod pipelined_gets;
pub(crate) mod purge;
mod replies;
mod savepoint;
mod scripts;
pub(crate) mod supervisor;
pub mod wait;

use std::sync::Arc;

pub use connection::{Connection, PlainWrites, Unsynced, Watched, WatchedStream};
use firn_engine::Durability;
use firn_kv::Transaction;
pub use firn_kv::limits::{max_bulk, max_request};
use firn_store::access::Caller;
use firn_store::budget::COUNTED_REPLY_BYTES;
use firn_store::error::Error;
pub use firn_store::txn::write_set::{Bytes, KeyEntry, KeyPart, WriteSet};
pub(crate) use scripts::CallOutcome;
use scripts::ScriptRecord;
pub use scripts::{CallStats, ErrorStats};

use crate::context::wait::WaitSpec;
use crate::error::{CommandError, CommandResult, read_or_stop, write_failure};
use crate::reply::ReplyBuffer;
use crate::spec::{Command, DataCommand, DataHandler, Table};
use crate::state::Redis;
use crate::syntax::args::Args;

/// What a command works on: its caller, its database, its reply and its transaction.
#[derive(Debug, derive_more::Deref, derive_more::DerefMut)]
pub struct Context {
    redis: Arc<Redis>,
    /// The table of data commands, for scripts.
    pub(crate) commands: &'static Table<DataHandler>,
    /// The reply buffer.
    pub out: ReplyBuffer,
    /// Durability that a write must reach before it is acknowledged.
    pub durability: Durability,
    /// The connection's state, which persists between its commands.
    pub connection: Connection,
    /// The transaction of the running command.
    #[deref]
    #[deref_mut]
    pub txn: Transaction,
    pub(crate) scripts: ScriptRecord,
    /// A counter that grows with each reply. A streaming reply uses it to tell its own command from later ones.
    pub replies: u64,
    /// The nesting depth of the running command. It is 2 for a command that a script calls, or that runs inside
    /// `MULTI`.
    depth: u32,
    /// The wait that the last command declared.
    pub(crate) wait: Option<WaitSpec>,
    /// Whether the running command has blocked, and now runs again.
    pub(crate) has_blocked: bool,
    /// Whether the running command replies with the version that it writes.
    reply_with_version: bool,
    /// Whether the current step of a job has run a command that may add data.
    pub(crate) adds_data: bool,
    /// Whether the command runs on the keys of several shards, without a cross-shard transaction.
    pub is_spread: bool,
}

impl Context {
    /// Creates the context of a new client.
    pub fn new(redis: Arc<Redis>, caller: Caller, commands: &'static Table<DataHandler>) -> Self {
        Self {
            durability: redis.store.default_durability(),
            txn: Transaction::new(Arc::clone(&redis.kv), caller),
            redis,
            commands,
            out: ReplyBuffer::new(),
            connection: Connection::default(),
            scripts: ScriptRecord::default(),
            replies: 0,
            depth: 0,
            wait: None,
            has_blocked: false,
            reply_with_version: false,
            adds_data: false,
            is_spread: false,
        }
    }

    /// The state that all clients share.
    #[inline]
    pub fn redis(&self) -> &Arc<Redis> {
        &self.redis
    }

    /// Switches to another caller's permissions, and discards what was prefetched with the old ones.
    #[inline]
    pub fn set_caller(&mut self, caller: Caller) {
        self.txn.set_caller(caller);
        self.clear_prefetch();
    }

    /// Checks all keys that a command declares against this shard's fences before the command runs. The outcome then
    /// does not depend on which of the keys the command actually accesses.
    ///
    /// # Errors
    /// [`CommandError::Fenced`].
    #[inline]
    pub fn check_declared_keys<R>(&self, command: &Command<R>, args: Args<'_>) -> CommandResult {
        if !self.txn.has_fence() {
            return Ok(());
        }
        if command.changes_catalog() {
            return self.txn.require_catalog_shard();
        }
        let mut uses = command.uses(args);
        uses.try_for_each(|(right, key)| self.txn.check_fence(key, right))
    }

    /// Whether the running command replies with the version that it writes.
    pub(crate) fn replies_with_version(&self) -> bool {
        self.reply_with_version
    }

    /// Makes the version of this write the command's reply.
    #[inline]
    pub fn reply_with_version(&mut self) {
        self.reply_with_version = true;
    }

    /// Runs a command. If it fails it has changed nothing, but the keys that it read stay in the read set.
    #[inline]
    pub fn run<R>(
        &mut self,
        run: DataHandler,
        command: &Command<R>,
        args: Args<'_>,
    ) -> CommandResult {
        if self.depth == 0 {
            self.txn.instant.advance();
        }
        if self.may_block {
            return self.run_on_pool(run, command, args);
        }
        self.run_once(run, command, args, false)
    }

    /// Runs a command. Unless it `may_wait`, it fails with [`Wait::Disk`] if it needs the disk.
    #[inline]
    pub(super) fn run_once<R>(
        &mut self,
        run: DataHandler,
        command: &Command<R>,
        args: Args<'_>,
        may_wait: bool,
    ) -> CommandResult {
        if self.ns.is_limited() {
            self.shows_values = command.shows_values(args);
            for (right, key) in command.uses(args) {
                self.ns.need(right, key)?;
            }
        }
        command.require_script_permission(self.caller())?;
        if self.txn.has_write_set() {
            self.check_declared_keys(command, args)?;
        } else {
            self.first_deadline.take();
        }
        let savepoint = self.savepoint();
        self.depth += 1;
        self.meter.begin_command();
        let reply_at = self.out.bytes.len();
        let counted = (self.lookups.hits, self.lookups.misses);
        if command.flags.writes {
            self.adds_data |= command.flags.adds_data;
            self.lookups.skip_command();
        } else {
            let last = args.get(args.len().saturating_sub(1));
            self.lookups.begin_command(args.get(0), last);
        }
        let mut done = read_or_stop(may_wait, || run(self, args));
        self.depth -= 1;
        // Charge only top-level replies here: a script consumes the replies of its commands, and a transaction charges
        // its replies itself.
        let is_large = self.depth == 0 && self.out.bytes.len() > reply_at + COUNTED_REPLY_BYTES;
        if is_large && done.is_ok() {
            done = self.charge_finished_reply();
        }
        // Outside a transaction, a command that has found expired fields or an overdue key must run again as a
        // transaction. Inside one, the enclosing step deletes the expired fields.
        let has_expired_fields = self.expired_fields.any() && !self.txn.has_write_set();
        if has_expired_fields || self.has_met_overdue_key() {
            self.expired_fields.forget();
            self.clear_prefetch();
            done = Err(CommandError::NeedsTransaction);
        }
        self.meter.end_command(is_large && done.is_ok());
        match done {
            Ok(()) => self.release(savepoint),
            // The command will run again, so undo its counts of hits and misses too.
            Err(
                CommandError::Wait(_) | CommandError::Fenced(_) | CommandError::NeedsTransaction,
            ) => {
                (self.lookups.hits, self.lookups.misses) = counted;
                self.rollback(savepoint);
            }
            Err(_) => self.rollback(savepoint),
        }
        self.snapshot = None;
        done
    }

    /// Runs a command of a transaction. A command error becomes its reply; a server error aborts the transaction.
    pub(crate) fn run_queued(&mut self, command: &DataCommand, args: Args<'_>) -> CommandResult {
        match self.run(command.run, command, args) {
            Err(stop @ (CommandError::Wait(_) | CommandError::Fenced(_))) => Err(stop),
            Err(CommandError::Failed(error)) if error.is_server_error() => Err(error.into()),
            // A refused `SELECT` aborts the transaction, because the later commands would run in the wrong database.
            Err(refusal @ CommandError::Failed(_)) if command.name == "select" => Err(refusal),
            Err(error) => {
                self.write_error(error);
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// Writes the error reply of a failed command.
    #[inline]
    pub fn write_error(&mut self, error: CommandError) {
        self.out.write_error(&error);
    }

    /// Writes a service error as an error reply.
    #[inline]
    pub fn write_failure(&mut self, error: &Error) {
        write_failure(error, &mut self.out);
    }
}
