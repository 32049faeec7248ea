//! Decides whether a failed attempt is repeated, when, and at which address.
//!
//! # Invariants
//!
//! 1. A write that may have been applied is sent again only with the same idempotency key, and only within
//!    [`REPEAT_LIMIT`]. The exception is [`RetrySettings::repeat_writes`].
//! 2. Such a write then ends with its stored result, or with an unknown outcome. A refusal of a later attempt says
//!    nothing about the earlier one.
//! 3. The key is a query parameter, because a server that knows no keys refuses that, but would ignore the header.
//! 4. A key that the caller has chosen is never left out.
//! 5. A call has a slot during each attempt. It mostly keeps it in between, so that few calls meet an outage.

use std::pin::pin;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::limits::IDEMPOTENCY_WINDOW_MS;
use firn_api::text::percent_encode;
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep, timeout};

use crate::backoff::{pause_after_refusal, unique_id, with_jitter};
use crate::error::{Error, ErrorKind, Result};
use crate::stopwatch::Stopwatch;
use crate::task::locked;
use crate::transport::{
    ApiRequest, ApiResponse, AttemptError, AttemptPlan, Body, Priority, Transport, timeout_error,
};

/// The bounds of the first silence limit. It doubles with each round that reaches it, in case no probe gets through.
const MIN_SILENCE_LIMIT: Duration = Duration::from_millis(500);
const MAX_SILENCE_LIMIT: Duration = Duration::from_secs(3);
/// A call stops waiting for a slot when one part in so many of its deadline is left. Its outcome would be unknown.
const LAST_START_DIVISOR: u32 = 20;
/// How long a call tries addresses that seem to be wrong.
const MISDIRECTED_LIMIT: Duration = Duration::from_secs(3);
/// The bounds of the least pause between counted retries, which would otherwise be used up within an election.
const MIN_COUNTED_PAUSE: Duration = Duration::from_millis(50);
const MAX_COUNTED_PAUSE: Duration = Duration::from_secs(2);
/// With counted retries and one address, a `no_leader` error that took at least this long is not retried.
const NO_LEADER_RETRY_LIMIT: Duration = Duration::from_secs(5);
/// How long a write with an unknown outcome is repeated, whatever the deadline. The server remembers it far longer.
const REPEAT_LIMIT: Duration = Duration::from_millis(IDEMPOTENCY_WINDOW_MS / 5);
/// How long writes go without a key after the store has refused one. It may be upgraded meanwhile.
const KEYLESS_PERIOD: Duration = Duration::from_secs(10);
/// The most time in the queue that does not count against the default deadline.
const MAX_EXCUSED_WAIT: Duration = Duration::from_secs(300);
/// How long the server may hold a write in favour of an older transaction, unless [`KV_MAX_WAIT`] allows less.
const SERVER_MAX_WAIT: Duration = Duration::from_secs(5);
const KV_MAX_WAIT: &str = "kv-max-wait";

/// The builder's settings for retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetrySettings {
    /// The timeout of a call, and the idle timeout of a streamed range.
    pub(crate) deadline: Duration,
    /// Whether the deadline is the default, which stands still in a queue that moves.
    pub(crate) is_patient: bool,
    /// Whether writes may wait for older transactions. Those of a lock may not, or it could expire.
    pub(crate) gives_way: bool,
    /// `None` unless the caller has set a limit.
    pub(crate) retries: Option<u32>,
    /// Repeat unconditional writes even without an idempotency key.
    pub(crate) repeat_writes: bool,
    pub(crate) idempotency_keys: bool,
    pub(crate) priority: Priority,
}

impl RetrySettings {
    fn silence_limit(&self) -> Duration {
        (self.deadline / 3).clamp(MIN_SILENCE_LIMIT, MAX_SILENCE_LIMIT)
    }
}

/// When the store last refused an idempotency key.
#[derive(Debug, Default)]
pub(super) struct KeySupport(Mutex<Option<Instant>>);

impl KeySupport {
    fn is_likely(&self) -> bool {
        let refused_at = locked(&self.0);
        refused_at.is_none_or(|at| at.elapsed() >= KEYLESS_PERIOD)
    }

