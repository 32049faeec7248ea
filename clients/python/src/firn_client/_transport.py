"""Sends requests, fails over, and retries.

A write that may have been applied is sent again only with the same idempotency key. It then ends with its stored
result or with `OutcomeUnknown`, because a refusal of a later attempt says nothing about the earlier one. The key is a
query parameter: a server that knows no keys refuses that, but would ignore the header.
"""

import copy
import math
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Self
from urllib.parse import quote

from ._errors import FirnError, OutcomeUnknown, closed_error
from ._fork import this_process
from ._http import Request
from ._io import Io
from ._retry import IN_DOUBT, Attempts, Budget, Route
from ._session import Sessions
from ._settings import Settings, authorization, parse_addresses, tls_of
from ._silence import Silence
from ._time import Stopwatch
from ._values import check_options

_DEFAULT_CONNECTIONS = 60
_RANDOM_KEY_BYTES = 16
_LONGEST_KEY = 255
# A call that has waited for this share of its time is not sent. Its outcome would probably be unknown.
_QUEUE_SHARE = 0.95

# All times are in seconds.
_DEFAULT_TIMEOUT = 30.0
_SHORTEST_SILENCE_LIMIT = 0.5
_LONGEST_SILENCE_LIMIT = 3.0
_SHORTEST_CONNECT_TIMEOUT = 0.001
_HINT_TIMEOUT = 1.0
# How long a write with an unknown outcome is repeated, whatever the timeout. The server remembers it for 600.
_REPEAT_LIMIT = 120.0
# How long writes go without a key after the store has refused one. It may be upgraded meanwhile.
_KEYLESS_PERIOD = 10.0
# `KV-Timeout` needs a whole number, also for a timeout of infinity.
_MAX_STATED_TIMEOUT_MS = 2**32 - 1
# How long the store may hold a write in favour of an older transaction, unless `KV-Max-Wait` allows less.
_SERVER_MAX_WAIT = 5.0

_KEY_REFUSED = {"unknown_parameter", "unsupported"}
_STORED_RESULTS = {"condition_failed", "wrong_type", "invalid_argument"}
_ONLY_SOME_KEYS = {"no_leader", "key_locked"}


class Transport:
    """The way to one store."""

    def __init__(self, addresses: str | Sequence[str], settings: Settings, io: type[Io]) -> None:
        check_options(settings, Settings.__annotations__)
        self.timeout = settings.get("timeout", _DEFAULT_TIMEOUT)
        if not self.timeout > 0:
            raise ValueError("timeout must be more than 0 seconds")
        connections = settings.get("connections", _DEFAULT_CONNECTIONS)
        if not isinstance(connections, int) or connections < 1:
            raise ValueError("connections must be an integer of at least 1")
        self.io = io()
        self.addresses = parse_addresses(addresses)
        self.sessions = Sessions(self.io, self.addresses, tls_of(self.addresses, settings), connections)
        self.route = Route(len(self.addresses))
        self.budget = Budget()
        self.headers = authorization(settings)
        self.silence_limit = max(_SHORTEST_SILENCE_LIMIT, min(self.timeout / 3, _LONGEST_SILENCE_LIMIT))
        self.is_for_renewal = False
        # A timeout that the caller has chosen includes all waiting.
        self.is_patient = "timeout" not in settings

    def for_renewal(self, ttl: float, timeout: float) -> Self:
        """A transport that waits for no other call, and leaves a silent node before a lock expires."""
        transport = copy.copy(self)
        transport.timeout = timeout
        transport.silence_limit = max(_SHORTEST_SILENCE_LIMIT, min(ttl / 6, self.silence_limit))
        transport.is_for_renewal = True
        transport.is_patient = False
        return transport

    async def read(self, request: Request, most_attempts: float = math.inf) -> Any:
        """Sends a request that is safe to repeat."""
        async with _Call(self, request, self.timeout, self.is_patient) as call:
            while True:
                try:
                    return await call.send(request, is_repeatable=True)
                except FirnError as error:
                    most_attempts -= 1
                    if not most_attempts or not await call.prepare_retry(error):
                        raise

    async def hint(self, request: Request) -> None:
        """Makes one short attempt of a request that may fail."""
        with suppress(FirnError):
            async with _Call(self, request, _HINT_TIMEOUT, is_patient=False) as call:
                await call.send(request, is_repeatable=False)

    async def write(self, request: Request, own_key: str | None = None) -> Any:
        """Sends a request so that it is applied at most once. It never goes without the caller's own key."""
        key = os.urandom(_RANDOM_KEY_BYTES).hex() if own_key is None else _encode_key(own_key)
        separator = "&" if "?" in request.target else "?"
        if self.timeout / 2 < _SERVER_MAX_WAIT:
            request.headers.setdefault("KV-Max-Wait", str(int(self.timeout / 2 * 1000)))
        keyed = replace(request, target=f"{request.target}{separator}idempotency_key={key}")
        async with _Call(self, request, self.timeout, self.is_patient) as call:
            had_key = has_key = own_key is not None or time.monotonic() >= self.route.keyless_until
            in_doubt = False
            while True:
                if not in_doubt:
                    stopwatch = Stopwatch()
                try:
                    reply = await call.send(keyed if has_key else request, is_repeatable=has_key)
                except FirnError as error:
                    if has_key and own_key is None and not in_doubt and error.code in _KEY_REFUSED:
                        has_key = False
                        continue
                    in_doubt = in_doubt or error.code in IN_DOUBT
                    # Behind a long queue, its key would grow too old.
                    call.is_urgent |= in_doubt
                    may_help = await call.prepare_retry(error)
                    has_fresh_key = has_key and stopwatch.elapsed() < _REPEAT_LIMIT
                    if may_help and (has_fresh_key or not in_doubt):
                        continue
                    if in_doubt and error.code not in _STORED_RESULTS:
                        raise OutcomeUnknown("outcome_unknown", f"the write may have been applied: {error}") from error
                    raise
                if had_key and not has_key:
                    self.route.keyless_until = time.monotonic() + _KEYLESS_PERIOD
                return reply


