//! Paces the writes and syncs of a file that a flush or a compaction writes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_io::fs::File;

use crate::base::error::Result;
use crate::core::Core;

/// The pacer hears of a file's growth in steps of this size.
const STEP_BYTES: u64 = 128 << 10;

/// The job that writes a file.
#[derive(Clone, Copy)]
pub(super) enum Pacing<'a> {
    /// Writes as fast as it can.
    None,
    /// Keeps to the background's share of the disk.
    Flush(&'a Core),
    /// Also syncs in slices while the disk is slow.
    Compaction(&'a Core),
}

/// A file being written, and how much of it has been charged and synced.
pub(super) struct PacedFile {
    file: Arc<dyn File>,
    charged_bytes: u64,
    synced_bytes: u64,
}

impl PacedFile {
    pub(super) fn of(file: &Arc<dyn File>) -> Self {
        Self {
            file: Arc::clone(file),
            charged_bytes: 0,
            synced_bytes: 0,
        }
    }

    /// Notes that the file has grown to `bytes`. May sleep, or sync it.
    #[inline]
    pub(super) fn grow_to(&mut self, pacing: Pacing<'_>, bytes: u64) -> Result<()> {
        if bytes < self.charged_bytes + STEP_BYTES {
            return Ok(());
        }
        self.end_step(pacing, bytes)
    }

    fn end_step(&mut self, pacing: Pacing<'_>, bytes: u64) -> Result<()> {
        let new_bytes = bytes - self.charged_bytes;
        self.charged_bytes = bytes;
        if let Pacing::Flush(core) | Pacing::Compaction(core) = pacing {
            let written_bytes = core.observer.counters.write_bytes.get();
            let delay = core.pacer.charge_background(new_bytes, written_bytes);
            if !delay.is_zero() && may_sleep(core) {
                core.env.clock.sleep(delay);
            }
        }
        if let Pacing::Compaction(core) = pacing
            && bytes - self.synced_bytes >= core.pacer.sync_slice_bytes()
        {
            self.timed(pacing, bytes, || Ok(self.file.sync_data()?))?;
            self.synced_bytes = bytes;
        }
        Ok(())
    }

    /// Runs `sync`, which makes the first `bytes` durable, and tells the pacer how long that took.
    pub(super) fn timed<T>(
        &self,
        pacing: Pacing<'_>,
        bytes: u64,
        sync: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let Pacing::Compaction(core) = pacing else {
            return sync();
        };
        let started = core.env.clock.monotonic();
        let result = sync()?;
        let time = core.env.clock.monotonic().saturating_sub(started);
        core.pacer
            .note_sync(bytes.saturating_sub(self.synced_bytes), time);
        Ok(result)
    }
}

/// Everything waits for the jobs of a full disk, of a database that closes, and of a stepped executor.
fn may_sleep(core: &Core) -> bool {
    !core.disk_full.load(Ordering::Relaxed)
        && !core.closed.load(Ordering::Relaxed)
        && !core.env.exec.is_stepped()
}
