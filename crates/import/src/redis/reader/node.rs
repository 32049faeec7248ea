//! The requests that a reader sends to one server.
//!
//! Every request is a read, so any of them may be repeated. All replies of a round trip are read before it returns, so
//! the server never holds one while the target is slow. After an error of [`Cause::Unreachable`] the node is unusable.

use std::io::{self, Read as _};
use std::time::Duration;

use firn_io::clock::SystemClock;
use firn_rdb::payload::Payload;

use crate::entry::now_ms;
use crate::error::{Cause, Failure, Result};
use crate::redis::connection::{Connection, Source, lost};
use crate::redis::info::{Info, nodes};
use crate::redis::reader::pace::Pacer;
use crate::redis::resp::{self, Reply};

/// The reply buffer that a server has for every connection, even if its memory is full.
const REPLY_BUFFER_BYTES: u64 = 16 << 10;
/// Bounds for the `COUNT` of a `SCAN`. Within them, a page has one key for each `PAGE_BYTES_PER_KEY` of the server's
/// room for replies.
const MIN_PAGE_KEYS: u64 = 16;
const MAX_PAGE_KEYS: u64 = 500;
const PAGE_BYTES_PER_KEY: u64 = 1 << 10;
/// The total size of the values that are requested in one round trip.
const ROUND_TRIP_BYTES: u64 = 1 << 20;
/// A server with at least this latency counts as distant. Waiting for the network would dominate, so its round trips
/// have more keys and more bytes.
const DISTANT_LATENCY: Duration = Duration::from_millis(5);
const DISTANT_PAGE_KEYS: u64 = 5_000;
const DISTANT_ROUND_TRIP_BYTES: u64 = 4 << 20;
/// The `SAMPLES` argument of `MEMORY USAGE`: how many elements it looks at to estimate a collection's size. Redis's
/// default is five.
const SAMPLES: &[u8] = b"1000";
/// An estimate below this size is treated as exact: so small a collection has at most `SAMPLES` elements, unless they
/// are tiny.
const MAX_EXACT_ESTIMATE_BYTES: u64 = 32 << 10;
/// The most databases to probe with `SELECT`. The limit is needed because a proxy may accept any number.
const MAX_PROBED_DATABASES: u64 = 1024;
/// The errors that go away without the user's help.
const TRANSIENT_ERRORS: [&str; 5] = ["LOADING", "MASTERDOWN", "BUSY", "TRYAGAIN", "CLUSTERDOWN"];
const PERMISSIONS: &str = "the source's user needs +@read and access to the keys; if the service has disabled the \
                           command, export an RDB file there and import that";

/// What a server is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Standalone,
    Cluster,
    Sentinel,
    /// The server refuses both `INFO` and `HELLO`.
    Unknown,
}

/// The result of reading a key.
#[derive(Debug)]
pub(crate) enum Fetched {
    /// A `DUMP` payload, or a part of a collection.
    Value {
        payload: Vec<u8>,
        expires_at_ms: Option<u64>,
    },
    /// It was deleted or has expired.
    Gone,
    /// Another node of the cluster serves it.
    Moved,
    /// The server's error.
    Refused(String),
    /// The value takes `bytes` of memory, but the server has only `room_bytes` for a reply.
    TooLarge { bytes: u64, room_bytes: u64 },
    /// The server closes the connection instead of sending it.
    EndsConnection,
}

/// A command that shows the server's time.
#[derive(Clone, Copy, Debug)]
pub(super) enum SourceClock {
    Time,
    Info,
}

/// The result of `SCAN`.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) keys: Vec<Vec<u8>>,
    /// `None` after the last page.
    pub(crate) next: Option<Vec<u8>>,
}

/// A connection to a server, and what the server allows.
#[derive(Debug)]
pub(crate) struct Node {
    connection: Connection,
    clock: SystemClock,
    pacer: Pacer,
    db: u64,
    /// The reply to `INFO` when the connection was made, if the server allows that command.
    pub(crate) info: Option<Info>,
    /// Set once the connection has broken or timed out.
    pub(crate) is_lost: bool,
    /// Whether the server allows `PEXPIRETIME`.
    pub(crate) has_exact_expiry: bool,
    /// How to read the server's clock. Set only if the server lacks `PEXPIRETIME` and exposes its time.
    pub(super) clock_for_ttls: Option<SourceClock>,
    pub(crate) has_memory_usage: bool,
    /// The most bytes that replies may take: half of the server's free memory. Unsent replies count toward its
    /// `maxmemory`.
    pub(crate) room_bytes: u64,
}

