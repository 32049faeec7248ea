//! The state of a connection, and command dispatch.
//!
//! [`Session::step`] runs one command to completion and writes its reply to `Context::out`. It never awaits. If the
//! command has to wait, `step` returns a [`Suspension`] without side effects, and the connection calls it again with
//! the same command afterwards.
//!
//! [`firn_service::redis`] implements the data commands. Reads run here. Writes, and what follows them, join the
//! connection's request (`joining`), and get their replies from its outcome (`replies`).
//!
//! A standalone server knows that outcome before the sync. The connection then holds the replies until the sync has
//! ended, and closes without them if it fails.

mod caching;
mod caller;
mod hooks;
mod joining;
pub(crate) mod nodes;
mod outcomes;
mod refusals;
pub(crate) mod replies;
mod requests;
mod sharded;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::cancellation::Cancellation;
use firn_service::access::rate_limit;
use firn_service::budget::{self, Charge};
use firn_service::error::Error;
use firn_service::pool::try_inline;
use firn_service::redis::context::CallStats;
pub use firn_service::redis::error::{
    CommandError, CommandResult, NOT_AN_INTEGER, OUT_OF_MEMORY, SYNTAX, Wait, command_error,
    command_error_with, read_or_stop,
};
use firn_service::redis::event::{Event, notify};
use firn_service::redis::multi_get::MAX_KEYS;
use firn_service::redis::reply::Proto;
use firn_service::redis::spec::ExecMode;
use firn_service::redis::table::COMMANDS;
use firn_service::redis::{CommandRequest, CommandResponse, Context};
use firn_service::restrictions::Action;
use firn_service::store::ticket::Ticket;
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
use crate::request::Request;
use crate::shared::Shared;
use crate::stats::ThreadCounters;
use crate::tracking::options::TrackingOptions;
use crate::tracking::reads::Reads;
use crate::tracking::writes::Writes;
use crate::wait::{SessionResult, SessionWait, Stop, Suspension, WaitResult};

/// The result of a request.
pub(crate) type CallResult = Result<CommandResponse, CommandError>;

/// The state of the current command's request to the executor.
#[derive(Debug)]
enum PendingCall {
    New(Arc<CommandRequest>),
    Running,
    Done(Box<CallResult>),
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

impl ReplyMode {
    /// The mode for the next command.
    #[inline]
    fn next(self) -> Self {
        match self {
            Self::SkipNext => Self::Skip,
            Self::Skip => Self::On,
            other => other,
        }
    }
}

/// The state of a connection.
#[derive(Debug, derive_more::Deref, derive_more::DerefMut)]
pub struct Session {
    #[deref]
    #[deref_mut]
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
    pub(crate) charges: Charges,
    /// Whether to close the connection after sending the replies.
    pub closing: bool,
    /// The connection's cancellation. Once it is cancelled, no further command starts.
    pub(crate) cancellation: Cancellation,
    /// The commands that have no reply yet.
    pub(crate) request: Request,
    pub(crate) refused: Refused,
    /// In a sharded store: the number of responses until the connection's `GET`s may use a multi-get again. Until then
    /// they go to one shard after another.
    multi_get_backoff: usize,
    /// Whether the last command was a scan on the event loop.
    pub(crate) has_scanned: bool,
    /// Whether the server is a node of a cluster.
    pub(crate) is_node: bool,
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
    route: Route,
    /// Whether the command is a `GET` that starts a multi-get with the following ones, even if this shard owns its key.
    begins_multi_get: bool,
    /// Whether the output of the current command is a push instead of a reply.
    pub is_pushed: bool,
    /// The request to the executor for the current command, which is `EXEC` or may block.
    waiting: Option<PendingCall>,
    /// Set while the current command is blocked.
    pub blocked: Option<Blocked>,
    /// The result of the command's last wait, which the command takes when it runs again.
    pub(crate) wait_result: Option<WaitResult>,
}

/// How the current command gets its reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Route {
    /// The command has written its reply itself.
    #[default]
    Here,
    /// The command has added to the plain batch, and gets its reply from the outcome of that batch.
    Plain,
    /// The command runs later, as a part of the connection's request.
    Deferred,
}

/// Records that a command which sets the connection's state was refused, so that the commands that depend on it are
/// refused too.
#[derive(Debug, Default)]
pub(crate) struct Refused {
    /// A `SELECT` was refused. Cleared when a `SELECT` succeeds.
    select: bool,
    /// A `MULTI` was refused. Cleared by `EXEC` or `DISCARD`.
    multi: bool,
    /// A `WATCH` has failed. Cleared when its keys would have been unwatched.
    pub(crate) watch: bool,
}

