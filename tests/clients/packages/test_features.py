"""Tests of pools, probes, snapshots, renewals and mirrors. The setup is that of test_client.py."""

import asyncio
import gc
import json
import os
import socket
import ssl
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest.mock import patch

import uvloop
from firn_client import AsyncClient, Batch, Client, ConditionFailed, FirnError, Json, OutcomeUnknown
from firn_client._http import Connection
from firn_client._io import AsyncIo, BlockingIo, run_blocking
from test_client import PROXY, SERVER, control, keys, script

LARGE = bytes(range(256)) * 4096
COUNT = b'HTTP/1.1 200 OK\r\ncontent-length: 11\r\n\r\n{"count":1}'
POOL_SIZE = 4


def vectors(name):
    return json.loads(Path(__file__).with_name(name).read_text())


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


@contextmanager
def name_for(*addresses):
    """Yields a client's address whose name resolves to these."""
    found = [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", address) for address in addresses]
    with patch("socket.getaddrinfo", return_value=found):
        yield "localhost:1"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self):
        self.server.open.add(self)
        with suppress(OSError):
            super().handle()
        self.server.open.remove(self)

    def do_GET(self):
        if self.path != "/livez":
            self.server.calls.append((self.client_address, self.headers["kv-call"]))
        self.wfile.write(self.server.answer(self))

    do_DELETE = do_GET


