//! Deletes the documents of an index that is being dropped with them.
//!
//! If the documents are few, the command deletes them in its own transaction. Otherwise it fails as too large, and the
//! service continues in [steps](crate::request::drop_steps), each of which is a transaction. The last step drops the
//! index. So after a failure the index still exists, with the remaining documents, and the client can send the command
//! again.

use firn_common::Span;
use firn_kv::storage::document::meter::JsonMeter;
use firn_kv::txn::scan::scan_range;
use firn_search::Document;
use firn_store::budget::Usage;
use firn_store::range::bounds_of_span;

use crate::context::Context;
use crate::error::{CommandError, CommandResult, command_error};
use crate::pubsub::event::notify;
use crate::search::index::Index;

/// The maximum number of typed keys that a drop in a single transaction examines.
const MAX_KEYS: usize = 20_000;
/// A step ends after `KEYS_PER_STEP` keys of any type, or once it has read `BYTES_PER_STEP` bytes.
const KEYS_PER_STEP: usize = 1_000;
const BYTES_PER_STEP: usize = 4 << 20;
/// The internal option that requests one step. Its value is a cursor: empty for the first step, and otherwise the reply
/// of the previous step.
pub(crate) const STEP: &[u8] = b"_deletefrom";
pub(crate) const TOO_LARGE: &str = "ERR one transaction deletes at most 20000 keys of an index, and nothing was \
    changed: send the command without MULTI or an idempotency key";

/// Calls `visit` for each key that the index covers, from `first` on, until it returns `false`. The second argument
/// says whether the key may hold a document.
fn scan(
    context: &Context,
    index: &Index,
    first: &[u8],
    visit: &mut dyn FnMut(&[u8], bool) -> bool,
) -> CommandResult {
    let rest = Span::new(first, None);
    let mut goes_on = true;
    for span in index
        .spans()
        .iter()
        .filter_map(|span| span.intersect(&rest))
    {
        scan_range(
            context,
            &context.ns,
            bounds_of_span(&span),
            false,
            true,
            &mut |entry| {
                goes_on = visit(entry.key, entry.is_typed && index.schema.covers(entry.key));
                Ok(goes_on)
            },
        )?;
        if !goes_on {
            break;
        }
    }
    Ok(())
}

/// Deletes each of `keys` that holds a valid document. Stops after reading `bytes_left` bytes, and then returns the
/// first key that it has not examined.
fn delete(
    context: &mut Context,
    index: &Index,
    keys: Vec<Vec<u8>>,
    mut bytes_left: usize,
) -> Result<Option<Vec<u8>>, CommandError> {
    if let Some(reads) = context.shard_reads_of(&context.ns) {
        reads.prefetch(&context.ns, &keys)?;
    }
    let schema = &index.schema;
    let fields = schema.fields();
    for key in keys {
        if bytes_left == 0 {
            return Ok(Some(key));
        }
        context.meter.release(Usage::Intermediate);
        let Some((content, _)) =
            context.read_content(schema, &key, Some(&fields), context.time_ms())?
        else {
            continue;
        };
        bytes_left = bytes_left.saturating_sub(key.len() + content.bytes());
        let document =
            JsonMeter::default().run(context, |meter| Document::new(schema, &content, meter))?;
        if document.is_valid()
            && let Some(found) = context.fetch_metadata(&key)?
        {
            context.delete_found(&key, &found)?;
            context.event(notify::GENERIC, "del", &key);
        }
    }
    Ok(None)
}

pub(super) fn delete_all(context: &mut Context, index: &Index) -> CommandResult {
    let mut keys = Vec::new();
    scan(context, index, &[], &mut |key, is_typed| {
        if is_typed {
            keys.push(key.to_vec());
        }
        keys.len() <= MAX_KEYS
    })?;
    if keys.len() > MAX_KEYS {
        return Err(command_error(TOO_LARGE));
    }
    delete(context, index, keys, usize::MAX).map(drop)
}

/// Runs one step. Returns the cursor for the next step, which is the ID of the index followed by a key.
pub(super) fn delete_some(
    context: &mut Context,
    index: &Index,
    cursor: &[u8],
) -> Result<Option<Vec<u8>>, CommandError> {
    let id = index.id.to_le_bytes();
    let first = match cursor.strip_prefix(&id) {
        None if !cursor.is_empty() => {
            return Err(command_error(
                "ERR the name was given to another index while the documents were deleted",
            ));
        }
        first => first.unwrap_or_default(),
    };
    let mut keys = Vec::new();
    let mut seen = 0;
    let mut next = None;
    scan(context, index, first, &mut |key, is_typed| {
        seen += 1;
        if seen > KEYS_PER_STEP {
            next = Some(key.to_vec());
        } else if is_typed {
            keys.push(key.to_vec());
        }
        next.is_none()
    })?;
    let next = delete(context, index, keys, BYTES_PER_STEP)?.or(next);
    let now = context.store().clock().monotonic();
    context.redis().dropping.record_step(index.id, now);
    Ok(next.map(|key| [&id[..], &key].concat()))
}
