//! Reads a file or a stream in one of the formats.

use std::path::Path;

use crate::csv;
use crate::deb822::deb822;
use crate::detect;
use crate::document;
use crate::dump;
use crate::entry::{Entry, Expiry, Kind, OnEntry};
use crate::error::Result;
use crate::input::{self, Input, Rewindable};
use crate::line::EntryParser;
use crate::mdb_dump;
use crate::ndjson::ndjson;
use crate::redis::rdb;
use crate::source::ImportFormat;
use crate::tsv;
use crate::value_type::ValueType;

/// The default key field of a deb822 stanza (a record in a Debian control file).
const KEY_FIELD: &str = "Package";

/// Settings that some formats need.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options<'a> {
    /// The field or column that holds the key.
    pub key_field: Option<&'a str>,
    /// The namespace that the entries are imported into.
    pub namespace: &'a str,
    /// The type to which the caller [converts](ValueType::convert) the values.
    pub value_type: ValueType,
    /// Where the input comes from. Input that is read twice is copied, unless this is a regular file.
    pub path: Option<&'a Path>,
}

/// Calls `each` with every entry of `input`. Directories are read with [`crate::files::walk`] or
/// [`crate::legacy::read`] instead, and the files of Redis with [`crate::redis`].
pub fn entries(
    kind: ImportFormat,
    input: Input,
    options: &Options<'_>,
    each: &mut OnEntry<'_>,
) -> Result<()> {
    let (head, input) = input::peek_head(match kind {
        ImportFormat::Dump => input,
        _ => input::text(input)?,
    })?;
    let mut parser = EntryParser::of(options.namespace);
    // Keep the file's first bytes until an entry parses: an earlier error may mean that the format is
    // wrong.
    let mut unparsed_head = Some(head);
    let mut splitter = rdb::Splitter::default();
    let mut on_entry = |entry: Result<Entry>| {
        let entry = match entry {
            Ok(entry) => {
                unparsed_head = None;
                Ok(entry)
            }
            Err(failure) => Err(detect::with_format_hint(
                unparsed_head.take(),
                kind,
                failure,
            )),
        };
        splitter.split(entry, each)
    };
    let key = options.key_field;
    let read = match kind {
        ImportFormat::Deb822 => deb822(input, key.unwrap_or(KEY_FIELD), &mut on_entry),
        ImportFormat::Ndjson => ndjson(input, key, &mut parser, &mut on_entry),
        ImportFormat::Dump => read_dump(input, &mut on_entry),
        ImportFormat::Json => {
            document::read(input, key, options.value_type, &mut parser, &mut on_entry)
        }
        ImportFormat::Csv if options.value_type == ValueType::Json => {
            let data = match options.path {
                Some(path) => Rewindable::new(path, input)?,
                None => Rewindable::copy_of(input)?,
            };
            csv::read_documents(&data, key, &mut on_entry)
        }
        ImportFormat::Csv => csv::read(input, key, &[], &mut on_entry),
        ImportFormat::MdbDump => mdb_dump::read(input, &mut on_entry),
        _ => tsv::lines(input, &mut on_entry),
    };
    let finished = splitter.finish(each);
    let read = read.and(finished);
    if read.is_ok() {
        parser.print_note();
        splitter.omissions.report();
    }
    read.map_err(|failure| detect::with_format_hint(unparsed_head.take(), kind, failure))
}

