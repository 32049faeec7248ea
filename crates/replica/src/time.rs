//! Cluster time, which determines when values expire. The leader stamps each entry with it, and every node's state
//! machine uses the time of the last applied entry. While a transaction holds expiry back, the stamps stand still, and
//! TTLs still count from cluster time.
//!
//! Wall clocks can be wrong or be reset, so cluster time does not use any of them directly. It advances with elapsed
//! time, across leader changes:
//!
//! * The leader advances it with a monotonic clock that includes suspend time, and sends it to the other nodes
//!   periodically. A new leader continues from the last value that it received.
//! * It *slews* toward the median wall clock of a quorum, running faster or slower by at most one part in
//!   [`SLEW_DIVISOR`]. No change to the wall clocks can stretch or shorten a TTL by more than that fraction. While no
//!   value has an expiry, it steps forward at once if the wall clocks are at least a day ahead.
//! * If no node knows the time, because all were stopped, it restarts from the median wall clock of a quorum minus the
//!   saved offset (see [`crate::clock_offset`]), but never before the last entry's time. If a clock that was ahead left
//!   entries with future times, cluster time continues from those.
//!
//! While cluster time is ahead of the wall clocks, it has a [lead](firn_io::lead). The leader measures the lead against
//! the median, and the other nodes learn it from the leader. So one wrong clock shifts no absolute expiry time.

use std::sync::Arc;
use std::time::Duration;

use firn_io::clock::Clock;
use firn_io::lead::{Lead, SLEW_DIVISOR, TOLERANCE_MS};
use parking_lot::Mutex;

/// A Unix timestamp or a duration, in microseconds.
type Micros = i64;

/// One day. A gap this large means that the wall clocks were not yet set when cluster time started.
const STEP_THRESHOLD: Micros = 24 * 3_600_000_000;

fn micros(duration: Duration) -> Micros {
    Micros::try_from(duration.as_micros()).unwrap_or(Micros::MAX)
}

fn from_ms(ms: u64) -> Micros {
    Micros::try_from(ms).map_or(Micros::MAX, |ms| ms.saturating_mul(1000))
}

fn to_ms(time: Micros) -> u64 {
    u64::try_from(time / 1000).unwrap_or(0)
}

fn lead_over(time: Micros, wall: Micros) -> Lead {
    Lead::new(to_ms(time), to_ms(time).saturating_sub(to_ms(wall)))
}

/// One node's response to a time request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockSample {
    /// The node's wall clock minus the local [`Clock::since_boot`].
    wall: Micros,
    /// The cluster time that the node reported, and the local [`Clock::since_boot`] when the response arrived.
    cluster_time: Option<(Micros, Micros)>,
}

#[derive(Debug, Default)]
struct State {
    /// Cluster time at the instant `at`. `None` if unknown.
    time: Option<Micros>,
    /// The reference instant, by [`Clock::since_boot`].
    at: Micros,
    /// How far the wall clocks were ahead of cluster time at `at`: the amount left to slew.
    gap: Micros,
    /// The latest time received from a leader.
    last_received_ms: u64,
    /// The median wall clock minus [`Clock::since_boot`]. `None` until it is measured, or heard from a leader.
    median_wall: Option<Micros>,
    /// When the median was first known or last went back, by [`Clock::since_boot`].
    set_back_at: Micros,
}

impl State {
    fn set_median_wall(&mut self, wall: Micros, at: Micros) {
        let before = self.median_wall.replace(wall);
        if before.is_none_or(|before| before.saturating_sub(wall) > from_ms(TOLERANCE_MS)) {
            self.set_back_at = at;
        }
    }

    fn now(&self, at: Micros) -> Option<Micros> {
        let passed = at.saturating_sub(self.at).max(0);
        let max_step = passed / SLEW_DIVISOR.cast_signed();
        let correction = self.gap.clamp(-max_step, max_step);
        Some(self.time?.saturating_add(passed).saturating_add(correction))
    }

    fn set(&mut self, time: Micros, at: Micros) {
        (self.time, self.at, self.gap) = (Some(time), at, 0);
    }
}

