//! `firn import`: imports entries from a file, a directory, stdin or a Redis server.
//!
//! A format reader yields entries one at a time, and the importer writes them in batches. Memory use is therefore
//! bounded by a few batches and one entry. An interrupted import can resume with `--skip`, and repeating an import
//! gives the same result. The parts of a large collection count as one entry, which a resumed import writes again.

use std::collections::HashSet;
use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::io::IsTerminal as _;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use clap::Args;
use firn_api::limits::Limits;
use firn_engine::options::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use firn_import::entry::{Entry, Expiry, Kind, now_ms};
use firn_import::input::{Input, Rewindable};
use firn_import::messages::Omissions;
use firn_import::read::{self, Options};
use firn_import::redis::aof;
use firn_import::redis::rdb::{self, Contents, Databases};
use firn_import::redis::scan::Record;
use firn_import::redis::target::Target as _;
use firn_import::source::ImportFormat;
use firn_import::text::show_key;
use firn_import::value_type::ValueType;
use firn_import::{detect, files, input, legacy};
use firn_service::redis::{DATABASES, database_name};

use crate::cmd::follow::{self, FollowArgs};
use crate::cmd::import_copy;
use crate::cmd::import_scan::{self, ScanArgs};
use crate::cmd::import_writer::{Job, ResumePoint, Work, Writer};
use crate::exit::{Exit, Failure, Result};
use crate::flags::parse::parse_size;
use crate::flags::redis::check_databases;
use crate::flags::{DurabilityArgs, StoreArgs};
use crate::host;
use crate::output::{note, warn};
use crate::progress::Progress;
use crate::signals::{self, TemporaryPath};
use crate::store::{Access, DEFAULT_NAMESPACE, Range, Store, open_db};
use crate::text::{count, escape};

/// Import entries from a file, a directory or stdin, or copy or follow a Redis server
///
/// Entries are written in batches as they are read, so memory use is bounded. Repeating an import with the same input
/// gives the same result. If a key occurs more than once, the last entry wins. After an error or a signal, the command
/// reports how many entries were stored and the `--skip` value to resume with. Input may be compressed with gzip or
/// zstd, and text may be UTF-8 or UTF-16. An RDB file is verified before anything is stored. RDB data from a pipe,
/// append-only files and `--follow` need space in TMPDIR.
///
/// With a URL as its input, the command copies a Redis server or all primaries of a Redis Cluster by SCAN and DUMP.
/// That needs no replication, but it is no snapshot: writes during the copy may be missing. Run it with `--check`
/// first. Running it again resumes an unfinished copy.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  apt-cache dumpavail | firn import --format deb822 -\n  firn import --format dir /usr/share/doc --prefix doc/\n  firn import people.csv --key id --prefix people/ --type json\n  firn import dump.rdb --db all\n  firn import rediss://app@cache.example.com:6380 --check\n  firn import --follow redis://127.0.0.1:6379\n  firn import --from put-read /var/lib/old/data\n  firn export | firn import --format ndjson - --ns copy --server other:8080"
)]
pub(crate) struct ImportArgs {
    /// Input format [default: detected from the content, the file name and the flags]
    #[arg(
        long = "format",
        visible_alias = "from",
        value_enum,
        value_name = "KIND"
    )]
    pub(crate) from: Option<ImportFormat>,
    /// Input file or directory, `-` for stdin, or a server to copy: redis://USER@HOST:PORT, or rediss:// for TLS
    #[arg(value_name = "PATH", default_value = "-")]
    pub(crate) path: PathBuf,
    /// Prefix to add to every key
    #[arg(long, value_name = "KEY", default_value = "")]
    pub(crate) prefix: OsString,
    /// Column or field to use as the key. For csv, json and ndjson, the value is the whole row or object. For deb822,
    /// the default is Package
    #[arg(long = "key", visible_alias = "key-field", value_name = "FIELD")]
    pub(crate) key_field: Option<String>,
    /// Type to store the values as
    #[arg(
        long = "type",
        value_enum,
        value_name = "TYPE",
        default_value_t,
        conflicts_with = "follow"
    )]
    pub(crate) value_type: ValueType,
    /// Redis database to import into --ns, or `all` to import database N into the namespace dbN (rdb, aof and servers)
    /// [default: 0; from a server, all]
    #[arg(long, value_name = "NUMBER")]
    pub(crate) db: Option<Databases>,
    /// Number of copies to store, under PREFIX0000/, PREFIX0001/... (dir only)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) repeat: Option<u64>,
    /// Number of input entries to skip, to resume an interrupted import
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub(crate) skip: u64,
    /// Report and skip unreadable, unsupported or oversized entries and commands instead of stopping
    #[arg(long)]
    pub(crate) skip_bad: bool,
    /// Dry run: read and validate the input without writing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Exit with 0 instead of 1 if the input has entries, but none is selected or all are skipped as bad
    #[arg(long, conflicts_with = "follow")]
    pub(crate) allow_empty: bool,
    /// Batch size in bytes
    #[arg(long, value_name = "SIZE", default_value = "1MiB", value_parser = parse_size)]
    pub(crate) batch_size: usize,
    #[command(flatten)]
    pub(crate) durability: DurabilityArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    #[command(flatten)]
    pub(crate) follow: FollowArgs,
    #[command(flatten)]
    pub(crate) scan: ScanArgs,
}

