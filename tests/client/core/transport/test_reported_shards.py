"""A clerk uses a group's own shard boundaries while they differ from its map, and returns to the map later."""

import asyncio

import pytest

from shardkv.client.core.transport.reported_shards import ReportedShards, differing_shards
from shardkv.client.core.transport.router import STALE_SECONDS
from shardkv.shardctrler.shard_map import Config, Group, Shard
from shardkv.wire.status import ReplicaStatus
from tests.helpers.waiting import eventually
from tests.sim.processes import CONTROLLER
from tests.sim.world import World, in_world

LOW, HIGH, LAST = Shard(1, b"c", b"f", 1), Shard(2, b"f", b"k", 1), Shard(3, b"t", b"", 2)


def reported_by_two_groups() -> ReportedShards:
    reported = ReportedShards()
    reported.replace(2, [LAST])
    reported.replace(1, [HIGH, LOW])
    return reported


def test_a_key_is_found_only_within_a_reported_shard():
    assert ReportedShards().lookup(b"a") is None
    found = [reported_by_two_groups().lookup(key) for key in (b"b", b"c", b"e", b"f", b"k", b"t", b"z")]
    assert found == [None, LOW, LOW, HIGH, None, LAST, LAST]


def test_the_keys_below_an_end_are_found_only_within_a_reported_shard():
    assert ReportedShards().lookup_below(b"") is None
    reported = reported_by_two_groups()
    found = [reported.lookup_below(end) for end in (b"c", b"d", b"f", b"k", b"l", b"t", b"u", b"")]
    assert found == [None, LOW, LOW, HIGH, None, None, LAST, LAST]
    reported.drop(lambda shard: shard == LAST)
    assert reported.lookup_below(b"") is None


def test_a_report_replaces_the_earlier_one_of_its_group_and_all_shards_that_it_overlaps():
    reported = reported_by_two_groups()
    moved = Shard(4, b"f", b"g", 3)
    reported.replace(3, [moved])
    assert reported.shards == (LOW, moved, LAST)
    reported.replace(1, [])
    assert reported.shards == (moved, LAST)


@pytest.mark.parametrize(
    ("id", "row", "differs"),
    [
        (1, {"state": "SERVING", "start": "", "end": "6d"}, False),
        (1, {"state": "SERVING", "start": "", "end": "66"}, True),
        (1, {"state": "LENDING", "start": "", "end": ""}, True),
        (9, {"state": "SERVING", "start": "", "end": "6d"}, True),
        (9, {"state": "FROZEN", "start": "", "end": "6d"}, False),
        (9, {"state": "SERVING"}, False),
    ],
)
def test_only_a_served_shard_with_other_boundaries_differs(id, row, differs):
    config = Config.of(2, [Shard(1, b"", b"m", 1, 1, 1), Shard(2, b"m", b"", 1, 1, 1)], [Group(1, ("a:1",))])
    status = ReplicaStatus.parse({"shards": {str(id): row}})
    assert [shard.id for shard in differing_shards(1, status, config)] == [id] * differs


# ---- In the simulator

SETTINGS = {"groups": (1, 2), "controllers": 1, "shards": 2}
LEFT, MIDDLE, RIGHT = b"\x01left", b"\x02", b"\x03right"  # These keys are in shard 1.
ELSEWHERE = b"\xf0"


async def change_unnoticed(world: World, change: str) -> None:
    """Split or merge shard 1 at MIDDLE, while its group cannot reach the controllers."""
    if change == "merge":
        await world.split(1, MIDDLE)
    await world.settle()
    for process in world.of((await world.config()).by_id[1].gid):
        world.network.isolate(process.address, world.controllers)
    await (world.merge(1, force=True) if change == "merge" else world.split(1, MIDDLE, force=True))


@pytest.mark.costly
@pytest.mark.parametrize("change", ["split", "merge"])
@in_world(**SETTINGS)
async def test_appends_are_applied_once_and_in_order_while_a_clerk_returns_to_the_map(world, *, change):
    await change_unnoticed(world, change)
    clerk, appends = world.clerk(), []
    await clerk.put(RIGHT, "")
    assert clerk._core._router._reported.shards
    world.network.faults.loss = 0.1
    for number in range(150):
        appends += [asyncio.ensure_future(clerk.append(key, f"{number},")) for key in (LEFT, RIGHT)]
        await asyncio.sleep(0.1)
        if number == 20:
            world.network.heal()
    world.network.faults.loss = 0.0
    await asyncio.gather(*appends)
    expected = "".join(f"{number}," for number in range(150)).encode()
    assert [await clerk.get(key) for key in (LEFT, RIGHT)] == [expected] * 2
    await eventually(lambda: not clerk._core._router._reported.shards, 2 * STALE_SECONDS)


@pytest.mark.costly
@in_world(**SETTINGS)
async def test_a_transaction_reads_across_a_reported_boundary_that_the_group_has_removed_since(world):
    """The group still accepts the left shard's id for all of its keys, so no rejection corrects the clerk."""
    await change_unnoticed(world, "merge")
    clerk = world.clerk(10.0)
    await clerk.put(RIGHT, "right")
    world.network.heal()
    await world.settle()

    async def count_keys(tx):
        tx.put(ELSEWHERE, str(len(await tx.scan(LEFT, RIGHT + b"\0"))))

    await clerk.transact(count_keys)
    assert await clerk.get(ELSEWHERE) == b"1"


@pytest.mark.parametrize("outdated", ["clerk", "group"])
@in_world(**SETTINGS)
async def test_a_transaction_scans_across_a_boundary_that_its_group_lacks_while_the_controllers_are_down(
    world, *, outdated
):
    """The group accepts the left shard's id for all of its keys, so no rejection corrects the clerk."""
    clerk = world.clerk(10.0)
    if outdated == "group":
        await change_unnoticed(world, "split")
        await clerk.put(LEFT, "left")
    else:
        await world.split(1, MIDDLE)
        await world.settle()
        await clerk.put(LEFT, "left")
        await world.merge(1)
        await world.settle()
    await world.crash(*world.of(CONTROLLER))

    async def count_keys(tx):
        tx.put(ELSEWHERE, str(len(await tx.scan(LEFT, RIGHT))))

    await clerk.transact(count_keys)
    assert await clerk.get(ELSEWHERE) == b"1"
