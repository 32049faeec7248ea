"""Tests of what a forked process inherits. The setup is that of test_client.py."""

import asyncio
import math
import multiprocessing
import os
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from firn_client import AsyncClient, AsyncMirror, Batch, Client, FirnError
from firn_client._time import Stopwatch
from test_client import PROXY, SERVER, control, keys, script
from test_features import Case, until

FORK = multiprocessing.get_context("fork")
WAIT_SECONDS = 60
CATCH_UP_SECONDS = "firn_client._mirror._CATCH_UP_SECONDS"
WORKERS = 2
FLAGS = [f"flag/{number}" for number in range(10)]
# The original `waitpid` stops all greenlets of the parent. So its events wait in the socket while the child runs.
GEVENT_PROGRAM = """
import gevent.monkey
gevent.monkey.patch_all()
import os, time
from firn_client import Client

def write_and_wait(key):
    db.put(key, "")
    while not mirror.get(key):
        time.sleep(0.01)

db = Client(os.environ["SERVER"])
mirror = db.mirror()
write_and_wait("before")
if os.fork() == 0:
    write_and_wait("during")
    write_and_wait("also during")
    os._exit(0)
gevent.monkey.get_original("os", "waitpid")(-1, 0)
write_and_wait("after")
assert mirror.get("during") and mirror.get("also during")
"""


class ForkCase(Case):
    @contextmanager
    def child(self, work):
        """Forks at once. The child does its work after the block, and must succeed."""
        go = FORK.Event()

        def run():
            go.wait()
            work()

        process = FORK.Process(target=run)
        process.start()
        try:
            yield
            go.set()
            process.join(WAIT_SECONDS)
            self.assertEqual(process.exitcode, 0)
        finally:
            process.kill()

    def in_child(self, work):
        with self.child(work):
            pass


def outdate(mirror):
    """In a child, pretends that the fork was long ago."""
    mirror._latest._confirmed = (Stopwatch(), 0)


class Mirrors(ForkCase):
    def follow(self, mirror, key):
        """The second value can come only from the watch."""
        for value in "12":
            self.db.put(key, value)
            until(lambda: mirror.get(key) == self.db.get(key) and mirror.is_current)

    def test_a_mirror_follows_in_each_generation(self):
        def work():
            self.follow(mirror, "child")
            self.in_child(lambda: self.follow(mirror, "grandchild"))
            mirror.close()

        with self.db.mirror() as mirror:
            self.follow(mirror, "before")
            self.in_child(work)
            self.follow(mirror, "after")

    def test_a_late_first_read_has_the_writes_since_the_fork(self):
        def work():
            outdate(mirror)
            self.assertEqual(keys(mirror.entries()), "bcd")

        with self.db.mirror() as mirror, patch(CATCH_UP_SECONDS, math.inf), self.child(work):
            self.db.batch(Batch().delete("a").put("d", "0"))

    def test_a_current_mirror_continues_without_reading_its_range_again(self):
        def work():
            with patch("firn_client._mirror.read_range", side_effect=AssertionError):
                until(lambda: keys(mirror.entries()) == "bcd")
                self.follow(mirror, "child")

        with patch("firn_client._mirror._CURRENT_SECONDS", 3600), self.db.mirror() as mirror:
            self.follow(mirror, "a")
            with self.child(work):
                self.db.batch(Batch().delete("a").put("d", "0"))

    def test_a_fork_amid_a_batch_shows_all_of_it_even_in_an_outage(self):
        halfway = threading.Event()
        has_forked = threading.Event()
        parent = os.getpid()
        apply = AsyncMirror._apply

        def apply_and_stop(inner, event):
            apply(inner, event)
            if os.getpid() == parent:
                halfway.set()
                has_forked.wait()

        def work():
            script("close," * 1000)
            outdate(mirror)
            self.assertEqual((keys(mirror.entries()), mirror.is_current), ("bcd", False))

        with Client(PROXY) as db, db.mirror() as mirror, patch(CATCH_UP_SECONDS, 0):
            self.follow(mirror, "a")
            with patch.object(AsyncMirror, "_apply", apply_and_stop):
                self.db.batch(Batch().delete("a").put("d", "0"))
                self.assertTrue(halfway.wait(WAIT_SECONDS))
                with self.child(work):
                    has_forked.set()

    def test_an_inherited_greenlet_takes_no_event_from_the_parent(self):
        subprocess.run([sys.executable, "-c", GEVENT_PROGRAM], check=True, timeout=WAIT_SECONDS)

    def test_a_closed_mirror_stays_closed(self):
        def work():
            mirror.close()
            self.assertEqual((keys(mirror.entries()), mirror.changed(), mirror.is_current), ("abc", False, False))

        with self.db.mirror() as mirror, self.child(work):
            self.db.put("d", "0")

    def test_an_async_mirror_refuses_the_child(self):
        async def work(mirror):
            self.assertFalse(mirror.is_current)
            self.assertRaisesRegex(FirnError, "forked", mirror.get, "a")
            self.assertRaisesRegex(FirnError, "forked", mirror.entries)
            with self.assertRaisesRegex(FirnError, "forked"):
                await mirror.changed()
            await mirror.close()

        async def run():
            async with AsyncClient(SERVER) as db, await db.mirror() as mirror:
                self.in_child(lambda: asyncio.run(work(mirror)))
                await asyncio.to_thread(self.follow, mirror, "after")

        asyncio.run(run())


