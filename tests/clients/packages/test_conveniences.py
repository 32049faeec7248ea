"""Tests of `increment`, the options of calls, entries, and types of arguments. The setup is that of test_client.py."""

import array
import asyncio
import copy
import dataclasses
import pickle
import time
import unittest
import weakref
from datetime import timedelta
from unittest.mock import patch

from firn_client import AsyncClient, Batch, Client, Entry, FirnError, Json, OutcomeUnknown
from firn_client._http import Connection
from mock_store import MockStore
from test_client import PROXY, SERVER, script

HOUR = timedelta(hours=1)
# `Entry(b"a", b"1", 7)`, from version 0.1.5.
PICKLED_ENTRY = (
    b"ccopy_reg\n_reconstructor\n(cfirn_client._values\nEntry\nc__builtin__\nobject\nNtR"
    b"(dVkey\nC\x01asVvalue\nC\x011sVversion\nI7\nsVtype\nVstring\nsVexpires_at_ms\nNsb."
)


def record_requests():
    return patch.object(Connection, "request", autospec=True, side_effect=Connection.request)


class Case(unittest.TestCase):
    def setUp(self):
        self.db = self.enterContext(Client(SERVER))
        self.db.delete_range(all=True)
        script()


class Increments(Case):
    def test_it_returns_the_sum(self):
        self.assertEqual([self.db.increment("n"), self.db.increment("n", 2**62)], [1, 2**62 + 1])
        self.assertEqual(asyncio.run(AsyncClient(SERVER).increment("n", by=-(2**62) - 2)), -1)

    def test_it_is_applied_once(self):
        script("lose,lose")
        self.assertEqual(self.enterContext(Client(PROXY)).increment("n"), 1)
        self.assertEqual(len(script()), 3)
        self.assertEqual([self.db.increment("n", idempotency_key="increment") for _ in range(2)], [2, 2])

    def test_it_takes_a_condition(self):
        self.assertRaisesRegex(FirnError, "key 'n'.*condition_failed", self.db.increment, "n", if_exists=True)

    def test_it_needs_integers(self):
        self.db.put("text", "a")
        self.assertRaises(FirnError, self.db.increment, "text")
        self.assertRaisesRegex(FirnError, "integer", self.db.increment, "n", 1.5)


class Entries(Case):
    def test_one_that_was_read_is_a_frozen_dataclass(self):
        version = self.db.put("a", "1")
        [entry] = self.db.range()
        members = {"key": b"a", "value": b"1", "version": version, "type": "string", "expires_at_ms": None}
        self.assertEqual({entry}, {Entry(b"a", b"1", version)})
        self.assertEqual(repr(entry), repr(Entry(**members)))
        self.assertEqual([vars(entry), dataclasses.asdict(entry)], [members, members])
        self.assertEqual(dataclasses.replace(entry, value=b"2"), Entry(b"a", b"2", version))
        self.assertEqual([pickle.loads(pickle.dumps(entry)), copy.deepcopy(entry)], [entry, entry])
        self.assertIs(weakref.ref(entry)(), entry)
        self.assertRaises(dataclasses.FrozenInstanceError, setattr, entry, "value", b"2")
        self.assertRaises(dataclasses.FrozenInstanceError, delattr, entry, "value")

    def test_an_older_pickle_loads(self):
        self.assertEqual(pickle.loads(PICKLED_ENTRY), Entry(b"a", b"1", 7))

    def test_all_reads_decode_alike(self):
        values = {b"a": b"", b"b": Json([1]), "\u00e4".encode(): "\u20ac", b"\xff": b"\xfe"}
        for key, value in values.items():
            self.db.put(key, value, ttl=HOUR)
        entries = [self.db.get(key) for key in values]
        self.assertEqual([list(self.db.range()), self.db.multi_get(values)], [entries, entries])