/// This node's estimate of cluster time.
#[derive(Debug)]
pub(crate) struct ClusterTime {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

impl ClusterTime {
    /// Creates a clock whose time is not known yet.
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            state: Mutex::default(),
        }
    }

    fn at(&self) -> Micros {
        micros(self.clock.since_boot())
    }

    /// Cluster time in Unix milliseconds, if known.
    pub(crate) fn now_ms(&self) -> Option<u64> {
        Some(self.now_micros()? / 1000)
    }

    /// Like [`ClusterTime::now_ms`], in microseconds.
    pub(crate) fn now_micros(&self) -> Option<u64> {
        u64::try_from(self.state.lock().now(self.at())?).ok()
    }

    /// This node's wall clock, in Unix milliseconds.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.clock.unix_ms()
    }

    /// The lead of cluster time, which is at least `min_ms`. A node that has just started compares with its own clock.
    pub(crate) fn lead(&self, min_ms: u64) -> Lead {
        let at = self.at();
        let state = self.state.lock();
        let now = state.now(at).unwrap_or(0).max(from_ms(min_ms));
        let Some(wall) = state.median_wall else {
            return lead_over(now, from_ms(self.wall_ms())).aged(Duration::ZERO);
        };
        let age = Duration::from_millis(to_ms(at.saturating_sub(state.set_back_at)));
        lead_over(now, wall.saturating_add(at)).aged(age)
    }

    /// Whether cluster time is ahead of the median of these wall clocks.
    pub(crate) fn is_ahead_of(&self, samples: &[ClockSample]) -> bool {
        let at = self.at();
        let now = self.state.lock().now(at).unwrap_or(0);
        let wall = median(samples, now.saturating_sub(at));
        wall.is_some_and(|wall| lead_over(now, wall.saturating_add(at)).ms() > 0)
    }

    /// Adopts the time that a leader sent, and with `wall_ms` the median wall clock at that time. Ignores older values,
    /// since the network may redeliver a message much later.
    pub(crate) fn sync_from_leader(&self, time_ms: u64, wall_ms: Option<u64>) {
        let at = self.at();
        let mut state = self.state.lock();
        if let Some(wall_ms) = wall_ms {
            state.set_median_wall(from_ms(wall_ms).saturating_sub(at), at);
        }
        if time_ms <= state.last_received_ms {
            return;
        }
        let time = from_ms(time_ms);
        state.last_received_ms = time_ms;
        state.set(time, at);
        // Slew as the leader does, so that all nodes convert a time alike.
        if let Some(wall) = state.median_wall {
            state.gap = -from_ms(lead_over(time, wall.saturating_add(at)).ms());
        }
    }

    /// Builds a sample from a response that has just arrived.
    pub(crate) fn sample(&self, wall_ms: u64, time_ms: Option<u64>) -> ClockSample {
        let at = self.at();
        ClockSample {
            wall: from_ms(wall_ms).saturating_sub(at),
            cluster_time: time_ms.map(|time| (from_ms(time), at)),
        }
    }

    /// Initializes cluster time from the samples of a quorum: the latest cluster time that any node reports, or else
    /// the median wall clock.
    pub(crate) fn initialize(&self, samples: &[ClockSample]) {
        let at = self.at();
        let reported = samples.iter().filter_map(|sample| sample.cluster_time);
        let reported =
            reported.map(|(time, received_at)| time.saturating_add(at.saturating_sub(received_at)));
        let begin = reported.max().or_else(|| {
            // With an even number of samples, take the lower median, so that no value expires early.
            median(samples, Micros::MIN).map(|wall| wall.saturating_add(at))
        });
        if let Some(begin) = begin {
            let mut state = self.state.lock();
            state.set(begin, at);
            if let Some(wall) = median(samples, Micros::MAX) {
                state.set_median_wall(wall, at);
            }
        }
    }

    /// Advances cluster time to `time_ms` (Unix milliseconds) if it is known and behind.
    pub(crate) fn advance_to(&self, time_ms: u64) {
        let at = self.at();
        let mut state = self.state.lock();
        let min_time = from_ms(time_ms);
        if state.now(at).is_some_and(|now| now < min_time) {
            state.set(min_time, at);
        }
    }

    /// Starts slewing toward the median wall clock of `samples`, which must come from a quorum. If nothing can expire
    /// and the wall clocks are at least a day ahead, steps there at once: machines without a real-time clock learn the
    /// time only some while after boot.
    pub(crate) fn slew_toward(&self, samples: &[ClockSample], may_expire: bool) {
        let at = self.at();
        let mut state = self.state.lock();
        let Some(now) = state.now(at) else { return };
        let ahead = now.saturating_sub(at);
        if let Some(wall) = median(samples, ahead) {
            state.set_median_wall(wall, at);
            let gap = wall.saturating_sub(ahead);
            if gap >= STEP_THRESHOLD && !may_expire {
                state.set(now.saturating_add(gap), at);
                return;
            }
            state.set(now, at);
            state.gap = gap;
        }
    }
}

