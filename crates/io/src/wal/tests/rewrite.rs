//! Tests of rewriting unsynced data during recovery.

use std::collections::BTreeMap;

use super::*;

/// Extracts the `(begin, end)` ranges written to each segment from a trace.
fn writes_of(trace: &str) -> BTreeMap<u32, Vec<(u64, u64)>> {
    let mut writes = BTreeMap::<u32, Vec<_>>::new();
    for line in trace.lines() {
        let mut words = line.split(' ');
        let (Some("write"), Some(name)) = (words.next(), words.next()) else {
            continue;
        };
        let name = name.rsplit('/').next().unwrap();
        let Some(number) = name.strip_suffix(".wal") else {
            continue;
        };
        let numbers = words.map(|word| word.trim_start_matches('+').parse::<u64>().unwrap());
        let [begin, len] = numbers.collect::<Vec<_>>()[..] else {
            panic!("{line}")
        };
        let number = u32::from_str_radix(number, 16).unwrap();
        writes.entry(number).or_default().push((begin, begin + len));
    }
    writes
}

/// Recovery rewrites unsynced segments while it replays later ones, and never rewrites segments recorded as synced.
#[test]
fn unsynced_data_is_rewritten_during_replay() {
    // Segment size, record size, number of records, index of the record that is synced.
    let cases = [
        (0, 500, 60, None),
        (0, 500, 60, Some(35)),
        (0, 500, 60, Some(55)),
        (9 << 20, 1 << 20, 30, None),
        (9 << 20, 1 << 20, 30, Some(12)),
    ];
    for (segment_bytes, len, records, synced) in cases {
        let fs = mem();
        let w = fixture(fs.clone(), 1);
        let mut options = LogOptions {
            sync_filled: false,
            ..small(false)
        };
        if segment_bytes > 0 {
            options.segment_bytes = segment_bytes;
        }
        let (log, _) = open(&w.env, options.clone()).unwrap();
        let mut recorded_sync = Lsn::ZERO;
        let mut ends = BTreeMap::new();
        for i in 0..records {
            let end = log.append(1, &[&vec![i as u8; len]]).unwrap();
            if synced == Some(i) {
                log.sync_to(end).unwrap();
                recorded_sync = end;
            }
            ends.insert(end.segment(), u64::from(end.offset()));
        }
        assert!(ends.len() > 3, "{ends:?}");
        let last = *ends.last_key_value().unwrap().0;
        let after_kill = fs.fork();
        drop(log);
        let trace = TraceFs::new(Arc::new(after_kill.clone()), DIR, Detail::Full);
        let w = fixture(trace.clone(), 2);
        let mut early = None;
        let replayed = Log::replay(w.env, Path::new(DIR), options, |record| {
            if record.start.segment() == last && early.is_none() {
                early = Some(trace.take());
            }
            Ok::<_, Error>(())
        })
        .unwrap();
        let mut trace_of_replay = early.unwrap();
        assert!(!trace_of_replay.contains("sync"), "{trace_of_replay}");
        let early = writes_of(&trace_of_replay);
        assert!(
            early
                .keys()
                .all(|&number| number >= recorded_sync.segment())
        );
        // All unsynced segments are rewritten early, except for a few at the start and the end.
        let unsynced = ends.range(recorded_sync.segment() + 1..).count();
        assert!(early.len() + 4 >= unsynced, "{early:?} of {ends:?}");
        assert!(!early.is_empty() || synced.is_some());
        drop(replayed.open().unwrap());
        // Every unsynced byte is rewritten, so durability does not depend on the kernel's dirty-page state.
        trace_of_replay.push_str(&trace.take());
        let written = writes_of(&trace_of_replay);
        for (number, &end) in ends.range(recorded_sync.segment()..) {
            let mut at = if *number == recorded_sync.segment() {
                u64::from(recorded_sync.offset())
            } else {
                SEGMENT_HEADER_BYTES
            };
            let mut ranges = written[number].clone();
            ranges.sort_unstable();
            for (begin, until) in ranges {
                if begin <= at {
                    at = at.max(until);
                }
            }
            assert!(at >= end, "{number}: {written:?}, {ends:?}");
        }
        let after_power_loss = after_kill.crash(1, CrashMode::DropUnsynced);
        assert_eq!(read(&after_power_loss).unwrap().len(), records as usize);
    }
}
