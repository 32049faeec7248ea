"""The blocking client. It runs the coroutines of the asynchronous one on `BlockingIo`, in the caller's thread."""

import copy
import functools
import inspect
from collections.abc import Callable, Coroutine, Generator, Sequence
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, Unpack

from ._batch import BatchResults
from ._bounds import Bounds
from ._bulk import AsyncBulkWriter, OnFailure
from ._client import AsyncClient
from ._consistency import Consistency
from ._io import BlockingIo, run_blocking
from ._lock import AsyncLock
from ._mirror import AsyncMirror
from ._range import OnWatchToken, Pages, RangeOptions, Reading, Snapshot
from ._settings import Settings
from ._tracing import iteration_span
from ._transaction import AsyncTransaction
from ._values import Duration, Entry, Key, Value
from ._watch import AsyncWatch, Event, WatchOptions

P = ParamSpec("P")
T = TypeVar("T")


def _blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """Makes a method of `self._inner` a blocking one, with the same signature and documentation."""

    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run_blocking(method(self._inner, *args, **kwargs))

    return call


def _forwarded(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    """The same for a method that is no coroutine."""

    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._inner, *args, **kwargs)

    return call


class _Context:
    """Makes `with` do what `async with` does for `self._inner`."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self: Any, kind: object, error: BaseException | None, traceback: object) -> None:
        run_blocking(self._inner.__aexit__(kind, error, traceback))


class Transaction:
    """One run of the function of `Client.transact`. See `AsyncTransaction`."""

    def __init__(self, inner: AsyncTransaction) -> None:
        self._inner = inner

    get = _blocking(AsyncTransaction.get)
    multi_get = _blocking(AsyncTransaction.multi_get)
    range = _blocking(AsyncTransaction.range)
    put = _forwarded(AsyncTransaction.put)
    delete = _forwarded(AsyncTransaction.delete)
    increment = _forwarded(AsyncTransaction.increment)
    append = _forwarded(AsyncTransaction.append)
    expire = _forwarded(AsyncTransaction.expire)
    persist = _forwarded(AsyncTransaction.persist)
    delete_range = _forwarded(AsyncTransaction.delete_range)

    def namespace(self, name: str) -> "Transaction":
        """The same transaction in another namespace."""
        return Transaction(self._inner.namespace(name))


class Lock(_Context):
    """A lock that was taken, with its fencing `token`. `with` releases it. See `AsyncLock`."""

    def __init__(self, inner: AsyncLock) -> None:
        self._inner = inner
        self.token = inner.token

    def check(self, transaction: Transaction) -> None:
        """Lets a transaction commit only while this lock is held."""
        run_blocking(self._inner.check(transaction._inner))

    @property
    def is_held(self) -> bool:
        return self._inner.is_held

    wait_lost = _blocking(AsyncLock.wait_lost)
    extend = _blocking(AsyncLock.extend)
    release = _blocking(AsyncLock.release)


class Watch(_Context):
    """An endless iterator over changes, each once. `with` closes it. See `AsyncWatch`."""

    def __init__(self, inner: AsyncWatch) -> None:
        self._inner = inner

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        try:
            return run_blocking(self._inner.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    @property
    def token(self) -> str:
        return self._inner.token

    @property
    def unreachable_shards(self) -> list[int]:
        return self._inner.unreachable_shards

    close = _blocking(AsyncWatch.close)


class Mirror(_Context):
    """A local copy of a range, which a thread keeps up to date. `with` closes it. See `AsyncMirror`."""

    def __init__(self, inner: AsyncMirror) -> None:
        self._latest = inner

    @property
    def _inner(self) -> AsyncMirror:
        """The first use in a forked child starts a mirror of its own."""
        latest = self._latest
        if latest._is_inherited():
            latest = run_blocking(latest._successor())
            self._latest = latest
        return latest

    def __exit__(self, *exception: object) -> None:
        self.close()

    @property
    def is_current(self) -> bool:
        return self._inner.is_current

    get = _forwarded(AsyncMirror.get)
    entries = _forwarded(AsyncMirror.entries)
    changed = _blocking(AsyncMirror.changed)

    def close(self) -> None:
        run_blocking(self._latest.close())


class BulkWriter(_Context):
    """Sends puts and deletes in batches, from threads of its own. `with` closes it. See `AsyncBulkWriter`."""

    def __init__(self, inner: AsyncBulkWriter) -> None:
        self._inner = inner

    def __del__(self) -> None:
        self._inner._on_dropped()

    def put(self, key: Key, value: Value, *, ttl: Duration | None = None) -> None:
        """Takes a put. It waits only if the store has fallen behind."""
        # Running a coroutine would double the cost.
        if not self._inner._put_at_once(key, value, ttl):
            run_blocking(self._inner.put(key, value, ttl=ttl))

    delete = _blocking(AsyncBulkWriter.delete)
    flush = _blocking(AsyncBulkWriter.flush)
    close = _blocking(AsyncBulkWriter.close)


class _InnerClient(AsyncClient):
    _IO = BlockingIo


class Client(_Context):
    """A client of one namespace, which threads can share. `addresses` are nodes of one store."""

    def __init__(self, addresses: str | Sequence[str], **settings: Unpack[Settings]) -> None:
        self._inner = _InnerClient(addresses, **settings)

    close = _blocking(AsyncClient.close)
    create_namespace = _blocking(AsyncClient.create_namespace)
    get = _blocking(AsyncClient.get)
    multi_get = _blocking(AsyncClient.multi_get)
    put = _blocking(AsyncClient.put)
    delete = _blocking(AsyncClient.delete)
    delete_range = _blocking(AsyncClient.delete_range)
    increment = _blocking(AsyncClient.increment)
    batch = _blocking(AsyncClient.batch)
    read_range = _blocking(AsyncClient.read_range)
    page = _blocking(AsyncClient.page)
    count = _blocking(AsyncClient.count)

    def namespace(self, name: str) -> Self:
        """A client of another namespace, with the same connections."""
        client = copy.copy(self)
        client._inner = self._inner.namespace(name)
        return client

    @property
    def namespace_name(self) -> str:
        return self._inner.namespace_name

    def bulk_writer(self, on_failure: OnFailure | None = None) -> BulkWriter:
        """A writer that sends many puts and deletes in batches."""
        if inspect.iscoroutinefunction(on_failure):
            raise TypeError("an async function needs AsyncClient")
        return BulkWriter(self._inner.bulk_writer(on_failure))

    def range(
        self,
        *,
        snapshot: bool = True,
        on_watch_token: OnWatchToken | None = None,
        consistency: Consistency = "linearizable",
        timeout: Duration | None = None,
        **options: Unpack[RangeOptions],
    ) -> Generator[Entry, None, None]:
        """Iterates over one snapshot. See `AsyncClient.range`."""
        transport = self._inner._transport.for_call(timeout)
        reading = Reading(snapshot, consistency=consistency, on_watch_token=on_watch_token)
        pages = Pages(transport, self._inner._path, options, reading)
        with iteration_span(transport, self._inner._path, "range"):
            try:
                while not pages.is_done:
                    for entry in run_blocking(pages.next()):
                        if pages.needs_snapshot and pages.is_idle():
                            run_blocking(pages.keep_alive())
                        yield entry
            finally:
                run_blocking(pages.close())

    def watch(self, *, token: str | None = None, **options: Unpack[WatchOptions]) -> Watch:
        """Opens a watch of the changes from now on, or from the token of an earlier watch."""
        return Watch(run_blocking(self._inner.watch(token=token, **options)))

    def watch_after(self, snapshot: Snapshot) -> Watch:
        """Opens a watch of exactly the changes after a snapshot, in its range."""
        return Watch(run_blocking(self._inner.watch_after(snapshot)))

    def transact(self, function: Callable[[Transaction], T], *, timeout: Duration | None = None) -> T:
        """Runs a function as a serializable transaction, and again after a conflict. See `AsyncClient.transact`."""
        result, _ = self.transact_results(function, timeout=timeout)
        return result

    def transact_results(
        self, function: Callable[[Transaction], T], *, timeout: Duration | None = None
    ) -> tuple[T, BatchResults]:
        """Like `transact`, and also returns the versions and results of the writes, by the index that each returned."""

        async def run(transaction: AsyncTransaction) -> T:
            result = function(Transaction(transaction))
            if inspect.iscoroutine(result):
                raise TypeError("an async function needs AsyncClient")
            return result

        return run_blocking(self._inner.transact_results(run, timeout=timeout))

    def lock(self, key: Key, *, ttl: Duration, wait: Duration = 0, renew: bool = False) -> Lock:
        """Takes a lock for the time `ttl`, which a thread extends if `renew` is set. See `AsyncClient.lock`."""
        return Lock(run_blocking(self._inner.lock(key, ttl=ttl, wait=wait, renew=renew)))

    def mirror(self, **bounds: Unpack[Bounds]) -> Mirror:
        """Reads a range into a local copy, which follows the store until it is closed."""
        return Mirror(run_blocking(self._inner.mirror(**bounds)))
