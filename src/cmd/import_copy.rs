//! `firn import redis://...`: a copy by `SCAN` and `DUMP`, with its record in the target.
//!
//! | A crash | Leaves | The next run |
//! |---|---|---|
//! | before the first record | the target as it was | starts |
//! | after `--replace` has deleted keys | a record without copied keys | deletes again |
//! | during the copy | a record, and at least the keys before its checkpoint | resumes, or says why it starts again |
//! | within a large collection | a part of it, which the record names | first deletes that key, as `--abandon` does |
//! | after the last key | the same | repeats the last pages |

use std::os::unix::ffi::OsStrExt as _;
use std::time::{Duration, Instant};

use firn_engine::key::prefix_end;
use firn_import::entry::{Entry, Expiry, now_ms};
use firn_import::redis::follow::{abandon_snapshot, require_no_follower};
use firn_import::redis::identity::{TargetKeys, require_other_keys};
use firn_import::redis::rdb::Databases;
use firn_import::redis::scan::{Checkpoint, CopiedKey, Receiver, Record, Scan};
use firn_import::redis::target::{MAX_EXACT_KEYS, Reason, Target as _};
use firn_import::text::show_key;
use firn_import::value_type::ValueType;
use firn_service::redis::database_name;

use crate::cmd::import::{ImportArgs, Importer, Origin, open_target};
use crate::cmd::{import_check, import_scan};
use crate::exit::{Exit, Failure, Result};
use crate::host;
use crate::output::{note, warn};
use crate::store::{Access, Range, Store};
use crate::text::count;

/// How often the record is stored.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);
/// The least share of the copied keys that an estimate of the target's keys must show.
const MIN_ESTIMATE_PERCENT: u64 = 80;

/// A copied key that expires within this time may be missing, also by a clock that is ahead.
const EXPIRY_MARGIN_MS: u64 = 5_000;

/// The warning for a target that had keys.
const KEPT_KEYS: &str = "FirnDB had keys before this copy. It overwrites those that the source has, and keeps \
                                    all others, also those that the source has deleted since an earlier copy: \
                                    --replace deletes them first";

pub(super) fn run(url: &str, args: &ImportArgs) -> Result<()> {
    check_flags(args)?;
    if args.scan.abandon {
        return abandon(args);
    }
    let (source, databases) = args.follow.source.source(url, args.db, &args.store)?;
    let options = args.scan.options(databases);
    if args.follow.replace && options.pattern.is_some() {
        let message = "--replace would also delete the keys that --match leaves out";
        return Err(
            Failure::usage(message).advise("copy into an empty namespace, with --db and --ns")
        );
    }
    let mut scan = Scan::open(&source, options.clone())?;
    if args.scan.check {
        return import_check::run(&scan, &options, args);
    }
    let mut record = Record {
        source: source.address(),
        selection: format!(
            "{:?}",
            (
                databases.to_string(),
                &options.pattern,
                args.prefix.as_bytes(),
                args.follow.replace
            )
        ),
        ..Record::default()
    };
    record.progress.source_keys = scan.source_keys();
    let store = open_target(args)?;
    let mut start = Start::default();
    if let Some(store) = &store {
        let keys = if args.follow.replace {
            TargetKeys::Deleted
        } else {
            TargetKeys::Kept
        };
        require_other_keys(&source, databases, store, &args.store.ns, keys)?;
        require_no_follower(store)?;
        abandon_snapshot(store)?;
        start = prepare(store, databases, args, &mut scan, &mut record)?;
    }
    let mut importer = Importer::open(args, Origin::Server, databases, store)?;
    importer.is_resumed = record.progress.keys > 0;
    importer.has_other_keys = scan.lists_keys();
    let mut copy = Copy {
        importer,
        start,
        prefix: args.prefix.as_bytes(),
        namespace: (databases != Databases::All).then_some(&args.store.ns),
        samples: record.samples.clone(),
        keys: record.progress.keys,
        lasting_keys: record.lasting_keys,
        skipped_before: record.skipped,
        record,
        stored_at: host::now(),
    };
    let copied = (copy.store_record()).and_then(|()| Ok(scan.run(&mut copy)?));
    copy.finish(copied)
}

fn check_flags(args: &ImportArgs) -> Result<()> {
    if args.from.is_some() || args.key_field.is_some() || args.repeat.is_some() {
        return Err(Failure::usage(
            "--format, --key and --repeat require a file or a directory, not a URL",
        ));
    }
    if args.value_type == ValueType::Json {
        return Err(Failure::usage(
            "--type json requires a file or a directory: a copy of a server keeps its types",
        ));
    }
    if args.follow.has_follower_flag() {
        let message = "--cut-over and --resync require --follow";
        return Err(Failure::usage(message).advise("put --follow before the URL"));
    }
    if args.skip > 0 {
        let message = "--skip cannot resume the copy of a server, because its keys have no order";
        return Err(Failure::usage(message).advise("run the command again without --skip"));
    }
    Ok(())
}

