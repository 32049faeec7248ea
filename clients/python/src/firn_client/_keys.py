"""Reads and writes single keys. `path` is that of the namespace, and `at` names a snapshot of it.

Small ones may travel in groups. In a lone get and in a large put, the value travels as the body.
"""

import re
from collections.abc import Iterable
from urllib.parse import quote

from ._batch import Condition, duration, key_op, put_op
from ._consistency import Consistency, with_consistency
from ._errors import ConditionFailed, FirnError, OutcomeUnknown
from ._group import Line
from ._http import Request, Response, post
from ._ops import Get, Write, target_of
from ._transport import Transport
from ._values import Duration, Entry, Json, Key, Value, check_options, key_bytes, read_entry, to_base64, value_bytes

# Proxies refuse long URLs.
_LONGEST_KEY_IN_PATH = 1024
_LARGE_VALUE_BYTES = 4096
# The server refuses a larger one.
_LARGEST_VALUE_IN_GROUP = 16 * 1024
# In a batch or a `multi_get`, these errors name their operation.
_ERRORS_OF_A_KEY = {"key_too_large", "permission_denied", "wrong_type"}
_ERRORS_OF_A_PUT = _ERRORS_OF_A_KEY | {"condition_failed", "invalid_argument", "namespace_not_found", "value_too_large"}
_VERSIONS = range(1, 2**64)
_ETAG = re.compile(rb'(?:W/)?"(\d+)"')


async def get(
    transport: Transport,
    path: str,
    key: bytes,
    at: str = "",
    is_follow_up: bool = False,
    consistency: Consistency = "linearizable",
) -> Entry | None:
    if not _fits_in_path(key):
        return (await multi_get(transport, path, [key], at, consistency))[0]
    op = Get(path, key, consistency)
    # A large value would be asked for twice: in a group, and then alone.
    goes_alone = at or is_follow_up or transport.route.last_get_was_large
    try:
        reply: Response | Line = await transport.read(op.alone(at, is_follow_up) if goes_alone else op)
    except FirnError as error:
        if error.code in _ERRORS_OF_A_KEY:
            error.problem.setdefault("index", 0)
        if error.code != "not_found":
            raise
        reply = {}
    if isinstance(reply, Response):
        entry = _entry_of(key, reply) or (await multi_get(transport, path, [key], at, consistency))[0]
    else:
        entry = read_entry(reply["entry"], key) if "entry" in reply else None
    transport.route.last_get_was_large = entry is not None and len(entry.value) > _LARGEST_VALUE_IN_GROUP
    return entry


async def multi_get(
    transport: Transport, path: str, keys: Iterable[bytes], at: str = "", consistency: Consistency = "linearizable"
) -> list[Entry | None]:
    target = f"{path}/mget?at={quote(at)}" if at else f"{path}/mget"
    body = {"keys": [{"b64": to_base64(key)} for key in keys]}
    reply = await transport.read(post(with_consistency(target, consistency), body, is_follow_up=bool(at)))
    return [entry and read_entry(entry) for entry in reply["entries"]]


async def put(
    transport: Transport,
    path: str,
    key: Key,
    value: Value,
    ttl: Duration | None,
    condition: Condition,
    own_key: str | None,
) -> int:
    encoded_key = key_bytes(key)
    body = value_bytes(value)
    if len(body) >= _LARGE_VALUE_BYTES and (request := _large_put(path, encoded_key, value, body, ttl, condition)):
        return await _send_large_put(transport, request, encoded_key, own_key)
    op = put_op(key if isinstance(key, str) else encoded_key, value, ttl, condition)
    return await _write(transport, path, op, encoded_key, len(body), own_key)


async def delete(transport: Transport, path: str, key: Key, condition: Condition, own_key: str | None) -> None:
    await _write(transport, path, key_op("delete", key, condition), key_bytes(key), 0, own_key)


async def _write(
    transport: Transport, path: str, op: dict[str, object], key: bytes, value_size: int, own_key: str | None
) -> int:
    """Applies one put or delete, and returns its version."""
    # A malformed version would fail the JSON of a whole group.
    is_well_formed = "if_version" not in op or _is_version(op["if_version"])
    is_groupable = value_size < _LARGE_VALUE_BYTES and len(key) <= _LONGEST_KEY_IN_PATH and is_well_formed
    write = Write(path, op, len(key) + value_size)
    try:
        reply = await transport.write(write if is_groupable else write.alone(), own_key)
    except ConditionFailed as error:
        error._name(key)
        raise
    version: int | None = reply["versions"][0] if "versions" in reply else reply.get("version")
    return version or 0


def _entry_of(key: bytes, response: Response) -> Entry | None:
    """Returns `None` if a proxy has replaced the tag, or dropped the length that shows the value to be whole."""
    headers = response.headers
    tag = _ETAG.fullmatch(headers.get(b"etag", b""))
    if not tag or not response.is_framed():
        return None
    kind = "json" if headers.get(b"content-type", b"").startswith(b"application/json") else "string"
    return Entry(key, response.take_body(), int(tag[1]), kind, _milliseconds(headers.get(b"kv-expires-at")))


def _large_put(
    path: str, key: bytes, value: Value, body: bytes, ttl: Duration | None, condition: Condition
) -> Request | None:
    """Returns `None` for a put that is left to a batch."""
    if len(condition) > 1 or not _fits_in_path(key):
        return None
    target = target_of(path, key)
    check_options(condition, Condition.__annotations__)
    headers = {"Content-Type": "application/octet-stream"}
    if "if_absent" in condition:
        headers["If-None-Match"] = "*"
    if "if_exists" in condition:
        headers["If-Match"] = "*"
    if "if_version" in condition:
        version = condition["if_version"]
        if not _is_version(version):
            return None
        headers["If-Match"] = f'"{version}"'
    if isinstance(value, Json):
        target += "&type=json"
    if ttl is not None:
        target += f"&ttl={duration(ttl)}"
    return Request("PUT", target, body, headers, is_raw=True)


async def _send_large_put(transport: Transport, request: Request, key: bytes, own_key: str | None) -> int:
    try:
        response = await transport.write(request, own_key)
    except FirnError as error:
        if error.code in _ERRORS_OF_A_PUT:
            error.problem.setdefault("index", 0)
        if isinstance(error, ConditionFailed):
            error._name(key)
        raise
    if b"kv-version" not in response.headers:
        raise OutcomeUnknown("outcome_unknown", "the response has no KV-Version: check the address and any proxy")
    return int(response.headers[b"kv-version"])


def _is_version(version: object) -> bool:
    return type(version) is int and version in _VERSIONS


def _fits_in_path(key: bytes) -> bool:
    return 0 < len(key) <= _LONGEST_KEY_IN_PATH


def _milliseconds(seconds: bytes | None) -> int | None:
    if seconds is None:
        return None
    whole, _, fraction = seconds.partition(b".")
    return int(whole + fraction.ljust(3, b"0"))
