//! The state of one call between its attempts. It gives the [`Policy`] its inputs, and carries out its decisions.

#[cfg(test)]
mod tests;

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use firn_api::code::Code;
use firn_api::duration;
use tokio::time::{Instant, timeout};

use crate::backoff::{random_fraction, unique_id};
use crate::error::{Error, ErrorKind, Result};
use crate::stopwatch::Stopwatch;
use crate::task::locked;
use crate::trace::log_retry;
use crate::transport::deadline::Deadline;
use crate::transport::dispatcher::{Kind, Permit, QueueId};
use crate::transport::policy::{Action, FailedAttempt, Key, Policy, Start};
use crate::transport::settings::Purpose;
use crate::transport::{
    ApiRequest, AttemptError, AttemptPlan, SilencePolicy, Transport, timeout_error,
};

/// The longest time for which the server delays a write so that an older transaction can commit first. The header
/// [`KV_MAX_WAIT`] can lower it.
const SERVER_MAX_WAIT: Duration = Duration::from_secs(5);
const KV_MAX_WAIT: &str = "kv-max-wait";
/// The names under which a write carries its key, both in a query and in an operation of a group.
pub(super) const IDEMPOTENCY_KEY: &str = "idempotency_key";
const FIRST_ATTEMPT: &str = "first_attempt";

/// What identifies a write for which the caller has chosen no key.
pub(super) enum RandomKey {
    /// An idempotency key.
    Plain(String),
    /// The ID of the group in which the write was first sent, and its index there.
    FirstAttempt(String),
}

/// Shared by the calls that have failed in the same grouped request. They get the same jitter, so that they retry
/// together, and they take only one token of the retry budget.
#[derive(Debug)]
pub(super) struct SharedFailure {
    random: f64,
    /// How long to wait for the retry token. The first call that takes the token sets this for all.
    token_wait: OnceLock<Duration>,
    has_moved_client: AtomicBool,
}

impl SharedFailure {
    pub(super) fn new() -> Self {
        Self {
            random: random_fraction(),
            token_wait: OnceLock::new(),
            has_moved_client: AtomicBool::new(false),
        }
    }
}

pub(super) struct Attempts<'a> {
    transport: &'a Transport,
    pub(super) policy: Policy,
    pub(super) deadline: Deadline,
    /// The dispatcher's permit to send an ungrouped request. The call usually keeps it between attempts.
    pub(super) permit: Option<Permit>,
    /// The first attempt chooses this, and retries reuse it.
    pub(super) random_key: Option<RandomKey>,
    opens_snapshot: bool,
    was_key_refused: bool,
    /// Started when the current attempt was sent.
    attempt_age: Stopwatch,
    /// The error that the call returns if no further attempt can be sent.
    last_error: Option<Error>,
    doubt: Option<Doubt>,
}

/// A write that may have been applied.
struct Doubt {
    /// The latest error after which it was unknown whether the write was applied.
    error: Error,
    /// The time since the first attempt that may have been applied was sent.
    key_age: Stopwatch,
}

impl<'a> Attempts<'a> {
    /// Creates the state of a new call. Reads only the flags of `request`, not its target or body.
    pub(super) fn new(transport: &'a Transport, request: &ApiRequest) -> Self {
        let settings = &transport.settings;
        let addresses = if request.stays_on_node {
            1
        } else {
            transport.address_count()
        };
        let may_retry = addresses > 1 || settings.retries != Some(0);
        let key = if !request.takes_idempotency_key {
            Key::Missing
        } else if transport.own_key.is_some() {
            Key::Own
        } else if settings.idempotency_keys && may_retry && !transport.shared.keyless.is_active() {
            Key::Random
        } else {
            Key::Missing
        };
        let start = Start {
            addresses,
            is_write: !request.idempotent,
            key,
            is_renewal: transport.is_renewal(),
            silence_limit: settings.silence_limit(),
            retries: settings.retries,
            may_apply_twice: request.unconditional_write && settings.repeat_writes,
            may_have_large_reply: request.may_have_large_reply,
        };
        let age = Stopwatch::start();
        Self {
            transport,
            policy: Policy::new(start, transport.current_address()),
            deadline: Deadline::new(age.started_at(), settings.deadline, settings.is_patient),
            permit: None,
            random_key: None,
            opens_snapshot: request.opens_snapshot,
            was_key_refused: false,
            attempt_age: age,
            last_error: None,
            doubt: None,
        }
    }

    /// Whether a random idempotency key still has to be generated for this call.
    pub(super) fn needs_key(&self) -> bool {
        self.policy.has_key && self.named_key().is_none()
    }

