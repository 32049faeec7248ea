//! Asks the changefeed what has happened to keys since a version.

use std::collections::BTreeMap;
use std::ops::Range;

use firn_common::Span;
use firn_engine::watch::Step;
use firn_engine::{Change, Db, SeqNo, Watch, WatchBatch, WatchOptions};
use firn_io::nowait::allow_waiting;
use firn_replica::shard::rows::{self, StepRow};
use firn_replica::shard::{PieceState, ShardId};

/// A search reads at most this many batches, because its transaction holds latches meanwhile.
const MAX_BATCHES: usize = 1_000_000;

/// Whether `namespace` has a change that satisfies `is_wanted`, with a version above `since` and at most `last`. `None`
/// if the changefeed cannot answer. Blocks.
pub fn has_change(
    db: &Db,
    namespace: &str,
    since: SeqNo,
    last: SeqNo,
    is_wanted: impl Fn(&Change<'_>) -> bool,
) -> Option<bool> {
    if last <= since {
        return Some(false);
    }
    let options = WatchOptions::from(SeqNo(since.0 + 1)).namespace(namespace);
    let watch = db.watch(options).ok()?;
    has_batch(db, watch, last, &mut |batch| {
        batch.events().any(|event| is_wanted(&event.change))
    })
}

/// Whether `watch` has a batch that satisfies `is_wanted`, up to the version `last`. `None` if the changefeed cannot
/// answer.
fn has_batch(
    db: &Db,
    mut watch: Watch,
    last: SeqNo,
    is_wanted: &mut dyn FnMut(&WatchBatch) -> bool,
) -> Option<bool> {
    let mut has_synced = false;
    for _ in 0..MAX_BATCHES {
        if watch.next_version() > last {
            break;
        }
        match watch.step().ok()? {
            Step::Batch(batch) if is_wanted(&batch) => return Some(true),
            Step::Batch(_) | Step::Passed => {}
            Step::CaughtUp if has_synced => break,
            // Buffered writes appear in the changefeed only once they are durable, so sync and read on.
            Step::CaughtUp => {
                allow_waiting(|| db.sync()).ok()?;
                has_synced = true;
            }
        }
    }
    (watch.next_version() > last).then_some(false)
}

/// Whether `key` may have been written after `versions.start` and up to `versions.end`, inclusive. A key that has moved
/// to another shard meanwhile counts as written. Blocks.
pub fn may_have_written(db: &Db, namespace: &str, key: &[u8], versions: Range<SeqNo>) -> bool {
    let keys = BTreeMap::from([(key, versions.start)]);
    let moves = moves_unless_written(db, namespace, keys, versions.end);
    moves.is_none_or(|moves| !moves.is_empty())
}

/// The shard to which keys have moved, and a version of that shard from before it took writes of them.
pub type Destination = (ShardId, SeqNo);

/// Searches the changefeed for each key, from its version in `keys` up to `last`, or until the key moves to another
/// shard. Returns the keys that have moved. Returns `None` if any key may have been written while it was here. Blocks.
///
/// A delete counts as a write, because a transaction that creates and deletes a key logs only the delete. Redis
/// commands log no delete for a key that is absent. A range delete does not count.
pub fn moves_unless_written<'k>(
    db: &Db,
    namespace: &str,
    mut keys: BTreeMap<&'k [u8], SeqNo>,
    last: SeqNo,
) -> Option<BTreeMap<&'k [u8], Destination>> {
    let mut moves = BTreeMap::new();
    let first = keys.values().copied().min().unwrap_or(last);
    if last <= first {
        return Some(moves);
    }
    let watch = db.watch_without_copies(Some(SeqNo(first.0 + 1))).ok()?;
    let mut is_written = false;
    has_batch(db, watch, last, &mut |batch| {
        let mut events = batch.events().filter(|event| event.namespace == namespace);
        if let Some((span, destination)) = release_in(batch) {
            if events.next().is_some() {
                let has_left =
                    |key: &&[u8], since: &mut SeqNo| *since < batch.version() && span.contains(key);
                let left = keys.extract_if(.., has_left);
                moves.extend(left.map(|(key, _)| (key, destination)));
            }
            return keys.is_empty();
        }
        is_written = events.any(|event| match event.change {
            Change::Put { key, .. } | Change::Delete { key } => {
                keys.get(key).is_some_and(|since| *since < event.version)
            }
            Change::DeleteRange { .. } | Change::DropNamespace => false,
        });
        is_written
    })?;
    if is_written { None } else { Some(moves) }
}

/// If this batch is the step by which the source of a move gives up keys: those keys, and where they go.
fn release_in(batch: &WatchBatch) -> Option<(Span, Destination)> {
    let mut causes = None;
    for event in batch.events() {
        let (rows::NAMESPACE, Change::Put { key, value, .. }) = (event.namespace, event.change)
        else {
            continue;
        };
        if key == rows::STEP.as_bytes() {
            causes = Some(rows::decode::<StepRow>(value)?.causes);
        } else if key == rows::OUTGOING.as_bytes() {
            let outgoing: PieceState = rows::decode(value)?;
            if !outgoing.is_released {
                return None;
            }
            let target = outgoing.piece.peer;
            let version = causes?.get(&target).copied().unwrap_or(SeqNo::ZERO);
            return Some((outgoing.piece.span, (target, version)));
        }
    }
    None
}
