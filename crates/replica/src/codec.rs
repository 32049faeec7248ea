//! Encoding helpers shared by all formats of this crate.
//!
//! Integers are little-endian or varints, as in [`firn_io::codec`]. A byte string is a varint length followed by the
//! bytes. An optional value is the byte 0, or the byte 1 followed by the value.
//!
//! Decoders must be safe on arbitrary input: they never allocate based on a count before reading the counted items, and
//! trailing bytes are an error. Every stored or sent structure starts with a version, and unknown versions are
//! rejected.

use firn_io::codec::{Reader, put_u8};

/// An error from decoding malformed bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("malformed {what}: {detail}")]
pub struct DecodeError {
    /// The kind of structure that was being decoded.
    pub what: &'static str,
    /// What is wrong with the input.
    pub detail: &'static str,
}

impl std::error::Error for DecodeError {}

/// Decodes `bytes` with `get`. Fails unless `get` consumes all of them.
pub(crate) fn decode_all<'a, T>(
    what: &'static str,
    bytes: &'a [u8],
    get: impl FnOnce(&mut Reader<'a>) -> Option<T>,
) -> Result<T, DecodeError> {
    let error = |detail| DecodeError { what, detail };
    let mut reader = Reader::new(bytes);
    let value = get(&mut reader).ok_or(error("a field is truncated or invalid"))?;
    if !reader.is_empty() {
        return Err(error("trailing bytes"));
    }
    Ok(value)
}

pub(crate) fn put_option<T>(
    out: &mut Vec<u8>,
    value: Option<&T>,
    put: impl FnOnce(&mut Vec<u8>, &T),
) {
    put_u8(out, u8::from(value.is_some()));
    if let Some(value) = value {
        put(out, value);
    }
}

/// Decodes an optional value. Returns `None` if the input is malformed and `Some(None)` if the value is absent.
pub(crate) fn get_option<'a, T>(
    r: &mut Reader<'a>,
    get: impl FnOnce(&mut Reader<'a>) -> Option<T>,
) -> Option<Option<T>> {
    match r.u8()? {
        0 => Some(None),
        1 => get(r).map(Some),
        _ => None,
    }
}

pub(crate) fn put_bool(out: &mut Vec<u8>, value: bool) {
    put_u8(out, u8::from(value));
}

pub(crate) fn get_bool(r: &mut Reader<'_>) -> Option<bool> {
    match r.u8()? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}
