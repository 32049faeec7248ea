"""Tests of the wait for a lock. The setup is that of test_client.py."""

import asyncio
import base64
import collections
import json
import math
import os
import re
import signal
import subprocess
import sys
import time
import unittest
import uuid
from concurrent import futures
from contextlib import suppress
from http import HTTPStatus
from unittest.mock import patch
from urllib.parse import parse_qsl, urlsplit

from firn_client import AsyncClient, Batch, Client, ConditionFailed, FirnError
from mock_store import WAIT_SECONDS, MockStore, problem
from test_client import PROXY, SERVER, control, script
from test_features import until

LONG = 600
WORKERS = 20
TURNS = 10 * WORKERS


def wait_for_waiters(count):
    def waiters():
        return float(re.search(r"(?m)^firn_waiting_puts (\S+)", control.get(f"http://{SERVER}/metrics").text)[1])

    until(lambda: waiters() == count)


def wait_for_line(db, count):
    """Waits until so many callers of a blocking client stand in its own line."""
    turns = db._inner._transport.sessions.current().lock_turns
    until(lambda: len(turns._groups.get(("all", b""), ())) == count)


def query_of(request):
    return dict(parse_qsl(urlsplit(request.path).query))


def milliseconds(text):
    return int(text.removesuffix("ms"))


class Case(unittest.TestCase):
    def setUp(self):
        self.waiters = []
        # This runs last, when the clients are closed.
        self.addCleanup(self.wait_for_background)
        self.db = self.connect()
        self.db.delete_range(all=True)
        self.threads = futures.ThreadPoolExecutor(2 * WORKERS)
        self.addCleanup(self.threads.shutdown, wait=False)
        script()

    def wait_for_background(self):
        """The next test would count a waiter that is left over."""
        self.assertFalse(futures.wait(self.waiters, WAIT_SECONDS).not_done)
        wait_for_waiters(0)

    def connect(self, address=SERVER, **settings):
        return self.enterContext(Client(address, **settings))

    def start_waiter(self, db=None, key="lock"):
        waiter = self.threads.submit((db or self.connect()).lock, key, ttl=LONG, wait=LONG)
        self.waiters.append(waiter)
        return waiter


class WithOneRequest(Case):
    """Between two requests, a waiter is not in the server's queue. So here it makes only one."""

    def setUp(self):
        super().setUp()
        self.enterContext(patch("firn_client._lock_wait._LONGEST_REQUEST", LONG))


class Order(WithOneRequest):
    def test_waiters_get_the_lock_in_the_order_of_arrival(self):
        lock = self.db.lock("lock", ttl=LONG)
        waiters = []
        for _ in range(5):
            waiters.append(self.start_waiter())
            wait_for_waiters(len(waiters))
        while waiters:
            self.assertFalse(any(waiter.done() for waiter in waiters))
            lock.release()
            lock = waiters.pop(0).result(WAIT_SECONDS)

    def test_threads_get_equal_shares(self):
        def work(worker):
            db = self.connect()
            while len(turns) < TURNS:
                with db.lock("lock", ttl=LONG, wait=math.inf) as lock:
                    turns.append((worker, lock.token))
                    # A worker that is stalled outside the queue is owed no turn.
                    if len(turns) < TURNS:
                        wait_for_waiters(WORKERS - 1)

        turns = []
        list(self.threads.map(work, range(WORKERS)))
        shares = collections.Counter(worker for worker, _ in turns)
        tokens = [token for _, token in turns]
        self.assertEqual(len(shares), WORKERS)
        self.assertLessEqual(max(shares.values()), 2 * min(shares.values()), shares)
        self.assertEqual(tokens, sorted(set(tokens)))
        self.assertEqual(self.db.count(), 0)

    def test_the_tasks_of_a_client_share_one_waiter_and_keep_their_order(self):
        async def take(db, number):
            async with await db.lock("lock", ttl=LONG, wait=LONG):
                order.append(number)

        async def run():
            async with AsyncClient(PROXY) as db:
                tasks = [asyncio.create_task(take(db, number)) for number in range(50)]
                await asyncio.to_thread(wait_for_waiters, 1)
                self.assertEqual(len(script()), 2)
                held.release()
                await asyncio.gather(*tasks)

        order = []
        held = self.db.lock("lock", ttl=LONG)
        asyncio.run(run())
        self.assertEqual(order, list(range(50)))

    def test_an_expiry_is_noticed(self):
        self.db.lock("lock", ttl=LONG)
        waiter = self.start_waiter()
        wait_for_waiters(1)
        self.db.batch(Batch().expire("lock", 0.05))
        self.assertTrue(waiter.result(WAIT_SECONDS).is_held)

    def test_waiters_do_not_take_the_connection_of_the_release(self):
        db = self.connect(connections=1)
        keys = [f"lock {number}" for number in range(8)]
        locks = [db.lock(key, ttl=LONG) for key in keys]
        waiters = [self.start_waiter(db, key) for key in keys]
        wait_for_waiters(len(keys))
        self.assertEqual(db.count(), len(keys))
        for lock, waiter in zip(locks, waiters, strict=True):
            lock.release()
            self.assertGreater(waiter.result(WAIT_SECONDS).token, lock.token)