    fn record_refusal(&self) {
        *locked(&self.0) = Some(Instant::now());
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

/// The failed attempts since the last pause, at most one for each address.
#[derive(Default)]
struct Round {
    failures: usize,
    /// Whether one of them is likely to pass, as during an election.
    is_store_recovering: bool,
    has_timed_out: bool,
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
    slot: Option<SemaphorePermit<'a>>,
    round: Round,
    /// `None` if only the deadline ends them.
    retries_left: Option<u32>,
    silence_limit: Duration,
    has_met_silence: bool,
    first_failed_at: Option<Instant>,
    /// The error of the call, if no further attempt begins.
    last_error: Option<Error>,
    started_at: Instant,
    /// The time in the queue that does not count against the deadline.
    excused: Duration,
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
        let wants_key = settings.idempotency_keys && may_retry;
        let key = match &transport.own_key {
            _ if !call.takes_idempotency_key => None,
            Some(key) => Some(percent_encode(key.as_bytes(), false)),
            None => (wants_key && transport.shared.key_support.is_likely()).then(unique_id),
        };
        let mut key_offset = None;
        if let Some(key) = key {
            key_offset = Some(call.target.len());
            let separator = if call.target.contains('?') { '&' } else { '?' };
            call.target += &format!("{separator}idempotency_key={key}");
        }
        let max_wait = if settings.gives_way {
            settings.deadline / 2
        } else {
            Duration::ZERO
        };
        if call.takes_idempotency_key && max_wait < SERVER_MAX_WAIT {
            call.headers
                .push((KV_MAX_WAIT, max_wait.as_millis().to_string()));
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
            slot: None,
            round: Round::default(),
            retries_left: settings.retries,
            silence_limit: settings.silence_limit(),
            has_met_silence: false,
            first_failed_at: None,
            last_error: None,
            started_at: now,
            excused: Duration::ZERO,
            attempted_at: now,
            in_doubt: None,
        }
    }

    fn time_left(&self) -> Duration {
        self.transport
            .settings
            .deadline
            .saturating_add(self.excused)
            .saturating_sub(self.started_at.elapsed())
    }

    /// Whether the call may be sent again, after `delay`, although an attempt may have been applied.
    fn is_repeatable_after(&self, delay: Duration) -> bool {
        let age = self.key_age.elapsed().saturating_add(delay);
        let has_fresh_key = self.key_offset.is_some() && age < REPEAT_LIMIT;
        self.call.idempotent || has_fresh_key || self.may_apply_twice()
    }

    /// A lock's renewal is of no use late, so it neither waits for the retry budget nor grows more patient.
    fn is_urgent(&self) -> bool {
        self.transport.settings.priority == Priority::Urgent
    }

    fn may_apply_twice(&self) -> bool {
        self.call.unconditional_write && self.transport.settings.repeat_writes
    }

    /// Returns `None` if too little time is left. The call keeps its place while its deadline moves.
    async fn take_slot(&mut self, priority: Priority) -> Option<SemaphorePermit<'a>> {
        let Transport {
            shared, settings, ..
        } = self.transport;
        let queued_at = Instant::now();
        let excused_earlier = self.excused;
        let mut take = pin!(shared.slots.take(priority));
        loop {
            let limit = self
                .time_left()
                .saturating_sub(settings.deadline / LAST_START_DIVISOR);
            let taken = timeout(limit, &mut take).await;
            let excused_before = self.excused;
            if settings.is_patient {
                let moved_for = locked(&shared.answered_at).saturating_duration_since(queued_at);
                self.excused = MAX_EXCUSED_WAIT.min(excused_earlier + moved_for);
            }
            if taken.is_ok() || self.excused <= excused_before {
                return taken.ok().flatten();
            }
        }
    }

    async fn wait_for_slot(&mut self) -> Result<()> {
        if self.slot.is_some() {
            return Ok(());
        }
        let mut priority = self.transport.settings.priority;
        if self.in_doubt.is_some() {
            // Behind a burst, it could become too old to be repeated.
            priority = priority.max(Priority::FollowUp);
        }
        let Some(slot) = self.take_slot(priority).await else {
            let detail = "earlier calls have used all connections until the timeout, and nothing was sent; make fewer \
                          calls at once, or raise the deadline or Builder::connections";
            let unsent = || Error::new(ErrorKind::Unreachable, detail);
            return Err(self.last_error.take().unwrap_or_else(unsent));
        };
        self.slot = Some(slot);
        if self.first_failed_at.is_none() {
            // Other calls may have failed over meanwhile.
            self.address = self.transport.current_address();
        }
        if self.in_doubt.is_none() {
            self.key_age = Stopwatch::start();
        }
        Ok(())
    }

    /// Begins an attempt, unless the process has paused for so long that a write may no longer be repeated.
    fn plan(&mut self) -> Result<AttemptPlan> {
        if let Some(error) = &self.in_doubt
            && !self.is_repeatable_after(Duration::ZERO)
        {
            return Err(error.clone());
        }
        self.attempted_at = Instant::now();
        let is_last = self.retries_left == Some(0) && self.round.failures + 1 >= self.candidates;
        let may_be_repeated = !is_last && self.is_repeatable_after(self.silence_limit);
        Ok(AttemptPlan {
            address: self.address,
            time_left: self.time_left(),
            silence_limit: self.silence_limit,
            follows_silence: self.has_met_silence,
            may_be_repeated,
        })
    }

