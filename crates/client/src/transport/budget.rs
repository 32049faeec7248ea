//! Limits the retries that add load to a struggling server, over all calls of a client.
//!
//! Those are the retries after overload, silence, `deadline_exceeded` or a gateway's refusal. A client can make a burst
//! of 60. After that, it makes ten per second, plus one for every ten successful calls.

use std::time::Duration;

use tokio::time::Instant;

const MAX_TOKENS: f64 = 60.0;
const TOKENS_PER_SECOND: f64 = 10.0;
const TOKENS_PER_SUCCESS: f64 = 0.1;

/// A token bucket, from which each such retry takes one token. The balance is negative while retries wait for tokens
/// that have not been refilled yet.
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

    /// Refills the bucket, and returns how long a retry must wait until a token is available.
    pub(super) fn wait_for_token(&mut self, now: Instant) -> Duration {
        self.add((now - self.filled_at).as_secs_f64() * TOKENS_PER_SECOND);
        self.filled_at = now;
        Duration::from_secs_f64((1.0 - self.balance).max(0.0) / TOKENS_PER_SECOND)
    }

    pub(super) fn take_token(&mut self) {
        self.balance -= 1.0;
    }

    fn add(&mut self, tokens: f64) {
        self.balance = MAX_TOKENS.min(self.balance + tokens);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn granted(budget: &mut Budget, now: Instant, within_ms: u64) -> usize {
        let mut count = 0;
        while budget.wait_for_token(now) < Duration::from_millis(within_ms) {
            budget.take_token();
            count += 1;
        }
        count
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