class Leaving(WithOneRequest):
    def test_a_killed_waiter_gets_no_lock(self):
        held = self.db.lock("lock", ttl=LONG)
        text = f"import firn_client; firn_client.Client('{SERVER}').lock('lock', ttl=600, wait=600)"
        with subprocess.Popen([sys.executable, "-c", text]) as process:
            try:
                wait_for_waiters(1)
            finally:
                process.kill()
        wait_for_waiters(0)
        held.release()
        self.assertIsNone(self.db.get("lock"))

    def test_a_cancelled_waiter_gets_no_lock_and_the_next_moves_up(self):
        async def run():
            async with AsyncClient(SERVER) as db:
                alone = asyncio.create_task(db.lock("lock", ttl=LONG, wait=LONG))
                await asyncio.to_thread(wait_for_waiters, 1)
                alone.cancel()
                await asyncio.to_thread(wait_for_waiters, 0)
                held.release()
                self.assertIsNone(await db.get("lock"))

                again = await db.lock("lock", ttl=LONG)
                first, second, third = [asyncio.create_task(db.lock("lock", ttl=LONG, wait=LONG)) for _ in range(3)]
                await asyncio.sleep(0)
                second.cancel()
                first.cancel()
                await asyncio.wait([first, second])
                await asyncio.to_thread(wait_for_waiters, 1)
                await again.release()
                self.assertGreater((await third).token, again.token)

        held = self.db.lock("lock", ttl=LONG)
        asyncio.run(run())

    def test_a_caller_behind_another_keeps_its_own_deadline(self):
        held = self.db.lock("lock", ttl=LONG)
        first = self.start_waiter(self.db)
        wait_for_waiters(1)
        self.assertRaisesRegex(FirnError, "lock_busy", self.db.lock, "lock", ttl=LONG, wait=0.05)
        held.release()
        self.assertTrue(first.result(WAIT_SECONDS).is_held)

    def test_closing_the_client_ends_all_its_waits(self):
        self.db.lock("lock", ttl=LONG)
        db = self.connect()
        waiters = [self.start_waiter(db) for _ in range(3)]
        wait_for_line(db, 3)
        wait_for_waiters(1)
        db.close()
        self.assertEqual({waiter.exception(WAIT_SECONDS).code for waiter in waiters}, {"client_closed"})

    def test_a_forked_child_does_not_wait_behind_the_threads_of_its_parent(self):
        held = self.db.lock("lock", ttl=LONG)
        waiter = self.start_waiter(self.db)
        wait_for_waiters(1)
        child = os.fork()
        if child == 0:
            try:
                self.db.lock("lock", ttl=LONG, wait=LONG)
            finally:
                os._exit(0)
        self.addCleanup(os.waitpid, child, 0)
        self.addCleanup(os.kill, child, signal.SIGKILL)
        wait_for_waiters(2)
        self.assertTrue(held.is_held and not waiter.done())