class Watches(ForkCase):
    def test_both_processes_get_every_event(self):
        def work():
            self.assertEqual(keys([next(watch), next(watch)]), "de")
            watch.close()

        with self.db.watch() as watch:
            connection = watch._inner._connection
            with self.child(work):
                self.db.batch(Batch().put("d", "0").put("e", "0"))
            self.db.put("f", "0")
            self.assertEqual(keys([next(watch)]), "d")
            self.assertIs(watch._inner._connection, connection)

    def test_a_thread_that_waits_for_an_event_does_not_block_the_child(self):
        with self.db.watch() as watch, ThreadPoolExecutor(1) as other_thread:
            # A thread holds this lock while it waits.
            in_use = watch._inner._connection.stream._in_use
            other_thread.submit(in_use.acquire).result()
            with self.child(lambda: self.assertEqual(next(watch).key, b"d")):
                other_thread.submit(in_use.release).result()
                self.db.put("d", "0")

    def test_an_async_watch_continues_in_the_loop_of_the_child(self):
        async def work(watch):
            self.assertEqual((await anext(watch)).key, b"d")
            await watch.close()

        async def run():
            async with AsyncClient(SERVER) as db, await db.watch() as watch:
                # This leaves a task that reads.
                with self.assertRaises(TimeoutError):
                    await asyncio.wait_for(anext(watch), 0.01)
                with self.child(lambda: asyncio.run(work(watch))):
                    self.db.put("d", "0")
                self.assertEqual((await anext(watch)).key, b"d")

        asyncio.run(run())

    def test_closing_an_async_watch_leaves_the_parent_listening(self):
        """The event loops of both processes share one list of sockets in the kernel."""

        async def run():
            async with AsyncClient(SERVER) as db, await db.watch() as watch:
                connection = watch._connection
                self.in_child(lambda: asyncio.run(watch.close()))
                await db.put("d", "0")
                self.assertEqual((await anext(watch)).key, b"d")
                self.assertIs(watch._connection, connection)

        asyncio.run(run())

    def test_a_child_keeps_no_connection_of_its_parent_open(self):
        server = self.mock(lambda _: b'HTTP/1.1 200 OK\r\n\r\n{"progress":1}\n')

        async def run():
            async with AsyncClient(server.address) as db, await db.watch() as watch:
                with self.child(lambda: None):
                    await watch.close()
                    await asyncio.to_thread(until, lambda: not server.open)

        asyncio.run(run())


