"""Continuous log archiving for point-in-time recovery, like PostgreSQL's WAL archiving, with one log per group.

This module defines the archive's objects, and lists them. `archiving/archiver.py` writes them, and
`log_reader.py` reads a log for a restore. Entries are stored in *segments*, by group number and incarnation,
because a reused group number has a new log, which must not be joined to the old one.

After `shardkv recover`, a group's log continues from the survivor's, and entries that only the lost replicas
had are replaced by others with the same index. The archive then begins a new *series* for the group (a
timeline, in PostgreSQL's terms), at a segment from before that fork. A time up to the end of the old series is
restored with everything that was acknowledged by then, and a time after the recovery with what the group has
kept. Times in between are rejected, because neither series is complete there.

A group's *watermark* records the last archived entry, and a time by which the group had no later entries. It
also reveals objects that are missing at the end, and says whether the group still belongs to the archive
(`archiving/watermarks.py`). Behind a gap, a watermark proves nothing about the earlier times. So the archiver
saves a copy of the last one before each gap, which keeps those times restorable.

The names of a large archive do not fit in memory. So commands find the series by their directories, and then
list one group at a time, from the first entry that they need.
"""

import json
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from shardkv import shardkv_pb2 as pb
from shardkv.raft import Entry, EntryKind, Index, Term, unstamp
from shardkv.state import commands
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.text import MAX_TIME_MS
from shardkv_addons.backup import release_0_1
from shardkv_addons.backup.manifest import (
    NEWER_COMMAND_ADVICE,
    Damaged,
    Missing,
    check_integer,
)
from shardkv_addons.backup.stores.read_ahead import read_ahead
from shardkv_addons.backup.stores.store import Store, log_chunk

# A watermark is a small JSON object, so a larger one is corrupt.
MAX_WATERMARK_BYTES = 4096
# Format 1 (shardkv 0.1) has the last entry and a time. Format 2 adds the entry's term, the incarnation and the
# group's time. Its fields `joined`, `absent_ms` and `unread_ms` are optional. Releases up to 0.10 ignore them.
WATERMARK_FORMAT = 2
# Format 3 says that segments may be zstd frames, which older releases would report as corruption.
WATERMARK_FORMAT_WITH_ZSTD = 3
# This many objects of the archive are read at a time. A segment has up to about 4 MiB.
READ_AHEAD_OBJECTS = 8
# The search for the start of an entry's segment goes back this many times further with each request.
LOOKBACK_FACTOR = 32


@dataclass(frozen=True, slots=True, order=True)
class ArchivedGroup:
    """Identifies one series of one group's log in the archive."""

    gid: int
    incarnation: str  # This has 16 hexadecimal digits.
    series: int = 0  # This counts the earlier forks of the group's log.

    def __str__(self) -> str:
        if self.incarnation == release_0_1.INCARNATION:
            return str(self.gid)
        return f"{self.gid}-{self.incarnation}" + (f"-{self.series}" if self.series else "")

    @classmethod
    def parse(cls, text: str) -> ArchivedGroup:
        """Parse the group's part of an object name. Raises ValueError."""
        if text.isdecimal():
            return cls(int(text), release_0_1.INCARNATION)
        gid, incarnation, *series = text.split("-")
        int(incarnation, 16)  # This raises ValueError unless the incarnation is hexadecimal.
        return cls(int(gid), incarnation, *map(int, series[:1]))

    @property
    def first_series(self) -> ArchivedGroup:
        """Series 0 of this group, which identifies the group regardless of forks."""
        return replace(self, series=0)


@dataclass(frozen=True, slots=True)
class Segment:
    """An archived object with the entries `first` to `last` of a group's log."""

    cluster: str
    group: ArchivedGroup
    first: int
    last: int
    digest: str

    @property
    def name(self) -> str:
        return f"archive/{self.cluster}/{self.group}/{self.first:016x}-{self.last:016x}-{self.digest}"

    @classmethod
    def parse(cls, name: str) -> Segment | None:
        """Parse an object name. Returns None if it is not the name of a segment."""
        try:
            _, cluster, group, file_name = name.split("/")
            return cls.parse_in(cluster, ArchivedGroup.parse(group), file_name)
        except ValueError:
            return None

    @classmethod
    def parse_in(cls, cluster: str, group: ArchivedGroup, file_name: str) -> Segment | None:
        """Like `parse`, for a known series. Its segments share `cluster` and `group`, which saves memory."""
        try:
            first, last, digest = file_name.split("-")
            return cls(cluster, group, int(first, 16), int(last, 16), digest)
        except ValueError:
            return None

    async def read(self, store: Store) -> pb.LogChunk:
        """Read and verify the segment. Raises Damaged."""
        content = store.unpack(self.name, self.digest, await store.get(self.name))
        chunk = log_chunk(f"{store.url}: {self.name}", content)
        if [entry.index for entry in chunk.entries] != list(range(self.first, self.last + 1)):
            raise Damaged(f"{store.url}: {self.name} is corrupt: its entries are not those in its name")
        is_v0_1 = self.group.incarnation == release_0_1.INCARNATION
        return pb.LogChunk(entries=release_0_1.convert_entries(chunk.entries)) if is_v0_1 else chunk

    async def entries(self, store: Store) -> Sequence[pb.LoggedEntry]:
        """Read and verify the segment's entries. Raises Damaged."""
        return (await self.read(store)).entries

    async def first_term(self, store: Store) -> Term:
        """Read the term of the segment's first entry. Raises Damaged."""
        entries = await self.entries(store)
        return entries[0].term


