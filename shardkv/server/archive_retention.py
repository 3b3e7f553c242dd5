"""Keeps the aging of a group's log (`log_aging.py`) from dropping entries that an archiver has not copied.

A retention lease cannot do that: it ends with a restart, and between two runs of `archive --once`. So a replica
records in a file that its group is archived. From then on, it drops old entries only up to the positions that
archivers have reported since its start. The log's size limit applies as before.

A replica that was new or down during the last run has had no call. So one without the file first asks the other
members and the controllers, which also know of archivers from before this group or this release. The fact is
not in the replicated state, because an upgraded group would lack it until an operator raises its feature level.
"""

import asyncio
from collections.abc import Sequence

from shardkv import shardkv_pb2 as pb
from shardkv.raft import Index, Replica, RetentionLeases
from shardkv.server.log_readers import archived_index
from shardkv.server.reports.group_report import BEYOND_ANY_LOG
from shardkv.shardctrler.nodes.constants import ARCHIVER_SECONDS
from shardkv.state.machine import ShardMachine
from shardkv.wire.calls import WITHOUT_SIZES
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import ReplicaStatus

FILE = "archived"  # It is empty.


class ArchiveRetention:
    """What one replica knows of its group's archivers."""

    def __init__(
        self, replica: Replica, machine: ShardMachine, dialer: Dialer, controllers: Sequence[str]
    ) -> None:
        self._replica, self._machine, self._dialer, self._controllers = replica, machine, dialer, controllers
        self.is_archived = self._is_stored = FILE in replica.directory.names()
        # Each run of an archiver has a new id, so a later run looks like a second archiver.
        self._archivers = RetentionLeases(ARCHIVER_SECONDS)
        if not replica.all_addresses():
            replica.spawn(self._ask_after_joining())

    def record_read(self, request: pb.LogRequest) -> None:
        """Take note of a request, if it is an archiver's."""
        if request.HasField("lease"):
            position = archived_index(request.lease, self._machine.incarnation)
            self._archivers.renew(request.lease.archiver, position)
        # An archiver begins each round like this, which may be before its first lease has arrived.
        if request.HasField("lease") or (request.barrier and request.after >= BEYOND_ANY_LOG):
            self._record_archived()

    async def last_unneeded_index(self) -> Index:
        """The last entry that no archiver needs. It is 0 if that is unknown."""
        if not self.is_archived and await self._is_known_unarchived():
            return BEYOND_ANY_LOG
        return min(self._archivers.positions().values(), default=0)

    async def _ask_after_joining(self) -> None:
        """Ask at once, because the members that know may all be replaced before the log is old."""
        if await self._replica.wait_until_current():
            await self._is_known_unarchived()

    async def _is_known_unarchived(self) -> bool:
        """Whether a controller replies, and nobody knows of an archiver. If one does, this records it."""
        members = await self._statuses(self._replica.all_addresses(), "kv.status", WITHOUT_SIZES)
        controllers = await self._statuses(self._controllers, "ctl.status", b"")
        archives = [status.backups["archive"] for status in controllers if "archive" in status.backups]
        if any(status.is_archived for status in members) or not all(each.is_forgotten for each in archives):
            self._record_archived()
        return bool(controllers) and not self.is_archived

    async def _statuses(self, addresses: Sequence[str], method: str, payload: bytes) -> list[ReplicaStatus]:
        calls = (fetch_status(self._dialer, address, method, payload=payload) for address in addresses)
        return [status for status in await asyncio.gather(*calls) if status is not None]

    def _record_archived(self) -> None:
        self.is_archived = True
        if not self._is_stored and not self._replica.is_disk_full:
            self._is_stored = True
            self._replica.spawn(self._store())

    async def _store(self) -> None:
        try:
            await self._replica.directory.replace(FILE, b"")
        except OSError:
            self._is_stored = False  # The archiver's next call tries again.
