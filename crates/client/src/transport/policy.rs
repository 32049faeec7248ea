//! The retry policy: whether, where and when a failed call is attempted again.
//!
//! # The problem
//!
//! A call should outlast an election or a dead node, without flooding a server that is overloaded. And a write must not
//! be applied twice. The hard case is a write whose reply is lost, so that it may have been applied: it is *in doubt*.
//! If its second attempt gets `permission_denied`, reporting that error would wrongly say that nothing was written.
//!
//! # The technique
//!
//! Backoff with jitter, server pushback and a retry budget, as in gRPC's proposal A6 ("gRPC Retry Design"). In
//! addition, a write carries an *idempotency key*. The server stores the write's result under that key for 10 minutes,
//! and answers a repeated request with the stored result. Each failure leads to one of four remedies:
//!
//! | Failure | Remedy |
//! |---|---|
//! | unreachable, no response, `no_leader`, `overloaded` | the next address at once, and this one again later |
//! | `rate_limited`, `key_locked` | the same address, after a backoff |
//! | an error of TLS or of the protocol, `log_poisoned`, `version_too_old` | only another address |
//! | an error that is not transient, such as `permission_denied` | none: the call ends |
//!
//! A *round* is one attempt at each address, with no backoff in between. A failure from the table's second row ends the
//! round early. The call ends if all failures of a round are from the table's third row. Otherwise it sleeps for 50 to
//! 100 % of a limit. That limit is half the time since the call's first failure, kept between 10 ms and 1 s. A longer
//! `Retry-After` wins, unless the error indicates a failover, as `no_leader` and `shutting_down` do. A retry after an
//! overload or a timeout also waits for a token from a bucket that all calls of the client share (`budget`). An attempt
//! times out when it has had no sign of life for the *silence limit*, which is at first a third of the call's timeout,
//! kept between 0.5 and 3 s. That limit doubles after each round with a timeout. Lock renewals start with a limit that
//! suits their TTL, and are exempt from the budget and from the doubling.
//!
//! By default, retries go on until the call's deadline. They end after 3 s if every failure suggests a wrong address.
//! Three failures do: a TLS error, `not_leader`, and an unreachable address while the client has never had a response.
//! The caller can instead limit the number of rounds (*counted retries*), which then have a longer backoff.
//!
//! A server may be unable to store an idempotency key, for example on a full disk. If the client has generated that
//! key, and the write is not in doubt, the write is sent again without it.
//!
//! A key for each write of a group would cost the server a stored result for each. So the group has one random
//! `group_id`, and a write that has no key yet is identified by that ID and its index. Each later attempt of it carries
//! `first_attempt=ID-INDEX` in place of `idempotency_key`. This counts as a random key in all rules.
//!
//! # What follows an attempt
//!
//! A call is *certain* until an attempt of a write may have been applied. To *move on* is to retry at the next address.
//!
//! | The attempt ends with | A certain call | A write in doubt |
//! |---|---|---|
//! | `no_response`, `outcome_unknown`, `deadline_exceeded` | moves on; a write is now in doubt | moves on |
//! | `unreachable`, `shutting_down`, `no_leader`, `not_leader`, `wrong_shard` | moves on | moves on |
//! | `overloaded`, `too_many_connections` | moves on | moves on |
//! | `log_poisoned`, `version_too_old` | moves on, and gives up after one such error for each address | the same |
//! | `rate_limited`, `key_locked` | backs off, and retries at the same address | the same |
//! | `unsupported`, with a random key | is sent again at once, without the key | gives up |
//! | `unknown_parameter`, with `first_attempt` | moves on | moves on |
//! | `condition_failed`, `wrong_type`, `invalid_argument` | fails with that error | the same: it is the stored result |
//! | `lock_busy` | fails with that error | the same: no attempt has taken the lock |
//! | any other error | gives up | gives up |
//!
//! A certain call that gives up fails with its last error, and a write in doubt with an unknown outcome. A call also
//! gives up if its deadline would pass during the backoff. After a refusal, there must also be time for an attempt as
//! long as the refused one.
//!
//! * **Moving on.** New calls begin at the next address too. After a `no_leader` for one call of a group, they follow
//!   only when that call has succeeded elsewhere.
//! * **Groups.** Each call retries by itself, in another group or alone. If a whole group fails, its calls retry
//!   together, and take one token of the budget.
//! * **IDs of groups.** A group gets an ID only if the group before it got a reply with the header `KV-Group-IDs`.
//!   Otherwise each write gets a key of its own. A write never changes its identity, because a proxy may have sent it
//!   to another node before it was refused.
//! * **Gateways.** A 429 from a proxy counts as `rate_limited`, and a 503 as `no_response`. After either, the retry
//!   takes a token, its backoff is at least the seconds of `Retry-After`, and the calls of a group stay in groups. The
//!   `Retry-After` of a 503 is ignored if it is over half of the call's remaining time.
//! * **Busy nodes.** A node that is too busy to read a request cannot confirm it to a probe, and so looks silent. Once
//!   one attempt has timed out, later attempts therefore wait for as long as the node answers probes at all.
//! * **Renewals of locks** must reach a working node before the lock expires, so they fail over sooner. Their silence
//!   limit is a twentieth of the TTL, between 0.5 s and 3 s. After silence, they retry almost at once. The rule for
//!   busy nodes does not apply, because behind a load balancer another node may answer the probe.
//!
//! # Example
//!
//! A put with the idempotency key K, the addresses A and B, and a deadline of 30 s:
//!
//! ```text
//!   0 ms  A  applies the put, and crashes before it replies   in doubt; try B at once
//!   2 ms  B  no_leader                                        the round is over; sleep 5 to 10 ms
//!            ... more rounds fail during the election ...
//! 600 ms  B  no_leader                                        sleep 150 to 300 ms
//! 800 ms  A  unreachable                                      try B at once
//! 802 ms  B  is the leader, and finds the result under K      success; the put was applied once
//! ```
//!
//! Had B answered `permission_denied` at 802 ms, the call would have ended with an unknown outcome.
//!
//! # Invariants
//!
//! 1. A write in doubt is sent again only with the same idempotency key, and only within [`REPEAT_LIMIT`] (2 minutes).
//!    The exception is a write that the caller allows to be applied twice ([`Start::may_apply_twice`]).
//! 2. A write in doubt ends with its stored result (which may be `condition_failed`), or with an unknown outcome.
//! 3. An idempotency key that the caller has chosen is never left out.
//!
//! The policy is a state machine without I/O, clocks or randomness of its own. It stores nothing, so a crash of the
//! client loses a generated key. The clients in all languages implement what this comment says, and run the vectors in
//! `tests/clients/packages/policy.json`. Only the Rust client has counted retries and `may_apply_twice`.

