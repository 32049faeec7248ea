//! Sizes, estimates and counters of an open database.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::base::error::Result;
use crate::base::event::{CacheUse, LevelStats, LogStats, MemoryStats, NamespaceStats, Stats};
use crate::base::options::LEVELS;
use crate::core::Core;
use crate::db::{Db, Namespace};
use crate::tree::version::KeyRange;
use crate::tree::{Levels, Tree};

impl Db {
    /// Bytes on disk of the keys from `start` (inclusive) to `end` (exclusive), estimated from
    /// indexes without reading data. Memtables are not counted.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// users.put("1", "Ada")?;
    /// db.flush()?;
    /// assert!(db.approximate_size(&users, None, None)? > 0);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn approximate_size(
        &self,
        namespace: &Namespace,
        start: Option<&[u8]>,
        end: Option<&[u8]>,
    ) -> Result<u64> {
        let core = self.core();
        let tree = namespace.tree_in(core)?;
        let state = tree.state();
        let mut bytes = 0;
        let range = KeyRange::of_user(start, end);
        for (_, file) in state
            .levels
            .all_files()
            .filter(|(_, f)| range.overlaps_file(&f.meta))
        {
            let table = core.table(file)?;
            let from = start.map_or(0, |key| table.approximate_offset_of(key));
            let to = end.map_or(file.meta.file_bytes, |key| table.approximate_offset_of(key));
            bytes += to.saturating_sub(from);
        }
        Ok(bytes)
    }

    /// Estimates the number of keys as the entries minus twice the tombstones. 0 if the handle is not valid here.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// users.put("1", "Ada")?;
    /// assert_eq!(db.approximate_count(&users), 1);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn approximate_count(&self, namespace: &Namespace) -> u64 {
        let tree = namespace.unchecked_tree_in(self.core());
        tree.map_or(0, |tree| approximate_keys(&tree))
    }

    /// The levels of a namespace, from L0 down. Empty if the handle is not valid in this database.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// users.put("1", "Ada")?;
    /// db.flush()?;
    /// assert!(db.levels(&users).iter().any(|level| level.files == 1));
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn levels(&self, namespace: &Namespace) -> Vec<LevelStats> {
        let tree = namespace.unchecked_tree_in(self.core());
        tree.map(|tree| levels_of(&tree)).unwrap_or_default()
    }

    /// Returns the current statistics.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// let version = db.insert("a", "1")?;
    /// assert_eq!(db.stats().last_seqno, version);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn stats(&self) -> Stats {
        stats(self.core())
    }

    /// About how many bytes of puts fit on the disk, without the space that the database can still free. `None`
    /// if the file system does not report its size. Blocks.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// assert_ne!(db.writable_bytes(), Some(0));
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn writable_bytes(&self) -> Option<u64> {
        self.core().writable_bytes()
    }

    /// Returns the hit counts of data, indexes and filters, and the memory of indexes and filters.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// db.insert("a", "1")?;
    /// db.flush()?;
    /// db.fetch("a")?;
    /// let blocks = db.cache_stats().data;
    /// assert!(blocks.hits + blocks.misses > 0);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn cache_stats(&self) -> CacheUse {
        self.core().cache_use()
    }
}

fn approximate_keys(tree: &Tree) -> u64 {
    let state = tree.state();
    let mut entries = 0u64;
    let mut tombstones = 0u64;
    for (_, file) in state.levels.all_files() {
        entries += file.meta.entry_count;
        tombstones += file.meta.tombstone_count;
    }
    let waiting = state.immutables.iter().map(|i| &i.memtable);
    for memtable in std::iter::once(&state.active).chain(waiting) {
        entries += memtable.entry_count() as u64;
        tombstones += memtable.tombstone_count() as u64;
    }
    entries.saturating_sub(2 * tombstones)
}