fn abandon(args: &ImportArgs) -> Result<()> {
    let store = Store::open(&args.store, Access::Write)?;
    let had_snapshot = abandon_snapshot(&store)?;
    let record = match Record::load(&store) {
        // An older server has no records.
        Err(refusal) if refusal.reason == Reason::Rejected => None,
        record => record?,
    };
    let Some(mut record) = record else {
        if had_snapshot {
            return store.close();
        }
        let message = format!(
            "the namespace {} has no unfinished scan or snapshot",
            args.store.ns
        );
        let advice = "a follower ends with --follow URL --cut-over, and with --offline if its source is gone";
        return Err(Failure::new(Exit::NotFound, message).advise(advice));
    };
    delete_partial_key(&store, &mut record)?;
    Record::store(None, &store)?;
    warn(format_args!(
        "abandoned the copy from {}: FirnDB keeps the keys that it has, and lacks the others",
        record.source
    ));
    store.close()
}

/// Deletes the collection that a copy was in the middle of.
fn delete_partial_key(store: &Store, record: &mut Record) -> Result<()> {
    let Some(key) = record.partial_key.take() else {
        return Ok(());
    };
    if exists(store, &key) {
        store
            .namespace(&key.namespace)?
            .command(&[b"DEL", &key.name])?;
        warn(format_args!(
            "deleted the key {}, which the unfinished copy may have stored only in part",
            show_key(&key.name)
        ));
    }
    Ok(())
}

/// A key that the user may not read counts as existing.
fn exists(store: &Store, key: &CopiedKey) -> bool {
    let Ok(store) = store.namespace(&key.namespace) else {
        return false;
    };
    match store.command(&[b"EXISTS", &key.name]) {
        Ok(reply) => reply == b"1",
        Err(refusal) => refusal.reason == Reason::Denied,
    }
}

/// The namespaces that a copy writes to, and that have keys with its prefix.
pub(super) fn filled_namespaces(
    store: &Store,
    databases: Databases,
    args: &ImportArgs,
) -> Result<Vec<String>> {
    let prefix = args.prefix.as_bytes();
    let first_key = Range {
        start: prefix.to_vec(),
        end: prefix_end(prefix),
        keys_only: true,
        limit: Some(1),
        ..Range::default()
    };
    let mut filled = Vec::new();
    for name in store.databases(databases, &args.store.ns)?.into_values() {
        store.namespace(&name)?.scan(&first_key, &mut |_| {
            filled.push(name.clone());
            Ok(false)
        })?;
    }
    Ok(filled)
}

/// What was decided before the first key.
#[derive(Default)]
struct Start {
    /// Whether the target stores records. An older server does not, nor one that denies it to the user.
    has_records: bool,
    /// The namespaces whose keys `--replace` deletes, once the source has sent a key.
    to_replace: Vec<Store>,
}

/// Resumes `scan` and replaces `record` by the stored one, if that is safe.
fn prepare(
    store: &Store,
    databases: Databases,
    args: &ImportArgs,
    scan: &mut Scan,
    record: &mut Record,
) -> Result<Start> {
    let mut start = Start::default();
    let mut earlier = match Record::load(store) {
        Ok(earlier) => {
            start.has_records = true;
            earlier
        }
        Err(refusal) if refusal.reason == Reason::Transient => return Err(refusal.into()),
        Err(_) => None,
    };
    if let Some(earlier) = &mut earlier {
        delete_partial_key(store, earlier)?;
    }
    // A user may write without the permission to read.
    let filled = match filled_namespaces(store, databases, args) {
        Err(failure) if args.follow.replace => return Err(failure),
        filled => filled.unwrap_or_default(),
    };
    record.had_keys = !filled.is_empty() && !args.follow.replace;
    match earlier {
        Some(earlier)
            if earlier.source != record.source || earlier.selection != record.selection =>
        {
            warn(format_args!(
                "an unfinished copy from {} had another source, --db, --match, --prefix or --replace. It is abandoned: \
                 FirnDB lacks its remaining keys, unless this copy has them",
                earlier.source
            ));
        }
        Some(earlier) => match resume(store, &filled, scan, &earlier, args.scan.resume) {
            Ok(()) => {
                note(format_args!(
                    "resuming after {} keys",
                    count(earlier.progress.keys)
                ));
                *record = earlier;
            }
            Err(cause) => note(format_args!(
                "the unfinished copy starts again, because {cause}"
            )),
        },
        None if args.scan.resume => note(format_args!("there is no unfinished copy to resume")),
        None => {}
    }
    if record.had_keys {
        warn(format_args!("{KEPT_KEYS}"));
    }
    if args.follow.replace && record.progress.keys == 0 {
        let namespaces = filled.iter().map(|name| store.namespace(name));
        start.to_replace = namespaces.collect::<Result<_>>()?;
    }
    Ok(start)
}

