//! `firn import`: imports entries from a file, a directory or stdin.
//!
//! A format reader yields entries one at a time, and the importer writes them in batches. Memory use is therefore
//! bounded by one batch and one entry. An interrupted import can resume with `--skip`, and repeating an import gives
//! the same result.

use std::collections::HashSet;
use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use clap::Args;
use firn_engine::options::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use firn_import::entry::Entry;
use firn_import::read::{self, Options};
use firn_import::source::ImportFormat;
use firn_import::{detect, files, input, legacy};

use crate::exit::{Exit, Failure, Result};
use crate::flags::parse::parse_size;
use crate::flags::{DurabilityArgs, StoreArgs};
use crate::host;
use crate::output::note;
use crate::progress::Progress;
use crate::store::{Access, Batch, Op, Store};
use crate::text::{count, escape};

/// Import entries from a file, a directory or stdin
///
/// Entries are written in batches as they are read, so memory use is bounded. Repeating an import with the same input
/// gives the same result. If a key occurs more than once, the last entry wins. After an error or a signal, the command
/// reports how many entries were stored and the `--skip` value to resume with. Input may be compressed with gzip or
/// zstd, and text may be UTF-8 or UTF-16.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  apt-cache dumpavail | firn import --format deb822 -\n  firn import --format dir /usr/share/doc --prefix doc/\n  firn import people.csv --key id --prefix people/\n  firn import --from put-read /var/lib/old/data\n  firn export | firn import --format ndjson - --ns copy --server other:8080"
)]
pub(crate) struct ImportArgs {
    /// Input format [default: detected from the start of the file]
    #[arg(
        long = "format",
        visible_alias = "from",
        value_enum,
        value_name = "KIND"
    )]
    pub(crate) from: Option<ImportFormat>,
    /// Input file or directory; `-` is stdin
    #[arg(value_name = "PATH", default_value = "-")]
    pub(crate) path: PathBuf,
    /// Prefix to add to every key
    #[arg(long, value_name = "KEY", default_value = "")]
    pub(crate) prefix: OsString,
    /// Column or field to use as the key. For csv, json and ndjson, the value is the whole row or object. For deb822,
    /// the default is Package
    #[arg(long = "key", visible_alias = "key-field", value_name = "FIELD")]
    pub(crate) key_field: Option<String>,
    /// Redis database number (rdb only) [default: 0]
    #[arg(long, value_name = "NUMBER")]
    pub(crate) db: Option<u64>,
    /// Number of copies to store, under PREFIX0000/, PREFIX0001/... (dir only)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) repeat: Option<u64>,
    /// Number of input entries to skip, to resume an interrupted import
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub(crate) skip: u64,
    /// Report and skip unreadable or oversized entries instead of stopping
    #[arg(long)]
    pub(crate) skip_bad: bool,
    /// Dry run: read and validate the input without writing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Batch size in bytes
    #[arg(long, value_name = "SIZE", default_value = "1MiB", value_parser = parse_size)]
    pub(crate) batch_size: usize,
    #[command(flatten)]
    pub(crate) durability: DurabilityArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}

/// Maximum number of keys tracked for duplicate detection. Duplicates are no longer counted after that.
const MAX_TRACKED_KEYS: usize = 4 << 20;
/// Maximum number of operations per batch.
const MAX_BATCH_OPS: usize = 4096;

