//! Keeps a move from aborting `EXEC`.
//!
//! `EXEC` must abort only if a watched key was written. Job queues such as arq rely on that: they take an abort for a
//! duplicate, and drop the job. But a move gives a key a new version, and leaves its history in the old shard. The
//! checks of a transaction cannot tell that from a write, so they abort. The client's node then follows each watched
//! key through the changefeeds of its owners, as one follows a forwarding address:
//!
//! ```text
//! shard 0:   WATCH (version 40) ── no write ── Release, which names version 900 of shard 1
//! shard 1:                            version 900 ── Accept ── no write ── now (version 950)
//! ```
//!
//! If it finds a move and no write, it runs the transaction again, as if `WATCH` had run at version 950 of shard 1.
//!
//! # Invariants
//!
//! 1. **The searches leave no gap.** The target's version in a `Release` was seen before that step, and the target
//!    takes writes of the keys only after it.
//! 2. **In doubt, the abort stands:** if a changefeed does not reach back far enough, or a shard has been removed.
//! 3. **A key must still exist, or still be absent.** That covers expiry and range deletes, which name no key.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use firn_common::{BoxFuture, wire_enum};
use firn_engine::key::NamespaceId;
use firn_engine::{ReadSet, SeqNo};
use firn_redis::Watched;
use firn_replica::shard::{ShardId, ShardView, rows};
use firn_shard::routing::owners::Retry;
use firn_shard::rpc::message::{Serve, call, kind};
use firn_store::backend::history::moves_unless_written;
use firn_store::backend::{find_namespace, read_error};
use firn_store::error::{Error, Result};
use firn_store::pool::WorkKind;

use crate::command::coordinator::Coordinator;

/// What has happened to a watched key in one shard, since a given version of that shard.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Trace {
    /// The shard has owned the key the whole time. The key may have been written.
    Unmoved,
    /// The shard owns the key, which was not written up to the shard's version `at`.
    Here { at: SeqNo, version: Option<SeqNo> },
    /// The key has moved to `shard` without being written. The search continues there, after the version `since`.
    Left { shard: ShardId, since: SeqNo },
}
wire_enum!(Trace { 1 => Unmoved {}, 2 => Here { at, version }, 3 => Left { shard, since } });

call! {
    /// Asks a shard whether keys were written or moved, each since a given version of that shard.
    pub(crate) struct TraceKeysCall {
        namespace: String,
        keys: Vec<(Bytes, SeqNo)>,
    }
    kind: kind::TRACE_KEYS,
    // One for each key. `None` if one of them may have been written.
    reply: Option<Vec<Trace>>,
    is_repeatable: true,
}

impl Serve for TraceKeysCall {
    type Server = Coordinator;

    async fn serve(self, coordinator: &Arc<Coordinator>) -> Result<Self::Reply> {
        let store = &coordinator.store;
        store.read_barrier(false, None).await?;
        let view = coordinator.members.shard_view()?;
        let traces = store.queue(WorkKind::Small, move || self.trace(&view));
        traces.await.map_err(|error| store.explain_closed(error))
    }
}

/// Whether neither a write nor a range delete has touched a key after the version `since`. Blocks.
fn is_untouched(view: &ShardView, id: NamespaceId, key: &[u8], since: SeqNo) -> Result<bool> {
    let mut reads = ReadSet::new();
    reads.add_key(id, key, since);
    view.db.is_unchanged(&reads).map_err(read_error)
}

