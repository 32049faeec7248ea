//! The receipts of stored scripts, which the catalog of a sharded store writes. **Stored.**

/// The end of the key of a receipt.
pub const RECEIPT_SUFFIX: &[u8] = b"!";

/// The key of a stored script's *receipt*: an empty row beside it, which says that all shards have the script.
pub fn receipt_key(script_key: &[u8]) -> Vec<u8> {
    [script_key, RECEIPT_SUFFIX].concat()
}
