//! The state of a connection, and command dispatch.
//!
//! [`Session::step`] runs one command to completion and writes its reply to `Context::out`. It never awaits. If the
//! command has to wait, `step` returns a [`Suspension`] without side effects, and the connection calls it again with
//! the same command afterwards.
//!
//! [`firn_service::redis`] implements the data commands. Reads run here, and consecutive plain writes form one batch.
//! Commands that read and then write are collected in a pipeline for the executor (`requests`). Both are submitted
//! before any other command runs.
//!
//! A submission may return a ticket, and the connection waits for the last ticket before it sends any reply. If that
//! ticket fails, every reply since the first unacknowledged write becomes an error.

mod caching;
mod caller;
mod hooks;
pub(crate) mod nodes;
mod outcomes;
mod requests;
mod sharded;

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_service::access::rate_limit;
use firn_service::error::Error;
use firn_service::redis::context::CallStats;
use firn_service::redis::event::{Event, notify};
use firn_service::redis::prefetch::MAX_KEYS;
use firn_service::redis::reply::Proto;
use firn_service::redis::spec::ExecMode;
use firn_service::redis::table::COMMANDS;
use firn_service::redis::{CommandList, CommandRequest, CommandResponse, Context};
use firn_service::standing::Action;
use firn_service::store::ticket::{Ticket, WriteOutcome};
use firn_service::txn::job::Upkeep;
use firn_service::{Caller, INLINE_WRITE_BYTES};

use crate::blocked::{self, Blocked};
use crate::broker::Subscriptions;
use crate::clients::Client;
use crate::command::{Allowed, Command, CommandHandler, Table};
use crate::monitor::redact;
use crate::parse::{Args, peek_get_keys};
use crate::queue::{Executed, Queue};
use crate::relay::Answers;
use crate::shared::Shared;
use crate::stats::ThreadCounters;
use crate::tracking::options::TrackingOptions;
use crate::tracking::reads::Reads;
use crate::tracking::writes::Writes;
use crate::wait::{SessionResult, SessionWait, Stop, Suspension, WaitResult};

pub use firn_service::redis::error::{
    CommandError, CommandResult, NOT_AN_INTEGER, OUT_OF_MEMORY, SYNTAX, Wait, command_error,
    command_error_with, read_or_stop,
};

/// A batch of plain writes is submitted when it exceeds this many bytes.
const MAX_BATCH_BYTES: usize = 96 << 10;

/// The result of a request.
type Outcome = Result<CommandResponse, CommandError>;

/// The state of the current command's request to the executor.
#[derive(Debug)]
enum PendingCall {
    New(Arc<CommandRequest>),
    Running,
    Done(Box<Outcome>),
}

/// The mode set by `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyMode {
    /// Replies are sent.
    On,
    /// Replies are suppressed.
    Off,
    /// The reply to the next command is suppressed.
    SkipNext,
    /// The reply to the current command is suppressed.
    Skip,
}

/// The state of a connection.
#[derive(Debug)]
pub struct Session {
    context: Context,
    /// The state shared by all connections.
    pub shared: Arc<Shared>,
    /// The part of this connection that other tasks can access.
    pub client: Arc<Client>,
    /// The command table.
    pub table: &'static Table,
    /// The mode set by `CLIENT REPLY`.
    pub reply_mode: ReplyMode,
    /// The connection's subscriptions.
    pub subscriptions: Subscriptions,
    /// Whether to close the connection after sending the replies.
    pub closing: bool,
    /// Commands for the executor that have no reply yet.
    pipeline: CommandList,
    /// The other nodes' answers to the last events, which must arrive before the replies are sent.
    pub(crate) relayed: Option<Answers>,
    /// The progress of the current command, which survives its waits.
    pub current: CurrentCommand,
    /// The state of `MULTI` and `EXEC`.
    pub multi: Multi,
    /// Who the client is, and what it may run.
    login: Login,
    /// What the connection's next read must see.
    pub consistency: Consistency,
    /// The state of client-side caching.
    pub caching: Caching,
    /// The timer and the counters of commands.
    pub stats: CommandStats,
}

