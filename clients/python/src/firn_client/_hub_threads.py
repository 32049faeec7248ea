"""Ends the client's threads before Python exits, if each has a hub of gevent.

After its exit handlers, Python ends a daemon thread as soon as that wakes up. If the thread has greenlets, this frees
objects without the GIL, and can crash the process. So an exit handler raises an exception in each such thread, at the
point where it waits, and joins it. From then on, no thread of the client gets a hub.
"""

import atexit
import importlib
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ._fork import this_process

# A thread that takes longer is blocked outside of its hub, as in a lookup of a name, where Python can safely end it.
_LONGEST_EXIT_SECONDS = 2.0
# A thread may wait again while it cleans up.
_INTERRUPT_INTERVAL_SECONDS = 0.02


class _Exit(BaseException):
    """Ends the work of a thread."""


class _HubThread:
    def __init__(self) -> None:
        self._thread = threading.current_thread()
        self._process = this_process()
        # Keeps an interrupt away from a hub that is being destroyed.
        self._mutex = threading.Lock()
        self._watcher: Any = None

    def run(self, work: Callable[[], None]) -> None:
        gevent = importlib.import_module("gevent")
        hub = gevent.get_hub()
        _resolve_without_threads(hub)
        watcher = hub.loop.async_(ref=False)
        watcher.start(gevent.getcurrent().throw, _Exit)
        self._watcher = watcher
        try:
            with suppress(_Exit):
                work()
        finally:
            with self._mutex:
                self._watcher = None
            watcher.close()
            # gevent would keep the files of the hub open for ever.
            hub.destroy(destroy_loop=True)

    def is_alive(self) -> bool:
        return self._process == this_process() and self._thread.is_alive()

    def interrupt(self) -> None:
        with self._mutex:
            if self._watcher is not None:
                self._watcher.send()

    def join(self) -> None:
        self._thread.join(_INTERRUPT_INTERVAL_SECONDS)


# Threads share this without a lock: each change is one atomic operation.
_threads: set[_HubThread] = set()
_is_exiting = False


def _resolve_without_threads(hub: Any) -> None:
    """gevent's default resolver starts threads that have greenlets too. A hub with one greenlet can just block."""
    if hub.resolver_class is importlib.import_module("gevent.resolver.thread").Resolver:
        hub.resolver = importlib.import_module("gevent.resolver.blocking").Resolver()


def _forget_ended_threads() -> None:
    """A thread cannot remove itself, because it has to be joined until its very end."""
    _threads.difference_update([thread for thread in _threads.copy() if not thread.is_alive()])


def run_with_hub(work: Callable[[], None]) -> None:
    """Runs the work of a new thread until it ends, or Python exits."""
    _forget_ended_threads()
    thread = _HubThread()
    # In this order, either the exit handler sees the thread, or the thread sees the flag.
    _threads.add(thread)
    if not _is_exiting:
        thread.run(work)


def refuse_thread_at_exit() -> None:
    """Raises what Python itself does from version 3.12 on."""
    if _is_exiting:
        raise RuntimeError("can't create new thread at interpreter shutdown")


# Handlers run in reverse order. So that of the bulk writers, whose module imports this one, still has its workers.
@atexit.register
def _end_threads() -> None:
    global _is_exiting
    _is_exiting = True
    deadline = time.monotonic() + _LONGEST_EXIT_SECONDS
    while time.monotonic() < deadline:
        threads = [thread for thread in _threads.copy() if thread.is_alive()]
        if not threads:
            return
        for thread in threads:
            thread.interrupt()
        threads[0].join()
