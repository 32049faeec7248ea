//! Returns free memory to the operating system when the process grows.
//!
//! glibc gives threads their own arenas, and an arena keeps what is freed in it. Threads that fill the block cache in
//! turn would each keep a cache's worth, so memory would grow with the number of CPUs.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the size of the process, which a simulation does not have"
)]

use std::time::Duration;

use firn_common::tasks;
use firn_io::pages::trim_allocator;
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_millis(100);
const QUIET_INTERVAL: Duration = Duration::from_millis(500);
/// The process may grow by the setting `memory` divided by this before it is trimmed again.
const GROWTH_DIVISOR: u64 = 4;
/// Trimming locks the allocator's arenas one after another, which stalls other threads. So the next trim waits this
/// many times as long as the last one took.
const REST_FACTOR: u32 = 20;

/// The resident memory that is not backed by files. `None` outside Linux.
fn anonymous_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let (_, rest) = status.split_once("RssAnon:")?;
    let kib: u64 = rest.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

/// Trims the allocator whenever the process has grown too much. Runs for ever, unless the size of the process cannot be
/// read.
pub(super) async fn keep_trimming(memory_bytes: u64) {
    let mut least_bytes = u64::MAX;
    let mut last_bytes = 0;
    while let Some(bytes) = anonymous_bytes() {
        least_bytes = least_bytes.min(bytes);
        let mut pause = if bytes == last_bytes {
            QUIET_INTERVAL
        } else {
            INTERVAL
        };
        last_bytes = bytes;
        if bytes > memory_bytes.max(least_bytes + memory_bytes / GROWTH_DIVISOR) {
            let began = Instant::now();
            // This fails only in a shutdown.
            let _ = tasks::spawn_blocking(trim_allocator).await;
            least_bytes = anonymous_bytes().unwrap_or(bytes);
            pause = pause.max(began.elapsed() * REST_FACTOR);
        }
        sleep(pause).await;
    }
}
