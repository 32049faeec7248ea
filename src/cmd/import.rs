//! `firn import`: imports entries from a file, a directory or stdin.
//!
//! A format reader yields entries one at a time, and the importer writes them in batches. Memory use is therefore
//! bounded by one batch and one entry. An interrupted import can resume with `--skip`, and repeating an import gives
//! the same result.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use firn_api::http::{EntryBody, StreamEnd};
use firn_engine::options::{MAX_KEY_BYTES, MAX_VALUE_BYTES};

use crate::exit::{Exit, Failure, Result};
use crate::flags::{ImportArgs, Source};
use crate::input::{self, Input};
use crate::output::note;
use crate::progress::Progress;
use crate::store::{Access, Batch, Expiry, Op, Store};
use crate::text::{count, escape};
use crate::{dump, foreign, host};

use self::line::Lines;

mod document;
mod line;
mod look;
mod pages;
mod rdb;
mod table;

/// Maximum line length: the largest key and value at six bytes per JSON-escaped byte, plus framing.
const MAX_LINE_BYTES: usize = (MAX_KEY_BYTES + MAX_VALUE_BYTES) * 6 + 4096;
/// Maximum stanza length. It exceeds the value limit, so that a slightly oversized stanza is a skippable error.
const MAX_STANZA_BYTES: usize = MAX_VALUE_BYTES + (1 << 20);
/// Maximum number of keys tracked for duplicate detection. Duplicates are no longer counted after that.
const MAX_TRACKED_KEYS: usize = 4 << 20;
/// Maximum number of operations per batch.
const MAX_BATCH_OPS: usize = 4096;
/// The default key field of a stanza.
const KEY_FIELD: &str = "Package";

/// An input entry. `read` is the number of input bytes consumed.
struct Entry {
    key: Vec<u8>,
    value: Vec<u8>,
    /// Whether `value` is the `DUMP` payload of a hash, list or other non-string type.
    is_typed: bool,
    /// Whether the entry deletes its key.
    deleted: bool,
    expiry: Option<Expiry>,
    read: u64,
}

impl Entry {
    /// A string entry without expiry.
    fn of(key: Vec<u8>, value: Vec<u8>, read: u64) -> Self {
        Self {
            key,
            value,
            is_typed: false,
            deleted: false,
            expiry: None,
            read,
        }
    }
}

pub(crate) fn run(args: &ImportArgs) -> Result<()> {
    let kind = match args.from {
        Some(kind) => kind,
        None => look::kind_of(&args.path)?,
    };
    let of_directory = kind == Source::Dir || kind.system().is_some();
    let refused = if of_directory && args.path == Path::new("-") {
        "this format cannot be read from stdin: pass a directory"
    } else if args.repeat.is_some() && kind != Source::Dir {
        "--repeat requires --format dir"
    } else if args.key_field.is_some() && !kind.has_fields() {
        "--key requires --format csv, json, ndjson or deb822"
    } else if args.db.is_some() && kind != Source::Rdb {
        "--db requires --format rdb"
    } else {
        let mut importer = Importer::open(args, kind)?;
        return match importer.feed() {
            Ok(()) => importer.finish(),
            Err(failure) => importer.stop(failure),
        };
    };
    Err(Failure::usage(refused))
}

/// The import's progress, shared with the signal handler.
#[derive(Debug, Default)]
struct ResumePoint {
    /// Entries stored by this import.
    stored: AtomicU64,
    /// Number of leading input entries that are stored or skipped. This is the `--skip` value for resuming.
    done: AtomicU64,
}

impl ResumePoint {
    fn note(&self) {
        let done = self.done.load(Ordering::Acquire);
        note(format_args!(
            "{} entries are stored; to resume, pass --skip {done}",
            count(self.stored.load(Ordering::Acquire))
        ));
    }
}

/// Collects entries into batches and writes them.
struct Importer<'a> {
    args: &'a ImportArgs,
    kind: Source,
    store: Option<Store>,
    /// Pending operations, each with the number of its entry in the input.
    batch: Vec<(u64, Op)>,
    batch_bytes: usize,
    progress: Progress,
    /// Bytes of input read.
    position: u64,
    /// Number of input entries processed so far: batched, stored or skipped.
    processed: u64,
    reached: Arc<ResumePoint>,
    /// Set after a failed write. No further writes are attempted.
    failed: bool,
    bad: u64,
    duplicates: u64,
    first_duplicate: Option<Vec<u8>>,
    seen: HashSet<u64>,
    hasher: RandomState,
}

