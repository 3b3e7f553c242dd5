"""Sample backups, and restores of them into a simulated cluster."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

from shardkv.shardctrler.shard_map import inside
from shardkv.state import layout
from shardkv.wire.kv.features import Feature
from shardkv.wire.rpc.interface import Dialer
from shardkv_addons.backup.manifest import GroupBackup, Manifest, manifest_name
from shardkv_addons.backup.restoring.restore import HeldRange, Restore
from shardkv_addons.backup.stores.store import chunk_name
from tests.sim.world import World

Pairs = list[tuple[bytes, bytes]]
KEYS = [bytes([255 * n // 300]) + b"/%03d" % n for n in range(300)]  # These keys cover all shards.
NEW: Pairs = [(key, b"new " + key) for key in KEYS]
OLD: Pairs = [(key, b"old") for key in KEYS[::2]]
LAST_FENCE = 1 << 52  # The last fencing token of a cluster whose clock was far ahead.
NAME, OTHER = "20261125T000000Z-000000", "20261124T000000Z-000000"


class Group:
    """Like `restore.RebuiltGroup`, but with the given pairs and remaining TTLs in milliseconds."""

    def __init__(self, pairs: Pairs, left: dict[bytes, int]) -> None:
        self._pairs, self._left = pairs, left
        self.machine = SimpleNamespace(
            level=Feature.TTLS.level, has_versions=False, locks=SimpleNamespace(token_bound=LAST_FENCE)
        )

    def pairs(self, held_range: HeldRange) -> Iterator[tuple[bytes, bytes]]:
        low, high = layout.data_range(held_range.start, held_range.end)
        for key, value in self._pairs:
            if low <= layout.data_key(key) < high:
                yield layout.data_key(key), value

    restorable_pairs = pairs

    def ttls(self, held_range: HeldRange) -> Iterator[tuple[bytes, int, int]]:
        return (
            (*each, LAST_FENCE)
            for each in self._left.items()
            if inside(each[0], held_range.start, held_range.end)
        )


async def restore(
    world: World,
    name: str = NAME,
    pairs: Pairs = NEW,
    rate: float = 0.0,
    dialer: Dialer | None = None,
    left: dict[bytes, int] | None = None,
    warn: Callable[[str], None] = lambda line: None,
) -> tuple[int, int]:
    work = Restore(None, Path(), rate)  # type: ignore[arg-type]
    work._groups = {None: Group(pairs, left or {})}  # type: ignore[dict-item]
    pieces = [HeldRange(b"", b"", None)]  # type: ignore[arg-type]
    return await work.write(world.controller, dialer or world._dialer, pieces, name, warn=warn)


async def everything(world: World) -> dict[bytes, bytes]:
    return dict([pair async for pair in world.clerk().scan()])


async def interrupted_restore(world: World, after: float, pairs: Pairs = OLD) -> None:
    """Restore another backup, and end the run after this time as if it were killed, unless it has ended
    before.
    """
    task = asyncio.create_task(restore(world, OTHER, pairs, rate=2000.0))
    await asyncio.wait([task], timeout=after)
    task.cancel()
    await asyncio.wait([task])


def add_backup(store, time_ms, groups, name="c", config_num=1, state=None):
    """Store a backup without keys. `groups` maps numbers to incarnations."""
    parts = {gid: GroupBackup(1, 1, f"{incarnation:016x}") for gid, incarnation in groups.items()}
    manifest = Manifest(f"b{time_ms}", name, config_num, time_ms, groups=parts)
    if state is not None:
        manifest.controllers, stored = store.pack(state.SerializeToString())
        store.objects[chunk_name(manifest.controllers)] = stored
    store.objects[manifest_name(manifest.id)] = manifest.encode()
    return manifest
