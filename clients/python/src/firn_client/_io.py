"""The two kinds of I/O. The coroutines of `BlockingIo` never suspend, so they need no event loop."""

import asyncio
import socket
import ssl
import threading
import time
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar, cast

from ._streams import AsyncStream, BlockingStream

T = TypeVar("T")


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as finished:
        return cast(T, finished.value)
    raise RuntimeError("a blocking call was suspended")


class AsyncSignal:
    """Is set once, which ends all waits. Unlike `asyncio.Event`, it is not bound to its first event loop."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: set[asyncio.Future[None]] = set()

    def set(self) -> None:
        self._is_set = True
        for waiter in self._waiters:
            _wake(waiter)

    async def wait(self, timeout: float) -> bool:
        if not self._is_set:
            loop = asyncio.get_running_loop()
            waiter = loop.create_future()
            timer = loop.call_later(timeout, _wake, waiter)
            self._waiters.add(waiter)
            try:
                await waiter
            finally:
                timer.cancel()
                self._waiters.remove(waiter)
        return self._is_set


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class BlockingSignal:
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, timeout: float) -> bool:
        return self._event.wait(min(timeout, threading.TIMEOUT_MAX))


class AsyncIo:
    signal = AsyncSignal

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def loop(self) -> asyncio.AbstractEventLoop | None:
        return asyncio.get_running_loop()

    async def connect(self, host: str, port: int, tls: ssl.SSLContext | None, timeout: float) -> AsyncStream:
        async with asyncio.timeout(timeout):
            _, stream = await asyncio.get_running_loop().create_connection(AsyncStream, host, port, ssl=tls)
        return stream

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work, name="firn-client")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def spawn_later(self, seconds: float, work: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(seconds, lambda: self.spawn(work()))

    def at_loop_end(self, close: Callable[[], None]) -> object:
        """Calls `close` when `asyncio.run` ends, or the result is dropped. Only a generator learns of both."""

        async def guard() -> AsyncGenerator[None, None]:
            try:
                yield
            finally:
                close()

        generator = guard()
        run_blocking(generator.asend(None))
        return generator

    async def close(self) -> None:
        tasks = [task for task in list(self._tasks) if task.get_loop() is self.loop()]
        # This lets new tasks reach their `try`, and the loop close the sockets.
        await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class BlockingIo:
    signal = BlockingSignal

    def loop(self) -> asyncio.AbstractEventLoop | None:
        return None

    async def connect(self, host: str, port: int, tls: ssl.SSLContext | None, timeout: float) -> BlockingStream:
        connected = socket.create_connection((host, port), timeout)
        try:
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return BlockingStream(tls.wrap_socket(connected, server_hostname=host) if tls else connected)
        except BaseException:
            connected.close()
            raise

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        threading.Thread(target=run_blocking, args=[work], name="firn-client", daemon=True).start()

    def spawn_later(self, seconds: float, work: Callable[[], Coroutine[Any, Any, None]]) -> threading.Timer:
        timer = threading.Timer(seconds, lambda: run_blocking(work()))
        timer.daemon = True
        # No thread starts while the interpreter exits.
        with suppress(RuntimeError):
            timer.start()
        return timer

    def at_loop_end(self, close: Callable[[], None]) -> object:
        return None

    async def close(self) -> None:
        """Each thread ends at its next request."""


Io = AsyncIo | BlockingIo
Scheduled = asyncio.TimerHandle | threading.Timer
Signal = AsyncSignal | BlockingSignal
