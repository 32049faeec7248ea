//! The engine's options and their defaults. Usually only [`Options::memory_bytes`] and the disk size need tuning; the
//! other options are mainly varied by tests and benchmarks.

use std::time::Duration;

/// Longest key, in bytes.
pub const MAX_KEY_BYTES: usize = 64 << 10;
/// Longest value, in bytes.
pub const MAX_VALUE_BYTES: usize = 256 << 20;
/// Largest encoded batch, in bytes. A batch is one WAL record and must fit in memory.
pub const MAX_BATCH_BYTES: usize = 512 << 20;
/// Longest name of a namespace, in bytes.
pub const MAX_NAMESPACE_BYTES: usize = 255;
/// The number of levels of a tree.
pub const LEVELS: usize = 7;

/// When a write is acknowledged.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let db = firn_engine::Db::open(dir.path().join("db"), firn_engine::Options::default())?;
/// use firn_engine::{WriteBatch, WriteOptions};
///
/// let log = db.namespace_or_create("log")?;
/// for line in ["one", "two", "three"] {
///     let mut batch = WriteBatch::new();
///     batch.put(&log, line.as_bytes(), b"")?;
///     db.write(batch, &WriteOptions::buffered())?; // does not wait for an fsync
/// }
/// db.sync()?; // now all of them survive power loss
/// # Ok::<(), firn_engine::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Durability {
    /// Acknowledge once the write would survive a process crash. Power loss may lose the writes of the last
    /// [`Options::background_sync`] interval.
    Buffered,
    /// Acknowledge after the WAL fsync, once the write would survive power loss.
    #[default]
    Sync,
}

/// How blocks and blobs are compressed.
// Stored on disk: never change these values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Compression {
    /// No compression.
    None = 0,
    /// LZ4 block format: fast, about half the size.
    Lz4 = 1,
    /// Zstandard: slower, smaller. Only in builds with the `zstd` feature.
    Zstd = 2,
}

