"""The client for asyncio."""

import copy
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from typing import Self, TypeVar, Unpack
from urllib.parse import quote

from . import _keys
from ._batch import Batch, BatchResults, Condition
from ._bounds import Bounds, query_of
from ._http import Request
from ._io import AsyncIo, Io
from ._lock import AsyncLock, take_lock
from ._mirror import AsyncMirror
from ._range import Pages, RangeOptions, Reading, Snapshot, read_range
from ._settings import Settings
from ._transact import Runs
from ._transaction import AsyncTransaction
from ._transport import Transport
from ._values import Entry, Key, Value, check_options, to_bytes
from ._watch import AsyncWatch, WatchOptions

T = TypeVar("T")


class AsyncClient:
    """A client of one namespace. `addresses` are nodes of one store, as a list or separated by commas."""

    _IO: type[Io] = AsyncIo

    def __init__(self, addresses: str | Sequence[str], **settings: Unpack[Settings]) -> None:
        self._transport = Transport(addresses, settings, self._IO)
        self._path = _path_of("default")

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections, which the clients of other namespaces share."""
        await self._transport.sessions.close()

    def namespace(self, name: str) -> Self:
        """A client of another namespace, with the same connections."""
        client = copy.copy(self)
        client._path = _path_of(name)
        return client

    async def create_namespace(self, name: str) -> None:
        """Creates a namespace, unless it exists."""
        await self._transport.read(Request("PUT", _path_of(name)))

    async def get(self, key: Key) -> Entry | None:
        return await _keys.get(self._transport, self._path, to_bytes(key))

    async def multi_get(self, keys: Iterable[Key]) -> list[Entry | None]:
        """Reads several keys from one snapshot."""
        if isinstance(keys, str | bytes):
            raise TypeError("multi_get takes a list of keys: for one key, use get")
        return await _keys.multi_get(self._transport, self._path, keys)

    async def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: float | None = None,
        idempotency_key: str | None = None,
        **condition: Unpack[Condition],
    ) -> int:
        """Writes a key, and returns its version. `ttl` is in seconds. For `idempotency_key`, see `batch`."""
        request = _keys.large_put(self._path, key, value, ttl, condition)
        if request is None:
            done = await self._write(Batch().put(key, value, ttl=ttl, **condition), idempotency_key)
            return done.versions[0] or 0
        return await _keys.send_large_put(self._transport, request, key, idempotency_key)

    async def delete(self, key: Key, *, idempotency_key: str | None = None, **condition: Unpack[Condition]) -> None:
        await self._write(Batch().delete(key, **condition), idempotency_key)

    async def delete_range(
        self, *, all: bool = False, idempotency_key: str | None = None, **bounds: Unpack[Bounds]
    ) -> None:
        """Deletes a range. Only `all=True` deletes the whole namespace."""
        await self._write(Batch().delete_range(all=all, **bounds), idempotency_key)

    async def batch(self, batch: Batch, *, idempotency_key: str | None = None) -> BatchResults:
        """Applies a batch. For ten minutes, the same write with the same `idempotency_key` only gets its result."""
        return await self._write(batch, idempotency_key)

    async def range(self, *, snapshot: bool = True, **options: Unpack[RangeOptions]) -> AsyncGenerator[Entry, None]:
        """Iterates over one snapshot. Raises `snapshot_expired` if its node stops, or if one entry takes an hour.

        With `snapshot=False`, each page shows its own instant, and nothing expires.
        """
        pages = Pages(self._transport, self._path, options, Reading(snapshot))
        try:
            while not pages.is_done:
                for entry in await pages.next():
                    if pages.is_idle():
                        await pages.keep_alive()
                    yield entry
        finally:
            await pages.close()

    async def read_range(self, **options: Unpack[RangeOptions]) -> Snapshot:
        """Reads one snapshot into memory. Starts over, until the timeout, if the snapshot is lost."""
        return await read_range(self._transport, self._path, options)

    async def count(self, **bounds: Unpack[Bounds]) -> int:
        check_options(bounds, Bounds.__annotations__)
        query = query_of({**bounds, "count_only": True})
        return int((await self._transport.read(Request("GET", f"{self._path}/range?{query}")))["count"])

    async def watch(self, *, token: str | None = None, **options: Unpack[WatchOptions]) -> AsyncWatch:
        """Opens a watch of the changes from now on, or from the token of an earlier watch."""
        check_options(options, WatchOptions.__annotations__)
        return await AsyncWatch(self._transport, self._path, dict(options), token)._begin()

    async def watch_after(self, snapshot: Snapshot) -> AsyncWatch:
        """Opens a watch of exactly the changes after a snapshot, in its range."""
        options = {name: value for name, value in snapshot._options.items() if name in WatchOptions.__annotations__}
        return await AsyncWatch(self._transport, snapshot._path, options, snapshot.watch_token)._begin()

    async def transact(self, function: Callable[[AsyncTransaction], Awaitable[T]]) -> T:
        """Runs a function as a serializable transaction, and again after a conflict, until the timeout.

        So the function should have no other effects. If it raises an exception, nothing is written.
        """
        return await Runs(self._transport, self._path, function).finish()

    async def lock(self, key: Key, *, ttl: float, wait: float = 0, renew: bool = False) -> AsyncLock:
        """Takes a lock for `ttl` seconds. Raises `lock_busy` if another holder still has it after `wait` seconds.

        With `renew`, it extends itself in the background until it is released or lost.
        """
        return await take_lock(self._transport, self._path, key, ttl, wait, renew)

    async def mirror(self, **bounds: Unpack[Bounds]) -> AsyncMirror:
        """Reads a range into a local copy, which follows the store until it is closed."""
        check_options(bounds, Bounds.__annotations__)
        return await AsyncMirror(self._transport, self._path, bounds)._begin()

    def _write(self, batch: Batch, idempotency_key: str | None) -> Awaitable[BatchResults]:
        return batch._send(self._transport, self._path, idempotency_key)


def _path_of(namespace: str) -> str:
    if namespace in ("", ".", ".."):
        raise ValueError(f"a URL cannot name the namespace {namespace!r}")
    return f"/v1/ns/{quote(namespace, safe='')}"