impl TraceKeysCall {
    /// Traces each key in `view`. Returns `None` if one may have been written. Fails with `wrong_shard` while a key is
    /// still being moved to this shard. Blocks.
    fn trace(&self, view: &ShardView) -> Result<Option<Vec<Trace>>> {
        let namespace = find_namespace(&view.db, &self.namespace)?;
        let shard_rows = find_namespace(&view.db, rows::NAMESPACE)?;
        let (Some(namespace), Some(shard_rows)) = (namespace, shard_rows) else {
            return Ok(None);
        };
        let id = namespace.id();
        let ranges_row = rows::ranges(id);
        let mut traces = BTreeMap::new();
        let mut touched = BTreeMap::new();
        for (key, since) in &self.keys {
            // Most aborts are ordinary conflicts. They need no search, because the shard's ranges are as they were.
            if view.state.owns(id, key)
                && is_untouched(view, shard_rows.id(), ranges_row.as_bytes(), *since)?
            {
                traces.insert(&key[..], Trace::Unmoved);
            } else if !is_untouched(view, id, key, *since)? {
                touched.insert(&key[..], *since);
            }
        }
        let at = view.snapshot.seqno();
        let Some(moves) = moves_unless_written(&view.db, &self.namespace, touched, at) else {
            return Ok(None);
        };
        for (key, (shard, since)) in moves {
            traces.insert(key, Trace::Left { shard, since });
        }
        let arriving = view.state.incoming.as_ref().map(|state| &state.piece);
        let mut reply = Vec::with_capacity(self.keys.len());
        for (key, _) in &self.keys {
            if let Some(trace) = traces.get(&key[..]) {
                reply.push(*trace);
            } else if view.state.owns(id, key) {
                let found = view.snapshot.get_part(&namespace, key, &|_| 0..0)?;
                let version = found.map(|part| part.entry.version);
                reply.push(Trace::Here { at, version });
            } else if arriving.is_some_and(|it| it.namespace == id && it.span.contains(key)) {
                return Err(Error::wrong_shard());
            } else {
                return Ok(None);
            }
        }
        Ok(Some(reply))
    }
}

/// The searches that are still to do, by shard and namespace: the indexes of watched keys, each with its first version.
type Searches = BTreeMap<(ShardId, String), Vec<(usize, SeqNo)>>;

impl Coordinator {
    /// Call this after an abort. If watched keys have moved and none of those was written, returns all watched keys as
    /// they are now, so that the transaction can run again. `None` if the abort stands.
    ///
    /// # Errors
    /// A shard that has had one of the keys is unavailable.
    pub(crate) fn follow_moves<'a>(
        &'a self,
        watched: &'a [Watched],
        retry: &'a mut Retry,
    ) -> BoxFuture<'a, Result<Option<Vec<Watched>>>> {
        Box::pin(async move {
            let mut searches = Searches::new();
            for (index, watched) in watched.iter().enumerate() {
                if let Some((shard, since)) = self.start_of(watched) {
                    let name = watched.ns.name().to_owned();
                    searches
                        .entry((shard, name))
                        .or_default()
                        .push((index, since));
                }
            }
            let mut current = watched.to_vec();
            let mut has_moved = false;
            while let Some(((shard, namespace), search)) = searches.pop_first() {
                let key_of = |index: usize| Bytes::copy_from_slice(&watched[index].key);
                let keys = search.iter().map(|&(index, since)| (key_of(index), since));
                let call = TraceKeysCall {
                    namespace,
                    keys: keys.collect(),
                };
                let Some(traces) = self.trace_keys(shard, &call, retry).await? else {
                    return Ok(None);
                };
                for ((index, _), trace) in search.into_iter().zip(traces) {
                    match trace {
                        Trace::Unmoved => {}
                        Trace::Here { at, version } => {
                            if version.is_some() != watched[index].version.is_some() {
                                return Ok(None);
                            }
                            current[index].restart_at(shard, at, version);
                        }
                        Trace::Left { shard, since } => {
                            has_moved = true;
                            let next = searches.entry((shard, call.namespace.clone()));
                            next.or_default().push((index, since));
                        }
                    }
                }
            }
            Ok(has_moved.then_some(current))
        })
    }

    /// Returns one trace for each key. `None` if one of them may have been written.
    async fn trace_keys(
        &self,
        shard: ShardId,
        call: &TraceKeysCall,
        retry: &mut Retry,
    ) -> Result<Option<Vec<Trace>>> {
        if self.is_removed(shard)? {
            return Ok(None);
        }
        loop {
            match self.rpc.call_shard(shard, call).await {
                Ok(traces) => return Ok(traces.filter(|all| all.len() == call.keys.len())),
                Err(error) => retry.reroute(&self.router, error).await?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use firn_common::wire::Wire;

    use super::*;

    #[test]
    fn golden_call() {
        let call = TraceKeysCall {
            namespace: "n".into(),
            keys: vec![(Bytes::from("k"), SeqNo(7))],
        };
        assert_eq!(call.to_bytes(), [1, b'n', 1, 1, b'k', 7]);
        let here = Trace::Here {
            at: SeqNo(9),
            version: Some(SeqNo(8)),
        };
        let left = Trace::Left {
            shard: 4,
            since: SeqNo(5),
        };
        let reply = Some(vec![Trace::Unmoved, here, left]);
        assert_eq!(reply.to_bytes(), [1, 3, 1, 2, 9, 1, 8, 3, 4, 5]);
    }
}
