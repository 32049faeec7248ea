"""How current a read must be. Only the caller's own reads have a level: all others are linearizable."""

from typing import Literal, get_args

Consistency = Literal["linearizable", "lease", "stale"]

_LEVELS = get_args(Consistency)


def with_consistency(target: str, consistency: Consistency) -> str:
    """Adds the level to the target of a request, unless it is the default."""
    if consistency == "linearizable":
        return target
    if consistency not in _LEVELS:
        raise ValueError(f"consistency is {consistency!r}: use one of {', '.join(_LEVELS)}")
    separator = "&" if "?" in target else "?"
    return f"{target}{separator}consistency={consistency}"
