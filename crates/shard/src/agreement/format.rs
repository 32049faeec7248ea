//! Keeps all shards at one format version, so that a move brings no data that its target must not store.

use std::sync::Arc;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_replica::Error as ReplicaError;
use firn_replica::formats;
use firn_replica::shard::ShardId;
use firn_store::error::{Error, Result};

use crate::agreement::Agreement;
use crate::rpc::message::{Serve, call, kind};

call! {
    /// Asks a shard for its format version, after raising it to `at_least`.
    pub(crate) struct FormatCall {
        at_least: u16,
    }
    kind: kind::FORMAT,
    reply: u16,
    is_repeatable: true,
    needs_leader: true,
}

impl Serve for FormatCall {
    type Server = Agreement;

    async fn serve(self, agreement: &Arc<Agreement>) -> Result<Self::Reply> {
        match agreement.members.shard_node()?.upgrade(self.at_least).await {
            Err(ReplicaError::InvalidArgument(detail)) => Err(Error::invalid(detail)),
            upgraded => Ok(upgraded?),
        }
    }
}

call! {
    /// Asks a node for the newest format version that its build supports.
    pub(crate) struct BuildCall {}
    kind: kind::BUILD,
    reply: u16,
    is_repeatable: true,
}

impl Serve for BuildCall {
    type Server = Agreement;

    async fn serve(self, _: &Arc<Agreement>) -> Result<Self::Reply> {
        Ok(formats::NEWEST)
    }
}

/// Fails unless the answer to a [`BuildCall`] shows that the build supports `version`.
fn require_build(answer: Result<u16>, version: u16) -> Result<()> {
    if answer? < version {
        let detail = "one of its nodes runs an earlier release";
        return Err(Error::new(Code::Unsupported, detail));
    }
    Ok(())
}

fn not_upgraded(shard: ShardId, error: &Error) -> Error {
    let cause = &error.detail;
    let detail = format!(
        "shard {shard} is not upgraded: {cause}; start all its nodes with this build, and repeat the command"
    );
    Error::new(Code::Unsupported, detail)
}

impl Agreement {
    /// Checks that all other shards can be raised to the newest format version. Changes nothing.
    ///
    /// # Errors
    /// One of their nodes is down or runs an earlier release.
    pub fn check_builds_of_other_shards(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for shard in self.members.other_shards()? {
                let version = self.raise(shard, 0).await;
                if version.map_err(|error| not_upgraded(shard, &error))? >= formats::NEWEST {
                    continue;
                }
                for node in self.rpc.members_of(shard)? {
                    let answer = self.rpc.call_node(&node, &BuildCall {}).await;
                    require_build(answer, formats::NEWEST)
                        .map_err(|error| not_upgraded(shard, &error))?;
                }
            }
            Ok(())
        })
    }

    /// Raises all other shards to the format version `at_least`.
    ///
    /// # Errors
    /// A shard is down or runs an earlier release. The shards before it have been raised.
    pub fn upgrade_other_shards(&self, at_least: u16) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            for shard in self.members.other_shards()? {
                self.raise(shard, at_least)
                    .await
                    .map_err(|error| not_upgraded(shard, &error))?;
            }
            Ok(())
        })
    }

    /// Raises a shard to at least a format version, and returns the one that it has.
    async fn raise(&self, shard: ShardId, at_least: u16) -> Result<u16> {
        // Check the leader's own build first. A leader checks only the other members before an upgrade, so a single
        // node would commit a format version that it cannot read.
        if at_least >= formats::RECEIPTS {
            require_build(self.rpc.call_shard(shard, &BuildCall {}).await, at_least)?;
        }
        self.rpc.call_shard(shard, &FormatCall { at_least }).await
    }

    /// Raises a new shard to this shard's format version. If that fails, it gets no keys until an upgrade.
    pub fn upgrade_new_shard(&self, shard: ShardId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let at_least = self.store.engine().format_level();
            if let Err(error) = self.raise(shard, at_least).await {
                tracing::warn!(
                    shard,
                    "cannot give the new shard the store's format version: {}",
                    error.detail
                );
            }
        })
    }

    /// Why `target` must not get this shard's keys, if its format version is lower.
    pub(crate) async fn format_obstacle(&self, target: ShardId) -> Result<Option<String>> {
        let own = self.store.engine().format_level();
        let (_, other) = self
            .rpc
            .try_shard(target, &FormatCall { at_least: 0 })
            .await?;
        Ok((other < own).then(|| {
            format!(
                "shard {target} takes no keys because it has format version {other}, and they may need version {own}: \
                 run `firn cluster upgrade`"
            )
        }))
    }
}
