//! Asks the kernel for the blocks that a scan of a table will read, without waiting for them.

use std::ops::Range;

use firn_io::fs::Advice;

use crate::base::error::Result;
use crate::table::cache::Hint;
use crate::table::sstable::iter::MIN_WINDOW_BYTES;
use crate::table::sstable::paging::{BlockHandle, IndexCursor};
use crate::table::sstable::reader::Table;

/// The keys of a scan, in its direction. `None` is unbounded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Course<'a> {
    pub(crate) first_key: Option<&'a [u8]>,
    pub(crate) last_key: Option<&'a [u8]>,
    pub(crate) reverse: bool,
}

impl Table {
    /// Requests the first block of a scan, and about `bytes` beyond it. Returns how many of those bytes the table does
    /// not have. If the first block is in the block cache, the scan is probably warm, and nothing is requested.
    pub(crate) fn read_ahead(&self, course: Course<'_>, bytes: u64) -> Result<u64> {
        let Some(last_block) = self.block_count().checked_sub(1) else {
            return Ok(bytes);
        };
        let cursor = &mut IndexCursor::new(true);
        let number = match course.first_key {
            Some(key) => self.find_block(cursor, key)?.min(last_block),
            None if course.reverse => last_block,
            None => 0,
        };
        let first = self.block_handle(cursor, number)?;
        let hint = Hint::default();
        if self.cache().contains(self.id(), first.offset, &hint) {
            return Ok(0);
        }
        let last = match course.last_key {
            Some(key) => self.bytes_around(cursor, first, key)?,
            None => 0..self.properties().data_bytes,
        };
        let bytes = bytes.max(MIN_WINDOW_BYTES as u64);
        let mut wanted = bytes_of(first);
        if course.reverse {
            let start = wanted.start.saturating_sub(bytes).max(last.start);
            wanted.start = wanted.start.min(start);
        } else {
            let end = wanted.end.saturating_add(bytes).min(last.end);
            wanted.end = wanted.end.max(end);
        }
        let wanted_bytes = wanted.end - wanted.start;
        self.file()
            .advise(wanted.start, wanted_bytes, Advice::WillNeed);
        if self.resident_index().is_none() {
            self.request_partitions(&wanted, first);
        }
        Ok(bytes.saturating_sub(wanted_bytes))
    }

    /// A part of the file that includes the block of `key`. It is that block alone if no read is needed to find it.
    /// The cursor is at the partition of `known`.
    fn bytes_around(
        &self,
        cursor: &mut IndexCursor,
        known: BlockHandle,
        key: &[u8],
    ) -> Result<Range<u64>> {
        let map = self.page_map();
        let partition = map.partitions().find(key).min(map.partitions().len() - 1);
        if self.resident_index().is_none() && partition != map.partition_of(known.number) {
            let (offset, len) = map.partitions().block(partition);
            return Ok(offset..offset + len as u64);
        }
        let number = self.find_block(cursor, key)?.min(self.block_count() - 1);
        self.block_handle(cursor, number).map(bytes_of)
    }

    /// Requests the partitions of the index that list the blocks in `data`, except that of `known`.
    fn request_partitions(&self, data: &Range<u64>, known: BlockHandle) {
        let map = self.page_map();
        let is_needed = |partition: &usize| {
            let (offset, len) = map.partitions().block(*partition);
            offset < data.end && data.start < offset + len as u64
        };
        let own = map.partition_of(known.number);
        let before = (0..own).rev().take_while(is_needed);
        let after = (own + 1..map.partitions().len()).take_while(is_needed);
        for partition in before.chain(after) {
            let page = map.partition_page(partition);
            self.file()
                .advise(page.offset, page.len as u64, Advice::WillNeed);
        }
    }
}

fn bytes_of(block: BlockHandle) -> Range<u64> {
    block.offset..block.offset + block.len as u64
}
