"""Tests of spans, logs and `User-Agent`. The setup is that of test_client.py."""

import asyncio
import importlib.metadata
import logging
import subprocess
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

from firn_client import AsyncClient, Batch, Client, ConditionFailed, FirnError
from mock_store import MockStore
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from test_client import DEAD, PROXY, SERVER, script
from test_features import until

SECRET = "confidential"
exporter = InMemorySpanExporter()
tracer = trace.get_tracer("test")


def setUpModule():
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)


def names():
    return [span.name.removesuffix(" default") for span in exporter.get_finished_spans()]


def run_program(text):
    return subprocess.run([sys.executable, "-c", text], capture_output=True, text=True, timeout=120)


class Spans(unittest.TestCase):
    def setUp(self):
        self.db = self.enterContext(Client(SERVER))
        self.db.delete_range(all=True)
        script()
        exporter.clear()

    def tearDown(self):
        for span in exporter.get_finished_spans():
            self.assertNotIn(SECRET, span.to_json())

    def test_a_span_follows_the_conventions(self):
        self.db.create_namespace("a/b")
        self.db.namespace("a/b").batch(Batch().put(SECRET, SECRET).delete(SECRET))
        span = exporter.get_finished_spans()[-1]
        host, port = SERVER.split(":")
        self.assertEqual((span.name, span.kind), ("batch a/b", trace.SpanKind.CLIENT))
        self.assertEqual(span.status.status_code, trace.StatusCode.UNSET)
        expected = {
            "db.system.name": "firndb",
            "db.operation.name": "batch",
            "db.namespace": "a/b",
            "db.operation.batch.size": 2,
            "server.address": host,
            "server.port": int(port),
        }
        self.assertEqual(dict(span.attributes), expected)

    def test_each_call_is_one_span(self):
        self.db.put(SECRET, SECRET)
        self.db.get("missing")
        self.db.multi_get([SECRET])
        self.db.increment("n")
        self.assertEqual(len(list(self.db.range(page=1))), 2)
        self.db.watch_after(self.db.read_range(page=1)).close()
        self.db.count(prefix=SECRET)
        self.db.mirror().close()
        self.db.delete(SECRET)
        self.db.delete_range(prefix=SECRET)
        with patch("firn_client._bulk._LONGEST_DELAY_SECONDS", 3600), self.db.bulk_writer() as writer:
            for key in "abc":
                writer.put(key, SECRET)
        expected = "put get multi_get increment range read_range watch count mirror delete delete_range batch"
        self.assertEqual(names(), expected.split())
        for span in exporter.get_finished_spans()[:-1]:
            self.assertFalse({"error.type", "db.operation.batch.size"} & set(span.attributes))

    def test_an_error_leaves_only_its_code(self):
        def fail(tx):
            raise KeyError(SECRET)

        self.assertRaisesRegex(ConditionFailed, SECRET, self.db.put, SECRET, "1", if_exists=True)
        self.assertRaises(FirnError, Client(DEAD).get, SECRET, timeout=0.01)
        self.assertRaises(KeyError, self.db.transact, fail)
        spans = exporter.get_finished_spans()
        codes = [(span.attributes["error.type"], span.attributes.get("db.response.status_code")) for span in spans]
        self.assertEqual(codes, [("condition_failed", "condition_failed"), ("unreachable", None), ("KeyError", None)])
        self.assertEqual({span.status.status_code for span in spans}, {trace.StatusCode.ERROR})

    def test_a_span_covers_the_retries_and_names_the_last_node(self):
        self.enterContext(Client([DEAD, SERVER])).get("a")
        [span] = exporter.get_finished_spans()
        self.assertEqual(f"{span.attributes['server.address']}:{span.attributes['server.port']}", SERVER)

    def test_a_transaction_is_the_parent_of_its_calls(self):
        self.db.transact(lambda tx: (tx.get(SECRET), tx.range(), tx.put(SECRET, SECRET)))
        *children, parent = exporter.get_finished_spans()
        self.assertEqual(names(), ["get", "range", "commit", "transact"])
        self.assertEqual([child.parent for child in children], [parent.context] * 3)

    def test_a_range_is_no_parent_of_the_calls_in_its_loop(self):
        async def run():
            async with AsyncClient(SERVER) as db:
                return [await db.get(entry.key) async for entry in db.range()]

        self.db.batch(Batch().put("a", "").put("b", ""))
        for entry in self.db.range():
            self.db.get(entry.key)
            break
        asyncio.run(run())
        self.assertEqual(names(), ["batch", "get", "range", "get", "get", "range"])
        for span in exporter.get_finished_spans():
            self.assertEqual((span.parent, span.status.status_code), (None, trace.StatusCode.UNSET))

    def test_a_grouped_call_has_a_span_under_its_caller(self):
        async def call(db, number):
            with tracer.start_as_current_span(f"caller {number}") as span:
                await db.put(f"key {number}", "")
                return span.get_span_context()

        async def run():
            async with AsyncClient(PROXY) as db:
                return await asyncio.gather(*(call(db, number) for number in range(50)))

        callers = asyncio.run(run())
        self.assertTrue(any(line.startswith("POST /v1/group") for line in script()))
        parents = [span.parent for span in exporter.get_finished_spans() if span.name == "put default"]
        self.assertCountEqual(parents, callers)

    def test_waiting_and_renewals_make_no_spans(self):
        with self.db.lock(SECRET, ttl=600, renew=True) as lock:
            self.assertRaisesRegex(FirnError, "lock_busy", self.db.lock, SECRET, ttl=600, wait=0.3)
            with self.db.watch() as watch, patch("time.time", return_value=time.time() + 250):
                until(lambda: next(watch).key == SECRET.encode())
            lock.extend(600)
        self.assertEqual(names(), ["lock", "lock", "watch", "extend_lock", "release_lock"])

    def test_opentelemetry_is_used_only_once_the_program_has_set_it_up(self):
        done = run_program(f"""
import sys
from firn_client import Client
db = Client("{SERVER}")
db.get("a")
assert "opentelemetry" not in sys.modules and "pytest" not in sys.modules
from opentelemetry import trace
db.count()
from opentelemetry.sdk.trace import TracerProvider, export
provider = TracerProvider()
provider.add_span_processor(export.SimpleSpanProcessor(export.ConsoleSpanExporter(formatter=lambda span: span.name)))
trace.set_tracer_provider(provider)
db.delete("a")
""")
        self.assertEqual((done.stdout, done.stderr), ("delete default", ""))

    def test_a_call_looks_for_a_provider_only_if_there_can_be_one(self):
        for variables, lookups in [({}, 0), ({"OTEL_PYTHON_TRACER_PROVIDER": "sdk_tracer_provider"}, 1)]:
            done = run_program(f"""
import os, unittest.mock
os.environ.update({variables})
import firn_client
from opentelemetry import trace
trace.get_tracer_provider = unittest.mock.Mock(wraps=trace.get_tracer_provider)
firn_client.Client("{SERVER}").get("a")
print(trace.get_tracer_provider.call_count)
""")
            self.assertEqual((done.stdout, done.stderr), (f"{lookups}\n", ""))


