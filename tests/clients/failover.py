"""Clients with default settings write through a follower while the leader is killed again and again.

usage: failover.py BINARY [KILLS]

Needs redis-py, and ioredis in NODE_PATH. Any error fails the check, and so does a new connection, by which a library
would hide an unknown outcome. Each write has a key of its own, or raises a counter by one. A watch records all changes,
so a write that is applied twice is found even if it stores the same value.
"""

import collections
import concurrent.futures
import http.client
import json
import pathlib
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

import redis

HOST = "127.0.0.1"
PAUSE_SECONDS = 0.02
KINDS = ("set", "incr", "multi")


def free_ports(count):
    listeners = [socket.create_server((HOST, 0)) for _ in range(count)]
    ports = [listener.getsockname()[1] for listener in listeners]
    for listener in listeners:
        listener.close()
    return ports


def until(what, condition):
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        try:
            if found := condition():
                return found
        except OSError:
            pass
        time.sleep(0.05)
    raise TimeoutError(what)


def request(connection, method, path, body=None):
    connection.request(method, path, body)
    response = connection.getresponse()
    return response, response.read()


class Node:
    def __init__(self, binary, directory, ports, first):
        self.http, self.resp, peer = ports
        self.address = f"{HOST}:{self.http}"
        self.command = [binary, "serve", "--data-dir", directory, "--log-level", "error", "--http", self.address]
        self.command += ["--resp", f"{HOST}:{self.resp}", "--peer-addr", f"{HOST}:{peer}"]
        self.command += ["--join", first.address] if first else ["--init-cluster"]
        self.start()

    def start(self):
        self.process = subprocess.Popen(self.command, stdout=subprocess.DEVNULL)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def connect(self):
        return http.client.HTTPConnection(HOST, self.http)

    def role(self):
        connection = self.connect()
        if request(connection, "GET", "/readyz")[0].status != 200:
            return None
        return json.loads(request(connection, "GET", "/v1/cluster")[1])["role"]


def write_with_redis_py(node, kind, stop):
    """Returns how often each key was written."""
    client = redis.Redis(HOST, node.resp)
    connection_id = client.client_id()
    name = f"redis-py:{kind}"
    count = 0
    while not stop.wait(PAUSE_SECONDS):
        count += 1
        if kind == "set":
            assert client.set(f"{name}:{count}", count)
        elif kind == "incr":
            assert client.incr(name) == count
        else:
            assert client.pipeline().set(f"{name}:{count}", count).incr(name).execute() == [True, count]
    assert client.client_id() == connection_id, f"{name} has reconnected"
    return writes_of(name, kind, count)


def write_with_ioredis(node, kind, stop):
    script = pathlib.Path(__file__).with_name("failover.cjs")
    client = subprocess.Popen(["node", script, str(node.resp), kind], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    stop.wait()
    count, _ = client.communicate(timeout=60)
    assert client.returncode == 0, f"ioredis:{kind} has failed"
    return writes_of(f"ioredis:{kind}", kind, int(count))


def write_with_http(node, kind, stop):
    connection = node.connect()
    name = f"http:{kind}"
    count = 0
    while not stop.wait(PAUSE_SECONDS):
        count += 1
        key = f"{name}:{count}"
        if kind == "set":
            response, body = request(connection, "PUT", f"/v1/keys/{key}", str(count))
        elif kind == "incr":
            response, body = request(connection, "POST", "/v1/command", json.dumps(["INCR", name]))
            assert json.loads(body).get("reply") == count, body
        else:
            put = {"op": "put", "value": str(count)}
            ops = [{**put, "key": key, "if_absent": True}, {**put, "key": name}]
            response, body = request(connection, "POST", "/v1/batch", json.dumps({"ops": ops}))
        assert response.status < 300, body
    return writes_of(name, kind, count)


def writes_of(name, kind, count):
    assert count > 0, f"{name} has written nothing"
    writes = collections.Counter()
    if kind != "incr":
        writes.update(f"{name}:{number}" for number in range(1, count + 1))
    if kind != "set":
        writes[name] = count
    return writes


def count_changes(watch):
    """Returns how often each key has changed before the key `end`."""
    changes = collections.Counter()
    for line in watch:
        key = json.loads(line).get("key")
        if key == "end":
            return changes
        if key is not None:
            changes[key] += 1
    raise EOFError("the watch has ended")


def leader_other_than(follower, nodes):
    """Returns the leader if all nodes are ready. Has `follower` hand over if it has won an election."""
    roles = [node.role() for node in nodes]
    if roles.count("leader") != 1 or roles.count("follower") != len(nodes) - 1:
        return None
    leader = nodes[roles.index("leader")]
    if leader is not follower:
        return leader
    subprocess.run([follower.command[0], "cluster", "transfer", "--server", follower.address], capture_output=True)
    return None


def kill_leader(follower, nodes, number):
    leader = until("no other node leads", lambda: leader_other_than(follower, nodes))
    time.sleep(random.uniform(0.1, 0.3))
    if number % 2:
        # Every client then has a write on its way.
        leader.process.send_signal(signal.SIGSTOP)
        time.sleep(PAUSE_SECONDS * 3)
    leader.kill()
    # A leader that is restarted at once may win the election.
    if number % 3:
        until("no node takes over", lambda: any(node.role() == "leader" for node in nodes if node is not leader))
    leader.start()


def check(nodes, kills, pool, stop):
    follower = nodes[-1]
    until("the cluster does not form", lambda: leader_other_than(follower, nodes))
    watch = follower.connect()
    watch.request("GET", "/v1/watch")
    changes = pool.submit(count_changes, watch.getresponse())
    clients = (write_with_redis_py, write_with_ioredis, write_with_http)
    writers = [pool.submit(client, follower, kind, stop) for client in clients for kind in KINDS]
    reader = redis.Redis(HOST, follower.resp)
    until("ioredis does not write", lambda: reader.exists("ioredis:set:1", "ioredis:incr", "ioredis:multi") == 3)
    for number in range(kills):
        kill_leader(follower, nodes, number)
        for task in [changes, *writers]:
            if task.done():
                task.result()
    until("the cluster does not recover", lambda: leader_other_than(follower, nodes))
    stop.set()
    written = sum((writer.result(60) for writer in writers), collections.Counter())
    reader.set("end", "")
    applied = changes.result(60)
    assert applied == written, f"lost: {written - applied}; applied too often: {applied - written}"
    for node in nodes:
        assert redis.Redis(HOST, node.resp).exists(*written) == len(written), f"{node.address} lacks keys"
    print(f"ok: {written.total()} writes through {kills} kills of the leader; none unknown, lost or applied twice")


def main(binary, kills="50"):
    nodes = []
    ports = free_ports(9)
    stop = threading.Event()
    with tempfile.TemporaryDirectory() as directory, concurrent.futures.ThreadPoolExecutor(10) as pool:
        try:
            for number in range(3):
                nodes.append(Node(binary, f"{directory}/{number}", ports[number::3], nodes[0] if nodes else None))
                until("a node does not start", nodes[-1].role)
            check(nodes, int(kills), pool, stop)
        finally:
            stop.set()
            for node in nodes:
                node.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])
