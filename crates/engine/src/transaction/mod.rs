//! Serializable transactions, by optimistic concurrency control on MVCC snapshots.
//!
//! A transaction reads from a snapshot, keeps its writes in a batch (`state`), and records what it read in a
//! [`ReadSet`](crate::base::read_set::ReadSet). The commit writes the batch if nothing in that set has changed.
//!
//! Invariants:
//!
//! 1. Every read sees one version and one time, both pinned at the start, with the transaction's own writes on top. The
//!    pinned time keeps compaction from dropping values that expire later. So a transaction without writes takes effect
//!    at its start, and needs no check.
//! 2. Before a read returns, it records everything stored that its result depends on: the key, or the range from the
//!    start of the scan up to the key returned, and the entry's expiry time.
//! 3. A transaction with writes takes effect at its commit, where the same reads would have had the same results.
//! 4. The snapshot is held until the commit has ended. So no compaction removes the evidence that the check needs, and
//!    there are no spurious conflicts (see `read::unchanged`).

pub(crate) mod range_set;
mod retry;
mod scan;
mod state;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::base::batch::{Commit, WriteBatch};
use crate::base::error::Result;
use crate::commit::WriteOptions;
use crate::db::{Db, Namespace, Snapshot};
use crate::read::ScanOptions;
use crate::read::key_bounds::KeyBounds;
use crate::read::value::Value;
pub use crate::transaction::retry::TransactOptions;
pub use crate::transaction::scan::{TransactionPairs, TransactionScan};
use crate::transaction::state::State;

/// Reads and writes, in any namespaces, that take effect as if no other thread used the database.
///
/// A transaction reads the database as it was at [`Db::begin`], with its own writes on top. It takes no locks, and
/// nobody else sees its writes before [`Transaction::commit`]. The commit fails with
/// [`Error::Conflict`](crate::Error::Conflict) if something that was read has been written or has expired since: a key,
/// an absent key, or any key in the part of a range that a scan went through. A transaction that only reads, or only
/// writes, never conflicts. [`Db::transact`] retries after conflicts.
///
/// Dropping a transaction discards its writes. Its writes are held in memory, within the limits of a [`WriteBatch`].
/// While it is open, data that is overwritten, deleted or expires keeps its disk space. It cannot delete a range in one
/// operation.
///
/// Transactions are serializable, also against plain writes, so there are no phantoms and no write skew. Dropping a
/// namespace that was read is a conflict too. A value that expires meanwhile stays readable. Expiry follows the clock
/// and not the commit order: a reader can find a key expired before it sees a concurrent commit that still read it.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let db = firn_engine::Db::open(dir.path().join("db"), firn_engine::Options::default())?;
/// use firn_engine::{Error, ScanOptions};
///
/// let bookings = db.namespace_or_create("bookings")?;
/// let mut ada = db.begin();
/// let mut grace = db.begin();
///
/// // Both find the room free, and book it under different keys.
/// assert!(!ada.scan(&bookings, ScanOptions::prefix(b"room 1/"))?.next()?);
/// assert!(!grace.scan(&bookings, ScanOptions::prefix(b"room 1/"))?.next()?);
/// ada.put(&bookings, b"room 1/Ada", b"")?;
/// grace.put(&bookings, b"room 1/Grace", b"")?;
///
/// ada.commit()?;
/// assert!(matches!(grace.commit(), Err(Error::Conflict)));
/// # Ok::<(), firn_engine::Error>(())
/// ```
#[must_use = "a transaction writes nothing unless it is committed"]
pub struct Transaction {
    snapshot: Snapshot,
    /// The time at which the transaction began, in Unix milliseconds. All its reads decide expiry by this time.
    now_ms: u64,
    /// Shared with the open scans.
    state: Arc<Mutex<State>>,
}

impl Db {
    /// Begins a [`Transaction`]. See also [`Db::transact`].
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// let mut transaction = db.begin();
    /// transaction.insert(&users, "1", "Ada")?;
    /// assert!(users.get("1")?.is_none());
    /// transaction.commit()?;
    /// assert_eq!(users.get("1")?.unwrap(), "Ada");
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn begin(&self) -> Transaction {
        let core = self.core();
        let snapshot = self.snapshot();
        let now_ms = core.snapshots.pin_time(&core.expiry_horizon);
        let state = State::new(snapshot.seqno(), now_ms);
        Transaction {
            snapshot,
            now_ms,
            state: Arc::new(Mutex::new(state)),
        }
    }
}

impl Transaction {
    /// The value of a key.
    pub fn get(&self, namespace: &Namespace, key: &[u8]) -> Result<Option<Value>> {
        let core = self.snapshot.core();
        let tree = namespace.tree_in(core)?;
        if let Some(own) = self.state.lock().own_value(tree.id, key) {
            return Ok(own.map(Value::copied));
        }
        let entry = core.get_as_of(&tree, key, self.snapshot.seqno(), self.now_ms)?;
        let expires_at_ms = entry.as_ref().and_then(|entry| entry.expires_at_ms);
        self.state.lock().record_key(tree.id, key, expires_at_ms);
        Ok(entry.map(|entry| entry.value))
    }

