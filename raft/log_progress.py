"""A read-only view of how far a replica's entries have got, for servers that time their writes."""

from __future__ import annotations

from shardkv.raft.protocol.membership import has_quorum
from shardkv.raft.protocol.messages import Index
from shardkv.raft.protocol.state import Leader
from shardkv.raft.replica import Replica


class LogProgress:
    """The indexes that an entry passes until it is committed, and the followers' part in that wait."""

    def __init__(self, replica: Replica) -> None:
        self._core = replica.core

    def last_index(self) -> Index:
        return self._core.log.last_index

    def durable_index(self) -> Index:
        return self._core.log.durable_index

    def commit_index(self) -> Index:
        return self._core.commit_index

    def follower_delay(self) -> float:
        """The reported delay of the slowest follower that a quorum needs (`raft/protocol/pace.py`)."""
        role = self._core.role
        if not isinstance(role, Leader):
            return 0.0
        delays = sorted((peer.delay, node) for node, peer in role.progress.items() if not peer.is_silent)
        # Add the followers from the fastest on, until they form a quorum with the leader.
        fastest = {self._core.id: True}
        for delay, node in delays:
            fastest[node] = True
            if has_quorum(self._core.membership, fastest):
                return delay
        return 0.0