/// Reads a `firn` dump, verifying its checksums and end marker.
fn read_dump(input: Input, on_entry: &mut OnEntry<'_>) -> Result<()> {
    let mut reader = dump::Reader::new(input)?;
    while let Some(dump::Entry {
        key,
        value,
        is_typed,
        expires_at_ms,
    }) = reader.next()?
    {
        let read = (key.len() + value.len() + 20) as u64;
        on_entry(Ok(Entry {
            key,
            value,
            kind: if is_typed { Kind::Dump } else { Kind::String },
            db: 0,
            deleted: false,
            expiry: expires_at_ms.map(Expiry::AtMs),
            read,
        }))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tsv::lines;

    fn input(text: &[u8]) -> Input {
        Input::new(Box::new(std::io::Cursor::new(text.to_vec())))
    }

    type Parse = fn(Input, &mut OnEntry<'_>) -> Result<()>;

    fn entries(parse: Parse, text: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut all = Vec::new();
        parse(input(text), &mut |entry| {
            entry.map(|entry| all.push((entry.key, entry.value)))
        })?;
        Ok(all)
    }

    fn ndjson(input: Input, on_entry: &mut OnEntry<'_>) -> Result<()> {
        super::ndjson(input, None, &mut EntryParser::of("default"), on_entry)
    }

    fn packages(input: Input, on_entry: &mut OnEntry<'_>) -> Result<()> {
        deb822(input, "Package", on_entry)
    }

    #[test]
    fn stanzas_are_kept_byte_for_byte() {
        let text = b"\n\nPackage: a\nX: 1\n more\n\n \nversion: 2\npackage:b\n\n\nPackage: c";
        let all = entries(packages, text).unwrap();
        assert_eq!(all.len(), 3);
        assert_eq!(
            all[0],
            (b"a".to_vec(), b"Package: a\nX: 1\n more\n".to_vec())
        );
        assert_eq!(all[1], (b"b".to_vec(), b"version: 2\npackage:b\n".to_vec()));
        assert_eq!(all[2], (b"c".to_vec(), b"Package: c".to_vec()));
        assert!(entries(packages, b"").unwrap().is_empty());
        assert!(entries(packages, b"Packages: a\n").is_err());
        assert!(entries(packages, b"X: 1\n Package: folded\n").is_err());
        assert!(entries(packages, b"Package:\n").is_err());
    }

    #[test]
    fn trailers_are_checked() {
        let one = b"{\"key\":\"a\",\"value_b64\":\"/w==\",\"version\":3}\n";
        let with = |rest: &[u8]| entries(ndjson, &[&one[..], rest].concat());
        assert_eq!(with(b"").unwrap(), [(b"a".to_vec(), b"\xff".to_vec())]);
        assert_eq!(with(b"{\"end\":true,\"count\":1}\n").unwrap().len(), 1);
        assert!(with(b"{\"end\":true,\"count\":2}\n").is_err());
        assert!(with(b"{\"end\":true,\"count\":1}\n{\"key\":\"b\",\"value\":\"\"}\n").is_err());
        assert!(with(b"{\"key\":\"b\"}\n").is_err());
        assert!(with(b"nonsense\n").is_err());
    }

    #[test]
    fn an_entry_is_not_mistaken_for_a_trailer() {
        let text = b"{\"key\":\"a\",\"value\":\"1\",\"end\":true,\"count\":7}\n{\"end\":true,\"count\":1}\n";
        let all = entries(ndjson, text).unwrap();
        assert_eq!(all, [(b"a".to_vec(), b"1".to_vec())]);
    }

    #[test]
    fn lines_split_at_the_first_tab() {
        let all = entries(lines, b"a\tb\tc\n\t\n\nlast\tx").unwrap();
        assert_eq!(all[0], (b"a".to_vec(), b"b\tc".to_vec()));
        assert_eq!(all[1], (b"".to_vec(), b"".to_vec()));
        assert_eq!(all[2], (b"last".to_vec(), b"x".to_vec()));
        assert!(entries(lines, b"no tab\n").is_err());
        let pair = |key: &[u8], value: &[u8]| (key.to_vec(), value.to_vec());
        let all = entries(lines, b"a\t1\r\nb\t2\r\r\n\r\nc\t3").unwrap();
        assert_eq!(
            all,
            [pair(b"a", b"1"), pair(b"b", b"2\r"), pair(b"c", b"3")]
        );
        let all = entries(lines, b"a\t1\nb\t2\r\n").unwrap();
        assert_eq!(all, [pair(b"a", b"1"), pair(b"b", b"2\r")]);
    }
}
