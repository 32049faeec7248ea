"""Connects the retry policy to the clocks, and to what the calls of a client share. All times are in seconds."""

import logging
import os
import random
import ssl
import time
from collections.abc import Sequence
from typing import Literal, NamedTuple

from ._deadline import Deadline
from ._errors import FirnError
from ._policy import RETRIED, Decision, FailedAttempt, Policy
from ._time import Stopwatch

_KEY_BYTES = 16
_MOST_TOKENS = 60.0
_TOKENS_PER_SECOND = 10.0
_TOKENS_PER_SUCCESS = 0.1
# How long the client does without idempotency keys or groups after a refusal. The store may be upgraded meanwhile.
_FALLBACK_PERIOD = 10.0

# Only the code of an error is logged, since its message may contain a key.
_log = logging.getLogger("firn_client")
_log.addHandler(logging.NullHandler())


class Key(NamedTuple):
    """What identifies a write. It has the same name in a query and in an operation of a group."""

    name: Literal["idempotency_key", "first_attempt"]
    text: str


def random_key() -> str:
    """Draws a key or a group's ID from the kernel. Copies of a snapshotted process would share any state of ours."""
    return os.urandom(_KEY_BYTES).hex()


class Budget:
    """A token bucket for the retries that add load to a busy store. A race of threads only miscounts a token."""

    def __init__(self) -> None:
        self._tokens = _MOST_TOKENS
        self._counted_at = time.monotonic()

    def reward(self, successes: int) -> None:
        self._tokens += successes * _TOKENS_PER_SUCCESS

    def time_until_token(self) -> float:
        now = time.monotonic()
        self._tokens = min(_MOST_TOKENS, self._tokens + (now - self._counted_at) * _TOKENS_PER_SECOND)
        self._counted_at = now
        return max(0.0, 1 - self._tokens) / _TOKENS_PER_SECOND

    def take(self) -> None:
        self._tokens -= 1


class Route:
    """What the calls of a client have learnt. They begin at the address `current`."""

    def __init__(self, urls: Sequence[str]) -> None:
        self.urls = urls
        self.addresses = len(urls)
        self.current = 0
        self.budget = Budget()
        self.has_had_reply = False
        self.keyless_until = 0.0
        self.groupless_until = 0.0
        # Whether the reply to the last group has asked for IDs.
        self.welcomes_group_ids = False
        # Whether the value of the last get was too large for a group.
        self.last_get_was_large = False
        # When a call last got a result, or an error that is final.
        self.answered_at = 0.0

    def on_results(self, count: int) -> None:
        self.budget.reward(count)
        self.answered_at = time.monotonic()

    def move_to(self, address: int, code: str) -> None:
        """Lets new calls begin at an address, after the error `code`."""
        previous = self.current
        self.current = address
        if address != previous:
            _log.warning("failing over from %s to %s after %s", self.urls[previous], self.urls[address], code)

    def suspend_keys(self) -> None:
        self.keyless_until = time.monotonic() + _FALLBACK_PERIOD

    def suspend_groups(self) -> None:
        self.groupless_until = time.monotonic() + _FALLBACK_PERIOD


class Attempt:
    """One request. The calls of a group share it, so they retry together, and take one token between them."""

    def __init__(self, address: int, age: Stopwatch | None = None) -> None:
        self.address = address
        self.age = age or Stopwatch()
        self.random = random.random()
        # Once a call has taken a token: the time until that was due.
        self.token_wait: float | None = None


class Failure(NamedTuple):
    """How an attempt has ended for one call."""

    error: FirnError
    attempt: Attempt
    is_of_one_op: bool = False


class Retries:
    """The retry state of a call. It is created at the first failure."""

    def __init__(self, route: Route, policy: Policy, deadline: Deadline, uses_budget: bool = True) -> None:
        self.policy = policy
        self.failures = 0
        self._route = route
        self._deadline = deadline
        self._uses_budget = uses_budget

    def on_failure(self, failure: Failure, has_first_attempt: bool = False) -> Decision:
        route = self._route
        attempt = failure.attempt
        self.failures += 1
        failed = self._describe(failure, has_first_attempt)
        decision = self.policy.on_failure(failed)
        if self.policy.is_in_doubt and self._deadline.key_age is None:
            self._deadline.key_age = attempt.age
        if decision.moves_client and route.current == attempt.address:
            route.move_to(self.policy.address, failed.code)
        if decision.action == "retry":
            self._log_retry(failure, decision.pause)
        if decision.takes_token and self._uses_budget and attempt.token_wait is None:
            attempt.token_wait = failed.token_wait
            route.budget.take()
        if failed.code == "rate_limited" and not failed.is_gateway_refusal:
            # The store's limit counts operations, so groups would only be refused faster. A gateway's counts requests.
            route.suspend_groups()
        if failed.code not in RETRIED and not failed.is_first_attempt_refused():
            route.answered_at = failed.now
        return decision

    def _log_retry(self, failure: Failure, pause: float) -> None:
        urls = self._route.urls
        _log.debug(
            "attempt %d at %s failed with %s: retrying at %s in %.0f ms",
            self.failures,
            urls[failure.attempt.address],
            failure.error.code,
            urls[self.policy.address],
            pause * 1000,
        )

    def _describe(self, failure: Failure, has_first_attempt: bool) -> FailedAttempt:
        error = failure.error
        attempt = failure.attempt
        now = time.monotonic()
        return FailedAttempt(
            code=error.code,
            has_timed_out=isinstance(error.__cause__, TimeoutError),
            has_bad_certificate=isinstance(error.__cause__, ssl.SSLCertVerificationError),
            is_of_one_op=failure.is_of_one_op,
            is_gateway_refusal=error._gateway_delay is not None,
            has_first_attempt=has_first_attempt,
            retry_after=self._retry_after(error),
            duration=now - attempt.age.started_at,
            now=now,
            time_left=self._deadline.time_left(),
            key_age=(self._deadline.key_age or attempt.age).elapsed(),
            token_wait=self._token_wait(attempt),
            has_had_reply=self._route.has_had_reply,
            random=attempt.random,
        )

    def _retry_after(self, error: FirnError) -> float:
        if error._gateway_delay is None:
            return float(error.problem.get("retry_after_ms", 0)) / 1000
        # A gateway only guesses how long an outage lasts, so its 503 must not end a call that has time left.
        if error.code == "no_response" and error._gateway_delay > self._deadline.time_left() / 2:
            return 0.0
        return error._gateway_delay

    def _token_wait(self, attempt: Attempt) -> float:
        if not self._uses_budget:
            return 0.0
        if attempt.token_wait is not None:
            return attempt.token_wait
        return self._route.budget.time_until_token()
