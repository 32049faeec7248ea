"""The errors of calls. Invalid arguments raise `ValueError` or `TypeError` instead, and nothing is sent."""

from typing import Any

_SHOWN_KEY_BYTES = 200


class FirnError(Exception):
    """A failed call. Nothing was written, unless this is an `OutcomeUnknown`.

    `code` is the server's error code, or one of `unreachable`, `no_response`, `http_error`, `client_closed`,
    `forked`, `lock_busy` and `lock_lost`. `problem` has all members of the server's reply, such as `version` and
    `index`. After a failed condition, `key` is its key, or the first bound of its range.
    """

    def __init__(self, code: str, detail: str, problem: dict[str, Any] | None = None) -> None:
        super().__init__(code, detail)
        self.code = code
        self.detail = detail
        self.problem = problem or {}
        self.key: bytes | None = None

    def __str__(self) -> str:
        return f"{self.detail} ({self.code})"


class ConditionFailed(FirnError):
    """A condition did not hold."""

    def _name(self, key: bytes, what: str = "the key") -> None:
        self.key = key
        self._prefix(f"{what} {key[:_SHOWN_KEY_BYTES].decode(errors='backslashreplace')!r}:")

    def _prefix(self, text: str) -> None:
        self.detail = f"{text} {self.detail}"
        self.args = (self.code, self.detail)


class OutcomeUnknown(FirnError):
    """No attempt of a write got its result. It may have been applied, or may still be."""


def error_of(problem: dict[str, Any]) -> FirnError:
    kind = ConditionFailed if problem["code"] == "condition_failed" else FirnError
    return kind(problem["code"], problem["detail"], problem)


def closed_error() -> FirnError:
    return FirnError("client_closed", "the client was closed")
