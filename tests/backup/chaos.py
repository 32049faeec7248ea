"""Proves that backups restore any moment, whatever happens while they are made.

    tests/backup/s3.sh python3 tests/backup/chaos.py
    tests/backup/s3.sh python3 tests/backup/chaos.py --firn target/release/firn --servers 3 --kills 20 --seed 7

One server, or the leader of three, is killed again and again while it takes writes and sends its backups. It reaches
the S3 server through a proxy that cuts connections, loses answers, refuses and waits. Now and then the writers pause,
and the whole store is noted. After each kill one of these moments is restored, and 20 at the end; each must be what was
noted. Only moments are asked for that are safe by the servers' own word, the metric of the lag.

It needs Python 3.10 or later, `cargo build`, and 40 ports from CHAOS_PORT on (default: 23000). The seed decides load,
faults and kills, but not how they meet. Exit code 1: something was wrong.
"""

import argparse
import atexit
import base64
import collections
import contextlib
import datetime
import hashlib
import http.client
import json
import os
import pathlib
import random
import re
import shutil
import signal
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time

HOST, PORT = "127.0.0.1", int(os.environ.get("CHAOS_PORT", 23000))
SPACES, SHORT_LIVED = ["default", "shop"], ["tmp0", "tmp1", "tmp2", "tmp3"]
# How much times to live may be off, and how long before its end an entry may be there or not.
TOLERANCE_MS = 2000
FATES = {"pass": 82, "wait": 6, "refuse": 4, "cut the request": 3, "lose the answer": 3, "cut the answer": 2}
FAILURES = (OSError, http.client.HTTPException)
# By namespace and key: type, hash of the value, and when the entry and the first of its fields expire. Their times to
# live count from a moment between the other two.
State = collections.namedtuple("State", "spaces begin_ms end_ms")


def now_ms():
    return time.time() * 1000


def draw(rng, weights):
    return rng.choices(list(weights), list(weights.values()))[0]


def ask(port, method, path, body=None, timeout=15, **headers):
    """What a server answers; OSError if it refuses."""
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=timeout)) as connection:
        connection.request(method, path, body, headers)
        answer = connection.getresponse()
        text = answer.read()
    if answer.status >= 300:
        raise OSError(f"{method} {path}: {answer.status} {text[:200]}")
    return text


class Proxy(socketserver.ThreadingTCPServer):
    """The way to the S3 server. Passes most requests on, once it is not calm any more."""

    daemon_threads, allow_reuse_address, request_queue_size = True, True, 100
    handle_error = lambda *_: None  # Connections break here all the time.

    def __init__(self, endpoint, rng):
        super().__init__((HOST, PORT), Passage)
        self.to, self.rng, self.fates = endpoint.removeprefix("http://").split(":"), rng, collections.Counter()
        self.is_calm, self.down_until = True, 0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def fate(self):
        if self.is_calm:
            return "pass"
        fate = "cut the request" if time.monotonic() < self.down_until else draw(self.rng, FATES)
        self.fates[fate] += 1
        return fate


