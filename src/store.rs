//! A common interface to an embedded database and a remote server.
//!
//! Commands use [`Batch`], [`Range`] and [`Item`], which this module translates for `firn_engine` and `firn_client`.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::DOCUMENT_TYPE;
use firn_client::{Builder, ErrorKind, PutOptions};
use firn_engine::{Condition, Db, Event, EventListener, Namespace, Options, SeqNo, WriteBatch};
use firn_import::entry::Entry;
use firn_import::redis::target::{KeyRange, OnKey, Reason, Refusal, Reply, StoredKey, Target};
use firn_io::lead::Lead;
use firn_io::stable_clock::StableClock;
use firn_rdb::part::Part;
use firn_rdb::{Object, payload};
use firn_server::cluster::stopped::NodeCopy;
use firn_server::serve::ServeError;
use firn_service::redis::import::batch;
use serde_json::Value;

use crate::embedded;
use firn_service::access::DEFAULT_USER;

use crate::exit::{Exit, Failure, Result};
use crate::flags::{Durability, StoreArgs, TlsArgs};
use crate::host;

pub(crate) use firn_import::entry::Expiry;

/// The default server address.
const DEFAULT_SERVER: &str = "127.0.0.1:8080";
/// The port for a server address that has none.
const DEFAULT_PORT: u16 = 8080;
/// Environment variable with the server address.
const SERVER: &str = "FIRN_SERVER";
/// Advice for a `get` of a key that is not a string.
const READ_COLLECTION: &str = "read it with a Redis client, such as redis-cli: HGETALL KEY (hash), LRANGE KEY 0 -1 \
    (list), SMEMBERS KEY (set), ZRANGE KEY 0 -1 (zset) or XRANGE KEY - + (stream)";
/// The timeout of a Redis command. It is long because a command from a replication stream may process a large
/// collection.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// The default namespace.
pub(crate) const DEFAULT_NAMESPACE: &str = "default";

/// A key's value and metadata.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub(crate) value: Vec<u8>,
    pub(crate) version: u64,
    pub(crate) expires_at_ms: Option<u64>,
}

/// A precondition on a key, which must hold for a batch to be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Precondition {
    Absent,
    Exists,
    Version(u64),
}

impl Precondition {
    fn remote(self) -> firn_client::Condition {
        match self {
            Self::Absent => firn_client::Condition::Absent,
            Self::Exists => firn_client::Condition::Exists,
            Self::Version(version) => firn_client::Condition::Version(version),
        }
    }
}

/// Converts an expiry to put options, so that the server evaluates a TTL with its own clock.
fn put_options(expiry: Option<Expiry>) -> PutOptions {
    let (ttl, expires_at_ms) = match expiry {
        None => (None, None),
        Some(Expiry::After(ttl)) => (Some(ttl), None),
        Some(Expiry::AtMs(at)) => (None, Some(at)),
    };
    PutOptions {
        ttl,
        expires_at_ms,
        ..PutOptions::default()
    }
}

/// Prints a note whenever the database's format version is raised, as a server would log it.
struct FormatNotes;

impl EventListener for FormatNotes {
    fn on_event(&self, event: &Event) {
        if matches!(event, Event::FormatRaised { .. }) {
            crate::output::note(format_args!("firn: {event}"));
        }
    }
}

/// A write operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    Put {
        key: Vec<u8>,
        value: Vec<u8>,
        expiry: Option<Expiry>,
    },
    Delete {
        key: Vec<u8>,
    },
    DeleteRange {
        start: Vec<u8>,
        end: Vec<u8>,
    },
}

/// Operations that are applied atomically.
#[derive(Clone, Debug, Default)]
pub(crate) struct Batch {
    pub(crate) requires: Vec<(Vec<u8>, Precondition)>,
    pub(crate) ops: Vec<Op>,
}

