//! A [`CommandRequest`] as a job of the executor.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::{Commit, SeqNo};
use firn_kv::batch::Found;
use firn_kv::batch::run::Applied;
use firn_replica::full_disk::RESULT_BYTES_PER_DELETE;
use firn_replica::planted::{self, Bug};
use firn_store::access::Caller;
use firn_store::backend::ScopedNamespace;
use firn_store::backend::cold::{Depth, ReadPlan, Stage, try_read};
use firn_store::backend::ticket::Ticket;
use firn_store::backend::write::Receipt;
use firn_store::dedup::{self, RequestStatus};
use firn_store::error::{Error, Result};
use firn_store::expiry::Expiry;
use firn_store::idempotency::WrittenVersions;
use firn_store::line::Slot;
use firn_store::store::overdue::ReadTime;
use firn_store::store::write::Versions;
use firn_store::txn::job::{Job, JobStep, Txn, Upkeep, WaitKeys};
use firn_store::txn::write_set::PendingWrite;
use smallvec::SmallVec;
use tokio::sync::{oneshot, watch};

use crate::context::wait::{WaitKind, WaitSpec};
use crate::context::{Context, multi_get};
use crate::error::{CommandError, CommandResult, Wait, read_or_stop};
use crate::execute::stored_result::{self, ResultRow};
use crate::execute::{batch, read_ahead};
use crate::pubsub::event::{Event, RedisEvent, notify};
use crate::request::{AttemptResult, Blocked, CommandRequest, CommandResponse, Delivery, Form};
use crate::script::limits;
use crate::spec::ExecMode;
use crate::state::Redis;
use crate::table::COMMANDS;
use crate::wire::stored_reply::{self, Missing};

/// A pipeline ends once its replies have this many bytes.
const MAX_PIPELINE_REPLY_BYTES: usize = 1 << 20;
/// The replies of a forwarded pipeline are stored in the log with its writes. The replies of its reads may add at most
/// this many bytes.
const MAX_STORED_READ_BYTES: usize = 16 << 10;
/// The largest reply that goes to another shard, in one message.
const MAX_REMOTE_REPLY_BYTES: usize = 64 << 20;
/// The initial capacity of the reply buffer, which is enough for the reply of most writes.
const TYPICAL_REPLY_BYTES: usize = 16;
/// To guess whether its data is in memory, a large request probes every `PROBE_INTERVAL`-th key.
const PROBE_INTERVAL: usize = 16;

/// The outcome of the job's last run, apart from the replies in its context.
#[derive(Debug, Default)]
struct Run {
    /// The index of the command with which the next step begins.
    next: usize,
    ends: Vec<usize>,
    durations: Vec<Duration>,
    /// In a forwarded pipeline: the length of the replies of the steps that only read.
    read_bytes: usize,
    /// The positions of the job's writes in the attempt's batch.
    writes: Range<usize>,
    /// The positions in the attempt's batch of the writes whose versions the client gets: one for each operation of a
    /// key/value batch, or one for a command that replies with its version.
    reported: Vec<Option<usize>>,
    /// What the gets and increments of a batch have found.
    found: Vec<Found>,
    /// The size of `found`, as the limits on replies count it.
    found_bytes: usize,
    /// Whether the request has an idempotency key without a stored result, so that this job must store one.
    stores_result: bool,
    /// The job's result, if it is something other than the replies in the context, such as an error or a stored result.
    answer: Option<AttemptResult>,
    is_duplicate: bool,
    is_blocked: bool,
    /// Whether the last step was rolled back because it read an overdue key: one that is past its deadline, but not
    /// expired yet.
    is_overdue: bool,
    /// Whether the job has added writes that its client did not ask for, such as deletes of expired fields.
    has_upkeep: bool,
    /// Whether a step has written something without running a command that adds data.
    has_removed: bool,
    /// Whether the result may be returned without validating the reads, as for a script that has timed out.
    is_final: bool,
    /// The earliest deadline of the keys that a batch has read, in Unix milliseconds.
    deadline_ms: Option<u64>,
    /// For a put that may wait: the time from the job's creation to this run.
    waited: Option<Duration>,
    /// The end of the last step, on the monotonic clock.
    clock: Duration,
}