/// The progress of the current command, which survives its waits.
#[derive(Debug, Default)]
pub struct CurrentCommand {
    /// Whether the current command has been counted against the rate limit.
    admitted: bool,
    /// Whether the current command has passed all checks and has begun to run.
    has_begun: bool,
    /// Whether the output of the current command is a push instead of a reply.
    pub is_pushed: bool,
    /// The request to the executor for the current command, which is `EXEC` or may block.
    waiting: Option<PendingCall>,
    /// Set while the current command is blocked.
    pub blocked: Option<Blocked>,
    /// What the command's last wait has found out.
    pub(crate) wait_result: Option<WaitResult>,
}

/// The state of `MULTI` and `EXEC`.
#[derive(Debug, Default)]
pub struct Multi {
    /// The commands queued since `MULTI`.
    pub queue: Option<Queue>,
    /// Set while `EXEC` waits to run connection or server commands after its commit.
    pub executed: Option<Executed>,
    /// Whether `EXEC` is running a queued connection or server command.
    pub is_in_exec: bool,
    /// Inside `EXEC`: the time of the transaction, in Unix microseconds.
    pub(crate) time_micros: Option<u64>,
    /// Inside `EXEC`: the number of receivers that the current `PUBLISH` had on the other nodes.
    pub(crate) remote_receivers: usize,
}

/// Who the client is, and what it may run.
#[derive(Debug, Default)]
struct Login {
    /// The key for the rate limit.
    rate_limit_key: Option<rate_limit::Client>,
    /// The commands that the client may run, or `None` for all commands.
    allowed: Option<Allowed>,
    /// The generation of the user database when the caller was last looked up.
    generation: u64,
    /// The client presented neither credentials nor a certificate of a user.
    is_anonymous: bool,
    /// Set when the connection must close because users have changed: the error for its next command.
    revoked: Option<&'static str>,
    /// Set while the last `SELECT` was refused for lack of a permission.
    has_refused_select: bool,
    /// The result of [`SessionWait::Login`].
    result: Option<Result<Caller, Error>>,
}

/// What the connection's next read must see.
#[derive(Debug, Default)]
pub struct Consistency {
    /// Whether this node has passed a read barrier since the last input arrived.
    has_read_barrier: bool,
    /// The error of a failed read barrier.
    barrier_error: Option<Error>,
    /// Whether stale reads are allowed (`READONLY`).
    pub stale: bool,
    /// Log index of this connection's last write, which must be applied before the connection reads.
    written: Option<u64>,
    /// Whether the connection has written without learning a log index, as in a sharded store. Its next read then needs
    /// a linearizable barrier, even if it may be stale.
    has_unindexed_write: bool,
}

/// The state of client-side caching.
#[derive(Debug, Default)]
pub struct Caching {
    /// The options of `CLIENT TRACKING`, if it is on.
    pub tracking: Option<TrackingOptions>,
    /// In a sharded store: the reads that must be registered before they run.
    pub(crate) reads: Reads,
    /// The writes whose invalidations must be sent before their replies.
    pub(crate) writes: Writes,
    /// What this tracking client's scripts have read, and is not tracked yet.
    script_reads: Vec<Event>,
}

/// The timer and the counters of commands.
#[derive(Debug)]
pub struct CommandStats {
    /// When the last command ended.
    clock: Duration,
    /// Call counts that have not been added to the metrics yet.
    pub counts: Vec<CallStats>,
    /// The failed calls among them for which the server is responsible: the row and the code.
    faults: Vec<(u16, Code)>,
    /// The time since they were received that is not latency.
    excluded: Duration,
    /// The counters of `INFO` for this connection's thread.
    pub counters: Arc<ThreadCounters>,
}

impl Deref for Session {
    type Target = Context;

    #[inline]
    fn deref(&self) -> &Context {
        &self.context
    }
}

impl DerefMut for Session {
    #[inline]
    fn deref_mut(&mut self) -> &mut Context {
        &mut self.context
    }
}

impl Session {
    /// Creates the session of a new connection.
    pub fn new(
        shared: Arc<Shared>,
        client: Arc<Client>,
        table: &'static Table,
        counters: Arc<ThreadCounters>,
    ) -> Self {
        let service = shared.core.serve(Caller::unauthenticated());
        let address = client.address.parse::<SocketAddr>();
        let rate_limit_key = address
            .ok()
            .map(|address| rate_limit::Client::at(address.ip()));
        let mut session = Self {
            stats: CommandStats {
                clock: service.store().clock().monotonic(),
                counts: Vec::new(),
                faults: Vec::new(),
                excluded: Duration::ZERO,
                counters,
            },
            context: Context::new(service, &COMMANDS),
            shared,
            client,
            table,
            reply_mode: ReplyMode::On,
            subscriptions: Subscriptions::default(),
            closing: false,
            pipeline: CommandList::default(),
            relayed: None,
            current: CurrentCommand::default(),
            multi: Multi::default(),
            login: Login {
                rate_limit_key,
                is_anonymous: true,
                ..Login::default()
            },
            consistency: Consistency::default(),
            caching: Caching::default(),
        };
        session.reset_caller();
        session
    }