async def list_series(store: Store, cluster: str) -> dict[ArchivedGroup, list[ArchivedGroup]]:
    """List the series of each group, oldest first. Pruning may have emptied some. Raises BackupError."""
    found = set()
    for directory in await store.directories(f"archive/{cluster}/"):
        try:
            found.add(ArchivedGroup.parse(directory))
        except ValueError:  # A user may have copied a directory here under another name.
            store.foreign.add(f"archive/{cluster}/{directory}/")
    by_group: dict[ArchivedGroup, list[ArchivedGroup]] = {}
    for series in sorted(found):
        by_group.setdefault(series.first_series, []).append(series)
    return by_group


async def segments_of(
    store: Store,
    cluster: str,
    series: ArchivedGroup,
    is_wanted: Callable[[Segment], bool] = lambda segment: True,
    offset: str = "",
) -> list[Segment]:
    """List the wanted segments of a series in log order. See `Store.visit_names`. Raises BackupError."""
    directory = _directory_of(cluster, series)
    found = set()

    def visit(name: str) -> None:
        segment = Segment.parse_in(cluster, series, name.removeprefix(directory))
        if segment is not None and is_wanted(segment):
            found.add(segment)

    await store.visit_names(directory, visit, offset)
    return sorted(found, key=lambda segment: (segment.first, -segment.last, segment.digest))


def _directory_of(cluster: str, series: ArchivedGroup) -> str:
    return f"archive/{cluster}/{series}/"


