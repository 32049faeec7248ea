//! Limits the retries that add load to a struggling server, over all calls of a client.

use std::time::Duration;

use tokio::time::Instant;

const MAX_TOKENS: f64 = 60.0;
const TOKENS_PER_SECOND: f64 = 10.0;
const TOKENS_PER_SUCCESS: f64 = 0.1;

/// A bucket with a token for each retry. Its balance is negative while retries wait for theirs.
#[derive(Debug)]
pub(super) struct Budget {
    balance: f64,
    filled_at: Instant,
}

impl Budget {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            balance: MAX_TOKENS,
            filled_at: now,
        }
    }

    pub(super) fn record_success(&mut self) {
        self.add(TOKENS_PER_SUCCESS);
    }

    /// Takes a token, and returns the wait until it may be used. Takes none if that is not within `time_left`.
    pub(super) fn take(&mut self, now: Instant, time_left: Duration) -> Option<Duration> {
        self.add((now - self.filled_at).as_secs_f64() * TOKENS_PER_SECOND);
        self.filled_at = now;
        let wait = Duration::from_secs_f64((1.0 - self.balance).max(0.0) / TOKENS_PER_SECOND);
        if wait >= time_left {
            return None;
        }
        self.balance -= 1.0;
        Some(wait)
    }

    fn add(&mut self, tokens: f64) {
        self.balance = MAX_TOKENS.min(self.balance + tokens);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn granted(budget: &mut Budget, now: Instant, within_ms: u64) -> usize {
        std::iter::from_fn(|| budget.take(now, Duration::from_millis(within_ms))).count()
    }

    #[test]
    fn retries_beyond_a_burst_are_paced_by_time_and_successes() {
        let start = Instant::now();
        let mut budget = Budget::new(start);
        assert_eq!(granted(&mut budget, start, 1), 60);
        for _ in 0..50 {
            budget.record_success();
        }
        assert_eq!(granted(&mut budget, start, 1), 5);
        assert_eq!(granted(&mut budget, start, 2_050), 20);
        assert_eq!(
            granted(&mut budget, start + Duration::from_secs(3_600), 1),
            60
        );
    }
}
