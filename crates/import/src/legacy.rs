//! Readers for `firn import` of the data files of the legacy servers whose HTTP dialects FirnDB supports.
//!
//! | Format | Files in the directory | Record format |
//! |---|---|---|
//! | `kv-json` | `sstable.db`, else `wal_*.log` | JSON lines with `key` and `value`; `key:value` lines |
//! | `put-read` | `*.dat` | `seconds;key bytes;value bytes;key;value` and a newline; no value: deleted |
//! | `v1-raw` | `snapshot.*.dat`, `*.log`, `*.compacting` | length u32, then a protobuf message |
//! | `query` | `seg_*.dat` | length u32, blob, CRC-32C of the blob u32 |
//! | `kv-verbs` | `wal-*.wal` | JSON lines with `op`, `k`, `v` |
//!
//! All integers are little-endian. A `query` blob is: key length u32, key, value length u32, deleted u8, value. Files
//! are replayed in the order of the numbers in their names, and the last change of a key wins.
//!
//! A file that ends in the middle of a record has a torn write from a crash: the earlier records are imported and a
//! warning is printed. A zero-filled tail of a binary file is treated the same way.
//!
//! Any other invalid data is reported as corruption. With `--skip-bad`, reading resumes at the next offset
//! where a record passes strict validation (its checksum matches, or all of its lengths and fields are valid).

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use firn_api::lenient_json::{Json, Kind, SyntaxError, Utf8};
use firn_engine::options::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

use crate::error::{Cause, Failure, Result};
use crate::files;
use crate::messages::{note, warn};
use crate::text::count;

/// The legacy server that wrote the files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LegacyFormat {
    /// The `kv-json` server.
    KvJson,
    /// The `put-read` server.
    PutRead,
    /// The `v1-raw` server.
    V1Raw,
    /// The `query` server.
    Query,
    /// The `kv-verbs` server.
    KvVerbs,
}

/// A put, or a delete if `value` is `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key.
    pub key: Vec<u8>,
    /// The new value.
    pub value: Option<Vec<u8>>,
    /// The number of input bytes consumed.
    pub read: u64,
}

/// Maximum size of a binary record: the largest key and value, plus framing.
const MAX_RECORD_BYTES: usize = MAX_VALUE_BYTES + MAX_KEY_BYTES + 4096;
/// Maximum line length: JSON escaping expands each byte of a record to at most six.
const MAX_LINE_BYTES: usize = MAX_RECORD_BYTES * 6;
/// Maximum size of a record to search for after corruption.
const MAX_RESYNC_RECORD_BYTES: usize = 64 << 20;

type Input = BufReader<Box<dyn Read>>;
/// Callback that receives a file's path and either a change or the error for an invalid record.
type OnChange<'a> = dyn FnMut(&Path, Result<Change>) -> Result<()> + 'a;

/// Calls `emit` with every change in `root`, which is a directory or a single file.
pub fn read(legacy_format: LegacyFormat, root: &Path, emit: &mut OnChange<'_>) -> Result<()> {
    let mut paths = Vec::new();
    if files::input_len(root).is_some() {
        paths.push(root.to_path_buf());
    } else {
        let skipped = files::walk(root, &mut |found| {
            paths.push(found.path);
            Ok(())
        })?;
        skipped.print_note();
    }
    match legacy_format {
        LegacyFormat::KvJson => kv_json(&paths, root, emit),
        LegacyFormat::PutRead => matching_files(&paths, "", ".dat", root)?
            .iter()
            .try_for_each(|path| records(path, &semicolon_record, Some(b'\n'), emit)),
        LegacyFormat::V1Raw => v1_raw(&paths, root, emit),
        LegacyFormat::Query => matching_files(&paths, "seg_", ".dat", root)?
            .iter()
            .try_for_each(|path| records(path, &blob, None, emit)),
        LegacyFormat::KvVerbs => matching_files(&paths, "wal-", ".wal", root)?
            .iter()
            .try_for_each(|path| lines(path, LastLine::MayLackNewline, &ops, emit)),
    }
}

/// Returns the files whose names match `head*tail`, sorted by the numbers in their names.
fn matching_files(paths: &[PathBuf], head: &str, tail: &str, root: &Path) -> Result<Vec<PathBuf>> {
    let name = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default();
        name.to_string_lossy().into_owned()
    };
    let mut found: Vec<_> = paths
        .iter()
        .filter(|path| {
            let name = name(path);
            name.starts_with(head) && name.ends_with(tail)
        })
        .cloned()
        .collect();
    if found.is_empty() {
        let location = root.display();
        let message = format!("{location}: no file matches {head}*{tail}");
        return Err(Failure::usage(message));
    }
    found.sort_by_key(|path| (numbers(&name(path)), name(path)));
    Ok(found)
}

/// Extracts the decimal numbers from a file name.
fn numbers(name: &str) -> Vec<u128> {
    name.split(|c: char| !c.is_ascii_digit())
        .filter_map(|digits| digits.parse().ok())
        .collect()
}

/// Warns that a file ends in a torn record at offset `at`.
fn warn_torn(path: &Path, at: u64) {
    let name = path.display();
    warn(format_args!(
        "{name}: skipped the incomplete last record at byte {at}"
    ));
}

/// Returns the next line without its newline, and whether it had one. Returns `None` at end of file.
fn line(input: &mut Input) -> Result<Option<(Vec<u8>, bool)>> {
    let mut line = Vec::new();
    let limit = MAX_LINE_BYTES as u64;
    if input.take(limit).read_until(b'\n', &mut line)? == 0 {
        return Ok(None);
    }
    let has_newline = line.last() == Some(&b'\n');
    if !has_newline && line.len() == MAX_LINE_BYTES {
        let message = format!("a line is longer than {MAX_LINE_BYTES} bytes");
        return Err(Failure::new(Cause::Corruption, message));
    }
    if has_newline {
        line.pop();
    }
    Ok(Some((line, has_newline)))
}