impl<'a> Importer<'a> {
    fn open(args: &'a ImportArgs, kind: Source) -> Result<Self> {
        let store = if args.dry_run {
            None
        } else {
            Some(Store::open(&args.store, Access::Create)?)
        };
        let total = (kind != Source::Dir)
            .then(|| input::len(&args.path))
            .flatten();
        let progress = Progress::new("import", total);
        let reached = Arc::new(ResumePoint::default());
        if store.is_some() {
            let (shown, reached) = (progress.shown(), Arc::clone(&reached));
            host::on_end(move || {
                shown.finish_and_clear();
                reached.note();
            })?;
        }
        Ok(Self {
            args,
            kind,
            store,
            batch: Vec::new(),
            batch_bytes: 0,
            progress,
            position: 0,
            processed: 0,
            reached,
            failed: false,
            bad: 0,
            duplicates: 0,
            first_duplicate: None,
            seen: HashSet::new(),
            hasher: RandomState::new(),
        })
    }

    /// Reads and processes the whole input.
    fn feed(&mut self) -> Result<()> {
        let args = self.args;
        let prefix = args.prefix.as_bytes();
        match (self.kind, self.kind.system()) {
            (Source::Dir, _) => self.dir(&args.path, prefix, args.repeat.unwrap_or(1)),
            (_, Some(system)) => foreign::read(system, &args.path, &mut |path, change| {
                let entry = change.map(|change| {
                    let (key, deleted) = ([prefix, &change.key].concat(), change.value.is_none());
                    let value = change.value.unwrap_or_default();
                    Entry {
                        deleted,
                        ..Entry::of(key, value, change.read)
                    }
                });
                self.take(Some(path), entry)
            }),
            (kind, None) => {
                let (head, input) = input::look(match kind {
                    Source::Dump | Source::Rdb => input::open(&args.path)?,
                    _ => input::open_text(&args.path)?,
                })?;
                let mut lines = Lines::of(&args.store.ns);
                // Keep the file's first bytes until an entry parses: an earlier error may mean that the format is
                // wrong.
                let mut first = Some(head);
                let mut give = |entry: Result<Entry>| {
                    let entry = match entry {
                        Ok(entry) => {
                            first = None;
                            Ok(Entry {
                                key: [prefix, &entry.key].concat(),
                                ..entry
                            })
                        }
                        Err(failure) => Err(look::instead(first.take(), kind, failure)),
                    };
                    self.take(None, entry)
                };
                let key = args.key_field.as_deref();
                let read = match kind {
                    Source::Deb822 => deb822(input, key.unwrap_or(KEY_FIELD), &mut give),
                    Source::Ndjson => ndjson(input, key, &mut lines, &mut give),
                    Source::Dump => dumped(input, &mut give),
                    Source::Json => document::read(input, key, &mut lines, &mut give),
                    Source::Csv => table::read(input, key, &mut give),
                    Source::MdbDump => pages::read(input, &mut give),
                    Source::Rdb => rdb::read(input, args.db.unwrap_or(0), &mut give),
                    _ => self::lines(input, &mut give),
                };
                if read.is_ok() {
                    lines.note();
                }
                read.map_err(|failure| look::instead(first.take(), kind, failure))
            }
        }
    }

    /// Processes one entry or parse error. `path` names the source file if the input has several.
    fn take(&mut self, path: Option<&Path>, entry: Result<Entry>) -> Result<()> {
        if self.processed < self.args.skip {
            self.processed += 1;
            self.position += entry.map_or(0, |entry| entry.read);
            self.reached.done.store(self.processed, Ordering::Release);
            return Ok(());
        }
        let entry = match entry.and_then(within_limits) {
            Ok(entry) => entry,
            Err(failure) => {
                let failure = match path {
                    Some(path) => failure.advise_at_least(|| format!("in {}", path.display())),
                    None => failure,
                };
                return self.skip_bad_entry(failure);
            }
        };
        self.position += entry.read;
        let bytes = entry.key.len() + entry.value.len();
        if self.seen.len() < MAX_TRACKED_KEYS && !self.seen.insert(self.hasher.hash_one(&entry.key))
        {
            self.duplicates += 1;
            self.first_duplicate
                .get_or_insert_with(|| entry.key.clone());
        }
        if self.batch_bytes + bytes > self.args.batch_size || self.batch.len() >= MAX_BATCH_OPS {
            self.flush()?;
        }
        self.processed += 1;
        self.batch_bytes += bytes;
        let Entry {
            key,
            value,
            is_typed,
            deleted,
            expiry,
            ..
        } = entry;
        let op = if deleted {
            Op::Delete { key }
        } else if is_typed {
            let payload = value;
            Op::Restore {
                key,
                payload,
                expiry,
            }
        } else {
            Op::Put { key, value, expiry }
        };
        self.batch.push((self.processed, op));
        self.progress.advance(1, bytes as u64, self.position);
        Ok(())
    }

