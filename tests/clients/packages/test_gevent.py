"""Tests with gevent's sockets and real threads, as grequests patches them. The setup is that of test_client.py."""

# ruff: noqa: E402
import gevent.monkey

gevent.monkey.patch_all(thread=False, select=False)

import gc
import math
import os
import ssl
import subprocess
import sys
import threading
import time
import unittest
from unittest.mock import patch

import gevent.event
import gevent.pywsgi
import gevent.socket
import gevent.threadpool
from firn_client import Client, FirnError
from firn_client._fork import _sockets
from mock_store import WAIT_SECONDS

TTL_SECONDS = 600
# Exit handlers run in reverse order, so `last_handler` sees what is left when Python ends its daemon threads.
EXITING_PROGRAM = """
import gevent.monkey
gevent.monkey.patch_all(thread=False)
import atexit, gc, os
import gevent.hub

def late():
    pass

@atexit.register
def last_handler():
    late()
    objects = gc.get_objects()
    hubs = [hub for hub in objects if type(hub) is gevent.hub.Hub and hub.loop and hub is not gevent.get_hub()]
    print(len(hubs), "other hubs")

from firn_client import Client, _workers
_workers._LONGEST_IDLE_SECONDS = 600
db = Client(os.environ["SERVER"])
db.delete_range(all=True)

def open_mirror():
    mirror = db.mirror()
    db.put("a", "")
    while not mirror.get("a"):
        mirror.changed()
    return mirror
"""
ENDINGS = {
    "a closed mirror": "open_mirror().close()\ndb.close()",
    "an open mirror": "open_mirror()",
    "a lock that is renewed": "db.lock('lock', ttl=600, renew=True)\nopen_mirror().close()",
    "an idle worker": "with db.bulk_writer() as writer: writer.put('a', '')",
    "a late exit handler that needs workers": """
with db.bulk_writer() as writer:
    writer.put("a", "")
def late():
    with db.bulk_writer(on_failure=lambda _: None) as writer:
        writer.put("b", "")
        writer.put("k" * 100_000, "")
    assert db.get("b")
""",
}


def until(condition):
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        gevent.sleep(0.01)


def in_thread(work):
    """Stops all greenlets of this thread, until the other one has ended."""
    results = []
    thread = threading.Thread(target=lambda: results.append(work()), daemon=True)
    thread.start()
    thread.join(WAIT_SECONDS)
    return results.pop()


def count_sockets():
    return sum(reference().fileno() >= 0 for reference in _sockets.data.copy() if reference())


def count_files():
    gc.collect()
    return len(os.listdir("/dev/fd"))


def wait_for_threads():
    until(lambda: all(thread.name != "firn-client" for thread in threading.enumerate()))


