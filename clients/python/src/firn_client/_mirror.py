"""A local copy of a range: a snapshot, and then the batches of its watch.

Keys expire by the store's time, which a heartbeat reports once all earlier writes were delivered. So a copy that is cut
off keeps its keys, which may have been renewed, and says that it is out of date.

A forked child inherits the copy, but not the thread or task that follows the store. So it never uses that object.
The blocking `Mirror` goes on with a successor. That resumes the watch if the copy is still current, and otherwise reads
the range first. An `AsyncMirror` raises an error, since its `get` cannot wait for that.
"""

import math
import threading
import time
from dataclasses import replace
from typing import Any, Self, cast

from . import _keys
from ._bounds import Bounds
from ._errors import FirnError, closed_error
from ._fork import Process, this_process
from ._range import RangeOptions, read_range
from ._time import Backoff, Stopwatch
from ._transport import Transport
from ._values import Duration, Entry, Key, key_bytes, to_seconds
from ._watch import AsyncWatch, Event, event_of

_CURRENT_SECONDS = 3.0
# How long the first use in a forked child waits for the range. After that, it gets the entries from before the fork.
_CATCH_UP_SECONDS = 3.0
_SWEEP_INTERVAL_MS = 500
# Our clock may run this much faster than the store's.
_CLOCK_RATIO = 17 / 16
_TYPES = {"string", "json"}
_NO_ACCESS = {"unauthenticated", "permission_denied"}
# Longer than a usual backoff, because the store hashes a wrong password for each attempt.
_ACCESS_POLL_SECONDS = 5.0
_READ_AGAIN = {"version_too_old", "invalid_argument", "namespace_not_found"}


class _Lag:
    """How long the heartbeats of one connection have waited in buffers."""

    def __init__(self, connection: object) -> None:
        self.connection = connection
        self._since_last = Stopwatch()
        self._last_ms: int | None = None
        self._seconds = 0.0

    def measure(self, time_ms: int) -> float:
        in_store = 0 if self._last_ms is None else max(0, time_ms - self._last_ms) / 1000
        self._seconds = max(0.0, self._seconds + self._since_last.elapsed() - in_store * _CLOCK_RATIO)
        self._since_last = Stopwatch()
        self._last_ms = time_ms
        return self._seconds