/// Runs the commands of a request.
#[derive(Debug)]
pub(crate) struct CommandJob {
    pub(super) request: Arc<CommandRequest>,
    pub(super) context: Context,
    run: Run,
    /// The identity of a forwarded request, and the namespace of cached replies.
    pub(super) dedup: Option<(Delivery, ScopedNamespace)>,
    /// Set if the request has an idempotency key.
    pub(super) result_row: Option<Box<ResultRow>>,
    /// The monotonic time after which the job must not start, because its sender will soon time out.
    pub(super) start_by: Option<Duration>,
    /// Set by whichever comes first: the job's first run, or its caller withdrawing it at `start_by`.
    pub(super) is_claimed: Option<Arc<AtomicBool>>,
    /// Whether the job gives up after a conflict if another node is the leader, so that it can be forwarded there.
    pub(super) prefers_leader: bool,
    /// Whether another shard sent the request, so that its reply is limited.
    pub(super) is_from_other_shard: bool,
    /// Whether the job only reads or writes the deduplication record.
    pub(super) only_resolves: bool,
    /// Set if a script needs more time than is allowed while the job holds latches.
    pub(super) is_too_slow: bool,
    /// The permit of a slow script, which limits how many of them run at once.
    pub(super) permit: Option<Slot>,
    /// The time against which deadlines are checked. It is fixed by the first step that reads a key with a deadline.
    pub(super) read_time: Option<ReadTime>,
    needs_pool: bool,
    /// When the client began to wait, if the command may block.
    pub(super) since_ms: Option<u64>,
    /// Sends the command's timeout to the caller when the command first blocks. A job without this sender is never
    /// parked.
    pub(super) on_blocked: Option<oneshot::Sender<Duration>>,
    /// Receives [`WaitSpec::ends_at_ms`] each time that the command blocks.
    pub(super) wait_ends_at_ms: Option<watch::Sender<Option<u64>>>,
    /// For a put that may wait: when the job was created, on the monotonic clock.
    created_at: Option<Duration>,
    /// Set once the command has found no data.
    wait: Option<WaitSpec>,
    is_parked: bool,
    /// The generation of the user directory from which the caller's permissions were read.
    users_generation: u64,
}

impl CommandJob {
    pub(crate) fn new(redis: &Arc<Redis>, caller: &Caller, request: &Arc<CommandRequest>) -> Self {
        let mut context = Context::new(Arc::clone(redis), caller.clone(), &COMMANDS);
        context.out.proto = request.proto;
        context.notify_flags = request.notify_flags;
        let since_ms = request
            .blocking
            .map(|blocking| blocking.since_ms.unwrap_or_else(|| redis.store.time_ms()));
        Self {
            request: Arc::clone(request),
            context,
            run: Run::default(),
            dedup: None,
            result_row: None,
            start_by: None,
            is_claimed: None,
            prefers_leader: false,
            is_from_other_shard: false,
            only_resolves: false,
            is_too_slow: false,
            permit: None,
            read_time: (request.is_stale && !request.writes()).then_some(ReadTime::EXEMPT),
            needs_pool: request.is_slow(),
            since_ms,
            on_blocked: None,
            wait_ends_at_ms: None,
            created_at: request
                .awaited_key()
                .map(|_| redis.store.clock().monotonic()),
            wait: None,
            is_parked: false,
            users_generation: redis.store.access().generation(),
        }
    }

    /// Whether the job must go back to its caller instead of running now.
    fn must_return(&self, txn: &Txn, now: Duration) -> bool {
        let redis = self.context.redis();
        if self.is_parked {
            // The front end must check the command again if users have changed, or the store has become full.
            let adds_data = || {
                let (command, _) = self.request.commands().get(0);
                command.is_some_and(|command| command.flags.adds_data)
                    || self.request.batch().is_some()
            };
            self.users_generation != redis.store.access().generation()
                || redis.kv.is_full() && adds_data()
        } else {
            self.start_by.is_some_and(|deadline| now >= deadline)
                || txn.conflicts > 0
                    && self.prefers_leader
                    && redis.store.backend.follower().is_some()
        }
    }

