//! Converts between the wall clock and a store's time that is ahead of it.
//!
//! A store's time decides expiry, and never goes back: that would revive keys. So when a wall clock that was ahead is
//! corrected, the store keeps a *lead*. It then runs slower until the wall clock has caught up, as NTP *slews* a clock.
//!
//! Clients know only the wall clock. An absolute time is therefore converted wherever it enters or leaves the store,
//! by the lead that will be left at that time. For example, at 12:00 the store's time is 14:00. A key shall expire at
//! 12:32. By then the store will have lost a minute, so the key is stored with 14:31, and reported with 12:32.
//!
//! A store that is behind the wall clock converts nothing, because the wall clock may be the one that is wrong.
//!
//! A clock that has just gone back may be wrong too, as on a machine that boots in 1970. So for the first
//! [`JUMP_CONFIRMATION`], a time that is far nearer to the store's time than to the wall clock is not converted. Any
//! other is, because a key should rather live too long than be lost.

use std::time::Duration;

/// How long a jump of the wall clock must persist before it is trusted.
pub const JUMP_CONFIRMATION: Duration = Duration::from_secs(60);
/// A store's time differs from elapsed time by at most one part in this many.
pub const SLEW_DIVISOR: u64 = 32;
/// Clocks that differ by at most this many milliseconds count as equal, so that times usually pass unchanged.
pub const TOLERANCE_MS: u64 = 500;

/// How far a store's time is ahead of the wall clock, at one instant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lead {
    /// The store's time at that instant, in Unix milliseconds.
    now_ms: u64,
    ms: u64,
    /// Whether the wall clock has gone back within the last [`JUMP_CONFIRMATION`].
    is_new: bool,
}

impl Lead {
    /// The lead of a store whose time is `now_ms`, and `ahead_ms` ahead of the wall clock.
    #[inline]
    pub fn new(now_ms: u64, ahead_ms: u64) -> Self {
        let ms = if ahead_ms > TOLERANCE_MS { ahead_ms } else { 0 };
        Self {
            now_ms,
            ms,
            is_new: false,
        }
    }

    /// The same lead, if the wall clock has last gone back `age` ago.
    #[inline]
    #[must_use]
    pub fn aged(self, age: Duration) -> Self {
        let is_new = self.ms > 0 && age < JUMP_CONFIRMATION;
        Self { is_new, ..self }
    }

    /// The same lead, at the store's time `now_ms`.
    #[inline]
    #[must_use]
    pub fn at(self, now_ms: u64) -> Self {
        Self { now_ms, ..self }
    }

    /// The lead in milliseconds. Zero if it is within [`TOLERANCE_MS`].
    #[inline]
    pub fn ms(self) -> u64 {
        self.ms
    }

    /// The store's time when the wall clock shows `wall_ms`.
    #[inline]
    pub fn to_store(self, wall_ms: u64) -> u64 {
        let near_store = self.now_ms..self.now_ms.saturating_add(self.ms / SLEW_DIVISOR);
        if self.is_new && near_store.contains(&wall_ms) {
            return wall_ms;
        }
        let unslewed_ms = wall_ms.saturating_add(self.ms);
        let slewed_ms = unslewed_ms.saturating_sub(self.now_ms) / SLEW_DIVISOR;
        wall_ms.saturating_add(self.ms.saturating_sub(slewed_ms))
    }

    /// What the wall clock shows at the store's time `store_ms`.
    #[inline]
    pub fn to_wall(self, store_ms: u64) -> u64 {
        let slewed_ms = store_ms.saturating_sub(self.now_ms) / (SLEW_DIVISOR - 1);
        store_ms.saturating_sub(self.ms.saturating_sub(slewed_ms))
    }

    /// Converts the expiry time of an entry that goes to a client.
    #[inline]
    pub fn show(self, expires_at_ms: Option<u64>) -> Option<u64> {
        expires_at_ms.map(|store_ms| self.to_wall(store_ms))
    }

    /// Whether the wall clock was set since `earlier`, so that the two convert a time differently.
    pub fn has_jumped_since(self, earlier: Self) -> bool {
        let difference_ms = earlier
            .to_wall(self.now_ms)
            .abs_diff(self.to_wall(self.now_ms));
        // A lead that falls within the tolerance vanishes at once. That is no jump of the wall clock.
        difference_ms > 2 * TOLERANCE_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: u64 = 60_000;
    const HOUR_MS: u64 = 60 * MINUTE_MS;
    const NOON_MS: u64 = 1_800_000_000_000;

    /// The lead of a store that was two hours ahead at noon, `minutes` later.
    fn lead_after(minutes: u64) -> Lead {
        let passed_ms = minutes * MINUTE_MS;
        let ahead_ms = (2 * HOUR_MS).saturating_sub(passed_ms / SLEW_DIVISOR);
        Lead::new(NOON_MS + passed_ms + ahead_ms, ahead_ms)
    }

    #[test]
    fn a_time_is_shifted_by_the_lead_that_is_left_then() {
        let lead = lead_after(0);
        for (wall_ms, shift_ms) in [
            (NOON_MS - HOUR_MS, 2 * HOUR_MS),
            (NOON_MS, 2 * HOUR_MS),
            (NOON_MS + 32 * MINUTE_MS, 2 * HOUR_MS - MINUTE_MS),
            (NOON_MS + 64 * HOUR_MS, 0),
            (u64::MAX, 0),
        ] {
            assert_eq!(lead.to_store(wall_ms), wall_ms + shift_ms);
            assert_eq!(lead.to_wall(wall_ms + shift_ms), wall_ms);
        }
    }

    #[test]
    fn a_time_is_reported_as_it_was_given_while_the_lead_shrinks() {
        for wall_ms in (0..100).map(|n| NOON_MS + HOUR_MS + n * 3_000_001) {
            let stored_ms = lead_after(0).to_store(wall_ms);
            for minutes in [0, 1, 32, 59] {
                let reported_ms = lead_after(minutes).to_wall(stored_ms);
                assert!(reported_ms.abs_diff(wall_ms) <= 1, "{wall_ms} {minutes}");
            }
        }
    }

    #[test]
    fn a_new_lead_leaves_a_time_that_goes_by_the_earlier_clock() {
        let soon_ms = NOON_MS + 2 * HOUR_MS + MINUTE_MS;
        let new = lead_after(0).aged(Duration::ZERO);
        assert_eq!(new.to_store(soon_ms), soon_ms);
        assert!(new.aged(JUMP_CONFIRMATION).to_store(soon_ms) > soon_ms + HOUR_MS);
        for wall_ms in [NOON_MS + MINUTE_MS, NOON_MS + 3 * HOUR_MS] {
            assert_eq!(new.to_store(wall_ms), lead_after(0).to_store(wall_ms));
        }
    }

    #[test]
    fn a_small_lead_changes_no_time() {
        let lead = Lead::new(NOON_MS, TOLERANCE_MS);
        assert_eq!(lead.to_store(NOON_MS + 7), NOON_MS + 7);
        assert_eq!(lead.to_wall(NOON_MS + 7), NOON_MS + 7);
    }

    #[test]
    fn slewing_is_no_jump() {
        let none = Lead::new(NOON_MS + 2 * HOUR_MS, 0);
        assert!(lead_after(0).has_jumped_since(none));
        assert!(none.has_jumped_since(lead_after(0)));
        for minutes in [1, 600, 64 * 60, 100 * 60] {
            assert!(!lead_after(minutes).has_jumped_since(lead_after(0)));
        }
    }
}
