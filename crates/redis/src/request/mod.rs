//! A request to run commands, and its result.

pub mod drop_steps;
pub mod multi;

use std::sync::Arc;
use std::time::Duration;

use firn_engine::{Commit, Durability};
use firn_kv::batch::{Found, KvBatch, Op};
use firn_store::backend::ticket::Ticket;
use firn_store::backend::write::INLINE_WRITE_BYTES;
use firn_store::dedup::RequestId;
use firn_store::idempotency::ResultSlot;

use crate::context::{CallStats, ErrorStats, Watched};
use crate::error::CommandError;
use crate::pubsub::event::Event;
use crate::reply::{Proto, ReplyBuffer};
use crate::request::multi::CommandList;

/// How the commands of a request belong together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// One command. Its error is the error of the request.
    Single,
    /// All commands are one atomic step. The error of a command is its reply.
    Transaction,
    /// Each [step](multi) is atomic by itself, and its error is its reply. The response may cover only the first
    /// few steps. The others have not run.
    Pipeline,
}

/// What a request runs.
#[derive(Clone, Debug)]
pub enum Payload {
    /// Redis commands.
    Commands(CommandList),
    /// A batch of the key/value API. Its form is [`Form::Single`].
    Batch(Arc<KvBatch>),
}

/// Commands or a batch to execute, with the client state that they depend on.
#[derive(Clone, Debug)]
pub struct CommandRequest {
    /// What runs.
    pub payload: Payload,
    /// How its commands belong together.
    pub form: Form,
    /// Keys that must be unchanged for a transaction to run.
    pub watched: Vec<Watched>,
    /// The selected database.
    pub db: usize,
    /// A namespace to use instead of a numbered database.
    pub namespace: Option<String>,
    /// The RESP version of the replies.
    pub proto: Proto,
    /// Mask of the event classes to collect.
    pub notify_flags: u32,
    /// The durability of the writes. `None`: the server's default.
    pub durability: Option<Durability>,
    /// Log index of the client's last write, which must be applied before the commands read.
    pub at_least: Option<u64>,
    /// Whether stale reads are allowed.
    pub is_stale: bool,
    /// Whether this node has already passed a read barrier for these commands.
    pub is_fresh: bool,
    /// Set if a single blocking command may wait for data, or a put for its key to be free.
    pub blocking: Option<Blocking>,
    /// Whether a pipeline goes to one shard after the other, instead of to several at once.
    pub is_shard_by_shard: bool,
    /// Set if a request of one step has an idempotency key.
    pub result_slot: Option<Arc<ResultSlot>>,
}

impl CommandRequest {
    /// A request with default client state. Several commands form a transaction.
    pub fn of(commands: CommandList) -> Self {
        Self {
            form: match commands.len() {
                1 => Form::Single,
                _ => Form::Transaction,
            },
            payload: Payload::Commands(commands),
            watched: Vec::new(),
            db: 0,
            namespace: None,
            proto: Proto::V2,
            notify_flags: 0,
            durability: None,
            at_least: None,
            is_stale: false,
            is_fresh: false,
            blocking: None,
            is_shard_by_shard: false,
            result_slot: None,
        }
    }

    /// A request to run a batch.
    pub fn of_batch(batch: Arc<KvBatch>) -> Self {
        Self {
            form: Form::Single,
            payload: Payload::Batch(batch),
            ..Self::of(CommandList::default())
        }
    }

    /// Its commands. A batch has none.
    #[inline]
    pub fn commands(&self) -> &CommandList {
        static NONE: CommandList = CommandList::EMPTY;
        match &self.payload {
            Payload::Commands(commands) => commands,
            Payload::Batch(_) => &NONE,
        }
    }

    /// Its batch, if it is one.
    #[inline]
    pub fn batch(&self) -> Option<&KvBatch> {
        match &self.payload {
            Payload::Commands(_) => None,
            Payload::Batch(batch) => Some(batch),
        }
    }

    /// The keys that the request declares, in any namespace.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let ops = self.batch().into_iter().flat_map(|batch| batch.key_ops());
        self.commands().keys().chain(ops.flat_map(Op::positions))
    }

    /// See [`KvBatch::awaited_key`].
    #[inline]
    pub fn awaited_key(&self) -> Option<(&str, &[u8])> {
        self.batch()?.awaited_key()
    }

    /// Whether the request may write.
    #[inline]
    pub fn writes(&self) -> bool {
        match &self.payload {
            Payload::Batch(batch) => batch.first_write().is_some(),
            Payload::Commands(commands) => commands.writes(),
        }
    }

    /// The size of its arguments, in bytes.
    #[inline]
    pub fn size(&self) -> usize {
        match &self.payload {
            Payload::Batch(batch) => batch.bytes(),
            Payload::Commands(commands) => commands.size(),
        }
    }

    /// Whether the request accesses keys that it does not name. The node's state must then be up to date before it
    /// runs.
    pub(crate) fn scans(&self) -> bool {
        match &self.payload {
            Payload::Batch(batch) => batch.scans(),
            Payload::Commands(commands) => commands.scans(),
        }
    }

    /// Whether the request must run on the blocking pool, because it scans or is large.
    #[inline]
    pub fn is_slow(&self) -> bool {
        self.size() > INLINE_WRITE_BYTES || self.scans()
    }

    /// A request with the same client state and other commands.
    pub fn with_commands(&self, commands: CommandList) -> Self {
        Self {
            payload: Payload::Commands(commands),
            watched: self.watched.clone(),
            namespace: self.namespace.clone(),
            result_slot: self.result_slot.clone(),
            ..*self
        }
    }

    /// The number of commands that are atomic with the first.
    pub fn first_step_len(&self) -> usize {
        match self.form {
            Form::Pipeline => self.commands().step_end(0),
            Form::Single | Form::Transaction => self.commands().len(),
        }
    }

    /// Whether the request may wait for data.
    #[inline]
    pub fn may_wait(&self) -> bool {
        self.blocking
            .is_some_and(|blocking| !blocking.limit.is_zero())
    }
}

