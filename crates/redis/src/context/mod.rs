//! Execution context of commands: a client's selected database, pending writes and replies.
//!
//! A command runs in one of two kinds of context.
//!
//! * **A connection's own context** runs reads, which see the client's earlier writes, acknowledged or not. It also
//!   collects consecutive plain writes (`SET` without conditions, `MSET`) in one batch (`pending`).
//! * **The context of a job** runs everything that reads and then writes, inside an attempt of the executor
//!   (`attempt`). [`Context::fetch`] adds to the read set, and [`Context::put`] and [`Context::delete`] to the
//!   write set. A command may run several times there, and only its last run counts.
//!
//! Its parts do not know the context. The methods that combine them stand in other modules:
//!
//! | Part | Methods of [`Context`] |
//! |---|---|
//! | [`Connection`] | `pending`, `pipelined_gets` |
//! | [`Transaction`] | `attempt`, `instant`, `overdue`, `savepoint` |
//! | [`ExpiredFields`] | `purge` |
//! | [`fence`] | `ownership` |
//! | [`shard_reads`] | `over_shards` |
//!
//! **A command that fails** leaves no writes, events or reply bytes: [`Context::run`] rolls back to a savepoint.
//!
//! **On an event loop no command waits for the disk.** It is rolled back in the same way, with [`Wait::Disk`].

mod attempt;
mod connection;
pub(crate) mod expired_fields;
pub mod fence;
mod instant;
pub mod multi_get;
mod over_shards;
mod overdue;
mod ownership;
mod pending;
mod pipelined_gets;
mod purge;
mod savepoint;
mod scripts;
pub mod shard_reads;
pub(crate) mod supervisor;
mod transaction;
pub mod wait;

use std::borrow::Cow;
use std::sync::Arc;

pub use connection::{Connection, PlainWrites, Unsynced, Watched, WatchedStream};
pub use expired_fields::ExpiredFields;
use firn_api::code::Code;
use firn_api::limits::Limits;
use firn_engine::{Durability, SelectPart, formats};
use firn_store::Store;
use firn_store::access::{Caller, Right};
use firn_store::backend::ScopedNamespace;
use firn_store::budget::{COUNTED_REPLY_BYTES, UNCOUNTED_BYTES, Usage};
use firn_store::error::Error;
use firn_store::expiry::Expiry;
use firn_store::store::overdue::FirstDeadline;
use firn_store::store::read::CollectionSnapshot;
pub use firn_store::txn::write_set::{Bytes, KeyEntry, KeyPart, WriteSet};
use firn_store::txn::write_set::{PendingWrite, ValueKind};
pub(crate) use scripts::CallOutcome;
use scripts::ScriptRecord;
pub use scripts::{CallStats, ErrorStats};
pub use transaction::Transaction;

use crate::context::wait::WaitSpec;
use crate::error::{
    CommandError, CommandResult, Wait, command_error_with, read_or_stop, write_failure,
};
use crate::meter::{Meter, Work, cost};
use crate::pubsub::event::{Event, notify};
use crate::reply::ReplyBuffer;
use crate::spec::{Command, DataCommand, DataHandler, Table};
use crate::state::Redis;
use crate::state::keyspace::Lookups;
use crate::storage::kind::Type;
use crate::syntax::args::Args;
use crate::syntax::databases::database_name;

/// Room for the keys and framing of a request whose value has the largest size.
const REQUEST_OVERHEAD_BYTES: u64 = 1 << 20;
/// Stays below the engine's limit for a batch.
const MAX_REQUEST_BYTES: usize = 500 << 20;

/// Maximum length of an argument, in bytes.
#[inline]
pub fn max_bulk(limits: &Limits) -> usize {
    usize::try_from(limits.value_bytes.max(limits.key_bytes)).unwrap_or(usize::MAX)
}

/// Maximum size of a request or reply, in bytes. Capped to fit the engine's batch limit of 512 MiB.
#[inline]
pub fn max_request(limits: &Limits) -> usize {
    let limit = limits.body_bytes.max(limits.value_bytes) + REQUEST_OVERHEAD_BYTES;
    usize::try_from(limit)
        .unwrap_or(usize::MAX)
        .min(MAX_REQUEST_BYTES)
}