    /// Opens a scan, which includes the writes that the transaction has made so far. The transaction may go on writing
    /// while the scan is open; the scan does not see that.
    ///
    /// Only the keys up to the last one returned count as read, or the whole range once the scan has reported its end.
    ///
    /// ```
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let db = firn_engine::Db::open(dir.path().join("db"), firn_engine::Options::default())?;
    /// use firn_engine::ScanOptions;
    ///
    /// let queue = db.default_namespace();
    /// db.put(b"job 1", b"first")?;
    ///
    /// let mut transaction = db.begin();
    /// let mut jobs = transaction.scan(&queue, ScanOptions::prefix(b"job "))?;
    /// if jobs.next()? {
    ///     transaction.delete(&queue, jobs.key())?;
    /// }
    /// db.put(b"job 2", b"second")?; // no conflict: the scan did not get this far
    /// transaction.commit()?;
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn scan(&self, namespace: &Namespace, options: ScanOptions) -> Result<TransactionScan> {
        let (number, options) = self.state.lock().open_scan(namespace.id(), options);
        let reverse = options.reverse;
        let stored = self.snapshot.scan_as_of(namespace, options, self.now_ms)?;
        let state = Arc::clone(&self.state);
        Ok(TransactionScan::new(state, number, stored, reverse))
    }

    /// Sets a key. Errors: a limit is exceeded, or the namespace does not exist. The transaction stays usable.
    pub fn put(&mut self, namespace: &Namespace, key: &[u8], value: &[u8]) -> Result<()> {
        self.write(namespace, key, Some(value), None)
    }

    /// Like [`Transaction::put`], for a key that expires at `expires_at_ms` (Unix milliseconds).
    pub fn put_expiring(
        &mut self,
        namespace: &Namespace,
        key: &[u8],
        value: &[u8],
        expires_at_ms: u64,
    ) -> Result<()> {
        self.write(namespace, key, Some(value), Some(expires_at_ms))
    }

    /// Like [`Transaction::put`], for a key that expires `ttl` after this call.
    pub fn put_with_ttl(
        &mut self,
        namespace: &Namespace,
        key: &[u8],
        value: &[u8],
        ttl: Duration,
    ) -> Result<()> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let now_ms = self.snapshot.core().env.clock.unix_ms();
        self.put_expiring(namespace, key, value, now_ms.saturating_add(ttl_ms))
    }

    /// Removes a key, whether it exists or not. Errors: as for [`Transaction::put`].
    pub fn delete(&mut self, namespace: &Namespace, key: &[u8]) -> Result<()> {
        self.write(namespace, key, None, None)
    }

    /// Like [`Transaction::get`], for a key that is a string or any bytes.
    pub fn fetch(&self, namespace: &Namespace, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.get(namespace, key.as_ref())
    }

    /// Like [`Transaction::scan`], as an iterator over the entries in `range`.
    pub fn range(&self, namespace: &Namespace, range: impl KeyBounds) -> TransactionPairs {
        TransactionPairs::new(self.scan(namespace, ScanOptions::within(range)))
    }

    /// Like [`Transaction::range`], for the keys that start with `prefix`.
    pub fn prefix(&self, namespace: &Namespace, prefix: impl AsRef<[u8]>) -> TransactionPairs {
        TransactionPairs::new(self.scan(namespace, ScanOptions::prefix(prefix.as_ref())))
    }

    /// Like [`Transaction::put`], for strings or any bytes.
    pub fn insert(
        &mut self,
        namespace: &Namespace,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<()> {
        self.put(namespace, key.as_ref(), value.as_ref())
    }

    /// Like [`Transaction::delete`], for a key that is a string or any bytes.
    pub fn remove(&mut self, namespace: &Namespace, key: impl AsRef<[u8]>) -> Result<()> {
        self.delete(namespace, key.as_ref())
    }

    fn write(
        &mut self,
        namespace: &Namespace,
        key: &[u8],
        value: Option<&[u8]>,
        expires_at_ms: Option<u64>,
    ) -> Result<()> {
        let id = namespace.tree_in(self.snapshot.core())?.id;
        self.state.lock().write(id, key, value, expires_at_ms)
    }

    /// Applies the writes atomically; durable on return. Returns their versions. If there are no writes, both versions
    /// are the one that the transaction read.
    ///
    /// Errors: [`Error::Conflict`](crate::Error::Conflict), and those of [`Db::write`].
    pub fn commit(self) -> Result<Commit> {
        self.commit_with(&WriteOptions::sync())
    }

    /// Like [`Transaction::commit`], with the durability that `options` request.
    pub fn commit_with(self, options: &WriteOptions) -> Result<Commit> {
        let mut batch = self.state.lock().end();
        self.commit_batch(&mut batch, options)
    }

    fn commit_batch(&self, batch: &mut WriteBatch, options: &WriteOptions) -> Result<Commit> {
        if batch.is_empty() {
            let last = self.snapshot.seqno();
            return Ok(Commit { first: last, last });
        }
        self.snapshot.core().write(batch, options)
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.state.lock().is_ended = true;
        self.snapshot.core().snapshots.unpin_time(self.now_ms);
    }
}

impl std::fmt::Debug for Transaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transaction")
            .field("version", &self.snapshot.seqno())
            .finish_non_exhaustive()
    }
}
