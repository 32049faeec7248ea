//! Limits a warning that any request can cause, so that an overload does not flood the log.

use std::time::Duration;

use parking_lot::Mutex;

const WINDOW: Duration = Duration::from_secs(10);
const LINES_PER_WINDOW: u32 = 100;

#[derive(Debug, Default)]
struct State {
    window_end: Duration,
    lines_left: u32,
    skipped: u64,
}

#[derive(Debug, Default)]
pub(crate) struct LogQuota(Mutex<State>);

impl LogQuota {
    /// If a line may be logged `now`, returns how many were skipped since the last one.
    pub(crate) fn take(&self, now: Duration) -> Option<u64> {
        let mut state = self.0.lock();
        if now >= state.window_end {
            state.window_end = now + WINDOW;
            state.lines_left = LINES_PER_WINDOW;
        }
        if state.lines_left == 0 {
            state.skipped += 1;
            return None;
        }
        state.lines_left -= 1;
        Some(std::mem::take(&mut state.skipped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_window_reports_the_skipped_lines_once() {
        let quota = LogQuota::default();
        let logged = (0..1_000).filter_map(|_| quota.take(Duration::ZERO));
        assert_eq!(Vec::from_iter(logged), [0; 100]);
        assert_eq!(quota.take(WINDOW), Some(900));
        assert_eq!(quota.take(WINDOW), Some(0));
    }
}
