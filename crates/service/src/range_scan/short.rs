//! Reads a short range whole, outside the work queue.
//!
//! A range that turns out to be longer starts again there, so it holds no memory while it waits. So does one that
//! fails: the full scan reports the error, after the entries before it.

use firn_api::code::Code;
use firn_store::error::Result;
use firn_store::pool::{Obstacle, shorten_attempt, try_inline, within_budget};

use crate::range_scan::scan::{RangeScan, Sink, Source};

impl<S: Sink> RangeScan<S> {
    /// Reads under the caller's budget. Returns whether the range has ended.
    fn attempt(&mut self, open: impl FnOnce(&Self) -> Result<Source>) -> bool {
        shorten_attempt();
        let is_done = open(self).and_then(|source| self.read_whole(source));
        is_done.unwrap_or(false)
    }

    /// Reads the range on the thread of its connection. After an obstacle, the scan is at its start again.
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

    /// Like [`RangeScan::read_from_disk`], for a page of any length. It gives up at an overdue key or an error.
    ///
    /// # Errors
    /// `overloaded`, which a second reading would only make worse.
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
