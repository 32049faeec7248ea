"""Tells a slow node from a dead one.

Each attempt carries a number. While one is silent, probes ask its address which numbers it is working on. That a node
answers is not enough: behind a load balancer, it may be another node.
"""

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus

from ._errors import FirnError
from ._http import Request, Timer
from ._io import Io
from ._pool import Pool

# All times are in seconds.
_PROBE_INTERVAL = 0.25
_PROBE_TIMEOUT = 1.0
_SHORTEST_STEP = 0.001


class Prober:
    """Sends one probe at a time to an address, for all attempts that are `listening`."""

    def __init__(self, io: Io, pool: Pool, client_id: str) -> None:
        self.listening: set[Silence] = set()
        self._io = io
        self._pool = pool
        self._request = Request("GET", "/livez", headers={"KV-Probe": client_id})
        self._mutex = threading.Lock()
        self._next_at = 0.0

    def probe_if_due(self, interval: float) -> None:
        with self._mutex:
            now = time.monotonic()
            if now < self._next_at:
                return
            self._next_at = math.inf
        probing = self._probe(now + interval)
        try:
            self._io.spawn(probing)
        except RuntimeError:
            # No thread starts while the interpreter exits.
            probing.close()
            self._next_at = now + interval

    async def _probe(self, next_at: float) -> None:
        try:
            with suppress(FirnError):
                await self._ask()
        finally:
            self._next_at = next_at

    async def _ask(self) -> None:
        # On a new connection, a load balancer chooses a node anew.
        connection = await self._pool.connect(_PROBE_TIMEOUT)
        try:
            response = await connection.request(self._request, {}, Timer(_PROBE_TIMEOUT))
        finally:
            self._pool.discard(connection)
        if response.status < HTTPStatus.INTERNAL_SERVER_ERROR:
            numbers = response.headers.get(b"kv-calls", b"").split(b",")
            for silence in self.listening.copy():
                silence.on_probe(response.headers.get(b"kv-node", b""), numbers)


class Silence(Timer):
    """Ends an attempt after `limit` seconds without a sign of life, or `timeout` seconds without a byte.

    A trusting attempt takes any answer to a probe as such a sign, as long as all come from one node. Its request may
    wait in front of the node, or the node may be too old to list it.

    A renewal asks for no more probes once one has not listed it. Each probe takes a turn of a load balancer's round
    robin. With three nodes, two probes would send each retry to the same frozen node, until the lock is lost.
    """

    def __init__(
        self, prober: Prober, number: int, limit: float, timeout: float, is_trusting: bool, is_renewal: bool
    ) -> None:
        # Tells whether nobody waits for the response any more.
        self.is_needless: Callable[[], bool] | None = None
        self._prober = prober
        self._number = number
        self._limit = limit
        self._timeout = timeout
        self._is_trusting = is_trusting
        self._is_renewal = is_renewal
        self._wants_probes = True
        self._node: bytes | None = None
        self._interval = min(_PROBE_INTERVAL, limit / 4, timeout + _SHORTEST_STEP)
        self.on_bytes()

    def on_bytes(self) -> None:
        self.step = self._interval
        self._unheard = 0.0
        self._deadline = time.monotonic() + self._timeout

    def on_timeout(self) -> None:
        # Count steps and not the clock: a pause of this process says nothing about the node.
        self._unheard += self.step
        time_left = self._deadline - time.monotonic()
        if time_left <= 0 or self._unheard >= self._limit:
            raise TimeoutError("timed out")
        if self.is_needless and self.is_needless():
            raise TimeoutError("nobody waits for the response")
        self.step = min(self._interval, time_left)
        if self._wants_probes and self._unheard >= self._limit / 3:
            self._prober.listening.add(self)
            self._prober.probe_if_due(self._interval)

    def on_probe(self, node: bytes, numbers: list[bytes]) -> None:
        if self._node not in (None, node):
            self._is_trusting = False
        self._node = node
        if self._is_trusting or b"%d" % self._number in numbers:
            self._unheard = 0.0
            self._wants_probes = True
        elif self._is_renewal:
            self._wants_probes = False

    def stop(self) -> None:
        self._prober.listening.discard(self)
