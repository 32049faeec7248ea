//! Decides whether a failed attempt is repeated, when, and at which address.
//!
//! # Invariants
//!
//! 1. A write that may have been applied is sent again only with the same idempotency key, and only within
//!    [`REPEAT_LIMIT`]. The exception is [`RetrySettings::repeat_writes`].
//! 2. Such a write then ends with its stored result, or with an unknown outcome. A refusal of a later attempt says
//!    nothing about the earlier one.
//! 3. The key is a query parameter, because a server that knows no keys refuses that, but would ignore the header.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use firn_api::code::Code;
use firn_api::limits::IDEMPOTENCY_WINDOW_MS;
use hyper::body::Incoming;
use tokio::time::{Instant, sleep, timeout};

use crate::backoff::{Backoff, unique_id, with_jitter};
use crate::error::{Error, ErrorKind, Result};
use crate::stopwatch::Stopwatch;
use crate::transport::{
    ApiRequest, ApiResponse, AttemptError, AttemptPlan, Transport, read, read_unless_silent,
    timeout_error,
};

const DEFAULT_RETRIES: u32 = 4;
/// With one address, a `no_leader` error that took at least this long is not retried.
const NO_LEADER_RETRY_LIMIT: Duration = Duration::from_secs(5);
/// How long one of several addresses may be silent. It doubles with each silent attempt, since the request may be slow.
const SILENCE_LIMIT: Duration = Duration::from_secs(3);
/// How long a write with an unknown outcome is repeated, whatever the deadline. The server remembers it far longer.
const REPEAT_LIMIT: Duration = Duration::from_millis(IDEMPOTENCY_WINDOW_MS / 5);
/// How long writes go without a key after the store has refused one. It may be upgraded meanwhile.
const KEYLESS_PERIOD: Duration = Duration::from_secs(10);

/// The builder's settings for retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetrySettings {
    /// The timeout of a call, and the idle timeout of a streamed range.
    pub(crate) deadline: Duration,
    /// `None` unless the caller has set a limit.
    pub(crate) retries: Option<u32>,
    /// Repeat unconditional writes even without an idempotency key.
    pub(crate) repeat_writes: bool,
    pub(crate) idempotency_keys: bool,
}

/// When the store last refused an idempotency key.
#[derive(Debug, Default)]
pub(super) struct KeySupport(Mutex<Option<Instant>>);

impl KeySupport {
    fn is_likely(&self) -> bool {
        let refused_at = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        refused_at.is_none_or(|at| at.elapsed() >= KEYLESS_PERIOD)
    }

    fn record_refusal(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }
}

/// What may help after a failed attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Remedy {
    Nothing,
    /// The same address, later.
    Wait,
    /// Another address now, or the same one later.
    FailOver,
    /// Only another address.
    OtherAddress,
}

/// The attempts of one call.
struct Attempts<'a> {
    transport: &'a Transport,
    call: ApiRequest,
    /// Where the idempotency key begins in the target, if it has one.
    key_offset: Option<usize>,
    key_age: Stopwatch,
    was_key_refused: bool,
    address: usize,
    /// The number of addresses that may serve the call.
    candidates: usize,
    /// The addresses that have failed since the last wait.
    failed_in_round: usize,
    /// Whether one of those failures is likely to pass, as during an election.
    is_store_recovering: bool,
    retries_left: u32,
    backoff: Backoff,
    silence_limit: Duration,
    started_at: Instant,
    attempted_at: Instant,
    /// The error of an earlier attempt whose write may have been applied.
    in_doubt: Option<Error>,
}

impl<'a> Attempts<'a> {
    fn new(transport: &'a Transport, mut call: ApiRequest) -> Self {
        let settings = &transport.settings;
        let candidates = if call.stays_on_node {
            1
        } else {
            transport.address_count()
        };
        let may_retry = candidates > 1 || settings.retries != Some(0);
        let wants_key = call.takes_idempotency_key && settings.idempotency_keys && may_retry;
        let mut key_offset = None;
        if wants_key && transport.key_support.is_likely() {
            key_offset = Some(call.target.len());
            let separator = if call.target.contains('?') { '&' } else { '?' };
            call.target += &format!("{separator}idempotency_key={}", unique_id());
        }
        let now = Instant::now();
        Self {
            transport,
            call,
            key_offset,
            key_age: Stopwatch::start(),
            was_key_refused: false,
            address: transport.current_address(),
            candidates,
            failed_in_round: 0,
            is_store_recovering: false,
            retries_left: settings.retries.unwrap_or(DEFAULT_RETRIES),
            backoff: Backoff::FAILURE,
            silence_limit: SILENCE_LIMIT.min(settings.deadline / 3),
            started_at: now,
            attempted_at: now,
            in_doubt: None,
        }
    }

