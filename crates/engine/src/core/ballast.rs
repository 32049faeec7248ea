//! The ballast: a file that only takes up space, so that another program cannot take the store's reserve.
//!
//! The [account of disk space](super::space) counts the ballast as free. It shrinks the ballast when a flush or a
//! compaction needs that space, and deletes it while the disk is full.
//!
//! To delete everything, a store writes about as much as it holds before compression: keys that share a long prefix
//! take almost no space in a table, but their full length in the WAL. So the ballast has twice that size, rounded up to
//! a power of two, within [`MIN_BYTES`] and a limit. For example, an empty store has 4 MiB. Once it holds 3 MiB it has
//! 8 MiB, and from 17 MiB on it has the default limit of 64 MiB.
//!
//! Its contents are never read, so a crash may leave it at any size.

use firn_io::fs::OpenMode;

use crate::base::error::Result;
use crate::base::filenames;
use crate::core::{Core, USUAL_MEMTABLE_BYTES, remove_quietly};

/// The ballast of an empty store.
const MIN_BYTES: u64 = 4 << 20;
/// A write is stored this often until it is flushed: in the log, and in a table.
pub(super) const COPIES: u64 = 2;
/// The bytes that a namespace counts as, besides its data. Even its smallest flush takes a block of the disk.
pub(super) const NAMESPACE_OVERHEAD_BYTES: u64 = 4 << 10;

impl Core {
    /// Deletes the ballast. The caller has set `disk_full`.
    pub(crate) fn release_ballast(&self) {
        let mut bytes = self.space.ballast_bytes.lock();
        *bytes = None;
        remove_quietly(&self.env, &self.dir.join(filenames::BALLAST));
    }

    /// Waits until a running resize of the ballast has ended. No new resize starts once the database is closed.
    pub(crate) fn wait_for_ballast(&self) {
        drop(self.space.ballast_bytes.lock());
    }

    /// The size of the ballast file, or 0 if it is missing or not in use. Blocks.
    pub(super) fn read_ballast_bytes(&self) -> u64 {
        if self.settings.given.ballast_bytes == 0 {
            return 0;
        }
        let path = self.dir.join(filenames::BALLAST);
        let file = self.env.fs.open(&path, OpenMode::Read);
        file.and_then(|file| file.len()).unwrap_or(0)
    }

    /// Creates or resizes the ballast file. `known_bytes` is its size, and is `None` after an error.
    pub(super) fn resize_ballast(&self, known_bytes: &mut Option<u64>, bytes: u64) -> Result<()> {
        if self.settings.given.ballast_bytes == 0 || *known_bytes == Some(bytes) {
            return Ok(());
        }
        *known_bytes = None;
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
        } else if let Err(error) = file.allocate(bytes) {
            // A failed allocation may have taken all the space that was left.
            file.set_len(before)?;
            return Err(error.into());
        }
        *known_bytes = Some(bytes);
        Ok(())
    }

    /// The size that the ballast should have, if the store holds `raw_bytes` before compression.
    pub(super) fn ballast_target(&self, raw_bytes: u64, disk_bytes: u64) -> u64 {
        let stored_bytes = raw_bytes + self.trees.load().len() as u64 * NAMESPACE_OVERHEAD_BYTES;
        let bytes = (stored_bytes * COPIES).next_power_of_two();
        bytes.max(MIN_BYTES).min(self.max_ballast_bytes(disk_bytes))
    }

    /// The upper limit of the ballast, in bytes. It is the option `ballast_bytes`, plus the amount by which an
    /// automatically sized memtable exceeds 64 MiB. It is at most the larger of 1% of the disk and the space for one
    /// flush.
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
        configured_bytes.min((disk_bytes / 100).max(flush))
    }
}
