"""The retry policy: whether, where and when a call is attempted again. All times are in seconds.

This is a state machine without I/O, clocks or randomness of its own. The clients in all languages implement the rules
at the top of crates/client/src/transport/policy.rs, and run the vectors in policy.json.

The hard case is a write whose reply is lost: it is *in doubt*. It is sent again only with the same idempotency key, and
ends with its stored result or with an unknown outcome. For example, the first attempt is applied but its reply is lost,
and the second gets `permission_denied`. Reporting that error would say that nothing was written.
"""

from dataclasses import dataclass, replace
from typing import Literal

_IN_DOUBT = {"no_response", "outcome_unknown", "deadline_exceeded"}
_BUSY = {"overloaded", "too_many_connections"}
_FAIL_OVER = _IN_DOUBT | _BUSY | {"unreachable", "shutting_down", "no_leader", "not_leader", "wrong_shard"}
_WAIT = {"rate_limited", "key_locked"}
_ONLY_ELSEWHERE = {"log_poisoned", "version_too_old"}
RETRIED = _FAIL_OVER | _WAIT | _ONLY_ELSEWHERE
ONLY_SOME_KEYS = {"no_leader", "key_locked"}
_KEY_REFUSED = "unsupported"
# How an old server refuses `first_attempt`.
UNKNOWN_PARAMETER = "unknown_parameter"
# With these errors, the server has looked the idempotency key up, so no earlier attempt can have succeeded.
_CERTAIN = {"condition_failed", "wrong_type", "invalid_argument", "lock_busy"}

_SHORTEST_BACKOFF = 0.01
_LONGEST_BACKOFF = 1.0
# A client that has never had a reply takes its addresses for wrong after this time.
_FIRST_CONTACT_LIMIT = 3.0
# How long a write in doubt is repeated, whatever the timeout. The server remembers its key for 600.
REPEAT_LIMIT = 120.0


@dataclass(frozen=True)
class Start:
    """What is known of a call before its first attempt."""

    addresses: int
    address: int
    silence_limit: float
    is_write: bool = False
    # The idempotency key: chosen by the client, chosen by the caller, or missing.
    key: Literal["random", "own", "none"] = "none"
    is_renewal: bool = False


@dataclass(frozen=True)
class FailedAttempt:
    """A failed attempt, and everything else that the decision depends on."""

    code: str
    # The client has stopped waiting for the connection or for the response.
    has_timed_out: bool
    has_bad_certificate: bool
    # The error is that of one operation in the reply to a group.
    is_of_one_op: bool
    # A proxy has answered with 429 or 503 in place of the store.
    is_gateway_refusal: bool
    # The call is identified by `first_attempt`, which an old server does not know.
    has_first_attempt: bool
    retry_after: float
    duration: float
    now: float
    time_left: float
    # The time since the first attempt that may have been applied was sent.
    key_age: float
    # The time until the retry budget has a token.
    token_wait: float
    # Whether any call of the client has ever had a response.
    has_had_reply: bool
    # At least 0, and below 1.
    random: float

    def is_first_attempt_refused(self) -> bool:
        return self.has_first_attempt and self.code == UNKNOWN_PARAMETER

    def was_abandoned(self) -> bool:
        return self.code == "no_response" and self.has_timed_out

    def was_busy(self) -> bool:
        return self.code in _BUSY or self.is_gateway_refusal

    def retry_adds_load(self) -> bool:
        return self.was_abandoned() or self.was_busy() or self.code == "deadline_exceeded"


@dataclass(frozen=True)
class Decision:
    action: Literal["retry", "fail", "unknown"]
    # New calls should no longer begin at the address that has failed.
    moves_client: bool = False
    pause: float = 0.0
    takes_token: bool = False
    # A call that goes alone keeps its connection through the pause, so that a busy store gets fewer requests.
    keeps_connection: bool = True


def is_final(code: str) -> bool:
    """Whether any call fails with this error if its first attempt gets it."""
    return code not in RETRIED and code != _KEY_REFUSED


def backoff(failing_for: float, random: float) -> float:
    """The pause of something that has been failing for a time. It makes an outage at most half as long again."""
    longest = min(max(failing_for / 2, _SHORTEST_BACKOFF), _LONGEST_BACKOFF)
    return longest * (1 + random) / 2


