"""Decides whether the feature levels may rise, and describes that for `status`. Pure.

As in CockroachDB, an upgrade finishes by itself: the levels rise once every process replies, and has run this
release for an hour, unless an operator holds them. The *processes* are the controllers, the voters and learners
of all groups that hold data, the supervisors of the live nodes, and the archiver.

Each process reports its own uptime. So a new leader of the controllers loses no time, and no rollback between
two polls is missed. In return, any restart begins the hour again.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil

from shardkv.shardctrler.features import NEWEST_FEATURES
from shardkv.shardctrler.nodes.state import name_of
from shardkv.wire.kv.features import LEVEL, Feature
from shardkv.wire.status import BackupStatus, ReplicaStatus, reachable
from shardkv.wire.util.document import Json
from shardkv.wire.util.text import format_duration, format_ranges
from shardkv_ops.observe.collecting.backup_times import ANNOUNCE_SECONDS
from shardkv_ops.observe.collecting.levels import lagging_groups, levels_in, newest_level
from shardkv_ops.observe.collecting.overview import Overview

PROBATION_SECONDS = 3600.0  # Every process must have run this long, which leaves time for a rollback or a hold.
ARCHIVER_SILENT_MS = 1500 * ANNOUNCE_SECONDS  # After this time, the archiver has missed an announcement.
MAX_LISTED_BLOCKERS = 6  # The text names this many. JSON has all of them.
RESTART_ARCHIVER = "does not report: start it, or run `shardkv backup forget-archiver`"


@dataclass(slots=True)
class Rise:
    """What the rise of the levels waits for."""

    blockers: list[str]  # Each names an older or silent process. Not even `admin raise-level` passes them.
    probation_seconds: float  # The time until all other processes have run long enough.
    hold_seconds: float  # The time until the operator's hold ends.

    @property
    def is_due(self) -> bool:
        return not (self.blockers or self.probation_seconds or self.hold_seconds)


def assess_rise(overview: Overview) -> Rise:
    """The overview must have its bystanders (`add_bystanders`)."""
    blockers = [f"{name_of(gid)} has no leader" for gid in (0, *overview.groups) if not overview.leader(gid)]
    if overview.awaits_rebuild:
        blockers.append("the controllers wait for `shardkv admin rebuild-map`")
    shortest_uptime = PROBATION_SECONDS
    for name, status, level in _processes(overview):
        if status is None:
            blockers.append(f"{name} does not reply")
        elif isinstance(status, BackupStatus) and status.silent_ms > ARCHIVER_SILENT_MS:
            blockers.append(f"{name} {RESTART_ARCHIVER}")
        elif status.knows_level < level:
            blockers.append(f"{name} runs an older version")
        else:
            shortest_uptime = min(shortest_uptime, status.uptime_seconds)
    return Rise(blockers, PROBATION_SECONDS - shortest_uptime, _hold_seconds(overview))


def _processes(overview: Overview) -> Iterator[tuple[str, ReplicaStatus | BackupStatus | None, int]]:
    """The name and the status of each process, and the level that it must support."""
    for address, status in sorted(overview.supervisors.items()):
        yield f"the node at {address}", status, LEVEL
    for gid in (0, *sorted(overview.groups)):
        for address, status in (overview.replicas(gid) | overview.learners.get(gid, {})).items():
            yield f"the replica of {name_of(gid)} at {address}", status, newest_level(gid)
    controllers = reachable(overview.controllers).values()
    records = [each.backups["archive"] for each in controllers if "archive" in each.backups]
    announced = [record for record in records if record.period_age_ms is not None]
    # A controller that was down has missed announcements, so the latest one counts.
    latest = min(announced, key=lambda record: record.period_age_ms or 0, default=None)
    if latest is not None and latest.period_ms:
        yield "the archiver", latest, LEVEL


def _hold_seconds(overview: Overview) -> float:
    controllers = reachable(overview.controllers).values()
    newest = max(controllers, key=lambda status: status.applied_index, default=None)
    return newest.level_hold_seconds if newest else 0.0


def _switched_off(overview: Overview) -> list[str]:
    """What the newest levels add, as far as some group or the controllers lack it."""
    lagging = lagging_groups(overview)
    of_groups = [feature.summary for feature in Feature if feature.level == LEVEL and any(lagging)]
    return [*of_groups, *(NEWEST_FEATURES if 0 in lagging else ())]


def levels_json(overview: Overview) -> Json:
    """The field `levels` of `status -o json`. A level is null if no replica has reported it."""
    levels = levels_in(overview)
    rise = assess_rise(overview) if lagging_groups(overview) else Rise([], 0, _hold_seconds(overview))
    return {
        "controllers": levels.get(0) or None,
        "groups": {str(gid): levels.get(gid) for gid in sorted(overview.groups)},
        "newest": {"controllers": newest_level(0), "groups": LEVEL},
        "blockers": rise.blockers,
        "probation_seconds": ceil(rise.probation_seconds),
        "hold_seconds": ceil(rise.hold_seconds),
        "switched_off": _switched_off(overview),
    }


def describe_levels(overview: Overview) -> list[str]:
    """The lines of `status` and of the web page. Usually, there is only one."""
    lines = [f"feature levels: {_format_levels(overview)}"]
    if hold_seconds := _hold_seconds(overview):
        held = "the rise" if lagging_groups(overview) else "these are the newest levels, and any later rise"
        lines.append(
            f"{held} is on hold for another {format_duration(ceil(hold_seconds))}. "
            "`shardkv admin raise-level --hold 0` ends that"
        )
    if not lagging_groups(overview):
        return lines
    rise = assess_rise(overview)
    subject = f"the rise to level {LEVEL} for groups and {newest_level(0)} for controllers"
    if rise.blockers:
        lines.append(f"{subject} is blocked: {format_blockers(rise.blockers)}")
    else:
        wait = format_duration(max(1, rise.probation_seconds, rise.hold_seconds))
        lines.append(f"{subject} rules out a rollback in {wait}. `shardkv admin raise-level` does it now")
    return [*lines, *(f"off until the rise: {summary}" for summary in _switched_off(overview))]


def format_blockers(blockers: list[str]) -> str:
    omitted = len(blockers) - MAX_LISTED_BLOCKERS
    return "; ".join(blockers[:MAX_LISTED_BLOCKERS]) + (f"; and {omitted} more" if omitted > 0 else "")


def _format_levels(overview: Overview) -> str:
    """For example, "controllers 11, groups 14" or "controllers 12, groups 14 (1-3) and 15 (4)"."""
    levels = levels_in(overview)
    of_controllers = levels.pop(0, "unknown")
    distinct = sorted(set(levels.values()))
    parts = [str(level) for level in distinct]
    if len(distinct) > 1:
        parts = [f"{each} ({format_ranges(gid for gid in levels if levels[gid] == each)})" for each in distinct]
    return f"controllers {of_controllers}, groups {' and '.join(parts) or 'unknown'}"
