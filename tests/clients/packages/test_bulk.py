"""Tests of the bulk writer. The setup is that of test_client.py."""

import asyncio
import gc
import itertools
import pickle
import random
import subprocess
import sys
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest.mock import patch

from firn_client import AsyncClient, BulkWriteFailed, Client, Json, OutcomeUnknown
from mock_store import WAIT_SECONDS, problem
from test_client import DEAD, SERVER, keys, script
from test_features import LARGE, until
from test_forks import ForkCase
from test_groups import MockCase, always_group, later

BATCH_OPS = 1000
IN_FLIGHT = 4
TOO_LONG_KEY = "k" * 100_000
PROGRAMS_WITHOUT_CLOSE = {
    "blocking": """
writer = Client("{address}").bulk_writer()
for number in range(2500):
    writer.put(str(number), "")
""",
    "blocking, with a client that is closed": """
with Client("{address}") as db:
    writer = db.bulk_writer()
    for number in range(2500):
        writer.put(str(number), "")
""",
    "blocking, with gevent and real threads": """
import gevent.monkey
gevent.monkey.patch_all(thread=False, ssl=False)
writer = Client("{address}").bulk_writer()
for number in range(2500):
    writer.put(str(number), "")
""",
    "async": """
async def main():
    writer = AsyncClient("{address}").bulk_writer()
    for number in range(2500):
        await writer.put(str(number), "")
asyncio.run(main())
""",
    "async, with a client that is closed": """
async def main():
    async with AsyncClient("{address}") as db:
        writer = db.bulk_writer()
        for number in range(2500):
            await writer.put(str(number), "")
asyncio.run(main())
""",
    "blocking, in a child of multiprocessing": """
import multiprocessing
def main():
    global writer
    writer = Client("{address}").bulk_writer()
    for number in range(2500):
        writer.put(str(number), "")
multiprocessing.get_context("fork").Process(target=main).start()
""",
}
POOL_PROGRAM = f"""
import multiprocessing
def task():
    Client("{SERVER}").bulk_writer().put("d", "")
with multiprocessing.get_context("fork").Pool(1) as pool:
    pool.apply(task)
"""
# Handlers run in reverse order, so that of the client precedes this one.
LATE_EXIT_HANDLER_PROGRAM = f"""
import atexit
atexit.register(lambda: writer.put("d", ""))
from firn_client import Client
writer = Client("{SERVER}").bulk_writer()
writer.put("e", "")
"""


def batches_of(count):
    return patch("firn_client._bulk._MOST_WRITES", count)


def without_timer():
    return patch("firn_client._bulk._LONGEST_DELAY_SECONDS", WAIT_SECONDS * 10)


def run_program(source):
    """Returns what the program has printed to stderr. Its writers have no timer."""
    imports = "import asyncio\nfrom firn_client import AsyncClient, Client, _bulk"
    program = f"{imports}\n_bulk._LONGEST_DELAY_SECONDS = {WAIT_SECONDS * 10}\n{source}"
    command = [sys.executable, "-c", program]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=WAIT_SECONDS).stderr


def interrupt():
    raise KeyboardInterrupt


class Interrupter:
    """Runs a handler at one of the points where Python does: a function begins, or one in C has returned."""

    def __init__(self, point, handler, is_chosen=lambda: True):
        self.points_left = point
        self._is_chosen = is_chosen
        self._handler = handler

    def __call__(self, frame, event, argument):
        if event in ("call", "c_return") and "firn_client" in frame.f_code.co_filename and self._is_chosen():
            self.points_left -= 1
            if self.points_left == 0:
                self._handler()


def summary(failures):
    return sorted((failure.key, failure.op, failure.error.code) for failure in failures)


