//! Runs a closure as a transaction, for rare changes that need no write set.

use std::sync::Arc;

use firn_engine::Durability;

use crate::backend::batch::Batch;
use crate::backend::ticket::Ticket;
use crate::error::Result;
use crate::txn::executor::Executor;
use crate::txn::job::{Job, JobOptions, JobStep, Txn};

struct Closure<F, T> {
    body: F,
    result: Option<Result<T>>,
}

impl<F, T> Job for Closure<F, T>
where
    F: FnMut(&mut Batch) -> Result<T> + Send + 'static,
    T: Send + 'static,
{
    fn step(&mut self, txn: &mut Txn, _: bool) -> JobStep {
        // The body reads from the store, and so would miss the writes of earlier steps.
        if !txn.batch.is_empty() {
            return JobStep::Later;
        }
        if !txn.may_block {
            return JobStep::NeedsPool;
        }
        let savepoint = txn.batch.savepoint();
        if self.result.insert((self.body)(&mut txn.batch)).is_err() {
            txn.batch.rollback_to(savepoint);
        }
        JobStep::Done
    }
}

/// Runs `body` on the blocking pool until its conditions hold, and returns when its writes are durable. The body adds
/// its conditions and writes to the batch. All closures that use the same keys must name the same `latch`, and no other
/// job may use those keys.
pub async fn run<T: Send + 'static>(
    executor: &Arc<Executor>,
    latch: &[u8],
    body: impl FnMut(&mut Batch) -> Result<T> + Send + 'static,
) -> Result<T> {
    let options = JobOptions {
        durability: Durability::Sync,
        is_fresh: false,
        is_slow: false,
        waits_since_ms: None,
        is_forwarded: false,
    };
    let job = Box::new(Closure { body, result: None });
    let latches = executor.latches_of(std::iter::once(latch));
    let (job, receipt) = executor.start(job, latches, options).finished().await?;
    let (Some(result), Some(receipt)) = (job.result, receipt) else {
        return Err(executor.pool.lost_job());
    };
    if let Some(ticket) = receipt.ack {
        Ticket::Local(ticket).acked().await?;
    }
    result
}
