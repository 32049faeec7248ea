"""The client for asyncio."""

import copy
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from typing import Self, TypeVar, Unpack, cast

from . import _keys, _range
from ._batch import Batch, BatchResults, Condition
from ._bounds import Bounds, query_of, resolve
from ._bulk import AsyncBulkWriter, OnFailure, close_writers
from ._consistency import Consistency, with_consistency
from ._http import Request
from ._io import AsyncIo, Io
from ._lock import AsyncLock, take_lock
from ._mirror import AsyncMirror
from ._ops import namespace_of, path_of
from ._range import FOR_ANY_USE, OnWatchToken, Page, PageOptions, Pages, RangeOptions, Reading, Snapshot
from ._settings import Settings
from ._tracing import iteration_span, span
from ._transact import Runs
from ._transaction import AsyncTransaction
from ._transport import Transport
from ._values import Duration, Entry, Key, Value, key_bytes, listed_keys, to_seconds
from ._watch import AsyncWatch, WatchOptions

T = TypeVar("T")


class AsyncClient:
    """A client of one namespace. `addresses` are nodes of one store, as a list or separated by commas.

    A duration is a number of seconds or a `timedelta`. The `timeout` of a call replaces that of the client.
    A read with `consistency="lease"` trusts the leader's lease, and one with `"stale"` may miss recent writes.
    """

    _IO: type[Io] = AsyncIo

    def __init__(self, addresses: str | Sequence[str], **settings: Unpack[Settings]) -> None:
        self._transport = Transport(addresses, settings, self._IO)
        self._path = path_of("default")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections, which the clients of other namespaces share. Bulk writers first send their writes."""
        sessions = self._transport.sessions
        if sessions.is_closed:
            return
        try:
            await close_writers(sessions)
        finally:
            await sessions.close()

    def namespace(self, name: str) -> Self:
        """A client of another namespace, with the same connections."""
        client = copy.copy(self)
        client._path = path_of(name)
        return client

    @property
    def namespace_name(self) -> str:
        return namespace_of(self._path)

    async def create_namespace(self, name: str, *, timeout: Duration | None = None) -> None:
        """Creates a namespace, unless it exists."""
        path = path_of(name)
        with span(self._transport, path, "create_namespace"):
            await self._transport.for_call(timeout).read(Request("PUT", path))

    async def get(
        self, key: Key, *, consistency: Consistency = "linearizable", timeout: Duration | None = None
    ) -> Entry | None:
        with span(self._transport, self._path, "get"):
            transport = self._transport.for_call(timeout)
            return await _keys.get(transport, self._path, key_bytes(key), consistency=consistency)

    async def multi_get(
        self, keys: Iterable[Key], *, consistency: Consistency = "linearizable", timeout: Duration | None = None
    ) -> list[Entry | None]:
        """Reads several keys from one snapshot."""
        listed = listed_keys(keys)
        with span(self._transport, self._path, "multi_get", len(listed)):
            return await _keys.multi_get(self._transport.for_call(timeout), self._path, listed, consistency=consistency)

    async def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: Duration | None = None,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
        **condition: Unpack[Condition],
    ) -> int:
        """Writes a key, and returns its version. For `idempotency_key`, see `batch`."""
        transport = self._transport.for_call(timeout)
        with span(transport, self._path, "put"):
            return await _keys.put(transport, self._path, key, value, ttl, condition, idempotency_key)

    async def delete(
        self,
        key: Key,
        *,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
        **condition: Unpack[Condition],
    ) -> None:
        with span(self._transport, self._path, "delete"):
            await _keys.delete(self._transport.for_call(timeout), self._path, key, condition, idempotency_key)

    async def delete_range(
        self,
        *,
        all: bool = False,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
        **bounds: Unpack[Bounds],
    ) -> None:
        """Deletes a range. Only `all=True` deletes the whole namespace."""
        await self._write("delete_range", Batch().delete_range(all=all, **bounds), idempotency_key, timeout)

    async def increment(
        self,
        key: Key,
        by: int = 1,
        *,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
        **condition: Unpack[Condition],
    ) -> int:
        """Adds to a decimal 64-bit integer, and returns the sum. It keeps the TTL. A missing key counts as 0."""
        done = await self._write("increment", Batch().increment(key, by, **condition), idempotency_key, timeout)
        return int(cast(Entry, done.results[0]).value)

    async def batch(
        self, batch: Batch, *, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> BatchResults:
        """Applies a batch. For ten minutes, the same write with the same `idempotency_key` only gets its result."""
        return await self._write("batch", batch, idempotency_key, timeout)

    def bulk_writer(self, on_failure: OnFailure | None = None) -> AsyncBulkWriter:
        """A writer that sends many puts and deletes in batches. `on_failure` may be an async function."""
        return AsyncBulkWriter(self._transport, self._path, on_failure)

    async def range(
        self,
        *,
        snapshot: bool = True,
        on_watch_token: OnWatchToken | None = None,
        consistency: Consistency = "linearizable",
        timeout: Duration | None = None,
        **options: Unpack[RangeOptions],
    ) -> AsyncGenerator[Entry, None]:
        """Iterates over one snapshot. Raises `snapshot_expired` if its node stops, or if one entry takes an hour.

        With `snapshot=False`, each page shows its own instant, and nothing expires. `timeout` is for each page.
        Before the first entry, `on_watch_token` gets the token from which `watch` shows exactly the later changes.
        """
        reading = Reading(snapshot, consistency=consistency, on_watch_token=on_watch_token)
        pages = Pages(self._transport.for_call(timeout), self._path, options, reading)
        with iteration_span(self._transport, self._path, "range"):
            try:
                while not pages.is_done:
                    for entry in await pages.next():
                        if pages.needs_snapshot and pages.is_idle():
                            await pages.keep_alive()
                        yield entry
            finally:
                await pages.close()

    async def read_range(
        self,
        *,
        consistency: Consistency = "linearizable",
        timeout: Duration | None = None,
        **options: Unpack[RangeOptions],
    ) -> Snapshot:
        """Reads one snapshot into memory. Starts over, until the timeout, if the snapshot is lost."""
        reading = replace(FOR_ANY_USE, consistency=consistency)
        with span(self._transport, self._path, "read_range"):
            return await _range.read_range(self._transport.for_call(timeout), self._path, options, reading)

    async def page(
        self,
        cursor: str | None = None,
        *,
        consistency: Consistency = "linearizable",
        timeout: Duration | None = None,
        **options: Unpack[PageOptions],
    ) -> Page:
        """Reads the first page, or that of a cursor. Any process can use a cursor, with the same range, at any time."""
        with span(self._transport, self._path, "page"):
            return await _range.read_page(self._transport.for_call(timeout), self._path, options, cursor, consistency)

    async def count(
        self, *, consistency: Consistency = "linearizable", timeout: Duration | None = None, **bounds: Unpack[Bounds]
    ) -> int:
        query = query_of({**resolve(bounds, Bounds.__annotations__), "count_only": True})
        target = with_consistency(f"{self._path}/range?{query}", consistency)
        with span(self._transport, self._path, "count"):
            reply = await self._transport.for_call(timeout).read(Request("GET", target))
        return int(reply["count"])

    async def watch(self, *, token: str | None = None, **options: Unpack[WatchOptions]) -> AsyncWatch:
        """Opens a watch of the changes from now on, or from the token of an earlier watch."""
        return await self._watch(self._path, dict(resolve(options, WatchOptions.__annotations__)), token)

    async def watch_after(self, snapshot: Snapshot) -> AsyncWatch:
        """Opens a watch of exactly the changes after a snapshot, in its range."""
        options = {name: value for name, value in snapshot._options.items() if name in WatchOptions.__annotations__}
        return await self._watch(snapshot._path, options, snapshot.watch_token)

    async def transact(
        self, function: Callable[[AsyncTransaction], Awaitable[T]], *, timeout: Duration | None = None
    ) -> T:
        """Runs a function as a serializable transaction, and again after a conflict, until the timeout.

        So the function should have no other effects. If it raises an exception, nothing is written.
        """
        result, _ = await self.transact_results(function, timeout=timeout)
        return result

    async def transact_results(
        self, function: Callable[[AsyncTransaction], Awaitable[T]], *, timeout: Duration | None = None
    ) -> tuple[T, BatchResults]:
        """Like `transact`, and also returns the versions and results of the writes, by the index that each returned."""
        with span(self._transport, self._path, "transact"):
            return await Runs(self._transport.for_call(timeout), self._path, function).finish()

    async def lock(self, key: Key, *, ttl: Duration, wait: Duration = 0, renew: bool = False) -> AsyncLock:
        """Takes a lock for the time `ttl`. Raises `lock_busy` if another holder still has it after `wait`.

        Waiters get it in order. With `renew`, it extends itself in the background until it is released or lost.
        """
        seconds = to_seconds(ttl)
        with span(self._transport, self._path, "lock"):
            return await take_lock(self._transport, self._path, key_bytes(key), seconds, to_seconds(wait), renew)

    async def mirror(self, **bounds: Unpack[Bounds]) -> AsyncMirror:
        """Reads a range into a local copy, which follows the store until it is closed."""
        bounds = resolve(bounds, Bounds.__annotations__)
        with span(self._transport, self._path, "mirror"):
            return await AsyncMirror(self._transport, self._path, bounds)._begin()

    async def _write(
        self, operation: str, batch: Batch, idempotency_key: str | None, timeout: Duration | None
    ) -> BatchResults:
        with span(self._transport, self._path, operation, len(batch._ops)):
            return await batch._send(self._transport.for_call(timeout), self._path, idempotency_key)

    async def _watch(self, path: str, options: dict[str, object], token: str | None) -> AsyncWatch:
        with span(self._transport, path, "watch"):
            return await AsyncWatch(self._transport, path, options, token)._begin()
