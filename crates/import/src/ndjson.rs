//! Newline-delimited JSON, as `firn export` writes it.

use firn_api::http::{EntryBody, StreamEnd};

use crate::document;
use crate::entry::OnEntry;
use crate::error::{Cause, Failure, Result};
use crate::input::{Input, next_json_line};
use crate::line::EntryParser;
use crate::messages::note;

/// Reads one JSON object per line. If `key` is given, it names the field to use as the key. The count in the optional
/// trailer must match the number of entries.
pub(crate) fn ndjson(
    mut input: Input,
    key: Option<&str>,
    parser: &mut EntryParser<'_>,
    on_entry: &mut OnEntry<'_>,
) -> Result<()> {
    let (mut line, mut number) = (Vec::new(), 0);
    let mut entries = 0;
    let mut has_trailer = false;
    loop {
        let read = next_json_line(&mut input, &mut line, &mut number)?;
        if read == 0 {
            break;
        }
        if line.trim_ascii().is_empty() {
            continue;
        }
        if has_trailer {
            return Err(Failure::usage(format!(
                "line {number}: data after the trailer"
            )));
        }
        let is_row = || key.is_some_and(|name| document::keyed(&line, name).is_ok());
        if let Some(trailer) = trailer(&line).filter(|_| !is_row()) {
            if trailer.count != entries {
                let declared_count = trailer.count;
                let message = format!(
                    "line {number}: the trailer expects {declared_count} entries, but {entries} were found"
                );
                return Err(Failure::new(Cause::Corruption, message));
            }
            if trailer.next_cursor.is_some() {
                note(format_args!(
                    "the input is only one page: its trailer indicates more entries"
                ));
            }
            has_trailer = true;
            continue;
        }
        entries += 1;
        let entry = match key {
            Some(name) => document::keyed(&line, name),
            None => parser.entry(&line),
        };
        on_entry(entry.map_err(|detail| Failure::usage(format!("line {number}: {detail}"))))?;
    }
    if !has_trailer && key.is_none() {
        note(format_args!(
            "the input has no trailer: if it is an export, it may be truncated"
        ));
    }
    Ok(())
}

/// Parses `line` as a trailer. An object with a key is an entry, even if it also has the trailer's fields.
fn trailer(line: &[u8]) -> Option<StreamEnd> {
    let trailer: StreamEnd = serde_json::from_slice(line).ok()?;
    let entry: std::result::Result<EntryBody, _> = serde_json::from_slice(line);
    let keyed = entry.is_ok_and(|entry| entry.key.is_some() || entry.key_b64.is_some());
    (trailer.end && !keyed).then_some(trailer)
}
