"""A lock is a key whose value is a random ID of its holder. Its token is the version at which the key was created.

The holder is recognized by the value, because a move between shards raises the version.
The holder counts its time from before each write, so it gives the lock up before the store does.

A forked child does not inherit the renewals of a lock. So a renewing lock stays with the process that took it, and
counts as lost in a child. Any other lock is only a value, which either process can extend or release.
"""

import math
import threading
import time
import uuid
from typing import Self

from ._batch import Batch
from ._errors import ConditionFailed, FirnError, shown
from ._fork import Process, this_process
from ._io import Io
from ._keys import get
from ._lock_wait import Contender
from ._time import Stopwatch, pause_after
from ._tracing import span
from ._transaction import AsyncTransaction
from ._transport import Transport
from ._turns import Turns
from ._values import Duration, to_seconds

# Shares of the TTL. The store's clock may run faster than ours.
_HELD_SHARE = 0.9
_RENEWAL_SHARE = 1 / 3
# Timers stop while the machine sleeps, so a wait looks at the clocks this often.
_LONGEST_WAIT_SECONDS = 1.0
# A lock could expire while its write waits for a transaction.
_NO_WAIT = {"KV-Max-Wait": "0"}


class _Lease:
    """The time for which the holder can rely on its lock. Once that has ended, it never begins again."""

    def __init__(self, io: Io, start: Stopwatch, ttl: float) -> None:
        self.start = start
        self.ttl = ttl
        self._io = io
        self._has_ended = False
        self._changed = io.signal()
        self._mutex = threading.RLock()
        self.renewed_by: Process | None = None

    def is_inherited(self) -> bool:
        return self.renewed_by is not None and self.renewed_by != this_process()

    def time_until(self, share: float) -> float:
        if self.is_inherited():
            return 0.0
        with self._mutex:
            elapsed = self.start.elapsed()
            self._has_ended |= elapsed >= self.ttl * _HELD_SHARE
            return 0.0 if self._has_ended else max(0.0, self.ttl * share - elapsed)

    def restart(self, start: Stopwatch, ttl: float) -> None:
        with self._mutex:
            if self.time_until(_HELD_SHARE):
                self.start = start
                self.ttl = ttl
                self._changed.set()
                self._changed = self._io.signal()

    def end(self) -> None:
        if self.is_inherited():
            return
        with self._mutex:
            self._has_ended = True
            self._changed.set()

    async def wait_until(self, share: float, timeout: float) -> bool:
        deadline = time.monotonic() + timeout
        while True:
            changed = self._changed
            left = self.time_until(share)
            if not left or time.monotonic() >= deadline:
                return not left
            await changed.wait(min(left, deadline - time.monotonic(), _LONGEST_WAIT_SECONDS))


