"""Client for FirnDB, with failover, transactions, watches and locks.

All logic is written once, as coroutines. `AsyncClient` awaits them, and `Client` runs them with blocking I/O.
"""

from ._batch import Batch, BatchResults
from ._blocking import BulkWriter, Client, Lock, Mirror, Transaction, Watch
from ._bulk import AsyncBulkWriter
from ._client import AsyncClient
from ._consistency import Consistency
from ._errors import BulkFailure, BulkWriteFailed, ConditionFailed, FirnError, OutcomeUnknown
from ._lock import AsyncLock
from ._mirror import AsyncMirror
from ._range import Page, Snapshot
from ._transaction import AsyncTransaction
from ._tuple import pack, pack_partial, unpack
from ._values import Entry, Json
from ._watch import AsyncWatch, Event

__all__ = [
    "AsyncBulkWriter",
    "AsyncClient",
    "AsyncLock",
    "AsyncMirror",
    "AsyncTransaction",
    "AsyncWatch",
    "Batch",
    "BatchResults",
    "BulkFailure",
    "BulkWriteFailed",
    "BulkWriter",
    "Client",
    "ConditionFailed",
    "Consistency",
    "Entry",
    "Event",
    "FirnError",
    "Json",
    "Lock",
    "Mirror",
    "OutcomeUnknown",
    "Page",
    "Snapshot",
    "Transaction",
    "Watch",
    "pack",
    "pack_partial",
    "unpack",
]