    /// Reports and skips a bad entry with `--skip-bad`. Otherwise returns the failure.
    fn skip_bad_entry(&mut self, failure: Failure) -> Result<()> {
        if !self.args.skip_bad {
            return Err(failure);
        }
        self.processed += 1;
        self.bad += 1;
        failure.report();
        Ok(())
    }

    /// Writes the pending batch. On success, all entries processed so far count as done.
    fn flush(&mut self) -> Result<()> {
        let (numbers, ops): (Vec<_>, Vec<_>) = std::mem::take(&mut self.batch).into_iter().unzip();
        self.batch_bytes = 0;
        let outcome = match numbers.is_empty() {
            true => Ok(()),
            false => self.write(numbers, ops),
        };
        if outcome.is_ok() {
            self.reached.done.store(self.processed, Ordering::Release);
        }
        self.failed |= outcome.is_err();
        outcome
    }

    /// Writes operations as one batch, or one by one if the server rejects the batch as too large.
    fn write(&mut self, numbers: Vec<u64>, ops: Vec<Op>) -> Result<()> {
        let mut alone = ops;
        if alone.len() > 1 {
            // Only a server can reject a batch of this size, so only then keep a copy for the retry.
            let again = matches!(self.store, Some(Store::Remote(_))).then(|| alone.clone());
            match (self.write_at_once(alone), again) {
                (Ok(()), _) => return Ok(()),
                (Err(failure), Some(ops)) if failure.is_too_large() => alone = ops,
                (Err(failure), _) => return Err(failure),
            }
        }
        for (number, op) in numbers.into_iter().zip(alone) {
            let (Op::Put { key, .. }
            | Op::Delete { key }
            | Op::DeleteRange { start: key, .. }
            | Op::Restore { key, .. }) = &op;
            let key = key.get(..64).unwrap_or(key).to_vec();
            if let Err(failure) = self.write_at_once(vec![op]) {
                let failure = failure.advise_at_least(|| format!("the key is {}", escape(&key)));
                if !failure.is_too_large() || !self.args.skip_bad {
                    return Err(failure);
                }
                failure.report();
                self.bad += 1;
                self.progress.entries = self.progress.entries.saturating_sub(1);
            }
            self.reached.done.store(number, Ordering::Release);
        }
        Ok(())
    }

    fn write_at_once(&self, ops: Vec<Op>) -> Result<()> {
        let Some(store) = &self.store else {
            return Ok(());
        };
        let write = |ops: &mut Vec<Op>| -> Result<()> {
            let (requires, ops) = (Vec::new(), std::mem::take(ops));
            let number = ops.len() as u64;
            if number > 0 {
                store.write(Batch { requires, ops }, self.args.durability.durability)?;
                self.reached.stored.fetch_add(number, Ordering::AcqRel);
            }
            Ok(())
        };
        let mut plain = Vec::new();
        for op in ops {
            match op {
                Op::Restore {
                    key,
                    payload,
                    expiry,
                } => {
                    write(&mut plain)?;
                    store.restore(&key, &payload, expiry)?;
                    self.reached.stored.fetch_add(1, Ordering::AcqRel);
                }
                op => plain.push(op),
            }
        }
        write(&mut plain)
    }

    /// Ends the import after an error: stores the pending entries and prints how to resume.
    fn stop(mut self, mut failure: Failure) -> Result<()> {
        if !self.failed
            && let Err(second) = self.flush()
        {
            failure.report();
            failure = second;
        }
        self.progress.finish();
        match self.store {
            Some(store) => {
                if self.processed > 0 {
                    self.reached.note();
                }
                if let Err(second) = store.close() {
                    failure.report();
                    failure = second;
                }
            }
            None => note(format_args!(
                "the import would stop after {} entries; nothing was stored",
                count(self.processed)
            )),
        }
        Err(failure)
    }

