//! A connection's requests to the executor.
//!
//! Consecutive read-modify-write commands are collected in a pipeline, and are sent as one request. Blind writes and
//! point reads are added only to a pipeline that already has commands. `EXEC` and blocking commands are requests of
//! their own: the handler starts the request and returns [`Wait::Outcome`]. When the response arrives, the handler is
//! called again and takes it.

use std::sync::Arc;
use std::time::Duration;

use firn_engine::SeqNo;
use firn_service::Core;
use firn_service::redis::error::strip_fault_tag;
use firn_service::redis::event::{Event, notify};
use firn_service::redis::spec::ExecMode;
use firn_service::redis::{CommandList, CommandRequest, CommandResponse, Form};

use super::{
    CommandError, MAX_BATCH_BYTES, Outcome, PendingCall, ReplyMode, Session, Wait, calls_of,
};
use crate::command::CommandHandler;
use crate::parse::Args;

/// Maximum number of commands in a pipeline.
const MAX_PIPELINE_COMMANDS: usize = 1_024;
/// A connection keeps the memory of a pipeline of up to this many bytes.
const KEPT_PIPELINE_BYTES: usize = 4 << 10;

impl Session {
    /// The classes of events that commands must collect.
    pub(super) fn notify_flags_now(&self) -> u32 {
        let when = |is_wanted: bool, class: u32| if is_wanted { class } else { 0 };
        self.shared.notifications.enabled()
            | when(self.shared.monitors.any(), notify::COMMAND)
            | when(self.tracks_reads(), notify::READ)
    }

    /// Adds a command to the pipeline, if it passes the usual checks and the connection needs no per-command work such
    /// as tracking. Returns whether it was added.
    pub(super) fn join_pipeline(&mut self, args: Args<'_>) -> bool {
        let Some(row) = self.table.find(args.get(0)) else {
            return false;
        };
        let command = &self.table.rows[usize::from(row)];
        let fits = match command.exec_mode {
            _ if self.is_publishing() => self.may_publish(command, args),
            _ if !matches!(command.run, CommandHandler::Data(_)) => false,
            ExecMode::Modify | ExecMode::Blind => !command.flags.blocks,
            // Other reads may be large, and stream their replies.
            ExecMode::Read => command.flags.is_fast,
            _ => false,
        };
        let joins = fits
            && command.accepts_arity(args.len())
            && !args.get(0).contains(&b'|')
            && self.pipeline.len() < MAX_PIPELINE_COMMANDS
            && self.pipeline.size() + args.size() <= MAX_BATCH_BYTES
            && self.reply_mode == ReplyMode::On
            && self.caching.tracking.is_none()
            && self.connection.watched.is_empty()
            && self.may_run(row)
            && !self.is_login_outdated()
            && !self.shared.pause.is_on()
            && !self.shared.core.redis().is_full()
            && self
                .login
                .rate_limit_key
                .as_ref()
                .is_none_or(|client| self.shared.core.admit(client).is_ok());
        if joins {
            self.client.record_command(row);
            self.pipeline.push(row, args);
        }
        joins
    }

    /// Submits the pipeline or the batch of plain writes.
    ///
    /// # Errors
    /// The event to wait for before this method is called again.
    #[inline]
    pub fn flush_writes(&mut self) -> Result<(), Wait> {
        if self.pipeline.is_empty() {
            self.flush_plain_writes()
        } else if self.are_writes_visible() {
            Err(Wait::Outcome)
        } else {
            Err(Wait::Ack)
        }
    }

    /// A request with this connection's state.
    pub(crate) fn request(&self, commands: CommandList, form: Form) -> CommandRequest {
        CommandRequest {
            form,
            db: self.db,
            proto: self.out.proto,
            notify_flags: self.notify_flags,
            durability: Some(self.durability),
            at_least: self.consistency.written,
            is_stale: self.read_point().0,
            is_fresh: self.consistency.has_read_barrier,
            ..CommandRequest::of(commands)
        }
    }

    /// Starts the request of the current command. Returns the [`Wait`] that its handler must return as an error.
    pub(crate) fn start_call(
        &mut self,
        make: impl FnOnce(&Self) -> CommandRequest,
    ) -> CommandError {
        if !self.are_writes_visible() {
            return Wait::Ack.into();
        }
        self.current.waiting = Some(PendingCall::New(Arc::new(make(self))));
        Wait::Outcome.into()
    }

    /// Takes the result of the current command's request, if it has made one. The replies are left to the caller.
    pub(crate) fn take_outcome(&mut self) -> Option<Outcome> {
        let PendingCall::Done(outcome) = self.current.waiting.take()? else {
            return None;
        };
        let mut outcome = *outcome;
        if let Ok(response) = &mut outcome {
            self.accept(response);
            // Move the command's start time back, so that its measured duration includes the executor's time.
            self.stats.clock = self
                .stats
                .clock
                .saturating_sub(response.durations.iter().sum());
        }
        Some(outcome)
    }

    /// Whether the current command has made a request.
    pub fn is_waiting(&self) -> bool {
        self.current.waiting.is_some()
    }

    /// Takes the request that [`Wait::Outcome`] waits for.
    pub fn take_request(&mut self) -> Arc<CommandRequest> {
        if let Some(PendingCall::New(request)) = self
            .current
            .waiting
            .as_mut()
            .map(|call| std::mem::replace(call, PendingCall::Running))
        {
            return request;
        }
        let commands = std::mem::take(&mut self.pipeline);
        Arc::new(self.request(commands, Form::Pipeline))
    }