class AsyncMirror:
    """The strings and documents of a range, which follow the store in the background until `close`."""

    def __init__(self, transport: Transport, path: str, bounds: Bounds) -> None:
        self._transport = transport
        self._path = path
        self._bounds = bounds
        self._process = this_process()
        self._successors: dict[Process, AsyncMirror] = {}
        self._watch = AsyncWatch(transport, path, dict(bounds), token=None)
        self._mutex = threading.Lock()
        self._entries: dict[bytes, Entry] = {}
        self._deadlines_ms: dict[bytes, int] = {}
        self._swept_at_ms = 0
        # The events of a batch wait in the first list until all have arrived, and in the second while they are applied.
        self._batch: list[Event] = []
        self._applying: list[Event] = []
        # Where a watch resumes after the last batch that was applied. It is empty while the entries are replaced.
        self._token = ""
        self._lag: _Lag | None = None
        self._confirmed = (Stopwatch(), 0.0)
        self._revision = 0
        self._seen = (0, False)
        self._news = transport.io.signal()
        self._first_news = self._news
        self._error: Exception | None = None
        self._is_closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    def get(self, key: Key) -> Entry | None:
        self._require_own_process()
        with self._mutex:
            return self._entries.get(key_bytes(key))

    def entries(self) -> list[Entry]:
        """All entries, in the order of their keys."""
        self._require_own_process()
        with self._mutex:
            entries = list(self._entries.values())
        return sorted(entries, key=lambda entry: entry.key)

    @property
    def is_current(self) -> bool:
        """Whether the store has confirmed this copy in the last three seconds."""
        return self._current_for() > 0

    async def changed(self, timeout: Duration | None = None) -> bool:
        """Waits until the entries or `is_current` differ from when this last returned.

        Returns `False` after the timeout or `close`. Raises while the user has no access, or the client is closed.
        """
        deadline = time.monotonic() + (math.inf if timeout is None else to_seconds(timeout))
        seen = self._seen
        while True:
            news = self._news
            if self._is_closed:
                return False
            self._require_own_process()
            if self._error:
                raise self._error
            current_for = self._current_for()
            state = (self._revision, current_for > 0)
            if state != seen:
                self._seen = state
                return True
            if time.monotonic() >= deadline:
                return False
            await news.wait(min(deadline - time.monotonic(), current_for or math.inf))

    async def close(self) -> None:
        self._is_closed = True
        if not self._is_inherited():
            self._notify()
            await self._watch.close()
        elif successor := self._successors.get(this_process()):
            await successor.close()

    async def _begin(self) -> Self:
        await self._read()
        self._seen = (self._revision, self.is_current)
        self._transport.io.spawn(self._run(must_read=False))
        return self

    def _is_inherited(self) -> bool:
        return self._process != this_process()

    def _require_own_process(self) -> None:
        if self._is_inherited():
            raise FirnError("forked", "the mirror was opened before this process was forked: open one after the fork")

    async def _successor(self) -> "AsyncMirror":
        """Returns the mirror that continues an inherited one in this process. It takes no inherited mutex."""
        copy = AsyncMirror(self._transport, self._path, self._bounds)
        copy._entries = self._entries.copy()
        copy._deadlines_ms = self._deadlines_ms.copy()
        # The fork may have come in the middle of a batch. Applying its first part again changes nothing.
        for event in self._applying:
            copy._apply(event)
        copy._revision = self._revision + len(self._applying)
        copy._seen = self._seen
        copy._is_closed = self._is_closed
        confirmed_at, seconds = self._confirmed
        can_resume = bool(self._token) and confirmed_at.elapsed() < seconds and not self._error
        if can_resume:
            copy._watch_from(self._token)
            copy._confirmed = self._confirmed
            copy._notify()
        # Another thread may be first.
        successor = self._successors.setdefault(this_process(), copy)
        if successor is copy:
            self._transport.io.spawn(copy._run(must_read=not can_resume))
        await successor._first_news.wait(_CATCH_UP_SECONDS)
        return successor

    def _watch_from(self, token: str | None) -> None:
        self._watch = AsyncWatch(self._transport, self._path, dict(self._bounds), token, wants_time=True)
        self._token = self._watch.token

    async def _read(self) -> None:
        started = Stopwatch()
        snapshot = await read_range(self._transport, self._path, cast(RangeOptions, self._bounds))
        self._replace([entry for entry in snapshot.entries if entry.type in _TYPES])
        self._watch_from(snapshot.watch_token)
        self._confirmed = (started, _CURRENT_SECONDS)
        self._error = None
        self._notify()

    async def _run(self, must_read: bool) -> None:
        try:
            await self._follow(must_read)
        except Exception as error:
            self._error = error
        finally:
            self._error = self._error or closed_error()
            self._notify()
            await self._watch.close()

    async def _follow(self, must_read: bool) -> None:
        backoff = Backoff(self._transport.io, math.inf)
        # Under gevent, this loop survives a fork.
        while not self._is_closed and not self._is_inherited():
            try:
                if must_read:
                    await self._watch.close()
                    await self._read()
                    must_read = False
                else:
                    line = await self._watch._advance(has_begun=True)
                    await self._take(line)
            except FirnError as error:
                if error.code == "client_closed":
                    raise
                if error.code in _NO_ACCESS:
                    must_read = True
                    await self._wait_for_access(error)
                    continue
                if error.code == "namespace_not_found":
                    self._replace([])
                    self._notify()
                must_read = must_read or error.code in _READ_AGAIN
                # The watch resumes at the line that has failed.
                self._watch._disconnect()
                await backoff.wait()

    async def _wait_for_access(self, error: FirnError) -> None:
        self._error = error
        self._notify()
        await self._watch.close()
        # Only `close` ends this wait early.
        news = self._news
        if not self._is_closed:
            await news.wait(_ACCESS_POLL_SECONDS)

    async def _take(self, line: dict[str, Any]) -> None:
        event = event_of(line)
        if event:
            self._batch.append(await self._with_value(event))
        self._watch._move_past(line)
        if event and event.more:
            return
        with self._mutex:
            if event or "time_ms" in line:
                self._applying = self._batch
                self._batch = []
                for change in self._applying:
                    self._apply(change)
                self._applying = []
                self._token = self._watch.token
            if "time_ms" in line:
                if not self._lag or self._lag.connection is not self._watch._connection:
                    self._lag = _Lag(self._watch._connection)
                self._confirm(line["time_ms"], self._lag.measure(line["time_ms"]))
        self._notify()

    async def _with_value(self, event: Event) -> Event:
        """The event of a very large value may lack it."""
        if event.op != "put" or event.value is not None or event.type not in _TYPES:
            return event
        try:
            entry = await _keys.get(self._transport, self._path, event.key)
        except FirnError as error:
            if error.code != "wrong_type":
                raise
            return event
        return replace(event, **vars(entry)) if entry else event

    def _apply(self, event: Event) -> None:
        if event.op == "put" and event.value is not None and event.type in _TYPES:
            self._put(Entry(event.key, event.value, event.version, event.type, event.expires_at_ms))
        elif event.op in ("put", "delete"):
            self._remove([event.key])
        else:
            # A dropped namespace has no bounds.
            self._remove([key for key in self._entries if event.key <= key and (event.end is None or key < event.end)])

    def _confirm(self, time_ms: int, lag: float) -> None:
        if abs(time_ms - self._swept_at_ms) >= _SWEEP_INTERVAL_MS:
            self._swept_at_ms = time_ms
            self._remove([key for key, deadline_ms in self._deadlines_ms.items() if deadline_ms <= time_ms])
        self._confirmed = (Stopwatch(), _CURRENT_SECONDS - lag)

    def _replace(self, entries: list[Entry]) -> None:
        """Assigns the entries in one step, so that a fork cannot inherit a mixture of old and new ones."""
        by_key = {entry.key: entry for entry in entries}
        deadlines_ms = {entry.key: entry.expires_at_ms for entry in entries if entry.expires_at_ms is not None}
        with self._mutex:
            self._batch.clear()
            self._token = ""
            if by_key != self._entries:
                self._revision += 1
            self._entries = by_key
            self._deadlines_ms = deadlines_ms

    def _put(self, entry: Entry) -> None:
        self._entries[entry.key] = entry
        self._revision += 1
        if entry.expires_at_ms is None:
            self._deadlines_ms.pop(entry.key, None)
        else:
            self._deadlines_ms[entry.key] = entry.expires_at_ms

    def _remove(self, keys: list[bytes]) -> None:
        for key in keys:
            if self._entries.pop(key, None):
                self._deadlines_ms.pop(key, None)
                self._revision += 1

    def _current_for(self) -> float:
        if self._is_closed or self._error or self._is_inherited():
            return 0.0
        stopwatch, seconds = self._confirmed
        return max(0.0, seconds - stopwatch.elapsed())

    def _notify(self) -> None:
        with self._mutex:
            news = self._news
            self._news = self._transport.io.signal()
        news.set()
