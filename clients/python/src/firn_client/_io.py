"""The two kinds of I/O. The coroutines of `BlockingIo` never suspend, so they need no event loop."""

import asyncio
import os
import ssl
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import httpx

# Each watch keeps a connection, so a limit would let watches starve the other calls.
_LIMITS = httpx.Limits(max_connections=None, max_keepalive_connections=64)


@dataclass
class Response:
    """A response whose headers have arrived. `read` returns the next piece of the body, which is empty at the end."""

    status: int
    read: Callable[[], Awaitable[bytes]]
    close: Callable[[], Awaitable[None]]


class AsyncIo:
    def __init__(self, tls: ssl.SSLContext) -> None:
        self._pool = httpx.AsyncHTTPTransport(verify=tls, limits=_LIMITS)

    async def send(self, request: httpx.Request) -> Response:
        response = await self._pool.handle_async_request(request)
        pieces = response.aiter_raw()
        return Response(response.status_code, lambda: anext(pieces, b""), response.aclose)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def close(self) -> None:
        await self._pool.aclose()


class BlockingIo:
    def __init__(self, tls: ssl.SSLContext) -> None:
        self._tls = tls
        self._pools: dict[int, httpx.HTTPTransport] = {}

    @property
    def _pool(self) -> httpx.HTTPTransport:
        """That of this process. Forks that shared a connection would get each other's replies."""
        process = os.getpid()
        if process not in self._pools:
            # Another thread may be first.
            self._pools.setdefault(process, httpx.HTTPTransport(verify=self._tls, limits=_LIMITS))
        return self._pools[process]

    async def send(self, request: httpx.Request) -> Response:
        response = self._pool.handle_request(request)
        pieces = response.iter_raw()

        async def read() -> bytes:
            return next(pieces, b"")

        async def close() -> None:
            response.close()

        return Response(response.status_code, read, close)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def close(self) -> None:
        self._pool.close()


Io = AsyncIo | BlockingIo
