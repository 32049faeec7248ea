//! When the store was last watched, and which version it had at earlier times. Those *samples* tell how long a consumer
//! may have been away, because the log does not record times.
//!
//! The file `FIRN-WATCHED` has [numbers](number_file): the time of the last watch, and then a time and a version for
//! each of some samples. It is overwritten in place, and is not synced. So its end can have older samples, which are
//! still true. Reading stops at a damaged number.

use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;

use firn_engine::SeqNo;
use firn_io::fs::owner::read_prefix;
use firn_io::fs::{Fs, OpenMode, number_file};
use firn_replica::WATCHED_MAGIC;

const MAX_SAMPLES: usize = 4_096;
const MAX_SAVED_SAMPLES: usize = 64;
const MAX_FILE_BYTES: usize = (1 + 2 * MAX_SAVED_SAMPLES) * number_file::BYTES;

#[derive(Debug, Default)]
pub(super) struct Record {
    /// The numbers in the file.
    saved: Vec<u64>,
    /// A time in Unix milliseconds, and the store's last version then. Oldest first.
    samples: VecDeque<[u64; 2]>,
}

impl Record {
    pub(super) fn read(fs: &dyn Fs, path: &Path) -> Self {
        let bytes = read_prefix(fs, path, MAX_FILE_BYTES).unwrap_or_default();
        let saved: Vec<_> = bytes
            .chunks(number_file::BYTES)
            .map_while(|bytes| number_file::decode(bytes, WATCHED_MAGIC))
            .collect();
        let (samples, _) = saved.get(1..).unwrap_or_default().as_chunks();
        let mut samples = samples.to_vec();
        samples.sort_unstable();
        let samples = samples.into();
        Self { saved, samples }
    }

    /// The time of the last watch that was saved, or zero.
    pub(super) fn watched_ms(&self) -> u64 {
        self.saved.first().copied().unwrap_or(0)
    }

    /// Writes the file, unless it would stay the same.
    pub(super) fn save(
        &mut self,
        fs: &dyn Fs,
        path: &Path,
        watched_ms: u64,
    ) -> firn_io::Result<()> {
        let step = self.samples.len().div_ceil(MAX_SAVED_SAMPLES).max(1);
        let mut numbers = vec![watched_ms];
        numbers.extend(self.samples.iter().step_by(step).flatten());
        if numbers == self.saved {
            return Ok(());
        }
        let mode = if fs.exists(path)? {
            OpenMode::ReadWrite
        } else {
            OpenMode::CreateNew
        };
        let encode = |number: &u64| number_file::encode(WATCHED_MAGIC, *number);
        let bytes: Vec<_> = numbers.iter().flat_map(encode).collect();
        fs.open(path, mode)?.write_at(&bytes, 0)?;
        self.saved = numbers;
        Ok(())
    }

    /// Adds a sample. Returns for how long a consumer may have been away, if watches can begin at `oldest`.
    pub(super) fn resumable(&mut self, now_ms: u64, last: SeqNo, oldest: SeqNo) -> Duration {
        let samples = &mut self.samples;
        if samples.len() == MAX_SAMPLES {
            *samples = samples.iter().copied().step_by(2).collect();
        }
        if samples.back().is_none_or(|[_, known]| *known != last.0) {
            samples.push_back([now_ms, last.0]);
        }
        samples.retain(|[_, seen]| seen + 1 >= oldest.0);
        let first_ms = samples.front().map_or(now_ms, |[at_ms, _]| *at_ms);
        Duration::from_millis(now_ms.saturating_sub(first_ms))
    }
}

#[cfg(test)]
mod tests {
    use firn_io::fs::mem::MemFs;

    use super::*;

    fn resumable(record: &mut Record, second: u64, last: u64, oldest: u64) -> u64 {
        let time = record.resumable(second * 1_000, SeqNo(last), SeqNo(oldest));
        time.as_secs()
    }

    #[test]
    fn the_metric_reaches_back_to_the_first_sample_whose_next_version_is_retained() {
        let record = &mut Record::default();
        assert_eq!(resumable(record, 0, 10, 1), 0);
        assert_eq!(resumable(record, 5, 20, 11), 5);
        assert_eq!(resumable(record, 9, 30, 12), 4);
        // An idle store can be resumed for ever.
        assert_eq!(resumable(record, 1_000, 30, 31), 991);
        for second in 1_001..6_000 {
            assert_eq!(resumable(record, second, second, 31), second - 9);
        }
        assert!(record.samples.len() <= MAX_SAMPLES);
    }

    #[test]
    fn the_metric_outlasts_a_restart() {
        let (disk, path) = (MemFs::new(), Path::new("/watched"));
        let mut record = Record::read(&disk, path);
        assert_eq!(record.watched_ms(), 0);
        for second in 0..640 {
            resumable(&mut record, second, second, 1);
        }
        record.save(&disk, path, 7).unwrap();
        // A shorter file leaves the end of the longer one.
        resumable(&mut record, 640, 640, 631);
        record.save(&disk, path, 8).unwrap();

        let mut record = Record::read(&disk, path);
        assert_eq!(record.watched_ms(), 8);
        assert_eq!(resumable(&mut record, 700, 640, 631), 70);
        assert_eq!(resumable(&mut record, 700, 640, 641), 60);
    }
}
