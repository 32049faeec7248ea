"""Tests of the dispatcher and of grouped calls. The setup is that of test_client.py."""

import asyncio
import math
import os
import random
import signal
import ssl
import subprocess
import sys
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest.mock import Mock, patch

import uvloop
from firn_client import AsyncClient, Batch, Client, FirnError, Json, OutcomeUnknown
from firn_client._dispatcher import Dispatcher
from firn_client._fork import this_process
from firn_client._retry import Route
from firn_client._silence import Silence
from mock_store import WAIT_SECONDS, MockStore, problem
from test_client import PROXY, SERVER, control, script
from test_features import until
from test_forks import ForkCase

# Up to this many concurrent calls go alone.
FEW = 4
MOST_OPS = 256
GEVENT_PROGRAM = """
import gevent.monkey
gevent.monkey.patch_all()
import os
from firn_client import Client

def write(number):
    versions[number] = db.put(f"gevent/{number}", str(number))

def read(number):
    entry = db.get(f"gevent/{number}")
    assert (entry.version, entry.json()) == (versions[number], number)

db = Client(os.environ["PROXY"])
versions = {}
# If each read followed its own write, replies that arrive one by one would give each read its own request.
for work in [write, read]:
    gevent.joinall([gevent.spawn(work, number) for number in range(200)], raise_error=True)
"""


def always_group():
    return patch("firn_client._dispatcher._FEW_CALLS", 0)


def count_groups(request_lines):
    return sum(line.startswith("POST /v1/group") for line in request_lines)


def retry_of(group, index):
    """The operation with which a write of this group is repeated."""
    return group.ops[index] | {"first_attempt": f"{group.group_id}-{index}"}


def later(seconds):
    """Moves the monotonic clock forward, and lets it run on."""
    monotonic = time.monotonic
    return patch("time.monotonic", lambda: monotonic() + seconds)


async def code_of(call):
    try:
        await call
    except FirnError as error:
        return error.code
    return "ok"


class Queues(unittest.TestCase):
    def setUp(self):
        self.dispatcher = Dispatcher(workers=None, route=Route(["first"]), connections=3)
        self.started = []

    def enqueue(self, name, count=1):
        for _ in range(count):
            self.dispatcher.enqueue(getattr(self.dispatcher, name), lambda: self.started.append(name))

    def test_a_queue_without_a_request_may_always_send_one(self):
        self.enqueue("others", 5)
        for name in ["gets", "writes", "follow_ups", "renewals"]:
            self.enqueue(name, 2)
        self.assertEqual(self.started, ["others"] * 3 + ["gets", "writes", "follow_ups", "renewals"])
        self.started.clear()
        self.dispatcher.release(self.dispatcher.others)
        self.dispatcher.release(self.dispatcher.gets)
        self.assertEqual(self.started, ["gets"])

    def test_free_connections_go_to_the_queues_in_turn(self):
        self.enqueue("gets")
        self.enqueue("others", 20)
        self.enqueue("gets", 20)
        for _ in range(10):
            self.dispatcher.release(getattr(self.dispatcher, self.started[-1]))
        self.assertEqual(self.started[3:], ["others", "gets"] * 5)


class Renewals(unittest.TestCase):
    def probes_until_timeout(self, answers):
        """Lets a renewal of a lock of 10 s stay silent. The probes list these numbers, of which its own is 1."""
        limits = AsyncClient(SERVER)._transport.for_renewal(ttl=10, timeout=math.inf).limits
        self.assertEqual(limits.silence_limit, 0.5)
        prober = Mock()
        prober.probe_if_due.side_effect = lambda _: silence.on_probe(b"node", [answers.pop(0)])
        silence = Silence(prober, 1, limits.silence_limit, limits.timeout, False, limits.is_renewal)
        with self.assertRaises(TimeoutError):
            while True:
                silence.on_timeout()
        return prober.probe_if_due.call_count

    def test_a_renewal_does_not_fall_into_step_with_a_round_robin(self):
        self.assertEqual(self.probes_until_timeout([b"2"] * 10), 1)

    def test_a_renewal_waits_for_a_node_that_works_on_it(self):
        self.assertEqual(self.probes_until_timeout([b"1"] * 9 + [b"2"]), 10)


