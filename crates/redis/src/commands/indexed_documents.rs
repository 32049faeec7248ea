//! Deletes the documents of an index that is dropped.
//!
//! Few are deleted in the transaction of the command. For more it fails as too large, and the service
//! goes on in [steps](crate::request::drop_steps), each of which is a transaction. The last one drops the index.
//! So after a failure the index is still there, with the documents that are left, and the command can be sent again.

use firn_kv::storage::document::meter::JsonMeter;
use firn_kv::txn::scan::scan_range;
use firn_replica::shard::Span;
use firn_search::Document;
use firn_store::budget::Usage;
use firn_store::range::bounds_of_span;

use crate::context::Context;
use crate::error::{CommandError, CommandResult, command_error};
use crate::pubsub::event::notify;
use crate::search::index::Index;

/// One transaction looks at no more typed keys.
const MAX_KEYS: usize = 20_000;
/// A step looks at no more keys of any type, and ends once it has read so many bytes.
const KEYS_PER_STEP: usize = 1_000;
const BYTES_PER_STEP: usize = 4 << 20;
/// The option of a step. Its value is empty at first, and then the reply of the step before.
pub(crate) const STEP: &[u8] = b"_deletefrom";
pub(crate) const TOO_LARGE: &str = "ERR one transaction deletes at most 20000 keys of an index, and nothing was \
    changed: send the command without MULTI or an idempotency key";

/// Visits the keys of an index from `first` on, and whether each may be a document, until `visit` returns `false`.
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

/// Deletes the valid documents among some keys. Returns the first key that it has left after reading `bytes_left`.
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

/// Takes a step. Returns the cursor of the next one: the ID of the index, and a key.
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
