//! Applies snapshots and command streams to a [`Target`](crate::redis::target::Target), with every expiry time held.
//!
//! The input is cut into *units*: a key or a part of one, a command, or `MULTI` to `EXEC`. A batch holds whole units
//! and is atomic. If the target rejects a batch, its units are sent one by one, so that all units before the bad one
//! are applied and the error names it.

mod documents;
mod reads;

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead;

use firn_rdb::Object;
use firn_rdb::decode::Whole;
use firn_rdb::payload::Payload;
use firn_redis::import::batch;
use firn_redis::syntax::args::ArgBuffer;
use firn_redis::table::COMMANDS;
use firn_redis::{DATABASES, database_name};

pub(super) use self::documents::Documents;
use self::reads::Read;
use crate::entry::{Entry, Kind, library_name};
use crate::error::{Cause, Failure, Result};
use crate::messages::{Omissions, warn};
use crate::redis::indexes::Change;
use crate::redis::info::slots::Slots;
use crate::redis::json_dialect::Dialect;
use crate::redis::migration::state::Position;
use crate::redis::rdb::{self, Databases, Properties};
use crate::redis::resp::{Words, number};
use crate::redis::rewrite::{self, Outcome, Problem, rewrite};
use crate::redis::target::{Reason, Refusal};
use crate::text::show_key;

/// A batch is sent when it has this many bytes or units.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_UNITS: usize = 4_096;
/// A longer string is written in pieces with `APPEND`, because the limit for a request is lower than the limit for a
/// value.
const STRING_PIECE_BYTES: usize = 16 << 20;
/// The largest transaction that is buffered. No store accepts a larger one.
const MAX_BLOCK_BYTES: usize = 512 << 20;
const NO_SUCH_COMMAND: &str = "FirnDB does not have this command";

/// What differs between following a server and loading an append-only file.
pub(super) trait Destination {
    /// Whether this is a dry run, in which batches are checked but not kept. No batch then sees the effect of an
    /// earlier one, and no warning is printed.
    const IS_DRY_RUN: bool = false;

    /// Applies a batch atomically. `after` is the position at its end.
    fn apply(&mut self, batch: &[u8], after: &Position) -> std::result::Result<(), Refusal>;

    /// The databases that have a namespace.
    fn existing_databases(&mut self) -> Result<Vec<u64>>;

    /// Creates a namespace explicitly. Needed for high database numbers, whose namespaces a batch does not create by
    /// selecting them.
    fn create(&mut self, namespace: &str) -> Result<()>;

    /// Fails if the import must not delete the keys of this namespace.
    fn check_deletable(&mut self, namespace: &str) -> Result<()>;

    /// Whether a command that cannot be applied can be made up for by loading a new snapshot.
    fn can_resync(&self) -> bool {
        false
    }

    /// Records that the source has changed a search index. The record is stored with the next batch.
    fn change_indexes(&mut self, _db: u64, _change: Change<'_>) {}

    /// Whether a key holds a value that is not a document. Only a follower is asked.
    fn has_other_type(&mut self, _namespace: &str, _key: &[u8]) -> Result<bool> {
        Ok(false)
    }

    /// Records how many keys of a snapshot were read.
    fn count_loaded(&mut self, _keys: u64) {}

    /// Records that a key or command was skipped. The count is stored with the next batch.
    fn count_skipped(&mut self) {}
}

/// What to read, and where to store it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings<'a> {
    /// The databases of the source.
    pub(super) databases: Databases,
    /// The namespace for [`Databases::One`].
    pub(super) namespace: &'a str,
    /// Whether to report and skip what cannot be applied, instead of stopping.
    pub(super) skip_bad: bool,
}

/// The part of the target that belongs to one primary of a Redis Cluster. Its input changes nothing else.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    pub(super) slots: Slots,
    /// The function libraries that other primaries have.
    pub(super) other_libraries: BTreeSet<String>,
}

#[derive(Debug)]
struct Unit {
    records: Vec<u8>,
    /// The JSON documents to read from the source and insert into `records` before the unit is applied.
    reads: Vec<Read>,
    /// The command and key, for an error message.
    label: String,
    after: Position,
    /// For a part of a large value: its database and key.
    part_of: Option<(u64, Vec<u8>)>,
}

