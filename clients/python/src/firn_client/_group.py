"""Sends one attempt of each of several calls in one request to `/v1/group`.

A request costs the client and the server far more than the get or put in it. So calls that wait at the same time share
one, as writes share a sync in a group commit. No timer holds a call back: a group takes calls until it has a connection
and its worker runs.

The calls stay independent. The reply has one line for each, in the order in which they finish. A group is never
repeated: each call retries by itself, in another group or alone. For example, if the reply to three puts breaks off
after one line, one put is done, and two are in doubt.

If the reply to the last group had `KV-Group-IDs: welcome`, a write that has no key yet is identified by its group's
random ID and its index, which its retries name as their `first_attempt`. Otherwise it gets an idempotency key. No
refusal gives a write a new identity, since a proxy may have resent a request that was applied.

Invariants:

* A member gets at most one outcome, and one that still waits when its group ends gets exactly one.
* A member that has left is never sent. The dispatcher's mutex orders leaving and sending.
"""

import enum
import time
from http import HTTPStatus
from typing import Any

from ._deadline import Deadline
from ._dispatcher import Dispatcher, Queue
from ._errors import FirnError, copy_of, error_of
from ._http import Connection, no_response, post
from ._policy import RETRIED
from ._retry import Attempt, Failure, Key, random_key
from ._wakeups import Wakeup
from ._wire import Plan, Wire
from ._workers import Workers

_MOST_OPS = 256
_FULL_BYTES = 64 * 1024
# The server has not run such an operation, because it would have held up its group.
_NEEDS_OWN_REQUEST = {"key_locked", "value_too_large"}


class NotRun(enum.Enum):
    """The outcomes of an attempt that the server has not run, and that is no failure."""

    GO_ALONE = enum.auto()
    OUT_OF_TIME = enum.auto()


# A line of the reply.
Line = dict[str, Any]
Outcome = Line | Failure | NotRun


class Member:
    """One attempt of a call. `op` is its JSON in the request. If it `needs_key`, its group identifies it."""

    __slots__ = ("op", "needs_key", "key_prefix", "index", "deadline", "wakeup", "is_sent", "has_left", "outcome")

    def __init__(self, op: dict[str, object], needs_key: bool, deadline: Deadline, wakeup: Wakeup) -> None:
        self.op = op
        self.needs_key = needs_key
        # These two are set when a member that needs a key is sent.
        self.key_prefix: Key | None = None
        self.index = 0
        self.deadline = deadline
        self.wakeup = wakeup
        self.is_sent = False
        self.has_left = False
        self.outcome: Outcome | None = None

    def key_for_retries(self) -> Key | None:
        """Returns `None` if no group has identified the member."""
        if self.key_prefix is None:
            return None
        return Key(self.key_prefix.name, f"{self.key_prefix.text}-{self.index}")

    def settle(self, outcome: Outcome) -> None:
        self.outcome = outcome
        self.wakeup.set()


