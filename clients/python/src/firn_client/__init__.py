"""Client for FirnDB, with failover, transactions, watches and locks.

All logic is written once, as coroutines. `AsyncClient` awaits them, and `Client` runs them with blocking I/O.
"""

from ._batch import Batch, BatchResults
from ._blocking import Client, Lock, Mirror, Transaction, Watch
from ._client import AsyncClient
from ._errors import ConditionFailed, FirnError, OutcomeUnknown
from ._lock import AsyncLock
from ._mirror import AsyncMirror
from ._range import Snapshot
from ._transaction import AsyncTransaction
from ._values import Entry, Json
from ._watch import AsyncWatch, Event

__all__ = [
    "AsyncClient",
    "AsyncLock",
    "AsyncMirror",
    "AsyncTransaction",
    "AsyncWatch",
    "Batch",
    "BatchResults",
    "Client",
    "ConditionFailed",
    "Entry",
    "Event",
    "FirnError",
    "Json",
    "Lock",
    "Mirror",
    "OutcomeUnknown",
    "Snapshot",
    "Transaction",
    "Watch",
]
