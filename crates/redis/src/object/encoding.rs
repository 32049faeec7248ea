//! `OBJECT ENCODING`: reports the encoding that Redis 7.4 would use. FirnDB stores values differently, but clients get
//! the reply that they expect, based on thresholds that `CONFIG SET` can change.

use crate::context::{Context, KeyPart};
use crate::error::CommandError;
use crate::object::by_type;
use crate::storage::Collection;
use crate::syntax::args::integer;

/// The longest string that Redis reports as `embstr`.
const MAX_EMBSTR_BYTES: usize = 44;

/// The encoding of a string.
fn string(value: &[u8]) -> &'static str {
    match value.len() {
        _ if integer(value).is_some() => "int",
        0..=MAX_EMBSTR_BYTES => "embstr",
        _ => "raw",
    }
}

/// The encoding of the value at `key`.
pub(crate) fn of(s: &mut Context, key: &[u8]) -> Result<Option<&'static str>, CommandError> {
    // A string of 64 bytes or more is `raw`, so the rest of it does not matter.
    let Some(KeyPart { entry: found, .. }) = s.view_part(key, &|_| 0..64)? else {
        return Ok(None);
    };
    if !found.is_typed {
        return Ok(Some(string(&found.value)));
    }
    let Some(found) = Collection::view_any(s, key)? else {
        return Ok(None);
    };
    by_type::of(found.kind).encoding(s, found).map(Some)
}