class WithoutClose(ForkCase):
    def test_a_batch_that_is_not_full_is_sent(self):
        with self.db.bulk_writer() as writer:
            for key in "de":
                writer.put(key, "")
                until(lambda key=key: self.db.get(key))

    def test_an_async_batch_that_is_not_full_is_sent(self):
        async def run():
            async with AsyncClient(SERVER) as db, db.bulk_writer() as writer:
                await writer.put("d", "")
                await asyncio.to_thread(until, lambda: self.db.get("d"))

        asyncio.run(run())

    def test_cancelling_all_tasks_loses_no_collected_write(self):
        async def run():
            async with AsyncClient(SERVER) as db, db.bulk_writer() as writer:
                await writer.put("d", "")
                for task in asyncio.all_tasks() - {asyncio.current_task()}:
                    task.cancel()

        with without_timer():
            asyncio.run(run())
        self.assertEqual(keys(self.db.range()), "abcd")

    def test_the_writes_are_sent_at_exit(self):
        for name, source in PROGRAMS_WITHOUT_CLOSE.items():
            with self.subTest(name):
                self.db.delete_range(all=True)
                self.assertEqual(run_program(source.format(address=SERVER)), "")
                self.assertEqual(self.db.count(), 2500)

    def test_writes_that_fail_at_exit_are_reported(self):
        for name, source in PROGRAMS_WITHOUT_CLOSE.items():
            with self.subTest(name):
                source = source.replace('"{address}"', f'"{DEAD}", timeout=0.1').replace("2500", "5")
                self.assertIn("a bulk writer was not closed, and 5 writes", run_program(source))

    def test_a_task_of_a_pool_that_drops_its_writer_is_warned(self):
        self.assertIn("a bulk writer was not closed", run_program(POOL_PROGRAM))

    def test_a_write_of_a_late_exit_handler_is_reported(self):
        command = [sys.executable, "-c", LATE_EXIT_HANDLER_PROGRAM]
        ended = subprocess.run(command, check=True, capture_output=True, text=True, timeout=WAIT_SECONDS)
        self.assertIn("a bulk writer was not closed", ended.stderr)

    def test_another_event_loop_sends_the_collected_writes(self):
        async def close(writer):
            await asyncio.wait_for(writer.close(), WAIT_SECONDS)

        with asyncio.Runner() as first, asyncio.Runner() as second:
            writer = AsyncClient(SERVER).bulk_writer()
            first.run(writer.put("d", ""))
            second.run(close(writer))
            self.assertEqual(keys(self.db.range()), "abcd")

    def test_a_signal_handler_can_wait_for_a_thread_that_closes_the_client(self):
        db = Client(SERVER)
        writer = db.bulk_writer(on_failure=lambda _: None)
        writer.put("d", "")
        closing = threading.Thread(target=db.close, daemon=True)
        # The interrupted put has the mutex until the handler returns.
        with writer._inner._mutex:
            closing.start()
            closing.join(WAIT_SECONDS)
            self.assertFalse(closing.is_alive())
        writer.close()

    def test_the_failures_of_a_forgotten_writer_are_reported(self):
        def has_warned():
            # This may also warn of the garbage of other tests.
            gc.collect()
            return any(warning.category is RuntimeWarning for warning in warned.warnings)

        with self.assertWarnsRegex(RuntimeWarning, "not closed") as warned:
            self.db.bulk_writer().delete(TOO_LONG_KEY)
            until(has_warned)


