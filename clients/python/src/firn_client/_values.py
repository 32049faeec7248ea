"""Keys, values, durations and entries, and their form in JSON."""

import binascii
import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, fields
from datetime import timedelta
from typing import Any

from ._tuple import pack, unpack


class Json:
    """A value that is stored as a JSON document."""

    def __init__(self, document: object) -> None:
        self.text = json.dumps(document, allow_nan=False, ensure_ascii=False, separators=(",", ":"))


Key = str | bytes | bytearray | memoryview | tuple[object, ...]
Value = str | bytes | bytearray | memoryview | Json
# A number is in seconds.
Duration = float | timedelta

_KEY_TYPES = (str, bytes, bytearray, memoryview, tuple, Json)
_REDIS_JSON_TYPE = "ReJSON-RL"
_set_field = object.__setattr__


class _Draft:
    """An entry that is not frozen yet. Filling one and changing its class is several times faster than `Entry(...)`."""

    __slots__ = ("key", "value", "version", "type", "expires_at_ms", "__weakref__")


@dataclass(frozen=True, init=False)
class Entry(_Draft):
    """A key with its value. `type` is `string`, `json`, or in a range also that of a collection, such as `hash`."""

    __slots__ = ()

    key: bytes
    value: bytes
    version: int
    type: str
    expires_at_ms: int | None

    def __init__(
        self, key: bytes, value: bytes, version: int, type: str = "string", expires_at_ms: int | None = None
    ) -> None:
        _set_field(self, "key", key)
        _set_field(self, "value", value)
        _set_field(self, "version", version)
        _set_field(self, "type", type)
        _set_field(self, "expires_at_ms", expires_at_ms)

    @property
    def __dict__(self) -> dict[str, Any]:  # type: ignore[override]
        """The fields, for `vars`."""
        return {field.name: getattr(self, field.name) for field in fields(self)}

    def __getstate__(self) -> dict[str, Any]:
        return vars(self)

    def __setstate__(self, state: dict[str, Any]) -> None:
        for name, value in state.items():
            _set_field(self, name, value)

    def key_tuple(self) -> tuple[Any, ...]:
        """Decodes a key that was written as a tuple. Raises `ValueError` if its bytes are not one."""
        return unpack(self.key)

    def text(self) -> str:
        return self.value.decode()

    def json(self) -> Any:
        return json.loads(self.value)


def key_bytes(key: Key) -> bytes:
    if isinstance(key, str):
        return key.encode()
    if isinstance(key, bytes):
        return key
    if isinstance(key, tuple):
        return pack(key)
    if isinstance(key, bytearray | memoryview | Json):
        return value_bytes(key)
    raise TypeError(f"a key must be str, bytes or a tuple, not {type(key).__name__}: {_advice_for_key(key)}")


def listed_keys(keys: Iterable[Key]) -> list[bytes]:
    """The argument of `multi_get`. One key is iterable too, and must not pass for several."""
    if isinstance(keys, str | bytes | bytearray | memoryview):
        raise TypeError("multi_get takes a list of keys: for one key, use get")
    if isinstance(keys, tuple) and not all(isinstance(key, _KEY_TYPES) for key in keys):
        raise TypeError("multi_get takes a list of keys: for one tuple key, write [key], or use get")
    return [key_bytes(key) for key in keys]


def value_bytes(value: Value) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, Json):
        return value.text.encode()
    if isinstance(value, bytearray | memoryview):
        return bytes(value)
    raise TypeError(f"a value must be str, bytes or Json, not {type(value).__name__}: {_advice_for_value(value)}")


def frozen_key(key: Key) -> str | bytes:
    """A key that the caller can no longer change. Text stays text, which is cheaper in JSON."""
    return key if isinstance(key, str) else key_bytes(key)


def frozen_value(value: Value) -> str | bytes | Json:
    """A value that the caller can no longer change."""
    return value if isinstance(value, (bytes, str, Json)) else value_bytes(value)


def _advice_for_key(key: object) -> str:
    if isinstance(key, list):
        return "write tuple(key)"
    if isinstance(key, int | float):
        return 'write a tuple such as ("order", n), which sorts by number, or str(n)'
    return 'write a tuple such as ("order", 9), or str(key)'


def _advice_for_value(value: object) -> str:
    if isinstance(value, int | float) and not isinstance(value, bool):
        return "write str(n), or Json(n) for a document"
    if value is None:
        return 'write "" or Json(None), or delete the key'
    return "write Json(value) for a document, or encode it as bytes"


def to_seconds(duration: Duration) -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not hasattr(duration, "__float__"):
        raise TypeError(f"a duration must be a number of seconds or a timedelta, not {type(duration).__name__}")
    return duration


def to_base64(data: bytes) -> str:
    return binascii.b2a_base64(data, newline=False).decode()


def read_member(body: dict[str, Any], name: str) -> bytes | None:
    """Decodes the member `name` or `name_b64`."""
    if name in body:
        return str.encode(body[name])
    encoded = body.get(f"{name}_b64")
    return None if encoded is None else binascii.a2b_base64(encoded)


def read_type(body: dict[str, Any]) -> str:
    name: str = body.get("type", "string")
    return "json" if name == _REDIS_JSON_TYPE else name


def read_entry(body: dict[str, Any], known_key: bytes = b"") -> Entry:
    """A range spends most of its time here, so this calls no function of Python for an ordinary entry."""
    draft: Any = _Draft()
    if "key" in body:
        draft.key = body["key"].encode()
    else:
        draft.key = known_key or binascii.a2b_base64(body.get("key_b64", ""))
    if "value" in body:
        draft.value = body["value"].encode()
    else:
        draft.value = binascii.a2b_base64(body.get("value_b64", ""))
    draft.version = body.get("version") or 0
    draft.type = read_type(body) if "type" in body else "string"
    draft.expires_at_ms = body.get("expires_at_ms")
    draft.__class__ = Entry
    entry: Entry = draft
    return entry


def check_options(options: Mapping[str, object], allowed: Collection[str]) -> None:
    """A misspelt or missing condition or bound must not turn into none."""
    for name, value in options.items():
        if name not in allowed:
            raise TypeError(f"unknown option {name}: use {', '.join(allowed)}")
        if value is None:
            raise TypeError(f"{name} is None: pass a value, or leave it out")
        if name in ("if_absent", "if_exists") and value is not True:
            raise TypeError(f"{name} is {value!r}: pass True, or leave it out")
