"""Tests of tuple keys. The setup is that of test_client.py."""

import asyncio
import json
import math
import random
import struct
import unittest
from pathlib import Path
from uuid import UUID

import fdb.tuple
from firn_client import AsyncClient, Batch, Client, ConditionFailed, Entry, pack, unpack
from test_client import SERVER

VECTORS = json.loads(Path(__file__).with_name("tuples.json").read_text())
CASES = 3000
MOST_DEPTH = 100
TYPES_IN_ORDER = [type(None), bytes, str, tuple, int, float, bool, UUID]
DECODERS = {
    "bytes": bytes.fromhex,
    "int": int,
    "double": lambda bits: struct.unpack(">d", bytes.fromhex(bits))[0],
    "uuid": UUID,
}


def from_vector(element):
    if isinstance(element, list):
        return tuple(map(from_vector, element))
    if isinstance(element, dict):
        [(kind, text)] = element.items()
        return DECODERS[kind](text)
    return element


def rank(element):
    """The intended order, without the encoding. Unlike `==`, it tells 1 from `True`, and -0.0 from 0.0."""
    within_type = element
    if isinstance(element, tuple):
        within_type = [rank(inner) for inner in element]
    elif isinstance(element, float):
        sign = math.copysign(1, element)
        within_type = (sign, sign, 0) if math.isnan(element) else (sign, 0, element)
    return TYPES_IN_ORDER.index(type(element)), within_type


def random_tuple(rng, depth=0):
    """Small alphabets make equal beginnings likely."""
    sign = rng.choice([1, -1])
    makers = [
        lambda: None,
        lambda: bytes(rng.choices(b"\0\1a\xfe\xff", k=rng.randrange(4))),
        lambda: "".join(rng.choices("\0a\u00e4\uffff\U0001f332", k=rng.randrange(4))),
        lambda: sign * (256 ** rng.randrange(11) + rng.randint(-2, 1)),
        lambda: sign * rng.getrandbits(rng.randrange(80)),
        lambda: sign * rng.choice([0.0, 1.0, math.inf, math.ldexp(rng.random(), rng.randint(-1074, 1023))]),
        lambda: rng.random() < 0.5,
        lambda: UUID(int=rng.getrandbits(128)),
        lambda: random_tuple(rng, depth + 1) if depth < 3 else (),
    ]
    return tuple(rng.choice(makers)() for _ in range(rng.randrange(4)))


def random_tuples(seed):
    rng = random.Random(seed)
    return [random_tuple(rng) for _ in range(CASES)]


def nested(depth):
    elements = ()
    for _ in range(depth):
        elements = (elements,)
    return elements


def tuples_of(entries):
    return [entry.key_tuple() for entry in entries]


def pack_by_foundationdb(elements):
    """Its Python package writes 2^64 - 1 and its negative in the long form, against its own specification."""
    packed = fdb.tuple.pack(elements).replace(b"\x1d\x08" + b"\xff" * 8, b"\x1c" + b"\xff" * 8)
    return packed.replace(b"\x0b\xf7" + bytes(8), b"\x0c" + bytes(8))


