//! Decides which batches a full disk accepts: deletes, together with the small stored results that make a request safe
//! to repeat.
//!
//! A result without a delete is refused. Otherwise clients that only poll would use up the reserved space.

use firn_engine::Db;
use firn_engine::batch::BatchReader;
use firn_engine::key::Kind;

use crate::request_id::REPLY_NAMESPACE;
use crate::shard::results;

/// Each delete in a batch allows this many bytes of stored results.
pub const RESULT_BYTES_PER_DELETE: usize = 4 << 10;
/// Maximum bytes of stored results in one batch, however many deletes it has.
const MAX_RESULT_BYTES: usize = 128 << 10;

/// Whether a batch for `db` only deletes, apart from small results of idempotent or forwarded requests.
pub fn accepts(db: &Db, batch: BatchReader<'_>) -> bool {
    let result_namespaces =
        [results::NAMESPACE, REPLY_NAMESPACE].map(|name| db.namespace(name).ok().map(|it| it.id()));
    let mut allowed_bytes = 0;
    let mut result_bytes = 0;
    for operation in batch.operations() {
        let Ok(operation) = operation else {
            return false;
        };
        if matches!(operation.kind, Kind::Delete | Kind::RangeDelete) {
            allowed_bytes = MAX_RESULT_BYTES.min(allowed_bytes + RESULT_BYTES_PER_DELETE);
        } else if result_namespaces.contains(&Some(operation.namespace)) {
            result_bytes += operation.value.len();
        } else {
            return false;
        }
    }
    result_bytes <= allowed_bytes
}