    /// Selects the database, and checks for a duplicate request and for changed watched keys. Returns the response if
    /// the commands must not run.
    fn prepare(&mut self) -> Result<Option<CommandResponse>, CommandError> {
        let context = &mut self.context;
        let request = &*self.request;
        if let Some((delivery, replies)) = &self.dedup
            && let Some(id) = delivery.id
        {
            let slot = context.read_in_txn(replies, &id.key())?;
            let unknown = |why| Error::new(Code::OutcomeUnknown, why).into();
            let status = slot
                .as_ref()
                .map_or(RequestStatus::NotApplied, |slot| id.status(&slot.value));
            self.run.is_duplicate = status != RequestStatus::NotApplied;
            match status {
                RequestStatus::NotApplied => {}
                RequestStatus::Applied(answer) => {
                    let version = slot.as_ref().map_or(0, |slot| slot.version);
                    let lost = || Err(unknown(dedup::REPLY_LOST));
                    return stored_reply::decode(request, answer, version)
                        .unwrap_or_else(lost)
                        .map(Some);
                }
                RequestStatus::Superseded => {
                    return Err(unknown(
                        "the forwarding node no longer waits for this request",
                    ));
                }
            }
            if delivery.is_retry && (request.may_wait() || self.only_resolves) {
                // This retry only writes the deduplication record, which keeps the earlier attempt from consuming an
                // element. The retry consumes none itself, because the client may be gone by now.
                return Ok(Some(self.still_blocked()));
            }
        }
        match &request.namespace {
            // Each operation of a batch selects its own namespace.
            _ if request.batch().is_some() => {}
            Some(name) => context.select_namespace(name)?,
            None => context.select_existing(request.db)?,
        }
        if let Some(row) = &self.result_row {
            if let Some(first) = row.look_up(context, request)? {
                return Ok(Some(first));
            }
            request.require_room(context.redis())?;
            self.run.stores_result = true;
        }
        for watched in &request.watched {
            let found = context.read_in_txn(&watched.ns, &watched.key)?;
            let is_unchanged = found.as_ref().map(|found| SeqNo(found.version)) == watched.version
                || context.was_only_consumed(watched, found.as_ref())?;
            if !is_unchanged || context.has_existed(watched)? {
                context
                    .store()
                    .record_conflict(watched.ns.name(), &watched.key);
                return Ok(Some(CommandResponse::aborted()));
            }
        }
        Ok(None)
    }

    /// Prepares the CPU caches for the next commands of a pipeline.
    fn warm_up(&self) {
        let commands = self.request.commands();
        let next = self.run.next..commands.len().min(self.run.next + multi_get::MAX_KEYS);
        if next.len() >= multi_get::MIN_KEYS {
            let first_key = |at| {
                let (command, args) = commands.get(at);
                command?.key_positions(args).next().map(|at| args.get(at))
            };
            let mut keys = SmallVec::<_, { multi_get::MAX_KEYS }>::new();
            keys.extend(next.filter_map(first_key));
            keys.dedup();
            if keys.len() >= multi_get::MIN_KEYS {
                let db = self.context.store().engine();
                db.warm_up(&self.context.ns.namespace, &keys);
            }
        }
    }

    /// The namespace in which the commands begin.
    fn first_namespace(&self) -> Option<ScopedNamespace> {
        match &self.request.namespace {
            Some(name) => self
                .context
                .store()
                .scoped_namespace(self.context.caller(), name)
                .ok(),
            None => self.context.database(self.request.db),
        }
    }

    /// Chooses how to move a job that is too much work for an event loop to the blocking pool: `NeedsDisk` if its reads
    /// probably need the disk, and otherwise `NeedsPool`.
    #[cold]
    fn move_to_pool(&self) -> JobStep {
        if self.request.batch().is_some() {
            return JobStep::NeedsDisk;
        }
        let Some(ns) = self.first_namespace() else {
            return JobStep::NeedsPool;
        };
        let redis = self.context.redis();
        let is_cold = |key| try_read(|| redis.store.read_metadata(&ns, key)).is_none();
        let sample = self.request.commands().keys().step_by(PROBE_INTERVAL);
        if sample.take(read_ahead::MAX_COMMANDS).any(is_cold) {
            JobStep::NeedsDisk
        } else {
            JobStep::NeedsPool
        }
    }

