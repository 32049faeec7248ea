//! Decides which rows in a namespace of subkeys are garbage: the subkeys of collections, the pointers to collections,
//! and the TTL index of hash fields.
//!
//! The subkeys of a collection begin with a *marker* row, which names the key that holds the collection's metadata. The
//! state of that key in the snapshot decides:
//!
//! | The key | The subkeys are deleted |
//! |---|---|
//! | has the metadata with this collection's id, or metadata that cannot be decoded | never |
//! | has another value, or has left for another shard | always, because an id is never reused |
//! | is absent | if the key is still absent at the commit, and the marker is unchanged |
//! | is locked, or is being moved to this shard | not in this visit |
//! | will be written after the [`chunks`] | if nobody here is writing the chunks, and the marker is unchanged |
//!
//! The condition on the marker covers a race. A key that looks expired may have been renewed by a write that the
//! snapshot lacks. If that write has also renamed the key, the old name is still absent, and only the marker has
//! changed.

use std::collections::BTreeSet;
use std::sync::Arc;

use firn_engine::{Condition, Entry, Namespace, Scan, ScanOptions, SeqNo};
use firn_io::codec::Reader;
use firn_kv::storage::hash::{Fields, expiry_of};
use firn_kv::storage::view::{Custody, View, unchanged, unrestricted};
use firn_kv::storage::{Collection, Type, chunks, pointers, read_prefix, ttl_index, unfinished};
use firn_replica::planted::{self, Bug};
use firn_store::backend::ScopedNamespace;
use firn_store::backend::batch::Batch;
use firn_store::error::Result;
use firn_store::txn::write_set::KeyEntry;

use crate::context::Context;
use crate::reclaim::findings::{ExpiredFields, Findings, Verdict};
use crate::search::corpus::{reader, unreadable};
use crate::state::Redis;

/// Up to this many subkeys are deleted one by one. Small collections can expire by the million, and as many range
/// tombstones would slow down every scan.
const MAX_POINT_DELETES: usize = 32;
/// The first read of a key fetches at most this many bytes. The rest is read only if the value is typed.
const FIRST_READ_BYTES: usize = 8 << 10;

/// The verdict on a collection.
enum Fate {
    /// The collection is live, and must have these pointer rows.
    Live(Vec<Vec<u8>>),
    Garbage,
    Undecided,
}

pub(super) struct SubkeyJudge<'a> {
    redis: &'a Arc<Redis>,
    view: &'a View,
    owner: Namespace,
    subkeys: ScopedNamespace,
    /// Whether this visit scans due rows of the TTL index, whose fields must be deleted.
    expires_fields: bool,
    batch: Batch,
    expired: ExpiredFields,
    /// The ids of the collections that the batch deletes.
    deleted: BTreeSet<u64>,
    reader: Option<Box<Context>>,
}

/// The end of a collection's subkeys. Every suffix starts with a tag below 0xff.
fn end_of(marker: &[u8]) -> Vec<u8> {
    [marker, &[0xff]].concat()
}

/// The metadata key that the value of a marker names, if it differs from the key of the subkeys.
fn marked_key(value: &[u8]) -> Option<&[u8]> {
    Reader::new(value.strip_prefix(&[1])?).bytes()
}

impl<'a> SubkeyJudge<'a> {
    pub(super) fn new(
        redis: &'a Arc<Redis>,
        view: &'a View,
        owner: Namespace,
        subkeys: Namespace,
        expires_fields: bool,
    ) -> Self {
        Self {
            redis,
            view,
            expired: ExpiredFields {
                namespace: owner.name().to_owned(),
                ..ExpiredFields::default()
            },
            owner,
            subkeys: unrestricted(subkeys),
            expires_fields,
            batch: Batch::default(),
            deleted: BTreeSet::new(),
            reader: None,
        }
    }

    pub(super) fn finish(self, findings: &mut Findings) {
        findings.batch = self.batch;
        findings.expired = self.expired;
        findings.collections = self.deleted.len();
    }

