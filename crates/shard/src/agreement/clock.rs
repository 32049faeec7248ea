//! Compares the times of shards.
//!
//! Each shard has its own cluster time, which follows the wall clocks of its nodes only slowly. An expiry is stored as
//! an instant of that time. So an expiry that passes from one shard to another is shifted by their difference, and
//! keeps its remaining lifetime.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_common::tasks::join_all;
use firn_io::lead::Lead;
use firn_replica::shard::ShardId;
use firn_store::error::{Error, Result};
use tokio::time::{Instant, sleep_until, timeout};

use crate::agreement::Agreement;
use crate::rpc::link::ClockReading;
use crate::rpc::message::{Serve, call, kind};

/// Clocks that differ by at most this many milliseconds count as equal.
pub(crate) const MAX_IGNORED_DIFFERENCE_MS: u64 = 100;
/// The most by which a move's target can be behind its source in expiring a key. A move corrects expiry times for
/// larger clock differences. The factor 2 allows for the error of measuring them.
pub(crate) const MAX_LAG: Duration = Duration::from_millis(2 * MAX_IGNORED_DIFFERENCE_MS);
/// Two readings may each be off by a millisecond.
const ROUNDING_MS: u64 = 2;
/// `shards check` fails at a larger difference, in milliseconds. A restore would cut the shards that far apart.
const MAX_HEALTHY_DIFFERENCE_MS: u64 = 30_000;
/// How long a reading is used. A shard's time jumps only when all its nodes restart.
const READING_LIFETIME: Duration = Duration::from_millis(500);
/// How long `shards check` waits for a shard's time.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

call! {
    /// Asks a shard's leader for its cluster time and its wall clock, in Unix milliseconds.
    pub(crate) struct ClockCall {}
    kind: kind::CLOCK,
    reply: (u64, u64),
    is_repeatable: true,
    needs_leader: true,
}

impl Serve for ClockCall {
    type Server = Agreement;

    async fn serve(self, agreement: &Arc<Agreement>) -> Result<Self::Reply> {
        let unknown = || {
            Error::new(
                Code::NoLeader,
                "it has just started, and does not know its time yet",
            )
        };
        let time_ms = agreement.store.known_time_ms().ok_or_else(unknown);

        time_ms.map(|time_ms| (time_ms, agreement.store.clock().unix_ms()))
    }
}

/// What a clock showed at monotonic time zero, given that it shows `time_ms` at the monotonic time `at`.
fn origin_ms(time_ms: u64, at: Duration) -> i64 {
    let at_ms = i64::try_from(at.as_millis()).unwrap_or(i64::MAX);
    i64::try_from(time_ms).unwrap_or(i64::MAX) - at_ms
}

impl ClockReading {
    /// How far this cluster time is ahead of that of `base`, in milliseconds. Zero if the difference is within the
    /// tolerance and the error of the readings.
    pub fn time_ahead_of(&self, base: &Self) -> i64 {
        self.significant(base, self.time_origin_ms - base.time_origin_ms)
    }

    /// Like [`ClockReading::time_ahead_of`], for the wall clocks.
    pub(crate) fn wall_ahead_of(&self, base: &Self) -> i64 {
        self.significant(base, self.wall_origin_ms - base.wall_origin_ms)
    }

    fn significant(&self, base: &Self, difference_ms: i64) -> i64 {
        let tolerance_ms = MAX_IGNORED_DIFFERENCE_MS + self.error_ms + base.error_ms;
        if difference_ms.unsigned_abs() > tolerance_ms {
            difference_ms
        } else {
            0
        }
    }
}

impl Agreement {
    /// This node's own clocks.
    pub fn own_clocks(&self) -> ClockReading {
        let at = self.store.clock().monotonic();
        ClockReading {
            time_origin_ms: origin_ms(self.store.time_ms(), at),
            wall_origin_ms: origin_ms(self.store.clock().unix_ms(), at),
            error_ms: 0,
            at,
        }
    }