/// What the caller must do after a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Continue,
    /// Load a new snapshot, because the command cannot be translated into writes. The text says why.
    Resync(&'static str),
}

pub(super) struct Replayer<'a, D> {
    pub(super) destination: D,
    pub(super) settings: Settings<'a>,
    /// The position after the last queued unit.
    pub(super) position: Position,
    /// Maps each source database that `SWAPDB` has moved to the target database that holds its keys. `None` if the
    /// destination cannot track swaps.
    pub(super) swaps: Option<BTreeMap<u64, u64>>,
    /// `None` if the input comes from a server that has all keys.
    pub(super) scope: Option<Scope>,
    /// The databases that were selected so far.
    used: BTreeSet<u64>,
    units: Vec<Unit>,
    unit_bytes: usize,
    /// The commands since `MULTI`, and their size.
    block: Option<(Vec<Words>, usize)>,
    /// A large value whose remaining parts are skipped.
    abandoned: Option<(u64, Vec<u8>)>,
    /// `None` for a file, whose JSON commands are replayed in its `dialect`.
    pub(super) documents: Option<Documents>,
    dialect: Dialect,
    /// The reads of the unit that is being translated.
    reads: Vec<Read>,
    pub(super) keys: u64,
    pub(super) commands: u64,
    /// The number of writes by clients. It excludes the deletions that the source sends for expired data.
    pub(super) client_writes: u64,
    pub(super) skipped: u64,
    pub(super) omissions: Omissions,
}

/// Why a command was not translated.
#[derive(derive_more::From)]
enum Stop {
    #[from]
    Problem(Problem),
    #[from]
    Failed(Failure),
    Resync(&'static str),
}

fn database(word: Option<&Vec<u8>>) -> std::result::Result<u64, Problem> {
    let db = word.and_then(|word| number::<u32>(word));
    db.map(u64::from).ok_or_else(|| "invalid database".into())
}

/// The number of a command in [`COMMANDS`].
fn row_of(words: &Words) -> std::result::Result<u16, Problem> {
    let row = COMMANDS.row_of(ArgBuffer::from_iter(words.iter().take(2)).args());
    row.ok_or_else(|| NO_SUCH_COMMAND.into())
}

/// The keys that the command in this row names.
fn keys_of(row: u16, words: &Words) -> Vec<&Vec<u8>> {
    let command = &COMMANDS.rows[usize::from(row)];
    if !command.accepts_arity(words.len()) {
        return Vec::new();
    }
    let args = ArgBuffer::from_iter(words.iter());
    command
        .key_positions(args.args())
        .filter_map(|at| words.get(at))
        .collect()
}

fn label_of(words: &Words) -> String {
    let name = show_key(&words[0]).to_uppercase();
    (words.get(1)).map_or_else(|| name.clone(), |key| format!("{name} {}", show_key(key)))
}

impl<'a, D: Destination> Replayer<'a, D> {
    pub(super) fn new(destination: D, settings: Settings<'a>) -> Self {
        Self {
            destination,
            settings,
            position: Position::default(),
            swaps: None,
            scope: None,
            used: BTreeSet::new(),
            units: Vec::new(),
            unit_bytes: 0,
            block: None,
            abandoned: None,
            documents: None,
            dialect: Dialect::Unknown,
            reads: Vec::new(),
            keys: 0,
            commands: 0,
            client_writes: 0,
            skipped: 0,
            omissions: Omissions::default(),
        }
    }

    /// Discards all input that is not applied, and continues at `position`.
    pub(super) fn rewind(&mut self, position: Position) {
        self.position = position;
        self.unit_bytes = 0;
        self.block = None;
        self.documents = None;
        self.reads.clear();
        self.units.clear();
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        self.block.is_some()
    }

    /// The database that stores the source's database `db`.
    pub(super) fn storage_of(&self, db: u64) -> u64 {
        *(self.swaps.as_ref().and_then(|swaps| swaps.get(&db))).unwrap_or(&db)
    }

    pub(super) fn namespace_of(&self, db: u64) -> String {
        match self.settings.databases {
            Databases::All => database_name(self.storage_of(db) as usize),
            Databases::One(_) => self.settings.namespace.to_owned(),
        }
    }