/// Maximum number of keys tracked for duplicate detection. Duplicates are no longer counted after that.
const MAX_TRACKED_KEYS: usize = 4 << 20;
/// Maximum number of operations per batch.
const MAX_BATCH_OPS: usize = 8192;

pub(crate) fn run(args: &ImportArgs) -> Result<()> {
    if let Some(url) = &args.follow.follow {
        return follow::run(url, &args.follow, (args.db, args.skip_bad), &args.store);
    }
    if let Some(url) = import_scan::url_of(&args.path) {
        return import_copy::run(url, args);
    }
    if args.scan.is_any_set() || args.follow.replace {
        return Err(Failure::usage(
            "--match, --source-load, --allow-evictions, --check, --resume, --abandon and --replace require a redis:// \
             or rediss:// URL as the input",
        ));
    }
    let is_stdin = args.path == Path::new("-");
    let (kind, input) = match args.from {
        Some(kind) => (kind, None),
        None if is_stdin && std::io::stdin().is_terminal() => {
            return Err(Failure::usage(
                "name a file, or pass --format to read from the terminal",
            ));
        }
        None => {
            let hints = detect::Hints {
                has_key: args.key_field.is_some(),
                has_repeat: args.repeat.is_some(),
            };
            detect::detect_format(&args.path, hints)?
        }
    };
    let reads_directory = kind == ImportFormat::Dir || kind.legacy_format().is_some();
    let may_have_json = !matches!(
        kind,
        ImportFormat::Rdb | ImportFormat::Aof | ImportFormat::Deb822
    );
    let refused = if reads_directory && is_stdin {
        "this format cannot be read from stdin: pass a directory"
    } else if args.repeat.is_some() && kind != ImportFormat::Dir {
        "--repeat requires --format dir"
    } else if args.key_field.is_some() && !kind.has_fields() {
        "--key requires --format csv, json, ndjson or deb822"
    } else if args.value_type == ValueType::Json && !may_have_json {
        "--type json cannot be used with --format rdb, aof or deb822"
    } else if args.db.is_some() && !matches!(kind, ImportFormat::Rdb | ImportFormat::Aof) {
        "--db requires --format rdb or aof"
    } else {
        let databases = args.db.unwrap_or(Databases::One(0));
        check_databases(databases, &args.store)?;
        let store = open_target(args)?;
        let mut importer = Importer::open(args, Origin::File(kind), databases, store)?;
        let read = importer.process_input(kind, input);
        return importer.finish(read);
    };
    Err(Failure::usage(refused))
}

/// `None` in a dry run.
pub(super) fn open_target(args: &ImportArgs) -> Result<Option<Store>> {
    let open = || Store::open(&args.store, Access::Create);
    (!args.dry_run).then(open).transpose()
}

/// Where the entries come from.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    /// A file, a directory or stdin.
    File(ImportFormat),
    /// A scan of a Redis server.
    Server,
}

/// An empty store in a temporary directory.
struct Scratch {
    store: Store,
    _dir: TemporaryPath,
}