    /// Runs the next command, or the whole transaction.
    fn run_commands(&mut self) -> CommandResult {
        let context = &mut self.context;
        let request = &*self.request;
        let ends = &mut self.run.ends;
        let is_from_other_shard = self.is_from_other_shard;
        let reply_at = context.out.bytes.len();
        let read_time = &mut self.read_time;
        let is_overdue = &mut self.run.is_overdue;
        let mut check = |context: &mut Context, done: CommandResult, found_bytes: usize| {
            let deadline_ms = context.first_deadline.take();
            // Check for an overdue key before returning the command's error, because the error may be caused by that
            // key.
            if deadline_ms.is_some()
                && read_time
                    .get_or_insert_with(|| context.read_time())
                    .is_past(deadline_ms)
            {
                *is_overdue = true;
                return Err(Wait::Ack.into());
            }
            done?;
            if request.blocking.is_some() && !context.is_waiting(reply_at) {
                // The caller may have been revoked before this data was written. Check that after the read, because
                // entries can be applied at any time.
                let check_users = || Ok(context.store().require_same_users(context.caller())?);
                read_or_stop(context.may_block, check_users)?;
            }
            let reply_bytes = context.out.bytes.len() - reply_at + found_bytes;
            if request.result_slot.is_some() {
                stored_result::admit_reply(context.redis(), reply_bytes)?;
            }
            if is_from_other_shard {
                check_remote_reply(reply_bytes)
            } else {
                Ok(())
            }
        };
        if let Some(batch) = request.batch() {
            let mut applied = Applied::default();
            let mut found_bytes = 0;
            let deadline_ms = &mut self.run.deadline_ms;
            context.run_step(|context| {
                let done = context.run_batch(batch).map(|result| applied = result);
                *deadline_ms = context.first_deadline.get();
                found_bytes = batch::result_bytes(&applied.found);
                check(context, done, found_bytes)
            })?;
            self.run.reported = applied.write_indexes;
            self.run.found = applied.found;
            self.run.found_bytes = found_bytes;
            return Ok(());
        }
        let start = self.run.next;
        let (command, args) = request.commands().get(start);
        let (Some(command), Form::Single | Form::Pipeline) = (command, request.form) else {
            let end = match request.form {
                // Exclude the closing `EXEC` marker, which gets its reply in `record`.
                Form::Pipeline => request.commands().step_end(start) - 1,
                Form::Transaction => request.commands().len(),
                Form::Single => return Ok(()),
            };
            let done = context.run_step(|context| {
                let done = request.commands().run_atomically(start..end, context, ends);
                check(context, done, 0)
            });
            return done.inspect_err(|_| ends.truncate(start));
        };
        let has_blocked = self.is_parked
            || request
                .blocking
                .is_some_and(|blocking| blocking.since_ms.is_some());
        context.run_step(|context| {
            context.has_blocked = has_blocked;
            let done = context.run(command.run, command, args);
            context.has_blocked = false;
            check(context, done, 0)
        })
    }

    /// Whether the next step of a pipeline only reads, so that it may be repeated.
    fn is_read_next(&self) -> bool {
        let commands = self.request.commands();
        let is_read = |at| {
            commands
                .get(at)
                .0
                .is_none_or(|command| command.exec_mode == ExecMode::Read)
        };
        self.request.form == Form::Pipeline
            && (self.run.next..commands.step_end(self.run.next)).all(is_read)
    }

    fn is_unbounded_read_next(&self) -> bool {
        let (command, _) = self.request.commands().get(self.run.next);
        command.is_some_and(|command| command.is_unbounded_read())
    }

