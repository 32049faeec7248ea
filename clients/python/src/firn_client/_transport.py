"""Sends requests, fails over, and retries.

A write that may have been applied is sent again only with the same idempotency key. It then ends with its stored
result or with `OutcomeUnknown`, because a refusal of a later attempt says nothing about the earlier one. The key is a
query parameter: a server that knows no keys refuses that, but would ignore the header.
"""

import json
import random
import ssl
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, TypedDict

import httpx

from ._errors import FirnError, OutcomeUnknown, error_of
from ._io import Io, Response
from ._values import check_options, to_base64

# All times are in seconds.
_DEFAULT_TIMEOUT = 30.0
# How long one of several addresses may be silent. It doubles with each silent attempt, since the request may be slow.
_SILENCE_LIMIT = 3.0
# How long a write with an unknown outcome is repeated, whatever the timeout. The server remembers it for 600.
_REPEAT_LIMIT = 120.0
# How long writes go without a key after the store has refused one. It may be upgraded meanwhile.
_KEYLESS_PERIOD = 10.0
# A call fails early after this many rounds in which no address accepts a connection.
_UNREACHABLE_ROUNDS = 5
_FIRST_BACKOFF = 0.01
_LONGEST_BACKOFF = 0.5
# A socket refuses an infinite timeout.
_LONGEST_SILENCE = 86_400.0

_IN_DOUBT = {"no_response", "outcome_unknown", "deadline_exceeded"}
_FAIL_OVER = _IN_DOUBT | {"unreachable", "shutting_down", "no_leader", "not_leader", "wrong_shard"}
_FAIL_OVER |= {"overloaded", "too_many_connections"}
_WAIT = {"rate_limited", "key_locked"}
_ONLY_ELSEWHERE = {"log_poisoned", "version_too_old"}
_KEY_REFUSED = {"unknown_parameter", "unsupported"}
_STORED_RESULTS = {"condition_failed", "wrong_type", "invalid_argument"}


class Settings(TypedDict, total=False):
    """`timeout` is in seconds, for each call with its retries. `tls` has the CAs and the certificate for https://."""

    timeout: float
    user: str
    password: str
    token: str
    tls: ssl.SSLContext


@dataclass
class Request:
    method: str
    target: str
    body: object = None
    headers: dict[str, str] = field(default_factory=dict)


class Stopwatch:
    """Uses two clocks: the monotonic one stops while the machine sleeps, and the wall clock may be set back."""

    def __init__(self) -> None:
        self._monotonic = time.monotonic()
        self._wall = time.time()

    def elapsed(self) -> float:
        return max(time.monotonic() - self._monotonic, time.time() - self._wall)


class Backoff:
    """Waits that double up to a limit, until a deadline."""

    def __init__(self, io: Io, timeout: float) -> None:
        self._io = io
        self._deadline = time.monotonic() + timeout
        self._next = _FIRST_BACKOFF

    def time_left(self) -> float:
        return max(0.0, self._deadline - time.monotonic())

    async def wait(self, at_least: float = 0.0) -> bool:
        """Returns whether there is time for another attempt."""
        seconds = max(self._next, at_least) * random.uniform(1, 1.5)
        self._next = min(self._next * 2, _LONGEST_BACKOFF)
        await self._io.sleep(min(seconds, self.time_left()))
        return self.time_left() > 0


class Transport:
    """The connections to one store. All calls use the address `current` until it fails."""

    def __init__(self, addresses: str | Sequence[str], settings: Settings, io: type[Io]) -> None:
        check_options(settings, Settings.__annotations__)
        listed = addresses if isinstance(addresses, str) else ",".join(addresses)
        if "@" in listed:
            raise ValueError("an address cannot contain credentials: pass user and password")
        self.addresses = [_base_of(address.strip()) for address in listed.split(",")]
        secure = [address.startswith("https:") for address in self.addresses]
        if not all(secure) and (any(secure) or "tls" in settings):
            raise ValueError("for TLS, begin each address with https://")
        # Loading the system's CAs takes time, and an empty context trusts nobody.
        tls = ssl.create_default_context() if any(secure) else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.io = io(settings.get("tls", tls))
        self.timeout = settings.get("timeout", _DEFAULT_TIMEOUT)
        if not self.timeout > 0:
            raise ValueError("timeout must be more than 0 seconds")
        self.current = 0
        self._headers = _authorization(settings)
        self._keyless_until = 0.0
        self._is_closed = False

    async def close(self) -> None:
        self._is_closed = True
        await self.io.close()

    async def read(self, request: Request) -> Any:
        """Sends a request that is safe to repeat, and returns the JSON of its reply."""
        attempts = Attempts(self, self.current)
        while True:
            try:
                return await attempts.send(request, is_repeatable=True)
            except FirnError as error:
                if not await attempts.prepare_retry(error, is_patient=False):
                    raise

    async def write(self, request: Request) -> Any:
        """Sends a request, which has no query, so that it is applied at most once."""
        attempts = Attempts(self, self.current)
        keyed = replace(request, target=f"{request.target}?idempotency_key={uuid.uuid4().hex}")
        stopwatch = Stopwatch()
        had_key = has_key = time.monotonic() >= self._keyless_until
        in_doubt = False
        while True:
            try:
                reply = await attempts.send(keyed if has_key else request, is_repeatable=has_key)
            except FirnError as error:
                if has_key and not in_doubt and error.code in _KEY_REFUSED:
                    has_key = False
                    continue
                in_doubt = in_doubt or error.code in _IN_DOUBT
                may_help = await attempts.prepare_retry(error, is_patient=in_doubt)
                has_fresh_key = has_key and stopwatch.elapsed() < _REPEAT_LIMIT
                if may_help and (has_fresh_key or not in_doubt):
                    continue
                if in_doubt and error.code not in _STORED_RESULTS:
                    raise OutcomeUnknown("outcome_unknown", f"the write may have been applied: {error}") from error
                raise
            if had_key and not has_key:
                self._keyless_until = time.monotonic() + _KEYLESS_PERIOD
            return reply

    async def open(self, address: int, request: Request, silence_limit: float) -> Response:
        """Sends a request once. Returns when the headers of a successful response have arrived."""
        if self._is_closed:
            raise FirnError("client_closed", "the client was closed")
        base = self.addresses[address]
        timeout = httpx.Timeout(min(silence_limit, _LONGEST_SILENCE))
        if len(self.addresses) > 1:
            timeout.connect = min(silence_limit, _SILENCE_LIMIT)
        sent = httpx.Request(
            request.method,
            base + request.target,
            headers=self._headers | request.headers,
            json=request.body,
            extensions={"timeout": timeout.as_dict()},
        )
        with network_errors(base):
            response = await self.io.send(sent)
            if httpx.codes.is_success(response.status):
                return response
            body = await _read_body(response)
        try:
            error = error_of(json.loads(body))
        except (ValueError, LookupError, TypeError):
            # A proxy may have forwarded the request before it failed.
            code = "no_response" if httpx.codes.is_server_error(response.status) else "http_error"
            error = FirnError(code, f"{base} responded with the status {response.status}")
        raise error

    async def send(self, address: int, request: Request, silence_limit: float) -> Any:
        """Sends a request once, and returns the JSON of its reply."""
        response = await self.open(address, request, silence_limit)
        with network_errors(self.addresses[address]):
            body = await _read_body(response)
            return json.loads(body) if body else None