    /// Reads a key. A typed value is returned whole, and any other value may be truncated.
    fn metadata(&self, key: &[u8]) -> Result<Option<Entry>> {
        let snapshot = &self.view.snapshot;
        let part = snapshot.get_part(&self.owner, key, &|len| 0..len.min(FIRST_READ_BYTES))?;
        match part.map(|part| part.entry) {
            Some(entry) if entry.value.is_typed() && entry.value.len() >= FIRST_READ_BYTES => {
                Ok(snapshot.get_entry(&self.owner, key)?)
            }
            entry => Ok(entry),
        }
    }

    /// Decides whether a collection is garbage. If so, adds the conditions that make the batch fail if the collection
    /// becomes live again.
    fn fate(&mut self, key: &[u8], id: u64, marker: &[u8], version: Option<SeqNo>) -> Result<Fate> {
        if chunks::is_unfinished(key) {
            if unfinished::contains(id) {
                return Ok(Fate::Undecided);
            }
            self.batch
                .require(&self.subkeys, marker, unchanged(version))?;
            return Ok(Fate::Garbage);
        }
        let custody = self.view.custody(&self.owner, key);
        // Spare a collection that a range move is copying to this shard. Its metadata arrives before its subkeys, but
        // may have expired, and the move's fence forbids a condition on that key.
        let is_spared = custody == Custody::Arriving && !planted::is(Bug::RowsBeforeHead);
        if is_spared || custody == Custody::Locked {
            return Ok(Fate::Undecided);
        }
        let Some(entry) = self.metadata(key)?.map(KeyEntry::from) else {
            if custody == Custody::Owned {
                self.view.keep_absent(&self.owner, key, &mut self.batch)?;
                self.batch
                    .require(&self.subkeys, marker, unchanged(version))?;
            }
            return Ok(Fate::Garbage);
        };
        Ok(match Collection::of(key, &entry) {
            Ok(collection) if collection.id() == Some(id) => {
                Fate::Live(collection.pointers.rows(key))
            }
            // The metadata is damaged. Keep the subkeys, because a repair may be able to use them.
            Err(_) if entry.is_typed => Fate::Live(Vec::new()),
            _ => Fate::Garbage,
        })
    }

    /// Deletes the collection that contains `subkey` if it is garbage. Otherwise writes its missing pointer rows.
    fn settle_collection(&mut self, subkey: &[u8]) -> Result<Fate> {
        let Some((owner, id, len)) = read_prefix(subkey) else {
            // Keep a row of an unknown kind: a later release may have written it.
            return Ok(Fate::Live(Vec::new()));
        };
        if self.deleted.contains(&id) {
            return Ok(Fate::Garbage);
        }
        let marker = &subkey[..len];
        let stored = self
            .view
            .snapshot
            .get_entry(&self.subkeys.namespace, marker)?;
        let key = stored
            .as_ref()
            .and_then(|it| marked_key(&it.value))
            .unwrap_or(&owner);
        let fate = self.fate(key, id, marker, stored.as_ref().map(|it| it.version))?;
        match &fate {
            Fate::Live(rows) => {
                for row in rows {
                    if self
                        .view
                        .snapshot
                        .get(&self.subkeys.namespace, row)?
                        .is_none()
                    {
                        self.batch.put(&self.subkeys, row, marker, None)?;
                    }
                }
            }
            Fate::Garbage => {
                let before = self.batch.len();
                // Use a range delete for an unfinished collection, because more chunks may be written before the batch
                // is applied.
                if chunks::is_unfinished(key) || !self.delete_one_by_one(marker)? {
                    self.batch
                        .delete_range(&self.subkeys, marker, Some(&end_of(marker)))?;
                }
                if self.batch.len() > before {
                    self.deleted.insert(id);
                }
            }
            Fate::Undecided => {}
        }
        Ok(fate)
    }

    /// Deletes the subkeys of a collection with point deletes. Returns `false`, and adds nothing, if there are too
    /// many.
    fn delete_one_by_one(&mut self, marker: &[u8]) -> Result<bool> {
        let options = ScanOptions::prefix(marker).keys_only();
        let mut scan = self.view.snapshot.scan(&self.subkeys.namespace, options)?;
        let before = self.batch.savepoint();
        for _ in 0..=MAX_POINT_DELETES {
            if !scan.next()? {
                return Ok(true);
            }
            self.batch.delete(&self.subkeys, scan.key())?;
        }
        self.batch.rollback_to(before);
        Ok(false)
    }

