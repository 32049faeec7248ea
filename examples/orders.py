"""An order service for many tenants. `python3 orders.py HOST:PORT[,HOST:PORT...]` runs one of its workers.

    ("order", tenant, id)                  the order, as a document
    ("by customer", tenant, customer, id)  empty: the index
    ("count", tenant)                      the number of the tenant's orders
    ("outbox", number)                     a copy of each new order, in the order of their commits
    ("last event",)                        the highest number in the outbox
    ("position",)                          the highest number that a worker has consumed
    ("spent", tenant, customer)            what the workers add up, in cents
    ("worker",)                            the lock of the elected worker

Each order is counted once and consumed once, whichever process or node fails.
"""

import math
import sys
import time
from dataclasses import asdict, dataclass

from firn_client import Client, Entry, FirnError, Json, Lock, Transaction, pack_partial

EVENTS_PER_COMMIT = 100
LOCK_SECONDS = 10
IDLE_SECONDS = 0.2


@dataclass(frozen=True)
class Order:
    tenant: str
    id: str
    customer: str
    cents: int


@dataclass(frozen=True)
class Listing:
    orders: list[Order]
    next_cursor: str | None
    previous_cursor: str | None


def number_in(entry: Entry | None) -> int:
    return int(entry.value) if entry else 0


def place(db: Client, order: Order) -> bool:
    """Returns whether the order is new. The caller chooses its ID, and so can repeat the call after any error."""
    key = ("order", order.tenant, order.id)
    document = Json(asdict(order))

    def write(tx: Transaction) -> bool:
        if tx.get(key):
            return False
        tx.put(key, document)
        tx.put(("by customer", order.tenant, order.customer, order.id), "")
        # These two read nothing, so concurrent orders do not conflict.
        tx.increment(("count", order.tenant))
        tx.append(("last event",), ("outbox",), document)
        return True

    return db.transact(write)


def count(db: Client, tenant: str) -> int:
    return number_in(db.get(("count", tenant)))


def spent(db: Client, tenant: str, customer: str) -> int:
    return number_in(db.get(("spent", tenant, customer)))


def search(db: Client, tenant: str, name: str, limit: int, cursor: str | None = None) -> Listing:
    """One page of the orders of those customers whose names begin with `name`."""
    page = db.page(cursor, prefix=pack_partial(("by customer", tenant, name)), limit=limit)
    entries = db.multi_get([("order", tenant, entry.key_tuple()[-1]) for entry in page.entries])
    return Listing([Order(**entry.json()) for entry in entries if entry], page.next_cursor, page.previous_cursor)


def consume(db: Client, lock: Lock) -> int:
    """Applies the next events, and stores the position in the same commit. Returns how many there were."""

    def apply(tx: Transaction) -> int:
        lock.check(tx)
        position = number_in(tx.get(("position",)))
        # Events never change, so the client reads them. In `tx.range`, each new order would be a conflict.
        events = list(db.range(prefix=("outbox",), start=("outbox", position + 1), limit=EVENTS_PER_COMMIT))
        for event in events:
            order = Order(**event.json())
            tx.increment(("spent", order.tenant, order.customer), order.cents)
            tx.put(("position",), str(event.key_tuple()[-1]))
        return len(events)

    return db.transact(apply)


def work(db: Client) -> None:
    """Waits to be elected, and consumes the outbox for as long as it is."""
    with db.lock(("worker",), ttl=LOCK_SECONDS, wait=math.inf, renew=True) as lock:
        while lock.is_held:
            if not consume(db, lock):
                lock.wait_lost(IDLE_SECONDS)


def main(addresses: str) -> None:
    with Client(addresses) as db:
        while True:
            try:
                work(db)
            except FirnError as error:
                print(error, file=sys.stderr)
                time.sleep(IDLE_SECONDS)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
