//! Reads RDB files and `DUMP` payloads as entries. A large collection becomes several entries, one for each part.

use std::collections::BTreeSet;
use std::io::{BufRead, Read as _};
use std::str::FromStr;

use firn_engine::options::MAX_VALUE_BYTES;
use firn_rdb::decode::{Decoded, Sink, Whole};
use firn_rdb::file::{self, Reader, Record, Value};
use firn_rdb::part::Part;
use firn_rdb::payload::Payload;
use firn_rdb::{Error, Object};
use firn_redis::import::batch;
use firn_redis::{DATABASES, database_name};

use crate::entry::{Entry, Expiry, Kind, OnEntry};
use crate::error::{Cause, Failure, Result};
use crate::input::Rewindable;
use crate::messages::{Omissions, warn};
use crate::redis::json_dialect::Dialect;
use crate::text::show_key;

/// Large collections are split into parts of about `PART_BYTES` of stored data. Each element counts with its own bytes,
/// the collection's key and `ELEMENT_OVERHEAD_BYTES`.
const PART_BYTES: usize = 1 << 20;
const ELEMENT_OVERHEAD_BYTES: usize = 32;
/// A collection in a packed encoding, such as a listpack, is passed on undecoded if it is below this size.
const MAX_PACKED_BYTES: usize = 4 << 10;
/// A string that expires at or after this Unix time is written through `FIRN.IMPORT`, like a collection. The key/value
/// API refuses times after the year 9999.
const MAX_PLAIN_EXPIRY_MS: u64 = 1 << 47;

/// The modules' types for the definitions of indexes, in Redis and in Valkey, and for the dictionaries of Redis.
const INDEX_TYPES: [&str; 2] = ["ft_index0", "Vk-Search"];
const DICTIONARY_TYPE: &str = "scdtype00";

const MISSING_PART: &str = "a part of the collection is missing from the input";

/// The Redis databases to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Databases {
    /// Every database, each with its own namespace.
    #[display("all")]
    All,
    /// One database, with the namespace that the user names.
    #[display("{_0}")]
    One(u64),
}

impl Databases {
    /// Whether the database `db` is one of them.
    pub fn contains(self, db: u64) -> bool {
        self == Self::All || self == Self::One(db)
    }
}

impl FromStr for Databases {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        match text {
            "all" => Ok(Self::All),
            _ => (text.parse().map(Self::One)).map_err(|_| "expected a number or `all`"),
        }
    }
}

/// The report for keys of a database that was not selected.
pub fn other_database(db: u64) -> String {
    let namespace = database_name(db as usize);
    match db {
        // Do not suggest `--db 0`: the selected database may just have been imported into database 0's namespace.
        0 => "database 0 was left out; --db all imports each database under its own number".into(),
        _ => format!("database {db} was left out; pass --db all, or --db {db} --ns {namespace}"),
    }
}

/// Warns if clients that select the imported database will not find its keys.
pub fn warn_of_new_number(databases: Databases, namespace: &str) {
    if let Databases::One(db @ 1..) = databases
        && namespace == firn_engine::DEFAULT_NAMESPACE
    {
        warn(format_args!(
            "database {db} of the source becomes database 0 of FirnDB: for clients that select database {db}, pass \
             --ns {}",
            database_name(db as usize)
        ));
    }
}

/// The report for keys of a database whose number `SELECT` does not accept.
pub fn unselectable(db: u64) -> String {
    let namespace = database_name(db as usize);
    format!(
        "Redis clients cannot select database {db} unless FirnDB's setting `databases` is above {db} (its default is \
         {DATABASES}); until then only HTTP and gRPC reach its namespace {namespace}"
    )
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Io(error) => error.into(),
            Error::Damaged { .. } => Self::new(Cause::Corruption, format!("RDB data: {error}")),
            Error::Unknown(_) => Self::usage(error.to_string()).advise(
                "the data is damaged, from another kind of server, or from one newer than Redis 8.8 and Valkey 9.1",
            ),
            Error::NotRdb | Error::Stopped => Self::usage(error.to_string()),
        }
    }
}

/// Passes the parts of one value on as entries.
struct Parts<'a, 'e> {
    /// The key, its database and its expiry.
    template: Entry,
    on_entry: &'a mut OnEntry<'e>,
    bytes: usize,
    is_first: bool,
    /// Whether the payload being decoded is the value's last, or its only one.
    is_last: bool,
    failure: Option<Failure>,
}

impl Sink for Parts<'_, '_> {
    fn max_string_bytes(&self) -> usize {
        MAX_VALUE_BYTES
    }