    /// Records the result of a step that has run.
    fn record(&mut self, result: CommandResult) -> JobStep {
        let context = &mut self.context;
        let run = &mut self.run;
        let now = context.store().clock().monotonic();
        let took = now.saturating_sub(std::mem::replace(&mut run.clock, now));
        let start = run.next;
        run.next = self.request.commands().step_end(start);
        let last = run.next - 1;
        if last > start {
            run.durations.resize(last, Duration::ZERO);
            run.ends.resize(last, context.out.bytes.len());
        }
        run.durations.push(took);
        match result {
            Err(error @ CommandError::Fenced(_)) => {
                run.answer = Some(Err(error));
                return JobStep::Done;
            }
            Err(error) if self.request.form == Form::Pipeline => {
                context.out.write_tagged_error(&error)
            }
            Err(error) => run.answer = Some(Err(error)),
            Ok(()) => {}
        }
        if self.request.form != Form::Pipeline {
            return JobStep::Done;
        }
        run.ends.push(context.out.bytes.len());
        // A version is appended to the replies after the commit, so its command must be the last.
        let must_end =
            context.replies_with_version() || context.out.bytes.len() >= MAX_PIPELINE_REPLY_BYTES;
        if run.next < self.request.commands().len() && !must_end && !self.is_too_slow {
            JobStep::More
        } else {
            JobStep::Done
        }
    }

    /// The wait of a put that has found its key taken, if `result` says so.
    fn wait_for_holder(&mut self, result: &CommandResult) -> Option<WaitSpec> {
        let (_, key) = self.request.awaited_key()?;
        let blocking = self.request.blocking?;
        if !matches!(result, Err(CommandError::Failed(error)) if error.code == Code::LockBusy) {
            return None;
        }
        // If the job left the executor to wait for an overdue holder, it would lose its place. Its timer waits instead.
        self.read_time = Some(ReadTime::EXEMPT);
        Some(WaitSpec {
            kind: WaitKind::Create,
            keys: vec![key.to_vec()],
            timeout: blocking.limit,
            ends_at_ms: self.run.deadline_ms,
            retry_with: None,
        })
    }

    /// Handles a command that found no data.
    fn block(&mut self, wait: WaitSpec) -> JobStep {
        self.run.is_blocked = true;
        if let Some(sender) = &self.wait_ends_at_ms {
            sender.send_replace(wait.ends_at_ms);
        }
        if let Some(at_ms) = wait.ends_at_ms
            && self.request.notify_flags & notify::TIME != 0
        {
            let time = Event::of_time(at_ms.saturating_mul(1_000));
            self.context.events.push(time);
        }
        let timeout = self.wait.insert(wait).timeout;
        // A parked job commits nothing. So a job that has written, for example to create a consumer, finishes instead
        // of parking, and its command is sent again.
        if !self.run.writes.is_empty() {
            return JobStep::Done;
        }
        if let Some(on_blocked) = self.on_blocked.take() {
            self.is_parked = on_blocked.send(timeout).is_ok();
        }
        if self.is_parked {
            JobStep::Blocked
        } else {
            JobStep::Done
        }
    }

    fn blocked(&self) -> Blocked {
        Blocked {
            since_ms: self.since_ms.unwrap_or_default(),
            timeout: self
                .wait
                .as_ref()
                .map_or(Duration::MAX, |wait| wait.timeout),
        }
    }

    /// The response of a blocking command that must run again.
    fn still_blocked(&self) -> CommandResponse {
        CommandResponse {
            blocked: Some(self.blocked()),
            db: self.request.db,
            ..CommandResponse::default()
        }
    }

    /// Moves the result of the last run out of the job.
    fn take_answer(&mut self) -> AttemptResult {
        self.run.answer.take().unwrap_or_else(|| {
            Ok(Some(CommandResponse {
                blocked: self.run.is_blocked.then(|| self.blocked()),
                reply: std::mem::take(&mut self.context.out.bytes),
                ends: std::mem::take(&mut self.run.ends),
                found: std::mem::take(&mut self.run.found),
                events: self.context.take_events(),
                db: self.context.db,
                ..CommandResponse::default()
            }))
        })
    }

    /// If the job has left the executor because of an overdue key: the time that the expiry horizon must reach before a
    /// retry. `None` for a parked command, which the front end sends again by itself.
    pub(super) fn awaited_time(&self) -> Option<ReadTime> {
        if self.run.is_overdue && self.run.next == 0 && !self.is_parked {
            self.read_time
        } else {
            None
        }
    }

    /// Completes a response with the versions that the commit has assigned.
    fn add_versions(&self, response: &mut CommandResponse, versions: &Versions) {
        let reported = self.run.reported.iter();
        let mut reported = reported.map(|index| versions.of((*index)? as u64));
        if self.request.batch().is_some() {
            response.versions = reported.collect();
            response.waited_ms = self.run.waited.map(|waited| waited.as_millis() as u64);
        } else if let Some(version) = reported.next() {
            response.append_version(version.unwrap_or(0));
        }
    }

