#!/usr/bin/env python3
"""What backups cost: times, bytes and memory, beside etcd and Redis, and what clients notice.

    run.py --firn target/dist/firn --dir SCRATCH [--part size,rivals,latency] [--gib 10]

size     fills a server with --gib of values that do not compress, backs it up to a directory, writes a tenth as much
         again, backs it up once more, and restores it.
rivals   the same with 2 GiB, beside `etcdctl snapshot` and Redis's BGSAVE with a copy of its file.
latency  durable puts at a constant rate. Servers with and without backups take short turns while the others are
         stopped (SIGSTOP), so that all meet the same moods of the disk. With --elsewhere, a directory on another
         device, also with backups that go there.

Needs three times as much space as data. For `rivals` etcd, etcdctl and redis-server must be on the PATH.
"""

import argparse
import atexit
import base64
import json
import os
import random
import shutil
import signal
import socket
import statistics
import subprocess
import tempfile
import threading
import time
import urllib.request

NOISE = os.urandom(32 << 20)
VALUE_BYTES = 16 << 10


def free_port():
    with socket.socket() as s:
        s.bind(("127.0.0.1", 0))
        return s.getsockname()[1]


def connect(port):
    for _ in range(600):
        try:
            return socket.create_connection(("127.0.0.1", port))
        except OSError:
            time.sleep(0.1)
    raise SystemExit("the server did not start")


def value():
    at = random.randrange(len(NOISE) - VALUE_BYTES)
    return NOISE[at:at + VALUE_BYTES]


def fill(port, first, count):
    """Over the protocol of Redis, 64 values at a time."""
    connection = connect(port)
    replies = connection.makefile("rb")
    for begin in range(first, first + count, 64):
        parts = []
        keys = range(begin, min(begin + 64, first + count))
        for key in keys:
            name = b"key%013d" % key
            parts.append(b"*3\r\n$3\r\nSET\r\n$16\r\n%s\r\n$%d\r\n%s\r\n" % (name, VALUE_BYTES, value()))
        connection.sendall(b"".join(parts))
        for _ in keys:
            reply = replies.readline()
            if reply != b"+OK\r\n":
                raise SystemExit(f"SET: {reply}")


def tree_bytes(path):
    if os.path.isfile(path):
        return os.path.getsize(path)
    return sum(os.path.getsize(os.path.join(dir, file)) for dir, _, files in os.walk(path) for file in files)


def peak_mib(pid):
    with open(f"/proc/{pid}/status") as status:
        line = next(line for line in status if line.startswith("VmHWM"))
    return int(line.split()[1]) >> 10


class Watched:
    """A command with its time and the most memory that it had."""

    def __init__(self, *words):
        begin, self.mib = time.monotonic(), 0
        process = subprocess.Popen([str(word) for word in words], stdout=subprocess.DEVNULL)
        while process.poll() is None:
            try:
                self.mib = max(self.mib, peak_mib(process.pid))
            except (OSError, StopIteration):
                pass
            time.sleep(0.02)
        self.seconds = time.monotonic() - begin
        if process.returncode:
            raise SystemExit(f"{words}: exit code {process.returncode}")


class Firn:
    def __init__(self, args, *flags, durability="buffered", name="data"):
        self.firn, self.dir = args.firn, os.path.join(args.dir, name)
        self.http, self.resp = free_port(), free_port()
        self.address = f"127.0.0.1:{self.http}"
        self.process = subprocess.Popen(
            [args.firn, "serve", "--data-dir", self.dir, "--http", self.address, "--resp", f"127.0.0.1:{self.resp}",
             "--durability", durability, "--log-level", "warn", *flags], stdout=subprocess.DEVNULL)
        atexit.register(self.process.kill)
        connect(self.resp).close()

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        self.process.wait()


def row(*cells):
    print("| " + " | ".join(str(cell) for cell in cells) + " |", flush=True)


