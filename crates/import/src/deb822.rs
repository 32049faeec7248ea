//! Debian control files: stanzas of `Field: value` lines.

use firn_engine::options::MAX_VALUE_BYTES;

use crate::entry::{Entry, OnEntry};
use crate::error::{Failure, Result};
use crate::input::{Input, MAX_PLAIN_LINE_BYTES, next_line};

/// Maximum stanza length. It exceeds the value limit, so that a slightly oversized stanza is a skippable error.
const MAX_STANZA_BYTES: usize = MAX_VALUE_BYTES + (1 << 20);

/// Reads stanzas of `Field: value` lines separated by blank lines. The value is the unmodified stanza, with its last
/// newline but without the blank line.
pub(crate) fn deb822(mut input: Input, field: &str, on_entry: &mut OnEntry<'_>) -> Result<()> {
    let (mut line, mut number) = (Vec::new(), 0);
    let mut stanza = Vec::new();
    let mut key: Option<Vec<u8>> = None;
    let (mut first_line, mut blank_bytes) = (1, 0);
    loop {
        let read = next_line(&mut input, &mut line, &mut number, MAX_PLAIN_LINE_BYTES)?;
        let blank = line.trim_ascii().is_empty();
        if !blank {
            if stanza.is_empty() {
                first_line = number;
            }
            if key.is_none() {
                key = field_value(&line, field);
            }
            stanza.extend_from_slice(&line);
            if stanza.len() > MAX_STANZA_BYTES {
                return Err(Failure::usage(format!(
                    "line {first_line}: the stanza is longer than {MAX_STANZA_BYTES} bytes"
                )));
            }
            continue;
        }
        blank_bytes += read as u64;
        if !stanza.is_empty() {
            let value = std::mem::take(&mut stanza);
            let read = value.len() as u64 + std::mem::take(&mut blank_bytes);
            let entry = key.take().filter(|key| !key.is_empty());
            on_entry(match entry {
                Some(key) => Ok(Entry::of(key, value, read)),
                None => Err(Failure::usage(format!(
                    "line {first_line}: a stanza without {field}: select the key field with --key NAME"
                ))),
            })?;
        }
        if read == 0 {
            return Ok(());
        }
    }
}

/// Returns the field's value if `line` is the field `name`. Field names are case-insensitive.
fn field_value(line: &[u8], name: &str) -> Option<Vec<u8>> {
    let (head, rest) = line.split_at_checked(name.len())?;
    let value = rest.strip_prefix(b":")?;
    head.eq_ignore_ascii_case(name.as_bytes())
        .then(|| value.trim_ascii().to_vec())
}
