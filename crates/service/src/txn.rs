//! Batches: what is written at once, on which conditions, and when it is acknowledged.
//!
//! A [`Batch`] is made of writes and conditions that were each checked against the caller's permissions. It is
//! either written and awaited (`Service::commit`), or submitted by a door that runs many commands in a row
//! without awaiting each: reads answer at once, writes are submitted at once, and their acknowledgement is
//! awaited once, for the last of them, before any answer leaves. Nothing in [`Service::read`] and
//! [`Core::submit`] waits, except for a read that has to go to disk: [`Core::reads_are_cheap`] says whether that
//! is to be feared, and the door then moves to a thread that may wait.
//!
//! **Read, decide, write.** Such a command reads the newest entry, published or not, and submits its write on
//! the condition that the version is still that one. So no door can come between, and several such commands on
//! one key share one sync. The condition would fail often where many count in the same key, so these commands
//! also take a lock of the key's stripe ([`Core::lock`]) around both steps, in which nothing is awaited. Plain
//! writes of that door take it too; those of other doors do not, and are met by the condition and another try.
//!
//! **On a node of a cluster** what becomes of a write is known only when a majority has it, so it is awaited
//! before the next command that reads ([`Ticket::Node`]). A read is preceded by a barrier, one for all commands
//! that came together ([`Core::read_point`]). Read, decide, write rests on the condition alone, which is decided
//! where the write is applied: two nodes may take such commands on one key at once. What was read may be old;
//! then the condition fails, and the next try waits until this node has what made it fail. Keys on which that
//! happens are locked for whole rounds for a while ([`Core::is_hot`]).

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
use crate::limits;
use crate::locks::{Held, Locked};
use crate::service::{Core, INLINE_WRITE_BYTES, Service};
use crate::store::{Node, Place, commit_of, read_error};

/// What an operation takes in a batch beside its key and value, at most.
pub(crate) const OPERATION_BYTES: usize = 24;

/// Writes and conditions, each of which its caller may make.
#[derive(Debug, Default)]
pub struct Batch(WriteBatch);

impl Batch {
    /// With room for so many bytes.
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
        place: &Place,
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

    /// Writes a key that holds a collection.
    ///
    /// # Errors
    /// Permission denied; the engine's limits.
    pub(crate) fn put_typed(
        &mut self,
        place: &Place,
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
    pub fn delete(&mut self, place: &Place, key: &[u8]) -> Result<()> {
        place.scope.need(Right::Write, key)?;
        self.0.delete(&place.namespace, key)?;
        Ok(())
    }

    /// Deletes every key from `start` on and before `end`; `None`: to the last one.
    ///
    /// # Errors
    /// Permission denied; the engine's limits.
    pub fn delete_range(&mut self, place: &Place, start: &[u8], end: Option<&[u8]>) -> Result<()> {
        place.scope.need_range(Right::Write, start, end)?;
        if let Some(end) = end {
            self.0.delete_range(&place.namespace, start, end)?;
            return Ok(());
        }
        // The engine's ranges have an end: the greatest key there can be, which is then deleted on its own.
        let last = vec![0xff; firn_engine::options::MAX_KEY_BYTES];
        if start < last.as_slice() {
            self.0.delete_range(&place.namespace, start, &last)?;
        }
        self.0.delete(&place.namespace, &last)?;
        Ok(())
    }

    /// Makes all of it depend on a key. Whoever may write the key may do so.
    ///
    /// # Errors
    /// Permission denied; the engine's limits.
    pub fn require(&mut self, place: &Place, key: &[u8], condition: Condition) -> Result<()> {
        if place.scope.need(Right::Write, key).is_err() {
            place.scope.need(Right::Read, key)?;
        }
        self.0.require(&place.namespace, key, condition)?;
        Ok(())
    }

    /// Empties it for the next use.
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

    /// Whether it writes nothing.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// How many conditions it has.
    pub fn conditions(&self) -> usize {
        self.0.requirements().len()
    }

    /// Its size in the log.
    pub fn encoded_len(&self) -> usize {
        self.0.encoded_len()
    }
}

/// A write that was proposed, and what became of it.
#[derive(Debug)]
pub struct Placed {
    /// Its place in the log, applied or not.
    pub index: u64,
    /// Its versions, or why it was not done.
    pub commit: Result<Commit>,
}

/// A write that is on its way. Dropping it does not take it back.
#[derive(Debug)]
pub enum Ticket {
    /// To this server's own log.
    Own(firn_engine::Ticket),
    /// To a majority.
    Node(oneshot::Receiver<Result<Placed>>),
}

impl Ticket {
    /// Its versions, if they are known before it is acknowledged.
    pub fn commit(&self) -> Option<Commit> {
        match self {
            Self::Own(ticket) => Some(ticket.commit()),
            Self::Node(_) => None,
        }
    }

