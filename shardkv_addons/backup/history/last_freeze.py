"""Finds the last time before a repair at which the source of a migration has frozen a shard.

A failed group may have received shards after the end of its archive. Their newest archived values are in the
logs of their sources, so `put-back --before-loss` must read those logs up to the last freeze. But it must stop
before the failure is repaired, because the repair replaces lost shards with empty ones, which count as newer.
"""

from collections.abc import Iterable

from shardkv import shardkv_pb2 as pb
from shardkv.raft import STAMP
from shardkv.shardctrler.shardctrler_pb2 import Change
from shardkv.state import commands
from shardkv.wire.util.text import MAX_TIME_MS
from shardkv_addons.backup.history.archive import list_group, log_at, log_before_gap, wall_ms_of
from shardkv_addons.backup.history.consistent_cut import is_command, is_freeze
from shardkv_addons.backup.history.log_reader import History
from shardkv_addons.backup.history.recovery_window import RecoveryWindows, groups_in
from shardkv_addons.backup.manifest import Damaged, Manifest
from shardkv_addons.backup.stores.store import Store


async def last_freeze_ms(store: Store, manifest: Manifest, failed_ms: int, recovered_ms: Iterable[int]) -> int:
    """The time of the last freeze between `failed_ms` and the next repair. Raises BackupError.

    `recovered_ms` has the times of the recoveries that have lost archived entries. Each counts as a repair.
    The result is `failed_ms` without a freeze, or if a later time might need a missing part of the archive.
    """
    groups = await RecoveryWindows(store).groups_after(manifest)
    if not groups_in(manifest) <= groups.keys():
        return failed_ms
    freezes_ms = []
    repaired_ms = min((each for each in recovered_ms if each > failed_ms), default=MAX_TIME_MS)
    for group, ends in groups.items():
        part = manifest.find_group(group.gid, group.incarnation)
        after = part.last if part else 0
        log = await log_at(store, await list_group(store, manifest.cluster, ends, after), failed_ms)
        earlier = await log_before_gap(store, log, after)
        if earlier is not None:
            log = earlier
            repaired_ms = min(repaired_ms, earlier.time_ms + 1)  # The gap may hide a repair.
        history = History(group, after, log)
        if history.first_gap or log.watermark is None:
            return failed_ms
        try:
            for segment in history.segments:
                entries = await segment.entries(store)
                for entry in entries:
                    if is_freeze(entry):
                        freezes_ms.append(min(wall_ms_of(entry), log.watermark.time_ms))
                    elif _is_repair(entry) and failed_ms < wall_ms_of(entry):
                        repaired_ms = min(repaired_ms, wall_ms_of(entry))
                if wall_ms_of(entries[-1]) >= repaired_ms:
                    break
        except Damaged:
            return failed_ms
    return max([failed_ms, *(each for each in freezes_ms if each < repaired_ms)])


def _is_repair(entry: pb.LoggedEntry) -> bool:
    """Whether this entry may let a shard begin empty: because its source is lost, or in a rebuilt map."""
    if is_command(entry, commands.LEARN):
        changes = pb.Learn.FromString(entry.data[STAMP.size + 1 :]).changes
        return any(Change.FromString(change).initial for change in changes)
    return is_command(entry, commands.EMPTY)
