//! The choice of a cut, against its definition, on random histories.

use std::collections::BTreeMap;
use std::convert::Infallible;

use firn_engine::SeqNo;
use firn_io::rng::Rng;
use firn_replica::shard::cut::{Log, LogRecord, cut};
use firn_replica::shard::{Causes, ShardId};

type History = BTreeMap<ShardId, Vec<LogRecord>>;

fn last_version(log: &[LogRecord]) -> SeqNo {
    log.last().map_or(SeqNo::ZERO, |record| record.version)
}

/// Logs with different clocks, whose steps depend on earlier writes. Some logs have lost their ends, or are missing.
fn history(rng: &mut Rng) -> History {
    let count = 2 + rng.below(3);
    let skews: Vec<_> = (0..count).map(|_| rng.below(30)).collect();
    let mut logs: History = (0..count).map(|shard| (shard as u16, Vec::new())).collect();
    for now in 0..120 {
        let (shard, mut causes) = (rng.below(count), Causes::new());
        for (&other, log) in &logs {
            if rng.below(5) == 0 {
                let seen = log.len().saturating_sub(rng.below(4) as usize);
                causes.insert(other, last_version(&log[..seen]));
            }
        }
        let log = logs.get_mut(&(shard as u16)).unwrap();
        log.push(LogRecord {
            version: SeqNo(last_version(log).0 + 1 + rng.below(5)),
            time_ms: now + skews[shard as usize],
            causes,
        });
    }
    for log in logs.values_mut() {
        log.truncate(rng.below(3 * log.len() as u64 + 1) as usize);
    }
    logs.retain(|_, _| rng.below(10) > 0);
    logs
}

/// Cuts by time, and then moves the cut before each step with a cause outside it.
fn by_definition(mut logs: History, at_ms: u64) -> History {
    for log in logs.values_mut() {
        log.retain(|record| record.time_ms <= at_ms);
    }
    loop {
        let is_outside = |(shard, cause): (&ShardId, &SeqNo)| {
            logs.get(shard)
                .is_some_and(|log| last_version(log) < *cause)
        };
        let found = logs.iter().find_map(|(&shard, log)| {
            let at = log.iter().position(|r| r.causes.iter().any(is_outside))?;
            Some((shard, at))
        });
        let Some((shard, at)) = found else {
            return logs;
        };
        logs.get_mut(&shard).unwrap().truncate(at);
    }
}

#[test]
fn the_cut_is_the_largest_consistent_one() {
    let mut held_back = 0;
    for seed in 0..2_000 {
        let rng = &mut Rng::new(seed);
        let (history, at_ms) = (history(rng), rng.below(170));
        let logs = history.iter().map(|(&shard, log)| {
            let records = log.iter().cloned().map(Ok::<_, Infallible>);
            let start = SeqNo::ZERO;
            (shard, Log { start, records })
        });
        let Ok(points) = cut(logs.collect(), at_ms);
        let expected = by_definition(history.clone(), at_ms);
        assert!(points.keys().eq(expected.keys()), "seed {seed}");
        for (shard, log) in expected {
            let next = history[&shard].get(log.len());
            assert_eq!(points[&shard].version, last_version(&log), "seed {seed}");
            assert_eq!(points[&shard].next.as_ref(), next, "seed {seed}");
            held_back += u32::from(next.is_some_and(|next| next.time_ms <= at_ms));
        }
    }
    assert!(held_back > 1_000, "{held_back}");
}