class Encoding(unittest.TestCase):
    def test_the_vectors(self):
        for case in VECTORS["sorted"]:
            self.assertEqual(pack(from_vector(case["tuple"])).hex(), case["hex"])
        for case in VECTORS["sorted"] + VECTORS["decode_only"]:
            self.assertEqual(rank(unpack(bytes.fromhex(case["hex"]))), rank(from_vector(case["tuple"])))
        for case in VECTORS["malformed"]:
            with self.subTest(case["why"]):
                self.assertRaisesRegex(ValueError, "not a tuple", unpack, bytes.fromhex(case["hex"]))

    def test_the_vectors_are_in_order(self):
        ranks = [rank(from_vector(case["tuple"])) for case in VECTORS["sorted"]]
        self.assertEqual(ranks, sorted(ranks))

    def test_the_bytes_are_those_of_foundationdb(self):
        for case in VECTORS["sorted"]:
            self.assertEqual(pack_by_foundationdb(from_vector(case["tuple"])).hex(), case["hex"])
        for elements in random_tuples(seed=1):
            self.assertEqual(pack(elements), pack_by_foundationdb(elements))

    def test_tuples_and_their_encodings_sort_alike(self):
        ranks = [rank(elements) for elements in sorted(random_tuples(seed=2), key=pack)]
        self.assertEqual(ranks, sorted(ranks))

    def test_tuples_decode_to_themselves(self):
        for elements in random_tuples(seed=3):
            self.assertEqual(rank(unpack(pack(elements))), rank(elements))

    def test_damaged_bytes_decode_as_in_foundationdb_or_are_refused(self):
        rng = random.Random(4)
        refused = 0
        for elements in filter(None, random_tuples(seed=4)):
            damaged = bytearray(pack(elements))
            damaged[rng.randrange(len(damaged))] = rng.choice(b"\x00\x01\x02\x05\x0b\x15\x1d\x30\xff")
            try:
                decoded = unpack(damaged)
            except ValueError:
                refused += 1
                continue
            # FoundationDB has a class of its own for 32-bit floats.
            if 0x20 not in damaged:
                self.assertEqual(rank(decoded), rank(fdb.tuple.unpack(bytes(damaged))))
        self.assertIn(refused, range(CASES // 10, CASES // 2))

    def test_the_limits(self):
        self.assertEqual(unpack(pack(nested(MOST_DEPTH))), nested(MOST_DEPTH))
        self.assertRaisesRegex(ValueError, "100 deep", pack, nested(MOST_DEPTH + 1))
        self.assertRaisesRegex(ValueError, "100 deep", unpack, b"\x05" * 30_000 + b"\0" * 30_000)
        self.assertRaisesRegex(ValueError, "at most 255", pack, (256**255,))
        self.assertRaises(ValueError, pack, ("\ud800",))

    def test_a_wrong_type_is_named(self):
        self.assertRaisesRegex(TypeError, r"write \(element,\)", pack, "order")
        self.assertRaisesRegex(TypeError, "cannot contain list", pack, ("order", [1]))
        self.assertRaisesRegex(TypeError, "takes bytes", unpack, 5)
        self.assertRaisesRegex(ValueError, "not a tuple", Entry(b"order/9", b"", 1).key_tuple)


class Keys(unittest.TestCase):
    SELECTED = [("a",), ("a", None), ("a", b"\xff"), ("a", 9), ("a", 9, "x"), ("a", 10)]
    OTHERS = [("",), ("a\0b",), ("ab",)]

    def setUp(self):
        self.db = self.enterContext(Client(SERVER))
        self.db.delete_range(all=True)
        with self.db.bulk_writer() as writer:
            for key in [*self.SELECTED, *self.OTHERS, ("gone",)]:
                writer.put(key, repr(key))
            writer.delete(("gone",))

    def test_single_keys(self):
        for value in [b"small", b"large" * 1000]:
            version = self.db.put(("order", 9), value, if_absent=True)
            self.assertEqual(self.db.get(("order", 9)), Entry(pack(("order", 9)), value, version))
            self.db.delete(("order", 9), if_version=version)
        self.assertEqual(tuples_of(self.db.multi_get([("a", 9), ("ab",)])), [("a", 9), ("ab",)])
        done = self.db.batch(Batch().check(("order", 9), if_absent=True).increment(("n",)).expire(("n",), 600))
        self.assertEqual(done.results[1].key_tuple(), ("n",))

    def test_a_tuple_of_keys_is_still_a_list_for_multi_get(self):
        self.assertEqual(self.db.multi_get(("a", "b")), [None, None])

    def test_a_prefix_selects_the_tuple_and_its_extensions(self):
        self.assertEqual(tuples_of(self.db.range(prefix=("a",), page=2)), self.SELECTED)
        self.assertEqual(tuples_of(self.db.range(prefix=("a",), reverse=True)), self.SELECTED[::-1])
        self.assertEqual(self.db.count(prefix=("a",)), len(self.SELECTED))
        self.assertEqual(self.db.count(prefix=()), len(self.SELECTED + self.OTHERS))
        self.db.delete_range(prefix=("a",))
        self.assertEqual(tuples_of(self.db.range()), self.OTHERS)

    def test_a_prefix_combines_with_start_and_end(self):
        self.db.put(pack(("a",)) + b"\xff", "directly after the prefix")
        for bounds, expected in [
            ({"start": ("a", 9), "end": ("a", 10)}, self.SELECTED[3:5]),
            ({"start": ("a", 9), "end": ("a", 9), "include_end": True}, [("a", 9)]),
            ({"start": ("",), "end": ("z",), "include_end": True}, self.SELECTED),
            ({"end": pack(("a",)) + b"\xff", "include_end": True}, self.SELECTED),
            ({"start": ("ab",)}, []),
        ]:
            self.assertEqual(tuples_of(self.db.range(prefix=("a",), **bounds)), expected)

    def test_the_empty_tuple_deletes_nothing(self):
        self.assertRaisesRegex(ValueError, "all=True", self.db.delete_range, prefix=())
        self.assertRaisesRegex(ValueError, "all=True", self.db.delete_range, start=())

    def test_a_transaction_sees_its_writes_within_a_prefix(self):
        def change(tx):
            tx.delete(("a", 10))
            tx.put(("a", 11), tx.get(("a", 9)).value)
            tx.put(("a\0c",), "")
            return tuples_of(tx.range(prefix=("a",), start=("a", 9, "x")))

        self.assertEqual(self.db.transact(change), [("a", 9, "x"), ("a", 11)])

    def test_watches_and_mirrors_keep_to_a_prefix(self):
        snapshot = self.db.read_range(prefix=("a",))
        watches = [self.enterContext(self.db.watch(prefix=("a",))), self.enterContext(self.db.watch_after(snapshot))]
        mirror = self.enterContext(self.db.mirror(prefix=("a",)))
        self.db.put(("a\0c",), "")
        self.db.batch(Batch().check_range(snapshot).put(("a", 11), ""))
        self.assertEqual(tuples_of(map(next, watches)), [("a", 11)] * 2)
        while not mirror.get(("a", 11)):
            self.assertTrue(mirror.changed(60))
        self.assertEqual(tuples_of(mirror.entries()), [*self.SELECTED, ("a", 11)])

    def test_a_lock(self):
        with self.db.lock(("lock", 1), ttl=600, wait=60) as lock:
            self.assertEqual(self.db.get(("lock", 1)).version, lock.token)
            self.db.transact(lock.check)

    def test_an_error_shows_the_tuple(self):
        self.assertRaisesRegex(ConditionFailed, r"key \('a', 9\)", self.db.put, ("a", 9), "", if_absent=True)

    def test_asyncio_and_groups(self):
        async def run():
            async with AsyncClient(SERVER) as db:
                await asyncio.gather(*(db.put(("n", number), "") for number in range(-20, 20)))
                got = await asyncio.gather(*(db.get(("n", number)) for number in range(-20, 20)))
                self.assertEqual([entry async for entry in db.range(prefix=("n",))], got)

        asyncio.run(run())


if __name__ == "__main__":
    unittest.main()
