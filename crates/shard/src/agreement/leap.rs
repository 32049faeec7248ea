//! Detects that one shard was restored from the same backup a second time, while the other shards kept running.
//!
//! If each shard restores by itself, all restores of one cut have the same store ID. The second restore lacks the
//! writes made after the first. But it continues at [higher versions](version_gap), so the usual check, that a shard's
//! version never falls, does not catch it.
//!
//! Instead, the other shards see its version *leap* upwards, and remember the version from before the leap until they
//! restart. If this shard's restore has skipped that version, the shard is an older copy.

use std::sync::Arc;

use firn_cluster::evidence::MissingVersion;
use firn_common::tasks::join_all;
use firn_engine::{Db, SeqNo};
use firn_replica::shard::{ShardId, rows};
use firn_replica::version_gap::{self, VersionGap};
use firn_store::error::Result;
use tokio::time::timeout;

use crate::agreement::Agreement;
use crate::agreement::position::ASK_TIMEOUT;
use crate::rpc::message::{Serve, call, kind};

call! {
    /// Asks a node for the versions that it has seen of a shard: before their last leap, and by now.
    pub(crate) struct LeapCall {
        shard: ShardId,
    }
    kind: kind::LEAP,
    reply: Vec<SeqNo>,
    is_repeatable: true,
    is_served_while_stopping: true,
}

impl Serve for LeapCall {
    type Server = Agreement;

    async fn serve(self, agreement: &Arc<Agreement>) -> Result<Self::Reply> {
        Ok(agreement.rpc.link(self.shard, |link| {
            let seen = link.sample();
            vec![link.before_leap, seen]
        }))
    }
}

/// The versions that this shard's restore has skipped: the last version gap, if it precedes the write of the shard's
/// identity. A later gap comes from `firn cluster recover`, whose losses a repair handles.
fn gap_of_restore(db: &Db) -> Result<Option<VersionGap>> {
    let Some(gap) = version_gap::recorded(db)?.pop() else {
        return Ok(None);
    };
    let identity = db.get_entry(&db.namespace(rows::NAMESPACE)?, rows::SELF.as_bytes())?;
    let is_restore = identity.is_some_and(|row| row.version > gap.last_skipped);
    Ok(is_restore.then_some(gap))
}

impl Agreement {
    /// Asks the shard `witness` whether it has seen versions of another restore of the shard `own`, and records that as
    /// evidence. Returns `false` if no node answered.
    pub(super) async fn check_restore(&self, own: ShardId, witness: ShardId) -> Result<bool> {
        let db = self.store.engine().clone();
        let Some(gap) = self.store.blocking(move || gap_of_restore(&db)).await? else {
            return Ok(true);
        };
        let call = LeapCall { shard: own };
        let nodes = self.rpc.members_of(witness)?;
        let mut calls = Vec::new();
        for node in &nodes {
            calls.push(timeout(ASK_TIMEOUT, self.rpc.call_node(node, &call)));
        }
        let mut has_answered = false;
        for answer in join_all(calls).await {
            let Ok(Ok(versions)) = answer else {
                continue;
            };
            has_answered = true;
            if let Some(seen) = versions.into_iter().find(|seen| gap.contains(*seen)) {
                self.evidence.lock().missing = Some(MissingVersion {
                    own: gap.last_used.0,
                    seen: seen.0,
                    witness,
                });
            }
        }
        Ok(has_answered)
    }
}
