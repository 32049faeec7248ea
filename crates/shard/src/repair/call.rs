//! The actions of a repair that name a namespace, or that only shard 0 can take.

use std::sync::Arc;

use firn_api::code::Code;
use firn_common::{Span, SpanMap, wire_enum};
use firn_engine::{Namespace, SeqNo};
use firn_replica::Outcome;
use firn_replica::shard::{ShardId, Step};
use firn_store::backend::{commit_of, read_error};
use firn_store::error::{Error, Result};

use crate::repair::Repairer;
use crate::rpc::message::{Serve, call, kind};

/// The most keys that are counted for the report of one action.
pub(super) const MAX_COUNTED_KEYS: u64 = 100_000;

/// The reply is the number of stored keys that the action concerns, or of the namespaces that it has created.
#[derive(Clone, Debug)]
pub(crate) enum RepairCall {
    Own {
        namespace: String,
        span: Span,
        epoch: u64,
        least_version: SeqNo,
    },
    Disown {
        namespace: String,
        span: Span,
    },
    Purge {
        namespace: String,
    },
    /// Replaces the catalog of a suspended shard 0 by the copy of this shard.
    AdoptCatalog {
        from: ShardId,
    },
}
wire_enum!(RepairCall {
    1 => Own { namespace, span, epoch, least_version },
    2 => Disown { namespace, span },
    3 => Purge { namespace },
    4 => AdoptCatalog { from },
});

call! {
    impl RepairCall,
    kind: kind::REPAIR,
    reply: u64,
    // A late repetition could act on keys that have moved since.
    is_repeatable: false,
    needs_leader: true,
}

impl Serve for RepairCall {
    type Server = Repairer;

    async fn serve(self, repairer: &Arc<Repairer>) -> Result<Self::Reply> {
        repairer.store.read_barrier(false, None).await?;
        let state = repairer.members.shard_state()?;
        let store = &repairer.store.backend;
        let (keys, spans, step) = match self {
            Self::AdoptCatalog { from } => return repairer.catalog.adopt(from).await,
            Self::Own {
                namespace,
                span,
                epoch,
                least_version,
            } => {
                let keys = store.namespace(&namespace)?;
                let spans = SpanMap::of(span.clone(), ());
                let namespace = keys.id();
                (
                    keys,
                    spans,
                    Step::Own {
                        namespace,
                        span,
                        epoch,
                        least_version,
                    },
                )
            }
            Self::Disown { namespace, span } => {
                let keys = store.namespace(&namespace)?;
                let spans = SpanMap::of(span.clone(), ());
                let namespace = keys.id();
                (keys, spans, Step::Disown { namespace, span })
            }
            Self::Purge { namespace } => {
                let keys = store.namespace(&namespace)?;
                let namespace = keys.id();
                (keys, state.unowned(namespace), Step::Purge { namespace })
            }
        };
        let blocking = repairer.clone();
        let count = repairer
            .store
            .blocking(move || blocking.count_keys(&keys, &spans))
            .await?;
        match repairer.committer.step(state.identity.shard, step).await? {
            Outcome::Locked => {
                let detail = "a move or a write over several shards holds the keys";
                Err(Error::new(Code::KeyLocked, detail))
            }
            outcome => commit_of(outcome).map(|_| count),
        }
    }
}

impl Repairer {
    /// Counts the stored keys in `spans`, up to `MAX_COUNTED_KEYS`. Blocks.
    fn count_keys(&self, namespace: &Namespace, spans: &SpanMap<()>) -> Result<u64> {
        let db = self.store.engine();
        let mut count = 0;
        for (span, ()) in spans.spans() {
            let scan = db.scan(namespace, span.scan_options().keys_only());
            let mut scan = scan.map_err(read_error)?;
            while count < MAX_COUNTED_KEYS && scan.next().map_err(read_error)? {
                count += 1;
            }
        }
        Ok(count)
    }
}
