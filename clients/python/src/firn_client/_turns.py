"""Lets a client's transactions that have lost a conflict take turns, so that none starves. Locks use the same queue.

This only orders requests: the server decides each write. A ticket waits only for earlier ones, so there is no deadlock.
"""

import itertools
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from ._bounds import Bounds, contains
from ._io import Io, Signal


@dataclass(eq=False)
class Ticket:
    """What a run has read and written in the namespace `path`. The next run probably does the same."""

    path: str
    reads: set[bytes]
    ranges: list[Bounds]
    writes: set[bytes]
    left: Signal
    number: int = 0

    def disturbs(self, other: "Ticket") -> bool:
        if self.path != other.path:
            return False
        in_range = (contains(bounds, key) for bounds in other.ranges for key in self.writes)
        return not self.writes.isdisjoint(other.reads) or any(in_range)

    def clashes(self, other: "Ticket") -> bool:
        return self.disturbs(other) or other.disturbs(self)


_Group = tuple[str, bytes]
_ALL: _Group = ("all", b"")
_WITH_RANGES: _Group = ("ranges", b"")


class Turns:
    """The queue. It is indexed by key, since it may hold thousands of unrelated tickets."""

    def __init__(self) -> None:
        self._groups: dict[_Group, dict[Ticket, None]] = {}
        self._numbers = itertools.count()
        self._mutex = threading.Lock()

    @asynccontextmanager
    async def turn(self, path: str, key: bytes, io: Io, timeout: float) -> AsyncIterator[bool]:
        """Waits for the earlier turns at a key, up to the timeout. Yields whether there were any."""
        ticket = Ticket(path, {key}, [], {key}, io.signal())
        earlier = self.join(ticket)
        try:
            await self.wait(ticket, earlier, timeout)
            yield earlier is not None
        finally:
            self.leave(ticket)

    def would_disturb(self, ticket: Ticket) -> bool:
        with self._mutex:
            return any(ticket.disturbs(other) for group in self._rivals(ticket) for other in group)

    def join(self, ticket: Ticket) -> Ticket | None:
        """Returns an earlier ticket to wait for."""
        with self._mutex:
            # Each waits for its neighbour, so that a commit does not wake all.
            rivals = (other for group in self._rivals(ticket) for other in reversed(group))
            earlier = next(filter(ticket.clashes, rivals), None)
            ticket.number = next(self._numbers)
            for name in _groups_of(ticket):
                self._groups.setdefault(name, {})[ticket] = None
            return earlier

    async def wait(self, ticket: Ticket, earlier: Ticket | None, timeout: float) -> None:
        deadline = time.monotonic() + timeout
        while earlier and await earlier.left.wait(deadline - time.monotonic()):
            earlier = self._earlier_rival(ticket)

    def leave(self, ticket: Ticket) -> None:
        with self._mutex:
            for name in _groups_of(ticket):
                del self._groups[name][ticket]
                if not self._groups[name]:
                    del self._groups[name]
        ticket.left.set()

    def _earlier_rival(self, ticket: Ticket) -> Ticket | None:
        with self._mutex:
            for group in self._rivals(ticket):
                earlier = list(itertools.takewhile(lambda other: other.number < ticket.number, group))
                if rival := next(filter(ticket.clashes, reversed(earlier)), None):
                    return rival
        return None

    def _rivals(self, ticket: Ticket) -> Iterator[dict[Ticket, None]]:
        """The groups that can hold a ticket which clashes with this one."""
        names = [_ALL]
        if not ticket.ranges:
            names = [("read", key) for key in ticket.writes] + [("write", key) for key in ticket.reads] + [_WITH_RANGES]
        return filter(None, map(self._groups.get, names))


def _groups_of(ticket: Ticket) -> list[_Group]:
    names = [("read", key) for key in ticket.reads] + [("write", key) for key in ticket.writes] + [_ALL]
    return [*names, _WITH_RANGES] if ticket.ranges else names
