//! One stored result for the blind writes of a group.
//!
//! **The problem.** A result for each put doubles the cost of a group, and takes more space than small data does.
//!
//! **The technique.** A client gives a group a random [ID](GroupId). The batch of its blind writes then has one row,
//! which lists their versions by their index in the group. A retry names its [first attempt](FirstAttempt), and begins
//! by *closing* that group: it stores an empty row, unless there is one. That is fencing: a delayed first attempt can
//! no longer be applied. If the row lists the call, that is its result. Otherwise it runs with a result of its own.
//!
//! ```text
//! group G: put a, put b ──► {if row G is absent: a = 7, b = 8, row G = [7, 8]}       the reply is lost
//! put b, first attempt G-1 ──► row G exists, and lists 8 at index 1 ──► version 8
//!
//! group H: put c ──► is delayed
//! put c, first attempt H-0 ──► {if row H is absent: row H = []} ──► {if row H-0 is absent: c = 9, row H-0 = [9]}
//! group H arrives ──► row H exists ──► nothing is written
//! ```
//!
//! # Invariants
//!
//! 1. **A group's row is written once, and lists exactly the calls of its own log entry.** That batch is never split
//!    over shards. So a crash leaves the writes with their row, or neither.
//! 2. **A call that a group's row could list runs by itself only after that row exists without it.** A crash between
//!    closing and running leaves a call that was not applied, and the next retry finds the same row.
//! 3. **The row is an ordinary [result](firn_store::idempotency),** at the start of its namespace. So it moves between
//!    shards, expires and is replicated like any other, and needs no format of its own.
//!
//! With shards, most keys have another owner than that row. Closing it would make their retries depend on a second
//! shard. So a sharded store does not [welcome](Service::welcomes_group_ids) IDs. It never refuses one: the client
//! would have to give the write another identity, while a copy of the request may have been applied.

use std::sync::Arc;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_engine::Durability;
use firn_kv::batch::KvBatch;
use firn_redis::request::CommandRequest;
use firn_replica::formats;
use firn_store::error::Result;
use firn_store::idempotency::{FirstAttempt, GroupId, StoredResult};

use crate::request::batch::plain::{NewResult, PlainWrite, Reported};
use crate::request::batch::validate::Namespaces;
use crate::request::batch::written::BatchWritten;
use crate::service::Service;

/// The versions that the calls of a closed group have written, by their index.
pub(crate) struct ClosedGroup(Vec<Option<u64>>);

impl ClosedGroup {
    /// `None` if the first attempt was not applied with the group's row, and never will be.
    pub(crate) fn version_of(&self, attempt: FirstAttempt) -> Option<u64> {
        *self.0.get(usize::from(attempt.index))?
    }
}

impl Service {
    /// Whether clients should give their groups IDs. A retry may reach any node, so all must be able to answer it.
    pub fn welcomes_group_ids(&self) -> bool {
        let store = self.store();
        let is_too_old = store.is_node() && store.engine().format_level() < formats::GROUP_RESULTS;
        !store.is_sharded() && !is_too_old
    }

    /// Like [`Service::apply_each`], with one result. `call_indexes` has the index in the group of each operation.
    ///
    /// # Errors
    /// A failed condition if the group already has a result; `wrong_shard` if this shard does not own it and all keys.
    pub(crate) async fn apply_group(
        &self,
        batch: Arc<KvBatch>,
        durability: Durability,
        group: GroupId,
        call_indexes: &[usize],
    ) -> Result<BatchWritten> {
        let call_count = call_indexes.iter().max().map_or(0, |last| last + 1);
        let mut ops_of_calls = vec![None; call_count];
        for (op, &call) in call_indexes.iter().enumerate() {
            ops_of_calls[call] = Some(op);
        }
        let mut plain = self.blind_write(batch, durability).await?;
        let row = self.group_row(&plain.batch.namespace, group, Reported::Calls(ops_of_calls));
        plain.results.push(row.await?);
        plain.may_span_shards = false;
        self.write_plain_with_events(plain, self.redis().notify_flags())
            .await
    }

    /// Makes sure that a group writes nothing more in `namespace`, and returns what it has written there.
    pub(crate) fn close_group<'a>(
        &'a self,
        namespace: &'a str,
        group: GroupId,
        durability: Durability,
    ) -> BoxFuture<'a, Result<ClosedGroup>> {
        Box::pin(async move {
            let durability = self.store().effective_durability(durability);
            let batch = KvBatch::new(namespace, Vec::new());
            let row = self.group_row(namespace, group, Reported::Nothing).await?;
            let slot = Arc::clone(&row.slot);
            let plain = PlainWrite {
                batch: Arc::clone(&batch),
                namespaces: Namespaces::default(),
                results: [row].into(),
                durability,
                may_span_shards: true,
            };
            match self.write_plain(plain).await {
                // A disk that is too full for deletes refuses the batch before it checks the condition.
                Err(error) if matches!(error.code, Code::ConditionFailed | Code::DiskFull) => {}
                written => return written.map(|_| ClosedGroup(Vec::new())),
            }
            let look_up = CommandRequest {
                durability: Some(durability),
                result_slot: Some(slot),
                ..CommandRequest::of_batch(batch)
            };
            let stored = self.call_and_publish(Arc::new(look_up)).await?;
            Ok(ClosedGroup(stored.versions))
        })
    }

    async fn group_row(
        &self,
        namespace: &str,
        group: GroupId,
        reported: Reported,
    ) -> Result<NewResult> {
        Ok(NewResult {
            slot: Arc::new(group.slot(self.caller(), namespace)),
            rows: self.result_rows().await?,
            expiry: StoredResult::expiry(self.store().time_ms()),
            reported,
        })
    }
}
