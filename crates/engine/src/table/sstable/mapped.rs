//! Reads blocks through a memory mapping while the file appears to be fully in the page cache.
//!
//! A system call costs more than copying a block. But a mapping cannot tell whether a read will block on the disk, and
//! it faults pages in one at a time. So blocks are read with non-blocking system calls until many consecutive reads
//! have hit the page cache. After that, only a sample of the reads uses a system call. If one of them would block, all
//! reads go back to system calls.
//!
//! If a mapped read fails for any reason, the block is read with a system call, which reports the actual error.

use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering};

use firn_io::fs::{File, MappedReads};

use crate::base::error::Result;

/// Consecutive page cache hits required before the mapping is used.
const MIN_CONSECUTIVE_HITS: u32 = 256;
/// Number of mapped reads between two sampling system calls.
const SAMPLE_INTERVAL: u32 = 32;
/// Maximum size of a mapped read. Larger reads gain little, and come from scans, whose pages are not needed again soon.
const MAX_MAPPED_READ_BYTES: usize = 16 << 10;

thread_local! {
    /// Mapped reads remaining until the next sampling system call.
    static READS_UNTIL_SAMPLE: Cell<u32> = const { Cell::new(SAMPLE_INTERVAL) };
}

/// A file mapping, with the state that decides whether to read through it.
#[derive(Debug)]
pub(crate) struct Mapped {
    map: Box<dyn MappedReads>,
    /// Consecutive reads that hit the page cache, capped at [`MIN_CONSECUTIVE_HITS`].
    hits: AtomicU32,
}

impl Mapped {
    /// `None` if the file cannot be mapped.
    pub(crate) fn new(file: &dyn File) -> Option<Self> {
        Some(Self {
            map: file.map_to_read()?,
            hits: AtomicU32::new(0),
        })
    }

    /// Like [`File::read_at_once`], except that it may occasionally block.
    #[inline]
    pub(crate) fn try_read(&self, file: &dyn File, buf: &mut [u8], offset: u64) -> Result<bool> {
        let hits = self.hits.load(Ordering::Relaxed);
        if hits >= MIN_CONSECUTIVE_HITS && buf.len() <= MAX_MAPPED_READ_BYTES {
            let left = READS_UNTIL_SAMPLE.get();
            READS_UNTIL_SAMPLE.set(left.checked_sub(1).unwrap_or(SAMPLE_INTERVAL));
            if left == 0 {
                self.map.check();
            } else if self.map.read(buf, offset) {
                return Ok(true);
            }
        }
        let is_read = file.read_at_once(buf, offset)?;
        let new_hits = if is_read {
            hits.saturating_add(1).min(MIN_CONSECUTIVE_HITS)
        } else {
            0
        };
        if new_hits != hits {
            self.hits.store(new_hits, Ordering::Relaxed);
        }
        Ok(is_read)
    }
}
