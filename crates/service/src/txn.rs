//! Atomic batches, their conditions and their acknowledgement.
//!
//! A [`Batch`] holds writes and conditions, each checked against the caller's permissions. It is either committed and
//! awaited (`Service::commit`), or submitted by a front end that pipelines commands. In a pipeline, reads return and
//! writes are submitted immediately, and only the last acknowledgement is awaited, before any reply is sent.
//! [`Service::read`] and [`Core::submit`] do not block, except for a read from disk. [`Core::reads_are_cheap`] predicts
//! that, so that the front end can move to the blocking pool.
//!
//! **Optimistic transactions.** A read-modify-write command reads the newest entry, published or not, and submits its
//! write on the condition that the version is unchanged. No other write can come in between, and several commands on
//! one key share one fsync. The condition would often fail on a contended key, so the command also holds the key's
//! latch ([`Core::lock`]) across both steps, without awaiting. Plain writes of the same front end take the latch too.
//! Those of other front ends do not: they fail the condition and cause a retry.
//!
//! **On a cluster node** the outcome of a write is known only when a quorum has it, so it is awaited before the next
//! command that reads ([`Ticket::Node`]). Commands that arrive together share one read barrier
//! ([`Core::read_barrier`]). Transactions rely on their conditions alone, which are evaluated at apply time, because
//! two nodes may run commands on one key concurrently. A stale read fails its condition, and the retry waits until this
//! node has applied the conflicting write. After a conflict, commits on the same keys are serialized for a while
//! ([`Core::is_hot`]).

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::batch::Savepoint;
use firn_engine::key::SeqNo;
use firn_engine::{
    Commit, Condition, Durability, Entry, Error as EngineError, Namespace, Scan, ScanOptions,
    Snapshot, WriteBatch, WriteOptions,
};
use firn_replica::{Error as ReplicaError, ReadLevel, Write};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::access::{Right, Scope};
use crate::error::{Error, Result, unacknowledged};
use crate::expiry::Expiry;
use crate::latch::{HotLatchGuard, LatchGuard};
use crate::limits;
use crate::service::{Core, INLINE_WRITE_BYTES, Service};
use crate::store::{Node, ScopedNamespace, commit_of, read_error};

/// Maximum overhead of an operation in a batch, in bytes, besides its key and value.
pub(crate) const OPERATION_BYTES: usize = 24;

/// Writes and conditions that have passed the permission checks.
#[derive(Debug, Default)]
pub struct Batch(WriteBatch);

