//! Reads documents from the source of a follower. They wait in a temporary file until their batch is sent.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;

use firn_rdb::Object;
use firn_rdb::decode::Whole;
use firn_rdb::part::Part;
use firn_rdb::payload::Payload;
use firn_redis::import::batch;

use crate::error::{Cause, Failure, Result};
use crate::files::{self, temporary_error};
use crate::redis::connection::Source;
use crate::redis::info::Info;
use crate::redis::reader::Reader;
use crate::redis::reader::node::{Fetched, Node};
use crate::redis::resp::{Reply, Words};
use crate::redis::rewrite::{self, Problem};

/// Reads are not throttled, because the follower would fall behind.
const BUSY_PERCENT: u8 = 100;
const PERMISSIONS: &str =
    "a follower reads each JSON document that is written: its user needs ~* +@read +info +select";

/// A pending read of `key` from the source. Its result is inserted at byte offset `at` of a unit's records.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) at: usize,
    pub(super) db: u64,
    pub(super) key: Vec<u8>,
}

/// The result of some reads.
pub(super) struct Found {
    file: File,
    file_bytes: u64,
    /// For each key that held a document: the offset and length of its record in `file`.
    places: BTreeMap<(u64, Vec<u8>), (u64, usize)>,
    /// The keys that could not be read.
    pub(super) problems: Vec<(Vec<u8>, Problem)>,
    /// The end of the source's stream after the last read.
    pub(super) offset: u64,
}

/// The record that stores a key, if it is a document.
fn record_of(key: &[u8], fetched: Fetched) -> std::result::Result<Option<Vec<u8>>, Problem> {
    let (payload, expires_at_ms) = match fetched {
        Fetched::Value {
            payload,
            expires_at_ms,
        } if Part::of(&payload) == Part::WHOLE => (payload, expires_at_ms),
        // Treat a key that has moved to another primary as missing. That primary's snapshot will bring it.
        Fetched::Value { .. } | Fetched::Gone | Fetched::Moved => return Ok(None),
        Fetched::Refused(error) => return Err(format!("{error} ({PERMISSIONS})")),
        Fetched::TooLarge { .. } | Fetched::EndsConnection => {
            return Err(
                "it does not fit the source's maxmemory or client-output-buffer-limit".into(),
            );
        }
    };
    let payload = Payload::open(&payload).ok_or("invalid payload")?;
    let decoded = payload.value(&mut Whole(usize::MAX));
    let object @ Object::Json(_) = decoded.map_err(|error| error.to_string())?.object? else {
        return Ok(None);
    };
    let held_ms = expires_at_ms.map(rewrite::hold).transpose()?;
    let mut record = Vec::new();
    batch::put_value(&mut record, key, &batch::encode(&object), held_ms, false);
    Ok(Some(record))
}

impl Found {
    fn add(&mut self, db: u64, key: &[u8], fetched: Fetched) -> Result<()> {
        match record_of(key, fetched) {
            Ok(Some(record)) => {
                self.file
                    .write_all_at(&record, self.file_bytes)
                    .map_err(temporary_error)?;
                self.places
                    .insert((db, key.to_vec()), (self.file_bytes, record.len()));
                self.file_bytes += record.len() as u64;
            }
            Ok(None) => {}
            Err(problem) => self.problems.push((key.to_vec(), problem)),
        }
        Ok(())
    }

    pub(super) fn is_document(&self, read: &Read) -> bool {
        self.places.contains_key(&(read.db, read.key.clone()))
    }

    /// The `records` with the result of each read in its place: the document, or the deletion of the key.
    pub(super) fn fill_in(&self, records: &[u8], reads: &[Read]) -> Result<Vec<u8>> {
        let mut filled = Vec::new();
        let mut copied = 0;
        for read in reads {
            filled.extend_from_slice(&records[copied..read.at]);
            copied = read.at;
            if let Some(&(offset, len)) = self.places.get(&(read.db, read.key.clone())) {
                let start = filled.len();
                filled.resize(start + len, 0);
                self.file.read_exact_at(&mut filled[start..], offset)?;
            } else {
                batch::put_command(&mut filled, &[&b"DEL"[..], &read.key]);
            }
        }
        filled.extend_from_slice(&records[copied..]);
        Ok(filled)
    }
}

/// A second connection to the server that sends a stream. It is opened for the first document.
pub(super) struct DocumentReader {
    source: Source,
    replication_id: String,
    node: Option<Node>,
    reader: Reader,
}

impl DocumentReader {
    pub(super) fn new(source: &Source, replication_id: &str) -> Self {
        Self {
            source: source.clone(),
            replication_id: replication_id.to_owned(),
            node: None,
            reader: Reader::new(false),
        }
    }

    /// Takes the connection, or opens one. The caller puts it back unless it fails.
    fn take_node(&mut self) -> Result<Node> {
        if let Some(node) = self.node.take() {
            return Ok(node);
        }
        let mut node = Node::connect(&self.source, BUSY_PERCENT)?;
        match node.prepare() {
            Err(failure) if failure.cause == Cause::Refused => Err(failure.advise(PERMISSIONS)),
            prepared => prepared.map(|()| node),
        }
    }

    /// Asks the source for the keys of a command that FirnDB does not know. Falls back to the command's first argument.
    pub(super) fn keys_of(&mut self, words: &Words) -> Result<Words> {
        let mut node = self.take_node()?;
        let question = [&[b"COMMAND".to_vec(), b"GETKEYS".to_vec()], &words[..]].concat();
        let keys = node.call(&question)?.into_texts();
        self.node = Some(node);
        Ok(keys.unwrap_or_else(|| Vec::from_iter(words.get(1).cloned())))
    }

    pub(super) fn read(&mut self, reads: &[&Read]) -> Result<Found> {
        /// A server closes idle connections, and the reader needs a few attempts to adapt to a limit on replies.
        const MAX_RETRIES: u32 = 8;
        let mut retries = 0;
        loop {
            let mut node = self.take_node()?;
            match self.read_from(&mut node, reads) {
                Err(_) if node.is_lost && retries < MAX_RETRIES => retries += 1,
                found => {
                    self.node = Some(node);
                    return found;
                }
            }
        }
    }

    fn read_from(&mut self, node: &mut Node, reads: &[&Read]) -> Result<Found> {
        let mut keys = BTreeMap::<u64, Words>::new();
        for read in reads {
            keys.entry(read.db).or_default().push(read.key.clone());
        }
        let mut found = Found {
            file: files::temporary()?,
            file_bytes: 0,
            places: BTreeMap::new(),
            problems: Vec::new(),
            offset: 0,
        };
        for (db, mut keys) in keys {
            keys.sort_unstable();
            keys.dedup();
            node.select(db)?;
            for page in keys.chunks(node.page_keys() as usize) {
                self.reader
                    .read(node, page, &mut |key, fetched| found.add(db, key, fetched))?;
            }
        }
        let Reply::Text(info) = node.call(&["INFO", "replication"])? else {
            return Err(Failure::refused("the source refused INFO").advise(PERMISSIONS));
        };
        let info = Info(String::from_utf8_lossy_owned(info));
        found.offset = info.offset_in(&self.replication_id).ok_or_else(|| {
            let message = format!("the source {} has begun another history", node.address());
            Failure::new(Cause::Unreachable, message)
        })?;
        Ok(found)
    }
}
