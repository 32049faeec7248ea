//! Waits until all shards have a change of the catalog, and puts the copied users into effect.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{ShardId, ShardState};
use firn_replica::transport::BoxFuture;
use firn_replica::wire_struct;
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::error::{Error, Result};
use crate::service::Core;
use crate::shard::call::unavailable;
use crate::shard::catalog::copy::CopyCall;
use crate::shard::member::{Phase, ShardInfo};
use crate::shard::message::{Call, kind};
use crate::standing::Exclusion;

/// The longest wait of one run of the task that reloads the users.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Asks a node for its shard's current catalog version and list of shards.
#[derive(Clone, Debug)]
pub(crate) struct VersionCall {
    /// Whether the node also puts the catalog's users into effect.
    pub(crate) reloads_users: bool,
}
wire_struct!(VersionCall { reloads_users });

impl Call for VersionCall {
    const KIND: u8 = kind::CATALOG_VERSION;
    type Reply = (u64, Vec<ShardInfo>);

    fn is_repeatable(&self) -> bool {
        true
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<Self::Reply>> {
        Box::pin(async move {
            core.read_barrier(false, None).await?;
            if self.reloads_users {
                core.reload_users().await?;
            }
            Ok((core.shard_state()?.catalog.number, core.shard_list()?))
        })
    }
}

/// The shards that serve clients, which are those that must have a change.
pub(crate) fn serving(shards: &[ShardInfo]) -> impl Iterator<Item = ShardId> {
    let serves = |info: &&ShardInfo| matches!(info.phase, Phase::Active | Phase::Removing);
    shards.iter().filter(serves).map(|info| info.shard)
}

impl Core {
    /// The current version of the catalog and its list of shards, from shard 0.
    pub(crate) async fn current_catalog(&self) -> Result<(u64, Vec<ShardInfo>)> {
        let reloads_users = false;
        let call = VersionCall { reloads_users };
        self.call_shard(CATALOG_SHARD, &call).await
    }

    /// Waits until all shards and this node have the current version of the catalog. Call it after a change. Does
    /// nothing if the store is not sharded.
    ///
    /// # Errors
    /// `outcome_unknown`, which names the shards that may lack the change.
    pub async fn publish_catalog(&self) -> Result<()> {
        if !self.is_sharded() {
            return Ok(());
        }
        self.copy_everywhere().await.map_err(|cause| {
            let detail = format!(
                "shard 0 has stored the change, but {cause}. Each shard applies the change as soon as it can; \
                 `firn shards status` shows their catalog versions"
            );
            Error::new(Code::OutcomeUnknown, detail)
        })
    }

    /// Like [`Core::publish_catalog`]. The error is a clause that names the missing shards.
    pub(crate) async fn copy_everywhere(&self) -> Result<(), String> {
        let current = self.current_catalog().await;
        let (number, shards) = current.map_err(|error| error.detail)?;
        let copy = async |shard| (shard, self.copy_to(shard, Some(number)).await);
        let copies = join_all(serving(&shards).map(copy)).await;
        let failed = copies.into_iter().filter_map(|(shard, copied)| {
            let cause = copied.err()?.detail;
            Some(format!("shard {shard} has not confirmed it ({cause})"))
        });
        let failed: Vec<String> = failed.collect();
        match failed.is_empty() {
            true => Ok(()),
            false => Err(failed.join(", and ")),
        }
    }

    /// Waits until a shard has the version `at_least`, and this node too if it belongs to that shard. With `None`, the
    /// shard compares its copy with the catalog in any case.
    pub(crate) async fn copy_to(&self, shard: ShardId, at_least: Option<u64>) -> Result<()> {
        if shard != CATALOG_SHARD {
            let call = CopyCall { at_least };
            let copied = timeout(self.shard_timeout(), self.call_shard(shard, &call)).await;
            copied.map_err(|_| unavailable(shard, "it has not copied the catalog in time"))??;
        }
        match shard == self.shard_state()?.identity.shard {
            true => self.read_barrier(false, None).await,
            false => Ok(()),
        }
    }