impl Batch {
    /// Creates an empty batch with a capacity of `bytes`.
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self(WriteBatch::with_capacity(bytes))
    }

    /// Writes a key.
    ///
    /// # Errors
    /// Permission denied; the engine's limits.
    #[inline]
    pub fn put(
        &mut self,
        place: &ScopedNamespace,
        key: &[u8],
        value: &[u8],
        expiry: Option<Expiry>,
    ) -> Result<()> {
        place.scope.need(Right::Write, key)?;
        Ok(Expiry::put(
            expiry,
            &mut self.0,
            &place.namespace,
            key,
            value,
        )?)
    }

    /// Writes the metadata of a collection.
    ///
    /// # Errors
    /// Permission denied; the engine's limits.
    pub(crate) fn put_typed(
        &mut self,
        place: &ScopedNamespace,
        key: &[u8],
        value: &[u8],
        expiry: Option<Expiry>,
    ) -> Result<()> {
        place.scope.need(Right::Write, key)?;
        let (batch, namespace) = (&mut self.0, &place.namespace);
        Ok(Expiry::put_typed(expiry, batch, namespace, key, value)?)
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// Permission denied; the engine's limits.
    pub fn delete(&mut self, place: &ScopedNamespace, key: &[u8]) -> Result<()> {
        place.scope.need(Right::Write, key)?;
        self.0.delete(&place.namespace, key)?;
        Ok(())
    }

    /// Deletes every key in `start..end`. An `end` of `None` is unbounded.
    ///
    /// # Errors
    /// Permission denied; the engine's limits.
    pub fn delete_range(
        &mut self,
        place: &ScopedNamespace,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<()> {
        place.scope.need_range(Right::Write, start, end)?;
        if let Some(end) = end {
            self.0.delete_range(&place.namespace, start, end)?;
            return Ok(());
        }
        // The engine requires an upper bound. Use the greatest possible key, and delete that key separately.
        let last = vec![0xff; firn_engine::options::MAX_KEY_BYTES];
        if start < last.as_slice() {
            self.0.delete_range(&place.namespace, start, &last)?;
        }
        self.0.delete(&place.namespace, &last)?;
        Ok(())
    }

    /// Makes the batch conditional on a key. Requires `read` or `write` on the key.
    ///
    /// # Errors
    /// Permission denied; the engine's limits.
    pub fn require(
        &mut self,
        place: &ScopedNamespace,
        key: &[u8],
        condition: Condition,
    ) -> Result<()> {
        if place.scope.need(Right::Write, key).is_err() {
            place.scope.need(Right::Read, key)?;
        }
        self.0.require(&place.namespace, key, condition)?;
        Ok(())
    }

    /// Empties the batch for reuse.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Marks the end of the writes added so far.
    #[inline]
    pub(crate) fn savepoint(&self) -> Savepoint {
        self.0.savepoint()
    }

    /// Removes the writes added since the savepoint. Conditions stay.
    pub(crate) fn rollback_to(&mut self, savepoint: Savepoint) {
        self.0.rollback_to(savepoint);
    }

    /// Whether the batch has no writes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of conditions.
    pub fn conditions(&self) -> usize {
        self.0.requirements().len()
    }

    /// The size of the batch in the log, in bytes.
    pub fn encoded_len(&self) -> usize {
        self.0.encoded_len()
    }
}

/// The outcome of a submitted write.
#[derive(Debug)]
pub struct WriteOutcome {
    /// Raft log index of the write, even if its conditions failed. 0 on a standalone server.
    pub index: u64,
    /// The versions written, or the reason why nothing was written.
    pub commit: Result<Commit>,
}

/// A handle to a write in flight. Dropping it does not cancel the write.
#[derive(Debug)]
pub enum Ticket {
    /// A write to the local WAL.
    Own(firn_engine::Ticket),
    /// A write proposed to the cluster.
    Node(oneshot::Receiver<Result<WriteOutcome>>),
}

impl Ticket {
    /// The versions of the write, if they are known before the acknowledgement.
    pub fn commit(&self) -> Option<Commit> {
        match self {
            Self::Own(ticket) => Some(ticket.commit()),
            Self::Node(_) => None,
        }
    }

    /// Whether the write is already acknowledged.
    pub fn is_acked(&self) -> bool {
        match self {
            Self::Own(ticket) => ticket.is_acked(),
            Self::Node(_) => false,
        }
    }

    /// Resolves when the write is acknowledged.
    ///
    /// # Errors
    /// The write was not acknowledged. The error code says whether it may have been applied.
    pub async fn acked(self) -> Result<WriteOutcome> {
        match self {
            Self::Own(ticket) => {
                let (acknowledge, acknowledged) = oneshot::channel();
                ticket.on_ack(Box::new(move |outcome| {
                    // The receiver is gone if the connection has closed.
                    let _ = acknowledge.send(outcome);
                }));
                let commit = acknowledged.await.map_err(|_| unacknowledged(None))?;
                let commit = Ok(commit.map_err(|error| unacknowledged(Some(error)))?);
                Ok(WriteOutcome { index: 0, commit })
            }
            Self::Node(told) => told.await.unwrap_or_else(|_| Err(unacknowledged(None))),
        }
    }

    /// Blocks until the write is acknowledged.
    ///
    /// # Errors
    /// As [`Ticket::acked`].
    pub fn wait(self) -> Result<WriteOutcome> {
        match self {
            Self::Own(ticket) => {
                let commit = ticket.wait();
                let commit = Ok(commit.map_err(|error| unacknowledged(Some(error)))?);
                Ok(WriteOutcome { index: 0, commit })
            }
            Self::Node(told) => {
                let told = told.blocking_recv();
                told.unwrap_or_else(|_| Err(unacknowledged(None)))
            }
        }
    }
}

/// A snapshot of a namespace.
#[derive(Debug)]
pub struct NamespaceSnapshot {
    snapshot: Snapshot,
    place: ScopedNamespace,
}

impl NamespaceSnapshot {
    /// Reads a key from the snapshot.
    ///
    /// # Errors
    /// Permission denied, corruption, I/O.
    pub fn get(&self, key: &[u8]) -> Result<Option<Entry>> {
        self.place.scope.need(Right::Read, key)?;
        Ok(self.snapshot.get_entry(&self.place.namespace, key)?)
    }
}

/// A snapshot of a namespace and of its collections' subkeys, for commands that read more than one entry.
#[derive(Debug)]
pub(crate) struct CollectionSnapshot {
    snapshot: Snapshot,
    namespace: Namespace,
    rows: Option<Namespace>,
}

impl CollectionSnapshot {
    /// Reads a top-level key. The caller must have checked permissions.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Entry>> {
        Ok(self.snapshot.get_entry(&self.namespace, key)?)
    }

    /// Scans top-level keys.
    pub(crate) fn scan_keys(&self, options: ScanOptions) -> Result<Scan> {
        Ok(self.snapshot.scan(&self.namespace, options)?)
    }

    /// Reads a subkey.
    pub(crate) fn subkey(&self, key: &[u8]) -> Result<Option<Entry>> {
        match &self.rows {
            Some(rows) => Ok(self.snapshot.get_entry(rows, key)?),
            None => Ok(None),
        }
    }

    /// Scans subkeys. Returns `None` if the namespace has no subkey namespace.
    pub(crate) fn scan(&self, options: ScanOptions) -> Result<Option<Scan>> {
        match &self.rows {
            Some(rows) => Ok(Some(self.snapshot.scan(rows, options)?)),
            None => Ok(None),
        }
    }
}

