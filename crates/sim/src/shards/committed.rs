//! Records what each cluster has committed, as soon as the first of its nodes applies an entry.
//!
//! A *step* is a replicated operation of a range move or a cross-shard transaction. A step on one shard can cause a
//! step on another only after some node has applied it. So the states recorded here always form a consistent snapshot
//! of the whole store, in which no key may have two owners.

use std::collections::BTreeMap;
use std::sync::Arc;

use firn_common::{Span, SpanMap};
use firn_engine::key::NamespaceId;
use firn_engine::watch::{Step as WatchStep, WatchBatch};
use firn_engine::{Change, Db, SeqNo, WatchOptions};
use firn_replica::Node;
use firn_replica::shard::rows::{self, StepRow};
use firn_replica::shard::{NamespaceKind, ShardId, ShardState};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::invariants::InvariantChecker;

/// The names of the steps, by their tags in the log.
const STEPS: &[(u16, &str)] = &[
    (1, "enable"),
    (2, "join"),
    (3, "retire"),
    (4, "write_catalog"),
    (5, "copy_catalog"),
    (10, "prepare"),
    (11, "commit"),
    (12, "abort"),
    (13, "finish"),
    (14, "forget"),
    (20, "freeze"),
    (21, "thaw"),
    (22, "open"),
    (23, "copy"),
    (24, "release"),
    (25, "accept"),
    (26, "close"),
    (27, "discard"),
    (140, "disable"),
];

/// A change to a user's string key, or to the shard's own metadata.
#[derive(Debug)]
pub enum Effect {
    /// A key gets a value.
    Put(Vec<u8>, Vec<u8>),
    /// Keys are deleted.
    Delete(Span),
}

/// A batch of a cluster's changefeed.
#[derive(Debug)]
pub struct Batch {
    /// The version of its last operation.
    pub last: SeqNo,
    /// Its cluster time.
    pub time_ms: u64,
    /// Set if the batch is a step of a move or a cross-shard transaction.
    pub step: Option<StepRow>,
    /// Its changes of users' strings and of the shard's rows, each with the name of its namespace.
    pub effects: Vec<(String, Effect)>,
}

impl Batch {
    fn of(batch: &WatchBatch) -> Self {
        let (mut step, mut effects, mut events) = (None, Vec::new(), batch.events());
        while let Some(event) = events.next() {
            let kind = NamespaceKind::of(event.namespace);
            let effect = match event.change {
                _ if !matches!(kind, NamespaceKind::User | NamespaceKind::State) => continue,
                Change::Put { key, value, .. }
                    if kind == NamespaceKind::State && key == rows::STEP.as_bytes() =>
                {
                    step = rows::decode(value);
                    continue;
                }
                Change::Put { .. } if events.is_typed() => continue,
                Change::Put { key, value, .. } => Effect::Put(key.to_vec(), value.to_vec()),
                Change::Delete { key } => Effect::Delete(Span::of_key(key)),
                Change::DeleteRange { start, end } => Effect::Delete(Span::new(start, Some(end))),
                Change::DropNamespace => Effect::Delete(Span::ALL),
            };
            effects.push((event.namespace.to_owned(), effect));
        }
        let record = batch.record();
        Self {
            last: record.last,
            time_ms: record.time_ms,
            step,
            effects,
        }
    }

    /// The name of the batch's step, such as `prepare`.
    pub fn step_name(&self) -> Option<&'static str> {
        let kind = self.step.as_ref()?.kind;
        STEPS.iter().find(|step| step.0 == kind).map(|step| step.1)
    }
}

/// What one cluster has committed.
#[derive(Debug, Default)]
pub struct ClusterLog {
    /// Its changefeed from the beginning.
    pub batches: Vec<Batch>,
    /// Its state after the last batch, if it is a shard.
    pub state: Option<Arc<ShardState>>,
    /// Its IDs of the users' namespaces.
    pub namespaces: BTreeMap<String, NamespaceId>,
    /// The ranges that it owns, by namespace.
    owned: BTreeMap<String, SpanMap<u64>>,
    version: SeqNo,
}

impl ClusterLog {
    /// The cluster's number as a shard.
    pub fn shard(&self) -> Option<ShardId> {
        self.state.as_ref().map(|state| state.identity.shard)
    }

    fn read_changefeed(&mut self, db: &Db) -> firn_engine::Result<()> {
        let mut watch = db.watch(WatchOptions::from(SeqNo(self.version.0 + 1)))?;
        loop {
            match watch.step()? {
                WatchStep::Batch(batch) => self.batches.push(Batch::of(&batch)),
                WatchStep::Passed => {}
                WatchStep::CaughtUp => return Ok(()),
            }
        }
    }
}

#[derive(Debug, Default)]
struct Inner {
    logs: Vec<ClusterLog>,
    /// A pending `next_step` call: the name of the awaited step, and where to send the number of the cluster that
    /// applies it.
    trap: Option<(&'static str, oneshot::Sender<usize>)>,
}

/// What all clusters have committed.
#[derive(Debug)]
pub struct Committed {
    inner: Mutex<Inner>,
    checker: Arc<InvariantChecker>,
}

impl Committed {
    /// Follows this many clusters, and reports violations to `checker`.
    pub fn new(clusters: usize, checker: Arc<InvariantChecker>) -> Self {
        let logs = (0..clusters).map(|_| ClusterLog::default()).collect();
        let inner = Mutex::new(Inner { logs, trap: None });
        Self { inner, checker }
    }