    fn time_left(&self) -> Duration {
        self.transport
            .settings
            .deadline
            .saturating_sub(self.started_at.elapsed())
    }

    /// Whether the call may be sent again, after `delay`, although an attempt may have been applied.
    fn is_repeatable_after(&self, delay: Duration) -> bool {
        let age = self.key_age.elapsed().saturating_add(delay);
        let has_fresh_key = self.key_offset.is_some() && age < REPEAT_LIMIT;
        self.call.idempotent || has_fresh_key || self.may_apply_twice()
    }

    fn may_apply_twice(&self) -> bool {
        self.call.unconditional_write && self.transport.settings.repeat_writes
    }

    /// Begins an attempt, unless the process has paused for so long that a write may no longer be repeated.
    fn plan(&mut self) -> Result<AttemptPlan> {
        if let Some(error) = &self.in_doubt
            && !self.is_repeatable_after(Duration::ZERO)
        {
            return Err(error.clone());
        }
        self.attempted_at = Instant::now();
        let is_last = self.retries_left == 0 && self.failed_in_round + 1 >= self.candidates;
        let may_be_repeated = !is_last && self.is_repeatable_after(self.silence_limit);
        let fails_over = may_be_repeated && self.candidates > 1;
        Ok(AttemptPlan {
            address: self.address,
            silence_limit: fails_over.then_some(self.silence_limit),
            may_be_repeated,
        })
    }

    fn deadline_error(&self) -> AttemptError {
        let base = self.transport.addresses.base(self.address);
        timeout_error(base, self.transport.settings.deadline).into()
    }

    /// Returns the wait before the next attempt, or the error of the call.
    fn record_failure(&mut self, failed: AttemptError) -> Result<Duration> {
        let code = failed.error.code();
        let is_key_refused = matches!(code, Some(Code::UnknownParameter | Code::Unsupported));
        let is_reply_too_large =
            self.call.may_have_large_reply && code == Some(Code::LimitExceeded);
        if (is_key_refused || is_reply_too_large)
            && (self.in_doubt.is_none() || self.may_apply_twice())
            && let Some(offset) = self.key_offset.take()
        {
            self.call.target.truncate(offset);
            self.was_key_refused = is_key_refused;
            return Ok(Duration::ZERO);
        }
        if matches!(failed.error.kind, ErrorKind::Deadline) {
            self.silence_limit = self.silence_limit.saturating_mul(2);
        }
        let is_in_doubt = !self.call.idempotent && failed.is_outcome_unknown();
        if is_in_doubt {
            self.in_doubt = Some(failed.error.clone());
        }
        if let Some(wait) = self.choose_next_attempt(&failed)
            && wait < self.time_left()
            && (self.in_doubt.is_none() || self.is_repeatable_after(wait))
        {
            return Ok(wait);
        }
        // The server stores these failures under the key, so no attempt can have succeeded.
        let is_stored_result = self.key_offset.is_some()
            && matches!(
                code,
                Some(Code::ConditionFailed | Code::WrongType | Code::InvalidArgument)
            );
        Err(match self.in_doubt.take() {
            Some(earlier) if !is_in_doubt && !is_stored_result => Error {
                detail: format!("{}; the retry failed: {}", earlier.detail, failed.error),
                ..earlier
            },
            _ => failed.error,
        })
    }

    /// Moves to the address of the next attempt, and returns the wait before it. `None` if no attempt would help.
    fn choose_next_attempt(&mut self, failed: &AttemptError) -> Option<Duration> {
        let remedy = self.remedy(failed);
        if remedy == Remedy::Nothing {
            return None;
        }
        let is_misdirected = remedy == Remedy::OtherAddress
            || matches!(failed.error.kind, ErrorKind::Unreachable)
            || failed.error.code() == Some(Code::NotLeader);
        self.is_store_recovering |= !is_misdirected;
        if remedy != Remedy::Wait && self.candidates > 1 {
            self.address = self.transport.leave_address(self.address);
            self.failed_in_round += 1;
            if self.failed_in_round < self.candidates {
                return Some(Duration::ZERO);
            }
        }
        self.failed_in_round = 0;
        let is_recovering = std::mem::take(&mut self.is_store_recovering);
        if remedy == Remedy::OtherAddress && !is_recovering {
            return None;
        }
        let is_unlimited = self.candidates > 1 && self.transport.settings.retries.is_none();
        let waits_for_deadline = is_unlimited && (is_recovering || self.in_doubt.is_some());
        if !waits_for_deadline {
            self.retries_left = self.retries_left.checked_sub(1)?;
        }
        let backoff = self.backoff.next_wait();
        Some(match failed.retry_after {
            Some(suggested) if !suggested.is_zero() => with_jitter(suggested),
            _ => backoff,
        })
    }