/// Scan options. The range is from `start` (inclusive) to `end` (exclusive; `None` is unbounded).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) start: Vec<u8>,
    pub(crate) end: Option<Vec<u8>>,
    pub(crate) reverse: bool,
    pub(crate) keys_only: bool,
    pub(crate) limit: Option<u64>,
    /// Read from a single snapshot. Embedded scans always do. A remote snapshot scan cannot resume after a connection
    /// failure.
    pub(crate) snapshot: bool,
    /// Read a large collection as several entries, one for each of its parts, and a JSON document as a
    /// `DUMP` payload instead of its text. This implies `snapshot`.
    pub(crate) in_parts: bool,
}

impl Range {
    fn remote(&self) -> firn_client::ScanOptions {
        firn_client::ScanOptions {
            start: (!self.start.is_empty()).then(|| self.start.clone()),
            end: self.end.clone(),
            reverse: self.reverse,
            keys_only: self.keys_only,
            limit: self.limit,
            ..Default::default()
        }
    }

    /// All keys, with large collections in parts.
    pub(crate) fn in_parts() -> Self {
        Self {
            in_parts: true,
            ..Self::default()
        }
    }
}

/// An entry of a scan.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScanEntry<'a> {
    pub(crate) key: &'a [u8],
    /// Empty in a keys-only scan.
    pub(crate) value: &'a [u8],
    /// The type name of a non-string value. If set, `value` is the `DUMP` payload, or a part.
    pub(crate) kind: Option<&'a str>,
    pub(crate) version: u64,
    pub(crate) expires_at_ms: Option<u64>,
}

impl<'a> ScanEntry<'a> {
    /// Which part of its key's value this is.
    pub(crate) fn part(&self) -> Part<'a> {
        self.kind.map_or(Part::WHOLE, |_| Part::of(self.value))
    }
}

/// Callback for each entry of a scan. Returns whether to continue.
pub(crate) type Visit<'a> = dyn FnMut(ScanEntry<'_>) -> Result<bool> + 'a;

/// A handle to one namespace of an open store.
pub(crate) enum Store {
    Embedded { db: Db, ns: Namespace },
    Remote(Box<firn_client::blocking::Client>),
}

/// The comma-separated addresses from the flag or the environment, if any. Each has a port.
pub(crate) fn named_server(flag: Option<&String>) -> Option<String> {
    let list = flag.cloned().or_else(|| host::env_var(SERVER))?;
    let addresses = Vec::from_iter(list.split(',').map(str::trim).map(with_default_port));
    Some(addresses.join(","))
}

fn with_default_port(address: &str) -> String {
    let has_port = match address.strip_prefix('[') {
        Some(rest) => !rest.ends_with(']'),
        None => address.contains([':', '/']),
    };
    // Leave a bare number unchanged, so that the client reports the missing host.
    let is_number = address.bytes().all(|byte| byte.is_ascii_digit());
    if has_port || is_number {
        address.to_owned()
    } else {
        format!("{address}:{DEFAULT_PORT}")
    }
}

/// The server address from the flag or the environment, or the default.
pub(crate) fn server(flag: Option<&String>) -> String {
    named_server(flag).unwrap_or_else(|| DEFAULT_SERVER.into())
}

/// Environment variable with the path of the CA bundle.
const CA: &str = "FIRN_CA";
/// Environment variables with credentials.
const PASSWORD: &str = "FIRN_PASSWORD";
const TOKEN: &str = "FIRN_TOKEN";
/// Maximum size of a password or token file.
const MAX_SECRET_BYTES: usize = 4 << 10;
/// The retry limit when only one server address is given. It is low, because a person wants to hear of a failing server
/// quickly.
const RETRIES_OF_ONE_ADDRESS: u32 = 4;
/// Maximum size of a PEM file.
const MAX_PEM_BYTES: usize = 1 << 20;

