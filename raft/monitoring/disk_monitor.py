"""Polls a replica's free disk space. `protocol/space.py` has the rules for a disk that fills up."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from shardkv.raft.protocol.space import Space, classify_space
from shardkv.raft.replica import Replica
from shardkv.wire.util.volumes import Volume

log = logging.getLogger(__name__)

# Free space is polled at an interval between these two. The more is free, the longer the interval.
SPACE_POLL_SECONDS = 0.5
MAX_SPACE_POLL_SECONDS = 10.0
MAX_FILL_BYTES_PER_SECOND = 1 << 30  # The interval assumes that other programs fill the disk at most this fast.


async def monitor_disk_space(
    replica: Replica,
    free_bytes: Callable[[], Awaitable[int]],
    reserve_bytes: int,
    volume: Callable[[], Awaitable[Volume]] | None = None,
) -> None:
    """Poll the free disk space and report it to the replica, for as long as that runs."""
    while not replica.node.stopped:
        seconds = SPACE_POLL_SECONDS
        try:
            free = await free_bytes()
            file_system = await volume() if volume is not None else None
        except OSError as error:
            log.warning("cannot read how much disk space is free: %s", error)
        else:
            _update_space(replica, free, reserve_bytes, file_system)
            seconds_until_low = (free - reserve_bytes) / MAX_FILL_BYTES_PER_SECOND
            seconds = min(max(SPACE_POLL_SECONDS, seconds_until_low), MAX_SPACE_POLL_SECONDS)
        await asyncio.sleep(seconds)


def _update_space(replica: Replica, free_bytes: int, reserve_bytes: int, volume: Volume | None) -> None:
    """Record the free disk space. A leader that is low on space transfers leadership to one that has enough."""
    node = replica.node
    space = classify_space(free_bytes, reserve_bytes, node.disk_space.level)
    if space is not node.disk_space.level:
        level = logging.WARNING if space > node.disk_space.level else logging.INFO
        inodes = volume.scarce_inodes if volume is not None else None
        amount = f"{free_bytes} bytes" if inodes is None else f"{inodes} inodes"
        log.log(level, "replica %d: disk space %s, %s are free", replica.core.id, space.name, amount)
    node.disk_space.update(space, free_bytes, free_bytes - reserve_bytes, volume)
    if node.stopped:
        return
    replica.hooks.on_space_measured()
    if space is not Space.ENOUGH:
        replica.hooks.on_low_space()
        node.give_way_if_unfit()
