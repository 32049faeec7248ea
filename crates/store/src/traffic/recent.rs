//! Counts that forget: one set for the current minute, and one for the minute before it (*tumbling windows*).

use std::time::Duration;

const WINDOW_SECONDS: u64 = 60;

/// The counts of the last one to two minutes.
#[derive(Debug, Default)]
pub(super) struct Recent<T> {
    /// The number of the current minute, on the monotonic clock.
    window: u64,
    current: T,
    previous: T,
}

impl<T: Default> Recent<T> {
    /// The counts to add to at the monotonic time `now`.
    #[inline]
    pub(super) fn current(&mut self, now: Duration) -> &mut T {
        let window = now.as_secs() / WINDOW_SECONDS;
        if window > self.window {
            let ended = std::mem::take(&mut self.current);
            let is_adjacent = window == self.window + 1;
            self.previous = if is_adjacent { ended } else { T::default() };
            self.window = window;
        }
        &mut self.current
    }

    /// All counts that are not forgotten at `now`.
    pub(super) fn both(&mut self, now: Duration) -> [&T; 2] {
        self.current(now);
        [&self.previous, &self.current]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_lasts_until_the_end_of_the_next_minute() {
        let at = Duration::from_secs;
        let mut recent = Recent::<u64>::default();
        *recent.current(at(59)) += 1;
        *recent.current(at(60)) += 10;
        assert_eq!(recent.both(at(119)), [&1, &10]);
        assert_eq!(recent.both(at(120)), [&10, &0]);
        *recent.current(at(120)) += 100;
        assert_eq!(recent.both(at(240)), [&0, &0]);
    }
}
