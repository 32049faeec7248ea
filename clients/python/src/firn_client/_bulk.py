"""Lets one sequential producer write as fast as batches do.

The writer collects writes into *parts*, which workers send while the producer goes on (write-behind). The number of
unfinished parts is bounded, so a producer that is faster than the store waits (backpressure).

A part is *open* until it is full, flushed or a second old. Then it is *sealed*, and waits for its turn. The writes of
one key keep their order, because a part waits for the earlier ones that have any of its keys. For example, of the parts
{a, b}, {c} and {a}, the first two are sent at once, and the third when the first has ended.

A signal handler can raise an exception between any two calls in the producer's thread. So a part gets its worker before
it gets a write, and that worker needs nothing more from the producer.

A handler can also close the writer, while the call that it has interrupted holds a mutex that the workers need. The
state is consistent there, just as for an exception. So `close` releases the mutex while it waits, and the interrupted
call then refuses its write, unless that was sent. Other calls would leave the writer open, so they raise instead.
"""

import asyncio
import atexit
import functools
import inspect
import itertools
import math
import sys
import threading
import warnings
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Self, cast

from ._batch import duration
from ._bulk_part import Part, Write
from ._errors import BulkFailure, BulkWriteFailed, FirnError, forked_error
from ._fork import Process, count_forks, this_process
from ._gevent import prepare_for_exit
from ._io import BlockingIo, run_blocking
from ._session import Session, Sessions
from ._transport import Transport
from ._values import Duration, Key, Value, frozen_key, frozen_value, key_bytes, value_bytes

_MOST_WRITES = 1000
# In JSON, such a batch stays below 1 MiB, which is nginx's default limit for a body.
_FULL_BYTES = 512 * 1024
_MOST_IN_FLIGHT = 4
_LONGEST_DELAY_SECONDS = 1.0
_MUTEX_TIMEOUT_SECONDS = 1.0
# From this size on, encoding a value as JSON costs more than a request of its own.
_LARGE_VALUE_BYTES = 64 * 1024
_CLOSED = "the bulk writer is closed"

OnFailure = Callable[[BulkFailure], object]

# By their `id`. Unlike a `WeakSet`, this can be listed while another thread adds to it.
_writers: "weakref.WeakValueDictionary[int, AsyncBulkWriter]" = weakref.WeakValueDictionary()
# Once this is set, nothing would wait for a new worker.
_exit_has_begun = threading.Event()