    /// The wall-clock time, in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.service().store().clock().unix_ms()
    }

    /// Restarts the command timer, and returns the current monotonic time.
    pub fn start_clock(&mut self) -> Duration {
        self.stats.clock = self.service().store().clock().monotonic();
        self.stats.clock
    }

    /// When the last command ended, or the timer was last restarted.
    pub fn clock(&self) -> Duration {
        self.stats.clock
    }

    // ---- running --------------------------------------------------------------------------------

    /// Runs a command and writes its reply.
    ///
    /// # Errors
    /// The event to wait for before this method is called again with the same command.
    pub fn step(&mut self, args: Args<'_>) -> Result<(), Suspension> {
        if !self.pipeline.is_empty() {
            return if self.join_pipeline(args) {
                Ok(())
            } else {
                Ok(self.flush_writes()?)
            };
        }
        if self.is_login_outdated() {
            self.flush_plain_writes()?;
            self.refresh_caller();
        }
        // Close a revoked connection, unless it still has to send the replies of a committed transaction.
        if let Some(reason) = self.login.revoked.filter(|_| self.multi.executed.is_none()) {
            self.closing = true;
            self.current.blocked = None;
            self.out.error(reason);
            self.replies += 1;
            return Ok(());
        }
        let row = self.table.find(args.get(0));
        // Subcommands have rows named `container|name`, which clients must not invoke directly.
        let row = row.filter(|_| !args.get(0).contains(&b'|'));
        let command = row.map(|row| &self.table.rows[usize::from(row)]);
        if self.shared.pause.is_on()
            && let Some(row) = row
            && let Some(pause) = self.pause_before(row, args)
        {
            self.flush_plain_writes()?;
            return Err(SessionWait::Pause(pause).into());
        }
        let blind =
            command.is_some_and(|c| c.exec_mode == ExecMode::Blind) && self.multi.queue.is_none();
        if !blind {
            self.flush_plain_writes()?;
        }
        if self.caching.writes.concern_own_cache && self.must_invalidate_before(command) {
            return Err(SessionWait::Invalidations.into());
        }
        if args.size() > INLINE_WRITE_BYTES && !self.may_block {
            return Err(Wait::BlockingPool.into());
        }
        let mut row = row.unwrap_or(u16::MAX);
        self.current.has_begun = false;
        let before = self.out.bytes.len();
        if let (Some(client), false) = (&self.login.rate_limit_key, self.current.admitted)
            && let Err(error) = self.shared.core.admit(client)
        {
            // The commands after a rejected MULTI must not run outside a transaction.
            if args.get(0).eq_ignore_ascii_case(b"multi") {
                self.multi.queue.get_or_insert_default();
            }
            self.fail_queue();
            self.write_failure(&error);
            self.end_exec(args);
            self.finish(row, args, before, true, None);
            return Ok(());
        }
        self.current.admitted = true;
        let mut outcome = self.dispatch(&mut row, args, false);
        if matches!(outcome, Err(Stop::Command(CommandError::NeedsTransaction))) {
            self.flush_plain_writes()?;
            outcome = self.dispatch(&mut row, args, true);
        }
        // Flushing the plain writes may have truncated the output.
        let before = before.min(self.out.bytes.len());
        let failed = outcome.is_err();
        match outcome {
            // The command has started a pipeline, and gets its reply later.
            Ok(()) if !self.pipeline.is_empty() => {
                self.current.admitted = false;
                return Ok(());
            }
            Ok(()) => {}
            Err(Stop::Command(CommandError::Wait(wait))) => {
                self.out.bytes.truncate(before);
                return Err(Suspension::Service(wait));
            }
            Err(Stop::Session(wait)) => {
                self.out.bytes.truncate(before);
                return Err(Suspension::Session(wait));
            }
            Err(Stop::Command(error)) => {
                self.out.bytes.truncate(before);
                self.note_refused_select(args, &error);
                if let Some(code) = error.fault() {
                    self.record_fault(row, code);
                }
                match &error {
                    CommandError::Failed(error) if self.is_outcome_unknown(error) => {
                        self.close_without_reply(error);
                    }
                    _ => self.write_error(error),
                }
                self.end_exec(args);
            }
        }
        self.finish(row, args, before, failed, None);
        if self
            .plain_bytes()
            .is_some_and(|bytes| bytes > MAX_BATCH_BYTES)
        {
            // This command already has its reply. If the flush must wait, the next flush reports it.
            let _ = self.flush_plain_writes();
        }
        Ok(())
    }

    /// Discards the transaction and unwatches all keys.
    pub(crate) fn discard_transaction(&mut self) {
        self.multi.queue = None;
        self.connection.watched.clear();
        self.client.record_queued(-1);
    }

    /// Ends the transaction if the failed command is `EXEC`, so that the next command is not queued.
    fn end_exec(&mut self, args: Args<'_>) {
        if self.multi.queue.is_some() && args.get(0).eq_ignore_ascii_case(b"exec") {
            self.discard_transaction();
        }
    }

    /// Completes a `WAIT` after its delay.
    pub fn finish_wait(&mut self, reply: i64) {
        if let Some(row) = self.table.find(b"wait") {
            self.tally(calls_of(row, true, false));
            self.stats
                .counters
                .lock()
                .record(calls_of(row, true, false), None);
        }
        self.out.int(reply);
        self.replies += 1;
        self.current.admitted = false;
    }

    /// Accounts for a command whose reply begins at `before`. `ran_for` is its duration if the executor ran it.
    fn finish(
        &mut self,
        row: u16,
        args: Args<'_>,
        before: usize,
        failed: bool,
        ran_for: Option<Duration>,
    ) {
        self.current.admitted = false;
        self.current.wait_result = None;
        let was_blocked = self.current.blocked.take().is_some();
        if was_blocked {
            self.client.record_blocked(false);
        }
        let is_pushed = std::mem::take(&mut self.current.is_pushed);
        if self.out.bytes.get(before) == Some(&b'-') {
            self.stats
                .counters
                .lock()
                .record_error_reply(&self.out.bytes[before..]);
        }
        if self.client.db.load(Ordering::Relaxed) != self.db {
            self.client.db.store(self.db, Ordering::Relaxed);
        }
        self.client.record_watched(self.connection.watched.len());
        match self.reply_mode {
            ReplyMode::On => {}
            // Pushes are sent even when replies are off.
            ReplyMode::Off | ReplyMode::Skip if !is_pushed => {
                self.out.bytes.truncate(before);
            }
            ReplyMode::Off | ReplyMode::Skip => {}
            ReplyMode::SkipNext => {}
        }
        // Count only real replies, because a failed acknowledgement replaces each with an error.
        self.replies += u64::from(self.out.bytes.len() > before);
        self.reply_mode = match self.reply_mode {
            ReplyMode::SkipNext => ReplyMode::Skip,
            ReplyMode::Skip => ReplyMode::On,
            other => other,
        };
        let elapsed = ran_for.unwrap_or_else(|| {
            let before = self.stats.clock;
            self.start_clock().saturating_sub(before)
        });
        if let Some(command) = self.table.rows.get(usize::from(row)) {
            self.tally(calls_of(row, true, failed));
            // A command that was only queued is counted by `EXEC`.
            let has_run = self.current.has_begun || ran_for.is_some();
            if has_run || failed {
                let lookups = &mut self.context.lookups;
                let mut counters = self.stats.counters.lock();
                let is_tracked = has_run && self.shared.stats.tracks_latency();
                counters.record(
                    calls_of(row, has_run, failed),
                    is_tracked.then_some(elapsed),
                );
                if has_run && !is_tracked {
                    counters.add_time(row, elapsed);
                }
                counters.hits += std::mem::take(&mut lookups.hits);
                counters.misses += std::mem::take(&mut lookups.misses);
            }
            // Commands that were refused or only queued are not recorded. Nor are unknown ones, whose secrets cannot be
            // told from their other arguments.
            let is_run = || {
                command.accepts_arity(args.len())
                    && (self.multi.queue.is_none() || runs_in_multi(command))
                    && self.may_run(row)
            };
            if self.shared.monitors.any() && !was_blocked && is_run() {
                self.feed_monitors(command, args, failed);
            }
            let slow_log = &self.shared.slow_log;
            if elapsed.as_micros() >= u128::from(slow_log.threshold()) && is_run() {
                slow_log.add(&self.shared, &self.client, args, failed, elapsed);
            }
            if command.flags.writes && has_run && !failed {
                self.record_writes(command, args);
            }
            if self.caching.tracking.is_some() {
                self.caching.reads.registered.clear();
                self.reset_caching_override(command);
            }
        }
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
    fn tally(&mut self, new: CallStats) {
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

    fn dispatch(
        &mut self,
        row: &mut u16,
        args: Args<'_>,
        needs_transaction: bool,
    ) -> SessionResult {
        let Some(mut command) = self.table.rows.get(usize::from(*row)) else {
            self.fail_queue();
            return Err(unknown_command(args, self.shared.core.store().access().is_on()).into());
        };
        if !command.accepts_arity(args.len()) {
            if command.name == "exec" {
                self.discard_transaction();
                return Err(command_error(
                    "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command",
                ).into());
            }
            self.fail_queue();
            return Err(wrong_arity(command).into());
        }
        // Dispatch to the subcommand. The container itself handles only `HELP` and calls without a subcommand.
        if args.len() > 1 && command.exec_mode == ExecMode::Container {
            if let Some(sub) = self.table.find_sub(command.name, args.get(1)) {
                *row = sub;
                command = &self.table.rows[usize::from(sub)];
                if !command.accepts_arity(args.len()) {
                    self.fail_queue();
                    return Err(wrong_arity(command).into());
                }
            } else if !is_help(args) {
                self.fail_queue();
                return Err(unknown_subcommand(command, args.get(1)).into());
            }
        }
        self.client.record_command(*row);
        if self.multi.executed.is_some() || self.current.waiting.is_some() {
            // The command has already been submitted. Skip the checks, which could replace its replies with an error.
            return self.execute(*row, args, needs_transaction);
        }
        if !self.may_run(*row) && !self.asks_for_database_count(command, args) {
            let refused = self.refuse_command(*row);
            self.fail_queue();
            return Err(refused.into());
        }
        // A node that may serve may do everything, which saves looking at the command.
        let members = &self.shared.core.shards().members;
        if members.permit(Action::Serve).is_err()
            && let Some(Err(excluded)) = action_of(command).map(|action| members.permit(action))
        {
            self.fail_queue();
            return Err(excluded.into());
        }
        if self.out.proto == Proto::V2
            && self.subscriptions.any()
            && !allowed_while_subscribed(command)
        {
            return Err(command_error_with(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            )).into());
        }
        if self.client.is_monitor() && self.uses_data(command, args) {
            return Err(command_error("ERR Replica can't interact with the keyspace").into());
        }
        if self.login.has_refused_select {
            self.require_selected_database(command)?;
        }
        if self.shared.core.redis().is_full() {
            self.check_maxmemory(command)?;
        }
        if self.multi.queue.is_some() && !runs_in_multi(command) {
            return Ok(self.enqueue(*row, args)?);
        }
        if self.shared.relay.is_some() && command.name == "scan" {
            self.fetch_cursor(args)?;
        }
        self.execute(*row, args, needs_transaction)
    }

    /// Rejects commands that add data while the store exceeds `maxmemory`.
    #[cold]
    fn check_maxmemory(&mut self, command: &Command) -> CommandResult {
        let adds = |command: &Command| command.is("denyoom");
        let Some(queue) = &mut self.multi.queue else {
            return if adds(command) {
                Err(OUT_OF_MEMORY)
            } else {
                Ok(())
            };
        };
        if command.name == "exec" {
            let mut rows = queue.commands.rows();
            if !rows.any(|(row, _)| adds(&self.table.rows[usize::from(row)])) {
                return Ok(());
            }
            drop(rows);
            self.discard_transaction();
            return Err(command_error(
                "EXECABORT Transaction discarded because of: OOM command not allowed when used memory > 'maxmemory'.",
            ));
        }
        if runs_in_multi(command) {
            return Ok(());
        }
        queue.failed = true;
        Err(OUT_OF_MEMORY)
    }

    /// Runs a command whose arity has been checked. `needs_transaction` is set if a blind write must read first,
    /// or a read must write, which sends it to the executor.
    fn execute(&mut self, row: u16, args: Args<'_>, needs_transaction: bool) -> SessionResult {
        let command = &self.table.rows[usize::from(row)];
        self.notify_flags = self.notify_flags_now();
        self.current.has_begun = true;
        if self.service().store().needs_read_barrier() {
            self.expired_fields.upkeep = if self.consistency.stale {
                Upkeep::Skipped
            } else {
                Upkeep::Allowed
            };
            self.look_up_namespace();
            if self.caching.tracking.is_some() && self.service().store().is_sharded() {
                self.record_reads(command, args)?;
            }
            let reads = matches!(command.exec_mode, ExecMode::Read | ExecMode::BlockingPool);
            if reads && self.current.blocked.is_none() && !self.prepare_read(row, args)? {
                return Ok(());
            }
        }
        if self.caching.tracking.is_some() {
            self.record_reads(command, args)?;
        }
        match command.exec_mode {
            _ if command.flags.blocks => blocked::run(self, row, args),
            ExecMode::Direct | ExecMode::Container => self.run_row(command, args),
            ExecMode::Blind if !needs_transaction => self.run_row(command, args),
            // The read has met expired fields, which it must delete.
            ExecMode::Read | ExecMode::BlockingPool if needs_transaction => {
                self.pipeline.push(row, args);
                Ok(())
            }
            ExecMode::Read => match self.run_row(command, args) {
                Err(Stop::Command(CommandError::Fenced(_))) => {
                    self.pipeline.push(row, args);
                    Ok(())
                }
                done => done,
            },
            ExecMode::BlockingPool => {
                self.need_acked()?;
                self.need_blocking_pool()?;
                self.run_row(command, args)
            }
            ExecMode::Modify | ExecMode::Blind | ExecMode::RangeWrite => {
                self.pipeline.push(row, args);
                Ok(())
            }
        }
    }

    /// Calls the handler of a command.
    #[inline]
    pub fn run_row(&mut self, command: &Command, args: Args<'_>) -> SessionResult {
        match command.run {
            CommandHandler::Session(run) => run(self, args),
            CommandHandler::Channels(_, run) => {
                self.check_channels(command, args)?;
                run(self, args)
            }
            CommandHandler::Data(run) => Ok(self.context.run(run, command, args)?),
        }
    }

    // ---- pipelined plain writes -----------------------------------------------------------------

    /// Submits the pending batch of plain writes.
    ///
    /// # Errors
    /// The batch must wait, and is kept. Other failures become the replies of its commands.
    #[inline]
    pub fn flush_plain_writes(&mut self) -> Result<(), Wait> {
        match self.plain_bytes() {
            None => Ok(()),
            Some(bytes) => self.flush_plain(bytes),
        }
    }

    fn flush_plain(&mut self, bytes: usize) -> Result<(), Wait> {
        if bytes > INLINE_WRITE_BYTES && !self.may_block {
            return Err(Wait::BlockingPool);
        }
        // In a cluster two writes in flight can be reordered, so wait for the previous one.
        if !self.are_writes_visible() {
            return Err(Wait::Ack);
        }
        if self.is_plain_reserved() {
            return Err(Wait::Reservation);
        }
        self.submit_plain()
    }

    // ---- acknowledgements -----------------------------------------------------------------------

    /// Publishes pending events. Call this once the writes that caused them are acknowledged.
    pub fn acked(&mut self) {
        if self.has_events() {
            let mut events = self.take_events();
            let reads = events.extract_if(.., |event| event.class == notify::READ);
            self.caching.script_reads.extend(reads);
            // Each node answers in order, so the last answers cover the earlier ones.
            self.relayed = self.shared.publish_events(&events).or(self.relayed.take());
        }
    }

    /// Waits for the acknowledgement of the writes that the buffered replies depend on.
    pub async fn settle(&mut self) {
        let Some(ticket) = self.take_ticket() else {
            return;
        };
        let is_local = matches!(ticket, Ticket::Local(_));
        if is_local && !ticket.is_acked() {
            // Let other ready connections submit their writes, so that they share the fsync.
            tokio::task::yield_now().await;
        }
        let outcome = ticket.acked().await;
        // The wait counts toward the client's latency, but not toward any command's time.
        self.start_clock();
        let commit = outcome.and_then(|WriteOutcome { index, commit }| {
            self.consistency.written = self
                .consistency
                .written
                .max(Some(index).filter(|_| !is_local));
            if !is_local && index == 0 {
                self.record_unindexed_write();
            }
            commit
        });
        let keys = std::mem::take(&mut self.caching.writes.plain_keys);
        let keys = self.service().store().is_sharded().then_some(keys);
        match commit {
            // Record the write for `NOLOOP`. A local write was already recorded when it was submitted.
            Ok(commit) => drop(
                self.connection
                    .recent_writes
                    .as_ref()
                    .filter(|_| !is_local)
                    .inspect(|recent_writes| recent_writes.record_keys(commit, keys)),
            ),
            // The error is not true of later commands, so they must not get it as their reply.
            Err(error)
                if !is_local
                    && (self.is_outcome_unknown(&error) || self.has_run_since_submit()) =>
            {
                self.forget_unacked();
                self.close_without_reply(&error);
            }
            Err(error) => {
                self.ack_failed(&error);
                // A failed WAL rejects all later writes. In a cluster the next write may succeed.
                self.closing |= is_local;
            }
        }
    }

    /// Whether the outcome of a write is unknown because the leader failed. The connection then closes without a reply:
    /// Redis clients take an error reply as a definite failure, but treat a lost connection as an unknown outcome.
    fn is_outcome_unknown(&self, error: &Error) -> bool {
        error.code == Code::OutcomeUnknown && self.service().store().needs_read_barrier()
    }

    fn close_without_reply(&mut self, error: &Error) {
        error.log("connection ended");
        self.closing = true;
    }

    // ---- read barriers --------------------------------------------------------------------------

    /// Records that new input arrived. An earlier read barrier does not cover it.
    pub fn received(&mut self) {
        self.consistency.has_read_barrier = false;
        self.caching.reads.has_caught_up = false;
        self.reset_work();
    }

    /// The arguments for the read barrier: whether stale reads are allowed, and the log index that must be applied.
    pub fn read_point(&self) -> (bool, Option<u64>) {
        (
            self.consistency.stale && !self.consistency.has_unindexed_write,
            self.consistency.written,
        )
    }

    /// Log index of this connection's last write.
    pub fn written(&self) -> Option<u64> {
        self.consistency.written
    }

    /// Records the outcome of a read barrier.
    pub fn barrier_done(&mut self, outcome: Result<(), Error>) {
        self.consistency.has_read_barrier = outcome.is_ok();
        self.consistency.has_unindexed_write &= outcome.is_err();
        self.consistency.barrier_error = outcome.err();
    }

    /// Requires a read barrier, unless this node has passed one and has applied the connection's writes.
    pub fn require_barrier(&mut self) -> CommandResult {
        if !self.service().store().needs_read_barrier() {
            return Ok(());
        }
        if let Some(error) = self.consistency.barrier_error.take() {
            return Err(error.into());
        }
        self.need_acked()?;
        let sees_own_writes = self
            .consistency
            .written
            .is_none_or(|at| self.service().store().has_applied(at));
        if self.consistency.has_read_barrier && sees_own_writes {
            return Ok(());
        }
        Err(Wait::ReadBarrier.into())
    }

    /// Whether `args` is a blocking command.
    pub fn may_block(&self, args: Args<'_>) -> bool {
        let row = self.table.find(args.get(0));
        row.is_some_and(|row| self.table.rows[usize::from(row)].flags.blocks)
    }

    // ---- reading ahead --------------------------------------------------------------------------

    /// Before a `GET` runs, prefetches its key together with those of the `GET`s that follow in `rest`, the remaining
    /// input. Does nothing if that would not help, or would change the results.
    ///
    /// # Errors
    /// A key is not in memory, and this thread must not wait for it.
    pub fn prefetch_gets(&mut self, args: Args<'_>, rest: &[u8]) -> Result<(), Wait> {
        let is_plain = self.multi.queue.is_none()
            && self.pipeline.is_empty()
            && !self.service().store().needs_read_barrier()
            // Tracking must register a key before it is read.
            && self.caching.tracking.is_none()
            && self.can_prefetch();
        if !is_plain || args.len() != 2 {
            return Ok(());
        }
        let mut keys = Vec::with_capacity(MAX_KEYS);
        keys.push(args.get(1));
        peek_get_keys(rest, MAX_KEYS, &mut keys);
        self.prefetch(&keys)
    }

    // ---- transactions ---------------------------------------------------------------------------

    fn enqueue(&mut self, row: u16, args: Args<'_>) -> Result<(), CommandError> {
        let max = self.shared.max_request;
        let command = &self.table.rows[usize::from(row)];
        if command.flags.is_open && args.len() > 2 && self.shared.core.store().access().is_on() {
            self.fail_queue();
            return Err(command_error(
                "ERR cannot authenticate inside a transaction",
            ));
        }
        if command.name == "save" {
            self.fail_queue();
            return Err(command_error(
                "ERR Command not allowed inside a transaction",
            ));
        }
        if let Err(refused) = self.check_channels(command, args) {
            self.fail_queue();
            return Err(refused);
        }
        if self.ns.is_limited() {
            let mut uses = command.uses(args);
            if let Err(refused) = uses.try_for_each(|(right, key)| self.ns.need(right, key)) {
                self.fail_queue();
                return Err(refused.into());
            }
        }
        if let Some(queue) = &mut self.multi.queue {
            if let Err(error) = queue.add(&self.shared.core, row, args, max) {
                queue.failed = true;
                return Err(error);
            }
            self.client.record_queued(queue.len() as i64);
        }
        self.out.simple("QUEUED");
        Ok(())
    }

    fn fail_queue(&mut self) {
        if let Some(queue) = &mut self.multi.queue {
            queue.failed = true;
        }
    }
}

