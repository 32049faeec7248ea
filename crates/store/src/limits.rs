//! Request limits, shared by all protocols.

use std::sync::Arc;

use firn_api::code::Code;
use firn_api::limits::Limits;
use tokio::sync::Semaphore;

use crate::error::{Error, Result};
use crate::limits;

/// Maximum number of watches that read the log concurrently. They read the same records, so more would only contend.
const MAX_CONCURRENT_POLLS: usize = 4;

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

/// Rejects a bound of a range that is neither a valid key nor the successor of one.
///
/// # Errors
/// Key too large.
pub fn bound(limits: &Limits, bound: &[u8]) -> Result<()> {
    key(limits, bound.trim_suffix(&[0]))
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
pub struct Watches {
    /// One permit for each open watch.
    pub permits: Arc<Semaphore>,
    /// Permits to read the log.
    pub polling: Semaphore,
    max: usize,
}

impl Watches {
    pub(crate) fn new(max: u64) -> Self {
        let max = usize::try_from(max).unwrap_or(usize::MAX);
        let max = max.min(Semaphore::MAX_PERMITS);
        Self {
            permits: Arc::new(Semaphore::new(max)),
            polling: Semaphore::new(MAX_CONCURRENT_POLLS),
            max,
        }
    }

    /// Whether a client has a watch open.
    pub fn any(&self) -> bool {
        self.permits.available_permits() < self.max
    }
}

/// Checks the total size of the keys and values that a multi-get has found.
pub fn check_reply_bytes(limits: &Limits, bytes: u64) -> Result<()> {
    let max = limits.body_bytes;
    let within = limits::within(Code::LimitExceeded, "limits.body_bytes", max, bytes);
    within.map_err(|e| Error {
        detail: format!(
            "{} bytes of reply so far; request fewer keys at a time",
            e.detail
        ),
        ..e
    })
}