    /// Locks the logs, indexed by cluster. Drop the guard before any node runs again.
    pub fn logs(&self) -> MappedMutexGuard<'_, [ClusterLog]> {
        MutexGuard::map(self.inner.lock(), |inner| &mut inner.logs[..])
    }

    /// Returns a receiver for the number of the cluster that next applies a step of this name. It fires before
    /// simulated time advances.
    pub fn next_step(&self, name: &'static str) -> oneshot::Receiver<usize> {
        assert!(STEPS.iter().any(|step| step.1 == name), "no step {name}");
        let (sender, receiver) = oneshot::channel();
        self.inner.lock().trap = Some((name, sender));
        receiver
    }

    /// How often each step was applied.
    pub fn step_counts(&self) -> BTreeMap<&'static str, u64> {
        let (logs, mut counts) = (self.logs(), BTreeMap::new());
        let batches = logs.iter().flat_map(|log| &log.batches);
        for name in batches.filter_map(Batch::step_name) {
            *counts.entry(name).or_default() += 1;
        }
        counts
    }

    /// Records what a node has applied, if no other node of its cluster was that far.
    pub(crate) fn observe(&self, cluster: usize, node: &Node) {
        let (db, inner) = (node.db(), &mut *self.inner.lock());
        let log = &mut inner.logs[cluster];
        if db.last_seqno() <= log.version {
            return;
        }
        let known = log.batches.len();
        if let Err(error) = log.read_changefeed(&db) {
            let text = format!("cannot read the changefeed of cluster {cluster}: {error}");
            self.checker.violation(text);
        }
        log.version = db.last_seqno();
        let steps = log.batches[known..].iter().filter_map(Batch::step_name);
        let is_sprung = |(name, _): &mut (&str, _)| steps.into_iter().any(|step| step == *name);
        if let Some((_, sender)) = inner.trap.take_if(is_sprung) {
            // The receiver may have stopped waiting.
            let _ = sender.send(cluster);
        }
        let Some(state) = node.fence().last_state() else {
            return;
        };
        let namespaces = db.namespaces().into_iter();
        let of_users = namespaces.filter(|ns| NamespaceKind::of(ns.name()) == NamespaceKind::User);
        log.namespaces = of_users.map(|ns| (ns.name().to_owned(), ns.id())).collect();
        let namespaces = log.namespaces.iter();
        let owned = namespaces.map(|(name, id)| (name.clone(), state.ranges(*id).clone()));
        let owned: BTreeMap<_, _> = owned.collect();
        let is_changed = owned != log.owned;
        (log.owned, log.state) = (owned, Some(state));
        if is_changed && let Err(text) = check_owners(&inner.logs, false) {
            self.checker.violation(text);
        }
    }

    /// Checks that every key has exactly one owner.
    pub fn check_all_owned(&self) -> Result<(), String> {
        check_owners(&self.logs(), true)
    }
}

fn check_owners(logs: &[ClusterLog], must_cover: bool) -> Result<(), String> {
    for name in logs[0].owned.keys() {
        let ranges = logs.iter().filter_map(|log| log.owned.get(name));
        let checked = check_ranges(ranges, must_cover);
        checked.map_err(|text| format!("in the namespace {name}, {text}"))?;
    }
    Ok(())
}

/// Checks that the ranges of different shards are disjoint, and with `must_cover` that they hold all keys.
pub(crate) fn check_ranges<'a>(
    shards: impl Iterator<Item = &'a SpanMap<u64>>,
    must_cover: bool,
) -> Result<(), String> {
    let mut all = SpanMap::default();
    for (span, _) in shards.flat_map(SpanMap::spans) {
        if let Some((both, ())) = all.within(span).next() {
            return Err(format!("the keys {} have two owners", describe(&both)));
        }
        all.insert(span.clone(), ());
    }
    let mut gaps = SpanMap::of(Span::ALL, ());
    all.spans().iter().for_each(|(span, ())| gaps.remove(span));
    match gaps.spans().first().filter(|_| must_cover) {
        Some((gap, ())) => Err(format!("the keys {} have no owner", describe(gap))),
        None => Ok(()),
    }
}

fn describe(span: &Span) -> String {
    let end = span.end.as_deref().unwrap_or_default();
    format!("{}..{}", span.start.escape_ascii(), end.escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlaps_and_gaps_are_found() {
        let low = SpanMap::of(Span::new(b"", Some(b"m")), 0);
        let check = |start: &[u8], must_cover| {
            let high = SpanMap::of(Span::new(start, None), 0);
            check_ranges([&low, &high].into_iter(), must_cover).err()
        };
        assert_eq!((check(b"m", true), check(b"n", false)), (None, None));
        assert_eq!(check(b"k", false).unwrap(), "the keys k..m have two owners");
        assert_eq!(check(b"n", true).unwrap(), "the keys m..n have no owner");
    }
}
