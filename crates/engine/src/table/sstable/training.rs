//! Finds the Zstandard dictionary for the tables that one job writes.
//!
//! The first blocks are written without a dictionary and kept as samples. The dictionary that is trained on them serves
//! the rest of that table and the following tables. So no block waits in memory, and small outputs have no dictionary.

use std::sync::Arc;

use crate::table::sstable::zstandard;

/// Uncompressed bytes of blocks that a dictionary is trained on.
const SAMPLE_BYTES: usize = 512 << 10;
/// A larger block compresses well by itself, and is no sample.
const MAX_SAMPLE_BLOCK_BYTES: usize = 64 << 10;
/// A table starts with new samples once a dictionary has served this many uncompressed bytes, because other keys may
/// have other values.
const RETRAIN_BYTES: u64 = 256 << 20;

/// The state of a job's dictionary. It passes from each table to the next.
#[derive(Debug, Default)]
pub(crate) struct Training {
    samples: Vec<u8>,
    sample_lens: Vec<usize>,
    /// Whether the samples are complete.
    is_trained: bool,
    /// `None` before training, and if it found nothing.
    dictionary: Option<Arc<[u8]>>,
    bytes_since_training: u64,
}

impl Training {
    /// Call before the first block of a table. Returns the dictionary to begin with.
    pub(crate) fn begin_table(&mut self) -> Option<Arc<[u8]>> {
        if self.bytes_since_training >= RETRAIN_BYTES {
            *self = Self::default();
        }
        self.dictionary.clone()
    }

    /// Call after each block. Returns a dictionary if this block has completed the samples, which happens at most once
    /// in a table.
    pub(crate) fn add_block(&mut self, block: &[u8]) -> Option<Arc<[u8]>> {
        if self.is_trained {
            self.bytes_since_training += block.len() as u64;
            return None;
        }
        if block.len() <= MAX_SAMPLE_BLOCK_BYTES {
            self.samples.extend_from_slice(block);
            self.sample_lens.push(block.len());
        }
        if self.samples.len() < SAMPLE_BYTES {
            return None;
        }
        let dictionary = zstandard::train(&self.samples, &self.sample_lens);
        *self = Self {
            is_trained: true,
            dictionary: dictionary.map(Arc::from),
            ..Self::default()
        };
        self.dictionary.clone()
    }
}
