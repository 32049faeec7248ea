//! Makes another shard apply a write at most once, and learns the outcome even if the reply is lost.
//!
//! The sender gives each attempt an ID, under which the shard stores the outcome as a
//! [receipt](firn_replica::receipts). If the reply is lost, the sender *settles* the attempt: it asks the same shard,
//! even if the keys have moved since. The shard returns the receipt, or else withdraws the ID so that a late copy of
//! the write has no effect. Only then may the sender retry, go to another shard or report a refusal.
//!
//! IDs need format version 9. A shard with an older format version refuses such a call as `unsupported`, and then gets
//! the write without an ID.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::wire::{Reader, Wire};
use firn_replica::receipts::SETTLE_LIMIT;
use firn_replica::shard::ShardId;
use firn_replica::{Outcome, Write, formats};
use firn_store::dedup::{self, OnCancel, RequestId};
use firn_store::error::{Error, Result};

use crate::commit::Committer;
use crate::members::list::unavailable;
use crate::rpc::message::{Call, Serve, call, kind};

/// After a shard has refused a write with an ID as unsupported, writes to it carry no ID for this long.
const OLD_SHARD_TIME: Duration = Duration::from_secs(5);

/// A call whose only lasting effect is one write.
pub(crate) trait Proposal: Call {
    /// The kind of the call when it has an ID.
    const KIND_WITH_ID: u8;

    /// Serves the call.
    fn propose(
        self,
        committer: &Arc<Committer>,
        id: Option<RequestId>,
    ) -> impl Future<Output = Result<Self::Reply>> + Send;

    /// The result of a call whose write had this outcome.
    fn result_of(outcome: Outcome) -> Result<Self::Reply>;
}

/// One attempt of a [`Proposal`], with the ID under which the shard stores its outcome.
#[derive(Clone, Debug)]
pub(crate) struct WithId<C> {
    id: RequestId,
    call: C,
}

impl<C: Wire> Wire for WithId<C> {
    fn put(&self, out: &mut Vec<u8>) {
        self.call.put(out);
        self.id.put(out);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let (call, id) = Wire::get(r)?;
        Some(Self { id, call })
    }
}

impl<C: Proposal> Call for WithId<C> {
    const KIND: u8 = C::KIND_WITH_ID;
    type Reply = C::Reply;

    fn is_repeatable(&self) -> bool {
        false
    }

    fn can_be_settled(&self) -> bool {
        true
    }

    fn needs_leader(&self) -> bool {
        self.call.needs_leader()
    }
}

impl<C: Proposal> Serve for WithId<C> {
    type Server = Committer;

    async fn serve(self, committer: &Arc<Committer>) -> Result<Self::Reply> {
        committer.require_receipts().await?;
        self.call.propose(committer, Some(self.id)).await
    }
}

call! {
    /// Returns the outcome of the attempt with this ID. If it was not applied, makes sure that it never is.
    pub(crate) struct SettleCall {
        id: RequestId,
    }
    kind: kind::SETTLE,
    reply: Outcome,
    is_repeatable: true,
}

impl Serve for SettleCall {
    type Server = Committer;

    async fn serve(self, committer: &Arc<Committer>) -> Result<Self::Reply> {
        committer.require_receipts().await?;
        match committer.propose_write(Write::settle(self.id)).await {
            // Report overload as `no_leader`, because the sender retries after that code.
            Err(error) if error.code == Code::Overloaded => {
                Err(Error::new(Code::NoLeader, error.detail))
            }
            settled => settled,
        }
    }
}

impl Committer {
    /// Sends a write to a shard, which may be this node's own.
    ///
    /// # Errors
    /// Nothing was written, unless the code is `outcome_unknown`.
    pub(super) async fn propose_in<C: Proposal>(
        &self,
        shard: ShardId,
        mut call: C,
    ) -> Result<C::Reply> {
        let now = || self.store.clock().monotonic();
        let mut deadline = None;
        while self.has_receipts() && self.rpc.link(shard, |link| link.lacks_receipts_until) <= now()
        {
            let slot = self.slots.take();
            let id = slot.request_id(|| self.store.random());
            let this_try = WithId { id, call };
            let sent_at = now();
            let guard = OnCancel::new(|| {
                let rpc = Arc::clone(&self.rpc);
                dedup::withdraw(async move { rpc.try_shard(shard, &SettleCall { id }).await });
            });
            let result = self.rpc.call_shard(shard, &this_try).await;
            guard.disarm();
            call = this_try.call;
            let unknown = match result {
                Err(error) if error.code == Code::OutcomeUnknown => error,
                Err(error) if error.code == Code::Unsupported => {
                    self.rpc.link(shard, |link| {
                        link.lacks_receipts_until = now() + OLD_SHARD_TIME
                    });
                    break;
                }
                known => return known,
            };
            let deadline = *deadline.get_or_insert(now() + self.members.request_timeout());
            match Box::pin(self.rpc.call_shard(shard, &SettleCall { id })).await {
                Ok(Outcome::Withdrawn) if now() < sent_at + SETTLE_LIMIT => {}
                Ok(Outcome::Withdrawn | Outcome::Forgotten) | Err(_) => return Err(unknown),
                Ok(outcome) => return C::result_of(outcome),
            }
            self.rpc.cancel_if_client_left(sent_at);
            if now() >= deadline {
                return Err(unavailable(
                    shard,
                    "its leader or the connection keeps failing",
                ));
            }
        }
        self.rpc.call_shard(shard, &call).await
    }

    fn has_receipts(&self) -> bool {
        self.store.engine().format_level() >= formats::RECEIPTS
    }

    async fn require_receipts(&self) -> Result<()> {
        if self.has_receipts() {
            return Ok(());
        }
        // This node may not have applied the upgrade yet.
        Box::pin(self.store.read_barrier(false, None)).await?;
        if self.has_receipts() {
            return Ok(());
        }
        let detail = "this shard keeps no receipts of writes; run `firn cluster upgrade`";
        Err(Error::new(Code::Unsupported, detail))
    }

    /// Proposes a write in this node's cluster, and waits until this node has applied it.
    pub(super) async fn propose_write(&self, write: Write) -> Result<Outcome> {
        let node = Arc::clone(self.members.shard_node()?);
        let written = node.propose(write).await?;
        // Wait until this node has applied the write. Otherwise its reply would report an older version, and the
        // sender's later steps would not list the write among their causes.
        match node.wait_applied(written.id.index).await {
            Ok(()) => Ok(written.outcome),
            Err(error) => Err(Error::from(error).after_commit()),
        }
    }
}
