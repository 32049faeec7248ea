//! Runs commands as optimistic transactions, and forwards them to the leader in a cluster.
//!
//! The writes of a read-modify-write command depend on its reads, and the leader has the newest data. A follower
//! therefore forwards the whole [`CommandRequest`], with its caller. The leader executes it, commits on the condition
//! that the read set is unchanged, and replies once a quorum has the write. A conflict causes a retry, and commits on
//! the conflicting keys are serialized for a while ([`crate::latch`]).
//!
//! A request that did not reach the leader was not applied, so it is executed locally, under the same conditions. That
//! also happens if the leader's build does not accept forwarded requests. A request without a reply may have been
//! applied, and is retried only if it can be deduplicated ([`crate::dedup`]).
//!
//! ```text
//! call   := version u8 (1) | caller | flags u8 (1: transaction, 2: stale reads allowed, 4: retry) | proto u8
//!           | db u8 | wanted events u32 | at least index varint (0: any) | n varint | n * watched
//!           | n varint | n * command | optional request ID
//! caller := 0 u8: unrestricted | 1 u8, name bytes, n varint, n * permission bytes
//! watched:= namespace name bytes | namespace ID varint | key bytes | version varint, plus 1 (0: key absent)
//! command:= n varint | n * argument bytes    (n = 0: a command that the front end runs)
//! answer := version u8 (1) | kind u8 | kind 0: index varint | db u8 | n varint | n * end of a reply varint
//!           | replies bytes | n varint | n * event   | kind 1: a watched key has changed
//!           | kind 2: reply bytes, an error          | kind 3: error
//! event  := db u8 | class u32 | name bytes | key bytes
//! error  := code bytes | detail bytes | 6 * (number varint, plus 1; 0: none)
//! ```
//!
//! *bytes* is a varint length followed by that many bytes.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::{Condition, SeqNo};
use firn_io::codec::{Reader, put_bytes, put_u8, put_u32, put_varint_u64};
use firn_replica::planted::{self, Bug};
use firn_replica::{Error as ReplicaError, NodeId, ReadLevel};

use crate::access::Caller;
use crate::dedup::{self, RequestId, RequestStatus, Slot};
use crate::error::Error;
use crate::expiry::Expiry;
use crate::message::Message;
use crate::redis::args::ArgBuffer;
use crate::redis::context::{Context, MAX_ATTEMPTS, ScriptClock, TxnOutcome, Watched};
use crate::redis::error::{CommandError, CommandResult, Wait};
use crate::redis::event::{Event, notify};
use crate::redis::multi::CommandList;
use crate::redis::reply::Proto;
use crate::redis::script::limits;
use crate::redis::supervisor::Supervisor;
use crate::redis::table::COMMANDS;
use crate::service::{Core, Service};
use crate::store::Node;
use crate::txn::WriteOutcome;

const VERSION: u8 = 1;
/// Interval between polls for a new leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// First byte of a forwarded `PUBLISH`, instead of the version.
const MESSAGE: u8 = 0xff;
const IS_TRANSACTION: u8 = 1;
const IS_STALE: u8 = 2;
const IS_REPEATED: u8 = 4;

/// Commands to execute, with the client state that they depend on.
#[derive(Clone, Debug)]
pub struct CommandRequest {
    /// The commands.
    pub program: CommandList,
    /// Whether the commands are a transaction instead of a single command.
    pub is_transaction: bool,
    /// Watched keys, which must be unchanged.
    pub watched: Vec<Watched>,
    /// The selected database.
    pub db: usize,
    /// A namespace to use instead of a numbered database.
    pub namespace: Option<String>,
    /// The RESP version of the replies.
    pub proto: Proto,
    /// Mask of the event classes to collect.
    pub wanted: u32,
    /// Log index of the client's last write, which must be applied before the commands read.
    pub at_least: Option<u64>,
    /// Whether stale reads are allowed.
    pub is_stale: bool,
    /// Whether this node has already passed a read barrier for these commands.
    pub is_fresh: bool,
    /// The request ID, if the request was forwarded.
    pub once: Option<RequestId>,
    /// Whether this is a retry, whose earlier attempt may still be running on another node.
    pub is_retry: bool,
}

impl CommandRequest {
    /// A request with default client state. Several commands form a transaction.
    pub fn of(program: CommandList) -> Self {
        let (is_transaction, watched, db) = (program.len() != 1, Vec::new(), 0);
        Self {
            program,
            is_transaction,
            watched,
            db,
            namespace: None,
            proto: Proto::V2,
            wanted: 0,
            at_least: None,
            is_stale: false,
            is_fresh: false,
            once: None,
            is_retry: false,
        }
    }
}