    /// Ends an attempt at the deadline. The idle connections may be as silent as its own, so they are closed.
    fn time_out(&self) -> AttemptError {
        let base = self.transport.shared.addresses.base(self.address);
        self.transport.shared.pool.close_idle(base);
        timeout_error(base, self.transport.settings.deadline).into()
    }

    /// Returns the wait before the next attempt, or the error of the call.
    fn record_failure(&mut self, failed: AttemptError) -> Result<Duration> {
        let code = failed.error.code();
        let is_key_refused = matches!(code, Some(Code::UnknownParameter | Code::Unsupported));
        let is_reply_too_large =
            self.call.may_have_large_reply && code == Some(Code::LimitExceeded);
        if (is_key_refused || is_reply_too_large)
            && self.transport.own_key.is_none()
            && (self.in_doubt.is_none() || self.may_apply_twice())
            && let Some(offset) = self.key_offset.take()
        {
            self.call.target.truncate(offset);
            self.was_key_refused = is_key_refused;
            return Ok(Duration::ZERO);
        }
        let is_silent = matches!(failed.error.kind, ErrorKind::Deadline);
        self.has_met_silence |= is_silent;
        self.round.has_timed_out |=
            code.is_none() && self.attempted_at.elapsed() >= self.silence_limit / 2;
        let adds_load = is_silent
            || matches!(
                code,
                Some(Code::Overloaded | Code::TooManyConnections | Code::DeadlineExceeded)
            );
        let is_in_doubt = !self.call.idempotent && failed.is_outcome_unknown();
        if is_in_doubt {
            self.in_doubt = Some(failed.error.clone());
        }
        let mut wait = self.choose_next_attempt(&failed);
        if adds_load
            && !self.is_urgent()
            && let Some(least) = wait
        {
            let for_token =
                locked(&self.transport.shared.budget).take(Instant::now(), self.time_left());
            wait = for_token.map(|for_token| for_token.max(least));
        }
        // The server stores these failures under the key, so no attempt can have succeeded.
        let is_stored_result = self.key_offset.is_some()
            && matches!(
                code,
                Some(Code::ConditionFailed | Code::WrongType | Code::InvalidArgument)
            );
        let error = match &self.in_doubt {
            Some(earlier) if !is_in_doubt && !is_stored_result => Error {
                kind: earlier.kind.clone(),
                detail: format!("{}; the retry failed: {}", earlier.detail, failed.error),
            },
            _ => failed.error,
        };
        let Some(wait) =
            wait.filter(|wait| self.in_doubt.is_none() || self.is_repeatable_after(*wait))
        else {
            return Err(error);
        };
        // These may concern one shard, one key or the snapshots, and must not hold up other calls.
        let is_local =
            self.call.opens_snapshot || matches!(code, Some(Code::NoLeader | Code::KeyLocked));
        if is_local && !wait.is_zero() {
            self.slot = None;
        }
        self.last_error = Some(error);
        Ok(wait)
    }

    /// Moves to the address of the next attempt, and returns the wait before it. `None` if no attempt would help.
    fn choose_next_attempt(&mut self, failed: &AttemptError) -> Option<Duration> {
        let remedy = self.remedy(failed);
        if remedy == Remedy::Nothing {
            self.transport.record_answer();
            return None;
        }
        let failing_for = self
            .first_failed_at
            .get_or_insert_with(Instant::now)
            .elapsed();
        let code = failed.error.code();
        let is_known = self
            .transport
            .shared
            .has_had_response
            .load(Ordering::Relaxed);
        let is_misdirected = remedy == Remedy::OtherAddress
            || matches!(failed.error.kind, ErrorKind::Unreachable) && !is_known
            || code == Some(Code::NotLeader);
        self.round.is_store_recovering |= !is_misdirected;
        if remedy != Remedy::Wait && self.candidates > 1 {
            self.address = self.transport.leave_address(self.address);
            self.round.failures += 1;
            if self.round.failures < self.candidates {
                return (!self.time_left().is_zero()).then_some(Duration::ZERO);
            }
        }
        let round = std::mem::take(&mut self.round);
        let is_overdue = self.retries_left.is_none()
            && self.in_doubt.is_none()
            && failing_for >= MISDIRECTED_LIMIT;
        if !round.is_store_recovering && (remedy == Remedy::OtherAddress || is_overdue) {
            return None;
        }
        if round.has_timed_out && !self.is_urgent() {
            self.silence_limit = self.silence_limit.saturating_mul(2);
        }
        let mut pause = pause_after_refusal(failing_for, code, failed.retry_after);
        if let Some(left) = &mut self.retries_left {
            *left = left.checked_sub(1)?;
            let doubling = MAX_COUNTED_PAUSE.min(MIN_COUNTED_PAUSE + failing_for);
            let suggested = failed.retry_after.filter(|time| !time.is_zero());
            pause = with_jitter(suggested.unwrap_or(doubling));
        }
        let mut needed = pause;
        // If the deadline cut off the next refusal, the outcome would be unknown.
        if code.is_some() && self.in_doubt.is_none() {
            needed = needed.saturating_add(self.attempted_at.elapsed());
        }
        (needed < self.time_left()).then_some(pause)
    }

