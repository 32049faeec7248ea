//! Execution context of commands: a client's selected database, pending writes and replies.
//!
//! **Reads** see the client's own earlier writes, acknowledged or not.
//!
//! **Plain writes** (`SET` without conditions, `MSET`) that follow each other are collected in one batch. The caller
//! submits that batch before it runs any other command.
//!
//! **Read-modify-write commands** are optimistic transactions. They read with [`Context::fetch`] and write with
//! [`Context::put`] and [`Context::delete`], which builds a batch that is conditional on the read set. On a conflict
//! the command is retried ([`Context::run_optimistic`]), so it may run several times, and only its last attempt counts.
//!
//! **In a transaction**, commands read and write a [`WriteSet`], which becomes one batch at the end
//! ([`crate::redis::multi`]).
//!
//! **A command that fails** leaves no writes, events or reply bytes: [`Context::run`] rolls back to a savepoint.
//!
//! The engine acknowledges writes in order, so only the last write's [`Ticket`] is kept. Replies wait for it.

mod savepoint;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use firn_api::code::Code;
use firn_api::limits::Limits;
use firn_engine::key::SeqNo;
use firn_engine::{Condition, Durability, formats};
use firn_replica::planted::{self, Bug};

use crate::access::Right;
use crate::error::Error;
use crate::expiry::Expiry;
use crate::latch::stripe_of;
use crate::redis::args::Args;
use crate::redis::databases::{DATABASES, database_name};
use crate::redis::error::{CommandError, CommandResult, WRONG_TYPE, Wait, command_error_with};
use crate::redis::event::{Event, notify};
use crate::redis::meter::Meter;
use crate::redis::prefetch::Prefetch;
use crate::redis::recent_writes::RecentWrites;
use crate::redis::reply::ReplyBuffer;
use crate::redis::spec::{Command, DataCommand, DataHandler, Table};
use crate::redis::supervisor::Supervisor;
use crate::redis::write_set::PendingWrite;
pub use crate::redis::write_set::{Bytes, KeyEntry, WriteSet};
use crate::service::{Core, Service};
use crate::store::ScopedNamespace;
use crate::txn::{Batch, CollectionSnapshot, Ticket};

/// Consecutive conflicts after which a command backs off.
pub(crate) const MAX_ATTEMPTS: usize = 32;

/// Maximum bytes that the scripts of one command or transaction may queue for `PUBLISH`, and separately for `MONITOR`.
const MAX_SCRIPT_EVENT_BYTES: usize = 16 << 20;

/// Outcome of an optimistic transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnOutcome {
    /// The writes were submitted.
    Submitted,
    /// A mandatory condition, such as a watched key's version, failed. Nothing was written.
    Aborted,
}

/// A watched key.
#[derive(Clone, Debug)]
pub struct Watched {
    /// The key's namespace.
    pub ns: ScopedNamespace,
    /// The key.
    pub key: Vec<u8>,
    /// Its version when it was watched.
    pub version: Option<SeqNo>,
    /// Whether this client has written the key since `WATCH`, even if the key is back in its old state.
    pub touched: bool,
}

/// Plain writes whose replies are buffered and whose batch is not submitted yet.
#[derive(Debug, Default)]
struct PlainWrites {
    batch: Batch,
    stripes: u64,
    /// Buffer offset of their first reply, and the number of replies before it.
    from: (usize, u64),
    commands: usize,
}

/// Maximum length of an argument, in bytes.
pub fn max_bulk(limits: &Limits) -> usize {
    usize::try_from(limits.value_bytes.max(limits.key_bytes)).unwrap_or(usize::MAX)
}

/// Maximum size of a request or reply, in bytes. Capped to fit the engine's batch limit of 512 MiB.
pub fn max_request(limits: &Limits) -> usize {
    let limit = limits.body_bytes.max(limits.value_bytes) + (1 << 20);
    usize::try_from(limit).unwrap_or(usize::MAX).min(500 << 20)
}

/// Call counts of one command, as run by scripts.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallStats {
    /// Index in the command table.
    pub row: u16,
    /// Calls that succeeded.
    pub ok: u32,
    /// Calls that failed.
    pub bad: u32,
    /// Calls that were rejected before they ran.
    pub refused: u32,
}

