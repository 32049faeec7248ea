//! Randomized pauses between attempts, and the random identifiers of writes and locks.

use std::time::Duration;

use firn_api::code::Code;

const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Returns 128 random bits of the kernel. A generator inside the process would give the same numbers to its forks, and
/// to all copies that are restored from a snapshot of its memory.
pub(crate) fn random_128() -> u128 {
    let mut bytes = [0; size_of::<u128>()];
    #[allow(
        clippy::expect_used,
        reason = "without random numbers, a `HashMap` panics too"
    )]
    getrandom::fill(&mut bytes).expect("the operating system has no random numbers");
    u128::from_le_bytes(bytes)
}

pub(crate) fn random() -> u64 {
    random_128() as u64
}

/// 128 random bits in hexadecimal.
pub(crate) fn unique_id() -> String {
    format!("{:032x}", random_128())
}

/// A random number from 0 to 1.
pub(crate) fn random_fraction() -> f64 {
    f64::from(random() as u32) / f64::from(u32::MAX)
}

/// A random time between zero and `time`.
pub(crate) fn up_to(time: Duration) -> Duration {
    time.mul_f64(random_fraction())
}

/// Adds up to 50% to `time`, so that clients rejected together do not retry together. `random` is from 0 to 1.
pub(crate) fn with_jitter(time: Duration, random: f64) -> Duration {
    time.saturating_add((time / 2).mul_f64(random))
}

/// Returns the backoff for an operation that has been failing for `failing_for`: a random time of up to half as long,
/// with that bound kept between 10 ms and 1 s. So the backoff prolongs an outage by about 50 % at most.
pub(crate) fn pause_after(failing_for: Duration) -> Duration {
    backoff(failing_for, random_fraction())
}

fn backoff(failing_for: Duration, random: f64) -> Duration {
    let longest = (failing_for / 2).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
    longest.mul_f64((1.0 + random) / 2.0)
}

/// Like [`pause_after`], but waits at least the delay that the server has `suggested`. During a failover the suggestion
/// is ignored, because the server can only guess how long that takes.
pub(crate) fn pause_after_refusal(
    failing_for: Duration,
    code: Option<Code>,
    suggested: Option<Duration>,
    random: f64,
) -> Duration {
    let is_failover = matches!(
        code,
        Some(Code::NoLeader | Code::NotLeader | Code::ShuttingDown | Code::WrongShard)
    );
    let least = suggested.filter(|_| !is_failover).unwrap_or_default();
    backoff(failing_for, random).max(with_jitter(least, random))
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod copies;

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
            let suggested = Some(time("retry_after_ms"));
            let pause =
                |_| pause_after_refusal(time("failing_ms"), code, suggested, random_fraction());
            let pauses = BTreeSet::from_iter((0..100).map(pause));
            let bounds = time("least_ms")..=time("most_ms");
            assert!(
                pauses.len() > 50 && pauses.iter().all(|it| bounds.contains(it)),
                "{case}"
            );
        }
    }
}