class _Call:
    """Holds a slot through its attempts, so that a busy store gets fewer requests."""

    def __init__(self, transport: Transport, request: Request, timeout: float, is_patient: bool) -> None:
        self.is_urgent = request.is_urgent
        self._is_patient = is_patient
        self._queued_at = 0.0
        self._transport = transport
        self._request = request
        self._session = transport.sessions.current()
        self._slots = self._session.renewal_slots if transport.is_for_renewal else self._session.slots
        budget = None if transport.is_for_renewal else transport.budget
        self._attempts = Attempts(transport.route, budget, timeout, transport.silence_limit)
        self._has_slot = False
        self._sent_at = 0.0

    async def __aenter__(self) -> Self:
        if not await self._acquire():
            detail = "all connections were busy until the timeout, and nothing was sent"
            raise FirnError("unreachable", f"{detail}: make fewer calls at once, or raise timeout or connections")
        self._attempts.address = self._transport.route.current
        return self

    async def __aexit__(self, *exception: object) -> None:
        self._release()

    async def send(self, request: Request, is_repeatable: bool) -> Any:
        """Makes one attempt."""
        if self._transport.sessions.is_closed:
            raise closed_error()
        if self._session.process != this_process():
            raise FirnError("forked", "the call began before this process was forked, and only the parent continues it")
        attempts = self._attempts
        session = self._session
        self._sent_at = time.monotonic()
        pool = session.pools[attempts.address]
        connection = pool.take_idle()
        if not connection:
            timeout = min(attempts.silence_limit, attempts.time_left())
            connection = await pool.connect(max(timeout, _SHORTEST_CONNECT_TIMEOUT))
        number = next(session.attempt_numbers)
        headers = self._transport.headers | {"KV-Call": f"{session.id}-{number}"}
        time_left = attempts.time_left()
        headers["KV-Timeout"] = str(int(min(max(0, time_left * 1000), _MAX_STATED_TIMEOUT_MS)))
        limit = attempts.silence_limit if is_repeatable else math.inf
        prober = session.probers[attempts.address]
        silence = Silence(prober, number, limit, time_left, is_trusting=attempts.has_abandoned)
        try:
            response = await connection.request(request, headers, silence)
            self._transport.route.has_had_reply = True
            await connection.finish(silence)
            self._transport.budget.reward()
            self._transport.route.answered_at = time.monotonic()
            return response if request.is_raw else connection.parse(response.take_body())
        except FirnError:
            if not connection.response.is_complete:
                # The idle connections may lead to the same frozen node, or to a machine that has restarted. Each of
                # them would cost another attempt, so close them all.
                pool.close_idle()
            raise
        finally:
            silence.stop()
            pool.give_back(connection)

    async def prepare_retry(self, error: FirnError) -> bool:
        """Returns whether another attempt may help."""
        pause = self._attempts.plan_retry(error, time.monotonic() - self._sent_at)
        if pause is None:
            return False
        if self._transport.is_for_renewal:
            # A load balancer may choose a frozen node twice, and a doubled limit would use up the TTL.
            self._attempts.silence_limit = self._transport.silence_limit
        if pause:
            # Let calls to other keys pass, and those that will free a snapshot.
            if error.code in _ONLY_SOME_KEYS or self._request.opens_snapshot:
                self._release()
            await self._transport.io.sleep(pause)
        return (self._has_slot or await self._acquire()) and self._attempts.time_left() > 0

    async def _acquire(self) -> bool:
        timeout = self._attempts.time_left() * _QUEUE_SHARE
        self._queued_at = time.monotonic()
        self._has_slot = await self._slots.acquire(timeout, self.is_urgent, self._excuse_wait)
        self._excuse_wait()
        return self._has_slot

    def _excuse_wait(self) -> float:
        """Returns how much longer the call may wait, if the queue has moved."""
        if self._is_patient and self._attempts.excuse_wait(self._queued_at):
            return self._attempts.time_left() * _QUEUE_SHARE
        return 0.0

    def _release(self) -> None:
        if self._has_slot:
            self._has_slot = False
            self._slots.release()


def _encode_key(key: str) -> str:
    if not isinstance(key, str):
        raise TypeError(f"idempotency_key must be str, not {type(key).__name__}")
    if not (0 < len(key) <= _LONGEST_KEY and key.isascii() and key.isprintable()):
        raise ValueError(f"idempotency_key must have 1 to {_LONGEST_KEY} printable ASCII characters")
    return quote(key, safe="")
