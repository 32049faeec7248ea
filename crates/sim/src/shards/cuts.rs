//! Checks the *cuts* that a point-in-time restore would choose: one version per shard, which together must form a
//! consistent state. The cuts are taken at random times, from changefeeds that end at different points.
//!
//! Each shard's log is replayed up to its cut. Unfinished range moves (pieces) and prepared transactions (intents) are
//! then resolved as the restored shards would resolve them. Every key must have one owner, and the accounts must add
//! up.

use std::collections::BTreeMap;
use std::convert::Infallible;

use firn_common::wire::Wire;
use firn_common::{Span, SpanMap};
use firn_engine::SeqNo;
use firn_engine::key::NamespaceId;
use firn_io::rng::Rng;
use firn_replica::shard::cut::{Log, LogRecord, cut};
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{Intent, PieceState, Record, ShardId, rows};

use crate::shards::accounts;
use crate::shards::committed::{Batch, ClusterLog, Committed, Effect, check_ranges};
use crate::shards::requests::decode;

type Table<'a> = BTreeMap<&'a [u8], &'a [u8]>;
/// How many cuts were checked, and how many of them had an unfinished move or transaction to resolve.
pub type CutCounts = BTreeMap<&'static str, u64>;

/// One shard at its cut.
struct Restored<'a> {
    /// Its ID of the accounts' namespace.
    namespace: Option<NamespaceId>,
    rows: Table<'a>,
    strings: Table<'a>,
}

impl<'a> Restored<'a> {
    fn replay(log: &'a ClusterLog, version: SeqNo, namespace: &str) -> Self {
        let (mut rows, mut strings) = (Table::new(), Table::new());
        let batches = log.batches.iter().take_while(|batch| batch.last <= version);
        for (name, effect) in batches.flat_map(|batch| &batch.effects) {
            let table = match name.as_str() {
                rows::NAMESPACE => &mut rows,
                name if name == namespace => &mut strings,
                _ => continue,
            };
            match effect {
                Effect::Put(key, value) => drop(table.insert(key, value)),
                Effect::Delete(span) => table.retain(|key, _| !span.contains(key)),
            }
        }
        Self {
            namespace: log.namespaces.get(namespace).copied(),
            rows,
            strings,
        }
    }

    fn row<T: Wire>(&self, key: &str) -> Option<T> {
        let value = self.rows.get(key.as_bytes())?;
        Some(rows::decode(value).expect("a valid row"))
    }

    fn intents(&self) -> impl Iterator<Item = Intent> {
        let intents = self
            .rows
            .iter()
            .filter(|(key, _)| key.starts_with(b"intent/"));
        intents.map(|(_, value)| rows::decode(value).expect("a valid intent"))
    }
}

/// Checks the shards of one cut.
fn check_restored(
    shards: &BTreeMap<ShardId, Restored<'_>>,
    counts: &mut CutCounts,
) -> Result<(), String> {
    let mut count = |what| *counts.entry(what).or_default() += 1;
    let (mut all_ranges, mut balances) = (Vec::new(), Vec::new());
    for (&number, shard) in shards {
        let Some(namespace) = shard.namespace else {
            continue;
        };
        let mut ranges = shard
            .row(&rows::ranges(namespace))
            .unwrap_or_else(|| match number {
                CATALOG_SHARD => SpanMap::of(Span::ALL, 0),
                _ => SpanMap::default(),
            });
        let incoming = shard
            .row::<PieceState>(rows::INCOMING)
            .map(|state| state.piece);
        if let Some(piece) = incoming.filter(|piece| piece.namespace == namespace) {
            count("pieces in cuts");
            let outgoing = shards[&piece.peer].row::<PieceState>(rows::OUTGOING);
            if outgoing.is_some_and(|out| out.piece.id == piece.id && out.is_released) {
                ranges.insert(piece.span, piece.epoch);
            }
        }
        let mut own = BTreeMap::new();
        for key in accounts::keys()
            .into_iter()
            .filter(|key| ranges.get(key).is_some())
        {
            own.extend(
                shard
                    .strings
                    .get(&key[..])
                    .map(|value| (key, decode(value))),
            );
        }
        for intent in shard.intents() {
            count("intents in cuts");
            let record = shards[&intent.txn.home].row::<Record>(&rows::record(intent.txn.id));
            let is_committed = record.is_some_and(|record| record.is_committed);
            for op in intent
                .operations()
                .filter(|op| is_committed && op.namespace == namespace)
            {
                if let Some(balance) = own.get_mut(op.key) {
                    *balance = decode(op.value);
                }
            }
        }
        balances.extend(own.into_values());
        all_ranges.push(ranges);
    }
    count("cuts");
    check_ranges(all_ranges.iter(), true)?;
    accounts::check_sum(&balances)
}

fn record_of(batch: &Batch) -> Result<LogRecord, Infallible> {
    let causes = batch.step.as_ref().map(|step| step.causes.clone());
    Ok(LogRecord {
        version: batch.last,
        time_ms: batch.time_ms,
        causes: causes.unwrap_or_default(),
    })
}

/// Checks `count` random cuts of a store whose accounts are in `namespace`.
pub fn check(
    committed: &Committed,
    namespace: &str,
    count: u64,
    rng: &mut Rng,
) -> Result<CutCounts, String> {
    let (logs, mut counts) = (committed.logs(), CutCounts::new());
    let logs: BTreeMap<ShardId, &ClusterLog> = logs
        .iter()
        .filter_map(|log| Some((log.shard()?, log)))
        .collect();
    let first = &logs[&CATALOG_SHARD].batches;
    let enabled = first
        .iter()
        .find(|batch| batch.step.is_some())
        .expect("sharding is enabled");
    let batches = logs.values().flat_map(|log| &log.batches);
    let steps = batches.filter(|batch| batch.step.is_some());
    let times: Vec<u64> = steps
        .map(|batch| batch.time_ms.max(enabled.time_ms))
        .collect();
    for _ in 0..count {
        let mut any_time = || {
            if rng.one_in(3) {
                times[rng.index(times.len())]
            } else {
                u64::MAX
            }
        };
        let at_ms = any_time();
        let ends: BTreeMap<ShardId, u64> = logs.keys().map(|shard| (*shard, any_time())).collect();
        let saved = logs.iter().map(|(shard, log)| {
            let end_ms = ends[shard];
            let batches = log
                .batches
                .iter()
                .take_while(move |batch| batch.time_ms <= end_ms);
            let (start, records) = (SeqNo::ZERO, batches.map(record_of));
            (*shard, Log { start, records })
        });
        let Ok(points) = cut(saved.collect(), at_ms);
        let versions: BTreeMap<_, _> = points
            .iter()
            .map(|(shard, at)| (*shard, at.version))
            .collect();
        let restored = versions
            .iter()
            .map(|(shard, version)| (*shard, Restored::replay(logs[shard], *version, namespace)));
        let checked = check_restored(&restored.collect(), &mut counts);
        checked.map_err(|text| format!("in the restored cut {versions:?}, {text}"))?;
    }
    Ok(counts)
}