/// Collects entries into batches for the writer.
pub(super) struct Importer<'a> {
    args: &'a ImportArgs,
    origin: Origin,
    databases: Databases,
    /// How many databases Redis clients can select in the target.
    database_count: u64,
    /// `None` in a dry run.
    writer: Option<Writer>,
    /// Pending entries, which belong to one database, each with the value of `processed` after it.
    batch: Vec<(u64, Entry)>,
    batch_bytes: usize,
    progress: Progress,
    /// Bytes of input read.
    position: u64,
    /// Number of input entries processed so far: batched, stored or skipped.
    processed: u64,
    resume_point: Arc<ResumePoint>,
    /// Created when it is first needed.
    scratch: Option<Scratch>,
    /// Set while the remaining parts of a bad value are skipped.
    skips_parts: bool,
    bad: u64,
    /// Set if an earlier run has stored entries of this input.
    pub(super) is_resumed: bool,
    /// Set if the input has keys that the flags may not select.
    pub(super) has_other_keys: bool,
    omissions: Omissions,
    started_ms: u64,
    duplicates: u64,
    first_duplicate: Option<Vec<u8>>,
    seen: HashSet<u64>,
    hasher: RandomState,
}

impl<'a> Importer<'a> {
    pub(super) fn open(
        args: &'a ImportArgs,
        origin: Origin,
        databases: Databases,
        store: Option<Store>,
    ) -> Result<Self> {
        if args.prefix.is_empty() {
            rdb::warn_of_new_number(databases, &args.store.ns);
        }
        let resume_point = Arc::new(match origin {
            Origin::File(_) => ResumePoint::default(),
            Origin::Server => ResumePoint::unordered(),
        });
        let mut writer = None;
        let mut database_count = DATABASES as u64;
        if let Some(store) = store {
            if databases == Databases::All {
                database_count = store.database_count();
            }
            let durability = args.durability.durability;
            let resume_point = Arc::clone(&resume_point);
            writer = Some(Writer::start(
                store,
                durability,
                args.skip_bad,
                resume_point,
            )?);
        }
        let total = match origin {
            Origin::File(ImportFormat::Dir | ImportFormat::Aof) | Origin::Server => None,
            Origin::File(_) => input::len(&args.path),
        };
        let importer = Self {
            args,
            origin,
            databases,
            database_count,
            writer,
            batch: Vec::new(),
            batch_bytes: 0,
            progress: Progress::new("import", total),
            position: 0,
            processed: 0,
            resume_point,
            scratch: None,
            skips_parts: false,
            bad: 0,
            is_resumed: args.skip > 0,
            has_other_keys: false,
            omissions: Omissions::default(),
            started_ms: now_ms(),
            duplicates: 0,
            first_duplicate: None,
            seen: HashSet::new(),
            hasher: RandomState::new(),
        };
        let bar = importer.progress.bar();
        let resume_point = (!args.dry_run).then(|| Arc::clone(&importer.resume_point));
        signals::on_signal(move || {
            bar.finish_and_clear();
            resume_point.inspect(|point| point.print_note());
        })?;
        Ok(importer)
    }

    /// A handle to the scratch store.
    fn scratch(&mut self) -> Result<Store> {
        if let Some(scratch) = &self.scratch {
            return Ok(scratch.store.share());
        }
        let dir = host::temp_dir("firn-import")?;
        let db = signals::before_removal(|| open_db(dir.path(), None, Access::Create))?;
        let ns = db.default_namespace();
        let store = Store::Embedded { db, ns };
        self.scratch = Some(Scratch { store, _dir: dir });
        self.scratch()
    }

