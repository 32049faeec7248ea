//! `firn import redis://...`: copies a running Redis server (the source) into FirnDB (the target) with `SCAN` and
//! `DUMP`.
//!
//! About once a second, the copy stores a progress record in the target. The record has a checkpoint (the `SCAN`
//! cursors), from which an interrupted copy can resume. A finished copy deletes the record.
//!
//! | A crash | Leaves | The next run |
//! |---|---|---|
//! | before the first record | the target as it was | starts from the beginning |
//! | after `--replace` has deleted keys | a record without copied keys | deletes again |
//! | during the copy | a record, and at least the keys before its checkpoint | resumes, or says why it starts again |
//! | within a large collection | a part of it, which the record names | first deletes that key, as `--abandon` does |
//! | after the last key | all keys, and still a record | repeats the last pages |

use std::sync::Arc;
use std::time::Duration;

use firn_io::clock::{Clock as _, SystemClock};
use firn_redis::database_name;

use crate::entry::{Entry, Expiry, now_ms};
use crate::error::{Cause, Failure, Result};
use crate::importer::{Host, Importer, Origin, Settings};
use crate::messages::{note, warn};
use crate::redis::connection::Source;
use crate::redis::follow::abandon_snapshot;
use crate::redis::migration::{Migration, Step};
use crate::redis::rdb::Databases;
use crate::redis::scan::{self, Checkpoint, CopiedKey, Receiver, Record, Scan, Writes};
use crate::redis::target::{MAX_EXACT_KEYS, Reason, Target};
use crate::text::{count, show_key};

/// How often the record is stored.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);
/// A copy resumes only if the target still has the keys copied so far. If the target's key count is only an estimate,
/// it must reach this percentage of the expected count.
const MIN_ESTIMATE_PERCENT: u64 = 80;

/// Before resuming, some copied keys are looked up in the target. A key that expires within this margin is not checked,
/// because the target's clock may be ahead of ours.
const EXPIRY_MARGIN_MS: u64 = 5_000;

/// The warning for a target that had keys.
const KEPT_KEYS: &str = "FirnDB had keys before this copy. It overwrites those that the source has, and keeps \
                                    all others, also those that the source has deleted since an earlier copy: \
                                    --replace deletes them first";

/// The settings of [`copy`].
#[derive(Clone, Debug)]
pub struct Options<'a> {
    /// Which keys to read, and how much load to put on the source.
    pub scan: scan::Options,
    /// Where to store it.
    pub settings: Settings<'a>,
    /// Whether the keys of the target are deleted first.
    pub replace: bool,
    /// Whether to resume an unfinished copy although the source was written since it began.
    pub resume: bool,
}

/// Copies the keys, libraries and indexes of a source, and reports the result.
pub fn copy(source: &Source, options: &Options<'_>, host: &mut dyn Host) -> Result<()> {
    let settings = options.settings;
    let databases = settings.databases;
    let mut scan = Scan::open(source, options.scan.clone())?;
    let mut record = Record {
        source: source.address(),
        selection: format!(
            "{:?}",
            (
                databases.to_string(),
                &options.scan.pattern,
                settings.prefix,
                options.replace
            )
        ),
        prefix: Some(settings.prefix.to_vec()),
        ..Record::default()
    };
    record.progress.source_keys = scan.source_keys();
    let store = host.open_target()?;
    let mut start = Start::default();
    if let Some(store) = &store {
        let migration = Migration::load(&**store, databases, settings.namespace)?;
        let step = Step::Scan {
            prefix: settings.prefix,
            replace: options.replace,
        };
        migration.admit(step, source)?;
        scan.expect_aliases(migration.aliases());
        abandon_snapshot(&**store)?;
        start = prepare(&**store, options, &mut scan, &mut record)?;
    }
    let mut importer = Importer::open(settings, host, Origin::Server, store)?;
    let clock = SystemClock::new();
    importer.is_resumed = record.progress.keys > 0;
    importer.has_other_keys = scan.lists_keys();
    let mut copy = Copy {
        importer,
        start,
        prefix: settings.prefix,
        namespace: (databases != Databases::All).then_some(settings.namespace),
        samples: record.samples.clone(),
        keys: record.progress.keys,
        lasting_keys: record.lasting_keys,
        skipped_before: record.skipped,
        record,
        stored_at: clock.monotonic(),
        clock,
    };
    let copied = (copy.store_record()).and_then(|()| scan.run(&mut copy));
    copy.finish(copied)
}

/// Ends an unfinished scan or snapshot in `store`, whose namespace is `namespace`, and keeps its keys.
pub fn abandon(store: &dyn Target, namespace: &str) -> Result<()> {
    let had_snapshot = abandon_snapshot(store)?;
    let Some(mut record) = Record::load(store)? else {
        if had_snapshot {
            return Ok(());
        }
        let message = format!("the namespace {namespace} has no unfinished scan or snapshot");
        let advice = "a follower ends with --follow URL --cut-over, and with --offline if its source is gone";
        return Err(Failure::new(Cause::NotFound, message).advise(advice));
    };
    delete_partial_key(store, &mut record)?;
    Record::store(None, store)?;
    warn(format_args!(
        "abandoned the copy from {}: FirnDB keeps the keys that it has, and lacks the others",
        record.source
    ));
    Ok(())
}