class RealStore(ForkCase):
    def setUp(self):
        super().setUp()
        self.enterContext(without_timer())

    def test_a_failure_has_what_is_needed_to_repeat_its_write(self):
        failures = []
        with self.db.bulk_writer(failures.append) as writer:
            writer.put(TOO_LONG_KEY, bytearray(b"value"), ttl=600)
            writer.delete(TOO_LONG_KEY)
        self.assertEqual([(failure.value, failure.ttl) for failure in failures], [(b"value", 600), (None, None)])

    def test_an_interrupt_at_any_point_loses_no_write_and_does_not_hang(self):
        self.enterContext(batches_of(2))
        # A wakeup that the interrupt has cut short is made up for by the timer.
        self.enterContext(patch("firn_client._bulk._LONGEST_DELAY_SECONDS", 0.05))
        for point in itertools.count(1):
            interrupter = Interrupter(point, interrupt)
            taken = {}
            writer = self.db.bulk_writer()
            try:
                sys.setprofile(interrupter)
                for key, value in [("x", b""), ("y", b""), ("z", b""), ("z", LARGE[:70_000])]:
                    taken.pop(key, None)
                    writer.put(key, b"%d" % point + value)
                    taken[key] = b"%d" % point + value
                writer.flush()
            except KeyboardInterrupt:
                pass
            finally:
                sys.setprofile(None)
            closing = threading.Thread(target=writer.close, daemon=True)
            closing.start()
            closing.join(WAIT_SECONDS)
            self.assertFalse(closing.is_alive(), point)
            self.assertEqual({key: self.db.get(key).value for key in taken}, taken, point)
            if interrupter.points_left > 0:
                break

    def test_writes_go_in_batches(self):
        with self.proxied.bulk_writer() as writer:
            for number in range(2 * BATCH_OPS):
                writer.put(f"n/{number}", b"\xff")
            writer.put("document", Json([1]), ttl=600)
            writer.put("large", LARGE, ttl=600)
            writer.delete("a")
        self.assertEqual(sorted(line.split()[0] for line in script()), ["POST"] * 3 + ["PUT"])
        document, large, deleted = self.db.multi_get(["document", "large", "a"])
        self.assertEqual((self.db.count(prefix="n/"), deleted), (2 * BATCH_OPS, None))
        self.assertEqual((document.type, large.value), ("json", LARGE))
        self.assertTrue(document.expires_at_ms and large.expires_at_ms)
        self.assertRaisesRegex(ValueError, "closed", writer.put, "a", "")
        self.assertRaisesRegex(ValueError, "closed", writer.put, "a", LARGE)

    def test_each_key_keeps_its_order_through_lost_replies(self):
        script("lose,delay 20,pass,close,pass," * 12)
        self.check_order(bad_writes=0)

    def test_each_key_keeps_its_order_in_separate_calls(self):
        self.check_order(bad_writes=6)

    def check_order(self, bad_writes):
        rng = random.Random(1)
        written = {}
        before = self.db.read_range(prefix="key")
        failures = []
        with batches_of(7), self.proxied.bulk_writer(failures.append) as writer:
            for number in range(300):
                key = b"key%d" % rng.randrange(30)
                value = b"%d" % number + rng.choice([b""] * 20 + [LARGE[:70_000]])
                written.setdefault(key, []).append(value)
                writer.put(key, value)
                if number % 50 == 0 and number // 50 < bad_writes:
                    writer.put(TOO_LONG_KEY, "")
        self.db.put("key/end", "")
        seen = {}
        with self.db.watch_after(before) as watch:
            while (event := next(watch)).key != b"key/end":
                seen.setdefault(event.key, []).append(event.value)
        self.assertEqual([len(failure.key) for failure in failures], [len(TOO_LONG_KEY)] * bad_writes)
        for key, values in written.items():
            # A batch may show only its last write of a key.
            self.assertEqual(seen[key], [value for value in values if value in seen[key]])
            self.assertEqual(seen[key][-1], values[-1])

    def test_a_bad_write_fails_only_itself(self):
        failures = []
        with self.db.bulk_writer(on_failure=failures.append) as writer:
            writer.put("d", "first")
            writer.delete(TOO_LONG_KEY)
            writer.put("e", "", ttl=-1)
            writer.put("d", "second")
            writer.delete("a")
            self.assertRaises(TypeError, writer.put, "f", 1)
            self.assertRaises(ValueError, writer.put, "f", "\ud800")
        self.assertEqual([(key[:1], op) for key, op, _ in summary(failures)], [(b"e", "put"), (b"k", "delete")])
        self.assertEqual((keys(self.db.range()), self.db.get("d").text()), ("bcd", "second"))

    def test_without_a_callback_each_failure_is_raised_once(self):
        writer = self.db.bulk_writer()
        writer.delete(TOO_LONG_KEY)
        writer.put(TOO_LONG_KEY, "")
        with self.assertRaises(BulkWriteFailed) as raised:
            writer.flush()
        failures = pickle.loads(pickle.dumps(raised.exception)).failures
        self.assertEqual([failure.op for failure in failures], ["delete", "put"])
        writer.put("d", "")
        writer.close()
        self.assertEqual(keys(self.db.range()), "abcd")

    def test_an_error_of_the_block_is_kept_and_its_writes_are_sent(self):
        with self.assertRaises(KeyError) as raised, self.db.bulk_writer() as writer:
            writer.put("d", "")
            writer.delete(TOO_LONG_KEY)
            raise KeyError
        self.assertIn("bulk_write_failed", raised.exception.__notes__[0])
        self.assertEqual(keys(self.db.range()), "abcd")

    def test_an_unknown_outcome_is_reported_for_each_write(self):
        failures = []
        script("lose,refuse permission_denied")
        with self.proxied.bulk_writer(failures.append) as writer:
            writer.put("d", "")
            writer.delete("a")
        self.assertEqual([type(failure.error) for failure in failures], [OutcomeUnknown] * 2)
        self.assertEqual(len(script()), 2)

    def test_a_store_that_is_down_fails_each_write(self):
        failures = []
        with Client(DEAD, timeout=0.1) as db, db.bulk_writer(failures.append) as writer:
            for _ in range(BATCH_OPS):
                writer.delete("a")
        self.assertEqual(summary(failures), [(b"a", "delete", "unreachable")] * BATCH_OPS)
        self.assertEqual(len({id(failure.error) for failure in failures}), 1)

    def test_the_writers_of_a_closed_client_refuse_writes(self):
        with Client(SERVER) as db:
            used = db.bulk_writer()
            used.put("d", "")
            unused = db.namespace("other").bulk_writer()
            of_another_client = self.db.bulk_writer()
        for writer in [used, unused, db.bulk_writer()]:
            self.assertRaisesRegex(ValueError, "closed", writer.put, "x", "")
            self.assertRaisesRegex(ValueError, "closed", writer.put, "x", LARGE)
            self.assertRaisesRegex(ValueError, "closed", writer.delete, "a")
            writer.close()
        with of_another_client:
            of_another_client.put("e", "")
        self.assertEqual(keys(self.db.range()), "abcde")

    def test_threads_share_a_writer(self):
        with batches_of(10), self.db.bulk_writer() as writer, ThreadPoolExecutor(8) as threads:
            list(threads.map(lambda number: writer.put(f"n/{number}", ""), range(1000)))
        self.assertEqual(self.db.count(prefix="n/"), 1000)

    def test_without_a_new_thread_the_producer_sends(self):
        with patch("threading.Thread.start", side_effect=RuntimeError), self.db.bulk_writer() as writer:
            writer.put("d", "")
            writer.put("e", "")
        self.assertEqual(keys(self.db.range()), "abcde")

    def test_a_forked_child_does_not_repeat_the_writes_of_its_parent(self):
        with self.db.bulk_writer() as writer:
            writer.put("d", "")
            self.in_child(lambda: self.assertRaisesRegex(Exception, "forked", writer.close))
            self.assertIsNone(self.db.get("d"))

    def test_an_async_callback_is_awaited(self):
        failures = []

        async def on_failure(failure):
            await asyncio.sleep(0)
            failures.append(failure)

        async def run():
            async with AsyncClient(SERVER) as db, db.bulk_writer(on_failure) as writer:
                await writer.delete(TOO_LONG_KEY)

        asyncio.run(run())
        self.assertEqual(len(failures), 1)
        self.assertRaises(TypeError, self.db.bulk_writer, on_failure)