impl TlsArgs {
    /// Returns a client builder for `server` with the TLS settings and credentials applied.
    pub(crate) fn builder(&self, server: &str) -> Result<Builder> {
        let mut builder = firn_client::Client::builder(server);
        if !server.contains(',') {
            builder = builder.retries(RETRIES_OF_ONE_ADDRESS);
        }
        if server.starts_with("https://") {
            let ca = self.ca.clone().or_else(|| host::env_path(CA));
            if let Some(ca) = ca {
                builder = builder.ca(host::read_input(&ca, MAX_PEM_BYTES)?);
            }
        }
        if let Some(cert) = &self.cert {
            let key = self.cert_key.as_ref().unwrap_or(cert);
            let key = host::read_input(key, MAX_PEM_BYTES)?;
            if self.cert_key.is_none() && !key.windows(11).any(|text| text == b"PRIVATE KEY") {
                let cert = cert.display();
                let detail =
                    format!("{cert} has no private key: pass the key file with --cert-key");
                return Err(Failure::usage(detail));
            }
            builder = builder.certificate(host::read_input(cert, MAX_PEM_BYTES)?, key);
        }
        let secret = |file: &Path| -> Result<String> {
            let bytes = host::read_input(file, MAX_SECRET_BYTES)?;
            let text = firn_api::text::decode_saved(&bytes).map_err(Failure::usage)?;
            Ok(text.trim_end_matches(['\r', '\n']).to_owned())
        };
        if self.user.is_some() || self.password_file.is_some() {
            let user = self.user.as_deref().unwrap_or(DEFAULT_USER);
            let password = match &self.password_file {
                Some(file) => secret(file)?,
                None => host::env_var(PASSWORD)
                    .map(|password| password.trim_end_matches(['\r', '\n']).to_owned())
                    .ok_or_else(|| {
                        Failure::usage(format!(
                            "--user requires --password-file or the environment variable {PASSWORD}"
                        ))
                    })?,
            };
            return Ok(builder.user(user, &password));
        }
        let token = match &self.token_file {
            Some(file) => Some(secret(file)?),
            None => host::env_var(TOKEN),
        };
        Ok(match token {
            Some(token) => builder.token(token.trim()),
            None => builder,
        })
    }

    /// Returns a blocking client for `server`.
    pub(crate) fn connect(&self, server: &str) -> Result<firn_client::blocking::Client> {
        let builder = self.builder(server)?;
        Ok(firn_client::blocking::Client::build(builder)?)
    }
}

/// How an embedded database is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Opens the database read-only.
    Read,
    /// Opens an existing database for writing.
    Write,
    /// Creates the database and the namespace if they do not exist.
    Create,
}

/// Temporary copies of stopped nodes' data, which this command reads instead of the nodes' own directories.
static NODE_COPIES: Mutex<Vec<NodeCopy>> = Mutex::new(Vec::new());

/// Removes the copies in `NODE_COPIES`. Called at the end of the command.
pub(crate) fn remove_node_copies() {
    NODE_COPIES
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clear();
}

/// If `dir` belongs to a stopped cluster node, makes a temporary copy of its data, and warns how old that data is.
pub(crate) fn copy_node(dir: &Path, options: &Options) -> Result<Option<NodeCopy>> {
    let copy = NodeCopy::of(&firn_io::Env::os(2), dir, options).map_err(ServeError::from)?;
    if let Some(copy) = &copy {
        crate::output::warn(format_args!(
            "{} has the data of a node as of {}; it may lack later writes of its cluster",
            dir.display(),
            firn_backup::catalog::utc_ceil(copy.time_ms)
        ));
    }
    Ok(copy)
}

/// Like [`existing_dir`], but also accepts the directory of a node.
pub(crate) fn existing_store(dir: &Path) -> Result<PathBuf> {
    if firn_engine::directory::is_node(&*firn_io::Env::os(1).fs, dir).unwrap_or(false) {
        return Ok(host::absolute(dir));
    }
    existing_dir(dir)
}

/// Opens the database in `dir` in order to copy it. For a cluster node, the database is opened in a temporary copy,
/// which is returned too.
pub(crate) fn open_to_copy(dir: &Path) -> Result<(Option<NodeCopy>, Db)> {
    let options = firn_server::config::Machine::detect().engine_options();
    let Some(copy) = copy_node(dir, &options)? else {
        return Ok((None, open_db(dir, None, Access::Write)?));
    };
    let db = copy
        .open(&firn_io::Env::os(2), &options)
        .map_err(ServeError::from)?;
    Ok((Some(copy), db))
}

