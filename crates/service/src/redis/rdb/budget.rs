//! Limits what a payload may expand to.
//!
//! Compressed strings, packed integers and the shared field names of a stream all let a short payload describe far more
//! data than it has bytes.

use crate::budget::Account;
use crate::error::Error;

/// Bytes charged per element in addition to its length, so that empty elements are not free.
const ELEMENT_OVERHEAD_BYTES: usize = 16;

/// The memory that decoding one value may still allocate.
#[derive(Debug)]
pub(crate) struct Budget {
    /// Longest string, in bytes.
    pub(crate) string_bytes: usize,
    /// `None`: the value is too large.
    bytes_left: Option<usize>,
    /// Where the elements are counted against the server's memory budget.
    pub(crate) account: Option<Account>,
    /// Why that budget refused an element.
    pub(crate) refusal: Option<Error>,
}

impl Budget {
    pub(crate) fn new(string_bytes: usize, total_bytes: usize) -> Self {
        Self {
            string_bytes,
            bytes_left: Some(total_bytes),
            account: None,
            refusal: None,
        }
    }

    /// Whether decoding failed because the value is too large.
    pub(crate) fn is_exceeded(&self) -> bool {
        self.bytes_left.is_none()
    }

    /// Charges for an element and returns it, if it fits.
    pub(crate) fn charge(&mut self, element: Vec<u8>) -> Option<Vec<u8>> {
        if let Some(Err(refusal)) = self.account.as_ref().map(|a| a.add_element(element.len())) {
            self.refusal = Some(refusal);
            return None;
        }
        let cost = element.len() + ELEMENT_OVERHEAD_BYTES;
        self.bytes_left = self.bytes_left?.checked_sub(cost);
        self.bytes_left.map(|_| element)
    }
}