class Passage(socketserver.StreamRequestHandler):
    """A connection with one request."""

    def handle(self):
        head = b""
        while (line := self.rfile.readline()) not in (b"", b"\r\n"):
            head += line
        length, fate = re.search(rb"(?i)\ncontent-length: *(\d+)", head), self.server.fate()
        length = int(length[1]) if length else 0
        body = self.rfile.read(length // 2 if fate == "cut the request" else length)
        if not head or fate == "cut the request":
            return
        if fate == "refuse":
            status = self.server.rng.choice([b"500 Internal Server Error", b"503 Slow Down"])
            self.wfile.write(b"HTTP/1.1 %s\r\ncontent-length: 0\r\nconnection: close\r\n\r\n" % status)
            return
        if fate == "wait":
            # Who asked may be dead when this arrives.
            time.sleep(self.server.rng.uniform(0.1, 5))
        with socket.create_connection(self.server.to, timeout=60) as to:
            to.sendall(head + b"connection: close\r\n\r\n" + body)
            answer = b"".join(iter(lambda: to.recv(1 << 16), b""))
        if fate != "lose the answer":
            self.wfile.write(answer[: len(answer) // 2] if fate == "cut the answer" else answer)


class Server:
    """A process that is killed and started again."""

    def __init__(self, number, firn, scratch, env, is_node):
        self.http, self.resp, peer = (PORT + 10 * group + number for group in (1, 2, 3))
        self.env, self.log, self.process = env, scratch / f"server{number}.log", None
        self.command = [firn, "serve", "--data-dir", scratch / f"data{number}"]
        self.command += ["--http", f"{HOST}:{self.http}", "--resp", f"{HOST}:{self.resp}"]
        if is_node:
            self.command += ["--peer-addr", f"{HOST}:{peer}", "--cluster-request-timeout", "3s"]
            self.command += ["--join", f"{HOST}:{PORT + 10}"] if number else ["--init-cluster"]

    def start(self):
        """Returns when it is ready."""
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(self.command, env=self.env, stdout=log, stderr=log)
        deadline = time.monotonic() + 60
        while True:
            with contextlib.suppress(*FAILURES):
                return ask(self.http, "GET", "/readyz", timeout=5)
            if self.process.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"the server does not get ready:\n{self.log.read_text()[-2000:]}")
            time.sleep(0.05)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()


def leader(servers):
    while len(servers) > 1:
        for server in servers:
            with contextlib.suppress(*FAILURES):
                if json.loads(ask(server.http, "GET", "/v1/cluster", timeout=5))["role"] == "leader":
                    return server
        time.sleep(0.05)
    return servers[0]


def request(rng):
    """A write over HTTP: method, path and body."""
    text = lambda: rng.randbytes(rng.randrange(1, 100)).hex()
    base, key = f"/v1/ns/{rng.choice(SPACES * 4 + SHORT_LIVED)}", f"k{rng.randrange(300):03}"
    short_lived = f"/v1/ns/{rng.choice(SHORT_LIVED)}"
    batch = [{"op": "put", "key": f"k{rng.randrange(300):03}", "value": text()} for _ in range(rng.randrange(1, 20))]
    batch.insert(0, {"op": "delete_range", "prefix": key[:3], "ns": rng.choice(SPACES)})
    return draw(rng, {
        ("PUT", f"{base}/keys/{key}", text()): 50,
        ("PUT", f"{base}/keys/{key}?ttl={rng.randrange(1, 300)}s", text()): 20,
        ("PUT", f"{base}/keys/large{rng.randrange(5)}", rng.randbytes(100_000)): 2,
        ("DELETE", f"{base}/keys/{key}", None): 10,
        ("DELETE", f"{base}/range?prefix={key[:3]}", None): 3,
        ("POST", f"{base}/batch", json.dumps({"ops": batch})): 10,
        ("PUT", short_lived, None): 3,
        ("DELETE", short_lived, None): 2,
    })


def command(rng):
    """A write over the protocol of Redis."""
    key, field, text = rng.randrange(10), rng.randrange(10), rng.randbytes(20).hex()
    return draw(rng, {
        f"HSET hash{key} f{field} {text}": 6,
        f"HDEL hash{key} f{field}": 2,
        f"HPEXPIRE hash{key} {rng.randrange(1_000, 1_000_000)} FIELDS 1 f{field}": 2,
        f"RPUSH list{key} {text}": 6,
        f"LTRIM list{key} -20 -2": 2,
        f"PEXPIRE list{key} {rng.randrange(1_000, 300_000)}": 1,
        f"DEL hash{key} list{field}": 1,
    })


class Writer(threading.Thread):
    """Writes what the dice say, unless somebody holds its gate."""

    def __init__(self, servers, rng):
        super().__init__(daemon=True)
        self.servers, self.rng, self.gate, self.writes = servers, rng, threading.Lock(), 0

    def run(self):
        while True:
            server = self.rng.choice(self.servers)
            # A write that failed may be there or not. Some name a namespace that is not there.
            with self.gate, contextlib.suppress(*FAILURES):
                if self.rng.random() < 0.8:
                    ask(server.http, *request(self.rng))
                else:
                    with socket.create_connection((HOST, server.resp), timeout=15) as connection:
                        connection.sendall(f"{command(self.rng)}\r\nQUIT\r\n".encode())
                        while connection.recv(1 << 16):
                            pass
                self.writes += 1
            time.sleep(self.rng.uniform(0, 0.02))


def entries(export):
    found = {}
    for line in export.splitlines():
        item = json.loads(line)
        if "end" in item:
            return found
        value = base64.b64decode(item["value_b64"]) if "value_b64" in item else item["value"].encode()
        times = [item["expires_at_ms"]] if "expires_at_ms" in item else []
        if item.get("type") == "hash" and value[0] == 0x18:
            # Redis's form of a hash with fields that expire: the first time, the others from there on, a checksum.
            times.append(int.from_bytes(value[1:9], "little"))
            value = value[9:-8]
        found[item["key"]] = (item.get("type"), hashlib.sha1(value).hexdigest(), times)
    raise OSError("an export is cut short")


def read_state(server):
    # Once a node has answered this, its own list of namespaces is up to date.
    ask(server.http, "GET", "/v1/range?limit=1")
    names = [space["name"] for space in json.loads(ask(server.http, "GET", "/v1/ns"))["namespaces"]]
    read = lambda name: entries(ask(server.http, "GET", f"/v1/ns/{name}/range", Accept="application/x-ndjson"))
    return State({name: read(name) for name in names}, now_ms(), now_ms())


def differences(noted, found):
    """What two states do not have in common, but for what is about to expire. An empty namespace is as good as none."""
    most_ms = TOLERANCE_MS + found.end_ms - found.begin_ms
    for name in sorted(noted.spaces.keys() | found.spaces.keys()):
        old_space, new_space = noted.spaces.get(name, {}), found.spaces.get(name, {})
        for key in sorted(old_space.keys() | new_space.keys()):
            old, new = old_space.get(key), new_space.get(key)
            old_left = [at_ms - noted.begin_ms for at_ms in old[2]] if old else []
            new_left = [at_ms - found.begin_ms for at_ms in new[2]] if new else []
            if min(old_left + new_left, default=most_ms) < most_ms:
                continue
            if not old or not new or old[:2] != new[:2] or len(old_left) != len(new_left):
                yield f"{name}/{key}: {old} at the moment, {new} in the backup"
            elif not all(-TOLERANCE_MS <= b - a <= most_ms for a, b in zip(old_left, new_left)):
                yield f"{name}/{key}: {old_left} ms to live at the moment, {new_left} in the backup"


class Watcher(threading.Thread):
    """Notes moments, and up to when they are safe."""

    def __init__(self, servers, writers, rng):
        super().__init__(daemon=True)
        self.servers, self.writers, self.rng = servers, writers, rng
        self.moments, self.safe_ms, self.hung = [], 0, 0

    def run(self):
        while True:
            time.sleep(self.rng.uniform(0, 1))
            with contextlib.suppress(*FAILURES):
                self.note_moment()
            for server in self.servers:
                with contextlib.suppress(*FAILURES):
                    self.ask_what_is_safe(server)

    def note_moment(self):
        with contextlib.ExitStack() as gates:
            for writer in self.writers:
                gates.enter_context(writer.gate)
            before = read_state(self.rng.choice(self.servers))
            time.sleep(0.2)
            at_ms = now_ms()
            time.sleep(0.2)
            after = read_state(self.rng.choice(self.servers))
        # A write that its client gave up may still have been done.
        if not any(differences(before, after)):
            self.moments.append(State(before.spaces, at_ms, at_ms))

    def ask_what_is_safe(self, server):
        try:
            asked_ms, page = now_ms(), ask(server.http, "GET", "/metrics", timeout=5).decode()
        except TimeoutError:
            self.hung += 1
            return
        metrics = dict(re.findall(r"^firn_backup_(\w+) (\S+)$", page, re.M))
        if float(metrics.get("age_seconds", -1)) >= 0:
            self.safe_ms = max(self.safe_ms, asked_ms - 1000 * float(metrics["lag_seconds"]))

    def wait_until_safe(self, ms):
        deadline = time.monotonic() + 120
        while self.safe_ms <= ms:
            if time.monotonic() > deadline:
                sys.exit(f"the backups have not caught up after two minutes; {self.hung} times /metrics was silent")
            time.sleep(0.2)


class Judge:
    """Restores moments and compares them."""

    def __init__(self, firn, place, scratch):
        self.firn, self.place, self.target = firn, place, scratch / "restored"
        self.restored = self.refused = self.wrong = 0

    def run(self, *words):
        return subprocess.run([self.firn, *words], capture_output=True, text=True)

    def check(self, moment, kills):
        at = datetime.datetime.fromtimestamp(moment.begin_ms / 1000, datetime.timezone.utc)
        at, begin_ms = f"{at:%Y-%m-%dT%H:%M:%S}.{at.microsecond // 1000:03}Z", now_ms()
        done = self.run("restore", self.place, self.target, "--at", at)
        self.restored += 1
        if done.returncode:
            self.refused += 1
            print(f"{at}: not restored: {done.stderr.strip()}", flush=True)
            return
        store = ("--data-dir", self.target)
        names = self.run("ns", "list", *store).stdout.split()
        spaces = {name: entries(self.run("export", *store, "--ns", name).stdout) for name in names}
        shutil.rmtree(self.target)
        if different := list(differences(moment, State(spaces, begin_ms, now_ms()))):
            self.wrong += 1
            nearest_s = min(((moment.begin_ms - kill_ms) / 1000 for kill_ms in kills), key=abs, default=0)
            print(f"{at}, {nearest_s:.1f} s after a kill: {len(different)} differences; {done.stdout.strip()}")
            print(*different[:5], sep="\n", flush=True)


def choose(moments, kills, rng):
    """20 moments, half of them next to a kill."""
    near = [sorted(moments, key=lambda moment: abs(moment.begin_ms - kill_ms))[:2] for kill_ms in kills]
    near = sum(rng.sample(near, min(5, len(near))), [])
    return near + rng.sample(moments, min(20 - len(near), len(moments)))


def torment(servers, watcher, judge, proxy, count, rng):
    """Kills, and looks at the past while the killed server is away. Returns when it killed."""
    kills = []
    while len(kills) < count:
        time.sleep(rng.uniform(1, 8))
        if rng.random() < 0.1:
            proxy.down_until = time.monotonic() + rng.uniform(1, 20)
        victim = leader(servers)
        victim.kill()
        kills.append(now_ms())
        judge.check(rng.choice([moment for moment in watcher.moments if moment.begin_ms < watcher.safe_ms]), kills)
        victim.start()
        if len(kills) % 10 == 0:
            print(f"{len(kills)} kills, {len(watcher.moments)} moments, {judge.restored} restored", flush=True)
    return kills


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--firn", type=pathlib.Path, default="target/debug/firn", help="the program")
    parser.add_argument("--servers", type=int, choices=[1, 3], default=1)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--memory", help="of a server: 32MiB alone, 256MiB in a cluster. A node keeps a sixteenth of it "
                        "in changes; with less an outage exceeds that, and moments in it are refused")
    args = parser.parse_args()
    print(f"seed {args.seed}: {args.servers} servers, {args.kills} kills", flush=True)
    dice = lambda seeds=random.Random(args.seed): random.Random(seeds.random())
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    scratch = pathlib.Path(tempfile.mkdtemp(prefix="firn-chaos-"))
    atexit.register(shutil.rmtree, scratch)
    firn = shutil.copy(args.firn, scratch / "firn")  # It may be built anew meanwhile.
    # A server refuses variables of this kind that it does not know.
    place = f"{os.environ.pop('FIRN_TEST_BUCKET')}/chaos-{time.time_ns()}"
    proxy, judge = Proxy(os.environ["AWS_ENDPOINT_URL"], dice()), Judge(firn, place, scratch)
    env = os.environ | {"AWS_ENDPOINT_URL": f"http://{HOST}:{PORT}"}
    env |= {"FIRN_BACKUP_TO": place, "FIRN_BACKUP_EVERY": "5s", "FIRN_BACKUP_LAG": "1s"}
    env["FIRN_MEMORY"] = args.memory or ("256MiB" if args.servers > 1 else "32MiB")
    servers = [Server(number, firn, scratch, env, args.servers > 1) for number in range(args.servers)]
    for server in servers:
        atexit.register(server.kill)
        server.start()
    ask(servers[0].http, "PUT", "/v1/ns/shop")
    writers = [Writer(servers, dice()) for _ in range(4)]
    watcher = Watcher(servers, writers, dice())
    for thread in [*writers, watcher]:
        thread.start()
    # There is nothing to restore before the first backup.
    watcher.wait_until_safe(now_ms())
    watcher.moments.clear()
    watcher.wait_until_safe(now_ms() + 5000)
    proxy.is_calm = False
    kills = torment(servers, watcher, judge, proxy, args.kills, dice())
    proxy.is_calm = True
    moments = [*watcher.moments]
    watcher.wait_until_safe(now_ms())
    for moment in choose(moments, kills, dice()):
        judge.check(moment, kills)
    verified = judge.run("backup", "verify", place)
    print(f"{sum(writer.writes for writer in writers)} writes; requests to S3: {dict(proxy.fates)}")
    print("verify:", verified.stdout.strip(), verified.stderr.strip())
    print(f"{len(kills)} kills, {len(moments)} moments; /metrics was silent {watcher.hung} times")
    print(f"{judge.restored} restored: {judge.refused} refused, {judge.wrong} wrong")
    sys.exit(bool(judge.refused or judge.wrong or watcher.hung or verified.returncode))


if __name__ == "__main__":
    main()
