//! Finds the position of a watch that starts now.
//!
//! The shards are not read at one instant. Suppose that a key moves from shard 1 to shard 2, and the watch starts
//! before the `Release` in shard 1 but after the `Accept` in shard 2. It would deliver old changes of the key and miss
//! newer ones.
//!
//! So all shards are read repeatedly, until no shard has accepted a piece since the previous round. Then every `Accept`
//! before the position, and with it its `Release`, precedes the last round. Likewise each shard first copies the
//! catalog of shard 0's position, so that all start after the same namespace drops.

use std::collections::BTreeMap;
use std::sync::Arc;

use firn_common::tasks::try_join_all;
use firn_common::{BoxFuture, wire_struct};
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{ShardId, rows};
use firn_store::error::{Error, RETRY_SOON_MS, Result};

use crate::members::list::{Phase, ShardInfo, serving};
use crate::rpc::message::{Serve, call, kind};
use crate::watch::Watcher;
use crate::watch::token::{Position, Token};

call! {
    /// Asks a shard for the end of its changefeed.
    pub(crate) struct HeadCall {
        /// The version of the catalog that the shard must have.
        catalog: u64,
    }
    kind: kind::CHANGES_HEAD,
    reply: Head,
    is_repeatable: true,
}

#[derive(Debug)]
pub(crate) struct Head {
    position: Position,
    /// The version of the shard's last `Accept`, or 0. It is read after `position`, so it may be later.
    accepted: u64,
    shards: Vec<ShardInfo>,
}
wire_struct!(Head {
    position,
    accepted,
    shards
});

impl Serve for HeadCall {
    type Server = Watcher;

    async fn serve(self, watcher: &Arc<Watcher>) -> Result<Self::Reply> {
        watcher.store.read_barrier(false, None).await?;
        let state = watcher.members.shard_state()?;
        if state.catalog.number < self.catalog {
            watcher
                .catalog
                .copy_to(state.identity.shard, Some(self.catalog))
                .await?;
        }
        // Read the list before the position, so that a shard that is listed as removed has no changes after the
        // position.
        let shards = watcher.members.shard_list()?;
        let view = watcher.members.shard_view()?;
        let accepted = watcher
            .store
            .system_entry(rows::NAMESPACE, rows::ACCEPTED.as_bytes())?;
        Ok(Head {
            position: Position {
                next: view.snapshot.seqno().0 + 1,
                catalog: view.state.catalog.number,
            },
            accepted: accepted.map_or(0, |row| row.version.0),
            shards,
        })
    }
}

impl Watcher {
    /// A position after all acknowledged writes.
    pub fn current_token(&self) -> BoxFuture<'_, Result<Token>> {
        Box::pin(async move {
            let mut before = BTreeMap::new();
            let deadline = self.store.clock().monotonic() + self.members.request_timeout();
            loop {
                let (token, accepted) = self.read_heads().await?;
                if accepted == before {
                    return Ok(token);
                }
                if !before.is_empty() && self.store.clock().monotonic() >= deadline {
                    let detail = "ranges move too fast to find a start for the watch; try again";
                    return Err(Error::overloaded(detail, RETRY_SOON_MS));
                }
                before = accepted;
            }
        })
    }

    /// The positions of all shards, and the last `Accept` of those that have had one.
    async fn read_heads(&self) -> Result<(Token, BTreeMap<ShardId, u64>)> {
        let first = HeadCall { catalog: 0 };
        let first = self.rpc.call_shard(CATALOG_SHARD, &first).await?;
        let call = HeadCall {
            catalog: first.position.catalog,
        };
        let others: Vec<ShardId> = serving(&first.shards)
            .filter(|shard| *shard != CATALOG_SHARD)
            .collect();
        let mut calls = Vec::new();
        for shard in &others {
            calls.push(self.rpc.call_shard(*shard, &call));
        }
        let heads = try_join_all(calls).await?;
        let mut token = Token::of_version(self.members.shard_state()?.identity.store, 1);
        for info in &first.shards {
            token.highest = info.shard;
            if info.phase == Phase::Joining {
                token.shards.insert(info.shard, Position::default());
            }
        }
        let mut accepted = BTreeMap::new();
        for (shard, head) in others
            .into_iter()
            .zip(heads)
            .chain([(CATALOG_SHARD, first)])
        {
            token.shards.insert(shard, head.position);
            accepted.extend((head.accepted > 0).then_some((shard, head.accepted)));
        }
        Ok((token, accepted))
    }
}
