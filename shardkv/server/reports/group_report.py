"""A group's reply to `raft.report`: its members, and whether anything would miss it if it were deleted."""

import asyncio
from math import inf

from shardkv import shardkv_pb2 as pb
from shardkv.raft import Replica
from shardkv.server.cluster_time.service import ClusterTime
from shardkv.server.history import needed_until_ms
from shardkv.server.service import CallHandler, Service
from shardkv.server.snapshots.store import SnapshotStore
from shardkv.server.state_views import Views
from shardkv.shardctrler.nodes.constants import ARCHIVER_SECONDS
from shardkv.shardctrler.nodes.member_report import report_members
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import ShardDescriptor, State
from shardkv.wire.calls import ok_reply
from shardkv.wire.status import ArchiveProgress

BEYOND_ANY_LOG = 1 << 62  # No log reaches this index.


class ArchiverPosition:
    """How far an archiver has read this replica's log. It reports that with its lease."""

    def __init__(self, machine: ShardMachine) -> None:
        self._machine, self._now = machine, asyncio.get_running_loop().time
        self._index = 0  # The archiver has stored the log up to this entry.
        self._called_at = -inf  # When an archiver last called.
        # Once the group has no shards: its last join, and the first entry known to follow its last shard.
        self._emptied_join = -1
        self._emptied_index = 0

    @property
    def index(self) -> int:
        """It is 0 if no archiver has called this process for so long that there is none."""
        has_archiver = self._now() - self._called_at < ARCHIVER_SECONDS
        return max(self._index, 1) if has_archiver else 0

    def record_read(self, request: pb.LogRequest) -> None:
        if request.HasField("lease"):
            self._called_at = self._now()
            if request.lease.incarnation == self._machine.incarnation:
                self._index = max(self._index, request.lease.archived_index)

    def status(self) -> ArchiveProgress | None:
        """The archiver's progress, if there is an archiver and the group has left and given away its shards."""
        if not self.index or self._machine.ownership.addresses or _active_shards(self._machine):
            return None
        # The log keeps growing with changes of the map, which an archiver need not chase.
        last_join = self._machine.ownership.joins[1]
        if self._emptied_join != last_join:
            self._emptied_join = last_join
            self._emptied_index = self._machine.applied.index
        silent = round(self._now() - self._called_at, 1)
        return ArchiveProgress(archived_index=self.index, last_index=self._emptied_index, silent_seconds=silent)


def _active_shards(machine: ShardMachine) -> list[ShardDescriptor]:
    descriptors = machine.ownership.descriptors.values()
    return [each for each in descriptors if each.state is not State.ABSENT or each.queue]


class GroupReportService(Service):
    """Serves the report to the controllers of a cluster of nodes."""

    def __init__(
        self,
        replica: Replica,
        machine: ShardMachine,
        views: Views,
        snapshots: SnapshotStore,
        archiver: ArchiverPosition,
        time: ClusterTime,
    ) -> None:
        self._replica, self._machine, self._time = replica, machine, time
        self._views, self._snapshots, self._archiver = views, snapshots, archiver

    def handlers(self) -> dict[str, CallHandler]:
        return {"raft.report": self._on_report}

    async def _on_report(self, payload: bytes) -> bytes:
        has_readers = bool(len(self._views) or self._snapshots.open)
        now_ms = self._time.now_ms()
        return ok_reply(await report_group(self._replica, self._machine, has_readers, self._archiver, now_ms))


async def report_group(
    replica: Replica, machine: ShardMachine, has_readers: bool, archiver: ArchiverPosition, now_ms: int
) -> bytes:
    """The encoded report. `has_readers` says whether read snapshots or views are open. Raises RaftError."""
    report = await report_members(replica, machine.gid, machine.level)
    active = _active_shards(machine)
    peers = [descriptor.peer for descriptor in active]
    peers += [event.peer for descriptor in active for event in descriptor.queue]
    report.partners.extend(sorted({peer.gid for peer in peers if peer is not None}))
    report.config_num = machine.ownership.config_num
    report.archived_index = archiver.index
    report.is_in_use = has_readers or bool(active)
    report.retained_until_ms = needed_until_ms(replica, machine, now_ms)
    return report.SerializeToString()
