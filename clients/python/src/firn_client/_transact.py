"""Runs the function of a transaction until one run stands.

A run without writes that loses a conflict is repeated on a snapshot, where it cannot lose. One with writes is not,
since a snapshot would only lengthen its race. It waits for its turn among the client's other transactions. During
that turn, it asks the store to hold back younger writers.
"""

import inspect
import os
import random
import time
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from ._batch import Batch, BatchResults
from ._errors import FirnError
from ._http import Request
from ._range import free_snapshot
from ._time import Backoff
from ._transaction import AsyncTransaction, Run
from ._transport import Transport
from ._turns import Ticket

T = TypeVar("T")

_LONGEST_PAUSE_SECONDS = 0.05
_ID_BYTES = 8
_RUNS_PER_TICKET = 4
_RESERVING_AGE_MS = 100
_RESERVATION_MARGIN_MS = 250
_NEEDS_SNAPSHOT = {"condition_failed", "limit_exceeded", "body_too_large"}


class Runs(Generic[T]):
    def __init__(self, transport: Transport, path: str, function: Callable[[AsyncTransaction], Awaitable[T]]) -> None:
        self._transport = transport
        self._path = path
        self._function = function
        self._turns = transport.sessions.current().turns
        self._time_left = Backoff(transport.io, transport.timeout).time_left
        self._id = os.urandom(_ID_BYTES).hex()
        self._began_at = time.monotonic()
        self._count = 0
        self._started_at = 0.0
        self._ticket: Ticket | None = None
        self._spare_runs = 0
        # At most one, for the next run, by the path of its namespace.
        self._snapshots: dict[str, str] = {}
        self._has_had_snapshot = False
        self._failure: Exception | None = None

    async def finish(self) -> tuple[T, BatchResults]:
        done = None
        try:
            while done is None:
                done = await self._settle(await self._run())
        finally:
            self._replace_ticket(None)
        if self._failure is not None:
            raise self._failure
        return self._result, done

    async def _run(self) -> Run:
        run = Run(self._transport, self._path, self._snapshots, is_follow_up=self._count > 0)
        self._snapshots = {}
        self._count += 1
        self._started_at = time.monotonic()
        self._failure = None
        try:
            self._result = await self._function(AsyncTransaction(run, self._path))
            if not run.namespaces and _is_lazy(self._result):
                raise TypeError("the function returned a generator or a coroutine, and has not run: return a result")
        except Exception as error:
            self._failure = error
            run.writes = Batch()
        finally:
            run.has_ended = True
            for snapshot in run.snapshots.values():
                await free_snapshot(self._transport, snapshot)
        return run

    async def _settle(self, run: Run) -> BatchResults | None:
        """Returns the results if the run stands. Otherwise prepares the next."""
        if run.void:
            if not self._time_left():
                raise run.void
            await self._pause()
            await self._open_snapshot({*run.snapshots, *run.read_paths})
            return None
        ticket = run.ticket() if run.has_writes() else None
        if ticket and not self._ticket and self._time_left() and self._turns.would_disturb(ticket):
            await self._queue(ticket, pauses=False)
            return None
        try:
            return await run.commit(self._claim() if ticket else {})
        except FirnError as error:
            if not ticket and error.code in _NEEDS_SNAPSHOT and await self._open_snapshot(set(run.read_paths)):
                return None
            if not run.is_conflict(error):
                raise
            if not self._time_left():
                error._prefix(f"the transaction timed out after {self._count} runs, in a conflict over")
                raise
        if ticket and self._spare_runs:
            self._spare_runs -= 1
        elif ticket:
            await self._queue(ticket, pauses=True)
        else:
            await self._pause()
        return None

    def _claim(self) -> dict[str, str]:
        """Only a run that would be repeated at once reserves its keys."""
        now = time.monotonic()
        age_ms = int((now - self._began_at) * 1000)
        reserve_ms = 0
        if self._spare_runs and age_ms >= _RESERVING_AGE_MS:
            reserve_ms = 2 * int((now - self._started_at) * 1000) + _RESERVATION_MARGIN_MS
        return {"KV-Transaction": f"{self._id},{age_ms},{reserve_ms}"}

    async def _open_snapshot(self, paths: set[str]) -> bool:
        """A snapshot has one namespace, so a run that has read several gets none."""
        # The first one is granted after the timeout too, so that a slow function finishes.
        if len(paths) != 1 or (self._has_had_snapshot and not self._time_left()):
            return False
        [path] = paths
        request = Request("POST", f"{path}/snapshots", opens_snapshot=True)
        try:
            reply = await self._transport.for_one_round().read(request)
        except FirnError:
            return False
        self._snapshots = {path: reply["snapshot"]}
        self._has_had_snapshot = True
        self._replace_ticket(None)
        return True

    async def _queue(self, ticket: Ticket, pauses: bool) -> None:
        earlier = self._turns.join(ticket)
        self._replace_ticket(ticket)
        if pauses:
            await self._pause()
        await self._turns.wait(ticket, earlier, self._time_left() / 2)

    async def _pause(self) -> None:
        """Pauses that grew would favour those who have lost least."""
        if random.getrandbits(1):
            longest = min(time.monotonic() - self._started_at, _LONGEST_PAUSE_SECONDS)
            await self._transport.io.sleep(random.uniform(0, longest))

    def _replace_ticket(self, ticket: Ticket | None) -> None:
        if self._ticket:
            self._turns.leave(self._ticket)
        self._ticket = ticket
        self._spare_runs = _RUNS_PER_TICKET - 1 if ticket else 0


def _is_lazy(result: object) -> bool:
    if inspect.isgenerator(result):
        # An expression over no keys is a proper result.
        return result.gi_code.co_name != "<genexpr>"
    return inspect.isasyncgen(result) or inspect.iscoroutine(result)