    /// Deletes a row, on the condition that its version is unchanged.
    fn delete_unchanged(&mut self, row: &Scan) -> Result<Verdict> {
        let condition = Condition::VersionEquals(row.version());
        self.batch.require(&self.subkeys, row.key(), condition)?;
        self.batch.delete(&self.subkeys, row.key())?;
        Ok(Verdict::Garbage)
    }

    fn judge_pointer(&mut self, pointer: &Scan) -> Result<Verdict> {
        match self.settle_collection(pointer.value())? {
            Fate::Live(rows) if rows.iter().any(|row| row == pointer.key()) => Ok(Verdict::Live),
            Fate::Live(_) => self.delete_unchanged(pointer),
            Fate::Undecided => Ok(Verdict::Undecided),
            Fate::Garbage => {
                self.batch.delete(&self.subkeys, pointer.key())?;
                Ok(Verdict::Garbage)
            }
        }
    }

    /// The deadline of a field of an existing hash, even if it has passed.
    fn deadline_of(&mut self, key: &[u8], field: &[u8]) -> Result<Option<u64>> {
        let context = match self.reader.take() {
            Some(context) => context,
            None => reader(self.redis, &self.view.db, &self.view.snapshot, &self.owner)?,
        };
        let context = self.reader.insert(context);
        let failed = |failure| unreadable(key, failure);
        let Some(hash) = Fields::view(context, key, Type::Hash).map_err(failed)? else {
            return Ok(None);
        };
        let stored = hash.get(context, field).map_err(failed)?;
        Ok(stored.as_deref().and_then(expiry_of))
    }

    fn judge_field(&mut self, row: &Scan) -> Result<Verdict> {
        let Some((key, field)) = ttl_index::read(row.key(), row.value()) else {
            return self.delete_unchanged(row);
        };
        match self.view.custody(&self.owner, key) {
            Custody::Owned => {}
            Custody::Foreign => return self.delete_unchanged(row),
            Custody::Locked | Custody::Arriving => return Ok(Verdict::Undecided),
        }
        if self.expires_fields {
            return self.expire_field(row.key(), key, field);
        }
        let Some(entry) = self.metadata(key)? else {
            self.view.keep_absent(&self.owner, key, &mut self.batch)?;
            return self.delete_unchanged(row);
        };
        let is_hash = entry.value.is_typed() && Type::of(&entry.value) == Some(Type::Hash);
        if is_hash && self.deadline_of(key, field)? == ttl_index::expiry_ms(row.key()) {
            return Ok(Verdict::Live);
        }
        self.delete_unchanged(row)
    }

    fn expire_field(&mut self, row: &[u8], key: &[u8], field: &[u8]) -> Result<Verdict> {
        // Skip a hash that a transaction has reserved. Deleting its fields would wait, and delay all other hashes.
        let reservations = &self.redis.store.executor().reservations;
        if reservations.has_key(self.owner.id(), key) {
            return Ok(Verdict::Undecided);
        }
        let fields = self.expired.hashes.entry(key.to_vec()).or_default();
        fields.push(field.to_vec());
        self.batch.delete(&self.subkeys, row)?;
        Ok(Verdict::Garbage)
    }

    /// Decides about the scan's current row, and adds the resulting writes and conditions to the batch.
    pub(super) fn judge(&mut self, row: &Scan) -> Result<Verdict> {
        if row.key().starts_with(&ttl_index::PREFIX) {
            return self.judge_field(row);
        }
        if pointers::id_of(row.key()).is_some() {
            return self.judge_pointer(row);
        }
        Ok(match self.settle_collection(row.key())? {
            Fate::Live(_) => Verdict::Live,
            Fate::Garbage => Verdict::Garbage,
            Fate::Undecided => Verdict::Undecided,
        })
    }

    /// If the following rows share the verdict of `row`: the key at which that group ends, for the scan to skip it.
    pub(super) fn end_of_group(row: &[u8]) -> Option<Vec<u8>> {
        read_prefix(row).map(|(.., len)| end_of(&row[..len]))
    }

    pub(super) fn batch(&mut self) -> &mut Batch {
        &mut self.batch
    }
}
