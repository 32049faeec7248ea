"""Runs programs on the installed clients while the nodes of a cluster fail. Use the Python that install.sh sets up.

burst     Each client starts all its increments at once, and the leader is killed. Each must be applied once.
registry  The registries of examples/ must list the living, and only the holder of the election may publish.
locks     Twenty workers of each client take one lock in a loop, and the leader is killed. All must get similar shares.
orders    examples/orders.py must count and consume each order once, through a failover, and a move to a second shard.
"""

import argparse
import collections
import importlib
import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
from firn_client import Client

PROJECTS = Path(sys.prefix).parent
MOST_CONNECTIONS = 64
PYTHON_BURST = """
import asyncio, sys
from firn_client import AsyncClient, Batch
async def main(addresses, calls, timeout):
    async with AsyncClient(addresses, **({"timeout": int(timeout)} if timeout else {})) as db:
        await asyncio.gather(*(db.batch(Batch().increment(f"python/{n}")) for n in range(int(calls))))
asyncio.run(main(*sys.argv[1:]))
"""
NODE_BURST = """
import { Batch, Client } from 'firn-client';
const [addresses, length, timeout] = process.argv.slice(1);
const db = new Client(addresses, timeout ? { timeoutMs: timeout * 1000 } : {});
await Promise.all(Array.from({ length }, (_, n) => db.batch(new Batch().increment(`node/${n}`))));
"""
BURSTS = {"python": [sys.executable, "-c", PYTHON_BURST], "node": ["node", "--input-type=module", "-e", NODE_BURST]}
WORKERS = 20
# How often the lock is taken before the leader is killed, and again after that.
TURNS = 10 * WORKERS
# Under the lock, a worker records its token, unless it finds the key `stop`. Each has a client of its own.
PYTHON_WORKERS = """
import asyncio, sys
from firn_client import AsyncClient
async def work(addresses, number):
    async with AsyncClient(addresses, timeout=120) as db:
        while True:
            async with await db.lock("python/lock", ttl=600, wait=600) as lock:
                if await db.get("python/stop"):
                    return
                await db.put(("python", await db.increment("python/turns"), lock.token), str(number))
async def main(workers, *addresses):
    await asyncio.gather(*(work(addresses[n % 3 :] + addresses[: n % 3], n) for n in range(int(workers))))
asyncio.run(main(*sys.argv[1:]))
"""
NODE_WORKERS = """
import { Client } from 'firn-client';
const [length, ...addresses] = process.argv.slice(1);
await Promise.all(Array.from({ length }, async (_, n) => {
  const db = new Client([...addresses.slice(n % 3), ...addresses.slice(0, n % 3)], { timeoutMs: 120_000 });
  for (;;) {
    const lock = await db.lock('node/lock', { ttlMs: 600_000, waitMs: 600_000 });
    try {
      if (await db.get('node/stop')) return;
      await db.put(['node', await db.increment('node/turns'), lock.token], String(n));
    } finally {
      await lock.release();
    }
  }
}));
"""
LOCKERS = {
    "python": [sys.executable, "-c", PYTHON_WORKERS],
    "node": ["node", "--input-type=module", "-e", NODE_WORKERS],
}
REGISTRIES = {"python": [sys.executable, "registry.py"], "node": ["node", "registry.mts"]}
TENANTS = ["a", "b", "c", "d"]
# How many further orders must be consumed before and after each fault.
ORDERS_PER_STAGE = 100

cleanup = ExitStack()
control = httpx.Client(trust_env=False, timeout=2)


def until(what, poll):
    deadline = time.monotonic() + 120
    while not (result := poll()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.05)
    return result


def spawn(command, **options):
    process = cleanup.enter_context(subprocess.Popen(command, **options))
    cleanup.callback(process.kill)
    return process


def free_address():
    if args.addresses:
        return args.addresses.pop()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


