"""The way to one store, with the settings of a client. All times are in seconds."""

import copy
import math
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Self

from ._call import Call, Limits
from ._errors import FirnError
from ._http import Request
from ._io import Io
from ._ops import Op
from ._retry import Route
from ._session import Sessions
from ._settings import Settings, authorization, parse_addresses, tls_of
from ._values import Duration, check_options, to_seconds

_DEFAULT_CONNECTIONS = 60
_LONGEST_KEY = 255
_DEFAULT_TIMEOUT = 30.0
_SHORTEST_SILENCE_LIMIT = 0.5
_LONGEST_SILENCE_LIMIT = 3.0
# A renewal leaves a silent node after this share of the TTL. So it has time for about ten attempts.
_RENEWAL_SILENCE_SHARE = 1 / 20
_HINT_LIMITS = Limits(timeout=1.0, silence_limit=math.inf, most_attempts=1)


class Transport:
    def __init__(self, addresses: str | Sequence[str], settings: Settings, io: type[Io]) -> None:
        check_options(settings, Settings.__annotations__)
        timeout = _checked_timeout(settings.get("timeout", _DEFAULT_TIMEOUT))
        connections = settings.get("connections", _DEFAULT_CONNECTIONS)
        if not isinstance(connections, int) or connections < 1:
            raise ValueError("connections must be an integer of at least 1")
        self.io = io()
        self.addresses = parse_addresses(addresses)
        self.route = Route([str(address) for address in self.addresses])
        self.headers = authorization(settings)
        tls = tls_of(self.addresses, settings)
        self.sessions = Sessions(self.io, self.addresses, tls, connections, self.route, self.headers)
        # A timeout that the caller has chosen includes all waiting.
        self.limits = Limits(timeout, _silence_limit(timeout), is_patient="timeout" not in settings)

    @property
    def timeout(self) -> float:
        return self.limits.timeout

    def for_call(self, timeout: Duration | None) -> Self:
        """The transport of a call that may have a timeout of its own."""
        if timeout is None:
            return self
        seconds = _checked_timeout(timeout)
        # Calls share a group only if their silence limits are equal, so there must be few of those.
        steps = _silence_limit(seconds) // _SHORTEST_SILENCE_LIMIT
        return self._with(Limits(seconds, steps * _SHORTEST_SILENCE_LIMIT))

    def for_renewal(self, ttl: float, timeout: float) -> Self:
        """A transport that has a queue of its own, and leaves a silent node before a lock expires."""
        silence_limit = min(ttl * _RENEWAL_SILENCE_SHARE, self.limits.silence_limit)
        return self._with(Limits(timeout, max(_SHORTEST_SILENCE_LIMIT, silence_limit), is_renewal=True))

    def for_wait(self, wait: float, since: float) -> Self:
        """A transport for a put that the server holds for up to `wait`. Its caller has been waiting `since` then."""
        return self._with(Limits(self.timeout + wait, self.limits.silence_limit + wait, waiting_since=since))

    def for_one_round(self) -> Self:
        """A transport whose calls try each address once."""
        return self._with(replace(self.limits, most_attempts=len(self.addresses)))

    def read(self, subject: Request | Op) -> Awaitable[Any]:
        """Sends something that is safe to repeat."""
        return Call(self.sessions.current(), self.limits, subject).run()

    def write(self, subject: Request | Op, own_key: str | None = None) -> Awaitable[Any]:
        """Sends something so that it is applied at most once. It never goes without the caller's own key."""
        if own_key is not None:
            _check_key(own_key)
        return Call(self.sessions.current(), self.limits, subject).as_write(own_key).run()

    async def hint(self, request: Request) -> None:
        """Makes one short attempt of a request that may fail."""
        with suppress(FirnError):
            await Call(self.sessions.current(), _HINT_LIMITS, request).run()

    def _with(self, limits: Limits) -> Self:
        transport = copy.copy(self)
        transport.limits = limits
        return transport


def _checked_timeout(timeout: Duration) -> float:
    seconds = to_seconds(timeout)
    if not seconds > 0:
        raise ValueError("timeout must be more than 0 seconds")
    return seconds


def _silence_limit(timeout: float) -> float:
    return max(_SHORTEST_SILENCE_LIMIT, min(timeout / 3, _LONGEST_SILENCE_LIMIT))


def _check_key(key: str) -> None:
    if not isinstance(key, str):
        raise TypeError(f"idempotency_key must be str, not {type(key).__name__}")
    if not (0 < len(key) <= _LONGEST_KEY and key.isascii() and key.isprintable()):
        raise ValueError(f"idempotency_key must have 1 to {_LONGEST_KEY} printable ASCII characters")
