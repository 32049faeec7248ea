"""Limits the calls that run at once."""

import threading
from collections import OrderedDict
from collections.abc import Callable

from ._io import Io, Signal

# After this many urgent calls, an ordinary one gets a turn.
_URGENT_TURNS = 15


class Slots:
    """A fair semaphore. A slot passes straight to the next waiter, so none is free while a call waits."""

    def __init__(self, io: Io, count: int) -> None:
        self._io = io
        self._free = count
        self._ordinary: OrderedDict[Signal, None] = OrderedDict()
        self._urgent: OrderedDict[Signal, None] = OrderedDict()
        self._urgent_turns = 0
        # The garbage collector can close a range, and so make a call, at any point.
        self._mutex = threading.RLock()

    async def acquire(self, timeout: float, is_urgent: bool = False, more_time: Callable[[], float] = lambda: 0) -> bool:
        """After the timeout, the caller keeps its place for as long as `more_time` grants any."""
        queue = self._urgent if is_urgent else self._ordinary
        with self._mutex:
            if self._free:
                self._free -= 1
                return True
            turn = self._io.signal()
            queue[turn] = None
        has_slot = False
        try:
            has_slot = await turn.wait(timeout)
            while not has_slot and (timeout := more_time()):
                has_slot = await turn.wait(timeout)
            return has_slot
        finally:
            with self._mutex:
                if turn in queue:
                    del queue[turn]
                elif not has_slot:
                    self.release()

    def release(self) -> None:
        with self._mutex:
            if self._urgent and (self._urgent_turns < _URGENT_TURNS or not self._ordinary):
                self._urgent_turns += 1
                self._urgent.popitem(last=False)[0].set()
            elif self._ordinary:
                self._urgent_turns = 0
                self._ordinary.popitem(last=False)[0].set()
            else:
                self._free += 1