/// How to treat a last line that has no newline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastLine {
    /// Accept the line if it parses.
    MayLackNewline,
    /// Treat the line as torn, because a truncated line would also parse.
    NeedsNewline,
}

type ParseLine<'a> = dyn Fn(&[u8]) -> std::result::Result<Vec<Change>, String> + 'a;

/// Parses every non-blank line and passes the changes to `emit`. Skips a torn last line with a warning.
fn lines(
    path: &Path,
    last: LastLine,
    parse: &ParseLine<'_>,
    emit: &mut OnChange<'_>,
) -> Result<()> {
    let mut input = files::open_input(path)?;
    let (mut at, mut number) = (0, 0_u64);
    let named = |failure: Failure| failure.advise(format!("in {}", path.display()));
    while let Some((line, has_newline)) = line(&mut input).map_err(named)? {
        number += 1;
        let read = line.len() as u64 + u64::from(has_newline);
        if line.trim_ascii().is_empty() {
            at += read;
            continue;
        }
        if !has_newline && last == LastLine::NeedsNewline {
            warn_torn(path, at);
            return Ok(());
        }
        match parse(&line) {
            Ok(changes) => {
                for (i, change) in changes.into_iter().enumerate() {
                    // Count the line's bytes only once, even if it holds several changes.
                    let read = if i == 0 { read } else { 0 };
                    emit(path, Ok(Change { read, ..change }))?;
                }
            }
            Err(_) if !has_newline => {
                warn_torn(path, at);
                return Ok(());
            }
            Err(reason) => {
                let message = format!("line {number}: {reason}");
                emit(path, Err(Failure::new(Cause::Corruption, message)))?;
            }
        }
        at += read;
    }
    Ok(())
}

fn change(key: Vec<u8>, value: Option<Vec<u8>>) -> Change {
    let read = 0;
    Change { key, value, read }
}

/// Reads the `kv-json` table, or the logs if the table is missing or empty.
fn kv_json(paths: &[PathBuf], root: &Path, emit: &mut OnChange<'_>) -> Result<()> {
    let logs = matching_files(paths, "wal_", ".log", root);
    let mut found = false;
    if let Ok(tables) = matching_files(paths, "sstable", ".db", root) {
        for path in &tables {
            lines(
                path,
                LastLine::MayLackNewline,
                &table_line,
                &mut |path, change| {
                    found |= change.is_ok();
                    emit(path, change)
                },
            )?;
        }
        let log_count = logs.as_ref().map_or(0, Vec::len);
        if log_count == 0 {
            return Ok(());
        }
        if found {
            // The table contains everything in the logs, and the log format cannot represent every key.
            note(format_args!(
                "skipped {} wal_*.log files: the table already contains their data",
                count(log_count as u64)
            ));
            return Ok(());
        }
        note(format_args!(
            "the table is empty: reading the wal_*.log files instead"
        ));
    }
    for path in &logs? {
        lines(path, LastLine::NeedsNewline, &colon_line, emit)?;
    }
    Ok(())
}

/// Parses a line such as `{"key":"a","value":"1"}`.
fn table_line(line: &[u8]) -> std::result::Result<Vec<Change>, String> {
    let (mut key, mut value) = (None, None);
    let mut json = Json::new(line, Utf8::EachByte);
    json.object(&mut |json, name| {
        if name.eq_ignore_ascii_case("key") {
            key = json.string_or_kind()?.ok();
        } else if name.eq_ignore_ascii_case("value") {
            value = json.string_or_kind()?.ok();
        } else {
            json.skip()?;
        }
        Ok(())
    })
    .and_then(|()| json.end())
    .map_err(|syntax| syntax.to_string())?;
    let text = |found: Option<String>, name| {
        let found = found.ok_or_else(|| format!("{name} is missing or not a string"));
        found.map(String::into_bytes)
    };
    Ok(vec![change(text(key, "key")?, Some(text(value, "value")?))])
}

/// Parses a `key:value` line.
fn colon_line(line: &[u8]) -> std::result::Result<Vec<Change>, String> {
    let at = line.iter().position(|&b| b == b':');
    let at = at.ok_or("no colon between key and value")?;
    let value = line[at + 1..].to_vec();
    Ok(vec![change(line[..at].to_vec(), Some(value))])
}

/// Parses `{"op":"put","k":"a","v":"1"}`, `{"op":"del","k":"a"}`, or an array of these under `recs`.
fn ops(line: &[u8]) -> std::result::Result<Vec<Change>, String> {
    let mut json = Json::new(line, Utf8::Longest);
    let (mut one, mut many) = (Op::default(), None);
    json.object(&mut |json, name| {
        if name != "recs" || json.kind()? != Kind::Array {
            return one.member(json, &name);
        }
        let mut list = Vec::new();
        json.array(&mut |json| {
            let mut op = Op::default();
            json.object(&mut |json, name| op.member(json, &name))?;
            list.push(op);
            Ok(())
        })?;
        many = Some(list);
        Ok(())
    })
    .and_then(|()| json.end())
    .map_err(|syntax| syntax.to_string())?;
    let all = many.unwrap_or_else(|| vec![one]);
    all.into_iter().map(Op::change).collect()
}

/// A `kv-verbs` record. The short field names (`k`, `v`, index 0) take precedence over the long ones.
#[derive(Debug, Default)]
struct Op {
    op: Option<String>,
    keys: [Option<std::result::Result<String, Kind>>; 2],
    values: [Option<Vec<u8>>; 2],
}

