//! Point reads, scans and snapshots, with the caller's permissions. They may block on disk I/O.

use std::ops::Bound;

use firn_common::BoxFuture;
use firn_engine::{
    Db, Entry, EntryPart, FrozenTime, Namespace, PinnedTime, Scan, ScanOptions, SelectPart, SeqNo,
    Snapshot,
};

use crate::access::Right;
use crate::backend::{Consistency, ScopedNamespace, find_namespace, read_error};
use crate::error::Result;
use crate::limits;
use crate::range::{PendingWrites, RangeIter, is_empty, successor};
use crate::store::Store;
use crate::store::system::subkey_namespace_name;

/// The maximum number of attempts to take a snapshot without the expiry horizon advancing meanwhile.
const MAX_SNAPSHOT_ATTEMPTS: usize = 8;

/// The fixed time at which a snapshot checks expiry. While it exists, compactions keep the keys that were alive at that
/// time.
#[derive(Debug)]
pub struct SnapshotTime {
    keys: PinnedTime,
    /// The time by which the fields of hashes expire, in Unix milliseconds.
    fields_ms: u64,
}

impl SnapshotTime {
    /// Fixes the current time of `db`, which is a database of `store`.
    pub fn now(store: &Store, db: &Db) -> Self {
        let (_, keys) = db.freeze_and_pin_time();
        let fields_ms = store.time_ms();
        Self { keys, fields_ms }
    }

    /// Makes the reads of this thread judge the expiry of keys by this time.
    pub fn freeze(&self) -> FrozenTime {
        self.keys.freeze()
    }
}

/// A snapshot of a namespace and of its collections' subkeys, for commands that read more than one entry.
#[derive(Clone, Debug)]
pub struct CollectionSnapshot {
    pub(super) snapshot: Snapshot,
    pub(super) namespace: Namespace,
    subkeys: Option<Namespace>,
    field_time_ms: Option<u64>,
}

impl CollectionSnapshot {
    /// A namespace of `db` in one of its snapshots.
    pub fn new(db: &Db, snapshot: Snapshot, namespace: Namespace) -> Result<Self> {
        Ok(Self {
            subkeys: find_namespace(db, &subkey_namespace_name(namespace.id().0))?,
            snapshot,
            namespace,
            field_time_ms: None,
        })
    }

    /// Makes the fields of hashes expire by `time`.
    pub fn fix_field_time(&mut self, time: &SnapshotTime) {
        self.field_time_ms = Some(time.fields_ms);
    }

    /// The fixed time against which hash fields are checked for expiry, in Unix milliseconds. `None` means the current
    /// time.
    pub fn field_time_ms(&self) -> Option<u64> {
        self.field_time_ms
    }

    /// The snapshot of the whole database.
    pub fn of_engine(&self) -> &Snapshot {
        &self.snapshot
    }

    /// The last version that the snapshot includes.
    pub fn version(&self) -> SeqNo {
        self.snapshot.seqno()
    }

    /// Reads a top-level key. The caller must have checked permissions.
    #[inline]
    pub fn get(&self, key: &[u8]) -> Result<Option<Entry>> {
        Ok(self.snapshot.get_entry(&self.namespace, key)?)
    }

    /// Like [`CollectionSnapshot::get`], for a part of the value.
    #[inline]
    pub fn get_part(&self, key: &[u8], select: SelectPart<'_>) -> Result<Option<EntryPart>> {
        Ok(self.snapshot.get_part(&self.namespace, key, select)?)
    }

    /// Scans top-level keys.
    #[inline]
    pub fn scan_keys(&self, options: ScanOptions) -> Result<Scan> {
        Ok(self.snapshot.scan(&self.namespace, options)?)
    }

    /// Reads a subkey.
    #[inline]
    pub fn subkey(&self, key: &[u8]) -> Result<Option<Entry>> {
        match &self.subkeys {
            Some(subkeys) => Ok(self.snapshot.get_entry(subkeys, key)?),
            None => Ok(None),
        }
    }

    /// Scans subkeys. Returns `None` if the namespace has no subkey namespace.
    #[inline]
    pub fn scan(&self, options: ScanOptions) -> Result<Option<Scan>> {
        match &self.subkeys {
            Some(subkeys) => Ok(Some(self.snapshot.scan(subkeys, options)?)),
            None => Ok(None),
        }
    }
}