/// The state of `MULTI` and `EXEC`.
#[derive(Debug, Default)]
pub struct Multi {
    /// The commands queued since `MULTI`.
    pub queue: Option<Queue>,
    /// Set while `EXEC` waits to run connection or server commands after its commit.
    pub executed: Option<Executed>,
    /// Whether `EXEC` is currently running one of its queued connection or server commands.
    pub is_in_exec: bool,
    /// Inside `EXEC`: the time of the transaction, in Unix microseconds.
    pub(crate) time_micros: Option<u64>,
    /// Inside `EXEC`, on a node: the number of receivers that the current `PUBLISH` had.
    pub(crate) receivers: usize,
    /// Inside `EXEC`: for each remaining connection or server command, the events that must be published after that
    /// command's message.
    pub(crate) later_events: VecDeque<Vec<Event>>,
}

/// The memory charges for the subscriptions, tracking prefixes and watched keys of a connection.
#[derive(Debug)]
pub(crate) struct Charges {
    pub(crate) subscriptions: Charge,
    pub(crate) prefixes: Charge,
    pub(crate) watched_keys: Charge,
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
}

/// What the connection's next read must see.
#[derive(Debug, Default)]
pub struct Consistency {
    /// Whether this node has passed a read barrier since the last input arrived.
    has_read_barrier: bool,
    /// The error of a failed read barrier.
    barrier_error: Option<Error>,
    /// Why this node could not confirm its users for the last input. Its further commands do not wait again.
    users_error: Option<Error>,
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
    /// The keys that this tracking client's scripts have read, and that are not registered yet.
    script_reads: Vec<Event>,
}

