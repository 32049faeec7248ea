"""Ranges of keys, which are read in pages. `path` is that of the namespace."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

from ._bounds import Bounds, query_of, resolve
from ._consistency import Consistency, with_consistency
from ._errors import FirnError
from ._fork import this_process
from ._http import Request
from ._io import Scheduled
from ._time import Backoff
from ._transport import Transport
from ._values import Entry, read_entry

_PAGE_ENTRIES = 1000
# The server ends a snapshot after 60 seconds without a request.
_KEEP_ALIVE_SECONDS = 10.0
# A forgotten iterator lets go of its snapshot after this time.
_LONGEST_IDLE_SECONDS = 3600.0

OnWatchToken = Callable[[str], object]


class PageOptions(Bounds, total=False):
    reverse: bool
    keys_only: bool
    limit: int


class RangeOptions(PageOptions, total=False):
    """`limit` counts the entries of the whole range, and `page` those of one request."""

    page: int


@dataclass(frozen=True)
class Page:
    """Entries in the order of the range, and the cursors of the pages around them. The ends of the range have none."""

    entries: list[Entry]
    next_cursor: str | None
    previous_cursor: str | None


@dataclass(frozen=True)
class Snapshot:
    """The entries of a range at one instant. `watch_after` continues it, and `Batch.check_range` checks it."""

    entries: list[Entry]
    watch_token: str
    fingerprints: list[str]
    _path: str
    _options: RangeOptions


@dataclass(frozen=True)
class Reading:
    """How a range is read: from a snapshot of its own, from the namespace's snapshot `at`, or from none."""

    snapshot: bool = True
    at: str = ""
    fingerprints: bool = False
    watch_token: bool = False
    is_follow_up: bool = False
    consistency: Consistency = "linearizable"
    on_watch_token: OnWatchToken | None = None


FOR_ANY_USE = Reading(fingerprints=True, watch_token=True)


class Pages:
    def __init__(self, transport: Transport, path: str, options: RangeOptions, reading: Reading) -> None:
        self.options = resolve(options, RangeOptions.__annotations__)
        if not isinstance(reading.snapshot, bool):
            raise TypeError(f"snapshot is {reading.snapshot!r}: pass True or False")
        if reading.on_watch_token and not reading.snapshot:
            raise ValueError("only a snapshot has a watch token: leave snapshot=False out")
        self.watch_token = ""
        self.fingerprints: list[str] = []
        self.is_done = False
        self.needs_snapshot = False
        self._transport = transport
        self._process = this_process()
        self._reading = reading
        rest = self.options.copy()
        self._left = rest.pop("limit", math.inf)
        self._page = rest.pop("page", _PAGE_ENTRIES)
        if self._left < 1 or self._page < 1:
            raise ValueError("limit and page must be at least 1")
        query = query_of({**rest, "fingerprint": reading.fingerprints, "at": reading.at or False})
        self._target = f"{path}/range?{query}&" if query else f"{path}/range?"
        self._cursor = ""
        self._snapshot: str | None = None
        self._used_at = 0.0
        self._timer: Scheduled | None = None

    async def next(self) -> list[Entry]:
        self._used_at = time.monotonic()
        is_first = not self._cursor
        page = await self._read_page()
        entries = list(map(read_entry, page["entries"]))
        self._cursor = page["next_cursor"] or ""
        self._snapshot = page.get("snapshot")
        self._left -= len(entries)
        self.is_done = not self._cursor or self._left == 0
        self.needs_snapshot = self._snapshot is not None and not self.is_done
        if self._timer is None:
            self._start_timer()
        self.watch_token = page.get("watch_token", "")
        if is_first and self._reading.on_watch_token:
            self._reading.on_watch_token(self.watch_token)
        if "fingerprint" in page:
            self.fingerprints.append(page["fingerprint"])
        return entries

    def is_idle(self) -> bool:
        """Whether `keep_alive` is due. The timer alone would not do: a busy event loop may never run it."""
        return self.needs_snapshot and time.monotonic() - self._used_at >= _KEEP_ALIVE_SECONDS

    async def keep_alive(self) -> None:
        self._used_at = time.monotonic()
        await self._renew()

    async def close(self) -> None:
        self.is_done = True
        self.needs_snapshot = False
        # A forked child closes its iterators when it exits, while its parent may still be reading the snapshot.
        if self._process != this_process():
            return
        if self._timer:
            self._timer.cancel()
        if self._snapshot is not None:
            await free_snapshot(self._transport, self._snapshot)

    def _start_timer(self) -> None:
        if self.needs_snapshot and not self._transport.sessions.is_closed:
            self._timer = self._transport.io.spawn_later(_KEEP_ALIVE_SECONDS, self._on_timer)

    async def _on_timer(self) -> None:
        if self.is_idle():
            await self._renew()
        if time.monotonic() - self._used_at < _LONGEST_IDLE_SECONDS:
            self._start_timer()

    async def _renew(self) -> None:
        await self._transport.hint(self._request("snapshot=true&count_only=true&limit=1"))

    async def _read_page(self) -> Any:
        limit = min(self._page, self._left)
        if not self._reading.snapshot:
            return await self._transport.read(self._request(f"limit={limit}"))
        may_be_only_page = limit == self._left and not self._cursor
        wants_token = self._reading.watch_token or self._reading.on_watch_token
        if may_be_only_page and not wants_token:
            # One page is consistent by itself, but large values can cut it short.
            page = await self._transport.read(self._request(f"limit={limit}"))
            if len(page["entries"]) == limit or page["next_cursor"] is None:
                return page
        request = self._request(f"snapshot=true&limit={limit}")
        request.opens_snapshot = not self._cursor
        if not wants_token:
            request.headers["Prefer"] = "no-watch-token"
        elif may_be_only_page:
            request.headers["Prefer"] = "last-page"
        return await self._transport.read(request)

    def _request(self, query: str) -> Request:
        # The cursor contains a key, which may be too long for a URL.
        headers = {"KV-Cursor": self._cursor} if self._cursor else {}
        is_follow_up = self._reading.is_follow_up or self._snapshot is not None
        target = with_consistency(self._target + query, self._reading.consistency)
        return Request("GET", target, headers=headers, is_follow_up=is_follow_up)


async def read_page(
    transport: Transport, path: str, options: PageOptions, cursor: str | None, consistency: Consistency
) -> Page:
    query = query_of({**resolve(options, PageOptions.__annotations__), "both_ways": True})
    request = Request("GET", with_consistency(f"{path}/range?{query}", consistency))
    if cursor:
        # It may come from a stranger, who must not end the header. A real one has nothing to escape.
        request.headers["KV-Cursor"] = quote(cursor, safe="")
    page = await transport.read(request)
    return Page(list(map(read_entry, page["entries"])), page["next_cursor"], page.get("previous_cursor"))


async def free_snapshot(transport: Transport, snapshot: str) -> None:
    """If this fails, the snapshot expires."""
    await transport.hint(Request("DELETE", f"/v1/snapshots/{quote(snapshot, safe='')}", is_follow_up=True))


async def read_range(
    transport: Transport, path: str, options: RangeOptions, reading: Reading = FOR_ANY_USE
) -> Snapshot:
    backoff = Backoff(transport.io, transport.timeout)
    while True:
        pages = Pages(transport, path, options, reading)
        options = pages.options
        entries: list[Entry] = []
        try:
            while not pages.is_done:
                entries += await pages.next()
            return Snapshot(entries, pages.watch_token, pages.fingerprints, path, options)
        except FirnError as error:
            if error.code != "snapshot_expired" or reading.at or not await backoff.wait():
                raise
        finally:
            await pages.close()