fn levels_of(tree: &Tree) -> Vec<LevelStats> {
    let state = tree.state();
    let levels = state.levels.levels().iter().enumerate();
    levels
        .map(|(level, files)| LevelStats {
            level,
            files: files.len() as u64,
            bytes: files.bytes(),
        })
        .collect()
}

/// The estimated bytes of blob values that are overwritten or deleted, but that older SSTables still reference.
fn hidden_blob_bytes(levels: &Levels) -> u64 {
    let estimates = levels
        .all_files()
        .filter_map(|(_, file)| file.hidden_bytes());
    let hidden = estimates.map(|bytes| bytes.in_blobs);
    let referenced = levels.blobs().iter().map(|blob| blob.live_bytes);
    hidden.fold(0, u64::saturating_add).min(referenced.sum())
}

fn stats(core: &Arc<Core>) -> Stats {
    let mut levels: Vec<LevelStats> = (0..LEVELS)
        .map(|level| LevelStats {
            level,
            ..LevelStats::default()
        })
        .collect();
    let mut stats = Stats::default();
    for tree in core.trees.load().iter() {
        let state = tree.state();
        let mut disk_bytes = 0;
        for (sum, level) in levels.iter_mut().zip(state.levels.levels()) {
            sum.files += level.len() as u64;
            sum.bytes += level.bytes();
            disk_bytes += level.bytes();
        }
        stats.blob_garbage_bytes += hidden_blob_bytes(&state.levels);
        for blob in state.levels.blobs() {
            stats.blob_files += 1;
            stats.blob_bytes += blob.file.meta.value_bytes;
            stats.blob_garbage_bytes += blob.garbage_bytes();
            disk_bytes += blob.file.meta.file_bytes;
        }
        stats.disk_bytes += disk_bytes;
        stats.namespaces.push(NamespaceStats {
            id: tree.id.0,
            name: tree.name.to_string(),
            approximate_keys: approximate_keys(tree),
            disk_bytes,
            memtable_bytes: tree.memtable_bytes() as u64,
        });
    }
    stats.counters = core.observer.counters.read();
    let cache = core.cache.stats();
    stats.counters.cache_hits = cache.hits;
    stats.counters.cache_misses = cache.misses;
    stats.counters.block_reads = cache.reads;
    stats.counters.block_read_bytes = cache.read_bytes;
    core.cache.lookups().report(&mut stats.counters);
    stats.memory = MemoryStats {
        budget: core.settings.given.memory_bytes as u64,
        memtables: stats.namespaces.iter().map(|n| n.memtable_bytes).sum(),
        block_cache: cache.bytes,
        tables: core.tables.bytes.load(Ordering::Relaxed) as u64,
    };
    stats.watch = crate::read::watch::stats(core);
    if let Ok(log) = core.log() {
        let log = log.stats();
        stats.log = LogStats {
            segments: log.segments,
            disk_bytes: log.disk_bytes,
            unsynced_bytes: log.unsynced_bytes,
        };
        stats.counters.log_bytes = log.appended_bytes;
        stats.counters.log_syncs = log.syncs;
        stats.counters.log_sync_micros = log.sync_micros;
        stats.counters.log_sync_max_micros = log.sync_max_micros;
    }
    stats.levels = levels;
    stats.snapshots = core.snapshots.count() as u64;
    stats.oldest_snapshot = core.snapshots.oldest();
    stats.last_seqno = core.snapshots.published();
    stats.compaction_debt_bytes = core.overview.shape().debt_bytes + core.collection_debt();
    stats.disk_full = core.disk_full.load(Ordering::Relaxed);
    stats.poisoned = core.poisoned.lock().clone();
    let work = core.work.lock();
    let failed = work.flush.last_error.as_ref();
    stats.background_error = failed
        .or(work.compaction.last_error.as_ref())
        .map(ToString::to_string)
        .or_else(|| core.set_aside.error().map(|error| error.to_string()));
    drop(work);
    stats
}