    /// Whether it is acknowledged already.
    pub fn is_acked(&self) -> bool {
        match self {
            Self::Own(ticket) => ticket.is_acked(),
            Self::Node(_) => false,
        }
    }

    /// Resolves when it is acknowledged.
    ///
    /// # Errors
    /// It may or may not be in force, as the code says.
    pub async fn acked(self) -> Result<Placed> {
        match self {
            Self::Own(ticket) => {
                let (acknowledge, acknowledged) = oneshot::channel();
                ticket.on_ack(Box::new(move |outcome| {
                    // A connection that is gone does not wait for it.
                    let _ = acknowledge.send(outcome);
                }));
                let commit = acknowledged.await.map_err(|_| unacknowledged(None))?;
                let commit = Ok(commit.map_err(|error| unacknowledged(Some(error)))?);
                Ok(Placed { index: 0, commit })
            }
            Self::Node(told) => told.await.unwrap_or_else(|_| Err(unacknowledged(None))),
        }
    }

    /// The same on a thread that may wait.
    ///
    /// # Errors
    /// As [`Ticket::acked`].
    pub fn wait(self) -> Result<Placed> {
        match self {
            Self::Own(ticket) => {
                let commit = ticket.wait();
                let commit = Ok(commit.map_err(|error| unacknowledged(Some(error)))?);
                Ok(Placed { index: 0, commit })
            }
            Self::Node(told) => {
                let told = told.blocking_recv();
                told.unwrap_or_else(|_| Err(unacknowledged(None)))
            }
        }
    }
}

/// One instant of a namespace.
#[derive(Debug)]
pub struct Instant {
    snapshot: Snapshot,
    place: Place,
}

impl Instant {
    /// The entry of a key then.
    ///
    /// # Errors
    /// Permission denied, corruption, I/O.
    pub fn get(&self, key: &[u8]) -> Result<Option<Entry>> {
        self.place.scope.need(Right::Read, key)?;
        Ok(self.snapshot.get_entry(&self.place.namespace, key)?)
    }
}

/// One instant of a namespace with the rows of its collections, for commands that read more than one key.
#[derive(Debug)]
pub(crate) struct Frozen {
    snapshot: Snapshot,
    namespace: Namespace,
    rows: Option<Namespace>,
}

impl Frozen {
    /// The entry of a key then. Whoever asks was allowed to.
    pub(crate) fn head(&self, key: &[u8]) -> Result<Option<Entry>> {
        Ok(self.snapshot.get_entry(&self.namespace, key)?)
    }

    /// The entries then.
    pub(crate) fn heads(&self, options: ScanOptions) -> Result<Scan> {
        Ok(self.snapshot.scan(&self.namespace, options)?)
    }

    /// A row then.
    pub(crate) fn row(&self, key: &[u8]) -> Result<Option<Entry>> {
        match &self.rows {
            Some(rows) => Ok(self.snapshot.get_entry(rows, key)?),
            None => Ok(None),
        }
    }

    /// The rows then.
    pub(crate) fn scan(&self, options: ScanOptions) -> Result<Option<Scan>> {
        match &self.rows {
            Some(rows) => Ok(Some(self.snapshot.scan(rows, options)?)),
            None => Ok(None),
        }
    }
}

/// The name of the namespace in which the rows of large collections of another one lie. Its number is never given
/// again.
fn rows_name(namespace: u32) -> String {
    format!("\u{1}rows/{namespace}")
}

/// The namespace whose rows are in one of this name.
pub(crate) fn namespace_of_rows(name: &str) -> Option<u32> {
    name.strip_prefix("\u{1}rows/")?.parse().ok()
}

impl Core {
    /// Drops the rows of a namespace that was dropped. On a thread that may wait.
    pub(crate) fn drop_rows(&self, name: &str) -> Result<()> {
        match self.inner.store.node() {
            Some(node) => {
                Handle::current().block_on(node.propose(Write::drop_namespace(name)))?;
            }
            None => self.engine().drop_namespace(name)?,
        }
        Ok(())
    }

    /// The place for the rows of the collections of a namespace, if there is one.
    pub(crate) fn rows_of(&self, place: &Place) -> Option<Place> {
        self.system_place(&rows_name(place.id()))
    }

