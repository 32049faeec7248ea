"""The bounds of a range or a watch."""

from collections.abc import Mapping
from typing import TypedDict
from urllib.parse import quote, urlencode

from ._values import Key, to_bytes

# A URL has up to 64 KiB, and needs room for the address, the namespace and a token.
_LONGEST_QUERY = 60_000


class Bounds(TypedDict, total=False):
    """The keys that satisfy all of these. `start` is inclusive, and `end` is exclusive without `include_end`."""

    prefix: Key
    start: Key
    end: Key
    include_end: bool


def contains(bounds: Bounds, key: bytes) -> bool:
    if not key.startswith(to_bytes(bounds.get("prefix", b""))) or key < to_bytes(bounds.get("start", b"")):
        return False
    if "end" not in bounds:
        return True
    end = to_bytes(bounds["end"])
    return key <= end if bounds.get("include_end") else key < end


def query_of(parameters: Mapping[str, object]) -> str:
    given = {name: "true" if value is True else value for name, value in parameters.items() if value is not False}
    query = urlencode(given, quote_via=quote)
    if len(query) > _LONGEST_QUERY:
        raise ValueError(f"the bounds take {len(query)} bytes in a URL, of at most {_LONGEST_QUERY}: use shorter ones")
    return query