    /// Reads and processes the whole input. Format detection may have opened it.
    fn process_input(&mut self, kind: ImportFormat, input: Option<Input>) -> Result<()> {
        let args = self.args;
        let open = || input.map_or_else(|| input::open(&args.path), Ok);
        match (kind, kind.legacy_format()) {
            (ImportFormat::Dir, _) => self.dir(&args.path, args.repeat.unwrap_or(1)),
            (_, Some(legacy_format)) => Ok(legacy::read(
                legacy_format,
                &args.path,
                &mut |path, change| {
                    let entry = change.map(|change| Entry {
                        deleted: change.value.is_none(),
                        ..Entry::of(change.key, change.value.unwrap_or_default(), change.read)
                    });
                    Ok(self.process_entry(Some(path), entry.map_err(Failure::from))?)
                },
            )?),
            (ImportFormat::Aof, _) => match aof::manifest_at(&args.path)? {
                // Open all files now, because a rewrite by a running server deletes them.
                Some(manifest) => {
                    let paths = aof::listed_files(&manifest)?.into_iter();
                    let inputs = paths.map(|path| input::open(&path).map(|input| (path, input)));
                    self.aof(inputs.collect::<std::result::Result<_, _>>()?)
                }
                None => self.aof(vec![(args.path.clone(), open()?)]),
            },
            (ImportFormat::Rdb, _) => {
                let file = Rewindable::new(&args.path, detect::require_rdb(open()?)?)?;
                match rdb::verify(&file)? {
                    Contents::Snapshot => {
                        let databases = self.databases;
                        self.has_other_keys = rdb::read_verified(&file, databases, &mut |entry| {
                            self.on_entry(entry)
                        })?;
                        Ok(())
                    }
                    Contents::SnapshotAndCommands => {
                        self.aof(vec![(args.path.clone(), file.open()?)])
                    }
                }
            }
            (kind, None) => {
                let options = Options {
                    key_field: args.key_field.as_deref(),
                    namespace: &args.store.ns,
                    value_type: args.value_type,
                };
                Ok(read::entries(kind, open()?, &options, &mut |entry| {
                    self.on_entry(entry)
                })?)
            }
        }
    }

    /// Replays append-only files into the scratch store, and processes its keys.
    fn aof(&mut self, inputs: Vec<(PathBuf, Input)>) -> Result<()> {
        let scratch = self.scratch()?;
        let replayed = aof::replay(inputs, &scratch, self.args.skip_bad)?;
        self.bad += replayed.skipped;
        let libraries = scratch.command(&[b"FUNCTION", b"DUMP"])?;
        let libraries =
            firn_rdb::payload::Payload::open(&libraries).and_then(|all| all.functions(usize::MAX));
        for code in libraries.unwrap_or_default() {
            self.process_entry(None, Ok(Entry::function(code)))?;
        }
        for (db, name) in replayed.namespaces {
            let keys_only = !self.databases.contains(db);
            let range = Range {
                keys_only,
                ..Range::in_parts()
            };
            let mut splitter = rdb::Splitter::default();
            scratch.namespace(&name)?.scan(&range, &mut |found| {
                if keys_only {
                    self.has_other_keys = true;
                    self.omissions.add(&rdb::other_database(db), found.key);
                    return Ok(true);
                }
                let value = (found.value, found.kind.is_some());
                let entry = aof::released_entry((db, found.key), value, found.expires_at_ms)?;
                splitter.split(Ok(entry), &mut |entry| self.on_entry(entry))?;
                Ok(true)
            })?;
        }
        Ok(())
    }

    pub(super) fn on_entry(
        &mut self,
        entry: firn_import::error::Result<Entry>,
    ) -> firn_import::error::Result<()> {
        Ok(self.process_entry(None, entry.map_err(Failure::from))?)
    }

    /// Processes one entry, part of an entry, or parse error. `path` names the source file if the input has several.
    fn process_entry(&mut self, path: Option<&Path>, entry: Result<Entry>) -> Result<()> {
        // An error ends a value whose parts have begun.
        let is_last = entry.as_ref().map_or(true, |entry| entry.kind.is_last());
        self.position += entry.as_ref().map_or(0, |entry| entry.read);
        if self.processed < self.args.skip {
            self.processed += u64::from(is_last);
            self.resume_point
                .done
                .store(self.processed, Ordering::Release);
            return Ok(());
        }
        let is_first = entry.as_ref().is_ok_and(|entry| entry.kind.is_first());
        let partial = entry
            .as_ref()
            .ok()
            .filter(|_| !is_first)
            .map(|part| (part.db, part.key.clone()));
        // A value that was withdrawn has no last part.
        self.skips_parts &= !is_first;
        if !self.skips_parts {
            match entry.and_then(|entry| self.prepare(entry)) {
                Ok(Some(entry)) => return self.add(entry),
                Ok(None) => {}
                Err(failure) => self.skip_bad_entry(path, failure, partial)?,
            }
        }
        self.skips_parts = !is_last;
        self.processed += u64::from(is_last);
        Ok(())
    }