/// Outcome of a command that a script called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallOutcome {
    Ok,
    Failed,
    /// Rejected before it ran.
    Rejected,
}

/// Statistics of the errors that commands returned to scripts.
#[derive(Clone, Debug, Default)]
pub struct ErrorStats {
    /// Count per error code.
    pub codes: BTreeMap<String, u64>,
    /// Text of the last error.
    pub last: String,
}

/// Time and random seed of a script, which stay the same across retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScriptClock {
    pub(crate) time_ms: u64,
    pub(crate) seed: u64,
}

/// Advances `seed` and returns the next random number (SplitMix64).
pub(crate) fn next_random(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *seed;
    z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ z >> 31
}

/// Fails with `WRONGTYPE` if the value is a collection.
#[inline]
fn string(found: Option<KeyEntry>) -> Result<Option<KeyEntry>, CommandError> {
    match found {
        Some(found) if found.is_typed => Err(WRONG_TYPE),
        found => Ok(found),
    }
}

/// Per-client state on which commands run.
#[derive(Debug)]
pub struct Context {
    service: Service,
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
    /// The write set. `Some` only inside a transaction.
    pub overlay: Option<WriteSet>,
    /// Keys that the next transaction depends on.
    pub watched: Vec<Watched>,
    /// Indexes in `watched` of the keys that the running command was the first to write.
    newly_touched: Vec<usize>,
    /// Classes of keyspace notifications to emit, as flags of [`crate::redis::event::notify`].
    pub notify_flags: u32,
    /// Whether the command runs on a thread that may block.
    pub may_block: bool,
    /// Number of replies so far.
    pub replies: u64,
    /// Call counts of the commands that scripts have run.
    pub ran: Vec<CallStats>,
    /// Errors that those commands returned to scripts.
    pub errors: ErrorStats,
    /// Bytes that scripts have queued for `MONITOR` and for `PUBLISH`.
    script_event_bytes: [usize; 2],
    /// Records the versions that this client writes, if the front end needs them.
    pub wrote: Option<Arc<RecentWrites>>,
    /// Events of writes that are not acknowledged yet.
    pub(crate) events: Vec<Event>,
    /// Writes and conditions of the running command.
    pub(crate) batch: Batch,
    /// Keys that the command has read, and whether they existed. Kept only for `new` notifications.
    known_keys: Vec<(u32, Vec<u8>, bool)>,
    /// Whether the running command is inside a transaction attempt, so that it may read and then write.
    locked: bool,
    /// Whether the running command's reply reveals values that it changes, which requires read permission.
    shows_values: bool,
    /// Snapshot for a command that reads more than one entry.
    pub(crate) snapshot: Option<CollectionSnapshot>,
    /// Time and seed for the scripts of this command or transaction, fixed across retries.
    pub(crate) moment: Option<ScriptClock>,
    /// State of the running script's random number generator.
    pub(crate) seed: Option<u64>,
    /// Whether the running command holds key latches, so that other clients may be waiting for it.
    pub(crate) holds_locks: bool,
    /// Watches the scripts that run on the blocking pool without latches.
    pub(crate) supervisor: Option<Arc<Supervisor>>,
    /// Set once the store's format version is known to allow collections, so that the check is not repeated.
    has_typed: bool,
    /// Cache of the last lookup from a namespace id to the hidden namespace with its subkeys.
    pub(crate) rows: Option<(u32, ScopedNamespace)>,
    /// Planted bug for tests: reads are not added to the read set.
    pub(crate) skips_read_set: bool,
    /// Whether the running command replies with the version that it writes.
    answer_version: bool,
    /// Whether the command has read a collection's subkeys. They are consistent with the metadata that it read only if
    /// that metadata has not changed since.
    pub(crate) reads_rows: bool,
    /// Namespaces and keys of written collections on which clients may be blocked.
    awaited: Vec<(String, Vec<u8>)>,
    /// The work and memory of the running command.
    pub(crate) meter: Meter,
    plain: PlainWrites,
    ahead: Prefetch,
    ticket: Option<Ticket>,
    /// Sequence number of the client's last unacknowledged write. Its reads must see that write.
    last: SeqNo,
    /// Buffer offset of the first reply that waits for the ticket, and the number of replies before it.
    unacked: (usize, u64),
}

