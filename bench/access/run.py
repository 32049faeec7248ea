#!/usr/bin/env python3
"""What access control costs: instructions and processor time of the server for each request, without users and with one.

    run.py --firn target/dist/firn --dir SCRATCH [--cells get1,set16,http-get,...] [--requests 8000]

Each cell starts the server under callgrind twice, sends it so many requests by one connection (eight times as many in a
pipeline) and three times as many,
and takes the difference: starting, logging in and stopping are no part of it. Processor time is that of a server by
itself, during ten times as many requests: the median of five runs, in turn. With a user the RESP connection logs in
first, and every HTTP request has a token; without users the same requests are sent, and the server looks at no token.
Values have 100 bytes, writes are buffered.

Cells: get1, set1, get16, set16 (RESP, the number is the pipeline), http-get, http-put.
"""

import argparse
import os
import re
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import time

CELLS = "get1,set1,get16,set16,http-get,http-put"
VALUE = b"v" * 100


def free_port():
    with socket.socket() as s:
        s.bind(("127.0.0.1", 0))
        return s.getsockname()[1]


def connect(port):
    for _ in range(1200):
        try:
            return socket.create_connection(("127.0.0.1", port))
        except OSError:
            time.sleep(0.1)
    sys.exit("the server did not start")


def command(*words):
    parts = [b"*%d\r\n" % len(words)]
    parts += [b"$%d\r\n%s\r\n" % (len(word), word) for word in words]
    return b"".join(parts)


def read_exactly(connection, count):
    while count:
        received = connection.recv(min(count, 1 << 16))
        if not received:
            sys.exit("the server closed the connection")
        count -= len(received)


def read_http(connection):
    text = b""
    while b"\r\n\r\n" not in text:
        text += connection.recv(1 << 16)
    head, body = text.split(b"\r\n\r\n", 1)
    if not head.startswith(b"HTTP/1.1 2"):
        sys.exit(text.decode())
    length = re.search(rb"content-length: (\d+)", head, re.IGNORECASE)
    read_exactly(connection, int(length[1]) - len(body) if length else 0)


class Server:
    def __init__(self, args, user, counts):
        self.dir = os.path.join(args.dir, "data")
        self.out = os.path.join(args.dir, "callgrind.out")
        shutil.rmtree(args.dir, ignore_errors=True)
        os.makedirs(args.dir)
        self.http, self.resp = free_port(), free_port()
        self.firn, self.secret, self.token = args.firn, None, "firn_" + 43 * "x"
        serve = [args.firn, "serve", "--data-dir", self.dir, "--http", f"127.0.0.1:{self.http}",
                 "--resp", f"127.0.0.1:{self.resp}", "--durability", "buffered", "--log-level", "error"]
        if user:
            serve.append("--access-control")
            first = subprocess.Popen(serve, stdout=subprocess.DEVNULL)
            connect(self.http).close()
            self.secret = os.path.join(args.dir, "password")
            with open(self.secret, "w") as f:
                f.write("a long password\n")
            admin = ["--server", f"127.0.0.1:{self.http}", "--user", "admin",
                     "--password-file", os.path.join(self.dir, "admin-secret")]
            self.run("user", "set", "ada", "--new-password-file", self.secret,
                     "--grant", "read", "--grant", "write", *admin)
            self.token = self.run("user", "token", "ada", "bench", *admin).split()[-1]
            first.send_signal(signal.SIGTERM)
            first.wait()
        valgrind = ["valgrind", "--tool=callgrind", f"--callgrind-out-file={self.out}"] if counts else []
        self.process = subprocess.Popen(valgrind + serve, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def run(self, *words):
        return subprocess.run([self.firn, *words], check=True, capture_output=True, text=True).stdout

    def load(self, cell, requests):
        if cell.startswith("http"):
            connection = connect(self.http)
            head = f"/v1/keys/key HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {self.token}\r\n"
            put = f"PUT {head}Content-Length: {len(VALUE)}\r\n\r\n".encode() + VALUE
            get = f"GET {head}\r\n".encode()
            connection.sendall(put)
            read_http(connection)
            for _ in range(requests):
                connection.sendall(put if cell == "http-put" else get)
                read_http(connection)
            return
        connection = connect(self.resp)
        if self.secret:
            connection.sendall(command(b"AUTH", b"ada", b"a long password"))
            read_exactly(connection, len(b"+OK\r\n"))
        connection.sendall(command(b"SET", b"key", VALUE))
        read_exactly(connection, len(b"+OK\r\n"))
        kind, pipeline = re.fullmatch(r"([a-z]+)(\d+)", cell).groups()
        one, reply = {"get": (command(b"GET", b"key"), len(b"$100\r\n") + len(VALUE) + 2),
                      "set": (command(b"SET", b"key", VALUE), len(b"+OK\r\n"))}[kind]
        for _ in range(requests // int(pipeline)):
            connection.sendall(one * int(pipeline))
            read_exactly(connection, reply * int(pipeline))

    def seconds(self):
        """Processor time so far, exact to a nanosecond."""
        tasks = f"/proc/{self.process.pid}/task"
        return sum(int(open(f"{tasks}/{task}/schedstat").read().split()[0]) for task in os.listdir(tasks)) / 1e9

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        self.process.wait()

    def counted(self):
        self.stop()
        with open(self.out) as f:
            return int(re.search(r"^(?:totals|summary): (\d+)", f.read(), re.MULTILINE)[1])


def instructions(args, cell, user):
    few = args.requests * (8 if cell.endswith("16") else 1)
    totals = []
    for requests in (few, 3 * few):
        server = Server(args, user, True)
        server.load(cell, requests)
        totals.append(server.counted())
    return (totals[1] - totals[0]) / (2 * few)


def microseconds(args, cell, user):
    server = Server(args, user, False)
    server.load(cell, args.requests)
    before = server.seconds()
    server.load(cell, 10 * args.requests)
    after = server.seconds()
    server.stop()
    return (after - before) * 1e6 / (10 * args.requests)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--firn", default="target/dist/firn")
    parser.add_argument("--dir", required=True, help="is emptied")
    parser.add_argument("--cells", default=CELLS)
    parser.add_argument("--requests", type=int, default=8000)
    args = parser.parse_args()
    print("| Request | instructions without users | with one | | processor time without users | with one |")
    print("|---|---|---|---|---|---|")
    for cell in args.cells.split(","):
        plain, known = (instructions(args, cell, user) for user in (False, True))
        times = [[microseconds(args, cell, user) for user in (False, True)] for _ in range(5)]
        alone, asked = (statistics.median(column) for column in zip(*times))
        print(f"| {cell} | {plain:.0f} | {known:.0f} | {100 * (known / plain - 1):+.1f} % | {alone:.1f} µs | "
              f"{asked:.1f} µs |", flush=True)


main()
