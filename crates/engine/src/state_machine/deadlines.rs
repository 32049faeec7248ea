//! Tracks the periods of time in which stored values may still expire. Values expire by log time, which advances only
//! when an entry is appended. The log's owner appends entries for this only during these periods, so an idle cluster
//! writes nothing in between.
//!
//! **Invariant.** The expiry time (*deadline*) of every stored value lies in a period, or has passed. A period may
//! contain no deadline, because its value was overwritten or because periods were merged. Nothing is stored: after a
//! restart, the SSTables' expiry histograms and the replayed entries restore the periods.
//!
//! Periods are merged if values expire in more than 32 different seconds, or if an SSTable has eight such seconds at a
//! restart. Within a merged period, an idle leader may write an entry every 30 seconds, and every second for five
//! minutes after a `stale` read.

use crate::table::sstable::ExpiryHistogram;

/// The most periods that are kept. If there are more, the two with the smallest gap between them are merged.
const MAX_PERIODS: usize = 32;

/// Disjoint periods in ascending order: their first and last Unix millisecond.
#[derive(Debug, Default)]
pub(crate) struct Deadlines(Vec<(u64, u64)>);

impl Deadlines {
    /// Adds the deadline of a value. Its period extends to the end of the deadline's step in an expiry histogram,
    /// because only then does the compaction picker count the value as expired.
    pub(crate) fn add(&mut self, at_ms: u64) {
        self.add_period(at_ms, ExpiryHistogram::step_of(at_ms));
    }

    /// Adds the deadlines of an SSTable. A table from an old build has no histogram, so its values may expire at any
    /// time.
    pub(crate) fn add_table(&mut self, histogram: Option<&ExpiryHistogram>) {
        let Some(histogram) = histogram else {
            return self.add_period(0, u64::MAX);
        };
        for (first_ms, last_ms) in histogram.periods() {
            self.add_period(first_ms, last_ms);
        }
    }

    fn add_period(&mut self, mut first_ms: u64, mut last_ms: u64) {
        let periods = &mut self.0;
        let start = periods.partition_point(|period| period.1 < first_ms);
        let end = periods.partition_point(|period| period.0 <= last_ms);
        if start < end {
            first_ms = first_ms.min(periods[start].0);
            last_ms = last_ms.max(periods[end - 1].1);
            periods[start] = (first_ms, last_ms);
            periods.drain(start + 1..end);
            return;
        }
        periods.insert(start, (first_ms, last_ms));
        let gap_before = |at: &usize| periods[*at].0 - periods[at - 1].1;
        if periods.len() > MAX_PERIODS
            && let Some(at) = (1..periods.len()).min_by_key(gap_before)
        {
            periods[at - 1].1 = periods.remove(at).1;
        }
    }

    /// Forgets the periods that have ended by `now_ms`. Returns the start of the first remaining one, which may be
    /// before `now_ms`.
    pub(crate) fn next_after(&mut self, now_ms: u64) -> Option<u64> {
        let passed = self.0.partition_point(|period| period.1 <= now_ms);
        self.0.drain(..passed);
        self.0.first().map(|period| period.0)
    }
}

#[cfg(test)]
mod tests {
    use firn_io::rng::Rng;

    use super::*;

    #[test]
    fn no_deadline_is_missed_and_none_remains() {
        let mut rng = Rng::new(1);
        for count in [1, 5, 8, 9, 40, 500] {
            let mut times: Vec<_> = (0..count).map(|_| 1 + rng.below(1 << 22)).collect();
            let mut written = Deadlines::default();
            let mut histogram = ExpiryHistogram::default();
            for &at_ms in &times {
                written.add(at_ms);
                histogram.add(at_ms, 1);
            }
            let mut reopened = Deadlines::default();
            reopened.add_table(Some(&histogram.finish()));
            times.sort_unstable();
            for mut deadlines in [written, reopened] {
                assert!(deadlines.0.len() <= MAX_PERIODS);
                assert!(times[0] - deadlines.next_after(0).unwrap() < 1_024);
                for &at_ms in &times {
                    let next_ms = deadlines.next_after(at_ms - 1).unwrap();
                    assert!(next_ms <= at_ms);
                    assert!(count > 5 || at_ms - next_ms < 1_024);
                }
                assert_eq!(deadlines.next_after(1 << 23), None);
            }
        }
    }
}