/// The time at which the data from [`open_to_copy`] was current, in Unix milliseconds. `None` unless it is a stopped
/// node or a checkpoint.
pub(crate) fn data_time_ms(copy: Option<&NodeCopy>, db: &Db, dir: &Path) -> Option<u64> {
    let of_checkpoint = || firn_service::data_time::read(&*firn_io::Env::os(1).fs, db, dir);
    copy.map(|copy| copy.time_ms).or_else(of_checkpoint)
}

/// Fails if `dir` has only one shard, because a copy of it could be mistaken for a copy of the whole store.
pub(crate) fn require_whole_store(db: &Db, dir: &Path) -> Result<()> {
    if firn_server::serve::shard_data_warning(db, dir)?.is_none() {
        return Ok(());
    }
    let detail = format!("{} has only one shard of its store", dir.display());
    Err(Failure::usage(detail).advise("`firn export` and `firn cluster clone` give its keys out"))
}

/// Opens the database in `dir`.
pub(crate) fn open_db(dir: &Path, memory_bytes: Option<usize>, access: Access) -> Result<Db> {
    let mut options = Options {
        create_if_missing: access == Access::Create,
        read_only: access == Access::Read,
        ..firn_server::config::Machine::detect().engine_options()
    };
    if let Some(bytes) = memory_bytes {
        options.memory_bytes = bytes;
    }
    if access == Access::Create {
        let env = firn_io::Env::os(1);
        let checked = firn_server::serve::check_new_database(&*env.fs, dir);
        if let Some(warning) = checked.map_err(Failure::usage)? {
            crate::output::note(format_args!("firn: {warning}"));
        }
    }
    let mut path = dir.to_owned();
    if access == Access::Read
        && let Some(copy) = copy_node(dir, &options)?
    {
        path = copy.path();
        NODE_COPIES
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(copy);
    }
    let is_node = path != dir;
    // Go by the server's time, which may be ahead of the wall clock.
    let env = firn_io::Env::os(1);
    let clock = StableClock::resume(env.clock, &*env.fs, &path);
    let db = Db::open_with_clock(&path, options, Arc::new(clock))?;
    // Do not report format upgrades for an empty database: no earlier release has written to it.
    if access != Access::Read && db.last_seqno() > SeqNo::ZERO {
        db.set_listener(Arc::new(FormatNotes));
    }
    // A damaged database must stay readable, so only a writer fails on an error here.
    match firn_server::serve::shard_data_warning(&db, dir) {
        Ok(Some(_)) if is_node => crate::output::warn(format_args!(
            "warning: this node has only the keys of its shard. A move or a write over shards that was in progress \
             may be incomplete"
        )),
        Ok(Some(detail)) if access == Access::Read => {
            crate::output::warn(format_args!("warning: {detail}"));
        }
        Ok(Some(detail)) => return Err(Failure::usage(detail)),
        Err(error) if access != Access::Read => return Err(error.into()),
        Ok(None) | Err(_) => {}
    }
    if access != Access::Read {
        // Remove the backup time index, which maps the server's writes to times and would not cover these writes.
        firn_backup::time_index::remove(&*firn_io::Env::os(1).fs, &dir.join("TIMES"));
    }
    Ok(db)
}

/// The failure of a `get` from a server, with advice if the key is a collection.
fn get_failure(error: firn_client::Error) -> Failure {
    if error.code() == Some(Code::WrongType) {
        return Failure::from(error).advise(READ_COLLECTION);
    }
    error.into()
}

impl Store {
    /// Opens the store that the flags select. Its writes have no idempotency keys, which suits bulk loads.
    pub(crate) fn open(args: &StoreArgs, access: Access) -> Result<Self> {
        Self::open_with(args, access, |builder| builder.idempotency_keys(false))
    }

    /// Like [`Store::open`], but with idempotency keys: a write whose reply is lost is retried, and applied only once.
    pub(crate) fn open_retrying(args: &StoreArgs, access: Access) -> Result<Self> {
        Self::open_with(args, access, |builder| builder.idempotency_keys(true))
    }

