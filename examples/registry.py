"""A service registry with an elected leader: `python3 registry.py HOST:PORT[,HOST:PORT...] SERVICE NAME`.

Start it several times with different names. Each instance is a member while it holds the lock of its name. The one that
also holds the election's lock publishes the roster, which all of them print.
"""

import asyncio
import math
import sys
from collections.abc import Awaitable, Callable

from firn_client import AsyncClient, AsyncLock, AsyncTransaction, FirnError, Json

TTL = 10


async def hold(db: AsyncClient, key: str, work: Callable[[AsyncLock], Awaitable[object]]) -> None:
    while True:
        try:
            async with await db.lock(key, ttl=TTL, wait=math.inf, renew=True) as lock:
                await work(lock)
        except FirnError as error:
            print(error, file=sys.stderr)
            await asyncio.sleep(1)


async def lead(db: AsyncClient, service: str, name: str, lock: AsyncLock) -> None:
    async def publish(tx: AsyncTransaction) -> None:
        await lock.check(tx)  # A deposed leader writes nothing, even if it has not noticed.
        tx.put(f"{service}/roster", Json({"leader": name, "term": lock.token, "members": names}))

    prefix = f"{service}/members/"
    published = None
    async with await db.mirror(prefix=prefix) as members:
        while lock.is_held:
            names = [entry.key.decode().removeprefix(prefix) for entry in members.entries()]
            if members.is_current and names != published:
                await db.transact(publish)
                published = names
            await members.changed(timeout=1)


async def main(addresses: str, service: str, name: str) -> None:
    async with AsyncClient(addresses) as db, asyncio.TaskGroup() as tasks:
        tasks.create_task(hold(db, f"{service}/members/{name}", AsyncLock.wait_lost))
        tasks.create_task(hold(db, f"{service}/election", lambda lock: lead(db, service, name, lock)))
        async with await db.mirror(prefix=f"{service}/roster") as copy:
            while True:
                if roster := copy.get(f"{service}/roster"):
                    print("current" if copy.is_current else "outdated", roster.text(), flush=True)
                await copy.changed()


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    asyncio.run(main(*sys.argv[1:]))