/// The median wall clock of `samples`. With an even number of samples, returns the value between the two middle ones
/// that is closest to `wanted`.
fn median(samples: &[ClockSample], wanted: Micros) -> Option<Micros> {
    let mut walls: Vec<Micros> = samples.iter().map(|sample| sample.wall).collect();
    walls.sort_unstable();
    let low = *walls.get(walls.len().checked_sub(1)? / 2)?;
    let high = *walls.get(walls.len() / 2)?;
    Some(wanted.clamp(low, high))
}

#[cfg(test)]
mod tests {
    use firn_io::clock::ManualClock;

    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    /// The correct time at the start of each test.
    const BEGIN_MS: u64 = 1_700_000_000_000;

    fn new() -> (Arc<ManualClock>, ClusterTime) {
        let clock = Arc::new(ManualClock::new(BEGIN_MS));
        let time = ClusterTime::new(clock.clone());
        (clock, time)
    }

    fn pass(clock: &ManualClock, ms: u64) {
        clock.advance(Duration::from_millis(ms));
    }

    /// Samples from nodes whose wall clocks are ahead by `ahead_ms`.
    fn walls(time: &ClusterTime, clock: &ManualClock, ahead_ms: &[i64]) -> Vec<ClockSample> {
        let right = BEGIN_MS + clock.monotonic().as_millis() as u64;
        let ahead = ahead_ms.iter();
        ahead
            .map(|&ahead| time.sample(right.saturating_add_signed(ahead), None))
            .collect()
    }

    #[test]
    fn cluster_time_starts_at_the_median_clock_and_not_before_the_last_entry() {
        let hour = HOUR_MS as i64;
        for (ahead, want) in [
            (vec![0], 0),
            (vec![hour, 20, 0], 20),
            (vec![-hour, 20, 0], 0),
            (vec![hour, 0], 0),
            (vec![hour, -hour, 5, 7, 6], 6),
        ] {
            let (clock, time) = new();
            assert_eq!(time.now_ms(), None);
            time.initialize(&walls(&time, &clock, &ahead));
            assert_eq!(time.now_ms(), Some(BEGIN_MS + want), "{ahead:?}");
            time.advance_to(BEGIN_MS - 1);
            assert_eq!(time.now_ms(), Some(BEGIN_MS + want));
            time.advance_to(BEGIN_MS + HOUR_MS);
            assert_eq!(time.now_ms(), Some(BEGIN_MS + HOUR_MS));
        }
    }

    #[test]
    fn a_time_from_an_earlier_leader_overrides_the_clocks() {
        let (clock, time) = new();
        let mut samples = walls(&time, &clock, &[0, 0]);
        samples.push(time.sample(BEGIN_MS, Some(BEGIN_MS - HOUR_MS)));
        samples.push(time.sample(BEGIN_MS, Some(BEGIN_MS - HOUR_MS + 3)));
        pass(&clock, 50);
        time.initialize(&samples);
        assert_eq!(time.now_ms(), Some(BEGIN_MS - HOUR_MS + 53));
    }