    /// Returns the name and the text of the key that the next attempt carries.
    pub(super) fn named_key(&self) -> Option<(&'static str, &str)> {
        if !self.policy.has_key {
            return None;
        }
        match &self.random_key {
            Some(RandomKey::Plain(key)) => Some((IDEMPOTENCY_KEY, key)),
            Some(RandomKey::FirstAttempt(place)) => Some((FIRST_ATTEMPT, place)),
            None => Some((IDEMPOTENCY_KEY, self.transport.own_key.as_deref()?)),
        }
    }

    /// Adds the idempotency key and the headers of a write to `request`.
    pub(super) fn complete(&mut self, mut request: ApiRequest) -> ApiRequest {
        if self.needs_key() {
            self.random_key = Some(RandomKey::Plain(unique_id()));
        }
        if let Some((name, key)) = self.named_key() {
            request.add_parameter(name, key);
        }
        let settings = &self.transport.settings;
        // Each attempt states the time anew, so that the waiter keeps its place through a failover.
        if let Purpose::LockWait { since, .. } = settings.purpose {
            request.add_parameter("waited", &duration::print(since.elapsed()));
        }
        let max_wait = if settings.gives_way {
            settings.deadline / 2
        } else {
            Duration::ZERO
        };
        if request.takes_idempotency_key && max_wait < SERVER_MAX_WAIT {
            request
                .headers
                .push((KV_MAX_WAIT, max_wait.as_millis().to_string()));
        }
        request
    }

    /// Returns the dispatcher's queue for the next attempt. That is the queue for `kind`, except that lock renewals,
    /// follow-ups and writes that may have been applied have separate queues.
    pub(super) fn queue(&self, kind: Kind, node: Option<Arc<str>>) -> QueueId {
        let kind = match self.transport.settings.purpose {
            Purpose::Renewal(_) => Kind::Renewal,
            Purpose::FollowUp | Purpose::LockWait { .. } => Kind::FollowUp,
            Purpose::New if self.policy.is_in_doubt => Kind::FollowUp,
            Purpose::New => kind,
        };
        QueueId { kind, node }
    }

    /// The address of the next attempt. `None` until one has failed: the call then uses the client's current address.
    pub(super) fn own_address(&self) -> Option<usize> {
        self.last_error.as_ref().map(|_| self.policy.address)
    }

    /// Returns the age of the idempotency key, if the write may have been applied and so can be retried only within
    /// `REPEAT_LIMIT`.
    pub(super) fn expiring_key(&self) -> Option<Stopwatch> {
        let doubt = self.doubt.as_ref()?;
        (!self.policy.is_repeatable(Duration::MAX)).then_some(doubt.key_age)
    }

    fn key_age(&self) -> Duration {
        self.doubt
            .as_ref()
            .map_or(Duration::ZERO, |doubt| doubt.key_age.elapsed())
    }

    pub(super) fn silence_policy(&self) -> SilencePolicy {
        let policy = &self.policy;
        let key_age_at_retry = self.key_age().saturating_add(policy.silence_limit);
        SilencePolicy {
            silence_limit: policy.silence_limit,
            is_trusting: policy.is_trusting,
            is_renewal: self.transport.is_renewal(),
            may_be_repeated: !policy.is_last_attempt() && policy.is_repeatable(key_age_at_retry),
            is_only_chance: self.transport.has_only_one_chance(),
        }
    }

    /// Waits for the dispatcher's permit to send an ungrouped request. The deadline may be extended during the wait,
    /// and the call keeps its position in the queue when that happens.
    pub(super) async fn wait_for_permit(&mut self, queue: &QueueId) -> Result<()> {
        if matches!(self.transport.settings.purpose, Purpose::LockWait { .. }) {
            return Ok(());
        }
        let queued_at = Instant::now();
        let before_wait = self.deadline;
        let mut admission = pin!(self.transport.shared.dispatcher.admit(queue));
        while self.permit.is_none() {
            let limit = self.deadline.time_to_start(Instant::now());
            self.permit = timeout(limit, &mut admission).await.ok();
            self.deadline = before_wait.after_wait(queued_at, self.transport.answered_at());
            if self.permit.is_none() && self.deadline.time_to_start(Instant::now()).is_zero() {
                return Err(self.unsent_error());
            }
        }
        Ok(())
    }

    /// The error of a call whose next attempt cannot begin in time.
    pub(super) fn unsent_error(&mut self) -> Error {
        let detail = "earlier calls have used all connections until the timeout, and nothing was sent; make fewer \
                      calls at once, or raise the deadline or Builder::connections";
        self.last_error
            .take()
            .unwrap_or_else(|| Error::new(ErrorKind::Unreachable, detail))
    }

    /// Records that an ungrouped attempt is being sent, and returns its address and timeouts. Fails if the write may
    /// have been applied and has become too old to retry, as after a long pause of the process.
    pub(super) fn plan(&mut self) -> Result<AttemptPlan> {
        if self.policy.is_in_doubt && !self.policy.is_repeatable(self.key_age()) {
            return Err(self.unsent_error());
        }
        let address = self
            .own_address()
            .unwrap_or(self.transport.current_address());
        self.record_sending(address, Stopwatch::start());
        Ok(AttemptPlan {
            address,
            time_left: self.deadline.time_left(self.attempt_age.started_at()),
            silence_policy: self.silence_policy(),
        })
    }

