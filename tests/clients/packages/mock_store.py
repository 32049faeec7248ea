"""A server whose replies a test writes by hand, so that it can hold, cut or refuse any request."""

import asyncio
import base64
import json
import queue
import threading
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

WAIT_SECONDS = 60


def problem(code):
    return {"code": code, "detail": "scripted"}


class Received:
    """A request. Its connection stays open until the test ends it, or the client does."""

    def __init__(self, handler, body):
        self.path = handler.path
        self.headers = handler.headers
        url = urlsplit(self.path)
        self.is_group = url.path == "/v1/group"
        self.group_id = dict(parse_qsl(url.query)).get("group_id")
        self.ops = json.loads(body).get("ops", []) if handler.command == "POST" else []
        self.keys = [op.get("key") or base64.b64decode(op.get("key_b64", "")).decode() for op in self.ops]
        self.client_has_closed = threading.Event()
        # Whether the reply to a group asks for IDs.
        self.welcomes_ids = False
        self._handler = handler
        self._has_head = False

    def reply(self, body, status=HTTPStatus.OK):
        text = json.dumps(body).encode()
        self._write(b'HTTP/1.1 %d Mock\r\netag: "1"\r\ncontent-length: %d\r\n\r\n%s' % (status, len(text), text))

    def refuse(self, code):
        self.reply(problem(code), HTTPStatus.BAD_REQUEST)

    def refuse_as_gateway(self, status, retry_after):
        self._write(b"HTTP/1.1 %d Gateway\r\nretry-after: %d\r\ncontent-length: 0\r\n\r\n" % (status, retry_after))

    def succeed(self):
        """Answers any kind of request. A write in a group gets its index as its version."""
        if self.is_group:
            self.send_lines(*({"index": index, "version": index} for index in range(len(self.ops))))
            self.end()
        else:
            self.reply({"count": 0, "versions": [1] * len(self.ops)})

    def send_lines(self, *lines):
        self.send_chunk(b"".join(json.dumps(line).encode() + b"\n" for line in lines))

    def send_chunk(self, chunk):
        if not self._has_head:
            self._has_head = True
            welcome = b"kv-group-ids: welcome\r\n" if self.welcomes_ids else b""
            self._write(b"HTTP/1.1 200 OK\r\n%btransfer-encoding: chunked\r\n\r\n" % welcome)
        self._write(b"%x\r\n%s\r\n" % (len(chunk), chunk))

    def end(self):
        self.send_chunk(b"")

    def cut(self):
        self._handler.server.shutdown_request(self._handler.connection)

    def _write(self, data):
        with suppress(OSError):
            self._handler.connection.sendall(data)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    last = None

    def handle(self):
        with suppress(OSError):
            super().handle()
        if self.last:
            self.last.client_has_closed.set()

    def do_GET(self):
        if self.path == "/livez":
            # This confirms each request, so the client waits for as long as a test holds one.
            numbers = ",".join(self.server.call_numbers)
            self.wfile.write(f"HTTP/1.1 204 OK\r\nkv-node: mock\r\nkv-calls: {numbers}\r\n\r\n".encode())
            return
        self.server.call_numbers.append(self.headers["kv-call"].rpartition("-")[2])
        self.last = Received(self, self.rfile.read(int(self.headers.get("content-length", 0))))
        self.server.requests.put(self.last)

    do_POST = do_GET
    do_PUT = do_GET


class MockStore(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.requests = queue.Queue()
        self.call_numbers = []
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def __exit__(self, *exception):
        self.shutdown()
        self.server_close()

    def next_blocking(self):
        return self.requests.get(timeout=WAIT_SECONDS)

    async def next(self):
        return await asyncio.to_thread(self.next_blocking)
