//! Counts the [`items`] of a message before it is decoded. An operation of two bytes takes hundreds in memory.

use firn_api::code::Code;
use firn_service::error::Result;
use firn_service::{Core, limits};
use prost::encoding::{DecodeContext, decode_key, skip_field};

use crate::grpc::unary::PREFIX_BYTES;
use crate::http::items;

/// The number of the field with the operations of a batch, the keys of a multi-get and the words of a command.
const LIST_FIELD: u32 = 2;
/// An operation is decoded, and then translated.
const ITEMS_PER_OPERATION: usize = 4;

/// Counts the items in the body of a call of `op`, and checks their limit. The decoder reports a damaged message.
pub(super) fn count_items(core: &Core, op: &str, body: &[u8]) -> Result<usize> {
    let mut message = body.get(PREFIX_BYTES..).unwrap_or_default();
    let mut count = 0;
    while !message.is_empty()
        && let Ok((field, wire_type)) = decode_key(&mut message)
        && skip_field(wire_type, field, &mut message, DecodeContext::default()).is_ok()
    {
        count += usize::from(field == LIST_FIELD);
    }
    if op == "batch" {
        limits::within(
            Code::LimitExceeded,
            "limits.batch_ops",
            core.store().limits().batch_ops,
            count as u64,
        )?;
        return Ok(count * ITEMS_PER_OPERATION);
    }
    let form = if op == "command" {
        items::Form::Commands
    } else {
        items::Form::Object
    };
    items::check(core, count, form)?;
    Ok(count)
}