    fn add_element(&mut self, bytes: usize) -> bool {
        self.bytes += bytes + self.template.key.len() + ELEMENT_OVERHEAD_BYTES;
        true
    }

    fn wants_part(&self) -> bool {
        self.bytes >= PART_BYTES
    }

    fn part(&mut self, part: Object) -> bool {
        let entry = self.leading_entry(batch::encode(&part));
        (self.bytes, self.is_first) = (0, false);
        self.failure = (self.on_entry)(Ok(entry)).err();
        self.failure.is_none()
    }
}

impl<'a, 'e> Parts<'a, 'e> {
    fn new(template: Entry, on_entry: &'a mut OnEntry<'e>) -> Self {
        Self {
            template,
            on_entry,
            bytes: 0,
            is_first: true,
            is_last: true,
            failure: None,
        }
    }

    fn leading_entry(&self, value: Vec<u8>) -> Entry {
        Entry {
            key: self.template.key.clone(),
            value,
            kind: Kind::Part {
                is_first: self.is_first,
                is_last: false,
            },
            read: 0,
            ..self.template
        }
    }

    /// Abandons the value: if any of its parts were passed on, emits an entry that deletes the key.
    fn withdraw(&mut self) -> Result<()> {
        if self.is_first {
            return Ok(());
        }
        let mut undo = self.leading_entry(Vec::new());
        undo.deleted = true;
        (self.on_entry)(Ok(undo))
    }

    /// Passes on the last part, or the reason why the value cannot be imported.
    fn finish(mut self, last: std::result::Result<Object, String>) -> Result<()> {
        let is_plain = (self.template.expiry).is_none_or(|at| at.at_ms() < MAX_PLAIN_EXPIRY_MS);
        let (value, kind) = match last {
            Ok(Object::String(value)) if is_plain => (value, Kind::String),
            Ok(object) => {
                let is_first = self.is_first;
                let is_last = self.is_last;
                (batch::encode(&object), Kind::Part { is_first, is_last })
            }
            Err(why) => {
                self.withdraw()?;
                let message = format!("key {}: {why}", show_key(&self.template.key));
                let advice = "--skip-bad leaves such keys out";
                return (self.on_entry)(Err(Failure::usage(message).advise(advice)));
            }
        };
        (self.on_entry)(Ok(Entry {
            value,
            kind,
            ..self.template
        }))
    }
}

/// Decodes an entry of [`Kind::Part`] as the store would.
pub fn decode_part(entry: &Entry) -> Result<Object> {
    let decoded = batch::payload_of(&entry.value).value(&mut Whole(usize::MAX));
    let object = decoded
        .map_err(Failure::from)
        .and_then(|decoded| decoded.object.map_err(Failure::usage));
    object.map_err(|failure| in_key(failure, &entry.key))
}

/// A collection that arrives in [parts](firn_rdb::part), and whose last part has not arrived yet.
#[derive(Debug)]
struct Unfinished {
    /// Its key and database, without a value.
    template: Entry,
    next_number: u64,
    /// Set once it was reported as bad. Its remaining parts are dropped.
    is_reported: bool,
}

/// Decodes the entries of [`Kind::Dump`], and passes on their values in parts of the size of a batch.
#[derive(Debug, Default)]
pub struct Splitter {
    unfinished: Option<Unfinished>,
    /// What the values have that FirnDB cannot store.
    pub omissions: Omissions,
}

impl Splitter {
    /// Takes the next entry of an input. One of another kind is passed on as it is.
    pub fn split(&mut self, entry: Result<Entry>, on_entry: &mut OnEntry<'_>) -> Result<()> {
        let mut entry = match entry {
            Ok(entry) if entry.kind == Kind::Dump => entry,
            other => {
                self.finish(on_entry)?;
                return on_entry(other);
            }
        };
        let payload = std::mem::take(&mut entry.value);
        let part = Part::of(&payload);
        let is_expected = |open: &mut Unfinished| {
            let is_next = open.next_number == part.number || open.is_reported && !part.is_first();
            is_next && open.template.key == entry.key
        };
        let earlier = self.unfinished.take_if(is_expected);
        let is_cut_short =
            (self.unfinished.as_ref()).is_some_and(|open| open.template.key == entry.key);
        self.finish(on_entry)?;
        let template = (!part.is_last()).then(|| entry.clone());
        let is_reported = match earlier {
            Some(earlier) if earlier.is_reported => true,
            None if !part.is_first() && is_cut_short => true,
            None if !part.is_first() => {
                Parts::new(entry, on_entry).finish(Err(MISSING_PART.into()))?;
                true
            }
            _ => !self.decode(entry, &payload, on_entry)?,
        };
        self.unfinished = template.map(|template| Unfinished {
            template,
            next_number: part.number.saturating_add(1),
            is_reported,
        });
        Ok(())
    }

