//! Copies a large collection to the target of a range move while the collection still takes writes.
//!
//! # The problem
//!
//! A range moves in *pieces*, and writes to a piece are blocked (*frozen*) while it is copied. A collection, such as a
//! hash, is one key with metadata plus a *subkey* for each element, and cannot be split between pieces. Above
//! `shards.largest_move` (64 MiB by default), copying it would block its writers for too long.
//!
//! # The technique
//!
//! Clone, catch up, and block writes only for the rest, as MongoDB does for a range
//! (`src/mongo/db/s/README_migrations.md`). Here the two phases are interleaved. Each round produces at most one
//! *chunk*: it first replays the writes to the subkeys from the source's changefeed, and then continues a scan of the
//! subkeys that have not been written since the copy began.
//!
//! The copy is *staged*: the target stores the subkeys like those of a large `COPY`, under a new collection ID and an
//! "unfinished" marker. No metadata refers to them, so clients cannot see them. Neither shard's replicated move state
//! knows of the copy. When the scan has ended and the replay has caught up, the collection moves in an ordinary piece:
//!
//! 1. `Freeze` at the source blocks writes, and `Open` at the target announces the piece.
//! 2. The last writes are replayed. The last chunk, the *seal*, replaces the unfinished marker by the real marker.
//! 3. `Copy` brings the metadata, and the TTL index entries of a hash's fields.
//! 4. `Release` and `Accept` hand over the key, as for any piece.
//!
//! # Example
//!
//! A hash of 100 MiB takes about 100 rounds, because by default a round scans 1 MiB and replays up to 1 MiB. The copy
//! begins at the source's version 500 (`began_at`). Each chunk but the seal leaves a *receipt*, a subkey that the next
//! one requires.
//!
//! ```text
//! chunk 1    the unfinished marker; scanned fields a..c                         puts receipt 1
//!            a client writes b (version 501) and x (version 502)
//! chunk 2    replayed b and x; scanned fields d..f                              replaces receipt 1 by receipt 2
//! ...
//! chunk 90   scanned fields w..y, without x: 502 > 500, so the replay has it    replaces receipt 89 by receipt 90
//! chunk 100  the scan ends, and the replay has caught up                        replaces receipt 99 by receipt 100
//!            a client writes z (version 503); Freeze; Open
//! seal       replayed z; the real marker                                        deletes receipt 100
//!            Copy with the metadata; Release; Accept
//! ```
//!
//! The copy starts again if the key is replaced, if the changefeed has dropped writes that it needs, or if the replay
//! stays behind for 1,024 rounds in a row after the scan. After three such copies the job leaves the collection behind,
//! moves the other keys, and then fails. Failures of the target, or during the freeze, do not count toward the three. A
//! collection whose TTL index alone exceeds `shards.largest_move` is left behind without a second copy.
//!
//! # Invariants, and what a crash leaves
//!
//! 1. **The scan never overwrites a replayed write.** It copies only the subkeys that have not been written since
//!    `began_at`, and the replay brings every later write, in order. So a subkey may be scanned and then replayed, like
//!    `b` above, but never the reverse.
//! 2. **A sealed copy lacks no chunk.** Every chunk but the first is conditional on the previous receipt. Whoever
//!    deletes staged subkeys deletes the receipt too, and so does a recovery that loses the end of the target's log.
//! 3. **A copy is abandoned if a chunk may not have been written.** A late chunk then only adds garbage.
//! 4. **The seal follows `Open`.** Garbage collection spares the collections of an arriving piece. A deletion that it
//!    decided on earlier is conditional on the version of the unfinished marker, which the seal changes.
//! 5. **`Copy` follows the seal.** So `Release` causally depends on every chunk, and a restore that includes `Release`
//!    includes them all.
//! 6. **TTL index entries travel in the piece,** because garbage collection deletes those of keys that are not
//!    arriving.
//! 7. **The target needs nothing but chunks and the steps of a piece,** which every release with shards has.
//!
//! The copy's progress is only in the memory of the source's leader. Before `Release`, a crash or replacement of that
//! leader, or a restore, loses it: the source keeps the collection, an open piece is thawed and discarded, the staged
//! subkeys are garbage (even if sealed, since no metadata refers to them), and a new copy begins.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::Span;
use firn_engine::key::Kind;
use firn_engine::watch::Step as FeedStep;
use firn_engine::{Change, Condition, KeptChanges, ScanOptions, SeqNo, Watch, WatchOptions};
use firn_kv::storage::hash::{self, expiry_of};
use firn_kv::storage::{Collection, ttl_index, unfinished};
use firn_replica::shard::ShardId;
use firn_store::backend::read_error;
use firn_store::error::{Error, Result};

