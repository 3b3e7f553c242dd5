"""Retention leases, as in Elasticsearch: a reader outside the group asks a replica to keep its log for a while.

An archiver reads the log like a follower, but Raft does not know its position. So it holds a lease at each
replica, and the backlog keeps the entries after the lease's index (`backlog.py`). Unlike a replication slot of
PostgreSQL, a lease expires unless it is renewed, so a reader that has gone leaves nothing to clean up. Leases
live only in one replica's memory.
"""

import asyncio
from collections.abc import Hashable
from dataclasses import dataclass

from shardkv.raft.protocol.messages import Index
from shardkv.wire.status import LEASE_SECONDS

# A reader that has been silent for longer may have stopped, so nothing waits for it.
ACTIVE_SECONDS = 15.0
# Beyond this number of leases, the one that was renewed least recently ends.
MAX_LEASES = 64


@dataclass(frozen=True, slots=True)
class _Lease:
    after: Index  # The reader needs the entries after this index.
    renewed_at: float


class RetentionLeases:
    """The leases on one replica's log, by any key that identifies a reader."""

    def __init__(self, seconds: float = LEASE_SECONDS) -> None:
        self._seconds = seconds  # A lease lasts this long after its last renewal.
        self._now = asyncio.get_running_loop().time
        self._leases: dict[Hashable, _Lease] = {}  # In the order of their renewal.

    def renew(self, reader: Hashable, after: Index) -> None:
        """Begin or extend a reader's lease on the entries after an index."""
        self.release(reader)
        self._leases[reader] = _Lease(after, self._now())
        if len(self._leases) > MAX_LEASES:
            least_recent = next(iter(self._leases))
            self.release(least_recent)

    def release(self, reader: Hashable) -> None:
        self._leases.pop(reader, None)

    def positions(self, only_active: bool = False) -> dict[Hashable, Index]:
        """The index after which each reader needs the entries."""
        max_age_seconds = ACTIVE_SECONDS if only_active else self._seconds
        since = self._now() - max_age_seconds
        return {reader: lease.after for reader, lease in self._leases.items() if lease.renewed_at > since}