    /// Adds the answer to the batch as the deduplication record. If the answer gets lost, the forwarding node's retry
    /// finds it there.
    fn store_reply(&mut self, txn: &mut Txn) -> Result<()> {
        let is_needed =
            |(delivery, _): &(Delivery, _)| delivery.is_retry || !self.run.writes.is_empty();
        let dedup = self
            .dedup
            .clone()
            .filter(is_needed)
            .filter(|_| !self.run.is_duplicate);
        let Some((Delivery { id: Some(id), .. }, replies)) = dedup else {
            return Ok(());
        };
        let answer = self.take_answer();
        let missing = if self.run.reported.is_empty() {
            Missing::Nothing
        } else if self.request.batch().is_some() {
            Missing::Versions(WrittenVersions::before(txn.batch.len(), &self.run.reported))
        } else {
            Missing::LastReply
        };
        let cached = stored_reply::encode(&answer, &missing);
        self.run.answer = Some(answer);
        let value = id.value(&cached);
        let write = PendingWrite {
            expiry: Some(Expiry::after(dedup::REPLY_TTL_MS, self.context.time_ms())),
            ..PendingWrite::plain(&value)
        };
        txn.writes.insert(&replies, &id.key(), write);
        txn.writes.emit(&mut txn.batch)
    }

    /// The result of the job, after the executor has returned it. For a cross-shard commit, the versions in
    /// `over_shards` replace those of the receipt.
    pub(super) async fn into_answer(
        mut self: Box<Self>,
        receipt: Option<Receipt>,
        over_shards: Option<&Versions>,
    ) -> AttemptResult {
        let Some(Receipt { commit, index, ack }) = receipt else {
            return if self.run.is_final {
                self.take_answer()
            } else {
                Ok(self.is_parked.then(|| self.still_blocked()))
            };
        };
        self.context.redis().add_job_lookups(&self.context.lookups);
        let ack = ack.map(Ticket::Local);
        let mut response = match self.take_answer() {
            Ok(Some(response)) => response,
            other => {
                // An error may also depend on writes that are not acknowledged yet.
                if let Some(ticket) = ack.filter(|ticket| !ticket.is_acked()) {
                    ticket.acked().await?;
                }
                return other;
            }
        };
        let writes = &self.run.writes;
        response.commit = (!writes.is_empty()).then(|| Commit {
            first: SeqNo(commit.first.0 + writes.start as u64),
            last: SeqNo(commit.first.0 + writes.end as u64 - 1),
        });
        if !self.run.reported.is_empty() {
            self.add_versions(
                &mut response,
                over_shards.unwrap_or(&Versions::Consecutive(commit)),
            );
        }
        Ok(Some(CommandResponse {
            // A `NOLOOP` client gets no invalidations for the commit reported here. So omit a commit that also contains
            // writes that the client did not ask for.
            commit: response.commit.filter(|_| !self.run.has_upkeep),
            index,
            ack,
            durations: self.run.durations,
            script_calls: self.context.scripts.calls,
            script_errors: self.context.scripts.errors,
            ..response
        }))
    }

