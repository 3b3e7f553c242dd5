"""The sizes of shards in the status."""

import asyncio
import json
from unittest import mock

import pytest

from shardkv.server.reports import sizes
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.state.values import value_in
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.calls import Code, parse_reply
from shardkv_ops.admin.session import Session
from shardkv_ops.observe.collecting.group_load import LoadTracker
from tests.addons.backup.restoring import NEW, restore
from tests.sim.world import World, in_world


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_status_shows_the_current_sizes(world: World) -> None:
    """The sizes are measured for this request, not for the previous one."""
    leader, clerk = await world.leader(1), world.clerk()
    for count in (1, 5):
        await asyncio.sleep(20)
        for n in range(count):
            await clerk.put(f"{n}", "value")
        answer = await world._dialer.call(leader.address, "kv.status", b"", 5.0)
        code, body = parse_reply(answer)
        assert code is Code.OK
        assert json.loads(body)["shards"]["1"]["keys"] == count


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_command_gets_the_sizes_unless_it_only_waits(world: World) -> None:
    session = Session(tuple(world.controllers), world._dialer)
    session.controller = world.controller
    for overview, has_sizes in (
        (await world.overview(), True),  # The web page makes this request.
        (await session.overview(), True),
        (await session.overview(with_sizes=False), False),
    ):
        leader = overview.leader(1)
        assert leader is not None and leader.shards[1].has_size == has_sizes
        assert all(overview.controllers.values()), "the controllers reply too"


@in_world(groups=(1,), controllers=1, shards=1)
async def test_shards_are_not_measured_again_while_nothing_changes(world: World) -> None:
    leader, clerk = await world.leader(1), world.clerk()
    of_leader = leader.group._sizes
    for count in (1, 2):
        await clerk.put(f"{count}", "value")
        await of_leader.refresh()
        while of_leader._task is not None and not of_leader._task.done():
            await asyncio.sleep(0.1)
        measured = of_leader._task
        assert of_leader.all()[1].keys == count and of_leader._task is measured


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sizes, "STEP_PAIRS", 3)
    monkeypatch.setattr(sizes, "LARGE_BYTES", 1000)


async def load_two_shapes(world: World) -> sizes.ShardSize:
    """Write small index entries, and large records after them. Returns their exact size."""
    clerk = world.clerk()
    pairs = {f"emails/{n}": b"1" for n in range(150)} | {f"users/{n}": bytes(2000) for n in range(150)}
    await asyncio.gather(*(clerk.put(key, value) for key, value in pairs.items()))
    return sizes.ShardSize(sum(len(key) + len(value) for key, value in pairs.items()), len(pairs))


async def watch(measured: sizes.ShardSizes, seconds: int) -> sizes.ShardSize:
    for _ in range(seconds):
        measured.all()
        await asyncio.sleep(1)
    return measured.all()[1]


def test_a_large_shard_is_estimated_until_it_is_scanned(small_limits, monkeypatch) -> None:
    monkeypatch.setattr(sizes, "QUIET_SLEEP_SECONDS", 0.02)

    @in_world(groups=(1,), controllers=1, replicas=1, shards=1)
    async def scenario(world: World) -> None:
        exact, clerk = await load_two_shapes(world), world.clerk()
        measured = (await world.leader(1)).group._sizes
        shard = (await world.overview()).shards(1)[1]
        assert shard.estimated and shard.keys == 300
        assert await watch(measured, 4) == exact
        await clerk.put("one more", "1")
        assert await watch(measured, 4) == exact._replace(is_estimate=True), "a small change causes no scan"
        await clerk.delete_prefix("users/")
        assert (await watch(measured, 4))[1:] == (151, False, False)

    scenario()


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_the_first_status_after_a_load_or_its_expiry_is_exact(world: World, *, small_limits) -> None:
    leader, clerk = await world.leader(1), world.clerk()
    measured = leader.group._sizes
    measured.start(lambda: True)
    exact = await load_two_shapes(world)
    await asyncio.gather(*(clerk.put(f"brief/{n}", "1", ttl=20) for n in range(100)))
    await asyncio.sleep(3 * sizes.SETTLE_SECONDS)
    assert measured._complete[1].keys == 400
    await asyncio.sleep(25)
    assert measured.all() == {1: exact}