impl Store {
    /// Reads the newest version of a key, published or not. The caller must have checked permissions.
    #[inline]
    pub fn get_newest(&self, ns: &ScopedNamespace, key: &[u8]) -> Result<Option<Entry>> {
        self.backend.get(&ns.namespace, key, SeqNo::MAX)
    }

    /// Reads a part of a value, at the published version or at `at_least` if that is later. The caller must have
    /// checked permissions.
    #[inline]
    pub fn read_part(
        &self,
        ns: &ScopedNamespace,
        key: &[u8],
        at_least: SeqNo,
        select: SelectPart<'_>,
    ) -> Result<Option<EntryPart>> {
        limits::key(self.limits(), key)?;
        self.backend.get_part(&ns.namespace, key, at_least, select)
    }

    /// Scans the newest versions of subkeys, published or not.
    #[inline]
    pub fn scan_subkeys(&self, subkeys: &ScopedNamespace, options: ScanOptions) -> Result<Scan> {
        self.backend.scan_newest(&subkeys.namespace, options)
    }

    /// Waits for a read barrier, unless `stale`, and until the log is applied up to `at_least`.
    ///
    /// # Errors
    /// There is no leader.
    pub async fn read_barrier(&self, stale: bool, at_least: Option<u64>) -> Result<()> {
        self.backend.read_barrier(stale, at_least).await
    }

    /// A linearizable barrier for data that never expires, such as the catalog.
    ///
    /// # Errors
    /// There is no leader with a quorum.
    pub async fn metadata_barrier(&self) -> Result<()> {
        if let Some(node) = self.backend.node() {
            node.read_barrier(firn_replica::ReadLevel::Metadata).await?;
        }
        Ok(())
    }

    /// Whether reads must pass [`Store::read_barrier`] to see all acknowledged writes.
    #[inline]
    pub fn needs_read_barrier(&self) -> bool {
        self.backend.needs_read_barrier()
    }

    /// Whether the log entry at `index` is applied.
    #[inline]
    pub fn has_applied(&self, index: u64) -> bool {
        self.backend.has_applied(index)
    }