class Logs(unittest.TestCase):
    def test_retries_and_failovers_are_logged_without_keys(self):
        db = self.enterContext(Client([DEAD, PROXY]))
        script("refuse rate_limited")
        with self.assertLogs("firn_client", logging.DEBUG) as logs:
            db.put(SECRET, SECRET)
        failover, first, second = logs.output
        self.assertRegex(failover, f"WARNING:.*failing over from http://{DEAD} to http://{PROXY} after unreachable")
        self.assertRegex(first, f"DEBUG:.*attempt 1 at http://{DEAD} failed with unreachable: retrying at .*{PROXY}")
        self.assertRegex(second, f"DEBUG:.*attempt 2 at http://{PROXY} failed with rate_limited")
        self.assertNotIn(SECRET, "".join(logs.output))

    def test_nothing_is_printed_by_default(self):
        done = run_program(f"import firn_client; firn_client.Client('{DEAD},{SERVER}').get('a')")
        self.assertEqual((done.returncode, done.stdout, done.stderr), (0, "", ""))

    def test_a_request_names_the_version_of_the_package(self):
        with MockStore() as store, Client(store.address) as db, ThreadPoolExecutor(1) as threads:
            threads.submit(db.count)
            request = store.next_blocking()
            request.succeed()
        version = importlib.metadata.version("firn-client")
        self.assertEqual(request.headers["User-Agent"], f"firn-client-python/{version}")


if __name__ == "__main__":
    unittest.main()
