"""A watch that resumes. Its token always stands directly after the last event that it has returned."""

import asyncio
import json
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Self

from ._bounds import Bounds, query_of
from ._deadline import Deadline
from ._errors import FirnError, error_of
from ._fork import this_process
from ._gevent import Hub
from ._http import Connection, Request, Timer
from ._io import BlockingIo
from ._policy import Policy, Start
from ._retry import Attempt, Failure, Retries
from ._transport import Transport
from ._tuple import unpack
from ._values import read_member, read_type

_HEARTBEAT = "1s"
_SILENCE_LIMIT_SECONDS = 4.0
_TIMER = Timer(_SILENCE_LIMIT_SECONDS)
_OPS = {"put", "delete", "delete_range", "drop_namespace"}


class WatchOptions(Bounds, total=False):
    keys_only: bool


@dataclass(frozen=True)
class Event:
    """A `put`, a `delete`, a `drop_namespace`, or a `delete_range` from `key` up to `end`.

    `more` says that another event of the same batch follows. A put has no value for a collection or with `keys_only`.
    """

    op: str
    key: bytes
    value: bytes | None
    end: bytes | None
    type: str
    version: int
    expires_at_ms: int | None
    more: bool

    def key_tuple(self) -> tuple[Any, ...]:
        """Decodes a key that was written as a tuple. Raises `ValueError` if its bytes are not one."""
        return unpack(self.key)

    def json(self) -> Any:
        """The parsed value, or `None` if the event has none."""
        return None if self.value is None else json.loads(self.value)


def event_of(line: dict[str, Any]) -> Event | None:
    if line.get("op") not in _OPS:
        return None
    members = {
        "op": line["op"],
        "key": read_member(line, "key") or read_member(line, "start") or b"",
        "value": read_member(line, "value"),
        "end": None if line["op"] == "put" else read_member(line, "to"),
        "type": read_type(line),
        "version": line["version"],
        "expires_at_ms": line.get("expires_at_ms"),
        "more": line.get("more", False),
    }
    # The constructor of a frozen dataclass makes a slow call for each field.
    event = object.__new__(Event)
    object.__setattr__(event, "__dict__", members)
    return event


