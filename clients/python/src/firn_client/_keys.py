"""Reads keys, and writes large values.

One key's value travels as the body, and the key in base64url, since proxies rewrite paths such as `..`. `path` is that
of the namespace, and `at` names a snapshot of it.
"""

import base64
import re
from collections.abc import Iterable
from urllib.parse import quote

from ._batch import Condition, duration
from ._errors import ConditionFailed, FirnError, OutcomeUnknown
from ._http import Request, Response, post
from ._transport import Transport
from ._values import Entry, Json, Key, Value, check_options, read_entry, to_base64, to_bytes

# Proxies refuse long URLs.
_LONGEST_KEY_IN_PATH = 1024
_LARGE_VALUE_BYTES = 4096
# In a batch or a `multi_get`, these errors name their operation.
_ERRORS_OF_A_KEY = {"key_too_large", "permission_denied", "wrong_type"}
_ERRORS_OF_A_PUT = _ERRORS_OF_A_KEY | {"condition_failed", "invalid_argument", "namespace_not_found", "value_too_large"}
_VERSIONS = range(1, 2**64)
_ETAG = re.compile(rb'(?:W/)?"(\d+)"')


async def get(transport: Transport, path: str, key: bytes, at: str = "", is_urgent: bool = False) -> Entry | None:
    if target := _target_of(path, key):
        if at:
            target += f"&at={quote(at)}"
        try:
            response: Response = await transport.read(Request("GET", target, is_raw=True, is_urgent=is_urgent))
        except FirnError as error:
            if error.code == "not_found":
                return None
            if error.code in _ERRORS_OF_A_KEY:
                error.problem.setdefault("index", 0)
            raise
        headers = response.headers
        # A proxy may have replaced the tag, or dropped the length that shows the value to be whole.
        if (tag := _ETAG.fullmatch(headers.get(b"etag", b""))) and response.is_framed():
            kind = "json" if headers.get(b"content-type", b"").startswith(b"application/json") else "string"
            return Entry(key, response.take_body(), int(tag[1]), kind, _milliseconds(headers.get(b"kv-expires-at")))
    return (await multi_get(transport, path, [key], at))[0]


async def multi_get(transport: Transport, path: str, keys: Iterable[Key], at: str = "") -> list[Entry | None]:
    target = f"{path}/mget?at={quote(at)}" if at else f"{path}/mget"
    reply = await transport.read(post(target, {"keys": [{"b64": to_base64(key)} for key in keys]}, is_urgent=bool(at)))
    return [entry and read_entry(entry) for entry in reply["entries"]]


def large_put(path: str, key: Key, value: Value, ttl: float | None, condition: Condition) -> Request | None:
    """Returns `None` for a put that is left to a batch."""
    body = to_bytes(value)
    if len(body) < _LARGE_VALUE_BYTES or len(condition) > 1 or not (target := _target_of(path, to_bytes(key))):
        return None
    check_options(condition, Condition.__annotations__)
    headers = {"Content-Type": "application/octet-stream"}
    if "if_absent" in condition:
        headers["If-None-Match"] = "*"
    if "if_exists" in condition:
        headers["If-Match"] = "*"
    if "if_version" in condition:
        version = condition["if_version"]
        if type(version) is not int or version not in _VERSIONS:
            return None
        headers["If-Match"] = f'"{version}"'
    if isinstance(value, Json):
        target += "&type=json"
    if ttl is not None:
        target += f"&ttl={duration(ttl)}"
    return Request("PUT", target, body, headers, is_raw=True)


async def send_large_put(transport: Transport, request: Request, key: Key, own_key: str | None) -> int:
    try:
        response = await transport.write(request, own_key)
    except FirnError as error:
        if error.code in _ERRORS_OF_A_PUT:
            error.problem.setdefault("index", 0)
        if isinstance(error, ConditionFailed):
            error._name(to_bytes(key))
        raise
    if b"kv-version" not in response.headers:
        raise OutcomeUnknown("outcome_unknown", "the response has no KV-Version: check the address and any proxy")
    return int(response.headers[b"kv-version"])


def _target_of(path: str, key: bytes) -> str | None:
    if not 0 < len(key) <= _LONGEST_KEY_IN_PATH:
        return None
    return f"{path}/keys/{base64.urlsafe_b64encode(key).decode().rstrip('=')}?key_enc=base64url"


def _milliseconds(seconds: bytes | None) -> int | None:
    if seconds is None:
        return None
    whole, _, fraction = seconds.partition(b".")
    return int(whole + fraction.ljust(3, b"0"))
