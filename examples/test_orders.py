"""Run with `pytest`. The fixture `firn` comes with the client: an empty namespace of a private server."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from firn_client import FirnError
from orders import EVENTS_PER_COMMIT, Order, consume, count, place, search, spent


def elect(firn):
    return firn.lock(("worker",), ttl=600)


def test_a_repeated_order_is_counted_once(firn):
    order = Order("acme", "1", "Ada", 500)
    assert place(firn, order)
    assert not place(firn, order)
    assert place(firn, Order("other", "1", "Ada", 700))
    assert (count(firn, "acme"), count(firn, "other"), firn.count(prefix=("outbox",))) == (1, 1, 2)


def test_a_consumer_beside_concurrent_orders_misses_none(firn):
    orders = [Order("acme", str(number), f"customer {number}", 100) for number in range(200)]
    with elect(firn) as lock, ThreadPoolExecutor(8) as threads:
        placing = [threads.submit(place, firn, order) for order in orders]
        while not all(future.done() for future in placing):
            consume(firn, lock)
        while consume(firn, lock):
            pass
    assert count(firn, "acme") == len(orders)
    assert [spent(firn, "acme", order.customer) for order in orders] == [100] * len(orders)


def test_the_next_worker_resumes_and_the_deposed_one_writes_nothing(firn):
    for number in range(EVENTS_PER_COMMIT + 1):
        place(firn, Order("acme", str(number), "Ada", 1))
    deposed = elect(firn)
    assert consume(firn, deposed) == EVENTS_PER_COMMIT
    # As if its lock had expired.
    firn.delete(("worker",))
    with elect(firn) as lock:
        with pytest.raises(FirnError, match="lock_lost"):
            consume(firn, deposed)
        assert consume(firn, lock) == 1
    assert spent(firn, "acme", "Ada") == EVENTS_PER_COMMIT + 1


def test_the_list_turns_its_pages_both_ways(firn):
    names = ["Ada", "Al", "Alan", "Alice", "Bob"]
    for number, name in enumerate(names):
        place(firn, Order("acme", str(number), name, 100))
    place(firn, Order("other", "9", "Alfred", 100))
    first = search(firn, "acme", "Al", limit=2)
    second = search(firn, "acme", "Al", limit=2, cursor=first.next_cursor)
    assert [order.customer for order in first.orders + second.orders] == ["Al", "Alan", "Alice"]
    assert (first.previous_cursor, second.next_cursor) == (None, None)
    assert search(firn, "acme", "Al", limit=2, cursor=second.previous_cursor).orders == first.orders