class Plain(unittest.TestCase):
    def connect(self):
        return Client(os.environ["SERVER"])

    def setUp(self):
        self.misuses = []
        for name in ["close", "recv", "shutdown"]:
            self.enterContext(patch.object(gevent.socket.socket, name, self.checked(name)))
        self.db = self.connect()
        self.db.delete_range(all=True)

    def tearDown(self):
        self.db.close()
        wait_for_threads()
        self.assertEqual(self.misuses, [])
        until(lambda: count_sockets() == 0)

    def checked(self, name):
        """Records each use of a socket by another thread than its own, since that fails only now and then."""
        method = getattr(gevent.socket.socket, name)

        def check(connection, *arguments):
            if connection.hub.thread_ident != threading.get_ident() or connection.hub.loop is None:
                self.misuses.append(name)
            return method(connection, *arguments)

        return check

    def open_mirror(self):
        """Returns a mirror whose thread reads from its watch."""
        mirror = self.db.mirror()
        self.db.put("a", "")
        until(lambda: mirror.get("a"))
        return mirror

    def test_a_mirror_is_closed_by_another_thread_than_its_own(self):
        self.open_mirror().close()
        wait_for_threads()

    def test_a_mirror_ends_with_its_client(self):
        with self.open_mirror() as mirror:
            self.db.close()
            until(lambda: not mirror.is_current)
            self.assertRaisesRegex(FirnError, "client_closed", mirror.changed)

    def test_a_waiter_for_a_lock_lets_other_greenlets_run(self):
        held = self.db.lock("lock", ttl=TTL_SECONDS)
        waiter = gevent.spawn(self.db.lock, "lock", ttl=TTL_SECONDS, wait=WAIT_SECONDS, renew=True)
        until(lambda: self.db._inner._transport.sessions.current().lock_turns._groups)
        held.release()
        in_thread(waiter.get().release)
        self.assertIsNone(self.db.get("lock"))

    def test_a_watch_goes_on_in_another_thread(self):
        with self.db.watch() as watch:
            self.db.put("a", "")
            self.assertEqual(next(watch).key, b"a")
            self.db.put("b", "")
            self.assertEqual(in_thread(lambda: next(watch)).key, b"b")
            # This write comes when the watch already waits.
            writer = gevent.spawn(self.db.put, "c", "")
            self.assertEqual(next(watch).key, b"c")
            writer.get()

    def test_another_thread_ends_the_wait_of_a_watch(self):
        watch = self.db.watch()
        reader = gevent.spawn(list, watch)
        gevent.sleep(0)
        in_thread(watch.close)
        self.assertEqual(reader.get(timeout=WAIT_SECONDS), [])

    def test_the_connections_of_a_thread_end_with_it(self):
        before = count_sockets()
        in_thread(lambda: [self.db.put("a", "") for _ in range(20)])
        until(lambda: count_sockets() == before)

    def test_closing_the_client_sends_the_bulk_writes_of_another_thread(self):
        self.enterContext(patch("firn_client._bulk._LONGEST_DELAY_SECONDS", WAIT_SECONDS * 10))
        with self.db.bulk_writer() as writer:
            writer.put("a", "")
            in_thread(self.db.close)
        with self.connect() as db:
            self.assertEqual(db.count(), 1)


class Tls(Plain):
    def connect(self):
        tls = ssl.create_default_context(cafile=os.environ["CA"])
        return Client(os.environ["SECURE"], tls=tls, user="default", password=os.environ["PASSWORD"])


class Waiting(unittest.TestCase):
    def test_greenlets_go_on_while_calls_wait(self):
        """The store answers only when a greenlet tells it to, so a wait that stops all greenlets never ends."""

        def answer(environment, respond):
            may_answer.wait()
            respond("200 OK", [("etag", '"1"')])
            return [b"{}"]

        def write(keys):
            with db.bulk_writer() as writer:
                for key in keys:
                    writer.put(key, "")

        may_answer = gevent.event.Event()
        store = gevent.pywsgi.WSGIServer(("127.0.0.1", 0), answer, log=None)
        store.start()
        self.addCleanup(store.stop)
        with Client(f"127.0.0.1:{store.server_port}", connections=10, timeout=math.inf) as db:
            calls = [gevent.spawn(db.get, "a") for _ in range(30)] + [gevent.spawn(write, "ab")]
            gevent.spawn(may_answer.set)
            gevent.joinall(calls, raise_error=True)

    def test_the_threads_of_the_client_leave_no_files_open(self):
        with Client(os.environ["SERVER"]) as db:
            db.count()
            wait_for_threads()
            before = count_files()
            with db.bulk_writer() as writer:
                writer.put("a", "")
            until(lambda: count_files() <= before)


class Exiting(unittest.TestCase):
    """A daemon thread that has greenlets can crash the exit of Python. That is rare, so these tests look for one."""

    def test_no_hub_of_the_client_outlasts_the_exit_handlers(self):
        for name, ending in ENDINGS.items():
            with self.subTest(name):
                command = [sys.executable, "-c", EXITING_PROGRAM + ending]
                ended = subprocess.run(command, check=False, capture_output=True, text=True, timeout=WAIT_SECONDS)
                self.assertEqual((ended.returncode, ended.stdout, ended.stderr), (0, "0 other hubs\n", ""))

    def test_the_threads_of_the_client_start_no_threads_of_gevent(self):
        def spawn(pool, *arguments):
            users.add(threading.current_thread().name)
            return original(pool, *arguments)

        users = set()
        original = gevent.threadpool.ThreadPool.spawn
        self.enterContext(patch.object(gevent.threadpool.ThreadPool, "spawn", spawn))
        with Client(os.environ["SERVER"]) as db, db.bulk_writer() as writer:
            writer.put("a", "")
        self.assertNotIn("firn-client", users)


if __name__ == "__main__":
    unittest.main()
