//! Waits for a condition, with a time limit.

use std::time::{Duration, Instant};

/// How long a test waits for a server, generous enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Blocks the thread until `poll` returns a value. Fails the test with `what` after [`TIMEOUT`].
#[track_caller]
pub fn until<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let started_at = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(started_at.elapsed() < TIMEOUT, "{what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Polls `condition` until it holds. Fails the test after [`TIMEOUT`].
#[cfg(feature = "net")]
pub async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let waited = tokio::time::timeout(TIMEOUT, polling).await;
    waited.unwrap_or_else(|_| panic!("timed out waiting until {what}"));
}
