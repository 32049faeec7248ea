"""A ledger that stays exact while nodes fail: `python3 ledger.py HOST:PORT[,HOST:PORT...] ROUNDS`.

Each round makes concurrent transfers, reads all accounts in pages meanwhile, and then updates a cache from a watch.
"""

import asyncio
import random
import sys

from firn_client import AsyncClient, AsyncTransaction, Batch, Json

PREFIX = "ledger/python/"
ACCOUNTS = [f"{PREFIX}{number:02}" for number in range(20)]
TRANSFERS = 4


async def transfer(db: AsyncClient, payer: str, payee: str, amount: int) -> None:
    async def book(tx: AsyncTransaction) -> None:
        for key, change in ((payer, -amount), (payee, amount)):
            entry = await tx.get(key)
            assert entry, f"no account {key}"
            account = entry.json()
            tx.put(key, Json({"balance": account["balance"] + change, "bookings": account["bookings"] + 1}))

    await db.transact(book)


async def main(addresses: str, rounds: int) -> None:
    async with AsyncClient(addresses) as db:
        opening = Batch()
        for key in ACCOUNTS:
            opening.put(key, Json({"balance": 100, "bookings": 0}))
        await db.batch(opening)

        snapshot = await db.read_range(prefix=PREFIX)
        cache = {entry.key: entry.json() for entry in snapshot.entries}
        async with await db.watch_after(snapshot) as changes:
            for done in range(1, rounds + 1):
                async with asyncio.TaskGroup() as tasks:
                    for _ in range(TRANSFERS):
                        payer, payee = random.sample(ACCOUNTS, 2)
                        tasks.create_task(transfer(db, payer, payee, random.randint(1, 9)))
                    audit = await db.read_range(prefix=PREFIX, page=3)
                paged = sum(entry.json()["balance"] for entry in audit.entries)

                for _ in range(2 * TRANSFERS):
                    change = await anext(changes)
                    cache[change.key] = change.json()
                cached = sum(account["balance"] for account in cache.values())

                stored = await db.read_range(prefix=PREFIX)
                assert cache == {entry.key: entry.json() for entry in stored.entries}, "the cache is stale"
                applied = sum(account["bookings"] for account in cache.values()) // 2
                print(f"transfers={done * TRANSFERS} {applied=} {paged=} {cached=}", flush=True)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
