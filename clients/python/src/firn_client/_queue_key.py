"""The key under which the waiters of a lock are listed."""

from ._tuple import pack

# With this, a key stays valid UTF-8, and a tuple stays a tuple.
QUEUE_SUFFIX = pack((None, "firn-waiters"))


def queue_key(lock_key: bytes) -> bytes:
    return lock_key + QUEUE_SUFFIX


def is_queue_key(key: bytes) -> bool:
    """Ranges, watches and mirrors leave such keys out, or a program that lists its locks would take them for locks."""
    return key.endswith(QUEUE_SUFFIX)
