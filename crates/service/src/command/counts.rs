//! Counts and samples the keys of all shards, for `DBSIZE`, `RANDOMKEY` and `INFO keyspace`.
//!
//! The shards count at different instants. Each reports the ranges that it has counted, and the counts are added only
//! if those ranges cover every key exactly once. So a move changes no count.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use firn_common::tasks::join_all;
use firn_common::{Span, wire_struct};
use firn_io::work::waiting;
use firn_kv::state::key_counts::summary::KeySummary;
use firn_kv::txn::scan::random_key;
use firn_kv::{Kv, Transaction};
use firn_redis::database_name;
use firn_redis::error::CommandError;
use firn_replica::shard::{Blocker, ShardView};
use firn_shard::Shards;
use firn_shard::commit::Committer;
use firn_shard::members::Members;
use firn_shard::routing::Router;
use firn_shard::routing::owners::Retry;
use firn_shard::rpc::Rpc;
use firn_shard::rpc::message::{Serve, call, kind};
use firn_store::Store;
use firn_store::access::{Caller, Right};
use firn_store::backend::{Consistency, ScopedNamespace, read_error};
use firn_store::error::{Error, Result};
use firn_store::line::Class;
use firn_store::pool::WorkKind;
use firn_store::store::overdue::FirstDeadline;
use tokio::runtime::Handle;
use tokio::time::timeout;

/// How long `INFO` waits for the other shards.
const KEYSPACE_TIMEOUT: Duration = Duration::from_secs(1);

call! {
    /// Counts the keys that the receiver's shard owns in a namespace.
    pub(crate) struct CountCall {
        namespace: String,
        wants_sample: bool,
    }
    kind: kind::COUNT,
    reply: Counted,
    is_repeatable: true,
}

/// The keys of one shard.
#[derive(Debug)]
pub(crate) struct Counted {
    spans: Vec<Span>,
    keys: u64,
    /// A random key, if one was requested and the shard has any.
    sample: Option<Vec<u8>>,
}
wire_struct!(Counted {
    spans,
    keys,
    sample
});

impl Serve for CountCall {
    type Server = KeyCounter;

    async fn serve(self, key_counter: &Arc<KeyCounter>) -> Result<Self::Reply> {
        key_counter.store.read_barrier(false, None).await?;
        let caller = &Caller::UNRESTRICTED;
        let ns = key_counter
            .store
            .scoped_namespace(caller, &self.namespace)?;
        let state = key_counter.members.shard_state()?;
        // Wait for prepared two-phase commits. They may have committed already, so the count must include their writes.
        let intents = state
            .intents_in(ns.namespace.id(), &Span::ALL)
            .cloned()
            .collect::<Vec<_>>();
        let deadline =
            key_counter.store.clock().monotonic() + key_counter.members.request_timeout();
        for intent in intents {
            key_counter
                .committer
                .wait_for_unlock(&Blocker::Intent(intent), deadline)
                .await?;
        }
        let store = &key_counter.store;
        let wants_sample = self.wants_sample;
        let count = || {
            let counter = Arc::clone(key_counter);
            let ns = ns.clone();
            store.queue(WorkKind::Other(Class::named("dbsize")), move || {
                let first_deadline = FirstDeadline::default();
                let counted = counter.count_owned(caller, &ns, wants_sample, &first_deadline)?;
                Ok((counted, first_deadline.get()))
            })
        };
        // Compare expiry times with the time before the count. The expiry horizon would not do, because it may advance
        // during the count.
        let time = store.read_time(Consistency::Linearizable);
        match count().await? {
            // An overdue key was counted, so expire it and count again. Do not wait for a transaction that holds expiry
            // back, because that may be the caller.
            (_, Some(deadline_ms)) if time.is_past(Some(deadline_ms)) => {
                store.backend.expire_up_to(deadline_ms).await;
                Ok(count().await?.0)
            }
            (counted, _) => Ok(counted),
        }
    }
}

call! {
    /// Asks a node for the statistics of `INFO keyspace`.
    pub(crate) struct KeyspaceCall {}
    kind: kind::KEYSPACE,
    reply: Vec<(u64, KeySummary)>,
    is_repeatable: true,
}

impl Serve for KeyspaceCall {
    type Server = KeyCounter;