    pub(super) fn record_sending(&mut self, address: usize, age: Stopwatch) {
        self.policy.address = address;
        self.attempt_age = age;
    }

    /// Returns the error for an attempt that has reached the deadline. Also closes the idle connections to its address,
    /// which may be just as dead.
    pub(super) fn time_out(&self) -> AttemptError {
        let base = self.transport.shared.addresses.base(self.policy.address);
        self.transport.shared.pool.close_idle(base);
        timeout_error(base, self.transport.settings.deadline).into()
    }

    pub(super) fn record_success(&self) {
        // The call was refused with an idempotency key and has succeeded without one, so the server does not support
        // keys. Stop sending them for a while.
        if self.was_key_refused {
            self.transport.shared.keyless.begin();
        }
        // If a retry has succeeded, send new calls to its address too. Otherwise the client would stay with a node
        // without a quorum, because there a grouped request succeeds and only its operations fail.
        if let Some(address) = self.own_address() {
            self.transport.shared.addresses.adopt(address);
        }
    }

    /// Returns the pause before the next attempt, or the error of the call.
    pub(super) fn record_failure(
        &mut self,
        failed: AttemptError,
        shared_failure: &SharedFailure,
    ) -> Result<Duration> {
        let shared = &self.transport.shared;
        let code = failed.error.code();
        let address = self.policy.address;
        let had_key = self.policy.has_key;
        let key_age = self
            .doubt
            .as_ref()
            .map_or(self.attempt_age, |doubt| doubt.key_age);

        let mut budget = locked(&shared.budget);
        let now = Instant::now();
        let duration = now - self.attempt_age.started_at();
        let token_wait = match shared_failure.token_wait.get() {
            Some(wait) => *wait,
            None => budget.wait_for_token(now),
        };
        let time_left = self.deadline.time_left(now);
        // A gateway only guesses how long an outage lasts, so its 503 must not end a call that has time left.
        let is_guess = failed.is_gateway_refusal && code != Some(Code::RateLimited);
        let retry_after = failed.retry_after.map(|delay| {
            if is_guess && delay > time_left / 2 {
                Duration::ZERO
            } else {
                delay
            }
        });
        let has_first_attempt = matches!(self.named_key(), Some((FIRST_ATTEMPT, _)));
        let decision = self.policy.on_failure(&FailedAttempt {
            error: &failed.error,
            has_timed_out: code.is_none() && duration >= self.policy.silence_limit / 2,
            is_of_one_op: failed.is_of_one_op,
            is_gateway_refusal: failed.is_gateway_refusal,
            has_first_attempt,
            retry_after,
            duration,
            now,
            time_left,
            key_age: key_age.elapsed(),
            token_wait,
            has_had_reply: shared.has_had_response.load(Ordering::Relaxed),
            random: shared_failure.random,
        });
        if decision.takes_token && shared_failure.token_wait.set(token_wait).is_ok() {
            budget.take_token();
        }
        drop(budget);

        if decision.moves_client
            && !shared_failure
                .has_moved_client
                .swap(true, Ordering::Relaxed)
        {
            shared.addresses.leave(address);
        }
        if had_key && !self.policy.has_key {
            self.was_key_refused = code != Some(Code::LimitExceeded);
        }
        // A call that waits for a free snapshot gives up its permit too: other calls may need the connection to finish
        // and free their snapshots.
        if decision.frees_connection || self.opens_snapshot && !decision.pause.is_zero() {
            self.permit = None;
        }
        if decision.action == Action::Fail {
            return Err(failed.error);
        }
        if decision.action != Action::Unknown {
            log_retry(self.transport.base(address), &failed.error, decision.pause);
        }
        let error = self.error_so_far(failed.error, key_age);
        if decision.action == Action::Unknown {
            return Err(error);
        }
        self.last_error = Some(error);
        Ok(decision.pause)
    }

    /// Returns the error to report if the call ends after `error`. If an earlier attempt may have been applied, the
    /// outcome stays unknown even though this attempt was clearly refused.
    fn error_so_far(&mut self, error: Error, key_age: Stopwatch) -> Error {
        if self.policy.is_in_doubt && error.is_outcome_unknown() {
            self.doubt = Some(Doubt {
                error: error.clone(),
                key_age,
            });
            return error;
        }
        match &self.doubt {
            Some(Doubt { error: earlier, .. }) => Error {
                kind: earlier.kind.clone(),
                detail: format!("{}; the retry failed: {error}", earlier.detail),
            },
            None => error,
        }
    }
}
