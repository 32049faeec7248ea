"""Atomic batches. The server validates them."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, Self, TypedDict, Unpack

from ._bounds import Bounds, resolve
from ._errors import ConditionFailed
from ._http import post
from ._range import Snapshot
from ._transport import Transport
from ._values import (
    Duration,
    Entry,
    Json,
    Key,
    Value,
    check_options,
    key_bytes,
    read_entry,
    read_member,
    to_base64,
    to_seconds,
    value_bytes,
)

_READS = {"get", "check", "check_range"}


class Condition(TypedDict, total=False):
    """At most one of these. It is evaluated against the state before the batch."""

    if_absent: Literal[True]
    if_exists: Literal[True]
    if_version: int


@dataclass(frozen=True)
class BatchResults:
    """For each operation: the new version if it writes, and an entry if it increments, appends or finds a key."""

    versions: list[int | None]
    results: list[Entry | None]


class Batch:
    """Operations that are applied together or not at all. A `ttl` is in seconds, or a `timedelta`."""

    def __init__(self) -> None:
        self._ops: list[dict[str, object]] = []
        self._checked_ranges: dict[int, Bounds] = {}

    def put(self, key: Key, value: Value, *, ttl: Duration | None = None, **condition: Unpack[Condition]) -> Self:
        self._ops.append(put_op(key, value, ttl, condition))
        return self

    def delete(self, key: Key, **condition: Unpack[Condition]) -> Self:
        return self._add("delete", key, condition)

    def get(self, key: Key, **condition: Unpack[Condition]) -> Self:
        """Reads a key, after the earlier operations of the batch."""
        return self._add("get", key, condition)

    def increment(self, key: Key, by: int = 1, **condition: Unpack[Condition]) -> Self:
        """Adds to a decimal 64-bit integer, and keeps its TTL. A missing key counts as 0."""
        return self._add("increment", key, condition, by=str(by))

    def append(self, counter: Key, prefix: Key, value: Value, *, ttl: Duration | None = None) -> Self:
        """Increments `counter`, and writes the key of `prefix` and that number. So numbers follow the order of commits.

        The number is a further element of a tuple, and otherwise twenty digits. The result has the new key, and the
        number as its value.
        """
        op = put_op(counter, value, ttl, {})
        op["op"] = "append"
        op["encoding"] = "tuple" if isinstance(prefix, tuple) else "decimal"
        _set_key(op, "prefix", prefix)
        self._ops.append(op)
        return self

    def expire(self, key: Key, ttl: Duration, **condition: Unpack[Condition]) -> Self:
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
        bounds = resolve(bounds, Bounds.__annotations__)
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
            if name == "include_end":
                op[name] = bound
            else:
                _set_key(op, name, bound)
        self._ops.append(op)
        return self

    def in_namespace(self, name: str) -> Self:
        """Moves the last operation to another namespace."""
        self._ops[-1]["ns"] = name
        return self

    def _check_value(self, key: Key, value: bytes) -> Self:
        return self._add("check", key, {}, if_value_b64=to_base64(value))

    def _add(self, op: str, key: Key, condition: Condition, **members: object) -> Self:
        self._ops.append(key_op(op, key, condition) | members)
        return self

    async def _send(
        self,
        transport: Transport,
        path: str,
        own_key: str | None = None,
        is_follow_up: bool = False,
        headers: dict[str, str] | None = None,
    ) -> BatchResults:
        if not self._ops:
            return BatchResults([], [])
        request = post(f"{path}/batch", {"ops": self._ops}, is_follow_up)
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
            error._name(key_bytes(bounds.get("prefix") or bounds.get("start", b"")), "the range at")
        elif 0 <= index < len(self._ops):
            error._name(read_member(self._ops[index], "key") or b"")


def key_op(name: str, key: Key, condition: Condition) -> dict[str, object]:
    """The JSON of an operation on one key, for a batch or a group."""
    op: dict[str, object] = {"op": name}
    _set_key(op, "key", key)
    if condition:
        check_options(condition, Condition.__annotations__)
        op.update(condition)
    return op


def put_op(key: Key, value: Value, ttl: Duration | None, condition: Condition) -> dict[str, object]:
    op = key_op("put", key, condition)
    if isinstance(value, str):
        op["value"] = value
    elif isinstance(value, Json):
        op["value"] = value.text
        op["type"] = "json"
    else:
        op["value_b64"] = to_base64(value_bytes(value))
    if ttl is not None:
        op["ttl"] = duration(ttl)
    return op


def _set_key(op: dict[str, object], name: str, key: Key) -> None:
    if isinstance(key, str):
        op[name] = key
    else:
        op[f"{name}_b64"] = to_base64(key_bytes(key))


def duration(ttl: Duration) -> str:
    return f"{math.ceil(to_seconds(ttl) * 1000)}ms"