class SignalHandlers(ForkCase):
    """Each test runs a handler at each of some points of a producer. The handler returns, and the producer goes on."""

    LARGE_BYTES = 100

    def setUp(self):
        super().setUp()
        self.enterContext(batches_of(3))
        self.enterContext(patch("firn_client._bulk._LARGE_VALUE_BYTES", self.LARGE_BYTES))
        # A wakeup that the handler has delayed is made up for by the timer.
        self.enterContext(patch("firn_client._bulk._LONGEST_DELAY_SECONDS", 0.05))

    def at_each_point(self, is_chosen, handler):
        for point in itertools.count(1):
            self.client = Client(SERVER)
            self.dispatcher = self.client._inner._transport.sessions.current().dispatcher
            self.failures = []
            self.writer = self.client.bulk_writer(self.failures.append)
            self.value = b"%d" % point
            self.taken = {}
            interrupter = Interrupter(point, handler, is_chosen)
            self.has_finished = False
            producer = threading.Thread(target=self.produce, args=[interrupter], daemon=True)
            producer.start()
            producer.join(WAIT_SECONDS)
            self.assertTrue(self.has_finished, point)
            self.require_stored()
            self.client.close()
            if interrupter.points_left > 0:
                return

    def has_mutex(self):
        return self.writer._inner._mutex._is_owned() or self.dispatcher.mutex._is_owned()

    def produce(self, interrupter):
        sys.setprofile(interrupter)
        try:
            for key, padding in [("w", b""), ("x", b""), ("y", b""), ("z", bytes(self.LARGE_BYTES))]:
                self.put(key, self.value + padding)
                if key == "w":
                    self.take_turn()
            self.writer.close()
        except ValueError as error:
            self.assertRegex(str(error), "closed")
        finally:
            sys.setprofile(None)
        self.writer.close()
        self.assertEqual(self.writer._inner._count_unsettled(), 0)
        self.has_finished = True

    def put(self, key, value):
        self.writer.put(key, value)
        self.taken[key] = value

    def take_turn(self):
        """Takes the mutex that each call of the client takes for a moment."""
        if self.dispatcher.acquire_if_quiet():
            self.dispatcher.release(self.dispatcher.unqueued)

    def require_stored(self):
        failed = {failure.key.decode() for failure in self.failures}
        expected = {key: value for key, value in self.taken.items() if key not in failed}
        stored = {entry.key.decode(): entry.value for entry in self.db.range(snapshot=False)}
        self.assertEqual({key: stored.get(key) for key in expected}, expected)

    def test_closing_the_writer_stores_what_it_has_taken(self):
        def handler():
            self.writer.close()
            self.require_stored()
            self.assertEqual(self.failures, [])

        self.at_each_point(self.has_mutex, handler)

    def test_closing_the_client_stores_what_the_writer_has_taken(self):
        def handler():
            self.client.close()
            self.require_stored()
            self.assertEqual(self.failures, [])

        self.at_each_point(self.has_mutex, handler)

    def test_a_put_and_a_flush_work_or_are_refused(self):
        def handler():
            with suppress(RuntimeError, ValueError):
                self.put("handler", self.value)
            with suppress(RuntimeError):
                self.writer.flush()
                self.require_stored()

        self.at_each_point(self.has_mutex, handler)

    def test_a_producer_that_sends_for_lack_of_threads_is_not_waited_for(self):
        def is_sending():
            return self.has_mutex() and self.writer._inner._sealed

        def handler():
            with suppress(RuntimeError):
                self.writer.close()
                self.require_stored()

        with patch("firn_client._workers.Threads.start", return_value=False):
            self.at_each_point(is_sending, handler)