/// The result of a [`CommandRequest`].
#[derive(Debug)]
pub struct CommandResponse {
    /// Whether the commands committed, or a watched key had changed.
    pub verdict: TxnOutcome,
    /// The replies.
    pub reply: Vec<u8>,
    /// The end offset in `reply` of each reply of a transaction.
    pub ends: Vec<usize>,
    /// The events to publish, such as keyspace notifications.
    pub events: Vec<Event>,
    /// The selected database after the commands.
    pub db: usize,
    /// Raft log index of the write.
    pub index: Option<u64>,
}

impl CommandResponse {
    fn of(context: Context, ends: Vec<usize>, index: Option<u64>) -> Self {
        Self {
            verdict: TxnOutcome::Submitted,
            reply: context.out.bytes,
            ends,
            events: context.events,
            db: context.db,
            index,
        }
    }

    /// Whether the result has one reply for each command of `call`.
    fn is_for(&self, call: &CommandRequest) -> bool {
        let ends = &self.ends;
        let replies = match call.is_transaction && self.verdict == TxnOutcome::Submitted {
            true => call.program.len(),
            false => 0,
        };
        ends.len() == replies
            && ends.is_sorted()
            && ends.last().is_none_or(|&end| end <= self.reply.len())
    }

    fn changed() -> Self {
        Self {
            verdict: TxnOutcome::Aborted,
            reply: Vec::new(),
            ends: Vec::new(),
            events: Vec::new(),
            db: 0,
            index: None,
        }
    }
}

impl Service {
    /// Runs commands, locally or on the leader, and returns when their writes are acknowledged.
    ///
    /// # Errors
    /// The error reply of a single command, or a read or write failure. The error code says if the outcome is unknown.
    pub async fn call(&self, call: Arc<CommandRequest>) -> Result<CommandResponse, CommandError> {
        if call.program.scripts().next().is_some() {
            // This node's setting applies even if the leader would run the scripts.
            self.scripts().need_enabled()?;
        }
        // Scans and large requests run locally, to save the leader's time and the transfer.
        if let Some(node) = self.inner.store.node()
            && !call.program.is_slow()
            && call.namespace.is_none()
            // A forwarded call carries neither command rules nor channels, and scripts check both.
            && !(call.program.has_scripts() && self.caller().has_rules())
            && node.can_forward()
        {
            let slot = self.inner.slots.take();
            let done = self.forward(&**node, call, &slot).await;
            slot.free();
            return done;
        }
        self.execute_locally(call).await
    }

    /// Forwards a request to the leader, or executes it locally if no other node accepts it as leader.
    async fn forward(
        &self,
        node: &dyn Node,
        call: Arc<CommandRequest>,
        slot: &Slot<'_>,
    ) -> Result<CommandResponse, CommandError> {
        let knows_once = node.db().format_level() >= dedup::FORMAT_VERSION;
        let once = knows_once.then(|| slot.call(|| self.random()));
        let (answer, is_repeated) = self.call_leader(node, &call, once).await?;
        if let Some(answer) = answer {
            let answer = decode_answer(&answer);
            if matches!(answer, Some(Ok(_) | Err(CommandError::Error(_)))) {
                let scripts = call.program.scripts();
                scripts.for_each(|script| self.scripts().record_completed(script));
            }
            match answer {
                // The receiver is no longer the leader, or not yet.
                Some(Err(CommandError::Failed(error))) if error.code == Code::NoLeader => {}
                Some(Ok(answer)) if !answer.is_for(&call) => return Err(unreadable()),
                Some(Ok(answer)) => {
                    if answer.verdict == TxnOutcome::Submitted && answer.db != call.db {
                        // Catch up, because this node may not know the selected database yet. Ignore errors: the
                        // request is applied, and an error would make the client repeat it.
                        let _ = self.read_barrier(false, answer.index).await;
                    }
                    return Ok(answer);
                }
                Some(refused) => return refused,
                None => return Err(unreadable()),
            }
        }
        // An old leader may still be running an earlier attempt.
        let call = match is_repeated {
            true => Arc::new(CommandRequest {
                once,
                is_retry: is_repeated,
                ..CommandRequest::clone(&call)
            }),
            false => call,
        };
        self.execute_locally(call).await
    }

