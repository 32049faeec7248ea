//! Detects a flood: so many large reads go unserved that merely receiving them starves the others.
//!
//! A client that gives up closes its connection, and opens another. That costs the server a third of a page of 1,000
//! entries, so at three times the capacity nothing else would run. A refusal keeps the connection, and is far cheaper.
//!
//! Only clients that close their connection or its sending half can start a flood. Refusals keep it going.

use std::time::Duration;

const WINDOW: Duration = Duration::from_secs(1);
/// For each CPU, so many unserved reads within one [`WINDOW`] are a flood.
const UNSERVED_PER_CPU: usize = 250;
/// A flood lasts so long after that. The next window must have time to reach the limit.
const DURATION: Duration = WINDOW.saturating_mul(2);

#[derive(Debug)]
pub(super) struct Flood {
    limit: usize,
    unserved: usize,
    window_end: Duration,
    until: Duration,
}

impl Flood {
    pub(super) fn new(cpus: usize) -> Self {
        Self {
            limit: UNSERVED_PER_CPU * cpus.max(1),
            unserved: 0,
            window_end: Duration::ZERO,
            until: Duration::ZERO,
        }
    }

    /// Counts a read that was abandoned or refused.
    pub(super) fn record_unserved(&mut self, now: Duration) {
        if now >= self.window_end {
            self.window_end = now + WINDOW;
            self.unserved = 0;
        }
        self.unserved += 1;
        if self.unserved >= self.limit {
            self.until = now + DURATION;
        }
    }

    pub(super) fn is_active(&self, now: Duration) -> bool {
        now < self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_lasts_only_while_many_reads_go_unserved() {
        let mut flood = Flood::new(2);
        let mut now = Duration::ZERO;
        for (per_second, is_flood) in [(400, false), (600, true), (400, false)] {
            let settled = now + 2 * DURATION;
            while now < settled + 10 * WINDOW {
                now += WINDOW / per_second;
                assert!(now < settled || flood.is_active(now) == is_flood, "{now:?}");
                flood.record_unserved(now);
            }
        }
    }
}