impl Context {
    /// Creates the context of a new client.
    pub fn new(service: Service, commands: &'static Table<DataHandler>) -> Self {
        Self {
            ns: service.default_place(),
            durability: service.default_durability(),
            service,
            commands,
            out: ReplyBuffer::new(),
            db: 0,
            overlay: None,
            watched: Vec::new(),
            newly_touched: Vec::new(),
            notify_flags: 0,
            may_block: false,
            replies: 0,
            ran: Vec::new(),
            errors: ErrorStats::default(),
            script_event_bytes: [0; 2],
            wrote: None,
            events: Vec::new(),
            batch: Batch::default(),
            known_keys: Vec::new(),
            locked: false,
            shows_values: false,
            snapshot: None,
            moment: None,
            seed: None,
            holds_locks: false,
            supervisor: None,
            has_typed: false,
            rows: None,
            skips_read_set: false,
            answer_version: false,
            reads_rows: false,
            awaited: Vec::new(),
            meter: Meter::default(),
            plain: PlainWrites::default(),
            ahead: Prefetch::default(),
            ticket: None,
            last: SeqNo::ZERO,
            unacked: (0, 0),
        }
    }

    /// The service, with this client's permissions.
    #[inline]
    pub fn service(&self) -> &Service {
        &self.service
    }

    /// Switches to another caller's service handle and permissions.
    pub fn serve(&mut self, service: Service) {
        self.service = service;
        self.ns = self.service.enter(&self.ns);
        self.clear_prefetch();
    }

    /// Current time for expiry, in Unix milliseconds. Fixed while a script runs.
    #[inline]
    pub fn time_ms(&self) -> u64 {
        match self.moment {
            Some(moment) => moment.time_ms,
            None => self.service.time_ms(),
        }
    }

    /// The namespace of a database, if it exists.
    pub fn database(&self, index: usize) -> Option<ScopedNamespace> {
        self.service.scoped_namespace(&database_name(index)).ok()
    }

    /// Selects a database. Returns `false` if its namespace does not exist yet.
    pub fn select(&mut self, index: usize) -> bool {
        let Some(ns) = self.database(index) else {
            return false;
        };
        (self.ns, self.db) = (ns, index);
        true
    }

    /// Selects a namespace by name, for namespaces that are not numbered databases.
    pub(crate) fn select_namespace(&mut self, name: &str) -> CommandResult {
        self.ns = self.service.scoped_namespace(name)?;
        Ok(())
    }

    /// The namespaces of all databases that exist.
    pub fn databases(&self) -> impl Iterator<Item = ScopedNamespace> {
        (0..DATABASES).filter_map(|index| self.database(index))
    }

    /// Refreshes the namespace handle, which is stale after a snapshot was installed or the namespace was recreated.
    pub fn look_up_namespace(&mut self) {
        if let Some(ns) = self.service.replaced(&self.ns) {
            self.ns = ns;
        }
    }

    // ---- preconditions --------------------------------------------------------------------------

    /// Stops the command, to be rerun with its keys latched, unless they already are.
    pub fn need_lock(&self) -> CommandResult {
        if self.locked {
            Ok(())
        } else {
            Err(CommandError::Lock)
        }
    }

    /// Stops the command, to be rerun on the blocking pool, unless this thread may block.
    pub fn need_blocking_pool(&self) -> CommandResult {
        match self.may_block {
            true => Ok(()),
            false => Err(Wait::BlockingPool.into()),
        }
    }

    /// Stops the command, to be rerun later, unless all of the client's writes are acknowledged.
    pub fn need_acked(&self) -> CommandResult {
        match &self.ticket {
            None => Ok(()),
            Some(_) => Err(Wait::Ack.into()),
        }
    }

    // ---- data -----------------------------------------------------------------------------------

