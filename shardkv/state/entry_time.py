"""Tells which log entries are dated with the cluster time (`server/cluster_time/`). Pure.

Those are the entry that raises the group to `Feature.CLUSTER_TIME`, and all later ones. Earlier entries have
their leader's wall time, which may be wrong, so no later time is bound by them.
"""

from collections.abc import Iterable

from shardkv.raft import STAMP
from shardkv.state import commands
from shardkv.wire.kv.features import Feature


def starts_cluster_time(command: bytes) -> bool:
    """Whether a command, of which two bytes suffice, raises the group to that level or beyond."""
    return len(command) > 1 and command[0] == commands.RAISE_LEVEL and command[1] >= Feature.CLUSTER_TIME.level


def latest_time_ms(level: int, applied_ms: int, unapplied: Iterable[bytes]) -> int | None:
    """The latest cluster time in a log, or None if it has none.

    `level` and `applied_ms` are those of the state machine, and `unapplied` has the later, stamped commands.
    """
    latest_ms = applied_ms if level >= Feature.CLUSTER_TIME.level else None
    for data in unapplied:
        if latest_ms is not None or starts_cluster_time(data[STAMP.size : STAMP.size + 2]):
            latest_ms = max(latest_ms or 0, STAMP.unpack_from(data)[1])
    return latest_ms