    /// Runs one step. The context holds the attempt's batch and write set.
    fn step_in_context(&mut self, is_first: bool) -> JobStep {
        let may_block = self.context.may_block;
        if is_first && let Some(answer) = read_or_stop(may_block, || self.prepare()).transpose() {
            match answer {
                Err(CommandError::Wait(Wait::Ack)) => return JobStep::Later,
                Err(CommandError::Wait(_)) => return JobStep::NeedsDisk,
                _ => {}
            }
            if answer.is_err() {
                self.context.txn.attempt.require_fresh_state();
            }
            self.run.answer = Some(answer.map(Some));
            return JobStep::Done;
        }
        if self.run.next.is_multiple_of(multi_get::MAX_KEYS) && self.request.form == Form::Pipeline
        {
            self.warm_up();
        }
        let reply_at = self.context.out.bytes.len();
        let is_stored_read = self.dedup.is_some() && self.is_read_next();
        if !is_stored_read && self.run.read_bytes > MAX_STORED_READ_BYTES {
            return JobStep::Done;
        }
        // Run a later unbounded read of a pipeline under the limits of an event loop, which keeps it short. If it
        // exceeds them, the connection runs it instead, and can stream its reply.
        let is_optional = !is_first && self.is_unbounded_read_next();
        self.context.may_block = may_block && !is_optional;
        let result = self.run_commands();
        self.context.may_block = may_block;
        self.run.writes.end = self.context.txn.batch.len();
        if is_stored_read {
            self.run.read_bytes += self.context.out.bytes.len() - reply_at;
            if !is_first
                && !self.run.writes.is_empty()
                && self.run.read_bytes > MAX_STORED_READ_BYTES
            {
                self.context.out.bytes.truncate(reply_at);
                self.run.ends.truncate(self.run.next);
                return JobStep::Done;
            }
        }
        if let Some(wait) = self.wait_for_holder(&result) {
            self.record(Ok(()));
            return self.block(wait);
        }
        match &result {
            Err(CommandError::Wait(wait)) if is_optional && (may_block || *wait != Wait::Disk) => {
                return JobStep::Done;
            }
            Err(CommandError::Wait(Wait::BlockingPool)) => return self.move_to_pool(),
            Err(CommandError::Wait(Wait::Disk)) => return JobStep::NeedsDisk,
            // A later step of a pipeline cannot run now. End the job here, and let the caller send the remaining
            // commands again.
            Err(CommandError::Wait(_) | CommandError::Fenced(_)) if !is_first => {
                return JobStep::Done;
            }
            // The front end sends the command again, with its position in the queue and the rest of its timeout.
            Err(CommandError::Fenced(_)) if self.is_parked => return JobStep::Return,
            Err(_) if self.run.is_overdue => return JobStep::Return,
            Err(CommandError::Wait(Wait::Ack)) => return JobStep::Later,
            Err(CommandError::Wait(_)) if !self.is_too_slow => {
                self.is_too_slow = true;
                return JobStep::Return;
            }
            // Running a script again after its timeout would only double the time.
            Err(CommandError::Error(text)) => {
                self.run.is_final = self.is_too_slow && limits::is_final(text)
            }
            _ => {}
        }
        self.run.is_final |=
            planted::is(Bug::UnvalidatedError) && result.is_err() && self.run.next == 0;
        // An error such as `NOSCRIPT` can depend on state that the read set does not cover, so it needs up-to-date
        // state.
        if result.is_err() {
            self.context.txn.attempt.require_fresh_state();
        }
        let wait = self
            .context
            .take_wait(reply_at)
            .filter(|_| self.request.blocking.is_some());
        match (self.record(result), wait) {
            _ if self.run.is_final => JobStep::Return,
            (_, Some(wait)) => self.block(wait),
            (step, None) => step,
        }
    }
}

/// Fails a step for another shard's client if its reply is too large to send.
fn check_remote_reply(bytes: usize) -> CommandResult {
    if bytes > MAX_REMOTE_REPLY_BYTES {
        let detail = format!(
            "a reply from another shard has at most {MAX_REMOTE_REPLY_BYTES} bytes, and this one has {bytes}; nothing \
             was written. Read it in parts, or connect to a node of the shard that `firn shards status --key` names"
        );
        return Err(Error::new(Code::LimitExceeded, detail).into());
    }
    Ok(())
}