/// The name of the system namespace that holds the subkeys of another namespace's large collections. Namespace IDs are
/// never reused.
fn rows_name(namespace: u32) -> String {
    format!("\u{1}rows/{namespace}")
}

/// The ID of the namespace that owns the subkey namespace `name`.
pub(crate) fn namespace_of_rows(name: &str) -> Option<u32> {
    name.strip_prefix("\u{1}rows/")?.parse().ok()
}

impl Core {
    /// Drops the subkey namespace of a dropped namespace. Blocks.
    pub(crate) fn drop_rows(&self, name: &str) -> Result<()> {
        match self.inner.store.node() {
            Some(node) => {
                Handle::current().block_on(node.propose(Write::drop_namespace(name)))?;
            }
            None => self.engine().drop_namespace(name)?,
        }
        Ok(())
    }

    /// The subkey namespace of `place`, if it exists.
    pub(crate) fn subkeys_of(&self, place: &ScopedNamespace) -> Option<ScopedNamespace> {
        self.system_place(&rows_name(place.id()))
    }

    /// The subkey namespace of `place`, created if it is missing. Blocks.
    pub(crate) fn make_rows_of(&self, place: &ScopedNamespace) -> Result<ScopedNamespace> {
        self.make_system_place(&rows_name(place.id()))
    }

    /// Looks up a system namespace.
    pub(crate) fn system_place(&self, name: &str) -> Option<ScopedNamespace> {
        let namespace = self.inner.store.namespace(name).ok()?;
        let scope = Scope::EVERYTHING;
        Some(ScopedNamespace { namespace, scope })
    }