    /// A recent reading of a shard's clocks.
    pub fn clocks_of(&self, shard: ShardId) -> BoxFuture<'_, Result<ClockReading>> {
        Box::pin(async move {
            let now = self.store.clock().monotonic();
            let known = self.rpc.link(shard, |link| link.clocks);
            if let Some(known) = known
                && now < known.at + READING_LIFETIME
            {
                return Ok(known);
            }
            let mut reading = self.read_clocks(shard).await?;
            // Measure again if the round trip was slow: the first call may have waited for an election.
            if reading.error_ms > MAX_IGNORED_DIFFERENCE_MS {
                reading = self.read_clocks(shard).await?;
            }
            self.rpc.link(shard, |link| link.clocks = Some(reading));
            Ok(reading)
        })
    }

    /// How far another shard's time is ahead of the wall clock. Two clocks must both say so, because either may be
    /// wrong: that of its leader, and the median of this shard.
    pub(crate) async fn lead_of(&self, shard: ShardId) -> Result<Lead> {
        let other = self.clocks_of(shard).await?;
        let own = self.own_clocks();
        let difference_ms = other.time_origin_ms - own.time_origin_ms;
        let over_its_wall = other.time_origin_ms - other.wall_origin_ms;
        let over_our_wall = difference_ms.saturating_add_unsigned(self.store.lead_ms());
        let ahead_ms = over_its_wall.min(over_our_wall).max(0);
        let now_ms = self.store.time_ms().saturating_add_signed(difference_ms);
        Ok(Lead::new(now_ms, ahead_ms.unsigned_abs()))
    }

    /// Waits until every key that has expired in this shard has also expired in `target`, where expiry times are
    /// `shift_ms` later. If the target's clock cannot be read, waits for `MAX_LAG`.
    pub(crate) async fn wait_for_time_of(&self, target: ShardId, shift_ms: i64) {
        let began = Instant::now();
        let lag = async {
            let source = self.own_clocks();
            let target = self.clocks_of(target).await.ok()?;
            let lag_ms = source.time_origin_ms + shift_ms - target.time_origin_ms;
            let error_ms = target.error_ms + ROUNDING_MS;
            Some(Duration::from_millis(
                error_ms.saturating_add_signed(lag_ms),
            ))
        };
        let lag = timeout(MAX_LAG, lag).await.ok().flatten();
        sleep_until(began + lag.unwrap_or(MAX_LAG).min(MAX_LAG)).await;
    }

    async fn read_clocks(&self, shard: ShardId) -> Result<ClockReading> {
        let sent_at = self.store.clock().monotonic();
        let (time_ms, wall_ms) = self.rpc.call_shard(shard, &ClockCall {}).await?;
        let half_trip = self.store.clock().monotonic().saturating_sub(sent_at) / 2;
        let at = sent_at + half_trip;
        Ok(ClockReading {
            time_origin_ms: origin_ms(time_ms, at),
            wall_origin_ms: origin_ms(wall_ms, at),
            error_ms: half_trip.as_millis() as u64,
            at,
        })
    }

    /// Describes each shard whose time is far from that of this node's shard. Leaves out those that do not answer.
    pub(crate) async fn shard_time_differences(&self) -> Result<Vec<String>> {
        let read = async |shard| {
            let reading = timeout(CHECK_TIMEOUT, self.clocks_of(shard)).await;
            reading.ok()?.ok()
        };
        let own_shard = self.members.shard_state()?.identity.shard;
        let others = self.members.other_shards()?;
        let Some(own) = read(own_shard).await else {
            return Ok(Vec::new());
        };
        let readings = join_all(others.iter().map(|shard| read(*shard))).await;
        let mut differences = Vec::new();
        for (shard, reading) in others.iter().zip(readings) {
            let difference_ms =
                reading.map_or(0, |reading| reading.time_ahead_of(&own).unsigned_abs());
            if difference_ms > MAX_HEALTHY_DIFFERENCE_MS {
                differences.push(format!(
                    "the times of shards {own_shard} and {shard} differ by {difference_ms} ms, the limit is \
                     {MAX_HEALTHY_DIFFERENCE_MS} ms; {CONVERGENCE_ADVICE}"
                ));
            }
        }
        Ok(differences)
    }
}

/// What to do about shards whose times differ.
pub const CONVERGENCE_ADVICE: &str = "synchronize the clocks of their nodes, and the times will then converge by about 2 s per minute";

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(time_ms: u64, at_ms: u64, error_ms: u64) -> ClockReading {
        let at = Duration::from_millis(at_ms);
        ClockReading {
            time_origin_ms: origin_ms(time_ms, at),
            wall_origin_ms: 0,
            error_ms,
            at,
        }
    }

    #[test]
    fn only_a_certain_difference_counts() {
        let own = reading(50_000, 1_000, 0);
        // The same clock, read later.
        assert_eq!(reading(57_000, 8_000, 0).time_ahead_of(&own), 0);
        assert_eq!(reading(50_100, 1_000, 0).time_ahead_of(&own), 0);
        assert_eq!(reading(50_101, 1_000, 0).time_ahead_of(&own), 101);
        assert_eq!(reading(50_101, 1_000, 5).time_ahead_of(&own), 0);
        assert_eq!(reading(500, 1_000, 5).time_ahead_of(&own), -49_500);
    }
}
