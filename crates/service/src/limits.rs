//! Request limits, shared by all protocols.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::limits::Limits;
use tokio::sync::Semaphore;

use crate::error::{Error, Result};

/// Maximum number of watches that read the log concurrently. They read the same records, so more would only contend.
const MAX_CONCURRENT_POLLS: usize = 4;
/// Backoff per open watch after a poll that found nothing. Every WAL fsync wakes every watch, and most find nothing.
/// Scaling the backoff with their number keeps their total CPU time small and constant.
const BACKOFF_PER_WATCH: Duration = Duration::from_micros(100);
/// Maximum backoff, and so the maximum extra latency of the first change after a quiet period.
const MAX_BACKOFF: Duration = Duration::from_millis(100);

/// Rejects a key that exceeds `limits.key_bytes`.
///
/// # Errors
/// Key too large.
pub fn key(limits: &Limits, key: &[u8]) -> Result<()> {
    within(
        Code::KeyTooLarge,
        "limits.key_bytes",
        limits.key_bytes,
        key.len() as u64,
    )
}

/// Rejects a value that exceeds `limits.value_bytes`.
///
/// # Errors
/// Value too large.
pub fn value(limits: &Limits, len: u64) -> Result<()> {
    within(
        Code::ValueTooLarge,
        "limits.value_bytes",
        limits.value_bytes,
        len,
    )
}

/// Checks `actual` against the limit called `name`.
///
/// # Errors
/// An error with `code` that names the limit and both values.
pub fn within(code: Code, name: &str, limit: u64, actual: u64) -> Result<()> {
    if actual <= limit {
        Ok(())
    } else {
        Err(Error::limit(code, name, limit, actual))
    }
}

/// Limits on open watches and on their polling.
#[derive(Debug)]
pub(crate) struct Watches {
    pub(crate) permits: Arc<Semaphore>,
    max: usize,
    /// Permits to read the log.
    pub(crate) polling: Semaphore,
}

impl Watches {
    pub(crate) fn new(max: u64) -> Self {
        let max = usize::try_from(max).unwrap_or(usize::MAX);
        let max = max.min(Semaphore::MAX_PERMITS);
        Self {
            permits: Arc::new(Semaphore::new(max)),
            max,
            polling: Semaphore::new(MAX_CONCURRENT_POLLS),
        }
    }

    /// How long a watch that found nothing waits before it polls again.
    pub(crate) fn backoff(&self) -> Duration {
        let open = self.max - self.permits.available_permits().min(self.max);
        let open = u32::try_from(open).unwrap_or(u32::MAX);
        BACKOFF_PER_WATCH.saturating_mul(open).min(MAX_BACKOFF)
    }
}
