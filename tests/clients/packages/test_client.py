"""Tests of the installed wheel. tests/it/clients/packages.rs starts the servers and the proxy."""

import asyncio
import itertools
import json
import multiprocessing
import os
import re
import ssl
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest.mock import patch

import httpx
from firn_client import AsyncClient, Batch, Client, FirnError, Json, OutcomeUnknown

SERVER = os.environ["SERVER"]
PROXY = os.environ["PROXY"]
DEAD = os.environ["DEAD"]
control = httpx.Client(trust_env=False, timeout=60)


def script(steps=""):
    """Sets what the proxy does next, and returns the requests that it got since the last call."""
    return control.post(f"http://{PROXY}/script", content=steps).text.splitlines()


def keys(entries):
    return b"".join(entry.key for entry in entries).decode()


class PortAsCount(BaseHTTPRequestHandler):
    """Tells a client which connection it has used."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        body = json.dumps({"count": self.client_address[1]}).encode()
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))


class Blocking(unittest.TestCase):
    def setUp(self):
        self.db = self.connect(SERVER)
        self.db.delete_range(all=True)
        script()

    def connect(self, addresses, **settings):
        return self.enterContext(Client(addresses, **settings))

    def fill(self, names):
        for name in names:
            self.db.put(name, "1")

    @contextmanager
    def fails(self, code):
        with self.assertRaises(FirnError) as raised:
            yield
        self.assertEqual(raised.exception.code, code)

    def test_any_bytes_are_a_key(self):
        for key in [b"", b".", b"..", b"a/../b", b"a +%&?#", b"\0\xff", "\ufeff\u2028".encode()]:
            version = self.db.put(key, key)
            entry = self.db.get(key)
            self.assertEqual((entry.key, entry.value, entry.version), (key, key, version))
            self.assertEqual(list(self.db.range(start=key, end=key, include_end=True)), [entry])
            self.db.delete(key, if_version=version)
            self.assertIsNone(self.db.get(key))

    def test_batches_documents_and_namespaces(self):
        self.db.create_namespace("a/b")
        batch = Batch().put("doc", Json({"n": 2**62})).expire("doc", 600).get("doc").increment("n", 2**62 + 1)
        results = self.db.batch(batch.put("x", "1").in_namespace("a/b")).results
        self.assertEqual((results[2].json(), int(results[3].value)), ({"n": 2**62}, 2**62 + 1))
        self.assertIsNotNone(self.db.get("doc").expires_at_ms)
        self.db.batch(Batch().persist("doc"))
        self.assertEqual((self.db.get("doc").type, self.db.get("doc").expires_at_ms), ("json", None))
        self.assertEqual(keys(self.db.namespace("a/b").range()), "x")

    def test_no_condition_or_bound_is_dropped(self):
        self.fill("abc")
        for bounds in [{}, {"prefix": ""}, {"start": b""}, {"prefx": "a"}, {"end": None}, {"all": True, "end": "b"}]:
            self.assertRaises((TypeError, ValueError), self.db.delete_range, **bounds)
        self.assertRaises(TypeError, self.db.delete, "a", if_version=None)
        self.assertRaises(ValueError, self.db.namespace, "..")
        self.assertRaises(TypeError, self.db.delete, "a", if_exists=False)
        self.assertEqual(self.db.count(), 3)
        self.db.delete_range(end="b", include_end=True)
        self.assertEqual(keys(self.db.range()), "c")

    def test_a_wrong_argument_is_refused(self):
        self.assertRaises(TypeError, self.db.multi_get, "ab")
        self.assertRaises(TypeError, self.db.count, prefix=["a"])
        self.assertRaises(TypeError, self.db.lock, "lock", ttl=None)
        self.assertRaises(TypeError, self.db.lock("lock", ttl=600).extend, None)
        self.assertRaisesRegex(ValueError, "shorter", self.db.count, prefix="k" * 65536)
        for timeout in [0, float("nan")]:
            self.assertRaises(ValueError, Client, SERVER, timeout=timeout)
        self.assertEqual(self.connect(SERVER, timeout=float("inf")).count(), 1)

    def test_a_forked_process_has_its_own_connections(self):
        server = self.enterContext(ThreadingHTTPServer(("127.0.0.1", 0), PortAsCount))
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        self.addCleanup(server.shutdown)
        db = self.connect(f"127.0.0.1:{server.server_port}")
        port = db.count()
        child = multiprocessing.get_context("fork").Process(target=lambda: self.assertNotEqual(db.count(), port))
        child.start()
        child.join()
        self.assertEqual((child.exitcode, db.count()), (0, port))

    def test_no_write_is_repeated_after_the_machine_has_slept(self):
        script("lose")
        with patch("time.time", side_effect=itertools.count(step=600)), self.fails("outcome_unknown"):
            self.connect(PROXY).put("a", "1")
        self.assertEqual(len(script()), 1)

    def test_a_write_is_applied_once(self):
        for case in json.loads(Path(__file__).with_name("retries.json").read_text()):
            self.db.put("n", "0")
            script(case["script"])
            try:
                self.connect(PROXY).batch(Batch().increment("n"))
                outcome = "ok"
            except FirnError as error:
                outcome = "unknown" if isinstance(error, OutcomeUnknown) else error.code
            requests = script()
            sent = re.findall(r"idempotency_key=\S+", " ".join(requests))
            seen = {"outcome": outcome, "applied": self.db.get("n").json(), "keyed": sent.count(sent[0])}
            self.assertEqual({"script": case["script"], "keyless": len(requests) - len(sent), **seen}, case)

    def test_a_failed_node_is_left(self):
        for step in ["stall HTTP", "refuse no_leader", "refuse shutting_down"]:
            script(step)
            db = self.connect([DEAD, PROXY, SERVER])
            db.put(step, "1", if_absent=True)
            self.assertEqual(db.get(step).text(), "1")
            self.assertEqual(len(script()), 1)
        with self.fails("unreachable"):
            self.connect(DEAD, timeout=3600).put("a", "1")

    def test_a_range_is_one_snapshot(self):
        self.fill("abc")
        db = self.connect(PROXY)
        entries = db.range(page=1)
        next(entries)
        self.db.batch(Batch().delete("b").put("d", "1"))
        self.assertEqual(keys(entries), "bc")
        for _ in db.range(page=1):
            break
        self.assertIn("DELETE /v1/snapshots/", script("pass,refuse snapshot_expired")[-1])
        self.assertEqual(keys(db.read_range(page=1, reverse=True, limit=2).entries), "dc")

    def test_a_transaction_sees_its_writes_and_new_keys(self):
        self.fill("acd")
        seen = []

        def run(tx):
            tx.delete("a")
            tx.put("e", "2")
            self.assertEqual((tx.get("a"), tx.get("e").text()), (None, "2"))
            seen.append(keys(tx.range(limit=2, page=1) + tx.range(reverse=True, limit=1)))
            if len(seen) == 1:
                self.fill("b")

        self.db.transact(run)
        self.assertEqual((seen, keys(self.db.range())), (["cde", "bce"], "bcde"))

    def test_contradicting_reads_give_no_result_and_no_error(self):
        def read(tx):
            first = tx.get("a")
            if not first:
                self.fill("ab")
            return bool(first) == bool(tx.get("b"))

        def fail(tx):
            tx.put("c", "1")
            raise KeyError(read(tx))

        self.assertTrue(self.db.transact(read))
        self.db.delete_range(all=True)
        self.assertRaisesRegex(KeyError, "True", self.db.transact, fail)
        self.assertIsNone(self.db.get("c"))

    def test_a_watch_resumes(self):
        db = self.connect([PROXY, PROXY])
        self.fill("a")
        snapshot = db.read_range(end="y")
        self.db.batch(Batch().put("b", "\u2028").put("z", "1").put("c", "second").put("d", "third"))
        self.db.delete_range(start="e", end="f")
        script("cut second,refuse version_too_old,stall third")
        with db.watch_after(snapshot) as watch:
            self.assertEqual(keys(next(watch) for _ in range(3)), "bcd")
        with db.watch(end="y", token=watch.token) as resumed:
            event = next(resumed)
        self.assertEqual((event.op, event.key, event.end), ("delete_range", b"e", b"f"))
        script("refuse version_too_old,refuse version_too_old")
        with self.fails("version_too_old"):
            db.watch_after(snapshot)

    def test_a_lock_excludes_and_fences(self):
        late = self.db.lock("lock", ttl=600)
        with self.fails("lock_busy"):
            self.db.lock("lock", ttl=600)
        late.extend(0.01)

        def append_token(_):
            with self.db.lock("lock", ttl=600, wait=60) as lock:
                self.db.put("tokens", Json([*self.db.get("tokens").json(), lock.token]))
                with self.fails("lock_lost"):
                    late.release()

        self.db.put("tokens", Json([late.token]))
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(append_token, range(4)))
        tokens = self.db.get("tokens").json()
        self.assertEqual((len(tokens), tokens), (5, sorted(set(tokens))))

    def test_a_lock_that_expires_during_retries_is_not_returned(self):
        script("lose,lose")
        with self.fails("lock_lost"):
            self.connect(PROXY).lock("lock", ttl=0.001)

    def test_leaving_a_lock_hides_no_error(self):
        with self.assertRaises(KeyboardInterrupt), self.db.lock("lock", ttl=600):
            self.db.delete("lock")
            raise KeyboardInterrupt
        with self.fails("lock_lost"), self.db.lock("lock", ttl=600):
            self.db.delete("lock")
        with self.db.lock("lock", ttl=600) as lock:
            lock.release()

    def test_tls_and_credentials(self):
        secure = os.environ["SECURE"]
        tls = ssl.create_default_context(cafile=os.environ["CA"])
        # The test's certificates lack extensions that Python 3.13 requires.
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.connect(secure, tls=tls, user="default", password=os.environ["PASSWORD"]).put("a", "1")
        reader = self.connect(secure, tls=tls, token=os.environ["READER_TOKEN"])
        self.assertEqual(reader.transact(lambda tx: keys([tx.get("a"), *tx.range()])), "aa")
        with self.fails("unauthenticated"):
            self.connect(secure, tls=tls).get("a")
        with self.fails("unreachable"):
            self.connect(secure).get("a")
        for addresses in [[secure, SERVER], f"ada:secret@{SERVER}", f"{SERVER}/path", f"{SERVER},", "8080"]:
            self.assertRaises(ValueError, Client, addresses)


class Async(unittest.IsolatedAsyncioTestCase):
    """The logic is that of the blocking client, so these cover only what differs."""

    async def test_cancelling_a_wait_loses_no_event(self):
        async with AsyncClient([DEAD, SERVER]) as db, await db.watch(prefix="w") as watch:
            with self.assertRaises(TimeoutError):
                await asyncio.wait_for(anext(watch), 0.05)
            async with await db.lock("w", ttl=600) as lock:
                self.assertEqual((await anext(watch)).version, lock.token)
            self.assertEqual((await anext(watch)).op, "delete")
            waiting = asyncio.ensure_future(anext(watch, "closed"))
            await asyncio.sleep(0)
            await watch.close()
            self.assertEqual(await waiting, "closed")

    async def test_polling_keeps_the_connection_and_the_token(self):
        script()
        async with AsyncClient(PROXY) as db, await db.watch(prefix="p") as watch:
            script()
            for _ in range(3):
                with self.assertRaises(TimeoutError):
                    await asyncio.wait_for(anext(watch), 0.02)
            self.assertEqual(script(), [])
            versions = [await db.put("p", value) for value in "12"]
            self.assertLessEqual(int(watch.token), versions[0])
            events = await asyncio.gather(anext(watch), anext(watch))
            self.assertCountEqual([event.version for event in events], versions)

    async def test_polling_hides_no_outage(self):
        async with AsyncClient(PROXY, timeout=0.2) as db:
            script("cut outage" + ",close" * 10_000)
            version = control.put(f"http://{SERVER}/v1/keys/outage").headers["kv-version"]
            watch = await db.watch(prefix="o", token=version)
            with self.assertRaisesRegex(FirnError, "no_response"):
                for _ in range(500):
                    with suppress(TimeoutError):
                        await asyncio.wait_for(anext(watch), 0.02)
            script()

    async def test_closing_a_client_ends_its_watches(self):
        async with AsyncClient(SERVER) as db:
            watch = await db.watch(prefix="c")
        with self.assertRaisesRegex(FirnError, "client_closed"):
            await asyncio.wait_for(anext(watch), 10)

    async def test_an_abandoned_range_is_freed(self):
        async with AsyncClient(PROXY) as db:
            script("lose")
            await db.batch(Batch().put("r1", "", if_absent=True).put("r2", ""))
            async with aclosing(db.range(prefix="r", page=1)) as entries:
                await anext(entries)
            self.assertIn("DELETE /v1/snapshots/", script()[-1])


if __name__ == "__main__":
    unittest.main()