class Leases(ForkCase):
    def test_a_renewing_lock_stays_with_the_parent(self):
        def work():
            with self.assertRaisesRegex(FirnError, "fork.*lock_lost"), lock:
                self.db.transact(lambda tx: (lock.check(tx), tx.delete("a")))
            self.assertEqual((lock.is_held, lock.wait_lost(0)), (False, True))
            self.assertRaisesRegex(FirnError, "fork.*lock_lost", lock.extend, 600)
            self.assertRaisesRegex(FirnError, "fork.*lock_lost", lock.release)

        with self.db.lock("lock", ttl=600, renew=True) as lock:
            self.in_child(work)
            self.assertEqual((lock.is_held, self.db.get("lock").version), (True, lock.token))
            self.assertIsNone(self.db.get("a"))

    def test_a_daemon_takes_over_a_lock_that_does_not_renew(self):
        def work():
            with lock:
                lock.extend(900)
                self.assertTrue(lock.is_held)

        lock = self.db.lock("lock", ttl=600)
        self.in_child(work)
        self.assertIsNone(self.db.get("lock"))

    def test_a_call_that_is_under_way_is_not_retried_by_the_child(self):
        """Under gevent, the child inherits such calls, for example the renewal of a lock."""
        parent = os.getpid()
        children = []

        def fork_once(_):
            if not children:
                children.append(os.fork())

        script("refuse overloaded")
        outcome = None
        try:
            with patch("time.sleep", fork_once):
                self.proxied.put("a", "1")
        except FirnError as error:
            outcome = error.code
        finally:
            if os.getpid() != parent:
                os._exit(outcome != "forked")
        self.assertEqual((outcome, os.waitpid(children[0], 0)[1]), (None, 0))

    def test_a_child_does_not_free_the_snapshot_of_a_range(self):
        entries = self.db.range(page=1)
        next(entries)
        self.in_child(entries.close)
        self.assertEqual(keys(entries), "bc")


class Gunicorn(unittest.TestCase):
    def check(self, db, worker_class, patch_at_import=""):
        self.addCleanup(db.close)
        log = Path(self.enterContext(tempfile.TemporaryDirectory())) / "log"
        db.delete_range(all=True)
        with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as stderr:
            url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
            command = [sys.executable, "-B", "-m", "gunicorn", "--preload", "--no-control-socket"]
            command += [f"--workers={WORKERS}", f"--worker-class={worker_class}", f"--bind=fd://{listener.fileno()}"]
            command += [f"--pythonpath={Path(__file__).parent}", "preloaded_app"]
            environment = os.environ | {"PATCH_AT_IMPORT": patch_at_import}
            gunicorn = subprocess.Popen(command, env=environment, pass_fds=[listener.fileno()], stderr=stderr)
        self.addCleanup(gunicorn.wait)
        self.addCleanup(gunicorn.terminate)
        self.addCleanup(lambda: self.assertNotIn("Traceback", log.read_text()))

        def wait_for_all_workers(flags):
            expected = {"mirrored": flags, "watched": flags, "is_current": True, "is_held": False}
            right = set()

            def ask():
                response = control.get(f"{url}?{len(flags)}", headers={"Connection": "close"}).raise_for_status()
                if response.json() == expected:
                    right.add(response.headers["worker"])
                return len(right) == WORKERS

            until(ask)

        wait_for_all_workers(FLAGS[:1])
        for flag in FLAGS[1:]:
            db.put(flag, "")
        wait_for_all_workers(FLAGS)

    def test_threads(self):
        self.check(Client(SERVER), "sync")

    def test_gevent_from_the_fork_on(self):
        self.check(Client(SERVER), "gevent")

    def test_gevent_from_the_start_with_tls(self):
        tls = ssl.create_default_context(cafile=os.environ["CA"])
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        db = Client(os.environ["SECURE"], tls=tls, password=os.environ["PASSWORD"])
        self.check(db, "gevent", patch_at_import="yes")


if __name__ == "__main__":
    unittest.main()