use crate::commit::owner::CHUNK_LEASE;
use crate::mover::read::{Sealed, Source, prefix_end, shift_field, show};
use crate::routing::part::{Part, subkeys_name};

/// A round's scan ends after reading this many times its byte limit, even if it has skipped all those subkeys because
/// the replay covers them.
const MAX_READ_FACTOR: usize = 4;
/// After the scan, a copy is given up if this many rounds in a row have not replayed all writes.
const MAX_CATCH_UP_ROUNDS: u32 = 1_024;
/// The first byte of a receipt's subkey suffix. The copy's random ID and the chunk's number follow, so a receipt cannot
/// collide with an element of the collection.
const RECEIPT_TAG: u8 = 0xfe;
/// The longest wait for the changefeed to have a write that is already visible.
const FEED_WAIT: Duration = Duration::from_millis(500);

/// Why a staged copy cannot continue.
#[derive(Debug, derive_more::From)]
pub(super) enum Setback {
    /// The key was replaced, or the replay could not keep up with its writes. A new copy may succeed.
    Overtaken(String),
    /// The part that must be copied while writes are blocked, the TTL index, exceeds `shards.largest_move`.
    TooLarge(String),
    /// Anything that is not about this collection.
    #[from]
    Failed(Error),
}

/// The writes of one round.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    pub(super) part: Part,
    /// The size of its keys and values.
    pub(super) bytes: usize,
    /// The part of `bytes` that comes from the scan, and not from replayed writes.
    pub(super) scanned_bytes: usize,
}

/// The state of a staged copy. It holds no snapshot, so it can outlast a pause of its job.
#[derive(Debug)]
pub(crate) struct Staged {
    /// The key of the metadata.
    pub(super) key: Vec<u8>,
    /// The key range of the collection's piece. It stays in the source if the collection cannot move.
    pub(super) span: Span,
    pub(super) target: ShardId,
    /// The collection's ID in the target.
    pub(super) id: u64,
    /// How far the target's time was ahead of this shard's when the copy began, in milliseconds.
    shift_ms: i64,
    /// The name by which a [`Part`] refers to the namespace of the subkeys.
    namespace: String,
    source_prefix: Vec<u8>,
    target_prefix: Vec<u8>,
    is_hash: bool,
    began_at: SeqNo,
    replayed: SeqNo,
    /// Retains the writes to the subkeys for the replay, even after other writes have pushed them out of the
    /// changefeed.
    changes: Arc<KeptChanges>,
    /// The number of chunks that had something to write.
    chunks: u64,
    /// The subkey after which the scan continues. `None` when it has ended.
    cursor: Option<Vec<u8>>,
    /// The monotonic time of the last chunk that had writes.
    sent_at: Duration,
    catch_up_rounds: u32,
    /// Whether the last round has replayed all writes.
    is_current: bool,
    /// The TTL index entries of a hash's fields, by the suffix of the field's subkey.
    index: BTreeMap<Vec<u8>, (Vec<u8>, Vec<u8>)>,
    index_bytes: usize,
}

impl Staged {
    /// Begins a copy of the collection at `key`, under a new `id`. Blocks.
    pub(super) fn begin(
        source: &Source,
        key: &[u8],
        span: Span,
        target: ShardId,
        id: u64,
        shift_ms: i64,
    ) -> Result<Self, Setback> {
        let mut collection = source.collection(key)?.ok_or_else(replaced)?;
        let source_prefix = prefix_of(&collection)?;
        collection.change_id(id);
        let changes = watch_subkeys(source, key, &source_prefix)?.keep_changes();
        let not_a_node = || Error::new(Code::Internal, "a shard has no replicated log");
        Ok(Self {
            changes: changes.ok_or_else(not_a_node)?,
            key: key.to_vec(),
            span,
            target,
            id,
            shift_ms,
            namespace: subkeys_name(source.keys.name()),
            // The prefix is the key of the marker, which the scan leaves out.
            cursor: Some(source_prefix.clone()),
            source_prefix,
            target_prefix: prefix_of(&collection)?,
            is_hash: collection.is_hash(),
            began_at: source.snapshot.seqno(),
            replayed: source.snapshot.seqno(),
            chunks: 0,
            sent_at: Duration::ZERO,
            catch_up_rounds: 0,
            is_current: false,
            index: BTreeMap::new(),
            index_bytes: 0,
        })
    }

