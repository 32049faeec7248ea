//! The result of a batch.

use bytes::Bytes;
use firn_engine::Durability;
use firn_kv::batch::{Action, Found, KvBatch};
use firn_redis::request::CommandResponse;

/// An acknowledged batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchWritten {
    /// The version that each operation wrote.
    pub versions: Vec<Option<u64>>,
    /// For each operation, the key and the entry that it returns. Empty without gets, increments and appends.
    pub results: Vec<Option<(Bytes, Found)>>,
    /// The durability that the write received.
    pub durability: Durability,
    /// For a put that may wait: at least this long has passed between its arrival and its write. `None` if an earlier
    /// request with its idempotency key has made the write.
    pub waited_ms: Option<u64>,
}

impl BatchWritten {
    pub(super) fn plain(versions: Vec<Option<u64>>, durability: Durability) -> Self {
        Self {
            versions,
            results: Vec::new(),
            durability,
            waited_ms: None,
        }
    }

    /// Pairs the results of a job with their operations. `None` if another node has sent results that do not fit.
    pub(super) fn of_job(
        batch: &KvBatch,
        response: CommandResponse,
        durability: Durability,
    ) -> Option<Self> {
        let ops = &batch.ops;
        let mut done = Self::plain(response.versions, durability);
        done.waited_ms = response.waited_ms;
        if done.versions.len() != ops.len() {
            return None;
        }
        if ops.iter().any(|op| op.action.returns_value()) {
            done.results.resize(ops.len(), None);
        }
        for mut found in response.found {
            let index = found.index as usize;
            let result = done.results.get_mut(index)?;
            if found.version == 0 {
                found.version = done.versions[index].unwrap_or(0);
            }
            let key = match &ops[index].action {
                Action::Append { entry } => {
                    entry.key(str::from_utf8(&found.value).ok()?.parse().ok()?)
                }
                _ => ops[index].key.clone(),
            };
            *result = Some((key, found));
        }
        for (version, op) in done.versions.iter_mut().zip(ops) {
            if !op.action.writes() {
                *version = None;
            }
        }
        Some(done)
    }
}
