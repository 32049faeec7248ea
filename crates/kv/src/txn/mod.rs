//! [`Transaction`]: one caller's reads and writes, at one instant.
//!
//! Inside an attempt of the executor, [`Transaction::fetch`] adds to the read set, and [`Transaction::put`] and
//! [`Transaction::delete`] add to the write set. The work may run several times there, and only its last run counts.
//! Outside an attempt a transaction only reads, and a write stops with [`CommandError::NeedsTransaction`].
//!
//! Its parts do not know the transaction. The methods that combine them stand in other modules:
//!
//! | Part | Methods of [`Transaction`] |
//! |---|---|
//! | [`WriteSet`] | `keys`, `scan`, `attempt`, `savepoint` |
//! | [`AttemptState`] | `attempt` |
//! | `instant` | `time`, `overdue` |
//! | [`ExpiredFields`] | `field_expiry` |
//! | `fence` | `ownership` |
//! | [`shard_reads`] | `over_shards` |

mod attempt;
pub mod attempt_state;
mod collection_cache;
pub mod expired_fields;
mod fence;
mod field_expiry;
mod instant;
mod keys;
pub mod lookups;
mod over_shards;
mod overdue;
mod ownership;
pub mod savepoint;
pub mod scan;
pub mod shard_reads;
mod time;

use std::borrow::Cow;
use std::sync::Arc;

pub use expired_fields::ExpiredFields;
use firn_api::code::Code;
use firn_engine::{SeqNo, formats};
use firn_store::Store;
use firn_store::access::Caller;
use firn_store::backend::ScopedNamespace;
use firn_store::backend::batch::Batch;
use firn_store::budget::Account;
use firn_store::cost;
use firn_store::error::Error;
use firn_store::store::overdue::FirstDeadline;
use firn_store::store::read::CollectionSnapshot;
pub use firn_store::txn::write_set::{Bytes, KeyEntry, KeyPart, WriteSet};

use crate::databases::database_name;
use crate::error::{CommandError, CommandResult, Wait};
use crate::event::Event;
use crate::meter::{Meter, Work};
use crate::state::Kv;
use crate::txn::attempt_state::AttemptState;
use crate::txn::collection_cache::CollectionCache;
use crate::txn::instant::Instant;
use crate::txn::lookups::Lookups;
use crate::txn::shard_reads::ShardReads;

/// What a batch or a command works on: its caller, its namespace, its reads and its writes.
#[derive(Debug)]
pub struct Transaction {
    kv: Arc<Kv>,
    /// Namespace of the selected database.
    pub ns: ScopedNamespace,
    caller: Caller,
    /// Index of the selected database.
    pub db: usize,
    /// The expired fields of hashes that the running command has met.
    pub expired_fields: ExpiredFields,
    /// The earliest expiry time among the keys that the running command or step has found.
    pub first_deadline: FirstDeadline,
    /// Classes of keyspace notifications to emit, as flags of [`crate::event::notify`].
    pub notify_flags: u32,
    /// Whether the command runs on a thread that may block.
    pub may_block: bool,
    /// The hits and misses of read-only commands.
    pub lookups: Lookups,
    /// Events of writes that are not acknowledged yet.
    pub events: Vec<Event>,
    /// Whether the running command's reply reveals values that it changes, which requires read permission.
    pub shows_values: bool,
    /// Snapshot for a command that reads more than one entry.
    pub snapshot: Option<CollectionSnapshot>,
    /// A format version that the store is known to have, so that the check is not repeated.
    known_format_version: u16,
    pub(crate) collections: CollectionCache,
    /// The work and memory of the running command.
    pub meter: Meter,
    fence: fence::Fence,
    /// Its time and its random numbers.
    pub instant: Instant,
    /// The writes so far. `Some` only inside an attempt.
    pub(crate) write_set: Option<Box<WriteSet>>,
    /// An empty write set. It is swapped into the attempt while this transaction borrows the attempt's own, which saves
    /// an allocation.
    spare_write_set: Option<Box<WriteSet>>,
    /// The writes of earlier steps, and the read set as conditions.
    pub batch: Batch,
    /// The rest of what it has borrowed from the attempt.
    pub attempt: AttemptState,
    /// The source of stored data in a transaction over shards.
    pub(crate) shard_reads: Option<Arc<dyn ShardReads>>,
    /// The version of the client's last write, until that write is acknowledged. The client's reads must see it.
    last_unacked: Option<SeqNo>,
}