/// What a command works on: its caller, its database, its reply and its transaction.
#[derive(Debug)]
pub struct Context {
    redis: Arc<Redis>,
    caller: Caller,
    /// The table of data commands, for scripts.
    pub(crate) commands: &'static Table<DataHandler>,
    /// The reply buffer.
    pub out: ReplyBuffer,
    /// Index of the selected database.
    pub db: usize,
    /// Namespace of the selected database.
    pub ns: ScopedNamespace,
    /// Durability that a write must reach before it is acknowledged.
    pub durability: Durability,
    /// What lasts from one command of a client to the next.
    pub connection: Connection,
    /// The transaction of the running command.
    pub txn: Transaction,
    pub(crate) scripts: ScriptRecord,
    /// The expired fields of hashes that the running command has met.
    pub expired_fields: ExpiredFields,
    /// The earliest deadline of the keys that the running command, or the running step of a job, has found.
    pub first_deadline: FirstDeadline,
    /// Classes of keyspace notifications to emit, as flags of [`crate::pubsub::event::notify`].
    pub notify_flags: u32,
    /// Whether the command runs on a thread that may block.
    pub may_block: bool,
    /// Grows whenever replies are written, so that a stream can tell its own reply from later ones.
    pub replies: u64,
    /// The hits and misses of read-only commands.
    pub lookups: Lookups,
    /// Events of writes that are not acknowledged yet.
    pub(crate) events: Vec<Event>,
    /// How many commands are running: a script and its command are two. `MULTI` counts as one.
    depth: u32,
    /// Whether the running command's reply reveals values that it changes, which requires read permission.
    shows_values: bool,
    /// Snapshot for a command that reads more than one entry.
    pub(crate) snapshot: Option<CollectionSnapshot>,
    /// A format version that the store is known to have, so that the check is not repeated.
    known_format_version: u16,
    /// Cache of the last lookup from a namespace id to the hidden namespace with its subkeys.
    pub(crate) subkey_namespace_cache: Option<(u32, ScopedNamespace)>,
    /// Whether the last collection that was read is external. The next read then takes its snapshot first, which saves
    /// reading the metadata twice.
    pub(crate) expects_subkeys: bool,
    /// Memory for encoding metadata, which the next command reuses.
    pub(crate) metadata_buffer: Vec<u8>,
    /// The wait that the last command declared.
    pub(crate) wait: Option<WaitSpec>,
    /// The work and memory of the running command.
    pub(crate) meter: Meter,
    fence: fence::Fence,
}

impl Context {
    /// Creates the context of a new client.
    pub fn new(redis: Arc<Redis>, caller: Caller, commands: &'static Table<DataHandler>) -> Self {
        Self {
            ns: redis.store.default_namespace(&caller),
            durability: redis.store.default_durability(),
            redis,
            caller,
            commands,
            out: ReplyBuffer::new(),
            db: 0,
            connection: Connection::default(),
            txn: Transaction::default(),
            scripts: ScriptRecord::default(),
            expired_fields: ExpiredFields::default(),
            first_deadline: FirstDeadline::default(),
            notify_flags: 0,
            may_block: false,
            replies: 0,
            lookups: Lookups::default(),
            events: Vec::new(),
            depth: 0,
            shows_values: false,
            snapshot: None,
            known_format_version: formats::OLDEST,
            subkey_namespace_cache: None,
            expects_subkeys: false,
            metadata_buffer: Vec::new(),
            wait: None,
            meter: Meter::default(),
            fence: fence::Fence::default(),
        }
    }

    /// The state that all clients share.
    #[inline]
    pub fn redis(&self) -> &Arc<Redis> {
        &self.redis
    }

    /// The data.
    #[inline]
    pub fn store(&self) -> &Arc<Store> {
        &self.redis.store
    }

    /// The caller whose permissions apply.
    #[inline]
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Switches to another caller's permissions.
    #[inline]
    pub fn set_caller(&mut self, caller: Caller) {
        self.caller = caller;
        self.ns = self.redis.store.enter(&self.caller, &self.ns);
        self.clear_prefetch();
    }

    /// Resets the work counter after the task has yielded, so that earlier work does not count against the next
    /// command.
    #[inline]
    pub fn reset_work(&mut self) {
        self.meter.work = Work::default();
    }

