//! Waits until all shards have a change of the catalog, and puts the copied users into effect.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::tasks::join_all;
use firn_replica::shard::ShardId;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_store::access::absence::UsersSource;
use firn_store::error::{Error, Result};
use tokio::time::timeout;

use crate::catalog::Catalog;
use crate::catalog::copy::CopyCall;
use crate::members::list::{ShardInfo, serving, unavailable};
use crate::rpc::message::{Serve, call, kind};

/// The longest wait of one run of the task that reloads the users.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

call! {
    /// Asks a node for its shard's current catalog version and list of shards.
    pub(crate) struct VersionCall {
        /// Whether the node also puts the catalog's users into effect.
        pub(crate) reloads_users: bool,
    }
    kind: kind::CATALOG_VERSION,
    reply: (u64, Vec<ShardInfo>),
    is_repeatable: true,
}

impl Serve for VersionCall {
    type Server = Catalog;

    async fn serve(self, catalog: &Arc<Catalog>) -> Result<Self::Reply> {
        catalog.store.metadata_barrier().await?;
        if self.reloads_users {
            catalog.reload_users().await?;
        }
        Ok((
            catalog.members.shard_state()?.catalog.number,
            catalog.members.shard_list()?,
        ))
    }
}

impl UsersSource for Catalog {
    fn copy_users(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // If shard 0 does not answer, the background task copies the catalog later.
            let _ = self.catch_up().await;
        })
    }
}

impl Catalog {
    /// The current version of the catalog and its list of shards, from shard 0.
    pub(crate) async fn current(&self) -> Result<(u64, Vec<ShardInfo>)> {
        let reloads_users = false;
        let call = VersionCall { reloads_users };
        self.rpc.call_shard(CATALOG_SHARD, &call).await
    }

    /// Waits until all shards and this node have the current version of the catalog. Call it after a change. Does
    /// nothing if the store is not sharded.
    ///
    /// # Errors
    /// `outcome_unknown`, which names the shards that may lack the change.
    pub fn publish(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if !self.store.is_sharded() {
                return Ok(());
            }
            self.copy_everywhere().await.map_err(|cause| {
                let detail = format!(
                    "shard 0 has stored the change, but {cause}. Each shard applies the change as soon as it can; \
                     `firn shards status` shows their catalog versions"
                );
                Error::new(Code::OutcomeUnknown, detail)
            })
        })
    }

    /// Returns the error for a revocation of something that the catalog lacks: `missing` if all shards lack it too, and
    /// otherwise `outcome_unknown`.
    pub fn confirm_missing(&self, missing: Error) -> BoxFuture<'_, Error> {
        Box::pin(async move {
            let Err(cause) = self.copy_everywhere().await else {
                return missing;
            };
            let detail = format!(
                "{} in the catalog, but {cause}. A shard that has missed its removal may still accept it",
                missing.detail
            );
            Error::new(Code::OutcomeUnknown, detail)
        })
    }

    /// Like [`Catalog::publish`]. The error is a clause that names the missing shards.
    pub(crate) async fn copy_everywhere(&self) -> Result<(), String> {
        let current = self.current().await;
        let (number, shards) = current.map_err(|error| error.detail)?;
        let copy = async |shard| (shard, self.copy_to(shard, Some(number)).await);
        let copies = join_all(serving(&shards).map(copy)).await;
        let failed = copies.into_iter().filter_map(|(shard, copied)| {
            let cause = copied.err()?.detail;
            Some(format!("shard {shard} has not confirmed it ({cause})"))
        });
        let failed: Vec<String> = failed.collect();
        if failed.is_empty() {
            Ok(())
        } else {
            Err(failed.join(", and "))
        }
    }

    /// Waits until a shard has the version `at_least`, and this node too if it belongs to that shard. With `None`, the
    /// shard compares its copy with the catalog in any case.
    pub(crate) async fn copy_to(&self, shard: ShardId, at_least: Option<u64>) -> Result<()> {
        if shard != CATALOG_SHARD {
            let call = CopyCall { at_least };
            let copied = timeout(
                self.members.request_timeout(),
                self.rpc.call_shard(shard, &call),
            )
            .await;
            copied.map_err(|_| unavailable(shard, "it has not copied the catalog in time"))??;
        }
        if shard == self.members.shard_state()?.identity.shard {
            self.store.metadata_barrier().await
        } else {
            Ok(())
        }
    }

    /// Waits until this node has the current version of the catalog.
    pub(crate) async fn catch_up(&self) -> Result<()> {
        let own = self.members.shard_state()?.identity.shard;
        let number = match own {
            CATALOG_SHARD => 0,
            _ => self.current().await?.0,
        };
        self.copy_to(own, Some(number)).await
    }

    async fn reload_users(self: &Arc<Self>) -> Result<()> {
        let catalog = Arc::clone(self);
        self.store
            .blocking(move || catalog.store.refresh_access().map(drop))
            .await
    }

    /// The background task: reloads the users, and waits for the next change of the catalog.
    pub(crate) async fn follow_users(self: &Arc<Self>) -> Result<()> {
        let fence = self.members.shard_node()?.fence();
        let before = self.members.shard_state()?;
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
}
