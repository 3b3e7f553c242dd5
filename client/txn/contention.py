"""The local locks by which a clerk's callers queue for the keys on which their transactions conflict."""

from collections.abc import Callable, Iterable
from weakref import WeakValueDictionary


class ContentionLocks[L]:
    """A local lock for each contended key, for threads or for tasks. It exists while a caller refers to it.

    Two threads may race to create different locks for one key, which only costs another conflict.
    """

    def __init__(self, make_lock: Callable[[], L]) -> None:
        self._make_lock = make_lock
        self._locks = WeakValueDictionary[bytes, L]()

    @property
    def are_used(self) -> bool:
        return bool(self._locks)

    def lock_for(self, key: bytes) -> L:
        return self._locks.setdefault(key, self._make_lock())

    def discard(self, key: bytes, lock: L) -> None:
        """Stop handing out this lock. Its current users keep it."""
        if self._locks.get(key) is lock:
            self._locks.pop(key, None)

    def first_contended(self, keys: Iterable[bytes]) -> bytes | None:
        """Return the first of these keys that is contended, if any."""
        if not self._locks:
            return None
        return next((key for key in keys if key in self._locks), None)
