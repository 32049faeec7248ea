"""Lets a call sleep until it is woken, or until an instant of `time.monotonic`.

A wakeup has one sleeper, and is set at most once. That makes it several times cheaper than a signal.
"""

import asyncio
import math
import threading
import time

from ._gevent import GreenletLock, has_hub_per_thread

# Many calls may expire one after the other, and each ring of the alarm looks at all sleepers.
_SHORTEST_ALARM_SECONDS = 0.005


class Alarm:
    """One timer for many waits. Most end early, and setting and cancelling a timer for each would be expensive."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._sleepers: dict[asyncio.Future[None], float] = {}
        self._rings_at = math.inf
        self._timer: asyncio.TimerHandle | None = None

    def wakeup(self) -> "AsyncWakeup":
        return AsyncWakeup(self)

    def add(self, sleeper: asyncio.Future[None], until: float) -> None:
        self._sleepers[sleeper] = until
        if until < self._rings_at:
            self._set_timer(until)

    def remove(self, sleeper: asyncio.Future[None]) -> None:
        del self._sleepers[sleeper]

    def _set_timer(self, until: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._rings_at = until
        self._timer = self.loop.call_later(max(until - time.monotonic(), _SHORTEST_ALARM_SECONDS), self._ring)

    def _ring(self) -> None:
        self._rings_at = math.inf
        now = time.monotonic()
        earliest = math.inf
        for sleeper, until in self._sleepers.items():
            if until > now:
                earliest = min(earliest, until)
            elif not sleeper.done():
                sleeper.set_result(None)
        if earliest < math.inf:
            self._set_timer(earliest)


class AsyncWakeup:
    __slots__ = ("_alarm", "_is_set", "_sleeper")

    def __init__(self, alarm: Alarm) -> None:
        self._alarm = alarm
        self._is_set = False
        self._sleeper: asyncio.Future[None] | None = None

    def set(self) -> None:
        self._is_set = True
        if self._sleeper and not self._sleeper.done():
            self._sleeper.set_result(None)

    def is_cancelled(self) -> bool:
        """A task runs its handlers only in a later turn of the loop. This is true from the cancellation on."""
        return self._sleeper is not None and self._sleeper.cancelled()

    async def wait(self, until: float) -> bool:
        """Returns whether it is set."""
        if not self._is_set:
            alarm = self._alarm
            sleeper = alarm.loop.create_future()
            self._sleeper = sleeper
            alarm.add(sleeper, until)
            try:
                await sleeper
            finally:
                alarm.remove(sleeper)
        return self._is_set


class BlockingWakeup:
    """Has the methods of `AsyncWakeup`."""

    __slots__ = ("_unset",)

    def __init__(self) -> None:
        self._unset: threading.Lock | GreenletLock
        if has_hub_per_thread():
            self._unset = GreenletLock()
        else:
            self._unset = threading.Lock()
            self._unset.acquire()

    def set(self) -> None:
        self._unset.release()

    def is_cancelled(self) -> bool:
        return False

    async def wait(self, until: float) -> bool:
        timeout = max(0.0, until - time.monotonic())
        return self._unset.acquire(timeout=min(timeout, threading.TIMEOUT_MAX))


Wakeup = AsyncWakeup | BlockingWakeup
