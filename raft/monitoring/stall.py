"""A follower's own check that it makes progress, and does not merely receive heartbeats. This module is pure.

There are many causes: a full or stalled disk, a link that works in one direction only, or a snapshot that does
not fit. The detector checks only the symptom: the follower has waited too long for the same entry or the same
read index.
"""

from math import inf

from shardkv.raft.protocol.messages import Index
from shardkv.raft.protocol.state import Follower, RaftState

# The threshold exceeds an RTT between continents plus a slow fsync, and is far below a client's timeout.
STALL_SECONDS = 1.0


class StallDetector:
    """Sets `is_stalled`. Call `update` after every `Ready` and every tick."""

    def __init__(self) -> None:
        self.is_stalled = False
        # The awaited entry and read request, if any, and the time at which each wait began.
        self._entry: Index | None = None
        self._request: int | None = None
        # Without a wait, its beginning is infinitely far ahead, so that it never counts as too long.
        self._entry_since = inf
        self._request_since = inf

    def update(self, core: RaftState, applied: Index, now: float) -> None:  # Hot path: runs per `Ready`.
        entry = None
        request = None
        role = core.role
        if isinstance(role, Follower):
            if core.leader_commit > applied:
                entry = applied + 1
            if role.reads.in_flight:
                request = role.reads.seq
        # Any progress changes what is awaited, and so begins a new wait.
        if entry != self._entry:
            self._entry = entry
            self._entry_since = inf if entry is None else now
        if request != self._request:
            self._request = request
            self._request_since = inf if request is None else now
        self.is_stalled = now - self._entry_since >= STALL_SECONDS or now - self._request_since >= STALL_SECONDS
