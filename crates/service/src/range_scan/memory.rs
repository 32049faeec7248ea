//! The memory of the entries that a scan has passed to its sink. It is reserved before the sink grows.

use firn_store::budget::{Budget, UNCOUNTED_BUFFER_BYTES};
use firn_store::error::Result;
use tokio::sync::OwnedSemaphorePermit;

/// A reservation grows in multiples of this.
const STEP_BYTES: usize = 48 << 10;
/// The chunks of a stream that exist at once: one in the sink, and two in the transport.
const CHUNKS_IN_FLIGHT: usize = 3;

pub(super) struct ScanMemory {
    /// The sink may hold this much without a further reservation.
    covered_bytes: usize,
    /// For a page, or for the ordinary chunks of a stream.
    entries: Option<OwnedSemaphorePermit>,
    /// For the last chunk of a stream, if a large value has made it exceed its size.
    large_value: Option<OwnedSemaphorePermit>,
}

impl ScanMemory {
    pub(super) fn new(is_counted: bool) -> Self {
        Self {
            covered_bytes: if is_counted {
                UNCOUNTED_BUFFER_BYTES
            } else {
                usize::MAX
            },
            entries: None,
            large_value: None,
        }
    }

    /// Makes room for an entry in a sink that holds `held_bytes`. A page is one chunk of `usize::MAX` bytes.
    #[inline]
    pub(super) fn reserve(
        &mut self,
        budget: &Budget,
        held_bytes: usize,
        entry_bytes: usize,
        chunk_bytes: usize,
    ) -> Result<()> {
        if entry_bytes > chunk_bytes {
            // This entry ends the chunk. Free an earlier reservation that the caller has not taken.
            self.large_value = None;
            self.large_value = Some(budget.reserve_chunk(entry_bytes as u64)?);
        } else if held_bytes + entry_bytes > self.covered_bytes {
            self.grow(budget, held_bytes + entry_bytes, chunk_bytes)?;
        }
        Ok(())
    }

    fn grow(&mut self, budget: &Budget, needed_bytes: usize, chunk_bytes: usize) -> Result<()> {
        let bytes = needed_bytes.next_multiple_of(STEP_BYTES);
        self.entries = None;
        self.covered_bytes = bytes;
        self.entries = if chunk_bytes == usize::MAX {
            budget.reserve_reply(bytes)?
        } else if bytes < chunk_bytes {
            budget.reserve_buffer(bytes)?
        } else {
            self.covered_bytes = usize::MAX;
            budget.reserve_buffer(CHUNKS_IN_FLIGHT * chunk_bytes)?
        };
        Ok(())
    }

    /// The reservation that must last until the latest chunk is sent.
    pub(super) fn take_for_chunk(&mut self, is_last: bool) -> Option<OwnedSemaphorePermit> {
        let large_value = self.large_value.take();
        large_value.or_else(|| self.entries.take_if(|_| is_last))
    }
}
