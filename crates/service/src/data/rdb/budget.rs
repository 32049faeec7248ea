//! Limits what a payload may expand to.
//!
//! Compressed strings, packed integers and the shared field names of a stream all let a short payload describe far more
//! data than it has bytes.

use crate::data::dump::Reader;

/// What an element is charged beyond its length, so that empty elements are not free.
const ELEMENT_OVERHEAD_BYTES: usize = 16;

/// The memory that decoding one value may still allocate.
#[derive(Debug)]
pub(crate) struct Budget {
    /// Longest string, in bytes.
    string_bytes: usize,
    /// `None`: the value is too large.
    bytes_left: Option<usize>,
}

impl Budget {
    pub(crate) fn new(string_bytes: usize, total_bytes: usize) -> Self {
        Self {
            string_bytes,
            bytes_left: Some(total_bytes),
        }
    }

    /// Whether decoding failed because the value is too large.
    pub(crate) fn is_exceeded(&self) -> bool {
        self.bytes_left.is_none()
    }

    /// Charges for an element and returns it, if it fits.
    pub(super) fn keep(&mut self, element: Vec<u8>) -> Option<Vec<u8>> {
        let cost = element.len() + ELEMENT_OVERHEAD_BYTES;
        self.bytes_left = self.bytes_left?.checked_sub(cost);
        self.bytes_left.map(|_| element)
    }

    /// Reads a string that is an element.
    pub(super) fn element(&mut self, r: &mut Reader<'_>) -> Option<Vec<u8>> {
        self.keep(r.string(self.string_bytes)?)
    }

    /// Reads a string that packs elements. They are charged when they are unpacked.
    pub(super) fn container(&self, r: &mut Reader<'_>) -> Option<Vec<u8>> {
        r.string(self.string_bytes)
    }
}