@dataclass(frozen=True, slots=True)
class Watermark:
    """Records the end of a group's archive. `last_index` and `term` identify the last archived entry."""

    last_index: int
    term: int
    time_ms: int  # The archive has everything that was acknowledged by this time.
    clock_ms: int  # The group's replicated time at `time_ms`, or 0 if it is unknown.
    has_left: bool = False  # The group is drained or lost, so it no longer belongs to the archive.
    joined: int = 0  # The configuration of the group's last join. Releases up to 0.10 do not record it.
    # The group had no shard between these times, so a restore does not need its log there. If it has left, that
    # period has no end.
    absent_from_ms: int = 0
    absent_until_ms: int = 0
    # If the watermark was closed before the log was read to its end, the archive has a gap from this time until
    # `absent_from_ms`. Otherwise this is 0.
    unread_from_ms: int = 0
    has_zstd: bool = False  # Whether the log's segments may be zstd frames.

    @property
    def covered_ms(self) -> int:
        """The latest time at which the archive has the group's shards, or the group is known to have none."""
        return max(self.time_ms, self.absent_until_ms)

    @property
    def ended_ms(self) -> int:
        """For a group that has left, a time by which it had no shards."""
        return self.absent_from_ms or self.time_ms

    @property
    def is_drained(self) -> bool:
        """Whether the group has left in good order. The log of a lost group is never read to its end."""
        return self.has_left and self.absent_from_ms > 0 and not self.unread_from_ms

    def ends_before(self, time_ms: int) -> bool:
        """Whether the group had ceased to belong to the archive, so that a backup of this time needs no log."""
        if not self.joined:  # Earlier releases did not flag every departed group.
            return self.time_ms < time_ms
        return self.has_left and self.ended_ms < time_ms

    def is_absent_at(self, time_ms: int) -> bool:
        """Whether the group is known to have had no shard at this time."""
        return self.absent_from_ms <= time_ms and (self.has_left or time_ms <= self.absent_until_ms)

    def encode(self, group: ArchivedGroup) -> bytes:
        fields = {
            "last": self.last_index,
            "term": self.term,
            "time_ms": self.time_ms,
            "clock_ms": self.clock_ms,
        }
        version = WATERMARK_FORMAT_WITH_ZSTD if self.has_zstd else WATERMARK_FORMAT
        body = {"format": version, "incarnation": group.incarnation, **fields}
        if self.has_left:
            body["left"] = True
        if self.joined:
            body["joined"] = self.joined
        if self.absent_from_ms or self.absent_until_ms:
            body["absent_ms"] = [self.absent_from_ms, self.absent_until_ms]
        if self.unread_from_ms:
            body["unread_ms"] = self.unread_from_ms
        return json.dumps(body | {"crc32": _checksum(body)}).encode()

    @classmethod
    def decode(cls, name: str, group: ArchivedGroup, data: bytes) -> Watermark:
        """Parse and verify a watermark. Raises Damaged, with `name` in the message."""
        try:
            body = parse_json(data, MAX_WATERMARK_BYTES)
            is_v0_1 = group.incarnation == release_0_1.INCARNATION
            version = body.get("format", 1)
            if version == 1 and is_v0_1:
                return cls(check_integer(body["last"]), 0, check_integer(body["time_ms"]), 0)
            if version not in (WATERMARK_FORMAT, WATERMARK_FORMAT_WITH_ZSTD):
                is_newer = check_integer(version) > WATERMARK_FORMAT
                advice = NEWER_COMMAND_ADVICE if is_newer else "use a new URL for the archive"
                raise Damaged(
                    f"{name} has format {version}, but this version of shardkv reads only formats "
                    f"{WATERMARK_FORMAT} and {WATERMARK_FORMAT_WITH_ZSTD}: {advice}"
                )
            if body.pop("crc32") != _checksum(body):
                raise ValueError("the watermark does not match its checksum")
            if body["incarnation"] != group.incarnation:
                raise ValueError("the watermark is of another group")
            last, term, time_ms, clock_ms = (
                check_integer(body[name]) for name in ("last", "term", "time_ms", "clock_ms")
            )
            if time_ms > MAX_TIME_MS:
                raise ValueError(f"{time_ms} is not a time")
            has_left, joined = body.get("left") is True, check_integer(body.get("joined", 0))
            absent_from_ms, absent_until_ms = map(check_integer, body.get("absent_ms", (0, 0)))
            unread_from_ms = check_integer(body.get("unread_ms", 0))
            if max(absent_from_ms, unread_from_ms) > MAX_TIME_MS:
                raise ValueError(f"{max(absent_from_ms, unread_from_ms)} is not a time")
            return cls(
                last_index=last,
                term=term,
                time_ms=time_ms,
                clock_ms=clock_ms,
                has_left=has_left,
                joined=joined,
                absent_from_ms=absent_from_ms,
                absent_until_ms=absent_until_ms,
                unread_from_ms=unread_from_ms,
                has_zstd=version == WATERMARK_FORMAT_WITH_ZSTD,
            )
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise Damaged(f"{name} is corrupt: {error}") from None


def _checksum(body: dict[str, object]) -> int:
    return zlib.crc32(json.dumps(body, sort_keys=True).encode())


def watermark_name(cluster: str, group: ArchivedGroup) -> str:
    return f"archive/{cluster}/{group}/watermark"


async def check_listing(store: Store, cluster: str, series: ArchivedGroup) -> int:
    """Apply `Store.check_listing` to a series. The watermark's name sorts after those of all segments."""
    return await store.plain.check_listing(_directory_of(cluster, series), watermark_name(cluster, series))


async def read_watermark(store: Store, cluster: str, group: ArchivedGroup) -> Watermark | None:
    """Read a group's watermark. Returns None if there is none. Raises BackupError."""
    name = watermark_name(cluster, group)
    try:
        data = await store.get(name)
    except Missing:
        return None
    return Watermark.decode(f"{store.url}: {name}", group, data)


@dataclass(frozen=True, slots=True)
class SeriesEnd:
    """What the watermark of a series says, which takes no listing."""

    group: ArchivedGroup
    watermark: Watermark | None
    corruption: Damaged | None = None  # The reason why the watermark is unreadable.


async def read_ends(store: Store, cluster: str, all_series: Sequence[ArchivedGroup]) -> list[SeriesEnd]:
    """Read the watermarks of these series. Leaves out those that have been pruned. Raises BackupError."""
    ends = []
    for series in all_series:
        try:
            watermark = await read_watermark(store, cluster, series)
        except Damaged as error:
            ends.append(SeriesEnd(series, None, error))
            continue
        if watermark is not None or await segments_of(store, cluster, series):
            ends.append(SeriesEnd(series, watermark))
    return ends