impl Job for CommandJob {
    fn step(&mut self, txn: &mut Txn, is_first: bool) -> JobStep {
        if is_first {
            let redis = self.context.redis();
            let clock = redis.store.clock().monotonic();
            let at = txn.batch.len();
            let steps = if self.request.form == Form::Pipeline {
                self.request.commands().len()
            } else {
                1
            };
            self.run = Run {
                ends: Vec::with_capacity(steps),
                durations: Vec::with_capacity(steps),
                writes: at..at,
                waited: self
                    .created_at
                    .map(|created_at| clock.saturating_sub(created_at)),
                clock,
                ..Run::default()
            };
            self.context.discard_results();
            self.context.out.bytes.reserve(steps * TYPICAL_REPLY_BYTES);
            let claim = self.is_claimed.take();
            let is_withdrawn = claim.is_some_and(|claim| claim.swap(true, Ordering::AcqRel));
            if is_withdrawn || self.must_return(txn, clock) {
                return JobStep::Return;
            }
            if self.needs_pool && !txn.may_block {
                return self.move_to_pool();
            }
        }
        self.context.txn.attempt.skips_read_set =
            txn.conflicts > 0 && planted::is(Bug::DroppedCondition);
        self.context.expired_fields.upkeep = if self.request.is_stale {
            Upkeep::Skipped
        } else {
            txn.upkeep
        };
        if let Some(supervisor) = &self.context.scripts.supervisor {
            supervisor.set_retrying(txn.conflicts > 0);
        }
        let earlier_writes = txn.batch.len();
        self.context.enter(txn);
        // A key/value batch runs no command. A full disk judges it by its operations.
        self.context.adds_data = self.request.batch().is_some();
        let before = self.context.out.bytes.len();
        let step = self.step_in_context(is_first);
        self.run.has_upkeep |= self.context.txn.attempt.has_upkeep();
        self.context.txn.give_back(txn);
        if !self.context.adds_data && txn.batch.len() > earlier_writes {
            txn.removals += txn.batch.len() - earlier_writes;
            self.run.has_removed = true;
        }
        txn.result_bytes += self.context.out.bytes.len().saturating_sub(before);
        txn.result_bytes += self.run.found_bytes;
        step
    }

    fn finish(&mut self, txn: &mut Txn) -> Result<()> {
        if self.context.replies_with_version() && !self.run.writes.is_empty() {
            self.run.reported = vec![Some(self.run.writes.end - 1)];
        }
        // The stored reply must directly follow the job's writes in the batch, because their versions are derived from
        // its own.
        let earlier_writes = txn.batch.len();
        let earlier_bytes = txn.batch.encoded_len();
        self.store_reply(txn)?;
        if self.run.stores_result && !self.run.is_blocked {
            let mut answer = self.take_answer();
            if let Some(row) = &self.result_row {
                row.store(txn, &mut answer, &self.run.reported, self.context.time_ms())?;
            }
            self.run.answer = Some(answer);
        }
        // A result alone is no removal, or else clients that only poll would use up the reserve of a full disk.
        let is_small = txn.batch.encoded_len() - earlier_bytes <= RESULT_BYTES_PER_DELETE;
        if self.run.has_removed && is_small {
            txn.removals += txn.batch.len() - earlier_writes;
        }
        Ok(())
    }

    fn plan_reads(&self, stage: Stage, plan: &mut ReadPlan) {
        let request = &*self.request;
        if stage == Stage::Keys {
            for watched in &request.watched {
                plan.add(&watched.ns.namespace, Depth::Value, watched.key.clone());
            }
            if let Some(row) = &self.result_row {
                plan.add(&row.rows.namespace, Depth::Value, row.slot.row_key.clone());
            }
            if let Some(batch) = request.batch() {
                for op in batch.ops_that_read(request.notify_flags) {
                    let backend = &self.context.store().backend;
                    if let Ok(namespace) = backend.namespace(batch.namespace_of(op)) {
                        plan.add(&namespace, Depth::Metadata, op.key.to_vec());
                    }
                }
            }
        }
        if request.batch().is_some() {
            return;
        }
        let Some(ns) = self.first_namespace() else {
            return;
        };
        // Read ahead for only the first commands of a pipeline, because the attempt may end before the pipeline does.
        let count = match request.form {
            Form::Pipeline => read_ahead::MAX_COMMANDS,
            Form::Single | Form::Transaction => request.commands().len(),
        };
        let commands = request.commands().commands().take(count);
        let commands = commands.filter_map(|(command, args)| Some((command?, args)));
        read_ahead::plan(self.context.redis(), &ns, commands, stage, plan);
    }

    fn wait_keys(&mut self) -> Option<WaitKeys> {
        let wait = self.wait.as_mut()?;
        let namespace = match self.request.awaited_key() {
            Some((namespace, _)) => namespace,
            None => self.context.ns.name(),
        };
        Some(WaitKeys {
            namespace: namespace.to_owned(),
            keys: std::mem::take(&mut wait.keys),
            awaited: wait.kind.awaited(),
        })
    }
}

#[cfg(test)]
mod tests;