/// Options for opening a database. [`Db::builder`](crate::Db::builder) sets them by method calls.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let dir = dir.path().join("db");
/// use firn_engine::{Db, Options};
///
/// let options = Options {
///     memory_bytes: 64 << 20,
///     ..Options::default()
/// };
/// let db = Db::open(&dir, options)?;
/// # Ok::<(), firn_engine::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Options {
    /// Create the database if it does not exist. Default: true.
    pub create_if_missing: bool,
    /// Memory for memtables, caches, indexes and filters together, in bytes. Default: 512 MiB.
    pub memory_bytes: usize,
    /// Memory in bytes for one memtable plus the writes that arrive during its flush. A memtable is flushed at 70% of
    /// this size, or at 100% on a cluster node. Larger memtables save compaction work, but slow down recovery.
    ///
    /// The default (`None`) depends on [`Self::memory_bytes`]:
    ///
    /// * Below 2 GiB of memory: 1/8 of the memory, between 1 MiB and 64 MiB.
    /// * From 2 GiB on: 1/32 of the memory, but at most 512 MiB, at most 1/256 of the disk, and at least 64 MiB.
    pub memtable_bytes: Option<usize>,
    /// Size of the block cache in bytes. Default (`None`): the memory left after memtables and a reserve for background
    /// work.
    pub cache_bytes: Option<usize>,
    /// Number of concurrent background jobs. Default: 2. One job is for flushes. The others run compactions, or parts
    /// of one large compaction, as long as their buffers fit into an eighth of [`Self::memory_bytes`]. The WAL has its
    /// own threads.
    pub background_threads: usize,
    /// Target uncompressed size of a data block, in bytes. A block with fewer than four entries may be four times as
    /// large. Default: 2 KiB. Smaller blocks speed up random reads of small values, and larger ones speed up long
    /// scans. The index takes 17 bytes of memory per block.
    pub block_bytes: usize,
    /// Entries between restart points in a block. Default: 16.
    pub restart_interval: usize,
    /// Filter bits per key; 0 turns filters off. Default: 10, about 1 % false positives.
    pub filter_bits_per_key: u32,
    /// Compression of data blocks, and of blobs unless [`Self::bottom_compression`] is set. Default: LZ4.
    pub compression: Compression,
    /// Compression of the bottom level, which holds most data. Default (`None`): the same as [`Self::compression`].
    ///
    /// If this is set, bottom-level files with a different compression are rewritten in the background, once their
    /// namespace has had few writes for some seconds. New blob files use this compression too. Existing blob files keep
    /// theirs until garbage collection rewrites them.
    pub bottom_compression: Option<Compression>,
    /// Values of at least this many bytes go to blob files. Default: 4 KiB.
    pub min_blob_bytes: usize,
    /// The fraction of garbage at which a blob file is collected, which relocates its live values. Default: 0.5.
    ///
    /// A file with less garbage than the square of this fraction (0.25 by default) is not collected. Under a stream of
    /// writes the fraction is a target, not a limit: the files with the most garbage are collected at the pace of the
    /// flushes. While a namespace gets few writes, and in a requested compaction, all files above the square are
    /// collected.
    pub blob_garbage_ratio: f64,
    /// Target size of an SSTable. Default (`None`): [`Self::memtable_bytes`], at least 2 MiB. If neither is set,
    /// at most 64 MiB.
    pub sstable_bytes: Option<u64>,
    /// Number of L0 runs that triggers a compaction. Runs far smaller than the largest count as half. L0 is also
    /// compacted when it holds four memtables' worth of bytes. Default: 7.
    pub l0_compaction_trigger: usize,
    /// Size ratio between levels. Default: 10.
    pub level_ratio: u64,
    /// Size of a WAL segment in bytes. Default (`None`): an eighth of a memtable, so that little more WAL is retained
    /// than the memtables need. If neither is set, at most 8 MiB.
    pub log_segment_bytes: Option<u64>,
    /// WAL size in bytes above which the trees that need its oldest records are flushed. Default (`None`): four times
    /// the memtable size.
    pub log_bytes: Option<u64>,
    /// Bytes of WAL retained for the changefeed beyond what recovery needs, so that a watch can resume after a
    /// disconnect or a restart. Default: 0.
    ///
    /// A cluster node retains its replicated log instead, and keeps the newest changes in memory: at most 1/16 of
    /// [`Self::memory_bytes`], and at least 1/64 of it or 8 MiB, whichever is smaller.
    pub changefeed_bytes: u64,
    /// How long a full WAL segment is retained for the changefeed, within [`Self::changefeed_bytes`]. Checked after
    /// each flush. Default: 10 minutes.
    ///
    /// This also limits how long a nearly idle WAL keeps old records. If the WAL stays in one segment for this time
    /// (clamped to between 10 seconds and 10 minutes), the memtables are flushed and the WAL is shortened.
    pub changefeed_age: Duration,
    /// Write the WAL through a shared memory mapping, so that a buffered write needs no system call. The mapping is not
    /// used if the WAL is synced often or the file system may need space to overwrite it. Default: true.
    pub log_mapped: bool,
    /// How long a buffered write may stay unsynced. Default: 1 s. With `None` it stays unsynced until the next `sync`
    /// write, flush or close, so power loss can lose several memtables of writes.
    pub background_sync: Option<Duration>,
    /// Maximum size in bytes of the ballast file, which keeps space for deletes and compactions if another program
    /// fills the disk. Within this limit, the file is two to four times as large as the uncompressed data, and at least
    /// 4 MiB. With 0, there is no such file.
    ///
    /// Default: 64 MiB. The limit is lower on small disks, and higher if a large memory budget makes the memtables
    /// larger than 64 MiB.
    pub ballast_bytes: u64,
    /// Longest backpressure delay before a write is rejected as overloaded. Default: `None`, no limit.
    pub max_write_delay: Option<Duration>,
    /// Open for reading only: nothing is written, and there is no background work. Default: false.
    ///
    /// Any number of readers can have a directory open, but not beside a writer: whichever comes second gets
    /// [`Error::Locked`](crate::Error::Locked). To read beside a writer, clone its [`Db`](crate::Db), or open a
    /// [checkpoint](crate::Db::checkpoint_to).
    pub read_only: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            create_if_missing: true,
            memory_bytes: 512 << 20,
            memtable_bytes: None,
            cache_bytes: None,
            background_threads: 2,
            block_bytes: 2 << 10,
            restart_interval: 16,
            filter_bits_per_key: 10,
            compression: Compression::Lz4,
            bottom_compression: None,
            min_blob_bytes: 4 << 10,
            blob_garbage_ratio: 0.5,
            sstable_bytes: None,
            l0_compaction_trigger: 7,
            level_ratio: 10,
            log_segment_bytes: None,
            log_bytes: None,
            changefeed_bytes: 0,
            changefeed_age: Duration::from_secs(600),
            log_mapped: true,
            background_sync: Some(Duration::from_secs(1)),
            ballast_bytes: 64 << 20,
            max_write_delay: None,
            read_only: false,
        }
    }
}
