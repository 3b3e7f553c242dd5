"""Decides whether a group that has left the map is still needed, for the planner and for `status`. Pure."""

from collections.abc import Mapping

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.archiver import NO_RECORD, ArchiverRecord
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.util.text import format_time
from shardkv_ops.planning.lines import PlannerLine

NOT_NEEDED = PlannerLine("")
UNARCHIVED = PlannerLine("an archiver has not read all of its log")


def describe_retained(until_ms: int) -> str:
    """Name the further need of a departed group that serves `history`, `undo` and watches from its log."""
    return f"its retained changes until {format_time(until_ms)}"


def retention_reason(
    gid: Gid,
    reports: Mapping[Gid, pb.GroupReport | None],
    config_num: int,
    last_index: int,
    archiver: ArchiverRecord = NO_RECORD,
) -> PlannerLine:
    """Why a departed group may still be needed, or `NOT_NEEDED`, which is empty.

    `reports` has all groups that should be running. One that has not learned map `config_num` may yet query the
    departed one about an earlier migration. An archiver, if there is one, must have read up to `last_index`.
    """
    own = reports[gid]
    if own is None:
        return PlannerLine("it has no leader that replies")
    if own.is_in_use:
        return PlannerLine("it still has shards or snapshots")
    for other, report in reports.items():
        if not report or report.config_num < config_num or gid in report.partners:
            return PlannerLine(f"group {other} may not have finished its migrations", [other])
    if archiver.is_forgotten:
        return NOT_NEEDED
    was_called = own.archived_index > 0
    is_unread = own.archived_index < last_index if was_called else gid in archiver.departed_since
    return UNARCHIVED if is_unread else NOT_NEEDED
