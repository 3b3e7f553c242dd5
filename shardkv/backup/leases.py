"""An archiver's retention leases, with which the replicas keep the entries that it has not stored yet.

The archiver copies each group's Raft log to the backup store, in repeated *rounds* (`archiver.py`). A lease
names the last entry that it has stored, so that log compaction spares the later ones.

The leases are renewed independently of the rounds. So they last through a long interval or a slow store, and
reach a new group before the next round does. Every replica gets one, because any may be the next leader, which
slows migrations for the archiver, or the only one left with the entries (`server/log_readers.py`).
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping
from contextlib import suppress

from shardkv import shardkv_pb2 as pb
from shardkv.backup.source import MAX_INDEX, SourceLost, call_replica
from shardkv.shardctrler.client import AccessDenied, ControllerClient, ControllerUnavailable
from shardkv.wire.calls import Dialer

# The interval between two renewals, and the timeout of their calls. Three times this must be well below
# `raft/retention.py::ACTIVE_SECONDS`.
RENEW_SECONDS = 2.0


class ArchiverLeases:
    """Reports one archiver's position in each group's log to that group's replicas."""

    def __init__(
        self, controller: ControllerClient, dialer: Dialer, known_groups: Mapping[int, tuple[str, ...]]
    ) -> None:
        """`known_groups` has the addresses of the groups that the archiver reads, including departed ones."""
        self._controller, self._dialer, self._known_groups = controller, dialer, known_groups
        self._id = secrets.randbits(64)
        # The incarnation of each group, and its last archived entry. Any other group keeps its whole log.
        self.positions: dict[int, tuple[int, int]] = {}

    async def renew_forever(self) -> None:
        """Renew the leases until this task is cancelled. Failures are left for the rounds to report."""
        while True:
            await self.renew()
            await asyncio.sleep(RENEW_SECONDS)

    async def renew(self) -> None:
        groups = dict(self._known_groups)
        with suppress(ControllerUnavailable, AccessDenied):
            config = await self._controller.query_groups(RENEW_SECONDS)
            groups |= {gid: group.addresses for gid, group in config.groups.items()}
        await asyncio.gather(*(self._renew(gid, address) for gid in groups for address in groups[gid]))

    async def _renew(self, gid: int, address: str) -> None:
        incarnation, index = self.positions.get(gid, (0, 0))
        lease = pb.ArchiverLease(archiver=self._id, incarnation=incarnation, archived_index=index)
        # The request reads beyond the end of the log, so that its reply has no entries.
        request = pb.LogRequest(after=MAX_INDEX, lease=lease).SerializeToString()
        with suppress(SourceLost, AccessDenied):
            await call_replica(self._dialer, address, "kv.log", request, RENEW_SECONDS)
