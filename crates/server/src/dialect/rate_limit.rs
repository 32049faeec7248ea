//! Fixed-window, per-connection rate limiter of the `kv-json` dialect.
//!
//! The algorithm is part of the dialect's contract, so it is separate from the server's rate limiter. Clients expect
//! the eleventh request within five seconds to be rejected, and the first one after the window to pass. A token bucket
//! would admit requests in between. A window starts with the connection's first request.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The limit. A `requests` of 0 disables it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rate {
    pub(crate) requests: u64,
    pub(crate) window: Duration,
}

/// One connection's usage of the current window.
#[derive(Debug, Default)]
pub(crate) struct WindowCounter(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    begin: Option<Duration>,
    count: u64,
}

impl WindowCounter {
    /// Counts a request at `now`. Returns `false` if it exceeds the limit.
    pub(crate) fn take(&self, rate: Rate, now: Duration) -> bool {
        if rate.requests == 0 {
            return true;
        }
        // A panic cannot leave the counters inconsistent.
        let mut window = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let over = |begin: Duration| now.saturating_sub(begin) >= rate.window;
        if window.begin.is_none_or(over) {
            *window = Window {
                begin: Some(now),
                count: 0,
            };
        }
        window.count = window.count.saturating_add(1);
        window.count <= rate.requests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_resets_with_each_window() {
        let rate = Rate {
            requests: 2,
            window: Duration::from_secs(5),
        };
        let at = Duration::from_millis;
        let used = WindowCounter::default();
        assert!(used.take(rate, at(1_000)) && used.take(rate, at(2_000)));
        assert!(!used.take(rate, at(2_000)) && !used.take(rate, at(5_999)));
        assert!(used.take(rate, at(6_000)) && used.take(rate, at(6_000)));
        assert!(!used.take(rate, at(6_000)));
        assert!(WindowCounter::default().take(rate, at(6_000)));
        let off = Rate {
            requests: 0,
            ..rate
        };
        assert!((0..100).all(|_| used.take(off, at(6_000))));
    }
}
