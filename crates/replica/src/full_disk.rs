//! Which batches a full disk accepts: deletes, with the small *notes* that make them safe to repeat.
//!
//! A note without a delete is refused. Otherwise clients that only poll would use up the reserve.

use firn_engine::Db;
use firn_engine::batch::BatchReader;
use firn_engine::key::Kind;

use crate::request_id::REPLY_NAMESPACE;
use crate::shard::results;

/// A delete pays for notes with values of this size.
const NOTE_BYTES_PER_DELETE: usize = 4 << 10;
/// The limit for those of a whole batch.
const MAX_NOTE_BYTES: usize = 128 << 10;

/// Whether a batch for `db` only deletes, apart from small results of idempotent or forwarded requests.
pub fn accepts(db: &Db, batch: BatchReader<'_>) -> bool {
    let notes =
        [results::NAMESPACE, REPLY_NAMESPACE].map(|name| db.namespace(name).ok().map(|it| it.id()));
    let mut allowed_bytes = 0;
    let mut note_bytes = 0;
    for operation in batch.operations() {
        let Ok(operation) = operation else {
            return false;
        };
        if matches!(operation.kind, Kind::Delete | Kind::RangeDelete) {
            allowed_bytes = MAX_NOTE_BYTES.min(allowed_bytes + NOTE_BYTES_PER_DELETE);
        } else if notes.contains(&Some(operation.namespace)) {
            note_bytes += operation.value.len();
        } else {
            return false;
        }
    }
    note_bytes <= allowed_bytes
}
