//! Maps versions to the times when they were written, because the WAL has no timestamps.
//!
//! The server samples the newest version at intervals of [`SAMPLE_INTERVAL`]. A version gets the time of the first
//! sample that includes it, so restore times are accurate to that interval.
//!
//! A standalone server keeps the samples in a file, so that after a kill it knows the times of writes that it has not
//! uploaded. The file is not synced: after a power loss, versions may get the time of the next start.
//!
//! ```text
//! times  := boot time of the machine u64 | crc u32 over it | record*
//! record := version u64 | first seen u64 | last seen u64 | crc u32 over these       times in Unix milliseconds
//! ```

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use firn_engine::SeqNo;
use firn_io::checksum::{crc32c, mask};
use firn_io::codec::{get_u32, get_u64, put_u32, put_u64};
use firn_io::fs::owner::{has_magic_or_is_torn, read_prefix};
use firn_io::fs::{File, Fs, OpenMode};
use parking_lot::Mutex;

/// The sampling interval.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
const SAMPLE_INTERVAL_MS: u64 = SAMPLE_INTERVAL.as_millis() as u64;
/// Maximum number of samples. Beyond it, every second sample in the older half is dropped.
const MAX_SAMPLES: usize = 65_536;
const RECORD_BYTES: usize = 28;
/// Largest backward step of the wall clock that is tolerated. Version timestamps do not advance until it catches up.
const MAX_CLOCK_STEP_MS: u64 = 60_000;
const HEAD_BYTES: usize = 12;
/// Tolerance for comparing boot times, which shift when the wall clock is adjusted.
const BOOT_TIME_TOLERANCE_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sample {
    version: SeqNo,
    first_ms: u64,
    last_ms: u64,
}

impl Sample {
    fn encode(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(RECORD_BYTES);
        put_u64(&mut out, self.version.0);
        put_u64(&mut out, self.first_ms);
        put_u64(&mut out, self.last_ms);
        let crc = mask(crc32c(&out));
        put_u32(&mut out, crc);
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let crc = mask(crc32c(bytes.get(..24)?));
        (get_u32(bytes, 24)? == crc).then_some(Self {
            version: SeqNo(get_u64(bytes, 0)?),
            first_ms: get_u64(bytes, 8)?,
            last_ms: get_u64(bytes, 16)?,
        })
    }
}

#[derive(Debug, Default)]
struct Inner {
    samples: VecDeque<Sample>,
    /// The file and its number of records.
    file: Option<(Arc<dyn File>, usize)>,
    boot_ms: u64,
    /// Time of the latest sample, even if that sample has been dropped.
    latest_ms: u64,
    clock_went_back: bool,
}

fn head(boot_ms: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEAD_BYTES);
    put_u64(&mut out, boot_ms);
    let crc = mask(crc32c(&out));
    put_u32(&mut out, crc);
    out
}

/// Whether the file at `path` has a valid header, or only the zeros that a power loss leaves of one.
fn is_index_file(fs: &dyn Fs, path: &Path) -> firn_io::error::Result<bool> {
    let bytes = read_prefix(fs, path, HEAD_BYTES)?;
    let is_valid = get_u64(&bytes, 0).is_some_and(|boot_ms| head(boot_ms) == bytes);
    Ok(is_valid || has_magic_or_is_torn(fs, path, &[0; 512])?)
}

/// Removes the file of samples, which becomes stale once the store is written without sampling. A foreign file stays.
pub fn remove(fs: &dyn Fs, path: &Path) {
    if matches!(is_index_file(fs, path), Ok(true)) {
        // Stale samples only make the times in a later backup less accurate.
        let _ = fs.remove_file(path);
    }
}

impl Inner {
    /// Writes the last sample to the file. After an I/O error the file is abandoned, so times are less accurate after a
    /// kill.
    fn save(&mut self, is_new: bool) {
        let Some((file, count)) = &mut self.file else {
            return;
        };
        if is_new && *count >= 2 * MAX_SAMPLES {
            self.save_all();
            return;
        }
        *count += usize::from(is_new);
        let at = (HEAD_BYTES + count.saturating_sub(1) * RECORD_BYTES) as u64;
        let written = self
            .samples
            .back()
            .map(|sample| file.write_at(&sample.encode(), at));
        if written.is_some_and(|written| written.is_err()) {
            self.file = None;
        }
    }