    /// Reads a key of any type for a read-only command.
    #[inline]
    pub fn view(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        if self.overlay.is_some() {
            return self.fetch(key);
        }
        if let Some(frozen) = &self.snapshot {
            self.ns.need(Right::Read, key)?;
            return Ok(frozen.get(key)?.map(KeyEntry::from));
        }
        let entry = self.service.read(&self.ns, key, self.last)?;
        Ok(entry.map(KeyEntry::from))
    }

    /// Reads a string for a read-only command.
    #[inline]
    pub fn view_string(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        self.view(key).and_then(string)
    }

    /// Reads a string and adds its key to the read set.
    pub fn fetch_string(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        self.fetch(key).and_then(string)
    }

    /// Reads a key of any type and adds it to the read set.
    pub fn fetch(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        let found = self.look(key)?;
        if self.notify_flags & notify::NEW != 0 {
            let id = self.ns.id();
            self.known_keys.push((id, key.to_vec(), found.is_some()));
        }
        Ok(found)
    }

    fn look(&mut self, key: &[u8]) -> Result<Option<KeyEntry>, CommandError> {
        if self.ns.is_limited() && self.shows_values {
            self.ns.need(Right::Read, key)?;
        }
        if let Some(overlay) = &self.overlay {
            let now = self.time_ms();
            if let Some(known) = overlay.get(self.ns.id(), key, now) {
                return Ok(known);
            }
        }
        let entry = self.service.read_to_write(&self.ns, key)?;
        let condition = match &entry {
            Some(entry) => Condition::VersionEquals(entry.version),
            None => Condition::Absent,
        };
        if !self.skips_read_set {
            self.batch.require(&self.ns, key, condition)?;
        }
        let found = entry.map(KeyEntry::from);
        if let Some(overlay) = &mut self.overlay {
            overlay.record_read(&self.ns, key, &found);
        }
        Ok(found)
    }

    /// Emits the `new` notification if `key` did not exist.
    fn note_new(&mut self, key: &[u8]) -> CommandResult {
        let id = self.ns.id();
        let is_it = |(ns, known, _): &&(u32, Vec<u8>, bool)| *ns == id && known == key;
        let exists = match self.known_keys.iter().rfind(is_it) {
            Some((_, _, exists)) => *exists,
            None => self.look(key)?.is_some(),
        };
        if !exists {
            self.event(notify::NEW, "new", key);
        }
        self.known_keys.push((id, key.to_vec(), true));
        Ok(())
    }

    /// Writes a string.
    pub fn put(&mut self, key: &[u8], value: &[u8], expiry: Option<Expiry>) -> CommandResult {
        self.put_as(key, value, expiry, false)
    }

    /// Writes a string or a collection.
    pub(crate) fn put_as(
        &mut self,
        key: &[u8],
        value: &[u8],
        expiry: Option<Expiry>,
        is_typed: bool,
    ) -> CommandResult {
        self.check_size(key, value.len())?;
        if is_typed {
            self.need_typed()?;
        }
        if self.notify_flags & notify::NEW != 0 {
            self.note_new(key)?;
        }
        if let Some(overlay) = &mut self.overlay {
            let slot = PendingWrite {
                value: Some(value.to_vec()),
                is_typed,
                expiry,
            };
            overlay.insert(&self.ns, key, slot);
            return self.check_overlay();
        }
        self.note_write(key);
        match is_typed {
            true => self.batch.put_typed(&self.ns, key, value, expiry)?,
            false => self.batch.put(&self.ns, key, value, expiry)?,
        }
        if is_typed && self.service.waiting_clients() > 0 {
            self.awaited.push((self.ns.name().to_owned(), key.to_vec()));
        }
        Ok(())
    }

    /// Fails if the transaction's write set exceeds the size limit.
    pub(crate) fn check_overlay(&self) -> CommandResult {
        let limit = max_request(self.service.limits());
        match &self.overlay {
            Some(overlay) if overlay.bytes > limit => Err(command_error_with(format!(
                "ERR a transaction writes at most {limit} bytes: split it into smaller ones"
            ))),
            _ => Ok(()),
        }
    }