    fn is_in_scope(&self, key: &[u8]) -> bool {
        let scope = self.scope.as_ref();
        scope.is_none_or(|scope| scope.slots.has_key(key))
    }

    /// Whether a command is about keys in a slot outside of the scope. All keys of a command have the same slot.
    fn is_out_of_scope(&self, row: u16, words: &Words) -> bool {
        self.scope.is_some()
            && keys_of(row, words)
                .first()
                .is_some_and(|key| !self.is_in_scope(key))
    }

    /// Function libraries are global to the server, so they are imported only into the default namespace.
    fn takes_functions(&self) -> bool {
        self.settings.namespace == firn_engine::DEFAULT_NAMESPACE
    }

    fn put_select(&mut self, records: &mut Vec<u8>, db: u64) -> Result<()> {
        let (namespace, stored) = (self.namespace_of(db), self.storage_of(db));
        if !self.used.contains(&stored) && stored >= DATABASES as u64 {
            self.destination.create(&namespace)?;
        }
        self.used.insert(stored);
        batch::put_select(records, &namespace);
        Ok(())
    }

    // ---- batches --------------------------------------------------------------------------------

    fn queue(
        &mut self,
        records: Vec<u8>,
        label: String,
        part_of: Option<(u64, Vec<u8>)>,
    ) -> Result<()> {
        if self.unit_bytes + records.len() > BATCH_BYTES || self.units.len() == BATCH_UNITS {
            self.flush()?;
        }
        self.unit_bytes += records.len();
        self.units.push(Unit {
            records,
            reads: std::mem::take(&mut self.reads),
            label,
            after: self.position.clone(),
            part_of,
        });
        Ok(())
    }

    /// Applies all queued units.
    pub(super) fn flush(&mut self) -> Result<()> {
        let mut units = std::mem::take(&mut self.units);
        units.retain(|unit| unit.part_of.is_none() || unit.part_of != self.abandoned);
        self.unit_bytes = 0;
        if units.iter().any(|unit| !unit.reads.is_empty()) {
            return self.apply_with_documents(units);
        }
        self.apply(units)
    }

    fn apply(&mut self, units: Vec<Unit>) -> Result<()> {
        if let [_, .., last] = &units[..] {
            let mut all = batch::HEADER.to_vec();
            units.iter().for_each(|unit| all.extend(&unit.records));
            match self.destination.apply(&all, &last.after) {
                Err(refusal) if matches!(refusal.reason, Reason::Rejected | Reason::Denied) => {}
                done => return Ok(done?),
            }
        }
        units
            .into_iter()
            .try_for_each(|unit| self.apply_alone(unit))
    }

    fn apply_alone(&mut self, unit: Unit) -> Result<()> {
        if unit.part_of.is_some() && unit.part_of == self.abandoned {
            return Ok(());
        }
        let all = [&batch::HEADER[..], &unit.records].concat();
        let Err(refusal) = self.destination.apply(&all, &unit.after) else {
            return Ok(());
        };
        let is_skippable = match refusal.reason {
            Reason::Rejected => true,
            Reason::Denied => unit.label.starts_with("FUNCTION"),
            Reason::Transient | Reason::Other => return Err(refusal.failure),
        };
        self.skip(&unit.label, refusal.failure, is_skippable)?;
        let mut undo = batch::HEADER.to_vec();
        if let Some((db, key)) = &unit.part_of {
            self.put_select(&mut undo, *db)?;
            batch::put_command(&mut undo, &[&b"DEL"[..], key]);
            self.abandoned = unit.part_of;
        }
        Ok(self.destination.apply(&undo, &unit.after)?)
    }

    /// Reports what cannot be applied if it may be skipped, and otherwise fails.
    fn skip(&mut self, label: &str, failure: Failure, is_skippable: bool) -> Result<()> {
        let message = format!(
            "cannot apply {label}: {}",
            failure.message.unwrap_or_default()
        );
        if !is_skippable || !self.settings.skip_bad {
            let remedy = if self.destination.can_resync() {
                "--resync loads a new snapshot, if FirnDB can store all its keys; --skip-bad continues without it"
            } else {
                "--skip-bad continues without it"
            };
            let advice = is_skippable.then(|| remedy.into());
            return Err(Failure {
                advice,
                ..Failure::new(Cause::Refused, message)
            });
        }
        self.skipped += 1;
        self.destination.count_skipped();
        if !D::IS_DRY_RUN {
            warn(format_args!("skipped: {message}"));
        }
        Ok(())
    }

