"""Byte streams. A wait that times out loses nothing, so the caller can look around and go on waiting."""

import asyncio
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import cast

from ._fork import hide_from_children, this_process
from ._gevent import close_socket, shut_down_socket
from ._wakeups import Alarm

_PIECE_BYTES = 64 * 1024
# Beyond this many unread pieces, a slow reader holds the server back.
_MOST_PIECES = 4


class BlockingStream:
    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._process = this_process()
        self._in_use = threading.RLock()
        self._poll: select.poll | None = None

    async def send(self, data: memoryview, timeout: float) -> int:
        """Returns the number of bytes that were sent, which is 0 after the timeout."""
        with self._in_use:
            self._set_timeout(timeout)
            try:
                return self._socket.send(data[:_PIECE_BYTES])
            except TimeoutError:
                return 0

    async def receive(self, timeout: float) -> bytes | None:
        """Returns `None` after the timeout, and no bytes at the end."""
        with self._in_use:
            self._set_timeout(timeout)
            try:
                return self._socket.recv(_PIECE_BYTES)
            except TimeoutError:
                return None

    def is_quiet(self) -> bool:
        """Whether the stream is open, and has nothing to read."""
        if self._socket.fileno() < 0:
            return False
        # Windows has no `poll`. Elsewhere, `select` refuses high descriptors.
        if not hasattr(select, "poll"):
            return not select.select([self._socket], [], [], 0)[0]
        if self._poll is None:
            self._poll = select.poll()
            self._poll.register(self._socket, select.POLLIN)
        return not self._poll.poll(0)

    def close(self) -> None:
        """Also ends another thread's wait. A fork closes only its own descriptor."""
        if self._process != this_process():
            self._socket.close()
            return
        with suppress(OSError):
            # The method of a TLS socket would switch its encryption off.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)
        with self._in_use:
            self._socket.close()

    def _set_timeout(self, timeout: float) -> None:
        # Setting it takes a system call.
        if self._socket.gettimeout() != timeout:
            self._socket.settimeout(timeout)


class HubStream(BlockingStream):
    """The stream of a thread that has a hub of its own. Only that thread uses it, but any may close it.

    `close` cannot wait for a reader, whose hub may be blocked. So whichever of the two is last closes the socket.
    """

    def __init__(self, connected: socket.socket) -> None:
        super().__init__(connected)
        self._is_closed = False
        # Nobody waits for this lock. Whoever closes the socket keeps it for ever.
        self._claim = threading.Lock()

    async def send(self, data: memoryview, timeout: float) -> int:
        with self._claimed():
            return await super().send(data, timeout)

    async def receive(self, timeout: float) -> bytes | None:
        with self._claimed():
            return await super().receive(timeout)

    def is_quiet(self) -> bool:
        with suppress(OSError), self._claimed():
            return super().is_quiet()
        return False

    def close(self) -> None:
        self._is_closed = True
        if self._process == this_process():
            with suppress(OSError):
                shut_down_socket(self._socket)
        self._close_unless_claimed()

    @contextmanager
    def _claimed(self) -> Iterator[None]:
        if not self._claim.acquire(blocking=False):
            raise ConnectionAbortedError("the connection is closed or in use")
        try:
            yield
        finally:
            self._claim.release()
            if self._is_closed:
                self._close_unless_claimed()

    def _close_unless_claimed(self) -> None:
        if self._claim.acquire(blocking=False):
            close_socket(self._socket)


class AsyncStream(asyncio.Protocol):
    """Has the methods of `BlockingStream`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._process = this_process()
        self._alarm = Alarm()
        self._pieces: deque[bytes] = deque()
        self._waiter: asyncio.Future[None] | None = None
        self._is_full = False
        self._has_ended = False
        self._error: Exception | None = None

    async def send(self, data: memoryview, timeout: float) -> int:
        if self._is_full and self.is_quiet():
            await self._wait(timeout)
        if not self.is_quiet():
            raise BrokenPipeError("the server has stopped reading")
        if self._is_full:
            return 0
        piece = data[:_PIECE_BYTES]
        self._transport.write(piece)
        if len(piece) < len(data):
            # Read an early refusal now: a write that fails would discard it.
            await asyncio.sleep(0)
        return len(piece)

    async def receive(self, timeout: float) -> bytes | None:
        while not self._pieces and not self._has_ended:
            was_full = self._is_full
            await self._wait(timeout)
            if was_full == self._is_full:
                break
        if len(self._pieces) == _MOST_PIECES and not self._has_ended:
            self._transport.resume_reading()
        if self._pieces:
            return self._pieces.popleft()
        if self._error:
            raise self._error
        return b"" if self._has_ended else None

    def is_quiet(self) -> bool:
        return not (self._pieces or self._has_ended or self._transport.is_closing())

    def close(self) -> None:
        # A fork shares the loop's list of sockets in the kernel. If it removed this one, its parent would go deaf.
        if not self._has_ended and not self._loop.is_closed() and self._process == this_process():
            self._transport.abort()
        self._has_ended = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._descriptor = transport.get_extra_info("socket").fileno()
        hide_from_children(self)

    def fileno(self) -> int:
        """Once the transport closes, another file may get its number."""
        if self._has_ended or self._transport.is_closing():
            return -1
        return int(self._descriptor)

    def data_received(self, data: bytes) -> None:
        self._pieces.append(data)
        if len(self._pieces) == _MOST_PIECES:
            self._transport.pause_reading()
        self._wake()

    def connection_lost(self, error: Exception | None) -> None:
        self._has_ended = True
        self._error = error
        self._wake()

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._wake()

    def _wake(self) -> None:
        if self._waiter and not self._waiter.done():
            self._waiter.set_result(None)

    async def _wait(self, timeout: float) -> None:
        waiter = self._loop.create_future()
        self._waiter = waiter
        self._alarm.add(waiter, time.monotonic() + timeout)
        try:
            await waiter
        finally:
            self._alarm.remove(waiter)


Stream = BlockingStream | AsyncStream