    /// Requires a format version that supports collections.
    fn need_typed(&mut self) -> CommandResult {
        if !self.has_typed {
            if self.service.engine().format_level() < formats::TYPED {
                self.need_blocking_pool()?;
                self.service.require_format_version(formats::TYPED)?;
            }
            self.has_typed = true;
        }
        Ok(())
    }

    /// Deletes a key.
    pub fn delete(&mut self, key: &[u8]) -> CommandResult {
        if self.notify_flags & notify::NEW != 0 {
            self.known_keys.push((self.ns.id(), key.to_vec(), false));
        }
        if let Some(overlay) = &mut self.overlay {
            overlay.insert(&self.ns, key, PendingWrite::DELETED);
            return Ok(());
        }
        self.note_write(key);
        Ok(self.batch.delete(&self.ns, key)?)
    }

    /// Deletes every key of a namespace.
    pub fn empty(&mut self, ns: &ScopedNamespace) -> CommandResult {
        let rows = self.service.subkeys_of(ns);
        for place in std::iter::once(ns).chain(&rows) {
            match &mut self.overlay {
                Some(overlay) => overlay.flush(place),
                None => self.batch.delete_range(place, &[], None)?,
            }
        }
        Ok(())
    }

    fn note_write(&mut self, key: &[u8]) {
        for (at, watched) in self.watched.iter_mut().enumerate() {
            if !watched.touched && watched.key == key && watched.ns.id() == self.ns.id() {
                watched.touched = true;
                self.newly_touched.push(at);
            }
        }
    }