#[cfg(test)]
mod tests;

use std::time::Duration;

use firn_api::code::Code;
use firn_api::limits::IDEMPOTENCY_WINDOW_MS;
use tokio::time::Instant;

use crate::backoff::{pause_after_refusal, with_jitter};
use crate::error::{Error, ErrorKind};

/// How long a write that may have been applied is retried at most, whatever the call's deadline: 2 minutes. The server
/// remembers the write's idempotency key five times as long.
pub(super) const REPEAT_LIMIT: Duration = Duration::from_millis(IDEMPOTENCY_WINDOW_MS / 5);
/// How long a call retries if every failure suggests a wrong address, such as a TLS error, or no connection to a server
/// that has never responded.
const MISDIRECTED_LIMIT: Duration = Duration::from_secs(3);
/// The bounds of the backoff (before jitter) if the caller has limited the number of retries. With the usual, shorter
/// backoff, all retries would be used up before an election ends.
const MIN_COUNTED_PAUSE: Duration = Duration::from_millis(50);
const MAX_COUNTED_PAUSE: Duration = Duration::from_secs(2);
/// If the retries are limited and there is only one address, a `no_leader` error is not retried if the server took at
/// least this long to return it.
const NO_LEADER_RETRY_LIMIT: Duration = Duration::from_secs(5);