    fn open_with(
        args: &StoreArgs,
        access: Access,
        configure: fn(Builder) -> Builder,
    ) -> Result<Self> {
        let Some(dir) = &args.data_dir else {
            let builder = args.tls.builder(&server(args.server.as_ref()))?;
            let builder = configure(builder).direct_routing(!args.no_direct_routing);
            let client = firn_client::blocking::Client::build(builder)?;
            let store = Self::Remote(Box::new(client.namespace(&args.ns)));
            if access == Access::Create {
                store.ensure_namespace(&args.ns)?;
            }
            return Ok(store);
        };
        let db = open_db(dir, args.memory, access)?;
        let ns = match access {
            Access::Create => db.namespace_or_create(&args.ns)?,
            Access::Read | Access::Write => db.namespace(&args.ns)?,
        };
        Ok(Self::Embedded { db, ns })
    }

    /// Closes the store, making its writes durable, and reports any error.
    pub(crate) fn close(self) -> Result<()> {
        match self {
            Self::Embedded { db, .. } => Ok(db.close()?),
            Self::Remote(_) => Ok(()),
        }
    }

    /// Reads one key.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Item>> {
        match self {
            Self::Embedded { db, ns } => {
                let entry = db.get_entry(ns, key)?;
                let dumped = match &entry {
                    Some(entry) if entry.value.is_typed() => {
                        Some(embedded::dumper(db, ns)?.dump_part(key, None)?)
                    }
                    _ => None,
                };
                if let Some((Some(kind), _)) = dumped
                    && kind != DOCUMENT_TYPE
                {
                    let message = format!("the key holds a {kind}");
                    let advice = format!("start a server on this directory, and {READ_COLLECTION}");
                    return Err(Failure::new(Exit::NotFound, message).advise(advice));
                }
                Ok(entry.map(|entry| Item {
                    version: entry.version.0,
                    expires_at_ms: Lead::of(db.clock()).show(entry.expires_at_ms),
                    value: dumped.map_or_else(|| entry.value.into_vec(), |(_, value)| value),
                }))
            }
            Self::Remote(client) => Ok(client.get(key).map_err(get_failure)?.map(|entry| Item {
                version: entry.version,
                expires_at_ms: entry.expires_at_ms,
                value: entry.value.into(),
            })),
        }
    }

    /// A handle to another namespace. Only the original handle is closed.
    pub(crate) fn namespace(&self, name: &str) -> Result<Self> {
        Ok(match self {
            Self::Embedded { db, .. } => Self::Embedded {
                db: db.clone(),
                ns: db.namespace(name)?,
            },
            Self::Remote(client) => Self::Remote(Box::new(client.namespace(name))),
        })
    }

    /// Writes a batch; returns the version of its last operation.
    pub(crate) fn write(&self, batch: Batch, durability: Durability) -> Result<u64> {
        match self {
            Self::Embedded { db, ns } => {
                let mut encoded = WriteBatch::new();
                for (key, require) in &batch.requires {
                    let condition = match *require {
                        Precondition::Absent => Condition::Absent,
                        Precondition::Exists => Condition::Exists,
                        Precondition::Version(version) => Condition::VersionEquals(SeqNo(version)),
                    };
                    encoded.require(ns, key, condition)?;
                }
                let lead = Lead::of(db.clock());
                // Consume the operations one by one, so that a large value is not held twice during the write.
                for op in batch.ops {
                    match op {
                        Op::Put {
                            key,
                            value,
                            expiry: None,
                        } => encoded.put(ns, &key, &value)?,
                        Op::Put {
                            key,
                            value,
                            expiry: Some(expiry),
                        } => {
                            encoded.put_expiring(ns, &key, &value, lead.to_store(expiry.at_ms()))?
                        }
                        Op::Delete { key } => encoded.delete(ns, &key)?,
                        Op::DeleteRange { start, end } => encoded.delete_range(ns, &start, &end)?,
                    };
                }
                let marks =
                    firn_replica::index_marks::Coverage::load(db)?.mark(db, &mut encoded, false)?;
                Ok(db.write(encoded, &durability.options())?.last.0 - marks)
            }
            Self::Remote(client) => remote_write(client, batch, durability),
        }
    }

    /// Calls `visit` with the entries of a range in order, until it returns `false`.
    pub(crate) fn scan(&self, range: &Range, visit: &mut Visit<'_>) -> Result<()> {
        if !range.in_parts || range.keys_only {
            return self.scan_as_sent(range, visit);
        }
        self.scan_as_sent(range, &mut |entry| {
            if entry.kind != Some(DOCUMENT_TYPE) {
                return visit(entry);
            }
            let value = &payload::dump(&Object::Json(entry.value.to_vec()));
            visit(ScanEntry { value, ..entry })
        })
    }

    /// Counts the entries of a range.
    pub(crate) fn count(&self, range: &Range) -> Result<u64> {
        if let Self::Remote(client) = self {
            match client.count(range.remote()) {
                // Fall back to a scan if the range is too large to count within one request's deadline.
                Err(error) if error.code() == Some(Code::DeadlineExceeded) => {}
                Err(error) if matches!(error.kind, ErrorKind::Deadline) => {}
                counted => return Ok(counted?),
            }
        }
        let mut entries = 0;
        self.scan(range, &mut |_| {
            entries += 1;
            Ok(true)
        })?;
        Ok(entries)
    }

    fn scan_as_sent(&self, range: &Range, visit: &mut Visit<'_>) -> Result<()> {
        let client = match self {
            Self::Embedded { db, ns } => return embedded::scan(db, ns, range, visit),
            Self::Remote(client) => client,
        };
        let mut scan = client.scan(range.remote());
        if range.in_parts {
            scan = scan.snapshot_in_parts();
        } else if range.snapshot {
            scan = scan.snapshot();
        }
        while let Some(entry) = scan.next().transpose()? {
            let scanned = ScanEntry {
                key: &entry.key,
                value: if range.keys_only { &[] } else { &entry.value },
                kind: scan.kind(),
                version: entry.version,
                expires_at_ms: entry.expires_at_ms,
            };
            if !visit(scanned)? {
                break;
            }
        }
        Ok(())
    }

    /// Returns the end key for a range delete: `range.end`, or the successor of the last key if the range is unbounded.
    /// Returns `None` for an unbounded range without keys.
    pub(crate) fn end_of(&self, range: &Range) -> Result<Option<Vec<u8>>> {
        if let Some(end) = &range.end {
            return Ok(Some(end.clone()));
        }
        let last = Range {
            reverse: true,
            keys_only: true,
            limit: Some(1),
            ..range.clone()
        };
        let mut end = None;
        self.scan(&last, &mut |entry| {
            let mut after = entry.key.to_vec();
            after.push(0);
            end = Some(after);
            Ok(false)
        })?;
        Ok(end)
    }

    /// Returns the namespaces' names, with estimated key counts where known.
    pub(crate) fn namespaces(&self) -> Result<Vec<(String, Option<u64>)>> {
        match self {
            Self::Embedded { db, .. } => {
                let core = firn_server::offline::core_of(db);
                Ok(db
                    .namespaces()
                    .iter()
                    // Hide the system namespaces, such as the one for users.
                    .filter(|ns| !ns.name().starts_with(char::is_control))
                    .map(|ns| {
                        (
                            ns.name().to_owned(),
                            core.kv().count_or_estimate_keys(ns).ok(),
                        )
                    })
                    .collect())
            }
            Self::Remote(client) => remote_namespaces(client),
        }
    }

    /// Creates a namespace. Returns `false` if it already exists.
    pub(crate) fn create_namespace(&self, name: &str) -> Result<bool> {
        match self {
            Self::Embedded { db, .. } => match db.create_namespace(name) {
                Ok(_) => Ok(true),
                Err(firn_engine::Error::NamespaceExists(_)) => Ok(false),
                Err(error) => Err(error.into()),
            },
            Self::Remote(client) => Ok(client.create_namespace(name)?),
        }
    }

    /// Drops a namespace with everything in it.
    pub(crate) fn drop_namespace(&self, name: &str) -> Result<()> {
        match self {
            Self::Embedded { db, .. } => Ok(db.drop_namespace(name)?),
            Self::Remote(client) => {
                client.drop_namespace(name)?;
                Ok(())
            }
        }
    }
}

