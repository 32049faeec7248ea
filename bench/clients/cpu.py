"""Prints the CPU time of a get in each client, beside a Redis client on the same server. run.sh starts this.

The two take turns, since a machine's speed varies. The exit code is 1 if a median ratio exceeds its limit.
"""

import asyncio
import json
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from statistics import median

import redis
import redis.asyncio
from firn_client import AsyncClient, Client, Entry

VALUE = b"v" * 100
CALLS = 3000
WARM_UP_ROUNDS = 2
ROUNDS = WARM_UP_ROUNDS + 5
PYTHON_LIMIT = 2.5
NODE_LIMIT = 5

# The microseconds of ours, and of the Redis client.
Rounds = list[tuple[float, float]]


def check(reply: object) -> None:
    if (reply.value if isinstance(reply, Entry) else reply) != VALUE:
        raise ValueError(f"wrong reply: {reply!r}")


def blocking(http: str, resp: str) -> Rounds:
    def measure(get: Callable[[str], object]) -> float:
        before = time.process_time()
        for _ in range(CALLS):
            check(get("key"))
        return (time.process_time() - before) / CALLS * 1e6

    with Client(http) as db, redis.Redis.from_url(f"redis://{resp}") as rival:
        return [(measure(db.get), measure(rival.get)) for _ in range(ROUNDS)]


async def in_tasks(http: str, resp: str, tasks: int) -> Rounds:
    async def work(get: Callable[[str], Awaitable[object]]) -> None:
        for _ in range(CALLS // tasks):
            check(await get("key"))

    async def measure(get: Callable[[str], Awaitable[object]]) -> float:
        before = time.process_time()
        await asyncio.gather(*(work(get) for _ in range(tasks)))
        return (time.process_time() - before) / CALLS * 1e6

    async with AsyncClient(http) as db, redis.asyncio.Redis.from_url(f"redis://{resp}") as rival:
        return [(await measure(db.get), await measure(rival.get)) for _ in range(ROUNDS)]


def in_node(http: str, resp: str, script: str) -> Rounds:
    output = subprocess.check_output(["node", script, http, resp, VALUE.decode(), str(CALLS), str(ROUNDS)])
    return [(ours, theirs) for ours, theirs in json.loads(output)]


def report(name: str, rounds: Rounds, limit: float) -> bool:
    counted = rounds[WARM_UP_ROUNDS:]
    ratios = [ours / theirs for ours, theirs in counted]
    times = " | ".join(f"{median(column):.0f} µs" for column in zip(*counted, strict=True))
    print(f"| {name} | {times} | {median(ratios):.1f} ({min(ratios):.1f}–{max(ratios):.1f}) | {limit} |", flush=True)
    return median(ratios) <= limit


def compare(http: str, resp: str, script: str) -> bool:
    with Client(http) as db:
        db.put("key", VALUE)
    print("| CPU time of a get | Our client | Redis client | Ratio | Limit |\n|---|--:|--:|--:|--:|")
    verdicts = [
        report("Python", blocking(http, resp), PYTHON_LIMIT),
        report("Python, one asyncio task", asyncio.run(in_tasks(http, resp, 1)), PYTHON_LIMIT),
        report("Python, 50 asyncio tasks", asyncio.run(in_tasks(http, resp, 50)), PYTHON_LIMIT),
        report("Node.js", in_node(http, resp, script), NODE_LIMIT),
    ]
    return all(verdicts)


def main(firn: str, script: str) -> bool:
    with tempfile.TemporaryDirectory() as directory:
        command = [firn, "serve", f"--data-dir={directory}/data", "--http=127.0.0.1:0", "--resp=127.0.0.1:0"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
            try:
                assert server.stdout
                addresses = dict(re.findall(r"(\w+)=(\S+)", server.stdout.readline()))
                return compare(addresses["http"], addresses["resp"], script)
            finally:
                server.kill()


if __name__ == "__main__":
    sys.exit(0 if main(*sys.argv[1:]) else 1)
