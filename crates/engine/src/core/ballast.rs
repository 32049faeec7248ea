//! The ballast: a file that only takes up space, and is deleted when the disk is full.
//!
//! An LSM tree needs free space to free space: a delete must be logged, flushed and compacted. Another program can fill
//! the disk at any moment, so that space has to be claimed beforehand.
//!
//! To delete everything, a store writes about as much as it holds before compression: keys that share a long prefix
//! take almost no space in a table, but their full length in the WAL. So the ballast has twice that size, rounded up to
//! a power of two, within [`MIN_BYTES`] and a limit. For example, an empty store has 4 MiB. Once it holds 3 MiB it has
//! 8 MiB, and from 17 MiB on it has the default limit of 64 MiB.
//!
//! # Invariants
//!
//! * A background job enlarges the ballast as soon as the store exceeds half of it. So it suffices even if the store
//!   doubles before that job runs.
//! * Enlarging it never fills the disk. With too little free space it keeps its size, and the job runs again after each
//!   further MiB in the memtables. That job declares the disk full while the ballast and the free space still suffice
//!   to flush them. Otherwise puts would go on until no flush fits, and then no delete could free any space.
//! * It is not created or enlarged while the disk counts as full, except to end that state.
//! * Its contents are never read, so a crash may leave it at any size.

use std::sync::atomic::{AtomicUsize, Ordering};

use firn_io::fs::OpenMode;
use parking_lot::Mutex;

use crate::base::error::Result;
use crate::base::filenames;
use crate::core::{Core, USUAL_MEMTABLE_BYTES, remove_quietly};

/// The ballast of an empty store.
const MIN_BYTES: u64 = 4 << 20;
/// Bytes of ballast for each byte of the store.
const BYTES_PER_STORED_BYTE: u64 = 2;
/// The disk has at least this many bytes for each byte of ballast.
const DISK_BYTES_PER_BALLAST_BYTE: u64 = 8;
/// The estimated bytes that deleting one entry takes in the WAL, besides the key.
const ENTRY_OVERHEAD_BYTES: u64 = 32;
/// The bytes that a namespace counts as, besides its data. Even its smallest flush takes a block of the disk.
const NAMESPACE_OVERHEAD_BYTES: usize = 4 << 10;
/// The ballast grows only if the disk has this many times the added bytes free.
const FREE_BYTES_PER_ADDED_BYTE: u64 = 2;
/// A resize that has failed is tried again once the memtables have grown by this many bytes.
const RETRY_AFTER_BYTES: usize = 1 << 20;

/// What a database knows about its ballast.
#[derive(Debug)]
pub(crate) struct Ballast {
    /// The size of the ballast file in bytes; `None` if it is unknown or the file was deleted. This lock is held while
    /// the file is changed.
    bytes: Mutex<Option<u64>>,
    /// The total memtable bytes that the current ballast is large enough for. Above it, the ballast is resized.
    covered_memtable_bytes: AtomicUsize,
}

impl Default for Ballast {
    fn default() -> Self {
        Self {
            bytes: Mutex::new(None),
            covered_memtable_bytes: AtomicUsize::new(usize::MAX),
        }
    }
}

/// The size that the ballast should have.
struct Target {
    bytes: u64,
    covered_memtable_bytes: usize,
}

impl Core {
    /// Adds `bytes` to the total memory of the memtables. Returns whether that total has outgrown the ballast. The
    /// caller must then have [`Core::resize_ballast`] called, and until then this returns `false`.
    #[inline]
    pub(crate) fn outgrows_ballast(&self, bytes: usize) -> bool {
        let total = self.memtables_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let covered = &self.ballast.covered_memtable_bytes;
        let has_outgrown = total > covered.load(Ordering::Relaxed);
        if has_outgrown {
            covered.store(usize::MAX, Ordering::Relaxed);
        }
        has_outgrown
    }

    /// Counts a new namespace. If the store has thereby outgrown the ballast, the next write finds that out.
    pub(crate) fn count_namespace(&self) {
        let lower = |bytes: usize| {
            (bytes != usize::MAX).then(|| bytes.saturating_sub(NAMESPACE_OVERHEAD_BYTES))
        };
        let covered = &self.ballast.covered_memtable_bytes;
        // It stays `usize::MAX` if the ballast has reached its limit, or if a resize is due anyway.
        let _ = covered.try_update(Ordering::Relaxed, Ordering::Relaxed, lower);
    }