    async fn serve(self, key_counter: &Arc<KeyCounter>) -> Result<Self::Reply> {
        let caller = &Caller::UNRESTRICTED;
        let kv = Arc::clone(&key_counter.kv);
        key_counter
            .store
            .blocking(move || {
                let databases = kv.keyspace(caller).into_iter();
                Ok(databases.map(|(db, keys)| (db as u64, keys)).collect())
            })
            .await
    }
}

/// Whether the spans hold every key exactly once.
fn are_partition<'s>(spans: impl Iterator<Item = &'s Span>) -> bool {
    let mut spans: Vec<_> = spans.collect();
    spans.sort_by_key(|span| &span.start);
    let end = spans.iter().try_fold(Some(&[][..]), |next, span| {
        (next == Some(&span.start[..])).then_some(span.end.as_deref())
    });
    end == Some(None)
}

fn add(a: KeySummary, b: KeySummary) -> KeySummary {
    let expiring = a.expiring.zip(b.expiring).map(|(a, b)| {
        let total_ms = u128::from(a.0) * u128::from(a.1) + u128::from(b.0) * u128::from(b.1);
        (
            a.0 + b.0,
            (total_ms / u128::from((a.0 + b.0).max(1))) as u64,
        )
    });
    let keys = a.keys + b.keys;
    KeySummary { keys, expiring }
}

fn count_in(view: &ShardView, name: &str, span: &Span) -> Result<u64> {
    let namespace = view.db.namespace(name).map_err(read_error)?;
    let scan = view
        .snapshot
        .scan(&namespace, span.scan_options().keys_only());
    let mut scan = scan.map_err(read_error)?;
    let mut keys = 0;
    while scan.next().map_err(read_error)? {
        keys += 1;
    }
    Ok(keys)
}

/// Counts and samples the keys of all shards.
#[derive(Debug)]
pub struct KeyCounter {
    store: Arc<Store>,
    kv: Arc<Kv>,
    members: Arc<Members>,
    rpc: Arc<Rpc>,
    router: Arc<Router>,
    committer: Arc<Committer>,
}