class Group:
    """Is open for more members until it is full or its worker begins."""

    def __init__(self, dispatcher: Dispatcher, queue: Queue, wire: Wire, plan: Plan, target: str) -> None:
        self.is_open = True
        self._dispatcher = dispatcher
        self._queue = queue
        self._wire = wire
        self._plan = plan
        self._target = target
        self._id: str | None = None
        # Whether the headers of a successful response have arrived.
        self._has_reply = False
        self._bytes = 0
        self._members: list[Member] = []
        # The members that were sent and have no line yet, by their index in the request.
        self._unanswered: dict[int, Member] = {}
        self._attempt = Attempt(plan.address)

    # The callers use the following methods.

    def add(self, member: Member, size: int) -> None:
        self._members.append(member)
        self._bytes += size
        if len(self._members) == _MOST_OPS or self._bytes >= _FULL_BYTES:
            self.is_open = False

    async def outcome_of(self, member: Member) -> Outcome:
        try:
            until = member.deadline.send_by
            while not await member.wakeup.wait(until):
                until = self._end_of_wait(member)
                if until <= time.monotonic():
                    break
        finally:
            if member.outcome is None:
                with self._dispatcher.mutex:
                    member.has_left = True
        if member.outcome is not None:
            return member.outcome
        if not member.is_sent:
            return NotRun.OUT_OF_TIME
        return Failure(self._no_response(TimeoutError("timed out")), self._attempt)

    def _end_of_wait(self, member: Member) -> float:
        with self._dispatcher.mutex:
            if member.is_sent:
                return member.deadline.at
            member.deadline.excuse_wait(self._wire.route.answered_at)
            return member.deadline.send_by

    # The worker uses the following methods.

    async def run(self) -> None:
        with self._dispatcher.mutex:
            self.is_open = False
        route = self._wire.route
        if time.monotonic() < route.groupless_until or self._is_deserted():
            return
        self._attempt = Attempt(self._plan.address)
        try:
            await self._send()
        except FirnError as error:
            if not self._has_reply:
                route.welcomes_group_ids = False
            if error.code in RETRIED:
                self._fail(error)
            else:
                # No operation was run. A proxy may not know the route.
                route.suspend_groups()
                self._dismiss()

    def end(self) -> None:
        with self._dispatcher.mutex:
            self.is_open = False
        if self._unanswered:
            self._fail(self._no_response(EOFError("the reply to a group lacks a line")))
        self._dismiss()
        self._dispatcher.release(self._queue)

    async def _send(self) -> None:
        wire = self._wire
        with self._dispatcher.mutex:
            for member in self._members:
                member.deadline.excuse_wait(wire.route.answered_at)
        wire.require_usable()
        connection = await wire.connect(self._plan, self._time_left())
        with wire.exchange(connection, self._plan, self._time_left()) as exchange:
            ops = self._board()
            if not ops:
                return
            exchange.silence.is_needless = self._is_deserted
            # Only the target of gets has a query, and they have no ID.
            target = f"{self._target}?group_id={self._id}" if self._id else self._target
            request = post(target, {"ops": ops})
            request.headers["Accept"] = "application/x-ndjson"
            response = await exchange.send(request)
            if response.status != HTTPStatus.OK:
                await connection.finish(exchange.silence)
                return
            self._has_reply = True
            wire.route.welcomes_group_ids = response.headers.get(b"kv-group-ids", b"").strip() == b"welcome"
            rest = self._deliver(connection, response.take_body())
            while not response.is_complete:
                await connection.receive(exchange.silence)
                rest = self._deliver(connection, rest + response.take_body())

    def _board(self) -> list[dict[str, object]]:
        """Marks the members that still wait as sent, and returns their operations."""
        ops: list[dict[str, object]] = []
        key_prefix = self._draw_key_prefix()
        with self._dispatcher.mutex:
            for member in self._members:
                if member.has_left or member.wakeup.is_cancelled():
                    continue
                if not member.deadline.allows_attempt():
                    member.settle(NotRun.OUT_OF_TIME)
                    continue
                if key_prefix and member.needs_key:
                    member.key_prefix = key_prefix
                    member.index = len(ops)
                    if not self._id:
                        member.op["idempotency_key"] = f"{key_prefix.text}-{member.index}"
                member.is_sent = True
                self._unanswered[len(ops)] = member
                ops.append(member.op)
        return ops

    def _draw_key_prefix(self) -> Key | None:
        """Draws once for all writes, since that costs a system call. The prefix is the group's ID, if it has one."""
        if not any(member.needs_key for member in self._members):
            return None
        if not self._wire.route.welcomes_group_ids:
            return Key("idempotency_key", random_key())
        self._id = random_key()
        return Key("first_attempt", self._id)

    def _deliver(self, connection: Connection, text: bytes) -> bytes:
        """Gives each complete line to its member, and returns the rest of the text."""
        complete, _, rest = text.rpartition(b"\n")
        # One array is parsed several times faster than its elements one by one.
        lines: list[Line] = connection.parse(b"[%b]" % b",".join(filter(None, complete.splitlines())))
        results = 0
        try:
            for line in lines:
                if "error" in line:
                    outcome: Outcome = self._outcome_of_error(error_of(line["error"]))
                else:
                    outcome = line
                    results += 1
                self._unanswered.pop(line["index"]).settle(outcome)
        except (LookupError, TypeError) as error:
            raise self._no_response(error) from error
        if results:
            self._wire.route.on_results(results)
        return rest

    def _outcome_of_error(self, error: FirnError) -> Outcome:
        if error.code in _NEEDS_OWN_REQUEST:
            return NotRun.GO_ALONE
        return Failure(error, self._attempt, is_of_one_op=True)

    def _fail(self, error: FirnError) -> None:
        for member in self._members:
            if member.outcome is None:
                member.settle(Failure(copy_of(error), self._attempt))
        self._unanswered.clear()

    def _dismiss(self) -> None:
        for member in self._members:
            if member.outcome is None:
                member.settle(NotRun.GO_ALONE)
        self._unanswered.clear()

    def _time_left(self) -> float:
        return max(0.0, max(member.deadline.at for member in self._members) - time.monotonic())

    def _is_deserted(self) -> bool:
        return all(member.has_left or member.outcome is not None for member in self._members)

    def _no_response(self, cause: Exception) -> FirnError:
        return no_response(self._wire.pools[self._plan.address].address, cause)


class Groups:
    """Finds a group for each call of one session."""

    def __init__(self, dispatcher: Dispatcher, wire: Wire, workers: Workers) -> None:
        self._dispatcher = dispatcher
        self._wire = wire
        self._workers = workers
        self._newest: dict[tuple[Queue, Plan, str], Group] = {}

    def join(self, queue: Queue, plan: Plan, target: str, member: Member, size: int) -> Group:
        """Adds a member of `size` bytes to an open group, or to a new one."""
        with self._dispatcher.mutex:
            group = self._newest.get((queue, plan, target))
            if group and group.is_open:
                group.add(member, size)
                return group
            new = Group(self._dispatcher, queue, self._wire, plan, target)
            new.add(member, size)
            self._dispatcher.enqueue(queue, lambda: self._start(new))
            # This comes last, so that a `KeyboardInterrupt` leaves no group open that nobody will send.
            self._newest = {key: other for key, other in self._newest.items() if other.is_open}
            self._newest[queue, plan, target] = new
            return new

    def _start(self, group: Group) -> None:
        if not self._workers.start(group):
            # Its members then go alone.
            group.end()