class Node:
    def __init__(self, *first_flags):
        self.http = free_address()
        self.flags = [f"--http={self.http}", f"--peer-addr={free_address()}", "--resp=off"]
        self.flags += [f"--data-dir={tempfile.mkdtemp(dir=directory)}/data"]
        self.start(*first_flags)

    def start(self, *flags):
        self.process = spawn([args.binary, "serve", *self.flags, *flags], stderr=log, stdout=log)
        until("a voter", lambda: self.role() in ("leader", "follower"))

    def role(self):
        with suppress(httpx.HTTPError):
            control.get(f"http://{self.http}/readyz").raise_for_status()
            return control.get(f"http://{self.http}/v1/cluster").json().get("role")

    def kill(self):
        self.process.kill()
        self.process.wait()


def leader():
    return until("a leader", lambda: next((node for node in nodes if node.role() == "leader"), None))


def connections_of(pid):
    """The most that a process has to one address, where /proc tells. Only those that outlast the count are counted."""
    with suppress(OSError):
        before = sockets_of(pid)
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
        own = before & sockets_of(pid)
        peers = {row[9]: row[2] for row in rows if f"socket:[{row[9]}]" in own}
        return max(collections.Counter(peers.values()).values(), default=0)
    return 0


def sockets_of(pid):
    return {os.readlink(path) for path in Path(f"/proc/{pid}/fd").iterdir()}


def burst():
    for language, command in BURSTS.items():
        victim = leader()
        addresses = ",".join(node.http for node in sorted(nodes, key=lambda node: node is not victim))
        started = time.monotonic()
        program = spawn([*command, addresses, str(args.calls), args.timeout], cwd=PROJECTS / language)
        if args.cgroup:
            (args.cgroup / "cgroup.procs").write_text(str(program.pid))
        most = done = 0
        while program.poll() is None:
            most = max(most, connections_of(program.pid))
            if done < args.calls / 10 and (done := db.count(prefix=language)) >= args.calls / 10:
                victim.kill()
            time.sleep(0.1)
        print(f"{language}: {time.monotonic() - started:.1f} s, {most} connections, leader killed after {done} calls")
        assert program.returncode == 0 and most <= MOST_CONNECTIONS
        assert [entry.value for entry in db.read_range(prefix=language).entries] == [b"1"] * args.calls
        victim.kill()
        victim.start()


def wait_for_turns(language, program, turns):
    def has_had_them():
        assert program.poll() is None
        return db.count(prefix=(language,)) >= turns

    until(f"{turns} turns of {language}", has_had_them)


def locks():
    for language, command in LOCKERS.items():
        started = time.monotonic()
        program = spawn([*command, str(WORKERS), *(node.http for node in nodes)], cwd=PROJECTS / language)
        wait_for_turns(language, program, TURNS)
        victim = leader()
        victim.kill()
        wait_for_turns(language, program, db.count(prefix=(language,)) + TURNS)
        db.put(f"{language}/stop", "")
        assert program.wait(120) == 0
        turns = db.read_range(prefix=(language,)).entries
        tokens = [entry.key_tuple()[2] for entry in turns]
        counts = collections.Counter(int(entry.value) for entry in turns)
        shares = [counts[number] for number in range(WORKERS)]
        print(f"{language}: {len(turns)} turns in {time.monotonic() - started:.1f} s, shares {shares}")
        assert tokens == sorted(set(tokens))
        assert max(shares) <= 2 * min(shares)
        victim.start()


class Instance:
    def __init__(self, addresses, service, language):
        self.roster = None
        command = [*REGISTRIES[language], addresses, service, language]
        self.process = spawn(command, cwd=PROJECTS / language, stdout=subprocess.PIPE, text=True)
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        for line in self.process.stdout:
            state, roster = line.split(" ", 1)
            self.roster = json.loads(roster) if state == "current" else None