    /// Looks up a system namespace, and creates it if it is missing. Blocks.
    pub(crate) fn make_system_place(&self, name: &str) -> Result<ScopedNamespace> {
        match self.system_place(name) {
            Some(place) => Ok(place),
            None if self.is_node() => Handle::current().block_on(self.agree_on_system_place(name)),
            None => {
                self.engine().namespace_or_create(name)?;
                self.new_system_place(name)
            }
        }
    }

    /// The async variant of `make_system_place`, for cluster nodes.
    pub(crate) async fn agree_on_system_place(&self, name: &str) -> Result<ScopedNamespace> {
        if let (None, Some(node)) = (self.system_place(name), self.inner.store.node()) {
            let made = node.propose(Write::create_namespace(name)).await?;
            node.wait_applied(made.id.index).await?;
        }
        self.new_system_place(name)
    }

    fn new_system_place(&self, name: &str) -> Result<ScopedNamespace> {
        let gone = || Error::new(Code::NamespaceNotFound, "the namespace was dropped");
        self.system_place(name).ok_or_else(gone)
    }

    /// Upgrades the store to format version `level` before data that requires it is written. A cluster is upgraded only
    /// if all members support the version. Blocks.
    pub(crate) fn require_format_version(&self, level: u16) -> Result<()> {
        let raised = self.engine().need_format_level(level);
        if let (Err(EngineError::FormatLevel { .. }), Some(node)) =
            (&raised, self.inner.store.node())
        {
            match Handle::current().block_on(node.upgrade()) {
                // Return the engine's error, which explains how to upgrade the cluster.
                Err(ReplicaError::NotLeader { .. }) => {}
                upgraded => return Ok(upgraded.map(drop)?),
            }
        }
        Ok(raised?)
    }

    /// Reads the newest version of a subkey, published or not.
    pub(crate) fn row(&self, rows: &ScopedNamespace, key: &[u8]) -> Result<Option<Entry>> {
        if self.is_node() {
            let (db, namespace) = self.inner.store.pinned(&rows.namespace)?;
            return db.get_entry(&namespace, key).map_err(read_error);
        }
        let db = self.engine();
        Ok(db.get_entry_at_least(&rows.namespace, key, SeqNo::MAX)?)
    }

    /// Scans the newest versions of subkeys, published or not.
    pub(crate) fn scan_rows(&self, rows: &ScopedNamespace, options: ScanOptions) -> Result<Scan> {
        let (db, namespace) = self.inner.store.pinned(&rows.namespace)?;
        match self.is_node() {
            true => db.scan(&namespace, options).map_err(read_error),
            false => Ok(db.scan_newest(&namespace, options)?),
        }
    }

