"""A lock is a key whose value is a random ID of its holder. Its token is the version at which the key was created.

The holder is recognized by the value, because a move between shards raises the version.
"""

from typing import TYPE_CHECKING, Self

from ._errors import FirnError
from ._transaction import AsyncTransaction
from ._values import Key

if TYPE_CHECKING:
    from ._client import AsyncClient


def check_ttl(ttl: float | None) -> None:
    if ttl is None:
        raise TypeError("a lock needs a ttl, in seconds")


class AsyncLock:
    """A lock that was taken. It does not extend itself, and its methods raise `lock_lost` once it has expired.

    `token` is the fencing token, which is higher for each later holder of the key.
    """

    def __init__(self, client: "AsyncClient", key: Key, holder: bytes, token: int) -> None:
        self.token = token
        self._client = client
        self._key = key
        self._holder = holder
        self._is_released = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._is_released:
            return
        try:
            await self.release()
        except FirnError as failure:
            if error is None:
                raise
            # The block's own error may be a cancellation, or an unknown outcome.
            error.add_note(f"releasing the lock failed too: {failure}")

    async def check(self, transaction: AsyncTransaction) -> None:
        """Lets a transaction commit only while this lock is held."""
        if transaction._client._path != self._client._path:
            raise ValueError("the lock and the transaction are in different namespaces")
        entry = await transaction.get(self._key)
        if entry is None or entry.value != self._holder:
            raise FirnError("lock_lost", f"the lock {self._key!r} is no longer held")

    async def extend(self, ttl: float) -> None:
        """Makes the lock expire `ttl` seconds from now."""
        check_ttl(ttl)

        async def rewrite(transaction: AsyncTransaction) -> None:
            await self.check(transaction)
            transaction.put(self._key, self._holder, ttl=ttl)

        await self._client.transact(rewrite)

    async def release(self) -> None:
        async def delete(transaction: AsyncTransaction) -> None:
            await self.check(transaction)
            transaction.delete(self._key)

        await self._client.transact(delete)
        self._is_released = True