class Case(unittest.TestCase):
    def setUp(self):
        self.db = self.enterContext(Client(SERVER))
        self.proxied = self.enterContext(Client(PROXY))
        self.db.delete_range(all=True)
        self.db.batch(Batch().put("a", "0").put("b", "0").put("c", "0"))
        script()

    def mock(self, answer):
        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        vars(server).update(answer=answer, open=set(), calls=[], address=f"127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        self.addCleanup(server.shutdown)
        return server

    def interfere(self):
        self.db.batch(Batch().increment("a").increment("b"))


class Connections(Case):
    def test_threads_share_a_bounded_pool(self):
        server = self.mock(lambda _: COUNT)
        with Client(server.address, connections=3) as db, ThreadPoolExecutor(20) as threads:
            self.assertEqual(sum(threads.map(lambda _: db.count(), range(200))), 200)
        self.assertLessEqual(len(dict(server.calls)), 3)
        until(lambda: not server.open)

    def test_one_stale_connection_condemns_the_idle_ones(self):
        all_connected = threading.Barrier(POOL_SIZE, timeout=60)
        stale = set()
        used_stale = []

        def answer(request):
            if "fill" in request.path:
                all_connected.wait()
                stale.add(request)
            elif request in stale:
                used_stale.append(request)
                request.close_connection = True
                return b""
            return COUNT

        async def run():
            async with AsyncClient(server.address) as db:
                await asyncio.gather(*(db.count(prefix="fill") for _ in range(POOL_SIZE)))
                await db.count()

        server = self.mock(answer)
        with self.subTest("blocking"), Client(server.address) as db, ThreadPoolExecutor(POOL_SIZE) as threads:
            list(threads.map(lambda _: db.count(prefix="fill"), range(POOL_SIZE)))
            db.count()
            self.assertEqual(len(used_stale), 1)
        used_stale.clear()
        with self.subTest("asyncio"):
            asyncio.run(run())
            self.assertEqual(len(used_stale), 1)

    def test_an_address_that_drops_packets_leaves_time_for_the_next(self):
        # A listener whose backlog is full ignores further connections.
        deaf = self.enterContext(socket.create_server(("127.0.0.1", 0), backlog=1))
        for _ in range(4):
            filler = self.enterContext(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(deaf.getsockname())
        server = self.mock(lambda _: COUNT)
        with name_for(deaf.getsockname(), server.server_address) as address:
            self.assertEqual(asyncio.run(AsyncClient(address).count()), 1)

    def test_a_cancelled_connect_under_uvloop_closes_no_file_of_the_program(self):
        """If uvloop is given a connected socket, a cancellation closes its descriptor twice."""

        async def cancel_after(turns):
            async with AsyncClient(SERVER) as db:
                call = asyncio.create_task(db.get("a"))
                for _ in range(turns):
                    await asyncio.sleep(0)
                call.cancel()
                outcome = await asyncio.gather(call, return_exceptions=True)
                await asyncio.sleep(0.01)
                with tempfile.TemporaryFile(buffering=0) as own_file:
                    del call, outcome
                    await asyncio.sleep(0.01)
                    gc.collect()
                    self.assertEqual(own_file.write(b"x"), 1)

        for turns in range(1, 12):
            uvloop.run(cancel_after(turns))

    def test_a_refusal_at_the_next_address_does_not_hide_a_bad_certificate(self):
        secure = ("127.0.0.1", int(os.environ["SECURE"].rpartition(":")[2]))
        with name_for(secure, ("127.0.0.1", 1)), self.assertRaises(ssl.SSLCertVerificationError):
            asyncio.run(AsyncIo().connect("localhost", 1, ssl.create_default_context(), timeout=60))

    def test_the_addresses_of_a_name_share_one_timeout(self):
        timeouts = []

        def time_out(connecting, _):
            timeouts.append(connecting.gettimeout())
            raise TimeoutError

        with name_for(*[("127.0.0.1", 1)] * 4), patch("socket.socket.connect", time_out):
            self.assertRaises(TimeoutError, run_blocking, BlockingIo().connect("localhost", 1, None, timeout=8))
        self.assertEqual(timeouts, [2] * 4)

    def test_a_queue_that_moves_uses_up_only_a_chosen_timeout(self):
        async def run(**settings):
            async def call():
                await db.count()
                clock.return_value += 10

            async with AsyncClient(SERVER, connections=1, **settings) as db:
                return (await asyncio.gather(*(call() for _ in range(40)), return_exceptions=True)).count(None)

        with patch("time.monotonic", return_value=0) as clock:
            self.assertIn(asyncio.run(run()), range(30, 36))
            self.assertLess(asyncio.run(run(timeout=30)), 6)

    def test_a_dropped_watch_closes_its_connection(self):
        server = self.mock(lambda _: b'HTTP/1.1 200 OK\r\n\r\n{"progress":1}\n')

        def is_closed():
            gc.collect()
            return not server.open

        async def run():
            async with AsyncClient(server.address) as db:
                await db.watch()
                await asyncio.to_thread(until, is_closed)

        with Client(server.address) as db:
            db.watch()
            until(is_closed)
        asyncio.run(run())

    def test_a_watch_leaves_the_connections_to_calls(self):
        with Client(SERVER, connections=1) as db, db.watch() as watch:
            self.assertEqual(db.put("a", "1"), next(watch).version)

    def test_cancelled_calls_and_ended_loops_leak_nothing(self):
        server = self.mock(lambda request: b"" if "silent" in request.path else COUNT)
        db = AsyncClient(server.address, connections=2)

        async def run():
            for steps in range(12):
                calls = [asyncio.create_task(db.count(prefix="silent")) for _ in range(5)]
                for _ in range(steps):
                    await asyncio.sleep(0)
                for call in calls:
                    call.cancel()
                    await asyncio.sleep(0)
                self.assertEqual(await db.count(), 1)

        for _ in range(2):
            asyncio.run(run())
            until(lambda: not server.open)

    def test_a_slow_call_is_sent_once(self):
        probes = threading.Semaphore(0)

        def answer(request):
            if request.path == "/livez":
                probes.release()
                number = server.calls[0][1].removeprefix(request.headers["kv-probe"] + "-")
                return f"HTTP/1.1 204 OK\r\nkv-node: n\r\nkv-calls: 0,{number}\r\n\r\n".encode()
            # These outlast the silence limit.
            for _ in range(5):
                probes.acquire()
            return COUNT

        server = self.mock(answer)
        with Client([server.address] * 3, timeout=60) as db:
            self.assertEqual((db.count(), len(server.calls)), (1, 1))

    def test_what_a_proxy_may_respond(self):
        chunked = b'HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nb\r\n{"count":1}\r\n0\r\n\r\n'
        good = [chunked, b"HTTP/1.1 103 Hint\r\n\r\n" + COUNT, b'HTTP/1.0 200 OK\r\n\r\n{"count":1}']
        replies = [b"nonsense", COUNT[:-1], b"HTTP/1.1 502 Bad\r\n\r\n<html>", *good]

        def answer(request):
            request.close_connection = True
            return replies.pop(0)

        with Client(self.mock(answer).address) as db:
            self.assertEqual(([db.count() for _ in good], replies), ([1, 1, 1], []))

    def test_large_values_travel_as_bytes(self):
        version = self.proxied.put("..", LARGE, ttl=600, if_absent=True)
        entry = self.proxied.get("..")
        self.assertEqual([line.split()[0] for line in script()], ["PUT", "GET"])
        self.assertEqual((entry.value, entry.version, [entry]), (LARGE, version, self.db.multi_get([".."])))
        for key, condition in [("a", {"if_absent": True}), ("z", {"if_exists": True}), ("a", {"if_version": version})]:
            self.assertRaisesRegex(ConditionFailed, f"key '{key}'", self.db.put, key, LARGE, **condition)
        self.assertRaises(TypeError, self.db.put, "a", LARGE, if_version=None)
        self.db.put("..", Json("x" * 5000), if_version=version)
        self.assertEqual(self.db.get("..").type, "json")

    def test_bytes_fail_as_json_does(self):
        def failure(call, *arguments, **options):
            with self.assertRaises(FirnError) as raised:
                call(*arguments, **options)
            return raised.exception.code, raised.exception.problem.get("index")

        control.post(f"http://{SERVER}/v1/command", json=["SADD", "set", "1"]).raise_for_status()
        missing = self.db.namespace("missing")
        for db in [self.db, missing]:
            self.assertEqual(failure(db.get, "set"), failure(db.multi_get, ["set"]))
            for options in [{"if_absent": True}, {"if_version": 2**64}, {"if_version": 2**64 - 1}, {"ttl": -1}]:
                self.assertEqual(failure(db.put, "a", "x" * 5000, **options), failure(db.put, "a", "x", **options))

    def test_asyncio_with_tls(self):
        tls = ssl.create_default_context(cafile=os.environ["CA"])
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        db = AsyncClient(os.environ["SECURE"], tls=tls, password=os.environ["PASSWORD"])
        asyncio.run(db.put("large", LARGE * 4))
        self.assertEqual(asyncio.run(db.get("large")).value, LARGE * 4)

    def test_an_own_key_is_never_dropped(self):
        for index, case in enumerate(vectors("own_keys.json")):
            self.db.put("n", "0")
            script(case["script"])
            try:
                self.proxied.batch(Batch().increment("n"), idempotency_key=f"case-{index}")
                outcome = "ok"
            except FirnError as error:
                outcome = "unknown" if isinstance(error, OutcomeUnknown) else error.code
            keyed = [f"idempotency_key=case-{index} " in line for line in script()]
            seen = {"outcome": outcome, "applied": self.db.get("n").json(), "keyed": sum(keyed)}
            self.assertEqual({"script": case["script"], "keyless": keyed.count(False), **seen}, case)

    def test_another_client_repeats_a_write(self):
        for db in [self.db, self.proxied]:
            self.db.batch(Batch().put("a", "0").put("b", "0").put("c", "0").put("d", "0"))
            db.put("a", "1", idempotency_key="put&+%")
            db.put("b", LARGE, idempotency_key="large")
            db.delete("c", idempotency_key="delete")
            db.delete_range(prefix="d", idempotency_key="range")
        self.assertEqual([entry.value for entry in self.db.range()], [b"0"] * 4)
        self.assertRaises(ValueError, self.db.delete, "a", idempotency_key="")


class Ranges(Case):
    def test_a_short_range_is_one_request_without_a_snapshot(self):
        self.assertEqual(keys(self.proxied.range(limit=2)), "ab")
        self.assertEqual(["snapshot" in line for line in script()], [False])

    def test_a_range_without_a_snapshot_sees_later_writes(self):
        entries = self.db.range(page=1, snapshot=False)
        next(entries)
        self.db.put("d", "0")
        self.assertEqual(keys(entries), "bcd")

    def test_a_slow_loop_keeps_its_snapshot_alive(self):
        entries = self.proxied.range(page=2)
        next(entries)
        with patch("time.monotonic", return_value=time.monotonic() + 11):
            self.assertEqual(keys(entries), "bc")
        self.assertEqual(["count_only" in line for line in script()], [False, True, False])

    def test_a_snapshot_is_kept_alive_during_one_entry(self):
        page = b'{"entries":[{"key":"a"}],"next_cursor":"c","snapshot":"s"}'
        server = self.mock(lambda _: b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(page), page))

        def wait_for_renewals():
            server.calls.clear()
            until(lambda: len(server.calls) > 3)

        async def run():
            async with AsyncClient(server.address) as db:
                async for _ in db.range():
                    await asyncio.to_thread(wait_for_renewals)
                    break

        with patch("firn_client._range._KEEP_ALIVE_SECONDS", 0.05), Client(server.address) as db:
            asyncio.run(run())
            for _ in db.range():
                wait_for_renewals()
                break
        until(lambda: not any(isinstance(thread, threading.Timer) for thread in threading.enumerate()))


class Transactions(Case):
    def test_a_reader_finishes_beside_a_writer(self):
        runs = []

        def read(tx):
            runs.append(tx.range(page=2)[0].value)
            self.interfere()
            if len(runs) == 2:
                script("refuse snapshot_expired")
            with suppress(FirnError):
                return runs[-1] == tx.get("b").value and tx.get("") is None

        self.assertEqual((self.proxied.transact(read), len(runs)), (True, 3))
        self.assertIn("DELETE /v1/snapshots/", script()[-1])

    def test_writers_take_turns(self):
        runs = []

        async def add(tx):
            runs.append(tx)
            tx.put("a", str((await tx.get("a")).json() + 1))

        async def run():
            async with AsyncClient(SERVER, timeout=600) as db:
                await asyncio.gather(*(db.transact(add) for _ in range(80)))

        asyncio.run(run())
        self.assertEqual(self.db.get("a").json(), 80)
        self.assertLess(len(runs), 3 * 80)

    def test_a_slow_writer_finishes_beside_another_client(self):
        def add(tx, seconds=0):
            tx.put("a", str(tx.get("a").json() + 1))
            time.sleep(seconds)

        with Client(SERVER, timeout=60) as db, ThreadPoolExecutor(1) as threads:
            slow = threads.submit(db.transact, lambda tx: add(tx, 0.3))
            added = 1
            while not slow.done():
                self.db.transact(add)
                added += 1
        self.assertEqual((slow.result(), self.db.get("a").json()), (None, added))

    def test_a_write_says_how_long_it_may_be_held(self):
        def headers_of(work):
            with patch.object(Connection, "request", autospec=True, side_effect=Connection.request) as request:
                work()
            headers = next(call.args[1].headers for call in request.call_args_list if call.args[1].method == "POST")
            return headers.get("KV-Max-Wait"), "KV-Transaction" in headers

        hurried = self.enterContext(Client(SERVER, timeout=9.5))
        self.assertEqual(headers_of(lambda: hurried.transact(lambda tx: tx.delete("a"))), ("4750", True))
        self.assertEqual(headers_of(lambda: self.db.delete("a")), (None, False))
        self.assertEqual(headers_of(self.db.lock("lock", ttl=600).release), ("0", False))

    def test_a_request_says_how_long_it_waits(self):
        hurried = self.enterContext(Client(SERVER, timeout=9.5))
        with patch.object(Connection, "request", autospec=True, side_effect=Connection.request) as request:
            hurried.get("a")
        self.assertIn(int(request.call_args_list[0].args[2]["KV-Timeout"]), range(1, 9501))

    def test_a_conflict_names_its_key(self):
        def write(tx):
            tx.put("c", tx.get("c").value + tx.get("b").value)
            self.interfere()
            clock.return_value += 31

        with patch("time.monotonic", return_value=0) as clock:
            self.assertRaisesRegex(ConditionFailed, "timed out .* key 'b'", self.db.transact, write)
        check = Batch().get("c").check_range(self.db.read_range(prefix="a"))
        self.interfere()
        with self.assertRaisesRegex(ConditionFailed, "range at 'a'") as raised:
            self.db.batch(check)
        self.assertEqual(raised.exception.key, b"a")

    def test_a_function_that_cannot_work_is_an_error(self):
        def generator(tx):
            yield tx.delete("a")

        async def async_generator(tx):
            yield tx.delete("a")

        for function in [generator, async_generator]:
            self.assertRaises(TypeError, self.db.transact, function)
            self.assertRaises(TypeError, asyncio.run, AsyncClient(SERVER).transact(function))
        self.assertRaises(ValueError, list, self.db.transact(lambda tx: (tx.get(key) for key in "ab")))
        self.assertEqual(keys(self.db.transact(lambda tx: (entry for entry in tx.range()))), "abc")


class Locks(Case):
    def test_a_lock_renews_itself_and_reports_its_loss(self):
        lock = self.db.lock("lock", ttl=600, renew=True)
        with patch("time.time", return_value=time.time() + 250) as clock:
            until(lambda: self.db.get("lock").version > lock.token)
            self.assertFalse(lock.wait_lost(0))
            self.db.put("lock", "another holder")
            clock.return_value += 250
            self.assertTrue(lock.wait_lost(60))
        self.assertEqual((lock.is_held, self.db.get("lock").text()), (False, "another holder"))

    def test_a_holder_gives_up_before_the_store_and_for_good(self):
        with self.db.lock("lock", ttl=600) as lock:
            with patch("time.time", return_value=time.time() + 550):
                self.assertFalse(lock.is_held)
            lock.extend(600)
            self.assertFalse(lock.is_held)

    def test_an_older_snapshot_does_not_end_a_lock(self):
        def read(tx):
            name = tx.get("a").value + tx.get("b").value
            self.interfere()
            lock = self.db.lock(name, ttl=600)
            with suppress(FirnError):
                lock.check(tx)
            return lock

        self.assertTrue(self.db.transact(read).is_held)

    def test_a_release_does_not_queue_behind_a_burst(self):
        send = Connection.request
        released = asyncio.Event()

        async def hold_counts(connection, request, *arguments):
            if "count_only" in request.target:
                await released.wait()
            return await send(connection, request, *arguments)

        async def release(lock):
            await lock.release()
            released.set()

        async def run():
            async with AsyncClient(SERVER, connections=1) as db:
                lock = await db.lock("lock", ttl=600)
                return await asyncio.gather(*(db.count(prefix="lock") for _ in range(10)), release(lock))

        with patch.object(Connection, "request", hold_counts):
            self.assertEqual(asyncio.run(run())[:10], [0] * 10)

    def test_a_renewal_is_no_conflict_but_a_new_holder_is(self):
        lock = self.db.lock("lock", ttl=600)
        self.db.transact(lambda tx: (lock.check(tx), lock.extend(600), tx.delete("a")))
        with self.assertRaisesRegex(FirnError, "lock_lost"):
            self.db.transact(lambda tx: (lock.check(tx), self.db.put("lock", "other"), tx.delete("b")))
        self.assertEqual(keys(self.db.range(end="d")), "bc")


class Mirrors(Case):
    def reach(self, mirror, names, is_current=True):
        while (keys(mirror.entries()), mirror.is_current) != (names, is_current):
            self.assertTrue(mirror.changed(60))

    def wait_for_watch(self, mirror):
        """A request that is under way would take a step of the next test. A read can explain only one of these."""
        for value in "12":
            self.db.put("last", value)
            until(lambda: mirror.get("last") == self.db.get("last"))

    def test_a_mirror_follows_changes_and_expiry(self):
        with self.db.mirror(end="y") as mirror:
            self.assertEqual(keys(mirror.entries()), "abc")
            self.db.batch(Batch().put("e", Json([1])).put("d", "1").delete_range(end="b").delete("c").put("z", "1"))
            self.reach(mirror, "bde")
            self.db.batch(Batch().expire("b", 0.05).expire("e", 600))
            control.post(f"http://{SERVER}/v1/command", json=[["DEL", "d"], ["SADD", "d", "1"]]).raise_for_status()
            self.reach(mirror, "e")
            self.assertEqual(mirror.get("e"), self.db.get("e"))
            self.db.delete_range(all=True)
            self.reach(mirror, "")
        self.assertEqual((mirror.changed(), mirror.is_current), (False, False))

    def test_a_mirror_that_is_cut_off_says_so_and_starts_over(self):
        script("pass,cut second" + ",close" * 1000)
        with self.proxied.mirror() as mirror:
            self.db.batch(Batch().delete("a").put("d", "second"))
            self.reach(mirror, "abc", is_current=False)
            script("refuse version_too_old")
            self.reach(mirror, "bcd")
            self.assertIn("/range?", script()[1])
            self.wait_for_watch(mirror)

    def test_a_mirror_fails_without_access_and_goes_on_when_that_returns(self):
        self.enterContext(patch("firn_client._mirror._ACCESS_POLL_SECONDS", 0.2))
        for code in ["permission_denied", "unauthenticated"]:
            script("pass" + f",refuse {code}" * 1000)
            with self.proxied.mirror() as mirror:
                self.assertRaisesRegex(FirnError, code, self.reach, mirror, "never")
                self.assertFalse(mirror.is_current)
                self.db.put("d", code)
                script()
                until(lambda: mirror.is_current)
                self.assertEqual(mirror.get("d").text(), code)
                self.wait_for_watch(mirror)

    def test_a_mirror_stops_without_its_client(self):
        mirror = self.db.mirror()
        self.db.close()
        self.assertRaisesRegex(FirnError, "client_closed", self.reach, mirror, "never")


if __name__ == "__main__":
    unittest.main()
