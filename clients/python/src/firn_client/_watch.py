"""A watch that resumes. Its token always stands directly after the last event that it has returned."""

import asyncio
import json
from dataclasses import dataclass
from typing import Any, Self

from ._errors import FirnError, error_of
from ._io import BlockingIo, Response
from ._range import Bounds, query_of
from ._transport import Attempts, Request, Transport, network_errors
from ._values import read_member, read_type

_HEARTBEAT = "1s"
_SILENCE_LIMIT_SECONDS = 4.0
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

    def json(self) -> Any:
        """The parsed value, or `None` if the event has none."""
        return None if self.value is None else json.loads(self.value)


class AsyncWatch:
    """An endless iterator over changes, each once. It fails if no node serves it for the client's timeout.

    A new watch of the same keys can continue at `token`. The changes of `unreachable_shards` follow when those return.
    """

    def __init__(self, transport: Transport, path: str, options: dict[str, object], token: str | None) -> None:
        self.token = token or ""
        self.unreachable_shards: list[int] = []
        self._transport = transport
        self._target = f"{path}/watch?" + query_of({**options, "heartbeat": _HEARTBEAT})
        self._address = transport.current
        self._response: Response | None = None
        self._buffer = bytearray()
        self._is_closed = False
        self._reading: asyncio.Task[dict[str, Any]] | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while not self._is_closed:
            line = await self._next_line()
            self._move_past(line)
            if line.get("op") in _OPS:
                return Event(
                    op=line["op"],
                    key=read_member(line, "key") or read_member(line, "start") or b"",
                    value=read_member(line, "value"),
                    end=read_member(line, "to"),
                    type=read_type(line),
                    version=line["version"],
                    expires_at_ms=line.get("expires_at_ms"),
                    more=line.get("more", False),
                )
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        self._is_closed = True
        if self._reading:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
        await self._disconnect()

    async def _begin(self) -> Self:
        await self._advance(has_begun=False)
        return self

    async def _next_line(self) -> dict[str, Any]:
        """Waits in a task that outlasts a cancelled call. Otherwise polling would restart all timeouts."""
        if self._reading is None:
            has_event = self._buffer.startswith(b'{"op"') and b"\n" in self._buffer
            if isinstance(self._transport.io, BlockingIo) or (self._response and has_event):
                return await self._advance(has_begun=True)
            self._reading = asyncio.create_task(self._advance(has_begun=True))
        reading = self._reading
        await asyncio.wait([reading])
        # An overlapping call may have taken the line.
        if self._is_closed or self._reading is not reading:
            return {}
        self._reading = None
        return reading.result()

    async def _advance(self, has_begun: bool) -> dict[str, Any]:
        """Connects if necessary. Once the watch has begun, also reads a line."""
        attempts = None
        while not self._is_closed:
            try:
                response = self._response or await self._connect()
                return await self._read_line(response) if has_begun else {}
            except BaseException as error:
                attempts = attempts or Attempts(self._transport, self._address)
                await self._disconnect()
                if not isinstance(error, FirnError):
                    raise
                if not self._is_closed and not await attempts.prepare_retry(error, is_patient=has_begun):
                    raise
                self._address = attempts.address
        return {}

    async def _connect(self) -> Response:
        target = self._target
        if self.token:
            target += "&" + query_of({"from" if self.token.isdigit() else "token": self.token})
        response = await self._transport.open(self._address, Request("GET", target), _SILENCE_LIMIT_SECONDS)
        self._response = response
        self._buffer.clear()
        if self._is_closed:
            raise FirnError("no_response", "the watch was closed")
        # The first line only reports the start.
        self._move_past(await self._read_line(response))
        return response

    async def _disconnect(self) -> None:
        response = self._response
        self._response = None
        if response:
            await response.close()

    async def _read_line(self, response: Response) -> dict[str, Any]:
        base = self._transport.addresses[self._address]
        with network_errors(base):
            searched = 0
            while (end := self._buffer.find(b"\n", searched)) < 0:
                searched = len(self._buffer)
                piece = await response.read()
                if not piece:
                    raise FirnError("no_response", f"{base} ended the watch")
                self._buffer += piece
            line: dict[str, Any] = json.loads(self._buffer[:end].strip() or "{}")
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
