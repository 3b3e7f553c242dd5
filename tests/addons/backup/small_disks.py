"""Simulated clusters whose disks hold only a part of the data, and keys that have one prefix."""

from collections import Counter
from contextlib import asynccontextmanager
from random import Random

from tests.sim.processes import Settings
from tests.sim.world import World

VALUE_BYTES = 1000


class SmallDisks(World):
    """`groups` names the disk of each replica of each group by a letter, and `disks` has their sizes."""

    def __init__(self, groups: dict[int, str], disks: dict[str, int], seed: int = 0, **settings) -> None:
        self._disk_names, self._disk_sizes = groups, disks
        replicas = len(next(iter(groups.values())))
        # The simulated state takes disk space only once it is flushed, so the log must be short.
        defaults = {"controllers": 1, "replicas": replicas, "shards": 8, "compact_bytes": 10_000}
        super().__init__(seed, Settings(**defaults | settings))

    def _add(self, gid, replica, peers):
        process = super()._add(gid, replica, peers)
        process.skew_ms = 0
        if gid:
            name = self._disk_names[gid][replica - 1]
            process.shared_disk, process.disk_bytes = ord(name), self._disk_sizes[name]
        return process


@asynccontextmanager
async def small_cluster(groups: dict[int, str], disks: dict[str, int], seed: int = 0, **settings):
    world = SmallDisks(groups, disks, seed, **settings)
    await world.start_all()
    await world.join(*groups)
    await world.settle()
    try:
        yield world
    finally:
        await world.close()


def separate_disks(count: int, size: int) -> tuple[dict[int, str], dict[str, int]]:
    """The arguments for groups that have one replica each, on a disk of its own."""
    groups = {gid: chr(ord("A") + gid - 1) for gid in range(1, count + 1)}
    return groups, dict.fromkeys(groups.values(), size)


def user_pairs(count: int, prefix: bytes = b"user/") -> list[tuple[bytes, bytes]]:
    """Pairs of about 1 KB that cannot be compressed, as the simulator's engine does not compress."""
    rng = Random(count)
    return [(prefix + b"%05d" % number, rng.randbytes(VALUE_BYTES)) for number in range(count)]


async def keys_by_group(world: World, pairs) -> Counter[int]:
    config = await world.config()
    return Counter(config.lookup(key).gid for key, _ in pairs)
