"""Decides whether, where and when a call is attempted again. All times are in seconds."""

import random
import ssl
import time

from ._errors import FirnError
from ._time import pause_after

IN_DOUBT = {"no_response", "outcome_unknown", "deadline_exceeded"}
_BUSY = {"overloaded", "too_many_connections"}
_FAIL_OVER = IN_DOUBT | _BUSY | {"unreachable", "shutting_down", "no_leader", "not_leader", "wrong_shard"}
_WAIT = {"rate_limited", "key_locked"}
_ONLY_ELSEWHERE = {"log_poisoned", "version_too_old"}
_RETRIED = _FAIL_OVER | _WAIT | _ONLY_ELSEWHERE

# A client that has never had a reply takes its addresses for wrong after this time.
_FIRST_CONTACT_LIMIT = 3.0
# Without this limit, the queue of a program that always calls too fast would grow for ever.
_LONGEST_EXCUSED_WAIT = 300.0
_MOST_TOKENS = 60.0
_TOKENS_PER_SECOND = 10.0
_TOKENS_PER_SUCCESS = 0.1


class Budget:
    """Limits the retries that add load to a busy store. A race of threads only miscounts a token."""

    def __init__(self) -> None:
        self._tokens = _MOST_TOKENS
        self._counted_at = time.monotonic()

    def reward(self) -> None:
        self._tokens += _TOKENS_PER_SUCCESS

    def take(self, time_left: float) -> float:
        """Returns the time until a token is due, and reserves it if that is soon enough."""
        now = time.monotonic()
        self._tokens = min(_MOST_TOKENS, self._tokens + (now - self._counted_at) * _TOKENS_PER_SECOND)
        self._counted_at = now
        wait = max(0.0, 1 - self._tokens) / _TOKENS_PER_SECOND
        if wait < time_left:
            self._tokens -= 1
        return wait


class Route:
    """What the calls of a client have learnt. They begin at the address `current`."""

    def __init__(self, addresses: int) -> None:
        self.addresses = addresses
        self.current = 0
        self.has_had_reply = False
        self.keyless_until = 0.0
        # When a call last got a result, or an error that is final.
        self.answered_at = 0.0


def pause_for(error: FirnError, failing_for: float) -> float:
    suggested: float = error.problem.get("retry_after_ms", 0) / 1000 if error.code in _BUSY | _WAIT else 0
    return max(pause_after(failing_for), suggested * random.uniform(1, 1.5))


def has_timed_out(error: FirnError) -> bool:
    return isinstance(error.__cause__, TimeoutError)


class Attempts:
    """The attempts of one call. A round has one for each address."""

    def __init__(self, route: Route, budget: Budget | None, timeout: float, silence_limit: float) -> None:
        self.address = route.current
        self.silence_limit = silence_limit
        self.has_abandoned = False
        self._route = route
        self._budget = budget
        self._deadline = time.monotonic() + timeout
        self._latest_deadline = self._deadline + _LONGEST_EXCUSED_WAIT
        self._excused_until = 0.0
        self._failing_since: float | None = None
        self._codes: dict[str, int] = {}
        self._rejected_certificates = 0
        self._round_has_timed_out = False

    def time_left(self) -> float:
        return max(0.0, self._deadline - time.monotonic())

    def excuse_wait(self, queued_at: float) -> bool:
        """Gives back the time in the queue up to the last answer to another call. Returns whether there was any."""
        answered_at = self._route.answered_at
        excused = min(answered_at - max(queued_at, self._excused_until), self._latest_deadline - self._deadline)
        if excused <= 0:
            return False
        self._deadline += excused
        self._excused_until = answered_at
        return True

    def plan_retry(self, error: FirnError, duration: float = 0.0) -> float | None:
        """Takes the error and the duration of an attempt. Returns the pause before the next, or `None` to give up."""
        if error.code not in _RETRIED:
            self._route.answered_at = time.monotonic()
            return None
        if self._failing_since is None:
            self._failing_since = time.monotonic()
        failing_for = time.monotonic() - self._failing_since
        ends_round = error.code in _WAIT or self._move_on(error)
        if error.code in _ONLY_ELSEWHERE and self._codes[error.code] >= self._route.addresses:
            return None
        pause = 0.0
        time_left = self.time_left()
        if ends_round:
            if self._is_misconfigured(failing_for):
                return None
            pause = pause_for(error, failing_for)
            if error.problem and error.code not in IN_DOUBT:
                # An attempt that the timeout cuts off would turn a clear refusal into an unknown outcome.
                time_left -= duration
        was_abandoned = error.code == "no_response" and has_timed_out(error)
        self.has_abandoned |= was_abandoned
        adds_load = was_abandoned or error.code in _BUSY or error.code == "deadline_exceeded"
        if self._budget and adds_load and pause < time_left:
            pause = max(pause, self._budget.take(time_left))
        return pause if pause < time_left else None

    def _move_on(self, error: FirnError) -> bool:
        """Goes to the next address, and returns whether that ends a round."""
        following = (self.address + 1) % self._route.addresses
        if self._route.current == self.address:
            self._route.current = following
        self.address = following
        self._codes[error.code] = self._codes.get(error.code, 0) + 1
        if isinstance(error.__cause__, ssl.SSLCertVerificationError):
            self._rejected_certificates += 1
        self._round_has_timed_out |= has_timed_out(error)
        ends_round = sum(self._codes.values()) % self._route.addresses == 0
        if ends_round and self._round_has_timed_out:
            self.silence_limit *= 2
            self._round_has_timed_out = False
        return ends_round

    def _is_misconfigured(self, failing_for: float) -> bool:
        if self._codes.keys() != {"unreachable"}:
            return False
        if self._rejected_certificates == self._codes["unreachable"]:
            return True
        return not self._route.has_had_reply and failing_for >= _FIRST_CONTACT_LIMIT