pub(super) fn code_of(error: &str) -> &str {
    error.split(' ').next().unwrap_or_default()
}

pub(super) fn is_redirect(error: &str) -> bool {
    matches!(code_of(error), "MOVED" | "ASK")
}

/// Whether the error concerns the key alone. A server checks the key only after it has accepted the command.
fn is_about_key(error: &str) -> bool {
    is_redirect(error) || code_of(error) == "NOPERM" && error.contains("to access")
}

fn info_of(reply: Reply) -> Option<Info> {
    match reply {
        Reply::Text(text) => Some(Info(String::from_utf8_lossy_owned(text))),
        _ => None,
    }
}

fn room_bytes(info: &Info) -> u64 {
    let number = |name| info.number(name).unwrap_or(0);
    let counted = number("used_memory").saturating_sub(number("mem_not_counted_for_evict"));
    match number("maxmemory") {
        0 => u64::MAX,
        max => (max.saturating_sub(counted) / 2).max(REPLY_BUFFER_BYTES),
    }
}

/// Reads a reply. Unlike other strings, the payload of a collection may be longer than 512 MiB.
fn read_reply(input: &mut dyn io::BufRead) -> io::Result<Reply> {
    if input.fill_buf()?.first() != Some(&b'$') {
        return resp::reply(input, 0);
    }
    let header = resp::line(input, &mut 0)?;
    if header == b"$-1" {
        return Ok(Reply::Null);
    }
    let len = header.get(1..).and_then(resp::number::<u64>);
    let len = len.ok_or_else(|| resp::invalid("a string has no length"))?;
    let mut text = Vec::with_capacity(len.min(REPLY_BUFFER_BYTES) as usize);
    input.take(len).read_to_end(&mut text)?;
    // This fails if the string was cut short.
    if resp::line(input, &mut 0)?.is_empty() {
        Ok(Reply::Text(text))
    } else {
        Err(resp::invalid("a string is longer than its length"))
    }
}

impl Node {
    pub(crate) fn connect(source: &Source, busy_percent: u8) -> Result<Self> {
        let mut node = Self::over(source.connect()?, None, busy_percent);
        node.info = node.read_info()?;
        node.room_bytes = node.info.as_ref().map_or(u64::MAX, room_bytes);
        Ok(node)
    }

    /// Uses a connection that has read `info`.
    pub(crate) fn over(connection: Connection, info: Option<Info>, busy_percent: u8) -> Self {
        Self {
            connection,
            clock: SystemClock::new(),
            pacer: Pacer::new(busy_percent),
            db: 0,
            is_lost: false,
            has_exact_expiry: false,
            clock_for_ttls: None,
            has_memory_usage: false,
            room_bytes: info.as_ref().map_or(u64::MAX, room_bytes),
            info,
        }
    }

    pub(crate) fn address(&self) -> &str {
        &self.connection.address
    }

