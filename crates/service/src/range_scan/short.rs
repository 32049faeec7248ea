//! Reads a short range whole, outside the work queue.
//!
//! A range that turns out to be longer starts again there, so it holds no memory while it waits. So does one that
//! fails: the full scan reports the error, after the entries before it.

use firn_store::error::Result;
use firn_store::pool::{Obstacle, try_inline, within_budget};

use crate::range_scan::scan::{RangeScan, Sink, Source};

impl<S: Sink> RangeScan<S> {
    /// Reads the range on the thread of its connection. After an obstacle, the scan is at its start again.
    pub(super) fn read_inline(
        &mut self,
        open: impl FnOnce(&Self) -> Result<Source>,
    ) -> Result<(), Obstacle> {
        let empty_sink = self.sink.clone();
        let obstacle = match try_inline(|| open(self).is_ok_and(|source| self.read_whole(source))) {
            Ok(true) => return Ok(()),
            Ok(false) => Obstacle::Work,
            Err(obstacle) => obstacle,
        };
        self.rewind(empty_sink);
        Err(obstacle)
    }

    /// Like [`RangeScan::read_inline`], but waits for the disk. Returns whether the range was short.
    pub(super) fn read_from_disk(&mut self, open: impl FnOnce(&Self) -> Result<Source>) -> bool {
        let empty_sink = self.sink.clone();
        let is_short =
            within_budget(|| open(self).is_ok_and(|source| self.read_whole(source))) == Some(true);
        if !is_short {
            self.rewind(empty_sink);
        }
        is_short
    }
}
