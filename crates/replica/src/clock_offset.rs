//! Persists how far cluster time is behind this node's wall clock.
//!
//! After all nodes were stopped, cluster time restarts from their wall clocks. If it was behind those clocks before,
//! for example because it started from a slow clock, jumping forward would expire keys early. A restarted node
//! therefore reports its wall clock minus the saved offset.
//!
//! The [number file](firn_io::fs::number_file) `LAG` has the offset in milliseconds. It is created only once the two
//! clocks differ. If it is missing, corrupt or from a newer build, the offset is zero and the wall clock is used.
//!
//! ```text
//! LAG   "FIRN-LAG" | version u32 (1) | milliseconds u64 | crc u32
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use firn_io::fs::{Fs, number_file};
use parking_lot::Mutex;

/// The name of the file with the offset of cluster time.
pub const FILE: &str = "LAG";
pub(crate) const MAGIC: &[u8; 8] = b"FIRN-LAG";
/// The file is rewritten when the offset grows by more than `MIN_CHANGE_MS`, or shrinks by more than both
/// `MIN_CHANGE_MS` and 1/`SHRINK_DIVISOR` of its value.
const MIN_CHANGE_MS: u64 = 100;
const SHRINK_DIVISOR: u64 = 64;

/// The saved offset between the wall clock and cluster time.
#[derive(Debug)]
pub(crate) struct ClockOffset {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    saved_ms: AtomicU64,
    /// Serializes writes of the file.
    writing: Mutex<()>,
}

impl ClockOffset {
    /// Loads the offset from the node directory `root`.
    pub(crate) fn open(fs: Arc<dyn Fs>, root: &Path) -> Self {
        let path = root.join(FILE);
        let saved_ms = AtomicU64::new(number_file::read(&*fs, &path, MAGIC).unwrap_or(0));
        Self {
            fs,
            path,
            saved_ms,
            writing: Mutex::default(),
        }
    }

    /// Estimates cluster time from a wall clock reading, in Unix milliseconds.
    pub(crate) fn estimate_time(&self, wall_ms: u64) -> u64 {
        wall_ms.saturating_sub(self.saved_ms.load(Ordering::Relaxed))
    }

    /// Whether the current offset differs enough from the saved one to rewrite the file.
    pub(crate) fn has_changed(&self, wall_ms: u64, time_ms: u64) -> bool {
        let offset_ms = wall_ms.saturating_sub(time_ms);
        let saved_ms = self.saved_ms.load(Ordering::Relaxed);
        offset_ms > saved_ms + MIN_CHANGE_MS
            || offset_ms + MIN_CHANGE_MS.max(saved_ms / SHRINK_DIVISOR) < saved_ms
    }

    /// Saves the current offset durably. On error the previous offset stays in effect.
    pub(crate) fn save(&self, wall_ms: u64, time_ms: u64) -> firn_io::Result<()> {
        let offset_ms = wall_ms.saturating_sub(time_ms);
        let _writing = self.writing.lock();
        let bytes = number_file::encode(MAGIC, offset_ms);
        self.fs.write_whole(&self.path, &bytes)?;
        self.saved_ms.store(offset_ms, Ordering::Relaxed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use firn_io::fs::OpenMode;
    use firn_io::fs::mem::{CrashMode, MemFs};

    use super::*;

    const ROOT: &str = "/node";

    fn open(disk: &MemFs) -> ClockOffset {
        disk.create_dir_durable(Path::new(ROOT)).unwrap();
        ClockOffset::open(Arc::new(disk.clone()), Path::new(ROOT))
    }

    #[test]
    fn the_clock_offset_survives_a_power_loss() {
        let disk = MemFs::new();
        let offset = open(&disk);
        assert_eq!(offset.estimate_time(90_000), 90_000);
        assert!(!offset.has_changed(90_000, 90_000));
        assert!(
            !offset.has_changed(90_000, 5_000_000),
            "a wall clock behind cluster time is ignored"
        );
        assert!(offset.has_changed(90_000, 30_000));
        offset.save(90_000, 30_000).unwrap();
        let offset = open(&disk.crash(1, CrashMode::DropUnsynced));
        assert_eq!(offset.estimate_time(95_000), 35_000);
        assert_eq!(offset.estimate_time(5), 0);
        assert!(!offset.has_changed(90_000, 30_500), "shrinks slowly");
        assert!(offset.has_changed(90_000, 31_000));
        assert!(offset.has_changed(90_000, 29_899));
        let disk = offset.fs;
        let bytes = b"FIRN-LAG\x01\0\0\0\x60\xea\0\0\0\0\0\0";
        let file = disk.open(&offset.path, OpenMode::Read).unwrap();
        let mut found = [0; 24];
        assert_eq!(file.read_at(&mut found, 0).unwrap(), 24);
        assert_eq!(&found[..20], bytes);
    }

    #[test]
    fn a_corrupt_file_is_ignored() {
        let disk = MemFs::new();
        open(&disk).save(90_000, 30_000).unwrap();
        disk.flip_bit("/node/LAG", 14, 0).unwrap();
        assert_eq!(open(&disk).estimate_time(90_000), 90_000);
        disk.write_file("/node/LAG", b"x").unwrap();
        assert_eq!(open(&disk).estimate_time(90_000), 90_000);
    }
}