class Attempts:
    """Chooses the address and the time of each attempt of one call."""

    def __init__(self, transport: Transport, address: int) -> None:
        self.address = address
        self._transport = transport
        self._backoff = Backoff(transport.io, transport.timeout)
        self._silence_limit = min(_SILENCE_LIMIT, transport.timeout / 3)
        self._codes: list[str] = []

    async def send(self, request: Request, is_repeatable: bool) -> Any:
        limit = self._backoff.time_left()
        if is_repeatable and len(self._transport.addresses) > 1:
            limit = min(limit, self._silence_limit)
        return await self._transport.send(self.address, request, limit)

    async def prepare_retry(self, error: FirnError, is_patient: bool) -> bool:
        """Returns whether another attempt may help. A patient call waits even for a store that is wholly down."""
        suggested = error.problem.get("retry_after_ms", 0) / 1000
        if error.code in _WAIT:
            return await self._backoff.wait(suggested)
        if error.code not in _FAIL_OVER | _ONLY_ELSEWHERE:
            return False
        if isinstance(error.__cause__, httpx.TimeoutException):
            self._silence_limit *= 2
        count = len(self._transport.addresses)
        following = (self.address + 1) % count
        if self._transport.current == self.address:
            self._transport.current = following
        self.address = following
        self._codes.append(error.code)
        if error.code in _ONLY_ELSEWHERE and self._codes.count(error.code) >= count:
            return False
        is_down = set(self._codes) == {"unreachable"} and len(self._codes) >= _UNREACHABLE_ROUNDS * count
        if is_down and not is_patient:
            return False
        if len(self._codes) % count == 0:
            return await self._backoff.wait(suggested)
        return self._backoff.time_left() > 0


@contextmanager
def network_errors(base: str) -> Iterator[None]:
    """Tells a request that was never sent from one whose reply is missing."""
    try:
        yield
    except (httpx.ConnectError, httpx.ConnectTimeout) as error:
        raise FirnError("unreachable", f"cannot connect to {base}: {error!r}") from error
    except (httpx.TransportError, ssl.SSLError, json.JSONDecodeError, UnicodeDecodeError) as error:
        raise FirnError("no_response", f"no valid response from {base}: {error!r}") from error


async def _read_body(response: Response) -> bytearray:
    body = bytearray()
    try:
        while piece := await response.read():
            body += piece
    finally:
        await response.close()
    return body


def _base_of(address: str) -> str:
    invalid = ValueError(f"{address!r} is not an address: use host:port, http://host:port or https://host:port")
    try:
        url = httpx.URL(address if "://" in address else f"http://{address}")
    except httpx.InvalidURL:
        raise invalid from None
    if url.scheme not in ("http", "https") or not url.host or url.host.isdigit() or url.raw_path != b"/":
        raise invalid
    return f"{url.scheme}://{url.netloc.decode()}"


def _authorization(settings: Settings) -> dict[str, str]:
    if "token" in settings:
        token = settings["token"].strip()
        if not (token and token.isascii() and token.isprintable()):
            raise ValueError("the token is empty or contains invalid characters")
        return {"Authorization": f"Bearer {token}"}
    if "user" in settings or "password" in settings:
        pair = f"{settings.get('user', 'default')}:{settings.get('password', '')}"
        return {"Authorization": f"Basic {to_base64(pair)}"}
    return {}
