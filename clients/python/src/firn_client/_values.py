"""Keys, values and entries, and their form in JSON."""

import base64
import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any


class Json:
    """A value that is stored as a JSON document."""

    def __init__(self, document: object) -> None:
        self.text = json.dumps(document, allow_nan=False, ensure_ascii=False, separators=(",", ":"))


Key = str | bytes
Value = str | bytes | Json


@dataclass(frozen=True)
class Entry:
    """A key with its value. `type` is `string`, `json`, or in a range also that of a collection, such as `hash`."""

    key: bytes
    value: bytes
    version: int
    type: str = "string"
    expires_at_ms: int | None = None

    def text(self) -> str:
        return self.value.decode()

    def json(self) -> Any:
        return json.loads(self.value)


def to_bytes(value: Value) -> bytes:
    if isinstance(value, Json):
        return value.text.encode()
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes):
        return value
    raise TypeError(f"expected str, bytes or Json, not {type(value).__name__}")


def to_base64(value: Value) -> str:
    return base64.b64encode(to_bytes(value)).decode()


def read_member(body: dict[str, Any], name: str) -> bytes | None:
    """Decodes the member `name` or `name_b64`."""
    if f"{name}_b64" in body:
        return base64.b64decode(body[f"{name}_b64"])
    return to_bytes(body[name]) if name in body else None


def read_type(body: dict[str, Any]) -> str:
    name: str = body.get("type", "string")
    return "json" if name == "ReJSON-RL" else name


def read_entry(body: dict[str, Any]) -> Entry:
    return Entry(
        key=read_member(body, "key") or b"",
        value=read_member(body, "value") or b"",
        version=body.get("version") or 0,
        type=read_type(body),
        expires_at_ms=body.get("expires_at_ms"),
    )


def check_options(options: Mapping[str, object], allowed: Collection[str]) -> None:
    """A misspelt or missing condition or bound must not turn into none."""
    for name, value in options.items():
        if name not in allowed:
            raise TypeError(f"unknown option {name}: use {', '.join(allowed)}")
        if value is None:
            raise TypeError(f"{name} is None: pass a value, or leave it out")
        if name in ("if_absent", "if_exists") and value is not True:
            raise TypeError(f"{name} is {value!r}: pass True, or leave it out")
        if name in ("prefix", "start", "end") and not isinstance(value, str | bytes):
            raise TypeError(f"{name} must be str or bytes, not {type(value).__name__}")