    fn finish(mut self) -> Result<()> {
        if let Err(failure) = self.flush() {
            return self.stop(failure);
        }
        self.progress.finish();
        let verb = if self.args.dry_run {
            "would import"
        } else {
            "imported"
        };
        note(format_args!("{verb} {}", self.progress.rates()));
        if self.args.skip > 0 {
            note(format_args!(
                "{} entries skipped",
                count(self.args.skip.min(self.processed))
            ));
        }
        if let Some(key) = &self.first_duplicate {
            let example = escape(key);
            let number = count(self.duplicates);
            note(format_args!(
                "{number} duplicate keys, the first is {example}: the last entry won"
            ));
        }
        if self.bad > 0 {
            note(format_args!("{} bad entries skipped", count(self.bad)));
        }
        match self.store {
            Some(store) => store.close(),
            None => Ok(()),
        }
    }

    fn dir(&mut self, root: &Path, prefix: &[u8], repeat: u64) -> Result<()> {
        for turn in 0..repeat {
            let prefix = match repeat {
                1 => prefix.to_vec(),
                _ => [prefix, format!("{turn:04}/").as_bytes()].concat(),
            };
            let left = host::walk(root, &mut |found| {
                let relative = found.path.strip_prefix(root).unwrap_or(&found.path);
                let key = [&prefix, relative.as_os_str().as_bytes()].concat();
                if found.len > MAX_VALUE_BYTES as u64 {
                    let message = format!(
                        "{}: larger than the maximum value size of {MAX_VALUE_BYTES} bytes",
                        found.path.display()
                    );
                    return self.take(None, Err(Failure::new(Exit::Refused, message)));
                }
                let value = host::read_input(&found.path, MAX_VALUE_BYTES);
                let entry = value.map(|value| Entry::of(key, value, found.len));
                self.take(None, entry)
            })?;
            if turn == 0 {
                left.note();
            }
        }
        Ok(())
    }
}

/// Checks the store's size limits in advance, so that the error can name the key.
fn within_limits(entry: Entry) -> Result<Entry> {
    let refuse = |what: &str, len: usize, max: usize| {
        let key = escape(entry.key.get(..64).unwrap_or(&entry.key));
        let message = format!("{key}: limit {what} exceeded: at most {max}, got {len}");
        Err(Failure::new(Exit::Refused, message))
    };
    if entry.key.len() > MAX_KEY_BYTES {
        return refuse("key_bytes", entry.key.len(), MAX_KEY_BYTES);
    }
    if entry.value.len() > MAX_VALUE_BYTES && !entry.is_typed {
        return refuse("value_bytes", entry.value.len(), MAX_VALUE_BYTES);
    }
    Ok(entry)
}

type Give<'a> = dyn FnMut(Result<Entry>) -> Result<()> + 'a;

/// Reads the next line, including its newline, into `line`. Returns its length, or 0 at the end of the input.
fn next_line(input: &mut Input, line: &mut Vec<u8>, number: &mut u64) -> Result<usize> {
    line.clear();
    let read = input
        .by_ref()
        .take(MAX_LINE_BYTES as u64)
        .read_until(b'\n', line)?;
    if read == MAX_LINE_BYTES {
        return Err(Failure::usage(format!(
            "line {}: longer than {MAX_LINE_BYTES} bytes",
            *number + 1
        )));
    }
    *number += 1;
    Ok(read)
}

