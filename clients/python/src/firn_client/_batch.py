"""Atomic batches. The server validates them."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, Self, TypedDict, Unpack

from ._range import Bounds, Snapshot
from ._values import Entry, Json, Key, Value, check_options, to_base64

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

    def put(self, key: Key, value: Value, *, ttl: float | None = None, **condition: Unpack[Condition]) -> Self:
        members = _member("value", value)
        if isinstance(value, Json):
            members["type"] = "json"
        if ttl is not None:
            members["ttl"] = _duration(ttl)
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
        return self._add("expire", key, condition, ttl=_duration(ttl))

    def persist(self, key: Key, **condition: Unpack[Condition]) -> Self:
        """Removes the TTL of a key, which must exist."""
        return self._add("persist", key, condition)

    def check(self, key: Key, **condition: Unpack[Condition]) -> Self:
        return self._add("check", key, condition)

    def check_range(self, snapshot: Snapshot) -> Self:
        """Requires that the range still has the keys and versions of the snapshot."""
        for fingerprint in snapshot.fingerprints:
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

    def _is_read_only(self) -> bool:
        return all(op["op"] in _READS for op in self._ops)


def _member(name: str, value: Value) -> dict[str, object]:
    if isinstance(value, Json):
        return {name: value.text}
    return {name: value} if isinstance(value, str) else {f"{name}_b64": to_base64(value)}


def _duration(seconds: float) -> str:
    return f"{math.ceil(seconds * 1000)}ms"