@in_world(groups=(1, 2), controllers=1, replicas=1, shards=1)
async def test_a_command_that_waits_gets_the_known_size_of_a_moving_shard(world: World) -> None:
    """The source's table files may suggest that nothing is left to copy."""
    exact, source = await load_two_shapes(world), (await world.leader(1)).group
    await watch(source._sizes, 2)
    world.kill(await world.leader(2))
    await world.move(1, 2)
    await asyncio.sleep(2 * sizes.IDLE_SECONDS)
    shard = source.status(with_sizes=False).as_json()["shards"]["1"]
    assert (shard["state"], shard["bytes"]) == ("LENDING", exact.size)
    await world.clerk().delete_prefix("users/")
    assert "bytes" not in source.status(with_sizes=False).as_json()["shards"]["1"], "that size is outdated"


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_split_shard_does_not_keep_the_size_of_the_whole(world: World, *, small_limits) -> None:
    await load_two_shapes(world)
    measured = (await world.leader(1)).group._sizes
    await watch(measured, 2)
    await world.controller.admin(ctl.AdminRequest(split=ctl.SplitShard(shard=1, key=b"f")), 10)
    await world.settle()
    assert (await watch(measured, 2)).keys == measured.all()[2].keys == 150


@in_world(groups=(1, 2), controllers=1, replicas=1, shards=2)
async def test_the_size_of_an_unreachable_group_is_unknown_and_not_zero(world: World) -> None:
    world.kill(await world.leader(2))
    loads = LoadTracker().update(await world.overview(), 0.0)
    assert [(load.partial, load.unknown) for load in (loads[1], loads[2], loads[0])] == [
        (False, False),
        (True, True),
        (True, False),
    ]