impl Op {
    fn member(&mut self, json: &mut Json<'_>, name: &str) -> std::result::Result<(), SyntaxError> {
        match name {
            "op" => self.op = json.string_or_kind()?.ok(),
            "k" => self.keys[0] = Some(json.string_or_kind()?),
            "key" => self.keys[1] = Some(json.string_or_kind()?),
            "v" => self.values[0] = Some(Self::value(json)?),
            "value" => self.values[1] = Some(Self::value(json)?),
            _ => json.skip()?,
        }
        Ok(())
    }

    /// Reads a value. A non-string value is kept as its original JSON text.
    fn value(json: &mut Json<'_>) -> std::result::Result<Vec<u8>, SyntaxError> {
        if json.kind()? != Kind::String {
            return json.source().map(<[u8]>::to_vec);
        }
        // reason: the value was just checked to be a string.
        Ok(json.string_or_kind()?.unwrap_or_default().into_bytes())
    }

    fn change(self) -> std::result::Result<Change, String> {
        let [short, long] = self.keys;
        let Some(Ok(key)) = short.or(long) else {
            return Err("k is missing or not a string".into());
        };
        let [short, long] = self.values;
        let value = match self.op.as_deref() {
            Some("del" | "delete") => None,
            Some("put") => Some(short.or(long).ok_or("a put without v")?),
            _ => return Err("op is neither put nor del".into()),
        };
        Ok(change(key.into_bytes(), value))
    }
}

/// The result of parsing a record at the start of a buffer.
#[derive(Debug)]
enum Parsed {
    /// A record's length in bytes, and its change. `None` means that the record is skipped.
    Record(usize, Option<Change>),
    /// The parser needs at least this many bytes in total.
    Incomplete(usize),
    Invalid,
}

/// Parses a record. The second argument requests strict validation, for offsets that are not known to be record
/// boundaries.
type ParseRecord<'a> = dyn Fn(&[u8], bool) -> Parsed + 'a;

/// A sliding read buffer over a file.
struct Window {
    input: Input,
    bytes: Vec<u8>,
    /// Number of consumed bytes at the start of `bytes`.
    consumed: usize,
    /// File offset of the first unconsumed byte.
    at: u64,
    at_eof: bool,
}

/// The result of parsing a record in a [`Window`].
enum ParsedRecord {
    Record(usize, Option<Change>),
    /// The file ends before the record does.
    Truncated,
    Invalid,
}

impl Window {
    fn open(path: &Path) -> Result<Self> {
        Ok(Self {
            input: files::open_input(path)?,
            bytes: Vec::new(),
            consumed: 0,
            at: 0,
            at_eof: false,
        })
    }

    fn unconsumed(&self) -> &[u8] {
        &self.bytes[self.consumed..]
    }

    /// Reads until `len` unconsumed bytes are buffered. Returns `false` if the file ends first.
    fn fill(&mut self, len: usize) -> Result<bool> {
        const MIN_READ_BYTES: usize = 256 << 10;
        if self.unconsumed().len() < len && !self.at_eof {
            self.bytes.drain(..self.consumed);
            self.consumed = 0;
            // Grow by at least half, to amortize the cost of moving bytes.
            let have = self.bytes.len();
            let more = (len - have).max(MIN_READ_BYTES).max(have / 2);
            // The buffer grows as data arrives, so a corrupt length cannot cause a large allocation.
            let input = self.input.by_ref();
            let read = input.take(more as u64).read_to_end(&mut self.bytes)?;
            self.at_eof = read < more;
        }
        Ok(self.unconsumed().len() >= len)
    }

    fn consume(&mut self, len: usize) {
        self.consumed += len;
        self.at += len as u64;
    }

    /// Parses the record that starts `from` bytes after the first unconsumed byte.
    fn parse_at(
        &mut self,
        from: usize,
        parse: &ParseRecord<'_>,
        max_len: usize,
        strict: bool,
    ) -> Result<ParsedRecord> {
        loop {
            match parse(self.unconsumed().get(from..).unwrap_or_default(), strict) {
                Parsed::Record(len, change) => return Ok(ParsedRecord::Record(len, change)),
                Parsed::Incomplete(len) if len > max_len => return Ok(ParsedRecord::Invalid),
                Parsed::Incomplete(len) => {
                    if !self.fill(from + len)? {
                        return Ok(ParsedRecord::Truncated);
                    }
                }
                Parsed::Invalid => return Ok(ParsedRecord::Invalid),
            }
        }
    }

    /// Skips to the next valid record, which must follow the byte `terminator` if that is given. Returns whether a
    /// record was found, and whether all skipped bytes were zero.
    fn resync(&mut self, parse: &ParseRecord<'_>, terminator: Option<u8>) -> Result<(bool, bool)> {
        let mut zeros = true;
        loop {
            let Some(&skipped_byte) = self.unconsumed().first() else {
                return Ok((false, zeros));
            };
            zeros &= skipped_byte == 0;
            self.consume(1);
            self.fill(1)?;
            if terminator.is_some_and(|byte| byte != skipped_byte) {
                continue;
            }
            if let ParsedRecord::Record(..) =
                self.parse_at(0, parse, MAX_RESYNC_RECORD_BYTES, true)?
            {
                return Ok((true, zeros));
            }
        }
    }

    /// Returns the offset of a valid record that starts within the next `len` bytes and ends beyond them.
    fn overlap(
        &mut self,
        len: usize,
        parse: &ParseRecord<'_>,
        terminator: Option<u8>,
    ) -> Result<Option<usize>> {
        for from in 1..len {
            if terminator.is_some_and(|byte| self.unconsumed().get(from - 1) != Some(&byte)) {
                continue;
            }
            if let ParsedRecord::Record(found, _) =
                self.parse_at(from, parse, MAX_RESYNC_RECORD_BYTES, true)?
                && from + found > len
            {
                return Ok(Some(from));
            }
        }
        Ok(None)
    }
}

