"""Keeps the last watermark before each gap, so that a gap takes back no time that could be restored.

Only a watermark proves that a quiet group wrote nothing between its last archived entry and some later time.
The next watermark replaces it, and behind a gap, that one proves nothing about the earlier times. So the
archiver first saves a copy, which is named after the last entry before the gap.

Each copy has a directory beside its series. Release 0.14 takes that for the series itself, and so neither reads
the copy nor reports it as another program's file. Without a copy, the usable log ends at its last entry.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from shardkv.backup.history.archive import ArchivedGroup, ArchivedLog, Segment, Watermark, read_watermark
from shardkv.backup.history.log_reader import History
from shardkv.backup.manifest import Damaged
from shardkv.backup.stores.store import Store
from shardkv.raft.protocol.messages import Index


class LogBeforeGap(NamedTuple):
    """A log as it was archived just before a gap, and the time of its watermark."""

    log: ArchivedLog
    time_ms: int


def gap_directory(series: ArchivedGroup, last: Index) -> str:
    """The directory of the copy for a gap after entry `last`."""
    return f"{series.gid}-{series.incarnation}-{series.series}-{last:016x}"


def _name_of(cluster: str, series: ArchivedGroup, last: Index) -> str:
    return f"archive/{cluster}/{gap_directory(series, last)}/watermark"


async def save_gap_watermark(store: Store, cluster: str, series: ArchivedGroup, last: Index) -> None:
    """Copy the watermark of a series whose next entries after `last` are gone. Raises BackupError."""
    watermark = await read_watermark(store, cluster, series)
    # A second archiver may have moved the watermark beyond the gap already.
    if watermark is not None and 0 < watermark.last_index <= last:
        await store.put(_name_of(cluster, series, last), watermark.encode(series))


async def log_before_gap(
    store: Store, group: ArchivedGroup, after: Index, log: ArchivedLog
) -> LogBeforeGap | None:
    """End a log at its first gap after entry `after`. Raises BackupError.

    Returns None if there is no such gap, or no intact copy of its watermark.
    """
    gap = History(group, after, log).first_gap
    if gap is None:
        return None
    segments = [segment for segment in log.segments if segment.last < gap.first]
    last = next((segment for segment in segments if segment.last == gap.first - 1), None)
    if last is None:
        return None
    name = _name_of(last.cluster, last.group, last.last)
    try:
        watermark = Watermark.decode(name, last.group, await store.get(name))
    except Damaged:
        return None
    return LogBeforeGap(replace(log, segments=segments, watermark=watermark), watermark.time_ms)


async def delete_gap_watermarks(store: Store, segments: Sequence[Segment]) -> None:
    """Delete the copies for any gaps after these segments of one series. Raises BackupError."""
    firsts = {segment.first for segment in segments}
    for segment in segments:
        if segment.last + 1 not in firsts:
            await store.delete(_name_of(segment.cluster, segment.group, segment.last))
