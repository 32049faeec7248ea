//! `MEMORY USAGE`: estimates the bytes of a key and its value, before compression.

use crate::args::Args;
use crate::commands::stream::Stream;
use crate::commands::strings::int;
use crate::context::{Context, KeyPart};
use crate::error::{CommandError, CommandResult, SYNTAX};
use crate::types::hash::Fields;
use crate::types::list::List;
use crate::types::zset::{MemberRange, SortedSet};
use crate::types::{Collection, Type};

/// Approximate bytes that the engine stores for an entry besides its key and value.
const ENTRY_OVERHEAD_BYTES: u64 = 24;
/// Number of elements that are measured without `SAMPLES`.
const DEFAULT_SAMPLES: u64 = 32;
/// Approximate bytes of the two subkeys of a pending stream entry.
const PENDING_BYTES: u64 = 128;

/// Estimates the bytes of the subkeys of an external collection from its first `samples` elements.
fn subkey_bytes(
    s: &mut Context,
    found: Box<Collection>,
    samples: u64,
) -> Result<u64, CommandError> {
    let mut seen = 0;
    let mut bytes = 0;
    let mut more = 0;
    let mut measure = |len: usize| {
        seen += 1;
        bytes = bytes + len as u64 + ENTRY_OVERHEAD_BYTES;
        Ok(seen < samples)
    };
    let len = match found.kind {
        Type::Hash | Type::Set => {
            let fields = Fields(found);
            fields.each_paged(s, |_, name, value| measure(name.len() + value.len()))?;
            fields.len()
        }
        Type::SortedSet => {
            // A member and its score are stored twice.
            let set = SortedSet(found);
            set.each(s, &MemberRange::All, false, samples, |member, _| {
                measure(2 * (member.len() + 8))
            })?;
            set.len()
        }
        Type::List => match List::view(s, &found.key)? {
            Some(list) if list.len() > 0 => {
                list.each(s, 0, list.len().min(samples) - 1, |element| {
                    measure(element.len())
                })?;
                list.len()
            }
            _ => 0,
        },
        Type::String => return Ok(s.string_len(&found.key)? as u64),
        Type::Stream => {
            let stream = Stream::of(found);
            stream.each_size(s, samples, measure)?;
            for group in stream.groups(s)? {
                more += PENDING_BYTES * stream.pending_count(s, &group)?;
            }
            stream.len
        }
    };
    let elements = u128::from(bytes) * u128::from(len) / u128::from(seen.max(1));
    Ok(u64::try_from(elements)
        .unwrap_or(u64::MAX)
        .saturating_add(more))
}

pub(crate) fn memory_usage(s: &mut Context, args: Args<'_>) -> CommandResult {
    let samples = match args.len() {
        3 => DEFAULT_SAMPLES,
        5 if args.get(3).eq_ignore_ascii_case(b"samples") => match int(args.get(4))? {
            0 => u64::MAX,
            samples => u64::try_from(samples).map_err(|_| SYNTAX)?,
        },
        _ => return Err(SYNTAX),
    };
    let key = args.get(2);
    s.take_snapshot()?;
    let Some(KeyPart {
        entry: found, len, ..
    }) = s.view_part(key, &|_| 0..0)?
    else {
        s.out.null();
        return Ok(());
    };
    let mut bytes = (key.len() + len) as u64 + ENTRY_OVERHEAD_BYTES;
    if found.is_typed {
        let collection = Collection::load(s, key, &found)?;
        let more = match collection.external() {
            Some(_) => subkey_bytes(s, collection, samples)?,
            None => collection.paged_bytes() as u64,
        };
        bytes = bytes.saturating_add(more);
    }
    s.out.number(bytes);
    Ok(())
}
