"""The line of contending transactions: a ticket queue in which only those that conflict wait for each other.

The line knows nothing of time or of fairness. `turns.py` decides who joins and leaves, and `turn_fairness.py`
who goes to the end. `turn_contender.py` has the `Contender`, and says when two of them conflict.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from itertools import islice
from operator import attrgetter

from shardkv.server.contention.reservations import MAX_RESERVED_BYTES, MAX_WAITERS
from shardkv.server.contention.turn_contender import Contender, Needs
from shardkv.wire.kv.turns import MAX_TICKET
from shardkv.wire.rpc.fairness import FairSlots
from shardkv.wire.util.tasks import cancel, resolve

# The order of the line. Tickets from different groups may be equal, and the id breaks the tie in each alike.
ORDER = attrgetter("ticket", "id")


class Line:
    """One leader's contenders, in `ORDER`.

    A contender has a `blocker` if and only if a contender ahead conflicts with it, and it is then in the
    `blocked` set of that one. The blocker is the nearest such contender at the time of the search, which is
    repeated when the blocker leaves. A contender without a blocker is *first*. Many can be first at once, but
    no two of those conflict. The line wakes a contender's poll when it becomes first, is moved, or is dropped.
    """

    def __init__(
        self, on_overtaken: Callable[[Contender], None], on_removed: Callable[[Contender], None]
    ) -> None:
        """`on_overtaken` gets a contender that is no longer first, because another was put ahead of it.
        `on_removed` gets one that is taken from its place, to be dropped or moved.
        """
        self._on_overtaken = on_overtaken
        self._on_removed = on_removed
        self._contenders: list[Contender] = []
        self._by_id: dict[bytes, Contender] = {}
        self._highest_ticket = 0  # The highest that this leader has issued or seen.
        self.clients = Counter[Hashable]()  # The number of contenders of each client that has any.
        # These two bound the line's memory.
        self._slots = FairSlots(MAX_WAITERS)
        self._footprint_bytes = 0

    def __len__(self) -> int:
        return len(self._contenders)

    def __iter__(self) -> Iterator[Contender]:
        return iter(self._contenders)

    def find(self, id: bytes) -> Contender | None:
        return self._by_id.get(id)

    def starting_at(self, contender: Contender) -> Iterator[Contender]:
        """This contender, and all that are behind it."""
        return islice(self._contenders, self._position(contender), None)

    def last_to_first(self) -> list[Contender]:
        """A copy of the line, in the order in which to drop many: nobody becomes first only to be dropped."""
        return self._contenders[::-1]

    # ---- Tickets

    def new_ticket(self) -> int:
        """A ticket that no contender exceeds. It stops at `MAX_TICKET`, the highest that a request carries."""
        self._highest_ticket = min(self._highest_ticket + 1, MAX_TICKET)
        return self._highest_ticket

    def skip_tickets(self, count: int) -> None:
        self._highest_ticket += count

    # ---- Joining, leaving and moving

    def try_reserve(self, owner: str, needs: Needs) -> bool:
        """Take the room for one contender, which the caller must then `add`. False if the line is full."""
        size = needs.footprint.size
        if self._footprint_bytes + size > MAX_RESERVED_BYTES or not self._slots.try_acquire(owner):
            return False
        self._footprint_bytes += size
        return True

    def add(self, contender: Contender) -> None:
        """Put a contender at the place of its ticket. The caller then drops any earlier one with its id."""
        self._highest_ticket = max(self._highest_ticket, contender.ticket)
        self._by_id[contender.id] = contender
        self.clients[contender.client] += 1
        self._insert(contender)

    def drop(self, contender: Contender) -> None:
        """Remove a contender for good, unless that has happened already."""
        if contender.is_dropped:
            return
        contender.is_dropped = True
        if self._by_id[contender.id] is contender:  # Otherwise its replacement has been added.
            del self._by_id[contender.id]
        self._slots.release(contender.owner)
        self._footprint_bytes -= contender.needs.footprint.size
        self.clients[contender.client] -= 1
        if not self.clients[contender.client]:
            del self.clients[contender.client]
        cancel(contender.expiry)
        self._remove(contender)

    def move_to_end(self, contenders: Sequence[Contender]) -> None:
        """Give new tickets to these contenders, which are in the order of the line."""
        for contender in reversed(contenders):
            self._remove(contender)
        # Their old tickets may not reflect their age, because another group has moved only some of them.
        for contender in sorted(contenders, key=attrgetter("joined_at")):
            contender.ticket = self.new_ticket()
            self._insert(contender)

    # ---- Blockers

    def _insert(self, contender: Contender) -> None:
        insort(self._contenders, contender, key=ORDER)
        self._find_blocker(contender)
        # A ticket from another group may be lower than those here, so the newcomer may overtake others.
        behind = islice(self._contenders, self._position(contender) + 1, None)
        for later in behind:
            if later.blocker is None and contender.conflicts_with(later):
                _block(later, blocker=contender)
                self._on_overtaken(later)

    def _remove(self, contender: Contender) -> None:
        del self._contenders[self._position(contender)]
        self._on_removed(contender)
        if contender.blocker is not None:
            del contender.blocker.blocked[contender]
        resolve(contender.poll)
        blocked = contender.blocked
        contender.blocked = {}
        for later in blocked:
            self._find_blocker(later)

    def _find_blocker(self, contender: Contender) -> None:
        for at in reversed(range(self._position(contender))):
            ahead = self._contenders[at]
            if contender.conflicts_with(ahead):
                _block(contender, blocker=ahead)
                return
        contender.blocker = None
        resolve(contender.poll)

    def _position(self, contender: Contender) -> int:
        # For a moment, a contender and its replacement may have the same ticket and id.
        first_equal = bisect_left(self._contenders, ORDER(contender), key=ORDER)
        return self._contenders.index(contender, first_equal)


def _block(contender: Contender, blocker: Contender) -> None:
    contender.blocker = blocker
    blocker.blocked[contender] = None
