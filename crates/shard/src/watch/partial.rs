//! Completes the watch position of a snapshot that pinned only the owners of its keys.
//!
//! The other shards have no changes of these keys until a move brings them some. So the watch can start at their
//! current positions, provided that the owners' changefeeds show no move and no drop between the snapshot and now.

use firn_api::code::Code;
use firn_common::{BoxFuture, Span};
use firn_replica::shard::ShardId;
use firn_store::error::{Error, Result};
use firn_store::permit::Permit;

use crate::watch::Watcher;
use crate::watch::changes::{ChangesCall, Event, Filter, Mode};
use crate::watch::token::{PartialToken, Token, range_hash};

fn cannot_continue(cause: &str) -> Error {
    let detail =
        format!("a shard was slow when the range was read, and {cause}; read the range again");
    Error::new(Code::VersionTooOld, detail)
}

impl Watcher {
    /// The position from which a watch delivers exactly the changes after a snapshot.
    ///
    /// # Errors
    /// A shard is unavailable; `version_too_old` if keys have moved, or the watch has other bounds.
    pub fn complete_token<'a>(
        &'a self,
        partial: PartialToken,
        watched: &'a Permit,
    ) -> BoxFuture<'a, Result<Token>> {
        Box::pin(async move {
            let range = &watched.range;
            let filter = Filter {
                namespace: watched.namespace.clone(),
                span: Span::new(
                    range.start.as_deref().unwrap_or_default(),
                    range.end.as_deref(),
                ),
                has_values: false,
            };
            let namespace = filter.namespace.as_deref().unwrap_or_default();
            let is_same_store = self.members.shard_state()?.identity.store == partial.owners.store;
            if !is_same_store || range_hash(namespace, &filter.span) != partial.range_hash {
                return Err(cannot_continue(
                    "so only a watch of the same store and bounds can continue it",
                ));
            }
            let mut token = self.current_token().await?;
            for (shard, position) in partial.owners.shards {
                let Some(head) = token.shards.insert(shard, position) else {
                    return Err(cannot_continue(
                        "a shard of its keys has been removed since",
                    ));
                };
                self.require_no_move(shard, &filter, position.next, head.next)
                    .await?;
            }
            token.included = partial.owners.included;
            Ok(token)
        })
    }

    /// Fails if the shard's versions from `next` up to `end` move or drop watched keys. The watch itself follows any
    /// later move.
    async fn require_no_move(
        &self,
        shard: ShardId,
        filter: &Filter,
        mut next: u64,
        end: u64,
    ) -> Result<()> {
        while next < end {
            let call = ChangesCall {
                filter: filter.clone(),
                from: Some(next),
                mode: Mode::Current {
                    at_least: end - 1,
                    awaits_intents: false,
                },
            };
            let page = self.fetch_changes(shard, call).await?;
            let mut items = page.items.iter().filter(|item| item.version < end);
            if !items.all(|item| matches!(item.event, Event::Change { .. } | Event::Catalog { .. }))
            {
                return Err(cannot_continue("its keys have moved or been dropped since"));
            }
            next = page.next;
        }
        Ok(())
    }
}