/// Passes the records of a binary file to `emit`. A record truncated by the end of the file is a torn write and is
/// skipped. Other invalid bytes are passed to `emit` as an error, followed by the records after them.
///
/// Each record is held back until the next one is parsed. In formats without checksums, a torn record that the server
/// later appended to can look valid while including the start of the next record.
fn records(
    path: &Path,
    parse: &ParseRecord<'_>,
    terminator: Option<u8>,
    emit: &mut OnChange<'_>,
) -> Result<()> {
    let name = path.display();
    let named = |failure: Failure| failure.advise(format!("in {name}"));
    let damaged = |from: u64, to: u64, suffix: &str| {
        let message =
            format!("{name}: bytes {from} to {to}{suffix} are damaged: no valid record found");
        let advice = "pass --skip-bad to skip them and continue";
        Err(Failure::new(Cause::Corruption, message).advise(advice))
    };
    let emit_pending =
        |window: &mut Window, pending: (usize, Option<Change>), emit: &mut OnChange<'_>| {
            let (len, change) = pending;
            window.consume(len);
            let read = len as u64;
            match change {
                Some(change) => emit(path, Ok(Change { read, ..change })),
                None => Ok(()),
            }
        };
    let mut window = Window::open(path)?;
    let mut pending = None;
    loop {
        let len = pending.as_ref().map_or(0, |(len, _)| *len);
        if !window.fill(len + 1).map_err(named)? {
            return pending.map_or(Ok(()), |pending| emit_pending(&mut window, pending, emit));
        }
        let next_record = window.parse_at(len, parse, MAX_RECORD_BYTES, false);
        let next_record = next_record.map_err(named)?;
        let torn = match &pending {
            Some(_) if !matches!(next_record, ParsedRecord::Record(..)) => {
                window.overlap(len, parse, terminator).map_err(named)?
            }
            _ => None,
        };
        let from = window.at;
        if let Some(torn) = torn {
            window.consume(torn);
            pending = None;
            emit(path, damaged(from, window.at, ""))?;
            continue;
        }
        if let Some(pending) = pending.take() {
            emit_pending(&mut window, pending, emit)?;
        }
        let is_truncated = match next_record {
            ParsedRecord::Record(len, change) => {
                pending = Some((len, change));
                continue;
            }
            ParsedRecord::Truncated => true,
            ParsedRecord::Invalid => false,
        };
        let from = window.at;
        let (found, all_zeros) = window.resync(parse, terminator).map_err(named)?;
        // File systems can leave zeros in a tail that was not written before a power loss.
        if !found && (is_truncated || all_zeros) {
            warn_torn(path, from);
            return Ok(());
        }
        let suffix = if found { "" } else { " (end of file)" };
        emit(path, damaged(from, window.at, suffix))?;
    }
}

/// Parses `1700000000;3;5;key;value` and a newline. Keys and values are length-prefixed, so they may contain any byte.
/// CRLF is accepted for files that were copied in text mode.
fn semicolon_record(bytes: &[u8], _: bool) -> Parsed {
    const MAX_DIGITS: usize = 20;
    let mut at = 0;
    let mut numbers = [0; 3];
    for number in &mut numbers {
        let rest = &bytes[at..];
        let digits = rest.iter().take(MAX_DIGITS + 1);
        let digits = digits.take_while(|b| b.is_ascii_digit()).count();
        match rest.get(digits) {
            None if digits <= MAX_DIGITS => return Parsed::Incomplete(at + digits + 1),
            Some(b';') => {}
            _ => return Parsed::Invalid,
        }
        // reason: ASCII digits are valid UTF-8.
        let text = std::str::from_utf8(&rest[..digits]).unwrap_or_default();
        let Ok(parsed) = text.parse() else {
            return Parsed::Invalid;
        };
        *number = parsed;
        at += digits + 1;
    }
    let [_, key_len, value_len]: [usize; 3] = numbers;
    if key_len > MAX_RECORD_BYTES || value_len > MAX_RECORD_BYTES {
        return Parsed::Invalid;
    }
    let key_end = at + key_len;
    let end = key_end + 1 + value_len;
    match bytes.get(key_end) {
        Some(b';') | None => {}
        Some(_) => return Parsed::Invalid,
    }
    let ending = match (bytes.get(end), bytes.get(end + 1)) {
        (Some(b'\n'), _) => 1,
        (Some(b'\r'), Some(b'\n')) => 2,
        (Some(b'\r'), None) => return Parsed::Incomplete(end + 2),
        (None, _) => return Parsed::Incomplete(end + 1),
        _ => return Parsed::Invalid,
    };
    let value = bytes[key_end + 1..end].to_vec();
    let value = (!value.is_empty()).then_some(value);
    Parsed::Record(
        end + ending,
        Some(change(bytes[at..key_end].to_vec(), value)),
    )
}

/// Reads a little-endian `u32` at offset `at`.
fn length(bytes: &[u8], at: usize) -> Option<usize> {
    let four = bytes.get(at..)?.first_chunk()?;
    Some(u32::from_le_bytes(*four) as usize)
}

