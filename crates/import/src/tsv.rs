//! Lines of key, tab and value.

use crate::entry::{Entry, OnEntry};
use crate::error::{Failure, Result};
use crate::input::{Input, MAX_PLAIN_LINE_BYTES, next_line};
use crate::messages::note;

/// Reads lines of key, tab and value. The value may contain tabs. If the first line ends in CRLF, CRLF is stripped from
/// all lines.
pub(crate) fn lines(mut input: Input, on_entry: &mut OnEntry<'_>) -> Result<()> {
    let (mut line, mut number) = (Vec::new(), 0);
    let mut end: &[u8] = b"\n";
    loop {
        let read = next_line(&mut input, &mut line, &mut number, MAX_PLAIN_LINE_BYTES)? as u64;
        if read == 0 {
            return Ok(());
        }
        if number == 1 && line.ends_with(b"\r\n") {
            end = b"\r\n";
            note(format_args!(
                "the input has Windows line endings: removing the carriage returns"
            ));
        }
        let text = line.trim_suffix(end);
        let text = text.trim_suffix(b"\n");
        if text.is_empty() {
            continue;
        }
        if number == 1 {
            check_first_line(text)?;
        }
        let tab = text.iter().position(|&byte| byte == b'\t');
        on_entry(match tab {
            Some(at) => {
                let (key, value) = (text[..at].to_vec(), text[at + 1..].to_vec());
                Ok(Entry::of(key, value, read))
            }
            None => Err(Failure::usage(format!(
                "line {number}: no tab between key and value"
            ))),
        })?;
    }
}

/// Rejects files with CR-only line endings, and warns about quoted keys, which suggest CSV.
fn check_first_line(line: &[u8]) -> Result<()> {
    let mut rows = line.split(|&byte| byte == b'\r');
    if rows.next().is_some_and(|row| row.contains(&b'\t')) && rows.any(|row| row.contains(&b'\t')) {
        return Err(Failure::usage(
            "lines end with carriage returns alone: convert them to newlines with `tr '\\r' '\\n' < FILE`",
        ));
    }
    let key = line.split(|&byte| byte == b'\t').next().unwrap_or_default();
    if matches!(key, [b'"', .., b'"']) {
        note(format_args!(
            "the quotes around the keys are stored as part of the keys: if this is CSV, pass --format csv"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_unrecognized_line_endings_is_refused() {
        assert!(check_first_line(b"a\t1\rb\t2").is_err());
        assert!(check_first_line(b"a\t1\r2").is_ok());
        assert!(check_first_line(b"\"a\"\t1").is_ok());
    }
}