    /// Whether the ballast could not grow, and its space and the free space may soon be too little to flush the
    /// memtables. `false` without a ballast, or if the disk cannot be queried. Blocks.
    pub(crate) fn is_short_of_flush_space(&self) -> bool {
        let known_bytes = self.ballast.bytes.lock();
        if known_bytes.is_some() || self.check_open().is_err() {
            return false;
        }
        let fs = &self.env.fs;
        let file = fs.open(&self.dir.join(filenames::BALLAST), OpenMode::Read);
        let (Ok(bytes), Ok(space)) = (file.and_then(|file| file.len()), fs.space(&self.dir)) else {
            return false;
        };
        let memtables_bytes = self.memtables_bytes.load(Ordering::Relaxed) as u64;
        let needed_bytes = memtables_bytes * BYTES_PER_STORED_BYTE;
        let needed_bytes = needed_bytes.min(self.max_ballast_bytes(space.total));
        bytes > 0 && bytes.saturating_add(space.available) < needed_bytes
    }

    /// Fits the ballast to the store's size. Blocks.
    pub(crate) fn resize_ballast(&self) {
        let mut bytes = self.ballast.bytes.lock();
        if self.disk_full.load(Ordering::Acquire) || self.check_open().is_err() {
            return;
        }
        // Ignore errors: the database also works with a ballast of the wrong size, and later writes and jobs retry.
        let _ = self.fit_ballast(&mut bytes);
    }

    /// Creates the ballast again after a full disk. The caller has checked that [`Core::bytes_to_resume`] fit.
    pub(crate) fn restore_ballast(&self) -> Result<()> {
        self.fit_ballast(&mut self.ballast.bytes.lock())
    }

    /// Deletes the ballast. The caller has set `disk_full`.
    pub(crate) fn release_ballast(&self) {
        let mut bytes = self.ballast.bytes.lock();
        *bytes = None;
        remove_quietly(&self.env, &self.dir.join(filenames::BALLAST));
    }

    /// Waits until a running resize of the ballast has ended. No new resize starts once the database is closed.
    pub(crate) fn wait_for_ballast(&self) {
        drop(self.ballast.bytes.lock());
    }

    /// The space that puts need after a full disk of this size: the ballast, and the flush of one memtable.
    ///
    /// In a small store, the memtable counts only as far as the ballast covers it, because the space is checked again
    /// at that point. Otherwise a store of a few keys would refuse puts for ever, with 60 MiB free. A small disk may
    /// never have room for a whole memtable. There it counts with its present size, or with the ballast's share of the
    /// disk if that is more.
    ///
    /// The owner of an external log needs space too, and declares the disk full below a limit of its own. Puts resume
    /// only above that limit, or the state would flap. For example, a cluster node wants room for a whole memtable of
    /// 64 MiB, although its empty store needs only 2 MiB for a flush.
    pub(crate) fn bytes_to_resume(&self, disk_bytes: u64) -> u64 {
        let target = self.ballast_target(disk_bytes);
        let memtable_bytes = target
            .covered_memtable_bytes
            .min(self.settings.memtable_bytes) as u64;
        let unflushed_bytes = self.memtables_bytes.load(Ordering::Relaxed) as u64;
        let small_disk_bytes = unflushed_bytes.max(disk_bytes / DISK_BYTES_PER_BALLAST_BYTE);
        let mut free_bytes = memtable_bytes.min(small_disk_bytes);
        if let Some(owner) = &self.external {
            free_bytes = free_bytes.saturating_add(owner.kept_free.load(Ordering::Relaxed));
            free_bytes = free_bytes.max(owner.full_below.load(Ordering::Relaxed));
        }
        target.bytes.saturating_add(free_bytes)
    }

    fn fit_ballast(&self, known_bytes: &mut Option<u64>) -> Result<()> {
        if self.settings.given.ballast_bytes == 0 {
            return Ok(());
        }
        let fitted = self.try_fit_ballast(known_bytes);
        let covered_bytes = match fitted {
            Ok(Some(covered_bytes)) => covered_bytes,
            Ok(None) | Err(_) => self.memtables_bytes.load(Ordering::Relaxed) + RETRY_AFTER_BYTES,
        };
        let covered = &self.ballast.covered_memtable_bytes;
        covered.store(covered_bytes, Ordering::Relaxed);
        fitted.map(drop)
    }