    /// Whether the scan has ended and the replay has caught up, so that the collection can be frozen for the rest.
    pub(super) fn is_ready(&self) -> bool {
        self.cursor.is_none() && self.is_current
    }

    /// Whether the expiries in the copy are right, to within `tolerance_ms`, for a target that is `shift_ms` ahead.
    pub(super) fn has_shift(&self, shift_ms: i64, tolerance_ms: u64) -> bool {
        self.index.is_empty() || self.shift_ms.abs_diff(shift_ms) <= tolerance_ms
    }

    /// The next chunk: about `max_bytes` of writes, and then about `scan_bytes` from the scan. The copy is valid
    /// only if the target writes the chunk. Blocks.
    pub(super) fn next_chunk(
        &mut self,
        source: &Source,
        max_bytes: usize,
        scan_bytes: usize,
    ) -> Result<Chunk, Setback> {
        let mut chunk = self.replay(source, max_bytes)?;
        if self.is_current {
            self.catch_up_rounds = 0;
        } else if self.cursor.is_none() {
            self.catch_up_rounds += 1;
        }
        if scan_bytes > 0 {
            self.scan(source, scan_bytes, &mut chunk)?;
        }
        if self.catch_up_rounds > MAX_CATCH_UP_ROUNDS {
            let cause = "it is written faster than the target takes its writes";
            return Err(Setback::Overtaken(cause.to_owned()));
        }
        if self.index_bytes as u64 > source.largest_move {
            let limit = source.largest_move;
            return Err(Setback::TooLarge(format!(
                "the index of its fields' expiries is larger than shards.largest_move ({limit} bytes), and writes \
                 would wait while that is copied; raise the setting on the nodes of its shard"
            )));
        }
        if chunk.bytes > 0 {
            self.take_receipt(&mut chunk);
            self.leave_receipt(&mut chunk);
        }
        Ok(chunk)
    }

    /// Keeps an idle copy from being garbage-collected in the target: if no chunk was sent for a third of
    /// `CHUNK_LEASE`, adds a new receipt to the empty `chunk`, so that it is sent.
    pub(super) fn keep_alive(&mut self, chunk: &mut Chunk, now: Duration) {
        if chunk.bytes == 0 && now >= self.sent_at + CHUNK_LEASE / 3 {
            self.take_receipt(chunk);
            self.leave_receipt(chunk);
        }
        if chunk.bytes > 0 {
            self.sent_at = now;
        }
    }

    /// Like [`Staged::next_chunk`], for a snapshot in which the collection is frozen. The last chunk seals the copy.
    pub(super) fn next_frozen_chunk(
        &mut self,
        source: &Source,
        max_bytes: usize,
    ) -> Result<Chunk, Setback> {
        let mut chunk = self.replay(source, max_bytes)?;
        self.take_receipt(&mut chunk);
        if self.is_ready() {
            let subkeys = source.subkeys_of(&self.key)?;
            let marker = source.snapshot.get_entry(subkeys, &self.source_prefix);
            let marker = marker.map_err(read_error)?.ok_or_else(replaced)?;
            let marker = marker.value.into_vec();
            self.push(&mut chunk, Kind::Put, &self.target_prefix, &marker);
        } else {
            self.leave_receipt(&mut chunk);
        }
        Ok(chunk)
    }

    /// Converts a sealed copy into what its piece must still send: the new ID and the TTL index entries.
    pub(super) fn into_sealed(self) -> Sealed {
        Sealed {
            key: self.key,
            id: self.id,
            index: self.index.into_values().collect(),
        }
    }

