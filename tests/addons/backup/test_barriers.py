"""Backups, archives and restores replay the write barriers of read snapshots as the replicas applied them."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from shardkv.state import commands
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.snapshots import Action, SnapshotRequest
from shardkv_addons.backup.creation.create import Backup
from tests.addons.backup.archived_logs import Log, made, restored
from tests.addons.backup.in_memory import InMemory
from tests.server.snapshots.barriers import KEYS, before_release, fill
from tests.sim.world import World, in_world


def log_request(log: Log, action: Action, barrier: int = 0) -> int:
    request = SnapshotRequest(action, bytes(16), KeyRanges.of([(b"b", b"c")]), barrier)
    log.write(commands.read_snapshot(request.pack()))
    return len(log.entries)


@pytest.mark.costly
@pytest.mark.parametrize("release", [Action.OPEN, Action.CLOSE])
@pytest.mark.parametrize("is_in_backup", [False, True])
def test_a_restore_lacks_the_writes_that_a_barrier_rejected(
    tmp_path: Path, is_in_backup: bool, release: Action
) -> None:
    store, one, two = InMemory(), Log(1), Log(2)
    one.write(commands.raise_level(Feature.BARRIERS.level))
    if not is_in_backup:
        asyncio.run(made(store, one, two))
    barrier = log_request(one, Action.BARRIER)
    if is_in_backup:
        asyncio.run(made(store, one, two))
    one.put("b rejected")
    under_barrier_ms = one.put("a outside")
    log_request(one, release, barrier)
    after_ms = one.put("b later")
    for log in (one, two):
        asyncio.run(log.archive(store, time_ms=after_ms + 60_000))
    assert list(asyncio.run(restored(store, tmp_path / "under", under_barrier_ms))) == ["a outside"]
    assert list(asyncio.run(restored(store, tmp_path / "after", after_ms))) == ["a outside", "b later"]


@pytest.mark.costly
def test_a_backup_is_made_while_barriers_stand(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def inline(work, *arguments):
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)
    store = InMemory()

    @in_world(controllers=1, seed=2)  # With this seed, the backup ends within the barriers' second.
    async def scenario(world: World) -> None:
        clerk, _ = await fill(world)
        writes = []

        async def back_up() -> None:
            writes.append(asyncio.ensure_future(clerk.put(KEYS[0], "rejected")))
            await Backup(world.controller, world._dialer, store, Random(1)).create()
            assert not writes[0].done()

        with before_release(back_up):
            await world.clerk().snapshot()
        await writes[0]

    scenario()
    assert asyncio.run(restored(store, tmp_path / "restored", None)) == {key.decode(): "0" for key in KEYS}