class Service:
    """One instance in each language. A visitor, which changes with each fault, shows that they are still working."""

    def __init__(self, name, addresses):
        self.name = name
        self.before = db.read_range(prefix=f"{name}/")
        self.running = {language: Instance(addresses, name, language) for language in REGISTRIES}

    def visit(self, visitor):
        self.visitor = f"visitor {visitor}"
        db.delete_range(prefix=f"{self.name}/members/visitor")
        db.put(f"{self.name}/members/{self.visitor}", "")

    def agreed_roster(self):
        assert all(instance.process.poll() is None for instance in self.running.values())
        first, *others = [instance.roster for instance in self.running.values()]
        is_right = first and first["members"] == sorted([*self.running, self.visitor])
        return is_right and first["leader"] in self.running and all(other == first for other in others) and first

    def remove_leader(self, number):
        language = until("a roster", self.agreed_roster)["leader"]
        self.removed = {language: self.running.pop(language)}
        self.removed[language].process.send_signal(number)

    def resume(self):
        self.running |= self.removed
        for instance in self.removed.values():
            instance.process.send_signal(signal.SIGCONT)

    def check_history(self, forced):
        end = db.put(f"{self.name}/end", "")
        holder = term = None
        terms = set()
        registrations = set()
        with db.watch_after(self.before) as history:
            while (event := next(history)).version < end:
                if event.key.endswith(b"/election") and event.value != holder:
                    holder = event.value
                    term = event.version
                elif event.key.endswith(b"/roster"):
                    assert event.json()["term"] == term, f"{event} in the term {term}"
                    terms.add(term)
                elif b"/members/" in event.key and event.value:
                    registrations.add(event.value)
        print(f"{self.name}: {len(terms)} terms and {len(registrations)} registrations, where {forced} are forced")
        assert len(terms) >= forced


def haproxy(mode):
    address = free_address()
    lines = ["listen firn", f"bind {address}", f"mode {mode}", "balance roundrobin", "option httpchk GET /readyz"]
    lines += ["option redispatch", "timeout connect 1s", "timeout client 1m", "timeout server 1m"]
    lines += [f"server n{number} {node.http} check inter 1s fall 2" for number, node in enumerate(nodes)]
    configuration = directory / f"{mode}.cfg"
    configuration.write_text("\n".join(["global", "maxconn 1000", *lines, ""]))
    spawn([args.haproxy, "-f", configuration], stdout=log, stderr=log)
    return address


def registry():
    services = [Service("direct", ",".join(node.http for node in nodes))]
    if args.haproxy:
        services += [Service(f"haproxy-{mode}", haproxy(mode)) for mode in ("tcp", "http")]

    def settle(when, hold=0):
        started = time.monotonic()
        for service in services:
            service.visit(when)
        for service in services:
            until(f"{service.name} {when}", service.agreed_roster)
        print(f"{when}: right after {time.monotonic() - started:.1f} s", flush=True)
        time.sleep(hold)

    settle("at the start")
    # The clients move on to the next address, so in this order each fault hits their node.
    for number, node in enumerate(nodes if args.long else nodes[:1]):
        node.kill()
        settle(f"while node {number} is killed", hold=12 if args.long else 0)
        node.start()
    for number, node in enumerate(nodes if args.long else nodes[1:2]):
        node.process.send_signal(signal.SIGSTOP)
        settle(f"during freeze {number}", hold=12 if args.long else 0)
        node.process.send_signal(signal.SIGCONT)
        until("the thawed node", node.role)
    freezes = len(REGISTRIES) if args.long else 1
    for _ in range(freezes):
        for service in services:
            service.remove_leader(signal.SIGSTOP)
        settle("while the elected instance is frozen")
        for service in services:
            service.resume()
        settle("after it has thawed")
    for service in services:
        service.remove_leader(signal.SIGKILL)
    settle("after its successor is killed")
    for service in services:
        service.check_history(forced=freezes + 2)