    /// Waits until this node has the current version of the catalog.
    pub(crate) async fn catch_up_catalog(&self) -> Result<()> {
        let own = self.shard_state()?.identity.shard;
        let number = match own {
            CATALOG_SHARD => 0,
            _ => self.current_catalog().await?.0,
        };
        self.copy_to(own, Some(number)).await
    }

    async fn reload_users(&self) -> Result<()> {
        let core = self.clone();
        self.blocking(move || core.refresh_access().map(drop)).await
    }

    /// The background task: reloads the users, and waits for the next change of the catalog.
    pub(crate) async fn follow_users(&self) -> Result<()> {
        let (fence, before) = (self.shard_node()?.fence(), self.shard_state()?);
        self.reload_users().await?;
        let next_change = async {
            loop {
                let changed = fence.changed();
                let is_same = fence.state().is_some_and(|now| {
                    Arc::ptr_eq(&now.catalog, &before.catalog)
                        && now.is_retired == before.is_retired
                });
                if !is_same {
                    return;
                }
                changed.await;
            }
        };
        let _ = timeout(RELOAD_INTERVAL, next_change).await;
        Ok(())
    }

    /// Whether this node's shard has left its store.
    pub(crate) fn is_retired(&self) -> bool {
        let state = self
            .inner
            .store
            .node()
            .and_then(|node| node.fence().state());
        state.is_some_and(|state| state.is_retired)
    }

    /// Refuses a client's request if this node does not belong to its store: see [`crate::standing`]. Front ends call
    /// this for every request but those that diagnose the node.
    ///
    /// # Errors
    /// `unsupported` if the node's shard was removed, and otherwise `no_leader`. The detail names the cause.
    #[inline]
    pub fn require_belonging(&self) -> Result<()> {
        self.standing().check()?;
        if self.is_retired() {
            return self.require_joined();
        }
        Ok(())
    }

    /// Whether this node is known not to belong to its store. A node that has just started may not know yet.
    pub fn is_outcast(&self) -> bool {
        let exclusion = self.standing().exclusion();
        exclusion.is_some_and(|(cause, _)| cause != Exclusion::Unconfirmed) || self.is_retired()
    }

    /// Why this node serves no clients, if its shard was removed from the store.
    pub fn shard_removal(&self) -> Option<String> {
        let error = self
            .is_sharded()
            .then(|| self.require_membership().err())??;
        (error.code == Code::Unsupported).then_some(error.detail)
    }

    /// Refuses a client's request if this node's shard has not finished joining, is suspended or has left. Until the
    /// node has loaded the store's users, it may have admitted the client by the rules of a cluster without users.
    #[inline]
    pub(crate) fn require_membership(&self) -> Result<()> {
        let serves = |state: Arc<ShardState>| !state.is_retired && state.suspended.is_none();
        match self.inner.shards.has_joined.load(Ordering::Acquire)
            && self.shard_state().is_ok_and(serves)
        {
            true => Ok(()),
            false => self.check_membership(),
        }
    }

    #[cold]
    fn check_membership(&self) -> Result<()> {
        self.require_joined()?;
        let state = self.shard_state()?;
        let cause =
            "it was recovered, and serves nothing until `firn shards check --repair` has run";
        (state.suspended).map_or(Ok(()), |_| Err(unavailable(state.identity.shard, cause)))
    }

    /// Like [`Core::require_membership`], but accepts a suspended shard.
    pub(crate) fn require_joined(&self) -> Result<()> {
        let state = self.shard_state()?;
        let own = state.identity.shard;
        let phase = self.shard_info(own)?.map(|info| info.phase);
        if state.is_retired || phase == Some(Phase::Removed) {
            let detail = format!(
                "shard {own} was removed from its store; send requests to a node of another shard, and stop this node"
            );
            return Err(Error::new(Code::Unsupported, detail));
        }
        let is_member = matches!(phase, Some(Phase::Active | Phase::Removing));
        let has_joined = self.inner.shards.has_joined.load(Ordering::Acquire);
        if has_joined || state.is_catalog_shard() || (is_member && self.has_current_users()?) {
            self.inner.shards.has_joined.store(true, Ordering::Release);
            return Ok(());
        }
        let cause =
            "this node has not finished joining the store; retry, or repeat `firn shards add`";
        Err(unavailable(own, cause))
    }
}
