//! Writes a batch to the shards that own its keys: as one log entry if that is one shard, and otherwise by two-phase
//! commit. If a shard refuses an attempt because a key is locked or has moved, nothing was written, and the batch is
//! retried with newer routes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::cancellation::Cancellation;
use firn_common::{BoxFuture, tasks};
use firn_engine::{Commit, Durability};
use firn_kv::indexes::IndexCredit;
use firn_replica::Outcome;
use firn_replica::planted::{
    Bug, {self},
};
use firn_replica::shard::{Blocker, ShardId, results};
use firn_store::backend::batch::Batch;
use firn_store::backend::commit_of;
use firn_store::backend::write::{INLINE_WRITE_BYTES, WriteMode};
use firn_store::dedup::RequestId;
use firn_store::error::{Error, Result, unacknowledged};
use firn_store::idempotency::{StoredResult, WrittenVersions};
use firn_store::store::write::Versions;
use tokio::time::sleep;

use crate::commit::Committer;
use crate::commit::once::Proposal;
use crate::commit::ranges::ScannedRanges;
use crate::commit::two_phase::{CommitTry, Commits, FIRST_ORDERED_TRY};
use crate::routing::owners::Retry;
use crate::routing::part::{Part, Share};
use crate::rpc::message::{Serve, call, kind};

/// The longest random pause after a conflict between transactions, in microseconds.
const MAX_CONFLICT_PAUSE_MICROS: u64 = 10_000;

call! {
    /// Writes a batch whose keys are all in the receiver's shard.
    pub(crate) struct WriteCall {
        pub(crate) part: Part,
    }
    kind: kind::WRITE,
    reply: Commit,
    is_repeatable: false,
}

impl Serve for WriteCall {
    type Server = Committer;

    async fn serve(self, committer: &Arc<Committer>) -> Result<Self::Reply> {
        self.propose(committer, None).await
    }
}

impl Proposal for WriteCall {
    const KIND_WITH_ID: u8 = kind::WRITE_WITH_ID;

    fn result_of(outcome: Outcome) -> Result<Self::Reply> {
        commit_of(outcome)
    }

    async fn propose(
        self,
        committer: &Arc<Committer>,
        id: Option<RequestId>,
    ) -> Result<Self::Reply> {
        let backend = &committer.store.backend;
        if backend.is_thawing() {
            let detail = "this node was frozen, so the sender may have given up on the write";
            return Err(Error::new(Code::NoLeader, detail));
        }
        // If this node is the leader and then loses its leadership, it fails the write, and the sender retries.
        let is_leader_only = backend.is_leader();
        let batch = committer.router.batch_of(&self.part).await?;
        let deadline = committer.members.receiver_deadline();
        let _admission = committer
            .wait_for_background_work(&self.part, batch.encoded_len())
            .await;
        committer
            .write_owned(&mut Some(batch), deadline, is_leader_only, id)
            .await
    }
}