class AsyncBulkWriter:
    """Sends puts and deletes in batches, and keeps the order for each key. `async with` closes it.

    A write is certain only after `flush` or `close`. Each one that fails goes to `on_failure`, during a later call of
    the writer. Without a callback, that call raises `BulkWriteFailed`, and a put or delete that raises is not taken.
    """

    def __init__(self, transport: Transport, path: str, on_failure: OnFailure | None) -> None:
        self._transport = transport
        self._path = path
        self._on_failure = on_failure
        self._process = this_process()
        self._forks = count_forks()
        # Unlike a `Lock`, this knows its owner.
        self._mutex = threading.RLock()
        self._has_mutex = _ownership_test(self._mutex)
        self._open: Part | None = None
        # Those that have not ended, in the order in which they were sealed.
        self._sealed: list[Part] = []
        # Whose worker has got the latest part.
        self._session: Session | None = None
        # The event loop in which the open part has its worker.
        self._loop: object = None
        self._part_ended = transport.io.signal()
        self._failures: deque[BulkFailure] = deque()
        self._is_closed = False
        _writers[id(self)] = self
        # In this order, either the client's `close` sees the writer, or the writer sees the flag.
        if transport.sessions.is_closing:
            self._is_closed = True
        prepare_for_exit()
        if _is_child_of_multiprocessing():
            _finish_writers_with_child(self._process)

    def __del__(self) -> None:
        self._warn_of_losses()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            await self.close()
        except FirnError as failure:
            if error is None:
                raise
            error.add_note(f"closing the bulk writer failed too: {failure}")
            if isinstance(error, BulkWriteFailed) and isinstance(failure, BulkWriteFailed):
                error.failures += failure.failures

    async def put(self, key: Key, value: Value, *, ttl: Duration | None = None) -> None:
        """Takes a put. It waits only if the store has fallen behind."""
        if not self._put_at_once(key, value, ttl):
            await self._add((frozen_key(key), frozen_value(value), ttl), len(value_bytes(value)))

    async def delete(self, key: Key) -> None:
        """Takes a delete. It waits only if the store has fallen behind."""
        write = (frozen_key(key), None, None)
        if not self._add_at_once(write, 0):
            await self._add(write, 0)

    async def flush(self) -> None:
        """Waits until each write that was taken so far is applied or has failed."""
        self._require_own_process()
        if self._has_mutex():
            raise _reentered_error()
        await self._drain()
        await self._report()

    async def close(self) -> None:
        """Flushes, and refuses further writes."""
        self._require_own_process()
        with self._mutex:
            self._is_closed = True
        await self._drain()
        await self._report()

    def _put_at_once(self, key: Key, value: Value, ttl: Duration | None) -> bool:
        # A wrong argument must raise here, while the caller can still see it.
        if ttl is not None:
            duration(ttl)
        return self._add_at_once((frozen_key(key), frozen_value(value), ttl), len(value_bytes(value)))

    def _add_at_once(self, write: Write, value_size: int) -> bool:
        """Collects a write, unless there is something to open, to send or to report. That is the rare case."""
        key = key_bytes(write[0])
        if self._failures or value_size >= _LARGE_VALUE_BYTES or self._forks != count_forks():
            return False
        if self._has_mutex():
            return False
        size = len(key) + value_size
        with self._mutex:
            part = self._open
            if part is None or len(part.unsettled) + 1 >= _MOST_WRITES or part.size + size >= _FULL_BYTES:
                return False
            part.add(write, key, size)
            if self._is_closed:
                _refuse_last_write(part)
            return True

    async def _add(self, write: Write, value_size: int) -> None:
        self._require_own_process()
        if self._has_mutex():
            raise _reentered_error()
        await self._report()
        key = key_bytes(write[0])
        is_large = value_size >= _LARGE_VALUE_BYTES
        # A large value gets a part of its own, which may overtake the collected writes of other keys.
        if is_large and (collecting := self._open) and key in collecting.keys:
            await self._send_open()
        while True:
            with self._mutex:
                self._require_open()
                self._move_to_current_loop()
                part_ended = self._part_ended
                if part := self._part_for(is_large):
                    part.add(write, key, len(key) + value_size)
                    # A signal handler can close the writer at any point, even under the mutex.
                    if self._is_closed:
                        _refuse_last_write(part)
                        return
                    is_due = is_large or len(part.unsettled) >= _MOST_WRITES or part.size >= _FULL_BYTES
                    if is_due:
                        self._seal(part)
                    break
            await part_ended.wait(math.inf)
        if is_due:
            await self._send(part)
        # A producer that never waits would keep the event loop from running the worker.
        await self._transport.io.sleep(0)

    def _part_for(self, is_large: bool) -> Part | None:
        """Returns the part for a write, or `None` if there is no room for another. Needs the mutex."""
        if self._open and not is_large:
            return self._open
        if len(self._sealed) > _MOST_IN_FLIGHT:
            return None
        part = self._new_part()
        if is_large:
            self._sealed.append(part)
        else:
            self._open = part
        return part

    def _new_part(self) -> Part:
        part = Part(self._transport, self._path, self._wait_for_turn, self._on_end)
        self._loop = self._transport.io.loop()
        # If the client is closed, sending the part reports that.
        with suppress(FirnError):
            self._session = self._transport.sessions.current()
            if not _exit_has_begun.is_set():
                part.has_worker = self._session.workers.start_lasting(part, on_loop_end=part.due.set)
        return part

    def _move_to_current_loop(self) -> None:
        """The event loop that has the worker of the open part may never run again. Needs the mutex."""
        io = self._transport.io
        if isinstance(io, BlockingIo) or self._open is None or self._loop is io.loop():
            return
        part = self._new_part()
        part.take_writes_of(self._open)
        self._open = part

    def _seal(self, part: Part) -> None:
        """Needs the mutex."""
        part.sender = threading.get_ident()
        if part is self._open:
            self._open = None
            self._sealed.append(part)

    async def _send_open(self) -> None:
        with self._mutex:
            self._move_to_current_loop()
            part = self._open
            if part is None:
                return
            self._seal(part)
        await self._send(part)

    async def _send(self, part: Part) -> None:
        part.due.set()
        if not part.has_worker:
            try:
                await part.run()
            finally:
                part.end()

    async def _drain(self) -> None:
        if isinstance(self._transport.io, BlockingIo):
            self._require_other_senders()
        with ExitStack() as stack:
            stack.enter_context(_released(self._mutex))
            if self._session:
                stack.enter_context(_released(self._session.dispatcher.mutex))
            await self._send_open()
            for part in self._sealed.copy():
                await part.ended.wait(math.inf)

    def _require_other_senders(self) -> None:
        """A signal handler cannot wait for a part that its own thread is sending."""
        thread = threading.get_ident()
        if any(not part.has_worker and part.sender == thread for part in self._sealed.copy()):
            raise _reentered_error()

    async def _finish_with_client(self) -> None:
        if self._has_mutex() or not self._is_interrupted():
            await self._drain()

    def _uses(self, session: Session) -> bool:
        """Under gevent, each thread may have a session. Unlike an event loop, it can wait for the others."""
        if isinstance(session.io, BlockingIo):
            return self._transport.io is session.io and self._process == this_process()
        return self._session is session

    def _is_interrupted(self) -> bool:
        """Whether the mutex stays taken, as it does while another thread runs a signal handler amid a put."""
        if not self._mutex.acquire(timeout=_MUTEX_TIMEOUT_SECONDS):
            return True
        self._mutex.release()
        return False

    async def _wait_for_turn(self, part: Part) -> None:
        """Runs in the worker of a part, and returns when that is sealed and may be sent."""
        # A program that cancels all tasks in order to shut down still wants its writes.
        with suppress(asyncio.CancelledError):
            await part.due.wait(_LONGEST_DELAY_SECONDS)
        while True:
            # Under gevent, a forked child inherits the workers.
            self._require_own_process()
            with self._mutex:
                self._seal(part)
                part_ended = self._part_ended
                earlier = list(itertools.takewhile(lambda other: other is not part, self._sealed))
            if len(earlier) < _MOST_IN_FLIGHT and all(part.keys.isdisjoint(other.keys) for other in earlier):
                return
            await part_ended.wait(math.inf)

    def _on_end(self, part: Part) -> None:
        if self._process != this_process():
            return
        with self._mutex:
            self._failures.extend(part.failures)
            part.failures.clear()
            self._seal(part)
            self._sealed = [other for other in self._sealed if other is not part]
            self._part_ended.set()
            self._part_ended = self._transport.io.signal()

    def _finish_at_exit(self) -> None:
        """The parts of an `AsyncClient` need their event loop, whose end has waited for them."""
        if self._process == this_process() and isinstance(self._transport.io, BlockingIo):
            run_blocking(self._drain())
            if self._on_failure:
                run_blocking(self._report())
        self._warn_of_losses()

    def _count_unsettled(self) -> int:
        parts = [*self._sealed, self._open] if self._open else self._sealed
        return sum(len(part.unsettled) for part in parts)

    def _on_dropped(self) -> None:
        """`multiprocessing.Pool` kills its processes at the end of its `with`, which leaves no time for a warning."""
        if self._process == this_process() and _is_child_of_multiprocessing() and (count := self._count_unsettled()):
            message = f"a bulk writer was not closed, and {count} writes are lost if this process is terminated"
            warnings.warn(message, RuntimeWarning, stacklevel=1)

    def _warn_of_losses(self) -> None:
        lost = len(self._failures) + self._count_unsettled()
        if lost == 0 or self._process != this_process():
            return
        cause = f": {self._failures[0].error}" if self._failures else ""
        self._failures.clear()
        self._sealed = []
        self._open = None
        message = f"a bulk writer was not closed, and {lost} writes may be lost{cause}"
        warnings.warn(message, RuntimeWarning, stacklevel=1)

    async def _report(self) -> None:
        """Runs in the producer's task or thread, so that the callback needs no lock, and its exceptions are seen."""
        if self._on_failure is None:
            with self._mutex:
                failures = list(self._failures)
                self._failures.clear()
            if failures:
                raise BulkWriteFailed(failures)
            return
        while failure := self._next_failure():
            result = self._on_failure(failure)
            if inspect.isawaitable(result):
                await result

    def _next_failure(self) -> BulkFailure | None:
        with self._mutex:
            return self._failures.popleft() if self._failures else None

    def _require_open(self) -> None:
        if self._is_closed:
            raise ValueError(_CLOSED)

    def _require_own_process(self) -> None:
        """A child that flushed would repeat the writes of its parent."""
        if self._process != this_process():
            raise forked_error("the bulk writer")