/// The counts of one call.
#[inline]
fn calls_of(row: u16, has_run: bool, failed: bool) -> CallStats {
    CallStats {
        row,
        ok: u32::from(has_run && !failed),
        bad: u32::from(has_run && failed),
        refused: u32::from(!has_run),
    }
}

fn allowed_while_subscribed(command: &Command) -> bool {
    matches!(
        command.name,
        "ping"
            | "subscribe"
            | "unsubscribe"
            | "psubscribe"
            | "punsubscribe"
            | "ssubscribe"
            | "sunsubscribe"
            | "quit"
            | "reset"
    )
}

fn runs_in_multi(command: &Command) -> bool {
    matches!(
        command.name,
        "exec" | "discard" | "multi" | "watch" | "quit" | "reset"
    )
}

/// What a command asks of the node. `None` if it only diagnoses the node, or concerns the connection.
fn action_of(command: &Command) -> Option<Action> {
    match command.name.split('|').next() {
        Some("auth" | "hello" | "quit" | "reset" | "discard" | "info" | "command") => None,
        Some("client" | "config" | "slowlog") => Some(Action::Administer),
        _ => Some(Action::Serve),
    }
}

/// Whether `args` invoke the `HELP` subcommand, which the container handles itself.
pub(crate) fn is_help(args: Args<'_>) -> bool {
    args.len() == 2 && args.get(1).eq_ignore_ascii_case(b"help")
}