class Requests(Case):
    def setUp(self):
        super().setUp()
        self.store = self.enterContext(MockStore())

    def test_taking_and_releasing_are_one_request_each(self):
        proxied = self.connect(PROXY)
        for wait in [0, LONG]:
            lock = proxied.lock("lock", ttl=LONG, wait=wait)
            self.assertEqual(len(script()), 1)
            lock.release()
            self.assertEqual(len(script()), 1)

    def test_all_requests_of_a_wait_have_one_key_and_keep_its_place(self):
        waiter = self.start_waiter(self.connect(self.store.address))
        requests = []
        for code in ["lock_busy", "lock_busy", "no_leader"]:
            requests.append(self.store.next_blocking())
            requests[-1].refuse(code)
        requests.append(self.store.next_blocking())
        requests[-1].reply({"versions": [7], "waited_ms": 0})
        self.assertEqual(waiter.result(WAIT_SECONDS).token, 7)
        queries = [query_of(request) for request in requests]
        self.assertEqual([query["wait"] for query in queries], ["0ms", "1000ms", "1000ms", "1000ms"])
        self.assertEqual({query["idempotency_key"] for query in queries}, {requests[0].ops[0]["value"]})
        waited = [milliseconds(query["waited"]) for query in queries[1:]]
        # The retry comes after a pause.
        self.assertTrue(waited[0] <= waited[1] < waited[2], waited)

    def test_a_lock_that_was_busy_is_awaited_at_once(self):
        proxied = self.connect(PROXY)
        with self.db.lock("lock", ttl=LONG):
            self.assertRaisesRegex(FirnError, "lock_busy", proxied.lock, "lock", ttl=LONG)
        script()
        for key in ["lock", "other"]:
            proxied.lock(key, ttl=LONG, wait=LONG)
        self.assertEqual([re.search(r"wait=(\w+)", line)[1] for line in script()], ["1000ms", "0ms"])

    def test_a_waiter_pauses_if_the_server_has_no_room(self):
        with patch("firn_client._io.BlockingIo.sleep") as sleep:
            waiter = self.start_waiter(self.connect(self.store.address))
            self.store.next_blocking().refuse("lock_busy")
            self.store.next_blocking().reply(problem("lock_busy") | {"retry_after_ms": 250}, HTTPStatus.CONFLICT)
            self.store.next_blocking().reply({"versions": [7], "waited_ms": 0})
            waiter.result(WAIT_SECONDS)
        sleep.assert_called_once_with(0.25)

    def test_the_lease_begins_with_the_write(self):
        waiter = self.start_waiter(self.connect(self.store.address))
        self.store.next_blocking().refuse("lock_busy")
        request = self.store.next_blocking()
        with patch("time.time", return_value=time.time() + LONG) as clock:
            request.reply({"versions": [7], "waited_ms": LONG * 1000})
            lock = waiter.result(WAIT_SECONDS)
            self.assertTrue(lock.is_held)
            clock.return_value += LONG
            self.assertFalse(lock.is_held)

    def test_a_stored_result_is_extended_at_once(self):
        script("lose")
        lock = self.connect(PROXY).lock("lock", ttl=LONG)
        self.assertEqual(len(script()), 4)
        self.assertGreater(self.db.get("lock").version, lock.token)

    def test_a_busy_lock_is_a_certain_outcome(self):
        self.db.lock("lock", ttl=LONG)
        script("lose")
        self.assertRaisesRegex(FirnError, "lock_busy", self.connect(PROXY).lock, "lock", ttl=LONG)

    def test_a_cancelled_waiter_frees_a_lock_that_it_may_have_got(self):
        async def run():
            async with AsyncClient(self.store.address) as db:
                waiter = asyncio.create_task(db.lock("lock", ttl=LONG, wait=LONG))
                put = await asyncio.to_thread(self.store.next_blocking)
                waiter.cancel()
                return put, await asyncio.to_thread(self.store.next_blocking)

        put, release = asyncio.run(run())
        self.assertEqual([op["op"] for op in release.ops], ["check", "delete"])
        self.assertEqual(base64.b64decode(release.ops[0]["if_value_b64"]).decode(), put.ops[0]["value"])

    def test_a_waiter_polls_if_its_client_has_no_room(self):
        with patch("firn_client._lock_wait._MOST_WAITING_REQUESTS", 0):
            waiter = self.start_waiter(self.connect(self.store.address))
            first = self.store.next_blocking()
            first.refuse("lock_busy")
            second = self.store.next_blocking()
            second.reply({"versions": [7], "waited_ms": 0})
            self.assertEqual(waiter.result().token, 7)
        self.assertEqual(second.path, first.path)

    def test_the_wait_goes_on_if_a_failover_outlasts_the_lock(self):
        waiter = self.start_waiter(self.connect(self.store.address))
        self.store.next_blocking().reply({"versions": [7]})
        self.store.next_blocking().refuse("not_found")
        self.store.next_blocking().reply({"versions": [9], "waited_ms": 0})
        self.assertEqual(waiter.result().token, 9)

    def test_a_wait_may_be_longer_than_the_timeout(self):
        waiter = self.start_waiter(self.connect(self.store.address, timeout=LONG))
        self.store.next_blocking().refuse("lock_busy")
        with patch("firn_client._lock_wait._LONGEST_REQUEST", LONG):
            self.store.next_blocking().refuse("lock_busy")
            self.store.next_blocking().refuse("lock_busy")
            request = self.store.next_blocking()
        request.reply({"versions": [7], "waited_ms": 0})
        self.assertTrue(waiter.result(WAIT_SECONDS).is_held)
        self.assertGreater(int(request.headers["kv-timeout"]), LONG * 1000)

    def test_a_wait_that_a_child_inherits_fails(self):
        """Under gevent, the waiter goes on in the child. Both would take the lock with one ID."""
        waiter = self.start_waiter(self.connect(self.store.address))
        request = self.store.next_blocking()
        with patch("firn_client._wire.this_process", return_value=None):
            request.refuse("lock_busy")
            self.assertEqual(waiter.exception(WAIT_SECONDS).code, "forked")


