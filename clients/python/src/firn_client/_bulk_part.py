"""Applies some writes of a bulk writer, and finds out which of them fail.

They go as one batch. A batch is atomic, so one bad write fails it as a whole. If that is certain, the writes are made
as separate calls, in order for each key. For example, of 1,000 puts with one oversized key, 999 are then applied.

Invariant: when a part has ended, each of its writes was applied, or is in `failures` once.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

from . import _keys
from ._batch import key_op, put_op
from ._errors import BulkFailure, FirnError, OutcomeUnknown
from ._http import post
from ._io import Signal
from ._policy import ONLY_SOME_KEYS, RETRIED
from ._tracing import span
from ._transport import Transport
from ._values import Duration, Json, key_bytes

# Enough for the separate calls to travel in groups, and few enough to give each a thread.
_CONCURRENT_CALLS = 32
# Separate calls would only meet these errors again.
_ERRORS_OF_ALL_KEYS = (RETRIED - ONLY_SOME_KEYS) | {"client_closed", "forked", "unauthenticated"}

# A key, its value or `None` for a delete, and its TTL. A named tuple would add a tenth to the cost of a write.
Write = tuple[str | bytes, str | bytes | Json | None, Duration | None]


class Part:
    """A job for a worker. It takes writes until `wait_for_turn` seals it."""

    def __init__(
        self,
        transport: Transport,
        path: str,
        wait_for_turn: Callable[["Part"], Awaitable[None]],
        on_end: Callable[["Part"], None],
    ) -> None:
        # By their position in the part.
        self.unsettled: dict[int, Write] = {}
        self.keys: set[bytes] = set()
        # Of the keys and values, in bytes.
        self.size = 0
        self.has_worker = False
        # The ID of the thread that sends the part if it has no worker.
        self.sender = threading.get_ident()
        self.failures: list[BulkFailure] = []
        # Tells the worker not to wait for further writes.
        self.due = transport.io.signal()
        self.ended = transport.io.signal()
        self._wait_for_turn = wait_for_turn
        self._on_end = on_end
        self._transport = transport
        self._path = path
        # The positions of the writes of each key that no separate call has begun with.
        self._chains: deque[list[int]] = deque()
        self._outage: FirnError | None = None
        self._gives_up_at = math.inf

    def add(self, write: Write, key: bytes, size: int) -> None:
        self.keys.add(key)
        self.size += size
        self.unsettled[len(self.unsettled)] = write

    def take_writes_of(self, other: "Part") -> None:
        """Both parts must be open, and this one empty."""
        self.unsettled = other.unsettled
        self.keys = other.keys
        self.size = other.size
        other.unsettled = {}
        other.keys = set()

    async def run(self) -> None:
        try:
            await self._wait_for_turn(self)
        except FirnError as error:
            self.fail(error)
        if len(self.unsettled) <= 1:
            await self._call(self._transport, 0)
            return
        ops = [
            key_op("delete", key, {}) if value is None else put_op(key, value, ttl, {})
            for key, value, ttl in self.unsettled.values()
        ]
        try:
            with span(self._transport, self._path, "batch", len(ops)):
                await self._transport.write(post(f"{self._path}/batch", {"ops": ops}))
            self.unsettled.clear()
        except FirnError as error:
            if isinstance(error, OutcomeUnknown) or error.code in _ERRORS_OF_ALL_KEYS:
                self.fail(error)
            else:
                await self._call_separately(error)

    def end(self) -> None:
        if self.unsettled:
            self.fail(OutcomeUnknown("outcome_unknown", "the write may have been applied: its task was ended"))
        self._on_end(self)
        self.ended.set()

    def fail(self, error: FirnError) -> None:
        for position in list(self.unsettled):
            self._settle(position, error)

    async def _call_separately(self, error: FirnError) -> None:
        transport = self._transport
        if error.code in ONLY_SOME_KEYS:
            # The batch has waited for those keys until its timeout.
            transport = transport.for_one_round()
        chains: dict[bytes, list[int]] = {}
        for position, (key, _, _) in self.unsettled.items():
            chains.setdefault(key_bytes(key), []).append(position)
        self._chains.extend(chains.values())
        self._gives_up_at = time.monotonic() + transport.timeout / 2
        helpers: list[_Helper] = []
        # If the client is closed, the calls report that.
        with suppress(FirnError):
            workers = transport.sessions.current().workers
            for _ in range(min(len(chains), _CONCURRENT_CALLS) - 1):
                helper = _Helper(lambda: self._work_off_chains(transport), transport.io.signal())
                if workers.start_lasting(helper):
                    helpers.append(helper)
        await self._work_off_chains(transport)
        for helper in helpers:
            await helper.ended.wait(math.inf)

    async def _work_off_chains(self, transport: Transport) -> None:
        while True:
            try:
                chain = self._chains.popleft()
            except IndexError:
                return
            for position in chain:
                # While the store is down, each further call would add a timeout to the wait.
                if self._outage and time.monotonic() >= self._gives_up_at:
                    detail = f"the write was not sent, because others have failed: {self._outage}"
                    self._settle(position, FirnError("unreachable", detail))
                else:
                    await self._call(transport, position)

    async def _call(self, transport: Transport, position: int) -> None:
        write = self.unsettled.get(position)
        if write is None:
            return
        key, value, ttl = write
        try:
            with span(transport, self._path, "delete" if value is None else "put"):
                if value is None:
                    await _keys.delete(transport, self._path, key, {}, None)
                else:
                    await _keys.put(transport, self._path, key, value, ttl, {}, None)
            self.unsettled.pop(position, None)
        except FirnError as error:
            if error.code in RETRIED:
                self._outage = error
            self._settle(position, error)

    def _settle(self, position: int, error: FirnError) -> None:
        if write := self.unsettled.pop(position, None):
            key, value, ttl = write
            self.failures.append(BulkFailure(key_bytes(key), "delete" if value is None else "put", error, value, ttl))


class _Helper:
    """A job that signals its end."""

    def __init__(self, work: Callable[[], Coroutine[Any, Any, None]], ended: Signal) -> None:
        self.ended = ended
        self._work = work

    async def run(self) -> None:
        await self._work()

    def end(self) -> None:
        self.ended.set()
