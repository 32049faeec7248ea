"""The client for asyncio. Keys travel in JSON, since HTTP libraries and proxies rewrite paths such as `..`."""

import copy
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Self, TypeVar, Unpack
from urllib.parse import quote

from ._batch import Batch, BatchResults, Condition
from ._errors import ConditionFailed, FirnError
from ._io import AsyncIo, Io
from ._lock import AsyncLock, check_ttl
from ._range import Bounds, Pages, RangeOptions, Snapshot, query_of, read_range
from ._transaction import AsyncTransaction
from ._transport import Backoff, Request, Settings, Stopwatch, Transport
from ._values import Entry, Key, Value, check_options, read_entry, to_base64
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
        await self._transport.close()

    def namespace(self, name: str) -> Self:
        """A client of another namespace, with the same connections."""
        client = copy.copy(self)
        client._path = _path_of(name)
        return client

    async def create_namespace(self, name: str) -> None:
        """Creates a namespace, unless it exists."""
        await self._transport.read(Request("PUT", _path_of(name)))

    async def get(self, key: Key) -> Entry | None:
        return (await self.multi_get([key]))[0]

    async def multi_get(self, keys: Iterable[Key]) -> list[Entry | None]:
        """Reads several keys from one snapshot."""
        if isinstance(keys, str | bytes):
            raise TypeError("multi_get takes a list of keys: for one key, use get")
        body = {"keys": [{"b64": to_base64(key)} for key in keys]}
        reply = await self._transport.read(Request("POST", f"{self._path}/mget", body))
        return [entry and read_entry(entry) for entry in reply["entries"]]

    async def put(self, key: Key, value: Value, *, ttl: float | None = None, **condition: Unpack[Condition]) -> int:
        """Writes a key, and returns its version. `ttl` is in seconds."""
        done = await self.batch(Batch().put(key, value, ttl=ttl, **condition))
        return done.versions[0] or 0

    async def delete(self, key: Key, **condition: Unpack[Condition]) -> None:
        await self.batch(Batch().delete(key, **condition))

    async def delete_range(self, *, all: bool = False, **bounds: Unpack[Bounds]) -> None:
        """Deletes a range. Only `all=True` deletes the whole namespace."""
        await self.batch(Batch().delete_range(all=all, **bounds))

    async def batch(self, batch: Batch) -> BatchResults:
        if not batch._ops:
            return BatchResults([], [])
        send = self._transport.read if batch._is_read_only() else self._transport.write
        reply = await send(Request("POST", f"{self._path}/batch", {"ops": list(batch._ops)}))
        results = reply.get("results", [None] * len(reply["versions"]))
        return BatchResults(reply["versions"], [entry and read_entry(entry) for entry in results])

    async def range(self, **options: Unpack[RangeOptions]) -> AsyncGenerator[Entry, None]:
        """Iterates over one snapshot. Raises `snapshot_expired` if its node stops, or if it is idle for too long."""
        pages = Pages(self._transport, self._path, options)
        try:
            while not pages.is_done:
                for entry in await pages.next():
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
        backoff = Backoff(self._transport.io, self._transport.timeout)
        while True:
            transaction = AsyncTransaction(self)
            failure = None
            try:
                result = await function(transaction)
            except Exception as error:
                failure = error
            try:
                await transaction._finish(commit=failure is None)
            except ConditionFailed:
                if await backoff.wait():
                    continue
                raise
            if failure is not None:
                raise failure
            return result

    async def lock(self, key: Key, *, ttl: float, wait: float = 0) -> AsyncLock:
        """Takes a lock for `ttl` seconds. Raises `lock_busy` if another holder still has it after `wait` seconds."""
        check_ttl(ttl)
        holder = uuid.uuid4().hex.encode()
        backoff = Backoff(self._transport.io, wait)
        while True:
            # Poll by reading, since the server stores the result of each failed write.
            if await self.get(key) is None:
                with suppress(ConditionFailed):
                    stopwatch = Stopwatch()
                    token = await self.put(key, holder, ttl=ttl, if_absent=True)
                    lock = AsyncLock(self, key, holder, token)
                    # A retry gets the first attempt's result, even if that lock has expired since.
                    if stopwatch.elapsed() >= ttl:
                        await self.transact(lock.check)
                    return lock
            if backoff.time_left() == 0:
                raise FirnError("lock_busy", f"another holder has the lock {key!r}")
            await backoff.wait()


def _path_of(namespace: str) -> str:
    if namespace in ("", ".", ".."):
        raise ValueError(f"a URL cannot name the namespace {namespace!r}")
    return f"/v1/ns/{quote(namespace, safe='')}"