    /// Fails if the key or the value is too large.
    pub fn check_size(&self, key: &[u8], value_len: usize) -> CommandResult {
        Ok(self.service.check_size(key, value_len)?)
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
    pub(crate) fn answers_version(&self) -> bool {
        self.answer_version
    }

    /// Makes the version of this write the command's reply.
    pub fn answer_version(&mut self) {
        self.answer_version = true;
    }

    /// If reads may go to disk, loads keys into the cache before they are latched, so that no latch is held during disk
    /// I/O.
    pub fn warm<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>) -> CommandResult {
        if self.service.reads_are_cheap() {
            return Ok(());
        }
        self.need_blocking_pool()?;
        for key in keys {
            // A key that is refused fails the command that names it, not the whole transaction.
            if let Err(error) = self.service.read_to_write(&self.ns, key)
                && error.code.http_status() >= 500
            {
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// A random number.
    pub(crate) fn random(&mut self) -> u64 {
        match &mut self.seed {
            // A retried script must get the same numbers.
            Some(seed) => next_random(seed),
            None => self.service.random(),
        }
    }

    /// Runs a command that reads its own writes, in an implicit transaction unless one is open.
    pub(crate) fn in_transaction(
        &mut self,
        run: impl FnOnce(&mut Self) -> CommandResult,
    ) -> CommandResult {
        if self.overlay.is_some() {
            return run(self);
        }
        self.overlay = Some(WriteSet::default());
        let done = run(self);
        match done {
            Ok(()) => self.collect(),
            Err(_) => {
                self.overlay = None;
                done
            }
        }
    }

    // ---- prefetching ----------------------------------------------------------------------------

    /// Whether a prefetch may start: no transaction, pending write or prefetched entry is outstanding.
    pub fn can_prefetch(&self) -> bool {
        self.overlay.is_none()
            && self.ticket.is_none()
            && self.plain.commands == 0
            && self.ahead.is_empty()
    }

    /// Prefetches the keys of `GET`s that were received together. The current values are valid replies for all of them.
    pub fn prefetch(&mut self, keys: &[&[u8]]) {
        self.ahead.load(&self.service, &self.ns, keys);
    }

    /// Discards prefetched entries. Call before any other command runs, because it may make them stale.
    #[inline]
    pub fn clear_prefetch(&mut self) {
        self.ahead.clear();
    }

    /// Takes the entry that [`Context::prefetch`] prefetched for the running `GET`.
    #[inline]
    pub(crate) fn take_prefetched(&mut self, key: &[u8]) -> Option<Option<KeyEntry>> {
        Some(self.ahead.take(key)?.map(KeyEntry::from))
    }

    // ---- plain writes ---------------------------------------------------------------------------

    /// Writes a string without reading it, as a plain write if possible. Call [`Context::end_plain_write`] after the
    /// last one.
    pub fn blind_put(&mut self, key: &[u8], value: &[u8], expiry: Option<Expiry>) -> CommandResult {
        if self.overlay.is_some() || self.locked {
            return self.put(key, value, expiry);
        }
        if self.notify_flags & notify::NEW != 0 {
            // The `new` notification requires reading the key.
            return self.need_lock();
        }
        self.check_size(key, value.len())?;
        self.note_write(key);
        self.plain.batch.put(&self.ns, key, value, expiry)?;
        self.plain.stripes |= stripe_of(key);
        Ok(())
    }

    /// Ends a command's plain writes. Call before writing its reply.
    pub fn end_plain_write(&mut self) {
        if self.overlay.is_some() || self.locked {
            return;
        }
        if self.plain.commands == 0 {
            self.plain.from = (self.out.bytes.len(), self.replies);
        }
        self.plain.commands += 1;
    }

    /// Size in bytes of the pending plain writes, or `None` if there are none.
    #[inline]
    pub fn plain_bytes(&self) -> Option<usize> {
        (self.plain.commands > 0).then(|| self.plain.batch.encoded_len())
    }

    /// Submits the plain writes.
    ///
    /// # Errors
    /// The batch was not submitted. The writes stay pending.
    pub fn submit_plain(&mut self) -> Result<(), Error> {
        let core = Core::clone(&self.service);
        let ticket = {
            let _locks = core.lock(self.plain.stripes);
            core.submit(&mut self.plain.batch, self.durability)?
        };
        let (from, replies) = self.plain.from;
        self.note_ticket(ticket, from, replies);
        self.clear_plain();
        Ok(())
    }

    /// Discards the pending plain writes and replaces their replies with `error`.
    pub fn fail_plain(&mut self, error: &Error) {
        let (from, before) = self.plain.from;
        self.out.bytes.truncate(from);
        for _ in before..self.replies {
            self.write_failure(error);
        }
        self.events.clear();
        self.clear_plain();
    }

    fn clear_plain(&mut self) {
        self.plain.batch.clear();
        (self.plain.stripes, self.plain.commands) = (0, 0);
    }

    // ---- optimistic transactions ----------------------------------------------------------------

    /// Runs a command, within a transaction or with its keys locked. If the command fails it has changed nothing, but
    /// the keys that it read stay in the read set.
    #[inline]
    pub fn run<R>(
        &mut self,
        run: DataHandler,
        command: &Command<R>,
        args: Args<'_>,
    ) -> CommandResult {
        if self.ns.is_limited() {
            self.shows_values = command.shows_values(args);
            for (right, key) in command.uses(args) {
                self.ns.need(right, key)?;
            }
        }
        command.need_everywhere(self.service.caller())?;
        let savepoint = self.savepoint();
        self.meter.begin_command();
        let done = run(self, args);
        self.meter.end_command();
        match done {
            Ok(()) => self.release(savepoint),
            Err(_) => self.rollback(savepoint),
        }
        self.snapshot = None;
        done
    }

    /// Runs a command of a transaction. A command error becomes its reply; a server error aborts the transaction.
    pub(crate) fn run_queued(&mut self, command: &DataCommand, args: Args<'_>) -> CommandResult {
        match self.run(command.run, command, args) {
            Err(CommandError::Hold(hold)) => Err(hold.into()),
            Err(CommandError::Failed(error)) if error.code.http_status() >= 500 => {
                Err(error.into())
            }
            Err(stop) => {
                self.write_stop(stop);
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// Runs `decide` once, with a new batch.
    pub(crate) fn attempt(
        &mut self,
        mut decide: impl FnMut(&mut Self) -> CommandResult,
    ) -> CommandResult {
        self.batch.clear();
        self.known_keys.clear();
        self.answer_version = false;
        self.awaited.clear();
        self.ran.clear();
        self.script_event_bytes = [0; 2];
        if !self.errors.codes.is_empty() {
            self.errors = ErrorStats::default();
        }
        self.reads_rows = false;
        self.locked = true;
        let decided = decide(self);
        self.locked = false;
        decided
    }

    /// Runs an optimistic transaction on a standalone server: runs `decide` with `stripes` latched and submits its
    /// writes, conditional on its read set. Retries on a conflict, unless one of the first `mandatory` conditions
    /// failed.
    pub fn run_optimistic(
        &mut self,
        stripes: u64,
        mandatory: usize,
        decide: impl FnMut(&mut Self) -> CommandResult,
    ) -> Result<TxnOutcome, CommandError> {
        self.holds_locks = true;
        let verdict = self.decide_locked(stripes, mandatory, decide);
        self.holds_locks = false;
        self.moment = None;
        verdict
    }

    fn decide_locked(
        &mut self,
        stripes: u64,
        mandatory: usize,
        mut decide: impl FnMut(&mut Self) -> CommandResult,
    ) -> Result<TxnOutcome, CommandError> {
        let core = Core::clone(&self.service);
        let (before, events) = (self.out.bytes.len(), self.events.len());
        for _ in 0..MAX_ATTEMPTS {
            let _locks = core.lock(stripes);
            if let Err(stop) = self.attempt(&mut decide) {
                self.events.truncate(events);
                if matches!(stop, CommandError::Error(_)) {
                    // An error reply may also depend on unacknowledged writes, so it must wait for them.
                    self.batch.clear();
                    self.submit_batch(before)?;
                }
                return Err(stop);
            }
            let Err(error) = self.submit_batch(before) else {
                return Ok(TxnOutcome::Submitted);
            };
            self.out.bytes.truncate(before);
            self.events.truncate(events);
            if error.code != Code::ConditionFailed {
                return Err(error.into());
            }
            if error
                .index
                .is_some_and(|index| (index as usize) < mandatory)
            {
                return Ok(TxnOutcome::Aborted);
            }
        }
        Err(Error::overloaded("too many write conflicts", 1).into())
    }

    fn submit_batch(&mut self, reply_at: usize) -> Result<(), Error> {
        let ticket = self.service.submit(&mut self.batch, self.durability)?;
        if let Some(commit) = ticket.commit() {
            self.write_version(commit.last);
        }
        self.note_ticket(ticket, reply_at, self.replies);
        self.wake_blocked();
        Ok(())
    }

    /// Wakes clients blocked on the keys just written. The changefeed also does, but only once the write is on disk.
    pub(crate) fn wake_blocked(&mut self) {
        if !self.awaited.is_empty() {
            self.service.wake(&std::mem::take(&mut self.awaited));
        }
    }

    /// Writes `version` as the reply if the command called [`Context::answer_version`].
    pub(crate) fn write_version(&mut self, version: SeqNo) {
        if self.answer_version {
            self.out.int(i64::try_from(version.0).unwrap_or(i64::MAX));
        }
    }

    /// Adds conditions that the watched keys are unchanged.
    pub(crate) fn require(&mut self, watched: &[Watched]) -> CommandResult {
        for w in watched {
            let condition = w
                .version
                .map_or(Condition::Absent, Condition::VersionEquals);
            self.batch.require(&w.ns, &w.key, condition)?;
        }
        Ok(())
    }

    /// Ends a transaction: moves its write set into the batch.
    pub(crate) fn collect(&mut self) -> CommandResult {
        let mut overlay = self.overlay.take().unwrap_or_default();
        // Subkeys go first: a reader that sees the metadata before the batch is published must also see the subkeys.
        overlay.spaces.sort_by_key(|space| !space.place.is_system());
        for space in overlay.spaces.iter().filter(|space| space.is_emptied) {
            self.batch.delete_range(&space.place, &[], None)?;
        }
        let mut limit = match planted::is(Bug::HalfTransaction) {
            true => 1,
            false => usize::MAX,
        };
        for space in &overlay.spaces {
            let ns = &space.place;
            for (start, end) in &space.deleted_ranges {
                self.batch.delete_range(ns, start, Some(end))?;
            }
            for (key, slot) in space.slots.iter().take(limit) {
                match &slot.value {
                    Some(value) if slot.is_typed => {
                        self.batch.put_typed(ns, key, value, slot.expiry)?;
                        if self.service.waiting_clients() > 0 {
                            self.awaited.push((ns.name().to_owned(), key.clone()));
                        }
                    }
                    Some(value) => self.batch.put(ns, key, value, slot.expiry)?,
                    None => self.batch.delete(ns, key)?,
                }
            }
            limit = limit.saturating_sub(space.slots.len());
        }
        Ok(())
    }

    // ---- acknowledgements -----------------------------------------------------------------------

    /// Counts a script's call of the command at index `row` of the command table.
    pub(crate) fn record_call(&mut self, row: u16, ended: CallOutcome) {
        let at = self.ran.iter().position(|ran| ran.row == row);
        let at = at.unwrap_or_else(|| {
            self.ran.push(CallStats {
                row,
                ..CallStats::default()
            });
            self.ran.len() - 1
        });
        let ran = &mut self.ran[at];
        match ended {
            CallOutcome::Ok => ran.ok += 1,
            CallOutcome::Failed => ran.bad += 1,
            CallOutcome::Rejected => ran.refused += 1,
        }
    }

    /// Charges `bytes` to the scripts' budget for `PUBLISH` (`is_message`) or `MONITOR`. Returns whether they fit.
    pub(crate) fn charge_event(&mut self, bytes: usize, is_message: bool) -> bool {
        let total = &mut self.script_event_bytes[usize::from(is_message)];
        *total = total.saturating_add(bytes + size_of::<Event>());
        *total <= MAX_SCRIPT_EVENT_BYTES
    }

    /// Records an error that a command returned to a script.
    pub(crate) fn record_error(&mut self, text: &str) {
        let code = text.split(' ').next().unwrap_or_default();
        *self.errors.codes.entry(code.to_owned()).or_default() += 1;
        text.clone_into(&mut self.errors.last);
    }

    fn note_ticket(&mut self, ticket: Ticket, reply_at: usize, replies: u64) {
        if let (Some(wrote), Some(commit)) = (&self.wrote, ticket.commit()) {
            wrote.record(commit);
        }
        if ticket.is_acked() {
            // Acknowledgements are in order, so all earlier writes are acknowledged too.
            self.take_ticket();
            return;
        }
        if self.ticket.is_none() {
            self.unacked = (reply_at, replies);
        }
        self.last = ticket.commit().map_or(SeqNo::ZERO, |commit| commit.last);
        self.ticket = Some(ticket);
    }

    /// Takes the ticket that the buffered replies wait for.
    pub fn take_ticket(&mut self) -> Option<Ticket> {
        self.last = SeqNo::ZERO;
        self.ticket.take()
    }

    /// Whether all of the client's writes are acknowledged.
    #[inline]
    pub fn is_acked(&self) -> bool {
        self.ticket.is_none()
    }

    /// Takes the queued events. Call only after their writes are acknowledged.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Queues the events of commands that ran in another context, such as on the leader.
    pub fn add_events(&mut self, events: Vec<Event>) {
        self.events.extend(events);
    }

    /// Whether there are events.
    #[inline]
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Drops the queued events and the replies that depend on unacknowledged writes.
    pub fn forget_unacked(&mut self) {
        self.out.bytes.truncate(self.unacked.0);
        self.events.clear();
    }

    /// Handles a WAL failure: replaces the replies that wait for the ticket with `error`.
    pub fn ack_failed(&mut self, error: &Error) {
        let (from, before) = self.unacked;
        self.out.bytes.truncate(from);
        for _ in before..self.replies {
            self.write_failure(error);
        }
        self.events.clear();
    }

    // ---- errors ---------------------------------------------------------------------------------

    /// Writes the error reply of a failed command.
    pub fn write_stop(&mut self, stop: CommandError) {
        match stop {
            CommandError::Error(text) => self.out.error(&text),
            CommandError::Failed(error) => self.write_failure(&error),
            // Callers handle these two by rerunning the command.
            CommandError::Lock | CommandError::Hold(_) => self.out.error("ERR internal"),
        }
    }

    /// Writes a service error as an error reply.
    pub fn write_failure(&mut self, error: &Error) {
        error.log("command failed");
        self.out
            .error(&format!("{} {}", error.code.resp_prefix(), error.detail));
    }
}
