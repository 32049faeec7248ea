"""Takes a lock, with a put that waits in the server until the key is free. All times are in seconds.

The wait is a series of short requests (long polling), so that a dead node is noticed. Each says how long the caller has
waited, which keeps its place, also through a failover. All have one idempotency key, so the put is applied once.

A client's callers that wait for the same key take turns, so that a thousand of them need one connection.
"""

import asyncio
import time
from typing import Any, NamedTuple

from ._batch import Batch, duration, put_op
from ._errors import FirnError, OutcomeUnknown, shown
from ._http import post
from ._time import Stopwatch
from ._transport import Transport

_LONGEST_REQUEST = 1.0
# Each waiting request has a connection. Further callers poll, so that the process keeps some file descriptors.
_MOST_WAITING_REQUESTS = 256


class Taken(NamedTuple):
    token: int
    # Began before the write. It is `None` if a retry has got the stored result, which may be of any age.
    age: Stopwatch | None


class Contender:
    """One call of `lock`. `holder` becomes the value of the key."""

    def __init__(self, transport: Transport, path: str, key: bytes, holder: str, ttl: float) -> None:
        self._transport = transport
        self._session = transport.sessions.current()
        self._path = path
        self._key = key
        self._holder = holder
        self._put = put_op(key, holder, ttl, {"if_absent": True})
        self._began_at = time.monotonic()

    async def take(self, wait: float) -> Taken:
        deadline = self._began_at + wait
        if wait <= 0:
            return await self._take_by(deadline, is_contended=False)
        async with self._session.lock_turns.turn(self._path, self._key, self._transport.io, wait) as has_queued:
            was_busy = self._session.busy_lock == (self._path, self._key)
            return await self._take_by(deadline, is_contended=has_queued or was_busy)

    async def _take_by(self, deadline: float, is_contended: bool) -> Taken:
        # Most locks are free, so the first request is an ordinary call, which needs no further connection. For a
        # contended lock, that would only cost a round trip.
        time_left = deadline - time.monotonic() if is_contended else 0.0
        while True:
            age = Stopwatch()
            has_room = len(self._session.lock_waits) < _MOST_WAITING_REQUESTS
            try:
                reply = await self._request(max(0.0, min(time_left, _LONGEST_REQUEST)) if has_room else 0.0)
                break
            except FirnError as error:
                if error.code != "lock_busy":
                    raise
                self._session.busy_lock = (self._path, self._key)
                time_left = deadline - time.monotonic()
                if time_left <= 0:
                    raise FirnError("lock_busy", f"another holder has the lock {shown(self._key)}") from None
                # The server or this client may have no room for another waiter.
                pause = error.problem.get("retry_after_ms", 0) / 1000 if has_room else _LONGEST_REQUEST
                if pause := min(pause, time_left):
                    await self._transport.io.sleep(pause)
                    time_left -= pause
        if "waited_ms" not in reply:
            return Taken(reply["versions"][0], age=None)
        age.postpone(reply["waited_ms"] / 1000)
        return Taken(reply["versions"][0], age)

    async def _request(self, wait: float) -> Any:
        # Under gevent, a forked child inherits the waiters. It must not take the lock with its parent's ID.
        self._session.wire.require_usable()
        request = post(f"{self._path}/batch?wait={duration(wait)}", {"ops": [self._put]})
        transport = self._transport.for_wait(wait, self._began_at) if wait else self._transport
        try:
            if wait:
                self._session.lock_waits.add(self)
            return await transport.write(request, own_key=self._holder)
        except OutcomeUnknown:
            # Closing the client cancels a wait, and is reported as that.
            self._session.wire.require_usable()
            self._give_back()
            raise
        except (asyncio.CancelledError, KeyboardInterrupt):
            self._give_back()
            raise
        finally:
            self._session.lock_waits.discard(self)

    def _give_back(self) -> None:
        """An abandoned request may have taken the lock. If a proxy hides its end, it can do so until its wait ends."""
        release = Batch()._check_value(self._key, self._holder.encode()).delete(self._key)
        request = post(f"{self._path}/batch", {"ops": release._ops}, is_follow_up=True)
        for delay in (0.0, _LONGEST_REQUEST):
            self._transport.io.spawn_later(delay, lambda: self._transport.hint(request))