/// The error that some containers return for too many arguments.
pub(crate) fn bad_subcommand(container: &str, args: Args<'_>) -> CommandError {
    let name = String::from_utf8_lossy(args.get(1)).into_owned();
    command_error_with(format!(
        "ERR unknown subcommand or wrong number of arguments for '{name}'. Try {container} HELP."
    ))
}

fn unknown_command(args: Args<'_>, has_users: bool) -> CommandError {
    let shown = |bytes: &[u8], max: usize| {
        String::from_utf8_lossy(bytes.get(..max).unwrap_or(bytes)).into_owned()
    };
    let mut args = redact::unknown_command_args(args, has_users);
    let name = args.next().unwrap_or_default();
    let mut list = String::new();
    for arg in args {
        if list.len() >= 128 {
            break;
        }
        list.push_str(&format!("'{}' ", shown(arg, 128 - list.len())));
    }
    command_error_with(format!(
        "ERR unknown command '{}', with args beginning with: {list}",
        shown(name, 128)
    ))
}

fn unknown_subcommand(command: &Command, name: &[u8]) -> CommandError {
    if name.eq_ignore_ascii_case(b"help") {
        return command_error_with(format!(
            "ERR wrong number of arguments for '{}|help' command",
            command.name
        ));
    }
    let shown = String::from_utf8_lossy(name.get(..128).unwrap_or(name)).into_owned();
    command_error_with(format!(
        "ERR unknown subcommand '{shown}'. Try {} HELP.",
        command.name.to_uppercase()
    ))
}

fn wrong_arity(command: &Command) -> CommandError {
    command_error_with(format!(
        "ERR wrong number of arguments for '{}' command",
        command.name
    ))
}
