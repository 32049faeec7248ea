"""What a client has once for each process and event loop. Forks that shared a connection would swap their replies."""

import asyncio
import ssl

from ._dispatcher import Dispatcher
from ._errors import closed_error
from ._fork import Process, this_process
from ._gevent import Hub, has_hub_per_thread
from ._group import Groups
from ._io import BlockingIo, Io
from ._pool import Pool
from ._retry import Route
from ._settings import Address
from ._turns import Turns
from ._wire import Wire
from ._workers import workers_of


class Session:
    def __init__(self, io: Io, wire: Wire, connections: int) -> None:
        self.io = io
        self.wire = wire
        self.route = wire.route
        self.workers = workers_of(io)
        self.dispatcher = Dispatcher(self.workers, self.route, connections)
        self.groups = Groups(self.dispatcher, wire, self.workers)
        self.has_groups = not (isinstance(io, BlockingIo) and has_hub_per_thread())
        self.turns = Turns()
        self.lock_turns = Turns()
        # The callers of `lock` whose requests wait in the server.
        self.lock_waits: set[object] = set()
        # The path and the key of the last lock that was found taken.
        self.busy_lock: tuple[str, bytes] | None = None
        self._guards = [io.at_loop_end(pool.close_all) for pool in wire.pools]


class Sessions:
    def __init__(
        self,
        io: Io,
        addresses: list[Address],
        tls: ssl.SSLContext | None,
        connections: int,
        route: Route,
        headers: dict[str, str],
    ) -> None:
        # From the start of the client's `close` on, while bulk writers still need the connections.
        self.is_closing = False
        self.is_closed = False
        self._io = io
        self._addresses = addresses
        self._tls = tls
        self._connections = connections
        self._route = route
        self._headers = headers
        self._sessions: dict[tuple[Process, asyncio.AbstractEventLoop | Hub | None], Session] = {}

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
        wire = Wire(self._io, pools, self._route, self._headers)
        # Another thread may be first.
        return self._sessions.setdefault(owner, Session(self._io, wire, self._connections))

    async def close(self) -> None:
        """The connections of another event loop are closed when that ends. Those of gevent's hubs are closed now."""
        if self.is_closed:
            return
        current = self.current()
        self.is_closed = True
        for (process, loop), session in self._sessions.copy().items():
            session.wire.is_closed = True
            if session is current or (isinstance(loop, Hub) and process == this_process()):
                for pool in session.wire.pools:
                    pool.close()
        await self._io.close()
