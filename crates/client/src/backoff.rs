//! Randomized pauses between attempts, and the random identifiers of writes and locks.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use firn_api::code::Code;

const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Each `RandomState` has its own key, derived from 128 bits of the operating system. The process ID separates forks.
pub(crate) fn random() -> u64 {
    RandomState::new().hash_one(std::process::id())
}

/// 128 random bits in hexadecimal.
pub(crate) fn unique_id() -> String {
    format!("{:016x}{:016x}", random(), random())
}

/// A random time between zero and `time`.
pub(crate) fn up_to(time: Duration) -> Duration {
    time.mul_f64(f64::from(random() as u32) / f64::from(u32::MAX))
}

/// Adds up to 50% random jitter to `time`, so that clients rejected together do not retry together.
pub(crate) fn with_jitter(time: Duration) -> Duration {
    time.saturating_add(up_to(time / 2))
}

/// The pause of something that has been failing for a time. It makes an outage at most half as long again.
pub(crate) fn pause_after(failing_for: Duration) -> Duration {
    let longest = (failing_for / 2).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
    longest - up_to(longest / 2)
}

/// Like [`pause_after`], for a refusal that may suggest a delay. That of a failover is only a guess, and ignored.
pub(crate) fn pause_after_refusal(
    failing_for: Duration,
    code: Option<Code>,
    suggested: Option<Duration>,
) -> Duration {
    let is_failover = matches!(
        code,
        Some(Code::NoLeader | Code::NotLeader | Code::ShuttingDown | Code::WrongShard)
    );
    let least = suggested.filter(|_| !is_failover).unwrap_or_default();
    pause_after(failing_for).max(with_jitter(least))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn pauses_vary_within_the_bounds_that_all_clients_share() {
        let cases = include_str!("../../../tests/clients/packages/pauses.json");
        for case in serde_json::from_str::<Vec<serde_json::Value>>(cases).unwrap() {
            let time = |name: &str| Duration::from_millis(case[name].as_u64().unwrap());
            let code = Code::from_name(case["code"].as_str().unwrap());
            let pause =
                |_| pause_after_refusal(time("failing_ms"), code, Some(time("retry_after_ms")));
            let pauses = BTreeSet::from_iter((0..100).map(pause));
            let bounds = time("least_ms")..=time("most_ms");
            assert!(
                pauses.len() > 50 && pauses.iter().all(|it| bounds.contains(it)),
                "{case}"
            );
        }
    }
}
