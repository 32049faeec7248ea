//! Keeps the versions of keys growing when a namespace is dropped and created again.
//!
//! Each shard counts its own versions, and a new namespace starts on shard 0. So before a dropped name is used again,
//! shard 0 skips all versions that other shards may have given to the old keys. A move raises its target as usual.

use firn_common::Span;
use firn_engine::SeqNo;
use firn_engine::key::NamespaceId;
use firn_replica::Outcome;
use firn_replica::shard::Step;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_store::error::Result;

use crate::catalog::Catalog;
use crate::members::list::disabled_meanwhile;

impl Catalog {
    /// Makes shard 0 skip the versions that this node has seen of other shards. Call it after all shards have confirmed
    /// a drop to this node: each reply carried a version above all those of the dropped keys.
    pub(crate) async fn outrun_other_shards(&self) -> Result<()> {
        let seen = self.committer.causes();
        let least_version = seen.values().copied().max().unwrap_or(SeqNo::ZERO);
        if seen.get(&CATALOG_SHARD) == Some(&least_version) {
            return Ok(());
        }
        // `Own` with an empty span changes no ownership, and only skips versions. It is used because every release with
        // shards can apply it.
        let step = Step::Own {
            namespace: NamespaceId::default(),
            span: Span::new(&[], Some(&[])),
            epoch: 0,
            least_version,
        };
        match self.committer.step(CATALOG_SHARD, step).await? {
            Outcome::Written { .. } => Ok(()),
            _ => Err(disabled_meanwhile()),
        }
    }
}
