"""Runs short jobs beside their callers: each in a task, or in a thread of a cached pool.

A job that serves many calls, such as sending a group, must not run in one of their tasks or threads. That caller would
have to wait for the slowest call, and its cancellation or `KeyboardInterrupt` would hit all of them.
"""

import math
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Protocol, cast

from ._io import AsyncIo, BlockingIo, Io, LastingTask
from ._wakeups import Alarm, BlockingWakeup

# Starting a thread costs about as much as a request. So a thread waits this long for another job.
_LONGEST_IDLE_SECONDS = 1.0


class Job(Protocol):
    def run(self) -> Coroutine[Any, Any, None]:
        """Does the work."""

    def end(self) -> None:
        """Is always called last: also if `run` has failed, or was cancelled, even before it began."""


class Tasks:
    """The workers of one event loop. A job begins after the tasks that are ready now."""

    def __init__(self, io: AsyncIo) -> None:
        self.wakeup = Alarm().wakeup
        self._io = io

    def start(self, job: Job) -> bool:
        self._io.spawn(job.run()).add_done_callback(lambda _: job.end())
        return True

    def start_lasting(self, job: Job, on_loop_end: Callable[[], None] | None = None) -> bool:
        """Starts a job that `asyncio.run` waits for at its end, after it has called `on_loop_end`."""
        task = cast(LastingTask, self._io.spawn(job.run(), LastingTask))
        task.on_loop_end = on_loop_end
        task.add_done_callback(lambda _: job.end())
        return True


class _IdleThread:
    def __init__(self) -> None:
        self.wakeup = BlockingWakeup()
        self.job: Job | None = None


class Threads:
    """The workers of one process."""

    def __init__(self, io: BlockingIo) -> None:
        self.wakeup = BlockingWakeup
        self._io = io
        # Threads share this without a lock: each change is one atomic operation.
        self._idle: list[_IdleThread] = []

    def start(self, job: Job) -> bool:
        """Returns `False` if no thread can be started: the process has too many, or the interpreter is exiting."""
        try:
            idle = self._idle.pop()
        except IndexError:
            return self._start_thread(job)
        idle.job = job
        idle.wakeup.set()
        return True

    def start_lasting(self, job: Job, on_loop_end: Callable[[], None] | None = None) -> bool:
        return self.start(job)

    def _start_thread(self, job: Job) -> bool:
        serving = self._serve(job)
        try:
            self._io.spawn(serving)
        except RuntimeError:
            serving.close()
            return False
        return True

    async def _serve(self, job: Job | None) -> None:
        while job:
            try:
                await job.run()
            finally:
                job.end()
            # An idle thread must not keep a bulk writer alive, which warns of its losses when it is freed.
            del job
            job = await self._next_job()

    async def _next_job(self) -> Job | None:
        idle = _IdleThread()
        self._idle.append(idle)
        try:
            is_woken = await idle.wakeup.wait(time.monotonic() + _LONGEST_IDLE_SECONDS)
        except BaseException:
            # Under gevent, the exit of Python ends this thread. A later exit handler must not give it a job.
            with suppress(ValueError):
                self._idle.remove(idle)
            raise
        if not is_woken:
            try:
                self._idle.remove(idle)
            except ValueError:
                # `start` has just chosen this thread.
                await idle.wakeup.wait(math.inf)
        return idle.job


Workers = Tasks | Threads


def workers_of(io: Io) -> Workers:
    return Tasks(io) if isinstance(io, AsyncIo) else Threads(io)
