"""A get, put or delete of one key, in its two forms: as an operation of a group, and as a request of its own.

A call makes only the form that it needs. `path` is that of the namespace. Calls share a group only if they have the
same `group_target`.
"""

import binascii
from urllib.parse import quote, unquote

from ._consistency import Consistency, with_consistency
from ._http import Request, post

_NAMESPACES = "/v1/ns/"
_DEFAULT_PATH = f"{_NAMESPACES}default"
_GROUP_TARGET = "/v1/group"
_TO_BASE64URL = bytes.maketrans(b"+/", b"-_")


class Get:
    __slots__ = ("size", "group_target", "_path", "_key", "_consistency")

    def __init__(self, path: str, key: bytes, consistency: Consistency) -> None:
        self.size = len(key)
        self.group_target = with_consistency(_GROUP_TARGET, consistency)
        self._path = path
        self._key = key
        self._consistency = consistency

    def in_group(self) -> dict[str, object]:
        key = binascii.b2a_base64(self._key, newline=False).decode()
        return _in_namespace(self._path, {"op": "get", "key_b64": key})

    def alone(self, at: str = "", is_follow_up: bool = False) -> Request:
        target = with_consistency(target_of(self._path, self._key), self._consistency)
        if at:
            target += f"&at={quote(at)}"
        return Request("GET", target, is_raw=True, is_follow_up=is_follow_up)


class Write:
    """`json` is its operation in a batch, and `size` the bytes of its key and value."""

    __slots__ = ("size", "_path", "_json")
    group_target = _GROUP_TARGET

    def __init__(self, path: str, json: dict[str, object], size: int) -> None:
        self.size = size
        self._path = path
        self._json = json

    def in_group(self) -> dict[str, object]:
        return _in_namespace(self._path, self._json.copy())

    def alone(self) -> Request:
        return post(f"{self._path}/batch", {"ops": [self._json]})


Op = Get | Write


def path_of(namespace: str) -> str:
    if namespace in ("", ".", ".."):
        raise ValueError(f"a URL cannot name the namespace {namespace!r}")
    return _NAMESPACES + quote(namespace, safe="")


def namespace_of(path: str) -> str:
    return unquote(path.removeprefix(_NAMESPACES))


def target_of(path: str, key: bytes) -> str:
    """The key is in base64url, since proxies rewrite paths such as `..`."""
    encoded = binascii.b2a_base64(key, newline=False).translate(_TO_BASE64URL, delete=b"=")
    return f"{path}/keys/{encoded.decode()}?key_enc=base64url"


def _in_namespace(path: str, json: dict[str, object]) -> dict[str, object]:
    """The URL of a group names no namespace, so that the calls of all namespaces can share it."""
    if path != _DEFAULT_PATH:
        json["ns"] = namespace_of(path)
    return json