class Pipelining(MockCase):
    def setUp(self):
        self.enterContext(without_timer())

    def produce(self, names, db=None):
        """Puts each key in a task, and closes the writer. `taken` has the keys whose put has returned."""
        self.taken = ""
        self.failures = []

        async def run():
            writer = (db or self.db).bulk_writer(self.failures.append)
            for key in names:
                await writer.put(key, "")
                self.taken += key
            await writer.close()

        return self.start(run())[0]

    async def test_the_producer_waits_while_four_batches_are_out(self):
        self.enterContext(batches_of(2))
        producer = self.produce("abcdefghijkl")
        requests = await self.take(IN_FLIGHT)
        self.assertEqual((self.taken, self.store.requests.empty()), ("abcdefghij", True))
        for request in requests:
            request.succeed()
        for request in await self.take(2):
            request.succeed()
        await producer

    async def test_a_batch_waits_for_an_earlier_one_with_its_key(self):
        self.enterContext(batches_of(2))
        producer = self.produce("abbcde")
        first, independent = sorted(await self.take(2), key=lambda request: request.keys)
        self.assertEqual((first.keys, independent.keys), (["a", "b"], ["d", "e"]))
        independent.succeed()
        first.cut()
        repeated = await self.store.next()
        self.assertEqual(repeated.path, first.path)
        repeated.succeed()
        (await self.store.next()).succeed()
        await producer

    async def test_a_dead_shard_fails_only_its_keys_after_one_more_attempt(self):
        self.enterContext(always_group())
        producer = self.produce("ab", await self.connect(timeout=1000))
        batch = await self.store.next()
        # A refusal that takes this long is not repeated.
        self.enterContext(later(600))
        batch.refuse("no_leader")
        answered = []
        while len(answered) < 2:
            group = await self.store.next()
            for index, key in enumerate(group.keys):
                outcome = {"error": problem("no_leader")} if key == "a" else {"version": 1}
                group.send_lines({"index": index, **outcome})
                answered.append(key)
        await producer
        self.assertEqual(summary(self.failures), [(b"a", "put", "no_leader")])

    async def test_an_outage_amid_separate_calls_is_waited_for_once(self):
        producer = self.produce("aaa", await self.connect(timeout=1000))
        (await self.store.next()).refuse("limit_exceeded")
        first = await self.store.next()
        self.enterContext(later(600))
        first.refuse("shutting_down")
        await producer
        self.assertEqual([failure.error.code for failure in self.failures], ["shutting_down", *["unreachable"] * 2])

    async def test_writes_are_refused_while_the_client_closes(self):
        db = await self.connect()
        used = db.bulk_writer()
        unused = db.bulk_writer()
        await used.put("a", "")
        await used.put("b", "")
        (closing,) = self.start(db.close())
        batch = await self.store.next()
        for writer in [used, unused, db.bulk_writer()]:
            with self.assertRaisesRegex(ValueError, "closed"):
                await writer.put("c", "")
        batch.succeed()
        await closing
        await used.close()

    async def test_a_cancelled_flush_loses_nothing(self):
        writer = self.db.bulk_writer()
        await writer.put("a", "")
        await writer.put("b", "")
        (flush,) = self.start(writer.flush())
        batch = await self.store.next()
        flush.cancel()
        batch.refuse("unauthenticated")
        with self.assertRaisesRegex(BulkWriteFailed, "2 of the writes"):
            await writer.close()


if __name__ == "__main__":
    unittest.main()