    /// The namespace of a database, if it exists.
    #[inline]
    pub fn database(&self, index: usize) -> Option<ScopedNamespace> {
        self.redis
            .store
            .scoped_namespace(&self.caller, &database_name(index))
            .ok()
    }

    /// Selects a database. Returns `false` if its namespace does not exist yet.
    pub fn select(&mut self, index: usize) -> bool {
        let Some(ns) = self.database(index) else {
            return false;
        };
        self.ns = ns;
        self.db = index;
        true
    }

    /// Selects a database that must exist.
    pub fn select_existing(&mut self, index: usize) -> CommandResult {
        self.ns = match index {
            0 => self.redis.store.default_namespace(&self.caller),
            _ => self
                .redis
                .store
                .scoped_namespace(&self.caller, &database_name(index))
                .map_err(|error| match error.code {
                    Code::NamespaceNotFound => Error::new(error.code, "the database was dropped"),
                    _ => error,
                })?,
        };
        self.db = index;
        Ok(())
    }

    /// Selects a namespace by name, for namespaces that are not numbered databases.
    #[inline]
    pub fn select_namespace(&mut self, name: &str) -> CommandResult {
        self.ns = self.redis.store.scoped_namespace(&self.caller, name)?;
        Ok(())
    }

    /// The namespaces of all databases that exist.
    pub fn databases(&self) -> impl Iterator<Item = ScopedNamespace> {
        (0..self.redis.database_count()).filter_map(|index| self.database(index))
    }

    /// Refreshes the namespace handle, which is stale after a snapshot was installed or the namespace was recreated.
    #[inline]
    pub fn look_up_namespace(&mut self) {
        if let Some(ns) = self.redis.store.replaced(&self.caller, &self.ns) {
            self.ns = ns;
        }
    }

    // ---- preconditions --------------------------------------------------------------------------

    /// Stops the command, to be rerun by the executor, unless it is inside a transaction.
    pub fn need_transaction(&self) -> CommandResult {
        match self.txn.write_set {
            Some(_) => Ok(()),
            None => Err(CommandError::NeedsTransaction),
        }
    }

    /// Stops the command, to be rerun on the blocking pool, unless this thread may block.
    pub fn need_blocking_pool(&self) -> CommandResult {
        if self.may_block {
            Ok(())
        } else {
            Err(Wait::BlockingPool.into())
        }
    }

    /// Stops the command, to be rerun later, unless all of the client's writes are acknowledged.
    #[inline]
    pub fn need_acked(&self) -> CommandResult {
        match &self.connection.unsynced {
            None => Ok(()),
            Some(_) => Err(Wait::Ack.into()),
        }
    }

    // ---- data -----------------------------------------------------------------------------------

    /// Reads a key of any type for a read-only command.
    #[inline]
    pub fn view(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        let found = if self.txn.write_set.is_some() {
            self.fetch(key)?
        } else if let Some(snapshot) = &self.snapshot {
            self.ns.need(Right::Read, key)?;
            self.fence.check_key(&self.ns, key, Right::Read)?;
            snapshot.get(key)?.map(KeyEntry::from)
        } else {
            let entry = self
                .redis
                .store
                .read(&self.ns, key, self.connection.last_unacked)?;
            self.fence.check_key(&self.ns, key, Right::Read)?;
            self.confirm_fence()?;
            entry.map(KeyEntry::from)
        };
        self.lookups.record(key, found.is_some());
        self.record_deadline(found.as_ref());
        Ok(found)
    }

    /// Like [`Context::view`], for the part of the value that `select` chooses.
    pub(crate) fn view_part(
        &mut self,
        key: &[u8],
        select: SelectPart<'_>,
    ) -> Result<Option<KeyPart>, CommandError> {
        if self.txn.write_set.is_some() {
            self.require_read_if_revealed(key)?;
            let part = self.read_part_in_txn(key, select)?;
            self.lookups.record(key, part.is_some());
            self.record_deadline(part.as_ref().map(|part| &part.entry));
            return Ok(part);
        }
        self.ns.need(Right::Read, key)?;
        self.fence.check_key(&self.ns, key, Right::Read)?;
        let part = match &self.snapshot {
            Some(snapshot) => snapshot.get_part(key, select)?,
            None => {
                let part = self.redis.store.read_part(
                    &self.ns,
                    key,
                    self.connection.last_unacked,
                    select,
                )?;
                self.confirm_fence()?;
                part
            }
        };
        self.lookups.record(key, part.is_some());
        self.first_deadline
            .record(part.as_ref().and_then(|part| part.entry.expires_at_ms));
        Ok(part.map(KeyPart::from))
    }

