//! What a connection is in the middle of, and how its commands run.
//!
//! [`Session::step`] runs one command to its end and writes its reply into [`Context::out`]; nothing
//! in it awaits. Where waiting is due it returns a [`Hold`], having done nothing, and the connection
//! calls it again with the same command afterwards.
//!
//! What commands on data mean is the service's ([`firn_service::data`]). Here is how a connection has many of them on
//! their way: plain writes that follow each other are one batch, submitted before anything else runs; each submission
//! gives a ticket, and the connection waits for the last one before any reply leaves. If that fails, every reply since
//! the first write that was not acknowledged becomes an error, and the connection ends.
//!
//! **On a node of a cluster** commands that read and decide are a [`Call`], which the service does where the cluster is
//! led; the connection waits for its outcome.

mod around;
mod caller;

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_service::access::{Credentials, rate};
use firn_service::data::ahead::MOST;
use firn_service::data::command::How;
use firn_service::data::context::Ran;
use firn_service::data::event::notify;
use firn_service::data::reply::Proto;
use firn_service::data::table::COMMANDS;
use firn_service::data::{Answer, Call, Context, Program, Verdict, Watched};
use firn_service::error::Error;
use firn_service::locks::stripe_of;
use firn_service::txn::Placed;
use firn_service::{Caller, INLINE_WRITE_BYTES};

use crate::resp::blocked::{self, Blocked};
use crate::resp::command::{Allowed, Command, Run, Table};
use crate::resp::hub::Subscriptions;
use crate::resp::mailbox::Client;
use crate::resp::monitor::redact;
use crate::resp::parse::{Args, gets_ahead};
use crate::resp::queue::{Executed, Queue};
use crate::resp::shared::{Count, Shared};
use crate::resp::tracking::wish::Wish;

pub use firn_service::data::stop::{
    Done, Hold, NOT_AN_INTEGER, SYNTAX, Stop, TOO_FULL, refuse, refuse_with,
};

/// A run of plain writes is submitted when it has so many bytes.
const RUN_BYTES: usize = 96 << 10;
/// What changes a collection takes about as long as so many reads, where all is in memory.
const READS_OF_OTHERS: u32 = 4;
/// Replies from so many bytes on take longer than reading a key.
const SHORT_REPLY: usize = 4 << 10;
/// A call on its way to a majority.
#[derive(Debug)]
struct Waiting {
    call: Option<Arc<Call>>,
    outcome: Option<Result<Answer, Stop>>,
}

/// Whether commands are answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyMode {
    /// They are.
    On,
    /// They are not.
    Off,
    /// The next one is not.
    SkipNext,
    /// This one is not.
    Skip,
}

/// The state of a connection.
#[derive(Debug)]
pub struct Session {
    context: Context,
    /// What all connections share.
    pub shared: Arc<Shared>,
    /// What others may know of this one.
    pub client: Arc<Client>,
    /// The commands.
    pub table: &'static Table,
    /// Whether commands are answered.
    pub reply_mode: ReplyMode,
    /// After `MULTI`.
    pub queue: Option<Queue>,
    /// Within `EXEC`, when the transaction is done and the door's commands in it are not.
    pub executed: Option<Executed>,
    /// One of these runs.
    pub is_in_exec: bool,
    /// What the command that runs writes is a message.
    pub is_pushed: bool,
    /// What it listens to.
    pub subscriptions: Subscriptions,
    /// Whether the connection ends after the replies.
    pub closing: bool,
    /// Since when the command that is next waits for the engine.
    waiting_since: Option<Duration>,
    /// When the last command ended.
    clock: Duration,
    /// Whose commands are counted, if somebody limits them.
    rated_as: Option<rate::Client>,
    /// The command that is next was counted.
    admitted: bool,
    /// On a node of a cluster: whether it may be read without asking again,
    fresh: bool,
    /// or was found that it cannot be,
    unreadable: Option<Error>,
    /// or is read as it is (`READONLY`).
    pub stale: bool,
    /// Up to here it must have applied what this connection wrote.
    written: Option<u64>,
    waiting: Option<Waiting>,
    /// What each row did since it was last told.
    pub counts: Vec<Count>,
    /// Which commands the client may run; `None`: all of them.
    allowed: Option<Allowed>,
    /// Users changed so often when the caller was looked up.
    generation: u64,
    /// The client presented neither credentials nor a certificate of a user.
    is_anonymous: bool,
    /// Set when the connection must close because users have changed: the error for its next command.
    revoked: Option<&'static str>,
    /// What the client shows to say who it is, and what came of it.
    login: Option<Credentials>,
    logged_in: Option<Result<Caller, Error>>,
    /// The command that is next waits for an element.
    pub blocked: Option<Blocked>,
    /// Of which keys the client wants to hear.
    pub tracking: Option<Wish>,
    /// `CLIENT PAUSE`: the command that is next waits so long.
    pub paused: Option<Duration>,
    /// For how long `WAIT` waits, and what it answers then.
    pub delay: Option<(Duration, i64)>,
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
    /// A connection that was just opened.
    pub fn new(shared: Arc<Shared>, client: Arc<Client>, table: &'static Table) -> Self {
        let service = shared.core.serve(Caller::stranger());
        let address = client.address.parse::<SocketAddr>();
        let rated_as = address.ok().map(|address| rate::Client::at(address.ip()));
        let mut session = Self {
            clock: service.clock().monotonic(),
            context: Context::new(service, &COMMANDS),
            shared,
            client,
            table,
            reply_mode: ReplyMode::On,
            queue: None,
            executed: None,
            is_in_exec: false,
            is_pushed: false,
            subscriptions: Subscriptions::default(),
            closing: false,
            waiting_since: None,
            rated_as,
            admitted: false,
            fresh: false,
            unreadable: None,
            stale: false,
            written: None,
            waiting: None,
            counts: Vec::new(),
            allowed: None,
            generation: 0,
            is_anonymous: true,
            revoked: None,
            login: None,
            logged_in: None,
            blocked: None,
            tracking: None,
            paused: None,
            delay: None,
        };
        session.forget_caller();
        session
    }