    /// Adds the prefix, and checks what the store would refuse, so that a dry run finds it too.
    fn prepare(&mut self, mut entry: Entry) -> Result<Option<Entry>> {
        let args = self.args;
        if entry.kind == Kind::Index {
            if !args.prefix.is_empty() {
                let name = show_key(&entry.key);
                warn(format_args!(
                    "the index {name} was left out, because the import has --prefix"
                ));
            }
            return Ok(args.prefix.is_empty().then_some(entry));
        }
        if entry.kind == Kind::Function {
            let name = show_key(&entry.key);
            // Libraries belong to the whole server, so they come only with its main data.
            if !args.prefix.is_empty() || args.store.ns != DEFAULT_NAMESPACE {
                warn(format_args!(
                    "the function library {name} was left out, because the import has --ns or --prefix"
                ));
                return Ok(None);
            }
            if args.dry_run {
                let loaded =
                    self.scratch()?
                        .command(&[b"FUNCTION", b"LOAD", b"REPLACE", &entry.value]);
                let why = |refusal: firn_import::redis::target::Refusal| {
                    refusal.failure.message.unwrap_or_default()
                };
                loaded.map_err(|refusal| {
                    Failure::usage(format!("function library {name}: {}", why(refusal)))
                })?;
            }
            return Ok(Some(entry));
        }
        let is_selectable = self.databases != Databases::All || entry.db < self.database_count;
        if !is_selectable && entry.kind.is_first() {
            self.omissions.add(&rdb::unselectable(entry.db), &entry.key);
        }
        if !args.prefix.is_empty() {
            entry.key = [args.prefix.as_bytes(), &entry.key].concat();
        }
        if args.dry_run && matches!(entry.kind, Kind::Part { .. }) && !entry.deleted {
            rdb::decode_part(&entry)?;
        }
        let refuse = |label: &str, len: usize, max: usize| {
            let message = format!(
                "{}: limit {label} exceeded: at most {max}, got {len}",
                show_key(&entry.key)
            );
            Failure::new(Exit::Refused, message)
        };
        let (len, server_limit) = (entry.value.len(), Limits::default().value_bytes as usize);
        if entry.key.len() > MAX_KEY_BYTES {
            return Err(refuse("key_bytes", entry.key.len(), MAX_KEY_BYTES));
        } else if len > MAX_VALUE_BYTES {
            return Err(refuse("value_bytes", len, MAX_VALUE_BYTES));
        } else if len > server_limit && args.dry_run && args.store.data_dir.is_none() {
            let advice = "a dry run assumes the server's default; limits.value_bytes raises it";
            return Err(refuse("value_bytes", len, server_limit).advise(advice));
        }
        args.value_type.convert(&mut entry)?;
        Ok(Some(entry))
    }

    fn has_unique_keys(&self) -> bool {
        matches!(
            self.origin,
            Origin::File(ImportFormat::Rdb | ImportFormat::Aof) | Origin::Server
        )
    }

    /// Adds an entry to the batch.
    fn add(&mut self, entry: Entry) -> Result<()> {
        let (bytes, is_last) = (entry.key.len() + entry.value.len(), entry.kind.is_last());
        if is_last && matches!(entry.expiry, Some(Expiry::AtMs(at)) if at <= self.started_ms) {
            self.omissions
                .add("expired entries were left out", &entry.key);
        }
        if !self.has_unique_keys()
            && is_last
            && self.seen.len() < MAX_TRACKED_KEYS
            && !self.seen.insert(self.hasher.hash_one(&entry.key))
        {
            self.duplicates += 1;
            self.first_duplicate
                .get_or_insert_with(|| entry.key.clone());
        }
        // A leading part is as large as a batch should be once it is stored, however short its encoding.
        let is_closed = |(_, last): &(u64, Entry)| last.db != entry.db || !last.kind.is_last();
        if self.batch_bytes + bytes > self.args.batch_size
            || self.batch.len() >= MAX_BATCH_OPS
            || self.batch.last().is_some_and(is_closed)
        {
            self.flush()?;
        }
        self.processed += u64::from(is_last);
        self.batch_bytes += bytes;
        self.batch.push((self.processed, entry));
        self.progress
            .advance(is_last.into(), bytes as u64, self.position);
        Ok(())
    }

