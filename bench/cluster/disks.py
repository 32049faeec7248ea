#!/usr/bin/env python3
"""Three firn nodes or three etcd members, on disks that are throttled.

    disks.py --firn target/dist/firn [--etcd etcd] --dir SCRATCH [ROW...]

stop      The leader's disk drops to 8 KiB/s for 30 s, while clients write 3 MiB/s through a follower.
slow      The same at 1 MiB/s.
overload  All disks have 20 MiB/s, and 16 clients write through the leader as fast as they can for 45 s. Another
          reads one key.
restart   All nodes are killed under that load, and start again on cold disks of 20 MiB/s.

Each write is an atomic batch of 32 values of 1,000 bytes, sent as JSON over HTTP. The store has 100,000 keys before
a row begins. Both systems time out elections after 400 to 800 ms. Each node has its own file system on a loop device,
and its own cgroup, so this needs Linux and root.
"""

import argparse
import base64
import contextlib
import http.client
import json
import os
import random
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

MIB = 1 << 20
KEYS = 100_000
BATCH_KEYS = 32
VALUE_BYTES = 1_000
BATCH_MIB = BATCH_KEYS * VALUE_BYTES / MIB
LIMITED_DISK = 20 * MIB
FAULT_SECONDS = 30
OVERLOAD_SECONDS = 45
# The rate of the first seconds is that of empty memtables.
WARM_UP_SECONDS = 10
CLIENT_TIMEOUT = 5
START_TIMEOUT = 120
CGROUPS = Path("/sys/fs/cgroup")
VALUES = [base64.b64encode(random.randbytes(VALUE_BYTES)).decode() for _ in range(20_000)]

Request = tuple[str, str, str | None]


def encoded_key(number: int) -> str:
    return base64.b64encode(b"key%09d" % number).decode()


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def send(connection: http.client.HTTPConnection, request: Request) -> bytes | None:
    """Returns the body of the response, or None if the request has failed."""
    method, path, body = request
    try:
        connection.request(method, path, body, {"content-type": "application/json"})
        response = connection.getresponse()
        content = response.read()
    except (OSError, http.client.HTTPException):
        connection.close()
        return None
    return content if response.status == 200 else None


