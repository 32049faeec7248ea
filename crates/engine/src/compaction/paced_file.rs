//! Paces the writes and syncs of a file that a flush or a compaction writes.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use firn_io::fs::File;

use crate::base::error::Result;
use crate::core::Core;
use crate::core::space::Reservation;

/// A file's growth is reported to the pacer in steps of this many bytes.
const STEP_BYTES: u64 = 128 << 10;

/// How the writes of a file are paced, by the kind of job that writes it.
#[derive(Clone, Copy)]
pub(super) enum Pacing<'a> {
    /// Writes as fast as it can.
    None,
    /// A flush: sleeps to stay within the rate limit of background writes (see `disk_share`).
    Flush(&'a Core),
    /// A compaction: sleeps like a flush, and also syncs the file in slices while the disk is slow.
    Compaction(&'a Core, &'a Reservation),
}

/// A file being written, with the bytes that have been reported to the pacer and the bytes that have been synced.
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

    /// Records that the file has grown to `bytes`. May sleep for the rate limit, or sync the file.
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
        if let Pacing::Compaction(_, reservation) = pacing {
            reservation.add_written(new_bytes);
        }
        if let Pacing::Flush(core) | Pacing::Compaction(core, _) = pacing {
            let written_bytes = core.observer.counters.write_bytes.get();
            let delay = core.pacer.charge_background(new_bytes, written_bytes);
            if !delay.is_zero() && may_sleep(core) {
                core.env.clock.sleep(delay);
            }
        }
        if let Pacing::Compaction(core, _) = pacing
            && bytes - self.synced_bytes >= core.pacer.sync_slice_bytes()
        {
            self.timed(pacing, bytes, || Ok(self.file.sync_data()?))?;
            self.synced_bytes = bytes;
        }
        Ok(())
    }

    /// Runs `sync`, which makes the file's first `bytes` bytes durable. For a compaction, reports the duration to the
    /// pacer.
    pub(super) fn timed<T>(
        &self,
        pacing: Pacing<'_>,
        bytes: u64,
        sync: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let Pacing::Compaction(core, _) = pacing else {
            return sync();
        };
        let started = core.env.clock.monotonic();
        let result = sync()?;
        let time = core.env.clock.monotonic().saturating_sub(started);
        core.pacer
            .record_sync(bytes.saturating_sub(self.synced_bytes), time);
        Ok(result)
    }
}

/// Whether a job may sleep for the rate limit. It may not if space is short, during close or with a stepped executor,
/// because everything else then waits for the job.
fn may_sleep(core: &Core) -> bool {
    !core.disk_full.load(Ordering::Relaxed)
        && !core.space.is_tight()
        && !core.closed.load(Ordering::Relaxed)
        && !core.env.exec.is_stepped()
}