    /// The same, made if it is not there. On a thread that may wait.
    pub(crate) fn make_rows_of(&self, place: &Place) -> Result<Place> {
        self.make_system_place(&rows_name(place.id()))
    }

    /// A namespace that the server keeps for itself, if it is there.
    pub(crate) fn system_place(&self, name: &str) -> Option<Place> {
        let namespace = self.inner.store.namespace(name).ok()?;
        let scope = Scope::EVERYTHING;
        Some(Place { namespace, scope })
    }

    /// The same, made if it is not there. On a thread that may wait.
    pub(crate) fn make_system_place(&self, name: &str) -> Result<Place> {
        match self.system_place(name) {
            Some(place) => Ok(place),
            None if self.is_node() => Handle::current().block_on(self.agree_on_system_place(name)),
            None => {
                self.engine().namespace_or_create(name)?;
                self.new_system_place(name)
            }
        }
    }

    /// The same on a node of a cluster, without a thread.
    pub(crate) async fn agree_on_system_place(&self, name: &str) -> Result<Place> {
        if let (None, Some(node)) = (self.system_place(name), self.inner.store.node()) {
            let made = node.propose(Write::create_namespace(name)).await?;
            node.wait_applied(made.id.index).await?;
        }
        self.new_system_place(name)
    }

    fn new_system_place(&self, name: &str) -> Result<Place> {
        let gone = || Error::new(Code::NamespaceNotFound, "the namespace was dropped");
        self.system_place(name).ok_or_else(gone)
    }

    /// For whoever is about to store something that came with a level of formats: raises the store to it. A cluster is
    /// raised if all its members know the level. On a thread that may wait.
    pub(crate) fn need_level(&self, level: u16) -> Result<()> {
        let raised = self.engine().need_format_level(level);
        if let (Err(EngineError::FormatLevel { .. }), Some(node)) =
            (&raised, self.inner.store.node())
        {
            match Handle::current().block_on(node.upgrade()) {
                // The error says how the cluster is raised.
                Err(ReplicaError::NotLeader { .. }) => {}
                upgraded => return Ok(upgraded.map(drop)?),
            }
        }
        Ok(raised?)
    }

    /// A row as it is, published or not.
    pub(crate) fn row(&self, rows: &Place, key: &[u8]) -> Result<Option<Entry>> {
        if self.is_node() {
            let (db, namespace) = self.inner.store.pinned(&rows.namespace)?;
            return db.get_entry(&namespace, key).map_err(read_error);
        }
        let db = self.engine();
        Ok(db.get_entry_at_least(&rows.namespace, key, SeqNo::MAX)?)
    }

    /// Rows as they are, published or not.
    pub(crate) fn scan_rows(&self, rows: &Place, options: ScanOptions) -> Result<Scan> {
        let (db, namespace) = self.inner.store.pinned(&rows.namespace)?;
        match self.is_node() {
            true => db.scan(&namespace, options).map_err(read_error),
            false => Ok(db.scan_newest(&namespace, options)?),
        }
    }

    /// Locks stripes, in their order. Nothing may be awaited, nor read from disk if that can be helped, while
    /// they are locked.
    pub fn lock(&self, stripes: u64) -> Locked<'_> {
        self.inner.locks.lock(stripes)
    }

    /// Whether keys of these stripes are better changed one round after the other.
    pub fn is_hot(&self, stripes: u64) -> bool {
        self.inner.locks.is_hot(stripes)
    }

    /// Notes how a round with these stripes went.
    pub fn note_round(&self, stripes: u64, has_conflict: bool) {
        self.inner.locks.note_round(stripes, has_conflict);
    }

    /// Holds stripes for a round, in their order.
    pub async fn hold(&self, stripes: u64) -> Held {
        self.inner.locks.hold(stripes).await
    }

    /// Refuses a key or a value that is too large.
    ///
    /// # Errors
    /// Which limit it is.
    pub fn check_size(&self, key: &[u8], value_len: usize) -> Result<()> {
        limits::key(self.limits(), key)?;
        limits::value(self.limits(), value_len as u64)
    }

