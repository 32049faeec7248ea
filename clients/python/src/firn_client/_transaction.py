"""One run of an optimistic transaction.

A transaction records what it reads, and buffers what it writes. It commits as one batch, whose conditions are the
versions and the range fingerprints that it has read. Before that, its reads may contradict each other, and therefore
even a result without writes, or an exception, is validated, unless the run has read a snapshot.
"""

from collections import defaultdict
from collections.abc import Awaitable, Iterable
from dataclasses import dataclass, field, replace
from typing import TypeVar, Unpack

from . import _keys
from ._batch import Batch, BatchResults
from ._bounds import Bounds, contains, resolve
from ._errors import ConditionFailed, FirnError
from ._ops import namespace_of, path_of
from ._range import RangeOptions, Reading, Snapshot, read_range
from ._tracing import span
from ._transport import Transport
from ._turns import Ticket
from ._values import Duration, Entry, Json, Key, Value, key_bytes, listed_keys, value_bytes

T = TypeVar("T")


@dataclass
class _Namespace:
    """What a run has read and written in one namespace."""

    reads: dict[bytes, Entry | None] = field(default_factory=dict)
    ranges: list[Snapshot] = field(default_factory=list)
    # The holder of each lock that was checked.
    locks: dict[bytes, bytes] = field(default_factory=dict)
    # These three apply to the stored keys in this order. A deleted key has no entry.
    deleted_ranges: list[Bounds] = field(default_factory=list)
    written: dict[bytes, Entry | None] = field(default_factory=dict)
    added: dict[bytes, int] = field(default_factory=dict)
    # The index of a key's last write, if that is a put or a delete. The next of those takes its place.
    replaceable: dict[bytes, int] = field(default_factory=dict)

    def is_overwritten(self, key: bytes) -> bool:
        return key in self.written or any(contains(bounds, key) for bounds in self.deleted_ranges)

    def after_writes(self, key: bytes, stored: Entry | None) -> Entry | None:
        entry = self.written.get(key) if self.is_overwritten(key) else stored
        if key not in self.added:
            return entry
        try:
            # A range with `keys_only` has empty values.
            number = int(entry.value) if entry and entry.value else 0
        except ValueError:
            raise FirnError("invalid_argument", "the value is no integer, so it cannot be incremented") from None
        return Entry(key, b"%d" % (number + self.added[key]), version=0)


class Run:
    """What the views of all namespaces share. `snapshots` has the ID of a snapshot by its namespace's path."""

    def __init__(self, transport: Transport, path: str, snapshots: dict[str, str], is_follow_up: bool) -> None:
        self.transport = transport
        self.path = path
        self.snapshots = snapshots
        self.is_follow_up = is_follow_up
        self.namespaces: defaultdict[str, _Namespace] = defaultdict(_Namespace)
        self.writes = Batch()
        # The path of each read. One read shows one instant.
        self.read_paths: list[str] = []
        # The error that has cost this run its snapshot. The function may have caught it.
        self.void: FirnError | None = None
        self.has_ended = False
        self._check_count = 0

    def has_writes(self) -> bool:
        return bool(self.writes._ops)

    def ticket(self) -> Ticket:
        """Covers only the client's own namespace."""
        home = self.namespaces[self.path]
        ranges: list[Bounds] = [snapshot._options for snapshot in home.ranges]
        return Ticket(self.path, set(home.reads), ranges, {*home.written, *home.added}, self.transport.io.signal())

    async def commit(self, headers: dict[str, str]) -> BatchResults:
        """Returns the results of the writes."""
        is_one_instant = len(self.read_paths) <= 1 or self.snapshots.keys() == set(self.read_paths)
        if is_one_instant and not self.has_writes():
            return BatchResults([], [])
        batch = self._checks()
        self._check_count = len(batch._ops)
        batch._ops += self.writes._ops
        with span(self.transport, self.path, "commit", len(batch._ops)):
            done = await batch._send(self.transport, self.path, is_follow_up=True, headers=headers)
        return BatchResults(done.versions[self._check_count :], done.results[self._check_count :])

    def is_conflict(self, error: FirnError) -> bool:
        """A write can fail a condition too, as `expire` does if its key is missing. Another run would not help."""
        return isinstance(error, ConditionFailed) and error.problem.get("index", 0) < self._check_count

    def address_last(self, batch: Batch, path: str) -> None:
        if path != self.path:
            batch.in_namespace(namespace_of(path))

    def _checks(self) -> Batch:
        batch = Batch()
        for path, namespace in self.namespaces.items():
            for key, entry in namespace.reads.items():
                if entry:
                    batch.check(key, if_version=entry.version)
                else:
                    batch.check(key, if_absent=True)
                self.address_last(batch, path)
            for key, holder in namespace.locks.items():
                self.address_last(batch._check_value(key, holder), path)
            for snapshot in namespace.ranges:
                batch.check_range(snapshot)
        return batch