class AsyncLock:
    """A lock that was taken. `check`, `extend` and `release` raise `lock_lost` once it has expired.

    `token` is the fencing token, which is higher for each later holder of the key.
    """

    def __init__(self, transport: Transport, path: str, key: bytes, holder: bytes, token: int, lease: _Lease) -> None:
        self.token = token
        self._transport = transport
        self._path = path
        self._key = key
        self._holder = holder
        self._lease = lease
        # Extensions take turns, so that the lease follows the one that the store has applied last.
        self._extending = Turns()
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

    @property
    def is_held(self) -> bool:
        """Whether the holder can still rely on the lock. This sends no request, and never turns true again."""
        return self._lease.time_until(_HELD_SHARE) > 0

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lock is lost or released. Returns `False` if it is still held after the timeout."""
        return await self._lease.wait_until(_HELD_SHARE, math.inf if timeout is None else to_seconds(timeout))

    async def check(self, transaction: AsyncTransaction) -> None:
        """Lets a transaction commit only while this lock is held."""
        if not await transaction._require_holder(self._path, self._key, self._holder):
            raise self._lose()

    async def extend(self, ttl: Duration) -> None:
        """Makes the lock expire `ttl` from now. Later renewals use this `ttl`."""
        with span(self._transport, self._path, "extend_lock"):
            await self._extend(self._transport, to_seconds(ttl))

    async def release(self) -> None:
        self._require_own_process()
        self._lease.end()
        with span(self._transport, self._path, "release_lock"):
            batch = Batch()._check_value(self._key, self._holder).delete(self._key)
            if not await self._write(self._transport, batch):
                raise self._lose()
        self._is_released = True

    def _require_own_process(self) -> None:
        if self._lease.is_inherited():
            detail = "was taken before this process was forked, and only the parent renews it"
            raise FirnError("lock_lost", f"the lock {shown(self._key)} {detail}")

    def _lose(self) -> FirnError:
        self._lease.end()
        return FirnError("lock_lost", f"the lock {shown(self._key)} is no longer held")

    async def _write(self, transport: Transport, batch: Batch) -> bool:
        """Returns whether the batch's condition held."""
        # Under gevent, a child inherits an extension that waits for its turn.
        self._require_own_process()
        try:
            await batch._send(transport, self._path, is_follow_up=True, headers=_NO_WAIT)
        except ConditionFailed:
            return False
        return True

    async def _rewrite(self, transport: Transport, ttl: float) -> None:
        # Gets share groups. So the renewals of many locks on a dead shard wait on one connection, and not on all.
        while (entry := await get(transport, self._path, self._key)) and entry.value == self._holder:
            if await self._write(transport, Batch().put(self._key, self._holder, ttl=ttl, if_version=entry.version)):
                return
        raise self._lose()

    async def _extend(self, transport: Transport, new_ttl: float | None = None) -> None:
        self._require_own_process()
        async with self._extending.turn(self._path, self._key, transport.io, math.inf):
            ttl = self._lease.ttl if new_ttl is None else new_ttl
            start = Stopwatch()
            # The store may apply a shorter TTL even if the call fails.
            if 0 < ttl * _HELD_SHARE < self._lease.time_until(_HELD_SHARE):
                self._lease.restart(start, ttl)
            await self._rewrite(transport, ttl)
            self._lease.restart(start, ttl)

    async def _renew(self) -> None:
        lease = self._lease
        while self.is_held and not self._transport.sessions.is_closed:
            if await lease.wait_until(_RENEWAL_SHARE, _LONGEST_WAIT_SECONDS) and self.is_held:
                timeout = min(lease.time_until(_HELD_SHARE), self._transport.timeout)
                try:
                    await self._extend(self._transport.for_renewal(lease.ttl, timeout))
                except FirnError:
                    await self.wait_lost(pause_after(lease.start.elapsed() - lease.ttl * _RENEWAL_SHARE))

    async def _begin(self, renew: bool, has_known_age: bool) -> Self:
        # After retries, the lock may be old, or may even have expired.
        if not has_known_age or not self._lease.time_until(_RENEWAL_SHARE if renew else _HELD_SHARE):
            self._lease = _Lease(self._transport.io, Stopwatch(), self._lease.ttl)
            await self._extend(self._transport)
        if renew:
            self._lease.renewed_by = this_process()
            self._transport.io.spawn(self._renew())
        return self


async def take_lock(transport: Transport, path: str, key: bytes, ttl: float, wait: float, renew: bool) -> AsyncLock:
    deadline = time.monotonic() + wait
    while True:
        holder = uuid.uuid4().hex
        taken = await Contender(transport, path, key, holder, ttl).take(wait)
        lease = _Lease(transport.io, taken.age or Stopwatch(), ttl)
        lock = AsyncLock(transport, path, key, holder.encode(), taken.token, lease)
        try:
            return await lock._begin(renew, has_known_age=taken.age is not None)
        except FirnError as error:
            # If a failover has outlasted the new lock, the wait goes on.
            wait = deadline - time.monotonic()
            if error.code != "lock_lost" or taken.age or wait <= 0:
                raise
