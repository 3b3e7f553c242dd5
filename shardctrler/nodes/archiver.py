"""Which departed groups an archiver may still have to read, as far as the controllers know."""

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, NamedTuple

from shardkv.shardctrler.nodes.constants import ARCHIVER_SECONDS
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.status import BackupStatus

if TYPE_CHECKING:  # `shardkv status` needs the record, but not the state machine.
    from shardkv.shardctrler.machine import ControllerMachine


class ArchiverRecord(NamedTuple):
    """What the controllers know about the archiver. A group knows only of one that has called its processes."""

    # These groups have left since the last complete round of an archiver that has run within the last day, or
    # that round has not read their logs to the end. The controllers store this, so it outlasts all restarts.
    departed_since: Collection[Gid] = ()
    is_forgotten: bool = False  # `shardkv backup forget-archiver` has declared that none will come.


NO_RECORD = ArchiverRecord()


def archiver_record(
    archive: BackupStatus | None, machine: ControllerMachine, clock_ms: Callable[[], int]
) -> ArchiverRecord:
    """`archive` is what archivers have reported to this controller, and `clock_ms` returns the group's time."""
    if archive is None:
        return NO_RECORD
    if archive.is_forgotten:
        return ArchiverRecord(is_forgotten=True)
    limit_ms = round(1000 * ARCHIVER_SECONDS)
    if archive.silent_ms >= limit_ms:
        return NO_RECORD
    # An archiver that runs, but completes no round, does not keep a group beyond the limit either.
    now_ms = clock_ms()
    oldest_ms = now_ms - limit_ms
    if archive.age_ms >= limit_ms:
        return ArchiverRecord(machine.left_since(oldest_ms))
    # The last round may have missed a group that joined and left between `until_ms` and its report.
    known_until_ms = min(now_ms - archive.age_ms, archive.until_ms or now_ms)
    left_since = machine.left_since(max(oldest_ms, known_until_ms))
    unfinished = set(archive.unfinished_groups) - machine.config.groups.keys()
    return ArchiverRecord(left_since | unfinished)
