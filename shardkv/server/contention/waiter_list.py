"""The queue of contending transactions: a ticket queue in which only those that conflict wait for each other.

The queue knows nothing of time or of fairness. `wait_queue.py` decides who joins and leaves, and `fairness.py`
who goes to the end. `waiter.py` has the `Waiter`, and says when two of them conflict.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from itertools import islice
from operator import attrgetter

from shardkv.server.contention.reservations import MAX_RESERVED_BYTES, MAX_WAITERS
from shardkv.server.contention.waiter import Needs, Waiter
from shardkv.wire.kv.wait_queue import MAX_TICKET
from shardkv.wire.rpc.fairness import FairSlots
from shardkv.wire.util.tasks import cancel, resolve

# The order of the queue. Tickets from different groups may be equal, and the id breaks the tie in each alike.
ORDER = attrgetter("ticket", "id")


class WaiterList:
    """One leader's waiters, in `ORDER`.

    A waiter has a `blocker` if and only if a waiter ahead conflicts with it, and it is then in the
    `blocked` set of that one. The blocker is the nearest such waiter at the time of the search, which is
    repeated when the blocker leaves. A waiter without a blocker is *first*. Many can be first at once, but
    no two of those conflict. The queue wakes a waiter's poll when it becomes first, is moved, or is dropped.
    """

    def __init__(self, on_overtaken: Callable[[Waiter], None], on_removed: Callable[[Waiter], None]) -> None:
        """`on_overtaken` gets a waiter that is no longer first, because another was put ahead of it.
        `on_removed` gets one that is taken from its place, to be dropped or moved.
        """
        self._on_overtaken = on_overtaken
        self._on_removed = on_removed
        self._waiters: list[Waiter] = []
        self._by_id: dict[bytes, Waiter] = {}
        self._highest_ticket = 0  # The highest that this leader has issued or seen.
        self.clients = Counter[Hashable]()  # The number of waiters of each client that has any.
        # These two bound the queue's memory.
        self._slots = FairSlots(MAX_WAITERS)
        self._footprint_bytes = 0

    def __len__(self) -> int:
        return len(self._waiters)

    def __iter__(self) -> Iterator[Waiter]:
        return iter(self._waiters)

    def find(self, id: bytes) -> Waiter | None:
        return self._by_id.get(id)

    def starting_at(self, waiter: Waiter) -> Iterator[Waiter]:
        """This waiter, and all that are behind it."""
        return islice(self._waiters, self._position(waiter), None)

    def last_to_first(self) -> list[Waiter]:
        """A copy of the queue, in the order in which to drop many: nobody becomes first only to be dropped."""
        return self._waiters[::-1]

    # ---- Tickets

    def new_ticket(self) -> int:
        """A ticket that no waiter exceeds. It stops at `MAX_TICKET`, the highest that a request carries."""
        self._highest_ticket = min(self._highest_ticket + 1, MAX_TICKET)
        return self._highest_ticket

    def skip_tickets(self, count: int) -> None:
        self._highest_ticket += count

    # ---- Joining, leaving and moving

    def try_reserve(self, owner: str, needs: Needs) -> bool:
        """Take the room for one waiter, which the caller must then `add`. False if the queue is full."""
        size = needs.footprint.size
        if self._footprint_bytes + size > MAX_RESERVED_BYTES or not self._slots.try_acquire(owner):
            return False
        self._footprint_bytes += size
        return True

    def add(self, waiter: Waiter) -> None:
        """Put a waiter at the place of its ticket. The caller then drops any earlier one with its id."""
        self._highest_ticket = max(self._highest_ticket, waiter.ticket)
        self._by_id[waiter.id] = waiter
        self.clients[waiter.client] += 1
        self._insert(waiter)

    def drop(self, waiter: Waiter) -> None:
        """Remove a waiter for good, unless that has happened already."""
        if waiter.is_dropped:
            return
        waiter.is_dropped = True
        if self._by_id[waiter.id] is waiter:  # Otherwise its replacement has been added.
            del self._by_id[waiter.id]
        self._slots.release(waiter.owner)
        self._footprint_bytes -= waiter.needs.footprint.size
        self.clients[waiter.client] -= 1
        if not self.clients[waiter.client]:
            del self.clients[waiter.client]
        cancel(waiter.expiry)
        self._remove(waiter)

    def move_to_end(self, waiters: Sequence[Waiter]) -> None:
        """Give new tickets to these waiters, which are in the order of the queue."""
        for waiter in reversed(waiters):
            self._remove(waiter)
        # Their old tickets may not reflect their age, because another group has moved only some of them.
        for waiter in sorted(waiters, key=attrgetter("joined_at")):
            waiter.ticket = self.new_ticket()
            self._insert(waiter)

    # ---- Blockers

    def _insert(self, waiter: Waiter) -> None:
        insort(self._waiters, waiter, key=ORDER)
        self._find_blocker(waiter)
        # A ticket from another group may be lower than those here, so the newcomer may overtake others.
        behind = islice(self._waiters, self._position(waiter) + 1, None)
        for later in behind:
            if later.blocker is None and waiter.conflicts_with(later):
                _block(later, blocker=waiter)
                self._on_overtaken(later)

    def _remove(self, waiter: Waiter) -> None:
        del self._waiters[self._position(waiter)]
        self._on_removed(waiter)
        if waiter.blocker is not None:
            del waiter.blocker.blocked[waiter]
        resolve(waiter.poll)
        blocked = waiter.blocked
        waiter.blocked = {}
        for later in blocked:
            self._find_blocker(later)

    def _find_blocker(self, waiter: Waiter) -> None:
        for at in reversed(range(self._position(waiter))):
            ahead = self._waiters[at]
            if waiter.conflicts_with(ahead):
                _block(waiter, blocker=ahead)
                return
        waiter.blocker = None
        resolve(waiter.poll)

    def _position(self, waiter: Waiter) -> int:
        # For a moment, a waiter and its replacement may have the same ticket and id.
        first_equal = bisect_left(self._waiters, ORDER(waiter), key=ORDER)
        return self._waiters.index(waiter, first_equal)


def _block(waiter: Waiter, blocker: Waiter) -> None:
    waiter.blocker = blocker
    blocker.blocked[waiter] = None