async def read_all_ends(store: Store, cluster: str) -> dict[ArchivedGroup, list[SeriesEnd]]:
    """Read the ends of each group's series, oldest first. Raises BackupError."""
    listed = await list_series(store, cluster)
    reads = read_ahead(partial(read_ends, store, cluster), listed.values(), READ_AHEAD_OBJECTS)
    return {ends[0].group.first_series: ends async for ends in reads if ends}


@dataclass(frozen=True, slots=True)
class Series:
    """One series of a group's log, with the requested segments up to its watermark, unless they are missing."""

    group: ArchivedGroup
    segments: Sequence[Segment]
    watermark: Watermark | None
    corruption: Damaged | None = None  # The reason why the watermark is unreadable.


async def list_group(store: Store, cluster: str, ends: Sequence[SeriesEnd], since: Index = 0) -> list[Series]:
    """List one group's series, at least from entry `since` on. Raises BackupError.

    The archiver and `backup delete` may be changing them. The archiver writes a watermark after its segments.
    So a listing is complete up to a watermark if it begins after that was read, as the argument `ends` ensures.
    """
    if len(ends) > 1:
        since = 0  # The segments around a fork date it and join its series, wherever it lies.
    all_series = []
    for end in ends:
        if end.watermark is None:
            segments = await segments_of(store, cluster, end.group, lambda segment: segment.last >= since)
        else:
            segments = await _segments_between(store, cluster, end.group, since, end.watermark.last_index)
        is_just_pruned = not segments and not await read_ends(store, cluster, [end.group])
        if not is_just_pruned:
            all_series.append(Series(end.group, segments, end.watermark, end.corruption))
    return all_series


async def _segments_between(
    store: Store, cluster: str, series: ArchivedGroup, since: Index, last: Index
) -> list[Segment]:
    """List the segments with the entries `since` to `last`, and those that follow them without a gap."""
    since = min(since, last)  # A backup may be ahead of the archive.
    list_from = partial(segments_of, store, cluster, series, lambda segment: segment.last >= since)
    offset = await _offset_before(store, cluster, series, since)
    segments = await list_from(offset)
    if offset and _contiguous_end(segments, since - 1) < last:
        # The segments of two archivers overlap, so one that begins before the offset may fill the gap.
        segments = await list_from("")
    # The listing of a directory may skip a file that is created meanwhile, and yet have a later one.
    end = _contiguous_end(segments, last)
    return [segment for segment in segments if segment.first <= end]


async def _offset_before(store: Store, cluster: str, series: ArchivedGroup, index: Index) -> str:
    """An offset shortly before the segment with this entry, or empty if the whole series must be listed.

    Names sort by their first entry, and stores list only forwards, so this is an exponential search.
    """
    directory = _directory_of(cluster, series)
    lookback = LOOKBACK_FACTOR
    while lookback < index:
        offset = f"{directory}{index - lookback:016x}"
        segment = Segment.parse(await store.first_name_after(directory, offset))
        if segment is not None and segment.first <= index:
            return offset
        lookback *= LOOKBACK_FACTOR
    return ""


def _contiguous_end(segments: Sequence[Segment], after: Index) -> Index:
    """The last entry before the first gap after entry `after`. With 0, the log may begin at any entry."""
    for segment in segments:
        if after and segment.first > after + 1:
            break
        after = max(after, segment.last)
    return after


@dataclass(frozen=True, slots=True)
class ArchivedLog:
    """The archived log of one group that applies to one point in time."""

    segments: Sequence[Segment] = ()
    watermark: Watermark | None = None
    has_forked: bool = False  # `shardkv recover` has discarded entries of the previous series.
    # If a later series replaced this one, this is the time from which that series is valid, or 0 if that time
    # is not known yet. Otherwise it is None.
    recovered_ms: int | None = None
    watermark_corruption: Damaged | None = None  # The reason why the watermark is unreadable.
    # The segment at the fork is corrupt, so `segments` lacks the earlier ones. A newer backup needs neither.
    fork_corruption: Damaged | None = None

    @property
    def time_ms(self) -> int:
        return self.watermark.time_ms if self.watermark is not None else 0


