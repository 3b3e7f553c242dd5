"""What `restore` and `put-back` say about incidents (`incident_times.py`).

Each advised time comes from `Timeline.time_before`, so that no other group's archive rejects it. `command` is
the running command line without its time. The coroutines raise BackupError.
"""

import shlex
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import groupby

from shardkv.wire.util.text import format_time, plural
from shardkv_addons.backup.history.archive import ArchivedGroup
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring.incident_times import DatedIncident, Timeline
from shardkv_addons.backup.restoring.restore_point import LATEST, RestorePoint

NAMED_INCIDENTS = 5  # A message names this many incidents, and counts the others.
IsDrained = Callable[[ArchivedGroup], bool]  # See `Restore.is_drained`.


def describe(incidents: Sequence[DatedIncident]) -> str:
    reasons = list(dict.fromkeys(each.incident.reason for each in incidents))
    named, others = reasons[:NAMED_INCIDENTS], reasons[NAMED_INCIDENTS:]
    if others:
        named.append(f"{plural(len(others), 'other group was', 'other groups were')} lost or recovered")
    return "; ".join(named)


async def _incidents_until(
    timeline: Timeline, point: RestorePoint, is_drained: IsDrained
) -> list[DatedIncident]:
    """The incidents that may precede `point`, without the departures that its rebuild shows to be orderly."""
    incidents = await timeline.incidents(point.time_ms)
    return [each for each in incidents if each.incident.recovery or not is_drained(each.incident.group)]


async def past_incident_warnings(
    timeline: Timeline,
    point: RestorePoint,
    holders: Collection[ArchivedGroup],
    is_drained: IsDrained,
    command: str,
    suffix: str = "",
) -> list[str]:
    """One warning for each backup after which an incident precedes `point`.

    The keys at `point` come from the groups `holders`. `suffix` follows each advised command.
    """
    try:
        incidents = await _incidents_until(timeline, point, is_drained)
        return await _warnings_of(timeline, point, incidents, holders, command, suffix)
    except BackupError as error:  # The rebuild has succeeded, so it did not need the unreadable object.
        return [f"the store could not be checked for lost or recovered groups: {error}"]


async def _warnings_of(
    timeline: Timeline,
    point: RestorePoint,
    incidents: Sequence[DatedIncident],
    holders: Collection[ArchivedGroup],
    command: str,
    suffix: str,
) -> list[str]:
    await timeline.windows.prepare([each.backup for each in incidents if each.precedes(point, holders)])
    warnings = []
    for _, after_one_backup in groupby(incidents, key=lambda each: each.backup.id):
        related = list(after_one_backup)
        past = [each for each in related if each.precedes(point, holders)]
        if past:
            before = format_time(await timeline.time_before(related))
            warnings.append(
                f"keys or updates may be missing at {format_time(point.time_ms)}, because of an earlier "
                f"incident ({describe(past)}). For the state before it, use `{command} --at {before}`{suffix}"
            )
    return warnings


@asynccontextmanager
async def explaining_rejection(
    timeline: Timeline, point: RestorePoint, is_drained: IsDrained
) -> AsyncIterator[None]:
    """Improve the error of a rebuild in this block, which knows only where the archive of one group ends."""
    try:
        yield
    except BackupError as error:
        if type(error) is not BackupError or point.time_ms == point.manifest.time_ms:
            raise  # Another time would not help.
        explained = error
        with suppress(BackupError):  # A failure of the store must not hide the first error.
            incidents = await _incidents_until(timeline, point, is_drained)
            after_backup = [each for each in incidents if point.manifest in each.incident.earlier]
            explained = await _explain(timeline, point, after_backup, error)
        raise explained from None


async def _explain(
    timeline: Timeline, point: RestorePoint, incidents: Sequence[DatedIncident], error: BackupError
) -> BackupError:
    at_ms = point.time_ms
    surrounding = [each for each in incidents if each.may_surround(at_ms)]
    if any(each.incident.recovery for each in surrounding):
        before = format_time(await timeline.time_before(incidents))
        return BackupError(
            f"writes after {before} may have been lost in `shardkv recover` "
            f"({describe(incidents)}): choose `--at {before}` for everything that was archived before the "
            f"failure, or `--at {LATEST}` for the newest state. `shardkv backup put-back --before-loss` needs "
            "no time"
        )
    end_ms = await timeline.windows.end_ms(point.manifest) or point.manifest.time_ms
    if end_ms < at_ms:
        if end_ms in await timeline.windows.watermark_times_ms(point.manifest):
            # The error may name the later end of another group's archive, which this one would reject.
            return BackupError(
                f"the archive ends at {format_time(end_ms)}: choose an earlier moment, or let `shardkv backup "
                f"archive` catch up. `--at {format_time(end_ms)}` is the last time that all groups cover"
            )
        return BackupError(f"{error}. The archives of all groups cover `--at {format_time(end_ms)}`")
    if surrounding:
        before = format_time(await timeline.time_before(incidents))
        return BackupError(f"{error}. For the state before {describe(incidents)}, choose `--at {before}`")
    return error


async def how_to_restore_consistently(timeline: Timeline, point: RestorePoint, command: str) -> str:
    """How `command` restores all groups to one time, after `put-back` has mixed `point` with newer values."""
    at_ms = point.time_ms
    with suppress(BackupError):  # An unreadable object that the rebuild did not need must not stop `put-back`.
        end_ms = await timeline.windows.end_ms(point.manifest) or point.manifest.time_ms
        incidents = [each for each in await timeline.incidents(at_ms) if each.backup == point.manifest]
        at_ms = min(at_ms, end_ms, *(each.before_ms for each in incidents))
    options = shlex.join(["--cluster", point.cluster.label, "--at", format_time(at_ms)])
    return f"for a consistent state, run `{command} {options}` on an empty cluster"


async def how_to_restore_later_writes(timeline: Timeline, point: RestorePoint, command: str) -> str:
    """How `command` restores everything, or "" if the archive has nothing after the backup of `point`."""
    backups = point.cluster.backups
    # Any backup counts, because an older one reaches further than one whose last writes `recover` has lost.
    if not await timeline.windows.any_ends_after(backups, point.time_ms):
        return ""
    everything = f"`{command} --at {LATEST}`"
    later = [each for each in await timeline.incidents() if point.manifest in each.incident.earlier]
    if later:
        before = format_time(await timeline.time_before(later))
        return (
            f"Since then, {describe(later)}. If its data was lost, use `--at {before}`, the last time before "
            f"that. Otherwise {everything} includes all later writes"
        )
    _, latest_ms = await timeline.windows.furthest(backups)
    return f"To include the later writes, use `--at {format_time(latest_ms)}`, or run {everything}"