    /// Reports a bad entry with `--skip-bad`, and otherwise fails. `partial` is a key with accepted parts.
    fn skip_bad_entry(
        &mut self,
        path: Option<&Path>,
        failure: Failure,
        partial: Option<(u64, Vec<u8>)>,
    ) -> Result<()> {
        let failure = match path {
            Some(path) => failure.advise_if_unset(|| format!("in {}", path.display())),
            None => failure,
        };
        if let Some((db, key)) = partial {
            let (is_first, is_last) = (false, false);
            self.add(Entry {
                db,
                kind: Kind::Part { is_first, is_last },
                deleted: true,
                ..Entry::of(key, Vec::new(), 0)
            })?;
        }
        if !self.args.skip_bad {
            return Err(failure);
        }
        self.bad += 1;
        failure.report();
        Ok(())
    }

    /// Hands the pending batch to the writer. Once it is written, all entries processed so far count as done.
    fn flush(&mut self) -> Result<()> {
        let db = self
            .batch
            .first()
            .filter(|_| self.databases == Databases::All);
        let work = Work {
            namespace: db.map(|(_, entry)| database_name(entry.db as usize)),
            has_unique_keys: self.has_unique_keys(),
            entries: std::mem::take(&mut self.batch),
            done: self.processed,
        };
        self.batch_bytes = 0;
        self.send(Job::Write(work))
    }

    fn send(&self, job: Job) -> Result<()> {
        self.writer
            .as_ref()
            .map_or(Ok(()), |writer| writer.send(job))
    }

    /// Stores the record of a scan after all entries so far. `None` deletes it.
    pub(super) fn store_record(&mut self, record: Option<Record>) -> Result<()> {
        self.flush()?;
        self.send(Job::Record(record.map(Box::new)))
    }

    /// The number of bad entries that were skipped so far.
    pub(super) fn skipped(&self) -> u64 {
        self.bad + self.resume_point.refused.load(Ordering::Acquire)
    }

    /// Says that nothing was stored. That is a failure unless the input is empty.
    fn report_no_entries(&self) -> Result<()> {
        let (cause, is_empty) = match self.origin {
            _ if self.skipped() > 0 => ("all entries are bad", false),
            _ if self.has_other_keys => ("the selected databases or patterns have no keys", false),
            Origin::Server => ("the source has no keys", true),
            Origin::File(_) => ("the input has no entries", true),
        };
        if !is_empty && !self.args.allow_empty {
            let failure = Failure::new(Exit::NotFound, format!("nothing to import: {cause}"));
            return Err(failure.advise("pass --allow-empty if that is expected"));
        }
        warn(format_args!("nothing to import: {cause}"));
        Ok(())
    }

    /// Stores the pending entries, and prints the result or how to resume.
    pub(super) fn finish(mut self, read: Result<()>) -> Result<()> {
        let flushed = self.flush();
        let written = self.writer.take().map_or(flushed, Writer::finish);
        self.progress.finish();
        self.omissions.report();
        if let (Err(first), Err(_)) = (&read, &written) {
            first.report();
        }
        if let Err(failure) = written.and(read) {
            if self.args.dry_run {
                note(format_args!(
                    "the import would stop after {} entries; nothing was stored",
                    count(self.processed)
                ));
            } else if self.processed > 0 {
                self.resume_point.print_note();
            }
            return Err(failure);
        }
        let refused = self.resume_point.refused.load(Ordering::Acquire);
        self.progress.entries = self.progress.entries.saturating_sub(refused);
        if self.progress.entries == 0 && !self.is_resumed {
            self.report_no_entries()?;
        }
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
        if let bad @ 1.. = self.skipped() {
            note(format_args!("{} bad entries skipped", count(bad)));
        }
        Ok(())
    }

    fn dir(&mut self, root: &Path, repeat: u64) -> Result<()> {
        for round in 0..repeat {
            let prefix = match repeat {
                1 => Vec::new(),
                _ => format!("{round:04}/").into_bytes(),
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

#[cfg(test)]
mod tests {
    use firn_import::input::MAX_LINE_BYTES;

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
