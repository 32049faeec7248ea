"""Ranges of keys, which are read in pages from one snapshot."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TypedDict
from urllib.parse import quote, urlencode

from ._errors import FirnError
from ._transport import Backoff, Request, Transport
from ._values import Entry, Key, check_options, read_entry, to_bytes

_PAGE_ENTRIES = 1000
_FREE_TIMEOUT_SECONDS = 1.0
# A URL has up to 64 KiB, and needs room for the address, the namespace and a token.
_LONGEST_QUERY = 60_000


class Bounds(TypedDict, total=False):
    """The keys that satisfy all of these. `start` is inclusive, and `end` is exclusive without `include_end`."""

    prefix: Key
    start: Key
    end: Key
    include_end: bool


class RangeOptions(Bounds, total=False):
    """`limit` counts the entries of the whole range, and `page` those of one request."""

    reverse: bool
    keys_only: bool
    limit: int
    page: int


@dataclass(frozen=True)
class Snapshot:
    """The entries of a range at one instant. `watch_after` continues it, and `Batch.check_range` checks it."""

    entries: list[Entry]
    watch_token: str
    fingerprints: list[str]
    _path: str
    _options: RangeOptions


def contains(bounds: Bounds, key: bytes) -> bool:
    if not key.startswith(to_bytes(bounds.get("prefix", b""))) or key < to_bytes(bounds.get("start", b"")):
        return False
    if "end" not in bounds:
        return True
    end = to_bytes(bounds["end"])
    return key <= end if bounds.get("include_end") else key < end


def query_of(parameters: Mapping[str, object]) -> str:
    given = {name: "true" if value is True else value for name, value in parameters.items() if value is not False}
    query = urlencode(given, quote_via=quote)
    if len(query) > _LONGEST_QUERY:
        raise ValueError(f"the bounds take {len(query)} bytes in a URL, of at most {_LONGEST_QUERY}: use shorter ones")
    return query


class Pages:
    """Reads the pages of one snapshot. `path` is that of the namespace."""

    def __init__(self, transport: Transport, path: str, options: RangeOptions, fingerprint: bool = False) -> None:
        check_options(options, RangeOptions.__annotations__)
        self.watch_token = ""
        self.fingerprints: list[str] = []
        self.is_done = False
        self._transport = transport
        rest = options.copy()
        self._left = rest.pop("limit", float("inf"))
        self._page = rest.pop("page", _PAGE_ENTRIES)
        if self._left < 1 or self._page < 1:
            raise ValueError("limit and page must be at least 1")
        self._target = f"{path}/range?" + query_of({**rest, "snapshot": True, "fingerprint": fingerprint})
        self._headers: dict[str, str] = {}
        self._snapshot: str | None = None

    async def next(self) -> list[Entry]:
        target = f"{self._target}&limit={min(self._page, self._left)}"
        page = await self._transport.read(Request("GET", target, headers=self._headers))
        # The cursor contains a key, which may be too long for a URL.
        self._headers = {"KV-Cursor": page["next_cursor"]}
        self._snapshot = page.get("snapshot")
        self._left -= len(page["entries"])
        self.is_done = page["next_cursor"] is None or self._left == 0
        self.watch_token = page["watch_token"]
        if "fingerprint" in page:
            self.fingerprints.append(page["fingerprint"])
        return [read_entry(body) for body in page["entries"]]

    async def close(self) -> None:
        """Frees a snapshot that has pages left. If that fails, it expires."""
        if self._snapshot is not None:
            request = Request("DELETE", f"/v1/snapshots/{quote(self._snapshot, safe='')}")
            with suppress(FirnError):
                await self._transport.send(self._transport.current, request, _FREE_TIMEOUT_SECONDS)


async def read_range(transport: Transport, path: str, options: RangeOptions) -> Snapshot:
    backoff = Backoff(transport.io, transport.timeout)
    while True:
        pages = Pages(transport, path, options, fingerprint=True)
        entries: list[Entry] = []
        try:
            while not pages.is_done:
                entries += await pages.next()
            return Snapshot(entries, pages.watch_token, pages.fingerprints, path, options)
        except FirnError as error:
            if error.code != "snapshot_expired" or not await backoff.wait():
                raise
        finally:
            await pages.close()