class AsyncTransaction:
    """One run of the function of `transact`, in one namespace.

    Reads see its puts, deletes and increments, with version 0 and no expiry time. They do not see appended keys.
    The writes are those of a `Batch`. Each returns its index in the results of `transact_results`.
    """

    def __init__(self, run: Run, path: str) -> None:
        self._run = run
        self._path = path
        self._at = run.snapshots.get(path, "")

    def namespace(self, name: str) -> "AsyncTransaction":
        """The same transaction in another namespace."""
        return AsyncTransaction(self._run, path_of(name))

    async def get(self, key: Key) -> Entry | None:
        own = self._own()
        key = key_bytes(key)
        if key not in own.reads and not own.is_overwritten(key):
            reading = _keys.get(self._run.transport, self._path, key, self._at, self._run.is_follow_up)
            # A concurrent read of the key may finish first.
            own.reads.setdefault(key, await self._read("get", reading))
        return own.after_writes(key, own.reads.get(key))

    async def multi_get(self, keys: Iterable[Key]) -> list[Entry | None]:
        """Reads several keys in one request."""
        own = self._own()
        listed = listed_keys(keys)
        if unread := [key for key in listed if key not in own.reads and not own.is_overwritten(key)]:
            reading = _keys.multi_get(self._run.transport, self._path, unread, self._at)
            for key, entry in zip(unread, await self._read("multi_get", reading, len(unread)), strict=True):
                own.reads.setdefault(key, entry)
        return [own.after_writes(key, own.reads.get(key)) for key in listed]

    async def range(self, **options: Unpack[RangeOptions]) -> list[Entry]:
        """Reads a range. A key that is added to the part that was read is a conflict too."""
        own = self._own()
        options = resolve(options, RangeOptions.__annotations__)
        limit = options.get("limit")
        reading = Reading(snapshot=not self._at, at=self._at, fingerprints=True, is_follow_up=self._run.is_follow_up)
        own_keys = [key for key in (*own.written, *own.added) if contains(options, key)]
        if limit:
            options["limit"] = limit + sum(own.after_writes(key, None) is None for key in own_keys)
        while True:
            snapshot = await self._read("range", read_range(self._run.transport, self._path, options, reading))
            found = {entry.key: own.after_writes(entry.key, entry) for entry in snapshot.entries}
            visible = sum(entry is not None for entry in found.values())
            if not limit or visible >= limit or len(found) < options["limit"]:
                break
            # A deleted range has hidden too many entries.
            options["limit"] *= 2
        own.ranges.append(snapshot)
        for key in own_keys:
            entry = found[key] if key in found else own.after_writes(key, None)
            found[key] = replace(entry, value=b"") if entry and options.get("keys_only") else entry
        entries = filter(None, found.values())
        return sorted(entries, key=lambda entry: entry.key, reverse=options.get("reverse", False))[:limit]

    def put(self, key: Key, value: Value, *, ttl: Duration | None = None) -> int:
        kind = "json" if isinstance(value, Json) else "string"
        entry = Entry(key_bytes(key), value_bytes(value), version=0, type=kind)
        return self._overwrite(Batch().put(key, value, ttl=ttl), entry.key, entry)

    def delete(self, key: Key) -> int:
        return self._overwrite(Batch().delete(key), key_bytes(key), None)

    def increment(self, key: Key, by: int = 1) -> int:
        """Reads nothing, and so causes no conflict. Returns the index of the write, and not the sum."""
        return self._update(Batch().increment(key, by), key_bytes(key), by)

    def append(self, counter: Key, prefix: Key, value: Value, *, ttl: Duration | None = None) -> int:
        """Reads nothing, and so causes no conflict. See `Batch.append`."""
        return self._update(Batch().append(counter, prefix, value, ttl=ttl), key_bytes(counter), by=1)

    def expire(self, key: Key, ttl: Duration) -> int:
        """If the key is missing, the commit raises `ConditionFailed`."""
        return self._update(Batch().expire(key, ttl), key_bytes(key))

    def persist(self, key: Key) -> int:
        """If the key is missing, the commit raises `ConditionFailed`."""
        return self._update(Batch().persist(key), key_bytes(key))

    def delete_range(self, *, all: bool = False, **bounds: Unpack[Bounds]) -> int:
        own = self._own()
        index = self._add(Batch().delete_range(all=all, **bounds))
        bounds = resolve(bounds, Bounds.__annotations__)
        own.deleted_ranges.append(bounds)
        for by_key in (own.written, own.added, own.replaceable):
            for key in [key for key in by_key if contains(bounds, key)]:
                del by_key[key]
        return index

    async def _require_holder(self, path: str, key: bytes, holder: bytes) -> bool:
        """Returns whether a lock has this holder now. If so, the commit requires the same."""
        view = AsyncTransaction(self._run, path)
        own = view._own()
        entry = await view._read("get", _keys.get(self._run.transport, path, key, is_follow_up=self._run.is_follow_up))
        if entry is None or entry.value != holder:
            return False
        own.locks[key] = holder
        return True

    def _own(self) -> _Namespace:
        if self._run.has_ended:
            raise ValueError("the transaction has ended: read and write before its function returns")
        return self._run.namespaces[self._path]

    async def _read(self, operation: str, reading: Awaitable[T], batch_size: int = 0) -> T:
        try:
            with span(self._run.transport, self._path, operation, batch_size):
                result = await reading
        except FirnError as error:
            if self._at and error.code == "snapshot_expired" and not self._run.has_ended:
                self._run.void = error
            raise
        self._run.read_paths.append(self._path)
        return result

    def _add(self, write: Batch) -> int:
        """Adds the one operation of `write`, and returns its index."""
        self._run.address_last(write, self._path)
        ops = self._run.writes._ops
        ops += write._ops
        return len(ops) - 1

    def _overwrite(self, write: Batch, key: bytes, entry: Entry | None) -> int:
        own = self._own()
        own.written[key] = entry
        own.added.pop(key, None)
        last = self._add(write)
        index = own.replaceable.setdefault(key, last)
        if index != last:
            ops = self._run.writes._ops
            ops[index] = ops.pop()
        return index

    def _update(self, write: Batch, key: bytes, by: int | None = None) -> int:
        own = self._own()
        if by is not None:
            own.added[key] = own.added.get(key, 0) + by
        own.replaceable.pop(key, None)
        return self._add(write)
