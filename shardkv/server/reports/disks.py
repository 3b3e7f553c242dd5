"""Collects the disk usage of a group's voters for the leader's load reports, by polling their statuses."""

import asyncio
from math import inf

from shardkv.raft import Replica
from shardkv.server.space import TIMEOUT_SECONDS
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.wire.calls import WITHOUT_SIZES
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import ReplicaStatus

POLL_SECONDS = 10.0


class DiskSurvey:
    """Keeps the latest disk usage of the followers."""

    def __init__(self, replica: Replica, dialer: Dialer) -> None:
        self._replica, self._dialer = replica, dialer
        self._followers: list[ctl.ReplicaDisk] = []
        self._polled_at = -inf

    def disks(self, now: float) -> list[ctl.ReplicaDisk]:
        """The known disks of this replica and of the other voters. Starts a poll if one is due."""
        replica = self._replica
        own = _disk_of(replica.disk_space.status)
        if own is None:
            return []
        if now - self._polled_at >= POLL_SECONDS:
            self._polled_at = now
            replica.spawn(self._poll())
        return [own, *self._followers]

    async def _poll(self) -> None:
        voters = self._replica.members.voters
        others = [address for node, address in voters.items() if node != str(self._replica.id)]
        statuses = await asyncio.gather(
            *(fetch_status(self._dialer, at, "kv.status", TIMEOUT_SECONDS, WITHOUT_SIZES) for at in others)
        )
        disks = map(_disk_of, statuses)
        self._followers = [disk for disk in disks if disk is not None]


def _disk_of(status: ReplicaStatus | None) -> ctl.ReplicaDisk | None:
    """The disk in a replica's status, if it has a valid one."""
    if status is None or not status.volume:
        return None
    try:
        return ctl.ReplicaDisk(
            id=int(status.volume.id, 16),
            total_bytes=status.volume.total_bytes,
            free_bytes=status.free_bytes,
            reserve_bytes=status.volume.reserve_bytes,
        )
    except ValueError:  # A number is out of range.
        return None
