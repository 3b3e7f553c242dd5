"""Sets the retention rule, and describes the groups' change logs for operators.

A group's *change log* keeps past writes, for `shardkv history` and for watches that resume late
(`state/change_log.py`). The cluster's one *rule* says for which key prefixes, for how long, and up to which
size. A rule without prefixes turns the logs off. The rule is part of the shard map, so a group follows it once
its `config_num` has reached the number of that map.
"""

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.shard_map import Gid, Retention, quote_key
from shardkv.wire.status import ChangeLogStatus, ReplicaStatus
from shardkv.wire.util.polling import Polls
from shardkv.wire.util.text import format_size as format_byte_count
from shardkv.wire.util.text import format_time
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.symptoms.phrases import Phrase

POLL_SECONDS = 0.1


async def set_rule(session: Session, rule: pb.Retention, timeout: float) -> Overview:
    """Set the rule, and wait until every group follows it. Raises Failed, AdminRefused."""
    polls = Polls(timeout, POLL_SECONDS)
    num = await session.controller.admin(pb.AdminRequest(retain=rule), timeout)
    async for _ in polls:
        overview = await session.overview(timeout, with_sizes=False)
        late = [gid for gid in overview.config.groups if _newest(overview, gid).config_num < num]
        if not late:
            return overview
    reason = f"group {late[0]} has not learned it yet: `shardkv status` shows why"
    raise Failed(f"the rule is set, but {reason}", UNREACHABLE)


def describe_losses(old: Retention, new: Retention) -> list[str]:
    """Describe each way in which the new rule retains less than the old one."""
    if not old.prefixes:
        return []
    dropped = ", ".join(quote_key(each) for each in old.prefixes if not each.startswith(new.prefixes))
    if not new.prefixes:
        return [f"clearing the rule deletes the retained changes of {dropped}"]
    losses = []
    if dropped:
        losses.append(
            f"the new rule drops {dropped}, which deletes those retained changes, except under the new "
            "prefixes (each rule replaces the last one, so name all prefixes)"
        )
    if new.minutes < old.minutes:
        losses.append(
            f"the new rule shortens the time from {format_period(old)} to {format_period(new)}, "
            "which deletes the older changes"
        )
    if new.max_bytes < old.max_bytes:
        losses.append(
            f"the new rule lowers the size from {format_size(old)} to {format_size(new)}, "
            "which deletes the oldest changes of each larger log"
        )
    return losses


def format_period(rule: Retention) -> str:
    return f"{rule.minutes}m" if rule.minutes % 60 else f"{rule.minutes // 60}h"


def format_size(rule: Retention) -> str:
    return format_byte_count(rule.max_bytes, "MB", decimals=0)


async def repeat_rule(session: Session, timeout: float) -> None:
    """Send the rule to the groups again. A group that has joined below level 6 has ignored it."""
    rule = (await session.controller.query(None, timeout)).retention
    if rule is not None and rule.prefixes:
        repeated = pb.Retention(prefixes=rule.prefixes, minutes=rule.minutes, max_bytes=rule.max_bytes)
        await session.controller.admin(pb.AdminRequest(retain=repeated), timeout)


def change_log_of(overview: Overview, gid: Gid) -> ChangeLogStatus | None:
    return _newest(overview, gid).change_log


def describe_change_logs(overview: Overview) -> list[str]:
    """One line for each group that replies, if the cluster has a retention rule."""
    rule = overview.config.retention
    if rule is None or not rule.prefixes:
        return []
    lines: list[str] = []
    for gid in sorted(overview.groups):
        status = _newest(overview, gid)
        log = status.change_log
        if log is not None:
            since = format_time(log.since_ms) if log.since_ms else "it joined"
            text = f"group {gid} retains {format_byte_count(log.size_bytes, 'MB')} of changes, since {since}"
            lines.append(Phrase(text, ["retains", bool(log.since_ms)]))
        elif status.config_num >= overview.config.num:
            text = f"! group {gid} retains no changes: upgrade it, and run `shardkv admin raise-level`"
            lines.append(Phrase(text, ["no_change_log"]))
    return lines


def _newest(overview: Overview, gid: Gid) -> ReplicaStatus:
    """The status of the group's most advanced replica, or an empty one if none replies."""
    statuses = [status for status in overview.replicas(gid).values() if status is not None]
    return max(statuses, key=lambda status: status.applied_index, default=ReplicaStatus())