    #[test]
    fn no_clock_moves_cluster_time_faster_than_the_slew_limit() {
        let (clock, time) = new();
        time.initialize(&walls(&time, &clock, &[0]));
        // The local wall clock has no effect.
        clock.set_unix_ms(7);
        time.slew_toward(&walls(&time, &clock, &[HOUR_MS as i64; 3]), true);
        pass(&clock, 32_000);
        assert_eq!(time.now_ms(), Some(BEGIN_MS + 33_000));
        time.slew_toward(&walls(&time, &clock, &[-(HOUR_MS as i64), 0, 0]), true);
        pass(&clock, 16_000);
        assert_eq!(time.now_ms(), Some(BEGIN_MS + 48_500));
        pass(&clock, HOUR_MS);
        assert_eq!(
            time.now_ms(),
            Some(BEGIN_MS + 48_000 + HOUR_MS),
            "cluster time is correct again"
        );
        // Cluster time lies between the two samples, so it needs no correction.
        time.slew_toward(&walls(&time, &clock, &[-50, 50]), true);
        pass(&clock, HOUR_MS);
        assert_eq!(time.now_ms(), Some(BEGIN_MS + 48_000 + 2 * HOUR_MS));
    }

    #[test]
    fn cluster_time_is_corrected_at_once_while_nothing_expires() {
        let (clock, time) = new();
        let late = -(BEGIN_MS as i64) + 5_000;
        time.initialize(&walls(&time, &clock, &[late]));
        assert_eq!(time.now_ms(), Some(5_000));
        time.slew_toward(&walls(&time, &clock, &[0]), false);
        assert_eq!(time.now_ms(), Some(BEGIN_MS));
        // Cluster time never steps backward.
        time.slew_toward(&walls(&time, &clock, &[late]), false);
        assert!(time.now_ms() >= Some(BEGIN_MS));
    }

    #[test]
    fn a_follower_extrapolates_from_the_last_time_it_received() {
        let (clock, time) = new();
        time.sync_from_leader(5_000, None);
        pass(&clock, 300);
        assert_eq!(time.now_ms(), Some(5_300));
        // The leader's time ran slower.
        time.sync_from_leader(5_200, None);
        assert_eq!(time.now_ms(), Some(5_200));
        pass(&clock, 5_000);
        // The network redelivers old messages.
        time.sync_from_leader(5_200, None);
        time.sync_from_leader(5_000, None);
        assert_eq!(time.now_ms(), Some(10_200));
    }

    #[test]
    fn the_lead_is_measured_against_the_median_clock() {
        let hour = HOUR_MS as i64;
        let (clock, time) = new();
        assert_eq!(time.lead(BEGIN_MS + HOUR_MS).ms(), HOUR_MS, "the own clock");
        time.initialize(&walls(&time, &clock, &[hour; 3]));
        assert_eq!(time.lead(0).ms(), 0);
        time.slew_toward(&walls(&time, &clock, &[0, hour, hour]), true);
        assert_eq!(time.lead(0).ms(), 0, "one clock is not enough");
        time.slew_toward(&walls(&time, &clock, &[0, 0, hour]), true);
        assert_eq!(time.lead(0).ms(), HOUR_MS);
        pass(&clock, 32_000);
        assert_eq!(time.lead(0).ms(), HOUR_MS - 1_000);
    }

    #[test]
    fn one_clock_that_is_behind_confirms_no_lead() {
        let hour = HOUR_MS as i64;
        let (clock, time) = new();
        time.sync_from_leader(BEGIN_MS, None);
        assert!(!time.is_ahead_of(&walls(&time, &clock, &[0, -hour, 0])));
        assert!(!time.is_ahead_of(&walls(&time, &clock, &[0, -hour])));
        assert!(time.is_ahead_of(&walls(&time, &clock, &[0, -hour, -hour])));
    }

    #[test]
    fn a_follower_has_the_lead_of_its_leader() {
        let (clock, time) = new();
        clock.set_unix_ms(7);
        time.sync_from_leader(BEGIN_MS, Some(BEGIN_MS));
        assert_eq!(time.lead(0).ms(), 0);
        time.sync_from_leader(BEGIN_MS + 1, Some(BEGIN_MS + 1 - HOUR_MS));
        pass(&clock, 3_200);
        assert_eq!(time.lead(0).ms(), HOUR_MS - 100);
        time.sync_from_leader(BEGIN_MS + 3_101, None);
        pass(&clock, 3_200);
        assert_eq!(time.lead(0).ms(), HOUR_MS - 200);
    }
}