    /// The wall clock.
    pub fn now_ms(&self) -> u64 {
        self.service().clock().unix_ms()
    }

    /// Commands from here on are timed from now, which is returned.
    pub fn start_clock(&mut self) -> Duration {
        self.clock = self.service().clock().monotonic();
        self.clock
    }

    /// When the last command ended, or what came after it.
    pub fn clock(&self) -> Duration {
        self.clock
    }

    // ---- running --------------------------------------------------------------------------------

    /// Runs a command and writes its reply.
    ///
    /// # Errors
    /// What must be waited for before this same command can be run.
    pub fn step(&mut self, args: Args<'_>) -> Result<(), Hold> {
        if self.is_login_outdated() {
            self.flush_run()?;
            self.look_up_caller();
        }
        // The replies of a committed transaction are still due.
        if let Some(reason) = self.revoked.filter(|_| self.executed.is_none()) {
            (self.closing, self.blocked) = (true, None);
            self.out.error(reason);
            self.replies += 1;
            return Ok(());
        }
        let row = self.table.find(args.get(0));
        // Subcommands have rows of their own, whose names nobody sends.
        let row = row.filter(|_| !args.get(0).contains(&b'|'));
        let command = row.map(|row| &self.table.rows[usize::from(row)]);
        if self.shared.pause.is_on()
            && let Some(row) = row
            && let Some(pause) = self.pause_before(row, args)
        {
            self.flush_run()?;
            self.paused = Some(pause);
            return Err(Hold::Door);
        }
        let blind = command.is_some_and(|c| c.how == How::Blind) && self.queue.is_none();
        if !blind {
            self.flush_run()?;
        }
        if args.size() > INLINE_WRITE_BYTES && !self.on_thread {
            return Err(Hold::Thread);
        }
        let mut row = row.unwrap_or(u16::MAX);
        let before = self.out.bytes.len();
        if let (Some(client), false) = (&self.rated_as, self.admitted)
            && let Err(error) = self.shared.core.admit(client)
        {
            // What follows a refused MULTI must not run by itself.
            if args.get(0).eq_ignore_ascii_case(b"multi") {
                self.queue.get_or_insert_default();
            }
            self.fail_queue();
            self.write_failure(&error);
            self.end_exec(args);
            self.finish(row, args, before, true);
            return Ok(());
        }
        self.admitted = true;
        let mut outcome = self.dispatch(&mut row, args, false);
        if matches!(outcome, Err(Stop::Lock)) {
            self.flush_run()?;
            outcome = self.dispatch(&mut row, args, true);
        }
        // The run may have shortened what was there.
        let before = before.min(self.out.bytes.len());
        let failed = outcome.is_err();
        match outcome {
            Ok(()) => {}
            Err(Stop::Hold(hold)) => {
                self.out.bytes.truncate(before);
                return Err(hold);
            }
            Err(stop) => {
                if let Stop::Failed(error) = &stop
                    && let Some(hold) = self.may_wait(error)
                {
                    self.out.bytes.truncate(before);
                    return Err(hold);
                }
                self.out.bytes.truncate(before);
                match &stop {
                    Stop::Failed(error) if self.is_lost(error) => self.lose(error),
                    _ => self.write_stop(stop),
                }
                self.end_exec(args);
            }
        }
        self.finish(row, args, before, failed);
        if self.plain_bytes().is_some_and(|bytes| bytes > RUN_BYTES) {
            // Answered already: whatever happens is found when it is tried again.
            let _ = self.flush_run();
        }
        Ok(())
    }

