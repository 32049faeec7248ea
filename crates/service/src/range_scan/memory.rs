//! The memory of the entries that a scan has passed to its sink. It is reserved before the sink grows.
//!
//! A page without room is refused. A stream has sent its status already, so it waits, while it holds little.

use firn_store::Store;
use firn_store::budget::{Budget, UNCOUNTED_BUFFER_BYTES};
use firn_store::error::Result;
use tokio::sync::OwnedSemaphorePermit;

/// A page's reservation grows in multiples of this.
const STEP_BYTES: usize = 48 << 10;
/// The chunks of a stream that exist at once: one in the sink, and two in the transport.
const CHUNKS_IN_FLIGHT: usize = 3;

pub(super) struct ScanMemory {
    /// The sink may hold this much without a further reservation.
    covered_bytes: usize,
    /// What a stream must reserve before its next entry.
    missing_bytes: Option<usize>,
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
            missing_bytes: None,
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
        if chunk_bytes == usize::MAX {
            self.covered_bytes = needed_bytes.next_multiple_of(STEP_BYTES);
            self.entries = None;
            self.entries = budget.reserve_reply(self.covered_bytes)?;
            return Ok(());
        }
        self.covered_bytes = usize::MAX;
        let bytes = CHUNKS_IN_FLIGHT * chunk_bytes;
        match budget.reserve_buffer(bytes) {
            Ok(reserved) => self.entries = reserved,
            Err(_) => self.missing_bytes = Some(bytes),
        }
        Ok(())
    }

    #[inline]
    pub(super) fn covered_bytes(&self) -> usize {
        self.covered_bytes
    }

    #[inline]
    pub(super) fn must_wait(&self) -> bool {
        self.missing_bytes.is_some()
    }

    /// Waits for the room that a stream lacks.
    pub(super) async fn wait_for_room(&mut self, store: &Store) -> Result<()> {
        let Some(bytes) = self.missing_bytes.take() else {
            return Ok(());
        };
        self.entries = tokio::select! {
            biased;
            reserved = store.budget().reserve_stream_buffer(bytes) => reserved?,
            () = store.draining() => store.budget().reserve_buffer(bytes)?,
        };
        Ok(())
    }

    /// The reservation that must last until the latest chunk is sent.
    pub(super) fn take_for_chunk(&mut self, is_last: bool) -> Option<OwnedSemaphorePermit> {
        let large_value = self.large_value.take();
        large_value.or_else(|| self.entries.take_if(|_| is_last))
    }
}
