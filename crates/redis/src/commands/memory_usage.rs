//! `MEMORY USAGE`: estimates the bytes of a key and its value, before compression.

use firn_kv::object::by_type;
use firn_kv::object::by_type::descriptor::{ENTRY_OVERHEAD_BYTES, Sample};
use firn_kv::storage::Collection;

use crate::context::{Context, KeyPart};
use crate::error::{CommandResult, SYNTAX};
use crate::syntax::args::{Args, int};

/// Number of elements that are measured without `SAMPLES`.
const DEFAULT_SAMPLES: u64 = 32;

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
            Some(_) => {
                by_type::of(collection.kind).subkey_bytes(s, collection, Sample::new(samples))?
            }
            None => collection.paged_bytes() as u64,
        };
        bytes = bytes.saturating_add(more);
    }
    s.out.number(bytes);
    Ok(())
}