    /// Records the result of a request. Returns whether commands of the pipeline are left.
    pub fn complete(&mut self, request: Arc<CommandRequest>, mut outcome: Outcome) -> bool {
        if let Ok(response) = &mut outcome
            && response.durations.is_empty()
            && self.current.blocked.is_none()
        {
            // Another node ran the commands, so each gets its share of the round trip.
            let took = self
                .service()
                .store()
                .clock()
                .monotonic()
                .saturating_sub(self.stats.clock);
            let commands = response.ends.len().max(1);
            response.durations = vec![took / commands as u32; commands];
        }
        if matches!(&outcome, Ok(response) if response.index.is_none())
            && self.service().store().is_sharded()
            && request.commands.writes()
        {
            self.record_unindexed_write();
        }
        if let Some(call) = &mut self.current.waiting {
            *call = PendingCall::Done(Box::new(outcome));
            return false;
        }
        let mut commands = Arc::unwrap_or_clone(request).commands;
        let completed = match outcome {
            Ok(response) => self.reply_to_pipeline(&commands, response),
            Err(error) => self.fail_pipeline(&commands, &error),
        };
        if completed < commands.len() || commands.size() <= KEPT_PIPELINE_BYTES {
            commands.remove_first(completed);
            self.pipeline = commands;
        }
        !self.pipeline.is_empty()
    }

    /// Writes the replies of a pipeline, and returns their number.
    fn reply_to_pipeline(
        &mut self,
        commands: &CommandList,
        mut response: CommandResponse,
    ) -> usize {
        self.accept(&mut response);
        let mut from = 0;
        for (at, ((row, args), &end)) in commands.rows().zip(&response.ends).enumerate() {
            let before = self.out.bytes.len();
            let reply = &response.reply[from..end];
            self.out.bytes.extend_from_slice(reply);
            let elapsed = response.durations.get(at).copied().unwrap_or_default();
            let failed = reply.starts_with(b"-");
            if failed && let Some(code) = strip_fault_tag(&mut self.out, before) {
                self.record_fault(row, code);
            }
            self.finish(row, args, before, failed, Some(elapsed));
            self.stats.clock += elapsed;
            from = end;
        }
        response.ends.len()
    }

    /// Handles a pipeline that wrote nothing, or whose outcome is unknown. Returns how many commands have ended.
    fn fail_pipeline(&mut self, commands: &CommandList, error: &CommandError) -> usize {
        let mut reply = firn_service::redis::reply::ReplyBuffer::new();
        match error {
            CommandError::Failed(error) if self.is_outcome_unknown(error) => {
                self.close_without_reply(error);
                self.start_clock();
                for (row, _) in commands.rows() {
                    self.tally(calls_of(row, true, true));
                    self.record_fault(row, error.code);
                }
                return commands.len();
            }
            error => error.write_to(&mut reply),
        }
        let failed = if error.is_for_first_command() {
            1
        } else {
            commands.len()
        };
        let fault = error.fault();
        for (row, args) in commands.rows().take(failed) {
            if let Some(code) = fault {
                self.record_fault(row, code);
            }
            let before = self.out.bytes.len();
            self.out.bytes.extend_from_slice(&reply.bytes);
            self.finish(row, args, before, true, Some(Duration::ZERO));
        }
        failed
    }

    /// Applies a response to the connection's state. The caller must write the response's replies next.
    fn accept(&mut self, response: &mut CommandResponse) {
        if let Some(ticket) = response.ack.take() {
            self.wait_for_ticket(ticket);
        }
        if let (Some(recent_writes), Some(commit)) =
            (&self.connection.recent_writes, response.commit)
            && !self.service().store().is_sharded()
        {
            recent_writes.record(commit);
        }
        self.consistency.written = self.consistency.written.max(response.index);
        // The leader's reply may reflect writes that this node has not applied. Without a log index to wait
        // for, the next read needs a new barrier.
        self.consistency.has_read_barrier &= response.index.is_some();
        if let Some(micros) = Event::take_time(&mut response.events) {
            self.multi.time_micros = Some(micros);
        }
        self.add_events(std::mem::take(&mut response.events));
        for &calls in &response.script_calls {
            self.tally(calls);
            self.stats.counters.lock().record(calls, None);
        }
        for (code, &count) in &response.script_errors.codes {
            self.stats.counters.lock().record_errors(code, count);
        }
        if !response.is_aborted && response.db != self.db && !self.select(response.db) {
            // Close, because later commands would otherwise use the wrong database.
            self.closing = true;
        }
    }

    /// Marks watched keys that were absent and exist now as changed, so that a later delete does not hide the change.
    pub(crate) async fn record_created_watched_keys(&mut self) {
        let service = self.service().clone();
        for watched in &mut self.connection.watched {
            if watched.version.is_some() || watched.touched {
                continue;
            }
            let reader = service.clone();
            let key = watched.clone();
            let read = move |_: &Core| reader.store().read(&key.ns, &key.key, SeqNo::MAX);
            let found = service.read_inline_or_blocking(read).await;
            watched.touched = found.is_ok_and(|entry| entry.is_some());
        }
    }
}