class MockCase(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        self.store = self.enterContext(MockStore())
        self.db = await self.connect()

    async def connect(self, addresses=None, **settings):
        return await self.enterAsyncContext(AsyncClient(addresses or self.store.address, **settings))

    def start(self, *calls):
        tasks = [asyncio.create_task(call) for call in calls]
        for task in tasks:
            self.addCleanup(task.cancel)
        return tasks

    def puts(self, keys, db=None):
        return self.start(*((db or self.db).put(key, "") for key in keys))

    async def take(self, count):
        return [await self.store.next() for _ in range(count)]


class Gathering(MockCase):
    async def test_few_calls_go_alone_and_the_rest_in_groups_of_their_kind(self):
        self.puts("abcdef")
        self.start(self.db.get("g"), self.db.delete("h"), self.db.namespace("a/b").get("i"))
        requests = await self.take(FEW + 2)
        self.assertCountEqual([request.keys for request in requests if not request.is_group], [*map(list, "abcd")])
        gets, writes = sorted((request.ops for request in requests if request.is_group), key=len)
        self.assertEqual([op["key"] for op in writes], list("efh"))
        self.assertEqual(len({op["idempotency_key"] for op in writes}), 3)
        self.assertEqual([(op["op"], op.get("ns")) for op in gets], [("get", None), ("get", "a/b")])

    async def test_a_group_is_bounded(self):
        self.enterContext(always_group())
        self.puts(map(str, range(MOST_OPS + 1)))
        self.assertCountEqual([len(request.ops) for request in await self.take(2)], [MOST_OPS, 1])
        self.start(*(self.db.put("a", "x" * 4000) for _ in range(20)))
        self.assertCountEqual([len(request.ops) for request in await self.take(2)], [17, 3])

    async def test_what_would_hurt_a_group_goes_alone(self):
        self.enterContext(always_group())
        db = self.db
        self.start(db.put("a", "x" * 4096), db.delete("k" * 2000), db.get("k" * 2000), db.put("a", "", if_version=-1))
        self.assertFalse(any(request.is_group for request in await self.take(4)))
        for arguments in [("a", 1), (["a"], ""), ("\ud800", ""), ("a", "\ud800")]:
            with self.assertRaises((TypeError, ValueError)):
                await db.put(*arguments)

    async def test_slow_calls_of_another_kind_delay_no_get_or_write(self):
        db = await self.connect(connections=2)
        self.start(*(db.count() for _ in range(10)))
        await self.take(2)
        calls = self.start(db.get("a"), db.put("b", ""))
        for request in await self.take(2):
            request.succeed()
        await asyncio.gather(*calls)
        self.assertTrue(self.store.requests.empty())

    async def test_a_write_in_doubt_does_not_queue_behind_a_burst(self):
        db = await self.connect(connections=1)
        in_doubt, *_ = self.start(*(db.batch(Batch().put(key, "1")) for key in "abcde"))
        (await self.store.next()).cut()
        # This refusal gives the connection to the next write, which gets no reply.
        (await self.store.next()).refuse("no_leader")
        repeated, held = sorted(await self.take(2), key=lambda request: request.keys)
        self.assertEqual((repeated.keys, held.keys), (["a"], ["b"]))
        repeated.succeed()
        await in_doubt

    async def test_a_slow_get_that_went_alone_delays_no_other(self):
        db = await self.connect(connections=1)
        self.start(db.get("slow"))
        await self.store.next()
        self.start(db.get("a"))
        self.assertEqual((await self.store.next()).keys, ["a"])


class Independence(MockCase):
    def setUp(self):
        self.enterContext(always_group())

    async def test_each_call_ends_with_its_own_line(self):
        slow, failing, quick = self.puts("abc")
        group = await self.store.next()
        group.send_lines({"index": 2, "version": 7}, {"index": 1, "error": problem("condition_failed")})
        self.assertEqual(await quick, 7)
        with self.assertRaises(FirnError) as raised:
            await failing
        self.assertEqual((raised.exception.code, raised.exception.key, slow.done()), ("condition_failed", b"b", False))
        group.send_chunk(b'{"index":0,"ver')
        group.send_chunk(b'sion":8}\n')
        self.assertEqual(await slow, 8)

    async def test_only_the_calls_without_a_line_are_repeated(self):
        for ending in ["cut", "end"]:
            await self.invite_ids()
            calls = self.puts("abc")
            first = await self.store.next()
            first.send_lines({"index": 1, "version": 7})
            await calls[1]
            first.send_chunk(b'{"index":0,"version":9')
            getattr(first, ending)()
            repeated = []
            while len(repeated) < 2:
                request = await self.store.next()
                repeated += request.ops
                request.succeed()
            self.assertCountEqual(repeated, [retry_of(first, 0), retry_of(first, 2)])
            self.assertNotIn(9, await asyncio.gather(*calls))

    async def test_a_cancelled_call_is_not_sent_and_disturbs_no_other(self):
        db = await self.connect(connections=1)
        self.puts("x", db)
        blocker = await self.store.next()
        unsent, sent, survivor = self.puts("abc", db)
        await asyncio.sleep(0)
        unsent.cancel()
        blocker.succeed()
        group = await self.store.next()
        self.assertEqual(group.keys, ["b", "c"])
        sent.cancel()
        await asyncio.wait([sent])
        group.succeed()
        self.assertEqual(await survivor, 1)

    async def test_a_group_that_nobody_waits_for_is_closed(self):
        db = await self.connect(timeout=math.inf)
        calls = self.puts("ab", db)
        group = await self.store.next()
        for call in calls:
            call.cancel()
        self.assertTrue(await asyncio.to_thread(group.client_has_closed.wait, WAIT_SECONDS))

    async def test_each_call_has_its_own_deadline(self):
        db = await self.connect(timeout=1000)
        (old,) = self.puts("a", db)
        # In the same turn of the loop, so that both join one group.
        asyncio.get_running_loop().call_soon(self.enterContext, later(600))
        (young,) = self.puts("b", db)
        group = await self.store.next()
        self.assertEqual(group.keys, ["a", "b"])
        self.assertGreater(int(group.headers["kv-timeout"]), 600_000)
        with later(600):
            with self.assertRaises(OutcomeUnknown):
                await old
            group.succeed()
            self.assertEqual(await young, 1)

    async def test_a_call_that_expires_in_the_queue_is_not_sent(self):
        db = await self.connect(timeout=1000, connections=1)
        with later(600):
            self.puts("x", db)
            blocker = await self.store.next()
        (expiring,) = self.puts("a", db)
        await asyncio.sleep(0)
        with later(960):
            self.assertEqual(await code_of(expiring), "unreachable")
            self.puts("b", db)
            blocker.succeed()
            self.assertEqual((await self.store.next()).keys, ["b"])

    async def test_the_default_timeout_stands_still_while_the_queue_moves(self):
        db = await self.connect(connections=1)
        self.puts("x", db)
        blocker = await self.store.next()
        self.puts("a", db)
        await asyncio.sleep(0)
        with later(20):
            blocker.succeed()
            self.assertGreater(int((await self.store.next()).headers["kv-timeout"]), 10_000)

    async def test_a_reserved_key_goes_alone_and_names_its_first_attempt(self):
        await self.invite_ids()
        (call,) = self.puts("a")
        group = await self.store.next()
        group.send_lines({"index": 0, "error": problem("key_locked")})
        path = f"/v1/ns/default/batch?first_attempt={group.group_id}-0"
        (first,) = await self.take(1)
        first.refuse("key_locked")
        (second,) = await self.take(1)
        second.succeed()
        self.assertEqual((first.path, second.path, await call), (path, path, 1))

    async def test_gets_go_alone_while_their_values_are_large(self):
        (call,) = self.start(self.db.get("a"))
        (await self.store.next()).send_lines({"index": 0, "error": problem("value_too_large")})
        for value in ["x" * 20_000, "x" * 20_000, "small"]:
            request = await self.store.next()
            self.assertFalse(request.is_group)
            request.reply(value)
            self.assertEqual((await call).json(), value)
            (call,) = self.start(self.db.get("a"))
        self.assertTrue((await self.store.next()).is_group)

    async def test_a_node_without_a_leader_is_left_once_another_has_served(self):
        other = self.enterContext(MockStore())
        db = await self.connect([self.store.address, other.address])
        (moved,) = self.puts("a", db)
        (await self.store.next()).send_lines({"index": 0, "error": problem("no_leader")})
        retry = await other.next()
        self.puts("b", db)
        self.assertEqual((retry.is_group, (await self.store.next()).keys), (True, ["b"]))
        retry.succeed()
        await moved
        self.puts("c", db)
        self.assertEqual((await other.next()).keys, ["c"])

    async def test_a_refused_group_is_sent_alone_and_groups_pause(self):
        calls = self.puts("ab")
        (await self.store.next()).refuse("route_not_found")
        requests = await self.take(2)
        calls += self.puts("c")
        for request in requests + await self.take(1):
            self.assertFalse(request.is_group)
            request.succeed()
        self.assertEqual(await asyncio.gather(*calls), [1, 1, 1])
        with later(11):
            self.puts("d")
            self.assertTrue((await self.store.next()).is_group)

    async def invite_ids(self, db=None):
        (call,) = self.puts("x", db)
        group = await self.store.next()
        group.welcomes_ids = True
        group.succeed()
        await call

    async def has_id(self):
        """Whether the next group of writes has an ID. Its reply asks for none."""
        (call,) = self.puts("x")
        group = await self.store.next()
        group.succeed()
        await call
        self.assertEqual("idempotency_key" in group.ops[0], group.group_id is None)
        return group.group_id is not None

    async def test_a_group_has_an_id_only_if_the_last_reply_has_asked_for_one(self):
        self.assertFalse(await self.has_id())
        await self.invite_ids()
        self.assertTrue(await self.has_id())
        self.assertFalse(await self.has_id())

    async def test_a_group_without_a_successful_reply_ends_the_ids(self):
        for fail in [lambda group: group.cut(), lambda group: group.refuse("no_leader")]:
            await self.invite_ids()
            (call,) = self.puts("a")
            first = await self.store.next()
            fail(first)
            retry = await self.store.next()
            self.assertEqual(retry.ops, [retry_of(first, 0)])
            self.assertFalse(await self.has_id())
            retry.succeed()
            await call

    async def test_a_refusal_never_changes_the_identity_of_a_write(self):
        await self.invite_ids()
        (call,) = self.puts("a")
        first = await self.store.next()
        request = first
        for _ in range(3):
            request.refuse("unknown_parameter")
            request = await self.store.next()
            self.assertEqual(request.path, f"/v1/ns/default/batch?first_attempt={first.group_id}-0")
        request.succeed()
        self.assertEqual(await call, 1)

    async def refuse_first_attempt(self, store, first):
        """Refuses the retry of a write as version 0.1.5 does: first its group, and then its own request."""
        group = await store.next()
        self.assertEqual(group.ops, [retry_of(first, 0)])
        group.refuse("invalid_argument")
        alone = await store.next()
        self.assertEqual(alone.path, f"/v1/ns/default/batch?first_attempt={first.group_id}-0")
        alone.refuse("unknown_parameter")

    async def test_a_write_in_doubt_leaves_an_old_node_for_another(self):
        old = self.enterContext(MockStore())
        db = await self.connect([self.store.address, old.address])
        await self.invite_ids(db)
        (call,) = self.puts("a", db)
        first = await self.store.next()
        first.cut()
        await self.refuse_first_attempt(old, first)
        last = await self.store.next()
        self.assertEqual(last.path, f"/v1/ns/default/batch?first_attempt={first.group_id}-0")
        last.succeed()
        self.assertEqual(await call, 1)

    async def test_a_write_stays_in_doubt_through_the_fallback(self):
        (call,) = self.puts("a")
        (await self.store.next()).cut()
        (await self.store.next()).refuse("route_not_found")
        (await self.store.next()).refuse("permission_denied")
        self.assertEqual(await code_of(call), "outcome_unknown")

    async def test_a_rate_limit_pauses_groups(self):
        self.puts("a")
        (await self.store.next()).send_lines({"index": 0, "error": problem("rate_limited")})
        self.assertFalse((await self.store.next()).is_group)

    async def test_a_group_that_a_gateway_limits_is_sent_again_as_a_group(self):
        await self.invite_ids()
        calls = self.puts("ab")
        first = await self.store.next()
        first.refuse_as_gateway(429, retry_after=0)
        repeated = []
        while len(repeated) < len(calls):
            group = await self.store.next()
            self.assertTrue(group.is_group)
            repeated += group.ops
            group.succeed()
        self.assertCountEqual(repeated, [retry_of(first, 0), retry_of(first, 1)])
        await asyncio.gather(*calls)

    async def test_a_call_ends_if_a_gateway_asks_for_more_time_than_it_has(self):
        (call,) = self.puts("a")
        (await self.store.next()).refuse_as_gateway(429, retry_after=3600)
        self.assertEqual(await code_of(call), "rate_limited")

    async def test_a_call_outlasts_an_outage_that_a_gateway_overestimates(self):
        (call,) = self.puts("a")
        (await self.store.next()).refuse_as_gateway(503, retry_after=3600)
        (await self.store.next()).succeed()
        await call

    async def test_only_a_random_key_is_left_out_after_a_refusal(self):
        _, own = self.start(self.db.delete("a"), self.db.delete("b", idempotency_key="mine&%"))
        group = await self.store.next()
        self.assertEqual(group.ops[1]["idempotency_key"], "mine&%")
        group.send_lines(*({"index": index, "error": problem("unsupported")} for index in range(2)))
        self.assertEqual(await code_of(own), "unsupported")
        self.assertEqual((await self.store.next()).path, "/v1/ns/default/batch")

    async def test_closing_the_client_ends_sent_and_queued_calls(self):
        db = await self.connect(connections=1)
        calls = self.puts("a", db)
        await self.store.next()
        calls += self.puts("b", db)
        await asyncio.sleep(0)
        await db.close()
        self.assertEqual([await code_of(call) for call in calls], ["outcome_unknown", "client_closed"])

    async def test_cancelling_all_tasks_leaves_the_client_working(self):
        db = await self.connect(connections=1)
        self.puts("a", db)
        await asyncio.sleep(0)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        await asyncio.sleep(0)
        (call,) = self.puts("b", db)
        (await self.store.next()).succeed()
        self.assertEqual(await code_of(call), "ok")


class Threads(unittest.TestCase):
    def setUp(self):
        self.enterContext(always_group())
        self.store = self.enterContext(MockStore())
        self.threads = self.enterContext(ThreadPoolExecutor(10))
        self.db = self.enterContext(Client(self.store.address, connections=1))

    def wait_for_members(self, count):
        """Waits until so many calls are in the group that waits for the connection."""
        groups = self.db._inner._transport.sessions.current().groups
        until(lambda: any(group.is_open and len(group._members) == count for group in groups._newest.copy().values()))

    def test_threads_share_a_group_and_none_waits_for_another(self):
        self.threads.submit(self.db.put, "x", "")
        blocker = self.store.next_blocking()
        calls = {key: self.threads.submit(self.db.put, key, "") for key in "abc"}
        self.wait_for_members(len(calls))
        blocker.succeed()
        group = self.store.next_blocking()
        for index, key in enumerate(group.keys):
            group.send_lines({"index": index, "version": ord(key)})
            self.assertEqual(calls.pop(key).result(WAIT_SECONDS), ord(key))
        self.assertEqual(calls, {})

    def test_an_interrupt_of_the_first_caller_disturbs_no_other(self):
        def join_and_interrupt():
            self.wait_for_members(1)
            survivor = self.threads.submit(self.db.put, "b", "")
            self.wait_for_members(2)
            blocker.succeed()
            group = self.store.next_blocking()
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            return group, survivor

        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        self.threads.submit(self.db.put, "x", "")
        blocker = self.store.next_blocking()
        helper = self.threads.submit(join_and_interrupt)
        self.assertRaises(KeyboardInterrupt, self.db.put, "a", "")
        group, survivor = helper.result()
        group.succeed()
        self.assertEqual((group.keys, survivor.result(WAIT_SECONDS)), (["a", "b"], 1))

    def test_without_a_new_thread_calls_go_alone(self):
        with Client(SERVER) as db, patch("threading.Thread.start", side_effect=RuntimeError("can't start new thread")):
            self.assertEqual(db.put("a", ""), db.get("a").version)


def random_call(rng, key):
    """Returns the name of a method, its arguments and its options. A version of `None` means the key's current one."""
    conditions = [{}, {}, {"if_absent": True}, {"if_exists": True}, {"if_version": None}, {"if_version": 1}]
    condition = rng.choice([*conditions, {"if_absent": True, "if_exists": True}])
    value = rng.choice(["", "text \u2028\n", rng.randbytes(20), Json({"n": rng.random()}), "x" * 20_000])
    ttl = rng.choice([None, None, 3600, 0, -1])
    put = ("put", (key, value), {"ttl": ttl, **condition})
    return rng.choice([put, put, ("get", (key,), {}), ("delete", (key,), condition)])


class Observer:
    """Makes calls in one namespace, and describes what they show without versions and times, which differ."""

    def __init__(self, db):
        self.db = db
        self.versions = {}

    async def call(self, name, arguments, options):
        key = arguments[0]
        if options.get("if_version", 1) is None:
            options = options | {"if_version": self.versions.get(key, 1)}
        try:
            result = await getattr(self.db, name)(*arguments, **options)
        except FirnError as error:
            return type(error), error.code, error.key, sorted(error.problem), error.problem.get("index")
        if name == "put":
            is_newer = result > self.versions.get(key, 0)
            self.versions[key] = result
            return is_newer
        return result and (self.describe(result), result.version == self.versions[key])

    @staticmethod
    def describe(entry):
        return entry.key, entry.value, entry.type, entry.expires_at_ms is None

    async def history(self, before):
        """The contents, and the events of each key in order."""
        contents = [self.describe(entry) async for entry in self.db.range()]
        await self.db.put("end", "")
        events = {}
        async with await self.db.watch_after(before) as watch:
            while (event := await anext(watch)).key != b"end":
                events.setdefault(event.key, []).append((event.op, self.describe(event)))
        return contents, events


class RealStore(ForkCase):
    async def compare(self, seed):
        rng = random.Random(seed)
        keys = [*map(str, range(40)), "a set", "", "\xe9/..", b"\0\xff", b"\n"]
        async with AsyncClient(PROXY) as proxied, AsyncClient(SERVER) as direct:
            together = Observer(proxied.namespace(f"together/{seed}"))
            alone = Observer(direct.namespace(f"alone-{seed}"))
            snapshots = []
            for observer in [together, alone]:
                control.put(f"http://{SERVER}{observer.db._path}").raise_for_status()
                control.post(f"http://{SERVER}{observer.db._path}/command", json=["SADD", "a set", "1"])
                snapshots.append(await observer.db.read_range())
            for _ in range(15):
                # Concurrent calls have no order, so each has a key of its own.
                calls = [random_call(rng, key) for key in keys]
                with always_group():
                    results = await asyncio.gather(*(together.call(*call) for call in calls))
                for call, result in zip(calls, results, strict=True):
                    self.assertEqual(result, await alone.call(*call), f"seed {seed}: {call!r:.200}")
            self.assertEqual(await together.history(snapshots[0]), await alone.history(snapshots[1]))
            self.assertEqual(proxied._transport.route.groupless_until, 0)

    def test_calls_mean_together_what_they_mean_alone(self):
        for seed in range(2):
            asyncio.run(self.compare(seed))
        self.assertGreater(count_groups(script()), 30)

    def test_one_of_many_conditional_puts_wins(self):
        async def run():
            async with AsyncClient(SERVER) as db:
                return await asyncio.gather(*(code_of(db.put("new", "", if_absent=True)) for _ in range(100)))

        with always_group():
            self.assertEqual(sorted(asyncio.run(run())), ["condition_failed"] * 99 + ["ok"])

    def test_each_write_is_applied_once_through_lost_replies(self):
        async def run(namespace, steps):
            async with AsyncClient(PROXY) as root:
                await root.create_namespace(namespace)
                db = root.namespace(namespace)
                before = await db.read_range()
                script(steps)
                versions = await asyncio.gather(*(db.put(f"{steps}/{number}", "") for number in range(30)))
                self.assertGreater(count_groups(script()), 1)
                end = await db.put("end", "")
                async with await db.watch_after(before) as watch:
                    written = [(await anext(watch)).version for _ in range(len(versions) + 1)]
                self.assertEqual(written, [*sorted(versions), end])

        # The last one repeats the writes alone, as behind a proxy that lacks the route.
        scripts = ["lose,lose", 'cut "index":15', "close,lose,refuse no_leader", "lose,refuse route_not_found"]
        with always_group():
            for steps in scripts:
                for namespace in ["default", "lost replies"]:
                    with self.subTest(steps, namespace=namespace):
                        asyncio.run(run(namespace, steps))

    def test_each_call_has_its_own_permission_check_and_namespace(self):
        tls = ssl.create_default_context(cafile=os.environ["CA"])
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT

        async def run():
            async with AsyncClient(os.environ["SECURE"], tls=tls, token=os.environ["READER_TOKEN"]) as db:
                calls = [db.get("a"), db.put("a", ""), db.namespace("missing").get("a")]
                return await asyncio.gather(*map(code_of, calls))

        with always_group():
            self.assertEqual(asyncio.run(run()), ["ok", "permission_denied", "namespace_not_found"])

    def test_event_loops_in_several_threads_share_a_client(self):
        db = AsyncClient(PROXY)

        async def write_and_read(key):
            version = await db.put(key, key)
            entry = await db.get(key)
            return (entry.version, entry.text()) == (version, key)

        async def run(name):
            return await asyncio.gather(*(write_and_read(f"{name}/{number}") for number in range(300)))

        with ThreadPoolExecutor(3) as threads:
            runs = [threads.submit(loop.run, run(name)) for name, loop in enumerate([asyncio, uvloop, asyncio])]
            self.assertEqual([all(each.result()) for each in runs], [True] * 3)
        self.assertGreater(count_groups(script()), 0)

    def test_greenlets_share_groups(self):
        subprocess.run([sys.executable, "-c", GEVENT_PROGRAM], check=True, timeout=WAIT_SECONDS)
        self.assertLess(len(script()), 200)

    def test_a_forked_child_has_its_own_workers_and_idempotency_keys(self):
        def work():
            self.db.put("a", "child")

        with always_group():
            self.db.put("a", "before")
            self.in_child(work)
            self.db.put("a", "after")
            self.assertEqual(self.db.get("a").text(), "after")

    def test_copies_of_a_process_have_their_own_idempotency_keys(self):
        """Like copies that are restored from one snapshot, these children have the process ID of their origin."""
        self.enterContext(patch("firn_client._session.this_process", return_value=this_process()))
        for few_calls in [FEW, 0]:
            db = self.enterContext(Client(SERVER))
            db._inner._transport.sessions.current().wire.require_usable = lambda: None
            for value in "12":
                with patch("firn_client._dispatcher._FEW_CALLS", few_calls):
                    self.in_child(partial(db.put, "a", value))
                self.assertEqual(self.proxied.get("a").text(), value)

    def test_renewals_pass_a_burst(self):
        store = self.enterContext(MockStore())

        async def run():
            async with AsyncClient(store.address, connections=1) as db:
                burst = [asyncio.create_task(call) for call in [db.get("a"), db.count()]]
                await store.next()
                await store.next()
                renewing = db.namespace("default")
                renewing._transport = db._transport.for_renewal(ttl=10, timeout=WAIT_SECONDS)
                burst.append(asyncio.create_task(db.batch(Batch().delete("other"))))
                burst.append(asyncio.create_task(renewing.batch(Batch().delete("lock"))))
                self.assertEqual((await store.next()).keys, ["lock"])
                for call in burst:
                    call.cancel()

        with always_group():
            asyncio.run(run())


if __name__ == "__main__":
    unittest.main()
