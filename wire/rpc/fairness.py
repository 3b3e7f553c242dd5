"""Fair sharing of scarce resources: the heaviest user waits or is evicted, and the others are unaffected.

An *owner* is a user or, before a login and while access control is off, a source address.

    FairPool     connection slots: if there is one connection too many, the largest owner loses one
    FairSlots    slots for pending requests: no owner can take all of them
    FairLock     a lock for long-running work, granted to owners in round-robin order
"""

import asyncio
from collections import deque
from collections.abc import Callable, Hashable
from contextvars import ContextVar

MAX_SKIPPED = 16  # The maximum number of busy items that one eviction skips.

OWNER: ContextVar[str] = ContextVar("OWNER", default="")
"""The owner of the request that a server is handling."""
CONNECTION: ContextVar[Hashable] = ContextVar("CONNECTION", default=None)
"""What identifies the connection of the request that a server is handling, if it came over one."""


class FairPool[T: Hashable]:
    """A set of weighted items (connections, weighted by their file descriptors) with a total `capacity`.

    The eviction candidate is the oldest item of the owner with the largest weight. A limited number of busy
    items get a second chance.
    """

    def __init__(self, capacity: int, is_busy: Callable[[T], bool] = lambda item: False) -> None:
        self.capacity, self.used = capacity, 0
        self._is_busy = is_busy
        self._owner_of: dict[T, tuple[str, int]] = {}
        self._items: dict[str, dict[T, None]] = {}  # Each owner's items, oldest first.
        self._weights: dict[str, int] = {}
        self._owners: dict[int, dict[str, None]] = {}  # The owners, indexed by their total weight.
        self._max_weight = 0  # The largest total weight of any owner.

    def __len__(self) -> int:
        return len(self._owner_of)

    def __contains__(self, item: T) -> bool:
        return item in self._owner_of

    def held_by(self, owner: str) -> int:
        """How many items the owner has."""
        return len(self._items.get(owner, ()))

    def add(self, item: T, owner: str, weight: int = 1) -> None:
        """Add an item, or change the owner or weight of an existing one."""
        self.remove(item)
        self._owner_of[item] = owner, weight
        self._items.setdefault(owner, {})[item] = None
        self._add_weight(owner, weight)

    def remove(self, item: T) -> None:
        owner, weight = self._owner_of.pop(item, ("", 0))
        if not weight:
            return
        del self._items[owner][item]
        if not self._items[owner]:
            del self._items[owner]
        self._add_weight(owner, -weight)

    def eviction_candidate(self) -> T | None:
        """Return the item to evict, or None while the pool is within its capacity."""
        if self.used <= self.capacity:
            return None
        items = self._items[next(iter(self._owners[self._max_weight]))]
        for _ in range(min(len(items), MAX_SKIPPED)):
            item = next(iter(items))
            if not self._is_busy(item):
                return item
            del items[item]  # Move the item to the end.
            items[item] = None
        return next(iter(items))

    def _add_weight(self, owner: str, change: int) -> None:
        before = self._weights.get(owner, 0)
        after = before + change
        self.used += change
        if before:
            del self._owners[before][owner]
            if not self._owners[before]:
                del self._owners[before]
        if after:
            self._weights[owner] = after
            self._owners.setdefault(after, {})[owner] = None
            self._max_weight = max(self._max_weight, after)
        else:
            del self._weights[owner]
        # This loop stops at the next owner's weight.
        while self._max_weight and self._max_weight not in self._owners:
            self._max_weight -= 1


class FairSlots:
    """Admission control for pending requests, with a fair share of the slots for each owner.

    Any owner may use the first half of the slots. After that, an owner gets a slot only if it has less than an
    even share of the other half. So an owner without a slot always gets one. With n owners, at most (1 + 1 +
    1/2 + … + 1/n) halves are used.
    """

    def __init__(self, slots: int) -> None:
        self._half = max(1, slots // 2)
        self._held: dict[str, int] = {}
        self.used = 0

    def try_acquire(self, owner: str) -> bool:
        """Take a slot if `owner` may have one. If this returns True, the caller must call `release` later."""
        held = self._held.get(owner, 0)
        if self.used >= self._half and held and held >= self._half // len(self._held):
            return False
        self._held[owner] = held + 1
        self.used += 1
        return True

    def release(self, owner: str) -> None:
        self.used -= 1
        if self._held[owner] == 1:
            del self._held[owner]
        else:
            self._held[owner] -= 1


class FairLock:
    """Like `asyncio.Lock`, but granted to owners in round-robin order, and in FIFO order within one owner."""

    def __init__(self) -> None:
        self._locked = False
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}  # The owner that is next comes first.

    async def acquire(self, owner: str) -> bool:
        """Acquire the lock. Returns whether the caller had to wait."""
        if not self._locked:
            self._locked = True
            return False
        waiter = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(owner, deque()).append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if not waiter.cancelled():
                self.release()  # The lock was granted at the moment of the cancellation.
            else:
                self._remove_waiter(owner, waiter)
            raise
        return True

    def _remove_waiter(self, owner: str, waiter: asyncio.Future[None]) -> None:
        waiters = self._waiting.get(owner, deque())
        if waiter in waiters:
            waiters.remove(waiter)
            if not waiters:
                del self._waiting[owner]

    def release(self) -> None:
        while self._waiting:
            owner = next(iter(self._waiting))
            waiters = self._waiting.pop(owner)
            waiter = waiters.popleft()
            if waiters:
                self._waiting[owner] = waiters  # Move the owner behind the others.
            if not waiter.done():  # A future that is done belongs to a cancelled waiter.
                waiter.set_result(None)
                return
        self._locked = False
