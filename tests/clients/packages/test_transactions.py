"""Tests of the writes of transactions, of appends and of pages. The setup is that of test_client.py."""

import asyncio
import unittest
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus

from firn_client import AsyncClient, Batch, Client, ConditionFailed, FirnError, Json, pack, pack_partial
from mock_store import WAIT_SECONDS, MockStore
from test_client import PROXY, SERVER, keys, script

LONG = 600


def texts(entries):
    return [entry and entry.text() for entry in entries]


class Case(unittest.TestCase):
    def setUp(self):
        self.db = self.enterContext(Client(SERVER))
        self.db.create_namespace("other")
        self.other = self.db.namespace("other")
        self.db.delete_range(all=True)
        self.other.delete_range(all=True)
        script()

    def fill(self, names):
        for name in names:
            self.db.put(name, "1")


class Writes(Case):
    def test_increments_of_one_counter_never_conflict(self):
        runs = []

        async def add(db, number):
            async def write(tx):
                runs.append(number)
                await tx.get(f"own {number}")
                tx.put(f"own {number}", "")
                tx.increment("counter", 2)
                tx.append("last", "log/", "")

            await db.transact(write)

        async def run():
            async with AsyncClient(SERVER) as db:
                await asyncio.gather(*(add(db, number) for number in range(32)))

        asyncio.run(run())
        self.assertEqual((len(runs), self.db.get("counter").json(), self.db.count(prefix="log/")), (32, 64, 32))

    def test_reads_see_increments(self):
        def write(tx):
            tx.increment("a", 2)
            tx.increment("b")
            tx.put("c", "10")
            tx.increment("c", -1)
            tx.increment("d")
            tx.put("d", "7")
            tx.append("e", "z", "unseen")
            self.assertEqual([entry.value for entry in tx.range(keys_only=True)], [b""] * 5)
            return texts([tx.get("a"), *tx.multi_get(["b", "c", "d", "e"])]), texts(tx.range())

        self.fill("a")
        expected = ["3", "1", "9", "7", "1"]
        self.assertEqual(self.db.transact(write), (expected, expected))
        self.assertEqual(texts(self.db.range()), [*expected, "unseen"])

    def test_a_counter_that_was_read_is_a_conflict(self):
        def write(tx):
            tx.increment("a")
            seen.append(tx.get("a").json())
            if len(seen) == 1:
                self.db.put("a", "10")

        seen = []
        self.db.transact(write)
        self.assertEqual((seen, self.db.get("a").json()), ([1, 11], 11))

    def test_text_cannot_be_incremented(self):
        self.db.put("a", "text")
        for write in [lambda tx: tx.increment("a"), lambda tx: (tx.increment("a"), tx.get("a"))]:
            self.assertRaisesRegex(FirnError, "invalid_argument", self.db.transact, write)

    def test_reads_see_deleted_ranges(self):
        def write(tx):
            tx.put("b", "before")
            tx.increment("c", 5)
            tx.delete_range(start="a", end="g")
            tx.put("b", "after")
            tx.increment("d")
            self.assertEqual(texts(tx.multi_get(["a", "b", "c", "d", "g"])), [None, "after", None, "1", "1"])
            return [keys(tx.range(limit=limit)) for limit in (1, 3, 9)], keys(tx.range(reverse=True, limit=3))

        self.fill("abcdefgh")
        self.assertEqual(self.db.transact(write), (["b", "bdg", "bdgh"], "hgd"))
        self.assertEqual(texts(self.db.range()), ["after", "1", "1", "1"])
        self.assertRaises(ValueError, self.db.transact, lambda tx: tx.delete_range(prefix=""))

    def test_an_expiry_is_changed_and_its_key_must_exist(self):
        def expire_missing(tx):
            runs.append(tx.get("a"))
            tx.expire("missing", LONG)

        self.db.put("a", "1")
        self.db.put("b", "1", ttl=LONG)
        self.db.transact(lambda tx: (tx.expire("a", LONG), tx.persist("b")))
        self.assertEqual([entry.expires_at_ms is None for entry in self.db.range()], [False, True])
        runs = []
        self.assertRaisesRegex(ConditionFailed, "key 'missing'", self.db.transact, expire_missing)
        self.assertEqual(len(runs), 1)

    def test_each_write_returns_the_index_of_its_result(self):
        def write(tx):
            tx.get("read")
            return tx.put("a", "old"), tx.increment("n", 4), tx.append("last", ("log",), ""), tx.put("a", "new")

        (put, increment, append, second_put), done = self.db.transact_results(write)
        self.assertEqual((put, len(done.versions)), (second_put, 3))
        self.assertEqual((self.db.get("a").version, self.db.get("a").text()), (done.versions[put], "new"))
        self.assertEqual((done.results[increment].json(), done.results[append].key_tuple()), (4, ("log", 1)))
        self.assertEqual(self.db.transact_results(lambda tx: tx.multi_get(["x", "y"]))[1].versions, [])

    def test_multi_get_is_one_request_and_a_conflict(self):
        def write(tx):
            seen.append(texts(tx.multi_get(["a", "b"])))
            if len(seen) == 1:
                self.db.put("b", "2")
            tx.put("c", "")

        seen = []
        self.fill("a")
        proxied = self.enterContext(Client(PROXY))
        proxied.transact(write)
        self.assertEqual(seen, [["1", None], ["1", "2"]])
        script()
        proxied.transact(lambda tx: tx.multi_get(["a", "b"]))
        self.assertEqual(len(script()), 1)