def _ownership_test(mutex: "threading.RLock") -> Callable[[], bool]:
    """Tells whether this thread has the mutex. `threading.Condition` relies on the same method."""
    return cast(Callable[[], bool], cast(Any, mutex)._is_owned)


@contextmanager
def _released(mutex: "threading.RLock") -> Iterator[None]:
    """Lets other threads have a mutex that this one holds, which it does only in a signal handler."""
    has_mutex = _ownership_test(mutex)
    with ExitStack() as stack:
        while has_mutex():
            mutex.release()
            stack.callback(mutex.acquire)
        yield


def _refuse_last_write(part: Part) -> None:
    """For a write that has raced with `close`. If the part is empty, `close` has sent the write with the others."""
    if not part.unsettled:
        return
    part.unsettled.popitem()
    if not part.unsettled and not part.has_worker:
        part.end()
    raise ValueError(_CLOSED)


def _reentered_error() -> RuntimeError:
    return RuntimeError("a signal handler has called the bulk writer while one of its calls was running")


def _live_writers() -> list[AsyncBulkWriter]:
    return [writer for reference in _writers.valuerefs() if (writer := reference())]


async def close_writers(sessions: Sessions) -> None:
    """Closes a client's writers. Those of the current session send what they have taken. They keep their failures."""
    session = sessions.current()
    sessions.is_closing = True
    writers = [writer for writer in _live_writers() if writer._transport.sessions is sessions]
    # An interrupted put may keep the mutex. This needs none, because a put checks the flag after adding its write.
    for writer in writers:
        writer._is_closed = True
    for writer in writers:
        if writer._uses(session):
            await writer._finish_with_client()


def _is_child_of_multiprocessing() -> bool:
    multiprocessing = sys.modules.get("multiprocessing")
    return multiprocessing is not None and multiprocessing.parent_process() is not None


@functools.cache
def _finish_writers_with_child(_process: Process) -> None:
    """A forked child of `multiprocessing` skips the handlers of `atexit`, but runs its own finalizers."""
    sys.modules["multiprocessing.util"].Finalize(None, _finish_writers, exitpriority=0)


@atexit.register
def _finish_writers() -> None:
    _exit_has_begun.set()
    # The callback of one writer may raise, and must not stop the others.
    with ExitStack() as stack:
        for writer in _live_writers():
            stack.callback(writer._finish_at_exit)