    // ---- snapshots ------------------------------------------------------------------------------

    /// Queues the keys and function libraries of RDB data.
    pub(super) fn load(&mut self, input: &mut dyn BufRead, verifies: bool) -> Result<Properties> {
        self.abandoned = None;
        let databases = self.settings.databases;
        let properties = rdb::read(input, databases, verifies, &mut |entry| match entry {
            Ok(entry) => self.entry(entry),
            Err(failure) => self.skip("the snapshot", failure, true),
        })?;
        if !D::IS_DRY_RUN {
            properties.report_omissions();
        }
        self.dialect = properties.dialect;
        self.position.db = properties.stream_db;
        Ok(properties)
    }

    fn entry(&mut self, mut entry: Entry) -> Result<()> {
        let mut records = Vec::with_capacity(entry.key.len() + entry.value.len() + 32);
        if entry.kind == Kind::Function {
            if D::IS_DRY_RUN {
                if !self.takes_functions() {
                    return Ok(());
                }
                // The snapshot replaces the source's old libraries, which may have the same function names.
                let old = self.position.libraries.clone();
                self.flush_libraries(&mut records);
                self.position.libraries = old;
            }
            self.load_library(&mut records, &entry.value);
            let label = format!("FUNCTION LOAD {}", show_key(&entry.key));
            return self.queue(records, label, None);
        }
        if !self.is_in_scope(&entry.key) {
            return Ok(());
        }
        let (is_first, is_last) = (entry.kind.is_first(), entry.kind.is_last());
        self.keys += u64::from(is_last);
        self.destination.count_loaded(self.keys);
        let (mut rest, label) = (Vec::new(), format!("key {}", show_key(&entry.key)));
        if entry.kind == Kind::String {
            rest = entry
                .value
                .split_off(entry.value.len().min(STRING_PIECE_BYTES));
            entry.value = batch::encode(&Object::String(entry.value));
        }
        let is_whole = is_first && is_last && rest.is_empty();
        let part_of = (!is_whole).then(|| (entry.db, entry.key.clone()));
        self.put_select(&mut records, entry.db)?;
        let selection = records.clone();
        match hold_entry(&mut entry) {
            Ok(at) if !entry.deleted => {
                let is_continuation = !is_first && !D::IS_DRY_RUN;
                batch::put_value(&mut records, &entry.key, &entry.value, at, is_continuation);
            }
            held => {
                batch::put_command(&mut records, &[&b"DEL"[..], &entry.key]);
                if let Err(problem) = held
                    && (part_of.is_none() || part_of != self.abandoned)
                {
                    self.skip(&label, Failure::usage(problem), true)?;
                    self.flush()?;
                    self.abandoned = part_of;
                }
                return self.queue(records, label, None);
            }
        }
        if D::IS_DRY_RUN && !rest.is_empty() {
            // In a dry run, set only the string's last byte. That tests whether the target accepts this length.
            let last = (STRING_PIECE_BYTES + rest.len() - 1).to_string();
            let words = [&b"SETRANGE"[..], &entry.key, last.as_bytes(), b"x"];
            batch::put_command(&mut records, &words);
            return self.queue(records, label, part_of);
        }
        for piece in rest.chunks(STRING_PIECE_BYTES) {
            let earlier = std::mem::replace(&mut records, selection.clone());
            self.queue(earlier, label.clone(), part_of.clone())?;
            batch::put_command(&mut records, &[&b"APPEND"[..], &entry.key, piece]);
        }
        self.queue(records, label, part_of)
    }

    /// Queues the deletion of all keys of the followed databases, and of the libraries that came from the source.
    pub(super) fn clear(&mut self) -> Result<()> {
        let mut records = Vec::new();
        self.flush_all(&mut records)?;
        self.flush_libraries(&mut records);
        self.queue(records, "FLUSHALL".into(), None)
    }