    /// Reports a collection that lacks its last parts. Call it at the end of the input.
    pub fn finish(&mut self, on_entry: &mut OnEntry<'_>) -> Result<()> {
        let Some(open) = self.unfinished.take().filter(|open| !open.is_reported) else {
            return Ok(());
        };
        let mut parts = Parts::new(open.template, on_entry);
        parts.is_first = false;
        parts.finish(Err(MISSING_PART.into()))
    }

    /// Decodes a `DUMP` payload or a part, and passes it on. Returns `false` if it was reported as a bad entry instead.
    fn decode(&mut self, entry: Entry, payload: &[u8], on_entry: &mut OnEntry<'_>) -> Result<bool> {
        let part = Part::of(payload);
        let mut parts = Parts::new(entry, on_entry);
        parts.is_first = part.is_first();
        parts.is_last = part.is_last();
        let last = match Payload::open(payload).map(Part::value_of) {
            None => Err("the value is not a DUMP payload, or its checksum is wrong".into()),
            Some(None) => return parts.withdraw().map(|()| true),
            Some(Some(value)) => match value.value(&mut parts) {
                Ok(decoded) => {
                    for loss in decoded.losses {
                        self.omissions.add(loss, &parts.template.key);
                    }
                    decoded.object
                }
                Err(error) => Err(error.to_string()),
            },
        };
        if let Some(failure) = parts.failure.take() {
            return Err(failure);
        }
        let is_good = last.is_ok();
        parts.finish(last).map(|()| is_good)
    }
}

/// Discards a value.
struct Discard;

impl Sink for Discard {
    fn max_string_bytes(&self) -> usize {
        0
    }

    fn wants_part(&self) -> bool {
        true
    }
}

/// What a verified file contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// A snapshot and nothing else.
    Snapshot,
    /// A snapshot and then commands: it is an append-only file.
    SnapshotAndCommands,
}

/// Checks a whole file. Call it before anything is stored, because the checksum comes last.
pub fn verify(file: &Rewindable) -> Result<Contents> {
    if file::ends_with_checksum(&mut file.open()?)? {
        return Ok(Contents::Snapshot);
    }
    let (mut input, mut rest) = (file.open()?, Vec::new());
    let mut reader = Reader::new(&mut input, true)?;
    while let Some(record) = reader.record().map_err(nothing_stored)? {
        if let Record::Key(key) = record {
            let read = reader.value(&key, &mut Discard);
            read.map_err(|error| in_key(nothing_stored(error), &key.name))?;
        }
    }
    let offset = reader.offset();
    input.take(41).read_to_end(&mut rest)?;
    match rest[..] {
        [b'*' | b'#', ..] => Ok(Contents::SnapshotAndCommands),
        // Allow 40 hex digits after the end: the mark of a diskless transfer, which `redis-cli --rdb -` cannot strip
        // from a pipe.
        _ if matches!(rest.len(), 0 | 40) && rest.iter().all(u8::is_ascii_hexdigit) => {
            Ok(Contents::Snapshot)
        }
        _ => {
            let detail = "data after the end";
            Err(nothing_stored(Error::Damaged { detail, offset }))
        }
    }
}

fn nothing_stored(error: Error) -> Failure {
    let mut failure = Failure::from(error);
    if failure.cause == Cause::Corruption {
        failure.advice = Some("nothing was stored: copy or save the file again".into());
    }
    failure
}

fn in_key(mut failure: Failure, key: &[u8]) -> Failure {
    failure.message = (failure.message).map(|text| format!("key {}: {text}", show_key(key)));
    failure
}

/// The properties of a file that an import uses, and what it has left out.
#[derive(Debug, Default)]
pub(crate) struct Properties {
    /// The database that a replication stream continues in.
    pub(crate) stream_db: u64,
    pub(crate) is_aof_base: bool,
    pub(crate) dialect: Dialect,
    pub(crate) has_indexes: bool,
    /// The strings in the definitions of search indexes. Their aliases are among them.
    pub(crate) index_words: BTreeSet<Vec<u8>>,
    omissions: Omissions,
    /// The modules that have global data.
    modules: BTreeSet<String>,
}

impl Properties {
    fn add_module_data(&mut self, name: String, strings: Vec<Vec<u8>>) {
        if INDEX_TYPES.contains(&name.as_str()) {
            self.has_indexes |= name != INDEX_TYPES[0] || !strings.is_empty();
            for mut word in strings {
                word.pop_if(|byte| *byte == 0);
                self.index_words.insert(word);
            }
        } else if name != DICTIONARY_TYPE || !strings.is_empty() {
            self.modules.insert(name);
        }
    }