/// The source of a call's idempotency key: it has none, the client generates a random one, or the caller gave its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Missing,
    Random,
    Own,
}

/// What is known of a call before its first attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Start {
    /// The number of addresses that may serve the call.
    pub(super) addresses: usize,
    pub(super) is_write: bool,
    pub(super) key: Key,
    pub(super) is_renewal: bool,
    pub(super) silence_limit: Duration,
    /// How many times the call may try all addresses again after the first round. `None` if only the deadline limits
    /// that.
    pub(super) retries: Option<u32>,
    /// The caller accepts that this write is applied twice.
    pub(super) may_apply_twice: bool,
    /// Whether to retry the write without its generated idempotency key if the server finds the reply too large to
    /// store.
    pub(super) may_have_large_reply: bool,
}

/// A failed attempt, and everything else that the decision depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedAttempt<'a> {
    pub(super) error: &'a Error,
    /// The client has stopped waiting for the connection or for the response.
    pub(super) has_timed_out: bool,
    /// Whether the error concerns only one operation of a grouped request, and not the request as a whole.
    pub(super) is_of_one_op: bool,
    /// Whether a proxy has answered with 429 or 503 in place of the store.
    pub(super) is_gateway_refusal: bool,
    /// Whether the call is identified by `first_attempt`, which an old server does not know.
    pub(super) has_first_attempt: bool,
    pub(super) retry_after: Option<Duration>,
    pub(super) duration: Duration,
    pub(super) now: Instant,
    pub(super) time_left: Duration,
    /// The time since the first attempt that may have been applied was sent.
    pub(super) key_age: Duration,
    /// The time until the retry budget has a token.
    pub(super) token_wait: Duration,
    /// Whether any call of the client has ever had a response.
    pub(super) has_had_reply: bool,
    /// A random number from 0 to 1, for the jitter of the backoff.
    pub(super) random: f64,
}

