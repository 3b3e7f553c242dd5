"""The timers that decide when a departed group is deleted. `retention.py` says whether it is needed. Pure."""

from collections.abc import Mapping
from typing import NamedTuple

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.archiver import NO_RECORD, ArchiverRecord
from shardkv.shardctrler.nodes.constants import ARCHIVER_SECONDS
from shardkv.shardctrler.shard_map import Gid
from shardkv_ops.planning.lines import PlannerLine
from shardkv_ops.planning.options import NodeOptions
from shardkv_ops.planning.retention import NOT_NEEDED, UNARCHIVED, describe_retained, retention_reason


class _Unused(NamedTuple):
    """The period in which at most an archiver has needed a departed group."""

    since: float
    last_index: int  # The group's applied index at that time. An archiver must read its log up to there.


class Departure:
    """A group that has left the map, and still runs."""

    def __init__(self, gid: Gid, options: NodeOptions) -> None:
        self._gid = gid
        self._options = options
        self.obstacle = NOT_NEEDED  # Why it cannot be deleted, as of the last call of `record`.
        self.unarchived_seconds = 0.0  # For how long only an archiver has needed it.
        self._unused: _Unused | None = None
        # The map's number when the group was first seen empty. No later change takes a shard from it, so the
        # groups need to know only this map. While shards keep moving, they may never all have the latest.
        self._emptied_num: int | None = None

    def record(
        self,
        reports: Mapping[Gid, pb.GroupReport | None],
        config_num: int,
        now: float,
        elapsed: float,
        archiver: ArchiverRecord = NO_RECORD,
    ) -> None:
        """Update `obstacle` from a poll of all groups. The previous poll was `elapsed` seconds ago."""
        own = reports[self._gid]
        if own is not None and own.is_in_use:
            self._emptied_num = None
            self.unarchived_seconds = 0.0
        elif own is not None and self._emptied_num is None:
            self._emptied_num = config_num
        if self.obstacle == UNARCHIVED:
            self.unarchived_seconds += elapsed

        unused = self._unused or _Unused(since=now, last_index=own.applied_index if own else 0)
        # An archiver that takes too long counts as gone.
        is_archiver_gone = self.unarchived_seconds >= ARCHIVER_SECONDS
        self.obstacle = retention_reason(
            self._gid,
            reports,
            config_num=self._emptied_num or config_num,
            last_index=0 if is_archiver_gone else unused.last_index,
            archiver=archiver,
        )
        # Any other reason is a use of the group, after which the timer begins again.
        self._unused = unused if self.obstacle in (NOT_NEEDED, UNARCHIVED) else None
        # Only other groups and the archiver need the timers, so they run while the change log is served.
        if not self.obstacle and own is not None and own.retained_until_ms:
            self.obstacle = PlannerLine(f"it is needed for {describe_retained(own.retained_until_ms)}")
        if not self.obstacle and now - unused.since < self._options.departed_seconds:
            self.obstacle = PlannerLine("an archiver may still read its log")
