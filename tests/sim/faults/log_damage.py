"""The ways in which a stopped replica's log loses its beginning or its end, within its recorded extent."""

from collections.abc import Callable
from random import Random

from shardkv.raft.integrity.extent import Extent, read_extent, segment_name
from shardkv.raft.wal import BATCH_HEADER, SEGMENT_HEADER, marker_of
from tests.sim.checks.durability import FrozenDirectory
from tests.sim.environment.disk import SimDisk


def extent_on(disk: SimDisk) -> Extent:
    return read_extent(FrozenDirectory(disk.files))


def _last_recorded_batch(disk: SimDisk) -> tuple[str, int, int]:
    """Return the segment, the start and the end of the last batch that the extent covers."""
    extent = extent_on(disk)
    name = segment_name(extent.newest_segment)
    data = disk.files[name]
    salt = SEGMENT_HEADER.unpack_from(data)[2]
    start = data.rindex(marker_of(salt) + (extent.batches - 1).to_bytes(8, "little"))
    length = BATCH_HEADER.unpack_from(data, start)[2]
    return name, start, start + BATCH_HEADER.size + length


def flip_end(disk: SimDisk, rng: Random) -> None:
    name, start, end = _last_recorded_batch(disk)
    disk.flip(name, rng.randrange(start, end), 1 << rng.randrange(8))


def truncate_end(disk: SimDisk, rng: Random) -> None:
    name, start, end = _last_recorded_batch(disk)
    size = rng.choice([start, rng.randrange(start, end), rng.randrange(end), 0])
    disk.damage(name, disk.files[name][:size])


def zero_end(disk: SimDisk, rng: Random) -> None:
    name, start, _ = _last_recorded_batch(disk)
    data = disk.files[name]
    size = rng.choice([start, rng.randrange(start), 0])
    disk.damage(name, data[:size].ljust(len(data), b"\0"))


def lose_newest_segments(disk: SimDisk, rng: Random) -> None:
    newest = segment_name(extent_on(disk).newest_segment)
    for name in [name for name in disk.names if name.startswith("wal-") and name >= newest]:
        disk.damage(name, None)


def lose_oldest_segments(disk: SimDisk, rng: Random) -> None:
    extent = extent_on(disk)
    last_lost = segment_name(
        rng.choice([extent.oldest_segment, max(extent.oldest_segment, extent.newest_segment - 1)])
    )
    for name in [name for name in disk.names if name.startswith("wal-") and name <= last_lost]:
        disk.damage(name, None)


LOSSES: list[Callable[[SimDisk, Random], None]] = [
    flip_end,
    truncate_end,
    zero_end,
    lose_newest_segments,
    lose_oldest_segments,
]


def has_recorded_end(disk: SimDisk) -> bool:
    """Whether the losses apply. A compaction may have removed the segments that the record names."""
    extent = extent_on(disk)
    return not disk.log_is_corrupt and segment_name(extent.oldest_segment) in disk.names