    /// Like [`Context::view`], but may leave out the bytes of a string. For its existence, type, expiry and version.
    pub(crate) fn view_metadata(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        Ok(self.view_part(key, &|_| 0..0)?.map(|part| part.entry))
    }

    /// Like [`Context::fetch`], but may leave out the bytes of a string.
    pub(crate) fn fetch_metadata(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        self.need_transaction()?;
        self.view_metadata(key)
    }

    /// Reads a key of any type and adds it to the read set.
    #[inline]
    pub fn fetch(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        self.require_read_if_revealed(key)?;
        self.read_from(None, key)
    }

    /// Requires read permission if the running command's reply reveals the value of `key`.
    #[inline]
    fn require_read_if_revealed(&self, key: &[u8]) -> CommandResult {
        if self.ns.is_limited() && self.shows_values {
            self.ns.need(Right::Read, key)?;
        }
        Ok(())
    }

    /// Emits the `new` notification if `key` did not exist.
    fn record_new(&mut self, key: &[u8]) -> CommandResult {
        if self.fetch_metadata(key)?.is_none() {
            self.event(notify::NEW, "new", key);
        }
        Ok(())
    }

    /// Writes a string.
    #[inline]
    pub fn put(&mut self, key: &[u8], value: &[u8], expiry: Option<Expiry>) -> CommandResult {
        self.put_as(key, value, expiry, ValueKind::Plain)
    }

    /// Writes a string or a collection.
    pub(crate) fn put_as(
        &mut self,
        key: &[u8],
        value: &[u8],
        expiry: Option<Expiry>,
        kind: ValueKind,
    ) -> CommandResult {
        self.check_size(key, value.len())?;
        self.spend(cost::bytes(value.len()))?;
        if kind != ValueKind::Plain {
            self.require_format_version(
                Type::of(value).map_or(formats::TYPED, Type::format_version),
            )?;
        }
        if self.notify_flags & notify::NEW != 0 {
            self.record_new(key)?;
        }
        let write = PendingWrite {
            value: Some(value),
            kind,
            expiry,
        };
        self.write(key, write)?;
        self.check_write_set()
    }

    #[inline]
    fn write(&mut self, key: &[u8], write: PendingWrite<'_>) -> CommandResult {
        self.ns.need(Right::Write, key)?;
        self.fence.check_key(&self.ns, key, Right::Write)?;
        let writes = self
            .txn
            .write_set
            .as_mut()
            .ok_or(CommandError::NeedsTransaction)?;
        writes.insert(&self.ns, key, write);
        Ok(())
    }

    /// Fails if the transaction's write set exceeds the size limit.
    pub(crate) fn check_write_set(&self) -> CommandResult {
        let limit = max_request(self.redis.store.limits());
        match &self.txn.write_set {
            Some(write_set) if write_set.bytes > limit => Err(command_error_with(format!(
                "ERR a transaction writes at most {limit} bytes: split it into smaller ones"
            ))),
            // The write set, its undo log and the batch each have a copy.
            Some(write_set) if write_set.bytes > UNCOUNTED_BYTES / 4 => {
                Ok(self.memory().raise(Usage::WriteSet, 3 * write_set.bytes)?)
            }
            _ => Ok(()),
        }
    }

    /// Requires a format version, and raises that of a single server. A cluster raises it by itself only for
    /// collections: its operator may still want to roll back, and its shards must all have the same version.
    #[inline]
    pub(crate) fn require_format_version(&mut self, version: u16) -> CommandResult {
        if self.known_format_version >= version {
            return Ok(());
        }
        let store = &self.redis.store;
        let current = store.engine().format_level();
        if current < version {
            if version > formats::TYPED && store.backend.node().is_some() {
                let detail = format!(
                    "this command needs format version {version}, but the cluster has {current}: once all nodes run \
                     this release, run `firn cluster upgrade`"
                );
                return Err(Error::new(Code::Unsupported, detail).into());
            }
            self.need_blocking_pool()?;
            store.require_format_version(version)?;
        }
        self.known_format_version = current.max(version);
        Ok(())
    }