class Exclusion(Case):
    def test_holders_that_only_put_if_absent_exclude_these(self):
        def put_if_absent():
            while True:
                with suppress(ConditionFailed):
                    return self.db.put("lock", uuid.uuid4().hex, ttl=LONG, if_absent=True)
                time.sleep(0.005)

        def work(is_plain):
            db = self.connect()
            for _ in range(10):
                token = put_if_absent() if is_plain else db.lock("lock", ttl=LONG, wait=LONG).token
                db.put("tokens", json.dumps([*db.get("tokens").json(), token]))
                db.delete("lock", if_version=token)

        self.db.put("tokens", "[]")
        list(self.threads.map(work, [True, False] * 2))
        tokens = self.db.get("tokens").json()
        self.assertEqual((len(tokens), tokens), (40, sorted(set(tokens))))

    def test_the_longest_key(self):
        key = "k" * 65_535
        held = self.db.lock(key, ttl=LONG)
        waiter = self.start_waiter(key=key)
        # Each 4 KiB of a key count as one more waiter.
        wait_for_waiters(1 + len(key) // 4096)
        held.release()
        self.assertTrue(waiter.result(WAIT_SECONDS).is_held)
        self.assertRaisesRegex(FirnError, "key_too_large", self.db.lock, "k" * 70_000, ttl=LONG, wait=LONG)


if __name__ == "__main__":
    unittest.main()
