"""One run of an optimistic transaction.

A transaction records what it reads, and buffers what it writes. It commits as one batch, whose conditions are the
versions and the range fingerprints that it has read. Before that, its reads may contradict each other, and therefore
even a result without writes, or an exception, is validated, unless the run has read a snapshot.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import TypeVar, Unpack

from . import _keys
from ._batch import Batch
from ._bounds import Bounds, contains, resolve
from ._errors import ConditionFailed, FirnError
from ._range import RangeOptions, Reading, Snapshot, read_range
from ._tracing import NO_SPAN, Span, span
from ._transport import Transport
from ._turns import Ticket
from ._values import Duration, Entry, Json, Key, Value, frozen_value, key_bytes, value_bytes

T = TypeVar("T")


@dataclass
class _Put:
    entry: Entry
    value: Value
    ttl: Duration | None


class AsyncTransaction:
    """One run of the function of `transact`. Reads see its own writes, with version 0 and no expiry time."""

    def __init__(self, transport: Transport, path: str, at: str, is_follow_up: bool, is_traced: bool) -> None:
        self._transport = transport
        self._path = path
        self._at = at
        self._is_follow_up = is_follow_up
        self._is_traced = is_traced
        # The error that has cost this run its snapshot. The function may have caught it.
        self._void: FirnError | None = None
        # The holder of each lock that was checked.
        self._locks: dict[bytes, bytes] = {}
        self._reads: dict[bytes, Entry | None] = {}
        self._ranges: list[Snapshot] = []
        self._writes: dict[bytes, _Put | None] = {}
        self._has_ended = False

    async def get(self, key: Key) -> Entry | None:
        self._require_running()
        key = key_bytes(key)
        if key in self._writes:
            put = self._writes[key]
            return put.entry if put else None
        if key not in self._reads:
            with self._span("get"):
                entry = await self._read(_keys.get(self._transport, self._path, key, self._at, self._is_follow_up))
            # A concurrent read of the key may finish first.
            self._reads.setdefault(key, entry)
        return self._reads[key]

    async def range(self, **options: Unpack[RangeOptions]) -> list[Entry]:
        """Reads a range. A key that is added to the part that was read is a conflict too."""
        self._require_running()
        options = resolve(options, RangeOptions.__annotations__)
        own = {key: put for key, put in self._writes.items() if contains(options, key)}
        limit = options.get("limit")
        if limit:
            options["limit"] = limit + sum(put is None for put in own.values())
        reading = Reading(snapshot=not self._at, at=self._at, fingerprints=True, is_follow_up=self._is_follow_up)
        with self._span("range"):
            snapshot = await self._read(read_range(self._transport, self._path, options, reading))
        self._ranges.append(snapshot)
        entries = [entry for entry in snapshot.entries if entry.key not in own]
        for put in filter(None, own.values()):
            entries.append(replace(put.entry, value=b"") if options.get("keys_only") else put.entry)
        entries.sort(key=lambda entry: entry.key, reverse=options.get("reverse", False))
        return entries[:limit]

    def put(self, key: Key, value: Value, *, ttl: Duration | None = None) -> None:
        value = frozen_value(value)
        kind = "json" if isinstance(value, Json) else "string"
        entry = Entry(key_bytes(key), value_bytes(value), version=0, type=kind)
        self._write(entry.key, _Put(entry, value, ttl))

    def delete(self, key: Key) -> None:
        self._write(key, None)

    def _write(self, key: Key, put: _Put | None) -> None:
        self._require_running()
        self._writes[key_bytes(key)] = put

    def _span(self, operation: str, batch_size: int = 0) -> Span:
        return span(self._transport, self._path, operation, batch_size) if self._is_traced else NO_SPAN

    def _require_running(self) -> None:
        if self._has_ended:
            raise ValueError("the transaction has ended: read and write before its function returns")

    async def _read(self, reading: Awaitable[T]) -> T:
        try:
            return await reading
        except FirnError as error:
            if self._at and error.code == "snapshot_expired" and not self._has_ended:
                self._void = error
            raise

    def _is_unused(self) -> bool:
        return not (self._reads or self._ranges or self._writes)

    def _ticket(self) -> Ticket:
        ranges: list[Bounds] = [snapshot._options for snapshot in self._ranges]
        return Ticket(self._path, set(self._reads), ranges, set(self._writes), self._transport.io.signal())

    async def _commit(self, time_left: Callable[[], float], headers: dict[str, str]) -> None:
        """Raises `ConditionFailed` after a conflict."""
        # One read comes from one snapshot.
        if not self._writes and (self._at or len(self._reads) + len(self._ranges) <= 1):
            return
        while True:
            batch = self._batch()
            try:
                with self._span("commit", len(batch._ops)):
                    await batch._send(self._transport, self._path, is_follow_up=True, headers=headers)
                return
            except ConditionFailed as error:
                if not await self._follow_renewal(error.key):
                    raise
                if not time_left():
                    self._locks.pop(error.key or b"")

    async def _follow_renewal(self, key: bytes | None) -> bool:
        """Returns whether the conflict was only the renewal of a lock, and then expects its new version."""
        if key is None or key not in self._locks:
            return False
        entry = await _keys.get(self._transport, self._path, key, is_follow_up=True)
        if entry is None or entry.value != self._locks[key] or entry == self._reads.get(key):
            return False
        self._reads[key] = entry
        return True

    def _batch(self) -> Batch:
        batch = Batch()
        for key, entry in self._reads.items():
            if entry:
                batch.check(key, if_version=entry.version)
            else:
                batch.check(key, if_absent=True)
        for snapshot in self._ranges:
            batch.check_range(snapshot)
        for key, put in self._writes.items():
            if put:
                batch.put(key, put.value, ttl=put.ttl)
            else:
                batch.delete(key)
        return batch