/// Parses a `query` record.
fn blob(bytes: &[u8], _: bool) -> Parsed {
    let Some(len) = length(bytes, 0) else {
        return Parsed::Incomplete(4);
    };
    let Some(key_len) = length(bytes, 4) else {
        return Parsed::Incomplete(8);
    };
    // Size of the two length fields and the deletion flag.
    let fixed = 9;
    if len > MAX_RECORD_BYTES || key_len.saturating_add(fixed) > len {
        return Parsed::Invalid;
    }
    let key_end = 8 + key_len;
    let Some(value_len) = length(bytes, key_end) else {
        return Parsed::Incomplete(key_end + 4);
    };
    if key_len.saturating_add(value_len).saturating_add(fixed) != len {
        return Parsed::Invalid;
    }
    let (Some(sum), Some(blob)) = (length(bytes, 4 + len), bytes.get(4..4 + len)) else {
        return Parsed::Incomplete(len + 8);
    };
    if crc32c::crc32c(blob) as usize != sum {
        return Parsed::Invalid;
    }
    let deleted = bytes[key_end + 4] != 0;
    let value = (!deleted).then(|| bytes[key_end + 5..4 + len].to_vec());
    Parsed::Record(len + 8, Some(change(bytes[8..key_end].to_vec(), value)))
}

/// Reads the newest `v1-raw` snapshot, then the log entries that are newer than it.
fn v1_raw(paths: &[PathBuf], root: &Path, emit: &mut OnChange<'_>) -> Result<()> {
    let snapshots = matching_files(paths, "snapshot.", ".dat", root).unwrap_or_default();
    let mut snapshot_id = 0;
    if let Some(newest) = snapshots.last() {
        let name = newest.file_name().unwrap_or_default().to_string_lossy();
        let last = numbers(&name).get(1).copied().unwrap_or(0);
        snapshot_id = u64::try_from(last).unwrap_or(u64::MAX);
        records(newest, &snapshot_entry, None, emit)?;
    }
    // Logs under compaction are older than the active log.
    let mut logs = matching_files(paths, "", ".compacting", root).unwrap_or_default();
    logs.extend(matching_files(paths, "", ".log", root).unwrap_or_default());
    if logs.is_empty() && snapshots.is_empty() {
        let location = root.display();
        let message = format!(
            "{location}: found neither snapshot.*.dat nor *.log; the log of a cluster (log.wal) cannot be imported"
        );
        return Err(Failure::usage(message));
    }
    let parse = |bytes: &[u8], strict| log_entry(bytes, strict, snapshot_id);
    logs.iter()
        .try_for_each(|path| records(path, &parse, None, emit))
}

/// Parses a `v1-raw` snapshot entry.
fn snapshot_entry(bytes: &[u8], strict: bool) -> Parsed {
    message(bytes, &|message| {
        let fields = [u64::MAX, u64::MAX, 1, 2];
        let Message { key, value, .. } = Message::parse(message, fields, strict)?;
        Some(Some(change(key.to_vec(), Some(value.to_vec()))))
    })
}

/// Parses a `v1-raw` log entry. Entries with IDs up to `snapshot_id` are in the snapshot and are skipped.
fn log_entry(bytes: &[u8], strict: bool, snapshot_id: u64) -> Parsed {
    message(bytes, &|message| {
        let entry = Message::parse(message, [1, 2, 3, 4], strict)?;
        let value = match entry.op {
            1 => None,
            2 => Some(entry.value.to_vec()),
            _ => return None,
        };
        let new = entry.id > snapshot_id;
        Some(new.then(|| change(entry.key.to_vec(), value)))
    })
}

/// Parses a length-prefixed message. Length zero is invalid, or a zero-filled region would parse as messages.
fn message(bytes: &[u8], parse: &dyn Fn(&[u8]) -> Option<Option<Change>>) -> Parsed {
    let len = match length(bytes, 0) {
        None => return Parsed::Incomplete(4),
        Some(0) => return Parsed::Invalid,
        Some(len) if len > MAX_RECORD_BYTES => return Parsed::Invalid,
        Some(len) => len,
    };
    let Some(message) = bytes.get(4..4 + len) else {
        return Parsed::Incomplete(4 + len);
    };
    match parse(message) {
        Some(change) => Parsed::Record(4 + len, change),
        None => Parsed::Invalid,
    }
}

/// `LogEntry{uint64 id = 1; OpType op = 2; string key = 3; optional string value = 4}`, where `op`
/// is 1 for a delete and 2 for a put; or `Entry{string key = 1; string value = 2}`.
#[derive(Debug, Default)]
struct Message<'a> {
    id: u64,
    op: u64,
    key: &'a [u8],
    value: &'a [u8],
}

impl<'a> Message<'a> {
    /// `fields` holds the field numbers of id, op, key and value. If `strict` is set, the message must have a non-empty
    /// UTF-8 key and no repeated or unknown fields.
    fn parse(message: &'a [u8], fields: [u64; 4], strict: bool) -> Option<Self> {
        let mut found = Self::default();
        let mut seen = [false; 4];
        let is_valid = protobuf(message, &mut |field, data| {
            let index = fields.iter().position(|&number| number == field);
            match (index, data) {
                (Some(0), Data::Number(number)) => found.id = number,
                (Some(1), Data::Number(number)) => found.op = number,
                (Some(2), Data::Bytes(bytes)) => found.key = bytes,
                (Some(3), Data::Bytes(bytes)) => found.value = bytes,
                _ => return !strict,
            }
            let seen = index.and_then(|at| seen.get_mut(at));
            !seen.is_some_and(|seen| std::mem::replace(seen, true) && strict)
        });
        let keyed = !found.key.is_empty() && std::str::from_utf8(found.key).is_ok();
        (is_valid && (keyed || !strict)).then_some(found)
    }
}

