//! Parses the headers with which a client limits how long its request may wait.

use std::time::Duration;

use firn_api::http::KV_TIMEOUT;
use firn_service::error::{Error, Result};
use firn_service::line::{deadline_after, too_late};
use http::{HeaderMap, HeaderValue};
use tokio::time::Instant;

use crate::http::transaction::{KV_MAX_WAIT, KV_TRANSACTION};

#[derive(Debug, Default)]
pub(super) struct Hints {
    pub(super) deadline: Option<Instant>,
    /// Whether the request has a header that [`transaction::run`](super::transaction::run) must handle.
    pub(super) concerns_transactions: bool,
}

impl Hints {
    /// Parses the headers of a request. It has `waited` in its socket. Fails if its deadline has passed meanwhile.
    pub(super) fn of(request: &HeaderMap, waited: Duration) -> Result<Self> {
        let mut hints = Self::default();
        // Comparing a request's few names is cheaper than three lookups.
        for (name, value) in request {
            match name.as_str() {
                KV_TIMEOUT => hints.deadline = Some(deadline_of(value, waited)?),
                KV_TRANSACTION | KV_MAX_WAIT => hints.concerns_transactions = true,
                _ => {}
            }
        }
        Ok(hints)
    }
}

fn deadline_of(header: &HeaderValue, waited: Duration) -> Result<Instant> {
    let Ok(timeout_ms) = header.to_str().unwrap_or_default().parse::<u64>() else {
        return Err(Error::invalid(
            "KV-Timeout is invalid: expected whole milliseconds, such as 2500",
        ));
    };
    let left_ms = timeout_ms
        .checked_sub(waited.as_millis() as u64)
        .ok_or_else(too_late)?;
    Ok(deadline_after(left_ms))
}

#[cfg(test)]
mod tests {
    use firn_api::code::Code;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_wait_in_the_socket_counts_against_the_timeout() {
        let left_ms = |header, waited_ms| {
            let deadline = deadline_of(
                &HeaderValue::from_static(header),
                Duration::from_millis(waited_ms),
            );
            deadline
                .map(|at| (at - Instant::now()).as_millis())
                .map_err(|error| error.code)
        };
        assert_eq!(left_ms("0", 0), Ok(0));
        assert_eq!(left_ms("500", 200), Ok(300));
        assert_eq!(left_ms("500", 501), Err(Code::Overloaded));
        assert_eq!(left_ms("18446744073709551615", 0), Ok(u32::MAX.into()));
        for invalid in ["", "-1", "1.5", "2s"] {
            assert_eq!(left_ms(invalid, 0), Err(Code::InvalidArgument));
        }
    }
}