class Consistency(Case):
    def test_each_read_can_ask_for_a_level(self):
        self.db.batch(Batch().put("a", "1").put("b", "2"))
        db = self.enterContext(Client(PROXY))

        async def read_async(**level):
            async with AsyncClient(PROXY) as client:
                return [entry async for entry in client.range(**level)]

        reads = [
            lambda **level: db.get("a", **level),
            lambda **level: db.get("long" * 500, **level),
            lambda **level: db.multi_get(["a"], **level),
            lambda **level: list(db.range(page=1, **level)),
            lambda **level: asyncio.run(read_async(**level)),
            lambda **level: db.read_range(**level).entries,
            lambda **level: db.count(**level),
        ]
        for read in reads:
            expected = read()
            self.assertNotIn("consistency", "".join(script()))
            for level in ["lease", "stale"]:
                self.assertEqual(read(consistency=level), expected)
                asked = {f"consistency={level}" in line for line in script() if not line.startswith("DELETE")}
                self.assertEqual(asked, {True})
            self.assertRaisesRegex(ValueError, "linearizable, lease, stale", read, consistency="eventual")

    def test_a_group_has_one_level(self):
        async def read_all(store):
            async with AsyncClient(store.address) as db:
                levels = {"a": "stale", "b": "lease", "c": "linearizable", "d": "stale"}
                gets = asyncio.gather(*(db.get(key, consistency=level) for key, level in levels.items()))
                groups = [await store.next() for _ in range(3)]
                for group in groups:
                    group.send_lines(*({"index": index} for index in range(len(group.ops))))
                    group.end()
                await gets
            return {group.path: "".join(group.keys) for group in groups}

        with MockStore() as store, patch("firn_client._dispatcher._FEW_CALLS", 0):
            groups = asyncio.run(read_all(store))
        expected = {"/v1/group?consistency=stale": "ad", "/v1/group?consistency=lease": "b", "/v1/group": "c"}
        self.assertEqual(groups, expected)

    def test_transactions_and_mirrors_take_no_level(self):
        self.assertRaises(TypeError, self.db.transact, lambda transaction: transaction.range(consistency="stale"))
        self.assertRaises(TypeError, self.db.mirror, consistency="stale")


class Timeouts(Case):
    def test_each_call_can_have_its_own(self):
        db = self.db
        calls = [
            lambda **own: db.create_namespace("default", **own),
            lambda **own: db.get("a", **own),
            lambda **own: db.multi_get(["a"], **own),
            lambda **own: db.put("a", "1", **own),
            lambda **own: db.increment("a", **own),
            lambda **own: db.delete("a", **own),
            lambda **own: db.delete_range(prefix="a", **own),
            lambda **own: db.batch(Batch().delete("a"), **own),
            lambda **own: list(db.range(**own)),
            lambda **own: db.read_range(**own),
            lambda **own: db.count(**own),
            lambda **own: db.transact(lambda tx: tx.delete("a"), **own),
        ]
        for call in calls:
            for own, expected in [({"timeout": HOUR}, range(30_001, 3_600_001)), ({}, range(30_001))]:
                with record_requests() as request:
                    call(**own)
                # A slow call before this one may have left a probe behind.
                first = next(sent for sent in request.call_args_list if sent.args[1].target != "/livez")
                self.assertIn(int(first.args[2]["KV-Timeout"]), expected)
            for wrong in [0, -1, timedelta(0), float("nan")]:
                self.assertRaisesRegex(ValueError, "more than 0", call, timeout=wrong)

    def test_it_ends_only_its_own_call(self):
        async def run():
            async with AsyncClient(store.address, timeout=HOUR) as db:
                patient = asyncio.create_task(db.count())
                held = await store.next()
                with self.assertRaisesRegex(FirnError, "no_response|unreachable"):
                    await db.get("a", timeout=0.05)
                with self.assertRaises(FirnError) as raised:
                    await db.put("a", "1", timeout=0.05)
                self.assertTrue(isinstance(raised.exception, OutcomeUnknown) or raised.exception.code == "unreachable")
                held.succeed()
                return await patient

        store = self.enterContext(MockStore())
        self.assertEqual(asyncio.run(run()), 0)

    def test_calls_with_different_timeouts_share_groups(self):
        async def run():
            async with AsyncClient(PROXY) as db:
                await asyncio.gather(*(db.get("a", timeout=8 + number / 1000) for number in range(100)))

        asyncio.run(run())
        self.assertLess(len(script()), 20)