    /// Begins a chunk with the writes up to the version of `source`, as far as they fit.
    fn replay(&mut self, source: &Source, max_bytes: usize) -> Result<Chunk, Setback> {
        let collection = source.collection(&self.key)?.ok_or_else(replaced)?;
        if prefix_of(&collection)? != self.source_prefix {
            return Err(replaced());
        }
        let mut chunk = Chunk::default();
        if self.chunks == 0 {
            let marker = unfinished::marker();
            self.push(&mut chunk, Kind::Put, &self.target_prefix, &marker);
        }
        let last = source.snapshot.seqno();
        if self.replayed < last {
            self.read_feed(source, max_bytes, &mut chunk)?;
        }
        self.is_current = self.replayed >= last;
        Ok(chunk)
    }

    fn read_feed(
        &mut self,
        source: &Source,
        max_bytes: usize,
        chunk: &mut Chunk,
    ) -> Result<(), Setback> {
        let mut watch = watch_subkeys(source, &self.key, &self.source_prefix)?;
        watch.resume_with(&self.changes, SeqNo(self.replayed.0 + 1));
        let limit = chunk.bytes + max_bytes;
        while watch.next_version() <= source.snapshot.seqno() && chunk.bytes < limit {
            match watch.step().map_err(feed_error)? {
                FeedStep::Batch(batch) => {
                    for event in batch.events() {
                        self.add_change(event.change, chunk)?;
                    }
                }
                FeedStep::Passed => {}
                FeedStep::CaughtUp if watch.wait(Some(FEED_WAIT)) => {}
                FeedStep::CaughtUp => {
                    let cause = "the changefeed does not have its last writes";
                    return Err(Setback::Overtaken(cause.to_owned()));
                }
            }
        }
        self.replayed = SeqNo(watch.next_version().0 - 1);
        Ok(())
    }

    /// Adds a change that concerns the subkeys.
    fn add_change(&mut self, change: Change<'_>, chunk: &mut Chunk) -> Result<(), Setback> {
        let skip = self.source_prefix.len();
        match change {
            // A rename changes the marker. Skip that write: the seal copies the marker's final value.
            Change::Put { key, .. } if key.len() == skip => {}
            Change::Put { key, value, .. } => self.put(&key[skip..], value, chunk),
            Change::Delete { key } if key.len() > skip => {
                let suffix = &key[skip..];
                self.unindex(suffix);
                self.push(chunk, Kind::Delete, &self.target_key(suffix), &[]);
            }
            Change::DeleteRange { start, end } if start > &self.source_prefix[..] => {
                let limit = prefix_end(&self.source_prefix);
                let start = &start[skip..];
                let end = &end.min(&limit[..])[skip..];
                self.unindex_range(start, end);
                let start = self.target_key(start);
                self.push(chunk, Kind::RangeDelete, &start, &self.target_key(end));
            }
            // These delete the marker, and so the collection.
            Change::Delete { .. } | Change::DeleteRange { .. } | Change::DropNamespace => {
                return Err(replaced());
            }
        }
        Ok(())
    }

    /// Adds the next subkeys that have not been written since the copy began.
    fn scan(&mut self, source: &Source, max_bytes: usize, chunk: &mut Chunk) -> Result<()> {
        let Some(cursor) = self.cursor.take() else {
            return Ok(());
        };
        let options = ScanOptions {
            start: Bound::Excluded(cursor),
            end: Bound::Excluded(prefix_end(&self.source_prefix)),
            ..ScanOptions::all()
        };
        let scan = source.snapshot.scan(source.subkeys_of(&self.key)?, options);
        let mut scan = scan.map_err(read_error)?;
        let before = chunk.bytes;
        let mut read_bytes = 0;
        while scan.next().map_err(read_error)? {
            if scan.version() <= self.began_at {
                self.put(&scan.key()[self.source_prefix.len()..], scan.value(), chunk);
            }
            chunk.scanned_bytes = chunk.bytes - before;
            read_bytes += scan.key().len() + scan.value().len();
            if chunk.scanned_bytes >= max_bytes || read_bytes >= max_bytes * MAX_READ_FACTOR {
                self.cursor = Some(scan.key().to_vec());
                break;
            }
        }
        Ok(())
    }