    /// Whether a search index may belong to one of the `databases`. Redis has them only in database 0.
    pub(crate) fn has_indexes_in(&self, databases: Databases) -> bool {
        self.has_indexes && (self.dialect == Dialect::Valkey || databases.contains(0))
    }

    /// Whether keys or parts of them were left out.
    pub(crate) fn has_omissions(&self) -> bool {
        !self.omissions.is_empty()
    }

    pub(crate) fn report_omissions(&self) {
        for name in &self.modules {
            warn(format_args!(
                "the global data of the module {name} was left out"
            ));
        }
        self.omissions.report();
    }
}

/// Reads the keys of `databases` and the function libraries, up to the end of the RDB data.
pub(crate) fn read(
    input: &mut dyn BufRead,
    databases: Databases,
    verifies: bool,
    on_entry: &mut OnEntry<'_>,
) -> Result<Properties> {
    let mut reader = Reader::new(input, verifies)?;
    let mut properties = Properties::default();
    let mut offset = 0;
    // The name of the previous key, if it was passed on.
    let mut previous: Option<Vec<u8>> = None;
    while let Some(record) = reader.record()? {
        match record {
            Record::Property(name, value) => match &name[..] {
                b"aof-base" => properties.is_aof_base = value == b"1",
                b"valkey-ver" => properties.dialect = Dialect::Valkey,
                b"redis-ver" if properties.dialect != Dialect::Valkey => {
                    properties.dialect = Dialect::of_redis(&value)
                }
                b"repl-stream-db" => {
                    properties.stream_db = String::from_utf8_lossy(&value).parse().unwrap_or(0);
                }
                // KeyDB writes this after the key that it belongs to.
                b"keydb-subexpire-when" => {
                    if let Some(key) = previous.take() {
                        let what =
                            "the expiry times of members (EXPIREMEMBER of KeyDB) were left out";
                        properties.omissions.add(what, &key);
                    }
                }
                _ => {}
            },
            Record::ModuleData(name, strings) => properties.add_module_data(name, strings),
            Record::Function(code) => on_entry(Ok(Entry::function(code)))?,
            Record::Key(key) if !databases.contains(key.db) => {
                let read = reader.value(&key, &mut Discard);
                read.map_err(|error| in_key(error.into(), &key.name))?;
                properties.omissions.add(&other_database(key.db), &key.name);
                previous = None;
            }
            Record::Key(mut key) => {
                previous.get_or_insert_default().clone_from(&key.name);
                let template = Entry {
                    db: key.db,
                    expiry: key.expires_at_ms.map(Expiry::AtMs),
                    ..Entry::of(std::mem::take(&mut key.name), Vec::new(), 0)
                };
                let mut parts = Parts::new(template, on_entry);
                let value = reader.value_or_packed(&key, MAX_PACKED_BYTES, &mut parts);
                let value = value.map_err(|error| {
                    let failure = parts.failure.take();
                    failure.unwrap_or_else(|| in_key(error.into(), &parts.template.key))
                })?;
                parts.template.read = reader.offset() - offset;
                offset = reader.offset();
                match value {
                    Value::Packed(value) => {
                        let (is_first, is_last) = (true, true);
                        let kind = Kind::Part { is_first, is_last };
                        (parts.on_entry)(Ok(Entry {
                            value,
                            kind,
                            ..parts.template
                        }))?;
                    }
                    Value::Decoded(Decoded { object, losses }) => {
                        for loss in losses {
                            properties.omissions.add(loss, &parts.template.key);
                        }
                        parts.finish(object)?;
                    }
                }
            }
        }
    }
    Ok(properties)
}

/// Reads a file for which [`verify`] has returned [`Contents::Snapshot`].
pub(crate) fn read_verified(
    file: &Rewindable,
    databases: Databases,
    on_entry: &mut OnEntry<'_>,
) -> Result<Properties> {
    let (mut input, mut rest) = (file.open()?, Vec::new());
    let properties = read(&mut input, databases, false, on_entry)?;
    properties.report_omissions();
    if properties.is_aof_base {
        warn(format_args!(
            "this is only the base of an append-only file (AOF): for the newer writes, import the directory that has \
             its manifest"
        ));
    }
    // Look for a second RDB file here, because two valid files that were concatenated can pass the checksum test of
    // `verify`.
    input.take(9).read_to_end(&mut rest)?;
    if file::version_of(&rest).is_some() {
        let failure = Failure::usage("a second RDB file follows the first, and was not read");
        return Err(failure.advise("import each file on its own, without --skip"));
    }
    Ok(properties)
}
