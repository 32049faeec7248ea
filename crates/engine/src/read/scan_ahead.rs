//! Starts the disk reads of a scan together.
//!
//! **The problem.** A scan seeks in one sorted run after the other, and each run's readahead window starts small. On a
//! cold disk, a scan of 1,000 entries waits fifteen times in turn.
//!
//! **The technique** is prefetching. A caller that knows how many entries it wants says so before the first one. Each
//! run is then asked for its share of them, so the scan waits once for the indexes and once for the blocks. For
//! example, if a level has nine tenths of the data, a scan of 100 entries takes about 90 from it.

use std::ops::Bound;
use std::sync::Arc;

use crate::base::error::Result;
use crate::read::multi_get::overlap;
use crate::read::{Bounds, Scan};
use crate::table::file_reader;
use crate::table::sstable::read_ahead::Course;
use crate::tree::TableFile;

/// The most bytes that are expected of a scan. A longer one has time for its readahead windows to grow.
const MAX_EXPECTED_BYTES: u64 = 1 << 20;
/// A run is asked for this many times its share, because its iterator reads windows that double.
const MARGIN: u64 = 2;

/// The files of a sorted run that a scan overlaps. There is at least one.
struct RunPart<'a> {
    files: &'a [Arc<TableFile>],
    /// The size of the whole run, which decides its share of the entries.
    weight: u64,
}

impl RunPart<'_> {
    /// The file that a scan reads after `passed` others.
    fn file(&self, passed: usize, reverse: bool) -> &Arc<TableFile> {
        if reverse {
            &self.files[self.files.len() - 1 - passed]
        } else {
            &self.files[passed]
        }
    }

    fn covers_first_key(&self, course: Course<'_>) -> bool {
        let first = &self.file(0, course.reverse).meta;
        course.first_key.is_some_and(|key| first.covers(key))
    }
}

fn key_of(bound: &Bound<Vec<u8>>) -> Option<&[u8]> {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) => Some(key),
        Bound::Unbounded => None,
    }
}

impl Scan {
    /// Starts to read about the first `entries` entries from disk, all at once. Call it before [`Scan::next`] to make
    /// a scan of data that is not in memory faster. It changes no result, and leaves errors to the scan.
    pub fn read_ahead(&self, entries: u64) {
        if !file_reader::waits_freely() {
            return;
        }
        let view = self.inner.view();
        let (first, last) = if view.reverse {
            (&view.end, &view.start)
        } else {
            (&view.start, &view.end)
        };
        let course = Course {
            first_key: key_of(first),
            last_key: key_of(last),
            reverse: view.reverse,
        };
        let mut runs = self.run_parts();
        // Keys that were written in order are in one run at a time. The other runs then have no share.
        if runs.iter().any(|run| run.covers_first_key(course)) {
            for run in runs.iter_mut().filter(|run| !run.covers_first_key(course)) {
                run.weight = 0;
            }
        }
        let total_weight: u64 = runs.iter().map(|run| run.weight).sum();
        let _ = overlap(runs.len(), |index| {
            let run = &runs[index];
            let meta = &run.file(0, course.reverse).meta;
            let entry_bytes = meta.file_bytes.div_ceil(meta.entry_count.max(1));
            let expected_bytes = entries.saturating_mul(entry_bytes).min(MAX_EXPECTED_BYTES);
            let share = run.weight as f64 / total_weight as f64;
            self.read_run_ahead(run, course, (expected_bytes as f64 * share) as u64 * MARGIN)
        });
    }

    fn run_parts(&self) -> Vec<RunPart<'_>> {
        let view = self.inner.view();
        let (range, _) = Bounds::take(view.start.clone(), view.end.clone());
        let mut runs = Vec::new();
        for file in self.state.levels.files(0) {
            if range.overlaps_file(&file.meta) {
                runs.push(RunPart {
                    files: std::slice::from_ref(file),
                    weight: file.meta.file_bytes,
                });
            }
        }
        for level in &self.state.levels.levels()[1..] {
            let files = &level.files()[level.overlapping(&range)];
            if !files.is_empty() {
                let weight = level.bytes();
                runs.push(RunPart { files, weight });
            }
        }
        runs
    }

    fn read_run_ahead(&self, run: &RunPart<'_>, course: Course<'_>, mut bytes: u64) -> Result<()> {
        for passed in 0..run.files.len() {
            let table = self.core.table(run.file(passed, course.reverse))?;
            bytes = table.read_ahead(course, bytes)?;
            if bytes == 0 {
                break;
            }
        }
        Ok(())
    }
}
