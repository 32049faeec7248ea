//! Saves the time of a single server, and tells the operator when the store's time is ahead of the wall clock.
//!
//! After a crash, the server [resumes](firn_io::stable_clock) no earlier than its last save. That matters only if the
//! wall clock was set back meanwhile. A key that expired after the last save then lives that much longer.

use std::path::Path;
use std::time::Duration;

use firn_engine::SeqNo;
use firn_io::lead::SLEW_DIVISOR;
use firn_io::stable_clock;
use firn_service::Core;

/// Decides when to save the time. An idle server shall not keep its disk busy, so its saves become ever rarer.
///
/// A key that expires an hour after the last write had a TTL of at least an hour. The saved time may therefore be
/// 1/[`SLEW_DIVISOR`] of an hour old by then, which is the error that slewing allows a TTL anyway.
#[derive(Debug, Default)]
pub(crate) struct SaveSchedule {
    /// The store's last version, and the monotonic time at which it was first seen.
    last_write: Option<(SeqNo, Duration)>,
    saved_at: Duration,
}

impl SaveSchedule {
    /// Whether to save at the monotonic time `now`.
    pub(crate) fn is_due(&mut self, version: SeqNo, now: Duration) -> bool {
        self.last_write.take_if(|(known, _)| *known != version);
        let (_, written_at) = *self.last_write.get_or_insert((version, now));
        let max_age = (now - written_at) / SLEW_DIVISOR as u32;
        let is_due = now - self.saved_at >= max_age;
        if is_due {
            self.saved_at = now;
        }
        is_due
    }
}

/// Saves the time of a single server in its data directory. Blocks.
pub(crate) fn save(core: &Core, data_dir: &Path) -> firn_engine::Result<()> {
    let store = core.store();
    let time_ms = store.time_ms();
    Ok(stable_clock::save(
        &*store.parts.fs,
        data_dir,
        time_ms,
        store.lead_ms(),
    )?)
}

/// Logs the beginning and the end of a lead.
pub(crate) fn report_lead(before_ms: u64, lead_ms: u64) {
    if before_ms == 0 && lead_ms > 0 {
        tracing::warn!(
            lead_seconds = lead_ms.div_ceil(1_000),
            "the clock was set back. The store's time does not go back, and runs slower until the clock has caught \
             up. Keys still expire on time: see docs/concepts/time.md"
        );
    } else if before_ms > 0 && lead_ms == 0 {
        tracing::info!("the clock has caught up with the store's time");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which a store saves whose last write is at the second `last_write`.
    fn saves(last_write: u64, end: u64) -> Vec<u64> {
        let mut schedule = SaveSchedule::default();
        let is_due = |second: &u64| {
            let version = SeqNo(last_write.min(*second));
            schedule.is_due(version, Duration::from_secs(*second))
        };
        (1..end).filter(is_due).collect()
    }

    #[test]
    fn the_saved_time_is_never_older_than_a_small_part_of_the_idle_time() {
        const DAY: u64 = 86_400;
        assert_eq!(saves(100, 100), Vec::from_iter(1..100));
        let idle = saves(1, DAY);
        assert!(idle.len() < 300, "{}", idle.len());
        for pair in idle.windows(2) {
            assert!(pair[1] - pair[0] <= pair[1] / SLEW_DIVISOR + 1, "{pair:?}");
        }
    }
}