/// Converts a reply of the HTTP API.
fn reply_of(value: Value) -> Reply {
    let binary = value["b64"].as_str().map(firn_api::text::base64_decode);
    if let Some(Ok(bytes)) = binary {
        return Reply::Text(bytes);
    }
    match value {
        Value::Null => Reply::Null,
        Value::Bool(is_true) => Reply::Integer(is_true.into()),
        Value::Number(number) => Reply::Text(number.to_string().into()),
        Value::String(text) => Reply::Text(text.into()),
        Value::Array(items) => Reply::Array(items.into_iter().map(reply_of).collect()),
        Value::Object(pairs) => {
            let mut items = Vec::new();
            for (name, value) in pairs {
                items.extend([Reply::Text(name.into()), reply_of(value)]);
            }
            Reply::Array(items)
        }
    }
}

fn op_of(entry: Entry) -> Op {
    if entry.deleted {
        return Op::Delete { key: entry.key };
    }
    Op::Put {
        key: entry.key,
        value: entry.value,
        expiry: entry.expiry,
    }
}

impl Target for Store {
    fn call(&self, words: &[&[u8]]) -> std::result::Result<Reply, Refusal> {
        match self {
            Self::Embedded { db, ns } => Ok(embedded::command(db, ns, words)?),
            Self::Remote(client) => {
                let reply = client.deadline(COMMAND_TIMEOUT).command(words);
                Ok(reply_of(reply.map_err(Failure::from)?))
            }
        }
    }