async def log_at(store: Store, all_series: Sequence[Series], at_ms: int) -> ArchivedLog:
    """Select the series that was a group's log at a point in time. Raises BackupError."""
    logs = [
        ArchivedLog(each.segments, each.watermark, watermark_corruption=each.corruption) for each in all_series
    ]
    selected = logs[0] if logs else ArchivedLog()
    # The series come oldest first, and each replaces the previous one if it is valid at that time.
    for log in logs[1:]:
        if selected.watermark is not None and at_ms <= selected.watermark.time_ms:
            break
        recovered_ms = await _recovered_ms(store, selected, log.segments)
        if not 0 < recovered_ms <= at_ms:
            return replace(selected, recovered_ms=recovered_ms)
        selected = await _join_series(store, selected, replace(log, has_forked=True))
    return selected


async def _recovered_ms(store: Store, before: ArchivedLog, after: Sequence[Segment]) -> int:
    """The wall time of the first entry that the group logged after `shardkv recover`; 0 if none is archived.

    The survivor's own entries are a prefix of the old series, so only the new entries have a later term.
    """
    old_term = before.watermark.term if before.watermark is not None else 0
    old_end_ms = before.watermark.time_ms if before.watermark is not None else 0
    if before.segments:
        with suppress(Damaged):
            newest_entries = await before.segments[-1].entries(store)
            old_term = max(old_term, newest_entries[-1].term)
    for segment in after:
        with suppress(Damaged):  # A later entry is a safe substitute, and a restore reports the corruption.
            for item in await segment.entries(store):
                if item.term <= old_term:
                    continue
                wall_ms = wall_ms_of(item)
                if old_end_ms < wall_ms <= MAX_TIME_MS:
                    return wall_ms
    return 0


def wall_ms_of(item: pb.LoggedEntry) -> int:
    """When an entry was written, or 0 if it has no timestamp, or only repeats that of an earlier entry."""
    stamp, command = unstamp(Entry(item.index, item.term, EntryKind(item.kind), item.data))
    return 0 if command == commands.skip_tokens(commands.Skip.PROVISIONAL) else stamp.wall_ms


async def _join_series(store: Store, before: ArchivedLog, after: ArchivedLog) -> ArchivedLog:
    """Prefix a series with the segments from before its fork, if both provably belong to the same log."""
    first = after.segments[0]
    counterpart = next((segment for segment in before.segments if segment.first == first.first), None)
    try:
        if counterpart is None or await counterpart.first_term(store) != await first.first_term(store):
            return after
    except Missing:
        return after  # If either was just pruned, no backup needs the earlier segments.
    except Damaged as error:
        return replace(after, fork_corruption=error)
    shared = [segment for segment in before.segments if segment.last < first.first]
    return replace(after, segments=[*shared, *after.segments], fork_corruption=before.fork_corruption)


def gap_directory(series: ArchivedGroup, last: Index) -> str:
    """The directory for a gap after entry `last`. `ArchivedGroup.parse` ignores that suffix, also in 0.14."""
    return f"{series.gid}-{series.incarnation}-{series.series}-{last:016x}"


def _gap_watermark_name(cluster: str, series: ArchivedGroup, last: Index) -> str:
    return f"archive/{cluster}/{gap_directory(series, last)}/watermark"


async def save_gap_watermark(
    store: Store, cluster: str, series: ArchivedGroup, last: Index, base: Index
) -> None:
    """Copy the watermark of a series whose entries after `last`, up to `base`, are gone. Raises BackupError."""
    watermark = await read_watermark(store, cluster, series)
    # A second archiver may have got further, or even beyond the gap.
    if watermark is not None and 0 < watermark.last_index < base:
        name = _gap_watermark_name(cluster, series, max(last, watermark.last_index))
        await store.put(name, watermark.encode(series))


async def log_before_gap(store: Store, log: ArchivedLog, after: Index) -> ArchivedLog | None:
    """The log as it was before its first gap after entry `after`, if that was saved. Raises BackupError."""
    last = _contiguous_end(log.segments, after)
    has_gap = log.watermark is not None and last < log.watermark.last_index
    segments = [segment for segment in log.segments if segment.last <= last]
    if not has_gap or not segments or segments[0].first > after + 1:
        return None
    name = _gap_watermark_name(segments[-1].cluster, segments[-1].group, last)
    try:
        watermark = Watermark.decode(name, segments[-1].group, await store.get(name))
    except Damaged:
        return None
    return replace(log, segments=segments, watermark=watermark)


async def delete_gap_watermarks(store: Store, segments: Sequence[Segment]) -> None:
    """Delete the copies for any gaps after these segments of one series. Raises BackupError."""
    firsts = {segment.first for segment in segments}
    for segment in segments:
        if segment.last + 1 not in firsts:
            await store.delete(_gap_watermark_name(segment.cluster, segment.group, segment.last))
