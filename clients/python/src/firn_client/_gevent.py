"""Supports programs in which gevent has patched sockets but not threads, as grequests does.

Each thread of such a program has an event loop, gevent's *hub*. A socket works only in the thread that has created it,
and a wait for a real lock stops all greenlets of its thread. So each thread gets a session of its own, and waits
through gevent. Calls go alone, since the worker of a group would be another thread.

Any thread may still end a connection, as when it closes a mirror. Only the owner of a hub may touch it, so the others
act on the system's socket, which gevent wraps.

If gevent has patched threads too, they are greenlets of one hub, and need none of this.
"""

import importlib
import socket
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class Hub:
    """Stands for the event loop of a thread."""

    thread: threading.Thread

    def is_closed(self) -> bool:
        return not self.thread.is_alive()


def has_hub_per_thread() -> bool:
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return is_patched is not None and is_patched("socket") and not is_patched("threading")


class _Guard:
    def __init__(self, close: Callable[[], None]) -> None:
        self._close = close

    def __del__(self) -> None:
        self._close()


def at_thread_end(close: Callable[[], None]) -> object:
    """Calls `close` when this thread ends, or the result is dropped."""
    local = threading.local()
    local.guard = _Guard(close)
    return local


def shut_down_socket(wrapper: Any) -> None:
    """Ends the waits for a socket of gevent. Any thread may call this."""
    wrapper._sock.shutdown(socket.SHUT_RDWR)


def close_socket(wrapper: Any) -> None:
    """Closes a socket of gevent for which nothing waits. Any thread may call this, also after its hub has ended."""
    hub = wrapper.hub
    if hub.thread_ident == threading.get_ident() and hub.loop is not None:
        wrapper.close()
    else:
        wrapper._sock.close()


def prepare_for_exit() -> None:
    """gevent's resolver imports its pool of threads at the first connection, which fails once Python is exiting."""
    if "gevent.monkey" in sys.modules:
        importlib.import_module("gevent.threadpool")


class GreenletLock:
    """The part of `threading.Lock` that a wakeup uses. It begins locked, and any thread may release it."""

    def __init__(self) -> None:
        self._released = importlib.import_module("gevent.event").Event()

    def release(self) -> None:
        self._released.set()

    def acquire(self, timeout: float) -> bool:
        return bool(self._released.wait(timeout))