    /// Forgets transaction and watched keys.
    pub(crate) fn forget_transaction(&mut self) {
        self.queue = None;
        self.watched.clear();
        self.client.note_queued(-1);
    }

    /// An `EXEC` that was refused for good is the end of its transaction: the next command is none of it.
    fn end_exec(&mut self, args: Args<'_>) {
        if self.queue.is_some() && args.get(0).eq_ignore_ascii_case(b"exec") {
            self.forget_transaction();
        }
    }

    /// Whether to try later: overloaded, and not for too long already.
    fn may_wait(&mut self, error: &Error) -> Option<Hold> {
        let (Code::Overloaded, Some(ms)) = (error.code, error.retry_after_ms) else {
            return None;
        };
        let now = self.service().clock().monotonic();
        let since = *self.waiting_since.get_or_insert(now);
        let pause = Duration::from_millis(ms.max(1));
        if now + pause > since + self.service().write_delay() {
            self.waiting_since = None;
            return None;
        }
        self.service().note_stall(pause);
        Some(Hold::Pause(pause))
    }

    /// The command that asked for a delay is done.
    pub fn delay_is_over(&mut self, reply: i64) {
        self.out.int(reply);
        self.replies += 1;
        self.admitted = false;
    }

    fn finish(&mut self, row: u16, args: Args<'_>, before: usize, failed: bool) {
        self.waiting_since = None;
        self.admitted = false;
        // Also if it was refused when it was woken.
        self.blocked = None;
        let is_pushed = std::mem::take(&mut self.is_pushed);
        if self.out.bytes.get(before) == Some(&b'-') {
            self.shared.note_error(&self.out.bytes[before..]);
        }
        if !self.errors.codes.is_empty() {
            self.note_errors(before);
        }
        if self.client.db.load(Ordering::Relaxed) != self.db {
            self.client.db.store(self.db, Ordering::Relaxed);
        }
        match self.reply_mode {
            ReplyMode::On => {}
            // What is pushed is no reply: also to who wants none.
            ReplyMode::Off | ReplyMode::Skip if !is_pushed => {
                self.out.bytes.truncate(before);
            }
            ReplyMode::Off | ReplyMode::Skip => {}
            ReplyMode::SkipNext => {}
        }
        // Where there is none, there is none to replace by an error.
        self.replies += u64::from(self.out.bytes.len() > before);
        self.reply_mode = match self.reply_mode {
            ReplyMode::SkipNext => ReplyMode::Skip,
            ReplyMode::Skip => ReplyMode::On,
            other => other,
        };
        let now = self.service().clock().monotonic();
        let took = now.saturating_sub(self.clock);
        self.clock = now;
        if let Some(command) = self.table.rows.get(usize::from(row)) {
            // What a script takes, or a long reply, says nothing about the disk.
            if matches!(command.how, How::Read | How::Modify)
                && command.group != "scripting"
                && self.out.bytes.len() < before + SHORT_REPLY
            {
                let is_one_read = command.how == How::Read || command.group == "string";
                self.service()
                    .note_read(took / if is_one_read { 1 } else { READS_OF_OTHERS });
            }
            let (ok, bad) = (u32::from(!failed), u32::from(failed));
            let ns = took.as_nanos() as u64;
            let ran = Ran {
                row,
                ok,
                bad,
                refused: 0,
            };
            self.tally(Count { ran, ns });
            for ran in std::mem::take(&mut self.ran) {
                self.tally(Count { ran, ns: 0 });
            }
            // Commands that were refused or only queued are not recorded. Nor are unknown ones, whose secrets cannot be
            // told from their other arguments.
            let is_run = || {
                command.takes(args.len())
                    && (self.queue.is_none() || runs_in_multi(command))
                    && self.may_run(row)
            };
            if self.shared.monitors.any() && is_run() {
                self.show(command, args, failed);
            }
            let slow_log = &self.shared.slow_log;
            if took.as_micros() >= u128::from(slow_log.threshold()) && is_run() {
                slow_log.add(&self.shared, &self.client, args, failed, took);
            }
            if self.tracking.is_some() {
                self.end_exception(command);
            }
        }
    }