class Policy:
    """The state of one call. The public fields describe its next attempt. A round has one attempt for each address."""

    def __init__(self, start: Start) -> None:
        self.address = start.address
        self.has_key = start.key != "none"
        self.is_in_doubt = False
        self.silence_limit = start.silence_limit
        # Whether a probe that does not list the attempt counts as a sign of life.
        self.is_trusting = False
        self._start = start
        self._failing_since: float | None = None
        self._moves = 0
        self._unreachable = 0
        self._bad_certificates = 0
        self._only_elsewhere = 0
        self._round_has_timed_out = False

    def on_failure(self, failed: FailedAttempt) -> Decision:
        if failed.is_first_attempt_refused():
            # An old node cannot serve this write, but another may, or this one after its upgrade.
            failed = replace(failed, code="no_leader", is_of_one_op=False)
        code = failed.code
        if code == _KEY_REFUSED and self.has_key and self._start.key == "random" and not self.is_in_doubt:
            self.has_key = False
            return Decision("retry")
        if code not in RETRIED:
            return self._give_up(code, moves_client=False)

        if self._start.is_write and code in _IN_DOUBT:
            self.is_in_doubt = True
        if self._failing_since is None:
            self._failing_since = failed.now
        failing_for = failed.now - self._failing_since
        moves_client = False
        must_pause = True
        if code not in _WAIT:
            moves_client = not (failed.is_of_one_op and code in ONLY_SOME_KEYS)
            must_pause = self._move_on(failed)
        if code in _ONLY_ELSEWHERE and self._only_elsewhere >= self._start.addresses:
            return self._give_up(code, moves_client)
        if must_pause and self._is_misconfigured(failed, failing_for):
            return self._give_up(code, moves_client)

        if self._start.is_renewal and failed.was_abandoned():
            # It has waited already. A growing pause would halve the attempts that fit in the lock's TTL.
            failing_for = 0.0
        pause = _pause_after_round(failed, failing_for) if must_pause else 0.0
        takes_token = failed.retry_adds_load() and not self._start.is_renewal
        if takes_token:
            pause = max(pause, failed.token_wait)
        needed = pause
        if must_pause and code != "unreachable" and code not in _IN_DOUBT:
            # An attempt that the timeout cuts off would turn a clear refusal into an unknown outcome.
            needed += failed.duration
        has_fresh_key = self.has_key and failed.key_age + pause < REPEAT_LIMIT
        if needed >= failed.time_left or (self.is_in_doubt and not has_fresh_key):
            return self._give_up(code, moves_client)
        keeps_connection = pause == 0 or code not in ONLY_SOME_KEYS
        return Decision("retry", moves_client, pause, takes_token, keeps_connection)

    def _move_on(self, failed: FailedAttempt) -> bool:
        """Goes to the next address, and returns whether that ends a round."""
        self.address = (self.address + 1) % self._start.addresses
        self._moves += 1
        if failed.code == "unreachable":
            self._unreachable += 1
        if failed.has_bad_certificate:
            self._bad_certificates += 1
        if failed.code in _ONLY_ELSEWHERE:
            self._only_elsewhere += 1
        ends_round = self._moves % self._start.addresses == 0
        # A load balancer may choose a frozen node twice, and more patience would use up the lock's TTL.
        if self._start.is_renewal:
            return ends_round
        self.is_trusting |= failed.was_abandoned()
        self._round_has_timed_out |= failed.has_timed_out
        if ends_round and self._round_has_timed_out:
            self.silence_limit *= 2
            self._round_has_timed_out = False
        return ends_round

    def _is_misconfigured(self, failed: FailedAttempt, failing_for: float) -> bool:
        if failed.code != "unreachable" or self._unreachable < self._moves:
            return False
        if self._bad_certificates == self._moves:
            return True
        return not failed.has_had_reply and failing_for >= _FIRST_CONTACT_LIMIT

    def _give_up(self, code: str, moves_client: bool) -> Decision:
        is_certain = not self.is_in_doubt or code in _CERTAIN
        return Decision("fail" if is_certain else "unknown", moves_client)


def _pause_after_round(failed: FailedAttempt, failing_for: float) -> float:
    """The delay that a server suggests during a failover is only a guess, and is ignored."""
    suggested = failed.retry_after if failed.was_busy() or failed.code in _WAIT else 0.0
    return max(backoff(failing_for, failed.random), suggested * (1 + failed.random / 2))