/// Deletes the collection that a copy was in the middle of.
fn delete_partial_key(store: &dyn Target, record: &mut Record) -> Result<()> {
    let Some(key) = record.partial_key.take() else {
        return Ok(());
    };
    if exists(store, &key) {
        store
            .in_namespace(&key.namespace)?
            .command(&[b"DEL", &key.name])?;
        warn(format_args!(
            "deleted the key {}, which the unfinished copy may have stored only in part",
            show_key(&key.name)
        ));
    }
    Ok(())
}

/// A key that the user may not read counts as existing.
fn exists(store: &dyn Target, key: &CopiedKey) -> bool {
    let Ok(store) = store.in_namespace(&key.namespace) else {
        return false;
    };
    match store.command(&[b"EXISTS", &key.name]) {
        Ok(reply) => reply == b"1",
        Err(refusal) => refusal.reason == Reason::Denied,
    }
}

/// What `prepare` has found out about the target before the first key is copied.
#[derive(Default)]
struct Start {
    /// Whether the target stores records. It may deny that to the user.
    has_records: bool,
    /// The namespaces whose keys `--replace` deletes, once the source has sent a key.
    to_replace: Vec<Arc<dyn Target>>,
}

/// Resumes `scan` and replaces `record` by the stored one, if that is safe.
fn prepare(
    store: &dyn Target,
    options: &Options<'_>,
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
    // The user may be allowed to write but not to read, so a failed check for existing keys matters only with
    // `--replace`.
    let settings = options.settings;
    let filled =
        match store.filled_namespaces(settings.databases, settings.namespace, settings.prefix) {
            Err(refusal) if options.replace => return Err(refusal.into()),
            filled => filled.unwrap_or_default(),
        };
    record.had_keys = !filled.is_empty() && !options.replace;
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
        Some(earlier) => match resume(store, &filled, scan, &earlier, options.resume) {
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
        None if options.resume => note(format_args!("there is no unfinished copy to resume")),
        None => {}
    }
    if record.had_keys {
        warn(format_args!("{KEPT_KEYS}"));
    }
    if options.replace && record.progress.keys == 0 {
        for name in &filled {
            start.to_replace.push(store.in_namespace(name)?);
        }
    }
    Ok(start)
}

/// Continues `scan` from the checkpoint of `earlier`, or returns the reason why that is not safe.
fn resume(
    store: &dyn Target,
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
    /// The target namespace. `None` if each Redis database goes to a namespace of its own.
    namespace: Option<&'a str>,
    /// The state at the last checkpoint.
    record: Record,
    clock: SystemClock,
    stored_at: Duration,
    /// Running values for the fields of [`Record`]. Unlike `record`, they include the entries since the last
    /// checkpoint.
    keys: u64,
    lasting_keys: u64,
    samples: Vec<CopiedKey>,
    /// The bad entries that earlier runs have skipped.
    skipped_before: u64,
}

impl Copy<'_> {
    fn store_record(&mut self) -> Result<()> {
        self.stored_at = self.clock.monotonic();
        if !self.start.has_records {
            return Ok(());
        }
        self.record.progress.reported_at_ms = Some(now_ms());
        self.importer.store_record(Some(self.record.clone()))
    }

    fn store_record_if_due(&mut self) -> Result<()> {
        if self.clock.monotonic() - self.stored_at < RECORD_INTERVAL {
            return Ok(());
        }
        self.store_record()
    }

    fn key_of(&self, entry: &Entry) -> CopiedKey {
        let namespace = self.namespace.map(str::to_owned);
        CopiedKey {
            namespace: namespace.unwrap_or_else(|| database_name(entry.db as usize)),
            name: [self.prefix, &entry.key].concat(),
            expires_at_ms: entry.expiry.map_or(u64::MAX, Expiry::at_ms),
        }
    }

    /// Counts a completely copied key, and updates the sample keys that a resumed copy looks up in the target. Keys
    /// number 1, 2, 4, 8, ... are sampled. The first sample is then replaced by whichever key expires last.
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

    fn finish(mut self, copied: Result<Writes>) -> Result<()> {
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
        print_promise(writes);
        if self.record.had_keys {
            warn(format_args!(
                "FirnDB may have keys that the source does not: `firn compare` lists them"
            ));
        }
        Ok(())
    }
}

impl Receiver for Copy<'_> {
    fn entry(&mut self, entry: Result<Entry>) -> Result<()> {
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
                // Store the record between parts too, because copying one large collection can take minutes.
                self.store_record_if_due()?;
            }
        }
        self.importer.on_entry(entry)
    }

    fn checkpoint(&mut self, checkpoint: Checkpoint) -> Result<()> {
        self.record.checkpoint = Some(checkpoint);
        self.record.progress.keys = self.keys;
        self.record.lasting_keys = self.lasting_keys;
        self.record.samples.clone_from(&self.samples);
        self.record.skipped = self.skipped_before + self.importer.skipped();
        self.store_record_if_due()
    }
}

/// Tells the user whether the finished copy is exact, which it is only if the source was not written meanwhile.
fn print_promise(writes: Writes) {
    let cause = match writes {
        Writes::None => {
            return note(format_args!("the source was not written during the copy"));
        }
        Writes::Unknown => "the source does not show whether it was written during the copy",
        Writes::Some => "the source was written during the copy",
    };
    warn(format_args!(
        "{cause}. Keys, and the elements of large collections, are from different times, and later writes and \
         deletions are missing. For an exact copy, stop the writers and run the command with --replace"
    ));
}
