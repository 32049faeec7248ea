"""The two kinds of I/O. The coroutines of `BlockingIo` never suspend, so they need no event loop."""

import asyncio
import socket
import ssl
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Sequence
from contextlib import closing, suppress
from typing import Any, TypeVar, cast

from ._fork import hide_from_children, this_process
from ._gevent import Hub, at_thread_end, has_hub_per_thread
from ._hub_threads import refuse_thread_at_exit, run_with_hub
from ._streams import AsyncStream, BlockingStream, HubStream
from ._wakeups import BlockingWakeup

T = TypeVar("T")
# A result of `getaddrinfo`.
_Target = tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]
_DAY_SECONDS = 24 * 3600


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as finished:
        return cast(T, finished.value)
    raise RuntimeError("a blocking call was suspended")


def _run_in_background(work: Coroutine[Any, Any, None]) -> None:
    process = this_process()
    if has_hub_per_thread():
        # At exit, the work may never begin.
        with closing(work):
            run_with_hub(lambda: run_blocking(work))
    else:
        run_blocking(work)
    # Under gevent, a thread survives a fork. `threading` has forgotten it by then, and would print a traceback when it
    # ends. So it sleeps until the child exits.
    while process != this_process():
        time.sleep(_DAY_SECONDS)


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
    """Has no mutex, unlike `threading.Event`. An exception from a signal handler could leave that locked."""

    def __init__(self) -> None:
        self._is_set = False
        # Threads share this without a lock: each change is one atomic operation.
        self._waiters: set[BlockingWakeup] = set()

    def set(self) -> None:
        self._is_set = True
        with suppress(KeyError):
            while True:
                self._waiters.pop().set()

    async def wait(self, timeout: float) -> bool:
        wakeup = BlockingWakeup()
        try:
            self._waiters.add(wakeup)
            if not self._is_set:
                await wakeup.wait(time.monotonic() + timeout)
        finally:
            self._waiters.discard(wakeup)
        return self._is_set


class LastingTask(asyncio.Task[None]):
    """At its end, `asyncio.run` stops its loop, cancels all tasks, and waits for them. This one then goes on."""

    on_loop_end: Callable[[], None] | None = None

    def cancel(self, msg: object = None) -> bool:
        if self.get_loop().is_running():
            return super().cancel(msg)
        if self.on_loop_end:
            self.on_loop_end()
        return False


async def _connect_to_any(
    targets: Sequence[_Target], timeout: float, connect: Callable[[_Target, float], Awaitable[T]]
) -> T:
    """Tries the addresses of a name in turn. One that drops packets would use up the timeout, so each gets a share."""
    failure = OSError("the name has no address")
    for target in targets:
        try:
            return await connect(target, timeout / len(targets))
        except ssl.SSLError:
            # The server has answered. A refusal at its next address would hide this cause.
            raise
        except OSError as error:
            # A share may have been too short. Only a timeout gives the next attempt more time, so report that.
            if not isinstance(failure, TimeoutError):
                failure = error
    raise failure


def _host_and_port(target: _Target) -> tuple[str, int]:
    """The host of a link-local IPv6 address includes its interface."""
    host, port = socket.getnameinfo(target[-1], socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)
    return host, int(port)


class AsyncIo:
    signal = AsyncSignal

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def loop(self) -> asyncio.AbstractEventLoop | None:
        return asyncio.get_running_loop()

    async def connect(self, host: str, port: int, tls: ssl.SSLContext | None, timeout: float) -> AsyncStream:
        loop = asyncio.get_running_loop()
        name = host if tls else None

        # The loop creates the socket. Given one of ours, uvloop before 0.23 closes it twice after a cancellation.
        async def connect_to(target: _Target, share: float) -> AsyncStream:
            address, address_port = _host_and_port(target)
            async with asyncio.timeout(share):
                _, stream = await loop.create_connection(
                    AsyncStream, address, address_port, ssl=tls, server_hostname=name
                )
            return stream

        async with asyncio.timeout(timeout):
            return await _connect_to_any(await self._resolve(host, port), timeout, connect_to)

    async def _resolve(self, host: str, port: int) -> Sequence[_Target]:
        # The loop resolves in its pool of threads, which may be busy. An IP address need not wait for that.
        with suppress(socket.gaierror):
            return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        return await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def spawn(
        self, work: Coroutine[Any, Any, None], kind: type[asyncio.Task[None]] = asyncio.Task
    ) -> asyncio.Task[None]:
        # With `create_task`, an eager task factory would begin the work before other calls can join it.
        task = kind(work, loop=asyncio.get_running_loop(), name="firn-client")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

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

    def loop(self) -> Hub | None:
        return Hub(threading.current_thread()) if has_hub_per_thread() else None

    async def connect(self, host: str, port: int, tls: ssl.SSLContext | None, timeout: float) -> BlockingStream:
        targets = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        connected = await _connect_to_any(targets, timeout, self._connect_socket)
        try:
            if tls:
                connected = tls.wrap_socket(connected, server_hostname=host, do_handshake_on_connect=False)
                hide_from_children(connected)
                connected.settimeout(timeout)
                connected.do_handshake()
            return HubStream(connected) if has_hub_per_thread() else BlockingStream(connected)
        except BaseException:
            connected.close()
            raise

    async def _connect_socket(self, target: _Target, timeout: float) -> socket.socket:
        family, kind, protocol, _, address = target
        connecting = socket.socket(family, kind, protocol)
        try:
            hide_from_children(connecting)
            connecting.settimeout(timeout)
            connecting.connect(address)
            connecting.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return connecting
        except BaseException:
            connecting.close()
            raise

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        if has_hub_per_thread():
            refuse_thread_at_exit()
        threading.Thread(target=_run_in_background, args=[work], name="firn-client", daemon=True).start()

    def spawn_later(self, seconds: float, work: Callable[[], Coroutine[Any, Any, None]]) -> threading.Timer:
        timer = threading.Timer(seconds, lambda: _run_in_background(work()))
        timer.daemon = True
        # No thread starts while the interpreter exits.
        with suppress(RuntimeError):
            timer.start()
        return timer

    def at_loop_end(self, close: Callable[[], None]) -> object:
        return at_thread_end(close) if has_hub_per_thread() else None

    async def close(self) -> None:
        """Each thread ends at its next request."""


Io = AsyncIo | BlockingIo
Scheduled = asyncio.TimerHandle | threading.Timer
Signal = AsyncSignal | BlockingSignal