    fn save_all(&mut self) {
        let Some((file, count)) = &mut self.file else {
            return;
        };
        let mut all = head(self.boot_ms);
        all.extend(self.samples.iter().flat_map(|sample| sample.encode()));
        *count = self.samples.len();
        if file.set_len(0).is_err() || file.write_at(&all, 0).is_err() {
            self.file = None;
        }
    }
}

/// An index from versions to the times when they were written.
#[derive(Debug, Default)]
pub struct TimeIndex(Mutex<Inner>);

impl TimeIndex {
    /// Loads the samples from `path`, and creates the file if it is missing. `newest` is the store's newest version,
    /// `boot_ms` the machine's boot time and `now_ms` the current time.
    pub fn open(fs: &dyn Fs, path: &Path, newest: SeqNo, (boot_ms, now_ms): (u64, u64)) -> Self {
        if matches!(is_index_file(fs, path), Ok(false)) {
            // Do not overwrite a foreign file. Keep the samples in memory only.
            return Self::default();
        }
        let read = || -> firn_io::error::Result<(Arc<dyn File>, Vec<u8>)> {
            let mode = match fs.exists(path)? {
                true => OpenMode::ReadWrite,
                false => OpenMode::CreateNew,
            };
            let file = fs.open(path, mode)?;
            let max_bytes = (4 * MAX_SAMPLES * RECORD_BYTES) as u64;
            let mut bytes = vec![0; file.len()?.min(max_bytes) as usize];
            file.read_exact_at(&mut bytes, 0)?;
            Ok((file, bytes))
        };
        let Ok((file, bytes)) = read() else {
            return Self::default();
        };
        let (header, records) = bytes.split_at(bytes.len().min(HEAD_BYTES));
        let stored_boot_ms = get_u64(header, 0).filter(|&boot_ms| head(boot_ms) == header);
        let is_same_boot =
            stored_boot_ms.is_some_and(|ms| ms.abs_diff(boot_ms) < BOOT_TIME_TOLERANCE_MS);
        let mut samples: VecDeque<_> = records
            .chunks(RECORD_BYTES)
            .map_while(Sample::decode)
            .collect();
        let clock_went_back = samples
            .back()
            .is_some_and(|last| last.last_ms > now_ms + MAX_CLOCK_STEP_MS);
        // Versions that were lost in a power loss will be assigned again.
        samples.truncate(samples.partition_point(|sample| sample.version <= newest));
        if clock_went_back {
            samples.clear();
        }
        if let Some(&last) = samples.back()
            && last.version < newest
            && is_same_boot
        {
            // The process died before it sampled these versions, so they were written within one interval of the last
            // sample. That does not hold after a reboot, which may have lost unsynced samples.
            let at_ms = last.last_ms + SAMPLE_INTERVAL_MS;
            samples.push_back(Sample {
                version: newest,
                first_ms: at_ms,
                last_ms: at_ms,
            });
        }
        let mut inner = Inner {
            samples,
            file: Some((file, 0)),
            boot_ms,
            latest_ms: 0,
            clock_went_back,
        };
        inner.save_all();
        Self(Mutex::new(inner))
    }

    /// Records that `version` is the newest at `ms`, in Unix milliseconds.
    pub fn record(&self, version: SeqNo, ms: u64) {
        let inner = &mut *self.0.lock();
        if inner.latest_ms > ms + MAX_CLOCK_STEP_MS {
            inner.samples.clear();
            inner.save_all();
            inner.clock_went_back = true;
        }
        inner.latest_ms = ms;
        let mut first_ms = ms;
        if let Some(last) = inner.samples.back_mut() {
            if version <= last.version {
                last.last_ms = last.last_ms.max(ms);
                inner.save(false);
                return;
            }
            // Keep times monotonic even if the clock went back.
            first_ms = ms.max(last.last_ms);
        }
        inner.samples.push_back(Sample {
            version,
            first_ms,
            last_ms: first_ms,
        });
        if inner.samples.len() > MAX_SAMPLES {
            let mut at = 0;
            inner.samples.retain(|_| {
                at += 1;
                at > MAX_SAMPLES / 2 || at % 2 == 0
            });
        }
        inner.save(true);
    }

    /// Whether the clock was set back, which leaves uploaded records with future timestamps. Clears the flag.
    pub fn clock_went_back(&self) -> bool {
        std::mem::take(&mut self.0.lock().clock_went_back)
    }

