"""Drives one call through its attempts, each in a group or in a request of its own."""

import functools
import math
import time
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Any, Literal, NoReturn
from urllib.parse import quote

from ._deadline import Deadline
from ._dispatcher import Queue
from ._errors import FirnError, OutcomeUnknown
from ._group import Member, NotRun, Outcome
from ._http import Request
from ._ops import Op
from ._policy import UNKNOWN_PARAMETER, Policy, Start, is_final
from ._retry import Attempt, Failure, Key, Retries, random_key
from ._session import Session
from ._time import Stopwatch
from ._wire import Plan

# How many seconds the store may hold a write in favour of an older transaction, unless `KV-Max-Wait` allows less.
_SERVER_MAX_WAIT = 5.0


@dataclass(frozen=True)
class Limits:
    """The settings of a call. Times are in seconds."""

    timeout: float
    silence_limit: float
    # Whether the timeout stands still in a queue that moves.
    is_patient: bool = False
    is_renewal: bool = False
    # A write in doubt may make more.
    most_attempts: float = math.inf
    # For a put that waits in the server: when its caller began to wait, by `time.monotonic`.
    waiting_since: float | None = None


class Call:
    """A read, which is safe to repeat, or after `as_write` a write.

    The result is the `Line` of a group, or what the lone request has asked for.
    """

    def __init__(self, session: Session, limits: Limits, subject: Request | Op) -> None:
        self._session = session
        self._limits = limits
        # An `Op` is replaced by its request once it can no longer be grouped.
        self._subject = subject
        self._deadline = Deadline(limits.timeout, limits.is_patient)
        self._is_write = False
        self._is_repeatable = True
        self._key_kind: Literal["random", "own", "none"] = "none"
        # A random key is drawn when the first attempt is sent.
        self._key: Key | None = None
        # The queue whose connection this call has.
        self._connection_of: Queue | None = None
        self._retries: Retries | None = None
        self._last_error: FirnError | None = None

    def as_write(self, own_key: str | None) -> "Call":
        self._is_write = True
        if own_key is not None:
            self._key_kind = "own"
            self._key = Key("idempotency_key", own_key)
        elif time.monotonic() >= self._session.route.keyless_until:
            self._key_kind = "random"
        else:
            self._is_repeatable = False
        return self

    async def run(self) -> Any:
        calls = self._session.dispatcher.calls
        try:
            calls.add(self)
            while True:
                if not isinstance(self._subject, Request) and (queue := self._queue_to_join()):
                    member = self._member(self._subject)
                    outcome = await self._send_in_group(member, self._subject, queue)
                    if member.needs_key and not isinstance(outcome, dict):
                        self._key = member.key_for_retries()
                else:
                    outcome = await self._send_alone()
                if isinstance(outcome, Failure):
                    await self._prepare_retry(outcome)
                elif isinstance(outcome, NotRun):
                    self._prepare_to_go_alone(outcome)
                else:
                    if self._retries:
                        self._learn_from_success(self._retries.policy)
                    return outcome
        finally:
            calls.discard(self)
            self._release()

    def _queue_to_join(self) -> Queue | None:
        """Returns `None` if the call goes alone. If that is because there are few calls, it has its connection."""
        if self._connection_of or not self._is_repeatable or not self._session.has_groups:
            return None
        if time.monotonic() < self._session.route.groupless_until:
            return None
        dispatcher = self._session.dispatcher
        if dispatcher.acquire_if_quiet():
            self._connection_of = dispatcher.unqueued
            return None
        return dispatcher.writes if self._is_write else dispatcher.gets

    def _needs_key(self) -> bool:
        return self._is_write and self._is_repeatable and self._key is None

    def _has_first_attempt(self) -> bool:
        return self._key is not None and self._key.name == "first_attempt"

    def _member(self, op: Op) -> Member:
        json = op.in_group()
        if self._key:
            json[self._key.name] = self._key.text
        return Member(json, self._needs_key(), self._deadline, self._session.workers.wakeup())

    def _send_in_group(self, member: Member, op: Op, queue: Queue) -> Awaitable[Outcome]:
        group = self._session.groups.join(queue, self._plan(), op.group_target, member, op.size)
        return group.outcome_of(member)

    async def _send_alone(self) -> Any:
        request = self._request()
        may_have_waited = self._retries is not None or self._connection_of is None
        # Waiters do not count against `connections`, or they could keep the release of their lock from being sent.
        if not self._connection_of and self._limits.waiting_since is None:
            queue = self._queue_of_lone(request)
            if not await self._session.dispatcher.acquire(queue, self._deadline):
                return NotRun.OUT_OF_TIME
            self._connection_of = queue
        if self._retries and not self._deadline.allows_attempt():
            return NotRun.OUT_OF_TIME
        wire = self._session.wire
        plan = self._plan()
        age = Stopwatch()
        try:
            if may_have_waited:
                wire.require_usable()
            connection = await wire.connect(plan, self._deadline.time_left())
            if not self._is_repeatable:
                plan = plan._replace(silence_limit=math.inf)
            with wire.exchange(connection, plan, self._deadline.time_left()) as exchange:
                response = await exchange.send(request)
                await connection.finish(exchange.silence)
                wire.route.on_results(1)
                return response if request.is_raw else connection.parse(response.take_body())
        except FirnError as error:
            if self._ends_at_once(error):
                raise
            return Failure(error, Attempt(plan.address, age))

    def _request(self) -> Request:
        request = self._subject if isinstance(self._subject, Request) else self._subject.alone()
        if not self._is_write:
            return request
        half_of_timeout = self._limits.timeout / 2
        if half_of_timeout < _SERVER_MAX_WAIT:
            request.headers.setdefault("KV-Max-Wait", str(int(half_of_timeout * 1000)))
        if self._needs_key():
            self._key = Key("idempotency_key", random_key())
        if self._key is None:
            return request
        separator = "&" if "?" in request.target else "?"
        text = quote(self._key.text, safe="") if self._key_kind == "own" else self._key.text
        target = f"{request.target}{separator}{self._key.name}={text}"
        if self._limits.waiting_since is not None:
            waited = time.monotonic() - self._limits.waiting_since
            target += f"&waited={int(waited * 1000)}ms"
        return Request(request.method, target, request.body, request.headers, request.is_raw, request.is_follow_up)

    def _plan(self) -> Plan:
        limits = self._limits
        if self._retries:
            policy = self._retries.policy
            return Plan(policy.address, policy.silence_limit, policy.is_trusting, limits.is_renewal)
        return _first_plan(self._session.route.current, limits.silence_limit, limits.is_renewal)

    def _queue_of_lone(self, request: Request) -> Queue:
        dispatcher = self._session.dispatcher
        if self._limits.is_renewal:
            return dispatcher.renewals
        # Behind a long queue, the key of a write in doubt would grow too old.
        if request.is_follow_up or self._is_in_doubt():
            return dispatcher.follow_ups
        return dispatcher.others

    def _is_in_doubt(self) -> bool:
        return self._retries is not None and self._retries.policy.is_in_doubt

    def _ends_at_once(self, error: FirnError) -> bool:
        """A missing key or a failed condition is as common as a result, and must not pay for a retry state."""
        if self._retries or not is_final(error.code):
            return False
        if error.code == UNKNOWN_PARAMETER and self._has_first_attempt():
            return False
        self._session.route.answered_at = time.monotonic()
        return True

    async def _prepare_retry(self, failure: Failure) -> None:
        """Raises the call's error if another attempt would not help."""
        error = failure.error
        if self._ends_at_once(error):
            raise error
        self._last_error = error
        if self._retries is None:
            self._retries = self._begin_retries(failure.attempt.address)
        decision = self._retries.on_failure(failure, self._has_first_attempt())
        if decision.action == "unknown":
            raise _unknown_outcome(error) from error
        is_last = self._retries.failures >= self._limits.most_attempts and not self._is_in_doubt()
        if decision.action == "fail" or is_last:
            raise error
        if self._is_write and not self._retries.policy.has_key:
            self._key = None
            self._is_repeatable = False
        if decision.pause:
            # A call that waits for a snapshot lets those pass that will free one.
            waits_for_snapshot = isinstance(self._subject, Request) and self._subject.opens_snapshot
            if waits_for_snapshot or not decision.keeps_connection:
                self._release()
            await self._session.io.sleep(decision.pause)
        self._deadline.queue_again()

    def _begin_retries(self, address: int) -> Retries:
        route = self._session.route
        limits = self._limits
        start = Start(route.addresses, address, limits.silence_limit, self._is_write, self._key_kind, limits.is_renewal)
        return Retries(route, Policy(start), self._deadline)

    def _learn_from_success(self, policy: Policy) -> None:
        route = self._session.route
        if self._last_error:
            route.move_to(policy.address, self._last_error.code)
        if self._key_kind == "random" and not policy.has_key:
            route.suspend_keys()

    def _prepare_to_go_alone(self, outcome: NotRun) -> None:
        """Raises the call's error if it has no time for that."""
        if outcome is NotRun.OUT_OF_TIME:
            self._give_up_waiting()
        if not isinstance(self._subject, Request):
            self._subject = self._subject.alone()
        self._deadline.queue_again()

    def _give_up_waiting(self) -> NoReturn:
        error = self._last_error
        if error is None:
            detail = "all connections were busy until the timeout, and nothing was sent"
            raise FirnError("unreachable", f"{detail}: make fewer calls at once, or raise timeout or connections")
        if self._is_in_doubt():
            raise _unknown_outcome(error) from error
        raise error

    def _release(self) -> None:
        if queue := self._connection_of:
            self._connection_of = None
            self._session.dispatcher.release(queue)


@functools.lru_cache
def _first_plan(address: int, silence_limit: float, is_renewal: bool) -> Plan:
    """Nearly all calls have the same one, and finding it is cheaper than making it."""
    return Plan(address, silence_limit, is_trusting=False, is_renewal=is_renewal)


def _unknown_outcome(error: FirnError) -> OutcomeUnknown:
    return OutcomeUnknown("outcome_unknown", f"the write may have been applied: {error}")