    /// Queues the deletion of keys.
    pub(super) fn delete(&mut self, namespace: &str, keys: &[Vec<u8>]) -> Result<()> {
        for key in keys {
            let mut records = Vec::new();
            batch::put_select(&mut records, namespace);
            batch::put_command(&mut records, &[&b"DEL"[..], key]);
            self.queue(records, format!("DEL {}", show_key(key)), None)?;
        }
        Ok(())
    }

    /// Queues the deletion of the libraries that came from the source.
    pub(super) fn delete_libraries(&mut self) -> Result<()> {
        let mut records = Vec::new();
        self.flush_libraries(&mut records);
        self.queue(records, "FUNCTION FLUSH".into(), None)
    }

    /// The namespaces of the followed databases that may have keys.
    pub(super) fn namespaces(&mut self) -> Result<Vec<String>> {
        if self.settings.databases != Databases::All {
            return Ok(vec![self.settings.namespace.to_owned()]);
        }
        let mut all = BTreeSet::from_iter(self.destination.existing_databases()?);
        all.extend(&self.used);
        Ok((all.into_iter().map(|db| database_name(db as usize))).collect())
    }

    fn flush_all(&mut self, records: &mut Vec<u8>) -> Result<()> {
        for namespace in self.namespaces()? {
            self.flush_namespace(records, &namespace)?;
        }
        Ok(())
    }

    fn flush_namespace(&mut self, records: &mut Vec<u8>, namespace: &str) -> Result<()> {
        self.flush()?;
        self.destination.check_deletable(namespace)?;
        batch::put_select(records, namespace);
        batch::put_command(records, &["FLUSHDB"]);
        Ok(())
    }

    // ---- function libraries ---------------------------------------------------------------------

    fn load_library(&mut self, records: &mut Vec<u8>, code: &[u8]) {
        let name = library_name(code);
        if !self.takes_functions() {
            return warn(format_args!(
                "the function library {name} was left out, because the import has --ns"
            ));
        }
        batch::put_command(records, &[&b"FUNCTION"[..], b"LOAD", b"REPLACE", code]);
        if !D::IS_DRY_RUN {
            self.position.libraries.insert(name);
        }
    }

    fn delete_library(&mut self, records: &mut Vec<u8>, name: &str) {
        let scope = self.scope.as_ref();
        let is_shared = scope.is_some_and(|scope| scope.other_libraries.contains(name));
        if self.position.libraries.remove(name) && !is_shared {
            // `FUNCTION DELETE` fails for a missing library, and this one may have been skipped or deleted. Load a stub
            // first, so that it exists.
            let stub = format!(
                "#!lua name={name}\nredis.register_function('{name}_deleted', function() end)"
            );
            batch::put_command(records, &["FUNCTION", "LOAD", "REPLACE", &stub]);
            batch::put_command(records, &["FUNCTION", "DELETE", name]);
        }
    }

    fn flush_libraries(&mut self, records: &mut Vec<u8>) {
        for name in self.position.libraries.clone() {
            self.delete_library(records, &name);
        }
    }

    fn function(
        &mut self,
        words: &Words,
        records: &mut Vec<u8>,
    ) -> std::result::Result<(), Problem> {
        let word = |at: usize| words.get(at).map_or(&[][..], Vec::as_slice);
        match &word(1).to_ascii_lowercase()[..] {
            b"load" => self.load_library(records, word(words.len() - 1)),
            b"delete" => self.delete_library(records, &String::from_utf8_lossy(word(2))),
            b"flush" => self.flush_libraries(records),
            b"restore" => {
                let libraries =
                    Payload::open(word(2)).and_then(|all| all.functions(MAX_BLOCK_BYTES));
                if word(3).eq_ignore_ascii_case(b"flush") {
                    self.flush_libraries(records);
                }
                for code in libraries.ok_or("invalid payload")? {
                    self.load_library(records, &code);
                }
            }
            _ => return Err("unknown subcommand".into()),
        }
        Ok(())
    }

    // ---- commands -------------------------------------------------------------------------------