    fn write_strings(
        &self,
        entries: Vec<Entry>,
        durability: firn_engine::Durability,
    ) -> std::result::Result<(), Refusal> {
        let durability = match durability {
            firn_engine::Durability::Buffered => Durability::Buffered,
            _ => Durability::Sync,
        };
        let batch = Batch {
            requires: Vec::new(),
            ops: entries.into_iter().map(op_of).collect(),
        };
        self.write(batch, durability)?;
        Ok(())
    }

    fn scan_range(
        &self,
        range: KeyRange,
        each: &mut OnKey<'_>,
    ) -> std::result::Result<(), Refusal> {
        let all = if range.keys_only {
            Range::default()
        } else {
            Range::in_parts()
        };
        let range = Range {
            start: range.start,
            end: range.end,
            keys_only: range.keys_only,
            limit: range.limit,
            ..all
        };
        Ok(self.scan(&range, &mut |entry| {
            each(StoredKey {
                name: entry.key,
                value: entry.value,
                is_payload: entry.kind.is_some(),
                version: entry.version,
                expires_at_ms: entry.expires_at_ms,
            })?;
            Ok(true)
        })?)
    }

    fn in_namespace(&self, name: &str) -> std::result::Result<Arc<dyn Target>, Refusal> {
        Ok(Arc::new(self.namespace(name)?))
    }

    fn namespace_names(&self) -> std::result::Result<Vec<String>, Refusal> {
        Ok(self.namespaces()?.into_iter().map(|ns| ns.0).collect())
    }

    fn close_store(&self) -> std::result::Result<(), Refusal> {
        Ok(self.namespace(DEFAULT_NAMESPACE)?.close()?)
    }

    fn ensure_namespace(&self, name: &str) -> std::result::Result<(), Refusal> {
        if name == DEFAULT_NAMESPACE {
            return Ok(());
        }
        match self.create_namespace(name).map_err(Refusal::from) {
            // Only administrators may create namespaces. For other users, succeed if the namespace exists, or if it is
            // a Redis database, which selecting it creates.
            Err(refusal) if refusal.reason == Reason::Denied => {
                if self.namespace_names()?.iter().any(|other| other == name) {
                    return Ok(());
                }
                let mut select = batch::HEADER.to_vec();
                batch::put_select(&mut select, name);
                let selected = self.namespace(DEFAULT_NAMESPACE)?.command(&[
                    b"FIRN.IMPORT",
                    b"APPLY",
                    &select,
                ]);
                selected.map(drop).map_err(|_| refusal)
            }
            created => created.map(drop),
        }
    }
}