    fn remedy(&self, failed: &AttemptError) -> Remedy {
        let has_waited = self.attempted_at.elapsed() >= NO_LEADER_RETRY_LIMIT;
        let is_brief = self.retries_left.is_some() && self.candidates == 1;
        match (&failed.error.kind, failed.error.code()) {
            (ErrorKind::Tls | ErrorKind::Protocol, _) | (_, Some(Code::LogPoisoned)) => {
                Remedy::OtherAddress
            }
            (_, Some(Code::NoLeader)) if has_waited && is_brief => Remedy::Nothing,
            (_, Some(Code::DeadlineExceeded)) if is_brief => Remedy::Nothing,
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
    fn record_answer(&self) {
        *locked(&self.shared.answered_at) = Instant::now();
    }

    /// Sends a request and reads its response, with retries where they are safe.
    pub(crate) async fn call(&self, call: ApiRequest) -> Result<ApiResponse> {
        let mut attempts = Attempts::new(self, call);
        loop {
            attempts.wait_for_slot().await?;
            let plan = attempts.plan()?;
            let outcome = timeout(
                attempts.time_left(),
                Box::pin(self.call_once(&attempts.call, plan)),
            )
            .await;
            match outcome.unwrap_or_else(|_| Err(attempts.time_out())) {
                Ok(response) => {
                    // Only now is it certain that the key was the reason for the refusal.
                    if attempts.was_key_refused {
                        self.shared.key_support.record_refusal();
                    }
                    locked(&self.shared.budget).record_success();
                    self.record_answer();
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
        let limit = if plan.may_be_repeated {
            plan.silence_limit
        } else {
            Duration::MAX
        };
        let body = body.read(limit).await?;
        Ok(ApiResponse {
            status: parts.status,
            headers: parts.headers,
            body,
        })
    }

    /// Opens a streaming response, with retries. Returns when the headers arrive.
    pub(crate) async fn open_with_retries(&self, call: ApiRequest) -> Result<Body> {
        let mut attempts = Attempts::new(self, call);
        loop {
            attempts.wait_for_slot().await?;
            let plan = attempts.plan()?;
            let outcome = timeout(
                attempts.time_left(),
                Box::pin(self.send(&attempts.call, plan)),
            )
            .await;
            match outcome.unwrap_or_else(|_| Err(attempts.time_out())) {
                Ok(response) => return Ok(response.into_body()),
                Err(failed) => sleep(attempts.record_failure(failed)?).await,
            }
        }
    }

    /// Opens a streaming response at one of the given addresses, without a slot or retries.
    pub(crate) async fn open(
        &self,
        call: &ApiRequest,
        address: usize,
        follows_silence: bool,
    ) -> std::result::Result<http::Response<Body>, AttemptError> {
        let plan = AttemptPlan {
            address,
            time_left: self.settings.deadline,
            silence_limit: self.settings.silence_limit(),
            follows_silence,
            may_be_repeated: true,
        };
        match timeout(self.settings.deadline, Box::pin(self.send(call, plan))).await {
            Ok(response) => response,
            Err(_) => Err(timeout_error(
                self.shared.addresses.base(address),
                self.settings.deadline,
            )
            .into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(code: Code) -> AttemptError {
        AttemptError {
            error: Error::api(firn_api::http::Problem::new(code, "refused")),
            retry_after: Some(Duration::ZERO),
        }
    }

    fn write_of(client: &crate::Client) -> Attempts<'_> {
        Attempts::new(
            client.transport(),
            ApiRequest::write(http::Method::POST, "/v1/batch".into()),
        )
    }

    #[test]
    fn overload_uses_up_the_budget_and_a_failover_does_not() {
        let client = crate::Client::connect("127.0.0.1:1").unwrap();
        let retried = |code| {
            (0..2_000)
                .filter(|_| write_of(&client).record_failure(refusal(code)).is_ok())
                .count()
        };
        assert!(retried(Code::Overloaded) < 1_500);
        assert_eq!(retried(Code::NoLeader), 2_000);
    }

    #[test]
    fn a_renewal_needs_no_budget_and_grows_no_more_patient() {
        let mut client = crate::Client::connect("127.0.0.1:1").unwrap();
        for (priority, factor) in [(Priority::New, 2), (Priority::Urgent, 1)] {
            client.transport.settings.priority = priority;
            let mut attempts = write_of(&client);
            attempts.attempted_at -= MAX_SILENCE_LIMIT;
            attempts.record_failure(attempts.time_out()).unwrap();
            assert_eq!(attempts.silence_limit, MAX_SILENCE_LIMIT * factor);
        }
        for _ in 0..2_000 {
            write_of(&client)
                .record_failure(refusal(Code::Overloaded))
                .unwrap();
        }
    }

    #[test]
    fn a_write_may_be_held_for_half_its_deadline() {
        let mut client = crate::Client::connect("127.0.0.1:1").unwrap();
        assert_eq!(write_of(&client).call.headers, []);
        let hurried = client.deadline(Duration::from_secs(1));
        assert_eq!(
            write_of(&hurried).call.headers,
            [(KV_MAX_WAIT, "500".into())]
        );
        client.transport.settings.gives_way = false;
        assert_eq!(write_of(&client).call.headers, [(KV_MAX_WAIT, "0".into())]);
    }

    /// Queues 60 calls of 7 seconds each, and counts those that get their turn.
    async fn count_served(client: &crate::Client, is_answered: bool) -> usize {
        let mut calls = tokio::task::JoinSet::new();
        for _ in 0..60 {
            let client = client.clone();
            calls.spawn(async move {
                let mut attempts = write_of(&client);
                attempts.wait_for_slot().await.ok()?;
                sleep(Duration::from_secs(7)).await;
                if is_answered {
                    attempts
                        .record_failure(
                            Error::api(firn_api::http::Problem::new(Code::NotFound, "")).into(),
                        )
                        .unwrap_err();
                }
                Some(())
            });
        }
        calls.join_all().await.into_iter().flatten().count()
    }

    #[tokio::test(start_paused = true)]
    async fn a_queue_that_moves_uses_up_only_a_chosen_deadline() {
        let client = crate::Client::builder("127.0.0.1:1")
            .connections(1)
            .build()
            .unwrap();
        assert_eq!(count_served(&client, true).await, 47);
        assert_eq!(count_served(&client, false).await, 5);
        assert_eq!(
            count_served(&client.deadline(Duration::from_secs(30)), true).await,
            5
        );
    }

    #[tokio::test]
    async fn a_write_in_doubt_passes_the_calls_that_have_not_begun() {
        let client = crate::Client::builder("127.0.0.1:1")
            .connections(1)
            .build()
            .unwrap();
        let order = Mutex::new(String::new());
        let run = async |name, is_in_doubt: bool| {
            let mut attempts = write_of(&client);
            attempts.in_doubt = is_in_doubt.then(|| Error::new(ErrorKind::Unknown, "lost"));
            attempts.wait_for_slot().await.unwrap();
            locked(&order).push(name);
            tokio::task::yield_now().await;
        };
        tokio::join!(
            run('a', false),
            run('b', false),
            run('c', false),
            run('!', true)
        );
        assert_eq!(*locked(&order), "ab!c");
    }

    #[test]
    fn a_slow_refusal_is_not_repeated_into_the_deadline() {
        let client = crate::Client::connect("127.0.0.1:1").unwrap();
        let mut attempts = write_of(&client);
        attempts.started_at -= Duration::from_secs(21);
        attempts.attempted_at -= Duration::from_secs(10);
        let error = attempts
            .record_failure(refusal(Code::NoLeader))
            .unwrap_err();
        assert_eq!(error.code(), Some(Code::NoLeader));
    }

    #[test]
    fn only_an_address_that_never_responded_is_given_up_early() {
        let client = crate::Client::connect("127.0.0.1:1").unwrap();
        for is_known in [false, true] {
            client
                .transport()
                .shared
                .has_had_response
                .store(is_known, Ordering::Relaxed);
            let mut attempts = write_of(&client);
            attempts.first_failed_at = Some(Instant::now() - MISDIRECTED_LIMIT);
            let refused = Error::new(ErrorKind::Unreachable, "refused");
            assert_eq!(attempts.record_failure(refused.into()).is_ok(), is_known);
        }
    }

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