impl FailedAttempt<'_> {
    fn is_first_attempt_refused(&self) -> bool {
        self.has_first_attempt && self.error.code() == Some(Code::UnknownParameter)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Action {
    #[default]
    Retry,
    /// End with the error of this attempt.
    Fail,
    /// End with an unknown outcome.
    Unknown,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Decision {
    pub(super) action: Action,
    pub(super) pause: Duration,
    /// New calls should no longer begin at the address that has failed.
    pub(super) moves_client: bool,
    pub(super) takes_token: bool,
    /// Whether the call gives up its connection permit during the backoff. An ungrouped call usually keeps the permit,
    /// so that a busy store gets fewer requests.
    pub(super) frees_connection: bool,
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
#[derive(Clone, Copy, Debug, Default)]
struct Round {
    failures: usize,
    /// Whether at least one of the failures may be temporary, as during an election.
    is_worth_repeating: bool,
    has_timed_out: bool,
}

/// The retry state of one call. The `pub(super)` fields describe the call's next attempt.
#[derive(Debug)]
pub(super) struct Policy {
    pub(super) address: usize,
    pub(super) has_key: bool,
    pub(super) is_in_doubt: bool,
    pub(super) silence_limit: Duration,
    /// Whether the next attempt keeps waiting while the server answers health probes, even if the probes do not list
    /// the attempt as running. Set after a timeout.
    pub(super) is_trusting: bool,
    start: Start,
    retries_left: Option<u32>,
    failing_since: Option<Instant>,
    /// Whether some failure has suggested that the addresses do lead to the store, so that `MISDIRECTED_LIMIT` does not
    /// apply.
    has_met_store: bool,
    round: Round,
}

impl Policy {
    pub(super) fn new(start: Start, address: usize) -> Self {
        Self {
            address,
            has_key: start.key != Key::Missing,
            is_in_doubt: false,
            silence_limit: start.silence_limit,
            is_trusting: false,
            start,
            retries_left: start.retries,
            failing_since: None,
            has_met_store: false,
            round: Round::default(),
        }
    }

    /// Whether the call may be sent again although an attempt may have been applied `key_age` ago.
    pub(super) fn is_repeatable(&self, key_age: Duration) -> bool {
        let has_fresh_key = self.has_key && key_age < REPEAT_LIMIT;
        !self.start.is_write || has_fresh_key || self.start.may_apply_twice
    }

    /// Whether the caller's limit on retries allows no attempt after the next one.
    pub(super) fn is_last_attempt(&self) -> bool {
        self.retries_left == Some(0) && self.round.failures + 1 >= self.start.addresses
    }

    pub(super) fn on_failure(&mut self, failed: &FailedAttempt<'_>) -> Decision {
        let code = failed.error.code();
        let mut decision = Decision::default();
        if self.must_drop_key(code) {
            self.has_key = false;
            return decision;
        }
        self.is_in_doubt |= self.start.is_write && failed.error.is_outcome_unknown();
        let remedy = self.remedy(failed);
        let is_of_some_keys = matches!(code, Some(Code::NoLeader | Code::KeyLocked));
        let moves_call = matches!(remedy, Remedy::FailOver | Remedy::OtherAddress);
        if moves_call && self.start.addresses > 1 {
            self.address = (self.address + 1) % self.start.addresses;
            decision.moves_client = !(failed.is_of_one_op && is_of_some_keys);
        }
        let Some(mut pause) = self.choose_pause(failed, remedy) else {
            return self.give_up(code, decision);
        };
        let is_load = failed.is_gateway_refusal || adds_load(failed.error);
        let takes_token = is_load && !self.start.is_renewal;
        if takes_token {
            pause = pause.max(failed.token_wait);
        }
        let is_too_old = !self.is_repeatable(failed.key_age.saturating_add(pause));
        if pause >= failed.time_left || self.is_in_doubt && is_too_old {
            return self.give_up(code, decision);
        }
        decision.pause = pause;
        decision.takes_token = takes_token;
        decision.frees_connection = is_of_some_keys && !pause.is_zero();
        decision
    }

    fn must_drop_key(&self, code: Option<Code>) -> bool {
        let is_refused = match code {
            Some(Code::Unsupported) => true,
            Some(Code::LimitExceeded) => self.start.may_have_large_reply,
            _ => false,
        };
        let is_safe = !self.is_in_doubt || self.start.may_apply_twice;
        is_refused && is_safe && self.has_key && self.start.key == Key::Random
    }

    fn remedy(&self, failed: &FailedAttempt<'_>) -> Remedy {
        let is_brief = self.retries_left.is_some() && self.start.addresses == 1;
        let has_waited = failed.duration >= NO_LEADER_RETRY_LIMIT;
        match (&failed.error.kind, failed.error.code()) {
            (ErrorKind::Tls | ErrorKind::Protocol, _) => Remedy::OtherAddress,
            (_, Some(Code::LogPoisoned | Code::VersionTooOld)) => Remedy::OtherAddress,
            _ if failed.is_first_attempt_refused() => Remedy::FailOver,
            (_, Some(Code::NoLeader)) if is_brief && has_waited => Remedy::Nothing,
            (_, Some(Code::DeadlineExceeded)) if is_brief => Remedy::Nothing,
            (_, Some(Code::LockBusy)) => Remedy::Nothing,
            (ErrorKind::Unreachable, _) => Remedy::FailOver,
            _ if failed.error.is_outcome_unknown() => Remedy::FailOver,
            (_, Some(Code::RateLimited | Code::KeyLocked)) => Remedy::Wait,
            // A transient error from the server guarantees that nothing was written, so a retry is safe.
            (_, Some(code)) if code.is_transient() || failed.retry_after.is_some() => {
                Remedy::FailOver
            }
            // An error without a code comes from a proxy, which may have forwarded the request. So only reads retry.
            (_, None) if failed.retry_after.is_some() && !self.start.is_write => Remedy::Wait,
            _ => Remedy::Nothing,
        }
    }

    /// Returns the backoff before the next attempt, which is zero until the round has tried every address. Returns
    /// `None` if the call should give up.
    fn choose_pause(&mut self, failed: &FailedAttempt<'_>, remedy: Remedy) -> Option<Duration> {
        if remedy == Remedy::Nothing {
            return None;
        }
        let failing_for = failed.now - *self.failing_since.get_or_insert(failed.now);
        self.record(failed, remedy);
        if remedy != Remedy::Wait && self.round.failures < self.start.addresses {
            return Some(Duration::ZERO);
        }
        let round = std::mem::take(&mut self.round);
        let is_misdirected = !self.has_met_store && failing_for >= MISDIRECTED_LIMIT;
        if !round.is_worth_repeating || is_misdirected && self.retries_left.is_none() {
            return None;
        }
        if round.has_timed_out {
            self.silence_limit = self.silence_limit.saturating_mul(2);
        }
        let code = failed.error.code();
        // A lock renewal that has timed out has waited long enough, so it gets the shortest backoff. A growing backoff
        // would halve the number of attempts that fit into the lock's TTL.
        let backoff_age = if self.start.is_renewal && failed.has_timed_out {
            Duration::ZERO
        } else {
            failing_for
        };
        let mut pause = pause_after_refusal(backoff_age, code, failed.retry_after, failed.random);
        if let Some(left) = &mut self.retries_left {
            *left = left.checked_sub(1)?;
            let doubling = MAX_COUNTED_PAUSE.min(MIN_COUNTED_PAUSE + failing_for);
            let suggested = failed.retry_after.filter(|time| !time.is_zero());
            pause = with_jitter(suggested.unwrap_or(doubling), failed.random);
        }
        // If the server has clearly refused, do not retry when the deadline would probably cut the retry off. The
        // caller would then get an unknown outcome instead of a definite error.
        let is_refusal = code.is_some() && !failed.error.is_outcome_unknown();
        if is_refusal && pause.saturating_add(failed.duration) >= failed.time_left {
            return None;
        }
        Some(pause)
    }

    fn record(&mut self, failed: &FailedAttempt<'_>, remedy: Remedy) {
        let seems_wrong = match failed.error.kind {
            ErrorKind::Unreachable => !failed.has_had_reply,
            ErrorKind::Tls => true,
            _ => failed.error.code() == Some(Code::NotLeader),
        };
        self.has_met_store |= !seems_wrong;
        self.round.failures += 1;
        self.round.is_worth_repeating |= remedy != Remedy::OtherAddress;
        // After a timeout, later attempts wait longer, except for lock renewals: a load balancer may choose the same
        // frozen node again, and a longer wait would use up the lock's TTL.
        if !self.start.is_renewal {
            self.round.has_timed_out |= failed.has_timed_out;
            self.is_trusting |= matches!(failed.error.kind, ErrorKind::Deadline);
        }
    }

    fn give_up(&self, code: Option<Code>, decision: Decision) -> Decision {
        // The server stores these errors under the idempotency key. If an earlier attempt had succeeded, the retry
        // would have got that success instead. That also holds for `lock_busy`, which is not stored.
        let is_stored = matches!(
            code,
            Some(Code::ConditionFailed | Code::WrongType | Code::InvalidArgument | Code::LockBusy)
        );
        let is_certain = !self.is_in_doubt || self.has_key && is_stored;
        let action = if is_certain {
            Action::Fail
        } else {
            Action::Unknown
        };
        Decision { action, ..decision }
    }
}

/// Whether a retry adds load to a server that is struggling already.
fn adds_load(error: &Error) -> bool {
    let is_busy = matches!(
        error.code(),
        Some(Code::Overloaded | Code::TooManyConnections | Code::DeadlineExceeded)
    );
    is_busy || matches!(error.kind, ErrorKind::Deadline)
}