    fn tally(&mut self, new: Count) {
        let row = new.ran.row;
        match self.counts.iter_mut().find(|count| count.ran.row == row) {
            Some(count) => {
                count.ran.ok += new.ran.ok;
                count.ran.bad += new.ran.bad;
                count.ran.refused += new.ran.refused;
                count.ns += new.ns;
            }
            None => self.counts.push(new),
        }
    }

    /// Counts the errors that a script was answered. One that the client is answered, too, counts once.
    #[cold]
    fn note_errors(&mut self, before: usize) {
        let errors = std::mem::take(&mut self.context.errors);
        let reply = self.out.bytes.get(before + 1..).unwrap_or_default();
        let is_answered =
            self.out.bytes.get(before) == Some(&b'-') && reply.starts_with(errors.last.as_bytes());
        let last = errors.last.split(' ').next().unwrap_or_default();
        for (code, count) in &errors.codes {
            let count = count - u64::from(is_answered && code == last);
            self.shared.note_errors(code, count);
        }
    }

    fn dispatch(&mut self, row: &mut u16, args: Args<'_>, lock: bool) -> Result<(), Stop> {
        let Some(mut command) = self.table.rows.get(usize::from(*row)) else {
            self.fail_queue();
            return Err(unknown_command(args, self.shared.core.access().is_on()));
        };
        if !command.takes(args.len()) {
            if command.name == "exec" {
                self.forget_transaction();
                return Err(refuse(
                    "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command",
                ));
            }
            self.fail_queue();
            return Err(wrong_arity(command));
        }
        // A container runs its subcommand, except where it means something by itself.
        if args.len() > 1 && command.how == How::Container {
            if let Some(sub) = self.table.find_sub(command.name, args.get(1)) {
                *row = sub;
                command = &self.table.rows[usize::from(sub)];
                if !command.takes(args.len()) {
                    self.fail_queue();
                    return Err(wrong_arity(command));
                }
            } else if !is_help(args) {
                self.fail_queue();
                return Err(unknown_subcommand(command, args.get(1)));
            }
        }
        self.client.note_command(*row);
        if self.executed.is_some() {
            // The transaction is done: nothing may come between it and its replies.
            return self.execute(*row, args, lock);
        }
        if let Err(refused) = self.need_command(*row) {
            self.fail_queue();
            return Err(refused);
        }
        if self.out.proto == Proto::V2
            && self.subscriptions.any()
            && !allowed_while_subscribed(command)
        {
            return Err(refuse_with(format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            )));
        }
        if self.client.is_monitor() && self.uses_data(command) {
            return Err(refuse("ERR Replica can't interact with the keyspace"));
        }
        if self.shared.core.is_full() {
            self.need_room(command)?;
        }
        if self.queue.is_some() && !runs_in_multi(command) {
            return self.enqueue(*row, args);
        }
        self.execute(*row, args, lock)
    }

    /// Refuses what adds to a store that has reached its size.
    #[cold]
    fn need_room(&mut self, command: &Command) -> Done {
        let adds = |command: &Command| command.is("denyoom");
        let Some(queue) = &mut self.queue else {
            return match adds(command) {
                true => Err(TOO_FULL),
                false => Ok(()),
            };
        };
        if command.name == "exec" {
            let mut rows = queue.program.rows();
            if !rows.any(|(row, _)| adds(&self.table.rows[usize::from(row)])) {
                return Ok(());
            }
            drop(rows);
            self.forget_transaction();
            return Err(refuse(
                "EXECABORT Transaction discarded because of: OOM command not allowed when used memory > 'maxmemory'.",
            ));
        }
        if runs_in_multi(command) {
            return Ok(());
        }
        queue.failed = true;
        Err(TOO_FULL)
    }

    /// Runs a command whose arguments were counted.
    fn execute(&mut self, row: u16, args: Args<'_>, lock: bool) -> Done {
        let command = &self.table.rows[usize::from(row)];
        match command.flags.blocks {
            true => blocked::run(self, command, args, |s, args| {
                s.execute_now(row, args, lock)
            }),
            false => self.execute_now(row, args, lock),
        }
    }

    fn execute_now(&mut self, row: u16, args: Args<'_>, lock: bool) -> Done {
        let command = &self.table.rows[usize::from(row)];
        self.wanted = self.shared.notify();
        if self.shared.monitors.any() {
            self.wanted |= notify::COMMAND;
        }
        if self.is_on_node() {
            self.look_up_namespace();
            if matches!(command.how, How::Read | How::Thread) {
                self.need_fresh()?;
            }
        }
        if self.tracking.is_some() {
            self.note_reads(command, args)?;
        }
        match command.how {
            How::Direct | How::Container => self.run_row(command, args),
            How::Blind if !lock => self.run_row(command, args),
            How::Read => {
                if !self.on_thread && !self.service().reads_are_cheap() {
                    return Err(Hold::Thread.into());
                }
                self.run_row(command, args)
            }
            How::Thread => {
                self.need_settled()?;
                self.need_thread()?;
                self.run_row(command, args)
            }
            How::Modify | How::Blind | How::Sweep if self.is_on_node() => self
                .call(false, |_| (Program::of(row, args), Vec::new()))
                .map(|_| ()),
            // A script that took long continues without latches.
            How::Modify | How::Sweep if self.waiting.is_some() => {
                self.call(false, no_program).map(|_| ())
            }
            How::Sweep => {
                self.need_settled()?;
                self.need_thread()?;
                self.run_latched(u64::MAX, row, args)
            }
            How::Modify | How::Blind => {
                let keys = command.key_positions(args).map(|at| args.get(at));
                let stripes = keys.clone().fold(0, |all, key| all | stripe_of(key));
                self.warm(keys)?;
                self.run_latched(stripes, row, args)
            }
        }
    }

    /// Runs a command that reads and writes while holding latches. Lua code that takes long restarts without them.
    #[inline]
    fn run_latched(&mut self, stripes: u64, row: u16, args: Args<'_>) -> Done {
        let command = &self.table.rows[usize::from(row)];
        let run = |context: &mut Context| run_data(context, command, args);
        match self.decide(stripes, 0, run) {
            Err(Stop::Hold(Hold::Outcome)) => {
                let call = |_: &Self| (Program::of(row, args), Vec::new());
                self.call(false, call).map(|_| ())
            }
            done => done.map(|_| ()),
        }
    }

    /// Runs a command as it stands.
    #[inline]
    pub fn run_row(&mut self, command: &Command, args: Args<'_>) -> Done {
        match command.run {
            Run::Door(run) => run(self, args),
            Run::Channels(_, run) => {
                self.need_channels(command, args)?;
                run(self, args)
            }
            Run::Data(_) => run_data(&mut self.context, command, args),
        }
    }

    // ---- the run of plain writes ----------------------------------------------------------------

    /// Submits the plain writes.
    ///
    /// # Errors
    /// The engine wants them later; they are kept. Other failures become the replies of their commands.
    #[inline]
    pub fn flush_run(&mut self) -> Result<(), Hold> {
        match self.plain_bytes() {
            None => Ok(()),
            Some(bytes) => self.flush_plain(bytes),
        }
    }

    fn flush_plain(&mut self, bytes: usize) -> Result<(), Hold> {
        if bytes > INLINE_WRITE_BYTES && !self.on_thread {
            return Err(Hold::Thread);
        }
        // On a node nothing keeps two writes that are on their way in order.
        if !self.is_settled() && self.is_on_node() {
            return Err(Hold::Settle);
        }
        if let Err(error) = self.submit_plain() {
            if let Some(hold) = self.may_wait(&error) {
                return Err(hold);
            }
            self.refuse_plain(&error);
        }
        self.waiting_since = None;
        Ok(())
    }

    // ---- acknowledgements -----------------------------------------------------------------------

    /// What the replies rest on is acknowledged: others may be told.
    pub fn acked(&mut self) {
        if self.has_events() {
            let events = self.take_events();
            self.shared.publish_events(&events);
        }
    }

    /// Notes what became of the ticket.
    pub fn settled(&mut self, outcome: Result<Placed, Error>) {
        let commit = outcome.and_then(|placed| {
            if self.is_on_node() {
                self.written = self.written.max(Some(placed.index));
            }
            placed.commit
        });
        if let (Ok(commit), Some(wrote)) = (&commit, &self.wrote) {
            wrote.note(*commit);
        }
        if let Err(error) = commit {
            if self.is_lost(&error) {
                self.forget_unacked();
                return self.lose(&error);
            }
            self.ack_failed(&error);
            // On a node the next write may well succeed.
            self.closing = !self.is_on_node();
        }
    }

    // ---- on a node of a cluster -----------------------------------------------------------------

    /// Whether the leader went away before it said what became of a write. An error would be the command's: clients of
    /// Redis know a connection that ends, and then connect and decide anew.
    fn is_lost(&self, error: &Error) -> bool {
        error.code == Code::OutcomeUnknown && self.is_on_node()
    }

    fn lose(&mut self, error: &Error) {
        error.log("connection ended");
        self.closing = true;
    }

    /// Whether this server is a node of a cluster.
    pub fn is_on_node(&self) -> bool {
        self.service().is_node()
    }

    /// Whether more was received: what was read before it came does not count for it.
    pub fn received(&mut self) {
        self.fresh = false;
    }

    /// What must be waited for before this node is read: for the answer of the leader unless the
    /// client wants none, and up to which entry.
    pub fn read_point(&self) -> (bool, Option<u64>) {
        (self.stale, self.written)
    }

    /// Up to here it has written.
    pub fn written(&self) -> Option<u64> {
        self.written
    }

    /// Notes that it may be read, or why not.
    pub fn freshened(&mut self, outcome: Result<(), Error>) {
        self.fresh = outcome.is_ok();
        self.unreadable = outcome.err();
    }

    /// Goes on only when what this node has may be read.
    pub fn need_fresh(&mut self) -> Done {
        if !self.is_on_node() {
            return Ok(());
        }
        if let Some(error) = self.unreadable.take() {
            return Err(error.into());
        }
        self.need_settled()?;
        let has_own = self.written.is_none_or(|at| self.service().has_applied(at));
        if self.fresh && has_own {
            return Ok(());
        }
        Err(Hold::Fresh.into())
    }

    /// Has the service do commands where the cluster is led, and waits for what becomes of them. What they answer is
    /// among the replies then; where each reply of a transaction ends is returned.
    ///
    /// # Errors
    /// They are on their way; or those of the service.
    pub fn call(
        &mut self,
        is_transaction: bool,
        make: impl FnOnce(&Self) -> (Program, Vec<Watched>),
    ) -> Result<(Verdict, Vec<usize>), Stop> {
        let Some(waiting) = self.waiting.take() else {
            self.need_settled()?;
            let (program, watched) = make(self);
            let call = Call {
                program,
                is_transaction,
                watched,
                db: self.db,
                namespace: None,
                proto: self.out.proto,
                wanted: self.wanted,
                at_least: self.written,
                is_stale: self.stale,
                is_fresh: self.fresh,
                once: None,
                is_repeated: false,
            };
            let (call, outcome) = (Some(Arc::new(call)), None);
            self.waiting = Some(Waiting { call, outcome });
            return Err(Hold::Outcome.into());
        };
        let Some(outcome) = waiting.outcome else {
            self.waiting = Some(waiting);
            return Err(Hold::Outcome.into());
        };
        let mut answer = outcome?;
        if answer.verdict == Verdict::Done {
            self.written = self.written.max(answer.index);
            self.out.bytes.append(&mut answer.reply);
            self.add_events(answer.events);
            if answer.db != self.db && !self.choose(answer.db) {
                // Whatever follows would go to another database.
                self.closing = true;
            }
        }
        // The answer may rest on more than this node had when it was found that it may be read.
        self.fresh &= answer.index.is_some();
        Ok((answer.verdict, answer.ends))
    }

    /// Whether `args` is a command that may wait for an element.
    pub fn may_block(&self, args: Args<'_>) -> bool {
        let row = self.table.find(args.get(0));
        row.is_some_and(|row| self.table.rows[usize::from(row)].flags.blocks)
    }

    /// Whether the service does something for this connection.
    pub fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// What is waited for in [`Hold::Outcome`].
    pub fn take_call(&mut self) -> Option<Arc<Call>> {
        self.waiting.as_mut()?.call.take()
    }

    /// What became of it.
    pub fn called(&mut self, outcome: Result<Answer, Stop>) {
        if let Some(waiting) = &mut self.waiting {
            waiting.outcome = Some(outcome);
        }
    }

    // ---- reading ahead --------------------------------------------------------------------------

    /// Before a `GET` runs: reads its key and those of the `GET`s that follow it in `rest`, the bytes
    /// received after it, together. Does nothing where that would not pay, or not be the same.
    pub fn look_ahead_of(&mut self, args: Args<'_>, rest: &[u8]) {
        let is_plain = self.queue.is_none()
            && !self.is_on_node()
            // A key is noted before it is read.
            && self.tracking.is_none()
            && self.may_look_ahead();
        if !is_plain || args.len() != 2 || !self.service().reads_are_cheap() {
            return;
        }
        let mut keys = Vec::with_capacity(MOST);
        keys.push(args.get(1));
        gets_ahead(rest, MOST, &mut keys);
        self.look_ahead(&keys);
    }

    // ---- transactions ---------------------------------------------------------------------------

    fn enqueue(&mut self, row: u16, args: Args<'_>) -> Result<(), Stop> {
        let most = self.shared.max_request;
        let command = &self.table.rows[usize::from(row)];
        if command.flags.is_open && args.len() > 2 && self.shared.core.access().is_on() {
            self.fail_queue();
            return Err(refuse("ERR credentials are not taken in a transaction"));
        }
        if command.name == "save" {
            self.fail_queue();
            return Err(refuse("ERR Command not allowed inside a transaction"));
        }
        if self.ns.is_limited() {
            let mut uses = command.uses(args);
            if let Err(refused) = uses.try_for_each(|(right, key)| self.ns.need(right, key)) {
                self.fail_queue();
                return Err(refused.into());
            }
        }
        if let Some(queue) = &mut self.queue {
            if let Err(stop) = queue.add(&self.shared.core, row, args, most) {
                queue.failed = true;
                return Err(stop);
            }
            self.client.note_queued(queue.len() as i64);
        }
        self.out.simple("QUEUED");
        Ok(())
    }

    fn fail_queue(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.failed = true;
        }
    }
}