/// The timer and the counters of commands.
#[derive(Debug)]
pub struct CommandStats {
    /// When the last command ended.
    clock: Duration,
    /// Call counts that have not been added to the metrics yet.
    pub counts: Vec<CallStats>,
    /// The failed calls in `counts` for which the server is responsible, each as its table row and its error code.
    faults: Vec<(u16, Code)>,
    /// Time since the commands were received that does not count as latency, such as a wait that the client asked for.
    excluded: Duration,
    /// The counters of `INFO` for this connection's thread.
    pub counters: Arc<ThreadCounters>,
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
        let budget = service.store().budget();
        let mut session = Self {
            charges: Charges {
                subscriptions: budget.charge(budget::Table::Subscriptions),
                prefixes: budget.charge(budget::Table::Subscriptions),
                watched_keys: budget.charge(budget::Table::WatchedKeys),
            },
            stats: CommandStats {
                clock: service.store().clock().monotonic(),
                counts: Vec::new(),
                faults: Vec::new(),
                excluded: Duration::ZERO,
                counters,
            },
            is_node: service.store().is_node(),
            context: Context::new(service, &COMMANDS),
            shared,
            client,
            table,
            reply_mode: ReplyMode::On,
            subscriptions: Subscriptions::default(),
            closing: false,
            cancellation: Cancellation::current(),
            request: Request::default(),
            refused: Refused::default(),
            multi_get_backoff: 0,
            has_scanned: false,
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
        // Subcommands have rows named `container|name`, which clients must not invoke directly.
        let row = self
            .table
            .find(args.get(0))
            .filter(|_| !args.get(0).contains(&b'|'));
        let command = row.map(|row| &self.table.rows[usize::from(row)]);
        if !self.request.is_empty() {
            let may_follow = match command {
                Some(command) => self.may_follow(command, args),
                None => self.may_extend_pipeline(args) && !self.request.is_silent,
            };
            if !may_follow {
                self.submit()?;
            }
        }
        if self.is_login_outdated() {
            self.submit()?;
            self.refresh_caller();
        }
        // Close a revoked connection, unless it still has to send the replies of a committed transaction.
        if let Some(reason) = self.login.revoked.filter(|_| self.multi.executed.is_none()) {
            self.submit()?;
            self.closing = true;
            self.current.blocked = None;
            self.out.error(reason);
            return Ok(());
        }
        if self.shared.pause.is_on()
            && let Some(row) = row
            && let Some(pause) = self.pause_before(row, args)
        {
            self.submit()?;
            return Err(SessionWait::Pause(pause).into());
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
        let Err(stop) = self.dispatch(&mut row, args) else {
            self.finish(row, args, before, false);
            return Ok(());
        };
        self.out.bytes.truncate(before);
        match stop {
            Stop::Command(CommandError::Wait(wait)) => Err(wait.into()),
            Stop::Wait(wait) => Err(wait),
            Stop::Command(error) => {
                self.current.begins_multi_get = false;
                self.fail_dependents(row, args, &error);
                self.fail(row, error);
                self.finish(row, args, before, true);
                Ok(())
            }
        }
    }

    /// Writes the error reply of a command, unless its outcome is unknown.
    #[cold]
    fn fail(&mut self, row: u16, error: CommandError) {
        if let Some(code) = error.fault() {
            self.record_fault(row, code);
        }
        if error.is_outcome_unknown() {
            self.close_without_reply(&error);
        } else {
            self.write_error(error);
        }
    }

    /// Discards the transaction and unwatches all keys.
    pub(crate) fn discard_transaction(&mut self) {
        self.multi.queue = None;
        self.connection.watched.clear();
        self.charges.watched_keys.clear();
        self.refused.watch = false;
        self.client.record_queued(-1);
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
        if !self.is_silent() {
            self.out.int(reply);
        }
        self.reply_mode = self.reply_mode.next();
        self.replies += 1;
        self.current.admitted = false;
    }

    /// Ends the current command. If it has written a reply, that reply begins at offset `before` of the buffer.
    #[inline]
    fn finish(&mut self, row: u16, args: Args<'_>, before: usize, has_failed: bool) {
        self.current.admitted = false;
        let route = std::mem::take(&mut self.current.route);
        let mut was_blocked = false;
        if route == Route::Here {
            self.current.wait_result = None;
            was_blocked = self.current.blocked.take().is_some();
            if was_blocked {
                self.client.record_blocked(false);
            }
            self.finish_reply(before);
        } else {
            self.request.is_silent = self.is_silent();
        }
        self.reply_mode = self.reply_mode.next();
        if route == Route::Deferred {
            return;
        }
        let started_at = self.stats.clock;
        let elapsed = self.start_clock().saturating_sub(started_at);
        let Some(command) = self.table.rows.get(usize::from(row)) else {
            return;
        };
        if route == Route::Here {
            self.tally(calls_of(row, true, has_failed));
        }
        if self.refused.any() && !has_failed {
            self.end_refusals(command);
        }
        // Do not count a command that was only queued, because `EXEC` counts it. Do not show a blocked command to
        // monitors, because they saw it when it began.
        if self.current.has_begun || has_failed {
            let calls = calls_of(row, self.current.has_begun, has_failed);
            self.account(calls, args, elapsed, !was_blocked);
        }
    }

    /// Handles the reply that begins at offset `before`. Drops it if replies are off, and moves it into the request if
    /// earlier commands still wait for their replies.
    #[inline]
    fn finish_reply(&mut self, before: usize) {
        self.count_error_reply(before);
        if self.client.db.load(Ordering::Relaxed) != self.db {
            self.client.db.store(self.db, Ordering::Relaxed);
        }
        self.client.record_watched(self.connection.watched.len());
        // Pushes are sent even when replies are off.
        let is_pushed = std::mem::take(&mut self.current.is_pushed);
        if self.is_silent() && !is_pushed {
            self.out.bytes.truncate(before);
        } else if !self.request.is_empty() {
            self.request.add_ready(&self.context.out.bytes[before..]);
            self.out.bytes.truncate(before);
        }
        self.replies += 1;
    }

    /// Counts the current command against the rate limit, once.
    #[inline]
    fn admit(&mut self, row: u16, args: Args<'_>) -> CommandResult {
        let was_admitted = std::mem::replace(&mut self.current.admitted, true);
        if !was_admitted
            && let Some(client) = &self.login.rate_limit_key
            && let Err(error) = self.shared.core.admit(client)
        {
            let command = self.table.rows.get(usize::from(row));
            if !command.is_some_and(|command| self.is_always_accepted(command, args)) {
                self.fail_queue();
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Checks and runs a command. `row` becomes that of its subcommand.
    fn dispatch(&mut self, row: &mut u16, args: Args<'_>) -> SessionResult {
        // The container itself handles only `HELP` and calls without a subcommand.
        if let Some(container) = self.table.rows.get(usize::from(*row))
            && container.exec_mode == ExecMode::Container
            && let Some(sub) = self.table.find_sub(container.name, args.get(1))
        {
            *row = sub;
        }
        let is_first_run = !self.current.admitted;
        self.admit(*row, args)?;
        let Some(command) = self.table.rows.get(usize::from(*row)) else {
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
        if command.exec_mode == ExecMode::Container && args.len() > 1 && !is_help(args) {
            self.fail_queue();
            return Err(unknown_subcommand(command, args.get(1)).into());
        }
        self.client.record_command(*row);
        if self.multi.executed.is_some() || self.current.waiting.is_some() {
            // The command has already been submitted. Skip the checks, which could replace its replies with an error.
            return self.execute(*row, args);
        }
        if self.is_node && (self.current.wait_result.is_some() || !self.store().has_recent_users())
        {
            self.confirm_users(command, args, is_first_run)?;
        }
        if !self.may_run(*row) && !self.asks_for_database_count(command, args) {
            let refused = self.refuse_command(*row);
            self.fail_queue();
            return Err(refused.into());
        }
        // Fast path: a node that may serve data may also do everything else, so the command need not be examined.
        let members = &self.shared.core.shards().members;
        if members.permit(Action::Serve).is_err()
            && let Some(Err(excluded)) = action_of(command).map(|action| members.permit(action))
            && !self.is_always_accepted(command, args)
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
        if self.refused.any() {
            self.require_requested_state(command)?;
        }
        if self.shared.core.kv().is_full() {
            self.check_maxmemory(command)?;
        }
        if self.multi.queue.is_some() && !runs_in_multi(command) {
            return Ok(self.enqueue(*row, args)?);
        }
        if self.shared.relay.is_some() && command.name == "scan" {
            self.fetch_cursor(args)?;
        }
        self.execute(*row, args)
    }

    /// Rejects commands that add data while the store exceeds `maxmemory`.
    #[cold]
    fn check_maxmemory(&mut self, command: &Command) -> CommandResult {
        let adds = |command: &Command| command.flags.adds_data;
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

    /// Brings the context up to date for the next command.
    #[inline]
    fn prepare_command(&mut self) {
        self.notify_flags = self.notify_flags_now();
        if self.is_node {
            self.expired_fields.upkeep = if self.consistency.stale {
                Upkeep::Skipped
            } else {
                Upkeep::Allowed
            };
            self.look_up_namespace();
        }
    }

    /// Runs a command that has passed all checks, or adds it to the request.
    #[inline]
    fn execute(&mut self, row: u16, args: Args<'_>) -> SessionResult {
        let command = &self.table.rows[usize::from(row)];
        self.current.has_begun = true;
        if self.request.is_pipeline() && matches!(command.run, CommandHandler::Data(_)) {
            self.add_step(|pipeline| pipeline.push(row, args));
            return Ok(());
        }
        self.prepare_command();
        match command.exec_mode {
            _ if command.flags.blocks => {
                self.prepare_access(command, args)?;
                return blocked::run(self, row, args);
            }
            ExecMode::Direct | ExecMode::Container => {
                self.prepare_access(command, args)?;
                return self.run_row(command, args);
            }
            ExecMode::Blind => match self.run_row(command, args) {
                Ok(()) => {
                    self.add_plain(row, args);
                    return Ok(());
                }
                Err(Stop::Command(CommandError::NeedsTransaction)) => {
                    if !self.request.is_empty() && !self.may_extend_pipeline(args) {
                        return Err(Stop::Wait(Suspension::Request));
                    }
                }
                failed => return failed,
            },
            ExecMode::Read | ExecMode::BlockingPool => {
                if self.request.is_empty() && self.read_here(command, args)? {
                    return Ok(());
                }
            }
            ExecMode::Modify | ExecMode::RangeWrite => {
                self.prepare_access(command, args)?;
            }
        }
        self.add_step(|pipeline| pipeline.push(row, args));
        Ok(())
    }

    /// Waits for the read barrier and registers the tracked keys, if the command needs that. Returns `false` if the
    /// command reads keys of other shards.
    #[inline]
    fn prepare_access(&mut self, command: &Command, args: Args<'_>) -> Result<bool, Stop> {
        if self.is_node {
            if self.caching.tracking.is_some() && self.store().is_sharded() {
                self.record_reads(command, args)?;
            }
            let reads = matches!(command.exec_mode, ExecMode::Read | ExecMode::BlockingPool);
            if reads && self.current.blocked.is_none() && !self.prepare_read(command, args)? {
                return Ok(false);
            }
        }
        if self.caching.tracking.is_some() {
            self.record_reads(command, args)?;
        }
        Ok(true)
    }

    /// Runs a read on the connection. Returns `false` if the executor must run it instead, because it has found expired
    /// data, a lock or keys of another shard.
    #[inline]
    fn read_here(&mut self, command: &Command, args: Args<'_>) -> Result<bool, Stop> {
        if !self.prepare_access(command, args)? {
            return Ok(false);
        }
        if command.exec_mode == ExecMode::BlockingPool {
            self.require_acked()?;
        }
        let ran = if command.exec_mode == ExecMode::BlockingPool && !self.may_block {
            self.scan_inline(command, args)
        } else {
            self.run_row(command, args)
        };
        match ran {
            Ok(()) => Ok(true),
            Err(Stop::Command(CommandError::NeedsTransaction | CommandError::Fenced(_)))
                if matches!(command.run, CommandHandler::Data(_)) =>
            {
                Ok(false)
            }
            Err(stop) => Err(stop),
        }
    }

    /// Tries to run a scan of keys on the event loop. If the scan is long or needs the disk, it is rolled back, and
    /// restarts on the blocking pool.
    fn scan_inline(&mut self, command: &Command, args: Args<'_>) -> SessionResult {
        if matches!(command.run, CommandHandler::Data(_))
            && matches!(command.group, "generic" | "firn")
        {
            let reply_at = self.out.bytes.len();
            self.has_scanned = true;
            match try_inline(|| self.run_row(command, args)) {
                Err(_) | Ok(Err(Stop::Command(CommandError::Wait(Wait::Disk)))) => {
                    self.out.bytes.truncate(reply_at)
                }
                Ok(ran) => return ran,
            }
        }
        Ok(self.require_blocking_pool()?)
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

    // ---- acknowledgements -----------------------------------------------------------------------

    /// Publishes pending events. Call this once the writes that caused them are acknowledged.
    pub fn acked(&mut self) {
        if self.has_events() {
            let mut events = self.take_events();
            let reads = events.extract_if(.., |event| event.class == notify::READ);
            self.caching.script_reads.extend(reads);
            // Keep only the latest answers. Each node answers in order, so waiting for these also covers all earlier
            // events.
            self.relayed = self.shared.publish_events(&events).or(self.relayed.take());
        }
    }

    /// When the connection ends: publishes the pending events as soon as their writes are acknowledged.
    pub(crate) fn publish_last_events(&mut self) {
        if !self.has_events() {
            return;
        }
        let Some(unsynced) = self.take_unsynced() else {
            return self.acked();
        };
        let mut events = self.take_events();
        let shared = Arc::clone(&self.shared);
        unsynced.ticket.on_ack(Box::new(move |synced| {
            if synced.is_err() {
                events.truncate(unsynced.earlier_events);
            }
            shared.publish_events(&events);
        }));
    }

    /// Waits for the sync that the buffered replies depend on.
    pub async fn settle(&mut self) {
        let Some(unsynced) = self.take_unsynced() else {
            return;
        };
        let synced = Ticket::Local(unsynced.ticket).acked().await;
        // The wait counts toward the client's latency, but not toward any command's time.
        self.start_clock();
        if let Err(error) = synced {
            self.out.bytes.truncate(unsynced.earlier_reply_bytes);
            self.truncate_events(unsynced.earlier_events);
            self.count_writes_as_unknown();
            self.close_without_reply(&error.into());
        }
    }

    /// Closes the connection without a reply, for a command whose outcome is unknown. Redis clients take an error reply
    /// as a definite failure, but treat a lost connection as an unknown outcome.
    #[cold]
    fn close_without_reply(&mut self, error: &CommandError) {
        if let CommandError::Failed(error) = error {
            error.log("connection ended");
        }
        self.start_clock();
        self.closing = true;
    }

    // ---- read barriers --------------------------------------------------------------------------

    /// Records that new input arrived. An earlier read barrier does not cover it.
    pub fn received(&mut self) {
        self.consistency.has_read_barrier = false;
        self.consistency.users_error = None;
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
    pub fn require_barrier(&mut self) -> SessionResult {
        if !self.service().store().needs_read_barrier() {
            return Ok(());
        }
        if let Some(error) = self.consistency.barrier_error.take() {
            return Err(error.into());
        }
        let sees_own_writes = self
            .consistency
            .written
            .is_none_or(|at| self.service().store().has_applied(at));
        if self.consistency.has_read_barrier && sees_own_writes {
            return Ok(());
        }
        Err(Stop::Wait(Suspension::ReadBarrier))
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
        if self.is_node {
            self.current.begins_multi_get = self.are_gets_alternating(rest);
            return Ok(());
        }
        let is_plain = self.multi.queue.is_none()
            && self.request.is_empty()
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

/// The action that the node must be permitted to take in order to run a command. `None` if the command only diagnoses
/// the node, or only concerns the connection.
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
