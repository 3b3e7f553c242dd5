"""The deadline of a Redis command, which covers all of its round trips and attempts.

A connection runs its commands one after the other. If each had a whole timeout from its start, the timeouts at
a dead group would add up without bound. If each counted from its arrival, a long pipeline would fail in a
healthy cluster. So a command's deadline depends on what has timed out on its connection since it arrived:

    nothing                          the timeout, from its start
    a command at its groups          the timeout, from its arrival; this may have passed already
    only commands at other groups    the same, but at least `GRACE_SHARE` of the timeout from its start
"""

from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import repeat
from typing import ClassVar

from shardkv import DeadlineExceeded

# A command whose time was used up by failures at other groups still gets this share of the timeout. Each
# further dead group delays the connection by as much, once.
GRACE_SHARE = 0.25

# The share of the timeout for which commands that run together wait for something that only one of them needs.
SHORT_WAIT_SHARE = 0.125

Groups = frozenset[int]
NO_GROUPS = Groups()


@dataclass(slots=True)
class Deadline:
    """When a command must have its reply, and its link to its connection. Its task sets `current`."""

    current: ClassVar[ContextVar[Deadline]] = ContextVar("deadline")

    at: float  # A time of the event loop.
    has_client_left: Callable[[], bool] = lambda: False
    # Sets this many bytes of the proxy's buffers aside for the command's reply. Raises CommandError.
    reserve_replies: Callable[[int], None] = lambda size: None

    def check_retry(self) -> None:
        """Raises DeadlineExceeded if the client has given up. It may have sent the command again by now."""
        if self.has_client_left():
            raise DeadlineExceeded("the command had a conflict after its client had closed the connection")


class Backlog:
    """The arrival times of a connection's waiting commands, and the timeouts that they have waited for."""

    def __init__(self) -> None:
        self._arrivals: deque[float] = deque()  # Its last item belongs to the last waiting command.
        self.timeouts: dict[Groups, float] = {}  # When a command that needs these groups has last timed out.

    def add(self, count: int, arrived_at: float, waiting: int) -> None:  # Hot path: runs per packet.
        """Record `count` new commands behind the `waiting` ones."""
        self._forget_all_but(waiting)
        self._arrivals.extend(repeat(arrived_at, count))

    def _forget_all_but(self, waiting: int) -> None:
        while len(self._arrivals) > waiting:
            self._arrivals.popleft()

    def advance(self, waiting: int) -> None:
        """Go on to the first of the `waiting` commands, and forget the timeouts from before its arrival."""
        self._forget_all_but(waiting)
        self.timeouts = {groups: at for groups, at in self.timeouts.items() if at > self._arrivals[0]}

    def is_stalled(self, groups: Groups) -> bool:
        """Whether these include all groups of a command that has timed out. Any of those may be the cause."""
        return any(groups >= failed for failed in self.timeouts)

    def deadline_behind_timeouts(self, groups: Groups, now: float, timeout: float) -> float:
        """The deadline of the command that `advance` has reached, if it needs these groups."""
        from_arrival = self._arrivals[0] + timeout
        return from_arrival if self.is_stalled(groups) else max(from_arrival, now + GRACE_SHARE * timeout)