pub(crate) fn run(args: &ImportArgs) -> Result<()> {
    let kind = match args.from {
        Some(kind) => kind,
        None => detect::detect_format(&args.path)?,
    };
    let reads_directory = kind == ImportFormat::Dir || kind.legacy_format().is_some();
    let refused = if reads_directory && args.path == Path::new("-") {
        "this format cannot be read from stdin: pass a directory"
    } else if args.repeat.is_some() && kind != ImportFormat::Dir {
        "--repeat requires --format dir"
    } else if args.key_field.is_some() && !kind.has_fields() {
        "--key requires --format csv, json, ndjson or deb822"
    } else if args.db.is_some() && kind != ImportFormat::Rdb {
        "--db requires --format rdb"
    } else {
        let mut importer = Importer::open(args, kind)?;
        return match importer.process_input() {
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
    fn print_note(&self) {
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
    kind: ImportFormat,
    store: Option<Store>,
    /// Pending operations, each with the number of its entry in the input.
    batch: Vec<(u64, Op)>,
    batch_bytes: usize,
    progress: Progress,
    /// Bytes of input read.
    position: u64,
    /// Number of input entries processed so far: batched, stored or skipped.
    processed: u64,
    resume_point: Arc<ResumePoint>,
    /// Set after a failed write. No further writes are attempted.
    failed: bool,
    bad: u64,
    duplicates: u64,
    first_duplicate: Option<Vec<u8>>,
    seen: HashSet<u64>,
    hasher: RandomState,
}

impl<'a> Importer<'a> {
    fn open(args: &'a ImportArgs, kind: ImportFormat) -> Result<Self> {
        let store = if args.dry_run {
            None
        } else {
            Some(Store::open(&args.store, Access::Create)?)
        };
        let total = (kind != ImportFormat::Dir)
            .then(|| input::len(&args.path))
            .flatten();
        let progress = Progress::new("import", total);
        let resume_point = Arc::new(ResumePoint::default());
        if store.is_some() {
            let (bar, resume_point) = (progress.bar(), Arc::clone(&resume_point));
            host::on_signal(move || {
                bar.finish_and_clear();
                resume_point.print_note();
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
            resume_point,
            failed: false,
            bad: 0,
            duplicates: 0,
            first_duplicate: None,
            seen: HashSet::new(),
            hasher: RandomState::new(),
        })
    }

    /// Reads and processes the whole input.
    fn process_input(&mut self) -> Result<()> {
        let args = self.args;
        let prefix = args.prefix.as_bytes();
        match (self.kind, self.kind.legacy_format()) {
            (ImportFormat::Dir, _) => self.dir(&args.path, prefix, args.repeat.unwrap_or(1)),
            (_, Some(legacy_format)) => {
                legacy::read(legacy_format, &args.path, &mut |path, change| {
                    let entry = change.map(|change| {
                        let (key, deleted) =
                            ([prefix, &change.key].concat(), change.value.is_none());
                        let value = change.value.unwrap_or_default();
                        Entry {
                            deleted,
                            ..Entry::of(key, value, change.read)
                        }
                    });
                    Ok(self.process_entry(Some(path), entry.map_err(Failure::from))?)
                })
                .map_err(Failure::from)
            }
            (kind, None) => {
                let options = Options {
                    key_field: args.key_field.as_deref(),
                    db: args.db.unwrap_or(0),
                    namespace: &args.store.ns,
                };
                let input = read::open(kind, &args.path)?;
                read::entries(kind, input, &options, &mut |entry| {
                    let entry = entry.map(|entry| Entry {
                        key: [prefix, &entry.key].concat(),
                        ..entry
                    });
                    Ok(self.process_entry(None, entry.map_err(Failure::from))?)
                })
                .map_err(Failure::from)
            }
        }
    }

    /// Processes one entry or parse error. `path` names the source file if the input has several.
    fn process_entry(&mut self, path: Option<&Path>, entry: Result<Entry>) -> Result<()> {
        if self.processed < self.args.skip {
            self.processed += 1;
            self.position += entry.map_or(0, |entry| entry.read);
            self.resume_point
                .done
                .store(self.processed, Ordering::Release);
            return Ok(());
        }
        let entry = match entry.and_then(within_limits) {
            Ok(entry) => entry,
            Err(failure) => {
                let failure = match path {
                    Some(path) => failure.advise_if_unset(|| format!("in {}", path.display())),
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
            self.resume_point
                .done
                .store(self.processed, Ordering::Release);
        }
        self.failed |= outcome.is_err();
        outcome
    }

    /// Writes operations as one batch, or one by one if the server rejects the batch as too large.
    fn write(&mut self, numbers: Vec<u64>, ops: Vec<Op>) -> Result<()> {
        let mut individual_ops = ops;
        if individual_ops.len() > 1 {
            // Only a server can reject a batch of this size, so only then keep a copy for the retry.
            let retry_ops =
                matches!(self.store, Some(Store::Remote(_))).then(|| individual_ops.clone());
            match (self.write_batch(individual_ops), retry_ops) {
                (Ok(()), _) => return Ok(()),
                (Err(failure), Some(ops)) if failure.is_too_large() => individual_ops = ops,
                (Err(failure), _) => return Err(failure),
            }
        }
        for (number, op) in numbers.into_iter().zip(individual_ops) {
            let (Op::Put { key, .. }
            | Op::Delete { key }
            | Op::DeleteRange { start: key, .. }
            | Op::Restore { key, .. }) = &op;
            let key = key.get(..64).unwrap_or(key).to_vec();
            if let Err(failure) = self.write_batch(vec![op]) {
                let failure = failure.advise_if_unset(|| format!("the key is {}", escape(&key)));
                if !failure.is_too_large() || !self.args.skip_bad {
                    return Err(failure);
                }
                failure.report();
                self.bad += 1;
                self.progress.entries = self.progress.entries.saturating_sub(1);
            }
            self.resume_point.done.store(number, Ordering::Release);
        }
        Ok(())
    }

    fn write_batch(&self, ops: Vec<Op>) -> Result<()> {
        let Some(store) = &self.store else {
            return Ok(());
        };
        let write = |ops: &mut Vec<Op>| -> Result<()> {
            let (requires, ops) = (Vec::new(), std::mem::take(ops));
            let number = ops.len() as u64;
            if number > 0 {
                store.write(Batch { requires, ops }, self.args.durability.durability)?;
                self.resume_point.stored.fetch_add(number, Ordering::AcqRel);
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
                    self.resume_point.stored.fetch_add(1, Ordering::AcqRel);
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
                    self.resume_point.print_note();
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
        for round in 0..repeat {
            let prefix = match repeat {
                1 => prefix.to_vec(),
                _ => [prefix, format!("{round:04}/").as_bytes()].concat(),
            };
            let skipped = files::walk(root, &mut |found| {
                let relative = found.path.strip_prefix(root).unwrap_or(&found.path);
                let key = [&prefix, relative.as_os_str().as_bytes()].concat();
                if found.len > MAX_VALUE_BYTES as u64 {
                    let message = format!(
                        "{}: larger than the maximum value size of {MAX_VALUE_BYTES} bytes",
                        found.path.display()
                    );
                    return Ok(self.process_entry(None, Err(Failure::new(Exit::Refused, message)))?);
                }
                let value = host::read_input(&found.path, MAX_VALUE_BYTES);
                let entry = value.map(|value| Entry::of(key, value, found.len));
                Ok(self.process_entry(None, entry)?)
            })?;
            if round == 0 {
                skipped.print_note();
            }
        }
        Ok(())
    }
}

/// Checks the store's size limits in advance, so that the error can name the key.
fn within_limits(entry: Entry) -> Result<Entry> {
    let refuse = |label: &str, len: usize, max: usize| {
        let key = escape(entry.key.get(..64).unwrap_or(&entry.key));
        let message = format!("{key}: limit {label} exceeded: at most {max}, got {len}");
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

#[cfg(test)]
mod tests {
    use firn_import::input::{Input, MAX_LINE_BYTES};

    use super::*;

    /// In the longest possible line, every byte of the largest key and value is escaped to six bytes.
    #[test]
    fn every_exported_line_is_read() {
        let mut line = Vec::new();
        let (key, value) = (vec![1; MAX_KEY_BYTES], vec![1; 1 << 20]);
        let max = Some(u64::MAX);
        crate::output::push_json(&mut line, &key, Some(&value), u64::MAX, max);
        assert!(line.len() > 6 * (key.len() + value.len()));
        assert!(line.len() + 6 * (MAX_VALUE_BYTES - value.len()) + 1 < MAX_LINE_BYTES);
        let input = Input::new(Box::new(std::io::Cursor::new(line)));
        let options = Options {
            namespace: "default",
            ..Options::default()
        };
        let mut all = Vec::new();
        read::entries(ImportFormat::Ndjson, input, &options, &mut |entry| {
            entry.map(|entry| all.push((entry.key, entry.value)))
        })
        .unwrap();
        assert_eq!(all, [(key, value)]);
    }
}