/// Returns why the scan of `earlier` cannot be continued.
fn resume(
    store: &Store,
    namespaces: &[String],
    scan: &mut Scan,
    earlier: &Record,
    accepts_writes: bool,
) -> std::result::Result<(), &'static str> {
    let checkpoint = earlier
        .checkpoint
        .as_ref()
        .ok_or("it had not finished a page")?;
    let counts = namespaces
        .iter()
        .map(|name| store.count_keys(name).unwrap_or(0));
    let found: u64 = counts.sum();
    let mut expected = earlier.lasting_keys.saturating_sub(earlier.skipped);
    if found > MAX_EXACT_KEYS {
        expected = expected * MIN_ESTIMATE_PERCENT / 100;
    }
    let is_lost =
        |key: &CopiedKey| key.expires_at_ms > now_ms() + EXPIRY_MARGIN_MS && !exists(store, key);
    if found < expected || earlier.samples.iter().any(is_lost) {
        return Err("FirnDB no longer has the keys that it copied");
    }
    scan.resume(checkpoint, accepts_writes)
}

/// Passes the entries of a scan to the importer, and keeps the record.
struct Copy<'a> {
    importer: Importer<'a>,
    start: Start,
    prefix: &'a [u8],
    /// `None` if each database has its own.
    namespace: Option<&'a String>,
    /// The state at the last checkpoint.
    record: Record,
    stored_at: Instant,
    /// The counts and samples of [`Record`], with the entries after the checkpoint.
    keys: u64,
    lasting_keys: u64,
    samples: Vec<CopiedKey>,
    /// The bad entries that earlier runs have skipped.
    skipped_before: u64,
}

impl Copy<'_> {
    fn store_record(&mut self) -> Result<()> {
        self.stored_at = host::now();
        if !self.start.has_records {
            return Ok(());
        }
        self.record.progress.reported_at_ms = Some(now_ms());
        self.importer.store_record(Some(self.record.clone()))
    }

    fn store_record_if_due(&mut self) -> Result<()> {
        if host::now() - self.stored_at < RECORD_INTERVAL {
            return Ok(());
        }
        self.store_record()
    }

    fn key_of(&self, entry: &Entry) -> CopiedKey {
        let namespace = self.namespace.cloned();
        CopiedKey {
            namespace: namespace.unwrap_or_else(|| database_name(entry.db as usize)),
            name: [self.prefix, &entry.key].concat(),
            expires_at_ms: entry.expiry.map_or(u64::MAX, Expiry::at_ms),
        }
    }

    /// Counts a complete key. The first sample is the key that lives longest, and the others double their distances.
    fn count_key(&mut self, entry: &Entry) {
        self.keys += 1;
        self.lasting_keys += u64::from(entry.expiry.is_none());
        self.record.partial_key = None;
        if self.keys.is_power_of_two() {
            self.samples.push(self.key_of(entry));
        }
        let expires_at_ms = entry.expiry.map_or(u64::MAX, Expiry::at_ms);
        if self
            .samples
            .first()
            .is_some_and(|longest| longest.expires_at_ms < expires_at_ms)
        {
            self.samples[0] = self.key_of(entry);
        }
    }

    fn replace(&mut self) -> Result<()> {
        for namespace in self.start.to_replace.drain(..) {
            if self.prefix.is_empty() {
                namespace.command(&[b"FLUSHDB"])?;
            } else {
                namespace.command(&[b"FIRN.DELPREFIX", self.prefix])?;
            }
        }
        Ok(())
    }

    fn finish(mut self, copied: Result<firn_import::redis::scan::Writes>) -> Result<()> {
        let writes = match copied {
            Ok(writes) => writes,
            Err(failure) => {
                // If the writer has failed, the importer reports that.
                let _ = self.store_record();
                return self.importer.finish(Err(failure));
            }
        };
        let mut ended = Ok(());
        if self.start.has_records {
            ended = self.importer.store_record(None);
        }
        self.importer.finish(ended)?;
        if self.skipped_before > 0 {
            warn(format_args!(
                "{} bad entries were skipped before the copy was resumed",
                count(self.skipped_before)
            ));
        }
        if !self.start.to_replace.is_empty() {
            warn(format_args!(
                "--replace has deleted nothing, because no key was copied"
            ));
        }
        import_scan::print_promise(writes);
        if self.record.had_keys {
            warn(format_args!(
                "FirnDB may have keys that the source does not: `firn compare` lists them"
            ));
        }
        Ok(())
    }
}

impl Receiver for Copy<'_> {
    fn entry(
        &mut self,
        entry: firn_import::error::Result<Entry>,
    ) -> firn_import::error::Result<()> {
        if let Ok(entry) = &entry
            && entry.kind.is_key()
        {
            self.replace()?;
            if entry.kind.is_last() {
                self.count_key(entry);
            } else if entry.kind.is_first() {
                self.record.partial_key = Some(self.key_of(entry));
                self.store_record()?;
            } else {
                // A large collection can take minutes.
                self.store_record_if_due()?;
            }
        }
        self.importer.on_entry(entry)
    }

    fn checkpoint(&mut self, checkpoint: Checkpoint) -> firn_import::error::Result<()> {
        self.record.checkpoint = Some(checkpoint);
        self.record.progress.keys = self.keys;
        self.record.lasting_keys = self.lasting_keys;
        self.record.samples.clone_from(&self.samples);
        self.record.skipped = self.skipped_before + self.importer.skipped();
        Ok(self.store_record_if_due()?)
    }
}
