//! Writes an RDB file. Its header names a version, which depends on the data, so the records go to a temporary file
//! first.

use std::fs::File;
use std::io::{BufReader, BufWriter, Seek as _, Write};

use firn_rdb::decode::Whole;
use firn_rdb::payload::Payload;
use firn_rdb::{Encoding, Object, Version, file};
use firn_redis::import::held;

use crate::error::{Cause, Failure, Result};
use crate::files;
use crate::messages::{Omissions, warn};
use crate::text::show_key;

/// The warning for data of a follower that was not cut over.
pub const HELD_EXPIRY: &str =
    "expiry times are 1,115 years late, as `firn import --follow` stores them until its --cut-over";

/// Collects the contents of a file.
#[derive(Debug)]
pub struct Writer {
    records: BufWriter<File>,
    record: Vec<u8>,
    /// The version that the user has chosen.
    chosen: Option<Version>,
    /// The lowest version that holds the data so far.
    needed: Version,
    has_old_listpacks: bool,
    db: Option<u64>,
    omissions: Omissions,
}

impl Writer {
    /// Starts a file of the version `chosen`, or else of the lowest version that holds its data.
    pub fn new(chosen: Option<Version>, has_old_listpacks: bool) -> Result<Self> {
        Ok(Self {
            records: BufWriter::with_capacity(256 << 10, files::temporary()?),
            record: Vec::new(),
            chosen,
            needed: Version::REDIS_5,
            has_old_listpacks,
            db: None,
            omissions: Omissions::default(),
        })
    }

    /// The version in which to encode something that needs `version`.
    fn require(&mut self, version: Version) -> Version {
        self.needed = self.needed.max(version);
        self.chosen.unwrap_or(version)
    }

    /// Adds the libraries in a payload of `FUNCTION DUMP`.
    pub fn functions(&mut self, payload: &[u8]) -> Result<()> {
        let libraries = Payload::open(payload).and_then(|payload| payload.functions(usize::MAX));
        let libraries = libraries.ok_or_else(|| Failure::usage("invalid function libraries"))?;
        self.record.clear();
        for code in &libraries {
            file::put_function(&mut self.record, code);
        }
        match libraries.len() {
            0 => {}
            count if self.require(Version::REDIS_7_0) < Version::REDIS_7_0 => warn(format_args!(
                "{count} function libraries were left out; they need --rdb-version 10"
            )),
            _ => self.records.write_all(&self.record)?,
        }
        Ok(())
    }

    /// Adds a key. With `is_typed`, the value is a `DUMP` payload.
    pub fn key(
        &mut self,
        (db, key): (u64, &[u8]),
        (value, is_typed): (&[u8], bool),
        expires_at_ms: Option<u64>,
    ) -> Result<()> {
        let object = object_of(key, value, is_typed)?;
        let version = match &object {
            Object::Stream(stream) => {
                if stream.depends_on_listpack_form() {
                    let what = if self.has_old_listpacks {
                        "Redis 8.8 and Valkey 9.1 misread a stream in this file; omit --old-listpacks for them"
                    } else {
                        "servers before Redis 8.8 and Valkey 9.1 misread a stream; pass --old-listpacks for them"
                    };
                    self.omissions.add(what, key);
                }
                if stream
                    .groups
                    .iter()
                    .any(|group| !group.consumers.is_empty())
                {
                    let what =
                        "the last-active time of stream consumers was set to their last-seen time";
                    self.omissions.add(what, key);
                }
                let version = self.require(Version::REDIS_7_0);
                if version < Version::REDIS_7_0 {
                    let what = "the counters of streams were left out; they need --rdb-version 10";
                    self.omissions.add(what, key);
                }
                version
            }
            Object::HashWithExpiry(all) if all.iter().any(|field| field.2.is_some()) => {
                if all.iter().any(|field| field.2.is_some_and(held::is_held)) {
                    self.omissions
                        .add(&format!("hash fields: {HELD_EXPIRY}"), key);
                }
                let version = self.require(Version::REDIS_7_4);
                if version < Version::REDIS_7_4 {
                    let what = "the expiry times of hash fields were left out; they need --rdb-version 12 or 80";
                    self.omissions.add(what, key);
                }
                version
            }
            _ => Version::REDIS_5,
        };
        self.record.clear();
        if self.db.replace(db) != Some(db) {
            file::put_database(&mut self.record, db);
        }
        let has_old_listpacks = self.has_old_listpacks;
        let encoding = Encoding {
            version,
            has_old_listpacks,
        };
        file::put_key(&mut self.record, key, expires_at_ms, &object, encoding);
        Ok(self.records.write_all(&self.record)?)
    }

    /// Writes the file, reports what it lacks, and returns its version.
    pub fn finish(self, out: &mut dyn Write) -> Result<Version> {
        let mut records = self.records.into_inner().map_err(|e| e.into_error())?;
        records.rewind()?;
        let version = self.chosen.unwrap_or(self.needed);
        file::write(
            out,
            version,
            &mut BufReader::with_capacity(256 << 10, records),
        )?;
        self.omissions.report();
        Ok(version)
    }
}

/// The value of an entry of a FirnDB scan. With `is_typed`, it is a `DUMP` payload.
pub fn object_of(key: &[u8], value: &[u8], is_typed: bool) -> Result<Object> {
    if !is_typed {
        return Ok(Object::String(value.to_vec()));
    }
    let decoded = Payload::open(value).and_then(|value| value.value(&mut Whole(usize::MAX)).ok());
    (decoded.and_then(|decoded| decoded.object.ok())).ok_or_else(|| {
        let message = format!("key {}: the value cannot be decoded", show_key(key));
        Failure::new(Cause::Corruption, message)
    })
}