class Node:
    """A process with a disk and a cgroup of its own."""

    def __init__(self, scratch: Path, cleanup: contextlib.ExitStack) -> None:
        self.port = free_port()
        self.peer_port = free_port()
        self.process: subprocess.Popen[bytes] | None = None
        self.disk = Path(tempfile.mkdtemp(dir=scratch))
        cleanup.callback(self.disk.rmdir)
        image = self.disk.with_suffix(".img")
        with image.open("wb") as file:
            file.truncate(8 << 30)
        cleanup.callback(image.unlink)
        subprocess.run(["mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image], check=True)
        subprocess.run(["mount", "-o", "loop", image, self.disk], check=True)
        cleanup.callback(lambda: subprocess.run(["umount", self.disk], check=True))
        self.is_cgroup_v2 = (CGROUPS / "cgroup.controllers").exists()
        self.cgroup = (CGROUPS if self.is_cgroup_v2 else CGROUPS / "blkio") / f"firn-disks-{self.disk.name}"
        self.cgroup.mkdir()
        cleanup.callback(self.cgroup.rmdir)
        cleanup.callback(self.kill)

    def start(self, command: list[str]) -> None:
        enter = f'echo $$ > {self.cgroup}/cgroup.procs && exec "$@"'
        quiet = subprocess.DEVNULL
        self.process = subprocess.Popen(["sh", "-c", enter, "sh", *command], stdout=quiet, stderr=quiet)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            # A process cannot end while it waits for the disk.
            self.throttle(0)
            self.process.wait()

    def throttle(self, bytes_per_second: int) -> None:
        """Limits reads and writes to this rate each. 0 lifts the limit."""
        number = self.disk.stat().st_dev
        device = f"{os.major(number)}:{os.minor(number)}"
        if self.is_cgroup_v2:
            limit = bytes_per_second or "max"
            (self.cgroup / "io.max").write_text(f"{device} rbps={limit} wbps={limit}")
            return
        for direction in ("read", "write"):
            (self.cgroup / f"blkio.throttle.{direction}_bps_device").write_text(f"{device} {bytes_per_second}")

    def drop_page_cache(self) -> None:
        subprocess.run(["sync", "--file-system", self.disk], check=True)
        for path in self.disk.rglob("*"):
            if path.is_file():
                with path.open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def read_mib(self) -> float:
        assert self.process
        counters = Path(f"/proc/{self.process.pid}/io").read_text()
        return int(counters.split("read_bytes: ")[1].split()[0]) / MIB

    def connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=CLIENT_TIMEOUT)

    def ask(self, request: Request) -> bytes | None:
        with contextlib.closing(self.connect()) as connection:
            return send(connection, request)


@dataclass
class System:
    """What differs between firn and etcd."""

    name: str
    command: Callable[[list[Node], int], list[str]]
    # One operation of a batch, with placeholders for its key and value, and the request for a list of them.
    put: str
    batch: tuple[str, str]
    read: Request
    ready: Request
    leader_metric: bytes

    def write(self, numbers: list[int]) -> Request:
        puts = ",".join(self.put % (encoded_key(number), random.choice(VALUES)) for number in numbers)
        path, body = self.batch
        return ("POST", path, body % puts)

    def random_write(self) -> Request:
        return self.write(random.sample(range(KEYS), BATCH_KEYS))


def firn(binary: str) -> System:
    def command(nodes: list[Node], at: int) -> list[str]:
        node = nodes[at]
        role = ["--join", f"127.0.0.1:{nodes[0].port}"] if at else ["--init-cluster"]
        addresses = ["--http", f"127.0.0.1:{node.port}", "--peer-addr", f"127.0.0.1:{node.peer_port}", "--resp", "off"]
        return [binary, "serve", "--data-dir", f"{node.disk}/data", "--memory", "32MiB", *addresses, *role]

    return System(
        name="firn",
        command=command,
        put='{"op":"put","key_b64":"%s","value_b64":"%s"}',
        batch=("/v1/batch", '{"ops":[%s]}'),
        read=("GET", "/v1/keys/key000000000", None),
        ready=("GET", "/readyz", None),
        leader_metric=b"\nfirn_raft_is_leader 1",
    )


def etcd(binary: str) -> System:
    def command(nodes: list[Node], at: int) -> list[str]:
        members = ",".join(f"e{number}=http://127.0.0.1:{node.peer_port}" for number, node in enumerate(nodes))
        client_url = f"http://127.0.0.1:{nodes[at].port}"
        peer_url = f"http://127.0.0.1:{nodes[at].peer_port}"
        flags = {
            "name": f"e{at}",
            "data-dir": f"{nodes[at].disk}/data",
            "listen-client-urls": client_url,
            "advertise-client-urls": client_url,
            "listen-peer-urls": peer_url,
            "initial-advertise-peer-urls": peer_url,
            "initial-cluster": members,
            "election-timeout": 400,
            "heartbeat-interval": 80,
            "quota-backend-bytes": 6 << 30,
        }
        return [binary, *(f"--{name}={value}" for name, value in flags.items())]

    return System(
        name="etcd",
        command=command,
        put='{"requestPut":{"key":"%s","value":"%s"}}',
        batch=("/v3/kv/txn", '{"success":[%s]}'),
        read=("POST", "/v3/kv/range", json.dumps({"key": encoded_key(0)})),
        ready=("GET", "/health", None),
        leader_metric=b"\netcd_server_is_leader 1",
    )


def wait_for(what: str, is_done: Callable[[], object]) -> None:
    end = time.monotonic() + START_TIMEOUT
    while not is_done():
        if time.monotonic() > end:
            raise SystemExit(f"waited {START_TIMEOUT} s for {what}")
        time.sleep(0.05)


@contextlib.contextmanager
def loaded_cluster(system: System, scratch: Path) -> Iterator[tuple[list[Node], Node]]:
    """Yields the nodes and their leader."""
    with contextlib.ExitStack() as cleanup:
        nodes = [Node(scratch, cleanup) for _ in range(3)]
        for at, node in enumerate(nodes):
            node.start(system.command(nodes, at))
        wait_for("three ready nodes", lambda: all(node.ask(system.ready) for node in nodes))
        with contextlib.closing(nodes[0].connect()) as connection:
            for first in range(0, KEYS, BATCH_KEYS):
                if send(connection, system.write(list(range(first, first + BATCH_KEYS)))) is None:
                    raise SystemExit(f"{system.name} refuses the initial data")
        leaders = [node for node in nodes if system.leader_metric in (node.ask(("GET", "/metrics", None)) or b"")]
        yield nodes, leaders[0]


@dataclass
class Outcome:
    """One request. Times are in seconds from the start of its load."""

    ended_at: float
    took: float
    is_ok: bool


@contextlib.contextmanager
def load(node: Node, clients: int, request: Callable[[], Request], interval: float) -> Iterator[list[Outcome]]:
    """Each client starts a request every `interval` seconds, unless its last one is still running."""
    outcomes: list[Outcome] = []
    began = time.monotonic()
    is_over = threading.Event()

    def run() -> None:
        with contextlib.closing(node.connect()) as connection:
            took = 0.0
            while not is_over.wait(max(0.0, interval - took)):
                prepared = request()
                sent_at = time.monotonic()
                is_ok = send(connection, prepared) is not None
                took = time.monotonic() - sent_at
                outcomes.append(Outcome(time.monotonic() - began, took, is_ok))

    threads = [threading.Thread(target=run) for _ in range(clients)]
    for thread in threads:
        thread.start()
    try:
        yield outcomes
    finally:
        is_over.set()
        for thread in threads:
            thread.join()


def per_second(outcomes: list[Outcome], start: int, end: int) -> list[int]:
    counts = [0] * (end - start)
    for outcome in outcomes:
        if outcome.is_ok and start <= outcome.ended_at < end:
            counts[int(outcome.ended_at) - start] += 1
    return counts


def mean(counts: list[int]) -> float:
    return sum(counts) / len(counts)


def failures(outcomes: list[Outcome]) -> int:
    return sum(not outcome.is_ok for outcome in outcomes)


def throttled_leader(system: System, nodes: list[Node], leader: Node, bytes_per_second: int) -> str:
    follower = next(node for node in nodes if node is not leader)
    calm_seconds = 5
    with load(follower, 4, system.random_write, 0.04) as writes:
        time.sleep(calm_seconds)
        leader.throttle(bytes_per_second)
        time.sleep(FAULT_SECONDS)
    before = per_second(writes, 1, calm_seconds)
    during = per_second(writes, calm_seconds, calm_seconds + FAULT_SECONDS)
    share = 100 * mean(during) / mean(before)
    return f"{share:.0f} % of the write rate, {during.count(0)} seconds without a write, {failures(writes)} failed"


def overload(system: System, nodes: list[Node], leader: Node) -> str:
    for node in nodes:
        node.throttle(LIMITED_DISK)
    with load(leader, 16, system.random_write, 0) as writes, load(leader, 1, lambda: system.read, 0.01) as reads:
        time.sleep(OVERLOAD_SECONDS)
    counts = per_second(writes, WARM_UP_SECONDS, OVERLOAD_SECONDS)
    read_times = sorted(outcome.took for outcome in reads)
    return (
        f"{mean(counts) * BATCH_MIB:.1f} MiB/s, lowest second {min(counts) * BATCH_MIB:.1f} MiB/s, "
        f"longest write {max(outcome.took for outcome in writes):.1f} s, "
        f"p99 of reads {1000 * read_times[len(read_times) * 99 // 100]:.0f} ms, {failures(writes + reads)} failed"
    )


def restart(system: System, nodes: list[Node], leader: Node) -> str:
    with load(leader, 16, system.random_write, 0):
        time.sleep(WARM_UP_SECONDS)
        for node in nodes:
            node.kill()
    for node in nodes:
        node.drop_page_cache()
        node.throttle(LIMITED_DISK)
    began = time.monotonic()
    for at, node in enumerate(nodes):
        node.start(system.command(nodes, at))
    wait_for("a write", lambda: leader.ask(system.random_write()))
    took = time.monotonic() - began
    return f"first write after {took:.1f} s, up to {max(node.read_mib() for node in nodes):.0f} MiB read by a node"


ROWS: dict[str, Callable[[System, list[Node], Node], str]] = {
    "stop": lambda system, nodes, leader: throttled_leader(system, nodes, leader, 8 << 10),
    "slow": lambda system, nodes, leader: throttled_leader(system, nodes, leader, MIB),
    "overload": overload,
    "restart": restart,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--firn")
    parser.add_argument("--etcd")
    parser.add_argument("--dir", type=Path, required=True)
    parser.add_argument("rows", nargs="*", metavar="ROW")
    args = parser.parse_args()
    if unknown := set(args.rows) - set(ROWS):
        parser.error(f"there is no row {', '.join(unknown)}")
    args.dir.mkdir(parents=True, exist_ok=True)
    systems = [make(binary) for make, binary in ((firn, args.firn), (etcd, args.etcd)) if binary]
    for row in args.rows or ROWS:
        for system in systems:
            with loaded_cluster(system, args.dir) as (nodes, leader):
                print(f"{row}, {system.name}: {ROWS[row](system, nodes, leader)}", flush=True)


if __name__ == "__main__":
    main()
