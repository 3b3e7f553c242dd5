"""An archiver's retention leases, with which the replicas keep the entries that it has not stored yet.

The archiver copies each group's Raft log to the backup store, in repeated *rounds* (`archiver.py`). A lease
names the last entry that it has stored, so that log compaction spares the later ones.

The leases are renewed independently of the rounds. So they last through a long interval or a slow store, and
reach a new group before the next round does. Every replica gets one, because any may be the next leader, which
slows migrations for the archiver, or the only one left with the entries (`server/log_readers.py`).

The renewals begin before the store is read, which may be down or take minutes. But a replica remembers for ever
that it has had a lease (`server/archive_retention.py`), and a command with a wrong store must not cause that.
So until the archiver has started, only the replicas that know of an earlier archiver get one.
"""

import asyncio
import secrets
from contextlib import suppress

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, ControllerClient, ControllerUnavailable
from shardkv.wire.calls import WITHOUT_SIZES
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv_addons.backup.archiving.roster import Roster, Stage
from shardkv_addons.backup.history.archive import ArchivedGroup
from shardkv_addons.backup.source import MAX_INDEX, SourceLost, call_replica

# The interval between two renewals, and the timeout of their calls. Three times this must be well below
# `raft/catch_up/retention.py::ACTIVE_SECONDS`.
RENEW_SECONDS = 2.0


class ArchiverLeases:
    """Reports one archiver's position in each group's log to that group's replicas."""

    def __init__(
        self, controller: ControllerClient, dialer: Dialer, roster: Roster, is_starting: bool = False
    ) -> None:
        self._controller, self._dialer, self._roster = controller, dialer, roster
        self.is_starting = is_starting  # Whether the archiver has yet to find the end of the archive.
        self._id = secrets.randbits(64)
        # The last archived entry of each group, by its first series. Any other group keeps its whole log.
        self.positions: dict[ArchivedGroup, int] = {}

    async def renew_forever(self) -> None:
        """Renew the leases until this task is cancelled. Failures are left for the rounds to report."""
        while True:
            await self.renew()
            await asyncio.sleep(RENEW_SECONDS)

    async def renew(self) -> None:
        # If two groups have had the same address, it belongs to the one that has joined last.
        members = [member for member in self._roster.at(Stage.OPEN, Stage.CLOSED) if not member.is_lost]
        groups: dict[str, ArchivedGroup | None] = {
            address: member.name for member in members for address in member.addresses
        }
        with suppress(ControllerUnavailable, AccessDenied):
            config = await self._controller.query_groups(RENEW_SECONDS)
            if self.is_starting:  # The roster is still empty.
                groups = dict.fromkeys(await self._departed_addresses())
            for gid, group in config.groups.items():
                incarnation = config.incarnations.get(gid)
                for address in group.addresses:
                    groups[address] = (
                        ArchivedGroup(gid, f"{incarnation:016x}") if incarnation else groups.get(address)
                    )
        await asyncio.gather(*(self._renew(group, address) for address, group in groups.items()))

    async def _departed_addresses(self) -> list[str]:
        """The replicas of the groups that have left the map but still run, and so may still serve shards."""
        status = await fetch_status(self._dialer, self._controller.last_address, "ctl.status", RENEW_SECONDS)
        if status is None:
            return []
        return [address for gid in status.running_departed for address in status.departed.get(gid, [])]

    async def _renew(self, group: ArchivedGroup | None, address: str) -> None:
        if self.is_starting:
            status = await fetch_status(self._dialer, address, "kv.status", RENEW_SECONDS, WITHOUT_SIZES)
            if status is None or not status.is_archived:
                return
        lease = pb.ArchiverLease(archiver=self._id)
        if group is not None and group in self.positions:
            lease.incarnation, lease.archived_index = int(group.incarnation, 16), self.positions[group]
        # The request reads beyond the end of the log, so that its reply has no entries.
        request = pb.LogRequest(after=MAX_INDEX, lease=lease).SerializeToString()
        with suppress(SourceLost, AccessDenied):
            await call_replica(self._dialer, address, "kv.log", request, RENEW_SECONDS)