    /// Locks the latches of `stripes`. While they are held, do not await, and avoid reading from disk.
    pub fn lock(&self, stripes: u64) -> LatchGuard<'_> {
        self.inner.locks.lock(stripes)
    }

    /// Whether any of the stripes had a recent conflict, so that its commits should be serialized.
    pub fn is_hot(&self, stripes: u64) -> bool {
        self.inner.locks.is_hot(stripes)
    }

    /// Records whether a commit on these stripes had a conflict.
    pub fn note_round(&self, stripes: u64, has_conflict: bool) {
        self.inner.locks.record_commit(stripes, has_conflict);
    }

    /// Acquires the async latches that serialize commits on hot stripes.
    pub async fn hold(&self, stripes: u64) -> HotLatchGuard {
        self.inner.locks.hold(stripes).await
    }

    /// Checks the size limits of a key and a value.
    ///
    /// # Errors
    /// Key too large, or value too large.
    pub fn check_size(&self, key: &[u8], value_len: usize) -> Result<()> {
        limits::key(self.limits(), key)?;
        limits::value(self.limits(), value_len as u64)
    }

    /// Submits a batch without waiting. Under backpressure it fails as overloaded, with a delay after which to retry,
    /// for up to [`Core::write_delay`]. One exception: if a condition fails because of a write that is not durable yet,
    /// this call waits for that write.
    ///
    /// # Errors
    /// As [`Service::write`].
    pub fn submit(&self, batch: &mut Batch, durability: Durability) -> Result<Ticket> {
        if let Some(node) = self.inner.store.node() {
            let (node, write) = (Arc::clone(node), Write::batch(&mut batch.0));
            let (tell, told) = oneshot::channel();
            tokio::spawn(async move {
                let written = node.propose(write).await;
                let placed = written.map_err(Error::from).map(|written| WriteOutcome {
                    index: written.id.index,
                    commit: commit_of(written),
                });
                // The receiver is gone if the connection has closed.
                let _ = tell.send(placed);
            });
            return Ok(Ticket::Node(told));
        }
        let options = WriteOptions {
            durability,
            max_delay: Some(Duration::ZERO),
        };
        Ok(Ticket::Own(
            self.engine().submit_reusing(&mut batch.0, &options)?,
        ))
    }

    /// Waits for a read barrier, unless `stale`, and until this node has applied the log up to `at_least`. Returns
    /// immediately on a standalone server.
    ///
    /// # Errors
    /// There is no leader.
    pub async fn read_barrier(&self, stale: bool, at_least: Option<u64>) -> Result<()> {
        let Some(node) = self.inner.store.node() else {
            return Ok(());
        };
        if !stale {
            node.read_barrier(ReadLevel::Linearizable).await?;
        }
        if let Some(index) = at_least {
            node.wait_applied(index).await?;
        }
        Ok(())
    }

    /// Whether this node has applied the log entry at `index`. Always `true` on a standalone server.
    pub fn has_applied(&self, index: u64) -> bool {
        let node = self.inner.store.node();
        node.is_none_or(|node| node.is_applied(index))
    }
}

impl Service {
    /// Reads the published state of a key, or its state at `at_least` if that is later. See
    /// [`firn_engine::Db::get_entry_at_least`] for the caller's obligations. May block on disk I/O.
    ///
    /// # Errors
    /// Permission denied, key too large, namespace not found, corruption, I/O.
    pub fn read(
        &self,
        place: &ScopedNamespace,
        key: &[u8],
        at_least: SeqNo,
    ) -> Result<Option<Entry>> {
        place.scope.need(Right::Read, key)?;
        self.read_to_decide(place, key, at_least)
    }

    /// Reads the newest state of a key for a read-modify-write command. Requires `read` or `write` on the key.
    ///
    /// # Errors
    /// As [`Service::read`].
    pub fn read_to_write(&self, place: &ScopedNamespace, key: &[u8]) -> Result<Option<Entry>> {
        if place.scope.need(Right::Write, key).is_err() {
            place.scope.need(Right::Read, key)?;
        }
        self.read_to_decide(place, key, SeqNo::MAX)
    }

    fn read_to_decide(
        &self,
        place: &ScopedNamespace,
        key: &[u8],
        at_least: SeqNo,
    ) -> Result<Option<Entry>> {
        limits::key(self.limits(), key)?;
        if self.is_node() {
            let (db, namespace) = self.inner.store.pinned(&place.namespace)?;
            return db.get_entry(&namespace, key).map_err(read_error);
        }
        let entry = self
            .engine()
            .get_entry_at_least(&place.namespace, key, at_least)?;
        Ok(entry)
    }

    /// Reads the published state of several keys at once. May block on disk I/O.
    ///
    /// # Errors
    /// As [`Service::read`].
    pub fn read_many(&self, place: &ScopedNamespace, keys: &[&[u8]]) -> Result<Vec<Option<Entry>>> {
        for key in keys {
            place.scope.need(Right::Read, key)?;
        }
        let (db, namespace) = self.inner.store.pinned(&place.namespace)?;
        db.multi_get(&namespace, keys).map_err(read_error)
    }