    /// Adds the write of a subkey. A field's expiry is shifted to the target's time, and indexed.
    fn put(&mut self, suffix: &[u8], value: &[u8], chunk: &mut Chunk) {
        let subkey = self.target_key(suffix);
        self.unindex(suffix);
        let field = hash::read_row(suffix, value).filter(|_| self.is_hash);
        let Some((name, stored)) = field else {
            return self.push(chunk, Kind::Put, &subkey, value);
        };
        // If the field's name is long, the subkey's value starts with that name. Keep this part unchanged.
        let head = &value[..value.len() - stored.len()];
        let shifted = shift_field(stored, self.shift_ms);
        let stored = shifted.as_deref().unwrap_or(stored);
        self.push(chunk, Kind::Put, &subkey, &[head, stored].concat());
        if let Some(at_ms) = expiry_of(stored) {
            let entry = ttl_index::row(&self.key, name, at_ms);
            self.index_bytes += entry.0.len() + entry.1.len();
            self.index.insert(suffix.to_vec(), entry);
        }
    }

    fn unindex(&mut self, suffix: &[u8]) {
        if let Some((subkey, value)) = self.index.remove(suffix) {
            self.index_bytes -= subkey.len() + value.len();
        }
    }

    fn unindex_range(&mut self, start: &[u8], end: &[u8]) {
        let deleted = self
            .index
            .extract_if(start.to_vec()..end.to_vec(), |_, _| true);
        for (_, (subkey, value)) in deleted {
            self.index_bytes -= subkey.len() + value.len();
        }
    }

    /// The key of the last chunk's receipt.
    fn receipt(&self) -> Vec<u8> {
        let id = self.id.to_le_bytes();
        let number = self.chunks.to_le_bytes();
        self.target_key(&[&[RECEIPT_TAG][..], &id, &number].concat())
    }

    /// Makes the chunk conditional on the previous chunk's receipt, and deletes that receipt.
    fn take_receipt(&self, chunk: &mut Chunk) {
        if self.chunks > 0 {
            let receipt = self.receipt();
            let condition = Condition::Exists;
            chunk.part.require(&self.namespace, &receipt, condition);
            self.push(chunk, Kind::Delete, &receipt, &[]);
        }
    }

    /// Adds this chunk's receipt. It must be the last write, because a replayed range delete could cover it.
    fn leave_receipt(&mut self, chunk: &mut Chunk) {
        self.chunks += 1;
        self.push(chunk, Kind::Put, &self.receipt(), &[]);
    }

    fn target_key(&self, suffix: &[u8]) -> Vec<u8> {
        [&self.target_prefix, suffix].concat()
    }

    fn push(&self, chunk: &mut Chunk, kind: Kind, key: &[u8], value: &[u8]) {
        chunk.part.push(&self.namespace, kind, (key, value), None);
        chunk.bytes += key.len() + value.len();
    }
}

impl Setback {
    /// Converts the setback into the error of the piece that met it. The job's next attempt decides whether the
    /// collection is copied again or left behind.
    pub(super) fn into_error(self, key: &[u8]) -> Error {
        match self {
            Self::Overtaken(cause) | Self::TooLarge(cause) => {
                let detail = format!(
                    "the copy of the collection {} starts again: {cause}",
                    show(key)
                );
                Error::new(Code::KeyLocked, detail)
            }
            Self::Failed(error) => error,
        }
    }
}

/// Opens a watch of the subkeys of the collection at `key`, which have this prefix.
fn watch_subkeys(source: &Source, key: &[u8], prefix: &[u8]) -> Result<Watch, Setback> {
    let options = WatchOptions {
        from: None,
        namespace: Some(source.subkeys_of(key)?.name().to_owned()),
        start: Some(prefix.to_vec()),
        end: Some(prefix_end(prefix)),
    };
    Ok(source.db.watch(options).map_err(feed_error)?.internal())
}

fn prefix_of(collection: &Collection) -> Result<Vec<u8>, Setback> {
    let prefix = collection.subkey_prefix().ok_or_else(replaced)?;
    Ok(prefix.to_vec())
}

fn replaced() -> Setback {
    Setback::Overtaken("it was replaced while it was copied".to_owned())
}

fn feed_error(error: firn_engine::Error) -> Setback {
    if matches!(error, firn_engine::Error::WatchTooOld { .. }) {
        let cause = "it was written faster than it was copied. A node keeps changefeed.bytes of its writes, but at \
                     most a sixteenth of memory: raise both on the nodes of its shard, or raise shards.move_rate";
        Setback::Overtaken(cause.to_owned())
    } else {
        Setback::Failed(read_error(error))
    }
}
