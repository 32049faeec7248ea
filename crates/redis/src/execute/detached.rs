//! Runs one attempt of a cross-shard transaction: the jobs read from all shards and collect their writes in a batch.
//! The caller validates the reads and commits the batch.

use std::sync::Arc;

use firn_engine::{Commit, SeqNo};
use firn_kv::txn::shard_reads::ShardReads;
use firn_store::access::Caller;
use firn_store::backend::batch::Batch;
use firn_store::backend::write::Receipt;
use firn_store::line::Class;
use firn_store::pool::WorkKind;
use firn_store::store::overdue::ReadTime;
use firn_store::store::write::Versions;
use firn_store::txn::job::{Job as _, JobStep, Txn};

use crate::context::supervisor::Supervisor;
use crate::error::CommandError;
use crate::execute::job::CommandJob;
use crate::execute::stored_result::ResultRow;
use crate::request::{CommandRequest, CommandResponse};
use crate::state::Redis;

/// An attempt takes no further request once its batch or its replies have this many bytes, or it has this many
/// conditions.
const MAX_BYTES: usize = 512 << 10;
const MAX_CONDITIONS: usize = 1_024;

/// A request of one atomic step, which the coordinator of a cross-shard transaction runs.
#[derive(Clone, Debug)]
pub struct Coordinated {
    /// Its sender.
    pub caller: Caller,
    /// Its commands.
    pub request: Arc<CommandRequest>,
    /// The seed of its random numbers. Each attempt uses the same seed.
    pub seed: u64,
}

/// How an attempt has ended.
#[derive(Debug)]
pub enum Attempted {
    /// The attempt has run. Holds its writes and conditions, and for each request the result that is valid if the batch
    /// commits. In an attempt with several requests, a result may be `None`: that request has written nothing.
    Ran(Batch, Vec<Option<Unvalidated>>),
    /// The attempt's only request has a slow script, and must run again on a thread of its own.
    TooSlow,
    /// The script has timed out or was killed. A retry on newer data would not help.
    Stopped(Unvalidated),
}

/// The result of one request in an attempt, which is valid only if the attempt's reads pass validation.
#[derive(derive_more::Debug)]
#[debug("Unvalidated")]
pub struct Unvalidated(Box<CommandJob>);

impl Unvalidated {
    /// The response. `versions` are those of the attempt's batch. It has no commit and no log index, because those
    /// belong to one shard.
    pub async fn into_response(self, versions: &Versions) -> Result<CommandResponse, CommandError> {
        let first = SeqNo(1);
        let last = SeqNo(1);
        let commit = Commit { first, last };
        let index = None;
        let ack = None;
        let lost = self.0.context.store().pool().lost_job();
        let answer = self
            .0
            .into_answer(Some(Receipt { commit, index, ack }), Some(versions));
        let response = answer.await?.ok_or(lost)?;
        Ok(CommandResponse {
            commit: None,
            ..response
        })
    }
}

/// Runs jobs one after the other on one write set. Blocks.
fn run_jobs(
    jobs: impl ExactSizeIterator<Item = Box<CommandJob>>,
    is_slow: bool,
) -> Result<Attempted, CommandError> {
    let mut txn = Txn::default();
    txn.may_block = true;
    txn.is_latched = !is_slow;
    let is_alone = jobs.len() == 1;
    let mut results = Vec::with_capacity(jobs.len());
    for mut job in jobs {
        let is_full = txn.batch.encoded_len().max(txn.result_bytes) >= MAX_BYTES
            || txn.batch.conditions().len() >= MAX_CONDITIONS;
        if is_full {
            results.push(None);
            continue;
        }
        txn.begin_job();
        let step = job.step(&mut txn, true);
        job.permit = None;
        job.context.txn.set_shard_reads(None);
        results.push(match step {
            JobStep::Return if is_slow => return Ok(Attempted::Stopped(Unvalidated(job))),
            JobStep::Return if is_alone => return Ok(Attempted::TooSlow),
            JobStep::Return | JobStep::Later => None,
            _ => {
                job.finish(&mut txn)?;
                Some(Unvalidated(job))
            }
        });
    }
    txn.mark_removal();
    Ok(Attempted::Ran(txn.batch, results))
}

impl Redis {
    /// Runs requests on the blocking pool. An attempt that `is_slow` has one request, and may keep its thread for long.
    pub async fn attempt_with(
        self: &Arc<Self>,
        requests: &[Coordinated],
        reads: Arc<dyn ShardReads>,
        is_slow: bool,
    ) -> Result<Attempted, CommandError> {
        let supervisor = Arc::new(Supervisor::default());
        let mut jobs = Vec::with_capacity(requests.len());
        for coordinated in requests {
            let job = CommandJob::new(self, &coordinated.caller, &coordinated.request);
            let mut job = Box::new(job);
            job.context.txn.set_shard_reads(Some(Arc::clone(&reads)));
            job.context.txn.instant.seed = Some(coordinated.seed);
            // Skip the check for overdue keys: the shards that own the keys have already waited for their expiry. A key
            // that expires after it was fetched fails the validation.
            job.read_time = Some(ReadTime::EXEMPT);
            if let Some(slot) = &coordinated.request.result_slot {
                job.result_row = Some(ResultRow::new(self, slot).await?);
            }
            if is_slow {
                job.is_too_slow = true;
                job.context.scripts.supervisor = Some(Arc::clone(&supervisor));
                job.permit = Some(self.scripts().blocking_permit().await?);
            }
            jobs.push(job);
        }
        let run = move || run_jobs(jobs.into_iter(), is_slow);
        let kind = if is_slow {
            WorkKind::Other(Class::named("script"))
        } else {
            WorkKind::Small
        };
        let run = self.store.pool().queue(kind, run);
        tokio::select! {
            biased;
            attempted = run => attempted?,
            reply = supervisor.until_stuck(), if is_slow => Err(reply),
        }
    }
}