    /// The last time at which `version` was seen as the newest, or else the time when it was written.
    pub fn last_seen_at(&self, version: SeqNo) -> Option<u64> {
        let samples = &self.0.lock().samples;
        let at = samples.partition_point(|sample| sample.version < version);
        let sample = samples.get(at)?;
        Some(match sample.version == version {
            true => sample.last_ms,
            false => sample.first_ms,
        })
    }

    /// The time when `version` was written, or `None` if it is newer than the last sample.
    pub fn written_at(&self, version: SeqNo) -> Option<u64> {
        let samples = &self.0.lock().samples;
        let at = samples.partition_point(|sample| sample.version < version);
        samples.get(at).map(|sample| sample.first_ms)
    }

    /// Drops the samples before `version`, which has been uploaded.
    pub fn forget_before(&self, version: SeqNo) {
        let samples = &mut self.0.lock().samples;
        let keep = samples.partition_point(|sample| sample.version < version);
        samples.drain(..keep);
    }
}

#[cfg(test)]
mod tests {
    use firn_io::fs::mem::MemFs;

    use super::*;

    fn record(times: &TimeIndex, samples: &[(u64, u64)]) {
        for &(version, ms) in samples {
            times.record(SeqNo(version), ms);
        }
    }

    #[test]
    fn a_version_has_the_time_of_the_first_sample_that_covers_it() {
        let times = TimeIndex::default();
        record(&times, &[(5, 100), (5, 200), (9, 300), (12, 250)]);
        let of = |version| times.written_at(SeqNo(version));
        assert_eq!([of(1), of(5), of(6), of(9)], [100, 100, 300, 300].map(Some));
        assert_eq!(of(12), Some(300), "recorded times must not decrease");
        assert_eq!(of(13), None);
        times.forget_before(SeqNo(9));
        assert_eq!(times.written_at(SeqNo(1)), Some(300));
    }

    #[test]
    fn samples_from_the_future_are_dropped() {
        let disk = MemFs::new();
        let open = |ms| TimeIndex::open(&disk, Path::new("/times"), SeqNo(5), (500, ms));
        let times = open(900_000_000);
        record(&times, &[(3, 900_000_000), (5, 900_000_500)]);
        assert!(!times.clock_went_back());
        record(&times, &[(6, 1_000_000)]);
        assert!(times.clock_went_back() && !times.clock_went_back());
        assert_eq!(
            (times.written_at(SeqNo(3)), times.last_seen_at(SeqNo(6))),
            (Some(1_000_000), Some(1_000_000))
        );
        record(&times, &[(5, 900_000_500)]);
        assert!(
            open(1_000_000).clock_went_back(),
            "the clock was corrected while the server was down"
        );
    }

    #[test]
    fn the_index_is_bounded() {
        let times = TimeIndex::default();
        for version in 0..4 * MAX_SAMPLES as u64 {
            times.record(SeqNo(version), version);
        }
        assert!(times.0.lock().samples.len() <= MAX_SAMPLES);
        assert!(times.written_at(SeqNo(1_000)).is_some_and(|ms| ms >= 1_000));
    }

    #[test]
    fn the_index_survives_a_crash() {
        let disk = MemFs::new();
        let boot = |newest, ms| {
            TimeIndex::open(&disk, Path::new("/times"), SeqNo(newest), (ms, 90_000_000))
        };
        let open = |newest| boot(newest, 500);
        let times = open(0);
        record(&times, &[(5, 1_000), (5, 9_000), (9, 9_100), (9, 20_000)]);
        // Versions 10 and 11 were written after the last sample.
        let times = open(11);
        let of = |version| times.written_at(SeqNo(version));
        assert_eq!([of(5), of(6), of(11)], [1_000, 9_100, 20_100].map(Some));
        record(&times, &[(12, 50_000)]);
        // A power loss took versions 10 to 12, so they are assigned again.
        let times = boot(9, 55_000_000);
        record(&times, &[(10, 60_000)]);
        assert_eq!(open(10).written_at(SeqNo(10)), Some(60_000));
        assert_eq!(
            boot(11, 90_000_000).written_at(SeqNo(11)),
            None,
            "the next sample will include it"
        );
        // A torn record ends the file.
        let mut bytes = disk.read_file("/times").unwrap();
        let end = bytes.len() - 1;
        bytes[end] ^= 1;
        disk.write_file("/times", &bytes).unwrap();
        assert_eq!(open(9).written_at(SeqNo(9)), Some(9_100));
    }
}