    /// Returns the total memtable bytes that the ballast now covers, or `None` if there was no space to enlarge it.
    fn try_fit_ballast(&self, known_bytes: &mut Option<u64>) -> Result<Option<usize>> {
        let space = self.env.fs.space(&self.dir)?;
        let target = self.ballast_target(space.total);
        if *known_bytes != Some(target.bytes) {
            *known_bytes = None;
            if !self.resize_ballast_file(target.bytes, space.available)? {
                return Ok(None);
            }
            *known_bytes = Some(target.bytes);
        }
        Ok(Some(target.covered_memtable_bytes))
    }

    /// Creates or resizes the ballast file. Returns `false` if `free_bytes` is too little to enlarge it.
    fn resize_ballast_file(&self, bytes: u64, free_bytes: u64) -> Result<bool> {
        let fs = &self.env.fs;
        let path = self.dir.join(filenames::BALLAST);
        let mode = if fs.exists(&path)? {
            OpenMode::ReadWrite
        } else {
            OpenMode::Create
        };
        let file = fs.open(&path, mode)?;
        let before = file.len()?;
        if bytes < before {
            file.set_len(bytes)?;
        } else if bytes > before {
            let needed_bytes = if before == 0 {
                bytes
            } else {
                (bytes - before).saturating_mul(FREE_BYTES_PER_ADDED_BYTE)
            };
            if needed_bytes > free_bytes {
                return Ok(false);
            }
            if let Err(error) = file.allocate(bytes) {
                // A failed allocation may have taken all the space that was left.
                file.set_len(before)?;
                return Err(error.into());
            }
        }
        Ok(true)
    }

    fn ballast_target(&self, disk_bytes: u64) -> Target {
        let max_bytes = self.max_ballast_bytes(disk_bytes);
        let file_bytes = self.uncompressed_file_bytes(max_bytes);
        let stored_bytes = file_bytes + self.memtables_bytes.load(Ordering::Relaxed) as u64;
        let bytes = (stored_bytes * BYTES_PER_STORED_BYTE).next_power_of_two();
        let bytes = bytes.max(MIN_BYTES);
        if bytes >= max_bytes {
            return Target {
                bytes: max_bytes,
                covered_memtable_bytes: usize::MAX,
            };
        }
        let covered_bytes = bytes / BYTES_PER_STORED_BYTE - file_bytes;
        Target {
            bytes,
            covered_memtable_bytes: usize::try_from(covered_bytes).unwrap_or(usize::MAX),
        }
    }

    /// The bytes of all blob files, plus those of all SSTables before compression, plus the overhead of each namespace.
    /// Stops counting at `max_bytes`.
    fn uncompressed_file_bytes(&self, max_bytes: u64) -> u64 {
        let mut bytes = 0;
        for tree in self.trees.load().iter() {
            let state = tree.state();
            bytes += NAMESPACE_OVERHEAD_BYTES as u64;
            bytes += state.levels.blob_bytes();
            for (_, file) in state.levels.all_files() {
                if bytes >= max_bytes {
                    return bytes;
                }
                bytes += file.meta.raw_bytes + file.meta.entry_count * ENTRY_OVERHEAD_BYTES;
            }
        }
        bytes
    }

    /// The upper limit of the ballast, in bytes. It is the option `ballast_bytes`, plus the amount by which an
    /// automatically sized memtable exceeds 64 MiB. Two caps apply: an eighth of the disk, and the larger of 1% of the
    /// disk and the space for one flush.
    fn max_ballast_bytes(&self, disk_bytes: u64) -> u64 {
        let settings = &self.settings;
        let mut configured_bytes = settings.given.ballast_bytes;
        if configured_bytes == 0 {
            return 0;
        }
        if settings.given.memtable_bytes.is_none() {
            let growth = settings.memtable_bytes.saturating_sub(USUAL_MEMTABLE_BYTES);
            configured_bytes = configured_bytes.saturating_add(growth as u64);
        }
        // The released space must suffice to log deletes and flush a memtable, or a small disk would stay full.
        let log = settings.log_segment_bytes.saturating_mul(2);
        let flush = (settings.memtable_bytes as u64 * 5 / 4).saturating_add(log);
        configured_bytes
            .min((disk_bytes / 100).max(flush))
            .min(disk_bytes / DISK_BYTES_PER_BALLAST_BYTE)
    }
}