/// How a blocking command waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Blocking {
    /// [`Blocked::since_ms`] of the previous request for this command, if there was one.
    pub since_ms: Option<u64>,
    /// The longest wait. The command's own timeout also applies.
    pub limit: Duration,
}

/// Reports that a blocking command has found no data. If its wait has ended early, a new request continues it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Blocked {
    /// When the client began to wait, in Unix milliseconds. It decides which client is served first.
    pub since_ms: u64,
    /// The command's timeout. [`Duration::MAX`] if it has none, or has not run.
    pub timeout: Duration,
}

/// The result of a [`CommandRequest`].
#[derive(Debug, Default)]
pub struct CommandResponse {
    /// Whether a watched key had changed, so that no command ran.
    pub is_aborted: bool,
    /// Set if a blocking command found no data. `reply` is then its reply for a timeout, or empty if the command has to
    /// run again to get one.
    pub blocked: Option<Blocked>,
    /// The replies.
    pub reply: Vec<u8>,
    /// The end offset in `reply` of each reply of a transaction or pipeline.
    pub ends: Vec<usize>,
    /// The events to publish, such as keyspace notifications.
    pub events: Vec<Event>,
    /// The selected database after the commands.
    pub db: usize,
    /// What the gets and increments of a batch have found. A batch has no `reply`.
    pub found: Vec<Found>,
    /// For each operation of a batch, the version that the batch has given its key.
    pub versions: Vec<Option<u64>>,
    /// For a put that may wait: the time from the start of its job to its write. `None` if the result is a stored one.
    pub waited_ms: Option<u64>,
    /// Raft log index of the writes.
    pub index: Option<u64>,
    /// If set, neither replies nor events may be sent before this ticket is acknowledged.
    pub ack: Option<Ticket>,
    /// The versions of the writes. This field and the following ones are empty if another node ran the commands.
    pub commit: Option<Commit>,
    /// For a pipeline, how long each command ran. For any other request, one duration for all commands.
    pub durations: Vec<Duration>,
    /// Call counts of the commands that scripts ran.
    pub script_calls: Vec<CallStats>,
    /// The errors that those commands returned to scripts, unless the client got them too.
    pub script_errors: ErrorStats,
    /// Whether the rest of the pipeline should set [`CommandRequest::is_shard_by_shard`].
    pub is_shard_by_shard: bool,
}

impl CommandResponse {
    /// The response to a transaction whose watched keys have changed.
    #[inline]
    pub fn aborted() -> Self {
        Self {
            is_aborted: true,
            ..Self::default()
        }
    }

    /// The reply of a command of a transaction or pipeline.
    #[inline]
    pub fn reply_at(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.reply[start..self.ends[index]]
    }

    /// Completes the reply of a last command that returns the version of its write.
    pub(crate) fn append_version(&mut self, version: u64) {
        let mut last = ReplyBuffer::new();
        last.number(version);
        self.reply.append(&mut last.bytes);
        if let Some(end) = self.ends.last_mut() {
            *end = self.reply.len();
        }
    }

    /// Appends an error as the reply to each of the next `count` commands of a pipeline.
    pub fn append_error(&mut self, error: &CommandError, count: usize) {
        let mut reply = ReplyBuffer::new();
        reply.write_tagged_error(error);
        for _ in 0..count {
            self.reply.extend_from_slice(&reply.bytes);
            self.ends.push(self.reply.len());
        }
    }

    /// Whether the response has the replies that `request` expects.
    pub fn is_for(&self, request: &CommandRequest) -> bool {
        let ends = &self.ends;
        let commands = request.commands().len();
        let replies = match request.form {
            Form::Transaction if !self.is_aborted => commands..=commands,
            Form::Pipeline => 1..=commands,
            Form::Transaction | Form::Single => 0..=0,
        };
        replies.contains(&ends.len())
            && ends.is_sorted()
            && ends.last().is_none_or(|&end| end <= self.reply.len())
    }
}

/// The result of one attempt to run a request. `Ok(None)` means that no command has run, and the caller must retry.
pub type AttemptResult = Result<Option<CommandResponse>, CommandError>;

/// The identity of a forwarded request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delivery {
    /// `None` if the cluster's format version does not support deduplication.
    pub id: Option<RequestId>,
    /// Whether this is a retry, so that an earlier attempt may still be running on another node.
    pub is_retry: bool,
}