    /// Queues a command that ends at `offset`.
    pub(super) fn command(&mut self, words: Words, offset: u64) -> Result<Next> {
        let is = |name: &str| {
            (words.first()).is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()))
        };
        let commands = match &mut self.block {
            None if is("multi") => {
                self.block = Some((Vec::new(), 0));
                return Ok(Next::Continue);
            }
            None => vec![words],
            Some(_) if is("exec") => self.block.take().unwrap_or_default().0,
            Some((block, bytes)) => {
                *bytes += words.iter().map(|word| word.len() + 32).sum::<usize>();
                block.push(words);
                if *bytes > MAX_BLOCK_BYTES {
                    let message = "cannot apply MULTI: the transaction is larger than 512 MiB";
                    return Err(Failure::new(Cause::Refused, message));
                }
                return Ok(Next::Continue);
            }
        };
        self.limit_marks()?;
        let mut records = Vec::new();
        let mut labels = Vec::new();
        for mut words in commands.into_iter().filter(|words| !words.is_empty()) {
            let (label, before) = (label_of(&words), records.len());
            match self.translate(&mut words, &mut records) {
                Ok(()) if records.len() > before && labels.len() < 16 => labels.push(label),
                Ok(()) => {}
                Err(Stop::Resync(why)) => return Ok(Next::Resync(why)),
                Err(Stop::Failed(failure)) => return Err(failure),
                Err(Stop::Problem(problem)) => {
                    self.flush()?;
                    self.skip(&label, Failure::usage(problem), true)?;
                }
            }
        }
        self.position.offset = offset;
        self.queue(records, labels.join(", "), None)?;
        Ok(Next::Continue)
    }

    fn translate(
        &mut self,
        words: &mut Words,
        records: &mut Vec<u8>,
    ) -> std::result::Result<(), Stop> {
        let (name, db) = (words[0].to_ascii_lowercase(), self.position.db);
        let databases = self.settings.databases;
        if matches!(&name[..], b"flushall" | b"flushdb") {
            // Redis drops its indexes whichever database is flushed.
            let is_global = name == b"flushall" || self.dialect != Dialect::Valkey;
            self.destination
                .change_indexes(db, Change::Flush { is_global });
            self.documents.iter_mut().for_each(Documents::record_flush);
        }
        match &name[..] {
            b"select" => {
                self.position.db = database(words.get(1))?;
                return Ok(());
            }
            b"function" => return Ok(self.function(words, records)?),
            // Valkey replicates changes of slots, which the follower reads from the cluster itself.
            b"cluster" => return Ok(()),
            b"flushdb" if !databases.contains(db) => return Ok(()),
            // Deleting all keys of some slots does not fit in one batch of bounded size, so these commands need a new
            // snapshot.
            b"trimslots" if self.scope.is_some() => {
                return Err(Stop::Resync(
                    "a primary has dropped the keys of slots that have moved",
                ));
            }
            b"flushall" | b"flushdb" | b"sflush" if self.scope.is_some() => {
                return Err(Stop::Resync("a primary has flushed keys"));
            }
            b"flushall" => return Ok(self.flush_all(records)?),
            b"swapdb" => return self.swap(database(words.get(1))?, database(words.get(2))?),
            b"move" | b"copy" if !self.retarget(&name, words)? => return Ok(()),
            _ if !databases.contains(db) => return Ok(()),
            b"flushdb" => {
                self.put_select(records, db)?;
                return Ok(self.flush_namespace(records, &self.namespace_of(db))?);
            }
            _ => {}
        }
        if name.starts_with(b"ft.") {
            return self.search_command(&name, words);
        }
        if name.starts_with(b"json.") {
            self.commands += 1;
            self.client_writes += 1;
            self.put_select(records, db)?;
            if self.documents.is_some() {
                return Ok(self.read_written_documents(words, records)?);
            }
            return self.replay_json(&name, std::mem::take(words), records);
        }
        match rewrite(&name, words)? {
            Outcome::Apply => {}
            Outcome::Ignore => return Ok(()),
            Outcome::WithoutProducer { applies } => {
                let what = "the deduplication state of idempotent stream producers was left out";
                self.omissions
                    .add(what, words.get(1).map_or(&[], |key| key));
                if !applies {
                    return Ok(());
                }
            }
        }
        let row = row_of(words)?;
        if self.is_out_of_scope(row, words) {
            return Ok(());
        }
        self.commands += 1;
        self.client_writes += u64::from(!matches!(&name[..], b"del" | b"unlink" | b"hdel"));
        self.put_select(records, db)?;
        if self.settle_documents(row, words, records)? {
            batch::put_command(records, words);
        }
        Ok(())
    }

    fn replay_json(
        &mut self,
        name: &[u8],
        words: Words,
        records: &mut Vec<u8>,
    ) -> std::result::Result<(), Stop> {
        row_of(&words)?;
        let key = words.get(1).cloned().unwrap_or_default();
        let adapted = self.dialect.adapt(name, words);
        if let Some(doubt) = adapted.doubt {
            self.omissions.add(doubt, &key);
        }
        for command in &adapted.commands {
            batch::put_command(records, command);
        }
        Ok(())
    }

    fn search_command(&mut self, name: &[u8], words: &Words) -> std::result::Result<(), Stop> {
        self.client_writes += 1;
        match Change::of(name, words) {
            Some(Change::Drop {
                deletes_keys: true, ..
            }) => {
                let why = "the source dropped an index with its keys, and did not name them";
                if self.destination.can_resync() {
                    return Err(Stop::Resync(why));
                }
                return Err(Stop::Problem(why.into()));
            }
            Some(change) => self.destination.change_indexes(self.position.db, change),
            None if matches!(name, b"ft.dictadd" | b"ft.dictdel") => {
                let what = "a dictionary for FT.SPELLCHECK was left out";
                self.omissions
                    .add(what, words.get(1).map_or(&[], |name| name));
            }
            None => return Err(Stop::Problem(NO_SUCH_COMMAND.into())),
        }
        Ok(())
    }

    fn swap(&mut self, one: u64, other: u64) -> std::result::Result<(), Stop> {
        let (databases, stored) = (
            self.settings.databases,
            [one, other].map(|db| self.storage_of(db)),
        );
        match &mut self.swaps {
            Some(swaps) => swaps.extend([(one, stored[1]), (other, stored[0])]),
            None if one != other && (databases.contains(one) || databases.contains(other)) => {
                return Err(Stop::Resync("the source ran SWAPDB"));
            }
            None => {}
        }
        Ok(())
    }

    /// Adapts the destination database of `MOVE` or `COPY`. Returns whether the command has an effect.
    fn retarget(&mut self, name: &[u8], words: &mut Words) -> std::result::Result<bool, Stop> {
        let is_option = |word: &Vec<u8>| word.eq_ignore_ascii_case(b"db");
        let at = match name {
            b"move" => Some(2),
            _ => words.iter().skip(3).position(is_option).map(|at| at + 4),
        };
        let (databases, from) = (self.settings.databases, self.position.db);
        let Some(at) = at else {
            return Ok(databases.contains(from));
        };
        let to = database(words.get(at))?;
        match (databases.contains(from), databases.contains(to)) {
            (false, true) => {
                return Err(Stop::Resync(
                    "a key came from a database that is not followed",
                ));
            }
            (true, false) if name == b"move" => {
                words[0] = b"DEL".to_vec();
                words.truncate(2);
            }
            (_, false) => return Ok(false),
            (true, true) if from == to => drop(words.drain(at - 1..=at)),
            (true, true) => {
                self.used.insert(self.storage_of(to));
                words[at] = self.storage_of(to).to_string().into_bytes();
            }
        }
        Ok(true)
    }
}

/// Postpones (holds) the expiry times of an entry's hash fields until the cut-over. Returns the held expiry time of the
/// key itself.
fn hold_entry(entry: &mut Entry) -> std::result::Result<Option<u64>, Problem> {
    let payload = batch::payload_of(&entry.value);
    if payload.has_field_expiry() {
        let decoded = payload.value(&mut Whole(usize::MAX));
        let mut object = decoded.map_err(|error| error.to_string())?.object?;
        rewrite::hold_fields(&mut object)?;
        entry.value = batch::encode(&object);
    }
    let at = entry.expiry.map(|expiry| rewrite::hold(expiry.at_ms()));
    at.transpose()
}