/// Reads stanzas of `Field: value` lines separated by blank lines. The value is the unmodified stanza, with its last
/// newline but without the blank line.
fn deb822(mut input: Input, field: &str, give: &mut Give<'_>) -> Result<()> {
    let (mut line, mut number) = (Vec::new(), 0);
    let mut stanza = Vec::new();
    let mut key: Option<Vec<u8>> = None;
    let (mut first_line, mut blank_bytes) = (1, 0);
    loop {
        let read = next_line(&mut input, &mut line, &mut number)?;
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
            give(match entry {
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

/// Reads one JSON object per line. If `key` is given, it names the field to use as the key. The count in the optional
/// trailer must match the number of entries.
fn ndjson(
    mut input: Input,
    key: Option<&str>,
    lines: &mut Lines<'_>,
    give: &mut Give<'_>,
) -> Result<()> {
    let (mut line, mut number) = (Vec::new(), 0);
    let mut entries = 0;
    let mut ended = false;
    loop {
        let read = next_line(&mut input, &mut line, &mut number)?;
        if read == 0 {
            break;
        }
        if line.trim_ascii().is_empty() {
            continue;
        }
        if ended {
            return Err(Failure::usage(format!(
                "line {number}: data after the trailer"
            )));
        }
        if let Some(trailer) = trailer(&line) {
            if trailer.count != entries {
                let promised = trailer.count;
                let message = format!(
                    "line {number}: the trailer expects {promised} entries, but {entries} were found"
                );
                return Err(Failure::new(Exit::Corruption, message));
            }
            if trailer.next_cursor.is_some() {
                note(format_args!(
                    "the input is only one page: its trailer indicates more entries"
                ));
            }
            ended = true;
            continue;
        }
        entries += 1;
        let entry = match key {
            Some(name) => document::keyed(&line, name),
            None => lines.entry(&line),
        };
        give(entry.map_err(|detail| Failure::usage(format!("line {number}: {detail}"))))?;
    }
    if !ended && key.is_none() {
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

/// Reads a `firn` dump, verifying its checksums and end marker.
fn dumped(input: Input, give: &mut Give<'_>) -> Result<()> {
    let mut reader = dump::Reader::new(input)?;
    while let Some(dump::Entry {
        key,
        value,
        is_typed,
        expires_at_ms,
    }) = reader.next()?
    {
        let read = (key.len() + value.len() + 20) as u64;
        give(Ok(Entry {
            key,
            value,
            is_typed,
            deleted: false,
            expiry: expires_at_ms.map(Expiry::AtMs),
            read,
        }))?;
    }
    Ok(())
}

/// Reads lines of key, tab and value. The value may contain tabs. If the first line ends in CRLF, CRLF is stripped from
/// all lines.
fn lines(mut input: Input, give: &mut Give<'_>) -> Result<()> {
    let (mut line, mut number) = (Vec::new(), 0);
    let mut end: &[u8] = b"\n";
    loop {
        let read = next_line(&mut input, &mut line, &mut number)? as u64;
        if read == 0 {
            return Ok(());
        }
        if number == 1 && line.ends_with(b"\r\n") {
            end = b"\r\n";
            note(format_args!(
                "the input has Windows line endings: removing the carriage returns"
            ));
        }
        let text = line.strip_suffix(end).unwrap_or(&line);
        let text = text.strip_suffix(b"\n").unwrap_or(text);
        if text.is_empty() {
            continue;
        }
        if number == 1 {
            check_first_line(text)?;
        }
        let tab = text.iter().position(|&byte| byte == b'\t');
        give(match tab {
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
    fn a_first_line_that_is_all_lines_is_refused() {
        assert!(check_first_line(b"a\t1\rb\t2").is_err());
        assert!(check_first_line(b"a\t1\r2").is_ok());
        assert!(check_first_line(b"\"a\"\t1").is_ok());
    }

    fn input(text: &[u8]) -> Input {
        Input::new(Box::new(std::io::Cursor::new(text.to_vec())))
    }

    type Parse = fn(Input, &mut Give<'_>) -> Result<()>;

    fn entries(parse: Parse, text: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut all = Vec::new();
        parse(input(text), &mut |entry| {
            entry.map(|entry| all.push((entry.key, entry.value)))
        })?;
        Ok(all)
    }

    fn ndjson(input: Input, give: &mut Give<'_>) -> Result<()> {
        super::ndjson(input, None, &mut Lines::of("default"), give)
    }

    fn packages(input: Input, give: &mut Give<'_>) -> Result<()> {
        deb822(input, "Package", give)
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
    fn an_entry_is_no_trailer() {
        let text = b"{\"key\":\"a\",\"value\":\"1\",\"end\":true,\"count\":7}\n{\"end\":true,\"count\":1}\n";
        let all = entries(ndjson, text).unwrap();
        assert_eq!(all, [(b"a".to_vec(), b"1".to_vec())]);
    }

    /// In the longest possible line, every byte of the largest key and value is escaped to six bytes.
    #[test]
    fn every_exported_line_is_read() {
        let mut line = Vec::new();
        let (key, value) = (vec![1; MAX_KEY_BYTES], vec![1; 1 << 20]);
        let most = Some(u64::MAX);
        crate::output::push_json(&mut line, &key, Some(&value), u64::MAX, most);
        assert!(line.len() > 6 * (key.len() + value.len()));
        assert!(line.len() + 6 * (MAX_VALUE_BYTES - value.len()) + 1 < MAX_LINE_BYTES);
        assert_eq!(entries(ndjson, &line).unwrap(), [(key, value)]);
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