    /// A field of [`Node::info`].
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.info.as_ref()?.field(name)
    }

    fn is_distant(&self) -> bool {
        self.pacer.latency() >= DISTANT_LATENCY
    }

    /// How many keys to list and read at a time.
    pub(crate) fn page_keys(&self) -> u64 {
        let most = if self.is_distant() {
            DISTANT_PAGE_KEYS
        } else {
            MAX_PAGE_KEYS
        };
        (self.room_bytes / PAGE_BYTES_PER_KEY).clamp(MIN_PAGE_KEYS, most)
    }

    /// The size of the values to request together.
    pub(super) fn round_trip_bytes(&self) -> u64 {
        if self.is_distant() {
            DISTANT_ROUND_TRIP_BYTES
        } else {
            ROUND_TRIP_BYTES
        }
    }

    /// Whether the server is known to evict keys, and has less room for replies than it has data.
    pub(super) fn is_short_of_memory(&self) -> bool {
        self.info
            .as_ref()
            .is_some_and(|info| info.evicts() && info.number("used_memory") > Some(self.room_bytes))
    }

    /// Sends `count` encoded commands, and reads their replies. Errors that concern the connection become failures.
    pub(crate) fn round_trip(&mut self, requests: &[u8], count: usize) -> Result<Vec<Reply>> {
        if count == 0 {
            return Ok(Vec::new());
        }
        self.pacer.start(&self.clock);
        self.connection.send(requests)?;
        let mut replies = Vec::with_capacity(count);
        for _ in 0..count {
            let reply = read_reply(&mut self.connection.input);
            self.is_lost = reply.is_err();
            let reply = reply.map_err(|error| lost(self.address(), &error))?;
            if let Reply::Error(error) = &reply {
                self.require_service(error)?;
            }
            replies.push(reply);
        }
        self.pacer.finish(&self.clock);
        Ok(replies)
    }

    /// Fails if `error` says that the server serves no command at all, for now or for this connection.
    fn require_service(&self, error: &str) -> Result<()> {
        let message = || format!("the source {}: {error}", self.address());
        match code_of(error) {
            "NOAUTH" => Err(Failure::usage(message()).advise(
                "name the user in the URL, and pass its password with --source-password-file",
            )),
            "DENIED" => Err(Failure::usage(message())),
            code if TRANSIENT_ERRORS.contains(&code) || error.contains("max number of clients") => {
                Err(Failure::new(Cause::Unreachable, message()))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Reply> {
        let mut request = Vec::new();
        resp::put_command(&mut request, words);
        Ok(self.round_trip(&request, 1)?.pop().unwrap_or(Reply::Null))
    }

    fn refused(&self, command: &str, error: &str) -> Failure {
        let address = self.address();
        let message = format!("the source {address} refused {command}: {error}");
        Failure::new(Cause::Refused, message)
    }

    pub(crate) fn read_info(&mut self) -> Result<Option<Info>> {
        Ok(info_of(self.call(&["INFO"])?))
    }

    pub(crate) fn mode(&mut self) -> Result<Mode> {
        if let Some(info) = &self.info {
            let name = info.field("redis_mode").or(info.field("server_mode"));
            return Ok(match (name, info.number("cluster_enabled")) {
                (Some("sentinel"), _) => Mode::Sentinel,
                (_, Some(1)) => Mode::Cluster,
                _ => Mode::Standalone,
            });
        }
        // No ACL rule denies `HELLO`.
        let Reply::Array(fields) = self.call(&["HELLO", "2"])? else {
            return Ok(Mode::Unknown);
        };
        let name = fields.chunks(2).find_map(|pair| match pair {
            [Reply::Text(field), Reply::Text(name)] if field == b"mode" => Some(&name[..]),
            _ => None,
        });
        Ok(match name {
            Some(b"standalone") => Mode::Standalone,
            Some(b"cluster") => Mode::Cluster,
            Some(b"sentinel") => Mode::Sentinel,
            _ => Mode::Unknown,
        })
    }

    /// The nodes of the cluster that have slots or are receiving one, as far as this one knows, in order of ID.
    pub(crate) fn primaries(&mut self, has_tls: bool) -> Result<Vec<nodes::Node>> {
        let listed = match self.call(&["CLUSTER", "NODES"])? {
            Reply::Text(text) => {
                nodes::parse_nodes(&String::from_utf8_lossy(&text), self.address(), has_tls)
            }
            Reply::Error(error) => {
                return Err(self.refused("CLUSTER NODES", &error).advise(
                    "the source is a node of a Redis Cluster: allow +cluster|nodes to copy all of it, or pass \
                     --one-shard to copy only the keys of this node",
                ));
            }
            _ => None,
        };
        let mut primaries = listed.ok_or_else(|| self.connection.unexpected("CLUSTER NODES"))?;
        primaries.retain(|node| !node.slots.is_empty() || !node.moving.is_empty());
        primaries.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(primaries)
    }

    /// Probes whether the server allows `command`, by running it on the empty key. Returns the error if the command
    /// itself is refused.
    fn refusal_of(&mut self, command: &[&str]) -> Result<Option<String>> {
        match self.call(&[command, &[""]].concat()) {
            Ok(Reply::Error(error)) if !is_about_key(&error) => Ok(Some(error)),
            // `CLUSTERDOWN` still shows that the command is allowed: a cluster node checks the key's slot only after
            // the permission.
            Err(failure) if !failure.says("CLUSTERDOWN") => Err(failure),
            _ => Ok(None),
        }
    }

    /// Finds out which commands the server allows, and fails if keys cannot be copied with them.
    pub(crate) fn prepare(&mut self) -> Result<()> {
        // Keep our reads out of the LRU/LFU statistics, or the server would later evict the wrong keys. Needs Redis
        // 7.2.
        self.call(&["CLIENT", "NO-TOUCH", "ON"])?;
        self.call(&["CLIENT", "SETNAME", "firn-import"])?;
        // Without this, a replica in a cluster redirects every read.
        self.call(&["READONLY"])?;
        self.scan(b"0", None, 1)?;
        if let Some(error) = self.refusal_of(&["DUMP"])? {
            return Err(self.refused("DUMP", &error).advise(PERMISSIONS));
        }
        self.has_exact_expiry = self.refusal_of(&["PEXPIRETIME"])?.is_none();
        if !self.has_exact_expiry
            && let Some(error) = self.refusal_of(&["PTTL"])?
        {
            return Err(self.refused("PTTL", &error).advise(PERMISSIONS));
        }
        if !self.has_exact_expiry {
            self.clock_for_ttls = match self.call(&["TIME"])? {
                Reply::Array(_) => Some(SourceClock::Time),
                _ => self.field("server_time_usec").map(|_| SourceClock::Info),
            };
        }
        self.has_memory_usage = self.refusal_of(&["MEMORY", "USAGE"])?.is_none();
        Ok(())
    }

    /// The databases that may have keys, according to `INFO`. Database 0 is always included, because a proxy may answer
    /// `INFO` for only one of its servers. If `INFO` lists none, returns every database that `SELECT` accepts.
    pub(crate) fn databases(&mut self) -> Result<Vec<u64>> {
        let mut listed = Vec::from_iter(self.info.iter().flat_map(Info::keys).map(|(db, _)| db));
        if !listed.is_empty() {
            if !listed.contains(&0) {
                listed.push(0);
            }
            return Ok(listed);
        }
        let has_keyspace = (self.info.as_ref()).is_some_and(|info| info.0.contains("# Keyspace"));
        for db in 1..MAX_PROBED_DATABASES {
            match self.call(&["SELECT", &db.to_string()])? {
                Reply::Error(error) if code_of(&error) == "NOPERM" && !has_keyspace => {
                    return Err(self.refused("SELECT", &error).advise(
                        "allow +info or +select, which show whether other databases have keys, or pass --db 0",
                    ));
                }
                Reply::Error(_) => return Ok((0..db).collect()),
                _ => self.db = db,
            }
        }
        Ok((0..MAX_PROBED_DATABASES).collect())
    }

    pub(crate) fn select(&mut self, db: u64) -> Result<()> {
        if self.db == db {
            return Ok(());
        }
        if let Reply::Error(error) = self.call(&["SELECT", &db.to_string()])? {
            let advice = "allow +select, or pass --db 0 to copy only that database";
            return Err(self.refused(&format!("SELECT {db}"), &error).advise(advice));
        }
        self.db = db;
        Ok(())
    }

    /// The code of the function libraries, or the error if the server may have some and refuses to show them.
    pub(crate) fn libraries(&mut self) -> Result<std::result::Result<Vec<Vec<u8>>, String>> {
        let is_before_functions = |version: &str| {
            let major = version.split('.').next().unwrap_or_default();
            major.parse::<u32>().is_ok_and(|major| major < 7)
        };
        if self.field("number_of_libraries") == Some("0")
            || self.field("redis_version").is_some_and(is_before_functions)
        {
            return Ok(Ok(Vec::new()));
        }
        let libraries = match self.call(&["FUNCTION", "DUMP"])? {
            Reply::Error(error) => return Ok(Err(error)),
            Reply::Text(payload) => {
                Payload::open(&payload).and_then(|payload| payload.functions(usize::MAX))
            }
            _ => None,
        };
        Ok(libraries.ok_or_else(|| "its reply cannot be decoded".to_owned()))
    }

    pub(crate) fn scan(
        &mut self,
        cursor: &[u8],
        pattern: Option<&[u8]>,
        count: u64,
    ) -> Result<Page> {
        let count = count.to_string();
        let mut words = vec![&b"SCAN"[..], cursor, b"COUNT", count.as_bytes()];
        if let Some(pattern) = pattern {
            words.extend([&b"MATCH"[..], pattern]);
        }
        let page = match self.call(&words)? {
            Reply::Error(error) => return Err(self.refused("SCAN", &error).advise(PERMISSIONS)),
            reply => reply.into_scan_page(),
        };
        let (next, keys) = page.ok_or_else(|| self.connection.unexpected("SCAN"))?;
        Ok(Page {
            keys,
            next: (next != b"0").then_some(next),
        })
    }

    /// Updates [`Node::room_bytes`], and returns the memory that each key takes. Needs `MEMORY USAGE`. Counting all
    /// elements blocks the server, so a size above `max_exact_bytes` is an estimate.
    pub(crate) fn measure(&mut self, keys: &[Vec<u8>], max_exact_bytes: u64) -> Result<Vec<u64>> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let size_of = |reply: Reply| reply.parse().unwrap_or(0);
        let mut requests = Vec::new();
        for key in keys {
            resp::put_command(
                &mut requests,
                &[b"MEMORY", &b"USAGE"[..], key, b"SAMPLES", SAMPLES],
            );
        }
        let has_info = self.info.is_some();
        if has_info {
            resp::put_command(&mut requests, &["INFO", "memory"]);
        }
        let mut replies = self.round_trip(&requests, keys.len() + usize::from(has_info))?;
        if has_info && let Some(info) = replies.pop().and_then(info_of) {
            self.room_bytes = room_bytes(&info);
        }
        let mut sizes: Vec<u64> = replies.into_iter().map(size_of).collect();
        let mut estimates = Vec::new();
        requests.clear();
        for (key, bytes) in keys.iter().zip(&mut sizes) {
            if (MAX_EXACT_ESTIMATE_BYTES..=max_exact_bytes).contains(bytes) {
                resp::put_command(
                    &mut requests,
                    &[b"MEMORY", &b"USAGE"[..], key, b"SAMPLES", b"0"],
                );
                estimates.push(bytes);
            }
        }
        let replies = self.round_trip(&requests, estimates.len())?;
        for (bytes, reply) in estimates.into_iter().zip(replies) {
            *bytes = size_of(reply);
        }
        Ok(sizes)
    }

    /// Returns the command that reads an expiry, and the Unix milliseconds to add to its reply to get an absolute time.
    fn expiry_command(&self) -> (&'static [u8], u64) {
        if self.has_exact_expiry {
            (b"PEXPIRETIME", 0)
        } else {
            (b"PTTL", now_ms())
        }
    }

    /// Combines the replies about a key's expiry and its value.
    fn fetched(&self, time: Reply, base_ms: u64, value: Reply) -> Result<Fetched> {
        Ok(match (time, value) {
            (Reply::Integer(time @ -1..), Reply::Text(payload)) => Fetched::Value {
                payload,
                expires_at_ms: u64::try_from(time).ok().map(|ms| base_ms + ms),
            },
            (_, Reply::Error(error)) | (Reply::Error(error), _) => {
                if is_redirect(&error) {
                    Fetched::Moved
                } else {
                    Fetched::Refused(error)
                }
            }
            (Reply::Integer(_), Reply::Null | Reply::Text(_)) => Fetched::Gone,
            _ => return Err(self.connection.unexpected("DUMP")),
        })
    }

    /// Reads only the expiry time of a key. The value has no payload.
    pub(super) fn expiry_of(&mut self, key: &[u8]) -> Result<Fetched> {
        let (command, base_ms) = self.expiry_command();
        let time = self.call(&[command, key])?;
        self.fetched(time, base_ms, Reply::Text(Vec::new()))
    }

    /// Reads the values and expiry times of keys in one round trip.
    pub(crate) fn fetch(&mut self, keys: &[Vec<u8>]) -> Result<Vec<Fetched>> {
        let (expiry_command, base_ms) = self.expiry_command();
        let mut requests = Vec::new();
        for key in keys {
            // Ask for the expiry before the value. The server evicts before it runs a command, so a command after the
            // last `DUMP` could cause evictions while that reply is still buffered.
            resp::put_command(&mut requests, &[expiry_command, key]);
            resp::put_command(&mut requests, &[&b"DUMP"[..], key]);
        }
        let mut replies = self.round_trip(&requests, 2 * keys.len())?.into_iter();
        let mut fetched = Vec::with_capacity(keys.len());
        while let Some(time) = replies.next()
            && let Some(value) = replies.next()
        {
            fetched.push(self.fetched(time, base_ms, value)?);
        }
        Ok(fetched)
    }
}