impl Transaction {
    /// Creates a transaction in the default namespace, outside any attempt.
    #[inline]
    pub fn new(kv: Arc<Kv>, caller: Caller) -> Self {
        Self {
            ns: kv.store.default_namespace(&caller),
            caller,
            db: 0,
            expired_fields: ExpiredFields::default(),
            first_deadline: FirstDeadline::default(),
            notify_flags: 0,
            may_block: false,
            lookups: Lookups::default(),
            events: Vec::new(),
            shows_values: false,
            snapshot: None,
            known_format_version: formats::OLDEST,
            collections: CollectionCache::default(),
            meter: Meter::default(),
            fence: fence::Fence::default(),
            kv,
            instant: Instant::default(),
            write_set: None,
            spare_write_set: None,
            batch: Batch::default(),
            attempt: AttemptState::default(),
            shard_reads: None,
            last_unacked: None,
        }
    }

    /// The state that all transactions share.
    #[inline]
    pub fn kv(&self) -> &Arc<Kv> {
        &self.kv
    }

    /// The data.
    #[inline]
    pub fn store(&self) -> &Arc<Store> {
        &self.kv.store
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
        self.ns = self.kv.store.enter(&self.caller, &self.ns);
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
        self.kv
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
            0 => self.kv.store.default_namespace(&self.caller),
            _ => self
                .kv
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
        self.ns = self.kv.store.scoped_namespace(&self.caller, name)?;
        Ok(())
    }

    /// The namespaces of all databases that exist.
    pub fn databases(&self) -> impl Iterator<Item = ScopedNamespace> {
        (0..self.kv.database_count()).filter_map(|index| self.database(index))
    }

    /// Refreshes the namespace handle, which is stale after a snapshot was installed or the namespace was recreated.
    #[inline]
    pub fn look_up_namespace(&mut self) {
        if let Some(ns) = self.kv.store.replaced(&self.caller, &self.ns) {
            self.ns = ns;
        }
    }

    /// Whether writes go to a write set, as they do inside an attempt.
    #[inline]
    pub fn has_write_set(&self) -> bool {
        self.write_set.is_some()
    }

    /// The writes so far, if there is a write set.
    #[inline]
    pub fn write_set(&self) -> Option<&WriteSet> {
        self.write_set.as_deref()
    }

    /// Like [`Transaction::write_set`], to add writes.
    #[inline]
    pub fn write_set_mut(&mut self) -> Option<&mut WriteSet> {
        self.write_set.as_deref_mut()
    }

    /// Makes the transaction read and write through `writes`, outside any attempt.
    pub fn use_write_set(&mut self, writes: WriteSet) {
        self.write_set = Some(Box::new(writes));
    }

    /// Sets the version of the client's last write, or `None` once that write is acknowledged.
    #[inline]
    pub fn set_last_unacked(&mut self, version: Option<SeqNo>) {
        self.last_unacked = version;
    }

    /// Stops the command, to be rerun by the executor, unless it is inside a transaction.
    pub fn require_transaction(&self) -> CommandResult {
        match self.write_set {
            Some(_) => Ok(()),
            None => Err(CommandError::NeedsTransaction),
        }
    }

    /// Stops the command, to be rerun on the blocking pool, unless this thread may block.
    pub fn require_blocking_pool(&self) -> CommandResult {
        if self.may_block {
            Ok(())
        } else {
            Err(Wait::BlockingPool.into())
        }
    }

    /// Stops the command, to be rerun later, unless all of the client's writes are acknowledged.
    #[inline]
    pub fn require_acked(&self) -> CommandResult {
        match self.last_unacked {
            None => Ok(()),
            Some(_) => Err(Wait::Ack.into()),
        }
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

    /// Counts work that the command is about to do, in nanoseconds. Stops the command, to be rerun on the blocking
    /// pool, if it is too much for an event loop.
    #[inline]
    pub fn spend(&mut self, nanos: usize) -> CommandResult {
        self.meter.work.spend(nanos, self.may_block)
    }

    /// Counts the work of having read a value. The next [`Transaction::spend`] checks the limit.
    #[inline]
    pub fn record_read(&mut self, found: Option<&KeyEntry>) {
        let len = found.map_or(0, |found| found.value.len());
        self.meter.work.record(cost::bytes(len));
    }

    /// The account to which a command adds what it collects.
    pub fn memory(&self) -> Account {
        self.meter.account(self.store().budget()).clone()
    }
}