    /// Deletes a key.
    #[inline]
    pub fn delete(&mut self, key: &[u8]) -> CommandResult {
        self.write(key, PendingWrite::DELETED)
    }

    /// Deletes the keys of a namespace in `start..end`. An `end` of `None` is unbounded.
    pub(crate) fn delete_range(
        &mut self,
        ns: &ScopedNamespace,
        start: Vec<u8>,
        end: Option<Vec<u8>>,
    ) -> CommandResult {
        ns.scope.need_range(Right::Write, &start, end.as_deref())?;
        self.fence.check_range_delete(ns, &start, end.as_deref())?;
        self.txn
            .write_set
            .as_mut()
            .ok_or(CommandError::NeedsTransaction)?
            .remove_range(ns, start, end);
        Ok(())
    }

    /// Deletes every key of a namespace.
    pub fn clear_namespace(&mut self, ns: &ScopedNamespace) -> CommandResult {
        self.delete_range(ns, Vec::new(), None)?;
        // The list of namespaces is not part of the read set.
        *self.txn.needs_fresh_state.get_mut() = true;
        match self.redis.store.subkeys_of(ns)? {
            // A shard also has the subkeys of arriving collections, so it leaves all to garbage collection.
            Some(subkeys) if !self.redis.store.is_sharded() => {
                self.delete_range(&subkeys, Vec::new(), None)
            }
            _ => Ok(()),
        }
    }

    /// Fails if the key or the value is too large.
    #[inline]
    pub fn check_size(&self, key: &[u8], value_len: usize) -> CommandResult {
        Ok(self.redis.store.check_size(key, value_len)?)
    }

    /// Queues a keyspace notification, which is sent once the write is acknowledged.
    #[inline]
    pub fn event(&mut self, class: u32, name: &'static str, key: &[u8]) {
        if self.notify_flags & class != 0 {
            self.events.push(Event {
                db: self.db,
                class,
                name: Cow::Borrowed(name),
                key: key.to_vec(),
            });
        }
    }

    /// Whether the running command replies with the version that it writes.
    pub(crate) fn replies_with_version(&self) -> bool {
        self.txn.reply_with_version
    }

    /// Makes the version of this write the command's reply.
    #[inline]
    pub fn reply_with_version(&mut self) {
        self.txn.reply_with_version = true;
    }

    // ---- commands -------------------------------------------------------------------------------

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
        command.require_script_permission(&self.caller)?;
        if self.txn.write_set.is_some() {
            self.check_declared_keys(command, args)?;
        } else {
            self.first_deadline.take();
        }
        let savepoint = self.savepoint();
        self.depth += 1;
        self.meter.begin_command();
        let reply_at = self.out.bytes.len();
        let counted = (self.lookups.hits, self.lookups.misses);
        self.lookups.begin(args, !command.flags.writes);
        let mut done = read_or_stop(may_wait, || run(self, args));
        self.depth -= 1;
        // Charge only top-level replies here: a script consumes the replies of its commands, and a transaction charges
        // its replies itself.
        let is_large = self.depth == 0 && self.out.bytes.len() > reply_at + COUNTED_REPLY_BYTES;
        if is_large && done.is_ok() {
            done = self.charge_finished_reply();
        }
        // Inside a transaction, the step deletes them.
        let has_expired_fields = self.expired_fields.any() && self.txn.write_set.is_none();
        if has_expired_fields || self.has_met_overdue_key() {
            self.expired_fields.forget();
            self.clear_prefetch();
            done = Err(CommandError::NeedsTransaction);
        }
        self.meter.end_command(is_large && done.is_ok());
        match done {
            Ok(()) => self.release(savepoint),
            // The command will run again.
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
            // The later commands would run in the wrong database.
            Err(refusal @ CommandError::Failed(_)) if command.name == "select" => Err(refusal),
            Err(error) => {
                self.write_error(error);
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    // ---- errors ---------------------------------------------------------------------------------

    /// Writes the error reply of a failed command.
    #[inline]
    pub fn write_error(&mut self, error: CommandError) {
        error.write_to(&mut self.out);
    }

    /// Writes a service error as an error reply.
    #[inline]
    pub fn write_failure(&mut self, error: &Error) {
        write_failure(error, &mut self.out);
    }
}
