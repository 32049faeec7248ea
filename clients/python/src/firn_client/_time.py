"""Clocks and pauses. All times are in seconds."""

import random
import time

from ._io import Io
from ._policy import backoff


class Stopwatch:
    """Uses two clocks: the monotonic one stops while the machine sleeps, and the wall clock may be set back."""

    def __init__(self) -> None:
        self.started_at = time.monotonic()
        self._wall = time.time()

    def elapsed(self) -> float:
        return max(time.monotonic() - self.started_at, time.time() - self._wall)

    def postpone(self, seconds: float) -> None:
        """Moves the start."""
        self.started_at += seconds
        self._wall += seconds


def pause_after(failing_for: float) -> float:
    return backoff(failing_for, random.random())


class Backoff:
    """Pauses that grow up to a limit, until a deadline."""

    def __init__(self, io: Io, timeout: float) -> None:
        self._io = io
        self._start = time.monotonic()
        self._deadline = self._start + timeout

    def time_left(self) -> float:
        return max(0.0, self._deadline - time.monotonic())

    async def wait(self) -> bool:
        """Returns whether there is time for another attempt."""
        await self._io.sleep(min(pause_after(time.monotonic() - self._start), self.time_left()))
        return self.time_left() > 0
