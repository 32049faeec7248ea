"""Atomic batches. The server validates them."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, Self, TypedDict, Unpack

from ._bounds import Bounds
from ._errors import ConditionFailed
from ._http import post
from ._range import Snapshot
from ._transport import Transport
from ._values import Entry, Json, Key, Value, check_options, read_entry, read_member, to_base64, to_bytes

_READS = {"get", "check", "check_range"}


class Condition(TypedDict, total=False):
    """At most one of these. It is evaluated against the state before the batch."""

    if_absent: Literal[True]
    if_exists: Literal[True]
    if_version: int


@dataclass(frozen=True)
class BatchResults:
    """For each operation: the new version if it writes, and the entry if it is an increment or finds a key."""

    versions: list[int | None]
    results: list[Entry | None]


class Batch:
    """Operations that are applied together or not at all. Each `ttl` is in seconds."""

    def __init__(self) -> None:
        self._ops: list[dict[str, object]] = []
        self._checked_ranges: dict[int, Bounds] = {}

    def put(self, key: Key, value: Value, *, ttl: float | None = None, **condition: Unpack[Condition]) -> Self:
        members = _member("value", value)
        if isinstance(value, Json):
            members["type"] = "json"
        if ttl is not None:
            members["ttl"] = duration(ttl)
        return self._add("put", key, condition, **members)

    def delete(self, key: Key, **condition: Unpack[Condition]) -> Self:
        return self._add("delete", key, condition)

    def get(self, key: Key, **condition: Unpack[Condition]) -> Self:
        """Reads a key, after the earlier operations of the batch."""
        return self._add("get", key, condition)

    def increment(self, key: Key, by: int = 1, **condition: Unpack[Condition]) -> Self:
        """Adds to a decimal 64-bit integer, and keeps its TTL. A missing key counts as 0."""
        return self._add("increment", key, condition, by=str(by))

    def expire(self, key: Key, ttl: float, **condition: Unpack[Condition]) -> Self:
        """Sets the TTL of a key, which must exist."""
        return self._add("expire", key, condition, ttl=duration(ttl))

    def persist(self, key: Key, **condition: Unpack[Condition]) -> Self:
        """Removes the TTL of a key, which must exist."""
        return self._add("persist", key, condition)

    def check(self, key: Key, **condition: Unpack[Condition]) -> Self:
        return self._add("check", key, condition)

    def check_range(self, snapshot: Snapshot) -> Self:
        """Requires that the range still has the keys and versions of the snapshot."""
        for fingerprint in snapshot.fingerprints:
            self._checked_ranges[len(self._ops)] = snapshot._options
            self._ops.append({"op": "check_range", "fingerprint": fingerprint})
        return self

    def delete_range(self, *, all: bool = False, **bounds: Unpack[Bounds]) -> Self:
        """Deletes a range. Only `all=True` deletes the whole namespace."""
        check_options(bounds, Bounds.__annotations__)
        if all and bounds:
            raise ValueError("all=True takes no bounds")
        is_bounded = bounds["prefix"] if "prefix" in bounds else bounds.get("start") or "end" in bounds
        if all is not True and not is_bounded:
            raise ValueError("the prefix is empty, or the range has no bounds: to delete every key, pass all=True")
        op: dict[str, object] = {"op": "delete_range"}
        if all:
            op["all"] = True
        given: Mapping[str, Any] = bounds
        for name, bound in given.items():
            op |= {name: bound} if name == "include_end" else _member(name, bound)
        self._ops.append(op)
        return self

    def in_namespace(self, name: str) -> Self:
        """Moves the last operation to another namespace."""
        self._ops[-1]["ns"] = name
        return self

    def _add(self, op: str, key: Key, condition: Condition, **members: object) -> Self:
        check_options(condition, Condition.__annotations__)
        self._ops.append({"op": op, **_member("key", key), **members, **condition})
        return self

    async def _send(
        self,
        transport: Transport,
        path: str,
        own_key: str | None = None,
        is_urgent: bool = False,
        headers: dict[str, str] | None = None,
    ) -> BatchResults:
        if not self._ops:
            return BatchResults([], [])
        request = post(f"{path}/batch", {"ops": self._ops}, is_urgent)
        request.headers.update(headers or {})
        try:
            if all(op["op"] in _READS for op in self._ops):
                reply = await transport.read(request)
            else:
                reply = await transport.write(request, own_key)
        except ConditionFailed as error:
            self._name_key(error)
            raise
        results = reply.get("results", [None] * len(reply["versions"]))
        return BatchResults(reply["versions"], [entry and read_entry(entry) for entry in results])

    def _name_key(self, error: ConditionFailed) -> None:
        index = error.problem.get("index", 0 if len(self._ops) == 1 else -1)
        if index in self._checked_ranges:
            bounds = self._checked_ranges[index]
            error._name(to_bytes(bounds.get("prefix") or bounds.get("start", b"")), "the range at")
        elif 0 <= index < len(self._ops):
            error._name(read_member(self._ops[index], "key") or b"")


def _member(name: str, value: Value) -> dict[str, object]:
    if isinstance(value, Json):
        return {name: value.text}
    return {name: value} if isinstance(value, str) else {f"{name}_b64": to_base64(value)}


def duration(seconds: float) -> str:
    return f"{math.ceil(seconds * 1000)}ms"
