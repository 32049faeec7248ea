"""What the job queues in Python have in common.

A job notes in a file that it ran, so what was done does not depend on what the server says. run.sh
says by variables where the server is (REDIS_URL), how many jobs there are (JOBS), where files go
(SCRATCH), and whether a server is killed in the middle (MIDWAY). With FAILOVER, the program finds its
node by asking the Sentinels at PORTS.
"""

import collections
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable

URL = os.environ["REDIS_URL"]
COUNT = int(os.environ.get("JOBS", 1000))
NOTES = os.path.join(os.environ["SCRATCH"], "done")


def run(n):
    """What a job does."""
    time.sleep(0.01)
    notes = os.open(NOTES, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(notes, b"%d\n" % n)
    os.close(notes)
    return n * 2


def done():
    with contextlib.suppress(FileNotFoundError), open(NOTES) as notes:
        return collections.Counter(int(line) for line in notes)
    return collections.Counter()


def midway():
    """Lets run.sh kill the leader, if there is one."""
    if path := os.environ.get("MIDWAY"):
        open(path, "w").close()
        while os.path.exists(path):
            time.sleep(0.01)


@contextlib.contextmanager
def worker(command, *arguments):
    """A command of the program, in the directory of these scripts, while the block runs."""
    here = os.path.dirname(os.path.abspath(__file__))
    command = os.path.join(os.path.dirname(sys.executable), command)
    process = subprocess.Popen([command, *arguments], cwd=here, env={**os.environ, "PYTHONPATH": here})
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(10)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def wait(in_flight, seconds=60):
    """Waits until every job ran, `seconds` at most for another one.

    Only as many as were `in_flight` may have run twice.
    """

    def until(enough):
        before, since = 0, time.time()
        while (now := len(done())) < enough:
            if now > before:
                before, since = now, time.time()
            assert time.time() < since + seconds, f"{COUNT - now} of {COUNT} jobs were not done"
            time.sleep(0.02)

    until(COUNT // 3)
    midway()
    assert len(done()) < COUNT, "all jobs were done before the leader was killed"
    until(COUNT)
    time.sleep(0.5)  # for those that come again
    again = sum(done().values()) - COUNT
    allowed = in_flight if "MIDWAY" in os.environ else 0
    assert again <= allowed, f"{again} jobs were done twice, of {in_flight} in flight"
    return f"{COUNT} jobs done, {again} of them twice"


def survive(enqueue: Callable[[range], object], in_flight: int, seconds: int = 90) -> str:
    """Enqueues the jobs in four rounds, and has a node killed during each of the first three.

    A job that the killed node was handing to the worker is lost, as with any Redis. The last round loses none.
    """

    def until(numbers: range, enough: int) -> None:
        deadline = time.time() + seconds
        while (now := len(done().keys() & numbers)) < enough:
            assert time.time() < deadline, f"{now} jobs of {numbers} were done"
            time.sleep(0.02)

    size = COUNT // 4
    for first in range(0, 4 * size, size):
        numbers = range(first, first + size)
        enqueue(numbers)
        if numbers.stop < 4 * size:
            until(numbers, size // 4)
            midway()
    until(numbers, size)
    until(range(4 * size), 4 * size - 3 * in_flight)
    time.sleep(0.5)  # for those that come again
    lost, again = 4 * size - len(done()), sum(done().values()) - len(done())
    assert again <= 3 * in_flight, f"{again} jobs were done twice, of {in_flight} in flight"
    return f"{4 * size - lost} jobs done, {again} of them twice, {lost} lost in flight"