    /// Waits until this node knows a namespace that may be new, unless the read is `stale`.
    pub fn catch_up_with_namespace<'a>(
        &'a self,
        name: &'a str,
        level: Consistency,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if level != Consistency::Stale {
                self.backend.namespace_to_write(name).await?;
            }
            Ok(())
        })
    }

    /// Resolves once the store is sharded.
    pub fn became_sharded(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(node) = self.backend.node() else {
                return std::future::pending().await;
            };
            loop {
                let changed = node.fence().changed();
                if self.is_sharded() {
                    return;
                }
                changed.await;
            }
        })
    }

    /// Reads the published state of a key, or its state at `at_least` if that is later. See
    /// [`firn_engine::Db::get_entry_at_least`] for the caller's obligations. May block on disk I/O.
    ///
    /// # Errors
    /// Permission denied, key too large, namespace not found, corruption, I/O.
    #[inline]
    pub fn read(&self, ns: &ScopedNamespace, key: &[u8], at_least: SeqNo) -> Result<Option<Entry>> {
        ns.scope.need(Right::Read, key)?;
        limits::key(self.limits(), key)?;
        self.backend.get(&ns.namespace, key, at_least)
    }

    /// Reads the published version and expiry of a key. The value may be left out. May block on disk I/O.
    ///
    /// # Errors
    /// As [`Store::read`].
    #[inline]
    pub fn read_metadata(&self, ns: &ScopedNamespace, key: &[u8]) -> Result<Option<Entry>> {
        ns.scope.need(Right::Read, key)?;
        let part = self.read_part(ns, key, SeqNo::ZERO, &|_| 0..0)?;
        Ok(part.map(|part| part.entry))
    }

    /// Reads the published state of several keys at once. May block on disk I/O.
    ///
    /// # Errors
    /// As [`Store::read`].
    pub fn read_many(&self, ns: &ScopedNamespace, keys: &[&[u8]]) -> Result<Vec<Option<Entry>>> {
        for key in keys {
            ns.scope.need(Right::Read, key)?;
        }
        let (db, namespace) = self.backend.resolve_namespace(&ns.namespace)?;
        db.multi_get(&namespace, keys).map_err(read_error)
    }

    /// Takes a snapshot of a namespace and of its collections' subkeys.
    ///
    /// # Errors
    /// The namespace was dropped.
    pub fn snapshot_of(&self, ns: &ScopedNamespace) -> Result<CollectionSnapshot> {
        let (db, namespace) = self.backend.resolve_namespace(&ns.namespace)?;
        let subkeys = find_namespace(&db, &subkey_namespace_name(ns.id()))?;
        Ok(CollectionSnapshot {
            snapshot: db.snapshot(),
            namespace,
            subkeys,
            field_time_ms: None,
        })
    }

    /// Like [`Store::snapshot_of`], and pins the time of the snapshot too.
    ///
    /// # Errors
    /// The namespace was dropped.
    pub fn snapshot_with_time(
        &self,
        ns: &ScopedNamespace,
    ) -> Result<(CollectionSnapshot, SnapshotTime)> {
        let (db, namespace) = self.backend.resolve_namespace(&ns.namespace)?;
        let mut attempts = 0;
        loop {
            attempts += 1;
            let time = SnapshotTime::now(self, &db);
            let snapshot = db.snapshot();
            // Retry if the horizon has advanced since `time` was fixed. Otherwise the snapshot could show a key as
            // alive together with a write that was made after the key expired.
            let is_exact = time.freeze().time_ms() == db.expiry_horizon_ms();
            if is_exact || attempts == MAX_SNAPSHOT_ATTEMPTS {
                let mut snapshot = CollectionSnapshot::new(&db, snapshot, namespace)?;
                snapshot.fix_field_time(&time);
                return Ok((snapshot, time));
            }
        }
    }

    /// Estimates the number of keys in a namespace.
    ///
    /// # Errors
    /// Permission denied, namespace not found.
    #[inline]
    pub fn approximate_count(&self, ns: &ScopedNamespace) -> Result<u64> {
        ns.scope.need_range(Right::Read, &[], None)?;
        let (db, namespace) = self.backend.resolve_namespace(&ns.namespace)?;
        Ok(db.approximate_count(&namespace))
    }

    /// Scans the published state of a range, or in a transaction the newest state merged with its `pending` writes.
    ///
    /// # Errors
    /// Permission denied, namespace not found, corruption, I/O.
    pub fn iter_range<'w>(
        &self,
        ns: &ScopedNamespace,
        options: ScanOptions,
        pending: Option<Option<PendingWrites<'w>>>,
    ) -> Result<RangeIter<'w>> {
        let is_in_txn = pending.is_some();
        let iter =
            RangeIter::from_pending_writes(pending.flatten(), options.reverse, options.keys_only);
        if is_empty(&(options.start.clone(), options.end.clone())) {
            // An empty range is not an error.
            return Ok(iter);
        }
        require_bounds(ns, &options)?;
        if is_in_txn {
            return Ok(iter.with(self.backend.scan_newest(&ns.namespace, options)?));
        }
        let (db, namespace) = self.backend.resolve_namespace(&ns.namespace)?;
        Ok(iter.with(db.scan(&namespace, options).map_err(read_error)?))
    }

    /// Scans a range in `snapshot`.
    ///
    /// # Errors
    /// As [`Store::iter_range`].
    pub fn iter_snapshot<'w>(
        &self,
        ns: &ScopedNamespace,
        options: ScanOptions,
        snapshot: &CollectionSnapshot,
    ) -> Result<RangeIter<'w>> {
        let iter = RangeIter::from_pending_writes(None, options.reverse, options.keys_only);
        if is_empty(&(options.start.clone(), options.end.clone())) {
            return Ok(iter);
        }
        require_bounds(ns, &options)?;
        Ok(iter.with(snapshot.scan_keys(options)?))
    }
}

/// Checks that the caller may read the whole range of a scan.
fn require_bounds(ns: &ScopedNamespace, options: &ScanOptions) -> Result<()> {
    let start = match &options.start {
        Bound::Unbounded => &[][..],
        Bound::Included(key) | Bound::Excluded(key) => key,
    };
    match &options.end {
        Bound::Unbounded => ns.scope.need_range(Right::Read, start, None),
        Bound::Excluded(end) => ns.scope.need_range(Right::Read, start, Some(end)),
        Bound::Included(end) => {
            let end = successor(end);
            ns.scope.need_range(Right::Read, start, Some(&end))
        }
    }
}
