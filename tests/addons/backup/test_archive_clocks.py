"""The archiver and `backup create` with skewed clocks, in simulation: they use the time that most clocks
show.
"""

import asyncio
from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.wire.calls import ok_reply
from shardkv.wire.kv.features import Feature
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.history.archive import ArchivedGroup, Watermark, read_watermark
from shardkv_addons.backup.manifest import Damaged
from shardkv_addons.backup.source import Compacted, read_log
from tests.addons.backup.archived_logs import HOUR, START, list_segments, restored
from tests.addons.backup.in_memory import InMemory
from tests.doubles.dialling import Scripted
from tests.server.feature_levels import supporting
from tests.sim.backups.clock_readings import ArchiverWithReadings
from tests.sim.backups.writers import true_ms
from tests.sim.faults.clocks import set_clocks_right
from tests.sim.world import World, in_world


@pytest.fixture(autouse=True)
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    async def inline(work, *arguments):  # type: ignore[no-untyped-def]
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)


def archiver(world: World, store: InMemory, wrong_ms: int = 0) -> Archiver:
    from tests.sim.loop import world_time
    from tests.sim.world import START_MS

    return Archiver(
        world.controller, world._dialer, store, lambda: START_MS + wrong_ms + int(world_time() * 1000)
    )


@pytest.mark.costly
@pytest.mark.parametrize("wrong", [0, 1, 2, 3])
@in_world(groups=(1,), controllers=1)
async def test_one_wrong_clock_does_not_change_the_recovery_window(world: World, *, wrong: int) -> None:
    """`wrong` selects the wrong clock: 0 to 2 are the replicas', and 3 is that of the archiver's machine."""
    from tests.sim.loop import world_time
    from tests.sim.world import START_MS

    await set_clocks_right(world)
    if wrong < 3:
        world.of(1)[wrong].skew_ms = 2 * HOUR
    clerk = world.clerk()
    await clerk.put("k", "1")
    store = InMemory()
    work = archiver(world, store, 2 * HOUR if wrong == 3 else 0)
    await work.start()
    await work.run_round()
    (name,) = work._last_index
    mark = await read_watermark(store, world.controller.cluster, name)
    assert mark is not None and mark.last_index == work._last_index[name] and mark.term > 0
    true = START_MS + int(world_time() * 1000)
    assert true - 5000 <= mark.time_ms <= true
    again = archiver(world, store)
    await again.start()
    await again.run_round()
    assert await read_watermark(store, world.controller.cluster, name) is not None


@pytest.mark.costly
@pytest.mark.parametrize("wrong_ms", [2 * HOUR, -2 * HOUR])
@pytest.mark.parametrize("replica", [0, 1, 2])
@in_world(groups=(1, 2), controllers=1)
async def test_a_backup_gets_the_time_that_most_clocks_show(
    world: World, *, wrong_ms: int, replica: int
) -> None:
    from tests.sim.loop import world_time
    from tests.sim.world import START_MS

    await set_clocks_right(world)
    world.of(1)[replica].skew_ms = wrong_ms
    clerk = world.clerk()
    await asyncio.gather(*(clerk.put(b"k%d" % n, b"1") for n in range(50)))
    store = InMemory()
    before = START_MS + int(world_time() * 1000)
    writing = asyncio.create_task(clerk.put(b"late", b"1"))
    manifest = await Backup(world.controller, world._dialer, store, Random(1)).create()
    await writing
    assert before <= manifest.time_ms <= START_MS + int(world_time() * 1000)
    assert world_time() < 60, "the backup must not wait for a wrong clock"
    assert sum(found.pairs for part in manifest.groups.values() for found in part.ranges) >= 50


def test_compacted_names_the_base_of_the_replica_that_reaches_back_furthest() -> None:
    def base_of(address: str, method: str, payload: bytes) -> bytes:
        return ok_reply(pb.LogReply(base_index={"a": 70, "b": 40, "c": 90}[address]).SerializeToString())

    for addresses in (("a", "b", "c"), ("b", "a"), ("c", "b")):
        with pytest.raises(Compacted) as refused:
            asyncio.run(read_log(Scripted(base_of), addresses, 10, 0.0))
        assert refused.value.base_index == 40


def test_a_stray_copy_in_the_archive_is_not_treated_as_a_group() -> None:
    store, group = InMemory(), "1-00000000000000aa"
    for name in (group, f"{group}.old", "notes"):
        store.objects[f"archive/c/{name}/watermark"] = b""
    assert asyncio.run(list_segments(store, "c")) == {ArchivedGroup.parse(group): []}


def test_a_watermark_of_another_group_or_format_is_rejected() -> None:
    one, two = ArchivedGroup(1, "0" * 15 + "1"), ArchivedGroup(1, "0" * 15 + "2")
    data = Watermark(5, 1, START, START).encode(one)
    assert Watermark.decode("x", one, data) == Watermark(5, 1, START, START)
    for group, damaged in ((two, data), (one, data[:-3]), (one, b"{}"), (one, b"[]")):
        with pytest.raises(Damaged, match="x "):
            Watermark.decode("x", group, damaged)


@pytest.mark.costly
@supporting(Feature.CLUSTER_TIME.level - 1)
@in_world(groups=(), controllers=1)
async def test_a_restore_corrects_a_leader_that_only_the_archiver_has_seen_to_be_ahead(
    world: World, *, tmp_path
) -> None:
    await world.join(1)
    await world.settle()
    for process in world.processes.values():
        process.skew_ms = 0
    store = InMemory()
    await Backup(world.controller, world._dialer, store, Random(1)).create()
    work = ArchiverWithReadings(world.controller, world._dialer, store, true_ms)
    await work.start()
    world.kill(await world.leader(1))
    (await world.leader(1)).skew_ms = 5000
    await world.start_all()
    for _ in range(4):
        await work.run_round()
    before_ms = true_ms()
    await world.clerk().put("k", "1")
    after_ms = true_ms()
    await asyncio.sleep(10)
    await work.run_round()
    assert await restored(store, tmp_path / "before", before_ms - 10) == {}
    assert await restored(store, tmp_path / "after", after_ms + 10) == {"k": "1"}
