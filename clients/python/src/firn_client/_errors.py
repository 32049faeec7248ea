"""The errors of calls. Invalid arguments raise `ValueError` or `TypeError` instead, and nothing is sent."""

import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal

from ._tuple import unpack
from ._values import Duration, Json

_SHOWN_KEY_BYTES = 200
# How a server before 0.1.6 refuses the requests of locks, appends and pages.
_TOO_OLD = re.compile(r'"(wait|both_ways)" is not a parameter|unknown field `(encoding|if_value)')


class FirnError(Exception):
    """A failed call. Nothing was written, unless this is an `OutcomeUnknown` or a `BulkWriteFailed`.

    `code` is the server's error code, or one of `unreachable`, `no_response`, `http_error`, `client_closed`,
    `forked`, `lock_busy`, `lock_lost` and `bulk_write_failed`. `problem` has all members of the server's reply, such
    as `version` and `index`. After a failed condition, `key` is its key, or the first bound of its range.
    """

    def __init__(self, code: str, detail: str, problem: dict[str, Any] | None = None) -> None:
        super().__init__(code, detail)
        self.code = code
        self.detail = detail
        self.problem = problem or {}
        self.key: bytes | None = None
        # If a gateway has refused the request with 429 or 503: the seconds of its `Retry-After`, or 0.
        self._gateway_delay: float | None = None

    def __str__(self) -> str:
        return f"{self.detail} ({self.code})"

    def _prefix(self, text: str) -> None:
        self.detail = f"{text} {self.detail}"
        self.args = (self.code, self.detail)


class ConditionFailed(FirnError):
    """A condition did not hold."""

    def _name(self, key: bytes, what: str = "the key") -> None:
        self.key = key
        self._prefix(f"{what} {shown(key)}:")


class OutcomeUnknown(FirnError):
    """No attempt of a write got its result. It may have been applied, or may still be."""


@dataclass(frozen=True)
class BulkFailure:
    """A write of a bulk writer that has failed. A delete has no `value`."""

    key: bytes
    op: Literal["put", "delete"]
    error: FirnError
    value: str | bytes | Json | None = field(default=None, repr=False)
    ttl: Duration | None = None


class BulkWriteFailed(FirnError):
    """The writes of a bulk writer in `failures` have failed. The writer goes on with all others."""

    def __init__(self, failures: list[BulkFailure]) -> None:
        first = failures[0]
        detail = f"{len(failures)} of the writes failed, first the {first.op} of {shown(first.key)}: {first.error}"
        super().__init__("bulk_write_failed", detail)
        self.failures = failures

    def __reduce__(self) -> tuple[Any, ...]:
        """Lets it be pickled, as a pool of processes does."""
        return type(self), (self.failures,), vars(self)


def shown(key: bytes) -> str:
    text = key[:_SHOWN_KEY_BYTES].decode(errors="backslashreplace")
    if len(key) <= _SHOWN_KEY_BYTES and not text.isprintable():
        with suppress(ValueError):
            return repr(unpack(key))
    return repr(text)


def error_of(problem: dict[str, Any]) -> FirnError:
    kind = ConditionFailed if problem["code"] == "condition_failed" else FirnError
    error = kind(problem["code"], problem["detail"], problem)
    if error.code in ("unknown_parameter", "invalid_json") and _TOO_OLD.search(error.detail):
        error._prefix("this call needs a server of release 0.1.6 or later:")
    return error


def copy_of(error: FirnError) -> FirnError:
    """Each call needs an exception of its own, since raising one changes its traceback."""
    copy = type(error)(error.code, error.detail, dict(error.problem))
    copy.__cause__ = error.__cause__
    copy._gateway_delay = error._gateway_delay
    return copy


def forked_error(what: str) -> FirnError:
    return FirnError("forked", f"{what} began before this process was forked, and only the parent continues it")


def closed_error() -> FirnError:
    return FirnError("client_closed", "the client was closed")