/// The data of a protobuf field.
enum Data<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Calls `each` with every field of a message. Returns `false` if the message is malformed or `each` returns `false`.
fn protobuf<'a>(mut rest: &'a [u8], each: &mut dyn FnMut(u64, Data<'a>) -> bool) -> bool {
    while !rest.is_empty() {
        let Some(tag) = varint(&mut rest) else {
            return false;
        };
        let skip = |len: usize, rest: &mut &'a [u8]| {
            let (head, tail) = rest.split_at_checked(len)?;
            *rest = tail;
            Some(head)
        };
        let taken = match tag & 7 {
            0 => varint(&mut rest).map(Data::Number),
            1 => skip(8, &mut rest).map(Data::Bytes),
            2 => varint(&mut rest)
                .and_then(|len| usize::try_from(len).ok())
                .and_then(|len| skip(len, &mut rest))
                .map(Data::Bytes),
            5 => skip(4, &mut rest).map(Data::Bytes),
            _ => None,
        };
        let is_valid = taken.is_some_and(|data| each(tag >> 3, data));
        if !is_valid {
            return false;
        }
    }
    true
}

fn varint(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, tail) = rest.split_first()?;
        *rest = tail;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "the tests write files")]
    use proptest::prelude::*;

    use super::*;

    type Pair = (String, Option<String>);

    fn changes(legacy_format: LegacyFormat, files: &[(&str, &[u8])]) -> Result<Vec<Pair>> {
        let (all, errors) = salvaged(legacy_format, files);
        match errors.into_iter().next() {
            None => Ok(all),
            Some(error) => Err(error),
        }
    }

    /// Returns the changes and the errors of an import with `--skip-bad`.
    fn salvaged(legacy_format: LegacyFormat, files: &[(&str, &[u8])]) -> (Vec<Pair>, Vec<Failure>) {
        let dir = tempfile::tempdir().unwrap();
        for (name, bytes) in files {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, bytes).unwrap();
        }
        let (mut all, mut errors) = (Vec::new(), Vec::new());
        let read = read(legacy_format, dir.path(), &mut |_, change| {
            match change {
                Ok(change) => {
                    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
                    all.push((text(change.key), change.value.map(text)));
                }
                Err(failure) => errors.push(failure),
            }
            Ok(())
        });
        errors.extend(read.err());
        (all, errors)
    }

    fn pair(key: &str, value: &str) -> Pair {
        (key.into(), Some(value.into()))
    }

    fn deletion(key: &str) -> Pair {
        (key.into(), None)
    }

    #[test]
    fn kv_json_tables_and_logs_are_read() {
        let table =
            b"{\"key\":\"a:b\",\"value\":\"1\\n2\"}\n{\"key\":\"a\",\"value\":\"<\"}\n{\"ke";
        let log = b"a:1\nb:2:3\n";
        let files: &[(&str, &[u8])] = &[("sstable.db", table), ("wal/wal_1.log", log)];
        let found = changes(LegacyFormat::KvJson, files).unwrap();
        assert_eq!(found, [pair("a:b", "1\n2"), pair("a", "<")]);
        let files: &[(&str, &[u8])] = &[("wal/wal_17.log", b"a:9\n"), ("wal/wal_1.log", log)];
        let found = changes(LegacyFormat::KvJson, files).unwrap();
        assert_eq!(found, [pair("a", "1"), pair("b", "2:3"), pair("a", "9")]);
        assert!(changes(LegacyFormat::KvJson, &[("x", b"")]).is_err());
        assert!(changes(LegacyFormat::KvJson, &[("sstable.db", b"nonsense\n{}\n")]).is_err());
    }

    #[test]
    fn put_read_lines_are_split_by_their_lengths() {
        let one = b"1700000000;3;5;a;b;v;\n;1\n1700000001;1;0;x;\n";
        let files: &[(&str, &[u8])] = &[
            (
                "1700000009.dat",
                b"1700000009;1;2;x;hi\n1700000010;1;9;y;cut",
            ),
            ("999999999.dat", one),
        ];
        let found = changes(LegacyFormat::PutRead, files).unwrap();
        assert_eq!(
            found,
            [pair("a;b", "v;\n;1"), deletion("x"), pair("x", "hi")]
        );
    }

    fn message(fields: &[(u8, &[u8])]) -> Vec<u8> {
        let mut out = Vec::new();
        for (tag, data) in fields {
            out.push(*tag);
            if tag & 7 == 2 {
                out.push(u8::try_from(data.len()).unwrap());
            }
            out.extend_from_slice(data);
        }
        let len = u32::try_from(out.len()).unwrap();
        [len.to_le_bytes().to_vec(), out].concat()
    }

    #[test]
    fn v1_raw_snapshots_and_logs_are_read() {
        let put = |id: u8, key: &[u8], value: &[u8]| {
            message(&[(8, &[id]), (16, &[2]), (0x1a, key), (0x22, value)])
        };
        let del = |id: u8, key: &[u8]| message(&[(8, &[id]), (16, &[1]), (0x1a, key)]);
        let entry = |key: &[u8], value: &[u8]| message(&[(10, key), (18, value)]);
        let snapshot = [entry(b"a", b"1"), entry(b"b", b"2")].concat();
        let before = put(5, b"a", b"old");
        let compacting = put(6, b"c", b"3");
        let mut log = [put(7, b"a", b"4"), del(8, b"b")].concat();
        log.extend_from_slice(&put(9, b"torn", b"x")[..7]);
        let files: &[(&str, &[u8])] = &[
            ("snapshots/snapshot.1700000000000000001.5.dat", &snapshot),
            ("snapshots/snapshot.1600000000000000001.2.dat", &before),
            (
                "wal/kv.log.compacting",
                &[before.clone(), compacting].concat(),
            ),
            ("wal/kv.log", &log),
        ];
        let found = changes(LegacyFormat::V1Raw, files).unwrap();
        let expected = [
            pair("a", "1"),
            pair("b", "2"),
            pair("c", "3"),
            pair("a", "4"),
            deletion("b"),
        ];
        assert_eq!(found, expected);
        assert!(changes(LegacyFormat::V1Raw, &[("log.wal", b"x")]).is_err());
    }

    fn record(key: &[u8], value: &[u8], deleted: bool) -> Vec<u8> {
        let len = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap().to_le_bytes();
        let blob = [&len(key)[..], key, &len(value), &[u8::from(deleted)], value].concat();
        let sum = crc32c::crc32c(&blob).to_le_bytes();
        [&len(&blob)[..], &blob, &sum].concat()
    }

    #[test]
    fn query_segments_are_validated() {
        let first = [record(b"a", b"1", false), record(b"b", b"2", false)].concat();
        let mut second = [record(b"a", b"", true), record(b"c", b"3", false)].concat();
        let files: &[(&str, &[u8])] = &[("seg_10.dat", &second), ("seg_9.dat", &first)];
        let found = changes(LegacyFormat::Query, files).unwrap();
        let expected = [
            pair("a", "1"),
            pair("b", "2"),
            deletion("a"),
            pair("c", "3"),
        ];
        assert_eq!(found, expected);
        // A flipped bit is an error, even in the last record.
        let last = second.len() - 6;
        second[last] ^= 1;
        let (found, errors) = salvaged(LegacyFormat::Query, &[("seg_10.dat", &second)]);
        assert_eq!((found, errors.len()), (vec![deletion("a")], 1));
    }

    /// Corruption in the middle of a file is reported, and the later records are still read.
    #[test]
    fn damage_in_the_middle_is_an_error() {
        let put =
            |id: u8, key: &[u8]| message(&[(8, &[id]), (16, &[2]), (0x1a, key), (0x22, b"value")]);
        let entry = |key: &[u8]| message(&[(10, key), (18, b"value")]);
        let line = |key: &str| format!("1700000000;{};5;{key};value\n", key.len()).into_bytes();
        let logs = [put(1, b"a"), put(2, b"b"), put(3, b"c")];
        let tables = [entry(b"a"), entry(b"b"), entry(b"c")];
        let lines = [line("a"), line("b"), line("c")];
        let blobs = ["a", "b", "c"].map(|key| record(key.as_bytes(), b"value", false));
        let all_pairs = [pair("a", "value"), pair("b", "value"), pair("c", "value")];
        for (legacy_format, name, records) in [
            (LegacyFormat::V1Raw, "kv.log", logs),
            (LegacyFormat::V1Raw, "snapshot.1.0.dat", tables),
            (LegacyFormat::PutRead, "1.dat", lines),
            (LegacyFormat::Query, "seg_1.dat", blobs),
        ] {
            let [first, middle, last] = &records;
            assert_eq!(
                changes(legacy_format, &[(name, &records.concat())]).unwrap(),
                all_pairs
            );
            // A torn record, followed by records written after a restart. For `put-read`, cut after the timestamp: a
            // partial timestamp would merge with the next one into a valid number.
            let min_len = if legacy_format == LegacyFormat::PutRead {
                11
            } else {
                1
            };
            for len in min_len..middle.len() {
                let bytes = [first, &middle[..len], last].concat();
                let (found, errors) = salvaged(legacy_format, &[(name, &bytes)]);
                assert_eq!(errors.len(), 1, "{legacy_format:?} {len}");
                let exit = format!("{:?}", errors[0]);
                assert!(exit.contains("Corruption") && exit.contains(name), "{exit}");
                assert_eq!(found[0], all_pairs[0], "{legacy_format:?} {len}");
                // For `put-read`, the next record is lost because it does not follow a newline.
                if legacy_format != LegacyFormat::PutRead {
                    assert_eq!(found.last(), all_pairs.last(), "{legacy_format:?} {len}");
                }
            }
            // A length field that is too large.
            let mut bytes = records.concat();
            let location = first.len()
                + if legacy_format == LegacyFormat::PutRead {
                    11
                } else {
                    0
                };
            bytes[location] = if legacy_format == LegacyFormat::PutRead {
                b'9'
            } else {
                0xff
            };
            let (found, errors) = salvaged(legacy_format, &[(name, &bytes)]);
            assert_eq!(errors.len(), 1, "{legacy_format:?}");
            assert_eq!(
                found,
                [all_pairs[0].clone(), all_pairs[2].clone()],
                "{legacy_format:?}"
            );
            // A truncated or zero-filled tail is not corruption.
            let cut = [first, &middle[..middle.len() - 1]].concat();
            assert_eq!(
                changes(legacy_format, &[(name, &cut)]).unwrap(),
                all_pairs[..1]
            );
            let zeros = [first.clone(), vec![0; 300]].concat();
            assert_eq!(
                changes(legacy_format, &[(name, &zeros)]).unwrap(),
                all_pairs[..1]
            );
            let garbage = [first.clone(), vec![0x5a; 300]].concat();
            assert_eq!(salvaged(legacy_format, &[(name, &garbage)]).1.len(), 1);
        }
    }

    #[test]
    fn put_read_accepts_common_line_endings() {
        let file = b"1700000000;1;2;a;hi\r\n1700000001;1;3;b;hi\r\n1700000002;1;1;c;x\r\n";
        let found = changes(LegacyFormat::PutRead, &[("1.dat", file)]).unwrap();
        assert_eq!(found[0], pair("a", "hi"));
        assert_eq!(found[2], pair("c", "x"));
        // The length field makes this carriage return part of the value.
        assert_eq!(found[1], pair("b", "hi\r"));
    }

    #[test]
    fn put_read_handles_extreme_lengths() {
        for less in 0..40 {
            let number = usize::MAX - less;
            for line in [format!("1;{number};0;a;\n"), format!("1;1;{number};a;\n")] {
                let found = semicolon_record(line.as_bytes(), true);
                assert!(matches!(found, Parsed::Invalid), "{line} {found:?}");
            }
        }
    }

    #[test]
    fn kv_verbs_json_is_parsed_like_the_dialect() {
        let deep = [vec![b'['; 190], vec![b']'; 190]].concat();
        let deep = String::from_utf8(deep).unwrap();
        let log = format!(
            "{{\"op\":\"put\",\"k\":\"a\",\"v\":\"\\ud83dx\"}}\n\
             {{\"op\":\"put\",\"k\":\"\\udc00\",\"v\": 1.0e400 }}\n\
             {{\"op\":\"put\",\"k\":\"o\",\"v\":{{\"b\":1, \"a\":12345678901234567890123}}}}\n\
             {{\"op\":\"put\",\"k\":\"d\",\"v\":{deep}}}\n"
        );
        let found = changes(LegacyFormat::KvVerbs, &[("wal-1.wal", log.as_bytes())]).unwrap();
        let expected = [
            pair("a", "\u{fffd}x"),
            pair("\u{fffd}", "1.0e400"),
            pair("o", "{\"b\":1, \"a\":12345678901234567890123}"),
            pair("d", &deep),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn a_torn_log_line_is_not_imported() {
        let found = changes(LegacyFormat::KvJson, &[("wal_1.log", b"a:1\nb:23")]).unwrap();
        assert_eq!(found, [pair("a", "1")]);
    }

    #[test]
    fn an_empty_table_falls_back_to_the_logs() {
        let files: &[(&str, &[u8])] = &[("sstable.db", b"\n"), ("wal/wal_1.log", b"a:1\n")];
        assert_eq!(
            changes(LegacyFormat::KvJson, files).unwrap(),
            [pair("a", "1")]
        );
        let empty = changes(LegacyFormat::KvJson, &[("sstable.db", b"")]).unwrap();
        assert_eq!(empty, []);
    }

    #[test]
    fn kv_verbs_logs_are_read() {
        let log = b"{\"op\":\"put\",\"k\":\"a\",\"v\":\"1\",\"ts\":1}\n{\"op\":\"put\",\"k\":\"n\",\"v\":{\"x\":5}}\n\
{\"op\":\"del\",\"k\":\"a\",\"ts\":2}\n{\"recs\":[{\"op\":\"put\",\"k\":\"b\",\"v\":\"2\"},{\"op\":\"del\",\"k\":\"c\"}]}\n{\"op\":";
        let found = changes(LegacyFormat::KvVerbs, &[("wal/wal-1.wal", log)]).unwrap();
        let expected = [
            pair("a", "1"),
            pair("n", "{\"x\":5}"),
            deletion("a"),
            pair("b", "2"),
            deletion("c"),
        ];
        assert_eq!(found, expected);
        assert!(
            changes(
                LegacyFormat::KvVerbs,
                &[("wal-1.wal", b"{\"op\":\"x\",\"k\":\"a\"}\n")]
            )
            .is_err()
        );
    }

    /// Generates input that reaches deeper into the parsers than random bytes: small numbers, digits and separators.
    fn plausible_bytes() -> impl Strategy<Value = Vec<u8>> {
        let byte = prop_oneof![
            0..12_u8,
            proptest::sample::select(&b"0123;\n\r\x10\x1a\x22"[..]),
            any::<u8>(),
        ];
        proptest::collection::vec(byte, 0..80)
    }

    proptest! {
        /// A record fits in its input, and `Incomplete` asks for more than the input holds, so reading always
        /// terminates.
        #[test]
        fn record_parsers_always_advance(bytes in plausible_bytes(), strict: bool) {
            let log = |bytes: &[u8], strict| log_entry(bytes, strict, 1);
            let all: [&ParseRecord<'_>; 4] = [&semicolon_record, &blob, &snapshot_entry, &log];
            for parse in all {
                match parse(&bytes, strict) {
                    Parsed::Record(len, _) => prop_assert!((1..=bytes.len()).contains(&len)),
                    Parsed::Incomplete(len) => prop_assert!(len > bytes.len()),
                    Parsed::Invalid => {}
                }
            }
        }

        #[test]
        fn parsing_json_lines_terminates(bytes in plausible_bytes()) {
            let _ = (ops(&bytes), table_line(&bytes), colon_line(&bytes));
        }
    }

    #[test]
    fn parsing_truncated_or_corrupt_files_terminates() {
        let files = [
            (
                LegacyFormat::PutRead,
                "1.dat",
                b"1;1;2;a;hi\n2;1;0;a;\n".to_vec(),
            ),
            (
                LegacyFormat::Query,
                "seg_1.dat",
                record(b"key", b"value", false),
            ),
            (
                LegacyFormat::V1Raw,
                "x.log",
                message(&[(8, &[1]), (16, &[2]), (0x1a, b"k")]),
            ),
            (
                LegacyFormat::KvVerbs,
                "wal-1.wal",
                b"{\"op\":\"put\",\"k\":\"a\",\"v\":\"1\"}\n".to_vec(),
            ),
            (
                LegacyFormat::KvJson,
                "sstable.db",
                b"{\"key\":\"a\",\"value\":\"1\"}\n".to_vec(),
            ),
        ];
        let dir = tempfile::tempdir().unwrap();
        for (legacy_format, name, bytes) in files {
            let path = dir.path().join(name);
            for at in 0..bytes.len() {
                for change in [0, 0x01, 0x80, 0xff] {
                    let mut copy = bytes.clone();
                    match change {
                        0 => copy.truncate(at),
                        bits => copy[at] ^= bits,
                    }
                    std::fs::write(&path, copy).unwrap();
                    let _ = read(legacy_format, &path, &mut |_, _| Ok(()));
                }
            }
        }
    }
}
