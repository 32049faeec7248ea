"""What a client has once for each process and event loop. Forks that shared a connection would swap their replies."""

import asyncio
import itertools
import os
import ssl

from ._errors import closed_error
from ._fork import Process, this_process
from ._io import Io
from ._pool import Pool
from ._settings import Address
from ._silence import Prober
from ._slots import Slots
from ._turns import Turns

_RENEWAL_SLOTS = 2
_ID_BYTES = 8


class Session:
    def __init__(self, io: Io, pools: list[Pool], connections: int) -> None:
        self.process = this_process()
        self.id = os.urandom(_ID_BYTES).hex()
        self.attempt_numbers = itertools.count(1)
        self.pools = pools
        self.probers = [Prober(io, pool, self.id) for pool in pools]
        self.slots = Slots(io, connections)
        self.renewal_slots = Slots(io, _RENEWAL_SLOTS)
        self.turns = Turns()
        self._guards = [io.at_loop_end(pool.close_all) for pool in pools]


class Sessions:
    def __init__(self, io: Io, addresses: list[Address], tls: ssl.SSLContext | None, connections: int) -> None:
        self.is_closed = False
        self._io = io
        self._addresses = addresses
        self._tls = tls
        self._connections = connections
        self._sessions: dict[tuple[Process, asyncio.AbstractEventLoop | None], Session] = {}

    def current(self) -> Session:
        if self.is_closed:
            raise closed_error()
        owner = (this_process(), self._io.loop())
        if session := self._sessions.get(owner):
            return session
        for process, loop in self._sessions.copy():
            if loop and loop.is_closed():
                self._sessions.pop((process, loop), None)
        pools = [Pool(self._io, address, self._tls) for address in self._addresses]
        # Another thread may be first.
        return self._sessions.setdefault(owner, Session(self._io, pools, self._connections))

    async def close(self) -> None:
        """The connections of another event loop are closed when that ends."""
        if self.is_closed:
            return
        pools = self.current().pools
        self.is_closed = True
        for pool in pools:
            pool.close()
        await self._io.close()