class Shop:
    """examples/orders.py with two workers, and a thread for each tenant. Each order has a customer of its own."""

    def __init__(self):
        sys.path.append(str(PROJECTS / "python"))
        self.app = importlib.import_module("orders")
        self.is_closing = False
        threads = cleanup.enter_context(ThreadPoolExecutor(len(TENANTS)))
        cleanup.callback(self.close)
        self.producers = [threads.submit(self.produce, tenant) for tenant in TENANTS]
        self.start_workers()

    def close(self):
        self.is_closing = True

    def start_workers(self):
        command = [sys.executable, "orders.py", ",".join(node.http for node in nodes)]
        self.workers = [spawn(command, cwd=PROJECTS / "python") for _ in range(2)]

    def produce(self, tenant):
        placed = []
        for number in itertools.count():
            if self.is_closing:
                return placed
            order = self.app.Order(tenant, f"{number:06}", f"customer {number:06}", cents=1)
            assert self.app.place(db, order)
            placed.append(order)

    def number_at(self, name):
        return self.app.number_in(db.get((name,)))

    def require_progress(self, when):
        def has_consumed_them():
            assert not any(producer.done() and producer.result() for producer in self.producers)
            return self.number_at("position") >= goal

        goal = self.number_at("last event") + ORDERS_PER_STAGE
        until(f"orders {when}", has_consumed_them)
        print(f"{when}: {goal} orders consumed", flush=True)

    def check(self):
        self.close()
        placed = [producer.result() for producer in self.producers]
        total = sum(map(len, placed))
        until("the last order", lambda: self.number_at("position") >= total)
        assert [entry.key_tuple()[1] for entry in db.range(prefix=("outbox",))] == list(range(1, total + 1))
        for tenant, expected in zip(TENANTS, placed, strict=True):
            assert self.app.count(db, tenant) == len(expected)
            spent = [(entry.key_tuple()[2], int(entry.value)) for entry in db.range(prefix=("spent", tenant))]
            assert spent == [(order.customer, order.cents) for order in expected]
            assert self.list_all(tenant) == expected
        print(f"{total} orders were counted and consumed once")

    def list_all(self, tenant):
        pages = [self.app.search(db, tenant, "", ORDERS_PER_STAGE)]
        while cursor := pages[-1].next_cursor:
            pages.append(self.app.search(db, tenant, "", ORDERS_PER_STAGE, cursor))
        return [order for page in pages for order in page.orders]


def shards(*arguments):
    command = [args.binary, "shards", *arguments, "--server", ",".join(node.http for node in nodes)]
    subprocess.run(command, stdout=log, stderr=log, check=True)


def orders():
    shop = Shop()
    shop.require_progress("at the start")
    victim = leader()
    victim.kill()
    shop.require_progress("after a failover")
    victim.start()
    for worker in shop.workers:
        worker.kill()
    shop.start_workers()
    shop.require_progress("after the workers were killed")
    shards("enable", "--yes")
    shards("add", Node("--init-cluster").http)
    # This takes the outbox, the position and the lock away from the orders and the counters.
    shards("move", "--start", '("outbox",)', "--key-encoding", "tuple", "--to", "1", "--wait")
    shop.require_progress("after a move")
    leader().kill()
    shop.require_progress("after a failover of the first shard")
    shop.check()


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("test", choices=["burst", "registry", "locks", "orders"])
parser.add_argument("binary")
parser.add_argument("--addresses", nargs="*", help="free ones, for the servers")
parser.add_argument("--calls", type=int, default=10_000, help="burst: the number of increments")
parser.add_argument("--timeout", default="", help="burst: the clients' timeout in seconds, if not their default")
parser.add_argument("--cgroup", type=Path, help="burst: a cgroup for the clients, which limits their CPU")
parser.add_argument("--haproxy", help="registry: also run behind this program, in the modes tcp and http")
parser.add_argument("--long", action="store_true", help="registry: kill and freeze each node, for more than a TTL")
args = parser.parse_args()
signal.signal(signal.SIGTERM, signal.default_int_handler)
with cleanup:
    directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
    log = cleanup.enter_context((directory / "log").open("a"))
    try:
        nodes = [Node("--init-cluster")]
        nodes += [Node("--join", nodes[0].http) for _ in range(2)]
        db = cleanup.enter_context(Client([node.http for node in nodes], timeout=120))
        {"burst": burst, "registry": registry, "locks": locks, "orders": orders}[args.test]()
    except Exception:
        print(*(directory / "log").read_text().splitlines()[-20:], sep="\n")
        raise