def measure_size(args, gib, what="FirnDB"):
    count = (gib << 30) // VALUE_BYTES
    server = Firn(args)
    fill(server.resp, 0, count)
    place, target = os.path.join(args.dir, "backups"), os.path.join(args.dir, "restored")
    before = peak_mib(server.process.pid)
    first = Watched(args.firn, "backup", place, "--server", server.address)
    first_bytes = tree_bytes(place)
    fill(server.resp, count, count // 10)
    second = Watched(args.firn, "backup", place, "--server", server.address)
    more = tree_bytes(place) - first_bytes
    after = peak_mib(server.process.pid)
    server.stop()
    shutil.rmtree(server.dir)
    restored = Watched(args.firn, "restore", place, target)
    row(what, f"{first.seconds:.1f} s", f"{first_bytes / 2**30:.2f} GiB", f"{second.seconds:.1f} s",
        f"{more / 2**30:.2f} GiB", f"{restored.seconds:.1f} s",
        f"{max(first.mib, second.mib)} MiB, server +{after - before}; restore {restored.mib}")
    shutil.rmtree(args.dir)


def measure_redis(args, gib):
    os.makedirs(args.dir)
    port = free_port()
    process = subprocess.Popen(["redis-server", "--port", str(port), "--dir", args.dir, "--save", "",
                                "--appendonly", "no"], stdout=subprocess.DEVNULL)
    fill(port, 0, (gib << 30) // VALUE_BYTES)
    connection = connect(port)

    def ask(line):
        connection.sendall(line + b"\r\n")
        return connection.recv(1 << 16)

    def save(to):
        begin = time.monotonic()
        ask(b"BGSAVE")
        while b"rdb_bgsave_in_progress:1" in ask(b"INFO persistence"):
            time.sleep(0.02)
        shutil.copyfile(os.path.join(args.dir, "dump.rdb"), to)
        with open(to, "rb") as copied:
            os.fsync(copied.fileno())
        return time.monotonic() - begin

    first = save(os.path.join(args.dir, "first.rdb"))
    fill(port, (gib << 30) // VALUE_BYTES, (gib << 30) // VALUE_BYTES // 10)
    second = save(os.path.join(args.dir, "second.rdb"))
    sizes = [tree_bytes(os.path.join(args.dir, name)) / 2**30 for name in ("first.rdb", "second.rdb")]
    process.kill()
    process.wait()
    begin = time.monotonic()
    again = subprocess.Popen(["redis-server", "--port", str(port), "--dir", args.dir, "--dbfilename", "second.rdb",
                              "--save", ""], stdout=subprocess.DEVNULL)
    connection = connect(port)
    while ask(b"PING") != b"+PONG\r\n":
        time.sleep(0.02)
    restored = time.monotonic() - begin
    row("Redis", f"{first:.1f} s", f"{sizes[0]:.2f} GiB", f"{second:.1f} s", f"{sizes[1]:.2f} GiB",
        f"{restored:.1f} s", "a second process, with pages that change copied")
    again.kill()
    again.wait()
    shutil.rmtree(args.dir)


def measure_etcd(args, gib):
    os.makedirs(args.dir)
    client, peer = free_port(), free_port()
    urls = [f"http://127.0.0.1:{port}" for port in (client, peer)]
    process = subprocess.Popen(
        ["etcd", "--data-dir", f"{args.dir}/data", "--listen-client-urls", urls[0], "--advertise-client-urls", urls[0],
         "--listen-peer-urls", urls[1], "--initial-advertise-peer-urls", urls[1], "--initial-cluster",
         f"default={urls[1]}", "--quota-backend-bytes", str(8 << 30), "--max-request-bytes", str(8 << 20)],
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    connect(client).close()

    def put(first, count):
        for begin in range(first, first + count, 64):
            puts = [{"requestPut": {"key": base64.b64encode(b"key%013d" % key).decode(),
                                    "value": base64.b64encode(value()).decode()}}
                    for key in range(begin, min(begin + 64, first + count))]
            request = urllib.request.Request(f"{urls[0]}/v3/kv/txn", json.dumps({"success": puts}).encode())
            for attempt in range(50):
                try:
                    urllib.request.urlopen(request, timeout=30).read()
                    break
                except OSError:
                    time.sleep(0.2)

    count = (gib << 30) // VALUE_BYTES
    put(0, count)
    os.environ["ETCDCTL_API"] = "3"
    first = Watched("etcdctl", "--endpoints", urls[0], "--command-timeout", "600s", "snapshot", "save", f"{args.dir}/1")
    put(count, count // 10)
    second = Watched("etcdctl", "--endpoints", urls[0], "--command-timeout", "600s", "snapshot", "save", f"{args.dir}/2")
    sizes = [tree_bytes(f"{args.dir}/{name}") / 2**30 for name in "12"]
    process.terminate()
    process.wait()
    restored = Watched("etcdctl", "snapshot", "restore", f"{args.dir}/2", "--data-dir", f"{args.dir}/restored")
    row("etcd", f"{first.seconds:.1f} s", f"{sizes[0]:.2f} GiB", f"{second.seconds:.1f} s", f"{sizes[1]:.2f} GiB",
        f"{restored.seconds:.1f} s", f"{max(first.mib, second.mib)} MiB; restore {restored.mib}")
    shutil.rmtree(args.dir)


def metrics(server):
    with urllib.request.urlopen(f"http://{server.address}/metrics") as page:
        return page.read().decode()


def latencies(port, seconds, rate):
    """Of durable puts by four connections, from the moment on when each was due, in milliseconds."""
    found, lock = [], threading.Lock()

    def write(begin):
        connection, took = connect(port), []
        request = b"*3\r\n$3\r\nSET\r\n$6\r\n%06d\r\n$100\r\n" + NOISE[:50].hex().encode() + b"\r\n"
        for at in range(int(seconds * rate / 4)):
            due = begin + at * 4 / rate
            time.sleep(max(0, due - time.monotonic()))
            connection.sendall(request % random.randrange(10**6))
            if connection.recv(100) != b"+OK\r\n":
                return
            took.append((time.monotonic() - due) * 1000)
        with lock:
            found.extend(took)

    begin = time.monotonic() + 0.1
    threads = [threading.Thread(target=write, args=(begin + at / rate,)) for at in range(4)]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    if len(found) < 4 * int(seconds * rate / 4):
        raise SystemExit("a put was refused")
    return found


def percentile(values, share):
    return sorted(values)[int(len(values) * share)]


class Contender:
    """A server on a copy of the filled store. It runs only during its turns."""

    def __init__(self, args, what, below=None, rate="0", sends_files=True):
        self.args, self.what, self.below, self.rate, self.sends_files = args, what, below, rate, below and sends_files
        self.turns, self.sent, self.seconds = [], 0, 0
        self.start()

    def start(self):
        own = tempfile.mkdtemp(dir=self.args.dir)
        share = lambda old, new: (os.link if old.endswith((".sst", ".blob")) else shutil.copy)(old, new)
        shutil.copytree(os.path.join(self.args.dir, "data"), own, copy_function=share, dirs_exist_ok=True)
        self.place = tempfile.mkdtemp(dir=self.below or self.args.dir)
        atexit.register(shutil.rmtree, self.place, ignore_errors=True)
        flags = ["--backup-to", self.place, "--backup-rate", self.rate, "--backup-lag", "1s"] if self.below else []
        self.server = Firn(self.args, *flags, durability="sync", name=os.path.basename(own))
        has_begun = lambda: os.path.exists(os.path.join(self.place, "data"))
        while self.below and not (has_begun() if self.sends_files else self.has_base()):
            if "firn_backup_failures_total 0" not in metrics(self.server):
                raise SystemExit(f"the backup to {self.place} fails")
            time.sleep(0.1)
        self.pause()

    def has_base(self):
        return "firn_backup_age_seconds -1" not in metrics(self.server)

    def pause(self):
        self.server.process.send_signal(signal.SIGSTOP)
        # What it has left for the disk is no part of the next one's turn.
        time.sleep(0.1)
        os.sync()

    def take_turn(self):
        before, begin = tree_bytes(self.place), time.monotonic()
        self.server.process.send_signal(signal.SIGCONT)
        took = latencies(self.server.resp, self.args.seconds, self.args.rate)
        if self.sends_files and self.has_base():
            # The backup did not last for the whole turn.
            self.server.stop()
            shutil.rmtree(self.place)
            self.start()
            return
        self.seconds += time.monotonic() - begin
        self.pause()
        self.turns.append(took)
        self.sent += tree_bytes(self.place) - before


def measure_latency(args, gib):
    server = Firn(args)
    fill(server.resp, 0, (gib << 30) // VALUE_BYTES)
    server.stop()
    contenders = [Contender(args, "none"), Contender(args, "changes only, same disk", args.dir, sends_files=False)]
    for where, below in (("another device", args.elsewhere), ("same disk", args.dir)):
        if below:
            contenders.append(Contender(args, f"files at 20 MiB/s, {where}", below, "20MiB"))
            contenders.append(Contender(args, f"files without a limit, {where}", below))
    for _ in range(args.turns):
        for contender in random.sample(contenders, len(contenders)):
            contender.take_turn()
    row("Backup", "Turns", "Sent", "p50", "p99", "p99 of a turn: median [quartiles]")
    for one in contenders:
        one.server.process.kill()
        one.server.process.wait()
        if len(one.turns) < 2:
            row(one.what, "the backups ended too soon: choose fewer --seconds or more --turns")
            continue
        low, median, high = statistics.quantiles(percentile(turn, 0.99) for turn in one.turns)
        row(one.what, len(one.turns), f"{one.sent / one.seconds / 2**20:.1f} MiB/s",
            *(f"{percentile(sum(one.turns, []), share):.2f} ms" for share in (0.5, 0.99)),
            f"{median:.1f} ms [{low:.1f}-{high:.1f}]")
    shutil.rmtree(args.dir)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--firn", required=True)
    parser.add_argument("--dir", required=True, help="a new directory; it is removed at the end")
    parser.add_argument("--part", default="size,rivals,latency")
    parser.add_argument("--gib", type=int, default=10)
    parser.add_argument("--elsewhere", help="an existing directory on another device, with room for 3 GiB")
    parser.add_argument("--turns", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--rate", type=float, default=1000)
    args = parser.parse_args()
    parts = args.part.split(",")
    if os.path.exists(args.dir):
        parser.error(f"{args.dir} exists: name a new directory")
    if "size" in parts or "rivals" in parts:
        row("Store", "First", "Bytes", "10 % more", "Bytes", "Restore", "Memory of the command")
    if "size" in parts:
        measure_size(args, args.gib, f"FirnDB, {args.gib} GiB")
    if "rivals" in parts:
        measure_size(args, 2)
        measure_etcd(args, 2)
        measure_redis(args, 2)
    if "latency" in parts:
        measure_latency(args, 2)


if __name__ == "__main__":
    main()
