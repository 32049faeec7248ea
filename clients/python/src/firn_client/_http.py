"""An HTTP/1.1 connection, with one request at a time. llhttp parses the responses."""

import json
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

import httptools

from ._errors import FirnError, error_of
from ._settings import Address
from ._streams import Stream
from ._version import VERSION

_USER_AGENT = f"User-Agent: firn-client-python/{VERSION}\r\n"
_SUCCESSFUL = range(200, 300)
# A body up to this size shares a packet with its headers. A larger one is not copied.
_JOINED_BYTES = 32 * 1024
_encode_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode
# `json.loads` would first guess the encoding.
_decode_json = json.JSONDecoder().decode


@dataclass(slots=True)
class Request:
    method: str
    target: str
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    # The result is the `Response`, and not its JSON.
    is_raw: bool = False
    # It continues a snapshot or a transaction, and so does not queue behind the calls that wait to begin.
    is_follow_up: bool = False
    opens_snapshot: bool = False


def post(target: str, body: object, is_follow_up: bool = False) -> Request:
    headers = {"Content-Type": "application/json"}
    return Request("POST", target, _encode_json(body).encode(), headers, is_follow_up=is_follow_up)


def no_response(address: Address, cause: Exception) -> FirnError:
    error = FirnError("no_response", f"no valid response from {address}: {cause!r}")
    error.__cause__ = cause
    return error


@dataclass(slots=True)
class Response:
    """The status is 0 until all headers have arrived. Their names are in lower case."""

    status: int = 0
    headers: dict[bytes, bytes] = field(default_factory=dict)
    pieces: list[bytes] = field(default_factory=list)
    is_complete: bool = False

    def is_framed(self) -> bool:
        """Otherwise the body ends with its connection."""
        return b"content-length" in self.headers or b"transfer-encoding" in self.headers

    def take_body(self) -> bytes:
        body = b"".join(self.pieces)
        self.pieces.clear()
        return body


class Timer:
    """Limits each wait for the server to `step` seconds."""

    def __init__(self, step: float) -> None:
        self.step = step

    def on_bytes(self) -> None:
        """Some bytes were sent or received."""

    def on_timeout(self) -> None:
        """Returns if the wait is to go on."""
        raise TimeoutError("timed out")


class Connection:
    """Its methods raise `no_response` if the network fails. It must then be closed."""

    def __init__(self, address: Address, stream: Stream) -> None:
        self.stream = stream
        self.response = Response()
        self.is_reusable = False
        self.idle_since = 0.0
        self._address = address
        self._parser = httptools.HttpResponseParser(self)
        self._has_sent_all = False

    async def request(self, request: Request, more_headers: dict[str, str], timer: Timer) -> Response:
        """Returns when the headers of the response have arrived."""
        self.response = Response()
        self.is_reusable = False
        head = f"{request.method} {request.target} HTTP/1.1\r\nHost: {self._address.authority}\r\n{_USER_AGENT}"
        for name, value in (more_headers | request.headers).items():
            head += f"{name}: {value}\r\n"
        if request.method != "GET":
            head += f"Content-Length: {len(request.body)}\r\n"
        start = f"{head}\r\n".encode()
        parts = [start + request.body] if len(request.body) <= _JOINED_BYTES else [start, request.body]
        try:
            await self._send(parts, timer)
            self._has_sent_all = True
        except TimeoutError as error:
            raise self._failure(error) from error
        except OSError:
            # The server may have refused the request without reading all of it.
            self._has_sent_all = False
        while not self.response.status:
            await self.receive(timer)
        return self.response

    async def receive(self, timer: Timer) -> None:
        """Waits for more of the response."""
        try:
            while (data := await self.stream.receive(timer.step)) is None:
                timer.on_timeout()
            timer.on_bytes()
            if data:
                self._parser.feed_data(data)
            elif self.response.status and not self.response.is_framed():
                self.response.is_complete = True
            else:
                raise ConnectionError("the connection was closed")
        except (OSError, httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.is_reusable = False
            raise self._failure(error) from error

    async def finish(self, timer: Timer) -> None:
        """Waits for the whole response, and raises the error that it reports."""
        while not self.response.is_complete:
            await self.receive(timer)
        status = self.response.status
        if status in _SUCCESSFUL:
            return
        with suppress(ValueError, LookupError, TypeError):
            error = error_of(json.loads(self.response.take_body()))
            # A gateway's 429 may look like a problem of the store, but has another code.
            if status != HTTPStatus.TOO_MANY_REQUESTS or error.code == "rate_limited":
                raise error
        raise self._error_of_proxy()

    def _error_of_proxy(self) -> FirnError:
        status = self.response.status
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            code = "rate_limited"
        elif status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            # It may have forwarded the request before it failed.
            code = "no_response"
        else:
            code = "http_error"
        error = FirnError(code, f"{self._address} responded with the status {status}")
        if status in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE):
            seconds = self.response.headers.get(b"retry-after", b"").strip()
            error._gateway_delay = float(seconds) if seconds.isdigit() else 0.0
        return error

    def parse(self, text: bytes | bytearray) -> Any:
        try:
            return _decode_json(text.decode()) if text else None
        except ValueError as error:
            raise self._failure(error) from error

    async def _send(self, parts: list[bytes], timer: Timer) -> None:
        for part in parts:
            rest = memoryview(part)
            while rest:
                if sent := await self.stream.send(rest, timer.step):
                    rest = rest[sent:]
                    timer.on_bytes()
                else:
                    timer.on_timeout()

    def _failure(self, error: Exception) -> FirnError:
        return no_response(self._address, error)

    # The parser calls the following methods.

    def on_message_begin(self) -> None:
        if self.response.status:
            raise ValueError("two responses to one request")
        self.response.headers.clear()

    def on_header(self, name: bytes, value: bytes) -> None:
        self.response.headers[name.lower()] = value

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        if status >= _SUCCESSFUL.start:
            self.response.status = status

    def on_body(self, piece: bytes) -> None:
        self.response.pieces.append(piece)

    def on_message_complete(self) -> None:
        if self.response.status:
            self.response.is_complete = True
            self.is_reusable = self._has_sent_all and self._parser.should_keep_alive()