/// What waits is known already.
fn no_program(_: &Session) -> (Program, Vec<Watched>) {
    (Program::default(), Vec::new())
}

/// Runs a command on data.
#[inline]
fn run_data(context: &mut Context, command: &Command, args: Args<'_>) -> Done {
    match command.run {
        Run::Data(run) => context.run(run, command, args),
        Run::Door(_) | Run::Channels(..) => Ok(()),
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

/// A container without a subcommand of that name answers `HELP` itself.
pub(crate) fn is_help(args: Args<'_>) -> bool {
    args.len() == 2 && args.get(1).eq_ignore_ascii_case(b"help")
}

/// What some containers say to too many arguments.
pub(crate) fn bad_subcommand(container: &str, args: Args<'_>) -> Stop {
    let name = String::from_utf8_lossy(args.get(1)).into_owned();
    refuse_with(format!(
        "ERR unknown subcommand or wrong number of arguments for '{name}'. Try {container} HELP."
    ))
}

fn unknown_command(args: Args<'_>, has_users: bool) -> Stop {
    let shown = |bytes: &[u8], most: usize| {
        String::from_utf8_lossy(bytes.get(..most).unwrap_or(bytes)).into_owned()
    };
    let mut args = redact::of_unknown(args, has_users);
    let (name, mut list) = (args.next().unwrap_or_default(), String::new());
    for arg in args {
        if list.len() >= 128 {
            break;
        }
        list.push_str(&format!("'{}' ", shown(arg, 128 - list.len())));
    }
    refuse_with(format!(
        "ERR unknown command '{}', with args beginning with: {list}",
        shown(name, 128)
    ))
}

fn unknown_subcommand(command: &Command, name: &[u8]) -> Stop {
    if name.eq_ignore_ascii_case(b"help") {
        return refuse_with(format!(
            "ERR wrong number of arguments for '{}|help' command",
            command.name
        ));
    }
    let shown = String::from_utf8_lossy(name.get(..128).unwrap_or(name)).into_owned();
    refuse_with(format!(
        "ERR unknown subcommand '{shown}'. Try {} HELP.",
        command.name.to_uppercase()
    ))
}

fn wrong_arity(command: &Command) -> Stop {
    refuse_with(format!(
        "ERR wrong number of arguments for '{}' command",
        command.name
    ))
}