    /// Puts a batch in order. Never waits: where the engine asks for a slower pace, the error is overloaded with
    /// the time after which to try again, within [`Core::write_delay`]. (One exception: a condition that fails
    /// because of a write that is not durable yet waits for that.)
    ///
    /// # Errors
    /// As [`Service::write`].
    pub fn submit(&self, batch: &mut Batch, durability: Durability) -> Result<Ticket> {
        if let Some(node) = self.inner.store.node() {
            let (node, write) = (Arc::clone(node), Write::batch(&mut batch.0));
            let (tell, told) = oneshot::channel();
            tokio::spawn(async move {
                let written = node.propose(write).await;
                let placed = written.map_err(Error::from).map(|written| Placed {
                    index: written.id.index,
                    commit: commit_of(written),
                });
                // A connection that is gone does not wait for it.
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

    /// Resolves when this node may be read, with everything up to `at_least` in its state: at once on a server by
    /// itself.
    ///
    /// # Errors
    /// There is no leader.
    pub async fn read_point(&self, stale: bool, at_least: Option<u64>) -> Result<()> {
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

    /// Whether a write of this node can be read from it.
    pub fn has_applied(&self, index: u64) -> bool {
        let node = self.inner.store.node();
        node.is_none_or(|node| node.is_applied(index))
    }
}

impl Service {
    /// Reads a key as it is published, or as it is at `at_least` if that is later (see
    /// [`firn_engine::Db::get_entry_at_least`] for what the caller owes then). May wait for a disk.
    ///
    /// # Errors
    /// Permission denied, key too large, namespace not found, corruption, I/O.
    pub fn read(&self, place: &Place, key: &[u8], at_least: SeqNo) -> Result<Option<Entry>> {
        place.scope.need(Right::Read, key)?;
        self.read_to_decide(place, key, at_least)
    }

    /// The same for a command that writes the key after it has read it: who may write it may do that.
    ///
    /// # Errors
    /// As [`Service::read`].
    pub fn read_to_write(&self, place: &Place, key: &[u8]) -> Result<Option<Entry>> {
        if place.scope.need(Right::Write, key).is_err() {
            place.scope.need(Right::Read, key)?;
        }
        self.read_to_decide(place, key, SeqNo::MAX)
    }

    fn read_to_decide(&self, place: &Place, key: &[u8], at_least: SeqNo) -> Result<Option<Entry>> {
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

    /// Reads keys together, as they are published. May wait for a disk.
    ///
    /// # Errors
    /// As [`Service::read`].
    pub fn read_many(&self, place: &Place, keys: &[&[u8]]) -> Result<Vec<Option<Entry>>> {
        for key in keys {
            place.scope.need(Right::Read, key)?;
        }
        let (db, namespace) = self.inner.store.pinned(&place.namespace)?;
        db.multi_get(&namespace, keys).map_err(read_error)
    }

    /// This instant of a namespace.
    ///
    /// # Errors
    /// The namespace was dropped.
    pub fn instant(&self, place: &Place) -> Result<Instant> {
        let (db, namespace) = self.inner.store.pinned(&place.namespace)?;
        let scope = place.scope.clone();
        Ok(Instant {
            snapshot: db.snapshot(),
            place: Place { namespace, scope },
        })
    }

    /// This instant of a namespace with its collections.
    ///
    /// # Errors
    /// The namespace was dropped.
    pub(crate) fn freeze(&self, place: &Place) -> Result<Frozen> {
        let (db, namespace) = self.inner.store.pinned(&place.namespace)?;
        let rows = db.namespace(&rows_name(place.id())).ok();
        Ok(Frozen {
            snapshot: db.snapshot(),
            namespace,
            rows,
        })
    }

    /// About how many keys a namespace has.
    ///
    /// # Errors
    /// Permission denied, namespace not found.
    pub fn approximate_count(&self, place: &Place) -> Result<u64> {
        place.scope.need_range(Right::Read, &[], None)?;
        let (db, namespace) = self.inner.store.pinned(&place.namespace)?;
        Ok(db.approximate_count(&namespace))
    }

    /// Submits what `build` makes until the engine takes it, and waits for the acknowledgement. `build` runs once,
    /// and what it holds is freed then: the batch has a copy of it. If this future is dropped the write may still
    /// happen.
    ///
    /// # Errors
    /// Those of `build`; a condition that does not hold; what keeps the store from writing.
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
                // The engine never sleeps on our worker: it says how long, and we wait here.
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
                    // It is in the log and the memtable now.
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
        // It makes a copy.
        let encode = move |_: &Core| Ok(Write::batch(&mut batch.0));
        let write = self.inline_or_blocking(bytes, encode).await?;
        let written = node.propose(write).await?;
        let at = written.id.index;
        let commit = commit_of(written);
        if let Err(error) = &commit
            && error.code == Code::NamespaceNotFound
        {
            // So that the next attempt looks for it in a state that knows what became of it.
            node.wait_applied(at).await?;
        }
        commit
    }
}