class Arguments(Case):
    def assert_expires_in_an_hour(self, key):
        self.assertAlmostEqual(self.db.get(key).expires_at_ms / 1000 - time.time(), 3600, delta=600)

    def test_a_timedelta_is_a_duration(self):
        self.db.put("small", "1", ttl=HOUR)
        self.db.put("large", "1" * 5000, ttl=HOUR)
        self.db.batch(Batch().put("batch", "1", ttl=HOUR).put("expire", "1").expire("expire", HOUR))
        self.db.transact(lambda tx: tx.put("transaction", "1", ttl=HOUR))
        with self.db.bulk_writer() as writer:
            writer.put("bulk", "1", ttl=HOUR)
        lock = self.db.lock("lock", ttl=HOUR, wait=HOUR)
        self.db.lock("extended", ttl=HOUR / 2).extend(HOUR)
        for key in ["small", "large", "batch", "expire", "transaction", "bulk", "lock", "extended"]:
            self.assert_expires_in_an_hour(key)
        self.assertFalse(lock.wait_lost(timedelta(0)))
        with self.db.mirror() as mirror:
            self.db.delete("small")
            self.assertTrue(mirror.changed(HOUR))

    def test_buffers_are_keys_and_values(self):
        words = array.array("I", range(2000))
        for value in [bytearray(b"\xff"), memoryview(b"abcdef")[::2], memoryview(words)]:
            self.db.put(bytearray(b"key"), value)
            self.assertEqual(self.db.get(memoryview(b"key")).value, bytes(value))
        self.assertEqual(self.db.count(prefix=bytearray(b"k"), end=memoryview(b"l")), 1)
        self.assertRaisesRegex(TypeError, "list of keys", self.db.multi_get, bytearray(b"key"))

    def test_a_buffer_is_copied_when_it_is_accepted(self):
        def fill(put, name):
            buffer = bytearray(name)
            put(buffer, buffer)
            put(name + b" large", memoryview(large := bytearray(100_000)))
            buffer[:] = b"changed"
            large[0] = 1

        batch = Batch()
        fill(batch.put, b"batch")
        self.db.batch(batch)
        self.db.transact(lambda tx: fill(tx.put, b"transaction"))
        with self.db.bulk_writer() as writer:
            fill(writer.put, b"bulk")
        for name in [b"batch", b"transaction", b"bulk"]:
            self.assertEqual(self.db.get(name).value, name)
            self.assertEqual(self.db.get(name + b" large").value[0], 0)

    def test_an_error_says_what_to_write(self):
        writer = self.enterContext(self.db.bulk_writer())
        puts = [self.db.put, Batch().put, writer.put, lambda *write: self.db.transact(lambda tx: tx.put(*write))]
        for put in puts:
            self.assertRaisesRegex(TypeError, r"value .* not int: write str\(n\)", put, "a", 1)
            self.assertRaisesRegex(TypeError, r"value .* not dict: write Json\(value\)", put, "a", {})
            self.assertRaisesRegex(TypeError, r"value .* not tuple: write Json\(value\)", put, "a", (1,))
            self.assertRaisesRegex(TypeError, "not NoneType: .* delete the key", put, "a", None)
            self.assertRaisesRegex(TypeError, "key .* not int: write a tuple", put, 1, "a")
            self.assertRaisesRegex(TypeError, r"key .* not list: write tuple\(key\)", put, ["a", 1], "a")
        self.assertRaisesRegex(TypeError, "write a tuple", self.db.count, start=1)
        self.assertEqual(self.db.count(), 0)

    def test_a_duration_of_another_type_gets_advice(self):
        calls = [
            lambda: Client(SERVER, timeout="5"),
            lambda: self.db.get("a", timeout="5"),
            lambda: self.db.put("a", "1", ttl="5"),
            lambda: self.db.lock("a", ttl=5, wait="5"),
        ]
        for call in calls:
            self.assertRaisesRegex(TypeError, "number of seconds or a timedelta, not str", call)
        self.assertEqual(self.db.count(), 0)

    def test_one_tuple_key_for_multi_get_gets_advice(self):
        self.assertRaisesRegex(TypeError, r"list of keys: for one tuple key", self.db.multi_get, ("order", 9))
        self.assertEqual(self.db.multi_get(("a", ("order", 9))), [None, None])


if __name__ == "__main__":
    unittest.main()
