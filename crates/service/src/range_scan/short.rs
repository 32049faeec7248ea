//! Reads a short range in one go, outside the work queue.
//!
//! If the range turns out to be long, the scan is rewound and starts again in the work queue, so it holds no memory
//! while it waits. A scan that fails is rewound too: the full scan then delivers the entries before the error, and
//! reports it.

use firn_api::code::Code;
use firn_store::error::Result;
use firn_store::pool::{Obstacle, try_inline, within_budget};

use crate::range_scan::scan::{RangeScan, Sink, Source};

impl<S: Sink> RangeScan<S> {
    /// Reads under the caller's budget. Returns whether the range has ended.
    fn attempt(&mut self, open: impl FnOnce(&Self) -> Result<Source>) -> bool {
        let is_done = open(self).and_then(|source| self.read_whole(source));
        is_done.unwrap_or(false)
    }

    /// Reads the range on the thread of its connection. If that needs the disk or too much CPU time, the scan is
    /// rewound to its start.
    pub(super) fn read_inline(
        &mut self,
        open: impl FnOnce(&Self) -> Result<Source>,
    ) -> Result<(), Obstacle> {
        let empty_sink = self.sink.clone();
        let obstacle = match try_inline(|| self.attempt(open)) {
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
        let is_short = within_budget(|| self.attempt(open)) == Some(true);
        if !is_short {
            self.rewind(empty_sink);
        }
        is_short
    }

    /// Like [`RangeScan::read_from_disk`], for a page of any length. At an overdue key or an error, it rewinds the scan
    /// and returns `false`.
    ///
    /// # Errors
    /// Only `overloaded` is returned, because reading the page again would add to the overload.
    pub(super) fn read_in_queue(
        &mut self,
        open: impl FnOnce(&Self) -> Result<Source>,
    ) -> Result<bool> {
        let empty_sink = self.sink.clone();
        match open(self).and_then(|source| self.read_whole(source)) {
            Ok(true) => Ok(true),
            Err(error) if error.code == Code::Overloaded => Err(error),
            _ => {
                self.rewind(empty_sink);
                Ok(false)
            }
        }
    }
}
