//! Remembers which stored scripts all shards have, so that loading one of them again needs no other shard.
//!
//! A script in the catalog has not necessarily reached all shards: its first load may still be running, or may have
//! failed because a shard was down. So once all shards have it, shard 0 writes a *receipt* beside the script, which is
//! copied like any row of the catalog.
//!
//! # Invariants
//!
//! 1. **A receipt is written only after all shards have copied its script,** and on the condition that the script has
//!    not been flushed since it was read before that copy. A shard that joins later copies both before it serves.
//! 2. **`SCRIPT FLUSH` deletes scripts and receipts in one write,** also in earlier releases: they share a namespace.
//! 3. **A missing receipt is safe.** The next load then waits for all shards, and writes it. That is all that a crash
//!    between any two steps can leave.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_kv::storage::script_receipt::receipt_key;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_store::error::Result;
use tokio::time::timeout;

use crate::catalog::Catalog;
use crate::catalog::publish::VersionCall;
use crate::catalog::rows::{SCRIPTS, add_edit, unchanged};
use crate::routing::part::Part;
use crate::rpc::message::{Serve, call, kind};

/// How long the load of a script waits for shard 0's catalog version, before it relies on this shard's copy.
const VERSION_TIMEOUT: Duration = Duration::from_millis(500);

call! {
    /// Asks shard 0 to write the receipts of scripts. The reply says whether it has written any.
    pub(crate) struct ReceiptsCall {
        ids: Vec<Bytes>,
    }
    kind: kind::SCRIPT_RECEIPTS,
    reply: bool,
    is_repeatable: true,
    needs_leader: true,
}

impl Serve for ReceiptsCall {
    type Server = Catalog;

    async fn serve(self, catalog: &Arc<Catalog>) -> Result<Self::Reply> {
        if !catalog.members.shard_state()?.is_catalog_shard() {
            return Ok(false);
        }
        catalog.store.read_barrier(false, None).await?;
        let reader = Arc::clone(catalog);
        let read = move || reader.missing_receipts(&self.ids);
        let part = catalog.store.blocking(read).await?;
        if part.bytes() == 0 {
            return Ok(false);
        }
        catalog.publish().await?;
        catalog.write_own_catalog(part).await
    }
}

impl Catalog {
    /// Writes of the receipts that stored scripts lack, on the condition that the scripts are unchanged. Blocks.
    fn missing_receipts(&self, ids: &[Bytes]) -> Result<Part> {
        let mut part = Part::default();
        for id in ids {
            let receipt = receipt_key(id);
            if let Some(script) = self.store.system_entry(SCRIPTS, id)?
                && self.store.system_entry(SCRIPTS, &receipt)?.is_none()
            {
                part.require(SCRIPTS, id, unchanged(Some(&script)));
                add_edit(&mut part, SCRIPTS, &receipt, Some(&[]));
            }
        }
        Ok(part)
    }

    /// Writes the receipts of scripts that were loaded, and waits until all shards have them.
    ///
    /// # Errors
    /// A shard is unavailable.
    pub fn write_script_receipts(&self, ids: Vec<Bytes>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let call = ReceiptsCall { ids };
            if self.rpc.call_shard(CATALOG_SHARD, &call).await? {
                self.publish().await?;
            }
            Ok(())
        })
    }

    /// Whether a script has a receipt. Needs only this node's shard.
    ///
    /// # Errors
    /// This node's shard is unavailable.
    pub fn all_shards_have_script(&self, id: Vec<u8>) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            self.members.require_membership()?;
            let own = self.members.shard_state()?.identity.shard;
            // Catch up with shard 0, because this copy may lack a `SCRIPT FLUSH`. If shard 0 is unreachable, go on
            // without it: a flush that this copy lacks has not been acknowledged, so it can be ordered after this load.
            let version = if own == CATALOG_SHARD {
                None
            } else {
                self.version_if_reachable().await
            };
            self.copy_to(own, Some(version.unwrap_or(0))).await?;
            let store = Arc::clone(&self.store);
            let read = move || {
                // A large catalog is copied in parts, so a receipt can arrive before its script, or outlast it.
                let has_row =
                    |key: &[u8]| store.system_entry(SCRIPTS, key).map(|row| row.is_some());
                Ok(has_row(&receipt_key(&id))? && has_row(&id)?)
            };
            self.store.blocking(read).await
        })
    }

    /// The current version of the catalog, if shard 0 answers at the first attempt.
    async fn version_if_reachable(&self) -> Option<u64> {
        let call = VersionCall {
            reloads_users: false,
        };
        let answer = timeout(VERSION_TIMEOUT, self.rpc.try_shard(CATALOG_SHARD, &call)).await;
        let (_, (number, _)) = answer.ok()?.ok()?;
        Some(number)
    }
}