    /// Takes a snapshot of a namespace.
    ///
    /// # Errors
    /// The namespace was dropped.
    pub fn instant(&self, place: &ScopedNamespace) -> Result<NamespaceSnapshot> {
        let (db, namespace) = self.inner.store.pinned(&place.namespace)?;
        let scope = place.scope.clone();
        Ok(NamespaceSnapshot {
            snapshot: db.snapshot(),
            place: ScopedNamespace { namespace, scope },
        })
    }

    /// Takes a snapshot of a namespace and of its collections' subkeys.
    ///
    /// # Errors
    /// The namespace was dropped.
    pub(crate) fn freeze(&self, place: &ScopedNamespace) -> Result<CollectionSnapshot> {
        let (db, namespace) = self.inner.store.pinned(&place.namespace)?;
        let rows = db.namespace(&rows_name(place.id())).ok();
        Ok(CollectionSnapshot {
            snapshot: db.snapshot(),
            namespace,
            rows,
        })
    }

    /// Estimates the number of keys in a namespace.
    ///
    /// # Errors
    /// Permission denied, namespace not found.
    pub fn approximate_count(&self, place: &ScopedNamespace) -> Result<u64> {
        place.scope.need_range(Right::Read, &[], None)?;
        let (db, namespace) = self.inner.store.pinned(&place.namespace)?;
        Ok(db.approximate_count(&namespace))
    }

    /// Builds a batch, submits it with retries under backpressure, and waits for the acknowledgement. `build` runs
    /// once, and the data that it captured is freed then, because the batch has a copy. The write may still be applied
    /// if this future is dropped.
    ///
    /// # Errors
    /// An error of `build`; a failed condition; a write failure.
    pub(crate) async fn commit<F>(
        &self,
        bytes: usize,
        has_conditions: bool,
        durability: Durability,
        build: F,
    ) -> Result<Commit>
    where
        F: FnOnce() -> Result<Batch> + Send + 'static,
    {
        let mut batch = match bytes <= INLINE_WRITE_BYTES {
            true => build()?,
            false => self.blocking(build).await?,
        };
        if let Some(node) = self.inner.store.node() {
            return self.propose(node, batch).await;
        }
        let is_inline = bytes <= INLINE_WRITE_BYTES && !has_conditions;
        let deadline = self.clock().monotonic() + self.write_delay();
        loop {
            let submitted = if is_inline {
                // The engine never sleeps on this worker. It returns the delay, and this task waits.
                self.submit(&mut batch, durability)
            } else {
                let core = Core::clone(self);
                let work = move || {
                    let submitted = core.submit(&mut batch, durability);
                    Ok((submitted, batch))
                };
                let (submitted, back) = self.blocking(work).await?;
                batch = back;
                submitted
            };
            let refused = match submitted {
                Ok(ticket) => {
                    // The log and the memtable have their own copies now.
                    drop(batch);
                    return ticket.acked().await?.commit;
                }
                Err(error) => error,
            };
            let (Code::Overloaded, Some(ms)) = (refused.code, refused.retry_after_ms) else {
                return Err(refused);
            };
            let pause = Duration::from_millis(ms.max(1));
            if self.clock().monotonic() + pause > deadline {
                return Err(refused);
            }
            self.note_stall(pause);
            tokio::time::sleep(pause).await;
        }
    }

    async fn propose(&self, node: &Arc<dyn Node>, mut batch: Batch) -> Result<Commit> {
        let bytes = batch.encoded_len();
        // Encoding copies the batch.
        let encode = move |_: &Core| Ok(Write::batch(&mut batch.0));
        let write = self.inline_or_blocking(bytes, encode).await?;
        let written = node.propose(write).await?;
        let at = written.id.index;
        let commit = commit_of(written);
        if let Err(error) = &commit
            && error.code == Code::NamespaceNotFound
        {
            // Catch up, so that the next attempt does not find the dropped namespace again.
            node.wait_applied(at).await?;
        }
        commit
    }
}