    fn remedy(&self, failed: &AttemptError) -> Remedy {
        let has_waited = self.attempted_at.elapsed() >= NO_LEADER_RETRY_LIMIT;
        match (&failed.error.kind, failed.error.code()) {
            (ErrorKind::Tls | ErrorKind::Protocol, _) | (_, Some(Code::LogPoisoned)) => {
                Remedy::OtherAddress
            }
            (_, Some(Code::NoLeader)) if has_waited && self.candidates == 1 => Remedy::Nothing,
            (_, Some(Code::DeadlineExceeded)) if self.candidates == 1 => Remedy::Nothing,
            (ErrorKind::Unreachable, _) => Remedy::FailOver,
            _ if failed.is_outcome_unknown() => Remedy::FailOver,
            // A server error with a retry delay means that nothing was written. A proxy's error has no code and gives
            // no such guarantee.
            _ if failed.retry_after.is_none() => Remedy::Nothing,
            (_, None) if !self.call.idempotent => Remedy::Nothing,
            (_, None | Some(Code::RateLimited | Code::KeyLocked)) => Remedy::Wait,
            _ => Remedy::FailOver,
        }
    }
}

impl Transport {
    /// Sends a request and reads its response, with retries where they are safe.
    pub(crate) async fn call(&self, call: ApiRequest) -> Result<ApiResponse> {
        let mut attempts = Attempts::new(self, call);
        loop {
            let plan = attempts.plan()?;
            let outcome = timeout(attempts.time_left(), self.call_once(&attempts.call, plan)).await;
            match outcome.unwrap_or_else(|_| Err(attempts.deadline_error())) {
                Ok(response) => {
                    // Only now is it certain that the key was the reason for the refusal.
                    if attempts.was_key_refused {
                        self.key_support.record_refusal();
                    }
                    return Ok(response);
                }
                Err(failed) => sleep(attempts.record_failure(failed)?).await,
            }
        }
    }

    async fn call_once(
        &self,
        call: &ApiRequest,
        plan: AttemptPlan,
    ) -> std::result::Result<ApiResponse, AttemptError> {
        let (parts, body) = self.send(call, plan).await?.into_parts();
        let body = match plan.silence_limit {
            Some(limit) => read_unless_silent(body, limit).await?,
            None => read(body).await?,
        };
        Ok(ApiResponse {
            status: parts.status,
            headers: parts.headers,
            body,
        })
    }

    /// Opens a streaming response, with retries. Returns when the headers arrive.
    pub(crate) async fn open_with_retries(&self, call: ApiRequest) -> Result<Incoming> {
        let mut attempts = Attempts::new(self, call);
        loop {
            let plan = attempts.plan()?;
            let outcome = timeout(attempts.time_left(), self.send(&attempts.call, plan)).await;
            match outcome.unwrap_or_else(|_| Err(attempts.deadline_error())) {
                Ok(response) => return Ok(response.into_body()),
                Err(failed) => sleep(attempts.record_failure(failed)?).await,
            }
        }
    }

    /// Opens a streaming response at one of the given addresses, without retries.
    pub(crate) async fn open(
        &self,
        call: &ApiRequest,
        address: usize,
        silence_limit: Duration,
    ) -> std::result::Result<Incoming, AttemptError> {
        let plan = AttemptPlan {
            address,
            silence_limit: Some(silence_limit.min(self.settings.deadline)),
            may_be_repeated: true,
        };
        Ok(self.send(call, plan).await?.into_body())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_write_is_repeated_after_the_machine_has_slept() {
        let client = crate::Client::connect("127.0.0.1:1").unwrap();
        let call = ApiRequest::write(http::Method::POST, "/v1/batch".into());
        let mut attempts = Attempts::new(client.transport(), call);
        let lost = Error::new(ErrorKind::Unknown, "lost");
        attempts.record_failure(lost.into()).unwrap();
        attempts.plan().unwrap();
        attempts.key_age.pretend_to_sleep(REPEAT_LIMIT * 2);
        assert_eq!(attempts.plan().unwrap_err().detail, "lost");
    }
}