class AsyncWatch:
    """An endless iterator over changes, each once. It fails if no node serves it for the client's timeout.

    A new watch of the same keys can continue at `token`. The changes of `unreachable_shards` follow when those return.
    """

    def __init__(
        self, transport: Transport, path: str, options: dict[str, object], token: str | None, wants_time: bool = False
    ) -> None:
        self._connection: Connection | None = None
        self._loop: asyncio.AbstractEventLoop | Hub | None = None
        self._process = this_process()
        self.token = token or ""
        self.unreachable_shards: list[int] = []
        self._transport = transport
        self._target = f"{path}/watch?" + query_of({**options, "heartbeat": _HEARTBEAT})
        self._address = transport.route.current
        self._headers = {"Prefer": "time"} if wants_time else {}
        self._buffer = bytearray()
        self._is_closed = False
        self._reading: asyncio.Task[dict[str, Any]] | None = None

    def __del__(self) -> None:
        """The pool would keep the connection of a watch that was not closed. This may run in any thread."""
        if not isinstance(self._loop, asyncio.AbstractEventLoop):
            self._disconnect()
        elif self._connection and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._pool.discard, self._connection)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while not self._is_closed:
            line = await self._next_line()
            self._move_past(line)
            if event := event_of(line):
                return event
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        self._is_closed = True
        self._leave_parent()
        self._forget_cancelled_reading()
        if self._reading:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
        self._disconnect()

    async def _begin(self) -> Self:
        await self._advance(has_begun=False)
        return self

    def _leave_parent(self) -> None:
        """In a forked child, drops the parent's connection and task. The next read then resumes at the token."""
        if self._process == this_process():
            return
        self._process = this_process()
        self._disconnect()
        if self._reading and self._reading.get_loop() is not self._transport.io.loop():
            self._reading = None

    def _forget_cancelled_reading(self) -> None:
        """The end of an event loop cancels it."""
        if self._reading and self._reading.cancelled():
            self._reading = None

    async def _next_line(self) -> dict[str, Any]:
        """Waits in a task that outlasts a cancelled call. Otherwise polling would restart all timeouts."""
        self._leave_parent()
        self._forget_cancelled_reading()
        if self._reading is None:
            has_event = self._buffer.startswith(b'{"op"') and b"\n" in self._buffer
            if isinstance(self._transport.io, BlockingIo) or (self._connection and has_event):
                return await self._advance(has_begun=True)
            self._reading = asyncio.create_task(self._advance(has_begun=True))
        reading = self._reading
        if not reading.done():
            await asyncio.wait([reading])
        # An overlapping call may have taken the line.
        if self._is_closed or self._reading is not reading:
            return {}
        self._reading = None
        return reading.result()

    async def _advance(self, has_begun: bool) -> dict[str, Any]:
        """Connects if necessary. Once the watch has begun, also reads a line."""
        # A socket of gevent works only in its own thread. A new connection resumes at the token.
        if isinstance(self._loop, Hub) and self._loop != self._transport.io.loop():
            self._disconnect()
        retries = None
        while not self._is_closed:
            try:
                connection = self._connection or await self._connect()
                return await self._read_line(connection) if has_begun else {}
            except BaseException as error:
                self._disconnect()
                if not isinstance(error, FirnError):
                    raise
                if self._is_closed:
                    break
                retries = retries or self._begin_retries()
                decision = retries.on_failure(Failure(error, Attempt(self._address)))
                self._address = retries.policy.address
                if decision.action != "retry":
                    raise
                await self._transport.io.sleep(decision.pause)
        return {}

    def _begin_retries(self) -> Retries:
        route = self._transport.route
        policy = Policy(Start(route.addresses, self._address, _SILENCE_LIMIT_SECONDS))
        return Retries(route, policy, Deadline(self._transport.timeout, is_patient=False), uses_budget=False)

    async def _connect(self) -> Connection:
        """Opens a connection of its own, past the dispatcher: watches must not starve the calls."""
        target = self._target
        if self.token:
            target += "&" + query_of({"from" if self.token.isdigit() else "token": self.token})
        self._pool = self._transport.sessions.current().wire.pools[self._address]
        connection = await self._pool.connect(_SILENCE_LIMIT_SECONDS)
        self._connection = connection
        self._loop = self._transport.io.loop()
        self._buffer.clear()
        if self._is_closed:
            raise FirnError("no_response", "the watch was closed")
        request = Request("GET", target, headers=self._headers)
        response = await connection.request(request, self._transport.headers, _TIMER)
        self._transport.route.has_had_reply = True
        if response.status != HTTPStatus.OK:
            await connection.finish(_TIMER)
        # The first line only reports the start.
        self._move_past(await self._read_line(connection))
        return connection

    def _disconnect(self) -> None:
        connection = self._connection
        self._connection = None
        if connection:
            self._pool.discard(connection)

    async def _read_line(self, connection: Connection) -> dict[str, Any]:
        base = self._transport.addresses[self._address]
        response = connection.response
        searched = 0
        while (end := self._buffer.find(b"\n", searched)) < 0:
            searched = len(self._buffer)
            if not response.pieces:
                if response.is_complete:
                    raise FirnError("no_response", f"{base} ended the watch")
                await connection.receive(_TIMER)
            self._buffer += response.take_body()
        line: dict[str, Any] = connection.parse(self._buffer[:end].strip()) or {}
        del self._buffer[: end + 1]
        if "error" in line:
            raise error_of(line["error"])
        if line.get("end"):
            self._move_past(line)
            raise FirnError("shutting_down", f"{base} ended the watch")
        return line

    def _move_past(self, line: dict[str, Any]) -> None:
        version = line.get("version", line.get("progress"))
        if version is not None:
            self.token = line.get("token", str(version + 1))
        if "progress" in line:
            self.unreachable_shards = line.get("unreachable_shards", [])