    /// Sends a request to the leader, and retries with the next leader if the first fails without applying it. Returns
    /// the reply and whether there was a retry. No reply means that the last attempt was not delivered.
    async fn call_leader(
        &self,
        node: &dyn Node,
        call: &CommandRequest,
        once: Option<RequestId>,
    ) -> Result<(Option<Bytes>, bool), Error> {
        let mut is_repeated = false;
        loop {
            let mut request = encode_call(self.caller(), call, is_repeated);
            let status = node.status();
            if let Some(once) = &once {
                once.encode(&mut request);
            }
            let called = node.forward(request.into()).await;
            let (Err(ReplicaError::Unknown(_)), Some(once)) = (&called, once) else {
                return Ok((called?, is_repeated));
            };
            // If the leader changed in the meantime, the receiver of the request is unknown.
            let callee = status.leader.filter(|id| node.status().leader == Some(*id));
            let found = match callee {
                Some(callee) => self.recover_reply(node, callee, &once).await,
                None => None,
            };
            match found {
                Some(Some(answer)) => return Ok((Some(answer), true)),
                Some(None) => {
                    self.need_safe_retry(call)?;
                    is_repeated = true;
                }
                None => return Ok((called?, true)),
            }
        }
    }

    /// Refuses to retry a script that was running when its leader failed, unless it completed before. The script may
    /// have caused the failure, and retries would then stop one node after the other.
    fn need_safe_retry(&self, call: &CommandRequest) -> Result<(), Error> {
        let mut scripts = call.program.scripts();
        if scripts.all(|script| self.scripts().has_completed(script)) {
            return Ok(());
        }
        let detail = "the leader failed while it ran this script for the first time; the script was not retried and \
                      wrote nothing. Check the log of that node before you send it again";
        tracing::warn!("{detail}");
        Err(Error::new(Code::NoLeader, detail))
    }

