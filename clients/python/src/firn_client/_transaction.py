"""Optimistic transactions. The server holds nothing for them.

A transaction records what it reads, and buffers what it writes. It commits as one batch, whose conditions are the
versions and the range fingerprints that it has read. Before that, its reads may contradict each other, and therefore
even a result without writes, or an exception, is validated.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Unpack

from ._batch import Batch
from ._range import RangeOptions, Snapshot, contains
from ._values import Entry, Json, Key, Value, to_bytes

if TYPE_CHECKING:
    from ._client import AsyncClient


@dataclass
class _Put:
    entry: Entry
    value: Value
    ttl: float | None


class AsyncTransaction:
    """One run of the function of `transact`. Reads see its own writes, with version 0 and no expiry time."""

    def __init__(self, client: "AsyncClient") -> None:
        self._client = client
        self._reads: dict[bytes, Entry | None] = {}
        self._ranges: list[Snapshot] = []
        self._writes: dict[bytes, _Put | None] = {}
        self._has_ended = False

    async def get(self, key: Key) -> Entry | None:
        key = to_bytes(key)
        if key in self._writes:
            put = self._writes[key]
            return put.entry if put else None
        if key not in self._reads:
            # A concurrent read of the key may finish first.
            self._reads.setdefault(key, await self._client.get(key))
        return self._reads[key]

    async def range(self, **options: Unpack[RangeOptions]) -> list[Entry]:
        """Reads a range. A key that is added to the part that was read is a conflict too."""
        own = {key: put for key, put in self._writes.items() if contains(options, key)}
        limit = options.get("limit")
        if limit:
            options["limit"] = limit + sum(put is None for put in own.values())
        snapshot = await self._client.read_range(**options)
        self._ranges.append(snapshot)
        entries = [entry for entry in snapshot.entries if entry.key not in own]
        for put in filter(None, own.values()):
            entries.append(replace(put.entry, value=b"") if options.get("keys_only") else put.entry)
        entries.sort(key=lambda entry: entry.key, reverse=options.get("reverse", False))
        return entries[:limit]

    def put(self, key: Key, value: Value, *, ttl: float | None = None) -> None:
        entry = Entry(to_bytes(key), to_bytes(value), version=0, type="json" if isinstance(value, Json) else "string")
        self._write(key, _Put(entry, value, ttl))

    def delete(self, key: Key) -> None:
        self._write(key, None)

    def _write(self, key: Key, put: _Put | None) -> None:
        if self._has_ended:
            raise ValueError("the transaction has ended: write before its function returns")
        self._writes[to_bytes(key)] = put

    async def _finish(self, commit: bool) -> None:
        """Raises `ConditionFailed` after a conflict."""
        self._has_ended = True
        writes = self._writes if commit else {}
        # One read comes from one snapshot.
        if not writes and len(self._reads) + len(self._ranges) <= 1:
            return
        batch = Batch()
        for key, entry in self._reads.items():
            if entry:
                batch.check(key, if_version=entry.version)
            else:
                batch.check(key, if_absent=True)
        for snapshot in self._ranges:
            batch.check_range(snapshot)
        for key, put in writes.items():
            if put:
                batch.put(key, put.value, ttl=put.ttl)
            else:
                batch.delete(key)
        await self._client.batch(batch)