impl KeyCounter {
    pub(crate) fn new(shards: &Shards) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&shards.store),
            kv: Arc::clone(&shards.kv),
            members: Arc::clone(&shards.members),
            rpc: Arc::clone(&shards.rpc),
            router: Arc::clone(&shards.router),
            committer: Arc::clone(&shards.committer),
        })
    }

    /// Counts the keys that this shard owns in `ns`, and picks a random one if `wants_sample`. Blocks.
    fn count_owned(
        &self,
        caller: &Caller,
        ns: &ScopedNamespace,
        wants_sample: bool,
        first_deadline: &FirstDeadline,
    ) -> Result<Counted> {
        let id = ns.namespace.id();
        let mut view = self.members.shard_view()?;
        let is_arriving = |view: &ShardView| {
            view.state
                .incoming
                .as_ref()
                .is_some_and(|incoming| incoming.piece.namespace == id)
        };
        let mut keys = self.kv.estimated_count(ns)?;
        if keys.is_none() && !is_arriving(&view) {
            // The cached count covers all stored keys, owned or not. So use it only if no key range has moved in or out
            // meanwhile.
            let stored = self.kv.exact_count(ns, first_deadline)?;
            let before = std::mem::replace(&mut view, self.members.shard_view()?).state;
            let is_same = !is_arriving(&view) && before.ranges(id) == view.state.ranges(id);
            keys = is_same.then_some(stored);
        }
        let owned = view.state.ranges(id).spans().iter();
        let spans: Vec<Span> = owned.map(|(span, _)| span.clone()).collect();
        let scan = || spans.iter().map(|span| count_in(&view, ns.name(), span));
        let keys = keys.map_or_else(|| scan().sum(), Ok)?;
        let sample = if wants_sample {
            self.sample_key(caller, ns, &view, &spans, first_deadline)?
        } else {
            None
        };
        Ok(Counted {
            spans,
            keys,
            sample,
        })
    }

    fn sample_key(
        &self,
        caller: &Caller,
        ns: &ScopedNamespace,
        view: &ShardView,
        spans: &[Span],
        first_deadline: &FirstDeadline,
    ) -> Result<Option<Vec<u8>>> {
        let mut txn = Transaction::new(Arc::clone(&self.kv), caller.clone());
        txn.ns = ns.clone();
        let first = self.store.random() as usize % spans.len().max(1);
        let mut sample = None;
        for span in spans[first..].iter().chain(&spans[..first]) {
            let end = span.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
            sample = match random_key(&txn, &(Bound::Included(span.start.clone()), end)) {
                Ok(sample) => sample,
                Err(CommandError::Failed(error)) => return Err(*error),
                Err(_) => return Err(Error::wrong_shard()),
            };
            if sample.is_some() {
                break;
            }
        }
        first_deadline.record(txn.first_deadline.get());
        let id = ns.namespace.id();
        if sample.is_some() || self.members.shard_state()?.ranges(id) == view.state.ranges(id) {
            Ok(sample)
        } else {
            Err(Error::wrong_shard())
        }
    }

    async fn count_everywhere(
        &self,
        ns: &ScopedNamespace,
        wants_sample: bool,
    ) -> Result<Vec<Counted>> {
        ns.scope.need_range(Right::Read, &[], None)?;
        let call = CountCall {
            namespace: ns.name().to_owned(),
            wants_sample,
        };
        let mut retry = Retry::new(&self.router);
        loop {
            match self.try_count(ns, &call).await {
                Ok(counts) => return Ok(counts),
                Err(error) => retry.reroute(&self.router, error).await?,
            }
        }
    }

    async fn try_count(&self, ns: &ScopedNamespace, call: &CountCall) -> Result<Vec<Counted>> {
        let owners =
            self.router
                .owners_of(&*self.members.shard_state()?, &ns.namespace, &Span::ALL)?;
        let shards: BTreeSet<_> = owners.spans().iter().map(|(_, shard)| *shard).collect();
        let mut calls = Vec::with_capacity(shards.len());
        for shard in shards {
            calls.push(self.rpc.call_shard(shard, call));
        }
        let counts: Vec<_> = join_all(calls).await.into_iter().collect::<Result<_>>()?;
        if are_partition(counts.iter().flat_map(|counted| &counted.spans)) {
            Ok(counts)
        } else {
            Err(Error::wrong_shard())
        }
    }

    /// The number of keys in a namespace.
    pub(crate) async fn count_over_shards(&self, ns: &ScopedNamespace) -> Result<u64> {
        let counts = self.count_everywhere(ns, false).await?;
        Ok(counts.iter().map(|counted| counted.keys).sum())
    }

    /// A random key, from a shard that is chosen by its number of keys.
    pub(super) async fn sample_over_shards(&self, ns: &ScopedNamespace) -> Result<Option<Vec<u8>>> {
        let mut chosen = None;
        let mut total = 0;
        for counted in self.count_everywhere(ns, true).await? {
            if counted.sample.is_some() {
                let weight = counted.keys.max(1);
                total += weight;
                if self.store.random() % total < weight {
                    chosen = counted.sample;
                }
            }
        }
        Ok(chosen)
    }

    /// Like [`Redis::keyspace`], for all shards. Also returns how many shards did not answer. Blocks.
    pub fn keyspace_of_store(&self, caller: &Caller) -> (Vec<(usize, KeySummary)>, usize) {
        let own = self.kv.keyspace(caller);
        let Ok(others) = self.members.other_shards() else {
            return (own, 0);
        };
        let answers = waiting(|| {
            Handle::current().block_on(async {
                let ask = |shard| {
                    timeout(
                        KEYSPACE_TIMEOUT,
                        self.rpc.call_shard(shard, &KeyspaceCall {}),
                    )
                };
                join_all(others.iter().copied().map(ask)).await
            })
        });
        let answers: Vec<_> = answers.into_iter().flatten().flatten().collect();
        let silent = others.len() - answers.len();
        let mut all = BTreeMap::from_iter(own);
        for (db, summary) in answers.into_iter().flatten() {
            if !caller.scope(&database_name(db as usize)).is_empty() {
                let sum = all.entry(db as usize);
                sum.and_modify(|sum| *sum = add(*sum, summary))
                    .or_insert(summary);
            }
        }
        (all.into_iter().collect(), silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_has_no_gap_and_no_overlap() {
        let low = Span::new(b"", Some(b"m"));
        let high = Span::new(b"m", None);
        assert!(are_partition([&high, &low].into_iter()));
        assert!(!are_partition([&low].into_iter()));
        assert!(!are_partition([&high].into_iter()));
        assert!(!are_partition([&low, &Span::ALL].into_iter()));
        assert!(!are_partition([&Span::ALL, &high].into_iter()));
        assert!(!are_partition([].into_iter()));
    }
}