/// Writes a batch to a server. A single put or delete uses its own request with a raw body instead of the batch API.
fn remote_write(
    client: &firn_client::blocking::Client,
    mut batch: Batch,
    durability: Durability,
) -> Result<u64> {
    use firn_client::DeleteOptions;
    let durability = Some(durability.remote());
    let simple = batch.ops.len() == 1
        && match (&batch.ops[0], &batch.requires[..]) {
            (Op::Put { .. } | Op::Delete { .. }, []) => true,
            (Op::Put { key, .. } | Op::Delete { key }, [(required, _)]) => key == required,
            _ => false,
        };
    if simple {
        let condition = batch.requires.pop().map(|(_, require)| require.remote());
        match batch.ops.pop() {
            Some(Op::Put { key, value, expiry }) => {
                let options = PutOptions {
                    condition,
                    durability,
                    ..put_options(expiry)
                };
                return Ok(client.put_with(key, value, &options)?.version);
            }
            Some(Op::Delete { key }) => {
                let options = DeleteOptions {
                    condition,
                    durability,
                };
                return Ok(client.delete_with(key, &options)?.version);
            }
            _ => {}
        }
    }
    let mut sent = firn_client::Batch::new();
    for (key, require) in batch.requires {
        sent = sent.check(key, require.remote());
    }
    for op in batch.ops {
        sent = match op {
            Op::Put { key, value, expiry } => sent.put_with(key, value, &put_options(expiry)),
            Op::Delete { key } => sent.delete(key),
            Op::DeleteRange { start, end } => sent.delete_range(start, end),
        };
    }
    let reply = client.batch_with(sent, durability)?;
    Ok(reply.versions.into_iter().flatten().max().unwrap_or(0))
}

fn remote_namespaces(client: &firn_client::blocking::Client) -> Result<Vec<(String, Option<u64>)>> {
    let bodies = client.namespaces()?;
    Ok(bodies
        .into_iter()
        .map(|body| (body.name, Some(body.approximate_keys)))
        .collect())
}

/// Returns the absolute path of `dir`, after checking that it contains a database.
pub(crate) fn existing_dir(dir: &Path) -> Result<PathBuf> {
    let dir = crate::host::absolute(dir);
    let env = firn_io::Env::os(1);
    firn_engine::directory::check(&*env.fs, &dir)?;
    firn_engine::directory::check_owner(&*env.fs, &dir)?;
    if env.fs.exists(&dir.join(firn_engine::filenames::CURRENT))? {
        return Ok(dir);
    }
    Err(
        Failure::usage(format!("{} holds no database", dir.display()))
            .advice_for_missing(&env, &dir),
    )
}

impl Failure {
    /// Adds advice for a missing database: repair a directory that has database files but no `CURRENT`, or else create
    /// one.
    fn advice_for_missing(self, env: &firn_io::Env, dir: &Path) -> Self {
        let names = env.fs.list(dir).unwrap_or_default();
        if names
            .iter()
            .any(|entry| firn_engine::filenames::parse(&entry.name).is_some())
        {
            self.advise(
                "the directory has database files but no CURRENT file: `firn repair` rebuilds it",
            )
        } else {
            self.advise(
                "create one with `firn serve --data-dir DIR` or `firn import --data-dir DIR`",
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_a_port_uses_the_default() {
        for (address, expected) in [
            ("db", "db:8080"),
            ("http", "http:8080"),
            ("10.0.0.7", "10.0.0.7:8080"),
            ("[::1]", "[::1]:8080"),
            ("[::1]:81", "[::1]:81"),
            ("db:81", "db:81"),
            ("http://db", "http://db"),
            ("8081", "8081"),
            ("a, b:81,[::1]", "a:8080,b:81,[::1]:8080"),
        ] {
            assert_eq!(server(Some(&address.to_owned())), expected);
        }
    }
}
