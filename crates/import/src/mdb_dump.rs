//! Imports the output of `mdb_dump` (LMDB) and `db_dump` (Berkeley DB): a header, then alternating key and value lines
//! that each start with a space.
//!
//! ```text
//! VERSION=3
//! format=bytevalue         hexadecimal digits; with `print`, text with \xx in it
//! HEADER=END
//!  757365722f31
//!  416461
//! DATA=END
//! ```

use crate::entry::{Entry, OnEntry};
use crate::error::{Cause, Failure, Result};
use crate::input::{Input, MAX_PLAIN_LINE_BYTES, next_line};
use crate::text::hex_decode;

pub(crate) fn read(mut input: Input, on_entry: &mut OnEntry<'_>) -> Result<()> {
    let (mut line, mut number) = (Vec::new(), 0);
    let (mut is_print, mut in_header, mut databases) = (false, true, 0);
    let mut key = None;
    let mut has_data_section = false;
    while next_line(&mut input, &mut line, &mut number, 3 * MAX_PLAIN_LINE_BYTES)? > 0 {
        let text = line.trim_suffix(b"\n");
        let text = text.trim_suffix(b"\r");
        let line_error = |detail: &str| Failure::usage(format!("line {number}: {detail}"));
        if text.contains(&b'\r') {
            return Err(line_error("the lines end in carriage returns")
                .advise("convert them with `tr '\\r' '\\n'`, or dump the database again"));
        }
        // Spaces at the end of a line are data only in the print format.
        let trimmed = text.trim_ascii_end();
        if is_print && trimmed == b"HEADER=END" && trimmed != text {
            return Err(line_error(
                "spaces were added at the ends of the lines, where values may have their own",
            )
            .advise("dump the database again"));
        }
        let is_data = !in_header && text.starts_with(b" ");
        let text = match (is_data, is_print) {
            (true, true) => text,
            (true, false) => &text[..trimmed.len().max(1)],
            (false, _) => trimmed,
        };
        match text {
            b"" => {}
            b"HEADER=END" => {
                in_header = false;
                has_data_section = true;
            }
            b"DATA=END" => {
                if key.is_some() {
                    return Err(line_error("a key without a value"));
                }
                in_header = true;
            }
            b"format=print" => is_print = true,
            b"format=bytevalue" => is_print = false,
            _ if in_header => {
                databases += u32::from(text.starts_with(b"VERSION="));
                if databases > 1 {
                    return Err(line_error(
                        "found a second database: dump each one separately with -s NAME",
                    ));
                }
            }
            _ => {
                let digits = text
                    .strip_prefix(b" ")
                    .ok_or_else(|| line_error("expected a space before the data"))?;
                let bytes = if is_print {
                    decode_print_format(digits)
                } else {
                    hex_decode(digits)
                };
                let bytes = bytes.ok_or_else(|| {
                    line_error("the data does not match the format in the header")
                })?;
                match key.take() {
                    None => key = Some(bytes),
                    Some(key) => on_entry(Ok(Entry::of(key, bytes, 2 * line.len() as u64)))?,
                }
            }
        }
    }
    if !in_header || databases == 0 || !has_data_section {
        let message = "the dump has no DATA=END line: it was cut short";
        return Err(Failure::new(Cause::Corruption, message));
    }
    Ok(())
}

/// Decodes the `print` format, in which `\\` is a backslash and `\xx` is a byte in hexadecimal.
fn decode_print_format(text: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        if byte != b'\\' {
            out.push(byte);
            continue;
        }
        match bytes.next()? {
            b'\\' => out.push(b'\\'),
            high => out.extend(hex_decode(&[high, bytes.next()?])?),
        }
    }
    Some(out)
}