@pytest.mark.costly
def test_all_shards_are_measured_in_turn_and_large_values_one_at_a_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each measurement blocks the clients of the group, and reading a mebibyte takes milliseconds."""
    read: list[int] = []
    scan = MemoryEngine.scan

    def counting(engine: MemoryEngine, start: bytes, end: bytes, in_pieces: bool = False):  # type: ignore[no-untyped-def]
        if in_pieces and start.startswith(b"d"):
            read.append(0)
        for key, value in scan(engine, start, end, in_pieces):
            if in_pieces and start.startswith(b"d"):
                read[-1] += len(value_in(value, True))
            yield key, value

    @in_world(groups=(1,), controllers=1, shards=200)
    async def scenario(world: World) -> None:
        leader, clerk = await world.leader(1), world.clerk()
        await asyncio.gather(*(clerk.put(f"same shard {n}", bytes(500_000)) for n in range(10)))
        monkeypatch.setattr(MemoryEngine, "scan", counting)
        await leader.group._sizes.refresh()
        await asyncio.sleep(200 * sizes.SHARD_SLEEP_SECONDS + 1)
        assert len(leader.group._sizes.all()) == 200
        assert max(read) == 500_000

    scenario()


@pytest.mark.costly
def test_a_size_that_is_still_being_summed_is_marked_as_such(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sizes, "STEP_PAIRS", 1)

    @in_world(groups=(1,), controllers=1, replicas=1, shards=1)
    async def scenario(world: World) -> None:
        clerk = world.clerk()
        await asyncio.gather(*(clerk.put(f"{n:05}", "value") for n in range(1000)))
        statuses = [(await world.overview()).shards(1)[1]]
        while statuses[-1].partial:
            await asyncio.sleep(0.1)
            statuses.append((await world.overview()).shards(1)[1])
        assert len(statuses) > 1 and all(0 < status.keys <= 1000 for status in statuses[:-1])
        assert statuses[-1].keys == 1000

    scenario()


@pytest.mark.costly
def test_an_old_size_is_not_shown_as_the_size_of_a_shard_that_has_grown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sizes, "STEP_PAIRS", 1)

    @in_world(groups=(1,), controllers=1, shards=1)
    async def scenario(world: World) -> None:
        leader, clerk = await world.leader(1), world.clerk()

        async def size_after(puts: int) -> sizes.ShardSize:
            await asyncio.gather(*(clerk.put(f"{n:05}", "value") for n in range(puts)))
            await leader.group._sizes.refresh()
            return leader.group._sizes.all()[1]

        while (await size_after(300)).is_partial:
            pass
        await asyncio.sleep(2 * sizes.IDLE_SECONDS)  # Measuring has stopped by now.
        assert (await size_after(10)) == sizes.ShardSize(3000, 300, is_estimate=True), "little has changed"
        await asyncio.sleep(2 * sizes.IDLE_SECONDS)
        assert (await size_after(900)).is_partial

    scenario()


@pytest.mark.costly
def test_a_size_stays_steady_under_overwrites_and_follows_a_growth(monkeypatch) -> None:
    monkeypatch.setattr(sizes, "STEP_PAIRS", 1)

    @in_world(groups=(1,), controllers=1, replicas=1, shards=1)
    async def scenario(world: World) -> None:
        measured, clerk = (await world.leader(1)).group._sizes, world.clerk()

        async def sizes_under_overwrites(keys: int) -> list[sizes.ShardSize]:
            await asyncio.gather(*(clerk.put(f"{n:05}", "value") for n in range(keys)))
            seen = []
            for _ in range(100):
                await asyncio.gather(asyncio.sleep(0.1), *(clerk.put(f"{n:05}", "value") for n in range(10)))
                seen += measured.all().values()
            return seen

        assert {size[:3] for size in (await sizes_under_overwrites(100))[30:]} == {(1000, 100, False)}
        grown = await sizes_under_overwrites(300)
        assert any(size.is_partial for size in grown) and grown[-1].keys == 300
        assert [size.keys for size in grown] == sorted(size.keys for size in grown)

    scenario()


def test_a_light_load_keeps_repeated_scans_slow_but_not_those_for_an_outdated_size(monkeypatch) -> None:
    monkeypatch.setattr(sizes, "STEP_PAIRS", 1)
    monkeypatch.setattr(sizes, "SLEEP_SECONDS_PER_PAIR", 0.1)

    @in_world(groups=(1,), controllers=1, replicas=1, shards=1)
    async def scenario(world: World) -> None:
        await load_two_shapes(world)
        measured, clerk = (await world.leader(1)).group._sizes, world.clerk()

        async def put_lightly(seconds: int) -> sizes.ShardSize:
            for _ in range(4 * seconds):
                await clerk.put("emails/0", "1")
                measured.all()
                await asyncio.sleep(0.25)
            return measured.all()[1]

        assert (await put_lightly(1)).keys == 300, "the first round is quick"
        with mock.patch.object(measured, "_step", wraps=measured._step) as step:
            await put_lightly(2)
        assert 15 <= step.call_count <= 25
        await clerk.delete_prefix("users/")
        assert (await put_lightly(2)).keys == 150
        await clerk.put("one more", "1")
        assert (await watch(measured, int(sizes.SETTLE_SECONDS) + 1))[1:] == (151, False, False)

    scenario()


@pytest.mark.parametrize("idle_seconds", [0, 3 * sizes.SETTLE_SECONDS])
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_restore_replaces_the_size_of_the_empty_shard(world: World, *, idle_seconds) -> None:
    measured = (await world.leader(1)).group._sizes
    measured.start(lambda: True)
    assert await watch(measured, 1) == sizes.ShardSize(0, 0)
    await asyncio.sleep(2 * sizes.IDLE_SECONDS)
    await restore(world)
    await asyncio.sleep(idle_seconds)
    exact = sizes.ShardSize(sum(len(key) + len(value) for key, value in NEW), len(NEW))
    assert measured.scanned_bytes(1) == (exact.size if idle_seconds else None)
    assert measured.all() == ({1: exact} if idle_seconds else {})
    assert await watch(measured, 1) == exact
    await measured.stop()
