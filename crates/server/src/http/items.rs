//! The memory of a parsed request. A body of many small items takes many times its size, so they are counted first.

use bytes::Bytes;
use firn_api::code::Code;
use firn_service::Core;
use firn_service::budget::UNCOUNTED_BUFFER_BYTES;
use firn_service::error::{Error, Result};
use tokio::sync::OwnedSemaphorePermit;

/// About what an item takes until its request ends: a key, an argument, or a member of an operation.
const ITEM_BYTES: usize = 128;
/// A list, such as a command, takes as much as this many items besides its own.
const ITEMS_PER_LIST: usize = 2;
/// An object may have this many items besides the keys of a multi-get.
const MAX_MEMBERS: u64 = 1_000_000;
/// Commands may have one word for this much of `limits.inflight_bytes`. More would take all memory of a server that has
/// the default of that limit.
const LIMIT_BYTES_PER_WORD: u64 = 8;
/// Commands may have this many words with any settings.
const MIN_WORDS: u64 = 2_600_000;

/// The form of a body, which decides how many items it may have.
#[derive(Clone, Copy)]
pub(crate) enum Form {
    /// Its parser stops at `limits.batch_ops`.
    Batch,
    Commands,
    Object,
}

/// Waits for room for this many items. The result must last as long as they do.
pub(crate) async fn reserve(core: &Core, items: usize) -> Result<Option<OwnedSemaphorePermit>> {
    let bytes = items * ITEM_BYTES;
    if bytes <= UNCOUNTED_BUFFER_BYTES {
        return Ok(None);
    }
    core.store().budget().reserve_parsed(bytes).await.map(Some)
}

/// Like [`check`] and [`reserve`], for a JSON text. Only if an estimate does not fit are its items counted exactly.
pub(crate) async fn reserve_for_json(
    core: &Core,
    json: &Bytes,
    form: Form,
) -> Result<Option<OwnedSemaphorePermit>> {
    let bytes = estimate_in_json(json) * ITEM_BYTES;
    if bytes <= UNCOUNTED_BUFFER_BYTES {
        return Ok(None);
    }
    if let Some(permit) = core.store().budget().try_reserve_parsed(bytes) {
        return Ok(Some(permit));
    }
    let text = json.clone();
    let count = core.inline_or_blocking(json.len(), move |_| Ok(count_in_json(&text)));
    let items = Box::pin(count).await?;
    check(core, items, form)?;
    reserve(core, items).await
}

/// At least the number of items in a JSON text.
fn estimate_in_json(json: &[u8]) -> usize {
    let count = |byte| memchr::memchr_iter(byte, json).count();
    1 + count(b',') + ITEMS_PER_LIST * count(b'[')
}

fn count_in_json(json: &[u8]) -> usize {
    let mut items = 1;
    let mut is_in_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => {
                bytes.next();
            }
            b',' if !is_in_string => items += 1,
            b'[' if !is_in_string => items += ITEMS_PER_LIST,
            _ => {}
        }
    }
    items
}

/// Refuses a request whose items would not fit in memory even if it were alone.
pub(crate) fn check(core: &Core, items: usize, form: Form) -> Result<()> {
    let limits = core.store().limits();
    let max = match form {
        Form::Batch => return Ok(()),
        Form::Commands => MIN_WORDS.max(limits.inflight_bytes / LIMIT_BYTES_PER_WORD),
        Form::Object => limits.mget_keys.saturating_add(MAX_MEMBERS),
    };
    if items as u64 <= max {
        return Ok(());
    }
    let mut error = Error::limit(
        Code::LimitExceeded,
        "the limit on the items of a request",
        max,
        items as u64,
    );
    error.detail += "; nothing was done. Split the request";
    Err(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commas_in_strings_are_no_items() {
        let json = br#"["a,b","\",","\\",{"c":1,"d":2}]"#;
        assert_eq!(count_in_json(json), 5 + ITEMS_PER_LIST);
        assert_eq!(estimate_in_json(json), 7 + ITEMS_PER_LIST);
    }
}