class Namespaces(Case):
    def test_a_transaction_spans_namespaces(self):
        def move(tx):
            other = tx.namespace("other")
            seen.append(texts([other.get("a"), *other.range(prefix="r")]))
            if len(seen) < 3:
                self.other.put(["a", "r"][len(seen) - 1], "2")
            other.put("b", "there")
            tx.put("b", "here")
            return texts([tx.get("b"), tx.namespace("other").get("b")])

        seen = []
        self.assertEqual(self.db.transact(move), ["here", "there"])
        self.assertEqual(seen, [[None], ["2"], ["2", "2"]])
        self.assertEqual(texts([self.db.get("b"), self.other.get("b")]), ["here", "there"])

    def test_a_reader_of_two_namespaces_sees_one_instant(self):
        def read(tx):
            here = tx.get("a")
            runs.append(here)
            if len(runs) < 3:
                self.db.batch(Batch().increment("a").increment("a").in_namespace("other"))
            return texts([here, tx.namespace("other").get("a")])

        runs = []
        self.assertEqual(self.db.transact(read), ["2", "2"])

    def test_a_reader_of_one_other_namespace_gets_a_snapshot(self):
        def read(tx):
            first = tx.namespace("other").get("a")
            self.other.batch(Batch().increment("a").increment("b"))
            return texts([first, tx.namespace("other").get("b")])

        self.assertEqual(self.db.transact(read), ["1", "1"])

    def test_a_lock_guards_another_namespace(self):
        lock = self.other.lock("lock", ttl=LONG)
        self.db.transact(lambda tx: (lock.check(tx), lock.extend(LONG), tx.put("a", "")))
        with self.assertRaisesRegex(FirnError, "lock_lost"):
            self.db.transact(lambda tx: (lock.check(tx), self.other.delete("lock"), tx.put("b", "")))
        self.assertEqual((keys(self.db.range()), lock.is_held), ("a", False))


class Appends(Case):
    def test_the_key_ends_in_the_number(self):
        batch = Batch().append("n", "log/", "a", ttl=LONG).append(("n",), ("log",), Json([1]))
        text, in_tuple = self.db.batch(batch).results
        self.assertEqual((text.key, text.json(), in_tuple.key_tuple()), (b"log/" + b"1".zfill(20), 1, ("log", 1)))
        self.assertIsNotNone(self.db.get(text.key).expires_at_ms)
        self.assertEqual(self.db.get(("log", 1)).type, "json")

    def test_a_lost_reply_appends_once(self):
        script("lose")
        [entry] = self.enterContext(Client(PROXY)).batch(Batch().append("n", ("log",), "")).results
        self.assertEqual((entry.key_tuple(), self.db.count(prefix=("log",))), (("log", 1), 1))


class Pages(Case):
    def test_pages_turn_both_ways_in_any_client(self):
        self.fill("abcdez")
        for reverse, expected in [(False, ["ab", "cd", "e"]), (True, ["ed", "cb", "a"])]:
            options = {"end": "f", "limit": 2, "reverse": reverse}
            pages = [self.db.page(**options)]
            while cursor := pages[-1].next_cursor:
                pages.append(self.db.page(cursor, **options))
            self.assertEqual([keys(page.entries) for page in pages], expected)
            self.assertIsNone(pages[0].previous_cursor)
            back = asyncio.run(AsyncClient(SERVER).page(pages[2].previous_cursor, **options))
            self.assertEqual(back.entries, pages[1].entries)

    def test_a_foreign_cursor_is_refused(self):
        self.fill(["a1", "a2", "b1"])
        for cursor in [self.db.page(prefix="a", limit=1).next_cursor, "x\r\nPrefer: time", "\u00e4"]:
            self.assertRaisesRegex(FirnError, "invalid_cursor", self.db.page, cursor, prefix="b")

    def test_a_partial_tuple_selects_longer_texts(self):
        names = ["Ada", "Al", "Al\0", "Alice", "Am"]
        for name in names:
            self.db.put(("users", name, 1), "")
        found = self.db.range(prefix=pack_partial(("users", "Al")))
        self.assertEqual([entry.key_tuple()[1] for entry in found], names[1:4])
        self.assertEqual(pack_partial((b"a\0",)) + b"\0", pack((b"a\0",)))
        for elements in [(), ("users", 1), (("nested",),)]:
            self.assertRaises(ValueError, pack_partial, elements)

    def test_a_range_gives_its_watch_token_first(self):
        async def read(tokens):
            return [entry async for entry in AsyncClient(SERVER).range(prefix="none", on_watch_token=tokens.append)]

        self.fill("abc")
        for options in [{"page": 1}, {"limit": 2}]:
            tokens = []
            for _ in self.db.range(on_watch_token=tokens.append, **options):
                self.assertEqual(len(tokens), 1)
                self.db.put("z", "")
            with self.db.watch(token=tokens[0]) as watch:
                self.assertEqual(next(watch).key, b"z")
        tokens = []
        self.assertEqual((asyncio.run(read(tokens)), [bool(token) for token in tokens]), ([], [True]))
        self.assertRaises(ValueError, list, self.db.range(snapshot=False, on_watch_token=print))


class OldServers(unittest.TestCase):
    def error_after(self, code, detail):
        with MockStore() as store, Client(store.address) as db, ThreadPoolExecutor(1) as threads:
            call = threads.submit(db.page)
            store.next_blocking().reply({"code": code, "detail": detail}, HTTPStatus.BAD_REQUEST)
            return str(call.exception(WAIT_SECONDS))

    def test_only_a_new_call_asks_for_a_new_server(self):
        self.assertIn("0.1.6", self.error_after("unknown_parameter", '"both_ways" is not a parameter here'))
        self.assertIn("0.1.6", self.error_after("invalid_json", "unknown field `encoding`, expected one of `op`"))
        self.assertNotIn("0.1.6", self.error_after("invalid_json", "unknown field `x`, expected one of `encoding`"))


if __name__ == "__main__":
    unittest.main()