    /// Looks for the cached reply of a request whose leader failed. Returns `Some(None)` if the request has not been
    /// applied, and `None` if the outcome is unknown.
    async fn recover_reply(
        &self,
        node: &dyn Node,
        callee: NodeId,
        once: &RequestId,
    ) -> Option<Option<Bytes>> {
        let begun = self.clock().monotonic();
        while self.clock().monotonic().saturating_sub(begun) < node.request_timeout() {
            // Once a new leader is established, no further entry of the old leader can commit.
            let barrier = node.read_barrier(ReadLevel::Linearizable).await;
            if barrier.is_ok() && node.status().leader.is_some_and(|id| id != callee) {
                let Some(place) = self.system_place(dedup::REPLY_NAMESPACE) else {
                    return Some(None);
                };
                let entry = self.row(&place, &once.key()).ok()?;
                return match entry.as_ref().map(|entry| once.status(&entry.value)) {
                    // The request may have been applied, but its reply is not available.
                    Some(RequestStatus::Applied([]) | RequestStatus::Superseded) => None,
                    Some(RequestStatus::Applied(answer)) => {
                        Some(Some(Bytes::copy_from_slice(answer)))
                    }
                    Some(RequestStatus::NotApplied) | None => Some(None),
                };
            }
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
        None
    }

    /// Returns the condition that the request's slot is unchanged or, as `Err`, the result of a duplicate request.
    fn check_duplicate(
        &self,
        once: &RequestId,
    ) -> Result<Condition, Result<CommandResponse, CommandError>> {
        let unknown = |why| Err(Error::new(Code::OutcomeUnknown, why).into());
        let Some(place) = self.system_place(dedup::REPLY_NAMESPACE) else {
            return Ok(Condition::Absent);
        };
        let entry = self.row(&place, &once.key());
        let Some(entry) = entry.map_err(|error| Err(error.into()))? else {
            return Ok(Condition::Absent);
        };
        match once.status(&entry.value) {
            RequestStatus::NotApplied => Ok(Condition::VersionEquals(entry.version)),
            RequestStatus::Applied(answer) => {
                let lost = || unknown("the request was applied, but its reply is lost");
                Err(decode_answer(answer).unwrap_or_else(lost))
            }
            RequestStatus::Superseded => Err(unknown(
                "the forwarding node no longer waits for this request",
            )),
        }
    }

    /// Adds the reply to the batch, in case the forwarding node does not receive it. An error is stored as an empty
    /// reply.
    async fn cache_reply(
        &self,
        (once, slot): (&RequestId, Condition),
        context: &mut Context,
        ends: &[usize],
        is_error: bool,
    ) -> Result<(), CommandError> {
        let place = self.agree_on_system_place(dedup::REPLY_NAMESPACE).await?;
        let answer = match context.answers_version() || is_error {
            // No reply to cache: it is an error, or contains the version of this write, which is not known yet.
            true => Vec::new(),
            false => encode_answer(&Ok(CommandResponse {
                verdict: TxnOutcome::Submitted,
                reply: context.out.bytes.clone(),
                ends: ends.to_vec(),
                // Do not store `MONITOR` events with the cached reply.
                events: {
                    let events = context.events.iter();
                    let events = events.filter(|event| event.class != notify::COMMAND);
                    events.cloned().collect()
                },
                db: context.db,
                index: None,
            })),
        };
        let value = once.value(&answer);
        context.batch.require(&place, &once.key(), slot)?;
        let expiry = Expiry::after(dedup::REPLY_TTL_MS, self.time_ms());
        let row = (&place, once.key());
        Ok(context.batch.put(row.0, &row.1, &value, Some(expiry))?)
    }

    /// Executes the commands once, on the blocking pool if necessary.
    async fn attempt(
        &self,
        call: &Arc<CommandRequest>,
        is_retry: bool,
        moment: Option<ScriptClock>,
    ) -> Result<(Context, Vec<usize>, CommandResult), CommandError> {
        let forgets = is_retry && planted::is(Bug::DroppedCondition);
        let run = move |service: Service, call: &CommandRequest, on_thread: bool, supervisor| {
            let mut context = Context::new(service, &COMMANDS);
            context.may_block = on_thread;
            context.out.proto = call.proto;
            context.notify_flags = call.wanted;
            context.skips_read_set = forgets;
            context.moment = moment;
            context.supervisor = supervisor;
            let mut ends = Vec::new();
            let chosen = match &call.namespace {
                Some(name) => context.select_namespace(name),
                None if context.select(call.db) => Ok(()),
                None => Err(Error::new(Code::NamespaceNotFound, "the database was dropped").into()),
            };
            let done = chosen.and_then(|()| context.attempt(|s| run_once(call, s, &mut ends)));
            (context, ends, done)
        };
        if !call.program.is_slow() && self.reads_are_cheap() {
            let tried = run(self.clone(), call, false, None);
            if !matches!(tried.2, Err(CommandError::Hold(Wait::BlockingPool))) {
                return Ok(tried);
            }
        }
        let (service, call) = (self.clone(), Arc::clone(call));
        if call.program.scripts().next().is_none() {
            return Ok(self
                .blocking(move || Ok(run(service, &call, true, None)))
                .await?);
        }
        let permit = self.scripts().blocking_permit().await?;
        let supervisor = Arc::new(Supervisor::default());
        let shared = Arc::clone(&supervisor);
        let job = self.blocking(move || {
            let _permit = permit;
            Ok(run(service, &call, true, Some(shared)))
        });
        tokio::select! {
            biased;
            done = job => Ok(done?),
            reply = supervisor.until_stuck() => {
                let user = self.caller().name();
                tracing::error!(user, "a script cannot be stopped and keeps a CPU busy; restart the server to end it");
                Err(reply)
            }
        }
    }

    async fn execute_locally(
        &self,
        call: Arc<CommandRequest>,
    ) -> Result<CommandResponse, CommandError> {
        let stripes = call.program.stripes(&call.watched);
        let is_own = !self.is_node();
        let (mut at_least, mut is_fresh) =
            (call.at_least, is_own || call.is_stale || call.is_fresh);
        if call.program.scans() && !is_fresh {
            self.read_barrier(false, at_least).await?;
            is_fresh = true;
        }
        let mut held = None;
        // The sender retries after this timeout, so give up well before it.
        let timeout = self.inner.store.node().map(|node| node.request_timeout());
        let begun = self.clock().monotonic();
        let is_late = || {
            let passed = self.clock().monotonic().saturating_sub(begun);
            timeout.is_some_and(|timeout| passed >= timeout / 2)
        };
        let mut moment = None;
        for tries in 0..MAX_ATTEMPTS {
            if held.is_none() && self.is_hot(stripes) {
                held = Some(self.hold(stripes).await);
            }
            if is_late() {
                let detail = "timed out waiting for contended keys; the commands were not applied";
                return Err(Error::overloaded(detail, 100).into());
            }
            if at_least.is_some_and(|index| !self.has_applied(index)) {
                self.read_barrier(true, at_least).await?;
            }
            let slot = match call.once.as_ref().map(|once| self.check_duplicate(once)) {
                Some(Err(answer)) => return answer,
                Some(Ok(slot)) => slot,
                None => Condition::Absent,
            };
            let (mut context, ends, done) = self.attempt(&call, tries > 0, moment).await?;
            moment = context.moment;
            let (reads, writes) = (context.batch.conditions(), !context.batch.is_empty());
            // A single read needs no validation: a read barrier is enough.
            let is_simple = call.watched.is_empty() && reads <= 1 && !context.reads_rows;
            let only_reads = !is_own && !writes && is_simple;
            if matches!(&done, Err(CommandError::Error(text)) if limits::is_final(text)) {
                // Running it again on newer data would only double its time.
                return done.map(|()| CommandResponse::changed());
            }
            let is_final = done.is_err() || only_reads;
            if is_final && !is_fresh && (reads > 0 || done.is_err() || call.program.is_read()) {
                self.read_barrier(false, at_least).await?;
                is_fresh = true;
                continue;
            }
            if is_own && done.is_err() {
                // An error reply may also depend on unacknowledged writes, so wait for them.
                context.batch.clear();
                let ticket = self.submit(&mut context.batch, context.durability)?;
                ticket.acked().await?;
            }
            let once = call.once.as_ref().filter(|_| writes || call.is_retry);
            if is_final && once.is_none() {
                done?;
                return Ok(CommandResponse::of(context, ends, None));
            }
            if done.is_err() {
                context.batch.clear();
            }
            if let Some(once) = once {
                self.cache_reply((once, slot), &mut context, &ends, done.is_err())
                    .await?;
            }
            let placed = match self.submit(&mut context.batch, context.durability) {
                Ok(ticket) => {
                    if is_own {
                        context.wake_blocked();
                    }
                    ticket.acked().await?
                }
                // A standalone server checks conditions on submission.
                Err(error) if error.code == Code::ConditionFailed => WriteOutcome {
                    index: 0,
                    commit: Err(error),
                },
                Err(error) => return Err(error.into()),
            };
            match placed.commit {
                Ok(commit) => {
                    self.note_round(stripes, false);
                    // The cached reply is the last write of the batch.
                    let kept = u64::from(once.is_some());
                    done?;
                    context.write_version(SeqNo(commit.last.0 - kept));
                    return Ok(CommandResponse::of(context, ends, Some(placed.index)));
                }
                Err(error) if error.code == Code::ConditionFailed => {
                    let watched_keys = call.watched.len();
                    if error
                        .index
                        .is_some_and(|index| (index as usize) < watched_keys)
                    {
                        return Ok(CommandResponse::changed());
                    }
                    self.note_round(stripes, true);
                    at_least = at_least.max(Some(placed.index));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::overloaded("too many write conflicts", 1).into())
    }
}

fn unreadable() -> CommandError {
    Error::new(Code::OutcomeUnknown, "cannot decode the leader's reply").into()
}

fn run_once(call: &CommandRequest, context: &mut Context, ends: &mut Vec<usize>) -> CommandResult {
    if call.is_transaction {
        return call.program.run_once(context, &call.watched, ends);
    }
    match call.program.commands().next() {
        Some((Some(command), args)) => context.run(command.run, command, args),
        _ => Ok(()),
    }
}

impl Core {
    /// Starts serving the requests that other nodes forward to this node when it is the leader.
    pub fn serve_forwarded(&self) {
        self.set_forward_handler(
            |core, request| async move { core.handle_forwarded(&request).await },
        );
    }

    /// Broadcasts a message that a local client has published to the other nodes.
    pub fn broadcast_message(&self, message: Message<'_>) {
        if let Some(node) = self.inner.store.node() {
            let mut told = vec![MESSAGE];
            put_bytes(&mut told, message.channel);
            put_bytes(&mut told, message.text);
            put_u8(&mut told, u8::from(message.is_sharded));
            node.broadcast(&told.into());
        }
    }

    /// Publishes a message to the subscribers on all nodes.
    pub(crate) fn publish(&self, message: Message<'_>) {
        if let Some(take) = self.inner.listener.get() {
            take(message);
        }
        self.broadcast_message(message);
    }

    /// Registers the callback for messages that are published on other nodes. Only the first registration takes effect.
    pub fn on_message(&self, take: impl Fn(Message<'_>) + Send + Sync + 'static) {
        let _ = self.inner.listener.set(Box::new(take));
    }

    fn take_message(&self, told: &[u8]) -> Option<()> {
        let mut r = Reader::new(told);
        self.inner.listener.get()?(Message {
            channel: r.bytes()?,
            text: r.bytes()?,
            // Older builds have no sharded messages and omit this byte.
            is_sharded: r.u8() == Some(1),
        });
        Some(())
    }

    /// Handles a request that another node forwarded.
    async fn handle_forwarded(&self, request: &[u8]) -> Vec<u8> {
        if let Some((&MESSAGE, told)) = request.split_first() {
            // A broadcast gets no reply.
            let _ = self.take_message(told);
            return Vec::new();
        }
        let Some((mut caller, call)) = decode_call(self, request) else {
            let detail = "cannot decode the forwarded request: its sender runs another build";
            return encode_answer(&Err(Error::new(Code::NoLeader, detail).into()));
        };
        if planted::is(Bug::ForgottenCaller) {
            caller = Caller::UNRESTRICTED;
        }
        let node = self.inner.store.node();
        let answer = match call {
            _ if !node.is_some_and(|node| node.is_leader()) => {
                Err(Error::new(Code::NoLeader, "this node is not the leader").into())
            }
            // The namespace of a watched key was dropped or recreated.
            None => Ok(CommandResponse::changed()),
            Some(call) => self.serve(caller).execute_locally(Arc::new(call)).await,
        };
        encode_answer(&answer)
    }
}

fn encode_call(caller: &Caller, call: &CommandRequest, is_repeated: bool) -> Vec<u8> {
    let mut out = vec![VERSION];
    caller.encode(&mut out);
    let flags = [
        (call.is_transaction, IS_TRANSACTION),
        (call.is_stale, IS_STALE),
        (is_repeated, IS_REPEATED),
    ];
    let flags = flags.iter().filter(|(is_set, _)| *is_set);
    put_u8(&mut out, flags.fold(0, |all, (_, flag)| all | flag));
    put_u8(&mut out, if call.proto == Proto::V3 { 3 } else { 2 });
    put_u8(&mut out, call.db as u8);
    put_u32(&mut out, call.wanted);
    put_varint_u64(&mut out, call.at_least.unwrap_or(0));
    put_varint_u64(&mut out, call.watched.len() as u64);
    for watched in &call.watched {
        put_bytes(&mut out, watched.ns.name().as_bytes());
        put_varint_u64(&mut out, u64::from(watched.ns.id()));
        put_bytes(&mut out, &watched.key);
        put_varint_u64(&mut out, watched.version.map_or(0, |version| version.0 + 1));
    }
    put_varint_u64(&mut out, call.program.len() as u64);
    for (command, args) in call.program.commands() {
        let args = if command.is_some() {
            args
        } else {
            args.from(usize::MAX)
        };
        put_varint_u64(&mut out, args.len() as u64);
        args.iter().for_each(|arg| put_bytes(&mut out, arg));
    }
    out
}

/// Returns `None` for malformed input. The call is `None` if the namespace of a watched key was dropped or recreated,
/// which counts as a change of the key.
fn decode_call(core: &Core, bytes: &[u8]) -> Option<(Caller, Option<CommandRequest>)> {
    let mut r = Reader::new(bytes);
    if r.u8()? != VERSION {
        return None;
    }
    let caller = Caller::decode(&mut r)?;
    let service = core.serve(caller.clone());
    let flags = r.u8()?;
    let proto = if r.u8()? == 3 { Proto::V3 } else { Proto::V2 };
    let (db, wanted, at_least) = (usize::from(r.u8()?), r.u32()?, r.varint_u64()?);
    let (mut watched, mut is_same) = (Vec::new(), true);
    for _ in 0..r.varint_u64()? {
        let (name, id) = (std::str::from_utf8(r.bytes()?).ok()?, r.varint_u64()?);
        let (key, version) = (r.bytes()?.to_vec(), r.varint_u64()?);
        match service.scoped_namespace(name) {
            Ok(ns) if u64::from(ns.id()) == id => watched.push(Watched {
                ns,
                key,
                version: version.checked_sub(1).map(SeqNo),
                touched: false,
            }),
            _ => is_same = false,
        }
    }
    let mut program = CommandList::default();
    for _ in 0..r.varint_u64()? {
        let mut joined = ArgBuffer::default();
        for _ in 0..r.varint_u64()? {
            joined.push(r.bytes()?);
        }
        let args = joined.args();
        let row = match args.is_empty() {
            true => u16::MAX,
            false => COMMANDS.row_of(args)?,
        };
        program.push(row, args);
    }
    let call = CommandRequest {
        program,
        is_transaction: flags & IS_TRANSACTION != 0,
        watched,
        db,
        namespace: None,
        proto,
        wanted,
        at_least: Some(at_least).filter(|&index| index > 0),
        is_stale: flags & IS_STALE != 0,
        is_fresh: false,
        once: match r.is_empty() {
            true => None,
            false => Some(RequestId::decode(&mut r)?),
        },
        is_retry: flags & IS_REPEATED != 0,
    };
    r.is_empty().then_some((caller, is_same.then_some(call)))
}

fn encode_answer(answer: &Result<CommandResponse, CommandError>) -> Vec<u8> {
    let mut out = vec![VERSION];
    match answer {
        Ok(answer) if answer.verdict == TxnOutcome::Aborted => put_u8(&mut out, 1),
        Ok(answer) => {
            put_u8(&mut out, 0);
            put_varint_u64(&mut out, answer.index.unwrap_or(0));
            put_u8(&mut out, answer.db as u8);
            put_varint_u64(&mut out, answer.ends.len() as u64);
            for &end in &answer.ends {
                put_varint_u64(&mut out, end as u64);
            }
            put_bytes(&mut out, &answer.reply);
            put_varint_u64(&mut out, answer.events.len() as u64);
            for event in &answer.events {
                put_u8(&mut out, event.db as u8);
                put_u32(&mut out, event.class);
                put_bytes(&mut out, event.name.as_bytes());
                put_bytes(&mut out, &event.key);
            }
        }
        Err(CommandError::Error(text)) => {
            put_u8(&mut out, 2);
            put_bytes(&mut out, text.as_bytes());
        }
        Err(CommandError::Failed(error)) => encode_error(&mut out, error),
        Err(CommandError::Lock | CommandError::Hold(_)) => {
            let detail = "the commands did not complete";
            encode_error(&mut out, &Error::new(Code::Internal, detail));
        }
    }
    out
}

fn numbers(error: &Error) -> [Option<u64>; 6] {
    [
        error.limit,
        error.actual,
        error.version,
        error.index.map(u64::from),
        error.oldest_version,
        error.retry_after_ms,
    ]
}

fn encode_error(out: &mut Vec<u8>, error: &Error) {
    put_u8(out, 3);
    put_bytes(out, error.code.name().as_bytes());
    put_bytes(out, error.detail.as_bytes());
    for number in numbers(error) {
        put_varint_u64(out, number.map_or(0, |number| number.saturating_add(1)));
    }
}

fn decode_answer(bytes: &[u8]) -> Option<Result<CommandResponse, CommandError>> {
    let mut r = Reader::new(bytes);
    if r.u8()? != VERSION {
        return None;
    }
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let answer = match r.u8()? {
        0 => {
            let (index, db) = (r.varint_u64()?, usize::from(r.u8()?));
            let ends = (0..r.varint_u64()?).map(|_| usize::try_from(r.varint_u64()?).ok());
            let ends = ends.collect::<Option<Vec<_>>>()?;
            let reply = r.bytes()?.to_vec();
            let mut events = Vec::new();
            for _ in 0..r.varint_u64()? {
                let (db, class) = (usize::from(r.u8()?), r.u32()?);
                let (name, key) = (Cow::Owned(text(r.bytes()?)), r.bytes()?.to_vec());
                events.push(Event {
                    db,
                    class,
                    name,
                    key,
                });
            }
            Ok(CommandResponse {
                verdict: TxnOutcome::Submitted,
                reply,
                ends,
                events,
                db,
                index: Some(index).filter(|&index| index > 0),
            })
        }
        1 => Ok(CommandResponse::changed()),
        2 => Err(CommandError::Error(Cow::Owned(text(r.bytes()?)))),
        3 => {
            let code = Code::from_name(&text(r.bytes()?)).unwrap_or(Code::Internal);
            let detail = text(r.bytes()?);
            let mut next = || r.varint_u64().map(|number| number.checked_sub(1));
            let (limit, actual, version) = (next()?, next()?, next()?);
            let (index, oldest_version, retry_after_ms) = (next()?, next()?, next()?);
            Err(CommandError::from(Error {
                limit,
                actual,
                version,
                index: index.and_then(|index| u32::try_from(index).ok()),
                oldest_version,
                retry_after_ms,
                ..Error::new(code, detail)
            }))
        }
        _ => return None,
    };
    r.is_empty().then_some(answer)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use firn_api::limits::Limits;
    use firn_engine::{Db, Durability};
    use firn_io::clock::ManualClock;
    use firn_io::exec::ThreadPool;
    use firn_io::fs::mem::MemFs;
    use firn_io::rng::SeededEntropy;

    use super::*;
    use crate::access::{Grant, Right, Settings};
    use crate::service::Parts;

    fn core() -> Core {
        let env = firn_io::Env {
            fs: Arc::new(MemFs::new()),
            clock: Arc::new(ManualClock::new(1_700_000_000_000)),
            entropy: Arc::new(SeededEntropy::new(1)),
            exec: Arc::new(ThreadPool::new(2)),
        };
        let parts = Parts {
            clock: Arc::clone(&env.clock),
            fs: Arc::clone(&env.fs),
            exec: Arc::clone(&env.exec),
            limits: Limits::default(),
            durability: Durability::Sync,
            write_delay: Duration::from_secs(1),
            checkpoint_dir: "/checkpoints".into(),
            access: Settings::default(),
            entropy: Arc::clone(&env.entropy),
        };
        let db = Db::open_with(env, "/db", firn_engine::Options::default()).unwrap();
        Core::new(db, parts)
    }

    fn call(commands: &[&[&str]]) -> CommandRequest {
        let mut program = CommandList::default();
        for words in commands {
            program.add(words).unwrap();
        }
        CommandRequest::of(program)
    }

    async fn replies(service: &Service, call: CommandRequest) -> String {
        match service.call(Arc::new(call)).await {
            Ok(answer) => String::from_utf8(answer.reply).unwrap(),
            Err(stop) => format!("{stop:?}"),
        }
    }

    #[tokio::test]
    async fn commands_are_done_alone_and_together() {
        let service = core().serve(Caller::UNRESTRICTED);
        let incr = || call(&[&["incr", "n"]]);
        assert_eq!(replies(&service, incr()).await, ":1\r\n");
        let both = call(&[&["incr", "n"], &["append", "n", "x"], &["incr", "n"]]);
        let told = replies(&service, both).await;
        assert!(told.starts_with(":2\r\n:2\r\n-ERR value is not"), "{told}");
        let told = replies(&service, incr()).await;
        assert!(told.contains("not an integer"), "{told}");
        let mut old = call(&[&["set", "n", "9"]]);
        old.is_transaction = true;
        old.watched.push(Watched {
            ns: service.default_place(),
            key: b"n".to_vec(),
            version: None,
            touched: false,
        });
        let answer = service.call(Arc::new(old)).await.unwrap();
        assert_eq!(answer.verdict, TxnOutcome::Aborted);
        assert!(CommandList::default().add(&["incr"]).is_err());
        assert!(CommandList::default().add(&["nothing", "n"]).is_err());
    }

    #[tokio::test]
    async fn a_call_is_the_same_at_the_other_end() {
        let core = core();
        let grants = vec![Grant::parse("write:default/a%20b").unwrap()];
        let caller = Caller::of("ada", Arc::default(), grants);
        let mut sent = call(&[&["object", "encoding", "k"], &["set", "a b", "v"]]);
        // A placeholder for a command that the front end runs.
        sent.program.push(u16::MAX, ArgBuffer::default().args());
        sent.watched.push(Watched {
            ns: core.serve(caller.clone()).default_place(),
            key: b"w".to_vec(),
            version: Some(SeqNo(7)),
            touched: false,
        });
        (sent.db, sent.wanted, sent.at_least) = (3, 77, Some(12));
        (sent.proto, sent.is_stale) = (Proto::V3, true);
        let bytes = encode_call(&caller, &sent, false);
        let (who, got) = decode_call(&core, &bytes).unwrap();
        let got = got.unwrap();
        assert_eq!(encode_call(&who, &got, false), bytes);
        assert_eq!((who.name(), got.program.len(), got.db), ("ada", 3, 3));
        assert!(who.scope("default").need(Right::Write, b"a b").is_ok());
        assert!(who.scope("default").need(Right::Write, b"b").is_err());
        for cut in 0..bytes.len() {
            assert!(decode_call(&core, &bytes[..cut]).is_none(), "{cut}");
        }
        // The watched key's namespace no longer exists.
        sent.watched[0].ns = core
            .serve(Caller::UNRESTRICTED)
            .place_or_create("db4")
            .unwrap();
        let bytes = encode_call(&caller, &sent, false);
        core.engine().drop_namespace("db4").unwrap();
        assert!(decode_call(&core, &bytes).unwrap().1.is_none());
    }

    #[test]
    fn an_answer_is_the_same_at_the_other_end() {
        let done = CommandResponse {
            verdict: TxnOutcome::Submitted,
            reply: b":1\r\n:2\r\n".to_vec(),
            ends: vec![4, 8],
            events: vec![Event {
                db: 2,
                class: 8,
                name: Cow::Borrowed("incrby"),
                key: b"k".to_vec(),
            }],
            db: 2,
            index: Some(300),
        };
        let failed = Error {
            retry_after_ms: Some(0),
            index: Some(3),
            ..Error::new(Code::Overloaded, "much to do")
        };
        for sent in [
            Ok(done),
            Ok(CommandResponse::changed()),
            Err(CommandError::Error("ERR no".into())),
            Err(failed.into()),
        ] {
            let bytes = Bytes::from(encode_answer(&sent));
            let got = decode_answer(&bytes).unwrap();
            assert_eq!(format!("{got:?}"), format!("{sent:?}"));
            for cut in 0..bytes.len() {
                assert!(decode_answer(&bytes.slice(..cut)).is_none(), "{cut}");
            }
        }
    }
}