impl Committer {
    /// Backpressure: delays a part of size `bytes` while garbage collection of subkeys or indexing is behind. Keep the
    /// result until the part is written.
    pub(super) async fn wait_for_background_work(
        &self,
        part: &Part,
        bytes: usize,
    ) -> Option<IndexCredit<'_>> {
        self.kv.wait_for_reclaimer(&part.put_subkeys()).await;
        if !self.indexes.cover_any(&mut part.typed_keys()) {
            return None;
        }
        Some(
            self.indexes
                .admit(bytes, self.members.request_timeout())
                .await,
        )
    }

    /// Whether this shard owns the keys of a batch and none is locked, so that it can be written as without shards.
    pub fn passes_fence(&self, batch: &mut Batch) -> bool {
        matches!(self.blocker_of(batch), Ok(None))
    }

    /// The number of syncs for which a batch over shards would probably wait, including those of batches ahead of it.
    pub fn expected_syncs(&self) -> usize {
        self.contention
            .expected_syncs(self.store.clock().monotonic())
    }

    /// Writes a batch atomically, whichever shards own its keys.
    ///
    /// # Errors
    /// A write failure, or a failed condition with its index among the batch's conditions.
    pub fn write_to_shards(self: &Arc<Self>, batch: Batch) -> BoxFuture<'_, Result<Versions>> {
        Box::pin(self.write_with_retries(batch))
    }

    async fn write_with_retries(self: &Arc<Self>, batch: Batch) -> Result<Versions> {
        let mut batch = Some(batch);
        let mut retry = Retry::new(&self.router);
        let mut try_number = 0;
        let mut contender = None;
        loop {
            let error = match self.try_write(&mut batch, &retry, try_number).await {
                Err(error) if error.is_fenced() => error,
                written => return written,
            };
            if planted::is(Bug::OvertakingWrite)
                && let Some(batch) = batch.take_if(|batch| batch.conditions().is_empty())
            {
                self.write_later(batch);
                return Ok(Versions::ByOperation(Vec::new()));
            }
            try_number += 1;
            if error.code == Code::KeyLocked && contender.is_none() {
                contender = Some(self.contention.enter(self.store.clock().monotonic()));
            }
            if error.code == Code::WrongShard {
                retry.reroute(&self.router, error).await?;
            } else if self.store.clock().monotonic() >= retry.deadline || self.store.is_draining() {
                return Err(error);
            } else if try_number < FIRST_ORDERED_TRY {
                sleep(Duration::from_micros(
                    self.store.random() % MAX_CONFLICT_PAUSE_MICROS,
                ))
                .await;
            }
        }
    }

    /// Writes the batch after a delay, so that later writes overtake it. Only a planted bug calls this.
    fn write_later(self: &Arc<Self>, batch: Batch) {
        let committer = Arc::clone(self);
        tasks::spawn(async move {
            sleep(Duration::from_millis(30)).await;
            committer.write_to_shards(batch).await
        });
    }

    async fn try_write(
        self: &Arc<Self>,
        slot: &mut Option<Batch>,
        retry: &Retry,
        try_number: u32,
    ) -> Result<Versions> {
        let batch = slot.as_mut().ok_or_else(|| self.store.pool().lost_job())?;
        if !matches!(self.blocker_of(batch)?, Some(Blocker::WrongShard)) {
            let written = self.write_owned(slot, retry.deadline, false, None).await;
            return written.map(Versions::Consecutive);
        }
        let operations = batch.len();
        let mut shares = self.router.split(batch)?;
        self.convert_expiries(&mut shares).await?;
        if shares.len() == 1
            && let Some((shard, mut share)) = shares.pop_first()
        {
            let part = std::mem::take(&mut share.part);
            let written = self.propose_in(shard, WriteCall { part }).await;
            let commit = written.map_err(|error| share.explain(error))?;
            return Ok(if share.operations.len() == operations {
                Versions::Consecutive(commit)
            } else {
                versions_of(
                    operations,
                    &[(shard, share)].into(),
                    &[(shard, commit)].into(),
                )
            });
        }
        let committer = Arc::clone(self);
        let client = Arc::new(Cancellation::current());
        let this_try = CommitTry {
            number: try_number,
            ticket: None,
            at_commit: Part::default(),
            ranges: ScannedRanges::new(),
            clients: vec![Arc::downgrade(&client)],
        };
        let committed = tasks::spawn(async move {
            let commits = committer.commit_shares(&shares, this_try).await?;
            let versions = versions_of(operations, &shares, &commits);
            committer.complete_results(&shares, &versions).await;
            Ok(versions)
        });
        committed.await.map_err(|_| unacknowledged(None))?
    }

    /// Converts the absolute expiry times of a plain batch from this shard's [lead](firn_io::lead) to their owners'.
    async fn convert_expiries(&self, shares: &mut BTreeMap<ShardId, Share>) -> Result<()> {
        let own_shard = self.members.shard_state()?.identity.shard;
        for (&shard, Share { part, .. }) in shares {
            if shard != own_shard && part.has_absolute_expiry() {
                let theirs = self.agreement.lead_of(shard).await?;
                let ours = self.store.lead();
                part.convert_expiries(&|at_ms| theirs.to_store(ours.to_wall(at_ms)));
            }
        }
        Ok(())
    }

    /// Adds the versions that other shards assigned to the stored results of idempotent requests. If that fails, a
    /// repeat of the request still learns that it was applied, but not all of its versions.
    pub fn complete_results<'a>(
        self: &'a Arc<Self>,
        shares: &'a BTreeMap<ShardId, Share>,
        versions: &'a Versions,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if shares.len() == 1 {
                return;
            }
            for share in shares.values() {
                if !share.incomplete_results.is_empty()
                    && let Err(error) = self.rewrite_results(share, versions).await
                {
                    tracing::debug!("cannot add versions to a stored result: {error}");
                }
            }
        })
    }

    async fn rewrite_results(self: &Arc<Self>, share: &Share, versions: &Versions) -> Result<()> {
        let rows = self
            .store
            .ensure_system_namespace(results::NAMESPACE)
            .await?;
        let expiry = StoredResult::expiry(self.store.time_ms());
        let mut batch = Batch::default();
        for incomplete in &share.incomplete_results {
            let reported = incomplete.reported.iter();
            let known: Vec<_> = reported.map(|index| versions.of((*index)?)).collect();
            let result = StoredResult {
                versions: WrittenVersions::exactly(&known),
                ..incomplete.result.clone()
            };
            batch.put(&rows, &incomplete.row_key, &result.encode(), Some(expiry))?;
        }
        self.write_to_shards(batch).await.map(drop)
    }

    /// Writes a batch in this shard, and waits for the locks on its keys until the monotonic time `deadline`.
    async fn write_owned(
        self: &Arc<Self>,
        slot: &mut Option<Batch>,
        deadline: Duration,
        is_leader_only: bool,
        id: Option<RequestId>,
    ) -> Result<Commit> {
        loop {
            let batch = slot.as_mut().ok_or_else(|| self.store.pool().lost_job())?;
            let is_large = batch.encoded_len() > INLINE_WRITE_BYTES;
            // Propose even on `WrongShard`: a follower's state may lack a range that its shard has just accepted. The
            // fence checks ownership again when the entry is applied.
            match self.blocker_of(batch)? {
                None | Some(Blocker::WrongShard) => {}
                Some(lock) => {
                    self.wait_for_unlock(&lock, deadline).await?;
                    continue;
                }
            }
            let mode = WriteMode {
                is_leader_only,
                id,
                ..WriteMode::plain(Durability::Sync, is_large)
            };
            match self.store.write_here(slot, mode).await {
                Err(Error {
                    code: Code::KeyLocked,
                    ..
                }) if self.store.clock().monotonic() < deadline => {}
                written => return written,
            }
        }
    }
}

/// The version of each operation of a split batch. A range delete that spans shards gets the version of its part in the
/// shard with the lowest number.
pub fn versions_of(count: usize, shares: &BTreeMap<ShardId, Share>, commits: &Commits) -> Versions {
    let mut versions = vec![None; count];
    for (shard, commit) in commits {
        for (version, &index) in (commit.first.0..).zip(&shares[shard].operations) {
            versions[index].get_or_insert(version);
        }
    }
    Versions::ByOperation(versions)
}
